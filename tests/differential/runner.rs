//! Runs a trial, from the start of the agent to the comparison of all pairs.

use std::time::Duration;

use anyhow::{Context, Result};
use lab::agent::Agent;
use lab::cluster::{Cluster, FIRST_APISERVER_HOST, FIRST_NODE_HOST};
use lab::fault::Target;
use lab::machine::Machine;
use lab::time::START_TIMEOUT;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use super::comparison::{Comparison, compare};
use super::exemption::Outage;
use super::faults::{self, OutageLog};
use super::node_faults;
use super::node_history::NodeHistory;
use super::pair::{self, PairResult, TrialContext};
use super::trial::{APISERVERS, Trial};
use super::vip::Vip;

/// Time for retransmissions after the last fault, beyond the duration of the longest exchange.
const FINAL_TIMEOUT: Duration = Duration::from_secs(30);
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The results of a trial.
pub(crate) struct TrialResult {
    pub(crate) trial: Trial,
    pub(crate) pairs: Vec<(PairResult, Comparison)>,
    pub(crate) outages: Vec<Outage>,
    /// An exit or a panic of the agent, or an exit of the root service.
    pub(crate) agent_error: Option<String>,
    pub(crate) node: NodeHistory,
    /// The logs are only shown with a difference. No comparison reads them.
    pub(crate) root_log: String,
    pub(crate) agent_log: String,
    /// The longest time for which this process was not scheduled.
    pub(crate) longest_stall: Duration,
}

pub(crate) async fn run(trial: Trial, cluster: &mut Cluster) -> Result<TrialResult> {
    let _address = Vip::add(cluster)?;
    let (mut machine, mut agent) = start_node(&trial, cluster).await?;
    let context = context(&trial, cluster, &machine, &agent)?;
    let mut clients = JoinSet::new();
    for pair in &trial.pairs {
        clients.spawn(pair::run(*pair, context.clone()));
    }
    let done = CancellationToken::new();
    let longest_stall = tokio::spawn(longest_stall(done.clone()));
    let pairs = async {
        let _done = done.drop_guard_ref();
        Ok(clients.join_all().await)
    };
    let ((), events, mut pairs) = tokio::try_join!(
        faults::inject(
            &trial.faults,
            cluster,
            context.began,
            &context.outages,
            &done
        ),
        node_faults::inject(&trial.node_faults, &machine, &mut agent, context.began),
        pairs
    )
    .with_context(|| format!("trial {}", trial.number))?;

    let outages = context.outages.outages();
    let node = NodeHistory { events };
    pairs.sort_by_key(|result| (result.pair.kind, result.pair.start));
    let pairs = pairs
        .iter()
        .map(|pair| (pair.clone(), compare(pair, &outages, &node)))
        .collect();
    let agent_error = agent
        .process
        .check_running()
        .and(machine.root_service.check_running())
        .and(agent.check_logged(0, &["panicked"]))
        .err()
        .map(|error| error.to_string());
    Ok(TrialResult {
        pairs,
        outages,
        agent_error,
        node,
        root_log: machine.root_service.stderr(),
        agent_log: agent.log(),
        longest_stall: longest_stall.await?,
        trial,
    })
}

async fn start_node(trial: &Trial, cluster: &Cluster) -> Result<(Machine, Agent)> {
    let hosts: Vec<u8> = (FIRST_APISERVER_HOST..).take(APISERVERS).collect();
    let settings = cluster
        .lab
        .agent()
        .node(&format!("agent-{}", trial.number), FIRST_NODE_HOST)
        .endpoints(&hosts);
    let machine = Machine::install(
        &cluster.lab,
        &settings,
        Some(cluster.addr(Target::LoadBalancer)),
    )?;
    let mut agent = machine.spawn_agent()?;
    agent.wait_for_status().await?;
    for apiserver in cluster.apiserver_addrs() {
        agent
            .wait_for_state(apiserver, "ready", START_TIMEOUT)
            .await?;
    }
    agent.wait_for_redirect().await?;
    Ok((machine, agent))
}

/// Collects what the clients need to know about the trial. All times of the trial count from this
/// call.
fn context(
    trial: &Trial,
    cluster: &Cluster,
    machine: &Machine,
    agent: &Agent,
) -> Result<TrialContext> {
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
    Ok(TrialContext {
        apiservers: trial.apiservers,
        began: Instant::now(),
        deadline: trial.faults_end().max(last_start) + longest + FINAL_TIMEOUT,
        proxied: machine.client(cluster.client(Target::LoadBalancer, "/")?),
        direct: cluster
            .apiservers
            .iter()
            .map(|server| Ok(machine.client(cluster.lab.client_of(server.listen, "/")?)))
            .collect::<Result<_>>()?,
        certificates: cluster
            .apiservers
            .iter()
            .map(|server| Ok(server.certificate.load()?.0.remove(0)))
            .collect::<Result<_>>()?,
        admin: agent.admin,
        node: machine.namespace.clone(),
        outages: OutageLog::default(),
    })
}

/// The longest time for which this process was not scheduled.
async fn longest_stall(done: CancellationToken) -> Duration {
    let mut ticks = interval(STALL_CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut longest = Duration::ZERO;
    while let Some(due) = done.run_until_cancelled(ticks.tick()).await {
        longest = due.elapsed().max(longest);
    }
    longest
}
