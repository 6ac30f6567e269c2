//! The rules that lead connections to the agent. `nft list table ip prismesh` shows them.
//!
//! A new connection is redirected only if its destination is in the set [`ACTIVE`]. An address
//! stays in that set only while the agent keeps making test connections (*heartbeats*) to it.
//!
//! `nft` must be able to parse its own listing of these rules. Operators save their firewall with
//! `nft list ruleset`, and one line that does not parse makes the whole file fail at the next boot.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::nftables::HeaderSide::{Destination, Source};
use super::nftables::{
    ConntrackDirection, Field, HeaderSide, Hook, Rule, SetKey, SetOperation, Table,
};
use crate::config::redirect::Redirect;
use crate::protection::redirect::HEARTBEAT_EXPIRY;
use crate::protection::sweep::CLIENT_KEEPALIVE_IDLE;
use crate::world::real::netlink::octets;

/// The nftables set of addresses that are redirected now. The agent renews an element with each
/// heartbeat. If the agent fails, the element expires, and clients return to the load balancer.
pub(super) const ACTIVE: &str = "active";
/// The nftables set of addresses that have been redirected for a while (normally 30 s). The root
/// service may reset connections to these addresses that still bypass the agent.
pub(super) const STABLE: &str = "stable";
/// The nftables set of client addresses whose NAT entry was recently restored after a conntrack
/// flush.
pub(super) const RESTORED: &str = "restored";
/// An nftables set remembers the clients of redirected connections, so that their NAT can be
/// restored after a conntrack flush. An element expires this long after the client's last packet.
/// Open connections never expire, because they carry a TCP keepalive at least every 3 minutes.
const CLIENT_TIMEOUT: Duration = Duration::from_mins(5);

/// Chain priority before conntrack, and before the `raw` table of iptables (-300).
pub(crate) const FIRST: i32 = -310;
/// Chain priority after conntrack (-200), and before all NAT.
const AFTER_CONNTRACK: i32 = -150;
/// Chain priority before kube-proxy's NAT (-100).
pub(crate) const BEFORE_NAT: i32 = -110;
/// Chain priority after DNAT, and before firewalls (usually 0 to 10).
pub(super) const BEFORE_FIREWALL: i32 = -50;
/// How long a connection stays marked for a reset, if the root service dies before it removes the
/// mark.
const RESET_TIMEOUT: Duration = Duration::from_secs(2);

const TCP: [u8; 1] = [6];
pub(crate) const SYN: [u8; 1] = [0x02];
const PUSH: [u8; 1] = [0x08];
/// The index of the interface through which the node reaches its own addresses.
const LOOPBACK: [u8; 4] = 1_u32.to_ne_bytes();
/// The conntrack status bits `IPS_SRC_NAT | IPS_DST_NAT`.
const TRANSLATED: [u8; 4] = 0x30_u32.to_ne_bytes();

/// The name of the nftables set of clients that have a redirected connection to `address`.
pub(super) fn clients_of(address: SocketAddr) -> String {
    format!("clients_{}", address.ip()).replace(['.', ':'], "_")
}

/// The name of the nftables set of clients whose connection to `address` is being reset.
pub(super) fn resets_of(address: SocketAddr) -> String {
    format!("resets_{}", address.ip()).replace(['.', ':'], "_")
}

/// Builds the nftables table for the redirects that have the same IP version as the address
/// `family`. `user` is the agent's UID.
pub(super) fn table(family: IpAddr, redirects: &[Redirect], user: u32) -> Table {
    let mut table = Table::new(family);
    table.set(ACTIVE, SetKey::Ip, HEARTBEAT_EXPIRY);
    table.set(STABLE, SetKey::Ip, HEARTBEAT_EXPIRY);
    // The root service reports a conntrack flush each time this set goes from empty to non-empty.
    // An idle connection joins the set only at its next TCP keepalive. Keep elements for two
    // keepalive periods, so that the set does not run empty meanwhile and one flush is reported
    // only once.
    table.set(RESTORED, SetKey::Ip, 2 * CLIENT_KEEPALIVE_IDLE);
    table.chain("first-output", ("filter", Hook::Output, FIRST));
    table.chain("early-output", ("filter", Hook::Output, AFTER_CONNTRACK));
    table.chain("nat-postrouting", ("nat", Hook::Postrouting, BEFORE_NAT));
    table.chain("nat-output", ("nat", Hook::Output, BEFORE_NAT));
    table.chain("output", ("filter", Hook::Output, BEFORE_FIREWALL));
    let user = user.to_ne_bytes();
    for redirect in redirects {
        let is_of_family = |listener: &SocketAddr| listener.is_ipv4() == family.is_ipv4();
        let Some(listener) = redirect.listener.filter(is_of_family) else {
            continue;
        };
        for is_stable in [false, true] {
            let heartbeat = redirect.heartbeat_address(is_stable);
            let rule = to(tcp(&table), heartbeat)
                .is(Field::User, &user)
                .translate(Destination, listener);
            table.add("nat-output", "a heartbeat returns to the agent", &rule);
            let mut rule = to(tcp(&table).has_bit(Field::TcpFlags, &PUSH, true), heartbeat)
                .is(Field::User, &user)
                .is(Field::Server, &octets(listener.ip()))
                .change(ACTIVE, SetOperation::Update, Field::Destination);
            if is_stable {
                rule = rule.change(STABLE, SetOperation::Update, Field::Destination);
            }
            table.add("output", "its data activates the redirect", &rule);
        }

        add_client_rules(&mut table, redirect.address, listener, &user);
    }
    table
}

pub(crate) fn tcp(table: &Table) -> Rule {
    table.any_packet().is(Field::Protocol, &TCP)
}

/// Restricts the rule `tcp` to the packets that a client sends on a connection to `address`.
///
/// Add any match on TCP flags before calling this. Otherwise `nft list ruleset` prints the port
/// before anything that implies TCP, and `nft` cannot load that output again.
pub(crate) fn to(tcp: Rule, address: SocketAddr) -> Rule {
    tcp.is(Field::Destination, &octets(address.ip()))
        .is(Field::DestinationPort, &address.port().to_be_bytes())
        .is(Field::Direction, &[ConntrackDirection::Original as u8])
}

/// Starts a rule that matches TCP packets whose source or destination (`side`) is `address`. The
/// rule reads the packet's headers, so it works without a conntrack entry.
pub(crate) fn packets(table: &Table, side: HeaderSide, address: SocketAddr) -> Rule {
    table
        .any_packet()
        .is(Field::Ip(side), &octets(address.ip()))
        .is(Field::Protocol, &TCP)
        .is(Field::Port(side), &address.port().to_be_bytes())
}

/// Lets `rule` skip a VIP from the moment in which it has moved to this node, because its local health
/// checks must reach the real server. A local proxy is always on this node.
pub(super) fn unless_held(rule: Rule, address: SocketAddr) -> Rule {
    if address.ip().is_loopback() {
        return rule;
    }
    rule.differs(Field::OutputInterface, &LOOPBACK)
}

/// Adds the rules that redirect clients of `address` to `listener`.
///
/// The rules also record each redirected connection in an nftables set. If `conntrack -F` deletes
/// the connection's NAT entry, they use that set to redirect its next packet again, even if new
/// connections are no longer redirected.
fn add_client_rules(table: &mut Table, address: SocketAddr, listener: SocketAddr, user: &[u8]) {
    let (clients, resets) = (&clients_of(address), &resets_of(address));
    table.set(clients, SetKey::Socket, CLIENT_TIMEOUT);
    table.set(resets, SetKey::Socket, RESET_TIMEOUT);
    let client = packets(table, Destination, address);
    let syn = client.clone().has_bit(Field::TcpFlags, &SYN, true);

    // Do not redirect connections that the agent makes.
    let rule = syn
        .clone()
        .found_in(Field::Ip(Destination), ACTIVE)
        .differs(Field::User, user);
    let rule = unless_held(rule, address).translate(Destination, listener);
    table.add("nat-output", "a new connection goes to the agent", &rule);

    let rule = syn.change(clients, SetOperation::Delete, Field::Socket(Source));
    table.add("early-output", "a port is used anew", &rule);
    // Match the agent's address at either end of the conntrack entry. Normally the agent is the
    // server. But after a flush, conntrack takes the sender of the next packet for the client, and
    // that sender may be the agent.
    for agent in [Field::Server, Field::Client] {
        let rule = client
            .clone()
            .has_bit(Field::Status, &TRANSLATED, true)
            .is(agent, &octets(listener.ip()))
            .change(clients, SetOperation::Update, Field::Socket(Source));
        table.add(
            "early-output",
            "a redirected connection is remembered",
            &rule,
        );
    }
    let rule = client
        .clone()
        .found_in(Field::Socket(Source), clients)
        .change(RESTORED, SetOperation::Update, Field::Ip(Source))
        .translate(Destination, listener);
    table.add("nat-output", "the client restores a translation", &rule);
    let rule = packets(table, Source, listener)
        .found_in(Field::Socket(Destination), clients)
        .change(RESTORED, SetOperation::Update, Field::Ip(Destination))
        .translate(Source, address);
    table.add("nat-postrouting", "the agent restores a translation", &rule);

    // To reset a connection, these rules answer its packets with a RST, and exempt that RST from
    // NAT. See `reset.rs`.
    let rule = client.found_in(Field::Socket(Source), resets).reset();
    table.add(
        "first-output",
        "the root service resets a connection",
        &rule,
    );
    let rule = packets(table, Source, address)
        .found_in(Field::Socket(Destination), resets)
        .untrack();
    table.add("first-output", "the reset is not translated", &rule);
}
