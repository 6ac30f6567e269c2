//! Looks up or deletes one connection in conntrack: see `linux/netfilter/nfnetlink_conntrack.h`.

use std::io;
use std::net::SocketAddr;

use super::nftables::{nfgenmsg, parse_answer};
use crate::world::real::netlink::{self, ParsedAttributes, attributes, octets};

const NFNL_SUBSYS_CTNETLINK: u8 = 1;
const IPCTNL_MSG_CT_GET: u8 = 1;
const IPCTNL_MSG_CT_DELETE: u8 = 2;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_PROTOINFO: u16 = 4;
const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_STATE: u16 = 1;
/// conntrack's TCP states are ordered: handshake states are below this value, and closing states
/// are above it.
const TCP_CONNTRACK_ESTABLISHED: u8 = 3;
const IPS_SEEN_REPLY: u32 = 1 << 1;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_PROTO_NUM: u16 = 1;
// Netlink attribute types, each as `[source, destination]`.
const CTA_IP_V4: [u16; 2] = [1, 2];
const CTA_IP_V6: [u16; 2] = [3, 4];
const CTA_PROTO_PORT: [u16; 2] = [2, 3];
const TCP: [u8; 1] = [6];

/// The local and the remote address of a socket.
pub(super) type Tuple = [SocketAddr; 2];

struct ConntrackEntry {
    other_end: Tuple,
    status: u32,
    is_open: bool,
}

/// The connection's addresses as the other end sees them, after NAT; [`None`] without a conntrack
/// entry.
pub(crate) fn other_end(socket: Tuple) -> io::Result<Option<Tuple>> {
    Ok(find(socket)?.map(|entry| entry.other_end))
}

/// Whether conntrack knows the connection, and has seen neither a FIN nor a reset on it.
pub(crate) fn is_open(socket: Tuple) -> io::Result<bool> {
    Ok(find(socket)?.is_some_and(|entry| entry.is_open))
}

/// Whether the connection has an entry, and that entry has seen no answer.
pub(crate) fn is_unanswered(socket: Tuple) -> io::Result<bool> {
    Ok(find(socket)?.is_some_and(|entry| entry.status & IPS_SEEN_REPLY == 0))
}

/// Deletes the conntrack entry, so that the connection's next packet goes through the NAT rules
/// again.
pub(crate) fn forget(socket: Tuple) -> io::Result<()> {
    request(IPCTNL_MSG_CT_DELETE, socket).map(drop)
}

fn find(socket: Tuple) -> io::Result<Option<ConntrackEntry>> {
    let Some(answers) = request(IPCTNL_MSG_CT_GET, socket)? else {
        return Ok(None);
    };
    // The lookup matches either direction, so `socket` may be the original or the reply tuple.
    let entry = parse_answer(answers.first().ok_or(io::ErrorKind::InvalidData)?)?;
    let original = parse_tuple(&entry.nested(CTA_TUPLE_ORIG)?, ip_kinds(socket))?;
    let reply = parse_tuple(&entry.nested(CTA_TUPLE_REPLY)?, ip_kinds(socket))?;
    let tcp = entry.nested(CTA_PROTOINFO)?.nested(CTA_PROTOINFO_TCP)?;
    Ok(Some(ConntrackEntry {
        is_open: tcp.bytes(CTA_PROTOINFO_TCP_STATE) <= &[TCP_CONNTRACK_ESTABLISHED][..],
        other_end: if original == socket { reply } else { original },
        status: u32::from_be_bytes(netlink::take(&mut entry.bytes(CTA_STATUS))?),
    }))
}

/// Sends a conntrack request for this connection, and returns the replies; [`None`] if it has no
/// entry.
fn request(kind: u8, socket: Tuple) -> io::Result<Option<Vec<Vec<u8>>>> {
    let (family, ip_kinds) = (socket[0].ip(), ip_kinds(socket));
    let (mut ips, mut ports) = (attributes(), attributes().bytes(CTA_PROTO_NUM, &TCP));
    for (side, address) in socket.iter().enumerate() {
        ips = ips.bytes(ip_kinds[side], &octets(address.ip()));
        ports = ports.bytes(CTA_PROTO_PORT[side], &address.port().to_be_bytes());
    }
    let tuple = attributes()
        .nested(CTA_TUPLE_IP, &ips)
        .nested(CTA_TUPLE_PROTO, &ports);
    let request = netlink::message(
        u16::from_be_bytes([NFNL_SUBSYS_CTNETLINK, kind]),
        0,
        &nfgenmsg(netlink::family(family), 0),
        &attributes().nested(CTA_TUPLE_ORIG, &tuple),
    );
    match netlink::exchange(libc::NETLINK_NETFILTER, &request) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        answers => answers.map(Some),
    }
}

fn ip_kinds(socket: Tuple) -> [u16; 2] {
    if socket[0].is_ipv4() {
        CTA_IP_V4
    } else {
        CTA_IP_V6
    }
}

fn parse_tuple(tuple: &ParsedAttributes<'_>, ip_kinds: [u16; 2]) -> io::Result<Tuple> {
    let (ips, ports) = (tuple.nested(CTA_TUPLE_IP)?, tuple.nested(CTA_TUPLE_PROTO)?);
    let address = |side: usize| {
        let ip = netlink::ip(ips.bytes(ip_kinds[side])).ok_or(io::ErrorKind::InvalidData)?;
        let port = netlink::take(&mut ports.bytes(CTA_PROTO_PORT[side]))?;
        io::Result::Ok(SocketAddr::new(ip, u16::from_be_bytes(port)))
    };
    Ok([address(0)?, address(1)?])
}
