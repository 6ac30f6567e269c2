//! The demo: a new worker learns a small control plane by gossip, and chooses the near apiservers.
//! Then the load balancer and the apiservers fail one after another. On every node one client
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
use lab::fault::{Fault, Target};
use lab::needs::Need;
use lab::netns;
use lab::network::delay_packets_to;
use lab::process::wait_for_signal;
use lab::procfs::load_in_words;
use lab::status::Status;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use crate::cluster::{self, MAX_WORKERS};
use clients::{Demo, Paths};
use kubernetes::KubernetesClients;
use report::{PhaseTimes, Summary};
use script::{Action, Phase};
use terminal::Terminal;

mod clients;
mod kubernetes;
mod newcomer;
mod report;
mod script;
mod terminal;

const CONTROL_PLANES: u8 = 3;
/// The index of the apiserver that is far away, and the round trip to it.
const FAR_APISERVER: usize = 2;
const FAR_ROUND_TRIP: Duration = Duration::from_millis(30);
/// Interval between two requests for the status of all agents.
const STATUS_INTERVAL: Duration = Duration::from_millis(250);
const STATUSES_PER_SECOND: u32 = 4;
/// A phase in which something is started again lasts until all agents rate it ready, but no longer
/// than this.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Command line of `simulations demo`.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Number of nodes, of which three run an apiserver
    #[arg(long, default_value_t = 6, value_name = "N", value_parser = clap::value_parser!(u8).range(i64::from(CONTROL_PLANES + 1)..=i64::from(MAX_NODES)))]
    pub nodes: u8,
    /// Determines which apiserver fails in which way, and the order; random by default
    #[arg(long, value_name = "S")]
    pub seed: Option<u64>,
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
        if workers > MAX_WORKERS || options.seed.is_some() || options.json.is_some() {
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
    let kubernetes = match options
        .kubernetes
        .map(|_| runtime.block_on(build_apiservers(&terminal)))
    {
        Some(Err(reason)) => {
            terminal.error(&format!("demo --kubernetes is not possible: {reason:#}"));
            return ExitCode::from(2);
        }
        built => built.and_then(Result::ok),
    };
    // Run again in a network namespace, where an unprivileged user may delay packets. If that is
    // not possible, the demo runs without added latency.
    if (netns::is_inside() || Need::Tun.check().is_ok())
        && let Ok(Some(code)) = netns::run_inside(std::env::args_os().skip(1))
    {
        return code;
    }
    let result = runtime.block_on(async {
        // Dropping the demo ends all its processes.
        tokio::select! {
            result = run(options, kubernetes, &mut terminal) => result,
            signal = wait_for_signal() => signal,
        }
    });
    let code = result.unwrap_or_else(|error| {
        terminal.error(&format!("The demo was aborted: {error:#}"));
        ExitCode::FAILURE
    });
    if code == ExitCode::FAILURE {
        terminal.print(&format!("This machine has {}.", load_in_words()));
    }
    code
}

async fn build_apiservers(terminal: &Terminal) -> Result<PathBuf> {
    if !netns::is_inside() {
        terminal.print("Building the Kubernetes API servers. This takes minutes the first time, and seconds later.");
    }
    lab::kubernetes::build().await
}

async fn run(
    options: &Options,
    kubernetes: Option<PathBuf>,
    terminal: &mut Terminal,
) -> Result<ExitCode> {
    let seed = options.seed.unwrap_or_else(|| rand::random_range(1..1000));
    let mut cluster = Cluster::prepare(ClusterConfig {
        workers: options.nodes - CONTROL_PLANES,
        kubernetes,
        ..ClusterConfig::default()
    })?;
    if netns::is_inside() {
        let far = cluster.addr(Target::Apiserver(FAR_APISERVER));
        delay_packets_to(far.ip(), FAR_ROUND_TRIP)?;
    }
    introduce(terminal, options, seed);
    cluster.start_servers().await?;
    cluster.start_agents(0..cluster.nodes.len() - 1).await?;
    terminal.start_clock();
    newcomer::join(&mut cluster, terminal).await?;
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
    let phases = play_all(terminal, &mut demo, seed).await;
    // A process that has died is the cause of any other error, such as a refused request for its status.
    demo.cluster.check_running()?;
    let report = Summary::new(&demo, &phases?, seed, options.kubernetes.is_some());
    finish(
        terminal,
        &demo,
        &report,
        kubernetes_clients.as_ref(),
        options,
    )
}

/// Shows how the new worker chooses, and plays the faults. Returns the times of the table's rows.
async fn play_all(terminal: &mut Terminal, demo: &mut Demo, seed: u64) -> Result<Vec<PhaseTimes>> {
    newcomer::show_selection(demo, terminal).await?;
    terminal.second(demo).await?;
    let mut phases: Vec<PhaseTimes> = Vec::new();
    for phase in script::phases(seed) {
        let from = Instant::now();
        play(terminal, demo, &phase).await?;
        if matches!(phase.action, Action::End(..)) {
            wait_for_pending_requests(demo).await;
        }
        demo.cluster.check_running()?;
        let to = Instant::now();
        match (phase.row, phases.last_mut()) {
            (Some(name), _) => phases.push(PhaseTimes { name, from, to }),
            (None, Some(fault)) => fault.to = to,
            (None, None) => {}
        }
    }
    Ok(phases)
}

fn introduce(terminal: &Terminal, options: &Options, seed: u64) {
    let nodes = options.nodes;
    let (kind, flag) = match options.kubernetes {
        Some(_) => ("real Kubernetes API servers", " --kubernetes"),
        None => ("small stand-ins for kube-apiserver", ""),
    };
    let distance = if netns::is_inside() {
        format!(
            "api-3 is far away: its round trip is {} ms",
            FAR_ROUND_TRIP.as_millis()
        )
    } else {
        "all are equally near: a delay needs iproute2, user namespaces and /dev/net/tun".to_owned()
    };
    terminal.print(&format!(
        "This demo runs a small control plane on this machine:\n\
         \n  \
           3 apiservers, which are {kind}\n    \
             {distance}\n  \
           1 load balancer (LB) in front of them\n  \
           {nodes} nodes, each with a prismesh agent; the agents gossip over UDP\n\
         \n\
         To repeat this run: demo --seed {seed} --nodes {nodes}{flag}"
    ));
}

/// Plays one phase, and says when all agents have reacted.
async fn play(terminal: &mut Terminal, demo: &mut Demo, phase: &Phase) -> Result<()> {
    terminal.announce(&phase.description);
    let from = Instant::now();
    match phase.action {
        Action::Begin(target, fault) => demo.cluster.begin(target, fault)?,
        Action::End(target, fault) => demo.cluster.end(target, fault)?,
    }
    // Wait for the agents to react, except when the load balancer is killed: it has hung since the
    // previous phase, so nothing changes for them.
    let mut is_waiting = phase.action != Action::Begin(Target::LoadBalancer, Fault::Killed);
    let mut ticks = interval(STATUS_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks.tick().await;
    for tick in 1.. {
        // After a fault has ended, wait until the agents have noticed the recovery, so that the
        // next fault does not overlap it. A real API server needs some time to start.
        let limit = match phase.action {
            Action::End(..) if is_waiting => RECOVERY_TIMEOUT,
            _ => phase.duration,
        };
        ticks.tick().await;
        if is_waiting && let Some(text) = reaction(phase.action, demo, &demo.statuses().await?) {
            terminal.reaction(from.elapsed(), &text);
            is_waiting = false;
        }
        if tick % STATUSES_PER_SECOND == 0 {
            terminal.second(demo).await?;
        }
        if from.elapsed() >= limit {
            break;
        }
    }
    Ok(())
}

/// What the agents have concluded from an action, once all agree.
fn reaction(action: Action, demo: &Demo, statuses: &[Status]) -> Option<String> {
    let (Action::Begin(target, _) | Action::End(target, _)) = action;
    let addr = demo.cluster.addr(target);
    // Skip agents that do not know the address, as the new worker does not know the load balancer.
    let mut states = statuses.iter().filter_map(|status| status.state(addr));
    match action {
        Action::Begin(..) => states
            .all(|state| state != "ready")
            .then(|| format!("no agent rates {target} ready")),
        Action::End(..) => states
            .all(|state| state == "ready")
            .then(|| format!("the agents rate {target} ready again")),
    }
}

/// Lets the requests that a fault has delayed end in that fault's row. Everything works again, so
/// they end soon.
async fn wait_for_pending_requests(demo: &Demo) {
    let begin = Instant::now();
    while begin.elapsed() < RECOVERY_TIMEOUT {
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
    fn the_demo_needs_a_worker() {
        let error = Options::augment_args(clap::Command::new("demo"))
            .try_get_matches_from(["demo", "--nodes", "3"])
            .unwrap_err();
        assert_eq!(error.exit_code(), 2);
        assert!(
            error.to_string().contains("4..=200"),
            "the error does not give the range"
        );
    }
}
