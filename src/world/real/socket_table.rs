//! The sockets of this machine and the processes that hold them. All calls block.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::{fmt, io};

use procfs::process::{FDTarget, Process, all_processes};
use procfs::{ProcError, ProcResult};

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
pub(crate) fn holders_of(
    protocol: Protocol,
    addr: SocketAddr,
) -> io::Result<Option<BTreeSet<Holder>>> {
    let found = sockets(protocol, |local, _| {
        covers(local, addr) || covers(addr, local)
    })?;
    if found.is_empty() {
        return Ok(None);
    }
    holders(&found).map(Some)
}

/// The UIDs that own the TCP listeners at `addr`. Works in a container too, where the owning
/// processes may be invisible.
pub(crate) fn listening_users(addr: SocketAddr) -> io::Result<BTreeSet<u32>> {
    let found = sockets(Protocol::Tcp, |local, remote| {
        covers(local, addr) && remote.port() == 0
    })?;
    Ok(found.into_values().collect())
}

/// A listening TCP socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Listening {
    pub(super) inode: u64,
    pub(super) user: u32,
}

/// The socket that would accept a connection to `addr`.
pub(super) fn listener_at(addr: SocketAddr) -> io::Result<Option<Listening>> {
    let nowhere: IpAddr = match addr {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let found = match Socket::find(addr, SocketAddr::new(nowhere, 0)) {
        Ok(socket) => Some((socket.inode.into(), socket.user)),
        // A kernel without `sock_diag` gives the same error as one without that socket.
        Err(_) => {
            let is_wanted = |local, remote: SocketAddr| covers(local, addr) && remote.port() == 0;
            sockets(Protocol::Tcp, is_wanted)?.pop_first()
        }
    };
    Ok(found.map(|(inode, user)| Listening { inode, user }))
}

/// The socket that listens at exactly `addr` in the network of this process.
pub(super) fn listener_bound_to(
    process: &Process,
    addr: SocketAddr,
) -> io::Result<Option<Listening>> {
    let is_wanted = |local, remote: SocketAddr| local == addr && remote.port() == 0;
    let found = sockets_beside(process, Protocol::Tcp, is_wanted)?.pop_first();
    Ok(found.map(|(inode, user)| Listening { inode, user }))
}

/// The addresses to which the process has TCP connections.
pub(crate) fn servers_of(pid: i32) -> io::Result<BTreeSet<SocketAddr>> {
    let Some(process) = if_visible(Process::new(pid))? else {
        return Ok(BTreeSet::new());
    };
    let held = held_by(&process)?;
    let rows = rows(&process, Protocol::Tcp)?.into_iter();
    let own = rows.filter(|row| held.contains(&row.inode) && row.remote.port() != 0);
    Ok(own.map(|row| row.remote).collect())
}

/// The UID of the local process that accepted this TCP connection; [`None`] if none has yet. An
/// accepted socket belongs to the user that called `accept`, not the one that bound the port.
pub(crate) fn peer_user(own: SocketAddr, peer: SocketAddr) -> io::Result<Option<u32>> {
    // Ask the kernel for this one socket (`sock_diag`). Scanning `/proc/net/tcp` is only the
    // fallback, because any user can make it slow by opening many sockets.
    ask_for_peer_user(own, peer).or_else(|_| peer_user_in_table(own, peer))
}

fn ask_for_peer_user(own: SocketAddr, peer: SocketAddr) -> io::Result<Option<u32>> {
    let socket = Socket::find(peer, own)?;
    Ok((socket.state == TCP_ESTABLISHED && socket.inode != 0).then_some(socket.user))
}

fn peer_user_in_table(own: SocketAddr, peer: SocketAddr) -> io::Result<Option<u32>> {
    let found = sockets(Protocol::Tcp, |local, remote| {
        local == canonical(peer) && remote == canonical(own)
    })?;
    Ok(found.into_values().max())
}

/// The inode and the owner of each socket for which `is_wanted(local, remote)` is true.
fn sockets(
    protocol: Protocol,
    is_wanted: impl Fn(SocketAddr, SocketAddr) -> bool,
) -> io::Result<BTreeMap<u64, u32>> {
    sockets_beside(&Process::myself().map_err(to_io)?, protocol, is_wanted)
}

/// The same in the network of any process.
fn sockets_beside(
    process: &Process,
    protocol: Protocol,
    is_wanted: impl Fn(SocketAddr, SocketAddr) -> bool,
) -> io::Result<BTreeMap<u64, u32>> {
    let mut rows = rows(process, protocol)?;
    // Skip sockets that no process holds (inode 0): those not accepted yet, or already closed.
    rows.retain(|row| row.inode != 0 && is_wanted(row.local, row.remote));
    Ok(rows.iter().map(|row| (row.inode, row.user)).collect())
}

struct Row {
    local: SocketAddr,
    remote: SocketAddr,
    inode: u64,
    user: u32,
}

fn rows(process: &Process, protocol: Protocol) -> io::Result<Vec<Row>> {
    let row = |local, remote, inode, user| Row {
        local: canonical(local),
        remote: canonical(remote),
        inode,
        user,
    };
    // A kernel without IPv6 lacks the second table.
    Ok(match protocol {
        Protocol::Tcp => {
            let tables = [if_visible(process.tcp())?, if_visible(process.tcp6())?];
            let all = tables.into_iter().flatten().flatten();
            all.map(|tcp| row(tcp.local_address, tcp.remote_address, tcp.inode, tcp.uid))
                .collect()
        }
        Protocol::Udp => {
            let tables = [if_visible(process.udp())?, if_visible(process.udp6())?];
            let all = tables.into_iter().flatten().flatten();
            all.map(|udp| row(udp.local_address, udp.remote_address, udp.inode, udp.uid))
                .collect()
        }
    })
}

/// [`None`] if a file of `/proc` is missing or forbidden, as when its process has ended or belongs to
/// another user.
fn if_visible<T>(read: ProcResult<T>) -> io::Result<Option<T>> {
    match read {
        Err(ProcError::NotFound(_) | ProcError::PermissionDenied(_)) => Ok(None),
        read => read.map(Some).map_err(to_io),
    }
}

fn to_io(error: ProcError) -> io::Error {
    match error {
        ProcError::Io(error, _) => error,
        other => io::Error::other(other),
    }
}

pub(super) fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

/// The processes that hold any of `sockets`, which maps socket inodes to owner UIDs.
pub(crate) fn holders(sockets: &BTreeMap<u64, u32>) -> io::Result<BTreeSet<Holder>> {
    let mut holders = BTreeSet::new();
    for process in all_processes().map_err(to_io)? {
        if let Some(process) = if_visible(process)?
            && let Some(&user) = held_by(&process)?
                .iter()
                .find_map(|inode| sockets.get(inode))
            && let Some(stat) = if_visible(process.stat())?
        {
            let (name, pid) = (printable(&stat.comm), process.pid.unsigned_abs());
            holders.insert(Holder { name, pid, user });
        }
    }
    Ok(holders)
}

/// The inodes of a process's sockets.
fn held_by(process: &Process) -> io::Result<BTreeSet<u64>> {
    let mut inodes = BTreeSet::new();
    // A descriptor that has just been closed is an error.
    for descriptor in if_visible(process.fd())?.into_iter().flatten().flatten() {
        if let FDTarget::Socket(inode) = descriptor.target {
            inodes.insert(inode);
        }
    }
    Ok(inodes)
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
        assert!(has_this_process(
            holders_of(Protocol::Tcp, addr).unwrap().unwrap()
        ));
        assert_eq!(
            holders_of(
                Protocol::Tcp,
                SocketAddr::from(([127, 0, 0, 99], addr.port()))
            )
            .unwrap(),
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
                [peer_user(own, peer), peer_user_in_table(own, peer)].map(Result::unwrap),
                [None; 2]
            );
            assert_eq!(peer_user(SocketAddr::new(own.ip(), 9), peer).unwrap(), None);
            let _accepted = listener.accept().unwrap();
            assert_eq!(ask_for_peer_user(own, peer).unwrap(), user, "{bound}");
            // Retry, because /proc/net/tcp can omit a socket while other sockets open and close.
            assert_eq!(
                (0..100).find_map(|_| peer_user_in_table(own, peer).unwrap()),
                user
            );
        }
    }
}
