//! The metrics of gossip.

use super::Gossip;
use super::stats::{DropReason, Stats};
use crate::support::metrics::{Kind, Metrics};

/// Adds the metrics of gossip, with their initial values if it has not started yet.
pub(crate) fn add_metrics(metrics: &mut Metrics, gossip: Option<&Gossip>) {
    let (mut live, mut full_keyrings, mut has_duplicate_name) = (1_u64, 0_u64, false);
    let (mut stats, mut is_isolated, mut is_control_plane) = (Stats::default(), false, false);
    if let Some(gossip) = gossip {
        stats = gossip.task.protocol.lock().stats;
        gossip.survey(|survey| {
            (is_isolated, is_control_plane) =
                (survey.isolation.is_some(), survey.own.is_control_plane());
            for peer in survey.peers.iter().filter(|peer| peer.away.is_none()) {
                live += 1;
                let record = peer.record;
                full_keyrings += u64::from(record.has_full_keyring && !record.is_control_plane());
                has_duplicate_name |= peer.has_duplicate_name;
            }
        });
    }

    metrics.gauge(
        "prismesh_gossip_members",
        "Live nodes that this node gossips with, itself included",
        live,
    );
    let directions = |received, sent| [(["in".to_owned()], received), (["out".to_owned()], sent)];
    metrics.add(
        Kind::Counter,
        "prismesh_gossip_datagrams_total",
        "Datagrams received and sent",
        ["direction"],
        directions(stats.received.datagrams, stats.sent.datagrams),
    );
    metrics.add(
        Kind::Counter,
        "prismesh_gossip_bytes_total",
        "Bytes of payload received and sent",
        ["direction"],
        directions(stats.received.bytes, stats.sent.bytes),
    );
    let reasons = DropReason::ALL.map(|reason| [reason.as_str().to_owned()]);
    metrics.add(
        Kind::Counter,
        "prismesh_gossip_dropped_total",
        "Datagrams dropped",
        ["reason"],
        reasons.into_iter().zip(stats.dropped),
    );
    metrics.gauge(
        "prismesh_gossip_name_conflict",
        "1 if two of the nodes that this node knows have the same name",
        has_duplicate_name,
    );
    metrics.gauge(
        "prismesh_gossip_isolated",
        "1 if this node has no live peer",
        is_isolated,
    );
    metrics.add(
        Kind::Gauge,
        "prismesh_gossip_workers_with_full_keyring",
        "Workers that hold the full keyring, which they do not need. Control-plane nodes only",
        [],
        is_control_plane.then_some(([], full_keyrings)),
    );
}
