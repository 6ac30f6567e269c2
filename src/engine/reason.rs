//! Why an endpoint has its health state, and why it is removed.
//!
//! The engine stores and passes these values. Only [`explain`](super::explain) turns them into
//! sentences. A `String` in them is the error text of the kernel or the TLS library, which the
//! engine never reads.

use super::outcome::{ProbeOutcome, UpstreamEvent};

/// The main evidence for the health state of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HealthReason {
    NotProbed,
    Probe(ProbeOutcome),
    Traffic(UpstreamEvent),
    /// The certificate of a discovered endpoint could be neither verified nor rejected.
    Unverifiable(String),
    /// The endpoint is `down`, and has answered the first of the two probes that end this state.
    Recovering,
    /// The endpoint answers that it is ready, but has not done so for long enough since it failed.
    Damped,
    KeptProbeTimedOut,
    /// Two consecutive TLS handshakes took longer than the first-byte timeout.
    SlowHandshake,
    /// Other nodes find the endpoint suspect or down.
    FailingElsewhere,
    /// The endpoint's own node claims that its apiserver is down.
    ClaimedDown,
    /// The endpoint's own node claims that its apiserver is not ready.
    ClaimedNotReady,
    RejectedByNewCa(String),
    UnverifiedByNewCa,
}

/// Why an endpoint is removed. `src/engine/rules/termination.rs` decides when.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemovalReason {
    /// The configuration no longer names the endpoint.
    Unconfigured,
    /// The endpoint's node names other addresses now.
    Moved,
    NodeRemoved,
    /// No record names the endpoint, and it has failed for
    /// [`UNNAMED_ENDPOINT_TIMEOUT`](super::policy::UNNAMED_ENDPOINT_TIMEOUT).
    Abandoned,
    CacheExpired,
    /// No record names the endpoint, and an endpoint that a record names is ready.
    Superseded,
    /// A new endpoint takes its place in a full table.
    Evicted,
    /// The endpoint is outside the allowed networks.
    Disallowed,
    OwnListener,
}
