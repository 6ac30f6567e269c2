//! Finds an upstream for one client by racing connection attempts, like Happy Eyeballs (RFC 8305).
//!
//! There are two stages. First, the proxy starts staggered TCP dials, and the first to connect
//! cancels the others. That connection becomes an [`Attempt`]: the proxy sends it the client's
//! bytes, and it wins if the upstream answers with a TLS handshake record. Connecting is not
//! enough, because the kernel of a hung apiserver still accepts connections.
//!
//! The proxy tries another upstream in these cases:
//!
//! | the current upstream | the next is tried |
//! |---|---|
//! | refuses, closes, resets, or sends anything but a TLS handshake | at once |
//! | is or becomes `down` | at once, if an untried upstream is not `down`. The first attempt stays open, because its upstream may be recovering, or merely too slow for probes |
//! | does not answer within `first_byte_timeout` | if the rate limit in `replay_budget` allows, because each extra TLS handshake loads the control plane |
//!
//! That limit does not apply if the silent upstream's pings are late too, and the next candidate is
//! *responsive*: a ready apiserver whose pings are on time. While two upstreams have the
//! ClientHello, only a responsive one is tried.
//!
//! A load balancer that refused or closed is dialled again after all others
//! ([`DialTarget::max_redials`]), because its next connection may lead to another apiserver.
//!
//! If all upstreams fail, the client is queued instead of disconnected, because such failures often
//! last only seconds, as when an apiserver restarts. The exception is a TLS alert, which is
//! forwarded to the client if no other upstream answers with a handshake.
//!
//! Only a ClientHello is ever sent to a second upstream (*replayed*). Once the client has sent
//! anything else, the proxy keeps a single upstream, and forwards its answer, close or reset.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until};

use super::ProxyState;
use super::attempt::{Attempt, AttemptEvent};
use super::client_hello::{ALERT, HANDSHAKE};
use super::dial::{Dial, DialTarget, Dials};
use super::replay_buffer::ReplayBuffer;
use super::stats::DialOutcome;
use crate::engine::event::HealthState;
use crate::engine::{Endpoint, Routing};
use crate::world::Stream;
use crate::world::connection_error::ConnectionError;

/// A connection that finds the replay budget empty asks again after this delay.
pub(super) const REPLAY_RETRY_DELAY: Duration = Duration::from_millis(500);
/// How many times one connection's ClientHello may be replayed to another upstream.
pub(super) const MAX_REPLAYS_PER_CONNECTION: u32 = 2;
/// While this many upstreams have the ClientHello, only a responsive one gets it too. The others are
/// probably overloaded. The replay budget does not protect them, because every node has its own burst.
const MAX_ATTEMPTS_IN_OVERLOAD: usize = 2;

pub(super) enum RaceOutcome {
    Won(Attempt),
    /// No upstream answered, so the client must wait in the queue.
    NoUpstreamLeft,
    ClientClosed,
    /// The upstream closed the connection, and what the client has sent cannot be resent to another
    /// upstream.
    UpstreamClosed,
    /// The upstream reset the connection, and the client's bytes cannot be retried elsewhere.
    UpstreamReset,
    /// The agent is restarting. The new agent process will find an upstream for this client.
    Handover,
}

/// Per-client state that is kept across retries of the search for an upstream.
pub(super) struct ClientContext<'a> {
    pub(super) client: &'a mut Box<dyn Stream>,
    pub(super) buffer: &'a mut ReplayBuffer,
    pub(super) replays: u32,
    /// The available upstreams at the time of the first dial of the last race.
    pub(super) available: Vec<Endpoint>,
    /// The time at which the client is disconnected if it is still waiting for a working upstream.
    pub(super) wait_deadline: Instant,
}

pub(super) struct Race<'a, 'c, 'n> {
    shared: &'a ProxyState,
    routing: watch::Receiver<Arc<Routing>>,
    context: &'a mut ClientContext<'c>,
    /// This client's place in the rotation among equally good upstreams.
    turn: usize,
    /// Upstreams that are still to be dialled, in order.
    candidates: VecDeque<DialTarget>,
    /// Upstreams already dialled for this client, each with its worst health state since that dial.
    /// If an upstream was failing or unverified and now answers health checks, it may be dialled
    /// again.
    tried: Vec<(Endpoint, HealthState)>,
    redials: u32,
    dials: &'a mut Dials<'n>,
    /// The open upstream connections, oldest first.
    attempts: Vec<Attempt>,
    /// Another upstream connection is needed, so candidates are dialled until one connects.
    wants_connection: bool,
    /// When to retry after the rate limit prevented resending the ClientHello to another upstream.
    next_budget_check: Option<Instant>,
}

enum RaceEvent<'n> {
    Dialled(Dial<'n>, io::Result<Box<dyn Stream>>),
    /// The number is the index in [`Race::attempts`].
    Attempt(usize, AttemptEvent),
    /// A read from the client has ended: `true` if it sent bytes, `false` if it closed its side.
    Client(io::Result<bool>),
    Handover,
    RoutingChanged,
    DeadlinePassed,
}

impl<'a, 'c, 'n> Race<'a, 'c, 'n> {
    /// Prepares to try the current upstreams for one client. If this is a retry, `dials` holds the
    /// earlier dials that have timed out but may still connect.
    pub(super) fn new(
        shared: &'a ProxyState,
        context: &'a mut ClientContext<'c>,
        dials: &'a mut Dials<'n>,
    ) -> Self {
        let mut race = Race {
            shared,
            routing: shared.routing.clone(),
            context,
            turn: shared.next_turn.fetch_add(1, Ordering::Relaxed),
            candidates: VecDeque::new(),
            tried: Vec::new(),
            redials: 0,
            dials,
            attempts: Vec::new(),
            wants_connection: true,
            next_budget_check: None,
        };
        race.handle_routing_change();
        race
    }

    pub(super) async fn run(mut self) -> RaceOutcome {
        loop {
            self.start_due_dials();
            if let Some(outcome) = self.outcome_if_nothing_is_pending() {
                return outcome;
            }
            let event = self.next_event().await;
            if let Some(outcome) = self.handle(event) {
                self.drop_dials(|_| false);
                return outcome;
            }
        }
    }

    /// Rebuilds `candidates` from the untried upstreams, most preferred first.
    fn rank_candidates(&mut self, routing: &Routing) {
        let order = routing.order(self.turn);
        let mut candidates: Vec<DialTarget> = order.into_iter().map(DialTarget::from).collect();
        candidates.retain(|next| !self.has_tried(next.endpoint));
        self.candidates = candidates.into();
        if self.tried.is_empty() {
            self.context.available = routing.available().collect();
        }
    }

    /// Puts a tried upstream at the back of the candidate queue, so that it can be dialled again.
    fn requeue(&mut self, candidate: DialTarget) {
        self.tried.retain(|(tried, _)| *tried != candidate.endpoint);
        self.candidates.push_back(candidate);
    }

    /// Queues another dial to an upstream that refused, closed early or did not answer with TLS.
    /// Only a load balancer allows such redials, because it may pick another backend.
    fn attempt_failed(&mut self, candidate: DialTarget) {
        // The upstream has probably just stopped, and the ranking does not show that yet. The client
        // had no chance to get it, so it should be rebalanced once that upstream is back.
        self.context
            .available
            .retain(|available| *available != candidate.endpoint);
        if self.redials < candidate.max_redials {
            self.redials += 1;
            self.requeue(candidate);
        }
    }

    fn has_tried(&self, endpoint: Endpoint) -> bool {
        self.tried.iter().any(|(tried, _)| *tried == endpoint)
    }

    fn start_due_dials(&mut self) {
        while self.next_dial().is_some_and(|due| due <= Instant::now())
            && let Some(index) = self.next_candidate()
            && let Some(next) = self.candidates.remove(index)
        {
            self.tried.push((next.endpoint, next.state));
            self.dials.start(next);
        }
    }

    fn next_dial(&self) -> Option<Instant> {
        let index = self.next_candidate().filter(|_| self.wants_connection)?;
        Some(self.dials.next_start(&self.candidates[index]))
    }

    /// The index of the candidate to dial next; [`None`] if none is left that would do more than add
    /// load.
    fn next_candidate(&self) -> Option<usize> {
        let pending = self.attempts.iter().filter(|attempt| attempt.is_pending());
        let is_overload = pending.count() >= MAX_ATTEMPTS_IN_OVERLOAD;
        let mut candidates = self.candidates.iter();
        candidates.position(|next| next.is_responsive || !is_overload)
    }

    /// Returns the final outcome once no dial or answer is awaited any more. If upstream
    /// connections remain, they have all answered with something other than a handshake, typically
    /// a TLS alert. The client then gets the oldest of them.
    fn outcome_if_nothing_is_pending(&mut self) -> Option<RaceOutcome> {
        if !self.dials.is_empty() || self.attempts.iter().any(Attempt::is_pending) {
            return None;
        }
        if self.attempts.is_empty() {
            return Some(RaceOutcome::NoUpstreamLeft);
        }
        Some(RaceOutcome::Won(self.attempts.remove(0)))
    }

    /// Waits for the next event. Polls sockets before timers, so that an answer that arrived while
    /// this process was stalled is not mistaken for a timeout.
    async fn next_event(&mut self) -> RaceEvent<'n> {
        let deadline = self.next_deadline();
        let Race {
            shared,
            routing,
            context,
            dials,
            attempts,
            ..
        } = self;
        let ClientContext { client, buffer, .. } = &mut **context;
        let streams = poll_fn(|cx| {
            for (index, attempt) in attempts.iter_mut().enumerate() {
                if let Poll::Ready(event) = attempt.poll(cx, buffer) {
                    return Poll::Ready(RaceEvent::Attempt(index, event));
                }
            }
            buffer.poll_read_more(cx, client).map(RaceEvent::Client)
        });
        let timer = async {
            sleep_until(deadline.unwrap_or_else(Instant::now)).await;
            // Yield, so that tokio polls the sockets first: their readiness is stale if the process
            // was paused.
            yield_now().await;
        };
        tokio::select! {
            biased;
            () = shared.clients.handover.cancelled() => RaceEvent::Handover,
            (dial, connected) = dials.finished() => RaceEvent::Dialled(dial, connected),
            event = streams => event,
            Ok(()) = routing.changed() => RaceEvent::RoutingChanged,
            () = timer, if deadline.is_some() => RaceEvent::DeadlinePassed,
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        let first_bytes = self
            .attempts
            .iter()
            .filter_map(Attempt::first_byte_deadline);
        let budget = self.next_budget_check.filter(|_| self.wants_replay());
        first_bytes
            .chain(self.next_dial())
            .chain(self.dials.next_deadline())
            .chain(budget)
            .min()
    }

    fn handle(&mut self, event: RaceEvent<'n>) -> Option<RaceOutcome> {
        match event {
            RaceEvent::Dialled(dial, Ok(stream)) => self.handle_connected(&dial, stream),
            RaceEvent::Dialled(dial, Err(error)) => self.handle_dial_error(&dial, &error),
            RaceEvent::Attempt(index, event) => return self.handle_attempt(index, event),
            RaceEvent::Client(Err(_)) => return Some(RaceOutcome::ClientClosed),
            // A TLS client that closes its side has given up. A client of another protocol may
            // still wait for the answer.
            RaceEvent::Client(Ok(false)) if self.context.buffer.is_tls() => {
                return Some(RaceOutcome::ClientClosed);
            }
            RaceEvent::Client(Ok(_)) => self.keep_one_if_not_replayable(),
            // The agent is restarting, so let the new process choose the upstream. But if the
            // client's bytes are unsafe to send twice (anything but a plain ClientHello), the
            // client must stay with the upstream that has already received them.
            RaceEvent::Handover => {
                let bound = self.attempts.iter().position(Attempt::is_pending);
                return Some(
                    match bound.filter(|_| !self.context.buffer.is_replayable()) {
                        Some(index) => RaceOutcome::Won(self.attempts.remove(index)),
                        None => RaceOutcome::Handover,
                    },
                );
            }
            RaceEvent::RoutingChanged => self.handle_routing_change(),
            RaceEvent::DeadlinePassed => self.handle_deadlines(),
        }
        None
    }

    /// Keeps the connection that has just opened, and cancels the other dials. Their upstreams are
    /// queued again in case this one does not answer.
    fn handle_connected(&mut self, dial: &Dial<'_>, stream: Box<dyn Stream>) {
        self.shared
            .dial_finished(dial.candidate.endpoint, DialOutcome::Connected);
        for loser in self.dials.retain(|_| false) {
            // Count a cancelled dial as a failure only if it started before the successful one. A
            // later dial merely had less time.
            let outcome = if loser.started < dial.started {
                DialOutcome::Overtaken
            } else {
                DialOutcome::Dropped
            };
            self.shared.dial_finished(loser.candidate.endpoint, outcome);
            self.requeue(loser.candidate);
        }
        // Mark the upstream as tried, and remove it from the queue of upstreams to dial. It can be
        // in that queue if this dial connected only after its timeout.
        let DialTarget {
            endpoint, state, ..
        } = dial.candidate;
        self.candidates.retain(|next| next.endpoint != endpoint);
        if !self.has_tried(endpoint) {
            self.tried.push((endpoint, state));
        }
        self.attempts.push(Attempt::new(dial.candidate, stream));
        self.wants_connection = false;
        self.keep_one_if_not_replayable();
    }

    fn handle_dial_error(&mut self, dial: &Dial<'_>, error: &io::Error) {
        let outcome = match ConnectionError::from(error) {
            ConnectionError::Refused => DialOutcome::Refused,
            ConnectionError::TimedOut => DialOutcome::TimedOut,
            ConnectionError::Unreachable(_) => DialOutcome::Unreachable,
            ConnectionError::Local(_) => DialOutcome::LocalError,
        };
        self.shared.dial_finished(dial.candidate.endpoint, outcome);
        if outcome == DialOutcome::Refused {
            self.attempt_failed(dial.candidate);
        }
    }

    fn handle_attempt(&mut self, index: usize, event: AttemptEvent) -> Option<RaceOutcome> {
        let buffer = &mut self.context.buffer;
        match event {
            AttemptEvent::Forwarded => {
                // Once the client's bytes are unsafe to resend to another upstream, there is no
                // reason to keep those that were already sent. Discard them, to make room for more.
                if let Some(attempt) = self.attempts.get(index).filter(|_| !buffer.is_replayable())
                {
                    buffer.discard_before(attempt.forwarded);
                }
                None
            }
            AttemptEvent::FirstBytes(bytes) => self.handle_answer(index, bytes),
            AttemptEvent::Closed => self.handle_close(index, RaceOutcome::UpstreamClosed),
            AttemptEvent::Reset => self.handle_close(index, RaceOutcome::UpstreamReset),
        }
    }

    fn handle_answer(&mut self, index: usize, first_bytes: Vec<u8>) -> Option<RaceOutcome> {
        let record_type = first_bytes.first().copied();
        let is_handshake = record_type == Some(HANDSHAKE);
        let buffer = &self.context.buffer;
        let is_not_tls =
            !is_handshake && record_type != Some(ALERT) && buffer.is_exactly_one_hello();
        let attempt = self.attempts.get_mut(index)?;
        attempt.answer = Some(first_bytes);
        if is_handshake || !buffer.is_replayable() {
            return Some(RaceOutcome::Won(self.attempts.remove(index)));
        }
        if is_not_tls {
            // The client sent a ClientHello, but the upstream's answer is not TLS. Count the
            // upstream as failed.
            let attempt = self.attempts.remove(index);
            self.shared.report_failure(attempt.candidate.endpoint);
            self.attempt_failed(attempt.candidate);
        }
        // The answer is not a TLS handshake, so dial another upstream, unless another attempt is
        // still waiting for its answer. A TLS alert is kept, and reaches the client only if no
        // upstream answers with a handshake.
        self.wants_connection |= !self.attempts.iter().any(Attempt::is_pending);
        None
    }

    /// Handles an upstream that has closed or reset its connection. Returns [`None`] to keep
    /// trying, if the client's bytes can be resent to another upstream. Otherwise returns
    /// `outcome`, which ends the search for an upstream.
    fn handle_close(&mut self, index: usize, outcome: RaceOutcome) -> Option<RaceOutcome> {
        let is_newest = index + 1 == self.attempts.len();
        let attempt = self.attempts.remove(index);
        let (buffer, shared) = (&self.context.buffer, self.shared);
        // Blame the upstream only if the client sent exactly one complete ClientHello. A healthy
        // server may close on any other input.
        if buffer.is_exactly_one_hello() {
            shared.report_failure(attempt.candidate.endpoint);
        }
        // Stop retrying an incomplete ClientHello at the deadline: no upstream will answer it.
        let is_hopeless =
            !buffer.is_exactly_one_hello() && self.context.wait_deadline <= Instant::now();
        if is_hopeless || !buffer.is_replayable() {
            return Some(outcome);
        }
        // Dial another upstream at once if the connection that closed was the newest one, or if no
        // other awaits an answer. Older connections are not worth waiting for: their answers are
        // already overdue, or their upstreams are `down`.
        self.wants_connection |= is_newest || !self.attempts.iter().any(Attempt::is_pending);
        self.attempt_failed(attempt.candidate);
        // A replay may have been waiting for fewer attempts.
        self.replay_if_late();
        None
    }

    /// If the client's bytes are unsafe to send twice, keeps only the newest unanswered upstream
    /// connection, and cancels all dials.
    fn keep_one_if_not_replayable(&mut self) {
        if self.context.buffer.is_replayable() {
            return;
        }
        if let Some(newest) = self.attempts.iter().rposition(Attempt::is_pending) {
            let only = self.attempts.swap_remove(newest);
            self.context.buffer.discard_before(only.forwarded);
            self.attempts = vec![only];
            self.wants_connection = false;
            self.drop_dials(|_| false);
        }
    }

    fn handle_deadlines(&mut self) {
        let (now, shared) = (Instant::now(), self.shared);
        for endpoint in self.dials.expire(now) {
            shared.dial_finished(endpoint, DialOutcome::TimedOut);
        }
        for attempt in &mut self.attempts {
            if attempt.first_byte_deadline().is_none_or(|due| due > now) {
                continue;
            }
            attempt.is_late = true;
            shared.report_failure(attempt.candidate.endpoint);
        }
        self.replay_if_late();
    }

    /// Tries another upstream if no connected one has answered the ClientHello in time. That needs
    /// a token from the replay budget, unless pings show that the other upstream is better.
    fn replay_if_late(&mut self) {
        if !self.wants_replay() {
            return;
        }
        let is_allowed = self.is_next_candidate_better() || self.take_from_budget();
        if is_allowed {
            self.wants_connection = true;
            self.context.replays += 1;
            self.shared.stats.count(|counts| counts.replays += 1);
        }
    }

    /// Whether all upstreams that owe an answer have late pings, while the next candidate is
    /// responsive.
    fn is_next_candidate_better(&self) -> bool {
        let Some(next) = self.next_candidate().map(|index| &self.candidates[index]) else {
            return false;
        };
        let routing = self.routing.borrow();
        let mut pending = self.attempts.iter().filter(|attempt| attempt.is_pending());
        pending.all(|attempt| routing.has_late_pings(attempt.candidate.endpoint))
            && next.is_responsive
    }

    fn wants_replay(&self) -> bool {
        let all_are_late = !self.attempts.is_empty()
            && self
                .attempts
                .iter()
                .all(|attempt| attempt.is_late || !attempt.is_pending());
        let context = &*self.context;
        let may_replay = context.buffer.is_replayable()
            && context.replays < MAX_REPLAYS_PER_CONNECTION
            && self.next_candidate().is_some();
        all_are_late && may_replay && !self.wants_connection
    }

    /// Takes a rate-limit token for resending the ClientHello. If none is left, schedules a retry
    /// and returns false.
    fn take_from_budget(&mut self) -> bool {
        let now = Instant::now();
        if self.next_budget_check.is_some_and(|next| now < next) {
            return false;
        }
        let is_granted = self.shared.replay_budget.try_take();
        self.next_budget_check = (!is_granted).then(|| now + REPLAY_RETRY_DELAY);
        is_granted
    }

    fn handle_routing_change(&mut self) {
        let routing = self.routing.borrow_and_update().clone();
        self.drop_dials(|dial| routing.state(dial.candidate.endpoint).is_some());
        self.allow_recovered(&routing);
        self.pass_down_upstreams(&routing);
        self.rank_candidates(&routing);
        self.replay_if_late();
    }

    /// Lets this client dial an upstream a second time if the upstream has recovered: it was
    /// unverified, suspect or down at some time since the first dial, and now answers health
    /// checks.
    fn allow_recovered(&mut self, routing: &Routing) {
        let Race {
            tried,
            attempts,
            dials,
            ..
        } = self;
        tried.retain_mut(|(endpoint, worst)| {
            let now = routing.state(*endpoint).unwrap_or(HealthState::Down);
            let has_recovered = now <= HealthState::NotReady && *worst > HealthState::NotReady;
            *worst = now.max(*worst);
            let is_busy = dials.contains(*endpoint)
                || attempts
                    .iter()
                    .any(|attempt| attempt.candidate.endpoint == *endpoint);
            is_busy || !has_recovered
        });
    }

    /// Dials another upstream if the client is waiting only for upstreams that are `down`. Does
    /// nothing unless an untried upstream that is not `down` remains.
    ///
    /// Also closes unanswered attempts to upstreams that are no longer in `routing`. Those to
    /// `down` upstreams stay open, unless they delay a TLS alert from another upstream: the client
    /// gets an alert only when no attempt is pending.
    fn pass_down_upstreams(&mut self, routing: &Routing) {
        let mut others = routing
            .upstreams
            .iter()
            .filter(|upstream| upstream.state != HealthState::Down);
        if !self.context.buffer.is_replayable()
            || !others.any(|upstream| !self.has_tried(upstream.endpoint))
        {
            return;
        }
        let state = |attempt: &Attempt| routing.state(attempt.candidate.endpoint);
        let is_down =
            |attempt: &Attempt| state(attempt).is_none_or(|state| state == HealthState::Down);
        let before = self.attempts.len();
        let has_alert = !self.attempts.iter().all(Attempt::is_pending);
        let is_abandoned =
            |attempt: &Attempt| state(attempt).is_none() || has_alert && is_down(attempt);
        self.attempts
            .retain(|attempt| !attempt.is_pending() || !is_abandoned(attempt));
        let all_are_down = self
            .attempts
            .iter()
            .all(|attempt| !attempt.is_pending() || is_down(attempt));
        // Dial another upstream if all upstreams whose answer is still awaited are `down`. That is
        // not needed if none had connected yet (`before == 0`), because the proxy is then still
        // dialling.
        self.wants_connection |= all_are_down && before > 0;
    }

    fn drop_dials(&mut self, keep: impl FnMut(&Dial<'n>) -> bool) {
        for dial in self.dials.retain(keep) {
            self.shared
                .dial_finished(dial.candidate.endpoint, DialOutcome::Dropped);
        }
    }
}
