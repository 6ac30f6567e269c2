//! 18, ranking: only an apiserver that is known to be ready ranks first, and such an apiserver is
//! used, soon and for its share.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use prismesh::internal::engine::event::{ApiserverState, HealthState};
use prismesh::internal::engine::{Routing, Source};

use super::InvariantTally;
use super::conditions::{foreign, probe_interval, run_at};
use crate::sim::judge::queries::state_in;
use crate::sim::model::history::usable_now;
use crate::sim::model::state::{Impairment, MachineId, Mode, Ms, ProcessState, State};
use crate::sim::play::run::RunResult;

/// Time, in addition to one probe interval, in which a node cannot know that an apiserver is not
/// ready.
const UNDETECTED: Ms = 1_500;
/// An apiserver that is ready for at most this time between two times of draining flaps.
const MAX_GOOD_MOMENT: Ms = 1_500;
/// Time for which a node must have had a ready alternative: longer than any damping.
const CALM: Ms = 10_000;
/// All nodes use an apiserver this soon after its node has published that it is ready.
const MAX_RETURN_TIME: Ms = 10_000;
/// The largest weight of an apiserver, and the largest at the beginning of slow start.
const MAX_WEIGHT: u32 = 1_400;
const MAX_FIRST_WEIGHT: u32 = 140;
/// Longest round trip at which a dial and a ClientHello fit into the 10 s that a client waits.
const MAX_ROUND_TRIP: u32 = 4_000;

pub(crate) fn judge(result: &RunResult) -> [InvariantTally; 6] {
    let [
        mut first,
        mut back,
        mut far,
        mut slow,
        mut weight,
        mut trips,
    ] = [
        "ready first",
        "timely return",
        "no error from distance",
        "slow start",
        "one weight for a node",
        "own round trips",
    ]
    .map(|name| InvariantTally::new(18, name));
    check_ready_first(result, &mut first);
    check_returns(result, &mut back);
    check_distant_clients(result, &mut far);
    for (run, routings) in &result.log.routings {
        let Some(agent) = result.log.runs.get(run) else {
            continue;
        };
        for (at, routing) in routings {
            check_weights(result, (agent.machine, *at), routing, &mut weight);
            check_round_trips(result, (agent.machine, *at), routing, &mut trips);
        }
        for pair in routings.windows(2) {
            check_slow_start(
                result,
                (agent.machine, pair[1].0),
                (&pair[0].1, &pair[1].1),
                &mut slow,
            );
        }
    }
    [first, back, far, slow, weight, trips]
}

fn mode(state: &State, e: SocketAddr) -> Option<Mode> {
    let server = state.servers.get(&e)?;
    server.backends.is_none().then_some(server.mode)
}

/// Whether `e` is an apiserver that answers `n` with 200, and the network has no fault.
fn is_ready_for(state: &State, n: MachineId, e: SocketAddr) -> bool {
    state.rules.is_empty()
        && mode(state, e) == Some(Mode::Ready)
        && state.machines[n].agent == ProcessState::Running
        && usable_now(state, n, e, 0.0)
}

/// Since when an apiserver has answered `/readyz` without 200, apart from the good moments of one
/// that flaps; [`None`] if it is ready at `at`.
fn unready_since(result: &RunResult, e: SocketAddr, at: Ms) -> Option<Ms> {
    let history = &result.history;
    let (mut since, mut at) = (None, at);
    loop {
        let current = mode(history.at(at), e)?;
        let Some(began) = history.since(at, |state| mode(state, e) == Some(current)) else {
            return since;
        };
        let before = began.checked_sub(1);
        let is_good_moment = || {
            let is_not_ready = |state: &State| mode(state, e) == Some(Mode::NotReady);
            at - began <= MAX_GOOD_MOMENT
                && before.is_some_and(|before| {
                    history.throughout(before.saturating_sub(2 * UNDETECTED), before, is_not_ready)
                })
        };
        match current {
            Mode::NotReady | Mode::DeniesReadyz(_) => since = Some(began),
            Mode::Ready if is_good_moment() => {}
            _ => return since,
        }
        match before.filter(|before| mode(history.at(*before), e).is_some()) {
            Some(before) => at = before,
            None => return since,
        }
    }
}

/// No new connection goes to an apiserver that is not steadily ready, while another one is.
fn check_ready_first(result: &RunResult, tally: &mut InvariantTally) {
    for client in result.proxied() {
        let (n, at) = (client.node, client.opened);
        let (Some(upstream), Some(answered), Some(run)) = (
            result.upstream(client),
            client.first_byte,
            run_at(result, n, at),
        ) else {
            continue;
        };
        let servers = &result.history.at(at).servers;
        let undetected = probe_interval(result, run, at) * 6 / 5 + UNDETECTED;
        for (e, server) in servers {
            let Some(since) =
                unready_since(result, *e, at).filter(|since| since + undetected <= at)
            else {
                continue;
            };
            let from = since.saturating_sub(CALM);
            // An agent that starts believes the first answer of its apiserver.
            let is_watched =
                |state: &State| state.machines[server.machine].agent == ProcessState::Running;
            let is_alternative = |other: &SocketAddr| {
                result.history.known(n, *other, since)
                    && result.history.throughout(from, answered, |state| {
                        is_watched(state) && is_ready_for(state, n, *other)
                    })
            };
            if !servers.keys().any(is_alternative) {
                continue;
            }
            tally.check();
            if upstream.to == *e {
                tally.violation(at, || {
                    format!(
                        "{} used {}, which has not been steadily ready since {since} ms",
                        result.names[n],
                        result.name_of(*e)
                    )
                });
            }
        }
    }
}

/// Each node finds an apiserver ready soon after the apiserver's node has published that.
fn check_returns(result: &RunResult, tally: &mut InvariantTally) {
    for (run, claims) in &result.log.own_apiserver {
        let Some(owner) = result.log.runs.get(run).map(|agent| agent.machine) else {
            continue;
        };
        let recoveries = claims
            .iter()
            .skip(1)
            .filter(|(_, claim)| *claim == ApiserverState::Ready);
        for (at, _) in recoveries.filter(|(at, _)| at + MAX_RETURN_TIME < result.ended) {
            let until = at + MAX_RETURN_TIME;
            for e in &result.history.at(*at).machines[owner].advertises {
                let can_know = |n: &MachineId| {
                    let is_told =
                        |state: &State| is_ready_for(state, *n, *e) && state.gossips(owner, *n);
                    *n != owner
                        && result.history.throughout(*at, until, is_told)
                        // A node that has not heard the claim before may not hear this one at once.
                        && result.history.throughout(at.saturating_sub(CALM), *at, |state| state.gossips(owner, *n))
                        && result.history.known(*n, *e, *at)
                };
                for n in (0..result.names.len()).filter(can_know) {
                    tally.check();
                    let found = result.first_routing(n, *at, |routing| {
                        state_in(routing, *e) == Some(HealthState::Ready)
                    });
                    if found.is_none_or(|found| found > until) {
                        tally.violation(until, || {
                            format!(
                                "{} does not use {}, which its node found ready at {at} ms",
                                result.names[n],
                                result.name_of(*e)
                            )
                        });
                    }
                }
            }
        }
    }
}

/// A client is answered if all apiservers work, and only the round trip has grown.
fn check_distant_clients(result: &RunResult, tally: &mut InvariantTally) {
    for client in result.proxied().filter(|client| client.hello.is_some()) {
        let n = client.node;
        let Some(end) = client.first_byte.or(client.ended.map(|(at, _)| at)) else {
            continue;
        };
        let is_only_distant = |state: &State| {
            state.machines[n].agent == ProcessState::Running
                && state
                    .rules
                    .iter()
                    .all(|rule| matches!(rule.what, Impairment::Delay(_)))
                && state.servers.iter().all(|(e, server)| {
                    server.mode == Mode::Ready
                        && state.machines[server.machine].up
                        && !foreign(state, n, *e)
                        && state.round_trip(n, server.machine) <= MAX_ROUND_TRIP
                })
        };
        let knows_one = || {
            result
                .routing(n, client.opened)
                .is_some_and(|routing| !routing.upstreams.is_empty())
        };
        if result
            .history
            .during(client.opened, end)
            .all(|state| state.rules.is_empty())
            || !result
                .history
                .throughout(client.opened, end, is_only_distant)
            || !knows_one()
        {
            continue;
        }
        tally.check();
        if client.failed() {
            tally.violation(end, || {
                format!(
                    "the connection of {} at {} ms got no answer: {}",
                    result.names[n],
                    client.opened,
                    client.ending()
                )
            });
        }
    }
}

/// An endpoint that was not ready or down begins with a small weight when it becomes ready.
fn check_slow_start(
    result: &RunResult,
    (n, at): (MachineId, Ms),
    (before, routing): (&Routing, &Routing),
    tally: &mut InvariantTally,
) {
    for upstream in routing
        .upstreams
        .iter()
        .filter(|upstream| upstream.state == HealthState::Ready)
    {
        let e = upstream.endpoint.addr();
        if !matches!(
            state_in(before, e),
            Some(HealthState::NotReady | HealthState::Down)
        ) {
            continue;
        }
        tally.check();
        if upstream.weight > MAX_FIRST_WEIGHT {
            tally.violation(at, || {
                format!(
                    "{} gave {} the weight {} at once",
                    result.names[n],
                    result.name_of(e),
                    upstream.weight
                )
            });
        }
    }
}

/// The addresses that a node advertises have together no more weight in a group than one may have.
fn check_weights(
    result: &RunResult,
    (n, at): (MachineId, Ms),
    routing: &Routing,
    tally: &mut InvariantTally,
) {
    let state = result.history.at(at);
    let mut weights: BTreeMap<(u32, MachineId), Vec<u32>> = BTreeMap::new();
    for upstream in routing
        .upstreams
        .iter()
        .filter(|upstream| upstream.sources.contains(&Source::Gossip))
    {
        if let Some(server) = state.servers.get(&upstream.endpoint.addr()) {
            weights
                .entry((upstream.group, server.machine))
                .or_default()
                .push(upstream.weight);
        }
    }
    for ((_, machine), weights) in weights.iter().filter(|(_, weights)| weights.len() > 1) {
        tally.check();
        if weights.iter().sum::<u32>() > MAX_WEIGHT {
            tally.violation(at, || {
                format!(
                    "{} gave the addresses of {} the weights {weights:?}",
                    result.names[n], result.names[*machine]
                )
            });
        }
    }
}

/// An endpoint in a distant zone that has answered a node does not seem near to that node, whatever
/// other nodes report.
fn check_round_trips(
    result: &RunResult,
    (n, at): (MachineId, Ms),
    routing: &Routing,
    tally: &mut InvariantTally,
) {
    /// Shorter delays are mostly rounding.
    const MIN_ONE_WAY: u32 = 10;
    let state = result.history.at(at);
    for upstream in routing
        .upstreams
        .iter()
        .filter(|upstream| upstream.state == HealthState::Ready)
    {
        let e = upstream.endpoint.addr();
        let Some(server) = state.servers.get(&e) else {
            continue;
        };
        let one_way =
            state.zones.one_way[state.machines[n].zone][state.machines[server.machine].zone];
        let has_jitter = || {
            result
                .history
                .during(0, at)
                .flat_map(|state| &state.rules)
                .any(|rule| matches!(rule.what, Impairment::Jitter(_)))
        };
        if one_way < MIN_ONE_WAY || server.machine == n || has_jitter() {
            continue;
        }
        tally.check();
        if let Some(rtt) = upstream
            .rtt
            .filter(|rtt| *rtt < Duration::from_millis(one_way.into()))
        {
            tally.violation(at, || {
                format!(
                    "{} takes {rtt:?} for the round trip to {}, which is {} ms",
                    result.names[n],
                    result.name_of(e),
                    2 * one_way
                )
            });
        }
    }
}
