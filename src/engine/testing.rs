//! An engine with scripted endpoints, for tests of cases that the simulator does not model.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use super::event::*;
use super::{Endpoint, Engine, EngineSettings, Explanation, Moment, Routing, Source, Tick};

pub(crate) const ROUND_TRIP: Duration = Duration::from_millis(1);
/// The last octet of the load balancer's IP address.
pub(crate) const LOAD_BALANCER: u8 = 9;

pub(crate) fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

pub(crate) fn apiserver(number: u8) -> Endpoint {
    SocketAddr::from(([10, 0, 0, number], 6443)).into()
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Server {
    /// Answers pings, and `/readyz` with this status.
    Status(u16),
    WithoutHttp2,
    /// Each ping is answered after a retransmission.
    Lossy,
    /// Answers pings after this time.
    Slow(Duration),
    /// The process hangs, but its kernel still accepts connections and sends ACKs.
    Hung,
    /// Loses all packets.
    Silent,
    Refusing,
    /// Refuses new connections, and drops the packets of established ones.
    Rejecting,
    /// Drops new connections, and serves established ones.
    DroppingDials,
    /// Refuses new connections, and serves established ones.
    RefusingDials,
    /// Fails its check of etcd.
    WithoutEtcd,
    /// Answers pings, and no request.
    Stuck,
    /// Has an expired certificate.
    Expired,
    /// Closes each probe's connection after the handshake.
    Closing,
}

pub(crate) struct Harness {
    pub(crate) engine: Engine,
    pub(crate) now: Moment,
    pub(crate) configuration: Configuration,
    /// An endpoint that is missing here is healthy.
    pub(crate) servers: BTreeMap<Endpoint, Server>,
    /// The round trips that differ from [`ROUND_TRIP`].
    pub(crate) round_trips: BTreeMap<Endpoint, Duration>,
    pub(crate) is_cut_off: bool,
    /// The endpoints whose current ping connection loses all packets.
    pub(crate) dropped_flows: BTreeSet<Endpoint>,
    /// Future events, with their delivery times.
    pub(super) queue: Vec<(Moment, Event)>,
    /// Ping replies that are held back until their endpoint recovers.
    postponed: Vec<(Endpoint, PingEvent)>,
    pub(crate) effects: Vec<(Moment, Effect)>,
}

impl Harness {
    /// A worker that has run for a minute, with `listed` as the backends of the Service
    /// `kubernetes`.
    pub(crate) fn new(listed: &[u8]) -> Harness {
        let mut harness = Harness::unstarted(listed);
        harness.run_for(secs(60));
        harness
    }

    /// An enabled worker without `allow-cidrs` that has run for a minute. It has started with the
    /// baseline `saved`.
    pub(crate) fn enabled(listed: &[u8], saved: Option<&[u8]>) -> Harness {
        let mut harness = Harness::unstarted(&[]);
        harness.configuration.follows_service = true;
        harness.configure(Source::Service, listed);
        let saved = saved.map(|numbers| numbers.iter().copied().map(apiserver).collect());
        harness.handle(Event::Baseline(saved));
        harness.run_for(secs(60));
        harness
    }

    pub(crate) fn unstarted(listed: &[u8]) -> Harness {
        Harness::with_seed(listed, 7)
    }

    pub(crate) fn with_seed(listed: &[u8], seed: u64) -> Harness {
        let settings = EngineSettings {
            advertised: Vec::new(),
            discovers: true,
            seed,
            tick: Tick::default(),
        };
        let mut harness = Harness {
            engine: Engine::new(settings),
            now: Moment::START,
            configuration: Configuration::default(),
            servers: BTreeMap::new(),
            round_trips: BTreeMap::new(),
            is_cut_off: false,
            dropped_flows: BTreeSet::new(),
            queue: Vec::new(),
            postponed: Vec::new(),
            effects: Vec::new(),
        };
        harness.configuration.evicts = true;
        harness.configuration.rebalance_after = Some(Duration::from_hours(1));
        harness.configuration.steers_pods = true;
        harness.configure(Source::LoadBalancer, &[LOAD_BALANCER]);
        harness.configure(Source::Service, listed);
        harness
    }

    /// Replaces the endpoints of one source.
    pub(crate) fn configure(&mut self, source: Source, numbers: &[u8]) {
        let endpoints = &mut self.configuration.endpoints;
        endpoints.retain(|configured| configured.source != source);
        endpoints.extend(numbers.iter().map(|number| Configured {
            endpoint: apiserver(*number),
            source,
            server_name: None,
        }));
        self.handle(Event::Configured(self.configuration.clone()));
    }

    /// Changes the Service's list as the root service does, which keeps former addresses.
    pub(crate) fn list(&mut self, numbers: &[u8]) {
        let endpoints = &mut self.configuration.endpoints;
        endpoints.retain(|old| !numbers.iter().any(|new| old.endpoint == apiserver(*new)));
        for old in endpoints {
            if old.source == Source::Service {
                old.source = Source::Departed;
            }
        }
        self.configure(Source::Service, numbers);
    }

    /// Simulates a control-plane node that gossips its apiserver's address and status.
    pub(crate) fn announce(&mut self, number: u8, status: ApiserverState) {
        let mut records = self.engine.inputs.records.clone();
        let is_its = |record: &mut MemberRecord| record.endpoints == [apiserver(number)];
        let before = records.extract_if(.., is_its).last();
        records.push(MemberRecord {
            cpu: before.and_then(|record| record.cpu),
            status: Some(status),
            endpoints: vec![apiserver(number)],
            ..MemberRecord::default()
        });
        self.handle(Event::Records(records));
    }

    /// Simulates a control-plane node that pushes its apiserver's `[used, load, spare]` CPU. Without other
    /// processes, it would get at least one core.
    pub(crate) fn push_cpu(&mut self, number: u8, [used, load, spare]: [u32; 3]) {
        let is_its = |record: &MemberRecord| record.endpoints == [apiserver(number)];
        if !self.engine.inputs.records.iter().any(is_its) {
            self.announce(number, ApiserverState::Ready);
        }
        let mut records = self.engine.inputs.records.clone();
        for record in records.iter_mut().filter(|record| is_its(record)) {
            record.cpu = Some(Cpu {
                used,
                load,
                spare,
                limit: (used + spare).max(1_000),
                serial: record.cpu.map_or(0, |cpu| cpu.serial.wrapping_add(1)),
            });
        }
        self.handle(Event::Records(records));
    }

    pub(crate) fn set(&mut self, number: u8, server: Server) {
        self.servers.insert(apiserver(number), server);
        if server == Server::Refusing {
            self.handle(Event::Ping(apiserver(number), PingEvent::Closed));
        }
    }

    fn server(&self, endpoint: Endpoint) -> Server {
        match self.servers.get(&endpoint) {
            _ if self.is_cut_off => Server::Silent,
            server => server.copied().unwrap_or(Server::Status(200)),
        }
    }

    pub(crate) fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        for (endpoint, answer) in std::mem::take(&mut self.postponed) {
            self.answer(endpoint, answer);
        }
        loop {
            self.queue.sort_by_key(|(at, _)| *at);
            let deadline = self.engine.next_deadline();
            let next = self
                .queue
                .first()
                .map(|(at, _)| *at)
                .filter(|at| *at <= deadline);
            if next.unwrap_or(deadline) > end {
                self.now = end;
                return;
            }
            self.now = self.now.max(next.unwrap_or(deadline));
            let event = next.map_or(Event::Wake, |_| self.queue.remove(0).1);
            self.handle(event);
        }
    }

    pub(crate) fn handle(&mut self, event: Event) {
        for effect in self.engine.handle(self.now, event) {
            match &effect {
                Effect::Ping(endpoint, order) => self.ping(*endpoint, order),
                Effect::Probe(request) => self.probe(request),
                _ => {}
            }
            self.effects.push((self.now, effect));
        }
    }

    fn ping(&mut self, endpoint: Endpoint, order: &PingOrder) {
        let server = self.server(endpoint);
        let rtt = *self.round_trips.get(&endpoint).unwrap_or(&ROUND_TRIP);
        match order {
            PingOrder::Connect(_) => _ = self.dropped_flows.remove(&endpoint),
            PingOrder::Ping | PingOrder::CheckAck if self.dropped_flows.contains(&endpoint) => {
                return;
            }
            _ => {}
        }
        let mut report = |after, event| {
            self.queue
                .push((self.now + after, Event::Ping(endpoint, event)));
        };
        match (order, server) {
            (PingOrder::Connect(request), Server::Silent | Server::DroppingDials) => {
                let outcome = ProbeOutcome::DialTimedOut;
                report(request.limits.dial, PingEvent::ConnectFailed(outcome));
            }
            (
                PingOrder::Connect(_),
                Server::Refusing | Server::Rejecting | Server::RefusingDials,
            ) => {
                report(ROUND_TRIP, PingEvent::ConnectFailed(ProbeOutcome::Refused));
            }
            (PingOrder::Connect(_), _) => {
                report(Duration::ZERO, PingEvent::Dialled { rtt });
                let has_http2 = server != Server::WithoutHttp2;
                let certificate = match server {
                    Server::Expired => Certificate::Expired,
                    _ => Certificate::Valid,
                };
                self.answer(
                    endpoint,
                    PingEvent::Connected {
                        certificate,
                        has_http2,
                    },
                );
            }
            (PingOrder::Ping, Server::Slow(took)) => {
                let answer = PingEvent::Answered {
                    took,
                    was_retransmitted: false,
                };
                report(took, answer);
            }
            (PingOrder::Ping, _) => {
                let (took, was_retransmitted) = (rtt, server == Server::Lossy);
                self.answer(
                    endpoint,
                    PingEvent::Answered {
                        took,
                        was_retransmitted,
                    },
                );
            }
            (PingOrder::Dial, Server::Refusing | Server::Rejecting | Server::RefusingDials) => {
                report(ROUND_TRIP, PingEvent::DialRefused);
            }
            (PingOrder::Dial, Server::DroppingDials) => {}
            (_, Server::Silent | Server::Refusing | Server::Rejecting) => {}
            (PingOrder::CheckAck, _) => report(Duration::ZERO, PingEvent::Acknowledged),
            (PingOrder::Dial, _) => report(ROUND_TRIP, PingEvent::PathWorks),
        }
    }

    fn answer(&mut self, endpoint: Endpoint, answer: PingEvent) {
        match self.server(endpoint) {
            Server::Hung | Server::Silent | Server::Rejecting => {
                self.postponed.push((endpoint, answer));
            }
            _ => self
                .queue
                .push((self.now + ROUND_TRIP, Event::Ping(endpoint, answer))),
        }
    }

    fn probe(&mut self, request: &ProbeRequest) {
        let status = |code| {
            (
                ROUND_TRIP,
                ProbeOutcome::Status {
                    code,
                    expired: false,
                },
            )
        };
        let server = self.server(request.endpoint);
        let (took, outcome) = match server {
            Server::Status(code) => status(code),
            Server::WithoutEtcd => status(500),
            Server::WithoutHttp2 | Server::Lossy | Server::Slow(_) => status(200),
            Server::Stuck => (request.limits.answer, ProbeOutcome::AnswerTimedOut),
            Server::Expired => (
                ROUND_TRIP,
                ProbeOutcome::Status {
                    code: 200,
                    expired: true,
                },
            ),
            Server::Closing => (ROUND_TRIP, ProbeOutcome::Closed),
            Server::Hung => (request.limits.handshake, ProbeOutcome::HandshakeTimedOut),
            Server::Silent | Server::DroppingDials => {
                (request.limits.dial, ProbeOutcome::DialTimedOut)
            }
            Server::Refusing | Server::Rejecting | Server::RefusingDials => {
                (ROUND_TRIP, ProbeOutcome::Refused)
            }
        };
        let result = ProbeResult {
            endpoint: request.endpoint,
            sent: self.now,
            outcome,
            failed_check: (server == Server::WithoutEtcd).then(|| "etcd".to_owned()),
        };
        self.queue
            .push((self.now + took, Event::ProbeFinished(result)));
    }

    /// The numbers of the endpoints that may get new connections.
    pub(crate) fn explanation(&self, number: u8) -> Explanation {
        let mut all = self.engine.explain().into_iter();
        all.find(|known| known.endpoint == apiserver(number))
            .unwrap()
    }

    pub(crate) fn routing(&self) -> &Routing {
        &self.engine.routing
    }

    pub(crate) fn settled_states(&self) -> Vec<HealthState> {
        let states = self.effects.iter().filter_map(|(_, effect)| match effect {
            Effect::Notice(Notice::HealthSettled { to, .. }) => Some(*to),
            _ => None,
        });
        states.collect()
    }

    pub(crate) fn eligible(&self) -> Vec<u8> {
        let is_eligible = |number: &u8| self.engine.routing.state(apiserver(*number)).is_some();
        (1..=LOAD_BALANCER).filter(is_eligible).collect()
    }

    /// When the first eviction was ordered, and why.
    pub(crate) fn first_eviction(&self) -> Option<(Moment, ResetReason)> {
        let (at, eviction) = self.evictions().next()?;
        Some((at, eviction.reason))
    }

    /// The number of TLS handshakes that the engine has ordered for this endpoint.
    pub(crate) fn handshakes(&self, number: u8) -> usize {
        self.count(|effect| match effect {
            Effect::Probe(request) | Effect::Ping(_, PingOrder::Connect(request)) => {
                request.endpoint == apiserver(number)
            }
            _ => false,
        })
    }

    /// The evictions that the engine has ordered, with their times.
    pub(crate) fn evictions(&self) -> impl Iterator<Item = (Moment, Eviction)> {
        self.effects.iter().filter_map(|(at, effect)| match effect {
            Effect::Reset(_, ResetOrder::Evict(eviction)) => Some((*at, *eviction)),
            _ => None,
        })
    }

    pub(crate) fn count(&self, is_wanted: impl Fn(&Effect) -> bool) -> usize {
        self.effects
            .iter()
            .filter(|(_, effect)| is_wanted(effect))
            .count()
    }
}
