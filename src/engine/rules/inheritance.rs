//! Takes over the endpoints of connections that the previous agent has handed over.
//!
//! For these connections a restart is like a reload. An endpoint that nothing names any more
//! terminates, and the rules for resets still apply to it. Only a withdrawal of trust ends its
//! connections at once. That an endpoint is not verified yet is no reason.

use std::collections::BTreeSet;

use super::trust::reset;
use crate::engine::event::{Configured, Notice, ProbeOutcome, ProbeResult};
use crate::engine::known_endpoint::Dropped;
use crate::engine::policy::FAULT_PROBE_INTERVAL;
use crate::engine::{Endpoint, Engine, Source};

impl Engine {
    /// For [`Event::Inherited`](crate::engine::Event::Inherited) of the next agent: the entries by
    /// which the known endpoints are probed.
    pub(crate) fn last_configuration(&self) -> Vec<Configured> {
        let all = self.endpoints.values();
        all.flat_map(|known| known.last_configuration().cloned())
            .collect()
    }

    pub(crate) fn inherit(&mut self, endpoints: BTreeSet<Endpoint>, configured: &[Configured]) {
        for endpoint in endpoints {
            if !self.endpoints.contains_key(&endpoint) {
                // Its source may still be to come: the cache, a record, or an answer of DNS.
                let mut former = configured.to_vec();
                former.retain(|one| one.endpoint == endpoint);
                let source = former.first().map_or(Source::Cache, |one| one.source);
                if let Some(known) = self.admit(endpoint, source) {
                    known.dropped = Some(Dropped::Unconfigured(former));
                } else if !source.is_configured() && !self.is_allowed(endpoint) {
                    self.log(Notice::EndpointNotAllowed(endpoint));
                    self.effects.push(reset(endpoint));
                }
            }
            if let Some(known) = self.endpoints.get_mut(&endpoint) {
                known.has_unverified_connections = true;
                // The previous agent may have been about to confirm a fault, and a first probe waits
                // long. Its answer ends this inquiry.
                known.sickness.probe_from(self.now + FAULT_PROBE_INTERVAL);
            }
        }
    }

    /// The CA or the server name may have changed with the restart. The first certificate that is
    /// verified or rejected decides about the inherited connections.
    pub(super) fn check_inherited(&mut self, probe: &ProbeResult) {
        let is_rejected = match probe.outcome {
            ProbeOutcome::Untrusted(_) | ProbeOutcome::WrongName(_) => true,
            ProbeOutcome::Status { .. } => false,
            _ => return,
        };
        let known = self.known(probe.endpoint);
        if std::mem::take(&mut known.has_unverified_connections) && is_rejected {
            self.effects.push(reset(probe.endpoint));
        }
    }
}
