//! Connections that work are moved: off a drained apiserver, and back to those that have returned.

use std::net::SocketAddr;

use super::zones::one_zone;
use crate::sim::judge::expectations::{Expectations, PlayedStep};
use crate::sim::model::addresses::{LOAD_BALANCER_PORT, address};
use crate::sim::model::log::{ClientConn, ClientKind};
use crate::sim::model::state::{Mode, Ms, Traffic};
use crate::sim::plan::setup::Setup;
use crate::sim::plan::{Cluster, Fault, Hostility, Node, Plan, named};
use crate::sim::scenario::Scenario;

const HOUR_S: u32 = 3_600;
/// Invariant 20 checks ten minutes after the last change.
const SETTLED: Ms = 620_000;

pub(super) const DRAINED_AND_RESTARTED: Scenario = Scenario {
    name: "drained-and-restarted",
    description: "An administrator drains an apiserver, restarts it, and ends the drain. The HTTP/2 connections have left before \
                  the restart, those without HTTP/2 stay until then, and no client fails.",
    plan: |setup| {
        let cluster = Cluster {
            exchanges: true,
            direct_clients: true,
            ..with_watches(setup)
        };
        let (of, at) = (
            setup.control_plane(&cluster, "who"),
            setup.any_node(&cluster, "where"),
        );
        let began = setup.moment("drain", 10_000, 13_000);
        Plan::new(cluster, 90_000)
            .fault(began, 62_000, drain(&of, &at, HOUR_S))
            .fault(
                began + 48_000,
                6_000,
                Fault::Apiserver {
                    of: named(of),
                    mode: Mode::Refusing,
                },
            )
    },
    expect: |run| {
        let (drain, restart) = (run.step(0), run.step(1));
        run.no_failures()
            .no_client_data_to(&drain.endpoints, drain.from + 1_000..drain.to);
        for client in on(run, &drain).filter(|client| client.opened < drain.from) {
            let ended = client.ended.map_or(run.ended, |(at, _)| at);
            let is_wrong = match client.kind {
                ClientKind::Exec => ended < restart.from,
                ClientKind::Lasting => ended > drain.from + 5_000,
                _ => ended >= restart.from,
            };
            if is_wrong {
                run.fail(format!(
                    "a connection of the kind {:?}: {}",
                    client.kind,
                    client.ending()
                ));
            }
        }
        is_used_after(run, &drain, drain.to);
    },
    ..Scenario::QUICK
};

pub(super) const DRAIN_EXPIRES: Scenario = Scenario {
    name: "drain-expires",
    description: "All agents restart during a drain, and the clocks of some nodes are days off. The drain holds, and ends by \
                  itself at about the planned time.",
    plan: |setup| {
        let cluster = with_watches(setup);
        let of = setup.control_plane(&cluster, "who");
        let began = setup.moment("drain", 10_000, 13_000);
        let jump = |of: &str, by| Fault::ClockJump { of: named(of), by };
        Plan::new(cluster, 90_000)
            .fault(began, 50_000, drain(&of, "cp-1", 50))
            .fault(
                began + setup.moment("restart", 15_000, 30_000),
                500,
                Fault::AgentKilled { of: named("*") },
            )
            .step(began + 2_000, jump("cp-2", 200_000_000))
            .step(began + 2_000, jump("worker-1", -200_000_000))
    },
    expect: |run| {
        let (drain, restart) = (run.step(0), run.step(1));
        run.no_client_data_to(&drain.endpoints, drain.from + 1_000..restart.from)
            .no_client_data_to(&drain.endpoints, restart.to + 3_000..drain.to);
        is_used_after(run, &drain, drain.to + 7_000);
    },
    ..Scenario::QUICK
};

pub(super) const DRAINED_IS_THE_LAST: Scenario = Scenario {
    name: "drained-apiserver-is-the-last",
    description: "A worker reaches only the drained apiserver, directly and perhaps through the load balancer. It keeps its \
                  connections there, and opens new ones.",
    plan: |setup| {
        let balancer = setup.draw.chance("there is a balancer", 0.5).then_some(0);
        let cluster = Cluster {
            balancer,
            ..with_watches(setup)
        };
        let others = (2..=cluster.control_planes())
            .map(|n| format!("cp-{n}"))
            .collect();
        let apart = Fault::Partition {
            from: named("worker-1"),
            to: others,
            both: true,
            class: Some(Traffic::Api),
        };
        Plan::new(cluster, 85_000)
            .fault(
                setup.moment("drain", 25_000, 28_000),
                50_000,
                drain("cp-1", "cp-2", HOUR_S),
            )
            .fault(8_000, 72_000, apart)
    },
    expect: |run| {
        let (drain, worker) = (run.step(0), run.named("worker-1"));
        run.no_failures_of(&worker, drain.from..);
        let stays = |client: &ClientConn| {
            worker.contains(&client.node)
                && client.kind == ClientKind::Lasting
                && client.ended.is_none_or(|(at, _)| at > drain.to)
        };
        if on(run, &drain).filter(|client| stays(client)).count() < run.plan.cluster.lasting {
            run.fail("worker-1 did not keep its connections on the drained apiserver".to_owned());
        }
    },
    ..Scenario::QUICK
};

pub(super) const ROLLING_RESTART: Scenario = Scenario {
    name: "rebalance-after-rolling-restart",
    description: "With `rebalance`, 300 connections that are never renewed are even again after all apiservers have restarted in \
                  turn. Each has moved at most once.",
    plan: |setup| {
        let control_planes = setup.count("control planes that are equal", 3, 5);
        let workers = setup.count("workers", 3, 6);
        let cluster = rebalancing(
            one_zone(setup.cluster_of_size(control_planes, workers)),
            300_usize.div_ceil(workers),
        );
        let restart = |place: usize| 20_000 + 30_000 * place as Ms;
        (0..control_planes).fold(
            Plan::new(cluster, restart(control_planes) + SETTLED),
            |plan, place| {
                plan.fault(
                    restart(place),
                    20_000,
                    Fault::Drain {
                        of: named(format!("cp-{}", place + 1)),
                    },
                )
            },
        )
    },
    expect: moves_each_connection_once,
    ..Scenario::LONG
};

pub(super) const FROM_AFAR: Scenario = Scenario {
    name: "rebalance-from-afar",
    description: "One worker's connections land on the load balancer, and those of the others in a far zone. With `rebalance` \
                  they return to the near apiserver.",
    plan: |setup| {
        let node = |control_plane, zone| Node {
            control_plane,
            zone,
            ..Node::default()
        };
        let mut nodes = vec![node(true, 0), node(true, 1), node(true, 1)];
        nodes.resize(3 + setup.count("workers", 3, 5), node(false, 0));
        let cluster = Cluster {
            zones: vec![vec![2, 40], vec![40, 2]],
            nodes,
            balancer: Some(0),
            ..Cluster::default()
        };
        let began = setup.moment("crash", 20_000, 23_000);
        Plan::new(rebalancing(cluster, 5), began + 30_000 + SETTLED)
            .fault(
                began,
                30_000,
                Fault::Apiserver {
                    of: named("cp-1"),
                    mode: Mode::Refusing,
                },
            )
            .fault(
                began - 5_000,
                30_000,
                Fault::Forbid {
                    of: named("worker-1"),
                    to: named("cp-*"),
                },
            )
    },
    expect: moves_each_connection_once,
    ..Scenario::LONG
};

pub(super) const OFF_THE_LOAD_BALANCER: Scenario = Scenario {
    name: "redirect-leaves-the-load-balancer",
    description: "As `rebalance-from-afar`, but with a redirect instead of `rebalance`. Only the connections on the load \
                  balancer move.",
    plan: |setup| {
        let mut plan = (FROM_AFAR.plan)(setup);
        let load_balancer = SocketAddr::new(address(plan.names().len(), 0), LOAD_BALANCER_PORT);
        plan.cluster.config = format!("redirect: {load_balancer}");
        plan
    },
    // Invariant 4 forbids all other moves.
    expect: |run| {
        let apiservers = run.history.advertised();
        let is_indirect = |client: &&ClientConn| {
            client.kind == ClientKind::Lasting
                && run
                    .upstream(client)
                    .is_some_and(|upstream| !apiservers.contains(&upstream.to))
        };
        let indirect: Vec<_> = run.proxied().filter(is_indirect).collect();
        let deadline = run.last_step() + 340_000;
        let stays = |client: &&ClientConn| client.ended.is_none_or(|(at, _)| at > deadline);
        if indirect.is_empty() || indirect.iter().any(stays) {
            run.fail("no connection landed on the load balancer, or one stayed there".to_owned());
        }
    },
    ..Scenario::LONG
};

pub(super) const NO_REASON: Scenario = Scenario {
    name: "rebalance-without-a-reason",
    description: "With `rebalance`, an apiserver pauses, an attacker forges reports, and then an apiserver is not ready for minutes. \
                  No connection moves.",
    plan: |setup| {
        let mut cluster = rebalancing(one_zone(setup.cluster_of_size(3, 3)), 5);
        cluster.nodes.push(Node::joining("attacker"));
        let fault = |of: &str, mode| Fault::Apiserver {
            of: named(of),
            mode,
        };
        Plan::new(cluster, 1_000_000)
            .fault(
                setup.moment("pause", 400_000, 403_000),
                2_500,
                fault("cp-1", Mode::Hung),
            )
            .fault(
                410_000,
                200_000,
                Fault::Hostile {
                    node: "attacker".to_owned(),
                    act: Hostility::StolenWorkerKeyring,
                },
            )
            .step(700_000, fault("cp-2", Mode::NotReady))
    },
    // The connections from the start of the cluster have moved by then.
    expect: |run| {
        let moved =
            |client: &&ClientConn| client.kind == ClientKind::Lasting && client.opened > 390_000;
        run.figure(
            "moved_connections",
            run.proxied().filter(moved).count() as f64,
            0.0,
        );
    },
    ..Scenario::LONG
};

fn drain(of: &str, at: &str, seconds: u32) -> Fault {
    Fault::AdminDrain {
        of: named(of),
        at: at.to_owned(),
        seconds,
    }
}

fn with_watches(setup: &Setup) -> Cluster {
    Cluster {
        lasting: 6,
        execs: 3,
        ..one_zone(setup.cluster(&[3, 5]))
    }
}

fn rebalancing(cluster: Cluster, lasting: usize) -> Cluster {
    Cluster {
        lasting,
        execs: 2,
        fresh_every: 10_000,
        config: "rebalance: true".to_owned(),
        ..cluster
    }
}

/// The connections through prismesh to the endpoints of a step.
fn on<'r>(run: &'r Expectations<'_>, step: &'r PlayedStep) -> impl Iterator<Item = &'r ClientConn> {
    run.proxied().filter(|client| {
        run.upstream(client)
            .is_some_and(|upstream| step.endpoints.contains(&upstream.to))
    })
}

/// The drained node uses its own apiserver again within three seconds.
fn is_used_after(run: &Expectations<'_>, drain: &PlayedStep, end: Ms) {
    if !on(run, drain).any(|client| (end..end + 3_000).contains(&client.opened)) {
        run.fail(format!(
            "the apiserver got no connection in the 3 s after {end} ms"
        ));
    }
}

fn moves_each_connection_once(run: &Expectations<'_>) {
    let workers = run.plan.cluster.nodes.len() - run.plan.cluster.control_planes();
    let is_new = |client: &&ClientConn| {
        client.kind == ClientKind::Lasting && client.opened > run.last_step()
    };
    let all = workers * run.plan.cluster.lasting;
    run.figure(
        "moved_connections",
        run.proxied().filter(is_new).count() as f64,
        all as f64,
    );
}
