//! The checks of the promises: when each one applies, and what counts as a violation.
//!
//! docs/design/ARCHITECTURE.md has one sentence for each promise. The conditions here are the exact
//! ones. Promise 4 compares whole runs, in [`Verdict::compare`].

use super::Verdict;
use super::record::{Condition, Record, has_agent};
use crate::sim::model::log::{Answer, ClientKind, Connection, End};
use crate::sim::model::state::{
    Cgroups, MachineId, Mode, Ms, Phase, ProcessState, Server, State, Traffic,
};

/// Promise 2: a leader's connection to a failed apiserver ends within this time.
const FAILOVER_TIME: Ms = 8_000;
/// Promise 2: a watch on an apiserver that has closed its port, and sends no events, ends within this
/// time.
const STALE_WATCH_TIME: Ms = 15_000;
/// An apiserver exits at most this long after it has closed its port, unless it hangs.
const DRAIN_TIME: Ms = 60_000;
/// Promise 3: after an apiserver has closed its port, a request may wait this long for a webhook.
const WEBHOOK_TIMEOUT: Ms = 10_000;
/// The longest time that a check looks back. Promise 2 requires failover from a starved apiserver
/// only if its node has measured it for this long.
const MEMORY: Ms = 30_000;
/// Promise 2: a failover target still counts as healthy if its faults total at most this many ms.
const NEGLIGIBLE_FAULT: Ms = 500;
/// Promise 2: clients are not sent back to an apiserver that was slow within this time.
const NO_RETURN_TIME: Ms = 300_000;
/// Promise 3: a fault that lasts at most this long must not cause a connection reset.
const SHORT_FAULT: Ms = 3_000;
/// Promise 3: the same for a connection without HTTP/2. The promise is 30 s, of which the first
/// seconds can lie before `MEMORY`.
const SHORT_FAULT_OF_SESSION: Ms = 25_000;
/// Promises 1 and 5: an agent notices the end of a fault within this time.
const NOTICE_TIME: Ms = 2_000;
/// Promise 6: a connection is back on a near apiserver once the cluster has been stable for
/// `rebalance-after` and this long.
const RETURN_TIME: Ms = 900_000;
/// Promise 6: an apiserver is far if its round trip exceeds twice the lowest by this many ms.
const FAR_MARGIN: u32 = 10;
/// Promise 8: the limits for one agent's health checks of one apiserver. Each probe needs a
/// handshake.
const MAX_PINGS_PER_MINUTE: usize = 240;
const MAX_HANDSHAKES_PER_MINUTE: usize = 10;

/// Checks that a new connection succeeds if an apiserver is usable. This counts as promise 7 (a
/// node remembers the control plane) if the node depended on apiservers that it had discovered
/// earlier, and as promise 1 (new connections succeed) otherwise.
pub(super) fn connects(record: &Record<'_>, connection: &Connection, verdict: &mut Verdict) {
    let (node, opened) = (record.client(connection).node, connection.opened);
    let (until, has_answer) = match (connection.answer, connection.ended) {
        // The handshake succeeded, but the client then timed out. That counts as a failure if the
        // apiserver had already been failing for `FAILOVER_TIME`, so that the agent should have
        // avoided it.
        (Some(answer), Some((_, End::TimedOut))) if opened >= FAILOVER_TIME => {
            let is_stale =
                record.has_failed(node, answer.apiserver, opened - FAILOVER_TIME, answer.at);
            (answer.at, !is_stale)
        }
        (Some(answer), _) => (answer.at, true),
        // Not judged: the run or the client ended first, or the client met a wrong certificate,
        // because another server has just taken over the address, which no agent can know yet.
        (None, None | Some((_, End::Done | End::Distrusted))) => return,
        // The agent may have taken it for a surplus dial of another client. The client repeats it.
        (None, Some((_, End::Broken))) if record.plan.cluster.cgroups == Cgroups::Shared => return,
        (None, Some((at, _))) => (at, false),
    };
    // An agent that has found an answering apiserver cannot know that a better one has just recovered.
    let notice_time = if connection.answer.is_some() && !has_answer {
        NOTICE_TIME
    } else {
        0
    };
    let mut usable = record.healthy(node, opened - notice_time, until);
    // Exclude addresses that a server outside the cluster held recently. No byte may go to such a
    // server (promise 5), so the agent must check the certificate again before it uses the address.
    usable.retain(|apiserver| {
        let is_genuine = |state: &State| !state.server(*apiserver).mode.is_stranger();
        record
            .history
            .throughout(opened.saturating_sub(MEMORY), opened, is_genuine)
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

/// Checks promise 2: a leader's connection to a failed apiserver ends within `FAILOVER_TIME`, if
/// another apiserver is healthy. Connections through the load balancer are not covered, nor is a pause.
///
/// | the apiserver | only if |
/// |---|---|
/// | hangs | its port is still open. Otherwise [`stale_watch_ends`] applies |
/// | loses its machine or its network | it did not already drop new connections, and the machine stays off for that time |
/// | loses its own way to etcd | gossip works. In a shutdown, its port stays open and its node's agent runs for that time |
/// | starves | gossip has worked for `MEMORY`, it has run for that time, and the other has not been slow for `NO_RETURN_TIME` |
///
/// The lease must survive too, if this is the only fault. That needs apiservers that can take over
/// the clients that were reset, in the time that the leader has left.
pub(super) fn leader_fails_over(
    record: &Record<'_>,
    connection: &Connection,
    verdict: &mut Verdict,
) {
    let (client, history) = (record.client(connection), &record.history);
    let (Some(answer), Some(lease)) = (
        record.covered_answer(connection),
        client.kind.lease_duration(),
    ) else {
        return;
    };
    if !client.kind.is_leader() {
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
            || record.may_be_paused(node, began, deadline)
            || !record.has_failed(node, apiserver, began, deadline)
        {
            continue;
        }
        let is_fed = |state: &State| Condition::of(state, node, apiserver) != Condition::Starved;
        let starves = !history.throughout(began, deadline, is_fed);
        let since = if starves {
            began.saturating_sub(MEMORY)
        } else {
            began
        };
        let stays = |other: MachineId, condition: Condition, from: Ms, to: Ms| {
            let differs = |state: &State| Condition::of(state, node, other) != condition;
            history.time_with(from, to, differs) <= NEGLIGIBLE_FAULT
        };
        if starves && !record.has_figures(node, apiserver, since, deadline) {
            continue;
        }
        let mut others = record
            .apiservers
            .iter()
            .copied()
            .filter(|other| *other != apiserver);
        let is_better = |other| {
            let is_slow = |state: &State| {
                let condition = Condition::of(state, node, other);
                matches!(condition, Condition::Starved | Condition::Impaired)
            };
            let recently = began.saturating_sub(NO_RETURN_TIME);
            stays(other, Condition::Healthy, began, deadline)
                && record.can_know(node, other, since)
                && (!starves || history.time_with(recently, began, is_slow) <= SHORT_FAULT)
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

        // Require the lease to survive only if the other apiservers were stable. Otherwise the
        // leader may fail over to one that has only just failed too.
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
        // Skip leaders whose lease had too little time left for a failover when the fault began.
        if is_only_fault && began - renewed <= lease - FAILOVER_TIME {
            let is_kept = client
                .renewals
                .get(next)
                .is_some_and(|at| at - renewed <= lease);
            verdict.check(2, is_kept, || describe("lost its lease"));
        }
    }
}

/// Checks promise 2: a watch leaves an apiserver that has closed its port, and then hangs or loses
/// etcd, within `STALE_WATCH_TIME`. That holds only if no packets are lost, and no firewall drops the
/// dials to that port.
pub(super) fn stale_watch_ends(
    record: &Record<'_>,
    connection: &Connection,
    verdict: &mut Verdict,
) {
    let (client, history) = (record.client(connection), &record.history);
    let Some(answer) = record.covered_answer(connection) else {
        return;
    };
    if !connection.has_watch || client.kind.lease_duration().is_none() {
        return;
    }
    let (node, apiserver, ended) = (client.node, answer.apiserver, record.end_of(connection));
    let is_draining = |state: &State| state.server(apiserver).phase == Phase::Draining;
    let is_stale = |state: &State| {
        let server = state.server(apiserver);
        is_draining(state) && (server.mode == Mode::Hung || server.lacks_etcd())
    };
    let mut spans = history.spans(answer.at, ended);
    let Some((began, ..)) = spans.find(|(.., state)| is_stale(state)) else {
        return;
    };
    let deadline = began + STALE_WATCH_TIME;
    let drained = history.time_with(answer.at, deadline, is_draining);
    let is_path_clear = |state: &State| {
        let path = state.round_trip(node, apiserver, Traffic::Api);
        path.open && path.loss == 0.0 && state.server(apiserver).mode != Mode::QueueFull
    };
    if deadline > record.plan.lasts
        || drained > DRAIN_TIME
        || record.may_be_paused(node, began, deadline)
        || !history.throughout(began, deadline, is_stale)
        || !history.throughout(began.saturating_sub(MEMORY), deadline, is_path_clear)
        || !record.has_agent(node, began, deadline)
        || record.healthy(node, began, deadline).is_empty()
    {
        return;
    }
    verdict.check(2, ended <= deadline, || {
        let (node, apiserver) = (record.name(node), record.name(apiserver));
        let (began, lasted) = (seconds(began), seconds(ended - began));
        format!("a watch from {node} to {apiserver} was stale from {began}, for {lasted}")
    });
}

/// Checks promise 3: a connection is cut only if its apiserver has crashed, or has been in trouble for
/// more than `SHORT_FAULT`, or for a session on a node, `SHORT_FAULT_OF_SESSION`. During a pause, trouble
/// is no reason either.
///
/// A stall of etcd is no trouble if all apiservers have it. Real ones must also report it within 2.5 s
/// of each other. Neither is a graceful shutdown, while that apiserver's etcd and machine stay up, and
/// no firewall drops dials to its closed port. The two exceptions are [`is_late_in_drain`] and
/// [`has_reason_to_rebalance`].
pub(super) fn is_not_cut(record: &Record<'_>, connection: &Connection, verdict: &mut Verdict) {
    let (client, history) = (record.client(connection), &record.history);
    let Some(answer) = record.covered_answer(connection) else {
        return;
    };
    let (node, apiserver, ended) = (client.node, answer.apiserver, record.end_of(connection));
    // A reset is expected if the apiserver process was replaced or the agent has stopped.
    let process = history.at(connection.opened).server(apiserver).incarnation;
    let goes_on = |state: &State| {
        state.server(apiserver).incarnation == process
            && state.machines[node].agent != ProcessState::Off
    };
    let since = ended.saturating_sub(MEMORY);
    let stalls_together = history.throughout(since, ended, |state| {
        let serves = |server: &Server| !server.lacks_etcd() && server.is_port_open();
        !state.server(apiserver).lacks_etcd() || !state.apiservers().any(serves)
    });
    let is_in_trouble = |state: &State| match Condition::of(state, node, apiserver) {
        _ if !has_agent(state, node) || state.drops_flow(node, apiserver, connection.opened) => {
            true
        }
        Condition::Healthy | Condition::Leaving => false,
        Condition::WithoutEtcd => !stalls_together,
        Condition::Dead | Condition::Starved | Condition::Impaired => true,
    };
    let is_cut = matches!(connection.ended, Some((_, End::Broken)));
    let trouble = history.time_with(since, ended, is_in_trouble);
    let short_fault = match client.kind {
        ClientKind::Exec => SHORT_FAULT_OF_SESSION,
        _ => SHORT_FAULT,
    };
    if client.kind.has_watch()
        && !(is_cut && has_reason_to_rebalance(record, connection, answer))
        && !(is_cut && is_late_in_drain(record, connection, apiserver))
        && (trouble <= short_fault || is_cut && record.is_paused(node, ended))
        && history.throughout(answer.at, ended, goes_on)
    {
        verdict.check(3, !is_cut, || {
            let (node, apiserver) = (record.name(node), record.name(apiserver));
            let (at, trouble) = (seconds(ended), seconds(trouble));
            format!("a connection from {node} to {apiserver} was cut at {at}, after {trouble} of trouble")
        });
    }
}

/// Whether promise 3 allows the end of a connection because it has HTTP/2, and its apiserver had
/// closed its port some time before.
fn is_late_in_drain(record: &Record<'_>, connection: &Connection, apiserver: MachineId) -> bool {
    let (client, ended) = (record.client(connection), record.end_of(connection));
    let is_closed = |state: &State| !state.server(apiserver).is_port_open();
    client.kind != ClientKind::Exec
        && record
            .history
            .throughout(ended.saturating_sub(WEBHOOK_TIMEOUT), ended, is_closed)
}

fn can_be_rebalanced(record: &Record<'_>, connection: &Connection) -> bool {
    let kind = record.client(connection).kind;
    connection.is_proxied
        && matches!(
            kind,
            ClientKind::Kubelet | ClientKind::Leader | ClientKind::Quiet
        )
}

/// Whether promise 3 allows the end of a connection as rebalancing. The connection must be old. And
/// an apiserver was unavailable when it was opened, or its own is no longer preferred.
fn has_reason_to_rebalance(record: &Record<'_>, connection: &Connection, answer: Answer) -> bool {
    let (node, opened) = (record.client(connection).node, connection.opened);
    let ended = record.end_of(connection);
    let is_old = record
        .rebalance_after
        .is_some_and(|age| ended - opened >= age);
    let is_needless = record.has_all_available(node, opened, answer.at)
        && record.must_prefer(node, answer.apiserver, ended);
    can_be_rebalanced(record, connection) && is_old && !is_needless
}

/// Checks promise 5: no bytes are lost, corrupted or sent to a server outside the cluster.
pub(super) fn keeps_bytes(record: &Record<'_>, connection: &Connection, verdict: &mut Verdict) {
    let (client, history) = (record.client(connection), &record.history);
    let (node, opened, ended) = (client.node, connection.opened, record.end_of(connection));
    if !connection.is_proxied {
        return;
    }
    // An agent needs time to detect that an address belongs to a server outside the cluster.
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

    // A download must be complete only if the agent ran and the apiserver was healthy throughout,
    // and shortly before: an agent sees the end of a fault only at one of its next pings.
    let Some(answer) = connection.answer.filter(|answer| !answer.is_relayed) else {
        return;
    };
    let is_healthy = |state: &State| {
        has_agent(state, node) && Condition::of(state, node, answer.apiserver) == Condition::Healthy
    };
    let since = opened.saturating_sub(NOTICE_TIME);
    if client.kind != ClientKind::Download || history.throughout(since, ended, is_healthy) {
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

/// Checks promise 6: a new connection goes to a near apiserver.
pub(super) fn goes_near(record: &Record<'_>, connection: &Connection, verdict: &mut Verdict) {
    let node = record.client(connection).node;
    if let (Some(answer), Some(since)) = (connection.answer, connection.opened.checked_sub(MEMORY))
        && connection.is_proxied
        && record.has_agent(node, since, answer.at)
    {
        check_distance(record, node, answer, (since, answer.at), verdict);
    }
}

/// Checks promise 6: in a stable cluster, an HTTP/2 connection that has an idle moment returns to a
/// near apiserver, within `rebalance-after` and `RETURN_TIME`.
///
/// That excludes pods, `evict: false` and `rebalance-after: never`. Simulated agents have no
/// redirect, so their clients may also stay on the load balancer.
pub(super) fn returns(record: &Record<'_>, connection: &Connection, verdict: &mut Verdict) {
    let (node, ended) = (record.client(connection).node, record.end_of(connection));
    if let (Some(answer), Some(age)) = (connection.answer, record.rebalance_after)
        && let Some(since) = ended.checked_sub(age.saturating_add(RETURN_TIME))
        && can_be_rebalanced(record, connection)
        && !answer.is_relayed
        && record.is_stable(node, since, ended)
        && !record.may_be_paused(node, since, ended)
    {
        check_distance(record, node, answer, (since, ended), verdict);
    }
}

/// Compares a connection's apiserver with the nearest one that was healthy in `since..=at`.
fn check_distance(
    record: &Record<'_>,
    node: MachineId,
    answer: Answer,
    (since, at): (Ms, Ms),
    verdict: &mut Verdict,
) {
    let round_trips = |apiserver| {
        let states = record.history.spans(since, at);
        states.map(move |(.., state)| state.round_trip(node, apiserver, Traffic::Api).delay)
    };
    let healthy = record.healthy(node, since, at).into_iter();
    let Some((lowest, nearest)) = healthy
        .filter_map(|apiserver| Some((round_trips(apiserver).max()?, apiserver)))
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
        let (node, nearest, at) = (record.name(node), record.name(nearest), seconds(at));
        format!("{node} used {chosen} at {at}, although {nearest} was healthy, {lowest} ms away")
    });
}

/// Checks promise 8: each agent process limits its rate of health checks. Checks of the node's own
/// apiserver are exempt, because their cost does not grow with the cluster.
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
