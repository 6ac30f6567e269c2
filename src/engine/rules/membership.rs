//! Adds and removes endpoints as their sources change: the configuration, the peer cache, and the
//! records of core members.
//!
//! This file also handles what other nodes say about the health of endpoints.
//!
//! An agent that stops or is unreachable says nothing about its apiserver. The endpoint stays, and
//! probes decide.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::engine::event::{
    ApiserverState, CachedEndpoint, Configured, HealthState, MemberRecord, Notice, Role,
};
use crate::engine::jitter::{hash, share};
use crate::engine::known_endpoint::{ClaimCheck, Dropped, KnownEndpoint, Life};
use crate::engine::policy::{
    ETCD_CHECK_TIMEOUT, MAX_ENDPOINTS_PER_MEMBER, MAX_RECOVERY_SPREAD, MIN_PROBE_INTERVAL,
};
use crate::engine::{
    Effect, Endpoint, EndpointTag, Engine, HealthReason, NodeId, RemovalReason, Source,
};

impl Engine {
    pub(crate) fn set_configuration(&mut self, all: &[Configured]) {
        let all = &self.set_listed(all);
        let entries = |endpoint| {
            all.iter()
                .filter(|one| one.endpoint == endpoint)
                .cloned()
                .collect()
        };
        for known in self.endpoints.values_mut() {
            let previous = std::mem::replace(&mut known.configured, entries(known.endpoint));
            if known.configured != previous {
                known.schedule.request_fresh(self.now);
                if known.is_unnamed() && known.cached_age.is_none() {
                    known.dropped = Some(Dropped::Unconfigured(previous));
                }
            }
        }
        // The root service may have added a probe token, and the next probe may be minutes away.
        if self.cluster.has_list() {
            for endpoint in self.select(|known| known.health.is_readiness_unknown()) {
                let deadline = self.now + self.prompt_delay(endpoint);
                self.known(endpoint).schedule.request(deadline);
            }
        }
        self.own_listeners.retain_configured(all);
        for one in all {
            if let Some(known) = self.admit(one.endpoint, one.source) {
                known.configured = entries(one.endpoint);
            }
        }
    }

    pub(crate) fn load_cache(&mut self, all: &[CachedEndpoint], cluster_size: u32) {
        self.cluster.add_size(self.now, cluster_size);
        for one in all {
            if let Some(known) = self.admit(one.endpoint, Source::Cache) {
                known.cached_age = Some(one.age);
                known.node = known.node.or(one.node);
            }
        }
    }

    pub(crate) fn handle_record(&mut self, mut record: MemberRecord) {
        if !self.cluster.is_news(&record) {
            return;
        }
        record.endpoints.truncate(MAX_ENDPOINTS_PER_MEMBER);
        for endpoint in &record.endpoints {
            if !self.is_allowed(*endpoint) && !self.cluster.names(*endpoint) {
                self.log(Notice::EndpointNotAllowed(*endpoint));
            }
        }
        self.apply_record(&record);
        let (node, apiserver, generation) = (record.node, record.apiserver, record.generation);
        let previous = self.cluster.store(record);
        // The first claim of a new generation is applied even if it equals the last claim: a
        // machine that lost power never published that its apiserver was no longer ready.
        let claimed = previous
            .filter(|previous| previous.generation == generation)
            .and_then(|previous| previous.apiserver);
        if let Some(state) = apiserver
            && claimed != Some(state)
        {
            self.handle_owner_claim(node, state);
        }
    }

    /// Adds the endpoints that a record names, and withdraws those that its node no longer names.
    fn apply_record(&mut self, record: &MemberRecord) {
        let named: BTreeSet<Endpoint> = match record.role {
            Role::ControlPlane => record.endpoints.iter().copied().collect(),
            Role::Worker => BTreeSet::new(),
        };
        for endpoint in self.withdraw_unnamed(record.node, &named) {
            self.prompt_probe(endpoint);
        }
        self.left_out.forget(record.node);
        for endpoint in named {
            self.admit_named(record.node, endpoint);
        }
    }

    /// Applies all records again, because endpoints that were rejected before may be allowed now.
    pub(super) fn reapply_records(&mut self) {
        for record in self.cluster.records() {
            self.apply_record(&record);
        }
    }

    /// The node no longer names any endpoint but these. Returns the endpoints that it has moved
    /// away from. Only the node that named an endpoint first can move it: a node that claims
    /// another node's address and drops it again removes nothing.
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
            if known.is_unnamed() {
                known.dropped.get_or_insert(Dropped::Moved);
                moved.push(known.endpoint);
            }
        }
        moved
    }

    /// Of several nodes that name one address, only the node that started last counts. Records of
    /// the nodes that it replaced can arrive late.
    fn handle_owner_claim(&mut self, node: NodeId, state: ApiserverState) {
        let now = self.now;
        let is_newer =
            |other: &NodeId| self.cluster.generation(*other) > self.cluster.generation(node);
        for endpoint in self
            .select(|known| known.members.contains(&node) && !known.members.iter().any(is_newer))
        {
            self.known(endpoint)
                .health
                .record_owner_claim(now, node, state);
            let is_failing = state.is_failing();
            let due = now + self.prompt_delay(endpoint);
            let known = self.known(endpoint);
            known.sickness.record_claim(now, state);
            // A claim of sickness often follows a claim of `not-ready` whose check has found that.
            let is_seen = state.is_sick()
                && (known.sickness.fault)
                    .is_some_and(|fault| now.since(fault.last_seen) <= ETCD_CHECK_TIMEOUT);
            known.claim_check = (is_failing && !is_seen).then_some(ClaimCheck {
                state,
                received: now,
                due,
            });
            self.check_news(endpoint, is_failing);
            if !is_failing {
                self.confirm_recovery(endpoint, state);
            }
        }
    }

    /// Probes an endpoint within [`MAX_RECOVERY_SPREAD`] at any size of the cluster, unless this node
    /// finds already what the endpoint's node claims.
    fn confirm_recovery(&mut self, endpoint: Endpoint, claim: ApiserverState) {
        let drawn = share(hash(&[self.settings.seed, endpoint.tag().0.into(), 0]));
        let deadline = self.now
            + self
                .probe_interval()
                .min(MAX_RECOVERY_SPREAD)
                .mul_f64(drawn);
        let KnownEndpoint {
            health, schedule, ..
        } = self.known(endpoint);
        if health.state() != HealthState::Ready || health.apiserver_state() != Some(claim) {
            // A flood of claims causes no flood of probes.
            let earliest = schedule.last_sent().unwrap_or_default() + MIN_PROBE_INTERVAL;
            schedule.request(deadline.max(earliest));
        }
    }

    /// Only changes count: an endpoint that enters or leaves the set.
    pub(crate) fn set_failing_elsewhere(&mut self, failing: BTreeSet<EndpointTag>) {
        let (now, max_age) = (self.now, 2 * self.probe_interval());
        for endpoint in self.select(|known| {
            failing.contains(&known.tag) != self.cluster.failing.contains(&known.tag)
        }) {
            let known = self.known(endpoint);
            let is_failing = failing.contains(&known.tag);
            // A recent answer to this node's own probe outweighs all other nodes.
            if is_failing
                && known
                    .health
                    .last_answer()
                    .is_none_or(|answer| now.since(answer) > max_age)
            {
                known.health.suspect(now, HealthReason::FailingElsewhere);
            }
            self.check_news(endpoint, is_failing);
        }
        self.cluster.failing = failing;
    }

    /// Schedules this node's own probe after other nodes have found that an endpoint fails, or has
    /// recovered.
    fn check_news(&mut self, endpoint: Endpoint, is_failing: bool) {
        if !is_failing {
            // This overrides the backoff of an endpoint that was never verified.
            let deadline = self.now + self.probe_interval();
            self.known(endpoint).schedule.request(deadline);
        } else if self.endpoints[&endpoint].has_clients()
            || self.cluster.is_confirming_node(endpoint)
        {
            self.prompt_probe(endpoint);
        }
    }

    pub(crate) fn set_priors(&mut self, priors: BTreeMap<EndpointTag, Duration>) {
        for known in self.endpoints.values_mut() {
            known.latency.set_prior(priors.get(&known.tag).copied());
        }
        self.cluster.priors = priors;
    }

    pub(crate) fn expire_record(&mut self, node: NodeId) {
        self.cluster.remove_record(node);
        self.left_out.forget(node);
        for known in self.endpoints.values_mut() {
            known.members.remove(&node);
            known.health.retract_owner_claim(node);
        }
    }

    /// The endpoints that only this node named must go, whether they answer or not. As in
    /// [`Engine::withdraw_unnamed`], an endpoint that another node named first remains.
    pub(crate) fn remove_node(&mut self, node: NodeId) {
        self.expire_record(node);
        for known in self
            .endpoints
            .values_mut()
            .filter(|known| known.node == Some(node))
        {
            known.cached_age = None;
            known.node = known.members.first().copied();
            if known.is_unnamed() {
                known.dropped.get_or_insert(Dropped::NodeRemoved);
            }
        }
    }

    /// Returns the endpoint that `source` names, and adds it if it is new; [`None`] if the endpoint
    /// is not acceptable or there is no room.
    pub(super) fn admit(
        &mut self,
        endpoint: Endpoint,
        source: Source,
    ) -> Option<&mut KnownEndpoint> {
        if self.is_excluded(endpoint, source) {
            return None;
        }
        if !self.endpoints.contains_key(&endpoint) {
            if !self.make_room(!source.is_discovered()) {
                return None;
            }
            let mut known = KnownEndpoint::new(endpoint, self.now);
            known
                .latency
                .set_prior(self.cluster.priors.get(&known.tag).copied());
            self.endpoints.insert(endpoint, known);
            self.log(Notice::EndpointAdded { endpoint, source });
        }
        let known = self.known(endpoint);
        known.dropped = None;
        if known.is_terminating() {
            known.life = Life::Active;
        }
        Some(known)
    }

    pub(super) fn is_excluded(&mut self, endpoint: Endpoint, source: Source) -> bool {
        // This node reaches its own apiserver at the configured address, and not at an advertised
        // address.
        let is_unwanted =
            !self.is_allowed(endpoint) || self.settings.advertised.contains(&endpoint);
        is_unwanted && !source.is_configured() || self.is_own_listener(endpoint, source)
    }

    pub(super) fn remove(&mut self, endpoint: Endpoint, reason: RemovalReason) {
        self.endpoints.remove(&endpoint);
        self.effects.push(Effect::ForgetEndpoint(endpoint));
        self.log(Notice::EndpointRemoved { endpoint, reason });
    }
}
