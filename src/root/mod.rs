//! All code that has credentials or capabilities. Only `cli` imports this module.
//!
//! One process runs as root all the time: the root [`service`]. Operators run the [`commands`]. The
//! other modules are what these two use. None of it trusts the agent, and the agent needs none of it
//! to keep serving.

mod cluster;
pub(crate) mod commands;
mod control_plane;
mod keys;
mod kubernetes;
mod node;
mod pods;
mod problems;
mod redirect;
pub(crate) mod service;

/// Runs blocking work on a new thread, which ends with the work. Unlike a thread of tokio's pool, it
/// may change its namespace, and may hang without keeping the process from exiting.
async fn on_own_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> std::io::Result<T> {
    let (sender, result) = tokio::sync::oneshot::channel();
    let runtime = tokio::runtime::Handle::current();
    std::thread::Builder::new().spawn(move || {
        let _context = runtime.enter();
        let _ = sender.send(work());
    })?;
    result.await.map_err(std::io::Error::other)
}
