//! What all nodes say of themselves, for the view of the cluster. A survey borrows from the tables,
//! because a page asks every few seconds, and a copy of 5,000 entries would delay clients.

use std::time::Duration;

use tokio::time::Instant;

use super::worker_table::Worker;
use super::{AgentInfo, AgentState, Endpoint, Exchange, Level};
use crate::engine::event::Observation;

/// All nodes that a core member knows, each name once.
#[derive(Default)]
pub(crate) struct Survey<'a> {
    pub(crate) cluster: &'a str,
    /// This node first, then the other core members, then the workers.
    pub(crate) nodes: Vec<SurveyedNode<'a>>,
    /// The number of workers that reported to the previous agent, and not yet to this agent.
    pub(crate) awaited: usize,
    pub(crate) is_isolated: bool,
}

#[derive(Default)]
pub(crate) struct SurveyedNode<'a> {
    pub(crate) name: &'a str,
    pub(crate) is_core: bool,
    /// The addresses of the node's apiserver.
    pub(crate) endpoints: Vec<Endpoint>,
    /// The time since a node was last heard, if it is not live or its agent stops. Zero for a core
    /// member that this agent has never heard.
    pub(crate) away: Option<Duration>,
    pub(crate) observations: &'a [Observation],
    pub(crate) info: Option<&'a AgentInfo>,
    pub(crate) verdict: Option<Level>,
    /// Another machine uses the same name. For this node, its verdict says so instead.
    pub(crate) has_namesake: bool,
}

impl<'a> Survey<'a> {
    /// `info` is about this node.
    pub(crate) fn new(exchange: &'a Exchange, info: &'a AgentInfo, now: Instant) -> Survey<'a> {
        let Exchange {
            me,
            catalog,
            workers,
            ..
        } = exchange;
        let mut nodes = vec![SurveyedNode {
            name: &info.name,
            is_core: true,
            endpoints: me.state.endpoints.iter().copied().map(Into::into).collect(),
            away: None,
            observations: &me.state.health.observations,
            info: Some(info),
            verdict: me.verdict,
            has_namesake: false,
        }];
        nodes.extend(catalog.other_records().map(|(node, record)| {
            let member = exchange.core.get(node);
            let is_away = !exchange.is_live(now, node) || record.agent == AgentState::Leaving;
            SurveyedNode {
                name: &record.name,
                is_core: true,
                endpoints: record.endpoints.clone(),
                away: is_away.then(|| now - member.and_then(|one| one.heard).unwrap_or(now)),
                observations: member.map_or(&[], |one| &one.observations),
                info: member.and_then(|one| one.info.as_ref()),
                verdict: member.and_then(|one| one.verdict),
                has_namesake: member.is_some_and(|one| one.has_namesake),
            }
        }));
        // A worker that has changed its address has two entries for a while.
        let entries: Vec<&Worker> = workers.iter().collect();
        let latest = (entries.chunk_by(|one, next| one.node == next.node))
            .filter_map(|same| same.iter().copied().max_by_key(|one| one.heard));
        let all = (latest.map(|worker| (worker, worker.left)))
            .chain(workers.departed(now).map(|worker| (worker, true)))
            .filter(|(worker, _)| catalog.record(worker.node).is_none());
        nodes.extend(all.map(|(worker, is_away)| SurveyedNode {
            name: (worker.info.as_ref()).map_or(worker.node.as_str(), |info| &info.name),
            away: is_away.then(|| now - worker.heard),
            observations: &worker.observations,
            info: worker.info.as_ref(),
            verdict: worker.verdict,
            has_namesake: worker.has_namesake,
            ..SurveyedNode::default()
        }));
        Survey {
            cluster: &me.config.cluster,
            nodes,
            awaited: workers.former().count(),
            is_isolated: exchange.stats.isolated.get() > 0,
        }
    }
}
