//! Checks of a guarantee, the times that a run allows, and repeated attempts.

use std::fmt;
use std::time::Duration;

use anyhow::Result;
use lab::netns;
use tokio::sync::{Mutex, MutexGuard};

/// Whether the guaranteed times are checked.
pub(crate) fn is_strict() -> bool {
    std::env::var("PRISMESH_BOUNDS").is_ok_and(|bounds| bounds == "strict")
}

/// An ordinary run allows this many times the guaranteed time.
const ORDINARY_FACTOR: u32 = 5;

/// The time that this run allows for something that is guaranteed within `guaranteed`.
pub(crate) fn allowed(guaranteed: Duration) -> Duration {
    if is_strict() { guaranteed } else { guaranteed * ORDINARY_FACTOR }
}

/// The time for a strict or for an ordinary run.
pub(crate) fn strict_or_ordinary(strict: Duration, ordinary: Duration) -> Duration {
    if is_strict() { strict } else { ordinary }
}

/// One statement about an attempt.
struct Check {
    holds: bool,
    description: String,
}

/// The checks of one attempt.
#[derive(Default)]
pub(crate) struct Checks(Vec<Check>);

impl Checks {
    /// Adds a statement, whether it holds, and what was measured.
    pub(crate) fn add(&mut self, holds: bool, statement: &str, measured: impl fmt::Display) {
        self.0.push(Check { holds, description: format!("{statement}: {measured}") });
    }

    fn all_hold(&self) -> bool {
        self.0.iter().all(|check| check.holds)
    }
}

impl fmt::Display for Checks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0
            .iter()
            .try_for_each(|check| writeln!(f, "  {} {}", if check.holds { "ok    " } else { "FAILED" }, check.description))
    }
}

/// Waits for this test's turn, whatever `--test-threads` says. Each test loads a whole cluster and measures delays, so on two cores
/// tests that run side by side would measure each other.
fn lock_machine() -> MutexGuard<'static, ()> {
    static MACHINE: Mutex<()> = Mutex::const_new(());
    MACHINE.blocking_lock()
}

/// As [`check_guarantee`], in a network namespace.
pub(crate) fn check_guarantee_in_namespace(attempt: impl AsyncFnMut(&mut Checks) -> Result<()>) {
    // The process in the namespace takes its own lock.
    let _machine = (!netns::is_inside()).then(lock_machine);
    let check = || {
        check_guarantee(attempt);
        Ok(())
    };
    netns::run_test_inside(check).unwrap_or_else(|error| panic!("{error:#}"));
}

/// Runs a test of a guarantee, and prints all measurements.
///
/// An ordinary run makes one attempt. A strict run makes up to three, of which two must succeed: even on an idle machine a
/// single attempt may be disturbed.
pub(crate) fn check_guarantee(mut attempt: impl AsyncFnMut(&mut Checks) -> Result<()>) {
    let title = std::thread::current().name().unwrap_or_default().to_owned();
    assert!(!(is_strict() && cfg!(debug_assertions)), "strict bounds need a release build: cargo test --release");
    let _machine = lock_machine();
    let (attempts, needed) = if is_strict() { (3, 2) } else { (1, 1) };
    let (mut succeeded, mut failures) = (0, Vec::new());
    for number in 1..=attempts {
        let mut checks = Checks::default();
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let result = runtime.block_on(attempt(&mut checks));
        drop(runtime);
        let error = result.err().map(|error| format!("  FAILED {error:#}\n")).unwrap_or_default();
        let text = format!("{title} (attempt {number} of {attempts})\n{checks}{error}");
        print(&text);
        if error.is_empty() && checks.all_hold() {
            succeeded += 1;
        } else {
            failures.push(text);
        }
        if succeeded == needed {
            return;
        }
        if failures.len() > attempts - needed {
            break;
        }
    }
    panic!("{title}: {} of {attempts} attempts failed\n{}", failures.len(), failures.concat());
}

#[expect(clippy::print_stdout, reason = "the harness captures what the print macros print")]
fn print(text: &str) {
    println!("{text}");
}
