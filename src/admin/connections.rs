//! The connections of the admin port: a bounded number, with eviction of the oldest.
//!
//! Connections that have sent no request yet wait in one queue, and all others in a second queue.
//! When the port is full, a new connection evicts the oldest connection of the longer queue. So a
//! flood of requests cannot evict a liveness check whose request is still on its way, a flood of
//! idle connections cannot evict a scrape, and accepting never waits. No connection is exempt,
//! because a client could fill the port with exempt connections.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio_util::sync::CancellationToken;

use crate::support::mutex::Mutex;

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

#[derive(Debug, Default)]
pub(super) struct Connections {
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    next_id: u64,
    /// The connections that have sent no request yet, the oldest first.
    silent: BTreeMap<u64, CancellationToken>,
    /// The other connections, the oldest first.
    active: BTreeMap<u64, CancellationToken>,
}

impl Table {
    fn longer_queue(&mut self) -> &mut BTreeMap<u64, CancellationToken> {
        if self.silent.len() > self.active.len() {
            &mut self.silent
        } else {
            &mut self.active
        }
    }
}

/// The permit of one open connection. Dropping the permit makes room for another connection.
#[derive(Debug)]
pub(super) struct Permit {
    connections: Arc<Connections>,
    /// Ascending in the order of admission.
    id: u64,
    evicted: CancellationToken,
}

impl Connections {
    /// Evicts a connection if the port is full, and counts that.
    pub(super) fn admit(self: &Arc<Connections>, rejections: &Rejections) -> Permit {
        let mut table = self.table.lock();
        if table.silent.len() + table.active.len() >= MAX_CONNECTIONS
            && let Some((_, oldest)) = table.longer_queue().pop_first()
        {
            oldest.cancel();
            rejections.evicted.fetch_add(1, Ordering::Relaxed);
        }
        table.next_id += 1;
        let permit = Permit {
            connections: self.clone(),
            id: table.next_id,
            evicted: CancellationToken::new(),
        };
        table.silent.insert(permit.id, permit.evicted.clone());
        permit
    }
}

impl Permit {
    /// The connection has sent its request.
    pub(super) fn mark_active(&self) {
        let mut table = self.connections.table.lock();
        if let Some(evicted) = table.silent.remove(&self.id) {
            table.active.insert(self.id, evicted);
        }
    }

    pub(super) async fn evicted(&self) {
        self.evicted.cancelled().await;
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut table = self.connections.table.lock();
        table.silent.remove(&self.id);
        table.active.remove(&self.id);
    }
}
