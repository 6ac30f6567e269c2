//! The command line of the simulator.
//!
//! Exit codes: 0 if all promises held, apart from known failures; 1 if a promise was broken; 2 for
//! a usage error or a run that did not finish.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::{Args, Subcommand};
use lab::span::Span;
use prismesh::internal::text::printable;

use crate::sim::plan::{Plan, random, shrink};
use crate::sim::report::page;
use jobs::{RunOptions, Runner};

mod jobs;
mod progress;
mod sweep;

/// Subcommands that simulate clusters.
#[derive(Debug, Subcommand)]
pub enum SimulatorCommand {
    /// Run a cluster and its faults in virtual time, with and without prismesh.
    ///
    /// The folder simulations/scenarios has examples. RUST_LOG=info shows the agents' logs.
    Run {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        options: RunOptions,
        /// Write a timeline to this file
        #[arg(long, value_name = "FILE", conflicts_with = "seeds")]
        html: Option<PathBuf>,
    },
    /// Run many scenarios, from files or with random faults. Fails if any run breaks a promise.
    Sweep(sweep::Sweep),
    /// Print the smallest cluster and the fewest faults that still break a promise.
    Shrink {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        options: RunOptions,
        /// The number of the promise. By default, the first that is broken and no known bug
        #[arg(long, value_name = "N")]
        promise: Option<usize>,
    },
    #[command(hide = true)]
    Job,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct Source {
    /// A file with a cluster and its faults
    #[arg(long, value_name = "FILE")]
    cluster: Option<PathBuf>,
    /// The small cluster with random faults that has this number
    #[arg(long, value_name = "N")]
    random: Option<u64>,
}

impl Source {
    /// The plan, and its name.
    #[expect(clippy::print_stderr, reason = "a command-line program")]
    fn read(&self) -> Result<(String, Plan)> {
        let Some(file) = &self.cluster else {
            let number = self.random.unwrap_or_default();
            return Ok((format!("random-{number}"), random::plan(number)));
        };
        let name = file.file_stem().unwrap_or_default().to_string_lossy();
        let plan = Plan::read(file)?;
        if plan.cluster.nodes.iter().any(|group| group.first_release) {
            eprintln!("warning: `first-release` has no effect: all nodes run this build");
        }
        Ok((name.into_owned(), plan))
    }
}

impl SimulatorCommand {
    #[expect(clippy::print_stderr, reason = "a command-line program")]
    pub fn main(self) -> ExitCode {
        match self.execute() {
            Ok(true) => ExitCode::SUCCESS,
            Ok(false) => ExitCode::FAILURE,
            Err(error) => {
                eprintln!("simulations: {}", printable(&format!("{error:#}")));
                ExitCode::from(2)
            }
        }
    }

    /// Returns whether the command has succeeded.
    fn execute(self) -> Result<bool> {
        let runtime = || {
            tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
        };
        match self {
            Self::Run {
                source,
                options,
                html,
            } => runtime()?.block_on(run(&source, &Runner::new(&options), html.as_deref())),
            Self::Sweep(sweep) => runtime()?.block_on(sweep.execute()),
            Self::Shrink {
                source,
                options,
                promise,
            } => runtime()?.block_on(shrink(&source, &Runner::new(&options), promise)),
            Self::Job => jobs::run_job().map(|()| true),
        }
    }
}

/// Prints one line. No name in a scenario can end that line, or control the terminal.
fn print(line: &str) {
    lab::print(&printable(line));
}

async fn run(source: &Source, runner: &Runner, html: Option<&Path>) -> Result<bool> {
    let (name, plan) = source.read()?;
    let seeds = match (runner.seeds.start, runner.seeds.end - 1) {
        (first, last) if first == last => format!("seed {first}"),
        (first, last) => format!("seeds {first} to {last}"),
    };
    let (nodes, lasts) = (plan.cluster.expand().len(), Span(plan.lasts));
    let title = format!("{name}: {nodes} nodes for {lasts}, {seeds}");
    print(&title);
    for step in &plan.steps {
        print(&format!("  {}: {}", step.time_in_words(), step.fault));
    }
    runner.expect(&plan);
    let report = runner.compare(&name, &plan).await?;
    runner.progress.finish();
    format!("\n{report}").trim_end().lines().for_each(print);
    if let Some(file) = html {
        std::fs::write(file, page::render(&title, &plan, &report))
            .with_context(|| format!("cannot write {}", file.display()))?;
    }
    Ok(report.new_failures().next().is_none())
}

async fn shrink(source: &Source, runner: &Runner, promise: Option<usize>) -> Result<bool> {
    let (name, mut plan) = source.read()?;
    // The number of runs is unknown.
    runner.progress.finish();
    let violation = async |plan: &Plan, wanted: Option<usize>| {
        let report = runner.compare(&name, plan).await?;
        let found = match wanted {
            Some(wanted) => report
                .verdict
                .broken()
                .find(|(promise, _)| *promise == wanted),
            None => report.new_failures().next(),
        };
        anyhow::Ok(found.map(|(promise, example)| (promise, example.to_owned())))
    };
    let found = violation(&plan, promise).await?;
    let (promise, mut example) = found.with_context(|| format!("{name} breaks no such promise"))?;
    'smaller: loop {
        for candidate in shrink::candidates(&plan) {
            if let Some((_, found)) = violation(&candidate, Some(promise)).await? {
                plan = candidate;
                example = found;
                continue 'smaller;
            }
        }
        let yaml = serde_saphyr::to_string(&plan)?;
        print(&format!("# Breaks promise {promise}. {example}"));
        yaml.trim_end().lines().for_each(print);
        return Ok(true);
    }
}
