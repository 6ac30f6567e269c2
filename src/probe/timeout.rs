//! A timeout that leaves out the time for which this agent itself was late.
//!
//! A phase of a probe needs several turns of the thread. On a starved agent a plain timeout expires
//! before the phase has had them, and blames a healthy apiserver. To ignore such timeouts would not
//! do either, because a starved agent would never find a fault. The limit is therefore divided into
//! steps, and a step that ends late postpones the others.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

/// The work gets at least so many turns. Most probes end within the first step, and so cause no
/// further wake-up.
const STEPS: u32 = 8;

/// Returns the result of the work; [`None`] after `limit`.
pub(super) async fn within<T>(limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    let (mut work, mut begun) = (pin!(work), Instant::now());
    for step in 1..=STEPS {
        let passed = limit * step / STEPS;
        let result = timeout_at(begun + passed, &mut work).await;
        // All timers are a little late. Half a step of that is tolerated.
        begun += begun.elapsed().saturating_sub(passed + limit / STEPS / 2);
        if let Ok(result) = result {
            return Some(result);
        }
    }
    None
}
