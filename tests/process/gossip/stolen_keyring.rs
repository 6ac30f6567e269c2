//! Attacks by a program that has the reader keyring of a worker. They fail, and all clients are
//! served.

use std::net::SocketAddr;

use prismesh::internal::engine::event::{
    AgentState, ApiserverState, HealthState, Observation, Role,
};
use prismesh::internal::engine::{Endpoint, NodeId};
use prismesh::internal::gossip::Keyring;
use prismesh::internal::gossip::crypto::{DatagramCipher, DatagramKind};
use prismesh::internal::gossip::wire::{Item, Record, Report, UNSET, Update};
use tokio::net::UdpSocket;

use crate::support::attacker::{Attacker, CLUSTER, read_keyring, reader_keyring};
use crate::support::gossip_cluster::{
    CONTROL_PLANE, GossipCluster, WORKER, control_plane_agent, gossip_agent, live_peers,
};
use crate::support::*;

/// A record with the name of the control plane and another endpoint, signed with a new key.
fn forge_record(endpoint: SocketAddr, gossip: SocketAddr) -> Result<Vec<u8>> {
    let record = Record {
        name: "first".to_owned(),
        generation: u64::MAX / 2,
        version: 1,
        role: Role::ControlPlane,
        agent: AgentState::Running,
        apiserver: Some(ApiserverState::Ready),
        endpoints: vec![Endpoint::from(endpoint)],
        gossip: vec![gossip],
    };
    let signed = Item::Record(record)
        .sign(&Keyring::random(), CLUSTER)
        .context("it can be signed")?;
    Ok(signed.bytes)
}

/// Number of addresses from which the program reports.
const ADDRESSES: u8 = 60;

#[tokio::test]
async fn a_stolen_reader_keyring_can_neither_add_nor_remove_endpoints() -> Result<()> {
    let cluster = GossipCluster::start().await?;
    let (env, reader) = (&cluster.env, reader_keyring(&cluster.env)?);
    let _relay = env.start_apiserver(13).await?;
    let (control_plane, worker) = (env.gossip_addr(CONTROL_PLANE), env.gossip_addr(WORKER));
    let (good, relay) = (env.endpoint(11), env.endpoint(13));
    let mut attackers = Vec::new();
    for host in 100..100 + ADDRESSES {
        let mut attacker = Attacker::bind(env, host, &reader).await?;
        let update = attacker.exchange(control_plane, Vec::new()).await?;
        // The record of the control plane with a wrong signature, and a forged one.
        let mut modified = update
            .items
            .first()
            .context("the record of the control plane")?
            .clone();
        let last = modified.len() - 1;
        modified[last] ^= 1;
        let forged = vec![forge_record(relay, env.gossip_addr(host))?, modified];
        attacker.exchange(control_plane, forged.clone()).await?;
        // The worker gets them as a push, which only core members send.
        let push = Update {
            echo: UNSET,
            items: forged.clone(),
            view: forged[0].clone(),
            ..update
        };
        let push = attacker
            .cipher
            .seal(DatagramKind::Update, &push.encode().context("it fits")?)
            .context("it fits")?;
        attacker.socket.send_to(&push, worker).await?;
        attackers.push(attacker);
    }
    let client = env.client(&cluster.worker, "/")?;
    let begin = Instant::now();
    for round in 0..15_u32 {
        // All of them report alternately that the good endpoint is down and ready, and that the
        // relay is idle and near.
        let state = if round % 2 == 0 {
            HealthState::Down
        } else {
            HealthState::Ready
        };
        let observe = |endpoint: SocketAddr, state, connections| Observation {
            endpoint: Endpoint::from(endpoint).tag(),
            rtt: Some(Duration::from_micros(1)),
            state,
            connections,
        };
        for attacker in &mut attackers {
            let observations = [
                observe(good, state, 1_000_000),
                observe(relay, HealthState::Ready, 0),
            ];
            let report = attacker.report(&observations, Vec::new());
            attacker.send(control_plane, &report).await?;
        }
        let response = client.get(TIMEOUT).await?;
        ensure!(response.server.as_deref() == Some("api-11"), "{response:?}");
        sleep(millis(200)).await;
    }
    print_measurement(&format!(
        "{ADDRESSES} addresses reported 15 times in {:?}",
        begin.elapsed()
    ));
    for agent in [&cluster.worker, &cluster.control_plane] {
        ensure!(
            agent.upstream(relay).await?.is_none(),
            "an agent knows the relay: {}",
            agent.status().await?
        );
        // On a busy machine, a slow handshake makes the endpoint suspect until the next fresh probe.
        agent.wait_for_state(good, "ready", secs(0)).await?;
        agent.check_all_stayed_ready().await?;
    }
    for reason in ["forged", "unknown_signer"] {
        let series = format!("prismesh_gossip_dropped_total{{reason=\"{reason}\"}}");
        for agent in [&cluster.worker, &cluster.control_plane] {
            ensure!(
                agent.metric(&series).await? >= f64::from(ADDRESSES),
                "not each is counted as {reason}"
            );
        }
    }
    // Each address counts as a node.
    let size = cluster.worker.status().await?["cluster_size"]
        .as_u64()
        .context("a size")?;
    ensure!(size <= 2 + u64::from(ADDRESSES), "{size} nodes");
    Ok(())
}

/// Datagrams that [`flood`] sends at a time, and the time between two batches: 20,000 per second.
const BATCH: usize = 200;
const BATCH_INTERVAL: Duration = Duration::from_millis(10);

/// Sends datagrams from a thread of its own, again and again. Returns how long that took.
fn flood(
    socket: std::net::UdpSocket,
    to: SocketAddr,
    datagrams: Vec<Vec<u8>>,
    batches: u32,
) -> std::thread::JoinHandle<std::io::Result<Duration>> {
    std::thread::spawn(move || {
        let begin = Instant::now();
        let mut datagrams = datagrams.iter().cycle();
        for batch in 1..=batches {
            for datagram in datagrams.by_ref().take(BATCH) {
                socket.send_to(datagram, to)?;
            }
            std::thread::sleep((BATCH_INTERVAL * batch).saturating_sub(begin.elapsed()));
        }
        Ok(begin.elapsed())
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "load: needs an optimised build and an idle machine"]
async fn a_flood_of_valid_reports_is_limited_and_others_are_served() -> Result<()> {
    const BATCHES: u32 = 300;
    let cluster = GossipCluster::start_in(TestEnv::exclusive().await?).await?;
    let env = &cluster.env;
    let mut attacker = Attacker::bind(env, 100, &reader_keyring(env)?).await?;
    let reports: Vec<Report> = (0..1_000)
        .map(|_| attacker.report(&[], Vec::new()))
        .collect();
    let datagrams = reports
        .iter()
        .map(|report| attacker.seal(report))
        .collect::<Result<Vec<_>>>()?;
    let socket = attacker.socket.into_std()?;
    socket.set_nonblocking(false)?;
    let flood = flood(socket, env.gossip_addr(CONTROL_PLANE), datagrams, BATCHES);
    let newcomer = gossip_agent(env, "newcomer", 43).start_ready(&[11]).await?;
    let mut served = 0;
    while !flood.is_finished() {
        cluster.check_serves().await?;
        served += 1;
        sleep(millis(50)).await;
    }
    let duration = flood
        .join()
        .map_err(|_| anyhow::anyhow!("the sender panicked"))??;
    let sent = f64::from(BATCHES) * BATCH as f64;
    print_measurement(&format!(
        "{sent} Reports in {duration:?}; {served} clients were served meanwhile"
    ));
    let control_plane = &cluster.control_plane;
    // On a slow machine most Reports do not arrive, because the socket's buffer is full. The agent
    // counts these, too.
    let dropped = async |reason| {
        control_plane
            .metric(&format!("prismesh_gossip_dropped_total{reason}"))
            .await
    };
    let are_counted = async || dropped("").await.is_ok_and(|dropped| dropped > 0.99 * sent);
    wait_until(
        "all Reports without an answer are counted",
        TIMEOUT,
        are_counted,
    )
    .await?;
    let (limited, arrived) = (
        dropped("{reason=\"limited\"}").await?,
        sent - dropped("{reason=\"overflow\"}").await?,
    );
    ensure!(
        limited > arrived / 2.0,
        "only {limited} of {arrived} were not answered"
    );
    let answered = control_plane
        .metric("prismesh_gossip_datagrams_total{direction=\"out\"}")
        .await?;
    let max_answered = 50.0 * (duration + START_TIMEOUT).as_secs_f64() + 1_000.0;
    ensure!(
        answered < max_answered,
        "an address gets more than 50 answers per second: {answered}"
    );
    let knows_control_plane = async || {
        live_peers(&newcomer)
            .await
            .is_ok_and(|peers| peers == ["first"])
    };
    wait_until(
        "the newcomer knows the control plane",
        secs(10),
        knows_control_plane,
    )
    .await?;
    control_plane.check_no_panic().await?;
    cluster.worker.check_all_stayed_ready().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "load: needs an optimised build and an idle machine"]
async fn a_flood_with_cookies_and_forgeries_displaces_no_heartbeat() -> Result<()> {
    const BATCHES: u32 = 400;
    let cluster = GossipCluster::start_in(TestEnv::exclusive().await?).await?;
    let (env, control_plane) = (&cluster.env, &cluster.control_plane);
    let _second = control_plane_agent(env, "second", 43, 11).start().await?;
    let is_live = async || {
        live_peers(control_plane)
            .await
            .is_ok_and(|peers| peers.contains(&"second".to_owned()))
    };
    wait_until("the core members know each other", TIMEOUT, is_live).await?;
    let mut attacker = Attacker::bind(env, 100, &reader_keyring(env)?).await?;
    let mut forged = attacker
        .exchange(env.gossip_addr(CONTROL_PLANE), Vec::new())
        .await?
        .items
        .remove(0);
    *forged.last_mut().context("not empty")? ^= 1;
    let datagrams = (0..BATCHES as usize * BATCH).map(|number| {
        let report = attacker.report(&[], vec![forged.clone(); number % 2 * 7]);
        attacker.seal(&report)
    });
    let datagrams = datagrams.collect::<Result<Vec<_>>>()?;
    let socket = attacker.socket.into_std()?;
    socket.set_nonblocking(false)?;
    let cpu = control_plane.metric("process_cpu_seconds_total").await?;
    let flood = flood(socket, env.gossip_addr(CONTROL_PLANE), datagrams, BATCHES);
    while !flood.is_finished() {
        ensure!(is_live().await, "a live core member counts as gone");
        cluster.check_serves().await?;
        sleep(millis(50)).await;
    }
    let seconds = flood
        .join()
        .map_err(|_| anyhow::anyhow!("the sender panicked"))??
        .as_secs_f64();
    let cpu = control_plane.metric("process_cpu_seconds_total").await? - cpu;
    print_measurement(&format!(
        "20,000 Reports per second took {:.0}% of a core",
        100.0 * cpu / seconds
    ));
    let bytes = "prismesh_gossip_bytes_total";
    let sent = control_plane.metric_with(bytes, "\"out\"").await?;
    let received = control_plane.metric_with(bytes, "\"in\"").await?;
    ensure!(sent < received, "{sent} bytes in answer to {received}");
    control_plane.check_no_panic().await
}

/// Node names that one address uses, and addresses: together more than the worker table of a
/// control plane holds.
const NODES_PER_ADDRESS: u32 = 110;
const MANY_HOSTS: std::ops::Range<u8> = 100..250;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "load: needs an optimised build and an idle machine"]
async fn with_a_full_worker_table_old_and_new_workers_still_learn() -> Result<()> {
    let cluster = GossipCluster::start_in(TestEnv::exclusive().await?).await?;
    let (env, reader) = (&cluster.env, reader_keyring(&cluster.env)?);
    let control_plane = env.gossip_addr(CONTROL_PLANE);
    let mut sent = 0;
    for host in MANY_HOSTS {
        let mut attacker = Attacker::bind(env, host, &reader).await?;
        attacker.exchange(control_plane, Vec::new()).await?;
        for number in 0..NODES_PER_ADDRESS {
            attacker.node = NodeId::of(&format!("{host}-{number}"));
            let report = attacker.report(&[], Vec::new());
            attacker.send(control_plane, &report).await?;
            sent += 1;
            if sent % 50 == 0 {
                sleep(millis(10)).await;
            }
        }
    }
    let is_full = async || {
        let rejected = cluster
            .control_plane
            .metric("prismesh_gossip_dropped_total{reason=\"table_full\"}")
            .await;
        rejected.is_ok_and(|count| count > 0.0)
    };
    wait_until("the table is full", secs(20), is_full).await?;
    // This worker is not in the table, because it starts after the table was full.
    let newcomer = gossip_agent(env, "newcomer", 43).start_ready(&[11]).await?;
    let _apiserver = env.start_apiserver(12).await?;
    let _second = control_plane_agent(env, "second", 44, 12).start().await?;
    for agent in [&cluster.worker, &newcomer] {
        agent
            .wait_for_state(env.endpoint(12), "ready", START_TIMEOUT)
            .await
            .with_context(|| agent.log())?;
        agent.check_all_stayed_ready().await?;
    }
    // Either apiserver may respond.
    env.client(&cluster.worker, "/")?.get(TIMEOUT).await?;
    cluster.control_plane.check_no_panic().await
}

#[tokio::test]
async fn reports_from_outside_gossip_allow_cidr_count_for_nothing() -> Result<()> {
    let env = TestEnv::new().await?;
    env.create_keyring()?;
    let _apiserver = env.start_apiserver(11).await?;
    // Hosts 40 to 47.
    let nodes = format!("{}/29", env.subnet.ip(40));
    let control_plane =
        control_plane_agent(&env, "first", CONTROL_PLANE, 11).flag("--gossip-allow-cidr", nodes);
    let control_plane = control_plane.start_ready(&[11]).await?;
    let worker = gossip_agent(&env, "worker", WORKER)
        .start_ready(&[11])
        .await?;
    let reader = reader_keyring(&env)?;
    for host in MANY_HOSTS {
        let mut attacker = Attacker::bind(&env, host, &reader).await?;
        for _ in 0..2 {
            attacker
                .exchange(env.gossip_addr(CONTROL_PLANE), Vec::new())
                .await?;
        }
    }
    let series = "prismesh_gossip_dropped_total{reason=\"not_allowed\"}";
    ensure!(
        control_plane.metric(series).await? >= MANY_HOSTS.len() as f64,
        "{}",
        control_plane.log()
    );
    sleep(secs(6)).await;
    for agent in [&control_plane, &worker] {
        let counts_both = async || {
            agent
                .status()
                .await
                .is_ok_and(|status| status["cluster_size"].as_u64() >= Some(2))
        };
        wait_until("both agents are counted", TIMEOUT, counts_both).await?;
        let size = agent.status().await?["cluster_size"].as_u64();
        ensure!(size == Some(2), "{size:?} nodes");
        agent.check_no_panic().await?;
    }
    Ok(())
}

#[tokio::test]
async fn records_of_a_removed_key_are_forgotten_and_not_accepted_again() -> Result<()> {
    let mut cluster = GossipCluster::start().await?;
    let env = &cluster.env;
    // It goes on answering, as a relay would that a thief of the old key has named.
    let _apiserver = env.start_apiserver(12).await?;
    let mut second = control_plane_agent(env, "second", 43, 12)
        .start_ready(&[11, 12])
        .await?;
    for agent in [&cluster.control_plane, &cluster.worker] {
        agent
            .wait_for_state(env.endpoint(12), "ready", START_TIMEOUT)
            .await?;
    }
    // Any worker receives the records that the old key has signed.
    let mut attacker = Attacker::bind(env, 100, &reader_keyring(env)?).await?;
    let records = attacker
        .exchange(env.gossip_addr(CONTROL_PLANE), Vec::new())
        .await?
        .items;
    ensure!(records.len() == 2, "{} records", records.len());
    second.process.kill();
    // As the guide says for agents that are configured by hand.
    std::fs::write(env.keyring(), Keyring::generate())?;
    for agent in [&mut cluster.control_plane, &mut cluster.worker] {
        agent.reload("configuration reloaded").await?;
    }
    let knows_second = async |agent: &Agent| {
        agent
            .status()
            .await
            .map(|status| status["peers"].to_string().contains("\"second\""))
    };
    for agent in [&cluster.control_plane, &cluster.worker] {
        let forgotten = async || knows_second(agent).await.is_ok_and(|knows| !knows);
        agent
            .wait_until("the record is forgotten", START_TIMEOUT, forgotten)
            .await?;
    }
    let is_unused = async || {
        cluster
            .worker
            .upstream(env.endpoint(12))
            .await
            .is_ok_and(|one| one.is_none_or(|one| one["eligible"] == false))
    };
    wait_until("its endpoint is no longer used", TIMEOUT, is_unused).await?;
    // An attacker with the new reader keyring sends the old record.
    let mut attacker = Attacker::bind(env, 101, &reader_keyring(env)?).await?;
    attacker
        .exchange(env.gossip_addr(CONTROL_PLANE), Vec::new())
        .await?;
    let series = "prismesh_gossip_dropped_total{reason=\"unknown_signer\"}";
    let before = cluster.control_plane.metric(series).await?;
    attacker
        .exchange(env.gossip_addr(CONTROL_PLANE), records)
        .await?;
    // The other record is outdated, and is dropped before its key is looked at.
    ensure!(
        cluster.control_plane.metric(series).await? > before,
        "it is not counted"
    );
    for agent in [&cluster.control_plane, &cluster.worker] {
        ensure!(!knows_second(agent).await?, "{}", agent.status().await?);
        agent.check_no_panic().await?;
    }
    cluster.check_serves().await
}

#[tokio::test]
async fn replayed_datagrams_of_the_core_cause_few_answers_and_none_back() -> Result<()> {
    let cluster = GossipCluster::start().await?;
    let (env, control_plane) = (&cluster.env, &cluster.control_plane);
    let addr = env.gossip_addr(CONTROL_PLANE);
    // A control plane assumes that its seeds are core members, so this socket receives datagrams of
    // the core.
    let receiver = UdpSocket::bind(env.gossip_addr(61)).await?;
    let seed = receiver.local_addr()?.to_string();
    let second = control_plane_agent(env, "second", 43, 11)
        .flag("--seed", seed)
        .start_ready(&[11])
        .await?;
    let core = DatagramCipher::new(&read_keyring(&env.keyring())?, CLUSTER);
    let mut recorded: Vec<Vec<u8>> = Vec::new();
    let mut buffer = [0; 2_048];
    while recorded.len() < 2 {
        let (length, _) = timeout(START_TIMEOUT, receiver.recv_from(&mut buffer))
            .await
            .context("no datagram arrives")??;
        if core
            .open(&buffer[..length])
            .is_ok_and(|opened| opened.kind == DatagramKind::Core)
        {
            recorded.push(buffer[..length].to_vec());
        }
    }
    let knows_first = async || {
        live_peers(&second)
            .await
            .is_ok_and(|peers| peers.contains(&"first".to_owned()))
    };
    wait_until(
        "the core members know each other",
        START_TIMEOUT,
        knows_first,
    )
    .await?;
    let sent_datagrams = async || {
        control_plane
            .metric("prismesh_gossip_datagrams_total{direction=\"out\"}")
            .await
    };
    let before = sent_datagrams().await?;
    sleep(secs(3)).await;
    let usual = sent_datagrams().await? - before;
    let (before, begin, mut replayed) = (sent_datagrams().await?, Instant::now(), 0);
    while begin.elapsed() < secs(3) {
        for datagram in &recorded {
            receiver.send_to(datagram, addr).await?;
            replayed += 1;
        }
        sleep(millis(2)).await;
    }
    let additional = sent_datagrams().await? - before - usual;
    print_measurement(&format!(
        "{replayed} replayed datagrams: {additional} answers in addition to the usual {usual} datagrams"
    ));
    ensure!(
        additional < 30.0 * begin.elapsed().as_secs_f64(),
        "more than one answer in 50 ms: {additional} for {replayed}"
    );
    let answered = async {
        loop {
            let (_, from) = receiver.recv_from(&mut buffer).await?;
            if from == addr {
                return anyhow::Ok(());
            }
        }
    };
    ensure!(
        timeout(secs(1), answered).await.is_err(),
        "an answer went to the sender of the replayed datagrams"
    );
    cluster.check_serves().await?;
    control_plane.check_no_panic().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "load: needs an optimised build and an idle machine"]
async fn workers_learn_of_new_endpoints_during_a_flood_of_junk() -> Result<()> {
    const BATCHES: u32 = 600;
    let cluster = GossipCluster::start_in(TestEnv::exclusive().await?).await?;
    let (env, worker) = (&cluster.env, &cluster.worker);
    // Half of the datagrams cannot be opened. The others can, but their content is invalid.
    let cipher = DatagramCipher::new(&reader_keyring(env)?, CLUSTER);
    let junk: Vec<Vec<u8>> = (0..200_u16)
        .filter_map(|number| {
            let bytes: Vec<u8> = (0..20 + 5 * number).map(|_| rand::random()).collect();
            if number % 2 == 0 {
                Some(bytes)
            } else {
                cipher.seal(DatagramKind::Report, &bytes)
            }
        })
        .collect();
    let socket = std::net::UdpSocket::bind(env.subnet.addr(100, 0))?;
    let flood = flood(socket, env.gossip_addr(CONTROL_PLANE), junk, BATCHES);
    let _apiserver = env.start_apiserver(12).await?;
    let second = control_plane_agent(env, "second", 43, 12).start().await?;
    worker
        .wait_for_state(env.endpoint(12), "ready", START_TIMEOUT)
        .await?;
    ensure!(!flood.is_finished(), "the flood was over too early");
    let mut served = 0;
    while !flood.is_finished() {
        env.check_serves(worker).await?;
        served += 1;
        sleep(millis(50)).await;
    }
    let duration = flood
        .join()
        .map_err(|_| anyhow::anyhow!("the sender panicked"))??;
    let sent = f64::from(BATCHES) * BATCH as f64;
    let dropped = async || {
        cluster
            .control_plane
            .metric("prismesh_gossip_dropped_total")
            .await
    };
    // The agent also counts what the kernel dropped because the socket's buffer was full. It learns
    // that number only with the next datagram that arrives.
    let are_counted = async || dropped().await.is_ok_and(|dropped| dropped >= 0.9 * sent);
    let counted = wait_until("nine of ten are counted", TIMEOUT, are_counted).await;
    let dropped = dropped().await?;
    print_measurement(&format!(
        "{sent} junk datagrams in {duration:?}: {dropped} counted; {served} clients were served"
    ));
    counted.with_context(|| format!("{dropped} of {sent} are counted"))?;
    let knows_first = async || {
        live_peers(&second)
            .await
            .is_ok_and(|peers| peers.contains(&"first".to_owned()))
    };
    wait_until("the core members know each other", TIMEOUT, knows_first).await?;
    cluster.control_plane.check_no_panic().await?;
    worker.check_no_panic().await
}
