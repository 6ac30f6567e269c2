//! Decides when this node passes its [`LocalHealth`] to gossip, and when it writes the peer cache.
//!
//! | change | published | reason |
//! |---|---|---|
//! | the state of this node's own apiserver | [`MIN_APISERVER_CHANGE_INTERVAL`] after the last such change | each change is a signed record, which is pushed to all nodes |
//! | the health state of an endpoint | at once | gossip limits the rate of Reports and pushes |
//! | a number of connections; a round trip, considerably | [`PUBLISH_INTERVAL`] after the last publication | these numbers change all the time |

use std::collections::BTreeSet;
use std::time::Duration;

use super::state::CacheContent;
use crate::engine::event::{CachedEndpoint, HealthState, LocalHealth, Observation};
use crate::engine::known_endpoint::{Dropped, KnownEndpoint};
use crate::engine::policy::{MAX_OBSERVATIONS, MIN_APISERVER_CHANGE_INTERVAL, PUBLISH_INTERVAL};
use crate::engine::{Effect, Engine};

/// The peer cache is written at least this often, so that the ages in it are approximately right.
const SAVE_INTERVAL: Duration = Duration::from_secs(600);
/// A round trip has changed considerably if it differs by more than this factor.
const CHANGE_FACTOR: f64 = 1.5;

impl Engine {
    pub(super) fn publish_health(&mut self) {
        let health = self.local_health();
        let published = &mut self.published;
        let is_new_apiserver_state = published.health.apiserver != health.apiserver;
        published.next_due = if is_new_apiserver_state {
            Some(published.apiserver_due)
        } else if has_state_change(
            &published.health,
            &health,
            self.endpoints.len() <= MAX_OBSERVATIONS,
        ) {
            Some(self.now)
        } else {
            has_considerable_change(&published.health, &health).then_some(published.numbers_due)
        };
        if published.next_due.take_if(|due| *due <= self.now).is_some() {
            if is_new_apiserver_state {
                published.apiserver_due = self.now + MIN_APISERVER_CHANGE_INTERVAL;
            }
            published.numbers_due = self.now + PUBLISH_INTERVAL;
            published.health = health.clone();
            self.effects.push(Effect::Publish(health));
        }
    }

    fn local_health(&self) -> LocalHealth {
        let mut nearest: Vec<&KnownEndpoint> = self.endpoints.values().collect();
        nearest.sort_by_cached_key(|known| {
            let is_down = known.health.state() == HealthState::Down;
            (
                // Of the endpoints that are down, the latest failure is the news.
                is_down.then(|| known.failing_for(self.now)),
                known.latency.estimate().unwrap_or(Duration::MAX),
                self.public_tag(known),
            )
        });
        let observations = nearest
            .iter()
            .take(MAX_OBSERVATIONS)
            .map(|known| Observation {
                endpoint: self.public_tag(known),
                // The round trip to this node's own apiserver says nothing about the path of any
                // other node.
                rtt: known.latency.own_estimate().filter(|_| !known.is_local()),
                state: known.health.state(),
                connections: known.connections,
            });
        let local = self.endpoints.values().find(|known| known.is_local());
        LocalHealth {
            apiserver: local
                .and_then(KnownEndpoint::claim)
                .or(self.published.health.apiserver),
            observations: observations.collect(),
        }
    }

    pub(super) fn save_endpoints(&mut self) {
        let kept: Vec<&KnownEndpoint> = self
            .endpoints
            .values()
            .filter(|known| {
                known.is_discovered() && matches!(known.dropped, None | Some(Dropped::Moved))
            })
            .filter(|known| {
                known.health.is_verified()
                    || (known.cached_age.is_some() && known.health.rejection().is_none())
            })
            .collect();
        let content: CacheContent = (
            kept.iter()
                .map(|known| (known.endpoint, known.node))
                .collect(),
            self.cluster.counted_size(),
        );
        let is_due = match &self.published.cache {
            Some((then, last)) => *last != content || self.now.since(*then) >= SAVE_INTERVAL,
            // After a start, a node that has found nothing yet must not overwrite the cache of an
            // earlier run.
            None => content != (BTreeSet::new(), 1),
        };
        if !is_due {
            return;
        }
        let endpoints = kept.iter().filter_map(|known| {
            Some(CachedEndpoint {
                endpoint: known.endpoint,
                node: known.node,
                age: known.verification_age(self.now)?,
            })
        });
        self.effects.push(Effect::SaveEndpoints {
            endpoints: endpoints.collect(),
            cluster_size: self.cluster.counted_size(),
        });
        self.published.cache = Some((self.now, content));
    }
}

/// Whether the health state of an endpoint has changed. Unless the observations cover all endpoints
/// (`is_complete`), noise decides which endpoints are among them, so a newcomer is no change.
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
    let differs = |one: f64, two: f64| one.max(two) > one.min(two) * CHANGE_FACTOR;
    // An unmeasured round trip differs from every measured round trip.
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
                    // Most nodes have only a few connections, so each one counts for the cluster view.
                    observation.connections != previous.connections
                        || differs(seconds(observation), seconds(previous))
                })
        })
}
