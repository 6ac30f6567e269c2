//! Carries the requests of `kube`, each over a new HTTP/2 connection.
//!
//! The library's own transport speaks only HTTP/1.1, and agents move only HTTP/2 connections off an
//! apiserver that is drained or has lost etcd. That transport also resolves names with
//! `getaddrinfo`, whose NSS modules can crash a statically linked program.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use http_body_util::{Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper::header::{HeaderValue, USER_AGENT};
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::config::HostPort;
use crate::root::resolve::resolve;

/// Limit for a dial, for the head of a response, and for the answer to a ping.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Shorter than the idle timeouts of common load balancers, so that a watch lasts.
const PING_INTERVAL: Duration = Duration::from_secs(15);
/// The API's limit for a Secret is 1 MiB, before base64. A watch that reaches this limit is renewed.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

#[derive(Clone)]
pub(super) struct Transport {
    server: HostPort,
    /// The name that the server's certificate must cover.
    server_name: String,
    tls: TlsConnector,
}

impl Transport {
    pub(super) fn new(server: HostPort, server_name: String, mut tls: ClientConfig) -> Transport {
        tls.alpn_protocols = vec![b"h2".to_vec()];
        // A resumed session would skip the check of the certificate.
        tls.resumption = rustls::client::Resumption::disabled();
        Transport {
            server,
            server_name,
            tls: Arc::new(tls).into(),
        }
    }

    /// Returns when the head of the response has arrived.
    ///
    /// A request without a response is repeated once, because a redirect that becomes active resets
    /// its connection. The API refuses a repeated write with 409 if the first attempt has arrived.
    pub(super) async fn send(
        self,
        request: Request<kube::client::Body>,
    ) -> Result<Response<Limited<Incoming>>> {
        let (head, body) = request.into_parts();
        let request = Request::from_parts(head, Full::new(body.collect_bytes().await?));
        let response = match self.attempt(request.clone()).await {
            Ok(response) => response,
            Err(_) => self.attempt(request).await?,
        };
        Ok(response.map(|body| Limited::new(body, MAX_RESPONSE_BYTES)))
    }

    async fn attempt(&self, request: Request<Full<Bytes>>) -> Result<Response<Incoming>> {
        let mut problem = anyhow!("its name cannot be resolved");
        for address in resolve(&self.server).await {
            match timeout(TIMEOUT, TcpStream::connect(address)).await {
                Ok(Ok(stream)) => return self.send_over(stream, &self.server_name, request).await,
                Ok(Err(error)) => problem = error.into(),
                Err(_) => problem = anyhow!("no answer"),
            }
        }
        Err(problem.context(format!("cannot connect to the API at {}", self.server)))
    }

    /// Sends a request over this connection, as a client that expects a certificate for `name`.
    pub(super) async fn send_over(
        &self,
        stream: TcpStream,
        name: &str,
        mut request: Request<Full<Bytes>>,
    ) -> Result<Response<Incoming>> {
        let peer = stream.peer_addr()?;
        let program = HeaderValue::from_static(concat!("prismesh/", env!("CARGO_PKG_VERSION")));
        request.headers_mut().insert(USER_AGENT, program);
        let exchange = async {
            let name = ServerName::try_from(name.to_owned())?;
            let stream = self.tls.connect(name, stream).await?;
            let (mut sender, connection) = http2::Builder::new(TokioExecutor::new())
                .timer(TokioTimer::new())
                .keep_alive_interval(PING_INTERVAL)
                .keep_alive_timeout(TIMEOUT)
                // Otherwise hyper takes a connection without a sender for idle, even during a watch.
                .keep_alive_while_idle(true)
                .handshake(TokioIo::new(stream))
                .await?;
            // The connection ends when the response is dropped.
            tokio::spawn(connection);
            anyhow::Ok(sender.send_request(request).await?)
        };
        let Ok(response) = timeout(TIMEOUT, exchange).await else {
            bail!("the API at {peer} does not answer");
        };
        response.with_context(|| format!("a request to the API at {peer} has failed"))
    }
}
