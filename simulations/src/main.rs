//! The command line of demonstrations and simulations. Hidden subcommands are the child processes of the lab.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use simulations::bench;
use simulations::cluster::{self, observer};
use simulations::demo;
use simulations::differential;
use simulations::gossip;
use simulations::lab::{apiserver, load_balancer, process};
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
    /// Compare clients of prismesh with clients that connect directly, during faults.
    Differential(differential::Options),
    /// Compare failover, cost and latency with those of KubePrism, HAProxy and nginx.
    Bench(bench::Options),
    /// Measure the cost and speed of gossip with real agents, and compare them with the goals.
    Gossip(gossip::Options),
    /// Run a test on real Kubernetes, with machines in namespaces. Needs root and Go.
    Cluster(cluster::Options),
    /// Measures one fault for a script of `cluster`.
    #[command(hide = true)]
    Observe(observer::Options),
    /// Clusters in virtual time.
    #[command(flatten)]
    Simulated(sim::cli::Command),
    /// prismesh, as a child of the lab.
    #[command(hide = true, disable_help_flag = true)]
    Agent {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<OsString>,
    },
    /// An apiserver of the lab.
    #[command(hide = true)]
    Apiserver(apiserver::Options),
    /// The load balancer of the lab.
    #[command(hide = true)]
    LoadBalancer(load_balancer::Options),
}

fn main() -> ExitCode {
    // The demo installs this program under the name `prismesh`, so that it needs no package.
    if std::env::args_os().next().is_some_and(|name| Path::new(&name).ends_with("prismesh")) {
        return prismesh::cli::main(std::env::args_os());
    }
    let command = Arguments::parse().command;
    if matches!(command, Command::Agent { .. } | Command::LoadBalancer(_)) {
        process::exit_with_stdin();
    }
    match command {
        Command::Simulated(command) => command.main(),
        Command::Demo(options) => demo::main(&options),
        Command::Differential(options) => differential::main(&options),
        Command::Bench(options) => bench::main(&options),
        Command::Gossip(options) => gossip::main(&options),
        Command::Cluster(options) => cluster::main(&options),
        Command::Observe(options) => child(observer::observe(options)),
        Command::Agent { args } => agent(args),
        Command::Apiserver(options) => child(apiserver::serve(options)),
        Command::LoadBalancer(options) => child(load_balancer::serve(options)),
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

fn agent(args: Vec<OsString>) -> ExitCode {
    prismesh::cli::main(std::iter::once("prismesh".into()).chain(args))
}
