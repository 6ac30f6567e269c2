//! Rate limits for each source address, and for all of them together.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::Instant;

/// For requests that are expensive, or whose source address may be forged.
pub(super) const STRICT_LIMIT: Limit = Limit {
    per_address: 50,
    total: 5_000,
};
/// For the Reports of workers. The 256 workers behind one NAT can all acknowledge two pushes in a
/// second.
pub(super) const REPORT_LIMIT: Limit = Limit {
    per_address: 512,
    total: 32_768,
};
const WINDOW: Duration = Duration::from_secs(1);

/// Requests in one second.
#[derive(Clone, Copy)]
pub(super) struct Limit {
    per_address: u32,
    /// Above this number, requests are admitted at random, so that about this many pass.
    total: u32,
}

pub(super) struct RateLimiter {
    limit: Limit,
    since: Instant,
    admitted: HashMap<IpAddr, u32>,
    requests: u32,
    /// The requests of the previous window, which predict those of this window.
    before: u32,
}

impl RateLimiter {
    pub(super) fn new(now: Instant, limit: Limit) -> RateLimiter {
        RateLimiter {
            limit,
            since: now,
            admitted: HashMap::new(),
            requests: 0,
            before: 0,
        }
    }

    pub(super) fn admits(&mut self, now: Instant, from: IpAddr, rng: &mut StdRng) -> bool {
        let elapsed = now.saturating_duration_since(self.since);
        if elapsed >= WINDOW {
            let before = if elapsed < 2 * WINDOW {
                self.requests
            } else {
                0
            };
            *self = RateLimiter {
                before,
                ..RateLimiter::new(now, self.limit)
            };
        }
        // This check comes first, so that a flood from one address does not use up the limit of
        // all.
        if self
            .admitted
            .get(&from)
            .is_some_and(|admitted| *admitted >= self.limit.per_address)
        {
            return false;
        }
        self.requests = self.requests.saturating_add(1);
        let expected = self.before.max(self.requests);
        if expected > self.limit.total && rng.random_range(0..expected) >= self.limit.total {
            return false;
        }
        *self.admitted.entry(from).or_default() += 1;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_from_one_address_takes_nothing_from_others() {
        let (now, mut rng) = (Instant::now(), lab::seed::test_rng());
        let mut limiter = RateLimiter::new(now, STRICT_LIMIT);
        assert_eq!(
            (0..20_000)
                .filter(|_| limiter.admits(now, [10, 0, 0, 1].into(), &mut rng))
                .count(),
            50
        );
        assert!((2..=255).all(|host| limiter.admits(now, [10, 0, 0, host].into(), &mut rng)));
    }

    #[test]
    fn a_flood_from_many_addresses_is_thinned_out() {
        let (now, mut rng) = (Instant::now(), lab::seed::test_rng());
        let mut limiter = RateLimiter::new(now, STRICT_LIMIT);
        let mut flood = |at| {
            (0..20_000_u32)
                .filter(|host| limiter.admits(at, host.to_be_bytes().into(), &mut rng))
                .count()
        };
        flood(now);
        assert!((4_500..5_500).contains(&flood(now + WINDOW)));
    }
}
