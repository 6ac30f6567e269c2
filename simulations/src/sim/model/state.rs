//! The state of the modelled world at one moment: machines, apiservers, network rules, DNS.
//!
//! A published `State` never changes. Each change creates a new one, and `History` keeps the old
//! ones, so that invariants can look up the state at any time without asking an agent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::{Index, IndexMut};
use std::sync::Arc;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// Milliseconds since the start of the simulation, which is also the resolution of its clock.
pub(crate) type Ms = u64;

/// Index into [`State::machines`].
pub(crate) type MachineId = usize;

/// One process of an agent. Each start gets a new id.
pub(crate) type RunId = u64;

pub(crate) type ConnId = u64;

#[derive(Clone, Debug)]
pub(crate) struct State {
    pub(crate) zones: Arc<Zones>,
    pub(crate) machines: MachineList,
    /// All addresses where an apiserver or the load balancer answers, used to answer, or is
    /// impersonated.
    pub(crate) servers: BTreeMap<SocketAddr, Server>,
    /// Loss, delays and partitions in force.
    pub(crate) rules: Vec<Rule>,
    /// DNS records. A missing name does not exist.
    pub(crate) names: BTreeMap<String, DnsAnswer>,
    /// Number of faults in force.
    pub(crate) faults: usize,
    /// Derived from `machines`; see [`State::index`].
    pub(crate) by_ip: Arc<BTreeMap<IpAddr, MachineId>>,
}

/// All machines. States share the machines that have not changed, so that thousands of them fit
/// into the history.
#[derive(Clone, Debug)]
pub(crate) struct MachineList(Vec<Arc<Machine>>);

impl MachineList {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn get(&self, id: MachineId) -> Option<&Machine> {
        self.0.get(id).map(Arc::as_ref)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Machine> + Clone {
        self.0.iter().map(Arc::as_ref)
    }

    /// The machines that may have changed since `before`, each with its old and its new value.
    pub(crate) fn changed<'a>(
        &'a self,
        before: &'a MachineList,
    ) -> impl Iterator<Item = (MachineId, &'a Machine, &'a Machine)> {
        let changed = before
            .0
            .iter()
            .zip(&self.0)
            .enumerate()
            .filter(|(_, (was, is))| !Arc::ptr_eq(was, is));
        changed.map(|(id, (was, is))| (id, &**was, &**is))
    }
}

impl FromIterator<Machine> for MachineList {
    fn from_iter<I: IntoIterator<Item = Machine>>(machines: I) -> MachineList {
        MachineList(machines.into_iter().map(Arc::new).collect())
    }
}

impl Index<MachineId> for MachineList {
    type Output = Machine;

    fn index(&self, id: MachineId) -> &Machine {
        &self.0[id]
    }
}

impl IndexMut<MachineId> for MachineList {
    fn index_mut(&mut self, id: MachineId) -> &mut Machine {
        Arc::make_mut(&mut self.0[id])
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Zones {
    /// One-way delay between zones in ms, at least 1.
    pub(crate) one_way: Vec<Vec<u32>>,
    /// Maximum deviation of a packet's delay, as a share of it.
    pub(crate) jitter: f64,
}

#[derive(Clone, Debug)]
pub(crate) struct Machine {
    pub(crate) name: Arc<str>,
    pub(crate) zone: usize,
    pub(crate) addrs: Vec<IpAddr>,
    /// The address that others see, if the machine is behind a NAT.
    pub(crate) nat: Option<IpAddr>,
    /// Powered on.
    pub(crate) up: bool,
    pub(crate) agent: ProcessState,
    /// Offset of its wall clock, in ms.
    pub(crate) clock_off: i64,
    /// CAs in the file that its agent reads.
    pub(crate) trusts: BTreeSet<u32>,
    /// Networks in which its agent accepts endpoints that only gossip or the cache names; empty:
    /// all.
    pub(crate) allows: Vec<IpNet>,
    /// Endpoints that its configuration names.
    pub(crate) configured: BTreeSet<SocketAddr>,
    /// Gossip seeds that its configuration names.
    pub(crate) seeds: BTreeSet<SocketAddr>,
    /// Endpoints that its agent advertises.
    pub(crate) advertises: BTreeSet<SocketAddr>,
    /// Its agent takes part in gossip.
    pub(crate) gossips: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProcessState {
    Off,
    Running,
    /// The process exists but does not run, as after SIGSTOP.
    Stalled,
    /// It drains its connections before it exits.
    Stopping,
    /// It restarts, and its connections wait for the next process.
    HandingOver,
}

impl ProcessState {
    /// Whether the agent serves clients and takes part in gossip.
    pub(crate) fn runs(self) -> bool {
        matches!(self, ProcessState::Running | ProcessState::Stopping)
    }

    /// Whether established connections may notice at most a short pause.
    pub(crate) fn keeps_connections(self) -> bool {
        matches!(self, ProcessState::Running | ProcessState::HandingOver)
    }
}

/// The server at an address: an apiserver, the load balancer, another program, or one that is gone.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Server {
    pub(crate) machine: MachineId,
    pub(crate) mode: Mode,
    /// Increases with each process at this address.
    pub(crate) incarnation: u64,
    /// The CA that signed its certificate.
    pub(crate) ca: u32,
    /// Its certificate is outside its validity period.
    pub(crate) expired: bool,
    /// Backends, if this is the load balancer.
    pub(crate) backends: Option<Arc<[SocketAddr]>>,
}

/// How an apiserver behaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Mode {
    Ready,
    /// Serves requests and answers `/readyz` with 500.
    NotReady,
    /// Serves requests and answers `/readyz` with this status: 403 while it has not loaded RBAC, 401
    /// if anonymous access is off.
    DeniesReadyz(u16),
    /// The kernel accepts connections and the process does not answer.
    Hung,
    /// The port is closed.
    Refusing,
    /// Packets to and from the server are dropped.
    Dropping,
    /// Only its own machine reaches the server. Packets from other machines are dropped.
    Unrouted,
    /// Each answer takes this many ms longer.
    Slow(u32),
    /// Can bear this percentage of the load that it has when the mode begins. Beyond that its answers
    /// take longer, up to [`MAX_OVERLOAD_DELAY`].
    Capacity(u32),
    /// Answers `/readyz` with 429, and each answer takes 300 ms longer.
    Overloaded,
    /// Answers `/readyz` after a delay drawn from this range in ms, sometimes with 500.
    LateReadyz(u32, u32),
    /// etcd does not answer. `/readyz` fails after a while, requests that need etcd wait until it
    /// recovers, and watches stay open without events.
    EtcdFrozen,
    /// The port is closed; open connections are served.
    Closed,
    /// Does not read uploads, so the TCP windows of their connections close. Everything else is
    /// served.
    NotReading,
    /// The accept queue is full: SYNs are dropped, and open connections are served.
    QueueFull,
    /// Out of file descriptors: the kernel accepts connections that the process never picks up, and
    /// open connections are served.
    NoDescriptors,
    /// Presents a certificate of another CA.
    WrongCertificate,
    /// Presents a certificate of the cluster's CA whose algorithm agents cannot verify and clients
    /// can.
    UnsupportedCertificate,
    /// Accepts connections and answers without TLS.
    NotTls,
    /// Like [`Mode::Refusing`], for good.
    Gone,
}

/// Time to answer a ClientHello, in ms.
pub(crate) const HELLO_DURATION: Ms = 2;

/// Time to answer a small request, in ms.
pub(crate) const REQUEST_DURATION: Ms = 1;

/// Additional time for an answer of an apiserver with twice the load that it can bear, in ms.
pub(crate) const MAX_OVERLOAD_DELAY: Ms = 10_000;

/// Without etcd, `/readyz` takes up to this long in ms, as measured with real apiservers.
const MAX_READYZ_WITHOUT_ETCD: Ms = 4_100;

impl Server {
    /// Changes the mode. A server that returns after a crash is a new process.
    pub(crate) fn set_mode(&mut self, mode: Mode) {
        let gone = |mode: Mode| matches!(mode, Mode::Refusing | Mode::Gone);
        if gone(self.mode) && !gone(mode) && self.backends.is_none() {
            self.incarnation += 1;
        }
        // Another kind of certificate means a new process as well.
        let another = |mode: Mode| match mode {
            Mode::WrongCertificate | Mode::NotTls => 1,
            Mode::UnsupportedCertificate => 2,
            _ => 0,
        };
        if another(self.mode) != another(mode) {
            self.incarnation += 1;
        }
        self.mode = mode;
    }

    /// Whether packets between the server and `machine` are dropped, whatever the network rules
    /// say.
    pub(crate) fn vanishes_for(&self, machine: MachineId) -> bool {
        self.mode == Mode::Dropping || (self.mode == Mode::Unrouted && machine != self.machine)
    }

    /// Like [`Mode::serves`], for the connections of one machine.
    pub(crate) fn serves(&self, machine: MachineId) -> bool {
        self.mode.serves() || (self.mode == Mode::Unrouted && machine == self.machine)
    }
}

impl Mode {
    /// Maximum additional delay of an answer, in ms.
    pub(crate) fn delay(self) -> u64 {
        match self {
            Mode::Slow(ms) => ms.into(),
            Mode::Capacity(_) => MAX_OVERLOAD_DELAY,
            Mode::Overloaded => 300,
            _ => 0,
        }
    }

    /// Maximum additional delay of `/readyz`, in ms.
    pub(crate) fn readyz_delay(self) -> u64 {
        match self {
            Mode::LateReadyz(_, max) => max.into(),
            Mode::EtcdFrozen => MAX_READYZ_WITHOUT_ETCD,
            other => other.delay(),
        }
    }

    /// Whether a server in this mode accepts connections, presents a valid certificate and
    /// eventually answers `/readyz`.
    pub(crate) fn serves(self) -> bool {
        let late = matches!(self, Mode::LateReadyz(..) | Mode::EtcdFrozen);
        late || matches!(
            self,
            Mode::Ready
                | Mode::NotReady
                | Mode::DeniesReadyz(_)
                | Mode::Overloaded
                | Mode::Slow(_)
                | Mode::Capacity(_)
                | Mode::NotReading
        )
    }
}

/// What DNS answers for a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DnsAnswer {
    Is(Vec<IpAddr>),
    /// One of these sets of addresses at a time, in turn.
    Rotating(Vec<Vec<IpAddr>>),
    /// SERVFAIL.
    Fails,
    /// No answer at all.
    Silent,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Traffic {
    Gossip,
    Api,
}

/// An impairment of packets from some machines to others.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Rule {
    /// The step that added the rule and removes it again.
    pub(crate) id: u64,
    pub(crate) from: Arc<BTreeSet<MachineId>>,
    pub(crate) to: Arc<BTreeSet<MachineId>>,
    /// Applies to this traffic only; [`None`]: to all.
    pub(crate) class: Option<Traffic>,
    pub(crate) what: Impairment,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Impairment {
    Block,
    /// New connections fail at once with a permission error, as with a firewall rule.
    Forbid,
    /// Probability of loss.
    Loss(f64),
    /// Additional delay in ms.
    Delay(u32),
    /// Maximum deviation of the delay, as a share of it.
    Jitter(f64),
    /// Longer datagrams are dropped.
    Mtu(usize),
    /// Longer TCP segments are dropped, each time they are sent.
    Segment(usize),
    /// Probability that a datagram is duplicated.
    Twice(f64),
    /// Probability that a datagram arrives after later ones.
    Late(f64),
}

/// The path from one machine to another with all rules applied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Link {
    pub(crate) open: bool,
    pub(crate) forbidden: bool,
    pub(crate) loss: f64,
    pub(crate) delay: u32,
    pub(crate) jitter: f64,
    pub(crate) mtu: usize,
    pub(crate) segment: usize,
    pub(crate) twice: f64,
    pub(crate) late: f64,
}

impl Link {
    /// Whether the path drops the segments of a ClientHello because of their length.
    pub(crate) fn swallows_hellos(&self) -> bool {
        self.segment < super::wire::CLIENT_HELLO_BYTES
    }
}

/// The path within one machine.
const LOOPBACK: Link = Link {
    open: true,
    forbidden: false,
    loss: 0.0,
    delay: 0,
    jitter: 0.0,
    mtu: usize::MAX,
    segment: usize::MAX,
    twice: 0.0,
    late: 0.0,
};

impl State {
    /// Updates `by_ip` after addresses have changed.
    pub(crate) fn index(&mut self) {
        let addrs = self.machines.iter().enumerate();
        self.by_ip = Arc::new(
            addrs
                .flat_map(|(id, machine)| {
                    machine
                        .addrs
                        .iter()
                        .chain(&machine.nat)
                        .map(move |ip| (*ip, id))
                })
                .collect(),
        );
    }

    /// The machine with this address. A loopback address is `asker`'s own.
    pub(crate) fn machine_at(&self, ip: IpAddr, asker: MachineId) -> Option<MachineId> {
        if ip.is_loopback() {
            return Some(asker);
        }
        self.by_ip.get(&ip).copied()
    }

    /// Whether a machine's configuration names this endpoint or lets gossip name it.
    pub(crate) fn permits(&self, n: MachineId, e: SocketAddr) -> bool {
        let Machine {
            configured, allows, ..
        } = &self.machines[n];
        // The load balancer can only come from the configuration.
        let balancer = || {
            self.servers
                .get(&e)
                .is_some_and(|server| server.backends.is_some())
        };
        allows.is_empty()
            || configured.contains(&e)
            || allows.iter().any(|network| network.contains(&e.ip()))
            || balancer()
    }

    pub(crate) fn link(&self, from: MachineId, to: MachineId, class: Traffic) -> Link {
        let (Some(one), Some(other)) = (self.machines.get(from), self.machines.get(to)) else {
            return Link {
                open: false,
                ..LOOPBACK
            };
        };
        if from == to {
            return Link {
                open: one.up,
                ..LOOPBACK
            };
        }
        let mut link = Link {
            open: one.up && other.up,
            delay: self.zones.one_way[one.zone][other.zone].max(1),
            jitter: self.zones.jitter,
            ..LOOPBACK
        };
        for rule in &self.rules {
            if rule.class.is_some_and(|only| only != class)
                || !rule.from.contains(&from)
                || !rule.to.contains(&to)
            {
                continue;
            }
            match rule.what {
                Impairment::Block => link.open = false,
                Impairment::Forbid => link.forbidden = true,
                Impairment::Loss(share) => link.loss = 1.0 - (1.0 - link.loss) * (1.0 - share),
                Impairment::Delay(ms) => link.delay += ms,
                Impairment::Jitter(share) => link.jitter = link.jitter.max(share),
                Impairment::Mtu(bytes) => link.mtu = link.mtu.min(bytes),
                Impairment::Segment(bytes) => link.segment = link.segment.min(bytes),
                Impairment::Twice(share) => link.twice = link.twice.max(share),
                Impairment::Late(share) => link.late = link.late.max(share),
            }
        }
        link
    }

    /// Packets pass in both directions, with at most this loss.
    pub(crate) fn both_directions(
        &self,
        one: MachineId,
        other: MachineId,
        class: Traffic,
        loss: f64,
    ) -> bool {
        // Combining the loss of several rules causes rounding errors.
        let loss = loss + 1e-9;
        [self.link(one, other, class), self.link(other, one, class)]
            .iter()
            .all(|link| {
                link.open && !link.forbidden && link.loss <= loss && !link.swallows_hellos()
            })
    }

    /// Both agents run, and gossip passes between them.
    pub(crate) fn gossips(&self, one: MachineId, other: MachineId) -> bool {
        [one, other]
            .iter()
            .all(|id| self.machines[*id].agent.runs() && self.machines[*id].gossips)
            && self.both_directions(one, other, Traffic::Gossip, 0.05)
    }

    /// Round trip in ms, without jitter.
    pub(crate) fn round_trip(&self, one: MachineId, other: MachineId) -> u32 {
        self.link(one, other, Traffic::Api).delay + self.link(other, one, Traffic::Api).delay
    }
}
