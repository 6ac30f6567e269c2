//! Puts the engine's state into words, for the log, `/status` and `prismesh explain`. No decision
//! depends on this file.

use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use super::event::{HealthState, ProbeOutcome, ResetReason, UnverifiedReason, UpstreamEvent};
use super::known_endpoint::{Dropped, KnownEndpoint, Latency, Life, Readiness};
use super::policy::SLOW_START;
use super::selection::{Distance, FailureMode, Locality, Path, Score, rank};
use super::{Endpoint, Engine, HealthReason, Moment, RemovalReason, Source};

const LOSES_PACKETS: &str = "the path to it loses packets";
const LOST_ETCD: &str = "its check of etcd fails";
const UNLISTED: &str = "a last resort: the Service `kubernetes` does not list it";

/// An endpoint as `/status` and `prismesh explain` show it.
#[derive(Clone, Debug, PartialEq)]
pub struct Explanation {
    pub endpoint: Endpoint,
    pub state: HealthState,
    /// The main evidence for the state.
    pub reason: String,
    /// Whether the kernel has no route to the endpoint or forbids connections. That changes the
    /// state only while other endpoints can be reached.
    pub unreachable: bool,
    pub sources: Vec<Source>,
    /// The estimated round trip.
    pub rtt: Option<Duration>,
    /// The round trip from this node's own samples.
    pub own_rtt: Option<Duration>,
    /// The median round trip that peers report.
    pub peer_rtt: Option<Duration>,
    /// Connections of all nodes; [`None`] if gossip is off.
    pub cluster_connections: Option<u32>,
    /// This node's own connections.
    pub connections: u32,
    /// Whether the endpoint may receive new connections.
    pub eligible: bool,
    /// Whether the endpoint is in the best group of the routing.
    pub best: bool,
    /// Whether an administrator has drained the endpoint's node, whether this node obeys or not.
    pub drained: bool,
    /// Whether the last probe was answered with 401 or 403.
    pub readiness_unknown: bool,
    /// The reasons for the state and the rank, in one sentence each.
    pub reasons: Vec<String>,
}

#[cfg(test)]
impl Explanation {
    /// An eligible endpoint without measurements or connections.
    pub(crate) fn example(endpoint: Endpoint, source: Source, state: HealthState) -> Explanation {
        Explanation {
            endpoint,
            state,
            reason: "the reason".to_owned(),
            unreachable: false,
            sources: vec![source],
            rtt: None,
            own_rtt: None,
            peer_rtt: None,
            cluster_connections: None,
            connections: 0,
            eligible: true,
            best: false,
            drained: false,
            readiness_unknown: false,
            reasons: Vec::new(),
        }
    }
}

impl Engine {
    /// All known endpoints: first the eligible ones by rank, then the others. Ages are relative to
    /// `now`, because the last event may have been long ago.
    pub fn explain(&self, now: Moment) -> Vec<Explanation> {
        let (routing, scores) = rank(&self.candidates());
        let ranked = routing
            .upstreams
            .iter()
            .map(|upstream| &self.endpoints[&upstream.endpoint]);
        let others = self.endpoints.values().filter(|known| !known.is_eligible());
        let explain = |(position, known): (usize, &KnownEndpoint)| {
            let score = scores.get(position);
            Explanation {
                endpoint: known.endpoint,
                state: known.health.state(),
                reason: match known.health.state() {
                    HealthState::NotReady if known.sickness.has_lost_etcd() => LOST_ETCD.into(),
                    _ if known.is_standby && known.health.is_answering() => UNLISTED.into(),
                    _ => known.reason().to_string(),
                },
                unreachable: known.unreachable_since().is_some(),
                sources: known.sources(),
                rtt: known.latency.estimate(),
                own_rtt: known.latency.own_estimate(),
                peer_rtt: known.latency.peer_reported(),
                cluster_connections: self
                    .cluster_connections
                    .as_ref()
                    .map(|_| self.known_connections(known)),
                connections: known.connections,
                eligible: score.is_some(),
                best: score.is_some() && score == scores.first(),
                drained: self.is_drained(known),
                readiness_unknown: known.health.is_readiness_unknown(),
                reasons: score
                    .map(Score::to_string)
                    .into_iter()
                    .chain(self.is_drained(known).then(|| {
                        if self.obeys_drain(known) {
                            "drained by an administrator: its HTTP/2 connections are moved"
                                .to_owned()
                        } else {
                            "drained by an administrator, but in use: no other apiserver is ready"
                                .to_owned()
                        }
                    }))
                    .chain(self.is_unlisted(known).then(|| UNLISTED.to_owned()))
                    .chain(evidence(known, now.max(self.now)))
                    .collect(),
            }
        };
        ranked.chain(others).enumerate().map(explain).collect()
    }
}

fn evidence(known: &KnownEndpoint, now: Moment) -> Vec<String> {
    let ago = |then: Moment| format!("{} ago", duration(now.since(then).as_secs_f64()));
    let health = &known.health;
    let exclusion = match (health.rejection(), known.life) {
        (Some(reason), _) => Some(format!("receives no connections: {reason}")),
        (None, Life::Terminating { .. }) => None,
        _ if known.is_standby => {
            Some("receives no connections while a listed or configured endpoint is ready".into())
        }
        _ => (!known.is_eligible()).then(|| "receives no connections until it is verified".into()),
    };
    let removal = match (known.life, known.removal_reason(now)) {
        (Life::Terminating { reason, .. }, _) => Some(format!(
            "receives no new connections, and is removed when its last one ends: {reason}"
        )),
        (_, Some(reason)) => Some(format!("kept only as the last verified endpoint: {reason}")),
        _ => (known.dropped == Some(Dropped::Moved)).then(|| {
            format!(
                "kept until it fails or a current address is ready: {}",
                RemovalReason::Moved
            )
        }),
    };
    let slow_start = known
        .slow_start_began
        .filter(|began| now.since(*began) < SLOW_START && health.state() == HealthState::Ready);
    let hold = (known.sickness.fault).and_then(|fault| fault.remaining_hold(now));
    let sentences = [
        Some(health.reason().to_string()),
        known
            .dial_error
            .as_ref()
            .map(|_| known.reason().to_string()),
        health
            .last_answer()
            .map(|answer| format!("last probe answered {}", ago(answer))),
        health.failing_since().map(|since| {
            format!(
                "{} consecutive failed probes, the first {}",
                health.failures(),
                ago(since)
            )
        }),
        known
            .unsupported_algorithm
            .clone()
            .map(|name| UnverifiedReason::Algorithm(name).to_string()),
        known.sickness.since().map(|since| {
            let symptom = match known.sickness.symptom() {
                _ if known.sickness.has_lost_etcd() => LOST_ETCD,
                Some(ResetReason::PacketLoss) => LOSES_PACKETS,
                _ => "its TLS handshakes are slow or time out",
            };
            format!("{symptom}, first seen {}", ago(since))
        }),
        hold.map(|wait| {
            format!(
                "no connection is reset yet: another apiserver fell sick before; the expected wait is {}",
                duration(wait.as_secs_f64())
            )
        }),
        exclusion,
        slow_start.map(|began| {
            format!(
                "slow start began {}: its share of new connections grows",
                ago(began)
            )
        }),
        removal,
        Some(known.latency.to_string()),
        known
            .schedule
            .last_sent()
            .map(|sent| format!("last probe sent {}", ago(sent))),
        known.schedule.is_idle().then(|| {
            format!(
                "next probe in {}",
                duration(known.next_probe().since(now).as_secs_f64())
            )
        }),
    ];
    sentences.into_iter().flatten().collect()
}

impl Display for HealthReason {
    fn fmt(&self, f: &mut Formatter) -> fmt::Result {
        use HealthReason::{Probe, Traffic};
        f.write_str(match self {
            Probe(ProbeOutcome::Unreachable(error))
            | Traffic(UpstreamEvent::Unreachable(error)) => {
                return write!(f, "this node cannot reach it: {error}");
            }
            Probe(ProbeOutcome::LocalError(error)) | Traffic(UpstreamEvent::LocalError(error)) => {
                return write!(
                    f,
                    "this node could not try to connect: {error} (no evidence against the endpoint)"
                );
            }
            Probe(
                outcome @ (ProbeOutcome::Status { code, .. }
                | ProbeOutcome::Unverified { code, .. }),
            ) => match (Readiness::of(*code), outcome) {
                (None, _) => return write!(f, "answered {code} to /readyz"),
                (_, ProbeOutcome::Unverified { .. }) => {
                    "answers, but its certificate cannot be verified"
                }
                (_, ProbeOutcome::Status { expired: true, .. }) => {
                    "answers with a certificate outside its validity period"
                }
                (Some(Readiness::Ready), _) => "passes its health check",
                (Some(Readiness::Unknown), _) => {
                    "serves; readiness unknown: it denies access to /readyz"
                }
                (Some(Readiness::NotReady), _) => "answers that it is not ready",
            },
            Probe(ProbeOutcome::AnswerTimedOut) => {
                "completes the TLS handshake, but /readyz times out"
            }
            Probe(ProbeOutcome::NotHttp) => "its answer is not HTTP",
            Probe(ProbeOutcome::Refused) => "refused or closed the connection",
            Probe(ProbeOutcome::DialTimedOut) => "the dial timed out",
            Probe(ProbeOutcome::HandshakeTimedOut { hung: false }) => {
                "connects, but the path loses the TLS handshake"
            }
            Probe(ProbeOutcome::HandshakeTimedOut { .. }) => {
                "connects, but does not answer the TLS handshake"
            }
            Probe(ProbeOutcome::NotTls) => "it does not speak TLS",
            Probe(ProbeOutcome::Stale) => "closed the connection before its answer",
            Probe(ProbeOutcome::Untrusted(error)) => {
                return write!(f, "its certificate is rejected: {error}");
            }
            Probe(ProbeOutcome::WrongName(error)) => {
                return write!(
                    f,
                    "its certificate does not cover the expected name: {error}"
                );
            }
            Traffic(UpstreamEvent::Connected(_) | UpstreamEvent::Answered { .. }) => {
                "answers clients"
            }
            Traffic(UpstreamEvent::Refused) => "a connection was refused",
            Traffic(UpstreamEvent::Overtaken { .. }) => "later dials connected before earlier ones",
            Traffic(UpstreamEvent::DialTimedOut { .. }) => "a dial timed out",
            Traffic(UpstreamEvent::NoFirstByte { .. }) => {
                "connected, but sent no first byte in time"
            }
            Traffic(UpstreamEvent::ClosedEarly { .. }) => {
                "closed a connection before its first byte"
            }
            Traffic(UpstreamEvent::NotTls) => {
                "answered a ClientHello with something other than TLS"
            }
            Traffic(UpstreamEvent::FellSilent(_)) => {
                "an established connection is not acknowledged"
            }
            Traffic(UpstreamEvent::DialLost) => LOSES_PACKETS,
            Traffic(UpstreamEvent::ClientWaits) => "a client waits for an answer",
            Traffic(UpstreamEvent::Unanswered) => "a client gets no answer",
            Traffic(UpstreamEvent::TakesOverflow) => {
                "takes the clients beyond the connection limit"
            }
            Self::NotProbed => "not probed yet",
            Self::Unverifiable(reason) => return reason.fmt(f),
            Self::Recovering => "answers again, to be confirmed by a second probe",
            Self::Damped => "answers again, and is ready if it continues to for a few seconds",
            Self::KeptProbeTimedOut => "a probe on a kept connection timed out",
            Self::SlowHandshake => {
                "its TLS handshake takes longer than a client waits for its first byte"
            }
            Self::FailingElsewhere => "other nodes report that it fails",
            Self::ClaimedDown => "its own node reports that it is down or unresponsive",
            Self::ClaimedNotReady => "its own node reports that it is not ready",
            Self::RejectedByNewCa(error) => {
                return write!(f, "the new CA rejects its certificate: {error}");
            }
            Self::UnverifiedByNewCa => "its certificate was not verified with the new CA",
        })
    }
}

impl Display for UnverifiedReason {
    fn fmt(&self, f: &mut Formatter) -> fmt::Result {
        f.write_str("its certificate cannot be verified: ")?;
        match self {
            Self::Algorithm(name) => write!(f, "this build does not support {name}"),
            Self::Ca(error) => f.write_str(error),
        }
    }
}

impl Display for RemovalReason {
    fn fmt(&self, f: &mut Formatter) -> fmt::Result {
        f.write_str(match self {
            Self::Unconfigured => "the configuration no longer names it, nor does a record",
            Self::Moved => "its node now names other addresses",
            Self::NodeRemoved => "its node was removed from the cluster, or is gone",
            Self::Abandoned => "no record names it, and it does not answer",
            Self::CacheExpired => "only the cache names it, and it was not verified for a day",
            Self::Superseded => "no record names it, and an endpoint that a record names is ready",
            Self::Evicted => "replaced by another endpoint, because too many are known",
            Self::Disallowed => "it is outside the allowed networks",
            Self::OwnListener => "it is this agent's own listener",
        })
    }
}

impl Display for Score {
    fn fmt(&self, f: &mut Formatter) -> fmt::Result {
        let failure_mode = match self.failure_mode {
            FailureMode::Responds if self.is_readiness_unknown => ", readiness unknown",
            FailureMode::Responds => "",
            FailureMode::Refuses => ", refuses connections",
            FailureMode::Silent => ", silent",
        };
        let path = match (self.locality, self.path) {
            (Locality::Local, _) => "on this machine",
            (_, Path::Direct) => "direct",
            (_, Path::LoadBalancer) => "through the load balancer",
        };
        let distance = match self.distance {
            Distance::Near => "in the latency band of the nearest",
            Distance::Far(_) => "farther than the latency band of the nearest",
            Distance::Unmeasured => "at an unknown distance",
        };
        write!(f, "{path}, {distance}{failure_mode}")
    }
}

impl Display for Latency {
    fn fmt(&self, f: &mut Formatter) -> fmt::Result {
        let ms = |time: Duration| milliseconds(time.as_secs_f64() * 1e3);
        match (self.own_estimate().map(ms), self.prior().map(ms)) {
            (None, None) => write!(f, "round trip not measured yet"),
            (None, Some(prior)) => write!(f, "round trip {prior}, as other nodes report"),
            (Some(own), None) => write!(f, "round trip {own} from own samples"),
            (Some(own), Some(prior)) => {
                write!(
                    f,
                    "round trip {own} from {} own samples; other nodes report {prior}",
                    self.samples()
                )
            }
        }
    }
}

pub(crate) fn milliseconds(time: f64) -> String {
    format!("{time:.*} ms", if time < 10.0 { 2 } else { 0 })
}

/// A duration in its largest suitable unit.
pub(crate) fn duration(seconds: f64) -> String {
    const UNITS: [(f64, f64, &str); 3] = [
        (120.0, 1.0, "s"),
        (7_200.0, 60.0, "min"),
        (172_800.0, 3_600.0, "h"),
    ];
    match UNITS.iter().find(|(limit, ..)| seconds < *limit) {
        Some((_, length, unit)) => format!("{:.0} {unit}", seconds / length),
        None => format!("{:.0} d", seconds / 86_400.0),
    }
}
