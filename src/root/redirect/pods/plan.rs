//! What the root service does in all pods at the moment.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

/// The agent's [`PodOrders`](crate::engine::event::PodOrders), as far as root has confirmed them.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Plan {
    pub(crate) cluster_ip: SocketAddr,
    /// The addresses that the Service lists, or has listed within the last hour.
    pub(crate) apiservers: Vec<SocketAddr>,
    /// The addresses to which the Service leads new connections now.
    pub(crate) listed: BTreeSet<SocketAddr>,
    pub(crate) avoided: BTreeSet<SocketAddr>,
    /// Listed apiservers whose certificate root has just verified.
    pub(crate) targets: Vec<SocketAddr>,
    pub(crate) evicted: BTreeMap<SocketAddr, Duration>,
    /// The agent reaches no apiserver, so clients that wait are evicted without a target.
    pub(crate) is_cut_off: bool,
}

impl Plan {
    pub(crate) fn new(cluster_ip: SocketAddr) -> Plan {
        Plan {
            cluster_ip,
            apiservers: Vec::new(),
            listed: BTreeSet::new(),
            avoided: BTreeSet::new(),
            targets: Vec::new(),
            evicted: BTreeMap::new(),
            is_cut_off: false,
        }
    }

    /// Whether new connections can reach an apiserver that may fail.
    pub(crate) fn is_urgent(&self) -> bool {
        !self.avoided.is_disjoint(&self.listed)
    }
}
