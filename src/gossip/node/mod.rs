//! The task that runs gossip. It owns the socket, and passes datagrams, commands and time to the [`Exchange`] and, on a core
//! member, to chitchat.
//!
//! It waits for nothing but the socket and, when it starts a generation, the disk, for two seconds at most. If it panics it is
//! restarted after a pause, and what was known stays known.
//!
//! [`Exchange`]: super::exchange::Exchange

mod address;
mod commands;
mod core_link;
mod generation;
mod identity;
mod isolation;
mod name_watch;
mod outbox;
mod record_filter;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout_at};

use self::core_link::Reconnect;
use self::identity::Identity;
use self::isolation::{ISOLATION, Isolation};
use self::outbox::Outbox;
use self::record_filter::RecordFilter;
use super::core::{ChitchatInstance, Fragmenter, Output, Reassembler};
use super::crypto::{DatagramKind, MAX_DATAGRAM};
use super::exchange::Change;
use super::stats::DropReason;
use super::{Command, INTERVAL, SavedState, Settings, Shared, unpoisoned};
use crate::engine::Event;
use crate::engine::endpoint::NodeId;
use crate::supervise::catch_panic;
use crate::world::{Received, World};

/// The pause after a receive error, so that the task does not spin.
const RECEIVE_ERROR_PAUSE: Duration = Duration::from_millis(10);
/// How often a worker checks its seeds and its own address. A core member does so with each round of chitchat.
const WORKER_TICK: Duration = Duration::from_secs(1);
/// How often the peer cache is updated without a special reason.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);
/// How soon it is updated after other nodes have reported a change.
const SAVE_DELAY: Duration = Duration::from_secs(5);

/// See the module.
pub(super) struct Node {
    world: World,
    shared: Arc<Shared>,
    settings: Settings,
    /// The sender of the current datagram, and the address of this machine that it was sent to.
    reply_path: Option<(SocketAddr, IpAddr)>,
    fragmenter: Fragmenter,
    reassembler: Reassembler,
    chitchat: Option<ChitchatInstance>,
    identity: Identity,
    reconnect: Reconnect,
    /// Whether the last attempt to give each core member a receive buffer of its own has failed.
    lacks_buffers: bool,
    next_save: Instant,
    outbox: Outbox,
    filter: RecordFilter,
    isolation: Isolation,
    /// The largest limit of core members whose excess was reported.
    reported_core_size: usize,
    /// When gossip ends, because the agent leaves.
    leaving: Option<Instant>,
}

/// Runs gossip until the last handle is dropped or this node has left. If it panics it is restarted after a pause.
pub(super) async fn keep_running(
    world: World,
    shared: Arc<Shared>,
    mut commands: mpsc::UnboundedReceiver<Command>,
    events: mpsc::Sender<Event>,
) {
    loop {
        let run = Node::run(world.clone(), Arc::clone(&shared), &mut commands, events.clone());
        let Err(reason) = catch_panic(run).await else { return };
        shared.task.count_panic();
        let pause = Instant::now() + shared.task.failed(&reason);
        while let Ok(command) = timeout_at(pause, commands.recv()).await {
            // Other commands have left in `shared` what the next run needs. Callers that wait for an answer learn that gossip
            // does not run.
            if matches!(command, None | Some(Command::Leave)) {
                return;
            }
        }
        shared.task.restarted();
    }
}

impl Node {
    async fn run(
        world: World,
        shared: Arc<Shared>,
        commands: &mut mpsc::UnboundedReceiver<Command>,
        events: mpsc::Sender<Event>,
    ) {
        let mut saved = unpoisoned(&shared.settings).saved.subscribe();
        let mut this = {
            let saved = tokio::select! {
                Ok(saved) = saved.wait_for(Option::is_some) => saved.clone().unwrap_or_default(),
                () = events.closed() => return,
            };
            Node::new(world, shared, &saved)
        };
        let socket = Arc::clone(&this.settings.socket);
        // One byte more than the maximum, so that a longer datagram is recognised.
        let mut buffer = vec![0; MAX_DATAGRAM + 1];
        let mut tick = interval(if this.settings.core { INTERVAL } else { WORKER_TICK });
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut seeds = this.settings.seeds.clone();
        while this.leaving.is_none_or(|end| Instant::now() < end) {
            let next_tick = this.shared.exchange().next_tick();
            tokio::select! {
                received = socket.receive(&mut buffer) => this.received(received, &buffer).await,
                Some(output) = OptionFuture::from(this.chitchat.as_mut().map(ChitchatInstance::next_output)) => match output {
                    Output::Message { to, sequence, message } => this.send_core(to, sequence, &message).await,
                    Output::MembersChanged => drop(this.sync_core().await),
                    Output::Ended(reason) => this.chitchat_failed(&reason),
                },
                command = commands.recv() => match command {
                    Some(command) => this.handle(command).await,
                    None => break,
                },
                permit = events.reserve(), if !this.outbox.is_empty() => match (permit, this.outbox.next()) {
                    (Ok(permit), Some(event)) => permit.send(event),
                    // The agent no longer listens.
                    _ => this.outbox = Outbox::default(),
                },
                Some(()) = OptionFuture::from(next_tick.map(sleep_until)) => {
                    this.shared.exchange().tick(Instant::now());
                }
                Ok(()) = seeds.changed() => this.tick().await,
                _ = tick.tick() => this.tick().await,
            }
            this.take_changes();
            let sends = this.shared.exchange().take_sends();
            for (to, datagram) in sends {
                this.send(to, &datagram).await;
            }
            this.reply_path = None;
        }
        this.save();
    }

    fn new(world: World, shared: Arc<Shared>, saved: &SavedState) -> Node {
        let settings = unpoisoned(&shared.settings).clone();
        let now = Instant::now();
        // The keys may have been reloaded while this task waited to be started again.
        shared.exchange().set_keyring(now, settings.keyring.clone());
        shared.exchange().restore(now, saved);
        shared.stats.isolated.set(0);
        shared.set_note(ISOLATION, None);
        let mut node = Node {
            reply_path: None,
            fragmenter: Fragmenter::new(),
            reassembler: Reassembler::default(),
            chitchat: None,
            identity: Identity::new(now, &settings.state_dir),
            reconnect: Reconnect::default(),
            lacks_buffers: false,
            next_save: now + SAVE_INTERVAL,
            outbox: Outbox::default(),
            filter: RecordFilter { loopback: false, allow: settings.allow.clone() },
            isolation: Isolation::new(now),
            reported_core_size: 0,
            leaving: None,
            settings,
            world,
            shared,
        };
        node.announce_all();
        node
    }

    async fn received(&mut self, received: io::Result<Received>, buffer: &[u8]) {
        match received {
            Ok(Received { length, from, at, overflowed }) => {
                self.shared.stats.count_drops(DropReason::Overflow, overflowed);
                self.reply_path = at.map(|at| (from, at));
                self.receive(from, buffer.get(..length).unwrap_or(buffer));
            }
            Err(_) => {
                self.shared.stats.count_drop(DropReason::Receive);
                sleep(RECEIVE_ERROR_PAUSE).await;
            }
        }
    }

    fn receive(&mut self, from: SocketAddr, datagram: &[u8]) {
        self.shared.stats.datagrams_in.add(1);
        self.shared.stats.bytes_in.add(datagram.len() as u64);
        let now = Instant::now();
        let opened = self.shared.exchange().cipher.open(datagram);
        let opened = match opened {
            Ok(opened) => opened,
            Err(error) => return self.rejected(now, from, error),
        };
        if opened.kind == DatagramKind::Core {
            self.isolation.opened(now, from);
            if let Err(reason) = self.receive_core(now, &opened.plaintext) {
                self.shared.stats.count_drop(reason);
            }
        } else if self.shared.exchange().receive(now, from, &opened).is_some_and(|sender| sender != self.shared.node) {
            self.isolation.opened(now, from);
        }
    }

    async fn send(&mut self, to: SocketAddr, datagram: &[u8]) {
        let socket = &self.settings.socket;
        // An answer leaves from the address that the request was sent to: a firewall on the path may insist on that.
        let sent = match self.reply_path.filter(|(from, _)| *from == to) {
            Some((_, own)) => socket.send_from(own, to, datagram).await,
            None => socket.send(to, datagram).await,
        };
        match sent {
            Ok(()) => {
                self.shared.stats.datagrams_out.add(1);
                self.shared.stats.bytes_out.add(datagram.len() as u64);
            }
            Err(error) => {
                self.shared.stats.count_drop(DropReason::Send);
                self.isolation.unsendable(Instant::now(), &error);
            }
        }
    }

    async fn tick(&mut self) {
        let now = Instant::now();
        let seeds = self.seeds();
        self.shared.exchange().set_seeds(seeds);
        self.start_generation(now).await;
        self.publish_to_core().await;
        let namesakes = self.sync_core().await;
        self.check_name(now, namesakes);
        self.check_address(now);
        self.check_isolation(now);
        self.reconnect(now);
        self.reserve_buffers();
        if now >= self.next_save {
            self.save();
        }
    }

    fn seeds(&self) -> Vec<SocketAddr> {
        self.settings.seeds.borrow().addrs.clone()
    }

    fn take_changes(&mut self) {
        let changes = self.shared.exchange().take_changes();
        for change in changes {
            match change {
                Change::Record(node) => {
                    self.announce(node);
                    self.save();
                }
                Change::RecordDropped(node) => self.outbox.put(Event::RecordExpired(node)),
                Change::Removed { node, dropped } => self.node_removed(node, dropped),
                Change::OwnRemoval => self.own_removal(),
                Change::Summary => {
                    self.outbox.put_summary(&self.shared.exchange().summary);
                    // Workers may have joined.
                    self.next_save = self.next_save.min(Instant::now() + SAVE_DELAY);
                }
                Change::OwnNameConflict(theirs) => self.name_conflict(theirs),
            }
        }
        self.check_generation();
    }

    /// Passes the record of another node to the agent.
    fn announce(&mut self, node: NodeId) {
        let exchange = self.shared.exchange();
        if let Some(record) = exchange.catalog.record(node).filter(|_| node != self.shared.node) {
            self.outbox.put(Event::Record(self.filter.member_record(record, &self.shared.stats)));
        }
    }

    /// Passes all records and removals to the agent.
    fn announce_all(&mut self) {
        let nodes: Vec<NodeId> = self.shared.exchange().catalog.records().map(|(node, _)| node).collect();
        for node in nodes {
            self.announce(node);
        }
        for (removal, _) in self.shared.exchange().catalog.removals() {
            self.outbox.put(Event::NodeRemoved { node: NodeId::of(&removal.name) });
        }
    }
}
