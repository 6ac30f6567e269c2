//! Allows a burst of actions, and then limits their rate.

use std::time::Duration;

use tokio::time::Instant;

#[derive(Clone)]
pub(crate) struct TokenBucket {
    capacity: u32,
    time_per_token: Duration,
    /// When the bucket is full again.
    refilled: Instant,
}

impl TokenBucket {
    /// Creates a bucket that starts full, and regains one token every `time_per_token`.
    pub(crate) fn new(capacity: u32, time_per_token: Duration) -> TokenBucket {
        TokenBucket {
            capacity,
            time_per_token,
            refilled: Instant::now(),
        }
    }

    /// Takes one token. Returns false if the bucket is empty.
    pub(crate) fn take(&mut self) -> bool {
        let now = Instant::now();
        let refilled = self.refilled.max(now) + self.time_per_token;
        let has_token = refilled <= now + self.capacity * self.time_per_token;
        if has_token {
            self.refilled = refilled;
        }
        has_token
    }
}
