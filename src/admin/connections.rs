//! The connections of the admin port: a bounded number, with eviction of the oldest.
//!
//! When the port is full, a new connection evicts the oldest one, unless that one is a liveness check that is being answered. So
//! neither idle clients nor clients that send requests without end can block others, and accepting never waits.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::mutex::Mutex;

/// The table of open connections.
#[derive(Debug)]
pub(super) struct Connections {
    max: usize,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    next_id: u64,
    open: usize,
    /// The connections that may be evicted, the oldest first.
    evictable: BTreeMap<u64, CancellationToken>,
}

/// The permit of one open connection. Dropping it makes room for another connection.
#[derive(Debug)]
pub(super) struct Permit {
    connections: Arc<Connections>,
    /// Ascending in the order of admission.
    id: u64,
    evicted: CancellationToken,
}

/// Whether a new connection is accepted.
#[derive(Debug)]
pub(super) enum Admission {
    /// There was room.
    Free(Permit),
    /// Another connection was evicted to make room.
    Evicting(Permit),
    /// Every open connection is a liveness check that is being answered.
    Full,
}

impl Connections {
    pub(super) fn new(max: usize) -> Arc<Connections> {
        Arc::new(Connections { max, table: Mutex::default() })
    }

    pub(super) fn admit(self: &Arc<Connections>) -> Admission {
        let mut table = self.table.lock();
        let room = table.open < self.max;
        if room {
            table.open += 1;
        } else {
            let Some((_, oldest)) = table.evictable.pop_first() else { return Admission::Full };
            oldest.cancel();
        }
        table.next_id += 1;
        let permit = Permit { connections: self.clone(), id: table.next_id, evicted: CancellationToken::new() };
        drop(table);
        permit.allow_eviction();
        if room { Admission::Free(permit) } else { Admission::Evicting(permit) }
    }
}

impl Permit {
    /// Allows new connections to evict this one.
    pub(super) fn allow_eviction(&self) {
        let mut table = self.connections.table.lock();
        // Tokens are cancelled under this lock only.
        if !self.evicted.is_cancelled() {
            table.evictable.insert(self.id, self.evicted.clone());
        }
    }

    /// Protects this connection from eviction.
    pub(super) fn forbid_eviction(&self) {
        self.connections.table.lock().evictable.remove(&self.id);
    }

    /// Completes when this connection was evicted.
    pub(super) async fn evicted(&self) {
        self.evicted.cancelled().await;
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.forbid_eviction();
        // The connection that evicted this one is counted in its stead.
        if !self.evicted.is_cancelled() {
            let mut table = self.connections.table.lock();
            table.open = table.open.saturating_sub(1);
        }
    }
}
