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
    let all_listed = async || {
        list().is_ok_and(|text| {
            ["worker", "third", "fourth"]
                .iter()
                .all(|name| text.contains(name))
        })
    };
    wait_until("all nodes are listed", START_TIMEOUT, all_listed)
        .await
        .with_context(|| list().unwrap_or_default())?;
    let text = list()?;
    let rows: Vec<&str> = text.lines().collect();
    ensure!(
        rows.len() == 4 && rows[0].starts_with("NAME") && rows[3].starts_with("worker"),
        "{text}"
    );
    let key = Keyring::parse(&std::fs::read(env.keyring())?)?.key_ids()[0].to_string();
    let complete = rows[1..]
        .iter()
        .all(|row| row.contains(&key) && row.contains("protected"));
    ensure!(complete, "each row has a key and a verdict: {text}");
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
