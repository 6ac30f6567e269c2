//! Decides when the engine passes this node's view of the apiservers ([`LocalHealth`]) to gossip.
//!
//! A change in the state of the node's own apiserver is signed and sent to all nodes, so it is
//! passed on at most once per [`MIN_STATUS_INTERVAL`]. A change in an endpoint's health is passed
//! on at once, because gossip has its own rate limit. Connection counts and round trips change all
//! the time, so they wait until [`NUMBERS_INTERVAL`] after the last publication.
//!
//! The figures of the apiserver's CPU travel with the ordinary answers. Only while an apiserver is slow
//! are they pushed to all nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use super::endpoint::Endpoint;
use super::event::{ApiserverState, Cpu, Effect, HealthState, LocalHealth, Observation};
use super::monitor::Monitor;
use super::policy::{MAX_OBSERVATIONS, MAX_REASON_BYTES};
use super::time::Moment;

const MIN_STATUS_INTERVAL: Duration = Duration::from_secs(1);
const NUMBERS_INTERVAL: Duration = Duration::from_secs(10);
/// The least time between two pushes of figures. They come once a second, so every second one is pushed.
const MIN_PUSH_INTERVAL: Duration = Duration::from_millis(1_500);
/// A measured round-trip time is gossiped again only if it differs from the last gossiped value by
/// more than this factor.
const CHANGE_FACTOR: f64 = 1.5;

#[derive(Debug, Default)]
pub(super) struct HealthPublisher {
    published: LocalHealth,
    /// The earliest time to publish the next change of the local apiserver's state.
    status_due: Moment,
    /// The earliest time to gossip a change that affects only round trips and connection counts.
    numbers_due: Moment,
    cpu: Option<Cpu>,
    push_due: Moment,
}

impl HealthPublisher {
    /// Passes new figures of this node's apiserver on.
    pub(super) fn update_cpu(
        &mut self,
        now: Moment,
        cpu: Option<Cpu>,
        is_urgent: impl FnOnce() -> bool,
        effects: &mut Vec<Effect>,
    ) {
        if cpu == self.cpu {
            return;
        }
        self.cpu = cpu;
        effects.push(Effect::PublishCpu(cpu));
        if now >= self.push_due && is_urgent() {
            self.push_due = now + MIN_PUSH_INTERVAL;
            effects.push(Effect::PushRecord);
        }
    }

    /// Returns this node's view of the apiservers' health if it should be gossiped now: it has
    /// changed enough, and the rate limits allow it.
    pub(super) fn update(
        &mut self,
        now: Moment,
        monitors: &BTreeMap<Endpoint, Monitor>,
    ) -> Option<LocalHealth> {
        let (last, health) = (&self.published, local_health(monitors));
        if last.apiserver != health.apiserver {
            if now < self.status_due {
                return None;
            }
            self.status_due = now + MIN_STATUS_INTERVAL;
        } else if last.reason == health.reason
            && !has_state_change(last, &health, monitors.len() <= MAX_OBSERVATIONS)
            && (now < self.numbers_due || !has_considerable_change(last, &health))
        {
            return None;
        }
        self.numbers_due = now + NUMBERS_INTERVAL;
        self.published = health.clone();
        Some(health)
    }
}

fn local_health(monitors: &BTreeMap<Endpoint, Monitor>) -> LocalHealth {
    let mut nearest: Vec<_> = monitors.values().collect();
    nearest.sort_by_cached_key(|monitor| {
        let rtt = monitor.latency.estimate().unwrap_or(Duration::MAX);
        (monitor.state() == HealthState::Down, rtt, monitor.tag)
    });
    let observe = |monitor: &&Monitor| Observation {
        endpoint: monitor.tag,
        // Omit the RTT to the local apiserver: it says nothing about the network.
        rtt: monitor
            .latency
            .own_estimate()
            .filter(|_| !monitor.entry.is_local()),
        state: monitor.reported_state(),
        connections: monitor.connections,
    };
    let local = monitors.values().find(|monitor| monitor.entry.is_local());
    let reason = match local {
        Some(own) if own.status() == Some(ApiserverState::NotReady) => own.readyz_failure(),
        _ => "",
    };
    LocalHealth {
        apiserver: local.and_then(Monitor::status),
        reason: reason.chars().take(MAX_REASON_BYTES).collect(),
        observations: nearest.iter().take(MAX_OBSERVATIONS).map(observe).collect(),
    }
}

/// Whether any endpoint has a different health state in `health` than in `last`.
///
/// A new endpoint counts as a change only if `health` lists all endpoints (`is_complete`).
/// Otherwise it lists just the nearest, and latency noise alone can add one to the list.
fn has_state_change(last: &LocalHealth, health: &LocalHealth, is_complete: bool) -> bool {
    health.observations.iter().any(|observation| {
        let previous = last
            .observations
            .iter()
            .find(|previous| previous.endpoint == observation.endpoint);
        previous.map_or(is_complete, |previous| previous.state != observation.state)
    })
}

fn has_considerable_change(last: &LocalHealth, health: &LocalHealth) -> bool {
    let differs = |first: f64, second: f64| first.max(second) > first.min(second) * CHANGE_FACTOR;
    // Treat a missing round trip as huge, so that the first measurement counts as a change.
    let seconds = |observation: &Observation| {
        observation
            .rtt
            .map_or(f64::MAX, |rtt| rtt.as_secs_f64().max(1e-4))
    };
    last.observations.len() != health.observations.len()
        || health.observations.iter().any(|observation| {
            last.observations
                .iter()
                .find(|previous| previous.endpoint == observation.endpoint)
                .is_none_or(|previous| {
                    // Publish any change in the number of connections: most nodes have few, so even
                    // one matters.
                    observation.connections != previous.connections
                        || differs(seconds(observation), seconds(previous))
                })
        })
}
