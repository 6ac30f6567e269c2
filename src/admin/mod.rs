//! The admin port: liveness, readiness, metrics and status over HTTP.
//!
//! | path | answer |
//! |---|---|
//! | `/healthz` | whether the agent works. A liveness check may restart the agent when it fails |
//! | `/readyz` | whether an apiserver answers. For people and alerts: a restart of the agent does not help here |
//! | `/metrics` | metrics for Prometheus |
//! | `/status` | JSON, for the command line |
//! | `/cluster.json` | the [`cluster::ClusterView`], on a control-plane node |
//! | `/events.json` | the [`events::ClusterEvent`]s of the last day, on a control-plane node |
//! | `/cluster` | a page that shows the same. Its files are in `src/admin/page` |
//!
//! No request changes anything.
//!
//! The admin port shares a thread with the proxy, so it limits the number of connections, their
//! lifetime and the size of a request. Each connection serves only one request.
//!
//! A flood must not delay liveness checks, or the agent would be restarted. So the CPU time
//! [`Budget`] throttles only expensive requests, and connections are accepted as fast as possible.
//! Those above the rate limit, the [`Quota`], are handled cheaply: a liveness check gets a fixed
//! response, and any other connection is reset.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::ready;
use std::time::Duration;

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::{CONTENT_SECURITY_POLICY, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::task::{JoinHandle, yield_now};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::support::budget::Budget;
use crate::world::real::{answer_at_once, socket_of};
use crate::world::{Listener, Stream};

mod backend;
pub(crate) mod cluster;
mod connections;
pub(crate) mod events;
mod host;
mod nodes;
mod quota;
mod server;
pub(crate) mod status;
#[cfg(test)]
mod tests;

use crate::support::metrics::{self, Metrics};
pub(crate) use backend::{Backend, HEALTH_TIMEOUT, Unavailable};
pub(crate) use connections::Rejections;
use connections::{AdminConnection, free_capacity};
use quota::Quota;
use server::{HttpResponse, Server, method_not_allowed, respond, text};
pub(crate) use status::{PeerStatus, Status};

/// How often the admin port's connection quota is reset. A liveness check that exceeds the quota
/// still gets an answer, from a health result that is cached for this long.
const QUOTA_INTERVAL: Duration = Duration::from_millis(100);
/// A connection that exceeds the admin port's rate limit is reset unless it sends `GET /healthz`
/// within this time of its TCP handshake. The time is short, because the accept loop accepts no
/// other connection while it waits.
const REQUEST_GRACE: Duration = Duration::from_millis(30);
/// While connections arrive faster than the rate limit (`Quota`) allows, the accept loop yields to
/// other tasks once per this many connections.
const BATCH: u64 = 8;
/// After a connection's future has been polled this many times, it is polled at most once per
/// `POLL_INTERVAL`, so that a client that trickles bytes cannot hog the thread.
const UNPACED_POLLS: u8 = 8;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum size of a request's head in bytes.
const MAX_HEAD: usize = 16 << 10;
/// Maximum lifetime of a connection.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(60);
/// Limits the memory for clients that read slowly. The answers in JSON grow with the number of nodes, up
/// to some dozens of MB.
const MAX_UNSENT_STATUSES: usize = 4;

/// Serves `backend` on `listener`, which is bound to `address`, until the returned task is aborted.
/// Open connections end with the task.
pub(crate) fn serve(
    listener: Box<dyn Listener>,
    address: SocketAddr,
    backend: Arc<dyn Backend>,
    rejections: Arc<Rejections>,
) -> JoinHandle<()> {
    let server = Arc::new(Server {
        backend,
        address,
        rejections,
        budget: Budget::default(),
        queue: Mutex::default(),
        unsent_statuses: Arc::new(Semaphore::new(MAX_UNSENT_STATUSES)),
    });
    tokio::spawn(async move { accept(&*listener, &server).await })
}

async fn accept(listener: &dyn Listener, server: &Arc<Server>) {
    let mut connections = Vec::new();
    let (mut quota, mut since, mut is_healthy) = (Quota::default(), Instant::now(), None);
    for number in 0..u64::MAX {
        let (mut stream, from) = match listener.accept().await {
            Ok((stream, from)) => (stream, from.ip().to_canonical()),
            Err(error) => {
                tracing::debug!(%error, "cannot accept an admin connection");
                // Back off, so that running out of file descriptors does not cause a busy loop.
                sleep(QUOTA_INTERVAL).await;
                continue;
            }
        };
        if since.elapsed() >= QUOTA_INTERVAL {
            quota = Quota::default();
            since = Instant::now();
            is_healthy = None;
        }
        // The quota applies only to real sockets: simulated streams have no accept queue.
        let Some(socket) = socket_of(&*stream).filter(|_| !quota.admits(from)) else {
            free_capacity(&mut connections, &server.rejections);
            connections.push(serve_connection(stream, server.clone()));
            // Let the new task read its request now. Otherwise the connection looks idle, and may
            // be closed to make room for the next one.
            yield_now().await;
            continue;
        };
        if is_healthy.is_none() {
            is_healthy = Some(server.healthy().await.is_ok());
        }
        let (request, answer) = (b"GET /healthz ", b"HTTP/1.0 200 OK\r\n\r\nok\n");
        if is_healthy != Some(true) || !answer_at_once(socket, REQUEST_GRACE, request, answer).await
        {
            server.rejections.limited.fetch_add(1, Ordering::Relaxed);
            stream.reset_on_drop();
        }
        drop(stream);
        if number % BATCH == 0 {
            yield_now().await;
        }
    }
}

/// Serves a connection until its client closes it, it is evicted or its lifetime is over.
fn serve_connection(stream: Box<dyn Stream>, server: Arc<Server>) -> AdminConnection {
    let has_request = Arc::new(AtomicBool::new(false));
    AdminConnection {
        has_request: has_request.clone(),
        task: AbortOnDropHandle::new(tokio::spawn(async move {
            let work = paced(serve_request(stream, &has_request, &server));
            let _ = timeout(CONNECTION_LIFETIME, server.budget.measure(work)).await;
        })),
    }
}

/// Limits how often `work` is polled, so that clients that trickle bytes cannot hog the thread.
async fn paced<T>(work: impl Future<Output = T>) -> T {
    let (mut work, mut pause, mut polls) = (pin!(work), pin!(sleep(Duration::ZERO)), 0);
    poll_fn(|cx| {
        if polls < UNPACED_POLLS {
            polls += 1;
        } else {
            ready!(pause.as_mut().poll(cx));
            pause.as_mut().reset(Instant::now() + POLL_INTERVAL);
        }
        work.as_mut().poll(cx)
    })
    .await
}

async fn serve_request(
    stream: Box<dyn Stream>,
    has_request: &AtomicBool,
    server: &Server,
) -> hyper::Result<()> {
    let service = service_fn(|request: Request<Incoming>| async move {
        has_request.store(true, Ordering::Relaxed);
        Ok::<_, !>(answer(request, server).await)
    });
    http1::Builder::new()
        .keep_alive(false)
        .max_buf_size(MAX_HEAD)
        // Otherwise hyper may copy a body into its buffer, and so release the body's permit early.
        .writev(true)
        .serve_connection(TokioIo::new(stream), service)
        .await
}

const HELP: &str = "prismesh: /healthz (the agent works), /readyz (it serves clients), /metrics (Prometheus), \
    /status (JSON), /cluster (a page), /cluster.json, /events.json\n";

/// The path, the content type and the content.
type PageFile = (&'static str, &'static str, &'static str);

/// The static files of the cluster web page. They hold no cluster data, so they are exempt from the
/// check of the `Host` header that guards against DNS rebinding.
const PAGE: [PageFile; 3] = [
    ("/cluster", "text/html", include_str!("page/cluster.html")),
    ("/cluster.css", "text/css", include_str!("page/cluster.css")),
    (
        "/cluster.js",
        "text/javascript",
        include_str!("page/cluster.js"),
    ),
];

/// The page's Content Security Policy. Trusted Types stop scripts from turning strings into HTML.
const PAGE_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

async fn answer(request: Request<Incoming>, server: &Server) -> HttpResponse {
    let backend = &*server.backend;
    let path = request.uri().path();
    let has_data = matches!(
        path,
        "/metrics" | "/status" | "/cluster.json" | "/events.json"
    );
    let file = PAGE.iter().find(|(name, ..)| *name == path);
    if !has_data && file.is_none() && !matches!(path, "/" | "/healthz" | "/readyz") {
        return text(StatusCode::NOT_FOUND, HELP);
    }
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return method_not_allowed("GET, HEAD");
    }
    if has_data && let Some(rejection) = server.check_host(&request) {
        return rejection;
    }
    let answer = match path {
        "/healthz" => Ok(check(server.healthy().await)),
        "/readyz" => Ok(check(backend.ready())),
        "/metrics" => {
            let _turn = server.wait_for_turn().await;
            backend.metrics().await.map(scrape)
        }
        "/status" | "/cluster.json" | "/events.json" => {
            let permit = server.unsent_statuses.clone().acquire_owned().await.ok();
            let _turn = server.wait_for_turn().await;
            match path {
                "/status" => backend.status().await.map(|status| json(&status, permit)),
                "/cluster.json" => backend.cluster().await.map(|view| json(&view, permit)),
                _ => backend.events().map(|events| json(&events, permit)),
            }
        }
        _ => Ok(file.map_or_else(|| text(StatusCode::OK, HELP), page_file)),
    };
    answer.unwrap_or_else(|reason| check(Err(reason)))
}

fn page_file(&(_, content_type, content): &PageFile) -> HttpResponse {
    let mut answer = respond(StatusCode::OK, content_type, content);
    answer.headers_mut().extend([
        (
            CONTENT_SECURITY_POLICY,
            HeaderValue::from_static(PAGE_POLICY),
        ),
        (X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    ]);
    answer
}

/// The response to a health or readiness check: 200, or 503 with the reason.
fn check(result: Result<(), Unavailable>) -> HttpResponse {
    match result {
        Ok(()) => text(StatusCode::OK, "ok\n"),
        Err(reason) => text(StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
    }
}

fn scrape(metrics: Metrics) -> HttpResponse {
    match metrics.into_text() {
        Ok(page) => respond(StatusCode::OK, metrics::CONTENT_TYPE, page),
        Err(error) => text(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
    }
}

/// The response keeps `permit` until its body has been sent or dropped.
fn json(content: &impl Serialize, permit: Option<OwnedSemaphorePermit>) -> HttpResponse {
    match serde_json::to_vec_pretty(content) {
        Ok(encoded) => {
            let body = Bytes::from_owner(Body {
                encoded,
                _permit: permit,
            });
            respond(StatusCode::OK, "application/json", body)
        }
        Err(error) => text(
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("cannot encode the answer: {error}\n"),
        ),
    }
}

struct Body {
    encoded: Vec<u8>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Body {
    fn as_ref(&self) -> &[u8] {
        &self.encoded
    }
}
