//! Checks one endpoint with *pings* (HTTP/2 PING frames on a long-lived connection) and *probes*
//! (requests for `/readyz`), and makes its [`Assessment`].
//!
//! Private recorders keep the results. [`StrainRecord`] serves the rule for overload, and [`Pinger`],
//! [`Dials`] and [`Readiness`] together give the health state:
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

use std::sync::Arc;
use std::time::Duration;

use super::assessment::{Assessment, RoundTrips};
use super::decision::Decision;
use super::dials::Dials;
use super::endpoint::{Endpoint, EndpointTag};
use super::endpoint_set::Entry;
use super::event::{
    ApiserverState, Certificate, Cpu, Effect, HealthState, Hold, Notice, PingEvent, PingOrder,
    ProbeLimits, ProbeOutcome, ProbeRequest, ProbeResult, ResetOrder,
};
use super::eviction::Eviction;
use super::history::History;
use super::jitter::Jitter;
use super::latency::Latency;
use super::ping_history::Interval;
use super::pinger::{HANG_INTERVALS, Pinger, Step};
use super::policy::LASTING_FAULT_TIME;
use super::probe_schedule::{MIN_RECHECK_DELAY, ProbeSchedule};
use super::readiness::Readiness;
use super::score::Score;
use super::state_tracker::StateTracker;
use super::strain::StrainRecord;
use super::time::Moment;

/// The normal time between two probes of an endpoint's `/readyz`, for example while no gossip
/// arrives from the apiserver's node.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// The probe interval for a ready apiserver whose own node also gossips that it is ready. Gossip
/// would announce a change, so these probes only verify that new connections work. It also applies
/// to a ready load balancer while an apiserver is ready.
const RARE_PROBE_INTERVAL: Duration = Duration::from_mins(3);
/// After an eviction for lost etcd, the apiserver gets no new connections for this long, unless it
/// recovers. It is idle, so it would answer its former clients first if the better one paused.
const WITHHOLDING_TIME: Duration = Duration::from_secs(5);
/// A load balancer is assumed to stop using an unreachable apiserver within this many seconds.
/// Until then, unanswered pings through the load balancer may be blamed on that apiserver instead
/// of on the load balancer.
const LOAD_BALANCER_CHECK_INTERVALS: u32 = 60;

/// Facts about all endpoints together, which a `Monitor` needs because it tracks only one.
#[derive(Clone, Copy)]
pub(super) struct Context {
    pub(super) has_answering_endpoint: bool,
    pub(super) has_ready_apiserver: bool,
    /// At least one apiserver is ready, and has not just stalled.
    pub(super) has_responsive_apiserver: bool,
    /// An apiserver is silent, and a load balancer may still lead to it.
    pub(super) has_silent_backend: bool,
}

#[derive(Debug)]
pub(super) struct Monitor {
    pub(super) endpoint: Endpoint,
    /// The endpoint's short ID in gossip.
    pub(super) tag: EndpointTag,
    pub(super) entry: Arc<Entry>,
    /// When the endpoint ceased to be configured or discovered. It is still monitored while it has
    /// connections.
    pub(super) retired: Option<Moment>,
    /// The established connections of this node's proxy.
    pub(super) connections: u32,
    pinger: Pinger,
    dials: Dials,
    readiness: Readiness,
    strain: StrainRecord,
    /// The apiserver is slow, and its clients have nowhere better to go.
    pub(super) has_stranded_clients: bool,
    /// What held back the last eviction.
    held_by: Option<Hold>,
    /// How `/readyz` failed when it last did, for messages.
    readyz_failure: String,
    pub(super) latency: Latency,
    /// What the endpoint's certificate has shown about it; [`None`] before the first TLS handshake.
    certificate: Option<Certificate>,
    /// Set while the failure detector wants this endpoint's connections reset.
    eviction: Option<Eviction>,
    /// When they were last reset because the apiserver had lost etcd.
    evicted_without_etcd: Option<Moment>,
    /// The endpoint is a load balancer whose silence may be that of an apiserver behind it.
    may_ping_silent_backend: bool,
    /// That also keeps the endpoint from being reported as down.
    is_excused: bool,
    pub(super) tracker: StateTracker,
    /// The endpoint's current rank; [`None`] if it is not eligible for new connections.
    pub(super) score: Option<Score>,
    pub(super) probes: ProbeSchedule,
    jitter: Jitter,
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
            entry: Arc::new(entry),
            retired: None,
            connections: 0,
            pinger: Pinger::default(),
            dials: Dials::default(),
            readiness: Readiness::default(),
            strain: StrainRecord::default(),
            has_stranded_clients: false,
            held_by: None,
            readyz_failure: String::new(),
            latency: Latency::default(),
            certificate: None,
            eviction: None,
            evicted_without_etcd: None,
            may_ping_silent_backend: false,
            is_excused: false,
            tracker: StateTracker::new(now),
            score: None,
            probes: ProbeSchedule::new(!seed),
            jitter: Jitter::new(seed),
        }
    }

    pub(super) fn assess(&self, now: Moment) -> Assessment {
        let is_recent = |at| now < at + WITHHOLDING_TIME;
        Assessment {
            endpoint: self.endpoint,
            entry: self.entry.clone(),
            is_retired: self.retired.is_some(),
            connections: self.connections,
            state: self.state(),
            state_while_answering: self.state_while_answering(),
            unready_time: self.tracker.unready_time(now),
            is_admissible: self.is_verified() || self.entry.is_configured() && !self.is_rejected(),
            is_answering: self.is_answering(),
            pings: self.pinger.history(),
            unacknowledged: self.pinger.unacknowledged_intervals(),
            may_ping_silent_backend: self.may_ping_silent_backend,
            round_trips: RoundTrips {
                estimate: self.latency.estimate(),
                own: self.latency.own_estimate(),
                path: self.pinger.path_rtt(),
                is_stable: self.latency.is_stable(),
            },
            dials: self.dials.counts(),
            has_failed_connection: self.dials.failures() > 0,
            has_timed_out: matches!(
                self.dials.last_failure(),
                Some(ProbeOutcome::DialTimedOut | ProbeOutcome::HandshakeTimedOut)
            ),
            readiness: self.readiness.state(),
            is_reported: self.readiness.is_reported(),
            is_recovering: self.readiness.is_recovering(),
            ready_time: self.readiness.ready_time(now),
            with_etcd: self.readiness.with_etcd(now),
            without_etcd: self.readiness.without_etcd(now),
            strain: self.strain.assess(now),
            score: self.score,
            is_withheld: !self.is_ready() && self.evicted_without_etcd.is_some_and(is_recent),
        }
    }

    pub(super) fn state(&self) -> HealthState {
        let (failures, unanswered) = (self.dials.failures(), self.pinger.history().unanswered());
        if failures >= 2 || self.is_rejected() || unanswered >= 3 {
            HealthState::Down
        } else if failures > 0 || unanswered > 0 {
            HealthState::Suspect
        } else {
            self.state_while_answering()
        }
    }

    fn state_while_answering(&self) -> HealthState {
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

    /// Pings through a load balancer all reach the same apiserver. So if some apiserver does not answer
    /// direct pings either, that may be the only fault, as long as the load balancer sends TCP ACKs.
    pub(super) fn update_excuse(&mut self, now: Moment, context: Context) {
        self.may_ping_silent_backend = self.entry.is_load_balancer()
            && context.has_silent_backend
            && !self.pinger.history().is_unreachable();
        // The state also covers new connections, and an operator must hear of a fault that lasts.
        self.is_excused = self.may_ping_silent_backend
            && self.dials.was_last_accepted()
            && !self.is_rejected()
            && self.tracker.unready_time(now) < LASTING_FAULT_TIME;
    }

    /// `own_cpu` has the figures of this node's own apiserver.
    pub(super) fn update_strain(&mut self, now: Moment, own_cpu: Option<Cpu>) {
        let cpu = match self.retired {
            Some(_) => None,
            None if self.entry.is_local() => own_cpu,
            None => self.entry.cpu,
        };
        self.strain.update(now, cpu, self.pinger.history());
    }

    /// Whether this is a silent apiserver to which a load balancer may still lead.
    pub(super) fn may_silence_load_balancer(&self) -> bool {
        let (pings, dials) = (self.pinger.history(), self.dials.counts());
        !self.entry.is_load_balancer()
            && (pings.unanswered() > 0 || dials.unanswered() > 0)
            && pings.unreachable().max(dials.unanswered()) < LOAD_BALANCER_CHECK_INTERVALS
    }

    /// Whether the ping connection has ended, and the endpoint has refused dials since.
    pub(super) fn is_port_closed(&self) -> bool {
        !self.pinger.is_connected() && self.dials.counts().has_refusal()
    }

    pub(super) fn is_excused(&self) -> bool {
        self.is_excused
    }

    pub(super) fn certificate(&self) -> Option<&Certificate> {
        self.certificate.as_ref()
    }

    pub(super) fn lacks_http2(&self) -> bool {
        self.pinger.lacks_http2()
    }

    /// How the last probe or ping connection has failed, for messages; [`None`] if it has not.
    pub(super) fn last_failure(&self) -> Option<&ProbeOutcome> {
        self.dials.last_failure()
    }

    /// How `/readyz` failed when it last did, for messages.
    pub(super) fn readyz_failure(&self) -> &str {
        &self.readyz_failure
    }

    pub(super) fn is_verified(&self) -> bool {
        matches!(
            self.certificate,
            Some(Certificate::Valid | Certificate::Expired)
        )
    }

    fn is_expired(&self) -> bool {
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

    fn is_readiness_unknown(&self) -> bool {
        self.readiness.state() == Some(ApiserverState::ReadinessUnknown)
    }

    /// Whether this node can connect to the endpoint, and has verified its certificate. The
    /// apiserver need not be ready.
    pub(super) fn is_answering(&self) -> bool {
        self.is_verified() && self.dials.failures() == 0 && self.state() != HealthState::Down
    }

    /// Whether this endpoint needs attention within the current second: a ping awaits its answer,
    /// this node's own apiserver is being probed, or a failed connection will be retried soon. If
    /// no endpoint is busy, the engine sleeps until the next second, to save CPU.
    pub(super) fn is_busy(&self, context: Context) -> bool {
        let probes_own_apiserver = self.entry.is_local()
            && (self.probes.is_pending() || self.readiness.is_checking_etcd());
        let retries_soon = self.last_failure().is_some() && !context.has_answering_endpoint;
        self.pinger.awaited_rtt().is_some() || probes_own_apiserver || retries_soon
    }

    /// The status that this node gossips about its own apiserver; [`None`] while it is unknown.
    pub(super) fn status(&self) -> Option<ApiserverState> {
        if self.state() == HealthState::Down {
            return Some(ApiserverState::Down);
        }
        self.readiness.state()
    }

    pub(super) fn history(&self) -> History {
        History {
            pings: self.pinger.history(),
            dials: self.dials.counts(),
        }
    }

    pub(super) fn inherit(&mut self, history: History) {
        self.pinger.inherit(history.pings);
        self.dials
            .inherit(history.dials, history.pings.is_unmeasured());
    }

    /// Takes over what the configuration and discovery now say about the endpoint.
    pub(super) fn set_entry(&mut self, now: Moment, entry: Entry) {
        if self.entry.server_name != entry.server_name {
            self.reverify();
        }
        if !entry.is_local() {
            self.readiness.set_status(now, entry.status);
            if !entry.reason.is_empty() {
                self.readyz_failure.clone_from(&entry.reason);
            }
        }
        self.entry = Arc::new(entry);
        self.retired = None;
    }

    /// Notes that no source names the endpoint any more.
    pub(super) fn retire(&mut self, now: Moment) {
        self.retired.get_or_insert(now);
        self.readiness.set_status(now, None);
    }

    /// Tells the proxy to reset connections: at once when the decision changes, and then every second
    /// while the failure lasts. Call this before [`Monitor::remember`].
    pub(super) fn order_resets(
        &mut self,
        decision: &Decision<'_>,
        has_closed_interval: bool,
        effects: &mut Vec<Effect>,
    ) {
        let (endpoint, connections) = (self.endpoint, self.connections);
        if let Some(reason) = decision.stay()
            && self.strain.needs_explanation()
        {
            effects.push(Effect::Notice(Notice::ClientsStay {
                endpoint,
                reason,
                connections,
            }));
        }
        let Some(eviction) = decision.wanted else {
            return;
        };
        let held_by = decision.held_by;
        if self.eviction.is_none() || held_by != self.held_by {
            let reason = eviction.reason;
            effects.push(Effect::Notice(Notice::EvictionBegan {
                endpoint,
                reason,
                connections,
                held_by,
            }));
        }
        if held_by.is_none() && (has_closed_interval || self.eviction != Some(eviction)) {
            effects.push(Effect::Reset(endpoint, ResetOrder::Evict(eviction)));
        }
    }

    /// The last step of a pass. `score` is the endpoint's new rank.
    pub(super) fn remember(
        &mut self,
        now: Moment,
        decision: &Decision<'_>,
        score: Option<Score>,
        has_closed_interval: bool,
    ) {
        self.score = score;
        self.eviction = decision.wanted;
        self.held_by = decision.held_by;
        self.has_stranded_clients = decision.stay().is_some();
        // A fit or a turn from a pause would let all nodes leave together at its end.
        if decision.load.fits && decision.held_by.is_none() {
            self.strain.note_fit();
        }
        if let Some(share) = decision.load.turns
            && has_closed_interval
            && decision.held_by.is_none()
        {
            self.strain.advance_turns(share, self.jitter.next());
        }
        if decision.leaves_as_slow() {
            self.strain.note_left_as_slow(now);
        }
        if decision.is_avoided {
            self.strain.avoid(now);
        }
        if decision.leaves_without_etcd() {
            self.evicted_without_etcd = Some(now);
        }
    }

    /// The network's round trip, if a ping is outstanding.
    pub(super) fn awaited_rtt(&self) -> Option<Duration> {
        self.pinger.awaited_rtt()
    }

    /// Orders the pings and test connections that are due at this wake-up of the ping timer.
    pub(super) fn step(&mut self, step: Step, effects: &mut Vec<Effect>) {
        let mut orders = self.pinger.step(step, self.entry.is_load_balancer());
        if self.pinger.needs_stand_in(step) && self.dials.start_test() {
            orders.push(PingOrder::Dial);
        }
        effects.extend(
            orders
                .into_iter()
                .map(|order| Effect::Ping(self.endpoint, order)),
        );
    }

    /// Ends the interval of pings, and returns its outcome for [`Monitor::record_interval`].
    pub(super) fn close_interval(&mut self) -> Option<Interval> {
        self.pinger.close_interval()
    }

    /// `is_offline` means that this node has reached no remote endpoint in the interval.
    pub(super) fn record_interval(&mut self, interval: Option<Interval>, is_offline: bool) {
        self.pinger
            .record(interval, is_offline && !self.entry.is_local());
    }

    /// Called when a test connection to any endpoint has succeeded.
    pub(super) fn handle_end_of_gap(&mut self) {
        self.pinger.handle_end_of_gap();
    }

    /// Asks for a probe soon.
    pub(super) fn trigger_probe(&mut self) {
        // Do not queue a probe while a ping is overdue. Otherwise all nodes would send their queued
        // probes together when the apiserver recovers.
        if self.pinger.history().unanswered() == 0 {
            self.probes.trigger();
        }
    }

    /// Reconnects and probes at once, after the CA, the server name or the probe token has changed.
    pub(super) fn reverify(&mut self) {
        self.pinger.expire_connection();
        self.probes.restart();
        self.dials.end_backoff();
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
            self.probes.note_stall(now);
        }
        // A failed probe must not delay the renewal of the ping connection until the apiserver
        // closes it. Only a renewal can show that a firewall refuses dials while pings work.
        if let Some(since) = self
            .dials
            .backs_off_since(now, !context.has_answering_endpoint)
            && !self.pinger.has_expired_between(since, now)
        {
            return;
        }
        // If pings through a load balancer go unanswered, reconnect: the new connection may reach
        // another apiserver. `patience` is how many seconds of silence to tolerate first. It is
        // longer while all apiservers stall or are not ready, because another one would be no
        // better.
        let patience = if context.has_responsive_apiserver {
            1
        } else {
            HANG_INTERVALS
        };
        let has_other_backend =
            self.entry.is_load_balancer() && self.pinger.history().unanswered() > patience;
        if self.pinger.wants_connection(now, has_other_backend)
            && (self.entry.is_local() || self.probes.take_ping_token(now))
        {
            self.pinger.start_connecting();
            let order = PingOrder::Connect(self.request(ProbeLimits::OF_PINGS));
            effects.push(Effect::Ping(self.endpoint, order));
        }
        if self.start_probe(now, context) {
            effects.push(Effect::Probe(self.request(self.probe_limits())));
        }
    }

    fn probe_limits(&self) -> ProbeLimits {
        // After a failed connection, only a new one can show the recovery.
        let accepts = self.last_failure().is_none() && self.dials.was_last_accepted();
        if self.entry.is_local() && accepts {
            ProbeLimits::OF_OWN_PROBES
        } else {
            ProbeLimits::OF_PROBES
        }
    }

    fn start_probe(&mut self, now: Moment, context: Context) -> bool {
        // Do not probe while the pings already show that the endpoint fails.
        if !self.pinger.is_connected() || self.pinger.history().unanswered() > 0 {
            return false;
        }
        if self.entry.is_local() {
            return self.probes.start_own_probe(now);
        }
        if self.pinger.is_connecting() {
            return false;
        }
        // The backoff after a failure has passed, so retry.
        if self.last_failure().is_some() && !self.probes.is_pending() {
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
                self.dials.record_accepted();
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
                self.dials.record_answered_ping();
                self.dials.record_success();
            }
            PingEvent::ConnectFailed(outcome) => {
                let was_refused = outcome == ProbeOutcome::Refused;
                // With an outstanding ClientHello, the endpoint has accepted the dial, and then closed.
                if was_refused && self.pinger.awaited_rtt().is_none() {
                    self.dials.record_refused();
                } else if has_no_dial(&outcome) {
                    self.dials.record_unanswered(self.pinger.can_ping());
                }
                self.pinger.handle_connect_failed(was_refused);
                self.record_failure(now, now, outcome);
            }
            PingEvent::Answered {
                took,
                was_retransmitted,
            } => {
                self.dials.record_answered_ping();
                if was_retransmitted {
                    self.strain.note_retransmission(now);
                }
                if self.pinger.handle_answer(took, was_retransmitted) {
                    self.latency.add_sample(took);
                }
            }
            PingEvent::Acknowledged => self.pinger.handle_ack(),
            PingEvent::PathWorks => {
                self.pinger.handle_path_works(self.jitter.next());
                self.dials.record_accepted();
            }
            PingEvent::DialRefused => {
                self.pinger.handle_refusal(self.jitter.next());
                self.dials.record_refused();
            }
            PingEvent::Closed => self.pinger.handle_closed(),
        }
    }

    pub(super) fn handle_probe_result(&mut self, now: Moment, probe: ProbeResult) {
        self.probes.finish_probe();
        // While the ping connection is open, this may be the only dial for a minute.
        if has_no_dial(&probe.outcome) {
            self.dials.record_unanswered(self.pinger.can_ping());
        } else if matches!(probe.outcome, ProbeOutcome::Status { .. }) && self.pinger.is_connected()
        {
            self.dials.record_accepted();
        }
        let (code, certificate) = match probe.outcome.clone() {
            ProbeOutcome::Status { code, expired } if expired => (code, Certificate::Expired),
            ProbeOutcome::Status { code, .. } => (code, Certificate::Valid),
            // Do not count a handshake timeout against a remote apiserver that stalls. Its late
            // pings already show that.
            ProbeOutcome::HandshakeTimedOut
                if self.probes.has_stalled(now) && !self.entry.is_local() =>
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
        self.dials.record_success();
        if state.is_failing() {
            self.readyz_failure = match &probe.failed_check {
                Some(check) => format!("/readyz fails: {check}"),
                None => probe.outcome.to_string(),
            };
        }
        if code == 500 && !probe.has_lost_etcd() {
            self.readiness.record_other_failed_check(probe.sent);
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
        self.dials.record_failure(now, outcome, self.jitter.next());
    }
}

/// Whether the TCP handshake of a new connection has got no answer.
fn has_no_dial(outcome: &ProbeOutcome) -> bool {
    matches!(
        outcome,
        ProbeOutcome::DialTimedOut | ProbeOutcome::Unreachable(_)
    )
}
