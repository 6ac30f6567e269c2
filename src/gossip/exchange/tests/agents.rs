//! Nodes that have an engine beside their gossip, for tests that span days or years.

use super::*;
use crate::engine::event::{
    Certificate, Configuration, Configured, Effect, HealthState, PingEvent, PingOrder,
    ProbeOutcome, ProbeRequest, ProbeResult,
};
use crate::engine::{Engine, EngineSettings, Moment, Source};
use crate::gossip::INTERVAL;

pub(super) const HOUR: Duration = Duration::from_secs(3_600);
pub(super) const DAY: Duration = Duration::from_secs(24 * 3_600);
/// The hosts of the workers. Lower hosts are control-plane nodes.
pub(super) const WORKERS: [usize; 2] = [2_001, 2_002];

pub(super) struct Agent {
    pub(super) engine: Engine,
    began: Instant,
    cached: Vec<Endpoint>,
}

/// A [`Net`], the engines of its nodes, and apiservers that answer probes at once.
pub(super) struct Agents {
    pub(super) net: Net,
    pub(super) agents: BTreeMap<usize, Agent>,
    /// The hosts whose apiserver runs, the oldest first.
    pub(super) apiservers: Vec<usize>,
    /// Counts the rounds of chitchat. It also serves as the time of day in generations.
    round: u64,
}

impl Agents {
    /// Control-plane nodes 1 to 3, and the [`WORKERS`].
    pub(super) fn new() -> Agents {
        let mut cluster = Agents {
            net: Net::new(),
            agents: BTreeMap::new(),
            apiservers: vec![1, 2, 3],
            round: 1,
        };
        for host in [1, 2, 3].into_iter().chain(WORKERS) {
            cluster.start(host, &[1]);
        }
        cluster.run(ms(2_000));
        cluster
    }

    pub(super) fn start(&mut self, host: usize, seeds: &[usize]) {
        let is_core = host < WORKERS[0];
        if is_core {
            self.net.start_core(host, self.round, seeds);
        } else {
            self.net.start_worker(host, self.round, seeds);
        }
        let own: Vec<Endpoint> = is_core.then(|| endpoint(host)).into_iter().collect();
        let local = own.iter().map(|endpoint| Configured {
            endpoint: *endpoint,
            source: Source::Local,
            server_name: None,
        });
        self.node(host)
            .events
            .push(Event::Configured(Configuration {
                endpoints: local.collect(),
                ..Configuration::default()
            }));
        let agent = Agent {
            engine: Engine::new(EngineSettings {
                advertised: own,
                discovers: true,
                seed: host as u64,
                beat: crate::engine::Beat::default(),
            }),
            began: self.net.now,
            cached: Vec::new(),
        };
        self.agents.insert(host, agent);
    }

    /// Restarts an agent from its peer cache. Its only seed is node 1.
    pub(super) fn restart(&mut self, host: usize) {
        let (saved, now) = (self.net.saved_state(host), self.net.now);
        let endpoints = self.agents[&host].cached.clone();
        self.start(host, &[1]);
        let node = self.node(host);
        node.events.push(Event::Cached(endpoints));
        node.exchange.restore(now, &saved);
    }

    pub(super) fn node(&mut self, host: usize) -> &mut TestNode {
        self.net.nodes.get_mut(&host).unwrap()
    }

    /// Ends the agent and the apiserver of a node for good.
    pub(super) fn delete(&mut self, host: usize) {
        self.net.nodes.remove(&host);
        self.agents.remove(&host);
        self.apiservers.retain(|other| *other != host);
    }

    /// Replaces the oldest control-plane node, and waits until all nodes use all apiservers.
    pub(super) fn replace(&mut self) {
        let (oldest, newest) = (self.apiservers[0], *self.apiservers.last().unwrap());
        self.apiservers.push(newest + 1);
        self.start(newest + 1, &[newest]);
        self.delete(oldest);
        self.expect_all_in_use_within(ms(5_000));
    }

    /// Waits until the ready upstreams of each running node are exactly the running apiservers.
    pub(super) fn expect_all_in_use_within(&mut self, limit: Duration) {
        let (began, all) = (self.net.now, self.endpoints());
        loop {
            self.run(INTERVAL);
            let mut running = self.running().into_iter();
            let Some(host) = running.find(|host| self.ready(*host) != all) else {
                return;
            };
            let ready = self.ready(host);
            assert!(self.net.now < began + limit, "{host}: {ready:?} of {all:?}");
        }
    }

    /// Whether each running node lists exactly the running apiservers and their nodes.
    pub(super) fn lists_only_what_runs(&self) -> bool {
        self.running().into_iter().all(|host| {
            let known = self.agents[&host].engine.explain();
            let others = self.apiservers.iter().filter(|other| **other != host);
            known.len() == self.apiservers.len() && self.listed(host).len() == others.count()
        })
    }

    /// The core members that `prismesh peers` lists on a node.
    pub(super) fn listed(&self, host: usize) -> Vec<NodeId> {
        let members = super::super::members(self.net.exchange(host), self.net.now);
        let core = members.into_iter().filter(|member| member.core);
        core.map(|member| member.node).collect()
    }

    pub(super) fn running(&self) -> Vec<usize> {
        let mut hosts = self.net.hosts();
        hosts.retain(|host| self.net.nodes[host].up);
        hosts
    }

    fn endpoints(&self) -> Vec<Endpoint> {
        self.apiservers.iter().copied().map(endpoint).collect()
    }

    fn ready(&self, host: usize) -> Vec<Endpoint> {
        let upstreams = self.agents[&host].engine.explain().into_iter();
        let ready = upstreams.filter(|one| one.eligible && one.state == HealthState::Ready);
        let mut ready: Vec<Endpoint> = ready.map(|upstream| upstream.endpoint).collect();
        ready.sort_unstable();
        ready
    }

    /// Lets the last change settle, skips a time in which nothing happens, and lets the nodes act
    /// on it.
    pub(super) fn skip(&mut self, quiet: Duration) {
        self.run(ms(3_000));
        self.net.now += quiet;
        self.run(ms(3_000));
    }

    pub(super) fn run(&mut self, span: Duration) {
        let over = self.net.now + span;
        while self.net.now < over {
            self.exchange_heartbeats();
            self.net.run(INTERVAL);
            for host in self.running() {
                self.drive(host);
            }
        }
    }

    /// One round of chitchat. Unlike [`Net::chitchat`], it carries only what members publish.
    fn exchange_heartbeats(&mut self) {
        self.round += 1;
        let (now, round, mut core) = (self.net.now, self.round, self.running());
        core.retain(|host| self.net.exchange(*host).me.config.core);
        for &host in &core {
            let mut members = BTreeMap::new();
            for &other in &core {
                let pair = (host.min(other), host.max(other));
                if other == host || self.net.cut.contains(&pair) {
                    continue;
                }
                let Exchange { catalog, me, .. } = self.net.exchange(other);
                let member = CoreMember {
                    generation: me.generation,
                    addr: addr(other),
                    live: true,
                    heartbeat: round,
                    heard: None,
                    observations: me.state.health.observations.clone(),
                    info: None,
                    verdict: None,
                    has_namesake: false,
                };
                if let Some(item) = catalog.own().cloned() {
                    let _ = self.node(host).exchange.merge(now, &item);
                }
                members.insert(node(other), member);
            }
            let exchange = &mut self.node(host).exchange;
            exchange.set_core(now, members, false);
            if exchange.me.generation <= exchange.me.generation_floor {
                exchange.begin(now, round, addr(host));
            }
        }
    }

    /// Does what the driver does.
    fn drive(&mut self, host: usize) {
        let (now, node) = (self.net.now, self.net.nodes.get_mut(&host).unwrap());
        let agent = self.agents.get_mut(&host).unwrap();
        let moment = Moment::START + (now - agent.began);
        let mut events = std::collections::VecDeque::from(std::mem::take(&mut node.events));
        if agent.engine.next_deadline() <= moment {
            events.push_back(Event::Wake);
        }
        while let Some(event) = events.pop_front() {
            for effect in agent.engine.handle(moment, event) {
                let answers = |endpoint: Endpoint| {
                    let target = Net::host(endpoint.addr());
                    let pair = (host.min(target), host.max(target));
                    self.apiservers.contains(&target) && !self.net.cut.contains(&pair)
                };
                match effect {
                    Effect::Probe(request) => {
                        events.push_back(probe_result(&request, moment, answers(request.endpoint)));
                    }
                    Effect::Ping(endpoint, order) => {
                        let event = ping_event(&order, answers(endpoint));
                        events.push_back(Event::Ping(endpoint, event));
                    }
                    Effect::Publish(health) => node.exchange.publish(now, health),
                    Effect::SaveEndpoints(endpoints) => agent.cached = Vec::from_iter(endpoints),
                    _ => {}
                }
            }
        }
    }
}

fn ping_event(order: &PingOrder, answers: bool) -> PingEvent {
    match (order, answers) {
        (PingOrder::Connect(_), true) => PingEvent::Connected {
            certificate: Certificate::Valid,
            has_http2: true,
        },
        (PingOrder::Connect(_), false) => PingEvent::ConnectFailed(ProbeOutcome::Refused),
        (_, true) => PingEvent::Answered {
            took: DELAY,
            was_retransmitted: false,
        },
        (_, false) => PingEvent::Closed,
    }
}

fn probe_result(request: &ProbeRequest, sent: Moment, answers: bool) -> Event {
    let ready = ProbeOutcome::Status {
        code: 200,
        expired: false,
    };
    Event::ProbeFinished(ProbeResult {
        endpoint: request.endpoint,
        sent,
        outcome: if answers {
            ready
        } else {
            ProbeOutcome::Refused
        },
        has_lost_etcd: false,
    })
}
