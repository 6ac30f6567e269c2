//! Removes endpoints that have to go. Such an endpoint first *terminates*: it receives no new
//! connections, and is removed when its last connection has ended.
//!
//! The engine can only reset the connections of endpoints that it knows. If it removed an endpoint
//! at once, connections to an apiserver that hangs later would stay open until their clients give
//! up. A terminating endpoint is therefore probed like any other.

use crate::engine::event::HealthState;
use crate::engine::known_endpoint::Life;
use crate::engine::policy::TERMINATION_GRACE;
use crate::engine::{Endpoint, Engine, RemovalReason};

impl Engine {
    /// Terminates and removes the endpoints that have a reason to go, unless they are
    /// irreplaceable.
    pub(super) fn remove_obsolete_endpoints(&mut self) {
        let has_named = self
            .endpoints
            .values()
            .any(|known| !known.members.is_empty() && known.health.state() == HealthState::Ready);
        let mut all = self.endpoints.values();
        let has_ready = all.any(|known| known.health.state() == HealthState::Ready);
        let mut obsolete = Vec::new();
        for known in self
            .endpoints
            .values_mut()
            .filter(|known| known.is_unnamed())
        {
            // An address that answers although no record names it may be a relay, for example one
            // that a stolen key has named.
            let is_superseded =
                has_named && (known.health.is_answering() || known.is_terminating());
            match known
                .removal_reason(self.now)
                // While no endpoint is ready, this node may be at fault.
                .filter(|reason| has_ready || *reason != RemovalReason::CacheExpired)
                .or(is_superseded.then_some(RemovalReason::Superseded))
            {
                Some(reason) => obsolete.push((known.endpoint, reason)),
                None => known.life = Life::Active,
            }
        }
        for (endpoint, reason) in obsolete {
            if self.is_irreplaceable(endpoint) {
                self.known(endpoint).life = Life::Active;
            } else {
                self.terminate(endpoint, reason);
            }
        }
    }

    /// Whether this is the last verified endpoint, or the last endpoint of all.
    pub(super) fn is_irreplaceable(&self, endpoint: Endpoint) -> bool {
        let is_verified = self.endpoints[&endpoint].health.is_verified();
        let mut others = self
            .endpoints
            .values()
            .filter(|known| known.endpoint != endpoint && !known.is_terminating());
        !others.any(|other| other.health.is_verified() || !is_verified)
    }

    /// Stops new connections to the endpoint. Removes the endpoint if it has no connections, and no
    /// dial can still succeed.
    fn terminate(&mut self, endpoint: Endpoint, reason: RemovalReason) {
        let now = self.now;
        let known = self.known(endpoint);
        let (since, may_connect) = match known.life {
            Life::Terminating { since, .. } => (since, now < since + TERMINATION_GRACE),
            // A configured endpoint was dialled even if it did not answer.
            _ => (
                now,
                known.is_unconfigured() || known.is_eligible() && known.health.is_answering(),
            ),
        };
        known.life = Life::Terminating { since, reason };
        if known.connections == 0 && !may_connect {
            self.remove(endpoint, reason);
        }
    }
}
