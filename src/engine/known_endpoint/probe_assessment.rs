//! What the outcome of a probe says about its endpoint.

use crate::engine::event::ProbeOutcome;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProbeAssessment {
    /// An apiserver of this cluster answered. If the endpoint is configured, its certificate need
    /// not be verified.
    Answered(Answer),
    Failed(Failure),
    /// A kept connection was not answered. Only a fresh connection can distinguish a late answer
    /// from a process that hangs.
    Inconclusive,
    /// The outcome says nothing about the endpoint.
    NoEvidence,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Answer {
    pub(crate) readiness: Readiness,
    /// The validity period of the certificate has ended or not begun. The endpoint is then
    /// `not-ready` and not rejected, because this node's clock may be wrong.
    pub(crate) expired: bool,
    /// The certificate could be neither verified nor rejected.
    pub(crate) unverified: bool,
}

/// The answer of an apiserver to `GET /readyz`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Readiness {
    Ready,
    /// The apiserver serves, but does not allow this node to read its readiness.
    Unknown,
    NotReady,
}

impl Readiness {
    /// [`None`] for an HTTP status that no apiserver gives.
    pub(crate) fn of(code: u16) -> Option<Readiness> {
        match code {
            200 => Some(Self::Ready),
            401 | 403 => Some(Self::Unknown),
            429 | 500 | 503 => Some(Self::NotReady),
            _ => None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The endpoint refuses connections, or answers what no apiserver answers.
    Refused,
    /// The dial or the TLS handshake timed out.
    Silent,
    /// The endpoint's kernel acked the ClientHello, and the process did not answer it.
    Hung,
    /// A discovered endpoint answered, and its certificate could be neither verified nor rejected.
    Unverifiable,
    /// The endpoint is not an apiserver of this cluster.
    Rejected,
}

impl ProbeAssessment {
    /// `fresh`: the probe used a new connection.
    pub(crate) fn of(
        outcome: &ProbeOutcome,
        needs_verification: bool,
        fresh: bool,
    ) -> ProbeAssessment {
        use ProbeAssessment::{Answered, Failed};
        let answered = |readiness: Option<Readiness>, expired, unverified| {
            readiness.map_or(Failed(Failure::Refused), |readiness| {
                Answered(Answer {
                    readiness,
                    expired,
                    unverified,
                })
            })
        };
        match *outcome {
            ProbeOutcome::Status { code, expired } => answered(Readiness::of(code), expired, false),
            ProbeOutcome::Unverified { .. } if needs_verification => Failed(Failure::Unverifiable),
            ProbeOutcome::Unverified { code, .. } => answered(Readiness::of(code), false, true),
            // The TLS handshake succeeded: the process works, but something that it depends on may
            // not.
            ProbeOutcome::AnswerTimedOut if fresh => {
                answered(Some(Readiness::NotReady), false, false)
            }
            ProbeOutcome::AnswerTimedOut => Self::Inconclusive,
            ProbeOutcome::HandshakeTimedOut { hung: true } => Failed(Failure::Hung),
            ProbeOutcome::HandshakeTimedOut { .. } | ProbeOutcome::DialTimedOut => {
                Failed(Failure::Silent)
            }
            ProbeOutcome::Untrusted(_) | ProbeOutcome::WrongName(_) => Failed(Failure::Rejected),
            // A configured endpoint is not rejected for this: it may be a load balancer with a
            // temporary fault.
            ProbeOutcome::NotTls if needs_verification => Failed(Failure::Rejected),
            // The server may have closed a kept connection because it was idle.
            ProbeOutcome::Stale if !fresh => Self::NoEvidence,
            ProbeOutcome::LocalError(_) => Self::NoEvidence,
            // The caller decides whether `Unreachable` counts, because that depends on the other
            // endpoints.
            ProbeOutcome::NotTls
            | ProbeOutcome::NotHttp
            | ProbeOutcome::Refused
            | ProbeOutcome::Stale
            | ProbeOutcome::Unreachable(_) => Failed(Failure::Refused),
        }
    }
}
