//! A token bucket that limits replays: resending an unanswered ClientHello to another upstream.
//!
//! An overloaded control plane answers late, and each replay adds load. Ten new connections
//! therefore earn only one token. The bucket starts full, so that clients fail over quickly from a
//! hung upstream. Once pings show the hang, a replay to a healthy apiserver needs no token.

use std::sync::atomic::{AtomicU32, Ordering};

/// The burst size of the token bucket that limits resending ClientHellos to another upstream.
const MAX_REPLAY_TOKENS: u32 = 10;
/// The proxy earns the right to resend one ClientHello per this many new connections. While no
/// apiserver is better than another, that caps the extra handshakes at 10% in the long run.
const CONNECTIONS_PER_REPLAY_TOKEN: u32 = 10;

/// The bucket's level, in fractions of a token. Each new connection adds one fraction. A replay
/// costs a whole token, which is `CONNECTIONS_PER_REPLAY_TOKEN` fractions.
#[derive(Debug)]
pub(super) struct ReplayBudget(AtomicU32);

const FULL: u32 = MAX_REPLAY_TOKENS * CONNECTIONS_PER_REPLAY_TOKEN;

impl Default for ReplayBudget {
    fn default() -> ReplayBudget {
        ReplayBudget(AtomicU32::new(FULL))
    }
}

impl ReplayBudget {
    /// Adds the fraction of a token that one new connection earns.
    pub(super) fn refill(&self) {
        let _ = self
            .0
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |parts| {
                (parts < FULL).then(|| parts + 1)
            });
    }

    /// Takes the token needed to resend one ClientHello to another upstream. Returns false if there
    /// is none.
    pub(super) fn try_take(&self) -> bool {
        let less = |parts: u32| parts.checked_sub(CONNECTIONS_PER_REPLAY_TOKEN);
        self.0
            .try_update(Ordering::Relaxed, Ordering::Relaxed, less)
            .is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bucket_holds_ten_tokens_and_ten_connections_add_one() {
        let budget = ReplayBudget::default();
        budget.refill();
        assert_eq!((0..20).filter(|_| budget.try_take()).count(), 10);
        (0..9).for_each(|_| budget.refill());
        assert!(!budget.try_take());
        budget.refill();
        assert!(budget.try_take());
        assert!(!budget.try_take());
    }
}
