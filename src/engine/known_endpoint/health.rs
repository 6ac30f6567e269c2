//! The health state of one endpoint, and the evidence behind it.
//!
//! Two layers of evidence decide. The lower one is the result of this node's own probes ([`ProbeState`]), and only it can make an
//! endpoint `down`: after two consecutive failures, the second on a fresh connection that was made [`CONFIRM_DELAY`] after the first.
//! The upper one is what traffic, other nodes and the endpoint's own node report. It can lower an endpoint that answers to `suspect` or
//! `draining`, until newer evidence of the same kind refutes it ([`Suspicion::is_refuted_by`]). A false report therefore costs one
//! probe and takes no endpoint out of service.
//!
//! `down` only tells new clients to prefer other endpoints. Established connections are reset if the process *hangs* ([`Hang`]), which
//! is one of several ways to be `down`.

use std::collections::VecDeque;
use std::time::Duration;

use super::probe_assessment::{Answer, Failure, Readiness};
use super::suspicion::{AnsweredProbe, Evidence, Suspicion};
use crate::engine::endpoint::NodeId;
use crate::engine::event::{ApiserverState, HealthState};
use crate::engine::policy::{
    CONFIRM_DELAY, FLAP_WINDOW, HUNG_RESET_DELAY, LOAD_BALANCER_DETECTION_TIME, MAX_RECOVERY_GAP, MIN_HUNG_PROBES,
    MIN_HUNG_PROBES_LOAD_BALANCER, RECOVERY_GAP, TRAFFIC_SUSPICION_TIMEOUT,
};
use crate::engine::selection::FailureMode;
use crate::engine::time::Moment;

/// What this node's own probes show.
#[derive(Clone, Debug, PartialEq)]
enum ProbeState {
    /// No result yet, or none that is still valid.
    Unknown,
    Answering(Answer),
    /// A discovered endpoint answers, and its certificate can be neither verified nor rejected.
    Unverifiable(FailureRun),
    /// At least one failure, not yet confirmed.
    Failing {
        previous: Option<Answer>,
        run: FailureRun,
    },
    Down {
        run: FailureRun,
        /// When the first of the two successes that end `down` was received.
        first_success: Option<Moment>,
    },
}

/// Consecutive failed probes.
#[derive(Clone, Debug, PartialEq)]
struct FailureRun {
    /// When the first failed probe was sent.
    first_sent: Moment,
    /// When its failure became known.
    known_since: Moment,
    count: u32,
    last: Failure,
    /// Present if the latest probe found that the process hangs.
    hang: Option<Hang>,
}

/// A process that accepts connections and does not answer.
#[derive(Clone, Debug, Default, PartialEq)]
struct Hang {
    /// Consecutive probes that found it.
    probes: u32,
    /// When the probes were sent for which no reset has been ordered yet. Of those that are due, only the last is kept.
    pending_resets: VecDeque<Moment>,
}

impl FailureRun {
    fn begin(now: Moment, sent: Moment, failure: Failure) -> FailureRun {
        let mut run = FailureRun { first_sent: sent, known_since: now, count: 0, last: failure.clone(), hang: None };
        run.add(now, sent, failure);
        run
    }

    fn add(&mut self, now: Moment, sent: Moment, failure: Failure) {
        self.count = self.count.saturating_add(1);
        self.hang = failure.hung.then(|| {
            let mut hang = self.hang.take().unwrap_or_default();
            hang.add(now, sent);
            hang
        });
        self.last = failure;
    }
}

impl Hang {
    fn add(&mut self, now: Moment, sent: Moment) {
        self.probes = self.probes.saturating_add(1);
        self.pending_resets.push_back(sent);
        while self.pending_resets.get(1).is_some_and(|next| *next + HUNG_RESET_DELAY <= now) {
            self.pending_resets.pop_front();
        }
    }
}

/// Whether the endpoint is an apiserver of this cluster, as its certificate shows.
#[derive(Clone, Debug, PartialEq)]
enum Verification {
    /// Not shown yet, or no longer valid. Answers to probes that were sent before `withdrawn_at` do not verify it again.
    Unverified {
        was_verified: bool,
        withdrawn_at: Option<Moment>,
    },
    Verified,
    Rejected {
        was_verified: bool,
        reason: String,
    },
}

/// What the endpoint's own node reports against it.
#[derive(Clone, Copy, Debug, PartialEq)]
struct OwnerClaim {
    node: NodeId,
    /// [`ApiserverState::Draining`] or [`ApiserverState::Down`].
    state: ApiserverState,
    received: Moment,
    /// The node no longer reports this. The next answered probe removes the report, even if the answer does not tell the readiness.
    retracted: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Health {
    probes: ProbeState,
    verification: Verification,
    suspicion: Option<Suspicion>,
    owner_claim: Option<OwnerClaim>,
    /// When it became `down`, within [`FLAP_WINDOW`].
    down_times: Vec<Moment>,
    last_answer: Option<Moment>,
    /// The reason for `probes`.
    reason: String,
}

impl Health {
    pub(crate) fn new() -> Health {
        Health {
            probes: ProbeState::Unknown,
            verification: Verification::Unverified { was_verified: false, withdrawn_at: None },
            suspicion: None,
            owner_claim: None,
            down_times: Vec::new(),
            last_answer: None,
            reason: "not probed yet".into(),
        }
    }

    pub(crate) fn state(&self) -> HealthState {
        match &self.probes {
            ProbeState::Unknown | ProbeState::Unverifiable(_) | ProbeState::Failing { previous: None, .. } => {
                HealthState::Unverified
            }
            ProbeState::Down { .. } => HealthState::Down,
            ProbeState::Failing { previous: Some(_), .. } => HealthState::Suspect,
            ProbeState::Answering(answer) => match self.owner_claim.map(|claim| claim.state) {
                _ if self.suspicion.is_some() => HealthState::Suspect,
                _ if answer.unverified => HealthState::Unverified,
                Some(ApiserverState::Down) => HealthState::Suspect,
                Some(ApiserverState::Draining) => HealthState::Draining,
                _ if answer.is_draining() || answer.expired => HealthState::Draining,
                _ => HealthState::Ready,
            },
        }
    }

    pub(crate) fn is_unverifiable(&self) -> bool {
        matches!(self.probes, ProbeState::Unverifiable(_))
    }

    /// The evidence behind the state, for people.
    pub(crate) fn reason(&self) -> String {
        match (&self.probes, &self.suspicion, self.owner_claim.map(|claim| claim.state)) {
            (ProbeState::Answering(_), Some(suspicion), _) => suspicion.reason.clone(),
            (ProbeState::Answering(_), None, Some(ApiserverState::Down)) => "its own node reports that it is down".into(),
            (ProbeState::Answering(_), None, Some(ApiserverState::Draining)) => "its own node reports that it is draining".into(),
            _ => self.reason.clone(),
        }
    }

    pub(crate) fn is_verified(&self) -> bool {
        self.verification == Verification::Verified
    }

    /// Whether it was ever verified. Such an endpoint is probed without backoff, whatever answers there now.
    pub(crate) fn was_verified(&self) -> bool {
        match self.verification {
            Verification::Verified => true,
            Verification::Unverified { was_verified, .. } | Verification::Rejected { was_verified, .. } => was_verified,
        }
    }

    /// Why it is not an apiserver of this cluster, if that is known.
    pub(crate) fn rejection(&self) -> Option<&str> {
        match &self.verification {
            Verification::Rejected { reason, .. } => Some(reason),
            Verification::Verified | Verification::Unverified { .. } => None,
        }
    }

    /// Whether the last probe was answered. False while it is `down`, even after the first success.
    pub(crate) fn is_answering(&self) -> bool {
        matches!(self.probes, ProbeState::Answering(_))
    }

    /// When the last answer to a probe was received.
    pub(crate) fn last_answer(&self) -> Option<Moment> {
        self.last_answer
    }

    /// Whether it answers with a certificate outside its validity period.
    pub(crate) fn has_expired_certificate(&self) -> bool {
        matches!(self.probes, ProbeState::Answering(Answer { expired: true, .. }))
    }

    fn failure_run(&self) -> Option<&FailureRun> {
        match &self.probes {
            ProbeState::Failing { run, .. } | ProbeState::Down { run, .. } | ProbeState::Unverifiable(run) => Some(run),
            ProbeState::Unknown | ProbeState::Answering(_) => None,
        }
    }

    /// When the first of the current consecutive failures was sent.
    pub(crate) fn failing_since(&self) -> Option<Moment> {
        self.failure_run().map(|run| run.first_sent)
    }

    /// Number of consecutive failures.
    pub(crate) fn failures(&self) -> u32 {
        self.failure_run().map_or(0, |run| run.count)
    }

    /// How it fails new connections: as its last probe showed, or the worst that traffic has shown since.
    pub(crate) fn failure_mode(&self) -> FailureMode {
        match &self.probes {
            ProbeState::Failing { run, .. } | ProbeState::Down { run, first_success: None } => run.last.failure_mode,
            ProbeState::Down { .. } | ProbeState::Unverifiable(_) | ProbeState::Unknown => FailureMode::Responds,
            ProbeState::Answering(_) => self.suspicion.as_ref().map_or(FailureMode::Responds, |suspicion| suspicion.failure_mode),
        }
    }

    /// The state that this node reports about its own apiserver; [`None`] if there is nothing new to report.
    pub(crate) fn apiserver_state(&self) -> Option<ApiserverState> {
        match &self.probes {
            ProbeState::Answering(answer) if answer.is_draining() => Some(ApiserverState::Draining),
            ProbeState::Answering(_) => Some(ApiserverState::Ready),
            ProbeState::Down { .. } => Some(ApiserverState::Down),
            ProbeState::Unknown | ProbeState::Unverifiable(_) | ProbeState::Failing { .. } => None,
        }
    }

    /// A probe was answered. While `clients_wait`, one answer is enough to end `down`.
    pub(crate) fn record_answer(&mut self, now: Moment, probe: AnsweredProbe, answer: Answer, clients_wait: bool) {
        if matches!(self.verification, Verification::Unverified { withdrawn_at: Some(then), .. } if probe.sent < then) {
            return;
        }
        if answer.unverified {
            self.lose_verification();
        } else {
            self.verification = Verification::Verified;
        }
        self.suspicion.take_if(|suspicion| suspicion.is_refuted_by(probe));
        self.last_answer = Some(now);
        let gap = self.recovery_gap();
        if let ProbeState::Down { first_success, run } = &mut self.probes
            && !clients_wait
            && probe.sent < *first_success.get_or_insert(now) + gap
        {
            // Only consecutive probes can confirm a hang.
            run.hang = None;
            self.reason = "answers again, to be confirmed by a second probe".into();
            return;
        }
        self.probes = ProbeState::Answering(answer);
        let is_ready = matches!(answer.readiness, Readiness::Ready);
        // Any answer shows that it is not down. Its agent may have stopped, and then never reports that.
        let is_refuted = |claim: &OwnerClaim| claim.retracted || is_ready || claim.state == ApiserverState::Down;
        self.owner_claim.take_if(|claim| claim.received <= probe.sent && !answer.is_draining() && is_refuted(claim));
        self.reason = answer.reason().into();
    }

    /// A probe failed. `fresh`: it used a new connection, without which it cannot confirm an earlier failure.
    pub(crate) fn record_failure(&mut self, now: Moment, sent: Moment, fresh: bool, failure: Failure) {
        self.reason.clone_from(&failure.reason);
        self.probes = match std::mem::replace(&mut self.probes, ProbeState::Unknown) {
            ProbeState::Unknown | ProbeState::Unverifiable(_) => {
                ProbeState::Failing { previous: None, run: FailureRun::begin(now, sent, failure) }
            }
            ProbeState::Answering(answer) => {
                ProbeState::Failing { previous: Some(answer), run: FailureRun::begin(now, sent, failure) }
            }
            ProbeState::Failing { previous, mut run } => {
                let confirms = fresh && sent >= run.first_sent + CONFIRM_DELAY;
                run.add(now, sent, failure);
                if confirms { self.mark_down(now, run) } else { ProbeState::Failing { previous, run } }
            }
            ProbeState::Down { mut run, .. } => {
                run.add(now, sent, failure);
                ProbeState::Down { run, first_success: None }
            }
        };
    }

    /// A discovered endpoint answered, and its certificate could be neither verified nor rejected. It is treated like one that was
    /// never verified.
    pub(crate) fn record_unverifiable(&mut self, now: Moment, sent: Moment, reason: String) {
        self.lose_verification();
        self.suspicion = None;
        let failure = Failure::refusal(&reason);
        self.reason = reason;
        self.probes = match std::mem::replace(&mut self.probes, ProbeState::Unknown) {
            ProbeState::Unknown | ProbeState::Answering(_) => ProbeState::Unverifiable(FailureRun::begin(now, sent, failure)),
            ProbeState::Failing { mut run, .. } | ProbeState::Down { mut run, .. } | ProbeState::Unverifiable(mut run) => {
                run.add(now, sent, failure);
                ProbeState::Unverifiable(run)
            }
        };
    }

    /// A probe showed that this is not an apiserver of this cluster. It is `down` without a second probe.
    pub(crate) fn record_rejection(&mut self, now: Moment, sent: Moment, reason: String) {
        let failure = Failure::refusal(&reason);
        self.verification = Verification::Rejected { was_verified: self.was_verified(), reason: reason.clone() };
        self.reason = reason;
        self.probes = match std::mem::replace(&mut self.probes, ProbeState::Unknown) {
            ProbeState::Unknown | ProbeState::Unverifiable(_) | ProbeState::Answering(_) => {
                self.mark_down(now, FailureRun::begin(now, sent, failure))
            }
            ProbeState::Failing { mut run, .. } => {
                run.add(now, sent, failure);
                self.mark_down(now, run)
            }
            ProbeState::Down { mut run, .. } => {
                run.add(now, sent, failure);
                ProbeState::Down { run, first_success: None }
            }
        };
    }

    fn mark_down(&mut self, now: Moment, run: FailureRun) -> ProbeState {
        self.down_times.retain(|then| now.since(*then) < FLAP_WINDOW);
        self.down_times.push(now);
        ProbeState::Down { run, first_success: None }
    }

    /// Its certificate can no longer be verified.
    pub(crate) fn lose_verification(&mut self) {
        self.verification = Verification::Unverified { was_verified: self.was_verified(), withdrawn_at: None };
    }

    /// Treats it as never verified until a probe that is sent from now on is answered. Failures remain, and none is added.
    pub(crate) fn withdraw_verification(&mut self, now: Moment, reason: &str) {
        self.verification = Verification::Unverified { was_verified: self.was_verified(), withdrawn_at: Some(now) };
        match &mut self.probes {
            ProbeState::Answering(_) => {
                self.probes = ProbeState::Unknown;
                self.reason = reason.into();
            }
            ProbeState::Failing { previous, .. } => *previous = None,
            ProbeState::Unknown | ProbeState::Unverifiable(_) | ProbeState::Down { .. } => {}
        }
        self.suspicion = None;
    }

    /// Traffic or other nodes give evidence against it. Ignored unless it answers probes.
    pub(crate) fn suspect(&mut self, now: Moment, reason: &str, failure_mode: FailureMode, evidence: Evidence) {
        if !self.is_answering() {
            return;
        }
        let raised = Suspicion { raised_at: now, reason: reason.into(), evidence, failure_mode };
        match &mut self.suspicion {
            None => self.suspicion = Some(raised),
            Some(suspicion) => suspicion.add(raised),
        }
    }

    /// A client's ClientHello of this size was answered. Returns whether that refutes the suspicion.
    pub(crate) fn record_answered_hello(&mut self, hello_bytes: u32) -> bool {
        self.suspicion.take_if(|suspicion| suspicion.is_refuted_by_hello(hello_bytes)).is_some()
    }

    /// When the suspicion expires. Only one about a ClientHello does, because that of a probe may be too small to refute it.
    pub(crate) fn suspicion_expiry(&self) -> Option<Moment> {
        let suspicion = self.suspicion.as_ref().filter(|suspicion| matches!(suspicion.evidence, Evidence::ClientHello(_)))?;
        Some(suspicion.raised_at + TRAFFIC_SUSPICION_TIMEOUT)
    }

    pub(crate) fn expire_suspicion(&mut self, now: Moment) {
        if self.suspicion_expiry().is_some_and(|expiry| expiry <= now) {
            self.suspicion = None;
        }
    }

    /// Its own node reports a new state. That also ends the report of a node that had the address before.
    pub(crate) fn record_owner_claim(&mut self, now: Moment, node: NodeId, state: ApiserverState) {
        match state {
            ApiserverState::Ready => self.owner_claim.iter_mut().for_each(|claim| claim.retracted = true),
            ApiserverState::Draining | ApiserverState::Down => {
                self.owner_claim = Some(OwnerClaim { node, state, received: now, retracted: false });
            }
        }
    }

    /// The node no longer names the endpoint, or is gone.
    pub(crate) fn retract_owner_claim(&mut self, node: NodeId) {
        if let Some(claim) = self.owner_claim.as_mut().filter(|claim| claim.node == node) {
            claim.retracted = true;
        }
    }

    /// When the next probe is due that confirms a failure, a recovery or a hang.
    pub(crate) fn confirmation_due(&self, may_be_load_balancer: bool) -> Option<Moment> {
        match &self.probes {
            ProbeState::Failing { run, .. } => Some(run.first_sent + CONFIRM_DELAY),
            ProbeState::Down { first_success: Some(first), .. } => Some(*first + self.recovery_gap()),
            ProbeState::Down { run, first_success: None } => {
                // Two failures make an endpoint `down`; a load balancer needs one more to count as hung.
                let hang =
                    run.hang.as_ref().filter(|hang| may_be_load_balancer && hang.probes < MIN_HUNG_PROBES_LOAD_BALANCER)?;
                hang.pending_resets.back().map(|sent| *sent + CONFIRM_DELAY)
            }
            ProbeState::Unknown | ProbeState::Answering(_) | ProbeState::Unverifiable(_) => None,
        }
    }

    /// If the last probe found that the process hangs: since when this node knows that the endpoint fails.
    pub(crate) fn hung_since(&self) -> Option<Moment> {
        self.failure_run().filter(|run| run.hang.is_some()).map(|run| run.known_since)
    }

    /// Whether a load balancer may still choose this endpoint although it does not answer. A load balancer soon notices an address
    /// that answers no dial, and may never notice a process that hangs.
    pub(crate) fn may_still_be_chosen(&self, now: Moment) -> bool {
        let is_recent = |run: &FailureRun| now.since(run.first_sent) < LOAD_BALANCER_DETECTION_TIME;
        self.failure_run()
            .is_some_and(|run| run.last.failure_mode == FailureMode::Silent && (run.hang.is_some() || is_recent(run)))
    }

    /// When the next reset of connections to a hung process is due. There is one for each failed probe, because a connection that
    /// was not silent at the first probe may be silent at a later one.
    pub(crate) fn reset_due(&self, may_be_load_balancer: bool) -> Option<Moment> {
        let ProbeState::Down { run, first_success: None } = &self.probes else { return None };
        let min_probes = if may_be_load_balancer { MIN_HUNG_PROBES_LOAD_BALANCER } else { MIN_HUNG_PROBES };
        let hang = run.hang.as_ref().filter(|hang| hang.probes >= min_probes)?;
        hang.pending_resets.front().map(|sent| *sent + HUNG_RESET_DELAY)
    }

    /// Takes the resets that are due. Returns since when the connections to reset must have been silent; [`None`] if none is due.
    pub(crate) fn take_due_reset(&mut self, now: Moment, may_be_load_balancer: bool) -> Option<Moment> {
        let mut silent_since = None;
        while self.reset_due(may_be_load_balancer).is_some_and(|due| due <= now) {
            let ProbeState::Down { run: FailureRun { hang: Some(hang), .. }, .. } = &mut self.probes else { break };
            silent_since = hang.pending_resets.pop_front();
        }
        silent_since
    }

    fn recovery_gap(&self) -> Duration {
        let returns = u32::try_from(self.down_times.len().saturating_sub(1)).unwrap_or(u32::MAX);
        RECOVERY_GAP.saturating_mul(2_u32.saturating_pow(returns)).min(MAX_RECOVERY_GAP)
    }
}
