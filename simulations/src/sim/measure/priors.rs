//! Shows what priors are worth: a node joins a running cluster, with the measurements of other nodes or without them.

use std::collections::BTreeMap;

use super::growth::Figures;
use crate::sim::model::log::ClientKind;
use crate::sim::model::state::Ms;
use crate::sim::plan::{Cluster, Fault, Node, Plan, named};
use crate::sim::play::run::RunResult;

const NEW_NODE: &str = "worker-new";
/// When it joins, in ms.
const JOINS_AT: Ms = 30_000;
const OBSERVED_FOR: Ms = 30_000;
/// Interval at which its clients open connections, in ms.
const CLIENT_INTERVAL: Ms = 50;

/// With fewer seeds, differences are random.
pub(crate) const MIN_SEEDS: u64 = 5;

/// Two near control planes, and three at 20, 40 and 80 ms, in a cluster large enough for each node to probe rarely.
pub(crate) fn plan() -> Plan {
    let plane = |zone| Node { control_plane: true, zone, ..Node::default() };
    let mut nodes = vec![plane(0), plane(0), plane(1), plane(2), plane(3)];
    nodes.extend((0..35).map(|place| Node { zone: place % 4, ..Node::default() }));
    nodes.push(Node { name: NEW_NODE.to_owned(), later: true, ..Node::default() });
    let cluster = Cluster {
        zones: vec![vec![2, 20, 40, 80], vec![20, 2, 40, 80], vec![40, 40, 2, 80], vec![80, 80, 80, 2]],
        nodes,
        stagger: 5_000,
        fresh_every: CLIENT_INTERVAL,
        ..Cluster::default()
    };
    Plan::new(cluster, JOINS_AT + OBSERVED_FOR).step(JOINS_AT, Fault::Join { of: named(NEW_NODE) })
}

pub(crate) fn figures(result: &RunResult) -> Figures {
    let mut figures = Figures::new();
    let Some(new) = result.named(NEW_NODE).first().copied() else { return figures };
    let Some((run, seen)) = result.log.runs.iter().find(|(_, seen)| seen.machine == new) else { return figures };
    let state = result.history.at(result.ended);
    let near = |addr| state.servers.get(&addr).is_some_and(|server| state.round_trip(new, server.machine) <= 2);
    let mut opened: Vec<(Ms, std::net::SocketAddr)> = Vec::new();
    let fresh = result.log.clients.iter().filter(|client| client.node == new && client.kind == ClientKind::Fresh);
    for client in fresh.filter(|client| client.opened >= seen.from) {
        let upstream = client.upstream.and_then(|conn| result.log.upstreams.get(&conn));
        if let (Some(first), Some(upstream)) = (client.first_byte, upstream) {
            opened.push((first, upstream.to));
        }
    }
    opened.sort_unstable();
    let seconds = |at: Ms| at.saturating_sub(seen.from) as f64 / 1e3;
    let probes = |until: Ms| result.log.probes.iter().filter(|probe| probe.run == *run && probe.at <= until).count() as f64;
    if let Some((at, _)) = opened.iter().find(|(_, to)| near(*to)) {
        figures.insert("first_near_s".to_owned(), seconds(*at));
        figures.insert("probes_until_first_near".to_owned(), probes(*at));
    }
    let last_far = opened.iter().rev().find(|(_, to)| !near(*to)).map_or(seen.from, |(at, _)| *at);
    figures.insert("always_near_s".to_owned(), seconds(last_far));
    figures.insert("probes_until_always_near".to_owned(), probes(last_far));
    figures.insert("far_connections".to_owned(), opened.iter().filter(|(_, to)| !near(*to)).count() as f64);
    let mut shares: BTreeMap<_, usize> = BTreeMap::new();
    for (_, to) in opened.iter().filter(|(at, to)| *at > last_far && near(*to)) {
        *shares.entry(*to).or_default() += 1;
    }
    let all: usize = shares.values().sum();
    if let Some(max) = shares.values().max().filter(|_| all > 0) {
        figures.insert("busiest_near_share".to_owned(), *max as f64 / all as f64);
    }
    figures
}
