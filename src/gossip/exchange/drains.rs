//! The drains that this node holds, and when they end.
//!
//! A drain contains no time of day, only the seconds that are left. Each node counts those seconds
//! on its own clock, from the moment when it received the drain. That alone would start the time
//! anew on each node that joins or restarts. So core members sign the drain again with fewer
//! seconds, down to 0, and the fewest seconds win.
//!
//! A drain with 0 seconds stays, like a removal. A replayed drain is then older than the held
//! drain, and changes nothing. Only in a full table does such a drain give way, and only if its node
//! does not answer.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::merged::Merged;
use crate::engine::NodeId;
use crate::gossip::crypto::KeyId;
use crate::gossip::wire::{Drain, SignedItem};

/// A drain is signed again after a tenth of its seconds, within these limits. If all core members
/// restart at once, the drain lasts longer by at most this time and the time that they were away.
const MIN_COUNTDOWN_STEP: u32 = 5;
const MAX_COUNTDOWN_STEP: u32 = 60;

pub(crate) struct HeldDrain {
    pub(crate) drain: Drain,
    pub(crate) signed: SignedItem,
    end: Instant,
    /// When a core member signs the drain again; [`None`] after that time, and after the end.
    countdown: Option<Instant>,
}

impl HeldDrain {
    /// Rounded up, so that signing the drain again never shortens it.
    pub(crate) fn seconds_left(&self, now: Instant) -> u32 {
        let nanos = self.end.saturating_duration_since(now).as_nanos();
        u32::try_from(nanos.div_ceil(1_000_000_000)).unwrap_or(u32::MAX)
    }
}

#[derive(Default)]
pub(crate) struct Drains {
    held: BTreeMap<NodeId, HeldDrain>,
    /// The nodes that were drained at the last call of [`Drains::update`].
    drained: BTreeSet<NodeId>,
}

impl Drains {
    pub(super) fn merge(&mut self, now: Instant, drain: Drain, signed: SignedItem) -> Merged {
        let node = signed.item.node();
        let order = |drain: &Drain, signed: &SignedItem| {
            (drain.number, Reverse(drain.seconds), signed.tag.content)
        };
        let mut end = now + Duration::from_secs(drain.seconds.into());
        let mut is_countdown = false;
        match self.held.get(&node) {
            Some(held) if order(&drain, &signed) < order(&held.drain, &held.signed) => {
                return Merged::Outdated(held.signed.bytes.clone());
            }
            Some(held) if held.drain.number == drain.number => {
                end = end.min(held.end);
                is_countdown = drain.seconds > 0;
            }
            _ => {}
        }
        let step = (drain.seconds / 10).clamp(MIN_COUNTDOWN_STEP, MAX_COUNTDOWN_STEP);
        let left_then = Duration::from_secs(drain.seconds.saturating_sub(step).into());
        let countdown = (drain.seconds > 0).then(|| end.checked_sub(left_then).unwrap_or(now));
        let held = HeldDrain {
            drain,
            signed,
            end,
            countdown,
        };
        self.held.insert(node, held);
        Merged::Drain { node, is_countdown }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &HeldDrain> {
        self.held.values()
    }

    pub(super) fn get(&self, node: NodeId) -> Option<&HeldDrain> {
        self.held.get(&node)
    }

    pub(super) fn remove(&mut self, node: NodeId) {
        self.held.remove(&node);
    }

    pub(super) fn drained(&self) -> &BTreeSet<NodeId> {
        &self.drained
    }

    pub(super) fn retain_keys(&mut self, keys: &[KeyId]) {
        self.held.retain(|_, held| keys.contains(&held.signed.key));
    }

    /// When to call [`Drains::take_countdowns`] and [`Drains::update`].
    pub(super) fn next(&self) -> Option<Instant> {
        let ends = self.drained.iter().filter_map(|node| self.get(*node));
        let countdowns = self.iter().filter_map(|held| held.countdown);
        ends.map(|held| held.end).chain(countdowns).min()
    }

    /// The drains that a core member has to sign again now, each with the key that signed it.
    pub(super) fn take_countdowns(&mut self, now: Instant) -> Vec<(Drain, KeyId)> {
        let due = self.held.values_mut().filter_map(|held| {
            held.countdown.take_if(|due| now >= *due)?;
            let seconds = held.seconds_left(now);
            Some((
                Drain {
                    seconds,
                    ..held.drain.clone()
                },
                held.signed.key,
            ))
        });
        due.collect()
    }

    /// Determines which nodes are drained now. Returns whether that has changed.
    pub(super) fn update(&mut self, now: Instant) -> bool {
        let running = self.held.iter().filter(|(_, held)| now < held.end);
        let drained = running.map(|(node, _)| *node).collect();
        std::mem::replace(&mut self.drained, drained) != self.drained
    }
}
