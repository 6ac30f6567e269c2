//! Pushes: Updates that a core member sends unasked, because its record is new, a tombstone
//! is new, or another core member went or came. It also pushes the record of a
//! core member to workers that do not reach that member.
//!
//! A push is repeated until a Report shows that it has arrived: nine times 200 ms apart, then after
//! 400, 800 and 1,600 ms. A node that confirms none of these pushes is unreachable or cannot read
//! them, and gets each later push only once. Pushes go out in batches, so that this node can
//! receive in between.
//!
//! A worker that is missing from a full table, or whose ack of a lost push was forged, gets the
//! news with its next Report. Only more frequent Reports would help, and one every 8 s would raise
//! the load of a core member of 5,000 nodes from 167 to 625 Reports a second.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use super::summary::VIEW_INTERVAL;
use super::worker_table::Worker;
use super::{Catalog, CoreTable, NodeId, WorkerTable, low_bits};
use crate::gossip::wire::MAX_TAGS;

/// Pushes in a batch, and the time between two batches: 25,000 pushes a second.
const BATCH: usize = 64;
const BATCH_INTERVAL: Duration = Duration::from_micros(2_560);
/// Maximum number of nodes whose items are pushed together. No more would fit a datagram.
const MAX_NODES: usize = 16;
const MAX_REPETITIONS: u32 = 12;
/// So many repetitions have this interval; after those it doubles.
const EQUAL_REPETITIONS: u32 = 9;
const REPETITION_INTERVAL: Duration = Duration::from_millis(200);
/// The same change of a view, such as a flapping core member, is pushed at once so often; then a
/// backoff begins.
const IMMEDIATE_PUSHES: u32 = 2;
const MIN_FLAP_PAUSE: Duration = Duration::from_secs(10);
const MAX_FLAP_PAUSE: Duration = Duration::from_secs(300);

/// The receivers of a push. Each audience includes those before it.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Audience {
    /// The workers that do not reach one of the nodes whose items are pushed.
    #[default]
    Unreached,
    Workers,
    /// The other core members too, to which chitchat would bring the items a round later. They get
    /// no repetitions.
    Everyone,
}

#[derive(Default)]
pub(super) struct Pushes {
    round: Option<Round>,
    /// When each change of a view was last pushed, and how often recently.
    recent: BTreeMap<NodeId, (Instant, u32)>,
    /// When to push the view.
    view_due: Option<Instant>,
    /// The number of the first view that contains the last change.
    view_number: u64,
}

/// One push to many nodes, with its repetitions.
struct Round {
    /// The nodes whose items are pushed, the latest first. Each push also contains this node's view.
    nodes: Vec<NodeId>,
    audience: Audience,
    /// The receivers that this repetition has not reached yet.
    pending: Vec<SocketAddr>,
    repetition: u32,
    /// When this repetition began.
    began: Instant,
    next: Instant,
}

impl Pushes {
    /// Pushes the catalog's item about a node. A push that is under way begins again, together with
    /// this item.
    pub(super) fn begin(&mut self, now: Instant, node: NodeId, audience: Audience) {
        let (mut nodes, before) = self
            .round
            .take()
            .map(|round| (round.nodes, round.audience))
            .unwrap_or_default();
        nodes.retain(|other| *other != node);
        nodes.insert(0, node);
        nodes.truncate(MAX_NODES);
        let audience = audience.max(before);
        self.round = Some(Round {
            nodes,
            audience,
            pending: Vec::new(),
            repetition: 0,
            began: now,
            next: now,
        });
    }

    /// Pushes the view with this number because these members went or came: at once, or after the backoff if
    /// all of them flap.
    pub(super) fn push_view(&mut self, now: Instant, number: u64, changes: BTreeSet<NodeId>) {
        self.view_number = number;
        self.recent
            .retain(|_, (last, _)| now < *last + 2 * MAX_FLAP_PAUSE);
        for change in changes {
            let (last, pushes) = self.recent.get(&change).copied().unwrap_or((now, 0));
            let due = last + flap_pause(pushes);
            if now >= due {
                self.recent.insert(change, (now, pushes + 1));
            }
            self.view_due = Some(self.view_due.map_or(due, |other| other.min(due)));
        }
    }

    /// When to call [`Pushes::due`].
    pub(super) fn next(&self) -> Option<Instant> {
        self.round
            .as_ref()
            .map(|round| round.next)
            .into_iter()
            .chain(self.view_due)
            .min()
    }

    /// Returns the next batch if it is due: the receivers, and the items to push.
    /// The caller adds this node's view to each push.
    pub(super) fn due(
        &mut self,
        now: Instant,
        own: NodeId,
        catalog: &Catalog,
        core: &CoreTable,
        workers: &mut WorkerTable,
    ) -> Option<(Vec<SocketAddr>, Vec<Vec<u8>>)> {
        if self.view_due.take_if(|due| now >= *due).is_some() {
            // The record of a new member comes with the view, so that a worker need not ask for
            // it. The tags of a Report show only a part of a large catalog, so a worker might need
            // many Reports to find a record that it has missed.
            let members = self
                .recent
                .iter()
                .filter_map(|(node, (at, _))| core.get(*node)?.live.then_some((*at, *node)));
            let is_large = catalog.items().count() >= MAX_TAGS;
            for (at, node) in members.collect::<BTreeSet<_>>() {
                if is_large || now < at + VIEW_INTERVAL {
                    self.begin(now, node, Audience::Workers);
                }
            }
            self.begin(now, own, Audience::Workers);
        }
        let mut round = self.round.take_if(|round| now >= round.next)?;
        if round.pending.is_empty() {
            (round.pending, round.began) = (
                self.outdated_workers(&round, catalog.digest(), workers),
                now,
            );
            // The unconfirmed push is counted now, and not when its batch is sent. By then the
            // worker's entry may have expired, and nothing would remove the counter.
            for to in &round.pending {
                workers.count_push(*to);
            }
            if round.audience == Audience::Everyone {
                // Batches are taken from the end, so core members come first.
                round.pending.extend(core.live_addresses());
                round.audience = Audience::Workers;
            }
        }
        let batch = round
            .pending
            .split_off(round.pending.len().saturating_sub(BATCH));
        if batch.is_empty() {
            // All receivers have confirmed, so the round is over.
            return None;
        }
        let items = round
            .nodes
            .iter()
            .filter_map(|node| catalog.signed(*node).cloned())
            .collect();
        round.next = now + BATCH_INTERVAL;
        if round.pending.is_empty() {
            round.next = round
                .next
                .max(round.began + repetition_pause(round.repetition));
            round.repetition += 1;
        }
        self.round = Some(round).filter(|round| round.repetition <= MAX_REPETITIONS);
        Some((batch, items))
    }

    /// The workers whose last Report does not show that they hold what is pushed. That Report may be
    /// forged, so it prevents only repetitions.
    fn outdated_workers(
        &self,
        round: &Round,
        digest: u64,
        workers: &WorkerTable,
    ) -> Vec<SocketAddr> {
        let to_all = round.audience >= Audience::Workers;
        let is_receiver = |worker: &Worker| {
            to_all
                || worker
                    .unreachable
                    .keys()
                    .any(|node| round.nodes.contains(node))
        };
        let is_outdated = |worker: &Worker| {
            round.repetition == 0
                || worker.digest != digest
                || worker.view < low_bits(self.view_number)
        };
        let current = workers
            .iter()
            .filter(|worker| is_receiver(worker) && is_outdated(worker));
        // What a node holds is unknown until it has reported to this process.
        let former = workers.former().filter(|_| to_all).map(|(_, addr)| addr);
        let outdated = current.map(|worker| worker.addr).chain(former);
        outdated
            .filter(|addr| {
                round.repetition == 0 || workers.unconfirmed_pushes(*addr) <= MAX_REPETITIONS
            })
            .collect()
    }
}

/// The pause after a repetition.
fn repetition_pause(repetition: u32) -> Duration {
    REPETITION_INTERVAL * (1 << (repetition + 1).saturating_sub(EQUAL_REPETITIONS).min(3))
}

/// The backoff before the same change is pushed again.
fn flap_pause(pushes: u32) -> Duration {
    match pushes.checked_sub(IMMEDIATE_PUSHES) {
        None => Duration::ZERO,
        Some(doublings) => (MIN_FLAP_PAUSE * (1 << doublings.min(8))).min(MAX_FLAP_PAUSE),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_push_is_repeated_nine_times_at_200_ms_then_after_400_800_and_1600() {
        let pauses: Vec<u128> = (0..MAX_REPETITIONS)
            .map(|repetition| repetition_pause(repetition).as_millis())
            .collect();
        assert_eq!(
            pauses,
            [200, 200, 200, 200, 200, 200, 200, 200, 200, 400, 800, 1_600]
        );
    }
}
