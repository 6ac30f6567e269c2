//! The suite `cost`: the data path of one worker. The servers are the lab's stand-ins, because real
//! apiservers would take most of the CPU.
//!
//! Each workload gets new processes. The speed of a shared machine changes within seconds, so the
//! balancers are measured alternately, in many short turns, and each meets the same conditions.

use anyhow::{Context, Result};
use lab::cluster::{Cluster, ClusterConfig};
use lab::procfs::{self, Memory};
use lab::stats::quantile;
use lab::time::{millis, secs};
use rand::seq::SliceRandom;
use tokio::time::{sleep, timeout};

use super::Options;
use super::balancer::{Balancer, Kind};
use super::deployment::{CONTROL_PLANES, Deployment, Node};
use super::load::{Connection, Work};
use super::results::Results;

const DOWNLOAD_BYTES: usize = 16 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Request,
    Connect,
    Download,
    /// Only measures memory.
    Hold,
}

/// For each workload: its name, its operation, the number of open connections, and how many times
/// each balancer is measured.
const WORKLOADS: [(&str, Operation, usize, usize); 6] = [
    ("small requests, 1 connection", Operation::Request, 1, 15),
    ("small requests, 64 connections", Operation::Request, 64, 15),
    ("new connections, 1 at a time", Operation::Connect, 0, 15),
    ("download, 1 stream", Operation::Download, 1, 15),
    ("download, 16 streams", Operation::Download, 16, 5),
    ("1,000 idle connections", Operation::Hold, 1000, 1),
];

/// Runs one round.
pub(super) async fn run(
    options: &Options,
    balancers: &[Balancer],
    results: &mut Results,
) -> Result<()> {
    // Start no load balancer, so that the baseline in the last column of the results is a direct
    // connection to an apiserver.
    let mut cluster = Cluster::prepare(ClusterConfig {
        prismesh: Some(balancers[0].program.clone()),
        load_balancer: false,
        redirect: true,
        ..ClusterConfig::default()
    })?;
    cluster.start_servers().await?;
    for (name, operation, connections, turns) in WORKLOADS {
        if !options.begins(name) {
            continue;
        }
        let mut contestants = Vec::new();
        for (position, balancer) in balancers.iter().enumerate() {
            let worker = CONTROL_PLANES..CONTROL_PLANES + 1;
            let deployment = Deployment::start(balancer, &cluster, position, worker, &[]).await?;
            let contestant = Contestant::prepare(deployment, connections).await;
            contestants.push(contestant.context(balancer.name.clone())?);
        }
        for _ in 0..options.full_or_smoke(turns, 1) {
            let mut order: Vec<_> = contestants.iter_mut().collect();
            order.shuffle(&mut rand::rng());
            for contestant in order {
                let what = format!("{name}: {}", contestant.deployment.balancer.name);
                let turn = timeout(secs(300), contestant.take_turn(operation)).await;
                turn.context(what.clone())?.context(what)?;
            }
        }
        for contestant in &mut contestants {
            contestant.deployment.check_running()?;
            results.add(
                name,
                contestant.deployment.balancer,
                contestant.figures(operation)?,
            );
        }
    }
    Ok(())
}

/// One balancer at one workload.
struct Contestant<'b> {
    connections: Vec<Connection>,
    deployment: Deployment<'b>,
    /// Megabytes of all memory, and of anonymous memory, before the connections were opened.
    memory_before: (f64, f64),
    work: Work,
}

impl<'b> Contestant<'b> {
    async fn prepare(deployment: Deployment<'b>, connections: usize) -> Result<Contestant<'b>> {
        // The first health checks are not part of the workload.
        sleep(millis(250)).await;
        let node = &deployment.nodes[0];
        Ok(Contestant {
            memory_before: (
                megabytes(node, |memory| memory.proportional)?,
                megabytes(node, |memory| memory.anonymous)?,
            ),
            connections: Connection::open_many(&node.client, connections).await?,
            deployment,
            work: Work::default(),
        })
    }

    async fn take_turn(&mut self, operation: Operation) -> Result<()> {
        let (node, connections) = (&self.deployment.nodes[0], &mut self.connections);
        match operation {
            Operation::Request => {
                self.work
                    .repeat(node, connections, Connection::round_trip)
                    .await
            }
            Operation::Connect => {
                let connect = async |(): &mut ()| Connection::open(&node.client).await.map(drop);
                self.work.repeat(node, &mut [()], connect).await
            }
            Operation::Download => {
                let download =
                    async |connection: &mut Connection| connection.download(DOWNLOAD_BYTES).await;
                self.work.repeat(node, connections, download).await
            }
            Operation::Hold => {
                // A balancer that has closed idle connections would seem cheap.
                for connection in connections {
                    connection.round_trip().await?;
                }
                Ok(())
            }
        }
    }

    fn figures(&self, operation: Operation) -> Result<Vec<(&'static str, f64)>> {
        let (work, balancer) = (&self.work, self.deployment.balancer);
        let micros = |share| {
            quantile(&work.latencies, share)
                .unwrap_or_default()
                .as_secs_f64()
                * 1e6
        };
        let gibibytes = DOWNLOAD_BYTES as f64 / f64::from(1 << 30);
        let mut figures = match operation {
            Operation::Request | Operation::Connect => vec![
                ("CPU µs each", work.cpu_each() * 1e6),
                ("p50, µs", micros(0.5)),
                ("p99, µs", micros(0.99)),
            ],
            Operation::Download => vec![
                ("CPU s per GiB", work.cpu_each() / gibibytes),
                ("GiB per second", work.per_second() * gibibytes),
            ],
            Operation::Hold if balancer.kind == Kind::Nothing => Vec::new(),
            Operation::Hold => {
                // Pages of files do not count, because the kernel drops and loads them at any time.
                let (all, anonymous) = self.memory_before;
                let now = megabytes(&self.deployment.nodes[0], |memory| memory.anonymous)?;
                vec![
                    (
                        "kB each",
                        1e3 * (now - anonymous) / self.connections.len() as f64,
                    ),
                    ("MB of memory without them", all),
                    ("of which anonymous", anonymous),
                    (
                        "MB of the program file",
                        balancer.program.metadata()?.len() as f64 / 1e6,
                    ),
                ]
            }
        };
        figures.retain(|(name, _)| balancer.kind != Kind::Nothing || !name.starts_with("CPU"));
        Ok(figures)
    }
}

fn megabytes(node: &Node, kind: fn(Memory) -> u64) -> Result<f64> {
    node.sum(|pid| Ok(kind(procfs::memory(pid)?) as f64 / 1e6))
}
