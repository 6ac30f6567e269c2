//! 8, stability: noise does not change the routing, and a real change does.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use prismesh::internal::engine::event::HealthState;
use prismesh::internal::engine::{Source, band};

use super::InvariantTally;
use super::conditions::probe_interval;
use crate::sim::model::log::AgentRun;
use crate::sim::model::state::{MachineId, Ms, RunId, State};
use crate::sim::model::world::host::DNS_TURN;
use crate::sim::plan::Fault;
use crate::sim::play::run::RunResult;

/// Jitter may change a routing at most once in this time.
const WINDOW: Ms = 600_000;
/// Allowed health changes of an endpoint behind a path MTU hole: suspect, down, back, and suspect
/// again.
const CHANGES_IN_A_HOLE: usize = 4;
/// Changes before this time do not count, because nodes still find each other and measure round
/// trips.
const STARTUP: Ms = 120_000;
/// Minimum duration of a run in which noise is checked.
const MIN_DURATION: Ms = 3_600_000;
/// Minimum round trip, in ms, and minimum jitter at which noise is checked.
const MIN_ROUND_TRIP: u32 = 10;
const MIN_JITTER: f64 = 0.2;

pub(crate) fn judge(result: &RunResult) -> [InvariantTally; 4] {
    let (mut noise, mut step) = (
        InvariantTally::new(8, "stable under jitter"),
        InvariantTally::new(8, "follows a latency step"),
    );
    let mut turns = InvariantTally::new(8, "stable under rotating DNS");
    let far = result
        .plan
        .cluster
        .zones
        .iter()
        .flatten()
        .all(|rtt| *rtt >= MIN_ROUND_TRIP)
        && result.plan.cluster.jitter >= MIN_JITTER;
    if far && result.plan.steps.is_empty() && result.ended >= MIN_DURATION {
        for (run, seen) in &result.log.runs {
            check_noise(result, *run, seen.machine, &mut noise);
        }
    }
    for fault in &result.plan.steps {
        if let Fault::Latency { ms, .. } = fault.what {
            for run in result.log.runs.keys() {
                check_latency_step(result, *run, fault.at, ms, &mut step);
            }
        }
    }
    for fault in &result.plan.steps {
        if let (Fault::RotatingName { .. }, Some(lasts)) = (&fault.what, fault.lasts) {
            check_rotating_name(
                result,
                (fault.at, (fault.at + lasts).min(result.ended)),
                &mut turns,
            );
        }
    }
    let mut hole = InvariantTally::new(8, "avoids an MTU black hole");
    for fault in &result.plan.steps {
        if let (Fault::SegmentHole { from, to, .. }, Some(lasts)) = (&fault.what, fault.lasts) {
            let span = (fault.at, (fault.at + lasts).min(result.ended));
            check_mtu_black_hole(
                result,
                (&result.machines(from), &result.machines(to)),
                span,
                &mut hole,
            );
        }
    }
    [noise, step, turns, hole]
}

/// An endpoint that ClientHellos do not reach becomes suspect and is tried again now and then. It
/// must not flap.
fn check_mtu_black_hole(
    result: &RunResult,
    (from, to): (&BTreeSet<MachineId>, &BTreeSet<MachineId>),
    span: (Ms, Ms),
    tally: &mut InvariantTally,
) {
    let endpoints = result.endpoints(to, span.0);
    for (n, e) in from
        .iter()
        .flat_map(|n| endpoints.iter().map(move |e| (*n, *e)))
    {
        let changes = result
            .log
            .health_changes
            .iter()
            .filter(|change| change.machine == n && change.endpoint.addr() == e);
        let changes: Vec<Ms> = changes
            .map(|change| change.at)
            .filter(|at| (span.0..span.1).contains(at))
            .collect();
        tally.check();
        if let Some(at) = changes.get(CHANGES_IN_A_HOLE) {
            tally.violation(*at, || {
                let (name, endpoint) = (&result.names[n], result.name_of(e));
                format!(
                    "the health state of {endpoint} at {name} changed {} times, although no ClientHello reached it",
                    changes.len()
                )
            });
        }
    }
}

type Band = BTreeSet<SocketAddr>;

/// The latency band after each routing.
fn bands(result: &RunResult, run: RunId) -> Vec<(Ms, Band)> {
    let routes = result.log.routings.get(&run).map_or(&[][..], Vec::as_slice);
    let near = |routing: &prismesh::internal::engine::Routing| {
        // On a control plane its own apiserver is a group by itself, before the band.
        let others = routing
            .upstreams
            .iter()
            .filter(|it| it.state == HealthState::Ready && !it.sources.contains(&Source::Local));
        let first = others.clone().next().map(|it| it.group);
        others
            .filter(|it| Some(it.group) == first)
            .map(|it| it.endpoint.addr())
            .collect::<Band>()
    };
    let mut bands: Vec<(Ms, Band)> = Vec::new();
    for (at, routing) in routes {
        let band = near(routing);
        if bands.last().is_none_or(|(_, before)| *before != band) {
            bands.push((*at, band));
        }
    }
    bands
}

fn check_noise(result: &RunResult, run: RunId, machine: MachineId, tally: &mut InvariantTally) {
    let bands = bands(result, run);
    let health_changes_at = result
        .log
        .health_changes
        .iter()
        .filter(|change| change.machine == machine)
        .map(|change| change.at);
    let mut changes: Vec<Ms> = bands
        .iter()
        .map(|(at, _)| *at)
        .chain(health_changes_at)
        .filter(|at| *at >= STARTUP)
        .collect();
    changes.sort_unstable();
    // A health change and the change of the band that it causes are one change.
    changes.dedup();
    tally.check();
    for pair in changes.windows(2).filter(|pair| pair[1] - pair[0] < WINDOW) {
        tally.violation(pair[1], || {
            format!(
                "the routing of {} changed, and had already changed at {} ms",
                result.names[machine], pair[0]
            )
        });
    }
}

/// Once DNS has given each answer, no routing may lose an endpoint that an earlier one had.
fn check_rotating_name(result: &RunResult, (at, to): (Ms, Ms), tally: &mut InvariantTally) {
    let from = at + (result.plan.cluster.control_planes() as Ms + 1) * DNS_TURN;
    if from >= to || !result.history.throughout(at, to, |state| state.faults <= 1) {
        return;
    }
    for (run, seen) in result
        .log
        .runs
        .iter()
        .filter(|(_, seen)| seen.from <= at && seen.to.is_none_or(|end| end > to))
    {
        let mut had = BTreeSet::new();
        tally.check();
        for (when, routing) in result
            .log
            .routings
            .get(run)
            .into_iter()
            .flatten()
            .filter(|(when, _)| *when <= to)
        {
            let has: Band = routing
                .upstreams
                .iter()
                .map(|upstream| upstream.endpoint.addr())
                .collect();
            let lost: Vec<_> = had.difference(&has).collect();
            if !lost.is_empty() && *when >= from {
                tally.violation(*when, || {
                    format!("{} no longer has {lost:?}", result.names[seen.machine])
                });
            }
            had = has;
        }
    }
}

/// An endpoint whose round trip has become clearly longer than that of another endpoint must leave
/// the latency band.
fn check_latency_step(result: &RunResult, run: RunId, at: Ms, ms: u32, tally: &mut InvariantTally) {
    let by = at + 5 * probe_interval(result, run, at);
    let there =
        |seen: &&AgentRun| seen.from + STARTUP / 4 <= at && seen.to.is_none_or(|to| to > by);
    let Some(seen) = result.log.runs.get(&run).filter(there) else {
        return;
    };
    if by > result.ended || !result.history.throughout(at, by, |state| state.faults <= 1) {
        return;
    }
    let bands = bands(result, run);
    let band_at = |at: Ms| {
        bands[..bands.partition_point(|(from, _)| *from <= at)]
            .last()
            .map(|(_, band)| band.clone())
            .unwrap_or_default()
    };
    let before = band_at(at.saturating_sub(1));
    let after = band_at(by);
    let (then, now) = (
        result.history.at(at.saturating_sub(1)),
        result.history.at(at),
    );
    let trip = |state: &State, e: &SocketAddr| {
        state
            .servers
            .get(e)
            .map(|server| state.round_trip(seen.machine, server.machine))
    };
    for e in &before {
        let (Some(was), Some(is)) = (trip(then, e), trip(now, e)) else {
            continue;
        };
        let nearest = before
            .iter()
            .filter_map(|other| trip(now, other))
            .min()
            .unwrap_or(is);
        let leave = band(Duration::from_millis(nearest.into())).leave;
        let clearly =
            Duration::from_millis(is.into()) > leave.mul_f64(1.0 + result.plan.cluster.jitter);
        if was >= MIN_ROUND_TRIP && is >= was + ms && clearly {
            tally.check();
            if after.contains(e) {
                tally.violation(by, || {
                    format!(
                        "{} still ranks {} as near, {is} ms away since {at} ms",
                        result.names[seen.machine],
                        result.name_of(*e)
                    )
                });
            }
        }
    }
}
