//! Any sequence of events, hostile ones included: no panic, no unbounded growth, no busy loop, and
//! no loss of the last verified endpoint.

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;

use super::*;

#[derive(Clone, Debug)]
enum Step {
    Handle(Event),
    /// The oldest pending probe ends with this outcome and round trip.
    FinishProbe(ProbeOutcome, Option<Duration>),
    /// All pending probes are answered with 200.
    AnswerAll,
    Wait(Duration),
}

fn an_endpoint() -> impl Strategy<Value = Endpoint> {
    prop_oneof![4 => (1..6_u8).prop_map(apiserver), 1 => any::<[u8; 4]>().prop_map(address)]
}

fn a_duration() -> impl Strategy<Value = Duration> {
    prop_oneof![
        4 => (0..5_000_000_u64).prop_map(Duration::from_micros),
        1 => (0..1_000_000_u64).prop_map(Duration::from_secs),
        1 => Just(Duration::MAX),
        1 => Just(Duration::ZERO),
    ]
}

fn a_node() -> impl Strategy<Value = NodeId> {
    (0..12_u8).prop_map(control_plane)
}

fn a_hostile_record() -> impl Strategy<Value = Event> {
    let state = prop::sample::select(vec![
        ApiserverState::Ready,
        ApiserverState::NotReady,
        ApiserverState::Down,
        ApiserverState::ReadinessUnknown,
    ]);
    let header = (
        a_node(),
        0..3_u64,
        any::<u64>(),
        any::<bool>(),
        any::<bool>(),
    );
    (header, prop::option::of(state), vec(an_endpoint(), 0..30)).prop_map(
        |((node, generation, version, serves, leaves), apiserver, endpoints)| {
            Event::Record(MemberRecord {
                node,
                name: "hostile".into(),
                generation,
                version,
                role: if serves {
                    Role::ControlPlane
                } else {
                    Role::Worker
                },
                agent: if leaves {
                    AgentState::Leaving
                } else {
                    AgentState::Running
                },
                apiserver,
                endpoints,
            })
        },
    )
}

fn an_outcome() -> impl Strategy<Value = ProbeOutcome> {
    prop_oneof![
        4 => Just(ProbeOutcome::Status { code: 200, expired: false }),
        1 => Just(ProbeOutcome::Status { code: 500, expired: false }),
        1 => (any::<u16>(), any::<bool>()).prop_map(|(code, expired)| ProbeOutcome::Status { code, expired }),
        1 => prop::sample::select(vec![ProbeOutcome::NotHttp, ProbeOutcome::Refused, ProbeOutcome::NotTls, ProbeOutcome::Stale]),
        1 => prop::sample::select(vec![
            ProbeOutcome::DialTimedOut,
            ProbeOutcome::AnswerTimedOut,
            ProbeOutcome::HandshakeTimedOut { hung: false },
            ProbeOutcome::HandshakeTimedOut { hung: true },
        ]),
        1 => Just(ProbeOutcome::Untrusted("another CA".into())),
        1 => any::<u16>().prop_map(|code| ProbeOutcome::Unverified { code, reason: "no CA".into() }),
        1 => Just(ProbeOutcome::LocalError("no descriptors".into())),
        1 => Just(ProbeOutcome::Unreachable("EPERM".into())),
    ]
}

fn traffic() -> impl Strategy<Value = Event> {
    let deadline = (0..2_000_000_000_000_u64).prop_map(Moment::from_nanos);
    let event = prop_oneof![
        a_duration().prop_map(UpstreamEvent::Connected),
        Just(UpstreamEvent::Answered {
            hello_bytes: HELLO_BYTES
        }),
        Just(UpstreamEvent::Refused),
        deadline
            .clone()
            .prop_map(|deadline| UpstreamEvent::Overtaken { deadline }),
        deadline.prop_map(|deadline| UpstreamEvent::DialTimedOut { deadline }),
        any::<u32>().prop_map(|hello_bytes| UpstreamEvent::NoFirstByte { hello_bytes }),
        a_silence().prop_map(UpstreamEvent::FellSilent),
        Just(UpstreamEvent::DialLost),
        Just(UpstreamEvent::ClientWaits),
        Just(UpstreamEvent::Unanswered),
        Just(UpstreamEvent::TakesOverflow),
        Just(UpstreamEvent::ClosedEarly {
            hello_bytes: HELLO_BYTES
        }),
        Just(UpstreamEvent::NotTls),
        Just(UpstreamEvent::LocalError("no descriptors".into())),
        Just(UpstreamEvent::Unreachable("EPERM".into())),
    ];
    (an_endpoint(), event).prop_map(|(endpoint, event)| Event::Traffic { endpoint, event })
}

fn configuration() -> impl Strategy<Value = Event> {
    let source = prop::sample::select(vec![Source::Local, Source::Static, Source::LoadBalancer]);
    let one =
        (an_endpoint(), source, any::<bool>()).prop_map(|(endpoint, source, by_name)| Configured {
            by_name,
            ..configured(endpoint, source)
        });
    vec(one, 0..5).prop_map(Event::Configured)
}

fn a_silence() -> impl Strategy<Value = Silence> {
    let moment = || (0..200_u64).prop_map(|seconds| at(secs(seconds)));
    let unreachable = (prop::option::of(moment()), a_duration());
    (moment(), moment(), unreachable, a_duration()).prop_map(
        |(since, seen, (unreachable_since, unreachable_for), round_trip)| Silence {
            since,
            seen,
            unreachable_since,
            unreachable_for,
            round_trip,
        },
    )
}

fn trust_changed() -> impl Strategy<Value = Event> {
    let certificate = prop::sample::select(vec![
        Reverification::Verified,
        Reverification::Verified,
        Reverification::Rejected("another CA".into()),
        Reverification::Unverified,
    ]);
    vec((an_endpoint(), certificate), 0..12)
        .prop_map(|all| Event::TrustChanged(all.into_iter().collect()))
}

fn gossip(max_size: u32) -> impl Strategy<Value = Event> {
    let cached = (an_endpoint(), prop::option::of(a_node()), a_duration())
        .prop_map(|(endpoint, node, age)| cached(endpoint, node, age));
    prop_oneof![
        6 => a_hostile_record(),
        1 => (0..max_size).prop_map(Event::ClusterSize),
        1 => a_node().prop_map(Event::RecordExpired),
        1 => any::<bool>().prop_map(Event::Redirect),
        1 => any::<bool>().prop_map(Event::RedirectSettled),
        1 => any::<bool>().prop_map(Event::SteerPods),
        1 => a_node().prop_map(|node| Event::NodeRemoved { node }),
        2 => vec(an_endpoint(), 0..6)
            .prop_map(|failing| Event::FailingElsewhere { failing: failing.iter().map(|endpoint| endpoint.tag()).collect() }),
        1 => vec((an_endpoint(), a_duration()), 0..6)
            .prop_map(|priors| Event::Priors(priors.into_iter().map(|(endpoint, rtt)| (endpoint.tag(), rtt)).collect())),
        1 => (vec(cached, 0..9), 0..max_size).prop_map(|(endpoints, cluster_size)| Event::Cached { endpoints, cluster_size }),
    ]
}

/// `max_size` bounds the cluster's size.
fn a_step(max_size: u32) -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => gossip(max_size).prop_map(Step::Handle),
        2 => traffic().prop_map(Step::Handle),
        1 => configuration().prop_map(Step::Handle),
        1 => trust_changed().prop_map(Step::Handle),
        1 => (0..3_u32).prop_map(|clients| Step::Handle(Event::ClientsWaiting(clients))),
        1 => btree_map(an_endpoint(), any::<u32>(), 0..6).prop_map(|open| Step::Handle(Event::Connections(open))),
        6 => (an_outcome(), prop::option::of(a_duration())).prop_map(|(outcome, rtt)| Step::FinishProbe(outcome, rtt)),
        2 => Just(Step::AnswerAll),
        3 => (0..3_000_000_u64).prop_map(|micros| Step::Wait(Duration::from_micros(micros))),
        1 => (0..100_u64).prop_map(|seconds| Step::Wait(Duration::from_secs(seconds))),
    ]
}

/// Carries out the engine's effects, and checks the invariants after each event.
struct Checker {
    engine: Engine,
    now: Moment,
    pending: Vec<(Moment, ProbeRequest)>,
    /// Endpoints whose last certificate was valid.
    verified: BTreeSet<Endpoint>,
    configured: BTreeSet<Endpoint>,
    /// When an endpoint last lost its verification. Answers to probes that were sent earlier do not
    /// verify it.
    withdrawn: BTreeMap<Endpoint, Moment>,
    /// Endpoints whose last conclusive probe found that the process hangs.
    hung: BTreeSet<Endpoint>,
}

impl Checker {
    fn new(seed: u64) -> Checker {
        let settings = EngineSettings {
            name: "cp-1".into(),
            advertised: vec![apiserver(1)],
            has_gossip: false,
            seed,
            beat: Beat::default(),
        };
        Checker {
            engine: Engine::new(settings),
            now: Moment::START,
            pending: Vec::new(),
            verified: BTreeSet::new(),
            configured: BTreeSet::new(),
            withdrawn: BTreeMap::new(),
            hung: BTreeSet::new(),
        }
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Handle(event) => self.handle(event),
            Step::Wait(duration) => self.wait(duration),
            Step::FinishProbe(outcome, rtt) if !self.pending.is_empty() => {
                self.finish_oldest_probe(outcome, rtt);
            }
            Step::FinishProbe(..) => {}
            Step::AnswerAll => {
                for answers in 0.. {
                    assert!(
                        answers < 1000,
                        "answers cause an endless number of probes at one moment"
                    );
                    if self.pending.is_empty() {
                        break;
                    }
                    self.finish_oldest_probe(
                        ProbeOutcome::Status {
                            code: 200,
                            expired: false,
                        },
                        Some(ms(1)),
                    );
                }
                assert!(self.verified.is_empty() || !self.engine.routing().upstreams.is_empty());
            }
        }
    }

    fn handle(&mut self, event: Event) {
        if let Event::Configured(all) = &event {
            self.configured = all.iter().map(|one| one.endpoint).collect();
        }
        if let Event::TrustChanged(certificates) = &event {
            self.verified
                .retain(|endpoint| certificates.get(endpoint) == Some(&Reverification::Verified));
            for endpoint in
                self.engine.endpoints.keys().filter(|endpoint| {
                    certificates.get(endpoint) != Some(&Reverification::Verified)
                })
            {
                self.withdrawn.insert(*endpoint, self.now);
            }
        }
        if let Event::Traffic {
            endpoint,
            event: UpstreamEvent::NotTls,
        } = &event
            && !self.configured.contains(endpoint)
            && self.verified.remove(endpoint)
        {
            self.withdrawn.insert(*endpoint, self.now);
        }
        let before: BTreeSet<Endpoint> = self
            .engine
            .routing()
            .upstreams
            .iter()
            .map(|upstream| upstream.endpoint)
            .collect();
        let rejected: BTreeSet<Endpoint> = match &event {
            Event::TrustChanged(certificates) => certificates
                .iter()
                .filter(|(_, certificate)| matches!(certificate, Reverification::Rejected(_)))
                .map(|(endpoint, _)| *endpoint)
                .collect(),
            _ => BTreeSet::new(),
        };
        for effect in self.engine.handle(self.now, event) {
            match effect {
                // The results of an inquiry's probes change none of what is checked here.
                Effect::Probe(request)
                    if self.engine.endpoints[&request.endpoint]
                        .schedule
                        .is_pending(request.id) =>
                {
                    self.pending
                        .retain(|(_, other)| other.endpoint != request.endpoint);
                    self.pending.push((self.now, request));
                }
                Effect::Reset(order) => self.check_order(order, &rejected),
                Effect::Notice(Notice::EndpointRemoved { endpoint, .. }) => {
                    assert!(
                        !self.verified.remove(&endpoint) || !self.verified.is_empty(),
                        "the last verified endpoint was removed"
                    );
                }
                Effect::Publish(health) => {
                    assert!(health.observations.len() <= policy::MAX_OBSERVATIONS);
                }
                _ => {}
            }
        }
        self.check(&before);
    }

    fn check_order(&self, order: ResetOrder, rejected: &BTreeSet<Endpoint>) {
        let endpoint = order.endpoint;
        match (order.reason, order.condition) {
            (ResetReason::Moved, _) => {
                assert!(
                    self.engine.routing().upstreams.iter().any(
                        |other| other.endpoint != endpoint && other.state == HealthState::Ready
                    ),
                    "a connection is moved only if another endpoint is ready"
                );
            }
            (ResetReason::TrustWithdrawn, ResetCondition::Always) => assert!(
                rejected.contains(&endpoint),
                "all connections are reset only for a rejected certificate"
            ),
            (
                ResetReason::Hung,
                ResetCondition::NothingReceivedSince(since)
                | ResetCondition::UnansweredSince(since),
            ) => {
                assert!(
                    self.now.since(since) >= policy::MIN_FAULT_DURATION,
                    "the reset is too early"
                );
                assert_eq!(
                    self.state(endpoint),
                    Some(HealthState::Down),
                    "only a `down` endpoint is reset"
                );
                assert!(self.hung.contains(&endpoint), "the last probe found a hang");
            }
            (
                ResetReason::EtcdLost
                | ResetReason::Hung
                | ResetReason::Silent
                | ResetReason::Slow
                | ResetReason::PacketLoss,
                ResetCondition::Always,
            ) => {
                assert_eq!(order.scope, ResetScope::Http2);
            }
            (ResetReason::Silent, ResetCondition::SilentSince { .. }) => {}
            _ => panic!("the condition does not fit the reason: {order:?}"),
        }
    }

    fn state(&self, endpoint: Endpoint) -> Option<HealthState> {
        self.engine
            .endpoints
            .get(&endpoint)
            .map(|known| known.health.state())
    }

    fn check(&self, before: &BTreeSet<Endpoint>) {
        let known = self.engine.endpoints.len();
        assert!(
            known <= policy::MAX_ENDPOINTS + self.configured.len(),
            "{known} endpoints"
        );
        for upstream in &self.engine.routing().upstreams {
            let is_allowed = self.verified.contains(&upstream.endpoint)
                || self.configured.contains(&upstream.endpoint);
            assert!(
                is_allowed,
                "{} is eligible, and neither verified nor configured",
                upstream.endpoint
            );
        }
        // The routing may only become empty if none of its endpoints is verified.
        let is_emptied = !before.is_empty() && self.engine.routing().upstreams.is_empty();
        assert!(
            !is_emptied
                || before
                    .iter()
                    .all(|endpoint| !self.verified.contains(endpoint)),
            "the routing had {before:?}"
        );
    }

    fn finish_oldest_probe(&mut self, outcome: ProbeOutcome, rtt: Option<Duration>) {
        let (sent, request) = self.pending.remove(0);
        let is_known = self.state(request.endpoint).is_some();
        let is_outdated = self
            .withdrawn
            .get(&request.endpoint)
            .is_some_and(|then| sent < *then);
        if !matches!(outcome, ProbeOutcome::LocalError(_) | ProbeOutcome::Stale) {
            self.hung.remove(&request.endpoint);
        }
        match &outcome {
            ProbeOutcome::Status {
                code: 200 | 401 | 403 | 429 | 500 | 503,
                ..
            } if is_known && !is_outdated => {
                self.verified.insert(request.endpoint);
            }
            ProbeOutcome::AnswerTimedOut if request.fresh && is_known && !is_outdated => {
                self.verified.insert(request.endpoint);
            }
            ProbeOutcome::HandshakeTimedOut { hung: true } => {
                self.hung.insert(request.endpoint);
            }
            ProbeOutcome::Untrusted(_)
            | ProbeOutcome::WrongName(_)
            | ProbeOutcome::Unverified { .. } => {
                self.verified.remove(&request.endpoint);
            }
            ProbeOutcome::NotTls if !self.configured.contains(&request.endpoint) => {
                self.verified.remove(&request.endpoint);
            }
            _ => {}
        }
        let result = ProbeResult {
            id: request.id,
            endpoint: request.endpoint,
            sent,
            fresh: request.fresh,
            rtt,
            handshake: rtt,
            hello_bytes: if request.fresh { HELLO_BYTES } else { 0 },
            has_lost_etcd: matches!(outcome, ProbeOutcome::Status { code: 500, .. }),
            outcome,
        };
        self.handle(Event::ProbeFinished(result));
    }

    /// Wakes the engine at its deadlines.
    fn wait(&mut self, duration: Duration) {
        let end = self.now + duration;
        for _ in 0..2_000 {
            let Some(due) = self.engine.next_deadline().filter(|due| *due <= end) else {
                break;
            };
            self.now = self.now.max(due);
            self.handle(Event::Wake);
            assert!(
                self.engine.next_deadline().is_none_or(|due| due > self.now),
                "a wake-up must move the deadline"
            );
        }
        self.now = end;
    }
}

proptest! {
    #![proptest_config(crate::proptest_config())]

    #[test]
    fn any_sequence_of_events_keeps_the_invariants(seed in any::<u64>(), steps in vec(a_step(u32::MAX), 1..80)) {
        let mut checker = Checker::new(seed);
        for step in steps {
            checker.apply(step);
        }
    }

    #[test]
    fn a_ready_endpoint_is_found_after_any_sequence_of_events(seed in any::<u64>(), steps in vec(a_step(200), 1..60)) {
        let mut checker = Checker::new(seed);
        for step in steps {
            checker.apply(step);
        }
        checker.handle(Event::ClientsWaiting(0));
        checker.handle(Event::Configured(vec![configured(apiserver(5), Source::Static)]));
        let (mut stable, stable_enough) = (0, 300);
        for _ in 0..3_000 {
            checker.wait(ms(100));
            checker.apply(Step::AnswerAll);
            stable = if checker.state(apiserver(5)) == Some(HealthState::Ready) { stable + 1 } else { 0 };
            if stable == stable_enough {
                break;
            }
        }
        prop_assert_eq!(stable, stable_enough, "ready for 30 s, within 5 min");
    }
}
