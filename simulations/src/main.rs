//! The command line of demonstrations and simulations.

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use simulations::bench;
use simulations::cluster;
use simulations::demo;
use simulations::sim;
use simulations::stand_in;

/// Demonstrations and simulations of prismesh.
#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    tool: Tool,
}

#[derive(Subcommand)]
enum Tool {
    /// Run a small control plane, break parts of it, and show what clients notice.
    Demo(demo::Options),
    /// Compare failover, cost and latency with those of KubePrism, HAProxy and nginx.
    Bench(bench::Options),
    /// Run a test on real Kubernetes, with machines in namespaces. Needs root and Go.
    Cluster(cluster::Options),
    /// Run a stand-in for an apiserver, to try agents by hand.
    #[command(subcommand)]
    StandIn(stand_in::Command),
    /// Clusters in virtual time.
    #[command(flatten)]
    Simulated(sim::cli::SimulatorCommand),
}

fn main() -> ExitCode {
    lab::programs::serve_if_asked();
    match Arguments::parse().tool {
        Tool::Simulated(command) => command.main(),
        Tool::StandIn(command) => stand_in::main(&command),
        Tool::Demo(options) => demo::main(&options),
        Tool::Bench(options) => bench::main(&options),
        Tool::Cluster(options) => cluster::main(&options),
    }
}
