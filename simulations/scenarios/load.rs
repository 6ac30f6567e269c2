//! Many connections or many nodes: how new and established connections spread over the apiservers.

use super::zones::one_zone;
use crate::sim::judge::expectations::{Endpoints, NO_DELAY};
use crate::sim::model::state::{Mode, Ms};
use crate::sim::plan::{Cluster, Fault, Node, Plan, named};
use crate::sim::scenario::Scenario;

pub(super) const NO_FAULTS: Scenario = Scenario {
    name: "no-faults",
    description: "A cluster starts, and nothing fails.",
    ..Scenario::QUICK
};

pub(super) const BUSY: Scenario = Scenario {
    name: "busy",
    description: "Every worker opens 15 to 30 connections a second, all apiservers are equally near, and one of them is down for \
                  a while. No apiserver gets more than twice its share, not even the one that returns.",
    plan: |setup| {
        let cluster = setup.cluster(&[3, 5]);
        let workers = cluster.nodes.len() - cluster.control_planes();
        let cluster = Cluster {
            fresh_every: if workers < 6 { 33 } else { 66 },
            ..one_zone(cluster)
        };
        let of = named(setup.control_plane(&cluster, "who is gone"));
        let at = setup.moment("when", 15_000, 17_000);
        Plan::new(cluster, 50_000).fault(
            at,
            8_000,
            Fault::Apiserver {
                of,
                mode: Mode::Refusing,
            },
        )
    },
    ..Scenario::QUICK
};

pub(super) const STALLING_CLIENTS: Scenario = Scenario {
    name: "stalling-clients",
    description: "On every worker, 30 clients pause for 8.5 s inside each request. No endpoint changes its state on any node.",
    plan: |setup| {
        let cluster = Cluster {
            stalling: 30,
            ..setup.cluster(&[1, 3])
        };
        Plan::new(cluster, 40_000)
    },
    expect: |run| {
        run.no_failures().no_resets(..).no_health_changes(8_000..);
    },
    ..Scenario::QUICK
};

/// Time between two events, in ms: ten minutes to become even, and a few in which that is checked.
const EVENT_INTERVAL: Ms = 780_000;
/// One apiserver is down for this long, in ms, so that connections become even among the others.
const ABSENT: Ms = 900_000;

pub(super) const EVEN_AGAIN: Scenario = Scenario {
    name: "rebalance-after-recovery",
    description: "Clients keep connections open and renew a tenth of them per minute. One apiserver is down for a quarter of an \
                  hour, and later all control planes are upgraded in turn. Ten minutes after each event every apiserver has \
                  about the same number of connections.",
    plan: |setup| {
        let control_planes = setup.count("control planes that are equal", 3, 5);
        let cluster = one_zone(setup.cluster_of_size(control_planes, 6));
        let cluster = Cluster {
            steady: 60,
            fresh_every: 2_000,
            ..cluster
        };
        let of = named(setup.control_plane(&cluster, "who is gone"));
        let plan = Plan::new(cluster, 3 * EVENT_INTERVAL + ABSENT + 180_000).fault(
            EVENT_INTERVAL,
            ABSENT,
            Fault::Apiserver {
                of,
                mode: Mode::Refusing,
            },
        );
        (0..control_planes).fold(plan, |plan, place| {
            let at = 2 * EVENT_INTERVAL + ABSENT + 30_000 * place as Ms;
            plan.fault(
                at,
                20_000,
                Fault::Drain {
                    of: named(format!("cp-{}", place + 1)),
                },
            )
        })
    },
    ..Scenario::LONG
};

pub(super) const MANY_JOIN: Scenario = Scenario {
    name: "many-nodes-join",
    description: "An autoscaler adds more workers than there were nodes, within two seconds. All of them are served, and the \
                  older nodes do not notice.",
    plan: |setup| {
        let mut cluster = setup.cluster(&[1, 3, 5]);
        let zones = cluster.zones.len();
        let newcomers = setup.count("newcomers", 8, 20);
        let new = |place: usize| Node {
            zone: place % zones,
            ..Node::joining(format!("new-{place}"))
        };
        cluster.nodes.extend((0..newcomers).map(new));
        let at = setup.moment("when", 12_000, 15_000);
        Plan::new(cluster, 50_000).step(at, Fault::Join { of: named("new-*") })
    },
    expect: |run| {
        let new = run.named("new-*");
        run.served(&(&run.all_nodes() - &new), 5_000..);
        // Their clients start with the agents, which know no apiserver yet.
        run.served(&new, run.last_step() + 8_000..);
    },
    ..Scenario::QUICK
};

/// Permitted probes of one endpoint per second, besides two per node: of the nodes that see it fail
/// and of those that are told.
const PROBES_AFTER_FAILURE: usize = 26;

pub(super) const MANY_SEE_ONE_FAIL: Scenario = Scenario {
    name: "failure-in-large-cluster",
    description: "In a larger cluster one apiserver fails. All nodes notice at the same time and tell each other, without \
                  overloading any apiserver with probes.",
    plan: |setup| {
        let planes = setup.control_planes(&[3, 5]);
        let cluster = setup.cluster_in_zones(planes, setup.count("workers", 26, 34), 1);
        let cluster = Cluster {
            fresh_every: 2_000,
            ..cluster
        };
        let of = named(setup.control_plane(&cluster, "who"));
        let mode = setup
            .draw
            .choose("does", &[Mode::Dropping, Mode::Hung, Mode::Refusing]);
        let at = setup.moment("when", 42_000, 44_000);
        Plan::new(cluster, 80_000).fault(at, 15_000, Fault::Apiserver { of, mode })
    },
    expect: |run| {
        let fault = run.step(0);
        run.no_failures().leases_renewed_within(40_000);
        run.probes_per_second_at_most(
            PROBES_AFTER_FAILURE + 2 * run.names.len(),
            &fault.endpoints,
            fault.from..,
        );
    },
    ..Scenario::QUICK
};

/// Duration of the outage, in ms. It is shorter than clients may wait.
const OUTAGE: Ms = 6_000;

pub(super) const HERD: Scenario = Scenario {
    name: "herd-after-recovery",
    description: "All apiservers are down at once, and many clients wait. Then all apiservers return together. Waiting clients \
                  are served at once, and no apiserver gets more than twice its share of them.",
    plan: |setup| {
        let planes = setup.control_planes(&[3, 5]);
        let cluster = setup.cluster_in_zones(planes, setup.count("workers", 6, 9), 1);
        let at = setup.moment("when", 15_000, 17_000);
        let down = Fault::Apiserver {
            of: named("cp-*"),
            mode: Mode::Refusing,
        };
        Plan::new(
            Cluster {
                fresh_every: 50,
                jitter: 0.0,
                ..cluster
            },
            45_000,
        )
        .fault(at, OUTAGE, down)
    },
    expect: |run| {
        let down = run.step(0);
        run.no_failures()
            .first_byte_within(OUTAGE + 2_000, down.from..down.to);
        run.first_byte_within(1_500, down.to..down.to + 1_500)
            .first_byte_within(100, down.to + 1_500..);
        run.share_at_most(
            2,
            &run.named("worker-*"),
            &down.endpoints,
            down.from + 100..down.to + 1_500,
        );
    },
    ..Scenario::QUICK
};

/// Configuration that names these control planes and no gossip.
fn static_endpoints(numbers: std::ops::RangeInclusive<usize>) -> String {
    let endpoints: Vec<String> = numbers
        .map(|number| format!("\"10.0.0.{number}:6443\""))
        .collect();
    format!(
        "gossip-listen: \"off\"\nstatic-endpoints: [{}]\n",
        endpoints.join(", ")
    )
}

pub(super) const LIST_SWITCHED: Scenario = Scenario {
    name: "static-endpoints-replaced",
    description: "Gossip is off, and the configuration names the first two of five apiservers. Then it names the other three and \
                  is reloaded, as in a test of go-loadbalancer. These three share new connections evenly, and no client notices.",
    plan: |setup| {
        let cluster = setup.cluster_in_zones(5, setup.count("workers", 4, 7), 1);
        let mut cluster = Cluster {
            seeds: 0,
            jitter: 0.0,
            fresh_every: 66,
            ..cluster
        };
        for node in &mut cluster.nodes {
            node.config = if node.control_plane {
                "gossip-listen: \"off\"\n".to_owned()
            } else {
                static_endpoints(1..=2)
            };
        }
        let at = setup.moment("when", 15_000, 18_000);
        Plan::new(cluster, 65_000).step(
            at,
            Fault::Configure {
                of: named("worker-*"),
                config: static_endpoints(3..=5),
            },
        )
    },
    expect: |run| {
        let (switch, workers) = (run.step(0), run.named("worker-*"));
        let of = |names: &[&str]| -> Endpoints {
            names
                .iter()
                .flat_map(|name| run.endpoints(&run.named(name), 0))
                .collect()
        };
        let (before, after) = (of(&["cp-1", "cp-2"]), of(&["cp-3", "cp-4", "cp-5"]));
        run.no_failures().no_delay(switch.from, switch.from..);
        run.uses_only(&workers, &before, 0..switch.from);
        // Time to verify the new endpoints, and duration of slow start.
        run.uses_only(&workers, &after, switch.from + 1_500..)
            .balanced(&workers, &after, switch.from + 30_000..);
    },
    ..Scenario::QUICK
};

pub(super) const GOSSIP_OFF: Scenario = Scenario {
    name: "gossip-off",
    description: "Gossip is off, and every configuration names the apiservers. One of them dies and returns; agents notice by \
                  their own probes.",
    plan: |setup| {
        let cluster = setup.cluster(&[2, 3, 5]);
        let cluster = Cluster {
            seeds: 0,
            config: static_endpoints(1..=cluster.control_planes()),
            ..cluster
        };
        let of = named(setup.control_plane(&cluster, "who"));
        let at = setup.moment("when", 12_000, 15_000);
        let mode = setup.draw.choose("does", &[Mode::Refusing, Mode::Dropping]);
        Plan::new(cluster, 50_000).fault(at, 15_000, Fault::Apiserver { of, mode })
    },
    expect: |run| {
        let fault = run.step(0);
        run.no_failures()
            .delay_at_most(300, fault.from, fault.from..fault.from + 5_000);
        run.delay_at_most(NO_DELAY, fault.from, fault.from + 5_000..);
        run.ready_everywhere(&fault.endpoints, run.ended - 1_000);
    },
    ..Scenario::QUICK
};
