//! The policy engine: decides which endpoints are healthy, which ones new connections use, when to
//! probe, and what to reset.
//!
//! It is a pure state machine. The driver passes in what happened ([`Event`]) and when
//! ([`Moment`]), and carries out the [`Effect`]s that the engine returns. The engine has no clock,
//! no sockets, no tasks and no source of randomness: jitter is a hash of a seed, and maps iterate
//! in the order of their keys. The same events therefore always give the same effects. A seed
//! repeats a simulation, and simulations test the policy that ships.
//!
//! The alternative is to spread the policy over the tasks that probe, dial and gossip. These would
//! have different views of the same endpoint, and only running them would show what the policy is.
//!
//! [`policy`] has all numbers. [`known_endpoint`] is what the engine knows about one endpoint,
//! [`cluster`] what it knows about the other nodes, and [`rules`] what follows from both.
//! [`explain`] puts the state into words.
//!
//! Guarantees:
//! - Nothing is queued inside: [`Engine::next_deadline`] says when the engine needs to be called
//!   again.
//! - The last verified endpoint stays in use, even if it does not answer or no source names it any
//!   more.
//! - Only this node's own probes can make an endpoint `down`.

use std::collections::BTreeMap;
use std::time::Duration;

use ipnet::IpNet;

mod cluster;
pub(crate) mod endpoint;
pub(crate) mod event;
pub(crate) mod explain;
mod jitter;
mod known_endpoint;
pub(crate) mod liveness;
mod outcome;
pub(crate) mod ownership;
pub(crate) mod pods;
pub(crate) mod policy;
mod probing;
mod reason;
pub(crate) mod redirect;
mod reset;
mod rules;
pub(crate) mod selection;
pub(crate) mod sweep;
#[cfg(test)]
mod tests;
pub(crate) mod time;
pub(crate) mod verdict;

pub use endpoint::{Endpoint, EndpointTag, NodeId, Source};
pub use event::{Effect, Event};
pub(crate) use explain::Explanation;
pub(crate) use reason::{HealthReason, RemovalReason};
pub use selection::{Routing, Upstream, band};
pub(crate) use time::Beat;
pub use time::Moment;

use cluster::Cluster;
use known_endpoint::{KnownEndpoint, Life};
use pods::PodOrders;
use rules::{LeftOut, Moves, OwnListeners, Published, Turn};

/// What the engine needs to know about its own node.
#[derive(Clone, Debug)]
pub struct EngineSettings {
    pub name: String,
    /// The addresses at which other nodes reach this node's apiserver; empty on workers.
    pub advertised: Vec<Endpoint>,
    /// Whether gossip and the peer cache can name endpoints.
    pub has_gossip: bool,
    /// Seed for the jitter. It must differ between nodes, so that they do not probe in step.
    pub seed: u64,
    /// Periodic probes are sent at its beats.
    pub(crate) beat: Beat,
}

/// The policy engine of one agent.
#[derive(Debug)]
pub struct Engine {
    settings: EngineSettings,
    /// The time of the last event.
    now: Moment,
    cluster: Cluster,
    endpoints: BTreeMap<Endpoint, KnownEndpoint>,
    left_out: LeftOut,
    own_listeners: OwnListeners,
    /// Networks in which discovered and listed endpoints must be; empty allows all.
    allowed_networks: Vec<IpNet>,
    /// Own probes find no listed or configured endpoint ready, so unlisted endpoints may be used.
    needs_unlisted: bool,
    /// See [`Event::RedirectSettled`].
    is_redirect_settled: bool,
    /// See [`Event::SteerPods`].
    steers_pods: bool,
    pod_orders: PodOrders,
    /// Number of clients in the wait queue.
    waiting_clients: u32,
    /// When an upstream last failed a client. That client may still wait at an upstream, and is
    /// then not in the wait queue.
    client_unanswered_at: Option<Moment>,
    /// When a dial of a probe or a client last connected, to any endpoint.
    last_connected: Option<Moment>,
    /// An endpoint has answered since the waiting clients were last released.
    has_new_answer: bool,
    /// Since when no endpoint can serve clients.
    outage_began: Option<Moment>,
    last_probe_id: u64,
    routing: Routing,
    published: Published,
    moves: Moves,
    turn: Option<Turn>,
    /// The effects of the current event. Empty between two calls of [`Engine::handle`].
    effects: Vec<Effect>,
}

impl Engine {
    /// An engine that knows no endpoint yet.
    pub fn new(settings: EngineSettings) -> Engine {
        Engine {
            cluster: Cluster::new(NodeId::of(&settings.name)),
            settings,
            now: Moment::START,
            endpoints: BTreeMap::new(),
            left_out: LeftOut::default(),
            own_listeners: OwnListeners::default(),
            allowed_networks: Vec::new(),
            needs_unlisted: false,
            is_redirect_settled: false,
            steers_pods: false,
            pod_orders: PodOrders::default(),
            waiting_clients: 0,
            client_unanswered_at: None,
            last_connected: None,
            has_new_answer: false,
            outage_began: None,
            last_probe_id: 0,
            routing: Routing::default(),
            published: Published::default(),
            moves: Moves::default(),
            turn: None,
            effects: Vec::new(),
        }
    }

    /// Handles one event, and returns what the driver must do, in order. If `now` is earlier than
    /// at the last event, that event's time is used.
    pub fn handle(&mut self, now: Moment, event: Event) -> Vec<Effect> {
        self.now = self.now.max(now);
        self.cluster.expire_sizes(self.now);
        let was_size_unknown = self.cluster.is_size_unknown();
        // These are frequent, and can change the ranking only by a health state.
        let is_routine = matches!(
            event,
            Event::Wake
                | Event::Traffic {
                    event: event::UpstreamEvent::Answered { .. }
                        | event::UpstreamEvent::ClientWaits
                        | event::UpstreamEvent::DialLost,
                    ..
                }
        );
        match event {
            Event::Wake => {}
            Event::OwnListeners(addresses) => self.set_own_listeners(addresses),
            Event::NodeNamed(name) => self.cluster.this_node = NodeId::of(&name),
            Event::Configured(all) => self.set_configuration(&all),
            Event::Cached {
                endpoints,
                cluster_size,
            } => self.load_cache(&endpoints, cluster_size),
            Event::Inherited {
                endpoints,
                configured,
            } => self.inherit(endpoints, &configured),
            Event::ClusterSize(nodes) => self.cluster.set_live(self.now, nodes),
            Event::Record(record) => self.handle_record(record),
            Event::RecordExpired(node) => self.expire_record(node),
            Event::NodeRemoved { node } => self.remove_node(node),
            Event::Redirect(is_on) => self.moves.has_redirect = is_on,
            Event::RedirectSettled(is_settled) => self.is_redirect_settled = is_settled,
            Event::SteerPods(is_on) => {
                self.steers_pods = is_on;
                self.set_pod_connections(&BTreeMap::new());
            }
            Event::PodConnections(report) => self.set_pod_connections(&report),
            Event::AbsentMembers(nodes) => self.set_absent_members(nodes),
            Event::FailingElsewhere { failing } => self.set_failing_elsewhere(failing),
            Event::Priors(priors) => self.set_priors(priors),
            Event::Connections(open) => {
                for known in self.endpoints.values_mut() {
                    known.connections = open.get(&known.endpoint).copied().unwrap_or(0);
                }
            }
            Event::ProbeFinished(probe) => self.handle_probe_result(&probe),
            Event::Traffic { endpoint, event } => self.handle_upstream_event(endpoint, event),
            Event::ResetFinished(result) => {
                self.record_sign_of_life(result);
                self.record_reset(result);
            }
            Event::ClientsWaiting(clients) => self.waiting_clients = clients,
            Event::TrustChanged(certificates) => self.handle_trust_change(&certificates),
            Event::AllowedNetworks(networks) => self.set_allowed_networks(networks),
        }
        if was_size_unknown && !self.cluster.is_size_unknown() {
            self.probe_all_within_interval();
        }
        self.reconcile(is_routine);
        self.assert_invariants();
        std::mem::take(&mut self.effects)
    }

    /// When [`Engine::handle`] must be called with [`Event::Wake`], unless another event comes
    /// first.
    pub fn next_deadline(&self) -> Option<Moment> {
        let per_endpoint = self.endpoints.values().flat_map(|known| {
            let life_change = match known.life {
                Life::Deferred => Some(Moment::START + policy::LOAD_BALANCER_START_DELAY),
                Life::Terminating { since, .. } if known.connections == 0 => {
                    Some(since + policy::TERMINATION_GRACE)
                }
                _ => None,
            };
            [
                Some(known.next_probe()),
                life_change,
                known.next_fault_step(),
                known.health.suspicion_expiry(),
            ]
        });
        per_endpoint
            .chain([
                self.published.next_due,
                self.moves.next_deadline(),
                self.next_pod_step(),
            ])
            .flatten()
            .min()
    }

    pub fn routing(&self) -> &Routing {
        &self.routing
    }

    /// The largest number of live nodes within [`policy::SIZE_WINDOW`], including this one.
    pub fn cluster_size(&self) -> u32 {
        self.cluster.counted_size()
    }

    /// The current interval for this node's periodic probes of one endpoint, without jitter.
    pub fn probe_interval(&self) -> Duration {
        probing::periodic_interval(self.cluster.size())
    }

    /// Panics if the endpoint is not known. An address from an event must be checked first.
    fn known(&mut self, endpoint: Endpoint) -> &mut KnownEndpoint {
        self.endpoints
            .get_mut(&endpoint)
            .expect("the endpoint is known")
    }

    /// The addresses of the endpoints that match, for loops that change the engine.
    fn select(&self, matches: impl Fn(&KnownEndpoint) -> bool) -> Vec<Endpoint> {
        self.endpoints
            .values()
            .filter(|known| matches(known))
            .map(|known| known.endpoint)
            .collect()
    }

    fn log(&mut self, notice: event::Notice) {
        self.effects.push(Effect::Notice(notice));
    }

    /// The tag by which other nodes know an endpoint. They reach this node's own apiserver at an
    /// advertised address, and not at the address that this node uses.
    fn public_tag(&self, known: &KnownEndpoint) -> EndpointTag {
        match self.settings.advertised.first() {
            Some(advertised) if known.is_local() => advertised.tag(),
            _ => known.tag,
        }
    }

    fn candidates(&self) -> Vec<selection::Candidate> {
        let eligible = self.endpoints.values().filter(|known| known.is_eligible());
        eligible.map(KnownEndpoint::candidate).collect()
    }

    fn assert_invariants(&self) {
        let remaining = self
            .endpoints
            .values()
            .filter(|known| !known.is_terminating())
            .count();
        let configured = self
            .endpoints
            .values()
            .filter(|known| !known.is_discovered())
            .count();
        debug_assert!(
            remaining <= policy::MAX_ENDPOINTS + configured,
            "the number of endpoints is bounded"
        );
        debug_assert!(
            self.routing
                .upstreams
                .iter()
                .all(|upstream| self.endpoints.contains_key(&upstream.endpoint)),
            "the routing contains only known endpoints"
        );
        debug_assert!(
            self.endpoints
                .values()
                .all(|known| known.health.state() == known.logged_state),
            "every change of a health state was logged"
        );
    }
}
