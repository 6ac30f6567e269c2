//! The nodes that report to this core member.
//!
//! An entry belongs to one source address and one name: a Report from one address never changes the
//! entry of another address. An entry expires after twice the time within which the next Report was
//! announced, plus 6 s. An attacker that overhears a cookie can forge Reports for that address. So no
//! Report shortens the time that an earlier one has announced, and an outdated Report keeps the
//! entry too: the address goes on receiving pushes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::Bound;
use std::time::Duration;

use tokio::time::Instant;

use super::{DropReason, NodeId};
use crate::engine::event::Observation;
use crate::engine::policy;
use crate::engine::verdict::Level;
use crate::gossip::SavedWorker;
use crate::gossip::wire::{AgentInfo, Code as _, MAX_REPORTING_NODES, Record, Report};

/// Maximum number of entries. Existing entries stay; further nodes get answers, but no entry.
const MAX_WORKERS: usize = MAX_REPORTING_NODES as usize;
/// An entry expires this long after twice the announced time.
const EXPIRY_SLACK: Duration = Duration::from_secs(6);
/// Maximum time in which a next Report may be announced.
const MAX_ANNOUNCED: Duration = Duration::from_secs(40);
/// Minimum and maximum time between two samples for one node.
const SAMPLE_INTERVAL: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(3_600));
/// A sequence number that is further below the last number comes from a resumed snapshot: no
/// network reorders that many Reports.
const MAX_REORDERED: u32 = 16;
/// Maximum number of entries of one name with which a Report is compared.
const MAX_COMPARED: usize = 16;
/// How long a node that reported to an earlier process gets pushes, unless it reports again.
const FORMER_LIFETIME: Duration =
    Duration::from_secs(2 * MAX_ANNOUNCED.as_secs() + EXPIRY_SLACK.as_secs());
/// Maximum number of departed nodes. The nodes that were heard last are kept.
const MAX_DEPARTED: usize = 1_024;
/// How long a departed node is listed after it was heard last.
const DEPARTED_LIFETIME: Duration = Duration::from_secs(3_600);

/// An observation, and the address of the node that made it.
pub(super) type Observed<'a> = (IpAddr, &'a Observation);

/// All classes but `Unproven` have a valid cookie.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReportClass {
    /// The source address may be forged.
    Unproven,
    /// Not newer than the last Report from this address.
    Replayed,
    /// Much older than the last Report from this address, which had this generation. The sender
    /// runs from a snapshot, or an attacker replays the Report to direct its answer at a victim.
    Behind(u64),
    /// The sender has this node's name.
    OwnName,
    /// The sender only searches for core members, so it gets an answer but no entry in the worker
    /// table. This is the case if the sender is a core member, or if this node is a worker.
    Untracked,
    /// From a worker that may not enter the table, or for which the table has no room.
    Refused(DropReason),
    /// The newest Report of a worker. `namesake` is another address that keeps reporting under the
    /// worker's name.
    Fresh { namesake: Option<SocketAddr> },
}

impl ReportClass {
    pub(super) fn gets_full_answer(self) -> bool {
        !matches!(
            self,
            ReportClass::Unproven | ReportClass::Replayed | ReportClass::Behind(_)
        )
    }
}

/// A worker, as its last Report describes it.
#[derive(Clone, Debug)]
pub(super) struct Worker {
    pub(super) node: NodeId,
    /// The source address of its Reports.
    pub(super) addr: SocketAddr,
    /// The generation and the sequence number of its last Report.
    pub(super) version: (u64, u32),
    /// When its first Report arrived from this address.
    pub(super) since: Instant,
    /// When the worker last got a sample of other nodes' addresses.
    sampled: Instant,
    pub(super) heard: Instant,
    /// Until then older Reports do not replace the entry.
    expires: Instant,
    /// The latest time that any Report from this address has announced. The entry stays until then.
    announced: Instant,
    pub(super) observations: Vec<Observation>,
    /// Core members that do not answer the worker, each with the time for which a Report has said
    /// so. A later Report may be forged, and takes no member off the list before that time.
    pub(super) unreachable: BTreeMap<NodeId, Instant>,
    /// The digest of the signed items that the worker holds.
    pub(super) digest: u64,
    /// The low 32 bits of the number of this core member's last view that the worker holds.
    pub(super) view: u32,
    pub(super) info: Option<AgentInfo>,
    pub(super) verdict: Option<Level>,
    /// The worker has announced that it leaves.
    pub(super) left: bool,
    pub(super) behind_nat: bool,
    /// Another machine with the same name was reporting too.
    pub(super) has_namesake: bool,
    /// Another address had sent a later Report with the same name and generation. Only clones do
    /// that.
    is_overtaken: bool,
}

impl Worker {
    fn end(&self) -> Instant {
        self.expires.max(self.announced)
    }

    fn observed(&self) -> impl Iterator<Item = Observed<'_>> {
        self.observations
            .iter()
            .map(|observation| (self.addr.ip(), observation))
    }
}

#[derive(Default)]
pub(super) struct WorkerTable {
    entries: BTreeMap<(NodeId, SocketAddr), Worker>,
    by_address: BTreeMap<IpAddr, BTreeSet<(NodeId, SocketAddr)>>,
    /// When to look for expired entries: at most once a second, because that visits all entries.
    expiry: Option<Instant>,
    /// Nodes whose last entry expired.
    departed: BTreeMap<NodeId, Worker>,
    /// Nodes that reported to an earlier process and not yet to this one.
    former: BTreeSet<(NodeId, SocketAddr)>,
    former_until: Option<Instant>,
    /// Pushes to each address since the node there last confirmed a push.
    unconfirmed_pushes: BTreeMap<SocketAddr, u32>,
}

impl WorkerTable {
    /// Takes in the nodes that reported to an earlier process.
    pub(super) fn restore(&mut self, now: Instant, nodes: &[SavedWorker]) {
        self.former = nodes
            .iter()
            .map(|(node, addr, _)| (*node, *addr))
            .take(MAX_WORKERS)
            .collect();
        self.former_until = Some(now + FORMER_LIFETIME).filter(|_| !self.former.is_empty());
    }

    /// The nodes to restore after the next start.
    pub(super) fn to_restore(&self) -> impl Iterator<Item = SavedWorker> {
        let places = self.entries.keys().chain(&self.former).take(MAX_WORKERS);
        places.map(|(node, addr)| (*node, *addr, [0; 4]))
    }

    /// Nodes that reported to an earlier process and not yet to this one.
    pub(super) fn former(&self) -> impl Iterator<Item = (NodeId, SocketAddr)> {
        self.former.iter().copied()
    }

    /// Records a Report from an address that has shown that it receives.
    pub(super) fn record(
        &mut self,
        now: Instant,
        from: SocketAddr,
        report: &Report,
    ) -> ReportClass {
        let place = (report.node, from);
        let version = (report.generation, report.sequence);
        let within = Duration::from_secs(report.next_within_s.into()).min(MAX_ANNOUNCED);
        if let Some(before) = self.entries.get_mut(&place) {
            before.announced = before.announced.max(now + within);
        }
        let before = self.entries.get(&place);
        let is_full = || {
            let held = self.by_address.get(&from.ip()).map_or(0, BTreeSet::len);
            let others = self.former.len() - usize::from(self.former.contains(&place));
            self.entries.len() + others >= MAX_WORKERS || held >= policy::MAX_NODES_PER_ADDRESS
        };
        match before {
            Some(before) if now >= before.expires => {}
            Some(before)
                if (version.0, version.1.saturating_add(MAX_REORDERED)) < before.version =>
            {
                return ReportClass::Behind(before.version.0);
            }
            Some(before) if version <= before.version => return ReportClass::Replayed,
            None if is_full() => return ReportClass::Refused(DropReason::TableFull),
            _ => {}
        }
        // A node tells about its agent once in each generation, and may have done so before it
        // departed.
        let departed = self
            .departed
            .remove(&report.node)
            .filter(|worker| worker.version.0 == report.generation);
        let info = report
            .info
            .as_ref()
            .or(before.and_then(|before| before.info.as_ref()));
        let info = info
            .or(departed.as_ref().and_then(|worker| worker.info.as_ref()))
            .cloned();
        let (since, sampled) = before.map_or((now, now), |before| (before.since, before.sampled));
        let expires = now + 2 * within + EXPIRY_SLACK;
        let mut unreachable =
            before.map_or_else(BTreeMap::new, |before| before.unreachable.clone());
        unreachable.retain(|_, until| now < *until);
        for node in &report.unreachable {
            let until = unreachable.entry(*node).or_insert(now);
            *until = (now + within).max(*until);
        }
        let is_overtaken = self
            .entries_of(report.node)
            .any(|other| other.version.0 == version.0 && other.version >= version);
        // A node that moves is not its own namesake. If it has restarted, its old address is not
        // heard again. If it has not, its sequence numbers ascend over all its addresses.
        let is_other_process =
            |other: &Worker| other.version.0 != version.0 || is_overtaken || other.is_overtaken;
        let namesake = self
            .entries_of(report.node)
            .find(|other| other.addr != from && other.heard > since && is_other_process(other))
            .map(|other| other.addr);
        let worker = Worker {
            node: report.node,
            addr: from,
            version,
            since,
            sampled,
            heard: now,
            expires,
            announced: before.map_or(now + within, |before| before.announced),
            observations: report.observations().collect(),
            unreachable,
            digest: report.digest,
            view: report.view,
            info,
            verdict: Level::from_code(report.verdict),
            left: report.next_within_s == 0,
            behind_nat: report.behind_nat,
            has_namesake: namesake.is_some(),
            is_overtaken,
        };
        self.former.remove(&place);
        self.expiry = Some(self.expiry.map_or(expires, |expiry| expiry.min(expires)));
        if self.entries.insert(place, worker).is_none() {
            self.by_address.entry(from.ip()).or_default().insert(place);
        }
        ReportClass::Fresh { namesake }
    }

    /// Whether a node is due for a new sample of other nodes' addresses. The interval grows with
    /// the age of its entry.
    pub(super) fn sample_is_due(&mut self, now: Instant, addr: SocketAddr, node: NodeId) -> bool {
        let Some(worker) = self.entries.get_mut(&(node, addr)) else {
            return false;
        };
        let age = worker.sampled.saturating_duration_since(worker.since);
        let is_due = now >= worker.sampled + (3 * age).clamp(SAMPLE_INTERVAL.0, SAMPLE_INTERVAL.1);
        if is_due {
            worker.sampled = now;
        }
        is_due
    }

    /// Pushes to this address since the node there last confirmed a push.
    pub(super) fn unconfirmed_pushes(&self, addr: SocketAddr) -> u32 {
        self.unconfirmed_pushes
            .get(&addr)
            .copied()
            .unwrap_or_default()
    }

    pub(super) fn count_push(&mut self, to: SocketAddr) {
        *self.unconfirmed_pushes.entry(to).or_default() += 1;
    }

    pub(super) fn confirm_pushes(&mut self, from: SocketAddr) {
        self.unconfirmed_pushes.remove(&from);
    }

    /// One address for each IP address that is not behind a NAT. Workers that have reported for
    /// longest come first.
    pub(super) fn oldest_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let by_age: BTreeSet<_> = self
            .iter()
            .filter(|worker| !worker.behind_nat)
            .map(|worker| (worker.since, worker.addr))
            .collect();
        let mut seen = BTreeSet::new();
        by_age
            .into_iter()
            .map(|(_, addr)| addr)
            .filter(move |addr| seen.insert(addr.ip()))
    }

    /// Drops expired entries. Returns whether there were any.
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        if self.former_until.is_some_and(|until| now >= until) {
            self.former_until = None;
            for (_, addr) in std::mem::take(&mut self.former) {
                self.unconfirmed_pushes.remove(&addr);
            }
        }
        if self.expiry.is_none_or(|expiry| now < expiry) {
            return false;
        }
        let before = self.entries.len();
        for (_, worker) in self.entries.extract_if(.., |_, worker| now >= worker.end()) {
            self.unconfirmed_pushes.remove(&worker.addr);
            self.by_address
                .entry(worker.addr.ip())
                .or_default()
                .remove(&(worker.node, worker.addr));
            self.departed.insert(
                worker.node,
                Worker {
                    observations: Vec::new(),
                    ..worker
                },
            );
        }
        // In one pass, because an attacker can make the whole table expire at once.
        if let Some(excess) = self.departed.len().checked_sub(MAX_DEPARTED + 1) {
            let age = |worker: &Worker| (worker.heard, worker.node);
            let mut ages: Vec<_> = self.departed.values().map(age).collect();
            let last_dropped = *ages.select_nth_unstable(excess).1;
            self.departed.retain(|_, worker| age(worker) > last_dropped);
        }
        self.by_address.retain(|_, places| !places.is_empty());
        let first = self.entries.values().map(Worker::end).min();
        self.expiry = first.map(|first| first.max(now + Duration::from_secs(1)));
        self.entries.len() < before
    }

    /// When [`WorkerTable::expire`] is due.
    pub(super) fn next_expiry(&self) -> Option<Instant> {
        self.expiry.into_iter().chain(self.former_until).min()
    }

    /// Nodes that departed within the last hour and have not returned to any address.
    pub(super) fn departed(&self, now: Instant) -> impl Iterator<Item = &Worker> {
        let recent = self
            .departed
            .values()
            .filter(move |worker| now < worker.heard + DEPARTED_LIFETIME);
        recent.filter(|worker| self.entries_of(worker.node).next().is_none())
    }

    /// The entries of one name.
    fn entries_of(&self, node: NodeId) -> impl Iterator<Item = &Worker> {
        let first = (node, SocketAddr::from(([0, 0, 0, 0], 0)));
        self.entries
            .range(first..)
            .map(|(_, worker)| worker)
            .take_while(move |worker| worker.node == node)
            .take(MAX_COMPARED)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Worker> {
        self.entries.values()
    }

    /// Whether the node of this record has become a worker. Any holder of a reader keyring can use
    /// the name, so the worker must also receive its cookies at an address that the record names.
    pub(super) fn has_successor_of(&self, node: NodeId, record: &Record) -> bool {
        record.gossip.iter().any(|addr| {
            let worker = self.entries.get(&(node, *addr));
            worker.is_some_and(|worker| worker.version.0 > record.generation)
        })
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The number of nodes, of which at most `nodes_per_address` count for each IP address.
    pub(super) fn count(&self, nodes_per_address: usize) -> usize {
        // The entries of an address are sorted by node.
        let nodes = |places: &BTreeSet<(NodeId, SocketAddr)>| {
            1 + places
                .iter()
                .zip(places.iter().skip(1))
                .filter(|(one, next)| one.0 != next.0)
                .count()
        };
        self.by_address
            .values()
            .map(|places| nodes(places).min(nodes_per_address))
            .sum()
    }

    #[cfg(test)]
    pub(super) fn observations(&self) -> impl Iterator<Item = Observed<'_>> {
        self.iter().flat_map(Worker::observed)
    }

    /// The observations of workers whose addresses are numerically next to `ip`: `count` addresses
    /// above it and `count` below it. Only one worker counts for each address.
    pub(super) fn observations_near(
        &self,
        ip: IpAddr,
        count: usize,
    ) -> impl Iterator<Item = Observed<'_>> {
        let above = self
            .by_address
            .range((Bound::Excluded(ip), Bound::Unbounded))
            .take(count);
        let below = self.by_address.range(..ip).rev().take(count);
        above
            .chain(below)
            .filter_map(|(_, places)| self.entries.get(places.first()?))
            .flat_map(Worker::observed)
    }
}

#[cfg(test)]
mod tests {
    use super::super::summary::{EndpointFilter, priors};
    use super::*;
    use crate::engine::endpoint::EndpointTag;
    use crate::engine::event::HealthState;
    use crate::gossip::wire::EncodedObservation;

    const STORED: ReportClass = ReportClass::Fresh { namesake: None };

    fn addr(host: u8, port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, host / 100, host], port))
    }

    fn report(name: &str, generation: u64, sequence: u32, seen: &[Observation]) -> Report {
        let observations = seen.iter().map(EncodedObservation::from).collect();
        Report {
            observations,
            ..Report::new(NodeId::of(name), generation, sequence)
        }
    }

    /// Whatever is reported.
    fn all() -> EndpointFilter<'static> {
        static NONE: BTreeSet<EndpointTag> = BTreeSet::new();
        EndpointFilter::new(&NONE, usize::MAX)
    }

    fn observation(endpoint: u32, state: HealthState, ms: u64) -> Observation {
        Observation {
            endpoint: EndpointTag(endpoint),
            rtt: Some(Duration::from_millis(ms)),
            state,
            connections: 2,
        }
    }

    #[test]
    fn an_old_report_changes_nothing_and_a_former_generation_is_reported() {
        let (now, mut workers) = (Instant::now(), WorkerTable::default());
        assert_eq!(
            workers.record(now, addr(1, 1), &report("w", 5, 9, &[])),
            STORED
        );
        assert_eq!(
            workers.record(now, addr(1, 1), &report("w", 5, 9, &[])),
            ReportClass::Replayed
        );
        assert_eq!(
            workers.record(now, addr(1, 1), &report("w", 5, 8, &[])),
            ReportClass::Replayed
        );
        assert_eq!(
            workers.record(now, addr(1, 1), &report("w", 4, 99, &[])),
            ReportClass::Behind(5)
        );
        assert_eq!(
            workers.record(now, addr(1, 1), &report("w", 6, 1, &[])),
            STORED
        );
        assert_eq!(workers.entries.len(), 1);
    }

    #[test]
    fn a_node_that_runs_from_a_snapshot_is_behind() {
        let (now, mut workers) = (Instant::now(), WorkerTable::default());
        workers.record(now, addr(1, 1), &report("w", 5, 100, &[]));
        assert_eq!(
            workers.record(now, addr(1, 1), &report("w", 5, 83, &[])),
            ReportClass::Behind(5)
        );
        assert_eq!(
            workers.record(now, addr(1, 1), &report("w", 5, 84, &[])),
            ReportClass::Replayed,
            "it may be late"
        );
    }

    #[test]
    fn nodes_of_an_earlier_process_are_known_until_they_report_or_86_s() {
        let (now, mut workers) = (Instant::now(), WorkerTable::default());
        workers.restore(
            now,
            &[
                (NodeId::of("a"), addr(1, 1), [0; 4]),
                (NodeId::of("b"), addr(2, 1), [0; 4]),
            ],
        );
        assert!(workers.is_empty() && workers.former().count() == 2 && workers.count(4) == 0);
        workers.record(now, addr(1, 1), &report("a", 5, 9, &[]));
        assert_eq!(
            workers.former().map(|(node, ..)| node).collect::<Vec<_>>(),
            [NodeId::of("b")]
        );
        assert_eq!(workers.to_restore().count(), 2);
        assert!(workers.next_expiry().unwrap() <= now + Duration::from_secs(16));
        workers.expire(now + Duration::from_secs(86));
        assert_eq!((workers.former().count(), workers.next_expiry()), (0, None));
    }

    #[test]
    fn one_address_changes_nothing_of_another() {
        let (now, mut workers) = (Instant::now(), WorkerTable::default());
        workers.record(
            now,
            addr(1, 1),
            &report("w", 5, 9, &[observation(1, HealthState::Ready, 1)]),
        );
        let later = now + Duration::from_secs(4);
        assert_eq!(
            workers.record(later, addr(2, 1), &report("w", u64::MAX, u32::MAX, &[])),
            STORED
        );
        assert_eq!(workers.entries.len(), 2);
        let result = workers.record(later, addr(1, 1), &report("w", 5, 10, &[]));
        assert_eq!(
            result,
            ReportClass::Fresh {
                namesake: Some(addr(2, 1))
            },
            "it is held, and the other is reported"
        );
        let later = later + Duration::from_secs(4);
        assert_eq!(
            workers.record(later, addr(2, 1), &report("w", u64::MAX, u32::MAX, &[])),
            ReportClass::Replayed
        );
    }

    #[test]
    fn a_node_that_alternates_between_addresses_has_no_namesake() {
        let (now, mut workers) = (Instant::now(), WorkerTable::default());
        for (sequence, host) in (1..).zip([1, 2, 1, 2, 1]) {
            let at = now + Duration::from_secs(sequence.into());
            assert_eq!(
                workers.record(at, addr(host, 1), &report("w", 5, sequence, &[])),
                STORED
            );
        }
    }

    #[test]
    fn two_clones_with_one_generation_are_both_told() {
        let (now, mut workers) = (Instant::now(), WorkerTable::default());
        let mut record = |second, host, sequence| {
            workers.record(
                now + Duration::from_secs(second),
                addr(host, 1),
                &report("w", 5, sequence, &[]),
            )
        };
        record(0, 1, 20);
        record(1, 2, 10);
        assert_eq!(
            record(4, 1, 21),
            ReportClass::Fresh {
                namesake: Some(addr(2, 1))
            }
        );
        assert_eq!(
            record(5, 2, 11),
            ReportClass::Fresh {
                namesake: Some(addr(1, 1))
            }
        );
    }

    #[test]
    fn an_entry_expires_after_twice_the_announced_time_and_6_s() {
        let (now, mut workers) = (Instant::now(), WorkerTable::default());
        workers.record(now, addr(1, 1), &report("w", 5, 9, &[]));
        assert!(!workers.expire(now + Duration::from_millis(15_999)));
        assert!(workers.expire(now + Duration::from_secs(16)));
        let forever = Report {
            next_within_s: 255,
            ..report("w", 5, 10, &[])
        };
        workers.record(now, addr(1, 1), &forever);
        assert!(workers.expire(now + Duration::from_secs(86)));
    }

    #[test]
    fn a_departed_node_is_listed_for_an_hour_or_until_it_returns() {
        let (now, mut workers) = (Instant::now(), WorkerTable::default());
        let seconds = Duration::from_secs;
        workers.record(now, addr(1, 1), &report("away", 5, 1, &[]));
        workers.record(
            now,
            addr(2, 1),
            &Report {
                next_within_s: 0,
                ..report("left", 5, 1, &[])
            },
        );
        assert_eq!(workers.departed(now).count(), 0);
        assert!(workers.expire(now + seconds(16)));
        let gone = |workers: &WorkerTable, at: Instant| {
            workers
                .departed(at)
                .map(|worker| (worker.node, worker.left))
                .collect::<BTreeMap<_, _>>()
        };
        let both = BTreeMap::from([(NodeId::of("away"), false), (NodeId::of("left"), true)]);
        assert_eq!(gone(&workers, now + seconds(3_599)), both);
        assert!(gone(&workers, now + seconds(3_600)).is_empty());
        workers.record(now + seconds(20), addr(3, 1), &report("away", 6, 1, &[]));
        assert_eq!(
            gone(&workers, now + seconds(20)).len(),
            1,
            "it is back at another address"
        );
    }

    #[test]
    fn of_too_many_departed_nodes_the_last_are_listed() {
        let (now, mut workers) = (Instant::now(), WorkerTable::default());
        for n in 0..2_000_u16 {
            let [high, low] = n.to_be_bytes();
            let from = SocketAddr::from(([10, 1, high, low], 7447));
            workers.record(
                now + Duration::from_millis(n.into()),
                from,
                &report(&format!("w-{n}"), 1, 1, &[]),
            );
        }
        let later = now + Duration::from_secs(60);
        workers.expire(later);
        let oldest = workers
            .departed(later)
            .map(|worker| worker.heard)
            .min()
            .unwrap();
        assert_eq!(
            (workers.departed(later).count(), oldest),
            (1_024, now + Duration::from_millis(2_000 - 1_024))
        );
    }

    #[test]
    fn a_full_table_keeps_its_entries() {
        let (now, mut workers) = (Instant::now(), WorkerTable::default());
        for n in 0..MAX_WORKERS {
            let from = {
                let [high, low] = u16::try_from(n).unwrap().to_be_bytes();
                SocketAddr::from(([10, 1, high, low], 7447))
            };
            assert_eq!(
                workers.record(now, from, &report(&format!("w-{n}"), 1, 1, &[])),
                STORED
            );
        }
        assert_eq!(
            workers.record(now, addr(1, 1), &report("new", 1, 1, &[])),
            ReportClass::Refused(DropReason::TableFull)
        );
        let inside = SocketAddr::from(([10, 1, 0, 0], 7447));
        assert_eq!(
            workers.record(now, inside, &report("w-0", 1, 2, &[])),
            STORED
        );
        assert_eq!(workers.entries.len(), MAX_WORKERS);
    }

    #[test]
    fn a_worker_keeps_its_place_in_a_full_table_across_a_restart() {
        let (now, mut workers) = (Instant::now(), WorkerTable::default());
        workers.restore(now, &[(NodeId::of("w"), addr(1, 1), [0; 4])]);
        for host in 0..u16::try_from(MAX_WORKERS).unwrap() {
            let from = SocketAddr::from(([0xfd00, 0, 0, 0, 0, 0, 0, host], 7447));
            workers.record(now, from, &report("thief", 1, 1, &[]));
        }
        let class = workers.record(now, addr(1, 1), &report("w", 1, 1, &[]));
        assert_eq!((class, workers.len()), (STORED, MAX_WORKERS));
    }

    #[test]
    fn one_address_does_not_fill_the_table() {
        let (now, mut workers) = (Instant::now(), WorkerTable::default());
        for n in 0..2 * u16::try_from(policy::MAX_NODES_PER_ADDRESS).unwrap() {
            workers.record(now, addr(1, n), &report(&format!("w-{n}"), 1, 1, &[]));
        }
        assert_eq!(workers.entries.len(), policy::MAX_NODES_PER_ADDRESS);
        assert_eq!(
            workers.record(now, addr(2, 1), &report("other", 1, 1, &[])),
            STORED
        );
        let later = now + Duration::from_secs(60);
        assert!(workers.expire(later) && workers.is_empty());
        assert_eq!(
            workers.record(later, addr(1, 1), &report("w", 1, 1, &[])),
            STORED
        );
    }

    #[test]
    fn many_names_of_one_address_count_as_four() {
        let (now, mut workers) = (Instant::now(), WorkerTable::default());
        for n in 0..100 {
            workers.record(now, addr(1, n), &report(&format!("w-{n}"), 1, 1, &[]));
        }
        workers.record(now, addr(2, 1), &report("other", 1, 1, &[]));
        assert_eq!(workers.count(4), 5);
    }

    #[test]
    fn invented_endpoints_displace_no_known_ones() {
        let (now, mut workers) = (Instant::now(), WorkerTable::default());
        let known = BTreeSet::from([EndpointTag(u32::MAX)]);
        for host in 1..=200_u8 {
            let first = 1 + u32::from(host) * 20;
            let mut seen: Vec<Observation> = (first..first + 20)
                .map(|tag| observation(tag, HealthState::Down, 1))
                .collect();
            seen.push(observation(u32::MAX, HealthState::Down, 1));
            workers.record(
                now,
                addr(host, 1),
                &report(&format!("w-{host}"), 1, 1, &seen),
            );
        }
        let priors = priors(
            workers.observations(),
            addr(250, 1).ip(),
            EndpointFilter::new(&known, 8),
        );
        assert!(priors.len() == 8 && priors.contains_key(&EndpointTag(u32::MAX)));
    }

    #[test]
    fn an_address_has_one_vote_for_a_prior() {
        let (now, mut workers) = (Instant::now(), WorkerTable::default());
        let lie = [observation(7, HealthState::Ready, 1); 5];
        workers.record(now, addr(10, 1), &report("liar", 1, 1, &lie));
        for host in [1, 2] {
            let seen = [observation(7, HealthState::Ready, 40)];
            workers.record(
                now,
                addr(host, 1),
                &report(&format!("w-{host}"), 1, 1, &seen),
            );
        }
        let near = addr(9, 1).ip();
        let prior = priors(workers.observations_near(near, 10), near, all())[&EndpointTag(7)];
        assert!(prior > Duration::from_millis(35), "{prior:?}");
    }

    #[test]
    fn a_prior_is_the_median_of_nodes_in_the_same_network_first() {
        let (now, mut workers) = (Instant::now(), WorkerTable::default());
        for host in 1..=5 {
            workers.record(
                now,
                addr(host, 1),
                &report(
                    &format!("near-{host}"),
                    1,
                    1,
                    &[observation(7, HealthState::Ready, 3)],
                ),
            );
        }
        for host in 101..=150 {
            workers.record(
                now,
                addr(host, 1),
                &report(
                    &format!("far-{host}"),
                    1,
                    1,
                    &[observation(7, HealthState::Ready, 80)],
                ),
            );
        }
        let near = priors(workers.observations(), addr(9, 1).ip(), all())[&EndpointTag(7)];
        assert!(near < Duration::from_millis(4), "{near:?}");
        assert!(
            priors(workers.observations(), addr(160, 1).ip(), all())[&EndpointTag(7)]
                > Duration::from_millis(70)
        );
    }
}
