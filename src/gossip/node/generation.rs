//! Generations: the start counter of this node's gossip.
//!
//! If a node returned under its old generation, chitchat would take it for its dead former self,
//! for minutes. So a generation is higher than all before, and is stored before it is used. It is
//! the time of day in milliseconds, or one more than the last generation if that is higher: the
//! clock makes up for a lost disk, and the disk for a clock that went back. If both fail, other
//! nodes still hold the former generation, and this node then starts a generation above that.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{Instant, timeout};
use tracing::warn;

use crate::world::{DISK_TIMEOUT, Store, World};

/// The file of the last generation, in the state directory.
const FILE: &str = "generation";
const MAX_FILE: usize = 64;
/// The backoff before a restart doubles from the minimum to the maximum. A generation that has
/// lasted for the maximum resets it.
const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// Starts and ends the generations of one run of the task.
pub(super) struct Generations {
    file: PathBuf,
    /// The last generation that was started; 0 before the first.
    last: u64,
    /// [`None`] before the first generation, between two generations, and after this node was
    /// removed.
    running_since: Option<Instant>,
    backoff: Backoff,
}

impl Generations {
    pub(super) fn new(now: Instant, state_dir: &Path) -> Generations {
        Generations {
            file: state_dir.join(FILE),
            last: 0,
            running_since: None,
            backoff: Backoff::new(now),
        }
    }

    pub(super) fn has_started(&self) -> bool {
        self.last > 0
    }

    pub(super) fn is_running(&self) -> bool {
        self.running_since.is_some()
    }

    pub(super) fn may_start(&self, now: Instant) -> bool {
        !self.is_running() && self.backoff.is_over(now)
    }

    /// Returns a generation above `floor` and above all earlier generations. It is stored already,
    /// if the disk works.
    pub(super) async fn start(&mut self, now: Instant, world: &World, floor: u64) -> u64 {
        let before = self.read(&*world.store).await.max(self.last).max(floor);
        (self.last, self.running_since) = (
            before.saturating_add(1).max(world.wall.unix_millis()),
            Some(now),
        );
        // The store reports and repeats a failed write.
        let _ = disk(
            world
                .store
                .write(&self.file, format!("{}\n", self.last).as_bytes()),
        )
        .await;
        self.last
    }

    pub(super) fn end(&mut self, now: Instant, has_failed: bool) {
        if let Some(since) = self.running_since.take() {
            self.backoff.ended(now, since, has_failed);
        }
    }

    /// The stored generation; 0 if there is none.
    async fn read(&self, store: &dyn Store) -> u64 {
        let problem = match disk(store.read(&self.file, MAX_FILE)).await {
            Ok(bytes) => match std::str::from_utf8(&bytes)
                .ok()
                .and_then(|text| text.trim().parse().ok())
            {
                Some(generation) if generation < u64::MAX => return generation,
                _ => "it contains no generation".to_owned(),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => return 0,
            Err(error) => error.to_string(),
        };
        warn!(path = %self.file.display(), %problem, "cannot read the generation; it is taken from the clock");
        0
    }
}

async fn disk<T>(operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(DISK_TIMEOUT, operation).await?
}

/// Decides when the next generation may start. Each generation adds an id to the digests of all
/// core members, so generations that end soon are followed by longer and longer pauses.
struct Backoff {
    next: Instant,
    /// The pause after the next end.
    pause: Duration,
}

impl Backoff {
    fn new(now: Instant) -> Backoff {
        Backoff {
            next: now,
            pause: Duration::ZERO,
        }
    }

    fn is_over(&self, now: Instant) -> bool {
        now >= self.next
    }

    /// The generation that began at `since` has ended. The next generation starts at once only
    /// after the first planned end.
    fn ended(&mut self, now: Instant, since: Instant, has_failed: bool) {
        let pause = if now >= since + MAX_PAUSE {
            Duration::ZERO
        } else {
            self.pause
        };
        let pause = if has_failed {
            pause.max(MIN_PAUSE)
        } else {
            pause
        };
        self.next = now + pause;
        self.pause = (2 * pause).clamp(MIN_PAUSE, MAX_PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(crate = "lab::virtual_time")]
    async fn pauses_after_failures_grow_from_1_to_60_s() {
        let now = Instant::now();
        let mut backoff = Backoff::new(now);
        assert!(backoff.is_over(now));
        let mut pauses = Vec::new();
        for _ in 0..8 {
            backoff.ended(now, now, true);
            pauses.push((backoff.next - now).as_secs());
        }
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 60, 60]);
        backoff.ended(now + MAX_PAUSE, now, true);
        assert_eq!(
            backoff.next,
            now + MAX_PAUSE + MIN_PAUSE,
            "a long life clears the record"
        );
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn after_a_planned_end_only_the_first_restart_is_immediate() {
        let now = Instant::now();
        let mut backoff = Backoff::new(now);
        backoff.ended(now, now, false);
        assert!(backoff.is_over(now));
        backoff.ended(now, now, false);
        assert!(!backoff.is_over(now));
    }
}
