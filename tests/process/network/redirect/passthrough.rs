//! Connections to a redirected address that are not meant for this cluster.

use std::io::ErrorKind::ConnectionReset;
use std::net::TcpListener;
use std::{io, thread};

use lab::service_manager::ServiceManager;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::node::*;
use crate::commands::doctor::checks;
use crate::support::name_server::{NameServer, Reply};
use crate::support::*;

const ECHO_V4: &str = "192.0.2.20:6443";
const ECHO_V6: &str = "[fd00:96::1]:6443";
const REFUSING: &str = "192.0.2.21:6443";
const OPEN: &str = "prismesh_passthrough_connections";
const DIALS: &str = "prismesh_passthrough_dials_total";
const REJECTIONS: &str = "prismesh_client_rejections_total";

#[test]
fn another_site_at_the_address_gets_its_connections_unchanged() -> Result<()> {
    in_namespace_as_root(async {
        let (node, _dns) = node().await?;
        let _service = node.load().await?;
        let agent = node.agent.start_ready(&[11]).await?;
        let hello = client_hello_for("other.example")?;
        // One full record, with the beginning of a ClientHello of 32 KiB.
        let large = [&[22, 3, 1, 64, 0, 1, 0, 128, 0][..], &[0; 16_380]].concat();
        for address in [ECHO_V4, ECHO_V6] {
            wait_for_apiserver(address, "kubernetes").await?;
            for bytes in [&hello[..], &large, b"SSH-2.0-client\r\n"] {
                pass_on(&agent, address, bytes).await?;
            }
        }
        agent.wait_for_log(&["other.example"], TIMEOUT).await?;

        // A client that dials the agent's listener always gets an apiserver, whatever name it asks
        // for. So does a client that another program's DNAT rule sends to the listener.
        wait_for_apiserver("127.0.0.1:7445", "other.example").await?;
        shell(
            "nft 'add table ip other; add chain ip other out { type nat hook output priority 0; };
            add rule ip other out ip daddr { 192.0.2.20, 192.0.2.99 } tcp dport 6443 dnat to 127.0.0.1:7445'",
        )?;
        wait_for_apiserver("192.0.2.99:6443", "other.example").await?;
        // The agent tries to pass this connection through, but the rule above routes the agent's
        // own dial back to the agent. The client must reach an apiserver, and not loop.
        wait_for_apiserver(ECHO_V4, "other.example").await
    })
}

#[test]
fn passthrough_connections_have_their_own_limit_and_survive_a_restart() -> Result<()> {
    in_namespace_as_root(async {
        let (node, _dns) = node().await?;
        let _service = node.load().await?;
        let manager = ServiceManager::new(node.agent.clone().flag("--max-connections", "12"))?;
        let mut agent = manager.agent.start_ready(&[11]).await?;
        let hello = client_hello_for("other.example")?;
        let mut clients = Vec::new();
        for _ in 0..3 {
            clients.push(pass_on(&agent, ECHO_V4, &hello).await?);
        }
        // This client completes its ClientHello during the restart. The next agent must then choose
        // between an apiserver and passthrough before it has probed any apiserver.
        let (own, address) = (client_hello()?, ECHO_V4.parse()?);
        let mut undecided = connect_and_send(address, &own[..9]).await?;

        let stored = manager.end(&mut agent.process).await?;
        let stored = stored.context("nothing is stored")?;
        undecided.write_all(&own[9..]).await?;
        let mut agent = manager.agent.spawn_with_sockets(&[("handover", &stored)])?;
        manager.wait_until_taken_over().await?;
        agent.wait_for_status().await?;
        check_server_hello(&mut undecided).await?;

        wait_for_reset(ECHO_V4, &hello).await?;
        ensure!(agent.metric_with(REJECTIONS, "passthrough_limit").await? > 0.0);
        wait_for_apiserver(ECHO_V4, "kubernetes").await?;
        for client in &mut clients {
            check_echo(client, b"more").await?;
        }
        ensure!(agent.metric(OPEN).await? == 3.0);
        let known_to_engine = agent.metric_with("prismesh_upstream_connections", ECHO_V4);
        ensure!(known_to_engine.await? == 0.0);

        drop(clients);
        pass_on(&agent, ECHO_V4, &hello).await.map(drop)
    })
}

#[test]
fn a_client_of_one_apiservers_address_reaches_no_other_apiserver() -> Result<()> {
    in_namespace_as_root(async {
        let (mut node, _dns) = node().await?;
        for address in [ECHO_V4, REFUSING] {
            node.agent = node.agent.flag("--static-endpoint", address);
        }
        let _service = node.load().await?;
        let agent = node.agent.start_ready(&[11]).await?;
        for address in [ECHO_V4, REFUSING] {
            wait_for_apiserver(address, "kubernetes.default.svc").await?;
        }

        let unnamed = client_hello_for("192.0.2.20")?;
        wait_for_reset(REFUSING, &unnamed).await?;
        ensure!(
            agent
                .metric_with(REJECTIONS, "passthrough_unreachable")
                .await?
                > 0.0
        );
        pass_on(&agent, ECHO_V4, &unnamed).await?;
        ensure!(
            !agent.log().contains("rejected a client"),
            "{}",
            agent.log()
        );
        // Unlike the two addresses above, this one is not configured as an apiserver's own. So the
        // agent may send its clients to any apiserver, even without a server name.
        wait_for_apiserver(ECHO_V6, "fd00:96::1").await?;

        let checks = format!("{:?}", checks(&node.agent)?);
        ensure!(
            checks.contains(&format!("{REFUSING} cannot be checked")),
            "{checks}"
        );
        Ok(())
    })
}

/// A node that redirects a name with the three addresses above.
async fn node() -> Result<(Node, NameServer)> {
    let mut node = Node::new(LOAD_BALANCER).await?;
    let dns = node.redirect_name(|_| Reply::NxDomain).await?;
    let hosts = ["192.0.2.20", "192.0.2.21", "fd00:96::1"]
        .map(|ip| format!("{ip} kubernetes.default.svc\n"));
    node.etc.write("hosts", hosts.concat())?;
    node.listen_in_both_families();
    for address in [ECHO_V4, ECHO_V6] {
        let listener = inside("servers", || TcpListener::bind(address))?;
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                thread::spawn(move || io::copy(&mut &stream, &mut &stream));
            }
        });
    }
    Ok((node, dns))
}

/// A connection that has carried these bytes through the agent to the echo server, and back.
async fn pass_on(agent: &Agent, address: &str, bytes: &[u8]) -> Result<TcpStream> {
    let mut passed = None;
    eventually(async || {
        let before = agent.metric(DIALS).await.unwrap_or_default();
        let mut client = TcpStream::connect(address).await?;
        check_echo(&mut client, bytes).await?;
        ensure!(agent.metric(DIALS).await? > before, "not redirected");
        passed = Some(client);
        Ok(())
    })
    .await?;
    passed.context("no connection")
}

async fn check_echo(client: &mut TcpStream, bytes: &[u8]) -> Result<()> {
    client.write_all(bytes).await?;
    let mut echo = vec![0; bytes.len()];
    timeout(allowed(TIMEOUT), client.read_exact(&mut echo)).await??;
    ensure!(echo == bytes, "another server has answered");
    Ok(())
}

async fn check_server_hello(client: &mut TcpStream) -> Result<()> {
    let mut answer = [0; 6];
    timeout(allowed(TIMEOUT), client.read_exact(&mut answer)).await??;
    ensure!(matches!(answer, [22, .., 2]), "no ServerHello: {answer:?}");
    Ok(())
}

async fn wait_for_apiserver(address: &str, name: &'static str) -> Result<()> {
    eventually(async || {
        let mut client = connect_and_send(address.parse()?, &client_hello_for(name)?).await?;
        check_server_hello(&mut client).await
    })
    .await
    .with_context(|| format!("{name} at {address}"))
}

async fn wait_for_reset(address: &str, hello: &[u8]) -> Result<()> {
    eventually(async || {
        let mut client = connect_and_send(address.parse()?, hello).await?;
        let read = timeout(allowed(TIMEOUT), client.read_u8()).await?;
        let read = read.map_err(|error| error.kind());
        ensure!(read == Err(ConnectionReset), "no reset: {read:?}");
        Ok(())
    })
    .await
}
