//! Measures the cost and the speed of gossip with real agents, one process for each node, and
//! compares the results with the goals of the design.
//!
//! The agents run in a network namespace of their own. The kernel's counters thus count nothing
//! else, and several runs on one machine can use the same ports. A figure that misses its goal is
//! marked in the table, but does not fail the run.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use lab::cluster::MAX_NODES;
use lab::stats::quantile;
use lab::{netns, print, procfs, span};

use figures::{Conditions, Measurements, Plausibility, Results};

mod agents;
mod figures;
mod idle;
mod light_workers;
mod serf;
mod short_run;

/// Upper estimate for the memory of a process, in bytes. The private pages of an agent take 5 to
/// 10 MB.
const MEMORY_PER_PROCESS: u64 = 32 << 20;
/// Processes other than the nodes' agents: agents without gossip, a new worker, apiservers.
const OTHER_PROCESSES: u64 = 8;
/// Agents that are started at a time. With more, those that already run would answer too late.
const NODES_PER_BATCH: usize = 10;
/// Workers that are polled, besides all core members, to find out when all nodes have received a
/// change.
const NODES_PER_SAMPLE: usize = 20;
/// New nodes that are measured for each kind of seed.
const NEW_NODES: usize = 5;
/// Limit for everything that the measurement waits for.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Used where a single node is polled.
const PRECISE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum of the durations that can be set.
const MAX_DURATION: Duration = Duration::from_secs(3600);

/// The options in the environment variable `PRISMESH_GOSSIP_COST`.
#[derive(Debug, Parser)]
#[command(no_binary_name = true)]
pub(crate) struct Options {
    /// Number of agents
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u8).range(2..=i64::from(MAX_NODES)))]
    pub(crate) nodes: u8,
    /// Number of them that are core members: control-plane nodes, each with an apiserver
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=16))]
    pub(crate) core: u8,
    /// Number of further workers that run only gossip, all in this process, as load for the core
    /// members
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u16).range(..=16_000), conflicts_with = "peer")]
    pub(crate) light_workers: u16,
    /// How long idle agents are measured: 30s, 2m
    #[arg(long = "for", default_value = "60s", value_name = "SPAN", value_parser = span::parse)]
    pub(crate) duration_ms: u64,
    /// Delay before that, in which the agents settle
    #[arg(long = "settle", default_value = "15s", value_name = "SPAN", value_parser = span::parse)]
    pub(crate) settle_ms: u64,
    /// Measure another program in the same way
    #[arg(long, value_enum, value_name = "PROGRAM")]
    pub(crate) peer: Option<OtherProgram>,
    /// Write the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,
}

/// Another program with a gossip protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum OtherProgram {
    /// HashiCorp's serf; it must be installed
    Serf,
}

lab::server_entry_point!();

#[test]
#[ignore = "a measurement that takes minutes; PRISMESH_GOSSIP_COST has its options"]
fn measure() -> Result<()> {
    let options = Options::from_line(&std::env::var("PRISMESH_GOSSIP_COST").unwrap_or_default())?;
    netns::run_long_test_inside(|| run(&options).map(drop))
}

impl Options {
    fn from_line(line: &str) -> Result<Options> {
        let options = Options::try_parse_from(line.split_whitespace())?;
        options.validate()?;
        Ok(options)
    }

    fn validate(&self) -> Result<()> {
        ensure!(
            self.nodes > self.core,
            "{} nodes, {} of them core members: there is no worker",
            self.nodes,
            self.core
        );
        let measured = self.duration_ms > 0 && self.idle_duration() <= MAX_DURATION;
        ensure!(
            measured,
            "idle agents are measured for 1 ms to {MAX_DURATION:?}"
        );
        ensure!(
            Duration::from_millis(self.settle_ms) <= MAX_DURATION,
            "agents settle for at most {MAX_DURATION:?}"
        );
        ensure!(
            self.peer != Some(OtherProgram::Serf) || serf::is_installed(),
            "serf is not installed (Debian and Ubuntu: apt-get install serf)"
        );
        let needed = (u64::from(self.nodes) + OTHER_PROCESSES) * MEMORY_PER_PROCESS;
        let available = procfs::available_memory()?;
        ensure!(
            // The process outside the namespace has checked this already.
            netns::is_inside() || needed <= available,
            "{} nodes may need {} MB of memory, but only {} MB are available",
            self.nodes,
            needed >> 20,
            available >> 20
        );
        Ok(())
    }

    fn idle_duration(&self) -> Duration {
        Duration::from_millis(self.duration_ms)
    }
}

/// Measures and prints all figures. With one thread the measurement disturbs the agents least.
#[tokio::main(flavor = "current_thread")]
async fn run(options: &Options) -> Result<Results> {
    let conditions = Conditions {
        nodes: u16::from(options.nodes) + options.light_workers,
        core: options.core,
        seconds: options.idle_duration().as_secs_f64(),
        optimised: !cfg!(debug_assertions),
        cores: std::thread::available_parallelism()?.get(),
        load_average: procfs::load_average()?,
    };
    let mut report = Results {
        conditions,
        prismesh: Measurements::new(),
        plausibility: Plausibility::default(),
        serf: None,
    };
    let mut result = agents::measure(options, &mut report.prismesh, &mut report.plausibility)
        .await
        .context("prismesh");
    if result.is_ok() && options.peer == Some(OtherProgram::Serf) {
        let (serf, plausibility) = report
            .serf
            .insert((Measurements::new(), Plausibility::default()));
        result = serf::measure(options, serf, plausibility)
            .await
            .context("serf");
    }
    // After an error the table has what was measured before it.
    print(&report.table());
    let workers = usize::from(options.nodes - options.core);
    if workers > NODES_PER_SAMPLE {
        print(&format!(
            "\"the last node\" is the last of all core members and {NODES_PER_SAMPLE} of the {workers} workers"
        ));
    }
    if let Some(file) = &options.json {
        std::fs::write(file, report.json()?)
            .with_context(|| format!("cannot write {}", file.display()))?;
    }
    result.map(|()| report)
}

/// At most `max` of these items, evenly spread.
fn sample<T: Copy>(items: &[T], max: usize) -> Vec<T> {
    let step = items.len().div_ceil(max.max(1)).max(1);
    items.iter().copied().step_by(step).collect()
}

/// The median and the maximum, in milliseconds.
fn median_and_slowest(mut times: Vec<Duration>) -> [f64; 2] {
    times.sort_unstable();
    [0.5, 1.0].map(|share| millis(quantile(&times, share).unwrap_or_default()))
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1_000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_is_evenly_spread_and_not_too_large() {
        let all: Vec<u32> = (0..197).collect();
        let sampled = sample(&all, NODES_PER_SAMPLE);
        let spread = sampled.contains(&0) && sampled.iter().any(|item| *item > 180);
        assert!(sampled.len() <= NODES_PER_SAMPLE && spread, "{sampled:?}");
        assert_eq!(sample(&all[..3], NODES_PER_SAMPLE), [0, 1, 2]);
        assert_eq!(sample(&all[..0], NODES_PER_SAMPLE), [0_u32; 0]);
    }
}
