//! All that the engine knows about one endpoint: its sources, its health, its schedule of probes,
//! and why it may have to be removed.

mod damping;
mod fault;
mod health;
mod latency;
mod probe_assessment;
mod sickness;
mod suspicion;

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use super::event::{
    ApiserverState, Configured, HealthState, ProbeLimits, ProbeOutcome, ProbeResult, ResetReason,
    UpstreamEvent,
};
use super::liveness::Silence;
use super::policy::{
    GONE_TIMEOUT, HUNG_HANDSHAKE_TIMEOUT, LONG_TIMEOUT_EVERY, MAX_DIALS_PER_PROBE, MAX_FAULT_GAP,
    MAX_PROBE_PHASE_TIMEOUT, MIN_FAULT_DURATION, MIN_PROBE_PHASE_TIMEOUT,
    PROBE_PHASE_TIMEOUT_ROUND_TRIPS, UNNAMED_ENDPOINT_TIMEOUT,
};
use super::probing::{Pace, Schedule};
use super::selection::{Candidate, Distance, Score, first_byte_timeout};
use super::{Endpoint, EndpointTag, HealthReason, Moment, NodeId, RemovalReason, Source};
use fault::Sighting;
use health::Health;
use sickness::Sickness;

pub(super) use fault::{Fault, Severity};
pub(super) use latency::Latency;
pub(super) use probe_assessment::{Failure, ProbeAssessment, Readiness};

#[derive(Debug)]
pub(super) struct KnownEndpoint {
    pub(super) endpoint: Endpoint,
    /// Cached, because hashing the address after each event would be most of the engine's work.
    pub(super) tag: EndpointTag,

    /// The endpoint's entries in the configuration.
    pub(super) configured: Vec<Configured>,
    /// The core members whose current records name the endpoint.
    pub(super) members: BTreeSet<NodeId>,
    /// The owner: the first node that named the endpoint.
    pub(super) node: Option<NodeId>,
    /// If the peer cache named the endpoint: the time from its last verification to this agent's
    /// start.
    pub(super) cached_age: Option<Duration>,
    pub(super) dropped: Option<Dropped>,
    pub(super) life: Life,
    /// The endpoint is unlisted, and is not needed as a last resort.
    pub(super) is_standby: bool,

    pub(super) health: Health,
    pub(super) latency: Latency,
    pub(super) schedule: Schedule,
    pub(super) dial_error: Option<DialError>,
    /// This node's own established connections.
    pub(super) connections: u32,
    pub(super) pods: Pods,
    /// The previous agent has handed over connections, and no certificate was checked since.
    pub(super) has_unverified_connections: bool,
    /// The last TLS handshake took longer than the first-byte timeout.
    pub(super) had_slow_handshake: bool,
    /// Consecutive dials that a later dial overtook.
    pub(super) overtaken_dials: u32,

    /// The process hangs; or the address answers no dials, and a connection gets no acks.
    pub(super) outage: Option<Fault>,
    pub(super) sickness: Sickness,
    unreachable: Option<Fault>,
    pub(super) claim_check: Option<ClaimCheck>,
    /// A token bucket for the checks of claims: the time at which the bucket is full again.
    pub(super) claim_checks_refilled: Moment,
    /// When the proxy last reported [`UpstreamEvent::ClientWaits`].
    pub(super) client_waited: Option<Moment>,
    /// The answer to the last probe; [`None`] if that probe was not answered.
    pub(super) last_answer: Option<LastAnswer>,

    /// The state and the certificate as the notices so far describe them.
    pub(super) logged_state: HealthState,
    pub(super) logged_expired: bool,

    /// The score in the last ranking; [`None`] if the endpoint was not eligible.
    pub(super) last_score: Option<Score>,
}

/// What the endpoint means for this node's pods.
#[derive(Debug, Default)]
pub(super) struct Pods {
    /// Their established connections; 0 while the endpoint is not watched.
    pub(super) connections: u32,
    /// Until then the endpoint is watched without another sign of trouble.
    pub(super) watched_until: Moment,
    /// From when pods are steered away; [`None`] while the endpoint is fit for them.
    pub(super) avoided_from: Option<Moment>,
}

/// The endpoint's node claims that its apiserver fails, and this node has not checked that yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClaimCheck {
    pub(super) state: ApiserverState,
    pub(super) received: Moment,
    pub(super) due: Moment,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct LastAnswer {
    pub(super) sent: Moment,
    pub(super) received: Moment,
    pub(super) readiness: Readiness,
    /// The TLS handshake took so long that a probe with the usual timeouts would have found a hang.
    pub(super) looks_hung: bool,
}

/// The phases of an endpoint's life. Only an active endpoint can receive new connections.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Life {
    /// A load balancer just after the agent's start, while an apiserver may still be found.
    Deferred,
    Active,
    /// The endpoint is removed when its last connection ends. It becomes active again if the reason
    /// lapses.
    Terminating {
        since: Moment,
        reason: RemovalReason,
    },
}

/// How an endpoint lost its last source. The engine forgets this when any source names the endpoint
/// again.
///
/// This is independent of [`Life`], because a dropped endpoint stays active while no other endpoint
/// can replace it.
#[derive(Debug, PartialEq)]
pub(super) enum Dropped {
    /// The configuration had these entries. They still say how to probe the endpoint. There are
    /// none if the previous agent had discovered the endpoint.
    Unconfigured(Vec<Configured>),
    /// The endpoint's node names other addresses now.
    Moved,
    /// The endpoint's node is gone.
    NodeRemoved,
}

/// Why the last dial of a probe or a client sent nothing. The texts name the errno.
#[derive(Debug)]
pub(super) enum DialError {
    /// The kernel has no route to the address, or a rule forbids the connection.
    Unreachable { since: Moment, error: String },
    /// This node lacked resources.
    Local(String),
}

impl KnownEndpoint {
    pub(super) fn new(endpoint: Endpoint, now: Moment) -> KnownEndpoint {
        KnownEndpoint {
            endpoint,
            tag: endpoint.tag(),
            configured: Vec::new(),
            members: BTreeSet::new(),
            node: None,
            cached_age: None,
            dropped: None,
            life: Life::Active,
            is_standby: false,
            health: Health::new(),
            latency: Latency::default(),
            schedule: Schedule::new(now),
            dial_error: None,
            connections: 0,
            pods: Pods::default(),
            has_unverified_connections: false,
            had_slow_handshake: false,
            overtaken_dials: 0,
            outage: None,
            sickness: Sickness::default(),
            unreachable: None,
            claim_check: None,
            claim_checks_refilled: now,
            client_waited: None,
            last_answer: None,
            logged_state: HealthState::Unverified,
            logged_expired: false,
            last_score: None,
        }
    }

    /// Sorted. An endpoint that only gossip has named, and no longer names, counts as cached.
    pub(super) fn sources(&self) -> Vec<Source> {
        let mut sources: Vec<Source> = self
            .last_configuration()
            .map(|configured| configured.source)
            .collect();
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

    /// Whether the endpoint is this node's own apiserver.
    pub(super) fn is_local(&self) -> bool {
        self.configured
            .iter()
            .any(|configured| configured.source == Source::Local)
    }

    /// Whether the endpoint is known only as a load balancer.
    pub(super) fn is_load_balancer(&self) -> bool {
        !self.is_discovered()
            && self.members.is_empty()
            && self
                .configured
                .iter()
                .all(|one| one.source == Source::LoadBalancer)
    }

    /// Whether only gossip or the peer cache names the endpoint.
    pub(super) fn is_discovered(&self) -> bool {
        self.configured.is_empty()
    }

    /// Whether the endpoint gets no connections until it is verified, because the operator has not
    /// chosen its address.
    pub(super) fn needs_verification(&self) -> bool {
        !self.configured.iter().any(|one| one.source.is_configured())
    }

    /// Whether neither the configuration nor a record names the endpoint.
    pub(super) fn is_unnamed(&self) -> bool {
        self.is_discovered() && self.members.is_empty()
    }

    /// Whether the configuration was the endpoint's last source, and has dropped it.
    pub(super) fn is_unconfigured(&self) -> bool {
        matches!(self.dropped, Some(Dropped::Unconfigured(_)))
    }

    pub(super) fn is_terminating(&self) -> bool {
        matches!(self.life, Life::Terminating { .. })
    }

    pub(super) fn last_configuration(&self) -> impl Iterator<Item = &Configured> {
        match &self.dropped {
            Some(Dropped::Unconfigured(former)) => former.iter(),
            _ => self.configured.iter(),
        }
    }

    /// Whether several apiservers may be behind the address. A kept connection would then reach
    /// only one of them.
    pub(super) fn may_be_load_balancer(&self) -> bool {
        self.last_configuration()
            .any(|configured| configured.by_name || configured.source == Source::LoadBalancer)
    }

    /// Whether exactly one apiserver is behind the address, as a record or the configuration shows.
    pub(super) fn is_single_apiserver(&self) -> bool {
        !self.may_be_load_balancer()
            || self.is_local()
            || !self.members.is_empty()
            || self
                .configured
                .iter()
                .any(|one| one.source == Source::Service)
    }

    /// Whether an answer of this endpoint shows that `failing` is at fault. If `failing` may be a
    /// load balancer, another address of a load balancer shows nothing.
    pub(super) fn is_independent_of(&self, failing: &KnownEndpoint) -> bool {
        self.endpoint != failing.endpoint
            && (!failing.may_be_load_balancer() || self.is_single_apiserver())
    }

    /// The name that the certificate must cover, if it is not the cluster's usual name.
    pub(super) fn server_name(&self) -> Option<String> {
        self.last_configuration()
            .find_map(|configured| configured.server_name.clone())
    }

    /// Whether the endpoint may receive new connections.
    pub(super) fn is_eligible(&self) -> bool {
        self.life == Life::Active
            && self.health.rejection().is_none()
            && !self.is_standby
            && (self.health.is_verified() || !self.needs_verification())
    }

    /// Whether a client would fail: the endpoint is down, is unreachable from this node, or answers
    /// without being eligible.
    pub(super) fn cannot_serve(&self) -> bool {
        let answers = self.health.is_unverifiable() || self.health.is_answering();
        self.health.state() == HealthState::Down
            || self.unreachable_since().is_some()
            || answers && !self.is_eligible() && self.life != Life::Deferred
    }

    pub(super) fn unreachable_since(&self) -> Option<Moment> {
        if let Some(DialError::Unreachable { since, .. }) = self.dial_error {
            Some(since)
        } else {
            None
        }
    }

    /// The error of the last dial if there is one, else the main evidence for the health state.
    pub(super) fn reason(&self) -> HealthReason {
        match &self.dial_error {
            Some(DialError::Unreachable { error, .. }) => {
                HealthReason::Traffic(UpstreamEvent::Unreachable(error.clone()))
            }
            Some(DialError::Local(error)) => {
                HealthReason::Traffic(UpstreamEvent::LocalError(error.clone()))
            }
            None => self.health.reason(),
        }
    }

    /// Whether a TLS handshake or a request took longer than a client waits for its first byte.
    pub(super) fn is_slow(&self, took: Option<Duration>) -> bool {
        took > Some(self.first_byte_timeout())
    }

    /// A starved process sometimes just meets the first-byte timeout, but is rarely far below it.
    pub(super) fn is_very_quick(&self, probe: &ProbeResult) -> bool {
        (probe.first_reaction()).is_some_and(|took| took <= self.first_byte_timeout() / 5)
    }

    pub(super) fn first_byte_timeout(&self) -> Duration {
        first_byte_timeout(self.latency.own_estimate().unwrap_or_default())
    }

    pub(super) fn fault(&self, severity: Severity) -> Option<Fault> {
        match severity {
            Severity::Outage => self.outage,
            Severity::Sickness => self.sickness.fault,
            Severity::Unreachable => self.unreachable,
        }
    }

    pub(super) fn fault_mut(&mut self, severity: Severity) -> &mut Option<Fault> {
        match severity {
            Severity::Outage => &mut self.outage,
            Severity::Sickness => &mut self.sickness.fault,
            Severity::Unreachable => &mut self.unreachable,
        }
    }

    /// Whether connections of the proxy or of pods are known to depend on the endpoint.
    pub(super) fn has_clients(&self) -> bool {
        self.connections > 0 || self.pods.connections > 0
    }

    /// Whether a fault of this severity would cause the reset of a known connection.
    pub(super) fn has_clients_to_reset(&self, severity: Severity) -> bool {
        match severity {
            Severity::Outage | Severity::Sickness => self.has_clients(),
            Severity::Unreachable => self.pods.connections > 0,
        }
    }

    fn sighting(&self, symptom: ResetReason, period: Range<Moment>) -> Sighting {
        // A pause looks longer by the time that packets travel.
        let pause = MIN_FAULT_DURATION + 2 * self.latency.own_estimate().unwrap_or_default();
        Sighting {
            symptom,
            from: period.start,
            to: period.end,
            min_duration: match symptom {
                // The order checks each connection's own silence.
                ResetReason::Silent => Duration::ZERO,
                // Two probes in a row may have reached the same one of several apiservers.
                ResetReason::Hung if self.may_be_load_balancer() => 2 * MIN_FAULT_DURATION,
                _ => pause,
            },
        }
    }

    /// Begins or continues an outage with this symptom. [`None`] ends such an outage.
    pub(super) fn record_outage(&mut self, symptom: ResetReason, period: Option<Range<Moment>>) {
        let Some(period) = period else {
            self.outage.take_if(|fault| fault.symptom == symptom);
            return;
        };
        self.outage.take_if(|fault| fault.symptom != symptom);
        let seen = self.sighting(symptom, period);
        Fault::record(&mut self.outage, seen);
    }

    /// Only an address that does not answer dials has an outage.
    pub(super) fn record_silence(&mut self, silence: Silence) {
        let since = silence.unreachable_since;
        self.outage
            .take_if(|fault| fault.symptom == ResetReason::Silent && Some(fault.since) != since);
        if self.outage.is_none() {
            // A control endpoint's answer counts from the first unanswered dial on.
            self.record_outage(ResetReason::Silent, since.map(|since| since..since));
        }
        self.record_outage(ResetReason::Silent, since.map(|since| since..silence.seen));
    }

    /// Begins, continues or ends the fault of the severity [`Severity::Unreachable`].
    pub(super) fn record_reachability(&mut self, now: Moment, probe: &ProbeResult) {
        self.unreachable
            .take_if(|fault| probe.sent.since(fault.last_seen) > MAX_FAULT_GAP);
        let period = match probe.outcome {
            ProbeOutcome::DialTimedOut => {
                probe.sent..now - now.since(probe.sent) / MAX_DIALS_PER_PROBE
            }
            ProbeOutcome::Unreachable(_) => probe.sent..now,
            // The probe has sent no dial.
            ProbeOutcome::LocalError(_) | ProbeOutcome::Stale => return,
            // A kept connection can show the beginning of the fault, and only dials can confirm it.
            ProbeOutcome::AnswerTimedOut if !probe.fresh => {
                if self.unreachable.is_some() {
                    return;
                }
                let since = now - MIN_PROBE_PHASE_TIMEOUT;
                since..since
            }
            _ => return self.unreachable = None,
        };
        let seen = Sighting {
            symptom: ResetReason::Silent,
            ..self.sighting(ResetReason::PacketLoss, period)
        };
        Fault::record(&mut self.unreachable, seen);
    }

    pub(super) fn record_lost_dial(&mut self, now: Moment) {
        let seen = self.sighting(ResetReason::PacketLoss, now..now);
        self.sickness.record_symptom(now, now, seen);
    }

    /// Applies the result of an ordinary probe, or of a probe of an inquiry, to the sickness.
    pub(super) fn diagnose(&mut self, now: Moment, probe: &ProbeResult, is_ordinary: bool) {
        // The path may have become longer than the estimate says.
        let timeout = first_byte_timeout(probe.rtt.unwrap_or_default());
        let is_slow = self.is_slow(probe.handshake) && probe.handshake > Some(timeout);
        if let Some((symptom, period)) = sickness::symptom_of(now, probe, is_slow) {
            let seen = self.sighting(symptom, period);
            self.sickness.record_symptom(now, probe.sent, seen);
        } else if !probe.fresh && self.is_slow(probe.rtt) {
            // Only the handshake of the next probe can tell a slow process from a slow `/readyz`.
            self.sickness.record_slowness(now);
        } else {
            if is_ordinary && self.is_very_quick(probe) {
                self.sickness.record_quick_probe(probe.sent);
            }
            self.sickness.record_probe(now, probe, is_ordinary);
        }
    }

    pub(super) fn forget_obsolete_faults(&mut self, now: Moment) {
        // Behind a load balancer or a DNS name, the next probe may reach another apiserver.
        if !self.is_single_apiserver() {
            self.sickness = Sickness::default();
        }
        // The proxy does not report the end of a silence.
        self.outage.take_if(|fault| {
            fault.symptom == ResetReason::Silent && now.since(fault.last_seen) > MAX_FAULT_GAP
        });
    }

    /// The state that this node publishes about its own apiserver; [`None`] while the probes are
    /// not conclusive.
    pub(super) fn claim(&self) -> Option<ApiserverState> {
        let state = self.health.apiserver_state()?;
        Some(match (state, self.sickness.symptom()) {
            (ApiserverState::Down, _) if self.health.is_hung() => ApiserverState::Unresponsive,
            (ApiserverState::NotReady, Some(ResetReason::Slow)) => ApiserverState::Unresponsive,
            (ApiserverState::NotReady, Some(ResetReason::EtcdLost)) => ApiserverState::WithoutEtcd,
            _ => state,
        })
    }

    /// Whether the engine has a fault of this endpoint to confirm, or a sign of a fault to check.
    pub(super) fn may_have_fault(&self) -> bool {
        self.next_fault_step().is_some()
            || (Severity::ALL.into_iter()).any(|severity| self.fault(severity).is_some())
    }

    /// When the next step is due that checks or confirms a fault.
    pub(super) fn next_fault_step(&self) -> Option<Moment> {
        let searches = Severity::ALL
            .into_iter()
            .filter_map(|severity| self.fault(severity)?.search_due());
        searches
            .chain(self.claim_check.map(|check| check.due))
            .chain(self.sickness.claim.and_then(|claim| claim.takes_effect))
            .chain(self.sickness.next_probe())
            .min()
    }

    pub(super) fn next_probe(&self) -> Moment {
        self.schedule.next_probe(self.health.confirmation_due())
    }

    pub(super) fn pace(&self, cluster_size: u32) -> Pace {
        let has_backoff = self.is_discovered() && !self.health.was_verified();
        let unverified_failures = if has_backoff {
            self.health.failures()
        } else {
            0
        };
        Pace {
            is_local: self.is_local(),
            unverified_failures,
            cluster_size,
        }
    }

    /// The timeouts of the next probe. They are never shorter than the path to the endpoint
    /// requires.
    pub(super) fn probe_limits(&self, some_endpoint_answers: bool) -> ProbeLimits {
        let failures = self.health.failures();
        let own = self.latency.own_estimate();
        // The prior is about the paths of other nodes, and counts only until there is a sample.
        let rtt = own.or(self.latency.prior());
        let is_first_contact = own.is_none() && !some_endpoint_answers;
        // The path may be longer than this node knows. Without a long timeout now and then, the
        // endpoint would never answer in time.
        let is_long_due = failures > 0 && (failures + 1).is_multiple_of(LONG_TIMEOUT_EVERY);
        // A leader in a pod cannot wait for such a probe.
        let is_urgent = self.pods.connections > 0
            && (self.unreachable)
                .is_some_and(|fault| fault.control.is_some() && fault.ordered.is_none());
        if is_first_contact || is_long_due && !is_urgent {
            return ProbeLimits::of(MAX_PROBE_PHASE_TIMEOUT);
        }
        let by_round_trip = rtt
            .unwrap_or_default()
            .saturating_mul(PROBE_PHASE_TIMEOUT_ROUND_TRIPS);
        let limits =
            ProbeLimits::of(by_round_trip.clamp(MIN_PROBE_PHASE_TIMEOUT, MAX_PROBE_PHASE_TIMEOUT));
        if self.health.is_hung() {
            ProbeLimits {
                handshake: limits.handshake.max(HUNG_HANDSHAKE_TIMEOUT),
                ..limits
            }
        } else {
            limits
        }
    }

    /// Time since the endpoint was last verified, by this run or an earlier run.
    pub(super) fn verification_age(&self, now: Moment) -> Option<Duration> {
        match self.health.last_answer() {
            Some(answer) => Some(now.since(answer)),
            None => self
                .cached_age
                .map(|age| age.saturating_add(now.since(Moment::START))),
        }
    }

    /// Time since the first of the consecutive failed probes; zero if there is none.
    pub(super) fn failing_for(&self, now: Moment) -> Duration {
        now.since(self.health.failing_since().unwrap_or(now))
    }

    /// Why the endpoint has to be removed, whatever other endpoints there are; [`None`] if it
    /// remains.
    pub(super) fn removal_reason(&self, now: Moment) -> Option<RemovalReason> {
        match self.dropped {
            _ if !self.is_unnamed() => None,
            Some(Dropped::Unconfigured(_)) => Some(RemovalReason::Unconfigured),
            Some(Dropped::NodeRemoved) => Some(RemovalReason::NodeRemoved),
            // A forged record must not remove an endpoint that answers or has connections.
            Some(Dropped::Moved) if !self.health.is_answering() && self.connections == 0 => {
                Some(RemovalReason::Moved)
            }
            _ if self.failing_for(now) < UNNAMED_ENDPOINT_TIMEOUT => None,
            _ if self.cached_age.is_some() => {
                (self.verification_age(now)? >= GONE_TIMEOUT).then_some(RemovalReason::CacheExpired)
            }
            _ => Some(RemovalReason::Abandoned),
        }
    }

    pub(super) fn candidate(&self) -> Candidate {
        // The band has no hysteresis across a change of state, nor while the prior influences the
        // round trip.
        let state = self.health.state();
        let is_readiness_unknown =
            state == HealthState::Ready && self.health.is_readiness_unknown();
        let last = self.last_score.filter(|last| {
            (last.state, last.is_readiness_unknown) == (state, is_readiness_unknown)
                && self.latency.is_settled()
        });
        Candidate {
            endpoint: self.endpoint,
            state,
            answers_probes: self.health.is_answering() && self.health.is_verified(),
            is_readiness_unknown,
            failure_mode: self.health.failure_mode(),
            sources: self.sources(),
            rtt: self.latency.estimate(),
            own_rtt: self.latency.own_estimate(),
            was_ranked: last.is_some_and(|last| last.distance != Distance::Unmeasured),
            was_near: last.is_some_and(|last| last.distance == Distance::Near),
        }
    }
}
