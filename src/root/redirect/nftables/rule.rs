//! The conditions and actions of a rule.

use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

use super::uapi::*;
use crate::world::real::netlink::{self, Attributes, attributes, octets};

// The positions of fields in their headers: RFC 791, RFC 8200 and RFC 9293.
const IPV4_SOURCE: Range<u32> = 12..16;
const IPV4_DESTINATION: Range<u32> = 16..20;
const IPV6_SOURCE: Range<u32> = 8..24;
const IPV6_DESTINATION: Range<u32> = 24..40;
const TCP_SOURCE_PORT: Range<u32> = 0..2;
const TCP_DESTINATION_PORT: Range<u32> = 2..4;
const TCP_FLAGS: Range<u32> = 13..14;

/// The direction of a packet in its connection.
#[derive(Clone, Copy)]
#[repr(u8)]
pub(crate) enum ConntrackDirection {
    Original = IP_CT_DIR_ORIGINAL,
    Reply = IP_CT_DIR_REPLY,
}

/// One of the two addresses, or of the two ports, in a packet's headers.
#[derive(Clone, Copy)]
pub(crate) enum HeaderSide {
    Source,
    Destination,
}

/// A packet or conntrack field that a rule can match.
#[derive(Clone, Copy)]
pub(crate) enum Field {
    Protocol,
    /// The owner of the socket. A rule with this field does not match a packet without a socket.
    User,
    /// The socket's `SO_PRIORITY`.
    Priority,
    TcpFlags,
    Ip(HeaderSide),
    Port(HeaderSide),
    /// The address and the port together, for use as a key in an nftables set.
    Socket(HeaderSide),
    /// The index of the outgoing interface, as chosen by routing before NAT.
    OutputInterface,
    Direction,
    /// The connection's conntrack status bits (`ct status`), which show, for example, whether NAT
    /// applies.
    Status,
    /// The address of the client.
    Client,
    /// The address and the port to which the client has connected, before any translation.
    Destination,
    DestinationPort,
    /// The connection's destination address after NAT, according to conntrack.
    Server,
}

#[derive(Clone, Copy)]
#[repr(u32)]
pub(crate) enum SetOperation {
    /// Adds the element, or restarts its timeout.
    Update = NFT_DYNSET_OP_UPDATE,
    Delete = NFT_DYNSET_OP_DELETE,
}

/// A list of conditions and actions. The first condition that is false ends the rule.
///
/// Each step loads a field into the first register, and then tests or uses that register.
#[derive(Clone)]
pub(crate) struct Rule {
    is_ipv4: bool,
    pub(super) expressions: Attributes,
}

impl Rule {
    pub(super) fn new(family: IpAddr) -> Rule {
        Rule {
            is_ipv4: family.is_ipv4(),
            expressions: attributes(),
        }
    }

    pub(crate) fn is(self, field: Field, value: &[u8]) -> Rule {
        self.load(field).compare(NFT_CMP_EQ, value)
    }

    pub(crate) fn differs(self, field: Field, value: &[u8]) -> Rule {
        self.load(field).compare(NFT_CMP_NEQ, value)
    }

    pub(crate) fn has_bit(self, field: Field, bit: &[u8], is_set: bool) -> Rule {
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

    pub(crate) fn found_in(self, field: Field, set: &str) -> Rule {
        let lookup = attributes()
            .text(NFTA_LOOKUP_SET, set)
            .number(NFTA_LOOKUP_SREG, NFT_REG_1);
        self.load(field).push("lookup", &lookup)
    }

    pub(crate) fn change(self, set: &str, operation: SetOperation, field: Field) -> Rule {
        let change = attributes()
            .text(NFTA_DYNSET_SET_NAME, set)
            .number(NFTA_DYNSET_OP, operation as u32)
            .number(NFTA_DYNSET_SREG_KEY, NFT_REG_1);
        self.load(field).push("dynset", &change)
    }

    /// Changes the source or the destination of the connection.
    pub(crate) fn translate(self, side: HeaderSide, to: SocketAddr) -> Rule {
        let kind = match side {
            HeaderSide::Source => NFT_NAT_SNAT,
            HeaderSide::Destination => NFT_NAT_DNAT,
        };
        let nat = attributes()
            .number(NFTA_NAT_TYPE, kind)
            .number(NFTA_NAT_FAMILY, netlink::family(to.ip()).into())
            .number(NFTA_NAT_REG_ADDR_MIN, NFT_REG_1)
            .number(NFTA_NAT_REG_PROTO_MIN, NFT_REG_2);
        self.immediate(NFT_REG_1, &data(&octets(to.ip())))
            .immediate(NFT_REG_2, &data(&to.port().to_be_bytes()))
            .push("nat", &nat)
    }

    /// Changes the connection's source address to `to` (SNAT). The kernel changes the source port
    /// too, but only if that port is already in use.
    pub(crate) fn translate_source(self, to: IpAddr) -> Rule {
        let nat = attributes()
            .number(NFTA_NAT_TYPE, NFT_NAT_SNAT)
            .number(NFTA_NAT_FAMILY, netlink::family(to).into())
            .number(NFTA_NAT_REG_ADDR_MIN, NFT_REG_1);
        self.immediate(NFT_REG_1, &data(&octets(to)))
            .push("nat", &nat)
    }

    /// Drops the packet, and answers with a TCP reset.
    pub(crate) fn reset(self) -> Rule {
        let reject = attributes().number(NFTA_REJECT_TYPE, NFT_REJECT_TCP_RST);
        self.push("reject", &reject)
    }

    pub(crate) fn drop(self) -> Rule {
        let verdict = attributes().number(NFTA_VERDICT_CODE, libc::NF_DROP.cast_unsigned());
        let verdict = attributes().nested(NFTA_DATA_VERDICT, &verdict);
        self.immediate(NFT_REG_VERDICT, &verdict)
    }

    /// Hides the packet from conntrack.
    pub(crate) fn untrack(self) -> Rule {
        self.push("notrack", &attributes())
    }

    fn load(self, field: Field) -> Rule {
        let (source, destination) = if self.is_ipv4 {
            (NFT_CT_SRC_IP, NFT_CT_DST_IP)
        } else {
            (NFT_CT_SRC_IP6, NFT_CT_DST_IP6)
        };
        match field {
            Field::Protocol => self.meta(NFT_META_L4PROTO),
            Field::User => self.meta(NFT_META_SKUID),
            Field::Priority => self.meta(NFT_META_PRIORITY),
            Field::TcpFlags => self.payload(NFT_REG_1, NFT_PAYLOAD_TRANSPORT_HEADER, TCP_FLAGS),
            Field::Ip(side) => {
                let bytes = match (side, self.is_ipv4) {
                    (HeaderSide::Source, true) => IPV4_SOURCE,
                    (HeaderSide::Source, false) => IPV6_SOURCE,
                    (HeaderSide::Destination, true) => IPV4_DESTINATION,
                    (HeaderSide::Destination, false) => IPV6_DESTINATION,
                };
                self.payload(NFT_REG_1, NFT_PAYLOAD_NETWORK_HEADER, bytes)
            }
            Field::Port(side) => self.port(NFT_REG_1, side),
            Field::Socket(side) => {
                let after_address = if self.is_ipv4 {
                    NFT_REG32_01
                } else {
                    NFT_REG_2
                };
                self.load(Field::Ip(side)).port(after_address, side)
            }
            Field::OutputInterface => self.meta(NFT_META_OIF),
            Field::Direction => self.conntrack(NFT_CT_DIRECTION, None),
            Field::Status => self.conntrack(NFT_CT_STATUS, None),
            Field::Client => self.conntrack(source, Some(ConntrackDirection::Original)),
            Field::Destination => self.conntrack(destination, Some(ConntrackDirection::Original)),
            Field::DestinationPort => {
                self.conntrack(NFT_CT_PROTO_DST, Some(ConntrackDirection::Original))
            }
            Field::Server => self.conntrack(source, Some(ConntrackDirection::Reply)),
        }
    }

    fn meta(self, key: u32) -> Rule {
        let meta = attributes()
            .number(NFTA_META_DREG, NFT_REG_1)
            .number(NFTA_META_KEY, key);
        self.push("meta", &meta)
    }

    fn port(self, register: u32, side: HeaderSide) -> Rule {
        let bytes = match side {
            HeaderSide::Source => TCP_SOURCE_PORT,
            HeaderSide::Destination => TCP_DESTINATION_PORT,
        };
        self.payload(register, NFT_PAYLOAD_TRANSPORT_HEADER, bytes)
    }

    fn payload(self, register: u32, header: u32, bytes: Range<u32>) -> Rule {
        let payload = attributes()
            .number(NFTA_PAYLOAD_DREG, register)
            .number(NFTA_PAYLOAD_BASE, header)
            .number(NFTA_PAYLOAD_OFFSET, bytes.start)
            .number(NFTA_PAYLOAD_LEN, bytes.end - bytes.start);
        self.push("payload", &payload)
    }

    fn conntrack(self, key: u32, direction: Option<ConntrackDirection>) -> Rule {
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

pub(super) fn data(value: &[u8]) -> Attributes {
    attributes().bytes(NFTA_DATA_VALUE, value)
}
