//! Decides when the agent sends *heartbeats*: packets that keep the redirect's nftables rules
//! active. Without heartbeats, the redirect expires, and clients connect to the load balancer.
//!
//! This state machine is separate from [`Engine`](super::Engine). `src/agent/heartbeat.rs` drives
//! it.
//!
//! The agent stops the heartbeats when it reaches no apiserver directly, or is at its connection
//! limit, because the load balancer may still work. If the load balancer is down too, the
//! heartbeats continue for a while, so that clients can wait out a short outage at the agent. An
//! address of this node is never redirected, because health checks of a VIP must reach the real
//! server.
//!
//! Each interruption of the redirect starts a waiting period, the *hold-down*. After it, the
//! redirect is *stable*, and the root service resets the connections that bypassed the agent
//! ([`super::sweep`]). New connections are redirected during a hold-down, unless the agent crashed
//! or reached its connection limit.

use serde::{Deserialize, Serialize};

use super::policy::{
    CLIENT_WAIT_TIMEOUT, HEARTBEAT_EXPIRY, HEARTBEAT_INTERVAL, MAX_HEARTBEAT_PAUSE,
    MIN_REDIRECT_HOLD_DOWN, REDIRECT_HOLD_DOWN,
};
use super::{Endpoint, Moment, Routing};

/// In all states but `Active`, clients connect as they would without prismesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RedirectState {
    Active,
    Starting,
    Stopping,
    HeldDown,
    Local,
    NoApiserver,
    NoHeartbeat,
    NoListener,
    NoCapacity,
}

impl RedirectState {
    /// Whether the redirect is active, or is off on purpose because this node holds the address.
    pub(crate) fn is_as_intended(self) -> bool {
        matches!(self, RedirectState::Active | RedirectState::Local)
    }
}

/// What the agent observes before each heartbeat.
pub(crate) struct Situation<'a> {
    pub(crate) is_stopping: bool,
    /// Whether the agent listens at the redirect's target address. If not, the redirect must pause,
    /// because any local user could bind that address.
    pub(crate) has_listener: bool,
    /// Whether the redirected address is assigned to this node, as on the holder of a VIP.
    pub(crate) is_local: bool,
    pub(crate) routing: &'a Routing,
    /// How much of `max-connections` is in use, in percent.
    pub(crate) usage: usize,
}

/// The schedule of the heartbeats for one redirected address.
pub(crate) struct HeartbeatSchedule {
    /// The redirected address.
    load_balancer: Endpoint,
    state: RedirectState,
    /// The send times of the first and the last heartbeat in the current run of failures.
    failures: Option<(Moment, Moment)>,
    /// The send time of the last successful heartbeat.
    last_arrival: Option<Moment>,
    /// The redirect was active, and has expired.
    has_expired: bool,
    /// When the redirect was last interrupted. `None` once the waiting period after that is over.
    held_since: Option<Moment>,
    /// If set, no heartbeats are sent until `held_since` is cleared. Holds the state to report.
    pause: Option<RedirectState>,
    /// When the load balancer last answered.
    fail_open_path_worked: Moment,
    /// When an apiserver last answered directly.
    apiserver_answered: Option<Moment>,
}

impl HeartbeatSchedule {
    /// `has_crashed` says that the previous agent did not end in an orderly way.
    pub(crate) fn new(load_balancer: Endpoint, has_crashed: bool) -> HeartbeatSchedule {
        HeartbeatSchedule {
            load_balancer,
            held_since: has_crashed.then_some(Moment::START),
            // Pause the redirect after a crash, or a crash loop would break clients repeatedly.
            pause: has_crashed.then_some(RedirectState::HeldDown),
            state: RedirectState::Starting,
            failures: None,
            last_arrival: None,
            has_expired: false,
            fail_open_path_worked: Moment::START,
            apiserver_answered: None,
        }
    }

    pub(crate) fn state(&self) -> RedirectState {
        self.state
    }

    pub(crate) fn has_expired(&self) -> bool {
        self.has_expired
    }

    /// Whether the redirect has been up long enough to reset connections that bypass the agent.
    pub(crate) fn is_stable(&self) -> bool {
        self.held_since.is_none()
    }

    /// To be called once in each [`HEARTBEAT_INTERVAL`]. Returns whether to send a heartbeat.
    pub(crate) fn handle_tick(&mut self, now: Moment, situation: &Situation<'_>) -> bool {
        if situation.routing.has_available_apiserver() {
            self.apiserver_answered = Some(now);
        }
        let reason = self.reason_to_pause(now, situation);
        self.hold_down(now, reason, situation.routing);
        if let Some(state) = reason.or(self.pause) {
            (self.state, self.failures) = (state, None);
            return false;
        }
        // Back off after failures: if the rules are missing, heartbeats hit the real load balancer.
        self.failures.is_none_or(|(first, last)| {
            now.since(last) >= (last.since(first) / 2).min(MAX_HEARTBEAT_PAUSE)
        })
    }

    pub(crate) fn handle_heartbeat(&mut self, sent: Moment, has_arrived: bool) {
        if has_arrived {
            (self.state, self.failures) = (RedirectState::Active, None);
            (self.last_arrival, self.has_expired) = (Some(sent), false);
            return;
        }
        // Clients may have bypassed the agent. Restart the waiting period, so that their
        // connections are not reset until the redirect works reliably.
        if self.last_arrival.is_some() {
            self.held_since = Some(sent);
        }
        let first = self.failures.map_or(sent, |(first, _)| first);
        self.failures = Some((first, sent));
        if sent.since(first) + HEARTBEAT_INTERVAL >= HEARTBEAT_EXPIRY {
            self.state = RedirectState::NoHeartbeat;
        } else if self.state != RedirectState::Active {
            self.state = RedirectState::Starting;
        }
    }

    /// Updates the *hold-down*: the waiting period after an interruption of the redirect, during
    /// which connections that bypassed the agent are not yet reset.
    fn hold_down(&mut self, now: Moment, reason: Option<RedirectState>, routing: &Routing) {
        // Start waiting only if an active redirect has expired. A heartbeat gap shorter than
        // `HEARTBEAT_EXPIRY` affects no client.
        if let Some(last) = self.last_arrival
            && now.since(last) >= HEARTBEAT_EXPIRY
            && (!self.has_expired || reason.is_some())
        {
            self.has_expired = true;
            // An expiry caused only by `self.pause` must not restart the waiting period, or the
            // pause would prolong itself.
            if self.pause.is_none() || reason.is_some() {
                self.held_since = Some(now);
            }
        }
        // At the connection limit, stop redirecting for `REDIRECT_HOLD_DOWN`. Otherwise occasional
        // heartbeats would keep sending clients to an agent that is almost always full.
        if reason == Some(RedirectState::NoCapacity) {
            (self.pause, self.held_since) = (reason, Some(now));
        }
        if self.has_fail_open_path(routing) {
            self.fail_open_path_worked = now;
        }
        self.held_since = self.held_since.filter(|at| {
            now.since(*at) < REDIRECT_HOLD_DOWN
                && now.since(self.fail_open_path_worked.max(*at)) < MIN_REDIRECT_HOLD_DOWN
        });
        if self.held_since.is_none() {
            self.pause = None;
        }
    }

    fn has_fail_open_path(&self, routing: &Routing) -> bool {
        routing.is_available(self.load_balancer)
    }

    /// Whether to keep redirecting while neither an apiserver nor the load balancer answers. Ends
    /// after `CLIENT_WAIT_TIMEOUT`, because a firewall may be blocking only the agent, while
    /// clients could reach the load balancer.
    fn hides_outage(&self, now: Moment, routing: &Routing) -> bool {
        let is_short = (self.apiserver_answered).is_some_and(|at| now < at + CLIENT_WAIT_TIMEOUT);
        is_short && !self.has_fail_open_path(routing)
    }

    fn reason_to_pause(&self, now: Moment, situation: &Situation<'_>) -> Option<RedirectState> {
        Some(if situation.is_stopping {
            RedirectState::Stopping
        } else if !situation.has_listener {
            RedirectState::NoListener
        } else if situation.is_local {
            RedirectState::Local
        } else if !situation.routing.has_available_apiserver()
            && !self.hides_outage(now, situation.routing)
        {
            RedirectState::NoApiserver
        } else if situation.usage >= 100 && self.has_fail_open_path(situation.routing) {
            // Pause only if the load balancer works. Otherwise even a full agent is better, because
            // it admits a client whenever another leaves.
            RedirectState::NoCapacity
        } else {
            return None;
        })
    }
}
