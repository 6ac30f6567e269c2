//! The wall clock, and the shared tick that aligns this process's periodic timers.

use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use crate::world::{Clock, WallClock};

/// The clock that makes periodic timers fire together, so that an idle agent wakes less often.
///
/// The timers start at a random offset that lies 1 ms before the end of a 64 ms slot of tokio's
/// timer wheel, because a timer in the middle of a slot costs two wake-ups. tokio counts its slots
/// from the runtime's start, so first use `TICKS` right after the runtime starts.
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
