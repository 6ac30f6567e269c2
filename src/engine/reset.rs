//! The engine's order to end established connections, and the proxy's report on it.
//!
//! The engine does not see single connections, and what it knows is always a moment old. An order
//! therefore carries a condition, which the proxy checks for each connection just before it acts.
//! The proxy reports the result as an event, and the driver logs it.

use std::time::Duration;

use super::{Endpoint, Moment};

/// Reset the selected connections to an endpoint, as far as the condition holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResetOrder {
    pub endpoint: Endpoint,
    pub reason: ResetReason,
    pub scope: ResetScope,
    pub condition: ResetCondition,
    /// Spread the resets over this time. The clients that sent last are reset first.
    pub spread: Duration,
}

/// Which of an endpoint's connections an order concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResetScope {
    All,
    /// Connections whose ClientHello offered `h2`.
    Http2,
    /// The first HTTP/2 connection for which the condition holds. The others count as spared.
    OneHttp2,
}

/// What must still be true when the turn of a connection comes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResetCondition {
    Always,
    /// No connection to the endpoint has received anything since this moment. Otherwise the
    /// endpoint still serves established connections, even if new connections get no answer.
    NothingReceivedSince(Moment),
    /// The same, and the connection's client has waited for an answer since this moment.
    UnansweredSince(Moment),
    /// The client waits for no answer, as far as the proxy can tell: the upstream was the last to
    /// send, and both have paused for these times.
    Paused {
        client: Duration,
        upstream: Duration,
    },
    /// The connection's upstream has been silent since this moment or longer.
    SilentSince {
        since: Moment,
        /// The address answers dials, so silence needs stronger evidence.
        is_reachable: bool,
    },
}

/// What the proxy has made of a [`ResetOrder`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResetResult {
    pub endpoint: Endpoint,
    pub reason: ResetReason,
    /// Connections that were reset.
    pub reset: u32,
    /// Connections in the order's scope for which the condition did not hold.
    pub spared: u32,
    /// When a connection in the order's scope had last received data; [`None`] without connections.
    pub last_received: Option<Moment>,
}

/// Why the proxy resets an established connection. There are no other reasons.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ResetReason {
    /// The upstream no longer acks anything.
    Silent,
    /// The process accepts connections and does not answer TLS, while another apiserver answers.
    Hung,
    /// The apiserver's TLS handshakes are slow, while another apiserver is ready.
    Slow,
    /// The path loses many packets, while another apiserver is ready.
    PacketLoss,
    /// The apiserver's check of etcd fails, while another apiserver is ready.
    EtcdLost,
    /// The configuration no longer trusts the endpoint.
    TrustWithdrawn,
    /// The connection works, but uses the load balancer or a last resort while an apiserver is ready.
    Moved,
}

impl ResetReason {
    /// All variants, for metrics.
    pub const ALL: [ResetReason; 7] = [
        ResetReason::Silent,
        ResetReason::Hung,
        ResetReason::Slow,
        ResetReason::PacketLoss,
        ResetReason::EtcdLost,
        ResetReason::TrustWithdrawn,
        ResetReason::Moved,
    ];

    /// The name in logs and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            ResetReason::Silent => "peer_silent",
            ResetReason::Hung => "hung",
            ResetReason::Slow => "slow",
            ResetReason::PacketLoss => "packet_loss",
            ResetReason::EtcdLost => "etcd_lost",
            ResetReason::TrustWithdrawn => "trust_withdrawn",
            ResetReason::Moved => "moved",
        }
    }
}
