//! Reports and Updates, as a state machine without sockets, tasks and chitchat.
//!
//! The caller passes in what arrives ([`Exchange::receive`]) and that time has passed ([`Exchange::tick`]). It takes out the
//! datagrams to send ([`Exchange::take_sends`]) and what has changed ([`Exchange::take_changes`]).
//!
//! ```text
//!   Report ──▶ reports ──▶ worker table ──▶ summary, view
//!                 │                            │
//!              catalog of signed items ◀───────┘
//!                 │
//!   Update ──▶ updates ──▶ report schedule
//! ```

mod catalog;
mod limiter;
mod members;
mod pushes;
mod removals;
mod reporter;
mod responder;
mod saved_state;
mod summary;
#[cfg(test)]
mod tests;
mod updates;
mod worker_table;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use tokio::time::Instant;
use tracing::error;

use self::catalog::{Catalog, Merged};
use self::limiter::{REPORT_LIMIT, RateLimiter, STRICT_LIMIT};
use self::pushes::{Pushes, ViewChange};
pub use self::removals::{AcceptedRemoval, ForgetError};
use self::reporter::ReportSchedule;
pub use self::saved_state::SavedState;
pub(crate) use self::summary::ClusterSummary;
use self::summary::VIEW_INTERVAL;
use self::worker_table::WorkerTable;
use super::crypto::{Cookies, DatagramCipher, DatagramKind, Keyring, OpenedDatagram};
use super::stats::{DropReason, Stats};
use super::wire::{AgentInfo, Item, ItemError, Record};
use crate::engine::endpoint::{EndpointTag, NodeId};
use crate::engine::event::Observation;

/// Maximum number of known addresses of other nodes, beside those in records.
const MAX_PEER_ADDRS: usize = 64;
/// A generation that is further ahead of this node's own cannot be genuine. It is 1,000 years in milliseconds: a node without a
/// clock starts at 1970.
const MAX_GENERATION_LEAD: u64 = 1_000 * 366 * 24 * 3_600_000;

/// What an [`Exchange`] is made with.
#[derive(Clone, Debug)]
pub(crate) struct ExchangeConfig {
    pub(crate) cluster: String,
    /// This node's name.
    pub(crate) name: String,
    /// Whether this node is a core member.
    pub(crate) core: bool,
    /// Maximum number of nodes at one address that count for the cluster's size.
    pub(crate) names_per_address: usize,
    /// Networks whose Reports count; empty: any.
    pub(crate) allow_reports: Vec<IpNet>,
}

/// Another core member as chitchat shows it.
#[derive(Clone, Debug)]
pub(crate) struct CoreMember {
    pub(crate) generation: u64,
    pub(crate) addr: SocketAddr,
    pub(crate) live: bool,
    pub(crate) heartbeat: u64,
    /// When the heartbeat last advanced; [`None`] if it has not since this node started. [`Exchange::set_core`] finds it out.
    pub(crate) heard: Option<Instant>,
    pub(crate) observations: Vec<Observation>,
    pub(crate) info: Option<AgentInfo>,
}

/// Something that has changed.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Change {
    /// The given node's record is new. The catalog has it.
    Record(NodeId),
    /// The given node's record was dropped with the key that signed it.
    RecordDropped(NodeId),
    /// An administrator has removed this other node. `dropped`: its record was held until now.
    Removed { node: NodeId, dropped: bool },
    /// An administrator has removed this node itself while it ran.
    OwnRemoval,
    /// The machine at this address has this node's name.
    OwnNameConflict(SocketAddr),
    /// [`Exchange::summary`] is new.
    Summary,
}

/// See the module.
pub(crate) struct Exchange {
    config: ExchangeConfig,
    node: NodeId,
    /// 0 while this node does not announce itself.
    pub(crate) generation: u64,
    /// Other nodes know this node by this generation, or have removed it up to this one. The next one has to be above it.
    pub(crate) generation_floor: u64,
    /// An administrator has removed this node while it ran. It stays away until its process is restarted.
    pub(crate) is_removed: bool,
    pub(crate) own_addr: Option<SocketAddr>,
    /// The number of the last Report.
    sequence: u32,
    pub(crate) cipher: DatagramCipher,
    pub(crate) catalog: Catalog,
    schedule: ReportSchedule,
    workers: WorkerTable,
    cookies: Cookies,
    /// For requests that may be replayed, with a forged source address.
    limiter: RateLimiter,
    /// For expensive requests that are fresh, so that replays cannot use up their share.
    expensive_limiter: RateLimiter,
    /// For the ordinary Reports of workers.
    report_limiter: RateLimiter,
    /// When the sample expires, and its addresses of workers.
    sample: (Instant, Vec<SocketAddr>),
    pushes: Pushes,
    /// What this node observes of endpoints.
    pub(crate) observations: Vec<Observation>,
    /// The other core members, on a core member. Dead ones stay as long as they have a record.
    core: BTreeMap<NodeId, CoreMember>,
    /// This core member's view, and when it was signed.
    view: Option<(Instant, Vec<u8>)>,
    view_number: u64,
    /// The number of the first view that contains what was pushed last.
    pushed_view: u64,
    seeds: BTreeSet<SocketAddr>,
    /// Addresses from samples and from the cache.
    peer_addrs: Vec<SocketAddr>,
    /// What other nodes report.
    pub(crate) summary: ClusterSummary,
    summarised: Instant,
    summary_due: Option<Instant>,
    /// As in the summary, with this node's own observations.
    failing: BTreeSet<EndpointTag>,
    /// Round trips of other nodes that core members have sent to this node.
    priors: BTreeMap<EndpointTag, Duration>,
    sends: Vec<(SocketAddr, Vec<u8>)>,
    changes: Vec<Change>,
    stats: Arc<Stats>,
}

impl Exchange {
    pub(crate) fn new(now: Instant, config: ExchangeConfig, keyring: Keyring, stats: Arc<Stats>) -> Exchange {
        let node = NodeId::of(&config.name);
        Exchange {
            node,
            generation: 0,
            generation_floor: 0,
            is_removed: false,
            own_addr: None,
            sequence: 0,
            cipher: DatagramCipher::new(&keyring, &config.cluster),
            catalog: Catalog::new(node, config.cluster.clone(), keyring),
            config,
            schedule: ReportSchedule::new(now),
            workers: WorkerTable::default(),
            cookies: Cookies::new(now),
            limiter: RateLimiter::new(now, STRICT_LIMIT),
            expensive_limiter: RateLimiter::new(now, STRICT_LIMIT),
            report_limiter: RateLimiter::new(now, REPORT_LIMIT),
            sample: (now, Vec::new()),
            pushes: Pushes::default(),
            observations: Vec::new(),
            core: BTreeMap::new(),
            view: None,
            view_number: 0,
            pushed_view: 0,
            seeds: BTreeSet::new(),
            peer_addrs: Vec::new(),
            summary: ClusterSummary::default(),
            summarised: now,
            summary_due: None,
            failing: BTreeSet::new(),
            priors: BTreeMap::new(),
            sends: Vec::new(),
            changes: Vec::new(),
            stats,
        }
    }

    /// This node begins a generation at this address.
    pub(crate) fn begin(&mut self, now: Instant, generation: u64, addr: SocketAddr) {
        (self.generation, self.sequence, self.own_addr) = (generation, 0, Some(addr));
        self.schedule.restart(now);
        self.summarise(now);
    }

    /// This node is about to end. Its last Reports say so.
    pub(crate) fn leave(&mut self, now: Instant) {
        self.schedule.leave(now);
    }

    pub(crate) fn set_seeds(&mut self, seeds: impl IntoIterator<Item = SocketAddr>) {
        self.seeds = seeds.into_iter().collect();
    }

    fn add_peer_addrs(&mut self, peer_addrs: impl IntoIterator<Item = SocketAddr>) {
        for addr in peer_addrs {
            if !self.peer_addrs.contains(&addr) {
                self.peer_addrs.push(addr);
            }
        }
        // Nodes come and go, so the oldest addresses give way.
        self.peer_addrs.drain(..self.peer_addrs.len().saturating_sub(MAX_PEER_ADDRS));
    }

    /// Sets what this node observes of endpoints. Other nodes learn of it soon if a health state changes, or if it is `urgent`.
    pub(crate) fn observe(&mut self, now: Instant, observations: Vec<Observation>, urgent: bool) {
        let states = |seen: &[Observation]| seen.iter().map(|seen| (seen.endpoint, seen.state)).collect::<BTreeMap<_, _>>();
        let has_changed = states(&self.observations) != states(&observations);
        self.observations = observations;
        if urgent || has_changed {
            self.schedule.report_change(now);
        }
        self.summarise(now);
    }

    /// Signs this core member's record and pushes it to all nodes. [`None`] if it cannot be signed.
    pub(crate) fn publish(&mut self, now: Instant, record: Record) -> Option<()> {
        let signed = Item::Record(record).sign(self.catalog.keyring(), self.catalog.cluster())?;
        let bytes = signed.bytes.clone();
        self.catalog.set_own(signed);
        self.view = None;
        self.push_to_all(now, self.node, &bytes);
        Some(())
    }

    /// Limits the work for signed items in messages that may be replayed.
    pub(crate) fn admits_signature_check(&mut self, now: Instant, sender: SocketAddr) -> bool {
        self.limiter.admits(now, sender.ip())
    }

    /// Merges a signed item, whichever way it came.
    pub(crate) fn merge(&mut self, now: Instant, bytes: &[u8]) -> Result<Merged, ItemError> {
        let merged = self.catalog.merge(now, bytes).inspect_err(|error| self.stats.count_drop(error.reason()))?;
        self.report_conflicts();
        match &merged {
            Merged::Unchanged | Merged::Outdated(_) | Merged::View { .. } => {}
            Merged::Full => self.stats.count_drop(DropReason::TableFull),
            Merged::Record(node) => {
                self.changes.push(Change::Record(*node));
                self.update_core_addresses(now);
                self.push_to_unreached(now, *node);
            }
            Merged::Removal { node, dropped } => {
                self.changes.push(Change::Removed { node: *node, dropped: *dropped });
                self.update_core_addresses(now);
            }
            Merged::OwnRecordAhead(record) => self.own_record_ahead(record),
            Merged::OwnRemoval(generation) => {
                self.raise_floor(*generation);
                // A higher generation was that of another machine with this name.
                if self.generation > 0 && *generation == self.generation {
                    (self.is_removed, self.generation, self.view) = (true, 0, None);
                    self.core.clear();
                    self.changes.push(Change::OwnRemoval);
                }
            }
        }
        Ok(merged)
    }

    /// Other nodes hold a record of this node that is newer than what it has signed: its disk was restored, or its clock went
    /// back.
    fn own_record_ahead(&mut self, record: &Record) {
        let has_own_address = self.own_addr.is_some_and(|own| record.gossip.contains(&own));
        if self.generation > 0 && !self.config.core {
            // A control plane has this worker's name, unless this machine was that control plane.
            self.changes.extend(record.gossip.first().copied().filter(|_| !has_own_address).map(Change::OwnNameConflict));
        } else if self.generation == 0 || has_own_address {
            self.raise_floor(record.generation);
        }
        // Otherwise it may belong to another machine. chitchat shows whether that one is live.
    }

    /// The author of a record with this core member's name, another address and a higher generation, as a member without heartbeats.
    pub(crate) fn namesake_ahead(&self) -> Option<CoreMember> {
        let record = self.catalog.namesake.as_ref().filter(|record| record.generation > self.generation)?;
        let (generation, addr) = (record.generation, *record.gossip.first()?);
        Some(CoreMember { generation, addr, live: false, heartbeat: 0, heard: None, observations: Vec::new(), info: None })
    }

    /// The next generation of this node has to be above this one, unless that is too high to be genuine.
    pub(crate) fn raise_floor(&mut self, generation: u64) {
        if generation.saturating_sub(self.generation) < MAX_GENERATION_LEAD {
            self.generation_floor = self.generation_floor.max(generation);
        }
    }

    fn report_conflicts(&mut self) {
        for conflict in self.catalog.take_conflicts() {
            error!("{conflict}");
        }
    }

    fn resolve_contenders(&mut self, now: Instant) {
        self.catalog.unreachable = self.schedule.unreachable();
        for node in self.catalog.resolve_contenders(now) {
            self.changes.push(Change::Record(node));
            self.update_core_addresses(now);
        }
        self.report_conflicts();
    }

    /// A worker reports to every core member. Core members hear each other by chitchat.
    fn update_core_addresses(&mut self, now: Instant) {
        if !self.config.core {
            let others = self.catalog.records().filter(|(node, _)| *node != self.node);
            let core = others.filter_map(|(node, record)| Some((node, *record.gossip.first()?))).collect();
            self.schedule.set_core(now, &core);
        }
    }

    /// Sets the other core members as chitchat shows them. While it is `settling` after a restart it may not have found all of
    /// them: those that were live stay live.
    pub(crate) fn set_core(&mut self, now: Instant, mut core: BTreeMap<NodeId, CoreMember>, settling: bool) {
        if self.is_removed {
            return;
        }
        for (node, member) in &mut core {
            member.heard = match self.core.get(node) {
                Some(before) if before.heartbeat == member.heartbeat => before.heard,
                // Nothing has been heard yet of a member that was dead when it first appeared.
                before => (before.is_some() || member.live).then_some(now),
            };
        }
        for (node, before) in &self.core {
            let stays_live = settling && before.live;
            // chitchat forgets dead members after a while.
            if core.get(node).is_none_or(|member| stays_live && !member.live) && self.catalog.record(*node).is_some() {
                core.insert(*node, CoreMember { live: stays_live, ..before.clone() });
            }
        }
        let live = |core: &BTreeMap<NodeId, CoreMember>| -> BTreeSet<(NodeId, u64)> {
            core.iter().filter(|(_, member)| member.live).map(|(node, member)| (*node, member.generation)).collect()
        };
        let (before, after) = (live(&self.core), live(&core));
        let has_same_observations =
            core.values().map(|member| &member.observations).eq(self.core.values().map(|member| &member.observations));
        self.core = core;
        self.catalog.live.clone_from(&after);
        self.schedule.search_if(now, after.is_empty());
        if before != after {
            let changed = before.symmetric_difference(&after).map(|(node, _)| ViewChange::Member(*node)).collect();
            self.push_view(now, &changed);
        }
        self.resolve_contenders(now);
        if before != after || !has_same_observations {
            self.summarise(now);
        }
    }

    pub(crate) fn set_keyring(&mut self, now: Instant, keyring: Keyring) {
        self.cipher = DatagramCipher::new(&keyring, self.catalog.cluster());
        let dropped = self.catalog.set_keyring(keyring);
        self.changes.extend(dropped.into_iter().map(Change::RecordDropped));
        self.view = None;
        self.schedule.restart(now);
        self.update_core_addresses(now);
    }

    /// Handles a Report or an Update. Returns its sender, unless it is dropped.
    pub(crate) fn receive(&mut self, now: Instant, from: SocketAddr, datagram: &OpenedDatagram) -> Option<NodeId> {
        let result = match datagram.kind {
            DatagramKind::Report => self.handle_report(now, from, datagram),
            DatagramKind::Update => self.handle_update(now, from, &datagram.plaintext),
            DatagramKind::Core => Err(DropReason::Malformed),
        };
        result.inspect_err(|reason| self.stats.count_drop(*reason)).ok()
    }

    /// Does what is due.
    pub(crate) fn tick(&mut self, now: Instant) {
        if self.workers.expire(now) {
            self.summarise_within(VIEW_INTERVAL);
        }
        if self.summary_due.is_some_and(|due| now >= due) {
            self.summarise(now);
        }
        self.send_reports(now);
        self.send_pushes(now);
    }

    /// When to call [`Exchange::tick`].
    pub(crate) fn next_tick(&self) -> Option<Instant> {
        let report = self.schedule.next().filter(|_| self.generation > 0);
        [report, self.pushes.next(), self.summary_due, self.workers.next_expiry()].into_iter().flatten().min()
    }

    pub(crate) fn take_sends(&mut self) -> Vec<(SocketAddr, Vec<u8>)> {
        std::mem::take(&mut self.sends)
    }

    pub(crate) fn take_changes(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.changes)
    }

    /// Whether another core member is live, as far as this node can tell.
    pub(crate) fn is_live(&self, now: Instant, node: NodeId) -> bool {
        if self.config.core {
            return self.core.get(&node).is_some_and(|member| member.live);
        }
        self.schedule.answers(node) || (self.catalog.is_listed(now, node) && !self.schedule.is_reported_gone(node))
    }

    /// Whether a core member answers this worker, or this core member hears any other node; and the node that answered within
    /// `recent`.
    pub(crate) fn answered(&self, now: Instant, recent: Duration) -> (bool, Option<SocketAddr>) {
        let recently = self.schedule.last_answer.filter(|(at, _)| now < *at + recent).map(|(_, by)| by);
        let answered = if self.config.core {
            self.live_core().next().is_some() || !self.workers.is_empty() || recently.is_some()
        } else {
            !self.schedule.is_searching()
        };
        (answered, recently)
    }

    /// The gossip addresses of other live core members.
    pub(crate) fn live_core(&self) -> impl Iterator<Item = SocketAddr> {
        self.core.values().filter(|member| member.live).map(|member| member.addr)
    }

    /// The gossip addresses of other core members that this one has heard, whether they are still live or not.
    pub(crate) fn core_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.core.values().filter(|member| member.heard.is_some()).map(|member| member.addr)
    }

    /// The gossip addresses in the records of other nodes.
    pub(crate) fn gossip_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.catalog.records().filter(|(node, _)| *node != self.node).flat_map(|(_, record)| record.gossip.iter().copied())
    }

    /// What this node tells about its agent.
    pub(crate) fn info(&self) -> AgentInfo {
        let keyring = self.catalog.keyring();
        AgentInfo {
            name: self.config.name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            keys: keyring.key_ids(),
            full_keyring: keyring.is_full(),
        }
    }
}
