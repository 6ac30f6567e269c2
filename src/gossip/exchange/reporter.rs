//! Decides when this node sends a Report, and to which address.
//!
//! | event | Reports |
//! |---|---|
//! | none | one to each core member every T = N / 125 s for N nodes, at least 4/3 s for each core member, 4 to 30 s; ± 20% |
//! | this node is behind a NAT that may forget it | T is at most 20 s |
//! | this node's observations or address change | one within N / 2,000 s, at most one a second |
//! | no answer | repeated after 300, 600 and 1,200 ms; then the core member counts as unreachable and is asked every 30 s |
//! | a push with news | one at once that acknowledges it, without an answer in most cases |
//! | an answer that calls for another Report | one at once if it had news, else at most three a second |
//! | an answer with a new cookie | one within N / 10,000 s: the core member has recorded nothing of this node yet |
//! | no core member answers | two to other known addresses, with a pause that grows from 0.2 s to N / 200 s, which is at least 1 and at most 5 s |

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt as _;
use rand::seq::IteratorRandom as _;
use tokio::time::Instant;

use crate::engine::endpoint::NodeId;
use crate::gossip::wire::{Cookie, Echo, UNSET};

/// Minimum and maximum T.
const REPORT_INTERVAL: (Duration, Duration) = (Duration::from_secs(4), Duration::from_secs(30));
/// Intervals vary by this share, up and down.
const JITTER: f64 = 0.2;
/// Maximum interval behind a NAT, jitter included. Some NATs forget an address after 30 s of silence.
const NAT_INTERVAL: Duration = Duration::from_secs(20);
/// Pauses before an unanswered Report is repeated.
const RETRY_DELAYS: [Duration; 3] = [Duration::from_millis(300), Duration::from_millis(600), Duration::from_millis(1_200)];
/// How long the last repetition waits for its answer.
const LAST_RETRY_TIMEOUT: Duration = Duration::from_millis(900);
/// How often an unreachable core member is asked.
const UNREACHABLE_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum time between two Reports because of changes.
const MIN_CHANGE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of Reports in a time because of answers without news, so that two nodes that cannot agree do not ask without
/// end.
const MAX_FOLLOW_UPS: (u32, Duration) = (3, Duration::from_secs(1));
/// An answer that takes longer is ignored.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Addresses that are asked at a time while no core member answers.
const SEARCH_WIDTH: usize = 2;
/// The first pause of a search, and the maximum pause in a small and in a large cluster.
const SEARCH_PAUSE: (Duration, Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(1), Duration::from_secs(5));
/// Maximum number of unanswered Reports, and of cookies.
const MAX_PENDING: usize = 256;

/// A Report that is due.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct DueReport {
    pub(super) to: SocketAddr,
    /// The core member there; [`None`] in a search.
    pub(super) node: Option<NodeId>,
    pub(super) echo: Echo,
    pub(super) cookie: Cookie,
    pub(super) next_within_s: u8,
    /// It tells about this node's agent, because the receiver may not know it.
    pub(super) with_info: bool,
    pub(super) acknowledges: bool,
    /// The digest of the receiver's items, as far as this node knows.
    pub(super) peer_digest: Option<u64>,
    /// Signed items that the receiver lacks.
    pub(super) items: Vec<Vec<u8>>,
}

impl DueReport {
    /// A Report to a node that may know the core.
    fn new(to: SocketAddr) -> DueReport {
        DueReport {
            to,
            node: None,
            echo: rand::random(),
            cookie: UNSET,
            next_within_s: 10,
            with_info: true,
            acknowledges: false,
            peer_digest: None,
            items: Vec::new(),
        }
    }
}

/// A core member as this node reaches it.
#[derive(Debug)]
struct Peer {
    addr: SocketAddr,
    due: Instant,
    /// When a change has to be reported. An answer to an earlier Report does not postpone that.
    deadline: Option<Instant>,
    /// Reports since the last answer.
    tries: usize,
    is_unreachable: bool,
    /// Since when another core member reports it as gone. An answer to a later Report refutes that.
    reported_gone: Option<Instant>,
    answered: Option<Instant>,
    /// It knows this generation of this node.
    is_introduced: bool,
    /// The next Report acknowledges a push.
    acknowledges: bool,
    /// The last Report acknowledged a push. It may be lost: its answer is not awaited.
    has_acknowledged: bool,
    digest: Option<u64>,
    items: Vec<Vec<u8>>,
    rtt: Option<Duration>,
    /// The beginning of the current time of [`MAX_FOLLOW_UPS`], and the follow-ups in it.
    follow_ups: (Instant, u32),
}

impl Peer {
    fn new(addr: SocketAddr, due: Instant) -> Peer {
        Peer {
            addr,
            due,
            deadline: None,
            tries: 0,
            is_unreachable: false,
            reported_gone: None,
            answered: None,
            is_introduced: false,
            acknowledges: false,
            has_acknowledged: false,
            digest: None,
            items: Vec::new(),
            rtt: None,
            follow_ups: (due, 0),
        }
    }

    fn report_by(&mut self, latest: Instant) {
        self.due = self.due.min(latest);
        self.deadline = Some(self.due);
    }

    fn answers(&self) -> bool {
        self.answered.is_some() && !self.is_unreachable
    }

    /// When a follow-up to an answer without news may be sent.
    fn next_follow_up(&mut self, now: Instant) -> Instant {
        let (limit, time) = MAX_FOLLOW_UPS;
        if now >= self.follow_ups.0 + time {
            self.follow_ups = (now, 0);
        }
        self.follow_ups.1 += 1;
        if self.follow_ups.1 <= limit { now } else { self.follow_ups.0 + time }
    }

    fn add_items(&mut self, items: impl IntoIterator<Item = Vec<u8>>) {
        for item in items {
            if !self.items.contains(&item) {
                self.items.push(item);
            }
        }
    }
}

/// See the module.
pub(super) struct ReportSchedule {
    peers: BTreeMap<NodeId, Peer>,
    /// Reports that are not answered yet, and when they were sent.
    pub(super) pending: BTreeMap<Echo, (Instant, DueReport)>,
    pub(super) cookies: BTreeMap<SocketAddr, Cookie>,
    pub(super) cluster_size: u32,
    pub(super) behind_nat: bool,
    /// The next Reports are the last ones.
    leaving: bool,
    /// When the last change was reported, or will be.
    change_due: Option<Instant>,
    /// Whether to search while no core member answers, when next, and the pause after that.
    searches: bool,
    search_due: Instant,
    search_pause: Duration,
    /// The time and the sender of the last answer, from a core member or not.
    pub(super) last_answer: Option<(Instant, SocketAddr)>,
}

/// The interval of Reports, for these numbers of nodes and core members.
fn report_interval(nodes: u32, core_members: usize) -> Duration {
    let by_nodes = Duration::from_secs(nodes.into()) / 125;
    let by_core = Duration::from_secs(4 * core_members as u64) / 3;
    by_nodes.max(by_core).clamp(REPORT_INTERVAL.0, REPORT_INTERVAL.1)
}

fn vary(interval: Duration) -> Duration {
    interval.mul_f64(rand::rng().random_range(1.0 - JITTER..=1.0 + JITTER))
}

/// A random delay, such that in a cluster of this size the given number of nodes act in a second.
fn spread(cluster_size: u32, nodes_per_second: u32) -> Duration {
    let longest = Duration::from_secs(cluster_size.into()) / nodes_per_second;
    if longest.is_zero() { longest } else { longest.mul_f64(rand::rng().random_range(0.0..1.0)) }
}

impl ReportSchedule {
    /// Begins with a search.
    pub(super) fn new(now: Instant) -> ReportSchedule {
        ReportSchedule {
            peers: BTreeMap::new(),
            pending: BTreeMap::new(),
            cookies: BTreeMap::new(),
            cluster_size: 0,
            behind_nat: false,
            leaving: false,
            change_due: None,
            searches: true,
            search_due: now,
            search_pause: SEARCH_PAUSE.0,
            last_answer: None,
        }
    }

    /// Takes in what an earlier process stored. If the whole cluster starts, the nodes spread their first requests.
    pub(super) fn restore(&mut self, now: Instant, cookies: &[(SocketAddr, Cookie)], cluster_size: u32) {
        self.cluster_size = cluster_size;
        self.cookies.extend(cookies.iter().copied().take(MAX_PENDING));
        self.search_due = now + spread(cluster_size, 2_000);
    }

    /// This node ends: the core members get one last Report.
    pub(super) fn leave(&mut self, now: Instant) {
        self.leaving = true;
        self.report_by(now);
    }

    /// Sets the core members and their signed gossip addresses.
    pub(super) fn set_core(&mut self, now: Instant, core: &BTreeMap<NodeId, SocketAddr>) {
        self.peers.retain(|node, _| core.contains_key(node));
        for (node, addr) in core {
            let peer = self.peers.entry(*node).or_insert_with(|| Peer::new(*addr, now));
            if peer.addr != *addr {
                (peer.addr, peer.tries, peer.is_unreachable, peer.due) = (*addr, 0, false, now);
            }
        }
    }

    /// The interval between two Reports to one core member.
    pub(super) fn interval(&self) -> Duration {
        let longest = if self.behind_nat { NAT_INTERVAL.div_f64(1.0 + JITTER) } else { REPORT_INTERVAL.1 };
        report_interval(self.cluster_size, self.peers.len()).min(longest)
    }

    pub(super) fn set_behind_nat(&mut self, now: Instant, behind_nat: bool) {
        if std::mem::replace(&mut self.behind_nat, behind_nat) != behind_nat {
            self.report_by(now + self.interval());
        }
    }

    /// All core members that answer get a Report by this time.
    fn report_by(&mut self, latest: Instant) {
        for peer in self.peers.values_mut().filter(|peer| !peer.is_unreachable) {
            peer.report_by(latest);
        }
    }

    /// This node has another generation or other keys, which no core member knows.
    pub(super) fn restart(&mut self, now: Instant) {
        // Answers to earlier Reports do not show that a core member knows.
        self.pending.clear();
        for peer in self.peers.values_mut() {
            peer.is_introduced = false;
            peer.due = now + spread(self.cluster_size, 2_000);
        }
    }

    /// This node's observations or address have changed.
    pub(super) fn report_change(&mut self, now: Instant) {
        let due = match self.change_due {
            // That Report will include this change.
            Some(due) if now < due => due,
            last => {
                let earliest = last.map_or(now, |last| now.max(last + MIN_CHANGE_INTERVAL));
                earliest + spread(self.cluster_size, 2_000)
            }
        };
        self.change_due = Some(due);
        self.report_by(due);
    }

    /// The views of other core members begin or cease to list this one as live: it gets a Report soon, if that may be news.
    pub(super) fn set_listed(&mut self, now: Instant, node: NodeId, is_listed: bool) {
        let soon = now + spread(self.cluster_size, 10_000);
        let Some(peer) = self.peers.get_mut(&node) else { return };
        if !is_listed {
            peer.reported_gone.get_or_insert(now);
        } else if peer.is_unreachable || peer.reported_gone.is_some() {
            peer.tries = 0;
        } else {
            return;
        }
        peer.report_by(soon);
    }

    /// An answer calls for another Report, which brings these items.
    pub(super) fn follow_up(&mut self, now: Instant, node: NodeId, items: Vec<Vec<u8>>, had_news: bool) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        peer.add_items(items);
        (peer.tries, peer.is_unreachable) = (0, false);
        peer.due = if had_news { now } else { peer.due.min(peer.next_follow_up(now)) };
    }

    /// A core member has pushed something. If it was new, or if the acknowledgement of an earlier push may be lost, the core
    /// member gets a Report now. The Report only acknowledges the push if the core member has answered lately; else an answer is
    /// awaited.
    pub(super) fn pushed(&mut self, now: Instant, node: NodeId, digest: u64, items: Vec<Vec<u8>>, had_news: bool) {
        let Some(peer) = self.peers.get_mut(&node).filter(|peer| had_news || peer.has_acknowledged) else { return };
        let is_known_there = peer.answers() && peer.is_introduced && peer.reported_gone.is_none();
        peer.acknowledges = is_known_there && peer.tries == 0 && !peer.has_acknowledged;
        peer.add_items(items);
        (peer.tries, peer.is_unreachable, peer.due, peer.digest) = (0, false, now, Some(digest));
    }

    /// Brings an item to the nearest core member that answers, or to all if none does.
    pub(super) fn deliver(&mut self, now: Instant, item: &[u8]) {
        let nearest = self.nearest();
        for (_, peer) in self.peers.iter_mut().filter(|(node, _)| nearest.is_none_or(|nearest| nearest == **node)) {
            peer.add_items([item.to_vec()]);
            (peer.due, peer.tries) = (now, 0);
        }
    }

    /// The Reports to send now. `known` are addresses of nodes that may know the core.
    pub(super) fn due(&mut self, now: Instant, known: &BTreeSet<SocketAddr>) -> Vec<DueReport> {
        self.pending.retain(|_, (sent, _)| now < *sent + ANSWER_TIMEOUT);
        let nodes: Vec<NodeId> = self.peers.iter().filter(|(_, peer)| now >= peer.due).map(|(node, _)| *node).collect();
        let mut reports: Vec<DueReport> = nodes.into_iter().filter_map(|node| self.report_to(now, node)).collect();
        reports.extend(self.search(now, known));
        reports
    }

    /// The core member with the shortest round trip among those that answer. Those that are reported as gone come last.
    fn nearest(&self) -> Option<NodeId> {
        let answering = self.peers.iter().filter(|(_, peer)| peer.answers());
        answering.min_by_key(|(_, peer)| (peer.reported_gone.is_some(), peer.rtt)).map(|(node, _)| *node)
    }

    fn report_to(&mut self, now: Instant, node: NodeId) -> Option<DueReport> {
        let interval = self.interval();
        let peer = self.peers.get_mut(&node)?;
        peer.deadline = None;
        if peer.tries > RETRY_DELAYS.len() && !peer.is_unreachable {
            peer.is_unreachable = true;
            peer.due = now + vary(UNREACHABLE_INTERVAL);
            return None;
        }
        let acknowledges = std::mem::take(&mut peer.acknowledges) && peer.is_introduced;
        peer.due = now
            + match RETRY_DELAYS.get(peer.tries) {
                _ if acknowledges => vary(interval),
                _ if peer.is_unreachable => vary(UNREACHABLE_INTERVAL),
                Some(delay) => *delay,
                None => LAST_RETRY_TIMEOUT,
            };
        peer.tries += usize::from(!acknowledges);
        peer.has_acknowledged = acknowledges;
        let next = if peer.is_unreachable { UNREACHABLE_INTERVAL } else { interval };
        let next = next.mul_f64(1.0 + JITTER) + RETRY_DELAYS.iter().sum::<Duration>();
        let next_within_s = u8::try_from(next.as_secs() + 1).unwrap_or(u8::MAX);
        let report = DueReport {
            node: Some(node),
            next_within_s: if self.leaving { 0 } else { next_within_s },
            with_info: !peer.is_introduced,
            acknowledges,
            peer_digest: peer.digest,
            items: std::mem::take(&mut peer.items),
            ..DueReport::new(peer.addr)
        };
        Some(self.send(now, report))
    }

    fn search(&mut self, now: Instant, known: &BTreeSet<SocketAddr>) -> Vec<DueReport> {
        if !self.is_searching() || now < self.search_due {
            return Vec::new();
        }
        self.search_due = now + vary(self.search_pause);
        let longest = Duration::from_secs(self.cluster_size.into()) / 200;
        self.search_pause = (self.search_pause * 2).min(longest.clamp(SEARCH_PAUSE.1, SEARCH_PAUSE.2));
        let addrs = known.iter().copied().sample(&mut rand::rng(), SEARCH_WIDTH);
        addrs.into_iter().map(|to| self.send(now, DueReport::new(to))).collect()
    }

    /// Adds the cookie and awaits the answer.
    fn send(&mut self, now: Instant, mut report: DueReport) -> DueReport {
        report.cookie = self.cookies.get(&report.to).copied().unwrap_or(UNSET);
        if self.pending.len() < MAX_PENDING {
            // The answer does not depend on what the Report brings.
            let items = std::mem::take(&mut report.items);
            self.pending.insert(report.echo, (now, report.clone()));
            report.items = items;
        }
        report
    }

    /// Takes an answer, and returns the Report that it answers. [`None`] if there is none, or it was answered already.
    /// `by` is the sender if that is a core member.
    pub(super) fn answered(
        &mut self,
        now: Instant,
        by: Option<NodeId>,
        echo: Echo,
        cookie: Cookie,
        digest: u64,
    ) -> Option<DueReport> {
        // An attacker may have sent a recorded Report to another node, too.
        self.pending.get(&echo).filter(|(_, report)| report.node.is_none_or(|node| Some(node) == by))?;
        let (sent, report) = self.pending.remove(&echo)?;
        let rtt = now.saturating_duration_since(sent);
        if rtt >= ANSWER_TIMEOUT {
            return None;
        }
        self.last_answer = Some((now, report.to));
        if self.cookies.len() >= MAX_PENDING {
            self.cookies.retain(|addr, _| self.peers.values().any(|peer| peer.addr == *addr));
        }
        self.cookies.insert(report.to, cookie);
        let interval = self.interval();
        // A search may have reached a core member that counts as unreachable.
        let found = by.filter(|by| self.peers.get(by).is_some_and(|peer| peer.addr == report.to));
        if let Some(peer) = report.node.or(found).and_then(|node| self.peers.get_mut(&node)) {
            if peer.reported_gone.is_some_and(|reported| sent >= reported) {
                peer.reported_gone = None;
            }
            // Smoothed as TCP does (RFC 6298).
            peer.rtt = Some(peer.rtt.map_or(rtt, |smoothed| (smoothed * 7 + rtt) / 8));
            (peer.tries, peer.is_unreachable) = (0, false);
            (peer.acknowledges, peer.has_acknowledged) = (false, false);
            (peer.answered, peer.digest) = (Some(now), Some(digest));
            peer.due = peer.deadline.unwrap_or_else(|| now + vary(interval));
            // A Report with another cookie has changed nothing there.
            peer.is_introduced = report.cookie == cookie;
            if !peer.is_introduced {
                let soon = spread(self.cluster_size, 10_000);
                peer.due = peer.due.min(peer.next_follow_up(now) + soon);
            }
            self.search_pause = SEARCH_PAUSE.0;
        }
        Some(report)
    }

    /// Whether this node searches for the core, because no core member answers.
    pub(super) fn is_searching(&self) -> bool {
        self.searches && !self.peers.values().any(Peer::answers)
    }

    /// Sets whether to search at all. A core member searches only while it is alone.
    pub(super) fn search_if(&mut self, now: Instant, alone: bool) {
        if alone && !self.searches {
            (self.search_due, self.search_pause) = (now, SEARCH_PAUSE.0);
        }
        self.searches = alone;
    }

    /// When to call [`ReportSchedule::due`].
    pub(super) fn next(&self) -> Option<Instant> {
        let search = self.is_searching().then_some(self.search_due);
        self.peers.values().map(|peer| peer.due).chain(search).min()
    }

    /// Whether a core member answers this node, and no other one has reported it as gone since.
    pub(super) fn answers(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.answers() && peer.reported_gone.is_none())
    }

    /// Whether another core member reports this one as gone, and no answer has refuted that.
    pub(super) fn is_reported_gone(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.reported_gone.is_some())
    }

    /// Core members that do not answer.
    pub(super) fn unreachable(&self) -> Vec<NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.is_unreachable).map(|(node, _)| *node).collect()
    }

    /// The smoothed round trip to a core member, and when it last answered.
    pub(super) fn contact(&self, node: NodeId) -> (Option<Duration>, Option<Instant>) {
        self.peers.get(&node).map_or((None, None), |peer| (peer.rtt, peer.answered))
    }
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

    fn core(hosts: std::ops::RangeInclusive<u8>) -> BTreeMap<NodeId, SocketAddr> {
        hosts.map(|host| (node(host), addr(host))).collect()
    }

    /// Runs until `over`; answers what `answers` says. Gives the times of all questions to each.
    fn run(
        schedule: &mut ReportSchedule,
        from: Instant,
        over: Instant,
        answers: impl Fn(SocketAddr) -> bool,
    ) -> Vec<(f64, SocketAddr)> {
        let mut asked = Vec::new();
        while let Some(now) = schedule.next().filter(|next| *next < over) {
            for report in schedule.due(now, &BTreeSet::from([addr(200), addr(201), addr(202)])) {
                asked.push(((now - from).as_secs_f64(), report.to));
                if answers(report.to) {
                    let by = report.node.unwrap_or(node(99));
                    schedule.answered(now + Duration::from_millis(1), Some(by), report.echo, [1; 8], 1);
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
        let mut schedule = ReportSchedule::new(now);
        schedule.set_core(now, &core(1..=3));
        let asked = run(&mut schedule, now, now + Duration::from_secs(400), |_| true);
        assert!((280..=330).contains(&asked.len()), "{}", asked.len());
    }

    #[test]
    fn an_unanswered_report_is_sent_4_times_in_2_s_then_every_30_s() {
        let now = Instant::now();
        let mut schedule = ReportSchedule::new(now);
        schedule.set_core(now, &core(1..=2));
        let silent = |to: SocketAddr| to == addr(1);
        let asked = run(&mut schedule, now, now + Duration::from_secs(100), |to| !silent(to));
        let times: Vec<f64> = asked.into_iter().filter(|(_, to)| silent(*to)).map(|(at, _)| at).collect();
        assert_eq!(times.iter().filter(|at| **at < 2.2).count(), 4, "{times:?}");
        assert!((6..=9).contains(&times.len()), "{times:?}");
        assert_eq!(schedule.unreachable(), [node(1)]);
        assert_eq!((schedule.answers(node(1)), schedule.answers(node(2))), (false, true));
        assert!(!schedule.is_searching(), "one answers");
    }

    #[test]
    fn without_an_answer_two_addresses_are_asked_ever_less_often() {
        let now = Instant::now();
        let mut schedule = ReportSchedule::new(now);
        schedule.cluster_size = 1_000;
        let asked = run(&mut schedule, now, now + Duration::from_secs(60), |_| false);
        assert!(asked.iter().filter(|(at, _)| *at < 0.1).count() == 2);
        assert!((20..=40).contains(&asked.len()), "{}", asked.len());
    }

    #[test]
    fn changes_are_reported_at_most_once_a_second() {
        let now = Instant::now();
        let mut schedule = ReportSchedule::new(now);
        schedule.set_core(now, &core(1..=1));
        run(&mut schedule, now, now + Duration::from_millis(1), |_| true);
        let mut asked = Vec::new();
        for tenth in 1..=30 {
            let at = now + Duration::from_millis(100 * tenth);
            schedule.report_change(at);
            asked.extend(run(&mut schedule, now, at + Duration::from_millis(99), |_| true));
        }
        assert!((3..=5).contains(&asked.len()), "{asked:?}");
    }

    #[test]
    fn a_member_that_others_report_gone_is_asked_and_back_if_it_answers() {
        let now = Instant::now();
        let mut schedule = ReportSchedule::new(now);
        schedule.set_core(now, &core(1..=2));
        run(&mut schedule, now, now + Duration::from_secs(1), |_| true);
        let later = now + Duration::from_secs(1);
        schedule.set_listed(later, node(1), false);
        assert!(!schedule.answers(node(1)));
        let asked = run(&mut schedule, now, later + Duration::from_millis(50), |_| true);
        assert_eq!(asked.len(), 1);
        assert!(schedule.answers(node(1)));
    }

    #[test]
    fn reports_introduce_the_agent_until_one_with_a_cookie_is_answered() {
        let now = Instant::now();
        let ms = Duration::from_millis;
        let mut schedule = ReportSchedule::new(now);
        schedule.set_core(now, &core(1..=1));
        let known = BTreeSet::new();
        // Two without a cookie are under way.
        let asked = [schedule.due(now, &known).remove(0), schedule.due(now + ms(300), &known).remove(0)];
        for report in asked {
            assert!(report.with_info && report.cookie == UNSET);
            schedule.answered(now + ms(301), Some(node(1)), report.echo, [1; 8], 0);
        }
        let next = schedule.due(now + ms(310), &known).remove(0);
        assert!(next.with_info && next.cookie == [1; 8], "soon, with the cookie");
        schedule.answered(now + ms(311), Some(node(1)), next.echo, [1; 8], 0);
        assert!(!schedule.due(now + ms(8_000), &known).remove(0).with_info);
    }

    #[test]
    fn a_late_answer_postpones_neither_a_change_nor_new_keys() {
        for (change, with_info) in [(ReportSchedule::report_change as fn(&mut _, _), false), (ReportSchedule::restart, true)] {
            let now = Instant::now();
            let mut schedule = ReportSchedule::new(now);
            schedule.set_core(now, &core(1..=1));
            run(&mut schedule, now, now + Duration::from_secs(1), |_| true);
            let now = schedule.next().unwrap();
            let earlier = schedule.due(now, &BTreeSet::new()).remove(0);
            change(&mut schedule, now);
            schedule.answered(now, Some(node(1)), earlier.echo, [1; 8], 1);
            assert_eq!(schedule.due(now, &BTreeSet::new()).pop().map(|report| report.with_info), Some(with_info));
        }
    }

    #[test]
    fn an_answer_counts_once_and_only_from_the_receiver() {
        let now = Instant::now();
        let mut schedule = ReportSchedule::new(now);
        schedule.set_core(now, &core(1..=1));
        let report = schedule.due(now, &BTreeSet::new()).remove(0);
        assert_eq!(schedule.answered(now, Some(node(1)), [9; 8], UNSET, 0), None, "no Report has this number");
        assert_eq!(schedule.answered(now, Some(node(2)), report.echo, UNSET, 0), None, "another was asked");
        assert_eq!(schedule.answered(now, None, report.echo, UNSET, 0), None, "it has become a worker");
        assert!(schedule.answered(now, Some(node(1)), report.echo, UNSET, 0).is_some());
        assert_eq!(schedule.answered(now, Some(node(1)), report.echo, UNSET, 0), None, "twice");
    }
}
