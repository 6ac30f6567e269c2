//! Tests of the admin port, using in-memory streams and virtual time.

use std::io;
use std::net::{IpAddr, SocketAddr};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::sync::{Mutex, mpsc};
use tokio::time::Instant;

use super::backend::HEALTH_TIMEOUT;
use super::cluster::ClusterView;
use super::connections::MAX_CONNECTIONS;
use super::status::PeerStatus;
use super::*;
use crate::engine::event::{ApiserverState, HealthState, Role};
use crate::engine::{Endpoint, Source};
use crate::support::metrics::Kind;
use crate::world::BoxFuture;
use crate::world::testing::{Plain, compute_for};

mod clients;

/// A listener that accepts the streams of a queue. [`None`] makes an accept fail. All clients
/// have the given address.
struct Queue(Mutex<mpsc::Receiver<Option<DuplexStream>>>, SocketAddr);

impl Listener for Queue {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(address())
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn Stream>, SocketAddr)>> {
        Box::pin(async {
            match self.0.lock().await.recv().await {
                Some(Some(stream)) => Ok((Box::new(Plain(stream)) as Box<dyn Stream>, self.1)),
                Some(None) => Err(io::Error::other("no descriptors")),
                None => std::future::pending().await,
            }
        })
    }

    fn try_accept(&self) -> io::Result<Option<(Box<dyn Stream>, SocketAddr)>> {
        Ok(None)
    }
}

/// A backend with fixed answers.
struct FakeBackend {
    /// The result of the health check; [`None`] makes the check hang.
    healthy: Option<Result<(), Unavailable>>,
    ready: Result<(), Unavailable>,
    /// The simulated CPU time of each request for the status, cluster view or metrics.
    cost: Duration,
}

impl Backend for FakeBackend {
    fn healthy(&self) -> BoxFuture<'_, Result<(), Unavailable>> {
        let healthy = self.healthy.clone();
        Box::pin(async move {
            match healthy {
                Some(healthy) => healthy,
                None => std::future::pending().await,
            }
        })
    }
    fn ready(&self) -> Result<(), Unavailable> {
        self.ready.clone()
    }
    fn status(&self) -> BoxFuture<'_, Result<Status, Unavailable>> {
        Box::pin(async {
            // The agent also waits, for its driver, before it does most of the work.
            yield_now().await;
            compute_for(self.cost);
            Ok(a_status())
        })
    }
    fn cluster(&self) -> BoxFuture<'_, Result<ClusterView, Unavailable>> {
        compute_for(self.cost);
        Box::pin(async { Ok(ClusterView::default()) })
    }
    fn events(&self) -> Result<Vec<events::ClusterEvent>, Unavailable> {
        Ok(Vec::new())
    }
    fn metrics(&self) -> BoxFuture<'_, Result<Metrics, Unavailable>> {
        compute_for(self.cost);
        Box::pin(async { Ok(some_metrics()) })
    }

    fn node_name(&self) -> String {
        "worker-1".to_owned()
    }
    fn has_address(&self, ip: IpAddr) -> bool {
        ip == IpAddr::from([10, 0, 0, 7])
    }
}

const HEALTHY: FakeBackend = FakeBackend {
    healthy: Some(Ok(())),
    ready: Ok(()),
    cost: Duration::ZERO,
};

fn address() -> SocketAddr {
    "127.0.0.1:7446".parse().unwrap()
}

fn endpoint() -> Endpoint {
    "10.0.0.1:6443".parse::<SocketAddr>().unwrap().into()
}

fn a_status() -> Status {
    Status {
        node: "worker-1".to_owned(),
        role: Role::Worker,
        cluster: "test".to_owned(),
        cluster_size: 5,
        version: "0.1.0".to_owned(),
        listen: vec![
            "127.0.0.1:7445".parse().unwrap(),
            "[::1]:7445".parse().unwrap(),
        ],
        admin: address(),
        gossip: None,
        seeds: Vec::new(),
        keys: Vec::new(),
        isolated: false,
        server_name: "kubernetes".to_owned(),
        started_s_ago: 1.5,
        upstreams: vec![crate::engine::Explanation {
            is_slow: false,
            apiserver: None,
            clients_stay: false,
            rtt: None,
            lacks_http2: false,
            last_resort: false,
            unsigned: false,
            state_s: 0,
            unready_s: 0,
            cpu: None,
            endpoint: endpoint(),
            state: HealthState::Ready,
            sources: vec![Source::Gossip],
            rtt_ms: Some(0.4),
            rtt_via_peer_ms: None,
            connections: 2,
            http2_connections: 1,
            evictions: 3,
            preferred: true,
            eligible: true,
            readiness_unknown: false,
            reason: String::new(),
        }],
        redirects: Vec::new(),
        pods: None,
        peers: vec![PeerStatus {
            name: "control-1".to_owned(),
            role: Role::ControlPlane,
            address: "10.0.0.1:7447".parse().unwrap(),
            alive: true,
            away_s: None,
            apiserver: Some(ApiserverState::Ready),
            endpoints: vec![endpoint()],
            version: "0.1.0".to_owned(),
            keys: Vec::new(),
            signing_keyring: true,
            connections: None,
            verdict: None,
            pause_generation: 0,
        }],
        paused_s: None,
        pause_generation: 0,
        verdict: crate::protection::verdict::Verdict::default(),
    }
}

fn some_metrics() -> Metrics {
    let mut metrics = Metrics::default();
    metrics.gauge("prismesh_ready", "Whether it is ready", true);
    let dials = [
        (["10.0.0.1:6443".to_owned(), "connected".to_owned()], 7_u64),
        (["\"\\\n".to_owned(), "refused".to_owned()], 1),
    ];
    metrics.add(
        Kind::Counter,
        "prismesh_dials_total",
        "Dials",
        ["endpoint", "outcome"],
        dials,
    );
    metrics
}

fn count(rejections: &Rejections, reason: &str) -> u64 {
    rejections
        .counts()
        .iter()
        .find(|(known, _)| *known == reason)
        .unwrap()
        .1
}

/// Starts an admin server. Returns a channel that feeds connections to its listener.
fn served(backend: FakeBackend) -> mpsc::Sender<Option<DuplexStream>> {
    served_at(address(), backend).0
}

/// Like `served`, with a given listen address. Also returns the rejection counters.
fn served_at(
    listener: SocketAddr,
    backend: FakeBackend,
) -> (mpsc::Sender<Option<DuplexStream>>, Arc<Rejections>) {
    let (clients, queue) = mpsc::channel(1000);
    let rejections = Arc::new(Rejections::default());
    serve(
        Box::new(Queue(Mutex::new(queue), listener)),
        listener,
        Arc::new(backend),
        rejections.clone(),
    );
    (clients, rejections)
}

async fn connect(clients: &mpsc::Sender<Option<DuplexStream>>) -> DuplexStream {
    let (near, far) = duplex(1 << 16);
    clients.send(Some(far)).await.unwrap();
    near
}

async fn ask(backend: FakeBackend, request: &str) -> String {
    let mut client = connect(&served(backend)).await;
    client.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    client.read_to_string(&mut answer).await.unwrap();
    answer
}

async fn get(backend: FakeBackend, path: &str) -> (u16, String) {
    let answer = ask(
        backend,
        &format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"),
    )
    .await;
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (
        head.split(' ').nth(1).unwrap().parse().unwrap(),
        body.to_owned(),
    )
}

/// Requests `/healthz` on a new connection, and returns the raw response.
async fn healthz(clients: &mpsc::Sender<Option<DuplexStream>>) -> String {
    let mut client = connect(clients).await;
    client
        .write_all(b"GET /healthz HTTP/1.0\r\n\r\n")
        .await
        .unwrap();
    let mut answer = String::new();
    client.read_to_string(&mut answer).await.unwrap();
    answer
}

#[tokio::test(crate = "lab::virtual_time")]
async fn healthz_fails_if_the_agent_is_unhealthy_or_does_not_respond() {
    assert_eq!(get(HEALTHY, "/healthz").await, (200, "ok\n".to_owned()));
    let stuck = FakeBackend {
        healthy: Some(Err(Unavailable::AcceptLoopStuck)),
        ..HEALTHY
    };
    assert_eq!(
        get(stuck, "/healthz").await,
        (503, "an accept loop does not answer\n".to_owned())
    );
    let begun = Instant::now();
    assert_eq!(
        get(
            FakeBackend {
                healthy: None,
                ..HEALTHY
            },
            "/healthz"
        )
        .await
        .0,
        503
    );
    assert_eq!(begun.elapsed(), HEALTH_TIMEOUT);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn readyz_fails_with_the_reason_while_no_apiserver_answers() {
    assert_eq!(get(HEALTHY, "/readyz").await.0, 200);
    let unready = FakeBackend {
        ready: Err(Unavailable::NoUpstream),
        ..HEALTHY
    };
    assert_eq!(
        get(unready, "/readyz").await,
        (503, "no upstream answers\n".to_owned())
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn the_status_is_json_with_the_documented_fields() {
    let (code, body) = get(HEALTHY, "/status").await;
    assert_eq!(code, 200);
    let value: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!(value["role"], "worker");
    assert_eq!(value["gossip"], serde_json::Value::Null);
    let upstream = &value["upstreams"][0];
    assert_eq!(
        *upstream,
        serde_json::json!({"endpoint": "10.0.0.1:6443", "state": "ready", "sources": ["gossip"], "rtt_ms": 0.4, "rtt_via_peer_ms": null,
            "reason": "",
            "connections": 2, "http2_connections": 1, "evictions": 3, "preferred": true, "eligible": true,
            "readiness_unknown": false, "lacks_http2": false, "last_resort": false, "unsigned": false, "state_s": 0, "unready_s": 0,
            "cpu": null, "clients_stay": false})
    );
    let mut fields: Vec<&str> = value
        .as_object()
        .unwrap()
        .keys()
        .map(String::as_str)
        .collect();
    fields.sort_unstable();
    let documented = [
        "admin",
        "cluster",
        "cluster_size",
        "gossip",
        "isolated",
        "keys",
        "listen",
        "node",
        "pause_generation",
        "paused_s",
        "peers",
        "pods",
        "redirects",
        "role",
        "seeds",
        "server_name",
        "started_s_ago",
        "upstreams",
        "verdict",
        "version",
    ];
    assert_eq!(fields, documented);
    assert_eq!(serde_json::from_str::<Status>(&body).unwrap(), a_status());
}

const SERIES: &str = r#"prismesh_dials_total{endpoint="10.0.0.1:6443",outcome="connected"} 7
prismesh_dials_total{endpoint="\"\\\n",outcome="refused"} 1
"#;

#[tokio::test(crate = "lab::virtual_time")]
async fn metrics_are_openmetrics() {
    let ready = "# HELP prismesh_ready Whether it is ready\n# TYPE prismesh_ready gauge\nprismesh_ready 1\n";
    let answer = ask(HEALTHY, "GET /metrics HTTP/1.0\r\n\r\n").await;
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    assert!(
        head.contains("content-type: application/openmetrics-text; version=1.0.0; charset=utf-8"),
        "{head}"
    );
    let dials = "# HELP prismesh_dials Dials\n# TYPE prismesh_dials counter\n";
    assert_eq!(body, format!("{ready}{dials}{SERIES}# EOF\n"));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn unknown_paths_get_404_and_other_methods_405() {
    assert_eq!(get(HEALTHY, "/secrets").await.0, 404);
    assert_eq!(get(HEALTHY, "/").await, (200, HELP.to_owned()));
    let answer = ask(
        HEALTHY,
        "DELETE /status HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n",
    )
    .await;
    assert!(
        answer.starts_with("HTTP/1.1 405 ") && answer.contains("allow: GET, HEAD"),
        "{answer}"
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn the_page_may_load_only_its_own_files() {
    for (path, ..) in PAGE {
        let answer = ask(HEALTHY, &format!("GET {path} HTTP/1.0\r\n\r\n")).await;
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        assert!(head.contains(" 200 ") && head.contains("nosniff"), "{head}");
        assert!(head.contains("content-security-policy: default-src 'none';"));
        assert!(!head.contains("unsafe") && !head.contains('*'), "{head}");
        assert!(body.is_ascii() && !body.contains("://"), "{path}");
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_request_with_a_body_is_answered_without_reading_it() {
    let begun = Instant::now();
    let answer = ask(
        HEALTHY,
        "POST /status HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000000000\r\n\r\n",
    )
    .await;
    assert!(answer.starts_with("HTTP/1.1 405 "), "{answer}");
    assert_eq!(begun.elapsed(), Duration::ZERO);
}

async fn code(listener: &str, request: &str) -> (String, u64) {
    let (clients, rejections) = served_at(listener.parse().unwrap(), HEALTHY);
    let mut client = connect(&clients).await;
    client.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    client.read_to_string(&mut answer).await.unwrap();
    (
        answer.split(' ').nth(1).unwrap_or_default().to_owned(),
        count(&rejections, "wrong_host"),
    )
}

#[tokio::test(crate = "lab::virtual_time")]
async fn cluster_data_is_served_only_to_requests_that_name_this_agent() {
    let hosts = [
        ("127.0.0.1:7446", "127.0.0.1:7446", true),
        ("127.0.0.1:7446", "127.0.0.1", true),
        ("127.0.0.1:7446", "[::1]:9999", true),
        ("127.0.0.1:7446", "LocalHost:9999", true),
        ("127.0.0.1:7446", "localhost.", true),
        ("127.0.0.1:7446", "Worker-1:7446", true),
        ("127.0.0.1:7446", "worker-1.", true),
        ("10.0.0.1:7446", "10.0.0.1:7446", true),
        ("10.0.0.1:7446", "10.0.0.7:7446", false),
        ("0.0.0.0:7446", "10.0.0.7:7446", true),
        ("[::]:7446", "10.0.0.7:7446", true),
        ("[::]:7446", "[::ffff:10.0.0.7]", true),
        ("0.0.0.0:7446", "10.0.0.8:7446", false),
        ("127.0.0.1:7446", "evil.example", false),
        ("127.0.0.1:7446", "127.0.0.1.evil.example", false),
        ("127.0.0.1:7446", "localhost.evil.example:7446", false),
        ("127.0.0.1:7446", "worker-1.evil.example", false),
        ("127.0.0.1:7446", "evil.example:7446@localhost", false),
        ("127.0.0.1:7446", "localhost@evil.example", false),
        ("127.0.0.1:7446", "", false),
        ("127.0.0.1:7446", "a b", false),
    ];
    for (listener, host, own) in hosts {
        for path in ["/status", "/metrics", "/cluster.json"] {
            let found = code(
                listener,
                &format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n"),
            )
            .await;
            let expected = if own {
                ("200".to_owned(), 0)
            } else {
                ("421".to_owned(), 1)
            };
            assert_eq!(found, expected, "{path} of {host:?} at {listener}");
        }
    }
    let two_hosts = "GET /status HTTP/1.1\r\nHost: localhost\r\nHost: evil.example\r\nConnection: close\r\n\r\n";
    assert_eq!(code("127.0.0.1:7446", two_hosts).await.0, "421");
    let in_line =
        "GET http://evil.example/status HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    assert_eq!(code("127.0.0.1:7446", in_line).await.0, "421");
    assert_eq!(
        code("127.0.0.1:7446", "GET /status HTTP/1.0\r\n\r\n")
            .await
            .0,
        "200",
        "no browser sends a request without a host"
    );
    for path in ["/healthz", "/readyz", "/"] {
        let found = code(
            "127.0.0.1:7446",
            &format!("GET {path} HTTP/1.1\r\nHost: any\r\nConnection: close\r\n\r\n"),
        )
        .await;
        assert_eq!(
            found.0, "200",
            "{path} holds no cluster data, and checks use any name"
        );
    }
}
