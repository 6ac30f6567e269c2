//! Short notation for durations, common limits, and polling.
//!
//! A busy machine can exceed any upper bound of a real time. An ordinary run therefore checks what
//! happens and in which order, and has time limits only to end a test that hangs. A strict run
//! (`PRISMESH_BOUNDS=strict`) checks the promised times too.

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use tokio::time::{Instant, sleep};

use crate::procfs::load_in_words;

/// Limit for a process to start, on a busy machine.
pub const START_TIMEOUT: Duration = secs(20);
/// Limit for all events that have no promised time.
pub const TIMEOUT: Duration = secs(10);
pub const POLL_INTERVAL: Duration = millis(20);

/// Extra time for a busy machine. It is added to each promised time, unless the run is strict.
const SLACK: Duration = secs(60);

/// Whether this run checks the promised times. It then needs an idle machine, and agents need an
/// optimised build.
pub fn is_strict() -> bool {
    std::env::var("PRISMESH_BOUNDS").is_ok_and(|bounds| bounds == "strict")
}

/// The time that this run allows for something that is promised within `promised`.
pub fn allowed(promised: Duration) -> Duration {
    if is_strict() {
        promised
    } else {
        promised + SLACK
    }
}

/// Whether a test should go on with a check that holds only if `took` is at most `limit`.
///
/// For example, a fault of 3 s must reset nothing, but a busy machine can stretch it until a reset
/// is right. With `PRISMESH_BOUNDS=strict`, no check is skipped.
pub fn was_in_time(took: Duration, limit: Duration) -> bool {
    is_strict() || took <= limit
}

pub const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

pub const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub fn whole_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// As tokio's `timeout`, but the error gives the limit and the machine's load.
pub async fn timeout<T>(limit: Duration, future: impl IntoFuture<Output = T>) -> Result<T> {
    tokio::time::timeout(limit, future)
        .await
        .map_err(|_| anyhow!("timed out after {limit:?}, at {}", load_in_words()))
}

/// Polls a condition until it is true, and returns how long that took; [`None`] after `timeout`.
pub async fn time_until(
    timeout: Duration,
    mut condition: impl AsyncFnMut() -> bool,
) -> Option<Duration> {
    let begin = Instant::now();
    loop {
        // The last check begins after the timeout, because this task itself may have been stalled
        // until then.
        let is_last = begin.elapsed() >= timeout;
        if condition().await {
            return Some(begin.elapsed());
        }
        if is_last {
            return None;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// As [`time_until`], but it is an error to take longer than [`allowed`]. `what` describes the
/// condition in the error.
pub async fn wait_until(
    what: &str,
    promised: Duration,
    condition: impl AsyncFnMut() -> bool,
) -> Result<Duration> {
    let timeout = allowed(promised);
    time_until(timeout, condition)
        .await
        .with_context(|| format!("not within {timeout:?}, at {}: {what}", load_in_words()))
}
