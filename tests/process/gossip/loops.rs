//! Endpoints that lead back to the agent: to its own listener, or to another agent that uses it as
//! an endpoint.

use std::net::SocketAddr;

use crate::support::gossip_cluster::{
    control_plane_agent, gossip_agent, live_peers, wait_until_cached,
};
use crate::support::*;

const REQUESTS: usize = 20;

async fn count_dials(agents: &[&Agent]) -> Result<f64> {
    let mut dials = 0.0;
    for agent in agents {
        dials += agent
            .metric_with("prismesh_upstream_dials_total", "")
            .await?;
    }
    Ok(dials)
}

/// Dials of all these agents for [`REQUESTS`] requests through one of them. The number of dials in
/// an equally long time without requests is subtracted.
async fn dials_for_requests(env: &TestEnv, agent: &Agent, agents: &[&Agent]) -> Result<f64> {
    let client = env.client(agent, "/")?;
    let (before, begin) = (count_dials(agents).await?, Instant::now());
    for number in 0..REQUESTS {
        client
            .get(TIMEOUT)
            .await
            .with_context(|| format!("request {number}"))?;
    }
    let (after, duration) = (count_dials(agents).await?, begin.elapsed());
    sleep(duration).await;
    Ok(after - before - (count_dials(agents).await? - after))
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
    let dials = dials_for_requests(&env, &worker, &[&worker]).await?;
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
    let dials = dials_for_requests(&env, &worker, &[&worker]).await?;
    ensure!(
        dials <= 2.0 * REQUESTS as f64,
        "{dials} dials for {REQUESTS} requests"
    );
    check_ignored(&worker, worker.proxy, "cache").await
}

/// Each agent publishes the other one's listener as its apiserver, and has a real apiserver too.
#[tokio::test]
#[ignore = "load: needs an optimised build and an idle machine"]
async fn agents_that_publish_each_others_listener_forward_at_most_once() -> Result<()> {
    let env = TestEnv::exclusive().await?;
    env.create_keyring()?;
    let _apiserver = env.start_apiserver(11).await?;
    let agent = |name, host, other| {
        let listener = env.subnet.addr(other, 7445).to_string();
        gossip_agent(&env, name, host)
            .endpoint(11)
            .flag("--apiserver", listener)
    };
    let (one, other) = (
        agent("one", 41, 42).start_ready(&[11]).await?,
        agent("other", 42, 41).start_ready(&[11]).await?,
    );
    let know_each_other = async || live_peers(&one).await.is_ok_and(|peers| peers == ["other"]);
    wait_until("the agents know each other", TIMEOUT, know_each_other).await?;
    sleep(secs(3)).await;
    for agent in [&one, &other] {
        let dials = dials_for_requests(&env, agent, &[&one, &other]).await?;
        print_measurement(&format!("{dials} dials for {REQUESTS} requests"));
        ensure!(
            dials <= 4.0 * REQUESTS as f64,
            "{dials} dials for {REQUESTS} requests"
        );
        check_ignored(agent, agent.proxy, "gossip").await?;
        agent.check_no_panic().await?;
    }
    let warnings =
        [&one, &other].map(|agent| agent.log_lines(&["WARN", "came back to this agent"]).len());
    ensure!(
        warnings.iter().sum::<usize>() >= 1 && warnings.iter().all(|count| *count <= 1),
        "{warnings:?}"
    );
    Ok(())
}

/// Without an apiserver, each connection leads from one agent to the other for as long as its
/// client waits.
#[tokio::test]
#[ignore = "load: needs an optimised build and an idle machine"]
async fn agents_that_know_only_each_other_limit_their_connections() -> Result<()> {
    let env = TestEnv::exclusive().await?;
    let agent = |name: &str, host, other: u8| {
        let agent = env.agent().node(name, host);
        agent.flag(
            "--static-endpoint",
            env.subnet.addr(other, 7445).to_string(),
        )
    };
    let (one, other) = (
        agent("one", 41, 42).start().await?,
        agent("other", 42, 41).start().await?,
    );
    let clients: Vec<_> = (0..5)
        .map(|_| {
            let client = env.client(&one, "/");
            tokio::spawn(async move { anyhow::Ok(client?.get(secs(20)).await?) })
        })
        .collect();
    let mut peak = 0.0_f64;
    for _ in 0..30 {
        sleep(secs(1) / 4).await;
        peak = peak.max(
            one.metric("prismesh_client_connections ")
                .await
                .context("the admin port does not answer")?,
        );
    }
    for client in clients {
        ensure!(
            client.await?.is_err(),
            "a client was served without an apiserver"
        );
    }
    print_measurement(&format!("at most {peak} connections for 5 requests"));
    ensure!(peak <= 1_000.0, "{peak} connections for 5 requests");
    for agent in [&one, &other] {
        ensure!(
            agent.metric("prismesh_accept_errors_total").await? == 0.0,
            "it ran out of descriptors"
        );
        agent.check_no_panic().await?;
    }
    Ok(())
}
