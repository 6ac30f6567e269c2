//! Decides when this node sends a Report, and to which address.
//!
//! | event | Reports |
//! |---|---|
//! | none | one to each core member every T = N / 125 s for N nodes, at least 4/3 s for each core member, 4 to 30 s; ± 20% |
//! | this node is behind a NAT that may forget it | T is at most 20 s |
//! | this node's observations or its verdict change | one within N / 2,000 s, at most one a second |
//! | no answer | repeated after 300, 600 and 1,200 ms; then the core member counts as unreachable and is asked every 30 s |
//! | a push with news | an ack at once, which in most cases gets no answer |
//! | an answer that calls for another Report | one at once if the answer had news, else at most three a second |
//! | an answer with a new cookie | one within N / 10,000 s: the core member has recorded nothing of this node yet |
//! | an answer that is not full | one within 4 s. If that goes on for 1 s, Reports are padded, and the member counts as not answering |
//! | no core member answers | to other known addresses, padded every 2 s, with a backoff from 0.2 s to N / 200 s, which is at least 1 and at most 5 s. If no node has ever answered, it grows to 30 s within 15 minutes |
//! | a new seed; an answer of a core member without a record | a padded one to that address, within 2 s. Recorded views can make dead members seem to answer |
//! | time passes | a *retry* of seeds and of live, silent and gone core members: a core member asks all every 30 s, a worker two that do not answer it every 5 minutes |
//!
//! A holder of a reader keyring that overhears a Report can forge its answer, but cannot withhold
//! the real answer. So all answers to a Report are looked at, and the worst one counts. The answer
//! to a padded Report has room for signed items, whatever else an attacker has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use tokio::time::Instant;

use super::{LocalNode, NodeId, SavedState};
use crate::engine::Beat;
use crate::engine::policy::PING_INTERVAL;
use crate::gossip::wire::{Cookie, Echo, UNSET, Update};
use crate::world::Clock;

/// Minimum and maximum interval between two regular Reports to one core member.
const REPORT_INTERVAL: (Duration, Duration) = (Duration::from_secs(4), Duration::from_secs(30));
/// Intervals vary by this share, up and down.
const JITTER: f64 = 0.2;
/// Maximum interval behind a NAT, jitter included. Some NATs forget an address after 30 s of
/// silence.
const NAT_INTERVAL: Duration = Duration::from_secs(20);
/// Pauses before an unanswered Report is repeated.
const RETRY_DELAYS: [Duration; 3] = [
    Duration::from_millis(300),
    Duration::from_millis(600),
    Duration::from_millis(1_200),
];
/// How long the last repetition waits for its answer.
const LAST_RETRY_TIMEOUT: Duration = Duration::from_millis(900);
/// How often an unreachable core member is asked.
const UNREACHABLE_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum time between two Reports because of changes.
const MIN_CHANGE_INTERVAL: Duration = Duration::from_secs(1);
/// Limits the Reports that follow answers without news, so that two nodes that cannot agree do not
/// ask without end.
const FOLLOW_UPS_PER_SECOND: u32 = 3;
/// Minimum time between such follow-ups if they are padded, and between padded rounds of a search.
const PADDED_REPORT_GAP: Duration = Duration::from_secs(2);
/// An answer that takes longer is ignored.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Answers that are not full are a lasting fault after the first time. The fault is over if there is
/// no such answer for the second time.
const DOUBT: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(6));
/// Larger clusters spread their Reports like a cluster of this size, because the size may be forged.
const MAX_SPREAD_NODES: u32 = 5_000;
/// Addresses that are asked at a time while no core member answers.
const SEARCH_WIDTH: usize = 2;
/// The first pause of a search, and the maximum pause in a small and in a large cluster.
const SEARCH_PAUSE: (Duration, Duration, Duration) = (
    Duration::from_millis(200),
    Duration::from_secs(1),
    Duration::from_secs(5),
);
/// A node that has never had an answer pauses for the time since its start, divided by this.
const SEARCH_SLOWDOWN: u32 = 30;
/// The interval between two retries, and the maximum number of addresses in a retry.
const CORE_RETRY: (Duration, usize) = (Duration::from_secs(30), 32);
const WORKER_RETRY: (Duration, usize) = (Duration::from_secs(300), 2);
/// Maximum number of Reports whose answers are accepted. The oldest Report gives way.
const MAX_PENDING: usize = 8 * super::catalog::MAX_ITEMS_OF_KIND;
const MAX_COOKIES: usize = 256;
/// Maximum number of known addresses of other nodes, beside seeds and those in records.
const MAX_LEARNED_ADDRESSES: usize = 64;

/// The part of a Report that the [`Reporter`] decides.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct DueReport {
    pub(super) to: SocketAddr,
    /// The core member at that address; [`None`] in a search.
    pub(super) node: Option<NodeId>,
    pub(super) sequence: u32,
    pub(super) echo: Echo,
    pub(super) cookie: Cookie,
    pub(super) next_within_s: u8,
    /// The receiver may not know this node's agent yet.
    pub(super) with_info: bool,
    pub(super) acknowledges: bool,
    /// The Report is as long as any answer.
    pub(super) is_padded: bool,
    /// The digest of the receiver's items, as far as this node knows.
    pub(super) assumed_digest: Option<u64>,
    /// Signed items that the receiver lacks.
    pub(super) items: Vec<Vec<u8>>,
}

/// Where the dialogue with a core member stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LinkState {
    /// No answer is awaited.
    Idle,
    /// A push has arrived, and the next Report is its ack.
    AckDue,
    /// The last Report was an ack, which gets no answer. If the push comes again, the ack was lost,
    /// so a full Report follows.
    Acked,
    /// So many Reports in a row are unanswered.
    Awaiting(usize),
    /// All repetitions were unanswered.
    Unreachable,
}

/// A core member as this worker reaches it.
struct Link {
    /// The addresses in the member's record, the preferred one first.
    signed_addrs: Vec<SocketAddr>,
    /// The one of them that is in use.
    addr: SocketAddr,
    state: LinkState,
    /// When the next Report is sent.
    due: Instant,
    /// When a change has to be reported. An answer to an earlier Report does not postpone that.
    deadline: Option<Instant>,
    /// Since when another core member reports this member as gone. An answer to a later Report
    /// refutes that.
    reported_gone: Option<Instant>,
    /// When the member last answered, and the smoothed round trip.
    last_answer: Option<(Instant, Duration)>,
    /// The member has stored this node's generation and keys.
    is_introduced: bool,
    digest: Option<u64>,
    /// Signed items for the next Report.
    items: BTreeSet<Vec<u8>>,
    /// When the current second of [`FOLLOW_UPS_PER_SECOND`] ends, and the follow-ups in it.
    follow_ups: (Instant, u32),
    /// The first and the last of a series of answers that were not full.
    doubted: Option<(Instant, Instant)>,
}

impl Link {
    fn new(addr: SocketAddr, due: Instant) -> Link {
        Link {
            signed_addrs: Vec::new(),
            addr,
            state: LinkState::Idle,
            due,
            deadline: None,
            reported_gone: None,
            last_answer: None,
            is_introduced: false,
            digest: None,
            items: BTreeSet::new(),
            follow_ups: (due, 0),
            doubted: None,
        }
    }

    fn report_by(&mut self, latest: Instant) {
        self.due = self.due.min(latest);
        self.deadline = Some(self.due);
    }

    /// The next Report gets the full number of repetitions.
    fn reset_retries(&mut self) {
        if let LinkState::Awaiting(_) = self.state {
            self.state = LinkState::Idle;
        }
    }

    fn answers(&self) -> bool {
        self.last_answer.is_some() && self.state != LinkState::Unreachable
    }

    fn is_doubted(&self) -> bool {
        self.doubted
            .is_some_and(|(first, last)| last >= first + DOUBT.0)
    }

    /// When a follow-up to an answer without news may be sent.
    fn next_follow_up(&mut self, now: Instant) -> Instant {
        if self.is_doubted() {
            return now + PADDED_REPORT_GAP;
        }
        if now >= self.follow_ups.0 {
            self.follow_ups = (now + Duration::from_secs(1), 0);
        }
        self.follow_ups.1 += 1;
        if self.follow_ups.1 <= FOLLOW_UPS_PER_SECOND {
            now
        } else {
            self.follow_ups.0
        }
    }
}

/// The backoff of the search for the core.
#[derive(Clone, Copy)]
struct Search {
    due: Instant,
    pause: Duration,
}

pub(super) struct Reporter {
    /// Empty on a core member, which sends Reports only to search.
    links: BTreeMap<NodeId, Link>,
    /// [`None`] on a core member that hears another member.
    search: Option<Search>,
    started: Instant,
    next_padded_search: Instant,
    /// [`None`] before the first generation.
    next_retry: Option<Instant>,
    /// Regular Reports are sent at its beats.
    pub(super) clock: Option<Clock>,
    seeds: BTreeSet<SocketAddr>,
    /// Addresses at which an unknown core member may be. Each gets a padded Report, whether this
    /// node searches or not.
    leads: BTreeSet<SocketAddr>,
    /// Addresses to ask in a search, the oldest first. They come from [`Update::sample`], from the
    /// senders of answers, and from the peer cache.
    learned: Vec<SocketAddr>,
    /// Reports of the last [`ANSWER_TIMEOUT`]: when each was sent, and whether it was answered.
    pending: BTreeMap<Echo, (Instant, DueReport, bool)>,
    cookies: BTreeMap<SocketAddr, Cookie>,
    /// The number of the last Report.
    sequence: u32,
    cluster_size: u32,
    is_behind_nat: bool,
    /// When the last change was reported, or will be.
    change_due: Option<Instant>,
    last_answer: Option<(Instant, SocketAddr)>,
    rng: StdRng,
}

impl Reporter {
    /// Begins with a search.
    pub(super) fn new(now: Instant, rng: StdRng) -> Reporter {
        Reporter {
            links: BTreeMap::new(),
            search: Some(Search {
                due: now,
                pause: SEARCH_PAUSE.0,
            }),
            started: now,
            next_padded_search: now,
            next_retry: None,
            clock: None,
            seeds: BTreeSet::new(),
            leads: BTreeSet::new(),
            learned: Vec::new(),
            pending: BTreeMap::new(),
            cookies: BTreeMap::new(),
            sequence: 0,
            cluster_size: 0,
            is_behind_nat: false,
            change_due: None,
            last_answer: None,
            rng,
        }
    }

    /// Takes in what an earlier process has stored. If the whole cluster starts, the nodes spread
    /// their first Reports.
    pub(super) fn restore(&mut self, now: Instant, saved: &SavedState) {
        self.cluster_size = saved.cluster_size;
        self.cookies
            .extend(saved.cookies.iter().copied().take(MAX_COOKIES));
        self.learn_addresses(&saved.peer_addrs);
        self.search = Some(Search {
            due: now + spread(self.cluster_size, 2_000, &mut self.rng),
            pause: SEARCH_PAUSE.0,
        });
    }

    pub(super) fn begin_generation(&mut self, now: Instant) {
        self.sequence = 0;
        self.reintroduce(now);
    }

    /// This node has another generation or other keys, which no core member knows.
    pub(super) fn reintroduce(&mut self, now: Instant) {
        // Answers to earlier Reports do not show that a core member knows.
        self.pending.clear();
        for link in self.links.values_mut() {
            (link.is_introduced, link.due) =
                (false, now + spread(self.cluster_size, 2_000, &mut self.rng));
        }
    }

    /// Sets the core members and their signed gossip addresses, the preferred one first.
    pub(super) fn set_core(&mut self, now: Instant, core: &BTreeMap<NodeId, Vec<SocketAddr>>) {
        self.links.retain(|node, _| core.contains_key(node));
        for (node, addrs) in core {
            let Some(addr) = addrs.first() else {
                self.links.remove(node);
                continue;
            };
            let link = self
                .links
                .entry(*node)
                .or_insert_with(|| Link::new(*addr, now));
            let has_moved = link.signed_addrs.first() != Some(addr) || !addrs.contains(&link.addr);
            if has_moved && link.addr != *addr {
                (link.addr, link.state, link.due) = (*addr, LinkState::Idle, now);
            }
            link.signed_addrs.clone_from(addrs);
        }
    }

    pub(super) fn set_seeds(&mut self, seeds: &[SocketAddr]) {
        let before = std::mem::replace(&mut self.seeds, seeds.iter().copied().collect());
        self.leads
            .retain(|lead| self.seeds.contains(lead) || !before.contains(lead));
        self.leads.extend(self.seeds.difference(&before));
    }

    /// A core member without a record has answered the Report with this echo. The answer may have had
    /// no room for the record, or the Report was meant for a former member at that address.
    pub(super) fn met_stranger(&mut self, echo: Echo) {
        let asked = self.pending.get(&echo).map(|(_, report, _)| report);
        let asked = asked.filter(|report| report.node.is_some() || !report.is_padded);
        self.leads.extend(asked.map(|report| report.to));
    }

    pub(super) fn learn_addresses(&mut self, addrs: &[SocketAddr]) {
        for addr in addrs {
            if !self.learned.contains(addr) {
                self.learned.push(*addr);
            }
        }
        // Nodes come and go, so the oldest addresses give way.
        self.learned
            .drain(..self.learned.len().saturating_sub(MAX_LEARNED_ADDRESSES));
    }

    pub(super) fn set_cluster_size(&mut self, cluster_size: u32) {
        self.cluster_size = cluster_size;
    }

    pub(super) fn set_behind_nat(&mut self, now: Instant, is_behind_nat: bool) {
        if std::mem::replace(&mut self.is_behind_nat, is_behind_nat) != is_behind_nat {
            self.report_by(now + self.interval());
        }
    }

    /// Sets whether to search at all. A core member searches only while it is alone.
    pub(super) fn search_if(&mut self, now: Instant, is_alone: bool) {
        self.search = is_alone.then(|| {
            self.search.unwrap_or(Search {
                due: now,
                pause: SEARCH_PAUSE.0,
            })
        });
    }

    /// All reachable core members get a Report by this time.
    pub(super) fn report_by(&mut self, latest: Instant) {
        for link in self
            .links
            .values_mut()
            .filter(|link| link.state != LinkState::Unreachable)
        {
            link.report_by(latest);
        }
    }

    /// This node's observations have changed. This is the only throttle for such changes.
    pub(super) fn report_change(&mut self, now: Instant) {
        let due = match self.change_due {
            // The Report that is scheduled already will include this change.
            Some(due) if now < due => due,
            last => {
                let earliest = last.map_or(now, |last| now.max(last + MIN_CHANGE_INTERVAL));
                earliest + spread(self.cluster_size, 2_000, &mut self.rng)
            }
        };
        self.change_due = Some(due);
        self.report_by(due);
    }

    /// A view begins or ceases to list this core member as live. If that differs from what this
    /// node knows, it checks soon.
    pub(super) fn set_listed(&mut self, now: Instant, node: NodeId, is_listed: bool) {
        let Some(link) = self.links.get_mut(&node) else {
            return;
        };
        if !is_listed {
            link.reported_gone.get_or_insert(now);
        } else if link.state == LinkState::Unreachable || link.reported_gone.is_some() {
            link.reset_retries();
        } else {
            return;
        }
        link.report_by(now + spread(self.cluster_size, 10_000, &mut self.rng));
    }

    /// An answer calls for another Report, which brings these items.
    pub(super) fn follow_up(
        &mut self,
        now: Instant,
        node: NodeId,
        items: Vec<Vec<u8>>,
        had_news: bool,
    ) {
        let Some(link) = self.links.get_mut(&node) else {
            return;
        };
        link.items.extend(items);
        link.state = LinkState::Idle;
        link.due = if had_news {
            now
        } else {
            link.due.min(link.next_follow_up(now))
        };
    }

    /// A core member has pushed an Update with this digest. `items` are for that member.
    pub(super) fn pushed(
        &mut self,
        now: Instant,
        node: NodeId,
        digest: u64,
        items: Vec<Vec<u8>>,
        had_news: bool,
    ) {
        let Some(link) = self.links.get_mut(&node) else {
            return;
        };
        link.state = match link.state {
            LinkState::Acked => LinkState::Idle,
            // A push without news may be a replay, and must not cause traffic.
            _ if !had_news => return,
            LinkState::Idle | LinkState::AckDue
                if link.is_introduced && link.reported_gone.is_none() =>
            {
                LinkState::AckDue
            }
            // An ack would not show whether the member answers, so a full Report follows.
            _ => LinkState::Idle,
        };
        link.items.extend(items);
        (link.due, link.digest) = (now, Some(digest));
    }

    /// Adds an item to the next Report to this core member.
    pub(super) fn enclose(&mut self, node: NodeId, item: &[u8]) {
        if let Some(link) = self.links.get_mut(&node) {
            link.items.insert(item.to_vec());
        }
    }

    /// Returns the maximum number of addresses in a retry.
    pub(super) fn schedule_retry(&mut self, now: Instant, is_core: bool) -> usize {
        let (interval, width) = if is_core { CORE_RETRY } else { WORKER_RETRY };
        self.next_retry = Some(now + jitter(interval, &mut self.rng));
        width
    }

    /// When to call [`Reporter::retry`].
    pub(super) fn next_retry(&self) -> Option<Instant> {
        self.next_retry
    }

    /// Asks seeds and these addresses of core members, except members that answer anyway.
    pub(super) fn retry(
        &mut self,
        now: Instant,
        mut addrs: BTreeSet<SocketAddr>,
        me: &LocalNode,
    ) -> Vec<DueReport> {
        let width = self.schedule_retry(now, me.config.core);
        addrs.extend(&self.seeds);
        self.cookies.retain(|addr, _| addrs.contains(addr));
        let answering = self.links.values().filter(|link| link.answers());
        for addr in answering
            .flat_map(|link| &link.signed_addrs)
            .chain(&me.addr)
            .chain(&me.second_addr)
        {
            addrs.remove(addr);
        }
        let asked = addrs.into_iter().sample(&mut self.rng, width);
        asked.into_iter().map(|addr| self.ask(now, addr)).collect()
    }

    /// The Reports to send now. `known` are addresses of nodes that may know the core.
    pub(super) fn due(&mut self, now: Instant, known: &BTreeSet<SocketAddr>) -> Vec<DueReport> {
        self.pending
            .retain(|_, (sent, ..)| now < *sent + ANSWER_TIMEOUT);
        for link in self.links.values_mut() {
            link.doubted.take_if(|(_, last)| now >= *last + DOUBT.1);
        }
        let nodes: Vec<NodeId> = self
            .links
            .iter()
            .filter(|(_, link)| now >= link.due)
            .map(|(node, _)| *node)
            .collect();
        let mut reports: Vec<DueReport> = nodes
            .into_iter()
            .filter_map(|node| self.report_to(now, node))
            .collect();
        let is_padded = now >= self.next_padded_search;
        let are_leads_due = self.next_leads().is_some_and(|due| now >= due);
        // Forged leads must not take the padded rounds away from a search.
        if let Some(search) = self.search.as_mut().filter(|_| are_leads_due) {
            search.due = now;
        }
        let mut asked = self.due_search(now, known);
        if are_leads_due {
            self.leads
                .retain(|lead| known.contains(lead) && !asked.contains(lead));
            asked.extend(&self.leads);
        }
        for addr in asked {
            if is_padded {
                self.leads.remove(&addr);
                self.next_padded_search = now + PADDED_REPORT_GAP;
            }
            let report = self.ask(now, addr);
            reports.push(DueReport {
                is_padded,
                ..report
            });
        }
        reports
    }

    /// When to call [`Reporter::due`].
    pub(super) fn next(&self) -> Option<Instant> {
        let search = self
            .search
            .filter(|_| self.is_searching())
            .map(|search| search.due);
        let links = self.links.values().map(|link| link.due);
        links.chain(search).chain(self.next_leads()).min()
    }

    /// Until the first answer, the search asks the seeds.
    fn next_leads(&self) -> Option<Instant> {
        (self.last_answer.is_some() && !self.leads.is_empty()).then_some(self.next_padded_search)
    }

    /// A single Report to whichever node is at this address.
    pub(super) fn ask(&mut self, now: Instant, to: SocketAddr) -> DueReport {
        let report = self.new_report(to);
        self.await_answer(now, &report);
        report
    }

    /// The Report that this Update answers, as the first answer or not.
    pub(super) fn question_of(&self, now: Instant, update: &Update) -> Option<DueReport> {
        let (sent, report, _) = self.pending.get(&update.echo)?;
        // A former core member may have become a worker, and an attacker may have sent a recorded
        // Report to another node.
        let is_receiver = report
            .node
            .is_none_or(|node| update.core && node == update.node);
        (is_receiver && now < *sent + ANSWER_TIMEOUT).then(|| report.clone())
    }

    /// An answer of this core member was not full, so this node may get no pushes from the member.
    pub(super) fn doubt(&mut self, now: Instant, node: NodeId) {
        if let Some(link) = self.links.get_mut(&node) {
            link.doubted.get_or_insert((now, now)).1 = now;
        }
        self.report_soon(now, node);
    }

    /// Sends the next Report to this core member as soon as a small cluster would.
    pub(super) fn report_soon(&mut self, now: Instant, node: NodeId) {
        if let Some(link) = self.links.get_mut(&node) {
            link.report_by(now + REPORT_INTERVAL.0);
        }
    }

    /// Whether this core member has ever answered.
    pub(super) fn has_answered(&self, node: NodeId) -> bool {
        let link = self.links.get(&node);
        link.is_some_and(|link| link.last_answer.is_some())
    }

    /// A core member whose answers have not been full for a while.
    pub(super) fn doubted(&self) -> Option<SocketAddr> {
        let mut doubted = self.links.values().filter(|link| link.is_doubted());
        doubted.next().map(|link| link.addr)
    }

    /// Takes the first answer to a Report, and returns that Report. [`None`] for any other Update.
    pub(super) fn answered(&mut self, now: Instant, update: &Update) -> Option<DueReport> {
        let report = self.question_of(now, update)?;
        let (sent, _, is_answered) = self.pending.get_mut(&update.echo)?;
        if std::mem::replace(is_answered, true) {
            return None;
        }
        let (sent, by) = (*sent, update.core.then_some(update.node));
        self.last_answer = Some((now, report.to));
        if self.cookies.len() >= MAX_COOKIES {
            self.cookies
                .retain(|addr, _| self.links.values().any(|link| link.addr == *addr));
        }
        self.cookies.insert(report.to, update.cookie);
        let interval = self.interval();
        let link = by.and_then(|by| self.links.get_mut(&by)).and_then(|link| {
            // A search may have reached an unreachable core member, also at its other address.
            if link.state == LinkState::Unreachable && link.signed_addrs.contains(&report.to) {
                link.addr = report.to;
            }
            (report.node.is_some() || link.addr == report.to).then_some(link)
        });
        if let Some(link) = link {
            link.reported_gone.take_if(|reported| sent >= *reported);
            // Smoothed as TCP does (RFC 6298).
            let rtt = link.last_answer.map_or(now - sent, |(_, smoothed)| {
                (smoothed * 7 + (now - sent)) / 8
            });
            (link.state, link.last_answer, link.digest) =
                (LinkState::Idle, Some((now, rtt)), Some(update.digest));
            link.due = link.deadline.unwrap_or_else(|| {
                let pause = jitter(interval, &mut self.rng);
                let longest = interval.mul_f64(1.0 + JITTER) - Beat::period(PING_INTERVAL);
                self.clock.map_or(now + pause, |clock| {
                    clock.beat_after(now + pause.min(longest), PING_INTERVAL)
                })
            });
            // A new cookie means that the Report's cookie was not valid, so the member has stored
            // nothing.
            link.is_introduced = report.cookie == update.cookie;
            if !link.is_introduced {
                link.due = link.due.min(
                    link.next_follow_up(now) + spread(self.cluster_size, 10_000, &mut self.rng),
                );
            }
            if let Some(search) = self.search.as_mut().filter(|_| !link.is_doubted()) {
                search.pause = SEARCH_PAUSE.0;
            }
        }
        Some(report)
    }

    /// Whether a Report with this echo is under way.
    pub(super) fn awaits(&self, echo: Echo) -> bool {
        self.pending.contains_key(&echo)
    }

    /// The interval between two Reports to one core member.
    pub(super) fn interval(&self) -> Duration {
        let longest = if self.is_behind_nat {
            NAT_INTERVAL.div_f64(1.0 + JITTER)
        } else {
            REPORT_INTERVAL.1
        };
        let links = self.links.values();
        let reachable = links.filter(|link| link.state != LinkState::Unreachable);
        report_interval(self.cluster_size, reachable.count()).min(longest)
    }

    pub(super) fn is_behind_nat(&self) -> bool {
        self.is_behind_nat
    }

    /// Whether this node searches for the core, because it hears no core member.
    pub(super) fn is_searching(&self) -> bool {
        let answers_fully = |link: &Link| link.answers() && !link.is_doubted();
        self.search.is_some() && !self.links.values().any(answers_fully)
    }

    /// Whether a core member answers this node, and no other member has reported it as gone since.
    pub(super) fn answers(&self, node: NodeId) -> bool {
        self.links.get(&node).is_some_and(Link::answers) && !self.is_reported_gone(node)
    }

    pub(super) fn is_reported_gone(&self, node: NodeId) -> bool {
        self.links
            .get(&node)
            .is_some_and(|link| link.reported_gone.is_some())
    }

    pub(super) fn unreachable(&self) -> Vec<NodeId> {
        self.links
            .iter()
            .filter(|(_, link)| link.state == LinkState::Unreachable)
            .map(|(node, _)| *node)
            .collect()
    }

    /// The time and the sender of the last answer, from a core member or not.
    pub(super) fn last_answer(&self) -> Option<(Instant, SocketAddr)> {
        self.last_answer
    }

    /// When a core member last answered, and the smoothed round trip to it.
    pub(super) fn last_answer_of(&self, node: NodeId) -> Option<(Instant, Duration)> {
        self.links.get(&node)?.last_answer
    }

    /// The address at which this worker reports to a core member.
    pub(super) fn address_of(&self, node: NodeId) -> Option<SocketAddr> {
        self.links.get(&node).map(|link| link.addr)
    }

    /// Seeds and learned addresses.
    pub(super) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.seeds.iter().chain(&self.learned).copied()
    }

    /// The addresses for the next start: the `preferred` ones, and learned ones if there is room.
    pub(super) fn addresses_to_save(
        &self,
        preferred: impl Iterator<Item = SocketAddr>,
    ) -> Vec<SocketAddr> {
        preferred
            .chain(self.learned.iter().copied())
            .take(MAX_LEARNED_ADDRESSES)
            .collect()
    }

    pub(super) fn cookies(&self) -> Vec<(SocketAddr, Cookie)> {
        self.cookies.clone().into_iter().collect()
    }

    fn report_to(&mut self, now: Instant, node: NodeId) -> Option<DueReport> {
        let interval = self.interval();
        let link = self.links.get_mut(&node)?;
        let before = link.state;
        link.state = match before {
            LinkState::AckDue if link.is_introduced => LinkState::Acked,
            LinkState::Idle | LinkState::AckDue | LinkState::Acked => LinkState::Awaiting(1),
            LinkState::Awaiting(sent) if sent <= RETRY_DELAYS.len() => {
                LinkState::Awaiting(sent + 1)
            }
            LinkState::Awaiting(_) | LinkState::Unreachable => LinkState::Unreachable,
        };
        let interval = if link.state == LinkState::Unreachable {
            UNREACHABLE_INTERVAL
        } else {
            interval
        };
        let pause = match link.state {
            LinkState::Awaiting(sent) => RETRY_DELAYS
                .get(sent - 1)
                .copied()
                .unwrap_or(LAST_RETRY_TIMEOUT),
            _ => jitter(interval, &mut self.rng),
        };
        (link.due, link.deadline) = (now + pause, None);
        // The last repetition has just timed out.
        if link.state == LinkState::Unreachable && before != LinkState::Unreachable {
            return None;
        }
        let next_within = interval.mul_f64(1.0 + JITTER) + RETRY_DELAYS.iter().sum::<Duration>();
        let (to, items) = (link.addr, std::mem::take(&mut link.items));
        self.leads.remove(&to);
        // A repetition is short, because the path may drop long datagrams.
        let is_padded = link.is_doubted() && !matches!(before, LinkState::Awaiting(_));
        let report = DueReport {
            is_padded,
            node: Some(node),
            next_within_s: u8::try_from(next_within.as_secs() + 1).unwrap_or(u8::MAX),
            with_info: !link.is_introduced,
            acknowledges: link.state == LinkState::Acked,
            assumed_digest: link.digest.filter(|_| !is_padded),
            ..self.new_report(to)
        };
        self.await_answer(now, &report);
        Some(DueReport {
            items: items.into_iter().collect(),
            ..report
        })
    }

    /// The addresses to ask for the core now.
    fn due_search(&mut self, now: Instant, known: &BTreeSet<SocketAddr>) -> Vec<SocketAddr> {
        let Some(Search { pause, .. }) = self
            .search
            .filter(|search| self.is_searching() && now >= search.due)
        else {
            return Vec::new();
        };
        let mut longest = (Duration::from_secs(self.cluster_size.into()) / 200)
            .clamp(SEARCH_PAUSE.1, SEARCH_PAUSE.2);
        // A firewall may block gossip for good, and this node may be one of thousands.
        if self.cluster_size <= 1 && self.last_answer.is_none() {
            longest = ((now - self.started) / SEARCH_SLOWDOWN).clamp(longest, UNREACHABLE_INTERVAL);
        }
        let rng = &mut self.rng;
        self.search = Some(Search {
            due: now + jitter(pause, rng),
            pause: (pause * 2).min(longest),
        });
        // Seeds and one other address, so that neither dead seeds nor an outdated cache hide a node
        // that answers. There is a seed for each second of the pause, which a forged size prolongs.
        let width = usize::try_from(pause.as_secs()).unwrap_or(0).max(1);
        let mut asked = known.intersection(&self.seeds).copied().sample(rng, width);
        let others = SEARCH_WIDTH.saturating_sub(asked.len()).max(1);
        asked.extend(known.difference(&self.seeds).sample(rng, others));
        if asked.len() < SEARCH_WIDTH {
            return known.iter().copied().sample(rng, SEARCH_WIDTH);
        }
        asked
    }

    fn new_report(&mut self, to: SocketAddr) -> DueReport {
        self.sequence = self.sequence.saturating_add(1);
        DueReport {
            to,
            node: None,
            sequence: self.sequence,
            echo: self.rng.random(),
            cookie: self.cookies.get(&to).copied().unwrap_or(UNSET),
            next_within_s: 10,
            with_info: true,
            acknowledges: false,
            is_padded: false,
            assumed_digest: None,
            items: Vec::new(),
        }
    }

    fn await_answer(&mut self, now: Instant, report: &DueReport) {
        if self.pending.len() >= MAX_PENDING {
            let oldest = self.pending.values().map(|(sent, ..)| *sent).min();
            self.pending.retain(|_, (sent, ..)| Some(*sent) != oldest);
        }
        self.pending
            .insert(report.echo, (now, report.clone(), false));
    }
}

fn report_interval(nodes: u32, core_members: usize) -> Duration {
    let by_nodes = Duration::from_secs(nodes.into()) / 125;
    let by_core = Duration::from_secs(4 * core_members as u64) / 3;
    by_nodes
        .max(by_core)
        .clamp(REPORT_INTERVAL.0, REPORT_INTERVAL.1)
}

fn jitter(interval: Duration, rng: &mut StdRng) -> Duration {
    interval.mul_f64(rng.random_range(1.0 - JITTER..=1.0 + JITTER))
}

/// A random delay, such that in a cluster of this size the given number of nodes act in a second.
fn spread(cluster_size: u32, nodes_per_second: u32, rng: &mut StdRng) -> Duration {
    (Duration::from_secs(cluster_size.min(MAX_SPREAD_NODES).into()) / nodes_per_second)
        .mul_f64(rng.random())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(host: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], 7447))
    }

    fn node(host: u8) -> NodeId {
        NodeId::of(&format!("cp-{host}"))
    }

    fn core(hosts: std::ops::RangeInclusive<u8>) -> BTreeMap<NodeId, Vec<SocketAddr>> {
        hosts.map(|host| (node(host), vec![addr(host)])).collect()
    }

    /// The answer of this core member, or of a worker.
    fn answer(by: Option<NodeId>, echo: Echo, cookie: Cookie, digest: u64) -> Update {
        Update {
            echo,
            cookie,
            digest,
            ..Update::new(by.unwrap_or(node(1)), by.is_some(), addr(50))
        }
    }

    /// Runs until `over`, and answers the Reports that `answers` selects. Returns the time and the
    /// address of each Report.
    fn run(
        reporter: &mut Reporter,
        from: Instant,
        over: Instant,
        answers: impl Fn(SocketAddr) -> bool,
    ) -> Vec<(f64, SocketAddr)> {
        let mut asked = Vec::new();
        while let Some(now) = reporter.next().filter(|next| *next < over) {
            for report in reporter.due(now, &BTreeSet::from([addr(200), addr(201), addr(202)])) {
                asked.push(((now - from).as_secs_f64(), report.to));
                if answers(report.to) {
                    let by = report.node.unwrap_or(node(99));
                    reporter.answered(
                        now + Duration::from_millis(1),
                        &answer(Some(by), report.echo, [1; 8], 1),
                    );
                }
            }
        }
        asked
    }

    #[test]
    fn the_interval_grows_with_the_cluster_and_the_core() {
        let seconds = |nodes, core| report_interval(nodes, core).as_secs_f64();
        assert!((seconds(5, 3) - 4.0).abs() < 1e-9);
        assert!((seconds(1_000, 3) - 8.0).abs() < 1e-9);
        assert!((seconds(100_000, 3) - 30.0).abs() < 1e-9);
        assert!((seconds(5, 5) - 20.0 / 3.0).abs() < 1e-9);
    }

    #[test]
    fn every_core_member_gets_a_report_about_every_4_s() {
        let now = Instant::now();
        let mut reporter = Reporter::new(now, lab::seed::test_rng());
        reporter.set_core(now, &core(1..=3));
        let asked = run(&mut reporter, now, now + Duration::from_secs(400), |_| true);
        assert!((280..=330).contains(&asked.len()), "{}", asked.len());
    }

    #[test]
    fn an_unanswered_report_is_sent_4_times_in_2_s_then_every_30_s() {
        let now = Instant::now();
        let mut reporter = Reporter::new(now, lab::seed::test_rng());
        reporter.set_core(now, &core(1..=2));
        let silent = |to: SocketAddr| to == addr(1);
        let asked = run(&mut reporter, now, now + Duration::from_secs(100), |to| {
            !silent(to)
        });
        let times: Vec<f64> = asked
            .into_iter()
            .filter(|(_, to)| silent(*to))
            .map(|(at, _)| at)
            .collect();
        assert_eq!(times.iter().filter(|at| **at < 2.2).count(), 4, "{times:?}");
        assert!((6..=9).contains(&times.len()), "{times:?}");
        assert_eq!(reporter.unreachable(), [node(1)]);
        assert_eq!(
            (reporter.answers(node(1)), reporter.answers(node(2))),
            (false, true)
        );
        assert!(!reporter.is_searching(), "one answers");
    }

    #[test]
    fn without_an_answer_two_addresses_are_asked_ever_less_often() {
        let now = Instant::now();
        let mut reporter = Reporter::new(now, lab::seed::test_rng());
        reporter.cluster_size = 1_000;
        let asked = run(&mut reporter, now, now + Duration::from_secs(60), |_| false);
        assert!(asked.iter().filter(|(at, _)| *at < 0.1).count() == 2);
        assert!((20..=40).contains(&asked.len()), "{}", asked.len());
    }

    #[test]
    fn changes_are_reported_at_most_once_a_second() {
        let now = Instant::now();
        let mut reporter = Reporter::new(now, lab::seed::test_rng());
        reporter.set_core(now, &core(1..=1));
        run(&mut reporter, now, now + Duration::from_millis(1), |_| true);
        let mut asked = Vec::new();
        for tenth in 1..=30 {
            let at = now + Duration::from_millis(100 * tenth);
            reporter.report_change(at);
            asked.extend(run(
                &mut reporter,
                now,
                at + Duration::from_millis(99),
                |_| true,
            ));
        }
        assert!((3..=5).contains(&asked.len()), "{asked:?}");
    }

    #[test]
    fn a_member_that_others_report_gone_is_asked_and_back_if_it_answers() {
        let now = Instant::now();
        let mut reporter = Reporter::new(now, lab::seed::test_rng());
        reporter.set_core(now, &core(1..=2));
        run(&mut reporter, now, now + Duration::from_secs(1), |_| true);
        let later = now + Duration::from_secs(1);
        reporter.set_listed(later, node(1), false);
        assert!(!reporter.answers(node(1)));
        let asked = run(
            &mut reporter,
            now,
            later + Duration::from_millis(50),
            |_| true,
        );
        assert_eq!(asked.len(), 1);
        assert!(reporter.answers(node(1)));
    }

    #[test]
    fn reports_introduce_the_agent_until_one_with_a_cookie_is_answered() {
        let now = Instant::now();
        let ms = Duration::from_millis;
        let mut reporter = Reporter::new(now, lab::seed::test_rng());
        reporter.set_core(now, &core(1..=1));
        let known = BTreeSet::new();
        // Two without a cookie are under way.
        let asked = [
            reporter.due(now, &known).remove(0),
            reporter.due(now + ms(300), &known).remove(0),
        ];
        for report in asked {
            assert!(report.with_info && report.cookie == UNSET);
            reporter.answered(
                now + ms(301),
                &answer(Some(node(1)), report.echo, [1; 8], 0),
            );
        }
        let next = reporter.due(now + ms(310), &known).remove(0);
        assert!(
            next.with_info && next.cookie == [1; 8],
            "soon, with the cookie"
        );
        reporter.answered(now + ms(311), &answer(Some(node(1)), next.echo, [1; 8], 0));
        assert!(!reporter.due(now + ms(8_000), &known).remove(0).with_info);
    }

    #[test]
    fn a_late_answer_postpones_neither_a_change_nor_new_keys() {
        for (change, with_info) in [
            (Reporter::report_change as fn(&mut _, _), false),
            (Reporter::reintroduce, true),
        ] {
            let now = Instant::now();
            let mut reporter = Reporter::new(now, lab::seed::test_rng());
            reporter.set_core(now, &core(1..=1));
            run(&mut reporter, now, now + Duration::from_secs(1), |_| true);
            let now = reporter.next().unwrap();
            let earlier = reporter.due(now, &BTreeSet::new()).remove(0);
            change(&mut reporter, now);
            reporter.answered(now, &answer(Some(node(1)), earlier.echo, [1; 8], 1));
            assert_eq!(
                reporter
                    .due(now, &BTreeSet::new())
                    .pop()
                    .map(|report| report.with_info),
                Some(with_info)
            );
        }
    }

    #[test]
    fn an_answer_counts_once_and_only_from_the_receiver() {
        let now = Instant::now();
        let mut reporter = Reporter::new(now, lab::seed::test_rng());
        reporter.set_core(now, &core(1..=1));
        let report = reporter.due(now, &BTreeSet::new()).remove(0);
        assert_eq!(
            reporter.answered(now, &answer(Some(node(1)), [9; 8], UNSET, 0)),
            None,
            "no Report has this number"
        );
        assert_eq!(
            reporter.answered(now, &answer(Some(node(2)), report.echo, UNSET, 0)),
            None,
            "another was asked"
        );
        assert_eq!(
            reporter.answered(now, &answer(None, report.echo, UNSET, 0)),
            None,
            "it has become a worker"
        );
        assert!(
            reporter
                .answered(now, &answer(Some(node(1)), report.echo, UNSET, 0))
                .is_some()
        );
        assert_eq!(
            reporter.answered(now, &answer(Some(node(1)), report.echo, UNSET, 0)),
            None,
            "twice"
        );
    }
}
