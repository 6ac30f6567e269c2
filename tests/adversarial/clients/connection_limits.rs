//! Clients in the accept backlog when an agent stops, clients that wait, and clients that only occupy a connection.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::apiserver::ConnectionMode;
use rustls::server::Acceptor;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::LazyConfigAcceptor;

use crate::support::{TIMEOUT, TestEnv, client_hello, client_hello_for, millis, secs, wait_until};

/// Server names by which a client asks the [`Upstream`] for a certain behaviour: to send the first bytes of a handshake, ...
const ANSWER: &str = "answer";
/// ... to close the connection, ...
const CLOSE: &str = "close";
/// ... or to close it after [`LATE`].
const CLOSE_LATE: &str = "close-late";
const LATE: Duration = millis(2_500);

/// An upstream inside the test process.
struct Upstream {
    tls: Arc<rustls::ServerConfig>,
    /// Probes are answered with 200, otherwise their connections are closed.
    answers_probes: AtomicBool,
    answered_probes: AtomicUsize,
    /// Number of ClientHellos from clients, not from probes.
    client_hellos: AtomicUsize,
}

impl Upstream {
    fn start(env: &TestEnv, addr: SocketAddr) -> Result<Arc<Upstream>> {
        let upstream = Arc::new(Upstream {
            tls: Arc::new(env.ca.server_certificate("upstream", &[addr.ip()])?.server_config()?),
            answers_probes: AtomicBool::new(false),
            answered_probes: AtomicUsize::new(0),
            client_hellos: AtomicUsize::new(0),
        });
        let socket = socket2::Socket::new(socket2::Domain::for_address(addr), socket2::Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&addr.into())?;
        socket.listen(4096)?;
        socket.set_nonblocking(true)?;
        let (listener, server) = (TcpListener::from_std(socket.into())?, upstream.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(server.clone().serve(stream));
            }
        });
        Ok(upstream)
    }

    async fn serve(self: Arc<Upstream>, stream: TcpStream) -> Result<()> {
        let mut handshake = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let name = handshake.client_hello().server_name().unwrap_or_default().to_owned();
        if name == "kubernetes" {
            return self.serve_probe(handshake).await;
        }
        self.client_hellos.fetch_add(1, Ordering::SeqCst);
        match name.as_str() {
            ANSWER => {
                handshake.io.write_all(&[22, 3, 3, 0, 1, 2]).await?;
                while handshake.io.read(&mut [0; 64]).await? > 0 {}
            }
            CLOSE_LATE => sleep(LATE).await,
            _ => {}
        }
        Ok(())
    }

    async fn serve_probe(&self, handshake: tokio_rustls::StartHandshake<TcpStream>) -> Result<()> {
        if !self.answers_probes.load(Ordering::SeqCst) {
            return Ok(());
        }
        let mut stream = handshake.into_stream(self.tls.clone()).await?;
        while stream.read(&mut [0; 4096]).await? > 0 {
            if !self.answers_probes.load(Ordering::SeqCst) {
                return Ok(());
            }
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await?;
            stream.flush().await?;
            self.answered_probes.fetch_add(1, Ordering::SeqCst);
        }
        Ok(())
    }
}

async fn connect_with_hello(proxy: SocketAddr, name: &'static str) -> Result<TcpStream> {
    let mut client = TcpStream::connect(proxy).await?;
    client.write_all(&client_hello_for(name)?).await?;
    Ok(client)
}

/// The agent is suspended 1 s before its drain ends, and resumed after that end, when 600 clients are in the backlog.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "load: needs an optimised build and an idle machine"]
async fn clients_in_the_backlog_at_the_end_of_a_drain_are_answered() -> Result<()> {
    const BACKLOG: usize = 600;
    let env = TestEnv::exclusive().await?;
    let upstream = Upstream::start(&env, env.endpoint(11))?;
    upstream.answers_probes.store(true, Ordering::SeqCst);
    let mut agent = env.agent().endpoint(11).start_ready(&[11]).await?;
    // Without an established connection the agent would exit immediately.
    let mut established = connect_with_hello(agent.proxy, ANSWER).await?;
    established.read_exact(&mut [0; 6]).await?;
    agent.process.terminate()?;
    sleep(secs(4)).await;
    agent.process.suspend()?;
    let mut clients = Vec::new();
    for _ in 0..BACKLOG {
        clients.push(connect_with_hello(agent.proxy, ANSWER).await?);
    }
    sleep(millis(1_300)).await;
    agent.process.resume()?;
    let mut answered = 0;
    for client in &mut clients {
        let read = timeout(TIMEOUT, client.read(&mut [0; 6])).await.context("neither answered nor reset")?;
        answered += usize::from(read.is_ok_and(|bytes| bytes > 0));
    }
    ensure!(agent.process.wait_for_exit(TIMEOUT).await?.success());
    ensure!(answered == BACKLOG, "{answered} of {BACKLOG} were answered");
    Ok(())
}

/// 200 clients wait. The upstream answers one probe, and after that 21 other clients find no upstream.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "load: needs an optimised build and an idle machine"]
async fn a_client_that_finds_no_upstream_releases_no_other_client() -> Result<()> {
    const WAITING: usize = 200;
    const LATE_CLIENTS: usize = 21;
    let env = TestEnv::exclusive().await?;
    let upstream = Upstream::start(&env, env.endpoint(11))?;
    let agent = env.agent().endpoint(11).start().await?;
    let mut clients = Vec::new();
    for _ in 0..WAITING {
        clients.push(connect_with_hello(agent.proxy, CLOSE).await?);
    }
    let all_wait = async || agent.metric("prismesh_clients_waiting").await.is_ok_and(|waiting| waiting == WAITING as f64);
    wait_until("all clients wait", TIMEOUT, all_wait).await?;
    for _ in 0..LATE_CLIENTS {
        clients.push(connect_with_hello(agent.proxy, CLOSE_LATE).await?);
        sleep(millis(30)).await;
    }
    let begin = Instant::now();
    upstream.answers_probes.store(true, Ordering::SeqCst);
    let answered = async || upstream.answered_probes.load(Ordering::SeqCst) > 0;
    wait_until("a probe is answered", secs(2), answered).await?;
    upstream.answers_probes.store(false, Ordering::SeqCst);
    let redialled = async || upstream.client_hellos.load(Ordering::SeqCst) >= 2 * WAITING + LATE_CLIENTS;
    wait_until("the released clients have dialled again", TIMEOUT, redialled).await?;
    // A second probe may have released them once more. No late client has failed yet.
    sleep(millis(300)).await;
    ensure!(begin.elapsed() < LATE - millis(800), "this machine is too slow for the test: {:?}", begin.elapsed());
    let before = upstream.client_hellos.load(Ordering::SeqCst);
    sleep(LATE).await;
    let dials = upstream.client_hellos.load(Ordering::SeqCst) - before;
    ensure!(dials <= 2 * LATE_CLIENTS, "{dials} dials because of {LATE_CLIENTS} late clients");
    agent.check_no_panic().await
}

#[tokio::test]
async fn incomplete_client_hellos_cannot_occupy_all_connections() -> Result<()> {
    const MAX_CONNECTIONS: usize = 60;
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    let agent = env.agent().endpoint(11).flag("--max-connections", MAX_CONNECTIONS.to_string()).start_ready(&[11]).await?;
    let client = env.client(&agent, "/")?;
    let half = client_hello()?[..25].to_vec();
    for bytes in [half.as_slice(), b"\x16", b"\x16\x03\x01\x02"] {
        let mut idle = Vec::new();
        for _ in 0..MAX_CONNECTIONS {
            let mut client = TcpStream::connect(agent.proxy).await?;
            client.write_all(bytes).await?;
            idle.push(client);
        }
        sleep(millis(200)).await;
        for _ in 0..5 {
            let response = client.get(TIMEOUT).await;
            ensure!(response.is_ok(), "with {MAX_CONNECTIONS} clients that have sent {bytes:?}: {response:?}");
        }
    }
    agent.check_all_stayed_ready().await
}

/// The limit of 10 s is for the whole ClientHello, not for each byte.
#[tokio::test]
async fn a_client_hello_must_be_complete_after_10_s() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    let agent = env.agent().endpoint(11).start_ready(&[11]).await?;
    let hello = client_hello()?;
    let mut clients = JoinSet::new();
    for _ in 0..20 {
        let (hello, proxy) = (hello.clone(), agent.proxy);
        clients.spawn(async move {
            let begin = Instant::now();
            let mut client = TcpStream::connect(proxy).await?;
            for byte in hello {
                client.write_all(&[byte]).await?;
                if timeout(secs(1), client.read(&mut [0; 64])).await.is_ok() {
                    return Ok(begin.elapsed());
                }
            }
            anyhow::bail!("it was never closed")
        });
    }
    while let Some(closed) = timeout(secs(15), clients.join_next()).await.context("not closed within 15 s")? {
        let after = closed??;
        ensure!(after > millis(9_500) && after < millis(11_500), "closed after {after:?}");
    }
    agent.check_all_stayed_ready().await
}

#[tokio::test]
async fn plain_http_is_forwarded_to_the_apiserver() -> Result<()> {
    let env = TestEnv::new().await?;
    let mut options = env.apiserver_options(11)?;
    options.connection_mode = ConnectionMode::PlainHttp;
    let _apiserver = env.start_apiserver_with(&options).await?;
    let agent = env.agent().endpoint(11).start().await?;
    let mut client = TcpStream::connect(agent.proxy).await?;
    client.write_all(b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await?;
    let mut response = String::new();
    timeout(TIMEOUT, client.read_to_string(&mut response)).await.context("no response")??;
    ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
    agent.check_no_panic().await
}
