//! 9, balance: equally good endpoints get equal shares of the connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use prismesh::internal::engine::band;

use super::InvariantTally;
use super::conditions::round_trips;
use crate::sim::model::log::{ClientConn, ClientKind};
use crate::sim::model::state::{MachineId, Mode, Ms, State};
use crate::sim::play::run::RunResult;

/// Period over which new connections are counted, in ms.
const WINDOW: Ms = 5_000;
/// Shares are checked only if [`WINDOW`] has this many connections per apiserver.
const MIN_CONNECTIONS: usize = 50;
/// Maximum share of new connections, in fair shares.
const MAX_SHARE: f64 = 2.0;
/// Agents find an apiserver that returns within this time: a probe interval and two successful
/// probes.
const FOUND_WITHIN: Ms = 2_000;
/// Time after the last event until established connections must be balanced.
const SETTLED: Ms = 600_000;
/// Interval at which established connections are counted.
const CHECK_INTERVAL: Ms = 60_000;
/// Allowed range, as a share of the mean.
const EVEN: std::ops::RangeInclusive<f64> = 0.5..=1.5;
/// Minimum number of established connections per apiserver.
const ESTABLISHED: usize = 20;

pub(crate) fn judge(result: &RunResult) -> [InvariantTally; 2] {
    let (mut new, mut old) = (
        InvariantTally::new(9, "balance of new"),
        InvariantTally::new(9, "balance of established"),
    );
    check_new(result, &mut new);
    check_established(result, &mut old);
    [new, old]
}

/// Workers by their latency band, where jitter cannot change it.
type Groups = BTreeMap<BTreeSet<SocketAddr>, Vec<MachineId>>;

fn workers(result: &RunResult) -> Vec<MachineId> {
    let nodes = result.plan.cluster.nodes.iter().enumerate();
    nodes
        .filter(|(_, node)| !node.control_plane)
        .map(|(n, _)| n)
        .collect()
}

fn groups_by_band(
    state: &State,
    workers: &[MachineId],
    advertised: &BTreeSet<SocketAddr>,
) -> Groups {
    let mut groups = Groups::new();
    for n in workers.iter().copied() {
        let band = latency_band(state, n, advertised);
        if band.len() > 1 {
            groups.entry(band).or_default().push(n);
        }
    }
    groups
}

/// The endpoints in the latency band. The result is empty if jitter could move an endpoint into or
/// out of the band.
pub(super) fn latency_band(
    state: &State,
    n: MachineId,
    advertised: &BTreeSet<SocketAddr>,
) -> BTreeSet<SocketAddr> {
    // An apiserver that does not say that it is ready ranks below the others.
    let ready = |e: &SocketAddr| {
        !matches!(
            state.servers[e].mode,
            Mode::NotReady | Mode::DeniesReadyz(_) | Mode::Overloaded
        )
    };
    let trips = round_trips(state, n, advertised)
        .into_iter()
        .filter(|(e, _)| ready(e));
    let trips: Vec<(SocketAddr, f64)> = trips.map(|(e, trip)| (e, f64::from(trip))).collect();
    let lowest = trips
        .iter()
        .map(|(_, trip)| *trip)
        .fold(f64::INFINITY, f64::min);
    if !lowest.is_finite() {
        return BTreeSet::new();
    }
    let noise = 1.0 + state.zones.jitter;
    let band = band(Duration::from_secs_f64(lowest / 1e3));
    let surely_in = |trip: f64| trip * noise <= band.enter.as_secs_f64() * 1e3;
    let surely_out = |trip: f64| trip > band.leave.as_secs_f64() * 1e3 * noise;
    if trips
        .iter()
        .any(|(_, trip)| !surely_in(*trip) && !surely_out(*trip))
    {
        return BTreeSet::new();
    }
    trips
        .into_iter()
        .filter(|(_, trip)| surely_in(*trip))
        .map(|(e, _)| e)
        .collect()
}

fn check_new(result: &RunResult, tally: &mut InvariantTally) {
    let (advertised, workers) = (result.history.advertised(), workers(result));
    let answered = |client: &ClientConn| {
        let upstream = result.upstream(client)?;
        Some((client.first_byte?, client.node, upstream.to)).filter(|_| client.kind.is_proxied())
    };
    let mut opened: Vec<(Ms, MachineId, SocketAddr)> =
        result.log.clients.iter().filter_map(answered).collect();
    opened.sort_unstable();
    // Bands change only with the world.
    let quiet_periods: Vec<(Ms, Groups)> = result
        .history
        .changes()
        .map(|at| {
            (
                at,
                groups_by_band(result.history.at(at), &workers, &advertised),
            )
        })
        .collect();
    for (place, (_, groups)) in quiet_periods.iter().enumerate() {
        if place > 0 && quiet_periods[place - 1].1 == *groups {
            continue;
        }
        let other = quiet_periods[place..]
            .iter()
            .find(|(_, later)| later != groups);
        // An endpoint that returns has to be found before it can have a share.
        let found = if place == 0 { 0 } else { FOUND_WITHIN };
        let until = other.map_or(result.ended, |(at, _)| *at);
        let span = ((quiet_periods[place].0 + found).min(until), until);
        let state = result.history.at(quiet_periods[place].0);
        for (band, workers) in groups {
            let within = opened.partition_point(|(at, ..)| *at < span.0)
                ..opened.partition_point(|(at, ..)| *at < span.1);
            let theirs: Vec<(Ms, SocketAddr)> = opened[within]
                .iter()
                .filter(|(_, n, _)| workers.contains(n))
                .map(|(at, _, e)| (*at, first_address(state, band, *e)))
                .collect();
            let apiservers = band.iter().map(|e| first_address(state, band, *e));
            check_windows(result, &theirs, &apiservers.collect(), span.1, tally);
        }
    }
}

/// An apiserver has one share, however many addresses it has. Its first address in the band stands
/// for all of them.
fn first_address(state: &State, band: &BTreeSet<SocketAddr>, e: SocketAddr) -> SocketAddr {
    if !band.contains(&e) {
        return e;
    }
    let machine = state.servers[&e].machine;
    let mut addresses = band.iter().copied();
    (addresses.find(|other| state.servers[other].machine == machine)).unwrap_or(e)
}

/// Checks the shares in a sliding window that begins at each connection in turn.
fn check_windows(
    result: &RunResult,
    opened: &[(Ms, SocketAddr)],
    band: &BTreeSet<SocketAddr>,
    until: Ms,
    tally: &mut InvariantTally,
) {
    let mut counts: BTreeMap<SocketAddr, usize> = BTreeMap::new();
    let mut end = 0;
    for (begin, (from, e)) in opened
        .iter()
        .enumerate()
        .take_while(|(_, (from, _))| from + WINDOW <= until)
    {
        while let Some((_, e)) = opened.get(end).filter(|(at, _)| *at < from + WINDOW) {
            *counts.entry(*e).or_default() += 1;
            end += 1;
        }
        let all = end - begin;
        if all >= MIN_CONNECTIONS * band.len() {
            tally.check();
            let fair = all as f64 / band.len() as f64;
            for (e, got) in counts
                .iter()
                .filter(|(_, got)| **got as f64 > MAX_SHARE * fair)
            {
                tally.violation(*from, || {
                    format!("{} got {got} new connections in 5 s, where {fair:.0} would be its fair share", result.name_of(*e))
                });
            }
        }
        if let Some(count) = counts.get_mut(e) {
            *count -= 1;
        }
    }
}

fn check_established(result: &RunResult, tally: &mut InvariantTally) {
    let (advertised, workers) = (result.history.advertised(), workers(result));
    let mut at = SETTLED;
    while at < result.ended {
        // The check waits for ten minutes without a change of the world. A fault may still be in
        // force.
        let last = result
            .history
            .changes()
            .take_while(|change| *change <= at)
            .last()
            .unwrap_or(0);
        if at >= last + SETTLED {
            for (band, workers) in groups_by_band(result.history.at(at), &workers, &advertised) {
                check_even(result, at, &band, &workers, tally);
            }
        }
        at += CHECK_INTERVAL;
    }
}

fn check_even(
    result: &RunResult,
    at: Ms,
    band: &BTreeSet<SocketAddr>,
    workers: &[MachineId],
    tally: &mut InvariantTally,
) {
    let mut counts: BTreeMap<SocketAddr, usize> = band.iter().map(|e| (*e, 0)).collect();
    let open = result.log.clients.iter().filter(|client| {
        client.kind == ClientKind::Steady
            && workers.contains(&client.node)
            && client.first_byte.is_some_and(|first| first <= at)
            && client.ended.is_none_or(|(ended, _)| ended > at)
    });
    for upstream in open.filter_map(|client| result.upstream(client)) {
        if let Some(count) = counts.get_mut(&upstream.to) {
            *count += 1;
        }
    }
    let all: usize = counts.values().sum();
    if all < ESTABLISHED * band.len() {
        return;
    }
    tally.check();
    let mean = all as f64 / band.len() as f64;
    for (e, count) in counts {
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
