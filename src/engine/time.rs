//! The engine's notion of time. The driver passes the current time with every event; the engine
//! never reads a clock.

use std::ops::{Add, AddAssign, Sub};
use std::time::Duration;

/// A point in time: nanoseconds since the agent's start.
///
/// Unlike [`std::time::Instant`], a test can construct any value. Arithmetic saturates, at 584
/// years.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Moment(u64);

impl Moment {
    /// The agent's start.
    pub const START: Moment = Moment(0);

    /// The moment this many nanoseconds after the agent's start.
    pub(crate) const fn from_nanos(nanos: u64) -> Moment {
        Moment(nanos)
    }

    /// Nanoseconds since the agent's start.
    pub(crate) const fn as_nanos(self) -> u64 {
        self.0
    }

    /// The time from `earlier` to `self`; zero if `earlier` is later.
    pub const fn since(self, earlier: Moment) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Moment {
    type Output = Moment;

    fn add(self, duration: Duration) -> Moment {
        Moment(self.0.saturating_add(nanos(duration)))
    }
}

impl Sub<Duration> for Moment {
    type Output = Moment;

    fn sub(self, duration: Duration) -> Moment {
        Moment(self.0.saturating_sub(nanos(duration)))
    }
}

impl AddAssign<Duration> for Moment {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

/// The common starting point of a node's periodic timers. Each node picks it at random.
///
/// The timers therefore fire together, and wake the process only once. That saves CPU, because a
/// wake-up costs more than most timers' work. Timeouts are not aligned in this way.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tick(pub(crate) Moment);

impl Tick {
    /// Stretches `interval` by 2.4%, so that 250 ms becomes 256 ms and 1 s becomes 1,024 ms. This
    /// saves CPU: tokio's timer wheel has 64 ms slots, and a timer in the middle of a slot costs
    /// two wake-ups.
    pub(crate) fn period(interval: Duration) -> Duration {
        interval * 128 / 125
    }

    /// The first time later than `after` at which a timer with this non-zero `interval` fires.
    pub(crate) fn next(self, after: Moment, interval: Duration) -> Moment {
        let period = nanos(Tick::period(interval));
        let passed = (after.0 % period + period - self.0.0 % period) % period;
        after + Duration::from_nanos(period - passed)
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_ticks_are_among_the_fast_ticks_at_any_phase() {
        let at = |millis| Moment::START + Duration::from_millis(millis);
        let next = |after, millis| Tick(at(3_000)).next(at(after), Duration::from_millis(millis));
        assert_eq!(
            [0, 951, 952].map(|now| next(now, 1_000)),
            [952, 952, 1_976].map(at)
        );
        assert_eq!(
            [0, 951, 952].map(|now| next(now, 250)),
            [184, 952, 1_208].map(at)
        );
    }
}
