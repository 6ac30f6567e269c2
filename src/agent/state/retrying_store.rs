//! A store that repeats failed writes until they succeed, so that a full disk loses nothing that
//! must survive a restart.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tracing::{info, warn};

use crate::support::mutex::Mutex;
use crate::world::{Access, BoxFuture, Store};

/// Passes all calls on to another store, and remembers failed writes. All files that an agent
/// writes go through this store.
pub(crate) struct RetryingStore {
    store: Arc<dyn Store>,
    /// Files whose last write failed.
    failed: Mutex<BTreeMap<PathBuf, FailedWrite>>,
    /// Held during each write, so that a repeated write cannot replace newer content.
    writing: tokio::sync::Mutex<()>,
}

struct FailedWrite {
    reason: String,
    content: Vec<u8>,
}

impl RetryingStore {
    pub(crate) fn new(store: Arc<dyn Store>) -> RetryingStore {
        RetryingStore {
            store,
            failed: Mutex::default(),
            writing: tokio::sync::Mutex::default(),
        }
    }

    /// Retries all failed writes. Call this periodically.
    pub(crate) async fn repeat_writes(&self) {
        let paths: Vec<PathBuf> = self.failed.lock().keys().cloned().collect();
        for path in paths {
            let _writing = self.writing.lock().await;
            // Skip the file if a newer write succeeded while this task waited for the lock.
            let Some(content) = self
                .failed
                .lock()
                .get(&path)
                .map(|failed| failed.content.clone())
            else {
                continue;
            };
            self.record(&path, &content, &self.store.write(&path, &content).await);
        }
    }

    /// Whether the last write of any file failed.
    pub(crate) fn is_failing(&self) -> bool {
        !self.failed.lock().is_empty()
    }

    /// Returns a warning message for each file that could not be written.
    pub(crate) fn notes(&self) -> Vec<String> {
        let note = |(path, FailedWrite { reason, .. }): (&PathBuf, &FailedWrite)| {
            format!(
                "cannot write {}: {reason}; prismesh tries again. After a restart it would find an old file or none",
                path.display()
            )
        };
        self.failed.lock().iter().map(note).collect()
    }

    fn record(&self, path: &Path, content: &[u8], result: &io::Result<()>) {
        let mut failed = self.failed.lock();
        let was_failing = failed.remove(path).is_some();
        match result {
            Ok(()) if was_failing => info!(path = %path.display(), "the file is written again"),
            Ok(()) => {}
            Err(reason) => {
                if !was_failing {
                    warn!(path = %path.display(), %reason, "cannot write a file; trying again");
                }
                failed.insert(
                    path.to_owned(),
                    FailedWrite {
                        reason: reason.to_string(),
                        content: content.to_owned(),
                    },
                );
            }
        }
    }
}

impl Store for RetryingStore {
    fn read<'a>(&'a self, path: &'a Path, max: usize) -> BoxFuture<'a, io::Result<Vec<u8>>> {
        self.store.read(path, max)
    }

    fn write<'a>(&'a self, path: &'a Path, bytes: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let mut pending = PendingWrite {
                store: self,
                path,
                bytes,
                ended: false,
            };
            let _writing = self.writing.lock().await;
            let result = self.store.write(path, bytes).await;
            pending.ended = true;
            self.record(path, bytes, &result);
            result
        })
    }

    fn access<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, io::Result<Access>> {
        self.store.access(path)
    }

    fn user(&self) -> u32 {
        self.store.user()
    }
}

/// A write under way. If the caller cancels the write, for example after a timeout, the write
/// counts as failed and is retried.
struct PendingWrite<'a> {
    store: &'a RetryingStore,
    path: &'a Path,
    bytes: &'a [u8],
    ended: bool,
}

impl Drop for PendingWrite<'_> {
    fn drop(&mut self) {
        if !self.ended {
            self.store.record(
                self.path,
                self.bytes,
                &Err(io::Error::other("it took too long")),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

    use super::*;

    /// A disk that can be full.
    #[derive(Default)]
    struct Disk {
        full: AtomicBool,
        failures: AtomicU64,
        files: Mutex<BTreeMap<PathBuf, Vec<u8>>>,
    }

    impl Store for Disk {
        fn read<'a>(&'a self, path: &'a Path, _: usize) -> BoxFuture<'a, io::Result<Vec<u8>>> {
            let bytes = self.files.lock().get(path).cloned();
            Box::pin(async move { bytes.ok_or(io::ErrorKind::NotFound.into()) })
        }

        fn write<'a>(&'a self, path: &'a Path, bytes: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
            Box::pin(async move {
                if self.full.load(Ordering::SeqCst) {
                    self.failures.fetch_add(1, Ordering::SeqCst);
                    return Err(io::ErrorKind::StorageFull.into());
                }
                self.files.lock().insert(path.to_owned(), bytes.to_owned());
                Ok(())
            })
        }
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn a_failed_write_is_reported_and_repeated_until_it_succeeds() {
        let disk = Arc::new(Disk::default());
        let store = Arc::new(RetryingStore::new(disk.clone()));
        let (peers, generation) = (Path::new("/state/peers"), Path::new("/state/generation"));
        disk.full.store(true, Ordering::SeqCst);
        store.write(peers, b"old").await.unwrap_err();
        store.write(generation, b"7").await.unwrap_err();
        assert_eq!(
            (disk.failures.load(Ordering::SeqCst), store.notes().len()),
            (2, 2)
        );
        assert!(
            store.notes()[1].contains("/state/peers"),
            "{:?}",
            store.notes()
        );
        store.repeat_writes().await;
        assert!(store.is_failing() && disk.failures.load(Ordering::SeqCst) > 2);
        disk.full.store(false, Ordering::SeqCst);
        store.write(peers, b"new").await.unwrap();
        assert!(store.is_failing(), "the other file is not written yet");
        store.repeat_writes().await;
        assert!(!store.is_failing());
        assert_eq!(
            store.read(peers, 9).await.unwrap(),
            b"new",
            "the repeated write does not replace newer content"
        );
        assert_eq!(store.read(generation, 9).await.unwrap(), b"7");
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn a_write_that_its_caller_cancels_counts_as_failed() {
        let store = RetryingStore::new(Arc::new(Disk::default()));
        let writing = store.writing.lock().await;
        let cancelled = tokio::time::timeout(
            std::time::Duration::from_secs(5),
            store.write(Path::new("/state/peers"), b"x"),
        );
        assert!(cancelled.await.is_err());
        drop(writing);
        assert!(
            store.notes()[0].contains("took too long"),
            "{:?}",
            store.notes()
        );
    }
}
