//! 17, bytes delivered: if one end of a connection ends, the other end gets all bytes that the agent
//! has received, and then the same kind of end. No connection stays after its client has gone.
//!
//! Exempt are the agent's own resets, and the end of the agent. The bytes of a client that has gone
//! may be dropped after [`GONE_CLIENT_TIMEOUT`].

use prismesh::internal::engine::liveness::RemoteEnd;

use super::InvariantTally;
use super::conditions::Conditions;
use super::resets::{EXCUSED_FOR, server_was_silent, trusts};
use crate::sim::model::log::{ClientConn, ClientKind, UpstreamConn};
use crate::sim::model::state::{Ms, State};
use crate::sim::play::run::RunResult;

/// For how long an upstream may refuse the last bytes of a client that has gone.
const GONE_CLIENT_TIMEOUT: Ms = 60_000;
/// An agent may need this long to notice an end behind bytes that it has not read.
const NOTICE_DELAY: Ms = 1_500;

pub(crate) fn judge(result: &RunResult) -> InvariantTally {
    let mut tally = InvariantTally::new(17, "bytes delivered");
    let conditions = Conditions::itself(result);
    for client in &result.log.clients {
        let Some(upstream) = result.upstream(client) else {
            continue;
        };
        let at = client.agent_ended.map_or(result.ended, |(at, _)| at);
        if is_excused(result, upstream, at) {
            continue;
        }
        let was_silent = || server_was_silent(result, &conditions, client, upstream, at);
        let checks = [
            to_client(client, upstream, at, was_silent),
            to_upstream(client, upstream, at, was_silent),
            is_freed(client, at),
        ];
        for (holds, what) in checks.into_iter().flatten() {
            tally.check();
            if !holds {
                tally.violation(at, || {
                    format!(
                        "the connection of {} to {} that began at {} ms {what}: {:?} with the client, {:?} with the upstream",
                        result.names[client.node],
                        result.name_of(upstream.to),
                        client.opened,
                        client.transfer,
                        upstream.transfer
                    )
                });
            }
        }
    }
    tally
}

/// Whether a rule holds, and the words for its violation; [`None`] if the rule does not apply.
type Check = Option<(bool, &'static str)>;

fn to_client(
    client: &ClientConn,
    upstream: &UpstreamConn,
    at: Ms,
    was_silent: impl Fn() -> bool,
) -> Check {
    let (front, back) = client.transfer.zip(upstream.transfer)?;
    let is_own_reset = || at <= back.last_received + NOTICE_DELAY && was_silent();
    if back.remote_end == RemoteEnd::Open || front.remote_end == RemoteEnd::Gone || is_own_reset() {
        return None;
    }
    Some((
        front.sent >= back.received && front.has_sent_fin == back.has_received_fin,
        "did not pass on all bytes of the upstream and then its end",
    ))
}

/// Only pausing clients leave before their bytes were read.
fn to_upstream(
    client: &ClientConn,
    upstream: &UpstreamConn,
    at: Ms,
    was_silent: impl Fn() -> bool,
) -> Check {
    let (front, back) = client.transfer.zip(upstream.transfer)?;
    let applies = client.kind == ClientKind::Pausing
        && front.remote_end != RemoteEnd::Open
        && back.remote_end == RemoteEnd::Open
        && at < client.opened + GONE_CLIENT_TIMEOUT
        && !was_silent();
    applies.then_some((
        back.sent >= front.received && back.has_sent_fin == front.has_received_fin,
        "did not pass on all bytes of the client and then its end",
    ))
}

/// A modelled apiserver reads everything or nothing, so no slow progress can extend the time.
fn is_freed(client: &ClientConn, at: Ms) -> Check {
    let (gone, _) = client.ended?;
    (client.kind == ClientKind::Pausing).then_some((
        at <= gone + GONE_CLIENT_TIMEOUT + 2 * NOTICE_DELAY,
        "stayed after its client had gone",
    ))
}

/// Whether the agent was stopped or suspended, or had withdrawn its trust.
fn is_excused(result: &RunResult, upstream: &UpstreamConn, at: Ms) -> bool {
    let (n, run) = (upstream.by.0, upstream.holder);
    let stopped = result.log.runs.get(&run).and_then(|seen| seen.to);
    let is_ordinary = |state: &State| {
        state.machines[n].up
            && state.machines[n].agent.keeps_connections()
            && trusts(state, n, upstream.to)
    };
    stopped.is_some_and(|stopped| stopped <= at)
        || !result
            .history
            .throughout(at.saturating_sub(EXCUSED_FOR), at, is_ordinary)
}
