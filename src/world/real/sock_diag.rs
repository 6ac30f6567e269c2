//! Queries TCP sockets through netlink: see sock_diag(7) and `linux/inet_diag.h`. The kernel
//! filters the sockets, whereas `/proc/net/tcp` always lists all of them.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::netlink::{self, NLM_F_DUMP, ParsedAttributes, attributes, family, octets, take};
use crate::protection::sweep::End;

const TCPDIAG_GETSOCK: u16 = 18;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
const INET_DIAG_REQ_BYTECODE: u16 = 1;
const INET_DIAG_INFO: u16 = 2;
const INET_DIAG_CGROUP_ID: u16 = 21;
const WITH_TCP_INFO: u8 = 1 << (INET_DIAG_INFO - 1);
const INET_DIAG_BC_JMP: u8 = 1;
const INET_DIAG_BC_S_COND: u8 = 7;
const INET_DIAG_BC_D_COND: u8 = 8;
const IPPROTO_TCP: u8 = 6;

pub(super) const TCP_ESTABLISHED: u8 = 1;
const TCP_SYN_SENT: u8 = 2;
const TCP_FIN_WAIT1: u8 = 4;
const TCP_FIN_WAIT2: u8 = 5;
/// A bitmask of all TCP states except TIME-WAIT (6), CLOSE (7) and LISTEN (10).
const LIVE_STATES: u32 = 0b1011_0011_1110;

/// `struct inet_diag_sockid`: ports, addresses, interface and the kernel's unique socket ID
/// (cookie).
type SocketId = [u8; 48];

/// A TCP socket as the kernel reports it. IPv4-mapped addresses are converted to IPv4.
pub(crate) struct Socket {
    pub(crate) local: SocketAddr,
    pub(crate) remote: SocketAddr,
    pub(crate) user: u32,
    /// The ID of the cgroup v2 in which the socket was created; 0 if the kernel does not tell. It tells
    /// anyone, unasked (`inet_diag_msg_attrs_fill`).
    pub(super) cgroup: u64,
    /// The socket's inode number; 0 if the connection is not accepted yet, or if its process has
    /// closed it.
    pub(crate) inode: u32,
    pub(crate) end: End,
    /// The times since data was last sent and received. The handshake counts as data.
    pub(crate) since_sent: Duration,
    pub(crate) since_received: Duration,
    pub(super) state: u8,
    family: u8,
    id: SocketId,
}

impl Socket {
    /// Looks up a TCP socket by its addresses. If no connection matches, the kernel returns the
    /// socket that listens on `local`, if any (`inet_lookup` in include/net/inet_hashtables.h).
    pub(crate) fn find(local: SocketAddr, remote: SocketAddr) -> io::Result<Socket> {
        let mut id = [local.port(), remote.port()].map(u16::to_be_bytes).concat();
        for ip in [local.ip(), remote.ip()] {
            let mut padded = octets(ip);
            padded.resize(16, 0);
            id.extend(padded);
        }
        // Match any interface (index 0) and any socket cookie (`INET_DIAG_NOCOOKIE`).
        id.extend([[0; 4], [!0; 4], [!0; 4]].concat());
        let answers = request(SOCK_DIAG_BY_FAMILY, family(local.ip()), &id)?;
        Socket::parse(answers.first().ok_or(io::ErrorKind::InvalidData)?)
    }

    /// The live sockets that have one of these local addresses, or one of these remote addresses.
    /// An unspecified address stands for all addresses of its family.
    pub(crate) fn all(local: &[SocketAddr], remote: &[SocketAddr]) -> io::Result<Vec<Socket>> {
        Socket::at_most(usize::MAX, local, remote)
    }

    /// As [`Socket::all`], but stops after `limit` sockets.
    pub(crate) fn at_most(
        limit: usize,
        local: &[SocketAddr],
        remote: &[SocketAddr],
    ) -> io::Result<Vec<Socket>> {
        // Use the legacy `struct inet_diag_req`: unlike v2, it dumps IPv4 and IPv6 sockets in one
        // pass.
        let header = [
            &[0, 0, 0, WITH_TCP_INFO][..],
            &[0; size_of::<SocketId>()],
            &LIVE_STATES.to_ne_bytes(),
            &[0; 4],
        ];
        let filter = attributes().bytes(INET_DIAG_REQ_BYTECODE, &filter(local, remote));
        let message = netlink::message(TCPDIAG_GETSOCK, NLM_F_DUMP, &header.concat(), &filter);
        let answers = netlink::exchange_at_most(libc::NETLINK_SOCK_DIAG, &message, limit)?;
        answers.iter().map(|answer| Socket::parse(answer)).collect()
    }

    /// Whether a process still has the socket open, and the connection can still receive data.
    pub(crate) fn is_open(&self) -> bool {
        self.inode != 0 && matches!(self.state, TCP_ESTABLISHED | TCP_FIN_WAIT1 | TCP_FIN_WAIT2)
    }

    /// Asks the kernel whether this socket is still open. The query includes the kernel's unique
    /// socket ID, so a newer socket with the same addresses does not match.
    pub(crate) fn is_still_open(&self) -> bool {
        let answers = request(SOCK_DIAG_BY_FAMILY, self.family, &self.id).unwrap_or_default();
        answers
            .iter()
            .any(|answer| Socket::parse(answer).is_ok_and(|now| now.is_open()))
    }

    pub(crate) fn is_dialling(&self) -> bool {
        self.state == TCP_SYN_SENT
    }

    /// Ends the connection with `ECONNABORTED`. Needs `CAP_NET_ADMIN` and `CONFIG_INET_DIAG_DESTROY`.
    pub(crate) fn abort(&self) -> io::Result<()> {
        match request(SOCK_DESTROY, self.family, &self.id) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.map(drop),
        }
    }

    /// Parses `struct inet_diag_msg` and its attributes.
    fn parse(mut answer: &[u8]) -> io::Result<Socket> {
        let [family, state, _timer, _retransmissions] = take(&mut answer)?;
        let id: SocketId = take(&mut answer)?;
        let _expiry = number(&mut answer)?;
        let mut end = End {
            has_unread: number(&mut answer)? > 0,
            has_unacknowledged: number(&mut answer)? > 0,
            ..End::default()
        };
        let (user, inode) = (number(&mut answer)?, number(&mut answer)?);

        let attributes = ParsedAttributes::parse(answer)?;
        let cgroup = take(&mut attributes.bytes(INET_DIAG_CGROUP_ID)).map_or(0, u64::from_ne_bytes);

        // Parse `struct tcp_info` if present. The kernel omits it in TIME_WAIT, and during a
        // server's handshake (Linux's `inet_req_diag_fill`).
        let mut info = attributes.bytes(INET_DIAG_INFO);
        let (mut since_sent, mut since_received) = (Duration::ZERO, Duration::ZERO);
        if let Ok([_, _, _, probes, ..]) = take::<44>(&mut info) {
            let mut time = || number(&mut info).map(|ms| Duration::from_millis(ms.into()));
            since_sent = time()?;
            let _last_ack_sent = time()?;
            since_received = time()?;
            end.silence = since_received.min(time()?);
            end.is_probing = probes > 0;
        }

        let fields = &mut &id[..];
        let (local_port, remote_port) = (take(fields)?, take(fields)?);
        let local = address(family, take(fields)?, local_port);
        let remote = address(family, take(fields)?, remote_port);
        Ok(Socket {
            local,
            remote,
            user,
            cgroup,
            inode,
            end,
            since_sent,
            since_received,
            state,
            family,
            id,
        })
    }
}

/// Sends `struct inet_diag_req_v2` for one socket, in any state.
fn request(kind: u16, family: u8, id: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    let header = [&[family, IPPROTO_TCP, WITH_TCP_INFO, 0], &[!0; 4], id].concat();
    let message = netlink::message(kind, 0, &header, &attributes());
    netlink::exchange(libc::NETLINK_SOCK_DIAG, &message)
}

/// Builds the `inet_diag` bytecode that matches these addresses. A jump exactly to the end accepts
/// a socket, and a jump beyond it rejects. The program is built backwards from the final reject.
fn filter(local: &[SocketAddr], remote: &[SocketAddr]) -> Vec<u8> {
    let mut program = operation(INET_DIAG_BC_JMP, &[], 4);
    for (code, addresses) in [(INET_DIAG_BC_S_COND, local), (INET_DIAG_BC_D_COND, remote)] {
        for address in addresses {
            // `struct inet_diag_hostcond`.
            let ip = address.ip();
            let prefix_length = match ip.is_unspecified() {
                true => 0,
                false => ipnet::IpNet::from(ip).prefix_len(),
            };
            let mut condition = vec![family(ip), prefix_length, 0, 0];
            condition.extend(u32::from(address.port()).to_ne_bytes());
            condition.extend(octets(ip));
            let accept = operation(INET_DIAG_BC_JMP, &[], program.len());
            program = [operation(code, &condition, accept.len()), accept, program].concat();
        }
    }
    program
}

/// Encodes one filter instruction (`struct inet_diag_bc_op`). `skip` is the number of bytes to jump
/// over if the condition is false, or if the instruction is an unconditional jump.
fn operation(code: u8, argument: &[u8], skip: usize) -> Vec<u8> {
    let length = 4 + argument.len();
    let if_true = u8::try_from(length).expect("an address is short");
    let if_false = u16::try_from(length + skip).expect("there are few addresses");
    [&[code, if_true], &if_false.to_ne_bytes(), argument].concat()
}

fn number(bytes: &mut &[u8]) -> io::Result<u32> {
    take(bytes).map(u32::from_ne_bytes)
}

fn address(family: u8, ip: [u8; 16], port: [u8; 2]) -> SocketAddr {
    let ip = if i32::from(family) == libc::AF_INET {
        IpAddr::from([ip[0], ip[1], ip[2], ip[3]])
    } else {
        IpAddr::from(ip).to_canonical()
    };
    SocketAddr::new(ip, u16::from_be_bytes(port))
}
