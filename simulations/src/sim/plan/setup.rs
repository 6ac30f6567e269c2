//! Draws the clusters, nodes and times of scenarios from a seed.

use super::{Cluster, Node, NodeNames, named};
use crate::sim::model::draw::Draw;
use crate::sim::model::state::Ms;

/// Range of the number of nodes, unless a scenario needs more.
pub(crate) const MIN_NODES: usize = 6;
pub(crate) const MAX_NODES: usize = 12;

/// The random choices of one scenario. Each choice has a name, which is part of its seed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Setup {
    pub(crate) draw: Draw,
    /// As few nodes as the scenario permits.
    pub(crate) smallest: bool,
}

impl Setup {
    /// A number of `from..=to`; `from` in the smallest cluster.
    pub(crate) fn count(&self, name: &str, from: usize, to: usize) -> usize {
        if self.smallest {
            return from;
        }
        let drawn = self.draw.number(name, from as u64, to as u64);
        usize::try_from(drawn).unwrap_or(from)
    }

    /// A time in `from..=to`, so that over many seeds a fault hits every phase of gossip and
    /// probes.
    pub(crate) fn moment(&self, name: &str, from: Ms, to: Ms) -> Ms {
        self.draw.number(name, from, to)
    }

    /// One of these numbers of control planes; the first in the smallest cluster.
    pub(crate) fn control_planes(&self, counts: &[usize]) -> usize {
        if self.smallest {
            counts[0]
        } else {
            self.draw.choose("control planes", counts)
        }
    }

    /// A cluster with one of these numbers of control planes, and [`MIN_NODES`] to [`MAX_NODES`]
    /// nodes in all.
    pub(crate) fn cluster(&self, planes: &[usize]) -> Cluster {
        let control_planes = self.control_planes(planes);
        let min = control_planes + 3;
        let all = self.count(
            "nodes",
            if self.smallest {
                min
            } else {
                min.max(MIN_NODES)
            },
            MAX_NODES,
        );
        self.cluster_of_size(control_planes, all - control_planes)
    }

    /// Like [`Setup::cluster`], with clients that have long exchanges. Half of these clusters have
    /// a load balancer.
    pub(crate) fn cluster_with_exchanges(&self, planes: &[usize]) -> Cluster {
        let balancer = self.draw.chance("there is a balancer", 0.5).then_some(0);
        let by_name = self.draw.chance("it is known by name", 0.5);
        Cluster {
            exchanges: true,
            balancer,
            by_name,
            ..self.cluster(planes)
        }
    }

    /// A cluster of this size in one to three zones.
    pub(crate) fn cluster_of_size(&self, control_planes: usize, workers: usize) -> Cluster {
        self.cluster_in_zones(control_planes, workers, self.count("zones", 1, 3))
    }

    pub(crate) fn cluster_in_zones(
        &self,
        control_planes: usize,
        workers: usize,
        zones: usize,
    ) -> Cluster {
        let distance = |one: usize, other: usize| {
            let drawn = self.draw.number(
                &format!("from zone {} to {}", one.max(other), one.min(other)),
                1,
                5,
            );
            if one == other {
                2
            } else {
                2 * u32::try_from(drawn).unwrap_or(1)
            }
        };
        let distances = (0..zones)
            .map(|one| (0..zones).map(|other| distance(one, other)).collect())
            .collect();
        let node = |place: usize| Node {
            control_plane: place < control_planes,
            zone: place % zones,
            ..Node::default()
        };
        Cluster {
            zones: distances,
            nodes: (0..control_planes + workers).map(node).collect(),
            stagger: self.draw.number("stagger", 0, 2_000),
            ..Cluster::default()
        }
    }

    /// The names of a share of the workers, at least one.
    pub(crate) fn workers(&self, cluster: &Cluster, name: &str, share: f64) -> NodeNames {
        let all = cluster
            .nodes
            .iter()
            .filter(|node| !node.control_plane && !node.later)
            .count();
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "a few nodes"
        )]
        let count = ((all as f64 * share).round() as usize).max(1);
        self.draw
            .sample(name, count, all)
            .into_iter()
            .map(|place| format!("worker-{}", place + 1))
            .collect()
    }

    /// The name of a control plane or a worker.
    pub(crate) fn any_node(&self, cluster: &Cluster, name: &str) -> String {
        if self.draw.chance(&format!("{name}: a control plane"), 0.5) {
            self.control_plane(cluster, name)
        } else {
            self.worker(cluster, name)
        }
    }

    pub(crate) fn control_plane(&self, cluster: &Cluster, name: &str) -> String {
        format!(
            "cp-{}",
            self.draw
                .number(name, 1, cluster.control_planes().max(1) as u64)
        )
    }

    pub(crate) fn one_or_all_control_planes(&self, cluster: &Cluster) -> NodeNames {
        if self.draw.chance("all", 0.5) {
            named("cp-*")
        } else {
            named(self.control_plane(cluster, "who"))
        }
    }

    pub(crate) fn worker(&self, cluster: &Cluster, name: &str) -> String {
        let count = cluster.nodes.len() - cluster.control_planes();
        format!("worker-{}", self.draw.number(name, 1, count.max(1) as u64))
    }
}
