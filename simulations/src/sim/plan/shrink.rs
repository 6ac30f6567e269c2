//! Makes smaller versions of a plan, for `shrink`.

use std::collections::BTreeSet;
use std::ops::Range;

use serde_json::Value;

use super::{Plan, Step};

impl Plan {
    /// The same plan with explicit node names, so that they do not change when a node is removed.
    pub(crate) fn with_names(mut self) -> Plan {
        let names = self.names();
        for (node, name) in self.cluster.nodes.iter_mut().zip(names) {
            node.name = name;
        }
        self
    }

    pub(crate) fn without_steps(&self, which: Range<usize>) -> Plan {
        let mut plan = self.clone();
        plan.steps
            .drain(which.start.min(self.steps.len())..which.end.min(self.steps.len()));
        plan
    }

    /// Removes these nodes, and the steps that concern only them.
    pub(crate) fn without_nodes(&self, which: Range<usize>) -> Plan {
        let mut plan = self.clone();
        let all = plan.cluster.nodes.len();
        let gone = plan
            .cluster
            .nodes
            .drain(which.start.min(all)..which.end.min(all));
        let gone: BTreeSet<String> = gone.map(|node| node.name).collect();
        plan.steps = self
            .steps
            .iter()
            .filter_map(|step| without_names(step, &gone))
            .collect();
        plan
    }

    /// Number of names that can be removed, because they are in lists with others.
    pub(crate) fn spare_names(&self) -> usize {
        self.steps.iter().map(|step| spare(step).len()).sum()
    }

    /// Removes a range of the names that [`Plan::spare_names`] counts.
    pub(crate) fn without_spare_names(&self, which: &Range<usize>) -> Plan {
        let mut plan = self.clone();
        let mut first = 0;
        for step in &mut plan.steps {
            let names = spare(step);
            let here: BTreeSet<String> = names
                .iter()
                .enumerate()
                .filter(|(place, _)| which.contains(&(first + place)))
                .map(|(_, name)| name.clone())
                .collect();
            first += names.len();
            if let Some(less) = without_names(step, &here) {
                *step = less;
            }
        }
        plan
    }

    /// Versions that are each simpler in one respect.
    pub(crate) fn simpler(&self) -> Vec<Plan> {
        type Change = fn(&mut Plan);
        let changes: [Change; 12] = [
            |plan| plan.cluster.zones = vec![vec![2]; 1],
            |plan| plan.cluster.steady = 0,
            |plan| plan.cluster.pausing = 0,
            |plan| plan.cluster.stalling = 0,
            |plan| plan.cluster.kubelets = false,
            |plan| plan.cluster.exchanges = false,
            |plan| plan.cluster.fresh_every = 0,
            |plan| plan.cluster.balancer = None,
            |plan| plan.cluster.jitter = 0.0,
            |plan| plan.cluster.stagger = 0,
            |plan| plan.cluster.config.clear(),
            |plan| {
                plan.lasts = (plan.lasts / 4 * 3)
                    .max(plan.steps.iter().map(|step| step.at).max().unwrap_or(0));
            },
        ];
        let before = super::file::to_yaml(self).unwrap_or_default();
        let simpler = changes.iter().map(|change| {
            let mut plan = self.clone();
            change(&mut plan);
            if plan.cluster.zones.len() == 1 {
                plan.cluster.nodes.iter_mut().for_each(|node| node.zone = 0);
                plan.cluster.balancer = plan.cluster.balancer.map(|_| 0);
            }
            plan
        });
        simpler
            .filter(|plan| super::file::to_yaml(plan).is_ok_and(|after| after != before))
            .collect()
    }
}

/// The names in a step's lists of more than one.
fn spare(step: &Step) -> Vec<String> {
    let to_yaml = serde_json::to_value(&step.what).unwrap_or_default();
    let fields = to_yaml
        .as_object()
        .into_iter()
        .flat_map(|kind| kind.values())
        .filter_map(Value::as_object);
    let lists = fields
        .flatten()
        .filter_map(|(_, list)| list.as_array())
        .filter(|list| list.len() > 1);
    lists
        .flatten()
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect()
}

/// The step without these names; [`None`] if it then concerns no node.
fn without_names(step: &Step, gone: &BTreeSet<String>) -> Option<Step> {
    if step.what.named().iter().all(|name| !gone.contains(name))
        && !gone.iter().any(|name| is_node(step, name))
    {
        return Some(step.clone());
    }
    let mut to_yaml = serde_json::to_value(step).ok()?;
    let fields = to_yaml
        .as_object_mut()?
        .values_mut()
        .filter_map(Value::as_object_mut);
    for (_, field) in fields.flatten() {
        if let Value::Array(names) = field {
            names.retain(|name| name.as_str().is_none_or(|name| !gone.contains(name)));
            if names.is_empty() {
                return None;
            }
        } else if field.as_str().is_some_and(|name| gone.contains(name)) {
            return None;
        }
    }
    serde_json::from_value(to_yaml).ok()
}

/// Whether `name` is the step's attacker, which `Fault::named` leaves out.
fn is_node(step: &Step, name: &str) -> bool {
    matches!(&step.what, super::Fault::Hostile { node, .. } if node == name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::model::state::Mode;
    use crate::sim::plan::{Cluster, Fault, Node, named};

    fn plan() -> Plan {
        let node = |name: &str| Node {
            name: name.to_owned(),
            control_plane: true,
            ..Node::default()
        };
        let nodes = ["a", "b", "c"].map(node).to_vec();
        let partition = Fault::Partition {
            from: named("a"),
            to: vec!["b".to_owned(), "c".to_owned()].into(),
            both: true,
            class: None,
        };
        Plan::new(
            Cluster {
                nodes,
                ..Cluster::default()
            },
            60_000,
        )
        .step(
            1_000,
            Fault::Apiserver {
                of: named("a"),
                mode: Mode::Hung,
            },
        )
        .fault(2_000, 500, partition)
    }

    #[test]
    fn a_removed_node_takes_its_steps_with_it() {
        let without_a = plan().without_nodes(0..1);
        assert_eq!(without_a.names(), ["b", "c"]);
        assert!(without_a.steps.is_empty());
        let without_c = plan().without_nodes(2..3);
        assert_eq!(without_c.steps.len(), 2);
        assert_eq!(without_c.steps[1].what.named()[..], ["a", "b"]);
        assert_eq!(without_c.steps[1].lasts, Some(500));
    }

    #[test]
    fn the_last_name_of_a_list_is_not_removed() {
        assert_eq!(plan().spare_names(), 2);
        assert_eq!(
            plan().without_spare_names(&(0..1)).steps[1].what.named()[..],
            ["a", "c"]
        );
    }

    #[test]
    fn simpler_plans_are_valid() {
        for simpler in plan().simpler() {
            assert_eq!(simpler.problem(), None);
        }
    }
}
