//! Gossip: how a node learns where the apiservers are, and whether they are ready, without the API.
//!
//! Each node has one [`Record`] about itself, and never passes on the record of another node.
//!
//! 1. Every few seconds, each node sends its record to each control-plane node, in a *report*.
//! 2. A control-plane node answers with an *update*: its own record, which it signs together with the
//!    report's nonce. A worker answers with a *referral*: the addresses of control-plane nodes.
//! 3. A node believes a record only while the signer keeps answering. A node that has gone therefore
//!    disappears by itself, and replaying an old update has no effect.
//! 4. When the status of its apiserver changes, a control-plane node *pushes* an update to all nodes
//!    that report to it. The answer to the next report repairs a lost push. While any apiserver is
//!    slow, it also pushes every two seconds, for the figures of its apiserver's CPU.
//! 5. Control-plane nodes find each other with chitchat. In their records, they name each other and
//!    each other's apiservers, so that one seed is enough to find all.
//!
//! | module | holds |
//! |---|---|
//! | [`message`] | the formats |
//! | [`protocol`] | the five rules, as a state machine |
//! | [`contacts`] | the nodes to which this node reports, and their signed records |
//! | [`reporters`] | the nodes that report to this control-plane node |
//! | [`actions`], [`journal`] | what this node has lately done, and a control-plane node's record of all nodes' actions |
//! | [`pause`] | an operator's order to reset nothing |
//! | [`membership`] | chitchat |
//! | [`cookies`], [`crypto`] | the protection against replays, amplification and forgery |
//! | [`task`] | the socket and the clock |
//!
//! The protocol needs neither synchronised clocks nor persistent counters. If gossip fails, a node
//! stops getting updates, but keeps the working endpoints that it knows.

pub(crate) mod actions;
mod contacts;
mod cookies;
pub(crate) mod crypto;
pub(crate) mod fuzz;
mod isolation;
mod journal;
mod membership;
pub(crate) mod message;
mod metrics;
pub(crate) mod pause;
mod peers;
mod protocol;
pub(crate) mod reachability;
mod reporters;
mod stats;
mod task;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

pub(crate) use self::actions::{ActionKind, RETENTION, Subject};
pub(crate) use self::crypto::Keyring;
pub(crate) use self::journal::{Entry, SavedEntry, Sight};
pub(crate) use self::message::Record;
pub(crate) use self::metrics::add_metrics;
pub(crate) use self::pause::{MAX_PAUSE, Pause, PauseOrder};
pub(crate) use self::peers::{Peer, Survey};
use self::protocol::GossipProtocol;
pub(crate) use self::protocol::{GossipSettings, News};
use self::task::Task;
use crate::engine::Endpoint;
use crate::engine::event::{Cpu, LocalHealth};
use crate::protection::verdict::{Finding, Level};
use crate::world::{DatagramSocket, World};

/// A handle to the gossip task. Dropping it stops the task.
pub(crate) struct Gossip {
    task: Arc<Task>,
    running: AbortOnDropHandle<()>,
}

impl Gossip {
    pub(crate) fn start(
        world: &World,
        socket: Arc<dyn DatagramSocket>,
        settings: GossipSettings,
        news: watch::Sender<News>,
    ) -> Gossip {
        let task = Arc::new(Task::new(world.clone(), socket, &settings, news));
        let running = AbortOnDropHandle::new(tokio::spawn(task.clone().keep_running(settings)));
        Gossip { task, running }
    }

    /// Replaces the seeds. Pass [`None`] if none is configured, and an empty set if none resolves.
    pub(crate) fn set_seeds(&self, seeds: Option<BTreeSet<SocketAddr>>) {
        self.change(|protocol, now| protocol.contacts.set_seeds(now, seeds));
    }

    /// Adds the addresses of control-plane nodes that an earlier run has learnt.
    pub(crate) fn add_contacts(&self, addresses: &BTreeSet<SocketAddr>) {
        self.change(|protocol, now| protocol.contacts.add(now, addresses));
    }

    pub(crate) fn publish(&self, health: LocalHealth) {
        self.change(|protocol, now| {
            protocol.change_record(now, |own| {
                own.status = health.apiserver;
                own.observations = health.observations;
                own.reason = health.reason;
            });
        });
    }

    /// Sends nothing, so it need not wake the task.
    pub(crate) fn set_cpu(&self, cpu: Option<Cpu>) {
        self.task.protocol.lock().set_cpu(cpu);
    }

    pub(crate) fn push(&self) {
        self.change(GossipProtocol::push_once);
    }

    pub(crate) fn set_verdict(&self, level: Level) {
        self.change(|protocol, now| protocol.change_record(now, |own| own.verdict = Some(level)));
    }

    /// Tells the other nodes which optional protection this node lacks. The next report is soon enough.
    pub(crate) fn set_gaps(&self, lacks_pods: bool, lacks_control_plane: bool) {
        self.task
            .protocol
            .lock()
            .change_record(Instant::now(), |own| {
                own.lacks_pods = lacks_pods;
                own.lacks_control_plane = lacks_control_plane;
            });
    }

    /// Tells the other nodes whether this node has the setting `evict: false`.
    pub(crate) fn set_evicts(&self, evicts: bool) {
        let mut evicted = evicts;
        self.change(|protocol, now| {
            protocol.change_record(now, |own| {
                evicted = !std::mem::replace(&mut own.holds_evictions, !evicts);
            });
        });
        match (evicted, evicts) {
            (true, false) => self.record(ActionKind::EvictionsOff.into(), 0),
            (false, true) => self.record(ActionKind::EvictionsOn.into(), 0),
            _ => {}
        }
    }

    /// Spreads a change of [`GossipSettings::pause`] at once.
    pub(crate) fn follow_pause(&self) {
        self.change(GossipProtocol::follow_pause);
    }

    /// Tells the control-plane nodes what this node has done to so many connections.
    pub(crate) fn record(&self, mut subject: Subject, connections: u32) {
        self.change(|protocol, now| {
            subject.endpoint = protocol.first_address(subject.endpoint);
            protocol.act(now, |actions| actions.add(now, subject, connections));
        });
    }

    pub(crate) fn record_in_pods(&self, connections: u32) {
        self.change(|protocol, now| {
            protocol.act(now, |actions| actions.add_in_pods(now, connections));
        });
    }

    /// Lets the journal tell these endpoints from apiservers.
    pub(crate) fn set_load_balancers(&self, endpoints: &[Endpoint]) {
        let addresses = endpoints.iter().map(ToString::to_string).collect();
        self.task.protocol.lock().journal.load_balancers = addresses;
    }

    pub(crate) fn see(&self, endpoint: Endpoint, sight: Sight) {
        self.task
            .protocol
            .lock()
            .see(Instant::now(), Some(endpoint), sight);
    }

    /// Calls `read` with the journal's entries, oldest first. `read` must not use `self`.
    pub(crate) fn journal<T>(&self, read: impl FnOnce(&[&Entry]) -> T) -> T {
        read(&self.task.protocol.lock().journal.entries())
    }

    /// The journal, if it has changed since the last call. `date` is in milliseconds since 1970.
    pub(crate) fn unsaved_events(&self, date: u64) -> Option<Vec<SavedEntry>> {
        self.task
            .protocol
            .lock()
            .journal
            .take_unsaved(Instant::now(), date)
    }

    pub(crate) fn restore_events(&self, date: u64, saved: Vec<SavedEntry>) {
        self.task
            .protocol
            .lock()
            .journal
            .restore(Instant::now(), date, saved);
    }

    pub(crate) fn set_keyring(&self, keyring: &Keyring) {
        self.change(|protocol, now| protocol.set_keyring(now, keyring));
    }

    /// Stops gossip. As its last message, a control-plane node asks all nodes to contact it again.
    /// They retry, and so reach the next agent process after a restart. That process learns their
    /// addresses from these messages, and needs them to announce changes.
    pub(crate) async fn leave(&self) {
        self.running.abort();
        self.task.protocol.lock().push_last(Instant::now());
        self.task.send_all().await;
    }

    /// Calls `read` with all known nodes. A lock is held meanwhile, so `read` must not use `self`.
    pub(crate) fn survey<T>(&self, read: impl FnOnce(Survey<'_>) -> T) -> T {
        read(self.task.protocol.lock().survey(Instant::now()))
    }

    /// Why this node [lacks gossip](isolation); [`None`] if it does not.
    pub(crate) fn problem(&self) -> Option<Finding> {
        self.task.protocol.lock().isolation.problem().cloned()
    }

    /// The problem if this node has had no live peer for a while, and [`None`] otherwise.
    pub(crate) fn isolation(&self) -> Option<Finding> {
        self.task.protocol.lock().isolation.current().cloned()
    }

    /// The gossip address that this node advertises, if it is a control-plane node.
    pub(crate) fn advertised(&self) -> Option<SocketAddr> {
        self.task.protocol.lock().contacts.own_address
    }

    fn change(&self, change: impl FnOnce(&mut GossipProtocol, Instant)) {
        change(&mut self.task.protocol.lock(), Instant::now());
        self.task.wake.notify_one();
    }
}
