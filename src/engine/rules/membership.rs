//! Adds and removes endpoints as their sources change: the configuration, the peer cache, and the records of core members.
//!
//! It also handles what the records and reports of other nodes say about the health of endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::engine::Engine;
use crate::engine::endpoint::{Endpoint, EndpointTag, NodeId, Source};
use crate::engine::event::{ApiserverState, CachedEndpoint, Configured, Effect, MemberRecord, Notice, Role};
use crate::engine::known_endpoint::{Evidence, KnownEndpoint};
use crate::engine::policy::{MAX_ENDPOINTS, MAX_ENDPOINTS_PER_MEMBER};
use crate::engine::selection::FailureMode;

impl Engine {
    pub(crate) fn set_configuration(&mut self, all: &[Configured], effects: &mut Vec<Effect>) {
        for known in self.endpoints.values_mut() {
            let previous = std::mem::take(&mut known.configured);
            known.configured = all.iter().filter(|one| one.endpoint == known.endpoint).cloned().collect();
            if known.configured != previous {
                known.schedule.bring_forward(self.now);
            }
            if known.configured.is_empty() && !previous.is_empty() && known.members.is_empty() && known.cached_age.is_none() {
                known.former_configuration = previous;
            }
        }
        self.retain_configured_listeners(&all.iter().map(|one| one.endpoint).collect());
        for one in all {
            if let Some(known) = self.admit(one.endpoint, one.source, effects) {
                known.configured = all.iter().filter(|other| other.endpoint == one.endpoint).cloned().collect();
            }
        }
        self.needs_ranking = true;
    }

    pub(crate) fn load_cache(&mut self, all: &[CachedEndpoint], cluster_size: u32, effects: &mut Vec<Effect>) {
        self.cluster.add_size(self.now, cluster_size);
        for one in all {
            if self.settings.advertised.contains(&one.endpoint) {
                continue;
            }
            if let Some(known) = self.admit(one.endpoint, Source::Cache, effects) {
                known.cached_age = Some(one.age);
                known.node = known.node.or(one.node);
            }
        }
    }

    pub(crate) fn handle_record(&mut self, mut record: MemberRecord, effects: &mut Vec<Effect>) {
        if !self.cluster.is_news(&record) {
            return;
        }
        record.endpoints.truncate(MAX_ENDPOINTS_PER_MEMBER);
        self.apply_record(&record, effects);
        let (node, apiserver, generation) = (record.node, record.apiserver, record.generation);
        let previous = self.cluster.store(record);
        // After a restart, every state is news: a machine that lost power never reported that its apiserver was no longer ready.
        let reported = previous.filter(|previous| previous.generation == generation).and_then(|previous| previous.apiserver);
        if let Some(state) = apiserver
            && reported != Some(state)
        {
            self.handle_owner_claim(node, state);
        }
    }

    /// Adds the endpoints that a record names, and withdraws those that its node no longer names.
    fn apply_record(&mut self, record: &MemberRecord, effects: &mut Vec<Effect>) {
        let named: BTreeSet<Endpoint> = match record.role {
            Role::ControlPlane => record.endpoints.iter().copied().collect(),
            Role::Worker => BTreeSet::new(),
        };
        for endpoint in self.withdraw_unnamed(record.node, &named) {
            self.prompt_probe(endpoint);
        }
        for endpoint in named {
            if self.settings.advertised.contains(&endpoint) {
                continue;
            }
            if let Some(known) = self.admit(endpoint, Source::Gossip, effects) {
                known.members.insert(record.node);
                known.node.get_or_insert(record.node);
            }
        }
    }

    /// Applies all records again, because endpoints that were rejected before may be allowed now.
    pub(super) fn reapply_records(&mut self, effects: &mut Vec<Effect>) {
        for record in self.cluster.records() {
            self.apply_record(&record, effects);
        }
    }

    /// The node no longer names any endpoint but these. Returns the endpoints that it has moved away from. Only the node that named an
    /// endpoint first can move it: a node that claims another node's address and drops it again removes nothing.
    fn withdraw_unnamed(&mut self, node: NodeId, named: &BTreeSet<Endpoint>) -> Vec<Endpoint> {
        let mut moved = Vec::new();
        for known in self.endpoints.values_mut() {
            let (was_member, is_owner) = (known.members.remove(&node), known.node == Some(node));
            if !(was_member || is_owner) || named.contains(&known.endpoint) {
                continue;
            }
            known.health.retract_owner_claim(node);
            if !is_owner || named.is_empty() {
                continue;
            }
            known.cached_age = None;
            known.node = known.members.first().copied();
            if known.members.is_empty() && known.configured.is_empty() {
                known.moved = true;
                moved.push(known.endpoint);
            }
        }
        moved
    }

    /// Of several nodes that name one address, only the one that started last counts. The records of those it replaced can arrive late.
    fn handle_owner_claim(&mut self, node: NodeId, state: ApiserverState) {
        let is_replaced = |known: &KnownEndpoint| {
            known.members.iter().any(|other| self.cluster.generation(*other) > self.cluster.generation(node))
        };
        let named = self.endpoints.values().filter(|known| known.members.contains(&node) && !is_replaced(known));
        for endpoint in named.map(|known| known.endpoint).collect::<Vec<_>>() {
            if let Some(known) = self.endpoints.get_mut(&endpoint) {
                known.health.record_owner_claim(self.now, node, state);
            }
            match state {
                ApiserverState::Ready => self.handle_recovery_elsewhere(endpoint),
                ApiserverState::Draining | ApiserverState::Down => self.confirm_failure_elsewhere(endpoint),
            }
        }
        self.needs_ranking = true;
    }

    /// Only changes count: an endpoint that other nodes newly report as failing, or no longer report.
    pub(crate) fn set_failing_elsewhere(&mut self, failing: BTreeSet<EndpointTag>) {
        let previous = self.cluster.set_failing(failing);
        let known: Vec<(Endpoint, EndpointTag)> = self.endpoints.values().map(|known| (known.endpoint, known.tag)).collect();
        for (endpoint, tag) in known {
            match (previous.contains(&tag), self.cluster.is_failing_elsewhere(tag)) {
                (false, true) => self.handle_failure_elsewhere(endpoint),
                (true, false) => self.handle_recovery_elsewhere(endpoint),
                _ => {}
            }
        }
    }

    pub(crate) fn set_priors(&mut self, priors: BTreeMap<EndpointTag, Duration>) {
        self.cluster.set_priors(priors);
        for known in self.endpoints.values_mut() {
            self.needs_ranking |= known.latency.set_prior(self.cluster.prior(known.tag));
        }
    }

    /// A recent answer to this node's own probe outweighs the reports of all other nodes.
    fn handle_failure_elsewhere(&mut self, endpoint: Endpoint) {
        let (now, max_age) = (self.now, 2 * self.probe_interval());
        if let Some(known) = self.endpoints.get_mut(&endpoint)
            && known.health.last_answer().is_none_or(|answer| now.since(answer) > max_age)
        {
            known.health.suspect(now, "other nodes report that it fails", FailureMode::Responds, Evidence::OtherNodes);
            self.needs_ranking = true;
        }
        self.confirm_failure_elsewhere(endpoint);
    }

    /// Prompts a probe if this node has connections to the endpoint, or is one of the few nodes that confirm reports about it.
    fn confirm_failure_elsewhere(&mut self, endpoint: Endpoint) {
        let has_connections = self.endpoints.get(&endpoint).is_some_and(|known| known.connections > 0);
        if has_connections || self.cluster.is_confirming_node(endpoint) {
            self.prompt_probe(endpoint);
        }
    }

    fn handle_recovery_elsewhere(&mut self, endpoint: Endpoint) {
        let soon = self.now + self.probe_interval();
        if let Some(known) = self.endpoints.get_mut(&endpoint) {
            known.schedule.no_later_than(soon);
        }
    }

    pub(crate) fn expire_record(&mut self, node: NodeId) {
        self.cluster.remove_record(node);
        for known in self.endpoints.values_mut() {
            known.members.remove(&node);
            known.health.retract_owner_claim(node);
        }
        self.needs_ranking = true;
    }

    /// The endpoints that only this node named must go, whether they answer or not. As in [`Engine::withdraw_unnamed`], an endpoint that
    /// another node named first remains.
    pub(crate) fn remove_node(&mut self, node: NodeId) {
        self.expire_record(node);
        for known in self.endpoints.values_mut().filter(|known| known.node == Some(node)) {
            known.cached_age = None;
            known.node = known.members.first().copied();
            known.node_removed = known.node.is_none();
        }
    }

    /// Returns the endpoint, and adds it if there is room. A configured endpoint is always added. If [`MAX_ENDPOINTS`] are known, the new
    /// one replaces the unverified one with the most failures.
    fn admit(&mut self, endpoint: Endpoint, source: Source, effects: &mut Vec<Effect>) -> Option<&mut KnownEndpoint> {
        let is_configured = source.is_configured();
        if !is_configured && !self.is_allowed(endpoint) {
            return None;
        }
        if self.is_own_listener(endpoint, source, effects) {
            return None;
        }
        if !self.endpoints.contains_key(&endpoint) {
            if self.endpoints.values().filter(|known| known.terminating_since.is_none()).count() >= MAX_ENDPOINTS {
                let discovered = self.endpoints.values().filter(|known| known.is_discovered() && known.connections == 0);
                let unverified = discovered.filter(|known| !known.health.is_verified());
                let worst = unverified.max_by_key(|known| known.health.failures()).map(|known| known.endpoint);
                match worst.filter(|worst| is_configured || self.endpoints[worst].health.failures() > 0) {
                    Some(worst) => self.remove(worst, "replaced by another endpoint, because too many are known", effects),
                    None if is_configured => {}
                    None => return None,
                }
            }
            let mut known = KnownEndpoint::new(endpoint, self.now);
            known.latency.set_prior(self.cluster.prior(known.tag));
            self.endpoints.insert(endpoint, known);
            effects.push(Effect::Notice(Notice::EndpointAdded { endpoint, source }));
            self.needs_ranking = true;
        }
        let known = self.endpoints.get_mut(&endpoint)?;
        known.former_configuration.clear();
        known.moved = false;
        known.node_removed = false;
        self.needs_ranking |= known.terminating_since.take().is_some();
        Some(known)
    }

    pub(super) fn remove(&mut self, endpoint: Endpoint, reason: &str, effects: &mut Vec<Effect>) {
        self.endpoints.remove(&endpoint);
        self.needs_ranking = true;
        effects.push(Effect::ForgetEndpoint(endpoint));
        effects.push(Effect::Notice(Notice::EndpointRemoved { endpoint, reason: reason.into() }));
    }
}
