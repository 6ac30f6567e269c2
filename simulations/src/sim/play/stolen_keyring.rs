//! A program that has read the keyring of a worker. It seals datagrams as a worker does and sends
//! them from any address. It cannot sign, and it receives only datagrams that are sent to its own
//! address.
//!
//! | what it sends each second | how nodes react |
//! |---|---|
//! | Reports from its own address, to all control planes | they answer and push to it, so it gets each signed record |
//! | all records that it ever got, in the name of their control planes and with the source address of a third party, to all nodes | they accept only newer records than they have, and acknowledge them to the control plane's signed address |
//! | records that it has changed, in the same way | they reject them |
//! | Reports from addresses at which it receives nothing | control planes answer, and ignore the content |

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use prismesh::internal::engine::{Endpoint, NodeId};
use prismesh::internal::gossip::Keyring;
use prismesh::internal::gossip::crypto::{DatagramCipher, DatagramKind, MAX_DATAGRAM};
use prismesh::internal::gossip::wire::{Cookie, Item, Record, Report, SignedItem, UNSET, Update};
use prismesh::internal::world::Datagram;
use tokio::time::interval;

use crate::sim::model::addresses::{API_PORT, CLUSTER, GOSSIP_PORT};
use crate::sim::model::state::Traffic;
use crate::sim::model::world::WorldEvent;
use crate::sim::model::world::host::Host;
use crate::sim::model::world::udp::Packet;

const INTERVAL: Duration = Duration::from_secs(1);
/// The forged source address of the thief's pushes. No node has this address.
const THIRD_PARTY: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), GOSSIP_PORT);
/// The thief sends Reports for this many invented nodes, each from another address.
const INVENTED_NODES: u8 = 20;
/// A changed record is so many versions above the real one.
const VERSIONS_AHEAD: u64 = 1_000;

pub(crate) struct KeyringThief {
    host: Host,
    ip: IpAddr,
    control_planes: Vec<SocketAddr>,
    /// The gossip addresses of all nodes.
    nodes: Vec<SocketAddr>,
    reader: Keyring,
    cipher: DatagramCipher,
    /// Signs changed records. No node has this key.
    forger: Keyring,
    /// Every signed record that the thief has received, the oldest first.
    records: Vec<(Record, Vec<u8>)>,
    cookies: BTreeMap<SocketAddr, Cookie>,
    sequence: u32,
}

impl KeyringThief {
    pub(crate) fn new(
        host: Host,
        ip: IpAddr,
        reader: Keyring,
        control_planes: Vec<SocketAddr>,
        nodes: Vec<SocketAddr>,
    ) -> KeyringThief {
        KeyringThief {
            host,
            ip,
            control_planes,
            nodes,
            cipher: DatagramCipher::new(&reader, CLUSTER),
            forger: Keyring::random(),
            reader,
            records: Vec::new(),
            cookies: BTreeMap::new(),
            sequence: 0,
        }
    }

    pub(crate) async fn run(mut self) {
        let Ok(socket) = Datagram::bind(&self.host, SocketAddr::new(self.ip, GOSSIP_PORT)).await
        else {
            return;
        };
        let mut buffer = vec![0; MAX_DATAGRAM];
        let mut tick = interval(INTERVAL);
        loop {
            tokio::select! {
                received = socket.receive(&mut buffer) => {
                    let Ok(received) = received else { return };
                    self.learn(received.from, &buffer[..received.length]);
                }
                _ = tick.tick() => {
                    self.sequence += 1;
                    for to in self.control_planes.clone() {
                        if let Some(report) = self.own_report(to) {
                            // If a Report is lost, the next one follows in a second.
                            let _ = socket.send(to, &report).await;
                        }
                    }
                    self.push_records();
                    self.report_invented_nodes();
                }
            }
        }
    }

    /// Keeps the records and the cookie in an Update.
    fn learn(&mut self, from: SocketAddr, datagram: &[u8]) {
        let Ok(opened) = self.cipher.open(datagram) else {
            return;
        };
        let Some(update) =
            Update::decode(&opened.plaintext).filter(|_| opened.kind == DatagramKind::Update)
        else {
            return;
        };
        if update.cookie != UNSET {
            self.cookies.insert(from, update.cookie);
        }
        for item in update.items {
            let is_new = self.records.iter().all(|(_, known)| *known != item);
            if let Ok(SignedItem {
                item: Item::Record(record),
                ..
            }) = SignedItem::verify(&item, &self.reader, CLUSTER)
                && is_new
            {
                self.records.push((record, item));
            }
        }
    }

    /// The Report claims to hold no records, so the answer contains all records.
    fn own_report(&self, to: SocketAddr) -> Option<Vec<u8>> {
        let cookie = self.cookies.get(&to).copied().unwrap_or(UNSET);
        let report = Report {
            cookie,
            ..self.report("thief")
        };
        self.cipher.seal(DatagramKind::Report, &report.encode()?)
    }

    fn report(&self, name: &str) -> Report {
        Report {
            echo: u64::from(self.sequence).to_be_bytes(),
            ..Report::new(NodeId::of(name), 1, self.sequence)
        }
    }

    /// Pushes old, new and changed records.
    fn push_records(&self) {
        for (record, item) in &self.records {
            for item in [Some(item.clone()), self.forge(record)]
                .into_iter()
                .flatten()
            {
                for to in &self.nodes {
                    let update = Update {
                        items: vec![item.clone()],
                        ..Update::new(NodeId::of(&record.name), true, *to)
                    };
                    self.send_from(THIRD_PARTY, *to, DatagramKind::Update, update.encode());
                }
            }
        }
    }

    /// A control plane's next record, which names this program's address, with a signature of
    /// another key under the cluster's key id.
    fn forge(&self, record: &Record) -> Option<Vec<u8>> {
        let endpoints = vec![Endpoint::from(SocketAddr::new(self.ip, API_PORT))];
        let record = Record {
            version: record.version + VERSIONS_AHEAD,
            endpoints,
            ..record.clone()
        };
        let mut item = Item::Record(record).sign(&self.forger, CLUSTER)?.bytes;
        // The key id follows the two bytes of format and kind.
        item[2..6].copy_from_slice(&self.reader.primary().id().0);
        Some(item)
    }

    fn report_invented_nodes(&self) {
        for number in 1..=INVENTED_NODES {
            let from = SocketAddr::from(([198, 51, 100, number], GOSSIP_PORT));
            let report = self.report(&format!("invented-{number}")).encode();
            for to in &self.control_planes {
                self.send_from(from, *to, DatagramKind::Report, report.clone());
            }
        }
    }

    /// Sends a datagram with a source address that is not this machine's.
    fn send_from(
        &self,
        from: SocketAddr,
        to: SocketAddr,
        kind: DatagramKind,
        plaintext: Option<Vec<u8>>,
    ) {
        let Some(bytes) = plaintext.and_then(|plaintext| self.cipher.seal(kind, &plaintext)) else {
            return;
        };
        let mut core = self.host.sim.core();
        let Some(machine) = core.state.machine_at(to.ip(), self.host.machine) else {
            return;
        };
        let (now, link) = (
            core.now,
            core.state.link(self.host.machine, machine, Traffic::Gossip),
        );
        core.trace.datagram(now, from, to, &bytes);
        if link.open {
            core.at(
                now + u64::from(link.delay),
                WorldEvent::Datagram(Packet {
                    from,
                    to,
                    machine,
                    bytes,
                }),
            );
        }
        drop(core);
        self.host.sim.wake_pump();
    }
}
