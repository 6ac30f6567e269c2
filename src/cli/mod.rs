//! The command line: arguments and dispatch. The work is done in `agent`, `report` and `root`.
//!
//! Exit codes: 0 success, 1 failure while running, 2 wrong usage or configuration, in which case
//! nothing was started.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};

mod completions;
mod man;

use crate::agent::process::start;
use crate::config::ConfigOptions;
use crate::report::output::{self, Failure};
use crate::report::{events, peers, status};
use crate::root::commands::enrolment::{disable, enable};
use crate::root::commands::{bundle, config_check, doctor, drill, key, pause};
use crate::root::service;

/// A node-local proxy for the Kubernetes API that discovers the control plane by gossip.
#[derive(Debug, Parser)]
#[command(
    name = "prismesh",
    version,
    max_term_width = output::WIDTH,
    after_help = "Exit codes: 0 success, 1 failure while running, 2 wrong usage or configuration.\n\n\
                  The packages install guides in /usr/share/doc/prismesh/docs/guides."
)]
struct Cli {
    #[command(subcommand)]
    command: CliCommand,
}

#[derive(Debug, Subcommand)]
enum CliCommand {
    /// Turn prismesh on for this node.
    ///
    /// Finds all settings with kubelet's kubeconfig, starts the agent, redirects the load balancer's
    /// address to the agent, and prints the node's verdict. If the node is unprotected, its changes are
    /// undone and the exit code is 1. With an administrator's kubeconfig, also creates or repairs the
    /// keys and the nodes' RBAC roles. Can be repeated: the last line begins with `changed:` or
    /// `unchanged:`. Without the package, also installs this program, its units and its user.
    Enable(enable::Options),
    /// Undo `enable` on this node.
    Disable(disable::Disable),
    /// Run the agent of this node.
    Run(Box<ConfigOptions>),
    /// Show this node's agent and the endpoints that it knows, best first.
    ///
    /// `*` marks the endpoints that get new connections first. RTT is the round trip that this
    /// node measures. RTT VIA PEER is the shortest round trip by way of a control-plane node, which
    /// caps RTT in the agent's first seconds. CONNS counts this node's connections. REASON says what
    /// is wrong with an endpoint. Exits with 1 if the node is unprotected.
    Status(status::StatusCommand),
    /// Show the other nodes.
    ///
    /// The agent of a control-plane node knows all nodes. That of a worker knows the control-plane
    /// nodes only. For a live control-plane node, STATE is that of its apiserver. VERDICT is what a node
    /// says about its own protection. VERSION is shown if any differs from this node's.
    Peers(peers::Peers),
    /// Show what all nodes have done in the last day, on a control-plane node.
    ///
    /// One fault is one line, however many nodes have acted. "Reported" marks what other nodes say,
    /// which any worker could forge. Works while the API is down.
    Events(events::Events),
    /// Stop all nodes from resetting connections that may still work.
    ///
    /// Run it as root on a control-plane node. It needs gossip, but not the API. New connections still
    /// go to healthy apiservers. Exits with 1 if a live node has not confirmed within 15 s.
    Pause(pause::Pause),
    /// End a pause on all nodes.
    Resume(pause::AgentOptions),
    /// Check this node's configuration, network, certificates and clients.
    ///
    /// Changes nothing. Run it as root, with the settings of the agent. Exits with 1 if a check
    /// fails; warnings do not count.
    Doctor(Box<doctor::Doctor>),
    /// Check that this node keeps the API while the load balancer or one apiserver is down.
    ///
    /// Cuts this node from that address and port, usually for 20 s, and checks that new connections work
    /// and that kubelet renews its lease. Ends the cut at the first failed check, and then exits with 1.
    /// If the command is killed, the kernel ends the cut in time.
    Drill(drill::Drill),
    /// Collect what a bug report needs in one file, without secrets.
    Bundle(Box<bundle::Bundle>),
    /// Make, show and rotate the keys of gossip.
    #[command(subcommand)]
    Key(key::KeyCommand),
    /// Run the root service, which writes the agent's files and loads the rules of the redirect.
    ///
    /// The unit prismesh-root and the Helm chart run this command. It makes
    /// /var/lib/prismesh-root/agent.yaml from /etc/prismesh/config.yaml, the choices of `enable` and
    /// the API. While one of these is wrong, the agent keeps its last valid files.
    RootService(service::Service),
    /// Inspect the configuration.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Print a completion script for a shell.
    ///
    /// For bash: prismesh completions bash > /etc/bash_completion.d/prismesh
    Completions(completions::Completions),
    /// Write the manual pages to a directory, for the packages.
    #[command(hide = true)]
    Man { directory: PathBuf },
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    /// Validate the configuration, and print each value with its origin.
    Check(Box<ConfigOptions>),
}

/// Runs the command line `args`, which starts with the program's name, and returns the exit code.
///
/// Writes to standard output and standard error. Starts a runtime, and therefore must not be called
/// from async code.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let command = match Cli::try_parse_from(args) {
        Ok(cli) => cli.command,
        Err(error) => {
            // This may be an agent restart with a wrong flag in the unit. systemd then holds the
            // previous agent's client connections. Take and close them, so that the clients do not
            // hang.
            drop(crate::agent::process::service_manager::inherited());
            // clap also returns `--help` and `--version` as errors. Ignore a failure to print.
            let _ = error.print();
            return u8::try_from(error.exit_code()).map_or(ExitCode::FAILURE, ExitCode::from);
        }
    };
    output::finish(execute(command))
}

fn execute(command: CliCommand) -> Result<(), Failure> {
    match command {
        CliCommand::Enable(enable) => enable.execute(),
        CliCommand::Disable(disable) => disable.execute(),
        CliCommand::RootService(service) => service.execute(),
        CliCommand::Run(options) => start::run(options.sources())
            .map_err(|logged| Failure::Reported(Failure::from(logged).exit_code())),
        CliCommand::Status(status) => status.execute(),
        CliCommand::Peers(peers) => peers.execute(),
        CliCommand::Events(events) => events.execute(),
        CliCommand::Pause(pause) => pause.execute(),
        CliCommand::Resume(agent) => agent.pause_for(0),
        CliCommand::Doctor(doctor) => doctor.execute(),
        CliCommand::Drill(drill) => drill.execute(),
        CliCommand::Bundle(bundle) => bundle.execute(),
        CliCommand::Man { directory } => Ok(man::write(Cli::command(), &directory)?),
        CliCommand::Key(key) => key.execute(),
        CliCommand::Config(ConfigCommand::Check(check)) => config_check::check(*check),
        CliCommand::Completions(completions) => completions.execute(Cli::command()),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::Cli;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }
}
