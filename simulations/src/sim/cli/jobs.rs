//! Runs in child processes. Only the first run of a process is repeatable, and a run that hangs
//! must not block the others.

use std::fs::File;
use std::io::IsTerminal as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::Context as _;
use tokio::time::Instant;

use crate::sim::results::outcome::Outcome;
use crate::sim::results::read_json;

/// In seconds.
pub(super) const DEFAULT_TIMEOUT: u64 = 300;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How many bytes at the end of a crashed child's standard error are kept.
const MAX_STDERR: usize = 2_000;

/// How a user starts this program.
pub(super) const PROGRAM: &str = "cargo run --release -p simulations --";

/// One call of `run`.
#[derive(Clone, Debug)]
pub(super) struct Job {
    pub(super) scenario: String,
    pub(super) seed: u64,
    /// Arguments after `run`.
    pub(super) arguments: Vec<String>,
}

impl Job {
    /// Adds arguments.
    pub(super) fn with<const N: usize>(mut self, arguments: [&str; N]) -> Job {
        self.arguments.extend(arguments.map(str::to_owned));
        self
    }

    /// The outcome of a run that did not reach its end.
    pub(super) fn aborted(&self, errors: Vec<String>) -> Outcome {
        let command = command_line(&self.arguments);
        Outcome {
            scenario: self.scenario.clone(),
            seed: self.seed,
            command,
            errors,
            ..Outcome::default()
        }
    }

    pub(super) fn timed_out(&self, seconds: u64) -> Outcome {
        self.aborted(vec![format!("not finished after {seconds} s")])
    }

    fn run(&self, timeout: u64) -> anyhow::Result<Outcome> {
        let dir = tempfile::tempdir().context("cannot create a directory for a run")?;
        let (json, stderr) = (dir.path().join("outcome.json"), dir.path().join("stderr"));
        let mut child = Command::new(std::env::current_exe().context("cannot find this program")?)
            .arg("run")
            .args(&self.arguments)
            .args(["--child", "--json"])
            .arg(&json)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(File::create(&stderr)?)
            // Ctrl-C reaches only the parent. Children end when their standard input closes.
            .process_group(0)
            .spawn()
            .context("cannot start a run")?;
        let Some(status) =
            wait(&mut child, Duration::from_secs(timeout)).context("cannot wait for a run")?
        else {
            return Ok(self.timed_out(timeout));
        };
        read_json(&json).or_else(|_| {
            let stderr = std::fs::read(&stderr)?;
            let end = String::from_utf8_lossy(&stderr[stderr.len().saturating_sub(MAX_STDERR)..]);
            Ok(self.aborted(vec![format!("{status}: {}", end.trim())]))
        })
    }
}

/// The shell command that calls `run` with these arguments.
pub(super) fn command_line(arguments: &[String]) -> String {
    let quoted = |word: &String| {
        if is_plain(word) {
            word.clone()
        } else {
            format!("'{}'", word.replace('\'', r"'\''"))
        }
    };
    format!(
        "{PROGRAM} run {}",
        arguments.iter().map(quoted).collect::<Vec<_>>().join(" ")
    )
}

fn is_plain(word: &str) -> bool {
    !word.is_empty()
        && word
            .chars()
            .all(|sign| sign.is_ascii_alphanumeric() || "-_./:=".contains(sign))
}

/// Waits for the child. Kills it after the timeout, and then returns [`None`].
fn wait(child: &mut Child, timeout: Duration) -> std::io::Result<Option<ExitStatus>> {
    let begun = Instant::now();
    while begun.elapsed() < timeout {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    child.kill()?;
    child.wait()?;
    Ok(None)
}

/// Runs `parallel` jobs at a time, each for at most `timeout` seconds. The outcomes are in the
/// order of the jobs.
pub(super) fn run_all(jobs: &[Job], parallel: usize, timeout: u64) -> anyhow::Result<Vec<Outcome>> {
    let next = &AtomicUsize::new(0);
    let (sender, receiver) = mpsc::channel();
    std::thread::scope(|scope| {
        for sender in vec![sender; parallel.max(1)] {
            scope.spawn(move || {
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    if jobs
                        .get(index)
                        .is_none_or(|job| sender.send((index, job.run(timeout))).is_err())
                    {
                        return;
                    }
                }
            });
        }
        let mut outcomes = vec![Outcome::default(); jobs.len()];
        for (done, (index, outcome)) in (1..).zip(receiver) {
            outcomes[index] = outcome?;
            show_progress(&format!("{done} of {} runs", jobs.len()));
        }
        show_progress("");
        Ok(outcomes)
    })
}

/// Replaces the current line of a terminal.
fn show_progress(text: &str) {
    if std::io::stderr().is_terminal() {
        eprint!("\r\x1b[K{text}");
    }
}

pub(super) fn cores() -> usize {
    std::thread::available_parallelism().map_or(2, std::num::NonZero::get)
}
