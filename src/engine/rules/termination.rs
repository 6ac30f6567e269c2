//! Removes endpoints that have to go. Such an endpoint first *terminates*: it receives no new connections, and is removed when its last
//! connection has ended.
//!
//! The engine can only reset the connections of endpoints that it knows. If it removed one at once, connections to an apiserver that
//! hangs later would stay open until their clients give up. A terminating endpoint is therefore probed like any other.

use crate::engine::Engine;
use crate::engine::endpoint::Endpoint;
use crate::engine::event::{Effect, HealthState};
use crate::engine::known_endpoint::SUPERSEDED;
use crate::engine::policy::TERMINATION_GRACE;
use crate::engine::time::Moment;

impl Engine {
    /// Terminates and removes the endpoints that have a reason to go, except the last verified one and the last one of all.
    pub(super) fn remove_obsolete_endpoints(&mut self, effects: &mut Vec<Effect>) {
        let mut obsolete = Vec::new();
        let has_named =
            self.endpoints.values().any(|known| !known.members.is_empty() && known.health.state() == HealthState::Ready);
        for known in self.endpoints.values_mut() {
            // An address that answers although no record names it may be a relay, for example one that a stolen key has named.
            let has_answered = known.health.is_answering() || known.terminating_since.is_some();
            let is_superseded = has_named && known.is_discovered() && known.members.is_empty() && has_answered;
            match known.removal_reason(self.now).or(is_superseded.then_some(SUPERSEDED)) {
                Some(reason) => obsolete.push((known.endpoint, reason)),
                None => self.needs_ranking |= known.terminating_since.take().is_some(),
            }
        }
        for (endpoint, reason) in obsolete {
            if self.is_irreplaceable(endpoint) {
                if let Some(known) = self.endpoints.get_mut(&endpoint) {
                    self.needs_ranking |= known.terminating_since.take().is_some();
                }
            } else if self.terminate(endpoint) {
                self.remove(endpoint, reason, effects);
            }
        }
    }

    /// Whether no remaining endpoint could replace it.
    fn is_irreplaceable(&self, endpoint: Endpoint) -> bool {
        let is_verified = self.endpoints.get(&endpoint).is_some_and(|known| known.health.is_verified());
        let mut others = self.endpoints.values().filter(|known| known.endpoint != endpoint && known.terminating_since.is_none());
        if is_verified { !others.any(|known| known.health.is_verified()) } else { others.next().is_none() }
    }

    /// Stops new connections to the endpoint. Returns whether it can be removed: it has no connections, and no dial can still succeed.
    fn terminate(&mut self, endpoint: Endpoint) -> bool {
        let Some(known) = self.endpoints.get_mut(&endpoint) else { return false };
        if known.terminating_since.is_none() {
            // Until now the configuration allowed connections, and the proxy reports them up to a second late.
            let was_configured = !known.former_configuration.is_empty();
            let may_be_dialled = known.is_eligible() && known.health.is_answering();
            if known.connections == 0 && !may_be_dialled && !was_configured {
                return true;
            }
            known.terminating_since = Some(self.now);
            self.needs_ranking = true;
        }
        known.connections == 0 && known.terminating_since.is_some_and(|since| self.now.since(since) >= TERMINATION_GRACE)
    }

    /// When the terminating endpoints without connections can be removed.
    pub(crate) fn termination_deadlines(&self) -> impl Iterator<Item = Moment> + '_ {
        let without_connections = self.endpoints.values().filter(|known| known.connections == 0);
        without_connections
            .filter_map(|known| Some(known.terminating_since? + TERMINATION_GRACE))
            .filter(|deadline| *deadline > self.now)
    }
}
