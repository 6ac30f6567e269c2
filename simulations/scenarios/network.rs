//! Packets between some nodes are blocked, lost or dropped for their length, in one direction or in
//! both.

use crate::sim::judge::expectations::{Endpoints, Expectations, NO_DELAY, PlayedStep};
use crate::sim::model::state::{Mode, Ms, Traffic};
use crate::sim::plan::setup::Setup;
use crate::sim::plan::{Fault, Node, NodeNames, Plan, named};
use crate::sim::scenario::Scenario;

fn no_failures_and_none_down(run: &Expectations<'_>) {
    run.undisturbed(&run.all_nodes());
}

/// A connection to an apiserver ends this long after its packets stopped, in ms.
const SILENT_RESET_WITHIN: Ms = 6_500;
/// The same if only packets to the apiserver are lost: noticed when the client sends again. A
/// kubelet does so every 10 s.
const INBOUND_DROPPED_RESET_WITHIN: Ms = 16_500;

/// TCP packets between one worker and one control plane are lost in one direction: `direction`
/// returns the sender and the receiver.
fn partition_of_a_pair(
    setup: &Setup,
    direction: fn(NodeNames, NodeNames) -> [NodeNames; 2],
) -> Plan {
    let cluster = setup.cluster(&[2, 3, 5]);
    let worker = named(setup.worker(&cluster, "which worker"));
    let control_plane = named(setup.control_plane(&cluster, "which apiserver"));
    let at = setup.moment("when", 12_000, 15_000);
    let lasts = setup.moment("for how long", 10_000, 25_000);
    let [from, to] = direction(worker, control_plane);
    Plan::new(cluster, 70_000).fault(
        at,
        lasts,
        Fault::Partition {
            from,
            to,
            both: false,
            class: Some(Traffic::Api),
        },
    )
}

/// The expectation for such a partition: only that worker leaves that apiserver.
fn only_that_worker_leaves(run: &Expectations<'_>) {
    let Some(Fault::Partition { from, to, .. }) = run.fault(0) else {
        return;
    };
    let cut = run.step(0);
    let ends = &cut.machines | &run.machines(to);
    run.no_failures_while_running(&run.all_nodes(), 5_000..);
    run.never_down(
        &(&run.all_nodes() - &ends),
        &run.endpoints(&run.all_nodes(), 0),
        5_000..,
    );
    let (worker, control_plane) = (&ends & &run.named("worker-*"), &ends & &run.named("cp-*"));
    let cut = PlayedStep {
        endpoints: run.endpoints(&control_plane, 0),
        ..cut
    };
    let deaf = run.machines(from) == worker;
    run.leave_within(
        &worker,
        if deaf {
            INBOUND_DROPPED_RESET_WITHIN
        } else {
            SILENT_RESET_WITHIN
        },
        &cut,
    );
    run.uses_none_of(
        &worker,
        &cut.endpoints,
        cut.from + SILENT_RESET_WITHIN..cut.to,
    );
}

pub(super) const WORKER_TO_APISERVER: Scenario = Scenario {
    name: "partition-worker-to-apiserver",
    description: "TCP packets from one worker to one control plane are lost. The opposite direction and all other paths work. \
                  Only that worker leaves that apiserver; other nodes trust their own probes more.",
    plan: |setup| partition_of_a_pair(setup, |worker, apiserver| [worker, apiserver]),
    expect: only_that_worker_leaves,
    ..Scenario::QUICK
};

pub(super) const APISERVER_TO_WORKER: Scenario = Scenario {
    name: "partition-apiserver-to-worker",
    description: "TCP packets from one control plane to one worker are lost. The worker's packets arrive, and the answers do \
                  not. Only that worker leaves that apiserver; other nodes trust their own probes more.",
    plan: |setup| partition_of_a_pair(setup, |worker, apiserver| [apiserver, worker]),
    expect: only_that_worker_leaves,
    ..Scenario::QUICK
};

pub(super) const FORBIDDEN: Scenario = Scenario {
    name: "path-forbidden",
    description: "A firewall rule on one worker forbids new connections to one control plane: each dial fails at once with a \
                  permission error, and established connections continue. Only that worker leaves that apiserver.",
    plan: |setup| {
        let cluster = setup.cluster(&[2, 3, 5]);
        let of = named(setup.worker(&cluster, "which worker"));
        let to = named(setup.control_plane(&cluster, "which apiserver"));
        let at = setup.moment("when", 12_000, 15_000);
        // Permanent: the invariants check what a node uses when nothing changes any more.
        Plan::new(cluster, 60_000).step(at, Fault::Forbid { of, to })
    },
    expect: |run| {
        let (all, worker) = (run.all_nodes(), run.step(0).machines);
        run.no_failures_while_running(&all, 5_000..);
        run.never_down(&(&all - &worker), &run.endpoints(&all, 0), 5_000..);
    },
    ..Scenario::QUICK
};

pub(super) const GOSSIP_ONLY: Scenario = Scenario {
    name: "partition-gossip-only",
    description: "The gossip port is blocked between some workers and all other nodes, while TCP works. Nodes lose contact with \
                  each other in gossip, but no connection fails and no apiserver is considered down.",
    plan: |setup| {
        let cluster = setup.cluster(&[1, 2, 3, 5]);
        let from = setup.workers(&cluster, "who is cut off", 0.5);
        let at = setup.moment("when", 12_000, 15_000);
        let lasts = setup.moment("for how long", 15_000, 35_000);
        let fault = Fault::Partition {
            from,
            to: NodeNames::default(),
            both: true,
            class: Some(Traffic::Gossip),
        };
        Plan::new(cluster, 75_000).fault(at, lasts, fault)
    },
    expect: no_failures_and_none_down,
    ..Scenario::QUICK
};

pub(super) const GOSSIP_ONE_WAY: Scenario = Scenario {
    name: "partition-gossip-one-way",
    description: "Gossip from some nodes, perhaps control planes, to all others is lost, and the opposite direction works. No \
                  connection fails and no apiserver is considered down.",
    plan: |setup| {
        let cluster = setup.cluster(&[1, 2, 3, 5]);
        let mut from = setup.workers(&cluster, "who is not heard", 0.4);
        if setup.draw.chance("a control plane too", 0.5) {
            from.push(setup.control_plane(&cluster, "which control plane"));
        }
        let at = setup.moment("when", 12_000, 15_000);
        let lasts = setup.moment("for how long", 15_000, 35_000);
        let fault = Fault::Partition {
            from,
            to: NodeNames::default(),
            both: false,
            class: Some(Traffic::Gossip),
        };
        Plan::new(cluster, 75_000).fault(at, lasts, fault)
    },
    expect: no_failures_and_none_down,
    ..Scenario::QUICK
};

pub(super) const API_ONLY: Scenario = Scenario {
    name: "partition-api-only",
    description: "The port of all apiservers is blocked for some workers, while gossip works. The other nodes keep all \
                  apiservers. When the port is open again, all clients are served within seconds.",
    plan: |setup| {
        let cluster = setup.cluster(&[1, 2, 3, 5]);
        let from = setup.workers(&cluster, "who is cut off", 0.4);
        let at = setup.moment("when", 12_000, 15_000);
        let lasts = setup.moment("for how long", 5_000, 25_000);
        let fault = Fault::Partition {
            from,
            to: named("cp-*"),
            both: true,
            class: Some(Traffic::Api),
        };
        Plan::new(cluster, 70_000).fault(at, lasts, fault)
    },
    expect: |run| {
        let cut = run.step(0);
        let others = &run.all_nodes() - &cut.machines;
        run.no_failures_while_running(&others, 5_000..);
        run.never_down(&others, &run.endpoints(&run.all_nodes(), 0), 5_000..);
        run.served(&cut.machines, run.last_step() + 2_000..);
    },
    ..Scenario::QUICK
};

pub(super) const ONE_WAY: Scenario = Scenario {
    name: "partition-one-way",
    description: "All packets of one node in one direction are lost, gossip and TCP. The other nodes are not affected, and all \
                  clients are served when the path works again.",
    plan: |setup| {
        let cluster = setup.cluster(&[2, 3, 5]);
        let one = setup.any_node(&cluster, "who");
        let others = cluster
            .names()
            .into_iter()
            .filter(|name| *name != one)
            .collect();
        let (from, to) = if setup.draw.chance("it is not heard", 0.5) {
            (named(one), others)
        } else {
            (others, named(one))
        };
        let at = setup.moment("when", 12_000, 15_000);
        let lasts = setup.moment("for how long", 10_000, 25_000);
        Plan::new(cluster, 70_000).fault(
            at,
            lasts,
            Fault::Partition {
                from,
                to,
                both: false,
                class: None,
            },
        )
    },
    expect: |run| {
        let Some(Fault::Partition { from, to, .. }) = run.fault(0) else {
            return;
        };
        let others = run.machines(if from.len() == 1 { to } else { from });
        run.undisturbed(&others);
        run.served(&run.all_nodes(), run.last_step() + 2_000..);
    },
    ..Scenario::QUICK
};

pub(super) const FAMILY_DEAD: Scenario = Scenario {
    name: "one-family-dead",
    description: "All machines have IPv4 and IPv6 addresses, and apiservers are advertised at both. Then one family stops \
                  working towards one apiserver, or all. Clients that used it change to the other family, and new clients do not \
                  wait.",
    plan: |setup| {
        let mut cluster = setup.cluster(&[1, 2, 3]);
        cluster
            .nodes
            .iter_mut()
            .for_each(|node| node.dual_stack = true);
        let of = if setup.draw.chance("of all", 0.5) {
            "cp-*".to_owned()
        } else {
            setup.control_plane(&cluster, "of whom")
        };
        let ipv6 = setup.draw.chance("IPv6", 0.5);
        let at = setup.moment("when", 15_000, 18_000);
        let lasts = setup.moment("for how long", 12_000, 25_000);
        Plan::new(cluster, 65_000).fault(
            at,
            lasts,
            Fault::Family {
                of: named(of),
                ipv6,
            },
        )
    },
    expect: |run| {
        let Some(Fault::Family { ipv6, .. }) = run.fault(0) else {
            return;
        };
        let fault = run.step(0);
        let (dead, alive): (Endpoints, Endpoints) = fault
            .endpoints
            .iter()
            .partition(|endpoint| endpoint.is_ipv6() == *ipv6);
        let dead = PlayedStep {
            endpoints: dead,
            ..fault
        };
        run.no_failures()
            .brief_delay(300, 2_000, &dead)
            .others_leave_within(6_000, &dead);
        // A control-plane node knows its own apiserver by one address, which stands for both.
        let others = &run.all_nodes() - &dead.machines;
        for at in [STARTED, dead.from + 3_000, dead.to - 1, run.ended - 1] {
            run.all_know(&others, &alive, at);
        }
        run.all_know(&others, &dead.endpoints, dead.to + 5_000);
    },
    ..Scenario::QUICK
};

/// All agents have started and know the endpoints after this time, in ms.
const STARTED: Ms = 10_000;

pub(super) const UNREACHABLE_CONTROL_PLANE: Scenario = Scenario {
    name: "control-plane-out-of-reach",
    description: "From the start a firewall separates a control plane from half of the nodes, or from all, for TCP but not for \
                  gossip. Nodes that cannot reach its address never send client data there, and the others use it as usual. \
                  Later the firewall is opened.",
    plan: |setup| {
        let cluster = setup.cluster(&[2, 3, 5]);
        let of = setup.control_plane(&cluster, "who is out of reach");
        let others: Vec<String> = cluster
            .names()
            .into_iter()
            .filter(|name| *name != of)
            .collect();
        let from = if setup.draw.chance("for nobody", 0.5) {
            others.into()
        } else {
            let half = setup
                .draw
                .sample("for half of them", others.len() / 2, others.len());
            half.into_iter()
                .map(|place| others[place].clone())
                .collect()
        };
        let opened = setup.moment("when it is opened", 22_000, 28_000);
        Plan::new(cluster, 75_000).fault(
            0,
            opened,
            Fault::Partition {
                from,
                to: named(of),
                both: true,
                class: Some(Traffic::Api),
            },
        )
    },
    expect: |run| {
        let Some(Fault::Partition { to, .. }) = run.fault(0) else {
            return;
        };
        let (cut, own) = (run.step(0), run.machines(to));
        let unreachable = run.endpoints(&own, 0);
        run.no_failures().no_delay(STARTED, STARTED..);
        run.no_client_data_from(&cut.machines, &unreachable, 0..cut.to)
            .uses_only(&own, &unreachable, STARTED..);
        run.all_know(&(&run.all_nodes() - &cut.machines), &unreachable, STARTED);
        // An endpoint that was never verified is probed at intervals that double.
        run.all_know(&run.all_nodes(), &unreachable, 2 * cut.to + 10_000);
    },
    ..Scenario::QUICK
};

/// A share of all packets is lost for a while.
fn lossy(setup: &Setup, share: f64) -> Plan {
    let cluster = setup.cluster(&[1, 2, 3, 5]);
    let at = setup.moment("when", 10_000, 13_000);
    let lasts = setup.moment("for how long", 15_000, 25_000);
    Plan::new(cluster, 75_000).fault(
        at,
        lasts,
        Fault::Loss {
            of: named("*"),
            share,
        },
    )
}

fn served_afterwards(run: &Expectations<'_>) {
    run.served(&run.all_nodes(), run.last_step() + 3_000..);
}

pub(super) const LOSS_1: Scenario = Scenario {
    name: "loss-1-percent",
    description: "1% of all packets is lost for a while. Some probes fail, and no connection is reset for that.",
    plan: |setup| lossy(setup, 0.01),
    expect: |run| {
        run.no_failures().no_resets(..);
    },
    ..Scenario::QUICK
};

pub(super) const LOSS_5: Scenario = Scenario {
    name: "loss-5-percent",
    description: "5% of all packets are lost for a while. Requests take longer, and none fails.",
    plan: |setup| lossy(setup, 0.05),
    expect: |run| {
        run.no_failures_while_running(&run.all_nodes(), 5_000..);
    },
    ..Scenario::QUICK
};

pub(super) const LOSS_30: Scenario = Scenario {
    name: "loss-30-percent",
    description: "30% of all packets are lost for a while. Requests may fail; seconds afterwards all clients are served.",
    plan: |setup| lossy(setup, 0.3),
    expect: served_afterwards,
    ..Scenario::QUICK
};

pub(super) const LOSS_60: Scenario = Scenario {
    name: "loss-60-percent",
    description: "60% of all packets are lost for a while. Requests may fail; seconds afterwards all clients are served.",
    plan: |setup| lossy(setup, 0.6),
    expect: served_afterwards,
    ..Scenario::QUICK
};

/// A control plane reports a new state of its apiserver within this time, in ms.
const REPORTED_WITHIN: Ms = 400;

pub(super) const FIRST_PUSHES_LOST: Scenario = Scenario {
    name: "first-pushes-lost",
    description: "An apiserver that no worker can reach changes several times between ready and not ready. Each time, all gossip \
                  from the control planes to the workers is lost for 0.4 s, and with it the first push. The workers learn of the \
                  change within two seconds, because pushes are repeated.",
    plan: |setup| {
        let cluster = setup.cluster(&[2, 3]);
        let of = named(setup.control_plane(&cluster, "which apiserver"));
        let at = setup.moment("when", 10_000, 12_000);
        // Workers that see a change themselves report at once, and learn the rest from the answer.
        let unreached = Fault::Partition {
            from: named("worker-*"),
            to: of.clone(),
            both: true,
            class: Some(Traffic::Api),
        };
        let lost = Fault::Partition {
            from: named("cp-*"),
            to: named("worker-*"),
            both: false,
            class: Some(Traffic::Gossip),
        };
        let plan = Plan::new(cluster, 60_000).fault(at, 40_000, unreached);
        (0..4).fold(plan, |plan, turn| {
            let from =
                at + 8_000 + 8_000 * turn + setup.moment(&format!("not ready {turn}"), 0, 1_000);
            let to = from + setup.moment(&format!("ready {turn}"), 3_500, 4_500);
            plan.fault(
                from,
                to - from,
                Fault::Apiserver {
                    of: of.clone(),
                    mode: Mode::NotReady,
                },
            )
            .fault(from, REPORTED_WITHIN, lost.clone())
            .fault(to, REPORTED_WITHIN, lost.clone())
        })
    },
    expect: |run| {
        run.no_failures_while_running(&run.named("worker-*"), 5_000..);
    },
    ..Scenario::QUICK
};

pub(super) const SMALL_MTU: Scenario = Scenario {
    name: "datagrams-above-a-size-vanish",
    description: "A tunnel to some nodes drops long datagrams without an error. Gossip may stop there, and clients are still \
                  served.",
    plan: |setup| {
        let cluster = setup.cluster(&[1, 2, 3, 5]);
        let of = setup.workers(&cluster, "behind the tunnel", 0.5);
        let bytes = setup.draw.choose("bytes", &[1_199, 1_000, 600, 300]);
        let at = setup.moment("when", 12_000, 15_000);
        let lasts = setup.moment("for how long", 15_000, 30_000);
        Plan::new(cluster, 75_000).fault(at, lasts, Fault::Mtu { of, bytes })
    },
    expect: no_failures_and_none_down,
    ..Scenario::QUICK
};

pub(super) const PATH_MTU_BLACK_HOLE: Scenario = Scenario {
    name: "path-mtu-black-hole",
    description: "Segments above 1,400 bytes towards one apiserver are dropped without an error: dials and small requests \
                  succeed, and a ClientHello of 1,700 bytes never arrives. The first clients wait briefly and none fails. The \
                  apiserver is not used until its path works again.",
    plan: |setup| {
        let cluster = setup.cluster_with_exchanges(&[2, 3, 5]);
        let of = setup.control_plane(&cluster, "who");
        let from = cluster
            .names()
            .into_iter()
            .filter(|name| *name != of)
            .collect();
        let at = setup.moment("when", 12_000, 15_000);
        let lasts = setup.moment("for how long", 20_000, 35_000);
        Plan::new(cluster, 85_000).fault(
            at,
            lasts,
            Fault::SegmentHole {
                from,
                to: named(of),
                bytes: 1_400,
            },
        )
    },
    expect: |run| {
        let hole = run.step(0);
        run.no_failures().leases_renewed_within(15_000);
        run.delay_at_most(2_000, hole.from, hole.from..hole.from + 5_000);
        run.delay_at_most(NO_DELAY, hole.from, hole.from + 5_000..hole.to);
        run.unused_by_others(&hole, hole.from + 5_000..hole.to);
    },
    ..Scenario::QUICK
};

pub(super) const BEHIND_A_NAT: Scenario = Scenario {
    name: "behind-a-nat",
    description: "Half of the workers are behind a NAT, which accepts datagrams only from addresses they sent to in the last 30 \
                  s. Like all others, they learn of a control plane that joins, and of another one whose agent stops and \
                  returns.",
    plan: |setup| {
        let mut cluster = setup.cluster(&[2, 3]);
        let planes = cluster.control_planes();
        for (place, node) in cluster.nodes.iter_mut().enumerate().skip(planes) {
            node.nat = place % 2 == 0;
        }
        cluster.nodes.push(Node {
            control_plane: true,
            ..Node::joining("newcomer")
        });
        let joins = setup.moment("when", 40_000, 45_000);
        Plan::new(cluster, 75_000)
            .fault(
                setup.moment("an agent is killed", 12_000, 20_000),
                6_000,
                Fault::AgentKilled { of: named("cp-1") },
            )
            .step(
                joins,
                Fault::Join {
                    of: named("newcomer"),
                },
            )
    },
    expect: |run| {
        let (workers, first) = (
            run.named("worker-*"),
            &run.all_nodes() - &run.named("newcomer"),
        );
        let known = run.last_step() + run.plan.cluster.stagger + 3_000;
        run.no_failures_while_running(&workers, 5_000..).never_down(
            &first,
            &run.endpoints(&first, 0),
            5_000..,
        );
        run.all_know(&workers, &run.endpoints(&run.all_nodes(), known), known);
    },
    ..Scenario::QUICK
};
