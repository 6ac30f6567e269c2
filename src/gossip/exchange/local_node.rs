//! What the protocol knows about its own node.

use std::net::SocketAddr;

use ipnet::IpNet;

use crate::engine::NodeId;
use crate::engine::verdict::Level;
use crate::gossip::LocalState;

/// The part of [`Settings`](crate::gossip::Settings) that the protocol needs.
pub(crate) struct ExchangeConfig {
    pub(crate) cluster: String,
    pub(crate) name: String,
    pub(crate) core: bool,
    pub(crate) names_per_address: usize,
    pub(crate) allow_reports: Vec<IpNet>,
}

/// This node. Only the exchange changes it; other code gets a shared reference.
pub(crate) struct LocalNode {
    pub(super) config: ExchangeConfig,
    pub(super) node: NodeId,
    pub(crate) state: LocalState,
    /// [`None`] before the first verdict.
    pub(crate) verdict: Option<Level>,
    /// 0 while this node does not announce itself.
    pub(crate) generation: u64,
    /// Other nodes know this node by this generation, or have taken it for gone. The
    /// next generation must be higher.
    pub(crate) generation_floor: u64,
    /// The advertised gossip address.
    pub(crate) addr: Option<SocketAddr>,
    /// A gossip address of the other family, for workers that have only that family.
    pub(super) second_addr: Option<SocketAddr>,
}
