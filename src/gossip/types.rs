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
use super::wire::{AgentInfo, Cookie, ItemError};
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
    /// The signed record of a core member.
    pub record: Option<Vec<u8>>,
    /// Known on core members only.
    pub info: Option<AgentInfo>,
    /// The node's connections to all endpoints, if it is live. Known on core members only.
    pub connections: Option<u32>,
}

/// A removal that this node holds now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcceptedRemoval {
    /// The name of the removed node.
    pub name: String,
    /// The node's records up to this generation are void.
    pub generation: u64,
    /// The removal was not held before.
    pub is_new: bool,
}

/// The last drain of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownDrain {
    pub name: String,
    /// 0 if the drain has ended.
    pub seconds_left: u32,
    /// The connections of all nodes to the endpoints in the node's record.
    pub connections: u32,
    /// The signed drain.
    pub item: Vec<u8>,
}

/// Why a removal or a drain is rejected. Nothing has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubmitError {
    /// The item is not signed with the full keyring of this cluster.
    #[error("{0}")]
    Item(#[from] ItemError),
    #[error("the signed item is of another kind")]
    WrongKind,
    #[error(
        "this is the node that would be removed; stop its agent instead, and ask another node's agent"
    )]
    OwnNode,
    #[error(
        "the node has started again, or another machine has its name; stop that agent and try again"
    )]
    Outdated,
    #[error("the agent holds a later drain of this node, or its end")]
    OutdatedDrain,
    #[error(
        "the maximum number of later removals or of drains is reached; rotate the key, which drops those that the old key has signed"
    )]
    Full,
    #[error("gossip does not run on this node now")]
    NotRunning,
}
