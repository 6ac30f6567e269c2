//! All states of the modelled world, by time. Invariants read only this and the log.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use super::state::{MachineId, Mode, Ms, REQUEST_DURATION, Server, State, Traffic};

/// A node must know an endpoint once a member that can exchange datagrams with it has advertised it
/// for this long, in ms.
const DISCOVERY_TIME: Ms = 3_000;

#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    states: Vec<(Ms, Arc<State>)>,
    /// Cache of when each machine could first gossip with one of its seeds, or with a machine whose
    /// seed it is.
    met: OnceCell<BTreeMap<MachineId, Ms>>,
}

impl History {
    /// Adds the state that holds from `at` on. Of several states of one millisecond only the last
    /// is kept.
    pub(crate) fn push(&mut self, at: Ms, state: Arc<State>) {
        self.met.take();
        match self.states.last_mut() {
            Some((last, before)) if *last == at => *before = state,
            _ => self.states.push((at, state)),
        }
    }

    pub(crate) fn at(&self, at: Ms) -> &State {
        let after = self.states.partition_point(|(from, _)| *from <= at);
        &self.states[after.saturating_sub(1)].1
    }

    pub(crate) fn changes(&self) -> impl Iterator<Item = Ms> + '_ {
        self.states.iter().map(|(at, _)| *at)
    }

    pub(crate) fn came_up(&self, machine: MachineId) -> Option<Ms> {
        self.states
            .iter()
            .find(|(_, state)| state.machines[machine].up)
            .map(|(at, _)| *at)
    }

    /// When endpoints may have become usable: at each change of the world, and when all nodes must
    /// have learned of it.
    pub(crate) fn usability_changes(&self) -> impl Iterator<Item = Ms> + '_ {
        self.changes().flat_map(|at| [at, at + DISCOVERY_TIME])
    }

    /// All states in force at some time in `from..=to`.
    pub(crate) fn during(&self, from: Ms, to: Ms) -> impl Iterator<Item = &State> {
        let first = self
            .states
            .partition_point(|(at, _)| *at <= from)
            .saturating_sub(1);
        self.states[first..]
            .iter()
            .take_while(move |(at, _)| *at <= to)
            .map(|(_, state)| &**state)
    }

    pub(crate) fn throughout(&self, from: Ms, to: Ms, held: impl FnMut(&State) -> bool) -> bool {
        self.during(from, to).all(held)
    }

    /// The time since which `holds` has been true without interruption; [`None`] if it is false at
    /// `at`.
    pub(crate) fn since(&self, at: Ms, mut holds: impl FnMut(&State) -> bool) -> Option<Ms> {
        let after = self.states.partition_point(|(from, _)| *from <= at);
        let held = self.states[..after]
            .iter()
            .rev()
            .take_while(|(_, state)| holds(state));
        held.last().map(|(from, _)| *from)
    }

    /// The time of the last change before `at`; [`None`] if a fault is in force.
    pub(crate) fn quiet_since(&self, at: Ms) -> Option<Ms> {
        let after = self.states.partition_point(|(from, _)| *from <= at);
        let last = &self.states[after.saturating_sub(1)];
        (last.1.faults == 0).then_some(last.0)
    }

    /// Periods without faults: when each began, and when the world changed next.
    pub(crate) fn quiet_periods(&self, ended: Ms) -> impl Iterator<Item = (Ms, Ms)> + '_ {
        let ends = self.states.iter().skip(1).map(|(at, _)| *at).chain([ended]);
        let all = self.states.iter().zip(ends);
        all.filter(|((_, state), _)| state.faults == 0)
            .map(|((from, _), to)| (*from, to))
    }

    /// Whether node `n` could have used endpoint `e` during all of `from..=to`, with at most this
    /// packet loss.
    ///
    /// This does not depend on what agents report. It is true if `n`'s agent runs, `e` accepts
    /// connections, presents a valid certificate and answers `/readyz` in time, packets pass both
    /// ways, and `n` must know `e`.
    pub(crate) fn usable(
        &self,
        n: MachineId,
        e: SocketAddr,
        (from, to): (Ms, Ms),
        loss: f64,
    ) -> bool {
        self.throughout(from, to, |state| usable_now(state, n, e, loss)) && self.known(n, e, from)
    }

    /// Whether `n` must know `e` at `at`, from its configuration or by gossip.
    pub(crate) fn known(&self, n: MachineId, e: SocketAddr, at: Ms) -> bool {
        let state = self.at(at);
        if state.machines[n].configured.contains(&e) {
            return true;
        }
        let Some(from) = at.checked_sub(DISCOVERY_TIME) else {
            return false;
        };
        let tells = |m: MachineId| {
            state.machines[m].advertises.contains(&e)
                && self.throughout(from, at, |state| {
                    state.machines[m].advertises.contains(&e) && state.gossips(m, n)
                })
                && self.has_met_peer(m, from)
        };
        self.has_met_peer(n, from) && (0..state.machines.len()).any(tells)
    }

    /// Whether `n` has met another member by `at`. Two nodes without a common contact cannot find
    /// each other.
    fn has_met_peer(&self, n: MachineId, at: Ms) -> bool {
        let met = self.met.get_or_init(|| {
            let mut met = BTreeMap::new();
            for (at, state) in &self.states {
                for (one, machine) in state.machines.iter().enumerate() {
                    let others = machine
                        .seeds
                        .iter()
                        .filter_map(|seed| state.machine_at(seed.ip(), one));
                    for other in others.filter(|other| *other != one && state.gossips(one, *other))
                    {
                        met.entry(one).or_insert(*at);
                        met.entry(other).or_insert(*at);
                    }
                }
            }
            met
        });
        met.get(&n).is_some_and(|since| *since <= at)
    }

    /// All endpoints that were ever advertised. A node can know only these and those in its
    /// configuration.
    pub(crate) fn advertised(&self) -> BTreeSet<SocketAddr> {
        self.states
            .iter()
            .flat_map(|(_, state)| state.machines.iter())
            .flat_map(|machine| machine.advertises.iter().copied())
            .collect()
    }

    /// When an endpoint began to be advertised.
    pub(crate) fn advertised_since(&self, e: SocketAddr) -> Vec<Ms> {
        let named = |state: &State| {
            state
                .machines
                .iter()
                .any(|machine| machine.advertises.contains(&e))
        };
        let mut before = false;
        let begins = |(at, state): &(Ms, Arc<State>)| {
            let now = named(state);
            let was = std::mem::replace(&mut before, now);
            (now && !was).then_some(*at)
        };
        self.states.iter().filter_map(begins).collect()
    }

    pub(crate) fn all_usable(
        &self,
        n: MachineId,
        span: (Ms, Ms),
        loss: f64,
    ) -> BTreeSet<SocketAddr> {
        let servers = self.at(span.0).servers.keys().copied();
        servers
            .filter(|server| self.usable(n, *server, span, loss))
            .collect()
    }
}

/// An endpoint is usable only if it answers `/readyz` within this time.
const READYZ_TIMEOUT: Ms = 500;

pub(crate) fn answers_in_time(state: &State, from: MachineId, server: &Server) -> bool {
    let noise = 1.0 + state.zones.jitter;
    let trip = (f64::from(state.round_trip(from, server.machine)) * noise).ceil();
    trip + (server.mode.readyz_delay() + REQUEST_DURATION) as f64 <= READYZ_TIMEOUT as f64
}

/// The part of [`History::usable`] that follows from one state.
pub(crate) fn usable_now(state: &State, n: MachineId, e: SocketAddr, loss: f64) -> bool {
    let machine = &state.machines[n];
    // A machine without an address of that family cannot reach it.
    let family = machine.addrs.iter().any(|ip| ip.is_ipv4() == e.is_ipv4());
    let runs = machine.up && machine.agent.runs() && family && state.permits(n, e);
    let serves = |from: MachineId, server: &Server| {
        server.serves(from)
            && answers_in_time(state, from, server)
            && !server.expired
            && machine.trusts.contains(&server.ca)
            && state.both_directions(from, server.machine, Traffic::Api, loss)
    };
    let Some(server) = state.servers.get(&e).filter(|_| runs) else {
        return false;
    };
    match &server.backends {
        None => serves(n, server),
        // The load balancer chooses the backend, so it is usable only if all of them are.
        Some(behind) => {
            server.mode == Mode::Ready
                && state.both_directions(n, server.machine, Traffic::Api, loss)
                && !behind.is_empty()
                && behind.iter().all(|backend| {
                    state
                        .servers
                        .get(backend)
                        .is_some_and(|backend| serves(server.machine, backend))
                })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::model::state::{Impairment, Rule};
    use crate::sim::model::tests::support::{api, state, with_apiserver};

    #[test]
    fn a_node_must_know_endpoints_once_it_has_met_a_member() {
        let mut connected = with_apiserver(state(3), 2);
        connected.index();
        connected.machines[2].advertises.insert(api(2));
        // Machine 1 is the only seed of machine 0, they cannot reach each other, and no other
        // machine has machine 0 as a seed.
        let one = *connected.machines[0].seeds.iter().nth(1).unwrap();
        let own = *connected.machines[0].seeds.iter().next().unwrap();
        connected.machines[0].seeds = [one].into();
        [1, 2]
            .into_iter()
            .for_each(|other: MachineId| assert!(connected.machines[other].seeds.remove(&own)));
        let partition = Rule {
            id: 1,
            from: Arc::new([0].into()),
            to: Arc::new([1].into()),
            class: Some(Traffic::Gossip),
            what: Impairment::Block,
        };
        let apart = State {
            rules: vec![partition],
            ..connected.clone()
        };
        let mut history = History::default();
        history.push(0, Arc::new(apart.clone()));
        assert!(!history.known(0, api(2), 10_000), "it has met no member");
        history.push(20_000, Arc::new(connected));
        history.push(21_000, Arc::new(apart));
        assert!(history.known(0, api(2), 30_000), "it has met a member");
    }
}
