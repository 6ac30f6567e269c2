//! `prismesh doctor` and `prismesh bundle`. The checks that need systemd or kubeadm's files are
//! tested on real Kubernetes.

use std::fs;
use std::net::TcpListener;

use serde_json::Value;

use crate::support::gossip_cluster::{GossipCluster, WORKER, gossip_agent};
use crate::support::*;

/// Runs a command with the settings of an agent.
fn run(command: &[&str], agent: &AgentBuilder) -> Result<(bool, String)> {
    let settings = agent.settings();
    run_prismesh(
        &command
            .iter()
            .copied()
            .chain(settings.iter().filter_map(|arg| arg.to_str()))
            .collect::<Vec<_>>(),
    )
}

pub(crate) fn checks(agent: &AgentBuilder) -> Result<Vec<Value>> {
    let (succeeded, text) = run(&["doctor", "--json"], agent)?;
    // Warnings on standard error may follow the JSON.
    let report = serde_json::Deserializer::from_str(&text).into_iter().next();
    let checks: Vec<Value> = report.context("no output")?.context(text)?;
    ensure!(
        succeeded == checks.iter().all(|check| check["result"] != "error"),
        "{checks:#?}"
    );
    Ok(checks)
}

pub(crate) fn expect(checks: &[Value], id: &str, result: &str, detail: &str) -> Result<()> {
    let check = checks
        .iter()
        .find(|check| check["id"] == id)
        .with_context(|| format!("there is no check {id}"))?;
    ensure!(
        check["result"] == result && check["detail"].to_string().contains(detail),
        "{check:#}"
    );
    Ok(())
}

#[tokio::test]
async fn a_healthy_node_passes_and_each_check_is_documented() -> Result<()> {
    let cluster = GossipCluster::start().await?;
    let checks = checks(&gossip_agent(&cluster.env, "worker", WORKER))?;
    for id in ["certificates", "clock", "ports", "udp"] {
        expect(&checks, id, "success", "")?;
    }
    // Scripts that were written for a release find their checks. `expect` reads the same fields.
    for released in lab::samples::texts("output/doctor.json") {
        for old in serde_json::from_str::<Vec<Value>>(&released)? {
            let new = checks.iter().find(|check| check["id"] == old["id"]);
            ensure!(new.is_some_and(|new| new["detail"].is_string()), "{old}");
        }
    }
    let page = fs::read_to_string("docs/reference/DOCTOR.md")?;
    let anchors: Vec<&str> = checks
        .iter()
        .filter_map(|check| check["id"].as_str())
        .collect();
    ensure!(
        page.lines()
            .filter_map(|line| line.strip_prefix("## "))
            .eq(anchors.clone()),
        "{anchors:?}"
    );
    let peers = cluster.control_plane.status().await?["peers"].clone();
    ensure!(
        peers.as_array().is_some_and(|peers| peers.len() <= 1),
        "doctor became a member: {peers:#}"
    );
    Ok(())
}

#[tokio::test]
async fn mistakes_are_found_before_the_first_start() -> Result<()> {
    let cluster = GossipCluster::start().await?;
    let env = &cluster.env;
    let node = || gossip_agent(env, "new", 43);
    let other_ca = Ca::create(env.dir(), "other")?.cert_file();
    let _other_program = TcpListener::bind(node().proxy)?;
    let alone = || env.agent().node("new", 43).gossip(env.keyring());
    for (agent, id, result, detail) in [
        (alone(), "udp", "skipped", "no other"),
        (
            node(),
            "ports",
            "error",
            &*format!("(pid {})", std::process::id()),
        ),
        (
            node().set_flag("--cluster", "other"),
            "udp",
            "warning",
            "no answer",
        ),
        (
            node().endpoint(11).set_flag("--ca", other_ca),
            "certificates",
            "error",
            "not signed",
        ),
        (
            node().endpoint(11).flag("--server-name", "other"),
            "certificates",
            "error",
            "valid for kubernetes",
        ),
        (
            node().flag("--seed", "https://a:1"),
            "ports",
            "skipped",
            "leave out https://",
        ),
        (
            node().endpoint(11).endpoint(12),
            "certificates",
            "warning",
            "refused",
        ),
    ] {
        expect(&checks(&agent)?, id, result, detail)?;
    }
    Ok(())
}

#[tokio::test]
async fn an_expired_certificate_is_shown_with_both_times() -> Result<()> {
    let env = TestEnv::new().await?;
    let expired = env.ca.expired_server_certificate("expired", &[])?;
    let _apiserver = env
        .start_apiserver_with(11, |options| options.certificate = expired)
        .await?;
    let agent = env.agent().endpoint(11).start().await?;
    agent
        .wait_for_log(&["WARN", "expired at 20", "clock says 20"], TIMEOUT)
        .await?;
    ensure!(unwrapped(&agent.run_subcommand("status")?).contains("expired at 20"));
    expect(
        &checks(&env.agent().endpoint(11))?,
        "certificates",
        "error",
        "expired at 20",
    )
}

#[tokio::test]
async fn a_bundle_has_the_agents_state_and_no_key() -> Result<()> {
    let cluster = GossipCluster::start().await?;
    let file = fs::read_to_string(cluster.env.keyring())?;
    let line = file
        .lines()
        .find(|line| line.starts_with("prismesh-"))
        .context("a key")?;
    let key = line.split_once(':').context("its material")?.1;
    let worker = || gossip_agent(&cluster.env, "worker", WORKER);
    for agent in [
        worker(),
        worker().set_flag("--keyring", line),
        worker().flag("--probe-token-file", format!("abc.{key}")),
    ] {
        let (succeeded, text) = run(&["bundle", "-o", "-"], &agent)?;
        ensure!(
            succeeded
                && ["prismesh_verdict{", "\"upstreams\"", "\"certificates\""]
                    .iter()
                    .all(|part| text.contains(part)),
            "{text}"
        );
        ensure!(!text.contains(&key[..16]), "{text}");
    }
    Ok(())
}
