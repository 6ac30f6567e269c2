//! Suspicions: evidence from traffic or other nodes against an endpoint that answers this node's
//! probes.
//!
//! Only newer evidence of the same kind refutes a suspicion. A probe on a kept connection, for
//! example, does not show that new connections work, and a small ClientHello does not show that a
//! large one arrives.

use crate::engine::event::{ProbeResult, UpstreamEvent};
use crate::engine::selection::FailureMode;
use crate::engine::{HealthReason, Moment};

/// The kind of evidence behind a suspicion. It decides what can refute the suspicion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Evidence {
    /// Other nodes find that the endpoint fails. Any answered probe refutes this.
    OtherNodes,
    /// A dial failed, or an established connection fell silent. A probe on a fresh connection
    /// refutes this.
    Connection,
    /// A ClientHello of this size in bytes was not answered. An answer to a ClientHello of about
    /// the same size refutes this.
    ClientHello(u32),
}

impl Evidence {
    /// Evidence that is harder to refute replaces weaker evidence.
    fn strength(self) -> u32 {
        match self {
            Evidence::OtherNodes => 0,
            Evidence::Connection => 1,
            Evidence::ClientHello(bytes) => bytes.saturating_add(1),
        }
    }
}

#[derive(Debug)]
pub(super) struct Suspicion {
    pub(super) raised_at: Moment,
    pub(super) reason: HealthReason,
    pub(super) evidence: Evidence,
    /// The worst failure mode of all evidence so far.
    pub(super) failure_mode: FailureMode,
}

impl Suspicion {
    pub(super) fn new(raised_at: Moment, reason: HealthReason) -> Suspicion {
        use FailureMode::{Refuses, Responds, Silent};
        use HealthReason::Traffic;
        let (failure_mode, evidence) = match reason {
            HealthReason::FailingElsewhere => (Responds, Evidence::OtherNodes),
            HealthReason::SlowHandshake => (Responds, Evidence::Connection),
            Traffic(UpstreamEvent::NoFirstByte { hello_bytes, .. }) => {
                (Silent, Evidence::ClientHello(hello_bytes))
            }
            Traffic(UpstreamEvent::ClosedEarly { hello_bytes }) => {
                (Refuses, Evidence::ClientHello(hello_bytes))
            }
            Traffic(
                UpstreamEvent::Refused | UpstreamEvent::NotTls | UpstreamEvent::Unreachable(_),
            ) => (Refuses, Evidence::Connection),
            // All other evidence is a timeout: of a dial, a probe or an established connection.
            _ => (Silent, Evidence::Connection),
        };
        Suspicion {
            raised_at,
            reason,
            evidence,
            failure_mode,
        }
    }

    /// Adds evidence. The suspicion keeps its age, unless the new evidence is harder to refute.
    pub(super) fn add(&mut self, other: Suspicion) {
        let failure_mode = self.failure_mode.max(other.failure_mode);
        if other.evidence.strength() > self.evidence.strength() {
            *self = other;
        }
        self.failure_mode = failure_mode;
    }

    /// Whether this answered probe was sent after the suspicion arose, and could have failed in the
    /// same way. `is_slow`: its TLS handshake took longer than the first-byte timeout.
    pub(super) fn is_refuted_by(&self, probe: &ProbeResult, is_slow: bool) -> bool {
        self.raised_at <= probe.sent
            && match self.evidence {
                Evidence::OtherNodes => true,
                Evidence::Connection => probe.fresh,
                Evidence::ClientHello(_) => {
                    probe.fresh && !is_slow && self.is_refuted_by_hello(probe.hello_bytes)
                }
            }
    }

    /// Whether an answer to a ClientHello of this size refutes the suspicion. Sizes vary with the
    /// length of the server name, so a ClientHello that is an eighth smaller counts as the same
    /// size.
    pub(super) fn is_refuted_by_hello(&self, hello_bytes: u32) -> bool {
        matches!(self.evidence, Evidence::ClientHello(bytes) if hello_bytes.saturating_add(hello_bytes / 8) >= bytes)
    }
}
