//! The table of connected clients: enforces the connection limit, and knows which connections lead
//! to which upstream.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::forward::ConnectionStats;
use super::stats::RejectReason;
use crate::engine::Endpoint;
use crate::support::mutex::Mutex;

/// The percentage of `max-connections` for passthrough connections, which the proxy forwards to
/// their original destination instead of choosing an apiserver. The rest is reserved for this
/// cluster's clients.
const MAX_PASSTHROUGH_USAGE: usize = 25;
/// At shutdown, a connection is not reset before it reaches this age, so that a request that has
/// just begun can finish.
pub(super) const DRAIN_MIN_CONNECTION_AGE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Clients {
    max_connections: usize,
    table: Mutex<ClientTable>,
    /// The number of connected clients. Changes only while `table` is locked.
    open: watch::Sender<usize>,
    /// The number of established connections to each upstream. Upstreams without connections are
    /// left out.
    connections: watch::Sender<BTreeMap<Endpoint, u32>>,
    /// Cancelled at shutdown, when the proxy stops accepting clients. Each connection is then reset
    /// as soon as it is [`DRAIN_MIN_CONNECTION_AGE`] old.
    pub(super) closing: CancellationToken,
    /// Cancelled after `closing`, to reset all remaining connections regardless of age.
    pub(super) reset_all: CancellationToken,
    /// Tells each connection to pause, so that it can be handed over to the new agent process.
    pub(super) handover: CancellationToken,
}

#[derive(Debug, Default)]
struct ClientTable {
    next_id: u64,
    /// Clients that have neither sent a complete ClientHello nor been answered, oldest first. At
    /// the connection limit, they are disconnected to make room for new clients.
    silent: BTreeMap<u64, CancellationToken>,
    /// Redirected connections that are not meant for this cluster, and are forwarded to the address
    /// that the client dialled.
    passthrough: BTreeSet<u64>,
    traffic: BTreeMap<Endpoint, EndpointTraffic>,
}

/// The connections to one upstream.
#[derive(Debug, Default)]
struct EndpointTraffic {
    open: BTreeMap<u64, Arc<ConnectionStats>>,
    /// Byte totals of the connections that have already closed.
    closed: Totals,
}

/// One upstream's open connection count and bytes transferred.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Totals {
    pub(super) open: u32,
    pub(super) open_http2: u32,
    pub(super) to_upstream: u64,
    pub(super) to_client: u64,
}

/// One slot under the connection limit. Dropping the permit frees the slot.
#[derive(Debug)]
pub(super) struct ConnectionPermit {
    clients: Arc<Clients>,
    id: u64,
    pub(super) accepted_at: Instant,
    evicted: CancellationToken,
}

impl Clients {
    pub(super) fn new(max_connections: usize) -> Arc<Clients> {
        Arc::new(Clients {
            max_connections,
            table: Mutex::default(),
            open: watch::Sender::new(0),
            connections: watch::Sender::default(),
            closing: CancellationToken::new(),
            reset_all: CancellationToken::new(),
            handover: CancellationToken::new(),
        })
    }

    /// Admits a new client. At the connection limit, makes room by evicting the oldest client that
    /// has not sent a complete ClientHello, or returns [`None`] if there is no such client.
    pub(super) fn admit(self: &Arc<Clients>) -> Option<ConnectionPermit> {
        let mut table = self.table.lock();
        if self.is_full() {
            let (_, evicted) = table.silent.pop_first()?;
            evicted.cancel();
        } else {
            self.open.send_modify(|open| *open += 1);
        }
        Some(self.issue_permit(&mut table))
    }

    /// Admits a connection inherited from the previous agent process, ignoring the connection
    /// limit.
    pub(super) fn admit_inherited(self: &Arc<Clients>) -> ConnectionPermit {
        let mut table = self.table.lock();
        self.open.send_modify(|open| *open += 1);
        self.issue_permit(&mut table)
    }

    fn issue_permit(self: &Arc<Clients>, table: &mut ClientTable) -> ConnectionPermit {
        let id = table.next_id;
        table.next_id += 1;
        let evicted = CancellationToken::new();
        table.silent.insert(id, evicted.clone());
        ConnectionPermit {
            clients: self.clone(),
            id,
            accepted_at: Instant::now(),
            evicted,
        }
    }

    /// The number of connected clients, including those that have no upstream yet.
    pub(super) fn open(&self) -> usize {
        *self.open.borrow()
    }

    /// The number of connections forwarded to their original destination instead of this cluster.
    pub(super) fn passthrough(&self) -> usize {
        self.table.lock().passthrough.len()
    }

    pub(super) fn is_full(&self) -> bool {
        self.open() >= self.max_connections
    }

    /// Open client connections, as a percentage of `max_connections`.
    pub(super) fn usage(&self) -> usize {
        self.open() * 100 / self.max_connections.max(1)
    }

    /// Completes when no client is connected.
    pub(super) async fn all_closed(&self) {
        let _ = self.open.subscribe().wait_for(|open| *open == 0).await;
    }

    /// Subscribes to the number of established connections per upstream.
    pub(super) fn watch_connections(&self) -> watch::Receiver<BTreeMap<Endpoint, u32>> {
        self.connections.subscribe()
    }

    /// Publishes the number of an endpoint's connections. The caller holds the table's lock, so
    /// that updates stay in order.
    fn update_connections(&self, endpoint: Endpoint, traffic: &EndpointTraffic) {
        let open = u32::try_from(traffic.open.len()).unwrap_or(u32::MAX);
        self.connections.send_modify(|all| {
            if open > 0 {
                all.insert(endpoint, open);
            } else {
                all.remove(&endpoint);
            }
        });
    }

    /// Each upstream's open connection count and bytes transferred, including by closed
    /// connections.
    pub(super) fn totals(&self) -> BTreeMap<Endpoint, Totals> {
        self.table
            .lock()
            .traffic
            .iter()
            .map(|(endpoint, traffic)| (*endpoint, traffic.totals()))
            .collect()
    }

    /// Whether an upstream has established connections.
    pub(super) fn has_connections(&self, endpoint: Endpoint) -> bool {
        self.table
            .lock()
            .traffic
            .get(&endpoint)
            .is_some_and(|traffic| !traffic.open.is_empty())
    }

    /// The established connections to an upstream.
    pub(super) fn connections_to(&self, endpoint: Endpoint) -> Vec<Arc<ConnectionStats>> {
        self.table
            .lock()
            .traffic
            .get(&endpoint)
            .into_iter()
            .flat_map(|traffic| traffic.open.values())
            .cloned()
            .collect()
    }

    /// Drops the traffic counters of each upstream for which `is_selected` is true, unless that
    /// upstream still has established connections.
    pub(super) fn drop_idle_totals(&self, is_selected: impl Fn(Endpoint) -> bool) {
        self.table
            .lock()
            .traffic
            .retain(|endpoint, traffic| !is_selected(*endpoint) || !traffic.open.is_empty());
    }
}

impl EndpointTraffic {
    fn totals(&self) -> Totals {
        self.open
            .values()
            .fold(self.closed, |sum, connection| Totals {
                open: sum.open + 1,
                open_http2: sum.open_http2 + u32::from(connection.is_http2),
                to_upstream: sum.to_upstream + connection.to_upstream(),
                to_client: sum.to_client + connection.to_client(),
            })
    }
}

impl ConnectionPermit {
    /// Exempts the client from eviction at the connection limit. Called once the client has sent a
    /// complete ClientHello or received an answer.
    pub(super) fn protect(&self) {
        self.clients.table.lock().silent.remove(&self.id);
    }

    /// Records that the connection goes to its original destination instead of this cluster.
    /// Returns false if such connections now exceed their share of `max_connections`.
    pub(super) fn mark_passthrough(&self) -> bool {
        let limit = self
            .clients
            .max_connections
            .saturating_mul(MAX_PASSTHROUGH_USAGE)
            .div_ceil(100);
        let mut table = self.clients.table.lock();
        table.passthrough.insert(self.id);
        table.passthrough.len() <= limit
    }

    /// Registers the connection under `endpoint`, for statistics and failover, until the guard is
    /// dropped.
    pub(super) fn forwarding(
        &self,
        endpoint: Endpoint,
        stats: Arc<ConnectionStats>,
    ) -> ForwardingGuard<'_> {
        let mut table = self.clients.table.lock();
        let traffic = table.traffic.entry(endpoint).or_default();
        traffic.open.insert(self.id, stats);
        self.clients.update_connections(endpoint, traffic);
        ForwardingGuard {
            permit: self,
            endpoint,
        }
    }

    /// Completes when the proxy has to reset the connection: with [`RejectReason::Evicted`] or
    /// [`RejectReason::Shutdown`].
    pub(super) async fn reset_requested(&self) -> RejectReason {
        let clients = &self.clients;
        tokio::select! {
            () = self.evicted.cancelled() => return RejectReason::Evicted,
            () = clients.closing.cancelled() => {}
        }
        // The timer is boxed, so that it does not enlarge every connection's task. It is allocated
        // only when the agent stops.
        let _ = Box::pin(timeout_at(
            self.accepted_at + DRAIN_MIN_CONNECTION_AGE,
            clients.reset_all.cancelled(),
        ))
        .await;
        RejectReason::Shutdown
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut table = self.clients.table.lock();
        table.silent.remove(&self.id);
        table.passthrough.remove(&self.id);
        // If this client was reset to make room at the connection limit, `admit` has passed its
        // slot to the new client, so the count of open connections stays the same.
        if !self.evicted.is_cancelled() {
            self.clients.open.send_modify(|open| *open -= 1);
        }
    }
}

/// Unregisters a connection from its upstream when dropped, and adds its bytes to the totals.
#[derive(Debug)]
pub(super) struct ForwardingGuard<'p> {
    permit: &'p ConnectionPermit,
    endpoint: Endpoint,
}

impl Drop for ForwardingGuard<'_> {
    fn drop(&mut self) {
        let mut table = self.permit.clients.table.lock();
        let Some(traffic) = table.traffic.get_mut(&self.endpoint) else {
            return;
        };
        if let Some(connection) = traffic.open.remove(&self.permit.id) {
            traffic.closed.to_upstream += connection.to_upstream();
            traffic.closed.to_client += connection.to_client();
            self.permit
                .clients
                .update_connections(self.endpoint, traffic);
        }
    }
}
