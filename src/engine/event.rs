//! The engine's interface as plain data: events go in, effects come out.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

pub use super::endpoint::HealthState;
pub use super::outcome::{ProbeOutcome, UpstreamEvent};
pub use super::pods::{PodConnections, PodOrders, PodUsage};
pub use super::probing::{ProbeLimits, ProbeRequest};
pub use super::reset::{ResetCondition, ResetOrder, ResetReason, ResetResult, ResetScope};
use super::selection::Score;
use super::{Endpoint, EndpointTag, HealthReason, Moment, NodeId, RemovalReason, Routing, Source};

/// One thing that happened.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// The deadline that [`Engine::next_deadline`](super::Engine::next_deadline) gave has come.
    Wake,
    /// All addresses at which this agent's own proxy listens. Replaces the previous set. This event
    /// must precede any event that names such an address as an endpoint. For a wildcard listener,
    /// only the addresses that such events name are needed.
    OwnListeners(BTreeSet<Endpoint>),
    /// This node's name, if it was unknown when the engine was created. Must precede all events
    /// from gossip.
    NodeNamed(String),
    /// All endpoints that the configuration names, with DNS names resolved. Replaces the previous
    /// list.
    Configured(Vec<Configured>),
    /// The content of the peer cache at the start. Must precede all events from gossip: the engine
    /// asks for the cache to be written as soon as it has verified an endpoint.
    Cached {
        /// Endpoints that an earlier run verified. Their age is relative to this agent's start.
        endpoints: Vec<CachedEndpoint>,
        /// The cluster size that the earlier run saw last; 0 if unknown.
        cluster_size: u32,
    },
    /// The previous agent has handed over established connections. Must follow the first
    /// [`Event::Configured`] and [`Event::AllowedNetworks`].
    Inherited {
        /// The endpoints of these connections.
        endpoints: BTreeSet<Endpoint>,
        /// The entries of the previous agent's configuration.
        configured: Vec<Configured>,
    },
    /// Number of nodes that gossip counts as live, including this one. 1 means that this node is
    /// isolated.
    ClusterSize(u32),
    /// The new or changed record of another core member.
    Record(MemberRecord),
    /// The record of this core member has expired.
    RecordExpired(NodeId),
    /// This node is gone. The endpoints that only this node
    /// named get no new connections; established connections remain. The last verified endpoint
    /// remains in use.
    NodeRemoved {
        node: NodeId,
    },
    /// Whether a redirect is configured. None is until this event.
    Redirect(bool),
    /// Whether a redirect is active and past its hold-down, so that no new client takes the load
    /// balancer's own path. It is not until this event.
    RedirectSettled(bool),
    /// Whether the setting `steer-pods` is given. It is not until this event.
    SteerPods(bool),
    /// The root service's answer to [`Effect::UpdatePodOrders`]. Replaces the previous answer.
    PodConnections(PodConnections),
    /// The core members that other core members no longer hear. Replaces the previous set.
    AbsentMembers(BTreeSet<NodeId>),
    /// What other nodes observe of the health of endpoints. Replaces the previous set.
    FailingElsewhere {
        /// Endpoints that at least [`MIN_REPORTING_NODES`](super::policy::MIN_REPORTING_NODES)
        /// other live nodes find suspect or down.
        failing: BTreeSet<EndpointTag>,
    },
    /// The median round trips of other nodes. Replaces the previous medians. They are used until
    /// this node has enough samples of its own.
    Priors(BTreeMap<EndpointTag, Duration>),
    /// This node's own established connections, by endpoint. Replaces the previous numbers.
    Connections(BTreeMap<Endpoint, u32>),
    ProbeFinished(ProbeResult),
    /// The proxy has observed something about an upstream.
    Traffic {
        endpoint: Endpoint,
        event: UpstreamEvent,
    },
    /// The proxy has carried out an [`Effect::Reset`].
    ResetFinished(ResetResult),
    /// The number of clients in the wait queue has changed.
    ClientsWaiting(u32),
    /// The CA that probes trust has changed. For each endpoint that has shown a certificate: how
    /// the new CA judges that certificate.
    TrustChanged(BTreeMap<Endpoint, Reverification>),
    /// Networks in which endpoints from gossip, the cache and the Service must be; empty allows all.
    /// Must precede the events that name endpoints. After a change, [`Event::Configured`] must follow.
    AllowedNetworks(Vec<IpNet>),
}

/// An endpoint that the configuration names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Configured {
    pub endpoint: Endpoint,
    /// [`Source::Local`], [`Source::Static`], [`Source::Service`] or [`Source::LoadBalancer`].
    pub source: Source,
    /// The configuration has a DNS name, so there may be a load balancer behind the address.
    pub by_name: bool,
    /// The name that the certificate must cover, if it is not the cluster's usual name.
    pub server_name: Option<String>,
}

/// A verified endpoint as the peer cache stores it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CachedEndpoint {
    pub endpoint: Endpoint,
    /// The node whose record named the endpoint.
    pub node: Option<NodeId>,
    /// Time since the last verification: up to the agent's start in [`Event::Cached`], up to now in
    /// [`Effect::SaveEndpoints`].
    pub age: Duration,
}

/// The parts of a core member's record that the engine needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberRecord {
    /// The node that signed the record.
    pub node: NodeId,
    pub name: String,
    /// Start counter of the node's gossip. A record of a higher generation is newer, whatever its
    /// version is.
    pub generation: u64,
    /// Counter of the record's changes within a generation.
    pub version: u64,
    pub role: Role,
    pub agent: AgentState,
    /// The state of the node's own apiserver; [`None`] for a worker, and before the node's first
    /// probe.
    pub apiserver: Option<ApiserverState>,
    /// Addresses at which other nodes reach the node's apiserver, without those that a record may
    /// not name.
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

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AgentState {
    Running,
    /// About to stop. This says nothing about the node's apiserver.
    Leaving,
}

/// The state of a control-plane node's apiserver, as that node claims in its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ApiserverState {
    Ready,
    /// The apiserver answers that it is not ready, for example because it is about to stop.
    NotReady,
    /// The apiserver is not ready, and has named a failed check of etcd.
    WithoutEtcd,
    /// The apiserver's TLS handshakes time out, or they are slow and it is not ready.
    Unresponsive,
    Down,
    /// The apiserver answers 401 or 403. Without this state, its node would have nothing to announce
    /// when an apiserver that starts goes from 403 to 200.
    ReadinessUnknown,
}

impl ApiserverState {
    pub(super) fn is_failing(self) -> bool {
        matches!(self, Self::NotReady | Self::Down) || self.is_sick()
    }

    /// Whether nodes leave an apiserver in this state.
    pub(super) fn is_sick(self) -> bool {
        matches!(self, Self::WithoutEtcd | Self::Unresponsive)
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

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeResult {
    /// The `id` of the [`ProbeRequest`].
    pub id: u64,
    pub endpoint: Endpoint,
    pub sent: Moment,
    /// Whether the probe used a new connection.
    pub fresh: bool,
    /// One round trip: of the TCP handshake on a fresh connection, from request to answer on a kept
    /// connection.
    pub rtt: Option<Duration>,
    /// Duration of the TLS handshake from the ClientHello on; [`None`] on a kept connection, or if
    /// the handshake did not complete.
    pub handshake: Option<Duration>,
    /// Size of the ClientHello; 0 on a kept connection.
    pub hello_bytes: u32,
    pub outcome: ProbeOutcome,
    /// The answer names a failed check of etcd, and the apiserver is not shutting down.
    pub has_lost_etcd: bool,
}

impl ProbeResult {
    /// How long the apiserver's process took to react: to the ClientHello, or to the request on a kept
    /// connection.
    pub(crate) fn first_reaction(&self) -> Option<Duration> {
        if self.fresh { self.handshake } else { self.rtt }
    }
}

/// How a new CA judges the last certificate of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reverification {
    /// The CA signed the certificate, which covers the expected name.
    Verified,
    /// The CA did not sign the certificate, or the certificate does not cover the expected name;
    /// the text gives the error.
    Rejected(String),
    /// The certificate could be neither verified nor rejected.
    Unverified,
}

/// One thing that the driver must do.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Send a probe and return its result as [`Event::ProbeFinished`].
    Probe(ProbeRequest),
    /// Publish this routing to the proxy, in place of the previous routing.
    UpdateRouting(Routing),
    /// Pass this order to the proxy, which answers with [`Event::ResetFinished`].
    Reset(ResetOrder),
    /// Pass this to the root service, in place of the previous orders.
    UpdatePodOrders(PodOrders),
    /// An endpoint answers: release the waiting clients.
    ReleaseClients,
    /// Pass this to gossip, in place of what was published before.
    Publish(LocalHealth),
    /// Write these endpoints to the peer cache for the next start.
    SaveEndpoints {
        /// All endpoints to keep. Their age is relative to now.
        endpoints: Vec<CachedEndpoint>,
        cluster_size: u32,
    },
    /// The endpoint is no longer known: drop its counters and kept connections.
    ForgetEndpoint(Endpoint),
    /// Write this to the log. A notice has no other effect.
    Notice(Notice),
}

/// What this node tells the cluster about the health of apiservers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalHealth {
    /// The state of this node's own apiserver; [`None`] on workers, and before the first probe.
    pub apiserver: Option<ApiserverState>,
    /// The nearest endpoint first, and those that are `down` last.
    pub observations: Vec<Observation>,
}

/// A change that is logged once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    EndpointAdded {
        endpoint: Endpoint,
        source: Source,
    },
    EndpointRemoved {
        endpoint: Endpoint,
        reason: RemovalReason,
    },
    HealthChanged {
        endpoint: Endpoint,
        from: HealthState,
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
    /// The proxy has reset connections, or has spared all that an order concerned.
    ConnectionsReset(ResetResult),
    /// The connections to a sick apiserver stay, because another apiserver fell sick before. The
    /// wait can still become shorter or longer.
    ResetPostponed {
        endpoint: Endpoint,
        wait: Duration,
    },
    /// No endpoint can serve clients any more. The list has all known endpoints.
    OutageBegan(Vec<(Endpoint, HealthReason)>),
    /// An endpoint answers again after an outage of this length.
    OutageEnded(Duration),
    /// The validity period of an endpoint's certificate has ended or not begun.
    CertificateExpired(Endpoint),
    /// A record or the Service names an endpoint outside the allowed networks.
    EndpointNotAllowed(Endpoint),
    /// A record names this endpoint, and no known endpoint can give way yet. Not repeated while
    /// other endpoints wait for room.
    NoRoom(Endpoint),
    /// An endpoint was ignored because it is this agent's own listener.
    OwnListenerIgnored {
        endpoint: Endpoint,
        source: Source,
    },
}
