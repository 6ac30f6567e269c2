//! Idle connections of earlier probes, with which the next ones spare an apiserver its handshakes.

use std::collections::BTreeMap;

use tokio::time::Instant;

use crate::engine::Endpoint;
use crate::engine::event::ProbeRequest;
use crate::support::mutex::Mutex;

/// An endpoint has at most as many as it had overlapping probes.
pub struct KeptConnections<C>(Mutex<BTreeMap<Endpoint, Vec<(Instant, C)>>>);

impl<C> Default for KeptConnections<C> {
    fn default() -> Self {
        KeptConnections(Mutex::new(BTreeMap::new()))
    }
}

impl<C> KeptConnections<C> {
    /// A connection that `request` may use, and when it was opened. Closes those that are too old.
    pub fn take(&self, request: &ProbeRequest) -> Option<(Instant, C)> {
        let mut all = self.0.lock();
        let kept = all.get_mut(&request.endpoint)?;
        kept.retain(|(opened, _)| opened.elapsed() < request.limits.reuse);
        kept.pop()
    }

    /// Closes the connection instead if a probe like `request` could not use it.
    pub fn keep(&self, request: &ProbeRequest, opened: Instant, connection: C) {
        if opened.elapsed() < request.limits.reuse {
            let mut all = self.0.lock();
            let kept = all.entry(request.endpoint).or_default();
            kept.push((opened, connection));
        }
    }

    pub fn forget(&self, endpoint: Endpoint) {
        self.0.lock().remove(&endpoint);
    }
}
