//! All code that has credentials or capabilities. Only `cli` imports this module.
//!
//! One process runs as root all the time: the root [`service`]. Everything else here is a command
//! that an operator runs, or a part that the service and the commands share. None of it trusts the
//! agent, and the agent needs none of it to keep serving.

use std::time::Duration;

pub(crate) mod bundle;
mod choices;
mod client_file;
mod clients;
mod cluster;
pub(crate) mod config_check;
mod control_plane;
pub(crate) mod doctor;
pub(crate) mod drill;
pub(crate) mod enrolment;
mod installers;
mod interruption;
pub(crate) mod keys;
mod kubernetes;
mod redirect;
mod resolve;
pub(crate) mod service;
mod state;
mod status;
mod user;

/// How often a CLI command polls while it waits for a result.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Roughly how often the root service rechecks the apiserver certificate and each pod's network
/// namespace while nothing is failing.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_mins(5);
/// The nftables rules that send a pod's new connections away from a failing apiserver stop applying
/// after this time, unless the root service renews them. The root service also discards the agent's
/// request for such rules once it is this old.
const STEERING_EXPIRY: Duration = Duration::from_secs(3);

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
