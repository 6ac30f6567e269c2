//! A timeout that does not count the time in which this agent waits for the CPU.
//!
//! Each phase of a probe, such as the TLS handshake, needs the agent to run several times. If the
//! agent is starved of CPU, a plain timeout expires before that, and a healthy apiserver gets the
//! blame. Ignoring all timeouts during starvation would hide real faults. The timeout is therefore
//! divided into steps, and if the agent wakes late from a step, the remaining steps are postponed.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

/// A timeout is split into this many steps. Each step polls the future at least once, even if the
/// agent is starved of CPU. Most probes finish within the first step.
const STEPS: u32 = 8;

/// Awaits `work`. Returns [`None`] after `limit`, extended by this process's scheduling delays.
pub(super) async fn within<T>(limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    let (mut work, mut begun) = (pin!(work), Instant::now());
    for step in 1..=STEPS {
        let passed = limit * step / STEPS;
        let result = timeout_at(begun + passed, &mut work).await;
        // If this task woke up late, postpone the remaining deadlines by that delay. Ignore the
        // first half step of the delay, which is normal timer jitter.
        begun += begun.elapsed().saturating_sub(passed + limit / STEPS / 2);
        if let Ok(result) = result {
            return Some(result);
        }
    }
    None
}
