//! 4, no needless reset, and 5, timely reset: how established connections end.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use prismesh::internal::engine::liveness::RemoteEnd;

use super::InvariantTally;
use super::conditions::{Conditions, MAX_LOSS, ServerBehaviour, probe_interval};
use super::moves::may_move;
use crate::sim::model::log::{ClientConn, ClientKind, Transfer, UpstreamConn};
use crate::sim::model::state::{MAX_OVERLOAD_DELAY, MachineId, Mode, Ms, State, Traffic};
use crate::sim::play::run::RunResult;

/// A reset is justified if the peer was silent, or its process hung, for at least this long, in ms.
const MIN_SILENCE: Ms = 3_000;
/// The silence may have ended this long before the reset, because resets are spread.
const RESET_WITHIN: Ms = 1_500;
/// Packet loss, or a certificate that is no longer trusted, excuses a reset for this long.
pub(crate) const EXCUSED_FOR: Ms = 20_000;
/// A connection to a killed process is gone after this time.
const KILLED_LIMIT: Ms = 500;
/// A connection to a silent peer is gone after this time.
const SILENT_LIMIT: Ms = 6_000;
/// A connection to a peer that receives nothing and may go on sending is gone after this time: 6 s
/// after a client sends something, as a kubelet does every 10 s.
const INBOUND_DROPPED_LIMIT: Ms = 16_500;
/// A connection to a hung process is gone after this time.
const HUNG_LIMIT: Ms = 10_000;
/// The connection of a leader is gone after this time, whatever the fault and the cluster's size.
const LEADER_LIMIT: Ms = 8_000;
/// Other connections may stay longer by this share of the probe interval: N / 100 s for N nodes.
const PROBE_INTERVAL_DIVISOR: Ms = 5;
/// All nodes agree which apiserver lost etcd first if the next one loses it this much later.
const CLEAR_ORDER: Ms = 5_000;
/// While no other endpoint answers, a silence justifies a reset after this time: 45 s after the
/// last ack, which can be 2 s older than the silence.
const MIN_LONE_SILENCE: Ms = 43_000;
/// The same for HTTP/2: 6.5 s after the last ack.
const MIN_LONE_HTTP2_SILENCE: Ms = 4_500;
/// A connection to a silent peer is gone this much later, even if no other endpoint answers.
const LONE_SILENCE_MARGIN: Ms = 4_000;
/// An apiserver is slow if its answers take at least this much longer.
const SLOW: Ms = 490;
/// A starved process that runs for less than this time has not recovered.
const CPU_SLICE: Ms = 25;
/// After an apiserver was emptied, the next one may have to wait for this time.
const TURN_PAUSE: Ms = 30_000;
/// Longest probe interval for which [`HUNG_LIMIT`] holds unchanged: that of 200 nodes.
const MAX_PROBE_INTERVAL: Ms = 12_000;

pub(crate) fn judge(result: &RunResult) -> [InvariantTally; 2] {
    let mut resets = InvariantTally::new(4, "no needless reset");
    let mut lingering = InvariantTally::new(5, "timely reset");
    let conditions = Conditions::itself(result);
    for client in &result.log.clients {
        let Some(upstream) = result.upstream(client) else {
            continue;
        };
        check_reset(result, &conditions, client, upstream, &mut resets);
        // After the server has ended a connection, its client may pause for as long as it likes
        // (invariant 17).
        let is_open = |transfer: Transfer| transfer.remote_end == RemoteEnd::Open;
        if client.kind != ClientKind::Pausing || upstream.transfer.is_some_and(is_open) {
            check_lingering(result, &conditions, client, upstream, &mut lingering);
            check_sick(result, client, upstream, &mut lingering);
        }
    }
    [resets, lingering]
}

fn check_reset(
    result: &RunResult,
    conditions: &Conditions<'_>,
    client: &ClientConn,
    upstream: &UpstreamConn,
    tally: &mut InvariantTally,
) {
    let (n, run) = (upstream.by.0, upstream.holder);
    // `false` means that the agent closed this side first. If it did so on both sides, it has reset
    // the connection.
    let (Some((at, false)), Some((_, false))) = (client.agent_ended, upstream.ended) else {
        // The client or the server ended the connection. It still counts as a check if a fault
        // could have provoked a reset.
        let to = client.ended.map_or(result.ended, |(at, _)| at);
        if result
            .history
            .during(client.opened, to)
            .any(|state| state.faults > 0)
        {
            tally.check();
        }
        return;
    };
    let gone = result
        .log
        .runs
        .get(&run)
        .and_then(|seen| seen.gone)
        .is_some_and(|gone| gone <= at);
    if gone
        || !result
            .history
            .during(at.saturating_sub(EXCUSED_FOR), at)
            .all(|state| loss_is_low(state, n, upstream.to))
    {
        return;
    }
    tally.check();
    let trusted = result
        .history
        .during(at.saturating_sub(EXCUSED_FOR), at)
        .all(|state| trusts(state, n, upstream.to));
    // Data that the path drops is not acknowledged.
    let conn = client.upstream.unwrap_or_default();
    let swallowed = result
        .log
        .swallowed
        .get(&conn)
        .is_some_and(|since| *since + MIN_SILENCE <= at);
    if !trusted
        || swallowed
        || may_move(result, client, upstream, at)
        || client.kind.is_http2() && was_sick(result, n, upstream.to, at)
    {
        return;
    }
    let fault = if !server_was_silent(result, conditions, client, upstream, at) {
        "whose peer was neither silent nor hung"
    } else if had_nowhere_to_go(result, conditions, client, upstream, at) {
        "although no other endpoint answered"
    } else {
        return;
    };
    tally.violation(at, || {
        format!(
            "{} reset a connection to {}, {fault}",
            result.names[n],
            result.name_of(upstream.to)
        )
    });
}

/// Whether no other endpoint has answered the node during the outage of this connection's endpoint,
/// which is still too short for a reset.
fn had_nowhere_to_go(
    result: &RunResult,
    conditions: &Conditions<'_>,
    client: &ClientConn,
    upstream: &UpstreamConn,
    at: Ms,
) -> bool {
    let n = upstream.by.0;
    let outages = outages(&conditions.of(n, upstream.to));
    let Some(outage) = outages
        .iter()
        .rfind(|outage| outage.from + MIN_SILENCE <= at)
    else {
        return false;
    };
    let to = outage.to.unwrap_or(at).min(at);
    let answered = |other: &SocketAddr| {
        let changes = conditions.of(n, *other);
        let first = changes.partition_point(|(from, _)| *from <= outage.from);
        let mut during = changes[first.saturating_sub(1)..]
            .iter()
            .take_while(|(from, _)| *from < to);
        // A kept connection of a probe is still served in most of the other behaviours.
        during.any(|(_, behaviour)| limit_of(*behaviour).is_none())
    };
    let mut others = result.history.at(at).servers.keys();
    to + RESET_WITHIN >= at
        && at < outage.from + min_lone_silence(client, outage.behaviour)
        && !others.any(|other| *other != upstream.to && answered(other))
}

fn min_lone_silence(client: &ClientConn, behaviour: ServerBehaviour) -> Ms {
    if client.kind.is_http2() && behaviour != ServerBehaviour::Hung {
        MIN_LONE_HTTP2_SILENCE
    } else {
        MIN_LONE_SILENCE
    }
}

/// Whether the agent of `n` may have emptied the apiserver of its HTTP/2 connections.
pub(crate) fn was_sick(result: &RunResult, n: MachineId, e: SocketAddr, at: Ms) -> bool {
    alone_lost_etcd(result, n, e, at) || alone_was_slow(result, e, at)
}

/// Whether the handshakes of an apiserver were slow for [`MIN_SILENCE`] until a moment ago, while
/// those of another apiserver could be quick.
fn alone_was_slow(result: &RunResult, e: SocketAddr, at: Ms) -> bool {
    let is_slow = |state: &State| {
        state.servers.get(&e).is_some_and(|server| {
            server.mode.delay() >= SLOW || matches!(server.mode, Mode::NoDescriptors | Mode::Hung)
        })
    };
    let is_alone = |state: &State| {
        let mut others = state.servers.iter().filter(|(other, _)| **other != e);
        is_slow(state)
            && others.any(|(_, other)| {
                let may_be_quick =
                    other.mode.delay() < SLOW || matches!(other.mode, Mode::Capacity(_));
                other.backends.is_none() && other.mode.serves() && may_be_quick
            })
    };
    let until = at.saturating_sub(RESET_WITHIN);
    // What has arrived during an overload keeps its delay when the overload ends.
    let backlog = result.history.at(until.saturating_sub(MAX_OVERLOAD_DELAY));
    let mode = backlog.servers.get(&e).map(|server| server.mode);
    let was_slow = (at.saturating_sub(MIN_SILENCE) / CPU_SLICE..=until / CPU_SLICE)
        .map(|slice| slice * CPU_SLICE)
        .all(|from| result.history.during(from, from + CPU_SLICE).any(is_slow));
    matches!(mode, Some(Mode::Capacity(_)))
        || was_slow && result.history.during(until, at).any(is_alone)
}

fn has_lost_etcd(state: &State, e: SocketAddr) -> bool {
    state
        .servers
        .get(&e)
        .is_some_and(|server| server.mode == Mode::EtcdFrozen)
}

/// Whether an apiserver was without etcd for [`MIN_SILENCE`] until a moment ago, and another
/// apiserver had etcd for some of that time. An apiserver does not count while `n` knows of another
/// that lost etcd clearly before it, and less than [`TURN_PAUSE`] ago.
fn alone_lost_etcd(result: &RunResult, n: MachineId, e: SocketAddr, at: Ms) -> bool {
    // The last failed check may be a second older than the order.
    let until = at.saturating_sub(RESET_WITHIN + 1_000);
    let is_alone = |state: &State| {
        let mut others = state.servers.iter();
        has_lost_etcd(state, e)
            && others.any(|(_, other)| other.backends.is_none() && other.mode == Mode::Ready)
    };
    let since = result.history.since(until, |state| has_lost_etcd(state, e));
    let is_second = |since: Ms| {
        let servers = &result.history.at(at).servers;
        let is_first = |other: SocketAddr| {
            let from = since.saturating_sub(CLEAR_ORDER);
            let began = result
                .history
                .since(at, |state| has_lost_etcd(state, other));
            began.is_some_and(|began| at < began + TURN_PAUSE)
                && result.history.throughout(from, at, |state| {
                    has_lost_etcd(state, other) && hears_claims(state, n, other)
                })
        };
        servers.iter().any(|(other, server)| {
            servers
                .get(&e)
                .is_some_and(|own| own.machine != server.machine)
                && is_first(*other)
        })
    };
    since.is_some_and(|since| since + MIN_SILENCE <= at && !is_second(since))
        && result.history.during(until, at).any(is_alone)
}

/// Whether the server that a connection reached was silent or hung: the endpoint, or the apiserver
/// behind the load balancer.
pub(crate) fn server_was_silent(
    result: &RunResult,
    conditions: &Conditions<'_>,
    client: &ClientConn,
    upstream: &UpstreamConn,
    at: Ms,
) -> bool {
    let behind = client
        .upstream
        .and_then(|conn| result.log.behind.get(&conn));
    let balancer = result
        .history
        .at(at)
        .servers
        .get(&upstream.to)
        .map(|server| server.machine);
    let heard = result
        .log
        .heard
        .get(&(upstream.holder, upstream.to))
        .map_or(&[][..], Vec::as_slice);
    let heard = heard.iter().any(|heard| {
        (at.saturating_sub(MIN_SILENCE) + 1..at.saturating_sub(RESET_WITHIN)).contains(heard)
    });
    was_silent(&conditions.of(upstream.by.0, upstream.to), heard, at)
        || behind.zip(balancer).is_some_and(|(backend, balancer)| {
            was_silent(&conditions.of(balancer, *backend), heard, at)
        })
}

/// Whether an endpoint was silent or hung for [`MIN_SILENCE`], until at most [`RESET_WITHIN`] ago.
/// An endpoint without file descriptors looks hung to a node that has not `heard` from it on any
/// connection.
fn was_silent(changes: &[(Ms, ServerBehaviour)], heard: bool, at: Ms) -> bool {
    let silent = |behaviour: &ServerBehaviour| match behaviour {
        ServerBehaviour::Silent | ServerBehaviour::InboundDropped | ServerBehaviour::Hung => true,
        ServerBehaviour::Starved => !heard,
        _ => false,
    };
    let mut since = None;
    let mut spans = Vec::new();
    for (from, behaviour) in changes.iter().filter(|(from, _)| *from <= at) {
        match (silent(behaviour), since) {
            (true, None) => since = Some(*from),
            (true, Some(_)) => {}
            (false, Some(began)) => {
                spans.push((began, *from));
                since = None;
            }
            (false, None) => {}
        }
    }
    spans.extend(since.map(|began| (began, at)));
    spans
        .iter()
        .any(|(from, to)| to - from >= MIN_SILENCE && to + RESET_WITHIN >= at)
}

pub(crate) fn loss_is_low(state: &State, n: MachineId, e: SocketAddr) -> bool {
    let there = state.machine_at(e.ip(), n);
    there.is_none_or(|there| {
        [
            state.link(n, there, Traffic::Api),
            state.link(there, n, Traffic::Api),
        ]
        .iter()
        .all(|link| link.loss <= MAX_LOSS)
    })
}

pub(crate) fn trusts(state: &State, n: MachineId, e: SocketAddr) -> bool {
    let verified = |ca| state.machines[n].trusts.contains(ca);
    state.permits(n, e)
        && state
            .servers
            .get(&e)
            .is_none_or(|server| server.backends.is_some() || verified(&server.ca))
}

fn check_lingering(
    result: &RunResult,
    conditions: &Conditions<'_>,
    client: &ClientConn,
    upstream: &UpstreamConn,
    tally: &mut InvariantTally,
) {
    let (n, run) = upstream.by;
    let (opened, open_until) = lifetime(result, client, upstream);
    for dead in outages(&conditions.of(n, upstream.to)) {
        if dead.from < opened || dead.from > open_until {
            continue;
        }
        let bound = match dead.bound {
            KILLED_LIMIT if reset_arrives(result, n, upstream.to, dead.from) => KILLED_LIMIT,
            KILLED_LIMIT => SILENT_LIMIT,
            // The agent notices a silent peer on the connection itself, at any cluster size. Without
            // a claim, only periodic probes find a hang, so this limit grows with their interval,
            // plus a fifth for jitter.
            HUNG_LIMIT => limit_with_claims(result, client, upstream, dead.from).unwrap_or(
                HUNG_LIMIT
                    + 2 * (probe_interval(result, run, dead.from) * 6 / 5)
                        .saturating_sub(MAX_PROBE_INTERVAL),
            ),
            bound => bound,
        };
        // The window of an upload may be closed, and is then probed only every two minutes.
        let limit = min_lone_silence(client, dead.behaviour) + LONE_SILENCE_MARGIN;
        let alone = Some(dead.from + limit).filter(|by| {
            dead.behaviour == ServerBehaviour::Silent
                && dead.bound == SILENT_LIMIT
                && client.kind != ClientKind::Exchange
                && *by <= result.ended
                && result
                    .history
                    .throughout(dead.from, *by, |state| state.machines[n].agent.runs())
        });
        let Some(by) = deadline(result, n, upstream.to, dead.from, bound)
            .into_iter()
            .chain(alone)
            .min()
            .filter(|by| dead.to.is_none_or(|to| *by < to))
        else {
            continue;
        };
        tally.check();
        if open_until > by {
            tally.violation(by, || {
                format!(
                    "{} still had a connection to {}, {:?} since {} ms, at {by} ms; it ended at {open_until} ms",
                    result.names[n],
                    result.name_of(upstream.to),
                    dead.behaviour,
                    dead.from
                )
            });
        }
    }
}

/// When a connection was established, and until when it was open.
fn lifetime(result: &RunResult, client: &ClientConn, upstream: &UpstreamConn) -> (Ms, Ms) {
    let ends = [
        client.ended.map(|(at, _)| at),
        upstream.ended.map(|(at, _)| at),
    ];
    let end = ends.into_iter().flatten().min().unwrap_or(result.ended);
    (client.first_byte.unwrap_or(client.opened), end)
}

/// Whether `e` is an apiserver that `n` reaches directly and nearby, and whose node `n` hears.
fn hears_claims(state: &State, n: MachineId, e: SocketAddr) -> bool {
    state.servers.get(&e).is_some_and(|server| {
        server.backends.is_none()
            && state.gossips(n, server.machine)
            && state.both_directions(n, server.machine, Traffic::Api, 0.0)
            && state.round_trip(n, server.machine) < 100
    })
}

/// How long a connection may outlive a hang or a loss of etcd that begins at `from`; [`None`] if its
/// node does not hear the claims of the apiserver's node for that long.
fn limit_with_claims(
    result: &RunResult,
    client: &ClientConn,
    upstream: &UpstreamConn,
    from: Ms,
) -> Option<Ms> {
    let (n, run) = upstream.by;
    let limit = match client.kind {
        ClientKind::Leader => LEADER_LIMIT,
        _ => LEADER_LIMIT + probe_interval(result, run, from) / PROBE_INTERVAL_DIVISOR,
    };
    let hears = |state: &State| hears_claims(state, n, upstream.to);
    result
        .history
        .throughout(from, from + limit, hears)
        .then_some(limit)
}

/// Checks that an HTTP/2 connection leaves an apiserver that has lost etcd or is very slow, if that
/// apiserver has the turn.
fn check_sick(
    result: &RunResult,
    client: &ClientConn,
    upstream: &UpstreamConn,
    tally: &mut InvariantTally,
) {
    let (n, e) = (upstream.by.0, upstream.to);
    let (opened, open_until) = lifetime(result, client, upstream);
    let is_the_only_one = |state: &State| {
        state.servers.get(&e).is_some_and(|sick| {
            let mut others = state.servers.values();
            matches!(sick.mode, Mode::EtcdFrozen | Mode::Slow(1_100..))
                && others
                    .all(|other| other.mode != Mode::EtcdFrozen || other.machine == sick.machine)
        })
    };
    // A fault of another apiserver, or of the path to it, may have taken the turn.
    let has_turn = |state: &State| {
        state.servers.iter().all(|(other, server)| {
            *other == e
                || server.backends.is_some()
                || state.both_directions(n, server.machine, Traffic::Api, 0.0)
                    && !matches!(
                        server.mode,
                        Mode::Hung | Mode::NoDescriptors | Mode::Dropping
                    )
                    && server.mode.delay() < SLOW
        })
    };
    let changes = result.history.changes();
    for from in changes.filter(|at| (opened..=open_until).contains(at)) {
        if result.history.since(from, is_the_only_one) != Some(from) {
            continue;
        }
        let Some(by) = limit_with_claims(result, client, upstream, from).map(|limit| from + limit)
        else {
            continue;
        };
        if by > result.ended
            || !client.kind.is_http2()
            || !result.history.throughout(from, by, is_the_only_one)
            || !result
                .history
                .throughout(from.saturating_sub(TURN_PAUSE), by, has_turn)
            || result.history.all_usable(n, (from, by), 0.0).is_empty()
        {
            continue;
        }
        tally.check();
        if open_until > by {
            tally.violation(by, || {
                format!(
                    "{} still had a connection to {}, sick since {from} ms, at {by} ms; it ended at {open_until} ms",
                    result.names[n],
                    result.name_of(e),
                )
            });
        }
    }
}

/// The kernel of a dead process sends RST once, and a poor path may lose it.
fn reset_arrives(result: &RunResult, n: MachineId, e: SocketAddr, at: Ms) -> bool {
    let state = result.history.at(at);
    state
        .machine_at(e.ip(), n)
        .is_some_and(|there| state.both_directions(n, there, Traffic::Api, MAX_LOSS))
}

/// A period in which an endpoint was dead, in one way or several.
struct Outage {
    from: Ms,
    to: Option<Ms>,
    behaviour: ServerBehaviour,
    /// How long a connection may outlive the beginning: the longest limit of all behaviours in the
    /// period.
    bound: Ms,
}

/// How long a connection may outlive the beginning of this behaviour; [`None`] if it may stay.
fn limit_of(behaviour: ServerBehaviour) -> Option<Ms> {
    match behaviour {
        ServerBehaviour::Dead => Some(KILLED_LIMIT),
        ServerBehaviour::Silent => Some(SILENT_LIMIT),
        ServerBehaviour::InboundDropped => Some(INBOUND_DROPPED_LIMIT),
        ServerBehaviour::Hung => Some(HUNG_LIMIT),
        _ => None,
    }
}

fn outages(changes: &[(Ms, ServerBehaviour)]) -> Vec<Outage> {
    let mut outages: Vec<Outage> = Vec::new();
    for (at, behaviour) in changes {
        let bound = limit_of(*behaviour);
        let under_way = outages.last_mut().filter(|outage| outage.to.is_none());
        match (bound, under_way) {
            (Some(bound), Some(outage)) => outage.bound = outage.bound.max(bound),
            (Some(bound), None) => outages.push(Outage {
                from: *at,
                to: None,
                behaviour: *behaviour,
                bound,
            }),
            (None, Some(outage)) => outage.to = Some(*at),
            (None, None) => {}
        }
    }
    outages
}

/// The deadline for a connection to an endpoint that died at `t0`. The agent resets a connection
/// only if the client has somewhere else to go, so `bound` counts from when another endpoint is
/// usable. No endpoint is usable during a handover, so `bound` begins again after it. [`None`] if
/// no other endpoint becomes usable.
fn deadline(result: &RunResult, n: MachineId, dead: SocketAddr, t0: Ms, bound: Ms) -> Option<Ms> {
    let servers = result
        .history
        .during(t0, result.ended)
        .flat_map(|state| state.servers.keys().copied().collect::<Vec<_>>());
    let others: BTreeSet<SocketAddr> = servers.filter(|e| *e != dead).collect();
    let starts: BTreeSet<Ms> = std::iter::once(t0)
        .chain(result.history.usability_changes().filter(|at| *at > t0))
        .collect();
    for from in starts {
        let by = from + bound;
        if by > result.ended {
            return None;
        }
        if others
            .iter()
            .any(|e| result.history.usable(n, *e, (from, by), MAX_LOSS))
        {
            return Some(by);
        }
    }
    None
}
