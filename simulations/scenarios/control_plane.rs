//! All control planes, or the only one, are stopped, upgraded or replaced.

use super::apiserver::CLOSES_AFTER;
use super::zones::cut_off;
use crate::sim::judge::expectations::{Expectations, Machines, NO_DELAY};
use crate::sim::model::state::{Mode, Ms};
use crate::sim::plan::setup::Setup;
use crate::sim::plan::{Cluster, Fault, Node, Plan, named};
use crate::sim::scenario::Scenario;

/// New clients wait for an endpoint at most this long, in ms.
pub(super) const MAX_WAIT: Ms = 8_000;
/// Waiting clients are served this long after the apiserver is back: probes every 500 ms, then a
/// few round trips.
const RELEASED_WITHIN: Ms = 700;
/// Duration of a dial and a handshake, in ms.
const HANDSHAKE: Ms = 60;

pub(super) const ONLY_ONE_DIES: Scenario = Scenario {
    name: "only-control-plane",
    description: "The apiserver of the only control plane dies for a few seconds. New clients wait until it is back, and none \
                  fails. Later it dies for longer than clients may wait: only those fail whose time runs out.",
    plan: |setup| {
        let cluster = setup.cluster(&[1]);
        let dies = || Fault::Apiserver {
            of: named("cp-1"),
            mode: Mode::Refusing,
        };
        let first = setup.moment("when it dies", 12_000, 15_000);
        let briefly = setup.moment("for how long", 1_000, 7_000);
        let again = setup.moment("when it dies again", 32_000, 35_000);
        let long = setup.moment("for how long then", 10_000, 20_000);
        Plan::new(cluster, 75_000)
            .fault(first, briefly, dies())
            .fault(again, long, dies())
    },
    expect: |run| {
        let (brief, long) = (run.step(0), run.step(1));
        // Clients that connect later can still wait for its return.
        let in_time = long.to + RELEASED_WITHIN - MAX_WAIT;
        // The apiserver may die during a handshake.
        let died = long.from - HANDSHAKE;
        run.no_failures_in(0..died)
            .no_failures_in(in_time..)
            .failures_waited(MAX_WAIT, died..in_time);
        for (from, back) in [(brief.from, brief.to), (in_time, long.to)] {
            run.answered_by(back + RELEASED_WITHIN, from..back);
            run.no_delay(brief.from, back + RELEASED_WITHIN..back + 10_000);
        }
        run.others_leave_within(500, &brief)
            .others_leave_within(500, &long);
        run.ready_everywhere(&long.endpoints, long.to + 5_000);
    },
    ..Scenario::QUICK
};

/// Interval between the upgrades of two control planes, in ms.
const UPGRADE_INTERVAL: Ms = 13_000;

pub(super) const ROLLING_UPGRADE: Scenario = Scenario {
    name: "rolling-upgrade",
    description: "All control planes are upgraded one after the other: each drains, is down for some seconds, perhaps with its \
                  machine, and returns shortly before the next one. No client notices, and a control plane that returns is not \
                  overloaded.",
    plan: |setup| {
        let planes = setup.control_planes(&[2, 3, 5]);
        // Equal distances and many connections, so that the share of each apiserver can be
        // measured.
        let cluster = Cluster {
            fresh_every: 50,
            jitter: 0.0,
            ..setup.cluster_in_zones(planes, setup.count("workers", 4, 7), 1)
        };
        let first = setup.moment("when", 12_000, 14_000);
        let mut plan = Plan::new(cluster, 0);
        for place in 1..=planes {
            let at = first + UPGRADE_INTERVAL * (place as Ms - 1);
            let of = || named(format!("cp-{place}"));
            let gone = setup.moment(&format!("how long cp-{place} is gone"), 1_500, 4_000);
            plan = plan.fault(at, CLOSES_AFTER + gone, Fault::Drain { of: of() });
            plan.lasts = at + UPGRADE_INTERVAL + 10_000;
            if setup.draw.chance(&format!("cp-{place} is rebooted"), 0.5) {
                plan = plan.fault(
                    at + CLOSES_AFTER + 500,
                    gone - 500,
                    Fault::Machine { of: of() },
                );
            }
        }
        plan
    },
    expect: |run| {
        let workers = run.named("worker-*");
        run.no_failures()
            .no_delay(run.step(0).from, run.step(0).from..);
        for (place, step) in run.plan.steps.iter().enumerate() {
            let upgrade = run.step(place);
            if matches!(step.what, Fault::Drain { .. }) {
                run.unused(
                    &upgrade.endpoints,
                    upgrade.from + 1_500..upgrade.from + CLOSES_AFTER,
                );
                run.no_resets(upgrade.from..upgrade.from + CLOSES_AFTER);
            }
            // The next upgrade leaves a larger share to this one.
            let next = run
                .plan
                .steps
                .iter()
                .map(|step| step.at)
                .find(|at| *at > upgrade.to)
                .unwrap_or(run.ended);
            run.at_most_equal_share(
                &workers,
                &upgrade.endpoints,
                upgrade.to..next.min(upgrade.to + 10_000),
            );
            run.ready_everywhere(&upgrade.endpoints, upgrade.to + 5_000);
        }
    },
    ..Scenario::QUICK
};

/// Interval between two stops, in ms.
const STOP_INTERVAL: Ms = 17_000;

pub(super) const STOPPED_IN_TURN: Scenario = Scenario {
    name: "control-planes-stopped-in-turn",
    description: "The machines of three control planes are stopped in turn, and a worker joins while each is down, as in a test \
                  of k0s. Some clusters have IPv6 addresses only. Each new worker is served, whichever of its seeds is down, and \
                  no other node notices.",
    plan: |setup| {
        let cluster = setup.cluster(&[3]);
        let mut cluster = Cluster {
            ipv6_only: setup.draw.chance("IPv6 only", 0.5),
            stagger: 500,
            ..cluster
        };
        cluster
            .nodes
            .extend((1..=3).map(|place| Node::joining(format!("new-{place}"))));
        let first = setup.moment("when", 12_000, 14_000);
        let plan = Plan::new(cluster, first + STOP_INTERVAL * 3 + 5_000);
        (1..=3).fold(plan, |plan, place| {
            let at = first + STOP_INTERVAL * (place - 1);
            let joins = at + setup.moment(&format!("new-{place} joins after"), 500, 3_000);
            let away = setup.moment(&format!("cp-{place} is away for"), 8_000, 11_000);
            plan.fault(
                at,
                away,
                Fault::Machine {
                    of: named(format!("cp-{place}")),
                },
            )
            .step(
                joins,
                Fault::Join {
                    of: named(format!("new-{place}")),
                },
            )
        })
    },
    expect: |run| {
        let workers = run.named("worker-*");
        run.no_failures_while_running(&workers, 5_000..);
        for (place, step) in run.plan.steps.iter().enumerate() {
            let played = run.step(place);
            if let Fault::Machine { .. } = &step.what {
                run.delay_of_at_most(&workers, 300, played.from, played.from..played.from + 2_000);
                // A connection opened shortly before the next stop may use the next control plane.
                let until_next = played.from + 2_000..played.from + STOP_INTERVAL - 100;
                run.delay_of_at_most(&workers, NO_DELAY, played.from, until_next);
                run.others_leave_within(6_000, &played)
                    .ready_everywhere(&played.endpoints, played.to + 5_000);
            } else {
                // A new agent knows only its seeds, and one of them is down.
                run.served(&played.machines, played.from + 3_000..);
            }
        }
        run.served(&run.named("cp-*"), run.last_step() + 2_000..);
    },
    ..Scenario::QUICK
};

/// Short interval between two replacements, in ms.
const REPLACEMENT_INTERVAL: Ms = 9_000;
/// A new control plane joins this long before the old one begins to stop, in ms.
const TOGETHER: Ms = 4_000;
/// An old control plane leaves this long after it began to stop, in ms.
const CLOSED: Ms = 6_000;

/// All control planes are replaced, one per `interval`. The plan ends when the last old one has
/// left.
fn replaced(setup: &Setup, planes: &[usize], interval: Ms) -> Plan {
    let mut cluster = setup.cluster(planes);
    let planes = cluster.control_planes();
    let zones = cluster.zones.len();
    let new = |place: usize| Node {
        control_plane: true,
        zone: place % zones,
        ..Node::joining(format!("new-{}", place + 1))
    };
    cluster.nodes.extend((0..planes).map(new));
    let first = setup.moment("when", 12_000, 14_000);
    let mut plan = Plan::new(cluster, first + interval * planes as Ms + CLOSED);
    for place in 1..=planes {
        let at = first + interval * (place as Ms - 1);
        let old = || named(format!("cp-{place}"));
        plan = plan
            .step(
                at,
                Fault::Join {
                    of: named(format!("new-{place}")),
                },
            )
            .step(at + TOGETHER, Fault::Drain { of: old() })
            .step(at + TOGETHER + CLOSED, Fault::Leave { of: old() });
    }
    plan
}

/// These nodes know each new control plane 3 s after it has started.
fn known_in_time(run: &Expectations<'_>, by: &Machines) {
    for step in &run.plan.steps {
        if let Fault::Join { of } = &step.what
            && of.iter().all(|name| name.starts_with("new-"))
        {
            let new = run.endpoints(&run.machines(of), step.at + 1);
            run.all_know(by, &new, step.at + run.plan.cluster.stagger + 3_000);
        }
    }
}

pub(super) const REPLACED: Scenario = Scenario {
    name: "control-planes-replaced",
    description: "Each control plane is replaced by a new one at another address, one after the other. No node notices. A worker \
                  that joins at the end has the new ones as seeds; a worker whose seeds are all gone is restarted. Both find all \
                  nodes.",
    plan: |setup| {
        let mut plan = replaced(setup, &[1, 2, 3, 5], REPLACEMENT_INTERVAL);
        plan.cluster.nodes.push(Node::joining("late"));
        let restarted = setup.worker(&setup.cluster(&[1, 2, 3, 5]), "who is restarted");
        let done = plan.lasts;
        plan.lasts += 22_000;
        plan.step(done + 1_000, Fault::Join { of: named("late") })
            .fault(
                done + 2_000,
                2_000,
                Fault::AgentKilled {
                    of: named(restarted),
                },
            )
    },
    expect: |run| {
        let (workers, late, new) = (run.named("worker-*"), run.named("late"), run.named("new-*"));
        let (began, restarted) = (run.step(0).from, run.last().from);
        // Nodes that start at the end have to start first.
        run.no_delay(began, began..restarted - 1_000)
            .no_failures_while_running(&workers, 5_000..);
        run.served(
            &(&run.all_nodes() - &run.named("cp-*")),
            restarted + 4_000..,
        );
        known_in_time(run, &workers);
        run.all_know(
            &(&(&workers | &late) | &new),
            &run.endpoints(&new, run.ended),
            restarted + 7_000,
        );
    },
    ..Scenario::QUICK
};

/// More than a Report can list as unreachable.
const MANY_REPLACEMENTS: usize = 36;

pub(super) const REPLACED_OFTEN: Scenario = Scenario {
    name: "control-planes-replaced-often",
    description: "Three control planes are replaced by new ones at other addresses twelve times, and nobody removes the old ones. \
                  No worker notices, and each knows each new apiserver within 3 s.",
    plan: |setup| {
        let mut plan = replaced(setup, &[3], REPLACEMENT_INTERVAL);
        plan.cluster.fresh_every = 2_000;
        for place in 4..=MANY_REPLACEMENTS {
            let at = plan.steps[0].at + REPLACEMENT_INTERVAL * (place as Ms - 1);
            let (new, old) = (format!("new-{place}"), format!("new-{}", place - 3));
            plan.cluster.nodes.push(Node {
                control_plane: true,
                ..Node::joining(&new)
            });
            plan = plan
                .step(at, Fault::Join { of: named(new) })
                .step(at + TOGETHER, Fault::Drain { of: named(&old) })
                .step(at + TOGETHER + CLOSED, Fault::Leave { of: named(old) });
            plan.lasts += REPLACEMENT_INTERVAL;
        }
        plan
    },
    expect: |run| {
        let workers = run.named("worker-*");
        run.no_failures_while_running(&workers, 5_000..);
        known_in_time(run, &workers);
    },
    ..Scenario::LONG
};

/// One worker is cut off from before the first replacement until after the last one.
fn replaced_unseen(setup: &Setup, interval: Ms) -> Plan {
    let mut plan = replaced(setup, &[1, 2, 3, 5], interval);
    let of = setup.worker(&setup.cluster(&[1, 2, 3, 5]), "who is cut off");
    let from = plan.steps[0].at - setup.moment("cut off before", 500, 2_000);
    let away = plan.lasts + 2_000 - from;
    plan.lasts += 22_000;
    if setup.draw.chance("it is restarted meanwhile", 0.5) {
        plan = plan.fault(
            from + away / 2,
            1_500,
            Fault::AgentKilled {
                of: named(of.clone()),
            },
        );
    }
    plan.fault(from, away, cut_off(named(of)))
}

fn finds_the_new_ones(run: &Expectations<'_>) {
    let cut = run.last();
    let others = &run.named("worker-*") - &cut.machines;
    run.no_failures_while_running(&others, 5_000..);
    known_in_time(run, &others);
    run.no_failures_while_running(&cut.machines, cut.to..);
    run.all_know(
        &cut.machines,
        &run.endpoints(&run.named("new-*"), run.ended),
        cut.to + 5_000,
    );
}

pub(super) const REPLACED_UNSEEN: Scenario = Scenario {
    name: "control-planes-replaced-unseen",
    description: "All control planes are replaced by new ones at other addresses while one worker is cut off, and perhaps \
                  restarted. When it returns, all its seeds and all apiservers it knew are gone. It has cached the other \
                  workers, and learns the new ones from them.",
    plan: |setup| replaced_unseen(setup, REPLACEMENT_INTERVAL),
    expect: finds_the_new_ones,
    ..Scenario::QUICK
};

pub(super) const REPLACED_UNSEEN_LONG: Scenario = Scenario {
    name: "control-planes-replaced-unseen-for-long",
    description: "The control planes are replaced over an hour or two while one worker is cut off. When it returns, the core has \
                  forgotten the worker, and no core member that the worker knows is left. It still finds the new control planes.",
    plan: |setup| {
        let mut plan = replaced_unseen(setup, 18 * 60_000);
        plan.cluster.fresh_every = 5_000;
        plan
    },
    expect: finds_the_new_ones,
    ..Scenario::LONG
};

pub(super) const REPLACED_WHILE_IDLE: Scenario = Scenario {
    name: "control-planes-replaced-while-idle",
    description: "All control planes are replaced by new ones at other addresses while no client opens a connection (as in rke2 \
                  issue 6208). The first client afterwards is served at once.",
    plan: |setup| {
        let mut plan = replaced(setup, &[1, 2, 3], 8_000);
        plan.cluster.kubelets = false;
        // A client opens its first connection after half of this interval at the earliest.
        plan.cluster.fresh_every = 2 * plan.lasts;
        plan.lasts = 88_000;
        plan
    },
    expect: |run| {
        let workers = run.named("worker-*");
        let new = run.endpoints(&run.named("new-*"), run.ended);
        run.no_failures()
            .first_byte_within(HANDSHAKE, ..)
            .uses_only(&workers, &new, run.last_step()..);
        known_in_time(run, &workers);
        run.all_know(&workers, &new, run.ended - 1);
    },
    ..Scenario::QUICK
};
