//! Gossip: how a node finds the apiservers when nothing outside the cluster answers.
//!
//! Gossip therefore does not depend on DNS (seeds arrive resolved), on any seed (known addresses
//! are stored and asked again), on the time of day, or on chitchat's task (which is restarted).
//!
//! *Core members*, the control planes, gossip with each other by chitchat, and each signs a record
//! about itself. *Workers* send a [`Report`](wire::Report) to every core member every few seconds
//! and get an [`Update`](wire::Update). What a node believes about a control plane is therefore
//! signed by a holder of the full keyring, whichever node delivered the record.
//!
//! ```text
//!   Gossip (the handle) ──calls──▶ exchange (the protocol) ──outbox──▶ engine::Event
//!                                     ▲
//!                                     ▼
//!               UDP socket ◀──▶ node (the task) ◀──▶ core (chitchat)
//! ```
//!
//! No thread is blocked, and all timers are tokio's, so a paused clock drives everything.

mod codec;
mod core;
pub(crate) mod crypto;
mod exchange;
#[doc(hidden)]
pub(crate) mod fuzz;
mod metrics;
mod node;
pub(crate) mod ping;
pub(crate) mod stats;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
pub(crate) mod wire;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};

pub(crate) use self::crypto::KeyId;
pub use self::crypto::Keyring;
use self::exchange::{Exchange, ExchangeConfig};
pub(crate) use self::exchange::{Survey, SurveyedNode};
pub(crate) use self::metrics::add_metrics;
pub use self::stats::DropReason;
pub(crate) use self::stats::Stats;
use self::wire::{AgentInfo, Cookie, ItemError};
use crate::engine::Event;
use crate::engine::endpoint::{Endpoint, NodeId};
use crate::engine::event::{AgentState, ApiserverState, LocalHealth, Role};
use crate::engine::redirect::RedirectState;
use crate::support::budget::Budget;
use crate::support::mutex::Mutex;
use crate::support::supervise::Supervised;
use crate::world::{DatagramSocket, World};

/// Time between two rounds of chitchat.
pub const INTERVAL: Duration = Duration::from_millis(250);
/// How long chitchat keeps a dead member, unless the settings say otherwise.
pub const DEAD_MEMBER_GRACE: Duration = Duration::from_secs(15 * 60);
/// Maximum time of [`Gossip::leave`].
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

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
    /// [`Gossip::publish`] replaces this part.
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

/// A handle on gossip, cheap to clone. Gossip ends when the last handle is dropped.
///
/// The methods change the state of the protocol directly, and then wake the task, which sends what
/// is due.
#[derive(Clone)]
pub struct Gossip {
    /// Unbounded: only the agent sends signals, and few.
    signals: mpsc::UnboundedSender<TaskSignal>,
    state: Arc<GossipState>,
}

/// Why a handle wakes the task.
enum TaskSignal {
    /// The exchange has changed. The task only has to ask it again what is due.
    Changed,
    KeysChanged,
    Leave,
    #[cfg(test)]
    StopChitchat,
    #[cfg(test)]
    Panic,
}

/// What the handles and the task share. It outlives a restart of the task.
struct GossipState {
    /// A panic under this lock leaves at worst a table that is updated in part, which later
    /// messages repair.
    exchange: Mutex<Exchange>,
    isolated: Mutex<Option<node::Isolated>>,
    stats: Arc<Stats>,
    task: Supervised,
    /// Of the task and of chitchat together.
    budget: Arc<Budget>,
}

impl GossipState {
    fn exchange(&self) -> MutexGuard<'_, Exchange> {
        self.exchange.lock()
    }
}

impl Gossip {
    /// Starts gossip and returns at once. If this node has no address yet, gossip waits for an
    /// address.
    pub fn start(
        world: &World,
        settings: Settings,
        local: LocalState,
        events: mpsc::Sender<Event>,
    ) -> Gossip {
        let Settings {
            cluster,
            name,
            core,
            names_per_address,
            allow_reports,
            keyring,
            ..
        } = settings.clone();
        let config = ExchangeConfig {
            cluster,
            name,
            core,
            names_per_address,
            allow_reports,
        };
        let mut exchange = Exchange::new(Instant::now(), config, keyring, local, rand::make_rng());
        exchange.report_at_beats(world.clock);
        let state = Arc::new(GossipState {
            stats: exchange.stats(),
            exchange: Mutex::new(exchange),
            isolated: Mutex::default(),
            task: Supervised::new("gossip"),
            budget: Arc::default(),
        });
        let (signals, receiver) = mpsc::unbounded_channel();
        tokio::spawn(node::keep_running(
            world.clone(),
            settings,
            Arc::clone(&state),
            receiver,
            events,
        ));
        Gossip { signals, state }
    }

    /// Passes this node's health to other nodes. If the state of its apiserver has changed, a core
    /// member signs and pushes a new record at once. If that state or the health state of an
    /// endpoint has changed, the next Reports are sent early.
    pub fn publish(&self, health: LocalHealth) {
        self.state.exchange().publish(Instant::now(), health);
        self.signal(TaskSignal::Changed);
    }

    /// Passes the state of this node's redirect to the core members, if it has changed.
    pub(crate) fn set_redirect(&self, state: Option<RedirectState>) {
        if self.state.exchange().set_redirect(Instant::now(), state) {
            self.signal(TaskSignal::Changed);
        }
    }

    /// With the same keys as before, nothing is signed or sent.
    pub(crate) fn set_keyring(&self, keyring: Keyring) {
        if self.state.exchange().set_keyring(Instant::now(), keyring) {
            self.signal(TaskSignal::KeysChanged);
        }
    }

    /// Takes a removal that an administrator has signed, and spreads it.
    pub fn forget(&self, item: &[u8]) -> Result<AcceptedRemoval, SubmitError> {
        if self.signals.is_closed() {
            return Err(SubmitError::NotRunning);
        }
        self.state
            .exchange()
            .forget(Instant::now(), item)
            .inspect(|_| self.signal(TaskSignal::Changed))
    }

    /// Takes a drain that an administrator has signed, and spreads it.
    pub fn drain(&self, item: &[u8]) -> Result<(), SubmitError> {
        if self.signals.is_closed() {
            return Err(SubmitError::NotRunning);
        }
        self.state.exchange().drain(Instant::now(), item)?;
        self.signal(TaskSignal::Changed);
        Ok(())
    }

    pub fn drains(&self) -> Vec<KnownDrain> {
        self.state.exchange().drains(Instant::now())
    }

    /// Publishes that this agent leaves, waits two intervals so that the other nodes hear it, and
    /// ends gossip.
    pub async fn leave(&self) {
        self.state.exchange().leave(Instant::now());
        self.signal(TaskSignal::Leave);
        let _ = timeout(LEAVE_TIMEOUT, self.signals.closed()).await;
    }

    /// The other nodes that this node knows: on a core member all nodes, on a worker the core
    /// members.
    pub fn members(&self) -> Vec<MemberStatus> {
        exchange::members(&self.state.exchange(), Instant::now())
    }

    /// Lends what all nodes say of themselves. `read` must not call this handle.
    pub(crate) fn survey<T>(&self, read: impl FnOnce(&Survey<'_>) -> T) -> T {
        let exchange = self.state.exchange();
        read(&Survey::new(&exchange, &exchange.info(), Instant::now()))
    }

    /// The ids of this node's keys, the primary key first.
    pub fn key_ids(&self) -> Vec<KeyId> {
        self.state.exchange().info().keys
    }

    pub fn stats(&self) -> Arc<Stats> {
        Arc::clone(&self.state.stats)
    }

    /// Notes for `prismesh status`: an isolation and its cause, a name conflict, this node's
    /// removal.
    pub fn notes(&self) -> Vec<String> {
        let isolated = self.state.isolated.lock().as_ref().map(ToString::to_string);
        isolated
            .into_iter()
            .chain(self.state.exchange().notes())
            .collect()
    }

    pub fn task(&self) -> &Supervised {
        &self.state.task
    }

    /// The address that other nodes use for this node; [`None`] while it has none.
    pub fn advertised(&self) -> Option<SocketAddr> {
        self.state.exchange().me().addr
    }

    fn signal(&self, signal: TaskSignal) {
        // Fails only if gossip has ended.
        let _ = self.signals.send(signal);
    }
}
