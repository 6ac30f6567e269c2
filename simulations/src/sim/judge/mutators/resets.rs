//! Agents that reset working connections, or reset broken ones late.

use std::time::Duration;

use prismesh::internal::engine::event::{
    HealthState, Notice, ProbeOutcome, ResetCondition, ResetOrder, ResetReason, ResetScope,
    UpstreamEvent,
};
use prismesh::internal::engine::{Effect, Endpoint, Event, Moment};

use crate::sim::play::node::mutation::Mutator;

/// Resets connections that have received nothing since now, which is every quiet one.
fn reset(endpoint: Endpoint, now: Moment) -> Effect {
    Effect::Reset(ResetOrder {
        endpoint,
        reason: ResetReason::Hung,
        scope: ResetScope::All,
        condition: ResetCondition::NothingReceivedSince(now),
        spread: Duration::ZERO,
    })
}

#[derive(Default)]
pub(crate) struct ResetsAtRandom {
    best: Option<Endpoint>,
    next: Option<Moment>,
}

impl Mutator for ResetsAtRandom {
    fn effects(&mut self, now: Moment, mut effects: Vec<Effect>) -> Vec<Effect> {
        for effect in &effects {
            if let Effect::UpdateRouting(routing) = effect {
                self.best = routing.upstreams.first().map(|upstream| upstream.endpoint);
            }
        }
        let due = *self.next.get_or_insert(now + Duration::from_secs(10));
        if let Some(endpoint) = self.best.filter(|_| now >= due) {
            self.next = Some(now + Duration::from_secs(10));
            effects.push(reset(endpoint, now));
        }
        effects
    }

    fn due(&self) -> Option<Moment> {
        self.next
    }
}

/// Resets connections to suspected endpoints.
pub(crate) struct ResetsSuspects;

impl Mutator for ResetsSuspects {
    fn effects(&mut self, now: Moment, mut effects: Vec<Effect>) -> Vec<Effect> {
        let suspects = effects.iter().filter_map(|effect| match effect {
            Effect::Notice(Notice::HealthChanged {
                endpoint,
                to: HealthState::Suspect | HealthState::Down,
                ..
            }) => Some(*endpoint),
            _ => None,
        });
        let resets: Vec<Effect> = suspects.map(|endpoint| reset(endpoint, now)).collect();
        effects.extend(resets);
        effects
    }
}

/// Resets all connections of a hung endpoint, even those that receive data.
pub(crate) struct ResetsReceiving;

impl Mutator for ResetsReceiving {
    fn effects(&mut self, _: Moment, mut effects: Vec<Effect>) -> Vec<Effect> {
        for effect in &mut effects {
            if let Effect::Reset(order) = effect {
                order.condition = ResetCondition::Always;
            }
        }
        effects
    }
}

pub(crate) struct ResetsAllProtocols;

impl Mutator for ResetsAllProtocols {
    fn effects(&mut self, _: Moment, mut effects: Vec<Effect>) -> Vec<Effect> {
        for effect in &mut effects {
            if let Effect::Reset(order) = effect {
                order.scope = ResetScope::All;
            }
        }
        effects
    }
}

/// Resets connections as soon as it sees a fault, without asking a control endpoint.
pub(crate) struct ResetsUnconfirmed {
    shows_fault: fn(&Event) -> Option<Endpoint>,
    failing: Option<Endpoint>,
}

impl ResetsUnconfirmed {
    pub(crate) fn for_etcd() -> Box<dyn Mutator> {
        Box::new(ResetsUnconfirmed {
            shows_fault: |event| match event {
                Event::ProbeFinished(probe) if probe.has_lost_etcd => Some(probe.endpoint),
                _ => None,
            },
            failing: None,
        })
    }

    pub(crate) fn for_silence() -> Box<dyn Mutator> {
        Box::new(ResetsUnconfirmed {
            shows_fault: |event| match event {
                Event::Traffic {
                    endpoint,
                    event: UpstreamEvent::FellSilent(silence),
                } if silence.seen.since(silence.since) >= Duration::from_secs(5) => Some(*endpoint),
                _ => None,
            },
            failing: None,
        })
    }
}

impl Mutator for ResetsUnconfirmed {
    fn event(&mut self, _: Moment, event: Event) -> Vec<Event> {
        self.failing = (self.shows_fault)(&event);
        vec![event]
    }

    fn effects(&mut self, now: Moment, mut effects: Vec<Effect>) -> Vec<Effect> {
        effects.extend(self.failing.take().map(|endpoint| reset(endpoint, now)));
        effects
    }
}

/// Makes an apiserver seem to refuse probes once its connections were reset for lost etcd.
#[derive(Default)]
pub(crate) struct ForgetsEmptied(Option<Endpoint>);

impl Mutator for ForgetsEmptied {
    fn event(&mut self, _: Moment, mut event: Event) -> Vec<Event> {
        match &mut event {
            Event::ResetFinished(result) if result.reason == ResetReason::EtcdLost => {
                self.0.get_or_insert(result.endpoint);
            }
            Event::ProbeFinished(probe) if Some(probe.endpoint) == self.0 => {
                (probe.has_lost_etcd, probe.outcome) = (false, ProbeOutcome::Refused);
            }
            _ => {}
        }
        vec![event]
    }
}

pub(crate) fn ignores_lost_etcd(event: &mut Event) {
    if let Event::ProbeFinished(probe) = event {
        probe.has_lost_etcd = false;
    }
}

/// The defect shows only in a large cluster, so the agent is made to believe in one.
pub(crate) fn ignores_waiting_clients(event: &mut Event) {
    match event {
        Event::ClusterSize(nodes @ 2..) => *nodes = 5_000,
        Event::Traffic {
            event: UpstreamEvent::ClientWaits,
            ..
        } => *event = Event::Wake,
        _ => {}
    }
}
