//! Modelled datagrams. They may be lost, delayed, and reordered by jitter.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::task::{Poll, Waker};

use prismesh::internal::world::Received;
use rand::RngExt;

use super::{Core, WorldEvent};
use crate::sim::model::state::{MachineId, RunId, Traffic, address};

/// Maximum payload of a datagram over IPv4.
const MAX_DATAGRAM: usize = 65_507;
/// The first ephemeral port.
const FIRST_FREE_PORT: u16 = 40_000;
/// Datagrams that a socket buffers: about as many as the kernel's default of 208 KiB holds.
const BUFFER: usize = 256;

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
}

#[derive(Debug)]
struct Socket {
    run: RunId,
    ip: IpAddr,
    got: VecDeque<(SocketAddr, Vec<u8>)>,
    reader: Option<Waker>,
}

impl Udp {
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

pub(super) fn has_address(machine: MachineId, ip: IpAddr) -> io::Result<()> {
    if ip.is_unspecified() || ip.is_loopback() || ip == address(machine) {
        Ok(())
    } else {
        Err(io::ErrorKind::AddrNotAvailable.into())
    }
}

/// The source address that a machine uses towards a destination. Machines have only IPv4.
pub(super) fn source_address_for(machine: MachineId, to: IpAddr) -> io::Result<IpAddr> {
    match to {
        IpAddr::V4(to) if to.is_loopback() => Ok(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V4(_) => Ok(address(machine)),
        IpAddr::V6(_) => Err(io::ErrorKind::NetworkUnreachable.into()),
    }
}

impl Core {
    pub(crate) fn udp_bind(
        &mut self,
        machine: MachineId,
        run: RunId,
        addr: SocketAddr,
    ) -> io::Result<SocketAddr> {
        has_address(machine, addr.ip())?;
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
        let from = SocketAddr::new(bound.unwrap_or(source_address_for(machine, to.ip())?), port);
        let Some(receiver) = self.state.machine_at(to.ip(), machine) else {
            return Ok(());
        };
        let link = self.state.link(machine, receiver, Traffic::Gossip);
        if link.open && !self.lost(link) {
            let delay = self.delay(link.delay);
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
    pub(crate) fn delay(&mut self, base: u32) -> u64 {
        let jitter = self.state.jitter;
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
        let Some(socket) = self
            .udp
            .sockets
            .get_mut(&(packet.machine, packet.to.port()))
        else {
            return;
        };
        if !listens_at(socket.ip, packet.to.ip()) {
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
