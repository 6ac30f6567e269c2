//! Sits between a simulated agent and its engine: records events and effects, and lets a mutator
//! change them.

use std::sync::Arc;
use std::time::Duration;

use prismesh::internal::agent::policy_engine::PolicyEngine;
use prismesh::internal::engine::event::{Effect, Event, Notice};
use prismesh::internal::engine::{Engine, Moment};

use super::mutation::Mutator;
use crate::sim::model::log::{GossipInput, HealthChange};
use crate::sim::model::state::{MachineId, RunId};
use crate::sim::model::world::Sim;

/// More events than this at one instant are a livelock.
const AT_ONCE: u64 = 100_000;

pub(crate) struct ObservedEngine {
    pub(crate) engine: Engine,
    pub(crate) sim: Sim,
    pub(crate) machine: MachineId,
    pub(crate) run: RunId,
    pub(crate) mutator: Option<Box<dyn Mutator>>,
    pub(crate) interval: Duration,
}

impl ObservedEngine {
    fn step(&mut self, now: Moment, event: &Event) -> Vec<Effect> {
        let mut effects = self.engine.handle(now, event.clone());
        let interval = self.engine.probe_interval();
        let mut core = self.sim.core();
        let at = core.now;
        assert!(
            lab::seed::is_seeded(),
            "an engine runs outside the simulation's thread"
        );
        core.trace.step(at, self.run, event, &effects);
        assert!(
            core.trace.at_once.1 <= AT_ONCE,
            "more than {AT_ONCE} engine events at {at} ms: a livelock"
        );
        if interval != self.interval {
            self.interval = interval;
            core.log
                .intervals
                .entry(self.run)
                .or_default()
                .push((at, interval));
        }
        if let Event::ClientsWaiting(held) = event {
            core.log
                .waiting_clients
                .entry(self.machine)
                .or_default()
                .push((at, *held));
        }
        if let Some(input) = gossip_input(event) {
            core.log
                .gossip_inputs
                .entry(self.run)
                .or_default()
                .push((at, input));
        }
        drop(core);
        if let Some(mutator) = &mut self.mutator {
            effects = mutator.effects(now, effects);
        }
        self.record_effects(&effects);
        effects
    }

    /// Records effects for the invariants.
    fn record_effects(&self, effects: &[Effect]) {
        let mut core = self.sim.core();
        let at = core.now;
        for effect in effects {
            match effect {
                Effect::UpdateRouting(routing) => {
                    core.log
                        .routings
                        .entry(self.run)
                        .or_default()
                        .push((at, Arc::new(routing.clone())));
                }
                Effect::Notice(Notice::HealthChanged { endpoint, to, .. }) => {
                    core.log.health_changes.push(HealthChange {
                        at,
                        machine: self.machine,
                        endpoint: *endpoint,
                        to: *to,
                    });
                }
                Effect::Publish(health) => {
                    let published = core.log.own_apiserver.entry(self.run).or_default();
                    if let Some(state) = health
                        .apiserver
                        .filter(|state| published.last().is_none_or(|(_, last)| last != state))
                    {
                        published.push((at, state));
                    }
                }
                _ => {}
            }
        }
    }
}

fn gossip_input(event: &Event) -> Option<GossipInput> {
    match event {
        Event::Record(record) => Some(GossipInput::Record(record.clone())),
        Event::NodeRemoved { node } => Some(GossipInput::Removal(*node)),
        Event::ClusterSize(nodes) => Some(GossipInput::ClusterSize(*nodes)),
        Event::FailingElsewhere { failing } => Some(GossipInput::Failing(failing.clone())),
        _ => None,
    }
}

impl PolicyEngine for ObservedEngine {
    fn handle(&mut self, now: Moment, event: Event) -> Vec<Effect> {
        let events = match &mut self.mutator {
            Some(mutator) => mutator.event(now, event),
            None => vec![event],
        };
        events
            .into_iter()
            .flat_map(|event| self.step(now, &event))
            .collect()
    }

    fn next_deadline(&self) -> Option<Moment> {
        let mutator = self.mutator.as_ref().and_then(|mutator| mutator.due());
        self.engine.next_deadline().into_iter().chain(mutator).min()
    }

    fn inner(&self) -> &Engine {
        &self.engine
    }
}
