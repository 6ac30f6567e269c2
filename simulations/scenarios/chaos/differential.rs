//! Clients with and without prismesh, side by side.

use std::collections::BTreeSet;

use crate::sim::model::state::{Mode, Ms, Traffic};
use crate::sim::plan::setup::Setup;
use crate::sim::plan::{Cluster, Fault, NodeNames, Plan, Step, named};
use crate::sim::scenario::Scenario;

/// Time between which faults happen, in ms.
const FAULTS: (Ms, Ms) = (10_000, 75_000);

pub(in super::super) const DIFFERENTIAL: Scenario = Scenario {
    name: "differential",
    description: "Watches, uploads, long requests and kept connections exist twice: through prismesh, and directly to the \
                  endpoint that prismesh chose. Two to six faults of apiservers and paths, or drains, happen, also at the same time. \
                  The client of prismesh survives each fault that the direct client survives.",
    plan: |setup| {
        let mut cluster = setup.cluster_with_exchanges(&[1, 2, 3, 5]);
        cluster.direct_clients = true;
        cluster.fresh_every = 2_000;
        let mut taken = BTreeSet::new();
        let rounds = 0..setup.count("faults", 2, 6);
        let steps = rounds
            .filter_map(|round| fault(setup, &cluster, round, &mut taken))
            .collect();
        Plan {
            cluster,
            steps,
            lasts: 88_000,
        }
    },
    ..Scenario::QUICK
};

pub(in super::super) const CLIENTS_PAUSE: Scenario = Scenario {
    name: "clients-pause",
    description: "Apiservers close or reset connections whose clients pause before a large answer, and clients leave before \
                  their upload was read. One apiserver reads no uploads, and another one hangs or falls silent later. All \
                  bytes that an agent has received arrive, and no connection stays after its client has gone.",
    plan: |setup| {
        let mut cluster = setup.cluster(&[3]);
        // All apiservers are equally near, so that each of them gets clients.
        cluster
            .zones
            .iter_mut()
            .flatten()
            .for_each(|round_trip| *round_trip = 2);
        cluster.pausing = 8;
        let apiserver = |name: &str, mode| Fault::Apiserver {
            of: named(name),
            mode,
        };
        let reads_nothing = setup.draw.choose("for how long", &[40_000, 84_000]);
        let mode = setup
            .draw
            .choose("how it fails", &[Mode::Hung, Mode::Dropping]);
        Plan::new(cluster, 88_000)
            .fault(
                setup.moment("when", 1_000, 3_000),
                reads_nothing,
                apiserver("cp-1", Mode::NotReading),
            )
            .fault(
                setup.moment("when it fails", 25_000, 35_000),
                20_000,
                apiserver("cp-2", mode),
            )
    },
    ..Scenario::QUICK
};

/// A random fault; [`None`] if its apiserver has one already, because it would be unclear when each
/// ends.
fn fault(
    setup: &Setup,
    cluster: &Cluster,
    round: usize,
    taken: &mut BTreeSet<String>,
) -> Option<Step> {
    let name = |what: &str| format!("{what} {round}");
    let of = setup.control_plane(cluster, &name("who"));
    let at = setup.moment(&name("when"), FAULTS.0, 40_000);
    let max = setup
        .draw
        .choose(&name("about how long"), &[600, 3_000, 35_000]);
    let lasts = setup.moment(&name("for how long"), 200, max);
    let others = || {
        cluster
            .names()
            .into_iter()
            .filter(|name| *name != of)
            .collect::<NodeNames>()
    };
    let partition = |from, to| Fault::Partition {
        from,
        to,
        both: false,
        class: Some(Traffic::Api),
    };
    let what = match setup.draw.number(&name("what"), 0, 13) {
        0 => partition(named(of), NodeNames::default()),
        1 => partition(others(), named(of)),
        2 => Fault::SegmentHole {
            from: others(),
            to: named(of),
            bytes: 1_400,
        },
        3 => Fault::Loss {
            of: named(of),
            share: setup.draw.number(&name("lost"), 1, 5) as f64 / 100.0,
        },
        4 => {
            let ms = setup.draw.choose(&name("farther"), &[10, 50, 200]);
            Fault::Latency {
                of: named(of),
                to: NodeNames::default(),
                ms,
            }
        }
        5 if taken.insert(of.clone()) => {
            let serves_on = lasts.max(1_000);
            return Some(Step {
                at,
                lasts: Some(serves_on + 2_000),
                what: Fault::GracefulStop {
                    of: named(of),
                    serves_on,
                },
            });
        }
        6 if taken.is_empty() => {
            taken.extend((1..=cluster.nodes.len()).map(|number| format!("cp-{number}")));
            Fault::Apiserver {
                of: named("cp-*"),
                mode: Mode::EtcdFrozen,
            }
        }
        7 if taken.insert(format!("drain of {of}")) => Fault::AdminDrain {
            of: named(&of),
            at: of,
            seconds: 3_600,
        },
        _ if taken.insert(of.clone()) => Fault::Apiserver {
            of: named(of),
            mode: setup.draw.choose(&name("mode"), MODES),
        },
        _ => return None,
    };
    Some(Step {
        at,
        lasts: Some(lasts.min(FAULTS.1 - at)),
        what,
    })
}

const MODES: &[Mode] = &[
    Mode::Refusing,
    Mode::Hung,
    Mode::Hung,
    Mode::Slow(700),
    Mode::NotReady,
    Mode::Overloaded,
    Mode::LateReadyz(300, 4_000),
    Mode::LateReadyz(60_000, 60_000),
    Mode::NotReading,
    Mode::QueueFull,
    Mode::EtcdFrozen,
    Mode::DeniesReadyz(403),
];
