//! Decides when the agent sends *heartbeats*: TCP connections to the load balancer's address, which
//! the redirect's nftables rules route back to the agent. Each heartbeat keeps the rules active for
//! 2 seconds. Without heartbeats, clients connect to the load balancer again.
//!
//! The agent stops the heartbeats if it reaches no apiserver directly, or is at its connection
//! limit, because the load balancer may still work. If that is down too, they continue for a while,
//! so that clients can wait out a short outage at the agent.
//!
//! An address that this node serves itself, such as a VIP that it holds, is never redirected: its
//! health checks must reach the real server. A proxy on loopback counts as a load balancer.
//!
//! Each interruption of the redirect starts a waiting period, the *hold-down*. After it, the
//! redirect is *stable*, and the root service resets the connections that bypassed the agent
//! ([`super::sweep`]). Heartbeats continue during the wait, unless the agent crashed or reached its
//! connection limit.
//!
//! `src/agent/process/heartbeat.rs` drives this state machine; [`Engine`](crate::engine::Engine) does not.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::engine::Routing;
use crate::engine::endpoint::Endpoint;
use crate::engine::time::Moment;

/// How often the agent sends the heartbeat that keeps a redirect's firewall rule active.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// The kernel deactivates a redirect this long after the agent's last heartbeat. The time covers
/// four heartbeats, so that a single late one does no harm.
pub(crate) const HEARTBEAT_EXPIRY: Duration = Duration::from_secs(2);
/// Caps the agent's backoff between failing heartbeats, so that the redirect is active again within
/// this time after missing nftables rules are restored.
const MAX_HEARTBEAT_PAUSE: Duration = Duration::from_secs(8);
/// How long the root service waits after an interruption of the redirect before it resets the
/// connections that bypassed the agent. Most end by themselves meanwhile. Each interruption
/// restarts the wait, so a flapping redirect causes no resets.
pub(crate) const REDIRECT_HOLD_DOWN: Duration = Duration::from_secs(30);
/// Replaces [`REDIRECT_HOLD_DOWN`] while the load balancer is down: connections that bypassed the
/// agent are then broken anyway, so they are reset sooner. The short wait gives the load balancer a
/// chance to recover.
const MIN_REDIRECT_HOLD_DOWN: Duration = Duration::from_secs(3);
/// How long a client may wait for an upstream, from its first byte, before it is reset. This is
/// just under client-go's 10 s handshake timeout, because client-go retries a get or a list after a
/// reset but not after that timeout (`Request.request` in client-go's rest/request.go).
pub const CLIENT_WAIT_TIMEOUT: Duration = Duration::from_millis(9_500);

/// Whether an address is redirected to the agent, or else why not. In all states but `Active`,
/// clients connect as they would without prismesh.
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

/// Why a redirect has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// The agent has stopped its heartbeats, in this state.
    OnPurpose(RedirectState),
    /// Heartbeats were sent, and have not arrived.
    Undelivered,
    /// The agent did not run.
    Stall,
}

/// The facts from which the agent decides whether to send the next heartbeat, the connection that
/// keeps the redirect active.
pub(crate) struct Situation<'a> {
    pub(crate) is_stopping: bool,
    /// Whether the agent listens at the address to which clients are redirected. If not, the
    /// redirect must pause, because any local user could bind that address and receive the clients.
    pub(crate) has_listener: bool,
    /// Whether this node serves the redirected address itself, as the holder of a VIP does.
    pub(crate) is_local: bool,
    pub(crate) routing: &'a Routing,
    /// How much of `max-connections` is in use, in percent.
    pub(crate) usage: usize,
}

/// Decides when the agent sends heartbeats for one redirected address. Without heartbeats the
/// redirect expires, and clients connect as they would without prismesh.
pub(crate) struct HeartbeatSchedule {
    /// The redirected address.
    load_balancer: Endpoint,
    state: RedirectState,
    /// When the first and the latest heartbeat of the current run of failures were sent. A
    /// heartbeat fails if the nftables rules do not route it back to the agent.
    failures: Option<(Moment, Moment)>,
    /// When the agent last sent a heartbeat that arrived back at its listener, and so renewed the
    /// redirect.
    last_arrival: Option<Moment>,
    /// Whether the redirect was active, but the last successful heartbeat is now at least
    /// `HEARTBEAT_EXPIRY` old.
    has_expired: bool,
    /// When the redirect was last interrupted. For up to `REDIRECT_HOLD_DOWN` after that,
    /// connections that bypass the agent are not reset. `None` once that wait is over.
    held_since: Option<Moment>,
    /// Set while the agent holds back its heartbeats after a crash or at `max-connections`. The
    /// value is the state to report. Cleared together with `held_since`.
    pause: Option<RedirectState>,
    /// When the load balancer last answered.
    fail_open_path_worked: Moment,
    /// When an apiserver last answered directly.
    apiserver_answered: Option<Moment>,
}

impl HeartbeatSchedule {
    /// `has_crashed` means that the previous agent process did not shut down cleanly. The redirect
    /// then starts paused.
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

    /// Why the redirect has expired in the last tick. `before` is the state before that tick.
    pub(crate) fn cause_of_end(&self, before: RedirectState) -> End {
        use RedirectState::{Active, NoHeartbeat, Starting};
        let mut states = [before, self.state].into_iter();
        match states.find(|state| !matches!(state, Active | Starting | NoHeartbeat)) {
            Some(state) => End::OnPurpose(state),
            None if self.failures.is_some() => End::Undelivered,
            None => End::Stall,
        }
    }

    /// Whether the waiting period after the redirect's last interruption is over. Only then may the
    /// root service reset connections that bypass the agent.
    pub(crate) fn is_stable(&self) -> bool {
        self.held_since.is_none()
    }

    /// Returns whether to send a heartbeat now, which keeps the redirect active. Call this once in
    /// each [`HEARTBEAT_INTERVAL`].
    pub(crate) fn handle_tick(&mut self, now: Moment, situation: &Situation<'_>) -> bool {
        if situation.routing.has_answering_apiserver() {
            self.apiserver_answered = Some(now);
        }
        let reason = self.reason_to_pause(now, situation);
        self.hold_down(now, reason, situation.routing);
        if let Some(state) = reason.or(self.pause) {
            self.state = state;
            self.failures = None;
            return false;
        }
        // Back off after failed heartbeats, to spare the load balancer: if the nftables rules are
        // missing, each heartbeat goes there instead of back to the agent.
        self.failures.is_none_or(|(first, last)| {
            now.since(last) >= (last.since(first) / 2).min(MAX_HEARTBEAT_PAUSE)
        })
    }

    pub(crate) fn handle_heartbeat(&mut self, sent: Moment, has_arrived: bool) {
        if has_arrived {
            self.state = RedirectState::Active;
            self.failures = None;
            self.last_arrival = Some(sent);
            self.has_expired = false;
            return;
        }
        // The heartbeat did not reach the agent, so clients may have bypassed the agent too.
        // Restart the waiting period before their connections are reset, because a reset helps only
        // once the redirect works reliably.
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

    /// Updates the hold-down, during which connections that bypassed the agent are not yet reset.
    fn hold_down(&mut self, now: Moment, reason: Option<RedirectState>, routing: &Routing) {
        // Start the waiting period only once the redirect has expired in the kernel. A gap between
        // heartbeats that is shorter than `HEARTBEAT_EXPIRY` affects no client.
        if let Some(last) = self.last_arrival
            && now.since(last) >= HEARTBEAT_EXPIRY
            && (!self.has_expired || reason.is_some())
        {
            self.has_expired = true;
            // Do not restart the hold-down if the redirect has expired only because `self.pause`
            // stops the heartbeats. That pause lasts until the hold-down ends, so it would prolong
            // itself.
            if self.pause.is_none() || reason.is_some() {
                self.held_since = Some(now);
            }
        }
        // At `max-connections`, stop the heartbeats for up to `REDIRECT_HOLD_DOWN`, so that the
        // redirect expires. If they resumed whenever one connection closed, clients would keep
        // arriving at an agent that is almost always full.
        if reason == Some(RedirectState::NoCapacity) {
            self.pause = reason;
            self.held_since = Some(now);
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
        routing.is_answering(self.load_balancer)
    }

    /// Whether to keep redirecting although no apiserver answers, so that clients wait in the
    /// agent's queue. True only while the load balancer is down too, and for at most
    /// `CLIENT_WAIT_TIMEOUT` (9.5 s). After that, clients get to try the load balancer themselves,
    /// in case a firewall blocks only the agent.
    fn hides_outage(&self, now: Moment, routing: &Routing) -> bool {
        let is_short = self
            .apiserver_answered
            .is_some_and(|at| now < at + CLIENT_WAIT_TIMEOUT);
        is_short && !self.has_fail_open_path(routing)
    }

    fn reason_to_pause(&self, now: Moment, situation: &Situation<'_>) -> Option<RedirectState> {
        Some(if situation.is_stopping {
            RedirectState::Stopping
        } else if !situation.has_listener {
            RedirectState::NoListener
        } else if situation.is_local {
            RedirectState::Local
        } else if !situation.routing.has_answering_apiserver()
            && !self.hides_outage(now, situation.routing)
        {
            RedirectState::NoApiserver
        } else if situation.usage >= 100 && self.has_fail_open_path(situation.routing) {
            // The agent is at `max-connections`. Pause the redirect only if clients can use the
            // load balancer instead. Otherwise even a full agent is better, because it admits a
            // client whenever another leaves.
            RedirectState::NoCapacity
        } else {
            return None;
        })
    }
}
