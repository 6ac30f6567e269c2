//! The limits of gossip and probes in clusters of 5 to 5,000 nodes.
//!
//! Each scenario measures the cost of an idle cluster, and then how fast all nodes learn of one
//! event. Its plan does not depend on the seed. Its name contains the number of nodes, so
//! `sweep --only 'growth-200-*'` selects one size.

use prismesh::internal::engine::Routing;
use prismesh::internal::engine::event::HealthState;

use super::service::{all_leave_slowly, hang_without_udp, list_apiservers};
use crate::sim::judge::expectations::{Expectations, Machines, PlayedStep};
use crate::sim::judge::limits;
use crate::sim::judge::queries::state_in;
use crate::sim::model::log::GossipInput;
use crate::sim::model::state::{MachineId, Mode, Ms};
use crate::sim::plan::{Cluster, Fault, Node, Plan, named};
use crate::sim::scenario::{Class, Scenario};

/// The scenarios of one event, for each of these numbers of nodes.
macro_rules! sizes {
    ($($nodes:literal)+: $event:literal, $description:literal, $plan:expr, $expect:expr) => {
        &[$(Scenario {
            name: concat!("growth-", $nodes, "-", $event),
            description: $description,
            class: Class::Growth,
            plan: |_| $plan(idle_cluster($nodes)),
            expect: |run| {
                idle_costs(run, $nodes);
                $expect(run);
            },
            errors: &[],
        }),+]
    };
}

/// With 5,000 nodes each run takes minutes, so only the events that burden gossip most have that
/// size, and the faults that leaders must survive.
pub(super) const BY_EVENT: [&[Scenario]; 20] = [
    sizes!(5 50 200 1000: "workers-join", "One worker in ten joins, all at the same moment.", workers_join, invariants_only),
    sizes!(5 50 200 1000: "apiserver-dies", "The process of an apiserver dies.", apiserver_dies, invariants_only),
    sizes!(5 50 200 1000: "machine-lost", "A control plane loses power.", machine_lost, invariants_only),
    sizes!(5 50 200 1000: "apiserver-drains", "An apiserver drains and closes.", apiserver_drains, draining_known),
    sizes!(5 50 200 1000 5000: "apiserver-returns", "An apiserver restarts, and answers 403 at first.", apiserver_returns, return_known),
    sizes!(5 50 200 1000 5000: "control-plane-joins", "A fourth control plane joins.", control_plane_joins, newcomer_known),
    sizes!(5 50 200 1000 5000: "core-restarts", "A core member restarts, then its apiserver drains.", core_restarts, restart_known),
    sizes!(5 50 200 1000 5000: "workers-restart", "The agents of all workers restart at once.", workers_restart, workers_answered),
    sizes!(5 200 1000 5000: "leaders-lose-etcd", "The apiserver of some leaders loses its etcd.", leaders_lose_etcd, leaders_leave),
    sizes!(5 200 1000 5000: "leaders-hang", "The apiserver of some leaders hangs.", leaders_hang, leaders_leave),
    sizes!(5 200 1000 5000: "leaders-lose-machine", "The control plane of some leaders loses power.", leaders_lose_machine, leaders_leave),
    sizes!(5 200 1000 5000: "leaders-slow", "The apiserver of some leaders answers 6 s later.", leaders_slow, leaders_leave),
    sizes!(50 200 5000: "pods-lose-etcd", "The apiserver of some leaders in pods loses its etcd.", |plan| in_pods(leaders_lose_etcd(plan)), pods_leave),
    sizes!(50 200 5000: "pods-hang", "The apiserver of some leaders in pods hangs.", |plan| in_pods(leaders_hang(plan)), pods_leave),
    sizes!(50 200 5000: "pods-lose-machine", "The control plane of some leaders in pods loses power.", |plan| in_pods(leaders_lose_machine(plan)), pods_leave),
    sizes!(50 200 5000: "pods-slow", "The apiserver of some leaders in pods answers 6 s later.", |plan| in_pods(leaders_slow(plan)), pods_leave),
    sizes!(200 5000: "overload-of-one", "An apiserver loses half its capacity, and the others can bear its clients.", overload_of_one, no_lease_lost),
    sizes!(200 5000: "overload-spreads", "An apiserver loses half its capacity, and the others cannot bear its clients.", overload_spreads, few_resets),
    sizes!(200 5000: "overload-of-all", "All apiservers lose a third of their capacity.", overload_of_all, nobody_moves),
    sizes!(200 5000: "no-udp", "No gossip ever passes, and an apiserver hangs.", hang_without_udp, no_flood),
];

const CONTROL_PLANES: usize = 3;
/// When the event happens. By then all nodes know each other.
const EVENT_AT: Ms = 30_000;
/// The idle cluster is measured for this many seconds before the event.
const IDLE_SECONDS: usize = 10;
const IDLE_FROM: Ms = EVENT_AT - 1_000 * IDLE_SECONDS as Ms;
/// In larger clusters workers report less often than once in [`IDLE_SECONDS`], so idle gossip
/// cannot be measured.
const MAX_NODES_FOR_IDLE_GOSSIP: usize = 1_250;
/// Nodes with a leader. About a third of them use each apiserver.
const LEADERS: usize = 150;
/// How long a restarted agent is away.
const DOWNTIME: Ms = 500;

fn idle_cluster(nodes: usize) -> Plan {
    let node = |place: usize| Node {
        control_plane: place < CONTROL_PLANES,
        zone: place % 3,
        ..Node::default()
    };
    let cluster = Cluster {
        zones: vec![vec![2, 4, 6], vec![4, 2, 4], vec![6, 4, 2]],
        nodes: (0..nodes).map(node).collect(),
        stagger: 5_000,
        fresh_every: 10_000,
        ..Cluster::default()
    };
    Plan::new(cluster, EVENT_AT + 30_000)
}

fn workers_join(mut plan: Plan) -> Plan {
    let names = plan.names();
    let first = names.len() - (names.len() / 10).max(1);
    plan.cluster.nodes[first..]
        .iter_mut()
        .for_each(|node| node.later = true);
    plan.step(
        EVENT_AT,
        Fault::Join {
            of: names[first..].to_vec().into(),
        },
    )
}

fn apiserver_dies(plan: Plan) -> Plan {
    plan.step(
        EVENT_AT,
        Fault::Apiserver {
            of: named("cp-2"),
            mode: Mode::Refusing,
        },
    )
}

fn machine_lost(plan: Plan) -> Plan {
    plan.step(EVENT_AT, Fault::Machine { of: named("cp-2") })
}

fn apiserver_drains(plan: Plan) -> Plan {
    plan.step(EVENT_AT, Fault::Drain { of: named("cp-2") })
}

fn apiserver_returns(plan: Plan) -> Plan {
    let apiserver = |mode| Fault::Apiserver {
        of: named("cp-2"),
        mode,
    };
    plan.fault(EVENT_AT, 5_000, apiserver(Mode::Refusing))
        .fault(EVENT_AT + 5_000, 10_000, apiserver(Mode::DeniesReadyz(403)))
}

fn control_plane_joins(mut plan: Plan) -> Plan {
    plan.cluster.nodes.push(Node {
        control_plane: true,
        ..Node::joining("cp-4")
    });
    plan.step(EVENT_AT, Fault::Join { of: named("cp-4") })
}

fn core_restarts(plan: Plan) -> Plan {
    plan.fault(EVENT_AT, DOWNTIME, Fault::AgentKilled { of: named("cp-2") })
        .step(
            EVENT_AT + DOWNTIME + 5_000,
            Fault::Drain { of: named("cp-2") },
        )
}

fn workers_restart(plan: Plan) -> Plan {
    plan.fault(
        EVENT_AT,
        DOWNTIME,
        Fault::AgentKilled {
            of: named("worker-*"),
        },
    )
}

fn with_leaders(mut plan: Plan) -> Plan {
    plan.cluster.leaders = LEADERS;
    // A leader stays on the first apiserver that its node finds. A small cluster has one worker in
    // the zone of the fault, so that apiserver must not start late.
    if plan.cluster.nodes.len() < LEADERS {
        plan.cluster.stagger = 0;
    }
    plan
}

fn leaders_lose_etcd(plan: Plan) -> Plan {
    let (of, mode) = (named("cp-2"), Mode::EtcdFrozen);
    with_leaders(plan).fault(EVENT_AT, 29_000, Fault::Apiserver { of, mode })
}

fn leaders_hang(plan: Plan) -> Plan {
    let (of, mode) = (named("cp-2"), Mode::Hung);
    with_leaders(plan).fault(EVENT_AT, 29_000, Fault::Apiserver { of, mode })
}

fn leaders_lose_machine(plan: Plan) -> Plan {
    machine_lost(with_leaders(plan))
}

fn leaders_slow(plan: Plan) -> Plan {
    let (of, mode) = (named("cp-2"), Mode::Slow(6_000));
    with_leaders(plan).fault(EVENT_AT, 29_000, Fault::Apiserver { of, mode })
}

/// A pod's apiserver is drawn at random, so on most nodes kubelet uses another apiserver.
fn in_pods(mut plan: Plan) -> Plan {
    list_apiservers(&mut plan.cluster);
    plan.cluster.config += "steer-pods: 10.96.0.1:443\n";
    plan.cluster.pods = std::mem::take(&mut plan.cluster.leaders);
    plan
}

fn pods_leave(run: &Expectations<'_>) {
    run.pods_leave_within(8_000, &run.last());
    run.figure("lost_leases", run.lost_leases() as f64, 0.0);
}

/// From the event on, each apiserver can bear this percentage of its load.
fn with_capacities(plan: Plan, percentages: [u32; CONTROL_PLANES], lasts: Ms) -> Plan {
    let mut plan = with_leaders(plan);
    plan.lasts = EVENT_AT + lasts;
    for (number, percent) in (1..).zip(percentages) {
        let (of, mode) = (named(format!("cp-{number}")), Mode::Capacity(percent));
        plan = plan.step(EVENT_AT, Fault::Apiserver { of, mode });
    }
    plan
}

fn overload_of_one(plan: Plan) -> Plan {
    with_capacities(plan, [50, 250, 250], 60_000)
}

fn overload_spreads(plan: Plan) -> Plan {
    with_capacities(plan, [50, 120, 120], 240_000)
}

fn overload_of_all(plan: Plan) -> Plan {
    with_capacities(plan, [67; CONTROL_PLANES], 60_000)
}

fn no_lease_lost(run: &Expectations<'_>) {
    run.figure("lost_leases", run.lost_leases() as f64, 0.0);
    resets_per_node(run, 1.0);
}

/// Pauses of 30, 60 and 120 s allow four turns in four minutes. In each turn, a node has two
/// connections to lose at most.
fn few_resets(run: &Expectations<'_>) {
    run.figure("lost_leases", run.lost_leases() as f64, None);
    resets_per_node(run, 4.0);
}

fn nobody_moves(run: &Expectations<'_>) {
    run.figure("lost_leases", run.lost_leases() as f64, None);
    run.no_resets(0..run.plan.lasts);
    let probes = run.log.probes.iter().filter(|probe| probe.at >= EVENT_AT);
    let seconds = (run.ended - EVENT_AT) as f64 / 1e3;
    let per_second = probes.count() as f64 / seconds / CONTROL_PLANES as f64;
    run.figure("probes_per_apiserver_s", per_second, None);
}

fn resets_per_node(run: &Expectations<'_>, max: f64) {
    let resets = run.resets().count() as f64;
    run.figure("resets_per_node", resets / run.names.len() as f64, max);
}

fn leaders_leave(run: &Expectations<'_>) {
    run.leaders_leave_within(8_000, &run.last());
}

fn idle_costs(run: &Expectations<'_>, nodes: usize) {
    let running = run.in_service(IDLE_FROM, EVENT_AT - 1);
    // Nodes that are cut off are not idle: they search for the core.
    let is_cut_off = matches!(run.fault(0), Some(Fault::Partition { .. }));
    if running.len() <= MAX_NODES_FOR_IDLE_GOSSIP && !is_cut_off {
        let bytes_per_second = |node: &MachineId| {
            let seconds = (0..EVENT_AT)
                .step_by(1_000)
                .zip(run.log.gossip.get(node).into_iter().flatten());
            seconds
                .filter(|(at, _)| *at >= IDLE_FROM)
                .map(|(_, bytes)| *bytes as f64)
                .sum::<f64>()
                / IDLE_SECONDS as f64
        };
        let busiest = running.iter().map(bytes_per_second).fold(0.0, f64::max);
        run.figure(
            "idle_gossip_busiest_kB_per_s",
            busiest / 1e3,
            limits::gossip(5.0, nodes as f64),
        );
        let workers = &running & &run.named("worker-*");
        run.figure(
            "idle_gossip_worker_B_per_s",
            workers.iter().map(bytes_per_second).sum::<f64>() / workers.len() as f64,
            140.0,
        );
    }
    let servers = &run.history.at(IDLE_FROM).servers;
    let probes = run
        .log
        .probes
        .iter()
        .filter(|probe| (IDLE_FROM..EVENT_AT).contains(&probe.at));
    let by_others = probes.filter(|probe| {
        servers
            .get(&probe.endpoint)
            .is_some_and(|server| server.machine != probe.machine)
    });
    let per_second = by_others.count() as f64 / (IDLE_SECONDS * CONTROL_PLANES) as f64;
    run.figure(
        "idle_probes_per_apiserver_s",
        per_second,
        limits::probes(nodes).map(|max| max as f64),
    );
}

/// At worst, each of 5,000 nodes uses an apiserver and probes it every 48 s. After the hang, each
/// node also probes a control endpoint, within 10 s at worst. A node whose clients had to wait at
/// its start probes once more after 10 s.
fn no_flood(run: &Expectations<'_>) {
    all_leave_slowly(run);
    let all = run.endpoints(&run.named("cp-*"), 0);
    run.probes_per_second_at_most(105, &all, IDLE_FROM..EVENT_AT)
        .probes_per_second_at_most(605, &(&all - &run.last().endpoints), 10_000..);
}

fn invariants_only(_: &Expectations<'_>) {}

fn draining_known(run: &Expectations<'_>) {
    let PlayedStep {
        from,
        machines,
        endpoints,
        ..
    } = run.last();
    let is_known = |routing: &Routing| {
        endpoints
            .iter()
            .all(|endpoint| state_in(routing, *endpoint) != Some(HealthState::Ready))
    };
    let last = slowest(
        run,
        &run.in_service(from - 1, run.ended - 1),
        from,
        is_known,
    );
    run.figure("draining_known_last_ms", last, 1_500.0);
    run.figure(
        "draining_known_after_own_node_ms",
        last - slowest(run, &machines, from, is_known),
        None,
    );
}

/// Only the nodes in the apiserver's zone have it in their best group for certain.
fn return_known(run: &Expectations<'_>) {
    let PlayedStep {
        to,
        machines,
        endpoints,
        ..
    } = run.last();
    let zone = |node: &MachineId| run.plan.cluster.nodes[*node].zone;
    let mut near = run.named("worker-*");
    near.retain(|node| machines.iter().any(|owner| zone(owner) == zone(node)));
    let last = slowest(run, &near, to, |routing| {
        let mut best = routing
            .upstreams
            .iter()
            .filter(|upstream| upstream.group == 0);
        best.any(|upstream| endpoints.contains(&upstream.endpoint.addr()))
    });
    run.figure("return_known_last_ms", last, 10_000.0);
}

fn newcomer_known(run: &Expectations<'_>) {
    let newcomer = run.last().machines;
    let (started, endpoints) = (
        first_start(run, &newcomer),
        run.endpoints(&newcomer, run.ended),
    );
    let others = &run.in_service(started, run.ended - 1) - &newcomer;
    let last = slowest(run, &others, started, |routing| {
        endpoints
            .iter()
            .all(|endpoint| state_in(routing, *endpoint).is_some())
    });
    // The limit holds for up to 50 nodes. In a larger cluster every node must know the newcomer by
    // the end of the run.
    run.figure(
        "new_control_plane_known_last_ms",
        last,
        (others.len() <= 50).then_some(3_000.0),
    );
}

fn restart_known(run: &Expectations<'_>) {
    let others = &run.all_nodes() - &run.named("cp-2");
    let last = slowest_input(
        run,
        &others,
        |input| matches!(input, GossipInput::Record(record) if record.name == "cp-2"),
    );
    run.figure("core_restart_known_last_ms", last, 2_000.0);
    draining_known(run);
}

fn workers_answered(run: &Expectations<'_>) {
    let last = slowest_input(run, &run.named("worker-*"), |input| {
        matches!(input, GossipInput::ClusterSize(2..))
    });
    run.figure("restarted_workers_answered_last_ms", last, 3_000.0);
}

/// When the first agent of these machines started after the event.
fn first_start(run: &Expectations<'_>, machines: &Machines) -> Ms {
    let agents = run
        .log
        .runs
        .values()
        .filter(|agent| agent.from >= EVENT_AT && machines.contains(&agent.machine));
    agents.map(|agent| agent.from).min().unwrap_or(EVENT_AT)
}

/// The longest time from `from` until a node's routing satisfies `is_known`. A node that never gets
/// there fails the run.
fn slowest(
    run: &Expectations<'_>,
    nodes: &Machines,
    from: Ms,
    is_known: impl Fn(&Routing) -> bool,
) -> f64 {
    let mut last = from;
    for node in nodes {
        match run.first_routing(*node, from, &is_known) {
            Some(at) => last = last.max(at),
            None => run.fail(format!(
                "{} never learned of the change at {from} ms",
                run.names[*node]
            )),
        }
    }
    (last - from) as f64
}

/// The longest time from the restart until gossip gives an agent of these nodes an input that
/// `is_awaited`. An agent that gets none counts as waiting until the end of the run.
fn slowest_input(
    run: &Expectations<'_>,
    nodes: &Machines,
    is_awaited: impl Fn(&GossipInput) -> bool,
) -> f64 {
    let restarted = first_start(run, &run.step(0).machines);
    let waits = run
        .running(run.ended - 1)
        .filter(|(_, agent)| nodes.contains(&agent.machine))
        .map(|(id, agent)| {
            let from = agent.from.max(restarted);
            let mut inputs = run.log.gossip_inputs.get(&id).into_iter().flatten();
            inputs
                .find(|(at, input)| *at >= from && is_awaited(input))
                .map_or(run.ended, |(at, _)| *at)
                - from
        });
    waits.max().unwrap_or(run.ended) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_plans_are_valid_and_have_the_size_in_their_name() {
        for scenario in BY_EVENT.into_iter().flatten() {
            let plan = scenario.draw(1, false);
            let nodes = plan.cluster.nodes.len()
                - usize::from(scenario.name.ends_with("control-plane-joins"));
            assert!(
                scenario.name.starts_with(&format!("growth-{nodes}-")),
                "{} has {nodes} nodes",
                scenario.name
            );
            assert_eq!(plan.problem(), None, "{}", scenario.name);
        }
    }
}
