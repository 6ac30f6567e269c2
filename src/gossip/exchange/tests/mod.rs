//! Tests of many nodes that exchange Reports and Updates, with a simulated network and clock.
//!
//! All randomness derives from the seed of the tests.

mod agents;
mod blinding;
mod convergence;
mod gone;
mod hostile;
mod members;
mod names;
mod pushes;
mod years;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::Instant;

use super::{CoreMember, Exchange, ExchangeConfig};
use crate::engine::event::{AgentState, ApiserverState, LocalHealth, Observation, Role};
use crate::engine::{Endpoint, Event, NodeId};
use crate::gossip::stats::Stats;
use crate::gossip::wire::Record;
use crate::gossip::{Keyring, LocalState, SavedState};

pub(super) const CLUSTER: &str = "test";
/// The delay of the network in one direction.
pub(super) const DELAY: Duration = Duration::from_millis(1);

fn ip(host: usize) -> IpAddr {
    let [high, low] = u16::try_from(host).unwrap().to_be_bytes();
    IpAddr::from([10, 0, high, low])
}

pub(super) fn addr(host: usize) -> SocketAddr {
    SocketAddr::new(ip(host), 7447)
}

pub(super) fn name(host: usize) -> String {
    format!("node-{host}")
}

pub(super) fn node(host: usize) -> NodeId {
    NodeId::of(&name(host))
}

pub(super) fn endpoint(host: usize) -> Endpoint {
    Endpoint::from(SocketAddr::new(ip(host), 6443))
}

pub(super) fn config(name: String, core: bool) -> ExchangeConfig {
    ExchangeConfig {
        cluster: CLUSTER.to_owned(),
        name,
        core,
        names_per_address: 4,
        allow_reports: Vec::new(),
    }
}

pub(super) fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

pub(super) struct TestNode {
    pub(super) exchange: Exchange,
    pub(super) record: Option<Record>,
    pub(super) stats: Arc<Stats>,
    pub(super) events: Vec<Event>,
    /// Datagrams that the network has not taken yet.
    sends: Vec<(SocketAddr, Vec<u8>)>,
    pub(super) up: bool,
    pub(super) sent: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Datagram {
    pub(super) at: Duration,
    pub(super) from: SocketAddr,
    pub(super) to: SocketAddr,
    /// Orders the datagrams of one moment. Their bytes must not, because no seed covers the nonces.
    rank: u64,
    pub(super) bytes: Vec<u8>,
}

/// The network, its nodes by host number, and the time.
pub(super) struct Net {
    pub(super) began: Instant,
    pub(super) now: Instant,
    pub(super) nodes: BTreeMap<usize, TestNode>,
    pub(super) full: Keyring,
    pub(super) reader: Keyring,
    queue: BinaryHeap<Reverse<Datagram>>,
    /// All datagrams since the test set this to an empty list.
    pub(super) captured: Option<Vec<Datagram>>,
    pub(super) loss: f64,
    pub(super) cut: Vec<(usize, usize)>,
    rng: StdRng,
}

fn keyring(rng: &mut StdRng) -> Keyring {
    let secret = BASE64_STANDARD.encode(rng.random::<[u8; 32]>());
    Keyring::parse(format!("prismesh-full-1:{secret}").as_bytes()).unwrap()
}

impl Net {
    pub(super) fn new() -> Net {
        let mut rng = lab::seed::test_rng();
        let full = keyring(&mut rng);
        let reader = Keyring::parse(full.reader_text().as_bytes()).unwrap();
        let now = Instant::now();
        Net {
            began: now,
            now,
            nodes: BTreeMap::new(),
            full,
            reader,
            queue: BinaryHeap::new(),
            captured: None,
            loss: 0.0,
            cut: Vec::new(),
            rng,
        }
    }

    /// Core members 1 to `core`, which know each other, and workers with higher numbers, whose seed
    /// is core member 1.
    pub(super) fn cluster(core: usize, workers: usize) -> Net {
        let mut net = Net::new();
        for host in 1..=core {
            net.start_core(host, 1, &[]);
        }
        net.chitchat();
        for host in core + 1..=core + workers {
            net.start_worker(host, 1, &[1]);
        }
        net.run(ms(3_000));
        net
    }

    pub(super) fn start_core(&mut self, host: usize, generation: u64, seeds: &[usize]) {
        self.start_as(name(host), host, true, self.full.clone(), generation, seeds);
    }

    pub(super) fn start_worker(&mut self, host: usize, generation: u64, seeds: &[usize]) {
        let keyring = self.reader.clone();
        self.start(host, false, keyring, generation, seeds);
    }

    fn start(
        &mut self,
        host: usize,
        core: bool,
        keyring: Keyring,
        generation: u64,
        seeds: &[usize],
    ) {
        self.start_as(name(host), host, core, keyring, generation, seeds);
    }

    fn start_as(
        &mut self,
        name: String,
        host: usize,
        core: bool,
        keyring: Keyring,
        generation: u64,
        seeds: &[usize],
    ) {
        let local = LocalState {
            role: if core {
                Role::ControlPlane
            } else {
                Role::Worker
            },
            agent: AgentState::Running,
            endpoints: core.then(|| endpoint(host).addr()).into_iter().collect(),
            health: LocalHealth {
                apiserver: core.then_some(ApiserverState::Ready),
                observations: Vec::new(),
            },
        };
        let mut exchange = Exchange::new(
            self.now,
            config(name, core),
            keyring,
            local,
            StdRng::from_rng(&mut self.rng),
        );
        exchange.set_seeds(&seeds.iter().map(|seed| addr(*seed)).collect::<Vec<_>>());
        exchange.begin(self.now, generation, addr(host));
        let (record, stats) = (
            exchange.catalog.record(exchange.me.node).cloned(),
            exchange.stats(),
        );
        self.nodes.insert(
            host,
            TestNode {
                exchange,
                record,
                stats,
                events: Vec::new(),
                sends: Vec::new(),
                up: true,
                sent: 0,
            },
        );
    }

    /// Does what chitchat would do: core members that are up are live, and know all records.
    pub(super) fn chitchat(&mut self) {
        let now = self.now;
        let core: Vec<(usize, Record, bool)> = self
            .nodes
            .iter()
            .filter_map(|(host, node)| Some((*host, node.record.clone()?, node.up)))
            .collect();
        let signed: Vec<Vec<u8>> = self
            .nodes
            .values()
            .filter(|node| node.record.is_some())
            .flat_map(|node| node.exchange.catalog.items().cloned().collect::<Vec<_>>())
            .collect();
        for (host, _, _) in core.iter().filter(|(.., up)| *up) {
            let members =
                core.iter()
                    .filter(|(other, ..)| other != host)
                    .map(|(other, record, up)| {
                        let member = CoreMember {
                            generation: record.generation,
                            addr: addr(*other),
                            live: *up,
                            heartbeat: 1,
                            heard: None,
                            observations: Vec::new(),
                            info: None,
                            verdict: None,
                            has_namesake: false,
                        };
                        (node(*other), member)
                    });
            let exchange = &mut self.nodes.get_mut(host).unwrap().exchange;
            for item in &signed {
                let _ = exchange.merge(now, item);
            }
            exchange.set_core(now, members.collect(), false);
        }
        self.collect();
    }

    /// A core member changes its record.
    pub(super) fn change(&mut self, host: usize, change: impl FnOnce(&mut Record)) {
        let now = self.now;
        let node = self.nodes.get_mut(&host).unwrap();
        let record = node.record.as_mut().unwrap();
        record.version += 1;
        change(record);
        let record = record.clone();
        node.exchange.me.state.health.apiserver = record.apiserver;
        node.exchange.sign_record(now, record);
    }

    pub(super) fn observe(&mut self, host: usize, observations: Vec<Observation>) {
        let now = self.now;
        let exchange = &mut self.nodes.get_mut(&host).unwrap().exchange;
        exchange.publish(
            now,
            LocalHealth {
                observations,
                ..exchange.me.state.health.clone()
            },
        );
        // A change of numbers alone would wait for the next periodic Report.
        exchange.reporter.report_change(now);
    }

    pub(super) fn saved_state(&mut self, host: usize) -> SavedState {
        self.nodes
            .get_mut(&host)
            .unwrap()
            .exchange
            .state_to_save(self.now, true)
            .unwrap()
    }

    pub(super) fn exchange(&self, host: usize) -> &Exchange {
        &self.nodes[&host].exchange
    }

    /// Whether a node holds the present record of a core member.
    pub(super) fn knows(&self, host: usize, other: usize) -> bool {
        self.exchange(host).catalog.record(node(other)) == self.nodes[&other].record.as_ref()
    }

    pub(super) fn sees(&self, host: usize, other: usize) -> bool {
        self.exchange(host).is_live(self.now, node(other))
    }

    pub(super) fn hosts(&self) -> Vec<usize> {
        self.nodes.keys().copied().collect()
    }

    fn host(addr: SocketAddr) -> usize {
        match addr.ip() {
            IpAddr::V4(ip) => usize::from(ip.octets()[2]) << 8 | usize::from(ip.octets()[3]),
            IpAddr::V6(_) => 0,
        }
    }

    /// Sends a datagram with any source address.
    pub(super) fn inject(&mut self, from: SocketAddr, to: SocketAddr, bytes: Vec<u8>) {
        self.queue.push(Reverse(Datagram {
            at: self.now - self.began + DELAY,
            from,
            to,
            rank: self.rng.random(),
            bytes,
        }));
    }

    /// Drops all datagrams that have not arrived yet.
    pub(super) fn lose_all(&mut self) {
        self.queue.clear();
    }

    fn collect(&mut self) {
        let at = self.now - self.began;
        for (host, node) in &mut self.nodes {
            node.events
                .extend(std::iter::from_fn(|| node.exchange.next_event()));
            for (to, bytes) in std::mem::take(&mut node.sends) {
                let datagram = Datagram {
                    at: at + DELAY,
                    from: addr(*host),
                    to,
                    rank: self.rng.random(),
                    bytes,
                };
                node.sent += 28 + datagram.bytes.len() as u64;
                if let Some(captured) = &mut self.captured {
                    captured.push(datagram.clone());
                }
                let cut = self.cut.contains(&(*host, Net::host(to)))
                    || self.cut.contains(&(Net::host(to), *host));
                if node.up && !cut && !self.rng.random_bool(self.loss) {
                    self.queue.push(Reverse(datagram));
                }
            }
        }
    }

    /// Lets time pass.
    pub(super) fn run(&mut self, span: Duration) {
        self.run_until(span, |_| false);
    }

    /// Lets time pass until the condition holds, and returns how long that took; [`None`] after
    /// `within`.
    pub(super) fn run_until(
        &mut self,
        within: Duration,
        holds: impl Fn(&Net) -> bool,
    ) -> Option<Duration> {
        let (from, over) = (self.now, self.now + within);
        loop {
            self.collect();
            if holds(self) {
                return Some(self.now - from);
            }
            let timer = self
                .nodes
                .values()
                .filter(|node| node.up)
                .filter_map(|node| node.exchange.next_tick())
                .min();
            let arrival = self
                .queue
                .peek()
                .map(|Reverse(datagram)| self.began + datagram.at);
            let Some(next) = timer
                .into_iter()
                .chain(arrival)
                .min()
                .filter(|next| *next <= over)
            else {
                self.now = over;
                return None;
            };
            self.now = self.now.max(next);
            while self
                .queue
                .peek()
                .is_some_and(|Reverse(datagram)| self.began + datagram.at <= self.now)
            {
                let Some(Reverse(datagram)) = self.queue.pop() else {
                    break;
                };
                self.deliver(&datagram);
            }
            for node in self.nodes.values_mut().filter(|node| node.up) {
                node.sends.extend(node.exchange.tick(self.now));
            }
        }
    }

    fn deliver(&mut self, datagram: &Datagram) {
        let now = self.now;
        let Some(node) = self
            .nodes
            .get_mut(&Net::host(datagram.to))
            .filter(|node| node.up)
        else {
            return;
        };
        let opened = node
            .exchange
            .cipher
            .open(&datagram.bytes)
            .map_err(|error| error.reason);
        match opened.and_then(|opened| node.exchange.receive(now, datagram.from, &opened)) {
            Ok(answer) => node
                .sends
                .extend(answer.map(|answer| (datagram.from, answer))),
            Err(reason) => node.stats.count_drop(reason),
        }
    }
}
