//! The admin port with clients that attack it, or that only occupy connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{MissedTickBehavior, interval};

use crate::support::*;

const IDLE_CONNECTIONS: usize = 600;
const NEW_CONNECTIONS_PER_SECOND: u32 = 100;
/// Clients that send requests without end.
const BUSY_CLIENTS: usize = 100;
const LIVENESS_CHECKS: usize = 100;

/// Sends a request over a new connection. Returns the status code and the whole response.
async fn request(admin: SocketAddr, head: &str) -> Result<(u16, String)> {
    let mut stream = connect_and_send(
        admin,
        format!("{head}\r\nConnection: close\r\n\r\n").as_bytes(),
    )
    .await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let code = response
        .split(' ')
        .nth(1)
        .with_context(|| format!("no status code: {response:?}"))?
        .parse()?;
    Ok((code, response))
}

/// The status code of a GET with this `Host` header.
pub(crate) async fn get(admin: SocketAddr, path: &str, host: &str) -> Result<u16> {
    Ok(
        request(admin, &format!("GET {path} HTTP/1.1\r\nHost: {host}"))
            .await?
            .0,
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "load: needs an optimised build and an idle machine"]
async fn liveness_checks_succeed_while_others_open_many_connections() -> Result<()> {
    let env = TestEnv::exclusive().await?;
    let agent = env.agent().endpoint(11).start().await?;
    let admin = agent.admin;
    for bytes in [
        "",
        "GET /healthz HTTP/1.1\r\nHost: ",
        "GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n",
    ] {
        let mut idle = Vec::new();
        for _ in 0..IDLE_CONNECTIONS {
            let mut stream = TcpStream::connect(admin).await?;
            // An error if the agent has closed the connection already.
            let _ = stream.write_all(bytes.as_bytes()).await;
            idle.push(stream);
        }
        let stop = Arc::new(AtomicBool::new(false));
        let (stopped, content) = (stop.clone(), bytes.to_owned());
        let new_connections = tokio::spawn(async move {
            let mut ticks = interval(secs(1) / NEW_CONNECTIONS_PER_SECOND);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
            let mut open = Vec::new();
            while !stopped.load(Ordering::SeqCst) {
                ticks.tick().await;
                if let Ok(mut stream) = TcpStream::connect(admin).await {
                    let _ = stream.write_all(content.as_bytes()).await;
                    open.push(stream);
                }
            }
        });
        let (mut slowest, mut failed) = (secs(0), Vec::new());
        for number in 0..LIVENESS_CHECKS {
            let begin = Instant::now();
            match timeout(secs(1), get(admin, "/healthz", "10.1.2.3:7446")).await {
                Ok(Ok(200)) => slowest = slowest.max(begin.elapsed()),
                other => failed.push((number, other)),
            }
            sleep(millis(30)).await;
        }
        stop.store(true, Ordering::SeqCst);
        new_connections.await?;
        print_measurement(&format!(
            "{LIVENESS_CHECKS} checks with {IDLE_CONNECTIONS} connections that have sent {bytes:?}, and \
             {NEW_CONNECTIONS_PER_SECOND} new ones per second: slowest {slowest:?}"
        ));
        ensure!(
            failed.is_empty(),
            "{} checks failed with {bytes:?}: {:?}",
            failed.len(),
            failed.first()
        );
    }
    ensure!(
        agent
            .metric("prismesh_admin_rejections_total{reason=\"evicted\"")
            .await?
            > 500.0,
        "they are not counted"
    );
    agent.check_no_panic().await
}

/// Requests `path` on a new connection, and returns the response with its head. As a task in the
/// same runtime as a flood, it would have to wait for all of the flood's tasks, which kubelet and
/// Prometheus do not.
pub(crate) fn blocking_get(admin: SocketAddr, path: &str) -> std::io::Result<String> {
    let mut stream = std::net::TcpStream::connect(admin)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let request = format!("GET {path} HTTP/1.0\r\n\r\n");
    std::io::Write::write_all(&mut stream, request.as_bytes())?;
    std::io::read_to_string(stream)
}

/// The clients request the most expensive page without reading the responses, on more connections
/// than the agent allows.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "load: needs an optimised build and an idle machine"]
async fn liveness_checks_succeed_while_others_send_requests_without_end() -> Result<()> {
    let env = TestEnv::exclusive().await?;
    let agent = env.agent().endpoint(11).start().await?;
    let admin = agent.admin;
    let mut busy = tokio::task::JoinSet::new();
    for _ in 0..BUSY_CLIENTS {
        busy.spawn(async move {
            let requests = "GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n".repeat(20);
            loop {
                let Ok(mut stream) = TcpStream::connect(admin).await else {
                    continue;
                };
                let (mut reader, mut writer) = stream.split();
                let write = async { while writer.write_all(requests.as_bytes()).await.is_ok() {} };
                let read = async {
                    let mut buffer = vec![0; 64 * 1024];
                    while reader.read(&mut buffer).await.is_ok_and(|count| count > 0) {}
                };
                tokio::join!(write, read);
            }
        });
    }
    sleep(secs(1)).await;
    let mut failed = Vec::new();
    for number in 0..LIVENESS_CHECKS {
        let begin = Instant::now();
        match (blocking_get(admin, "/healthz"), begin.elapsed()) {
            (Ok(response), took) if response.starts_with("HTTP/1.0 200") && took <= secs(1) => {}
            other => failed.push((number, other)),
        }
    }
    busy.shutdown().await;
    ensure!(
        failed.is_empty(),
        "{} of {LIVENESS_CHECKS} failed: {:?}",
        failed.len(),
        failed.first()
    );
    // The flood has used up the quota of this test's address, so the port resets other requests
    // until the next interval.
    let limited = "prismesh_admin_rejections_total{reason=\"limited\"";
    agent
        .wait_for_metric(limited, secs(1), |count| count > 0.0)
        .await?;
    agent.check_no_panic().await
}

/// Protects against DNS rebinding.
#[tokio::test]
async fn status_and_metrics_are_served_only_under_the_agents_own_names() -> Result<()> {
    let (_env, _servers, agent) = TestEnv::start(&[11]).await?;
    let (admin, ip) = (agent.admin, agent.admin.ip());
    for path in ["/status", "/metrics"] {
        for own in [
            admin.to_string(),
            ip.to_string(),
            "localhost".into(),
            format!("LOCALHOST:{}", admin.port()),
            "agent:1".into(),
        ] {
            ensure!(get(admin, path, &own).await? == 200, "{path} for {own}");
        }
        for foreign in [
            "rebound.example",
            "rebound.example:7446",
            "agent.example",
            &format!("{ip}.example"),
            "192.0.2.7:7446",
            "",
        ] {
            let code = get(admin, path, foreign).await?;
            ensure!(code == 421, "{path} for {foreign:?}: {code}");
        }
        let two_hosts = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nHost: rebound.example");
        let (code, response) = request(admin, &two_hosts).await?;
        ensure!(code == 421 && !response.contains("cluster"), "{response}");
    }
    for path in ["/healthz", "/readyz"] {
        // A kubelet sends the address that its check is configured with.
        let code = get(admin, path, "192.0.2.7:7446").await?;
        ensure!(matches!(code, 200 | 503), "{path}: {code}");
    }
    ensure!(
        agent
            .metric("prismesh_admin_rejections_total{reason=\"wrong_host\"")
            .await?
            == 14.0,
        "they are not counted"
    );
    ensure!(
        agent.run_subcommand("status").is_ok(),
        "the subcommands use another name"
    );
    agent.check_no_panic().await
}

#[tokio::test]
async fn with_a_wildcard_address_all_addresses_of_the_machine_are_own_names() -> Result<()> {
    let env = TestEnv::new().await?;
    let mut agent = env
        .agent()
        .endpoint(11)
        .flag("--admin", "0.0.0.0:0")
        .spawn()?;
    let line = agent.wait_for_log(&["prismesh started"], TIMEOUT).await?;
    let admin: SocketAddr = line
        .split("admin=")
        .nth(1)
        .and_then(|rest| rest.split(' ').next())
        .context("admin")?
        .parse()?;
    agent.admin = SocketAddr::new(env.subnet.ip(77), admin.port());
    ensure!(agent.status().await?["node"] == "agent");
    ensure!(get(agent.admin, "/status", "127.0.0.1").await? == 200);
    ensure!(get(agent.admin, "/status", "192.0.2.7").await? == 421);
    // The address by which other machines reach this one, if there is one. Nothing is sent.
    let outward = std::net::UdpSocket::bind("0.0.0.0:0")?;
    if outward.connect("192.0.2.7:9").is_ok() {
        let own = outward.local_addr()?.ip();
        ensure!(
            get(agent.admin, "/status", &own.to_string()).await? == 200,
            "{own}"
        );
    }
    Ok(())
}
