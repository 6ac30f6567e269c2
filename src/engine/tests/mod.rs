//! Tests of the engine's rules against scripted endpoints.
//!
//! A [`Harness`] has one engine, endpoints that answer its probes in a given way, and a clock that
//! jumps from one deadline to the next. It records all events and effects.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use super::endpoint::{Endpoint, NodeId, Source};
use super::event::{
    AgentState, ApiserverState, CachedEndpoint, Configured, Effect, Event, HealthState,
    LocalHealth, MemberRecord, Notice, ProbeLimits, ProbeOutcome, ProbeRequest, ProbeResult,
    ResetCondition, ResetOrder, ResetReason, ResetScope, Reverification, Role, UpstreamEvent,
};
use super::liveness::Silence;
use super::{Beat, Engine, EngineSettings, Explanation, Moment, policy};

mod capacity;
mod determinism;
mod failing_elsewhere;
mod faults;
mod health;
mod inheritance;
mod membership;
mod moves;
mod own_listeners;
mod owner_claims;
mod pods;
mod probing;
mod properties;
mod publishing;
mod ranking;
mod reachability;
mod recovery;
mod redirect;
mod removal;
mod resets;
mod service;
mod sickness;
mod stability;
mod traffic;
mod trust;
mod waiting_clients;

/// How the server at an address behaves.
#[derive(Clone, Debug, PartialEq)]
enum Server {
    /// Answers `/readyz` with this status.
    Status(u16),
    /// Answers 200 with an expired certificate.
    Expired,
    /// Does not answer dials.
    Silent,
    /// Accepts connections and does not answer the TLS handshake.
    Hung,
    /// Completes the TLS handshake and does not answer `/readyz`.
    NoAnswer,
    /// Is stopped until this moment, and then answers everything that has arrived.
    PausedUntil(Moment),
    /// Runs for 5 ms once in each period of this length, and then answers everything that has arrived.
    Starved(Duration),
    /// Answers 200 on fresh connections and has closed the kept ones.
    ClosedKept,
    /// Answers 200 after this time.
    Slow(Duration),
    /// Answers 500 after this time, and names a failed check of etcd.
    WithoutEtcd(Duration),
    /// Every probe has this outcome after one round trip.
    Ends(ProbeOutcome),
}

#[derive(Clone, Debug)]
struct PendingProbe {
    request: ProbeRequest,
    sent: Moment,
    /// The probe has waited for `/readyz`, whatever its server does later.
    has_shaken_hands: bool,
}

/// One node's engine, and the servers that it can reach.
struct Harness {
    engine: Engine,
    now: Moment,
    servers: BTreeMap<Endpoint, Server>,
    /// The round trip to each server, [`RTT`] if it is missing.
    round_trips: BTreeMap<Endpoint, Duration>,
    /// This node's own network has failed.
    is_cut_off: bool,
    /// Round trips vary by this share in both directions.
    noise: f64,
    draws: u64,
    /// By the time of the next thing that happens to them, and their id.
    pending: BTreeMap<(Moment, u64), PendingProbe>,
    /// This node's connections, by endpoint.
    connections: BTreeMap<Endpoint, u32>,
    events: Vec<(Moment, Event)>,
    effects: Vec<(Moment, Effect)>,
    record_version: u64,
}

const RTT: Duration = Duration::from_millis(1);
/// A leader loses its lease if its connection is reset later than this after the fault.
const LEADER_LIMIT: Duration = Duration::from_secs(8);
/// Size of the ClientHello of probes and clients.
const HELLO_BYTES: u32 = 1_700;

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn at(since_start: Duration) -> Moment {
    Moment::START + since_start
}

/// The apiserver of control-plane node `n`.
fn apiserver(n: u8) -> Endpoint {
    address([10, 0, 0, n])
}

fn address(ip: [u8; 4]) -> Endpoint {
    SocketAddr::from((ip, 6443)).into()
}

fn control_plane(n: u8) -> NodeId {
    NodeId::of(&format!("cp-{n}"))
}

fn configured(endpoint: Endpoint, source: Source) -> Configured {
    Configured {
        endpoint,
        source,
        by_name: false,
        server_name: None,
    }
}

fn cached(endpoint: Endpoint, node: Option<NodeId>, age: Duration) -> CachedEndpoint {
    CachedEndpoint {
        endpoint,
        node,
        age,
    }
}

/// The proxy reports a connection that has had no ack for 6 s, and a dial without an answer.
fn fell_silent(now: Moment) -> UpstreamEvent {
    UpstreamEvent::FellSilent(Silence {
        since: now - secs(6),
        seen: now,
        unreachable_since: Some(now),
        unreachable_for: Duration::ZERO,
        round_trip: RTT,
    })
}

/// The longest periodic interval of one node in a cluster of this size.
fn longest_interval(nodes: u32) -> Duration {
    super::probing::periodic_interval(nodes).mul_f64(1.0 + policy::PROBE_JITTER)
}

/// A control-plane node that has just started, and knows only its own apiserver at the returned
/// address.
fn lone_control_plane_node() -> (Harness, Endpoint) {
    let mut harness = Harness::node(EngineSettings {
        name: "cp-1".into(),
        advertised: vec![apiserver(1)],
        has_gossip: false,
        seed: 1,
        beat: Beat::default(),
    });
    let local = address([127, 0, 0, 1]);
    harness.set_server(local, Server::Status(200));
    harness.configure(&[(local, Source::Local)]);
    (harness, local)
}

/// A control-plane node with its own apiserver at the returned address, and two others.
fn control_plane_node() -> (Harness, Endpoint) {
    let (mut harness, local) = lone_control_plane_node();
    for n in [2, 3] {
        harness.set_server(apiserver(n), Server::Status(200));
        harness.record(n, &[apiserver(n)]);
    }
    harness.run_for(secs(40));
    (harness, local)
}

impl Harness {
    /// A worker that knows no endpoint.
    fn worker(seed: u64) -> Harness {
        Harness::node(EngineSettings {
            name: "worker".into(),
            advertised: Vec::new(),
            has_gossip: false,
            seed,
            beat: Beat(
                Moment::START + secs(1).mul_f64(super::jitter::share(super::jitter::hash(&[seed]))),
            ),
        })
    }

    fn node(settings: EngineSettings) -> Harness {
        Harness {
            engine: Engine::new(settings),
            now: Moment::START,
            servers: BTreeMap::new(),
            round_trips: BTreeMap::new(),
            is_cut_off: false,
            noise: 0.0,
            draws: 0,
            pending: BTreeMap::new(),
            connections: BTreeMap::new(),
            events: Vec::new(),
            effects: Vec::new(),
            record_version: 0,
        }
    }

    /// A worker that has known `count` ready apiservers from gossip for 40 s.
    fn with_apiservers(count: u8, seed: u64) -> Harness {
        let mut harness = Harness::worker(seed);
        for n in 1..=count {
            harness.set_server(apiserver(n), Server::Status(200));
            harness.record(n, &[apiserver(n)]);
        }
        harness.run_for(secs(40));
        for n in 1..=count {
            assert_eq!(harness.state(apiserver(n)), HealthState::Ready);
        }
        harness
    }

    /// As [`Harness::with_apiservers`], with ten connections to each apiserver.
    fn with_connections(count: u8, seed: u64) -> Harness {
        let mut harness = Harness::with_apiservers(count, seed);
        for n in 1..=count {
            harness.set_connections(apiserver(n), 10);
        }
        harness
    }

    /// As [`Harness::with_connections`] with three apiservers, in a cluster of this size for a
    /// minute.
    fn in_cluster_of(nodes: u32, seed: u64) -> Harness {
        let mut harness = Harness::with_connections(3, seed);
        harness.handle(Event::ClusterSize(nodes));
        harness.run_for(secs(60));
        harness
    }

    /// As [`Harness::in_cluster_of`], and the first apiserver falls silent now.
    fn with_silent_apiserver(nodes: u32, seed: u64) -> (Harness, Moment) {
        let mut harness = Harness::in_cluster_of(nodes, seed);
        harness.set_server(apiserver(1), Server::Silent);
        let fault = harness.now;
        (harness, fault)
    }

    /// Adds a load balancer with five connections, and waits until it is ready.
    fn with_load_balancer(mut self) -> (Harness, Endpoint) {
        let load_balancer = apiserver(9);
        self.handle(Event::Configured(vec![configured(
            load_balancer,
            Source::LoadBalancer,
        )]));
        self.set_server(load_balancer, Server::Status(200));
        self.set_connections(load_balancer, 5);
        self.run_for(secs(10));
        (self, load_balancer)
    }

    fn set_server(&mut self, endpoint: Endpoint, server: Server) {
        self.servers.insert(endpoint, server);
    }

    fn set_round_trip(&mut self, endpoint: Endpoint, rtt: Duration) {
        self.round_trips.insert(endpoint, rtt);
    }

    /// Sends the next record of control-plane node `n`, which names these endpoints.
    fn record(&mut self, n: u8, endpoints: &[Endpoint]) {
        let record = self.next_record(n, endpoints);
        self.handle(Event::Record(record));
    }

    fn next_record(&mut self, n: u8, endpoints: &[Endpoint]) -> MemberRecord {
        self.record_version += 1;
        MemberRecord {
            node: control_plane(n),
            name: format!("cp-{n}"),
            generation: 1,
            version: self.record_version,
            role: Role::ControlPlane,
            agent: AgentState::Running,
            apiserver: None,
            endpoints: endpoints.to_vec(),
        }
    }

    /// Control-plane node `n` reports this state of its own apiserver.
    fn owner_claims(&mut self, n: u8, state: ApiserverState) {
        let record = MemberRecord {
            apiserver: Some(state),
            ..self.next_record(n, &[apiserver(n)])
        };
        self.handle(Event::Record(record));
    }

    /// Other nodes report exactly these endpoints as failing.
    fn failing_elsewhere(&mut self, failing: &[Endpoint]) {
        self.handle(Event::FailingElsewhere {
            failing: failing.iter().map(|endpoint| endpoint.tag()).collect(),
        });
    }

    /// The proxy observes something about an upstream.
    fn observe(&mut self, endpoint: Endpoint, event: UpstreamEvent) {
        self.handle(Event::Traffic { endpoint, event });
    }

    /// This node now has `open` connections to an endpoint.
    fn set_connections(&mut self, endpoint: Endpoint, open: u32) {
        self.connections.insert(endpoint, open);
        self.handle(Event::Connections(self.connections.clone()));
    }

    fn configure(&mut self, endpoints: &[(Endpoint, Source)]) {
        self.handle(Event::Configured(
            endpoints
                .iter()
                .map(|(endpoint, source)| configured(*endpoint, *source))
                .collect(),
        ));
    }

    /// Passes an event to the engine now.
    fn handle(&mut self, event: Event) -> Vec<Effect> {
        let is_wake = event == Event::Wake;
        self.events.push((self.now, event.clone()));
        let effects = self.engine.handle(self.now, event);
        for effect in &effects {
            if let Effect::Probe(request) = effect {
                self.start_probe(request.clone());
            }
            self.effects.push((self.now, effect.clone()));
        }
        if is_wake {
            assert!(
                self.engine.next_deadline().is_none_or(|due| due > self.now),
                "after a wake-up the next deadline is later"
            );
        }
        effects
    }

    fn start_probe(&mut self, request: ProbeRequest) {
        let mut rtt = self
            .round_trips
            .get(&request.endpoint)
            .copied()
            .unwrap_or(RTT);
        self.draws += 1;
        if self.noise > 0.0 {
            let drawn = super::jitter::share(super::jitter::hash(&[
                self.draws,
                request.endpoint.tag().0.into(),
            ]));
            rtt = rtt.mul_f64(1.0 + self.noise * (2.0 * drawn - 1.0));
        }
        self.pending.insert(
            (self.now + rtt, request.id),
            PendingProbe {
                request,
                sent: self.now,
                has_shaken_hands: false,
            },
        );
    }

    /// Lets time pass, from deadline to deadline.
    fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        loop {
            let probe = self.pending.keys().next().map(|(when, _)| *when);
            let Some(next) = probe
                .into_iter()
                .chain(self.engine.next_deadline())
                .min()
                .filter(|next| *next <= end)
            else {
                break;
            };
            self.now = self.now.max(next);
            match self.pending.pop_first() {
                Some(((when, id), probe)) if when <= self.now => {
                    self.advance_probe(when, id, probe);
                }
                Some((key, probe)) => {
                    self.pending.insert(key, probe);
                    self.handle(Event::Wake);
                }
                None => {
                    self.handle(Event::Wake);
                }
            }
        }
        self.now = end;
    }

    /// Lets time pass until the condition holds. Fails after `max`. Returns how long it took.
    fn run_until(
        &mut self,
        max: Duration,
        mut condition: impl FnMut(&Harness) -> bool,
    ) -> Duration {
        let began = self.now;
        while !condition(self) {
            assert!(
                self.now.since(began) < max,
                "the condition does not hold within {max:?}"
            );
            self.run_for(ms(5));
        }
        self.now.since(began)
    }

    /// Ends a probe, or moves it to the next moment at which something can happen to it.
    fn advance_probe(&mut self, when: Moment, id: u64, mut probe: PendingProbe) {
        let (limits, fresh) = (probe.request.limits, probe.request.fresh);
        let server = if self.is_cut_off {
            &Server::Silent
        } else {
            self.servers
                .get(&probe.request.endpoint)
                .unwrap_or(&Server::Silent)
        };
        // The outcome if the server does not answer, and the timeout for it. A probe on a kept
        // connection has only the last phase.
        probe.has_shaken_hands |= matches!(server, Server::NoAnswer | Server::WithoutEtcd(_));
        let (timed_out, timeout) = match server {
            _ if !fresh || probe.has_shaken_hands => (ProbeOutcome::AnswerTimedOut, limits.answer),
            Server::Silent => (ProbeOutcome::DialTimedOut, limits.dial),
            _ => (
                ProbeOutcome::HandshakeTimedOut { hung: true },
                limits.handshake,
            ),
        };
        let deadline = probe.sent + timeout;
        let ok = ProbeOutcome::Status {
            code: 200,
            expired: false,
        };
        let outcome = match server {
            _ if when >= deadline => timed_out,
            Server::Status(code) => ProbeOutcome::Status {
                code: *code,
                expired: false,
            },
            Server::Expired => ProbeOutcome::Status {
                code: 200,
                expired: true,
            },
            Server::ClosedKept if !fresh => ProbeOutcome::Stale,
            Server::ClosedKept => ok,
            Server::Slow(by) if when >= probe.sent + *by => ok,
            Server::WithoutEtcd(by) if when >= probe.sent + *by => ProbeOutcome::Status {
                code: 500,
                expired: false,
            },
            Server::Slow(by) | Server::WithoutEtcd(by) => {
                self.pending
                    .insert(((probe.sent + *by).min(deadline), id), probe);
                return;
            }
            Server::Ends(outcome) => outcome.clone(),
            Server::PausedUntil(until) if *until <= when => ok,
            Server::PausedUntil(until) => {
                self.pending.insert(((*until).min(deadline), id), probe);
                return;
            }
            Server::Starved(period) => {
                let phase =
                    Duration::from_nanos_u128(u128::from(when.as_nanos()) % period.as_nanos());
                if phase >= ms(5) {
                    let slice = when + (*period - phase);
                    self.pending.insert((slice.min(deadline), id), probe);
                    return;
                }
                ok
            }
            Server::Silent | Server::Hung | Server::NoAnswer => {
                self.pending.insert((deadline, id), probe);
                return;
            }
        };
        self.finish_probe(when, id, &probe, outcome);
    }

    fn finish_probe(&mut self, when: Moment, id: u64, probe: &PendingProbe, outcome: ProbeOutcome) {
        let is_answered = matches!(outcome, ProbeOutcome::Status { .. });
        let took = when.since(probe.sent);
        let server = self.servers.get(&probe.request.endpoint);
        let (slow, etcd) = match server {
            Some(Server::Slow(by)) if probe.request.fresh => (*by, None),
            Some(Server::Starved(_)) if probe.request.fresh => (took.saturating_sub(RTT), None),
            Some(Server::WithoutEtcd(by)) => (Duration::ZERO, Some(*by)),
            _ => (Duration::ZERO, None),
        };
        let took = took
            .saturating_sub(etcd.unwrap_or_default())
            .max(took.min(RTT));
        self.handle(Event::ProbeFinished(ProbeResult {
            id,
            endpoint: probe.request.endpoint,
            sent: probe.sent,
            fresh: probe.request.fresh,
            rtt: is_answered.then(|| took.saturating_sub(slow)),
            handshake: match outcome {
                _ if !probe.request.fresh => None,
                ProbeOutcome::AnswerTimedOut => Some(RTT),
                _ => is_answered.then_some(took),
            },
            hello_bytes: if probe.request.fresh { HELLO_BYTES } else { 0 },
            outcome,
            has_lost_etcd: is_answered && etcd.is_some(),
        }));
    }

    /// The agent is stalled for this time. Then all its pending probes have timed out.
    fn stall(&mut self, duration: Duration) {
        self.now += duration;
        for ((_, id), probe) in std::mem::take(&mut self.pending) {
            let outcome = if probe.request.fresh {
                ProbeOutcome::DialTimedOut
            } else {
                ProbeOutcome::AnswerTimedOut
            };
            self.finish_probe(self.now, id, &probe, outcome);
        }
    }

    fn explain_all(&self) -> Vec<Explanation> {
        self.engine.explain()
    }

    fn explain(&self, endpoint: Endpoint) -> Option<Explanation> {
        self.explain_all()
            .into_iter()
            .find(|one| one.endpoint == endpoint)
    }

    fn is_known(&self, endpoint: Endpoint) -> bool {
        self.explain(endpoint).is_some()
    }

    fn state(&self, endpoint: Endpoint) -> HealthState {
        self.explain(endpoint)
            .unwrap_or_else(|| panic!("{endpoint} is not known"))
            .state
    }

    /// Whether the routing has it, so that new connections may use it.
    fn is_eligible(&self, endpoint: Endpoint) -> bool {
        self.engine
            .routing()
            .upstreams
            .iter()
            .any(|upstream| upstream.endpoint == endpoint)
    }

    /// The endpoints of the routing by rank.
    fn ranked(&self) -> Vec<Endpoint> {
        self.engine
            .routing()
            .upstreams
            .iter()
            .map(|upstream| upstream.endpoint)
            .collect()
    }

    /// The endpoints of the best group.
    fn best(&self) -> Vec<Endpoint> {
        self.engine
            .routing()
            .upstreams
            .iter()
            .filter(|upstream| upstream.group == 0)
            .map(|upstream| upstream.endpoint)
            .collect()
    }

    /// What `pick` selects from the effects since this moment.
    fn effects_since<T>(
        &self,
        since: Moment,
        pick: impl Fn(&Effect) -> Option<T>,
    ) -> Vec<(Moment, T)> {
        let later = self.effects.iter().filter(|(when, _)| *when >= since);
        later
            .filter_map(|(when, effect)| Some((*when, pick(effect)?)))
            .collect()
    }

    /// The probes of an endpoint, with the times when they were sent.
    fn probes(&self, endpoint: Endpoint, since: Moment) -> Vec<(Moment, ProbeRequest)> {
        self.effects_since(since, |effect| match effect {
            Effect::Probe(request) if request.endpoint == endpoint => Some(request.clone()),
            _ => None,
        })
    }

    /// When connections to an endpoint were reset, and since when they had to be silent for that.
    fn resets(&self, of: Endpoint, since: Moment) -> Vec<(Moment, Moment)> {
        self.effects_since(since, |effect| match effect {
            Effect::Reset(order) if order.endpoint == of => Some(match order.condition {
                ResetCondition::NothingReceivedSince(since) => since,
                _ => self.now,
            }),
            _ => None,
        })
    }

    /// The orders for an endpoint, with their times.
    fn orders(&self, of: Endpoint, since: Moment) -> Vec<(Moment, ResetOrder)> {
        self.effects_since(since, |effect| match effect {
            Effect::Reset(order) if order.endpoint == of => Some(*order),
            _ => None,
        })
    }

    /// As [`Harness::resets`], but only the orders that include connections without HTTP/2.
    fn resets_of_all(&self, of: Endpoint, since: Moment) -> Vec<(Moment, Moment)> {
        let orders = self.orders(of, since).into_iter();
        (orders.zip(self.resets(of, since)))
            .filter(|((_, order), _)| order.scope == ResetScope::All)
            .map(|(_, reset)| reset)
            .collect()
    }

    /// The new health states of an endpoint, in order.
    fn state_changes(&self, of: Endpoint, since: Moment) -> Vec<HealthState> {
        let changes = self.effects_since(since, |effect| match effect {
            Effect::Notice(Notice::HealthChanged { endpoint, to, .. }) if *endpoint == of => {
                Some(*to)
            }
            _ => None,
        });
        changes.into_iter().map(|(_, state)| state).collect()
    }

    fn published(&self, since: Moment) -> Vec<(Moment, LocalHealth)> {
        self.effects_since(since, |effect| match effect {
            Effect::Publish(health) => Some(health.clone()),
            _ => None,
        })
    }

    /// The publications that changed the state of this node's own apiserver.
    fn published_apiserver_states(&self, since: Moment) -> Vec<(Moment, ApiserverState)> {
        let all = self.published(Moment::START).into_iter();
        let mut states: Vec<_> = all
            .filter_map(|(when, health)| Some((when, health.apiserver?)))
            .collect();
        states.dedup_by_key(|(_, state)| *state);
        states.retain(|(when, _)| *when >= since);
        states
    }

    /// No connection was reset and no health state changed.
    fn assert_unchanged(&self, since: Moment) {
        let changes = self.effects_since(since, |effect| match effect {
            Effect::Reset(_) | Effect::Notice(Notice::HealthChanged { .. }) => Some(effect.clone()),
            _ => None,
        });
        assert!(changes.is_empty(), "there are changes: {changes:?}");
    }
}
