//! The other nodes, as `prismesh peers` shows them.
//!
//! A core member knows all nodes. A worker knows only the core members.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::worker_table::Worker;
use super::{Exchange, NodeId};
use crate::engine::event::{AgentState, Observation, Role};
use crate::gossip::MemberStatus;
use crate::gossip::wire::Record;

impl Exchange {
    /// On a core member all nodes that it hears, and workers that departed within the last hour. On a worker the core members.
    pub(crate) fn members(&self, now: Instant) -> Vec<MemberStatus> {
        let others = self.catalog.records().filter(|(node, _)| *node != self.node);
        let mut members: Vec<MemberStatus> = others.filter_map(|(node, record)| self.core_status(now, node, record)).collect();
        members.extend(self.workers.iter().map(|worker| worker_status(now, worker, true)));
        // A departed worker with a record has become a core member.
        let departed = self.workers.departed(now).filter(|worker| self.catalog.record(worker.node).is_none());
        members.extend(departed.map(|worker| worker_status(now, worker, false)));
        members.sort_by(|one, other| (!one.core, &one.name).cmp(&(!other.core, &other.name)));
        let round_trips = self.reported_round_trips();
        for member in members.iter_mut().filter(|member| member.alive) {
            member.rtt_ms = member.rtt_ms.or(round_trips.get(&member.node).map(|rtt| rtt.as_secs_f64() * 1e3));
        }
        members
    }

    /// The round trips that other nodes report to this node's apiserver. A core member asks no node, so it measures none itself.
    fn reported_round_trips(&self) -> BTreeMap<NodeId, Duration> {
        let own = self.catalog.record(self.node).into_iter().flat_map(|record| &record.endpoints);
        let own: Vec<_> = own.map(|endpoint| endpoint.tag()).collect();
        let core = self.core.iter().map(|(node, member)| (*node, &member.observations));
        let all = core.chain(self.workers.iter().map(|worker| (worker.node, &worker.observations)));
        all.filter_map(|(node, seen)| {
            Some((node, seen.iter().filter(|one| own.contains(&one.endpoint)).find_map(|one| one.rtt)?))
        })
        .collect()
    }

    /// The number of workers that hold the full keyring, which they do not need; [`None`] on a worker.
    pub(crate) fn workers_with_full_keyring(&self) -> Option<usize> {
        let holds_full = |worker: &Worker| worker.info.as_ref().is_some_and(|info| info.full_keyring);
        let holders = self.workers.iter().filter(|worker| holds_full(worker)).map(|worker| worker.node);
        self.config.core.then(|| holders.collect::<BTreeSet<NodeId>>().len())
    }

    fn core_status(&self, now: Instant, node: NodeId, record: &Record) -> Option<MemberStatus> {
        let (rtt, answered) = self.schedule.contact(node);
        let member = self.core.get(&node);
        let alive = self.is_live(now, node);
        let heard = answered.or(member.and_then(|member| member.heard));
        let last_heard_s = heard.map(|heard| now.saturating_duration_since(heard).as_secs_f64());
        Some(MemberStatus {
            node,
            name: record.name.clone(),
            role: record.role,
            core: true,
            agent: record.agent,
            apiserver: record.apiserver.filter(|_| alive),
            address: member.map(|member| member.addr).or(record.gossip.first().copied())?,
            endpoints: record.endpoints.clone(),
            alive,
            rtt_ms: rtt.map(|rtt| rtt.as_secs_f64() * 1e3),
            last_heard_s,
            generation: record.generation,
            info: member.and_then(|member| member.info.clone()),
            connections: member.filter(|_| alive).map(|member| connections(&member.observations)),
            away_s: last_heard_s.filter(|_| !alive),
        })
    }
}

fn worker_status(now: Instant, worker: &Worker, alive: bool) -> MemberStatus {
    let heard_s = now.saturating_duration_since(worker.heard).as_secs_f64().floor();
    MemberStatus {
        node: worker.node,
        name: worker.info.as_ref().map_or_else(|| worker.node.to_string(), |info| info.name.clone()),
        role: Role::Worker,
        core: false,
        agent: if worker.left { AgentState::Leaving } else { AgentState::Running },
        apiserver: None,
        address: worker.addr,
        endpoints: Vec::new(),
        alive,
        rtt_ms: None,
        last_heard_s: Some(heard_s),
        generation: worker.version.0,
        info: worker.info.clone(),
        connections: alive.then(|| connections(&worker.observations)),
        away_s: Some(heard_s).filter(|_| !alive),
    }
}

fn connections(observations: &[Observation]) -> u32 {
    observations.iter().fold(0, |sum, observation| sum.saturating_add(observation.connections))
}
