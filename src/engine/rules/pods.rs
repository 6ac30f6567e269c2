//! Decides when the root service looks at pods, steers them, and resets their connections.
//!
//! A look at all pods is too expensive to repeat while all is well, so the engine does not know their
//! connections then. Any sign of trouble makes an apiserver *watched*. The root service then reports
//! the pods' connections, and the engine pursues the fault as it does for the proxy's connections.
//!
//! In a large cluster the sign is a claim. A machine that loses power makes no claim, but the other
//! core members miss its agent after about 2 s.
//!
//! The root service sees no ClientHello, so all connections of pods count as HTTP/2. Only a fault
//! resets them, because a move must not end an `exec`.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::engine::event::{ApiserverState, HealthState, ResetReason};
use crate::engine::known_endpoint::{ClaimCheck, KnownEndpoint, Severity};
use crate::engine::pods::{PodConnections, PodOrders, PodUsage};
use crate::engine::policy::{MAX_FAULT_GAP, MAX_NEEDED_PROBE_DELAY, MIN_FAULT_DURATION};
use crate::engine::{Effect, Endpoint, Engine, Moment, NodeId};

impl Engine {
    /// Only changes count: an agent that stays away says nothing about its apiserver.
    pub(crate) fn set_absent_members(&mut self, absent: BTreeSet<NodeId>) {
        for known in self.endpoints.values_mut() {
            let is_gone = |node| absent.contains(node) && !self.cluster.absent.contains(node);
            if self.steers_pods && known.members.iter().any(is_gone) {
                known.pods.watched_until = self.now + MAX_NEEDED_PROBE_DELAY;
            }
        }
        self.cluster.absent = absent;
    }

    pub(crate) fn set_pod_connections(&mut self, report: &PodConnections) {
        let now = self.now;
        for endpoint in self.select(|_| true) {
            let mut usage = PodUsage::default();
            for address in self.listed_addresses(&self.endpoints[&endpoint]) {
                // A report can arrive after the watch has ended.
                if let Some(one) = report.get(&address)
                    && self.pod_orders.watched.contains(&address)
                {
                    usage.connections = usage.connections.saturating_add(one.connections);
                    usage.is_active |= one.is_active;
                }
            }
            let known = self.known(endpoint);
            let before = std::mem::replace(&mut known.pods.connections, usage.connections);
            if usage.is_active {
                known.client_waited = Some(now);
            }
            if before == 0 && usage.connections > 0 {
                self.check_for_pods(endpoint);
            }
            if usage.is_active {
                let soon = now + self.prompt_delay(endpoint);
                let known = self.known(endpoint);
                let check = known.claim_check.as_mut().map(|check| &mut check.due);
                for due in check.into_iter().chain(&mut known.pods.avoided_from) {
                    *due = soon.min(*due);
                }
            }
        }
    }

    /// The sign of trouble may have gone unchecked, because no connection was known to depend on it.
    fn check_for_pods(&mut self, endpoint: Endpoint) {
        let (now, delay) = (self.now, self.prompt_delay(endpoint));
        let claim = (self.cluster).claimed_failure(&self.endpoints[&endpoint].members);
        let known = self.known(endpoint);
        if known.sickness.fault.is_none() && known.sickness.next_probe().is_none() {
            known.claim_check.get_or_insert(ClaimCheck {
                // This state causes a single probe.
                state: claim.unwrap_or(ApiserverState::Unresponsive),
                received: now,
                due: now + delay,
            });
        }
    }

    pub(super) fn update_pod_orders(&mut self) {
        let now = self.now;
        let mut orders = PodOrders::default();
        for endpoint in self.select(|_| self.steers_pods) {
            let known = &self.endpoints[&endpoint];
            let addresses = self.listed_addresses(known);
            let quiet_time = quiet_time_for_reset(known, now);
            let is_unfit = quiet_time.is_some() || self.is_unfit_for_pods(known);
            let is_sick = known.sickness.fault.is_some();
            let is_ready = known.health.state() == HealthState::Ready;
            // Each node verifies its targets with a handshake, so a large cluster spreads the start.
            let delay = self.prompt_delay(endpoint);

            let pods = &mut self.known(endpoint).pods;
            pods.avoided_from = match pods.avoided_from {
                _ if !is_unfit => None,
                _ if quiet_time.is_some() => Some(now),
                from => Some(from.unwrap_or(now + delay)),
            };
            if is_unfit || is_sick || now < pods.watched_until {
                orders.watched.extend(&addresses);
            } else {
                pods.connections = 0;
            }
            if pods.avoided_from.is_some_and(|from| from <= now) {
                orders.avoided.extend(&addresses);
            } else if is_ready && !is_unfit && !is_sick {
                orders.targets.extend(&addresses);
            }
            if let Some(time) = quiet_time {
                (orders.emptied).extend(addresses.iter().map(|address| (*address, time)));
            }
        }
        // Without somewhere better to go, pods are only watched.
        if orders.avoided.is_empty() || orders.targets.is_empty() {
            orders = PodOrders {
                watched: orders.watched,
                ..PodOrders::default()
            };
        }
        if orders != self.pod_orders {
            self.pod_orders = orders.clone();
            self.effects.push(Effect::UpdatePodOrders(orders));
        }
    }

    /// When the orders change without an event.
    pub(crate) fn next_pod_step(&self) -> Option<Moment> {
        let mut steps = Vec::new();
        for known in self.endpoints.values().filter(|_| self.steers_pods) {
            steps.push(known.pods.watched_until);
            steps.extend(known.pods.avoided_from);
            for severity in Severity::ALL {
                let ordered = known.fault(severity).and_then(|fault| fault.ordered);
                steps.extend(ordered.map(|seen| seen + MAX_FAULT_GAP));
            }
        }
        steps.into_iter().filter(|step| *step > self.now).min()
    }

    /// Whether the ranking prefers other apiservers for another reason than distance.
    fn is_unfit_for_pods(&self, known: &KnownEndpoint) -> bool {
        let answers_200 = |other: &KnownEndpoint| {
            other.health.state() == HealthState::Ready
                && !other.health.is_readiness_unknown()
                && !self.listed_addresses(other).is_empty()
        };
        match known.health.state() {
            HealthState::Ready if known.health.is_readiness_unknown() => {
                self.endpoints.values().any(answers_200)
            }
            HealthState::Ready => !known.is_eligible(),
            // Before its first probe, nothing speaks against an apiserver.
            HealthState::Unverified => known.health.failures() > 0,
            HealthState::NotReady | HealthState::Suspect | HealthState::Down => true,
        }
    }

    /// The addresses at which pods reach the apiserver. The agent knows its own apiserver by another.
    fn listed_addresses(&self, known: &KnownEndpoint) -> Vec<Endpoint> {
        let mut addresses = vec![known.endpoint];
        if known.is_local() {
            let advertised = self.settings.advertised.iter();
            addresses.extend(advertised.filter(|one| !self.endpoints.contains_key(one)));
        }
        addresses.retain(|address| self.cluster.listed.contains(address));
        addresses
    }
}

/// For how long a pod's connection must have received nothing to be reset; [`None`] without a fault
/// that is confirmed and was seen a moment ago.
fn quiet_time_for_reset(known: &KnownEndpoint, now: Moment) -> Option<Duration> {
    let mut times = Vec::new();
    for severity in Severity::ALL {
        let Some(fault) = known.fault(severity) else {
            continue;
        };
        if fault.ordered.is_none_or(|seen| now >= seen + MAX_FAULT_GAP) {
            continue;
        }
        match severity {
            Severity::Sickness => times.push(Duration::ZERO),
            // The process still runs, so a quiet connection shows nothing.
            Severity::Outage if fault.symptom == ResetReason::Hung && known.sickness.is_serving => {
            }
            Severity::Outage | Severity::Unreachable => times.push(MIN_FAULT_DURATION),
        }
    }
    times.into_iter().min()
}
