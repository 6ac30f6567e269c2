//! Resets the connections of other programs.
//!
//! A TCP reset (RST) is preferred, because client-go then resumes its watches (`IsProbableEOF` in
//! k8s.io/apimachinery's pkg/util/net/http.go). Closing the socket with `SOCK_DESTROY` is the last
//! resort, because it makes every informer relist.
//!
//! A socket accepts a RST only with the right sequence number, which must be taken from one of its
//! packets. So this module sends the socket a SYN, spoofed from the server. The socket replies with
//! a challenge ACK (RFC 5961, section 4), and an nftables rule answers that with a RST.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{Domain, Type};

use super::nftables::Table;
use crate::world::real::is_own_address;
use crate::world::real::netlink::octets;
use crate::world::real::sock_diag::Socket;

/// How long to wait for the RSTs to close the sockets, if some are still open after the spoofed
/// SYNs were sent. Usually the sockets close at once.
const RESET_TIME: Duration = Duration::from_millis(100);

/// Resets the connections of `sockets`, and returns the sockets that remain open. Blocks the
/// thread.
///
/// This function puts the sockets' addresses into the nftables set `set`. `table` must have a rule
/// that answers packets from those addresses with a RST.
pub(crate) fn reset<'a>(
    table: &Table,
    set: &str,
    sockets: &[&'a Socket],
    may_abort: impl Fn(&Socket) -> bool,
) -> Vec<&'a Socket> {
    // A firewall or a missing capability can fail any step. Ignore the errors, and check afterwards
    // which sockets are still open.
    let clients: Vec<_> = sockets.iter().map(|socket| socket.local).collect();
    if table.fill(set, &clients).is_ok() {
        for socket in sockets {
            let _ = send_syn(socket.remote, socket.local);
        }
        if sockets.iter().any(|socket| socket.is_still_open()) {
            std::thread::sleep(RESET_TIME);
        }
        // Clear the set, so that a new connection from the same port is not reset. If this fails,
        // the elements expire anyway.
        let _ = table.fill(set, &[]);
    }
    let mut survivors = Vec::new();
    for &socket in sockets.iter().filter(|socket| socket.is_still_open()) {
        if !may_abort(socket) || socket.abort().is_err() {
            survivors.push(socket);
        }
    }
    survivors
}

/// Sends a local client a SYN that appears to come from `server`. An established socket replies
/// with an ACK, which an nftables rule can answer with a RST.
pub(crate) fn send_syn(server: SocketAddr, client: SocketAddr) -> io::Result<()> {
    let (kind, protocol) = (Type::RAW.nonblocking(), Some(libc::IPPROTO_RAW.into()));
    let raw = socket2::Socket::new(Domain::for_address(server), kind, protocol)?;
    // Send only to a local address, so that the spoofed packet never leaves the node. The client's
    // address may be a VIP that has moved away.
    if is_own_address(client)? {
        raw.send_to(
            &syn(server, client),
            &SocketAddr::new(client.ip(), 0).into(),
        )?;
    }
    Ok(())
}

/// Builds a raw TCP SYN packet (RFC 791, RFC 8200, RFC 9293). The sequence number is 0, because any
/// value makes an established socket send a challenge ACK.
fn syn(from: SocketAddr, to: SocketAddr) -> Vec<u8> {
    // The IP header fields before the addresses: version, length, protocol TCP, and a TTL of 64.
    // The kernel fills in the IPv4 checksum.
    const IPV4: &[u8] = &[0x45, 0, 0, 40, 0, 0, 0, 0, 64, 6, 0, 0];
    const IPV6: &[u8] = &[0x60, 0, 0, 0, 0, 20, 6, 64];
    const FIVE_WORDS_AND_SYN: [u8; 2] = [0x50, 0x02];
    const PROTOCOL_AND_LENGTH: [u8; 4] = [0, 6, 0, 20];
    let mut header = [0; 20];
    header[0..2].copy_from_slice(&from.port().to_be_bytes());
    header[2..4].copy_from_slice(&to.port().to_be_bytes());
    header[12..14].copy_from_slice(&FIVE_WORDS_AND_SYN);

    // Compute the TCP checksum. The same code serves IPv4 and IPv6, because their pseudo-headers
    // differ only in order and padding.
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
