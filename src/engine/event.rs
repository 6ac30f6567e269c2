//! The engine's interface as plain data: events go in, effects come out. Both can be written to a log and replayed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

pub use super::endpoint::HealthState;
pub use super::probing::{ProbeLimits, ProbeRequest};
use super::selection::Score;
use super::{Endpoint, EndpointTag, HealthReason, Moment, NodeId, RemovalReason, Routing, Source};

/// One thing that happened.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Event {
    /// The deadline that [`Engine::next_deadline`](super::Engine::next_deadline) gave has come.
    Wake,
    /// All addresses at which this agent's own proxy listens. Replaces the previous set. It must precede any event that names one of
    /// them as an endpoint. For a wildcard listener, only the addresses that such events name are needed.
    OwnListeners(BTreeSet<Endpoint>),
    /// This node's name, if it was unknown when the engine was created. Must precede all events from gossip.
    NodeNamed(String),
    /// All endpoints that the configuration names, with DNS names resolved. Replaces the previous list.
    Configured(Vec<Configured>),
    /// The content of the peer cache at the start. Must precede all events from gossip: the engine asks for the cache to be
    /// written as soon as it has verified an endpoint.
    Cached {
        /// Endpoints that an earlier run verified. Their age is relative to this agent's start.
        endpoints: Vec<CachedEndpoint>,
        /// The cluster size that the earlier run saw last; 0 if unknown.
        cluster_size: u32,
    },
    /// Number of nodes that gossip counts as live, including this one. 1 means that this node is isolated.
    ClusterSize(u32),
    /// The new or changed record of another core member.
    Record(MemberRecord),
    /// The record of this core member has expired.
    RecordExpired(NodeId),
    /// An administrator has removed this node from the cluster. The endpoints that only this node named get no new connections;
    /// established connections remain. The last verified endpoint remains in use.
    NodeRemoved {
        /// The removed node.
        node: NodeId,
    },
    /// What other nodes report about the health of endpoints. Replaces the previous report.
    FailingElsewhere {
        /// Endpoints that at least [`MIN_REPORTING_NODES`](super::policy::MIN_REPORTING_NODES) other live nodes report as suspect
        /// or down.
        failing: BTreeSet<EndpointTag>,
    },
    /// Median round trips that other nodes report. Replaces the previous medians. They stand in for this node's own samples until
    /// there are enough of these.
    Priors(BTreeMap<EndpointTag, Duration>),
    /// Connections of all nodes together, by endpoint. Replaces the previous sums. Never sent if gossip is off.
    ClusterConnections(BTreeMap<EndpointTag, u32>),
    /// This node's own established connections, by endpoint. Replaces the previous numbers.
    Connections(BTreeMap<Endpoint, u32>),
    /// A probe has ended.
    ProbeFinished(ProbeResult),
    /// The proxy has observed something about an upstream.
    Traffic {
        /// The upstream.
        endpoint: Endpoint,
        /// The observation.
        event: UpstreamEvent,
    },
    /// The number of clients in the wait queue has changed.
    ClientsWaiting(u32),
    /// The CA that probes trust has changed. For each endpoint that has shown a certificate: how the new CA judges it.
    TrustChanged(BTreeMap<Endpoint, Reverification>),
    /// Networks in which endpoints from gossip and the cache must be; empty allows all. Must precede the events that name them, and
    /// is sent again when the list changes.
    AllowedNetworks(Vec<IpNet>),
}

/// An endpoint that the configuration names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Configured {
    /// Its address.
    pub endpoint: Endpoint,
    /// [`Source::Local`], [`Source::Static`] or [`Source::LoadBalancer`].
    pub source: Source,
    /// The configuration has a DNS name, so there may be a load balancer behind the address.
    pub by_name: bool,
    /// The name that its certificate must cover, if it differs from the cluster's usual one.
    pub server_name: Option<String>,
}

/// A verified endpoint as the peer cache stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CachedEndpoint {
    /// Its address.
    pub endpoint: Endpoint,
    /// The node whose record named it, if any.
    pub node: Option<NodeId>,
    /// Time since it was last verified: up to the agent's start in [`Event::Cached`], up to now in [`Effect::SaveEndpoints`].
    pub age: Duration,
}

/// The parts of a core member's record that the engine needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRecord {
    /// The node that signed the record.
    pub node: NodeId,
    /// The node's name.
    pub name: String,
    /// Start counter of the node's gossip. A higher generation replaces a lower one whatever their versions are.
    pub generation: u64,
    /// Counter of the record's changes within a generation.
    pub version: u64,
    /// The node's role.
    pub role: Role,
    /// The state of the node's agent.
    pub agent: AgentState,
    /// The state of the node's own apiserver; [`None`] for a worker, and before the node's first probe.
    pub apiserver: Option<ApiserverState>,
    /// Addresses at which other nodes reach its apiserver, without those that a record may not name.
    pub endpoints: Vec<Endpoint>,
}

/// A node's role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// The node runs a kube-apiserver.
    ControlPlane,
    /// The node runs none.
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

/// The state of a node's agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AgentState {
    /// In service.
    Running,
    /// About to stop. This says nothing about the node's apiserver.
    Leaving,
}

/// The state of a control-plane node's apiserver, as that node reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ApiserverState {
    /// It serves.
    Ready,
    /// It answers that it is not ready, for example because it is about to stop.
    Draining,
    /// It does not answer.
    Down,
}

/// What one node reports about one endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observation {
    /// The endpoint.
    pub endpoint: EndpointTag,
    /// The round trip from the node's own samples; [`None`] before there are any.
    pub rtt: Option<Duration>,
    /// The endpoint's health state at that node.
    pub state: HealthState,
    /// The node's own established connections to it.
    pub connections: u32,
}

/// The result of a probe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeResult {
    /// The `id` of the [`ProbeRequest`].
    pub id: u64,
    /// The endpoint.
    pub endpoint: Endpoint,
    /// When the probe was sent.
    pub sent: Moment,
    /// Whether it used a new connection.
    pub fresh: bool,
    /// One round trip: of the TCP handshake on a fresh connection, from request to answer on a kept one.
    pub rtt: Option<Duration>,
    /// Duration of the TLS handshake from the ClientHello on; [`None`] on a kept connection, or if it was not completed.
    pub handshake: Option<Duration>,
    /// Size of the ClientHello; 0 on a kept connection.
    pub hello_bytes: u32,
    /// How it ended.
    pub outcome: ProbeOutcome,
}

/// How a probe ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeOutcome {
    /// An HTTP answer to `GET /readyz` from a server with a valid certificate.
    Status {
        /// The HTTP status code.
        code: u16,
        /// The certificate's chain is valid, but its validity period has ended or not begun.
        expired: bool,
    },
    /// An HTTP answer from a server whose certificate this node could neither verify nor reject.
    Unverified {
        /// The HTTP status code.
        code: u16,
        /// Why the certificate could not be verified.
        reason: UnverifiedReason,
    },
    /// The TLS handshake succeeded, but the answer was not HTTP.
    NotHttp,
    /// The peer refused, reset or closed the connection before an answer.
    Refused,
    /// The dial timed out: nothing answers at the address, or its accept queue is full.
    DialTimedOut,
    /// The TLS handshake timed out.
    HandshakeTimedOut {
        /// The peer's kernel acknowledged the whole ClientHello and sent no data: the process hangs. Otherwise the path loses the
        /// ClientHello or its answer.
        hung: bool,
    },
    /// The answer to `GET /readyz` timed out. On a fresh connection, the TLS handshake had succeeded.
    AnswerTimedOut,
    /// The peer does not speak TLS.
    NotTls,
    /// The certificate is not signed by the cluster's CA; the text gives the error.
    Untrusted(String),
    /// The certificate is signed by the CA, but does not cover the expected name.
    WrongName(String),
    /// A kept connection was closed before an answer. This is no evidence against the endpoint.
    Stale,
    /// The kernel has no route to the address, or a rule forbids the connection; the text names the errno. This is evidence
    /// against the endpoint only while another one can be reached.
    Unreachable(String),
    /// This node lacked the resources for a probe (file descriptors, ports, memory). This is no evidence against the endpoint.
    LocalError(String),
}

/// Why a certificate could be neither verified nor rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UnverifiedReason {
    /// This build does not support the signature algorithm of this name.
    Algorithm(String),
    /// The configured CA cannot be read; the text gives the error.
    Ca(String),
}

/// How a new CA judges the last certificate of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reverification {
    /// The CA signed it, and it covers the expected name.
    Verified,
    /// The CA did not sign it, or it does not cover the expected name; the text gives the error.
    Rejected(String),
    /// It could be neither verified nor rejected.
    Unverified,
}

/// What the proxy observed about an upstream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpstreamEvent {
    /// A dial connected after this time.
    Connected(Duration),
    /// The first byte arrived, and it belongs to a TLS handshake.
    Answered {
        /// Size of the ClientHello that was answered.
        hello_bytes: u32,
    },
    /// A dial was refused or reset.
    Refused,
    /// A dial that began later connected first. A single lost packet can cause this.
    Overtaken {
        /// When the timer for this was due.
        deadline: Moment,
    },
    /// A dial did not connect within the dial timeout.
    DialTimedOut {
        /// When the timeout was due.
        deadline: Moment,
    },
    /// The upstream received the complete ClientHello and sent nothing within the first-byte timeout.
    NoFirstByte {
        /// When the timeout was due.
        deadline: Moment,
        /// Size of the ClientHello.
        hello_bytes: u32,
    },
    /// The connection was reset or closed before the upstream's first byte.
    ClosedEarly {
        /// Size of the ClientHello.
        hello_bytes: u32,
    },
    /// The peer of an established connection acknowledged nothing any more, and the connection was reset.
    FellSilent,
    /// On an established connection, a client kept sending for [`UNANSWERED_TIMEOUT`](super::policy::UNANSWERED_TIMEOUT) without
    /// any answer.
    Unanswered,
    /// The answer to a complete ClientHello was not TLS.
    NotTls,
    /// The kernel has no route to the address, or a rule forbids the connection; the text names the errno.
    Unreachable(String),
    /// This node lacked the resources for a dial (file descriptors, ports, memory); the text names the errno.
    LocalError(String),
}

/// One thing that the driver must do.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Effect {
    /// Send a probe and return its result as [`Event::ProbeFinished`].
    Probe(ProbeRequest),
    /// Publish this routing to the proxy. It replaces the previous one.
    UpdateRouting(Routing),
    /// Reset established connections to an endpoint.
    Reset {
        /// The endpoint.
        endpoint: Endpoint,
        /// The reason to log and count.
        reason: ResetReason,
        /// Reset only connections that have received nothing since this moment; [`None`] resets all.
        silent_since: Option<Moment>,
        /// Spread the resets over this time.
        spread: Duration,
    },
    /// An endpoint answers: release the waiting clients.
    ReleaseClients,
    /// Publish this report by gossip.
    Publish {
        /// The report. It replaces the previous one.
        health: LocalHealth,
        /// The state of this node's own apiserver has changed: push the report to all live members at once.
        urgent: bool,
    },
    /// Write these endpoints to the peer cache for the next start.
    SaveEndpoints {
        /// All endpoints to keep. Their age is relative to now.
        endpoints: Vec<CachedEndpoint>,
        /// The cluster's size.
        cluster_size: u32,
    },
    /// The endpoint is no longer known: drop its counters and kept connections.
    ForgetEndpoint(Endpoint),
    /// Write this to the log. A notice has no other effect.
    Notice(Notice),
}

/// Why the proxy resets an established connection. There are no other reasons.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ResetReason {
    /// The peer acknowledges nothing any more.
    Silent,
    /// The process accepts connections and does not answer TLS, while another apiserver answers.
    Hung,
    /// The configuration no longer trusts the endpoint.
    TrustWithdrawn,
}

impl ResetReason {
    /// All variants, for metrics.
    pub const ALL: [ResetReason; 3] = [ResetReason::Silent, ResetReason::Hung, ResetReason::TrustWithdrawn];

    /// The name in logs and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            ResetReason::Silent => "peer_silent",
            ResetReason::Hung => "hung",
            ResetReason::TrustWithdrawn => "trust_withdrawn",
        }
    }
}

/// What this node reports to the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalHealth {
    /// The state of its own apiserver; [`None`] on workers, and before the first probe.
    pub apiserver: Option<ApiserverState>,
    /// What it observed about the endpoints that it knows, the nearest first.
    pub observations: Vec<Observation>,
}

/// A change that is logged once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Notice {
    /// An endpoint became known.
    EndpointAdded {
        /// The endpoint.
        endpoint: Endpoint,
        /// The source that named it.
        source: Source,
    },
    /// An endpoint is no longer known.
    EndpointRemoved {
        /// The endpoint.
        endpoint: Endpoint,
        reason: RemovalReason,
    },
    /// The health state of an endpoint changed.
    HealthChanged {
        /// The endpoint.
        endpoint: Endpoint,
        /// The previous state.
        from: HealthState,
        /// The new state.
        to: HealthState,
        reason: HealthReason,
    },
    /// The set of best upstreams changed.
    BestChanged {
        /// The best upstreams, all equally good; empty if no endpoint is eligible.
        endpoints: Vec<Endpoint>,
        /// Their common rank.
        score: Option<Score>,
    },
    /// No endpoint can serve clients any more. The list has all known endpoints.
    OutageBegan(Vec<(Endpoint, HealthReason)>),
    /// An endpoint answers again after an outage of this length.
    OutageEnded(Duration),
    /// The validity period of an endpoint's certificate has ended or not begun.
    CertificateExpired(Endpoint),
    /// An endpoint was ignored because it is this agent's own listener.
    OwnListenerIgnored {
        /// The endpoint.
        endpoint: Endpoint,
        /// The source that named it.
        source: Source,
    },
    /// An endpoint's certificate cannot be verified, because this build does not support its algorithm.
    UnsupportedAlgorithm {
        /// The endpoint.
        endpoint: Endpoint,
        /// The algorithm's name.
        algorithm: String,
        /// Whether it receives connections nevertheless, because the configuration names it.
        eligible: bool,
    },
}
