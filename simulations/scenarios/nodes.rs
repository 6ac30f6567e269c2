//! Machines and agents restart, stall, are upgraded, copied or restored.

use std::net::IpAddr;

use prismesh::internal::gossip::DropReason;

use super::zones::cut_off;
use crate::sim::judge::expectations::{Expectations, Machines};
use crate::sim::model::state::{Mode, Ms};
use crate::sim::plan::setup::Setup;
use crate::sim::plan::{Cluster, Fault, Node, NodeNames, Plan, named};
use crate::sim::scenario::Scenario;

/// All nodes are served and know all apiservers again.
fn all_back(run: &Expectations<'_>) {
    let (all, back) = (run.all_nodes(), run.last_step());
    run.served(&all, back + 8_000..)
        .all_know(&all, &run.endpoints(&all, run.ended), back + 20_000);
}

pub(super) const RESTARTS: Scenario = Scenario {
    name: "node-restarts",
    description: "A machine, perhaps of a control plane, restarts and returns with the same address. All nodes know it again.",
    plan: |setup| {
        let cluster = setup.cluster(&[2, 3, 5]);
        let of = named(setup.any_node(&cluster, "who restarts"));
        let at = setup.moment("when", 12_000, 15_000);
        let lasts = setup.moment("for how long", 2_000, 20_000);
        Plan::new(cluster, 75_000).fault(at, lasts, Fault::Machine { of })
    },
    expect: all_back,
    ..Scenario::QUICK
};

pub(super) const RESTARTS_ELSEWHERE: Scenario = Scenario {
    name: "node-restarts-elsewhere",
    description: "A machine, perhaps of a control plane, restarts and returns with another address, as with DHCP. All nodes find \
                  it there, although their configured seeds still contain the old address.",
    plan: |setup| {
        let cluster = setup.cluster(&[2, 3, 5]);
        let of = named(setup.any_node(&cluster, "who moves"));
        let at = setup.moment("when", 12_000, 15_000);
        Plan::new(cluster, 75_000).step(at, Fault::Readdress { of })
    },
    expect: all_back,
    ..Scenario::QUICK
};

pub(super) const RESTARTS_ELSEWHERE_AFTER_ANOTHER_DIED: Scenario = Scenario {
    name: "node-restarts-elsewhere-after-another-died",
    description: "A control plane loses power, and a few seconds later another one restarts with another address. All nodes find \
                  that one there within 5 s, although the first one last reported it at the old address.",
    plan: |setup| {
        let cluster = setup.cluster(&[3, 5]);
        let two = setup
            .draw
            .sample("which control planes", 2, cluster.control_planes());
        let [dies, moves] = [0, 1].map(|place| named(format!("cp-{}", two[place] + 1)));
        let died = setup.moment("when", 12_000, 15_000);
        let moved = died + setup.moment("the other one moves after", 4_000, 6_000);
        Plan::new(cluster, 50_000)
            .fault(died, 20_000, Fault::Machine { of: dies })
            .step(moved, Fault::Readdress { of: moves })
    },
    expect: |run| {
        let (dies, moves) = (run.step(0), run.step(1));
        run.all_know(
            &(&run.all_nodes() - &dies.machines),
            &run.endpoints(&moves.machines, run.ended),
            moves.from + 5_000,
        );
        run.served(&run.all_nodes(), run.last_step() + 8_000..);
    },
    ..Scenario::QUICK
};

pub(super) const AGENTS_RESTART: Scenario = Scenario {
    name: "agents-rolling-restart",
    description: "All agents are restarted one after the other, those of control planes too. Their apiservers are not affected: \
                  no node considers one down, and no connection fails.",
    plan: |setup| {
        let cluster = setup.cluster(&[1, 2, 3, 5]);
        let names = cluster.names();
        let mut plan = Plan::new(cluster, 85_000);
        let mut at = setup.moment("when", 12_000, 15_000);
        for place in setup.draw.sample("order", names.len(), names.len()) {
            plan = plan.fault(
                at,
                500,
                Fault::AgentRestart {
                    of: named(names[place].clone()),
                },
            );
            // The next one begins when this one has drained, or a little later.
            at += setup.moment(&format!("after {}", names[place]), 2_500, 4_500);
        }
        plan
    },
    expect: |run| {
        let all = run.all_nodes();
        run.undisturbed(&all);
        run.served(&all, run.last_step() + 8_000..);
    },
    ..Scenario::QUICK
};

pub(super) const AGENTS_RESTART_WITH_LOAD_BALANCER: Scenario = Scenario {
    name: "agents-restart-with-load-balancer",
    description: "The agents of all workers restart again and again. They know a load balancer, and have to verify the cached \
                  apiservers first. No connection goes through the load balancer, where it would stay.",
    plan: |setup| {
        let plan = Plan::new(
            Cluster {
                balancer: Some(0),
                ..setup.cluster(&[1, 3])
            },
            70_000,
        );
        let first = setup.moment("when", 12_000, 15_000);
        (0..5).fold(plan, |plan, round| {
            plan.fault(
                first + round * 9_000,
                500,
                Fault::AgentRestart {
                    of: named("worker-*"),
                },
            )
        })
    },
    expect: |run| {
        run.unused(&run.load_balancer(0), 5_000..)
            .no_failures_while_running(&run.all_nodes(), 5_000..);
    },
    ..Scenario::QUICK
};

/// An agent that was restarted knows all members, and they know it, after this time, in ms.
const REJOINED: Ms = 15_000;

pub(super) const AGENTS_UPGRADED: Scenario = Scenario {
    name: "agents-rolling-upgrade",
    description: "Some agents, one of a control plane among them, are upgraded in turn to a build whose records the others \
                  cannot read. No client fails, and known apiservers stay in use. A control plane that joins with the new build \
                  is unknown to the old ones until all agents run the old build again.",
    plan: |setup| {
        let mut cluster = setup.cluster(&[1, 2, 3]);
        let mut upgraded = setup.workers(&cluster, "who is upgraded", 0.4);
        upgraded.push(setup.control_plane(&cluster, "which control plane"));
        cluster.nodes.push(Node {
            control_plane: true,
            ..Node::joining("newcomer")
        });
        let back = setup.moment("all are put back", 52_000, 56_000);
        let mut plan = Plan::new(cluster, 85_000);
        let mut at = setup.moment("when", 12_000, 15_000);
        for name in upgraded.iter() {
            plan = plan.fault(at, back - at, Fault::LaterBuild { of: named(name) });
            at += setup.moment(&format!("after {name}"), 2_500, 4_500);
        }
        plan.fault(
            at,
            back - at,
            Fault::LaterBuild {
                of: named("newcomer"),
            },
        )
        .step(
            at + 1,
            Fault::Join {
                of: named("newcomer"),
            },
        )
    },
    expect: |run| {
        let (newcomer, old_build_again) = (run.named("newcomer"), run.last_step());
        let joined = run.last().from;
        let first = &run.all_nodes() - &newcomer;
        let (known, unknown) = (
            run.endpoints(&first, 0),
            run.endpoints(&newcomer, joined + 1),
        );
        run.no_failures_of(&first, ..)
            .no_client_data_from(&first, &unknown, 0..old_build_again);
        run.never_down(&first, &known, 5_000..)
            .all_know(&first, &known, old_build_again - 1);
        let upgraded = run.plan.steps.iter().filter_map(|step| match &step.what {
            Fault::LaterBuild { of } => Some(run.machines(of)),
            _ => None,
        });
        let upgraded: Machines = upgraded.flatten().collect();
        run.dropped_gossip(&(&first - &upgraded), DropReason::FutureRecord);
        run.all_know(
            &run.all_nodes(),
            &(&known | &unknown),
            old_build_again + REJOINED,
        );
        run.served(&run.all_nodes(), old_build_again + REJOINED..);
    },
    ..Scenario::QUICK
};

pub(super) const AGENT_STALLS: Scenario = Scenario {
    name: "agent-stalls",
    description: "The process of one agent stands still for ten seconds, as when its machine is out of memory or its virtual \
                  machine is migrated. No other node blames an apiserver for it, and the agent serves at once afterwards.",
    plan: |setup| {
        let cluster = setup.cluster(&[1, 2, 3, 5]);
        let of = named(setup.any_node(&cluster, "who stalls"));
        let at = setup.moment("when", 12_000, 15_000);
        Plan::new(cluster, 65_000).fault(at, 10_000, Fault::Stall { of })
    },
    expect: |run| {
        let all = run.all_nodes();
        run.no_failures_while_running(&all, 5_000..);
        // The stalled agent gets no answers while its clock continues, so every endpoint may look
        // down to it.
        run.never_down(
            &(&all - &run.step(0).machines),
            &run.endpoints(&all, 0),
            5_000..,
        );
        run.served(&all, run.last_step() + 3_000..);
    },
    ..Scenario::QUICK
};

const HOUR: Ms = 3_600_000;

pub(super) const SUSPENDED: Scenario = Scenario {
    name: "suspended-for-an-hour",
    description: "A machine is suspended for an hour: its processes stand still, no packet passes, and its clock is set \
                  afterwards. When it resumes, its clients are served within seconds, and it knows all nodes again.",
    plan: |setup| {
        let cluster = Cluster {
            fresh_every: 2_000,
            ..setup.cluster(&[1, 2, 3])
        };
        let of = named(setup.worker(&cluster, "who sleeps"));
        let at = setup.moment("when", 12_000, 15_000);
        Plan::new(cluster, at + HOUR + 90_000)
            .fault(at, HOUR, Fault::Stall { of: of.clone() })
            .fault(at, HOUR, cut_off(of.clone()))
            // Its clock is an hour slow for 2 s after it resumes.
            .fault(at, HOUR + 2_000, Fault::ClockJump { of, by: -3_600_000 })
    },
    expect: |run| {
        let (all, awake) = (run.all_nodes(), run.last_step());
        run.served(&all, awake + 3_000..).all_know(
            &all,
            &run.endpoints(&all, run.ended),
            awake + 30_000,
        );
    },
    ..Scenario::LONG
};

/// Five hours, in ms.
const CLOCK_JUMP: i64 = 5 * 3_600_000;

pub(super) const CLOCKS_JUMP: Scenario = Scenario {
    name: "clock-jumps",
    description: "The wall clocks of some nodes jump by five hours, forwards or back, permanently or for a while. Nothing \
                  depends on them.",
    plan: |setup| {
        let cluster = setup.cluster(&[1, 2, 3, 5]);
        let names = cluster.names();
        names
            .into_iter()
            .enumerate()
            .fold(Plan::new(cluster, 70_000), |plan, (place, name)| {
                let at = setup.moment(&format!("when at {name}"), 12_000, 30_000);
                let jump = |by| Fault::ClockJump {
                    of: named(&name),
                    by,
                };
                let plan = match setup.draw.number(&format!("how at {name}"), 0, 3)
                    + u64::from(place == 0)
                {
                    0 => plan,
                    1 => plan.step(at, jump(CLOCK_JUMP)),
                    2 => plan.step(at, jump(-CLOCK_JUMP)),
                    _ => plan.fault(
                        at,
                        10_000,
                        jump(if place % 2 == 0 {
                            CLOCK_JUMP
                        } else {
                            -CLOCK_JUMP
                        }),
                    ),
                };
                if setup.draw.chance(&format!("{name} restarts after it"), 0.3) {
                    plan.fault(at + 3_000, 500, Fault::AgentKilled { of: named(&name) })
                } else {
                    plan
                }
            })
    },
    expect: |run| {
        run.undisturbed(&run.all_nodes());
    },
    ..Scenario::QUICK
};

/// The error that agents log when another machine has the same node name.
pub(super) const SAME_NAME: &[&str] = &["two machines have the name"];

/// The agents of both machines log that the name exists twice, each with its own address.
fn both_report(run: &Expectations<'_>, name: &str, other: &str) {
    let machines = [name, other].map(|name| run.named(name));
    for machine in machines.into_iter().flatten() {
        let addr: Option<IpAddr> = run.history.at(0).machines[machine].addrs.first().copied();
        let Some(addr) = addr else { continue };
        let error = format!("two machines have the name {name}: this one at {addr}:");
        if !run.errors.iter().any(|logged| logged.contains(&error)) {
            run.fail(format!(
                "the machine at {addr} did not log that another one has the name {name}"
            ));
        }
    }
}

pub(super) const CLONED: Scenario = Scenario {
    name: "cloned-machine",
    description: "The disk of a worker is a copy of another worker's, with its state directory and its name, and both run. Both \
                  log an error, and both serve.",
    plan: |setup| {
        let cluster = setup.cluster(&[1, 2, 3]);
        let from = setup.worker(&cluster, "the original");
        let others = cluster.nodes.len() - cluster.control_planes();
        let first = u64::from(from == "worker-1");
        let of = format!(
            "worker-{}",
            1 + setup.draw.number("the copy", first, others as u64 - 1)
        );
        let of = if of == from {
            "worker-1".to_owned()
        } else {
            of
        };
        let at = setup.moment("when", 15_000, 18_000);
        Plan::new(cluster, 80_000).step(at, Fault::Cloned { of, from })
    },
    expect: |run| {
        run.no_failures_while_running(&run.all_nodes(), 5_000..)
            .served(&run.all_nodes(), run.last_step() + 8_000..);
        if let Some(Fault::Cloned { of, from }) = run.fault(0) {
            both_report(run, from, of);
        }
    },
    errors: SAME_NAME,
    ..Scenario::QUICK
};

pub(super) const SAME_NAME_TWICE: Scenario = Scenario {
    name: "same-name-twice",
    description: "A new worker has the configured name of another one, and a state directory of its own. Both log an error, both \
                  serve, and no other node is affected.",
    plan: |setup| {
        let mut cluster = setup.cluster(&[1, 2, 3]);
        let config = format!("node: {}\n", setup.worker(&cluster, "whose name"));
        cluster.nodes.push(Node {
            name: "namesake".to_owned(),
            config,
            ..Node::default()
        });
        Plan::new(cluster, 75_000)
    },
    expect: |run| {
        run.no_failures_while_running(&run.all_nodes(), 8_000..)
            .served(&run.all_nodes(), 8_000..);
        let config = run
            .plan
            .cluster
            .nodes
            .last()
            .map_or("", |node| node.config.trim());
        both_report(run, config.trim_start_matches("node: "), "namesake");
    },
    errors: SAME_NAME,
    ..Scenario::QUICK
};

pub(super) const SNAPSHOT_RESTORED: Scenario = Scenario {
    name: "restored-from-a-snapshot",
    description: "A machine is restored from a snapshot: its generation is lower than the one that other nodes have seen, and \
                  its clock may be slow. It continues above the generation that they remember.",
    plan: |setup| {
        let cluster = setup.cluster(&[1, 2, 3, 5]);
        let of = named(setup.any_node(&cluster, "who"));
        let from = setup.moment("the snapshot", 6_000, 9_000);
        let first = setup.moment("a restart after it", 12_000, 15_000);
        let second = first + setup.moment("restored after", 6_000, 10_000);
        let plan = Plan::new(cluster, 75_000)
            .fault(first, 500, Fault::AgentKilled { of: of.clone() })
            .fault(second, 2_000, Fault::Machine { of: of.clone() })
            .step(
                second + 1_000,
                Fault::StateRestored {
                    of: of.clone(),
                    from,
                },
            );
        if !setup.draw.chance("the clock is behind too", 0.7) {
            return plan;
        }
        plan.fault(
            second + 1_000,
            40_000,
            Fault::ClockJump { of, by: -3_600_000 },
        )
    },
    expect: |run| {
        let (all, back) = (run.all_nodes(), run.step(1).to);
        run.no_failures_while_running(&(&all - &run.step(1).machines), 5_000..);
        run.served(&all, back + 8_000..).all_know(
            &all,
            &run.endpoints(&all, run.ended),
            back + 20_000,
        );
    },
    ..Scenario::QUICK
};

pub(super) const ONLY_CONTROL_PLANE_RESTORED: Scenario = Scenario {
    name: "only-control-plane-restored",
    description: "The only control plane is restored from a snapshot, and its clock is an hour slow: its record is older than \
                  the one that all workers have. They return their record, and the control plane continues above it. Later its \
                  apiserver is not ready for a while, and all workers learn it.",
    plan: |setup| {
        let cluster = setup.cluster(&[1]);
        let snapshot = setup.moment("the snapshot", 3_000, 4_000);
        let restart = setup.moment("a restart after it", 5_000, 7_000);
        let restored = restart + setup.moment("restored after", 6_000, 8_000);
        // The workers have found the control plane again by then.
        let not_ready = restored + 42_000 + setup.moment("not ready after", 2_000, 6_000);
        let of = || named("cp-1");
        Plan::new(cluster, 85_000)
            .fault(restart, 500, Fault::AgentKilled { of: of() })
            .fault(restored, 2_000, Fault::Machine { of: of() })
            .step(
                restored + 1_000,
                Fault::StateRestored {
                    of: of(),
                    from: snapshot,
                },
            )
            .step(
                restored + 1_000,
                Fault::ClockJump {
                    of: of(),
                    by: -3_600_000,
                },
            )
            .fault(
                not_ready,
                8_000,
                Fault::Apiserver {
                    of: of(),
                    mode: Mode::NotReady,
                },
            )
    },
    expect: |run| {
        let (all, back) = (run.all_nodes(), run.step(1).to);
        run.no_failures_while_running(&run.named("worker-*"), 5_000..);
        run.served(&all, back + 8_000..)
            .all_know(&all, &run.endpoints(&all, back), back + 20_000);
    },
    ..Scenario::QUICK
};

pub(super) const STATE_LOST: Scenario = Scenario {
    name: "state-directory-lost",
    description: "While an agent is down, its state directory is lost, with its cache and its generation. It starts from its \
                  seeds, and continues above the generation that other nodes remember, even if its clock is slow.",
    plan: |setup| {
        let cluster = setup.cluster(&[1, 2, 3, 5]);
        let of = named(setup.any_node(&cluster, "who"));
        let at = setup.moment("when", 15_000, 18_000);
        let down = setup.moment("down for", 1_000, 8_000);
        let plan = Plan::new(cluster, 65_000)
            .fault(at, down, Fault::AgentKilled { of: of.clone() })
            .step(at + 500, Fault::StateLost { of: of.clone() });
        if !setup.draw.chance("the clock is behind too", 0.5) {
            return plan;
        }
        plan.fault(at + 500, 35_000, Fault::ClockJump { of, by: -3_600_000 })
    },
    expect: |run| {
        let (all, down) = (run.all_nodes(), run.step(0));
        run.no_failures_while_running(&(&all - &down.machines), 5_000..);
        run.served(&all, down.to + 4_000..).all_know(
            &all,
            &run.endpoints(&all, run.ended),
            down.to + 20_000,
        );
    },
    ..Scenario::QUICK
};

/// The nodes that a step of the plan concerns.
fn disturbed(run: &Expectations<'_>) -> Machines {
    (0..run.plan.steps.len())
        .flat_map(|place| run.step(place).machines)
        .collect()
}

pub(super) const CHURN: Scenario = Scenario {
    name: "churn",
    description: "Nearly a third of the workers fail several times, at random: machines lose power, and agents are killed or \
                  restarted. The other nodes do not notice.",
    plan: |setup| {
        let cluster = setup.cluster(&[1, 2, 3, 5]);
        let restless = setup.workers(&cluster, "who comes and goes", 0.3);
        let mut plan = Plan::new(cluster, 85_000);
        for name in restless.iter() {
            let mut at = setup.moment(&format!("{name} first goes"), 10_000, 15_000);
            for round in 0..4 {
                let draw = |what: &str, from, to| {
                    setup.moment(&format!("{name} {what} {round}"), from, to)
                };
                let of = named(name);
                let fault = match draw("goes how", 0, 2) {
                    0 => Fault::Machine { of },
                    1 => Fault::AgentKilled { of },
                    _ => Fault::AgentRestart { of },
                };
                let lasts = draw("is away", 1_000, 5_000);
                plan = plan.fault(at, lasts, fault);
                at += lasts + draw("stays", 1_000, 4_000);
            }
        }
        plan
    },
    expect: |run| {
        let restless = disturbed(run);
        run.no_failures_while_running(&(&run.all_nodes() - &restless), 5_000..);
        run.served(&restless, run.last_step() + 8_000..);
    },
    ..Scenario::QUICK
};

/// The agents of these nodes crash this often, each time after a run of `runs` ms.
pub(super) fn crash_loops(
    setup: &Setup,
    mut plan: Plan,
    of: &NodeNames,
    crashes: usize,
    runs: (Ms, Ms),
) -> Plan {
    for name in of.iter() {
        let mut at = setup.moment(&format!("{name} first crashes"), 10_000, 12_000);
        for crash in 0..crashes {
            let lasts = setup.moment(&format!("{name} is down {crash}"), 50, 300);
            plan = plan.fault(at, lasts, Fault::AgentKilled { of: named(name) });
            at += lasts + setup.moment(&format!("{name} runs {crash}"), runs.0, runs.1);
        }
    }
    plan
}

pub(super) fn others_do_not_notice(run: &Expectations<'_>) {
    run.no_failures_while_running(&(&run.all_nodes() - &disturbed(run)), 5_000..);
    let first = run
        .all_nodes()
        .into_iter()
        .filter(|node| !run.plan.cluster.nodes[*node].later)
        .collect();
    run.served(&first, run.last_step() + 3_000..);
}

pub(super) const CRASH_LOOPS: Scenario = Scenario {
    name: "crash-loops",
    description: "The agents of half of the workers crash every second or two, and are restarted at once. Each start is a new \
                  member for gossip, which remembers the dead ones for a while. The other nodes do not notice.",
    plan: |setup| {
        let cluster = setup.cluster(&[1, 2, 3, 5]);
        let of = setup.workers(&cluster, "whose agents crash", 0.5);
        crash_loops(setup, Plan::new(cluster, 85_000), &of, 25, (800, 1_900))
    },
    expect: others_do_not_notice,
    ..Scenario::QUICK
};

pub(super) const CRASH_LOOPS_NEARLY_EVERYWHERE: Scenario = Scenario {
    name: "crash-loops-nearly-everywhere",
    description: "The agents of all nodes except one control plane and one worker crash once or twice a second, and are \
                  restarted at once: hundreds of members for gossip. No agent panics, and the two stable nodes do not notice.",
    plan: |setup| {
        let cluster = setup.cluster(&[1, 2, 3, 5]);
        let of = cluster
            .names()
            .into_iter()
            .filter(|name| name != "cp-1" && name != "worker-1")
            .collect();
        crash_loops(setup, Plan::new(cluster, 85_000), &of, 55, (400, 900))
    },
    expect: others_do_not_notice,
    ..Scenario::QUICK
};
