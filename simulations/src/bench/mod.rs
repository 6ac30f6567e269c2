//! Compares prismesh with another build, and with what an operator would run instead.
//! docs/reference/BENCHMARKS.md explains the method and has results.
//!
//! Programs are built first. The measurements then run in a network namespace, where packets can be
//! dropped.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use lab::kubernetes::{self, target_dir};
use lab::netns;
use lab::process::wait_for_signal;

use self::balancer::Balancer;
use self::results::Results;

mod balancer;
mod burst;
mod cost;
mod deployment;
mod failover;
mod idle;
mod load;
mod overload;
mod results;
mod shares;
mod stage;
mod trials;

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
    /// Run only the other column of this name, or else those whose name contains this text. May be repeated
    #[arg(long, value_name = "TEXT")]
    peer: Vec<String>,
    /// The prismesh to measure [default: builds the static program of a release]
    #[arg(long, value_name = "PROGRAM")]
    prismesh: Option<PathBuf>,
    /// Add another build of prismesh. May be repeated
    #[arg(long, value_name = "PROGRAM")]
    compare: Vec<PathBuf>,
    /// In `failover`, drop all UDP from before the start of the balancers
    #[arg(long)]
    block_udp: bool,
    /// The size of the cluster in `idle`
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u8).range(4..=200))]
    nodes: u8,
    /// The leaders of each balancer that each apiserver has at the start of `shares`
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u8).range(1..=120))]
    leaders: u8,
    /// Directory for tables and samples [default: target/bench]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Suite {
    /// CPU, latency and memory of the data path
    Cost,
    /// What an idle cluster costs its nodes and its apiservers
    Idle,
    /// What clients notice of faults
    Failover,
    /// Where connections are 15 minutes after a rolling restart
    Shares,
    /// What clients notice of apiservers near or beyond their CPU quota
    Overload,
    /// What leaders notice when clients with many watches fail over beside them
    Burst,
}

impl Suite {
    fn name(self) -> &'static str {
        match self {
            Suite::Cost => "cost",
            Suite::Idle => "idle",
            Suite::Failover => "failover",
            Suite::Shares => "shares",
            Suite::Overload => "overload",
            Suite::Burst => "burst",
        }
    }
}

/// Runs the benchmark. The exit code is 1 if a measurement could not be made. It does not depend on
/// the figures.
pub fn main(options: &Options) -> ExitCode {
    start(options).unwrap_or_else(|error| {
        progress(&format!("the benchmark failed: {error:#}"));
        ExitCode::FAILURE
    })
}

/// This function runs twice, because the benchmark starts itself again in a network namespace. The
/// outer run builds the programs, and the inner run finds them built and measures.
fn start(options: &Options) -> Result<ExitCode> {
    // With one thread, the clients leave the other cores to the balancers and the servers.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let mut arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let prismesh = match &options.prismesh {
        Some(program) => program.clone(),
        None => {
            let program = build_prismesh()?;
            arguments.extend(["--prismesh".into(), program.clone().into()]);
            program
        }
    };
    let balancers = runtime.block_on(balancer::find_all(&prismesh, options))?;
    let kubernetes = runtime.block_on(kubernetes::build())?;
    if let Some(code) = netns::run_root_inside(arguments)? {
        return Ok(code);
    }
    // Dropping the measurement ends all its processes.
    runtime.block_on(async {
        tokio::select! {
            result = measure(options, &balancers, &kubernetes) => result.map(|()| ExitCode::SUCCESS),
            signal = wait_for_signal() => signal,
        }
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

async fn measure(options: &Options, balancers: &[Balancer], kubernetes: &Path) -> Result<()> {
    prismesh::internal::service::raise_descriptor_limit();
    let out = options.out.clone().unwrap_or(target_dir()?.join("bench"));
    std::fs::create_dir_all(&out).with_context(|| format!("cannot create {}", out.display()))?;
    let mut has_measured = false;
    for &suite in Suite::value_variants() {
        if !options.suites.is_empty() && !options.suites.contains(&suite) {
            continue;
        }
        let mut balancers = balancers.to_vec();
        balancers.retain(|balancer| balancer.takes_part_in(suite));
        let mut results = Results::new(&balancers)?;
        for round in 1..=options.full_or_smoke(options.rounds, 1) {
            progress(&format!("{}, round {round}", suite.name()));
            match suite {
                Suite::Cost => cost::run(options, &balancers, &mut results).await?,
                Suite::Idle => idle::run(options, &balancers, kubernetes, &mut results).await?,
                Suite::Failover => {
                    failover::run(options, &balancers, kubernetes, &mut results).await?;
                }
                Suite::Shares => shares::run(options, &balancers, kubernetes, &mut results).await?,
                Suite::Overload => {
                    overload::run(options, &balancers, kubernetes, &mut results).await?;
                }
                Suite::Burst => burst::run(options, &balancers, kubernetes, &mut results).await?,
            }
            if results.is_empty() {
                break;
            }
            // An error in a later round does not lose this one.
            results.rounds = round;
            results.save(suite, &out)?;
        }
        if !results.is_empty() {
            lab::print(&format!("## {}\n\n{}", suite.name(), results.report(suite)));
            has_measured = true;
        }
    }
    ensure!(has_measured, "--only matches no workload and no fault");
    progress(&format!("Tables and samples are in {}.", out.display()));
    Ok(())
}

impl Options {
    fn full_or_smoke<T>(&self, full: T, smoke: T) -> T {
        if self.smoke { smoke } else { full }
    }

    /// Whether a workload or fault is selected. If so, prints its name as progress.
    fn begins(&self, name: &str) -> bool {
        let is_selected = matches_any(&self.only, name);
        if is_selected {
            progress(&format!("  {name}"));
        }
        is_selected
    }
}

/// Whether a name contains one of these texts. Without texts, each name matches.
fn matches_any(texts: &[String], name: &str) -> bool {
    texts.is_empty() || texts.iter().any(|text| name.contains(text))
}

#[expect(clippy::print_stderr, reason = "messages of the command")]
fn progress(text: &str) {
    eprintln!("{text}");
}
