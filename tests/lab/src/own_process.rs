//! Runs a test in a process of its own, by starting the test's executable again.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

/// Runs the current test again with `command`. Calls `body` in that process, and fails in this
/// process if `body` fails. The environment variable `marker` tells the two processes apart.
pub(crate) fn run_test(
    marker: &str,
    command: impl FnOnce(PathBuf) -> Command,
    output: fn() -> Stdio,
    body: impl FnOnce() -> Result<()>,
) -> Result<()> {
    // The test harness names each thread after its test.
    let thread = std::thread::current();
    let test = thread.name().context("this is not the thread of a test")?;
    if let Some(started) = std::env::var_os(marker) {
        std::fs::write(started, test)?;
        return body();
    }
    // The harness succeeds without running anything if no test has this name, so the test has to
    // record its start.
    let started = tempfile::NamedTempFile::new()?;
    let mut command = command(std::env::current_exe()?);
    command
        .args([
            test,
            "--exact",
            "--include-ignored",
            "--nocapture",
            "--quiet",
            "--test-threads=1",
        ])
        .env(marker, started.path());
    let output = command
        .stdout(output())
        .stderr(output())
        .output()
        .with_context(|| format!("cannot run {}", command.get_program().display()))?;
    eprint!(
        "{}",
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
    );
    ensure!(
        output.status.success(),
        "{test} failed in its own process ({})",
        output.status
    );
    ensure!(
        std::fs::read_to_string(started.path())? == test,
        "there is no test named {test}"
    );
    Ok(())
}
