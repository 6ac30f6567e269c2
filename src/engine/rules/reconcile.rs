//! Reconciles the outside world with the engine's state after each event: probes, notices, resets,
//! the routing, and what is published.

use std::time::Duration;

use crate::engine::event::{HealthState, Notice, ProbeRequest};
use crate::engine::jitter::{hash, share};
use crate::engine::known_endpoint::{KnownEndpoint, Life};
use crate::engine::policy::{
    CLIENT_WAIT_TIMEOUT, CONFIRM_DELAY, LOAD_BALANCER_START_DELAY, MAX_KEPT_PROBE_INTERVAL,
    MAX_NEEDED_PROBE_DELAY, MAX_PROBE_GAP_IN_USE, MIN_PROBE_INTERVAL_WHILE_WAITING,
    PROBING_NODES_PER_SECOND_WHILE_WAITING,
};
use crate::engine::probing::interval_for_rate;
use crate::engine::selection::rank;
use crate::engine::{Effect, Endpoint, Engine, Moment, Routing};

impl Engine {
    pub(crate) fn reconcile(&mut self, is_routine: bool) {
        self.update_standby();
        self.damp_recoveries();
        self.remove_disallowed_endpoints();
        self.remove_obsolete_endpoints();
        self.admit_left_out();
        self.pursue_faults();
        self.watch_listed_endpoints();
        self.send_due_probes();
        self.log_health_changes();
        self.log_outage();
        self.defer_load_balancers();
        // Ranking is the most expensive step.
        if !is_routine || self.is_ranking_outdated() {
            self.update_routing();
        }
        self.move_connections();
        self.update_pod_orders();
        // Also if `waiting_clients` is 0, because the proxy reports that number with a delay.
        if std::mem::take(&mut self.has_new_answer) {
            self.effects.push(Effect::ReleaseClients);
        }
        self.publish_health();
        self.save_endpoints();
    }

    /// Damping holds an apiserver back only in favour of another one that is ready. If none is ready,
    /// the damping of all is waived, so that the first one to recover does not get all connections.
    fn damp_recoveries(&mut self) {
        let now = self.now;
        for known in self.endpoints.values_mut() {
            known.health.update_damping(now);
        }
        let ready = || {
            self.endpoints
                .values()
                .filter(|known| is_ready_apiserver(known))
        };
        let none_is_ready = ready().next().is_none();
        let none_answers_200 = ready().all(|known| known.health.is_readiness_unknown());
        for known in self.endpoints.values_mut() {
            let health = &mut known.health;
            if none_is_ready
                || none_answers_200 && health.is_damped() && !health.is_readiness_unknown()
            {
                health.waive_damping();
                health.update_damping(now);
            }
            // Two answers that are far apart do not show that the endpoint was ready in between.
            if health.is_damped()
                && known.schedule.is_idle()
                && let Some(last) = health.last_answer().max(known.schedule.last_sent())
            {
                known.schedule.request(last + CONFIRM_DELAY);
            }
        }
    }

    /// Brings forward the probes that were scheduled for a much larger cluster.
    pub(crate) fn probe_all_within_interval(&mut self) {
        let interval = self.probe_interval();
        for known in self.endpoints.values_mut() {
            let drawn = share(hash(&[self.settings.seed, known.tag.0.into()]));
            known.schedule.request(self.now + interval.mul_f64(drawn));
        }
    }

    fn send_due_probes(&mut self) {
        let (now, max_gap) = (self.now, self.max_probe_gap());
        let some_endpoint_answers = self
            .endpoints
            .values()
            .any(|known| known.health.is_answering());
        let needs_no_load_balancer =
            self.is_redirect_settled && self.endpoints.values().any(is_ready_apiserver);
        for known in self.endpoints.values_mut() {
            let seed = hash(&[self.settings.seed, known.tag.0.into()]);
            let pace = known.pace(self.cluster.size());
            // A hold-down ends early if the load balancer fails, so it needs the usual probes.
            let is_spare = needs_no_load_balancer
                && known.is_load_balancer()
                && known.connections == 0
                && known.health.state() == HealthState::Ready;
            known.schedule.set_spare(is_spare, now, pace, seed);
            // Without gossip, no claim tells of a recovery.
            let may_recover_unseen = self.cluster.is_size_unknown()
                && (known.health.state() != HealthState::Ready
                    || known.health.is_readiness_unknown());
            match (known.schedule.last_sent(), max_gap) {
                (Some(sent), Some(max_gap)) => known
                    .schedule
                    .request(sent + max_gap.min(MAX_NEEDED_PROBE_DELAY)),
                (Some(sent), None) if known.has_clients() || may_recover_unseen => {
                    // After a failure all nodes move their connections at once. Their probes must
                    // not coincide too.
                    let earliest = now + MAX_PROBE_GAP_IN_USE.mul_f64(share(seed));
                    known.schedule.request(
                        earliest.max(sent + MAX_PROBE_GAP_IN_USE.mul_f64(0.8 + 0.2 * share(seed))),
                    );
                }
                _ => {}
            }
            if known.next_probe() > now {
                continue;
            }
            let keep = pace.interval() <= MAX_KEPT_PROBE_INTERVAL && !known.may_be_load_balancer();
            let fresh =
                known.schedule.is_fresh() || !keep || known.health.state() != HealthState::Ready;
            let limits = known.probe_limits(some_endpoint_answers);
            self.last_probe_id += 1;
            let (id, endpoint, server_name) =
                (self.last_probe_id, known.endpoint, known.server_name());
            known
                .schedule
                .record_sent(now, id, pace, seed, self.settings.beat);
            self.effects.push(Effect::Probe(ProbeRequest {
                id,
                endpoint,
                server_name,
                fresh,
                keep,
                limits,
            }));
        }
    }

    /// The longest time between two probes of any endpoint while clients get no answer. It
    /// overrides the backoff.
    fn max_probe_gap(&self) -> Option<Duration> {
        if self.waiting_clients > 0 {
            let interval =
                interval_for_rate(self.cluster.size(), PROBING_NODES_PER_SECOND_WHILE_WAITING);
            return Some(interval.max(MIN_PROBE_INTERVAL_WHILE_WAITING));
        }
        // A client may wait at an upstream instead of in the wait queue. That is a guess, so the
        // probes stay within the usual budget.
        let is_client_waiting = !self.routing.has_available_upstream()
            && self
                .client_unanswered_at
                .is_some_and(|then| self.now.since(then) < CLIENT_WAIT_TIMEOUT);
        is_client_waiting.then(|| self.probe_interval())
    }

    fn log_health_changes(&mut self) {
        for known in self.endpoints.values_mut() {
            known.health.expire_suspicion(self.now);
            let (from, to) = (known.logged_state, known.health.state());
            if from != to {
                known.logged_state = to;
                let reason = known.health.reason();
                self.effects.push(Effect::Notice(Notice::HealthChanged {
                    endpoint: known.endpoint,
                    from,
                    to,
                    reason,
                }));
            }
            if known.health.has_expired_certificate() && !known.logged_expired {
                self.effects
                    .push(Effect::Notice(Notice::CertificateExpired(known.endpoint)));
            }
            if known.health.is_answering() {
                known.logged_expired = known.health.has_expired_certificate();
            }
        }
    }

    /// An outage begins when all endpoints have failed, or a client waits and no endpoint is known.
    /// It ends only with an answer, so a new endpoint that fails too does not begin a second
    /// outage.
    fn log_outage(&mut self) {
        let all = || self.endpoints.values();
        let has_waited_for_gossip =
            self.waiting_clients > 0 && self.now.since(Moment::START) > CLIENT_WAIT_TIMEOUT;
        match self.outage_began {
            None if all().all(KnownEndpoint::cannot_serve)
                && (!self.endpoints.is_empty() || has_waited_for_gossip) =>
            {
                self.log(Notice::OutageBegan(
                    all()
                        .map(|known| (known.endpoint, known.reason()))
                        .collect(),
                ));
                self.outage_began = Some(self.now);
            }
            Some(began)
                if all().any(|known| known.health.is_answering() && !known.cannot_serve()) =>
            {
                self.log(Notice::OutageEnded(self.now.since(began)));
                self.outage_began = None;
            }
            _ => {}
        }
    }

    /// After a restart, all clients of the node connect at once, before a cached apiserver is
    /// verified. Their connections last for days, and would stay on the load balancer. So the
    /// clients wait a moment, unless an apiserver answers already.
    fn defer_load_balancers(&mut self) {
        let is_deferred = (self.settings.has_gossip || self.cluster.has_list())
            && self.now.since(Moment::START) < LOAD_BALANCER_START_DELAY
            && !self.endpoints.values().any(|known| {
                !known.is_load_balancer() && !known.is_standby && known.health.is_answering()
            });
        for known in self.endpoints.values_mut() {
            if is_deferred && known.is_load_balancer() {
                known.life = Life::Deferred;
            } else if known.life == Life::Deferred {
                known.life = Life::Active;
                self.has_new_answer = true;
            }
        }
    }

    /// Whether the last ranking had other eligible endpoints or other states.
    fn is_ranking_outdated(&self) -> bool {
        let is_outdated = |known: &KnownEndpoint| {
            known.last_score.map(|score| score.state)
                != known.is_eligible().then(|| known.health.state())
        };
        self.endpoints.values().any(is_outdated)
            || self
                .routing
                .upstreams
                .iter()
                .any(|upstream| !self.endpoints.contains_key(&upstream.endpoint))
    }

    /// Ranks the endpoints, and publishes the routing if the difference matters to the proxy.
    fn update_routing(&mut self) {
        let (routing, scores) = rank(&self.candidates());
        for known in self.endpoints.values_mut() {
            let position = routing
                .upstreams
                .iter()
                .position(|upstream| upstream.endpoint == known.endpoint);
            known.last_score = position.map(|position| scores[position]);
        }
        if !routing.differs_from(&self.routing) {
            return;
        }
        let best = |routing: &Routing| -> Vec<Endpoint> {
            routing
                .upstreams
                .iter()
                .filter(|upstream| upstream.group == 0)
                .map(|upstream| upstream.endpoint)
                .collect()
        };
        let endpoints = best(&routing);
        if endpoints != best(&self.routing) {
            self.log(Notice::BestChanged {
                endpoints,
                score: scores.first().copied(),
            });
        }
        self.routing = routing.clone();
        self.effects.push(Effect::UpdateRouting(routing));
    }
}

fn is_ready_apiserver(known: &KnownEndpoint) -> bool {
    known.health.state() == HealthState::Ready && known.is_eligible() && !known.is_load_balancer()
}
