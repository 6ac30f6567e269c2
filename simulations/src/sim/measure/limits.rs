//! Names and limits of the figures of growth.
//!
//! `growth` fails if a figure that depends only on the agent exceeds its limit. Speed also depends on the machine, and is only
//! marked.

use std::cmp::Ordering;

use crate::sim::judge::limits::{gossip, probes};
use crate::sim::results::Point;

#[derive(Debug)]
pub(crate) struct FigureText {
    pub(crate) figure: &'static str,
    pub(crate) words: &'static str,
    pub(crate) unit: &'static str,
}

const fn named(figure: &'static str, words: &'static str, unit: &'static str) -> FigureText {
    FigureText { figure, words, unit }
}

pub(crate) const FIGURES: [FigureText; 18] = [
    named("new_control_plane_known_last_s", "All nodes know a new control plane after", "s"),
    named("draining_known_last_s", "All nodes know of draining after", "s"),
    named("draining_spread_s", "... counted from when its own node knows", "s"),
    named("core_restart_known_last_s", "All nodes know a restarted core member after", "s"),
    named("restarted_workers_answered_last_s", "All restarted workers are answered after", "s"),
    named("dead_off_first_s", "First node stops using a dead apiserver after", "s"),
    named("dead_off_last_s", "Last node stops using a dead apiserver after", "s"),
    named("dead_restored_last_s", "Established connections restored after", "s"),
    named("gossip_kB_per_node_s", "Gossip of a node", "kB/s"),
    named("gossip_worker_B_per_s", "Gossip of a worker", "B/s"),
    named("gossip_busiest_kB_per_s", "Gossip of the busiest node", "kB/s"),
    named("probes_per_apiserver_s", "Probes of an apiserver by others", "per second"),
    named("probes_peak_at_start", "Most probes of an apiserver at start", "in any 1 s"),
    named("probes_peak_after_failure", "Most probes of an apiserver after one failed", "in any 1 s"),
    named("engine_steps_per_node_s", "Engine steps of a node", "per second"),
    named("memory_kB_per_node", "Memory of a node", "kB"),
    named("speed_times", "Speed of the slowest scenario", "virtual seconds per second"),
    named("wall_s", "Real time of the slowest scenario", "s"),
];

/// The names of all figures: those with a description first, in their order, then the others.
pub(crate) fn ordered(points: &[Point]) -> Vec<&str> {
    let mut names: Vec<&str> = points.iter().flat_map(|point| point.figures.keys().map(String::as_str)).collect();
    let place = |name: &str| FIGURES.iter().position(|named| named.figure == name).unwrap_or(FIGURES.len());
    names.sort_unstable_by_key(|name| (place(name), *name));
    names.dedup();
    names
}

pub(crate) fn words(figure: &str) -> Option<&'static FigureText> {
    FIGURES.iter().find(|named| named.figure == figure)
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Limit {
    pub(crate) bound: f64,
    /// The figure has to be at least `bound`; otherwise at most.
    pub(crate) at_least: bool,
}

impl Limit {
    pub(crate) fn is_met(&self, value: f64) -> bool {
        let beyond = if self.at_least { Ordering::Less } else { Ordering::Greater };
        value.partial_cmp(&self.bound).is_some_and(|order| order != beyond)
    }

    /// Whether missing it is a failure.
    pub(crate) fn is_binding(&self) -> bool {
        !self.at_least
    }
}

/// Number of nodes up to which all must know a new control plane within the limit.
const MAX_NODES: usize = 50;
/// The largest cluster that Kubernetes supports.
const MAX_KUBERNETES_NODES: usize = 5_000;
/// Minimum speed as a multiple of real time, up to this many nodes.
const MIN_SPEEDS: [(usize, f64); 3] = [(8, 100.0), (50, 10.0), (200, 0.5)];

pub(crate) fn limit(figure: &str, nodes: usize) -> Option<Limit> {
    let at_most = |bound| Some(Limit { bound, at_least: false });
    match figure {
        "new_control_plane_known_last_s" if nodes <= MAX_NODES => at_most(3.0),
        "draining_known_last_s" => at_most(1.5),
        "gossip_kB_per_node_s" | "gossip_busiest_kB_per_s" => at_most(gossip(5.0, nodes as f64)),
        "core_restart_known_last_s" if nodes <= MAX_KUBERNETES_NODES => at_most(2.0),
        "restarted_workers_answered_last_s" if nodes <= MAX_KUBERNETES_NODES => at_most(3.0),
        "gossip_worker_B_per_s" => at_most(140.0),
        "probes_per_apiserver_s" => at_most(probes(nodes)? as f64),
        "new_control_plane_unknown_nodes" | "draining_unknown_nodes" => at_most(0.0),
        "speed_times" => {
            let (_, bound) = MIN_SPEEDS.into_iter().find(|(max, _)| nodes <= *max)?;
            Some(Limit { bound, at_least: true })
        }
        _ => None,
    }
}

/// The figures that miss their limits.
pub(crate) fn exceeded(point: &Point) -> impl Iterator<Item = (&str, f64, Limit)> {
    let of = |(name, value)| Some((name, value, limit(name, point.nodes)?));
    let all = point.figures.iter().map(|(name, value)| (name.as_str(), *value)).filter_map(of);
    all.filter(|(_, value, limit)| !limit.is_met(*value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_depend_on_the_size_and_speed_is_not_binding() {
        assert!((limit("gossip_kB_per_node_s", 50).unwrap().bound - 22.75).abs() < 1e-9);
        assert_eq!(limit("new_control_plane_known_last_s", 200), None);
        assert_eq!(limit("probes_per_apiserver_s", 500), None);
        let speeds = [5, 8, 50, 200].map(|nodes| limit("speed_times", nodes).unwrap().bound);
        assert_eq!(speeds, [100.0, 100.0, 10.0, 0.5]);
        let slow = limit("speed_times", 50).unwrap();
        assert!(!slow.is_met(9.0) && slow.is_met(10.0) && !slow.is_binding());
        assert!(limit("draining_known_last_s", 5).unwrap().is_binding());
        assert!(!limit("draining_known_last_s", 5).unwrap().is_met(f64::NAN), "NaN meets no limit");
    }

    #[test]
    fn only_figures_beyond_their_limit_are_reported() {
        let figures = [("draining_known_last_s", 1.6), ("probes_per_apiserver_s", 21.9), ("dead_off_last_s", 99.0)];
        let point = Point { nodes: 50, figures: figures.map(|(name, value)| (name.to_owned(), value)).into() };
        let exceeded: Vec<&str> = exceeded(&point).map(|(name, ..)| name).collect();
        assert_eq!(exceeded, ["draining_known_last_s"]);
        assert_eq!(ordered(&[point])[..2], ["draining_known_last_s", "dead_off_last_s"]);
    }
}
