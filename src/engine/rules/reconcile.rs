//! Reconciles the outside world with the engine's state after each event: probes, notices, resets, the routing, and the reports.

use std::time::Duration;

use crate::engine::endpoint::Endpoint;
use crate::engine::event::{Effect, HealthState, Notice, ProbeRequest, ResetReason};
use crate::engine::known_endpoint::{KnownEndpoint, LastRanking};
use crate::engine::policy::{
    CLIENT_WAIT_TIMEOUT, LOAD_BALANCER_START_DELAY, MAX_PROBE_GAP_IN_USE, RESET_SPREAD, SLOW_START, SLOW_START_STEP,
};
use crate::engine::probing::{self, PendingProbe};
use crate::engine::selection::{Distance, rank};
use crate::engine::time::Moment;
use crate::engine::{Engine, Routing, hash, share};

impl Engine {
    pub(crate) fn reconcile(&mut self, effects: &mut Vec<Effect>) {
        self.remove_disallowed_endpoints(effects);
        self.remove_obsolete_endpoints(effects);
        self.send_due_probes(effects);
        self.log_health_changes(effects);
        self.log_unsupported_algorithms(effects);
        self.log_outage(effects);
        self.reset_hung_connections(effects);
        self.defer_load_balancers();
        self.update_routing(effects);
        self.release_waiting_clients(effects);
        self.publish_health(effects);
        self.save_endpoints(effects);
    }

    /// The longest time between two probes of any endpoint while clients get no answer, backoff or not. The number of clients that wait at
    /// an upstream instead of in the wait queue is unknown. For them it is the periodic interval, which stays within the budget.
    fn max_probe_gap(&self) -> Option<Duration> {
        if self.waiting_clients > 0 {
            return Some(probing::interval_while_waiting(self.cluster.size()));
        }
        let is_client_waiting = !self.routing.has_available_upstream()
            && self.client_unanswered_at.is_some_and(|then| self.now.since(then) < CLIENT_WAIT_TIMEOUT);
        is_client_waiting.then(|| self.probe_interval())
    }

    fn send_due_probes(&mut self, effects: &mut Vec<Effect>) {
        let max_gap = self.max_probe_gap();
        let mut due = Vec::new();
        for known in self.endpoints.values_mut() {
            if let Some(sent) = known.schedule.last_sent() {
                if let Some(max_gap) = max_gap {
                    known.schedule.no_later_than(sent + max_gap.min(MAX_PROBE_GAP_IN_USE));
                } else if known.connections > 0 {
                    // After a failure all nodes move their connections at once. Their probes must not coincide too.
                    let spread = share(hash(&[self.settings.seed, u64::from(known.tag.0)]));
                    let latest = self.now + MAX_PROBE_GAP_IN_USE.mul_f64(spread);
                    known.schedule.no_later_than(latest.max(sent + MAX_PROBE_GAP_IN_USE.mul_f64(0.8 + 0.2 * spread)));
                }
            }
            if known.schedule.due() <= self.now {
                due.push(known.endpoint);
            }
        }
        let some_endpoint_answers = self.endpoints.values().any(|known| known.health.is_answering());
        for endpoint in due {
            let Some(known) = self.endpoints.get_mut(&endpoint) else { continue };
            let pace = known.pace(self.cluster.size());
            let keep = probing::keeps_connection(pace.interval()) && !known.may_be_load_balancer();
            let is_ready = known.health.state() == HealthState::Ready;
            let fresh = known.schedule.is_fresh() || !keep || !is_ready;
            let limits = known.probe_limits(some_endpoint_answers);
            self.last_probe_id += 1;
            let id = self.last_probe_id;
            let seed = hash(&[self.settings.seed, u64::from(known.tag.0)]);
            known.schedule.record_sent(self.now, PendingProbe { id, limits }, pace, seed);
            effects.push(Effect::Probe(ProbeRequest { id, endpoint, server_name: known.server_name(), fresh, keep, limits }));
        }
    }

    fn log_health_changes(&mut self, effects: &mut Vec<Effect>) {
        for known in self.endpoints.values_mut() {
            known.health.expire_suspicion(self.now);
            let (from, to) = (known.logged_state, known.health.state());
            if from != to {
                known.set_logged_state(self.now, to);
                self.needs_ranking = true;
                let reason = known.health.reason();
                effects.push(Effect::Notice(Notice::HealthChanged { endpoint: known.endpoint, from, to, reason }));
            }
            if known.health.has_expired_certificate() && !known.logged_expired {
                effects.push(Effect::Notice(Notice::CertificateExpired(known.endpoint)));
            }
            if known.health.is_answering() {
                known.logged_expired = known.health.has_expired_certificate();
            }
        }
    }

    /// An outage begins when all endpoints have failed, or a client waits and none is known. It ends only with an answer, so a new
    /// endpoint that fails too does not make two outages of it.
    fn log_outage(&mut self, effects: &mut Vec<Effect>) {
        let all = || self.endpoints.values();
        let has_waited_for_gossip = self.waiting_clients > 0 && self.now.since(Moment::START) > CLIENT_WAIT_TIMEOUT;
        match self.outage_began {
            None if all().all(KnownEndpoint::cannot_serve) && (!self.endpoints.is_empty() || has_waited_for_gossip) => {
                let reasons = all().map(|known| format!("{}: {}", known.endpoint, known.reason()));
                let reason = reasons.reduce(|all, one| format!("{all}; {one}")).unwrap_or_else(|| "no endpoint is known".into());
                effects.push(Effect::Notice(Notice::OutageBegan(reason)));
                self.outage_began = Some(self.now);
            }
            Some(began) if all().any(|known| known.health.is_answering() && !known.cannot_serve()) => {
                effects.push(Effect::Notice(Notice::OutageEnded(self.now.since(began))));
                self.outage_began = None;
            }
            _ => {}
        }
    }

    /// An endpoint fails. To find out whether this node is at fault, probes the endpoint that answered last, unless a probe is pending.
    pub(super) fn probe_control_endpoint(&mut self, failing: Endpoint) {
        let may_be_load_balancer = self.may_be_load_balancer(failing);
        let controls = self
            .endpoints
            .values_mut()
            .filter(|known| known.corroborates(failing, may_be_load_balancer) && known.health.is_answering());
        let control = controls.max_by_key(|known| known.health.last_answer());
        if let Some(control) = control.filter(|known| known.schedule.is_idle()) {
            control.schedule.no_later_than(self.now);
        }
    }

    pub(super) fn may_be_load_balancer(&self, endpoint: Endpoint) -> bool {
        self.endpoints.get(&endpoint).is_some_and(KnownEndpoint::may_be_load_balancer)
    }

    /// The last answer of an endpoint that shows that `hung` hangs, and that this node is not at fault.
    pub(super) fn last_corroboration(&self, hung: Endpoint) -> Option<Moment> {
        let may_be_load_balancer = self.may_be_load_balancer(hung);
        let controls = self.endpoints.values().filter(|known| known.corroborates(hung, may_be_load_balancer));
        controls.filter_map(|known| known.health.last_answer()).max()
    }

    /// Whether a known apiserver hangs or is silent, and `load_balancer` may have chosen it for every probe. Then the load balancer
    /// itself does not hang, and its connections to the other apiservers work. An endpoint that was never verified does not count.
    pub(super) fn apiserver_explains_hang(&self, load_balancer: Endpoint) -> bool {
        self.endpoints.values().any(|known| {
            known.endpoint != load_balancer
                && known.is_single_apiserver()
                && (!known.is_discovered() || known.health.was_verified())
                && known.health.may_still_be_chosen(self.now)
        })
    }

    /// Resets silent connections to processes that hang, while another apiserver answers. If none does, this node may be at fault.
    fn reset_hung_connections(&mut self, effects: &mut Vec<Effect>) {
        let hung = self.endpoints.values().filter(|known| known.reset_due().is_some());
        for endpoint in hung.map(|known| known.endpoint).collect::<Vec<_>>() {
            let corroborated = self.last_corroboration(endpoint);
            let Some(known) = self.endpoints.get_mut(&endpoint) else { continue };
            if corroborated <= known.health.hung_since() {
                continue;
            }
            let may_be_load_balancer = known.may_be_load_balancer();
            let silent_since = known.health.take_due_reset(self.now, may_be_load_balancer);
            if silent_since.is_some() {
                effects.push(Effect::Reset { endpoint, reason: ResetReason::Hung, silent_since, spread: RESET_SPREAD });
            }
        }
    }

    /// After a restart, all clients of the node connect at once, before a cached apiserver is verified. Their connections last for days,
    /// and would stay on the load balancer. So they wait a moment, unless an apiserver answers already.
    fn defer_load_balancers(&mut self) {
        let is_deferred = self.settings.has_gossip
            && self.now.since(Moment::START) < LOAD_BALANCER_START_DELAY
            && !self.endpoints.values().any(|known| !known.is_load_balancer() && known.health.is_answering());
        for known in self.endpoints.values_mut() {
            let is_deferred = is_deferred && known.is_load_balancer();
            if std::mem::replace(&mut known.is_deferred, is_deferred) != is_deferred {
                self.needs_ranking = true;
                self.has_new_answer |= !is_deferred;
            }
        }
    }

    /// Publishes the routing if the difference matters to the proxy.
    fn update_routing(&mut self, effects: &mut Vec<Effect>) {
        if !self.needs_ranking && self.slow_start_step_due().is_none_or(|due| due > self.now) {
            return;
        }
        self.needs_ranking = false;
        self.ranked_at = self.now;
        let (routing, scores) = rank(&self.candidates());
        for known in self.endpoints.values_mut() {
            let position = routing.upstreams.iter().position(|upstream| upstream.endpoint == known.endpoint);
            let measured = position.map(|position| scores[position]).filter(|score| score.distance != Distance::Unmeasured);
            known.last_ranking =
                measured.map(|score| LastRanking { state: score.state, was_near: score.distance == Distance::Near });
        }
        if !routing.differs_from(&self.routing) {
            return;
        }
        let best = |routing: &Routing| -> Vec<Endpoint> {
            routing.upstreams.iter().filter(|upstream| upstream.group == 0).map(|upstream| upstream.endpoint).collect()
        };
        let endpoints = best(&routing);
        if endpoints != best(&self.routing) {
            let reason = scores.first().map_or("no endpoint is eligible".into(), |score| score.explain());
            effects.push(Effect::Notice(Notice::BestChanged { endpoints, reason }));
        }
        self.routing = routing.clone();
        effects.push(Effect::UpdateRouting(routing));
    }

    /// When the weights must next be updated because an endpoint is in slow start.
    pub(crate) fn slow_start_step_due(&self) -> Option<Moment> {
        let is_growing = |began: Moment| self.ranked_at.since(began) < SLOW_START;
        let some_endpoint_grows = self.endpoints.values().any(|known| known.slow_start_began.is_some_and(is_growing));
        some_endpoint_grows.then(|| self.ranked_at + SLOW_START_STEP)
    }

    /// Each answer releases the waiting clients.
    fn release_waiting_clients(&mut self, effects: &mut Vec<Effect>) {
        if std::mem::take(&mut self.has_new_answer) && self.waiting_clients > 0 {
            effects.push(Effect::ReleaseClients);
        }
    }
}
