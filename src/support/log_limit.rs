//! Rate-limits the logs of the agent and the root service.
//!
//! Each log statement has a separate token bucket. A short burst of messages is logged in full. A
//! statement that keeps firing is limited to one line a minute, and does not suppress the others.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use super::mutex::Mutex;
use super::token_bucket::TokenBucket;

const BURST: u32 = 20;
const TIME_PER_LINE: Duration = Duration::from_mins(1);

/// The rate limit of each log statement, by source file and line.
static STATEMENTS: LazyLock<Mutex<BTreeMap<(String, u32), Statement>>> =
    LazyLock::new(Mutex::default);

struct Statement {
    bucket: TokenBucket,
    suppressed: u64,
}

/// Applies the rate limit to the log statement at `file:line`. Returns [`None`] to drop the
/// message, and otherwise the number of messages dropped since the statement last logged.
pub(crate) fn admit(file: &str, line: u32) -> Option<u64> {
    let mut statements = STATEMENTS.lock();
    let statement = statements
        .entry((file.to_owned(), line))
        .or_insert_with(|| Statement {
            bucket: TokenBucket::new(BURST, TIME_PER_LINE),
            suppressed: 0,
        });
    if statement.bucket.take() {
        Some(std::mem::take(&mut statement.suppressed))
    } else {
        statement.suppressed += 1;
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(crate = "lab::virtual_time")]
    async fn flapping_costs_a_line_a_minute_and_hides_no_other_message() {
        let mut lines = Vec::new();
        for _ in 0..=1_200 {
            lines.extend(admit(file!(), 1));
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        assert_eq!((lines.len(), lines.last()), (20 + 10, Some(&119)));
        assert_eq!(admit(file!(), 2), Some(0));
    }
}
