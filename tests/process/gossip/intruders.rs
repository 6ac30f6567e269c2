//! Datagrams and nodes that attack gossip, two nodes with one name, and a damaged file of learnt addresses.

use std::net::{SocketAddr, UdpSocket};

use lab::status::admin_page;

use crate::support::gossip_cluster::{
    GossipCluster, WORKER, control_plane_agent, gossip_agent, live_peers, wait_until_cached,
};
use crate::support::*;

#[tokio::test]
async fn agents_with_another_key_or_cluster_learn_and_change_nothing() -> Result<()> {
    let cluster = GossipCluster::start().await?;
    let (env, control_plane, worker) = (&cluster.env, &cluster.control_plane, &cluster.worker);
    let other = env.path("other");
    env.create_keyring_at(&other)?;
    let _apiserver = env.start_apiserver(12).await?;
    let with_other_key = control_plane_agent(env, "other-key", 43, 12)
        .set_flag("--keyring", other)
        .start_ready(&[12])
        .await?;
    let of_other_cluster = control_plane_agent(env, "other-cluster", 44, 12)
        .set_flag("--cluster", "other")
        .start_ready(&[12])
        .await?;
    // The control-plane agent cannot decrypt the intruders' datagrams, so it does not answer them.
    // Only its own log gives the reason.
    for intruder in [&with_other_key, &of_other_cluster] {
        intruder
            .wait_for_log(&["WARN", "isolated", "no answer from"], secs(18))
            .await?;
        intruder.wait_for_note("no answer from").await?;
        ensure!(intruder.metric("prismesh_gossip_isolated").await? == 1.0);
    }
    let senders = [43, 44].map(|host| format!("datagrams from {}", env.gossip_addr(host)));
    let warnings = senders
        .iter()
        .map(|sender| control_plane.log_lines(&["WARN", sender]).len())
        .sum::<usize>();
    ensure!(
        warnings == 1,
        "it does not warn once a minute: {}",
        control_plane.log()
    );
    ensure!(control_plane.metric("prismesh_gossip_isolated").await? == 0.0);
    for intruder in [&with_other_key, &of_other_cluster] {
        let status = intruder.status().await?;
        ensure!(
            intruder.upstream(env.endpoint(11)).await?.is_none(),
            "it has learned an endpoint: {status}"
        );
        ensure!(
            status["peers"] == serde_json::json!([]),
            "it has learned a peer: {status}"
        );
    }
    for agent in [worker, control_plane] {
        ensure!(
            agent.upstream(env.endpoint(12)).await?.is_none(),
            "it was told an endpoint: {}",
            agent.status().await?
        );
        let peers = live_peers(agent).await?;
        ensure!(peers.len() == 1, "it was told a peer: {peers:?}");
        ensure!(
            agent.metric("prismesh_gossip_dropped_total").await? > 0.0,
            "no datagram was counted"
        );
    }
    cluster.check_serves().await?;
    worker.check_all_stayed_ready().await
}

const JUNK_DATAGRAMS: usize = 1_000_000;
/// Number of threads that send the junk datagrams.
const SENDERS: usize = 4;
/// Memory that the junk may cost.
const MAX_GROWTH_KIB: f64 = 16.0 * 1024.0;

/// Random bytes, zeros, the first bytes of real datagrams, and datagrams of maximum size.
fn junk(number: usize) -> Vec<u8> {
    let random = |length: usize| (0..length).map(|_| rand::random()).collect::<Vec<u8>>();
    match number % 8 {
        0 => Vec::new(),
        1 => vec![1],
        2 => random(40),
        3 => [vec![1], random(63)].concat(),
        4 => [vec![0], random(300)].concat(),
        5 => vec![0; 1200],
        6 => [vec![1], random(1199)].concat(),
        _ if number % 200 == 7 => vec![0; 65_507],
        _ => vec![255; 80],
    }
}

/// Sends one thread's part of the `JUNK_DATAGRAMS`.
fn send_junk(from: SocketAddr, to: SocketAddr) -> std::io::Result<()> {
    let socket = UdpSocket::bind(from)?;
    let junk: Vec<Vec<u8>> = (0..1600).map(junk).collect();
    for (number, datagram) in junk
        .iter()
        .cycle()
        .take(JUNK_DATAGRAMS / SENDERS)
        .enumerate()
    {
        if number % 250 == 0 {
            // Pause, or the kernel would drop most datagrams before the agent could read them.
            std::thread::sleep(millis(10));
        }
        socket.send_to(datagram, to)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "load: needs an optimised build and an idle machine"]
async fn a_million_junk_datagrams_are_counted_and_cost_little_memory() -> Result<()> {
    let cluster = GossipCluster::start_in(TestEnv::exclusive().await?).await?;
    let (env, worker) = (&cluster.env, &cluster.worker);
    let (from, to) = (env.subnet.addr(50, 0), env.gossip_addr(WORKER));
    let before = worker.process.resident_kib()?;
    let dropped_before = worker.metric("prismesh_gossip_dropped_total").await?;
    let (begin, mut peak) = (Instant::now(), before);
    let senders: Vec<_> = (0..SENDERS)
        .map(|_| std::thread::spawn(move || send_junk(from, to)))
        .collect();
    while senders.iter().any(|sender| !sender.is_finished()) {
        cluster.check_serves().await?;
        admin_page(worker.admin, "/healthz").await?;
        peak = worker.process.resident_kib()?.max(peak);
        sleep(millis(50)).await;
    }
    for sender in senders {
        sender
            .join()
            .map_err(|_| anyhow::anyhow!("a sender panicked"))??;
    }
    let duration = begin.elapsed();
    let dropped = async || {
        worker
            .metric("prismesh_gossip_dropped_total")
            .await
            .map(|dropped| dropped - dropped_before)
    };
    // The kernel reports its drops with the next datagram, so the test sends some more.
    let (socket, mut sent) = (UdpSocket::bind(from)?, JUNK_DATAGRAMS);
    let are_counted = async || {
        let is_complete = dropped().await.is_ok_and(|dropped| dropped >= sent as f64);
        if !is_complete && socket.send_to(&junk(0), to).is_ok() {
            sent += 1;
        }
        is_complete
    };
    let counted = wait_until("each datagram is counted", TIMEOUT, are_counted).await;
    let metrics = admin_page(worker.admin, "/metrics").await?;
    let by_reason: Vec<&str> = metrics
        .lines()
        .filter(|line| line.starts_with("prismesh_gossip_dropped_total") && !line.ends_with(" 0"))
        .collect();
    let (dropped, growth) = (dropped().await?, peak - before);
    print_measurement(&format!(
        "{sent} junk datagrams in {duration:?}: {dropped} counted, {growth:.0} KiB more; {by_reason:#?}"
    ));
    counted?;
    ensure!(
        by_reason.len() >= 2,
        "they are not counted by reason: {by_reason:#?}"
    );
    ensure!(growth < MAX_GROWTH_KIB, "{growth:.0} KiB more");
    let is_live = async || {
        live_peers(worker)
            .await
            .is_ok_and(|peers| peers == ["first"])
    };
    wait_until("the control plane is live", TIMEOUT, is_live).await?;
    worker.check_all_stayed_ready().await?;
    // Gossip still brings new endpoints.
    let _apiserver = env.start_apiserver(12).await?;
    let _second = control_plane_agent(env, "second", 43, 12).start().await?;
    worker
        .wait_for_state(env.endpoint(12), "ready", TIMEOUT)
        .await?;
    Ok(())
}

#[tokio::test]
async fn a_forged_endpoint_never_receives_a_byte_of_a_client() -> Result<()> {
    let mut cluster = GossipCluster::start().await?;
    let (env, worker) = (&cluster.env, &cluster.worker);
    let (other_ca, forged) = env.start_foreign_apiserver(13).await?;
    // This agent has the key of the cluster, and trusts the CA of the forged endpoint.
    let attacker =
        control_plane_agent(env, "attacker", 43, 13).set_flag("--ca", other_ca.cert_file());
    let _attacker = attacker.start_ready(&[13]).await?;
    worker
        .wait_for_state(env.endpoint(13), "down", START_TIMEOUT)
        .await?;
    let upstream = worker
        .upstream(env.endpoint(13))
        .await?
        .context("it is unknown")?;
    let rejected = upstream["reason"]
        .to_string()
        .contains("not signed by the cluster's CA")
        && upstream["eligible"] == false;
    ensure!(rejected, "{upstream:#}");
    let client = env.client(worker, "/")?.with_server_name("test-client")?;
    for _ in 0..20 {
        let _ = client.get(secs(1)).await;
    }
    // The worker does not use the forged endpoint even if no other endpoint works.
    cluster.apiserver.kill();
    env.check_gets_no_client(&forged, worker, secs(5)).await
}

async fn wait_for_duplicate_name_in_view(agent: &Agent) -> Result<()> {
    let admin = agent.admin.to_string();
    let is_in_view = async || {
        let printed = run_prismesh(&["status", "--cluster", "--admin", &admin]);
        printed.is_ok_and(|(all_right, text)| !all_right && text.contains("share the name"))
    };
    wait_until("the view of the cluster says so", TIMEOUT, is_in_view).await?;
    Ok(())
}

#[tokio::test]
async fn two_workers_with_one_name_are_reported_and_both_serve() -> Result<()> {
    let cluster = GossipCluster::start().await?;
    let (env, first) = (&cluster.env, &cluster.worker);
    let second = gossip_agent(env, "duplicate", 43)
        .set_flag("--node", "worker")
        .start()
        .await?;
    wait_for_duplicate_name_in_view(&cluster.control_plane).await?;
    second
        .wait_for_state(env.endpoint(11), "ready", TIMEOUT)
        .await?;
    for agent in [first, &second] {
        env.check_serves(agent).await?;
        agent.check_all_stayed_ready().await?;
    }
    Ok(())
}

#[tokio::test]
async fn two_control_planes_with_one_name_are_reported_and_both_used() -> Result<()> {
    let cluster = GossipCluster::start().await?;
    let env = &cluster.env;
    let _apiserver = env.start_apiserver(12).await?;
    let clone = control_plane_agent(env, "clone", 43, 12)
        .set_flag("--node", "first")
        .start()
        .await?;
    wait_for_duplicate_name_in_view(&clone).await?;
    for host in [12, 11] {
        cluster
            .worker
            .wait_for_state(env.endpoint(host), "ready", START_TIMEOUT)
            .await?;
    }
    cluster.worker.check_all_stayed_ready().await
}

#[tokio::test]
async fn the_learnt_addresses_count_only_undamaged_and_for_the_same_ca() -> Result<()> {
    let mut cluster = GossipCluster::start().await?;
    let env = &cluster.env;
    let file = env.path("worker-state/learnt.json");
    wait_until_cached(env, 11).await?;
    cluster.worker.process.kill();
    let good = std::fs::read(&file)?;
    let worker = |name: &str| gossip_agent(env, "worker", WORKER).name(name);
    for (name, bytes) in [
        ("cut", &good[..good.len() / 2]),
        ("huge", &vec![7; 32 << 20]),
    ] {
        std::fs::write(&file, bytes)?;
        let agent = worker(name).start_ready(&[11]).await?;
        agent.check_logged(1, &["WARN", "learnt addresses are ignored"])?;
    }

    cluster.control_plane.process.kill();
    std::fs::write(&file, &good)?;
    let other_ca = Ca::create(env.dir(), "other")?.cert_file();
    let agent = worker("other-ca")
        .set_flag("--ca", other_ca)
        .start()
        .await?;
    agent.wait_for_log(&["another CA"], TIMEOUT).await?;
    ensure!(agent.does_not_know(env.endpoint(11)).await);
    drop(agent);
    worker("alone").start_ready(&[11]).await.map(drop)
}
