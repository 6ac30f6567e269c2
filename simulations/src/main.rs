//! The command line of demonstrations and simulations.

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use simulations::bench;
use simulations::cluster::{self, observer};
use simulations::demo;
use simulations::sim;

/// Demonstrations and simulations of prismesh.
#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a small control plane, break parts of it, and show what clients notice.
    Demo(demo::Options),
    /// Compare failover, cost and latency with those of KubePrism, HAProxy and nginx.
    Bench(bench::Options),
    /// Run a test on real Kubernetes, with machines in namespaces. Needs root and Go.
    Cluster(cluster::Options),
    /// Measures one fault for a script of `cluster`.
    #[command(hide = true)]
    Observe(observer::Options),
    /// Clusters in virtual time.
    #[command(flatten)]
    Simulated(sim::cli::SimulatorCommand),
}

fn main() -> ExitCode {
    lab::programs::serve_if_asked();
    match Arguments::parse().command {
        Command::Simulated(command) => command.main(),
        Command::Demo(options) => demo::main(&options),
        Command::Bench(options) => bench::main(&options),
        Command::Cluster(options) => cluster::main(&options),
        Command::Observe(options) => child(observer::observe(options)),
    }
}

/// Runs a child process in one thread, because the processes of the lab share few cores.
#[expect(clippy::print_stderr, reason = "the parent captures the output of its children")]
fn child(serve: impl Future<Output = anyhow::Result<()>>) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.map_err(anyhow::Error::from).and_then(|runtime| runtime.block_on(serve)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}
