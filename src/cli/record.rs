//! The event log of `run --record`.
//!
//! The engine's driver must not wait for a disk, so a separate thread writes. A log with a gap
//! cannot be replayed, so recording ends when the disk cannot keep up. If the process is killed,
//! the last line may be incomplete.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::time::Duration;

use anyhow::Context as _;
use rustix::fs::OFlags;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::agent::policy_engine::EventLogEntry;
use crate::config::ConfigError;
use crate::report::output::Failure;
use crate::world::real::Place;

/// Maximum number of entries that wait for the disk: a few seconds of a busy engine.
const MAX_QUEUED_ENTRIES: usize = 4096;
/// How long opening the file may take before the disk counts as hung.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// At exit the process waits for queued entries, for as long as the disk accepts at least one entry
/// in each such interval.
const FLUSH_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of these intervals.
const MAX_FLUSH_INTERVALS: usize = 20;

/// The event log. Dropping this value writes the queued entries.
pub(super) struct Recording {
    lines: Option<SyncSender<Vec<u8>>>,
    /// Disconnected once the writing thread has ended.
    ended: Receiver<()>,
    /// The number of entries that were written.
    written: Arc<AtomicU64>,
}

impl Recording {
    /// Creates the file, readable by its owner only, or truncates an existing one.
    pub(super) async fn create(path: &Path) -> Result<Recording, Failure> {
        let cannot_write = |error: io::Error| {
            let problem = format!("cannot write {}: {error}", path.display());
            ConfigError::new(
                "flag --record",
                problem,
                "name a file in an existing directory",
            )
        };
        let (lines, queue) = sync_channel(MAX_QUEUED_ENTRIES);
        let (ending, ended) = sync_channel(0);
        let (opening, opened) = oneshot::channel();
        let written = Arc::new(AtomicU64::new(0));
        let (path, count) = (path.to_owned(), written.clone());
        let thread = std::thread::Builder::new()
            .name("record".to_owned())
            .spawn(move || {
                let file = match open(&path) {
                    Ok(file) => file,
                    // Fails only when the caller no longer waits.
                    Err(error) => return drop(opening.send(Err(error))),
                };
                let _ = opening.send(Ok(()));
                if let Err(error) = write_all(BufWriter::new(file), &queue, &count) {
                    tracing::error!(%error, "the event log has ended: its file cannot be written");
                }
                drop(ending);
            });
        thread.context("cannot start a thread")?;
        let hangs = || {
            Ok(Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the file system does not respond",
            )))
        };
        let ended_early = |_| Err(io::Error::other("the thread that writes it has ended"));
        timeout(OPEN_TIMEOUT, opened)
            .await
            .unwrap_or_else(|_| hangs())
            .unwrap_or_else(ended_early)
            .map_err(cannot_write)?;
        Ok(Recording {
            lines: Some(lines),
            ended,
            written,
        })
    }

    /// Queues an entry.
    pub(super) fn write(&mut self, entry: &EventLogEntry) {
        let Some(lines) = &self.lines else { return };
        let reason = match serde_json::to_vec(entry) {
            Ok(mut line) => {
                line.push(b'\n');
                match lines.try_send(line) {
                    Ok(()) => return,
                    Err(TrySendError::Full(_)) => "the disk cannot keep up".to_owned(),
                    // The writing thread has logged the reason.
                    Err(TrySendError::Disconnected(_)) => return self.lines = None,
                }
            }
            Err(error) => error.to_string(),
        };
        tracing::error!(reason, "the event log has ended: it would have a gap");
        self.lines = None;
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        self.lines = None;
        for _ in 0..MAX_FLUSH_INTERVALS {
            let before = self.written.load(Ordering::Relaxed);
            // This channel carries no messages; the channel disconnects when the thread has ended.
            let ended = self.ended.recv_timeout(FLUSH_INTERVAL) != Err(RecvTimeoutError::Timeout);
            if ended || self.written.load(Ordering::Relaxed) == before {
                return;
            }
        }
    }
}

/// Opens the file. NONBLOCK avoids waiting for the reader of a FIFO.
fn open(path: &Path) -> io::Result<File> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NONBLOCK;
    // Only the kernel can follow links such as /dev/stdout.
    if path.parent() == Some("/dev".as_ref()) {
        return Ok(
            rustix::fs::open(path, flags | OFlags::TRUNC | OFlags::CLOEXEC, 0o600.into())?.into(),
        );
    }
    let file = Place::of(path, None)?.open(flags)?;
    let found = file.metadata()?;
    if ![0, rustix::process::geteuid().as_raw()].contains(&found.uid()) {
        return Err(io::Error::other("it belongs to another user"));
    }
    if found.is_file() {
        file.set_len(0)?;
    }
    Ok(file)
}

/// Writes until the queue is closed, and flushes whenever it is empty.
fn write_all(
    mut file: impl Write,
    queue: &Receiver<Vec<u8>>,
    written: &AtomicU64,
) -> io::Result<()> {
    while let Ok(first) = queue.recv() {
        for line in [first].into_iter().chain(queue.try_iter()) {
            written.fetch_add(1, Ordering::Relaxed);
            file.write_all(&line)?;
        }
        file.flush()?;
    }
    Ok(())
}
