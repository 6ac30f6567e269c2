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
mod isolation;
mod metrics;
mod node;
pub(crate) mod ping;
mod state;
pub(crate) mod stats;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod types;
pub(crate) mod wire;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

pub(crate) use self::crypto::KeyId;
pub use self::crypto::Keyring;
use self::exchange::{Exchange, ExchangeConfig};
pub(crate) use self::exchange::{Survey, SurveyedNode};
pub(crate) use self::metrics::add_metrics;
use self::state::{GossipState, TaskSignal};
pub use self::stats::DropReason;
pub(crate) use self::stats::Stats;
pub use self::types::{DEAD_MEMBER_GRACE, INTERVAL, LocalState, SavedState, Seeds, Settings};
pub(crate) use self::types::{MemberStatus, SavedWorker};
use crate::engine::Event;
use crate::engine::event::LocalHealth;
use crate::engine::verdict::{Finding, Level};
use crate::support::mutex::Mutex;
use crate::support::supervise::Supervised;
use crate::world::World;

/// Maximum time of [`Gossip::leave`].
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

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

    /// Passes this node's verdict to the core members, if it has changed.
    pub(crate) fn set_verdict(&self, level: Level) {
        if self.state.exchange().set_verdict(Instant::now(), level) {
            self.signal(TaskSignal::Changed);
        }
    }

    /// With the same keys as before, nothing is signed or sent.
    pub(crate) fn set_keyring(&self, keyring: Keyring) {
        if self.state.exchange().set_keyring(Instant::now(), keyring) {
            self.signal(TaskSignal::KeysChanged);
        }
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
    pub(crate) fn survey<T>(&self, read: impl FnOnce(Survey<'_>) -> T) -> T {
        let exchange = self.state.exchange();
        read(Survey::new(&exchange, &exchange.info(), Instant::now()))
    }

    /// The ids of this node's keys, the primary key first.
    pub fn key_ids(&self) -> Vec<KeyId> {
        self.state.exchange().info().keys
    }

    pub fn stats(&self) -> Arc<Stats> {
        Arc::clone(&self.state.stats)
    }

    /// Why this node is isolated, if it is.
    pub(crate) fn isolation(&self) -> Option<String> {
        self.state.isolated.lock().as_ref().map(ToString::to_string)
    }

    pub(crate) fn name_conflict(&self) -> Option<Finding> {
        self.state.exchange().name_conflict()
    }

    #[cfg(test)]
    fn notes(&self) -> Vec<String> {
        let findings = self.name_conflict().map(|one| one.to_string());
        self.isolation().into_iter().chain(findings).collect()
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
