//! Runs a plan: builds the cluster, and begins and ends its faults on time.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, anyhow};
use serde::{Deserialize, Serialize};

use crate::sim::model::history::History;
use crate::sim::model::log::Log;
use crate::sim::model::mutator::Mutator;
use crate::sim::plan::Plan;
use cluster::LiveCluster;

mod agent;
mod cluster;
mod faults;
mod restart;

/// How long the world runs on after the end of a plan, for the requests that are under way.
const MAX_OVERTIME_SECONDS: u64 = 10;

/// Everything that determines a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) plan: Plan,
    pub(crate) seed: u64,
    /// Without prismesh, no agent runs, and all clients use a load balancer.
    pub(crate) has_prismesh: bool,
    pub(crate) mutator: Option<Mutator>,
}

/// Runs a job, and calls `tick` after each simulated second. The same job always gives the same result.
///
/// # Panics
/// If the process has run a job before, which may have left state in libraries.
pub(crate) fn run(job: &Job, tick: fn()) -> Result<(History, Log)> {
    static HAS_RUN: AtomicBool = AtomicBool::new(false);
    assert!(
        !HAS_RUN.swap(true, Ordering::Relaxed),
        "a process can run one simulation"
    );
    lab::seed::assert_controls_randomness();
    let job = job.clone();
    // Use a new thread, so that thread-local random number generators start in a fresh state.
    let thread = std::thread::Builder::new()
        .stack_size(16 << 20)
        .spawn(move || {
            lab::seed::seed_thread(job.seed);
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_time()
                .start_paused(true)
                .build()?;
            let result = runtime.block_on(play(&job, tick));
            // Closing the connections of thousands of agents one by one would take minutes.
            std::mem::forget(runtime);
            result
        })?;
    thread
        .join()
        .map_err(|_| anyhow!("the simulation panicked"))?
}

async fn play(job: &Job, tick: fn()) -> Result<(History, Log)> {
    let mut cluster = LiveCluster::start(job)?;
    // At the same moment, steps end before others begin.
    let mut timeline = Vec::new();
    for (id, step) in job.plan.steps.iter().enumerate() {
        timeline.push((step.at, true, id));
        timeline.extend(
            step.lasts
                .map(|lasts| (step.at.saturating_add(lasts.max(1)), false, id)),
        );
    }
    timeline.retain(|(at, ..)| *at < job.plan.lasts);
    timeline.sort_unstable();
    let mut seconds = (1_000..=job.plan.lasts).step_by(1_000).peekable();
    let mut run_until = async |end| {
        while let Some(at) = seconds.next_if(|at| *at <= end) {
            cluster.sim.until(at).await;
            tick();
        }
        cluster.sim.until(end).await;
    };
    for (at, begins, id) in timeline {
        run_until(at).await;
        faults::apply(&cluster, &job.plan, id, begins)?;
    }
    run_until(job.plan.lasts).await;
    if let Some(ended) = cluster.services.try_join_next() {
        ended.context("an agent's service panicked")??;
    }
    let (history, mut log) = {
        let core = cluster.sim.core();
        (core.history.clone(), core.log.clone())
    };

    // Keep running until pending requests finish, to tell slow requests from failed ones.
    for second in 1..=MAX_OVERTIME_SECONDS {
        if log.requests.iter().all(|request| request.ended.is_some()) {
            break;
        }
        cluster.sim.until(job.plan.lasts + second * 1_000).await;
        for (request, later) in log
            .requests
            .iter_mut()
            .zip(&cluster.sim.core().log.requests)
        {
            request.ended = later.ended;
        }
    }
    Ok((history, log))
}
