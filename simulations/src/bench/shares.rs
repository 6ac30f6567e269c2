//! The suite `shares`: where client-go's long-lived connections are a quarter of an hour after a
//! rolling restart of real API servers, and what it has cost to get them there. The agents have a
//! short `rebalance-after`, because the default would take more than an hour.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::Result;
use lab::cluster::Cluster;
use lab::fault::Target;
use lab::kubernetes::{create_widget, keep_changing_widget};
use lab::leaders::{Leaders, Placement};
use lab::status::metric;
use lab::subnet::ADMIN_PORT;
use lab::time::secs;
use tokio::time::{Instant, sleep};

use super::balancer::{Balancer, Kind};
use super::deployment::{CONTROL_PLANES, Deployment, real_cluster};
use super::results::Results;
use super::stage::Stage;
use super::{Options, trials};

const NODES: u8 = 12;
const SETTLING_SECONDS: u64 = 900;
const RESTART: &str = "a rolling restart";
const SETTLED: &str = "15 minutes later";

/// Runs one round.
pub(super) async fn run(
    options: &Options,
    balancers: &[Balancer],
    kubernetes: &Path,
    results: &mut Results,
) -> Result<()> {
    if !options.begins(RESTART) {
        return Ok(());
    }
    let mut cluster = Cluster::prepare(real_cluster(&balancers[0], kubernetes))?;
    cluster.start_servers().await?;
    // This defines the widgets. Its five events a second would overload the machine with this many
    // informers, so they get fewer events below.
    drop(keep_changing_widget(&cluster, &cluster.apiserver_addrs(), secs(1)).await?);
    let (mut deployments, mut leaders) = (Vec::new(), Vec::new());
    for (position, balancer) in balancers.iter().enumerate() {
        let nodes = 0..options.full_or_smoke(NODES, CONTROL_PLANES);
        let deployment = Deployment::start(balancer, &cluster, position, nodes, &[]).await?;
        let clients: Vec<_> = deployment.nodes.iter().map(|node| &node.client).collect();
        let name = format!("leaders-{position}");
        let placement = Placement::Spread(options.leaders.into());
        leaders.push(Leaders::start(&cluster, kubernetes, &name, &clients, placement).await?);
        deployments.push(deployment);
    }
    let mut stage = Stage {
        cluster: &mut cluster,
        deployments,
    };

    let restart = trials::rolling_restart();
    stage
        .play(&restart, options.full_or_smoke(restart.seconds, 0))
        .await?;
    record(RESTART, &stage, &mut leaders, results).await?;

    let writer = stage.cluster.client(Target::Apiserver(0), "/")?;
    let began = Instant::now();
    while began.elapsed() < secs(options.full_or_smoke(SETTLING_SECONDS, 0)) {
        create_widget(&writer, &format!("at-{}", began.elapsed().as_secs()), 1).await?;
        sleep(secs(5)).await;
    }
    record(SETTLED, &stage, &mut leaders, results).await?;
    stage
        .deployments
        .iter_mut()
        .try_for_each(Deployment::check_running)?;
    stage.cluster.check_running()
}

/// Adds the shares at this moment, and the incidents since the start of the leaders.
async fn record(
    case: &str,
    stage: &Stage<'_, '_>,
    leaders: &mut [Leaders],
    results: &mut Results,
) -> Result<()> {
    let apiservers = stage.cluster.apiserver_addrs();
    for (deployment, leaders) in stage.deployments.iter().zip(leaders) {
        let (places, incidents) = (leaders.places()?, leaders.incidents()?);
        let count = |apiserver: &SocketAddr| {
            places
                .iter()
                .filter(|(_, ip)| *ip == apiserver.ip())
                .count()
        };
        let shares = || apiservers.iter().map(count);
        // The first nodes are those of the apiservers.
        let away = places
            .iter()
            .filter(|(node, ip)| apiservers.get(*node).is_some_and(|own| own.ip() != *ip));
        let counts = [
            ("leaders", places.len()),
            ("on the busiest apiserver", shares().max().unwrap_or(0)),
            ("on the idlest apiserver", shares().min().unwrap_or(0)),
            ("on control-plane nodes, and not on their own", away.count()),
            ("leaders lost so far", incidents.lost_leases),
            ("failed writes so far", incidents.failed_writes),
            ("relists so far", incidents.relists),
        ];
        let figures = counts.map(|(name, count)| (name, count as f64));
        results.add(case, deployment.balancer, figures);
        if deployment.balancer.kind == Kind::Prismesh {
            let mut resets = 0.0;
            for node in &deployment.nodes {
                let admin = SocketAddr::new(node.ip, ADMIN_PORT);
                resets += metric(admin, "prismesh_", "reason=\"rebalanced\"")
                    .await?
                    .unwrap_or(0.0);
            }
            results.add(case, deployment.balancer, [("rebalanced so far", resets)]);
        }
    }
    Ok(())
}
