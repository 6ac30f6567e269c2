//! A restart hands connections over through the service manager's file descriptor store.
//! tests/packages/with-systemd does the same with the real systemd.

use std::io::{ErrorKind, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpListener, TcpStream};

use super::systemd::notify_socket;
use crate::support::raw_client::{RawClient, check_all_kept, connect_nine};
use crate::support::*;

/// Plays the service manager.
struct Manager {
    socket: tokio::net::UnixDatagram,
    agent: AgentBuilder,
    has_store: bool,
}

impl Manager {
    /// The agents have the static endpoint 11.
    fn new(env: &TestEnv) -> Result<Manager> {
        let (socket, environment) = notify_socket(env)?;
        Ok(Manager {
            socket,
            agent: env.agent().endpoint(11).after_shell(&environment),
            has_store: true,
        })
    }

    /// The next notification, and its descriptor.
    async fn receive(&self) -> Result<(String, Option<OwnedFd>)> {
        let receive = || {
            let (mut text, mut space) = ([0; 1024], [MaybeUninit::uninit(); 64]);
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let bytes = &mut [IoSliceMut::new(&mut text)];
            let length = recvmsg(&self.socket, bytes, &mut control, RecvFlags::CMSG_CLOEXEC)?.bytes;
            let descriptor = control.drain().find_map(|message| match message {
                RecvAncillaryMessage::ScmRights(mut rights) => rights.next(),
                _ => None,
            });
            Ok((String::from_utf8_lossy(&text[..length]).into(), descriptor))
        };
        let received = self.socket.async_io(Interest::READABLE, receive);
        Ok(timeout(START_TIMEOUT, received).await??)
    }

    /// Sends the signal of a restart, and returns what is stored when the agent has ended.
    async fn end(&self, mut agent: Agent) -> Result<Option<OwnedFd>> {
        agent.process.signal(Signal::USR1)?;
        let mut stored = None;
        loop {
            match self.receive().await? {
                (text, _) if text == "BARRIER=1\n" => break,
                (_, descriptor) => stored = descriptor.filter(|_| self.has_store).or(stored),
            }
        }
        let status = agent.process.wait_for_exit(START_TIMEOUT).await?;
        ensure!(status.success(), "{status}:\n{}", agent.log());
        agent.check_logged(usize::from(!self.has_store), &["until the drain ends"])?;
        Ok(stored)
    }

    /// Starts the next agent, and waits until it has emptied the store.
    async fn start(&self, agent: &AgentBuilder, stored: &OwnedFd) -> Result<Agent> {
        let agent = agent.spawn_with_sockets(&[("handover", stored)])?;
        while !self.receive().await?.0.starts_with("FDSTOREREMOVE=1") {}
        Ok(agent)
    }

    async fn restart(&self, agent: Agent) -> Result<Agent> {
        let stored = self.end(agent).await?.context("nothing is stored")?;
        let mut agent = self.start(&self.agent, &stored).await?;
        agent.wait_for_status().await?;
        Ok(agent)
    }
}

/// Starts an apiserver and an agent, connects nine clients, and has the agent hand them over.
async fn hand_over_nine(env: &TestEnv) -> Result<(Process, Manager, Vec<RawClient>, OwnedFd)> {
    let (apiserver, manager) = (env.start_apiserver(11).await?, Manager::new(env)?);
    let agent = manager.agent.start_ready(&[11]).await?;
    let clients = connect_nine(env, &agent).await?;
    let stored = manager.end(agent).await?.context("nothing is stored")?;
    Ok((apiserver, manager, clients, stored))
}

/// A FIN would be another error of the TLS library.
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
        // The others are probes.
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
    let mut agent = manager.agent.start().await?;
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
    // More than one datagram can carry.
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
        .agent
        .clone()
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
async fn a_successor_with_another_ca_resets_the_connections() -> Result<()> {
    let env = TestEnv::new().await?;
    let (_apiserver, manager, mut clients, stored) = hand_over_nine(&env).await?;
    let ca = Ca::create(env.dir(), "other")?;
    let next = manager.agent.clone().set_flag("--ca", ca.cert_file());
    let _agent = manager.start(&next, &stored).await?;
    check_are_reset(&mut clients).await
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
        let next = manager.agent.clone().set_flag(flag, value);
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
    let mut agent = manager.start(&manager.agent, &stored.into()).await?;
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
    manager.has_store = false;
    let agent = manager.agent.start_ready(&[11]).await?;
    manager.end(agent).await.map(drop)
}
