//! `run`: one run of one scenario.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, ValueEnum as _};
use lab::process;
use tokio::time::Instant;

use super::baselines;
use super::jobs::{Job, command_line};
use super::selection::ScenarioArgs;
use crate::sim::play::error_capture;
use crate::sim::play::run::{self, Forwarder, RunOptions, RunResult};
use crate::sim::results::outcome::Outcome;
use crate::sim::results::page;

/// Nodes with failed connections that the report of a run names.
const MAX_NAMED_NODES: usize = 20;

/// Number of violations that are shown per invariant.
const MAX_VIOLATIONS: usize = 5;

#[derive(Debug, Args)]
pub struct RunArgs {
    #[command(flatten)]
    selection: ScenarioArgs,
    /// Write a page to this file, with a timeline of the faults, the states of the endpoints, and
    /// what clients noticed.
    #[arg(long, value_name = "FILE", conflicts_with = "by")]
    html: Option<PathBuf>,
    /// Write the figures and failures to this file as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Show the agents' logs that match this `tracing` filter.
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
    /// What forwards the clients' traffic. With anything but prismesh, violations do not fail the
    /// run.
    #[arg(long = "forwarder", value_name = "FORWARDER", value_enum, default_value_t = Forwarder::Prismesh)]
    by: Forwarder,
    /// Repeat the run with the load balancer alone, and with a model of KubePrism's published
    /// rules, in place of prismesh.
    #[arg(long)]
    baselines: bool,
    /// End the run after this time, as failed.
    #[arg(long, value_name = "SECONDS")]
    timeout: Option<u64>,
    /// End when standard input closes, because the parent process has ended.
    #[arg(long, hide = true)]
    child: bool,
}

impl RunArgs {
    pub(super) fn execute(&self) -> anyhow::Result<bool> {
        if self.child {
            process::exit_with_stdin();
        }
        if let Some(seconds) = self.timeout {
            // A thread of its own, because an agent in an endless loop blocks the simulation's
            // thread.
            let outcome = self.job().timed_out(seconds);
            std::thread::spawn(move || {
                std::thread::sleep(Duration::from_secs(seconds));
                print_failure(&outcome);
                std::process::exit(1);
            });
        }
        let outcome = self.play()?;
        let passed = outcome.passed() || self.by != Forwarder::Prismesh;
        if !passed {
            print_failure(&outcome);
        }
        if let Some(path) = &self.json {
            write(path, &serde_json::to_string(&outcome)?)?;
        }
        if self.baselines {
            baselines::compare(&self.selection.job(), &outcome)?;
        }
        Ok(passed)
    }

    fn play(&self) -> anyhow::Result<Outcome> {
        let (scenario, plan) = self.selection.select()?;
        let (job, begun) = (self.job(), Instant::now());
        let options = RunOptions {
            log: self.log.clone(),
            mutation: self.selection.mutator,
            by: self.by,
            query: None,
        };
        let result = match run::run(&plan, job.seed, &options) {
            Ok(result) => result,
            // Without a panic or a logged error, the plan is at fault and not the agent.
            Err(error) if error_capture::captured().is_empty() => {
                return Err(self.selection.located(error));
            }
            Err(_) => return Ok(job.aborted(error_capture::captured())),
        };
        let command = command_line(&job.arguments);
        let mut outcome = Outcome {
            scenario: job.scenario,
            seed: job.seed,
            command,
            ..Outcome::of(&scenario, &result)
        };
        let violations: Vec<String> = self
            .selection
            .expect
            .iter()
            .filter_map(|bound| bound.violation(&outcome))
            .collect();
        outcome.failed_expectations.extend(violations);
        print(&outcome, &result, begun.elapsed());
        if let Some(path) = &self.html {
            write(path, &page::render(scenario.description, &result, &outcome))?;
            say!("written to {}", path.display());
        }
        Ok(outcome)
    }

    /// The job that repeats this run.
    fn job(&self) -> Job {
        match self
            .by
            .to_possible_value()
            .filter(|_| self.by != Forwarder::Prismesh)
        {
            Some(forwarder) => self
                .selection
                .job()
                .with(["--forwarder", forwarder.get_name()]),
            None => self.selection.job(),
        }
    }
}

fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

fn print(outcome: &Outcome, result: &RunResult, took: Duration) {
    let (nodes, seconds) = (result.names.len(), result.ended / 1_000);
    say!(
        "{}, seed {}: {nodes} nodes, {seconds} virtual s in {took:.1?}, hash {}",
        outcome.scenario,
        outcome.seed,
        result.hash
    );
    for (name, figure) in &outcome.figures {
        say!("  {name} {figure:.1}");
    }
    let mut failed: BTreeMap<&str, usize> = BTreeMap::new();
    for client in result.proxied().filter(|client| client.failed()) {
        *failed.entry(&result.names[client.node]).or_default() += 1;
    }
    for (node, count) in failed.iter().take(MAX_NAMED_NODES) {
        say!("  connections failed on {node}: {count}");
    }
    if failed.len() > MAX_NAMED_NODES {
        say!("  and on {} more nodes", failed.len() - MAX_NAMED_NODES);
    }
    for tally in &outcome.invariants {
        let how = match (tally.evaluated, tally.broken) {
            (0, 0) => "not exercised".to_owned(),
            (evaluated, 0) => format!("{evaluated} checks without violation"),
            (evaluated, broken) => format!("VIOLATED {broken} of {evaluated} times"),
        };
        say!("  {:>2} {:<25} {how}", tally.number, tally.name);
        for broken in tally.first.iter().take(MAX_VIOLATIONS) {
            say!("       at {} ms: {}", broken.at, broken.what);
        }
    }
    for (what, list) in outcome.other_failures() {
        for item in list.iter().take(2 * MAX_VIOLATIONS) {
            say!("  {what}: {item}");
        }
    }
}

pub(super) fn print_failure(outcome: &Outcome) {
    say!("FAILED: {}, seed {}", outcome.scenario, outcome.seed);
    for failure in outcome.failures() {
        say!("  {failure}");
    }
    say!("  repeat: {}", outcome.command);
}
