//! The addresses (*contacts*) to which this node periodically sends its state in a *report*, and
//! the signed answers of the control-plane nodes among them.
//!
//! A contact is a seed, an address from an earlier run, or an address that another node has named.
//! Known control-plane nodes get a report every 5 to 20 seconds, in one *round*. The other contacts
//! are tried rarely, unless no control-plane node answers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use super::message::{MAX_MEMBERS, Nonce, Referral, Update};
use super::peers::Sighting;
use crate::engine::policy::SILENT_MEMBER_TIME;

const MIN_INTERVAL: Duration = Duration::from_secs(5);
/// The longest time between this node's reports to a control-plane node. Reports keep NAT mappings
/// alive. Some mappings expire after 30 s without traffic, and control-plane nodes could then no
/// longer push updates to this node.
pub(super) const MAX_INTERVAL: Duration = Duration::from_secs(20);
/// How many reports a control-plane node should receive per second. To stay near this rate, nodes
/// in larger clusters send them less often.
const REPORTS_PER_SECOND: u32 = 250;
/// How many times an unanswered report is sent. The attempts are one second apart.
const ATTEMPTS: u8 = 5;
/// The maximum number of peer addresses to track. Seeds are added even beyond it.
const MAX_CONTACTS: usize = 64;

/// How often a worker sends its state to each control-plane node: every 5 s in a small cluster, and
/// up to every 20 s in a large one.
pub(super) fn interval_for(cluster_size: u32) -> Duration {
    Duration::from_secs((cluster_size / REPORTS_PER_SECOND).into())
        .clamp(MIN_INTERVAL, MAX_INTERVAL)
}

pub(super) struct Contacts {
    all: BTreeMap<SocketAddr, Contact>,
    /// [`None`] if no seed is configured.
    pub(super) seeds: Option<BTreeSet<SocketAddr>>,
    /// The gossip address that this node advertises, if it is a control-plane node.
    pub(super) own_address: Option<SocketAddr>,
    pub(super) interval: Duration,
    /// The number of live control-plane nodes at the last tick.
    live_count: usize,
    last_round: Instant,
    next_round: Instant,
}

struct Contact {
    identity: Identity,
    /// The report that the contact has not answered yet.
    question: Option<Question>,
    last_asked: Instant,
    /// When the address was added, or last answered as a control-plane node.
    last_useful: Instant,
}

/// What kind of node is at an address, according to its last answer.
pub(super) enum Identity {
    Unknown,
    Worker,
    /// This node itself, or another address of a node that is known already.
    Alias,
    ControlPlane(Box<Member>),
}

/// What this node knows about a control-plane node, from the last signed message of that node.
pub(super) struct Member {
    pub(super) sighting: Sighting,
    serial: u64,
    pub(super) cluster_size: u32,
    /// The revision of this node's [actions](super::actions) that the process has answered.
    revision: u64,
}

struct Question {
    nonce: Nonce,
    attempts_left: u8,
    /// Whether the report should be sent now. While it has no answer, this is set again every
    /// second, so that the report is retransmitted.
    is_due: bool,
    /// The revision of the actions in the first attempt; [`None`] before that attempt.
    revision: Option<u64>,
}

impl Contact {
    fn member(&self) -> Option<&Member> {
        match &self.identity {
            Identity::ControlPlane(member) => Some(member),
            _ => None,
        }
    }

    fn is_live(&self, now: Instant) -> bool {
        self.member()
            .is_some_and(|member| member.sighting.is_live(now))
    }

    fn ask(&mut self, now: Instant, attempts: u8) {
        // If the previous `Report` to this address got no answer, reset its identity to unknown. A
        // control-plane node is exempt: `tick` resets it only after `SILENT_MEMBER_TIME`.
        if self.question.is_some() && self.member().is_none() {
            self.identity = Identity::Unknown;
        }
        self.last_asked = now;
        self.question = Some(Question {
            nonce: rand::random(),
            attempts_left: attempts,
            is_due: true,
            revision: None,
        });
    }
}

impl Contacts {
    pub(super) fn new(now: Instant) -> Contacts {
        Contacts {
            all: BTreeMap::new(),
            seeds: None,
            own_address: None,
            interval: MIN_INTERVAL,
            live_count: 0,
            last_round: now,
            next_round: now + MIN_INTERVAL,
        }
    }

    /// The control-plane nodes, including those that have been silent for a few minutes.
    pub(super) fn members(&self) -> impl Iterator<Item = &Member> + Clone {
        self.all.values().filter_map(Contact::member)
    }

    pub(super) fn live(&self, now: Instant) -> impl Iterator<Item = &Member> {
        self.members()
            .filter(move |member| member.sighting.is_live(now))
    }

    pub(super) fn identities(&self) -> impl Iterator<Item = (SocketAddr, &Identity)> {
        self.all
            .iter()
            .map(|(address, contact)| (*address, &contact.identity))
    }

    pub(super) fn set_seeds(&mut self, now: Instant, seeds: Option<BTreeSet<SocketAddr>>) {
        let addresses = seeds.clone().unwrap_or_default();
        self.seeds = seeds;
        self.add(now, &addresses);
    }

    /// Starts tracking each new peer address, and schedules a report to it.
    pub(super) fn add<'a>(&mut self, now: Instant, new: impl IntoIterator<Item = &'a SocketAddr>) {
        for &address in new {
            if self.all.contains_key(&address) || Some(address) == self.own_address {
                continue;
            }
            if self.all.len() >= MAX_CONTACTS && !self.free_capacity(now) && !self.is_seed(address)
            {
                continue;
            }
            let mut contact = Contact {
                identity: Identity::Unknown,
                question: None,
                last_asked: now,
                last_useful: now,
            };
            contact.ask(now, ATTEMPTS);
            self.all.insert(address, contact);
        }
    }

    /// Makes room by forgetting the least useful peer address, but never a seed or a live
    /// control-plane node. Returns whether one was removed.
    fn free_capacity(&mut self, now: Instant) -> bool {
        let spare = self
            .all
            .iter()
            .filter(|(address, contact)| !self.is_seed(**address) && !contact.is_live(now));
        let worst =
            spare.min_by_key(|(_, contact)| (contact.member().is_some(), contact.last_useful));
        let Some((&address, _)) = worst else {
            return false;
        };
        self.all.remove(&address);
        true
    }

    pub(super) fn is_seed(&self, address: SocketAddr) -> bool {
        self.seeds
            .as_ref()
            .is_some_and(|seeds| seeds.contains(&address))
    }

    /// Reports to the control-plane nodes earlier than scheduled. Adds jitter in large clusters, so
    /// that nodes that notice the same fault do not all send at once.
    pub(super) fn report_soon(&mut self, now: Instant) {
        let earliest = now.max(self.last_round + self.interval / 5);
        let spread = (self.interval.saturating_sub(MIN_INTERVAL) / 5).mul_f64(rand::random());
        self.next_round = self.next_round.min(earliest + spread);
    }

    /// Reports once to each control-plane node that lacks this revision of the actions.
    pub(super) fn report_now(&mut self, now: Instant, revision: u64) {
        for contact in self.all.values_mut() {
            if contact
                .member()
                .is_some_and(|member| member.revision < revision)
            {
                contact.ask(now, 1);
            }
        }
    }

    /// Schedules reports: repeats unanswered ones, and starts the next periodic round if it is due.
    /// If a round starts, the following one is due about `interval` later.
    pub(super) fn tick(&mut self, now: Instant, interval: Duration) {
        for question in self
            .all
            .values_mut()
            .flat_map(|contact| &mut contact.question)
        {
            question.is_due = true;
        }
        // When a control-plane node goes silent, retry the addresses that were set aside as
        // duplicates (`Alias`). The silent address may be a VIP that has moved, and the node may
        // still answer at its other address.
        let live_count = self.live(now).count();
        for contact in self.all.values_mut() {
            if live_count < self.live_count && matches!(contact.identity, Identity::Alias) {
                contact.ask(now, ATTEMPTS);
            }
        }
        self.live_count = live_count;
        if now < self.next_round {
            return;
        }
        self.last_round = now;
        self.interval = interval;
        self.next_round = now + interval.mul_f64(rand::random_range(0.9..1.0));

        let is_searching = self.live(now).next().is_none();
        let seeds = self.seeds.clone().unwrap_or_default();
        self.all.retain(|address, contact| {
            if now < contact.last_useful + SILENT_MEMBER_TIME {
                return true;
            }
            if contact.member().is_some() {
                contact.identity = Identity::Unknown;
            }
            // Keep stale addresses while no control-plane node answers, so that this node can
            // rejoin after a partition of any length. Always keep seeds.
            is_searching || seeds.contains(address)
        });
        for contact in self.all.values_mut() {
            if contact.is_live(now) {
                contact.ask(now, ATTEMPTS);
            } else if is_searching
                || contact.member().is_some()
                || now >= contact.last_asked + MAX_INTERVAL
            {
                contact.ask(now, 1);
            }
        }
    }

    /// Returns the destination and the nonce of each gossip report that must be sent or
    /// retransmitted now. Each call uses up one of that report's attempts.
    ///
    /// `revision` is that of this node's actions. The third value is the revision that the destination
    /// knows, if it is a control-plane node.
    pub(super) fn take_due(&mut self, revision: u64) -> Vec<(SocketAddr, Nonce, Option<u64>)> {
        let mut due = Vec::new();
        for (address, contact) in &mut self.all {
            let known = contact.member().map(|member| member.revision);
            if let Some(question) = &mut contact.question
                && question.is_due
                && question.attempts_left > 0
            {
                question.is_due = false;
                question.attempts_left -= 1;
                question.revision.get_or_insert(revision);
                due.push((*address, question.nonce, known));
            }
        }
        due
    }

    /// The address to which the pending report with this nonce was sent. Answers are matched by
    /// nonce, because source addresses can be spoofed.
    pub(super) fn asked_with(&self, nonce: Nonce) -> Option<SocketAddr> {
        let mut all = self.all.iter();
        let (address, _) = all.find(|(_, contact)| {
            contact
                .question
                .as_ref()
                .is_some_and(|open| open.nonce == nonce)
        })?;
        Some(*address)
    }

    /// The address of the control-plane node that sent this unsolicited update; [`None`] if the
    /// update must be ignored.
    ///
    /// An attacker could replay such an update. It therefore counts only if it is newer than the
    /// sender's last one, and the sender is already known to be live.
    pub(super) fn updated_by(&self, now: Instant, push: &Update) -> Option<SocketAddr> {
        let member = self.live(now).find(|member| {
            member.sighting.record.instance == push.record.instance && member.serial < push.serial
        })?;
        Some(member.sighting.address)
    }

    pub(super) fn handle_referral(&mut self, now: Instant, from: SocketAddr, referral: &Referral) {
        if let Some(contact) = self.all.get_mut(&from) {
            contact.identity = Identity::Worker;
            // Stop resending the report once the worker has named control-plane nodes. If it knows
            // none yet, keep asking, because it may soon find one.
            if !referral.members.is_empty() {
                contact.question = None;
            }
        }
        // A referral is a worker's unsigned list of control-plane addresses. Follow it only if it
        // comes from a seed. Otherwise an attacker with a worker's key could send this node from
        // one address to the next forever.
        if self.is_seed(from) {
            self.add(now, referral.members.iter().take(MAX_MEMBERS));
        }
    }

    pub(super) fn mark_alias(&mut self, address: SocketAddr) {
        if let Some(contact) = self.all.get_mut(&address) {
            contact.identity = Identity::Alias;
            contact.question = None;
        }
    }

    /// Stores the signed record with which a control-plane node has answered this node's report.
    /// The caller has verified the signature.
    pub(super) fn handle_answer(&mut self, now: Instant, from: SocketAddr, mut answer: Update) {
        let is_known = self.live(now).any(|Member { sighting, .. }| {
            sighting.record.instance == answer.record.instance && sighting.address != from
        });
        if is_known {
            return self.mark_alias(from);
        }

        // A push may have overtaken the answer, which then shows only that the node is live.
        if let Some(known) = self.all.get(&from).and_then(Contact::member)
            && known.sighting.record.instance == answer.record.instance
            && known.serial > answer.serial
        {
            answer.record.clone_from(&known.sighting.record);
            answer.serial = known.serial;
        }
        self.follow_members(now, from, &answer);
        let Some(contact) = self.all.get_mut(&from) else {
            return;
        };
        let previous = contact.member().map(|member| &member.sighting);
        // A new process has got only the actions that the old one lacked.
        let is_same = previous.is_some_and(|known| known.record.instance == answer.record.instance);
        let revision = contact.question.as_ref().and_then(|open| open.revision);
        let member = Member {
            revision: revision.filter(|_| is_same).unwrap_or(0),
            sighting: Sighting::new(now, self.next_round, from, answer.record, previous),
            serial: answer.serial,
            cluster_size: answer.cluster_size,
        };
        contact.identity = Identity::ControlPlane(Box::new(member));
        contact.question = None;
        contact.last_useful = now;
    }

    /// Stores a control-plane node's unsolicited update. The caller has verified the signature.
    pub(super) fn handle_push(&mut self, now: Instant, from: SocketAddr, push: Update) {
        self.follow_members(now, from, &push);
        let Some(contact) = self.all.get_mut(&from) else {
            return;
        };
        if push.is_last {
            // After the sender's restart, this report tells it this node's address. The new nonce
            // keeps a late answer of the old process from ending the attempts.
            contact.question = Some(Question {
                nonce: rand::random(),
                attempts_left: ATTEMPTS,
                is_due: false,
                revision: None,
            });
        } else if let Some(question) = &mut contact.question {
            // The nonce stays, or a node that answers more slowly than it pushes would expire.
            question.attempts_left = ATTEMPTS;
        }
        if let Identity::ControlPlane(member) = &mut contact.identity {
            member.sighting.record = push.record;
            member.serial = push.serial;
        }
    }

    /// Contacts the control-plane nodes that are new in the member list of `update`, compared with
    /// the previous list from the same sender.
    fn follow_members(&mut self, now: Instant, from: SocketAddr, update: &Update) {
        let known = self.all.get(&from).and_then(Contact::member);
        let before = known.map(|member| member.sighting.record.members.clone());
        self.handle_members(now, &before.unwrap_or_default(), &update.record.members);
    }

    /// Contacts each control-plane node that is in `members` but was not in `before`, by scheduling
    /// a report to it.
    pub(super) fn handle_members(
        &mut self,
        now: Instant,
        before: &[SocketAddr],
        members: &[SocketAddr],
    ) {
        for address in members.iter().filter(|address| !before.contains(address)) {
            // Do not replace a report that is still being retransmitted. A new report has a new
            // nonce, so the answer to the old one would be dropped.
            if let Some(contact) = self.all.get_mut(address)
                && !contact.is_live(now)
                && contact
                    .question
                    .as_ref()
                    .is_none_or(|open| open.attempts_left == 0)
            {
                contact.ask(now, ATTEMPTS);
            }
        }
        self.add(now, members);
    }
}
