//! The rules that lead connections to the agent. `nft list table ip prismesh` shows them.
//!
//! No rule affects a client unless its destination is in the set [`ACTIVE`], which only the agent's
//! heartbeats fill.
//!
//! `nft` must be able to parse what it prints of these rules. Operators save their firewall with
//! `nft list ruleset`, and one line that does not parse makes the whole file fail at the next boot.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::nftables::{Direction, Field, Hook, Rule, SetOperation, Table};
use crate::config::redirect::{Clients, Redirect};
use crate::engine::policy::HEARTBEAT_EXPIRY;
use crate::world::real::netlink::octets;

/// The redirected addresses with a recent heartbeat.
pub(super) const ACTIVE: &str = "active";
/// The pods that use kube-proxy's path although the redirect is active. `bypass` is a keyword in
/// nft 0.9.8.
pub(super) const BYPASS: &str = "bypassing";
/// The pods with a translated SYN that has not passed the filters yet.
const PENDING: &str = "pending";
/// The pods that have entered [`PENDING`] within the last [`FILTER_TIME`].
const RECENT: &str = "recent";
/// The connections of each pod.
const CONNECTIONS: &str = "connections";
/// Longer than an apiserver's keepalive of 3 minutes, so that an open connection keeps its pod in the set.
const BYPASS_TIMEOUT: Duration = Duration::from_mins(5);
/// A SYN that is pending for longer was dropped. Less than the 1 s after which a SYN is retransmitted.
const FILTER_TIME: Duration = Duration::from_millis(500);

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
const LOCAL_ROUTE: [u8; 4] = 2_u32.to_ne_bytes();
/// The first packet of the connection has passed all rules.
const CONFIRMED: [u8; 4] = 0x08_u32.to_ne_bytes();
const TRANSLATED: [u8; 4] = 0x20_u32.to_ne_bytes();

/// The table for the redirects in the address family of `family`. The agent runs as `user`, and
/// gets at most `pod_limit` connections from one pod.
pub(super) fn table(family: IpAddr, redirects: &[Redirect], user: u32, pod_limit: u32) -> Table {
    let mut table = Table::new(family);
    table.set(ACTIVE, Some(HEARTBEAT_EXPIRY));
    table.chain("nat-output", Some(("nat", Hook::Output, BEFORE_NAT)));
    table.chain("output", Some(("filter", Hook::Output, BEFORE_FIREWALL)));
    let user = user.to_ne_bytes();
    for redirect in redirects {
        let is_of_family = |listener: &SocketAddr| listener.is_ipv4() == family.is_ipv4();
        let Some(listener) = redirect.listener.filter(is_of_family) else {
            continue;
        };
        let heartbeat = redirect.heartbeat_address();
        let rule = to(tcp(&table), heartbeat)
            .is(Field::User, &user)
            .translate(listener);
        table.add("nat-output", "a heartbeat returns to the agent", &rule);
        let rule = to(tcp(&table).has_bit(Field::TcpFlags, &PUSH, true), heartbeat)
            .is(Field::User, &user)
            .is(Field::Server, &octets(listener.ip()))
            .change(ACTIVE, SetOperation::Update, Field::Destination);
        table.add("output", "its data activates the redirect", &rule);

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

/// These rules read the packet instead of its conntrack entry. kubelet connects before conntrack is
/// turned on, and conntrack takes the sender of the first packet that it sees for the client.
fn add_host_rules(table: &mut Table, address: SocketAddr, listener: SocketAddr, user: &[u8]) {
    let client = table
        .any_packet()
        .is(Field::PacketDestination, &octets(address.ip()))
        .is(Field::Protocol, &TCP)
        .is(Field::PacketPort, &address.port().to_be_bytes())
        .found_in(Field::PacketDestination, ACTIVE)
        .differs(Field::User, user);
    // Health checks of a virtual address that has just moved to this node must reach its real server.
    let client = client
        .has_bit(Field::Status, &TRANSLATED, false)
        .differs(Field::RouteType, &LOCAL_ROUTE);
    let rule = client.clone().translate(listener);
    table.add("nat-output", "a new connection goes to the agent", &rule);
    let rule = client.has_bit(Field::Status, &CONFIRMED, true).reset();
    table.add("output", "an older connection is reset", &rule);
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
    table.set(BYPASS, Some(BYPASS_TIMEOUT));
    table.set(PENDING, Some(BYPASS_TIMEOUT));
    table.set(RECENT, Some(FILTER_TIME));
    table.set(CONNECTIONS, None);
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
    let untranslated_client = tcp(table)
        .is(Field::PacketDestination, &octets(address.ip()))
        .is(Field::PacketPort, &address.port().to_be_bytes())
        .found_in(Field::PacketDestination, ACTIVE)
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
        ("new", "other connections go to the agent", tcp(table).translate(listener)),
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
