//! The driver: the one task that owns the policy engine, feeds it events in order and carries out
//! its effects.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};
use tracing::{debug, error, info, warn};

use super::reporting::counters::Counters;

use self::own_listeners::OwnListeners;
use self::pings::Pings;
use self::policy_engine::PolicyEngine;
use super::reporting::timeline::Timeline;
use super::state::learnt::Learnt;
use crate::config::Config;
use crate::engine::event::{
    Configuration, HealthState, History, Hold, LeftOut, LocalHealth, Notice, PingEvent, PodOrders,
    ProbeRequest, ResetReason, StayReason,
};
use crate::engine::policy::LASTING_FAULT_TIME;
use crate::engine::{Effect, Endpoint, Event, Explanation, Routing, Source};
use crate::gossip::crypto::Keyring;
use crate::gossip::{self, Gossip, News, Pause};
use crate::names::Resolved;
use crate::protection::verdict::Finding;
use crate::proxy::Proxy;
use crate::support::mutex::Mutex;
use crate::world::{DatagramSocket, Prober, World};

mod actions;
pub(super) mod endpoints;
pub(super) mod own_listeners;
pub(super) mod pings;
pub(crate) mod policy_engine;

/// How often to re-check this machine's addresses if the proxy listens on a wildcard address. An
/// endpoint that has become local could make the proxy connect to itself.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A new agent resets nothing until it has read the saved pause, but waits no longer than this.
const PAUSE_READ_TIME: Duration = Duration::from_secs(1);

/// Requests to the driver, the task that runs the policy engine.
pub(super) enum Command {
    /// Reply with a snapshot of the engine's state.
    Explain(oneshot::Sender<EngineStatus>),
    /// Reply with each endpoint's recent ping results, to pass to the next process in a restart.
    ListHistories(oneshot::Sender<Vec<(Endpoint, History)>>),
    /// Apply a reloaded configuration, including its gossip keys.
    Configure(Arc<Config>),
    /// Start gossip late, because its keys, its port or the node name were missing at startup.
    StartGossip(Arc<dyn DatagramSocket>, Keyring),
    /// Use the addresses that an earlier run saved to disk. Sent once, also if there are none.
    Restore(Learnt),
}

/// A snapshot of the policy engine's state, for the admin port.
#[derive(Debug)]
pub(super) struct EngineStatus {
    pub(super) endpoints: Vec<Explanation>,
    pub(super) cluster_size: u32,
    pub(super) is_own_port_closed: bool,
    /// Warnings about endpoints that the engine ignores.
    pub(super) notes: Vec<String>,
    /// The discovered addresses that are outside `allow-cidrs`.
    pub(super) excluded: Vec<Endpoint>,
    pub(super) state_file_problem: Option<Finding>,
}

/// The input channels of the driver.
pub(super) struct DriverQueues {
    /// The results of probes and pings.
    pub(super) checks: mpsc::Receiver<Event>,
    pub(super) news: watch::Receiver<News>,
    pub(super) pause: watch::Receiver<Pause>,
    pub(super) proxy_events: mpsc::Receiver<Event>,
    pub(super) resolved: watch::Receiver<Resolved>,
    pub(super) commands: mpsc::Receiver<Command>,
}

pub(super) struct Driver {
    pub(super) engine: Box<dyn PolicyEngine>,
    pub(super) world: World,
    pub(super) config: Arc<Config>,
    pub(super) own_listeners: OwnListeners,
    pub(super) inputs: DriverQueues,
    pub(super) pings: Pings,
    pub(super) routing: watch::Sender<Arc<Routing>>,
    pub(super) pod_orders: watch::Sender<PodOrders>,
    pub(super) proxy: Proxy,
    /// Empty while gossip is off or cannot start yet.
    pub(super) gossip: Arc<OnceLock<Gossip>>,
    pub(super) news: watch::Sender<News>,
    pub(super) pause: watch::Sender<Pause>,
    pub(super) was_paused: bool,
    pub(super) learnt: watch::Sender<Learnt>,
    pub(super) counters: Arc<Counters>,
    pub(super) timeline: Arc<Mutex<Timeline>>,
    /// The latest health report for peers, kept so that it can be published if gossip starts late.
    pub(super) published: LocalHealth,
}

impl Driver {
    /// Runs until the agent and its shared state are dropped.
    pub(super) async fn run(mut self) {
        let mut address_check = Instant::now();
        self.inputs.resolved.mark_unchanged();
        if self.config.gossip.is_some() {
            self.step(Event::PausedUntil(self.world.clock.now() + PAUSE_READ_TIME));
        }
        self.configure_endpoints();
        loop {
            let deadline = self.world.clock.instant(self.engine.next_deadline());
            let event = tokio::select! {
                Some(event) = self.inputs.checks.recv() => event,
                Ok(()) = self.inputs.news.changed() => {
                    self.follow_news();
                    continue;
                }
                Ok(()) = self.inputs.pause.changed() => self.follow_pause(),
                Some(event) = self.inputs.proxy_events.recv() => event,
                Ok(()) = self.inputs.resolved.changed() => {
                    self.configure_endpoints();
                    continue;
                }
                () = sleep_until(address_check), if self.own_listeners.depend_on_machine() => {
                    address_check = self.world.clock.next_tick(ADDRESS_CHECK_INTERVAL);
                    self.refresh_own_listeners();
                    continue;
                }
                command = self.inputs.commands.recv() => {
                    let Some(command) = command else { return };
                    self.handle(command);
                    continue;
                }
                () = sleep_until(deadline) => Event::Wake,
            };
            self.dispatch(event);
        }
    }

    fn handle(&mut self, command: Command) {
        match command {
            Command::Explain(reply) => {
                let endpoints = self.engine.inner().explain();
                self.counters.retain(&endpoints);
                // Ignore a failed send: the caller may have timed out.
                let _ = reply.send(EngineStatus {
                    endpoints,
                    cluster_size: self.inputs.news.borrow().cluster_size.max(1),
                    is_own_port_closed: self.engine.inner().is_own_port_closed(),
                    notes: self.ignored_endpoints(),
                    state_file_problem: self.learnt.borrow().problem.clone(),
                    excluded: self
                        .left_out(LeftOut::NotAllowed)
                        .map(|(endpoint, _)| endpoint)
                        .collect(),
                });
            }
            Command::ListHistories(reply) => _ = reply.send(self.engine.inner().histories()),
            Command::Configure(config) => {
                let old = std::mem::replace(&mut self.config, config);
                if let (Some(gossip), Some(keyring)) = (self.gossip.get(), self.config.keyring()) {
                    gossip.set_keyring(keyring);
                }
                if let Some(gossip) = self.gossip.get() {
                    gossip.set_evicts(self.config.evict);
                }
                self.configure_endpoints();
                if !self.config.has_trust_of(&old) {
                    let ca = self.world.prober.ca_fingerprints();
                    self.learnt.send_modify(|learnt| {
                        learnt.ca = ca;
                        learnt.proof.of_ca = false;
                    });
                    self.dispatch(Event::TrustChanged);
                }
            }
            Command::StartGossip(socket, keyring) => self.start_gossip(socket, keyring),
            Command::Restore(learnt) => {
                if self.config.gossip.is_some() {
                    self.dispatch(Event::Cached(Vec::from_iter(learnt.apiservers)));
                }
                self.dispatch(Event::Baseline(learnt.baseline));
                self.learnt.send_modify(|own| own.problem = learnt.problem);
                if let Some(gossip) = self.gossip.get() {
                    gossip.add_contacts(&learnt.peers);
                }
            }
        }
    }

    /// Starts gossip, unless it runs already.
    pub(super) fn start_gossip(&mut self, socket: Arc<dyn DatagramSocket>, keyring: Keyring) {
        self.gossip.get_or_init(|| {
            let config = &self.config;
            let settings = gossip::GossipSettings {
                cluster: config.cluster.clone(),
                name: config.node.clone(),
                apiservers: config.apiservers.clone(),
                advertise: config.gossip.as_ref().and_then(|gossip| gossip.advertise),
                keyring,
                pause: self.pause.clone(),
            };
            let gossip = Gossip::start(&self.world, socket, settings, self.news.clone());
            gossip.publish(self.published.clone());
            gossip.set_evicts(config.evict);
            gossip.add_contacts(&self.learnt.borrow().peers);
            gossip
        });
        self.configure_gossip();
    }

    fn follow_pause(&mut self) -> Event {
        let left = self.inputs.pause.borrow_and_update().left(Instant::now());
        match (
            left,
            std::mem::replace(&mut self.was_paused, left.is_some()),
        ) {
            (Some(left), _) => info!(seconds = left.as_secs(), "resets are paused"),
            (None, true) => info!("the pause is over"),
            (None, false) => {}
        }
        if let Some(gossip) = self.gossip.get() {
            gossip.follow_pause();
        }
        Event::PausedUntil(self.world.clock.now() + left.unwrap_or_default())
    }

    fn follow_news(&mut self) {
        let news = self.inputs.news.borrow_and_update().clone();
        // Save the control-plane nodes' gossip addresses for the next start. If no such node
        // answers now, keep the old list.
        if !news.records.is_empty() {
            self.learnt.send_modify(|learnt| {
                learnt.peers = news.addresses;
                learnt.proof.of_name = true;
            });
        }
        self.dispatch(Event::Records(news.records));
    }

    fn configure_gossip(&self) {
        let (Some(gossip), Some(settings)) = (self.gossip.get(), &self.config.gossip) else {
            return;
        };
        let resolved = self.inputs.resolved.borrow();
        let addresses = settings.seeds.iter().filter_map(|seed| resolved.get(seed));
        let addresses = addresses.flatten().copied().collect();
        gossip.set_seeds((!settings.seeds.is_empty()).then_some(addresses));
        gossip.set_load_balancers(&endpoints::load_balancers(&self.config, &resolved));
    }

    /// Passes the configured seeds and endpoints, as currently resolved, to gossip, the proxy and
    /// the engine.
    fn configure_endpoints(&mut self) {
        self.configure_gossip();
        let resolved = self.inputs.resolved.borrow().clone();
        self.proxy
            .set_redirected(endpoints::redirected(&self.config, &resolved));
        self.dispatch(Event::Configured(Configuration {
            endpoints: endpoints::configured(&self.config, &resolved),
            allowlist: self.config.allow_cidrs.clone(),
            follows_service: self.config.follows_service,
            has_redirect: self.config.redirect.is_some(),
            steers_pods: self.config.steer_pods.is_some(),
            evicts: self.config.evict,
            rebalance_after: self.config.rebalance_after,
        }));
    }

    fn left_out(&self, reason: LeftOut) -> impl Iterator<Item = (Endpoint, Source)> {
        let all = self.engine.inner().left_out().iter();
        all.filter_map(move |(endpoint, (source, why))| {
            (*why == reason).then_some((*endpoint, *source))
        })
    }

    /// Returns warnings about endpoints that the engine ignores, either because they are this
    /// agent's own listeners or because there are too many endpoints.
    fn ignored_endpoints(&self) -> Vec<String> {
        let resolved = self.inputs.resolved.borrow();
        let explain = |(endpoint, source): (Endpoint, Source)| match endpoints::name_of(
            endpoint,
            &self.config,
            &resolved,
        ) {
            Some(name) => {
                format!("{name} is left out: it resolves to this agent's own listener {endpoint}")
            }
            None => format!(
                "{endpoint} ({}) is left out: it is this agent's own listener",
                source.as_str()
            ),
        };
        let over_capacity = self.left_out(LeftOut::TooMany).count();
        let is_full = (over_capacity > 0)
            .then(|| format!("{over_capacity} endpoints are left out: too many are known"));
        self.left_out(LeftOut::OwnListener)
            .map(explain)
            .chain(is_full)
            .collect()
    }

    /// Re-checks which endpoints point back at this agent's own listeners, because the machine may
    /// have gained or lost an address.
    fn refresh_own_listeners(&mut self) {
        let known = self.engine.inner().explain();
        let known = known.into_iter().map(|known| known.endpoint);
        if let Some(own) = self.own_listeners.update(known, &*self.world.datagram) {
            self.step(Event::OwnListeners(own));
            self.configure_endpoints();
        }
    }

    /// Passes an event to the engine. If the event names one of this agent's own listeners as an
    /// endpoint, tells the engine so first, or the proxy could connect to itself.
    fn dispatch(&mut self, event: Event) {
        let endpoints = endpoints::named_by(&event);
        if !endpoints.is_empty()
            && let Some(own) = self.own_listeners.update(endpoints, &*self.world.datagram)
        {
            self.step(Event::OwnListeners(own));
        }
        self.step(event);
    }

    fn step(&mut self, event: Event) {
        match &event {
            Event::ProbeFinished(probe) => {
                self.counters.count_probe(probe.endpoint);
            }
            // No probes are sent while an endpoint has no ping connection. So that the probe metric
            // still shows the checks of a dead endpoint, count each failed connection attempt as a
            // probe.
            Event::Ping(endpoint, PingEvent::ConnectFailed(_)) => {
                self.counters.count_probe(*endpoint);
            }
            _ => {}
        }
        if !self.learnt.borrow().proof.of_ca && self.world.prober.has_verified() {
            self.learnt.send_modify(|learnt| learnt.proof.of_ca = true);
        }
        for effect in self.engine.handle(self.world.clock.now(), event) {
            self.carry_out(effect);
        }
    }

    fn carry_out(&mut self, effect: Effect) {
        match effect {
            Effect::Ping(endpoint, order) => self.pings.order(endpoint, order),
            Effect::Probe(request) => self.probe(request),
            Effect::UpdateRouting(routing) => {
                self.routing.send_replace(Arc::new(routing));
            }
            Effect::Reset(endpoint, order) => self.proxy.reset(endpoint, order),
            Effect::UpdatePodOrders(orders) => {
                self.pod_orders.send_replace(orders);
            }
            Effect::ReleaseClients => self.proxy.release_clients(),
            Effect::Publish(health) => self.publish(health),
            Effect::PublishCpu(cpu) => {
                if let Some(gossip) = self.gossip.get() {
                    gossip.set_cpu(cpu);
                }
            }
            Effect::PushRecord => {
                if let Some(gossip) = self.gossip.get() {
                    gossip.push();
                }
            }
            Effect::SaveEndpoints(endpoints) => {
                self.learnt
                    .send_modify(|learnt| learnt.apiservers = endpoints);
            }
            Effect::SaveBaseline(baseline) => {
                self.learnt
                    .send_modify(|learnt| learnt.baseline = Some(baseline));
            }
            Effect::ForgetEndpoint(endpoint) => {
                self.counters.forget(endpoint);
                self.timeline.lock().forget(endpoint);
                self.proxy.forget(endpoint);
                self.pings.forget(endpoint);
                self.world.prober.forget(endpoint);
            }
            Effect::Notice(notice) => {
                log(&notice, &*self.world.prober);
                if let Some(gossip) = self.gossip.get() {
                    actions::record(&notice, &self.config, gossip);
                }
                self.timeline.lock().note(self.world.clock.now(), notice);
            }
        }
    }

    fn probe(&self, request: ProbeRequest) {
        let (prober, results) = (self.world.prober.clone(), self.pings.events.clone());
        tokio::spawn(async move {
            let result = prober.probe(request).await;
            // Ignore a failed send: it means that the agent is shutting down.
            let _ = results.send(Event::ProbeFinished(result)).await;
        });
    }

    fn publish(&mut self, health: LocalHealth) {
        self.published = health;
        if let Some(gossip) = self.gossip.get() {
            gossip.publish(self.published.clone());
        }
    }
}

fn log(notice: &Notice, prober: &dyn Prober) {
    match notice {
        Notice::EndpointAdded { endpoint, source } => {
            info!(%endpoint, source = source.as_str(), "endpoint added");
        }
        Notice::EndpointRemoved(endpoint) => info!(%endpoint, "endpoint removed"),
        Notice::HealthChanged {
            endpoint,
            from,
            to,
            reason,
        } => {
            debug!(%endpoint, from = from.as_str(), to = to.as_str(), reason, "health transition");
        }
        Notice::FaultLasts { endpoint, reason } => {
            let minutes = LASTING_FAULT_TIME.as_secs() / 60;
            warn!(%endpoint, reason, "the endpoint has not been ready for {minutes} minutes");
        }
        Notice::HealthSettled {
            endpoint,
            from,
            to,
            reason,
            ..
        } => {
            info!(%endpoint, from = from.as_str(), to = to.as_str(), reason, "health state changed");
            if *to == HealthState::NotReady
                && let Some(reason) = prober.validity_problem(*endpoint)
            {
                warn!(%endpoint, reason, "the certificate is outside its validity period: the endpoint is used only if no other answers");
            }
        }
        Notice::PreferredChanged { score: None, .. } => {
            warn!(
                reason = "no endpoint is eligible",
                "no endpoint may receive connections"
            );
        }
        Notice::PreferredChanged {
            endpoints,
            score: Some(score),
        } => {
            let preferred: Vec<String> = endpoints.iter().map(Endpoint::to_string).collect();
            debug!(
                preferred = preferred.join(" "),
                reason = score.to_string(),
                "preferred upstreams changed"
            );
        }
        Notice::ConnectionsReset(result) => {
            let (endpoint, reason) = (result.endpoint, result.reason.as_str());
            if let Some(cause) = result.cause {
                let reason = cause.to_string();
                info!(from = %endpoint, reason, remaining = result.spared, "connection rebalanced");
            } else if result.reason == ResetReason::ClosedPort {
                info!(%endpoint, reason, reset = result.reset, spared = result.spared, "connections reset");
            } else {
                warn!(%endpoint, reason, reset = result.reset, spared = result.spared, "connections reset");
            }
        }
        Notice::EvictionBegan {
            endpoint,
            reason,
            connections,
            held_by,
        } => log_eviction(*endpoint, *reason, *connections, *held_by),
        Notice::FellBack { connections } => debug!(connections, "clients use the load balancer"),
        Notice::ClientsStay {
            endpoint,
            reason,
            connections,
        } => log_stay(*endpoint, *reason, *connections),
        Notice::EndpointLeftOut {
            endpoint,
            source,
            reason,
        } => {
            warn!(%endpoint, source = source.as_str(), "endpoint left out: {reason}");
        }
        Notice::OutageBegan(endpoints) => {
            let reasons: Vec<String> = endpoints
                .iter()
                .map(|(endpoint, reason)| format!("{endpoint}: {reason}"))
                .collect();
            let reason = reasons.join("; ");
            error!(
                reason,
                "no apiserver can be reached: clients on this node fail"
            );
        }
        Notice::OutageEnded(lasted) => info!(
            outage_s = lasted.as_secs(),
            "an apiserver can be reached again"
        ),
    }
}

fn log_eviction(endpoint: Endpoint, reason: ResetReason, connections: u32, held_by: Option<Hold>) {
    // Each restart of a healthy apiserver closes its port.
    let is_routine = reason == ResetReason::ClosedPort;
    let (evidence, reason) = (reason.to_string(), reason.as_str());
    let action = match held_by {
        Some(Hold::Setting) => "connections would be evicted, but the setting `evict` is false",
        Some(Hold::Pause) => "connections would be evicted, but resets are paused",
        None if is_routine => "ending connections to a closed port",
        None => "evicting connections",
    };
    // An apiserver that starts looks hung for some seconds, and has no connections yet.
    if connections == 0 {
        info!(%endpoint, reason, evidence, "{action}; none passes through the agent");
    } else if is_routine {
        info!(%endpoint, reason, evidence, connections, "{action}");
    } else {
        warn!(%endpoint, reason, evidence, connections, "{action}");
    }
}

fn log_stay(endpoint: Endpoint, reason: StayReason, connections: u32) {
    let (action, reason) = ("clients stay on a slow apiserver", reason.to_string());
    if connections == 0 {
        info!(%endpoint, reason, "{action}; none passes through the agent");
    } else {
        warn!(%endpoint, reason, connections, "{action}");
    }
}
