//! The policy engine: decides which endpoints are healthy, which ones new connections use, when to probe, and what to reset.
//!
//! It is a pure state machine. The driver passes in what happened ([`Event`]) and when ([`Moment`]), and carries out the [`Effect`]s that
//! the engine returns. The engine has no clock, no sockets, no tasks and no source of randomness: jitter is a hash of a seed, and maps
//! iterate in the order of their keys. The same events therefore always give the same effects. A log of a production agent can be
//! replayed as a test, and simulations test the policy that ships.
//!
//! The alternative is to spread the policy over the tasks that probe, dial and gossip. These would have different views of the same
//! endpoint, and only running them would show what the policy is.
//!
//! [`policy`] has all numbers. [`known_endpoint`] is what the engine knows about one endpoint, [`cluster`] what it knows about the other
//! nodes, and [`rules`] what follows from both.
//!
//! Guarantees:
//! - Nothing is queued inside: [`Engine::next_deadline`] says when the engine needs to be called again.
//! - The last verified endpoint stays in use, even if it does not answer or no source names it any more.
//! - Only this node's own probes can make an endpoint `down`.

use std::collections::BTreeMap;
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

mod cluster;
pub mod endpoint;
pub mod event;
mod known_endpoint;
pub mod liveness;
pub mod policy;
mod probing;
mod rules;
pub mod selection;
#[cfg(test)]
mod tests;
pub mod time;

pub use endpoint::{Endpoint, EndpointTag, NodeId, Source};
pub use event::{Effect, Event};
pub use selection::{Band, Routing, Upstream, band};
pub use time::Moment;

use cluster::Cluster;
use event::HealthState;
use known_endpoint::KnownEndpoint;
use rules::{OwnListeners, Published};

/// What the engine needs to know about its own node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EngineSettings {
    /// The node's name.
    pub name: String,
    /// The addresses at which other nodes reach its apiserver; empty on workers.
    pub advertised: Vec<Endpoint>,
    /// Whether gossip and the peer cache can name endpoints.
    pub has_gossip: bool,
    /// Seed for the jitter. It must differ between nodes, so that they do not probe in step.
    pub seed: u64,
}

/// The policy engine of one agent.
#[derive(Debug)]
pub struct Engine {
    settings: EngineSettings,
    /// The time of the last event.
    now: Moment,
    cluster: Cluster,
    endpoints: BTreeMap<Endpoint, KnownEndpoint>,
    own_listeners: OwnListeners,
    /// Connections of all nodes by endpoint; [`None`] if gossip is off.
    cluster_connections: Option<BTreeMap<EndpointTag, u32>>,
    /// Networks in which discovered endpoints must be; empty allows all.
    allowed_networks: Vec<IpNet>,
    /// Number of clients in the wait queue.
    waiting_clients: u32,
    /// When an upstream last failed a client. That client may still wait at an upstream, and is then not in the wait queue.
    client_unanswered_at: Option<Moment>,
    /// An endpoint has answered since the waiting clients were last released.
    has_new_answer: bool,
    /// Since when no endpoint can serve clients.
    outage_began: Option<Moment>,
    last_probe_id: u64,
    routing: Routing,
    /// Something that the ranking depends on has changed.
    needs_ranking: bool,
    ranked_at: Moment,
    published: Published,
}

/// An endpoint as `/status` and `prismesh explain` show it.
#[derive(Clone, Debug, PartialEq)]
pub struct Explanation {
    /// Its address.
    pub endpoint: Endpoint,
    /// Its health state.
    pub state: HealthState,
    /// The main evidence for that state.
    pub reason: String,
    /// Whether the kernel has no route to it or forbids connections. That changes its state only while others can be reached.
    pub unreachable: bool,
    /// Why it is known.
    pub sources: Vec<Source>,
    /// The estimated round trip.
    pub rtt: Option<Duration>,
    /// Connections of all nodes; [`None`] if gossip is off.
    pub cluster_connections: Option<u32>,
    /// This node's own connections.
    pub connections: u32,
    /// Whether it may receive new connections.
    pub eligible: bool,
    /// Whether it is in the best group of the routing.
    pub best: bool,
    /// Why it has this state and rank, in one sentence each.
    pub reasons: Vec<String>,
}

impl Engine {
    /// An engine that knows no endpoint yet.
    pub fn new(settings: EngineSettings) -> Engine {
        Engine {
            cluster: Cluster::new(NodeId::of(&settings.name)),
            settings,
            now: Moment::START,
            endpoints: BTreeMap::new(),
            own_listeners: OwnListeners::default(),
            cluster_connections: None,
            allowed_networks: Vec::new(),
            waiting_clients: 0,
            client_unanswered_at: None,
            has_new_answer: false,
            outage_began: None,
            last_probe_id: 0,
            routing: Routing::default(),
            needs_ranking: false,
            ranked_at: Moment::START,
            published: Published::default(),
        }
    }

    /// Handles one event, and returns what the driver must do, in order. If `now` is earlier than at the last event, that event's time
    /// is used.
    pub fn handle(&mut self, now: Moment, event: Event) -> Vec<Effect> {
        self.now = self.now.max(now);
        self.cluster.expire_sizes(self.now);
        let mut effects = Vec::new();
        match event {
            Event::Wake => {}
            Event::OwnListeners(addresses) => self.set_own_listeners(addresses, &mut effects),
            Event::NodeNamed(name) => {
                self.cluster.rename_this_node(NodeId::of(&name));
                self.settings.name = name;
            }
            Event::Configured(all) => self.set_configuration(&all, &mut effects),
            Event::Cached { endpoints, cluster_size } => self.load_cache(&endpoints, cluster_size, &mut effects),
            Event::ClusterSize(nodes) => self.cluster.set_live(self.now, nodes),
            Event::Record(record) => self.handle_record(record, &mut effects),
            Event::RecordExpired(node) => self.expire_record(node),
            Event::NodeRemoved { node } => self.remove_node(node),
            Event::FailingElsewhere { failing } => self.set_failing_elsewhere(failing),
            Event::Priors(priors) => self.set_priors(priors),
            Event::ClusterConnections(connections) => {
                self.cluster_connections = Some(connections);
                self.needs_ranking = true;
            }
            Event::Connections(open) => {
                for known in self.endpoints.values_mut() {
                    known.connections = open.get(&known.endpoint).copied().unwrap_or(0);
                }
                self.needs_ranking |= self.cluster_connections.is_none();
            }
            Event::ProbeFinished(probe) => self.handle_probe_result(&probe),
            Event::Traffic { endpoint, event } => self.handle_upstream_event(endpoint, &event),
            Event::ClientsWaiting(clients) => self.waiting_clients = clients,
            Event::TrustChanged(certificates) => self.handle_trust_change(&certificates, &mut effects),
            Event::AllowedNetworks(networks) => self.set_allowed_networks(networks, &mut effects),
        }
        self.reconcile(&mut effects);
        self.assert_invariants();
        effects
    }

    /// When [`Engine::handle`] must be called with [`Event::Wake`], unless another event comes first.
    pub fn next_deadline(&self) -> Option<Moment> {
        let per_endpoint = self.endpoints.values().flat_map(|known| {
            let reset = known.reset_due().filter(|due| *due > self.now);
            let deferral = known.is_deferred.then(|| Moment::START + policy::LOAD_BALANCER_START_DELAY);
            [Some(known.schedule.due()), reset, known.health.suspicion_expiry(), deferral]
        });
        let others = [self.slow_start_step_due(), self.published.next_due()];
        per_endpoint.chain(others).flatten().chain(self.termination_deadlines()).min()
    }

    /// What the engine knows about its own node.
    pub fn settings(&self) -> &EngineSettings {
        &self.settings
    }

    /// The current routing.
    pub fn routing(&self) -> &Routing {
        &self.routing
    }

    /// The largest number of live nodes within [`policy::SIZE_WINDOW`], including this one.
    pub fn cluster_size(&self) -> u32 {
        self.cluster.size()
    }

    /// The current interval for this node's periodic probes of one endpoint, without jitter.
    pub fn probe_interval(&self) -> Duration {
        probing::periodic_interval(self.cluster.size())
    }

    /// All known endpoints: first the eligible ones by rank, then the others. Ages are relative to `now`, because the last event may
    /// have been long ago.
    pub fn explain(&self, now: Moment) -> Vec<Explanation> {
        let now = now.max(self.now);
        let (routing, scores) = selection::rank(&self.candidates());
        let ranked = routing.upstreams.iter().zip(&scores).filter_map(|(upstream, score)| {
            let mut explanation = self.explain_one(self.endpoints.get(&upstream.endpoint)?, now);
            explanation.best = upstream.group == 0;
            explanation.reasons.insert(0, score.explain());
            Some(explanation)
        });
        let others = self.endpoints.values().filter(|known| !known.is_eligible());
        ranked.chain(others.map(|known| self.explain_one(known, now))).collect()
    }

    fn explain_one(&self, known: &KnownEndpoint, now: Moment) -> Explanation {
        Explanation {
            endpoint: known.endpoint,
            state: known.health.state(),
            reason: known.reason(),
            unreachable: known.reachability.unreachable_since().is_some(),
            sources: known.sources(),
            rtt: known.latency.estimate(),
            cluster_connections: self.cluster_connections.as_ref().map(|_| self.known_connections(known)),
            connections: known.connections,
            eligible: known.is_eligible(),
            best: false,
            reasons: known.explain(now),
        }
    }

    /// The connections of the whole cluster to an endpoint if gossip reports them, else this node's own.
    fn known_connections(&self, known: &KnownEndpoint) -> u32 {
        let reported = self.cluster_connections.as_ref().and_then(|reported| reported.get(&self.public_tag(known)));
        reported.copied().unwrap_or(known.connections)
    }

    /// The tag by which other nodes know an endpoint. They reach this node's own apiserver at an advertised address, and not at the one
    /// that this node uses.
    fn public_tag(&self, known: &KnownEndpoint) -> EndpointTag {
        match self.settings.advertised.first() {
            Some(advertised) if known.is_local() => advertised.tag(),
            _ => known.tag,
        }
    }

    fn candidates(&self) -> Vec<selection::Candidate> {
        let eligible = self.endpoints.values().filter(|known| known.is_eligible());
        eligible.map(|known| known.candidate(self.now, self.known_connections(known))).collect()
    }

    fn assert_invariants(&self) {
        let remaining = self.endpoints.values().filter(|known| known.terminating_since.is_none()).count();
        let configured = self.endpoints.values().filter(|known| !known.is_discovered()).count();
        debug_assert!(remaining <= policy::MAX_ENDPOINTS + configured, "the number of endpoints is bounded");
        debug_assert!(
            self.routing.upstreams.iter().all(|upstream| self.endpoints.contains_key(&upstream.endpoint)),
            "the routing contains only known endpoints"
        );
        debug_assert!(
            self.endpoints.values().all(|known| known.health.state() == known.logged_state),
            "every change of a health state was reported"
        );
    }
}

/// Mixes several numbers into one (the finaliser of `splitmix64`, by Steele, Lea and Flood, 2014).
fn hash(parts: &[u64]) -> u64 {
    parts.iter().fold(0x9e37_79b9_7f4a_7c15, |state, part| {
        let mut mixed = (state ^ part).wrapping_add(0x9e37_79b9_7f4a_7c15);
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    })
}

/// Maps a hash to a number from 0 (inclusive) to 1 (exclusive).
fn share(hash: u64) -> f64 {
    (hash >> 11) as f64 / (1_u64 << 53) as f64
}
