//! Orders resets when an endpoint cannot serve its connections and another endpoint can.
//! [`Fault`] has the sequence that confirms this.
//!
//! | fault | seen by | the control endpoint must | reset |
//! |---|---|---|---|
//! | silence | the proxy, on the connections and by dials | answer | connections that are still silent |
//! | hang | probes | answer | all connections, unless one still receives data |
//! | lost etcd | probes | be ready | HTTP/2 connections; the others need no etcd |

use std::cmp::Reverse;
use std::time::Duration;

use crate::engine::event::{
    ApiserverState, HealthState, ProbeLimits, ProbeRequest, ResetCondition, ResetOrder,
    ResetReason, ResetScope,
};
use crate::engine::known_endpoint::{Fault, KnownEndpoint, Readiness};
use crate::engine::liveness::Silence;
use crate::engine::policy::{
    CONFIRM_DELAY, ETCD_RESET_SPREAD, FAULT_PROBE_INTERVAL, MAX_CLAIM_CHECKS,
    MAX_DRAINING_CLAIM_CHECKS, MAX_ETCD_FAILURE_GAP, MAX_PROBE_GAP_IN_USE, MAX_PROBE_PHASE_TIMEOUT,
    MAX_SILENCE_REPORT_GAP, MIN_PROBE_INTERVAL, RESET_SPREAD,
};
use crate::engine::{Effect, Endpoint, Engine, Moment};

impl Engine {
    /// Takes the next step for each fault.
    pub(super) fn pursue_faults(&mut self) {
        for known in self.endpoints.values_mut() {
            known.forget_obsolete_etcd_fault();
        }
        for endpoint in self.select(KnownEndpoint::may_have_fault) {
            self.check_claim(endpoint);
            // The proxy does not report the end of a silence.
            let now = self.now;
            self.known(endpoint)
                .silence
                .take_if(|fault| now.since(fault.last_seen) > MAX_SILENCE_REPORT_GAP);
            for reason in KnownEndpoint::FAULTS {
                self.find_control(endpoint, reason);
            }
            self.reset_if_hung(endpoint);
            self.reset_if_etcd_lost(endpoint);
            self.send_inquiry_probe(endpoint);
        }
    }

    /// Applies what the proxy reports about silent connections. Returns whether the silence has
    /// lasted long enough to count against the endpoint.
    pub(super) fn handle_silence(&mut self, endpoint: Endpoint, silence: Silence) -> bool {
        let known = self.known(endpoint);
        known.silence = silence.unreachable_since.map(|since| {
            let same = known.silence.filter(|fault| fault.since == since);
            let mut fault = same.unwrap_or(Fault::new(since, since));
            fault.last_seen = silence.seen;
            fault
        });
        self.find_control(endpoint, ResetReason::Silent);
        let fault = self.known(endpoint).silence;
        if let Some(since) = silence.cutoff(fault.is_some_and(|fault| fault.is_confirmed())) {
            self.effects.push(Effect::Reset(ResetOrder {
                endpoint,
                reason: ResetReason::Silent,
                scope: ResetScope::All,
                condition: ResetCondition::SilentSince {
                    since,
                    is_reachable: fault.is_none(),
                },
                spread: Duration::ZERO,
            }));
        }
        silence.cutoff(true).is_some()
    }

    fn reset_if_hung(&mut self, endpoint: Endpoint) {
        let now = self.now;
        let known = self.known(endpoint);
        let Some(fault) = known.hang.filter(|fault| fault.control.is_some()) else {
            return;
        };
        if !fault.is_confirmed() {
            // In a large cluster, the next periodic probe may be a minute away.
            if known.connections > 0
                && known.schedule.is_idle()
                && let Some(sent) = known.schedule.last_sent()
            {
                known.schedule.request_fresh(sent + CONFIRM_DELAY);
            }
        } else if let Some(since) = known
            .health
            .take_due_reset(now, known.may_be_load_balancer())
        {
            known.claim_checks_refilled = Moment::START;
            self.effects.push(Effect::Reset(ResetOrder {
                endpoint,
                reason: ResetReason::Hung,
                scope: ResetScope::All,
                condition: ResetCondition::NothingReceivedSince(since),
                spread: RESET_SPREAD,
            }));
        }
    }

    fn reset_if_etcd_lost(&mut self, endpoint: Endpoint) {
        let known = self.known(endpoint);
        let etcd = &mut known.etcd;
        if !etcd.is_emptied && etcd.fault.is_some_and(|fault| fault.is_confirmed()) {
            etcd.is_emptied = true;
            known.claim_checks_refilled = Moment::START;
            self.effects.push(Effect::Reset(ResetOrder {
                endpoint,
                reason: ResetReason::EtcdLost,
                scope: ResetScope::Http2,
                condition: ResetCondition::Always,
                spread: ETCD_RESET_SPREAD,
            }));
        }
    }

    /// Probes an endpoint with connections when the time has come to check its node's claim.
    fn check_claim(&mut self, endpoint: Endpoint) {
        let (now, refill) = (self.now, self.probe_interval().min(MAX_PROBE_GAP_IN_USE));
        let known = self.known(endpoint);
        if let Some(check) = known.claim_check.take_if(|check| check.due <= now)
            && known.connections > 0
            && known.health.is_answering()
        {
            let tokens = match check.state {
                ApiserverState::Draining => MAX_DRAINING_CLAIM_CHECKS,
                _ => MAX_CLAIM_CHECKS,
            };
            let refilled = known.claim_checks_refilled.max(now) + refill;
            if refilled > now + tokens * refill {
                return;
            }
            known.claim_checks_refilled = refilled;
            known.schedule.request_fresh(now);
            known
                .etcd
                .inquire(check.received, now + FAULT_PROBE_INTERVAL);
        }
    }

    /// The schedule does not know these probes, so they delay no ordinary probe.
    fn send_inquiry_probe(&mut self, endpoint: Endpoint) {
        let now = self.now;
        let known = self.known(endpoint);
        if !(known.etcd.take_due_probe(now)
            && (known.connections > 0 || known.is_local())
            && known.health.is_answering()
            && known.is_single_apiserver())
        {
            return;
        }
        let limits = ProbeLimits {
            answer: MAX_PROBE_PHASE_TIMEOUT,
            ..known.probe_limits(true)
        };
        let server_name = known.server_name();
        self.last_probe_id += 1;
        self.effects.push(Effect::Probe(ProbeRequest {
            id: self.last_probe_id,
            endpoint,
            server_name,
            fresh: true,
            keep: false,
            limits,
        }));
    }

    /// Step 2 of a [`Fault`]: notes the answer of a control endpoint, or probes for an answer.
    fn find_control(&mut self, endpoint: Endpoint, reason: ResetReason) {
        let (now, failing) = (self.now, &self.endpoints[&endpoint]);
        let Some(mut fault) = failing.fault(reason) else {
            return;
        };
        let is_etcd = reason == ResetReason::EtcdLost;
        let is_ahead = |other: &KnownEndpoint| is_etcd && lost_etcd_first(other, failing);
        let must_wait = self.endpoints.values().any(is_ahead);
        let answers = || {
            self.controls(failing, reason).filter_map(|control| {
                let answer = control.last_answer?;
                let is_ready = answer.readiness == Readiness::Ready;
                let is_good = if is_etcd {
                    // The failing endpoint is `draining`. Clients would prefer it to a worse state.
                    is_ready
                        && control.health.state() == HealthState::Ready
                        && !control.etcd.may_be_stale(answer.sent)
                } else {
                    is_ready || !self.may_be_own_apiserver(control)
                };
                (is_good && answer.sent >= fault.control_from && !must_wait)
                    .then_some((control.endpoint, answer.received))
            })
        };
        let previous = fault.control;
        // The first answer counts for as long as its endpoint continues to answer.
        fault.control = previous
            .filter(|(control, _)| answers().any(|(answering, _)| answering == *control))
            .or_else(|| answers().min_by_key(|(_, received)| *received));
        let is_due = fault.take_due_search(now) && failing.connections > 0;
        // The own apiserver is probed often enough. In a stall of all of etcd, the claims keep
        // a large cluster from probing apiservers that cannot be ready; a load balancer has none.
        let next = self
            .controls(failing, reason)
            .filter(|_| is_due)
            .filter(|other| other.health.is_answering() && other.schedule.is_idle())
            .filter(|other| !other.is_local() && is_ahead(other) == must_wait)
            .filter(|other| {
                !is_etcd
                    || other.is_single_apiserver() && !self.cluster.claims_failure(&other.members)
            })
            .filter(|other| {
                let sent = other.schedule.last_sent().unwrap_or_default();
                sent < fault.control_from || now.since(sent) >= MIN_PROBE_INTERVAL
            })
            .max_by_key(|other| (Reverse(other.health.state()), other.health.last_answer()))
            .map(|other| other.endpoint);
        if failing.connections > 0 {
            for first in self.select(is_ahead) {
                self.watch_first_without_etcd(first, fault.since);
            }
        }
        if let Some(next) = next {
            self.known(next).schedule.request(now);
        }
        let known = self.known(endpoint);
        *known.fault_mut(reason) = Some(fault);
        if is_etcd
            && fault.control != previous
            && let Some(from) = fault.confirmable_from()
        {
            known.etcd.probe_from(from.max(now));
        }
    }

    /// Probes an apiserver that holds back the resets for a fault that began at `since`. Its machine
    /// may have been deleted, and then its claim never ends.
    fn watch_first_without_etcd(&mut self, first: Endpoint, since: Moment) {
        let now = self.now;
        let schedule = &mut self.known(first).schedule;
        match schedule.last_sent() {
            Some(sent) if since.since(sent) <= MAX_ETCD_FAILURE_GAP => {
                schedule.request(sent + MAX_PROBE_GAP_IN_USE);
            }
            _ => schedule.request(now),
        }
    }

    /// Whether the endpoint may lead to this node's own apiserver, which answers even if the node
    /// has no network. The address of a load balancer may be a virtual address that this node holds.
    fn may_be_own_apiserver(&self, known: &KnownEndpoint) -> bool {
        let own_answers = |own: &KnownEndpoint| own.is_local() && own.health.is_answering();
        known.is_local()
            || self.settings.advertised.contains(&known.endpoint)
            || !known.is_single_apiserver() && self.endpoints.values().any(own_answers)
    }

    /// Probes the control endpoint that answered last, unless it has a pending probe.
    pub(super) fn probe_control_endpoint(&mut self, failing: Endpoint) {
        let answering = self
            .independent_of(&self.endpoints[&failing])
            .filter(|known| known.health.is_answering())
            // Such a probe fails at once and asks for a control endpoint in turn, without end.
            .filter(|known| known.unreachable_since().is_none());
        let control = answering.max_by_key(|known| known.health.last_answer());
        if let Some(control) = control.filter(|known| known.schedule.is_idle()) {
            let now = self.now;
            self.known(control.endpoint).schedule.request(now);
        }
    }

    /// The endpoints to which the clients of `failing` could go. Silence concerns one address, so
    /// any other address will do.
    fn controls<'e>(
        &'e self,
        failing: &'e KnownEndpoint,
        reason: ResetReason,
    ) -> impl Iterator<Item = &'e KnownEndpoint> {
        self.endpoints.values().filter(move |known| {
            known.is_eligible()
                && known.endpoint != failing.endpoint
                && (reason == ResetReason::Silent || known.is_independent_of(failing))
        })
    }

    fn independent_of<'e>(
        &'e self,
        failing: &'e KnownEndpoint,
    ) -> impl Iterator<Item = &'e KnownEndpoint> {
        self.endpoints
            .values()
            .filter(|known| known.is_independent_of(failing))
    }

    /// Whether a known apiserver hangs or is silent, and `load_balancer` may have chosen it for
    /// every probe. Then the load balancer itself does not hang, and its connections to the other
    /// apiservers work. An endpoint that was never verified does not count.
    pub(super) fn apiserver_explains_hang(&self, load_balancer: Endpoint) -> bool {
        self.independent_of(&self.endpoints[&load_balancer])
            .any(|known| {
                (!known.is_discovered() || known.health.was_verified())
                    && known.health.may_still_be_chosen(self.now)
            })
    }
}

/// Whether `other` is another apiserver that has lost etcd before `failing`. Only the first one is
/// emptied: the rest of etcd may be about to fail too, and the remaining apiservers must bear all
/// clients.
fn lost_etcd_first(other: &KnownEndpoint, failing: &KnownEndpoint) -> bool {
    let place = |known: &KnownEndpoint| Some((known.etcd.lost_since()?, known.endpoint));
    (other.node.is_none() || other.node != failing.node)
        && place(other).is_some_and(|earlier| Some(earlier) < place(failing))
}
