//! Measures the cost and the speed of gossip with real agents, one process for each node, and
//! compares the results with the goals of the design.
//!
//! The agents run in a network namespace of their own. The kernel's counters thus count nothing
//! else, and several runs on one machine can use the same ports. A figure that misses its goal is
//! marked in the table, but does not fail the run.

use std::process::ExitCode;

use anyhow::{Context, Result};
use lab::process::wait_for_signal;
use lab::{netns, print, procfs};

use agents::NODES_PER_SAMPLE;
use figures::{Conditions, Measurements, Plausibility, Results};
pub use options::Options;

mod agents;
mod figures;
mod idle;
mod light_workers;
mod options;

#[expect(clippy::print_stderr, reason = "the output of the command")]
pub fn main(options: &Options) -> ExitCode {
    start(options).unwrap_or_else(|error| {
        eprintln!("the measurement failed: {error:#}");
        ExitCode::FAILURE
    })
}

fn start(options: &Options) -> Result<ExitCode> {
    options.validate()?;
    if let Some(code) = netns::run_inside(std::env::args_os().skip(1))? {
        return Ok(code);
    }
    // With one thread the measurement disturbs the agents least.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    // Dropping the measurement ends all its processes.
    runtime.block_on(async {
        tokio::select! {
            result = measure(options) => result.map(|()| ExitCode::SUCCESS),
            signal = wait_for_signal() => signal,
        }
    })
}

/// Measures and prints all figures.
async fn measure(options: &Options) -> Result<()> {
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
    };
    let result = agents::measure(options, &mut report.prismesh, &mut report.plausibility).await;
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
    result
}
