//! The suite `idle`: what a balancer costs its nodes and their apiservers while nothing happens. Each
//! balancer gets a cluster of its own with real API servers, and all clusters are measured at the
//! same time. Traffic is counted by the network, so the figures do not depend on a build's metrics.

use std::path::Path;

use anyhow::Result;
use futures_util::future::{join_all, try_join_all};
use lab::cluster::{Cluster, ClusterConfig};
use lab::fault::Target;
use lab::kubernetes::DEFINITIONS;
use lab::network::PacketFilter;
use lab::procfs;
use lab::watcher::Watcher;
use tokio::time::Instant;

use super::Options;
use super::balancer::Balancer;
use super::deployment::{CONTROL_PLANES, Deployment, Node, real_cluster};
use super::results::Results;

/// The number of watches on each node, which stand for kubelet, kube-proxy and a network plugin.
/// They get no events.
const WATCHES: usize = 3;
/// Gossip, the estimates of round trips and the root service's checks settle in this time.
const SETTLE_SECONDS: u64 = 30;
/// An apiserver closes an idle connection after 90 s. Measure for that long, to include the cost of
/// reconnecting.
const MEASURED_SECONDS: u64 = 90;

/// Runs one round.
pub(super) async fn run(
    options: &Options,
    balancers: &[Balancer],
    kubernetes: &Path,
    results: &mut Results,
) -> Result<()> {
    let nodes = options.full_or_smoke(options.nodes, CONTROL_PLANES + 1);
    let case = format!("{nodes} idle nodes");
    if !options.begins(&case) {
        return Ok(());
    }
    let start = |balancer| Site::start(balancer, &balancers[0], kubernetes, nodes);
    let mut sites = try_join_all(balancers.iter().map(start)).await?;
    idle(&sites, options.full_or_smoke(SETTLE_SECONDS, 0)).await;
    let mut before = Vec::new();
    for site in &mut sites {
        before.push((Instant::now(), site.totals()?));
    }
    idle(&sites, options.full_or_smoke(MEASURED_SECONDS, 1)).await;
    for (site, (began, before)) in sites.iter_mut().zip(before) {
        let seconds = began.elapsed().as_secs_f64();
        let totals = site.totals()?.into_iter().zip(before);
        let rates = totals.map(|((name, after), (_, before))| (name, (after - before) / seconds));
        results.add(&case, site.deployment.balancer, rates);
        site.deployment.check_running()?;
    }
    Ok(())
}

async fn idle(sites: &[Site<'_>], seconds: u64) {
    join_all(sites.iter().map(|site| site.deployment.wait(seconds))).await;
}

/// One balancer with its cluster.
struct Site<'b> {
    _watches: Vec<Watcher>,
    deployment: Deployment<'b>,
    /// Counts handshakes with the apiservers, UDP from control-plane nodes, and UDP from workers.
    traffic: PacketFilter,
    cluster: Cluster,
}

impl<'b> Site<'b> {
    async fn start(
        balancer: &'b Balancer,
        prismesh: &Balancer,
        kubernetes: &Path,
        nodes: u8,
    ) -> Result<Site<'b>> {
        let mut cluster = Cluster::prepare(ClusterConfig {
            audit: true,
            ..real_cluster(prismesh, kubernetes)
        })?;
        let load_balancer = cluster.addr(Target::LoadBalancer).ip();
        for apiserver in &mut cluster.apiservers {
            let addrs = [apiserver.listen.ip(), load_balancer];
            apiserver.certificate = cluster
                .lab
                .ca
                .rsa_server_certificate(&apiserver.name, &addrs)?;
        }
        cluster.start_servers().await?;
        let deployment = Deployment::start(balancer, &cluster, 0, 0..nodes, &[]).await?;

        let path = format!("{DEFINITIONS}?watch=true");
        let watch = |node: &Node| Watcher::start(node.client.with_path(&path).offering_http2());
        let watches = (0..WATCHES)
            .flat_map(|_| deployment.nodes.iter().map(watch))
            .collect();

        // A handshake begins with a TLS record of type 22, whose first message has type 1.
        let apiservers = cluster.apiserver_addrs();
        let (first, last) = (apiservers[0].ip(), apiservers[apiservers.len() - 1].ip());
        let mut rules =
            format!("ip daddr {first}-{last} meta l4proto tcp @ih,0,8 22 @ih,40,8 1 counter");
        let roles = deployment.nodes.split_at(CONTROL_PLANES.into());
        for nodes in [roles.0, roles.1] {
            let (first, last) = (nodes[0].ip, nodes[nodes.len() - 1].ip);
            rules += &format!("; ip saddr >= {first} ip saddr <= {last} meta l4proto udp counter");
        }
        Ok(Site {
            _watches: watches,
            traffic: PacketFilter::start(None, &rules)?,
            deployment,
            cluster,
        })
    }

    /// The cumulative counters, averaged per node or apiserver. The caller turns two readings into
    /// a rate per second, so each counter is labelled as that rate.
    fn totals(&mut self) -> Result<[(&'static str, f64); 10]> {
        let (mut apiserver_cpu, mut audit) = (0.0, Vec::new());
        for target in (0..CONTROL_PLANES.into()).map(Target::Apiserver) {
            apiserver_cpu += procfs::cpu(self.cluster.process(target)?.pid())?.as_secs_f64();
            audit.extend(std::fs::read(
                self.cluster.lab.path(&format!("{target}.out")),
            )?);
        }
        let audit_lines = audit.iter().filter(|byte| **byte == b'\n').count();
        let traffic = self.traffic.counters()?;
        let (control_planes, workers) = self.deployment.nodes.split_at(CONTROL_PLANES.into());
        let apiservers = control_planes.len() as f64;
        let wake_ups = |node: &Node| node.sum(|pid| Ok(procfs::wake_ups(pid)? as f64));
        let root_cpu = |node: &Node| match node.machine() {
            Some(machine) => Ok(procfs::cpu(machine.root_service.pid())?.as_secs_f64()),
            None => Ok(0.0),
        };
        Ok([
            ("worker, % of a core", 100.0 * mean(workers, Node::cpu)?),
            (
                "of which in the root service",
                100.0 * mean(workers, root_cpu)?,
            ),
            ("worker, wake-ups per second", mean(workers, wake_ups)?),
            (
                "worker, gossip sent, B/s",
                traffic[2].1 as f64 / workers.len() as f64,
            ),
            (
                "control-plane node, % of a core",
                100.0 * mean(control_planes, Node::cpu)?,
            ),
            (
                "control-plane node, gossip sent, B/s",
                traffic[1].1 as f64 / apiservers,
            ),
            ("apiserver, % of a core", 100.0 * apiserver_cpu / apiservers),
            (
                "apiserver, TLS handshakes per second",
                traffic[0].0 as f64 / apiservers,
            ),
            (
                "apiserver, audit lines per second",
                audit_lines as f64 / apiservers,
            ),
            (
                "apiserver, MB of audit log per day",
                audit.len() as f64 / 1e6 * 86_400.0 / apiservers,
            ),
        ])
    }
}

fn mean(nodes: &[Node], read: impl Fn(&Node) -> Result<f64>) -> Result<f64> {
    Ok(nodes.iter().map(read).sum::<Result<f64>>()? / nodes.len() as f64)
}
