//! The lab's apiservers and its load balancer behave like real ones.

use std::collections::BTreeSet;

use lab::cluster::{Cluster, ClusterConfig};
use lab::fault::Target;
use lab::watcher::{End, Watcher};

use crate::support::*;

/// Starts apiservers and a load balancer, without agents.
async fn start_servers() -> Result<Cluster> {
    let mut cluster = Cluster::prepare(ClusterConfig {
        workers: 0,
        ..ClusterConfig::default()
    })?;
    cluster.start_servers().await?;
    Ok(cluster)
}

#[tokio::test]
async fn the_load_balancer_uses_all_apiservers_and_skips_one_that_refuses() -> Result<()> {
    let mut cluster = start_servers().await?;
    let client = cluster.client(Target::LoadBalancer, "/api")?;
    let mut servers = BTreeSet::new();
    for _ in 0..3 {
        servers.extend(client.get(TIMEOUT).await?.server);
    }
    assert_eq!(servers.len(), 3, "round robin reaches all: {servers:?}");
    cluster.process(Target::Apiserver(1))?.kill();
    for _ in 0..6 {
        let response = client.get(TIMEOUT).await?;
        assert_ne!(response.server.as_deref(), Some("api-2"));
    }
    Ok(())
}

#[tokio::test]
async fn a_draining_apiserver_is_not_ready_and_serves_until_its_exit() -> Result<()> {
    let mut cluster = start_servers().await?;
    let client = cluster.client(Target::Apiserver(0), "/")?;
    let watcher = Watcher::start(client.with_path("/watch"));
    wait_until("the watch starts", TIMEOUT, async || {
        watcher.current().is_some()
    })
    .await?;
    cluster.process(Target::Apiserver(0))?.terminate()?;
    let drains = async || client.with_path("/readyz").get(TIMEOUT).await.is_err();
    wait_until("it drains", TIMEOUT, drains).await?;
    let readyz = client
        .with_path("/readyz")
        .get(TIMEOUT)
        .await
        .expect_err("it is not ready");
    assert!(readyz.message.contains("500"), "{readyz}");
    assert!(
        client.with_path("/api").get(TIMEOUT).await.is_ok(),
        "it does not serve"
    );
    assert!(watcher.current().is_some(), "its watch has ended");
    let status = cluster
        .process(Target::Apiserver(0))?
        .wait_for_exit(TIMEOUT)
        .await?;
    assert!(status.success(), "{status}");
    let has_ended = async || watcher.streams()[0].ended.is_some();
    wait_until("the watch ends with it", TIMEOUT, has_ended).await?;
    assert!(
        !matches!(watcher.streams()[0].ended, Some((_, End::Corrupted(_)))),
        "the watch has lost a line"
    );
    Ok(())
}

#[tokio::test]
async fn a_suspended_apiserver_accepts_connections_and_continues_later() -> Result<()> {
    let mut cluster = start_servers().await?;
    let client = cluster.client(Target::Apiserver(0), "/")?;
    let watcher = Watcher::start(client.with_path("/watch"));
    wait_until("the watch starts", TIMEOUT, async || {
        watcher.current().is_some()
    })
    .await?;
    cluster.process(Target::Apiserver(0))?.suspend()?;
    let begin = Instant::now();
    assert!(
        tokio::net::TcpStream::connect(client.addr).await.is_ok(),
        "its kernel does not accept"
    );
    assert!(client.get(millis(700)).await.is_err(), "it answers");
    cluster.process(Target::Apiserver(0))?.resume()?;
    let gap_is_recorded = async || watcher.longest_gap(begin, Instant::now()) > millis(600);
    wait_until("the gap is recorded", TIMEOUT, gap_is_recorded).await?;
    assert_eq!(watcher.streams().len(), 1, "the watch was started again");
    Ok(())
}
