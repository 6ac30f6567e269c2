//! Events that the agent has not received yet: the latest of each kind, not all of them. An agent that is slow for a while gets
//! the present state, and nothing here grows beyond the number of members.

use std::collections::BTreeMap;

use crate::engine::Event;
use crate::engine::endpoint::NodeId;
use crate::gossip::exchange::ClusterSummary;

/// See the module.
#[derive(Default)]
pub(super) struct Outbox {
    events: BTreeMap<(u8, Option<NodeId>), Event>,
    /// The last summary, of which only differences are delivered.
    summary: ClusterSummary,
}

/// The position in the order of delivery, and the node that an event is about. That a node has left comes
/// before its new record.
fn place(event: &Event) -> (u8, Option<NodeId>) {
    match event {
        Event::RecordExpired(node) => (1, Some(*node)),
        Event::NodeRemoved { node } => (2, Some(*node)),
        Event::Record(record) => (3, Some(record.node)),
        Event::ClusterSize(_) => (4, None),
        Event::FailingElsewhere { .. } => (5, None),
        Event::Priors(_) => (6, None),
        _ => (7, None),
    }
}

impl Outbox {
    /// Replaces an event of the same kind about the same node.
    pub(super) fn put(&mut self, event: Event) {
        if let Event::RecordExpired(node) | Event::NodeRemoved { node } = event {
            self.events.remove(&(3, Some(node)));
        }
        self.events.insert(place(&event), event);
    }

    pub(super) fn put_summary(&mut self, summary: &ClusterSummary) {
        let before = std::mem::replace(&mut self.summary, summary.clone());
        let ClusterSummary { cluster_size, connections, failing, priors } = summary.clone();
        let changed = [
            (before.cluster_size != cluster_size, Event::ClusterSize(cluster_size)),
            (before.failing != failing, Event::FailingElsewhere { failing }),
            (before.priors != priors, Event::Priors(priors)),
            (before.connections != connections, Event::ClusterConnections(connections)),
        ];
        for (_, event) in changed.into_iter().filter(|(has_changed, _)| *has_changed) {
            self.put(event);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    pub(super) fn next(&mut self) -> Option<Event> {
        self.events.pop_first().map(|(_, event)| event)
    }
}
