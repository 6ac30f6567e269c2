//! The demo: a small control plane whose parts fail one after another. On every node one client
//! reaches the API through prismesh, and another one through the load balancer, so that the output
//! shows the difference.
//!
//! The demo ends by itself, leaves no process behind, and fails if a request through prismesh
//! failed.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use lab::cluster::{Cluster, ClusterConfig, MAX_NODES};
use lab::process::wait_for_signal;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until};

use crate::cluster::{self, MAX_WORKERS};
use clients::{Demo, Paths};
use kubernetes::KubernetesClients;
use report::{PhaseTimes, Summary};
use script::{Action, Phase};
use terminal::{Reaction, Terminal};

mod clients;
mod kubernetes;
mod report;
mod script;
mod terminal;

const CONTROL_PLANES: u8 = 3;
/// Interval between two requests for the status of all agents.
const STATUS_INTERVAL: Duration = Duration::from_millis(250);
const STATUSES_PER_SECOND: u32 = 4;
/// A phase in which something is started again lasts until all nodes use it, but no longer than
/// this.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for the requests that are pending after the last phase.
const FINAL_REQUESTS_TIMEOUT: Duration = Duration::from_secs(4);

/// Command line of `simulations demo`.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Number of nodes, of which three run an apiserver
    #[arg(long, default_value_t = 6, value_name = "N", value_parser = clap::value_parser!(u8).range(i64::from(CONTROL_PLANES)..=i64::from(MAX_NODES)))]
    pub nodes: u8,
    /// Determines which apiserver fails in which way, and the order; random by default
    #[arg(long, value_name = "S")]
    pub seed: Option<u64>,
    /// Take half a minute instead of a minute
    #[arg(long)]
    pub fast: bool,
    /// Write the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Use real Kubernetes; builds it with Go, which takes minutes the first time
    #[arg(long, value_name = "PARTS", num_args = 0..=1, require_equals = true, default_missing_value = "apiservers")]
    pub kubernetes: Option<Kubernetes>,
}

/// How much of Kubernetes is real.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Kubernetes {
    /// API servers and etcd
    Apiservers,
    /// A whole kubeadm cluster whose load balancer dies. Needs root and micromamba
    Cluster,
}

/// Runs the demo. Exit codes: 0 no request through prismesh failed; 1 one did, or the demo was
/// aborted; 2 it could not start.
pub fn main(options: &Options) -> ExitCode {
    let mut terminal = Terminal::new();
    if options.kubernetes == Some(Kubernetes::Cluster) {
        let workers = (options.nodes - CONTROL_PLANES).max(2).next_multiple_of(2);
        if workers > MAX_WORKERS || options.fast || options.seed.is_some() || options.json.is_some()
        {
            terminal.error(&format!(
                "--kubernetes=cluster takes only --nodes, up to {}",
                CONTROL_PLANES + MAX_WORKERS
            ));
            return ExitCode::from(2);
        }
        return cluster::main(&cluster::Options {
            script: "demo".into(),
            arguments: vec![workers.to_string()],
            // conda-forge has this version ready-made, which saves a build of Kubernetes.
            kubernetes: Some("1.34.3".into()),
        });
    }
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => {
            terminal.error(&format!("The demo cannot start: {error}"));
            return ExitCode::from(2);
        }
    };
    let result = runtime.block_on(async {
        // Dropping the demo ends all its processes.
        tokio::select! {
            result = run(options, &mut terminal) => result,
            signal = wait_for_signal() => signal,
        }
    });
    match result {
        Ok(code) => code,
        Err(error) => {
            terminal.error(&format!("The demo was aborted: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

async fn run(options: &Options, terminal: &mut Terminal) -> Result<ExitCode> {
    let mut config = ClusterConfig {
        workers: options.nodes - CONTROL_PLANES,
        ..ClusterConfig::default()
    };
    if options.kubernetes.is_some() {
        terminal.print("Building the Kubernetes API servers. This takes minutes the first time, and seconds later.");
        match lab::kubernetes::build().await {
            Ok(program) => config.kubernetes = Some(program),
            Err(reason) => {
                terminal.error(&format!("demo --kubernetes is not possible: {reason:#}"));
                return Ok(ExitCode::from(2));
            }
        }
    }
    let seed = options.seed.unwrap_or_else(|| rand::random_range(1..1000));
    let cluster = Cluster::start(config).await?;
    introduce(terminal, &cluster, options, seed);
    let kubernetes_clients = if options.kubernetes.is_some() {
        Some(KubernetesClients::start(&cluster, terminal).await?)
    } else {
        None
    };
    let paths = if options.kubernetes.is_some() {
        kubernetes::paths()
    } else {
        Paths::default()
    };
    let mut demo = Demo::start(cluster, &paths)?;
    terminal.start_clock();
    let mut phases = Vec::new();
    for phase in script::phases(seed, options.fast) {
        phases.push(play(terminal, &mut demo, &phase).await?);
        demo.cluster.check_running()?;
    }
    wait_for_pending_requests(&demo).await;
    let report = Summary::new(&demo, &phases, seed, options.kubernetes.is_some());
    finish(
        terminal,
        &demo,
        &report,
        kubernetes_clients.as_ref(),
        options,
    )
}

fn introduce(terminal: &Terminal, cluster: &Cluster, options: &Options, seed: u64) {
    let nodes = cluster.nodes.len();
    let kind = if options.kubernetes.is_some() {
        "real Kubernetes API servers"
    } else {
        "small stand-ins for kube-apiserver"
    };
    let flags = format!(
        "{}{}",
        if options.fast { " --fast" } else { "" },
        if options.kubernetes.is_some() {
            " --kubernetes"
        } else {
            ""
        }
    );
    terminal.print(&format!(
        "This demo runs a small Kubernetes control plane on this machine, in {subnet}, and breaks one part of it after another:\n\
         \n  \
           3 apiservers: api-1, api-2 and api-3, {kind}\n  \
           1 load balancer (LB) in front of them\n  \
           {nodes} nodes, each with a prismesh agent that knows all of these\n\
         \n\
         On each node two clients send requests and keep a watch open, like a kubelet. One connects to the prismesh agent on \
         its node (\"with prismesh\"), the other one to the load balancer (\"without prismesh\").\n\
         \n\
         Each line shows how many of the {nodes} nodes would send a new connection to each endpoint, and the requests of the \
         last second.\n\
         \n\
         To repeat this run: demo --seed {seed} --nodes {nodes}{flags}",
        subnet = cluster.lab.subnet.cidr(),
    ));
}

/// Plays one phase. Prints a line each second, and another one when the agents have reacted.
async fn play(terminal: &mut Terminal, demo: &mut Demo, phase: &Phase) -> Result<PhaseTimes> {
    terminal.announce(&phase.description);
    let from = Instant::now();
    match phase.action {
        Action::Nothing => {}
        Action::Begin(target, fault) => demo.cluster.begin(target, fault)?,
        Action::End(target, fault) => demo.cluster.end(target, fault)?,
    }
    let mut expected = Reaction::to(phase.action);
    let (end, latest_end) = (
        from + phase.duration,
        from + RECOVERY_TIMEOUT.max(phase.duration),
    );
    let mut ticks = interval(STATUS_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks.tick().await;
    let mut tick = 0;
    loop {
        // The next failure comes only after this recovery. A real API server needs some time to
        // start.
        let until = if matches!(expected, Some(Reaction::InUse(_))) {
            latest_end
        } else {
            end
        };
        tokio::select! {
            _ = ticks.tick() => {}
            () = sleep_until(until) => break,
        }
        let statuses = demo.statuses().await;
        if let Some(text) =
            expected.and_then(|reaction| reaction.describe_if_complete(&statuses, &demo.cluster))
        {
            terminal.reaction(from.elapsed(), &text);
            expected = None;
        }
        tick += 1;
        if tick % STATUSES_PER_SECOND == 0 {
            terminal.second(demo, &statuses);
        }
    }
    Ok(PhaseTimes {
        name: phase.name.clone(),
        from,
        to: Instant::now(),
    })
}

/// Everything works again after the last phase, so the pending requests end soon. Those that do not
/// count as failed.
async fn wait_for_pending_requests(demo: &Demo) {
    let begin = Instant::now();
    while begin.elapsed() < FINAL_REQUESTS_TIMEOUT {
        if [&demo.prismesh, &demo.load_balancer]
            .iter()
            .all(|group| group.log.pending_longer_than(begin.elapsed()) == 0)
        {
            break;
        }
        sleep(STATUS_INTERVAL).await;
    }
}

fn finish(
    terminal: &Terminal,
    demo: &Demo,
    report: &Summary,
    kubernetes_clients: Option<&KubernetesClients>,
    options: &Options,
) -> Result<ExitCode> {
    terminal.print("");
    lab::print(&report.table(terminal.columns()));
    if let Some(file) = &options.json {
        let json = serde_json::to_vec_pretty(report)?;
        std::fs::write(file, json).with_context(|| format!("cannot write {}", file.display()))?;
    }
    let kubectl_succeeded = kubernetes_clients.is_none_or(|clients| clients.report(terminal));
    let (with, without) = (&report.total.prismesh, &report.total.load_balancer);
    let summary = format!(
        "With prismesh, {} of {} requests failed. Without it, {} of {} failed.",
        with.failed, with.requests, without.failed, without.requests
    );
    if report.passed && kubectl_succeeded {
        terminal.print(&summary);
        return Ok(ExitCode::SUCCESS);
    }
    terminal.error(&summary);
    for request in demo
        .prismesh
        .log
        .all()
        .iter()
        .filter(|request| !request.succeeded())
        .take(10)
    {
        let reason = request
            .error()
            .map_or("no response yet", |error| error.message.as_str());
        terminal.error(&format!("  after {:?}: {reason}", request.took()));
    }
    Ok(ExitCode::FAILURE)
}

#[cfg(test)]
mod tests {
    use clap::Args as _;

    use super::*;

    #[test]
    fn the_demo_rejects_fewer_nodes_than_apiservers() {
        let error = Options::augment_args(clap::Command::new("demo"))
            .try_get_matches_from(["demo", "--nodes", "2"])
            .unwrap_err();
        assert_eq!(error.exit_code(), 2);
        assert!(
            error.to_string().contains("3..=200"),
            "the error does not give the range"
        );
    }
}
