//! Clients that vanish without closing their connections, like a machine that loses its power:
//! nothing arrives from them, and they receive nothing.

use std::net::{IpAddr, SocketAddr};

use lab::client::{Client, Connection};
use lab::network::Blackhole;
use prismesh::internal::protection::CLIENT_KEEPALIVE_IDLE;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::support::*;

/// Number of clients of each kind.
const CLIENTS: usize = 30;
const MAX_KIB_PER_CONNECTION: f64 = 32.0;
/// Size of a response that is never read to its end.
const BULK_BYTES: u64 = 1 << 30;
/// Lets the kernel of the test's namespace give up unacknowledged data after 3 s instead of a
/// quarter of an hour.
const FEW_RETRANSMISSIONS: (&str, &str) = ("/proc/sys/net/ipv4/tcp_retries2", "3");
/// The first keepalive probe is sent to an idle client within 10 s, and the connection is closed
/// 50 s later.
const KEEPALIVE_TIMEOUT: Duration = secs(60);

#[test]
#[ignore = "load: needs an optimised build and an idle machine"]
fn vanished_clients_cost_little_memory_and_are_closed() -> Result<()> {
    in_namespace_alone(async {
        std::fs::write(FEW_RETRANSMISSIONS.0, FEW_RETRANSMISSIONS.1)?;
        let (env, _apiservers, agent) = TestEnv::start(&[11, 12]).await?;
        let before = agent.process.resident_kib()?;
        let vanishing = env.subnet.ip(60);
        let client = env.client(&agent, "/")?.with_source_ip(vanishing);
        let idle = connect(&client, None).await?;
        let watching = connect(&client, Some("/watch")).await?;
        let not_reading = connect(&client, Some(&format!("/bulk?bytes={BULK_BYTES}"))).await?;
        let other_client = env.start_watch(&agent).await?;
        let stream = other_client.current().context("it watches")?.dialled;

        let blackhole = Blackhole::start(vanishing)?;
        let begin = Instant::now();
        // The kernel closes connections with unacknowledged data. The idle clients and the watch of
        // the other client stay.
        let remaining = CLIENTS as f64 + 1.0;
        let closed = agent.wait_for_metric("prismesh_client_connections ", secs(15), |clients| {
            clients == remaining
        });
        let peak_memory = async {
            let mut peak = agent.process.resident_kib()?;
            while begin.elapsed() < secs(2) {
                env.check_serves(&agent).await?;
                peak = agent.process.resident_kib()?.max(peak);
                sleep(millis(50)).await;
            }
            anyhow::Ok(peak)
        };
        let (closed, peak) = tokio::join!(closed, peak_memory);
        let (closed, peak) = (closed?, peak?);
        let each = (peak - before) / (3 * CLIENTS) as f64;
        print_measurement(&format!(
            "{} vanished clients: {each:.1} KiB each; those with unacknowledged data were closed after {closed:?}",
            3 * CLIENTS
        ));
        ensure!(each <= MAX_KIB_PER_CONNECTION, "{each:.1} KiB each");
        let upstream = agent.metric("prismesh_upstream_connections").await?;
        ensure!(
            upstream == remaining,
            "{upstream} upstream connections are left"
        );
        check_keepalives(&agent, vanishing)?;
        if is_strict() {
            agent
                .wait_for_metric(
                    "prismesh_client_connections ",
                    KEEPALIVE_TIMEOUT + secs(5),
                    |clients| clients == 1.0,
                )
                .await?;
            print_measurement(&format!(
                "the idle clients were closed after {:?}",
                begin.elapsed()
            ));
        }
        ensure!(
            other_client
                .current()
                .is_some_and(|current| current.dialled == stream),
            "the other client's watch was reset"
        );
        drop((idle, watching, not_reading, blackhole, other_client));
        agent.wait_until_idle(TIMEOUT).await?;
        agent.check_all_stayed_ready().await
    })
}

/// Connects clients. With a path, each sends a request and reads the first byte of the response.
async fn connect(client: &Client, path: Option<&str>) -> Result<Vec<Connection>> {
    let mut connections = Vec::new();
    for _ in 0..CLIENTS {
        // Space the connections out. All at once would overload the apiserver, and the agent would
        // rightly notice that it answers late.
        sleep(millis(20)).await;
        let mut connection = client.connect().await?;
        if let Some(path) = path {
            connection
                .write_all(format!("GET {path} HTTP/1.1\r\nhost: kubernetes\r\n\r\n").as_bytes())
                .await?;
            connection.read_u8().await?;
        }
        connections.push(connection);
    }
    Ok(connections)
}

/// Checks that the kernel will soon send a keepalive probe to every client at this address.
fn check_keepalives(agent: &Agent, client: IpAddr) -> Result<()> {
    let timers = keepalive_timers(
        &std::fs::read_to_string("/proc/self/net/tcp")?,
        agent.proxy,
        client,
    );
    ensure!(timers.len() == CLIENTS, "{} sockets", timers.len());
    let late: Vec<_> = timers
        .iter()
        .filter(|timer| timer.is_none_or(|left| left > CLIENT_KEEPALIVE_IDLE))
        .collect();
    ensure!(
        late.is_empty(),
        "late or missing keepalive probes: {late:?}"
    );
    Ok(())
}

/// For each socket between these addresses the time until the next keepalive probe, from
/// `/proc/net/tcp`. In the kernel's documentation of `proc_net_tcp`, columns 2 and 3 are the
/// addresses, and column 6 is the timer: kind 2 is keepalive, and the remaining time is in ticks of
/// 10 ms.
fn keepalive_timers(table: &str, local: SocketAddr, remote: IpAddr) -> Vec<Option<Duration>> {
    let hex = |ip: IpAddr| match ip {
        IpAddr::V4(v4) => format!("{:08X}", u32::from_le_bytes(v4.octets())),
        IpAddr::V6(_) => String::new(),
    };
    let (local, remote) = (
        format!("{}:{:04X}", hex(local.ip()), local.port()),
        hex(remote),
    );
    let sockets = table
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>());
    let ours = sockets.filter(|columns| {
        columns.get(1).is_some_and(|addr| *addr == local)
            && columns.get(2).is_some_and(|addr| addr.starts_with(&remote))
    });
    ours.map(|columns| {
        let ticks = u64::from_str_radix(columns.get(5)?.strip_prefix("02:")?, 16).ok()?;
        Some(Duration::from_millis(ticks * 10))
    })
    .collect()
}
