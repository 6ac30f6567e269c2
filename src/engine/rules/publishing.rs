//! Decides when this node publishes a report to the cluster, and when it writes the peer cache.
//!
//! Every other node must process each report, so a report is sent only for a reason, and only after a delay since the last one:
//!
//! | reason | delay |
//! |---|---|
//! | the state of this node's own apiserver changed | [`MIN_HEALTH_REPORT_INTERVAL`] since the last report for this reason |
//! | the health state of an endpoint changed | [`health_report_interval`] |
//! | a round trip or a number of connections changed considerably | [`PUBLISH_INTERVAL`] |

use std::collections::BTreeSet;
use std::time::Duration;

use crate::engine::Engine;
use crate::engine::endpoint::{Endpoint, NodeId};
use crate::engine::event::{CachedEndpoint, Effect, LocalHealth, Observation};
use crate::engine::known_endpoint::KnownEndpoint;
use crate::engine::policy::{MAX_HEALTH_REPORTS_PER_SECOND, MAX_OBSERVATIONS, MIN_HEALTH_REPORT_INTERVAL, PUBLISH_INTERVAL};
use crate::engine::time::Moment;

/// The peer cache is written at least this often, so that the ages in it are approximately right.
const SAVE_INTERVAL: Duration = Duration::from_secs(600);
/// A round trip or a number of connections has changed considerably if it differs by more than this factor.
const CHANGE_FACTOR: f64 = 1.5;
/// Added to both numbers of connections before they are compared: a few more or less do not matter.
const CONNECTIONS_SLACK: f64 = 4.0;

/// What was published and saved last.
#[derive(Debug, Default)]
pub(crate) struct Published {
    health: Option<(Moment, LocalHealth)>,
    /// When a changed state of this node's own apiserver was last published.
    apiserver_changed: Option<Moment>,
    /// When the next report is due, if there is something to report.
    next_due: Option<Moment>,
    cache: Option<(Moment, CacheContent)>,
}

/// The part of the peer cache that is written at once when it changes: endpoints with their nodes, and the cluster's size.
type CacheContent = (BTreeSet<(Endpoint, Option<NodeId>)>, u32);

impl Published {
    pub(crate) fn next_due(&self) -> Option<Moment> {
        self.next_due
    }
}

impl Engine {
    pub(super) fn publish_health(&mut self, effects: &mut Vec<Effect>) {
        let health = self.health();
        let (due, urgent) = match &self.published.health {
            None => (self.now, health.apiserver.is_some()),
            Some((_, last)) if last.apiserver != health.apiserver => {
                (self.published.apiserver_changed.map_or(self.now, |then| then + MIN_HEALTH_REPORT_INTERVAL), true)
            }
            Some((then, last)) if self.has_health_change(last, &health) => {
                (*then + health_report_interval(self.cluster.size()), false)
            }
            Some((then, last)) if has_considerable_change(last, &health) => (*then + PUBLISH_INTERVAL, false),
            Some(_) => {
                self.published.next_due = None;
                return;
            }
        };
        if due > self.now {
            self.published.next_due = Some(due);
            return;
        }
        self.published.next_due = None;
        if urgent {
            self.published.apiserver_changed = Some(self.now);
        }
        self.published.health = Some((self.now, health.clone()));
        effects.push(Effect::Publish { health, urgent });
    }

    /// Whether the health state of an endpoint differs between the reports. If there are too many endpoints for one report, noise decides
    /// which ones are in it, so a new one is no change.
    fn has_health_change(&self, last: &LocalHealth, health: &LocalHealth) -> bool {
        let is_complete = self.endpoints.len() <= MAX_OBSERVATIONS;
        health.observations.iter().any(|observation| {
            let previous = last.observations.iter().find(|previous| previous.endpoint == observation.endpoint);
            previous.map_or(is_complete, |previous| previous.state != observation.state)
        })
    }

    fn health(&self) -> LocalHealth {
        let mut observations: Vec<(Option<Duration>, Observation)> =
            self.endpoints.values().map(|known| (known.latency.estimate(), self.observation(known))).collect();
        observations.sort_by_key(|(rtt, observation)| (rtt.is_none(), *rtt, observation.endpoint));
        observations.truncate(MAX_OBSERVATIONS);
        let last_apiserver = self.published.health.as_ref().and_then(|(_, last)| last.apiserver);
        let local = self.endpoints.values().find(|known| known.is_local());
        LocalHealth {
            apiserver: local.and_then(|known| known.health.apiserver_state()).or(last_apiserver),
            observations: observations.into_iter().map(|(_, observation)| observation).collect(),
        }
    }

    /// The round trip to this node's own apiserver is not reported, because no other node has the same one.
    fn observation(&self, known: &KnownEndpoint) -> Observation {
        Observation {
            endpoint: self.public_tag(known),
            rtt: if known.is_local() { None } else { known.latency.own_estimate() },
            state: known.health.state(),
            connections: known.connections,
        }
    }

    pub(super) fn save_endpoints(&mut self, effects: &mut Vec<Effect>) {
        let kept: Vec<&KnownEndpoint> = self
            .endpoints
            .values()
            .filter(|known| known.is_discovered() && known.former_configuration.is_empty() && !known.node_removed)
            .filter(|known| known.health.is_verified() || (known.cached_age.is_some() && known.health.rejection().is_none()))
            .collect();
        let content: CacheContent = (kept.iter().map(|known| (known.endpoint, known.node)).collect(), self.cluster.size());
        let is_due = match &self.published.cache {
            Some((then, last)) => *last != content || self.now.since(*then) >= SAVE_INTERVAL,
            // After a start, a node that has found nothing yet must not overwrite the cache of an earlier run.
            None => content != (BTreeSet::new(), 1),
        };
        if !is_due {
            return;
        }
        let endpoints = kept.iter().filter_map(|known| {
            Some(CachedEndpoint { endpoint: known.endpoint, node: known.node, age: known.verification_age(self.now)? })
        });
        effects.push(Effect::SaveEndpoints { endpoints: endpoints.collect(), cluster_size: self.cluster.size() });
        self.published.cache = Some((self.now, content));
    }
}

/// Minimum time between two reports because of health states. It grows with the cluster: all nodes observe the same failure, and every
/// node receives the reports of all.
fn health_report_interval(cluster_size: u32) -> Duration {
    (Duration::from_secs(u64::from(cluster_size)) / MAX_HEALTH_REPORTS_PER_SECOND)
        .clamp(MIN_HEALTH_REPORT_INTERVAL, PUBLISH_INTERVAL)
}

fn has_considerable_change(last: &LocalHealth, health: &LocalHealth) -> bool {
    let differs = |one: f64, two: f64| one.max(two) > one.min(two) * CHANGE_FACTOR;
    let connections = |observation: &Observation| f64::from(observation.connections) + CONNECTIONS_SLACK;
    // An unmeasured round trip differs from every measured one.
    let seconds = |observation: &Observation| observation.rtt.map_or(f64::MAX, |rtt| rtt.as_secs_f64().max(1e-4));
    last.observations.len() != health.observations.len()
        || health.observations.iter().any(|observation| {
            last.observations.iter().find(|previous| previous.endpoint == observation.endpoint).is_none_or(|previous| {
                differs(connections(observation), connections(previous)) || differs(seconds(observation), seconds(previous))
            })
        })
}
