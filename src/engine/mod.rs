//! The policy engine: decides which endpoints are healthy, which ones new connections use, when to
//! ping and probe, and which connections to reset.
//!
//! It is a pure state machine. The driver passes in what happened ([`Event`]) and when
//! ([`Moment`]), and carries out the [`Effect`]s that the engine returns. The engine has no clock,
//! no sockets, no tasks and no source of randomness: jitter follows from a seed, and maps iterate
//! in the order of their keys. The same events therefore always give the same effects, and
//! simulations test the policy that ships.
//!
//! | module | decides |
//! |---|---|
//! | [`endpoint_set`], [`allowlist`], [`baseline`] | which endpoints there are, and which are last resorts |
//! | [`monitor`], with [`pinger`], [`ping_history`], [`dials`] and [`readiness`] | the health state of an endpoint |
//! | [`assessment`] | what the decisions below may know about an endpoint |
//! | [`detector`] | when the connections of an endpoint are evicted |
//! | [`overload`], with [`cpu`] and [`strain`] | whether the clients of a slow apiserver have room elsewhere |
//! | [`probe_schedule`] | when an endpoint is probed |
//! | [`latency`], [`selection`] | where new connections go |
//! | [`rebalancing`] | when working connections return to the preferred endpoints |
//! | [`pods`] | which apiservers pods use |
//! | [`publishing`] | what this node gossips |
//! | [`state_tracker`] | which changes of health are worth reporting |

use std::collections::BTreeMap;
use std::time::Duration;

pub(crate) mod allowlist;
mod assessment;
mod baseline;
mod cpu;
mod detector;
mod dials;
pub(crate) mod endpoint;
mod endpoint_set;
pub(crate) mod event;
mod eviction;
pub(crate) mod explain;
mod history;
mod jitter;
mod latency;
mod monitor;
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
use self::endpoint_set::{EndpointInputs, Entry};
use cpu::CpuMeter;
use event::{HealthState, Hold, LeftOut, Notice, PingEvent, PodOrders, ResetOrder};
use eviction::ResetReason;
use history::History;
use monitor::{Context, Monitor};
use ping_history::Interval;
use pinger::PingSchedule;
use publishing::HealthPublisher;
use rebalancing::Rebalancer;
use state_tracker::Transition;

/// At startup, the load balancer and unsigned addresses are withheld for up to this long while
/// apiservers are discovered. Otherwise all the node's clients would connect through them, and could
/// stay there for days.
const DISCOVERY_TIME: Duration = Duration::from_millis(500);
/// How long the engine at least keeps monitoring a removed endpoint. A dial to it may still be in
/// progress, and the resulting connection must also be reset if the endpoint fails.
const RETIREMENT_GRACE: Duration = Duration::from_secs(5);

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
    monitors: BTreeMap<Endpoint, Monitor>,
    left_out: BTreeMap<Endpoint, (Source, LeftOut)>,
    schedule: PingSchedule,
    routing: Routing,
    /// Since when all endpoints have been down.
    outage_began: Option<Moment>,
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
            monitors: BTreeMap::new(),
            left_out: BTreeMap::new(),
            schedule: PingSchedule::new(settings.tick),
            routing: Routing::default(),
            outage_began: None,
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
        self.apply(event);
        let has_closed_interval = self.advance_interval();
        let context = self.context();
        self.meter.expire(self.now);
        for monitor in self.monitors.values_mut() {
            monitor.update_excuse(self.now, context);
            monitor.update_strain(self.now, self.meter.cpu());
            monitor.start_checks(self.now, context, &mut self.effects);
        }

        self.log_health();
        self.update_round_trips_via_peers();
        // Each decision sees the earlier ones in these assessments, which are in the monitors' order.
        let assess = |monitor: &Monitor| monitor.assess(self.now);
        let mut all: Vec<Assessment> = self.monitors.values().map(assess).collect();
        self.update_routing(&mut all);
        if self.evict(&mut all, has_closed_interval) {
            self.update_routing(&mut all);
        }
        self.update_pod_orders(&all);
        self.rebalance(&all);
        self.learn_addresses();
        let is_urgent = || overload::needs_fresh_figures(&all);
        self.publisher
            .update_cpu(self.now, self.meter.cpu(), is_urgent, &mut self.effects);
        if let Some(health) = self.publisher.update(self.now, &self.monitors) {
            self.effects.push(Effect::Publish(health));
        }
        std::mem::take(&mut self.effects)
    }

    /// When [`Engine::handle`] must be called with [`Event::Wake`], unless another event comes first.
    pub fn next_deadline(&self) -> Moment {
        let started = Some(Moment::START + DISCOVERY_TIME).filter(|at| *at > self.now);
        let others = started.into_iter().chain(self.rebalancer.next_deadline());
        others.fold(self.schedule.due(), Moment::min)
    }

    /// All known endpoints: first those that get new connections, by rank, and then the others.
    pub fn explain(&self) -> Vec<Explanation> {
        let preferred = self
            .monitors
            .values()
            .filter_map(|monitor| monitor.score)
            .min();
        let mut monitors: Vec<_> = self.monitors.values().collect();
        monitors.retain(|monitor| monitor.retired.is_none() || monitor.connections > 0);
        monitors.sort_by_key(|monitor| (monitor.score.is_none(), monitor.score));
        let explain = |monitor| Explanation::of(monitor, preferred, self.now);
        monitors.into_iter().map(explain).collect()
    }

    /// Whether this node's own apiserver refuses dials.
    pub(crate) fn is_own_port_closed(&self) -> bool {
        let mut all = self.monitors.values();
        all.any(|monitor| monitor.entry.is_local() && monitor.is_port_closed())
    }

    /// The addresses that were rejected as endpoints, each with its source and the reason.
    pub(crate) fn left_out(&self) -> &BTreeMap<Endpoint, (Source, LeftOut)> {
        &self.left_out
    }

    /// Each endpoint's ping history, which the next agent process receives as [`Event::Inherited`].
    pub(crate) fn histories(&self) -> Vec<(Endpoint, History)> {
        let all = self.monitors.values();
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
            Event::Ping(endpoint, event) => self.handle_ping_event(endpoint, event),
            Event::ProbeFinished(probe) => {
                if let Some(monitor) = self.monitors.get_mut(&probe.endpoint) {
                    monitor.handle_probe_result(now, probe);
                }
            }
            Event::CpuSampled(sample) => self.meter.add(now, sample),
            Event::ClientFailed(endpoint) => {
                if let Some(monitor) = self.monitors.get_mut(&endpoint) {
                    monitor.trigger_probe();
                }
            }
            Event::TrustChanged => self.monitors.values_mut().for_each(Monitor::reverify),
            Event::Connections(open) => self.count_connections(&open),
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

    fn count_connections(&mut self, open: &BTreeMap<Endpoint, u32>) {
        let (mut connections, mut knows_apiserver) = (0, false);
        for monitor in self.monitors.values_mut() {
            let count = open.get(&monitor.endpoint).copied().unwrap_or(0);
            if monitor.entry.is_load_balancer() {
                connections += count.saturating_sub(monitor.connections);
            } else {
                knows_apiserver = true;
            }
            monitor.connections = count;
        }
        if connections > 0 && knows_apiserver {
            self.log(Notice::FellBack { connections });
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
        for monitor in self.monitors.values_mut() {
            if !set.entries.contains_key(&monitor.endpoint) {
                monitor.retire(self.now);
            }
        }
        for (endpoint, entry) in set.entries {
            let now = self.now;
            self.monitor(endpoint, &entry).set_entry(now, entry);
        }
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
        self.monitors.entry(endpoint).or_insert_with(|| {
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

    fn handle_ping_event(&mut self, endpoint: Endpoint, event: PingEvent) {
        if matches!(event, PingEvent::PathWorks) {
            self.monitors
                .values_mut()
                .for_each(Monitor::handle_end_of_gap);
        }
        let Some(monitor) = self.monitors.get_mut(&endpoint) else {
            return;
        };
        match event {
            PingEvent::Answered {
                was_retransmitted: true,
                ..
            } => self.schedule.measure_loss(),
            PingEvent::Connected { .. } | PingEvent::PathWorks => {
                self.effects.push(Effect::ReleaseClients);
            }
            _ => {}
        }
        monitor.handle_ping_event(self.now, event);
    }

    /// Advances the ping timer, and emits the ping commands that are due for each endpoint. Returns
    /// whether the current interval has ended.
    fn advance_interval(&mut self) -> bool {
        let (now, context) = (self.now, self.context());
        let awaited = self.monitors.values().map(Monitor::awaited_rtt);
        let path_rtt = awaited.max().flatten().unwrap_or_default();
        let has_ended = if let Some(step) = self.schedule.take_step(now, path_rtt) {
            for monitor in self.monitors.values_mut() {
                monitor.step(step, &mut self.effects);
            }
            step.closes_interval()
        } else {
            !self
                .monitors
                .values()
                .any(|monitor| monitor.is_busy(context))
                && self.schedule.close_early(now)
        };
        if has_ended {
            self.close_interval();
        }
        has_ended
    }

    fn close_interval(&mut self) {
        let now = self.now;
        let (mut intervals, mut remote) = (Vec::new(), Vec::new());
        for monitor in self.monitors.values_mut() {
            let interval = monitor.close_interval();
            intervals.push(interval);
            if !monitor.entry.is_local() && interval != Some(Interval::Unmeasured) {
                remote.extend(interval);
            }
        }
        let is_offline = !remote.is_empty()
            && remote
                .iter()
                .all(|interval| *interval == Interval::Unreachable);
        for (monitor, interval) in self.monitors.values_mut().zip(intervals) {
            monitor.record_interval(interval, is_offline);
        }

        // Let the clients in the proxy's wait queue retry if an endpoint answers. Also let them
        // retry if an endpoint has used up its rate limit for handshakes: the engine cannot probe
        // that endpoint now, and so would not notice its recovery.
        let may_work =
            |monitor: &Monitor| monitor.is_answering() || !monitor.probes.has_probe_token(now);
        if self.monitors.values().any(may_work) {
            self.effects.push(Effect::ReleaseClients);
        }

        let is_over = |_: &Endpoint, monitor: &mut Monitor| {
            monitor.connections == 0
                && monitor
                    .retired
                    .is_some_and(|at| now >= at + RETIREMENT_GRACE)
        };
        for (endpoint, _) in self.monitors.extract_if(.., is_over) {
            self.effects.push(Effect::ForgetEndpoint(endpoint));
            self.effects
                .push(Effect::Notice(Notice::EndpointRemoved(endpoint)));
        }
    }

    fn context(&self) -> Context {
        let all = || self.monitors.values();
        let ready = || {
            all().filter(|monitor| {
                !monitor.entry.is_load_balancer() && monitor.state() == HealthState::Ready
            })
        };
        Context {
            has_answering_endpoint: all().any(Monitor::is_answering),
            has_ready_apiserver: ready().next().is_some(),
            has_responsive_apiserver: ready()
                .any(|monitor| !monitor.probes.is_overloaded(self.now)),
            has_silent_backend: all().any(Monitor::may_silence_load_balancer),
        }
    }

    fn log_health(&mut self) {
        for monitor in self.monitors.values_mut() {
            let (endpoint, to) = (monitor.endpoint, monitor.reported_state());
            let is_usable = monitor.state() == HealthState::Ready;
            let Some(transition) = monitor.tracker.update(self.now, to, is_usable) else {
                continue;
            };
            let reason = explain::health(monitor, self.now);
            self.effects.push(Effect::Notice(match transition {
                Transition::Changed { from } => Notice::HealthChanged {
                    endpoint,
                    from,
                    to,
                    reason,
                },
                Transition::Settled { from } => Notice::HealthSettled {
                    endpoint,
                    from,
                    to,
                    reason,
                    is_excused: monitor.is_excused() && to == HealthState::Suspect,
                },
                Transition::FaultLasts => Notice::FaultLasts { endpoint, reason },
            }));
        }

        // An outage begins when all endpoints are `Down`. It ends only when an endpoint answers,
        // not when one merely is not `Down`: a newly added endpoint starts in another state even if
        // it is dead, and would split one outage into two in the log.
        let all = || self.monitors.values();
        match self.outage_began {
            None if all().len() > 0
                && all().all(|monitor| monitor.state() == HealthState::Down) =>
            {
                let reasons =
                    all().map(|monitor| (monitor.endpoint, explain::health(monitor, self.now)));
                self.log(Notice::OutageBegan(reasons.collect()));
                self.outage_began = Some(self.now);
            }
            Some(began) if all().any(Monitor::is_answering) => {
                self.log(Notice::OutageEnded(self.now.since(began)));
                self.outage_began = None;
            }
            _ => {}
        }
    }

    /// Finds the shortest way to each endpoint via a control-plane node: this node's round trip to
    /// that node's apiserver, plus the round trip that the node reports to the endpoint.
    fn update_round_trips_via_peers(&mut self) {
        let mut ways = Vec::new();
        for record in &self.inputs.records {
            let apiservers = record
                .endpoints
                .iter()
                .filter_map(|endpoint| self.monitors.get(endpoint));
            if let Some(to_peer) = apiservers
                .filter_map(|monitor| monitor.latency.own_estimate())
                .min()
            {
                ways.push((to_peer, &record.round_trips));
            }
        }
        for monitor in self.monitors.values_mut() {
            monitor.latency.via_peer = ways
                .iter()
                .filter_map(|(to_peer, onward)| Some(*to_peer + *onward.get(&monitor.tag)?))
                .min();
        }
    }

    /// Ranks the endpoints for new connections, and sends the ranking to the proxy if it changed.
    fn update_routing(&mut self, all: &mut [Assessment]) {
        for (place, monitor) in self.monitors.values_mut().enumerate() {
            monitor.standing = overload::standing(&all[place], all);
            all[place].standing = monitor.standing;
        }
        let is_starting = self.now < Moment::START + DISCOVERY_TIME;
        let (mut routing, scores) = selection::route(all, is_starting, self.settings.discovers);
        routing.holds_resets = self.hold().is_some();
        for (monitor, assessment) in self.monitors.values_mut().zip(all) {
            let mut ranked = routing.upstreams.iter().zip(&scores);
            let found = ranked.find(|(upstream, _)| upstream.endpoint == monitor.endpoint);
            monitor.score = found.map(|(_, score)| *score);
            assessment.score = monitor.score;
        }
        if !routing.differs_from(&self.routing) {
            return;
        }
        if !routing.preferred().eq(self.routing.preferred()) {
            self.log(Notice::PreferredChanged {
                endpoints: routing.preferred().collect(),
                score: scores.first().copied(),
            });
        }
        let has_news = |upstream: &Upstream| self.routing.state(upstream.endpoint).is_none();
        let has_new_upstream = routing.upstreams.iter().any(has_news);
        self.routing = routing.clone();
        self.effects.push(Effect::UpdateRouting(routing));
        if has_new_upstream {
            self.effects.push(Effect::ReleaseClients);
        }
    }

    /// Tells the proxy to reset connections to failed endpoints: at once when the failure
    /// detector's decision changes, and then every second while the failure lasts.
    ///
    /// Returns whether the evicted clients must avoid an apiserver, which changes the ranking.
    fn evict(&mut self, all: &mut [Assessment], has_closed_interval: bool) -> bool {
        let (has_loss, held_by, mut avoided) =
            (self.schedule.measures_loss(), self.hold(), Vec::new());
        for (place, monitor) in self.monitors.values_mut().enumerate() {
            let before = all[place].eviction;
            let mut decision = detector::decide(&all[place], all, has_loss);
            let (eviction, stay) = (decision.eviction, decision.stay);
            monitor.record_decision(self.now, &decision, has_closed_interval);
            if before.is_some() || eviction.is_some() {
                all[place] = monitor.assess(self.now);
            }
            avoided.append(&mut decision.avoided);
            if let Some(reason) = stay
                && monitor.strain.needs_explanation()
            {
                self.effects.push(Effect::Notice(Notice::ClientsStay {
                    endpoint: monitor.endpoint,
                    reason,
                    connections: monitor.connections,
                }));
            }
            let Some(eviction) = eviction else {
                continue;
            };
            let endpoint = monitor.endpoint;
            if before.is_none() || held_by != monitor.held_by {
                self.effects.push(Effect::Notice(Notice::EvictionBegan {
                    endpoint,
                    reason: eviction.reason,
                    connections: monitor.connections,
                    held_by,
                }));
            }
            monitor.held_by = held_by;
            if held_by.is_none() && (has_closed_interval || before != Some(eviction)) {
                self.effects
                    .push(Effect::Reset(endpoint, ResetOrder::Evict(eviction)));
            }
        }
        self.probe_reference(all, has_loss);
        self.find_reference(all, has_loss);
        for (monitor, assessment) in self.monitors.values_mut().zip(all) {
            if avoided.contains(&monitor.endpoint) {
                monitor.strain.avoid(self.now);
                *assessment = monitor.assess(self.now);
            }
        }
        !avoided.is_empty()
    }

    /// Looks for an apiserver to fail over to, if an endpoint has stopped answering pings and no
    /// other is ready. Probes the apiservers that were last seen as not ready, because one may have
    /// recovered. Skips those whose own node gossips their readiness.
    fn find_reference(&mut self, all: &[Assessment], has_loss: bool) {
        let is_silent = |endpoint: &Assessment| endpoint.pings.unanswered() > 0;
        let has_reference = all
            .iter()
            .any(|endpoint| endpoint.is_reference(has_loss) && !is_silent(endpoint));
        if has_reference || !all.iter().any(is_silent) {
            return;
        }
        for (monitor, endpoint) in self.monitors.values_mut().zip(all) {
            if endpoint.state == HealthState::NotReady && !endpoint.is_reported {
                monitor.trigger_probe();
            }
        }
    }

    /// When an apiserver loses etcd, probes a ready apiserver to learn whether that one still
    /// reaches etcd, so that failing over would help. No probe is needed if a ready apiserver is
    /// known to have reached etcd since the fault began. Gossip usually tells this node that.
    fn probe_reference(&mut self, all: &[Assessment], has_loss: bool) {
        let faults = all.iter().filter(|endpoint| !endpoint.is_load_balancer());
        let Some(since) = faults
            .filter_map(|fault| Some(*fault.without_etcd.as_ref()?.start()))
            .max()
        else {
            return;
        };
        let references = self.monitors.values_mut().zip(all);
        let last_seen = references
            .filter(|(_, endpoint)| endpoint.is_reference(has_loss))
            .filter_map(|(monitor, endpoint)| Some((*endpoint.with_etcd.as_ref()?.end(), monitor)))
            .max_by_key(|(at, _)| *at);
        if let Some((at, reference)) = last_seen
            && at < since
            && self.now >= since
        {
            reference.trigger_probe();
        }
    }

    fn update_pod_orders(&mut self, all: &[Assessment]) {
        let configuration = &self.inputs.configuration;
        let mut orders = PodOrders::default();
        if configuration.steers_pods {
            orders = pods::orders(all, self.hold().is_none());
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

    /// Saves the apiserver addresses from gossip that have shown a valid certificate. Forgets a
    /// saved address once gossip no longer names it and it has been down for ten minutes, but only
    /// while another apiserver is ready.
    fn learn_addresses(&mut self) {
        let is_named = |monitor: &Monitor| {
            monitor.retired.is_none() && monitor.entry.sources.contains(&Source::Gossip)
        };
        let mut learnt = self.inputs.learnt.clone();
        if self.monitors.values().any(|monitor| {
            (is_named(monitor) || monitor.entry.is_local()) && monitor.state() == HealthState::Ready
        }) {
            learnt.retain(|endpoint| {
                self.monitors.get(endpoint).is_some_and(|monitor| {
                    let is_gone = monitor.state() == HealthState::Down
                        && self.now >= monitor.tracker.since() + policy::SILENT_MEMBER_TIME;
                    monitor.retired.is_none() && (is_named(monitor) || !is_gone)
                })
            });
        }
        let verified = self
            .monitors
            .values()
            .filter(|monitor| is_named(monitor) && monitor.is_verified());
        learnt.extend(verified.map(|monitor| monitor.endpoint));
        if learnt != self.inputs.learnt {
            self.effects.push(Effect::SaveEndpoints(learnt.clone()));
            self.change(|inputs| inputs.learnt = learnt);
        }
    }

    fn log(&mut self, notice: Notice) {
        self.effects.push(Effect::Notice(notice));
    }
}
