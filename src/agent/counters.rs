//! What the driver counts for the metrics.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::engine::{Endpoint, Explanation};
use crate::support::mutex::Mutex;

/// Counts since the agent's start.
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) probe_panics: AtomicU64,
    /// Finished probes by endpoint.
    probes: Mutex<BTreeMap<Endpoint, u64>>,
}

impl Counters {
    pub(super) fn count_probe(&self, endpoint: Endpoint) {
        *self.probes.lock().entry(endpoint).or_default() += 1;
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

    pub(super) fn probes(&self, endpoint: Endpoint) -> u64 {
        self.probes.lock().get(&endpoint).copied().unwrap_or(0)
    }
}
