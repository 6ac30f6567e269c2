//! How long the routings of agents take to follow an apiserver that begins or ceases to serve.
//! Nothing is judged here.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use prismesh::internal::engine::Routing;
use prismesh::internal::engine::event::HealthState;

use crate::sim::judge::queries::state_in;
use crate::sim::model::state::{Ms, State};
use crate::sim::play::run::RunResult;

/// Only the first changes of a run count, because an apiserver that flaps has many.
const MAX_CHANGES: usize = 16;

/// An apiserver began or ceased to serve at `at`, and stayed so until `until`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ServingChange {
    at: Ms,
    server: SocketAddr,
    until: Ms,
    serves: bool,
}

/// The longest time that a node took to use an apiserver that began to serve or, if not `serves`,
/// to leave one that ceased to.
pub(super) fn slowest(result: &RunResult, serves: bool) -> Option<Ms> {
    let mut delays = Vec::new();
    for change in changes(result)
        .iter()
        .take(MAX_CHANGES)
        .filter(|change| change.serves == serves)
    {
        let uses = |routing: &Routing| {
            matches!(
                state_in(routing, change.server),
                Some(HealthState::Ready | HealthState::NotReady)
            )
        };
        for node in result.in_service(change.at, change.until) {
            // A node that did not use the apiserver cannot leave it.
            if serves || result.routing(node, change.at).is_some_and(uses) {
                let followed =
                    result.first_routing(node, change.at, |routing| uses(routing) == serves);
                delays.extend(
                    followed
                        .filter(|at| *at <= change.until)
                        .map(|at| at - change.at),
                );
            }
        }
    }
    delays.into_iter().max()
}

/// The changes of all apiservers, in the order of time.
fn changes(result: &RunResult) -> Vec<ServingChange> {
    let servers = result
        .history
        .during(0, result.ended)
        .flat_map(|state| &state.servers);
    let apiservers: BTreeSet<SocketAddr> = servers
        .filter(|(_, server)| server.backends.is_none())
        .map(|(addr, _)| *addr)
        .collect();
    let mut changes = Vec::new();
    for server in apiservers {
        let serves_at = |at: Ms| serves(result.history.at(at), server);
        // The stop at the end of the run does not count.
        let in_run = result
            .history
            .changes()
            .filter(|at| (1..result.ended).contains(at));
        let times: Vec<Ms> = in_run
            .filter(|at| serves_at(*at) != serves_at(at - 1))
            .collect();
        let ends = times
            .iter()
            .copied()
            .skip(1)
            .chain([result.ended.saturating_sub(1)]);
        changes.extend(times.iter().zip(ends).map(|(&at, until)| ServingChange {
            at,
            server,
            until,
            serves: serves_at(at),
        }));
    }
    changes.sort_unstable();
    changes
}

fn serves(state: &State, server: SocketAddr) -> bool {
    let Some(server) = state.servers.get(&server) else {
        return false;
    };
    server.mode.serves()
        && !server.expired
        && state
            .machines
            .get(server.machine)
            .is_some_and(|machine| machine.up)
}
