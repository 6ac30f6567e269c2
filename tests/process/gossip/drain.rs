//! `prismesh drain` and `undrain`, on running agents.

use tokio::io::AsyncReadExt as _;

use crate::support::gossip_cluster::{
    GossipCluster, control_plane_agent, gossip_agent, run_signing,
};
use crate::support::raw_client::RawClient;
use crate::support::*;

/// Longer than a move can take, even if its client seems to wait for an answer.
const MOVE_TIMEOUT: Duration = Duration::from_secs(90);

#[tokio::test]
async fn a_drain_moves_only_http2_connections_and_an_undrain_ends_it() -> Result<()> {
    let cluster = GossipCluster::start().await?;
    let (env, worker) = (&cluster.env, &cluster.worker);
    let [full, reader, other] = cluster.keyrings()?;
    let run = |command: &[&str], keyring: &std::path::Path| run_signing(worker, command, keyring);
    let check_refused = |command: &[&str], keyring: &std::path::Path, reason: &str| {
        let (succeeded, text) = run(command, keyring)?;
        ensure!(!succeeded && text.contains(reason), "{text}");
        Ok(())
    };
    // A busy machine can make an apiserver `suspect` for a moment, and the command then refuses.
    let wait_for_output = async |command: &[&str], keyring: &std::path::Path, wanted: &str| {
        let prints = async || run(command, keyring).is_ok_and(|(_, text)| text.contains(wanted));
        wait_until(wanted, START_TIMEOUT, prints).await
    };
    check_refused(&["drain", "first"], &full, "no other apiserver")?;
    check_refused(&["drain", "worker"], &full, "no control-plane node")?;
    check_refused(&["drain", "first"], &reader, "reader keyring")?;

    let mut http1 = RawClient::connect(env, worker).await?;
    let mut http2 = env.client(worker, "/")?.offering_http2().connect().await?;
    let _apiserver = env.start_apiserver(12).await?;
    let second = control_plane_agent(env, "second", 43, 12)
        .start_ready(&[11, 12])
        .await?;
    wait_for_output(&["drain", "first"], &other, "not in the keyring").await?;
    wait_for_output(
        &["drain", "first", "--timeout", "0s"],
        &full,
        "load balancer",
    )
    .await?;

    let ended = timeout(MOVE_TIMEOUT, http2.read_to_end(&mut Vec::new())).await;
    ensure!(ended.context("the connection was not moved")?.is_err());
    worker
        .wait_for_metric("prismesh_upstream_resets_total", TIMEOUT, |resets| {
            resets >= 1.0
        })
        .await?;
    ensure!(
        worker
            .metric_with("prismesh_upstream_resets_total", "reason=\"drain\"")
            .await?
            == 1.0
    );
    http1.get("/still-there").await?;
    let agents = [worker, &cluster.control_plane, &second];
    for agent in agents {
        agent
            .wait_for_metric("prismesh_upstream_drained", START_TIMEOUT, |drained| {
                drained == 1.0
            })
            .await?;
        let text = agent.run_subcommand("status")?;
        ensure!(text.contains("drained  first, for another "), "{text}");
        let is_moved = async || {
            env.serving_apiserver(agent)
                .await
                .is_ok_and(|name| name == "api-12")
        };
        wait_until("the other apiserver serves", START_TIMEOUT, is_moved).await?;
    }
    check_refused(&["drain", "second"], &full, "no other apiserver")?;
    drop(http1);
    wait_for_output(
        &["drain", "first", "--timeout", "90s"],
        &full,
        "No connection of prismesh is left",
    )
    .await?;

    let (succeeded, text) = run(&["undrain", "first"], &full)?;
    ensure!(succeeded && text.contains("no longer drained"), "{text}");
    for agent in agents {
        agent
            .wait_for_metric("prismesh_upstream_drained", START_TIMEOUT, |drained| {
                drained == 0.0
            })
            .await?;
        agent.check_no_panic().await?;
    }
    let (succeeded, text) = run(&["undrain", "first"], &full)?;
    ensure!(succeeded && text.contains("is not drained"), "{text}");
    Ok(())
}

#[tokio::test]
async fn a_stolen_full_keyring_cannot_drain_clients_to_a_relay() -> Result<()> {
    let cluster = GossipCluster::start().await?;
    let env = &cluster.env;
    let victim = gossip_agent(env, "victim", 44)
        .flag("--service-endpoint", env.endpoint(11).to_string())
        .start_ready(&[11])
        .await?;
    // A server with a valid certificate looks like a relay to the agent, and tells clients its name.
    let _relay = env.start_apiserver(13).await?;
    let thief = control_plane_agent(env, "thief", 43, 13)
        .start_ready(&[11, 13])
        .await?;
    victim
        .wait_for_state(env.endpoint(13), "ready", START_TIMEOUT)
        .await?;
    let text = victim.run_subcommand("explain")?;
    ensure!(text.contains("does not list it"), "{text}");

    let drain = ["drain", "first", "--timeout", "0s"];
    let (succeeded, text) = run_signing(&victim, &drain, &env.keyring())?;
    ensure!(!succeeded && text.contains("no other apiserver"), "{text}");
    let is_signed =
        async || run_signing(&thief, &drain, &env.keyring()).is_ok_and(|(done, _)| done);
    wait_until("the thief has drained", START_TIMEOUT, is_signed).await?;
    victim
        .wait_for_metric("prismesh_upstream_drained", START_TIMEOUT, |drained| {
            drained == 1.0
        })
        .await?;
    for _ in 0..20 {
        ensure!(env.serving_apiserver(&victim).await? == "api-11");
    }

    // Without a listed apiserver, the unlisted address is better than none.
    drop(cluster.apiserver);
    ensure!(env.serving_apiserver(&victim).await? == "api-13");
    victim.check_no_panic().await
}
