//! Runs in child processes. A run is repeatable only as the first one of its process, and one that hangs must not block others.

use std::collections::VecDeque;
use std::fs::File;
use std::io::Read as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Mutex, PoisonError, mpsc};
use std::time::Duration;

use anyhow::Context as _;
use tokio::time::Instant;

use super::selection::quoted;
use crate::sim::results::outcome::Outcome;
use crate::sim::results::{self, Results};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Length of the end of a failed child's standard error that is kept, in bytes.
const MAX_STDERR: usize = 2_000;

#[derive(Clone, Debug)]
pub(crate) struct Job {
    /// Name of the scenario, if the run has no results.
    pub(crate) name: String,
    pub(crate) seed: u64,
    /// Arguments after `run`.
    pub(crate) arguments: Vec<String>,
}

impl Job {
    fn command(&self) -> String {
        format!("run {}", quoted(&self.arguments))
    }
}

pub(crate) fn timed_out(timeout: Duration) -> String {
    format!("not finished after {} s", timeout.as_secs_f64())
}

pub(crate) struct FinishedRun {
    pub(crate) outcome: Outcome,
    pub(crate) seconds: f64,
}

pub(crate) fn play(job: &Job, timeout: Duration) -> anyhow::Result<FinishedRun> {
    let dir = tempfile::tempdir().context("cannot create a directory for a run")?;
    let (json, words) = (dir.path().join("outcome.json"), dir.path().join("words"));
    let output = File::create(&words).context("cannot create a file for a run")?;
    let begun = Instant::now();
    let mut child = Command::new(std::env::current_exe().context("cannot find this program")?)
        .arg("run")
        .args(&job.arguments)
        .args(["--child", "--json"])
        .arg(&json)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(output)
        // Ctrl-C reaches only the parent. Children end when it does.
        .process_group(0)
        .spawn()
        .context("cannot start a run")?;
    let ended = wait(&mut child, begun + timeout)?;
    let seconds = begun.elapsed().as_secs_f64();
    let without_result =
        |what: String| Outcome { again: job.command(), ..Outcome::without_result(&job.name, job.seed, vec![what]) };
    let outcome = match ended {
        None => without_result(timed_out(timeout)),
        Some(status) => {
            let result = results::read_json::<Results>(&json).ok().and_then(Results::only);
            result.unwrap_or_else(|| without_result(format!("{status}: {}", end_of(&words))))
        }
    };
    Ok(FinishedRun { outcome, seconds })
}

/// Waits for the child, and kills it at the deadline.
fn wait(child: &mut Child, deadline: Instant) -> anyhow::Result<Option<ExitStatus>> {
    loop {
        if let Some(status) = child.try_wait().context("cannot wait for a run")? {
            return Ok(Some(status));
        }
        if Instant::now() >= deadline {
            child.kill().context("cannot end a run")?;
            child.wait().context("cannot wait for a run")?;
            return Ok(None);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn end_of(words: &Path) -> String {
    let mut all = Vec::new();
    let _ = File::open(words).and_then(|mut file| file.read_to_end(&mut all));
    String::from_utf8_lossy(&all[all.len().saturating_sub(MAX_STDERR)..]).trim().to_owned()
}

/// Runs all jobs, `at_once` at a time, and calls `ended` with the index and result of each.
pub(crate) fn run_all(
    jobs: &[Job],
    at_once: usize,
    timeout: Duration,
    mut ended: impl FnMut(usize, FinishedRun),
) -> anyhow::Result<()> {
    let waiting = Mutex::new((0..jobs.len()).collect::<VecDeque<_>>());
    let next = || waiting.lock().unwrap_or_else(PoisonError::into_inner).pop_front();
    let (done, all_done) = mpsc::channel();
    std::thread::scope(|scope| {
        for _ in 0..at_once.clamp(1, jobs.len().max(1)) {
            let (done, next) = (done.clone(), &next);
            scope.spawn(move || {
                while let Some(place) = next() {
                    let played = play(&jobs[place], timeout);
                    let failed = played.is_err();
                    if done.send((place, played)).is_err() || failed {
                        return;
                    }
                }
            });
        }
        drop(done);
        for (place, played) in all_done {
            ended(place, played?);
        }
        Ok(())
    })
}

pub(crate) fn cores() -> usize {
    std::thread::available_parallelism().map_or(2, std::num::NonZero::get)
}
