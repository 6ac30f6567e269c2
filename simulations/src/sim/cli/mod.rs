//! The command line of the simulations, one file per subcommand.
//!
//! Exit codes: 0 success, 1 a run failed, 2 wrong usage or an invalid file.
#![expect(clippy::print_stderr, reason = "a command-line program")]

use std::process::ExitCode;

use clap::Subcommand;

/// Prints a line. A closed pipe is not an error, as in `list | head -1`.
macro_rules! say {
    ($($what:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stdout(), $($what)*);
    }};
}

mod compare;
mod explain;
mod list;
mod measure;
mod mutators;
mod replay;
#[cfg(feature = "report")]
mod report;
mod run;
mod shrink;
mod support;
mod sweep;

/// Subcommands that simulate clusters.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// List the scenarios.
    List(list::List),
    /// Run one scenario, or your own cluster, in virtual time.
    Run(Box<run::Run>),
    /// List the mutators (deliberate defects of agents), or check that the invariants detect them.
    Mutators(mutators::Mutators),
    /// Run many scenarios with many seeds.
    Sweep(Box<sweep::Sweep>),
    /// Find the smallest plan that still fails.
    Shrink(Box<shrink::Shrink>),
    /// Show `prismesh explain` for one node at one time of a run.
    Explain(Box<explain::Explain>),
    /// Measure how much priors (round trips that other nodes report) help a new node.
    Priors(measure::priors::Priors),
    /// Measure costs and convergence times of clusters of several sizes.
    Growth(measure::growth::Growth),
    /// Run the same faults on real sockets and in the model, and compare them.
    Calibrate(measure::calibrate::Calibrate),
    /// Check that the engine still makes the decisions of a recorded event log.
    Replay(replay::Replay),
    /// Create an HTML page of results.
    #[cfg(feature = "report")]
    Report(report::Report),
    /// Compare two results of the same scenarios and seeds.
    Compare(compare::Compare),
}

impl Command {
    /// Runs the subcommand.
    pub fn main(self) -> ExitCode {
        let done = match self {
            Command::List(list) => list.execute(),
            Command::Run(run) => run.execute(),
            Command::Mutators(mutations) => mutations.execute(),
            Command::Sweep(sweep) => sweep.execute(),
            Command::Shrink(shrink) => shrink.execute(),
            Command::Explain(explain) => explain.execute(),
            Command::Priors(reports) => reports.execute(),
            Command::Growth(growth) => growth.execute(),
            Command::Calibrate(calibrate) => calibrate.execute(),
            Command::Replay(replay) => replay.execute(),
            #[cfg(feature = "report")]
            Command::Report(report) => report.execute(),
            Command::Compare(compare) => compare.execute(),
        };
        match done {
            Ok(true) => ExitCode::SUCCESS,
            Ok(false) => ExitCode::FAILURE,
            Err(error) => {
                eprintln!("simulations: {error:#}");
                ExitCode::from(2)
            }
        }
    }
}
