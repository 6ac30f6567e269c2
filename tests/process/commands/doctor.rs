//! `prismesh doctor` and `prismesh bundle`. The checks that need systemd or kubeadm's files are
//! tested on real Kubernetes.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;

use serde_json::Value;

use crate::support::gossip_cluster::{
    CONTROL_PLANE, GossipCluster, WORKER, control_plane_agent, gossip_agent,
};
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
    let report: Value = report.context("no output")?.context(text)?;
    let categories = report["categories"]
        .as_array()
        .context("categories")?
        .iter();
    let checks: Vec<Value> = categories
        .filter_map(|category| category["checks"].as_array())
        .flatten()
        .cloned()
        .collect();
    ensure!(
        succeeded == checks.iter().all(|check| check["result"] != "error")
            && report["success"] == succeeded,
        "{report:#}"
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
    let of_control_plane = checks(&control_plane_agent(
        &cluster.env,
        "first",
        CONTROL_PLANE,
        11,
    ))?;
    let checks = checks(&gossip_agent(&cluster.env, "worker", WORKER))?;
    for id in ["key-ids", "versions"] {
        expect(&of_control_plane, id, "success", "")?;
        expect(&checks, id, "skipped", "run this on a control-plane node")?;
    }
    for id in [
        "agent",
        "ports",
        "seeds",
        "udp",
        "reachable",
        "trust",
        "names",
        "clock",
    ] {
        expect(&checks, id, "success", "")?;
    }
    let page = fs::read_to_string("docs/reference/DOCTOR.md")?;
    let anchors: Vec<&str> = checks
        .iter()
        .filter_map(|check| Some(check["hint"].as_str()?.split_once('#')?.1))
        .collect();
    ensure!(
        page.lines()
            .filter_map(|line| line.strip_prefix("### "))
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
    let open_keyring = env.path("open");
    fs::copy(env.keyring(), &open_keyring)?;
    fs::set_permissions(&open_keyring, fs::Permissions::from_mode(0o644))?;
    let other_ca = Ca::create(env.dir(), "other")?.cert_file();
    let _other_program = TcpListener::bind(node().proxy)?;
    let alone = || env.agent().node("new", 43).gossip(env.keyring());
    for (agent, id, result, detail) in [
        (alone(), "seed-names", "warning", "is empty"),
        (alone().apiserver(11), "seed-names", "skipped", "no other"),
        (
            node(),
            "ports",
            "error",
            &*format!("(pid {})", std::process::id()),
        ),
        (
            node().set_flag("--keyring", &open_keyring),
            "keyring-file",
            "error",
            "open to others",
        ),
        (
            node().set_flag("--keyring", &open_keyring),
            "keyring-kind",
            "warning",
            "a worker has the full keyring",
        ),
        (
            node().set_flag("--cluster", "other"),
            "seeds",
            "warning",
            "no answer",
        ),
        (
            node().endpoint(11).set_flag("--ca", other_ca),
            "trust",
            "error",
            "not signed",
        ),
        (
            node().endpoint(11).flag("--server-name", "other"),
            "trust",
            "error",
            "valid for kubernetes",
        ),
        (
            node().flag("--gossip-advertise", "192.0.2.77:7447"),
            "addresses",
            "warning",
            "does not have 192.0.2.77",
        ),
        (
            node().flag("--seed", "https://a:1"),
            "configuration",
            "error",
            "leave out https://",
        ),
        (
            node().endpoint(11).endpoint(12),
            "reachable",
            "warning",
            "refused",
        ),
        (
            node().endpoint(11).endpoint(12),
            "names",
            "skipped",
            "others: all cover",
        ),
    ] {
        expect(&checks(&agent)?, id, result, detail)?;
    }
    Ok(())
}

#[tokio::test]
async fn the_text_states_what_is_wrong_and_hides_skipped_checks() -> Result<()> {
    let env = TestEnv::new().await?;
    let agent = env.agent().flag("--seed", "https://a:1");
    let (_, text) = run(&["doctor"], &agent)?;
    ensure!(
        text.contains("FAIL  configuration: flag --seed") && !text.contains("skip "),
        "{text}"
    );
    let (_, all) = run(&["doctor", "--all"], &agent)?;
    let skipped = all.lines().filter(|line| line.starts_with("skip ")).count();
    ensure!(
        skipped > 0 && text.contains(&format!("Skipped: {skipped} ")),
        "{text}{all}"
    );
    ensure!(all.lines().all(|line| line.len() <= 80), "{all}");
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
        "expiry",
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
                && ["prismesh_verdict{", "\"upstreams\"", "\"categories\""]
                    .iter()
                    .all(|part| text.contains(part)),
            "{text}"
        );
        ensure!(!text.contains(&key[..16]), "{text}");
    }
    Ok(())
}
