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
use crate::engine::{Endpoint, policy};
use crate::support::mutex::Mutex;

/// At shutdown, a connection is not reset before it reaches this age, so that a request that has
/// just begun can finish.
pub(super) const DRAIN_MIN_CONNECTION_AGE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Clients {
    max_connections: usize,
    table: Mutex<Table>,
    /// The number of connected clients. Changes only while `table` is locked.
    open: watch::Sender<usize>,
    /// The number of established connections to each upstream. Upstreams without connections are
    /// left out.
    connections: watch::Sender<BTreeMap<Endpoint, u32>>,
    /// The drain is over. Each connection is reset at the age of
    /// [`DRAIN_MIN_CONNECTION_AGE`].
    pub(super) closing: CancellationToken,
    /// After `closing`: resets all connections, whatever their age.
    pub(super) reset_all: CancellationToken,
    /// Tells each connection to pause, so that it can be handed over to the new agent process.
    pub(super) handover: CancellationToken,
}

#[derive(Debug, Default)]
struct Table {
    next_id: u64,
    /// Clients that may be evicted, oldest first: they have neither sent a complete ClientHello nor
    /// been answered.
    silent: BTreeMap<u64, CancellationToken>,
    /// Clients that are passed on to their original destination.
    passthrough: BTreeSet<u64>,
    traffic: BTreeMap<Endpoint, EndpointTraffic>,
}

/// The connections to one upstream.
#[derive(Debug, Default)]
struct EndpointTraffic {
    open: BTreeMap<u64, Arc<ConnectionStats>>,
    /// Bytes of connections that have closed.
    closed: Totals,
}

/// Connections and bytes of one upstream.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Totals {
    pub(super) open: u32,
    pub(super) to_upstream: u64,
    pub(super) to_client: u64,
}

/// One client's share of the connection limit. Dropping the permit makes room for another client.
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

    /// Issues a permit. At the limit, the oldest silent client is evicted; [`None`] if there is none.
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

    /// Issues a permit for a connection of the previous agent, even beyond the limit.
    pub(super) fn admit_inherited(self: &Arc<Clients>) -> ConnectionPermit {
        let mut table = self.table.lock();
        self.open.send_modify(|open| *open += 1);
        self.issue_permit(&mut table)
    }

    fn issue_permit(self: &Arc<Clients>, table: &mut Table) -> ConnectionPermit {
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

    /// The number of connected clients, whatever their phase.
    pub(super) fn open(&self) -> usize {
        *self.open.borrow()
    }

    /// The number of passthrough connections.
    pub(super) fn passthrough(&self) -> usize {
        self.table.lock().passthrough.len()
    }

    /// Whether the limit of connections is reached.
    pub(super) fn is_full(&self) -> bool {
        self.open() >= self.max_connections
    }

    /// How much of the limit is in use, in percent.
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

    /// Connections and bytes by upstream. Bytes include those of closed connections.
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

    /// Drops the totals of the selected upstreams, unless they have established connections.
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

    /// Counts the connection as a passthrough. Returns false if that exceeds the limit of such connections.
    pub(super) fn mark_passthrough(&self) -> bool {
        let limit = self
            .clients
            .max_connections
            .saturating_mul(policy::MAX_PASSTHROUGH_USAGE)
            .div_ceil(100);
        let mut table = self.clients.table.lock();
        table.passthrough.insert(self.id);
        table.passthrough.len() <= limit
    }

    /// Lists the connection under its upstream until the guard is dropped.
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
        // Boxed, so that the timer takes no memory until the agent stops.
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
        // An evicted client has already passed its share of the limit to the new client.
        if !self.evicted.is_cancelled() {
            self.clients.open.send_modify(|open| *open -= 1);
        }
    }
}

/// Keeps an established connection in the table.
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
