//! Agents that prefer an apiserver too early or too much, or use it too late.

use std::collections::BTreeMap;
use std::time::Duration;

use prismesh::internal::engine::event::{ApiserverState, HealthState, ProbeOutcome, ProbeResult};
use prismesh::internal::engine::{Effect, Endpoint, EndpointTag, Event, Moment};

use super::{Events, Routes, each, engine_mutation};
use crate::sim::model::world::tcp::SocketDefect;
use crate::sim::play::node::mutation::{Mutation, MutationKind, Mutator};

pub(super) const DENIED_AS_READY: Mutation = engine_mutation(
    "denied-as-ready",
    18,
    ("apiserver-starts-slowly", 1),
    "an answer of 401 or 403 counts as 200",
    || {
        Box::new(Events(|event| {
            if let Event::ProbeFinished(ProbeResult {
                outcome:
                    ProbeOutcome::Status {
                        code: code @ (401 | 403),
                        ..
                    },
                ..
            }) = event
            {
                *code = 200;
            }
        }))
    },
);

pub(super) const NO_DAMPING: Mutation = engine_mutation(
    "no-damping",
    18,
    ("readiness-flaps", 1),
    "an endpoint ranks first as soon as it answers 200",
    || Box::new(NoDamping::default()),
);

pub(super) const IGNORES_RECOVERY: Mutation = engine_mutation(
    "ignores-recovery",
    18,
    ("apiserver-not-ready-but-serving", 1),
    "a claim of `ready` prompts no probe, and the periodic probes are those of 900 nodes",
    || {
        Box::new(Events(|event| match event {
            Event::ClusterSize(nodes) => *nodes = 900,
            Event::Record(record) => {
                record
                    .apiserver
                    .take_if(|claim| *claim == ApiserverState::Ready);
            }
            _ => {}
        }))
    },
);

pub(super) const ABANDONS_DIALS: Mutation = Mutation {
    name: "abandons-dials",
    invariant: 18,
    revealed_by: ("round-trip-jumps", 1),
    what: "each dial is abandoned after two seconds",
    how: MutationKind::Socket(SocketDefect::AbandonsDials),
};

pub(super) const NO_SLOW_START: Mutation = engine_mutation(
    "no-slow-start",
    18,
    ("apiserver-starts-slowly", 1),
    "an endpoint has its full weight as soon as it is ready",
    full_weights,
);

pub(super) const WEIGHT_PER_ADDRESS: Mutation = engine_mutation(
    "weight-per-address",
    18,
    ("apiserver-with-two-addresses", 1),
    "each address of a node has a full weight",
    full_weights,
);

pub(super) const BELIEVES_PRIORS: Mutation = engine_mutation(
    "believes-priors",
    18,
    ("false-round-trips", 1),
    "the round trips that other nodes report replace own samples",
    || Box::new(BelievesPriors::default()),
);

fn full_weights() -> Box<dyn Mutator> {
    Box::new(Routes(|routing| {
        each(routing, |upstream| upstream.weight = 1_000);
    }))
}

/// Holds whether the last answer of each endpoint was 200.
#[derive(Default)]
struct NoDamping(BTreeMap<Endpoint, bool>);

impl Mutator for NoDamping {
    fn event(&mut self, _: Moment, event: Event) -> Vec<Event> {
        if let Event::ProbeFinished(probe) = &event {
            self.0.insert(
                probe.endpoint,
                matches!(probe.outcome, ProbeOutcome::Status { code: 200, .. }),
            );
        }
        vec![event]
    }

    fn effects(&mut self, _: Moment, mut effects: Vec<Effect>) -> Vec<Effect> {
        for effect in &mut effects {
            if let Effect::UpdateRouting(routing) = effect {
                each(routing, |upstream| {
                    if self.0.get(&upstream.endpoint) == Some(&true) {
                        (upstream.state, upstream.group) = (HealthState::Ready, 0);
                    }
                });
            }
        }
        effects
    }
}

#[derive(Default)]
struct BelievesPriors(BTreeMap<EndpointTag, Duration>);

impl Mutator for BelievesPriors {
    fn event(&mut self, _: Moment, mut event: Event) -> Vec<Event> {
        match &mut event {
            Event::Priors(priors) => self.0.clone_from(priors),
            Event::ProbeFinished(ProbeResult {
                endpoint,
                rtt: Some(rtt),
                ..
            }) => {
                *rtt = self.0.get(&endpoint.tag()).copied().unwrap_or(*rtt);
            }
            _ => {}
        }
        vec![event]
    }
}
