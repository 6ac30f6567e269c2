//! What a balancer costs on each node of a cluster in which nothing happens. prismesh is installed, so
//! its figures include the redirect and the root service. Each balancer gets a cluster of its own, and
//! all clusters are measured at the same time.

use std::time::Duration;

use anyhow::Result;
use lab::cluster::{Cluster, ClusterConfig};
use lab::procfs;
use lab::stats::mean;
use lab::time::secs;
use tokio::time::{Instant, sleep};

use super::Options;
use super::balancer::{Balancer, Instance, Kind};
use super::load::Connection;
use super::results::Results;

pub(super) const CASE: &str = "five idle nodes";
pub(super) const CPU: &str = "worker, % of a core";
pub(super) const MEMORY: &str = "worker, MB of memory";
/// Idle connections of each node, as of kubelet, kube-proxy and a network plugin.
const CONNECTIONS: usize = 3;
const FIGURES: [&str; 3] = [
    "% of a core",
    "% of a core in the root service",
    "wake-ups per second",
];

pub(super) async fn run(
    options: &Options,
    balancers: &[Balancer],
    results: &mut Results,
) -> Result<()> {
    let mut clusters = Vec::new();
    for balancer in balancers.iter().filter(|one| one.kind != Kind::Direct) {
        let mut cluster = Cluster::prepare(ClusterConfig {
            prismesh: Some(balancer.prismesh(&balancers[0])),
            redirect: true,
            ..ClusterConfig::default()
        })?;
        cluster.start_servers().await?;
        // Memory is measured while no other instance shares the pages of the program.
        let worker = &cluster.nodes[cluster.apiservers.len()];
        let alone = balancer.install(&cluster, worker).await?;
        sleep(options.full_or_smoke(secs(3), secs(0))).await;
        let bytes = alone.memory(|memory| memory.proportional)?;
        results.add(CASE, &balancer.name, [(MEMORY, bytes.map(|sum| sum / 1e6))]);
        clusters.push((balancer, cluster));
    }

    let (mut nodes, mut connections) = (Vec::new(), Vec::new());
    for (balancer, cluster) in &clusters {
        for node in &cluster.nodes {
            let instance = balancer.install(cluster, node).await?;
            connections.extend(Connection::open_many(&instance, CONNECTIONS).await?);
            nodes.push(instance);
        }
    }
    // Gossip, the estimates of round trips and the root service's checks settle first.
    idle(&nodes, options.full_or_smoke(secs(15), secs(0))).await;
    let (before, began) = (usage(&nodes)?, Instant::now());
    idle(&nodes, options.full_or_smoke(secs(30), secs(1))).await;
    let (after, seconds) = (usage(&nodes)?, began.elapsed().as_secs_f64());
    nodes.iter_mut().try_for_each(Instance::check_running)?;

    for (index, (balancer, cluster)) in clusters.iter().enumerate() {
        let first = index * cluster.nodes.len();
        let first_worker = first + cluster.apiservers.len();
        for (role, nodes) in [
            ("worker", first_worker..first + cluster.nodes.len()),
            ("control-plane node", first..first_worker),
        ] {
            for (figure, unit) in FIGURES.iter().enumerate() {
                let used = nodes
                    .clone()
                    .map(|node| after[node][figure] - before[node][figure]);
                let (name, rate) = (format!("{role}, {unit}"), mean(used) / seconds);
                results.add(CASE, &balancer.name, [(&*name, Some(rate))]);
            }
        }
    }
    Ok(())
}

/// Waits, and meanwhile reads the agents' notifications, as systemd does.
async fn idle(nodes: &[Instance], time: Duration) {
    for _ in 0..time.as_secs() {
        sleep(secs(1)).await;
        for machine in nodes.iter().flat_map(|node| &node.machine) {
            machine.discard_notifications();
        }
    }
}

/// For each node the sums so far whose rates are the [`FIGURES`].
fn usage(nodes: &[Instance]) -> Result<Vec<[f64; 3]>> {
    let of_node = |node: &Instance| {
        let root_service = match &node.machine {
            Some(machine) => procfs::cpu(machine.root_service.pid())?,
            None => Duration::ZERO,
        };
        let wake_ups = node.sum(|pid| Ok(procfs::wake_ups(pid)? as f64))?;
        Ok([
            100.0 * node.cpu()?.unwrap_or_default(),
            100.0 * root_service.as_secs_f64(),
            wake_ups.unwrap_or_default(),
        ])
    };
    nodes.iter().map(of_node).collect()
}
