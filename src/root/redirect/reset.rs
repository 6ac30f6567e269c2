//! Resets the connections of other programs.
//!
//! After `ECONNRESET`, client-go resumes its watches. After the `ECONNABORTED` of `SOCK_DESTROY`,
//! every informer lists again, so that is only the last resort.
//!
//! A reset needs the socket's sequence number, which only its packets show. So a rule answers the
//! socket's packets with a reset, and a SYN in the name of its server makes the socket send a packet
//! at once: the challenge ACK of RFC 5961, section 4.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{Domain, Type};
use tokio::time::sleep;

use super::nftables::Table;
use super::rules;
use crate::report::output::print_error;
use crate::world::real::is_own_address;
use crate::world::real::netlink::octets;
use crate::world::real::sock_diag::Socket;

/// The kernel usually resets a socket during the call that sends the SYN.
pub(super) const RESET_TIME: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct Outcome {
    /// The clients whose connection has ended.
    pub(super) ended: Vec<SocketAddr>,
    /// A socket that may not be aborted has outlasted its reset.
    pub(super) needs_retry: bool,
    /// The owners of the sockets that cannot be ended, and why these sockets remain.
    pub(super) survivors: Option<(Vec<u32>, String)>,
}

/// Ends these connections to a redirected address.
pub(super) async fn reset(
    server: SocketAddr,
    sockets: &[&Socket],
    may_abort: impl Fn(&Socket) -> bool,
) -> io::Result<Outcome> {
    if sockets.is_empty() {
        return Ok(Outcome::default());
    }
    let (table, set) = (Table::new(server.ip()), rules::resets_of(server));
    let mut clients: Vec<_> = sockets.iter().map(|socket| socket.local).collect();
    let sent = (table.fill(&set, &clients)).and_then(|()| send_syns(server, &clients));
    if !still_open(server, sockets)?.is_empty() {
        sleep(RESET_TIME).await;
    }
    // A new connection may get the same port. If this fails, the elements expire.
    let _ = table.fill(&set, &[]);

    let reason = match sent {
        Ok(()) => "a reset does not reach them through the loopback interface".to_owned(),
        Err(error) => format!("a reset cannot be sent: {error}"),
    };
    let (mut aborted, mut needs_retry, mut survivors) = (0, false, None);
    for socket in still_open(server, sockets)? {
        if !may_abort(&socket) {
            clients.retain(|client| *client != socket.local);
            needs_retry = true;
            continue;
        }
        match socket.abort() {
            Ok(()) => aborted += 1,
            Err(error) => {
                clients.retain(|client| *client != socket.local);
                let (users, _) = survivors.get_or_insert_with(|| {
                    let text = format!("cannot end connections to {server}, because {reason}, and because SOCK_DESTROY fails: {error}");
                    (Vec::new(), text)
                });
                users.push(socket.user);
            }
        }
    }
    if aborted > 0 {
        print_error(&format!(
            "has aborted connections to {server}, because {reason}"
        ));
    }
    Ok(Outcome {
        ended: clients,
        needs_retry,
        survivors,
    })
}

fn still_open(server: SocketAddr, sockets: &[&Socket]) -> io::Result<Vec<Socket>> {
    let mut open = Socket::all(&[], &[server])?;
    open.retain(|found| sockets.iter().any(|socket| socket.inode == found.inode));
    Ok(open)
}

pub(super) fn send_syns(server: SocketAddr, clients: &[SocketAddr]) -> io::Result<()> {
    let (kind, protocol) = (Type::RAW.nonblocking(), Some(libc::IPPROTO_RAW.into()));
    let raw = socket2::Socket::new(Domain::for_address(server), kind, protocol)?;
    let mut result = Ok(());
    // The packet must not leave the node, as it would for a virtual address that has moved away.
    for &client in clients.iter().filter(|client| is_own_address(**client)) {
        let to = SocketAddr::new(client.ip(), 0).into();
        if let Err(error) = raw.send_to(&syn(server, client), &to) {
            result = Err(error);
        }
    }
    result
}

/// A packet without options or data (RFC 791, RFC 8200, RFC 9293).
/// Any sequence number causes a challenge ACK.
fn syn(from: SocketAddr, to: SocketAddr) -> Vec<u8> {
    // Up to the addresses: version, length, TCP, and 64 hops. The kernel adds the checksum of IPv4.
    const IPV4: &[u8] = &[0x45, 0, 0, 40, 0, 0, 0, 0, 64, 6, 0, 0];
    const IPV6: &[u8] = &[0x60, 0, 0, 0, 0, 20, 6, 64];
    const FIVE_WORDS_AND_SYN: [u8; 2] = [0x50, 0x02];
    const PROTOCOL_AND_LENGTH: [u8; 4] = [0, 6, 0, 20];
    let mut header = [0; 20];
    header[0..2].copy_from_slice(&from.port().to_be_bytes());
    header[2..4].copy_from_slice(&to.port().to_be_bytes());
    header[12..14].copy_from_slice(&FIVE_WORDS_AND_SYN);

    // The pseudo-headers of IPv4 and IPv6 differ only in order and padding, which a sum ignores.
    let addresses = [from.ip(), to.ip()].map(octets).concat();
    let summed = [&addresses[..], &PROTOCOL_AND_LENGTH, &header].concat();
    let mut sum = 0_u16;
    for word in summed.as_chunks().0 {
        let (next, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum = next + u16::from(carry);
    }
    header[16..18].copy_from_slice(&(!sum).to_be_bytes());
    [if to.is_ipv4() { IPV4 } else { IPV6 }, &addresses, &header].concat()
}
