//! Orders resets when an endpoint cannot serve its connections and another endpoint can.
//!
//! The rule is the same for each symptom: the fault has outlasted a pause, and a control endpoint has
//! answered meanwhile ([`Fault`]). The [`Severity`] decides what is worth giving up:
//!
//! | severity | symptoms | the control endpoint must | reset |
//! |---|---|---|---|
//! | outage | silence; a hang | answer | all connections that get nothing |
//! | sickness | slow handshakes; lost etcd; lost packets | be ready, and not be sick | all HTTP/2 connections, in the apiserver's [turn](super::turns) |
//! | unreachable | no answer to the dials of probes | answer | the connections of [pods](super::pods) that get nothing |
//!
//! Clients with HTTP/2 reconnect and resume. The others, such as `kubectl exec`, lose their work.
//! A longer silence needs no control endpoint ([`Silence::timeout`]). The other reasons for a reset
//! are in [`trust`](super::trust) and [`moves`](super::moves).
//!
//! # The bound of 8 s
//!
//! With client-go's defaults, a leader loses its lease about 9 s after its apiserver fails. A
//! connection whose client sends every 2 s is therefore reset within 8 s, at every cluster size. This
//! assumes working gossip, a direct connection and a round trip below 100 ms. Silence shows on the
//! connection itself. Of the other faults, the apiserver's own node claims a failure after 2 to 3 s.
//! This node checks that claim within 0.5 s if a client waits for an answer or sends every few
//! seconds, and otherwise within 1 s for each 100 nodes, at most 10 s. Random loss allows no bound.
//!
//! # What causes no reset
//!
//! - A late `/readyz`, a failure of another check than etcd's, and a refused or unanswered dial say
//!   nothing about existing connections. An apiserver that shuts down closes its port first, and its
//!   connections later.
//! - A pause of up to 3 s of a process, a machine or the network is shorter than all timeouts.
//! - A hang while no other apiserver answers may be this node's own fault.
//! - While all apiservers are overloaded, or etcd stalls for all, no other apiserver is ready.
//! - A fault of an apiserver behind a load balancer is left to its clients, which notice it as they
//!   would without prismesh.

use std::cmp::Reverse;
use std::time::Duration;

use crate::engine::event::{
    ApiserverState, HealthState, Notice, ProbeLimits, ProbeRequest, ResetCondition, ResetOrder,
    ResetReason, ResetResult, ResetScope, UpstreamEvent,
};
use crate::engine::known_endpoint::{Fault, KnownEndpoint, Readiness, Severity};
use crate::engine::liveness::Silence;
use crate::engine::policy::{
    CONFIRM_DELAY, FAULT_PROBE_INTERVAL, MAX_CLAIM_CHECKS, MAX_DAMPING, MAX_FAULT_GAP,
    MAX_NOT_READY_CLAIM_CHECKS, MAX_PROBE_GAP_IN_USE, MAX_PROBE_PHASE_TIMEOUT, MIN_FAULT_DURATION,
    MIN_PROBE_INTERVAL, RESET_SPREAD,
};
use crate::engine::{Effect, Endpoint, Engine, HealthReason, Moment};

impl Engine {
    /// Takes the next step for each fault.
    pub(super) fn pursue_faults(&mut self) {
        let now = self.now;
        for known in self.endpoints.values_mut() {
            known.forget_obsolete_faults(now);
        }
        for endpoint in self.select(KnownEndpoint::may_have_fault) {
            self.check_claim(endpoint);
            self.follow_claimed_turn(endpoint);
            for severity in Severity::ALL {
                self.find_control(endpoint, severity);
                self.reset_if_confirmed(endpoint, severity);
                self.watch_fault(endpoint, severity);
            }
            self.send_inquiry_probe(endpoint);
        }
    }

    /// Applies what the proxy reports about silent connections. Returns whether the silence has
    /// lasted long enough to count against the endpoint.
    pub(super) fn handle_silence(&mut self, endpoint: Endpoint, silence: Silence) -> bool {
        self.known(endpoint).record_silence(silence);
        self.find_control(endpoint, Severity::Outage);
        let outage = self.known(endpoint).outage;
        let is_confirmed = outage.is_some_and(|fault| fault.is_confirmed());

        let mut shortest = Duration::MAX;
        for scope in [ResetScope::All, ResetScope::Http2] {
            let timeout = silence.timeout(scope, is_confirmed);
            if timeout < shortest && silence.duration() >= timeout {
                shortest = timeout;
                self.effects.push(Effect::Reset(ResetOrder {
                    endpoint,
                    reason: ResetReason::Silent,
                    scope,
                    condition: ResetCondition::SilentSince {
                        since: silence.seen - timeout,
                        is_reachable: silence.unreachable_since.is_none(),
                    },
                    spread: Duration::ZERO,
                }));
            }
        }
        // The health state does not wait for a control endpoint.
        silence.duration() >= silence.timeout(ResetScope::All, true)
    }

    fn reset_if_confirmed(&mut self, endpoint: Endpoint, severity: Severity) {
        let now = self.now;
        let known = self.known(endpoint);
        let (outage, is_serving) = (known.outage, known.sickness.is_serving);
        let Some(fault) = known.fault_mut(severity) else {
            return;
        };
        // Each report of a silence has its own order. Each hung probe has one too, because a
        // connection that the last order spared may get nothing now.
        if !fault.is_confirmed()
            || (severity, fault.symptom) == (Severity::Outage, ResetReason::Silent)
            || fault.ordered == Some(fault.last_seen)
        {
            return;
        }
        if fault.ordered.replace(fault.last_seen).is_some() && severity == Severity::Sickness {
            return;
        }
        // The fault was real, so the token bucket of `check_claim` is full again.
        let fault = *fault;
        known.claim_checks_refilled = Moment::START;
        // The orders for pods follow from `ordered`.
        if severity == Severity::Unreachable {
            return;
        }

        let mut order = ResetOrder {
            endpoint,
            reason: fault.symptom,
            scope: ResetScope::Http2,
            condition: ResetCondition::Always,
            spread: RESET_SPREAD,
        };
        if severity == Severity::Outage {
            order.scope = ResetScope::All;
            // A process without free file descriptors fails all probes, and still serves its clients.
            // If those that showed this are gone, a quiet connection shows nothing.
            let since = now - MIN_FAULT_DURATION;
            order.condition = if is_serving {
                ResetCondition::UnansweredSince(since)
            } else {
                ResetCondition::NothingReceivedSince(since)
            };
        } else if let Some(outage) = outage
            && outage.since <= fault.since + CONFIRM_DELAY
        {
            order.reason = outage.symptom;
        } else if fault.symptom == ResetReason::PacketLoss {
            // Most probes pass, so the clients would return at once.
            let reason = HealthReason::Traffic(UpstreamEvent::DialLost);
            known.health.suspect_until(now + MAX_DAMPING, reason);
        }
        // The clients of a machine that is gone, or of a hung process that is empty, have left anyway.
        // Pods do not count, because a pod can keep a connection that no order ends.
        let has_emptied = outage.is_some_and(|outage| outage.ordered.is_some());
        let moves_nobody =
            order.reason == ResetReason::Silent || has_emptied && known.connections == 0;
        self.effects.push(Effect::Reset(order));
        if severity == Severity::Sickness && !moves_nobody {
            self.take_turn(endpoint);
        }
    }

    /// Notes whether the connections that a reset has ended had shown that a sick process still runs.
    pub(crate) fn record_sign_of_life(&mut self, result: ResetResult) {
        if let Some(known) = self.endpoints.get_mut(&result.endpoint)
            && let Some(fault) = known.sickness.fault
        {
            known.sickness.is_serving |= result.last_received > Some(fault.since);
        }
    }

    /// Requests the probe that shows whether the fault lasts. In a large cluster, the next periodic
    /// probe may be a minute away.
    fn watch_fault(&mut self, endpoint: Endpoint, severity: Severity) {
        let now = self.now;
        let known = self.known(endpoint);
        let Some(fault) = known.fault(severity) else {
            return;
        };
        // The proxy watches a silence, and only an inquiry waits long enough for a check of etcd.
        let needs_probes = severity == Severity::Unreachable
            || !matches!(fault.symptom, ResetReason::Silent | ResetReason::EtcdLost);
        // Without a control endpoint, the probes of all nodes would only add to an overload.
        let is_new = (known.sickness.since()).is_some_and(|since| now < since + MIN_FAULT_DURATION);
        let is_useful = fault.control.is_some() || is_new;
        let has_faded = now.since(fault.last_seen) > MAX_FAULT_GAP;
        if !needs_probes
            || !is_useful
            || has_faded
            || fault.ordered.is_some()
            || !known.has_clients_to_reset(severity)
            || !known.schedule.is_idle()
        {
            return;
        }
        let sent = known.schedule.last_sent().unwrap_or_default();
        let cure_from = fault.last_seen + CONFIRM_DELAY;
        let may_cure = sent < cure_from || known.sickness.has_passed_once;
        let due = if severity == Severity::Sickness && may_cure {
            cure_from
        } else {
            sent + CONFIRM_DELAY
        };
        known.schedule.request_fresh(due);
    }

    /// Probes an endpoint with connections when the time has come to check its node's claim.
    fn check_claim(&mut self, endpoint: Endpoint) {
        let now = self.now;
        let time_per_token = self.probe_interval().min(MAX_PROBE_GAP_IN_USE);
        let known = self.known(endpoint);
        let Some(check) = known.claim_check.take_if(|check| check.due <= now) else {
            return;
        };
        if !known.has_clients() || !known.health.is_answering() {
            return;
        }

        // A token bucket limits the checks, because an overloaded apiserver may flap. The bucket is
        // stored as the moment at which it is full again.
        let tokens = match check.state {
            ApiserverState::NotReady => MAX_NOT_READY_CLAIM_CHECKS,
            _ => MAX_CLAIM_CHECKS,
        };
        let refilled = known.claim_checks_refilled.max(now) + time_per_token;
        if refilled > now + tokens * time_per_token {
            // After several false claims, a real fault thus waits for the next periodic probe, for up
            // to 60 s.
            return;
        }
        known.claim_checks_refilled = refilled;

        // The ordinary probe finds a slow process, and the inquiry finds lost etcd.
        known.schedule.request_fresh(now);
        if check.state != ApiserverState::Unresponsive {
            let from = now + FAULT_PROBE_INTERVAL;
            known.sickness.inquire(check.received, from);
        }
    }

    /// The schedule does not know these probes, so they delay no ordinary probe.
    fn send_inquiry_probe(&mut self, endpoint: Endpoint) {
        let now = self.now;
        let known = self.known(endpoint);
        if !known.sickness.take_due_probe(now) {
            return;
        }
        // The own apiserver matters without connections too, because other nodes await the claim.
        if !known.has_clients() && !known.has_unverified_connections && !known.is_local() {
            return;
        }
        // Behind a load balancer or a DNS name, the next probe may reach another apiserver.
        if !known.is_single_apiserver() {
            return;
        }
        if known.health.failures() > 0 && known.sickness.fault.is_none() {
            return;
        }

        let limits = ProbeLimits {
            handshake: known.first_byte_timeout(),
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
    fn find_control(&mut self, endpoint: Endpoint, severity: Severity) {
        let now = self.now;
        let failing = &self.endpoints[&endpoint];
        let Some(mut fault) = failing.fault(severity) else {
            return;
        };
        if severity == Severity::Sickness {
            if fault.ordered.is_some() {
                return;
            }
            let was_held = fault.remaining_hold(now).is_some();
            fault.hold(now, self.turn_of(failing));
            if let Some(wait) = fault.remaining_hold(now)
                && !was_held
                && failing.has_clients()
            {
                let notice = Notice::ResetPostponed { endpoint, wait };
                self.effects.push(Effect::Notice(notice));
            }
        }
        let previous = fault.control;
        fault.control = self.control_answer(failing, severity, &fault);

        // Additional probes are worth their cost only if there are connections to reset.
        if fault.take_due_search(now)
            && failing.has_clients_to_reset(severity)
            && let Some(next) = self.control_to_probe(failing, severity, &fault)
        {
            self.known(next).schedule.request(now);
        }

        let known = self.known(endpoint);
        *known.fault_mut(severity) = Some(fault);
        // Step 3 needs another symptom after the new answer. A slow handshake takes time to show.
        if severity == Severity::Sickness
            && fault.control != previous
            && let Some(from) = fault.confirmable_from()
        {
            let lead = match fault.symptom {
                ResetReason::EtcdLost => Duration::ZERO,
                _ => FAULT_PROBE_INTERVAL,
            };
            known.sickness.probe_from(now.max(from - lead));
        }
    }

    /// The control endpoint whose answer counts for the fault, and when that answer arrived.
    fn control_answer(
        &self,
        failing: &KnownEndpoint,
        severity: Severity,
        fault: &Fault,
    ) -> Option<(Endpoint, Moment)> {
        let mut earliest = None;
        for control in self.controls(failing, fault) {
            let Some(answer) = control.last_answer else {
                continue;
            };
            let is_ready = answer.readiness == Readiness::Ready;
            let is_good = match severity {
                // All apiservers are overloaded.
                Severity::Outage if fault.symptom == ResetReason::Hung && answer.looks_hung => {
                    false
                }
                // Any answer from another machine shows that this node's network works.
                Severity::Outage | Severity::Unreachable => {
                    is_ready || !self.may_be_own_apiserver(control)
                }
                // Clients would return to the sick endpoint from a worse state. Behind a load balancer,
                // the apiserver and thus the age of its result are unknown.
                Severity::Sickness => {
                    let may_do = fault.symptom != ResetReason::EtcdLost
                        && !self.may_be_own_apiserver(control);
                    (is_ready || may_do)
                        && control.is_single_apiserver()
                        && control.health.state() == HealthState::Ready
                        && control.sickness.fault.is_none()
                        && !control.sickness.may_be_stale(answer.sent)
                }
            };
            if !is_good || answer.sent < fault.control_from() {
                continue;
            }
            // The first answer counts for as long as its endpoint continues to answer. Otherwise each
            // new answer would postpone step 3.
            if let Some((previous, _)) = fault.control
                && previous == control.endpoint
            {
                return fault.control;
            }
            if earliest.is_none_or(|(_, received)| answer.received < received) {
                earliest = Some((control.endpoint, answer.received));
            }
        }
        earliest
    }

    /// The endpoint whose answer is most likely to complete step 2.
    fn control_to_probe(
        &self,
        failing: &KnownEndpoint,
        severity: Severity,
        fault: &Fault,
    ) -> Option<Endpoint> {
        let mut candidates = Vec::new();
        for other in self.controls(failing, fault) {
            // The own apiserver is probed often enough.
            if other.is_local() || !other.health.is_answering() || !other.schedule.is_idle() {
                continue;
            }
            // In a fault of all apiservers, the claims keep a large cluster from probing those that
            // cannot be ready. A load balancer has no claims.
            if severity == Severity::Sickness
                && (!other.is_single_apiserver()
                    || self.cluster.claimed_failure(&other.members).is_some())
            {
                continue;
            }
            // Only the first probe for this fault is exempt from the minimum interval.
            let sent = other.schedule.last_sent().unwrap_or_default();
            if sent < fault.control_from() || self.now.since(sent) >= MIN_PROBE_INTERVAL {
                candidates.push(other);
            }
        }
        // The best health state wins, and then the latest answer.
        candidates
            .into_iter()
            .max_by_key(|other| (Reverse(other.health.state()), other.health.last_answer()))
            .map(|other| other.endpoint)
    }

    /// Whether the endpoint may lead to this node's own apiserver, which answers even if the node
    /// has no network. Two cases cannot be recognised: a virtual address that is listed as a static
    /// endpoint, and an own address that the node does not advertise.
    fn may_be_own_apiserver(&self, known: &KnownEndpoint) -> bool {
        if known.is_local() || self.settings.advertised.contains(&known.endpoint) {
            return true;
        }
        if known.is_single_apiserver() {
            return false;
        }
        // A load balancer or a DNS name may have a virtual address that this node holds.
        self.endpoints
            .values()
            .any(|own| own.is_local() && own.health.is_answering())
    }

    /// Probes the control endpoint that answered last, unless it has a pending probe.
    pub(super) fn probe_control_endpoint(&mut self, failing: Endpoint) {
        let answering = self
            .independent_of(&self.endpoints[&failing])
            .filter(|known| known.health.is_answering())
            // The probe of an unreachable endpoint fails at once, and asks for a control endpoint in
            // turn, without end.
            .filter(|known| known.unreachable_since().is_none());
        let control = answering.max_by_key(|known| known.health.last_answer());
        if let Some(control) = control
            && control.schedule.is_idle()
        {
            let now = self.now;
            self.known(control.endpoint).schedule.request(now);
        }
    }

    /// The endpoints to which the clients of `failing` could go. Silence concerns one address, so
    /// any other address will do.
    fn controls<'e>(
        &'e self,
        failing: &'e KnownEndpoint,
        fault: &Fault,
    ) -> impl Iterator<Item = &'e KnownEndpoint> {
        let is_silent = fault.symptom == ResetReason::Silent;
        self.endpoints.values().filter(move |known| {
            known.is_eligible()
                && known.endpoint != failing.endpoint
                && (is_silent || known.is_independent_of(failing))
        })
    }

    fn independent_of<'e>(
        &'e self,
        failing: &'e KnownEndpoint,
    ) -> impl Iterator<Item = &'e KnownEndpoint> {
        self.endpoints
            .values()
            .filter(|known| !known.is_standby && known.is_independent_of(failing))
    }

    /// Whether a known apiserver hangs or is silent, and `load_balancer` may have chosen it for
    /// every probe. Then the load balancer itself does not hang, and its connections to the other
    /// apiservers work. An endpoint that was never verified does not count.
    pub(super) fn apiserver_explains_hang(&self, load_balancer: Endpoint) -> bool {
        self.independent_of(&self.endpoints[&load_balancer])
            .any(|known| {
                (!known.needs_verification() || known.health.was_verified())
                    && known.health.may_still_be_chosen(self.now)
            })
    }
}
