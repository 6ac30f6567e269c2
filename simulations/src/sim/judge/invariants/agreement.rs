//! 6, agreement: after a quiet period a node uses exactly the endpoints that it can use.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use prismesh::internal::engine::event::HealthState;
use prismesh::internal::engine::{Routing, Source};

use super::InvariantTally;
use super::conditions::{MAX_LOSS, foreign, probe_interval};
use crate::sim::model::history::{History, usable_now};
use crate::sim::model::state::{MachineId, Mode, Ms, ProcessState, RunId};
use crate::sim::play::run::RunResult;

/// Time to settle in ms, in addition to four probe intervals.
const SETTLED: Ms = 5_000;
/// An endpoint that a node has never verified is probed at growing intervals up to this, in ms.
const MAX_UNVERIFIED_INTERVAL: Ms = 300_000;
/// Maximum duration of a probe that finds a foreign server.
const MAX_PROBE_TIME: Ms = 1_000;

pub(crate) fn judge(result: &RunResult) -> InvariantTally {
    let mut tally = InvariantTally::new(6, "agreement");
    let mut verified = Verified::new();
    for ((by, e, _), at) in &result.log.verifications {
        if let Some(seen) = result.log.runs.get(by) {
            let first = verified.entry((seen.machine, *e)).or_insert(*at);
            *first = (*first).min(*at);
        }
    }
    for run in result.log.runs.keys() {
        let routings = result.log.routings.get(run).map_or(&[][..], Vec::as_slice);
        check_never_empty(result, *run, routings, &mut tally);
        for stretch in result.history.quiet_periods(result.ended) {
            for at in check_times(result, *run, routings, stretch) {
                check_known(result, *run, (at, stretch.0), &verified, &mut tally);
            }
        }
    }
    tally
}

/// When an agent of a node first verified an endpoint.
type Verified = BTreeMap<(MachineId, SocketAddr), Ms>;

/// When to check in a quiet period: as soon as the routing must be right, at each routing after
/// that, and at the end.
fn check_times(
    result: &RunResult,
    run: RunId,
    routings: &[(Ms, Arc<Routing>)],
    (since, until): (Ms, Ms),
) -> Vec<Ms> {
    let Some(seen) = result.log.runs.get(&run) else {
        return Vec::new();
    };
    let (from, until) = (since.max(seen.from), until.min(seen.to.unwrap_or(Ms::MAX)));
    // The interval grows while a node learns the size of its cluster.
    let settled = |interval| from + SETTLED + 4 * interval;
    let first = settled(probe_interval(
        result,
        run,
        settled(probe_interval(result, run, from)),
    ));
    let after = routings.partition_point(|(at, _)| *at <= first);
    let published = routings[after..].iter().map(|(at, _)| *at);
    let mut check_times: Vec<Ms> = std::iter::once(first)
        .chain(published)
        .chain(until.checked_sub(1))
        .collect();
    check_times.retain(|at| {
        (first..until).contains(at)
            && result.history.at(*at).machines[seen.machine].agent == ProcessState::Running
    });
    check_times
}

/// A routing may become empty only if every endpoint in it presented a certificate of an unknown
/// CA. Such endpoints must never be dialled.
fn check_never_empty(
    result: &RunResult,
    run: RunId,
    routings: &[(Ms, Arc<Routing>)],
    tally: &mut InvariantTally,
) {
    let Some(seen) = result.log.runs.get(&run) else {
        return;
    };
    let mut had = BTreeSet::new();
    for pair in routings.windows(2) {
        had.extend(
            pair[0]
                .1
                .upstreams
                .iter()
                .map(|upstream| upstream.endpoint.addr()),
        );
        if !pair[0].1.upstreams.is_empty() && pair[1].1.upstreams.is_empty() {
            let at = pair[1].0;
            // The last probe can have seen a foreign server at any time since `probed`.
            let probed = at.saturating_sub(MAX_PROBE_TIME + 2 * probe_interval(result, run, at));
            let shown = |e: &SocketAddr| {
                result
                    .history
                    .during(probed, at)
                    .any(|state| foreign(state, seen.machine, *e))
            };
            let last: BTreeSet<SocketAddr> = pair[0]
                .1
                .upstreams
                .iter()
                .map(|upstream| upstream.endpoint.addr())
                .collect();
            let kept = had.iter().find(|e| {
                (last.contains(*e) || is_named(&result.history, seen.machine, **e, at)) && !shown(e)
            });
            if let Some(kept) = kept {
                tally.violation(at, || {
                    format!(
                        "{}'s routing became empty, although {} was the cluster's",
                        result.names[seen.machine],
                        result.name_of(*kept)
                    )
                });
            }
        }
    }
}

/// Whether the node's configuration names an endpoint, or a member advertises it.
fn is_named(history: &History, n: MachineId, e: SocketAddr, at: Ms) -> bool {
    let state = history.at(at);
    state.machines[n].configured.contains(&e)
        || state
            .machines
            .iter()
            .any(|machine| machine.advertises.contains(&e))
}

fn check_known(
    result: &RunResult,
    run: RunId,
    (at, quiet_since): (Ms, Ms),
    verified: &Verified,
    tally: &mut InvariantTally,
) {
    let n = result.log.runs[&run].machine;
    let empty = Routing::default();
    let routing = result.routing_of(run, at).unwrap_or(&empty);
    let state = result.history.at(at);
    if !state.machines[n].gossips {
        // Without gossip a node knows only its configuration.
        return;
    }
    let own = &state.machines[n].advertises;
    let answering = routing.upstreams.iter().filter(|upstream| {
        matches!(upstream.state, HealthState::Ready | HealthState::NotReady)
            && upstream
                .sources
                .iter()
                .any(|source| matches!(source, Source::Gossip | Source::Local))
    });
    let knows: BTreeSet<SocketAddr> = answering.map(|upstream| upstream.endpoint.addr()).collect();
    let is_usable = |e: &SocketAddr| usable_now(state, n, *e, MAX_LOSS);
    let advertised = state
        .machines
        .iter()
        .flat_map(|machine| &machine.advertises);
    for e in advertised.filter(|e| is_usable(e) && result.history.known(n, **e, at)) {
        // A dual-stack control plane uses its own apiserver at only one of its addresses.
        let at_home = own.contains(e) && own.iter().any(|own| knows.contains(own));
        let unverified = verified
            .get(&(n, *e))
            .is_none_or(|first| *first + SETTLED > at);
        // An endpoint that was never verified is probed with exponential backoff, so the node may
        // not have tried it again yet.
        if at < quiet_since + MAX_UNVERIFIED_INTERVAL && unverified && !at_home {
            continue;
        }
        tally.check();
        if !knows.contains(e) && !at_home {
            tally.violation(at, || {
                format!(
                    "{} does not use {}, which it could",
                    result.names[n],
                    result.name_of(*e)
                )
            });
        }
    }
    // Whether an apiserver with limited capacity answers in time depends on its load.
    let may_be_usable = |e: &SocketAddr| {
        let mode = state.servers.get(e).map(|server| server.mode);
        is_usable(e) || matches!(mode, Some(Mode::Capacity(_)))
    };
    for e in knows.iter().filter(|e| !may_be_usable(e)) {
        tally.violation(at, || {
            format!(
                "{} uses {}, which it cannot reach or verify",
                result.names[n],
                result.name_of(*e)
            )
        });
    }
}
