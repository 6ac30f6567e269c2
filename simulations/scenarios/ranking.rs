//! Which apiserver new connections prefer while all of them answer.

use super::trust::INTRUDER;
use crate::sim::judge::expectations::{Endpoints, Expectations, Machines};
use crate::sim::model::state::{Mode, Ms};
use crate::sim::plan::setup::Setup;
use crate::sim::plan::{Cluster, Fault, Hostility, Node, Plan, named};
use crate::sim::scenario::Scenario;

/// Three control planes and their workers in one zone, with many new connections.
fn busy_zone(setup: &Setup) -> Cluster {
    Cluster {
        fresh_every: 200,
        ..setup.cluster_in_zones(3, setup.count("workers", 3, 9), 1)
    }
}

fn apiserver(of: &str, mode: Mode) -> Fault {
    Fault::Apiserver {
        of: named(of),
        mode,
    }
}

/// The percentage of the connections that these nodes opened in `from..to` that went to these
/// endpoints.
fn percent(
    run: &Expectations<'_>,
    of: &Machines,
    endpoints: &Endpoints,
    (from, to): (Ms, Ms),
) -> f64 {
    let opened = run
        .proxied()
        .filter(|client| of.contains(&client.node) && (from..to).contains(&client.opened));
    let went: Vec<bool> = opened
        .filter_map(|client| Some(endpoints.contains(&run.upstream(client)?.to)))
        .collect();
    100.0 * went.iter().filter(|there| **there).count() as f64 / went.len().max(1) as f64
}

pub(super) const STARTS_SLOWLY: Scenario = Scenario {
    name: "apiserver-starts-slowly",
    description: "One apiserver restarts. It answers `/readyz` with 403 until it has loaded RBAC, and then in half of the runs with \
                  500. No node uses it before it answers 200, not even its own. Its slow start begins only then.",
    plan: |setup| {
        let cluster = busy_zone(setup);
        let of = setup.control_plane(&cluster, "who");
        let at = setup.moment("when", 13_000, 16_000);
        let last = setup
            .draw
            .choose("last", &[Mode::DeniesReadyz(403), Mode::NotReady]);
        Plan::new(cluster, 75_000)
            .fault(at, 3_000, apiserver(&of, Mode::Refusing))
            .fault(at + 3_000, 16_000, apiserver(&of, Mode::DeniesReadyz(403)))
            .fault(at + 19_000, 16_000, apiserver(&of, last))
    },
    expect: |run| {
        let (crash, ready) = (run.step(0), run.last().to);
        run.no_failures()
            .unused(&crash.endpoints, crash.to..ready - 10)
            .uses_only(&crash.machines, &crash.endpoints, ready + 3_000..)
            .ready_everywhere(&crash.endpoints, ready + 5_000);
        let share = percent(
            run,
            &run.named("worker-*"),
            &crash.endpoints,
            (ready, ready + 10_000),
        );
        run.figure("share_in_first_10_s_percent", share, 22.0);
    },
    ..Scenario::QUICK
};

pub(super) const ANONYMOUS_ACCESS_ENDS: Scenario = Scenario {
    name: "anonymous-access-ends",
    description: "One apiserver after the other begins to answer `/readyz` with 401, for good. New connections prefer the \
                  apiservers that still answer 200. When none does, they are spread as before. No connection is reset.",
    plan: |setup| {
        let at = setup.moment("when", 13_000, 16_000);
        (0..3).fold(Plan::new(busy_zone(setup), 60_000), |plan, turn| {
            plan.step(
                at + 8_000 * turn,
                apiserver(&format!("cp-{}", turn + 1), Mode::DeniesReadyz(401)),
            )
        })
    },
    expect: |run| {
        let (first, last) = (run.step(0), run.last());
        let all = run.endpoints(&run.named("cp-*"), 0);
        run.no_failures()
            .no_resets(..)
            .unused(&first.endpoints, first.from + 1_500..last.from - 10)
            .uses_only(&first.machines, &first.endpoints, last.from + 1_500..)
            .balanced(&run.named("worker-*"), &all, last.from + 1_500..)
            .ready_everywhere(&all, run.ended - 1);
    },
    ..Scenario::QUICK
};

pub(super) const READINESS_FLAPS: Scenario = Scenario {
    name: "readiness-flaps",
    description: "For a minute one apiserver is ready for 1.5 s in every 6 s. At most 2% of its own node's new connections go there.",
    plan: |setup| {
        let cluster = busy_zone(setup);
        let of = setup.control_plane(&cluster, "who");
        let at = setup.moment("when", 13_000, 16_000);
        (0..10).fold(Plan::new(cluster, 85_000), |plan, turn| {
            plan.fault(at + 6_000 * turn, 4_500, apiserver(&of, Mode::NotReady))
        })
    },
    expect: |run| {
        let (first, over) = (run.step(0), run.last().to);
        run.no_failures()
            .no_resets(..)
            .ready_everywhere(&first.endpoints, over + 5_000);
        let share = percent(
            run,
            &first.machines,
            &first.endpoints,
            (first.from, first.from + 60_000),
        );
        run.figure("share_of_own_node_percent", share, 2.0);
    },
    ..Scenario::QUICK
};

pub(super) const TWO_ADDRESSES: Scenario = Scenario {
    name: "apiserver-with-two-addresses",
    description: "One of three apiservers has an IPv4 and an IPv6 address, and so have the workers. It gets a third of their new \
                  connections.",
    plan: |setup| {
        let mut cluster = busy_zone(setup);
        // A few lasting connections would make the weights unequal.
        cluster.kubelets = false;
        for (place, node) in cluster.nodes.iter_mut().enumerate() {
            node.dual_stack = place == 0 || !node.control_plane;
        }
        Plan::new(cluster, 60_000)
    },
    expect: |run| {
        let both = run.endpoints(&run.named("cp-1"), 0);
        let workers = run.named("worker-*");
        run.no_failures_in(5_000..)
            .all_know(&workers, &both, 10_000);
        run.figure(
            "share_percent",
            percent(run, &workers, &both, (10_000, run.ended)),
            41.0,
        );
    },
    ..Scenario::QUICK
};

pub(super) const ROUND_TRIP_JUMPS: Scenario = Scenario {
    name: "round-trip-jumps",
    description: "The round trip of some workers jumps to 2.4 s or more, without loss. That is longer than the timeouts of dials \
                  and probes. No client fails.",
    plan: |setup| {
        let cluster = setup.cluster(&[1, 3]);
        let of = setup.workers(&cluster, "who", 0.5);
        let ms = setup.draw.choose("one way", &[1_200, 1_200, 1_700]);
        let at = setup.moment("when", 13_000, 16_000);
        Plan::new(cluster, 70_000).fault(
            at,
            35_000,
            Fault::Latency {
                of,
                to: named("cp-*"),
                ms,
            },
        )
    },
    expect: |run| {
        run.no_failures();
    },
    ..Scenario::QUICK
};

pub(super) const FALSE_ROUND_TRIPS: Scenario = Scenario {
    name: "false-round-trips",
    description: "One address reports that the near apiserver is 5 s away, and that the one 40 ms away is near. Then a worker joins \
                  beside the liar, and uses only the near apiserver.",
    plan: |setup| {
        let mut cluster = setup.cluster_in_zones(2, setup.count("workers", 2, 8), 2);
        (cluster.zones, cluster.fresh_every) = (vec![vec![2, 40], vec![40, 2]], 200);
        cluster
            .nodes
            .extend([INTRUDER, "newcomer"].map(Node::joining));
        let lie = Fault::Hostile {
            node: INTRUDER.to_owned(),
            act: Hostility::FalseRoundTrips,
        };
        Plan::new(cluster, 35_000).fault(8_000, 25_000, lie).step(
            setup.moment("when", 15_000, 18_000),
            Fault::Join {
                of: named("newcomer"),
            },
        )
    },
    expect: |run| {
        let (joined, near) = (run.step(1), run.endpoints(&run.named("cp-1"), 0));
        run.served(&joined.machines, joined.from + 2_000..)
            .uses_only(&joined.machines, &near, ..);
    },
    ..Scenario::QUICK
};
