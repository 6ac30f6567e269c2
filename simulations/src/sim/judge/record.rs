//! A finished run, and the queries that the promise checks make on it.

use std::collections::BTreeSet;

use anyhow::Result;

use crate::sim::model::history::History;
use crate::sim::model::log::{Answer, Client, ClientKind, Connection, Log};
use crate::sim::model::state::{MachineId, Mode, Ms, Phase, ProcessState, State, Traffic};
use crate::sim::plan::{Node, Plan};

/// A node must know an apiserver once gossip about it has been possible for this long, in ms.
const DISCOVERY_TIME: Ms = 5_000;
/// An agent has verified the apiservers that it knows this long after its start, in ms.
const GREETING_TIME: Ms = 1_000;
/// An agent has noticed that an apiserver is healthy again after this time, in ms.
const RECOVERY_TIME: Ms = 90_000;
/// The longest round trip of a healthy path, in ms. Beyond it, connecting with TLS takes about a
/// second or more.
const MAX_ROUND_TRIP: u32 = 300;

/// A path that loses at most this share of its packets, and an apiserver whose answers take at most
/// this many ms longer, are still healthy.
const NEGLIGIBLE_LOSS: f64 = 0.01;
const NEGLIGIBLE_DELAY: u32 = 100;
/// Round trips that differ by at most this many ms are equal for a client.
const NEGLIGIBLE_DISTANCE: u32 = 2;

pub(crate) struct Record<'a> {
    pub(crate) plan: &'a Plan,
    pub(crate) history: History,
    pub(crate) log: Log,
    pub(crate) apiservers: BTreeSet<MachineId>,
    pub(crate) nodes: Vec<Node>,
    seeds: BTreeSet<MachineId>,
    pub(super) rebalance_after: Option<Ms>,
}

/// The true condition of an apiserver from one node's point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    Healthy,
    /// The apiserver serves existing clients, but is not ready or accepts no new connections.
    Leaving,
    /// It has crashed, hangs or cannot be reached.
    Dead,
    Starved,
    WithoutEtcd,
    /// It is slow, or its path loses packets. Clients may or may not gain by leaving it.
    Impaired,
}

impl Condition {
    pub(super) fn of(state: &State, node: MachineId, apiserver: MachineId) -> Condition {
        let path = state.round_trip(node, apiserver, Traffic::Api);
        let server = state.server(apiserver);
        match server.mode {
            _ if !path.open || server.phase == Phase::Exited => Condition::Dead,
            Mode::Refusing | Mode::Hung | Mode::Dropping => Condition::Dead,
            Mode::WrongCertificate | Mode::NotTls => Condition::Dead,
            Mode::Starved => Condition::Starved,
            Mode::EtcdFrozen => Condition::WithoutEtcd,
            _ if server.is_in_minority => Condition::WithoutEtcd,
            _ if path.loss > NEGLIGIBLE_LOSS || path.delay > MAX_ROUND_TRIP => Condition::Impaired,
            Mode::Ready | Mode::Slow(..=NEGLIGIBLE_DELAY) => match server.phase {
                Phase::Serving => Condition::Healthy,
                _ => Condition::Leaving,
            },
            Mode::NotReady | Mode::Overloaded | Mode::QueueFull => Condition::Leaving,
            Mode::Slow(_) | Mode::Capacity(_) | Mode::Stuck | Mode::Unauthorized => {
                Condition::Impaired
            }
        }
    }

    /// Whether a leader would lose its lease on this apiserver.
    pub(super) fn is_failed(self) -> bool {
        matches!(
            self,
            Condition::Dead | Condition::Starved | Condition::WithoutEtcd
        )
    }
}

/// Whether the agents of both machines run, and gossip passes between them.
pub(super) fn gossips(state: &State, one: MachineId, other: MachineId) -> bool {
    let path = state.round_trip(one, other, Traffic::Gossip);
    path.open && path.loss <= NEGLIGIBLE_LOSS && has_agent(state, one) && has_agent(state, other)
}

pub(super) fn has_agent(state: &State, node: MachineId) -> bool {
    state.machines[node].up && state.machines[node].agent == ProcessState::Running
}

impl Record<'_> {
    pub(crate) fn new(plan: &Plan, history: History, log: Log) -> Result<Record<'_>> {
        Ok(Record {
            plan,
            history,
            log,
            apiservers: plan.cluster.control_planes(),
            nodes: plan.cluster.expand(),
            seeds: plan.cluster.seed_machines()?,
            rebalance_after: plan.cluster.rebalance_after(),
        })
    }

    pub(crate) fn name(&self, machine: MachineId) -> &str {
        &self.nodes[machine].name
    }

    pub(crate) fn client(&self, connection: &Connection) -> &Client {
        &self.log.clients[connection.client]
    }

    /// The connection's answer, if promises 2 and 3 cover it: it is a pod's or passes through the
    /// agent, and leads straight to an apiserver. No agent can know which apiserver is behind the
    /// load balancer, so agents reset those connections on purpose.
    pub(super) fn covered_answer(&self, connection: &Connection) -> Option<Answer> {
        let answer = connection.answer?;
        let is_pod = self.client(connection).kind == ClientKind::Pod;
        if answer.is_relayed || !(connection.is_proxied || is_pod) {
            return None;
        }
        Some(answer)
    }

    /// When the connection ended, or the end of the run if it stayed open.
    pub(super) fn end_of(&self, connection: &Connection) -> Ms {
        connection.ended.map_or(self.plan.lasts, |(at, _)| at)
    }

    pub(super) fn has_agent(&self, node: MachineId, from: Ms, to: Ms) -> bool {
        self.history
            .throughout(from, to, |state| has_agent(state, node))
    }

    /// The apiservers that the node could have discovered by `from`, and that stay healthy for it
    /// until `to`.
    pub(super) fn healthy(&self, node: MachineId, from: Ms, to: Ms) -> Vec<MachineId> {
        let is_healthy = |apiserver: &MachineId| {
            let holds =
                |state: &State| Condition::of(state, node, *apiserver) == Condition::Healthy;
            self.history.throughout(from, to, holds) && self.can_know(node, *apiserver, from)
        };
        self.apiservers.iter().copied().filter(is_healthy).collect()
    }

    /// Whether the node has had a working agent in all this time, and nothing has changed about its
    /// apiservers or its ways to them.
    pub(super) fn is_stable(&self, node: MachineId, from: Ms, to: Ms) -> bool {
        let view = |state: &State, apiserver: MachineId| {
            let delay = state.round_trip(node, apiserver, Traffic::Api).delay;
            (Condition::of(state, node, apiserver), delay)
        };
        let last = self.history.at(to);
        self.history.throughout(from, to, |state| {
            has_agent(state, node)
                && self
                    .apiservers
                    .iter()
                    .all(|apiserver| view(state, *apiserver) == view(last, *apiserver))
        })
    }

    /// Whether the node's agent must have regarded all apiservers as available in `at..=until`.
    pub(super) fn has_all_available(&self, node: MachineId, at: Ms, until: Ms) -> bool {
        let Some(greeted) = at.checked_sub(GREETING_TIME) else {
            return false;
        };
        let is_ready = |state: &State| {
            let mut all = self.apiservers.iter();
            all.all(|apiserver| Condition::of(state, node, *apiserver) == Condition::Healthy)
        };
        let mut starts = self.log.agent_starts[&node].iter();
        let mut all = self.apiservers.iter();
        !starts.any(|start| (greeted..=until).contains(start))
            && all.all(|apiserver| self.can_know(node, *apiserver, at))
            && self
                .history
                .throughout(at.saturating_sub(RECOVERY_TIME), until, is_ready)
    }

    /// Whether the node's agent must prefer this apiserver at this time: it has been ready, and is
    /// the node's own, or else no other is noticeably nearer.
    pub(super) fn must_prefer(&self, node: MachineId, apiserver: MachineId, at: Ms) -> bool {
        let is_first = |state: &State| {
            let delay = |to| state.round_trip(node, to, Traffic::Api).delay;
            let is_nearer = |other: &MachineId| {
                *other == node || delay(*other) + NEGLIGIBLE_DISTANCE < delay(apiserver)
            };
            state.server(apiserver).mode == Mode::Ready
                && Condition::of(state, node, apiserver) == Condition::Healthy
                && (apiserver == node || !self.apiservers.iter().any(is_nearer))
        };
        self.history
            .throughout(at.saturating_sub(RECOVERY_TIME), at, is_first)
    }

    /// Whether the node reaches apiservers, but only ones whose etcd member is in a minority.
    pub(super) fn is_in_minority(&self, node: MachineId, at: Ms) -> bool {
        let state = self.history.at(at);
        let mut reached = state
            .apiservers()
            .filter(|server| state.reaches(node, server.machine, Traffic::Api))
            .peekable();
        reached.peek().is_some() && reached.all(|server| server.is_in_minority)
    }

    /// Whether an apiserver has failed for a node in all this time, in a way that the node can notice.
    pub(super) fn has_failed(
        &self,
        node: MachineId,
        apiserver: MachineId,
        from: Ms,
        to: Ms,
    ) -> bool {
        self.history.throughout(from, to, |state| {
            let server = state.server(apiserver);
            let is_reached = state.round_trip(node, apiserver, Traffic::Api).open
                && server.mode != Mode::Dropping;
            match Condition::of(state, node, apiserver) {
                // A refused dial says nothing about the watches of a stopping apiserver. It may hang,
                // lack etcd, or have lost them in a short loss of power. Such watches get more time.
                _ if is_reached && matches!(server.phase, Phase::Draining | Phase::Exited) => false,
                Condition::WithoutEtcd => gossips(state, node, apiserver),
                condition => condition.is_failed(),
            }
        })
    }

    /// Whether the apiserver has served in all this time, and the node has got the figures of its CPU.
    pub(super) fn has_figures(
        &self,
        node: MachineId,
        apiserver: MachineId,
        from: Ms,
        to: Ms,
    ) -> bool {
        self.history.throughout(from, to, |state| {
            gossips(state, node, apiserver)
                && Condition::of(state, node, apiserver) != Condition::Dead
        })
    }

    /// Whether the node can find this apiserver without its saved state, and without hearing of it
    /// from another node. That is so if the apiserver is the node's own, is listed in the Service
    /// `kubernetes`, or runs on a reachable seed peer.
    pub(super) fn is_told(&self, node: MachineId, apiserver: MachineId, at: Ms) -> bool {
        let is_live_seed =
            self.seeds.contains(&apiserver) && gossips(self.history.at(at), node, apiserver);
        self.is_configured(node, apiserver) || is_live_seed
    }

    pub(super) fn is_configured(&self, node: MachineId, apiserver: MachineId) -> bool {
        node == apiserver || self.plan.cluster.is_listed()
    }

    pub(super) fn can_know(&self, node: MachineId, apiserver: MachineId, at: Ms) -> bool {
        if self.is_configured(node, apiserver) {
            return true;
        }
        let can_learn = |state: &State| {
            let leads_there =
                |seed: &MachineId| gossips(state, node, *seed) && gossips(state, *seed, apiserver);
            // A control-plane node passes on the apiservers of its members.
            let is_named = |member: &MachineId| {
                gossips(state, node, *member) && gossips(state, *member, apiserver)
            };
            self.apiservers.iter().any(is_named) && self.seeds.iter().any(leads_there)
        };
        let mut since = None;
        self.history.spans(0, at).any(|(begin, end, state)| {
            since = can_learn(state).then(|| since.unwrap_or(begin));
            since.is_some_and(|since| end - since >= DISCOVERY_TIME)
        })
    }
}
