//! Requests to the kernel's netlink interfaces: see netlink(7) and rtnetlink(7).

use std::io::{self, ErrorKind, Read as _};
use std::net::IpAddr;

use rustix::net::netlink::SocketAddrNetlink;
use socket2::{Socket, Type};

// From `linux/netlink.h`. Redefined here because libc declares them as `int`, not as the types of
// the header fields.
const NLM_F_REQUEST: u16 = 0x01;
const NLM_F_DUMP_INTR: u16 = 0x10;
pub(crate) const NLM_F_DUMP: u16 = 0x300;
pub(crate) const NLM_F_CREATE: u16 = 0x400;
pub(crate) const NLM_F_APPEND: u16 = 0x800;
const NLMSG_NOOP: u16 = 1;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLMSG_HDRLEN: usize = 16;
const NLMSG_ALIGNTO: usize = 4;
const NLA_F_NESTED: u16 = 0x8000;
const NLA_TYPE_MASK: u16 = 0x3fff;
const NLA_HDRLEN: usize = 4;
const NLA_ALIGNTO: usize = 4;

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;

/// Large enough for any reply: the kernel splits a dump into datagrams of at most 32 KiB
/// (`netlink_recvmsg` in Linux's net/netlink/af_netlink.c).
const RECEIVE_BUFFER_BYTES: usize = 64 << 10;
const MAX_DUMP_ATTEMPTS: usize = 10;

/// Encoded netlink attributes (type, length, value).
#[derive(Clone, Default)]
pub(crate) struct Attributes(pub(crate) Vec<u8>);

impl Attributes {
    pub(crate) fn bytes(mut self, kind: u16, value: &[u8]) -> Attributes {
        let length = u16::try_from(NLA_HDRLEN + value.len()).expect("a rule is short");
        self.0.extend(length.to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(value);
        self.0.resize(self.0.len().next_multiple_of(NLA_ALIGNTO), 0);
        self
    }

    /// Appends a `u32` attribute in network byte order, as nftables expects.
    pub(crate) fn number(self, kind: u16, value: u32) -> Attributes {
        self.bytes(kind, &value.to_be_bytes())
    }

    pub(crate) fn text(self, kind: u16, value: &str) -> Attributes {
        self.bytes(kind, &[value.as_bytes(), &[0]].concat())
    }

    pub(crate) fn nested(self, kind: u16, value: &Attributes) -> Attributes {
        self.bytes(kind | NLA_F_NESTED, &value.0)
    }
}

pub(crate) fn attributes() -> Attributes {
    Attributes::default()
}

/// The attributes of a netlink reply, as (type, value) pairs.
pub(crate) struct ParsedAttributes<'a>(Vec<(u16, &'a [u8])>);

impl<'a> ParsedAttributes<'a> {
    pub(crate) fn parse(mut bytes: &'a [u8]) -> io::Result<ParsedAttributes<'a>> {
        let mut all = Vec::new();
        while !bytes.is_empty() {
            // `struct nlattr`. The length includes this header, but not the padding.
            let mut header = bytes;
            let length = usize::from(u16::from_ne_bytes(take(&mut header)?));
            let kind = u16::from_ne_bytes(take(&mut header)?) & NLA_TYPE_MASK;
            all.push((kind, bytes.get(NLA_HDRLEN..length).ok_or_else(malformed)?));
            bytes = &bytes[length.next_multiple_of(NLA_ALIGNTO).min(bytes.len())..];
        }
        Ok(ParsedAttributes(all))
    }

    pub(crate) fn all(&self, kind: u16) -> impl Iterator<Item = &'a [u8]> {
        self.0
            .iter()
            .filter(move |(other, _)| *other == kind)
            .map(|(_, value)| *value)
    }

    /// The first attribute of this kind. An absent attribute counts as empty.
    pub(crate) fn bytes(&self, kind: u16) -> &'a [u8] {
        self.all(kind).next().unwrap_or_default()
    }

    pub(crate) fn text(&self, kind: u16) -> String {
        text(self.bytes(kind))
    }

    pub(crate) fn nested(&self, kind: u16) -> io::Result<ParsedAttributes<'a>> {
        ParsedAttributes::parse(self.bytes(kind))
    }
}

/// Decodes a string that ends with a zero byte.
pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes.strip_suffix(b"\0").unwrap_or(bytes)).into_owned()
}

/// Encodes a netlink request. `header` is the protocol's own fixed header, such as `struct rtmsg`.
pub(crate) fn message(kind: u16, flags: u16, header: &[u8], attributes: &Attributes) -> Vec<u8> {
    let length = NLMSG_HDRLEN + header.len() + attributes.0.len();
    let mut message = Vec::with_capacity(length);
    message.extend(
        u32::try_from(length)
            .expect("a rule is short")
            .to_ne_bytes(),
    );
    message.extend(kind.to_ne_bytes());
    message.extend((flags | NLM_F_REQUEST).to_ne_bytes());
    // Leave `nlmsg_seq` and `nlmsg_pid` at 0. Each exchange uses a new socket, so replies cannot be
    // mixed up.
    message.resize(NLMSG_HDRLEN, 0);
    message.extend(header);
    message.extend(&attributes.0);
    message
}

/// Sends netlink messages, and returns the payload of each reply, or the first error. Never waits
/// for replies, because the kernel handles the messages synchronously in `send`
/// (`netlink_unicast_kernel` in Linux's net/netlink/af_netlink.c).
pub(crate) fn exchange(protocol: i32, messages: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    exchange_at_most(protocol, messages, usize::MAX)
}

/// As [`exchange`], but stops after `limit` answers.
pub(crate) fn exchange_at_most(
    protocol: i32,
    messages: &[u8],
    limit: usize,
) -> io::Result<Vec<Vec<u8>>> {
    for _ in 1..MAX_DUMP_ATTEMPTS {
        match exchange_once(protocol, messages, limit) {
            // Retry: another program, such as kube-proxy, made a change during the dump, so the
            // dump may be incomplete.
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            result => return result,
        }
    }
    exchange_once(protocol, messages, limit)
}

fn exchange_once(protocol: i32, messages: &[u8], limit: usize) -> io::Result<Vec<Vec<u8>>> {
    let mut socket = connect_to_kernel(protocol)?;
    // Enlarge the send buffer for a large batch, such as the nftables rules for a load balancer
    // with many addresses. Linux allows up to twice `wmem_max` (`SO_SNDBUF` in socket(7)).
    if messages.len() > RECEIVE_BUFFER_BYTES {
        socket.set_send_buffer_size(messages.len())?;
    }
    socket.send(messages)?;
    let mut answers = Vec::new();
    let mut buffer = vec![0; RECEIVE_BUFFER_BYTES];
    while answers.len() < limit {
        match socket.read(&mut buffer) {
            Ok(length) => answers.extend(payloads(&buffer[..length])?),
            Err(error) if error.kind() == ErrorKind::WouldBlock => break,
            Err(error) => return Err(error),
        }
    }
    answers.truncate(limit);
    Ok(answers)
}

/// Opens a netlink socket that receives only from the kernel. On an unconnected socket, any process
/// with `CAP_NET_ADMIN` in the network namespace, such as a pod, could forge replies
/// (`netlink_getsockbyportid` in Linux's net/netlink/af_netlink.c).
fn connect_to_kernel(protocol: i32) -> io::Result<Socket> {
    let kind = Type::DGRAM.nonblocking();
    let socket = Socket::new(libc::AF_NETLINK.into(), kind, Some(protocol.into()))?;
    rustix::net::connect(&socket, &SocketAddrNetlink::new(0, 0))?;
    Ok(socket)
}

/// The payloads of the messages in a datagram, without netlink's own control messages.
fn payloads(mut bytes: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    let mut payloads = Vec::new();
    while !bytes.is_empty() {
        // `struct nlmsghdr`. The length includes this header, but not the padding.
        let mut header = bytes;
        let length = u32::from_ne_bytes(take(&mut header)?) as usize;
        let kind = u16::from_ne_bytes(take(&mut header)?);
        let flags = u16::from_ne_bytes(take(&mut header)?);
        let mut payload = bytes.get(NLMSG_HDRLEN..length).ok_or_else(malformed)?;
        if flags & NLM_F_DUMP_INTR != 0 {
            return Err(ErrorKind::Interrupted.into());
        }
        match kind {
            NLMSG_NOOP => {}
            // Both message types begin with a negated errno, or with 0 on success.
            NLMSG_ERROR | NLMSG_DONE => {
                let code = i32::from_ne_bytes(take(&mut payload)?);
                if code < 0 {
                    return Err(io::Error::from_raw_os_error(code.saturating_neg()));
                }
            }
            _ => payloads.push(payload.to_vec()),
        }
        bytes = &bytes[length.next_multiple_of(NLMSG_ALIGNTO).min(bytes.len())..];
    }
    Ok(payloads)
}

/// Consumes and returns the first `N` bytes. Fails if the input is too short.
pub(crate) fn take<const N: usize>(bytes: &mut &[u8]) -> io::Result<[u8; N]> {
    let (field, rest) = bytes.split_first_chunk().ok_or_else(malformed)?;
    *bytes = rest;
    Ok(*field)
}

fn malformed() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "the kernel's answer is malformed")
}

/// The address family number of `ip`, valid in both netfilter and routing messages.
pub(crate) fn family(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { AF_INET } else { AF_INET6 }
}

/// Decodes an IP address from 4 or 16 bytes; the inverse of [`octets`].
pub(crate) fn ip(octets: &[u8]) -> Option<IpAddr> {
    match <[u8; 4]>::try_from(octets) {
        Ok(ipv4) => Some(ipv4.into()),
        Err(_) => <[u8; 16]>::try_from(octets).ok().map(IpAddr::from),
    }
}

pub(crate) fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().into(),
        IpAddr::V6(ip) => ip.octets().into(),
    }
}

/// Whether this network namespace has assigned an ID to any other namespace, such as that of a veth
/// peer. `ip netns list-id` shows these IDs.
pub(crate) fn has_peer_namespaces() -> io::Result<bool> {
    let request = message(libc::RTM_GETNSID, NLM_F_DUMP, &[0; 4], &attributes());
    Ok(!exchange_at_most(libc::NETLINK_ROUTE, &request, 1)?.is_empty())
}

/// Whether this network namespace has an interface that is up, besides loopback. The kernel puts
/// idle tunnels, such as `tunl0`, into every namespace.
pub(crate) fn has_active_interface() -> io::Result<bool> {
    const MAX_INTERFACES: usize = 64;
    let request = message(libc::RTM_GETLINK, NLM_F_DUMP, &[0; 16], &attributes());
    for answer in exchange_at_most(libc::NETLINK_ROUTE, &request, MAX_INTERFACES)? {
        // `struct ifinfomsg`.
        let mut link = answer.as_slice();
        let _family_type_and_index: [u8; 8] = take(&mut link)?;
        let flags = i32::from_ne_bytes(take(&mut link)?);
        if flags & (libc::IFF_UP | libc::IFF_LOOPBACK) == libc::IFF_UP {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether `ip route get IP` would show the type `local`. Fails if there is no route.
pub(super) fn has_local_route(ip: IpAddr) -> io::Result<bool> {
    // `struct rtmsg`. A query needs only the family and the length of the prefix.
    let mut header = [0; 12];
    header[..2].copy_from_slice(&[family(ip), ipnet::IpNet::from(ip).prefix_len()]);
    let destination = attributes().bytes(libc::RTA_DST, &octets(ip));
    let request = message(libc::RTM_GETROUTE, 0, &header, &destination);
    let answers = exchange(libc::NETLINK_ROUTE, &request)?;
    let mut route = answers.first().ok_or_else(malformed)?.as_slice();
    let _family_prefixes_and_tos: [u8; 4] = take(&mut route)?;
    let [_table, _protocol, _scope, kind] = take(&mut route)?;
    Ok(kind == libc::RTN_LOCAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DATA: u16 = 20;

    #[test]
    fn only_the_kernel_can_answer() {
        // Use `NETLINK_USERSOCK`, so that the test can send to another socket without privileges.
        let [own, foreign] = [(); 2].map(|()| connect_to_kernel(libc::NETLINK_USERSOCK).unwrap());
        let address = rustix::net::getsockname(&own).unwrap();
        let sent = rustix::net::sendto(&foreign, b"x", rustix::net::SendFlags::empty(), &address);
        assert_eq!(sent, Err(rustix::io::Errno::CONNREFUSED));
    }

    #[test]
    fn a_datagram_is_split_into_its_messages() {
        let datagram = [
            message(DATA, 0, b"odd", &attributes()),
            vec![0],
            message(NLMSG_ERROR, 0, &[0; 4], &attributes()),
            message(DATA, 0, b"even", &attributes()),
            message(NLMSG_DONE, 0, &[0; 4], &attributes()),
        ];
        assert_eq!(
            payloads(&datagram.concat()).unwrap(),
            [&b"odd"[..], b"even"]
        );
    }

    #[test]
    fn an_error_in_a_later_message_is_found() {
        for (kind, flags, code, expected) in [
            (NLMSG_ERROR, 0, -libc::ENOENT, ErrorKind::NotFound),
            (NLMSG_DONE, 0, -libc::EPERM, ErrorKind::PermissionDenied),
            (NLMSG_DONE, NLM_F_DUMP_INTR, 0, ErrorKind::Interrupted),
        ] {
            let mut datagram = message(DATA, 0, b"data", &attributes());
            datagram.extend(message(kind, flags, &code.to_ne_bytes(), &attributes()));
            assert_eq!(payloads(&datagram).unwrap_err().kind(), expected);
        }
    }

    #[test]
    fn attributes_are_found_only_at_their_own_level() {
        let inner = attributes().text(3, "inner");
        let outer = attributes().text(1, "a").nested(2, &inner).text(1, "b");
        let parsed = ParsedAttributes::parse(&outer.0).unwrap();
        assert_eq!(parsed.all(1).map(text).collect::<Vec<_>>(), ["a", "b"]);
        assert_eq!(parsed.nested(2).unwrap().text(3), "inner");
        assert_eq!(parsed.text(3), "");
    }

    #[test]
    fn a_length_beyond_the_end_or_within_the_header_is_an_error() {
        let attribute = attributes().number(1, 7);
        for end in 1..attribute.0.len() {
            assert!(ParsedAttributes::parse(&attribute.0[..end]).is_err());
        }
        let datagram = message(DATA, 0, &[], &attribute);
        for end in 1..datagram.len() {
            assert!(payloads(&datagram[..end]).is_err());
        }
        assert!(ParsedAttributes::parse(&[0; NLA_HDRLEN]).is_err());
        assert!(payloads(&[0; NLMSG_HDRLEN]).is_err());
        assert!(payloads(&message(NLMSG_ERROR, 0, &[], &attributes())).is_err());
    }
}
