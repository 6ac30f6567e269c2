//! The other nodes, as `prismesh peers` shows them.
//!
//! A core member knows all nodes. A worker knows the core members, and asks one of them for the others, page by page. It does so
//! in Reports, so a page goes only to an address that has shown that it receives.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::worker_table::{MAX_WORKERS, Worker};
use super::{Change, Exchange, NodeId};
use crate::engine::event::{AgentState, Observation, Role};
use crate::gossip::MemberStatus;
use crate::gossip::wire::{Echo, ListCursor, ListEntry, Record, Section};

/// A page that does not arrive within this time is asked for again.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of requests for one page. Where 30% of the datagrams are lost each way, half of the requests get no answer.
const MAX_REQUESTS: u32 = 16;

/// Why there is no list of all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ListError {
    /// A worker hears of other workers from core members only.
    #[error("no control plane answers this node, and only they know all nodes")]
    NoCoreMember,
    /// Gossip is off, or is being restarted.
    #[error("gossip does not run on this node now")]
    NotRunning,
}

/// A list that is being fetched.
pub(super) struct ListRequest {
    /// The core member that was asked last, and the echo of that Report.
    from: Option<NodeId>,
    echo: Echo,
    entries: Vec<ListEntry>,
    pub(super) retry: Instant,
    /// For the current page.
    requests: u32,
}

impl Exchange {
    /// On a core member all nodes that it hears, and workers that departed within the last hour. On a worker the core members.
    pub(crate) fn members(&self, now: Instant) -> Vec<MemberStatus> {
        let mut members = self.merge_list(now, self.list_entries(now, None));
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

    /// What this node knows about core members, and what a core member lists. Core members come first, then the order is by
    /// name.
    fn merge_list(&self, now: Instant, entries: impl IntoIterator<Item = ListEntry>) -> Vec<MemberStatus> {
        let others = self.catalog.records().filter(|(node, _)| *node != self.node);
        let mut members: Vec<MemberStatus> = others.filter_map(|(node, record)| self.core_status(now, node, record)).collect();
        for entry in entries {
            match entry.cursor {
                (Section::Core, node, _) => {
                    if let Some(member) = members.iter_mut().find(|member| member.node == node) {
                        (member.connections, member.info) = (Some(entry.connections), entry.info);
                    }
                }
                (_, node, _) if node == self.node && entry.generation == self.generation => {}
                // It has become a core member.
                (Section::Departed, node, _) if self.catalog.record(node).is_some() => {}
                _ => members.push(worker_status(entry)),
            }
        }
        members.sort_by(|one, other| (!one.core, &one.name).cmp(&(!other.core, &other.name)));
        members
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
            connections: None,
            away_s: last_heard_s.filter(|_| !alive),
        })
    }

    /// Has [`Change::List`] deliver the status of all nodes. A worker has to fetch it.
    pub(crate) fn list(&mut self, now: Instant) {
        if self.config.core {
            self.changes.push(Change::List(Ok(self.members(now))));
        } else if self.list.is_none() {
            let entries = Vec::new();
            self.list = Some(ListRequest { from: None, echo: Echo::default(), entries, retry: now, requests: 0 });
            self.request_list(now);
        }
    }

    /// Asks for the next page, or again for one that has not arrived.
    pub(super) fn request_list(&mut self, now: Instant) {
        let Some(mut list) = self.list.take_if(|list| now >= list.retry) else { return };
        list.requests += 1;
        let report = self.schedule.additional(now, list.from);
        let Some(report) = report.filter(|_| list.requests <= MAX_REQUESTS && self.generation > 0) else {
            self.changes.push(Change::List(Err(ListError::NoCoreMember)));
            return;
        };
        (list.from, list.echo, list.retry) = (report.node, report.echo, now + RETRY_INTERVAL);
        self.send_report(report, Some(list.entries.last().map(|entry| entry.cursor)));
        self.list = Some(list);
    }

    /// Takes the page in an answer. An answer without one brings the cookie that the next request needs.
    pub(super) fn take_page(&mut self, now: Instant, echo: Echo, page: Option<Vec<ListEntry>>) {
        let Some(list) = self.list.as_mut().filter(|list| list.echo == echo) else { return };
        list.retry = now;
        if let Some(page) = page {
            list.requests = 0;
            // Only entries after the last one count. A page without any ends the list, even if the core member would send it for
            // ever.
            let last = list.entries.last().map(|entry| entry.cursor);
            let before = list.entries.len();
            list.entries.extend(page.into_iter().filter(|entry| last.is_none_or(|last| entry.cursor > last)));
            if list.entries.len() == before || before > 2 * MAX_WORKERS {
                let entries = self.list.take().map(|list| list.entries).unwrap_or_default();
                self.changes.push(Change::List(Ok(self.merge_list(now, entries))));
                return;
            }
        }
        self.request_list(now);
    }

    /// The entries of the list of all nodes after this position.
    pub(super) fn list_entries(&self, now: Instant, after: Option<ListCursor>) -> impl Iterator<Item = ListEntry> {
        let entry = |node, addr, generation, observations: &[Observation], info| ListEntry {
            cursor: (Section::Core, node, addr),
            generation,
            heard_s: 0,
            left: false,
            connections: connections(observations),
            info,
        };
        let live = self.core.iter().filter(|(_, member)| member.live);
        let live = live.map(|(node, m)| entry(*node, m.addr, m.generation, &m.observations, m.info.clone()));
        let own = self.own_addr.map(|addr| entry(self.node, addr, self.generation, &self.observations, Some(self.info())));
        let mut core: Vec<ListEntry> = live.chain(own).collect();
        core.sort_unstable_by_key(|entry| entry.cursor);
        // If the last page ended among the workers, those before are skipped without being read.
        let last_worker = after.filter(|(section, ..)| *section == Section::Workers).map(|(_, node, addr)| (node, addr));
        let workers = self.workers.after(last_worker).map(|worker| (Section::Workers, worker));
        let departed = self.workers.departed(now).map(|worker| (Section::Departed, worker));
        let workers = workers.chain(departed).map(move |(section, worker)| ListEntry {
            cursor: (section, worker.node, worker.addr),
            generation: worker.version.0,
            heard_s: u32::try_from(now.saturating_duration_since(worker.heard).as_secs()).unwrap_or(u32::MAX),
            left: worker.left,
            connections: connections(&worker.observations),
            info: worker.info.clone(),
        });
        core.into_iter().chain(workers).filter(move |entry| after.is_none_or(|after| entry.cursor > after))
    }
}

fn worker_status(entry: ListEntry) -> MemberStatus {
    let (section, node, address) = entry.cursor;
    let (alive, heard_s) = (section == Section::Workers, f64::from(entry.heard_s));
    MemberStatus {
        node,
        name: entry.info.as_ref().map_or_else(|| node.to_string(), |info| info.name.clone()),
        role: Role::Worker,
        core: false,
        agent: if entry.left { AgentState::Leaving } else { AgentState::Running },
        apiserver: None,
        address,
        endpoints: Vec::new(),
        alive,
        rtt_ms: None,
        last_heard_s: Some(heard_s),
        generation: entry.generation,
        info: entry.info,
        connections: alive.then_some(entry.connections),
        away_s: Some(heard_s).filter(|_| !alive),
    }
}

fn connections(observations: &[Observation]) -> u32 {
    observations.iter().fold(0, |sum, observation| sum.saturating_add(observation.connections))
}
