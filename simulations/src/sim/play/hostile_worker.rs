//! A program with the keyring of a worker that tries to keep news from the other workers. It
//! overhears all gossip, sends from any address, and its datagrams take no time. It drops nothing.
//!
//! In each phase it draws anew which of the [`Trick`]s it uses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use prismesh::internal::engine::NodeId;
use prismesh::internal::gossip::Keyring;
use prismesh::internal::gossip::crypto::{DatagramCipher, DatagramKind};
use prismesh::internal::gossip::wire::{Report, UNSET, Update};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use tokio::time::{Instant, interval};

use crate::sim::model::addresses::{CLUSTER, GOSSIP_PORT};
use crate::sim::model::world::WorldEvent;
use crate::sim::model::world::host::Host;
use crate::sim::model::world::udp::Packet;

const PHASE: Duration = Duration::from_secs(40);
const TICK: Duration = Duration::from_millis(100);
/// The crowd has four nodes at each of these addresses. Each tick brings so many addresses.
const CROWD: (u16, u16) = (640, 20);
/// More Reports without a cookie than a node admits from one address in a second.
const BURST: u32 = 51;
const FORGED_ECHO: [u8; 8] = [1; 8];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Trick {
    /// Reports from many addresses, so that the cluster looks large.
    Crowd,
    /// Copies each Report, with a later generation or number and other claims.
    ForgeReports,
    /// Answers each Report first, and says that there is no news.
    ForgeAnswers,
    /// The forged answers have false cookies.
    ForgeCookies,
    /// Uses up the limits of one worker's address.
    UseUpLimits,
    /// Delivers each view before the push that contains it.
    RelayViews,
    /// Sends recorded datagrams again, and their signed items in Reports.
    Replay,
}

const TRICKS: [Trick; 7] = [
    Trick::Crowd,
    Trick::ForgeReports,
    Trick::ForgeAnswers,
    Trick::ForgeCookies,
    Trick::UseUpLimits,
    Trick::RelayViews,
    Trick::Replay,
];

pub(crate) struct HostileWorker {
    host: Host,
    cipher: DatagramCipher,
    rng: StdRng,
    tricks: BTreeSet<Trick>,
    /// The first core member, to which the crowd reports.
    core: SocketAddr,
    /// The node at each address that has sent an Update.
    nodes: BTreeMap<SocketAddr, NodeId>,
    recorded: Vec<(SocketAddr, SocketAddr, Vec<u8>)>,
    items: Vec<Vec<u8>>,
    /// The worker whose limits are used up, and when that happened last at each receiver.
    victim: Option<SocketAddr>,
    bursts: BTreeMap<SocketAddr, Instant>,
    /// Addresses of the crowd that have asked for a cookie in this phase.
    crowd: u16,
    sequence: u32,
}

impl HostileWorker {
    pub(crate) fn new(host: Host, reader: &Keyring, core: SocketAddr, rng: StdRng) -> Self {
        HostileWorker {
            host,
            cipher: DatagramCipher::new(reader, CLUSTER),
            rng,
            tricks: BTreeSet::new(),
            core,
            nodes: BTreeMap::new(),
            recorded: Vec::new(),
            items: Vec::new(),
            victim: None,
            bursts: BTreeMap::new(),
            crowd: 0,
            sequence: 0,
        }
    }

    pub(crate) async fn run(mut self) {
        let mut overheard = self.host.sim.core().udp.overhear();
        let (mut phase, mut tick) = (interval(PHASE), interval(TICK));
        loop {
            tokio::select! {
                biased;
                _ = phase.tick() => {
                    self.tricks = TRICKS.into_iter().filter(|_| self.rng.random_bool(0.6)).collect();
                    (self.crowd, self.victim) = (0, None);
                }
                _ = tick.tick() => self.tick(),
                Some((from, to, bytes)) = overheard.recv() => self.overhear(from, to, bytes),
            }
        }
    }

    fn tick(&mut self) {
        if self.tricks.contains(&Trick::Crowd) && self.crowd < CROWD.0 {
            for number in self.crowd..self.crowd + CROWD.1 {
                let [high, low] = number.to_be_bytes();
                let from = SocketAddr::from(([198, 18, high, low], GOSSIP_PORT));
                let report = self.report("crowd", [1; 8]);
                self.send(from, self.core, DatagramKind::Report, report.encode());
            }
            self.crowd += CROWD.1;
        }
        if self.tricks.contains(&Trick::Replay) {
            for (from, to, bytes) in self.recorded.sample(&mut self.rng, 3) {
                self.inject(*from, *to, bytes.clone());
            }
        }
    }

    fn overhear(&mut self, from: SocketAddr, to: SocketAddr, bytes: Vec<u8>) {
        let is_to_crowd = matches!(to, SocketAddr::V4(to) if to.ip().octets()[..2] == [198, 18]);
        if is_to_crowd {
            return self.answer_as_crowd(from, to, &bytes);
        }
        if let Ok(opened) = self.cipher.open(&bytes) {
            if opened.kind == DatagramKind::Report {
                if let Some(report) = Report::decode(&opened.plaintext) {
                    self.attack_report(from, to, &report);
                }
            } else if let Some(update) = Update::decode(&opened.plaintext) {
                // The answers to forged Reports are of no use.
                if update.echo == FORGED_ECHO {
                    return;
                }
                self.attack_update(from, to, update);
            }
        }
        self.recorded.push((from, to, bytes));
    }

    /// Returns the cookie in the answer to a first Report, under four names.
    fn answer_as_crowd(&mut self, from: SocketAddr, to: SocketAddr, bytes: &[u8]) {
        let opened = self.cipher.open(bytes).ok();
        let update = opened.and_then(|opened| Update::decode(&opened.plaintext));
        if let Some(update) = update.filter(|update| update.echo == FORGED_ECHO) {
            for name in 0..4 {
                let report = Report {
                    echo: [2; 8],
                    ..self.report(&format!("{to}-{name}"), update.cookie)
                };
                self.send(to, from, DatagramKind::Report, report.encode());
            }
        }
    }

    fn attack_report(&mut self, from: SocketAddr, to: SocketAddr, report: &Report) {
        let now = Instant::now();
        if self.tricks.contains(&Trick::UseUpLimits)
            && !report.core
            && *self.victim.get_or_insert(from) == from
            && self
                .bursts
                .get(&to)
                .is_none_or(|last| now >= *last + 10 * TICK)
        {
            self.bursts.insert(to, now);
            for _ in 0..BURST {
                let forged = self.report("burst", [1; 8]);
                self.send(from, to, DatagramKind::Report, forged.encode());
            }
        }
        if self.tricks.contains(&Trick::ForgeReports) {
            let rng = &mut self.rng;
            let mut forged = Report {
                echo: FORGED_ECHO,
                sequence: report.sequence + rng.random_range(1..40),
                next_within_s: rng.random_range(0..2) * 40,
                view: u32::MAX,
                unreachable: Vec::new(),
                ..report.clone()
            };
            if rng.random_bool(0.2) {
                forged.generation = u64::MAX;
            }
            if self.tricks.contains(&Trick::Replay) {
                forged.items = self.items.sample(rng, 2).cloned().collect();
            }
            self.send(from, to, DatagramKind::Report, forged.encode());
        }
        if self.tricks.contains(&Trick::ForgeAnswers)
            && let Some(node) = self.nodes.get(&to)
        {
            let is_false = self.tricks.contains(&Trick::ForgeCookies);
            let forged = Update {
                echo: report.echo,
                cookie: if is_false { [1; 8] } else { report.cookie },
                digest: report.digest,
                view: self.items.last().cloned().unwrap_or_default(),
                ..Update::new(*node, true, from)
            };
            self.send(to, from, DatagramKind::Update, forged.encode());
        }
    }

    fn attack_update(&mut self, from: SocketAddr, to: SocketAddr, update: Update) {
        self.nodes.insert(from, update.node);
        if self.tricks.contains(&Trick::RelayViews) && update.echo == UNSET {
            let relayed = Update {
                view: update.view.clone(),
                ..Update::new(NodeId::of("nobody"), true, to)
            };
            self.send(from, to, DatagramKind::Update, relayed.encode());
        }
        self.items.extend(update.items);
        self.items
            .extend(Some(update.view).filter(|view| !view.is_empty()));
    }

    fn report(&mut self, name: &str, cookie: [u8; 8]) -> Report {
        self.sequence += 1;
        Report {
            cookie,
            echo: FORGED_ECHO,
            next_within_s: 40,
            ..Report::new(NodeId::of(name), 1, self.sequence)
        }
    }

    fn send(&self, from: SocketAddr, to: SocketAddr, kind: DatagramKind, plain: Option<Vec<u8>>) {
        if let Some(bytes) = plain.and_then(|plain| self.cipher.seal(kind, &plain)) {
            self.inject(from, to, bytes);
        }
    }

    fn inject(&self, from: SocketAddr, to: SocketAddr, bytes: Vec<u8>) {
        let mut core = self.host.sim.core();
        let Some(machine) = core.state.machine_at(to.ip(), self.host.machine) else {
            return;
        };
        let now = core.now;
        core.trace.datagram(now, from, to, &bytes);
        let packet = Packet {
            from,
            to,
            machine,
            bytes,
        };
        core.at(now, WorldEvent::Datagram(packet));
        drop(core);
        self.host.sim.wake_pump();
    }
}
