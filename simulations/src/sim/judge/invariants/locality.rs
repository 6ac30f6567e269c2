//! 7, locality: after a quiet period a node uses near endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use prismesh::internal::engine::band;

use super::InvariantTally;
use super::conditions::{direct, probe_interval, round_trips, run_at};
use crate::sim::model::state::{MachineId, Ms, State};
use crate::sim::play::run::RunResult;

/// Time to settle in ms, in addition to five probe intervals.
const SETTLED: Ms = 30_000;

pub(crate) fn judge(result: &RunResult) -> InvariantTally {
    let mut tally = InvariantTally::new(7, "locality");
    let bands = bands(result);
    for client in result.proxied() {
        let (Some(first), Some(upstream)) = (client.first_byte, result.upstream(client)) else {
            continue;
        };
        let n = client.node;
        let Some(run) = run_at(result, n, client.opened) else {
            continue;
        };
        let settled = result.history.quiet_since(first).is_some_and(|since| {
            let from = result.log.runs.get(&run).map_or(since, |seen| seen.from);
            client.opened >= since.max(from) + SETTLED + 5 * probe_interval(result, run, first)
        });
        if !settled || !direct(result.history.at(client.opened), n, upstream.to) {
            continue;
        }
        let seen = bands[n].partition_point(|(at, _)| *at <= client.opened);
        let Some((_, band)) = seen.checked_sub(1).map(|last| &bands[n][last]) else {
            continue;
        };
        if band.far.is_empty() {
            continue;
        }
        tally.check();
        if let Some(here) = band.far.get(&upstream.to) {
            tally.violation(client.opened, || {
                format!(
                    "{} used {}, {here} ms away, although the nearest is {} ms away",
                    result.names[n],
                    result.name_of(upstream.to),
                    band.lowest
                )
            });
        }
    }
    tally
}

/// A node's latency band while a state of the world lasts.
#[derive(Default)]
struct Near {
    lowest: u32,
    near: BTreeSet<SocketAddr>,
    /// Usable endpoints outside the band, with their round trips.
    far: BTreeMap<SocketAddr, u32>,
}

/// The latency bands of each node over time, computed from the world.
fn bands(result: &RunResult) -> Vec<Vec<(Ms, Near)>> {
    let advertised = result.history.advertised();
    let of = |n: MachineId| {
        let mut bands: Vec<(Ms, Near)> = Vec::new();
        for at in result.history.changes() {
            let before = bands.last().map(|(_, band)| &band.near);
            bands.push((at, near(result.history.at(at), n, &advertised, before)));
        }
        bands
    };
    (0..result.names.len()).map(of).collect()
}

fn near(
    state: &State,
    n: MachineId,
    advertised: &BTreeSet<SocketAddr>,
    before: Option<&BTreeSet<SocketAddr>>,
) -> Near {
    let trips = round_trips(state, n, advertised);
    let Some(lowest) = trips.values().min().copied() else {
        return Near::default();
    };
    let band = band(Duration::from_millis(lowest.into()));
    let is_near = |e: &SocketAddr, trip: u32| {
        // The band has hysteresis: an endpoint in it may be farther away than an endpoint that
        // enters.
        let bound = if before.is_some_and(|before| before.contains(e)) {
            band.leave
        } else {
            band.enter
        };
        Duration::from_millis(trip.into()) <= bound + rounding(state)
    };
    let near = trips
        .iter()
        .filter(|(e, trip)| is_near(e, **trip))
        .map(|(e, _)| *e)
        .collect();
    let far = trips
        .into_iter()
        .filter(|(e, trip)| !is_near(e, *trip))
        .collect();
    Near { lowest, near, far }
}

/// Packet delays are whole milliseconds, so a round trip with jitter may differ by one from its
/// mean.
fn rounding(state: &State) -> Duration {
    if state.zones.jitter > 0.0 {
        Duration::from_millis(1)
    } else {
        Duration::ZERO
    }
}
