//! Rate-limits the logs of the agent and the root service, and keeps their last word true.
//!
//! Each log statement has a token bucket, so a statement that keeps firing does not suppress the
//! others. A line beyond the limit is *postponed*, and replaces the postponed line of the same
//! statement and endpoint. Postponed lines are written in their order: before the next line that is
//! within its limit, and otherwise after at most [`RELEASE_INTERVAL`]. Dropping them instead could
//! leave "not-ready" as the last line about an endpoint that is ready.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use crate::support::mutex::Mutex;
use crate::support::token_bucket::TokenBucket;

const BURST: u32 = 20;
const TIME_PER_LINE: Duration = Duration::from_mins(1);
const RELEASE_INTERVAL: Duration = Duration::from_secs(10);
/// Beyond this number, the oldest postponed line is dropped.
const MAX_POSTPONED: usize = 256;

static LIMITER: LazyLock<Mutex<Limiter>> = LazyLock::new(Mutex::default);

/// Where a line comes from, and what it is about.
#[derive(PartialEq)]
pub(super) struct Origin {
    /// The source file and line of the log statement.
    pub(super) statement: String,
    pub(super) endpoint: Option<SocketAddr>,
}

/// Applies the limit to one line, and returns the lines to write now. `format` makes the line from
/// the number of earlier lines that it replaces.
pub(super) fn submit(origin: Origin, format: impl FnOnce(u64) -> String) -> Vec<String> {
    LIMITER.lock().submit(origin, format)
}

/// Passes the postponed lines to `write` periodically.
pub(super) async fn release_postponed(write: impl Fn(&str)) -> ! {
    loop {
        tokio::time::sleep(RELEASE_INTERVAL).await;
        let lines = LIMITER.lock().release();
        for line in lines {
            write(&line);
        }
    }
}

#[derive(Default)]
struct Limiter {
    buckets: BTreeMap<String, TokenBucket>,
    /// The oldest first.
    postponed: VecDeque<Postponed>,
}

struct Postponed {
    origin: Origin,
    replaced: u64,
    line: String,
}

impl Limiter {
    fn submit(&mut self, origin: Origin, format: impl FnOnce(u64) -> String) -> Vec<String> {
        let bucket = self.buckets.entry(origin.statement.clone());
        let bucket = bucket.or_insert_with(|| TokenBucket::new(BURST, TIME_PER_LINE));
        if bucket.take() {
            let mut lines = self.release();
            lines.push(format(0));
            return lines;
        }

        let place = self.postponed.iter().position(|old| old.origin == origin);
        let old = place.and_then(|place| self.postponed.remove(place));
        let replaced = old.map_or(0, |old| old.replaced + 1);
        if self.postponed.len() == MAX_POSTPONED {
            self.postponed.pop_front();
        }
        self.postponed.push_back(Postponed {
            origin,
            replaced,
            line: format(replaced),
        });
        Vec::new()
    }

    fn release(&mut self) -> Vec<String> {
        let postponed = self.postponed.drain(..);
        postponed.map(|postponed| postponed.line).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn submit(limiter: &mut Limiter, statement: u32, port: u16, text: &str) -> Vec<String> {
        let origin = Origin {
            statement: statement.to_string(),
            endpoint: Some(([10, 0, 0, 1], port).into()),
        };
        limiter.submit(origin, |replaced| format!("{port} {text} {replaced}"))
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn flapping_costs_few_lines_and_ends_with_each_endpoints_state() {
        let mut limiter = Limiter::default();
        let mut lines = Vec::new();
        for state in ["not-ready", "ready"].repeat(50) {
            lines.extend(submit(&mut limiter, 1, 1, state));
        }
        assert_eq!(lines.len(), 20);
        assert!(submit(&mut limiter, 1, 2, "down").is_empty());
        assert_eq!(
            submit(&mut limiter, 2, 1, "removed"),
            ["1 ready 79", "2 down 0", "1 removed 0"]
        );
        assert!(limiter.release().is_empty());
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn postponed_lines_take_bounded_memory() {
        let mut limiter = Limiter::default();
        for port in 0..10_000 {
            submit(&mut limiter, 1, port, "added");
        }
        assert_eq!(limiter.release().len(), MAX_POSTPONED);
    }
}
