//! `prismesh forget`, `peers` and the check of keyrings, on running agents.

use std::net::SocketAddr;
use std::path::Path;

use prismesh::internal::gossip::Keyring;
use prismesh::internal::gossip::wire::{Item, Removal};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::attacker::{CLUSTER, read_keyring};
use crate::support::gossip_cluster::{
    GossipCluster, control_plane_agent, gossip_agent, live_peers, run_signing,
};
use crate::support::*;

async fn has_peer(agent: &Agent, name: &str) -> bool {
    let status = agent.status().await.unwrap_or_default();
    status["peers"]
        .as_array()
        .is_some_and(|peers| peers.iter().any(|peer| peer["name"] == name))
}

/// The status code for a POST to `/forget` with this body.
async fn post_forget(admin: SocketAddr, body: &[u8]) -> Result<String> {
    let mut stream = TcpStream::connect(admin).await?;
    let head = format!(
        "POST /forget HTTP/1.1\r\nHost: {admin}\r\nConnection: close\r\nContent-Type: application/octet-stream\r\n\
         Content-Length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all(&[head.as_bytes(), body].concat()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response.split(' ').nth(1).context("a response")?.to_owned())
}

fn removal_signed_with(keyring: &Path) -> Result<Vec<u8>> {
    let removal = Removal {
        name: "second".into(),
        generation: u64::MAX,
    };
    let signed = Item::Removal(removal).sign(&read_keyring(keyring)?, CLUSTER);
    Ok(signed.context("a full keyring")?.bytes)
}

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
        .all(|row| row.contains(&key) && row.contains(env!("CARGO_PKG_VERSION")));
    ensure!(complete, "each row has a key and a version: {text}");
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
    // No node has the key that is added here.
    let file = env.path("another-keyring");
    std::fs::copy(env.keyring(), &file)?;
    let file = file.display().to_string();
    ensure!(run_prismesh(&["key", "add", &file])?.0, "no key was added");
    let new = Keyring::parse(&std::fs::read(&file)?)?.key_ids()[1].to_string();
    let (succeeded, text) = run_prismesh(&["key", "promote", &new, &file, "--admin", &admin])?;
    let named = ["first", "third", "fourth", "--force"]
        .iter()
        .all(|word| text.contains(word));
    ensure!(!succeeded && named, "{text}");
    let (succeeded, text) =
        run_prismesh(&["key", "promote", &new, &file, "--admin", &worker_admin])?;
    ensure!(
        !succeeded && text.contains("run this on a control-plane node"),
        "{text}"
    );
    drop(others);
    cluster.control_plane.check_no_panic().await?;
    worker.check_no_panic().await
}

#[tokio::test]
async fn a_forgotten_control_plane_disappears_and_can_join_again() -> Result<()> {
    let cluster = GossipCluster::start().await?;
    let (env, worker) = (&cluster.env, &cluster.worker);
    let [full, reader, other] = cluster.keyrings()?;
    let mut apiserver = env.start_apiserver(12).await?;
    let mut second = control_plane_agent(env, "second", 43, 12)
        .start_ready(&[11, 12])
        .await?;
    let third = gossip_agent(env, "third", 44)
        .start_ready(&[11, 12])
        .await?;
    let agents = [worker, &cluster.control_plane, &third];
    for agent in agents {
        agent
            .wait_for_state(env.endpoint(12), "ready", START_TIMEOUT)
            .await?;
        let is_live = async || {
            live_peers(agent)
                .await
                .is_ok_and(|peers| peers.contains(&"second".to_owned()))
        };
        wait_until("the node is live", START_TIMEOUT, is_live).await?;
    }
    let forget = |node: &str, keyring: &Path| run_signing(worker, &["forget", node], keyring);
    let check_rejected = |node: &str, keyring: &Path, words: &[&str]| -> Result<()> {
        let (succeeded, text) = forget(node, keyring)?;
        ensure!(
            !succeeded && words.iter().all(|word| text.contains(word)),
            "{text}"
        );
        Ok(())
    };
    check_rejected("second", &full, &["second is live", "--force"])?;
    second.process.kill();
    wait_until("the node is away", START_TIMEOUT, async || {
        let status = worker.status().await.unwrap_or_default();
        let away = |peer: &serde_json::Value| {
            peer["name"] == "second" && peer["alive"] == false && peer["apiserver"].is_null()
        };
        status["peers"]
            .as_array()
            .is_some_and(|peers| peers.iter().any(away))
    })
    .await?;
    let peers = worker.run_subcommand("peers")?;
    ensure!(
        peers
            .lines()
            .any(|line| line.starts_with("second") && line.contains(" away")),
        "{peers}"
    );
    check_rejected("second", &full, &["endpoint", "answers", "--force"])?;
    apiserver.kill();
    worker
        .wait_for_state(env.endpoint(12), "down", START_TIMEOUT)
        .await?;
    check_rejected("second", &reader, &["reader", "full keyring"])?;
    check_rejected("second", &other, &["record", "not in the keyring"])?;
    check_rejected("worker", &full, &["stop that agent"])?;
    check_rejected("third", &full, &["first, second"])?;
    ensure!(post_forget(worker.admin, &removal_signed_with(&other)?).await? == "403");
    ensure!(post_forget(worker.admin, b"forget second").await? == "403");
    ensure!(
        worker
            .metric("prismesh_admin_rejections_total{reason=\"signed_item\"")
            .await?
            >= 2.0
    );
    for agent in agents {
        ensure!(
            has_peer(agent, "second").await || std::ptr::eq(agent, &third),
            "a rejected removal has an effect"
        );
    }
    let (succeeded, text) = forget("second", &full)?;
    ensure!(succeeded && text.contains("second is removed"), "{text}");
    for agent in agents {
        let gone = async || {
            !has_peer(agent, "second").await && agent.does_not_know(env.endpoint(12)).await
        };
        agent
            .wait_until("the node and its endpoint are gone", TIMEOUT, gone)
            .await?;
        agent
            .wait_for_log(&["node=second", "was removed"], TIMEOUT)
            .await?;
        agent.check_no_panic().await?;
    }
    drop((apiserver, second));
    let _apiserver = env.start_apiserver(12).await?;
    let _second = control_plane_agent(env, "second", 43, 12)
        .start_ready(&[11, 12])
        .await?;
    for agent in agents {
        agent
            .wait_for_state(env.endpoint(12), "ready", START_TIMEOUT)
            .await
            .context("it has not returned")?;
    }
    Ok(())
}
