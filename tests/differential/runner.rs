//! Runs a trial, from the start of the agent to the comparison of all pairs.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context, Result};
use lab::cluster::{Cluster, FIRST_APISERVER_HOST, FIRST_NODE_HOST};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use super::comparison::{Comparison, compare};
use super::exemption::Outage;
use super::faults::{self, OutageLog};
use super::pair::{self, PairResult, TrialContext};
use super::trial::{APISERVERS, Trial};

/// Time for retransmissions after the last fault, beyond the duration of the longest exchange.
const FINAL_TIMEOUT: Duration = Duration::from_secs(30);
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The results of a trial.
pub(crate) struct TrialResult {
    pub(crate) trial: Trial,
    pub(crate) pairs: Vec<(PairResult, Comparison)>,
    pub(crate) outages: Vec<Outage>,
    /// An exit or a panic of the agent.
    pub(crate) agent_error: Option<String>,
    pub(crate) agent_log: String,
    /// The longest time for which this process was not scheduled.
    pub(crate) longest_stall: Duration,
}

pub(crate) async fn run(trial: Trial, cluster: &mut Cluster) -> Result<TrialResult> {
    let hosts: Vec<u8> = (FIRST_APISERVER_HOST..).take(APISERVERS).collect();
    let agent = cluster
        .lab
        .agent()
        .node(&format!("agent-{}", trial.number), FIRST_NODE_HOST)
        .flag("--log-level", "debug");
    let mut agent = agent.endpoints(&hosts).start_ready(&hosts).await?;
    let outages = OutageLog::default();
    let began = Instant::now();
    let longest = trial
        .pairs
        .iter()
        .map(|pair| pair.duration)
        .max()
        .unwrap_or_default();
    let last_start = trial
        .pairs
        .iter()
        .map(|pair| pair.start)
        .max()
        .unwrap_or_default();
    let context = TrialContext {
        apiservers: trial.apiservers,
        began,
        deadline: trial.faults_end().max(last_start) + longest + FINAL_TIMEOUT,
        proxied: cluster.lab.client(&agent, "/")?,
        direct: cluster
            .apiservers
            .iter()
            .map(|server| cluster.lab.client_of(server.listen, "/"))
            .collect::<Result<_>>()?,
        certificates: cluster
            .apiservers
            .iter()
            .map(|server| Ok(server.certificate.load()?.0.remove(0)))
            .collect::<Result<_>>()?,
        admin: agent.admin,
        outages: outages.clone(),
    };
    let mut clients = JoinSet::new();
    for pair in &trial.pairs {
        clients.spawn(pair::run(*pair, context.clone()));
    }
    let done = CancellationToken::new();
    let trial_end = async {
        let faults = faults::inject(&trial.faults, cluster, began, &outages, &done);
        let pairs = async {
            let mut pairs = Vec::new();
            while let Some(result) = clients.join_next().await {
                pairs.push(result.context("a client panicked")?);
            }
            done.cancel();
            anyhow::Ok(pairs)
        };
        let (faults, pairs) = tokio::join!(faults, pairs);
        faults.and(pairs)
    };
    let mut longest_stall = Duration::ZERO;
    let pairs = tokio::select! {
        pairs = trial_end => pairs?,
        never = measure_stalls(&mut longest_stall) => match never {},
    };
    let outages = outages.outages();
    let mut pairs: Vec<(PairResult, Comparison)> = pairs
        .into_iter()
        .map(|pair| (pair.clone(), compare(&pair, &outages)))
        .collect();
    pairs.sort_by_key(|(result, _)| (result.pair.kind, result.pair.start));
    let agent_error = agent
        .process
        .check_running()
        .and(agent.check_logged(0, &["panicked"]))
        .err()
        .map(|error| error.to_string());
    Ok(TrialResult {
        pairs,
        outages,
        agent_error,
        agent_log: agent.log(),
        longest_stall,
        trial,
    })
}

/// Records the longest time for which this process was not scheduled.
async fn measure_stalls(longest: &mut Duration) -> Infallible {
    let mut ticks = interval(STALL_CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let due = ticks.tick().await;
        *longest = due.elapsed().max(*longest);
    }
}
