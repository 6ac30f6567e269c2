//! More clients than a machine can serve: the memory of a connection, and what happens when file
//! descriptors run out.

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;

use crate::support::scripted_upstream::ScriptedUpstream;
use crate::support::*;

/// Number of connections with traffic in both directions.
const BUSY_CONNECTIONS: u32 = 500;
const MAX_KIB_PER_CONNECTION: f64 = 32.0;
/// A connection whose write has waited this long has full buffers.
const FULL_AFTER: Duration = millis(500);
/// A small maximum segment size for TCP. It keeps the kernel's socket buffers small, which this
/// test does not measure.
const SEGMENT_BYTES: u32 = 536;

fn socket(addr: SocketAddr) -> Result<TcpSocket> {
    let socket = socket2::Socket::new(
        socket2::Domain::for_address(addr),
        socket2::Type::STREAM,
        None,
    )?;
    socket.set_tcp_mss(SEGMENT_BYTES)?;
    socket.set_nonblocking(true)?;
    Ok(TcpSocket::from_std_stream(socket.into()))
}

/// Starts an upstream that sends to clients without end, and never reads from them.
fn start_flooding_upstream(env: &TestEnv, addr: SocketAddr) -> Result<()> {
    let socket = socket(addr)?;
    socket.bind(addr)?;
    let flood = |_, mut stream: TcpStream| async move {
        loop {
            // 22 is the type of a TLS handshake record. The agent checks only the first byte of the
            // answer.
            stream.write_all(&[22; 16 * 1024]).await?;
        }
    };
    ScriptedUpstream::start(env, socket.listen(1024)?, flood).map(drop)
}

/// A client that sends without reading. Returns when all buffers are full.
async fn fill_connection(proxy: SocketAddr) -> Result<TcpStream> {
    let mut stream = socket(proxy)?.connect(proxy).await?;
    stream.write_all(&client_hello_for(CLIENT_NAME)?).await?;
    // Wait for the upstream's answer, because a client may send nothing beyond its ClientHello
    // before that.
    stream.peek(&mut [0]).await?;
    while let Ok(written) = timeout(FULL_AFTER, stream.write_all(&[0; 16 * 1024])).await {
        written?;
    }
    Ok(stream)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "load: needs an optimised build and an idle machine"]
async fn a_connection_busy_in_both_directions_takes_at_most_32_kib() -> Result<()> {
    let env = TestEnv::exclusive().await?;
    start_flooding_upstream(&env, env.endpoint(11))?;
    let agent = env.agent().endpoint(11).start_ready(&[11]).await?;
    let before = agent.process.resident_kib()?;
    let mut filling = JoinSet::new();
    for _ in 0..BUSY_CONNECTIONS {
        filling.spawn(fill_connection(agent.proxy));
        // Space the connections out. With all at once, the upstream would answer too late for the
        // agent.
        sleep(millis(3)).await;
    }
    let mut clients = Vec::new();
    while let Some(client) = filling.join_next().await {
        clients.push(client?.with_context(|| agent.process.output())?);
    }
    let connections = agent.metric("prismesh_upstream_connections").await?;
    ensure!(
        connections == f64::from(BUSY_CONNECTIONS),
        "{connections} connections"
    );
    let each = (agent.process.resident_kib()? - before) / f64::from(BUSY_CONNECTIONS);
    for direction in ["to_upstream", "to_client"] {
        let bytes = agent
            .metric_with(
                "prismesh_upstream_bytes_total",
                &format!("direction=\"{direction}\""),
            )
            .await?;
        ensure!(
            bytes > f64::from(BUSY_CONNECTIONS) * 20_000.0,
            "only {bytes} bytes {direction}"
        );
    }
    print_measurement(&format!(
        "{BUSY_CONNECTIONS} busy connections: {each:.1} KiB resident each, {before:.0} KiB before"
    ));
    ensure!(each <= MAX_KIB_PER_CONNECTION, "{each:.1} KiB each");
    drop(clients);
    // The upstream never accepts the last bytes of the clients, so the agent gives up after 60 s.
    agent.wait_until_idle(secs(60) + TIMEOUT).await?;
    agent.check_no_panic().await
}

const CLIENT_PROCESSES: usize = 4;
const CLIENTS_PER_PROCESS: usize = 1250;
/// Environment variable of a client process: the address that it connects to.
const PROXY_VARIABLE: &str = "ADVERSARIAL_PROXY";

/// Starts this test program again, with [`client_process`] as its only test.
fn start_client_process(env: &TestEnv, name: &str, proxy: SocketAddr) -> Result<Process> {
    // Run the clients at a low priority. They share this machine with the apiservers, and could
    // slow those so much that the agent would rightly consider them unhealthy.
    let mut command = std::process::Command::new("nice");
    command
        .arg(std::env::current_exe()?)
        .args(["::client_process", "--ignored", "--nocapture"])
        .env(PROXY_VARIABLE, proxy.to_string());
    Process::start(name, env.dir(), command)
}

/// Clients that connect, send a ClientHello or nothing, stay until they are closed, and connect
/// again.
#[tokio::test]
#[ignore = "a process that other tests start"]
async fn client_process() -> Result<()> {
    let Some(proxy) = std::env::var(PROXY_VARIABLE).ok() else {
        return Ok(());
    };
    let proxy: SocketAddr = proxy.parse()?;
    let hello = client_hello()?;
    let mut clients = JoinSet::new();
    for number in 0..CLIENTS_PER_PROCESS {
        let hello = if number % 4 == 0 {
            hello.clone()
        } else {
            Vec::new()
        };
        clients.spawn(async move {
            loop {
                let _ = connect_and_stay(proxy, &hello).await;
                sleep(secs(3)).await;
            }
        });
        if number % 50 == 0 {
            sleep(millis(5)).await;
        }
    }
    while clients.join_next().await.is_some() {}
    Ok(())
}

async fn connect_and_stay(proxy: SocketAddr, hello: &[u8]) -> Result<()> {
    let mut client = connect_and_send(proxy, hello).await?;
    let mut buffer = [0; 4096];
    while client.read(&mut buffer).await? > 0 {}
    Ok(())
}

#[tokio::test]
#[ignore = "load: needs an optimised build and an idle machine"]
async fn an_agent_recovers_at_once_after_running_out_of_descriptors() -> Result<()> {
    let env = TestEnv::exclusive().await?;
    let _apiservers = [
        env.start_apiserver(11).await?,
        env.start_apiserver(12).await?,
    ];
    let agent = env
        .agent()
        .endpoints(&[11, 12])
        .after_shell("ulimit -n 1024")
        .start_ready(&[11, 12])
        .await?;
    overload(&env, agent).await
}

#[tokio::test]
#[ignore = "load: needs an optimised build and an idle machine"]
async fn max_connections_is_lowered_to_the_descriptor_limit_with_a_warning() -> Result<()> {
    let env = TestEnv::exclusive().await?;
    let _apiservers = [
        env.start_apiserver(11).await?,
        env.start_apiserver(12).await?,
    ];
    let agent = env
        .agent()
        .endpoints(&[11, 12])
        .after_shell("ulimit -n 1024")
        .flag("--max-connections", "20000");
    let agent = agent.start_ready(&[11, 12]).await?;
    agent
        .wait_for_log(&["WARN", "max-connections"], TIMEOUT)
        .await?;
    overload(&env, agent).await
}

#[tokio::test]
async fn the_listener_survives_a_lack_of_descriptors_and_recovers() -> Result<()> {
    const CLIENTS: usize = 500;
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    let agent = env
        .agent()
        .endpoint(11)
        .after_shell("ulimit -n 1024")
        .start_ready(&[11])
        .await?;
    // With the default limit, clients with an incomplete ClientHello are evicted before the
    // descriptors run out.
    let clients = connect_many(agent.proxy, CLIENTS, &[22, 3, 1]).await?;
    agent
        .wait_for_metric(
            "prismesh_client_rejections_total{reason=\"evicted\"",
            TIMEOUT,
            |evicted| evicted > 0.0,
        )
        .await?;
    ensure!(agent.metric("prismesh_accept_errors_total").await? == 0.0);
    drop(clients);
    agent.wait_until_idle(TIMEOUT).await?;
    env.check_serves(&agent).await?;
    // The agent does not know of this lower limit, so now the descriptors do run out. The admin
    // port cannot answer meanwhile.
    let pid = agent.process.pid();
    lab::netns::run(&format!("prlimit --pid={pid} --nofile=64"))?;
    let clients = connect_many(agent.proxy, 100, &[22, 3, 1]).await?;
    let has_none_left =
        async || std::fs::read_dir(format!("/proc/{pid}/fd")).is_ok_and(|open| open.count() >= 63);
    agent
        .wait_until("the descriptors have run out", TIMEOUT, has_none_left)
        .await?;
    // Long enough for several failed accepts, and for a probe that finds no descriptor.
    sleep(secs(3)).await;
    drop(clients);
    let client = env.client(&agent, "/")?;
    agent
        .wait_until("the agent serves again", secs(5), async || {
            client.get(secs(5)).await.is_ok()
        })
        .await?;
    ensure!(
        agent.metric("prismesh_accept_errors_total").await? >= 3.0,
        "the descriptors did not run out"
    );
    lab::status::admin_page(agent.admin, "/healthz")
        .await
        .context("the accept loop does not respond")?;
    agent.check_all_stayed_ready().await
}

/// Lets five thousand clients connect, and checks that the agent serves again as soon as they are
/// gone.
async fn overload(env: &TestEnv, agent: Agent) -> Result<()> {
    let mut processes = Vec::new();
    for number in 0..CLIENT_PROCESSES {
        processes.push(start_client_process(
            env,
            &format!("clients-{number}"),
            agent.proxy,
        )?);
    }
    let all = (CLIENT_PROCESSES * CLIENTS_PER_PROCESS) as f64;
    let connected = async || {
        accepted_clients(&agent)
            .await
            .is_ok_and(|accepted| accepted >= all * 0.9)
    };
    wait_until("the clients have connected", secs(30), connected)
        .await
        .with_context(|| processes[0].output())?;
    let mut slowest = secs(0);
    for _ in 0..20 {
        let begin = Instant::now();
        agent
            .status()
            .await
            .context("the admin port does not answer")?;
        slowest = slowest.max(begin.elapsed());
        sleep(millis(100)).await;
    }
    let descriptors = std::fs::read_dir(format!("/proc/{}/fd", agent.process.pid()))?.count();
    let (errors, clients) = (
        agent.metric("prismesh_accept_errors_total").await?,
        agent.metric("prismesh_client_connections ").await?,
    );
    drop(processes);
    let begin = Instant::now();
    let client = env.client(&agent, "/")?;
    // The backlog may still be full of dead clients, and the kernel would repeat a dropped SYN only
    // after a second.
    while client.get(allowed(millis(300))).await.is_err() {
        ensure!(
            begin.elapsed() < TIMEOUT,
            "it does not serve again:\n{}",
            agent.process.output()
        );
    }
    let recovered = begin.elapsed();
    print_measurement(&format!(
        "overload: {clients} clients, {descriptors} descriptors, {errors} failed accepts, status within {slowest:?}, serves \
         after {recovered:?}"
    ));
    ensure!(
        recovered < allowed(secs(1)),
        "serves again after {recovered:?}"
    );
    agent.wait_until_idle(TIMEOUT).await?;
    agent.check_all_stayed_ready().await
}

/// Clients that are connected, and those that were rejected.
async fn accepted_clients(agent: &Agent) -> Result<f64> {
    Ok(agent.metric("prismesh_client_connections ").await?
        + agent
            .metric_with("prismesh_client_rejections_total", "")
            .await?)
}
