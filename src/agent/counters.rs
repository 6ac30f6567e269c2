//! What the driver counts for the metrics.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::engine::event::{ProbeOutcome, UnverifiedReason};
use crate::engine::{Endpoint, Explanation};
use crate::support::metrics::Histogram;
use crate::support::mutex::Mutex;

/// Upper bounds of the buckets for the duration of dials, in seconds.
const DIAL_DURATIONS: [f64; 14] = [
    0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];

/// All values of [`probe_outcome`].
const PROBE_OUTCOMES: [&str; 18] = [
    "ready",
    "readiness_unknown",
    "draining",
    "other_status",
    "unsupported_algorithm",
    "unverified",
    "not_http",
    "refused",
    "dial_timed_out",
    "hung",
    "handshake_timed_out",
    "answer_timed_out",
    "not_tls",
    "untrusted",
    "wrong_name",
    "stale",
    "unreachable",
    "local_error",
];

/// Counts since the agent's start.
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) engine_events: AtomicU64,
    pub(super) probe_panics: AtomicU64,
    upstreams: Mutex<BTreeMap<Endpoint, UpstreamCounters>>,
}

/// The counts of one endpoint.
#[derive(Clone, Debug)]
pub(super) struct UpstreamCounters {
    /// Finished probes by outcome, also the outcomes that did not occur.
    pub(super) probes: BTreeMap<&'static str, u64>,
    /// The durations of the dials that connected, in seconds.
    pub(super) dial_durations: Histogram,
}

impl Default for UpstreamCounters {
    fn default() -> UpstreamCounters {
        let probes = PROBE_OUTCOMES.map(|outcome| (outcome, 0)).into();
        UpstreamCounters {
            probes,
            dial_durations: Histogram::new(&DIAL_DURATIONS),
        }
    }
}

impl Counters {
    pub(super) fn count_probe(&self, endpoint: Endpoint, outcome: &ProbeOutcome) {
        *self
            .upstreams
            .lock()
            .entry(endpoint)
            .or_default()
            .probes
            .entry(probe_outcome(outcome))
            .or_default() += 1;
    }

    /// Counts a panic of a probe and logs the 1st, 2nd, 4th, 8th and so on.
    pub(super) fn count_probe_panic(&self, endpoint: Endpoint, reason: &str) {
        let panics = self.probe_panics.fetch_add(1, Ordering::Relaxed) + 1;
        if panics.is_power_of_two() {
            tracing::error!(%endpoint, reason, panics, "a probe panicked; its result is ignored");
        }
    }

    /// Counts a dial of a client's connection that connected.
    pub(super) fn count_dial(&self, endpoint: Endpoint, duration: Duration) {
        self.upstreams
            .lock()
            .entry(endpoint)
            .or_default()
            .dial_durations
            .observe(duration.as_secs_f64());
    }

    /// Drops the counts of all endpoints except the `known` ones.
    pub(super) fn retain(&self, known: &[Explanation]) {
        self.upstreams
            .lock()
            .retain(|endpoint, _| known.iter().any(|known| known.endpoint == *endpoint));
    }

    pub(super) fn forget(&self, endpoint: Endpoint) {
        self.upstreams.lock().remove(&endpoint);
    }

    pub(super) fn upstream(&self, endpoint: Endpoint) -> UpstreamCounters {
        self.upstreams
            .lock()
            .get(&endpoint)
            .cloned()
            .unwrap_or_default()
    }
}

/// The value of the label `outcome`.
fn probe_outcome(outcome: &ProbeOutcome) -> &'static str {
    match outcome {
        ProbeOutcome::Status { code: 200, .. } => "ready",
        ProbeOutcome::Status {
            code: 401 | 403, ..
        } => "readiness_unknown",
        ProbeOutcome::Status {
            code: 429 | 500 | 503,
            ..
        } => "draining",
        ProbeOutcome::Status { .. } => "other_status",
        ProbeOutcome::Unverified {
            reason: UnverifiedReason::Algorithm(_),
            ..
        } => "unsupported_algorithm",
        ProbeOutcome::Unverified {
            reason: UnverifiedReason::Ca(_),
            ..
        } => "unverified",
        ProbeOutcome::NotHttp => "not_http",
        ProbeOutcome::Refused => "refused",
        ProbeOutcome::DialTimedOut => "dial_timed_out",
        ProbeOutcome::HandshakeTimedOut { hung: true } => "hung",
        ProbeOutcome::HandshakeTimedOut { hung: false } => "handshake_timed_out",
        ProbeOutcome::AnswerTimedOut => "answer_timed_out",
        ProbeOutcome::NotTls => "not_tls",
        ProbeOutcome::Untrusted(_) => "untrusted",
        ProbeOutcome::WrongName(_) => "wrong_name",
        ProbeOutcome::Stale => "stale",
        ProbeOutcome::Unreachable(_) => "unreachable",
        ProbeOutcome::LocalError(_) => "local_error",
    }
}
