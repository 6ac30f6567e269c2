//! The task that connects the [`GossipProtocol`] to the socket, the clock and chitchat.
//!
//! The task gets a limited [share of the thread](crate::support::budget), so a flood cannot stop
//! the proxy. After a panic, it restarts and keeps the protocol's state.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{info, warn};

use super::crypto::{Kind, MAX_DATAGRAM};
use super::membership::Membership;
use super::protocol::{GossipProtocol, Transmit};
use super::stats::DropReason;
use super::{GossipSettings, News};
use crate::support::budget::Budget;
use crate::support::mutex::Mutex;
use crate::support::panics;
use crate::world::{DatagramSocket, Received, World};

const TICK: Duration = Duration::from_secs(1);
/// Keeps the task from spinning on a socket that fails.
const RECEIVE_ERROR_PAUSE: Duration = Duration::from_millis(10);
/// In a cluster of at least this many nodes, a control-plane node handles incoming datagrams in
/// batches, and sleeps for [`BATCH_TIME`] in between. Waking up for each datagram would cost more
/// CPU than answering it.
const BATCH_FROM_NODES: u32 = 1_000;
const BATCH_TIME: Duration = Duration::from_millis(50);
/// A wait for a datagram of at least this long shows that the socket was empty.
const MIN_IDLE_WAIT: Duration = Duration::from_millis(1);
/// The datagrams that are handled between two pauses of the budget. Control-plane nodes exchange some
/// dozens a second. If a starved node handled fewer, its queue would grow until no answer is in time.
const MIN_BATCH: u32 = 32;

pub(super) struct Task {
    world: World,
    socket: Arc<dyn DatagramSocket>,
    pub(super) protocol: Mutex<GossipProtocol>,
    /// Wakes the task after the `Gossip` handle has changed the protocol's state.
    pub(super) wake: Notify,
    news: watch::Sender<News>,
    budget: Budget,
}

impl Task {
    pub(super) fn new(
        world: World,
        socket: Arc<dyn DatagramSocket>,
        settings: &GossipSettings,
        news: watch::Sender<News>,
    ) -> Task {
        let is_loopback = |address: SocketAddr| address.ip().to_canonical().is_loopback();
        let allows_loopback = socket.local_addr().is_ok_and(is_loopback)
            || settings.advertise.is_some_and(is_loopback);
        Task {
            protocol: Mutex::new(GossipProtocol::new(
                Instant::now(),
                settings,
                allows_loopback,
            )),
            world,
            socket,
            wake: Notify::new(),
            news,
            budget: Budget::with_min_batch(MIN_BATCH),
        }
    }

    pub(super) async fn keep_running(self: Arc<Task>, settings: GossipSettings) {
        info!("gossip started");
        loop {
            panics::survive(self.budget.measure(self.run(&settings))).await;
            sleep(TICK).await;
        }
    }

    async fn run(&self, settings: &GossipSettings) {
        // One byte more than the maximum, so that a longer datagram is recognised.
        let mut buffer = vec![0; MAX_DATAGRAM + 1];
        let mut membership: Option<Membership> = None;
        let mut next_tick = Instant::now();
        loop {
            let began = Instant::now();
            let from_chitchat =
                OptionFuture::from(membership.as_mut().map(Membership::next_message));
            tokio::select! {
                received = self.socket.receive(&mut buffer) => {
                    self.receive(received, &buffer, membership.as_ref()).await;
                }
                Some(Some((to, message))) = from_chitchat => {
                    self.protocol.lock().request(to, Kind::Chitchat, message);
                }
                () = self.wake.notified() => {}
                () = sleep_until(next_tick) => {
                    next_tick = self.world.clock.next_tick(TICK);
                    if !settings.apiservers.is_empty() {
                        self.follow_membership(settings, &mut membership).await;
                    }
                    self.protocol.lock().tick(Instant::now());
                }
            }
            let news = self.protocol.lock().news(Instant::now());
            let is_busy_node =
                news.cluster_size >= BATCH_FROM_NODES && !settings.apiservers.is_empty();
            let was_idle = began.elapsed() >= MIN_IDLE_WAIT;
            if *self.news.borrow() != news {
                self.news.send_replace(news);
            }
            self.send_all().await;
            if is_busy_node && was_idle {
                sleep(BATCH_TIME).await;
            }
            self.budget.pause().await;
        }
    }

    async fn receive(
        &self,
        received: io::Result<Received>,
        buffer: &[u8],
        membership: Option<&Membership>,
    ) {
        let Ok(received) = received else {
            self.protocol.lock().stats.count_drop(DropReason::Receive);
            return sleep(RECEIVE_ERROR_PAUSE).await;
        };
        let answer = {
            let protocol = &mut *self.protocol.lock();
            protocol.stats.count_overflow(&received);
            let datagram = buffer.get(..received.length).unwrap_or(buffer);
            let answer = protocol.receive(Instant::now(), received.from, received.at, datagram);
            for (from, message) in protocol.for_chitchat.drain(..) {
                if membership.is_some_and(|chitchat| !chitchat.receive(from, &message)) {
                    protocol.stats.count_drop(DropReason::Malformed);
                }
            }
            answer
        };
        // Reply from the address at which the request arrived, to pass stateful firewalls.
        if let Some(answer) = answer {
            self.send(received.at, received.from, &answer).await;
        }
    }

    pub(super) async fn send_all(&self) {
        let transmits = self.protocol.lock().take_transmits(Instant::now());
        for Transmit {
            source,
            to,
            datagram,
        } in transmits
        {
            self.send(source, to, &datagram).await;
            // Yield between datagrams, so that sending to 5,000 nodes does not stall the proxy,
            // which runs on the same thread.
            self.budget.pause().await;
        }
    }

    async fn send(&self, source: Option<IpAddr>, to: SocketAddr, datagram: &[u8]) {
        let sent = match source {
            Some(source) => self.socket.send_from(source, to, datagram).await,
            None => self.socket.send(to, datagram).await,
        };
        if let Err(error) = sent {
            let mut protocol = self.protocol.lock();
            protocol.stats.count_drop(DropReason::Send);
            protocol
                .isolation
                .handle_send_error(Instant::now(), to, &error);
        }
    }

    /// Starts chitchat, and restarts it if this node's address changes. Passes the nodes that
    /// chitchat has found to `self.protocol`.
    async fn follow_membership(
        &self,
        settings: &GossipSettings,
        membership: &mut Option<Membership>,
    ) {
        // This node may have no IP address yet while its network comes up.
        let Some(address) = self.own_address(settings) else {
            return;
        };
        if membership
            .as_ref()
            .is_none_or(|running| running.address != address)
        {
            self.protocol.lock().contacts.own_address = Some(address);
            *membership = Membership::start(address).await.ok();
        }
        let Some(chitchat) = membership else {
            return;
        };
        let Some(members) = chitchat.live_members().await else {
            warn!("chitchat has failed or knows too many members, and restarts");
            *membership = None;
            return;
        };

        let (now, mut protocol) = (Instant::now(), self.protocol.lock());
        // Tell chitchat about each live control-plane node that it does not know. The library then
        // needs no seeds of its own, and recovers from a long partition.
        for member in protocol.contacts.live(now) {
            if !members.contains(&member.sighting.address) {
                chitchat.contact(member.sighting.address);
            }
        }
        protocol.set_members(now, members);
    }

    /// The gossip address to advertise. In order of preference: the configured address, the
    /// socket's bound address, or the source address of the route to this node's apiserver.
    fn own_address(&self, settings: &GossipSettings) -> Option<SocketAddr> {
        let bound = self.socket.local_addr().ok()?;
        let (ip, port) = match settings.advertise {
            Some(given) if given.port() != 0 => (given.ip(), given.port()),
            Some(given) => (given.ip(), bound.port()),
            None if !bound.ip().is_unspecified() => (bound.ip(), bound.port()),
            None => {
                let all = settings.apiservers.iter();
                let mut reachable = all.filter(|candidate| candidate.is_ipv4() || bound.is_ipv6());
                let source = |to: &SocketAddr| self.world.datagram.source_address_for(*to).ok();
                (reachable.find_map(source)?, bound.port())
            }
        };
        Some(SocketAddr::new(ip.to_canonical(), port))
    }
}
