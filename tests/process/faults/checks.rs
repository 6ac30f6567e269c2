//! Collects the assertions of a test with their measured values, so that all of them can be
//! printed.

use std::fmt;
use std::time::Duration;

use anyhow::Result;
use lab::needs::Need;
use lab::netns;
use lab::procfs::load_in_words;
use lab::time::is_strict;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::support::MachineLock;

/// Returns `strict` if this run checks the promised times (`PRISMESH_BOUNDS=strict`), and
/// `ordinary` otherwise.
pub(crate) fn strict_or_ordinary(strict: Duration, ordinary: Duration) -> Duration {
    if is_strict() { strict } else { ordinary }
}

struct Check {
    holds: bool,
    description: String,
}

/// The checks of one test.
#[derive(Default)]
pub(crate) struct Checks(Vec<Check>);

impl Checks {
    /// Adds a statement, whether it holds, and what was measured.
    pub(crate) fn add(&mut self, holds: bool, statement: &str, measured: impl fmt::Display) {
        self.0.push(Check {
            holds,
            description: format!("{statement}: {measured}"),
        });
    }

    fn all_hold(&self) -> bool {
        self.0.iter().all(|check| check.holds)
    }
}

impl fmt::Display for Checks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|check| {
            writeln!(
                f,
                "  {} {}",
                if check.holds { "ok    " } else { "FAILED" },
                check.description
            )
        })
    }
}

/// Limits how many of these tests run at once, whatever `--test-threads` says, because each puts a
/// whole cluster under load. In a strict run, which checks times, a test runs alone, or others
/// would distort its measurements. Otherwise two may run: on a busy machine, eight clusters slow
/// TLS handshakes so much that apiservers stay `suspect`.
#[tokio::main(flavor = "current_thread")]
async fn wait_for_turn() -> (SemaphorePermit<'static>, MachineLock) {
    static CLUSTERS: Semaphore = Semaphore::const_new(2);
    let cluster = CLUSTERS.acquire().await.expect("it is never closed");
    if is_strict() {
        (cluster, MachineLock::exclusive().await)
    } else {
        (cluster, MachineLock::shared().await)
    }
}

/// As [`check_guarantee`], for a cluster with the redirect.
pub(crate) fn check_guarantee_as_root(test: impl AsyncFnOnce(&mut Checks) -> Result<()>) {
    if Need::Nftables.is_missing() {
        return;
    }
    // The test runs itself again inside a namespace. Only the outer process waits for its turn
    // here, because the inner process takes its own lock.
    let _turn = (!netns::is_inside()).then(wait_for_turn);
    let check = || {
        check_guarantee(test);
        Ok(())
    };
    netns::run_root_test_inside(check).unwrap_or_else(|error| panic!("{error:#}"));
}

/// Runs a test of a guarantee, and prints all measurements.
pub(crate) fn check_guarantee(test: impl AsyncFnOnce(&mut Checks) -> Result<()>) {
    assert!(
        !(is_strict() && cfg!(debug_assertions)),
        "strict bounds need a release build: cargo test --release"
    );
    let _turn = wait_for_turn();
    let mut checks = Checks::default();
    let result = tokio::runtime::Runtime::new()
        .expect("a runtime")
        .block_on(test(&mut checks));
    println!("\n{checks}");
    result.unwrap_or_else(|error| panic!("{error:#}"));
    assert!(
        checks.all_hold(),
        "a guarantee does not hold, at {}",
        load_in_words()
    );
}
