//! Decides when a redirect gets a heartbeat, and when the redirect rests.
//!
//! This state machine stands beside [`Engine`](super::Engine): no other decision depends on it, so
//! its inputs need not be recorded. `src/agent/heartbeat.rs` drives it.

use serde::{Deserialize, Serialize};

use super::policy::{
    HEARTBEAT_EXPIRY, HEARTBEAT_INTERVAL, MAX_HEARTBEAT_PAUSE, MAX_USAGE_TO_REDIRECT_PODS,
    REDIRECT_HOLD_DOWN,
};
use super::{Endpoint, Moment, Routing};

/// In all states but `Active`, clients connect as they would without prismesh.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RedirectState {
    Active,
    #[default]
    Starting,
    Stopping,
    Local,
    NoApiserver,
    NoHeartbeat,
    NoListener,
    NoRoom,
}

/// What the agent observes before each heartbeat.
pub(crate) struct Situation<'a> {
    pub(crate) is_stopping: bool,
    /// The agent holds the address to which the rules lead. Otherwise any user could listen there.
    pub(crate) has_listener: bool,
    /// This node has the redirected address itself.
    pub(crate) is_local: bool,
    pub(crate) routing: &'a Routing,
    /// How much of `max-connections` is in use, in percent.
    pub(crate) usage: usize,
}

/// The schedule of the heartbeats for one redirected address.
#[derive(Default)]
pub(crate) struct Schedule {
    /// The redirected address; [`None`] for the ClusterIP.
    load_balancer: Option<Endpoint>,
    state: RedirectState,
    /// When the first and the last of the heartbeats that have failed in a row were sent.
    failures: Option<(Moment, Moment)>,
    /// When the proxy last lacked room for these clients.
    held_since: Option<Moment>,
}

impl Schedule {
    pub(crate) fn new(load_balancer: Option<Endpoint>) -> Schedule {
        Schedule {
            load_balancer,
            ..Schedule::default()
        }
    }

    pub(crate) fn state(&self) -> RedirectState {
        self.state
    }

    /// To be called once in each [`HEARTBEAT_INTERVAL`]. Returns whether to send a heartbeat.
    pub(crate) fn handle_beat(&mut self, now: Moment, situation: &Situation<'_>) -> bool {
        let reason = self.reason_to_rest(situation);
        if reason == Some(RedirectState::NoRoom) {
            self.held_since = Some(now);
        }
        let is_held = (self.held_since).is_some_and(|at| now.since(at) < REDIRECT_HOLD_DOWN);
        if let Some(state) = reason.or(is_held.then_some(RedirectState::NoRoom)) {
            (self.state, self.failures) = (state, None);
            return false;
        }
        // Without the rules, heartbeats reach the real load balancer, so they slow down.
        self.failures.is_none_or(|(first, last)| {
            now.since(last) >= (last.since(first) / 2).min(MAX_HEARTBEAT_PAUSE)
        })
    }

    pub(crate) fn handle_heartbeat(&mut self, sent: Moment, has_arrived: bool) {
        if has_arrived {
            (self.state, self.failures) = (RedirectState::Active, None);
            return;
        }
        let first = self.failures.map_or(sent, |(first, _)| first);
        self.failures = Some((first, sent));
        if sent.since(first) + HEARTBEAT_INTERVAL >= HEARTBEAT_EXPIRY {
            self.state = RedirectState::NoHeartbeat;
        } else if self.state != RedirectState::Active {
            self.state = RedirectState::Starting;
        }
    }

    fn reason_to_rest(&self, situation: &Situation<'_>) -> Option<RedirectState> {
        let max_usage = (self.load_balancer).map_or(MAX_USAGE_TO_REDIRECT_PODS, |_| 100);
        Some(if situation.is_stopping {
            RedirectState::Stopping
        } else if !situation.has_listener {
            RedirectState::NoListener
        } else if situation.is_local && self.load_balancer.is_some() {
            RedirectState::Local
        } else if !situation.routing.has_available_apiserver() {
            RedirectState::NoApiserver
        } else if situation.usage >= max_usage {
            RedirectState::NoRoom
        } else {
            return None;
        })
    }
}
