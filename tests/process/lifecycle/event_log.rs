//! The event log (`--record`): the events that the engine received and its effects, for a replay on
//! another machine.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::bail;
use prismesh::internal::agent::policy_engine::EventLogEntry;
use prismesh::internal::engine::Engine;

use crate::support::gossip_cluster::{GossipCluster, gossip_agent};
use crate::support::*;

#[tokio::test]
async fn a_replay_of_the_event_log_gives_the_same_effects() -> Result<()> {
    let mut cluster = GossipCluster::start().await?;
    let env = &cluster.env;
    let log = env.path("events");
    let mut agent = gossip_agent(env, "newcomer", 43)
        .flag("--record", &log)
        .start_ready(&[11])
        .await?;
    let endpoint = env.endpoint(11);
    // Causes several kinds of events: the apiserver dies, a client waits, and the apiserver
    // returns.
    let client = env.client(&agent, "/")?;
    client.get(TIMEOUT).await?;
    cluster.apiserver.kill();
    agent.wait_for_state(endpoint, "down", TIMEOUT).await?;
    let waiting = tokio::spawn(async move { client.get(TIMEOUT).await });
    agent
        .wait_for_metric("prismesh_clients_waiting", TIMEOUT, |clients| {
            clients == 1.0
        })
        .await?;
    cluster.apiserver = env.start_apiserver(11).await?;
    agent.wait_for_state(endpoint, "ready", TIMEOUT).await?;
    waiting.await??;
    agent.stop().await?;
    let kinds = replay(&log)?;
    for event in [
        "Configured",
        "ProbeFinished",
        "Record",
        "ClusterSize",
        "Traffic",
        "ClientsWaiting",
        "Wake",
    ] {
        ensure!(kinds.contains(event), "no {event} in {kinds:?}");
    }
    Ok(())
}

/// Replays a log, checks each step, and returns the kinds of events in it.
fn replay(log: &Path) -> Result<BTreeSet<String>> {
    let text = std::fs::read_to_string(log)?;
    ensure!(text.ends_with('\n'), "the last line is incomplete");
    let mut lines = text.lines();
    let first = lines.next().context("a first line")?;
    let EventLogEntry::Settings(settings) = serde_json::from_str(first)? else {
        bail!("no settings: {first}")
    };
    ensure!(settings.name == "newcomer", "{settings:?}");
    let mut engine = Engine::new(settings);
    let mut kinds = BTreeSet::new();
    for line in lines {
        let EventLogEntry::Step { at, event, .. } = serde_json::from_str(line)? else {
            bail!("no step: {line}")
        };
        let effects = engine.handle(at, event.clone());
        let replayed = serde_json::to_string(&EventLogEntry::Step { at, event, effects })?;
        ensure!(
            replayed == line,
            "after {kinds:?}\nthe log has {line}\nthe replay {replayed}"
        );
        let step: serde_json::Value = serde_json::from_str(line)?;
        let event = &step["step"]["event"];
        let kind = event
            .as_str()
            .or_else(|| event.as_object()?.keys().next().map(String::as_str));
        kinds.insert(kind.context("a kind of event")?.to_owned());
    }
    Ok(kinds)
}

#[tokio::test]
async fn a_fifo_is_rejected_as_event_log() -> Result<()> {
    let env = TestEnv::new().await?;
    let fifo = env.path("fifo");
    ensure!(
        std::process::Command::new("mkfifo")
            .arg(&fifo)
            .status()?
            .success()
    );
    let log = env
        .agent()
        .endpoint(11)
        .flag("--record", &fifo)
        .check_exits_with(2)
        .await?;
    ensure!(log.contains("flag --record"), "{log}");
    Ok(())
}

#[tokio::test]
async fn a_full_disk_ends_the_event_log_but_not_the_agent() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    let agent = env
        .agent()
        .endpoint(11)
        .flag("--record", "/dev/full")
        .start_ready(&[11])
        .await?;
    agent
        .wait_for_log(&["ERROR", "event log has ended"], TIMEOUT)
        .await?;
    sleep(secs(1)).await;
    agent.check_logged(1, &["event log"])?;
    env.check_serves(&agent).await?;
    agent.check_all_stayed_ready().await
}
