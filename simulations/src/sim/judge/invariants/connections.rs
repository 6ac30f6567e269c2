//! 1, no needless error, and 2, no needless wait: how new connections of clients go.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::InvariantTally;
use super::conditions::{
    Conditions, MAX_LOSS, ServerBehaviour, behaviour, foreign, probe_interval, run_at,
};
use crate::sim::model::log::{AgentRun, ClientConn, ClientEnd, Dial};
use crate::sim::model::state::{ConnId, MachineId, Mode, Ms, RunId, State, Traffic};
use crate::sim::play::run::RunResult;

/// A client may wait this much longer than the slowest usable upstream needs to answer.
const TOLERANCE: Ms = 50;
/// Additional wait for each upstream that fell silent too recently to be detected.
const SILENT_ALLOWANCE: Ms = 300;
/// Additional wait for each upstream that began to hang too recently to be detected.
const HUNG_ALLOWANCE: Ms = 2_000;
/// Time, in addition to one probe interval, in which a failure cannot have been detected.
const UNDETECTED: Ms = 1_500;
/// One of this many probes of a ready endpoint uses a new connection.
const FRESH_ONE_IN: Ms = 4;
/// Maximum duration of a probe of a usable endpoint.
const MAX_PROBE_TIME: Ms = 500;
/// Maximum age of what the load balancer knows of its backends: a check, its timeout, and the pause
/// between two checks.
const BALANCER_DELAY: Ms = 4_000;
/// A process listens within this time after its start.
const LISTENS_WITHIN: Ms = 1_000;

pub(crate) fn judge(result: &RunResult) -> [InvariantTally; 2] {
    let mut errors = InvariantTally::new(1, "no needless error");
    let mut waits = InvariantTally::new(2, "no needless wait");
    let conditions = Conditions::new(result);
    for (number, client) in result
        .log
        .clients
        .iter()
        .enumerate()
        .filter(|(_, client)| client.kind.is_proxied())
    {
        let Some(end) = client.first_byte.or(client.ended.map(|(at, _)| at)) else {
            continue;
        };
        let Some(hello) = client.hello else {
            not_listening(result, client, &mut errors);
            continue;
        };
        let usable = result
            .history
            .all_usable(client.node, (client.opened, end), MAX_LOSS);
        if usable.is_empty() {
            continue;
        }
        let name = || format!("connection {number} of {}", result.names[client.node]);
        if !over(client) {
            errors.check();
        }
        // A client that gave up has waited too long, which is a matter for invariant 2.
        if client.failed() && !gave_up(client) {
            let usable: Vec<String> = usable.iter().map(|e| result.name_of(*e)).collect();
            errors.violation(end, || {
                format!(
                    "{}, opened at {} ms, got no answer ({}), although {} was usable",
                    name(),
                    client.opened,
                    client.ending(),
                    usable.join(", ")
                )
            });
            continue;
        }
        // The agent may also dial an endpoint that answers but is not usable, because TCP hides
        // loss on its path from the agent.
        let dialled_endpoints = dialled_endpoints(
            result,
            run_at(result, client.node, hello),
            client.opened,
            end,
        );
        let answers = dialled_endpoints.into_iter().filter(|e| {
            behaviour(result.history.at(hello), client.node, *e) == ServerBehaviour::Fine
        });
        let own = usable
            .iter()
            .copied()
            .chain(answers)
            .map(|e| base_time(result, client.node, e, hello, end))
            .max()
            .unwrap_or(0);
        let allowed = own
            + TOLERANCE
            + allowances(result, &conditions, client, hello, end)
            + verification_time(result, client, &usable)
            + too_recent_to_know(result, client, &usable, hello, end);
        if client.first_byte.is_some() || gave_up(client) || end - hello > allowed {
            waits.check();
        }
        if end - hello > allowed {
            waits.violation(hello, || {
                format!(
                    "{} waited {} ms, of which {allowed} are explained",
                    name(),
                    end - hello
                )
            });
        }
    }
    [errors, waits]
}

/// Whether the client was still waiting when the simulation ended.
fn over(client: &ClientConn) -> bool {
    client.first_byte.is_none() && matches!(client.ended, Some((_, ClientEnd::Over)))
}

fn gave_up(client: &ClientConn) -> bool {
    matches!(client.ended, Some((_, ClientEnd::GaveUp)))
}

/// A refused connection is a violation if the agent was running, because a running agent must
/// listen.
fn not_listening(result: &RunResult, client: &ClientConn, errors: &mut InvariantTally) {
    let Some((end, ClientEnd::Refused)) = client.ended else {
        return;
    };
    let serves = |run: &AgentRun| {
        run.machine == client.node
            && run.from + LISTENS_WITHIN <= client.opened
            && run.to.is_none_or(|to| to > end)
    };
    if result.log.runs.values().any(serves) {
        errors.check();
        errors.violation(end, || {
            format!(
                "{} refused a connection although its agent ran",
                result.names[client.node]
            )
        });
    }
}

/// The wait that faults explain: failures that the agent cannot have detected yet, refused dials,
/// and lost packets.
fn allowances(
    result: &RunResult,
    conditions: &Conditions<'_>,
    client: &ClientConn,
    hello: Ms,
    end: Ms,
) -> Ms {
    let n = client.node;
    let Some(run) = run_at(result, n, hello) else {
        return 0;
    };
    let from = hello.saturating_sub(probe_interval(result, run, hello) + UNDETECTED);
    let servers: BTreeSet<SocketAddr> = result
        .history
        .during(from, end)
        .flat_map(|state| state.servers.keys().copied().collect::<Vec<_>>())
        .collect();
    let dialled = dialled_endpoints(result, Some(run), client.opened, end);
    let silent = |behaviour| {
        matches!(
            behaviour,
            ServerBehaviour::Silent | ServerBehaviour::InboundDropped | ServerBehaviour::Full
        )
    };
    let hung = |behaviour| matches!(behaviour, ServerBehaviour::Hung | ServerBehaviour::Late);
    // Probes on a kept connection and short requests are still answered. One probe in four uses a
    // new connection with a long ClientHello.
    let starved = |behaviour| {
        matches!(
            behaviour,
            ServerBehaviour::Starved | ServerBehaviour::Narrow
        )
    };
    let fresh = hello
        .saturating_sub(FRESH_ONE_IN * probe_interval(result, run, hello) * 6 / 5 + UNDETECTED);
    let before = hello.saturating_sub(1);
    let fell_silent = conditions.began(n, &servers, silent, (from, before));
    // After a late answer on a kept connection the agent probes on a new connection, whose
    // handshake and answer are both late too.
    let probed = |e: &&SocketAddr| 3 * base_time(result, n, **e, from, before);
    let hung_lately = |e: &&SocketAddr| {
        conditions.began(n, [*e], hung, (from.saturating_sub(probed(e)), before)) > 0
    };
    let hang = servers.iter().filter(hung_lately).count() as u64
        + conditions.began(n, &servers, starved, (fresh, before));
    let meanwhile = conditions.began(
        n,
        &dialled,
        |behaviour| silent(behaviour) || hung(behaviour) || starved(behaviour),
        (hello, end),
    );
    let refusals: Ms = dialled
        .iter()
        .filter(|e| refuses(result, n, **e, (hello, end)))
        .map(|e| base_time(result, n, *e, hello, end))
        .sum();
    let half = half_working(result, conditions, n, hello, &dialled);
    fell_silent * SILENT_ALLOWANCE
        + (hang + meanwhile + half) * HUNG_ALLOWANCE
        + refusals
        + retransmissions(result, run, client.opened, end)
}

/// Counts the dialled load balancers that work, but have a hung backend or may not have noticed a
/// change of their backends. A connection through such a load balancer can hang, and the agent
/// cannot know that in advance.
fn half_working(
    result: &RunResult,
    conditions: &Conditions<'_>,
    n: MachineId,
    hello: Ms,
    dialled: &BTreeSet<SocketAddr>,
) -> u64 {
    let state = result.history.at(hello);
    let half = dialled.iter().filter(|e| {
        let works = state
            .servers
            .get(e)
            .is_some_and(|server| server.backends.is_some() && server.mode == Mode::Ready);
        let since = hello.saturating_sub(BALANCER_DELAY);
        let changes = conditions.of(n, **e);
        let first = changes
            .partition_point(|(at, _)| *at <= since)
            .saturating_sub(1);
        let hung = changes[first..]
            .iter()
            .take_while(|(at, _)| *at <= hello)
            .any(|(_, behaviour)| *behaviour == ServerBehaviour::Hung);
        let behind = |state: &State| {
            state
                .servers
                .get(e)
                .and_then(|server| server.backends.clone())
        };
        let others = result
            .history
            .during(since, hello)
            .any(|then| behind(then) != behind(state));
        works && (hung || others)
    });
    half.count() as u64
}

/// Whether an endpoint refused connections meanwhile, or another process took its place. Learning
/// that takes time.
fn refuses(result: &RunResult, n: MachineId, e: SocketAddr, (from, to): (Ms, Ms)) -> bool {
    let process = |state: &State| state.servers.get(&e).map(|server| server.incarnation);
    let first = process(result.history.at(from));
    result.history.during(from, to).any(|state| {
        matches!(
            behaviour(state, n, e),
            ServerBehaviour::Dead | ServerBehaviour::Closed
        ) || process(state) != first
    })
}

/// The time that a client may wait for a first probe. An endpoint needs that probe if this process
/// has not verified it, or if a foreign server has been at its address since.
fn verification_time(result: &RunResult, client: &ClientConn, usable: &BTreeSet<SocketAddr>) -> Ms {
    let Some(run) = run_at(result, client.node, client.opened) else {
        return 0;
    };
    let state = result.history.at(client.opened);
    let began = result.log.runs.get(&run).map_or(0, |seen| seen.from);
    let verified = |e: &SocketAddr| {
        let by = |first: u64, last: u64| {
            let mut verifications = result
                .log
                .verifications
                .range((run, *e, first)..=(run, *e, last));
            verifications.any(|(_, at)| *at <= client.opened)
        };
        let was_foreign = result
            .history
            .during(began, client.opened)
            .any(|state| foreign(state, client.node, *e));
        match state.servers.get(e) {
            // The apiserver that replaces a foreign server is a new process, and needs a
            // verification of its own.
            Some(server) if was_foreign => {
                server.backends.is_none() && by(server.incarnation, server.incarnation)
            }
            _ => state.machines[client.node].configured.contains(e) || by(0, u64::MAX),
        }
    };
    if usable.iter().any(verified) {
        0
    } else {
        waiting_probe_interval(result) + MAX_PROBE_TIME
    }
}

/// Probe interval while clients wait, in ms.
fn waiting_probe_interval(result: &RunResult) -> Ms {
    500.max(result.names.len() as Ms * 10)
}

/// How long a client may wait if all usable endpoints became usable so recently that probes may
/// have missed them. Other endpoints may have been tried first, or the client waited for the next
/// probe.
fn too_recent_to_know(
    result: &RunResult,
    client: &ClientConn,
    usable: &BTreeSet<SocketAddr>,
    hello: Ms,
    end: Ms,
) -> Ms {
    let n = client.node;
    let Some(run) = run_at(result, n, hello) else {
        return 0;
    };
    let since = hello.saturating_sub(probe_interval(result, run, hello) + UNDETECTED);
    if usable
        .iter()
        .any(|e| result.history.usable(n, *e, (since, end), MAX_LOSS))
    {
        return 0;
    }
    let dialled = dialled_endpoints(result, Some(run), client.opened, end);
    let cost = |e: &SocketAddr| match behaviour(result.history.at(hello), n, *e) {
        ServerBehaviour::Silent | ServerBehaviour::InboundDropped | ServerBehaviour::Full => {
            SILENT_ALLOWANCE
        }
        ServerBehaviour::Hung | ServerBehaviour::Narrow | ServerBehaviour::Starved => {
            HUNG_ALLOWANCE
        }
        ServerBehaviour::Fine
        | ServerBehaviour::Late
        | ServerBehaviour::Dead
        | ServerBehaviour::Closed
        | ServerBehaviour::Foreign => base_time(result, n, *e, hello, end),
    };
    dialled
        .difference(usable)
        .map(cost)
        .sum::<Ms>()
        .max(waiting_probe_interval(result))
}

/// Dials of a process while a client waited.
fn dials_between(
    result: &RunResult,
    run: Option<RunId>,
    from: Ms,
    to: Ms,
) -> impl Iterator<Item = &(ConnId, Dial)> {
    let before = result
        .log
        .dials
        .partition_point(|(_, dialled)| dialled.at < from);
    let meanwhile = result.log.dials[before..]
        .iter()
        .take_while(move |(_, dialled)| dialled.at <= to);
    meanwhile.filter(move |(_, dialled)| Some(dialled.run) == run)
}

/// The endpoints that a process dialled while a client waited.
fn dialled_endpoints(
    result: &RunResult,
    run: Option<RunId>,
    from: Ms,
    to: Ms,
) -> BTreeSet<SocketAddr> {
    dials_between(result, run, from, to)
        .map(|(_, dialled)| dialled.to)
        .collect()
}

/// How long these dials waited until lost packets were sent again.
fn retransmissions(result: &RunResult, run: RunId, from: Ms, to: Ms) -> Ms {
    let dialled: BTreeSet<ConnId> = dials_between(result, Some(run), from, to)
        .map(|(conn, _)| *conn)
        .collect();
    // The load balancer's own connections lose packets as well.
    let waits = result.log.retries.values().flat_map(|retries| {
        let first = retries.partition_point(|(at, ..)| *at < from);
        let meanwhile = retries[first..].iter().take_while(|(at, ..)| *at <= to);
        meanwhile
            .filter(|(_, conn, _)| dialled.contains(&result.log.front(*conn)))
            .map(|(.., wait)| wait)
    });
    waits.sum()
}

/// Time that an upstream needs by itself: round trips of the dial and of the ClientHello, and its
/// own work.
fn base_time(result: &RunResult, n: MachineId, e: SocketAddr, from: Ms, to: Ms) -> Ms {
    result
        .history
        .during(from, to)
        .map(|state| base_time_now(state, n, e))
        .max()
        .unwrap_or(0)
}

fn base_time_now(state: &State, n: MachineId, e: SocketAddr) -> Ms {
    let Some(server) = state.servers.get(&e) else {
        return 0;
    };
    let trip = |one, other| {
        [
            state.link(one, other, Traffic::Api),
            state.link(other, one, Traffic::Api),
        ]
        .iter()
        .map(|link| {
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "milliseconds"
            )]
            let max = (f64::from(link.delay) * (1.0 + link.jitter)).ceil() as Ms;
            max
        })
        .sum::<Ms>()
    };
    let behind = server
        .backends
        .iter()
        .flat_map(|all| all.iter())
        .filter_map(|backend| {
            let it = state.servers.get(backend)?;
            Some(2 * trip(server.machine, it.machine) + it.mode.delay())
        });
    2 * trip(n, server.machine)
        + server.mode.delay()
        + behind.max().unwrap_or(0)
        + crate::sim::model::state::HELLO_DURATION
}
