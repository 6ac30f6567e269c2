//! Pushes: Updates that a core member sends unasked, because its record is new, a removal is new, another core member went or
//! came, or an endpoint begins to fail. It also pushes the record of a core member to workers that do not reach that one.
//!
//! A push is repeated until a Report shows that it has arrived: nine times 200 ms apart, then after 400, 800 and 1,600 ms. A node
//! that confirms none of these pushes is unreachable or cannot read them, and gets each later one only once. Pushes go out in
//! batches, so that this node can receive in between.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use super::updates::low_bits;
use super::worker_table::Worker;
use super::{EndpointTag, Exchange, NodeId};
use crate::gossip::crypto::{DatagramKind, KeyId, MAX_PLAINTEXT};
use crate::gossip::wire::Update;

/// Pushes in a batch, and the time between two batches: 25,000 pushes a second.
const BATCH: usize = 64;
const BATCH_INTERVAL: Duration = Duration::from_micros(2_560);
const MAX_REPETITIONS: u32 = 12;
/// So many repetitions have this interval; after those it doubles.
const EQUAL_REPETITIONS: u32 = 9;
const REPETITION_INTERVAL: Duration = Duration::from_millis(200);
/// The same change of a view, such as a flapping core member, is pushed at once so often; then there is a pause, which doubles.
const IMMEDIATE_PUSHES: u32 = 2;
const MIN_FLAP_PAUSE: Duration = Duration::from_secs(10);
const MAX_FLAP_PAUSE: Duration = Duration::from_secs(300);

/// Something for which a view is pushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ViewChange {
    /// A core member went or came.
    Member(NodeId),
    /// An endpoint has begun to fail.
    Endpoint(EndpointTag),
}

/// See the module.
#[derive(Default)]
pub(super) struct Pushes {
    round: Option<Round>,
    /// When each change of a view was last pushed, and how often recently.
    recent: BTreeMap<ViewChange, (Instant, u32)>,
    /// When to push the view.
    view_due: Option<Instant>,
}

/// One push to many workers.
struct Round {
    /// The nodes whose records or removals are pushed, beside the view.
    nodes: BTreeSet<NodeId>,
    /// To all workers, and not only to those that do not reach one of the nodes.
    to_all: bool,
    /// The workers that this repetition has not reached yet, and the key of each.
    pending: Vec<(SocketAddr, KeyId)>,
    repetition: u32,
    /// When this repetition began.
    began: Instant,
    next: Instant,
}

/// The pause after a repetition.
fn repetition_pause(repetition: u32) -> Duration {
    REPETITION_INTERVAL * (1 << (repetition + 1).saturating_sub(EQUAL_REPETITIONS).min(3))
}

/// The pause before the same change is pushed again.
fn flap_pause(pushes: u32) -> Duration {
    match pushes.checked_sub(IMMEDIATE_PUSHES) {
        None => Duration::ZERO,
        Some(doublings) => (MIN_FLAP_PAUSE * (1 << doublings.min(8))).min(MAX_FLAP_PAUSE),
    }
}

impl Pushes {
    /// Pushes what is held of a node, and again what is being pushed: to all workers, or to those that do not reach the node.
    pub(super) fn begin(&mut self, now: Instant, node: NodeId, to_all: bool) {
        let (mut nodes, was_to_all) = self.round.take().map(|round| (round.nodes, round.to_all)).unwrap_or_default();
        nodes.insert(node);
        let to_all = to_all || was_to_all;
        self.round = Some(Round { nodes, to_all, pending: Vec::new(), repetition: 0, began: now, next: now });
    }

    fn push_view(&mut self, now: Instant, changes: &BTreeSet<ViewChange>) {
        self.recent.retain(|_, (last, _)| now < *last + 2 * MAX_FLAP_PAUSE);
        for change in changes {
            let (last, pushes) = self.recent.get(change).copied().unwrap_or((now, 0));
            let due = last + flap_pause(pushes);
            if now < due {
                self.view_due = Some(self.view_due.map_or(due, |other| other.min(due)));
            } else {
                self.recent.insert(*change, (now, pushes + 1));
                self.view_due = Some(now);
            }
        }
    }

    /// When to call [`Exchange::send_pushes`].
    pub(super) fn next(&self) -> Option<Instant> {
        self.round.as_ref().map(|round| round.next).into_iter().chain(self.view_due).min()
    }
}

impl Exchange {
    /// Pushes the item about a node to all workers and core members. To core members, chitchat would bring it a round later.
    pub(super) fn push_to_all(&mut self, now: Instant, node: NodeId, item: &[u8]) {
        self.pushes.begin(now, node, true);
        let (core, key) = (self.live_core().collect::<Vec<_>>(), self.catalog.keyring().primary().id());
        for to in core {
            self.push(now, to, key, [item]);
        }
    }

    /// Pushes a new view, because of these changes.
    pub(super) fn push_view(&mut self, now: Instant, changes: &BTreeSet<ViewChange>) {
        self.view = None;
        self.pushed_view = self.view_number + 1;
        self.pushes.push_view(now, changes);
    }

    /// The record of another core member is new: workers that do not reach it get it from here.
    pub(super) fn push_to_unreached(&mut self, now: Instant, node: NodeId) {
        if self.config.core && self.workers.iter().any(|worker| worker.unreachable.contains(&node)) {
            self.pushes.begin(now, node, false);
        }
    }

    pub(super) fn send_pushes(&mut self, now: Instant) {
        if self.pushes.view_due.take_if(|due| now >= *due).is_some() {
            self.pushes.begin(now, self.node, true);
        }
        let Some(mut round) = self.pushes.round.take_if(|round| now >= round.next) else { return };
        if round.pending.is_empty() {
            (round.pending, round.began) = (self.outdated_workers(&round), now);
            // Now, because the entries of these workers may expire before their turn. With an entry goes its count.
            for (to, _) in &round.pending {
                *self.workers.unconfirmed_pushes.entry(*to).or_default() += 1;
            }
        }
        if round.pending.is_empty() {
            return;
        }
        let batch = round.pending.split_off(round.pending.len().saturating_sub(BATCH));
        let items: Vec<Vec<u8>> = round.nodes.iter().filter_map(|node| self.catalog.signed(*node).cloned()).collect();
        for (to, key) in batch {
            self.push(now, to, key, &items);
        }
        if !round.pending.is_empty() {
            round.next = now + BATCH_INTERVAL;
        } else if round.repetition < MAX_REPETITIONS {
            round.next = (round.began + repetition_pause(round.repetition)).max(now + BATCH_INTERVAL);
            round.repetition += 1;
        } else {
            return;
        }
        self.pushes.round = Some(round);
    }

    /// Sends these items and this node's view, sealed with this key.
    fn push(&mut self, now: Instant, to: SocketAddr, key: KeyId, items: impl IntoIterator<Item = impl AsRef<[u8]>>) {
        let mut update = Update { digest: self.catalog.digest(), view: self.view(now), ..Update::new(self.node, true, to) };
        let plaintext = update.encode_with(items, MAX_PLAINTEXT);
        let datagram = plaintext.and_then(|plaintext| self.cipher.seal_with(key, DatagramKind::Update, &plaintext));
        self.sends.extend(datagram.map(|datagram| (to, datagram)));
    }

    /// The workers whose last Report does not show that they hold what is pushed.
    fn outdated_workers(&self, round: &Round) -> Vec<(SocketAddr, KeyId)> {
        let (digest, view) = (self.catalog.digest(), low_bits(self.pushed_view));
        let is_receiver = |worker: &Worker| round.to_all || worker.unreachable.iter().any(|node| round.nodes.contains(node));
        let is_outdated = |worker: &Worker| worker.digest != digest || worker.view < view;
        let current = self.workers.iter().filter(|worker| is_receiver(worker) && is_outdated(worker));
        // What a node holds is unknown until it has reported to this process.
        let former = self.workers.former().filter(|_| round.to_all).map(|(_, addr, key)| (addr, key));
        let outdated = current.map(|worker| (worker.addr, worker.key)).chain(former);
        let unconfirmed = |addr: &SocketAddr| self.workers.unconfirmed_pushes.get(addr).copied().unwrap_or_default();
        outdated.filter(|(addr, _)| round.repetition == 0 || unconfirmed(addr) <= MAX_REPETITIONS).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_push_is_repeated_nine_times_at_200_ms_then_after_400_800_and_1600() {
        let pauses: Vec<u128> = (0..MAX_REPETITIONS).map(|repetition| repetition_pause(repetition).as_millis()).collect();
        assert_eq!(pauses, [200, 200, 200, 200, 200, 200, 200, 200, 200, 400, 800, 1_600]);
    }
}
