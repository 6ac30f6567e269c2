//! How fast nodes notice that an apiserver came or went: when it did, by the world's history, and when the agents' routings
//! followed. Nothing is judged here.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use prismesh::engine::Routing;
use prismesh::engine::event::HealthState;
use serde::{Deserialize, Serialize};

use crate::sim::model::log::AgentRun;
use crate::sim::model::state::{MachineId, Ms, State};
use crate::sim::play::run::RunResult;

/// Maximum number of changes of one run: an apiserver that flaps has many.
const MAX_CHANGES: usize = 16;

pub(crate) fn of(result: &RunResult) -> Vec<Convergence> {
    let mut turns: Vec<(Ms, Ms, SocketAddr, ServerChange)> =
        servers(result).into_iter().flat_map(|server| turns(result, server)).collect();
    turns.sort_by_key(|(at, _, server, _)| (*at, *server));
    turns.truncate(MAX_CHANGES);
    turns.into_iter().filter_map(|(at, until, server, what)| notice(result, (at, until), server, what)).collect()
}

fn servers(result: &RunResult) -> BTreeSet<SocketAddr> {
    let states = result.history.during(0, result.ended);
    let servers = states.flat_map(|state| state.servers.iter().filter(|(_, server)| server.backends.is_none()));
    servers.map(|(addr, _)| *addr).collect()
}

/// When an apiserver began or ceased to serve, and until when that lasted.
fn turns(result: &RunResult, server: SocketAddr) -> Vec<(Ms, Ms, SocketAddr, ServerChange)> {
    let mut turns: Vec<(Ms, Ms, SocketAddr, ServerChange)> = Vec::new();
    let mut served = serves(result.history.at(0), server);
    // The stop at the end of the run does not count.
    for at in result.history.changes().filter(|at| (1..result.ended).contains(at)) {
        let now = serves(result.history.at(at), server);
        if now != served {
            if let Some((_, until, ..)) = turns.last_mut() {
                *until = at;
            }
            turns.push((at, result.ended - 1, server, if now { ServerChange::Came } else { ServerChange::Went }));
            served = now;
        }
    }
    turns
}

fn serves(state: &State, server: SocketAddr) -> bool {
    let Some(server) = state.servers.get(&server) else { return false };
    server.mode.serves() && !server.expired && state.machines.get(server.machine).is_some_and(|machine| machine.up)
}

fn notice(result: &RunResult, (at, until): (Ms, Ms), server: SocketAddr, what: ServerChange) -> Option<Convergence> {
    let named: Vec<MachineId> = match what {
        ServerChange::Came => result.in_service(at, until).into_iter().collect(),
        // A node that did not use it cannot leave it.
        ServerChange::Went => result
            .in_service(at, until)
            .into_iter()
            .filter(|node| result.routing(*node, at).is_some_and(|it| uses(it, server)))
            .collect(),
    };
    let mut after_ms: Vec<Ms> =
        named.iter().filter_map(|node| Some(noticed(result, *node, (at, until), server, what)? - at)).collect();
    after_ms.sort_unstable();
    let apiserver = result.name_of(server);
    (!named.is_empty()).then_some(Convergence { what, apiserver, at, nodes: named.len(), after_ms })
}

/// Whether a routing uses an endpoint.
fn uses(routing: &Routing, server: SocketAddr) -> bool {
    let counts = |state| matches!(state, HealthState::Ready | HealthState::Draining);
    routing.upstreams.iter().any(|upstream| upstream.endpoint.addr() == server && counts(upstream.state))
}

/// When a node's routing first followed the change, in `at..=until`.
fn noticed(result: &RunResult, node: MachineId, (at, until): (Ms, Ms), server: SocketAddr, what: ServerChange) -> Option<Ms> {
    let right = |routing: &Routing| uses(routing, server) == (what == ServerChange::Came);
    if result.routing(node, at).is_some_and(right) {
        return Some(at);
    }
    let of_node = |run: &AgentRun| run.machine == node && run.to.is_none_or(|to| to > at);
    let runs = result.log.runs.iter().filter(|(_, run)| of_node(run));
    let published = runs.filter_map(|(run, _)| result.log.routings.get(run)).flatten();
    let first = published.filter(|(when, routing)| (at..=until).contains(when) && right(routing)).map(|(when, _)| *when);
    first.min()
}

/// How fast nodes followed a change of an apiserver.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Convergence {
    pub(crate) what: ServerChange,
    pub(crate) apiserver: String,
    /// In virtual ms.
    pub(crate) at: Ms,
    /// Nodes that were in service until the next change.
    pub(crate) nodes: usize,
    /// How long each node took that noticed, in ms, ascending.
    pub(crate) after_ms: Vec<Ms>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ServerChange {
    Came,
    Went,
}
