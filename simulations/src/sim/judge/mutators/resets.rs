//! Agents that reset working connections.

use std::time::Duration;

use prismesh::internal::engine::event::{HealthState, Notice, ResetReason};
use prismesh::internal::engine::{Effect, Endpoint, Moment};

use crate::sim::play::node::mutation::Mutator;

/// Resets connections that have received nothing since now, which is every quiet one.
fn reset(endpoint: Endpoint, now: Moment) -> Effect {
    Effect::Reset {
        endpoint,
        reason: ResetReason::Hung,
        silent_since: Some(now),
        spread: Duration::ZERO,
    }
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
            if let Effect::Reset { silent_since, .. } = effect {
                *silent_since = None;
            }
        }
        effects
    }
}
