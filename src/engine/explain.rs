//! Puts the engine's state into words, for the log and `/status`. No decision depends on this file.

use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use super::event::{HealthState, ProbeOutcome, UpstreamEvent};
use super::known_endpoint::{KnownEndpoint, Life, Readiness};
use super::selection::{Distance, FailureMode, Locality, Path, Score, rank};
use super::{Endpoint, Engine, HealthReason, RemovalReason, Source};

const LOSES_PACKETS: &str = "the path to it loses packets";
const LOST_ETCD: &str = "its check of etcd fails";
const UNLISTED: &str = "a last resort: the Service `kubernetes` does not list it";

/// An endpoint as `/status` shows it.
#[derive(Clone, Debug, PartialEq)]
pub struct Explanation {
    pub endpoint: Endpoint,
    pub state: HealthState,
    /// The main evidence for the state, or why the endpoint gets no new connections.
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
    /// This node's own connections.
    pub connections: u32,
    /// Whether the endpoint may receive new connections.
    pub eligible: bool,
    /// Whether the endpoint is in the best group of the routing.
    pub best: bool,
    /// Whether the last probe was answered with 401 or 403.
    pub readiness_unknown: bool,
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
            connections: 0,
            eligible: true,
            best: false,
            readiness_unknown: false,
        }
    }
}

impl Engine {
    /// All known endpoints: first the eligible ones by rank, then the others.
    pub fn explain(&self) -> Vec<Explanation> {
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
                reason: reason(known),
                unreachable: known.unreachable_since().is_some(),
                sources: known.sources(),
                rtt: known.latency.estimate(),
                own_rtt: known.latency.own_estimate(),
                peer_rtt: known.latency.peer_reported(),
                connections: known.connections,
                eligible: score.is_some(),
                best: score.is_some() && score == scores.first(),
                readiness_unknown: known.health.is_readiness_unknown(),
            }
        };
        ranked.chain(others).enumerate().map(explain).collect()
    }
}

fn reason(known: &KnownEndpoint) -> String {
    let is_answering = known.health.is_answering();
    match (known.health.state(), known.life) {
        (HealthState::NotReady, _) if known.sickness.has_lost_etcd() => LOST_ETCD.into(),
        _ if known.is_standby && is_answering => UNLISTED.into(),
        (_, Life::Terminating { reason, .. }) if is_answering => {
            format!("gets no new connections: {reason}")
        }
        _ => known.reason().to_string(),
    }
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
            Self::Unverifiable(reason) => {
                return write!(f, "its certificate cannot be verified: {reason}");
            }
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

impl Display for RemovalReason {
    fn fmt(&self, f: &mut Formatter) -> fmt::Result {
        f.write_str(match self {
            Self::Unconfigured => "the configuration no longer names it, nor does a record",
            Self::Moved => "its node now names other addresses",
            Self::NodeRemoved => "its node is gone",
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
