//! UDP sockets of the kernel.
//!
//! A socket bound to `[::]` is dual stack. The socket converts addresses, so that callers never see
//! IPv4-mapped addresses. The kernel reports an ICMP error for an earlier datagram (a closed port,
//! an absent host) at the next receive. Such errors are skipped, because they say nothing about
//! this socket.
//!
//! A socket bound to a wildcard address learns the destination address of each datagram
//! (`IP_PKTINFO`), so that the reply can use that address as its source. A stateful firewall drops
//! a reply from any other address.

use std::future::poll_fn;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::os::fd::AsRawFd as _;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll, ready};

use nix::sys::socket::sockopt::{Ipv4PacketInfo, Ipv6RecvPacketInfo, RxqOvfl};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
};
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::io::Interest;
use tokio::net::UdpSocket;

use super::netlink::has_local_route;
use crate::world::address::{covers, dialable, wildcard_for};
use crate::world::shortage::is_shortage;
use crate::world::{BoxFuture, Datagram, DatagramSocket, Received};

/// The UDP receive buffer size, large enough for the burst of gossip when 5,000 workers start at
/// once. The kernel's default of 208 KiB (`rmem_default` in socket(7)) holds only about 100
/// full datagrams.
const RECEIVE_BUFFER: usize = 4 * 1024 * 1024;

#[derive(Clone, Copy, Debug, Default)]
pub struct RealDatagram;

impl Datagram for RealDatagram {
    fn bind(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn DatagramSocket>>> {
        Box::pin(
            async move { Ok(Box::new(RealDatagramSocket::bind(addr)?) as Box<dyn DatagramSocket>) },
        )
    }

    fn source_address_for(&self, to: SocketAddr) -> io::Result<IpAddr> {
        // Connecting a UDP socket sends nothing. It only consults the routing table.
        let socket = std::net::UdpSocket::bind(wildcard_for(to))?;
        socket.connect(to)?;
        Ok(socket.local_addr()?.ip().to_canonical())
    }

    fn is_own_address(&self, ip: IpAddr) -> io::Result<bool> {
        is_own_address(SocketAddr::new(ip, 0))
    }
}

/// Allows the socket to be bound to an address that this machine does not have.
pub(super) fn allow_nonlocal(socket: &Socket, addr: SocketAddr) -> io::Result<()> {
    if addr.is_ipv6() {
        socket.set_freebind_v6(true)
    } else {
        socket.set_freebind_v4(true)
    }
}

/// Whether a connection to `addr` stays on this machine, whatever its port is.
///
/// Checks for a route of type `local`, because simpler tests fail. Comparing the source address
/// misses secondary addresses, such as a keepalived VIP. Listing interfaces misses local routes. A
/// trial `bind` always succeeds with `ip_nonlocal_bind`.
pub(crate) fn is_own_address(addr: SocketAddr) -> io::Result<bool> {
    let ip = dialable(addr).ip();
    if ip.is_loopback() {
        return Ok(true);
    }
    match has_local_route(ip) {
        // There is no route, or a sandbox forbids netlink. Fall back to comparing the source
        // address, which detects primary addresses only.
        Err(error) if !is_shortage(&error) => Ok(source_for(SocketAddr::new(ip, 9))? == Some(ip)),
        answer => answer,
    }
}

/// Whether a dial to `addr` arrives at one of these listeners, which can have wildcard addresses.
pub(crate) fn reaches(addr: SocketAddr, listeners: &[SocketAddr]) -> io::Result<bool> {
    let mut all = listeners.iter();
    Ok(listeners.contains(&addr)
        || all.any(|listener| covers(*listener, dialable(addr))) && is_own_address(addr)?)
}

/// The address from which the network of this thread would connect to `to`; [`None`] without a route.
pub(crate) fn source_for(to: SocketAddr) -> io::Result<Option<IpAddr>> {
    match RealDatagram.source_address_for(to) {
        Err(error) if is_shortage(&error) => Err(error),
        source => Ok(source.ok()),
    }
}

/// Whether there is certainly no route to `to`.
pub(crate) fn lacks_route(to: SocketAddr) -> bool {
    matches!(source_for(to), Ok(None))
}

/// Removes the addresses that have no route. If none has a route, returns all of them.
pub(crate) fn routable(mut addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    if addresses.len() > 1 && !addresses.iter().copied().all(lacks_route) {
        addresses.retain(|addr| !lacks_route(*addr));
    }
    addresses
}

#[derive(Debug)]
pub struct RealDatagramSocket {
    socket: UdpSocket,
    v6: bool,
    /// The kernel's count of dropped datagrams when it was last read (`SO_RXQ_OVFL`).
    overflowed: AtomicU32,
}

impl RealDatagramSocket {
    /// Binds a UDP socket. A socket bound to `[::]` serves both IPv4 and IPv6.
    pub fn bind(addr: SocketAddr) -> io::Result<RealDatagramSocket> {
        RealDatagramSocket::bind_with(addr, false)
    }

    /// Binds a socket. `nonlocal` allows an address that is not assigned to this machine.
    pub(crate) fn bind_with(addr: SocketAddr, nonlocal: bool) -> io::Result<RealDatagramSocket> {
        let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP))?;
        if nonlocal {
            allow_nonlocal(&socket, addr)?;
        }
        if addr.is_ipv6() {
            socket.set_only_v6(!addr.ip().is_unspecified())?;
        }
        socket.bind(&addr.into())?;
        RealDatagramSocket::from_std(socket.into())
    }

    /// Takes over a bound socket, for example from the service manager.
    pub fn from_std(socket: std::net::UdpSocket) -> io::Result<RealDatagramSocket> {
        socket.set_nonblocking(true)?;
        // The kernel caps the size at `net.core.rmem_max`.
        let _ = SockRef::from(&socket).set_recv_buffer_size(RECEIVE_BUFFER);
        let bound = socket.local_addr()?;
        // Errors are ignored: the agent also works without the drop count and the destination
        // address.
        let _ = setsockopt(&socket, RxqOvfl, &1);
        if bound.ip().is_unspecified() {
            let _ = if bound.is_ipv6() {
                setsockopt(&socket, Ipv6RecvPacketInfo, &true)
            } else {
                setsockopt(&socket, Ipv4PacketInfo, &true)
            };
        }
        Ok(RealDatagramSocket {
            socket: UdpSocket::from_std(socket)?,
            v6: bound.is_ipv6(),
            overflowed: AtomicU32::new(0),
        })
    }

    fn poll_receive(&self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<Received>> {
        loop {
            ready!(self.socket.poll_recv_ready(cx))?;
            match self
                .socket
                .try_io(Interest::READABLE, || self.try_receive(buffer))
            {
                Err(error)
                    if error.kind() == io::ErrorKind::WouldBlock
                        || is_about_earlier_datagram(&error) => {}
                result => return Poll::Ready(result),
            }
        }
    }

    fn try_receive(&self, buffer: &mut [u8]) -> io::Result<Received> {
        let mut space = nix::cmsg_space!(libc::in6_pktinfo, libc::in_pktinfo, u32);
        let mut parts = [IoSliceMut::new(buffer)];
        let fd = self.socket.as_raw_fd();
        let message =
            recvmsg::<SockaddrStorage>(fd, &mut parts, Some(&mut space), MsgFlags::empty())?;
        let mut received = Received::new(message.bytes, sender(message.address.as_ref())?);
        for message_part in message.cmsgs()? {
            match message_part {
                // Use `ipi_spec_dst`, the local address to reply from. The packet's destination
                // (`ipi_addr`) could be a broadcast address.
                ControlMessageOwned::Ipv4PacketInfo(info) => {
                    received.at = Some(IpAddr::from(info.ipi_spec_dst.s_addr.to_ne_bytes()));
                }
                ControlMessageOwned::Ipv6PacketInfo(info) => {
                    let at = IpAddr::from(info.ipi6_addr.s6_addr).to_canonical();
                    received.at = Some(at).filter(|at| !at.is_multicast());
                }
                ControlMessageOwned::RxqOvfl(dropped) => {
                    received.overflowed =
                        dropped.wrapping_sub(self.overflowed.swap(dropped, Ordering::Relaxed));
                }
                _ => {}
            }
        }
        Ok(received)
    }

    fn try_send_from(&self, source: IpAddr, to: SocketAddr, bytes: &[u8]) -> io::Result<()> {
        let mapped = |ip: IpAddr| match ip {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        let to = SockaddrStorage::from(self.to_own_family(to));
        let (parts, fd) = ([IoSlice::new(bytes)], self.socket.as_raw_fd());
        let send = |from: ControlMessage<'_>| {
            sendmsg(fd, &parts, &[from], MsgFlags::empty(), Some(&to)).map(drop)
        };
        // The interface index 0 leaves the choice of the interface to the routing table.
        let sent = match source {
            IpAddr::V4(source) if !self.v6 => {
                let spec_dst = libc::in_addr {
                    s_addr: u32::from_ne_bytes(source.octets()),
                };
                send(ControlMessage::Ipv4PacketInfo(&libc::in_pktinfo {
                    ipi_ifindex: 0,
                    ipi_spec_dst: spec_dst,
                    ipi_addr: libc::in_addr { s_addr: 0 },
                }))
            }
            source => {
                let addr = libc::in6_addr {
                    s6_addr: mapped(source).octets(),
                };
                send(ControlMessage::Ipv6PacketInfo(&libc::in6_pktinfo {
                    ipi6_addr: addr,
                    ipi6_ifindex: 0,
                }))
            }
        };
        Ok(sent?)
    }

    /// Converts an IPv4 address to an IPv4-mapped one if this is an IPv6 socket.
    fn to_own_family(&self, to: SocketAddr) -> SocketAddr {
        match to {
            SocketAddr::V4(v4) if self.v6 => {
                SocketAddrV6::new(v4.ip().to_ipv6_mapped(), v4.port(), 0, 0).into()
            }
            other => other,
        }
    }
}

impl DatagramSocket for RealDatagramSocket {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn send<'a>(&'a self, to: SocketAddr, bytes: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            self.socket
                .send_to(bytes, self.to_own_family(to))
                .await
                .map(drop)
        })
    }

    fn send_from<'a>(
        &'a self,
        source: IpAddr,
        to: SocketAddr,
        bytes: &'a [u8],
    ) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let sent = self
                .socket
                .async_io(Interest::WRITABLE, || self.try_send_from(source, to, bytes))
                .await;
            match sent {
                Ok(()) => Ok(()),
                // `source` may no longer be a local address. Retry, and let the kernel choose one.
                Err(_) => self.send(to, bytes).await,
            }
        })
    }

    fn receive<'a>(&'a self, buffer: &'a mut [u8]) -> BoxFuture<'a, io::Result<Received>> {
        Box::pin(poll_fn(move |cx| self.poll_receive(cx, buffer)))
    }
}

fn sender(addr: Option<&SockaddrStorage>) -> io::Result<SocketAddr> {
    let v4 = addr
        .and_then(SockaddrStorage::as_sockaddr_in)
        .map(|addr| SocketAddr::V4((*addr).into()));
    let v6 = addr
        .and_then(SockaddrStorage::as_sockaddr_in6)
        .map(|addr| SocketAddr::V6((*addr).into()));
    v4.or(v6)
        .map(canonical)
        .ok_or_else(|| io::ErrorKind::InvalidData.into())
}

fn canonical(addr: SocketAddr) -> SocketAddr {
    match addr.ip() {
        IpAddr::V6(ip) if ip.to_ipv4_mapped().is_some() => {
            SocketAddr::new(addr.ip().to_canonical(), addr.port())
        }
        // Return other addresses unchanged, to keep the scope ID of a link-local address.
        _ => addr,
    }
}

/// Whether this is an ICMP error for a datagram sent earlier. The kernel reports each such error
/// only once, so retrying the receive cannot loop forever.
fn is_about_earlier_datagram(error: &io::Error) -> bool {
    use io::ErrorKind::{
        ConnectionRefused, ConnectionReset, HostUnreachable, Interrupted, NetworkUnreachable,
    };
    matches!(
        error.kind(),
        ConnectionRefused | ConnectionReset | HostUnreachable | NetworkUnreachable | Interrupted
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    const LOCAL: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 0);

    #[tokio::test]
    async fn datagrams_that_the_kernel_drops_are_counted() {
        let socket = RealDatagram.bind(LOCAL.into()).await.expect("binds");
        let addr = socket.local_addr().expect("bound");
        let flood = std::net::UdpSocket::bind(LOCAL).expect("binds");
        let sent = 20_000;
        for _ in 0..sent {
            flood.send_to(&[7; 1_000], addr).expect("sent");
        }
        let mut buffer = [0; 1_000];
        let (mut received, mut overflowed) = (0, 0);
        while received + overflowed < sent {
            let Ok(next) = tokio::time::timeout(
                std::time::Duration::from_millis(500),
                socket.receive(&mut buffer),
            )
            .await
            else {
                // Send one more datagram: the kernel reports drops only with the next one it
                // queues.
                flood.send_to(&[7; 1_000], addr).expect("sent");
                received -= 1;
                continue;
            };
            let next = next.expect("received");
            received += 1;
            overflowed += i64::from(next.overflowed);
        }
        assert!(
            overflowed > 0 && received + overflowed == sent,
            "{received} and {overflowed}"
        );
    }

    #[tokio::test]
    async fn errors_of_earlier_datagrams_are_skipped() {
        let socket = RealDatagram.bind(LOCAL.into()).await.expect("binds");
        let gone = std::net::UdpSocket::bind(LOCAL)
            .expect("binds")
            .local_addr()
            .expect("bound");
        let other = RealDatagram.bind(LOCAL.into()).await.expect("binds");
        let mut buffer = [0; 4];
        for _ in 0..3 {
            socket.send(gone, b"anyone?").await.expect("sent");
            other
                .send(socket.local_addr().expect("bound"), b"longer than that")
                .await
                .expect("sent");
            assert_eq!(
                socket.receive(&mut buffer).await.expect("received").length,
                4,
                "cut off at the buffer's end"
            );
        }
    }

    #[test]
    fn the_source_address_is_one_of_this_machine() {
        let source = RealDatagram
            .source_address_for((Ipv4Addr::LOCALHOST, 7447).into())
            .expect("a route");
        assert_eq!(source, IpAddr::from(Ipv4Addr::LOCALHOST));
        assert!(
            RealDatagram
                .source_address_for((Ipv4Addr::BROADCAST, 7447).into())
                .is_err()
        );
    }
}
