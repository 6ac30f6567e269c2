//! A restart hands connections over through the service manager's file descriptor store.
//! tests/packages/with-systemd does the same with the real systemd.

use std::io::ErrorKind;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;

use lab::service_manager::ServiceManager;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::support::raw_client::{RawClient, check_all_kept, connect_nine};
use crate::support::*;

/// A stand-in for systemd, whose agents use the apiserver on host 11 as a static endpoint.
struct Manager(ServiceManager);

impl Manager {
    fn new(env: &TestEnv) -> Result<Manager> {
        ServiceManager::new(env.agent().endpoint(11)).map(Manager)
    }

    fn agent(&self) -> AgentBuilder {
        self.0.agent.clone()
    }

    /// Signals the agent to hand over, and waits for its exit. Returns the socket that it has left
    /// in the file descriptor store, which carries its connections.
    async fn end(&self, mut agent: Agent) -> Result<Option<OwnedFd>> {
        let stored = self.0.end(&mut agent.process).await?;
        agent.check_logged(usize::from(!self.0.has_store), &["until the drain ends"])?;
        Ok(stored)
    }

    /// Starts the next agent, and waits until it has removed the stored connections from the
    /// service manager's file descriptor store.
    async fn start(&self, agent: &AgentBuilder, stored: &OwnedFd) -> Result<Agent> {
        let agent = agent.spawn_with_sockets(&[("handover", stored)])?;
        self.0.wait_until_taken_over().await.map(|()| agent)
    }

    async fn restart(&self, agent: Agent) -> Result<Agent> {
        let stored = self.end(agent).await?.context("nothing is stored")?;
        let mut agent = self.start(&self.agent(), &stored).await?;
        agent.wait_for_status().await?;
        Ok(agent)
    }
}

/// Starts an apiserver and an agent, connects nine clients, and has the agent hand them over.
async fn hand_over_nine(env: &TestEnv) -> Result<(Process, Manager, Vec<RawClient>, OwnedFd)> {
    let (apiserver, manager) = (env.start_apiserver(11).await?, Manager::new(env)?);
    let agent = manager.agent().start_ready(&[11]).await?;
    let clients = connect_nine(env, &agent).await?;
    let stored = manager.end(agent).await?.context("nothing is stored")?;
    Ok((apiserver, manager, clients, stored))
}

/// Checks that each client got a TCP reset. After a FIN, the TLS library would report another kind
/// of error.
async fn check_are_reset(clients: &mut [RawClient]) -> Result<()> {
    for client in clients {
        let read = timeout(TIMEOUT, client.0.read_u8()).await?;
        let kind = read.map_err(|error| error.kind());
        ensure!(kind == Err(ErrorKind::ConnectionReset), "{kind:?}");
    }
    Ok(())
}

/// Connects a client, which does not speak TLS, with a server of the test.
async fn connect_pair(agent: &Agent, server: &TcpListener) -> Result<[TcpStream; 2]> {
    let mut client = connect_and_send(agent.proxy, b"?").await?;
    loop {
        let (mut upstream, _) = timeout(START_TIMEOUT, server.accept()).await??;
        // Only the client sends `?`. All other connections are the agent's health checks.
        if upstream.read_u8().await.is_ok_and(|byte| byte == b'?') {
            upstream.write_u8(b'!').await?;
            client.read_u8().await?;
            return Ok([client, upstream]);
        }
    }
}

#[tokio::test]
async fn blocked_spliced_and_half_closed_connections_lose_no_byte() -> Result<()> {
    let env = TestEnv::new().await?;
    let (server, manager) = (
        TcpListener::bind(env.endpoint(11)).await?,
        Manager::new(&env)?,
    );
    let mut agent = manager.agent().start().await?;
    let content: std::sync::Arc<[u8]> = (0..24_000_000_u32).map(|n| (n % 251) as u8).collect();
    let mut receivers = Vec::new();
    for is_upload in [false, true] {
        let mut ends = connect_pair(&agent, &server).await?;
        ends.rotate_left(usize::from(is_upload));
        let ([mut receiver, mut sender], content) = (ends, content.clone());
        receiver.shutdown().await?;
        tokio::spawn(async move { sender.write_all(&content).await });
        receivers.push(receiver);
    }
    // 130 connections have 260 sockets, and one datagram of the handover carries at most 253.
    let mut idle = Vec::new();
    for _ in 0..130 {
        idle.push(connect_pair(&agent, &server).await?);
    }
    for part in content.chunks(8_000_000) {
        if part.as_ptr() == content.as_ptr() {
            let in_use = |pipes| pipes == 2.0;
            agent
                .wait_for_metric("prismesh_pipes_in_use", START_TIMEOUT, in_use)
                .await?;
        }
        agent = manager.restart(agent).await?;
        for receiver in &mut receivers {
            let mut received = vec![0; part.len()];
            timeout(START_TIMEOUT, receiver.read_exact(&mut received)).await??;
            ensure!(received == part, "the bytes differ");
        }
    }
    for [mut client, upstream] in idle {
        drop(upstream);
        ensure!(timeout(TIMEOUT, client.read(&mut [0])).await?? == 0);
    }
    for mut receiver in receivers {
        ensure!(timeout(TIMEOUT, receiver.read(&mut [0])).await?? == 0);
    }
    Ok(())
}

#[tokio::test]
async fn connections_stay_although_the_new_configuration_lacks_their_endpoint() -> Result<()> {
    let env = TestEnv::new().await?;
    let (_apiserver, manager, mut clients, stored) = hand_over_nine(&env).await?;
    let _other = env.start_apiserver(12).await?;
    let next = manager
        .agent()
        .without_flag("--static-endpoint")
        .endpoint(12);
    let agent = manager.start(&next, &stored).await?;
    for host in [11, 12] {
        agent
            .wait_for_state(env.endpoint(host), "ready", START_TIMEOUT)
            .await?;
    }
    ensure!(env.serving_apiserver(&agent).await? == "api-12");
    check_all_kept(&mut clients, &agent).await
}

#[tokio::test]
async fn a_successor_that_cannot_serve_leaves_no_client_frozen() -> Result<()> {
    for (flag, value) in [
        ("--no-such-flag", "1"),
        ("--listen", "nonsense"),
        ("--config", "/missing"),
    ] {
        let env = TestEnv::new().await?;
        let (_apiserver, manager, mut clients, stored) = hand_over_nine(&env).await?;
        let next = manager.agent().set_flag(flag, value);
        let next = next.set_flag("--state-dir", env.path("empty"));
        let _agent = manager.start(&next, &stored).await?;
        check_are_reset(&mut clients).await.context(flag)?;
    }
    Ok(())
}

#[tokio::test]
async fn a_store_that_is_released_resets_its_connections() -> Result<()> {
    let env = TestEnv::new().await?;
    let (_apiserver, _, mut clients, stored) = hand_over_nine(&env).await?;
    drop(stored);
    check_are_reset(&mut clients).await
}

#[tokio::test]
async fn a_store_of_an_unknown_version_is_emptied_and_reported() -> Result<()> {
    let env = TestEnv::new().await?;
    let manager = Manager::new(&env)?;
    let (sender, stored) = UnixDatagram::pair()?;
    sender.send(&[0, 0, 0, 99, 0, 0, 0, 7, 1, 2, 3])?;
    let mut agent = manager.start(&manager.agent(), &stored.into()).await?;
    agent.wait_for_status().await?;
    agent
        .wait_for_log(&["ERROR", "unknown version 99"], TIMEOUT)
        .await?;
    let lost = agent.metric_with("prismesh_client_rejections_total", "handover");
    ensure!(lost.await? == 7.0);
    Ok(())
}

#[tokio::test]
async fn without_a_store_a_restart_drains() -> Result<()> {
    let env = TestEnv::new().await?;
    let (_apiserver, mut manager) = (env.start_apiserver(11).await?, Manager::new(&env)?);
    manager.0.has_store = false;
    let agent = manager.agent().start_ready(&[11]).await?;
    manager.end(agent).await.map(drop)
}
