//! The sockets of this machine and the processes that hold them. All calls block.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::{fmt, io};

use procfs::process::{FDTarget, Process, all_processes};

use super::sock_diag::{Socket, TCP_ESTABLISHED};
use crate::support::text::printable;
use crate::world::address::covers;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Tcp,
    Udp,
}

/// A process that holds a socket.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Holder {
    pub(crate) name: String,
    pub(crate) pid: u32,
    /// The owner of the socket.
    pub(crate) user: u32,
}

impl Holder {
    /// Whether the process is named `prismesh`. Any process can take that name, so this is no
    /// proof.
    pub(crate) fn is_prismesh(&self) -> bool {
        self.name == "prismesh"
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (pid {})", self.name, self.pid)
    }
}

/// The processes with a listening or connected socket bound to `addr`; [`None`] if there is no such
/// socket. Only root sees the processes of other users.
pub(crate) fn holders_of(protocol: Protocol, addr: SocketAddr) -> Option<BTreeSet<Holder>> {
    let found = sockets_at(protocol, addr);
    (!found.is_empty()).then(|| holders(&found))
}

/// The UIDs that own the TCP listeners at `addr`. Works in a container too, where the owning
/// processes may be invisible.
pub(crate) fn listening_users(addr: SocketAddr) -> BTreeSet<u32> {
    let found = sockets(Protocol::Tcp, |local, remote| {
        covers(local, addr) && remote.port() == 0
    });
    found.into_values().collect()
}

/// A listening TCP socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Listening {
    pub(super) inode: u64,
    pub(super) user: u32,
}

/// The socket that would accept a connection to `addr`.
pub(super) fn listener_at(addr: SocketAddr) -> Option<Listening> {
    let nowhere: IpAddr = match addr {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let (inode, user) = match Socket::find(addr, SocketAddr::new(nowhere, 0)) {
        Ok(socket) => (socket.inode.into(), socket.user),
        // A kernel without `sock_diag` gives the same error as one without that socket.
        Err(_) => {
            let is_wanted = |local, remote: SocketAddr| covers(local, addr) && remote.port() == 0;
            sockets(Protocol::Tcp, is_wanted).pop_first()?
        }
    };
    Some(Listening { inode, user })
}

/// The socket that listens at exactly `addr` in the network of this process.
pub(super) fn listener_bound_to(process: &Process, addr: SocketAddr) -> Option<Listening> {
    let is_wanted = |local, remote: SocketAddr| local == addr && remote.port() == 0;
    let (inode, user) = sockets_beside(process, Protocol::Tcp, is_wanted).pop_first()?;
    Some(Listening { inode, user })
}

fn sockets_at(protocol: Protocol, addr: SocketAddr) -> BTreeMap<u64, u32> {
    sockets(protocol, |local, _| {
        covers(local, addr) || covers(addr, local)
    })
}

/// Whether the process has a TCP connection to an address for which `is_server` is true.
pub(crate) fn is_client_of(pid: i32, is_server: impl Fn(SocketAddr) -> bool) -> bool {
    let found = sockets(Protocol::Tcp, |_, remote| is_server(remote));
    Process::new(pid).is_ok_and(|process| holder(&process, &found).is_some())
}

/// The UID of the local process that accepted this TCP connection; [`None`] if none has yet. An
/// accepted socket belongs to the user that called `accept`, not the one that bound the port.
pub(crate) fn peer_user(own: SocketAddr, peer: SocketAddr) -> Option<u32> {
    // Ask the kernel for this one socket (`sock_diag`). Scanning `/proc/net/tcp` is only the
    // fallback, because any user can make it slow by opening many sockets.
    ask_for_peer_user(own, peer).unwrap_or_else(|_| peer_user_in_table(own, peer))
}

fn ask_for_peer_user(own: SocketAddr, peer: SocketAddr) -> io::Result<Option<u32>> {
    let socket = Socket::find(peer, own)?;
    Ok((socket.state == TCP_ESTABLISHED && socket.inode != 0).then_some(socket.user))
}

fn peer_user_in_table(own: SocketAddr, peer: SocketAddr) -> Option<u32> {
    let found = sockets(Protocol::Tcp, |local, remote| {
        local == canonical(peer) && remote == canonical(own)
    });
    found.into_values().max()
}

/// The inode and the owner of each socket for which `is_wanted(local, remote)` is true.
fn sockets(
    protocol: Protocol,
    is_wanted: impl Fn(SocketAddr, SocketAddr) -> bool,
) -> BTreeMap<u64, u32> {
    let own = Process::myself();
    own.map(|own| sockets_beside(&own, protocol, is_wanted))
        .unwrap_or_default()
}

/// The same in the network of any process.
fn sockets_beside(
    process: &Process,
    protocol: Protocol,
    is_wanted: impl Fn(SocketAddr, SocketAddr) -> bool,
) -> BTreeMap<u64, u32> {
    // A table that cannot be read counts as empty: the kernel may have no IPv6.
    let rows: Vec<_> = match protocol {
        Protocol::Tcp => process
            .tcp()
            .into_iter()
            .chain(process.tcp6())
            .flatten()
            .map(|row| (row.local_address, row.remote_address, row.inode, row.uid))
            .collect(),
        Protocol::Udp => process
            .udp()
            .into_iter()
            .chain(process.udp6())
            .flatten()
            .map(|row| (row.local_address, row.remote_address, row.inode, row.uid))
            .collect(),
    };
    let mut found = BTreeMap::new();
    for (local, remote, inode, user) in rows {
        // Skip sockets that no process holds (inode 0): those not accepted yet, or already closed.
        if inode != 0 && is_wanted(canonical(local), canonical(remote)) {
            found.insert(inode, user);
        }
    }
    found
}

pub(super) fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

/// The processes that hold any of `sockets`, which maps socket inodes to owner UIDs.
pub(crate) fn holders(sockets: &BTreeMap<u64, u32>) -> BTreeSet<Holder> {
    let processes = all_processes().into_iter().flatten().flatten();
    processes
        .filter_map(|process| holder(&process, sockets))
        .collect()
}

fn holder(process: &Process, sockets: &BTreeMap<u64, u32>) -> Option<Holder> {
    for descriptor in process.fd().ok()?.flatten() {
        if let FDTarget::Socket(inode) = descriptor.target
            && let Some(&user) = sockets.get(&inode)
        {
            let name = printable(&process.stat().ok()?.comm);
            let pid = process.pid.unsigned_abs();
            return Some(Holder { name, pid, user });
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn the_holders_of_a_listener_are_found() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        let has_this_process = |holders: BTreeSet<Holder>| {
            holders
                .iter()
                .any(|holder| holder.pid == std::process::id())
        };
        assert!(has_this_process(holders_of(Protocol::Tcp, addr).unwrap()));
        assert_eq!(
            holders_of(
                Protocol::Tcp,
                SocketAddr::from(([127, 0, 0, 99], addr.port()))
            ),
            None
        );
    }

    /// Some kernels report root as the owner of a connection that is still in the accept queue.
    /// `peer_user` must not return that UID.
    #[test]
    fn a_connection_has_a_peer_user_only_while_a_process_holds_it() {
        let user = Some(rustix::process::geteuid().as_raw());
        let ipv6 = [("[::1]:0", "::1"), ("[::]:0", "127.0.0.1")]
            .into_iter()
            .filter(|_| !lab::needs::Need::Ipv6.is_missing());
        for (bound, dialled) in ipv6.chain([("127.0.0.1:0", "127.0.0.1")]) {
            let listener = TcpListener::bind(bound).unwrap();
            let client =
                TcpStream::connect((dialled, listener.local_addr().unwrap().port())).unwrap();
            let (own, peer) = (client.local_addr().unwrap(), client.peer_addr().unwrap());
            assert_eq!(
                [peer_user(own, peer), peer_user_in_table(own, peer)],
                [None; 2]
            );
            assert_eq!(peer_user(SocketAddr::new(own.ip(), 9), peer), None);
            let _accepted = listener.accept().unwrap();
            assert_eq!(ask_for_peer_user(own, peer).unwrap(), user, "{bound}");
            // Retry, because /proc/net/tcp can omit a socket while other sockets open and close.
            assert_eq!((0..100).find_map(|_| peer_user_in_table(own, peer)), user);
        }
    }
}
