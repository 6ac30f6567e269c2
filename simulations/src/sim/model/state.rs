//! The state of the modelled world at one moment: machines, servers and network rules.
//!
//! A published `State` never changes. Each change creates a new one, and `History` keeps the old
//! ones, so that the judge can look up the state at any time without asking an agent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Milliseconds since the start of the simulation, which is also the resolution of its clock.
pub(crate) type Ms = u64;

/// Index into [`State::machines`].
pub(crate) type MachineId = usize;

/// One process of an agent. Each start gets a new id.
pub(crate) type RunId = u64;

pub(crate) type ConnId = u64;

/// A path that loses this share of its packets counts as cut for etcd. This is an assumption.
const USELESS_LOSS: f64 = 0.5;

/// Where an agent listens for clients.
pub(crate) const PROXY: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7445);

pub(crate) fn address(machine: MachineId) -> IpAddr {
    let [.., high, low] = (machine + 1).to_be_bytes();
    Ipv4Addr::new(10, 0, high, low).into()
}

/// The address of the apiserver or the load balancer on a machine.
pub(crate) fn api_address(machine: MachineId) -> SocketAddr {
    SocketAddr::new(address(machine), 6443)
}

#[derive(Clone, Debug)]
pub(crate) struct State {
    /// Round trips between zones, in ms.
    pub(crate) zones: Vec<Vec<u32>>,
    pub(crate) etcd: EtcdTopology,
    /// Maximum deviation of a packet's delay, as a share of it.
    pub(crate) jitter: f64,
    /// The nodes, and then the load balancer's machine.
    pub(crate) machines: Vec<Machine>,
    /// The apiservers and the load balancer.
    pub(crate) servers: BTreeMap<SocketAddr, Server>,
    /// Loss, delays and partitions in force.
    pub(crate) rules: Vec<Rule>,
}

/// Where etcd runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum EtcdTopology {
    /// Each control-plane node has a member, which only that node's apiserver uses.
    Stacked,
    /// Elsewhere, so that faults of machines and links do not concern it.
    External,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Machine {
    pub(crate) zone: u8,
    /// Powered on.
    pub(crate) up: bool,
    pub(crate) agent: ProcessState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProcessState {
    Off,
    /// The agent runs, or hands its connections over to its successor.
    Running,
    /// The process exists but does not run, as after SIGSTOP.
    Stalled,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Server {
    pub(crate) machine: MachineId,
    pub(crate) is_balancer: bool,
    pub(crate) mode: Mode,
    pub(crate) phase: Phase,
    /// Incremented each time the server process at this address is replaced.
    pub(crate) incarnation: u64,
    /// The machine runs, but its etcd member reaches no majority of the members.
    pub(crate) is_in_minority: bool,
}

/// How far a graceful restart of an apiserver has come. Its [`Mode`] applies in each phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Serving,
    /// The process has got SIGTERM. It still serves, and `/readyz` fails its check `shutdown`.
    Stopping,
    /// The process has closed its port and sent GOAWAY. It serves only its old watches.
    Draining,
    Exited,
    /// The new process serves, and `/readyz` fails until its caches are filled.
    Starting,
}

/// How an apiserver behaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Mode {
    Ready,
    /// Serves requests and answers `/readyz` with 500.
    NotReady,
    /// Answers `/readyz` with 429, and each answer takes 300 ms longer.
    Overloaded,
    /// The process has crashed, so the port is closed.
    Refusing,
    /// The kernel accepts connections and the process does not answer.
    Hung,
    /// Packets to and from the server are dropped.
    Dropping,
    /// Gets little CPU time. A handshake, a ping or `/readyz` takes 0.5 to 1.5 s, and any other
    /// request eight times as long.
    Starved,
    /// Each answer takes this many ms longer.
    Slow(u32),
    /// The server can do this percentage of an even share of the clients' work. Further work builds
    /// a backlog of up to 10 s, for which requests wait. Pings and handshakes wait less.
    Capacity(u32),
    /// etcd does not answer. `/readyz` fails after a while, requests that need etcd wait until it
    /// recovers, and watches stay open without events.
    EtcdFrozen,
    /// Handshakes and pings are answered, and watches go on. Requests wait, also for `/readyz`, as
    /// when nothing reads the audit log.
    Stuck,
    /// Passes `/readyz`, but answers each client's request with 401 and then closes the connection, as
    /// with a wrong clock or `sa.pub`.
    Unauthorized,
    /// SYNs are dropped, as with a full accept queue or conntrack table; open connections are served.
    QueueFull,
    /// Another server has the address, and presents a certificate of another CA.
    WrongCertificate,
    /// Another server has the address, and answers without TLS.
    NotTls,
}

impl Mode {
    pub(crate) fn is_stranger(self) -> bool {
        matches!(self, Mode::WrongCertificate | Mode::NotTls)
    }
}

impl Server {
    pub(crate) fn new(machine: MachineId, is_balancer: bool) -> Server {
        Server {
            machine,
            is_balancer,
            mode: Mode::Ready,
            phase: Phase::Serving,
            incarnation: 0,
            is_in_minority: false,
        }
    }

    /// Whether the apiserver behaves as in [`Mode::EtcdFrozen`], besides its own mode.
    pub(crate) fn lacks_etcd(&self) -> bool {
        self.mode == Mode::EtcdFrozen || self.is_in_minority
    }

    pub(crate) fn is_port_open(&self) -> bool {
        self.mode != Mode::Refusing && !matches!(self.phase, Phase::Draining | Phase::Exited)
    }

    /// Changes the mode. The server process ends on a crash, and when another server takes over the
    /// address.
    pub(crate) fn set_mode(&mut self, mode: Mode) {
        let has_ended = mode == Mode::Refusing || mode.is_stranger() || self.mode.is_stranger();
        if mode != self.mode && has_ended {
            self.incarnation += 1;
            if matches!(self.phase, Phase::Stopping | Phase::Draining) {
                self.phase = Phase::Exited;
            }
        }
        self.mode = mode;
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Traffic {
    Gossip,
    Api,
    Etcd,
}

/// An impairment of packets from some machines to others.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Rule {
    /// The index of the plan step that owns this rule.
    pub(crate) id: usize,
    pub(crate) from: Arc<BTreeSet<MachineId>>,
    pub(crate) to: Arc<BTreeSet<MachineId>>,
    /// Applies to this traffic only; [`None`]: to all.
    pub(crate) class: Option<Traffic>,
    pub(crate) what: Impairment,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Impairment {
    Block,
    /// Probability of loss.
    Loss(f64),
    /// Additional delay in ms.
    Delay(u32),
    /// Packets of TCP connections that were opened before this time are dropped.
    DropFlows(Ms),
}

/// The path from one machine to another with all rules applied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Link {
    pub(crate) open: bool,
    pub(crate) loss: f64,
    /// In ms, without jitter.
    pub(crate) delay: u32,
}

impl State {
    /// The machine with this address. A loopback address is `asker`'s own.
    pub(crate) fn machine_at(&self, ip: IpAddr, asker: MachineId) -> Option<MachineId> {
        match ip {
            _ if ip.is_loopback() => Some(asker),
            IpAddr::V4(ip) => {
                let [10, 0, high, low] = ip.octets() else {
                    return None;
                };
                let machine = usize::from(u16::from_be_bytes([high, low])).checked_sub(1)?;
                (machine < self.machines.len()).then_some(machine)
            }
            IpAddr::V6(_) => None,
        }
    }

    pub(crate) fn apiservers(&self) -> impl Iterator<Item = &Server> {
        self.servers.values().filter(|server| !server.is_balancer)
    }

    pub(crate) fn balancer(&self) -> Option<&Server> {
        self.servers.values().find(|server| server.is_balancer)
    }

    pub(crate) fn server(&self, machine: MachineId) -> &Server {
        &self.servers[&api_address(machine)]
    }

    /// Does nothing on a machine without a server.
    pub(crate) fn set_mode(&mut self, machine: MachineId, mode: Mode) {
        if let Some(server) = self.servers.get_mut(&api_address(machine)) {
            server.set_mode(mode);
        }
    }

    /// Does nothing on a machine without a server.
    pub(crate) fn set_phase(&mut self, machine: MachineId, phase: Phase) {
        if let Some(server) = self.servers.get_mut(&api_address(machine)) {
            server.phase = phase;
            if phase == Phase::Exited {
                server.incarnation += 1;
            }
        }
    }

    /// Whether the path between two machines is of any use.
    pub(crate) fn reaches(&self, from: MachineId, to: MachineId, class: Traffic) -> bool {
        let path = self.round_trip(from, to, class);
        path.open && path.loss < USELESS_LOSS
    }

    /// Finds the etcd members that are in a minority. Elections take no time, and a member that
    /// reaches a majority is assumed to reach the leader.
    pub(crate) fn update_quorum(&mut self) {
        if self.etcd == EtcdTopology::External {
            return;
        }
        let members: Vec<MachineId> = self.apiservers().map(|server| server.machine).collect();
        for &member in &members {
            let is_reached = |other: &&MachineId| self.reaches(member, **other, Traffic::Etcd);
            let has_quorum = 2 * members.iter().filter(is_reached).count() > members.len();
            if let Some(server) = self.servers.get_mut(&api_address(member)) {
                server.is_in_minority = self.machines[member].up && !has_quorum;
            }
        }
    }

    pub(crate) fn link(&self, from: MachineId, to: MachineId, class: Traffic) -> Link {
        let mut link = Link {
            open: false,
            loss: 0.0,
            delay: 0,
        };
        let (Some(one), Some(other)) = (self.machines.get(from), self.machines.get(to)) else {
            return link;
        };
        link.open = one.up && other.up;
        if from == to {
            return link;
        }
        // One direction gets the odd millisecond.
        let round_trip = self.zones[usize::from(one.zone)][usize::from(other.zone)];
        link.delay = (round_trip + u32::from(from < to)) / 2;
        for rule in &self.rules {
            if rule.class.is_some_and(|only| only != class)
                || !rule.from.contains(&from)
                || !rule.to.contains(&to)
            {
                continue;
            }
            match rule.what {
                Impairment::Block => link.open = false,
                Impairment::Loss(share) => link.loss = 1.0 - (1.0 - link.loss) * (1.0 - share),
                Impairment::Delay(ms) => link.delay = link.delay.saturating_add(ms),
                Impairment::DropFlows(_) => {}
            }
        }
        link
    }

    /// Whether a firewall drops the packets of a connection that was opened at this time.
    pub(crate) fn drops_flow(&self, from: MachineId, to: MachineId, opened: Ms) -> bool {
        self.rules.iter().any(|rule| {
            matches!(rule.what, Impairment::DropFlows(at) if opened < at)
                && rule.from.contains(&from)
                && rule.to.contains(&to)
        })
    }

    /// The path there and back.
    pub(crate) fn round_trip(&self, one: MachineId, other: MachineId, class: Traffic) -> Link {
        let (there, back) = (self.link(one, other, class), self.link(other, one, class));
        Link {
            open: there.open && back.open,
            loss: there.loss.max(back.loss),
            delay: there.delay.saturating_add(back.delay),
        }
    }
}

/// How far an agent can tell the clients of its node apart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Cgroups {
    #[default]
    Own,
    /// All look like one client with several transports, as on a machine without cgroup v2.
    Shared,
    /// The kernel names no owner of a socket, so the agent holds no dial back.
    Unknown,
}
