//! Requests to the kernel's netlink interfaces: see netlink(7) and rtnetlink(7).

use std::io::{self, ErrorKind, Read as _};
use std::net::IpAddr;

use socket2::{Socket, Type};

pub(crate) const DUMP: u16 = 0x300;
pub(crate) const CREATE: u16 = 0x400;
pub(crate) const APPEND: u16 = 0x800;
const REQUEST: u16 = 1;
const EXCLUSIVE: u16 = 0x200;
const NESTED: u16 = 0x8000;
const ERROR: u16 = 2;
const HEADER_BYTES: usize = 16;

/// A list of attributes, each with a number that says what it means.
#[derive(Clone, Default)]
pub(crate) struct Attributes(pub(crate) Vec<u8>);

impl Attributes {
    pub(crate) fn bytes(mut self, kind: u16, value: &[u8]) -> Attributes {
        let length = u16::try_from(4 + value.len()).expect("a rule is short");
        self.0.extend(length.to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    /// In network byte order, as nftables expects.
    pub(crate) fn number(self, kind: u16, value: u32) -> Attributes {
        self.bytes(kind, &value.to_be_bytes())
    }

    pub(crate) fn text(self, kind: u16, value: &str) -> Attributes {
        self.bytes(kind, &[value.as_bytes(), &[0]].concat())
    }

    pub(crate) fn nested(self, kind: u16, value: &Attributes) -> Attributes {
        self.bytes(kind | NESTED, &value.0)
    }
}

pub(crate) fn attributes() -> Attributes {
    Attributes::default()
}

/// `header` is the fixed part that the protocol puts before the attributes.
pub(crate) fn message(kind: u16, flags: u16, header: &[u8], attributes: &Attributes) -> Vec<u8> {
    let length = HEADER_BYTES + header.len() + attributes.0.len();
    let length = u32::try_from(length).expect("a rule is short");
    let (kind, flags) = (kind.to_ne_bytes(), (flags | REQUEST).to_ne_bytes());
    let sequence_and_port = [0; 8];
    let start = [&length.to_ne_bytes()[..], &kind, &flags, &sequence_and_port];
    [&start.concat(), header, &attributes.0].concat()
}

/// Sends messages, and returns the answers or the first error. Does not wait: the kernel handles the
/// messages during the call that sends them.
pub(crate) fn exchange(protocol: i32, messages: &[u8]) -> io::Result<Vec<u8>> {
    let kind = Type::DGRAM.nonblocking();
    let mut socket = Socket::new(libc::AF_NETLINK.into(), kind, Some(protocol.into()))?;
    socket.send(messages)?;
    let (mut answers, mut buffer) = (Vec::new(), vec![0; 1 << 16]);
    loop {
        let answer = match socket.read(&mut buffer) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(answers),
            length => &buffer[..length?],
        };
        if let [_, [low, high, ..], _, _, code, ..] = *answer.as_chunks::<4>().0
            && u16::from_ne_bytes([low, high]) == ERROR
        {
            return Err(io::Error::from_raw_os_error(-i32::from_ne_bytes(code)));
        }
        answers.extend(answer);
    }
}

/// The number of the address family, which netfilter and routing share.
pub(crate) fn family(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { 2 } else { 10 }
}

pub(crate) fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().into(),
        IpAddr::V6(ip) => ip.octets().into(),
    }
}

/// As `ip route add local IP dev lo`, or `ip route del`. Returns whether that changed anything.
pub(crate) fn set_local_route(ip: IpAddr, is_wanted: bool) -> io::Result<bool> {
    let (kind, flags, unchanged) = match is_wanted {
        true => (libc::RTM_NEWROUTE, CREATE | EXCLUSIVE, libc::EEXIST),
        false => (libc::RTM_DELROUTE, 0, libc::ESRCH),
    };
    let prefix = if ip.is_ipv4() { 32 } else { 128 };
    let (table, origin) = (libc::RT_TABLE_LOCAL, libc::RTPROT_STATIC);
    let header = [
        [family(ip), prefix, 0, 0],
        [table, origin, libc::RT_SCOPE_HOST, libc::RTN_LOCAL],
        [0; 4],
    ];
    let loopback_index = 1_u32.to_ne_bytes();
    let route = attributes()
        .bytes(libc::RTA_DST, &octets(ip))
        .bytes(libc::RTA_OIF, &loopback_index);
    let request = message(kind, flags, header.as_flattened(), &route);
    match exchange(libc::NETLINK_ROUTE, &request) {
        Err(error) if error.raw_os_error() == Some(unchanged) => Ok(false),
        // IPv6 is turned off.
        Err(error) if !is_wanted && error.kind() == ErrorKind::Unsupported => Ok(false),
        done => done.map(|_| true),
    }
}
