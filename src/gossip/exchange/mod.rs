//! Reports and Updates, as a state machine without sockets, tasks, chitchat and a clock.
//!
//! The caller passes in each datagram ([`Exchange::receive`]) and that time has passed
//! ([`Exchange::tick`]). Both return the datagrams to send. Events for the engine wait in an outbox
//! ([`Exchange::next_event`]).
//!
//! [`Exchange`] only connects its parts. Each part keeps its state private:
//!
//! | part | state |
//! |---|---|
//! | [`Catalog`] | the signed items. It verifies signatures, and decides which version is kept |
//! | [`Reporter`] | when to send a Report to which node, and which Reports await an answer |
//! | [`Responder`] | how far to trust a Report that arrives: cookies and rate limits |
//! | [`WorkerTable`], [`CoreTable`] | the workers and the other core members, as this core member hears them |
//! | [`Pushes`] | which push to repeat, and when |
//! | [`Summarizer`] | what all nodes observe of endpoints, and this core member's signed view |
//! | [`Silences`] | for how long core members have not answered |
//! | [`NameWatch`] | whether another machine has this node's name |
//! | [`Outbox`] | events that the engine has not received yet |

mod catalog;
mod core_table;
mod gone;
mod limiter;
mod local_node;
mod members;
mod merged;
mod name_watch;
mod outbox;
mod pushes;
mod reporter;
mod responder;
mod summary;
mod survey;
#[cfg(test)]
mod tests;
mod worker_table;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::time::Instant;
use tracing::{error, info};

use self::catalog::Catalog;
pub(crate) use self::core_table::CoreMember;
use self::core_table::CoreTable;
use self::gone::Silences;
pub(crate) use self::local_node::{ExchangeConfig, LocalNode};
pub(crate) use self::members::{members, workers_with_full_keyring};
use self::merged::Merged;
use self::name_watch::{NameStep, NameWatch};
use self::outbox::Outbox;
use self::pushes::{Audience, Pushes};
use self::reporter::{DueReport, Reporter};
use self::responder::Responder;
use self::summary::{Summarizer, Tables};
pub(crate) use self::survey::{Survey, SurveyedNode};
use self::worker_table::{ReportClass, WorkerTable};
use super::crypto::{DatagramCipher, DatagramKind, Keyring, MAX_PLAINTEXT, OpenedDatagram};
use super::wire::{
    AgentInfo, Code, Item, ItemError, MAX_PRIORS, Record, Report, RoundTrip, SignedItem, UNSET,
    Update, View, low_bits,
};
use super::{DropReason, LocalState, SavedState, Stats};
use crate::engine::event::{AgentState, HealthState, LocalHealth};
use crate::engine::verdict::{Finding, Level};
use crate::engine::{Endpoint, Event, NodeId, policy};

/// A generation that is further ahead of this node's own cannot be genuine. The limit is 1,000
/// years in milliseconds, because a node without a clock starts at 1970.
const MAX_GENERATION_LEAD: u64 = 1_000 * 366 * 24 * 3_600_000;
/// How often the peer cache is updated without a special reason.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);
/// For this long after a forged item, no address is exempt from the rate limit of pushes.
const FORGERY_MEMORY: Duration = Duration::from_secs(10);
/// How soon the peer cache is updated after the summary has changed: workers may have joined.
const SAVE_DELAY: Duration = Duration::from_secs(5);
/// The addresses of so many gone core members are asked again.
const RETRIED_TOMBSTONES: usize = 8;

/// A sealed datagram and its destination.
type Transmit = (SocketAddr, Vec<u8>);

pub(crate) struct Exchange {
    me: LocalNode,
    cipher: DatagramCipher,
    catalog: Catalog,
    reporter: Reporter,
    responder: Responder,
    workers: WorkerTable,
    core: CoreTable,
    pushes: Pushes,
    summarizer: Summarizer,
    silences: Silences,
    names: NameWatch,
    outbox: Outbox,
    save_due: Instant,
    /// Until then, pushes from the addresses of core members are rate-limited too.
    limits_all_until: Instant,
    stats: Arc<Stats>,
}

impl Exchange {
    /// All random choices, echoes and cookies derive from `rng`. Only the cipher draws its own
    /// nonces.
    pub(crate) fn new(
        now: Instant,
        config: ExchangeConfig,
        keyring: Keyring,
        state: LocalState,
        mut rng: StdRng,
    ) -> Exchange {
        let node = NodeId::of(&config.name);
        Exchange {
            cipher: DatagramCipher::new(&keyring, &config.cluster),
            catalog: Catalog::new(node, config.cluster.clone(), keyring),
            me: LocalNode {
                config,
                node,
                state,
                verdict: None,
                generation: 0,
                generation_floor: 0,
                addr: None,
                second_addr: None,
            },
            reporter: Reporter::new(now, StdRng::from_rng(&mut rng)),
            responder: Responder::new(now, rng),
            workers: WorkerTable::default(),
            core: CoreTable::default(),
            pushes: Pushes::default(),
            summarizer: Summarizer::default(),
            silences: Silences::new(now, BTreeMap::new()),
            names: NameWatch::default(),
            outbox: Outbox::default(),
            save_due: now + SAVE_INTERVAL,
            limits_all_until: now,
            stats: Arc::default(),
        }
    }

    /// Regular Reports are sent at the beats of this clock from now on.
    pub(crate) fn report_at_beats(&mut self, clock: crate::world::Clock) {
        self.reporter.clock = Some(clock);
    }

    /// Takes in what an earlier process has stored.
    pub(crate) fn restore(&mut self, now: Instant, saved: &SavedState) {
        for item in &saved.items {
            let _ = self.merge(now, item);
        }
        self.reporter.restore(now, saved);
        self.workers.restore(now, &saved.workers);
        self.silences = Silences::new(now, saved.silences.clone());
    }

    /// Begins a generation at this address.
    pub(crate) fn begin(&mut self, now: Instant, generation: u64, addr: SocketAddr) {
        (self.me.generation, self.me.addr) = (generation, Some(addr));
        self.update_links(now);
        self.reporter.begin_generation(now);
        self.reporter.schedule_retry(now, self.me.config.core);
        // Which endpoints a record may name depends on this node's address.
        for (_, record) in self.catalog.other_records() {
            self.outbox.put_record(record, self.me.addr, &self.stats);
        }
        self.update_record(now, false);
        self.summarize(now);
    }

    pub(crate) fn set_second_address(&mut self, now: Instant, addr: Option<SocketAddr>) {
        if std::mem::replace(&mut self.me.second_addr, addr) != addr {
            self.update_record(now, false);
        }
    }

    /// Sets the state of this node's apiserver and its observations. Core members get a Report soon
    /// if a health state has changed.
    pub(crate) fn publish(&mut self, now: Instant, health: LocalHealth) {
        // An endpoint that is merely named is no news. Otherwise all workers would report a new
        // apiserver twice: when they hear of the apiserver, and when they have probed it.
        let states = |health: &LocalHealth| -> BTreeMap<_, _> {
            health
                .observations
                .iter()
                .filter(|seen| seen.state != HealthState::Unverified)
                .map(|seen| (seen.endpoint, seen.state))
                .collect()
        };
        let before = &self.me.state.health;
        if before.apiserver != health.apiserver || states(before) != states(&health) {
            self.reporter.report_change(now);
        }
        self.me.state.health = health;
        self.update_record(now, false);
        self.summarizer.request(now);
    }

    /// Returns whether the level has changed. Core members then get a Report soon.
    pub(crate) fn set_verdict(&mut self, now: Instant, level: Level) -> bool {
        let has_changed = self.me.verdict.replace(level) != Some(level);
        if has_changed {
            self.reporter.report_change(now);
        }
        has_changed
    }

    /// Tells other nodes that this agent is about to end.
    pub(crate) fn leave(&mut self, now: Instant) {
        self.me.state.agent = AgentState::Leaving;
        self.reporter.report_by(now);
        self.update_record(now, false);
    }

    pub(crate) fn set_seeds(&mut self, seeds: &[SocketAddr]) {
        self.reporter.set_seeds(seeds);
    }

    /// Returns whether the keys have changed. With the same keys nothing happens.
    pub(crate) fn set_keyring(&mut self, now: Instant, keyring: Keyring) -> bool {
        if keyring == *self.catalog.keyring() {
            return false;
        }
        let ids = keyring.key_ids();
        if self
            .catalog
            .keyring()
            .key_ids()
            .iter()
            .any(|id| !ids.contains(id))
        {
            self.names.forget_rival();
        }
        self.cipher = DatagramCipher::new(&keyring, &self.me.config.cluster);
        for node in self.catalog.set_keyring(keyring) {
            self.outbox.put(Event::RecordExpired(node));
        }
        self.reporter.reintroduce(now);
        self.catalog_changed(now);
        self.update_record(now, true);
        true
    }

    /// Sets the other core members as chitchat shows them. See [`CoreTable::update`] for
    /// `is_settling`.
    pub(crate) fn set_core(
        &mut self,
        now: Instant,
        members: BTreeMap<NodeId, CoreMember>,
        is_settling: bool,
    ) {
        let before = self.core.update(now, members, is_settling, &self.catalog);
        let (live_before, live) = (before.live_generations(), self.core.live_generations());
        self.reporter.search_if(now, live.is_empty());
        self.push_view(
            now,
            live_before
                .symmetric_difference(&live)
                .map(|(node, _)| *node)
                .collect(),
        );
        if live_before != live || !before.observations().eq(self.core.observations()) {
            self.summarize(now);
        }
        if !is_settling {
            self.sign_tombstones(now);
        }
    }

    /// Handles a Report or an Update. Returns the answer for the sender, if there is one.
    pub(crate) fn receive(
        &mut self,
        now: Instant,
        from: SocketAddr,
        datagram: &OpenedDatagram,
    ) -> Result<Option<Vec<u8>>, DropReason> {
        match datagram.kind {
            DatagramKind::Report => self.handle_report(now, from, datagram),
            DatagramKind::Update => self.handle_update(now, from, datagram).map(|()| None),
            DatagramKind::Core => Err(DropReason::Malformed),
        }
    }

    /// Does what is due, and returns the Reports and pushes to send.
    pub(crate) fn tick(&mut self, now: Instant) -> Vec<Transmit> {
        if self.workers.expire(now) {
            self.summarizer.request(now);
        }
        if self.summarizer.due().is_some_and(|due| now >= due) {
            self.summarize(now);
        }
        let mut transmits = self.due_pushes(now);
        if self.next_report().is_some_and(|next| now >= next) {
            let mut reports = self.reporter.due(now, &self.known_addresses());
            reports.extend(self.watch_name(now));
            reports.extend(self.retry(now));
            transmits.extend(
                reports
                    .into_iter()
                    .filter_map(|due| self.seal_report(now, due)),
            );
        }
        transmits
    }

    /// When to call [`Exchange::tick`].
    pub(crate) fn next_tick(&self) -> Option<Instant> {
        [
            self.next_report(),
            self.pushes.next(),
            self.summarizer.due(),
            self.workers.next_expiry(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Adds an event if the live core members have changed.
    pub(crate) fn check_live_members(&mut self, now: Instant) {
        let members = self.catalog.other_records().map(|(node, _)| node);
        let live = members.filter(|node| self.is_live(now, *node)).collect();
        self.outbox.put_live_members(live);
    }

    pub(crate) fn has_events(&self) -> bool {
        !self.outbox.is_empty()
    }

    pub(crate) fn next_event(&mut self) -> Option<Event> {
        self.outbox.next()
    }

    /// The state for the peer cache, if it is time to update the cache or if this call `is_last`.
    pub(crate) fn state_to_save(&mut self, now: Instant, is_last: bool) -> Option<SavedState> {
        (is_last || now >= self.save_due).then(|| {
            self.save_due = now + SAVE_INTERVAL;
            SavedState {
                cluster_size: self.summarizer.summary().cluster_size,
                items: self
                    .catalog
                    .by_urgency()
                    .map(|held| held.bytes.clone())
                    .collect(),
                peer_addrs: self
                    .reporter
                    .addresses_to_save(self.workers.oldest_addresses()),
                cookies: self.reporter.cookies(),
                workers: self.workers.to_restore().collect(),
                silences: self.silences.to_save(),
            }
        })
    }

    /// Merges a signed item, whichever way it came, and acts on the result.
    pub(crate) fn merge(&mut self, now: Instant, bytes: &[u8]) -> Result<Merged, ItemError> {
        let rejected = Item::claimed(bytes).and_then(|claimed| match claimed {
            // A core member sees for itself which members are live.
            Item::View(_) if self.me.config.core => Some(Merged::Unchanged),
            _ => self.catalog.reject_old(&claimed),
        });
        if let Some(rejected) = rejected {
            return Ok(rejected);
        }
        let verified = self
            .catalog
            .verify(bytes)
            .inspect_err(|error| self.stats.count_drop(error.reason()))?;
        let Some(new) = verified.filter(|new| !self.rejects_tombstone(now, new)) else {
            return Ok(Merged::Unchanged);
        };
        self.make_room(now, &new);
        let merged = self.catalog.insert(now, new);
        match &merged {
            Merged::Unchanged | Merged::Outdated(_) | Merged::View { .. } => {}
            Merged::Full => self.stats.count_drop(DropReason::TableFull),
            Merged::Record(node) => {
                self.silences.end(*node);
                if let Some(record) = self.catalog.record(*node) {
                    self.outbox.put_record(record, self.me.addr, &self.stats);
                }
                self.catalog_changed(now);
                if self
                    .workers
                    .iter()
                    .any(|worker| worker.unreachable.contains_key(node))
                {
                    self.pushes.begin(now, *node, Audience::Unreached);
                }
            }
            Merged::Tombstone { node, dropped } => {
                if let Some(name) = dropped {
                    info!(node = %name, "a node is gone, because neither its agent nor its apiserver answers: its endpoints go, unless another node advertises them");
                }
                self.outbox.put(Event::NodeRemoved { node: *node });
                self.catalog_changed(now);
            }
            // The record has this node's name and another address. Either another machine has
            // signed it, or this machine did before it moved. Only a Report to that address can
            // tell which.
            Merged::OwnRecord { record, .. }
                if self
                    .me
                    .addr
                    .zip(record.gossip.first())
                    .is_some_and(|(own, theirs)| own != *theirs) =>
            {
                self.names.suspect(now, record);
            }
            // This node's disk was restored, or its clock went back.
            Merged::OwnRecord {
                record,
                is_ahead: true,
            } => self.raise_floor(record.generation),
            Merged::OwnRecord { .. } => {}
            Merged::OwnTombstone(generation) => self.raise_floor(*generation),
        }
        Ok(merged)
    }

    pub(crate) fn me(&self) -> &LocalNode {
        &self.me
    }

    pub(crate) fn cipher(&self) -> &DatagramCipher {
        &self.cipher
    }

    pub(crate) fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    pub(crate) fn core(&self) -> &CoreTable {
        &self.core
    }

    pub(crate) fn stats(&self) -> Arc<Stats> {
        Arc::clone(&self.stats)
    }

    /// Whether another core member is live, as far as this node can tell.
    pub(crate) fn is_live(&self, now: Instant, node: NodeId) -> bool {
        if self.me.config.core {
            return self.core.get(node).is_some_and(|member| member.live);
        }
        // The last view of a dead member still lists all members that have died since, so only
        // authors that answer count.
        let unreachable = self.reporter.unreachable();
        let mut views = self
            .catalog
            .valid_views(now)
            .filter(|view| view.author != node && !unreachable.contains(&view.author));
        self.reporter.answers(node)
            || (views.any(|view| view.lists(node)) && !self.reporter.is_reported_gone(node))
    }

    /// Whether a core member answers this worker, or this core member hears any other node; and the
    /// address that has answered within `recent`.
    pub(crate) fn answered(&self, now: Instant, recent: Duration) -> (bool, Option<SocketAddr>) {
        let recently = self
            .reporter
            .last_answer()
            .filter(|(at, _)| now < *at + recent)
            .map(|(_, by)| by);
        let hears_others = self.me.config.core && (!self.workers.is_empty() || recently.is_some());
        (hears_others || !self.reporter.is_searching(), recently)
    }

    /// A core member whose answers have not been full for a while.
    pub(crate) fn doubted(&self) -> Option<SocketAddr> {
        self.reporter.doubted()
    }

    /// Addresses of nodes that may know the core: seeds, samples, the cache and records, without
    /// this node's own.
    pub(crate) fn known_addresses(&self) -> BTreeSet<SocketAddr> {
        let known = self
            .reporter
            .addresses()
            .chain(self.catalog.gossip_addresses());
        known.filter(|addr| Some(*addr) != self.me.addr).collect()
    }

    /// The addresses of the core members that this node hears.
    pub(crate) fn heard_core_members(&self) -> impl Iterator<Item = SocketAddr> {
        let nodes = self.catalog.other_records().map(|(node, _)| node);
        nodes
            .filter(|node| !self.me.config.core && self.reporter.answers(*node))
            .filter_map(|node| self.reporter.address_of(node))
            .chain(self.core.heard_addresses())
    }

    pub(crate) fn info(&self) -> AgentInfo {
        let keyring = self.catalog.keyring();
        AgentInfo {
            name: self.me.config.name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            keys: keyring.key_ids(),
            full_keyring: keyring.is_full(),
        }
    }

    /// Whether another machine uses this node's name.
    pub(crate) fn has_namesake(&self) -> bool {
        self.names.conflict().is_some()
    }

    /// Whether a core member has a record, and its agent or its apiserver answers. On a core member,
    /// the observations of the other live members count too. An endpoint that a live member names too
    /// does not count: a new node may have got the address.
    fn answers(&self, now: Instant, node: NodeId) -> bool {
        let Exchange { me, catalog, .. } = self;
        let is_answering = |endpoint: &&Endpoint| {
            let tag = endpoint.tag();
            let of_others = self.core.observations().map(|(_, seen)| seen);
            of_others
                .chain(&me.state.health.observations)
                .any(|seen| seen.endpoint == tag && seen.state <= HealthState::NotReady)
        };
        let is_taken = |endpoint: &Endpoint| {
            me.state.endpoints.contains(&endpoint.addr())
                || catalog.other_records().any(|(other, record)| {
                    record.endpoints.contains(endpoint) && self.is_live(now, other)
                })
        };
        catalog.record(node).is_some_and(|record| {
            let mut answering = record.endpoints.iter().filter(is_answering);
            self.is_live(now, node) || answering.any(|endpoint| !is_taken(endpoint))
        })
    }

    /// Rejects the tombstone of a member that answers this node, and passes it on to that member.
    fn rejects_tombstone(&mut self, now: Instant, new: &SignedItem) -> bool {
        let is_wrong = new.item.as_tombstone().is_some_and(|tombstone| {
            let node = new.item.node();
            node != self.me.node
                && !self.catalog.is_obsolete(node, tombstone.generation)
                && self.answers(now, node)
        });
        if is_wrong {
            self.reporter.enclose(new.item.node(), &new.bytes);
        }
        is_wrong
    }

    /// If the catalog is full, drops the oldest item of the same kind whose node does not answer.
    fn make_room(&mut self, now: Instant, new: &SignedItem) {
        let mut older = self.catalog.displaceable_by(new).into_iter();
        let is_own_record = |node| node == self.me.node && self.catalog.own().is_some();
        if let Some(node) = older.find(|node| !is_own_record(*node) && !self.answers(now, *node))
            && self.catalog.displace(node, &new.item)
        {
            self.outbox.put(Event::RecordExpired(node));
        }
    }

    fn sign_tombstones(&mut self, now: Instant) {
        if !self.silences.is_check_due(now) {
            return;
        }
        let silent: Vec<_> = self
            .catalog
            .other_records()
            .filter(|(node, _)| !self.answers(now, *node))
            .collect();
        let due =
            self.silences
                .due_tombstones(now, &self.me, &self.catalog, &self.workers, &silent);
        for tombstone in due {
            let signed =
                Item::Record(tombstone).sign(self.catalog.keyring(), &self.me.config.cluster);
            if let Some(signed) = signed
                && let Ok(Merged::Tombstone { node, .. }) = self.merge(now, &signed.bytes)
            {
                self.pushes.begin(now, node, Audience::Everyone);
            }
        }
    }

    /// The Reports that are due to seeds, to other core members and to the last gone members. The
    /// answers heal a partition in which each side has taken the other for gone.
    fn retry(&mut self, now: Instant) -> Vec<DueReport> {
        if self.reporter.next_retry().is_none_or(|due| now < due) {
            return Vec::new();
        }
        let gone = self
            .catalog
            .tombstones()
            .into_iter()
            .take(RETRIED_TOMBSTONES);
        let addrs = gone
            .flat_map(|tombstone| tombstone.gossip.iter().copied())
            .chain(self.catalog.gossip_addresses());
        self.reporter.retry(now, addrs.collect(), &self.me)
    }

    fn handle_report(
        &mut self,
        now: Instant,
        from: SocketAddr,
        datagram: &OpenedDatagram,
    ) -> Result<Option<Vec<u8>>, DropReason> {
        let mut report = Report::decode(&datagram.plaintext).ok_or(DropReason::Malformed)?;
        // The table of workers adds these lists up, so invented members would fill the memory.
        report
            .unreachable
            .retain(|node| self.catalog.record(*node).is_some());
        let has_own_name = report.node == self.me.node;
        // A Report that this node sent to another address of its own machine comes back as well.
        let is_own = (report.generation, Some(from)) == (self.me.generation, self.me.addr)
            || self.reporter.awaits(report.echo);
        if has_own_name && is_own {
            return Err(DropReason::Own);
        }
        let cookie = self.responder.cookie_for(now, from);
        let mut update = Update {
            echo: report.echo,
            cookie,
            ..Update::new(self.me.node, self.me.config.core, from)
        };
        let class = self
            .responder
            .classify(now, from, &report, &self.me, &mut self.workers);
        let is_copy = self.responder.is_copy(from, &datagram.plaintext);
        match class {
            ReportClass::Replayed | ReportClass::Behind(_) if is_copy => {
                return Err(DropReason::Replayed);
            }
            ReportClass::Unproven | ReportClass::Replayed | ReportClass::Untracked => {}
            ReportClass::Refused(reason) => self.stats.count_drop(reason),
            ReportClass::Behind(generation) => update.generation_floor = generation,
            ReportClass::OwnName => self.name_is_used_at(now, from),
            ReportClass::Fresh { namesake } => {
                update.namesake = namesake;
                self.summarizer.request(now);
            }
        }
        let is_admitted = self.responder.admits(now, from, class, &report);
        if !is_admitted {
            if is_copy {
                return Err(DropReason::Limited);
            }
            self.stats.count_drop(DropReason::Limited);
            // The shortest Report has no room for this address in its answer.
            update.namesake = None;
        } else if class != ReportClass::Unproven {
            self.take_items(now, &report.items);
        }
        update.digest = self.catalog.digest();
        let is_in_sync = report.digest == update.digest;
        // By default the answer is no longer than the Report, because the source address may be a
        // victim's.
        let mut limit = datagram.plaintext.len();
        let is_full = is_admitted && class.gets_full_answer();
        if is_full {
            limit = MAX_PLAINTEXT;
            if is_in_sync || report.acknowledges {
                self.workers.confirm_pushes(from);
            }
            if is_in_sync && report.acknowledges && report.info.is_none() {
                return Ok(None);
            }
            if report.info.is_some() || self.workers.sample_is_due(now, from, report.node) {
                let priors = summary::priors_for(&self.tables(), from)
                    .into_iter()
                    .take(MAX_PRIORS);
                update.priors = priors
                    .map(|(endpoint, rtt)| RoundTrip::new(endpoint, rtt))
                    .collect();
                update.sample = self.responder.sample(now, from, &self.workers);
            }
        }
        let own_addr = self.me.addr.filter(|_| has_own_name);
        update.proof = own_addr.and_then(|addr| {
            name_watch::proof(
                self.catalog.keyring(),
                datagram.key,
                self.me.node,
                addr,
                report.echo,
            )
        });
        update.wanted = self.catalog.unknown_subjects(&report.tags);
        // The receiver can tell that an answer is not full: it has no view, or a new cookie.
        if is_full || class == ReportClass::Unproven {
            update.view = self.view(now);
        }
        let missing = if is_in_sync {
            Vec::new()
        } else {
            self.catalog.missing_from(&report.tags)
        };
        let plaintext = update
            .encode_with(missing, limit)
            .ok_or(DropReason::Oversized)?;
        Ok(self
            .cipher
            .seal_with(datagram.key, DatagramKind::Update, &plaintext))
    }

    /// Merges the signed items of a Report.
    fn take_items(&mut self, now: Instant, items: &[Vec<u8>]) {
        for item in items {
            match self.merge(now, item) {
                // This may be the only core member that the worker tells of a tombstone. If no
                // record was dropped, the tombstone is probably known everywhere else.
                Ok(Merged::Tombstone {
                    node,
                    dropped: Some(_),
                }) if self.me.config.core => {
                    self.pushes.begin(now, node, Audience::Everyone);
                }
                Err(ItemError::Forged) => return,
                _ => {}
            }
        }
    }

    fn handle_update(
        &mut self,
        now: Instant,
        from: SocketAddr,
        datagram: &OpenedDatagram,
    ) -> Result<(), DropReason> {
        let update = Update::decode(&datagram.plaintext).ok_or(DropReason::Malformed)?;
        let is_push = update.echo == UNSET;
        // Pushes are rate-limited, because signatures are expensive to check. The addresses of core
        // members are exempt while nobody forges items: replays from a forged address would use up
        // the limit of real pushes.
        let is_exempt = now >= self.limits_all_until && self.catalog.names_address(from);
        if is_push && !is_exempt && !self.responder.admits_unproven(now, from) {
            // This push may be real. The answer to a Report has its news too.
            self.reporter.report_soon(now, update.node);
            return Err(DropReason::Limited);
        }
        // The first answer of a member always brings a new cookie.
        let had_answered = self.reporter.has_answered(update.node);
        let question = self.reporter.question_of(now, &update);
        let is_first = self.reporter.answered(now, &update).is_some();
        if update.node == self.me.node {
            // The sender has this node's name and has answered its Report, so it is another
            // machine.
            let asked = question.ok_or(DropReason::Own)?.to;
            self.name_is_used_at(now, from);
            if update.proof.is_some()
                && update.proof
                    == name_watch::proof(
                        self.catalog.keyring(),
                        datagram.key,
                        self.me.node,
                        asked,
                        update.echo,
                    )
            {
                self.names.proven(asked);
                self.update_record(now, false);
            }
            return Ok(());
        }
        let taken = (question.is_some() || is_push).then(|| self.take_update_items(now, &update));
        if update.core && self.catalog.record(update.node).is_none() {
            self.reporter.met_stranger(update.echo);
        }
        let (mut items, has_news) = taken.ok_or(DropReason::Replayed)?;
        items.extend(self.catalog.of_subjects(&update.wanted).cloned());
        if let Some(report) = question {
            if is_first {
                self.take_answer(now, from, &update, &report);
            }
            // The Report left out the tags of this node's items, because the sender was assumed to
            // hold the same items.
            let is_out_of_sync = report
                .assumed_digest
                .is_some_and(|assumed| assumed != update.digest);
            let needs_tags = is_out_of_sync && self.catalog.digest() != update.digest;
            if !items.is_empty() || update.more || needs_tags {
                self.reporter.follow_up(now, update.node, items, has_news);
            }
            if update.cookie != report.cookie && had_answered
                || update.view.is_empty()
                || !self.catalog.has_fresh_view(now, update.node)
            {
                self.reporter.doubt(now, update.node);
            }
        } else {
            self.reporter
                .pushed(now, update.node, update.digest, items, has_news);
        }
        // The summary of a core member comes from Reports only.
        if !self.me.config.core && (is_first || has_news) {
            self.summarize(now);
        }
        Ok(())
    }

    /// Merges the signed items of an Update. Returns the items of which the sender has an older
    /// version, and whether there was news.
    fn take_update_items(&mut self, now: Instant, update: &Update) -> (Vec<Vec<u8>>, bool) {
        let view = Some(&update.view).filter(|view| !view.is_empty());
        let (mut newer, mut has_news) = (Vec::new(), false);
        for item in update.items.iter().chain(view) {
            match self.merge(now, item) {
                Ok(Merged::Record(_) | Merged::Tombstone { .. }) => {
                    has_news = true;
                }
                Ok(Merged::Outdated(held)) => newer.push(held),
                Ok(Merged::View { author, before }) => {
                    // A push with a newer view is no replay. Its sender repeats it until it gets an
                    // ack, news or not.
                    has_news |= self.compare_view(now, author, before)
                        || update.echo == UNSET && author == update.node;
                }
                Err(ItemError::Forged) => {
                    self.limits_all_until = now + FORGERY_MEMORY;
                    break;
                }
                _ => {}
            }
        }
        (newer, has_news)
    }

    /// Compares a core member's new view with its last view. Returns whether the core has changed.
    fn compare_view(&mut self, now: Instant, author: NodeId, before: Option<View>) -> bool {
        // An author's first view always counts as a change. It is not compared with the views of
        // other authors, because those differ while the core is partitioned.
        let (Some(before), Some(view)) = (before, self.catalog.view(author)) else {
            return true;
        };
        let mut has_news = false;
        for (node, _) in before
            .live
            .iter()
            .chain(&view.live)
            .filter(|(node, _)| before.lists(*node) != view.lists(*node))
        {
            self.reporter.set_listed(now, *node, view.lists(*node));
            has_news = true;
        }
        has_news
    }

    /// Takes in the unsigned part of an Update, which counts only in the answer to a Report.
    fn take_answer(&mut self, now: Instant, from: SocketAddr, update: &Update, report: &DueReport) {
        if let Some(addr) = update.namesake {
            self.name_is_used_at(now, addr);
        }
        // Any holder of a reader keyring can answer a search, so only a core member at its signed
        // address is believed here.
        if report.node.is_some() {
            self.reporter
                .set_behind_nat(now, self.me.addr != Some(update.seen));
            let allows_loopback = report.to.ip().is_loopback();
            let mut sample = update.sample.clone();
            sample.retain(|addr| outbox::is_addressable(*addr, allows_loopback));
            self.reporter.learn_addresses(&sample);
            self.raise_floor(update.generation_floor);
        }
        // A seed that is a core member has just sent the record that names its address.
        if report.node.is_some() || self.catalog.names_address(report.to) {
            self.summarizer.add_priors(&update.priors);
        }
        self.reporter.learn_addresses(&[from]);
    }

    fn next_report(&self) -> Option<Instant> {
        self.reporter
            .next()
            .into_iter()
            .chain(self.names.next())
            .chain(self.reporter.next_retry())
            .min()
            .filter(|_| self.me.generation > 0)
    }

    fn seal_report(&self, now: Instant, due: DueReport) -> Option<Transmit> {
        let digest = self.catalog.digest();
        let mut report = Report {
            core: self.me.config.core,
            behind_nat: self.reporter.is_behind_nat(),
            next_within_s: if self.me.state.agent == AgentState::Leaving {
                0
            } else {
                due.next_within_s
            },
            cookie: due.cookie,
            echo: due.echo,
            digest,
            view: due
                .node
                .and_then(|node| self.catalog.view(node))
                .map_or(0, |view| low_bits(view.number)),
            tags: if due.assumed_digest == Some(digest) {
                Vec::new()
            } else {
                self.catalog.tags(due.echo)
            },
            observations: self
                .me
                .state
                .health
                .observations
                .iter()
                .map(Into::into)
                .collect(),
            unreachable: self.reporter.unreachable(),
            info: due.with_info.then(|| self.info()),
            items: due.items,
            acknowledges: due.acknowledges,
            verdict: self.me.verdict.map_or(0, Code::code),
            ..Report::new(self.me.node, self.me.generation, due.sequence)
        };
        // The list may be cut. The receiver needs to know only the members that are live.
        report.unreachable.sort_by_cached_key(|node| {
            !self.catalog.valid_views(now).any(|view| view.lists(*node))
        });
        // A core member reports only to find other members or a namesake. The receiver learns of it
        // by its record.
        report.items.extend(self.catalog.own().cloned());
        // Items that do not fit come with a later Report.
        loop {
            if let Some(mut plaintext) = report.encode() {
                if due.is_padded {
                    plaintext.resize(MAX_PLAINTEXT, 0);
                }
                return Some((due.to, self.cipher.seal(DatagramKind::Report, &plaintext)?));
            }
            if report.items.pop().is_none() {
                self.stats.count_drop(DropReason::Oversized);
                return None;
            }
        }
    }

    fn due_pushes(&mut self, now: Instant) -> Vec<Transmit> {
        let batch = self.pushes.due(
            now,
            self.me.node,
            &self.catalog,
            &self.core,
            &mut self.workers,
        );
        let Some((receivers, items)) = batch else {
            return Vec::new();
        };
        let (digest, view) = (self.catalog.digest(), self.view(now));
        let seal = |to| {
            let mut update = Update {
                digest,
                view: view.clone(),
                ..Update::new(self.me.node, true, to)
            };
            let plaintext = update.encode_with(&items, MAX_PLAINTEXT)?;
            // Not with the key of the worker's last Report, which may be forged. A worker needs the
            // primary key anyway, to verify this node's view and record.
            Some((to, self.cipher.seal(DatagramKind::Update, &plaintext)?))
        };
        receivers.into_iter().filter_map(seal).collect()
    }

    /// Signs and pushes this core member's record if its content has changed, or if this node
    /// `has_new_keys`.
    fn update_record(&mut self, now: Instant, has_new_keys: bool) {
        let LocalNode {
            config,
            node,
            state,
            generation,
            addr,
            second_addr,
            ..
        } = &self.me;
        let Some(addr) = addr.filter(|_| config.core && *generation > 0) else {
            return;
        };
        let last = self
            .catalog
            .record(*node)
            .filter(|last| last.generation == *generation);
        let mut record = Record {
            name: config.name.clone(),
            generation: *generation,
            version: last.map_or(0, |last| last.version),
            role: state.role,
            agent: state.agent,
            apiserver: state.health.apiserver,
            endpoints: state
                .endpoints
                .iter()
                .copied()
                .map(Endpoint::from)
                .collect(),
            gossip: [addr].into_iter().chain(*second_addr).collect(),
        };
        // Other nodes hold one record for each name. While two machines have this name, each record
        // names the addresses of both.
        if let Some(namesake) = self.names.namesake() {
            record.endpoints.extend(
                namesake
                    .endpoints
                    .iter()
                    .filter(|theirs| !state.endpoints.contains(&theirs.addr())),
            );
            record.gossip.extend(namesake.gossip.first());
        }
        record.endpoints.truncate(policy::MAX_ENDPOINTS_PER_MEMBER);
        if has_new_keys || last != Some(&record) {
            self.sign_record(
                now,
                Record {
                    version: record.version + 1,
                    ..record
                },
            );
        }
    }

    fn sign_record(&mut self, now: Instant, record: Record) {
        let Some(signed) =
            Item::Record(record).sign(self.catalog.keyring(), &self.me.config.cluster)
        else {
            return error!(
                "this node's record cannot be signed, or does not fit; the last one stays published"
            );
        };
        self.catalog.set_own(signed);
        self.summarizer.renew_view();
        self.pushes.begin(now, self.me.node, Audience::Everyone);
    }

    /// The records or tombstones of other nodes have changed.
    fn catalog_changed(&mut self, now: Instant) {
        self.save_due = now;
        self.update_links(now);
    }

    /// A worker reports to every core member, if possible in the family of its own address. Core
    /// members hear each other by chitchat.
    fn update_links(&mut self, now: Instant) {
        if !self.me.config.core {
            let core = self.catalog.other_records().map(|(node, record)| {
                let mut addrs = record.gossip.clone();
                addrs.sort_by_key(|addr| {
                    self.me
                        .addr
                        .is_some_and(|own| own.is_ipv4() != addr.is_ipv4())
                });
                (node, addrs)
            });
            self.reporter.set_core(now, &core.collect());
        }
    }

    /// The next generation of this node must be above this generation, unless that is too high to
    /// be genuine.
    fn raise_floor(&mut self, generation: u64) {
        if generation.saturating_sub(self.me.generation) < MAX_GENERATION_LEAD {
            self.me.generation_floor = self.me.generation_floor.max(generation);
        }
    }

    fn tables(&self) -> Tables<'_> {
        Tables {
            me: &self.me,
            catalog: &self.catalog,
            core: &self.core,
            workers: &self.workers,
        }
    }

    fn summarize(&mut self, now: Instant) {
        let summary = if self.me.config.core {
            summary::of_reports(&self.tables())
        } else {
            self.summarizer.of_views(self.catalog.valid_views(now))
        };
        let before = self.summarizer.replace(now, summary.clone());
        if summary == before {
            return;
        }
        self.reporter.set_cluster_size(summary.cluster_size);
        self.catalog.set_report_interval(self.reporter.interval());
        self.save_due = self.save_due.min(now + SAVE_DELAY);
        self.outbox.put_summary(&before, summary);
    }

    /// This core member's signed view; empty on a worker.
    fn view(&mut self, now: Instant) -> Vec<u8> {
        self.summarizer
            .view(now, &self.me, &self.core, self.catalog.keyring())
    }

    fn push_view(&mut self, now: Instant, changes: BTreeSet<NodeId>) {
        if !changes.is_empty() {
            self.pushes
                .push_view(now, self.summarizer.renew_view(), changes);
        }
    }

    /// Returns the Report that asks whether another machine uses this node's name, if such a
    /// question is due.
    fn watch_name(&mut self, now: Instant) -> Option<DueReport> {
        match self.names.due(now)? {
            NameStep::Ask(addr) => return Some(self.reporter.ask(now, addr)),
            NameStep::RivalGone {
                addr,
                generation,
                has_restarted,
            } => {
                // Records below this node's generation may be replays of its former selves. A worker
                // signs no record, so the rival's record stays until it gets a tombstone.
                if has_restarted && generation >= self.me.generation || !self.me.config.core {
                    self.name_is_used_at(now, addr);
                }
                if self.me.config.core {
                    // Other nodes keep the record with the highest generation, so this node has to
                    // get above its former self.
                    self.raise_floor(generation);
                    self.update_record(now, false);
                }
            }
            NameStep::ConflictOver => {
                info!(
                    node = self.me.config.name,
                    "no other machine has the name of this node any more"
                );
                self.stats.name_conflict.set(0);
            }
        }
        None
    }

    fn name_is_used_at(&mut self, now: Instant, addr: SocketAddr) {
        if self.me.generation > 0
            && self.names.used_at(now, addr)
            && let Some(text) = self.name_conflict()
        {
            error!("{text}");
            self.stats.name_conflict.set(1);
        }
    }

    pub(crate) fn name_conflict(&self) -> Option<Finding> {
        let (name, ours, theirs) = (&self.me.config.name, self.me.addr?, self.names.conflict()?);
        Some(Finding::degraded(
            format!("two machines have the name {name}: this one at {ours}, the other at {theirs}"),
            "rename one of them",
        ))
    }
}
