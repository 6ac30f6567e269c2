//! One run of one plan with one seed.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use anyhow::Context as _;

use super::cluster::LiveCluster;
pub(crate) use super::options::{Forwarder, RunOptions};
use super::single_thread::SingleThread;
use super::{error_capture, timeline};
use crate::sim::model::draw::Draw;
use crate::sim::model::history::History;
use crate::sim::model::log::{ClientEnd, Log};
use crate::sim::model::state::{MachineId, Ms};
use crate::sim::plan::Plan;

/// Everything that was recorded in a run.
#[derive(Debug)]
pub(crate) struct RunResult {
    pub(crate) plan: Plan,
    /// Names of the nodes; a node's index is its machine's.
    pub(crate) names: Vec<String>,
    /// Hash of everything that happened.
    pub(crate) hash: String,
    pub(crate) ended: Ms,
    pub(crate) history: History,
    pub(crate) log: Log,
    /// Number of events that all engines together have handled.
    pub(crate) steps: u64,
    /// What was still open after all programs had stopped.
    pub(crate) leftovers: Vec<String>,
    /// Logged errors, and panics.
    pub(crate) errors: Vec<String>,
    /// Gossip datagrams that each agent had dropped by the end, by reason.
    pub(crate) gossip_drops: BTreeMap<MachineId, BTreeMap<String, u64>>,
    /// The queried status, or why there is none.
    pub(crate) status: Option<Result<Vec<u8>, String>>,
}

impl RunResult {
    /// An endpoint in messages: the name of its machine at the end.
    pub(crate) fn name_of(&self, endpoint: SocketAddr) -> String {
        let state = self.history.at(self.ended);
        let machine = state.servers.get(&endpoint).map(|server| server.machine);
        let name = machine
            .and_then(|machine| state.machines.get(machine))
            .map(|machine| machine.name.to_string());
        name.unwrap_or_else(|| endpoint.to_string())
    }
}

/// Runs a plan. A process can run only one.
///
/// # Errors
/// If the plan cannot run, for example because prismesh rejects a configuration.
///
/// # Panics
/// If the seed does not control all randomness, or the process has other threads or has run a
/// simulation before.
pub(crate) fn run(plan: &Plan, seed: u64, options: &RunOptions) -> anyhow::Result<RunResult> {
    error_capture::install(options.log.as_deref());
    let single_thread = SingleThread::begin();
    lab::seed::assert_controls_randomness();
    let (mut plan, options) = (plan.clone(), options.clone());
    if options.by == Forwarder::Balancer {
        plan.cluster.balancer.get_or_insert(0);
    }
    let thread = std::thread::Builder::new()
        .name("simulation".to_owned())
        .stack_size(16 << 20)
        .spawn(move || {
            lab::seed::seed_thread(seed);
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_time()
                .start_paused(true)
                .build()?;
            runtime.block_on(simulate(plan, seed, options, single_thread))
        })?;
    thread
        .join()
        .map_err(|_| anyhow::anyhow!("the simulation panicked"))?
}

async fn simulate(
    plan: Plan,
    seed: u64,
    options: RunOptions,
    single_thread: SingleThread,
) -> anyhow::Result<RunResult> {
    let draw = Draw::of(seed);
    let mut live = LiveCluster::new(plan, draw, &options, single_thread)?;
    let pump = tokio::spawn(live.sim.clone().pump());
    live.begin(draw);
    let query_task = options
        .query
        .map(|(node, at)| live.query(&node, at))
        .transpose()?;
    timeline::play(&mut live).await?;
    let ended = live.sim.now();
    let status = match query_task {
        Some(query_task) => Some(query_task.await.context("the status query panicked")?),
        None => None,
    };
    let gossip_drops = live.gossip_drops().await;
    let leftovers = live.shut_down(pump).await?;
    single_thread.check("at its end");
    let LiveCluster {
        sim, plan, names, ..
    } = live;
    let mut core = sim.core();
    let now = core.now;
    let core = &mut *core;
    for (number, client) in core
        .log
        .clients
        .iter_mut()
        .enumerate()
        .filter(|(_, client)| client.ended.is_none())
    {
        client.ended = Some((ended.min(now), ClientEnd::Over));
        core.trace.client(now, number, client);
    }
    Ok(RunResult {
        plan,
        names,
        hash: core.trace.digest(),
        ended,
        history: std::mem::take(&mut core.history),
        log: std::mem::take(&mut core.log),
        steps: core.trace.steps,
        leftovers,
        errors: error_capture::captured(),
        gossip_drops,
        status,
    })
}
