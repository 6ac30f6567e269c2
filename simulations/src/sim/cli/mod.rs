//! The command line of the simulator.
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

mod baselines;
mod explain;
mod jobs;
mod list;
mod mutators;
mod run;
mod selection;
mod shrink;
mod sweep;
mod table;

/// Subcommands that simulate clusters.
#[derive(Debug, Subcommand)]
pub enum SimulatorCommand {
    /// List the scenarios.
    List,
    /// Run one scenario, or your own cluster, in virtual time.
    Run(run::RunArgs),
    /// Run many scenarios with many seeds.
    Sweep(sweep::SweepArgs),
    /// Find the smallest plan that still fails.
    Shrink(shrink::ShrinkArgs),
    /// Show `prismesh explain` for one node at one time of a run.
    Explain(explain::ExplainArgs),
    /// List the mutators (deliberate defects of agents), or check that the invariants detect them.
    Mutators(mutators::MutatorsArgs),
}

impl SimulatorCommand {
    pub fn main(self) -> ExitCode {
        let passed = match self {
            Self::List => {
                list::print();
                Ok(true)
            }
            Self::Run(args) => args.execute(),
            Self::Sweep(args) => args.execute(),
            Self::Shrink(args) => args.execute(),
            Self::Explain(args) => args.execute(),
            Self::Mutators(args) => args.execute(),
        };
        match passed {
            Ok(true) => ExitCode::SUCCESS,
            Ok(false) => ExitCode::FAILURE,
            Err(error) => {
                eprintln!("simulations: {error:#}");
                ExitCode::from(2)
            }
        }
    }
}
