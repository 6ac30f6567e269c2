//! Modelled datagrams. They may be lost, delayed, duplicated, reordered, or dropped because they
//! are too long.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::task::{Poll, Waker};

use prismesh::internal::world::Received;
use rand::RngExt;
use tokio::sync::mpsc;

use super::{Core, WorldEvent};
use crate::sim::model::state::{MachineId, Ms, RunId, Traffic};

/// Maximum payload of a datagram over IPv4.
const MAX_DATAGRAM: usize = 65_507;
/// First automatic port.
const FIRST_FREE_PORT: u16 = 40_000;
/// Datagrams that a socket buffers: about as many as the kernel's default of 208 KiB holds.
const BUFFER: usize = 256;
/// How long a NAT lets answers in after the last outgoing datagram, in ms.
const NAT_FLOW_TIMEOUT: Ms = 30_000;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Packet {
    pub(crate) from: SocketAddr,
    pub(crate) to: SocketAddr,
    pub(crate) machine: MachineId,
    pub(crate) bytes: Vec<u8>,
}

#[derive(Debug, Default)]
pub(crate) struct Udp {
    sockets: BTreeMap<(MachineId, u16), Socket>,
    /// Last datagram from a machine behind a NAT to an address.
    sent_to: BTreeMap<(MachineId, SocketAddr), Ms>,
    eavesdropper: Option<mpsc::UnboundedSender<Overheard>>,
}

/// The source, the destination and the bytes of a datagram.
type Overheard = (SocketAddr, SocketAddr, Vec<u8>);

#[derive(Debug)]
struct Socket {
    run: RunId,
    ip: IpAddr,
    got: VecDeque<(SocketAddr, Vec<u8>)>,
    reader: Option<Waker>,
}

impl Udp {
    /// Returns a copy of each datagram that a socket sends from now on.
    pub(crate) fn overhear(&mut self) -> mpsc::UnboundedReceiver<Overheard> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.eavesdropper = Some(sender);
        receiver
    }

    pub(crate) fn end_run(&mut self, run: RunId) {
        self.sockets.retain(|_, socket| {
            let ended = socket.run == run;
            if ended && let Some(waker) = socket.reader.take() {
                waker.wake();
            }
            !ended
        });
    }
}

/// Whether a socket bound to `bound` receives packets to `to`.
pub(crate) fn listens_at(bound: IpAddr, to: IpAddr) -> bool {
    bound == to || (bound.is_unspecified() && (bound.is_ipv6() || to.is_ipv4()))
}

impl Core {
    pub(crate) fn udp_bind(
        &mut self,
        machine: MachineId,
        run: RunId,
        addr: SocketAddr,
    ) -> io::Result<SocketAddr> {
        self.has_address(machine, addr.ip())?;
        let free =
            || (FIRST_FREE_PORT..).find(|port| !self.udp.sockets.contains_key(&(machine, *port)));
        let port = if addr.port() == 0 {
            free().ok_or(io::ErrorKind::AddrInUse)?
        } else {
            addr.port()
        };
        if self.udp.sockets.contains_key(&(machine, port)) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        self.udp.sockets.insert(
            (machine, port),
            Socket {
                run,
                ip: addr.ip(),
                got: VecDeque::new(),
                reader: None,
            },
        );
        Ok(SocketAddr::new(addr.ip(), port))
    }

    pub(crate) fn udp_close(&mut self, machine: MachineId, run: RunId, port: u16) {
        if self
            .udp
            .sockets
            .get(&(machine, port))
            .is_some_and(|socket| socket.run == run)
        {
            self.udp.sockets.remove(&(machine, port));
        }
    }

    pub(crate) fn has_address(&self, machine: MachineId, ip: IpAddr) -> io::Result<()> {
        let has = ip.is_unspecified()
            || ip.is_loopback()
            || self.state.machines[machine].addrs.contains(&ip);
        if has {
            Ok(())
        } else {
            Err(io::ErrorKind::AddrNotAvailable.into())
        }
    }

    /// The source address that a machine uses towards a destination.
    pub(crate) fn source_address_for(&self, machine: MachineId, to: IpAddr) -> io::Result<IpAddr> {
        if to.is_loopback() {
            return Ok(if to.is_ipv4() {
                Ipv4Addr::LOCALHOST.into()
            } else {
                std::net::Ipv6Addr::LOCALHOST.into()
            });
        }
        let own = self.state.machines[machine]
            .addrs
            .iter()
            .find(|own| own.is_ipv4() == to.is_ipv4());
        own.copied()
            .ok_or_else(|| io::ErrorKind::NetworkUnreachable.into())
    }

    pub(crate) fn udp_send(
        &mut self,
        machine: MachineId,
        port: u16,
        to: SocketAddr,
        bytes: &[u8],
    ) -> io::Result<()> {
        let to = SocketAddr::new(to.ip().to_canonical(), to.port());
        if bytes.len() > MAX_DATAGRAM {
            return Err(io::Error::other("message too long"));
        }
        let bound = self
            .udp
            .sockets
            .get(&(machine, port))
            .map(|socket| socket.ip)
            .filter(|ip| !ip.is_unspecified());
        let towards = self.source_address_for(machine, to.ip())?;
        let mut from = SocketAddr::new(bound.unwrap_or(towards), port);
        if let Some(seen) = self.state.machines[machine]
            .nat
            .filter(|_| !towards.is_loopback())
        {
            self.udp.sent_to.insert((machine, to), self.now);
            from.set_ip(seen);
        }
        self.trace.datagram(self.now, from, to, bytes);
        self.log.datagram(machine, self.now, to, bytes);
        if let Some(eavesdropper) = &self.udp.eavesdropper {
            // Fails only after the end of the attack.
            let _ = eavesdropper.send((from, to, bytes.to_vec()));
        }
        let Some(receiver) = self.state.machine_at(to.ip(), machine) else {
            return Ok(());
        };
        let link = self.state.link(machine, receiver, Traffic::Gossip);
        if !link.open
            || bytes.len() > link.mtu
            || (link.loss > 0.0 && self.chance.random_bool(link.loss))
        {
            return Ok(());
        }
        let copies = if link.twice > 0.0 && self.chance.random_bool(link.twice) {
            2
        } else {
            1
        };
        for _ in 0..copies {
            let mut delay = self.delay(link.delay, link.jitter);
            if link.late > 0.0 && self.chance.random_bool(link.late) {
                delay += 1 + self
                    .chance
                    .random_range(0..4 * u64::from(link.delay.max(5)));
            }
            let packet = Packet {
                from,
                to,
                machine: receiver,
                bytes: bytes.to_vec(),
            };
            self.at(self.now + delay, WorldEvent::Datagram(packet));
        }
        Ok(())
    }

    /// Delay of one packet in ms, with jitter.
    pub(crate) fn delay(&mut self, base: u32, jitter: f64) -> u64 {
        if base == 0 {
            return 0;
        }
        let factor = if jitter > 0.0 {
            1.0 + self.chance.random_range(-jitter..=jitter)
        } else {
            1.0
        };
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "a handful of milliseconds"
        )]
        let delay = (f64::from(base) * factor).round() as u64;
        delay.max(1)
    }

    pub(crate) fn datagram_arrives(&mut self, packet: Packet) {
        if !self.state.machines[packet.machine].up {
            return;
        }
        let mut to = packet.to.ip();
        if let Some(seen) = self.state.machines[packet.machine]
            .nat
            .filter(|_| !to.is_loopback())
        {
            let sent = self.udp.sent_to.get(&(packet.machine, packet.from));
            if to != seen || sent.is_none_or(|sent| self.now > *sent + NAT_FLOW_TIMEOUT) {
                return;
            }
            to = self.state.machines[packet.machine].addrs[0];
        }
        let Some(socket) = self
            .udp
            .sockets
            .get_mut(&(packet.machine, packet.to.port()))
        else {
            return;
        };
        if !listens_at(socket.ip, to) {
            return;
        }
        if socket.got.len() >= BUFFER {
            return;
        }
        socket.got.push_back((packet.from, packet.bytes));
        if let Some(waker) = socket.reader.take() {
            waker.wake();
        }
    }

    pub(crate) fn udp_receive(
        &mut self,
        machine: MachineId,
        port: u16,
        buffer: &mut [u8],
        waker: &Waker,
    ) -> Poll<io::Result<Received>> {
        let Some(socket) = self.udp.sockets.get_mut(&(machine, port)) else {
            return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
        };
        let Some((from, bytes)) = socket.got.pop_front() else {
            socket.reader = Some(waker.clone());
            return Poll::Pending;
        };
        let length = bytes.len().min(buffer.len());
        buffer[..length].copy_from_slice(&bytes[..length]);
        Poll::Ready(Ok(Received::new(length, from)))
    }
}
