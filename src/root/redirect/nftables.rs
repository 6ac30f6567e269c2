//! The part of nftables that the redirect needs, in the encoding of `linux/netfilter/nf_tables.h`.
//!
//! The program `nft` is not used, because many nodes and our image lack it. No crate can encode the
//! expression `dynset`, which the heartbeats need.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::time::Duration;

use sha2::{Digest as _, Sha256};

use self::uapi::*;
use crate::world::real::netlink::{
    self, Attributes, NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP, ParsedAttributes, attributes, octets,
};

const TABLE: &str = "prismesh";
const MAX_SET_ELEMENTS: u32 = 65_535;
/// The number of hexadecimal digits of the hash in each comment.
const MARK_DIGITS: usize = 8;

// The positions of fields in their headers: RFC 791, RFC 8200 and RFC 9293.
const IPV4_DESTINATION: Range<u32> = 16..20;
const IPV6_DESTINATION: Range<u32> = 24..40;
const TCP_DESTINATION_PORT: Range<u32> = 2..4;
const TCP_FLAGS: Range<u32> = 13..14;

#[derive(Clone, Copy)]
#[repr(u32)]
pub(super) enum Hook {
    Prerouting = NF_INET_PRE_ROUTING,
    Input = NF_INET_LOCAL_IN,
    Forward = NF_INET_FORWARD,
    Output = NF_INET_LOCAL_OUT,
}

/// The direction of a packet in its connection.
#[derive(Clone, Copy)]
#[repr(u8)]
pub(super) enum Direction {
    Original = IP_CT_DIR_ORIGINAL,
    Reply = IP_CT_DIR_REPLY,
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
#[repr(u32)]
pub(super) enum SetOperation {
    /// Adds the element, or restarts its timeout.
    Update = NFT_DYNSET_OP_UPDATE,
    Delete = NFT_DYNSET_OP_DELETE,
}

/// A list of conditions and actions. The first condition that is false ends the rule.
///
/// Each step loads a field into the first register, and then tests or uses that register.
#[derive(Clone)]
pub(super) struct Rule {
    is_ipv4: bool,
    expressions: Attributes,
}

impl Rule {
    pub(super) fn is(self, field: Field, value: &[u8]) -> Rule {
        self.load(field).compare(NFT_CMP_EQ, value)
    }

    pub(super) fn differs(self, field: Field, value: &[u8]) -> Rule {
        self.load(field).compare(NFT_CMP_NEQ, value)
    }

    pub(super) fn has_bit(self, field: Field, bit: &[u8], is_set: bool) -> Rule {
        let zero = vec![0; bit.len()];
        let length = u32::try_from(bit.len()).expect("a field is short");
        let mask = attributes()
            .number(NFTA_BITWISE_SREG, NFT_REG_1)
            .number(NFTA_BITWISE_DREG, NFT_REG_1)
            .number(NFTA_BITWISE_LEN, length)
            .nested(NFTA_BITWISE_MASK, &data(bit))
            .nested(NFTA_BITWISE_XOR, &data(&zero));
        let operator = if is_set { NFT_CMP_NEQ } else { NFT_CMP_EQ };
        self.load(field)
            .push("bitwise", &mask)
            .compare(operator, &zero)
    }

    pub(super) fn found_in(self, field: Field, set: &str) -> Rule {
        let lookup = attributes()
            .text(NFTA_LOOKUP_SET, set)
            .number(NFTA_LOOKUP_SREG, NFT_REG_1);
        self.load(field).push("lookup", &lookup)
    }

    pub(super) fn missing_from(self, field: Field, set: &str) -> Rule {
        let lookup = attributes()
            .text(NFTA_LOOKUP_SET, set)
            .number(NFTA_LOOKUP_SREG, NFT_REG_1)
            .number(NFTA_LOOKUP_FLAGS, NFT_LOOKUP_F_INV);
        self.load(field).push("lookup", &lookup)
    }

    /// Whether more than `limit` connections have this value of the field. `set` counts them.
    pub(super) fn has_more_connections(self, field: Field, set: &str, limit: u32) -> Rule {
        let over_limit = attributes()
            .number(NFTA_CONNLIMIT_COUNT, limit)
            .number(NFTA_CONNLIMIT_FLAGS, NFT_CONNLIMIT_F_INV);
        let add = attributes()
            .text(NFTA_DYNSET_SET_NAME, set)
            .number(NFTA_DYNSET_OP, NFT_DYNSET_OP_ADD)
            .number(NFTA_DYNSET_SREG_KEY, NFT_REG_1)
            .nested(NFTA_DYNSET_EXPR, &expression("connlimit", &over_limit));
        self.load(field).push("dynset", &add)
    }

    pub(super) fn change(self, set: &str, operation: SetOperation, field: Field) -> Rule {
        let change = attributes()
            .text(NFTA_DYNSET_SET_NAME, set)
            .number(NFTA_DYNSET_OP, operation as u32)
            .number(NFTA_DYNSET_SREG_KEY, NFT_REG_1);
        self.load(field).push("dynset", &change)
    }

    /// Changes the destination of the connection.
    pub(super) fn translate(self, to: SocketAddr) -> Rule {
        let nat = attributes()
            .number(NFTA_NAT_TYPE, NFT_NAT_DNAT)
            .number(NFTA_NAT_FAMILY, netlink::family(to.ip()).into())
            .number(NFTA_NAT_REG_ADDR_MIN, NFT_REG_1)
            .number(NFTA_NAT_REG_PROTO_MIN, NFT_REG_2);
        self.immediate(NFT_REG_1, &data(&octets(to.ip())))
            .immediate(NFT_REG_2, &data(&to.port().to_be_bytes()))
            .push("nat", &nat)
    }

    /// Drops the packet, and answers with a TCP reset.
    pub(super) fn reset(self) -> Rule {
        let reject = attributes().number(NFTA_REJECT_TYPE, NFT_REJECT_TCP_RST);
        self.push("reject", &reject)
    }

    pub(super) fn drop_packet(self) -> Rule {
        self.verdict(libc::NF_DROP, None)
    }

    pub(super) fn jump(self, chain: &str) -> Rule {
        self.verdict(libc::NFT_JUMP, Some(chain))
    }

    /// Leaves the chain.
    pub(super) fn leave(self) -> Rule {
        self.verdict(libc::NFT_RETURN, None)
    }

    fn load(self, field: Field) -> Rule {
        let (source, destination, in_header) = if self.is_ipv4 {
            (NFT_CT_SRC_IP, NFT_CT_DST_IP, IPV4_DESTINATION)
        } else {
            (NFT_CT_SRC_IP6, NFT_CT_DST_IP6, IPV6_DESTINATION)
        };
        match field {
            Field::Protocol => self.meta(NFT_META_L4PROTO),
            Field::User => self.meta(NFT_META_SKUID),
            Field::TcpFlags => self.payload(NFT_PAYLOAD_TRANSPORT_HEADER, TCP_FLAGS),
            Field::PacketDestination => self.payload(NFT_PAYLOAD_NETWORK_HEADER, in_header),
            Field::PacketPort => self.payload(NFT_PAYLOAD_TRANSPORT_HEADER, TCP_DESTINATION_PORT),
            Field::RouteType => {
                let route = attributes()
                    .number(NFTA_FIB_DREG, NFT_REG_1)
                    .number(NFTA_FIB_RESULT, NFT_FIB_RESULT_ADDRTYPE)
                    .number(NFTA_FIB_FLAGS, NFTA_FIB_F_DADDR);
                self.push("fib", &route)
            }
            Field::Direction => self.conntrack(NFT_CT_DIRECTION, None),
            Field::Status => self.conntrack(NFT_CT_STATUS, None),
            Field::Client => self.conntrack(source, Some(Direction::Original)),
            Field::Destination => self.conntrack(destination, Some(Direction::Original)),
            Field::DestinationPort => self.conntrack(NFT_CT_PROTO_DST, Some(Direction::Original)),
            Field::Server => self.conntrack(source, Some(Direction::Reply)),
        }
    }

    fn meta(self, key: u32) -> Rule {
        let meta = attributes()
            .number(NFTA_META_DREG, NFT_REG_1)
            .number(NFTA_META_KEY, key);
        self.push("meta", &meta)
    }

    fn payload(self, header: u32, bytes: Range<u32>) -> Rule {
        let payload = attributes()
            .number(NFTA_PAYLOAD_DREG, NFT_REG_1)
            .number(NFTA_PAYLOAD_BASE, header)
            .number(NFTA_PAYLOAD_OFFSET, bytes.start)
            .number(NFTA_PAYLOAD_LEN, bytes.end - bytes.start);
        self.push("payload", &payload)
    }

    fn conntrack(self, key: u32, direction: Option<Direction>) -> Rule {
        let mut content = attributes()
            .number(NFTA_CT_DREG, NFT_REG_1)
            .number(NFTA_CT_KEY, key);
        if let Some(direction) = direction {
            content = content.bytes(NFTA_CT_DIRECTION, &[direction as u8]);
        }
        self.push("ct", &content)
    }

    fn compare(self, operator: u32, value: &[u8]) -> Rule {
        let comparison = attributes()
            .number(NFTA_CMP_SREG, NFT_REG_1)
            .number(NFTA_CMP_OP, operator)
            .nested(NFTA_CMP_DATA, &data(value));
        self.push("cmp", &comparison)
    }

    fn verdict(self, code: i32, chain: Option<&str>) -> Rule {
        let mut verdict = attributes().number(NFTA_VERDICT_CODE, code.cast_unsigned());
        if let Some(chain) = chain {
            verdict = verdict.text(NFTA_VERDICT_CHAIN, chain);
        }
        let value = attributes().nested(NFTA_DATA_VERDICT, &verdict);
        self.immediate(NFT_REG_VERDICT, &value)
    }

    /// Writes a constant into a register.
    fn immediate(self, register: u32, value: &Attributes) -> Rule {
        let immediate = attributes()
            .number(NFTA_IMMEDIATE_DREG, register)
            .nested(NFTA_IMMEDIATE_DATA, value);
        self.push("immediate", &immediate)
    }

    fn push(self, name: &str, content: &Attributes) -> Rule {
        Rule {
            expressions: self
                .expressions
                .nested(NFTA_LIST_ELEM, &expression(name, content)),
            ..self
        }
    }
}

fn expression(name: &str, content: &Attributes) -> Attributes {
    attributes()
        .text(NFTA_EXPR_NAME, name)
        .nested(NFTA_EXPR_DATA, content)
}

fn data(value: &[u8]) -> Attributes {
    attributes().bytes(NFTA_DATA_VALUE, value)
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
        let (key_type, key_bytes) = if self.family.is_ipv4() {
            (TYPE_IPADDR, IPV4_DESTINATION)
        } else {
            (TYPE_IP6ADDR, IPV6_DESTINATION)
        };
        let flags = match timeout {
            Some(_) => NFT_SET_EVAL | NFT_SET_TIMEOUT,
            None => NFT_SET_EVAL,
        };
        let size = attributes().number(NFTA_SET_DESC_SIZE, MAX_SET_ELEMENTS);
        let mut set = attributes()
            .text(NFTA_SET_TABLE, TABLE)
            .text(NFTA_SET_NAME, name)
            .number(NFTA_SET_FLAGS, flags)
            .number(NFTA_SET_KEY_TYPE, key_type)
            .number(NFTA_SET_KEY_LEN, key_bytes.end - key_bytes.start)
            .nested(NFTA_SET_DESC, &size)
            // The kernel requires an ID, although the rules refer to the set by its name.
            .number(NFTA_SET_ID, 0);
        if let Some(timeout) = timeout {
            let milliseconds = u64::try_from(timeout.as_millis()).expect("a timeout is short");
            set = set.bytes(NFTA_SET_TIMEOUT, &milliseconds.to_be_bytes());
        }
        let message = self.message(NFT_MSG_NEWSET, NLM_F_CREATE, &set);
        self.declarations.extend(message);
    }

    /// Declares a chain with its type, hook and priority, or without these a chain to jump to.
    pub(super) fn chain(&mut self, name: &str, base: Option<(&str, Hook, i32)>) {
        let mut chain = attributes()
            .text(NFTA_CHAIN_TABLE, TABLE)
            .text(NFTA_CHAIN_NAME, name);
        if let Some((kind, hook, priority)) = base {
            let hook = attributes()
                .number(NFTA_HOOK_HOOKNUM, hook as u32)
                .number(NFTA_HOOK_PRIORITY, priority.cast_unsigned());
            chain = chain
                .nested(NFTA_CHAIN_HOOK, &hook)
                .text(NFTA_CHAIN_TYPE, kind);
        }
        let message = self.message(NFT_MSG_NEWCHAIN, NLM_F_CREATE, &chain);
        self.declarations.extend(message);
    }

    pub(super) fn add(&mut self, chain: &str, comment: &'static str, rule: &Rule) {
        let rule = attributes()
            .text(NFTA_RULE_TABLE, TABLE)
            .text(NFTA_RULE_CHAIN, chain)
            .nested(NFTA_RULE_EXPRESSIONS, &rule.expressions);
        self.rules.push((rule, comment));
    }

    /// Whether the kernel has rules in this table, whichever they are.
    pub(super) fn is_loaded(&self) -> bool {
        self.read_rules().is_ok_and(|rules| !rules.is_empty())
    }

    /// The addresses in a set of the kernel's table; none if the set cannot be read.
    pub(super) fn elements(&self, set: &str) -> Vec<IpAddr> {
        self.read_elements(set).unwrap_or_default()
    }

    /// The kernel's table as text, with a line for each rule and each set; empty if there is no table.
    pub(super) fn describe(&self) -> io::Result<String> {
        if !self.exists()? {
            return Ok(String::new());
        }
        let family = if self.family.is_ipv4() { "ip" } else { "ip6" };
        let mut text = format!("table {family} {TABLE}\n");
        for rule in self.read_rules()? {
            text += &format!("  chain {}: {}\n", rule.chain, rule.comment);
        }
        let all_sets = attributes().text(NFTA_SET_TABLE, TABLE);
        for answer in self.ask(NFT_MSG_GETSET, NLM_F_DUMP, &all_sets)? {
            let name = parse_answer(&answer)?.text(NFTA_SET_NAME);
            text += &format!("  set {name}: {:?}\n", self.read_elements(&name)?);
        }
        Ok(text)
    }

    /// Makes the kernel's table equal to this one, in one transaction. A table without rules is
    /// removed. Returns whether that changed anything. If nothing differs, it only reads.
    pub(super) fn apply(&self) -> io::Result<bool> {
        let table = attributes().text(NFTA_TABLE_NAME, TABLE);
        let create = self.message(NFT_MSG_NEWTABLE, NLM_F_CREATE, &table);
        let delete = self.message(NFT_MSG_DELTABLE, 0, &table);
        if self.rules.is_empty() {
            if !self.exists()? {
                return Ok(false);
            }
            // With `create`, this succeeds even if another process has just removed the table.
            transaction(&[&create, &delete])?;
            return Ok(true);
        }

        let mark = self.mark();
        let loaded = self.read_rules()?;
        let current = loaded.iter().filter(|rule| rule.comment.ends_with(&mark));
        if current.count() == self.rules.len() {
            return Ok(false);
        }

        let mut content = self.declarations.clone();
        for (rule, comment) in &self.rules {
            let comment = encode_comment(&format!("{comment} {mark}"));
            let rule = rule.clone().bytes(NFTA_RULE_USERDATA, &comment);
            content.extend(self.message(NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, &rule));
        }
        // The sets keep their elements, so that the redirect has no gap. That fails if another
        // version has declared them differently.
        let all_rules = attributes().text(NFTA_RULE_TABLE, TABLE);
        let flush = self.message(NFT_MSG_DELRULE, 0, &all_rules);
        if transaction(&[&create, &flush, &content]).is_err() {
            transaction(&[&create, &delete, &create, &content])?;
        }
        Ok(true)
    }

    /// A hash of the whole table, with which each comment ends. The expressions cannot be compared,
    /// because the kernel does not return them as they were sent.
    fn mark(&self) -> String {
        let mut hash = Sha256::new_with_prefix(&self.declarations);
        for (rule, _) in &self.rules {
            hash.update(&rule.0);
        }
        let digits = format!("{:x}", hash.finalize());
        format!("({})", &digits[..MARK_DIGITS])
    }

    fn exists(&self) -> io::Result<bool> {
        let table = attributes().text(NFTA_TABLE_NAME, TABLE);
        let Err(error) = self.ask(NFT_MSG_GETTABLE, 0, &table) else {
            return Ok(true);
        };
        match error.raw_os_error() {
            Some(libc::ENOENT) => Ok(false),
            // The kernel lacks nfnetlink, or its subsystem nftables.
            Some(libc::EPROTONOSUPPORT | libc::EINVAL) => Ok(false),
            _ => Err(error),
        }
    }

    fn read_rules(&self) -> io::Result<Vec<LoadedRule>> {
        let all_rules = attributes().text(NFTA_RULE_TABLE, TABLE);
        let answers = self.ask(NFT_MSG_GETRULE, NLM_F_DUMP, &all_rules)?;
        answers.iter().map(|answer| parse_rule(answer)).collect()
    }

    fn read_elements(&self, set: &str) -> io::Result<Vec<IpAddr>> {
        let set = attributes()
            .text(NFTA_SET_ELEM_LIST_TABLE, TABLE)
            .text(NFTA_SET_ELEM_LIST_SET, set);
        let mut addresses = Vec::new();
        for answer in self.ask(NFT_MSG_GETSETELEM, NLM_F_DUMP, &set)? {
            addresses.extend(parse_elements(&answer)?);
        }
        Ok(addresses)
    }

    fn ask(&self, kind: u8, flags: u16, content: &Attributes) -> io::Result<Vec<Vec<u8>>> {
        netlink::exchange(libc::NETLINK_NETFILTER, &self.message(kind, flags, content))
    }

    fn message(&self, kind: u8, flags: u16, content: &Attributes) -> Vec<u8> {
        let kind = u16::from_be_bytes([NFNL_SUBSYS_NFTABLES, kind]);
        let header = nfgenmsg(netlink::family(self.family), 0);
        netlink::message(kind, flags, &header, content)
    }
}

/// The kernel applies all of these messages, or none.
fn transaction(messages: &[&[u8]]) -> io::Result<()> {
    let header = nfgenmsg(NFPROTO_UNSPEC, NFNL_SUBSYS_NFTABLES.into());
    let begin = netlink::message(NFNL_MSG_BATCH_BEGIN, 0, &header, &attributes());
    let end = netlink::message(NFNL_MSG_BATCH_END, 0, &header, &attributes());
    let batch = [begin, messages.concat(), end].concat();
    netlink::exchange(libc::NETLINK_NETFILTER, &batch).map(drop)
}

/// The header that precedes the attributes in each message of netfilter.
type Nfgenmsg = [u8; 4];

fn nfgenmsg(family: u8, resource: u16) -> Nfgenmsg {
    let [high, low] = resource.to_be_bytes();
    [family, NFNETLINK_V0, high, low]
}

fn parse_answer(mut answer: &[u8]) -> io::Result<ParsedAttributes<'_>> {
    let _: Nfgenmsg = netlink::take(&mut answer)?;
    ParsedAttributes::parse(answer)
}

struct LoadedRule {
    chain: String,
    comment: String,
}

fn parse_rule(answer: &[u8]) -> io::Result<LoadedRule> {
    let rule = parse_answer(answer)?;
    Ok(LoadedRule {
        chain: rule.text(NFTA_RULE_CHAIN),
        comment: parse_comment(rule.bytes(NFTA_RULE_USERDATA)).unwrap_or_default(),
    })
}

/// Omits the keys that are no addresses, which only another program can have added.
fn parse_elements(answer: &[u8]) -> io::Result<Vec<IpAddr>> {
    let elements = parse_answer(answer)?.nested(NFTA_SET_ELEM_LIST_ELEMENTS)?;
    let mut addresses = Vec::new();
    for element in elements.all(NFTA_LIST_ELEM) {
        let key = ParsedAttributes::parse(element)?
            .nested(NFTA_SET_ELEM_KEY)?
            .bytes(NFTA_DATA_VALUE);
        if let Ok(ipv4) = <[u8; 4]>::try_from(key) {
            addresses.push(ipv4.into());
        } else if let Ok(ipv6) = <[u8; 16]>::try_from(key) {
            addresses.push(ipv6.into());
        }
    }
    Ok(addresses)
}

/// The kernel does not interpret the user data of a rule. `nft` expects a list of entries, each with
/// one byte for its type and one for its length.
fn encode_comment(comment: &str) -> Vec<u8> {
    let value = format!("{comment}\0");
    let length = u8::try_from(value.len()).expect("a comment is short");
    [&[NFTNL_UDATA_RULE_COMMENT, length], value.as_bytes()].concat()
}

fn parse_comment(mut user_data: &[u8]) -> Option<String> {
    while let [kind, length, rest @ ..] = user_data {
        let (value, rest) = rest.split_at_checked(usize::from(*length))?;
        if *kind == NFTNL_UDATA_RULE_COMMENT {
            return Some(netlink::text(value));
        }
        user_data = rest;
    }
    None
}

/// The kernel's numbers, in the order of its headers. libc lacks the attributes.
mod uapi {

    // linux/netfilter.h
    pub(super) const NF_INET_PRE_ROUTING: u32 = 0;
    pub(super) const NF_INET_LOCAL_IN: u32 = 1;
    pub(super) const NF_INET_FORWARD: u32 = 2;
    pub(super) const NF_INET_LOCAL_OUT: u32 = 3;
    pub(super) const NFPROTO_UNSPEC: u8 = 0;

    // linux/netfilter/nfnetlink.h
    pub(super) const NFNETLINK_V0: u8 = 0;
    pub(super) const NFNL_SUBSYS_NFTABLES: u8 = 10;
    pub(super) const NFNL_MSG_BATCH_BEGIN: u16 = 16;
    pub(super) const NFNL_MSG_BATCH_END: u16 = 17;

    // linux/netfilter/nf_conntrack_tuple_common.h
    pub(super) const IP_CT_DIR_ORIGINAL: u8 = 0;
    pub(super) const IP_CT_DIR_REPLY: u8 = 1;

    // linux/netfilter/nf_tables.h
    pub(super) const NFT_REG_VERDICT: u32 = 0;
    pub(super) const NFT_REG_1: u32 = 1;
    pub(super) const NFT_REG_2: u32 = 2;

    pub(super) const NFT_MSG_NEWTABLE: u8 = 0;
    pub(super) const NFT_MSG_GETTABLE: u8 = 1;
    pub(super) const NFT_MSG_DELTABLE: u8 = 2;
    pub(super) const NFT_MSG_NEWCHAIN: u8 = 3;
    pub(super) const NFT_MSG_NEWRULE: u8 = 6;
    pub(super) const NFT_MSG_GETRULE: u8 = 7;
    pub(super) const NFT_MSG_DELRULE: u8 = 8;
    pub(super) const NFT_MSG_NEWSET: u8 = 9;
    pub(super) const NFT_MSG_GETSET: u8 = 10;
    pub(super) const NFT_MSG_GETSETELEM: u8 = 13;

    pub(super) const NFTA_LIST_ELEM: u16 = 1;

    pub(super) const NFTA_HOOK_HOOKNUM: u16 = 1;
    pub(super) const NFTA_HOOK_PRIORITY: u16 = 2;

    pub(super) const NFTA_TABLE_NAME: u16 = 1;

    pub(super) const NFTA_CHAIN_TABLE: u16 = 1;
    pub(super) const NFTA_CHAIN_NAME: u16 = 3;
    pub(super) const NFTA_CHAIN_HOOK: u16 = 4;
    pub(super) const NFTA_CHAIN_TYPE: u16 = 7;

    pub(super) const NFTA_RULE_TABLE: u16 = 1;
    pub(super) const NFTA_RULE_CHAIN: u16 = 2;
    pub(super) const NFTA_RULE_EXPRESSIONS: u16 = 4;
    pub(super) const NFTA_RULE_USERDATA: u16 = 7;

    pub(super) const NFT_SET_TIMEOUT: u32 = 16;
    pub(super) const NFT_SET_EVAL: u32 = 32;
    pub(super) const NFTA_SET_DESC_SIZE: u16 = 1;
    pub(super) const NFTA_SET_TABLE: u16 = 1;
    pub(super) const NFTA_SET_NAME: u16 = 2;
    pub(super) const NFTA_SET_FLAGS: u16 = 3;
    pub(super) const NFTA_SET_KEY_TYPE: u16 = 4;
    pub(super) const NFTA_SET_KEY_LEN: u16 = 5;
    pub(super) const NFTA_SET_DESC: u16 = 9;
    pub(super) const NFTA_SET_ID: u16 = 10;
    pub(super) const NFTA_SET_TIMEOUT: u16 = 11;
    pub(super) const NFTA_SET_ELEM_KEY: u16 = 1;
    pub(super) const NFTA_SET_ELEM_LIST_TABLE: u16 = 1;
    pub(super) const NFTA_SET_ELEM_LIST_SET: u16 = 2;
    pub(super) const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;

    pub(super) const NFTA_DATA_VALUE: u16 = 1;
    pub(super) const NFTA_DATA_VERDICT: u16 = 2;

    pub(super) const NFTA_VERDICT_CODE: u16 = 1;
    pub(super) const NFTA_VERDICT_CHAIN: u16 = 2;

    pub(super) const NFTA_EXPR_NAME: u16 = 1;
    pub(super) const NFTA_EXPR_DATA: u16 = 2;

    pub(super) const NFTA_IMMEDIATE_DREG: u16 = 1;
    pub(super) const NFTA_IMMEDIATE_DATA: u16 = 2;

    pub(super) const NFTA_BITWISE_SREG: u16 = 1;
    pub(super) const NFTA_BITWISE_DREG: u16 = 2;
    pub(super) const NFTA_BITWISE_LEN: u16 = 3;
    pub(super) const NFTA_BITWISE_MASK: u16 = 4;
    pub(super) const NFTA_BITWISE_XOR: u16 = 5;

    pub(super) const NFT_CMP_EQ: u32 = 0;
    pub(super) const NFT_CMP_NEQ: u32 = 1;
    pub(super) const NFTA_CMP_SREG: u16 = 1;
    pub(super) const NFTA_CMP_OP: u16 = 2;
    pub(super) const NFTA_CMP_DATA: u16 = 3;

    pub(super) const NFT_LOOKUP_F_INV: u32 = 1;
    pub(super) const NFTA_LOOKUP_SET: u16 = 1;
    pub(super) const NFTA_LOOKUP_SREG: u16 = 2;
    pub(super) const NFTA_LOOKUP_FLAGS: u16 = 5;

    pub(super) const NFT_DYNSET_OP_ADD: u32 = 0;
    pub(super) const NFT_DYNSET_OP_UPDATE: u32 = 1;
    pub(super) const NFT_DYNSET_OP_DELETE: u32 = 2;
    pub(super) const NFTA_DYNSET_SET_NAME: u16 = 1;
    pub(super) const NFTA_DYNSET_OP: u16 = 3;
    pub(super) const NFTA_DYNSET_SREG_KEY: u16 = 4;
    pub(super) const NFTA_DYNSET_EXPR: u16 = 7;

    pub(super) const NFT_PAYLOAD_NETWORK_HEADER: u32 = 1;
    pub(super) const NFT_PAYLOAD_TRANSPORT_HEADER: u32 = 2;
    pub(super) const NFTA_PAYLOAD_DREG: u16 = 1;
    pub(super) const NFTA_PAYLOAD_BASE: u16 = 2;
    pub(super) const NFTA_PAYLOAD_OFFSET: u16 = 3;
    pub(super) const NFTA_PAYLOAD_LEN: u16 = 4;

    pub(super) const NFT_META_SKUID: u32 = 10;
    pub(super) const NFT_META_L4PROTO: u32 = 16;
    pub(super) const NFTA_META_DREG: u16 = 1;
    pub(super) const NFTA_META_KEY: u16 = 2;

    pub(super) const NFT_CT_DIRECTION: u32 = 1;
    pub(super) const NFT_CT_STATUS: u32 = 2;
    pub(super) const NFT_CT_PROTO_DST: u32 = 12;
    pub(super) const NFT_CT_SRC_IP: u32 = 19;
    pub(super) const NFT_CT_DST_IP: u32 = 20;
    pub(super) const NFT_CT_SRC_IP6: u32 = 21;
    pub(super) const NFT_CT_DST_IP6: u32 = 22;
    pub(super) const NFTA_CT_DREG: u16 = 1;
    pub(super) const NFTA_CT_KEY: u16 = 2;
    pub(super) const NFTA_CT_DIRECTION: u16 = 3;

    pub(super) const NFT_CONNLIMIT_F_INV: u32 = 1;
    pub(super) const NFTA_CONNLIMIT_COUNT: u16 = 1;
    pub(super) const NFTA_CONNLIMIT_FLAGS: u16 = 2;

    pub(super) const NFT_REJECT_TCP_RST: u32 = 1;
    pub(super) const NFTA_REJECT_TYPE: u16 = 1;

    pub(super) const NFT_NAT_DNAT: u32 = 1;
    pub(super) const NFTA_NAT_TYPE: u16 = 1;
    pub(super) const NFTA_NAT_FAMILY: u16 = 2;
    pub(super) const NFTA_NAT_REG_ADDR_MIN: u16 = 3;
    pub(super) const NFTA_NAT_REG_PROTO_MIN: u16 = 5;

    pub(super) const NFTA_FIB_DREG: u16 = 1;
    pub(super) const NFTA_FIB_RESULT: u16 = 2;
    pub(super) const NFTA_FIB_FLAGS: u16 = 3;
    pub(super) const NFT_FIB_RESULT_ADDRTYPE: u32 = 3;
    pub(super) const NFTA_FIB_F_DADDR: u32 = 2;

    // The kernel only stores these for `nft`: see its datatype.h, and libnftnl's udata.h.
    pub(super) const TYPE_IPADDR: u32 = 7;
    pub(super) const TYPE_IP6ADDR: u32 = 8;
    pub(super) const NFTNL_UDATA_RULE_COMMENT: u8 = 0;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(content: &Attributes) -> Vec<u8> {
        [&nfgenmsg(NFPROTO_UNSPEC, 0)[..], &content.0].concat()
    }

    #[test]
    fn the_comment_of_a_rule_is_found_among_its_user_data() {
        let comment = encode_comment("text");
        let other_entry = [1, 2, 0, 0];
        for (user_data, expected) in [
            (&comment[..], "text"),
            (&[&other_entry[..], &comment].concat()[..], "text"),
            (&comment[..4], ""),
            (&other_entry[..], ""),
        ] {
            let rule = attributes()
                .text(NFTA_RULE_CHAIN, "output")
                .bytes(NFTA_RULE_USERDATA, user_data);
            let rule = parse_rule(&answer(&rule)).unwrap();
            assert_eq!((&*rule.chain, &*rule.comment), ("output", expected));
        }
    }

    #[test]
    fn only_the_keys_of_elements_are_taken_for_addresses() {
        let addresses: [IpAddr; 2] = ["10.0.0.1", "fd00::1"].map(|ip| ip.parse().unwrap());
        let lookalike = attributes().bytes(NFTA_SET_ELEM_KEY, &data(&[9; 4]).0);
        let mut list = attributes();
        for address in addresses {
            let element = attributes()
                .nested(NFTA_SET_ELEM_KEY + 1, &lookalike)
                .nested(NFTA_SET_ELEM_KEY, &data(&octets(address)));
            list = list.nested(NFTA_LIST_ELEM, &element);
        }
        let answer = answer(&attributes().nested(NFTA_SET_ELEM_LIST_ELEMENTS, &list));
        assert_eq!(parse_elements(&answer).unwrap(), addresses);
        assert!(parse_elements(&answer[..answer.len() - 1]).is_err());
    }
}
