//! Carries the requests of the `kube` crate, all over one HTTP/2 connection.
//!
//! The crate's own transport is unsuitable for two reasons. It speaks only HTTP/1.1, and the agent
//! fails over only HTTP/2 connections when an apiserver is slow or has lost etcd. It also resolves
//! names with `getaddrinfo`, whose NSS modules can crash a statically linked program.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http_body_util::{Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper::header::{HeaderValue, USER_AGENT};
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rand::seq::SliceRandom as _;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use crate::config::HostPort;
use crate::root::node::resolve::resolve;
use crate::world::real::socket_for_any_mtu;

/// A name that every apiserver's certificate covers, and a load balancer's normally does not.
pub(crate) const APISERVER_NAME: &str = "kubernetes.default.svc";
pub(crate) const NO_HTTP2: &str = "the server does not offer HTTP/2";
/// The timeout for response headers and for HTTP/2 pings.
pub(crate) const API_TIMEOUT: Duration = Duration::from_secs(10);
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

pub(super) struct Transport {
    server: HostPort,
    /// The name that the server's certificate must cover.
    server_name: String,
    /// Fallback addresses, tried if `server` does not answer.
    apiservers: Vec<SocketAddr>,
    tls: TlsConnector,
    /// The last working connection, kept for reuse.
    connection: Mutex<Option<Connection>>,
}

impl Transport {
    pub(super) fn new(
        server: HostPort,
        server_name: String,
        mut apiservers: Vec<SocketAddr>,
        mut tls: ClientConfig,
    ) -> Transport {
        tls.alpn_protocols.insert(0, b"h2".to_vec());
        // A server without HTTP/2 then completes the handshake, so that the error can say so.
        tls.alpn_protocols.push(b"http/1.1".to_vec());
        // Disable TLS resumption, because a resumed session skips certificate verification.
        tls.resumption = rustls::client::Resumption::disabled();
        apiservers.shuffle(&mut rand::rng());
        Transport {
            server,
            server_name,
            apiservers,
            tls: Arc::new(tls).into(),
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
        let request = Request::from_parts(head, Full::new(body.collect_bytes().await?));
        let response = match self.attempt(request.clone()).await {
            Ok(response) => response,
            Err(_) => self.attempt(request).await?,
        };
        Ok(response.map(|body| Limited::new(body, MAX_RESPONSE_BYTES)))
    }

    async fn attempt(&self, request: Request<Full<Bytes>>) -> Result<Response<Incoming>> {
        let mut kept = self.connection.lock().await;
        let mut connection = match kept.take() {
            Some(connection) if !connection.is_closed() => connection,
            _ => self.connect().await?,
        };
        let response = timeout(API_TIMEOUT, connection.send_request(request))
            .await
            .ok();
        let response = response
            .with_context(|| format!("the API at {} does not answer", self.server))?
            .with_context(|| format!("a request to the API at {} has failed", self.server))?;
        *kept = Some(connection);
        Ok(response)
    }

    async fn connect(&self) -> Result<Connection> {
        let problem = match resolve(&self.server).await {
            Ok(addresses) => match self.connect_to_any(&addresses, &self.server_name).await {
                Ok(connection) => return Ok(connection),
                Err(error) => error.unwrap_or_else(|| anyhow!("its name cannot be resolved")),
            },
            Err(error) => error.into(),
        };
        self.connect_to_any(&self.apiservers, APISERVER_NAME)
            .await
            .map_err(|_| problem.context(format!("cannot connect to the API at {}", self.server)))
    }

    /// Returns the first connection that succeeds. The error is the last one, or [`None`] if there
    /// is no address.
    async fn connect_to_any(
        &self,
        addresses: &[SocketAddr],
        name: &str,
    ) -> Result<Connection, Option<anyhow::Error>> {
        let mut dials = FuturesUnordered::new();
        for (place, address) in (0..).zip(addresses) {
            dials.push(async move {
                sleep(DIAL_DELAY * place).await;
                self.connect_to(*address, name).await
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
        let handshakes = async {
            let stream = socket_for_any_mtu(address)?.connect(address).await?;
            let stream = self
                .tls
                .connect(ServerName::try_from(name.to_owned())?, stream)
                .await
                .context("the TLS handshake failed")?;
            ensure!(stream.get_ref().1.alpn_protocol() == Some(b"h2"), NO_HTTP2);
            let (connection, driver) = http2::Builder::new(TokioExecutor::new())
                .timer(TokioTimer::new())
                .keep_alive_interval(KEEPALIVE_INTERVAL)
                .keep_alive_timeout(API_TIMEOUT)
                // hyper can consider a connection idle during a watch, and would then stop pinging.
                .keep_alive_while_idle(true)
                .handshake(TokioIo::new(stream))
                .await?;
            // The task ends when the connection and all its responses are dropped.
            tokio::spawn(driver);
            anyhow::Ok(connection)
        };
        timeout(CONNECT_TIMEOUT, handshakes)
            .await
            .ok()
            .context("no answer")?
    }
}
