//! What the driver counts for the metrics.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::engine::event::{PingEvent, ProbeOutcome};
use crate::engine::{Endpoint, Explanation};
use crate::support::mutex::Mutex;

/// All values of [`probe_outcome`].
const PROBE_OUTCOMES: [&str; 15] = [
    "ready",
    "readiness_unknown",
    "not_ready",
    "other_status",
    "unverified",
    "not_http",
    "refused",
    "dial_timed_out",
    "handshake_timed_out",
    "answer_timed_out",
    "not_tls",
    "untrusted",
    "wrong_name",
    "unreachable",
    "local_error",
];

/// Counts since the agent's start.
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) probe_panics: AtomicU64,
    /// Finished probes by endpoint and outcome.
    probes: Mutex<BTreeMap<Endpoint, BTreeMap<&'static str, u64>>>,
}

impl Counters {
    pub(super) fn count_probe(&self, endpoint: Endpoint, outcome: &ProbeOutcome) {
        *self
            .probes
            .lock()
            .entry(endpoint)
            .or_default()
            .entry(probe_outcome(outcome))
            .or_default() += 1;
    }

    /// A connection for pings that cannot be opened counts as a probe. No probe is sent meanwhile.
    pub(super) fn count_ping_event(&self, endpoint: Endpoint, event: &PingEvent) {
        if let PingEvent::ConnectFailed(outcome) = event {
            self.count_probe(endpoint, outcome);
        }
    }

    /// Counts a panic of a probe and logs the 1st, 2nd, 4th, 8th and so on.
    pub(super) fn count_probe_panic(&self, endpoint: Endpoint, reason: &str) {
        let panics = self.probe_panics.fetch_add(1, Ordering::Relaxed) + 1;
        if panics.is_power_of_two() {
            tracing::error!(%endpoint, reason, panics, "a probe panicked; its result is ignored");
        }
    }

    /// Drops the counts of all endpoints except the `known` ones.
    pub(super) fn retain(&self, known: &[Explanation]) {
        self.probes
            .lock()
            .retain(|endpoint, _| known.iter().any(|known| known.endpoint == *endpoint));
    }

    pub(super) fn forget(&self, endpoint: Endpoint) {
        self.probes.lock().remove(&endpoint);
    }

    /// The finished probes of an endpoint by outcome, also the outcomes that did not occur.
    pub(super) fn probes(&self, endpoint: Endpoint) -> BTreeMap<&'static str, u64> {
        let mut all = BTreeMap::from(PROBE_OUTCOMES.map(|outcome| (outcome, 0)));
        all.extend(self.probes.lock().get(&endpoint).into_iter().flatten());
        all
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
        } => "not_ready",
        ProbeOutcome::Status { .. } => "other_status",
        ProbeOutcome::Unverified { .. } => "unverified",
        ProbeOutcome::NotHttp => "not_http",
        ProbeOutcome::Refused => "refused",
        ProbeOutcome::DialTimedOut => "dial_timed_out",
        ProbeOutcome::HandshakeTimedOut => "handshake_timed_out",
        ProbeOutcome::AnswerTimedOut => "answer_timed_out",
        ProbeOutcome::NotTls => "not_tls",
        ProbeOutcome::Untrusted(_) => "untrusted",
        ProbeOutcome::WrongName(_) => "wrong_name",
        ProbeOutcome::Unreachable(_) => "unreachable",
        ProbeOutcome::LocalError(_) => "local_error",
    }
}
