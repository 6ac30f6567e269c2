//! How costs and reaction times grow with the size of a cluster. Short scenarios for each size give figures from published
//! routings, from clients and from the network.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Range;

use prismesh::engine::event::HealthState;

use crate::sim::model::log::{ClientConn, ClientKind, GossipInput};
use crate::sim::model::state::{MachineId, Mode, Ms};
use crate::sim::plan::{Cluster, Fault, Node, Plan, named};
use crate::sim::play::run::RunResult;

/// When the scenario's event happens, in ms. By then all nodes know each other.
pub(crate) const EVENT_AT: Ms = 30_000;
/// Normal operation is measured for this long before the event.
const QUIET: Ms = 10_000;
/// The consequences are measured for this long after the event.
const OBSERVED_FOR: Ms = 30_000;
/// Nodes start within this time, at any size.
const STAGGER: Ms = 5_000;
/// Interval at which a client of each node opens a connection.
pub(crate) const CLIENT_INTERVAL: Ms = 10_000;
/// How long a restarted agent is away.
const DOWNTIME: Ms = 500;
const CONTROL_PLANES: usize = 3;

/// Maximum number of nodes for which all scenarios run. With more nodes each takes minutes.
const ALL_EVENTS_UP_TO: usize = 1_000;

/// Maximum number of nodes for which idle gossip is measured. With more nodes, workers report less often than once in [`QUIET`].
const IDLE_GOSSIP_UP_TO: usize = 1_250;

/// Figures by name. The end of the name is the unit.
pub(crate) type Figures = BTreeMap<String, f64>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GrowthScenario {
    /// One worker in ten joins, all at the same moment.
    Join,
    /// An apiserver's process dies.
    Dies,
    /// A control plane's machine loses power.
    Vanishes,
    /// A fourth control plane joins.
    NewControlPlane,
    /// An apiserver drains for 5 s and closes.
    Drains,
    /// The agent of a core member is restarted, and its apiserver drains 5 s later.
    CoreRestarts,
    /// The agents of all workers are restarted at once.
    WorkersRestart,
}

impl GrowthScenario {
    pub(crate) const ALL: [GrowthScenario; 7] = [
        GrowthScenario::Join,
        GrowthScenario::Dies,
        GrowthScenario::Vanishes,
        GrowthScenario::NewControlPlane,
        GrowthScenario::Drains,
        GrowthScenario::CoreRestarts,
        GrowthScenario::WorkersRestart,
    ];

    /// The scenarios for this many nodes: beyond [`ALL_EVENTS_UP_TO`] only those that burden gossip most.
    pub(crate) fn of(nodes: usize) -> &'static [GrowthScenario] {
        if nodes > ALL_EVENTS_UP_TO {
            &[GrowthScenario::NewControlPlane, GrowthScenario::CoreRestarts, GrowthScenario::WorkersRestart]
        } else {
            &GrowthScenario::ALL
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            GrowthScenario::Join => "growth-join",
            GrowthScenario::Dies => "growth-dies",
            GrowthScenario::Vanishes => "growth-vanishes",
            GrowthScenario::NewControlPlane => "growth-new-control-plane",
            GrowthScenario::Drains => "growth-drains",
            GrowthScenario::CoreRestarts => "growth-core-restarts",
            GrowthScenario::WorkersRestart => "growth-workers-restart",
        }
    }

    /// The plan for this many nodes, including those that join later.
    pub(crate) fn plan(self, nodes: usize) -> Plan {
        let workers = nodes.saturating_sub(CONTROL_PLANES);
        let joining = if self == GrowthScenario::Join { (nodes / 10).max(1) } else { 0 };
        let worker = |place: usize| Node { zone: place % 3, later: place + joining >= workers, ..Node::default() };
        let mut all: Vec<Node> =
            (0..CONTROL_PLANES).map(|place| Node { control_plane: true, zone: place % 3, ..Node::default() }).collect();
        all.extend((0..workers).map(worker));
        if self == GrowthScenario::NewControlPlane {
            all.push(Node { control_plane: true, later: true, ..Node::default() });
        }
        let cluster = Cluster {
            zones: vec![vec![2, 4, 6], vec![4, 2, 4], vec![6, 4, 2]],
            nodes: all,
            stagger: STAGGER,
            fresh_every: CLIENT_INTERVAL,
            ..Cluster::default()
        };
        let newcomers = (workers - joining.min(workers)..workers).map(|place| format!("worker-{}", place + 1)).collect();
        let plan = Plan::new(cluster, EVENT_AT + OBSERVED_FOR);
        let what = match self {
            GrowthScenario::Join => Fault::Join { of: newcomers },
            GrowthScenario::Dies => Fault::Apiserver { of: named("cp-2"), mode: Mode::Refusing },
            GrowthScenario::Vanishes => Fault::Machine { of: named("cp-2") },
            GrowthScenario::NewControlPlane => Fault::Join { of: named("cp-4") },
            GrowthScenario::Drains => Fault::Drain { of: named("cp-2") },
            GrowthScenario::CoreRestarts => {
                let restart = plan.fault(EVENT_AT, DOWNTIME, Fault::AgentKilled { of: named("cp-2") });
                return restart.step(EVENT_AT + DOWNTIME + 5_000, Fault::Drain { of: named("cp-2") });
            }
            GrowthScenario::WorkersRestart => {
                return plan.fault(EVENT_AT, DOWNTIME, Fault::AgentKilled { of: named("worker-*") });
            }
        };
        plan.step(EVENT_AT, what)
    }
}

/// Figures of a run of one of these scenarios; of any other plan, those that always apply.
pub(crate) fn figures(result: &RunResult) -> Figures {
    let mut found = Measurement { result, figures: Figures::new() };
    found.costs();
    for step in &result.plan.steps {
        match &step.what {
            Fault::Apiserver { of, .. } => found.lost("dead", step.at, &result.machines(of)),
            Fault::Machine { of } => found.lost("vanished", step.at, &result.machines(of)),
            Fault::Drain { of } => found.drained(step.at, &result.machines(of)),
            Fault::Join { of } => found.joined(&result.machines(of)),
            Fault::AgentKilled { of } => found.restarted(step.at, &result.machines(of)),
            _ => {}
        }
    }
    found.figures
}

struct Measurement<'a> {
    result: &'a RunResult,
    figures: Figures,
}

impl Measurement<'_> {
    fn put(&mut self, name: impl Into<String>, value: f64) {
        self.figures.insert(name.into(), value);
    }

    /// The first and the last of some times, in seconds after another one.
    fn first_and_last(&mut self, name: &str, after: Ms, moments: &[Ms]) {
        let seconds = |at: &Ms| at.saturating_sub(after) as f64 / 1e3;
        if let (Some(first), Some(last)) = (moments.iter().min(), moments.iter().max()) {
            self.put(format!("{name}_first_s"), seconds(first));
            self.put(format!("{name}_last_s"), seconds(last));
        }
    }

    /// The cost of normal operation, and how fast nodes started.
    fn costs(&mut self) {
        let result = self.result;
        let quiet_to = result.plan.steps.first().map_or(result.ended, |step| step.at);
        let quiet_from = quiet_to.saturating_sub(QUIET);
        let seconds = (quiet_to - quiet_from).max(1) as f64 / 1e3;
        let there: BTreeSet<MachineId> = result.in_service(quiet_from, quiet_to.saturating_sub(1));
        let nodes = there.len().max(1) as f64;
        let place = |at: Ms| usize::try_from(at / 1_000).unwrap_or(usize::MAX);
        let sent = |machine: &MachineId| -> u64 {
            let bytes = result.log.gossip.get(machine).map_or(&[][..], Vec::as_slice);
            bytes.iter().take(place(quiet_to)).skip(place(quiet_from)).sum()
        };
        if there.len() <= IDLE_GOSSIP_UP_TO {
            self.put("gossip_kB_per_node_s", there.iter().map(sent).sum::<u64>() as f64 / 1e3 / seconds / nodes);
            let workers: Vec<u64> =
                there.iter().filter(|node| !result.plan.cluster.nodes[**node].control_plane).map(sent).collect();
            self.put("gossip_worker_B_per_s", workers.iter().sum::<u64>() as f64 / seconds / workers.len().max(1) as f64);
            self.put("gossip_busiest_kB_per_s", there.iter().map(sent).max().unwrap_or(0) as f64 / 1e3 / seconds);
        }
        let servers = &result.history.at(quiet_from).servers;
        let others = |probe: &&crate::sim::model::log::Probe| {
            (quiet_from..quiet_to).contains(&probe.at)
                && servers.get(&probe.endpoint).is_some_and(|server| server.machine != probe.machine)
        };
        let probes = result.log.probes.iter().filter(others).count();
        self.put("probes_per_apiserver_s", probes as f64 / seconds / servers.len().max(1) as f64);
        self.put("probes_peak_at_start", peak_probes(result, 0..quiet_from) as f64);
        self.put("engine_steps_per_node_s", result.steps as f64 / (result.ended.max(1) as f64 / 1e3) / nodes);
        let endpoints: BTreeSet<SocketAddr> = servers.keys().copied().collect();
        let started = |machine: &MachineId| result.log.runs.values().find(|run| run.machine == *machine).map(|run| run.from);
        let took = there
            .iter()
            .filter_map(|node| Some(result.first(*node, 0, |state_of| all_ready(state_of, &endpoints))? - started(node)?));
        let took: Vec<Ms> = took.collect();
        self.first_and_last("start_all_ready", 0, &took);
        self.put("start_never_ready_nodes", (there.len() - took.len()) as f64);
    }

    /// Nodes leave an apiserver, and clients connect to others.
    fn lost(&mut self, how: &str, at: Ms, machines: &BTreeSet<MachineId>) {
        let result = self.result;
        let endpoints = result.endpoints(machines, at - 1);
        let nodes: Vec<MachineId> = result.in_service(at - 1, result.ended - 1).into_iter().collect();
        let off = |node: &MachineId| {
            result.first(*node, at, |state_of| endpoints.iter().all(|it| state_of(it) != Some(HealthState::Ready)))
        };
        let moments: Vec<Ms> = nodes.iter().filter_map(off).collect();
        self.first_and_last(&format!("{how}_off"), at, &moments);
        self.put(format!("{how}_never_off_nodes"), (nodes.len() - moments.len()) as f64);
        self.put("probes_peak_after_failure", peak_probes(result, at..result.ended) as f64);
        let open = result
            .log
            .clients
            .iter()
            .filter(|client| was_open_to(result, client, &endpoints, at) && nodes.contains(&client.node));
        let open: Vec<&ClientConn> = open.filter(|client| client.kind != ClientKind::Fresh).collect();
        let again = |client: &&ClientConn| {
            let mut later = result.log.clients.iter().filter(|other| other.node == client.node && other.kind == client.kind);
            later.find(|other| other.opened >= at && other.first_byte.is_some()).and_then(|other| other.first_byte)
        };
        let restored: Vec<Ms> = open.iter().filter_map(again).collect();
        self.put(format!("{how}_established_connections"), open.len() as f64);
        self.put(format!("{how}_restored_connections"), restored.len() as f64);
        self.first_and_last(&format!("{how}_restored"), at, &restored);
    }

    fn drained(&mut self, at: Ms, machines: &BTreeSet<MachineId>) {
        let result = self.result;
        let endpoints = result.endpoints(machines, at - 1);
        let nodes = result.in_service(at - 1, result.ended - 1);
        let told = |node: &MachineId| {
            result.first(*node, at, |state_of| endpoints.iter().all(|it| state_of(it) != Some(HealthState::Ready)))
        };
        let moments: Vec<Ms> = nodes.iter().filter_map(told).collect();
        self.first_and_last("draining_known", at, &moments);
        if let Some((own, last)) = machines.iter().filter_map(told).min().zip(moments.iter().max()) {
            self.put("draining_spread_s", last.saturating_sub(own) as f64 / 1e3);
        }
        self.put("draining_unknown_nodes", (nodes.len() - moments.len()) as f64);
    }

    /// The other nodes get the new record of a restarted core member; restarted workers get an answer from the core.
    fn restarted(&mut self, at: Ms, machines: &BTreeSet<MachineId>) {
        let result = self.result;
        let Some(first) = result.log.runs.values().find(|run| run.from > at && machines.contains(&run.machine)) else { return };
        let is_core = result.plan.cluster.nodes[first.machine].control_plane;
        let is_news = |input: &GossipInput| match input {
            GossipInput::Record(record) => is_core && record.name == result.names[first.machine],
            GossipInput::ClusterSize(nodes) => !is_core && *nodes > 1,
            _ => false,
        };
        let learners = result.running(result.ended - 1).filter(|(_, agent)| machines.contains(&agent.machine) != is_core);
        let took = learners.map(|(run, agent)| {
            let since = agent.from.max(first.from);
            let mut inputs = result.log.gossip_inputs.get(&run).into_iter().flatten();
            inputs.find(|(at, input)| *at >= since && is_news(input)).map_or(result.ended, |(at, _)| *at) - since
        });
        self.first_and_last(
            if is_core { "core_restart_known" } else { "restarted_workers_answered" },
            0,
            &took.collect::<Vec<_>>(),
        );
    }

    /// Workers or a control plane have joined.
    fn joined(&mut self, machines: &BTreeSet<MachineId>) {
        let result = self.result;
        let came: Vec<Ms> = result.log.runs.values().filter(|run| machines.contains(&run.machine)).map(|run| run.from).collect();
        let endpoints = result.endpoints(machines, result.ended);
        if endpoints.is_empty() {
            let servers: BTreeSet<SocketAddr> = result.history.at(result.ended).servers.keys().copied().collect();
            let took = |run: &crate::sim::model::log::AgentRun| {
                let ready = result.first(run.machine, run.from, |state_of| all_ready(state_of, &servers))?;
                Some(ready - run.from)
            };
            let took: Vec<Ms> = result.log.runs.values().filter(|run| machines.contains(&run.machine)).filter_map(took).collect();
            self.first_and_last("joined_all_ready", 0, &took);
            self.put("joined_nodes", machines.len() as f64);
            self.put("joined_never_ready_nodes", (machines.len() - took.len()) as f64);
            return;
        }
        let Some(came) = came.into_iter().min() else { return };
        let nodes: Vec<MachineId> =
            result.in_service(came, result.ended - 1).into_iter().filter(|node| !machines.contains(node)).collect();
        let knows = |node: &MachineId| result.first(*node, came, |state_of| endpoints.iter().all(|it| state_of(it).is_some()));
        let uses = |node: &MachineId| result.first(*node, came, |state_of| all_ready(state_of, &endpoints));
        let (known, used): (Vec<Ms>, Vec<Ms>) =
            (nodes.iter().filter_map(knows).collect(), nodes.iter().filter_map(uses).collect());
        self.first_and_last("new_control_plane_known", came, &known);
        self.first_and_last("new_control_plane_ready", came, &used);
        self.put("new_control_plane_unknown_nodes", (nodes.len() - known.len()) as f64);
    }
}

/// The most probes of one apiserver in any second, by all nodes together.
fn peak_probes(result: &RunResult, span: Range<Ms>) -> usize {
    let mut by_endpoint: BTreeMap<SocketAddr, Vec<Ms>> = BTreeMap::new();
    for probe in result.log.probes.iter().filter(|probe| span.contains(&probe.at)) {
        by_endpoint.entry(probe.endpoint).or_default().push(probe.at);
    }
    by_endpoint.into_values().map(peak).max().unwrap_or(0)
}

fn peak(mut moments: Vec<Ms>) -> usize {
    moments.sort_unstable();
    let until = |place: usize| moments.partition_point(|at| *at < moments[place] + 1_000);
    (0..moments.len()).map(|place| until(place) - place).max().unwrap_or(0)
}

fn all_ready(state_of: &dyn Fn(&SocketAddr) -> Option<HealthState>, endpoints: &BTreeSet<SocketAddr>) -> bool {
    endpoints.iter().all(|endpoint| state_of(endpoint) == Some(HealthState::Ready))
}

/// A connection to one of these that was open at a moment.
fn was_open_to(result: &RunResult, client: &ClientConn, endpoints: &BTreeSet<SocketAddr>, at: Ms) -> bool {
    let upstream = client.upstream.and_then(|conn| result.log.upstreams.get(&conn));
    client.first_byte.is_some_and(|first| first < at)
        && client.ended.is_none_or(|(ended, _)| ended >= at)
        && upstream.is_some_and(|upstream| endpoints.contains(&upstream.to))
}

impl RunResult {
    /// When a node's published routing first satisfied `so`, at or after a moment.
    pub(crate) fn first(
        &self,
        node: MachineId,
        from: Ms,
        so: impl Fn(&dyn Fn(&SocketAddr) -> Option<HealthState>) -> bool,
    ) -> Option<Ms> {
        let runs = self.log.runs.iter().filter(|(_, run)| run.machine == node && run.to.is_none_or(|to| to > from));
        let published = runs.flat_map(|(run, _)| self.log.routings.get(run)).flatten();
        let before = published.clone().take_while(|(at, _)| *at <= from).last();
        let after = published.filter(|(at, _)| *at > from);
        let right = before.into_iter().chain(after).find(|(_, routing)| {
            so(&|endpoint| routing.upstreams.iter().find(|it| it.endpoint.addr() == *endpoint).map(|it| it.state))
        });
        right.map(|(at, _)| (*at).max(from))
    }
}

/// The figures of one size: of those that several scenarios have, the worst.
pub(crate) fn point<'a>(runs: impl IntoIterator<Item = &'a Figures>) -> Figures {
    let mut all = Figures::new();
    for (name, value) in runs.into_iter().flatten() {
        let slot = all.entry(name.clone()).or_insert(*value);
        *slot = match name.as_str() {
            "speed_times" => slot.min(*value),
            _ => slot.max(*value),
        };
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_plans_have_the_requested_size() {
        for nodes in [5, 50, 200] {
            for scenario in GrowthScenario::ALL {
                let plan = scenario.plan(nodes);
                let more = usize::from(scenario == GrowthScenario::NewControlPlane);
                assert_eq!(plan.cluster.nodes.len(), nodes + more, "{}", scenario.name());
                let later = plan.cluster.nodes.iter().filter(|node| node.later).count();
                let expected = match scenario {
                    GrowthScenario::Join => (nodes / 10).max(1),
                    GrowthScenario::NewControlPlane => 1,
                    _ => 0,
                };
                assert_eq!(later, expected, "{}", scenario.name());
                assert!(plan.problem().is_none(), "{}: {:?}", scenario.name(), plan.problem());
            }
        }
    }

    #[test]
    fn the_busiest_second_may_begin_at_any_time() {
        assert_eq!(peak(vec![2_300, 0, 900, 1_100, 1_899, 1_900]), 3);
        assert_eq!(peak(Vec::new()), 0);
    }

    #[test]
    fn the_worst_figure_of_several_scenarios_counts() {
        let one = Figures::from([("speed_times".to_owned(), 9.0), ("gossip_kB_per_node_s".to_owned(), 1.0)]);
        let two = Figures::from([("speed_times".to_owned(), 7.0), ("gossip_kB_per_node_s".to_owned(), 2.0)]);
        let all = point([&one, &two]);
        assert_eq!(all["speed_times"], 7.0);
        assert_eq!(all["gossip_kB_per_node_s"], 2.0);
    }
}
