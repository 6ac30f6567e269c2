//! A network in memory, machines, and running nodes, for the tests of this module.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::{Gossip, LocalState, SavedState, Seeds, Settings};
use crate::engine::Event;
use crate::engine::endpoint::{EndpointTag, NodeId};
use crate::engine::event::{AgentState, LocalHealth, MemberRecord, Role};
use crate::gossip::crypto::Keyring;
use crate::gossip::wire::{Item, Record, TOMBSTONE_VERSION, View};
use crate::support::mutex::Mutex;
use crate::world::testing::{Disk, Unused, Wall};
use crate::world::*;

/// The gossip port of every machine.
pub(super) const PORT: u16 = 7447;
pub(super) const CLUSTER: &str = "test";
/// Short, because tests wait for its end.
pub(super) const DEAD_MEMBER_GRACE: Duration = Duration::from_secs(60);
/// How often a condition is checked without an event.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// A network without delay, whose links can be cut.
#[derive(Clone, Default)]
pub(super) struct Lan(Arc<Mutex<Wires>>);

#[derive(Default)]
struct Wires {
    sockets: HashMap<SocketAddr, mpsc::UnboundedSender<(SocketAddr, Vec<u8>)>>,
    cut: BTreeSet<(IpAddr, IpAddr)>,
    loss: f64,
}

impl Lan {
    /// Cuts the links between the one group and the other.
    pub(super) fn cut(&self, these: &[IpAddr], those: &[IpAddr]) {
        let ways = these
            .iter()
            .flat_map(|a| those.iter().flat_map(|b| [(*a, *b), (*b, *a)]));
        self.0.lock().cut.extend(ways);
    }

    /// Sets the share of datagrams that are lost.
    pub(super) fn lose(&self, share: f64) {
        self.0.lock().loss = share;
    }

    pub(super) fn heal(&self) {
        self.0.lock().cut.clear();
    }

    /// Sends a datagram with this source address.
    pub(super) fn inject(&self, from: SocketAddr, to: SocketAddr, bytes: &[u8]) {
        let wires = self.0.lock();
        if !wires.cut.contains(&(from.ip(), to.ip()))
            && rand::rng().random_range(0.0..1.0) >= wires.loss
            && let Some(socket) = wires.sockets.get(&to)
        {
            let _ = socket.send((from, bytes.to_vec()));
        }
    }

    pub(super) fn bind(&self, addr: SocketAddr) -> LanSocket {
        self.bind_all(vec![addr])
    }

    /// One socket for one address of each family.
    fn bind_all(&self, addrs: Vec<SocketAddr>) -> LanSocket {
        let (sender, receiver) = mpsc::unbounded_channel();
        for addr in &addrs {
            self.0.lock().sockets.insert(*addr, sender.clone());
        }
        LanSocket {
            lan: self.clone(),
            addrs,
            receiver: tokio::sync::Mutex::new(receiver),
        }
    }
}

pub(super) struct LanSocket {
    lan: Lan,
    addrs: Vec<SocketAddr>,
    receiver: tokio::sync::Mutex<mpsc::UnboundedReceiver<(SocketAddr, Vec<u8>)>>,
}

impl DatagramSocket for LanSocket {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        // A wildcard address, as on a real machine.
        Ok(SocketAddr::from(([0_u16; 8], self.addrs[0].port())))
    }

    fn send<'a>(&'a self, to: SocketAddr, bytes: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        let from = self.addrs.iter().find(|own| own.is_ipv4() == to.is_ipv4());
        let sent = from.map(|from| self.lan.inject(*from, to, bytes));
        Box::pin(std::future::ready(
            sent.ok_or(io::ErrorKind::NetworkUnreachable.into()),
        ))
    }

    fn receive<'a>(&'a self, buffer: &'a mut [u8]) -> BoxFuture<'a, io::Result<Received>> {
        Box::pin(async move {
            let received = self.receiver.lock().await.recv().await;
            let Some((from, bytes)) = received else {
                return std::future::pending().await;
            };
            let len = bytes.len().min(buffer.len());
            buffer[..len].copy_from_slice(&bytes[..len]);
            Ok(Received::new(len, from))
        })
    }
}

struct Routes {
    lan: Lan,
    ip: Arc<Mutex<Option<IpAddr>>>,
    second_ip: Option<IpAddr>,
}

impl Datagram for Routes {
    fn bind(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn DatagramSocket>>> {
        let socket = self.lan.bind(addr);
        Box::pin(std::future::ready(Ok(
            Box::new(socket) as Box<dyn DatagramSocket>
        )))
    }

    fn source_address_for(&self, to: SocketAddr) -> io::Result<IpAddr> {
        let mut own = self.ip.lock().into_iter().chain(self.second_ip);
        own.find(|own| own.is_ipv4() == to.is_ipv4())
            .ok_or(io::ErrorKind::NetworkUnreachable.into())
    }
}

/// A machine. Its disk, clock and address outlive the agent on it.
pub(super) struct Machine {
    pub(super) lan: Lan,
    pub(super) name: String,
    pub(super) ip: Arc<Mutex<Option<IpAddr>>>,
    /// An address of the other family.
    pub(super) second_ip: Option<IpAddr>,
    pub(super) disk: Arc<Disk>,
    pub(super) wall: Arc<Wall>,
    saved: watch::Sender<Option<SavedState>>,
    pub(super) role: Role,
}

pub(super) fn ip(host: u8) -> IpAddr {
    IpAddr::from([10, 0, 0, host])
}

pub(super) fn at(host: u8) -> SocketAddr {
    SocketAddr::new(ip(host), PORT)
}

impl Machine {
    pub(super) fn new(lan: &Lan, host: u8, role: Role) -> Machine {
        Machine {
            lan: lan.clone(),
            name: format!("node-{host}"),
            ip: Arc::new(Mutex::new(Some(ip(host)))),
            second_ip: None,
            disk: Arc::default(),
            wall: Arc::default(),
            saved: watch::Sender::new(Some(SavedState::default())),
            role,
        }
    }

    pub(super) fn ip(&self) -> IpAddr {
        self.ip.lock().unwrap()
    }

    pub(super) fn endpoint(&self) -> SocketAddr {
        SocketAddr::new(self.ip(), 6443)
    }

    /// This port at each address of the machine.
    pub(super) fn addrs(&self, port: u16) -> Vec<SocketAddr> {
        let ips = [self.ip()].into_iter().chain(self.second_ip);
        ips.map(|ip| SocketAddr::new(ip, port)).collect()
    }

    pub(super) fn state(&self) -> LocalState {
        let endpoints = if self.role == Role::ControlPlane {
            vec![self.endpoint()]
        } else {
            Vec::new()
        };
        LocalState {
            role: self.role,
            agent: AgentState::Running,
            endpoints,
            health: LocalHealth::default(),
        }
    }

    pub(super) fn world(&self) -> World {
        World {
            datagram: Arc::new(Routes {
                lan: self.lan.clone(),
                ip: Arc::clone(&self.ip),
                second_ip: self.second_ip,
            }),
            net: Arc::new(Unused),
            prober: Arc::new(Unused),
            resolver: Arc::new(Unused),
            store: Arc::clone(&self.disk) as Arc<dyn Store>,
            wall: Arc::clone(&self.wall) as Arc<dyn WallClock>,
            clock: Clock::start(),
        }
    }

    pub(super) fn settings(&self, keyring: &Keyring, seeds: &[SocketAddr]) -> Settings {
        Settings {
            cluster: CLUSTER.to_owned(),
            name: self.name.clone(),
            core: self.role == Role::ControlPlane,
            socket: Arc::new(self.lan.bind_all(self.addrs(PORT))),
            advertise: None,
            apiservers: Vec::new(),
            keyring: keyring.clone(),
            seeds: watch::channel(Seeds {
                configured: !seeds.is_empty(),
                addrs: seeds.to_vec(),
            })
            .1,
            allow_reports: Vec::new(),
            names_per_address: 4,
            dead_member_grace: DEAD_MEMBER_GRACE,
            state_dir: PathBuf::from("/state"),
            saved: self.saved.clone(),
        }
    }

    pub(super) fn start(&self, keyring: &Keyring, seeds: &[SocketAddr]) -> Node {
        self.start_with(self.settings(keyring, seeds))
    }

    pub(super) fn start_with(&self, settings: Settings) -> Node {
        Node::start(&self.world(), settings, self.state())
    }
}

/// A running node, and the events that it has sent.
pub(super) struct Node {
    pub(super) gossip: Gossip,
    events: mpsc::Receiver<Event>,
    pub(super) all: Vec<Event>,
    pub(super) records: BTreeMap<NodeId, MemberRecord>,
    pub(super) cluster_size: u32,
    pub(super) priors: BTreeMap<EndpointTag, Duration>,
}

impl Node {
    pub(super) fn start(world: &World, settings: Settings, state: LocalState) -> Node {
        let (sender, events) = mpsc::channel(16);
        let gossip = Gossip::start(world, settings, state, sender);
        Node {
            gossip,
            events,
            all: Vec::new(),
            records: BTreeMap::new(),
            cluster_size: 0,
            priors: BTreeMap::new(),
        }
    }

    fn take(&mut self, event: Event) {
        match &event {
            Event::Record(record) => {
                self.records.insert(record.node, record.clone());
            }
            Event::ClusterSize(nodes) => self.cluster_size = *nodes,
            Event::RecordExpired(node) | Event::NodeRemoved { node } => {
                self.records.remove(node);
            }
            Event::Priors(priors) => self.priors.clone_from(priors),
            _ => {}
        }
        self.all.push(event);
    }

    /// Receives the events that are there.
    pub(super) fn catch_up(&mut self) {
        while let Ok(event) = self.events.try_recv() {
            self.take(event);
        }
    }

    /// Receives events until the condition holds, and returns how long that took. Panics after
    /// `within`.
    pub(super) async fn until(
        &mut self,
        within: Duration,
        what: &str,
        mut holds: impl FnMut(&Node) -> bool,
    ) -> Duration {
        let began = Instant::now();
        self.catch_up();
        while !holds(self) {
            let left = within.saturating_sub(began.elapsed());
            // The set of live members can change without an event, if its size stays the same.
            match tokio::time::timeout(left.min(CHECK_INTERVAL), self.events.recv()).await {
                Ok(Some(event)) => self.take(event),
                Ok(None) => panic!("gossip ended before: {what}"),
                Err(_) if left > CHECK_INTERVAL => {}
                Err(_) => panic!(
                    "not within {within:?}: {what}; {} live, records {:?}",
                    self.cluster_size, self.records
                ),
            }
        }
        began.elapsed()
    }

    /// Receives events for this time.
    pub(super) async fn idle(&mut self, span: Duration) {
        let over = Instant::now() + span;
        while let Ok(Some(event)) = tokio::time::timeout_at(over, self.events.recv()).await {
            self.take(event);
        }
        self.catch_up();
    }

    pub(super) fn record(&self, name: &str) -> Option<&MemberRecord> {
        self.records.get(&NodeId::of(name))
    }

    pub(super) fn sees(&self, name: &str) -> bool {
        let (node, exchange) = (NodeId::of(name), self.gossip.state.exchange());
        exchange.info().name == name || exchange.is_live(Instant::now(), node)
    }

    /// Whether it knows the endpoints of all these control planes.
    pub(super) fn knows(&self, machines: &[&Machine]) -> bool {
        machines.iter().all(|machine| {
            let record = self.record(&machine.name);
            record.is_some_and(|record| {
                record
                    .endpoints
                    .iter()
                    .any(|endpoint| endpoint.addr() == machine.endpoint())
            })
        })
    }
}

/// The signed tombstone of this generation of a node.
pub(super) fn tombstone(keyring: &Keyring, cluster: &str, name: &str, generation: u64) -> Vec<u8> {
    let record = Record {
        name: name.to_owned(),
        generation,
        version: TOMBSTONE_VERSION,
        role: Role::ControlPlane,
        agent: AgentState::Running,
        apiserver: None,
        endpoints: Vec::new(),
        gossip: Vec::new(),
    };
    Item::Record(record).sign(keyring, cluster).unwrap().bytes
}

impl View {
    /// A view without content.
    pub(crate) fn new(author: NodeId, generation: u64, number: u64) -> View {
        let (live, round_trips) = (Vec::new(), Vec::new());
        View {
            author,
            generation,
            number,
            live,
            cluster_size: 0,
            round_trips,
        }
    }
}
