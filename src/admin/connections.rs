//! The connections of the admin port: a bounded number, with eviction of the oldest.
//!
//! Connections that have sent no request yet wait in one queue, and all others in a second queue.
//! When the port is full, a new connection evicts the oldest connection of the longer queue. So a
//! flood of requests cannot evict a liveness check whose request is still on its way, a flood of
//! idle connections cannot evict a scrape, and accepting never waits. A connection in the middle of
//! a liveness check is never evicted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio_util::sync::CancellationToken;

use super::{MAX_CONNECTIONS, Rejections};
use crate::mutex::Mutex;

#[derive(Debug, Default)]
pub(super) struct Connections {
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    next_id: u64,
    open: usize,
    /// The connections that have sent no request yet, the oldest first.
    silent: BTreeMap<u64, CancellationToken>,
    /// The other connections that may be evicted, the oldest first.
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
    /// [`None`] if every open connection is a liveness check that is being answered. Counts that
    /// case, and evictions.
    pub(super) fn admit(self: &Arc<Connections>, rejections: &Rejections) -> Option<Permit> {
        let mut table = self.table.lock();
        if table.open < MAX_CONNECTIONS {
            table.open += 1;
        } else if let Some((_, oldest)) = table.longer_queue().pop_first() {
            oldest.cancel();
            rejections.evicted.fetch_add(1, Ordering::Relaxed);
        } else {
            rejections.full.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        table.next_id += 1;
        let permit = Permit {
            connections: self.clone(),
            id: table.next_id,
            evicted: CancellationToken::new(),
        };
        table.silent.insert(permit.id, permit.evicted.clone());
        Some(permit)
    }
}

impl Permit {
    /// Allows new connections to evict this connection, which has sent a request.
    pub(super) fn allow_eviction(&self) {
        let mut table = self.connections.table.lock();
        // `admit` cancels tokens only under this lock, so an evicted connection cannot be listed
        // again.
        if !self.evicted.is_cancelled() {
            table.silent.remove(&self.id);
            table.active.insert(self.id, self.evicted.clone());
        }
    }

    /// Protects this connection from eviction.
    pub(super) fn forbid_eviction(&self) {
        let mut table = self.connections.table.lock();
        table.silent.remove(&self.id);
        table.active.remove(&self.id);
    }

    pub(super) async fn evicted(&self) {
        self.evicted.cancelled().await;
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.forbid_eviction();
        // An evicted connection has already passed its share of the limit to the new connection.
        if !self.evicted.is_cancelled() {
            let mut table = self.connections.table.lock();
            table.open = table.open.saturating_sub(1);
        }
    }
}
