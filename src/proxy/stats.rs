//! The proxy's counts since its start, for metrics and `/status`.

use std::collections::BTreeMap;

use crate::engine::event::ResetReason;
use crate::engine::{Endpoint, policy};
use crate::protection::ownership::Addressee;
use crate::support::metrics::{Kind, Metrics, label_values};
use crate::support::mutex::Mutex;

label_values! {
    pub(crate) enum DialOutcome {
        /// The upstream accepted the connection.
        Connected = "connected",
        /// The upstream refused or reset the connection.
        Refused = "refused",
        /// The kernel has no route to the address, or a rule forbids the connection.
        Unreachable = "unreachable",
        /// The dial was cancelled because another dial, which started later, connected first.
        Overtaken = "overtaken",
        /// The dial did not connect within its timeout.
        TimedOut = "timed_out",
        /// This node lacked the resources for the dial.
        LocalError = "local_error",
        /// The dial was cancelled because it was not needed any more. This says nothing about the
        /// upstream.
        Dropped = "dropped",
    }
}

label_values! {
    /// Why the proxy rejected a client.
    pub(crate) enum RejectReason {
        /// The proxy closed the connection, because the client sent no complete ClientHello in
        /// time, or sent non-TLS data that no upstream answered.
        Silent = "silent",
        /// The proxy reset this client to admit a new one at the connection limit. The client had
        /// not sent a complete ClientHello yet.
        Evicted = "evicted",
        /// The proxy was at its connection limit, and reset the new connection. It could not make
        /// room, because no existing client was still due to send its ClientHello.
        MaxConnections = "max_connections",
        /// No endpoint answered, and the wait queue was full. The connection was reset.
        QueueFull = "queue_full",
        /// No endpoint answered while the client waited. Its connection was reset.
        QueueTimeout = "queue_timeout",
        /// The client disconnected, and the upstream did not read the client's remaining bytes in
        /// time. The upstream connection was reset.
        Abandoned = "abandoned",
        /// The agent stopped. The connection was reset.
        Shutdown = "shutdown",
        /// This agent could not take the connection over from the previous agent. The connection
        /// was reset.
        Handover = "handover",
        /// The connection was not meant for this cluster, and too many such connections were
        /// already open. It was reset.
        PassthroughLimit = "passthrough_limit",
        /// The connection was not meant for this cluster, and its original destination could not be
        /// reached. It was reset.
        PassthroughUnreachable = "passthrough_unreachable",
    }
}

/// A snapshot of the proxy's gauges and cumulative counters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProxyStats {
    pub upstreams: BTreeMap<Endpoint, UpstreamCounts>,
    /// Open client connections, including those that have no upstream yet.
    pub clients: usize,
    /// How often a client was queued because no upstream answered. One client can count repeatedly.
    pub client_waits: u64,
    /// Clients currently queued because no upstream answers.
    pub clients_waiting: u32,
    /// Dials that had to wait for other handshakes of their client.
    pub handshake_waits: u64,
    /// Those of them that were reset without reaching an upstream.
    pub handshakes_spared: u64,
    /// ClientHellos resent to another upstream because the previous one did not answer in time.
    pub replays: u64,
    /// Dials to the original destination of a redirected connection not meant for this cluster.
    pub passthrough_dials: u64,
    /// Open connections that are forwarded to their original destination instead of this cluster.
    pub passthrough_open: usize,
    pub rejections: BTreeMap<RejectReason, u64>,
    pub accept_errors: u64,
}

impl ProxyStats {
    /// Adds the metrics that do not belong to one upstream.
    pub(crate) fn add_client_metrics(&self, metrics: &mut Metrics) {
        metrics.gauge(
            "prismesh_client_connections",
            "Open connections of clients",
            self.clients as u64,
        );
        let help = "Open connections that are passed on to their original destination";
        metrics.gauge(
            "prismesh_passthrough_connections",
            help,
            self.passthrough_open as u64,
        );
        let help =
            "Dials to the original destination of a connection that is not meant for this cluster";
        metrics.counter(
            "prismesh_passthrough_dials_total",
            help,
            self.passthrough_dials,
        );
        let help = "Clients that wait because no apiserver answers";
        metrics.gauge(
            "prismesh_clients_waiting",
            help,
            u64::from(self.clients_waiting),
        );
        let help = "How often clients had to wait because no apiserver answered";
        metrics.counter("prismesh_client_waits_total", help, self.client_waits);
        let help = "Dials of a reconnecting client that had to wait for its other handshakes";
        metrics.counter("prismesh_handshake_waits_total", help, self.handshake_waits);
        let help = "Waiting dials that were reset because their client had a connection by then";
        metrics.counter(
            "prismesh_handshakes_spared_total",
            help,
            self.handshakes_spared,
        );
        let rejections = RejectReason::ALL.map(|reason| {
            (
                [reason.as_str().to_owned()],
                self.rejections.get(&reason).copied().unwrap_or(0),
            )
        });
        metrics.add(
            Kind::Counter,
            "prismesh_client_rejections_total",
            "Clients that the proxy rejected",
            ["reason"],
            rejections,
        );
        let help = "ClientHellos that were sent to one more apiserver because the first one did not answer in time";
        metrics.counter("prismesh_client_hello_replays_total", help, self.replays);
        metrics.counter(
            "prismesh_accept_errors_total",
            "Connections that the proxy failed to accept",
            self.accept_errors,
        );
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UpstreamCounts {
    pub dials: BTreeMap<DialOutcome, u64>,
    /// Currently established connections.
    pub open: u32,
    /// Those of them whose client has offered HTTP/2.
    pub open_http2: u32,
    /// Bytes from clients, including those of open connections.
    pub to_upstream: u64,
    /// Bytes to clients, including those of open connections.
    pub to_client: u64,
    /// Established connections that the proxy reset, by reason.
    pub resets: BTreeMap<ResetReason, u64>,
}

impl UpstreamCounts {
    /// The resets that were not for rebalancing.
    pub(crate) fn evictions(&self) -> u64 {
        let rebalanced = self.resets.get(&ResetReason::Rebalanced).unwrap_or(&0);
        self.resets.values().sum::<u64>() - rebalanced
    }
}

/// Maximum number of upstreams to keep counters for. The limit is needed because a dial that
/// finishes after its endpoint was removed creates the counters again.
const MAX_UPSTREAMS: usize = 4 * policy::MAX_ENDPOINTS;

#[derive(Debug, Default)]
pub(super) struct Stats {
    counts: Mutex<ProxyStats>,
}

impl Stats {
    /// The counters, without the gauges, the waits of handshakes and the forwarded bytes.
    /// [`Proxy::stats`](super::Proxy::stats) adds those.
    pub(super) fn snapshot(&self) -> ProxyStats {
        self.counts.lock().clone()
    }

    pub(super) fn count(&self, change: impl FnOnce(&mut ProxyStats)) {
        change(&mut self.counts.lock());
    }

    pub(super) fn count_passthrough(&self, destination: Endpoint, addressee: &Addressee) {
        let mut counts = self.counts.lock();
        counts.passthrough_dials += 1;
        // Connections for other services are normal if those share the load balancer's address, so
        // log only the 1st, 2nd, 4th, 8th, and so on.
        if counts.passthrough_dials.is_power_of_two() {
            let server_name = match addressee {
                Addressee::Named(name) => Some(name.as_str()),
                Addressee::Unnamed | Addressee::Destination => None,
            };
            tracing::info!(
                %destination,
                server_name,
                total = counts.passthrough_dials,
                "passing a connection on to its original destination; logged when the total doubles"
            );
        }
    }

    pub(super) fn count_rejection(&self, reason: RejectReason) {
        let total = *self
            .counts
            .lock()
            .rejections
            .entry(reason)
            .and_modify(|total| *total += 1)
            .or_insert(1);
        // Every normal shutdown resets the remaining clients. An unreachable destination fails its
        // clients without the agent too, such as the root service when it tests the load balancer.
        if !matches!(
            reason,
            RejectReason::Shutdown | RejectReason::PassthroughUnreachable
        ) {
            tracing::warn!(reason = reason.as_str(), total, "rejected a client");
        }
    }

    /// Updates the counters of one upstream. Returns true if more than `MAX_UPSTREAMS` upstreams
    /// now have counters, so that the caller should drop some.
    pub(super) fn count_upstream(
        &self,
        endpoint: Endpoint,
        change: impl FnOnce(&mut UpstreamCounts),
    ) -> bool {
        let mut counts = self.counts.lock();
        change(counts.upstreams.entry(endpoint).or_default());
        counts.upstreams.len() > MAX_UPSTREAMS
    }
}
