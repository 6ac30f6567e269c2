//! Zones that are cut off or far from the others, and round trips that change.

use crate::sim::judge::expectations::{Expectations, Machines, NO_DELAY};
use crate::sim::model::state::Ms;
use crate::sim::plan::setup::Setup;
use crate::sim::plan::{Cluster, Fault, Node, NodeNames, Plan, named};
use crate::sim::scenario::Scenario;

/// These nodes exchange no packets with all others.
pub(super) fn cut_off(from: NodeNames) -> Fault {
    Fault::Partition {
        from,
        to: NodeNames::default(),
        both: true,
        class: None,
    }
}

/// A cluster of two or three zones, and the nodes of the last one, which has one control plane or
/// none.
fn zones(setup: &Setup, with_control_plane: bool) -> (Cluster, NodeNames) {
    let planes = setup.control_planes(&[2, 3, 5]);
    let zones = setup.count("zones", 2, 3);
    let mut cluster = setup.cluster_in_zones(planes, setup.count("workers", 4, 7), zones);
    let last = zones - 1;
    for (place, node) in cluster
        .nodes
        .iter_mut()
        .filter(|node| node.control_plane)
        .enumerate()
    {
        node.zone = match (place, with_control_plane) {
            (1, true) => last,
            (_, true) => node.zone,
            (_, false) => node.zone % last,
        };
    }
    let inside = cluster
        .nodes
        .iter()
        .zip(cluster.names())
        .filter(|(node, _)| node.zone == last)
        .map(|(_, name)| name);
    let inside = inside.collect();
    (cluster, inside)
}

/// The last zone is cut off for 10 s.
fn cut_briefly(setup: &Setup, with_control_plane: bool) -> Plan {
    let (cluster, zone) = zones(setup, with_control_plane);
    let at = setup.moment("when", 15_000, 18_000);
    Plan::new(cluster, 75_000).fault(at, 10_000, cut_off(zone))
}

/// The last zone is cut off for `lasts` ms.
fn cut_for(setup: &Setup, lasts: Ms, with_control_plane: bool) -> Plan {
    let (mut cluster, zone) = zones(setup, with_control_plane);
    cluster.fresh_every = 2_000;
    let at = setup.moment("when", 15_000, 18_000);
    Plan::new(cluster, at + lasts + 120_000).fault(at, lasts, cut_off(zone))
}

fn others_do_not_notice(run: &Expectations<'_>) {
    run.no_failures_while_running(&(&run.all_nodes() - &run.step(0).machines), 5_000..);
    run.served(&run.all_nodes(), run.last_step() + 2_000..);
}

fn all_known_again(run: &Expectations<'_>) {
    let (all, healed) = (run.all_nodes(), run.last_step());
    run.served(&all, healed + 2_000..).all_know(
        &all,
        &run.endpoints(&all, run.ended),
        healed + 60_000,
    );
}

fn both_sides_serve(run: &Expectations<'_>) {
    // Each side knows after 15 s which apiservers it still has.
    run.served(
        &run.all_nodes(),
        run.step(0).from + 15_000..=run.last_step(),
    );
    all_known_again(run);
}

fn isolated_and_found_again(run: &Expectations<'_>) {
    others_do_not_notice(run);
    all_known_again(run);
}

pub(super) const CUT_WITH_CONTROL_PLANE: Scenario = Scenario {
    name: "zone-partition-with-control-plane",
    description: "A zone with a control plane is cut off from the others for 10 s. Both sides serve with the apiservers they \
                  have.",
    plan: |setup| cut_briefly(setup, true),
    expect: |run| {
        let (all, cut) = (run.all_nodes(), run.step(0));
        // Connections that were open or opening at the start may be lost with their upstream; new
        // ones are not.
        run.served(&all, cut.from..=cut.to)
            .served(&all, run.last_step()..);
    },
    ..Scenario::QUICK
};

pub(super) const CUT_WITHOUT_CONTROL_PLANE: Scenario = Scenario {
    name: "zone-partition-without-control-plane",
    description: "A zone of workers is cut off from the others for 10 s. Its clients wait as long as they can, its agents forget \
                  nothing, and it is served again at once afterwards.",
    plan: |setup| cut_briefly(setup, false),
    expect: others_do_not_notice,
    ..Scenario::QUICK
};

const TEN_MINUTES: Ms = 600_000;
/// Longer than gossip remembers dead members.
const TWO_HOURS: Ms = 7_200_000;

pub(super) const CUT_10_MIN_WITH_CONTROL_PLANE: Scenario = Scenario {
    name: "zone-partition-10-min-with-control-plane",
    description: "A zone with a control plane is cut off from the others for ten minutes. Both sides serve with the apiservers \
                  they have, and know all nodes again afterwards.",
    plan: |setup| cut_for(setup, TEN_MINUTES, true),
    expect: both_sides_serve,
    ..Scenario::LONG
};

pub(super) const CUT_10_MIN_WITHOUT_CONTROL_PLANE: Scenario = Scenario {
    name: "zone-partition-10-min-without-control-plane",
    description: "A zone of workers is cut off from the others for ten minutes, without an apiserver. The others do not notice, \
                  and all nodes know each other again afterwards.",
    plan: |setup| cut_for(setup, TEN_MINUTES, false),
    expect: isolated_and_found_again,
    ..Scenario::LONG
};

pub(super) const CUT_2_H_WITH_CONTROL_PLANE: Scenario = Scenario {
    name: "zone-partition-2-h-with-control-plane",
    description: "A zone with a control plane is cut off from the others for two hours, so that each side has forgotten the \
                  other. All nodes know each other again afterwards.",
    plan: |setup| cut_for(setup, TWO_HOURS, true),
    expect: both_sides_serve,
    ..Scenario::LONG
};

pub(super) const CUT_2_H_WITHOUT_CONTROL_PLANE: Scenario = Scenario {
    name: "zone-partition-2-h-without-control-plane",
    description: "A zone of workers is cut off from the others for two hours, without an apiserver, so that each side has \
                  forgotten the other. All nodes know each other again afterwards.",
    plan: |setup| cut_for(setup, TWO_HOURS, false),
    expect: isolated_and_found_again,
    ..Scenario::LONG
};

/// Sets the round trip between the last zone and all others, in ms.
fn move_last_zone(cluster: &mut Cluster, round_trip: u32) {
    let far = cluster.zones.len() - 1;
    for near in 0..far {
        cluster.zones[near][far] = round_trip;
        cluster.zones[far][near] = round_trip;
    }
}

fn last_zone(run: &Expectations<'_>) -> Machines {
    let last = run.plan.cluster.zones.len() - 1;
    run.all_nodes()
        .into_iter()
        .filter(|node| run.plan.cluster.nodes[*node].zone == last)
        .collect()
}

pub(super) const FAR: Scenario = Scenario {
    name: "zone-80-ms-away",
    description: "The last zone is 80 ms from the others. Each zone has apiservers near it, so no client uses a distant one.",
    plan: |setup| {
        let planes = setup.control_planes(&[2, 3, 5]);
        let zones = setup.count("zones", 2, 3).min(planes);
        let mut cluster = setup.cluster_in_zones(planes, setup.count("workers", 4, 7), zones);
        move_last_zone(&mut cluster, 80);
        Plan::new(cluster, 75_000)
    },
    expect: |run| {
        let far = last_zone(run);
        let near = &run.all_nodes() - &far;
        run.no_failures_while_running(&run.all_nodes(), 5_000..);
        run.no_connections_to(&near, &run.endpoints(&far, 0), 20_000..);
        run.no_connections_to(&far, &run.endpoints(&near, 0), 20_000..);
    },
    ..Scenario::QUICK
};

/// Round trip to the far zone, in ms.
const FAR_ROUND_TRIP: u32 = 80;
/// A dial and a handshake: two round trips with their jitter, in ms.
const FAR_HANDSHAKE: Ms = 2 * (FAR_ROUND_TRIP as Ms + FAR_ROUND_TRIP as Ms / 10);
/// All agents have started and measured all round trips after this time, in ms.
const MEASURED: Ms = 15_000;

pub(super) const FAR_WITHOUT_CONTROL_PLANE: Scenario = Scenario {
    name: "zone-80-ms-away-without-control-plane",
    description: "The last zone is 80 ms from the others and has only workers. No apiserver is near, so they use all of them \
                  evenly, and wait only for the round trips.",
    plan: |setup| {
        let (mut cluster, _) = zones(setup, false);
        move_last_zone(&mut cluster, FAR_ROUND_TRIP);
        // Enough connections that chance alone does not make the shares uneven.
        cluster.fresh_every = 100;
        Plan::new(cluster, 75_000)
    },
    expect: |run| {
        run.no_failures()
            .first_byte_within(FAR_HANDSHAKE + NO_DELAY, MEASURED..)
            .all_served(MEASURED..);
        run.balanced(
            &last_zone(run),
            &run.endpoints(&run.all_nodes(), 0),
            MEASURED..,
        );
    },
    ..Scenario::QUICK
};

/// Duration of the longer path, in ms.
const LONGER_FOR: Ms = 35_000;

/// The workers that have no other control plane nearer than this one.
fn workers_nearest_to(run: &Expectations<'_>, control_plane: &Machines) -> Machines {
    let state = run.history.at(0);
    let planes = run.named("cp-*");
    let nearest = |worker: usize, planes: &Machines| {
        planes
            .iter()
            .map(|plane| state.round_trip(worker, *plane))
            .min()
            .unwrap_or(u32::MAX)
    };
    let others = &planes - control_plane;
    let workers = run.named("worker-*").into_iter();
    workers
        .filter(|worker| nearest(*worker, control_plane) <= nearest(*worker, &others))
        .collect()
}

pub(super) const NEAREST_CHANGES: Scenario = Scenario {
    name: "nearest-changes",
    description: "The round trip to one control plane grows by 20 to 40 ms for all nodes. After a few probes only its own node \
                  uses it, until the path is short again: then all clients return to it.",
    plan: |setup| {
        // With many new connections, each apiserver that is used at all is used often.
        let cluster = Cluster {
            fresh_every: 200,
            ..setup.cluster(&[2, 3, 5])
        };
        let of = named(setup.control_plane(&cluster, "which moves"));
        let ms = u32::try_from(setup.draw.number("one way", 10, 20)).unwrap_or(10);
        let at = setup.moment("when", 12_000, 15_000);
        Plan::new(cluster, 85_000).fault(
            at,
            LONGER_FOR,
            Fault::Latency {
                of,
                to: NodeNames::default(),
                ms,
            },
        )
    },
    expect: |run| {
        let moved = run.step(0);
        let endpoints = run.endpoints(&moved.machines, 0);
        run.no_failures_while_running(&run.all_nodes(), 5_000..);
        // The smoothed round trip follows within a few probes.
        run.no_connections_to(
            &(&run.all_nodes() - &moved.machines),
            &endpoints,
            moved.from + 15_000..=moved.to,
        );
        // One probe in four measures the round trip, and slow start limits the share at first.
        run.all_use(
            &workers_nearest_to(run, &moved.machines),
            &endpoints,
            moved.to + 8_000..,
        );
    },
    ..Scenario::QUICK
};

pub(super) const FROM_10_TO_30_MS: Scenario = Scenario {
    name: "from-10-to-30-ms",
    description: "The round trip to every apiserver is 10 ms. For one of them it becomes 30 ms, permanently. After five probes \
                  only its own node uses it.",
    plan: |setup| {
        let (planes, workers) = (
            setup.count("control planes", 2, 3),
            setup.count("workers", 4, 9),
        );
        let cluster = Cluster {
            zones: vec![vec![10]],
            ..setup.cluster_in_zones(planes, workers, 1)
        };
        let of = named(setup.control_plane(&cluster, "which moves"));
        // All agents have measured all round trips before.
        let at = 35_000 + setup.moment("when", 0, 3_000);
        Plan::new(cluster, 60_000).step(
            at,
            Fault::Latency {
                of,
                to: NodeNames::default(),
                ms: 10,
            },
        )
    },
    expect: |run| {
        let moved = run.step(0);
        run.no_failures_while_running(&run.all_nodes(), 5_000..);
        let others = &run.all_nodes() - &moved.machines;
        run.no_connections_to(
            &others,
            &run.endpoints(&moved.machines, 0),
            moved.from + 7_000..,
        );
    },
    ..Scenario::QUICK
};

pub(super) const NEW_NODE: Scenario = Scenario {
    name: "new-node-among-far-apiservers",
    description: "A worker joins a running cluster of 16 to 40 nodes. Two apiservers are near it, and three are 20, 40 \
                  and 80 ms away. It uses only the near ones, from its first connection on. The mutator `without-priors` shows \
                  what the round trips that other nodes report contribute to that.",
    plan: |setup| {
        let control_planes = [0, 0, 1, 2, 3].map(|zone| Node {
            control_plane: true,
            zone,
            ..Node::default()
        });
        let workers = (0..setup.count("workers", 11, 35)).map(|place| Node {
            zone: place % 4,
            ..Node::default()
        });
        let cluster = Cluster {
            zones: vec![
                vec![2, 20, 40, 80],
                vec![20, 2, 40, 80],
                vec![40, 40, 2, 80],
                vec![80, 80, 80, 2],
            ],
            nodes: control_planes
                .into_iter()
                .chain(workers)
                .chain([Node::joining("newcomer")])
                .collect(),
            fresh_every: 200,
            ..Cluster::default()
        };
        Plan::new(cluster, 25_000).step(
            setup.moment("when", 12_000, 15_000),
            Fault::Join {
                of: named("newcomer"),
            },
        )
    },
    expect: |run| {
        let (joined, near) = (
            run.step(0),
            run.endpoints(&(&run.named("cp-1") | &run.named("cp-2")), 0),
        );
        run.served(&joined.machines, joined.from + 2_000..)
            .uses_only(&joined.machines, &near, ..);
        let answered: Vec<_> = run
            .proxied()
            .filter(|client| joined.machines.contains(&client.node))
            .filter_map(|client| run.upstream(client))
            .collect();
        let busiest = near
            .iter()
            .map(|endpoint| {
                answered
                    .iter()
                    .filter(|upstream| upstream.to == *endpoint)
                    .count()
            })
            .max();
        run.figure(
            "busiest_near_share",
            busiest.unwrap_or(0) as f64 / answered.len().max(1) as f64,
            None,
        );
    },
    ..Scenario::QUICK
};

pub(super) const LATENCY_NOISE: Scenario = Scenario {
    name: "latency-noise",
    description: "The delay of each packet varies between half and one and a half times its usual value. No endpoint changes its \
                  health state.",
    plan: |setup| {
        let mut cluster = setup.cluster(&[2, 3, 5]);
        cluster.zones = cluster
            .zones
            .iter()
            .map(|row| row.iter().map(|trip| trip * 5).collect())
            .collect();
        let at = setup.moment("when", 12_000, 15_000);
        Plan::new(cluster, 75_000).fault(
            at,
            40_000,
            Fault::Jitter {
                of: named("*"),
                share: 0.5,
            },
        )
    },
    expect: |run| {
        run.no_failures_while_running(&run.all_nodes(), 5_000..)
            .no_health_changes(5_000..);
    },
    ..Scenario::QUICK
};

pub(super) const HOUR_OF_NOISE: Scenario = Scenario {
    name: "an-hour-of-noise",
    description: "The delay of each packet varies by up to 20% for an hour, and nothing else happens. Agents change no health \
                  state.",
    plan: |setup| {
        let cluster = setup.cluster(&[2, 3, 5]);
        let zones = cluster.zones.len();
        let distance = |one: usize, other: usize| {
            let (one, other) = (one.min(other), one.max(other));
            let max = if one == other { 6 } else { 20 };
            let drawn = setup
                .draw
                .number(&format!("noisy distance from {one} to {other}"), 5, max);
            2 * u32::try_from(drawn).unwrap_or(5)
        };
        let zones = (0..zones)
            .map(|one| (0..zones).map(|other| distance(one, other)).collect())
            .collect();
        Plan::new(
            Cluster {
                zones,
                jitter: 0.2,
                fresh_every: 5_000,
                ..cluster
            },
            3_720_000,
        )
    },
    ..Scenario::LONG
};

/// One zone with equal round trips and no jitter, so that the share of each apiserver can be
/// measured.
pub(super) fn one_zone(cluster: Cluster) -> Cluster {
    let nodes = cluster
        .nodes
        .into_iter()
        .map(|node| Node { zone: 0, ..node })
        .collect();
    Cluster {
        zones: vec![vec![2]],
        nodes,
        jitter: 0.0,
        ..cluster
    }
}
