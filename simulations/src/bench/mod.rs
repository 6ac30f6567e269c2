//! Compares prismesh with what an operator would run instead. docs/reference/BENCHMARKS.md explains the
//! method and has results.
//!
//! Programs are built first. The measurements then run in a network namespace, where packets can be
//! dropped.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use lab::kubernetes::{self, target_dir};
use lab::netns;
use lab::process::wait_for_signal;
use serde::{Deserialize, Serialize};

use self::balancer::Balancer;
use self::results::Results;

mod balancer;
mod chart;
mod cost;
mod failover;
mod load;
mod report;
mod rest;
mod results;

/// The root of the repository.
const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Command line of `simulations bench`.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// What to measure [default: all]
    #[arg(value_enum)]
    suites: Vec<Suite>,
    /// How often each measurement is made
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Only check that the benchmark works: one short round, in about a minute
    #[arg(long, conflicts_with = "rounds")]
    smoke: bool,
    /// Run only the workloads and faults whose name contains this text. May be repeated
    #[arg(long, value_name = "TEXT")]
    only: Vec<String>,
    /// The prismesh to measure [default: builds the static program of a release]
    #[arg(long, value_name = "PROGRAM")]
    prismesh: Option<PathBuf>,
    /// Add another build of prismesh to `cost` and `latency`. May be repeated
    #[arg(long, value_name = "PROGRAM")]
    compare: Vec<PathBuf>,
    /// Directory for tables, JSON and charts [default: target/bench, or target/bench-partial]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Measure nothing, and copy the results in that directory to docs/reference/BENCHMARKS.md
    #[arg(long, conflicts_with_all = ["rounds", "smoke", "only", "prismesh", "compare"])]
    publish: bool,
    /// The programs as JSON, for the process in the namespace.
    #[arg(long, hide = true)]
    programs: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Suite {
    /// CPU and memory
    Cost,
    /// Latency of requests and of new connections
    Latency,
    /// What clients notice of faults, with real API servers. Needs Go
    Failover,
}

impl Suite {
    fn name(self) -> &'static str {
        match self {
            Suite::Cost => "cost",
            Suite::Latency => "latency",
            Suite::Failover => "failover",
        }
    }
}

/// What was built or found on this machine.
#[derive(Serialize, Deserialize)]
struct Programs {
    balancers: Vec<Balancer>,
    /// A sentence for each peer that is missing.
    skipped: Vec<String>,
    /// The program that runs real API servers, or why there is none.
    kubernetes: Result<PathBuf, String>,
}

/// Runs the benchmark. The exit code is 1 if a measurement could not be made. It does not depend on
/// the figures.
pub fn main(options: &Options) -> ExitCode {
    start(options).unwrap_or_else(|error| {
        progress(&format!("the benchmark failed: {error:#}"));
        ExitCode::FAILURE
    })
}

fn start(options: &Options) -> Result<ExitCode> {
    let name = if options.is_partial() && !options.publish {
        "bench-partial"
    } else {
        "bench"
    };
    let out = options
        .out
        .clone()
        .map_or_else(|| target_dir().map(|target| target.join(name)), Ok)?;
    if options.publish {
        options
            .suites()
            .iter()
            .try_for_each(|suite| report::publish(&Results::load(&out, *suite)?))?;
        return Ok(ExitCode::SUCCESS);
    }
    std::fs::create_dir_all(&out).with_context(|| format!("cannot create {}", out.display()))?;
    // With one thread, the clients leave the other cores to the balancer and the servers.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let programs = match &options.programs {
        Some(json) => serde_json::from_str(json)?,
        None => runtime.block_on(build(options))?,
    };
    let flag: [OsString; 2] = [
        "--programs".into(),
        serde_json::to_string(&programs)?.into(),
    ];
    if let Some(code) = netns::run_root_inside(std::env::args_os().skip(1).chain(flag))? {
        return Ok(code);
    }
    // Dropping the measurement ends all its processes.
    runtime.block_on(async {
        tokio::select! {
            result = measure(options, &programs, &out) => result.map(|()| ExitCode::SUCCESS),
            signal = wait_for_signal() => signal,
        }
    })
}

async fn build(options: &Options) -> Result<Programs> {
    progress("Building the programs. This takes minutes the first time, and seconds later.");
    let prismesh = options.prismesh.clone().map_or_else(build_prismesh, Ok)?;
    let (balancers, skipped) = balancer::find_all(&prismesh, &options.compare).await?;
    let needs_servers = options.suites().contains(&Suite::Failover);
    let kubernetes = if needs_servers {
        kubernetes::build()
            .await
            .map_err(|reason| format!("{reason:#}"))
    } else {
        Err(String::new())
    };
    Ok(Programs {
        balancers,
        skipped,
        kubernetes,
    })
}

fn build_prismesh() -> Result<PathBuf> {
    let args = "build --config .cargo/static.toml --profile dist --locked -p prismesh --message-format json-render-diagnostics";
    let output = Command::new("cargo")
        .args(args.split(' '))
        .current_dir(ROOT)
        .stderr(std::io::stderr())
        .output()?;
    let messages = serde_json::Deserializer::from_slice(&output.stdout)
        .into_iter::<serde_json::Value>()
        .map_while(Result::ok);
    let program = messages
        .filter_map(|message| message["executable"].as_str().map(PathBuf::from))
        .last();
    program.context("cargo could not build prismesh")
}

#[expect(clippy::print_stdout, reason = "the result of the command")]
async fn measure(options: &Options, programs: &Programs, out: &Path) -> Result<()> {
    let descriptors = prismesh::internal::service::raise_descriptor_limit();
    let mut has_measured = false;
    for suite in options.suites() {
        let balancers = balancer::contestants(*suite, &programs.balancers);
        let mut results = Results::new(*suite, options, &balancers, &programs.skipped)?;
        match (suite, &programs.kubernetes) {
            (Suite::Failover, Ok(kubernetes)) => {
                let save = |results: &Results| report::save(results, out);
                failover::run(options, &balancers, kubernetes, &mut results, save).await?;
            }
            (Suite::Failover, Err(reason)) => println!("failover is skipped: {reason}\n"),
            _ => cost::run(options, &balancers, descriptors, &mut results).await?,
        }
        if !results.figures.is_empty() {
            let tables = report::tables(&results);
            println!("## {}\n\n{tables}", suite.name());
            std::fs::write(out.join(format!("{}.md", suite.name())), tables)?;
            report::save(&results, out)?;
            has_measured = true;
        }
    }
    ensure!(has_measured, "nothing was measured");
    progress(&format!(
        "Tables, JSON and charts are in {}.",
        out.display()
    ));
    Ok(())
}

impl Options {
    fn suites(&self) -> &[Suite] {
        if self.suites.is_empty() {
            Suite::value_variants()
        } else {
            &self.suites
        }
    }

    /// Whether the run is an experiment, whose results must not replace those of a full run.
    fn is_partial(&self) -> bool {
        self.smoke || !self.only.is_empty() || !self.compare.is_empty() || cfg!(debug_assertions)
    }

    fn rounds(&self) -> usize {
        self.full_or_smoke(self.rounds.into(), 1)
    }

    fn full_or_smoke<T>(&self, full: T, smoke: T) -> T {
        if self.smoke { smoke } else { full }
    }

    /// Whether a workload or fault is selected. If so, prints its name as progress.
    fn begins(&self, round: usize, name: &str) -> bool {
        let is_selected = self.only.is_empty() || self.only.iter().any(|text| name.contains(text));
        if is_selected {
            progress(&format!("round {} of {}: {name}", round + 1, self.rounds()));
        }
        is_selected
    }
}

#[expect(clippy::print_stderr, reason = "messages of the command")]
fn progress(text: &str) {
    eprintln!("{text}");
}
