//! Handles changes of what is trusted: another CA, or other networks in which discovered endpoints
//! may be.
//!
//! Here even connections that work are reset. A client must not continue to send data
//! to an endpoint that is not an apiserver of this cluster. The connections are therefore reset at
//! once; in a large cluster, the next probe may be many seconds away.

use std::collections::BTreeMap;
use std::time::Duration;

use ipnet::IpNet;

use crate::engine::event::{
    HealthState, ResetCondition, ResetOrder, ResetReason, ResetScope, Reverification,
};
use crate::engine::{Effect, Endpoint, Engine, HealthReason, RemovalReason};

impl Engine {
    /// Applies a new CA to all known endpoints:
    ///
    /// | last certificate | health state | connections |
    /// |---|---|---|
    /// | verified | unchanged | remain |
    /// | rejected | unverified | are reset |
    /// | neither, or none | unverified | remain |
    ///
    /// All endpoints that are not ready are probed at once.
    pub(crate) fn handle_trust_change(
        &mut self,
        certificates: &BTreeMap<Endpoint, Reverification>,
    ) {
        let now = self.now;
        for known in self.endpoints.values_mut() {
            match certificates.get(&known.endpoint) {
                Some(Reverification::Verified) => {}
                Some(Reverification::Rejected(error)) => {
                    known
                        .health
                        .withdraw_verification(now, HealthReason::RejectedByNewCa(error.clone()));
                    self.effects.push(reset(known.endpoint));
                }
                // This also discards the result of a pending probe, which the old CA has judged.
                _ => known
                    .health
                    .withdraw_verification(now, HealthReason::UnverifiedByNewCa),
            }
            if known.health.state() != HealthState::Ready {
                known.schedule.request_fresh(now);
            }
        }
    }

    /// Replaces the allowed networks. Adds the endpoints of stored records that are allowed now,
    /// because their nodes may not send a new record for a long time.
    /// [`Engine::remove_disallowed_endpoints`] removes the others.
    pub(crate) fn set_allowed_networks(&mut self, networks: Vec<IpNet>) {
        self.allowed_networks = networks;
        self.reapply_records();
    }

    /// Whether gossip, the peer cache and the Service may name this endpoint.
    pub(super) fn is_allowed(&self, endpoint: Endpoint) -> bool {
        self.allowed_networks.is_empty()
            || self
                .allowed_networks
                .iter()
                .any(|network| network.contains(&endpoint.addr().ip()))
    }

    /// Removes the discovered and listed endpoints outside the allowed networks, and resets their
    /// connections. Even the last verified endpoint goes.
    pub(super) fn remove_disallowed_endpoints(&mut self) {
        // An address that has left the configuration, or the answers of DNS, terminates instead.
        for endpoint in self.select(|known| {
            !known
                .last_configuration()
                .any(|one| one.source.is_configured())
                && !self.is_allowed(known.endpoint)
        }) {
            self.effects.push(reset(endpoint));
            self.remove(endpoint, RemovalReason::Disallowed);
        }
    }
}

pub(super) fn reset(endpoint: Endpoint) -> Effect {
    Effect::Reset(ResetOrder {
        endpoint,
        reason: ResetReason::TrustWithdrawn,
        scope: ResetScope::All,
        condition: ResetCondition::Always,
        spread: Duration::ZERO,
    })
}
