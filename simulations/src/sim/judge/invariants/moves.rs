//! Drains and rebalancing: which connections that work must move, and which may.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::InvariantTally;
use super::balance::latency_band;
use super::conditions::MAX_LOSS;
use crate::sim::model::history::usable_now;
use crate::sim::model::log::{ClientConn, UpstreamConn};
use crate::sim::model::state::{MachineId, Mode, Ms, State};
use crate::sim::plan::Fault;
use crate::sim::play::run::RunResult;

/// A client that waits for an answer is left alone for this long, in ms.
const PATIENCE: Ms = 30_000;
/// All nodes know of a drain, of its end, and of a change of an apiserver within this time.
const NOTICED: Ms = 5_000;
/// A node moves a connection within this time after it could, besides [`PATIENCE`] and
/// [`MIN_MOVE_INTERVAL`] for each other connection.
const MOVED: Ms = 5_000;
const MIN_MOVE_INTERVAL: Ms = 50;
/// A drain may end this much later if agents have restarted.
const PROLONGED: Ms = 15_000;
/// Time after the last change until connections are balanced, and none moves any more.
const SETTLED: Ms = 600_000;
/// Allowed range of a share of the mean, given [`MIN_CONNECTIONS`] or more.
const EVEN: std::ops::RangeInclusive<f64> = 0.75..=1.25;
const MIN_CONNECTIONS: usize = 300;

pub(crate) fn judge(result: &RunResult) -> [InvariantTally; 2] {
    let mut drained = InvariantTally::new(19, "drain obeyed");
    let mut rebalanced = InvariantTally::new(20, "rebalanced");
    for (endpoints, span) in drains(result) {
        check_drain(result, &endpoints, span, &mut drained);
    }
    check_rebalanced(result, &mut rebalanced);
    [drained, rebalanced]
}

/// Whether a drain or rebalancing allows an agent to reset a connection that works. Invariants 4
/// and 12 exempt such resets.
pub(super) fn may_move(
    result: &RunResult,
    client: &ClientConn,
    upstream: &UpstreamConn,
    at: Ms,
) -> bool {
    let is_patient = |since: Ms| !client.awaits_answer || at >= since + PATIENCE;
    let recently = || result.history.during(at.saturating_sub(NOTICED), at);
    let for_drain = drains(result).any(|(endpoints, (from, to))| {
        let all_run = |state: &State| state.machines.iter().all(|machine| machine.agent.runs());
        let late = if result.history.throughout(from, to, all_run) {
            NOTICED
        } else {
            PROLONGED
        };
        endpoints.contains(&upstream.to) && (from..to + late).contains(&at) && is_patient(from)
    });
    let is_healthy = |state: &State| {
        state
            .servers
            .get(&upstream.to)
            .is_some_and(|server| server.mode == Mode::Ready)
    };
    let last_change = result
        .history
        .changes()
        .take_while(|change| *change <= at)
        .last();
    let leaves_load_balancer = result.plan.cluster.config.contains("redirect")
        && (result.history.at(at).servers.get(&upstream.to))
            .is_some_and(|server| server.backends.is_some());
    let to_rebalance = (rebalances(result) || leaves_load_balancer)
        && is_patient(client.opened)
        && recently().any(is_healthy)
        && at < last_change.unwrap_or(0).max(client.opened) + SETTLED;
    let drained = drained_throughout(result, at.saturating_sub(NOTICED), at);
    client.kind.is_http2()
        && (for_drain || to_rebalance)
        && recently().any(|state| {
            has_alternative(state, client.node, |e| {
                e != upstream.to && !drained.contains(&e)
            })
        })
}

/// The endpoints of each drain, and when the drain began and ended.
fn drains(result: &RunResult) -> impl Iterator<Item = (BTreeSet<SocketAddr>, (Ms, Ms))> {
    result
        .plan
        .steps
        .iter()
        .filter_map(|step| match &step.what {
            Fault::AdminDrain { of, .. } => Some((
                result.endpoints(&result.machines(of), step.at),
                (step.at, step.at + step.lasts?),
            )),
            _ => None,
        })
}

fn drained_throughout(result: &RunResult, from: Ms, to: Ms) -> BTreeSet<SocketAddr> {
    let lasting = drains(result).filter(|(_, span)| span.0 <= from && to <= span.1);
    lasting.flat_map(|(endpoints, _)| endpoints).collect()
}

fn rebalances(result: &RunResult) -> bool {
    result
        .plan
        .cluster
        .config
        .lines()
        .any(|line| line == "rebalance: true")
}

/// Whether a node can use one of these apiservers directly, and that apiserver is ready.
fn has_alternative(state: &State, n: MachineId, is_other: impl Fn(SocketAddr) -> bool) -> bool {
    state.servers.iter().any(|(e, server)| {
        is_other(*e)
            && server.backends.is_none()
            && server.mode == Mode::Ready
            && usable_now(state, n, *e, MAX_LOSS)
    })
}

/// No HTTP/2 connection stays on a drained apiserver for long while its node hears gossip and has
/// another apiserver.
fn check_drain(
    result: &RunResult,
    endpoints: &BTreeSet<SocketAddr>,
    (from, to): (Ms, Ms),
    tally: &mut InvariantTally,
) {
    let drained: BTreeSet<SocketAddr> = drains(result)
        .filter(|(_, other)| other.0 < to && from < other.1)
        .flat_map(|(endpoints, _)| endpoints)
        .collect();
    let queue =
        MIN_MOVE_INTERVAL * (result.plan.cluster.steady + result.plan.cluster.lasting) as Ms;
    let limit = NOTICED + MOVED + 10 * result.names.len() as Ms + queue + PATIENCE;
    for client in result.proxied().filter(|client| client.kind.is_http2()) {
        let (n, open_until) = (client.node, client.ended.map_or(result.ended, |(at, _)| at));
        let Some(upstream) = result
            .upstream(client)
            .filter(|upstream| endpoints.contains(&upstream.to))
        else {
            continue;
        };
        let since = from.max(upstream.bytes);
        let can_move = |state: &State| {
            (0..result.names.len())
                .any(|m| m != n && !state.machines[m].advertises.is_empty() && state.gossips(m, n))
                && has_alternative(state, n, |e| !drained.contains(&e))
        };
        // The limit begins again with each process that inherits the connection.
        let heirs = result.log.runs.range(upstream.by.1..=upstream.holder);
        let starts = heirs
            .filter(|(_, run)| run.machine == n)
            .map(|(_, run)| run.from.max(since));
        let Some(since) = starts
            .take_while(|start| open_until >= from && start + limit <= to)
            .find(|start| result.history.throughout(*start, start + limit, can_move))
        else {
            continue;
        };
        tally.check();
        if open_until > since + limit {
            tally.violation(since + limit, || {
                format!(
                    "{} still had a connection to {}, which is drained since {from} ms",
                    result.names[n],
                    result.name_of(upstream.to)
                )
            });
        }
    }
}

/// Ten minutes after the last change, the HTTP/2 connections of workers are on near apiservers, in
/// about equal numbers.
fn check_rebalanced(result: &RunResult, tally: &mut InvariantTally) {
    let periods = result.history.quiet_periods(result.ended);
    let settled = periods.filter(|(from, to)| rebalances(result) && from + SETTLED < *to);
    let advertised = result.history.advertised();
    for at in settled.map(|(from, _)| from + SETTLED) {
        let mut counts: BTreeMap<BTreeSet<SocketAddr>, BTreeMap<SocketAddr, usize>> =
            BTreeMap::new();
        let is_open = |client: &&ClientConn| {
            client.kind.is_http2()
                && !result.plan.cluster.nodes[client.node].control_plane
                && client.first_byte.is_some_and(|first| first <= at)
                && client.ended.is_none_or(|(ended, _)| ended > at)
        };
        for client in result.proxied().filter(is_open) {
            let band = latency_band(result.history.at(at), client.node, &advertised);
            let Some(upstream) = result.upstream(client).filter(|_| !band.is_empty()) else {
                continue;
            };
            tally.check();
            if !band.contains(&upstream.to) {
                tally.violation(at, || {
                    format!(
                        "{} still has a connection to {}, although a near apiserver is ready",
                        result.names[client.node],
                        result.name_of(upstream.to)
                    )
                });
            }
            *counts
                .entry(band)
                .or_default()
                .entry(upstream.to)
                .or_default() += 1;
        }
        for (band, counts) in counts {
            let all: usize = counts.values().sum();
            let mean = all as f64 / band.len() as f64;
            for e in band.into_iter().filter(|_| all >= MIN_CONNECTIONS) {
                let count = counts.get(&e).copied().unwrap_or(0);
                if !EVEN.contains(&(count as f64 / mean)) {
                    tally.violation(at, || {
                        format!(
                            "{} has {count} connections, where the mean is {mean:.0}",
                            result.name_of(e)
                        )
                    });
                }
            }
        }
    }
}
