//! Tests that prismesh causes no failure of its own: whatever a client survives without prismesh,
//! it must survive with it.
//!
//! Pairs of equal clients do the same at the same time, on real sockets. Both run on a node with
//! the redirect. One dials the load balancer's address, and the other one connects directly to the
//! apiserver that the first has reached. Faults are drawn at random, and overlap. A client
//! *survives* if its exchange ends as it would have without a fault: all bytes arrive, and nothing
//! is reset. A pair *differs* if only the direct client survived, or if the direct client failed
//! later than the other; one pair that differs fails the run. The resets of an intended failover
//! are exempt: see [`exemption`]. So are some errors after a fault of the node: see
//! [`node_history`].
//!
//! The comparison knows nothing of the agent's policy. It uses only the faults, what the clients
//! saw, and two promises: a fault of 3 s cuts nothing, and a failover takes at most 8 s.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use clap::Parser;
use lab::cluster::{Cluster, ClusterConfig};
use lab::fault::Target;
use lab::kubernetes::{self, create_widget, keep_changing_widget};
use lab::needs::{Need, skip};
use lab::{netns, print, span};
use tokio::runtime::Runtime;
use tokio::time::Instant;

use report::Results;
use trial::{ApiserverKind, Trial};

mod comparison;
mod exchange;
mod exemption;
mod faults;
mod last_answer;
mod node_faults;
mod node_history;
mod pair;
mod report;
mod runner;
mod trial;
mod vip;

/// A new trial starts only if at least this much of the run is left. A trial takes longer only if
/// it has a long pause or a long outage of the network.
const USUAL_TRIAL_DURATION: Duration = Duration::from_secs(45);
/// Number and size of the widgets that make a list large.
const LARGE_WIDGETS: usize = 60;
const LARGE_WIDGET_BYTES: usize = 100_000;
const UPDATE_TIMEOUT: Duration = Duration::from_secs(1);

/// The options in the environment variable `PRISMESH_DIFFERENTIAL`.
#[derive(Parser)]
#[command(no_binary_name = true)]
pub(crate) struct Options {
    /// Duration of the run: 2m, 10m, 1h
    #[arg(long = "for", default_value = "2m", value_name = "SPAN", value_parser = span::parse)]
    pub(crate) duration_ms: u64,
    /// Determines all trials; random by default
    #[arg(long, value_name = "S")]
    pub(crate) seed: Option<u64>,
    /// Run only this trial of the seed
    #[arg(long, value_name = "N")]
    pub(crate) trial: Option<u64>,
    /// Write the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,
    /// Test this prismesh executable instead of this build
    #[arg(long, value_name = "PROGRAM")]
    pub(crate) agent: Option<PathBuf>,
    /// Number of trials that run at the same time with the lab's own apiservers
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=16))]
    pub(crate) lanes: u8,
    /// Run no trials with real API servers
    #[arg(long)]
    pub(crate) lab_only: bool,
}

lab::server_entry_point!();

#[test]
#[ignore = "takes two minutes, or as long as PRISMESH_DIFFERENTIAL says"]
fn clients_survive_with_prismesh_what_they_survive_without() -> Result<()> {
    let line = std::env::var("PRISMESH_DIFFERENTIAL").unwrap_or_default();
    let options = Options::try_parse_from(line.split_whitespace())?;
    if Need::Conntrack.is_missing() {
        return Ok(());
    }
    let kubernetes = if options.lab_only {
        None
    } else {
        let built = Runtime::new()?.block_on(kubernetes::build());
        built
            .map_err(|error| skip(&anyhow!("no real API servers: {error:#}")))
            .ok()
    };
    netns::run_long_test_inside(|| run(&options, kubernetes))
}

/// Hands out the trials of the run.
struct Queue {
    seed: u64,
    has_kubernetes: bool,
    only: Option<u64>,
    end: Instant,
    /// For each kind of apiservers, the trial number at which the search for its next trial starts.
    next: Mutex<BTreeMap<ApiserverKind, u64>>,
}

impl Queue {
    /// The next trial with these apiservers; [`None`] at the end of the run.
    fn next(&self, apiservers: ApiserverKind) -> Option<Trial> {
        let mut next = self.next.lock().ok()?;
        let first = *next.get(&apiservers).unwrap_or(&0);
        if first > 0 && (self.only.is_some() || Instant::now() + USUAL_TRIAL_DURATION > self.end) {
            return None;
        }
        let numbers = self.only.map_or(first..u64::MAX, |only| only..only + 1);
        let mut trials = numbers.map(|number| Trial::draw(self.seed, number, self.has_kubernetes));
        let trial = trials.find(|trial| trial.apiservers == apiservers)?;
        next.insert(apiservers, trial.number + 1);
        Some(trial)
    }
}

/// `kubernetes` is the program that runs real API servers.
fn run(options: &Options, kubernetes: Option<PathBuf>) -> Result<()> {
    let seed = options
        .seed
        .unwrap_or_else(|| rand::random_range(1..1_000_000));
    let queue = Queue {
        seed,
        has_kubernetes: kubernetes.is_some(),
        only: options.trial,
        end: Instant::now() + Duration::from_millis(options.duration_ms),
        next: Mutex::default(),
    };
    let report = Mutex::new(Results::new(seed));
    print(&format!(
        "seed {seed}: --seed {seed} repeats the trials, --seed {seed} --trial N one of them"
    ));
    let config = |kubernetes| ClusterConfig {
        workers: 0,
        load_balancer: false,
        redirect: true,
        // Without a delay the port closes immediately, and pending requests go on.
        shutdown_delay: Duration::ZERO,
        kubernetes,
        prismesh: options.agent.clone(),
        ..ClusterConfig::default()
    };
    let lanes = (0..options.lanes).map(|_| None).chain(kubernetes.map(Some));
    // A lane runs trials one after another. Each lane has its own threads, so that its commands and
    // uploads do not delay other lanes.
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for config in lanes.map(config) {
            threads.push(scope.spawn(|| {
                if let Err(error) = Runtime::new()?.block_on(run_lane(&queue, config, &report)) {
                    print(&format!("a lane has failed: {error:#}"));
                    return Err(error);
                }
                Ok(())
            }));
        }
        threads
            .into_iter()
            .try_for_each(|lane| lane.join().expect("no lane panics"))
    })?;
    let report = report
        .into_inner()
        .unwrap_or_else(std::sync::PoisonError::into_inner);
    print(&report.summary());
    if let Some(file) = &options.json {
        std::fs::write(file, serde_json::to_vec_pretty(&report)?)
            .with_context(|| format!("cannot write {}", file.display()))?;
    }
    ensure!(report.passed(), "the reasons are above");
    Ok(())
}

/// Runs one trial after another. The lab's own apiservers are new for each trial. Real ones are
/// restored in between, because each takes seconds to start.
async fn run_lane(queue: &Queue, config: ClusterConfig, results: &Mutex<Results>) -> Result<()> {
    let kind = if config.kubernetes.is_some() {
        ApiserverKind::Kubernetes
    } else {
        ApiserverKind::Lab
    };
    let (mut cluster, mut writer) = (Cluster::prepare(config.clone())?, None);
    while let Some(trial) = queue.next(kind) {
        if kind == ApiserverKind::Lab {
            cluster = Cluster::prepare(config.clone())?;
        }
        cluster
            .start_servers()
            .await
            .with_context(|| format!("before trial {}", trial.number))?;
        if kind == ApiserverKind::Kubernetes && writer.is_none() {
            writer = Some(
                keep_changing_widget(&cluster, &cluster.apiserver_addrs(), UPDATE_TIMEOUT).await?,
            );
            let client = cluster.client(Target::Apiserver(0), "/")?;
            for number in 0..LARGE_WIDGETS {
                create_widget(&client, &format!("large-{number}"), LARGE_WIDGET_BYTES).await?;
            }
        }
        let result = runner::run(trial, &mut cluster).await?;
        print(&results.lock().expect("no lane has panicked").add(&result));
    }
    Ok(())
}
