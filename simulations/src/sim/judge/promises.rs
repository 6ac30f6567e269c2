//! When each promise applies, and what keeps it.

use super::Verdict;
use super::record::{Condition, Record, has_agent};
use crate::sim::model::log::{ClientKind, Connection, End};
use crate::sim::model::state::{MachineId, Mode, Ms, ProcessState, Server, State, Traffic};

/// Promise 2: a leader's connection to a failed apiserver ends within this time.
const FAILOVER_TIME: Ms = 8_000;
/// Promise 2: clients of a starved apiserver need another that has been healthy for this long. No
/// promise depends on anything older.
const MEMORY: Ms = 30_000;
/// Promise 2: another apiserver is almost faultless if its faults add up to no more than this.
const BLIP: Ms = 500;
/// Promise 3: a fault that is no longer than this cuts nothing.
const SHORT_FAULT: Ms = 3_000;
/// Promise 6: an apiserver is far if its round trip exceeds twice the lowest by this many ms.
const FAR_MARGIN: u32 = 10;
/// Promise 8, for each minute: four pings a second, and a few handshakes. Each probe has its own.
const MAX_PINGS_PER_MINUTE: usize = 240;
const MAX_HANDSHAKES_PER_MINUTE: usize = 10;

/// Promises 1 and 7. The connection counts for 7 if the node needed what it has learnt.
pub(super) fn connects(record: &Record<'_>, connection: &Connection, verdict: &mut Verdict) {
    let (node, opened) = (record.client(connection).node, connection.opened);
    let (until, has_answer) = match (connection.answer, connection.ended) {
        // The handshake alone is no success if the apiserver has long been unable to serve.
        (Some(answer), Some((_, End::TimedOut))) if opened >= FAILOVER_TIME => {
            let is_stale =
                record.has_failed(node, answer.apiserver, opened - FAILOVER_TIME, answer.at);
            (answer.at, !is_stale)
        }
        (Some(answer), _) => (answer.at, true),
        // A server that has just taken over an address answers before any agent can know of it.
        (None, None | Some((_, End::Done | End::Distrusted))) => return,
        (None, Some((at, _))) => (at, false),
    };
    let mut usable = record.healthy(node, opened, until);
    // Promise 5 forbids a stranger's address until the agent has verified it again, which takes time.
    usable.retain(|apiserver| {
        let is_genuine = |state: &State| !state.server(*apiserver).mode.is_stranger();
        (record.history).throughout(opened.saturating_sub(MEMORY), opened, is_genuine)
    });
    if !connection.is_proxied || usable.is_empty() || !record.has_agent(node, opened, until) {
        return;
    }
    let is_told = usable
        .iter()
        .any(|apiserver| record.is_told(node, *apiserver, opened));
    verdict.check(if is_told { 1 } else { 7 }, has_answer, || {
        let (node, usable) = (record.name(node), record.name(usable[0]));
        format!(
            "{node} got no working connection at {}, although {usable} was usable",
            seconds(opened)
        )
    });
}

/// Promise 2.
pub(super) fn leader_moves(record: &Record<'_>, connection: &Connection, verdict: &mut Verdict) {
    let (client, history) = (record.client(connection), &record.history);
    let is_covered = connection.is_proxied || client.kind == ClientKind::Pod;
    let (Some(answer), Some(lease)) = (connection.answer, client.kind.lease_duration()) else {
        return;
    };
    // No agent can know which apiserver is behind the load balancer.
    if !client.kind.is_leader() || !is_covered || answer.is_relayed {
        return;
    }
    let (node, apiserver, ended) = (client.node, answer.apiserver, record.end_of(connection));
    let mut had_failed = false;
    for (began, _, state) in history.spans(answer.at, ended) {
        let is_failed = Condition::of(state, node, apiserver).is_failed();
        let is_new = is_failed && !had_failed;
        had_failed = is_failed;
        let (deadline, last) = (began + FAILOVER_TIME, began + lease);
        if !is_new
            || last > record.plan.lasts
            || !record.has_failed(node, apiserver, began, deadline)
        {
            continue;
        }
        let is_fed = |state: &State| Condition::of(state, node, apiserver) != Condition::Starved;
        let since = if history.throughout(began, deadline, is_fed) {
            began
        } else {
            began.saturating_sub(MEMORY)
        };
        let stays = |other: MachineId, condition: Condition, from: Ms, to: Ms| {
            let differs = |state: &State| Condition::of(state, node, other) != condition;
            history.time_with(from, to, differs) <= BLIP
        };
        let mut others = record
            .apiservers
            .iter()
            .copied()
            .filter(|other| *other != apiserver);
        let is_better = |other| {
            stays(other, Condition::Healthy, since, deadline) && record.can_know(node, other, since)
        };
        if !record.has_agent(node, since, last) || !others.clone().any(is_better) {
            continue;
        }
        let describe = |what: &str| {
            let (node, apiserver) = (record.name(node), record.name(apiserver));
            format!(
                "a leader on {node} {what} after {apiserver} failed at {}",
                seconds(began)
            )
        };
        verdict.check(2, ended <= deadline, || {
            describe(&format!(
                "kept its connection for {}",
                seconds(ended - began)
            ))
        });

        // The leader may move to an apiserver that has only just failed too.
        let from = began.saturating_sub(FAILOVER_TIME);
        let is_only_fault = others.all(|other| {
            stays(
                other,
                Condition::of(history.at(from), node, other),
                from,
                last,
            )
        });
        let next = client.renewals.partition_point(|at| *at <= began);
        let renewed = client.renewals[next - 1];
        // A leader that was late already has used up some of its time.
        if is_only_fault && began - renewed <= lease - FAILOVER_TIME {
            let is_kept = client
                .renewals
                .get(next)
                .is_some_and(|at| at - renewed <= lease);
            verdict.check(2, is_kept, || describe("lost its lease"));
        }
    }
}

/// Promise 3: a connection is cut only if its apiserver has crashed, or has been in trouble for more
/// than a short time.
pub(super) fn is_not_cut(record: &Record<'_>, connection: &Connection, verdict: &mut Verdict) {
    let (client, history) = (record.client(connection), &record.history);
    let is_covered = connection.is_proxied || client.kind == ClientKind::Pod;
    // Connections leave the load balancer on purpose.
    let Some(answer) = connection.answer.filter(|answer| !answer.is_relayed) else {
        return;
    };
    let (node, apiserver, ended) = (client.node, answer.apiserver, record.end_of(connection));
    // The reset of a process that has ended may be under way, or the machine may have rebooted.
    let process = history.at(connection.opened).server(apiserver).incarnation;
    let goes_on = |state: &State| {
        state.server(apiserver).incarnation == process
            && state.machines[node].agent != ProcessState::Off
    };
    let since = ended.saturating_sub(MEMORY);
    let stalls_together = history.throughout(since, ended, |state| {
        let lacks_etcd = |server: &Server| server.mode == Mode::EtcdFrozen;
        let serves = |server: &Server| !matches!(server.mode, Mode::EtcdFrozen | Mode::Refusing);
        !lacks_etcd(state.server(apiserver)) || !state.apiservers().any(serves)
    });
    let is_in_trouble = |state: &State| match Condition::of(state, node, apiserver) {
        _ if !has_agent(state, node) => true,
        Condition::Healthy | Condition::Leaving => false,
        Condition::WithoutEtcd => !stalls_together,
        Condition::Dead | Condition::Starved | Condition::Impaired => true,
    };
    let is_cut = matches!(connection.ended, Some((_, End::Broken)));
    let trouble = history.time_with(since, ended, is_in_trouble);
    if is_covered
        && client.kind.has_watch()
        && trouble <= SHORT_FAULT
        && history.throughout(answer.at, ended, goes_on)
    {
        verdict.check(3, !is_cut, || {
            let (node, apiserver) = (record.name(node), record.name(apiserver));
            let (at, trouble) = (seconds(ended), seconds(trouble));
            format!("a connection from {node} to {apiserver} was cut at {at}, after {trouble} of trouble")
        });
    }
}

/// Promise 5.
pub(super) fn keeps_bytes(record: &Record<'_>, connection: &Connection, verdict: &mut Verdict) {
    let (client, history) = (record.client(connection), &record.history);
    let (node, opened, ended) = (client.node, connection.opened, record.end_of(connection));
    if !connection.is_proxied {
        return;
    }
    // An agent needs time to learn that a stranger has taken over an address, or that its
    // configuration names a stranger.
    let is_old_stranger = |server: &&MachineId| {
        let is_stranger = |state: &State| state.server(**server).mode.is_stranger();
        history.throughout(opened.saturating_sub(MEMORY), ended, is_stranger)
            && (opened >= MEMORY || !record.is_configured(node, **server))
    };
    let stranger = connection.strangers.iter().find(is_old_stranger);
    verdict.check(5, stranger.is_none(), || {
        let (node, server) = (
            record.name(node),
            record.name(*stranger.expect("a stranger")),
        );
        format!(
            "{node} sent a client's bytes to the stranger on {server} at {}",
            seconds(opened)
        )
    });

    // A download is complete only if nothing happens to it.
    let Some(answer) = connection.answer.filter(|answer| !answer.is_relayed) else {
        return;
    };
    let is_calm = |state: &State| {
        has_agent(state, node) && Condition::of(state, node, answer.apiserver) == Condition::Healthy
    };
    if client.kind != ClientKind::Download || history.throughout(opened, ended, is_calm) {
        verdict.check(
            5,
            !matches!(connection.ended, Some((_, End::Corrupted))),
            || {
                format!(
                    "a client on {} missed bytes at {}",
                    record.name(node),
                    seconds(ended)
                )
            },
        );
    }
}

/// Promise 6.
pub(super) fn goes_near(record: &Record<'_>, connection: &Connection, verdict: &mut Verdict) {
    let node = record.client(connection).node;
    let (Some(answer), Some(since)) = (connection.answer, connection.opened.checked_sub(MEMORY))
    else {
        return;
    };
    if !connection.is_proxied || !record.has_agent(node, since, answer.at) {
        return;
    }
    let round_trips = |apiserver| {
        let states = record.history.spans(since, answer.at);
        states.map(move |(.., state)| state.round_trip(node, apiserver, Traffic::Api).delay)
    };
    let healthy = record.healthy(node, since, answer.at).into_iter();
    let Some((lowest, nearest)) = healthy
        .filter_map(|one| Some((round_trips(one).max()?, one)))
        .min()
    else {
        return;
    };
    let is_near = round_trips(answer.apiserver).any(|time| time <= 2 * lowest + FAR_MARGIN);
    verdict.check(6, is_near && !answer.is_relayed, || {
        let chosen = if answer.is_relayed {
            "the load balancer"
        } else {
            record.name(answer.apiserver)
        };
        let (node, nearest, at) = (record.name(node), record.name(nearest), seconds(answer.at));
        format!("{node} chose {chosen} at {at}, although {nearest} was healthy, {lowest} ms away")
    });
}

/// Promise 8, for each agent process. A node watches its own apiserver on behalf of all nodes, which costs the same in a
/// cluster of any size.
pub(super) fn cost_is_flat(record: &Record<'_>, verdict: &mut Verdict) {
    for ((node, apiserver), checks) in &record.log.checks {
        if node == apiserver {
            continue;
        }
        for (what, times, ceiling) in [
            ("handshakes", &checks.handshakes, MAX_HANDSHAKES_PER_MINUTE),
            ("pings", &checks.pings, MAX_PINGS_PER_MINUTE),
        ] {
            let in_minute = |first: usize| {
                let mut starts = record.log.agent_starts[node].iter().copied();
                let next_process = starts.find(|at| *at > times[first]).unwrap_or(Ms::MAX);
                let end = next_process.min(times[first] + 60_000);
                times[first..].partition_point(|at| *at < end)
            };
            let most = (0..times.len()).map(in_minute).max().unwrap_or(0);
            verdict.check(8, most <= ceiling, || {
                let (node, apiserver) = (record.name(*node), record.name(*apiserver));
                format!("{node} sent {most} {what} to {apiserver} within a minute; the ceiling is {ceiling}")
            });
        }
    }
}

fn seconds(time: Ms) -> String {
    format!("{:.1} s", time as f64 / 1e3)
}
