//! Nodes that are killed and restarted, with their own state directory or with an earlier copy of
//! it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use prismesh::internal::gossip::crypto::DatagramCipher;
use serde_json::Value;
use tokio::net::UdpSocket;

use crate::support::attacker::{Attacker, CLUSTER, read_keyring, reader_keyring};
use crate::support::gossip_cluster::{
    CONTROL_PLANE, GossipCluster, control_plane_agent, gossip_agent, live_peers,
};
use crate::support::*;

fn state_dir(env: &TestEnv, name: &str) -> PathBuf {
    env.dir().join(format!("{name}-state"))
}

/// Another node as an agent lists it.
async fn peer(agent: &Agent, name: &str) -> Result<Value> {
    let status = agent.status().await?;
    let peers = status["peers"].as_array().context("a list of peers")?;
    peers
        .iter()
        .find(|peer| peer["name"] == name)
        .cloned()
        .with_context(|| format!("{name} is unknown"))
}

/// The generation of another node as an agent knows it.
async fn generation(agent: &Agent, name: &str) -> Result<u64> {
    peer(agent, name).await?["generation"]
        .as_u64()
        .context("a generation")
}

/// How often a node is killed before its last start.
const RESTARTS: u32 = 10;
/// Nodes of the clusters in which one is restarted.
const NODES: f64 = 4.0;

/// Kills an agent again and again, sometimes before others have heard of it. Checks that its last
/// process is live to all `others` within 2 s of its start, and stays live.
///
/// The agent does not know the `unknown_worker`, and other core members stop pushing news of a
/// member that flaps. So that worker holds an earlier generation as live until its next Report,
/// for at most 4.8 s.
async fn check_restarts(
    cluster: &GossipCluster,
    agent: AgentBuilder,
    name: &str,
    others: &[&Agent],
    unknown_worker: Option<&Agent>,
) -> Result<()> {
    let (env, begin) = (&cluster.env, Instant::now());
    for number in 0..RESTARTS {
        let mut agent = agent.clone().start().await?;
        sleep(millis(50) * number).await;
        agent.process.kill();
        cluster.check_serves().await?;
    }
    let killed: u64 = std::fs::read_to_string(state_dir(env, name).join("generation"))?
        .trim()
        .parse()?;
    let (took, begin) = (begin.elapsed(), Instant::now());
    let agent = agent.start().await?;
    let is_live = async || {
        for other in others {
            let peer = peer(other, name).await.unwrap_or_default();
            if peer["alive"] != true || peer["generation"].as_u64() <= Some(killed) {
                return false;
            }
        }
        match unknown_worker {
            Some(worker) => peer(worker, name).await.unwrap_or_default()["alive"] == true,
            None => true,
        }
    };
    let live = wait_until(
        "it is live to all others",
        secs(2).saturating_sub(begin.elapsed()),
        is_live,
    )
    .await;
    print_measurement(&format!(
        "{RESTARTS} restarts in {took:?}: {name} is live to all {:?} after its last start",
        begin.elapsed()
    ));
    live.with_context(|| agent.log())?;
    // A killed process can count as live at first, and expire just before the last process counts.
    // So the agent has to stay live from 2 s on, until all earlier processes have expired.
    sleep(secs(2).saturating_sub(begin.elapsed())).await;
    while begin.elapsed() < secs(5) {
        // In an ordinary run the others rightly miss an agent while it is stalled.
        agent
            .wait_until("it is still live", Duration::ZERO, is_live)
            .await?;
        sleep(millis(100)).await;
    }
    if let Some(worker) = unknown_worker {
        let knows = async || generation(worker, name).await.is_ok_and(|now| now > killed);
        worker
            .wait_until("it knows the last generation", Duration::ZERO, knows)
            .await?;
    }
    for other in others.iter().copied().chain(unknown_worker).chain([&agent]) {
        ensure!(
            other.metric("prismesh_gossip_name_conflict").await? == 0.0,
            "a restart is taken for another machine"
        );
        other.check_all_stayed_ready().await?;
    }
    cluster
        .control_plane
        .wait_for_metric("prismesh_cluster_size", Duration::ZERO, |size| {
            size == NODES
        })
        .await
        .context("a restarted node counts once")?;
    env.check_serves(&agent).await
}

#[tokio::test]
async fn a_core_member_restarted_ten_times_is_live_to_all_within_2_s() -> Result<()> {
    let cluster = GossipCluster::start().await?;
    let third = gossip_agent(&cluster.env, "third", 44)
        .start_ready(&[11])
        .await?;
    let second = control_plane_agent(&cluster.env, "second", 43, 11);
    let mut first_process = second.clone().start_ready(&[11]).await?;
    let knows_all = async || {
        live_peers(&first_process)
            .await
            .is_ok_and(|all| all.len() == 3)
    };
    wait_until("the workers have reported", START_TIMEOUT, knows_all).await?;
    // An agent that stops saves its workers.
    first_process.stop().await?;
    let all = [&cluster.control_plane, &cluster.worker, &third];
    check_restarts(&cluster, second, "second", &all, None).await
}

#[tokio::test]
async fn a_new_core_member_restarted_ten_times_is_live_to_all_within_2_s() -> Result<()> {
    let cluster = GossipCluster::start().await?;
    let third = gossip_agent(&cluster.env, "third", 44)
        .start_ready(&[11])
        .await?;
    let second = control_plane_agent(&cluster.env, "second", 43, 11);
    check_restarts(
        &cluster,
        second,
        "second",
        &[&cluster.control_plane, &cluster.worker],
        Some(&third),
    )
    .await
}

#[tokio::test]
async fn a_worker_restarted_ten_times_is_live_to_all_within_2_s() -> Result<()> {
    let cluster = GossipCluster::start().await?;
    let second = control_plane_agent(&cluster.env, "second", 43, 11)
        .start_ready(&[11])
        .await?;
    let third = gossip_agent(&cluster.env, "third", 44);
    // Only core members know which workers are live.
    let core = [&cluster.control_plane, &second];
    check_restarts(&cluster, third, "third", &core, None).await
}

/// Replaces a directory by the files of another one.
fn copy_files(from: &Path, to: &Path) -> Result<()> {
    let _ = std::fs::remove_dir_all(to);
    std::fs::create_dir(to)?;
    for file in std::fs::read_dir(from)? {
        let file = file?;
        // A running agent may rename its temporary file at any time.
        if file
            .path()
            .extension()
            .is_none_or(|extension| extension != "tmp")
            && file.file_type()?.is_file()
        {
            std::fs::copy(file.path(), to.join(file.file_name()))?;
        }
    }
    Ok(())
}

/// Waits until an agent has written its state, and copies that.
async fn take_snapshot(state: &Path, snapshot: &Path) -> Result<()> {
    let written = async || state.join("generation").exists() && state.join("peers").exists();
    wait_until("the state is written", START_TIMEOUT, written).await?;
    copy_files(state, snapshot)
}

#[tokio::test]
async fn a_control_plane_restored_from_a_snapshot_continues_its_generation() -> Result<()> {
    let mut cluster = GossipCluster::start().await?;
    let (env, worker) = (&cluster.env, &cluster.worker);
    let (state, snapshot) = (state_dir(env, "first"), env.path("snapshot"));
    take_snapshot(&state, &snapshot).await?;
    let before = generation(worker, "first").await?;
    cluster.control_plane.process.kill();
    let restarted = control_plane_agent(env, "first", CONTROL_PLANE, 11)
        .start_ready(&[11])
        .await?;
    let increased = async || {
        generation(worker, "first")
            .await
            .is_ok_and(|now| now > before)
    };
    wait_until(
        "the generation after a restart is known",
        START_TIMEOUT,
        increased,
    )
    .await?;
    let second = generation(worker, "first").await?;
    drop(restarted);
    // The restored agent first uses the same generation as the one before.
    copy_files(&snapshot, &state)?;
    let restored = control_plane_agent(env, "first", CONTROL_PLANE, 11)
        .name("first-restored")
        .start_ready(&[11])
        .await?;
    let increased = async || {
        generation(worker, "first")
            .await
            .is_ok_and(|now| now > second)
    };
    wait_until(
        "the restored agent uses a higher generation",
        START_TIMEOUT,
        increased,
    )
    .await?;
    let is_live = async || {
        live_peers(worker)
            .await
            .is_ok_and(|peers| peers == ["first"])
    };
    wait_until("it is live", START_TIMEOUT, is_live).await?;
    cluster.check_serves().await?;
    worker.check_all_stayed_ready().await?;
    restored.check_no_panic().await
}

/// Answers that are recorded of each process.
const ANSWERS: usize = 300;

/// Records what an agent has sent to this address, and its answers to many questions.
async fn record(
    recorder: &mut Attacker,
    agent: SocketAddr,
    recorded: &mut Vec<Vec<u8>>,
) -> Result<()> {
    let mut buffer = [0; 2_048];
    while let Ok((length, _)) = recorder.socket.try_recv_from(&mut buffer) {
        recorded.push(buffer[..length].to_vec());
    }
    // Only an address with a cookie gets so many answers.
    recorder.exchange(agent, Vec::new()).await?;
    for _ in 0..ANSWERS {
        let report = recorder.report(&[], Vec::new());
        recorder.send(agent, &report).await?;
        let (length, _) = timeout(TIMEOUT, recorder.socket.recv_from(&mut buffer))
            .await
            .context("no answer")??;
        recorded.push(buffer[..length].to_vec());
    }
    Ok(())
}

/// A fork, or a machine that resumes its memory, repeats random numbers too.
/// `src/gossip/crypto/sealing.rs` tests that case.
#[tokio::test]
async fn processes_that_start_from_one_snapshot_repeat_no_nonce() -> Result<()> {
    let cluster = GossipCluster::start().await?;
    let env = &cluster.env;
    // A control plane assumes that its seeds are core members, so this socket receives datagrams of
    // the core, too.
    let socket = UdpSocket::bind(env.gossip_addr(61)).await?;
    let second =
        control_plane_agent(env, "second", 43, 11).flag("--seed", socket.local_addr()?.to_string());
    let mut recorder = Attacker::new(socket, "recorder", &reader_keyring(env)?);
    let (state, snapshot) = (state_dir(env, "second"), env.path("snapshot"));
    let (mut recorded, mut generations) = (Vec::new(), BTreeSet::new());
    for process in 0..3 {
        if process > 0 {
            copy_files(&snapshot, &state)?;
        }
        let agent = second.clone().start_ready(&[11]).await?;
        if process == 0 {
            take_snapshot(&state, &snapshot).await?;
        }
        record(&mut recorder, env.gossip_addr(43), &mut recorded).await?;
        let is_noticed = async || {
            generation(&cluster.worker, "second")
                .await
                .is_ok_and(|now| !generations.contains(&now))
        };
        wait_until("the worker knows the new process", TIMEOUT, is_noticed).await?;
        generations.insert(generation(&cluster.worker, "second").await?);
        cluster.check_serves().await?;
        env.check_serves(&agent).await?;
        agent.check_no_panic().await?;
    }
    let cipher = DatagramCipher::new(&read_keyring(&env.keyring())?, CLUSTER);
    let (mut by_nonce, mut kinds) = (HashMap::new(), BTreeMap::new());
    for datagram in &recorded {
        let kind = cipher
            .open(datagram)
            .ok()
            .context("a datagram does not open")?
            .kind;
        *kinds.entry(format!("{kind:?}")).or_insert(0) += 1;
        // The nonce follows the format, the kind and the key id.
        let other = by_nonce.insert(&datagram[6..30], datagram);
        ensure!(
            other.is_none_or(|other| other == datagram),
            "two datagrams have the same nonce: {other:?} {datagram:?}"
        );
    }
    print_measurement(&format!(
        "{kinds:?} of generations {generations:?} have {} nonces",
        by_nonce.len()
    ));
    ensure!(
        kinds.contains_key("Core") && kinds.contains_key("Update"),
        "{kinds:?}"
    );
    Ok(())
}
