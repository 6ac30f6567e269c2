//! What the outcome of a probe says about its endpoint.

use super::reachability::unreachable_reason;
use crate::engine::event::ProbeOutcome;
use crate::engine::selection::FailureMode;

/// The answer of an endpoint to a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Answer {
    pub(crate) readiness: Readiness,
    /// The validity period of its certificate has ended or not begun.
    pub(crate) expired: bool,
    /// Its certificate could be neither verified nor rejected.
    pub(crate) unverified: bool,
}

/// The answer of an apiserver to `GET /readyz`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Readiness {
    /// 200.
    Ready,
    /// 401 or 403: the apiserver serves, but does not allow this node to read its readiness.
    Unknown,
    /// 429, 500 or 503.
    NotReady,
    /// The TLS handshake succeeded and the answer timed out: the process works, but something that it depends on may not.
    TimedOut,
}

impl Answer {
    pub(crate) fn is_draining(&self) -> bool {
        matches!(self.readiness, Readiness::NotReady | Readiness::TimedOut)
    }

    pub(crate) fn reason(&self) -> &'static str {
        match self.readiness {
            _ if self.unverified => "answers, but its certificate cannot be verified",
            _ if self.expired => "answers with a certificate outside its validity period",
            Readiness::NotReady => "answers that it is not ready",
            Readiness::TimedOut => "completes the TLS handshake, but /readyz times out",
            Readiness::Unknown => "serves; readiness unknown: it denies access to /readyz",
            Readiness::Ready => "answers that it is ready",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProbeAssessment {
    /// An apiserver of this cluster answered. If the endpoint is configured, its certificate need not be verified.
    Answered(Answer),
    /// The endpoint failed to answer.
    Failed(Failure),
    /// A discovered endpoint answered, and its certificate could be neither verified nor rejected.
    Unverifiable(String),
    /// The endpoint is not an apiserver of this cluster.
    Rejected(String),
    /// A kept connection was not answered. Only a fresh one can distinguish a late answer from a process that hangs.
    Inconclusive,
    /// The outcome says nothing about the endpoint.
    NoEvidence,
}

/// A failed probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) reason: String,
    pub(crate) failure_mode: FailureMode,
    /// The kernel acknowledged the ClientHello, and the process did not answer it.
    pub(crate) hung: bool,
}

impl Failure {
    fn new(reason: &str, failure_mode: FailureMode) -> Failure {
        Failure { reason: reason.to_owned(), failure_mode, hung: false }
    }

    /// The endpoint refuses connections, or answers what no apiserver answers.
    pub(crate) fn refusal(reason: &str) -> Failure {
        Failure::new(reason, FailureMode::Refuses)
    }
}

impl ProbeAssessment {
    /// Assesses an outcome as the table in `docs/ARCHITECTURE.md` says. `discovered`: only gossip or the cache names the endpoint. Then
    /// one that does not speak TLS is rejected; a configured one may be a load balancer with a temporary fault. `fresh`: the probe
    /// used a new connection. If that is closed before the answer, the probe has failed; a kept one may have been idle for too long.
    pub(crate) fn of(outcome: &ProbeOutcome, discovered: bool, fresh: bool) -> ProbeAssessment {
        let failed = |reason: &str, failure_mode| ProbeAssessment::Failed(Failure::new(reason, failure_mode));
        let refused = |reason: &str| ProbeAssessment::Failed(Failure::refusal(reason));
        let answered = |readiness, expired| ProbeAssessment::Answered(Answer { readiness, expired, unverified: false });
        match outcome {
            ProbeOutcome::Status { code, expired } => match code {
                200 => answered(Readiness::Ready, *expired),
                401 | 403 => answered(Readiness::Unknown, *expired),
                429 | 500 | 503 => answered(Readiness::NotReady, *expired),
                _ => refused(&format!("answered {code} to /readyz")),
            },
            ProbeOutcome::Unverified { reason, .. } if discovered => ProbeAssessment::Unverifiable(reason.explain()),
            ProbeOutcome::Unverified { code, .. } => {
                match ProbeAssessment::of(&ProbeOutcome::Status { code: *code, expired: false }, discovered, fresh) {
                    ProbeAssessment::Answered(answer) => ProbeAssessment::Answered(Answer { unverified: true, ..answer }),
                    other => other,
                }
            }
            ProbeOutcome::AnswerTimedOut if fresh => answered(Readiness::TimedOut, false),
            ProbeOutcome::AnswerTimedOut => ProbeAssessment::Inconclusive,
            ProbeOutcome::NotHttp => refused("its answer is not HTTP"),
            ProbeOutcome::Refused => refused("refused or closed the connection"),
            ProbeOutcome::DialTimedOut => failed("the dial timed out", FailureMode::Silent),
            ProbeOutcome::HandshakeTimedOut { hung: false } => {
                failed("connects, but the path loses the TLS handshake", FailureMode::Silent)
            }
            ProbeOutcome::HandshakeTimedOut { hung: true } => ProbeAssessment::Failed(Failure {
                hung: true,
                ..Failure::new("connects, but does not answer the TLS handshake", FailureMode::Silent)
            }),
            ProbeOutcome::NotTls if discovered => ProbeAssessment::Rejected("it does not speak TLS".into()),
            ProbeOutcome::NotTls => refused("it does not speak TLS"),
            ProbeOutcome::Untrusted(error) => {
                ProbeAssessment::Rejected(format!("its certificate is not signed by the cluster's CA: {error}"))
            }
            ProbeOutcome::WrongName(error) => {
                ProbeAssessment::Rejected(format!("its certificate does not cover the expected name: {error}"))
            }
            ProbeOutcome::Stale if fresh => refused("closed the connection before its answer"),
            // The caller decides whether this counts: it depends on the other endpoints.
            ProbeOutcome::Unreachable(error) => refused(&unreachable_reason(error)),
            ProbeOutcome::Stale | ProbeOutcome::LocalError(_) => ProbeAssessment::NoEvidence,
        }
    }
}
