//! The values that the agent passes to gossip, and gets back.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::crypto::Keyring;
use super::wire::{AgentInfo, Cookie};
use crate::engine::endpoint::{Endpoint, NodeId};
use crate::engine::event::{AgentState, ApiserverState, LocalHealth, Role};
use crate::world::DatagramSocket;

/// Time between two rounds of chitchat.
pub const INTERVAL: Duration = Duration::from_millis(250);

/// How long chitchat keeps a dead member, unless the settings say otherwise.
///
/// chitchat passes a dead member on for half of this time, and each new core member begins that
/// time anew. While members are replaced without such a pause, messages grow by about 45 bytes for
/// each.
pub const DEAD_MEMBER_GRACE: Duration = Duration::from_secs(15 * 60);

/// What gossip is started with.
#[derive(Clone)]
pub struct Settings {
    /// The cluster's id.
    pub cluster: String,
    pub name: String,
    /// Whether this node is a core member. That needs a full keyring.
    pub core: bool,
    /// A bound socket, which may be inherited. It is only dropped, never shut down.
    pub socket: Arc<dyn DatagramSocket>,
    /// Where other nodes reach this node; [`None`]: gossip finds the address.
    pub advertise: Option<SocketAddr>,
    /// Where other nodes reach this node's apiserver.
    pub apiservers: Vec<SocketAddr>,
    pub keyring: Keyring,
    /// The seeds, as they are resolved now.
    pub seeds: watch::Receiver<Seeds>,
    /// Networks whose Reports count on a core member; empty: any.
    pub allow_reports: Vec<IpNet>,
    /// Maximum number of nodes at one address that count for the cluster's size.
    pub names_per_address: usize,
    /// How long chitchat keeps a dead member: [`DEAD_MEMBER_GRACE`], and less in tests that wait
    /// for its end.
    pub dead_member_grace: Duration,
    /// The directory of the file with the last generation.
    pub state_dir: PathBuf,
    /// What survives a restart. Gossip waits until the caller has set what the last process saved,
    /// and then keeps it up to date.
    pub saved: watch::Sender<Option<SavedState>>,
}

/// Nodes to start with.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Seeds {
    /// Whether any seed is configured.
    pub configured: bool,
    /// The addresses to which the seeds resolve.
    pub addrs: Vec<SocketAddr>,
}

/// What this node publishes at the start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalState {
    pub role: Role,
    pub agent: AgentState,
    /// Where other nodes reach this node's apiserver.
    pub endpoints: Vec<SocketAddr>,
    /// [`Gossip::publish`](super::Gossip::publish) replaces this part.
    pub health: LocalHealth,
}

/// What gossip needs after a restart in order to find its cluster without a seed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedState {
    /// The cluster's size; 0 if unknown.
    pub cluster_size: u32,
    /// Signed items.
    pub items: Vec<Vec<u8>>,
    /// Addresses of nodes that may know the core.
    pub peer_addrs: Vec<SocketAddr>,
    /// Cookies that other nodes have given to this node.
    pub cookies: Vec<(SocketAddr, Cookie)>,
    /// The nodes that report to this core member.
    pub workers: Vec<SavedWorker>,
    /// For how long this core member has found other members silent.
    pub silences: BTreeMap<NodeId, Duration>,
}

/// A worker, its address, and four unused bytes that belong to the format of the peer cache.
pub(crate) type SavedWorker = (NodeId, SocketAddr, [u8; 4]);

/// Another node, as `prismesh peers` shows it.
#[derive(Clone, Debug, PartialEq)]
pub struct MemberStatus {
    pub node: NodeId,
    pub name: String,
    pub role: Role,
    pub core: bool,
    pub agent: AgentState,
    /// [`None`] if the node is not live.
    pub apiserver: Option<ApiserverState>,
    /// The node's gossip address.
    pub address: SocketAddr,
    /// The endpoints in the node's record, including those that no record may name.
    pub endpoints: Vec<Endpoint>,
    pub alive: bool,
    pub rtt: Option<Duration>,
    /// Seconds since the node was last heard; [`None`] if only other nodes have heard it.
    pub last_heard_s: Option<f64>,
    pub generation: u64,
    /// Known on core members only.
    pub info: Option<AgentInfo>,
    /// The node's connections to all endpoints, if it is live. Known on core members only.
    pub connections: Option<u32>,
}
