//! What happens to established connections when nftables or conntrack is flushed, a firewall blocks
//! packets, or the redirect expires.

use std::io::{self, ErrorKind};

use lab::client::Connection;
use lab::netns::flush_conntrack;
use lab::service_manager::ServiceManager;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpSocket;

use super::node::*;
use crate::support::name_server::{Question, Reply};
use crate::support::*;

const IPV6: &str = "[fd00:96::1]:6443";
const RESETS: &str = "prismesh_redirect_resets_total";
const LOST: &str = r#"prismesh_redirect_resets_total{reason="lost"}"#;
const REPAIRED: &str = "loaded the rules again";

struct Protected {
    node: Node,
    service: Process,
    agent: Agent,
    address: &'static str,
}

impl Protected {
    async fn start(address: &'static str) -> Result<Protected> {
        let mut node = Node::new(address).await?;
        node.listen_in_both_families();
        let service = node.load().await?;
        let agent = node.agent.start_ready(&[11]).await?;
        Ok(Protected {
            node,
            service,
            agent,
            address,
        })
    }

    async fn connect(&self) -> Result<Connection> {
        connect_through_agent(&self.node, self.address).await
    }
}

/// Opens an idle TLS connection through the agent. The test's load balancer speaks no TLS, so a
/// successful request proves that the connection was redirected.
async fn connect_through_agent(node: &Node, address: &str) -> Result<Connection> {
    let client = node.env.client_of(address.parse()?, "/")?;
    wait_for_path(address, Path::Agent).await?;
    let mut connection = None;
    eventually(async || ask(connection.insert(client.connect().await?)).await).await?;
    connection.context("no connection")
}

/// Sends a request, and reads the whole answer.
async fn ask(connection: &mut Connection) -> Result<()> {
    connection
        .write_all(b"GET /readyz HTTP/1.1\r\nhost: kubernetes\r\n\r\n")
        .await?;
    let mut answer = Vec::new();
    while !answer.ends_with(b"\r\n\r\nok") {
        answer.push(timeout(allowed(TIMEOUT), connection.read_u8()).await??);
    }
    Ok(())
}

/// The error of a client that only waits, as on a watch.
async fn error_of(client: &mut (impl AsyncRead + Unpin)) -> Result<ErrorKind> {
    let read = timeout(allowed(secs(8)), client.read_u8()).await;
    Ok(read
        .context("the client hangs")?
        .err()
        .context("no error")?
        .kind())
}

async fn check_flushes(address: &'static str) -> Result<()> {
    let mut host = Protected::start(address).await?;
    let mut connection = host.connect().await?;
    // The connection must survive two flushes of conntrack. After the first, the next packet is the
    // agent's TCP keepalive. After the second, it is the client's request.
    flush_conntrack()?;
    let repairs = r#"prismesh_redirect_repairs_total{object="conntrack"}"#;
    host.agent
        .wait_for_metric(repairs, 2 * TIMEOUT, |count| count > 0.0)
        .await?;
    ask(&mut connection).await.context("the first flush")?;
    flush_conntrack()?;
    ask(&mut connection).await.context("the second flush")?;
    ensure!(host.agent.metric(LOST).await? == 0.0);

    // Open a second connection while the root service is suspended, so that the service never sees
    // it. The flushes below then make the kernel forget the NAT of both connections.
    host.service.suspend()?;
    let unseen = host.connect().await?;
    // Silence the load balancer. It would answer a stray ACK of these connections with a reset, but
    // the test needs the reset to come from prismesh.
    shell(
        "ip netns exec servers nft 'table inet dead { chain input {
            type filter hook input priority 0; tcp dport 6443 drop; }; }'
        nft flush ruleset",
    )?;
    flush_conntrack()?;
    host.service.resume()?;
    for mut client in [connection, unseen] {
        ensure!(error_of(&mut client).await? == ErrorKind::ConnectionReset);
    }
    host.agent
        .wait_for_metric(RESETS, TIMEOUT, |count| count >= 2.0)
        .await?;
    let log = host.service.output();
    ensure!(
        log.contains(REPAIRED) && log.contains("reason=lost clients="),
        "{log}"
    );
    Ok(())
}

#[test]
fn after_a_flush_a_connection_survives_or_is_reset() -> Result<()> {
    in_namespace_as_root(check_flushes(LOAD_BALANCER))
}

#[test]
fn flushes_leave_no_client_hanging_with_ipv6_either() -> Result<()> {
    in_namespace_as_root(check_flushes(IPV6))
}

#[test]
fn a_new_firewall_rule_ends_only_the_connections_that_it_blocks() -> Result<()> {
    in_namespace_as_root(async {
        let host = Protected::start(LOAD_BALANCER).await?;
        for (rule, error) in [
            ("tcp dport 7445", ErrorKind::ConnectionReset),
            ("iif lo ip daddr 198.51.1.1", ErrorKind::ConnectionAborted),
        ] {
            let mut connection = host.connect().await?;
            shell(
                "nft 'table ip firewall { chain input {
                    type filter hook input priority 0; ct state new tcp dport 7445 drop; }; }'",
            )?;
            // The redirect is still active, but the firewall blocks the agent's port. The client
            // must reach the load balancer nevertheless.
            ensure!(connect(LOAD_BALANCER).await?.0 == Path::Direct);
            host.agent.wait_for_note("heartbeats do not arrive").await?;
            ask(&mut connection).await?;
            shell(&format!("nft add rule ip firewall input {rule} drop"))?;
            ensure!(error_of(&mut connection).await? == error, "{rule}");
            shell("nft delete table ip firewall")?;
        }
        Ok(())
    })
}

#[test]
fn a_reset_without_effect_is_repeated_before_the_socket_is_aborted() -> Result<()> {
    in_namespace_as_root(async {
        let node = Node::new(LOAD_BALANCER).await?;
        let (_, mut older) = connect(LOAD_BALANCER).await?;
        // To reset a socket, the root service sends it a SYN, and answers its challenge ACK with a
        // RST. Drop the first SYN, so that no challenge ACK comes, as can happen just after a
        // keepalive.
        shell(&format!(
            "nft 'table ip loss {{ chain input {{ type filter hook input priority 0;
                iif lo tcp dport {} tcp flags syn limit rate 1/minute burst 1 packets drop; }}; }}'",
            older.local_addr()?.port()
        ))?;
        let _service = node.load().await?;
        let _agent = node.agent.start_ready(&[11]).await?;
        let error = error_of(&mut older).await?;
        ensure!(error == ErrorKind::ConnectionReset, "{error}");
        Ok(())
    })
}

#[test]
fn returning_rules_do_not_break_a_dial_that_has_gone_direct() -> Result<()> {
    in_namespace_as_root(async {
        let mut host = Protected::start(LOAD_BALANCER).await?;
        host.connect().await?;
        host.service.suspend()?;
        let socket = TcpSocket::new_v4()?;
        socket.bind("0.0.0.0:0".parse()?)?;
        let port = socket.local_addr()?.port();
        // Drop the first SYN after it was redirected, so that conntrack remembers the translation.
        // The rules are then flushed, and the retransmitted SYN goes directly to the server.
        shell(&format!(
            "nft 'table ip firewall {{ chain input {{
                type filter hook input priority 0; tcp sport {port} counter drop; }}; }}'"
        ))?;
        let dial = tokio::spawn(socket.connect(LOAD_BALANCER.parse()?));
        let is_dropped = async || {
            dial.is_finished()
                || shell("nft list table ip firewall").is_ok_and(|text| !text.contains("packets 0"))
        };
        wait_until("the SYN is dropped", TIMEOUT, is_dropped).await?;
        shell("nft flush ruleset")?;
        // The rules of `ufw-legacy` survive the flush. They drop the load balancer's answer,
        // because conntrack still has the redirected first SYN, until the root service deletes that
        // entry.
        if std::env::var("FIREWALL").is_ok_and(|name| name == "ufw-legacy") {
            host.service.resume()?;
            timeout(allowed(secs(8)), dial).await???;
            return Ok(());
        }
        let mut direct = dial.await??;
        ensure!(direct.read_u8().await? == b'd');

        host.service.resume()?;
        let is_repaired = async || host.service.output().contains(REPAIRED);
        wait_until("the rules return", TIMEOUT, is_repaired).await?;
        // The connection works until the service resets it on purpose.
        check_is_reset(direct).await?;
        let is_logged = async || host.service.output().contains(&format!(":{port}"));
        wait_until("the reset is logged", TIMEOUT, is_logged)
            .await
            .map(drop)
    })
}

#[test]
fn after_a_stall_direct_connections_stay_until_the_load_balancer_fails() -> Result<()> {
    in_namespace_as_root(async {
        let node = Node::new(LOAD_BALANCER).await?;
        // Route the agent's own connections to the load balancer's address to a healthy apiserver,
        // so that the agent considers the load balancer ready.
        shell(&format!(
            "nft 'table ip probes {{ chain output {{ type nat hook output priority 0;
                meta skuid {USER} ip daddr 192.0.2.10 tcp dport 6443 dnat to {}; }}; }}'",
            node.env.endpoint(12)
        ))?;
        let certificate = node
            .env
            .ca
            .server_certificate("balancer", &["192.0.2.10".parse()?])?;
        let mut balancer = node
            .env
            .start_apiserver_with(12, |options| options.certificate = certificate)
            .await?;
        let service = node.load().await?;
        let mut agent = node.agent.start_ready(&[11]).await?;
        agent.wait_for_verdict("protected", "").await?;

        agent.process.suspend()?;
        wait_for_path(LOAD_BALANCER, Path::Direct).await?;
        let (_, mut direct) = connect(LOAD_BALANCER).await?;
        let mut server = node.server_of(&direct)?;
        agent.process.resume()?;
        wait_for_path(LOAD_BALANCER, Path::Agent).await?;
        flush_conntrack()?;
        direct.write_all(b"more").await?;
        io::Write::write_all(&mut server, b"e")?;
        timeout(allowed(TIMEOUT), direct.read_u8()).await??;
        agent
            .wait_for_log(&["has expired", "did not run"], TIMEOUT)
            .await?;
        agent.wait_for_note("of user 0 still bypass").await?;

        balancer.kill();
        agent
            .wait_for_metric(RESETS, 2 * TIMEOUT, |count| count > 0.0)
            .await?;
        ensure!(error_of(&mut direct).await? == ErrorKind::ConnectionReset);
        ensure!(service.output().contains("reason=bypass clients="));
        Ok(())
    })
}

#[test]
fn a_connection_that_another_rule_translates_is_named_and_not_reset() -> Result<()> {
    in_namespace_as_root(async {
        let mut node = Node::new("0.0.0.0:6443").await?;
        // 16 addresses: the most that prismesh takes from one DNS answer.
        let addresses: Vec<_> = (10..26).map(|host| [192, 0, 2, host].into()).collect();
        let answer = move |question: &Question| match question.ipv6 {
            true => Reply::NoData,
            false => Reply::Addresses(addresses.clone(), 60),
        };
        let _dns = node.redirect_name(answer).await?;
        shell(
            "nft 'table ip other { chain output {
                type nat hook output priority -120; ip daddr 192.0.2.10 tcp dport 6443 dnat to 192.0.2.11; }; }'",
        )?;
        let (_, mut translated) = connect(LOAD_BALANCER).await?;
        let (_, older) = connect("192.0.2.25:6443").await?;
        let _service = node.load().await?;
        let agent = node.agent.start_ready(&[11]).await?;
        agent
            .wait_for_note("although the redirect is active")
            .await?;
        check_is_reset(older).await?;
        io::Write::write_all(&mut node.server_of(&translated)?, b"e")?;
        timeout(allowed(TIMEOUT), translated.read_u8()).await??;
        Ok(())
    })
}

#[test]
fn a_connection_that_missed_a_stable_redirect_is_reset() -> Result<()> {
    in_namespace_as_root(async {
        let node = Node::new(LOAD_BALANCER).await?;
        let (_, older) = connect(LOAD_BALANCER).await?;
        let _service = node.load().await?;
        let _agent = node.agent.start_ready(&[11]).await?;
        // The root service resets connections that bypass the agent only once it considers the
        // redirect stable. Wait for such a reset, to know that this state is reached.
        check_is_reset(older).await?;
        let socket = TcpSocket::new_v4()?;
        socket.bind("0.0.0.0:0".parse()?)?;
        // Make one connection bypass the agent, as if the redirect had expired for a moment: an
        // earlier NAT rule translates the load balancer's address to itself.
        shell(&format!(
            "nft 'table ip gap {{ chain output {{ type nat hook output priority -120;
                ip daddr 192.0.2.10 tcp sport {} dnat to 192.0.2.10; }}; }}'",
            socket.local_addr()?.port()
        ))?;
        let mut missed = socket.connect(LOAD_BALANCER.parse()?).await?;
        ensure!(missed.read_u8().await? == b'd');
        shell("nft delete table ip gap")?;
        check_is_reset(missed).await
    })
}

#[test]
fn connections_survive_a_restart_with_another_listener() -> Result<()> {
    in_namespace_as_root(async {
        let mut node = Node::new(LOAD_BALANCER).await?;
        let service = node.load().await?;
        let manager = ServiceManager::new(node.agent.clone())?;
        let agent = manager.agent.start_ready(&[11]).await?;
        let mut connection = connect_through_agent(&node, LOAD_BALANCER).await?;
        let mut process = agent.process;

        node.agent = node.agent.set_flag("--listen", "127.0.0.1:7555");
        let stored = manager.end(&mut process).await?;
        let stored = stored.context("nothing is stored")?;
        let next = manager.agent.clone().set_flag("--listen", "127.0.0.1:7555");
        let _agent = next.spawn_with_sockets(&[("handover", &stored)])?;
        manager.wait_until_taken_over().await?;
        wait_for_path(LOAD_BALANCER, Path::Direct).await?;
        let (_, direct) = connect(LOAD_BALANCER).await?;
        node.write_config()?;
        // This reset shows that the service has scanned the sockets with the new rules.
        check_is_reset(direct).await?;
        ask(&mut connection).await.with_context(|| service.output())
    })
}

#[test]
fn connections_survive_a_move_of_the_redirect_to_a_local_proxy() -> Result<()> {
    const PROXY: &str = "127.0.0.1:6443";
    in_namespace_as_root(async {
        let mut node = Node::new(LOAD_BALANCER).await?;
        let service = node.load().await?;
        let manager = ServiceManager::new(node.agent.clone())?;
        let agent = manager.agent.start_ready(&[11]).await?;
        let mut connection = connect_through_agent(&node, LOAD_BALANCER).await?;
        let mut process = agent.process;
        let _proxy = std::net::TcpListener::bind(PROXY)?;
        let direct = tokio::net::TcpStream::connect(PROXY).await?;

        node.agent = node.agent.set_flag("--redirect", PROXY);
        node.write_config()?;
        let stored = manager.end(&mut process).await?;
        let stored = stored.context("nothing is stored")?;
        let next = manager.agent.clone().set_flag("--redirect", PROXY);
        let _agent = next.spawn_with_sockets(&[("handover", &stored)])?;
        manager.wait_until_taken_over().await?;
        // This reset shows that the service has scanned the sockets with the new rules.
        check_is_reset(direct).await?;
        ask(&mut connection).await.with_context(|| service.output())
    })
}

#[test]
fn every_edit_of_the_table_is_repaired() -> Result<()> {
    in_namespace_as_root(async {
        let node = Node::new(LOAD_BALANCER).await?;
        let service = node.load().await?;
        let list = "nft list table ip prismesh";
        let intact = shell(list)?;
        let edits = [
            "nft insert rule ip prismesh nat-output accept",
            "nft 'chain ip prismesh nat-output { policy drop; }'",
            "nft 'add chain ip prismesh other { type filter hook input priority 0; }'",
            "nft 'add table ip prismesh { flags dormant; }'",
            "(echo delete table ip prismesh; nft list table ip prismesh | sed s/6443/6444/) | nft -f -",
        ];
        for (done, edit) in edits.into_iter().enumerate() {
            shell(edit)?;
            let is_logged = async || service.output().matches(REPAIRED).count() > done;
            wait_until(edit, TIMEOUT, is_logged).await?;
            ensure!(shell(list)? == intact, "{edit}");
        }
        Ok(())
    })
}
