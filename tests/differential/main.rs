//! Tests that prismesh causes no failure of its own: whatever a client survives without prismesh, it must survive with it.
//!
//! Pairs of equal clients do the same at the same time, on real sockets. One uses a real agent, the other one connects
//! directly to the apiserver that the agent chose for the first. Faults are drawn at random, and overlap. A client *survives*
//! if its exchange ends as it would have without a fault: all bytes arrive, and nothing is reset. A pair *differs* if only the
//! direct client survived, or if it failed later; one pair that differs fails the run. Resets that clients want are exempt:
//! see [`exemption`].
//!
//! The test assumes nothing about the agent's policy except the limits that prismesh promises.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::time::Instant;

use crate::lab::kubernetes::Build;
use crate::lab::netns::{self, Namespace};
use crate::span;
use kubernetes::KubernetesServers;
use report::{Report, print};
use servers::{AgentProgram, Servers};
use trial::{ApiserverKind, Capabilities, Trial};

mod comparison;
mod exchange;
pub mod exemption;
mod faults;
mod kubernetes;
mod pair;
mod report;
mod runner;
mod servers;
pub mod trial;

/// The longest duration of a trial. No trial starts later than this before the end of the run.
const MAX_TRIAL_DURATION: Duration = Duration::from_secs(45);

/// Command line of `simulations differential`.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Duration of the run: 2m, 10m, 1h
    #[arg(long = "for", default_value = "2m", value_name = "SPAN", value_parser = span::parse)]
    pub duration_ms: u64,
    /// Determines all trials; random by default
    #[arg(long, value_name = "S")]
    pub seed: Option<u64>,
    /// Run only this trial of the seed
    #[arg(long, value_name = "N")]
    pub trial: Option<u64>,
    /// Write the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Test this prismesh executable instead of this build
    #[arg(long, value_name = "PROGRAM")]
    pub agent: Option<PathBuf>,
    /// Number of trials that run at the same time with the lab's own apiservers
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=16))]
    pub lanes: u8,
    /// Run no trials with real API servers
    #[arg(long)]
    pub lab_only: bool,
    /// Program with the real API servers, if it is built already
    #[arg(long, hide = true, value_name = "PROGRAM")]
    pub kubernetes_program: Option<PathBuf>,
}

/// Runs the test. Exit codes: 0 no pair differs; 1 one does; 2 the test could not run.
pub fn main(options: &Options) -> ExitCode {
    match start(options) {
        Ok(code) => code,
        Err(error) => {
            print(&format!("the differential test was aborted: {error:#}"));
            ExitCode::from(2)
        }
    }
}

fn start(options: &Options) -> Result<ExitCode> {
    let runtime = tokio::runtime::Runtime::new()?;
    let mut options = options.clone();
    let seed = *options.seed.get_or_insert_with(|| rand::random_range(1..1_000_000));
    // Built outside the namespace, because Go may have to download modules.
    if !options.lab_only && options.kubernetes_program.is_none() && !netns::is_inside() {
        match runtime.block_on(crate::lab::kubernetes::build())? {
            Build::Program(program) => options.kubernetes_program = Some(program),
            Build::Unavailable(reason) => print(&format!("SKIPPED: trials with real API servers. {reason}")),
        }
    }
    let packet_loss = match netns::run_inside(options.args())? {
        Namespace::Inside => true,
        Namespace::Exited(code) => return Ok(code),
        Namespace::Unavailable(reason) => {
            print(&format!("SKIPPED: faults that drop packets. {reason}"));
            false
        }
    };
    let capabilities = Capabilities { packet_loss, kubernetes: !options.lab_only && options.kubernetes_program.is_some() };
    // Dropping the run ends all its processes.
    runtime.block_on(async {
        tokio::select! {
            result = run(&options, seed, capabilities) => result,
            _ = tokio::signal::ctrl_c() => Ok(ExitCode::from(130)),
        }
    })
}

impl Options {
    /// The command line that sets these options.
    fn args(&self) -> Vec<OsString> {
        let mut args: Vec<OsString> = vec!["differential".into()];
        let mut flag =
            |name: &str, value: Option<OsString>| args.extend(value.into_iter().flat_map(|value| [name.into(), value]));
        flag("--for", Some(self.duration_ms.to_string().into()));
        flag("--seed", self.seed.map(|seed| seed.to_string().into()));
        flag("--trial", self.trial.map(|trial| trial.to_string().into()));
        flag("--json", self.json.clone().map(OsString::from));
        flag("--agent", self.agent.clone().map(OsString::from));
        flag("--lanes", Some(self.lanes.to_string().into()));
        flag("--kubernetes-program", self.kubernetes_program.clone().map(OsString::from));
        if self.lab_only {
            args.push("--lab-only".into());
        }
        args
    }
}

/// Hands out the trials of the run.
struct Queue {
    seed: u64,
    capabilities: Capabilities,
    only: Option<u64>,
    end: Instant,
    /// The first number that was not examined yet, for each kind of apiservers.
    next: Mutex<BTreeMap<ApiserverKind, u64>>,
}

impl Queue {
    /// The next trial with these apiservers; [`None`] at the end of the run.
    fn next(&self, apiservers: ApiserverKind) -> Option<Trial> {
        let mut next = self.next.lock().ok()?;
        let first = *next.get(&apiservers).unwrap_or(&0);
        if first > 0 && (self.only.is_some() || Instant::now() + MAX_TRIAL_DURATION > self.end) {
            return None;
        }
        let numbers = self.only.map_or(first..u64::MAX, |only| only..only + 1);
        let mut trials = numbers.map(|number| Trial::draw(self.seed, number, self.capabilities));
        let trial = trials.find(|trial| trial.apiservers == apiservers)?;
        next.insert(apiservers, trial.number + 1);
        Some(trial)
    }
}

async fn run(options: &Options, seed: u64, capabilities: Capabilities) -> Result<ExitCode> {
    let this_program = std::env::current_exe().context("cannot find this executable")?;
    let agent = match &options.agent {
        Some(program) => AgentProgram { program: program.clone(), args: vec!["run".into()] },
        None => AgentProgram { program: this_program.clone(), args: vec!["agent".into(), "run".into()] },
    };
    let queue = Queue {
        seed,
        capabilities,
        only: options.trial,
        end: Instant::now() + Duration::from_millis(options.duration_ms),
        next: Mutex::default(),
    };
    let report = Mutex::new(Report::new(seed));
    print(&format!("seed {seed}: --seed {seed} repeats the trials, --seed {seed} --trial N one of them"));
    let lab = (0..options.lanes).map(|_| run_lab_trials(&queue, &this_program, &agent, &report));
    let kubernetes = async {
        match &options.kubernetes_program {
            Some(servers) if capabilities.kubernetes => run_kubernetes_trials(&queue, servers, &agent, &report).await,
            _ => Ok(()),
        }
    };
    futures_util::future::try_join(futures_util::future::try_join_all(lab), kubernetes).await?;
    let report = report.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner);
    print(&report.summary());
    if let Some(file) = &options.json {
        std::fs::write(file, serde_json::to_vec_pretty(&report)?).with_context(|| format!("cannot write {}", file.display()))?;
    }
    Ok(if report.passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs one trial after another, each with new apiservers.
async fn run_lab_trials(queue: &Queue, program: &Path, agent: &AgentProgram, report: &Mutex<Report>) -> Result<()> {
    while let Some(trial) = queue.next(ApiserverKind::Lab) {
        let mut servers = Servers::start_lab(program).await?;
        add_to_report(report, &runner::run(trial, &mut servers, agent).await?);
    }
    Ok(())
}

/// Runs one trial after another with the same apiservers, which are restored in between.
async fn run_kubernetes_trials(queue: &Queue, program: &Path, agent: &AgentProgram, report: &Mutex<Report>) -> Result<()> {
    let mut next = queue.next(ApiserverKind::Kubernetes);
    if next.is_none() {
        return Ok(());
    }
    let mut kubernetes = KubernetesServers::start(program).await.context("the real API servers do not start")?;
    while let Some(trial) = next {
        let result = runner::run(trial, &mut kubernetes.servers, agent).await?;
        add_to_report(report, &result);
        kubernetes.servers.restore().await.with_context(|| format!("after trial {}", result.trial.number))?;
        next = queue.next(ApiserverKind::Kubernetes);
    }
    Ok(())
}

fn add_to_report(report: &Mutex<Report>, result: &runner::TrialResult) {
    if let Ok(mut report) = report.lock() {
        print(&report.add(result));
    }
}
