//! Look-ups in the result of a run.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use prismesh::internal::engine::Routing;
use prismesh::internal::engine::event::HealthState;

use crate::sim::model::log::{AgentRun, ClientConn, UpstreamConn};
use crate::sim::model::state::{MachineId, Ms, ProcessState, RunId};
use crate::sim::plan::matches_name;
use crate::sim::play::run::RunResult;

pub(crate) type Machines = BTreeSet<MachineId>;
pub(crate) type Endpoints = BTreeSet<SocketAddr>;

impl RunResult {
    pub(crate) fn all_nodes(&self) -> Machines {
        (0..self.names.len()).collect()
    }

    /// The nodes with these names. A `*` at the end of a name matches any rest.
    pub(crate) fn machines(&self, names: &[String]) -> Machines {
        names.iter().flat_map(|name| self.named(name)).collect()
    }

    pub(crate) fn named(&self, name: &str) -> Machines {
        (0..self.names.len())
            .filter(|machine| matches_name(name, &self.names[*machine]))
            .collect()
    }

    /// The endpoints on these machines.
    pub(crate) fn endpoints(&self, machines: &Machines, at: Ms) -> Endpoints {
        let servers = self.history.at(at).servers.iter();
        servers
            .filter(|(_, server)| machines.contains(&server.machine))
            .map(|(addr, _)| *addr)
            .collect()
    }

    /// When the last step began or ended.
    pub(crate) fn last_step(&self) -> Ms {
        self.plan
            .steps
            .iter()
            .map(|step| step.at + step.lasts.unwrap_or(0))
            .max()
            .unwrap_or(0)
    }

    /// The processes of agents that run at a time.
    pub(crate) fn running(&self, at: Ms) -> impl Iterator<Item = (RunId, AgentRun)> {
        let runs = self.log.runs.iter().map(|(run, agent)| (*run, *agent));
        runs.filter(move |(_, agent)| agent.from <= at && agent.to.is_none_or(|to| to > at))
    }

    /// The routing that a node's agent published last, if it runs.
    pub(crate) fn routing(&self, machine: MachineId, at: Ms) -> Option<&Routing> {
        let (run, _) = self
            .running(at)
            .filter(|(_, agent)| agent.machine == machine)
            .last()?;
        self.routing_of(run, at)
    }

    pub(crate) fn routing_of(&self, run: RunId, at: Ms) -> Option<&Routing> {
        let published = self.log.routings.get(&run)?;
        let until = published.partition_point(|(when, _)| *when <= at);
        until.checked_sub(1).map(|last| &*published[last].1)
    }

    /// When the routing of a node's agent first satisfied `holds`, at `from` or later.
    pub(crate) fn first_routing(
        &self,
        node: MachineId,
        from: Ms,
        holds: impl Fn(&Routing) -> bool,
    ) -> Option<Ms> {
        if self.routing(node, from).is_some_and(&holds) {
            return Some(from);
        }
        let runs = self
            .log
            .runs
            .iter()
            .filter(|(_, run)| run.machine == node && run.to.is_none_or(|to| to > from));
        let published = runs
            .filter_map(|(run, _)| self.log.routings.get(run))
            .flatten();
        published
            .filter(|(at, routing)| *at >= from && holds(routing))
            .map(|(at, _)| *at)
            .min()
    }

    /// The connections of clients that use prismesh, or the forwarder that replaces it.
    pub(crate) fn proxied(&self) -> impl Iterator<Item = &ClientConn> {
        self.log
            .clients
            .iter()
            .filter(|client| client.kind.is_proxied())
    }

    /// The agent's connection to the upstream that answered a client.
    pub(crate) fn upstream(&self, client: &ClientConn) -> Option<&UpstreamConn> {
        self.log.upstreams.get(&client.upstream?)
    }

    /// The nodes whose agents ran all the time.
    pub(crate) fn in_service(&self, from: Ms, to: Ms) -> Machines {
        let running = |machine: &MachineId| {
            self.history.throughout(from, to, |state| {
                state.machines[*machine].agent == ProcessState::Running
            })
        };
        (0..self.names.len()).filter(running).collect()
    }
}

/// The health state of an endpoint; [`None`] if the routing does not contain it.
pub(crate) fn state_in(routing: &Routing, endpoint: SocketAddr) -> Option<HealthState> {
    routing
        .upstreams
        .iter()
        .find(|upstream| upstream.endpoint.addr() == endpoint)
        .map(|upstream| upstream.state)
}
