//! Carries the requests of the `kube` crate, all over one HTTP/2 connection.
//!
//! The crate's own transport is unsuitable for two reasons. It speaks only HTTP/1.1, and the agent
//! fails over only HTTP/2 connections when an apiserver is slow or has lost etcd. It also resolves
//! names with `getaddrinfo`, whose NSS modules can crash a statically linked program.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http_body_util::{Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper::header::{HeaderValue, RETRY_AFTER, USER_AGENT};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rand::seq::SliceRandom as _;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use super::kubeconfig::Kubeconfig;
use crate::config::HostPort;
use crate::probe::tls_rejection;
use crate::root::node::resolve::resolve;
use crate::world::real::socket_for_any_mtu;

/// The timeout for the response headers of a read, and for HTTP/2 pings.
pub(crate) const API_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for a write, which may wait for admission webhooks. An apiserver gives up after 34 s
/// (`requestTimeoutUpperBound` in k8s.io/apiserver's pkg/endpoints/handlers/rest.go).
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(40);
/// How often a request obeys `Retry-After`, and for how long at most each time.
const MAX_DELAYS: u32 = 5;
const MAX_DELAY: Duration = Duration::from_secs(10);
/// Size limit of a response body, with room for the largest Secret (1 MiB before base64). A watch
/// that reaches the limit is restarted.
const MAX_RESPONSE_BYTES: usize = 4 << 20;
/// The delay between the dials of two addresses, as in Happy Eyeballs (RFC 8305).
const DIAL_DELAY: Duration = Duration::from_millis(250);
/// The time for the TCP, TLS and HTTP/2 handshakes with one address. It leaves a request time for
/// its answer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time between two HTTP/2 pings, which keep load balancers from closing an idle watch.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

type Connection = http2::SendRequest<Full<Bytes>>;

/// Why a request has no answer.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{text}")]
pub(crate) struct TransportError {
    pub(crate) cause: Cause,
    text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    Unreachable,
    /// The server has answered, but one side has rejected the other in the handshake.
    Tls,
    NoHttp2,
    /// A connection was made.
    Request,
}

impl Cause {
    fn error(self, text: impl Into<Box<dyn std::error::Error>>) -> TransportError {
        TransportError {
            cause: self,
            text: text.into().to_string(),
        }
    }
}

type Result<T, E = TransportError> = std::result::Result<T, E>;

pub(super) struct Transport {
    server: HostPort,
    /// The server's certificate must cover one of these.
    server_names: Vec<String>,
    /// Fallback addresses, tried if `server` does not answer.
    apiservers: Vec<SocketAddr>,
    apiserver_names: Vec<String>,
    tls: TlsConnector,
    /// How often a request obeys `Retry-After`.
    pub(super) max_delays: u32,
    /// The last working connection, kept for reuse.
    connection: Mutex<Option<Connection>>,
}

impl Transport {
    pub(super) fn new(
        kubeconfig: &Kubeconfig,
        apiservers: &[SocketAddr],
        mut tls: ClientConfig,
    ) -> Transport {
        tls.alpn_protocols.insert(0, b"h2".to_vec());
        // A server without HTTP/2 then completes the handshake, so that the error can say so.
        tls.alpn_protocols.push(b"http/1.1".to_vec());
        // Disable TLS resumption, because a resumed session skips certificate verification.
        tls.resumption = rustls::client::Resumption::disabled();
        let mut apiservers = apiservers.to_vec();
        apiservers.shuffle(&mut rand::rng());
        Transport {
            server: kubeconfig.server.clone(),
            server_names: kubeconfig.server_names.clone(),
            apiservers,
            apiserver_names: kubeconfig.apiserver_names.clone(),
            tls: Arc::new(tls).into(),
            max_delays: MAX_DELAYS,
            connection: Mutex::default(),
        }
    }

    /// Returns when the head of the response has arrived.
    ///
    /// Retries once if there is no response, because activating the redirect resets existing
    /// connections. This is safe for writes: if the first one arrived, the retry gets a 409.
    pub(super) async fn send(
        self: Arc<Self>,
        request: Request<kube::client::Body>,
    ) -> Result<Response<Limited<Incoming>>> {
        let (mut head, body) = request.into_parts();
        let program = HeaderValue::from_static(concat!("prismesh/", env!("CARGO_PKG_VERSION")));
        head.headers.insert(USER_AGENT, program);
        let body = body
            .collect_bytes()
            .await
            .map_err(|error| Cause::Request.error(error))?;
        let request = Request::from_parts(head, Full::new(body));
        let mut delays = 0;
        loop {
            let response = match self.attempt(request.clone()).await {
                Ok(response) => response,
                Err(_) => self.attempt(request.clone()).await?,
            };
            match retry_after(&response) {
                Some(delay) if delays < self.max_delays => sleep(delay.min(MAX_DELAY)).await,
                _ => return Ok(response.map(|body| Limited::new(body, MAX_RESPONSE_BYTES))),
            }
            delays += 1;
        }
    }

    async fn attempt(&self, request: Request<Full<Bytes>>) -> Result<Response<Incoming>> {
        let mut kept = self.connection.lock().await;
        let mut connection = match kept.take() {
            Some(connection) if !connection.is_closed() => connection,
            _ => self.connect().await?,
        };
        let limit = if request.method().is_safe() {
            API_TIMEOUT
        } else {
            WRITE_TIMEOUT
        };
        let problem = match timeout(limit, connection.send_request(request)).await {
            Ok(Ok(response)) => {
                *kept = Some(connection);
                return Ok(response);
            }
            Ok(Err(error)) => format!(
                "a request to the API at {} has failed: {:#}",
                self.server,
                anyhow!(error)
            ),
            Err(_) => format!("the API at {} does not answer", self.server),
        };
        Err(Cause::Request.error(problem))
    }

    async fn connect(&self) -> Result<Connection> {
        let problem = match resolve(&self.server).await {
            Ok(addresses) => match self.connect_to_any(&addresses, &self.server_names).await {
                Ok(connection) => return Ok(connection),
                Err(error) => {
                    error.unwrap_or(Cause::Unreachable.error("its name cannot be resolved"))
                }
            },
            Err(error) => Cause::Unreachable.error(error),
        };
        let text = format!("cannot connect to the API at {}: {problem}", self.server);
        let fallback = self.connect_to_any(&self.apiservers, &self.apiserver_names);
        fallback.await.map_err(|_| problem.cause.error(text))
    }

    /// Returns the first connection that succeeds. The error is the last one, or [`None`] if there
    /// is no address.
    async fn connect_to_any(
        &self,
        addresses: &[SocketAddr],
        names: &[String],
    ) -> Result<Connection, Option<TransportError>> {
        let mut dials = FuturesUnordered::new();
        for (place, address) in (0..).zip(addresses) {
            dials.push(async move {
                sleep(DIAL_DELAY * place).await;
                // A server may choose its certificate by the name, so each name needs a handshake.
                let mut result = Err(Cause::Tls.error("no name is known"));
                for name in names {
                    if matches!(&result, Err(error) if error.cause == Cause::Tls) {
                        let connection = timeout(CONNECT_TIMEOUT, self.connect_to(*address, name));
                        result = connection
                            .await
                            .unwrap_or(Err(Cause::Unreachable.error("no answer")));
                    }
                }
                result
            });
        }
        let mut problem = None;
        while let Some(result) = dials.next().await {
            match result {
                Ok(connection) => return Ok(connection),
                Err(error) => problem = Some(error),
            }
        }
        Err(problem)
    }

    async fn connect_to(&self, address: SocketAddr, name: &str) -> Result<Connection> {
        let name =
            ServerName::try_from(name.to_owned()).map_err(|error| Cause::Tls.error(error))?;
        let dial = async { socket_for_any_mtu(address)?.connect(address).await };
        let stream = dial
            .await
            .map_err(|error| Cause::Unreachable.error(error))?;
        let stream = self.tls.connect(name, stream).await.map_err(|error| {
            let (cause, reason) = match tls_rejection(&error) {
                Some(reason) => (Cause::Tls, reason),
                None => (Cause::Unreachable, error.to_string()),
            };
            cause.error(format!("the TLS handshake failed: {reason}"))
        })?;
        if stream.get_ref().1.alpn_protocol() != Some(b"h2") {
            return Err(Cause::NoHttp2.error("the server does not offer HTTP/2"));
        }
        let (connection, driver) = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(API_TIMEOUT)
            // hyper can consider a connection idle during a watch, and would then stop pinging.
            .keep_alive_while_idle(true)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(|error| Cause::Unreachable.error(error))?;
        // The task ends when the connection and all its responses are dropped.
        tokio::spawn(driver);
        Ok(connection)
    }
}

/// The delay that a busy or stopping apiserver asks for. client-go obeys the same answers
/// (`checkWait` in rest/with_retry.go).
fn retry_after(response: &Response<Incoming>) -> Option<Duration> {
    let status = response.status();
    if status != StatusCode::TOO_MANY_REQUESTS && !status.is_server_error() {
        return None;
    }
    let seconds = response.headers().get(RETRY_AFTER)?.to_str().ok()?;
    seconds.parse().ok().map(Duration::from_secs)
}
