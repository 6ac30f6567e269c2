//! How an endpoint behaved towards a node, over time.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;

use crate::sim::model::history::{answers_in_time, usable_now};
use crate::sim::model::log::AgentRun;
use crate::sim::model::state::{MachineId, Mode, Ms, RunId, State, Traffic};
use crate::sim::play::run::RunResult;

/// Packet loss up to which a path is usable.
pub(crate) const MAX_LOSS: f64 = 0.05;

/// How an endpoint behaves towards a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServerBehaviour {
    Fine,
    /// It refuses connections, or does not exist.
    Dead,
    /// No packet from the server arrives.
    Silent,
    /// Packets to the server are dropped, and packets from it arrive.
    InboundDropped,
    /// It accepts connections and does not answer.
    Hung,
    /// It answers too late to count as usable.
    Late,
    /// It refuses new connections and serves open ones.
    Closed,
    /// It does not answer new connections and serves open ones.
    Full,
    /// It accepts new connections without answering them, and serves open ones.
    Starved,
    /// Long segments to the server are dropped. New connections get no answer, but short requests
    /// on open connections do.
    Narrow,
    /// The server at the address is not an apiserver of this cluster.
    Foreign,
}

type Changes = Rc<[(Ms, ServerBehaviour)]>;

/// Behaviour towards each node, computed on demand.
pub(crate) struct Conditions<'r> {
    result: &'r RunResult,
    behaviour: fn(&State, MachineId, SocketAddr) -> ServerBehaviour,
    known: RefCell<BTreeMap<(MachineId, SocketAddr), Changes>>,
}

impl<'r> Conditions<'r> {
    /// Behaviour as a new connection sees it. A load balancer behaves like its worst backend.
    pub(crate) fn new(result: &'r RunResult) -> Conditions<'r> {
        Conditions {
            result,
            behaviour,
            known: RefCell::default(),
        }
    }

    /// Behaviour of the server at the address, without regard to a load balancer's backends.
    pub(crate) fn itself(result: &'r RunResult) -> Conditions<'r> {
        Conditions {
            result,
            behaviour: own_behaviour,
            known: RefCell::default(),
        }
    }

    /// How `e` behaved towards `n`: each change, in order.
    pub(crate) fn of(&self, n: MachineId, e: SocketAddr) -> Changes {
        self.known
            .borrow_mut()
            .entry((n, e))
            .or_insert_with(|| self.changes(n, e).into())
            .clone()
    }

    fn changes(&self, n: MachineId, e: SocketAddr) -> Vec<(Ms, ServerBehaviour)> {
        let mut changes: Vec<(Ms, ServerBehaviour)> = Vec::new();
        for at in self.result.history.changes() {
            let behaviour = (self.behaviour)(self.result.history.at(at), n, e);
            if changes
                .last()
                .is_none_or(|(_, before)| *before != behaviour)
            {
                changes.push((at, behaviour));
            }
        }
        changes
    }

    /// How many of these endpoints began to behave like this towards `n` in `from..=to`.
    pub(crate) fn began<'e>(
        &self,
        n: MachineId,
        endpoints: impl IntoIterator<Item = &'e SocketAddr>,
        what: impl Fn(ServerBehaviour) -> bool,
        (from, to): (Ms, Ms),
    ) -> u64 {
        let began = |e: &&SocketAddr| {
            let changes = self.of(n, **e);
            changes
                .iter()
                .skip(1)
                .any(|(at, behaviour)| (from..=to).contains(at) && what(*behaviour))
        };
        endpoints.into_iter().filter(began).count() as u64
    }
}

pub(crate) fn behaviour(state: &State, n: MachineId, e: SocketAddr) -> ServerBehaviour {
    match (own_behaviour(state, n, e), state.servers.get(&e)) {
        (ServerBehaviour::Fine, Some(server)) => {
            behind(state, server.backends.as_deref(), server.machine)
        }
        (behaviour, _) => behaviour,
    }
}

fn own_behaviour(state: &State, n: MachineId, e: SocketAddr) -> ServerBehaviour {
    let Some(server) = state.servers.get(&e) else {
        // A machine without an apiserver refuses connections. An unused address does not answer.
        return if state.machine_at(e.ip(), n).is_some() {
            ServerBehaviour::Dead
        } else {
            ServerBehaviour::Silent
        };
    };
    let out = state.link(n, server.machine, Traffic::Api);
    let back = state.link(server.machine, n, Traffic::Api);
    if !back.open || server.vanishes_for(n) {
        return ServerBehaviour::Silent;
    }
    if !out.open {
        return ServerBehaviour::InboundDropped;
    }
    if out.swallows_hellos() && !matches!(server.mode, Mode::Refusing | Mode::Gone | Mode::Hung) {
        return ServerBehaviour::Narrow;
    }
    match server.mode {
        Mode::Refusing | Mode::Gone => ServerBehaviour::Dead,
        Mode::Hung => ServerBehaviour::Hung,
        Mode::Closed => ServerBehaviour::Closed,
        Mode::QueueFull => ServerBehaviour::Full,
        Mode::NoDescriptors => ServerBehaviour::Starved,
        _ if foreign(state, n, e) => ServerBehaviour::Foreign,
        _ if !answers_in_time(state, n, server) => ServerBehaviour::Late,
        _ => ServerBehaviour::Fine,
    }
}

/// Whether the server, or a backend of the load balancer, has no certificate that the node could
/// trust.
pub(crate) fn foreign(state: &State, n: MachineId, e: SocketAddr) -> bool {
    state
        .servers
        .get(&e)
        .is_some_and(|server| match &server.backends {
            Some(behind) => behind.iter().any(|backend| foreign(state, n, *backend)),
            None => {
                matches!(
                    server.mode,
                    Mode::WrongCertificate | Mode::UnsupportedCertificate | Mode::NotTls
                ) || !state.machines[n].trusts.contains(&server.ca)
            }
        })
}

/// The load balancer behaves like the worst of its backends.
fn behind(state: &State, backends: Option<&[SocketAddr]>, balancer: MachineId) -> ServerBehaviour {
    let mut worst = ServerBehaviour::Fine;
    for backend in backends.unwrap_or_default() {
        // To a node, heavy loss between the load balancer and a backend looks like a hang.
        let lossy = state.servers.get(backend).is_some_and(|server| {
            !state.both_directions(balancer, server.machine, Traffic::Api, MAX_LOSS)
        });
        match behaviour(state, balancer, *backend) {
            ServerBehaviour::Fine if lossy => worst = ServerBehaviour::Hung,
            ServerBehaviour::Fine => {}
            ServerBehaviour::Dead | ServerBehaviour::Closed if worst == ServerBehaviour::Fine => {
                worst = ServerBehaviour::Dead;
            }
            // The load balancer accepts connections, so a silent backend looks hung.
            ServerBehaviour::Silent
            | ServerBehaviour::InboundDropped
            | ServerBehaviour::Hung
            | ServerBehaviour::Late
            | ServerBehaviour::Full
            | ServerBehaviour::Starved
            | ServerBehaviour::Narrow => {
                worst = ServerBehaviour::Hung;
            }
            other => worst = other,
        }
    }
    worst
}

/// Whether an endpoint is neither the node's own apiserver, which always ranks first, nor the load
/// balancer, which always ranks last.
pub(crate) fn direct(state: &State, n: MachineId, e: SocketAddr) -> bool {
    state
        .servers
        .get(&e)
        .is_some_and(|server| server.machine != n && server.backends.is_none())
}

/// Round trips in ms to the endpoints that a node could use directly and may know.
pub(crate) fn round_trips(
    state: &State,
    n: MachineId,
    advertised: &BTreeSet<SocketAddr>,
) -> BTreeMap<SocketAddr, u32> {
    let named = |e: &SocketAddr| advertised.contains(e) || state.machines[n].configured.contains(e);
    let usable = state
        .servers
        .iter()
        .filter(|(e, _)| direct(state, n, **e) && named(e) && usable_now(state, n, **e, MAX_LOSS));
    usable
        .map(|(e, server)| (*e, state.round_trip(n, server.machine)))
        .collect()
}

/// An agent process's own probe interval at a moment, in ms.
pub(crate) fn probe_interval(result: &RunResult, run: RunId, at: Ms) -> Ms {
    let intervals = result
        .log
        .intervals
        .get(&run)
        .map_or(&[][..], Vec::as_slice);
    let known = intervals.partition_point(|(from, _)| *from <= at);
    known.checked_sub(1).map_or(1_000, |known| {
        u64::try_from(intervals[known].1.as_millis()).unwrap_or(Ms::MAX)
    })
}

/// The process of `n`'s agent that was in service at a moment, or the last one that still drained.
pub(crate) fn run_at(result: &RunResult, n: MachineId, at: Ms) -> Option<RunId> {
    let serves = |seen: &AgentRun| {
        seen.machine == n && seen.from <= at && seen.to.max(seen.gone).is_none_or(|gone| gone > at)
    };
    let runs = result.log.runs.iter().filter(|(_, seen)| serves(seen));
    runs.map(|(run, _)| *run).next_back()
}
