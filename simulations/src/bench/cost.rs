//! The suites `cost` and `latency`. The servers are the lab's own, because real ones would take
//! most of the CPU.
//!
//! Each workload gets new processes. The speed of a shared machine changes within seconds, so the
//! balancers take many short turns.

use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use futures_util::future::try_join_all;
use lab::apiserver::WATCH_INTERVAL;
use lab::cluster::{Cluster, ClusterConfig, Node};
use lab::procfs::Memory;
use lab::stats::quantile;
use lab::time::{millis, secs};
use rand::seq::SliceRandom;
use tokio::time::{sleep, timeout};

use super::balancer::{Balancer, DIRECT, Instance};
use super::load::{CONCURRENT_DIALS, Connection, TURN, Work, difference};
use super::results::Results;
use super::{Options, Suite, rest};

/// The memory that connections add. Pages of files are left out, because the kernel drops and loads
/// them at any time.
const ANONYMOUS: fn(Memory) -> u64 = |memory| memory.anonymous;
/// Size of the list with which a watch begins.
const LIST_BYTES: usize = 1 << 20;
const PERCENTILES: [(&str, f64); 3] = [("p50, µs", 0.5), ("p99, µs", 0.99), ("p99.9, µs", 0.999)];
/// Limit for one turn of one balancer.
const TURN_TIMEOUT: Duration = secs(300);

/// The numbers are concurrent connections.
#[derive(Clone, Copy)]
enum Workload {
    Download(usize),
    Upload,
    RoundTrips(usize),
    Watches(usize),
    NewConnections(usize),
    Start,
    Idle(usize),
}

/// `descriptors` is the limit of open files of each process.
pub(super) async fn run(
    options: &Options,
    balancers: &[Balancer],
    descriptors: u64,
    results: &mut Results,
) -> Result<()> {
    let workers = u8::try_from(2 * balancers.len())?;
    // The control-plane nodes run a copy. Otherwise they would share the pages of the measured
    // agent's program, and its proportional set size would have only a quarter of those pages.
    let directory = tempfile::tempdir_in(lab::kubernetes::target_dir()?)?;
    let copy = directory.path().join("prismesh");
    std::fs::copy(&balancers[0].program, &copy)?;
    let mut cluster = Cluster::prepare(ClusterConfig {
        prismesh: Some(copy),
        workers,
        load_balancer: false,
        ..ClusterConfig::default()
    })?;
    cluster.start_servers().await?;
    cluster.start_agents(0..cluster.apiservers.len()).await?;
    let mut order: Vec<(&Balancer, &[Node])> = balancers
        .iter()
        .zip(cluster.nodes[cluster.apiservers.len()..].chunks(2))
        .collect();
    let many = options.full_or_smoke(10_000, 200);
    let descriptors = usize::try_from(descriptors)?;
    for round in 0..options.rounds() {
        // A tuned peer forwards as the other does. On saturated cores its health checks time out, and it
        // cuts the connections of the workload.
        let mut forwarding = order.clone();
        forwarding.retain(|(balancer, _)| !balancer.is_tuned());
        for (name, workload) in workloads(results.suite, many)
            .into_iter()
            .filter(|(name, _)| options.begins(round, name))
        {
            // Programs that run at the same time share the pages of their libraries, so a single
            // turn is taken alone.
            for together in forwarding.chunks(if workload.turns(options) > 1 {
                forwarding.len()
            } else {
                1
            }) {
                for trial in run_trials(options, &cluster, together, workload, descriptors)
                    .await
                    .context(name)?
                {
                    results.add(name, &trial.balancer.name, trial.figures(results.suite)?);
                }
            }
        }
        if results.suite == Suite::Cost && options.begins(round, "at rest") {
            at_rest(options, &cluster, &order, many.min(1000), results).await?;
        }
        if results.suite == Suite::Cost && options.begins(round, rest::CASE) {
            rest::run(options, balancers, results).await?;
        }
        order.rotate_left(1);
    }
    if results.suite == Suite::Latency {
        results.add_differences(DIRECT, "added");
    }
    Ok(())
}

fn workloads(suite: Suite, many: usize) -> Vec<(&'static str, Workload)> {
    let mut workloads = vec![
        ("small requests, 1 connection", Workload::RoundTrips(1)),
        ("small requests, 64 connections", Workload::RoundTrips(64)),
        ("new connections, 1 at a time", Workload::NewConnections(1)),
    ];
    if suite == Suite::Cost {
        workloads.extend([
            (
                "new connections, 16 at a time",
                Workload::NewConnections(CONCURRENT_DIALS),
            ),
            ("download, 1 stream", Workload::Download(1)),
            ("download, 64 streams", Workload::Download(64)),
            ("upload, 1 stream", Workload::Upload),
            ("200 lists and watches", Workload::Watches(200)),
            ("start", Workload::Start),
            ("idle connections", Workload::Idle(many)),
        ]);
    }
    workloads
}

impl Workload {
    /// Connections that are opened before the first turn.
    fn connections(self) -> usize {
        match self {
            Workload::Download(count)
            | Workload::RoundTrips(count)
            | Workload::Watches(count)
            | Workload::Idle(count) => count,
            Workload::Upload => 1,
            Workload::NewConnections(_) | Workload::Start => 0,
        }
    }

    fn turns(self, options: &Options) -> usize {
        let full = match self {
            Workload::Start | Workload::Idle(_) | Workload::Watches(_) => 1,
            // Each turn takes seconds.
            Workload::Download(2..) => 3,
            _ => 15,
        };
        options.full_or_smoke(full, 1)
    }
}

/// Starts these balancers, and lets them take all turns of a workload.
async fn run_trials<'b>(
    options: &Options,
    cluster: &Cluster,
    balancers: &[(&'b Balancer, &[Node])],
    workload: Workload,
    descriptors: usize,
) -> Result<Vec<Trial<'b>>> {
    let mut trials = Vec::new();
    for (balancer, nodes) in balancers {
        let workload = match workload {
            Workload::Idle(count) => {
                Workload::Idle(count.min(balancer.max_connections(descriptors)))
            }
            other => other,
        };
        let instance = balancer
            .start(cluster, &nodes[0], workload.connections())
            .await?;
        trials.push(Trial::prepare(balancer, instance, workload, options).await?);
    }
    for _ in 0..workload.turns(options) {
        take_turns(&mut trials).await?;
    }
    // `direct` lacks some figures, so it must not decide their order.
    trials.sort_by_key(|trial| trial.balancer.name == DIRECT);
    Ok(trials)
}

/// Gives each balancer one turn, in random order.
async fn take_turns(trials: &mut [Trial<'_>]) -> Result<()> {
    trials.shuffle(&mut rand::rng());
    for trial in trials {
        let result = timeout(TURN_TIMEOUT, trial.take_turn())
            .await
            .unwrap_or_else(|late| Err(late.into()));
        result.with_context(|| trial.balancer.name.clone())?;
    }
    Ok(())
}

/// One balancer at one workload.
struct Trial<'b> {
    balancer: &'b Balancer,
    instance: Instance,
    workload: Workload,
    connections: Vec<Connection>,
    /// Size of one download or upload.
    transfer_bytes: usize,
    /// How long a watch lasts.
    watch_time: Duration,
    /// Bytes before the connections were opened.
    memory_before: Option<f64>,
    /// Bytes with the connections.
    memory_after: Option<f64>,
    work: Work,
}

impl<'b> Trial<'b> {
    async fn prepare(
        balancer: &'b Balancer,
        instance: Instance,
        workload: Workload,
        options: &Options,
    ) -> Result<Trial<'b>> {
        // The first health checks are not part of the workload.
        sleep(options.full_or_smoke(millis(250), millis(10))).await;
        let memory_before = instance.memory(ANONYMOUS)?;
        let connections = Connection::open_many(&instance, workload.connections())
            .await
            .context(balancer.name.clone())?;
        let (transfer_bytes, watch_time) =
            options.full_or_smoke((16 << 20, secs(4)), (1 << 20, WATCH_INTERVAL));
        let (memory_after, work) = (instance.memory(ANONYMOUS)?, Work::default());
        Ok(Trial {
            balancer,
            instance,
            workload,
            connections,
            transfer_bytes,
            watch_time,
            memory_before,
            memory_after,
            work,
        })
    }

    async fn take_turn(&mut self) -> Result<()> {
        let Trial {
            instance,
            connections,
            work,
            transfer_bytes,
            ..
        } = self;
        match self.workload {
            Workload::RoundTrips(_) => {
                work.repeat(instance, connections, Connection::round_trip)
                    .await?;
            }
            Workload::NewConnections(count) => {
                let mut clients: Vec<_> =
                    (0..count).map(|number| instance.client(number)).collect();
                work.repeat(instance, &mut clients, async |client| {
                    Connection::open(client).await.map(drop)
                })
                .await?;
            }
            Workload::Download(1) => {
                work.repeat(instance, connections, async |connection| {
                    connection.download(*transfer_bytes).await
                })
                .await?;
            }
            Workload::Download(_) => {
                let downloads = work.repeat(instance, connections, async |connection| {
                    connection.download(*transfer_bytes).await
                });
                let while_busy = async {
                    sleep(TURN).await;
                    instance.memory(ANONYMOUS)
                };
                ((), self.memory_after) = tokio::try_join!(downloads, while_busy)?;
            }
            Workload::Upload => {
                let body = Bytes::from(vec![1; *transfer_bytes]);
                work.repeat(instance, connections, async |connection| {
                    connection.upload(&body).await
                })
                .await?;
            }
            Workload::Watches(_) => {
                let events = format!("/events?ms={}", self.watch_time.as_millis());
                let list_and_watch = async |connection: &mut Connection| {
                    connection.download(LIST_BYTES).await?;
                    sleep(WATCH_INTERVAL.mul_f64(rand::random())).await;
                    connection.get(&events).await.map(drop)
                };
                work.repeat(instance, connections, list_and_watch).await?;
            }
            Workload::Start | Workload::Idle(_) => check_open(connections).await?,
        }
        Ok(())
    }

    /// The name and the value of each figure.
    fn figures(&self, suite: Suite) -> Result<Vec<(&'static str, Option<f64>)>> {
        let (work, count) = (&self.work, self.workload.connections() as f64);
        let cpu_each = ("CPU µs each", work.cpu_each().map(|cpu| cpu * 1e6));
        let kb_each =
            difference(self.memory_after, self.memory_before).map(|bytes| bytes / 1e3 / count);
        let memory = (
            "MB of memory",
            self.instance
                .memory(|memory| memory.proportional)?
                .map(megabytes),
        );
        let gibibytes = self.transfer_bytes as f64 / f64::from(1 << 30);
        Ok(match self.workload {
            _ if suite == Suite::Latency => PERCENTILES
                .map(|(name, share)| {
                    (
                        name,
                        quantile(&work.latencies, share).map(|time| time.as_secs_f64() * 1e6),
                    )
                })
                .into(),
            Workload::RoundTrips(_) | Workload::NewConnections(_) => {
                vec![cpu_each, ("per second", Some(work.per_second()))]
            }
            Workload::Watches(_) => vec![cpu_each],
            Workload::Download(_) | Workload::Upload => vec![
                ("CPU s per GiB", work.cpu_each().map(|cpu| cpu / gibibytes)),
                ("GiB per second", Some(work.per_second() * gibibytes)),
                ("kB per busy connection", kb_each.filter(|_| count > 1.0)),
            ],
            Workload::Start => vec![
                (
                    "ms to the first answer",
                    self.instance
                        .start_time
                        .map(|time| time.as_secs_f64() * 1e3),
                ),
                memory,
                ("MB of anonymous memory", self.memory_before.map(megabytes)),
                (
                    "MB of the program file",
                    self.balancer
                        .program
                        .metadata()
                        .ok()
                        .map(|file| megabytes(file.len() as f64)),
                ),
            ],
            Workload::Idle(_) => {
                vec![
                    ("number", kb_each.and(Some(count))),
                    ("kB each", kb_each),
                    memory,
                ]
            }
        })
    }
}

fn megabytes(bytes: f64) -> f64 {
    bytes / 1e6
}

/// A balancer that has closed idle connections would seem cheap.
async fn check_open(connections: &mut [Connection]) -> Result<()> {
    for batch in connections.chunks_mut(CONCURRENT_DIALS) {
        try_join_all(batch.iter_mut().map(Connection::round_trip))
            .await
            .context("an idle connection was closed")?;
    }
    Ok(())
}

/// Idle processes do not compete, so all are measured at once: each balancer with and without idle
/// connections.
async fn at_rest(
    options: &Options,
    cluster: &Cluster,
    order: &[(&Balancer, &[Node])],
    count: usize,
    results: &mut Results,
) -> Result<()> {
    let (mut pairs, mut connections) = (Vec::new(), Vec::new());
    for (balancer, nodes) in order.iter().filter(|(balancer, _)| balancer.name != DIRECT) {
        let (empty, holding) = (
            balancer.start(cluster, &nodes[0], 0).await?,
            balancer.start(cluster, &nodes[1], count).await?,
        );
        connections.extend(Connection::open_many(&holding, count).await?);
        pairs.push((&balancer.name, empty, holding));
    }
    let duration = options.full_or_smoke(secs(30), secs(1));
    sleep(duration / 6).await;
    let percent = async |instance: &Instance| {
        let before = instance.cpu()?;
        sleep(duration).await;
        anyhow::Ok(
            difference(instance.cpu()?, before).map(|cpu| 100.0 * cpu / duration.as_secs_f64()),
        )
    };
    let measured = try_join_all(
        pairs
            .iter()
            .map(async |(_, empty, holding)| tokio::try_join!(percent(empty), percent(holding))),
    )
    .await?;
    let with = format!("% of a core with {count} connections");
    for ((name, ..), (empty, holding)) in pairs.iter().zip(measured) {
        let figures = [
            ("% of a core", empty),
            (&with, holding),
            ("% of a core added by them", difference(holding, empty)),
        ];
        results.add("at rest", name, figures);
    }
    check_open(&mut connections).await
}
