//! `prismesh peers`, on running agents.

use prismesh::internal::gossip::Keyring;

use crate::support::gossip_cluster::{GossipCluster, gossip_agent};
use crate::support::*;

#[tokio::test]
async fn a_control_plane_lists_all_nodes_and_a_worker_refers_to_it() -> Result<()> {
    let cluster = GossipCluster::start().await?;
    let (env, worker) = (&cluster.env, &cluster.worker);
    let others = [
        gossip_agent(env, "third", 43).start_ready(&[11]).await?,
        gossip_agent(env, "fourth", 44).start_ready(&[11]).await?,
    ];
    let (admin, worker_admin) = (
        cluster.control_plane.admin.to_string(),
        worker.admin.to_string(),
    );
    let list = || anyhow::Ok(run_prismesh(&["peers", "--admin", &admin])?.1);
    let key = Keyring::parse(&std::fs::read(env.keyring())?)?.key_ids()[0].to_string();
    let is_complete = |text: String| {
        let rows: Vec<&str> = text.lines().collect();
        let has_key_and_verdict = |row: &&str| row.contains(&key) && row.contains(" protected");
        rows.len() == 4
            && ["NAME", "fourth", "third", "worker"]
                .iter()
                .zip(&rows)
                .all(|(name, row)| row.starts_with(name))
            && rows[1..].iter().all(has_key_and_verdict)
    };
    wait_until(
        "each node has a row with a key and a verdict",
        START_TIMEOUT,
        async || list().is_ok_and(is_complete),
    )
    .await
    .with_context(|| list().unwrap_or_default())?;
    let counted = async || {
        worker
            .status()
            .await
            .is_ok_and(|status| status["cluster_size"] == 4)
    };
    wait_until("the cluster size is known", START_TIMEOUT, counted).await?;
    let text = run_prismesh(&["peers", "--admin", &worker_admin])?.1;
    ensure!(
        text.contains("The cluster has about 4 nodes. Run this on a control-plane node"),
        "{text}"
    );
    let json: serde_json::Value =
        serde_json::from_str(&run_prismesh(&["peers", "--json", "--admin", &admin])?.1)?;
    ensure!(
        json.as_array().is_some_and(|peers| peers.len() == 3),
        "{json}"
    );
    drop(others);
    cluster.control_plane.check_no_panic().await?;
    worker.check_no_panic().await
}
