//! Core members restart, are cut off from each other, or are removed from the cluster.

use super::nodes::{crash_loops, others_do_not_notice};
use super::trust::{REMOVAL_SPREAD, intruder};
use crate::sim::judge::expectations::Expectations;
use crate::sim::model::addresses::{GOSSIP_PORT, address};
use crate::sim::model::state::{Ms, Traffic};
use crate::sim::plan::{Fault, Hostility, Node, NodeNames, Plan, named};
use crate::sim::scenario::Scenario;

pub(super) const CORE_PARTITIONED: Scenario = Scenario {
    name: "core-partitioned",
    description: "No gossip passes between one control plane with half of the workers and all other nodes, while TCP works. A \
                  control plane joins on the other side. That side learns it at once, and the first side when gossip passes \
                  again. All clients are served.",
    plan: |setup| {
        let mut cluster = setup.cluster(&[3, 5]);
        let mut side = setup.workers(&cluster, "who is with it", 0.5);
        side.push("cp-1".to_owned());
        cluster.nodes.push(Node {
            control_plane: true,
            ..Node::joining("newcomer")
        });
        let at = setup.moment("when", 12_000, 15_000);
        let lasts = setup.moment("for how long", 20_000, 30_000);
        let fault = Fault::Partition {
            from: side,
            to: NodeNames::default(),
            both: true,
            class: Some(Traffic::Gossip),
        };
        Plan::new(cluster, 75_000).fault(at, lasts, fault).step(
            at + 8_000,
            Fault::Join {
                of: named("newcomer"),
            },
        )
    },
    expect: |run| {
        let (cut, newcomer) = (run.step(0), run.named("newcomer"));
        let first = &run.all_nodes() - &newcomer;
        let joined = cut.from + 8_000 + run.plan.cluster.stagger;
        run.undisturbed(&first);
        run.all_know(
            &(&first - &cut.machines),
            &run.endpoints(&newcomer, joined),
            joined + 4_000,
        );
        run.all_know(
            &first,
            &run.endpoints(&run.all_nodes(), run.ended),
            cut.to + 8_000,
        );
    },
    ..Scenario::QUICK
};

pub(super) const CORE_MEMBER_UNHEARD: Scenario = Scenario {
    name: "core-member-partly-partitioned",
    description: "No gossip passes between some workers and one control plane. Its machine returns at another address: the other \
                  control planes get its new record, and push it to those workers.",
    plan: |setup| {
        let cluster = setup.cluster(&[2, 3, 5]);
        let from = setup.workers(&cluster, "who does not hear it", 0.5);
        let at = setup.moment("when", 10_000, 13_000);
        let moves = at + setup.moment("it moves after", 6_000, 12_000);
        let fault = Fault::Partition {
            from,
            to: named("cp-1"),
            both: true,
            class: Some(Traffic::Gossip),
        };
        Plan::new(cluster, 60_000)
            .fault(at, 60_000 - at, fault)
            .step(moves, Fault::Readdress { of: named("cp-1") })
    },
    expect: |run| {
        let others = &run.all_nodes() - &run.named("cp-1");
        // The machine is off for 4 s, and gossip takes up to 4 s.
        let known = run.step(1).from + 8_000 + run.plan.cluster.stagger;
        run.no_failures_while_running(&others, 5_000..);
        run.all_know(&others, &run.endpoints(&run.all_nodes(), run.ended), known);
    },
    ..Scenario::QUICK
};

fn workers_do_not_notice(run: &Expectations<'_>) {
    let (all, workers) = (run.all_nodes(), run.named("worker-*"));
    // Core members have exchanged their records, and workers have them, after 6 s.
    let known = run.last_step() + 6_000;
    run.no_failures_while_running(&workers, 5_000..).never_down(
        &workers,
        &run.endpoints(&all, 0),
        5_000..,
    );
    run.all_know(&all, &run.endpoints(&all, known), known);
}

pub(super) const CORE_RESTARTS_IN_TURN: Scenario = Scenario {
    name: "core-restarts-in-turn",
    description: "The agents of all control planes are restarted one after the other. Workers are served, and keep all \
                  apiservers.",
    plan: |setup| {
        let cluster = setup.cluster(&[2, 3, 5]);
        let planes = cluster.control_planes();
        let mut at = setup.moment("when", 12_000, 14_000);
        let mut plan = Plan::new(cluster, 45_000);
        for place in 1..=planes {
            plan = plan.fault(
                at,
                1_000,
                Fault::AgentRestart {
                    of: named(format!("cp-{place}")),
                },
            );
            // An agent that stops serves for another 5 s.
            at += setup.moment(&format!("the next one after {place}"), 3_000, 5_000);
        }
        plan
    },
    expect: workers_do_not_notice,
    ..Scenario::QUICK
};

pub(super) const CORE_RESTARTS_AT_ONCE: Scenario = Scenario {
    name: "core-restarts-at-once",
    description: "The agents of all control planes are killed at the same time and restarted later, so there is no core member \
                  for a while. Workers are served, and know all control planes as before afterwards.",
    plan: |setup| {
        let cluster = setup.cluster(&[1, 2, 3, 5]);
        let at = setup.moment("when", 12_000, 14_000);
        let lasts = setup.moment("for how long", 500, 12_000);
        Plan::new(cluster, 45_000).fault(at, lasts, Fault::AgentKilled { of: named("cp-*") })
    },
    expect: workers_do_not_notice,
    ..Scenario::QUICK
};

/// A worker that starts without a core member serves after this time, in ms.
const SERVES_WITHIN: Ms = 4_000;

pub(super) const NO_CORE_MEMBER: Scenario = Scenario {
    name: "no-core-member",
    description: "The agents of all control planes are removed, and their apiservers still serve. Workers continue with what \
                  they know. A worker that is restarted uses its cache, and one that joins learns the apiservers from the \
                  workers that are its seeds.",
    plan: |setup| {
        let mut cluster = setup.cluster(&[1, 2, 3]);
        let restarted = setup.worker(&cluster, "who is restarted");
        let planes = cluster.control_planes();
        let seeds =
            [planes, planes + 1].map(|worker| format!("\"{}:{GOSSIP_PORT}\"", address(worker, 0)));
        let config = format!("seeds: [{}]\n", seeds.join(", "));
        cluster.nodes.push(Node {
            config,
            ..Node::joining("newcomer")
        });
        let at = setup.moment("when", 12_000, 14_000);
        let then = at + setup.moment("a worker is restarted after", 4_000, 20_000);
        Plan::new(cluster, 60_000)
            .step(at, Fault::AgentKilled { of: named("cp-*") })
            .fault(
                then,
                1_000,
                Fault::AgentKilled {
                    of: named(restarted),
                },
            )
            .step(
                then + 3_000,
                Fault::Join {
                    of: named("newcomer"),
                },
            )
    },
    expect: |run| {
        let workers = &run.named("worker-*") | &run.named("newcomer");
        let joined = run.last_step() + run.plan.cluster.stagger;
        run.no_failures_while_running(&workers, 5_000..)
            .served(&workers, joined + SERVES_WITHIN..);
    },
    ..Scenario::QUICK
};

pub(super) const REMOVED_AND_RETURNED: Scenario = Scenario {
    name: "removed-and-returned",
    description: "The machine of a control plane is off, and an administrator removes it from the cluster, at a worker or at a \
                  control plane. No node keeps its endpoint, not even one that was off at that moment. Then the machine returns, \
                  and all nodes know it again.",
    plan: |setup| {
        let cluster = setup.cluster(&[2, 3, 5]);
        let gone = setup.moment("when", 10_000, 13_000);
        let removed = gone + setup.moment("removed after", 5_000, 9_000);
        let workers = setup.workers(&cluster, "who is away, and where it is removed", 1.0);
        let (away, at) = (workers[0].clone(), workers[1].clone());
        let at = if setup.draw.chance("it is removed at a worker", 0.5) {
            at
        } else {
            "cp-1".to_owned()
        };
        let returns = removed + setup.moment("returns after", 18_000, 22_000);
        Plan::new(cluster, 75_000)
            .fault(gone, returns - gone, Fault::Machine { of: named("cp-2") })
            .step(
                removed,
                Fault::RemoveMember {
                    of: named("cp-2"),
                    at,
                },
            )
            .fault(removed - 2_000, 6_000, Fault::Machine { of: named(away) })
    },
    expect: |run| {
        let (gone, removed, away) = (run.step(0), run.step(1), run.step(2));
        let (all, stagger) = (run.all_nodes(), run.plan.cluster.stagger);
        let others = &all - &gone.machines;
        run.no_failures_while_running(&(&others - &away.machines), 5_000..);
        for at in [
            away.to.max(removed.from) + stagger + REMOVAL_SPREAD,
            gone.to - 500,
        ] {
            run.forgotten_by(&others, &gone.endpoints, at);
        }
        let back = gone.to + stagger + 6_000;
        run.all_know(&all, &run.endpoints(&all, back), back);
    },
    ..Scenario::QUICK
};

pub(super) const KEYS_ROTATED: Scenario = Scenario {
    name: "keys-rotated",
    description: "The gossip key is rotated: a new one is added on all nodes, then promoted on all, then the old one removed, \
                  each time in any order. No node loses contact, and a control plane that joins afterwards is known to all.",
    plan: |setup| {
        let mut cluster = setup.cluster(&[1, 2, 3]);
        cluster.nodes.push(Node {
            control_plane: true,
            ..Node::joining("newcomer")
        });
        let names = cluster.names();
        let mut plan = Plan::new(cluster, 75_000);
        let mut at = setup.moment("when", 12_000, 15_000);
        for step in ["add", "promote", "remove"] {
            for name in &names {
                let when = at + setup.moment(&format!("{step} at {name}"), 0, 6_000);
                plan = plan.step(
                    when,
                    Fault::Keyring {
                        of: named(name),
                        step: step.to_owned(),
                    },
                );
            }
            at += 7_000;
        }
        plan.step(
            at + 3_000,
            Fault::Join {
                of: named("newcomer"),
            },
        )
    },
    expect: |run| {
        let (joined, first) = (run.last_step(), &run.all_nodes() - &run.named("newcomer"));
        run.undisturbed(&first);
        for at in [joined - 500, joined + 15_000] {
            run.all_know(&first, &run.endpoints(&run.all_nodes(), at), at);
        }
    },
    ..Scenario::QUICK
};

/// Longer than gossip remembers dead members, in ms.
const STORM: Ms = 1_000_000;

pub(super) const DIGEST_NEAR_LIMIT: Scenario = Scenario {
    name: "digest-near-its-limit",
    description: "A program with the gossip key invents a member per second until the digest of all remembered members is full. \
                  Meanwhile the agents of half of the workers crash and are restarted. No agent panics, the other nodes do not \
                  notice, and restarted agents are known again.",
    plan: |setup| {
        let mut plan = intruder(setup, Hostility::RecordStorm);
        plan.cluster.fresh_every = 2_000;
        plan.steps[0].lasts = Some(STORM);
        plan.lasts = STORM + 60_000;
        let of = setup.workers(&plan.cluster, "whose agents crash", 0.5);
        crash_loops(setup, plan, &of, 40, (15_000, 30_000))
    },
    expect: others_do_not_notice,
    ..Scenario::LONG
};
