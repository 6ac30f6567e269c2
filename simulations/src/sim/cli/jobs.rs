//! Runs jobs in child processes. Only the first run of a process is repeatable, and a run that
//! hangs must not block the others.

use std::io::{IsTerminal as _, Write as _};
use std::num::NonZero;
use std::ops::Range;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::{try_join, try_join_all};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Command;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tracing_subscriber::EnvFilter;

use super::progress::Progress;
use crate::sim::judge::{Figures, Record, Verdict};
use crate::sim::model::mutator::Mutator;
use crate::sim::plan::Plan;
use crate::sim::play::{self, Job};
use crate::sim::report::Report;
use crate::sim::report::timeline::Timeline;

/// Each line has a plan's name or `*`, the number of a promise that it breaks, a ceiling for the
/// mean seconds without a lease of a run, and a remark.
const KNOWN_FAILURES: &str = include_str!("../../../known-failures.txt");

/// The result of one job, which the child process sends to its parent.
#[derive(Serialize, Deserialize)]
struct Outcome {
    figures: Figures,
    verdict: Verdict,
    timeline: Timeline,
}

/// The options of all commands.
#[derive(Debug, clap::Args)]
pub struct RunOptions {
    /// The first seed. It determines all random numbers of a run
    #[arg(long, default_value_t = 1, value_name = "S")]
    seed: u32,
    /// Run with so many seeds, and add up the results
    #[arg(long, default_value = "1", value_name = "N")]
    seeds: NonZero<u16>,
    /// Give all agents a deliberate defect
    #[arg(long, value_name = "NAME")]
    mutator: Option<Mutator>,
    /// Give up a run after so many real seconds
    #[arg(long, default_value_t = 1_800, value_name = "SECONDS")]
    timeout: u64,
}

pub(super) struct Runner {
    pub(super) seeds: Range<u64>,
    mutator: Option<Mutator>,
    timeout: Duration,
    cores: Semaphore,
    pub(super) progress: Progress,
}

impl Runner {
    pub(super) fn new(options: &RunOptions) -> Runner {
        let first = u64::from(options.seed);
        Runner {
            seeds: first..first + u64::from(options.seeds.get()),
            mutator: options.mutator,
            timeout: Duration::from_secs(options.timeout),
            cores: Semaphore::new(std::thread::available_parallelism().map_or(2, NonZero::get)),
            progress: Progress::new(),
        }
    }

    /// Makes the progress bar wait for [`Runner::compare`] of this plan.
    pub(super) fn expect(&self, plan: &Plan) {
        self.progress.expect(plan, self.seeds.clone().count());
    }

    /// Runs a plan with each seed, with and without prismesh.
    pub(super) async fn compare(&self, name: &str, plan: &Plan) -> Result<Report> {
        let pair = |seed| try_join(self.run(plan, seed, true), self.run(plan, seed, false));
        let pairs = try_join_all(self.seeds.clone().map(pair)).await?;
        let mut report = Report::default();
        for (seed, (with, without)) in self.seeds.clone().zip(pairs) {
            report.with.add(&with.figures);
            report.without.add(&without.figures);
            report.verdict.add(seed, with.verdict);
            report.timelines = [with.timeline, without.timeline];
        }
        // Compare the two runs only if the plan has a load balancer. Otherwise the run without
        // prismesh gets an extra one that no fault hits, which would be unfair.
        if plan.cluster.balancer.is_some() {
            report.verdict.compare(&report.with, &report.without);
        }
        report.known_failures = self.known_failures(name, &report.with);
        Ok(report)
    }

    /// The promises that this plan is known to break, except the one that the mutator targets.
    /// Beyond its ceiling, a failure is new.
    fn known_failures(&self, name: &str, figures: &Figures) -> Vec<usize> {
        let seconds = figures.seconds_without_lease() / self.seeds.clone().count() as f64;
        let mut promises = Vec::new();
        for line in KNOWN_FAILURES.lines() {
            if let [plan, promise, ceiling, ..] = line.split_whitespace().collect::<Vec<_>>()[..]
                && (plan == name || plan == "*")
                && ceiling.parse().is_ok_and(|ceiling: f64| seconds <= ceiling)
            {
                promises.extend(promise.parse::<usize>().ok());
            }
        }
        promises.retain(|promise| {
            self.mutator
                .is_none_or(|mutator| mutator as usize != *promise)
        });
        promises
    }

    async fn run(&self, plan: &Plan, seed: u64, has_prismesh: bool) -> Result<Outcome> {
        let _core = self.cores.acquire().await?;
        let job = Job {
            plan: plan.clone(),
            seed,
            has_prismesh,
            mutator: self.mutator.filter(|_| has_prismesh),
        };
        let mut child = Command::new(std::env::current_exe()?)
            .arg("job")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let mut input = child.stdin.take().context("the input of a run")?;
        input.write_all(&serde_json::to_vec(&job)?).await?;
        drop(input);
        let output = child.stdout.take().context("the output of a run")?;
        let agents = if has_prismesh {
            plan.cluster.expand().len()
        } else {
            0
        };
        let read = async {
            let (mut lines, mut outcome) = (BufReader::new(output).lines(), String::new());
            while let Some(line) = lines.next_line().await? {
                if line.is_empty() {
                    self.progress.advance(agents);
                }
                outcome = line;
            }
            anyhow::Ok((child.wait().await?, outcome))
        };
        let (status, outcome) = timeout(self.timeout, read)
            .await
            .ok()
            .with_context(|| format!("seed {seed}: not finished after {:?}", self.timeout))??;
        ensure!(
            status.success(),
            "seed {seed}: the run has failed ({status})"
        );
        Ok(serde_json::from_str(&outcome)?)
    }
}

/// The child's part: reads a job from standard input, and writes an empty line for each simulated second, and
/// then its outcome.
pub(super) fn run_job() -> Result<()> {
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    // Make any panic fatal. Otherwise it would end only one task, and the bug could go unnoticed.
    let print_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print_panic(panic);
        std::process::exit(101);
    }));
    if let Ok(filter) = EnvFilter::try_from_default_env() {
        let logs = tracing_subscriber::fmt().with_writer(std::io::stderr);
        logs.with_env_filter(filter)
            .with_ansi(std::io::stderr().is_terminal())
            .with_timer(VirtualTime::default())
            .init();
    }
    let job: Job = serde_json::from_reader(std::io::stdin().lock())?;
    let (history, log) = play::run(&job, || _ = writeln!(std::io::stdout()))?;
    let record = Record::new(&job.plan, history, log)?;
    let outcome = Outcome {
        figures: Figures::of(&record),
        verdict: if job.has_prismesh {
            Verdict::of(&record)
        } else {
            Verdict::default()
        },
        timeline: Timeline::of(&record),
    };
    Ok(serde_json::to_writer(std::io::stdout().lock(), &outcome)?)
}

/// Stamps log lines with the virtual time since the first one.
#[derive(Default)]
struct VirtualTime(std::sync::OnceLock<tokio::time::Instant>);

impl tracing_subscriber::fmt::time::FormatTime for VirtualTime {
    fn format_time(
        &self,
        line: &mut tracing_subscriber::fmt::format::Writer<'_>,
    ) -> std::fmt::Result {
        let first = self.0.get_or_init(tokio::time::Instant::now);
        write!(line, "{:8.3}", first.elapsed().as_secs_f64())
    }
}
