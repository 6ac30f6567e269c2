//! `prismesh events`, `pause` and `resume` in a cluster of agents that are run by hand.

use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::Path;
use std::{fs, io};

use lab::cluster::{Cluster, ClusterConfig};
use lab::fault::{Fault, Target};
use lab::process::shell;
use lab::watcher::Watcher;
use serde_json::Value;

use crate::support::gossip_cluster::{CONTROL_PLANE, control_plane_agent};
use crate::support::*;

/// Runs a command that asks the admin port of a node.
fn ask(cluster: &Cluster, node: usize, command: &[&str]) -> Result<(bool, String)> {
    let admin = cluster.nodes[node].settings.admin.to_string();
    let (succeeded, text) = run_prismesh(&[command, &["--admin", &admin]].concat())?;
    Ok((succeeded, Vec::from_iter(text.split_whitespace()).join(" ")))
}

fn order(cluster: &Cluster, node: usize, command: &[&str]) -> Result<(bool, String)> {
    let name = ["cp-1", "cp-2", "worker-1"][node];
    let directory = cluster
        .lab
        .path(&format!("{name}-state"))
        .display()
        .to_string();
    run_prismesh(&[command, &["--state-dir", &directory]].concat())
}

async fn wait_for(cluster: &Cluster, command: &[&str], wanted: &str) -> Result<()> {
    let output = || ask(cluster, 0, command).unwrap_or_default().1;
    let prints = async || {
        sleep(millis(200)).await;
        output().contains(wanted)
    };
    let waited = wait_until(wanted, START_TIMEOUT, prints).await;
    waited.with_context(output).map(drop)
}

#[tokio::test]
async fn a_pause_spares_the_clients_of_a_hung_apiserver_and_the_events_tell_all() -> Result<()> {
    let _machine = TestEnv::new().await?;
    let mut cluster = Cluster::start(ClusterConfig {
        control_planes: 2,
        ..ClusterConfig::default()
    })
    .await?;
    wait_for(&cluster, &["status", "--cluster"], "All right").await?;
    let (succeeded, text) = order(&cluster, 0, &["pause", "--for", "25h"])?;
    ensure!(!succeeded && text.contains("at most 24h"), "{text}");
    let (succeeded, text) = order(&cluster, 2, &["pause", "--for", "2h"])?;
    ensure!(!succeeded && text.contains("control-plane node"), "{text}");
    let (succeeded, text) = run_prismesh(&["resume", "--state-dir", "/nonexistent"])?;
    let cause = "prismesh: the agent does not answer at /nonexistent/";
    ensure!(!succeeded && text.starts_with(cause), "{text}");
    let (succeeded, text) = order(&cluster, 0, &["pause", "--for", "3h"])?;
    ensure!(
        succeeded && text.contains("paused for 3 h on 4 of 4 nodes"),
        "{text}"
    );
    wait_for(
        &cluster,
        &["status", "--cluster"],
        "Resets are paused for 3 h more",
    )
    .await?;

    // The second node prefers its own apiserver, and remembers the pause through a crash.
    cluster.spawn(Target::Node(1))?;
    wait_for(
        &cluster,
        &["events"],
        "the agent on cp-2 started after a crash",
    )
    .await?;
    wait_for(&cluster, &["status", "--cluster"], "All right").await?;
    let (_, text) = ask(&cluster, 1, &["status"])?;
    ensure!(
        text.contains("resets are paused for 180 min more"),
        "{text}"
    );
    // Without HTTP/2, a quiet connection would outlast this hang even without a pause.
    let watcher = Watcher::start(cluster.client(Target::Node(1), "/watch")?.offering_http2());
    wait_until("the watch runs", TIMEOUT, async || {
        watcher.current().is_some()
    })
    .await?;
    cluster.begin(Target::Apiserver(1), Fault::Suspended)?;
    wait_for(
        &cluster,
        &["events"],
        "stayed on cp-2 (dead), because of the pause",
    )
    .await?;
    let agent = cluster.nodes[1].agent.as_ref().context("no agent")?;
    agent
        .wait_for_log(&["but resets are paused"], START_TIMEOUT)
        .await?;
    ensure!(
        agent
            .metric_with("prismesh_evictions_held", "pause")
            .await?
            > 0.0
    );
    // An eviction is repeated every second, and its client would then connect again.
    sleep(secs(2)).await;
    ensure!(watcher.streams().len() == 1, "{:?}", watcher.streams());

    let (succeeded, text) = order(&cluster, 1, &["resume"])?;
    ensure!(
        succeeded && text.contains("resumed on 4 of 4 nodes"),
        "{text}"
    );
    let left = "4 nodes left cp-2 (dead): 1 connection (reported)";
    wait_for(&cluster, &["events"], left).await?;
    cluster.end(Target::Apiserver(1), Fault::Suspended)?;
    wait_for(
        &cluster,
        &["events", "--since", "10m"],
        "cp-2 is ready again",
    )
    .await?;
    wait_for(&cluster, &["status", "--cluster"], "All right").await?;
    wait_for(&cluster, &["status", "--cluster"], left).await?;

    let (_, text) = ask(&cluster, 0, &["events", "--since", "7d"])?;
    ensure!(text.contains("Events are kept for 24 h"), "{text}");
    let events: Vec<Value> = serde_json::from_str(&ask(&cluster, 0, &["events", "--json"])?.1)?;
    let is_eviction = |event: &&Value| event["kind"] == "evicted" && event["apiserver"] == "cp-2";
    let eviction = events.iter().find(is_eviction).context("no eviction")?;
    ensure!(
        eviction["nodes"]["names"] == serde_json::json!(["cp-1", "cp-2", "worker-1", "worker-2"])
    );

    // The file has what no node would report again.
    let file = cluster.lab.path("cp-1-state/events.json");
    let is_saved =
        async || fs::read_to_string(&file).is_ok_and(|text| text.contains(r#""seen":"ready""#));
    wait_until("the events are saved", START_TIMEOUT, is_saved).await?;
    cluster.spawn(Target::Node(0))?;
    for saved in ["cp-2 is ready again", "paused for 3 h, requested on cp-1"] {
        wait_for(&cluster, &["events"], saved).await?;
    }
    let (succeeded, text) = ask(&cluster, 2, &["events"])?;
    ensure!(
        !succeeded && text.contains("ask a control-plane node"),
        "{text}"
    );
    Ok(())
}

/// Starts a control-plane agent and its apiserver. `prepare` gets the agent's state directory first.
async fn lone_node(
    env: &TestEnv,
    prepare: impl FnOnce(&Path) -> io::Result<()>,
) -> Result<(Agent, Process)> {
    env.create_keyring()?;
    let directory = env.path("first-state");
    fs::DirBuilder::new().mode(0o700).create(&directory)?;
    prepare(&directory)?;
    let apiserver = env.start_apiserver(11).await?;
    let agent = control_plane_agent(env, "first", CONTROL_PLANE, 11);
    let agent = agent.start_ready(&[11]).await?;
    let listens = async || directory.join("socket").exists();
    agent
        .wait_until("it listens", START_TIMEOUT, listens)
        .await?;
    Ok((agent, apiserver))
}

/// The command's output in one line.
fn order_alone(env: &TestEnv, command: &[&str]) -> Result<String> {
    let directory = env.path("first-state").display().to_string();
    let (_, text) = run_prismesh(&[command, &["--state-dir", &directory]].concat())?;
    Ok(Vec::from_iter(text.split_whitespace()).join(" "))
}

#[tokio::test]
async fn an_order_that_cannot_be_saved_is_reported() -> Result<()> {
    let env = TestEnv::new().await?;
    let (agent, _apiserver) = lone_node(&env, |_| Ok(())).await?;
    let is_saved = async || {
        let text = order_alone(&env, &["pause", "--for", "2H"]).unwrap_or_default();
        text.contains("paused for 2 h") && !text.contains("saved")
    };
    agent
        .wait_until("a pause is saved", START_TIMEOUT, is_saved)
        .await?;
    // Each write then fails, as on a full disk.
    shell(&format!("prlimit --fsize=0 --pid {}", agent.process.pid()))?;
    let text = order_alone(&env, &["resume"])?;
    ensure!(
        text.contains("resumed") && text.contains("the change is not saved"),
        "{text}"
    );
    Ok(())
}

#[tokio::test]
async fn a_cut_file_is_reported_and_a_socket_that_cannot_be_renewed_stays() -> Result<()> {
    let env = TestEnv::new().await?;
    let cut = |directory: &Path| {
        fs::write(directory.join("pause.json"), "{")?;
        fs::set_permissions(
            directory.join("pause.json"),
            fs::Permissions::from_mode(0o600),
        )
    };
    let (agent, _apiserver) = lone_node(&env, cut).await?;
    agent
        .wait_for_log(&["WARN", "pause.json", "is damaged"], TIMEOUT)
        .await?;
    // A new socket first has this name. Unlike a mode, the obstacle also stops root.
    fs::create_dir(env.path("first-state/.new"))?;
    // The renewal is due after 10 s.
    sleep(secs(13)).await;
    let text = order_alone(&env, &["pause", "--for", "1h"])?;
    ensure!(text.contains("paused for 60 min"), "{text}");
    Ok(())
}
