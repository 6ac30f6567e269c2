//! The log of the process: one thread writes lines to standard error, and no other thread ever
//! waits for that thread.
//!
//! A stalled reader, a full disk or a closed pipe costs log lines and nothing else. Lines that
//! cannot be queued or written are dropped and counted ([`dropped`]).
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

/// Maximum number of queued lines.
const QUEUE_CAPACITY: usize = 1024;
/// Maximum length of a line in bytes. Longer lines are cut, so that the queue takes at most 16 MiB.
const MAX_LINE: usize = 16 << 10;
/// How long [`Log::finish`] waits for queued lines.
const FINISH_TIMEOUT: Duration = Duration::from_millis(500);

static LOG: OnceLock<Log> = OnceLock::new();

/// Starts the log of the process on standard error. Further calls return the same log.
///
/// If there is no standard error, or no thread can be started, all lines are dropped and counted.
pub(crate) fn start() -> &'static Log {
    LOG.get_or_init(|| Log::to(io::stderr().as_fd().try_clone_to_owned()))
}

/// The number of log lines that this process has dropped instead of writing them.
pub(crate) fn dropped() -> u64 {
    LOG.get().map_or(0, Log::dropped)
}

enum Message {
    Line(Vec<u8>),
    /// A flush marker. The log thread drops it after writing all earlier lines, which wakes the
    /// waiting receiver.
    Flush(#[expect(dead_code, reason = "dropping it is the answer")] SyncSender<()>),
}

#[derive(Clone)]
pub(crate) struct Log {
    queue: SyncSender<Message>,
    dropped: Arc<AtomicU64>,
}

impl Log {
    fn to(stream: io::Result<OwnedFd>) -> Log {
        let (queue, messages) = sync_channel(QUEUE_CAPACITY);
        let dropped = Arc::new(AtomicU64::new(0));
        // If there is no stream or the thread cannot start, the queue's receiver is dropped. `line`
        // then counts each line as dropped.
        if let Ok(stream) = stream {
            let dropped = Arc::clone(&dropped);
            let _ = std::thread::Builder::new()
                .name("log".to_owned())
                .spawn(move || write_lines(&stream, &messages, &dropped));
        }
        Log { queue, dropped }
    }

    fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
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
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Waits until the queued lines are written, at most half a second.
    pub(crate) fn finish(&self) {
        let (flushed, written) = sync_channel(0);
        if self.queue.try_send(Message::Flush(flushed)).is_ok() {
            // Nothing is ever sent on this channel. The call returns at the timeout, or when the
            // log thread has written all earlier lines and drops `flushed`.
            let _ = written.recv_timeout(FINISH_TIMEOUT);
        }
    }
}

fn write_lines(stream: &OwnedFd, messages: &Receiver<Message>, dropped: &AtomicU64) {
    let mut reported = 0;
    while let Ok(first) = messages.recv() {
        let mut works = false;
        for message in std::iter::once(first).chain(messages.try_iter()) {
            if let Message::Line(line) = message {
                works = write_all(stream, &line).is_ok();
                dropped.fetch_add(u64::from(!works), Ordering::Relaxed);
            }
        }
        let lines = dropped.load(Ordering::Relaxed) - reported;
        if works && lines > 0 {
            tracing::warn!(
                lines,
                "log lines were dropped: the log could not be written, or not fast enough"
            );
            reported += lines;
        }
    }
}

fn write_all(stream: &OwnedFd, mut rest: &[u8]) -> io::Result<()> {
    while !rest.is_empty() {
        match rustix::io::write(stream, rest) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => rest = &rest[written..],
            Err(Errno::INTR) => {}
            // Another process has made the shared stream non-blocking. Wait until it is writable,
            // which blocks only the log thread.
            Err(Errno::AGAIN) => drop(poll(&mut [PollFd::new(stream, PollFlags::OUT)], None)?),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Read as _};

    use tokio::time::Instant;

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
        let line = [[b'x'; 1023].as_slice(), b"\n"].concat();
        for _ in 0..QUEUE_CAPACITY + 1000 {
            log.line(&line);
        }
        assert!(
            log.dropped() > 0,
            "a pipe holds 64 KiB, the queue {QUEUE_CAPACITY} lines"
        );
        log.finish();
        assert!(
            begun.elapsed() < lab::time::allowed(Duration::from_secs(1)),
            "{:?}",
            begun.elapsed()
        );
        let mut lines = BufReader::new(reader).lines();
        assert_eq!(lines.next().unwrap().unwrap().len(), 1023);
        std::thread::spawn(move || lines.for_each(drop));
        log.finish();
    }

    #[test]
    fn a_log_without_a_reader_counts_dropped_lines() {
        let (reader, writer) = io::pipe().unwrap();
        drop(reader);
        let log = Log::to(Ok(writer.into()));
        for _ in 0..10 {
            log.line(b"a line\n");
        }
        wait_until("all dropped lines are counted", || log.dropped() == 10);
        log.finish();
    }

    #[test]
    fn a_non_blocking_stream_loses_no_lines() {
        let (reader, writer) = io::pipe().unwrap();
        rustix::io::ioctl_fionbio(&writer, true).unwrap();
        let log = Log::to(Ok(writer.into()));
        let line = [[b'x'; 1023].as_slice(), b"\n"].concat();
        (0..200).for_each(|_| log.line(&line));
        let received = BufReader::new(reader)
            .lines()
            .take(200)
            .filter(|line| line.as_ref().unwrap().len() == 1023)
            .count();
        assert_eq!((received, log.dropped()), (200, 0));
    }

    #[test]
    fn without_a_stream_all_lines_are_dropped_and_counted() {
        let log = Log::to(Err(io::ErrorKind::NotFound.into()));
        log.line(b"a line\n");
        log.finish();
        assert_eq!(log.dropped(), 1);
    }
}
