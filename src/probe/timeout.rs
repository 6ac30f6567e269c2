//! A timeout that does not count this agent's own scheduling delay.
//!
//! Each phase of a probe must be polled several times. If the agent is starved of CPU, a plain
//! timeout expires first, and blames a healthy apiserver. Ignoring such timeouts would hide real
//! faults. The timeout is therefore divided into steps, and a step that ends late postpones the
//! remaining steps.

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
        // Extend the deadline by the scheduling delay. Up to half a step counts as normal jitter.
        begun += begun.elapsed().saturating_sub(passed + limit / STEPS / 2);
        if let Ok(result) = result {
            return Some(result);
        }
    }
    None
}
