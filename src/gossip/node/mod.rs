//! The task that runs gossip. It owns the socket, and passes datagrams and time to the [`Exchange`]
//! and, on a core member, to chitchat.
//!
//! The task waits for nothing but the socket, its [budget](crate::support::budget) and, when it starts a
//! generation, the disk, for two seconds at most. If it panics it is restarted after a pause, and
//! what was known stays known.
//!
//! [`Exchange`]: super::exchange::Exchange

mod address;
mod core_link;
mod generation;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tracing::{info, warn};

use self::address::{AddressWatch, Hints};
use self::core_link::CoreLink;
use self::generation::Generations;
use super::core::Output;
use super::crypto::{DatagramKind, MAX_DATAGRAM};
use super::isolation::{Connectivity, ISOLATION_DELAY, Isolated, Isolation, IsolationEvent};
use super::{DropReason, GossipState, INTERVAL, Settings, TaskSignal};
use crate::engine::{Event, NodeId};
use crate::support::supervise::catch_panic;
use crate::world::{Received, World};

/// The pause after a receive error, so that the task does not spin.
const RECEIVE_ERROR_PAUSE: Duration = Duration::from_millis(10);
/// How often a worker checks its seeds and its own address. A core member does so with each round
/// of chitchat.
const WORKER_TICK: Duration = Duration::from_secs(1);

/// Runs gossip until the last handle is dropped or this node has left.
pub(super) async fn keep_running(
    world: World,
    settings: Settings,
    state: Arc<GossipState>,
    mut signals: mpsc::UnboundedReceiver<TaskSignal>,
    events: mpsc::Sender<Event>,
) {
    loop {
        let now = Instant::now();
        let node = Node {
            world: &world,
            settings: &settings,
            state: &state,
            generations: Generations::new(now, &settings.state_dir),
            address: AddressWatch::new(now),
            core: CoreLink::new(now),
            isolation: Isolation::new(now),
            leaving: None,
        };
        let run = state.budget.measure(node.run(&mut signals, &events));
        let Err(reason) = catch_panic(run).await else {
            return;
        };
        state.task.count_panic();
        let pause = Instant::now() + state.task.failed(&reason);
        while let Ok(signal) = timeout_at(pause, signals.recv()).await {
            // The next run finds in the exchange what the other signals were about.
            if matches!(signal, None | Some(TaskSignal::Leave)) {
                return;
            }
        }
        state.task.restarted();
    }
}

/// One run of the task. A panic loses this state, but not the [`GossipState`].
struct Node<'a> {
    world: &'a World,
    settings: &'a Settings,
    state: &'a GossipState,
    generations: Generations,
    address: AddressWatch,
    core: CoreLink,
    isolation: Isolation,
    /// When gossip ends, because the agent leaves.
    leaving: Option<Instant>,
}

impl Node<'_> {
    async fn run(
        mut self,
        signals: &mut mpsc::UnboundedReceiver<TaskSignal>,
        events: &mpsc::Sender<Event>,
    ) {
        let Node {
            settings, state, ..
        } = self;
        let mut saved = settings.saved.subscribe();
        let saved = tokio::select! {
            Ok(saved) = saved.wait_for(Option::is_some) => saved.clone().unwrap_or_default(),
            () = events.closed() => return,
        };
        state.exchange().restore(Instant::now(), &saved);
        self.set_isolated(None);
        // One byte more than the maximum, so that a longer datagram is recognised.
        let mut buffer = vec![0; MAX_DATAGRAM + 1];
        let interval = if settings.core { INTERVAL } else { WORKER_TICK };
        self.tick().await;
        let mut beat = self.world.clock.next_beat(interval);
        let mut seeds = settings.seeds.clone();
        while self.leaving.is_none_or(|end| Instant::now() < end) {
            state.budget.pause().await;
            let next_tick = state.exchange().next_tick();
            let next_tick = next_tick.into_iter().chain(self.leaving).min();
            let has_events = state.exchange().has_events();
            tokio::select! {
                received = settings.socket.receive(&mut buffer) => self.received(received, &buffer).await,
                Some(output) = self.core.next_output() => match output {
                    Output::Message { to, sequence, message } => {
                        for datagram in core_link::seal(state, to, sequence, message) {
                            self.send(None, to, &datagram).await;
                        }
                    }
                    Output::MembersChanged => self.read_members().await,
                    Output::Ended(reason) => self.chitchat_failed(&reason),
                },
                signal = signals.recv() => match signal {
                    Some(signal) => self.handle(signal).await,
                    None => break,
                },
                permit = events.reserve(), if has_events => {
                    // If the agent no longer listens, the event is dropped.
                    if let (Ok(permit), Some(event)) = (permit, state.exchange().next_event()) {
                        permit.send(event);
                    }
                }
                Some(()) = OptionFuture::from(next_tick.map(sleep_until)) => {
                    let transmits = state.exchange().tick(Instant::now());
                    for (to, datagram) in transmits {
                        self.send(None, to, &datagram).await;
                    }
                }
                Ok(()) = seeds.changed() => self.tick().await,
                () = sleep_until(beat) => {
                    beat = self.world.clock.next_beat(interval);
                    // chitchat has a timer of its own, which keeps the phase of its start.
                    if let Err(error) = self.core.start_if_due(state, settings).await {
                        self.chitchat_failed(&error);
                    }
                    self.tick().await;
                }
            }
            state.exchange().check_live_members(Instant::now());
            self.check_generation();
            self.save(false);
        }
        self.save(true);
    }

    async fn handle(&mut self, signal: TaskSignal) {
        match signal {
            TaskSignal::Changed => {}
            TaskSignal::KeysChanged => self.core.forget_senders(),
            TaskSignal::Leave => {
                // Other nodes need two rounds of chitchat to hear it.
                let delay = if self.generations.is_running() {
                    2 * INTERVAL
                } else {
                    Duration::ZERO
                };
                self.leaving.get_or_insert(Instant::now() + delay);
            }
            #[cfg(test)]
            TaskSignal::StopChitchat => self.chitchat_failed(&anyhow::anyhow!("a test ends it")),
        }
        self.core.publish(self.state).await;
    }

    async fn received(&mut self, received: io::Result<Received>, buffer: &[u8]) {
        let stats = &self.state.stats;
        let Ok(Received {
            length,
            from,
            at,
            overflowed,
        }) = received
        else {
            stats.count_drop(DropReason::Receive);
            return sleep(RECEIVE_ERROR_PAUSE).await;
        };
        let datagram = buffer.get(..length).unwrap_or(buffer);
        stats.count_drops(DropReason::Overflow, overflowed);
        stats.datagrams_in.add(1);
        stats.bytes_in.add(datagram.len() as u64);
        match self.receive(from, datagram) {
            // An answer leaves from the address that the Report was sent to: a firewall on the path
            // may insist on that.
            Ok(Some(answer)) => self.send(at, from, &answer).await,
            Ok(None) => {}
            Err(reason) => stats.count_drop(reason),
        }
    }

    /// Returns the answer, if there is one.
    fn receive(
        &mut self,
        from: SocketAddr,
        datagram: &[u8],
    ) -> Result<Option<Vec<u8>>, DropReason> {
        let now = Instant::now();
        let opened = self
            .state
            .exchange()
            .cipher()
            .open(datagram)
            .map_err(|error| {
                // A worker receives only answers and pushes. If it cannot decrypt them, the note
                // about its isolation says so.
                if let Some(cause) = self
                    .isolation
                    .rejected(now, from, error)
                    .filter(|_| self.settings.core)
                {
                    warn!("{cause}");
                }
                error.reason
            })?;
        if opened.kind == DatagramKind::Core {
            self.isolation.opened(now, from);
            return self
                .core
                .receive(self.state, now, &opened.plaintext)
                .map(|()| None);
        }
        self.state
            .exchange()
            .receive(now, from, &opened)
            .inspect(|_| self.isolation.opened(now, from))
    }

    async fn send(&mut self, source: Option<IpAddr>, to: SocketAddr, datagram: &[u8]) {
        // A push to all workers is too much for one turn.
        self.state.budget.pause().await;
        let (socket, stats) = (&self.settings.socket, &self.state.stats);
        let sent = match source {
            Some(source) => socket.send_from(source, to, datagram).await,
            None => socket.send(to, datagram).await,
        };
        match sent {
            Ok(()) => {
                stats.datagrams_out.add(1);
                stats.bytes_out.add(datagram.len() as u64);
            }
            Err(error) => {
                stats.count_drop(DropReason::Send);
                self.isolation.unsendable(Instant::now(), error);
            }
        }
    }

    async fn tick(&mut self) {
        let now = Instant::now();
        let seeds = self.settings.seeds.borrow().addrs.clone();
        self.state.exchange().set_seeds(&seeds);
        if self.generations.may_start(now) {
            self.start_generation(now, &seeds).await;
        }
        self.core.publish(self.state).await;
        self.read_members().await;
        if self.generations.is_running() && self.address.is_due(now) {
            let (advertised, found) = (self.state.exchange().me().addr, self.find_address(&seeds));
            if let Some((_, second)) = found.filter(|(first, _)| Some(*first) == advertised) {
                self.state.exchange().set_second_address(now, second);
            }
            if self.address.has_moved(now, advertised, found.unzip().0) {
                info!("restarting gossip: this node's address has changed");
                self.end_generation(false);
            }
        }
        self.check_isolation(now);
        self.core.reconnect(self.state, now, &seeds);
        self.core
            .reserve_buffers(self.state, &*self.settings.socket);
    }

    /// Starts a generation, unless this node has no address yet.
    async fn start_generation(&mut self, now: Instant, seeds: &[SocketAddr]) {
        let Some((addr, second)) = self.find_address(seeds) else {
            return;
        };
        let (floor, is_restart) = (
            self.state.exchange().me().generation_floor,
            self.generations.has_started(),
        );
        let generation = self.generations.start(now, self.world, floor).await;
        self.state.exchange().begin(now, generation, addr);
        self.state.exchange().set_second_address(now, second);
        let node = NodeId::of(&self.settings.name);
        if self.settings.core {
            let id = chitchat::ChitchatId::new(node.as_str(), generation, addr);
            self.core.due = Some((id, is_restart));
        }
        info!(node_id = %node, %addr, generation, "gossip started");
        if is_restart {
            self.state.task.restarted();
        }
    }

    /// Ends the generation if other nodes know a later state of this node.
    fn check_generation(&mut self) {
        let exchange = self.state.exchange();
        let me = exchange.me();
        if self.generations.is_running() && me.generation <= me.generation_floor {
            self.end_generation(false);
            info!(
                "restarting gossip: other nodes hold a newer state of this node than it has sent, as after a restored snapshot, or have taken it for gone"
            );
        }
    }

    async fn read_members(&mut self) {
        if let Err(reason) = self.core.read_members(self.state).await {
            self.chitchat_failed(&reason);
        }
    }

    fn chitchat_failed(&mut self, reason: &anyhow::Error) {
        self.state.task.failed(&format!(
            "gossip has ended: {reason:#}; known endpoints are kept"
        ));
        self.end_generation(true);
    }

    fn end_generation(&mut self, has_failed: bool) {
        self.core.stop();
        self.generations.end(Instant::now(), has_failed);
    }

    /// The address to advertise, and a second address in the other family.
    fn find_address(&self, seeds: &[SocketAddr]) -> Option<(SocketAddr, Option<SocketAddr>)> {
        let Settings {
            advertise,
            socket,
            apiservers,
            ..
        } = self.settings;
        let hints = Hints {
            advertise: *advertise,
            bound: socket.local_addr().ok()?,
            apiservers,
            seeds,
        };
        let first = address::find(&*self.world.datagram, &hints)?;
        Some((
            first,
            address::find_second(&*self.world.datagram, &hints, first),
        ))
    }

    fn check_isolation(&mut self, now: Instant) {
        let exchange = self.state.exchange();
        if self.leaving.is_some() {
            return;
        }
        let (answered, worker) = exchange.answered(now, ISOLATION_DELAY);
        let connectivity = Connectivity {
            answered,
            worker,
            doubted: exchange.doubted(),
            own_addr: exchange.me().addr.filter(|_| self.generations.is_running()),
            seeds: self.settings.seeds.borrow().clone(),
            asked: exchange.known_addresses().into_iter().collect(),
            core: self.settings.core,
        };
        drop(exchange);
        match self.isolation.check(now, &connectivity) {
            Some(IsolationEvent::Isolated(isolated)) => {
                warn!("{isolated}");
                self.set_isolated(Some(isolated));
            }
            Some(IsolationEvent::Over(lasted)) => {
                info!(
                    after_s = lasted.as_secs(),
                    "gossip works again: a core member answers this node"
                );
                self.set_isolated(None);
            }
            None => {}
        }
    }

    fn set_isolated(&self, isolated: Option<Isolated>) {
        self.state.stats.isolated.set(isolated.is_some().into());
        *self.state.isolated.lock() = isolated;
    }

    /// Hands what gossip knows to the agent, which writes the peer cache.
    fn save(&self, is_last: bool) {
        if let Some(state) = self.state.exchange().state_to_save(Instant::now(), is_last) {
            self.settings.saved.send_replace(Some(state));
        }
    }
}
