//! The other nodes, as `prismesh peers` shows them. A core member knows all nodes. A worker knows
//! only the core members.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use super::worker_table::Worker;
use super::{Exchange, NodeId, Record};
use crate::engine::event::{AgentState, Observation, Role};
use crate::gossip::MemberStatus;

/// Core members come first, then the order is by name. Workers that departed within the last hour
/// are included.
pub(crate) fn members(exchange: &Exchange, now: Instant) -> Vec<MemberStatus> {
    let Exchange {
        catalog, workers, ..
    } = exchange;
    let core = catalog
        .other_records()
        .filter_map(|(node, record)| core_status(exchange, now, node, record));
    let live = workers
        .iter()
        .map(|worker| worker_status(exchange, now, worker, true));
    // A departed worker that has a record has become a core member.
    let departed = workers
        .departed(now)
        .filter(|worker| catalog.record(worker.node).is_none());
    let mut members: Vec<_> = core
        .chain(live)
        .chain(departed.map(|worker| worker_status(exchange, now, worker, false)))
        .collect();
    members.sort_by(|one, other| (!one.core, &one.name).cmp(&(!other.core, &other.name)));
    members
}

/// The number of workers that hold the full keyring, which they do not need; [`None`] on a worker.
pub(crate) fn workers_with_full_keyring(exchange: &Exchange) -> Option<usize> {
    let holders = exchange
        .workers
        .iter()
        .filter(|worker| worker.info.as_ref().is_some_and(|info| info.full_keyring));
    exchange.me.config.core.then(|| {
        holders
            .map(|worker| worker.node)
            .collect::<BTreeSet<_>>()
            .len()
    })
}

fn core_status(
    exchange: &Exchange,
    now: Instant,
    node: NodeId,
    record: &Record,
) -> Option<MemberStatus> {
    let (member, alive) = (exchange.core.get(node), exchange.is_live(now, node));
    let observations = member
        .filter(|_| alive)
        .map(|member| &member.observations[..]);
    let (answered, rtt) = exchange.reporter.last_answer_of(node).unzip();
    let last_heard_s = answered
        .or(member.and_then(|member| member.heard))
        .map(|heard| (now - heard).as_secs_f64());
    Some(MemberStatus {
        node,
        name: record.name.clone(),
        role: record.role,
        core: true,
        agent: record.agent,
        apiserver: record.apiserver.filter(|_| alive),
        address: member
            .map(|member| member.addr)
            .or(exchange.reporter.address_of(node))
            .or(record.gossip.first().copied())?,
        endpoints: record.endpoints.clone(),
        alive,
        rtt: rtt.or_else(|| reported_rtt(exchange, observations?)),
        last_heard_s,
        generation: record.generation,
        info: member.and_then(|member| member.info.clone()),
        connections: observations.map(connections),
    })
}

fn worker_status(exchange: &Exchange, now: Instant, worker: &Worker, alive: bool) -> MemberStatus {
    MemberStatus {
        node: worker.node,
        name: worker
            .info
            .as_ref()
            .map_or_else(|| worker.node.to_string(), |info| info.name.clone()),
        role: Role::Worker,
        core: false,
        agent: if worker.left {
            AgentState::Leaving
        } else {
            AgentState::Running
        },
        apiserver: None,
        address: worker.addr,
        endpoints: Vec::new(),
        alive,
        rtt: reported_rtt(exchange, &worker.observations),
        last_heard_s: Some((now - worker.heard).as_secs_f64().floor()),
        generation: worker.version.0,
        info: worker.info.clone(),
        connections: alive.then(|| connections(&worker.observations)),
    }
}

/// The round trip that another node reports to this node's apiserver. A core member sends no
/// Reports, so it measures none itself.
fn reported_rtt(exchange: &Exchange, observations: &[Observation]) -> Option<Duration> {
    let own = &exchange.catalog.record(exchange.me.node)?.endpoints;
    observations
        .iter()
        .filter(|seen| own.iter().any(|endpoint| endpoint.tag() == seen.endpoint))
        .find_map(|seen| seen.rtt)
}

fn connections(observations: &[Observation]) -> u32 {
    observations.iter().fold(0, |sum, observation| {
        sum.saturating_add(observation.connections)
    })
}
