//! Endpoints that are the agent's own listener.

use std::net::SocketAddr;

use crate::support::gossip_cluster::{
    control_plane_agent, gossip_agent, live_peers, wait_until_cached,
};
use crate::support::*;

const REQUESTS: usize = 20;

async fn count_dials(agent: &Agent) -> Result<f64> {
    agent.metric_with("prismesh_upstream_dials_total", "").await
}

/// The agent's dials for [`REQUESTS`] requests. The number of dials in
/// an equally long time without requests is subtracted.
async fn dials_for_requests(env: &TestEnv, agent: &Agent) -> Result<f64> {
    let client = env.client(agent, "/")?;
    let (before, begin) = (count_dials(agent).await?, Instant::now());
    for number in 0..REQUESTS {
        client
            .get(TIMEOUT)
            .await
            .with_context(|| format!("request {number}"))?;
    }
    let (after, duration) = (count_dials(agent).await?, begin.elapsed());
    sleep(duration).await;
    Ok(after - before - (count_dials(agent).await? - after))
}

/// Checks that an agent ignores the endpoint that is its own listener, and has reported it once.
async fn check_ignored(agent: &Agent, own: SocketAddr, source: &str) -> Result<()> {
    ensure!(
        agent.upstream(own).await?.is_none(),
        "it is an upstream: {:#}",
        agent.status().await?
    );
    let notes = agent.notes().await;
    ensure!(
        notes.contains(&own.to_string()) && notes.contains("own listener"),
        "{notes}"
    );
    agent.check_logged(1, &["WARN", "left out", &own.to_string(), source])?;
    let dials = agent
        .metric_with("prismesh_upstream_dials_total", &format!("\"{own}\""))
        .await?;
    ensure!(dials == 0.0, "it was dialled");
    Ok(())
}

#[tokio::test]
#[ignore = "load: needs an optimised build and an idle machine"]
async fn a_gossiped_endpoint_that_is_the_own_listener_is_ignored() -> Result<()> {
    let env = TestEnv::exclusive().await?;
    env.create_keyring()?;
    let _apiserver = env.start_apiserver(11).await?;
    let _control_plane = control_plane_agent(&env, "first", 41, 11)
        .start_ready(&[11])
        .await?;
    let worker = gossip_agent(&env, "worker", 42).start_ready(&[11]).await?;
    let _attacker = gossip_agent(&env, "attacker", 43)
        .flag("--apiserver", worker.proxy.to_string())
        .start()
        .await?;
    let knows_all = async || {
        live_peers(&worker)
            .await
            .is_ok_and(|peers| peers.len() == 2)
    };
    wait_until("all agents know each other", TIMEOUT, knows_all).await?;
    sleep(secs(3)).await;
    let dials = dials_for_requests(&env, &worker).await?;
    ensure!(
        dials <= 2.0 * REQUESTS as f64,
        "{dials} dials for {REQUESTS} requests"
    );
    check_ignored(&worker, worker.proxy, "gossip").await?;
    worker.check_no_panic().await
}

#[tokio::test]
async fn a_cached_endpoint_that_is_now_the_own_listener_is_ignored() -> Result<()> {
    let env = TestEnv::new().await?;
    env.create_keyring()?;
    let mut former = env.start_apiserver(12).await?;
    let _apiserver = env.start_apiserver(11).await?;
    let mut control_plane = control_plane_agent(&env, "first", 41, 12)
        .start_ready(&[12])
        .await?;
    let mut worker = gossip_agent(&env, "worker", 42)
        .endpoint(11)
        .start_ready(&[11, 12])
        .await?;
    wait_until_cached(&env, 12).await?;
    worker.process.kill();
    control_plane.process.kill();
    former.kill();
    let mut worker = gossip_agent(&env, "worker", 42)
        .name("worker-moved")
        .endpoint(11);
    worker.proxy = env.endpoint(12);
    let worker = worker.start_ready(&[11]).await?;
    sleep(secs(2)).await;
    let dials = dials_for_requests(&env, &worker).await?;
    ensure!(
        dials <= 2.0 * REQUESTS as f64,
        "{dials} dials for {REQUESTS} requests"
    );
    check_ignored(&worker, worker.proxy, "cache").await
}
