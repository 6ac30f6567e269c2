//! 12, no worse than direct: a client behind the agent survives every fault that an equal client
//! without the agent survives.
//!
//! Exempt are resets that invariant 4 allows, and faults of the agent itself. A handover is no
//! such fault.

use super::InvariantTally;
use super::conditions::{Conditions, ServerBehaviour};
use super::moves::may_move;
use super::resets::{EXCUSED_FOR, loss_is_low, server_was_silent, trusts, was_sick};
use crate::sim::model::log::{ClientConn, ClientEnd, ClientPair, UpstreamConn};
use crate::sim::model::state::{Ms, State};
use crate::sim::play::run::RunResult;

/// Both connections may end for the same reason, the direct connection up to this much later.
const SAME_END: Ms = 1_000;
/// While the endpoint serves established connections, the proxied client finishes at most this much
/// later than the direct client.
const LATE: Ms = 2_000;

pub(crate) fn judge(result: &RunResult) -> InvariantTally {
    let mut tally = InvariantTally::new(12, "no worse than direct");
    let (itself, behind) = (Conditions::itself(result), Conditions::new(result));
    for pair in &result.log.client_pairs {
        compare(result, [&itself, &behind], pair, &mut tally);
    }
    tally
}

fn compare(
    result: &RunResult,
    conditions: [&Conditions<'_>; 2],
    pair: &ClientPair,
    tally: &mut InvariantTally,
) {
    let (proxied, direct) = (
        &result.log.clients[pair.proxied],
        &result.log.clients[pair.direct],
    );
    let Some(upstream) = result.upstream(proxied) else {
        return;
    };
    let (Some((at, end)), Some((direct_at, direct_end))) = (proxied.ended, direct.ended) else {
        return;
    };
    if !reached_the_same(result, proxied, direct) {
        return;
    }
    tally.check();
    let excused = is_excused(result, conditions[0], proxied, upstream, at);
    let good = |end| matches!(end, ClientEnd::Done | ClientEnd::Over);
    let outlived = good(direct_end) || direct_at > at + SAME_END;
    if !good(end) && outlived && !excused {
        tally.violation(at, || describe(result, pair, proxied, direct, upstream));
    }
    let both_done = (end, direct_end) == (ClientEnd::Done, ClientEnd::Done);
    if both_done
        && at > direct_at + LATE
        && !excused
        && was_served(conditions, proxied, upstream, at)
    {
        tally.violation(at, || describe(result, pair, proxied, direct, upstream));
    }
}

/// Behind a load balancer the two clients may have reached different apiservers.
fn reached_the_same(result: &RunResult, proxied: &ClientConn, direct: &ClientConn) -> bool {
    let behind = |client: &ClientConn| {
        client
            .upstream
            .and_then(|conn| result.log.behind.get(&conn))
    };
    direct.first_byte.is_some() && behind(proxied) == behind(direct)
}

fn is_excused(
    result: &RunResult,
    conditions: &Conditions<'_>,
    proxied: &ClientConn,
    upstream: &UpstreamConn,
    at: Ms,
) -> bool {
    let (n, run) = (upstream.by.0, upstream.holder);
    let e = upstream.to;
    let since = proxied.opened;
    let gone = result
        .log
        .runs
        .get(&run)
        .and_then(|seen| seen.to)
        .is_some_and(|to| to <= at);
    let runs = |state: &State| state.machines[n].up && state.machines[n].agent.keeps_connections();
    let looked_back = at.saturating_sub(EXCUSED_FOR).min(since);
    let swallowed = proxied
        .upstream
        .is_some_and(|conn| result.log.swallowed.contains_key(&conn));
    gone || swallowed
        || !result.history.throughout(since, at, runs)
        || !result.history.throughout(looked_back, at, |state| {
            loss_is_low(state, n, e) && trusts(state, n, e)
        })
        || may_move(result, proxied, upstream, at)
        || proxied.kind.is_http2() && was_sick(result, n, e, at)
        || server_was_silent(result, conditions, proxied, upstream, at)
}

/// Whether the endpoint served established connections for the whole life of this connection.
fn was_served(
    conditions: [&Conditions<'_>; 2],
    proxied: &ClientConn,
    upstream: &UpstreamConn,
    at: Ms,
) -> bool {
    let fine = |behaviour: &ServerBehaviour| {
        matches!(
            behaviour,
            ServerBehaviour::Fine
                | ServerBehaviour::Late
                | ServerBehaviour::Closed
                | ServerBehaviour::Full
        )
    };
    conditions.iter().all(|conditions| {
        let changes = conditions.of(upstream.by.0, upstream.to);
        let first = changes
            .partition_point(|(from, _)| *from <= proxied.opened)
            .saturating_sub(1);
        changes[first..]
            .iter()
            .take_while(|(from, _)| *from <= at)
            .all(|(_, behaviour)| fine(behaviour))
    })
}

fn describe(
    result: &RunResult,
    pair: &ClientPair,
    proxied: &ClientConn,
    direct: &ClientConn,
    upstream: &UpstreamConn,
) -> String {
    format!(
        "{} of {} to {} that began at {} ms: {}, and without the agent {}",
        pair.what,
        result.names[proxied.node],
        result.name_of(upstream.to),
        proxied.opened,
        proxied.ending(),
        direct.ending()
    )
}
