//! What follows from the addresses that the Service `kubernetes` lists.
//!
//! A holder of the full keyring can announce a relay to a real apiserver. The relay passes every
//! probe, and can then stall clients. So where the list is known, an *unlisted* endpoint, which only
//! gossip or the cache names, is on *standby*: it is probed, but is not in the routing. A lower rank
//! would not suffice, because forged claims lower the other endpoints, and because the
//! proxy falls back on every upstream.
//!
//! The standby ends only while this node's own probes find no other endpoint ready. The list cannot
//! be read then, and gossip may be the only way to a new control plane.

use std::collections::BTreeSet;

use crate::engine::event::{Configured, HealthState, Notice};
use crate::engine::known_endpoint::KnownEndpoint;
use crate::engine::policy::MAX_NEEDED_PROBE_DELAY;
use crate::engine::{Engine, Source};

impl Engine {
    /// Records the Service's list. Returns the configuration without the listed addresses that are
    /// outside the allowed networks.
    pub(super) fn set_listed(&mut self, all: &[Configured]) -> Vec<Configured> {
        let mut listed = BTreeSet::new();
        let mut allowed = Vec::new();
        for one in all {
            if one.source == Source::Service {
                listed.insert(one.endpoint);
            }
            if one.source.is_configured() || self.is_allowed(one.endpoint) {
                allowed.push(one.clone());
            } else if !self.cluster.listed.contains(&one.endpoint) {
                self.log(Notice::EndpointNotAllowed(one.endpoint));
            }
        }
        self.cluster.listed = listed;
        allowed
    }

    pub(in crate::engine) fn is_unlisted(&self, known: &KnownEndpoint) -> bool {
        self.cluster.has_list() && known.is_discovered()
    }

    pub(super) fn update_standby(&mut self) {
        let has_list = self.cluster.has_list();
        self.needs_unlisted = has_list && self.finds_none_ready().unwrap_or(self.needs_unlisted);
        for known in self.endpoints.values_mut() {
            let is_standby = has_list && known.is_discovered() && !self.needs_unlisted;
            if known.is_standby && !is_standby && known.health.is_answering() {
                self.has_new_answer = true;
            }
            known.is_standby = is_standby;
        }
    }

    /// Whether own probes find no listed or configured endpoint ready; [`None`] while that depends
    /// on the next probe. A relay thus gains nothing from answering first, or from one lost probe.
    fn finds_none_ready(&self) -> Option<bool> {
        let mut finding = Some(true);
        for known in self.endpoints.values().filter(|one| !one.is_discovered()) {
            match known.health.is_ready_by_probes() {
                Some(true) => return Some(false),
                // A probe that cannot be sent, for example without IPv6, never gives a result.
                None if known.dial_error.is_none() => finding = None,
                _ => {}
            }
        }
        finding
    }

    /// Probes listed and configured endpoints more often while clients must take a worse path. No
    /// client waits then, and with an assumed or forged size the periodic probes are minutes apart.
    pub(super) fn watch_listed_endpoints(&mut self) {
        if !self.cluster.has_list() {
            return;
        }
        let uses_unlisted = self.needs_unlisted
            && self
                .endpoints
                .values()
                .any(|known| known.is_discovered() && known.health.state() == HealthState::Ready);
        let has_apiserver = self.endpoints.values().any(|known| {
            known.is_eligible() && !known.is_load_balancer() && known.health.is_answering()
        });
        for known in self.endpoints.values_mut() {
            let is_awaited = uses_unlisted || !has_apiserver && !known.is_load_balancer();
            if is_awaited
                && !known.is_discovered()
                && let Some(failed) = known.schedule.last_sent()
                && known.schedule.is_idle()
                && known.health.is_ready_by_probes() == Some(false)
            {
                known.schedule.request(failed + MAX_NEEDED_PROBE_DELAY);
            }
        }
    }
}
