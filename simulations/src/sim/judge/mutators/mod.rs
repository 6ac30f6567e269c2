//! Deliberate defects of agents, which test the invariants: an invariant that no defect breaks
//! shows nothing.
//!
//! Most of them drop, delay or change the events and effects that pass between an agent and its
//! engine. The others are settings that no configuration allows. The agent itself contains none of
//! them.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use prismesh::internal::engine::event::{
    HealthState, Notice, ProbeOutcome, ProbeResult, UpstreamEvent,
};
use prismesh::internal::engine::{Effect, Endpoint, Event, Moment, Routing, Source, Upstream};

use crate::sim::model::world::tcp::SocketDefect;
use crate::sim::play::node::mutation::{Mutation, MutationKind, Mutator};
use inaccurate::{ConstantRoundTrips, OneAddressPerName, UnstableRoundTrips};
use resets::{ResetsAtRandom, ResetsReceiving, ResetsSuspects, ResetsUnconfirmed};

mod gossip;
mod inaccurate;
mod moves;
mod ranking;
mod resets;
mod trusting;
mod weak;

pub(crate) fn find(name: &str) -> Option<&'static Mutation> {
    ALL.iter()
        .chain([&WITHOUT_PRIORS])
        .find(|mutation| mutation.name == name)
}

const fn engine_mutation(
    name: &'static str,
    invariant: u8,
    revealed_by: (&'static str, u64),
    what: &'static str,
    make: fn() -> Box<dyn Mutator>,
) -> Mutation {
    Mutation {
        name,
        invariant,
        revealed_by,
        what,
        how: MutationKind::Engine(make),
    }
}

/// One or more for each invariant, and one for the check against livelocks.
pub(crate) const ALL: &[Mutation] = &[
    Mutation {
        name: "one-connection",
        invariant: 1,
        revealed_by: ("no-faults", 1),
        what: "the agent accepts one client connection",
        how: MutationKind::MaxConnections(1),
    },
    engine_mutation(
        "one-upstream",
        1,
        ("apiserver-crashes", 1),
        "the proxy gets a single upstream, which never changes",
        || Box::new(OneUpstream::default()),
    ),
    engine_mutation(
        "no-second-attempt",
        2,
        ("apiserver-drops", 1),
        "the second connection attempt begins after ten seconds",
        || {
            Box::new(Routes(|routing| {
                each(routing, |upstream| {
                    upstream.attempt_delay = Duration::from_secs(10);
                });
            }))
        },
    ),
    engine_mutation(
        "no-first-byte-timeout",
        2,
        ("apiserver-hangs", 1),
        "the first-byte timeout is half a minute",
        || {
            Box::new(Routes(|routing| {
                each(routing, |upstream| {
                    upstream.first_byte_timeout = Duration::from_secs(30);
                });
            }))
        },
    ),
    engine_mutation(
        "accepts-failed-probes",
        3,
        ("apiserver-replaced-by-something-else", 1),
        "a failed probe counts as a success",
        || {
            Box::new(Events(|event| {
                if let Event::ProbeFinished(probed) = event {
                    probed.outcome = ProbeOutcome::Status {
                        code: 200,
                        expired: false,
                    };
                }
            }))
        },
    ),
    engine_mutation(
        "trusts-gossip",
        3,
        ("workers-start-first", 1),
        "an endpoint that gossip names is used before it is verified",
        || Box::new(TrustsGossip::default()),
    ),
    engine_mutation(
        "trusts-unsupported-certificates",
        3,
        ("certificate-unsupported", 1),
        "a certificate with an unsupported algorithm counts as verified",
        || Box::new(Events(trusting::trusts_unsupported_certificates)),
    ),
    engine_mutation(
        "trusts-without-ca",
        3,
        ("ca-file-lost", 1),
        "while the CA's file is missing, every certificate counts as verified",
        || Box::new(Events(trusting::trusts_without_ca)),
    ),
    engine_mutation(
        "ignores-allowed-networks",
        3,
        ("allow-narrowed", 1),
        "the engine does not learn which networks are allowed",
        || Box::new(Drops(|event| matches!(event, Event::AllowedNetworks(_)))),
    ),
    engine_mutation(
        "ignores-own-listeners",
        3,
        ("own-listener-is-named", 1),
        "the engine does not learn where its agent listens",
        || Box::new(Drops(|event| matches!(event, Event::OwnListeners(_)))),
    ),
    engine_mutation(
        "resets-at-random",
        4,
        ("no-faults", 1),
        "quiet connections to the best upstream are reset every ten seconds",
        || Box::new(ResetsAtRandom::default()),
    ),
    engine_mutation(
        "resets-suspects",
        4,
        ("apiserver-pauses", 1),
        "connections to a suspect endpoint are reset at once",
        || Box::new(ResetsSuspects),
    ),
    engine_mutation(
        "late-as-hung",
        4,
        ("readyz-late", 5),
        "a late answer of /readyz counts as a hang",
        || Box::new(Events(weak::late_as_hung)),
    ),
    engine_mutation(
        "refused-as-hung",
        4,
        ("apiserver-closes-its-port", 3),
        "a refused probe counts as a hang",
        || Box::new(Events(weak::refused_as_hung)),
    ),
    engine_mutation(
        "dial-timeout-as-hung",
        4,
        ("apiserver-queue-full", 3),
        "a dial that gets no answer counts as a hang",
        || Box::new(Events(weak::dial_timeout_as_hung)),
    ),
    engine_mutation(
        "resets-receiving-connections",
        4,
        ("apiserver-without-descriptors", 2),
        "after a hang even connections that received something are reset",
        || Box::new(ResetsReceiving),
    ),
    Mutation {
        name: "closed-window-as-silence",
        invariant: 4,
        revealed_by: ("apiserver-does-not-read", 1),
        what: "a closed TCP window counts as silence, as it does for the kernel's user timeout",
        how: MutationKind::Socket(SocketDefect::ClosedWindowsAreSilent),
    },
    Mutation {
        name: "reset-overtakes-data",
        invariant: 17,
        revealed_by: ("clients-pause", 1),
        what: "a reset discards the bytes that were received before it",
        how: MutationKind::Socket(SocketDefect::ResetsOvertakeData),
    },
    Mutation {
        name: "overlooks-ends",
        invariant: 17,
        revealed_by: ("clients-pause", 1),
        what: "an end of a connection is noticed only when all bytes before it have been read",
        how: MutationKind::Socket(SocketDefect::EndsAreHidden),
    },
    engine_mutation(
        "rejects-verified",
        4,
        ("ca-replaced-in-three-steps", 1),
        "a new CA file rejects all endpoints that were verified",
        || Box::new(Events(trusting::rejects_verified)),
    ),
    engine_mutation(
        "resets-at-first-etcd-failure",
        4,
        ("etcd-stalls-repeatedly", 1),
        "one failed check of etcd resets the connections, whatever the other apiservers say",
        ResetsUnconfirmed::for_etcd,
    ),
    engine_mutation(
        "resets-exec-without-etcd",
        4,
        ("apiserver-loses-etcd", 1),
        "lost etcd resets even the connections without HTTP/2",
        || Box::new(resets::ResetsAllProtocols),
    ),
    engine_mutation(
        "empties-a-second-apiserver",
        4,
        ("two-apiservers-lose-etcd", 1),
        "the engine forgets that an apiserver has no etcd once it has emptied that apiserver",
        || Box::new(resets::ForgetsEmptied::default()),
    ),
    engine_mutation(
        "resets-without-control",
        4,
        ("node-without-network", 1),
        "silent connections are reset after 5 s although no other apiserver answers",
        ResetsUnconfirmed::for_silence,
    ),
    engine_mutation(
        "ignores-lost-etcd",
        5,
        ("apiserver-loses-etcd", 1),
        "the body of a failing /readyz is not read",
        || Box::new(Events(resets::ignores_lost_etcd)),
    ),
    engine_mutation(
        "ignores-waiting-clients",
        5,
        ("apiserver-hangs-under-leaders", 1),
        "the size of the cluster delays the probes of a node whose client waits",
        || Box::new(Events(resets::ignores_waiting_clients)),
    ),
    engine_mutation(
        "never-resets",
        5,
        ("apiserver-hangs", 1),
        "connections to a hung endpoint are not reset",
        || Box::new(Effects(|effect| !matches!(effect, Effect::Reset(_)))),
    ),
    engine_mutation(
        "late-probe-results",
        5,
        ("apiserver-hangs", 1),
        "the engine gets failed probes twelve seconds late",
        || Box::new(Late::default()),
    ),
    engine_mutation(
        "ignores-records",
        6,
        ("an-hour-of-noise", 1),
        "the engine does not get other nodes' records",
        || Box::new(Drops(|event| matches!(event, Event::Record(_)))),
    ),
    engine_mutation(
        "empties-routing",
        6,
        ("apiserver-crashes", 2),
        "the routing is emptied when an endpoint is down",
        || Box::new(EmptiesRouting),
    ),
    engine_mutation(
        "ignores-unreachable",
        6,
        ("path-forbidden", 1),
        "an unreachable endpoint does not count as failed",
        || {
            Box::new(Events(|event| match event {
                Event::ProbeFinished(ProbeResult {
                    outcome: outcome @ ProbeOutcome::Unreachable(_),
                    ..
                }) => {
                    *outcome = ProbeOutcome::LocalError("not tried".to_owned());
                }
                Event::Traffic {
                    event: observed @ UpstreamEvent::Unreachable(_),
                    ..
                } => {
                    *observed = UpstreamEvent::LocalError("not tried".to_owned());
                }
                _ => {}
            }))
        },
    ),
    engine_mutation(
        "inverted-round-trips",
        7,
        ("zone-80-ms-away", 1),
        "distant endpoints seem near, and near ones distant",
        || {
            Box::new(Events(|event| {
                if let Event::ProbeFinished(ProbeResult { rtt: Some(rtt), .. }) = event {
                    *rtt = Duration::from_millis(200).saturating_sub(*rtt);
                }
            }))
        },
    ),
    engine_mutation(
        "ignores-distance",
        7,
        ("zone-80-ms-away", 1),
        "all upstreams are equally good",
        || {
            Box::new(Routes(|routing| {
                each(routing, |upstream| upstream.group = 0);
            }))
        },
    ),
    engine_mutation(
        "unstable-round-trips",
        8,
        ("an-hour-of-noise", 1),
        "measured round trips are ten times as long every other minute",
        || Box::new(UnstableRoundTrips::default()),
    ),
    engine_mutation(
        "constant-round-trips",
        8,
        ("from-10-to-30-ms", 1),
        "the first round trip to an endpoint is never corrected",
        || Box::new(ConstantRoundTrips::default()),
    ),
    engine_mutation(
        "one-address-per-name",
        8,
        ("balancer-dns-rotates", 1),
        "of the addresses behind a name the engine gets one, and another one each time",
        || Box::new(OneAddressPerName::default()),
    ),
    engine_mutation(
        "short-probes-pass",
        8,
        ("path-mtu-black-hole", 1),
        "a probe succeeds although a client's longer ClientHello would be lost",
        || Box::new(Events(weak::short_probes_pass)),
    ),
    engine_mutation(
        "same-upstream",
        9,
        ("busy", 1),
        "all nodes prefer the same upstream",
        || {
            Box::new(Routes(|routing| {
                let first = routing
                    .upstreams
                    .iter()
                    .map(|upstream| upstream.endpoint)
                    .min();
                each(routing, |upstream| {
                    upstream.weight = if Some(upstream.endpoint) == first {
                        1_000
                    } else {
                        1
                    }
                });
            }))
        },
    ),
    engine_mutation(
        "least-loaded",
        9,
        ("busy", 1),
        "all nodes choose the upstream that last had the fewest connections",
        || {
            Box::new(Routes(|routing| {
                let lightest = routing
                    .upstreams
                    .iter()
                    .filter(|upstream| upstream.group == 0)
                    .map(|upstream| (upstream.weight, upstream.endpoint))
                    .max();
                each(routing, |upstream| {
                    upstream.weight =
                        if Some(upstream.endpoint) == lightest.map(|(_, endpoint)| endpoint) {
                            1_000
                        } else {
                            1
                        }
                });
            }))
        },
    ),
    engine_mutation(
        "repeats-probes",
        10,
        ("no-faults", 1),
        "each probe is sent twelve times",
        || Box::new(RepeatsProbes),
    ),
    engine_mutation(
        "ignores-cluster-size",
        10,
        ("failure-in-large-cluster", 1),
        "each node probes as if it were alone",
        || {
            Box::new(Events(|event| match event {
                Event::ClusterSize(nodes) => *nodes = 1,
                Event::Cached { cluster_size, .. } => *cluster_size = 1,
                _ => {}
            }))
        },
    ),
    engine_mutation(
        "gives-up",
        11,
        ("apiserver-hangs-for-a-minute", 1),
        "after 15 s the routing is emptied",
        || Box::new(GivesUp),
    ),
    engine_mutation(
        "never-resets-leases",
        11,
        ("apiserver-hangs-for-a-minute", 1),
        "connections are never reset, so a kubelet waits for its own timeout",
        || Box::new(Effects(|effect| !matches!(effect, Effect::Reset(_)))),
    ),
    engine_mutation(
        "resets-suspects-differential",
        12,
        ("differential", 1),
        "connections to a suspect endpoint are reset at once",
        || Box::new(ResetsSuspects),
    ),
    engine_mutation(
        "refused-as-hung-differential",
        12,
        ("differential", 63),
        "a refused probe counts as a hang",
        || Box::new(Events(weak::refused_as_hung)),
    ),
    moves::IGNORES_DRAINS,
    moves::MOVES_WAITING_CLIENTS,
    moves::MOVES_ALL_PROTOCOLS,
    moves::NEVER_REBALANCES,
    gossip::ACCEPTS_FORGERIES,
    gossip::IGNORES_VERSIONS,
    gossip::FORGETS_REMOVALS,
    gossip::IGNORES_COOKIES,
    gossip::TRUSTS_ONE_REPORTER,
    gossip::PUSHES_ONCE,
    gossip::IGNORES_OWN_RECORD,
    gossip::ANSWERS_THE_SENDER,
    gossip::BELIEVES_FIRST_ANSWER,
    ranking::DENIED_AS_READY,
    ranking::NO_DAMPING,
    ranking::IGNORES_RECOVERY,
    ranking::ABANDONS_DIALS,
    ranking::NO_SLOW_START,
    ranking::WEIGHT_PER_ADDRESS,
    ranking::BELIEVES_PRIORS,
    engine_mutation(
        "busy-loops",
        0,
        ("no-faults", 1),
        "after five seconds the engine always asks to be called at once",
        || Box::new(BusyLoops::default()),
    ),
];

/// Not in [`ALL`], because it is no defect that a check must detect. Compare the figures of its
/// scenario with and without it.
const WITHOUT_PRIORS: Mutation = engine_mutation(
    "without-priors",
    0,
    ("new-node-among-far-apiservers", 1),
    "reported round trips are discarded",
    || Box::new(Drops(|event| matches!(event, Event::Priors(_)))),
);

fn each(routing: &mut Routing, change: impl FnMut(&mut Upstream)) {
    routing.upstreams.iter_mut().for_each(change);
}

struct Events(fn(&mut Event));

impl Mutator for Events {
    fn event(&mut self, _: Moment, mut event: Event) -> Vec<Event> {
        (self.0)(&mut event);
        vec![event]
    }
}

struct Drops(fn(&Event) -> bool);

impl Mutator for Drops {
    fn event(&mut self, _: Moment, event: Event) -> Vec<Event> {
        if (self.0)(&event) {
            Vec::new()
        } else {
            vec![event]
        }
    }
}

struct Effects(fn(&Effect) -> bool);

impl Mutator for Effects {
    fn effects(&mut self, _: Moment, mut effects: Vec<Effect>) -> Vec<Effect> {
        effects.retain(self.0);
        effects
    }
}

struct Routes(fn(&mut Routing));

impl Mutator for Routes {
    fn effects(&mut self, _: Moment, mut effects: Vec<Effect>) -> Vec<Effect> {
        for effect in &mut effects {
            if let Effect::UpdateRouting(routing) = effect {
                (self.0)(routing);
            }
        }
        effects
    }
}

/// Routes only the first upstream that was ready.
#[derive(Default)]
struct OneUpstream(Option<Endpoint>);

impl Mutator for OneUpstream {
    fn effects(&mut self, _: Moment, mut effects: Vec<Effect>) -> Vec<Effect> {
        for effect in &mut effects {
            if let Effect::UpdateRouting(routing) = effect {
                let ready = routing
                    .upstreams
                    .iter()
                    .find(|upstream| upstream.state == HealthState::Ready);
                let only = *self.0.get_or_insert(match ready {
                    Some(ready) => ready.endpoint,
                    None => continue,
                });
                routing
                    .upstreams
                    .retain(|upstream| upstream.endpoint == only);
            }
        }
        effects
    }
}

/// Routes endpoints that gossip names, verified or not.
#[derive(Default)]
struct TrustsGossip(BTreeSet<SocketAddr>);

impl Mutator for TrustsGossip {
    fn event(&mut self, _: Moment, event: Event) -> Vec<Event> {
        if let Event::Record(record) = &event {
            self.0
                .extend(record.endpoints.iter().map(|endpoint| endpoint.addr()));
        }
        vec![event]
    }

    fn effects(&mut self, _: Moment, mut effects: Vec<Effect>) -> Vec<Effect> {
        if effects
            .iter()
            .any(|effect| matches!(effect, Effect::Notice(Notice::EndpointAdded { .. })))
        {
            if !effects
                .iter()
                .any(|effect| matches!(effect, Effect::UpdateRouting(_)))
            {
                effects.push(Effect::UpdateRouting(Routing::default()));
            }
            // Waiting clients are released to it.
            effects.push(Effect::ReleaseClients);
        }
        for effect in &mut effects {
            if let Effect::UpdateRouting(routing) = effect {
                let known: BTreeSet<SocketAddr> = routing
                    .upstreams
                    .iter()
                    .map(|upstream| upstream.endpoint.addr())
                    .collect();
                routing.upstreams.extend(
                    self.0
                        .difference(&known)
                        .map(|addr| gossiped_upstream(*addr)),
                );
            }
        }
        effects
    }
}

fn gossiped_upstream(addr: SocketAddr) -> Upstream {
    Upstream {
        endpoint: addr.into(),
        state: HealthState::Ready,
        answers_probes: true,
        group: 0,
        weight: 1_000,
        rtt: None,
        attempt_delay: Duration::from_millis(250),
        dial_timeout: Duration::from_secs(2),
        first_byte_timeout: Duration::from_secs(2),
        sources: vec![Source::Gossip],
    }
}

/// Delays the results of failed probes.
#[derive(Default)]
struct Late(VecDeque<(Moment, Event)>);

impl Mutator for Late {
    fn event(&mut self, now: Moment, event: Event) -> Vec<Event> {
        let mut events = Vec::new();
        while self.0.front().is_some_and(|(at, _)| *at <= now) {
            events.extend(self.0.pop_front().map(|(_, event)| event));
        }
        let failed = matches!(
            &event,
            Event::ProbeFinished(ProbeResult {
                outcome: ProbeOutcome::DialTimedOut
                    | ProbeOutcome::HandshakeTimedOut { .. }
                    | ProbeOutcome::AnswerTimedOut
                    | ProbeOutcome::Refused,
                ..
            })
        );
        if failed {
            self.0.push_back((now + Duration::from_secs(12), event));
        } else {
            events.push(event);
        }
        events
    }

    fn due(&self) -> Option<Moment> {
        self.0.front().map(|(at, _)| *at)
    }
}

/// Empties the routing when an endpoint is down.
struct EmptiesRouting;

impl Mutator for EmptiesRouting {
    fn effects(&mut self, _: Moment, mut effects: Vec<Effect>) -> Vec<Effect> {
        for effect in &mut effects {
            if let Effect::UpdateRouting(routing) = effect
                && routing
                    .upstreams
                    .iter()
                    .any(|upstream| upstream.state == HealthState::Down)
            {
                routing.upstreams.clear();
            }
        }
        effects
    }
}

/// Repeats each probe.
struct RepeatsProbes;

impl Mutator for RepeatsProbes {
    fn effects(&mut self, _: Moment, effects: Vec<Effect>) -> Vec<Effect> {
        let times = |effect: &Effect| {
            if matches!(effect, Effect::Probe(_)) {
                12
            } else {
                1
            }
        };
        effects
            .into_iter()
            .flat_map(|effect| std::iter::repeat_n(effect.clone(), times(&effect)))
            .collect()
    }
}

/// Empties the routing after a while.
struct GivesUp;

impl Mutator for GivesUp {
    fn effects(&mut self, now: Moment, mut effects: Vec<Effect>) -> Vec<Effect> {
        if now > Moment::START + Duration::from_secs(15) {
            effects.retain(|effect| {
                !matches!(effect, Effect::UpdateRouting(_) | Effect::ReleaseClients)
            });
            effects.push(Effect::UpdateRouting(Routing::default()));
        }
        effects
    }
}

/// Has a deadline that never moves on, so that the engine is called without end.
#[derive(Default)]
struct BusyLoops(Option<Moment>);

impl Mutator for BusyLoops {
    fn event(&mut self, now: Moment, event: Event) -> Vec<Event> {
        self.0.get_or_insert(now + Duration::from_secs(5));
        vec![event]
    }

    fn due(&self) -> Option<Moment> {
        self.0
    }
}
