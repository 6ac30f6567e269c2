//! Threads for work that blocks.

use std::io;

/// Runs blocking work on a new thread, which ends with the work.
///
/// Unlike a thread of tokio's pool, it may change its namespace, and may hang without keeping the
/// process from exiting. That pool also panics if it cannot start a thread.
///
/// # Errors
/// No thread can start, as on a node that has run out of process IDs, or `work` panics.
pub(crate) async fn on_own_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (sender, result) = tokio::sync::oneshot::channel();
    let runtime = tokio::runtime::Handle::current();
    let started = std::thread::Builder::new().spawn(move || {
        let _context = runtime.enter();
        let _ = sender.send(work());
    });
    started
        .map_err(|error| io::Error::new(error.kind(), format!("cannot start a thread: {error}")))?;
    let outcome = result.await;
    outcome.map_err(|_| io::Error::other("a thread has panicked"))
}
