//! The nftables rules that *steer* pods: they send new API connections to a ready apiserver.
//!
//! Each network namespace has its own copy, shown by `nft list table ip prismesh-pods`. Steering
//! ends when the addresses in [`STEERED`] expire.

use std::net::{IpAddr, SocketAddr};

use super::plan::STEERING_EXPIRY;
use super::service_proxy::TRIAL_PRIORITY;
use crate::root::redirect::nftables::HeaderSide::{Destination, Source};
use crate::root::redirect::nftables::{Field, Hook, SetKey, SetOperation, Table};
use crate::root::redirect::reset::send_syn;
use crate::root::redirect::rules::{BEFORE_NAT, FIRST, SYN, packets, tcp, to};

/// The nftables set of destinations whose new connections are sent to a ready apiserver by DNAT.
pub(super) const STEERED: &str = "steered";
/// The nftables sets with the client and server addresses of the connections to reset.
pub(super) const CLIENTS: &str = "reset_clients";
pub(super) const SERVERS: &str = "reset_servers";
/// A chain priority that runs after a service mesh's NAT rules (-100), so that connections still go
/// through the mesh's proxy.
const AFTER_NAT: i32 = -90;
/// The destination port of the packets that `renew` sends to keep an address in `STEERED` from
/// expiring. No real connection uses port 0.
const RENEWAL_PORT: u16 = 0;

/// The pod's nftables table without any rules, which is enough to query or remove that table.
pub(super) fn empty(cluster_ip: SocketAddr) -> Table {
    Table::named("prismesh-pods", cluster_ip.ip())
}

/// Builds the nftables table that sends new API connections to the apiserver `target`, by DNAT.
///
/// `node_source` is [`None`] for a pod's network namespace. For the host's namespace, it is the
/// source address from which the node reaches `target`.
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
    // In the host's network namespace (`node_source` is set), this chain must run before
    // kube-proxy's NAT rules, which would otherwise choose the apiserver.
    let priority = node_source.map_or(AFTER_NAT, |_| BEFORE_NAT);
    table.chain("nat-output", ("nat", Hook::Output, priority));

    // Match only SYNs. If loading this table turns conntrack on, established connections also look
    // new to the kernel (`net.netfilter.nf_conntrack_tcp_loose`), and DNAT would break them.
    let syn = tcp(&table).has_bit(Field::TcpFlags, &SYN, true);
    let rule = syn
        .differs(Field::Priority, &TRIAL_PRIORITY.to_ne_bytes())
        .found_in(Field::Socket(Destination), STEERED)
        .translate(Destination, target);
    table.add(
        "nat-output",
        "a new connection goes to a ready apiserver",
        &rule,
    );

    // With IPVS, a connection from the host to the ClusterIP also has the ClusterIP as its source,
    // to which the apiserver cannot reply. Replace the source with the node's address. The UID
    // match limits this to local sockets, because forwarded packets have no UID.
    if let Some(source) = node_source {
        table.chain("nat-postrouting", ("nat", Hook::Postrouting, BEFORE_NAT));
        let syn = packets(&table, Destination, target).has_bit(Field::TcpFlags, &SYN, true);
        let rule = to(syn, cluster_ip)
            .differs(Field::User, &u32::MAX.to_ne_bytes())
            .translate_source(source);
        table.add("nat-postrouting", "the apiserver can answer", &rule);
    }

    let rule = tcp(&table)
        .is(Field::Port(Destination), &RENEWAL_PORT.to_be_bytes())
        .found_in(Field::Socket(Source), STEERED)
        .change(STEERED, SetOperation::Update, Field::Socket(Source))
        .drop();
    table.add("first-output", "the steering is renewed", &rule);

    // To reset a connection, the root service puts its two addresses in the sets `CLIENTS` and
    // `SERVERS` (see `../reset.rs`). The first rule answers the client's packets with a RST. The
    // second exempts that RST from NAT, so that it reaches the client unchanged.
    let of_reset = |client, server| {
        tcp(&table)
            .found_in(Field::Socket(client), CLIENTS)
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

/// Keeps `destination` from expiring in the nftables set [`STEERED`]. Returns whether it is
/// known to be in the set. `own` is any local address in the current network namespace.
///
/// The function sends a packet, and a rule that matches this packet refreshes the element. Writing
/// to the set directly would make a running `iptables-restore` start over, so that kube-proxy might
/// never finish in a large cluster.
pub(super) fn renew(destination: SocketAddr, own: IpAddr) -> bool {
    // Sending is expected to fail, because the renewal rule drops the packet.
    let _ = send_syn(destination, SocketAddr::new(own, RENEWAL_PORT));
    empty(destination)
        .contains(STEERED, destination)
        .unwrap_or(false)
}
