//! The wall clock, and the shared tick that aligns this process's periodic timers.

use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use crate::world::{Clock, WallClock};

/// The clock that makes periodic timers fire together, so that an idle agent wakes less often. The
/// shared schedule starts at a random offset.
///
/// tokio's timer wheel has 64 ms slots, counted from the runtime's start, and a timer in the middle
/// of a slot costs two wake-ups. The offset therefore falls 1 ms before a slot boundary. The offset
/// counts from the first use of `TICKS`, so that use must come right after the runtime starts.
pub(crate) static TICKS: LazyLock<Clock> = LazyLock::new(|| {
    Clock::start()
        .with_tick(Instant::now() + Duration::from_millis(64 * rand::random_range(1..=80) - 1))
});

/// The clock of this machine.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl WallClock for SystemClock {
    #[expect(
        clippy::disallowed_methods,
        reason = "this is the seam through which all others ask"
    )]
    fn now(&self) -> SystemTime {
        SystemTime::now()
    }
}
