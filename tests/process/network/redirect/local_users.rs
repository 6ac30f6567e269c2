//! What a local user does must not end the redirect. The load balancer of these tests answers no
//! probe, so kubelet depends on the agent.

use std::net::{SocketAddr, TcpListener, UdpSocket};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};

use super::node::*;
use crate::support::*;

/// The redirect has expired this long after the agent's last heartbeat, the connection with which
/// the agent keeps it active.
const EXPIRED: Duration = Duration::from_secs(3);

async fn start(node: &Node) -> Result<(Process, Agent)> {
    let service = node.load().await?;
    let agent = node.agent.start_ready(&[11]).await?;
    wait_for_path(LOAD_BALANCER, Path::Agent).await?;
    Ok((service, agent))
}

async fn connect_as_nobody(to: SocketAddr) -> Result<TcpStream> {
    let mut stream = dial_as_nobody(to).await?;
    stream.write_all(&client_hello()?).await?;
    timeout(allowed(TIMEOUT), stream.read_u8()).await??;
    Ok(stream)
}

#[test]
fn the_many_sockets_of_a_user_do_not_delay_the_reset_of_roots() -> Result<()> {
    in_namespace_as_root(async {
        let node = Node::new(LOAD_BALANCER).await?;
        let mut held = Vec::new();
        for _ in 0..100 {
            held.push(connect_as_nobody(LOAD_BALANCER.parse()?).await?);
        }
        let (_, kubelet) = connect(LOAD_BALANCER).await?;
        let address = kubelet.local_addr()?.to_string();
        let (service, _agent) = start(&node).await?;
        check_is_reset(kubelet).await?;
        eventually(async || {
            let log = service.output();
            let first = log
                .lines()
                .find(|line| line.contains("reason=bypass clients="));
            ensure!(first.is_some_and(|line| line.contains(&address)), "{log}");
            Ok(())
        })
        .await
    })
}

/// A socket that shares this port of the node with other such sockets.
fn socket_at(port: u16) -> Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.set_zero_linger()?;
    socket.bind(([198, 51, 1, 1], port).into())?;
    Ok(socket)
}

#[test]
fn ports_that_a_user_has_just_used_do_not_stop_the_redirect() -> Result<()> {
    in_namespace_as_root(async {
        let node = Node::new(LOAD_BALANCER).await?;
        let agent = node.agent.start_ready(&[11]).await?;
        // Leave a conntrack entry from each of 300 ports to the agent. A later connection from such
        // a port collides with the entry once it is redirected, so NAT changes its source port.
        // That hits the agent's heartbeats, and the connection with which the root service tests
        // the redirect.
        shell(
            "nft 'table ip firewall { chain input {
                type filter hook input priority 0; ct state established accept; }; }'
            echo 600 >/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close",
        )?;
        for port in 62_000..62_300 {
            socket_at(port)?.connect(agent.proxy).await?;
        }
        // Force all new connections onto those ports. If this came earlier, the agent's own
        // connections would occupy some of the ports that the loop above binds.
        shell("echo 62000 62299 >/proc/sys/net/ipv4/ip_local_port_range")?;
        let (_, older) = connect(LOAD_BALANCER).await?;
        let _service = node.load().await?;
        wait_for_path(LOAD_BALANCER, Path::Agent).await?;
        // The root service resets the older connection only if both the agent's heartbeats and its
        // own test connection have reached the agent.
        check_is_reset(older).await
    })
}

#[test]
fn a_connection_from_the_same_port_does_not_hide_a_bypass() -> Result<()> {
    in_namespace_as_root(async {
        let node = Node::new(LOAD_BALANCER).await?;
        let agent = node.agent.start_ready(&[11]).await?;
        let older = socket_at(62_000)?.connect(LOAD_BALANCER.parse()?).await?;
        let client = node.env.client(&agent, "/")?;
        let _twin = client.connect_socket(socket_at(62_000)?).await?;
        let service = node.load().await?;
        check_is_reset(older).await?;
        let is_logged = async || {
            service
                .output()
                .contains("reason=bypass clients=198.51.1.1:62000")
        };
        wait_until("the reset", TIMEOUT, is_logged).await.map(drop)
    })
}

/// Connects until no port is free for this destination.
fn use_up_ports(to: SocketAddr) -> Vec<std::net::TcpStream> {
    (0..100)
        .map_while(|_| std::net::TcpStream::connect(to).ok())
        .collect()
}

#[test]
fn a_user_who_uses_up_the_ports_does_not_end_the_redirect() -> Result<()> {
    in_namespace_as_root(async {
        let node = Node::new(LOAD_BALANCER).await?;
        let (_service, agent) = start(&node).await?;
        let other = inside("servers", || TcpListener::bind("192.0.2.20:80"))?;
        // This setting belongs to the network namespace.
        shell("echo 62000 62099 > /proc/sys/net/ipv4/ip_local_port_range")?;
        let _udp: Vec<_> = (0..100).map(|_| UdpSocket::bind("0.0.0.0:0")).collect();
        let mut held = use_up_ports(other.local_addr()?);
        sleep(EXPIRED).await;
        wait_for_path(LOAD_BALANCER, Path::Agent).await?;

        let apiserver = node.env.endpoint(11);
        eventually(async || {
            held.extend(use_up_ports(apiserver));
            drop(connect_and_send(agent.proxy, &client_hello()?).await?);
            let upstream = agent.upstream(apiserver).await?.context("unknown")?;
            ensure!(upstream.to_string().contains("EADDRINUSE"), "{upstream}");
            Ok(())
        })
        .await
    })
}
