//! Derives one endpoint's health state from *pings* (HTTP/2 PING frames on a long-lived connection)
//! and *probes* (requests for `/readyz`, each on a new connection).
//!
//! | state | if |
//! |---|---|
//! | `down` | two consecutive new connections failed, the certificate was rejected, or a ping has been unanswered for three intervals |
//! | `suspect` | one new connection failed, or a ping is overdue |
//! | `unverified` | the certificate or the readiness is unknown |
//! | `not-ready` | `/readyz` fails, or the certificate is outside its validity period |
//! | `ready` | otherwise |
//!
//! A health state affects new connections only. The [detector](super::detector) decides about
//! established connections.

use std::time::Duration;

use super::detector::{Eviction, Evidence};
use super::endpoint::{Endpoint, EndpointTag};
use super::endpoint_set::Entry;
use super::event::{
    ApiserverState, Certificate, Effect, HealthState, PingEvent, PingOrder, ProbeLimits,
    ProbeOutcome, ProbeRequest, ProbeResult,
};
use super::jitter::Jitter;
use super::latency::Latency;
use super::pinger::{OVERLOAD_INTERVALS, Pinger};
use super::policy::LASTING_FAULT_TIME;
use super::probe_schedule::{MIN_RECHECK_DELAY, ProbeSchedule};
use super::readiness::Readiness;
use super::selection::{Candidate, Distance, Locality, Score, UpstreamPath};
use super::state_tracker::StateTracker;
use super::time::Moment;

/// The normal time between two probes of an endpoint's `/readyz`, for example while no gossip
/// arrives from the apiserver's node.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// The probe interval for a ready apiserver whose own node also gossips that it is ready. Gossip
/// would announce a change, so these probes only verify that new connections work. It also applies
/// to a ready load balancer while an apiserver is ready.
const RARE_PROBE_INTERVAL: Duration = Duration::from_mins(3);
/// The shortest backoff after a failed connection.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Caps the retry backoff for a failed endpoint. The backoff is random and grows with the length of
/// the outage. That spreads the nodes' retries, so that they do not all reconnect at once when an
/// apiserver recovers.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(8);
/// The longest backoff while no endpoint answers. Clients are waiting for the first that returns.
const OUTAGE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// After an eviction for lost etcd, the apiserver gets no new connections for this long, unless it
/// recovers. It is idle, so it would answer its former clients first if the better one paused.
const WITHHOLDING_TIME: Duration = Duration::from_secs(5);

/// Facts about all endpoints together, which a `Monitor` needs because it tracks only one.
#[derive(Clone, Copy)]
pub(super) struct Context {
    pub(super) has_answering_endpoint: bool,
    pub(super) has_ready_apiserver: bool,
    /// At least one apiserver is ready and not overloaded.
    pub(super) has_responsive_apiserver: bool,
    /// An apiserver is silent, and a load balancer may still lead to it.
    pub(super) has_silent_backend: bool,
}

#[derive(Debug)]
pub(super) struct Monitor {
    pub(super) endpoint: Endpoint,
    /// The endpoint's short ID in gossip.
    pub(super) tag: EndpointTag,
    pub(super) entry: Entry,
    /// When the endpoint ceased to be configured or discovered. It is still monitored while it has
    /// connections.
    pub(super) retired: Option<Moment>,
    /// The established connections of this node's proxy.
    pub(super) connections: u32,
    pub(super) pinger: Pinger,
    pub(super) readiness: Readiness,
    /// How `/readyz` failed when it last did, for messages.
    pub(super) readyz_failure: String,
    pub(super) latency: Latency,
    /// What the endpoint's certificate has shown about it; [`None`] before the first TLS handshake.
    pub(super) certificate: Option<Certificate>,
    pub(super) failure: Option<FailureStreak>,
    /// Set while the failure detector wants this endpoint's connections reset.
    pub(super) eviction: Option<Eviction>,
    /// When the detector last wanted that because the apiserver had lost etcd.
    pub(super) evicted_without_etcd: Option<Moment>,
    /// The endpoint is a load balancer whose silence may be that of an apiserver behind it.
    pub(super) is_excused: bool,
    pub(super) tracker: StateTracker,
    /// The endpoint's current rank; [`None`] if it is not eligible for new connections.
    pub(super) score: Option<Score>,
    pub(super) probes: ProbeSchedule,
    jitter: Jitter,
}

/// A run of consecutive failures of this agent's probes of an endpoint, or of its attempts to open
/// a ping connection.
#[derive(Debug)]
pub(super) struct FailureStreak {
    /// How the last connection failed.
    pub(super) outcome: ProbeOutcome,
    /// The number of failures, excluding local errors such as a lack of file descriptors.
    count: u32,
    first: Moment,
    last: Moment,
    backoff: Duration,
}

impl Monitor {
    pub(super) fn new(
        now: Moment,
        endpoint: Endpoint,
        tag: EndpointTag,
        entry: Entry,
        seed: u64,
    ) -> Monitor {
        let seed = seed ^ u64::from(tag.0);
        Monitor {
            endpoint,
            tag,
            entry,
            retired: None,
            connections: 0,
            pinger: Pinger::default(),
            readiness: Readiness::default(),
            readyz_failure: String::new(),
            latency: Latency::default(),
            certificate: None,
            failure: None,
            eviction: None,
            evicted_without_etcd: None,
            is_excused: false,
            tracker: StateTracker::new(now),
            score: None,
            probes: ProbeSchedule::new(!seed),
            jitter: Jitter::new(seed),
        }
    }

    pub(super) fn state(&self) -> HealthState {
        let history = &self.pinger.history;
        if self.failures() >= 2 || self.is_rejected() || history.unanswered() >= 3 {
            HealthState::Down
        } else if self.failures() > 0 || history.unanswered() > 0 {
            HealthState::Suspect
        } else {
            self.state_while_answering()
        }
    }

    pub(super) fn state_while_answering(&self) -> HealthState {
        if !self.is_verified() || self.readiness.state().is_none() {
            HealthState::Unverified
        } else if !self.is_ready() || self.is_expired() {
            HealthState::NotReady
        } else {
            HealthState::Ready
        }
    }

    /// The state that operators and other nodes see. An apiserver that denies access to `/readyz`
    /// gets clients, because it may only refuse anonymous requests. It is not reported as ready,
    /// because it may also be starting. An excused load balancer ranks as down, but is not reported
    /// so, because its other connections may work.
    pub(super) fn reported_state(&self) -> HealthState {
        match self.state() {
            HealthState::Ready if self.is_readiness_unknown() => HealthState::Unverified,
            HealthState::Down if self.is_excused => HealthState::Suspect,
            state => state,
        }
    }

    pub(super) fn update_excuse(&mut self, now: Moment, context: Context) {
        self.is_excused = self.entry.is_load_balancer()
            && context.has_silent_backend
            && self.pinger.accepts_dials()
            && !self.is_rejected()
            && self.tracker.unready_time(now) < LASTING_FAULT_TIME;
    }

    pub(super) fn failures(&self) -> u32 {
        self.failure.as_ref().map_or(0, |failure| failure.count)
    }

    pub(super) fn is_verified(&self) -> bool {
        matches!(
            self.certificate,
            Some(Certificate::Valid | Certificate::Expired)
        )
    }

    pub(super) fn is_expired(&self) -> bool {
        self.certificate == Some(Certificate::Expired)
    }

    fn is_rejected(&self) -> bool {
        self.certificate == Some(Certificate::Rejected)
    }

    fn is_ready(&self) -> bool {
        self.readiness
            .state()
            .is_some_and(|state| !state.is_failing())
    }

    pub(super) fn is_readiness_unknown(&self) -> bool {
        self.readiness.state() == Some(ApiserverState::ReadinessUnknown)
    }

    /// Whether this node can connect to the endpoint, and has verified its certificate. The
    /// apiserver need not be ready.
    pub(super) fn is_answering(&self) -> bool {
        self.is_verified() && self.failures() == 0 && self.state() != HealthState::Down
    }

    /// Whether the proxy may send client traffic to this endpoint. An address that the operator
    /// configured is trusted even before its certificate is verified.
    pub(super) fn is_trusted(&self) -> bool {
        self.is_verified() || self.entry.is_configured() && !self.is_rejected()
    }

    /// Whether the apiserver has just been evicted for lost etcd, so that clients had better wait
    /// for another one.
    pub(super) fn is_withheld(&self, now: Moment) -> bool {
        let is_recent = |at| now < at + WITHHOLDING_TIME;
        !self.is_ready() && self.evicted_without_etcd.is_some_and(is_recent)
    }

    /// Whether this endpoint needs attention within the current second: a ping awaits its answer,
    /// this node's own apiserver is being probed, or a failed connection will be retried soon. If
    /// no endpoint is busy, the engine sleeps until the next second, to save CPU.
    pub(super) fn is_busy(&self, context: Context) -> bool {
        let probes_own_apiserver = self.entry.is_local()
            && (self.probes.is_pending() || self.readiness.is_checking_etcd());
        let retries_soon = self.failure.is_some() && !context.has_answering_endpoint;
        self.pinger.awaited_rtt().is_some() || probes_own_apiserver || retries_soon
    }

    /// The input for the failure detector. `has_loss` means that a ping was retransmitted recently.
    pub(super) fn evidence(&self, now: Moment, has_loss: bool, is_turn: bool) -> Evidence {
        let is_load_balancer = self.entry.is_load_balancer();
        // If this node's network link is faulty, remote apiservers look bad, while pings to the
        // local one still succeed. So the local apiserver counts as proof that failover would help
        // only if its `/readyz` succeeds and no ping was retransmitted recently.
        let is_unproven = self.entry.is_local() && (self.is_readiness_unknown() || has_loss);
        Evidence {
            history: self.pinger.history,
            unacknowledged: self.pinger.unacknowledged_intervals(),
            is_load_balancer,
            // A node keeps its turn until its eviction ends.
            has_turn: is_turn || self.eviction.is_some(),
            has_loss,
            is_reference: self.state_while_answering() == HealthState::Ready
                && !is_unproven
                && self.score.is_some()
                && self.failures() == 0
                && !is_load_balancer,
            rank: self.score.map(|_| self.class(self.state_while_answering())),
            ready_time: self.readiness.ready_time(now),
            has_no_answer: self.readiness.state() == Some(ApiserverState::NoAnswer)
                && self.readiness.is_reported(),
            with_etcd: self.readiness.with_etcd(now),
            without_etcd: self.readiness.without_etcd(now),
        }
    }

    /// The endpoint's score in this state, apart from timeouts and its distance.
    fn class(&self, state: HealthState) -> Score {
        Score {
            state,
            is_readiness_unknown: state == HealthState::Ready && self.is_readiness_unknown(),
            is_silent: false,
            path: UpstreamPath::of(&self.entry.sources),
            is_slow: self.pinger.history.is_slow(),
            is_recovering: self.readiness.is_recovering(),
            locality: if self.entry.is_local() {
                Locality::Local
            } else {
                Locality::Remote
            },
            distance: Distance::Unmeasured,
        }
    }

    pub(super) fn candidate(&self) -> Candidate {
        let has_timed_out = self.failure.as_ref().is_some_and(|failure| {
            matches!(
                failure.outcome,
                ProbeOutcome::DialTimedOut | ProbeOutcome::HandshakeTimedOut
            )
        });
        Candidate {
            endpoint: self.endpoint,
            class: Score {
                is_silent: has_timed_out || self.pinger.history.unanswered() > 0,
                ..self.class(self.state())
            },
            is_answering: self.is_answering(),
            sources: self.entry.sources.clone(),
            rtt: self.latency.estimate(),
            own_rtt: self.latency.own_estimate(),
            path_rtt: self.pinger.path_rtt,
            last_score: self.score.filter(|_| self.latency.is_stable()),
        }
    }

    /// The status that this node gossips about its own apiserver; [`None`] while it is unknown.
    pub(super) fn status(&self) -> Option<ApiserverState> {
        if self.state() == HealthState::Down {
            return Some(ApiserverState::Down);
        }
        self.readiness.state()
    }

    /// Asks for a probe soon.
    pub(super) fn trigger_probe(&mut self) {
        // Do not queue a probe while a ping is overdue. Otherwise all nodes would send their queued
        // probes together when the apiserver recovers.
        if self.pinger.history.unanswered() == 0 {
            self.probes.trigger();
        }
    }

    /// Reconnects and probes at once, after the CA, the server name or the probe token has changed.
    pub(super) fn reverify(&mut self) {
        self.pinger.expire_connection();
        self.probes.restart();
        if let Some(failure) = &mut self.failure {
            failure.backoff = Duration::ZERO;
        }
    }

    /// Opens a ping connection and starts a `/readyz` probe, each if it is due.
    pub(super) fn start_checks(
        &mut self,
        now: Moment,
        context: Context,
        effects: &mut Vec<Effect>,
    ) {
        self.readiness.check_recovery(now);
        if self.pinger.is_waiting_for_process() {
            self.probes.note_overload(now);
        }
        if let Some(failure) = &self.failure {
            let mut pause = failure.backoff;
            if !context.has_answering_endpoint {
                pause = pause.min(OUTAGE_RETRY_DELAY);
            }
            // A failed probe must not delay the renewal of the ping connection until the apiserver
            // closes it. Only a renewal can show that a firewall refuses dials while pings work.
            if now < failure.last + pause && !self.pinger.has_expired_between(failure.last, now) {
                return;
            }
        }
        // If pings through a load balancer go unanswered, reconnect: the new connection may reach
        // another apiserver. `patience` is how many seconds of silence to tolerate first. It is
        // longer while all apiservers are overloaded or not ready, because another one would be no
        // better.
        let patience = if context.has_responsive_apiserver {
            1
        } else {
            OVERLOAD_INTERVALS
        };
        let has_other_backend =
            self.entry.is_load_balancer() && self.pinger.history.unanswered() > patience;
        if self.pinger.wants_connection(now, has_other_backend)
            && (self.entry.is_local() || self.probes.take_ping_token(now))
        {
            self.pinger.is_connecting = true;
            let order = PingOrder::Connect(self.request(ProbeLimits::OF_PINGS));
            effects.push(Effect::Ping(self.endpoint, order));
        }
        if self.start_probe(now, context) {
            effects.push(Effect::Probe(self.request(ProbeLimits::OF_PROBES)));
        }
    }

    fn start_probe(&mut self, now: Moment, context: Context) -> bool {
        // Do not probe while the pings already show that the endpoint fails.
        if !self.pinger.is_connected() || self.pinger.history.unanswered() > 0 {
            return false;
        }
        if self.entry.is_local() {
            return self.probes.start_own_probe(now);
        }
        if self.pinger.is_connecting {
            return false;
        }
        // The backoff after a failure has passed, so retry.
        if self.failure.is_some() && !self.probes.is_pending() {
            self.probes.advance_to(now);
        }
        self.probes.start_probe(now, self.probe_interval(context))
    }

    fn probe_interval(&self, context: Context) -> Duration {
        let is_spare = self.entry.is_load_balancer() && context.has_ready_apiserver;
        if self.readiness.state() == Some(ApiserverState::Ready)
            && (self.readiness.is_reported() || is_spare)
        {
            RARE_PROBE_INTERVAL
        } else {
            PROBE_INTERVAL
        }
    }

    fn request(&self, limits: ProbeLimits) -> ProbeRequest {
        ProbeRequest {
            endpoint: self.endpoint,
            server_name: self.entry.server_name.clone(),
            is_load_balancer: self.entry.is_load_balancer(),
            limits,
        }
    }

    pub(super) fn handle_ping_event(&mut self, now: Moment, event: PingEvent) {
        match event {
            PingEvent::Dialled { rtt } => {
                self.latency.add_sample(rtt);
                self.pinger.handle_dialled(rtt);
            }
            PingEvent::Connected {
                certificate,
                has_http2,
            } => {
                // Probe at once after a reconnect or a refusal: the apiserver may have restarted.
                let was_away = !self.pinger.is_connected()
                    || self.readiness.state() == Some(ApiserverState::Down);
                if was_away && !self.readiness.is_reported() {
                    self.probes.advance_to(now);
                }
                self.pinger
                    .handle_connected(now, has_http2, self.jitter.next());
                self.certificate = Some(certificate);
                self.failure = None;
            }
            PingEvent::ConnectFailed(outcome) => {
                // A refusal is a response, so clear the count of unanswered pings. Keep the count
                // if a ping connection is still open, because that connection may really hang.
                if outcome == ProbeOutcome::Refused && !self.pinger.is_connected() {
                    self.pinger.history.end_silence();
                }
                self.pinger.handle_connect_failed(&outcome);
                self.record_failure(now, now, outcome);
            }
            PingEvent::Answered {
                took,
                was_retransmitted,
            } => {
                if self.pinger.handle_answer(took, was_retransmitted) {
                    self.latency.add_sample(took);
                }
            }
            PingEvent::Acknowledged => self.pinger.handle_ack(),
            PingEvent::PathWorks => self.pinger.handle_path_works(self.jitter.next()),
            PingEvent::DialRefused => self.pinger.handle_refusal(self.jitter.next()),
            PingEvent::Closed => self.pinger.handle_closed(),
        }
    }

    pub(super) fn handle_probe_result(&mut self, now: Moment, probe: ProbeResult) {
        self.probes.finish_probe();
        self.pinger.handle_probe(&probe.outcome);
        let (code, certificate) = match probe.outcome.clone() {
            ProbeOutcome::Status { code, expired } if expired => (code, Certificate::Expired),
            ProbeOutcome::Status { code, .. } => (code, Certificate::Valid),
            // Do not count a handshake timeout against a remote apiserver that is overloaded. Its
            // late pings already show the overload.
            ProbeOutcome::HandshakeTimedOut
                if self.probes.is_overloaded(now) && !self.entry.is_local() =>
            {
                return;
            }
            // TLS works but `/readyz` hangs: treat the apiserver as not ready rather than down.
            ProbeOutcome::AnswerTimedOut if self.is_expired() => (503, Certificate::Expired),
            ProbeOutcome::AnswerTimedOut => (503, Certificate::Valid),
            outcome => return self.record_failure(now, probe.sent, outcome),
        };
        let state = match code {
            200 => ApiserverState::Ready,
            401 | 403 => ApiserverState::ReadinessUnknown,
            _ if probe.outcome == ProbeOutcome::AnswerTimedOut => ApiserverState::NoAnswer,
            _ if probe.has_lost_etcd() => ApiserverState::WithoutEtcd,
            429 | 500 | 503 => ApiserverState::NotReady,
            _ => return self.record_failure(now, probe.sent, probe.outcome),
        };
        self.certificate = Some(certificate);
        self.failure = None;
        if state.is_failing() {
            self.readyz_failure = match &probe.failed_check {
                Some(check) => format!("/readyz fails: {check}"),
                None => probe.outcome.to_string(),
            };
        }
        if code == 500 && !probe.has_lost_etcd() {
            self.readiness.record_other_failed_check();
        }
        self.record_readiness(now, probe.sent, state);
        // The apiserver's readiness is in doubt, and its own node does not gossip the same state.
        // Only probes can then confirm the fault or the recovery, so send the next probe sooner.
        let is_in_doubt = state != ApiserverState::Ready || self.readiness.is_recovering();
        if is_in_doubt && !self.readiness.is_reported() {
            let pause = now.since(self.readiness.since()).max(MIN_RECHECK_DELAY);
            self.probes.advance_to(now + pause);
        }
    }

    fn record_readiness(&mut self, now: Moment, sent: Moment, state: ApiserverState) {
        if self.entry.is_local() {
            self.readiness.record_own_probe(now, state);
        } else {
            self.readiness.record_probe(now, sent, state);
        }
    }

    fn record_failure(&mut self, now: Moment, sent: Moment, outcome: ProbeOutcome) {
        use ProbeOutcome::{
            Closed, DialTimedOut, HandshakeFailed, LocalError, NotTls, Refused, Unreachable,
        };
        // Refund the rate-limit token, because these failures cost the apiserver no TLS handshake.
        if matches!(
            outcome,
            Refused | DialTimedOut | Unreachable(_) | LocalError(_)
        ) {
            self.probes.refund_token();
        }
        match outcome {
            // The apiserver may be restarting. Record its readiness as `Down`. Otherwise its old
            // `Ready` would apply again as soon as its port reopens, while it is still starting.
            Refused | HandshakeFailed(_) | Closed => {
                self.record_readiness(now, sent, ApiserverState::Down);
            }
            // Do not reject a configured endpoint for answering without TLS: it may be a load
            // balancer that briefly serves a plaintext error page.
            NotTls if self.entry.is_configured() => {}
            NotTls | ProbeOutcome::Untrusted(_) | ProbeOutcome::WrongName(_) => {
                self.certificate = Some(Certificate::Rejected);
            }
            _ => {}
        }

        let first = self.failure.as_ref().map_or(now, |failure| failure.first);
        let longest = (now.since(first) / 2).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        self.failure = Some(FailureStreak {
            count: self
                .failures()
                .saturating_add(u32::from(!matches!(outcome, LocalError(_)))),
            outcome,
            first,
            last: now,
            backoff: longest.mul_f64(1.0 - self.jitter.next() / 2.0),
        });
    }
}
