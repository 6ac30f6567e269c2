//! Small clusters with random faults, which find the combinations that nobody wrote down.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::check::check;
use super::{Cluster, Fault, Names, NodeGroup, Plan, RoundTrip, Step};
use crate::sim::model::state::{Mode, Ms, Traffic};

/// Every plan whose number is a multiple of this goes on without faults for long enough that
/// connections are rebalanced.
const LONG_PLAN_INTERVAL: u64 = 10;

/// The plan with this number. It does not depend on the seed of a run.
pub(crate) fn plan(number: u64) -> Plan {
    let rng = &mut StdRng::seed_from_u64(number);
    let is_long = number.is_multiple_of(LONG_PLAN_INTERVAL);
    let near = RoundTrip(2.0);
    let far = RoundTrip(*[2.0, 2.0, 10.0, 40.0].choose(rng).expect("a choice"));
    let group = |count, control_plane, zone| NodeGroup {
        count,
        control_plane,
        zone,
        ..NodeGroup::default()
    };
    let cluster = Cluster {
        zones: vec![vec![near, far], vec![far, near]],
        nodes: vec![
            group(2, true, 0),
            group(1, true, 1),
            group(2, false, 0),
            group(1, false, 1),
        ],
        balancer: Some(0),
        listed: rng.random(),
        leaders: 12,
        pods: if rng.random_bool(0.3) { 3 } else { 0 },
        kubelet_watches: 30,
        execs: 3,
        quiet: 6,
        downloads: 1,
        // Client connections help an agent to detect faults, so also test with rare requests.
        request_every: if rng.random() && !is_long {
            1_000
        } else {
            30_000
        },
        config: "rebalance-after: 1m".into(),
        ..Cluster::default()
    };
    let mut plan = Plan {
        cluster,
        steps: Vec::new(),
        lasts: if is_long { 1_140_000 } else { 120_000 },
    };
    let count = rng.random_range(1..=5);
    let mut steps: Vec<Step> = (0..count).map(|_| step(rng)).collect();
    if rng.random() {
        steps.splice(..0, troubled_restart(rng));
    }
    for step in steps {
        plan.steps.push(step);
        // Most faults of one process cannot overlap.
        if check(&plan).is_err() {
            plan.steps.pop();
        }
    }
    plan.steps.sort_by_key(|step| step.at);
    plan
}

/// An apiserver restarts gracefully, and meets lost etcd, a hang or a loss of power meanwhile. Its
/// node's agent may stop too, as in a reboot.
fn troubled_restart(rng: &mut StdRng) -> Vec<Step> {
    let of = Names::One(format!("cp-{}", rng.random_range(1..=3)));
    let signalled = rng.random_range(10_000..40_000);
    let started = signalled + rng.random_range(5_000..70_000);
    let until_start = |at, fault| Step {
        at,
        lasts: Some(started - at),
        fault,
    };
    let shutdown = Fault::Shutdown {
        of: of.clone(),
        delay: rng.random_range(0..4) * 5_000,
    };
    let mut steps = vec![until_start(signalled, shutdown)];
    if rng.random() {
        let at = signalled - rng.random_range(0..=2_000);
        steps.push(until_start(at, Fault::AgentStopped { of: of.clone() }));
    }

    // Most phases are short, so a uniform choice of the time would rarely hit them.
    let moments = [
        signalled,
        signalled + rng.random_range(0..15_000),
        rng.random_range(signalled..started),
        started + rng.random_range(0..5_000),
    ];
    let apiserver = |mode| Fault::Apiserver {
        of: of.clone(),
        mode,
    };
    let faults = [
        apiserver(Mode::EtcdFrozen),
        apiserver(Mode::Hung),
        Fault::PowerOff { of: of.clone() },
    ];
    steps.push(Step {
        at: *moments.choose(rng).expect("a moment"),
        lasts: Some(duration(rng)),
        fault: faults.choose(rng).expect("a fault").clone(),
    });
    steps
}

fn step(rng: &mut StdRng) -> Step {
    let mut pick = |names: &[&str]| Names::One((*names.choose(rng).expect("a name")).to_owned());
    let cp = pick(&["cp-1", "cp-2", "cp-3"]);
    let node = pick(&["cp-1", "cp-2", "cp-3", "worker-1", "worker-3", "worker-*"]);
    let zone = pick(&["zone-0", "zone-1"]);
    let link_end = pick(&["cp-1", "cp-3", "worker-1", "worker-3", "balancer"]);
    let apiserver = |mode| Fault::Apiserver {
        of: cp.clone(),
        mode,
    };
    let partition = |of: &Names, only| Fault::Partition {
        of: of.clone(),
        from: None,
        only,
    };
    let faults = [
        apiserver(Mode::Refusing),
        apiserver(Mode::Hung),
        apiserver(Mode::Dropping),
        apiserver(Mode::Starved),
        apiserver(Mode::EtcdFrozen),
        apiserver(Mode::NotReady),
        apiserver(Mode::Overloaded),
        apiserver(Mode::QueueFull),
        apiserver(Mode::WrongCertificate),
        apiserver(Mode::Slow(rng.random_range(50..3_000))),
        Fault::Apiserver {
            of: Names::One("cp-*".into()),
            mode: Mode::EtcdFrozen,
        },
        Fault::Shutdown {
            of: cp.clone(),
            delay: rng.random_range(0..2) * 5_000,
        },
        Fault::Balancer {
            mode: Mode::Refusing,
        },
        Fault::Balancer { mode: Mode::Hung },
        Fault::PowerOff { of: node.clone() },
        Fault::AgentKilled { of: node.clone() },
        Fault::AgentRestart { of: node.clone() },
        partition(&node, None),
        partition(&node, Some(Traffic::Gossip)),
        partition(&node, Some(Traffic::Api)),
        Fault::Partition {
            of: link_end,
            from: Some(cp.clone()),
            only: None,
        },
        partition(&zone, None),
        Fault::PowerOff { of: zone },
        Fault::Loss {
            of: node.clone(),
            share: f64::from(rng.random_range(1..=30)) / 100.0,
        },
        Fault::Latency {
            of: node.clone(),
            ms: rng.random_range(5..100),
        },
    ];
    Step {
        at: rng.random_range(10_000..90_000),
        lasts: Some(duration(rng)),
        fault: faults.choose(rng).expect("a fault").clone(),
    }
}

/// Mixes short faults, which must not reset connections, with long ones, which need a failover.
fn duration(rng: &mut StdRng) -> Ms {
    if rng.random_bool(0.3) {
        rng.random_range(100..3_000)
    } else {
        rng.random_range(3_000..40_000)
    }
}
