//! The policy engine: decides which endpoints are healthy, which ones new connections use, when to
//! ping and probe, and which connections to reset.
//!
//! It is a pure state machine. The driver passes in what happened ([`Event`]) and when
//! ([`Moment`]), and carries out the [`Effect`]s that the engine returns. The engine has no clock,
//! no sockets, no tasks and no source of randomness: jitter follows from a seed, and maps iterate
//! in the order of their keys. The same events therefore always give the same effects, and
//! simulations test the policy that ships.
//!
//! Each event causes one pass, which goes one way: no step changes what an earlier one has found.
//!
//! | step | modules |
//! |---|---|
//! | take the event in | [`endpoint_set`], [`allowlist`] and [`baseline`] say which endpoints there are, and which are last resorts |
//! | assess | [`monitors`] checks them, and makes an [`assessment`] of each. A [`monitor`] has the records of one |
//! | judge the load | [`overload`] says whether the clients of a slow apiserver stay or leave, and for where |
//! | decide resets | [`detector`] |
//! | apply a pause | [`decision`], which also joins these three steps |
//! | rank | [`selection`] says where new connections go, and [`pods`] which apiservers pods use |
//! | remember what was done | [`monitor`], with [`strain`] |
//!
//! [`rebalancing`] then returns working connections to the preferred endpoints. [`publishing`],
//! [`health_log`] and [`explain`] only report.

use std::collections::BTreeMap;
use std::time::Duration;

pub(crate) mod allowlist;
mod assessment;
mod baseline;
mod cpu;
mod decision;
mod detector;
mod dials;
pub(crate) mod endpoint;
mod endpoint_set;
pub(crate) mod event;
mod eviction;
pub(crate) mod explain;
mod health_log;
mod history;
mod jitter;
mod latency;
mod monitor;
mod monitors;
mod overload;
mod ping_history;
mod pinger;
pub(crate) mod pods;
pub(crate) mod policy;
mod probe_schedule;
mod publishing;
mod readiness;
mod rebalancing;
mod routing;
pub(crate) mod score;
mod selection;
mod state_tracker;
mod strain;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
pub(crate) mod time;

pub use endpoint::{Endpoint, EndpointTag, Source};
pub use event::{Effect, Event};
pub(crate) use explain::Explanation;
pub use routing::{Routing, Upstream};
pub use time::Moment;
pub(crate) use time::Tick;

use self::assessment::Assessment;
use self::baseline::Baseline;
use self::cpu::CpuMeter;
use self::decision::Decision;
use self::endpoint_set::{EndpointInputs, Entry};
use self::event::{Hold, LeftOut, Notice, PodOrders};
use self::eviction::ResetReason;
use self::health_log::HealthLog;
use self::history::History;
use self::monitor::Monitor;
use self::monitors::Monitors;
use self::publishing::HealthPublisher;
use self::rebalancing::Rebalancer;
use self::score::Score;

/// At startup, the load balancer and unsigned addresses are withheld for up to this long while
/// apiservers are discovered. Otherwise all the node's clients would connect through them, and could
/// stay there for days.
const DISCOVERY_TIME: Duration = Duration::from_millis(500);

/// What the engine needs to know about its own node.
#[derive(Clone, Debug)]
pub struct EngineSettings {
    /// The addresses at which other nodes reach this node's apiserver; empty on workers.
    pub advertised: Vec<Endpoint>,
    /// Whether apiservers are discovered, through gossip or the Service `kubernetes`.
    pub discovers: bool,
    /// Seed for the jitter. It must differ between nodes, so that they do not probe in step.
    pub seed: u64,
    /// When this node's periodic timers fire. Pings use the same times, to save wake-ups.
    pub(crate) tick: Tick,
}

/// The policy engine of one agent.
#[derive(Debug)]
pub struct Engine {
    settings: EngineSettings,
    /// The time of the last event.
    now: Moment,
    inputs: EndpointInputs,
    monitors: Monitors,
    left_out: BTreeMap<Endpoint, (Source, LeftOut)>,
    routing: Routing,
    health_log: HealthLog,
    paused_until: Moment,
    pod_orders: PodOrders,
    rebalancer: Rebalancer,
    publisher: HealthPublisher,
    meter: CpuMeter,
    /// The effects of the current event. Empty between two calls of [`Engine::handle`].
    effects: Vec<Effect>,
}

impl Engine {
    /// An engine that knows no endpoint yet.
    pub fn new(settings: EngineSettings) -> Engine {
        Engine {
            now: Moment::START,
            inputs: EndpointInputs {
                advertised: settings.advertised.clone(),
                ..EndpointInputs::default()
            },
            monitors: Monitors::new(settings.tick),
            left_out: BTreeMap::new(),
            routing: Routing::default(),
            health_log: HealthLog::default(),
            paused_until: Moment::START,
            pod_orders: PodOrders::default(),
            rebalancer: Rebalancer::new(settings.seed),
            publisher: HealthPublisher::default(),
            meter: CpuMeter::default(),
            effects: Vec::new(),
            settings,
        }
    }

    /// Handles one event, and returns the effects that the caller must carry out, in order. The
    /// engine's time never goes back: if `now` is before the previous event's time, that time is
    /// used.
    pub fn handle(&mut self, now: Moment, event: Event) -> Vec<Effect> {
        self.now = self.now.max(now);
        let now = self.now;
        self.apply(event);
        self.meter.expire(now);
        let has_closed_interval = self
            .monitors
            .check(now, self.meter.cpu(), &mut self.effects);
        self.health_log
            .update(now, &mut self.monitors, &mut self.effects);
        self.monitors
            .update_round_trips_via_peers(&self.inputs.records);

        let all = self.monitors.assess(now);
        let decisions = decision::decide(&all, self.monitors.has_loss(), self.hold());
        let scores = self.update_routing(&decisions);
        let monitors = self.monitors.all.values_mut();
        for ((monitor, decision), score) in monitors.zip(&decisions).zip(scores) {
            monitor.order_resets(decision, has_closed_interval, &mut self.effects);
            monitor.remember(now, decision, score, has_closed_interval);
        }
        self.monitors.seek_references(now, &all);
        self.update_pod_orders(&decisions);
        self.rebalance(&all);
        self.learn_addresses();
        self.publish(&all);
        std::mem::take(&mut self.effects)
    }

    /// When [`Engine::handle`] must be called with [`Event::Wake`], unless another event comes first.
    pub fn next_deadline(&self) -> Moment {
        let started = Some(Moment::START + DISCOVERY_TIME).filter(|at| *at > self.now);
        let others = started.into_iter().chain(self.rebalancer.next_deadline());
        others.fold(self.monitors.next_deadline(), Moment::min)
    }

    /// All known endpoints: first those that get new connections, by rank, and then the others.
    pub fn explain(&self) -> Vec<Explanation> {
        let preferred = self
            .monitors
            .all
            .values()
            .filter_map(|monitor| monitor.score)
            .min();
        let mut monitors: Vec<_> = self.monitors.all.values().collect();
        monitors.retain(|monitor| monitor.retired.is_none() || monitor.connections > 0);
        monitors.sort_by_key(|monitor| (monitor.score.is_none(), monitor.score));
        let explain = |monitor| Explanation::of(monitor, preferred, self.now);
        monitors.into_iter().map(explain).collect()
    }

    /// Whether this node's own apiserver refuses dials.
    pub(crate) fn is_own_port_closed(&self) -> bool {
        let mut all = self.monitors.all.values();
        all.any(|monitor| monitor.entry.is_local() && monitor.is_port_closed())
    }

    /// The addresses that were rejected as endpoints, each with its source and the reason.
    pub(crate) fn left_out(&self) -> &BTreeMap<Endpoint, (Source, LeftOut)> {
        &self.left_out
    }

    /// Each endpoint's ping history, which the next agent process receives as [`Event::Inherited`].
    pub(crate) fn histories(&self) -> Vec<(Endpoint, History)> {
        let all = self.monitors.all.values();
        all.map(|monitor| (monitor.endpoint, monitor.history()))
            .collect()
    }

    fn apply(&mut self, event: Event) {
        let now = self.now;
        match event {
            Event::Configured(configuration) => {
                self.change(|inputs| inputs.configuration = configuration);
            }
            Event::OwnListeners(addresses) => {
                self.change(|inputs| inputs.own_listeners = addresses);
            }
            Event::Cached(endpoints) => self.change(|inputs| inputs.learnt.extend(endpoints)),
            Event::Baseline(saved) => {
                self.change(|inputs| inputs.baseline = saved.map_or(Baseline::Unset, Baseline::of));
            }
            Event::Records(records) => self.change(|inputs| inputs.records = records),
            Event::PausedUntil(end) => self.paused_until = end,
            Event::Inherited(histories) => self.inherit(histories),
            Event::Ping(endpoint, event) => {
                self.monitors
                    .handle_ping_event(now, endpoint, event, &mut self.effects);
            }
            Event::ProbeFinished(probe) => {
                if let Some(monitor) = self.monitors.all.get_mut(&probe.endpoint) {
                    monitor.handle_probe_result(now, probe);
                }
            }
            Event::CpuSampled(sample) => self.meter.add(now, sample),
            Event::ClientFailed(endpoint) => {
                if let Some(monitor) = self.monitors.all.get_mut(&endpoint) {
                    monitor.trigger_probe();
                }
            }
            Event::TrustChanged => self.monitors.all.values_mut().for_each(Monitor::reverify),
            Event::Connections(open) => self.monitors.count_connections(&open, &mut self.effects),
            Event::ResetFinished(result) => {
                if result.reason == ResetReason::Rebalanced {
                    self.rebalancer.handle_result(now, result);
                }
                if result.reset > 0 {
                    self.log(Notice::ConnectionsReset(result));
                }
            }
            Event::Wake => {}
        }
    }

    fn hold(&self) -> Option<Hold> {
        if self.inputs.configuration.evicts {
            (self.now < self.paused_until).then_some(Hold::Pause)
        } else {
            Some(Hold::Setting)
        }
    }

    /// Applies `change` to the inputs, and recomputes the set of endpoints. Each new endpoint gets
    /// a `Monitor` that tracks its health. An endpoint that has left the set is marked as retired,
    /// and gets no new connections.
    fn change(&mut self, change: impl FnOnce(&mut EndpointInputs)) {
        let inputs = &mut self.inputs;
        change(inputs);
        if let Some(baseline) =
            inputs
                .baseline
                .update(self.now, &inputs.configuration, &inputs.records)
        {
            self.effects.push(Effect::SaveBaseline(baseline));
        }
        let set = self.inputs.endpoint_set();
        for (endpoint, entry) in &set.entries {
            self.monitor(*endpoint, entry);
        }
        self.monitors.set_entries(self.now, set.entries);
        for (&endpoint, &(source, reason)) in &set.left_out {
            if !self.left_out.contains_key(&endpoint) {
                self.log(Notice::EndpointLeftOut {
                    endpoint,
                    source,
                    reason,
                });
            }
        }
        self.left_out = set.left_out;
    }

    /// Returns the `Monitor` that tracks the health of `endpoint`, and creates it if the endpoint
    /// is new.
    fn monitor(&mut self, endpoint: Endpoint, entry: &Entry) -> &mut Monitor {
        self.monitors.all.entry(endpoint).or_insert_with(|| {
            // In gossip, identify the local apiserver by the address that other nodes use for it.
            let tag = match self.settings.advertised.first() {
                Some(advertised) if entry.is_local() => advertised.tag(),
                _ => endpoint.tag(),
            };
            let source = entry.sources[0];
            self.effects
                .push(Effect::Notice(Notice::EndpointAdded { endpoint, source }));
            Monitor::new(self.now, endpoint, tag, entry.clone(), self.settings.seed)
        })
    }

    /// Restores the previous agent process's ping histories. An endpoint that is known only from
    /// these histories gets no clients until it is configured or discovered again.
    fn inherit(&mut self, histories: Vec<(Endpoint, History)>) {
        let entry = Entry {
            sources: vec![Source::Cache],
            ..Entry::default()
        };
        for (endpoint, history) in histories.into_iter().take(2 * policy::MAX_ENDPOINTS) {
            self.monitor(endpoint, &entry).inherit(history);
        }
        self.change(|_| {});
    }

    /// Ranks the endpoints for new connections, and sends the ranking to the proxy if it changed. Returns
    /// the score of each; [`None`] if it is not eligible.
    fn update_routing(&mut self, all: &[Decision<'_>]) -> Vec<Option<Score>> {
        let is_starting = self.now < Moment::START + DISCOVERY_TIME;
        let (mut routing, ranked) = selection::route(all, is_starting, self.settings.discovers);
        routing.holds_resets = self.hold().is_some();
        let score_of = |decision: &Decision<'_>| {
            let mut upstreams = routing.upstreams.iter();
            let place =
                upstreams.position(|upstream| upstream.endpoint == decision.endpoint.endpoint)?;
            Some(ranked[place])
        };
        let scores = all.iter().map(score_of).collect();
        if !routing.differs_from(&self.routing) {
            return scores;
        }
        if !routing.preferred().eq(self.routing.preferred()) {
            self.log(Notice::PreferredChanged {
                endpoints: routing.preferred().collect(),
                score: ranked.first().copied(),
            });
        }
        let has_news = |upstream: &Upstream| self.routing.state(upstream.endpoint).is_none();
        let has_new_upstream = routing.upstreams.iter().any(has_news);
        self.routing = routing.clone();
        self.effects.push(Effect::UpdateRouting(routing));
        if has_new_upstream {
            self.effects.push(Effect::ReleaseClients);
        }
        scores
    }

    fn update_pod_orders(&mut self, all: &[Decision<'_>]) {
        let mut orders = PodOrders::default();
        if self.inputs.configuration.steers_pods {
            orders = pods::orders(all);
        }
        if orders != self.pod_orders {
            self.pod_orders = orders.clone();
            self.effects.push(Effect::UpdatePodOrders(orders));
        }
    }

    fn rebalance(&mut self, all: &[Assessment]) {
        let preferred: Vec<_> = self.routing.preferred().collect();
        let is_left_out = |endpoint| self.left_out.contains_key(&endpoint);
        let (mut origins, is_faultless) =
            rebalancing::origins(all, &preferred, is_left_out, &self.inputs.configuration);
        if self.now < self.paused_until {
            origins.clear();
        }
        self.rebalancer.update(
            self.now,
            &preferred,
            is_faultless,
            origins,
            &mut self.effects,
        );
    }

    fn learn_addresses(&mut self) {
        let learnt = self.monitors.learn(self.now, self.inputs.learnt.clone());
        if learnt != self.inputs.learnt {
            self.effects.push(Effect::SaveEndpoints(learnt.clone()));
            self.change(|inputs| inputs.learnt = learnt);
        }
    }

    fn publish(&mut self, all: &[Assessment]) {
        let is_urgent = || overload::needs_fresh_figures(all);
        self.publisher
            .update_cpu(self.now, self.meter.cpu(), is_urgent, &mut self.effects);
        if let Some(health) = self.publisher.update(self.now, &self.monitors.all) {
            self.effects.push(Effect::Publish(health));
        }
    }

    fn log(&mut self, notice: Notice) {
        self.effects.push(Effect::Notice(notice));
    }
}
