//! What the agents of a cluster cost while nothing happens. Each build of prismesh gets a cluster
//! of its own, and all clusters are measured at the same time.

use anyhow::Result;
use futures_util::future::try_join_all;
use lab::cluster::{Cluster, ClusterConfig};
use lab::procfs;
use lab::stats::mean;
use lab::time::secs;
use tokio::net::UnixDatagram;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::Options;
use super::balancer::{Balancer, Kind};
use super::load::Connection;
use super::results::Results;

pub(super) const CASE: &str = "five nodes that rest";
/// Idle connections of each node, as of kubelet, kube-proxy and a network plugin.
const CONNECTIONS: usize = 3;
const FIGURES: [&str; 3] = [
    "wake-ups per second",
    "preemptions per second",
    "% of a core",
];

pub(super) async fn run(
    options: &Options,
    balancers: &[Balancer],
    results: &mut Results,
) -> Result<()> {
    let is_prismesh = |build: &&Balancer| matches!(build.kind, Kind::Prismesh | Kind::Compared);
    let mut clusters = Vec::new();
    for build in balancers.iter().filter(is_prismesh) {
        clusters.push((&build.name, Resting::start(build).await?));
    }
    // Gossip and the estimates of round trips settle first.
    sleep(options.full_or_smoke(secs(10), secs(0))).await;
    let duration = options.full_or_smoke(secs(20), secs(1));
    let measured = try_join_all(clusters.iter().map(async |(_, resting)| {
        let before = resting.usage()?;
        sleep(duration).await;
        anyhow::Ok((before, resting.usage()?))
    }))
    .await?;
    for ((name, resting), (before, after)) in clusters.iter().zip(measured) {
        let control_planes = resting.cluster.apiservers.len();
        for (role, nodes) in [
            ("worker", control_planes..before.len()),
            ("control-plane node", 0..control_planes),
        ] {
            for (figure, unit) in FIGURES.iter().enumerate() {
                let used = nodes
                    .clone()
                    .map(|node| after[node][figure] - before[node][figure]);
                let rate = mean(used) / duration.as_secs_f64();
                results.add(CASE, name, [(&*format!("{role}, {unit}"), Some(rate))]);
            }
        }
    }
    Ok(())
}

/// A cluster whose agents have idle connections, and the watchdog of the systemd unit.
struct Resting {
    cluster: Cluster,
    _connections: Vec<Connection>,
    _service_manager: AbortOnDropHandle<()>,
}

impl Resting {
    async fn start(build: &Balancer) -> Result<Resting> {
        let mut cluster = Cluster::prepare(ClusterConfig {
            prismesh: Some(build.program.clone()),
            load_balancer: false,
            ..ClusterConfig::default()
        })?;
        let path = cluster.lab.path("notify");
        let socket = UnixDatagram::bind(&path)?;
        let watchdog = format!(
            "export NOTIFY_SOCKET={} WATCHDOG_USEC=5000000 WATCHDOG_PID=$$",
            path.display()
        );
        for node in &mut cluster.nodes {
            node.configure(|agent| agent.after_shell(&watchdog));
        }
        let reading = tokio::spawn(async move { while socket.recv(&mut [0; 64]).await.is_ok() {} });
        cluster.start_servers().await?;
        cluster.start_agents(0..cluster.nodes.len()).await?;
        let mut connections = Vec::new();
        for node in &cluster.nodes {
            let client = cluster.lab.client_of(node.settings.proxy, "/")?;
            for _ in 0..CONNECTIONS {
                connections.push(Connection::open(&client).await?);
            }
        }
        Ok(Resting {
            cluster,
            _connections: connections,
            _service_manager: AbortOnDropHandle::new(reading),
        })
    }

    /// For each node the sums so far whose rates are the [`FIGURES`].
    fn usage(&self) -> Result<Vec<[f64; 3]>> {
        let agents = self.cluster.nodes.iter().flat_map(|node| &node.agent);
        agents
            .map(|agent| {
                let pid = agent.process.pid();
                let cpu = procfs::cpu(pid)?.as_secs_f64();
                let [wake_ups, preemptions] = procfs::context_switches(pid)?;
                Ok([wake_ups as f64, preemptions as f64, 100.0 * cpu])
            })
            .collect()
    }
}
