//! Agents start while apiservers, seeds or the load balancer are down, or with an outdated cache.

use std::net::{Ipv4Addr, SocketAddr};

use super::control_plane::MAX_WAIT;
use crate::sim::judge::expectations::Expectations;
use crate::sim::model::state::{Mode, Ms};
use crate::sim::plan::{Cluster, Fault, Plan, named};
use crate::sim::scenario::Scenario;

/// An agent that starts with its cache serves within this time after an apiserver is back, in ms.
const SERVES_WITHIN: Ms = 1_000;

pub(super) const CLUSTER_REBOOTS: Scenario = Scenario {
    name: "whole-cluster-reboots",
    description: "All machines lose power, and the load balancer and DNS with them. The machines return one by one in any order, \
                  the load balancer and DNS do not. Agents start from their caches. Each node serves as soon as it and one \
                  apiserver are back.",
    plan: |setup| {
        let cluster = Cluster {
            balancer: Some(0),
            by_name: true,
            seeds: 1,
            ..setup.cluster(&[1, 2, 3, 5])
        };
        let at = setup.moment("when", 18_000, 21_000);
        let mode = setup
            .draw
            .choose("the balancer", &[Mode::Refusing, Mode::Dropping]);
        let silent = setup.draw.chance("DNS is silent", 0.5);
        let names = cluster.names();
        let plan = Plan::new(cluster, 70_000)
            .step(at, Fault::Balancer { mode })
            .step(at, Fault::Dns { silent });
        names.into_iter().fold(plan, |plan, name| {
            let lasts = setup.moment(&format!("{name} is dark for"), 3_000, 25_000);
            plan.fault(at, lasts, Fault::Machine { of: named(name) })
        })
    },
    expect: |run| {
        let planes = run.named("cp-*");
        let reboots = (0..run.plan.steps.len()).map(|place| run.step(place));
        let reboots: Vec<_> = reboots
            .filter(|step| step.machines.is_subset(&run.all_nodes()))
            .collect();
        let first_plane = reboots
            .iter()
            .filter(|step| step.machines.is_subset(&planes))
            .map(|step| step.to)
            .min();
        let first_plane = first_plane.unwrap_or(run.ended);
        for reboot in &reboots {
            // Clients that connect earlier may run out of time before an apiserver is back.
            let in_time = first_plane.saturating_sub(MAX_WAIT - SERVES_WITHIN);
            run.served(&reboot.machines, reboot.to.max(in_time)..);
            run.answered_within(
                &reboot.machines,
                SERVES_WITHIN,
                first_plane.max(reboot.to),
                reboot.to..,
            );
        }
        let all_back = reboots
            .iter()
            .map(|step| step.to)
            .max()
            .unwrap_or(run.ended);
        run.all_know(
            &run.all_nodes(),
            &run.endpoints(&planes, run.ended),
            all_back + 5_000,
        );
    },
    ..Scenario::QUICK
};

pub(super) const SEEDS_DEAD: Scenario = Scenario {
    name: "seeds-dead-restart-from-cache",
    description: "The machine of the only seed is lost, and then all other agents are killed and restarted. From their caches \
                  they find each other and the remaining apiservers.",
    plan: |setup| {
        let cluster = Cluster {
            seeds: 1,
            ..setup.cluster(&[2, 3, 5])
        };
        let lost = setup.moment("when the seed is lost", 20_000, 23_000);
        let killed = lost + setup.moment("killed after", 3_000, 8_000);
        let down = setup.moment("down for", 500, 4_000);
        Plan::new(cluster, 70_000)
            .step(lost, Fault::Machine { of: named("cp-1") })
            .fault(killed, down, Fault::AgentKilled { of: named("*") })
    },
    expect: |run| {
        let left = &run.all_nodes() - &run.named("cp-1");
        let from = run.last_step() + 2_000;
        run.served(&left, from..)
            .all_know(&left, &run.endpoints(&left, run.ended), from + 10_000);
    },
    ..Scenario::QUICK
};

pub(super) const STALE_CACHE: Scenario = Scenario {
    name: "stale-cache",
    description: "While the agents of the workers are down, one control plane is removed and another program answers at its \
                  address, and another control plane returns at a new address. The workers start with a cache that contains the \
                  old addresses.",
    plan: |setup| {
        let cluster = setup.cluster(&[3, 5]);
        let killed = setup.moment("workers killed", 18_000, 21_000);
        let down = setup.moment("down for", 8_000, 12_000);
        let mode = setup.draw.choose(
            "what answers",
            &[
                Mode::WrongCertificate,
                Mode::NotTls,
                Mode::Hung,
                Mode::Dropping,
            ],
        );
        Plan::new(cluster, 75_000)
            .fault(
                killed,
                down,
                Fault::AgentKilled {
                    of: named("worker-*"),
                },
            )
            .step(killed + 1_000, Fault::AgentKilled { of: named("cp-1") })
            .step(
                killed + 1_500,
                Fault::Impostor {
                    of: named("cp-1"),
                    mode,
                },
            )
            .step(killed + 2_000, Fault::Readdress { of: named("cp-2") })
    },
    expect: |run| {
        let (workers, down, impostor) = (run.named("worker-*"), run.step(0), run.step(2));
        let gone = run.endpoints(&(&run.named("cp-1") | &run.named("cp-2")), down.from);
        run.new_agents_send_nothing(&workers, &gone, impostor.from)
            .served(&workers, down.to + 2_000..);
        run.all_know(
            &workers,
            &run.endpoints(&run.named("cp-2"), run.ended),
            down.to + 15_000,
        );
    },
    ..Scenario::QUICK
};

/// All nodes use the apiservers this long after these can answer, in ms: a start, gossip and two
/// probes.
const STARTED_WITHIN: Ms = 3_000;

/// Clients wait while the first fault lasts, and are served when it is over.
fn clients_wait(run: &Expectations<'_>) {
    let back = run.step(0).to;
    // Clients that connect later can still wait until then.
    let waiting = (back + STARTED_WITHIN).saturating_sub(MAX_WAIT);
    run.no_failures_in(waiting..)
        .answered_by(back + STARTED_WITHIN, waiting..back);
    run.served(&run.named("worker-*"), waiting..=back + STARTED_WITHIN);
}

pub(super) const WORKERS_FIRST: Scenario = Scenario {
    name: "workers-start-first",
    description: "The workers start before any control plane has power. When the control planes are up, waiting clients are \
                  served, and all others too.",
    plan: |setup| {
        let cluster = setup.cluster(&[1, 2, 3, 5]);
        let lasts = setup.moment("for how long", 6_000, 20_000);
        Plan::new(cluster, 50_000).fault(0, lasts, Fault::Machine { of: named("cp-*") })
    },
    expect: clients_wait,
    ..Scenario::QUICK
};

pub(super) const BEFORE_QUORUM: Scenario = Scenario {
    name: "agents-start-before-quorum",
    description: "A cluster starts, and etcd has no quorum yet (as in rke2 issue 5364): its apiservers are not ready, crash or \
                  hang. Those that serve are used at once. Otherwise clients wait, and are served when the apiservers work.",
    plan: |setup| {
        let cluster = setup.cluster(&[1, 2, 3, 5]);
        let mode = setup
            .draw
            .choose("until then", &[Mode::NotReady, Mode::Refusing, Mode::Hung]);
        let lasts = setup.moment("for how long", 10_000, 25_000);
        Plan::new(cluster, 60_000).fault(
            0,
            lasts,
            Fault::Apiserver {
                of: named("cp-*"),
                mode,
            },
        )
    },
    expect: |run| {
        if !matches!(
            run.fault(0),
            Some(Fault::Apiserver {
                mode: Mode::NotReady,
                ..
            })
        ) {
            return clients_wait(run);
        }
        run.no_failures_in(4_000..)
            .no_resets(..)
            .all_served(4_000..7_000);
    },
    ..Scenario::QUICK
};

pub(super) const NOTHING_WORKS: Scenario = Scenario {
    name: "nothing-works-at-first",
    description: "When the agents start, the load balancer accepts connections and forwards nothing, and the apiservers refuse, \
                  hang or are unreachable. The apiservers recover long before the load balancer does, and waiting clients are \
                  served then.",
    plan: |setup| {
        let cluster = Cluster {
            balancer: Some(0),
            ..setup.cluster(&[1, 2, 3, 5])
        };
        let mode = setup.draw.choose(
            "the apiservers",
            &[Mode::Refusing, Mode::Hung, Mode::Dropping],
        );
        let lasts = setup.moment("for how long", 6_000, 18_000);
        let hangs = lasts + setup.moment("the balancer for longer by", 10_000, 25_000);
        Plan::new(cluster, 60_000)
            .fault(
                0,
                lasts,
                Fault::Apiserver {
                    of: named("cp-*"),
                    mode,
                },
            )
            .fault(0, hangs, Fault::Balancer { mode: Mode::Hung })
    },
    expect: clients_wait,
    ..Scenario::QUICK
};

/// A waiting client is served this long after the first endpoint is configured, in ms: four round
/// trips of at most 10 ms, and some time for scheduling.
const SERVED_WITHIN: Ms = 100;

pub(super) const NO_ENDPOINTS: Scenario = Scenario {
    name: "nothing-known-at-first",
    description: "Gossip is off, and the configuration of the workers names no apiserver, as in a test of go-loadbalancer: \
                  clients wait. Then the configuration names one and is reloaded, and waiting clients are served within 100 ms.",
    plan: |setup| {
        let cluster = setup.cluster(&[1, 2, 3]);
        let planes = cluster.control_planes() as u64;
        let cluster = Cluster {
            seeds: 0,
            stagger: 500,
            config: "gossip-listen: \"off\"\n".to_owned(),
            ..cluster
        };
        let endpoint = setup.draw.number("which is named", 1, planes);
        // Before the first clients run out of time.
        let at = setup.moment("when", 4_000, 7_500);
        let config = format!("static-endpoints: [\"10.0.0.{endpoint}:6443\"]\n");
        Plan::new(cluster, 30_000).step(
            at,
            Fault::Configure {
                of: named("worker-*"),
                config,
            },
        )
    },
    expect: |run| {
        let reload = run.step(0);
        run.no_failures().answered_by(
            reload.from + SERVED_WITHIN,
            reload.from.saturating_sub(MAX_WAIT)..reload.from,
        );
        run.first_byte_of_within(&reload.machines, SERVED_WITHIN, reload.from..);
    },
    ..Scenario::QUICK
};

/// Address of the agent of the node at this place, for other machines.
fn listener(place: usize) -> SocketAddr {
    let last = u8::try_from(place + 1).unwrap_or(u8::MAX);
    SocketAddr::new(Ipv4Addr::new(10, 0, 0, last).into(), 7445)
}

pub(super) const OWN_LISTENER: Scenario = Scenario {
    name: "own-listener-is-named",
    description: "Each agent also listens at its node's address, and its configuration names that address as an endpoint. Agents \
                  ignore their own listener, so no connection loops, neither while all apiservers serve nor while none does.",
    plan: |setup| {
        let mut cluster = setup.cluster(&[2, 3, 5]);
        for (place, node) in cluster.nodes.iter_mut().enumerate() {
            node.config = format!(
                "listen: [\"0.0.0.0:7445\"]\nstatic-endpoints: [\"{}\"]\n",
                listener(place)
            );
        }
        let at = setup.moment("when", 12_000, 15_000);
        Plan::new(cluster, 45_000).fault(
            at,
            3_000,
            Fault::Apiserver {
                of: named("cp-*"),
                mode: Mode::Refusing,
            },
        )
    },
    expect: |run| {
        run.no_failures()
            .no_client_data_to(&run.all_nodes().into_iter().map(listener).collect(), ..);
    },
    ..Scenario::QUICK
};
