//! Floods of the gossip port and the admin port, as fast as one thread can send them.

use std::collections::VecDeque;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use lab::{procfs, stats::quantile};
use prismesh::internal::engine::EndpointTag;
use prismesh::internal::engine::event::{HealthState, Observation};
use prismesh::internal::gossip::{Cipher, Keyring, Kind, Record, encode};
use socket2::{Domain, Socket, Type};

use crate::lifecycle::admin_port::blocking_get;
use crate::support::attacker::{CLUSTER, Impostor, read_keyring};
use crate::support::gossip_cluster::{CONTROL_PLANE, GossipCluster, WORKER};
use crate::support::*;

/// The agent allows gossip and the admin port a burst of CPU time before it throttles them. After
/// this time, a flood has used up that burst.
const WARM_UP: Duration = millis(400);
/// How long the agent is measured under a flood. That is enough for 100 liveness checks, and for
/// the kernel's queue to fill even if the flood is only slightly faster than the agent.
const MEASUREMENT: Duration = secs(5);

type Step = Box<dyn FnMut() + Send>;

/// Repeats a step on a thread of its own, until this is dropped.
struct Flood(Arc<AtomicBool>, Option<JoinHandle<()>>);

impl Flood {
    fn start(mut step: Step) -> Flood {
        let is_over = Arc::new(AtomicBool::new(false));
        let seen = is_over.clone();
        let thread = std::thread::spawn(move || {
            while !seen.load(Ordering::Relaxed) {
                step();
            }
        });
        Flood(is_over, Some(thread))
    }
}

impl Drop for Flood {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
        self.1.take().map(JoinHandle::join);
    }
}

fn datagrams(socket: &UdpSocket, to: SocketAddr, bytes: Vec<u8>) -> Result<Step> {
    let socket = socket.try_clone()?;
    Ok(Box::new(move || drop(socket.send_to(&bytes, to))))
}

/// Does not wait for the handshake.
fn connect(from: Option<SocketAddr>, to: SocketAddr) -> Option<Socket> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None).ok()?;
    // Closed connections must not use up the ports.
    socket.set_linger(Some(Duration::ZERO)).ok()?;
    from.map_or(Ok(()), |from| socket.bind(&from.into())).ok()?;
    let _ = socket.connect(&to.into());
    Some(socket)
}

/// Sends `bytes` again and again on 100 connections. With `is_patient`, a connection is replaced
/// only when the agent closes it. Otherwise each is replaced after one round.
fn requests(to: SocketAddr, bytes: Vec<u8>, is_patient: bool) -> Step {
    let is_open = |result: std::io::Result<usize>| {
        result.map_or_else(|error| error.kind() == ErrorKind::WouldBlock, |n| n > 0)
    };
    let mut sockets: Vec<_> = (0..100).map(|_| None::<Socket>).collect();
    let mut buffer = vec![0; 1 << 16];
    Box::new(move || {
        for slot in &mut sockets {
            *slot = slot
                .take()
                .filter(|mut socket| is_patient && is_open(socket.read(&mut buffer)))
                .or_else(|| connect(None, to));
            if let Some(socket) = slot.as_mut().filter(|_| !bytes.is_empty()) {
                let _ = socket.write(&bytes);
            }
        }
    })
}

/// Opens connections from 60,000 addresses in turn, sends these bytes, and resets each connection
/// only after 900 further ones. The agent then has to answer or to end the connection itself.
fn held_connections(to: SocketAddr, bytes: Vec<u8>) -> Step {
    let (mut held, mut hosts) = (VecDeque::new(), (1..=60_000_u16).cycle());
    Box::new(move || {
        let [high, low] = hosts.next().unwrap_or(1).to_be_bytes();
        let from = SocketAddr::from(([127, 255, high, low], 0));
        if let Some(socket) = connect(Some(from), to) {
            if !bytes.is_empty() {
                let _ = socket.send(&bytes);
            }
            held.push_back(socket);
        }
        held.drain(..held.len().saturating_sub(900));
    })
}

struct Figures {
    /// The median of [`connection_time`].
    median: Duration,
    /// The same for the agent that is not flooded.
    control: Duration,
    slowest: Duration,
    slowest_check: Option<Duration>,
    /// The agent's share of one core.
    cpu: f64,
}

/// The time from the dial of a client to the first byte of the apiserver.
fn connection_time(agent: &Agent, hello: &[u8]) -> Result<Duration> {
    // The agent handles a flood in bursts, with pauses between them. Sleep for a random time, so
    // that the connections do not keep arriving at the same point of that cycle.
    std::thread::sleep(Duration::from_micros(rand::random_range(0..10_000)));
    let dialled = Instant::now();
    let mut stream = TcpStream::connect(agent.proxy)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(hello)?;
    stream.read_exact(&mut [0])?;
    Ok(dialled.elapsed())
}

/// Measures new connections, the slowest liveness check and the CPU use of a flooded agent.
/// `slowest_check` is [`None`] if a liveness check failed.
///
/// Even without a flood, connections take twice as long at one moment as at another. So every
/// second connection goes through the cluster's other agent, as a control.
fn measure(cluster: &GossipCluster, agent: &Agent) -> Result<Figures> {
    let other = if agent.proxy == cluster.worker.proxy {
        &cluster.control_plane
    } else {
        &cluster.worker
    };
    let (hello, pid, admin) = (client_hello()?, agent.process.pid(), agent.admin);
    let (begun, cpu) = (Instant::now(), procfs::cpu(pid)?);
    let checks = std::thread::spawn(move || {
        let mut slowest = Duration::ZERO;
        while begun.elapsed() < MEASUREMENT {
            let asked = Instant::now();
            let answer = blocking_get(admin, "/healthz").ok();
            answer.filter(|answer| answer.starts_with("HTTP/1.0 200"))?;
            slowest = slowest.max(asked.elapsed());
            std::thread::sleep(millis(40));
        }
        Some(slowest)
    });
    let (mut times, mut controls) = (Vec::new(), Vec::new());
    while begun.elapsed() < MEASUREMENT {
        times.push(connection_time(agent, &hello)?);
        controls.push(connection_time(other, &hello)?);
    }
    times.sort();
    controls.sort();
    Ok(Figures {
        median: quantile(&times, 0.5).context("no connection")?,
        control: quantile(&controls, 0.5).context("no connection")?,
        slowest: *times.last().context("no connection")?,
        cpu: (procfs::cpu(pid)? - cpu).div_duration_f64(begun.elapsed()),
        slowest_check: checks.join().ok().flatten(),
    })
}

async fn floods(cluster: &GossipCluster) -> Result<Vec<(&'static str, &Agent, Step)>> {
    let (env, worker, control_plane) = (&cluster.env, &cluster.worker, &cluster.control_plane);
    let (to_worker, to_control_plane) = (env.gossip_addr(WORKER), env.gossip_addr(CONTROL_PLANE));
    let cipher = Cipher::new(&read_keyring(&env.keyring())?, CLUSTER);
    let (socket, mut record) = (UdpSocket::bind(env.gossip_addr(43))?, Record::default());
    record.name = "impostor".to_owned();
    let mut impostor = Impostor::new(env.gossip_addr(44), record);
    let mut push = impostor.report(&cipher, to_control_plane).await?;
    push.nonce = None;
    push.serial = u64::MAX;
    // Take the valid signature of another message. It is well formed, so the agent must pay for a
    // whole verification to reject it.
    let signed = cipher
        .seal(None, Kind::Update, b"")
        .ok()
        .context("it fits")?;
    let signature = cipher.open(&signed).ok().context("it opens")?.signature;
    let forged = cipher.encrypt(None, Kind::Update, &[encode(&push), signature].concat());
    let request = cipher.seal(None, Kind::Report, &[0; 1_000]);
    let (Ok(forged), Ok(request)) = (forged, request) else {
        anyhow::bail!("a datagram is too long");
    };
    let get = |path| format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").into_bytes();
    let admin = |bytes, is_patient| requests(control_plane.admin, bytes, is_patient);
    let held = |bytes| held_connections(control_plane.admin, bytes);
    let long_head = format!("GET /healthz HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(99)).into_bytes();
    Ok(vec![
        (
            "junk",
            worker,
            datagrams(&socket, to_worker, vec![1; 1_200])?,
        ),
        ("forgeries", worker, datagrams(&socket, to_worker, forged)?),
        (
            "replayed reports",
            control_plane,
            datagrams(&socket, to_control_plane, request)?,
        ),
        (
            "pipelining",
            control_plane,
            admin(get("/healthz").repeat(20), true),
        ),
        (
            "/metrics",
            control_plane,
            admin(get("/metrics").repeat(20), true),
        ),
        (
            "/status",
            control_plane,
            admin(get("/status").repeat(20), true),
        ),
        (
            "/cluster.json",
            control_plane,
            admin(get("/cluster.json").repeat(20), true),
        ),
        ("slow clients", control_plane, admin(b"G".to_vec(), true)),
        (
            "silent connections",
            control_plane,
            admin(Vec::new(), false),
        ),
        (
            "abandoned checks",
            control_plane,
            admin(get("/healthz"), false),
        ),
        (
            "abandoned scrapes",
            control_plane,
            admin(get("/metrics"), false),
        ),
        (
            "many addresses, checks",
            control_plane,
            held(get("/healthz")),
        ),
        ("many addresses, silence", control_plane, held(Vec::new())),
        ("many addresses, long heads", control_plane, held(long_head)),
    ])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "load: needs an optimised build and an idle machine"]
async fn no_flood_doubles_the_time_of_new_connections_or_fails_a_check() -> Result<()> {
    let mut flooded = Vec::new();
    for index in 0.. {
        // New agents, because the last flood still fills the receive buffers.
        let cluster = GossipCluster::start_in(TestEnv::exclusive().await?).await?;
        let Some((name, agent, step)) = floods(&cluster).await?.into_iter().nth(index) else {
            break;
        };
        let flood = Flood::start(step);
        sleep(WARM_UP).await;
        flooded.push((name, measure(&cluster, agent)?));
        drop(flood);
        let is_over = async || agent.status().await.is_ok();
        wait_until("the admin port serves again", TIMEOUT, is_over).await?;
        cluster.worker.check_all_stayed_ready().await?;
        cluster.control_plane.check_all_stayed_ready().await?;
    }
    let mut missed = Vec::new();
    for (name, figures) in flooded {
        let Figures {
            median,
            control,
            slowest_check,
            cpu,
            ..
        } = figures;
        let ratio = median.div_duration_f64(control);
        print_measurement(&format!(
            "{name}: {ratio:.2} times {control:.2?}; slowest check {slowest_check:.1?}; {cpu:.2} cores"
        ));
        if ratio > 2.0 || slowest_check.is_none_or(|took| took > secs(1)) {
            missed.push(name);
        }
    }
    ensure!(missed.is_empty(), "{missed:?}");
    Ok(())
}

/// The largest valid record of a worker. Its texts double in JSON.
fn largest_record(number: u16, keyring: &Keyring) -> Record {
    let observe = |tag| Observation {
        endpoint: EndpointTag(tag),
        rtt: Some(millis(1)),
        state: HealthState::Ready,
        connections: u32::MAX,
    };
    Record {
        name: format!("{number:\">253}"),
        version: "\"".repeat(64),
        keys: keyring.key_ids().repeat(8),
        observations: (0..16).map(observe).collect(),
        reason: "r".repeat(64),
        ..Record::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "load: needs an optimised build and an idle machine"]
async fn all_reports_work_with_16_000_of_the_largest_records() -> Result<()> {
    let cluster = GossipCluster::start_in(TestEnv::exclusive().await?).await?;
    let (env, agent) = (&cluster.env, &cluster.control_plane);
    let keyring = read_keyring(&env.keyring())?;
    let cipher = Cipher::new(&keyring, CLUSTER);
    for number in 0..16_000 {
        let record = largest_record(number, &keyring);
        let mut impostor = Impostor::new(env.subnet.addr(100, 10_000 + number), record);
        impostor
            .report(&cipher, env.gossip_addr(CONTROL_PLANE))
            .await?;
    }

    let admin = agent.admin.to_string();
    for (command, expected) in [
        (&["status"][..], "first"),
        (&["status", "--cluster"], "of 16002 nodes live"),
        (&["peers"], "15999"),
    ] {
        let (_, text) = run_prismesh(&[command, &["--admin", &admin]].concat())?;
        ensure!(text.contains(expected), "{command:?}: {text:.1000}");
    }
    for path in ["/metrics", "/cluster.json", "/status"] {
        let request = format!("GET {path} HTTP/1.0\r\n\r\n").into_bytes();
        let _flood = Flood::start(requests(agent.admin, request, true));
        let slowest = measure(&cluster, agent)?.slowest;
        let memory = procfs::memory(agent.process.pid())?.resident >> 20;
        print_measurement(&format!(
            "{path}: slowest client {slowest:.1?}; {memory} MiB"
        ));
    }

    // The flood's requests are still queued. A scrape waits for a few of them, and must be answered
    // within Prometheus' default timeout. If it gave up earlier, it would lose its place.
    let is_admitted = async || lab::status::admin_page(agent.admin, "/").await.is_ok();
    wait_until("the rate limit ends", TIMEOUT, is_admitted).await?;
    let asked = Instant::now();
    let metrics = blocking_get(agent.admin, "/metrics")?;
    print_measurement(&format!("the next scrape: {:.1?}", asked.elapsed()));
    ensure!(metrics.contains("\nprismesh_panics_total 0"), "{metrics}");
    agent.check_logged(0, &["panicked"])?;
    Ok(())
}
