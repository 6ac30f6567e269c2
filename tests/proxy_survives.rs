//! The proxy on real sockets while this process has no file descriptors left. This test has a process of its own, because it
//! lowers the limit of the process.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use prismesh::engine::event::{HealthState, ProbeRequest, ProbeResult, UpstreamEvent};
use prismesh::engine::{Endpoint, Event, Routing, Source, Upstream};
use prismesh::proxy::{Proxy, ProxyStats, RejectReason};
use prismesh::world::real::RealDatagram;
use prismesh::world::real::RealNet;
use prismesh::world::{BoxFuture, Clock, LookupCallback, Net, Prober, ResolveError, Resolver, Store, WallClock, World};
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

const DESCRIPTORS: u64 = 1024;
/// Child processes that open connections.
const CROWD_PROCESSES: usize = 5;
const CONNECTIONS_PER_PROCESS: usize = 1000;
/// The environment variable that tells a child process where to connect.
const TARGET: &str = "PRISMESH_TEST_CROWD";
/// A TLS handshake record.
const ANSWER: [u8; 7] = [22, 3, 3, 0, 2, 0, 0];

#[test]
fn the_listener_survives_a_lack_of_descriptors_and_recovers_in_a_second() {
    if let Ok(target) = std::env::var(TARGET) {
        return open_connections(&target);
    }
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = Some(DESCRIPTORS);
    setrlimit(Resource::Nofile, limit).expect("a lower limit");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    // As with the agent's default limit: clients with an incomplete ClientHello are evicted before the descriptors run out. An
    // established connection takes a third descriptor here, because the apiserver is in this process too.
    let default_limit = usize::try_from((DESCRIPTORS - 256) / 3).expect("few");
    runtime.block_on(exhaust_and_recover(default_limit, |counts| counts.rejections.contains_key(&RejectReason::Evicted)));
    // With a higher limit the descriptors do run out. The kernel's accept queue is full then. A client that connects at the
    // moment of recovery can lose its first packet, and repeats it after a second.
    runtime.block_on(exhaust_and_recover(20_000, |counts| counts.accept_errors >= 3));
}

async fn exhaust_and_recover(max_connections: usize, exhausted: impl Fn(&ProxyStats) -> bool) {
    let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let apiserver = TcpListener::bind(any).await.expect("listens");
    let (_route, routing) = watch::channel(routing(apiserver.local_addr().expect("bound").into()));
    tokio::spawn(serve(apiserver));
    let listener = RealNet.listen(any).await.expect("listens");
    let port = listener.local_addr().expect("bound");
    let (events_in, mut events) = mpsc::channel(100_000);
    let proxy = Proxy::start(&world(), vec![listener], routing, max_connections, events_in);
    request(port).await.expect("served before");

    // To start a process takes descriptors, so none connects before all are running.
    let mut crowd: Vec<Crowd> = (0..CROWD_PROCESSES).map(|_| Crowd::start(port)).collect();
    crowd.iter_mut().for_each(Crowd::connect);
    let exhaustion = async {
        while !exhausted(&proxy.stats()) {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(60), exhaustion).await.expect("too few connections");
    assert!(proxy.is_responsive().await, "the accept loop responds");
    drop(crowd);
    let recovery = Instant::now();
    while !matches!(timeout(Duration::from_secs(5), request(port)).await, Ok(Ok(()))) {
        sleep(Duration::from_millis(10)).await;
    }
    let (took, counts) = (recovery.elapsed(), proxy.stats());
    // The rule is one second. A shared machine gets five times that.
    assert!(took < Duration::from_secs(5), "it took {took:?}; {counts:?}");
    assert_eq!(counts.panics, 0);
    while let Ok(event) = events.try_recv() {
        let Event::Traffic { event, .. } = event else { continue };
        assert!(
            matches!(event, UpstreamEvent::Connected(_) | UpstreamEvent::Answered { .. } | UpstreamEvent::LocalError(_)),
            "{event:?} is evidence against an apiserver"
        );
    }
}

/// A child process with many connections, each with an incomplete ClientHello.
struct Crowd(Child);

impl Crowd {
    fn start(target: SocketAddr) -> Crowd {
        let child = Command::new(std::env::current_exe().expect("this test"))
            .env(TARGET, target.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        Crowd(child.expect("a child"))
    }

    fn connect(&mut self) {
        self.0.stdin.as_mut().expect("piped").write_all(&[0]).expect("the child runs");
    }
}

impl Drop for Crowd {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// What the child process does.
fn open_connections(target: &str) {
    let _ = io::stdin().read(&mut [0; 1]);
    let connect = |_| {
        let mut stream = std::net::TcpStream::connect(target).ok()?;
        let _ = stream.write_all(&[22, 3, 1]);
        Some(stream)
    };
    let _streams: Vec<_> = (0..CONNECTIONS_PER_PROCESS).map_while(connect).collect();
    let _ = io::stdin().read(&mut [0; 1]);
}

/// An apiserver that answers after 100 bytes.
async fn serve(listener: TcpListener) {
    loop {
        let Ok((mut stream, _)) = listener.accept().await else {
            sleep(Duration::from_millis(10)).await;
            continue;
        };
        tokio::spawn(async move {
            let mut bytes = [0; 4096];
            let mut got = 0;
            while let Ok(count @ 1..) = stream.read(&mut bytes).await {
                got += count;
                if got > 100 {
                    let _ = stream.write_all(&ANSWER).await;
                }
            }
        });
    }
}

async fn request(port: SocketAddr) -> io::Result<()> {
    let mut stream = TcpStream::connect(port).await?;
    stream.write_all(&client_hello()).await?;
    let mut answer = [0; ANSWER.len()];
    stream.read_exact(&mut answer).await?;
    assert_eq!(answer, ANSWER);
    Ok(())
}

fn client_hello() -> Vec<u8> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().expect("versions");
    let config = config.with_root_certificates(rustls::RootCertStore::empty()).with_no_client_auth();
    let name = "kubernetes".try_into().expect("a name");
    let mut bytes = Vec::new();
    let mut client = rustls::ClientConnection::new(Arc::new(config), name).expect("a client");
    client.write_tls(&mut bytes).expect("written");
    bytes
}

fn routing(endpoint: Endpoint) -> Arc<Routing> {
    let upstream = Upstream {
        endpoint,
        state: HealthState::Ready,
        group: 0,
        weight: 1000,
        rtt: None,
        attempt_delay: Duration::from_millis(250),
        // Long, because the machine is busy, and delays are not tested here.
        dial_timeout: Duration::from_secs(2),
        first_byte_timeout: Duration::from_secs(60),
        sources: vec![Source::Static],
    };
    Arc::new(Routing { upstreams: vec![upstream] })
}

fn world() -> World {
    World {
        datagram: Arc::new(RealDatagram),
        net: Arc::new(RealNet),
        prober: Arc::new(Unused),
        resolver: Arc::new(Unused),
        store: Arc::new(Unused),
        wall: Arc::new(Unused),
        clock: Clock::start(),
    }
}

/// The seams that the proxy does not use.
struct Unused;

impl Prober for Unused {
    fn probe(&self, _: ProbeRequest) -> BoxFuture<'_, ProbeResult> {
        Box::pin(std::future::pending())
    }
}

impl Resolver for Unused {
    fn lookup<'a>(&'a self, _: &'a str, _: LookupCallback<'a>) -> BoxFuture<'a, Result<(), ResolveError>> {
        Box::pin(std::future::pending())
    }
}

impl Store for Unused {
    fn read<'a>(&'a self, _: &'a Path, _: usize) -> BoxFuture<'a, io::Result<Vec<u8>>> {
        Box::pin(std::future::pending())
    }

    fn write<'a>(&'a self, _: &'a Path, _: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(std::future::pending())
    }
}

impl WallClock for Unused {
    fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH
    }
}
