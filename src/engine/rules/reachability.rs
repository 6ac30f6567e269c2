//! Destinations that the kernel cannot reach: decides whether the path or this node is at fault.
//!
//! The errno does not tell. Without a default route every destination is unreachable, and no endpoint is to blame. With a prohibiting
//! route or a firewall rule a single destination is, and waiting for it is useless. The other endpoints decide: an unreachable endpoint
//! has failed if another one connects after the error was first seen. Until then the error is remembered and does not count.

use crate::engine::Engine;
use crate::engine::endpoint::Endpoint;
use crate::engine::event::ProbeOutcome;
use crate::engine::known_endpoint::{Evidence, Problem, Reachability, unreachable_reason};
use crate::engine::selection::FailureMode;

/// Whether a probe with this outcome sent nothing.
pub(super) fn was_not_sent(outcome: &ProbeOutcome) -> bool {
    matches!(outcome, ProbeOutcome::Unreachable(_) | ProbeOutcome::LocalError(_))
}

impl Engine {
    /// Records what a probe shows about the path. Returns false if the endpoint is unreachable and that does not count yet.
    pub(super) fn record_reachability(&mut self, endpoint: Endpoint, outcome: &ProbeOutcome) -> bool {
        match outcome {
            ProbeOutcome::Unreachable(error) => return self.record_unreachable(endpoint, error),
            ProbeOutcome::LocalError(error) => self.record_local_error(endpoint, error),
            ProbeOutcome::Status { .. } | ProbeOutcome::HandshakeTimedOut { .. } => self.record_connected(endpoint),
            _ => {
                if let Some(known) = self.endpoints.get_mut(&endpoint) {
                    known.reachability.problem = None;
                }
            }
        }
        true
    }

    /// An endpoint connected. This node can therefore connect, and the endpoints that it cannot reach have failed.
    pub(super) fn record_connected(&mut self, endpoint: Endpoint) {
        let now = self.now;
        if let Some(known) = self.endpoints.get_mut(&endpoint) {
            known.reachability = Reachability { last_connected: Some(now), problem: None };
        }
        let mut failed = Vec::new();
        for known in self.endpoints.values_mut().filter(|known| known.endpoint != endpoint && known.health.is_answering()) {
            if let Some(Problem::Unreachable { error, .. }) = &known.reachability.problem {
                known.health.suspect(now, &unreachable_reason(error), FailureMode::Refuses, Evidence::Connection);
                failed.push(known.endpoint);
            }
        }
        for endpoint in failed {
            self.prompt_probe(endpoint);
            self.needs_ranking = true;
        }
    }

    /// The kernel cannot reach the endpoint. Returns whether that counts as a failure: another endpoint has connected since.
    pub(super) fn record_unreachable(&mut self, endpoint: Endpoint, error: &str) -> bool {
        let now = self.now;
        let Some(known) = self.endpoints.get_mut(&endpoint) else { return false };
        let since = known.reachability.unreachable_since().unwrap_or(now);
        known.reachability.problem = Some(Problem::Unreachable { since, error: error.to_owned() });
        let mut others = self.endpoints.values().filter(|known| known.endpoint != endpoint);
        let failed = others.any(|other| other.reachability.last_connected.is_some_and(|at| at > since));
        if !failed {
            self.probe_control_endpoint(endpoint);
        }
        failed
    }

    /// This node lacked the resources to connect. `explain` shows it; it is no evidence against the endpoint.
    pub(super) fn record_local_error(&mut self, endpoint: Endpoint, error: &str) {
        if let Some(known) = self.endpoints.get_mut(&endpoint) {
            known.reachability.problem = Some(Problem::Local(error.to_owned()));
        }
    }
}
