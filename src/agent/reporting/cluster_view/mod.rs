//! Builds the [`ClusterView`] from gossip and this node's own probes. Does no I/O.
//!
//! An apiserver's state comes only from this node's probes, so a worker cannot falsify it. Other
//! nodes' reports are shown separately, and [`findings`] derives problems from both. The running
//! time is linear in the number of nodes.

mod column;
mod findings;
#[cfg(test)]
pub(crate) mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use self::column::{Column, ColumnKind, sentence};
use self::findings::Findings;
use super::timeline::Timeline;
use crate::admin::cluster::{Apiserver, ClusterView, Nodes, Opinion, StateChange};
use crate::engine::event::HealthState;
use crate::engine::{Endpoint, EndpointTag, Explanation, Moment, Source};
use crate::gossip::{Peer, Survey};

/// The maximum number of rows in the table of how each node sees the apiservers. If there are more
/// nodes, those with the same view share a row, and the largest groups are kept.
const MAX_OPINIONS: usize = 12;

pub(super) fn build(
    cluster: &str,
    survey: &Survey<'_>,
    known: &[Explanation],
    timeline: &Timeline,
    now: Moment,
) -> ClusterView {
    let mut nodes = vec![Peer {
        record: survey.own,
        address: SocketAddr::from(([0; 4], 0)),
        away: None,
        has_duplicate_name: false,
    }];
    nodes.extend(&survey.peers);
    remove_departed(&mut nodes, known);
    let mut columns = columns(&nodes, known);
    for column in &mut columns {
        column.is_left_as_slow = survey.left_as_slow.contains(column.name.as_str());
        column.returning_fault = column
            .best
            .and_then(|best| timeline.returning_fault(now, best.endpoint));
    }
    let places: BTreeMap<EndpointTag, usize> = columns
        .iter()
        .enumerate()
        .flat_map(|(place, column)| {
            column
                .endpoints
                .iter()
                .map(move |endpoint| (endpoint.tag(), place))
        })
        .collect();
    let is_small = nodes.len() <= MAX_OPINIONS;
    if is_small {
        nodes.sort_by_key(|node| (!node.record.is_control_plane(), &node.record.name));
    }
    let (mut findings, mut opinions) = (Findings::new(survey, &columns), BTreeMap::new());
    let mut states = vec![None; columns.len()];
    for (number, node) in nodes.iter().enumerate() {
        let observed = node
            .record
            .observations
            .iter()
            .filter(|_| node.away.is_none())
            .filter_map(|seen| Some((*places.get(&seen.endpoint)?, seen)));
        states.fill(None);
        for (place, seen) in observed.clone() {
            states[place] = Some(seen.state.min(states[place].unwrap_or(seen.state)));
        }
        findings.add(node, &states);
        let group = (is_small.then_some(number), states.clone());
        let opinion = opinions.entry(group).or_insert_with(|| Opinion {
            nodes: Nodes::default(),
            states: states.clone(),
            connections: vec![0; states.len()],
        });
        let is_reported = !node.record.is_control_plane() && node.away.is_none();
        opinion.nodes.add(&node.record.name, is_reported);
        for (place, seen) in observed {
            opinion.connections[place] += u64::from(seen.connections);
        }
    }

    let mut opinions = Vec::from_iter(opinions.into_values());
    let apiservers = apiservers(&columns, &opinions, timeline, now);
    opinions.sort_by_key(|opinion| Reverse(opinion.nodes.count));
    opinions.truncate(MAX_OPINIONS);
    opinions
        .iter_mut()
        .for_each(|opinion| opinion.nodes.summarise());
    let direct = apiservers
        .iter()
        .filter(|apiserver| !apiserver.load_balancer)
        .count();
    let live_nodes = nodes.iter().filter(|node| node.away.is_none()).count();
    let mut view = ClusterView {
        cluster: cluster.to_owned(),
        node: survey.own.name.clone(),
        live_nodes,
        changes: changes(&apiservers, timeline, now),
        apiservers,
        findings: findings.finish(),
        opinions,
        ..ClusterView::default()
    };
    view.summarise(direct, nodes.len());
    view.judged()
}

/// Hides control-plane nodes that appear to be deleted. Such a node no longer gossips, its
/// apiserver does not respond, and the Service `kubernetes` has not listed it recently. Does
/// nothing if the Service's endpoints are unknown.
fn remove_departed(nodes: &mut Vec<Peer<'_>>, known: &[Explanation]) {
    let is_listed = |explanation: &Explanation| {
        explanation.sources.contains(&Source::Service)
            || explanation.sources.contains(&Source::Departed)
    };
    if !known.iter().any(is_listed) {
        return;
    }
    // A new node may have taken over a deleted node's address. Ignore the addresses of live nodes,
    // or the new node's apiserver would keep the deleted node in the view.
    let live = nodes.iter().filter(|node| node.away.is_none());
    let taken: Vec<Endpoint> = live
        .flat_map(|node| node.record.endpoints.clone())
        .collect();
    let present: Vec<Endpoint> = known
        .iter()
        .filter(|explanation| {
            is_listed(explanation)
                || explanation.is_usable()
                || explanation.state == HealthState::NotReady
        })
        .map(|explanation| explanation.endpoint)
        .filter(|endpoint| !taken.contains(endpoint))
        .collect();
    nodes.retain(|node| {
        !node.record.is_control_plane()
            || node.away.is_none()
            || node
                .record
                .endpoints
                .iter()
                .any(|endpoint| present.contains(endpoint))
    });
}

/// Builds the columns of the cluster view: one for each apiserver, with all its addresses, and one
/// for the load balancer. No address appears in two columns.
fn columns<'a>(nodes: &[Peer<'_>], known: &'a [Explanation]) -> Vec<Column<'a>> {
    let mut columns: Vec<Column<'_>> = Vec::new();
    let mut add = |name: &str, kind, mut endpoints: Vec<Endpoint>| {
        endpoints.retain(|endpoint| {
            !columns
                .iter()
                .any(|other| other.endpoints.contains(endpoint))
        });
        let best = known
            .iter()
            .filter(|explanation| endpoints.contains(&explanation.endpoint));
        let best = best.min_by_key(|explanation| {
            (
                explanation.last_resort,
                explanation.state,
                explanation.endpoint,
            )
        });
        columns.extend((!endpoints.is_empty()).then(|| Column {
            name: name.to_owned(),
            kind,
            endpoints,
            best,
            returning_fault: None,
            is_left_as_slow: false,
        }));
    };
    let from = |source| {
        let named = known
            .iter()
            .filter(move |explanation| explanation.sources.contains(&source));
        named.map(|explanation| explanation.endpoint)
    };
    let me = nodes[0].record;
    let own = from(Source::Local).chain(me.endpoints.iter().copied());
    let own_kind = match me.endpoints.is_empty() {
        true => ColumnKind::Unannounced,
        false => ColumnKind::Announced,
    };
    add(&me.name, own_kind, own.collect());
    // Live nodes go first, so that a reused address belongs to the replacement node.
    let mut control_plane: Vec<_> = nodes
        .iter()
        .filter(|node| node.record.is_control_plane())
        .collect();
    control_plane.sort_by_key(|node| node.away);
    for node in control_plane {
        add(
            &node.record.name,
            ColumnKind::Announced,
            node.record.endpoints.clone(),
        );
    }
    let balancers = Vec::from_iter(from(Source::LoadBalancer));
    if let Some(first) = balancers.first() {
        add(
            first.kind_of_balancer(),
            ColumnKind::LoadBalancer,
            balancers,
        );
    }
    // Addresses from other sources, such as the on-disk cache, get a column only while they receive
    // new connections.
    let in_use = known
        .iter()
        .filter(|explanation| explanation.preferred)
        .map(|explanation| explanation.endpoint);
    for endpoint in from(Source::Static)
        .chain(from(Source::Service))
        .chain(from(Source::Departed))
        .chain(in_use)
    {
        add(
            &endpoint.to_string(),
            ColumnKind::Unannounced,
            vec![endpoint],
        );
    }
    columns.sort_by_key(|column| (column.is_load_balancer(), column.name.clone()));
    columns
}

fn apiservers(
    columns: &[Column<'_>],
    opinions: &[Opinion],
    timeline: &Timeline,
    now: Moment,
) -> Vec<Apiserver> {
    let total: u64 = opinions
        .iter()
        .flat_map(|opinion| &opinion.connections)
        .sum();
    let describe = |(place, column): (usize, &Column<'_>)| {
        let endpoint = column
            .best
            .map_or(column.endpoints[0], |explanation| explanation.endpoint);
        let since = timeline.since.get(&endpoint).copied().unwrap_or_default();
        let connections: u64 = opinions
            .iter()
            .map(|opinion| opinion.connections[place])
            .sum();
        Apiserver {
            name: column.name.clone(),
            load_balancer: column.is_load_balancer(),
            endpoint,
            state: column.state(),
            since_s: now.since(since).as_secs(),
            connections,
            share: (100 * connections + total / 2) / total.max(1),
            cpu: column.best.and_then(|explanation| explanation.cpu),
        }
    };
    columns.iter().enumerate().map(describe).collect()
}

fn changes(apiservers: &[Apiserver], timeline: &Timeline, now: Moment) -> Vec<StateChange> {
    let mut changes = Vec::new();
    for (at, endpoint, state, reason) in &timeline.states {
        if let Some(place) = apiservers
            .iter()
            .position(|apiserver| apiserver.endpoint == *endpoint)
        {
            changes.push(StateChange {
                ago_s: now.since(*at).as_secs_f64(),
                text: sentence(&apiservers[place].name, *state, reason),
                apiserver: place,
                state: *state,
            });
        }
    }
    changes
}
