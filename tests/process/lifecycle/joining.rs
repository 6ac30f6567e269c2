//! An agent follows `agent.yaml` while its node joins a cluster, changes its role and leaves. The
//! root service normally writes that file; here the tests do.

use std::fs;
use std::path::{Path, PathBuf};

use lab::agent::CLUSTER;
use lab::service_manager::ServiceManager;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::gossip_cluster::{CONTROL_PLANE, GossipCluster, live_peers};
use crate::support::raw_client::{check_all_kept, connect_nine};
use crate::support::*;

const HOST: u8 = 43;
const RELOADED: &str = "configuration reloaded";

struct Node {
    directory: PathBuf,
    settings: Value,
    manager: ServiceManager,
}

impl Node {
    /// A worker without a keyring.
    fn new(env: &TestEnv) -> Result<Node> {
        let directory = env.path("prismesh-root");
        fs::create_dir(&directory)?;
        let agent = env
            .agent()
            .node("node", HOST)
            .without_flag("--cluster")
            .without_flag("--gossip-listen")
            .without_flag("--ca")
            .flag("--config", directory.join("agent.yaml"));
        let settings = json!({
            "cluster": CLUSTER,
            "ca-data": fs::read_to_string(env.ca.cert_file())?,
            "keyring-data": "",
            "gossip-listen": env.gossip_addr(HOST),
            "seeds": [env.gossip_addr(CONTROL_PLANE)],
        });
        Ok(Node {
            directory,
            settings,
            manager: ServiceManager::new(agent)?,
        })
    }

    fn write(&self, name: &str, content: &[u8]) -> Result<()> {
        let file = tempfile::NamedTempFile::new_in(&self.directory)?;
        fs::write(&file, content)?;
        file.persist(self.directory.join(name))?;
        Ok(())
    }

    fn write_settings(&self) -> Result<()> {
        self.write("agent.yaml", self.settings.to_string().as_bytes())
    }

    fn set_keyring(&mut self, from: &Path) -> Result<()> {
        self.settings["keyring-data"] = fs::read_to_string(from)?.into();
        Ok(())
    }

    /// Writes the settings, waits until the agent has ended by itself, and starts the next agent.
    async fn restart(&self, agent: &mut Agent) -> Result<()> {
        self.write_settings()?;
        agent.process.signal(Signal::HUP)?;
        let stored = self.manager.wait_for_handover(&mut agent.process).await?;
        let stored = stored.context("nothing is stored")?;
        *agent = self
            .manager
            .agent
            .spawn_with_sockets(&[("handover", &stored)])?;
        self.manager.wait_until_taken_over().await?;
        agent.wait_for_status().await
    }
}

/// Waits until `observer` lists the peer `node` exactly once, as alive and with this role. Then
/// checks that `status --cluster` counts all three nodes.
async fn wait_for_role(observer: &Agent, role: &str) -> Result<()> {
    let has_role = async || {
        let status = observer.status().await.unwrap_or_default();
        let peers = status["peers"].as_array().into_iter().flatten();
        let entries: Vec<_> = peers.filter(|peer| peer["name"] == "node").collect();
        matches!(entries[..], [peer] if peer["alive"] == true && peer["role"] == role)
    };
    observer
        .wait_until("the new role", START_TIMEOUT, has_role)
        .await?;
    let admin = observer.admin.to_string();
    let view = unwrapped(&run_prismesh(&["status", "--cluster", "--admin", &admin])?.1);
    ensure!(view.contains("3 of 3 nodes"), "{view}");
    Ok(())
}

#[tokio::test]
async fn a_worker_becomes_a_control_plane_node_and_a_worker_again() -> Result<()> {
    let cluster = GossipCluster::start().await?;
    let (env, [signing, verify_only, _]) = (&cluster.env, cluster.keyrings()?);
    let mut node = Node::new(env)?;
    node.set_keyring(&verify_only)?;
    node.write_settings()?;
    let mut agent = node.manager.agent.start_ready(&[11]).await?;
    let mut clients = connect_nine(env, &agent).await?;

    let mut apiserver = env.start_apiserver(12).await?;
    node.set_keyring(&signing)?;
    node.settings["apiservers"] = json!([env.endpoint(12)]);
    node.restart(&mut agent).await?;
    wait_for_role(&cluster.control_plane, "control-plane").await?;
    let worker = &cluster.worker;
    worker
        .wait_for_state(env.endpoint(12), "ready", START_TIMEOUT)
        .await?;

    apiserver.kill();
    node.set_keyring(&verify_only)?;
    node.settings["apiservers"] = json!([]);
    node.restart(&mut agent).await?;
    wait_for_role(&cluster.control_plane, "worker").await?;
    let is_worker = async || {
        live_peers(worker)
            .await
            .is_ok_and(|peers| peers == ["first"])
    };
    worker
        .wait_until("the record is gone", START_TIMEOUT, is_worker)
        .await?;
    agent.reload(RELOADED).await?;
    check_all_kept(&mut clients, &agent).await
}

#[tokio::test]
async fn a_node_that_leaves_forgets_its_cluster() -> Result<()> {
    let cluster = GossipCluster::start().await?;
    let (env, [_, verify_only, _]) = (&cluster.env, cluster.keyrings()?);
    let mut node = Node::new(env)?;
    node.settings["redirect"] = json!("localhost.:1");
    node.set_keyring(&verify_only)?;
    node.write_settings()?;
    let mut agent = node.manager.agent.start_ready(&[11]).await?;
    let _clients = connect_nine(env, &agent).await?;
    let state = env.path("node-state");
    let is_stored = async || state.join("learnt.json").exists();
    agent
        .wait_until("the state is stored", TIMEOUT, is_stored)
        .await?;

    node.write("agent.yaml", b"cluster: other\nseeds: ['no seed']")?;
    agent.reload("reload failed").await?;
    env.check_serves(&agent).await?;

    node.settings = json!({"cluster": "none", "gossip-listen": "off", "ca-data": ""});
    node.write_settings()?;
    agent.process.signal(Signal::HUP)?;
    ensure!(agent.process.wait_for_exit(TIMEOUT).await?.success());
    agent.check_logged(0, &["handed over"])?;
    let mut agent = node.manager.agent.start().await?;
    agent.reload(RELOADED).await?;
    ensure!(fs::read(state.join("running"))?.is_empty(), "a crash");
    // The node has left the cluster, so the agent must not use the old apiserver, although that
    // still runs and had connections at the restart.
    ensure!(env.client(&agent, "/")?.get(secs(1)).await.is_err());
    Ok(())
}

#[tokio::test]
async fn gossip_starts_when_the_cluster_gets_keys() -> Result<()> {
    let env = TestEnv::new().await?;
    let mut node = Node::new(&env)?;
    node.write_settings()?;
    let mut agent = node.manager.agent.start().await?;
    agent.check_logged(1, &["INFO", "gossip waits for its keyring"])?;
    env.create_keyring()?;
    node.set_keyring(&env.keyring())?;
    node.write_settings()?;
    agent.reload("gossip started").await?;
    ensure!(agent.status().await?["gossip"] == json!(env.gossip_addr(HOST)));
    Ok(())
}

#[tokio::test]
async fn a_setting_that_needs_a_restart_applies_by_a_handover() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    let mut node = Node::new(&env)?;
    node.settings["static-endpoints"] = json!([env.endpoint(11)]);
    node.write_settings()?;
    let mut agent = node.manager.agent.start_ready(&[11]).await?;
    let mut clients = connect_nine(&env, &agent).await?;
    node.settings["max-connections"] = json!("100");
    node.restart(&mut agent).await?;
    check_all_kept(&mut clients, &agent).await
}
