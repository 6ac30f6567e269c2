//! The log of the process: one thread writes lines to standard error, and no other thread ever
//! waits for that thread.
//!
//! A stalled reader, a full disk or a closed pipe costs log lines and nothing else. Lines that
//! cannot be queued or written are dropped and counted ([`dropped`]), and [`problem`] says why.
//!
//! `tracing-appender` has the same kind of queue. That crate is not used because at exit it prints
//! to the stream that may be stalled, and because it does not count lines that could not be
//! written.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use tokio::time::Instant;

use crate::support::mutex::Mutex;

/// Maximum number of queued lines.
const QUEUE_CAPACITY: usize = 1024;
/// Maximum length of a line in bytes. Longer lines are cut, so that the queue takes at most 16 MiB.
const MAX_LINE: usize = 16 << 10;
/// A write that takes longer is reported as a stalled reader.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long [`Log::finish`] waits for queued lines.
const FINISH_TIMEOUT: Duration = Duration::from_millis(500);

static LOG: OnceLock<Log> = OnceLock::new();

/// Starts the log of the process on standard error. Further calls return the same log.
///
/// If there is no standard error, or no thread can be started, all lines are dropped and counted.
pub(crate) fn start() -> &'static Log {
    LOG.get_or_init(|| Log::to(io::stderr().as_fd().try_clone_to_owned()))
}

/// Lines that the log of the process has dropped so far.
pub(crate) fn dropped() -> u64 {
    LOG.get().map_or(0, |log| log.state.dropped())
}

/// Why the log of the process cannot be written now, as a sentence; [`None`] while the log works.
pub(crate) fn problem() -> Option<String> {
    LOG.get().and_then(|log| log.state.problem())
}

enum Message {
    Line(Vec<u8>),
    /// The sender is dropped once all earlier lines are written.
    Flush(#[expect(dead_code, reason = "dropping it is the answer")] SyncSender<()>),
}

#[derive(Clone)]
pub(crate) struct Log {
    queue: SyncSender<Message>,
    state: Arc<State>,
}

#[derive(Default)]
struct State {
    dropped: AtomicU64,
    write: Mutex<WriteState>,
}

/// What the writing thread does now.
#[derive(Default)]
enum WriteState {
    /// The thread waits for lines. The last write succeeded, or there was none.
    #[default]
    Idle,
    /// The thread has been writing one line since this time.
    Writing(Instant),
    /// The last write failed.
    Failed(String),
}

impl Log {
    fn to(stream: io::Result<OwnedFd>) -> Log {
        let (queue, messages) = sync_channel(QUEUE_CAPACITY);
        let state = Arc::new(State::default());
        let writer = stream.and_then(|stream| {
            let writer = Writer {
                stream,
                state: Arc::clone(&state),
                line_incomplete: false,
                reported: 0,
            };
            std::thread::Builder::new()
                .name("log".to_owned())
                .spawn(move || writer.run(&messages))
                .map(drop)
        });
        if let Err(error) = writer {
            state.set(WriteState::Failed(error.to_string()));
        }
        Log { queue, state }
    }

    /// Queues one line, which must end with a line break. Never waits: if the queue is full, the
    /// line is dropped and counted.
    pub(crate) fn line(&self, line: &[u8]) {
        let mut line = line.to_vec();
        if line.len() > MAX_LINE {
            line.truncate(MAX_LINE - 1);
            line.push(b'\n');
        }
        if self.queue.try_send(Message::Line(line)).is_err() {
            self.state.count_dropped_line();
        }
    }

    /// Waits until the queued lines are written, at most half a second. Returns at once if the log
    /// cannot be written.
    pub(crate) fn finish(&self) {
        let (flushed, written) = sync_channel(0);
        if self.state.problem().is_none() && self.queue.try_send(Message::Flush(flushed)).is_ok() {
            // Always an error: the time is over, or the sender was dropped because everything is
            // written.
            let _ = written.recv_timeout(FINISH_TIMEOUT);
        }
    }
}

impl State {
    fn count_dropped_line(&self) {
        self.dropped.fetch_add(1, Ordering::Relaxed);
    }

    fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    fn set(&self, write: WriteState) {
        *self.write.lock() = write;
    }

    fn problem(&self) -> Option<String> {
        let dropped = self.dropped();
        match &*self.write.lock() {
            WriteState::Writing(since) if since.elapsed() >= STALL_TIMEOUT => {
                let stalled = since.elapsed().as_secs();
                Some(format!(
                    "the log is stalled: its reader has read nothing for {stalled} s; {dropped} lines were dropped"
                ))
            }
            WriteState::Failed(error) => Some(format!(
                "the log cannot be written: {error}; {dropped} lines were dropped"
            )),
            WriteState::Idle | WriteState::Writing(_) => None,
        }
    }
}

/// The thread that writes.
struct Writer {
    stream: OwnedFd,
    state: Arc<State>,
    /// The last line was written in part, and the stream needs a line break.
    line_incomplete: bool,
    /// The number of dropped lines that the log itself has reported.
    reported: u64,
}

impl Writer {
    fn run(mut self, messages: &Receiver<Message>) {
        while let Ok(message) = messages.recv() {
            self.handle(message);
            messages.try_iter().for_each(|message| self.handle(message));
            self.report_dropped_lines();
        }
    }

    fn handle(&mut self, message: Message) {
        let Message::Line(line) = message else { return };
        self.state.set(WriteState::Writing(Instant::now()));
        match self.write(&line) {
            Ok(()) => self.state.set(WriteState::Idle),
            Err(error) => {
                self.state.count_dropped_line();
                self.state.set(WriteState::Failed(error.to_string()));
            }
        }
    }

    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        if self.line_incomplete {
            self.write_bytes(b"\n")?;
            self.line_incomplete = false;
        }
        self.write_bytes(line)
    }

    fn write_bytes(&mut self, mut rest: &[u8]) -> io::Result<()> {
        while !rest.is_empty() {
            match rustix::io::write(&self.stream, rest) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    rest = rest.get(written..).unwrap_or_default();
                    self.line_incomplete = !rest.is_empty();
                }
                Err(Errno::INTR) => {}
                // Another process that shares the stream has made the stream non-blocking. This
                // thread may wait.
                Err(Errno::AGAIN) => drop(poll(
                    &mut [PollFd::new(&self.stream, PollFlags::OUT)],
                    None,
                )?),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Logs the number of lines that were dropped since the last report, once the log can be
    /// written again.
    fn report_dropped_lines(&mut self) {
        let dropped = self.state.dropped();
        let failed = matches!(*self.state.write.lock(), WriteState::Failed(_));
        if dropped > self.reported && !failed {
            tracing::warn!(
                lines = dropped - self.reported,
                "log lines were dropped: the log could not be written, or not fast enough"
            );
            self.reported = dropped;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Read as _};

    use super::*;

    fn wait_until(what: &str, condition: impl Fn() -> bool) {
        let begun = Instant::now();
        while !condition() {
            assert!(begun.elapsed() < Duration::from_secs(10), "{what}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    #[test]
    fn a_finished_log_has_written_all_lines_in_order() {
        let (mut reader, writer) = io::pipe().unwrap();
        let log = Log::to(Ok(writer.into()));
        for number in 0..100 {
            log.line(format!("line {number}\n").as_bytes());
        }
        log.line(&[b'x'; 2 * MAX_LINE]);
        log.finish();
        drop(log);
        let mut text = String::new();
        reader.read_to_string(&mut text).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 101);
        assert!(
            lines
                .iter()
                .take(100)
                .enumerate()
                .all(|(number, line)| *line == format!("line {number}"))
        );
        assert_eq!(lines[100].len(), MAX_LINE - 1);
    }

    #[test]
    fn a_stalled_reader_costs_lines_and_delays_nothing() {
        let (reader, writer) = io::pipe().unwrap();
        let log = Log::to(Ok(writer.into()));
        let begun = Instant::now();
        let line = [b'x'; 1023].into_iter().chain([b'\n']).collect::<Vec<u8>>();
        for _ in 0..QUEUE_CAPACITY + 1000 {
            log.line(&line);
        }
        assert!(
            log.state.dropped() > 0,
            "a pipe holds 64 KiB, the queue {QUEUE_CAPACITY} lines"
        );
        log.finish();
        assert!(
            begun.elapsed() < lab::time::allowed(STALL_TIMEOUT),
            "{:?}",
            begun.elapsed()
        );
        wait_until("the stall is reported", || {
            log.state
                .problem()
                .is_some_and(|problem| problem.contains("stalled"))
        });
        let mut lines = BufReader::new(reader).lines();
        assert_eq!(lines.next().unwrap().unwrap().len(), 1023);
        std::thread::spawn(move || lines.for_each(drop));
        wait_until("the log is written again", || log.state.problem().is_none());
        log.finish();
    }

    #[test]
    fn a_log_without_a_reader_counts_dropped_lines_and_says_why() {
        let (reader, writer) = io::pipe().unwrap();
        drop(reader);
        let log = Log::to(Ok(writer.into()));
        for _ in 0..10 {
            log.line(b"a line\n");
        }
        wait_until("all dropped lines are counted", || {
            log.state.dropped() == 10
        });
        wait_until("the reason is reported", || {
            log.state
                .problem()
                .is_some_and(|problem| problem.contains("Broken pipe"))
        });
        log.finish();
    }

    #[test]
    fn a_non_blocking_stream_loses_no_lines() {
        let (reader, writer) = io::pipe().unwrap();
        rustix::io::ioctl_fionbio(&writer, true).unwrap();
        let log = Log::to(Ok(writer.into()));
        let line = [b'x'; 1023].into_iter().chain([b'\n']).collect::<Vec<u8>>();
        (0..200).for_each(|_| log.line(&line));
        let received = BufReader::new(reader)
            .lines()
            .take(200)
            .filter(|line| line.as_ref().unwrap().len() == 1023)
            .count();
        assert_eq!((received, log.state.dropped()), (200, 0));
    }

    #[test]
    fn without_a_stream_all_lines_are_dropped_and_reported() {
        let log = Log::to(Err(io::ErrorKind::NotFound.into()));
        log.line(b"a line\n");
        log.finish();
        assert_eq!(log.state.dropped(), 1);
        assert!(log.state.problem().is_some());
    }
}
