//! Puts the engine's state into words, for the log and `/status`. No decision depends on this file.

use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::endpoint::{Endpoint, Source};
use super::endpoint_set::Tier;
use super::event::{
    ApiserverState, Certificate, Cpu, HealthState, LeftOut, ProbeOutcome, RebalanceCause,
    ResetReason, StayReason,
};
use super::monitor::Monitor;
use super::score::{Distance, Locality, Score, UpstreamPath};
use super::time::Moment;

/// An endpoint as `/status` shows it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Explanation {
    pub endpoint: Endpoint,
    pub state: HealthState,
    /// The main evidence for the state, or why the endpoint gets no new connections.
    pub reason: String,
    pub sources: Vec<Source>,
    /// The estimated round trip, for the metrics.
    #[serde(skip)]
    pub rtt: Option<Duration>,
    /// The round trip from this node's own samples.
    pub rtt_ms: Option<f64>,
    /// The shortest round trip via a control-plane node: this node's own to that node, plus the one
    /// that the node reports to the endpoint.
    pub rtt_via_peer_ms: Option<f64>,
    /// The number of connections from this node to the endpoint.
    pub connections: u32,
    /// Those of them that use HTTP/2, which a failover resets at once. The proxy counts these.
    #[serde(default)]
    pub http2_connections: u32,
    /// The connections that failovers have reset since the agent started. The proxy counts these too.
    #[serde(default)]
    pub evictions: u64,
    /// Whether the endpoint may receive new connections.
    pub eligible: bool,
    /// Whether the endpoint is among the top-ranked ones, which new connections try first.
    pub preferred: bool,
    /// Whether the last probe was answered with 401 or 403.
    pub readiness_unknown: bool,
    /// Whether the endpoint has declined HTTP/2, so that it cannot be pinged.
    pub lacks_http2: bool,
    /// Whether the endpoint gets clients only while others fail: it is `unsigned`, or the Service
    /// `kubernetes` lists other apiservers, and not this one.
    pub last_resort: bool,
    /// Whether the address has joined the Service's list later, and no control-plane node has
    /// announced it.
    pub unsigned: bool,
    /// Seconds in the current state.
    pub state_s: u64,
    /// Seconds since the endpoint was last usable for a second; 0 while it is.
    pub unready_s: u64,
    /// [`None`] if this node gets no figures of the apiserver's CPU.
    pub cpu: Option<Cores>,
    /// Whether the apiserver is slow, and its clients have nowhere better to go.
    pub clients_stay: bool,
    /// Whether many recent pings were late or lost.
    #[serde(skip)]
    pub is_slow: bool,
    /// The same for all addresses of one apiserver.
    #[serde(skip)]
    pub apiserver: Option<Endpoint>,
}

/// An apiserver's [`Cpu`], in cores.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Cores {
    pub used: f64,
    pub load: f64,
    pub spare: f64,
}

impl From<Cpu> for Cores {
    fn from(cpu: Cpu) -> Cores {
        let [used, load, spare] = [cpu.used, cpu.load, cpu.spare].map(|part| f64::from(part) / 1e3);
        Cores { used, load, spare }
    }
}

#[cfg(test)]
impl Explanation {
    /// An eligible endpoint without measurements or connections.
    pub(crate) fn example(endpoint: Endpoint, source: Source, state: HealthState) -> Explanation {
        Explanation {
            endpoint,
            state,
            reason: "the reason".to_owned(),
            sources: vec![source],
            rtt: None,
            rtt_ms: None,
            rtt_via_peer_ms: None,
            connections: 0,
            http2_connections: 0,
            evictions: 0,
            eligible: true,
            preferred: false,
            readiness_unknown: false,
            lacks_http2: false,
            last_resort: false,
            unsigned: false,
            state_s: 0,
            unready_s: 0,
            cpu: Some(Cores::from(Cpu::default())),
            clients_stay: false,
            is_slow: false,
            apiserver: None,
        }
    }
}

impl Explanation {
    /// Whether the endpoint is ready, as far as this node is allowed to know.
    pub(crate) fn is_usable(&self) -> bool {
        self.state == HealthState::Ready
            || self.state == HealthState::Unverified && self.readiness_unknown
    }

    /// Describes the endpoint that `monitor` tracks. `preferred` is the score of the preferred
    /// endpoints.
    pub(super) fn of(monitor: &Monitor, preferred: Option<Score>, now: Moment) -> Explanation {
        let assessment = monitor.assess(now);
        let exclusion = if !monitor.is_answering() || monitor.score.is_some() {
            None
        } else if monitor.retired.is_some() {
            Some("gets no new connections: no source names it any more")
        } else {
            match monitor.entry.tier {
                Tier::Regular => None,
                Tier::Unlisted => Some("a last resort: the Service `kubernetes` does not list it"),
                Tier::Unsigned => Some("a last resort: no control-plane node has signed it"),
            }
        };
        // An apiserver that fails `/readyz` soon leaves the Service. Name the cause first.
        let reason = match (exclusion, monitor.reported_state()) {
            (None, HealthState::Ready) if assessment.pings.is_slow() => {
                "answers, but many recent pings were late or lost".to_owned()
            }
            (None, _) => health(monitor, now),
            (Some(exclusion), HealthState::Ready) => exclusion.to_owned(),
            (Some(exclusion), _) => format!("{}; {exclusion}", health(monitor, now)),
        };
        let milliseconds = |time: Duration| time.as_secs_f64() * 1e3;
        Explanation {
            endpoint: monitor.endpoint,
            state: monitor.reported_state(),
            reason,
            sources: monitor.entry.sources.clone(),
            rtt: monitor.latency.estimate(),
            rtt_ms: monitor.latency.own_estimate().map(milliseconds),
            rtt_via_peer_ms: monitor.latency.via_peer.map(milliseconds),
            connections: monitor.connections,
            http2_connections: 0,
            evictions: 0,
            eligible: monitor.score.is_some(),
            preferred: monitor.score.is_some() && monitor.score == preferred,
            readiness_unknown: assessment.is_readiness_unknown(),
            lacks_http2: monitor.lacks_http2(),
            last_resort: monitor.entry.is_last_resort(),
            unsigned: monitor.entry.tier == Tier::Unsigned,
            state_s: now.since(monitor.tracker.since()).as_secs(),
            unready_s: monitor.tracker.unready_time(now).as_secs(),
            cpu: assessment.strain.cpu.map(Cores::from),
            clients_stay: monitor.has_stranded_clients,
            is_slow: assessment.pings.is_slow(),
            apiserver: Some(assessment.apiserver()),
        }
    }
}

/// The main evidence for the health state of an endpoint.
pub(super) fn health(monitor: &Monitor, now: Moment) -> String {
    let (assessment, state) = (monitor.assess(now), monitor.reported_state());
    if monitor.is_excused() && state == HealthState::Suspect {
        return "gives no answer, but may lead to an apiserver that is silent too".to_owned();
    }
    if assessment.pings.is_unreachable() {
        return "acknowledges neither pings nor dials".to_owned();
    }
    if assessment.pings.unanswered() > 0 {
        return "does not answer pings".to_owned();
    }
    if let Some(outcome) = monitor.last_failure() {
        return outcome.to_string();
    }
    if state == HealthState::Ready && assessment.is_recovering {
        return "passes its health check again, after a recent failure".to_owned();
    }
    let is_reported = assessment.is_reported && !monitor.entry.is_local();
    match (monitor.certificate(), assessment.readiness) {
        (Some(Certificate::Expired), _) => "answers with a certificate outside its validity period",
        (None, _) | (_, None) => "not probed yet",
        (_, Some(ApiserverState::Ready)) => "passes its health check",
        (_, Some(ApiserverState::ReadinessUnknown)) => {
            "serves; readiness unknown: it denies access to /readyz"
        }
        (_, Some(ApiserverState::WithoutEtcd)) => "its check of etcd fails",
        (_, Some(ApiserverState::NoAnswer)) => "answers pings, but /readyz gives no answer",
        (_, Some(ApiserverState::NotReady)) if is_reported => {
            return format!("{} (seen by its own node)", monitor.entry.reason);
        }
        (_, Some(ApiserverState::NotReady)) => monitor.readyz_failure(),
        (_, Some(ApiserverState::Down)) if is_reported => "does not answer its own node",
        (_, Some(ApiserverState::Down)) => {
            "accepts connections again, and has not been probed since"
        }
    }
    .to_owned()
}

impl Display for ProbeOutcome {
    fn fmt(&self, f: &mut Formatter) -> fmt::Result {
        match self {
            Self::Status { code, .. } => {
                write!(f, "answered {code} to /readyz")
            }
            Self::AnswerTimedOut => {
                f.write_str("completes the TLS handshake, but /readyz times out")
            }
            Self::NotHttp => f.write_str("its answer is not HTTP"),
            Self::Refused => f.write_str("refused or closed the connection"),
            Self::HandshakeFailed(error) => write!(f, "the TLS handshake failed: {error}"),
            Self::Closed => f.write_str("closed the connection after the TLS handshake"),
            Self::DialTimedOut => f.write_str("the dial timed out"),
            Self::HandshakeTimedOut => {
                f.write_str("connects, but does not answer the TLS handshake")
            }
            Self::NotTls => f.write_str("it does not speak TLS"),
            Self::Untrusted(error) => write!(f, "its certificate is rejected: {error}"),
            Self::WrongName(error) => {
                write!(
                    f,
                    "its certificate does not cover the expected name: {error}"
                )
            }
            Self::Unreachable(error) => write!(f, "this node cannot reach it: {error}"),
            Self::LocalError(error) => write!(
                f,
                "this node could not try to connect: {error} (no evidence against the endpoint)"
            ),
        }
    }
}

impl Display for ResetReason {
    fn fmt(&self, f: &mut Formatter) -> fmt::Result {
        f.write_str(match self {
            Self::Dead => "the endpoint answers no pings or no dials, and another apiserver does",
            Self::WithoutEtcd => "the apiserver's check of etcd fails, and another's passes",
            Self::Degraded => "pings are often late or /readyz gives no answer, and another apiserver answers in time",
            Self::CutOff => "the endpoint has not acknowledged a ping for 7 s",
            Self::ClosedPort => "the apiserver has refused dials for 12 s, and another answers in time",
            Self::Rebalanced => "the client can reconnect to a preferred apiserver",
        })
    }
}

impl Display for StayReason {
    fn fmt(&self, f: &mut Formatter) -> fmt::Result {
        f.write_str(match self {
            Self::NoTarget => "no other apiserver is ready and on time",
            Self::MovedTwice => "this node has left slow apiservers twice in five minutes",
            Self::NoRoom => "the other apiservers have too little CPU headroom",
            Self::NoFigures => "this node gets no CPU metrics of the other apiservers",
        })
    }
}

impl Display for RebalanceCause {
    fn fmt(&self, f: &mut Formatter) -> fmt::Result {
        match self {
            Self::LoadBalancer => {
                f.write_str("it used the load balancer, and an apiserver is ready")
            }
            Self::LastResort => f.write_str("its apiserver is a last resort"),
            Self::Excluded => f.write_str("its endpoint is excluded"),
            Self::NotPreferred => f.write_str("its apiserver is not preferred"),
            Self::WasUnavailable(other) => {
                write!(
                    f,
                    "{other} is preferred too, and was unavailable when the connection was opened"
                )
            }
        }
    }
}

impl Display for LeftOut {
    fn fmt(&self, f: &mut Formatter) -> fmt::Result {
        f.write_str(match self {
            Self::OwnListener => "it is this agent's own listener",
            Self::NotAllowed => "its address or port is outside allow-cidrs",
            Self::TooMany => "too many endpoints are known",
        })
    }
}

impl Display for Score {
    fn fmt(&self, f: &mut Formatter) -> fmt::Result {
        let readiness = if self.is_readiness_unknown {
            ", readiness unknown"
        } else {
            ""
        };
        let path = match (self.locality, self.path) {
            (Locality::Local, _) => "on this machine",
            (_, UpstreamPath::Direct) => "direct",
            (_, UpstreamPath::LoadBalancer) => "through the load balancer",
        };
        let distance = match self.distance {
            Distance::Near => "in the latency band of the nearest",
            Distance::Far(_) => "farther than the latency band of the nearest",
            Distance::Unmeasured => "at an unknown distance",
        };
        write!(f, "{path}, {distance}{readiness}")
    }
}
