//! The data path: accepts clients, finds an upstream for each of them, and forwards bytes.
//!
//! A client should not notice that an apiserver died a moment ago. A TLS ClientHello has no effect
//! until it is answered, so the proxy may send the same ClientHello to several upstreams until an
//! upstream answers. This hides failures that no health check has noticed yet. Once an upstream has
//! answered, the proxy only forwards bytes.
//!
//! Each client connection goes through these steps and modules:
//!
//! 1. `accept` accepts the connection, and `clients` counts it against the connection limit.
//! 2. `session` reads the ClientHello. `client_hello` parses it, and `replay_buffer` keeps it.
//!    If a redirected connection is meant for another server, `passthrough` replaces steps 3 and 4.
//! 3. `race` dials upstreams (`dial`) and sends the ClientHello to the upstream that connects
//!    (`attempt`). The first upstream that answers wins. `replay_budget` limits replays.
//!    Before this step, `redials` holds back the surplus dials of a client that has lost a connection.
//! 4. If no upstream is left, the client waits in `wait_queue` until an endpoint answers, and then
//!    repeats step 3.
//! 5. `forward` copies bytes in both directions. When the engine requests a failover, `reset` ends
//!    the affected connections. `observer` tells `redials` whether a connection is used, or lost.
//!
//! When the agent restarts, each connection pauses at its current step, and the new agent process
//! resumes it (`handover`).
//!
//! The proxy never waits for the engine, which tracks endpoint health. Each new connection reads
//! the engine's latest ranking of upstreams ([`Routing`]), and `events` reports failures and
//! connection counts back.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::accept::HealthPing;
use self::clients::{Clients, DRAIN_MIN_CONNECTION_AGE};
use self::handover::ClientConnection;
use self::replay_budget::ReplayBudget;
use self::state::ProxyState;
pub(crate) use self::stats::{DialOutcome, ProxyStats, UpstreamCounts};
use self::stats::{RejectReason, Stats};
use self::wait_queue::WaitQueue;
use crate::engine::event::ResetOrder;
use crate::engine::{Endpoint, Event, Routing};
use crate::protection::ownership::Redirected;
use crate::support::mutex::Mutex;
use crate::world::{Listener, World};

mod accept;
mod attempt;
pub(crate) mod client_hello;
mod clients;
mod dial;
mod events;
pub(crate) mod forward;
pub(crate) mod handover;
mod observer;
mod passthrough;
mod race;
mod redials;
mod replay_budget;
mod replay_buffer;
mod reset;
mod session;
mod state;
mod stats;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod wait_queue;

/// How long the agent keeps serving clients after it is asked to stop.
///
/// kubelet keeps its connections open, so the drain usually takes this whole time. Rejecting new
/// clients for that long would be an outage, so the agent keeps accepting them meanwhile.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for connections to close after a reset was requested.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The running proxy. Clones refer to the same proxy.
#[derive(Clone)]
pub(crate) struct Proxy {
    shared: Arc<ProxyState>,
    health_pings: Arc<[mpsc::Sender<HealthPing>]>,
    accept_loops: TaskTracker,
    /// Stops the accept loops.
    closing: CancellationToken,
}

impl Proxy {
    /// Starts accepting clients. Until `routing` lists an upstream, clients wait in a queue.
    ///
    /// Must be called within a tokio runtime.
    pub(crate) fn start(
        world: &World,
        listeners: Vec<Box<dyn Listener>>,
        routing: watch::Receiver<Arc<Routing>>,
        max_connections: usize,
        events: mpsc::Sender<Event>,
    ) -> Proxy {
        let shared = Arc::new(ProxyState {
            net: world.net.clone(),
            prober: world.prober.clone(),
            clock: world.clock,
            redirected: watch::Sender::new(None),
            routing,
            events,
            stats: Stats::default(),
            wait_queue: WaitQueue::new(),
            redials: Arc::default(),
            replay_budget: ReplayBudget::default(),
            next_turn: usize::from(rand::random::<u16>()).into(),
            clients: Clients::new(max_connections),
            paused: Mutex::default(),
        });
        shared.start_reporting();
        let (accept_loops, closing) = (TaskTracker::new(), CancellationToken::new());
        let start_accepting = |listener| {
            let (sender, pings) = mpsc::channel(1);
            let accepting = accept::run(shared.clone(), listener, pings, closing.clone());
            accept_loops.spawn(accepting);
            sender
        };
        let health_pings = listeners.into_iter().map(start_accepting).collect();
        accept_loops.close();
        Proxy {
            shared,
            health_pings,
            accept_loops,
            closing,
        }
    }

    /// Open client connections, as a percentage of the connection limit.
    pub(crate) fn usage(&self) -> usize {
        self.shared.clients.usage()
    }

    /// Sets the name and addresses by which the proxy decides whether a redirected connection is
    /// meant for this cluster. Affects new connections only.
    pub(crate) fn set_redirected(&self, redirected: Option<Redirected>) {
        self.shared.redirected.send_replace(redirected);
    }

    /// Wakes the clients that are queued because no upstream answered, so that they retry in
    /// batches. Called periodically, so it must be cheap when the queue is empty.
    pub(crate) fn release_clients(&self) {
        self.shared.wait_queue.release();
    }

    /// Resets the connections to `endpoint` that `order` selects, in a background task. Reports the
    /// result as [`Event::ResetFinished`].
    pub(crate) fn reset(&self, endpoint: Endpoint, order: ResetOrder) {
        reset::start(&self.shared, endpoint, order);
    }

    /// Stops the proxy in three steps:
    ///
    /// 1. The proxy continues to accept and serve clients for `drain`, or until no client is
    ///    connected.
    /// 2. The proxy closes the listeners. Each connection is reset once it is
    ///    [`DRAIN_MIN_CONNECTION_AGE`] old.
    /// 3. The proxy resets the remaining connections.
    ///
    /// Cancelling `force` ends the first two steps at once.
    pub(crate) async fn stop(&self, drain: Duration, force: CancellationToken) {
        let clients = &self.shared.clients;
        tokio::select! {
            () = sleep(drain) => {}
            () = force.cancelled() => {}
            () = clients.all_closed() => {}
        }
        self.closing.cancel();
        self.accept_loops.wait().await;
        clients.closing.cancel();
        tokio::select! {
            () = sleep(DRAIN_MIN_CONNECTION_AGE + CLOSE_TIMEOUT) => {}
            () = force.cancelled() => {}
            () = clients.all_closed() => {}
        }
        clients.reset_all.cancel();
        // Ignore a timeout: any connection that is still open closes when the process exits.
        let _ = timeout(CLOSE_TIMEOUT, clients.all_closed()).await;
    }

    /// Closes the listeners, stops forwarding, and returns all connections still open, so that they
    /// can be passed to the new agent process on a restart.
    pub(crate) async fn pause(&self) -> Vec<ClientConnection> {
        self.closing.cancel();
        self.accept_loops.wait().await;
        self.shared.clients.handover.cancel();
        // This needs no timeout, because each task pauses its connection without waiting for I/O.
        self.shared.clients.all_closed().await;
        std::mem::take(&mut self.shared.paused.lock())
    }

    /// Resumes the connections inherited from the previous agent process. `lost` is the number of
    /// connections that could not be transferred; they are counted as rejections.
    pub(crate) fn resume(&self, connections: Vec<ClientConnection>, lost: u32) {
        for connection in connections {
            let permit = self.shared.clients.admit_inherited();
            if connection.upstream.is_some() {
                permit.protect();
            }
            tokio::spawn(accept::serve(
                self.shared.clone(),
                connection.into(),
                permit,
            ));
        }
        self.shared.stats.count(|counts| {
            *counts.rejections.entry(RejectReason::Handover).or_default() += u64::from(lost);
        });
    }

    /// Closes the listeners and resets all connections, without waiting for either.
    pub(crate) fn close_now(&self) {
        self.closing.cancel();
        self.shared.clients.closing.cancel();
        self.shared.clients.reset_all.cancel();
    }

    /// Waits until all accept loops have responded; false if a loop has ended. A proxy that was
    /// stopped counts as responsive.
    pub(crate) async fn is_responsive(&self) -> bool {
        for pings in self.health_pings.iter() {
            let (ping, answered) = oneshot::channel();
            if pings.send(ping).await.is_err() || answered.await.is_err() {
                return self.closing.is_cancelled();
            }
        }
        true
    }

    /// Drops the statistics of an endpoint that has been removed.
    pub(crate) fn forget(&self, endpoint: Endpoint) {
        self.shared
            .clients
            .drop_idle_totals(|other| other == endpoint);
        self.shared
            .stats
            .count(|counts| drop(counts.upstreams.remove(&endpoint)));
    }

    pub(crate) fn stats(&self) -> ProxyStats {
        let mut counts = self.shared.stats.snapshot();
        counts.clients = self.shared.clients.open();
        counts.passthrough_open = self.shared.clients.passthrough();
        counts.clients_waiting = self.shared.wait_queue.len();
        for (endpoint, totals) in self.shared.clients.totals() {
            let upstream = counts.upstreams.entry(endpoint).or_default();
            upstream.open = totals.open;
            upstream.open_http2 = totals.open_http2;
            upstream.to_upstream = totals.to_upstream;
            upstream.to_client = totals.to_client;
        }
        counts
    }
}
