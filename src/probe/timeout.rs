//! A timeout that does not count the time in which this agent waits for the CPU.
//!
//! If the agent is starved of CPU, a plain timeout can expire before the agent has done its own
//! part of a probe, and a healthy apiserver gets the blame. But ignoring timeouts during starvation
//! would hide real faults. So the timeout runs in steps: if the agent wakes late from a step, the
//! remaining steps are postponed by that delay.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

/// A timeout is split into this many steps. Each step polls the future at least once, even if the
/// agent is starved of CPU. Most probes finish within the first step.
const STEPS: u32 = 8;

/// Awaits `work`, and returns [`None`] if it takes longer than `limit`. If this process is starved
/// of CPU and its timers fire late, the limit is extended by that delay.
pub(super) async fn within<T>(limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    let (mut work, mut begun) = (pin!(work), Instant::now());
    for step in 1..=STEPS {
        let passed = limit * step / STEPS;
        let result = timeout_at(begun + passed, &mut work).await;
        // If this task woke up late, postpone the remaining deadlines by the delay. A delay of up
        // to half a step is normal timer jitter, and is not counted.
        begun += begun.elapsed().saturating_sub(passed + limit / STEPS / 2);
        if let Ok(result) = result {
            return Some(result);
        }
    }
    None
}
