//! Real gossip tasks on a network in memory, in virtual time.

mod attacks;
mod discovery;
mod events;
mod figures;
mod formats;
mod pauses;

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use super::{Gossip, GossipSettings, Keyring, News, Pause};
use crate::engine::event::{ApiserverState, LocalHealth};
use crate::support::mutex::Mutex;
use crate::world::testing::Unused;
use crate::world::{BoxFuture, Clock, DatagramSocket, Received, World};

const CLUSTER: &str = "sample";

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// The gossip address of a host.
fn at(host: u16) -> SocketAddr {
    let [high, low] = host.to_be_bytes();
    SocketAddr::from(([10, 0, high, low], 7447))
}

#[derive(Clone)]
struct Packet {
    from: SocketAddr,
    to: SocketAddr,
    bytes: Vec<u8>,
}

/// A network, by default without delay.
#[derive(Clone)]
struct Lan {
    wires: Arc<Mutex<Wires>>,
    keyring: Keyring,
}

#[derive(Default)]
struct Wires {
    sockets: BTreeMap<SocketAddr, mpsc::UnboundedSender<Packet>>,
    /// These hosts reach only each other.
    island: BTreeSet<IpAddr>,
    /// A VIP, and the gossip address of its holder.
    vip: Option<(SocketAddr, SocketAddr)>,
    loss: f64,
    /// The time that each datagram takes.
    delay: Duration,
    recording: Option<Vec<Packet>>,
}

impl Lan {
    fn new() -> Lan {
        Lan {
            wires: Arc::default(),
            keyring: Keyring::random(),
        }
    }

    fn verify_only_keyring(&self) -> Keyring {
        Keyring::parse(self.keyring.verify_only_text().as_bytes()).unwrap()
    }

    fn send(&self, packet: Packet) {
        let mut wires = self.wires.lock();
        if let Some(recording) = &mut wires.recording {
            recording.push(packet.clone());
        }
        let vip = wires.vip.filter(|(vip, _)| *vip == packet.to);
        let is_cut =
            wires.island.contains(&packet.from.ip()) != wires.island.contains(&packet.to.ip());
        if let Some(socket) = wires
            .sockets
            .get(&vip.map_or(packet.to, |(_, holder)| holder))
            && !is_cut
            && !rand::random_bool(wires.loss)
        {
            let (socket, delay) = (socket.clone(), wires.delay);
            if delay.is_zero() {
                let _ = socket.send(packet);
                return;
            }
            tokio::spawn(async move {
                sleep(delay).await;
                let _ = socket.send(packet);
            });
        }
    }

    fn cut_off(&self, hosts: &[u16]) {
        self.wires.lock().island = hosts.iter().map(|host| at(*host).ip()).collect();
    }

    /// Captures all packets that are sent while `work` runs.
    async fn record(&self, work: impl Future<Output = ()>) -> Vec<Packet> {
        self.wires.lock().recording = Some(Vec::new());
        work.await;
        self.wires.lock().recording.take().unwrap()
    }

    fn bind(&self, address: SocketAddr) -> LanSocket {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.wires.lock().sockets.insert(address, sender);
        LanSocket {
            lan: self.clone(),
            address,
            receiver: receiver.into(),
        }
    }

    fn settings(&self, host: u16, is_control_plane: bool) -> GossipSettings {
        let apiserver = SocketAddr::new(at(host).ip(), 6443);
        GossipSettings {
            cluster: CLUSTER.to_owned(),
            name: format!("node-{host}"),
            apiservers: Vec::from_iter(is_control_plane.then_some(apiserver)),
            advertise: None,
            pause: watch::Sender::default(),
            keyring: match is_control_plane {
                true => self.keyring.clone(),
                false => self.verify_only_keyring(),
            },
        }
    }

    /// Starts a control-plane node whose apiserver is ready.
    fn control_plane(&self, host: u16, seeds: &[u16]) -> Node {
        let node = self.start(host, seeds, self.settings(host, true));
        node.set_status(ApiserverState::Ready);
        node
    }

    fn worker(&self, host: u16, seeds: &[u16]) -> Node {
        self.start(host, seeds, self.settings(host, false))
    }

    /// Hosts 1 to 3 are control-plane nodes that know each other, and host 9 is a worker.
    async fn cluster(&self) -> (Vec<Node>, Node) {
        let control_plane = (1..=3).map(|host| self.control_plane(host, &[1])).collect();
        let worker = self.worker(9, &[1]);
        sleep(secs(30)).await;
        assert_eq!(worker.apiservers(), [1, 2, 3]);
        (control_plane, worker)
    }

    fn start(&self, host: u16, seeds: &[u16], settings: GossipSettings) -> Node {
        let world = World {
            datagram: Arc::new(Unused),
            net: Arc::new(Unused),
            prober: Arc::new(Unused),
            resolver: Arc::new(Unused),
            store: Arc::new(Unused),
            wall: Arc::new(Unused),
            clock: Clock::start(),
        };
        let (sender, news) = watch::channel(News::default());
        let pause = settings.pause.clone();
        let gossip = Gossip::start(&world, Arc::new(self.bind(at(host))), settings, sender);
        gossip.set_seeds((!seeds.is_empty()).then(|| seeds.iter().copied().map(at).collect()));
        Node {
            gossip,
            news,
            pause,
        }
    }
}

struct LanSocket {
    lan: Lan,
    address: SocketAddr,
    receiver: tokio::sync::Mutex<mpsc::UnboundedReceiver<Packet>>,
}

impl DatagramSocket for LanSocket {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn send<'a>(&'a self, to: SocketAddr, bytes: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        let (from, bytes) = (self.address, bytes.to_vec());
        self.lan.send(Packet { from, to, bytes });
        Box::pin(ready(Ok(())))
    }

    fn send_from<'a>(
        &'a self,
        source: IpAddr,
        to: SocketAddr,
        bytes: &'a [u8],
    ) -> BoxFuture<'a, io::Result<()>> {
        let (from, bytes) = (SocketAddr::new(source, self.address.port()), bytes.to_vec());
        self.lan.send(Packet { from, to, bytes });
        Box::pin(ready(Ok(())))
    }

    fn receive<'a>(&'a self, buffer: &'a mut [u8]) -> BoxFuture<'a, io::Result<Received>> {
        Box::pin(async move {
            let Some(packet) = self.receiver.lock().await.recv().await else {
                return std::future::pending().await;
            };
            let length = packet.bytes.len().min(buffer.len());
            buffer[..length].copy_from_slice(&packet.bytes[..length]);
            Ok(Received {
                at: Some(packet.to.ip()),
                ..Received::new(length, packet.from)
            })
        })
    }
}

/// A running gossip node. Dropping it simulates a crash.
struct Node {
    gossip: Gossip,
    news: watch::Receiver<News>,
    pause: watch::Sender<Pause>,
}

impl Node {
    /// Without those about silent nodes.
    fn events(&self) -> Vec<String> {
        let mut events = self.all_events();
        events.retain(|text| !text.contains(" heard "));
        events
    }

    fn all_events(&self) -> Vec<String> {
        self.gossip
            .journal(|entries| entries.iter().map(ToString::to_string).collect())
    }

    fn set_status(&self, status: ApiserverState) {
        self.gossip.publish(LocalHealth {
            reason: String::new(),
            apiserver: Some(status),
            observations: Vec::new(),
        });
    }

    /// The apiserver statuses that gossip passes to the engine, by host number.
    fn statuses(&self) -> BTreeMap<u16, Option<ApiserverState>> {
        let mut statuses = BTreeMap::new();
        for record in &self.news.borrow().records {
            for endpoint in &record.endpoints {
                let IpAddr::V4(ip) = endpoint.addr().ip() else {
                    unreachable!()
                };
                let [.., high, low] = ip.octets();
                statuses.insert(u16::from_be_bytes([high, low]), record.status);
            }
        }
        statuses
    }

    fn apiservers(&self) -> Vec<u16> {
        self.statuses().into_keys().collect()
    }

    /// The peers' names, with `?` appended for a silent peer and `!` for a duplicate name.
    fn peers(&self) -> Vec<String> {
        self.gossip.survey(|survey| {
            let mut names = Vec::new();
            for peer in survey.peers {
                let away = if peer.away.is_some() { "?" } else { "" };
                let duplicate = if peer.has_duplicate_name { "!" } else { "" };
                names.push(format!("{}{away}{duplicate}", peer.record.name));
            }
            names.sort();
            names
        })
    }
}

/// Panics unless the condition holds within this time.
async fn within(limit: Duration, condition: impl Fn() -> bool) {
    let end = Instant::now() + limit;
    while !condition() {
        assert!(Instant::now() < end, "not within {limit:?}");
        sleep(Duration::from_millis(50)).await;
    }
}
