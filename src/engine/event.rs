//! The engine's interface as plain data: events go in, effects come out.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

pub use super::detector::{Eviction, History, ResetReason};
pub use super::endpoint::HealthState;
use super::selection::Score;
use super::{Endpoint, EndpointTag, Moment, Routing, Source};

/// One thing that happened. An event with a set or a map replaces the previous event of its kind.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// The deadline that [`Engine::next_deadline`](super::Engine::next_deadline) gave has come.
    Wake,
    Configured(Configuration),
    /// The CA, the server name or the token of probes has changed.
    TrustChanged,
    /// The addresses at which this agent's own proxy listens. Must precede any event that names such
    /// an address. For a wildcard listener, only the addresses that such events name are needed.
    OwnListeners(BTreeSet<Endpoint>),
    /// The addresses that an earlier run has learnt.
    Cached(Vec<Endpoint>),
    /// The ping histories that the previous agent process handed over.
    Inherited(Vec<(Endpoint, History)>),

    /// The gossip records of the other live control-plane nodes.
    Records(Vec<MemberRecord>),
    /// The median round trips of other nodes.
    PeerRtts(BTreeMap<EndpointTag, Duration>),

    Ping(Endpoint, PingEvent),
    ProbeFinished(ProbeResult),

    /// A client's dial or ClientHello has failed at this endpoint. Any client can cause this, so it
    /// only triggers a probe.
    ClientFailed(Endpoint),
    /// This node's own established connections, by endpoint.
    Connections(BTreeMap<Endpoint, u32>),
    /// The proxy has carried out an [`Effect::Reset`].
    ResetFinished(ResetResult),
}

/// One thing that the driver must do.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    Ping(Endpoint, PingOrder),
    /// Send a probe and return its result as [`Event::ProbeFinished`].
    Probe(ProbeRequest),
    /// Publish this routing to the proxy, in place of the previous routing.
    UpdateRouting(Routing),
    /// Pass this order to the proxy, which answers with [`Event::ResetFinished`].
    Reset(Endpoint, ResetOrder),
    /// Pass this to the root service, in place of the previous orders.
    UpdatePodOrders(PodOrders),
    /// An endpoint may answer: release the waiting clients.
    ReleaseClients,
    /// Pass this to gossip, in place of what was published before.
    Publish(LocalHealth),
    /// Keep these addresses for the next start.
    SaveEndpoints(BTreeSet<Endpoint>),
    /// The endpoint is no longer known: close its connection for pings, and drop its counters.
    ForgetEndpoint(Endpoint),
    /// Write this to the log. A notice has no other effect.
    Notice(Notice),
}

/// The settings that the engine needs, with DNS names resolved.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Configuration {
    pub endpoints: Vec<Configured>,
    /// The networks in which discovered and listed endpoints must be; empty allows all.
    pub allowed_networks: Vec<IpNet>,
    pub has_redirect: bool,
    pub steers_pods: bool,
    /// If false, evictions are only logged.
    pub evicts: bool,
}

/// An endpoint that the configuration names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Configured {
    pub endpoint: Endpoint,
    pub source: Source,
    /// The name that the certificate must cover, if it is not the cluster's usual name.
    pub server_name: Option<String>,
}

/// The parts of a control-plane node's record that the engine needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberRecord {
    /// The state of the node's own apiserver; [`None`] before the node's first probe.
    pub status: Option<ApiserverState>,
    /// How that apiserver's last probe failed; empty unless it is not ready.
    pub reason: String,
    /// The addresses at which other nodes reach that apiserver.
    pub endpoints: Vec<Endpoint>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// The node runs a kube-apiserver.
    ControlPlane,
    Worker,
}

impl Role {
    /// The name in logs, metrics and CLI output.
    pub fn as_str(self) -> &'static str {
        match self {
            Role::ControlPlane => "control-plane",
            Role::Worker => "worker",
        }
    }
}

/// The state of an apiserver. As the *status* in a record, it is what the apiserver's own node finds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ApiserverState {
    Ready,
    /// The apiserver answers that it is not ready, for example because it is about to stop.
    NotReady,
    /// The apiserver's check of etcd fails. A node reports this once that has lasted for 4.5 s.
    WithoutEtcd,
    /// The apiserver refuses connections, or does not answer.
    Down,
    /// The apiserver answers probes with 401 or 403. This is a separate state so that gossip
    /// announces when a starting apiserver goes from 403 to 200.
    ReadinessUnknown,
}

impl ApiserverState {
    pub(super) fn is_failing(self) -> bool {
        matches!(self, Self::NotReady | Self::WithoutEtcd | Self::Down)
    }
}

/// What one node observes of one endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observation {
    pub endpoint: EndpointTag,
    /// The round trip from the node's own samples; [`None`] before there are any.
    pub rtt: Option<Duration>,
    /// The endpoint's health state at that node.
    pub state: HealthState,
    /// The node's own established connections to the endpoint.
    pub connections: u32,
}

/// What this node tells the cluster about the health of apiservers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalHealth {
    /// The state of this node's own apiserver; [`None`] on workers, and before the first probe.
    pub apiserver: Option<ApiserverState>,
    /// How that apiserver's last probe failed; empty unless it is not ready.
    pub reason: String,
    /// The nearest endpoint first, and those that are `down` last.
    pub observations: Vec<Observation>,
}

/// What to do with the connection for the pings of one endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PingOrder {
    /// Open a connection. It replaces the current connection once its handshake has succeeded.
    Connect(ProbeRequest),
    Ping,
    /// Report [`PingEvent::Acknowledged`] if the outstanding ping or ClientHello has an ack.
    CheckAck,
    /// Dial without sending anything, and report [`PingEvent::PathWorks`] or [`PingEvent::DialRefused`].
    Dial,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PingEvent {
    /// The dial of [`PingOrder::Connect`] has connected. One of the next two events follows.
    Dialled {
        rtt: Duration,
    },
    Connected {
        certificate: Certificate,
        /// If false, the connection cannot carry pings and has already been closed.
        has_http2: bool,
    },
    ConnectFailed(ProbeOutcome),
    Answered {
        took: Duration,
        was_retransmitted: bool,
    },
    Acknowledged,
    PathWorks,
    DialRefused,
    /// The current connection has ended.
    Closed,
}

/// How this node judges the certificate of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Certificate {
    Valid,
    /// Only the validity period is wrong. This node's clock may be the cause.
    Expired,
    /// The endpoint is not an apiserver of this cluster.
    Rejected,
}

/// A new connection to open: for `GET /readyz`, or for pings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeRequest {
    pub endpoint: Endpoint,
    /// The name that the certificate must cover; [`None`] for the cluster's usual name.
    pub server_name: Option<String>,
    pub limits: ProbeLimits,
}

/// Timeouts for the phases of a probe. A later answer does not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeLimits {
    /// From the first SYN to the established connection.
    pub dial: Duration,
    /// From there to the end of the TLS handshake.
    pub handshake: Duration,
    /// From the request to the head of the answer.
    pub answer: Duration,
}

impl ProbeLimits {
    /// The timeouts of probes. The answer gets 5 s, because `/readyz` has two etcd checks of 2 s.
    pub(crate) const OF_PROBES: ProbeLimits = ProbeLimits {
        dial: super::policy::DIAL_TIMEOUT,
        handshake: Duration::from_secs(3),
        answer: Duration::from_secs(5),
    };
    /// The timeouts for opening a ping connection. The handshake gets 10 s, as in client-go.
    pub(super) const OF_PINGS: ProbeLimits = ProbeLimits {
        handshake: Duration::from_secs(10),
        ..ProbeLimits::OF_PROBES
    };

    /// The same timeout for each phase.
    pub fn of(each: Duration) -> ProbeLimits {
        ProbeLimits {
            dial: each,
            handshake: each,
            answer: each,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeResult {
    pub endpoint: Endpoint,
    pub sent: Moment,
    pub outcome: ProbeOutcome,
    /// The most telling failed check that the answer names: `shutdown`, else etcd's, else the first.
    pub failed_check: Option<String>,
}

impl ProbeResult {
    pub(crate) fn has_lost_etcd(&self) -> bool {
        matches!(
            self.failed_check.as_deref(),
            Some("etcd" | "etcd-readiness")
        )
    }
}

/// How a probe ended, or why a connection for pings could not be opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeOutcome {
    /// An HTTP answer to `GET /readyz` from a server with a valid certificate.
    Status {
        code: u16,
        /// The certificate's chain is valid, but its validity period has ended or not begun.
        expired: bool,
    },
    /// The TLS handshake succeeded, but the answer was not HTTP.
    NotHttp,
    /// The server refused, reset or closed the connection before an answer.
    Refused,
    /// The dial timed out: nothing answers at the address, or its accept queue is full.
    DialTimedOut,
    /// The TLS handshake timed out.
    HandshakeTimedOut,
    /// The answer to `GET /readyz` timed out. The TLS handshake had succeeded.
    AnswerTimedOut,
    /// The server does not speak TLS.
    NotTls,
    /// The certificate is not signed by the cluster's CA; the text gives the error.
    Untrusted(String),
    /// The certificate is signed by the CA, but does not cover the expected name.
    WrongName(String),
    /// The kernel has no route to the address, or a rule forbids the connection; the text names the
    /// errno.
    Unreachable(String),
    /// This node lacked the resources for a probe (file descriptors, ports, memory). This is no
    /// evidence against the endpoint.
    LocalError(String),
}

/// Which established connections of an endpoint the proxy resets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResetOrder {
    Evict(Eviction),
    /// One connection with HTTP/2 whose client has been answered, and has sent nothing for `pause`.
    /// With a `pause` of zero, any connection with HTTP/2.
    Move {
        pause: Duration,
    },
}

/// The outcome of a [`ResetOrder`], as the proxy reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResetResult {
    pub endpoint: Endpoint,
    pub reason: ResetReason,
    pub reset: u32,
    /// The number of connections left open. A move counts only HTTP/2 connections.
    pub spared: u32,
}

/// Why an address that a source names is not an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeftOut {
    OwnListener,
    NotAllowed,
    TooMany,
}

/// A change that is logged once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    EndpointAdded {
        endpoint: Endpoint,
        source: Source,
    },
    /// No source names the endpoint, and its last connection has ended.
    EndpointRemoved(Endpoint),
    EndpointLeftOut {
        endpoint: Endpoint,
        source: Source,
        reason: LeftOut,
    },
    HealthChanged {
        endpoint: Endpoint,
        from: HealthState,
        to: HealthState,
        reason: String,
    },
    /// The set of best upstreams changed.
    BestChanged {
        /// The best upstreams, all equally good; empty if no endpoint is eligible.
        endpoints: Vec<Endpoint>,
        /// Their common rank.
        score: Option<Score>,
    },
    EvictionBegan {
        endpoint: Endpoint,
        reason: ResetReason,
        /// All connections of the proxy to the endpoint.
        connections: u32,
        /// The configuration has turned evictions off.
        is_dry_run: bool,
    },
    ConnectionsReset(ResetResult),
    /// All endpoints are down, for these reasons.
    OutageBegan(Vec<(Endpoint, String)>),
    /// An endpoint answers again after an outage of this length.
    OutageEnded(Duration),
}

/// What the root service should do now. All addresses are those of the Service `kubernetes`.
///
/// The orders are a state and not a series of commands, so a lost message or a restart loses nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PodOrders {
    /// Keep new connections from these apiservers. Empty while all is well.
    pub avoided: BTreeSet<Endpoint>,
    /// Steer new connections to these apiservers. Empty if this node is cut off from all of them.
    pub targets: BTreeSet<Endpoint>,
    /// Reset the connections to these avoided apiservers that have received no data for this time.
    pub evicted: BTreeMap<Endpoint, Duration>,
    /// Neither steer nor reset the pods with `hostNetwork`.
    pub skips_host_network: bool,
}
