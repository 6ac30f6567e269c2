//! Applies evidence to the health of endpoints: the results of this node's probes, and what the proxy observes about its upstreams.

use super::reachability::was_not_sent;
use crate::engine::endpoint::Endpoint;
use crate::engine::event::{ProbeLimits, ProbeOutcome, ProbeResult, UpstreamEvent};
use crate::engine::known_endpoint::{AnsweredProbe, Evidence, KnownEndpoint, ProbeAssessment, unreachable_reason};
use crate::engine::policy::{CONFIRM_DELAY, MAX_TIMER_LATENESS, MIN_OVERTAKEN_DIALS};
use crate::engine::probing::prompted_probe_spread;
use crate::engine::selection::{FailureMode, first_byte_timeout};
use crate::engine::time::Moment;
use crate::engine::{Engine, hash, share};

impl Engine {
    pub(crate) fn handle_probe_result(&mut self, probe: &ProbeResult) {
        let now = self.now;
        let Some(known) = self.endpoints.get_mut(&probe.endpoint) else { return };
        let Some(pending) = known.schedule.finish(probe.id) else { return };
        let counts = self.record_reachability(probe.endpoint, &probe.outcome);
        let is_hang_explained = self.apiserver_explains_hang(probe.endpoint);
        let Some(known) = self.endpoints.get_mut(&probe.endpoint) else { return };
        known.record_certificate(&probe.outcome);
        let assessment = match ProbeAssessment::of(&probe.outcome, known.is_discovered(), probe.fresh) {
            _ if is_late_timeout(now, probe, pending.limits) => ProbeAssessment::NoEvidence,
            ProbeAssessment::Failed(_) if !counts => ProbeAssessment::NoEvidence,
            assessment => assessment,
        };
        match assessment {
            ProbeAssessment::Answered(answer) => {
                if let Some(rtt) = probe.rtt {
                    known.latency.add_sample(rtt);
                }
                known.overtaken_dials = 0;
                let slow_handshake = has_slow_handshake(known, probe);
                let answered = AnsweredProbe { sent: probe.sent, hello_bytes: probe.hello_bytes, slow_handshake };
                known.health.record_answer(now, answered, answer, self.waiting_clients > 0);
                self.has_new_answer = true;
                self.check_answer_time(probe);
            }
            ProbeAssessment::Failed(mut failure) => {
                failure.hung &= !(is_hang_explained && known.may_be_load_balancer());
                known.health.record_failure(now, probe.sent, probe.fresh, failure);
            }
            ProbeAssessment::Unverifiable(reason) => known.health.record_unverifiable(now, probe.sent, reason),
            ProbeAssessment::Rejected(reason) => known.health.record_rejection(now, probe.sent, reason),
            ProbeAssessment::Inconclusive => {
                let reason = "a probe on a kept connection timed out";
                known.health.suspect(now, reason, FailureMode::Silent, Evidence::Connection);
                known.schedule.set_next(now);
            }
            ProbeAssessment::NoEvidence if was_not_sent(&probe.outcome) => {
                // Such a probe fails at once. Without a delay, it would be repeated in a busy loop.
                known.schedule.no_later_than(now + CONFIRM_DELAY);
                return;
            }
            ProbeAssessment::NoEvidence => known.schedule.set_next(now),
        }
        self.schedule_confirmation(probe.endpoint);
        self.needs_ranking = true;
    }

    /// Suspects an endpoint after two consecutive slow TLS handshakes. While there is another endpoint, clients do not wait for them.
    fn check_answer_time(&mut self, probe: &ProbeResult) {
        let now = self.now;
        let Some(known) = self.endpoints.get_mut(&probe.endpoint) else { return };
        if !probe.fresh {
            // A slow answer on a kept connection may mean slow handshakes too. A probe on a fresh connection finds out.
            let timeout = first_byte_timeout(known.latency.estimate().unwrap_or_default());
            if probe.rtt.is_some_and(|took| took > timeout) {
                known.had_slow_handshake = true;
                known.schedule.set_next(now);
            }
            return;
        }
        let is_slow = has_slow_handshake(known, probe);
        if is_slow && known.had_slow_handshake {
            let reason = "its TLS handshake takes longer than a client waits for its first byte";
            known.health.suspect(now, reason, FailureMode::Responds, Evidence::Connection);
        } else if is_slow {
            known.schedule.bring_forward(now + CONFIRM_DELAY);
        }
        known.had_slow_handshake = is_slow;
    }

    /// Schedules the probe that confirms a failure, a recovery or a hang.
    fn schedule_confirmation(&mut self, endpoint: Endpoint) {
        let now = self.now;
        let corroborated = self.last_corroboration(endpoint);
        let Some(known) = self.endpoints.get_mut(&endpoint) else { return };
        if let Some(due) = known.health.confirmation_due(known.may_be_load_balancer()) {
            known.schedule.set_next(due.max(now));
        }
        if known.connections > 0 && known.health.hung_since().is_some_and(|since| corroborated <= Some(since)) {
            self.probe_control_endpoint(endpoint);
        }
    }

    pub(crate) fn handle_upstream_event(&mut self, endpoint: Endpoint, event: &UpstreamEvent) {
        // An unreachable destination is no evidence until another endpoint connects.
        if let UpstreamEvent::Unreachable(error) = event
            && !self.record_unreachable(endpoint, error)
        {
            return;
        }
        let now = self.now;
        let Some(known) = self.endpoints.get_mut(&endpoint) else { return };
        match event {
            UpstreamEvent::Connected(rtt) => {
                known.overtaken_dials = 0;
                known.latency.add_sample(*rtt);
                self.needs_ranking = true;
                return self.record_connected(endpoint);
            }
            UpstreamEvent::Answered { hello_bytes } => {
                self.needs_ranking |= known.health.record_answered_hello(*hello_bytes);
                self.has_new_answer = true;
                return;
            }
            UpstreamEvent::LocalError(error) => return self.record_local_error(endpoint, error),
            // This agent was stalled when the timer was due, and may have missed the answer.
            UpstreamEvent::Overtaken { deadline }
            | UpstreamEvent::DialTimedOut { deadline }
            | UpstreamEvent::NoFirstByte { deadline, .. }
                if now.since(*deadline) > MAX_TIMER_LATENESS =>
            {
                return;
            }
            UpstreamEvent::Overtaken { .. } => {
                known.overtaken_dials = known.overtaken_dials.saturating_add(1);
                if known.overtaken_dials < MIN_OVERTAKEN_DIALS {
                    return self.prompt_probe(endpoint);
                }
            }
            _ => {}
        }
        let Some((reason, failure_mode, evidence)) = evidence_against(event) else { return };
        known.health.suspect(now, &reason, failure_mode, evidence);
        self.client_unanswered_at = Some(now);
        self.prompt_probe(endpoint);
        if *event == UpstreamEvent::NotTls {
            self.withdraw_discovered(endpoint, &reason);
        }
        self.needs_ranking = true;
    }

    /// A discovered endpoint that does not speak TLS receives no connections until a probe has verified it again. A configured one may be
    /// a load balancer with a temporary fault.
    fn withdraw_discovered(&mut self, endpoint: Endpoint, reason: &str) {
        let known = self.endpoints.get_mut(&endpoint);
        if let Some(known) = known.filter(|known| known.is_discovered() && known.health.is_verified()) {
            known.health.withdraw_verification(self.now, reason);
        }
    }

    /// Evidence prompts a probe soon, after a random delay, because many nodes may have the same evidence. If the endpoint fails already,
    /// the evidence is not new, and the next probe is already scheduled.
    pub(super) fn prompt_probe(&mut self, endpoint: Endpoint) {
        let size = self.cluster.size();
        let drawn = share(hash(&[self.settings.seed, u64::from(endpoint.tag().0), self.now.as_nanos()]));
        let delay = prompted_probe_spread(size).mul_f64(drawn);
        if let Some(known) = self.endpoints.get_mut(&endpoint).filter(|known| known.health.is_answering()) {
            let min_gap = known.pace(size).interval();
            known.schedule.prompt(self.now, delay, min_gap);
        }
    }
}

/// How an upstream has failed a client: the reason for the log, the failure mode, and the kind of evidence. [`None`] if it has not.
fn evidence_against(event: &UpstreamEvent) -> Option<(String, FailureMode, Evidence)> {
    use FailureMode::{Refuses, Silent};
    let (reason, failure_mode, evidence) = match event {
        UpstreamEvent::Connected(_) | UpstreamEvent::Answered { .. } | UpstreamEvent::LocalError(_) => return None,
        UpstreamEvent::Unreachable(error) => return Some((unreachable_reason(error), Refuses, Evidence::Connection)),
        UpstreamEvent::Refused => ("a connection was refused", Refuses, Evidence::Connection),
        UpstreamEvent::Overtaken { .. } => ("later dials connected before earlier ones", Silent, Evidence::Connection),
        UpstreamEvent::DialTimedOut { .. } => ("a dial timed out", Silent, Evidence::Connection),
        UpstreamEvent::NoFirstByte { hello_bytes, .. } => {
            ("connected, but sent no first byte in time", Silent, Evidence::ClientHello(*hello_bytes))
        }
        UpstreamEvent::ClosedEarly { hello_bytes } => {
            ("closed a connection before its first byte", Refuses, Evidence::ClientHello(*hello_bytes))
        }
        UpstreamEvent::NotTls => ("answered a ClientHello with something other than TLS", Refuses, Evidence::Connection),
        UpstreamEvent::FellSilent => ("an established connection is not acknowledged", Silent, Evidence::Connection),
        UpstreamEvent::Unanswered => ("a client keeps sending and gets no answer", Silent, Evidence::Connection),
    };
    Some((reason.to_owned(), failure_mode, evidence))
}

/// Whether the TLS handshake of a probe took longer than the first-byte timeout of a client's connection.
fn has_slow_handshake(known: &KnownEndpoint, probe: &ProbeResult) -> bool {
    probe.handshake.is_some_and(|took| took > first_byte_timeout(known.latency.estimate().unwrap_or_default()))
}

/// Whether a timeout was handled so late that this agent must have been stalled, and may have missed the answer.
fn is_late_timeout(now: Moment, probe: &ProbeResult, limits: ProbeLimits) -> bool {
    let due = match probe.outcome {
        ProbeOutcome::DialTimedOut => limits.dial,
        ProbeOutcome::HandshakeTimedOut { .. } => limits.dial + limits.handshake,
        ProbeOutcome::AnswerTimedOut if probe.fresh => limits.total(),
        ProbeOutcome::AnswerTimedOut => limits.answer,
        _ => return false,
    };
    now.since(probe.sent) > due + MAX_TIMER_LATENESS
}
