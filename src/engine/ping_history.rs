//! The recent outcomes of one endpoint's pings. Only the [pinger](super::pinger) writes them.

use serde::{Deserialize, Serialize};

/// An endpoint counts as faulty after this many one-second ping intervals without a timely answer.
pub(super) const FAULT_INTERVALS: u32 = 5;
/// With packet loss, a reference must have been almost faultless for this many intervals. On a lossy link
/// of this node, some apiserver is on time for a few seconds by chance.
pub(super) const FAULTLESS_INTERVALS: u32 = 30;

/// The outcome of pinging one endpoint for one second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Interval {
    /// All pings in this second were answered promptly.
    Good,
    /// All pings were answered in time, but one took longer than an idle apiserver needs.
    Delayed,
    /// An answer was late, or the kernel had to retransmit a ping.
    Late,
    /// The answer to a ping is overdue, although a TCP ACK shows that the ping has arrived. So the
    /// network works, and the server process is at fault.
    Unanswered,
    /// A ping is overdue and has no TCP ACK, and a test connection did not succeed either.
    Unreachable,
    /// No ping connection is open. This is not a fault, because established connections may still
    /// work: a stopping apiserver closes its port first, and a full conntrack table blocks only new
    /// flows.
    Unmeasured,
}

impl Interval {
    fn is_on_time(self) -> bool {
        matches!(self, Interval::Good | Interval::Delayed)
    }
}

/// An endpoint's recent ping outcomes, one per one-second interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PingHistory {
    /// Bit masks of the last 32 intervals, with the newest in bit 0. A bit is set in `good` if all
    /// answers arrived in time, in `late` if an answer was late or missing, and in `delayed` if it
    /// was late, missing or delayed.
    good: u32,
    late: u32,
    delayed: u32,
    /// For how many one-second intervals the current ping has been overdue.
    unanswered: u32,
    /// How many of the most recent intervals in a row were [`Interval::Unreachable`].
    unreachable: u32,
    /// The newest outcome; [`None`] if that interval was inconclusive.
    newest: Option<Interval>,
}

impl PingHistory {
    /// Records the outcome of one ping interval. If this node is `offline` (it reaches no remote
    /// endpoint), the interval counts as neither good nor late, so that the endpoints are not
    /// blamed for this node's outage.
    pub(super) fn push(&mut self, interval: Option<Interval>, offline: bool) {
        self.newest = interval;
        let Some(interval) = interval else {
            return;
        };
        self.unanswered = match interval {
            Interval::Unanswered | Interval::Unreachable => self.unanswered.saturating_add(1),
            _ => 0,
        };
        self.unreachable = match interval {
            Interval::Unreachable => self.unreachable.saturating_add(1),
            _ => 0,
        };
        if !offline {
            let is_late = !interval.is_on_time() && interval != Interval::Unmeasured;
            self.good = self.good << 1 | u32::from(interval.is_on_time());
            self.late = self.late << 1 | u32::from(is_late);
            self.delayed = self.delayed << 1 | u32::from(is_late || interval == Interval::Delayed);
        }
    }

    /// Resets the counts of how many seconds the endpoint has left a ping unanswered. Called when
    /// the endpoint responds to a ping or a dial, or when the ping connection closes.
    ///
    /// One silence, as in a boot or a freeze, is not slowness. So one that is long enough to pass for that
    /// now counts as a single late interval, unless it directly follows other late pings.
    pub(super) fn end_silence(&mut self) {
        let before = self.late.unbounded_shr(self.unanswered);
        if self.unanswered >= FAULT_INTERVALS - 1 && count_last(before, FAULT_INTERVALS) == 0 {
            let older = u32::MAX.unbounded_shl(self.unanswered);
            self.late = self.late & older | 1;
            self.delayed = self.delayed & older | 1;
        }
        self.unanswered = 0;
        self.unreachable = 0;
    }

    pub(super) fn unanswered(&self) -> u32 {
        self.unanswered
    }

    pub(super) fn unreachable(&self) -> u32 {
        self.unreachable
    }

    pub(super) fn is_unmeasured(&self) -> bool {
        self.newest == Some(Interval::Unmeasured)
    }

    pub(super) fn is_unreachable(&self) -> bool {
        self.unreachable > 0
    }

    pub(super) fn is_slow(&self) -> bool {
        self.late_of_last(2 * FAULT_INTERVALS) >= FAULT_INTERVALS
    }

    /// Whether at least half of the recent pings have waited, even if they were not late.
    pub(super) fn has_backlog(&self) -> bool {
        self.delayed_of_last(2 * FAULT_INTERVALS) >= FAULT_INTERVALS
    }

    /// Whether the newest interval is conclusive, and the last conclusive one was late.
    pub(super) fn is_late_now(&self) -> bool {
        self.newest.is_some() && self.late_of_last(1) == 1
    }

    pub(super) fn delayed_of_last(&self, intervals: u32) -> u32 {
        count_last(self.delayed, intervals)
    }

    pub(super) fn late_of_last(&self, intervals: u32) -> u32 {
        count_last(self.late, intervals)
    }

    pub(super) fn good_of_last(&self, intervals: u32) -> u32 {
        count_last(self.good, intervals)
    }

    /// Whether pings were answered in time in the newest second, and in at least `intervals - 1` of
    /// the last `intervals` seconds.
    pub(super) fn is_good_for(&self, intervals: u32) -> bool {
        self.newest.is_some_and(Interval::is_on_time)
            && self.good_of_last(intervals) + 1 >= intervals
    }
}

fn count_last(mask: u32, intervals: u32) -> u32 {
    (mask & ((1 << intervals) - 1)).count_ones()
}
