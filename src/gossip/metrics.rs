//! The metrics of gossip.

use super::exchange::workers_with_full_keyring;
use super::{DropReason, Gossip};
use crate::support::metrics::{Kind, Metrics};

/// Adds the metrics of gossip, with their initial values if it has not started yet.
pub(crate) fn add_metrics(metrics: &mut Metrics, gossip: Option<&Gossip>) {
    let (stats, members) = gossip
        .map(|gossip| (gossip.stats(), gossip.members()))
        .unwrap_or_default();
    let live = 1 + members.iter().filter(|member| member.alive).count();
    metrics.gauge(
        "prismesh_gossip_members",
        "Live nodes that this node gossips with, itself included",
        live as u64,
    );
    let directions = |received, sent| [(["in".to_owned()], received), (["out".to_owned()], sent)];
    let datagrams = directions(stats.datagrams_in.get(), stats.datagrams_out.get());
    metrics.add(
        Kind::Counter,
        "prismesh_gossip_datagrams_total",
        "Datagrams received and sent",
        ["direction"],
        datagrams,
    );
    let bytes = directions(stats.bytes_in.get(), stats.bytes_out.get());
    metrics.add(
        Kind::Counter,
        "prismesh_gossip_bytes_total",
        "Bytes of payload received and sent",
        ["direction"],
        bytes,
    );
    let dropped =
        DropReason::ALL.map(|reason| ([reason.as_str().to_owned()], stats.dropped(reason)));
    metrics.add(
        Kind::Counter,
        "prismesh_gossip_dropped_total",
        "Datagrams, messages and items dropped",
        ["reason"],
        dropped,
    );
    let conflict = stats.name_conflict.get() > 0;
    metrics.gauge(
        "prismesh_gossip_name_conflict",
        "1 if another machine uses this node's name",
        conflict,
    );
    let isolated = stats.isolated.get() > 0;
    metrics.gauge(
        "prismesh_gossip_isolated",
        "1 if no core member gives this node full answers",
        isolated,
    );
    let holders = gossip
        .and_then(|gossip| workers_with_full_keyring(&gossip.state.exchange()))
        .map(|workers| ([], workers as u64));
    let help = "Workers that hold the full keyring, which they do not need. Core members only";
    metrics.add(
        Kind::Gauge,
        "prismesh_gossip_workers_with_full_keyring",
        help,
        [],
        holders,
    );
}
