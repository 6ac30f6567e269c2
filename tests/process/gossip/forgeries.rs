//! Forged and recorded gossip, also from the address of a core member. None of it changes what a
//! node believes.

use std::net::{SocketAddr, TcpListener};

use prismesh::internal::engine::event::{AgentState, Role};
use prismesh::internal::engine::{Endpoint, NodeId};
use prismesh::internal::gossip::Keyring;
use prismesh::internal::gossip::crypto::DatagramKind;
use prismesh::internal::gossip::wire::{Item, Record, Report, SignedItem, UNSET, Update, View};
use serde_json::Value;
use tokio::net::UdpSocket;
use tokio::time::timeout_at;

use crate::support::attacker::{Attacker, CLUSTER, read_keyring, reader_keyring};
use crate::support::gossip_cluster::{
    CONTROL_PLANE, GossipCluster, WORKER, control_plane_agent, gossip_agent, live_peers,
};
use crate::support::*;

/// An item that names the cluster's key, and is signed with another one.
fn forge(item: Item, reader: &Keyring) -> Result<Vec<u8>> {
    let mut bytes = item
        .sign(&Keyring::random(), CLUSTER)
        .context("it can be signed")?
        .bytes;
    bytes[2..6].copy_from_slice(&reader.key_ids()[0].0);
    Ok(bytes)
}

/// The datagrams that arrive within the next second, and those that wait already.
async fn received(socket: &UdpSocket) -> Vec<Vec<u8>> {
    let (mut datagrams, mut buffer, end) = (Vec::new(), [0; 2_048], Instant::now() + secs(1));
    while let Ok(Ok(length)) = timeout_at(end, socket.recv(&mut buffer)).await {
        datagrams.push(buffer[..length].to_vec());
    }
    datagrams
}

/// All datagrams up to the answer to a Report. Only an answer counts as replayed later, and on a busy
/// machine a push may come first.
async fn record_an_answer(env: &TestEnv, recorder: &mut Attacker) -> Result<Vec<Vec<u8>>> {
    let mut recorded = Vec::new();
    let has_answer = async || {
        let report = recorder.report(&[], Vec::new());
        let sent = recorder.send(env.gossip_addr(CONTROL_PLANE), &report).await;
        recorded.extend(received(&recorder.socket).await);
        let opened = recorded
            .iter()
            .flat_map(|datagram| recorder.cipher.open(datagram));
        let mut updates = opened.filter(|opened| opened.kind == DatagramKind::Update);
        sent.is_ok()
            && updates.any(|opened| {
                Update::decode(&opened.plaintext).is_some_and(|update| update.echo != UNSET)
            })
    };
    wait_until("an answer is recorded", TIMEOUT, has_answer).await?;
    Ok(recorded)
}

/// What an agent believes about core members.
async fn core_members(agent: &Agent) -> Result<Vec<[Value; 4]>> {
    let status = agent.status().await?;
    let members = status["peers"]
        .as_array()
        .context("a list of peers")?
        .iter()
        .filter(|peer| peer["core"] == true);
    Ok(members
        .map(|peer| ["name", "generation", "endpoints", "alive"].map(|field| peer[field].clone()))
        .collect())
}

/// The generation of the first core member, as an agent knows it.
async fn generation(agent: &Agent) -> Option<u64> {
    core_members(agent).await.ok()?.first()?[1].as_u64()
}

async fn wait_for_live_peers(agent: &Agent, names: &[&str]) -> Result<()> {
    let are_live = async || live_peers(agent).await.is_ok_and(|peers| peers == names);
    wait_until(&format!("{names:?} are live"), START_TIMEOUT, are_live)
        .await
        .map(drop)
}

#[tokio::test]
async fn forgeries_from_a_core_members_address_name_no_relay() -> Result<()> {
    let cluster = GossipCluster::start().await?;
    let (env, worker, reader) = (&cluster.env, &cluster.worker, reader_keyring(&cluster.env)?);
    let second = control_plane_agent(env, "second", 43, 11).start().await?;
    let counts_all = async || {
        worker
            .status()
            .await
            .is_ok_and(|status| status["cluster_size"] == 3)
    };
    wait_until("the worker counts all nodes", START_TIMEOUT, counts_all).await?;
    wait_for_live_peers(worker, &["first", "second"]).await?;
    wait_for_live_peers(&cluster.control_plane, &["second", "worker"]).await?;
    drop(second);
    wait_for_live_peers(worker, &["first"]).await?;
    let mut attacker = Attacker::new(
        UdpSocket::bind(env.gossip_addr(43)).await?,
        "attacker",
        &reader,
    );
    let genuine = attacker
        .exchange(env.gossip_addr(CONTROL_PLANE), Vec::new())
        .await?;
    let Item::Record(record) = SignedItem::verify(&genuine.items[0], &reader, CLUSTER)?.item else {
        anyhow::bail!("no record")
    };
    let Item::View(view) = SignedItem::verify(&genuine.view, &reader, CLUSTER)?.item else {
        anyhow::bail!("no view")
    };

    let relay: Vec<SocketAddr> = (100..156).map(|host| env.endpoint(host)).collect();
    let listeners = relay
        .iter()
        .map(TcpListener::bind)
        .collect::<Result<Vec<_>, _>>()?;
    let records = relay.chunks(8).map(|addrs| {
        Item::Record(Record {
            version: 1_000,
            endpoints: addrs.iter().copied().map(Endpoint::from).collect(),
            ..record.clone()
        })
    });
    let views = [1, 1_000_000].map(|cluster_size| {
        Item::View(View {
            number: 1_000,
            live: Vec::new(),
            cluster_size,
            ..view.clone()
        })
    });
    let before = core_members(worker).await?;
    let victims = [(worker, WORKER), (&cluster.control_plane, CONTROL_PLANE)];
    let victims = victims.map(|(agent, host)| (agent, host, std::cell::Cell::new(0_u32)));
    for item in records.chain(views) {
        let is_view = matches!(item, Item::View(_));
        let forged = forge(item, &reader)?;
        let push = Update {
            echo: UNSET,
            node: NodeId::of("second"),
            items: vec![forged.clone()],
            view: forged,
            ..genuine.clone()
        };
        let push = attacker
            .cipher
            .seal(DatagramKind::Update, &push.encode().context("it fits")?)
            .context("it fits")?;
        for (agent, host, sends) in &victims {
            let host = *host;
            let count = async || {
                let forged = agent.metric_with("prismesh_gossip_dropped_total", "forged");
                forged.await.ok()
            };
            let before = count().await.context("no count")?;
            // A busy machine can lose a datagram. A core member looks at no views.
            let is_counted = async || {
                sends.set(sends.get() + 1);
                let sent = attacker.socket.send_to(&push, env.gossip_addr(host)).await;
                let has_grown = async || count().await > Some(before);
                sent.is_ok()
                    && (is_view && host == CONTROL_PLANE
                        || lab::time::time_until(secs(2), has_grown).await.is_some())
            };
            wait_until("each forgery is counted", TIMEOUT, is_counted).await?;
        }
    }
    for (agent, _, sends) in victims {
        let forged = agent
            .metric_with("prismesh_gossip_dropped_total", "forged")
            .await?;
        ensure!(
            forged <= sends.get().into(),
            "{forged} of {sends:?} counted"
        );
        let size = agent.status().await?["cluster_size"].as_u64();
        ensure!(matches!(size, Some(2 | 3)), "{size:?} nodes");
        agent.check_all_stayed_ready().await?;
    }
    ensure!(core_members(worker).await? == before);
    cluster.check_serves().await?;
    for listener in listeners {
        listener.set_nonblocking(true)?;
        ensure!(listener.accept().is_err(), "the relay was dialled");
    }
    Ok(())
}

#[tokio::test]
async fn no_recorded_datagram_brings_back_a_core_member_that_is_gone() -> Result<()> {
    let mut cluster = GossipCluster::start().await?;
    let env = &cluster.env;
    // As a worker it receives pushes and answers, and as a seed Reports and the first SYNs of a
    // core member.
    let mut recorder = Attacker::bind(env, 100, &reader_keyring(env)?).await?;
    for _ in 0..2 {
        recorder
            .exchange(env.gossip_addr(CONTROL_PLANE), Vec::new())
            .await?;
    }
    let second = control_plane_agent(env, "second", 43, 11)
        .set_flag("--seed", recorder.socket.local_addr()?.to_string());
    let second = second.seed(CONTROL_PLANE).start().await?;
    wait_for_live_peers(&cluster.worker, &["first", "second"]).await?;
    let mut recorded = record_an_answer(env, &mut recorder).await?;
    for kind in [
        DatagramKind::Report,
        DatagramKind::Update,
        DatagramKind::Core,
    ] {
        let is_recorded = async || {
            let has_kind = recorded.iter().any(|datagram| datagram[1] == kind as u8);
            if !has_kind {
                recorded.extend(received(&recorder.socket).await);
            }
            has_kind
        };
        wait_until(&format!("a {kind:?} is recorded"), TIMEOUT, is_recorded).await?;
    }
    drop(second);
    let tombstone = Item::Record(Record {
        name: "second".to_owned(),
        generation: u64::MAX / 2,
        version: 1 << 63,
        role: Role::ControlPlane,
        agent: AgentState::Running,
        apiserver: None,
        endpoints: Vec::new(),
        gossip: Vec::new(),
    });
    let tombstone = tombstone.sign(&read_keyring(&env.keyring())?, CLUSTER);
    let items = vec![tombstone.context("not signed")?.bytes];
    // A node rejects the tombstone until it misses the member too.
    let is_gone = async || {
        let to = env.gossip_addr(CONTROL_PLANE);
        let _ = recorder.exchange(to, items.clone()).await;
        !cluster
            .worker
            .log_lines(&["node=second", "is gone"])
            .is_empty()
    };
    wait_until("the worker takes the tombstone", START_TIMEOUT, is_gone).await?;

    for has_restarted in [false, true] {
        if has_restarted {
            let cached = generation(&cluster.worker).await.context("a generation")?;
            cluster.worker.stop().await?;
            cluster.control_plane.stop().await?;
            cluster.control_plane = control_plane_agent(env, "first", CONTROL_PLANE, 11)
                .start_ready(&[11])
                .await?;
            cluster.worker = gossip_agent(env, "worker", WORKER)
                .start_ready(&[11])
                .await?;
            let increased = async || generation(&cluster.worker).await > Some(cached);
            wait_until(
                "the worker knows the new generation",
                START_TIMEOUT,
                increased,
            )
            .await?;
        }
        wait_for_live_peers(&cluster.worker, &["first"]).await?;
        let before = core_members(&cluster.worker).await?;
        // The source address is a victim's.
        let victim = UdpSocket::bind(env.subnet.addr(101, 0)).await?;
        for host in [WORKER, CONTROL_PLANE] {
            let mut sent = 0;
            for datagram in &recorded {
                sent += victim.send_to(datagram, env.gossip_addr(host)).await?;
            }
            let answers = received(&victim).await;
            ensure!(
                answers.concat().len() <= sent,
                "the answers are longer than what came"
            );
            ensure!(
                answers
                    .iter()
                    .all(|answer| answer[1] == DatagramKind::Update as u8),
                "a push or a SYN was answered"
            );
        }
        ensure!(
            core_members(&cluster.worker).await? == before
                && core_members(&cluster.control_plane).await?.is_empty()
        );
        for (agent, reason) in [
            (&cluster.control_plane, "unknown_address"),
            (&cluster.worker, "replayed"),
        ] {
            let series = format!("prismesh_gossip_dropped_total{{reason=\"{reason}\"");
            agent
                .wait_for_metric(&series, TIMEOUT, |count| count > 0.0)
                .await?;
        }
        cluster.check_serves().await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_far_generation_takes_nothing_from_the_worker_with_that_id() -> Result<()> {
    let cluster = GossipCluster::start().await?;
    let (env, worker) = (&cluster.env, &cluster.worker);
    let mut attacker = Attacker::new(
        UdpSocket::bind(env.subnet.addr(100, 0)).await?,
        "worker",
        &reader_keyring(env)?,
    );
    for _ in 0..2 {
        let report = Report {
            generation: u64::MAX,
            ..attacker.report(&[], Vec::new())
        };
        attacker
            .ask(env.gossip_addr(CONTROL_PLANE), &report)
            .await?;
    }
    worker
        .wait_for_log(&["two machines have the name worker"], TIMEOUT)
        .await?;
    let _apiserver = env.start_apiserver(12).await?;
    let _second = control_plane_agent(env, "second", 43, 12).start().await?;
    worker
        .wait_for_state(env.endpoint(12), "ready", TIMEOUT)
        .await?;
    worker.check_logged(1, &["gossip started"])?;
    env.check_serves(worker).await
}
