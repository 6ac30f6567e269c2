//! Limits the number of connections to the admin port, so that accepting never has to wait.
//!
//! Connections are kept in two queues: those that have sent a request, and those that have not yet.
//! When the port is full, a new connection evicts the oldest one of the longer queue. A flood of
//! one kind therefore evicts only its own kind: idle connections cannot evict a metrics scrape, and
//! requests cannot evict a liveness check that has only just connected.
//!
//! No connection is exempt, because a client could fill the port with exempt connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio_util::task::AbortOnDropHandle;

/// Maximum number of connections. A further connection evicts an old connection.
pub(super) const MAX_CONNECTIONS: usize = 64;

/// Connections and requests that the admin port has rejected since the agent's start.
#[derive(Debug, Default)]
pub(crate) struct Rejections {
    pub(super) evicted: AtomicU64,
    pub(super) limited: AtomicU64,
    pub(super) wrong_host: AtomicU64,
}

impl Rejections {
    pub(crate) fn counts(&self) -> [(&'static str, u64); 3] {
        [
            ("evicted", &self.evicted),
            ("limited", &self.limited),
            ("wrong_host", &self.wrong_host),
        ]
        .map(|(reason, count)| (reason, count.load(Ordering::Relaxed)))
    }
}

/// Dropping this value closes the connection.
pub(super) struct AdminConnection {
    pub(super) task: AbortOnDropHandle<()>,
    /// The task sets this when the request has arrived.
    pub(super) has_request: Arc<AtomicBool>,
}

/// Evicts one connection if `MAX_CONNECTIONS` are open. `open` must be ordered oldest first.
pub(super) fn free_capacity(open: &mut Vec<AdminConnection>, rejections: &Rejections) {
    open.retain(|connection| !connection.task.is_finished());
    if open.len() < MAX_CONNECTIONS {
        return;
    }
    let (active, silent): (Vec<_>, Vec<_>) =
        (0..open.len()).partition(|index| open[*index].has_request.load(Ordering::Relaxed));
    let longer = if silent.len() > active.len() {
        silent
    } else {
        active
    };
    open.remove(longer[0]);
    rejections.evicted.fetch_add(1, Ordering::Relaxed);
}
