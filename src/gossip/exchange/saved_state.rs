//! What gossip keeps across restarts.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{Exchange, MAX_PEER_ADDRS, NodeId};
use crate::gossip::crypto::{Cookie, KeyId};

/// What gossip needs after a restart in order to find its cluster without a seed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedState {
    /// The cluster's size; 0 if unknown.
    pub cluster_size: u32,
    /// Signed items.
    pub items: Vec<Vec<u8>>,
    /// Addresses of nodes that may know the core.
    pub peer_addrs: Vec<SocketAddr>,
    /// Cookies that other nodes have given to this one.
    pub cookies: Vec<(SocketAddr, Cookie)>,
    /// The nodes that report to this core member, with the key that each uses.
    pub workers: Vec<(NodeId, SocketAddr, KeyId)>,
}

impl Exchange {
    /// Takes in what an earlier process has stored.
    pub(crate) fn restore(&mut self, now: Instant, saved: &SavedState) {
        for item in &saved.items {
            let _ = self.merge(now, item);
        }
        self.add_peer_addrs(saved.peer_addrs.iter().copied());
        self.schedule.restore(now, &saved.cookies, saved.cluster_size);
        self.workers.restore(now, &saved.workers);
    }

    pub(crate) fn saved_state(&self) -> SavedState {
        SavedState {
            cluster_size: self.summary.cluster_size,
            items: self.catalog.items().cloned().collect(),
            peer_addrs: self.peer_addrs_to_store(),
            cookies: self.schedule.cookies.iter().map(|(addr, cookie)| (*addr, *cookie)).collect(),
            workers: self.workers.to_restore().collect(),
        }
    }

    /// Addresses to store for the next start: of the nodes that report here, one for each IP address, those that have done so for
    /// longest first; then those from samples.
    fn peer_addrs_to_store(&self) -> Vec<SocketAddr> {
        let reachable = self.workers.iter().filter(|worker| !worker.behind_nat);
        let mut reporting: Vec<(Instant, SocketAddr)> = reachable.map(|worker| (worker.since, worker.addr)).collect();
        reporting.sort_unstable();
        let mut seen = BTreeSet::new();
        let reporting = reporting.into_iter().map(|(_, addr)| addr).filter(|addr| seen.insert(addr.ip()));
        reporting.chain(self.peer_addrs.iter().copied()).take(MAX_PEER_ADDRS).collect()
    }
}
