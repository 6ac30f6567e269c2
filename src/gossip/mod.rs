//! Gossip: how a node finds the apiservers when nothing outside the cluster answers.
//!
//! So it does not depend on DNS (seeds arrive resolved), on any seed (known addresses are stored and asked again), on the time of
//! day, or on chitchat's task (which is restarted).
//!
//! *Core members*, the control planes, gossip with each other by chitchat, and each signs a record about itself. *Workers* send a
//! [`Report`](wire::Report) to every core member every few seconds and get an [`Update`](wire::Update). What a node believes
//! about a control plane is therefore signed by a holder of the full keyring, whichever node delivered it.
//!
//! ```text
//!   Gossip ──Command──▶ node ──────▶ core (chitchat)
//!      ▲                 │  ▲           │
//!   engine::Event ◀──────┘  ▼           ▼
//!                        exchange ─── crypto, wire ─── UDP socket
//! ```
//!
//! No thread is blocked, and all timers are tokio's, so a paused clock drives everything.

mod codec;
mod core;
pub mod crypto;
mod exchange;
#[doc(hidden)]
pub mod fuzz;
mod metrics;
mod node;
pub(crate) mod ping;
pub mod stats;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
pub mod wire;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ipnet::IpNet;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout};

pub use self::crypto::{KeyId, Keyring, KeyringError};
pub use self::exchange::{AcceptedRemoval, ForgetError, SavedState};
use self::exchange::{Exchange, ExchangeConfig};
pub use self::metrics::add_metrics;
pub use self::stats::{DropReason, Stats};
use self::wire::AgentInfo;
use crate::engine::Event;
use crate::engine::endpoint::{Endpoint, NodeId};
use crate::engine::event::{AgentState, ApiserverState, LocalHealth, Role};
use crate::supervise::Supervised;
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
    /// This node's name.
    pub name: String,
    /// Whether this node is a core member. That needs a full keyring.
    pub core: bool,
    /// A bound socket, which may be inherited. It is only dropped, never shut down.
    pub socket: Arc<dyn DatagramSocket>,
    /// Where other nodes reach this one; [`None`]: gossip finds the address.
    pub advertise: Option<SocketAddr>,
    /// Where other nodes reach this node's apiserver.
    pub apiservers: Vec<SocketAddr>,
    /// The keys.
    pub keyring: Keyring,
    /// The seeds, as they are resolved now.
    pub seeds: watch::Receiver<Seeds>,
    /// Endpoints in records have to be in one of these networks; empty: in any.
    pub allow: Vec<IpNet>,
    /// Networks whose Reports count on a core member; empty: any.
    pub allow_reports: Vec<IpNet>,
    /// Maximum number of nodes at one address that count for the cluster's size.
    pub names_per_address: usize,
    /// How long chitchat keeps a dead member: [`DEAD_MEMBER_GRACE`], and less in tests that wait for its end.
    pub dead_member_grace: Duration,
    /// The directory of the file with the last generation.
    pub state_dir: PathBuf,
    /// What survives a restart. Gossip waits until the caller has set what the last process saved, and then keeps it up to date.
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

/// What this node publishes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalState {
    /// Whether it runs an apiserver.
    pub role: Role,
    /// The agent's state.
    pub agent: AgentState,
    /// Where other nodes reach its apiserver.
    pub endpoints: Vec<SocketAddr>,
    /// The state of its apiserver, and its observations of endpoints.
    pub health: LocalHealth,
}

/// Another node, as `prismesh peers` shows it.
#[derive(Clone, Debug, PartialEq)]
pub struct MemberStatus {
    /// Its id.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// Its role.
    pub role: Role,
    /// Whether it is a core member.
    pub core: bool,
    /// Its agent's state.
    pub agent: AgentState,
    /// The state of its apiserver; [`None`] if the node is not live.
    pub apiserver: Option<ApiserverState>,
    /// Its gossip address.
    pub address: SocketAddr,
    /// The endpoints in its record, including those that no record may name.
    pub endpoints: Vec<Endpoint>,
    /// Whether it is live.
    pub alive: bool,
    /// The smoothed round trip to it, in milliseconds.
    pub rtt_ms: Option<f64>,
    /// Seconds since it was last heard; [`None`] if only other nodes have heard it.
    pub last_heard_s: Option<f64>,
    /// Its generation.
    pub generation: u64,
    /// What it tells about its agent, if known.
    pub info: Option<AgentInfo>,
    /// Its connections to all endpoints, if it is live.
    pub connections: Option<u32>,
    /// Seconds since it was last heard, if it is not live.
    pub away_s: Option<f64>,
}

/// A handle on gossip, cheap to clone. Gossip ends when the last one is dropped.
#[derive(Clone)]
pub struct Gossip {
    /// Unbounded: only the agent sends commands, and few.
    commands: mpsc::UnboundedSender<Command>,
    shared: Arc<Shared>,
}

/// What the agent asks for. Larger arguments are in [`Shared`], so that they outlive a restart of the task.
enum Command {
    Publish {
        urgent: bool,
    },
    Reload,
    Forget(Vec<u8>, oneshot::Sender<Result<AcceptedRemoval, ForgetError>>),
    Leave,
    #[cfg(test)]
    StopChitchat,
    #[cfg(test)]
    Panic,
}

/// What the handles and the task share.
struct Shared {
    node: NodeId,
    stats: Arc<Stats>,
    exchange: Mutex<Exchange>,
    state: Mutex<LocalState>,
    /// With the keys and networks of the last reload.
    settings: Mutex<Settings>,
    /// Notes for `prismesh status`, by subject.
    notes: Mutex<BTreeMap<&'static str, String>>,
    task: Supervised,
}

impl Shared {
    fn exchange(&self) -> MutexGuard<'_, Exchange> {
        unpoisoned(&self.exchange)
    }

    fn set_note(&self, subject: &'static str, note: Option<String>) {
        let mut notes = unpoisoned(&self.notes);
        match note {
            Some(note) => notes.insert(subject, note),
            None => notes.remove(subject),
        };
    }
}

impl Gossip {
    /// Starts gossip and returns at once. If this node has no address yet, gossip waits for one.
    pub fn start(world: &World, settings: Settings, state: LocalState, events: mpsc::Sender<Event>) -> Gossip {
        let stats: Arc<Stats> = Arc::default();
        let config = ExchangeConfig {
            cluster: settings.cluster.clone(),
            name: settings.name.clone(),
            core: settings.core,
            names_per_address: settings.names_per_address,
            allow_reports: settings.allow_reports.clone(),
        };
        let exchange = Exchange::new(Instant::now(), config, settings.keyring.clone(), Arc::clone(&stats));
        let shared = Arc::new(Shared {
            node: NodeId::of(&settings.name),
            stats,
            exchange: Mutex::new(exchange),
            state: Mutex::new(state),
            settings: Mutex::new(settings),
            notes: Mutex::default(),
            task: Supervised::new("gossip"),
        });
        let (commands, receiver) = mpsc::unbounded_channel();
        tokio::spawn(node::keep_running(world.clone(), Arc::clone(&shared), receiver, events));
        Gossip { commands, shared }
    }

    /// Publishes this state, if it is new. Other nodes learn at once of a change of the record, and soon of changed observations
    /// if a health state differs or if it is `urgent`. Each change costs every member work; the engine limits how often it
    /// publishes.
    pub fn publish(&self, state: LocalState, urgent: bool) {
        *unpoisoned(&self.shared.state) = state;
        self.send(Command::Publish { urgent });
    }

    /// Replaces the keys and the allowed networks.
    pub fn reload(&self, keyring: Keyring, allow: Vec<IpNet>) {
        let mut settings = unpoisoned(&self.shared.settings);
        (settings.keyring, settings.allow) = (keyring, allow);
        drop(settings);
        self.send(Command::Reload);
    }

    /// Takes a removal that an administrator has signed, and spreads it.
    pub async fn forget(&self, item: Vec<u8>) -> Result<AcceptedRemoval, ForgetError> {
        let (done, result) = oneshot::channel();
        self.send(Command::Forget(item, done));
        result.await.unwrap_or(Err(ForgetError::NotRunning))
    }

    /// Publishes that this agent leaves, waits two intervals so that the others hear it, and ends gossip.
    pub async fn leave(&self) {
        self.send(Command::Leave);
        let _ = timeout(LEAVE_TIMEOUT, self.commands.closed()).await;
    }

    /// The other nodes that this node knows: on a core member all, on a worker the core members.
    pub fn members(&self) -> Vec<MemberStatus> {
        self.shared.exchange().members(Instant::now())
    }

    /// The ids of this node's keys, the one in use first.
    pub fn key_ids(&self) -> Vec<KeyId> {
        self.shared.exchange().catalog.keyring().key_ids()
    }

    /// The counters.
    pub fn stats(&self) -> Arc<Stats> {
        Arc::clone(&self.shared.stats)
    }

    /// Notes for `prismesh status`: an isolation and its cause, a name conflict, this node's removal.
    pub fn notes(&self) -> Vec<String> {
        unpoisoned(&self.shared.notes).values().cloned().collect()
    }

    /// The task that runs gossip.
    pub fn task(&self) -> &Supervised {
        &self.shared.task
    }

    /// The address that other nodes use for this one; [`None`] while there is none.
    pub fn advertised(&self) -> Option<SocketAddr> {
        self.shared.exchange().own_addr
    }

    fn send(&self, command: Command) {
        // Fails only if gossip has ended.
        let _ = self.commands.send(command);
    }
}

/// Locks. A panic under the lock has left at worst a table that is updated in part, which later messages repair.
fn unpoisoned<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
