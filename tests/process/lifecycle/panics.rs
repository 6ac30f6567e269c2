//! A panic in gossip, caused by a socket that panics on demand.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

use lab::client::Client;
use lab::watcher::Watcher;
use prismesh::internal::agent::Sockets;
use prismesh::internal::world::real::SystemClock;
use prismesh::internal::world::{BoxFuture, DatagramSocket, Received};

use crate::support::gossip_cluster::{CONTROL_PLANE, control_plane_agent};
use crate::support::in_process::{InProcessAgent, write_config};
use crate::support::*;

const POISON: &[u8] = b"panic";

struct Panicking(Box<dyn DatagramSocket>);

impl DatagramSocket for Panicking {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    fn send<'a>(&'a self, to: SocketAddr, bytes: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        self.0.send(to, bytes)
    }

    fn receive<'a>(&'a self, buffer: &'a mut [u8]) -> BoxFuture<'a, io::Result<Received>> {
        Box::pin(async {
            let received = self.0.receive(buffer).await;
            assert!(!buffer.starts_with(POISON), "the test wants this panic");
            received
        })
    }
}

#[tokio::test]
async fn gossip_restarts_after_a_panic_and_connections_continue() -> Result<()> {
    let env = TestEnv::new().await?;
    env.create_keyring()?;
    let _apiservers = [
        env.start_apiserver(11).await?,
        env.start_apiserver(12).await?,
    ];
    let (endpoint, seed) = (env.endpoint(11), env.gossip_addr(CONTROL_PLANE));
    let sources = write_config(
        &env,
        31,
        &format!("static-endpoints: [{endpoint}]\nseeds: [{seed}]"),
    )?;
    let replace = |world, mut sockets: Sockets| {
        sockets.gossip = sockets
            .gossip
            .map(|(socket, keys)| (Box::new(Panicking(socket)) as _, keys));
        (world, sockets)
    };
    let agent = InProcessAgent::start(&env, &sources, Arc::new(SystemClock), replace, |engine| {
        Box::new(engine)
    })
    .await?;
    let watcher = Watcher::start(Client::new(
        agent.proxy,
        "/watch",
        &env.ca.cert_file(),
        None,
    )?);
    wait_until("the watch has started", TIMEOUT, async || {
        watcher.current().is_some()
    })
    .await?;

    UdpSocket::bind(env.subnet.addr(32, 0))?.send_to(POISON, env.gossip_addr(31))?;
    let _control_plane = control_plane_agent(&env, "first", CONTROL_PLANE, 12)
        .start()
        .await?;
    agent.wait_for_state(env.endpoint(12), "ready").await?;
    ensure!(watcher.is_undisturbed(), "{:?}", watcher.streams());
    Ok(())
}
