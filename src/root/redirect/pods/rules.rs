//! The rules that steer the connections of one network namespace. `nft list table ip prismesh-pods`
//! shows them there. They match nothing once the elements of [`STEERED`] have expired.

use std::net::{IpAddr, SocketAddr};

use super::super::nftables::HeaderSide::{Destination, Source};
use super::super::nftables::{Field, Hook, SetKey, SetOperation, Table};
use super::super::reset::send_syn;
use super::super::rules::{BEFORE_NAT, FIRST, SYN, packets, tcp, to};
use crate::root::STEERING_EXPIRY;

/// The set of destinations whose new connections are sent to a ready apiserver by DNAT.
pub(super) const STEERED: &str = "steered";
/// The local and the remote addresses of the sockets that the root service is resetting.
pub(super) const CLIENTS: &str = "reset_clients";
pub(super) const SERVERS: &str = "reset_servers";
/// Chain priority after a service mesh's NAT (-100), so that steering never bypasses its proxy.
const AFTER_NAT: i32 = -90;
/// The destination port of the packets that `renew` sends. No real connection uses port 0.
const RENEWAL_PORT: u16 = 0;

/// A handle without rules, used to query or remove the table.
pub(super) fn empty(cluster_ip: SocketAddr) -> Table {
    Table::named("prismesh-pods", cluster_ip.ip())
}

/// Builds the table that steers new API connections to the apiserver `target`. Pass `node_source`
/// only in the host's namespace: it is the node's source address for `target`.
pub(super) fn table(
    cluster_ip: SocketAddr,
    target: SocketAddr,
    node_source: Option<IpAddr>,
) -> Table {
    let mut table = empty(cluster_ip);
    for set in [STEERED, CLIENTS, SERVERS] {
        table.set(set, SetKey::Socket, STEERING_EXPIRY);
    }
    table.chain("first-output", ("filter", Hook::Output, FIRST));
    // On the node, run before kube-proxy's NAT, which would otherwise choose the apiserver.
    let priority = node_source.map_or(AFTER_NAT, |_| BEFORE_NAT);
    table.chain("nat-output", ("nat", Hook::Output, priority));

    // Match only SYNs: if this table activates conntrack, established connections look new too.
    let syn = tcp(&table).has_bit(Field::TcpFlags, &SYN, true);
    let rule = (syn.found_in(Field::Socket(Destination), STEERED)).translate(Destination, target);
    table.add(
        "nat-output",
        "a new connection goes to a ready apiserver",
        &rule,
    );

    // SNAT is needed because the kernel chose the source address for the ClusterIP; with IPVS, that
    // is the ClusterIP itself. The UID match excludes forwarded packets.
    if let Some(source) = node_source {
        table.chain("nat-postrouting", ("nat", Hook::Postrouting, BEFORE_NAT));
        let syn = packets(&table, Destination, target).has_bit(Field::TcpFlags, &SYN, true);
        let rule = to(syn, cluster_ip)
            .differs(Field::User, &u32::MAX.to_ne_bytes())
            .translate_source(source);
        table.add("nat-postrouting", "the apiserver can answer", &rule);
    }

    let rule = (tcp(&table).is(Field::Port(Destination), &RENEWAL_PORT.to_be_bytes()))
        .found_in(Field::Socket(Source), STEERED)
        .change(STEERED, SetOperation::Update, Field::Socket(Source))
        .drop();
    table.add("first-output", "the steering is renewed", &rule);

    // Answer the packets of a connection that is being reset with a RST, and exempt that RST from
    // NAT. See `reset.rs`.
    let of_reset = |client, server| {
        (tcp(&table).found_in(Field::Socket(client), CLIENTS))
            .found_in(Field::Socket(server), SERVERS)
    };
    let (rejection, untracking) = (
        of_reset(Source, Destination).reset(),
        of_reset(Destination, Source).untrack(),
    );
    table.add(
        "first-output",
        "the root service resets a connection",
        &rejection,
    );
    table.add("first-output", "the reset is not translated", &untracking);
    table
}

/// Restarts the timeout of an element of [`STEERED`], and returns false if the element is gone. `own` is
/// an address of this namespace.
///
/// The renewal uses a packet, because each nftables transaction makes a running `iptables-restore`
/// start over. In a large cluster, kube-proxy would then never finish.
pub(super) fn renew(destination: SocketAddr, own: IpAddr) -> bool {
    // Sending is expected to fail, because the renewal rule drops the packet.
    let _ = send_syn(destination, SocketAddr::new(own, RENEWAL_PORT));
    empty(destination).contains(STEERED, destination)
}
