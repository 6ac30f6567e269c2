//! Orders resets when an endpoint cannot serve its connections and another endpoint can.
//! [`Fault`] has the sequence that confirms this. A health state alone affects only new connections.
//!
//! | fault | seen by | the control endpoint must | reset | after about |
//! |---|---|---|---|---|
//! | silence | the proxy, on the connections and by dials | answer | connections that are still silent | 6 s; 10 s for a round trip of 1 s |
//! | hang | probes | answer | all connections, unless one still receives data | 5.5 s in a small cluster; 3 s more through a load balancer |
//! | lost etcd | probes | be ready | HTTP/2 connections | 6 s, plus an election in etcd |
//!
//! A much longer silence needs no control endpoint ([`Silence::cutoff`]). The other reasons for a
//! reset are in [`trust`](super::trust) and [`moves`](super::moves).
//!
//! # The bound of 8 s
//!
//! With client-go's defaults, a leader loses its lease about 9 s after its apiserver fails. A
//! connection whose client sends every 2 s is therefore reset within 8 s, at every cluster size. This
//! assumes working gossip, no restart of the agent, a direct connection and a round trip below
//! 100 ms. Silence shows on the connection itself. For the other two faults, the apiserver's own node
//! claims a failure after 2 to 3 s. This node checks that claim within 0.5 s if a client waits for an
//! answer or sends every few seconds, and otherwise within 1 s for each 100 nodes, at most 10 s.
//!
//! # What causes no reset
//!
//! - A late `/readyz`, a failure of another check than etcd's, and a refused or unanswered dial say
//!   nothing about existing connections. An apiserver that shuts down closes its port first, and its
//!   connections later.
//! - A pause of up to 3 s of a process, a machine or the network is shorter than all timeouts.
//! - A hang while no other apiserver answers, and an outage of the whole network of up to 30 s, may
//!   be this node's own fault.
//! - While etcd stalls for all apiservers or elects a leader, no other apiserver is ready.
//! - The silence of an apiserver behind a load balancer is left to its clients, which notice it as
//!   they would without prismesh.

use std::cmp::Reverse;
use std::time::Duration;

use crate::engine::event::{
    ApiserverState, HealthState, ProbeLimits, ProbeRequest, ResetCondition, ResetOrder,
    ResetReason, ResetScope,
};
use crate::engine::known_endpoint::{Fault, KnownEndpoint, Readiness};
use crate::engine::liveness::Silence;
use crate::engine::policy::{
    CONFIRM_DELAY, ETCD_RESET_SPREAD, FAULT_PROBE_INTERVAL, MAX_CLAIM_CHECKS, MAX_ETCD_FAILURE_GAP,
    MAX_NOT_READY_CLAIM_CHECKS, MAX_PROBE_GAP_IN_USE, MAX_PROBE_PHASE_TIMEOUT,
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
        // Only an address that does not answer dials has a fault to confirm.
        if let Some(since) = silence.unreachable_since {
            let mut fault = match known.silence {
                Some(fault) if fault.since == since => fault,
                _ => Fault::new(since, since),
            };
            fault.last_seen = silence.seen;
            known.silence = Some(fault);
        } else {
            known.silence = None;
        }
        self.find_control(endpoint, ResetReason::Silent);

        let fault = self.known(endpoint).silence;
        let is_confirmed = fault.is_some_and(|fault| fault.is_confirmed());
        if let Some(since) = silence.cutoff(is_confirmed) {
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
        // The health state does not wait for a control endpoint.
        silence.cutoff(true).is_some()
    }

    fn reset_if_hung(&mut self, endpoint: Endpoint) {
        let now = self.now;
        let known = self.known(endpoint);
        let Some(fault) = known.hang else {
            return;
        };
        if !fault.is_confirmed() {
            // Step 3 needs another probe. In a large cluster, the next periodic probe may be a minute
            // away.
            if fault.control.is_some()
                && known.connections > 0
                && known.schedule.is_idle()
                && let Some(sent) = known.schedule.last_sent()
            {
                known.schedule.request_fresh(sent + CONFIRM_DELAY);
            }
            return;
        }

        let may_be_load_balancer = known.may_be_load_balancer();
        let Some(since) = known.health.take_due_reset(now, may_be_load_balancer) else {
            return;
        };
        // The fault was real, so the token bucket of `check_claim` is full again.
        known.claim_checks_refilled = Moment::START;
        self.effects.push(Effect::Reset(ResetOrder {
            endpoint,
            reason: ResetReason::Hung,
            scope: ResetScope::All,
            // A process without free file descriptors fails all probes, and still serves its clients.
            condition: ResetCondition::NothingReceivedSince(since),
            spread: RESET_SPREAD,
        }));
    }

    fn reset_if_etcd_lost(&mut self, endpoint: Endpoint) {
        let known = self.known(endpoint);
        let is_confirmed = known.etcd.fault.is_some_and(|fault| fault.is_confirmed());
        if !is_confirmed || known.etcd.is_emptied {
            return;
        }
        known.etcd.is_emptied = true;
        known.claim_checks_refilled = Moment::START;
        self.effects.push(Effect::Reset(ResetOrder {
            endpoint,
            reason: ResetReason::EtcdLost,
            // The other connections, such as `kubectl exec` and `port-forward`, need no etcd.
            scope: ResetScope::Http2,
            condition: ResetCondition::Always,
            spread: ETCD_RESET_SPREAD,
        }));
    }

    /// Probes an endpoint with connections when the time has come to check its node's claim.
    fn check_claim(&mut self, endpoint: Endpoint) {
        let now = self.now;
        let time_per_token = self.probe_interval().min(MAX_PROBE_GAP_IN_USE);
        let known = self.known(endpoint);
        let Some(check) = known.claim_check.take_if(|check| check.due <= now) else {
            return;
        };
        if known.connections == 0 || !known.health.is_answering() {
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

        // The ordinary probe finds a hang, and the inquiry finds lost etcd.
        known.schedule.request_fresh(now);
        known
            .etcd
            .inquire(check.received, now + FAULT_PROBE_INTERVAL);
    }

    /// The schedule does not know these probes, so they delay no ordinary probe.
    fn send_inquiry_probe(&mut self, endpoint: Endpoint) {
        let now = self.now;
        let known = self.known(endpoint);
        if !known.etcd.take_due_probe(now) {
            return;
        }
        // The own apiserver matters without connections too, because other nodes await the claim.
        if known.connections == 0 && !known.is_local() {
            return;
        }
        // A failed check through a load balancer or a DNS name counts for nothing: the next probe may
        // reach another apiserver.
        if !known.is_single_apiserver() || !known.health.is_answering() {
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
        let now = self.now;
        let failing = &self.endpoints[&endpoint];
        let Some(mut fault) = failing.fault(reason) else {
            return;
        };
        let is_etcd = reason == ResetReason::EtcdLost;
        let lost_earlier =
            self.select(|other| is_etcd && !other.is_standby && lost_etcd_first(other, failing));
        let previous = fault.control;
        fault.control = if lost_earlier.is_empty() {
            self.control_answer(failing, reason, &fault)
        } else {
            None
        };

        // Additional probes are worth their cost only if there are connections to reset.
        let is_search_due = fault.take_due_search(now);
        if failing.connections > 0 {
            let next = if is_search_due {
                self.control_to_probe(failing, reason, &fault, &lost_earlier)
            } else {
                None
            };
            for first in lost_earlier {
                self.watch_first_without_etcd(first, fault.since);
            }
            if let Some(next) = next {
                self.known(next).schedule.request(now);
            }
        }

        let known = self.known(endpoint);
        *known.fault_mut(reason) = Some(fault);
        // Step 3 needs another failed check of etcd after the new answer.
        if is_etcd
            && fault.control != previous
            && let Some(from) = fault.confirmable_from()
        {
            known.etcd.probe_from(from.max(now));
        }
    }

    /// The control endpoint whose answer counts for the fault, and when that answer arrived.
    fn control_answer(
        &self,
        failing: &KnownEndpoint,
        reason: ResetReason,
        fault: &Fault,
    ) -> Option<(Endpoint, Moment)> {
        let mut earliest = None;
        for control in self.controls(failing, reason) {
            let Some(answer) = control.last_answer else {
                continue;
            };
            let is_ready = answer.readiness == Readiness::Ready;
            let is_good = if reason == ResetReason::EtcdLost {
                // The failing endpoint is `not-ready`. Clients would return to it from a worse state.
                // Behind a load balancer, the apiserver and thus the age of its result are unknown.
                is_ready
                    && control.is_single_apiserver()
                    && control.health.state() == HealthState::Ready
                    && !control.etcd.may_be_stale(answer.sent)
            } else {
                // Any answer from another machine shows that this node's network works.
                is_ready || !self.may_be_own_apiserver(control)
            };
            if !is_good || answer.sent < fault.control_from {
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

    /// The endpoint whose answer is most likely to complete step 2. `lost_earlier` are the apiservers
    /// that have lost etcd before `failing`.
    fn control_to_probe(
        &self,
        failing: &KnownEndpoint,
        reason: ResetReason,
        fault: &Fault,
        lost_earlier: &[Endpoint],
    ) -> Option<Endpoint> {
        let mut candidates = Vec::new();
        for other in self.controls(failing, reason) {
            // The own apiserver is probed often enough.
            if other.is_local() || !other.health.is_answering() || !other.schedule.is_idle() {
                continue;
            }
            // No other answer counts until the earlier faults are over.
            if !lost_earlier.is_empty() && !lost_earlier.contains(&other.endpoint) {
                continue;
            }
            // In a stall of all of etcd, the claims keep a large cluster from probing apiservers that
            // cannot be ready. A load balancer has no claims.
            if reason == ResetReason::EtcdLost
                && (!other.is_single_apiserver() || self.cluster.claims_failure(&other.members))
            {
                continue;
            }
            // Only the first probe for this fault is exempt from the minimum interval.
            let sent = other.schedule.last_sent().unwrap_or_default();
            if sent < fault.control_from || self.now.since(sent) >= MIN_PROBE_INTERVAL {
                candidates.push(other);
            }
        }
        // The best health state wins, and then the latest answer.
        candidates
            .into_iter()
            .max_by_key(|other| (Reverse(other.health.state()), other.health.last_answer()))
            .map(|other| other.endpoint)
    }

    /// Probes an apiserver that holds back the resets for a fault that began at `since`. Its machine
    /// may have been deleted, and then its claim never ends. The resets follow when the endpoint is
    /// `down`, which can add 3 s to the bound of 8 s.
    fn watch_first_without_etcd(&mut self, first: Endpoint, since: Moment) {
        let now = self.now;
        let schedule = &mut self.known(first).schedule;
        match schedule.last_sent() {
            // The apiserver was probed during this fault or just before it.
            Some(sent) if since.since(sent) <= MAX_ETCD_FAILURE_GAP => {
                schedule.request(sent + MAX_PROBE_GAP_IN_USE);
            }
            _ => schedule.request(now),
        }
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

/// Whether `other` is another apiserver that has lost etcd before `failing`. Only the first one is
/// emptied: the rest of etcd may be about to fail too, and the remaining apiservers must bear all
/// clients. Nodes may disagree about the order of two faults that begin within about 2 s.
fn lost_etcd_first(other: &KnownEndpoint, failing: &KnownEndpoint) -> bool {
    // Two addresses of one node lead to the same apiserver.
    if other.node.is_some() && other.node == failing.node {
        return false;
    }
    match (other.etcd.lost_since(), failing.etcd.lost_since()) {
        // The address breaks a tie.
        (Some(other_since), Some(since)) => {
            (other_since, other.endpoint) < (since, failing.endpoint)
        }
        _ => false,
    }
}
