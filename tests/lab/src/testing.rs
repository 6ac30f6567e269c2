//! What the integration tests share: short durations and polling.

use std::time::Duration;

use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A duration in seconds.
pub const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// A duration in milliseconds.
pub const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Polls a condition every 20 ms until it is true, and returns how long that took; [`None`] after `timeout`.
pub async fn wait_until(timeout: Duration, condition: impl AsyncFn() -> bool) -> Option<Duration> {
    let begin = Instant::now();
    loop {
        // The last check begins after the timeout, because this task itself may have been stalled until then.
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
