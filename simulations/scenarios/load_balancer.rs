//! The external load balancer fails or changes. Most nodes know the apiservers and do not need it;
//! a few know nothing else.

use crate::sim::judge::expectations::{Expectations, Machines, NO_DELAY};
use crate::sim::model::state::{Mode, Ms};
use crate::sim::plan::setup::Setup;
use crate::sim::plan::{Cluster, Fault, NodeNames, Plan, named};
use crate::sim::scenario::Scenario;

use super::control_plane::MAX_WAIT;

/// Configuration of a node that knows only the load balancer.
const ONLY_LOAD_BALANCER: &str = "gossip-listen: \"off\"\n";
/// All agents have started and know the apiservers after this time, in ms.
const STARTED: Ms = 4_000;
/// A load balancer that is back is verified within this time while clients wait, in ms.
const VERIFIED_WITHIN: Ms = 3_000;

/// Configures some workers, at least one, so that they know only the load balancer.
fn only_load_balancer(setup: &Setup, cluster: &mut Cluster, config: &str) -> NodeNames {
    let of = setup.workers(cluster, "who knows only the balancer", 0.25);
    let names = cluster.names();
    for (node, _) in cluster
        .nodes
        .iter_mut()
        .zip(names)
        .filter(|(_, name)| of.contains(name))
    {
        node.config = config.to_owned();
    }
    of
}

/// The nodes that know only the load balancer, and all others.
fn dependent_and_others(run: &Expectations<'_>) -> (Machines, Machines) {
    run.all_nodes().into_iter().partition(|node| {
        run.plan.cluster.nodes[*node]
            .config
            .starts_with(ONLY_LOAD_BALANCER)
    })
}

/// The load balancer fails like this while agents start, and again later.
fn fails_twice(setup: &Setup, mode: Mode) -> Plan {
    let mut cluster = setup.cluster(&[1, 2, 3, 5]);
    cluster.balancer = setup
        .draw
        .sample("balancer's zone", 1, cluster.zones.len())
        .first()
        .copied();
    only_load_balancer(setup, &mut cluster, ONLY_LOAD_BALANCER);
    let early = setup.moment("first", 600, 2_500);
    let at = setup.moment("when", 25_000, 28_000);
    let lasts = setup.moment("for how long", 15_000, 25_000);
    Plan::new(cluster, 75_000)
        .fault(early, 12_000, Fault::Balancer { mode })
        .fault(at, lasts, Fault::Balancer { mode })
}

/// Nodes that know the apiservers are not affected, and leave the load balancer within `leave` ms.
/// Clients of the other nodes wait, and are served when the load balancer is back.
fn only_dependent_nodes_wait(run: &Expectations<'_>, leave: Ms) {
    let (early, fault) = (run.step(0), run.step(1));
    others_do_not_notice(run, fault.from);
    run.failures_waited(MAX_WAIT, early.from..);
    for (back, next) in [(early.to, fault.from - MAX_WAIT), (fault.to, Ms::MAX)] {
        let waiting = back + VERIFIED_WITHIN - MAX_WAIT;
        run.no_failures_in(waiting..next)
            .answered_by(back + VERIFIED_WITHIN, waiting..back);
    }
    let (_, others) = dependent_and_others(run);
    run.leave_within(&others, leave, &early)
        .leave_within(&others, leave, &fault);
}

fn others_do_not_notice(run: &Expectations<'_>, fault: Ms) {
    let (_, others) = dependent_and_others(run);
    run.no_failures_of(&others, ..)
        .delay_of_at_most(&others, NO_DELAY, fault, fault..);
    run.uses_none_of(&others, &run.load_balancer(0), STARTED..)
        .leases_of_renewed_within(&others, 20_000);
}

pub(super) const REFUSES: Scenario = Scenario {
    name: "balancer-refuses",
    description: "The load balancer dies while agents start, and again later: its port is closed and its connections are reset. \
                  Nodes that know the apiservers do not notice. Clients of nodes that know only the load balancer wait until it \
                  is back.",
    plan: |setup| fails_twice(setup, Mode::Refusing),
    expect: |run| only_dependent_nodes_wait(run, 500),
    ..Scenario::QUICK
};

pub(super) const DROPS: Scenario = Scenario {
    name: "balancer-drops",
    description: "Packets to the load balancer are dropped while agents start, and again later. Nodes that know the apiservers \
                  leave it within seconds and do not notice. Clients of nodes that know only the load balancer wait until it is \
                  back.",
    plan: |setup| fails_twice(setup, Mode::Dropping),
    expect: |run| only_dependent_nodes_wait(run, 6_500),
    ..Scenario::QUICK
};

pub(super) const HANGS: Scenario = Scenario {
    name: "balancer-hangs",
    description: "The load balancer hangs while agents start, and again later: its kernel accepts connections and nothing is \
                  forwarded. Nodes that know the apiservers leave it within seconds and do not notice. Clients of the others \
                  wait until it continues.",
    plan: |setup| fails_twice(setup, Mode::Hung),
    expect: |run| only_dependent_nodes_wait(run, 10_000),
    ..Scenario::QUICK
};

/// Duration of four failed attempts in a row, of two round trips of 20 ms each.
const FAILED_ATTEMPTS: Ms = 160;

pub(super) const WITHOUT_HEALTH_CHECKS: Scenario = Scenario {
    name: "balancer-half-works",
    description: "The health checks of the load balancer detect nothing, so it still sends connections to an apiserver that has \
                  crashed: every second or third one fails. On nodes that know only the load balancer, prismesh retries at once, \
                  and clients wait for a few round trips.",
    plan: |setup| {
        let mut cluster = setup.cluster(&[2, 3, 5]);
        cluster.balancer = Some(0);
        only_load_balancer(setup, &mut cluster, ONLY_LOAD_BALANCER);
        let of = named(setup.control_plane(&cluster, "who crashes"));
        let at = setup.moment("when", 15_000, 18_000);
        let crash = at + setup.moment("blind before", 500, 4_000);
        let lasts = setup.moment("for how long", 15_000, 20_000);
        Plan::new(cluster, 60_000)
            .fault(at, lasts + 5_000, Fault::BalancerChecksPass)
            .fault(
                crash,
                lasts,
                Fault::Apiserver {
                    of,
                    mode: Mode::Refusing,
                },
            )
    },
    expect: |run| {
        let blind = run.step(0);
        others_do_not_notice(run, blind.from);
        run.no_failures()
            .delay_at_most(FAILED_ATTEMPTS, blind.from, blind.from..);
    },
    ..Scenario::QUICK
};

/// A fault of the apiservers behind the load balancer, and its duration.
fn fault_behind(setup: &Setup, cluster: &Cluster, lasts: Ms) -> (Fault, Ms) {
    let one = named(setup.control_plane(cluster, "who"));
    let some = setup.one_or_all_control_planes(cluster);
    let behaves = |of, mode| (Fault::Apiserver { of, mode }, lasts);
    match setup.draw.number("what", 0, 5) {
        0 => behaves(some, Mode::LateReadyz(300, 4_000)),
        1 => behaves(some, Mode::LateReadyz(60_000, 60_000)),
        2 => (
            Fault::Apiserver {
                of: named("cp-*"),
                mode: Mode::EtcdFrozen,
            },
            25_000,
        ),
        3 => behaves(some, Mode::NotReading),
        4 => behaves(one, Mode::QueueFull),
        _ => (
            Fault::GracefulStop {
                of: one,
                serves_on: lasts,
            },
            lasts + 3_000,
        ),
    }
}

pub(super) const FAULTS_BEHIND_IT: Scenario = Scenario {
    name: "behind-a-balancer",
    description: "Some nodes know only a load balancer, by address or by name, and the name may resolve to the apiservers \
                  themselves, one at a time. Behind it `/readyz` is late, etcd is frozen, a port is closed while its process \
                  still serves, uploads are not read, or an accept queue is full. No established connection is reset, and no \
                  client fails.",
    plan: |setup| {
        let mut cluster = setup.cluster_with_exchanges(&[2, 3, 5]);
        cluster.balancer = Some(0);
        only_load_balancer(setup, &mut cluster, ONLY_LOAD_BALANCER);
        let at = setup.moment("when", 20_000, 25_000);
        let lasts = setup.moment("for how long", 20_000, 35_000);
        let (fault, lasts) = fault_behind(setup, &cluster, lasts);
        let rotates = cluster.by_name && setup.draw.chance("the name leads to the apiservers", 0.5);
        let plan = Plan::new(cluster, 85_000).fault(at, lasts, fault);
        if rotates {
            plan.fault(1, 84_000, Fault::RotatingName { of: named("cp-*") })
        } else {
            plan
        }
    },
    expect: |run| {
        run.no_failures().no_resets(..).exchanges_complete(..);
    },
    ..Scenario::QUICK
};

pub(super) const HIDES_A_SILENT_APISERVER: Scenario = Scenario {
    name: "balancer-hides-a-silent-apiserver",
    description: "While nodes start, some kubelets connect through the load balancer, because their agents do not know the \
                  apiservers yet. Then the machine of a control plane loses power. The load balancer does not reset the \
                  connections to it. The kubelets there notice by their own pings, as without prismesh, and then connect to an \
                  apiserver directly.",
    plan: |setup| {
        let mut cluster = setup.cluster(&[2, 3]);
        cluster.balancer = Some(0);
        let of = named(setup.control_plane(&cluster, "which"));
        let at = setup.moment("when", 12_000, 22_000);
        Plan::new(cluster, 90_000).fault(at, 60_000, Fault::Machine { of })
    },
    expect: |run| {
        let others = &run.all_nodes() - &run.step(0).machines;
        // A kubelet pings after 30 s of silence, waits 15 s for the answer, and renews its lease
        // every 10 s.
        run.leases_of_renewed_within(&others, 56_000);
    },
    ..Scenario::QUICK
};

pub(super) const NAME_FAILS: Scenario = Scenario {
    name: "balancer-name-fails",
    description: "The load balancer is known by a DNS name, and DNS does not answer, or answers with errors, for longer than the \
                  TTL. Nodes that know only the load balancer keep its last address. Agents that are restarted meanwhile start \
                  without it.",
    plan: |setup| {
        let mut cluster = setup.cluster(&[1, 2, 3, 5]);
        cluster.balancer = Some(0);
        cluster.by_name = true;
        let only = only_load_balancer(setup, &mut cluster, ONLY_LOAD_BALANCER);
        let workers = cluster.nodes.len() - cluster.control_planes();
        let others: Vec<String> = (1..=workers)
            .map(|number| format!("worker-{number}"))
            .filter(|name| !only.contains(name))
            .collect();
        let (one, other) = (
            setup.draw.choose("who restarts", &others),
            setup.control_plane(&cluster, "who else restarts"),
        );
        let at = setup.moment("when", 12_000, 15_000);
        let silent = setup.draw.chance("silent", 0.5);
        let restart = at + setup.moment("restart after", 2_000, 6_000);
        Plan::new(cluster, 65_000)
            .fault(at, 36_000, Fault::Dns { silent })
            .fault(restart, 7_000, Fault::AgentRestart { of: named(one) })
            .fault(
                restart + 9_000,
                7_000,
                Fault::AgentRestart { of: named(other) },
            )
    },
    expect: |run| {
        let (dns, one, other) = (run.step(0), run.step(1), run.step(2));
        run.no_failures().no_delay(dns.from, dns.from..one.to);
        // A restarted agent serves from its cache, within a second.
        run.delay_at_most(1_000, dns.from, one.to..one.to + 1_000)
            .no_delay(dns.from, one.to + 1_000..other.to);
        run.delay_at_most(1_000, dns.from, other.to..other.to + 1_000)
            .no_delay(dns.from, other.to + 1_000..);
        let (dependent, _) = dependent_and_others(run);
        run.uses_only(&dependent, &run.load_balancer(0), dns.from..dns.to)
            .all_served(dns.to - 5_000..dns.to);
    },
    ..Scenario::QUICK
};

pub(super) const NAME_ROTATES: Scenario = Scenario {
    name: "balancer-dns-rotates",
    description: "The name of the load balancer resolves to one apiserver at a time, and to the next one every 10 s, like \
                  round-robin DNS that returns subsets. Nodes that know only this name learn all apiservers and keep those that \
                  an answer omits.",
    plan: |setup| {
        let mut cluster = setup.cluster(&[3]);
        cluster.balancer = Some(0);
        cluster.by_name = true;
        only_load_balancer(setup, &mut cluster, ONLY_LOAD_BALANCER);
        let at = setup.moment("when", 12_000, 18_000);
        Plan::new(cluster, 90_000).fault(at, 70_000, Fault::RotatingName { of: named("cp-*") })
    },
    expect: |run| {
        let turns = run.step(0);
        let (dependent, _) = dependent_and_others(run);
        run.no_failures()
            .delay_of_at_most(&dependent, NO_DELAY, turns.from, turns.from..turns.to);
        run.all_served(turns.from..turns.to);
    },
    ..Scenario::QUICK
};

/// A changed configuration is in force after this time, in ms.
const RELOADED: Ms = 1_000;

pub(super) const CHANGES: Scenario = Scenario {
    name: "balancer-changes",
    description: "A load balancer is added to the configuration of nodes that know no apiserver. Later the configuration names \
                  it by its DNS name, and at last an apiserver replaces it. Agents reload the file each time: waiting clients \
                  are served, and later changes are not noticed.",
    plan: |setup| {
        let mut cluster = setup.cluster(&[1, 2, 3, 5]);
        cluster.balancer = Some(0);
        let machine = cluster.nodes.len() + 1;
        let only = only_load_balancer(
            setup,
            &mut cluster,
            &format!("{ONLY_LOAD_BALANCER}load-balancers: []\n"),
        );
        let configure = |more: String| Fault::Configure {
            of: only.clone(),
            config: format!("{ONLY_LOAD_BALANCER}{more}\n"),
        };
        let added = setup.moment("added", 4_000, 7_000);
        let renamed = setup.moment("by name", 18_000, 22_000);
        let removed = setup.moment("taken out", 35_000, 38_000);
        Plan::new(cluster, 60_000)
            .step(
                added,
                configure(format!("load-balancers: [\"10.0.0.{machine}:6443\"]")),
            )
            .step(
                renamed,
                configure("load-balancers: [\"api.cluster.example:6443\"]".to_owned()),
            )
            .step(
                removed,
                configure("load-balancers: []\nstatic-endpoints: [\"10.0.0.1:6443\"]".to_owned()),
            )
    },
    expect: |run| {
        let (added, renamed, removed) = (run.step(0), run.step(1), run.step(2));
        let (dependent, _) = dependent_and_others(run);
        let first = run.endpoints(&run.named("cp-1"), 0);
        run.no_failures()
            .answered_by(added.from + RELOADED, 0..added.from);
        run.uses_only(&dependent, &run.load_balancer(0), added.from..removed.from);
        run.uses_only(&dependent, &first, removed.from + RELOADED..);
        for changed in [added.from + RELOADED, renamed.from, removed.from] {
            run.no_delay(changed + RELOADED, changed + RELOADED..changed + 10_000);
        }
    },
    ..Scenario::QUICK
};

/// A new address is found after this time, in ms: a TTL of 30 s, then a probe.
const FOUND: Ms = 33_000;

pub(super) const MOVES: Scenario = Scenario {
    name: "balancer-moves",
    description: "The load balancer is known by a DNS name, which suddenly resolves to another address, and nothing answers at \
                  the old one. Nodes that know the apiservers do not notice. The others find it when the TTL has expired, \
                  without a restart.",
    plan: |setup| {
        let mut cluster = setup.cluster(&[1, 2, 3, 5]);
        cluster.balancer = Some(0);
        cluster.by_name = true;
        only_load_balancer(setup, &mut cluster, ONLY_LOAD_BALANCER);
        let at = setup.moment("when", 12_000, 18_000);
        Plan::new(cluster, 75_000).step(at, Fault::BalancerMoves)
    },
    expect: |run| {
        let moved = run.step(0);
        let (dependent, others) = dependent_and_others(run);
        run.no_failures_of(&others, ..).delay_of_at_most(
            &others,
            NO_DELAY,
            moved.from,
            moved.from..,
        );
        run.no_failures_of(&dependent, moved.from + FOUND..);
        run.uses_only(
            &dependent,
            &run.load_balancer(run.ended),
            moved.from + FOUND..,
        )
        .all_served(moved.from + FOUND..);
        run.leave_within(&dependent, 6_500, &moved);
    },
    ..Scenario::QUICK
};
