//! Applies evidence to the health of endpoints: the results of this node's probes, and what the
//! proxy observes about its upstreams.
//!
//! What a client can cause only prompts a probe. A client chooses its bytes and its pauses, so a
//! missing answer counts against an upstream only if another upstream has answered the same bytes.
//! Dials and acks are the work of the two kernels, and count by themselves.
//!
//! If the kernel cannot reach an endpoint, the errno does not tell whether the path or this node is
//! at fault. Without a default route every destination is unreachable, and no endpoint is to blame.
//! With a firewall rule a single destination is unreachable, and waiting for it is useless. The
//! other endpoints decide: an unreachable endpoint has failed if another endpoint connects after
//! the first error.

use std::time::Duration;

use crate::engine::event::{ProbeOutcome, ProbeResult, ResetReason, UpstreamEvent};
use crate::engine::jitter::{hash, share};
use crate::engine::known_endpoint::{DialError, Failure, LastAnswer, ProbeAssessment};
use crate::engine::policy::{
    CLIENT_WAITS_FOR, CONFIRM_DELAY, CONFIRMING_NODES_PER_SECOND, MAX_NEEDED_PROBE_DELAY,
    MAX_TIMER_LATENESS, MAX_URGENT_PROBE_DELAY, MIN_OVERTAKEN_DIALS, MIN_PROBE_INTERVAL,
    MIN_PROBE_PHASE_TIMEOUT,
};
use crate::engine::probing::interval_for_rate;
use crate::engine::{Endpoint, Engine, HealthReason};

impl Engine {
    pub(crate) fn handle_probe_result(&mut self, probe: &ProbeResult) {
        let (now, endpoint) = (self.now, probe.endpoint);
        let Some(known) = self.endpoints.get_mut(&endpoint) else {
            return;
        };
        let was_pending = known.schedule.finish(probe.id);
        known.diagnose(now, probe, was_pending);
        let mut assessment =
            ProbeAssessment::of(&probe.outcome, known.needs_verification(), probe.fresh);
        if !was_pending {
            // The probes of an inquiry wait longer than others, so a 200 shows no readiness. A
            // failure must count, or clients would return to the endpoint after their reset.
            if probe.has_lost_etcd && known.health.is_answering() {
                self.apply_assessment(probe, assessment);
            }
            return;
        }
        if self.steers_pods {
            known.record_reachability(now, probe);
        }
        let may_be_load_balancer = known.may_be_load_balancer();
        match &probe.outcome {
            ProbeOutcome::Unreachable(error) => {
                if !self.record_unreachable(endpoint, error) {
                    assessment = ProbeAssessment::NoEvidence;
                }
            }
            ProbeOutcome::LocalError(error) => {
                known.dial_error = Some(DialError::Local(error.clone()));
            }
            ProbeOutcome::Status { .. } | ProbeOutcome::HandshakeTimedOut { .. } => {
                self.record_connected(endpoint);
            }
            _ => known.dial_error = None,
        }
        if assessment == ProbeAssessment::Failed(Failure::Hung)
            && may_be_load_balancer
            && self.apiserver_explains_hang(endpoint)
        {
            assessment = ProbeAssessment::Failed(Failure::Silent);
        }
        if matches!(probe.outcome, ProbeOutcome::Unverified { .. }) {
            self.known(probe.endpoint).health.lose_verification();
        }
        self.check_inherited(probe);
        self.apply_assessment(probe, assessment);
        let known = self.known(endpoint);
        if !known.health.is_hung() {
            known.record_outage(ResetReason::Hung, None);
        } else if assessment == ProbeAssessment::Failed(Failure::Hung) {
            known.record_outage(ResetReason::Hung, Some(probe.sent..now));
        }
    }

    fn apply_assessment(&mut self, probe: &ProbeResult, assessment: ProbeAssessment) {
        let (now, clients_wait) = (self.now, self.waiting_clients > 0);
        let known = self.known(probe.endpoint);
        if assessment != ProbeAssessment::NoEvidence {
            known.last_answer = None;
        }
        match assessment {
            ProbeAssessment::Answered(answer) => {
                known.last_answer = Some(LastAnswer {
                    sent: probe.sent,
                    received: now,
                    readiness: answer.readiness,
                    looks_hung: known.is_slow(probe.handshake)
                        && probe.handshake > Some(MIN_PROBE_PHASE_TIMEOUT),
                });
                if known.health.failures() > 0 {
                    known.sickness.record_return(now);
                }
                if let Some(rtt) = probe.rtt {
                    known.latency.add_sample(rtt);
                }
                known.overtaken_dials = 0;
                let is_slow = known.is_slow(probe.first_reaction());
                if !known.is_very_quick(probe) {
                    known.schedule.pause(now);
                }
                known
                    .health
                    .record_answer(now, probe, answer, is_slow, clients_wait);
                // Clients do not wait for a slow handshake while there is another endpoint, so two
                // in a row raise a suspicion.
                match (is_slow, probe.fresh) {
                    (true, true) if known.had_slow_handshake => {
                        known.health.suspect(now, HealthReason::SlowHandshake);
                    }
                    (true, true) => known.schedule.request_fresh(now + CONFIRM_DELAY),
                    // A slow answer on a kept connection counts as the first of the two.
                    (true, false) => known.schedule.request_fresh(now),
                    (false, _) => {}
                }
                known.had_slow_handshake = is_slow || known.had_slow_handshake && !probe.fresh;
                self.has_new_answer = true;
            }
            ProbeAssessment::Failed(failure) => known.health.record_failure(probe, failure),
            ProbeAssessment::Inconclusive => {
                known.health.suspect(now, HealthReason::KeptProbeTimedOut);
                known.schedule.request_fresh(now);
            }
            // A probe that could not be sent fails at once. Without a delay, it would be repeated
            // in a busy loop.
            ProbeAssessment::NoEvidence if known.dial_error.is_some() => {
                known.schedule.request(now + CONFIRM_DELAY);
            }
            ProbeAssessment::NoEvidence => known.schedule.request_fresh(now),
        }
    }

    pub(crate) fn handle_upstream_event(&mut self, endpoint: Endpoint, event: UpstreamEvent) {
        let now = self.now;
        if let UpstreamEvent::Unreachable(error) = &event
            && !(self.endpoints.contains_key(&endpoint) && self.record_unreachable(endpoint, error))
        {
            return;
        }
        if let UpstreamEvent::FellSilent(silence) = event
            && !(self.endpoints.contains_key(&endpoint) && self.handle_silence(endpoint, silence))
        {
            return;
        }
        let Some(known) = self.endpoints.get_mut(&endpoint) else {
            return;
        };
        match event {
            UpstreamEvent::ClientWaits => {
                known.client_waited = Some(now);
                if let Some(check) = &mut known.claim_check {
                    check.due = check.due.min(now);
                }
            }
            UpstreamEvent::DialLost => known.record_lost_dial(now),
            UpstreamEvent::Unanswered => {
                self.client_unanswered_at = Some(now);
                self.prompt_probe(endpoint);
            }
            // Those clients fail unseen, and in a large cluster periodic probes are minutes apart.
            UpstreamEvent::TakesOverflow => {
                let sent = known.schedule.last_sent().unwrap_or_default();
                known.schedule.request(sent + MIN_PROBE_INTERVAL);
            }
            UpstreamEvent::Connected(rtt) => {
                known.overtaken_dials = 0;
                known.latency.add_sample(rtt);
                self.record_connected(endpoint);
            }
            UpstreamEvent::Answered { hello_bytes } => {
                known.health.record_answered_hello(hello_bytes);
                known.sickness.record_client(now);
                self.has_new_answer = true;
            }
            UpstreamEvent::LocalError(error) => known.dial_error = Some(DialError::Local(error)),
            // This agent was stalled when the timer was due, and may have missed the answer. A probe
            // decides, because its limits leave out the lag.
            UpstreamEvent::Overtaken { deadline } | UpstreamEvent::DialTimedOut { deadline }
                if now.since(deadline) > MAX_TIMER_LATENESS =>
            {
                self.prompt_probe(endpoint);
            }
            // One lost packet is enough for a dial to be overtaken, so only the last of several in
            // a row counts.
            UpstreamEvent::Overtaken { .. } if known.overtaken_dials + 1 < MIN_OVERTAKEN_DIALS => {
                known.overtaken_dials += 1;
                self.prompt_probe(endpoint);
            }
            _ => {
                // A configured endpoint that does not speak TLS may be a load balancer with a
                // temporary fault, and stays eligible.
                let is_distrusted = event == UpstreamEvent::NotTls
                    && known.needs_verification()
                    && known.health.is_verified();
                let reason = HealthReason::Traffic(event);
                known.health.suspect(now, reason.clone());
                self.client_unanswered_at = Some(now);
                self.prompt_probe(endpoint);
                if is_distrusted {
                    let known = self.known(endpoint);
                    // No probe was prompted, and the answer to a pending probe will not count.
                    if !known.health.is_answering() && !known.schedule.is_idle() {
                        known.schedule.request_fresh(now);
                    }
                    known.health.withdraw_verification(now, reason);
                }
            }
        }
    }

    /// A dial has connected. This node therefore has a network, and the endpoints that it cannot
    /// reach have failed.
    fn record_connected(&mut self, endpoint: Endpoint) {
        let now = self.now;
        self.last_connected = Some(now);
        self.known(endpoint).dial_error = None;
        for unreachable in self.select(|known| known.unreachable_since().is_some()) {
            let known = self.known(unreachable);
            known.health.suspect(now, known.reason());
            self.prompt_probe(unreachable);
        }
    }

    /// Returns whether the error counts as a failure: another endpoint has connected since the
    /// first such error.
    fn record_unreachable(&mut self, endpoint: Endpoint, error: &str) -> bool {
        let since = self.endpoints[&endpoint]
            .unreachable_since()
            .unwrap_or(self.now);
        self.known(endpoint).dial_error = Some(DialError::Unreachable {
            since,
            error: error.to_owned(),
        });
        let has_failed = self.last_connected > Some(since);
        if !has_failed {
            self.probe_control_endpoint(endpoint);
        }
        has_failed
    }

    /// A random time until a probe that evidence prompts, because many nodes may have the same
    /// evidence. The time grows with the cluster, unless a client of the endpoint waits.
    pub(super) fn prompt_delay(&self, endpoint: Endpoint) -> Duration {
        let drawn = share(hash(&[
            self.settings.seed,
            endpoint.tag().0.into(),
            self.now.as_nanos(),
        ]));
        let mut spread = interval_for_rate(self.cluster.size(), CONFIRMING_NODES_PER_SECOND);
        let waited = self.endpoints[&endpoint].client_waited;
        if waited.is_some_and(|then| self.now.since(then) < CLIENT_WAITS_FOR) {
            spread = spread.min(MAX_URGENT_PROBE_DELAY);
        }
        spread.min(MAX_NEEDED_PROBE_DELAY).mul_f64(drawn)
    }

    /// Probes an endpoint soon because of evidence. If the endpoint fails already, the evidence is
    /// not new, and prompts nothing.
    pub(super) fn prompt_probe(&mut self, endpoint: Endpoint) {
        let (now, size, delay) = (self.now, self.cluster.size(), self.prompt_delay(endpoint));
        let known = self.known(endpoint);
        if known.health.is_answering() {
            known
                .schedule
                .prompt(now, delay, known.pace(size).interval());
        }
    }
}
