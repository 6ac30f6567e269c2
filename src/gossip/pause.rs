//! An operator's order to reset no connections for a while, as one node knows it.
//!
//! Control-plane nodes sign the newest order that they know, with its age. The higher generation wins,
//! and `resume` is an order of zero seconds. A node keeps the newest order for good, so that it recognises
//! an older one, for example from a machine that was reverted to a snapshot.
//!
//! No node's date affects an order that another node knows:
//!
//! - **An age is measured** by clocks that only run while an agent does. Such an age can be too low, and
//!   never too high. So the highest one is right.
//! - **A restarted agent estimates** the age with its wall clock, until a control-plane node tells it a
//!   measured one, or an estimate that agrees. Two clocks that agree count as a measurement.
//! - **One node's estimate is news** only if it makes its order the later one, or pauses a node that has none.
//! - **A generation counts seconds:** it is that of the previous order, plus its measured age. So of two
//!   orders on both sides of a partition, the later one wins, unless its whole side has restarted since. Before the
//!   first order, nodes have the generation 0, whose age begins with the first agent.

use std::cmp::{Ordering, Reverse};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

pub(crate) const MAX_PAUSE: Duration = Duration::from_hours(24);
/// Generations above this one only count orders, so that no age and no worker's report uses them up.
const LAST_TIMED_GENERATION: u32 = u32::MAX - (1 << 24);
/// Ages are rounded down on each hop, so those of two nodes differ by this much without being news.
const AGE_TOLERANCE_S: u32 = 1;
/// Estimates agree within this time. The offset of a clock does not matter, only its steps since the save.
const ESTIMATE_TOLERANCE_S: u32 = 60;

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

    /// The rest of the pause; zero if it has ended.
    pub(crate) fn left(self) -> Duration {
        let lasts = Duration::from_secs(self.lasts_s.into()).min(MAX_PAUSE);
        lasts.saturating_sub(Duration::from_secs(self.age_s.into()))
    }

    /// Nothing could overrule the last generation. Stored orders have it if a date was beyond 2106.
    fn beatable(mut self) -> PauseOrder {
        if self.generation == u32::MAX {
            self.generation = LAST_TIMED_GENERATION;
        }
        self
    }

    fn with_age(self, age_s: u32) -> PauseOrder {
        PauseOrder { age_s, ..self }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Pause {
    /// The time at which the order had both its ages.
    at: Instant,
    /// With its measured age.
    order: PauseOrder,
    /// Never below the measured age.
    estimated_age_s: Option<u32>,
    /// The node that has given the order, as in `Record::pause_giver`.
    pub(crate) giver: u32,
}

impl Default for Pause {
    fn default() -> Pause {
        Pause {
            at: Instant::now(),
            order: PauseOrder::default(),
            estimated_age_s: None,
            giver: 0,
        }
    }
}

impl Pause {
    /// The newest order, with the age that this node goes by.
    pub(crate) fn order(&self, now: Instant) -> PauseOrder {
        self.aged(now, self.estimated_age_s.unwrap_or(self.order.age_s))
    }

    /// The newest order, with the age that it has at least.
    pub(crate) fn measured(&self, now: Instant) -> PauseOrder {
        self.aged(now, self.order.age_s)
    }

    /// Whether [`Pause::order`] rests on one node's disk and wall clock.
    pub(crate) fn is_estimate(&self) -> bool {
        self.estimated_age_s.is_some()
    }

    /// The time that the pause still lasts; [`None`] if there is none.
    pub(crate) fn left(&self, now: Instant) -> Option<Duration> {
        let age_s = self.estimated_age_s.unwrap_or(self.order.age_s);
        let end = self.at + self.order.with_age(age_s).left();
        (now < end).then(|| end - now)
    }

    /// Gives a new order. It also overrules the generation `reported`, the highest that other nodes have
    /// named, which matters after all control-plane nodes have lost their state.
    pub(crate) fn give(&mut self, now: Instant, reported: u32, lasts_s: u32) {
        let last = self.measured(now);
        let timed = last.generation.saturating_add(last.age_s).max(reported);
        let before = timed.min(LAST_TIMED_GENERATION).max(last.generation);
        let order = PauseOrder {
            generation: before.saturating_add(1),
            lasts_s,
            age_s: 0,
        };
        self.merge(now, order, None);
    }

    /// Takes over a signed order. Returns whether that may have changed when the pause ends.
    pub(crate) fn adopt(&mut self, now: Instant, order: PauseOrder, is_estimate: bool) -> bool {
        match is_estimate {
            true => self.merge(now, order.with_age(0), Some(order.age_s)),
            false => self.merge(now, order, None),
        }
    }

    /// Notes who has given `order`, if that is the newest.
    pub(crate) fn attribute(&mut self, order: PauseOrder, giver: u32) {
        if order.rank() == self.order.rank() && self.giver == 0 {
            self.giver = giver;
        }
    }

    /// Takes over the order that an earlier process has saved, `downtime_s` ago by the wall clock.
    pub(crate) fn restore(&mut self, now: Instant, order: PauseOrder, downtime_s: u32) {
        let estimated_age_s = order.age_s.saturating_add(downtime_s);
        // A node's own file also counts if its order has ended, because it tells older orders from news.
        if self.order.generation == 0 {
            self.replace(now, order.beatable(), Some(estimated_age_s));
        } else {
            self.merge(now, order, Some(estimated_age_s));
        }
    }

    fn merge(&mut self, now: Instant, order: PauseOrder, estimated_age_s: Option<u32>) -> bool {
        let order = order.beatable();
        match order.rank().cmp(&self.order.rank()) {
            Ordering::Less => false,
            Ordering::Equal => self.merge_age(now, order.age_s, estimated_age_s),
            Ordering::Greater => {
                let estimate = estimated_age_s.map(|age_s| order.with_age(age_s));
                let is_news = estimate.is_none_or(|estimate| self.is_plausible(now, estimate));
                if is_news {
                    self.replace(now, order, estimated_age_s);
                }
                is_news
            }
        }
    }

    /// Whether one node's estimate of a higher order is news.
    fn is_plausible(&self, now: Instant, estimate: PauseOrder) -> bool {
        match self.order.generation {
            0 => !estimate.left().is_zero(),
            _ => estimate.age_s <= self.order(now).age_s.saturating_add(AGE_TOLERANCE_S),
        }
    }

    /// Takes over another node's ages of the order that this node has.
    fn merge_age(&mut self, now: Instant, age_s: u32, estimated_age_s: Option<u32>) -> bool {
        let (own, believed_s) = (self.measured(now), self.order(now).age_s);
        if let Some(confirmed_s) = self.confirmed_age_s(now, age_s, estimated_age_s) {
            self.replace(now, own.with_age(confirmed_s.max(own.age_s)), None);
        } else if age_s > own.age_s.saturating_add(AGE_TOLERANCE_S) {
            let estimated_age_s = self.is_estimate().then_some(believed_s.max(age_s));
            self.replace(now, own.with_age(age_s), estimated_age_s);
        } else {
            return false;
        }
        !own.left().is_zero()
    }

    /// The age that replaces this node's estimate, if another node has measured it, or agrees.
    fn confirmed_age_s(
        &self,
        now: Instant,
        age_s: u32,
        estimated_age_s: Option<u32>,
    ) -> Option<u32> {
        let believed = self.is_estimate().then(|| self.order(now))?;
        let Some(other_s) = estimated_age_s else {
            return Some(age_s);
        };
        let lower = believed.with_age(other_s.min(believed.age_s));
        let agrees =
            other_s.abs_diff(believed.age_s) <= ESTIMATE_TOLERANCE_S || lower.left().is_zero();
        agrees.then_some(lower.age_s)
    }

    fn replace(&mut self, now: Instant, order: PauseOrder, estimated_age_s: Option<u32>) {
        *self = Pause {
            at: now,
            order,
            estimated_age_s,
            giver: if order.rank() == self.order.rank() {
                self.giver
            } else {
                0
            },
        };
    }

    /// Rounds down, or nodes that take over each other's ages would raise them with every exchange.
    fn aged(&self, now: Instant, age_s: u32) -> PauseOrder {
        let elapsed = u32::try_from((now - self.at).as_secs()).unwrap_or(u32::MAX);
        self.order.with_age(age_s.saturating_add(elapsed))
    }
}
