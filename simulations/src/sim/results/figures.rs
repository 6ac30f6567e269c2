//! Figures of a run, by name. The end of the name is the unit.

use std::collections::BTreeMap;

use super::convergence::{self, ServerChange};
use super::timelines::lease_ages;
use crate::sim::judge::queries::quantile;
use crate::sim::model::log::ClientConn;
use crate::sim::model::state::Ms;
use crate::sim::play::run::RunResult;

/// Until then agents start and clients wait for them, in ms. One figure leaves this time out.
const BEGUN: Ms = 10_000;

pub(crate) fn of(result: &RunResult) -> BTreeMap<String, f64> {
    let mut figures = BTreeMap::new();
    let mut note = |name: &str, figure: f64| {
        figures.insert(name.to_owned(), figure);
    };
    note("connections", new_connections(result).count() as f64);
    note("connections_failed", new_connections(result).filter(|client| client.failed()).count() as f64);
    let mut waits: Vec<Ms> = new_connections(result).filter_map(wait).collect();
    waits.sort_unstable();
    for (name, share) in [("first_byte_p50_ms", 0.5), ("first_byte_p99_ms", 0.99), ("first_byte_slowest_ms", 1.0)] {
        if let Some(wait) = quantile(&waits, share) {
            note(name, wait as f64);
        }
    }
    let later = new_connections(result).filter(|client| client.opened >= BEGUN).filter_map(wait).max();
    if let Some(slowest) = later {
        note("first_byte_slowest_after_10_s_ms", slowest as f64);
    }
    let seconds = (result.ended as f64 / 1e3).max(1.0);
    let bytes: u64 = result.log.gossip.values().flatten().sum();
    note("gossip_kB_per_node_s", bytes as f64 / 1e3 / seconds / result.names.len().max(1) as f64);
    note("engine_steps_per_s", result.steps as f64 / seconds);
    if result.plan.cluster.kubelets {
        note("lease_age_oldest_s", lease_ages(result).flatten().max().unwrap_or(0) as f64 / 1e3);
    }
    let convergence = convergence::of(result);
    for (name, what) in [("apiserver_known_to_last_ms", ServerChange::Came), ("apiserver_left_by_last_ms", ServerChange::Went)] {
        let slowest = convergence
            .iter()
            .filter(|convergence| convergence.what == what)
            .filter_map(|convergence| convergence.after_ms.last())
            .max();
        if let Some(slowest) = slowest {
            note(name, *slowest as f64);
        }
    }
    figures
}

pub(crate) fn failed_by_zone(result: &RunResult) -> BTreeMap<usize, BTreeMap<String, u32>> {
    let mut zones: BTreeMap<usize, BTreeMap<String, u32>> = BTreeMap::new();
    for client in new_connections(result).filter(|client| client.failed()) {
        let zone = zones.entry(result.plan.cluster.nodes[client.node].zone).or_default();
        *zone.entry(result.names[client.node].clone()).or_default() += 1;
    }
    zones
}

/// Clients that sent a ClientHello to the agent.
fn new_connections(result: &RunResult) -> impl Iterator<Item = &ClientConn> {
    result.log.clients.iter().filter(|client| client.hello.is_some() && client.kind.is_proxied())
}

fn wait(client: &ClientConn) -> Option<Ms> {
    Some(client.first_byte? - client.hello?)
}

/// Number of connections by time to the first byte.
pub(crate) fn waits(result: &RunResult) -> BTreeMap<Ms, u64> {
    let mut waits = BTreeMap::new();
    for wait in new_connections(result).filter_map(wait) {
        *waits.entry(two_digits(wait)).or_default() += 1;
    }
    waits
}

/// Rounded up to two digits.
fn two_digits(ms: Ms) -> Ms {
    let mut grain = 1;
    while ms / grain >= 100 {
        grain *= 10;
    }
    ms.div_ceil(grain) * grain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_are_rounded_up_to_two_digits() {
        for (wait, rounded) in [(0, 0), (7, 7), (99, 99), (100, 100), (101, 110), (1_001, 1_100), (9_999, 10_000)] {
            assert_eq!(two_digits(wait), rounded);
        }
    }

    #[test]
    fn a_quantile_is_the_smallest_value_with_its_share_below() {
        let sorted = [1, 2, 3, 4];
        assert_eq!([0.0, 0.25, 0.5, 0.99, 1.0].map(|share| quantile(&sorted, share)), [1, 1, 2, 4, 4].map(Some));
        assert_eq!(quantile::<u64>(&[], 0.5), None);
    }
}
