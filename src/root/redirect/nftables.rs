//! The part of nftables that the redirect needs, in the encoding of `linux/netfilter/nf_tables.h`.
//!
//! The numbers are those of that header, for each kind of message and expression. The program `nft`
//! is not used, because many nodes and our image lack it.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use sha2::{Digest as _, Sha256};

use crate::world::real::netlink::{self, APPEND, Attributes, CREATE, DUMP, attributes, octets};

const TABLE: &str = "prismesh";
/// The number of nftables among the subsystems of netfilter.
const SUBSYSTEM: u8 = 10;
/// Every expression loads its value into this register, or reads it from there.
const REGISTER: u32 = 1;
const MAX_SET_ELEMENTS: u32 = 65_535;

#[derive(Clone, Copy)]
enum Message {
    NewTable = 0,
    DeleteTable = 2,
    NewChain = 3,
    NewRule = 6,
    GetRule = 7,
    DeleteRule = 8,
    NewSet = 9,
    GetElements = 13,
}

#[derive(Clone, Copy)]
pub(super) enum Hook {
    Prerouting = 0,
    Input = 1,
    Forward = 2,
    Output = 3,
}

/// The direction of a packet in its connection.
#[derive(Clone, Copy)]
pub(super) enum Direction {
    Original = 0,
    Reply = 1,
}

/// A value of a packet or of its connection.
#[derive(Clone, Copy)]
pub(super) enum Field {
    Protocol,
    /// The owner of the socket. A rule with this field does not match a packet without a socket.
    User,
    TcpFlags,
    /// The destination in the packet's headers.
    PacketDestination,
    PacketPort,
    /// The type of the route to the packet's destination.
    RouteType,
    Direction,
    /// The status bits of the connection.
    Status,
    /// The address of the client.
    Client,
    /// The address and the port to which the client has connected, before any translation.
    Destination,
    DestinationPort,
    /// The address at which the connection arrives, after all translations.
    Server,
}

#[derive(Clone, Copy)]
pub(super) enum SetOperation {
    /// Adds the element, or restarts its timeout.
    Update = 1,
    Delete = 2,
}

/// A list of conditions and actions. The first condition that is false ends the rule.
#[derive(Clone)]
pub(super) struct Rule {
    is_ipv4: bool,
    expressions: Attributes,
}

impl Rule {
    pub(super) fn is(self, field: Field, value: &[u8]) -> Rule {
        self.load(field).compare(true, value)
    }

    pub(super) fn differs(self, field: Field, value: &[u8]) -> Rule {
        self.load(field).compare(false, value)
    }

    pub(super) fn has_bit(self, field: Field, bit: &[u8], is_set: bool) -> Rule {
        let zero = vec![0; bit.len()];
        let mask = attributes()
            .number(1, REGISTER)
            .number(2, REGISTER)
            .number(3, u32::try_from(bit.len()).unwrap_or(0))
            .nested(4, &data(bit))
            .nested(5, &data(&zero));
        let masked = self.load(field).push("bitwise", &mask);
        masked.compare(!is_set, &zero)
    }

    pub(super) fn found_in(self, field: Field, set: &str) -> Rule {
        let lookup = attributes().text(1, set).number(2, REGISTER);
        self.load(field).push("lookup", &lookup)
    }

    pub(super) fn missing_from(self, field: Field, set: &str) -> Rule {
        const INVERTED: u32 = 1;
        let lookup = attributes().text(1, set).number(2, REGISTER);
        self.load(field).push("lookup", &lookup.number(5, INVERTED))
    }

    /// Whether more than `limit` connections have this value of the field. `set` counts them.
    pub(super) fn has_more_connections(self, field: Field, set: &str, limit: u32) -> Rule {
        let count = expression("connlimit", &attributes().number(1, limit).number(2, 1));
        let add = attributes().text(1, set).number(3, 0).number(4, REGISTER);
        self.load(field).push("dynset", &add.nested(7, &count))
    }

    pub(super) fn change(self, set: &str, operation: SetOperation, field: Field) -> Rule {
        let change = attributes().text(1, set).number(3, operation as u32);
        self.load(field).push("dynset", &change.number(4, REGISTER))
    }

    /// Changes the destination of the connection.
    pub(super) fn translate(self, to: SocketAddr) -> Rule {
        let set = |register, value: &[u8]| attributes().number(1, register).nested(2, &data(value));
        let nat = attributes()
            .number(1, 1)
            .number(2, netlink::family(to.ip()).into())
            .number(3, REGISTER)
            .number(5, REGISTER + 1);
        self.push("immediate", &set(REGISTER, &octets(to.ip())))
            .push("immediate", &set(REGISTER + 1, &to.port().to_be_bytes()))
            .push("nat", &nat)
    }

    /// Drops the packet, and answers with a TCP reset.
    pub(super) fn reset(self) -> Rule {
        self.push("reject", &attributes().number(1, 1))
    }

    pub(super) fn drop_packet(self) -> Rule {
        self.verdict(&attributes().number(1, 0))
    }

    pub(super) fn jump(self, chain: &str) -> Rule {
        let jump = attributes().number(1, libc::NFT_JUMP.cast_unsigned());
        self.verdict(&jump.text(2, chain))
    }

    /// Leaves the chain.
    pub(super) fn leave(self) -> Rule {
        self.verdict(&attributes().number(1, libc::NFT_RETURN.cast_unsigned()))
    }

    fn load(self, field: Field) -> Rule {
        let key = |key| attributes().number(1, REGISTER).number(2, key);
        let tuple = |number, direction: Direction| key(number).bytes(3, &[direction as u8]);
        let network = |offset, length| key(1).number(3, offset).number(4, length);
        let transport = |offset, length| key(2).number(3, offset).number(4, length);
        let (source, destination) = if self.is_ipv4 { (19, 20) } else { (21, 22) };
        let (name, content) = match field {
            Field::Protocol => ("meta", key(16)),
            Field::User => ("meta", key(10)),
            Field::TcpFlags => ("payload", transport(13, 1)),
            Field::PacketDestination if self.is_ipv4 => ("payload", network(16, 4)),
            Field::PacketDestination => ("payload", network(24, 16)),
            Field::PacketPort => ("payload", transport(2, 2)),
            Field::RouteType => ("fib", key(3).number(3, 2)),
            Field::Direction => ("ct", key(1)),
            Field::Status => ("ct", key(2)),
            Field::Client => ("ct", tuple(source, Direction::Original)),
            Field::Destination => ("ct", tuple(destination, Direction::Original)),
            Field::DestinationPort => ("ct", tuple(12, Direction::Original)),
            Field::Server => ("ct", tuple(source, Direction::Reply)),
        };
        self.push(name, &content)
    }

    fn compare(self, is_equal: bool, value: &[u8]) -> Rule {
        let comparison = attributes().number(1, REGISTER);
        let comparison = comparison.number(2, (!is_equal).into());
        self.push("cmp", &comparison.nested(3, &data(value)))
    }

    fn verdict(self, verdict: &Attributes) -> Rule {
        let value = attributes().nested(2, verdict);
        self.push("immediate", &attributes().number(1, 0).nested(2, &value))
    }

    fn push(self, name: &str, content: &Attributes) -> Rule {
        Rule {
            expressions: self.expressions.nested(1, &expression(name, content)),
            ..self
        }
    }
}

fn expression(name: &str, content: &Attributes) -> Attributes {
    attributes().text(1, name).nested(2, content)
}

fn data(value: &[u8]) -> Attributes {
    attributes().bytes(1, value)
}

/// The content that the table `prismesh` of one address family should have.
pub(super) struct Table {
    /// Any address of the family.
    family: IpAddr,
    /// The messages that create the sets and chains.
    declarations: Vec<u8>,
    /// Each rule with its comment.
    rules: Vec<(Attributes, &'static str)>,
}

impl Table {
    pub(super) fn new(family: IpAddr) -> Table {
        Table {
            family,
            declarations: Vec::new(),
            rules: Vec::new(),
        }
    }

    /// A rule that matches every packet.
    pub(super) fn any_packet(&self) -> Rule {
        Rule {
            is_ipv4: self.family.is_ipv4(),
            expressions: attributes(),
        }
    }

    /// Declares a set of addresses that rules fill.
    pub(super) fn set(&mut self, name: &str, timeout: Option<Duration>) {
        const HAS_TIMEOUT: u32 = 0x10;
        const DYNAMIC: u32 = 0x20;
        let (kind, length) = if self.family.is_ipv4() {
            (7, 4)
        } else {
            (8, 16)
        };
        let mut set = in_table()
            .text(2, name)
            .number(3, DYNAMIC | timeout.map_or(0, |_| HAS_TIMEOUT))
            .number(4, kind)
            .number(5, length)
            .nested(9, &attributes().number(1, MAX_SET_ELEMENTS))
            .number(10, 0);
        if let Some(timeout) = timeout {
            let milliseconds = u64::try_from(timeout.as_millis()).expect("a timeout is short");
            set = set.bytes(11, &milliseconds.to_be_bytes());
        }
        let message = self.message(Message::NewSet, CREATE, &set);
        self.declarations.extend(message);
    }

    /// Declares a chain with its type, hook and priority, or without these a chain to jump to.
    pub(super) fn chain(&mut self, name: &str, base: Option<(&str, Hook, i32)>) {
        let mut chain = in_table().text(3, name);
        if let Some((kind, hook, priority)) = base {
            let hook = attributes().number(1, hook as u32);
            let hook = hook.number(2, priority.cast_unsigned());
            chain = chain.nested(4, &hook).text(7, kind);
        }
        let message = self.message(Message::NewChain, CREATE, &chain);
        self.declarations.extend(message);
    }

    pub(super) fn add(&mut self, chain: &str, comment: &'static str, rule: &Rule) {
        let rule = in_table().text(2, chain).nested(4, &rule.expressions);
        self.rules.push((rule, comment));
    }

    /// Whether the kernel has rules in this table, whichever they are.
    pub(super) fn is_loaded(&self) -> bool {
        // Each rule names its table.
        let (name, rules) = (in_table().0, self.listed_rules().unwrap_or_default());
        rules.windows(name.len()).any(|attribute| attribute == name)
    }

    fn listed_rules(&self) -> io::Result<Vec<u8>> {
        let list = self.message(Message::GetRule, DUMP, &in_table());
        netlink::exchange(libc::NETLINK_NETFILTER, &list)
    }

    /// The addresses in a set of the kernel's table; none if the set cannot be read.
    pub(super) fn elements(&self, set: &str) -> Vec<IpAddr> {
        let list = self.message(Message::GetElements, DUMP, &in_table().text(2, set));
        let listed = netlink::exchange(libc::NETLINK_NETFILTER, &list).unwrap_or_default();
        // No other attribute begins with the two headers that precede the key of an element.
        let key = attributes().bytes(1, &data(&octets(self.family)).0).0;
        let keys = listed.windows(key.len()).step_by(4);
        keys.filter_map(|bytes| match *bytes.strip_prefix(&key[..8])? {
            [a, b, c, d] => Some([a, b, c, d].into()),
            ref ipv6 => <[u8; 16]>::try_from(ipv6).ok().map(IpAddr::from),
        })
        .collect()
    }

    /// Makes the kernel's table equal to this one, in one transaction. A table without rules is
    /// removed. Returns whether that changed anything.
    pub(super) fn apply(&self) -> io::Result<bool> {
        let create = self.message(Message::NewTable, CREATE, &in_table());
        let delete = self.message(Message::DeleteTable, 0, &in_table());
        if self.rules.is_empty() {
            return match transaction(&[&delete]) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
                done => done.map(|()| true),
            };
        }
        // Each comment ends with a hash of the whole table, so the kernel's rules need no decoding.
        let mut hash = Sha256::new_with_prefix(&self.declarations);
        self.rules.iter().for_each(|(rule, _)| hash.update(&rule.0));
        let mark = &format!("{:x}", hash.finalize())[..8];
        let listed = self.listed_rules()?;
        let marks = listed.windows(mark.len());
        if marks.filter(|text| *text == mark.as_bytes()).count() == self.rules.len() {
            return Ok(false);
        }
        let mut content = self.declarations.clone();
        for (rule, comment) in &self.rules {
            let comment = format!("{comment} ({mark})\0");
            let length = u8::try_from(comment.len()).expect("a comment is short");
            let comment = [&[0, length], comment.as_bytes()].concat();
            let rule = rule.clone().bytes(7, &comment);
            content.extend(self.message(Message::NewRule, CREATE | APPEND, &rule));
        }
        // The sets keep their elements, so that the redirect has no gap. That fails if another
        // version has declared them differently.
        let flush = self.message(Message::DeleteRule, 0, &in_table());
        transaction(&[&create, &flush, &content])
            .or_else(|_| transaction(&[&create, &delete, &create, &content]))?;
        Ok(true)
    }

    fn message(&self, kind: Message, flags: u16, content: &Attributes) -> Vec<u8> {
        let kind = u16::from_be_bytes([SUBSYSTEM, kind as u8]);
        let header = [netlink::family(self.family), 0, 0, 0];
        netlink::message(kind, flags, &header, content)
    }
}

fn in_table() -> Attributes {
    attributes().text(1, TABLE)
}

fn transaction(messages: &[&[u8]]) -> io::Result<()> {
    let [begin, end] =
        [16, 17].map(|kind| netlink::message(kind, 0, &[0, 0, 0, SUBSYSTEM], &attributes()));
    let batch = [begin, messages.concat(), end].concat();
    netlink::exchange(libc::NETLINK_NETFILTER, &batch).map(drop)
}
