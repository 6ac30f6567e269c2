//! Agents that gossip with each other.

use std::path::PathBuf;

use crate::support::*;

/// Host number of the first control-plane node, whose name is `first`.
pub(crate) const CONTROL_PLANE: u8 = 41;
/// Host number of the worker, whose name is `worker`.
pub(crate) const WORKER: u8 = 42;

/// An agent with gossip on a host of its own. Its seeds are the first control-plane node and the
/// worker.
pub(crate) fn gossip_agent(env: &TestEnv, name: &str, host: u8) -> AgentBuilder {
    env.agent()
        .node(name, host)
        .gossip(env.keyring())
        .seed(CONTROL_PLANE)
        .seed(WORKER)
}

/// As `gossip_agent`, for a control-plane node. It announces the apiserver on the host `apiserver`.
pub(crate) fn control_plane_agent(
    env: &TestEnv,
    name: &str,
    host: u8,
    apiserver: u8,
) -> AgentBuilder {
    gossip_agent(env, name, host).apiserver(apiserver)
}

/// A control-plane node with an apiserver on host 11, and a worker that knows it by gossip.
pub(crate) struct GossipCluster {
    pub(crate) env: TestEnv,
    pub(crate) apiserver: Process,
    pub(crate) control_plane: Agent,
    pub(crate) worker: Agent,
}

impl GossipCluster {
    pub(crate) async fn start() -> Result<GossipCluster> {
        GossipCluster::start_in(TestEnv::new().await?).await
    }

    pub(crate) async fn start_in(env: TestEnv) -> Result<GossipCluster> {
        env.create_keyring()?;
        let apiserver = env.start_apiserver(11).await?;
        GossipCluster::around(env, apiserver).await
    }

    /// Starts the agents for a running apiserver, and an existing keyring.
    pub(crate) async fn around(env: TestEnv, apiserver: Process) -> Result<GossipCluster> {
        let control_plane = control_plane_agent(&env, "first", CONTROL_PLANE, 11)
            .start_ready(&[11])
            .await?;
        let worker = gossip_agent(&env, "worker", WORKER)
            .start_ready(&[11])
            .await?;
        Ok(GossipCluster {
            env,
            apiserver,
            control_plane,
            worker,
        })
    }

    /// Files with the cluster's signing keyring, its verify-only keyring, and another cluster's keyring.
    pub(crate) fn keyrings(&self) -> Result<[PathBuf; 3]> {
        let env = &self.env;
        let (signing, verify_only, other) =
            (env.keyring(), env.path("verify-only"), env.path("other"));
        let (_, public) = run_prismesh(&["key", "verify-only", &signing.display().to_string()])?;
        std::fs::write(&verify_only, public)?;
        env.create_keyring_at(&other)?;
        Ok([signing, verify_only, other])
    }

    /// Checks that the worker serves its clients.
    pub(crate) async fn check_serves(&self) -> Result<()> {
        ensure!(self.env.serving_apiserver(&self.worker).await? == "api-11");
        Ok(())
    }
}

/// The names of an agent's live peers.
pub(crate) async fn live_peers(agent: &Agent) -> Result<Vec<String>> {
    let status = agent.status().await?;
    let peers = status["peers"].as_array().context("a list of peers")?;
    let alive = peers.iter().filter(|peer| peer["alive"] == true);
    Ok(alive
        .filter_map(|peer| peer["name"].as_str().map(str::to_owned))
        .collect())
}

/// Waits until the worker's file of learnt addresses has the apiserver on a host.
pub(crate) async fn wait_until_cached(env: &TestEnv, host: u8) -> Result<()> {
    let is_cached = async || {
        let file = std::fs::read_to_string(env.path("worker-state/learnt.json"));
        file.is_ok_and(|text| text.contains(&env.endpoint(host).to_string()))
    };
    wait_until("the endpoint is in the file", TIMEOUT, is_cached).await?;
    Ok(())
}
