//! Per-endpoint probe counters for the metrics.

use std::collections::BTreeMap;

use crate::engine::{Endpoint, Explanation};
use crate::support::mutex::Mutex;

/// Counts since the agent's start.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// Finished probes by endpoint.
    probes: Mutex<BTreeMap<Endpoint, u64>>,
}

impl Counters {
    pub(crate) fn count_probe(&self, endpoint: Endpoint) {
        *self.probes.lock().entry(endpoint).or_default() += 1;
    }

    /// Drops the counts of all endpoints except the `known` ones.
    pub(crate) fn retain(&self, known: &[Explanation]) {
        self.probes
            .lock()
            .retain(|endpoint, _| known.iter().any(|known| known.endpoint == *endpoint));
    }

    pub(crate) fn forget(&self, endpoint: Endpoint) {
        self.probes.lock().remove(&endpoint);
    }

    pub(crate) fn probes(&self, endpoint: Endpoint) -> u64 {
        self.probes.lock().get(&endpoint).copied().unwrap_or(0)
    }
}
