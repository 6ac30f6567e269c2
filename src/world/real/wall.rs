//! The wall clock, and the shared tick that aligns this process's periodic timers.

use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use crate::world::{Clock, WallClock};

/// A shared tick for periodic timers, so that an idle agent wakes less often. Its phase is random.
///
/// tokio keeps distant timers in slots of 64 ms, which count from the start of the runtime. It wakes
/// up when a slot begins, and again for each later timer in the slot. A tick therefore lies in the
/// millisecond before a slot, if this value is first used at once after the start of the runtime.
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
