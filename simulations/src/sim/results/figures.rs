//! The figures that every run has. A name ends in the figure's unit.

use lab::stats::quantile;

use super::convergence;
use crate::sim::model::log::ClientConn;
use crate::sim::model::state::Ms;
use crate::sim::play::run::RunResult;

/// Until this time agents start, and clients wait for them.
const STARTUP: Ms = 10_000;

pub(super) fn of(result: &RunResult) -> impl Iterator<Item = (&'static str, f64)> {
    let mut waits: Vec<Ms> = result.proxied().filter_map(ClientConn::wait).collect();
    waits.sort_unstable();
    let after_startup = result.proxied().filter(|client| client.opened >= STARTUP);
    let times = [
        ("first_byte_p50_ms", quantile(&waits, 0.5)),
        ("first_byte_p99_ms", quantile(&waits, 0.99)),
        ("first_byte_slowest_ms", waits.last().copied()),
        (
            "first_byte_slowest_after_10_s_ms",
            after_startup.filter_map(ClientConn::wait).max(),
        ),
        (
            "apiserver_known_to_last_ms",
            convergence::slowest(result, true),
        ),
        (
            "apiserver_left_by_last_ms",
            convergence::slowest(result, false),
        ),
    ];
    let seconds = (result.ended as f64 / 1e3).max(1.0);
    let gossip_bytes: u64 = result.log.gossip.values().flatten().sum();
    let always = [
        (
            "connections",
            result
                .proxied()
                .filter(|client| client.hello.is_some())
                .count() as f64,
        ),
        (
            "connections_failed",
            result.proxied().filter(|client| client.failed()).count() as f64,
        ),
        (
            "gossip_kB_per_node_s",
            gossip_bytes as f64 / 1e3 / seconds / result.names.len() as f64,
        ),
        ("engine_steps_per_s", result.steps as f64 / seconds),
    ];
    let lease = result
        .plan
        .cluster
        .kubelets
        .then(|| ("lease_age_oldest_s", oldest_lease(result) as f64 / 1e3));
    times
        .into_iter()
        .filter_map(|(name, ms)| Some((name, ms? as f64)))
        .chain(always)
        .chain(lease)
}

/// The value of `Outcome::wait_quantiles`.
pub(super) fn wait_quantiles(result: &RunResult) -> [Option<Ms>; 2] {
    let mut waits: Vec<Ms> = result
        .proxied()
        .filter_map(|client| client.wait().or(client.failed().then_some(Ms::MAX)))
        .collect();
    waits.sort_unstable();
    [0.5, 0.99].map(|share| quantile(&waits, share))
}

/// The longest time since a running machine started or renewed its lease, sampled once a second.
fn oldest_lease(result: &RunResult) -> Ms {
    let mut oldest = 0;
    for machine in result.all_nodes() {
        let started = result.history.came_up(machine).unwrap_or(0);
        let renewals = result
            .log
            .leases
            .get(&machine)
            .map_or(&[][..], Vec::as_slice);
        for now in (0..=result.ended)
            .step_by(1_000)
            .filter(|now| result.history.at(*now).machines[machine].up)
        {
            let renewed = renewals[..renewals.partition_point(|at| *at <= now)]
                .last()
                .unwrap_or(&started);
            oldest = oldest.max(now.saturating_sub(*renewed));
        }
    }
    oldest
}
