//! The sockets of this machine and the processes that hold them, from `/proc`. All calls block.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::{fmt, fs};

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
}

impl Holder {
    pub(crate) fn is_prismesh(&self) -> bool {
        self.name == "prismesh"
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (pid {})", self.name, self.pid)
    }
}

/// The processes whose sockets have an address, for listening or for an outgoing connection;
/// [`None`] if no socket has it. Only root sees the processes of other users.
pub(crate) fn holders_of(protocol: Protocol, addr: SocketAddr) -> Option<BTreeSet<Holder>> {
    let found = sockets(protocol, |local, _| {
        covers(local, addr) || covers(addr, local)
    });
    (!found.is_empty()).then(|| holders(&found))
}

/// The processes with a TCP connection to one of these addresses.
pub(crate) fn clients(servers: &[SocketAddr]) -> BTreeSet<Holder> {
    holders(&sockets(Protocol::Tcp, |_, remote| {
        servers.contains(&remote)
    }))
}

/// The sockets for which `is_wanted(local, remote)` is true, as `socket:[INODE]`. The links in
/// `/proc/PID/fd` have that form.
fn sockets(
    protocol: Protocol,
    is_wanted: impl Fn(SocketAddr, SocketAddr) -> bool,
) -> BTreeSet<PathBuf> {
    let tables = if protocol == Protocol::Tcp {
        ["tcp", "tcp6"]
    } else {
        ["udp", "udp6"]
    };
    let text = tables
        .map(|table| fs::read_to_string(format!("/proc/self/net/{table}")).unwrap_or_default())
        .concat();
    let wanted = |line: &str| {
        let [_, local, remote, _, _, _, _, _, _, inode, ..] =
            line.split_whitespace().collect::<Vec<_>>()[..]
        else {
            return None;
        };
        // A connection that its process has closed has the inode 0.
        (inode != "0" && is_wanted(address(local)?, address(remote)?))
            .then(|| format!("socket:[{inode}]").into())
    };
    text.lines().filter_map(wanted).collect()
}

/// The kernel prints an address as 32-bit words in the byte order of the machine.
fn address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let words = (0..ip.len()).step_by(8).map(|at| {
        Some(
            u32::from_str_radix(ip.get(at..at + 8)?, 16)
                .ok()?
                .to_ne_bytes(),
        )
    });
    let ip = match words.collect::<Option<Vec<_>>>()?[..] {
        [word] => IpAddr::from(word),
        ref words => IpAddr::from(<[u8; 16]>::try_from(words.concat()).ok()?),
    };
    Some(SocketAddr::new(
        ip.to_canonical(),
        u16::from_str_radix(port, 16).ok()?,
    ))
}

fn holders(sockets: &BTreeSet<PathBuf>) -> BTreeSet<Holder> {
    let holder = |process: fs::DirEntry| {
        let pid = process.file_name().to_str()?.parse().ok()?;
        let mut descriptors = fs::read_dir(process.path().join("fd")).ok()?.flatten();
        descriptors.find(|descriptor| {
            fs::read_link(descriptor.path()).is_ok_and(|socket| sockets.contains(&socket))
        })?;
        let name = fs::read_to_string(process.path().join("comm"))
            .ok()?
            .replace(char::is_control, "");
        Some(Holder { name, pid })
    };
    fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(holder)
        .collect()
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn the_holders_of_a_listener_and_of_a_connection_are_found() {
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
        let _client = TcpStream::connect(addr).unwrap();
        assert!(has_this_process(clients(&[addr])));
    }
}
