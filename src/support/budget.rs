//! Limits the CPU time spent on work that remote parties can trigger: gossip, admin requests,
//! and the verification of certificates.
//!
//! A limit on requests would not do, because one request can cost a thousand times as much as
//! another. The budget measures time instead, with tokio's clock. That clock stands still while a
//! simulation computes, so the budget changes nothing there.

use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

use crate::support::mutex::Mutex;

/// Each millisecond of work must be paid for with this many milliseconds of elapsed time. The work
/// therefore gets at most a fifth of the thread in the long run, unless [`MAX_PAUSE`] applies.
const PRICE: u32 = 5;
/// After an idle period, work may run for `CREDIT / PRICE` (200 ms) or a little more before it is
/// throttled. That is enough for a control-plane node to send a gossip update to 5,000 workers.
const CREDIT: Duration = Duration::from_secs(1);
/// The longest throttling delay. If the process is suspended in the middle of its work, that time
/// counts as work. Without this cap, a long delay would follow.
const MAX_PAUSE: Duration = Duration::from_millis(250);
/// After this much uninterrupted work, `pause` yields to other tasks.
const TURN: Duration = Duration::from_micros(200);

#[derive(Default)]
pub(crate) struct Budget {
    /// This many pieces of work run between two sleeps, whatever they cost.
    min_batch: u32,
    balance: Mutex<Balance>,
}

#[derive(Default)]
struct Balance {
    working_since: Option<Instant>,
    paid_at: Option<Instant>,
    /// The time spent working since the last sleep or yield.
    turn: Duration,
    /// The pieces of work since the last sleep.
    batch: u32,
}

impl Budget {
    /// A budget for cheap pieces of work that must keep a minimum rate. On a starved machine each piece
    /// seems costly, so a sleep after each one would leave only four a second.
    pub(crate) fn with_min_batch(min_batch: u32) -> Budget {
        Budget {
            min_batch,
            ..Budget::default()
        }
    }

    /// Runs `work`, and charges the time spent polling it to the budget. This does not throttle:
    /// `work` must call [`Budget::pause`] for that.
    pub(crate) async fn measure<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        poll_fn(|cx| {
            self.begin();
            let polled = work.as_mut().poll(cx);
            self.charge();
            polled
        })
        .await
    }

    /// Call this between two pieces of work. Sleeps if the time budget is used up, and otherwise
    /// yields to other tasks after each `TURN` of work. Cancel-safe.
    pub(crate) async fn pause(&self) {
        let debt = self.charge();
        let batch = self.balance.lock().batch.saturating_add(1);
        self.balance.lock().batch = batch;
        if !debt.is_zero() && batch >= self.min_batch {
            sleep(debt).await;
            self.balance.lock().batch = 0;
        } else if self.balance.lock().turn < TURN {
            return self.begin();
        } else {
            yield_now().await;
        }
        self.balance.lock().turn = Duration::ZERO;
        self.begin();
    }

    /// Starts timing a piece of work.
    fn begin(&self) {
        self.balance.lock().working_since = Some(Instant::now());
    }

    /// Charges the work since `begin`, and returns how long the caller must pause.
    fn charge(&self) -> Duration {
        let (now, mut account) = (Instant::now(), self.balance.lock());
        let began = account.working_since.take().unwrap_or(now);
        let paid_at = account.paid_at.unwrap_or(began).max(began) + (now - began) * PRICE;
        let paid_at = paid_at.min(now + CREDIT + MAX_PAUSE);
        account.paid_at = Some(paid_at);
        account.turn += now - began;
        paid_at - (now + CREDIT)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    async fn pause_after(budget: &Budget, work: Duration) -> Duration {
        let compute = async { tokio::time::advance(work).now_or_never() };
        budget.measure(compute).await;
        let begun = Instant::now();
        budget.measure(budget.pause()).await;
        begun.elapsed()
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn a_burst_needs_no_pause_and_a_suspension_only_a_short_one() {
        let budget = Budget::default();
        assert_eq!(pause_after(&budget, CREDIT / PRICE).await, Duration::ZERO);
        assert_eq!(pause_after(&budget, 100 * CREDIT).await, MAX_PAUSE);
        sleep(CREDIT).await;
        assert_eq!(pause_after(&budget, CREDIT / PRICE).await, Duration::ZERO);
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn a_batch_shares_one_pause_however_slow_its_pieces_are() {
        let budget = Budget::with_min_batch(4);
        let mut pauses = Vec::new();
        for _ in 0..8 {
            pauses.push(pause_after(&budget, CREDIT).await);
        }
        let batch = [Duration::ZERO, Duration::ZERO, Duration::ZERO, MAX_PAUSE];
        assert_eq!(pauses, batch.repeat(2));
    }
}
