//! Which apiservers this node's pods should currently avoid, and which they should use instead.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

/// The nftables rules that send a pod's new connections away from a failing apiserver stop applying
/// after this time, unless the root service renews them. The root service also discards the agent's
/// request for such rules once it is this old.
pub(super) const STEERING_EXPIRY: Duration = Duration::from_secs(3);

/// The agent's failover request for pods ([`PodOrders`](crate::engine::event::PodOrders)),
/// restricted to the apiservers that the root service knows.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct SteeringPlan {
    pub(crate) cluster_ip: SocketAddr,
    /// The endpoints of the Service `kubernetes`, including those removed within the last hour.
    pub(crate) apiservers: Vec<SocketAddr>,
    /// The current endpoints of the Service `kubernetes`.
    pub(crate) listed: BTreeSet<SocketAddr>,
    /// The former endpoints to which the Service is [known](super::service_proxy) to lead no more.
    pub(crate) dropped: BTreeSet<SocketAddr>,
    /// The redirected addresses, except the ClusterIP and apiservers. Pods that dial them bypass the agent, and
    /// are only reported. They are not steered, because a refused dial leaves no socket to tell them
    /// by, and because monitors in pods must see a dead load balancer.
    pub(crate) load_balancer: Vec<SocketAddr>,
    pub(crate) avoided: BTreeSet<SocketAddr>,
    /// The ready apiservers in `listed`, to which pods' new connections may be sent.
    pub(crate) targets: Vec<SocketAddr>,
    pub(crate) evicted: BTreeMap<SocketAddr, Duration>,
    pub(crate) skips_host_network: bool,
}

impl SteeringPlan {
    pub(crate) fn new(cluster_ip: SocketAddr) -> SteeringPlan {
        SteeringPlan {
            cluster_ip,
            apiservers: Vec::new(),
            listed: BTreeSet::new(),
            dropped: BTreeSet::new(),
            load_balancer: Vec::new(),
            avoided: BTreeSet::new(),
            targets: Vec::new(),
            evicted: BTreeMap::new(),
            skips_host_network: false,
        }
    }

    pub(crate) fn steers_all_pods(&self) -> bool {
        self.is_urgent() && !self.targets.is_empty()
    }

    /// Whether an apiserver that pods should avoid may still get their new connections.
    pub(crate) fn is_urgent(&self) -> bool {
        !self.avoided.is_subset(&self.dropped)
    }
}
