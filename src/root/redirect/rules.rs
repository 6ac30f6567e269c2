//! The rules that lead connections to the agent. `nft list table ip prismesh` shows them.
//!
//! No new connection is redirected unless its destination is in the set [`ACTIVE`], which only the agent's
//! heartbeats fill.
//!
//! `nft` must be able to parse what it prints of these rules. Operators save their firewall with
//! `nft list ruleset`, and one line that does not parse makes the whole file fail at the next boot.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::nftables::Side::{Destination, Source};
use super::nftables::{Direction, Field, Hook, Key, Rule, SetOperation, Side, Table};
use crate::config::redirect::{Clients, Redirect};
use crate::engine::policy::{CLIENT_KEEPALIVE_IDLE, HEARTBEAT_EXPIRY};
use crate::world::real::netlink::octets;

/// The redirected addresses with a recent heartbeat.
pub(super) const ACTIVE: &str = "active";
/// The active addresses whose hold-down is over.
pub(super) const SETTLED: &str = "settled";
/// The addresses of the clients whose translation was restored a moment ago.
pub(super) const RESTORED: &str = "restored";
/// The pods that use kube-proxy's path although the redirect is active. `bypass` is a keyword in
/// nft 0.9.8.
pub(super) const BYPASS: &str = "bypassing";
/// The pods with a translated SYN that has not passed the filters yet.
const PENDING: &str = "pending";
/// The pods that have entered [`PENDING`] within the last [`FILTER_TIME`].
const RECENT: &str = "recent";
/// The connections of each pod.
const CONNECTIONS: &str = "connections";
/// Longer than an apiserver's keepalive of 3 minutes, and than TCP's longest pause between
/// probes, so that an open connection keeps its client in a set.
const CLIENT_TIMEOUT: Duration = Duration::from_mins(5);
/// A SYN that is pending for longer was dropped. Less than the 1 s after which a SYN is retransmitted.
const FILTER_TIME: Duration = Duration::from_millis(500);

/// Before conntrack, and before the table `raw` of iptables, which has -300.
const FIRST: i32 = -310;
/// After conntrack, which has -200, and before all translations.
const AFTER_CONNTRACK: i32 = -150;
/// Before kube-proxy's translations, which have -100.
const BEFORE_NAT: i32 = -110;
/// After all translations, and before firewalls, which usually have 0 to 10.
const BEFORE_FIREWALL: i32 = -50;
const AFTER_FIREWALL: i32 = 1000;

const TCP: [u8; 1] = [6];
const SYN: [u8; 1] = [0x02];
const PUSH: [u8; 1] = [0x08];
/// The index of the interface through which the node reaches its own addresses.
const LOOPBACK: [u8; 4] = 1_u32.to_ne_bytes();
/// The first packet of the connection has passed all rules.
const CONFIRMED: [u8; 4] = 0x08_u32.to_ne_bytes();
/// The source or the destination of the connection is translated.
const TRANSLATED: [u8; 4] = 0x30_u32.to_ne_bytes();

/// The set of the clients whose connection to this address is redirected.
pub(super) fn clients_of(address: SocketAddr) -> String {
    format!("clients_{}", address.ip()).replace(['.', ':'], "_")
}

/// The set of the clients whose connection to this address the root service is resetting.
pub(super) fn resets_of(address: SocketAddr) -> String {
    format!("resets_{}", address.ip()).replace(['.', ':'], "_")
}

/// The table for the redirects in the address family of `family`. The agent runs as `user`, and
/// gets at most `pod_limit` connections from one pod.
pub(super) fn table(family: IpAddr, redirects: &[Redirect], user: u32, pod_limit: u32) -> Table {
    let mut table = Table::new(family);
    table.set(ACTIVE, Key::Ip, Some(HEARTBEAT_EXPIRY));
    table.set(SETTLED, Key::Ip, Some(HEARTBEAT_EXPIRY));
    // Each connection has a packet within this time, so that one flush is one event.
    table.set(RESTORED, Key::Ip, Some(2 * CLIENT_KEEPALIVE_IDLE));
    table.chain("first-output", Some(("filter", Hook::Output, FIRST)));
    table.chain(
        "early-output",
        Some(("filter", Hook::Output, AFTER_CONNTRACK)),
    );
    table.chain(
        "nat-postrouting",
        Some(("nat", Hook::Postrouting, BEFORE_NAT)),
    );
    table.chain("nat-output", Some(("nat", Hook::Output, BEFORE_NAT)));
    table.chain("output", Some(("filter", Hook::Output, BEFORE_FIREWALL)));
    let user = user.to_ne_bytes();
    for redirect in redirects {
        let is_of_family = |listener: &SocketAddr| listener.is_ipv4() == family.is_ipv4();
        let Some(listener) = redirect.listener.filter(is_of_family) else {
            continue;
        };
        for is_settled in [false, true] {
            let heartbeat = redirect.heartbeat_address(is_settled);
            let rule = to(tcp(&table), heartbeat)
                .is(Field::User, &user)
                .translate(Destination, listener);
            table.add("nat-output", "a heartbeat returns to the agent", &rule);
            let mut rule = to(tcp(&table).has_bit(Field::TcpFlags, &PUSH, true), heartbeat)
                .is(Field::User, &user)
                .is(Field::Server, &octets(listener.ip()))
                .change(ACTIVE, SetOperation::Update, Field::Destination);
            if is_settled {
                rule = rule.change(SETTLED, SetOperation::Update, Field::Destination);
            }
            table.add("output", "its data activates the redirect", &rule);
        }

        match redirect.clients {
            Clients::Host => add_host_rules(&mut table, redirect.address, listener, &user),
            Clients::Pods => {
                add_pod_rules(&mut table, redirect.address, listener, &user, pod_limit);
            }
        }
    }
    table
}

fn tcp(table: &Table) -> Rule {
    table.any_packet().is(Field::Protocol, &TCP)
}

/// Narrows a rule for TCP to the packets that a client sends on a connection to this address.
///
/// A test of the TCP flags must come before this one. `nft` omits the protocol from a rule that tests
/// the flags, and cannot parse a port before it knows the protocol.
fn to(tcp: Rule, address: SocketAddr) -> Rule {
    tcp.is(Field::Destination, &octets(address.ip()))
        .is(Field::DestinationPort, &address.port().to_be_bytes())
        .is(Field::Direction, &[Direction::Original as u8])
}

/// The TCP packets that have this address in their headers, whatever conntrack knows.
fn packets(table: &Table, side: Side, address: SocketAddr) -> Rule {
    (table
        .any_packet()
        .is(Field::Ip(side), &octets(address.ip())))
    .is(Field::Protocol, &TCP)
    .is(Field::Port(side), &address.port().to_be_bytes())
}

/// The chains of the type `nat` see the first packet that conntrack sees of a connection. After
/// `conntrack -F` that can be any packet, in either direction. A set remembers which connections were
/// redirected, so that exactly those are translated again, even if the redirect has lapsed meanwhile.
fn add_host_rules(table: &mut Table, address: SocketAddr, listener: SocketAddr, user: &[u8]) {
    let (clients, resets) = (&clients_of(address), &resets_of(address));
    table.set(clients, Key::Socket, Some(CLIENT_TIMEOUT));
    table.set(resets, Key::Socket, Some(HEARTBEAT_EXPIRY));
    let client = packets(table, Destination, address);
    let syn = client.clone().has_bit(Field::TcpFlags, &SYN, true);

    // Health checks of a virtual address that has just moved to this node must reach its real server.
    let rule = (syn.clone().found_in(Field::Ip(Destination), ACTIVE))
        .differs(Field::User, user)
        .differs(Field::OutputInterface, &LOOPBACK)
        .translate(Destination, listener);
    table.add("nat-output", "a new connection goes to the agent", &rule);

    let rule = syn.change(clients, SetOperation::Delete, Field::Socket(Source));
    table.add("early-output", "a port is used anew", &rule);
    // conntrack takes the agent for the client if the agent has sent first after a flush.
    for agent in [Field::Server, Field::Client] {
        let rule = (client.clone().has_bit(Field::Status, &TRANSLATED, true))
            .is(agent, &octets(listener.ip()))
            .change(clients, SetOperation::Update, Field::Socket(Source));
        table.add(
            "early-output",
            "a redirected connection is remembered",
            &rule,
        );
    }
    let rule = (client.clone().found_in(Field::Socket(Source), clients))
        .change(RESTORED, SetOperation::Update, Field::Ip(Source))
        .translate(Destination, listener);
    table.add("nat-output", "the client restores a translation", &rule);
    let rule = packets(table, Source, listener)
        .found_in(Field::Socket(Destination), clients)
        .change(RESTORED, SetOperation::Update, Field::Ip(Destination))
        .translate(Source, address);
    table.add("nat-postrouting", "the agent restores a translation", &rule);

    // See `reset.rs`.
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

/// A redirected packet passes the input hook instead of the forward hook, where a firewall or a
/// NetworkPolicy may stop it. A pod is therefore in [`PENDING`] from the translation of its SYN until
/// the SYN has passed all filters. If it does not pass, its retransmission takes kube-proxy's path,
/// which puts the pod into [`BYPASS`]. [`RECENT`] keeps a SYN that is merely on its way, on another
/// core, from counting as dropped: a controller opens many connections at the same moment.
fn add_pod_rules(
    table: &mut Table,
    address: SocketAddr,
    listener: SocketAddr,
    user: &[u8],
    limit: u32,
) {
    table.set(BYPASS, Key::Ip, Some(CLIENT_TIMEOUT));
    table.set(PENDING, Key::Ip, Some(CLIENT_TIMEOUT));
    table.set(RECENT, Key::Ip, Some(FILTER_TIME));
    table.set(CONNECTIONS, Key::Ip, None);
    for (name, base) in [
        ("prerouting", ("filter", Hook::Prerouting, AFTER_CONNTRACK)),
        ("nat-prerouting", ("nat", Hook::Prerouting, BEFORE_NAT)),
        ("input", ("filter", Hook::Input, BEFORE_FIREWALL)),
        ("forward", ("filter", Hook::Forward, BEFORE_FIREWALL)),
        ("late-input", ("filter", Hook::Input, AFTER_FIREWALL)),
    ] {
        table.chain(name, Some(base));
    }
    table.chain("new", None);
    table.chain("direct", None);

    let client = &to(tcp(table), address).found_in(Field::Destination, ACTIVE);
    let local_client = &client.clone().differs(Field::User, user);
    // For a bridged packet the kernel sends the reset straight to the bridge's port, without NAT. After
    // kube-proxy's translation, the reset would come from an address that the pod does not know.
    let untranslated_client = packets(table, Destination, address)
        .found_in(Field::Ip(Destination), ACTIVE)
        .has_bit(Field::Status, &CONFIRMED, true);
    let (any, agent) = (table.any_packet(), &octets(listener.ip()));
    let any = || any.clone();
    let enter = |set, rule: Rule| rule.change(set, SetOperation::Update, Field::Client);
    let bypass = |rule| enter(BYPASS, rule);
    let is_filtered = (any().found_in(Field::Client, PENDING)).missing_from(Field::Client, RECENT);
    // Only a SYN is retransmitted on the other path. Other packets come here if conntrack does not
    // know their connection.
    let is_syn = |rule: Rule| rule.has_bit(Field::TcpFlags, &SYN, true);
    let is_first_syn = is_syn(tcp(table)).missing_from(Field::Client, PENDING);
    // In this order, so that no other core finds the pod only in `PENDING`.
    let pending = enter(PENDING, enter(RECENT, is_first_syn));
    let is_bypassing = any().found_in(Field::Client, BYPASS);
    let is_unconfirmed = any().has_bit(Field::Status, &CONFIRMED, false);
    let is_over_limit = any().has_more_connections(Field::Client, CONNECTIONS, limit);
    let direct = |client: &Rule| client.clone().differs(Field::Server, agent).jump("direct");
    let is_redirected_syn = to(is_syn(tcp(table)), address)
        .found_in(Field::Destination, ACTIVE)
        .is(Field::Server, agent);
    let passed = is_redirected_syn.change(PENDING, SetOperation::Delete, Field::Client);
    // The pod would give up at the error, instead of retransmitting.
    let rejection = (is_unconfirmed.clone().is(Field::Server, agent))
        .is(Field::Direction, &[Direction::Reply as u8])
        .drop_packet();
    let untranslated = any().is(Field::Destination, agent).drop_packet();

    #[rustfmt::skip]
    let rules = [
        ("nat-prerouting", "a new connection of a pod", client.clone().jump("new")),
        ("nat-output", "a new connection of the host network", local_client.clone().jump("new")),
        ("new", "a pod that bypasses the agent continues to", is_bypassing.clone().leave()),
        ("new", "a filter has stopped an earlier SYN", is_filtered.leave()),
        ("new", "one pod cannot use up the agent", is_over_limit.leave()),
        ("new", "the SYN has yet to pass the filters", pending),
        ("new", "other connections go to the agent", tcp(table).translate(Destination, listener)),
        ("late-input", "no filter has stopped the SYN", passed),
        ("output", "a filter's rejection of the SYN becomes a loss", rejection),
        ("input", "the agent's address is only for redirected connections", untranslated),
        ("prerouting", "an established connection of a pod", direct(&untranslated_client)),
        ("forward", "a connection to another node's apiserver", direct(client)),
        ("input", "a connection to this node's apiserver", direct(client)),
        ("output", "a connection of the host network", direct(local_client)),
        ("direct", "a new connection bypasses the agent on purpose", bypass(is_unconfirmed).leave()),
        ("direct", "its packets keep its pod in the set", bypass(is_bypassing).leave()),
        ("direct", "an older connection is reset", tcp(table).reset()),
    ];
    for (chain, comment, rule) in rules {
        table.add(chain, comment, &rule);
    }
}
