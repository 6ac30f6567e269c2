//! The metrics of gossip.

use super::Gossip;
use super::stats::{DropReason, GossipStats};
use crate::support::metrics::{Kind, Metrics};

/// Adds the metrics of gossip, with their initial values if it has not started yet.
pub(crate) fn add_metrics(metrics: &mut Metrics, gossip: Option<&Gossip>) {
    let (mut live, mut stats) = (1, GossipStats::default());
    if let Some(gossip) = gossip {
        stats = gossip.task.protocol.lock().stats;
        live += gossip.survey(|survey| {
            survey
                .peers
                .iter()
                .filter(|peer| peer.away.is_none())
                .count()
        }) as u64;
    }

    metrics.gauge(
        "prismesh_gossip_members",
        "Live nodes that this node gossips with, itself included",
        live,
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
        "prismesh_gossip_isolated",
        "1 if this node has no live peer",
        gossip.and_then(Gossip::isolation).is_some(),
    );
}
