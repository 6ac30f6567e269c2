//! The engine's interface as plain data: events go in, effects come out.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::allowlist::Allowlist;
pub use super::cpu::{CPU_SAMPLE_INTERVAL, Cpu, CpuSample};
pub use super::endpoint::HealthState;
use super::endpoint::{Endpoint, EndpointTag, Source};
pub use super::eviction::{Eviction, ResetReason};
pub use super::history::History;
use super::routing::Routing;
use super::score::Score;
use super::time::Moment;

/// An input to the engine. An event that carries a set or a map is a full snapshot, not a delta.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// The deadline that [`Engine::next_deadline`](super::Engine::next_deadline) gave has come.
    Wake,
    Configured(Configuration),
    /// The CA, TLS server name or bearer token that probes use has changed.
    TrustChanged,
    /// The addresses at which this agent listens. The engine never uses them as upstreams, or the
    /// proxy would connect to itself. Send this before any event that names one of them as an
    /// endpoint. For a listener such as `0.0.0.0:7445`, list only the local addresses that occur as
    /// endpoints.
    OwnListeners(BTreeSet<Endpoint>),
    /// The apiserver addresses that an earlier run of the agent saved.
    Cached(Vec<Endpoint>),
    /// The [baseline](super::baseline) that an earlier run saved; [`None`] if there is none. Send this
    /// once, after [`Event::Cached`].
    Baseline(Option<BTreeSet<Endpoint>>),
    /// The ping histories that the previous agent process handed over.
    Inherited(Vec<(Endpoint, History)>),

    /// What each of the other live control-plane nodes gossips about its apiserver.
    Records(Vec<MemberRecord>),
    /// An operator has ordered that no connection is reset before this time.
    PausedUntil(Moment),

    Ping(Endpoint, PingEvent),
    ProbeFinished(ProbeResult),
    /// What this node's own apiserver has used since the previous sample.
    CpuSampled(CpuSample),

    /// The proxy failed to connect a client to this endpoint. Any client can provoke such a
    /// failure, so it only triggers a probe and does not change the endpoint's health.
    ClientFailed(Endpoint),
    /// The number of established connections from this node to each endpoint.
    Connections(BTreeMap<Endpoint, u32>),
    /// The proxy has carried out an [`Effect::Reset`].
    ResetFinished(ResetResult),
}

/// An action that the engine asks its caller to perform.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    Ping(Endpoint, PingOrder),
    /// Send a probe and return its result as [`Event::ProbeFinished`].
    Probe(ProbeRequest),
    /// Give the proxy this new ranking of upstreams.
    UpdateRouting(Routing),
    /// Tell the proxy to reset connections. It answers with [`Event::ResetFinished`].
    Reset(Endpoint, ResetOrder),
    /// Tell the root service which apiservers pods should now avoid and use.
    UpdatePodOrders(PodOrders),
    /// An endpoint may work again: let the clients that are waiting for an upstream retry.
    ReleaseClients,
    /// Gossip this view of the apiservers' health to other nodes. It replaces the previous view.
    Publish(LocalHealth),
    /// Put these figures of this node's own apiserver into its record.
    PublishCpu(Option<Cpu>),
    /// Send the record to all nodes now, because they need fresh figures.
    PushRecord,
    /// Save these apiserver addresses to disk, for the agent's next start.
    SaveEndpoints(BTreeSet<Endpoint>),
    /// Save this [baseline](super::baseline) to disk, for the agent's next start.
    SaveBaseline(BTreeSet<Endpoint>),
    /// The endpoint was removed: close its ping connection, and drop its counters.
    ForgetEndpoint(Endpoint),
    /// Write this to the log. A notice has no other effect.
    Notice(Notice),
}

/// The settings that the engine needs, with DNS names resolved.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Configuration {
    pub endpoints: Vec<Configured>,
    /// Limits the endpoints from gossip and from the Service `kubernetes`.
    pub allowlist: Allowlist,
    /// The endpoints of [`Source::Service`] come from the API, and not from the operator.
    pub follows_service: bool,
    pub has_redirect: bool,
    pub steers_pods: bool,
    /// If false, failover only logs that it would reset connections, and `rebalance_after` counts as
    /// [`None`].
    pub evicts: bool,
    /// The age from which connections are rebalanced between apiservers; [`None`] for never.
    pub rebalance_after: Option<Duration>,
}

impl Configuration {
    pub(super) fn endpoints_of(&self, source: Source) -> BTreeSet<Endpoint> {
        let all = self.endpoints.iter();
        all.filter(|configured| configured.source == source)
            .map(|configured| configured.endpoint)
            .collect()
    }

    /// Whether an address that joins the list needs a control-plane node's signature.
    pub(super) fn demands_signatures(&self) -> bool {
        self.follows_service && self.allowlist.0.is_empty()
    }
}

/// An endpoint that the configuration names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Configured {
    pub endpoint: Endpoint,
    pub source: Source,
    /// The name that the certificate must cover, if it differs from the cluster-wide TLS server
    /// name.
    pub server_name: Option<String>,
}

/// What a control-plane node gossips about its apiserver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberRecord {
    /// The state of the node's own apiserver; [`None`] before the node's first probe.
    pub status: Option<ApiserverState>,
    /// Why the apiserver is not ready, according to its last probe; otherwise empty.
    pub reason: String,
    /// The addresses at which other nodes reach this control-plane node's apiserver.
    pub endpoints: Vec<Endpoint>,
    /// The apiserver addresses of the other control-plane nodes that this one gossips with.
    pub member_endpoints: Vec<Endpoint>,
    /// The node's own round trip to each endpoint that it reaches, except its own apiserver.
    pub round_trips: BTreeMap<EndpointTag, Duration>,
    /// [`None`] if the node cannot measure its apiserver.
    pub cpu: Option<Cpu>,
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

/// An apiserver's state according to `/readyz`. Each control-plane node gossips this state for its
/// local apiserver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ApiserverState {
    Ready,
    /// The apiserver answers that it is not ready, for example because it is about to stop.
    NotReady,
    /// The etcd check in the apiserver's `/readyz` fails. The apiserver's node gossips this state
    /// only after the check has failed for 4.5 s, and `NotReady` until then.
    WithoutEtcd,
    /// The apiserver completes TLS handshakes, but `/readyz` has given no answer for 7.5 s. Only the
    /// apiserver's own node can find that. It gossips `NotReady` from the first timeout until then.
    NoAnswer,
    /// The apiserver refuses connections, or answers neither pings nor handshakes.
    Down,
    /// The apiserver answers probes with 401 or 403, as it may while it starts. This is distinct
    /// from `Ready`, so that the first 200 changes the gossiped state and other nodes hear of it.
    ReadinessUnknown,
}

impl ApiserverState {
    pub(super) fn is_failing(self) -> bool {
        matches!(
            self,
            Self::NotReady | Self::WithoutEtcd | Self::NoAnswer | Self::Down
        )
    }
}

/// What one node observes of one endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observation {
    pub endpoint: EndpointTag,
    /// The round trip from the node's own samples; [`None`] before there are any.
    pub rtt: Option<Duration>,
    /// The endpoint's health, as the observing node sees it.
    pub state: HealthState,
    /// The number of established connections from the observing node to the endpoint.
    pub connections: u32,
}

/// What this node tells the cluster about the health of apiservers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalHealth {
    /// The state of this node's own apiserver; [`None`] on workers, and before the first probe.
    pub apiserver: Option<ApiserverState>,
    /// Why the apiserver is not ready, according to its last probe; otherwise empty.
    pub reason: String,
    /// What this node sees of each endpoint. Sorted by round trip, with endpoints that are `down`
    /// last.
    pub observations: Vec<Observation>,
}

/// A command for an endpoint's ping connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PingOrder {
    /// Open a connection. It replaces the current connection once its handshake has succeeded.
    Connect(ProbeRequest),
    Ping,
    /// Report [`PingEvent::Acknowledged`] if the server's kernel has acknowledged the unanswered
    /// ping or ClientHello at the TCP level.
    CheckAck,
    /// Test the network with a bare TCP connection, and report [`PingEvent::PathWorks`] or
    /// [`PingEvent::DialRefused`].
    Dial,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PingEvent {
    /// The TCP handshake for [`PingOrder::Connect`] succeeded. `Connected` or `ConnectFailed`
    /// follows.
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
    /// The endpoint's current ping connection has ended.
    Closed,
}

/// How this node judges the certificate of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Certificate {
    Valid,
    /// The certificate is acceptable, except that it is outside its validity period. This node's
    /// clock may be the cause.
    Expired,
    /// The endpoint is not an apiserver of this cluster.
    Rejected,
}

/// An order for `GET /readyz`, or for a connection for pings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeRequest {
    pub endpoint: Endpoint,
    /// The name that the certificate must cover; [`None`] for the cluster-wide TLS server name.
    pub server_name: Option<String>,
    pub is_load_balancer: bool,
    pub limits: ProbeLimits,
}

/// Timeouts for the phases of a probe. A later answer does not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeLimits {
    /// From the first SYN to the established connection.
    pub dial: Duration,
    /// From the established TCP connection to the end of the TLS handshake.
    pub handshake: Duration,
    /// From sending the request to receiving the response headers.
    pub answer: Duration,
    /// The connection of an earlier probe serves instead of a new one until it is this old.
    pub reuse: Duration,
}

impl ProbeLimits {
    /// The timeouts of probes. The answer gets 5 s, because `/readyz` runs two etcd checks that can
    /// take 2 s each.
    pub(crate) const OF_PROBES: ProbeLimits = ProbeLimits {
        dial: super::policy::DIAL_TIMEOUT,
        handshake: Duration::from_secs(3),
        answer: Duration::from_secs(5),
        reuse: Duration::ZERO,
    };
    /// For the frequent probes of a node's own apiserver. A handshake costs it several times as much as
    /// the answer. In return, the node hears up to five seconds later if only new connections fail.
    pub(super) const OF_OWN_PROBES: ProbeLimits = ProbeLimits {
        reuse: Duration::from_secs(5),
        ..ProbeLimits::OF_PROBES
    };
    /// The timeouts for opening a ping connection.
    pub(super) const OF_PINGS: ProbeLimits = ProbeLimits {
        handshake: super::policy::CLIENT_HANDSHAKE_TIMEOUT,
        ..ProbeLimits::OF_PROBES
    };

    /// The same timeout for each phase.
    pub fn of(each: Duration) -> ProbeLimits {
        ProbeLimits {
            dial: each,
            handshake: each,
            answer: each,
            reuse: Duration::ZERO,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeResult {
    pub endpoint: Endpoint,
    pub sent: Moment,
    pub outcome: ProbeOutcome,
    /// One of the failed checks that `/readyz` lists. The etcd checks take priority, then
    /// `shutdown`.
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

/// How a probe ended, or why a ping connection could not be opened.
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
    /// The server refused, reset or closed the connection before the end of the TLS handshake.
    Refused,
    /// The server sent a TLS alert, or a message that the TLS library rejects; the text says which.
    HandshakeFailed(String),
    /// The server reset or closed the connection after the TLS handshake, without an answer.
    Closed,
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
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResetOrder {
    Evict(Eviction),
    Rebalance(RebalanceOrder),
}

/// Resets one idle HTTP/2 connection that has a [`RebalanceCause`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RebalanceOrder {
    /// A connection is idle if its client has its response, and has sent nothing for this long.
    /// If this is zero, each connection counts as idle.
    pub pause: Duration,
    /// Younger connections stay.
    pub min_age: Duration,
    pub preferred: Vec<Endpoint>,
    /// Set if all connections must leave the endpoint.
    pub detour: Option<RebalanceCause>,
}

/// Why a working connection is rebalanced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RebalanceCause {
    LoadBalancer,
    LastResort,
    /// The upstream has been [left out](LeftOut).
    Excluded,
    NotPreferred,
    /// The upstream is preferred. So is this one, which was unavailable when the connection was
    /// opened.
    WasUnavailable(Endpoint),
}

/// The outcome of a [`ResetOrder`], as the proxy reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResetResult {
    pub endpoint: Endpoint,
    pub reason: ResetReason,
    /// Set if a connection was rebalanced.
    pub cause: Option<RebalanceCause>,
    pub reset: u32,
    /// The number of connections to the endpoint that the proxy left open. For a
    /// [`RebalanceOrder`], only those that are still to be rebalanced are counted.
    pub spared: u32,
}

/// Why a configured or discovered address was rejected as an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeftOut {
    OwnListener,
    NotAllowed,
    TooMany,
}

/// Why a node evicts from no endpoint at all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hold {
    Setting,
    Pause,
}

/// Why a node does not evict the clients of a slow apiserver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StayReason {
    /// No other apiserver is ready and on time.
    NoTarget,
    /// This node has lately left slow apiservers twice.
    MovedTwice,
    NoRoom,
    NoFigures,
}

/// A change of state that the agent writes to its log, once, when the change happens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    EndpointAdded {
        endpoint: Endpoint,
        source: Source,
    },
    /// The endpoint is no longer configured or discovered, and its last connection has ended.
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
    /// A changed state has lasted for a second. `from` is the previous state that did.
    HealthSettled {
        endpoint: Endpoint,
        from: HealthState,
        to: HealthState,
        reason: String,
        /// The endpoint is a load balancer whose silence may be only that of an apiserver behind it.
        is_excused: bool,
    },
    /// The endpoint has not been ready for longer than a restart takes.
    FaultLasts {
        endpoint: Endpoint,
        reason: String,
    },
    /// The set of preferred upstreams changed.
    PreferredChanged {
        /// Empty if no endpoint is eligible.
        endpoints: Vec<Endpoint>,
        /// The rank that all of `endpoints` share.
        score: Option<Score>,
    },
    EvictionBegan {
        endpoint: Endpoint,
        reason: ResetReason,
        /// How many connections the proxy has to the endpoint, including those that will not be
        /// reset.
        connections: u32,
        /// Set if nothing is reset.
        held_by: Option<Hold>,
    },
    /// The clients of a slow apiserver are not evicted. This occurs once for each fault.
    ClientsStay {
        endpoint: Endpoint,
        reason: StayReason,
        connections: u32,
    },
    ConnectionsReset(ResetResult),
    /// So many more clients use the load balancer, although apiservers are known.
    FellBack {
        connections: u32,
    },
    /// All endpoints are down, for these reasons.
    OutageBegan(Vec<(Endpoint, String)>),
    /// An endpoint answers again after an outage of this length.
    OutageEnded(Duration),
}

/// The agent's request to the root service to fail pods over: which apiservers they must avoid, and
/// which to use instead. All addresses are backends of the Service `kubernetes`.
///
/// This is a desired state rather than a command, so it survives a lost message or a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PodOrders {
    /// New connections must avoid these apiservers. Empty while all are healthy.
    pub avoided: BTreeSet<Endpoint>,
    /// The apiservers to which the root service should send pods' new connections instead. Empty if
    /// this node can reach none.
    pub targets: BTreeSet<Endpoint>,
    /// The apiservers whose existing connections must be reset. Only connections that have been
    /// silent for the given time are affected.
    pub evicted: BTreeMap<Endpoint, Duration>,
    /// If true, the root service neither diverts nor resets the connections of `hostNetwork` pods.
    pub skips_host_network: bool,
}
