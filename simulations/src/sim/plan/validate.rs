//! Checks that a plan can run.

use std::collections::BTreeSet;

use super::{Cluster, Fault, NodeNames, Plan, Step, matches_name};
use crate::sim::model::state::Ms;
use crate::span::Span;

/// The part of a plan that an error refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    Cluster(&'static str),
    Node(usize),
    Step(usize),
}

impl Cluster {
    fn problem(&self) -> Option<(Place, String)> {
        let of =
            |key: &'static str, what: &str| Some((Place::Cluster(key), format!("{key}: {what}")));
        if let Some(what) = self.zones_problem() {
            return of("zones", &what);
        }
        if !(0.0..1.0).contains(&self.jitter) {
            return of("jitter", "has to be at least 0 and less than 1");
        }
        if self.balancer.is_some_and(|zone| zone >= self.zones.len()) {
            return of(
                "balancer",
                "there is no such zone; zones are counted from 0",
            );
        }
        if self.nodes.is_empty() {
            return of("nodes", "a cluster needs nodes");
        }
        self.node_problem()
    }

    fn zones_problem(&self) -> Option<String> {
        let zones = self.zones.len();
        if zones == 0 || self.zones.iter().any(|row| row.len() != zones) {
            return Some(
                "needs a row for each zone, with its round trip to each zone in ms".to_owned(),
            );
        }
        let pairs = (0..zones).flat_map(|one| (0..zones).map(move |other| (one, other)));
        pairs.into_iter().find_map(|(one, other)| {
            let (forth, back) = (self.zones[one][other], self.zones[other][one]);
            let between = format!("from zone {one} to zone {other}");
            if forth != back {
                return Some(format!("the round trip {between} is {forth} ms, but {back} ms in the other direction"));
            }
            let is_even = forth >= 2 && forth.is_multiple_of(2);
            (!is_even).then(|| {
                format!("the round trip {between} is {forth} ms, but has to be even, because each direction takes whole ms")
            })
        })
    }

    fn node_problem(&self) -> Option<(Place, String)> {
        let zones = self.zones.len();
        let mut seen = BTreeSet::new();
        let names = self.names();
        for (place, (node, name)) in self.nodes.iter().zip(names).enumerate() {
            if node.zone >= zones {
                return Some((
                    Place::Node(place),
                    format!(
                        "{name} is in zone {}, but the cluster has zones 0 to {}",
                        node.zone,
                        zones - 1
                    ),
                ));
            }
            if name == "balancer" || name.contains('*') {
                return Some((Place::Node(place), format!("no node can be named {name:?}")));
            }
            if let Some(name) = seen.replace(name) {
                return Some((Place::Node(place), format!("two nodes are named {name:?}")));
            }
        }
        None
    }
}

impl Fault {
    /// The nodes that the fault names, except for an attacker's node.
    pub(crate) fn named(&self) -> NodeNames {
        if let Fault::StateRestored { of, .. } = self {
            return of.clone();
        }
        // All other faults name nodes only in these fields. `from` of `StateRestored` is a time.
        let value = serde_json::to_value(self).unwrap_or_default();
        let fields = value
            .as_object()
            .into_iter()
            .flat_map(|kind| kind.values())
            .filter_map(|fields| fields.as_object());
        let naming = fields
            .flatten()
            .filter(|(key, _)| matches!(key.as_str(), "of" | "from" | "to"));
        let names = naming.flat_map(|(_, names)| {
            names
                .as_array()
                .map_or(std::slice::from_ref(names), Vec::as_slice)
        });
        names
            .filter_map(|name| name.as_str())
            .map(str::to_owned)
            .collect()
    }
}

impl Plan {
    /// The first error and its place. Errors that only an agent can find are not found here.
    pub(crate) fn problem(&self) -> Option<(Place, String)> {
        if let Some(problem) = self.cluster.problem() {
            return Some(problem);
        }
        if !self.knows_an_endpoint() {
            let what = "nodes: agents would know no endpoint, because there is no control plane, no load balancer and no `config` with one";
            return Some((Place::Cluster("nodes"), what.to_owned()));
        }
        let names = self.names();
        let problem = |(place, step)| Some((Place::Step(place), self.step_problem(step, &names)?));
        self.steps
            .iter()
            .enumerate()
            .find_map(problem)
            .or_else(|| self.join_problem(&names))
    }

    /// Whether there is any endpoint that agents could use.
    fn knows_an_endpoint(&self) -> bool {
        let cluster = &self.cluster;
        let given = self.steps.iter().filter_map(|step| match &step.what {
            Fault::Configure { config, .. } => Some(config),
            _ => None,
        });
        let mut value = given
            .chain(cluster.nodes.iter().map(|node| &node.config))
            .chain([&cluster.config]);
        let names_one = |config: &String| {
            config.lines().any(|line| {
                line.starts_with("static-endpoints") || line.starts_with("load-balancers")
            })
        };
        self.cluster.control_planes() > 0 || cluster.balancer.is_some() || value.any(names_one)
    }

    fn step_problem(&self, step: &Step, names: &[String]) -> Option<String> {
        if step.at > self.lasts {
            return Some(format!(
                "the step begins after the end, which is at {}",
                Span(self.lasts)
            ));
        }
        if let Some(unknown) = step
            .what
            .named()
            .iter()
            .find(|name| !self.is_known(name, names))
        {
            return Some(match unknown.strip_suffix('*') {
                Some(prefix) => format!("there is no node whose name begins with {prefix:?}"),
                None => format!("there is no node {unknown:?}"),
            });
        }
        match &step.what {
            Fault::Balancer { .. } | Fault::BalancerChecksPass if self.cluster.balancer.is_none() => {
                Some("there is no load balancer; `balancer: 0` in the cluster adds one in zone 0".to_owned())
            }
            Fault::RotatingName { .. } if self.cluster.balancer.is_none() || !self.cluster.by_name => {
                Some("the load balancer has no DNS name; `balancer: 0` and `by-name: true` in the cluster give it one".to_owned())
            }
            Fault::StateRestored { from, .. } if *from > step.at => {
                Some(format!("the state directory of {} cannot be restored at {}, which is earlier", Span(*from), Span(step.at)))
            }
            Fault::Flap { period, .. } => flap_problem(*period, step.lasts),
            Fault::GracefulStop { serves_on, .. } if step.lasts.is_none_or(|lasts| lasts <= *serves_on) => {
                Some("`lasts` has to be longer than `serves-on`".to_owned())
            }
            Fault::AdminDrain { seconds, .. } if step.lasts.is_none_or(|lasts| lasts > Ms::from(*seconds) * 1_000) => {
                Some("`lasts` has to be given, and not longer than `seconds`".to_owned())
            }
            Fault::Keyring { step, .. } if !["add", "promote", "remove"].contains(&step.as_str()) => {
                Some(format!("a key rotation has no step {step:?}: add, promote, remove"))
            }
            Fault::Loss { share, .. } | Fault::Jitter { share, .. } | Fault::Disorder { share, .. }
                if !(0.0..=1.0).contains(share) =>
            {
                Some(format!("a share is from 0 to 1, not {share}"))
            }
            _ => None,
        }
    }

    fn is_known(&self, name: &str, names: &[String]) -> bool {
        let balancer = name == "balancer" && self.cluster.balancer.is_some();
        balancer || names.iter().any(|known| matches_name(name, known))
    }

    /// The first join of a node that already runs.
    fn join_problem(&self, names: &[String]) -> Option<(Place, String)> {
        let mut running: BTreeSet<&String> = names
            .iter()
            .zip(&self.cluster.nodes)
            .filter(|(_, node)| !node.later)
            .map(|(name, _)| name)
            .collect();
        let mut joins: Vec<(Ms, usize, &NodeNames)> = Vec::new();
        for (place, step) in self.steps.iter().enumerate() {
            if let Fault::Join { of } = &step.what {
                joins.push((step.at, place, of));
            }
        }
        joins.sort_unstable();
        for (_, place, of) in joins {
            let joining: BTreeSet<&String> = names
                .iter()
                .filter(|known| of.iter().any(|name| matches_name(name, known)))
                .collect();
            if let Some(name) = joining.intersection(&running).next() {
                let what = format!(
                    "{name} already runs; only a node with `later: true` can join, and only once"
                );
                return Some((Place::Step(place), what));
            }
            running.extend(joining);
        }
        None
    }
}

fn flap_problem(period: Ms, lasts: Option<Ms>) -> Option<String> {
    match lasts {
        _ if period < 2 => Some("`period` has to be at least 2 ms".to_owned()),
        None => Some("`lasts` is missing, for example `lasts: 30s`".to_owned()),
        Some(_) => None,
    }
}
