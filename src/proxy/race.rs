//! The race of one client's connection attempts, in the manner of Happy Eyeballs (RFC 8305).
//!
//! Each upstream passes two stages. The race waits for a *dial* until it connects, fails or is late.
//! The first dial to connect ends the others. The connected upstream becomes an [`Attempt`]: the
//! proxy sends it the client's bytes, and the attempt wins when the upstream answers with a TLS
//! handshake record. A connection alone proves nothing, because the kernel of a hung apiserver
//! still accepts.
//!
//! When does the race move on to one more upstream?
//!
//! | the upstream | then |
//! |---|---|
//! | refuses, closes, resets, or answers with something else than a TLS handshake | at once: it no longer works on the ClientHello |
//! | is or becomes `down` | at once, if there is an untried upstream that is not `down`. The attempt continues beside the new attempt: the upstream may be recovering, or farther away than probes wait |
//! | is silent for the first-byte timeout | if the replay budget allows: one more TLS handshake is load for the control plane |
//!
//! A load balancer that refused or closed is dialled again after all others
//! ([`DialTarget::max_redials`]), because its next connection may lead to another apiserver.
//!
//! If no upstream is left, the client waits, even if an upstream closed the connection or did not
//! answer with TLS: a load balancer without backends and an apiserver that is just stopping do
//! that, and something usually answers within seconds. A TLS alert is an answer, and reaches the
//! client if no upstream answers better.
//!
//! Only a ClientHello is ever replayed. Once the client has sent anything else, one upstream
//! remains, and the client receives that upstream's answer, close or reset.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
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

/// If the bucket has no replay token, a connection tries again after this time.
pub(super) const REPLAY_RETRY_DELAY: Duration = Duration::from_millis(500);
/// How many times one connection's ClientHello may be replayed to another upstream.
pub(super) const MAX_REPLAYS_PER_CONNECTION: u32 = 2;

pub(super) enum RaceOutcome {
    Won(Attempt),
    /// The client has to wait in the queue.
    NoUpstreamLeft,
    ClientClosed,
    /// The upstream closed the connection, and the client's bytes cannot be retried elsewhere.
    UpstreamClosed,
    /// The upstream reset the connection, and the client's bytes cannot be retried elsewhere.
    UpstreamReset,
    /// The agent is restarting. The new agent process will find an upstream for this client.
    Handover,
}

/// Per-client state that persists across the client's races.
pub(super) struct ClientContext<'a> {
    pub(super) client: &'a mut Box<dyn Stream>,
    pub(super) buffer: &'a mut ReplayBuffer,
    pub(super) replays: u32,
    /// The client does not wait in the queue any longer than this.
    pub(super) wait_deadline: Instant,
}

pub(super) struct Race<'a, 'c, 'n> {
    shared: &'a ProxyState,
    routing: watch::Receiver<Arc<Routing>>,
    context: &'a mut ClientContext<'c>,
    /// Upstreams that are still to be dialled, in order.
    candidates: VecDeque<DialTarget>,
    /// Upstreams that this race does not dial again unless they recover, with their worst health
    /// state since they were dialled.
    tried: Vec<(Endpoint, HealthState)>,
    redials: u32,
    dials: &'a mut Dials<'n>,
    /// In the order in which they connected.
    attempts: Vec<Attempt>,
    /// The race dials further candidates until a dial connects.
    wants_connection: bool,
    /// The replay budget was empty; the race asks again at this time.
    next_budget_check: Option<Instant>,
}

enum RaceEvent<'n> {
    Dialled(Dial<'n>, io::Result<Box<dyn Stream>>),
    /// The number is the index in [`Race::attempts`].
    Attempt(usize, AttemptEvent),
    /// The client sent something, or closed its side (`false`).
    Client(io::Result<bool>),
    Handover,
    RoutingChanged,
    DeadlinePassed,
}

impl<'a, 'c, 'n> Race<'a, 'c, 'n> {
    /// Creates a race over the upstreams of the current routing. `dials` holds the dials of the
    /// client's earlier races that have timed out but may still connect.
    pub(super) fn new(
        shared: &'a ProxyState,
        context: &'a mut ClientContext<'c>,
        dials: &'a mut Dials<'n>,
    ) -> Self {
        let mut race = Race {
            shared,
            routing: shared.routing.clone(),
            context,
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

    /// Lists the upstreams that were not tried, in the order of the routing.
    fn rank_candidates(&mut self, routing: &Routing) {
        let order = routing.order(|below| rand::random_range(0..below.max(1)));
        let mut candidates: Vec<DialTarget> = order.into_iter().map(DialTarget::from).collect();
        candidates.retain(|next| !self.has_tried(next.endpoint));
        self.candidates = candidates.into();
    }

    /// Lets the race dial an upstream again, after all others.
    fn requeue(&mut self, candidate: DialTarget) {
        self.tried.retain(|(tried, _)| *tried != candidate.endpoint);
        self.candidates.push_back(candidate);
    }

    /// Queues a redial after a refusal, an early close or an answer that is not TLS, if the
    /// upstream allows redials.
    fn attempt_failed(&mut self, candidate: DialTarget) {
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
            && let Some(next) = self.candidates.pop_front()
        {
            self.tried.push((next.endpoint, next.state));
            self.dials.start(next);
        }
    }

    fn next_dial(&self) -> Option<Instant> {
        let next = self.candidates.front().filter(|_| self.wants_connection)?;
        Some(self.dials.next_start(next))
    }

    /// Ends the race when neither a dial nor an attempt is pending. The first upstream that
    /// answered at all, if only with an alert, wins.
    fn outcome_if_nothing_is_pending(&mut self) -> Option<RaceOutcome> {
        if !self.dials.is_empty() || self.attempts.iter().any(Attempt::is_pending) {
            return None;
        }
        if self.attempts.is_empty() {
            return Some(RaceOutcome::NoUpstreamLeft);
        }
        Some(RaceOutcome::Won(self.attempts.remove(0)))
    }

    /// Handles finished dials first and deadlines last: after a pause of the whole process, answers
    /// that have arrived meanwhile count before timeouts.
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
            // On a restart, the new agent repeats the race. If an upstream has already received
            // bytes that cannot be replayed, that upstream wins instead.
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

    /// Ends the other dials. Their upstreams are dialled again if this attempt fails.
    fn handle_connected(&mut self, dial: &Dial<'_>, stream: Box<dyn Stream>) {
        (self.shared).dial_finished(dial.candidate.endpoint, DialOutcome::Connected);
        for loser in self.dials.retain(|_| false) {
            // Only a dial that started before the winner is evidence against its upstream. A later
            // dial merely had less time.
            let outcome = if loser.started < dial.started {
                DialOutcome::Overtaken
            } else {
                DialOutcome::Dropped
            };
            self.shared.dial_finished(loser.candidate.endpoint, outcome);
            self.requeue(loser.candidate);
        }
        // Mark the upstream as tried. It can still be among the candidates if this dial had timed
        // out before it connected.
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
                // Bytes that cannot be replayed need not be kept. Discarding them makes room to
                // read more from the client.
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
            // A TLS client cannot use this answer, so the attempt is dropped.
            let attempt = self.attempts.remove(index);
            self.shared.report_failure(attempt.candidate.endpoint);
            self.attempt_failed(attempt.candidate);
        }
        // An attempt with an alert stays in the race, and wins only if no other upstream answers
        // with a handshake.
        self.wants_connection |= !self.attempts.iter().any(Attempt::is_pending);
        None
    }

    /// Handles an upstream's close or reset. Returns `outcome` if the client's bytes cannot be
    /// retried on another upstream.
    fn handle_close(&mut self, index: usize, outcome: RaceOutcome) -> Option<RaceOutcome> {
        let is_newest = index + 1 == self.attempts.len();
        let attempt = self.attempts.remove(index);
        let (buffer, shared) = (&self.context.buffer, self.shared);
        // Without a complete ClientHello, the close is no evidence against the upstream.
        if buffer.is_exactly_one_hello() {
            shared.report_failure(attempt.candidate.endpoint);
        }
        // Stop retrying an incomplete ClientHello at the deadline: no upstream will answer it.
        let is_hopeless =
            !buffer.is_exactly_one_hello() && self.context.wait_deadline <= Instant::now();
        if is_hopeless || !buffer.is_replayable() {
            return Some(outcome);
        }
        // If the newest attempt has closed, dial another upstream. Any older pending attempt has
        // already timed out, or its upstream is `down`.
        self.wants_connection |= is_newest || !self.attempts.iter().any(Attempt::is_pending);
        self.attempt_failed(attempt.candidate);
        None
    }

    /// Once the client's bytes may not be sent to one more upstream, only the newest attempt
    /// continues.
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

    /// Moves on to one more upstream if all attempts are late and the replay budget allows it.
    fn replay_if_late(&mut self) {
        if self.wants_replay()
            && self
                .next_budget_check
                .is_none_or(|next| next <= Instant::now())
        {
            self.wants_connection = self.take_from_budget();
        }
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
            && !self.candidates.is_empty();
        all_are_late && may_replay && !self.wants_connection
    }

    /// Returns false if the budget is empty. The race then asks again later.
    fn take_from_budget(&mut self) -> bool {
        let is_granted = self.shared.replay_budget.try_take();
        self.context.replays += u32::from(is_granted);
        self.shared.stats.count(|counts| {
            counts.replays += u64::from(is_granted);
        });
        self.next_budget_check = (!is_granted).then(|| Instant::now() + REPLAY_RETRY_DELAY);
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

    /// Makes a tried upstream a candidate again if its health was worse than `not-ready` and has
    /// since recovered.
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

    /// Dials another upstream if all pending attempts go to `down` upstreams and a healthier one is
    /// untried. Drops a pending attempt only if its upstream has left the routing, or is `down`
    /// while another upstream's TLS alert waits to be delivered.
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
        // If there was no attempt (`before == 0`), the race is already dialling.
        self.wants_connection |= all_are_down && before > 0;
    }

    fn drop_dials(&mut self, keep: impl FnMut(&Dial<'n>) -> bool) {
        for dial in self.dials.retain(keep) {
            self.shared
                .dial_finished(dial.candidate.endpoint, DialOutcome::Dropped);
        }
    }
}
