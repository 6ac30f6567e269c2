//! Suspicions: evidence from traffic or other nodes against an endpoint that answers this node's probes.
//!
//! Only newer evidence of the same kind refutes a suspicion. A probe on a kept connection, for example, does not show that new
//! connections work, and a small ClientHello does not show that a large one arrives.

use crate::engine::selection::FailureMode;
use crate::engine::time::Moment;

/// The kind of evidence behind a suspicion. It decides what can refute the suspicion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// Other nodes report that the endpoint fails. Any answered probe refutes this.
    OtherNodes,
    /// A dial failed, or the peer of an established connection fell silent. A probe on a fresh connection refutes this.
    Connection,
    /// A ClientHello of this size in bytes was not answered. An answer to one of about the same size refutes this.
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

/// A probe that was answered, as far as it decides what the answer refutes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AnsweredProbe {
    pub(crate) sent: Moment,
    /// Size of its ClientHello; 0 on a kept connection.
    pub(crate) hello_bytes: u32,
    /// Its TLS handshake took longer than the first-byte timeout of a client's connection.
    pub(crate) slow_handshake: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Suspicion {
    pub(super) raised_at: Moment,
    pub(super) reason: String,
    pub(super) evidence: Evidence,
    pub(super) failure_mode: FailureMode,
}

impl Suspicion {
    /// Adds evidence. The suspicion keeps its age, unless the new evidence is harder to refute.
    pub(super) fn add(&mut self, other: Suspicion) {
        let failure_mode = self.failure_mode.max(other.failure_mode);
        if other.evidence.strength() > self.evidence.strength() {
            *self = other;
        }
        self.failure_mode = failure_mode;
    }

    /// Whether an answered probe refutes it: one that was sent later and could have failed in the same way.
    pub(super) fn is_refuted_by(&self, probe: AnsweredProbe) -> bool {
        let fresh = probe.hello_bytes > 0;
        self.raised_at <= probe.sent
            && match self.evidence {
                Evidence::OtherNodes => true,
                Evidence::Connection => fresh,
                Evidence::ClientHello(_) => fresh && !probe.slow_handshake && self.is_refuted_by_hello(probe.hello_bytes),
            }
    }

    /// Whether an answer to a ClientHello of this size refutes it. Sizes vary with the length of the server name, so one that is an
    /// eighth smaller counts as the same size.
    pub(super) fn is_refuted_by_hello(&self, hello_bytes: u32) -> bool {
        matches!(self.evidence, Evidence::ClientHello(bytes) if hello_bytes.saturating_add(hello_bytes / 8) >= bytes)
    }
}
