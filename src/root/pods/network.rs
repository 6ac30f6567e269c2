//! Tests what a pod can reach, and whether prismesh can protect it. Each function works in the
//! network namespace of the calling thread.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use std::{fs, io};

use nix::errno::Errno;
use nix::net::if_::if_nametoindex;
use socket2::{Domain, SockFilter, Type};

use super::rules;
use crate::world::real::netlink::has_active_interface;
use crate::world::real::sock_diag::Socket;
use crate::world::real::source_for;

/// The time for a test connection. It is short, because a network policy may drop the SYN silently.
const REACH_TIMEOUT: Duration = Duration::from_secs(1);

/// Why prismesh cannot protect a pod.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error("its network has no route to the ClusterIP, as under gVisor")]
    NoRoute,
    /// The pod is starting, or a former pod has left its namespace.
    #[error("it has no network")]
    NoInterface,
    #[error("it runs in a virtual machine of Kata")]
    Kata,
    #[error("it translates its own connections, as with a service mesh")]
    OwnNat,
    #[error("{0}")]
    Failed(String),
    /// The root service could not begin its visit. Unlike the others, this is not the pod's doing.
    #[error("{0}")]
    NoThread(String),
}

/// Why the pod in this network namespace cannot be protected; `None` if it can. Sends no packet,
/// because a network policy may log each packet that it drops.
pub(super) fn obstacle(cluster_ip: SocketAddr) -> io::Result<Option<Obstacle>> {
    Ok(if source_for(cluster_ip)?.is_none() {
        Some(if has_active_interface()? {
            Obstacle::NoRoute
        } else {
            Obstacle::NoInterface
        })
    } else if has_interface("tap0_kata")? {
        Some(Obstacle::Kata)
    } else if has_legacy_nat(cluster_ip)? || rules::empty(cluster_ip).has_foreign_nat()? {
        Some(Obstacle::OwnNat)
    } else {
        None
    })
}

fn has_interface(name: &str) -> io::Result<bool> {
    match if_nametoindex(name) {
        Ok(_) => Ok(true),
        Err(Errno::ENODEV) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Whether this namespace has the table `nat` of iptables-legacy.
///
/// In a pod with `hostUsers: false`, the list of tables belongs to the pod's own root user, so
/// reading it needs `CAP_DAC_READ_SEARCH`.
fn has_legacy_nat(cluster_ip: SocketAddr) -> io::Result<bool> {
    let file = match cluster_ip {
        SocketAddr::V4(_) => "ip_tables_names",
        SocketAddr::V6(_) => "ip6_tables_names",
    };
    match fs::read_to_string(format!("/proc/thread-self/net/{file}")) {
        Ok(tables) => Ok(tables.lines().any(|name| name == "nat")),
        // The kernel has not loaded the module of iptables-legacy.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(io::Error::other(format!("cannot read its {file}: {error}"))),
    }
}

/// Tests whether this network namespace can connect to the apiserver. Returns the source address
/// that was used, or [`None`] if the connection is refused, times out or fails otherwise.
pub(super) fn reach(apiserver: SocketAddr) -> io::Result<Option<IpAddr>> {
    let socket = half_open(apiserver)?;
    if socket
        .connect_timeout(&apiserver.into(), REACH_TIMEOUT)
        .is_err()
    {
        return Ok(None);
    }
    Ok(socket.local_addr()?.as_socket().map(|local| local.ip()))
}

/// Whether `connect()` itself replaces the ClusterIP by an apiserver's address, as Cilium's socket load
/// balancer does. No packet has the ClusterIP then.
pub(super) fn translates_at_connect(
    cluster_ip: SocketAddr,
    apiservers: &[SocketAddr],
) -> io::Result<bool> {
    const ACCEPT_NOTHING: SockFilter = SockFilter::new(0x06, 0, 0, 0); // BPF_RET | BPF_K
    let socket = half_open(cluster_ip)?;
    socket.set_nonblocking(true)?;
    // Drop all replies: a RST from a dead apiserver would close the socket before the lookup below.
    socket.attach_filter(&[ACCEPT_NOTHING])?;
    // Do not wait for the handshake: `connect()` assigns both addresses immediately.
    let _ = socket.connect(&cluster_ip.into());
    let Some(local) = socket.local_addr()?.as_socket() else {
        return Ok(false);
    };
    // Ask the kernel's socket table for the real destination. `getpeername()` would not do: Cilium
    // makes it return the ClusterIP even after translating the address.
    let leads_to = |to: SocketAddr| Socket::find(local, to).is_ok_and(|found| found.remote == to);
    Ok(apiservers.iter().copied().any(leads_to))
}

/// A socket for reachability tests. It delays the final ACK of the handshake and closes with a RST,
/// so the apiserver never accepts the connection and logs no error.
fn half_open(to: SocketAddr) -> io::Result<socket2::Socket> {
    let socket = socket2::Socket::new(Domain::for_address(to), Type::STREAM, None)?;
    socket.set_tcp_quickack(false)?;
    socket.set_linger(Some(Duration::ZERO))?;
    Ok(socket)
}
