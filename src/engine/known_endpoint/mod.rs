//! All that the engine knows about one endpoint: its sources, its health, its schedule of probes, and why it may have to be removed.

mod health;
mod latency;
mod probe_assessment;
mod reachability;
mod suspicion;

use std::collections::BTreeSet;
use std::time::Duration;

use super::endpoint::{Endpoint, EndpointTag, NodeId, Source};
use super::event::{Configured, HealthState, ProbeLimits, ProbeOutcome, UnverifiedReason};
use super::policy::{
    CACHED_ENDPOINT_LIFETIME, HUNG_HANDSHAKE_TIMEOUT, LONG_TIMEOUT_EVERY, MAX_PROBE_PHASE_TIMEOUT, MIN_PROBE_PHASE_TIMEOUT,
    PROBE_PHASE_TIMEOUT_ROUND_TRIPS, SLOW_START, UNNAMED_ENDPOINT_TIMEOUT,
};
use super::probing::{Pace, Schedule};
use super::selection::Candidate;
use super::time::Moment;
use health::Health;
use latency::{Latency, ms};

pub(super) use probe_assessment::ProbeAssessment;
pub(super) use reachability::{Problem, Reachability, unreachable_reason};
pub(super) use suspicion::{AnsweredProbe, Evidence};

/// Why an endpoint is removed although it answers.
pub(super) const SUPERSEDED: &str = "no record names it, and an endpoint that a record names is ready";

#[derive(Debug)]
pub(super) struct KnownEndpoint {
    pub(super) endpoint: Endpoint,
    /// Stored because computing it for each report would be most of the engine's work.
    pub(super) tag: EndpointTag,

    /// Its entries in the configuration.
    pub(super) configured: Vec<Configured>,
    /// The entries it had when the configuration dropped it, if no other source named it. It is then removed. While it still has
    /// connections, it is probed as these entries say.
    pub(super) former_configuration: Vec<Configured>,
    /// Core members whose current records name it.
    pub(super) members: BTreeSet<NodeId>,
    /// The node that it belongs to: the first one that named it.
    pub(super) node: Option<NodeId>,
    /// If the peer cache named it: the time from its last verification to this agent's start.
    pub(super) cached_age: Option<Duration>,
    /// Its node now names other addresses. It is removed when it stops answering, because a forged record must not remove an
    /// endpoint that works.
    pub(super) moved: bool,
    /// An administrator removed its node from the cluster, and no other node names it.
    pub(super) node_removed: bool,
    /// Since when it receives no new connections because it has to be removed.
    pub(super) terminating_since: Option<Moment>,
    /// It is a load balancer that receives no connections yet, because the agent has just started.
    pub(super) is_deferred: bool,

    pub(super) health: Health,
    pub(super) latency: Latency,
    pub(super) schedule: Schedule,
    pub(super) reachability: Reachability,
    /// This node's own established connections.
    pub(super) connections: u32,
    /// The last TLS handshake took longer than the first-byte timeout of a client's connection.
    pub(super) had_slow_handshake: bool,
    /// Consecutive dials that a later one overtook.
    pub(super) overtaken_dials: u32,
    /// The algorithm that this build lacks to verify its certificate.
    pub(super) unsupported_algorithm: Option<String>,

    /// The content of the last notices about it.
    pub(super) logged_state: HealthState,
    pub(super) logged_expired: bool,
    pub(super) logged_algorithm: Option<String>,

    /// It has not answered since it became known or failed. The next answer begins a slow start.
    needs_slow_start: bool,
    pub(super) slow_start_began: Option<Moment>,
    /// Its place in the last ranking, if its round trip was measured.
    pub(super) last_ranking: Option<LastRanking>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct LastRanking {
    pub(super) state: HealthState,
    /// It was in the latency band.
    pub(super) was_near: bool,
}

impl KnownEndpoint {
    pub(super) fn new(endpoint: Endpoint, now: Moment) -> KnownEndpoint {
        KnownEndpoint {
            endpoint,
            tag: endpoint.tag(),
            configured: Vec::new(),
            former_configuration: Vec::new(),
            members: BTreeSet::new(),
            node: None,
            cached_age: None,
            moved: false,
            node_removed: false,
            terminating_since: None,
            is_deferred: false,
            health: Health::new(),
            latency: Latency::default(),
            schedule: Schedule::new(now),
            reachability: Reachability::default(),
            connections: 0,
            had_slow_handshake: false,
            overtaken_dials: 0,
            unsupported_algorithm: None,
            logged_state: HealthState::Unverified,
            logged_expired: false,
            logged_algorithm: None,
            needs_slow_start: true,
            slow_start_began: None,
            last_ranking: None,
        }
    }

    /// Why it is known, sorted. One that only gossip has named, and no longer does, counts as cached.
    pub(super) fn sources(&self) -> Vec<Source> {
        let mut sources: Vec<Source> = self.current_and_former_configuration().map(|configured| configured.source).collect();
        if !self.members.is_empty() {
            sources.push(Source::Gossip);
        }
        if sources.is_empty() || self.cached_age.is_some() {
            sources.push(Source::Cache);
        }
        sources.sort_unstable();
        sources.dedup();
        sources
    }

    /// Whether it is this node's own apiserver.
    pub(super) fn is_local(&self) -> bool {
        self.configured.iter().any(|configured| configured.source == Source::Local)
    }

    /// Whether it is known only as a load balancer.
    pub(super) fn is_load_balancer(&self) -> bool {
        !self.is_discovered() && self.members.is_empty() && self.configured.iter().all(|one| one.source == Source::LoadBalancer)
    }

    /// Whether only gossip or the peer cache names it.
    pub(super) fn is_discovered(&self) -> bool {
        self.configured.is_empty()
    }

    fn current_and_former_configuration(&self) -> impl Iterator<Item = &Configured> {
        self.configured.iter().chain(&self.former_configuration)
    }

    /// Whether several apiservers may be behind it. A kept connection would then reach only one of them.
    pub(super) fn may_be_load_balancer(&self) -> bool {
        self.current_and_former_configuration().any(|configured| configured.by_name || configured.source == Source::LoadBalancer)
    }

    /// Whether exactly one apiserver is behind it: a record or the configuration also gives its address.
    pub(super) fn is_single_apiserver(&self) -> bool {
        !self.may_be_load_balancer() || self.is_local() || !self.members.is_empty()
    }

    /// Whether an answer from it shows that `hung` hangs, and that this node is not at fault. If `hung` may be a load balancer, another of
    /// its addresses shows nothing.
    pub(super) fn corroborates(&self, hung: Endpoint, may_be_load_balancer: bool) -> bool {
        self.endpoint != hung && (!may_be_load_balancer || self.is_single_apiserver())
    }

    /// The name that its certificate must cover, if it is not the cluster's usual one.
    pub(super) fn server_name(&self) -> Option<String> {
        self.current_and_former_configuration().find_map(|configured| configured.server_name.clone())
    }

    /// Whether it may receive new connections. A discovered endpoint must have been verified first.
    pub(super) fn is_eligible(&self) -> bool {
        self.terminating_since.is_none()
            && !self.is_deferred
            && self.health.rejection().is_none()
            && (self.health.is_verified() || !self.is_discovered())
    }

    /// Whether a client would fail: the endpoint is down, cannot be reached from this node, or cannot be verified and has to be.
    pub(super) fn cannot_serve(&self) -> bool {
        self.health.state() == HealthState::Down
            || self.reachability.unreachable_since().is_some()
            || !self.is_eligible() && !self.is_deferred && (self.health.is_unverifiable() || self.health.is_answering())
    }

    /// The main evidence for its state.
    pub(super) fn reason(&self) -> String {
        self.reachability.explain().unwrap_or_else(|| self.health.reason())
    }

    /// When the next reset of its connections is due because the process hangs.
    pub(super) fn reset_due(&self) -> Option<Moment> {
        self.health.reset_due(self.may_be_load_balancer())
    }

    pub(super) fn pace(&self, cluster_size: u32) -> Pace {
        let has_backoff = self.is_discovered() && !self.health.was_verified();
        let unverified_failures = if has_backoff { self.health.failures() } else { 0 };
        Pace { is_local: self.is_local(), unverified_failures, cluster_size }
    }

    /// The timeouts of the next probe. They are never shorter than the path to the endpoint requires.
    pub(super) fn probe_limits(&self, some_endpoint_answers: bool) -> ProbeLimits {
        let failures = self.health.failures();
        let own = self.latency.own_estimate();
        // The reports of other nodes are about other paths: they may lengthen the timeouts, and never shorten them.
        let rtt = own.max(self.latency.estimate());
        let is_first_contact = own.is_none() && !some_endpoint_answers;
        if is_first_contact || (failures > 0 && (failures + 1).is_multiple_of(LONG_TIMEOUT_EVERY)) {
            return ProbeLimits::of(MAX_PROBE_PHASE_TIMEOUT);
        }
        let by_round_trip = rtt.unwrap_or_default().saturating_mul(PROBE_PHASE_TIMEOUT_ROUND_TRIPS);
        let limits = ProbeLimits::of(by_round_trip.clamp(MIN_PROBE_PHASE_TIMEOUT, MAX_PROBE_PHASE_TIMEOUT));
        match self.health.hung_since() {
            Some(_) => ProbeLimits { handshake: limits.handshake.max(HUNG_HANDSHAKE_TIMEOUT), ..limits },
            None => limits,
        }
    }

    /// Records the new health state. An endpoint that starts to answer enters slow start.
    pub(super) fn set_logged_state(&mut self, now: Moment, state: HealthState) {
        self.logged_state = state;
        match state {
            HealthState::Unverified | HealthState::Down => self.needs_slow_start = true,
            // A probe failed. The endpoint may have lost its connections, even if it recovers before it is `down`.
            HealthState::Suspect if self.health.failures() > 0 => self.needs_slow_start = true,
            HealthState::Ready | HealthState::Draining if std::mem::take(&mut self.needs_slow_start) => {
                self.slow_start_began = Some(now);
            }
            HealthState::Ready | HealthState::Draining | HealthState::Suspect => {}
        }
    }

    /// Records what a probe shows about the certificate.
    pub(super) fn record_certificate(&mut self, outcome: &ProbeOutcome) {
        if matches!(outcome, ProbeOutcome::Unverified { .. }) {
            self.health.lose_verification();
        }
        match outcome {
            ProbeOutcome::Unverified { reason: UnverifiedReason::Algorithm(name), .. } => {
                self.unsupported_algorithm = Some(name.clone());
            }
            ProbeOutcome::Unverified { .. } | ProbeOutcome::Status { .. } | ProbeOutcome::Untrusted(_) => {
                self.unsupported_algorithm = None;
            }
            _ => {}
        }
    }

    /// Time since it was last verified, by this run or an earlier one.
    pub(super) fn verification_age(&self, now: Moment) -> Option<Duration> {
        match self.health.last_answer() {
            Some(answer) => Some(now.since(answer)),
            None => self.cached_age.map(|age| age.saturating_add(now.since(Moment::START))),
        }
    }

    /// Why it has to be removed; [`None`] if it remains.
    pub(super) fn removal_reason(&self, now: Moment) -> Option<&'static str> {
        if !self.former_configuration.is_empty() {
            return Some("the configuration no longer names it");
        }
        // Its connections may have to be reset, which requires that it is known.
        if self.moved && !self.health.is_answering() && self.connections == 0 {
            return Some("its node now names other addresses");
        }
        if !self.configured.is_empty() || !self.members.is_empty() {
            return None;
        }
        if self.node_removed {
            return Some("its node was removed from the cluster");
        }
        let failing_for = self.health.failing_since().map_or(Duration::ZERO, |since| now.since(since));
        match self.cached_age {
            None if failing_for >= UNNAMED_ENDPOINT_TIMEOUT => Some("no record names it, and it does not answer"),
            Some(_) if self.verification_age(now).is_some_and(|age| age >= CACHED_ENDPOINT_LIFETIME) => {
                Some("only the cache names it, and it was not verified for 7 days")
            }
            _ => None,
        }
    }

    pub(super) fn candidate(&self, now: Moment, connections: u32) -> Candidate {
        // As long as reports of other nodes influence the round trip, the place in the band is not kept.
        let last = self.last_ranking.filter(|last| last.state == self.health.state() && self.latency.is_settled());
        Candidate {
            endpoint: self.endpoint,
            state: self.health.state(),
            failure_mode: self.health.failure_mode(),
            sources: self.sources(),
            rtt: self.latency.estimate(),
            connections,
            slow_start_elapsed: self.slow_start_began.map(|began| now.since(began)),
            was_ranked: last.is_some(),
            was_near: last.is_some_and(|last| last.was_near),
        }
    }

    /// The evidence, in one sentence each.
    pub(super) fn explain(&self, now: Moment) -> Vec<String> {
        let ago = |then: Moment| format!("{:.1} s ago", now.since(then).as_secs_f64());
        let mut reasons = vec![format!("{}: {}", self.health.state().as_str(), self.health.reason())];
        reasons.extend(self.reachability.explain());
        if let Some(answer) = self.health.last_answer() {
            reasons.push(format!("last probe answered {}", ago(answer)));
        }
        if let Some(since) = self.health.failing_since() {
            reasons.push(format!("{} consecutive failed probes, the first {}", self.health.failures(), ago(since)));
        }
        if let Some(name) = &self.unsupported_algorithm {
            reasons.push(UnverifiedReason::Algorithm(name.clone()).explain());
        }
        if let Some(reason) = self.health.rejection() {
            reasons.push(format!("receives no connections: {reason}"));
        } else if !self.is_eligible() && self.terminating_since.is_none() {
            reasons.push("receives no connections until it is verified".into());
        }
        if let Some(began) = self.slow_start_began
            && now.since(began) < SLOW_START
        {
            reasons.push(format!("slow start began {}: its share of new connections grows", ago(began)));
        }
        match self.removal_reason(now).or(self.terminating_since.map(|_| SUPERSEDED)) {
            Some(reason) if self.terminating_since.is_some() => {
                reasons.push(format!("receives no new connections, and is removed when its last one ends: {reason}"));
            }
            Some(reason) => reasons.push(format!("kept only as the last verified endpoint: {reason}")),
            None if self.moved => {
                reasons.push("kept until it fails or a current address is ready: its node now names other addresses".into());
            }
            None => {}
        }
        reasons.push(self.latency.explain());
        if let Some(sent) = self.schedule.last_sent() {
            reasons.push(format!("last probe sent {}", ago(sent)));
        }
        if self.schedule.is_idle() {
            reasons.push(format!("next probe in {}", ms(self.schedule.due().since(now))));
        }
        reasons
    }
}
