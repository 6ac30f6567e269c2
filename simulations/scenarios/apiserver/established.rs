//! Faults that established connections must leave in time, and similar faults that they must
//! survive.

use crate::sim::model::state::Mode;
use crate::sim::plan::setup::Setup;
use crate::sim::plan::{Cluster, Fault, NodeNames, Plan, named};
use crate::sim::scenario::Scenario;

/// A cluster with a leader on each node, and with connections like those of `kubectl exec`.
fn with_leaders(setup: &Setup, planes: &[usize]) -> Cluster {
    let cluster = setup.cluster(planes);
    Cluster {
        leaders: cluster.nodes.len(),
        execs: 2,
        ..cluster
    }
}

fn without_etcd(of: NodeNames) -> Fault {
    Fault::Apiserver {
        of,
        mode: Mode::EtcdFrozen,
    }
}

pub(in super::super) const LOSES_ETCD: Scenario = Scenario {
    name: "apiserver-loses-etcd",
    description: "The etcd of one control plane is stopped, as by an upgrade, while the other apiservers are ready. The \
                  apiserver accepts requests and answers none. Leaders leave it within 8 s, and keep their leases. \
                  Connections without HTTP/2 stay.",
    plan: |setup| {
        let cluster = with_leaders(setup, &[3, 5]);
        let of = named(setup.control_plane(&cluster, "who"));
        let at = setup.moment("when", 12_000, 15_000);
        Plan::new(cluster, 50_000).fault(at, 20_000, without_etcd(of))
    },
    expect: |run| {
        let fault = run.step(0);
        run.leaders_leave_within(8_000, &fault)
            .no_failures()
            .leases_renewed_within(20_000)
            .ready_everywhere(&fault.endpoints, fault.to + 10_000);
    },
    ..Scenario::QUICK
};

pub(in super::super) const ETCD_LEADER_LOST: Scenario = Scenario {
    name: "etcd-loses-its-leader",
    description: "The etcd of one control plane dies, and was the leader of etcd. The other apiservers have no etcd either \
                  until the election is over. Only the first apiserver loses its connections.",
    plan: |setup| {
        let cluster = with_leaders(setup, &[3]);
        let at = setup.moment("when", 12_000, 15_000);
        let election = setup.moment("the election takes", 1_000, 6_000);
        let others = vec!["cp-1".to_owned(), "cp-3".to_owned()].into();
        Plan::new(cluster, 50_000)
            .fault(at, 25_000, without_etcd(named("cp-2")))
            .fault(at, election, without_etcd(others))
    },
    expect: |run| {
        let election = run.step(1);
        run.leaders_leave_within(8_000 + election.to - election.from, &run.step(0))
            .no_failures();
    },
    ..Scenario::QUICK
};

pub(in super::super) const TWO_LOSE_ETCD: Scenario = Scenario {
    name: "two-apiservers-lose-etcd",
    description: "A second apiserver loses its etcd while the first is still without it. Only the first apiserver loses its \
                  connections at once, because the rest of etcd may be about to fail.",
    plan: |setup| {
        let first = setup.moment("when", 12_000, 15_000);
        let second = first + setup.moment("the second follows after", 10_000, 14_000);
        Plan::new(with_leaders(setup, &[3, 5]), 55_000)
            .fault(first, 35_000, without_etcd(named("cp-1")))
            .fault(second, 15_000, without_etcd(named("cp-2")))
    },
    expect: |run| {
        run.leaders_leave_within(8_000, &run.step(0))
            .no_resets(run.step(1).from..);
    },
    ..Scenario::QUICK
};

pub(in super::super) const LOSES_ETCD_AFTER_A_RESTART: Scenario = Scenario {
    name: "apiserver-loses-etcd-after-another-restarts",
    description: "One apiserver restarts, and answers no handshake for 4 to 8 s after it has opened its port. Soon afterwards \
                  another apiserver loses its etcd. No client was moved for the first, so leaders leave the second within 8 s.",
    plan: |setup| {
        let first = |mode| Fault::Apiserver {
            of: named("cp-1"),
            mode,
        };
        let stop = setup.moment("when", 12_000, 15_000);
        let (open, start) = (stop + 4_000, setup.moment("the start takes", 4_000, 8_000));
        let second = open + start + setup.moment("the second follows after", 1_000, 5_000);
        Plan::new(with_leaders(setup, &[3, 5]), 60_000)
            .fault(stop, open - stop, first(Mode::Refusing))
            .fault(open, start, first(Mode::Hung))
            .fault(second, 20_000, without_etcd(named("cp-2")))
    },
    expect: |run| {
        run.leaders_leave_within(8_000, &run.step(2));
    },
    ..Scenario::QUICK
};

pub(in super::super) const ETCD_STALLS: Scenario = Scenario {
    name: "etcd-stalls-repeatedly",
    description: "etcd stalls for all apiservers four times, for 1 to 9 s, as during elections. The apiservers give cached \
                  results of their checks, and therefore disagree when a stall begins and ends. No connection is reset.",
    plan: |setup| {
        let mut plan = Plan::new(with_leaders(setup, &[3, 5]), 80_000);
        for stall in 0..4 {
            let at = 12_000 + 15_000 * stall + setup.moment(&format!("when {stall}"), 0, 2_000);
            let lasts = 1_000 + 2_000 * stall + setup.moment(&format!("lasts {stall}"), 0, 2_000);
            plan = plan.fault(at, lasts, without_etcd(named("cp-*")));
        }
        plan
    },
    expect: |run| {
        run.no_failures().no_resets(..);
    },
    ..Scenario::QUICK
};

pub(in super::super) const HANGS_UNDER_LEADERS: Scenario = Scenario {
    name: "apiserver-hangs-under-leaders",
    description: "One apiserver pauses for 3 s, which resets nothing. Later it hangs, and leaders leave it within 8 s.",
    plan: |setup| {
        let cluster = with_leaders(setup, &[2, 3, 5]);
        let of = named(setup.control_plane(&cluster, "who"));
        let pause = setup.moment("it pauses at", 12_000, 15_000);
        let hang = setup.moment("it hangs at", 28_000, 31_000);
        let hangs = || Fault::Apiserver {
            of: of.clone(),
            mode: Mode::Hung,
        };
        Plan::new(cluster, 55_000)
            .fault(pause, 3_000, hangs())
            .fault(hang, 15_000, hangs())
    },
    expect: |run| {
        let hang = run.step(1);
        run.leaders_leave_within(8_000, &hang)
            .no_resets(0..hang.from);
    },
    ..Scenario::QUICK
};

pub(in super::super) const SLOW_UNDER_LEADERS: Scenario = Scenario {
    name: "apiserver-slow-under-leaders",
    description: "Each answer of one apiserver takes 1.2 to 6 s longer, while its watches still get events. Leaders leave it \
                  within 8 s, and keep their leases. Connections without HTTP/2 stay.",
    plan: |setup| {
        let cluster = with_leaders(setup, &[2, 3, 5]);
        let of = named(setup.control_plane(&cluster, "who"));
        let mode = Mode::Slow(setup.draw.choose("by", &[6_000, 1_200, 2_500]));
        let at = setup.moment("when", 12_000, 15_000);
        Plan::new(cluster, 50_000).fault(at, 20_000, Fault::Apiserver { of, mode })
    },
    expect: |run| {
        run.leaders_leave_within(8_000, &run.step(0)).execs_stay();
        run.figure("lost_leases", run.lost_leases() as f64, 0.0);
    },
    ..Scenario::QUICK
};

pub(in super::super) const STALLS_UNDER_LEADERS: Scenario = Scenario {
    name: "apiserver-stalls-under-leaders",
    description: "One apiserver runs for only 20 ms in each 1.5 to 2.5 s, and then answers everything that has arrived. \
                  Leaders leave it within 8 s, and keep their leases.",
    plan: |setup| {
        let cluster = with_leaders(setup, &[2, 3, 5]);
        let of = named(setup.control_plane(&cluster, "who"));
        let period = setup.draw.choose("period", &[1_500, 1_600, 2_500]);
        let at = setup.moment("when", 12_000, 15_000);
        let mut plan = Plan::new(cluster, 55_000);
        for stall in 0..10 {
            let (of, mode) = (of.clone(), Mode::Hung);
            let fault = Fault::Apiserver { of, mode };
            plan = plan.fault(at + stall * period, period - 20, fault);
        }
        plan
    },
    expect: |run| {
        run.leaders_leave_within(8_000, &run.step(0));
        run.figure("lost_leases", run.lost_leases() as f64, 0.0);
    },
    ..Scenario::QUICK
};

pub(in super::super) const PAUSES_REPEATEDLY: Scenario = Scenario {
    name: "apiserver-pauses-repeatedly",
    description: "One apiserver, or its network, pauses three times for 3 s, with 4 to 9 s in between. No connection is reset.",
    plan: |setup| {
        let cluster = with_leaders(setup, &[2, 3, 5]);
        let of = named(setup.control_plane(&cluster, "who"));
        let mode = setup.draw.choose("how", &[Mode::Hung, Mode::Unrouted]);
        let (mut plan, mut at) = (Plan::new(cluster, 60_000), 8_000);
        for pause in 0..3 {
            at += setup.moment(&format!("before pause {pause}"), 4_000, 9_000);
            let of = of.clone();
            plan = plan.fault(at, 3_000, Fault::Apiserver { of, mode });
            at += 3_000;
        }
        plan
    },
    expect: |run| {
        run.no_resets(..);
    },
    ..Scenario::QUICK
};

pub(in super::super) const LOSS_UNDER_LEADERS: Scenario = Scenario {
    name: "control-plane-loses-packets",
    description: "One control plane loses 30% of its packets in each direction. At most one of 20 leaders loses its lease.",
    plan: |setup| {
        let cluster = with_leaders(setup, &[3]);
        let of = named(setup.control_plane(&cluster, "who"));
        let at = setup.moment("when", 12_000, 15_000);
        Plan::new(cluster, 80_000).fault(at, 60_000, Fault::Loss { of, share: 0.3 })
    },
    expect: |run| {
        let allowed = run.plan.cluster.leaders.div_ceil(20);
        run.figure("lost_leases", run.lost_leases() as f64, allowed as f64);
    },
    ..Scenario::QUICK
};

pub(in super::super) const NETWORK_GAP: Scenario = Scenario {
    name: "node-without-network",
    description: "Some workers have no network for 4 to 30 s, so no apiserver answers them. A gap of 4 s resets nothing, and \
                  after 8 s leaders still have their leases. Connections without HTTP/2 always stay, even those whose next \
                  retransmission comes much later.",
    plan: |setup| {
        let cluster = setup.cluster_with_exchanges(&[3, 1, 5]);
        let cluster = Cluster {
            direct_clients: true,
            leaders: cluster.nodes.len(),
            execs: 2,
            ..cluster
        };
        let gap = Fault::Partition {
            from: setup.workers(&cluster, "who", 0.5),
            to: NodeNames::default(),
            both: true,
            class: None,
        };
        let at = setup.moment("when", 12_000, 15_000);
        let lasts = setup
            .draw
            .choose("for how long", &[4_000, 8_000, 14_000, 27_000, 30_000]);
        Plan::new(cluster, 85_000).fault(at, lasts, gap)
    },
    expect: |run| {
        let gap = run.step(0);
        run.execs_stay().no_resets(0..gap.from + 4_500);
        if gap.to - gap.from <= 4_000 {
            run.no_resets(..);
        }
        if gap.to - gap.from <= 8_000 {
            run.figure("lost_leases", run.lost_leases() as f64, 0.0);
        }
    },
    ..Scenario::QUICK
};
