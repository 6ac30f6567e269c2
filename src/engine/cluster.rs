//! What the engine knows about the other nodes: their number, the records of core members, and what
//! all nodes observe of endpoints.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::event::{ApiserverState, MemberRecord};
use super::jitter::{hash, share};
use super::policy::{ASSUMED_CLUSTER_SIZE, CONFIRMING_NODES, SIZE_WINDOW};
use super::{Endpoint, EndpointTag, Moment, NodeId};

#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) this_node: NodeId,
    /// The addresses that the Service `kubernetes` lists, usable or not; empty if unknown.
    pub(super) listed: BTreeSet<Endpoint>,
    /// Live nodes according to gossip, including this one.
    live: u32,
    records: BTreeMap<NodeId, MemberRecord>,
    /// Endpoints that other nodes find suspect or down.
    pub(super) failing: BTreeSet<EndpointTag>,
    /// The core members that other core members no longer hear.
    pub(super) absent: BTreeSet<NodeId>,
    /// The median round trips of other nodes.
    pub(super) priors: BTreeMap<EndpointTag, Duration>,
    /// The sizes that can still become the maximum of [`SIZE_WINDOW`], in descending order, and
    /// since when each applies.
    sizes: VecDeque<(Moment, u32)>,
}

impl Cluster {
    pub(super) fn new(this_node: NodeId) -> Cluster {
        Cluster {
            this_node,
            listed: BTreeSet::new(),
            live: 1,
            records: BTreeMap::new(),
            failing: BTreeSet::new(),
            absent: BTreeSet::new(),
            priors: BTreeMap::new(),
            sizes: VecDeque::from([(Moment::START, 1)]),
        }
    }

    /// Gossip counts this number of live nodes, including this one.
    pub(super) fn set_live(&mut self, now: Moment, live: u32) {
        self.live = live;
        if !self.is_isolated() {
            self.add_size(now, live);
        }
    }

    fn is_isolated(&self) -> bool {
        self.live <= 1
    }

    /// Records a cluster size for the sliding maximum over [`SIZE_WINDOW`].
    pub(super) fn add_size(&mut self, now: Moment, size: u32) {
        self.expire_sizes(now);
        let mut since = now;
        while let Some((then, _)) = self.sizes.pop_back_if(|(_, smaller)| *smaller < size) {
            since = then;
        }
        if self.sizes.back().is_none_or(|(_, last)| *last > size) {
            self.sizes.push_back((since, size));
        }
    }

    /// Removes the largest size once a smaller size has applied for [`SIZE_WINDOW`]. An isolated
    /// node keeps all sizes: it must not conclude that the cluster has shrunk, and probe more
    /// often.
    pub(super) fn expire_sizes(&mut self, now: Moment) {
        while !self.is_isolated()
            && self.sizes.len() > 1
            && now.since(self.sizes[1].0) >= SIZE_WINDOW
        {
            self.sizes.pop_front();
        }
    }

    /// The largest number of live nodes within [`SIZE_WINDOW`], including this one; at least 1.
    pub(super) fn counted_size(&self) -> u32 {
        self.sizes.front().map_or(1, |(_, size)| *size).max(1)
    }

    /// Whether gossip has never counted another node, although this node belongs to a cluster. An
    /// agent without the Service's list was configured by hand, and may well be the only one.
    pub(super) fn is_size_unknown(&self) -> bool {
        self.has_list() && self.counted_size() == 1
    }

    /// The number of nodes that share the budgets for probes and moves.
    pub(super) fn size(&self) -> u32 {
        if self.is_size_unknown() {
            ASSUMED_CLUSTER_SIZE
        } else {
            self.counted_size()
        }
    }

    pub(super) fn has_list(&self) -> bool {
        !self.listed.is_empty()
    }

    /// Whether a record is of another node, and differs from the stored record. Gossip has compared
    /// the versions already.
    pub(super) fn is_news(&self, record: &MemberRecord) -> bool {
        record.node != self.this_node && self.records.get(&record.node) != Some(record)
    }

    /// Stores a record and returns the one that it replaces.
    pub(super) fn store(&mut self, record: MemberRecord) -> Option<MemberRecord> {
        self.records.insert(record.node, record)
    }

    /// The generation of a node's record.
    pub(super) fn generation(&self, node: NodeId) -> Option<u64> {
        self.records.get(&node).map(|record| record.generation)
    }

    /// The state in the record of one of these nodes, if that says that its apiserver fails.
    pub(super) fn claimed_failure(&self, nodes: &BTreeSet<NodeId>) -> Option<ApiserverState> {
        nodes
            .iter()
            .filter_map(|node| self.records.get(node)?.apiserver)
            .find(|state| state.is_failing())
    }

    pub(super) fn remove_record(&mut self, node: NodeId) {
        self.records.remove(&node);
    }

    /// Whether any record names this endpoint.
    pub(super) fn names(&self, endpoint: Endpoint) -> bool {
        self.records
            .values()
            .any(|record| record.endpoints.contains(&endpoint))
    }

    pub(super) fn records(&self) -> Vec<MemberRecord> {
        self.records.values().cloned().collect()
    }

    /// Whether this node probes the endpoint when other nodes find that it fails. The probability
    /// is [`CONFIRMING_NODES`] / size. The draw is a hash of the endpoint and this node's id, so
    /// that no node needs to know the others.
    pub(super) fn is_confirming_node(&self, endpoint: Endpoint) -> bool {
        let id = self
            .this_node
            .as_str()
            .bytes()
            .fold(0, |bits, byte| (bits << 8) | u64::from(byte));
        let drawn = share(hash(&[u64::from(endpoint.tag().0), id]));
        drawn * f64::from(self.size()) < f64::from(CONFIRMING_NODES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Moment {
        Moment::START + Duration::from_secs(seconds)
    }

    #[test]
    fn the_size_is_the_maximum_of_the_last_15_minutes() {
        let mut cluster = Cluster::new(NodeId::of("node-0"));
        cluster.set_live(at(1), 40);
        cluster.set_live(at(10), 3);
        assert_eq!(cluster.size(), 40);
        cluster.set_live(at(900), 3);
        assert_eq!(cluster.size(), 40, "the window has not ended yet");
        cluster.set_live(at(911), 3);
        assert_eq!(cluster.size(), 3);
    }

    #[test]
    fn an_isolated_node_keeps_the_last_size() {
        for live in [0, 1] {
            let mut cluster = Cluster::new(NodeId::of("node-0"));
            cluster.add_size(at(0), 50);
            for minute in 0..60 {
                cluster.set_live(at(60 * minute), live);
            }
            assert_eq!(cluster.size(), 50);
        }
    }

    /// The number of confirming nodes in a cluster of this size, for each of a hundred endpoints.
    fn confirming_nodes(nodes: u32) -> Vec<usize> {
        let clusters: Vec<Cluster> = (0..nodes)
            .map(|n| {
                let mut cluster = Cluster::new(NodeId::of(&format!("node-{n}")));
                cluster.set_live(at(0), nodes);
                cluster
            })
            .collect();
        let endpoint = |n: u8| Endpoint::from(std::net::SocketAddr::from(([10, 0, 0, n], 6443)));
        (0..100)
            .map(|n| {
                clusters
                    .iter()
                    .filter(|cluster| cluster.is_confirming_node(endpoint(n)))
                    .count()
            })
            .collect()
    }

    #[test]
    fn about_five_nodes_confirm_a_failure_at_any_size() {
        for nodes in [30, 1_000] {
            let mean = confirming_nodes(nodes).iter().sum::<usize>() as f64 / 100.0;
            assert!(
                (4.0..6.0).contains(&mean),
                "{mean} of {nodes} nodes on average"
            );
        }
    }

    #[test]
    fn in_a_cluster_of_up_to_five_all_nodes_confirm_a_failure() {
        for nodes in 1..=5 {
            assert!(
                confirming_nodes(nodes)
                    .iter()
                    .all(|confirming| *confirming == nodes as usize),
                "{nodes} nodes"
            );
        }
    }
}
