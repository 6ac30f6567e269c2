//! The health state of one endpoint, and the evidence behind it.
//!
//! Two layers of evidence decide. The lower layer is the result of this node's own probes
//! ([`ProbeState`]). Only probes can make an endpoint `down`: after two consecutive failures, the
//! second on a fresh connection that was made [`CONFIRM_DELAY`] after the first. The upper layer is
//! what traffic and other nodes show ([`Suspicion`]), and what the endpoint's own node claims
//! ([`OwnerClaim`]). This layer can lower an answering endpoint to `suspect` or `not-ready`, until
//! newer evidence of the same kind refutes it. False evidence therefore costs one probe and takes
//! no endpoint out of service.
//!
//! `down` only tells new clients to prefer other endpoints, and resets no connection.

use super::damping::Damping;
use super::probe_assessment::{Answer, Failure, Readiness};
use super::suspicion::{Evidence, Suspicion};
use crate::engine::event::{ApiserverState, HealthState, ProbeOutcome, ProbeResult};
use crate::engine::policy::{
    CONFIRM_DELAY, LOAD_BALANCER_DETECTION_TIME, RECOVERY_GAP, TRAFFIC_SUSPICION_TIMEOUT,
};
use crate::engine::selection::FailureMode;
use crate::engine::{HealthReason, Moment, NodeId};

#[derive(Debug)]
pub(crate) struct Health {
    probes: ProbeState,
    /// Why the endpoint is in the state that the field `probes` holds.
    reason: HealthReason,
    verification: Verification,
    was_verified: bool,
    suspicion: Option<Suspicion>,
    owner_claim: Option<OwnerClaim>,
    damping: Damping,
    last_answer: Option<Moment>,
}

/// What this node's own probes show.
#[derive(Debug)]
enum ProbeState {
    /// There is no result yet, or none that is still valid.
    Unknown,
    Answering(Answer),
    /// A discovered endpoint answers, and its certificate can be neither verified nor rejected.
    Unverifiable(FailureRun),
    /// At least one probe has failed, and the failure is not confirmed yet.
    Failing {
        was_answering: bool,
        run: FailureRun,
    },
    Down(FailureRun),
    /// Still `down`. The first of the two answers that end this state was received at
    /// `first_answer`.
    Recovering {
        first_answer: Moment,
        run: FailureRun,
    },
}

/// Consecutive failed probes.
#[derive(Debug)]
struct FailureRun {
    /// When the first failed probe was sent.
    first_sent: Moment,
    count: u32,
    failure_mode: FailureMode,
    /// The last probe found that the process hangs.
    is_hung: bool,
}

/// Whether the endpoint is an apiserver of this cluster, as its certificate shows.
#[derive(Debug, PartialEq)]
enum Verification {
    /// Answers to probes that were sent before `since` do not verify the endpoint.
    Unverified {
        since: Moment,
    },
    Verified,
    Rejected(HealthReason),
}

/// The endpoint's own node says in its record that the apiserver is not ready or down.
#[derive(Clone, Copy, Debug)]
struct OwnerClaim {
    node: NodeId,
    is_down: bool,
    received: Moment,
    /// The node no longer claims this. The next answered probe removes the claim, even if the
    /// answer does not tell the readiness.
    is_retracted: bool,
}

impl Health {
    pub(crate) fn new() -> Health {
        Health {
            probes: ProbeState::Unknown,
            reason: HealthReason::NotProbed,
            verification: Verification::Unverified {
                since: Moment::START,
            },
            was_verified: false,
            suspicion: None,
            owner_claim: None,
            damping: Damping::default(),
            last_answer: None,
        }
    }

    pub(crate) fn state(&self) -> HealthState {
        if self.is_damped() {
            HealthState::NotReady
        } else {
            self.undamped_state()
        }
    }

    /// Whether only the [`Damping`] keeps the endpoint from being `ready`.
    pub(crate) fn is_damped(&self) -> bool {
        self.damping.is_active() && self.undamped_state() == HealthState::Ready
    }

    /// Must be called after each event.
    pub(crate) fn update_damping(&mut self, now: Moment) {
        self.damping
            .update(now, self.undamped_state(), self.last_answer);
    }

    /// One answer is enough to end the endpoint's current failure, unless a probe finds the failure
    /// again first.
    pub(crate) fn waive_damping(&mut self) {
        self.damping.set_waived(true);
    }

    /// Whether the last probe was answered with 401 or 403.
    pub(crate) fn is_readiness_unknown(&self) -> bool {
        matches!(self.probes, ProbeState::Answering(answer) if answer.readiness == Readiness::Unknown)
    }

    /// Whether this node's own probes find the endpoint ready, whatever traffic and other nodes say;
    /// [`None`] before the first result, and while a change awaits its confirmation.
    pub(crate) fn is_ready_by_probes(&self) -> Option<bool> {
        match self.probes {
            ProbeState::Answering(answer) => {
                Some(answer.readiness != Readiness::NotReady && !answer.expired)
            }
            ProbeState::Unknown
            | ProbeState::Recovering { .. }
            | ProbeState::Failing {
                was_answering: true,
                ..
            } => None,
            ProbeState::Failing { .. } | ProbeState::Unverifiable(_) | ProbeState::Down(_) => {
                Some(false)
            }
        }
    }

    fn undamped_state(&self) -> HealthState {
        match self.probes {
            ProbeState::Failing {
                was_answering: true,
                ..
            } => HealthState::Suspect,
            ProbeState::Unknown | ProbeState::Unverifiable(_) | ProbeState::Failing { .. } => {
                HealthState::Unverified
            }
            ProbeState::Down(_) | ProbeState::Recovering { .. } => HealthState::Down,
            ProbeState::Answering(answer) => match self.owner_claim {
                _ if self.suspicion.is_some() => HealthState::Suspect,
                _ if answer.unverified => HealthState::Unverified,
                Some(claim) if claim.is_down => HealthState::Suspect,
                None if answer.readiness != Readiness::NotReady && !answer.expired => {
                    HealthState::Ready
                }
                _ => HealthState::NotReady,
            },
        }
    }

    /// The main evidence for [`Health::state`].
    pub(crate) fn reason(&self) -> HealthReason {
        match (&self.suspicion, self.owner_claim) {
            (Some(suspicion), _) if self.is_answering() => suspicion.reason.clone(),
            (_, Some(claim)) if self.is_answering() && claim.is_down => HealthReason::ClaimedDown,
            (_, Some(_)) if self.is_answering() => HealthReason::ClaimedNotReady,
            _ if self.is_damped() => HealthReason::Damped,
            _ => self.reason.clone(),
        }
    }

    /// How the endpoint fails new connections: as its last probe showed, or the worst that traffic
    /// has shown since.
    pub(crate) fn failure_mode(&self) -> FailureMode {
        match (&self.probes, &self.suspicion) {
            (ProbeState::Failing { run, .. } | ProbeState::Down(run), _) => run.failure_mode,
            (ProbeState::Answering(_), Some(suspicion)) => suspicion.failure_mode,
            _ => FailureMode::Responds,
        }
    }

    /// The state of the apiserver by this node's probes alone; [`None`] while the probes are not
    /// conclusive.
    pub(crate) fn apiserver_state(&self) -> Option<ApiserverState> {
        match self.probes {
            _ if self.is_damped() => Some(ApiserverState::NotReady),
            ProbeState::Answering(answer) => Some(match answer.readiness {
                Readiness::Ready => ApiserverState::Ready,
                Readiness::Unknown => ApiserverState::ReadinessUnknown,
                Readiness::NotReady => ApiserverState::NotReady,
            }),
            // Confirming a hang takes 3 s more. Other nodes need that time for their own probes.
            _ => (self.state() == HealthState::Down || self.is_hung())
                .then_some(ApiserverState::Down),
        }
    }

    pub(crate) fn is_verified(&self) -> bool {
        self.verification == Verification::Verified
    }

    /// Whether the endpoint was ever verified. Such an endpoint is probed without backoff, whatever
    /// answers there now.
    pub(crate) fn was_verified(&self) -> bool {
        self.was_verified
    }

    pub(crate) fn is_unverifiable(&self) -> bool {
        matches!(self.probes, ProbeState::Unverifiable(_))
    }

    /// Why the endpoint is not an apiserver of this cluster, if that is known.
    pub(crate) fn rejection(&self) -> Option<&HealthReason> {
        if let Verification::Rejected(reason) = &self.verification {
            Some(reason)
        } else {
            None
        }
    }

    /// Whether the last probe was answered. False while the endpoint is `down`, even after the
    /// first answer.
    pub(crate) fn is_answering(&self) -> bool {
        matches!(self.probes, ProbeState::Answering(_))
    }

    /// When the last answer to a probe was received.
    pub(crate) fn last_answer(&self) -> Option<Moment> {
        self.last_answer
    }

    /// Whether the endpoint answers with a certificate outside its validity period.
    pub(crate) fn has_expired_certificate(&self) -> bool {
        matches!(
            self.probes,
            ProbeState::Answering(Answer { expired: true, .. })
        )
    }

    /// When the first of the consecutive failed probes was sent.
    pub(crate) fn failing_since(&self) -> Option<Moment> {
        self.failure_run().map(|run| run.first_sent)
    }

    /// The number of consecutive failed probes.
    pub(crate) fn failures(&self) -> u32 {
        self.failure_run().map_or(0, |run| run.count)
    }

    fn failure_run(&self) -> Option<&FailureRun> {
        use ProbeState::{Down, Failing, Recovering, Unverifiable};
        match &self.probes {
            Failing { run, .. } | Down(run) | Recovering { run, .. } | Unverifiable(run) => {
                Some(run)
            }
            _ => None,
        }
    }

    /// `is_slow`: the TLS handshake took longer than the first-byte timeout. While `clients_wait`,
    /// or if the damping is waived, one answer is enough to end `down`.
    pub(crate) fn record_answer(
        &mut self,
        now: Moment,
        probe: &ProbeResult,
        answer: Answer,
        is_slow: bool,
        clients_wait: bool,
    ) {
        if matches!(self.verification, Verification::Unverified { since } if probe.sent < since) {
            return;
        }
        if !answer.unverified {
            self.verification = Verification::Verified;
            self.was_verified = true;
        }
        self.suspicion
            .take_if(|suspicion| suspicion.is_refuted_by(probe, is_slow));
        self.last_answer = Some(now);
        if answer.readiness == Readiness::NotReady {
            self.damping.set_waived(false);
        }
        if let ProbeState::Down(run) = &self.probes {
            let run = FailureRun {
                is_hung: false,
                ..*run
            };
            self.probes = ProbeState::Recovering {
                first_answer: now,
                run,
            };
        }
        let is_one_enough = clients_wait || self.damping.is_waived();
        if !is_one_enough && self.recovery_due().is_some_and(|due| probe.sent < due) {
            self.reason = HealthReason::Recovering;
            return;
        }
        self.probes = ProbeState::Answering(answer);
        self.reason = HealthReason::Probe(probe.outcome.clone());
        let is_refuted = |claim: &OwnerClaim| match answer.readiness {
            Readiness::Ready => true,
            // The apiserver serves, so it is not down. Its agent may have stopped, and then never
            // retracts the claim.
            Readiness::Unknown => claim.is_retracted || claim.is_down,
            Readiness::NotReady => false,
        };
        self.owner_claim
            .take_if(|claim| claim.received <= probe.sent && is_refuted(claim));
    }

    pub(crate) fn record_failure(&mut self, probe: &ProbeResult, failure: Failure) {
        self.damping.set_waived(false);
        self.reason = match &probe.outcome {
            ProbeOutcome::Unverified { reason, .. } if failure == Failure::Unverifiable => {
                self.suspicion = None;
                HealthReason::Unverifiable(reason.clone())
            }
            outcome => HealthReason::Probe(outcome.clone()),
        };
        if failure == Failure::Rejected {
            self.verification = Verification::Rejected(self.reason.clone());
        }
        // An unverifiable endpoint has answered, so its next real failure begins a new run.
        let earlier = self
            .failure_run()
            .filter(|_| failure == Failure::Unverifiable || !self.is_unverifiable());
        let run = FailureRun::extend(earlier, probe.sent, failure);
        let is_confirmed =
            earlier.is_some() && probe.fresh && probe.sent >= run.first_sent + CONFIRM_DELAY;
        self.probes = match self.probes {
            _ if failure == Failure::Unverifiable => ProbeState::Unverifiable(run),
            ProbeState::Down(_) | ProbeState::Recovering { .. } => ProbeState::Down(run),
            // A rejection needs no second probe.
            _ if is_confirmed || failure == Failure::Rejected => ProbeState::Down(run),
            ProbeState::Failing { was_answering, .. } => ProbeState::Failing { was_answering, run },
            _ => ProbeState::Failing {
                was_answering: self.is_answering(),
                run,
            },
        };
    }

    /// The endpoint has shown a certificate that could be neither verified nor rejected.
    pub(crate) fn lose_verification(&mut self) {
        self.verification = Verification::Unverified {
            since: Moment::START,
        };
    }

    /// Treats the endpoint as unverified until it answers a probe that is sent from now on. This
    /// does not count as a failure.
    pub(crate) fn withdraw_verification(&mut self, now: Moment, reason: HealthReason) {
        self.verification = Verification::Unverified { since: now };
        self.suspicion = None;
        if let ProbeState::Failing { was_answering, .. } = &mut self.probes {
            *was_answering = false;
        } else if self.is_answering() {
            self.probes = ProbeState::Unknown;
            self.reason = reason;
        }
    }

    /// Raises a suspicion, or adds evidence to the current one. Does nothing unless the endpoint
    /// answers probes.
    pub(crate) fn suspect(&mut self, now: Moment, reason: HealthReason) {
        if !self.is_answering() {
            return;
        }
        let raised = Suspicion::new(now, reason);
        match &mut self.suspicion {
            None => self.suspicion = Some(raised),
            Some(suspicion) => suspicion.add(raised),
        }
    }

    /// Raises a suspicion that only a probe from this moment on can refute. An endpoint that is `down`
    /// recovers as usual.
    pub(crate) fn suspect_until(&mut self, until: Moment, reason: HealthReason) {
        if self.state() != HealthState::Down {
            self.suspicion = Some(Suspicion::new(until, reason));
        }
    }

    /// The endpoint has answered a client's ClientHello of this size.
    pub(crate) fn record_answered_hello(&mut self, hello_bytes: u32) {
        self.suspicion
            .take_if(|suspicion| suspicion.is_refuted_by_hello(hello_bytes));
    }

    /// Only a suspicion about a ClientHello expires, because the ClientHello of a probe may be too
    /// small to refute it.
    pub(crate) fn suspicion_expiry(&self) -> Option<Moment> {
        let suspicion = self
            .suspicion
            .as_ref()
            .filter(|suspicion| matches!(suspicion.evidence, Evidence::ClientHello(_)))?;
        Some(suspicion.raised_at + TRAFFIC_SUSPICION_TIMEOUT)
    }

    pub(crate) fn expire_suspicion(&mut self, now: Moment) {
        if self.suspicion_expiry().is_some_and(|expiry| expiry <= now) {
            self.suspicion = None;
        }
    }

    /// The endpoint's node has published a new state. That also ends the claim of a node that had
    /// the address before.
    pub(crate) fn record_owner_claim(&mut self, now: Moment, node: NodeId, state: ApiserverState) {
        // The node probes its apiserver most often, and has damped its claim already.
        self.damping.set_waived(!state.is_failing());
        if state.is_failing() {
            let is_down = matches!(state, ApiserverState::Down | ApiserverState::Unresponsive);
            self.owner_claim = Some(OwnerClaim {
                node,
                is_down,
                received: now,
                is_retracted: false,
            });
        } else if let Some(claim) = &mut self.owner_claim {
            claim.is_retracted = true;
        }
    }

    /// The node no longer names the endpoint, or is gone.
    pub(crate) fn retract_owner_claim(&mut self, node: NodeId) {
        if let Some(claim) = &mut self.owner_claim {
            claim.is_retracted |= claim.node == node;
        }
    }

    /// When to send the probe that confirms a failure or a recovery.
    pub(crate) fn confirmation_due(&self) -> Option<Moment> {
        match &self.probes {
            ProbeState::Failing { run, .. } => Some(run.first_sent + CONFIRM_DELAY),
            _ => self.recovery_due(),
        }
    }

    /// When to send the probe whose answer ends `down`.
    fn recovery_due(&self) -> Option<Moment> {
        let ProbeState::Recovering { first_answer, .. } = self.probes else {
            return None;
        };
        Some(first_answer + RECOVERY_GAP)
    }

    /// Whether the last probe found that the process hangs.
    pub(crate) fn is_hung(&self) -> bool {
        self.failure_run().is_some_and(|run| run.is_hung)
    }

    /// Whether a load balancer may still choose this endpoint although it does not answer. A load
    /// balancer soon notices an address that answers no dial, and may never notice a process that
    /// hangs.
    pub(crate) fn may_still_be_chosen(&self, now: Moment) -> bool {
        self.failure_run().is_some_and(|run| {
            run.is_hung
                || run.failure_mode == FailureMode::Silent
                    && now.since(run.first_sent) < LOAD_BALANCER_DETECTION_TIME
        })
    }
}

impl FailureRun {
    /// Adds a failed probe to the `earlier` run, or begins a run.
    fn extend(earlier: Option<&FailureRun>, sent: Moment, failure: Failure) -> FailureRun {
        let is_silent = matches!(failure, Failure::Silent | Failure::Hung);
        FailureRun {
            first_sent: earlier.map_or(sent, |run| run.first_sent),
            count: earlier.map_or(1, |run| run.count.saturating_add(1)),
            failure_mode: if is_silent {
                FailureMode::Silent
            } else {
                FailureMode::Refuses
            },
            is_hung: failure == Failure::Hung,
        }
    }
}
