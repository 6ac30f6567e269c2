//! An operator's order to reset no connections for a while, as one node knows it.
//!
//! Control-plane nodes sign the newest order that they know, with its age, so no clocks need agree.
//! The higher generation wins, and `resume` is an order of zero seconds. No pause outlasts
//! [`MAX_PAUSE`], so an order of that age has nothing left to overrule, and is forgotten.

use std::cmp::Reverse;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

pub(crate) const MAX_PAUSE: Duration = Duration::from_hours(24);

/// An order in gossip and on disk. The generation 0 means that there is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PauseOrder {
    pub generation: u32,
    pub lasts_s: u32,
    pub age_s: u32,
}

impl PauseOrder {
    /// Two nodes can give orders of one generation. The shorter one then wins.
    pub(crate) fn rank(self) -> (u32, Reverse<u32>) {
        (self.generation, Reverse(self.lasts_s))
    }

    fn is_current(self) -> bool {
        self.generation > 0 && u64::from(self.age_s) < MAX_PAUSE.as_secs()
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Pause {
    /// The order as it was at that time.
    known: Option<(Instant, PauseOrder)>,
    /// The order's age follows from this machine's wall clock, which may have jumped.
    is_restored: bool,
}

impl Pause {
    /// The newest order. Its age is rounded up, so that passing it on never prolongs it.
    pub(crate) fn order(&self, now: Instant) -> PauseOrder {
        let aged = self.known.map(|(at, order)| {
            let elapsed = u32::try_from((now - at).as_millis().div_ceil(1_000));
            PauseOrder {
                age_s: order.age_s.saturating_add(elapsed.unwrap_or(u32::MAX)),
                ..order
            }
        });
        aged.filter(|order| order.is_current()).unwrap_or_default()
    }

    /// The time that the pause still lasts; [`None`] if there is none.
    pub(crate) fn left(&self, now: Instant) -> Option<Duration> {
        let (at, order) = self.known?;
        let lasts = Duration::from_secs(order.lasts_s.into()).min(MAX_PAUSE);
        let end = at + lasts.saturating_sub(Duration::from_secs(order.age_s.into()));
        (now < end).then(|| end - now)
    }

    /// Gives a new order. The wall clock's `seconds` let it also overrule one that this node has missed.
    pub(crate) fn give(&mut self, now: Instant, seconds: u32, lasts_s: u32) {
        let order = PauseOrder {
            generation: self.order(now).generation.saturating_add(1).max(seconds),
            lasts_s,
            age_s: 0,
        };
        self.adopt(now, order);
    }

    /// Takes over a signed order, unless it is no news. Returns whether it was.
    pub(crate) fn adopt(&mut self, now: Instant, order: PauseOrder) -> bool {
        let known = self.order(now).rank();
        let is_news = order.is_current()
            && (order.rank() > known || order.rank() == known && self.is_restored);
        if is_news {
            (self.known, self.is_restored) = (Some((now, order)), false);
        }
        is_news
    }

    /// Like [`Pause::adopt`], for the order that an earlier process has saved.
    pub(crate) fn restore(&mut self, now: Instant, order: PauseOrder) -> bool {
        let is_news = self.adopt(now, order);
        self.is_restored |= is_news;
        is_news
    }
}
