//! HTTP clients that measure. Each request uses a new TLS connection, like the first request of a
//! kubelet after a reconnect.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, sleep};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::apiserver::bulk_bytes;
use super::ca::CertificateFiles;
use super::netns::Namespace;
use super::time::timeout;

const MAX_RESPONSE_BYTES: usize = 1024 * 1024;

/// A client of one address.
#[derive(Clone)]
pub struct Client {
    pub addr: SocketAddr,
    /// The name in the ClientHello, which the certificate must cover.
    pub server_name: ServerName<'static>,
    /// The path that [`Client::get`] requests.
    pub path: String,
    /// Source address; [`None`]: the kernel chooses one.
    pub source_ip: Option<IpAddr>,
    /// Size of the socket's receive buffer in bytes; [`None`]: the kernel's default.
    pub receive_buffer: Option<u32>,
    /// Where the client runs; [`None`]: in the namespace of the test.
    pub(crate) namespace: Option<Arc<Namespace>>,
    tls: TlsConnector,
}

pub type Connection = TlsStream<FirstByteRecorder<TcpStream>>;

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct RequestError {
    /// No byte had arrived from the upstream.
    pub before_first_byte: bool,
    /// The connection was reset or closed. client-go repeats idempotent requests after that.
    pub reset: bool,
    /// The server asks for another attempt after this time (`Retry-After`).
    pub retry_after: Option<Duration>,
    /// The error and its causes.
    pub message: String,
}

/// A response with a status code other than 2xx.
#[derive(Debug, thiserror::Error)]
#[error("status {status}")]
struct StatusError {
    status: StatusCode,
    retry_after: Option<Duration>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiResponse {
    /// Name of the apiserver, if the response contains it.
    pub server: Option<String>,
}

impl Client {
    /// A client that trusts the authorities in the file `ca` and presents `certificate`, if any.
    pub fn new(
        addr: SocketAddr,
        path: &str,
        ca: &Path,
        certificate: Option<&CertificateFiles>,
    ) -> Result<Client> {
        let mut roots = RootCertStore::empty();
        for authority in CertificateDer::pem_file_iter(ca)? {
            roots.add(authority?)?;
        }
        let provider = rustls::crypto::aws_lc_rs::default_provider().into();
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        let mut config = match certificate {
            None => config.with_no_client_auth(),
            Some(files) => {
                let (chain, key) = files.load()?;
                config.with_client_auth_cert(chain, key)?
            }
        };
        // Each connection makes a full handshake, as that of a new process does.
        config.resumption = rustls::client::Resumption::disabled();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Client {
            addr,
            server_name: ServerName::try_from("kubernetes").context("a server name")?,
            path: path.to_owned(),
            source_ip: None,
            receive_buffer: None,
            namespace: None,
            tls: TlsConnector::from(Arc::new(config)),
        })
    }

    pub fn with_addr(&self, addr: SocketAddr) -> Client {
        Client {
            addr,
            ..self.clone()
        }
    }

    /// Moves the client to another network.
    pub fn inside(self, namespace: Arc<Namespace>) -> Client {
        Client {
            namespace: Some(namespace),
            ..self
        }
    }

    pub fn with_source_ip(&self, ip: IpAddr) -> Client {
        Client {
            source_ip: Some(ip),
            ..self.clone()
        }
    }

    /// A client whose ClientHello offers only `h2`. Its requests and watches use HTTP/2.
    pub fn offering_http2(&self) -> Client {
        let mut config = ClientConfig::clone(self.tls.config());
        config.alpn_protocols = vec![b"h2".to_vec()];
        Client {
            tls: TlsConnector::from(Arc::new(config)),
            ..self.clone()
        }
    }

    pub fn with_path(&self, path: &str) -> Client {
        Client {
            path: path.to_owned(),
            ..self.clone()
        }
    }

    pub fn with_server_name(&self, name: &'static str) -> Result<Client> {
        Ok(Client {
            server_name: ServerName::try_from(name)?,
            ..self.clone()
        })
    }

    /// Sends a GET over a new connection.
    pub async fn get(&self, timeout: Duration) -> Result<ApiResponse, RequestError> {
        self.send(get_request(&self.path), timeout).await
    }

    /// Sends a request over a new connection.
    pub async fn send(
        &self,
        request: Result<Request<Full<Bytes>>>,
        limit: Duration,
    ) -> Result<ApiResponse, RequestError> {
        let first_byte = FirstByte::default();
        let exchange = async {
            let stream = self.connect_recording(self.socket()?, &first_byte).await?;
            send_as_negotiated(stream, request?, read_response).await
        };
        let result = timeout(limit, exchange).await.flatten();
        result.map_err(|error| RequestError {
            before_first_byte: first_byte.0.get().is_none(),
            reset: is_reset(&error),
            retry_after: error
                .downcast_ref::<StatusError>()
                .and_then(|error| error.retry_after),
            message: format!("{error:#}"),
        })
    }

    /// Downloads so many bytes from one of the lab's apiservers, stops reading after the first
    /// twentieth, and checks each byte.
    pub async fn download_with_pause(&self, bytes: u64, pause: Duration) -> Result<()> {
        let read = |mut body: Incoming| async move {
            let (mut offset, mut pause) = (0, Some(pause));
            while let Some(frame) = body.frame().await {
                let data = frame?.into_data().unwrap_or_default();
                let column = usize::try_from(offset % 256)?;
                let rows = bulk_bytes(offset / 256, column + data.len());
                ensure!(
                    data == rows[column..],
                    "the frame at byte {offset} is wrong"
                );
                offset += data.len() as u64;
                if let Some(pause) = pause.take_if(|_| offset > bytes / 20) {
                    sleep(pause).await;
                }
                // Short pauses at irregular places.
                if offset % 50 == 0 {
                    sleep(Duration::from_millis(1)).await;
                }
            }
            ensure!(offset == bytes, "{offset} of {bytes} bytes");
            Ok(())
        };
        send_request(
            self.connect().await?,
            get_request(&format!("/bulk?bytes={bytes}"))?,
            read,
        )
        .await
    }

    /// Opens a TLS connection.
    pub async fn connect(&self) -> Result<Connection> {
        self.connect_socket(self.socket()?).await
    }

    /// As [`Client::connect`], with a socket from [`Client::socket`].
    pub async fn connect_socket(&self, socket: TcpSocket) -> Result<Connection> {
        self.connect_recording(socket, &FirstByte::default()).await
    }

    pub fn socket(&self) -> Result<TcpSocket> {
        let open = if self.addr.is_ipv4() {
            TcpSocket::new_v4
        } else {
            TcpSocket::new_v6
        };
        let socket = match &self.namespace {
            Some(namespace) => namespace.enter(open)??,
            None => open()?,
        };
        if let Some(ip) = self.source_ip {
            socket.bind((ip, 0).into())?;
        }
        if let Some(bytes) = self.receive_buffer {
            socket.set_recv_buffer_size(bytes)?;
        }
        Ok(socket)
    }

    async fn connect_recording(
        &self,
        socket: TcpSocket,
        first_byte: &FirstByte,
    ) -> Result<Connection> {
        let stream = socket.connect(self.addr).await.context("connect")?;
        stream.set_nodelay(true)?;
        let stream = FirstByteRecorder {
            inner: stream,
            first_byte: first_byte.clone(),
        };
        self.tls
            .connect(self.server_name.clone(), stream)
            .await
            .context("TLS")
    }
}

/// The value of `Retry-After`, where it is a number of seconds.
fn retry_after(response: &hyper::Response<Incoming>) -> Option<Duration> {
    let seconds = response
        .headers()
        .get("retry-after")?
        .to_str()
        .ok()?
        .parse()
        .ok()?;
    Some(Duration::from_secs(seconds))
}

pub fn get_request(path: &str) -> Result<Request<Full<Bytes>>> {
    Ok(request_head(Method::GET, path).body(Full::default())?)
}

/// A request with a body.
pub fn request(
    method: Method,
    path: &str,
    content_type: &str,
    body: impl Into<Bytes>,
) -> Result<Request<Full<Bytes>>> {
    Ok(request_head(method, path)
        .header("content-type", content_type)
        .body(Full::new(body.into()))?)
}

/// The headers that kubectl and kubelet send.
pub fn request_head(method: Method, path: &str) -> hyper::http::request::Builder {
    Request::builder()
        .method(method)
        .uri(path)
        .header("host", "kubernetes")
        .header("accept", "application/json")
}

/// Sends a request over `stream` and passes the body of a successful response to `read`.
pub async fn send_request<S, T, F>(
    stream: S,
    request: Request<Full<Bytes>>,
    read: impl FnOnce(Incoming) -> F,
) -> Result<T>
where
    S: AsyncRead + AsyncWrite + Unpin,
    F: Future<Output = Result<T>>,
{
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let exchange = async {
        let response = sender.send_request(request).await.context("no answer")?;
        read(successful_body(response)?).await
    };
    drive(connection, exchange).await
}

/// As [`send_request`], but with HTTP/2 if the TLS handshake has chosen it.
pub(crate) async fn send_as_negotiated<T, F>(
    stream: Connection,
    mut request: Request<Full<Bytes>>,
    read: impl FnOnce(Incoming) -> F,
) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    if stream.get_ref().1.alpn_protocol() != Some(b"h2") {
        return send_request(stream, request, read).await;
    }
    *request.uri_mut() = format!("https://kubernetes{}", request.uri()).parse()?;
    let (mut sender, connection) =
        http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    let exchange = async {
        let response = sender.send_request(request).await.context("no answer")?;
        read(successful_body(response)?).await
    };
    drive(connection, exchange).await
}

fn successful_body(response: hyper::Response<Incoming>) -> Result<Incoming> {
    let (status, retry_after) = (response.status(), retry_after(&response));
    ensure!(
        status.is_success(),
        StatusError {
            status,
            retry_after
        }
    );
    Ok(response.into_body())
}

/// Polls an HTTP connection until an exchange on it has ended.
pub async fn drive<T>(connection: impl Future, exchange: impl Future<Output = T>) -> T {
    let mut exchange = pin!(exchange);
    tokio::select! {
        result = &mut exchange => result,
        // The exchange reports why the connection has ended.
        _ = connection => exchange.await,
    }
}

async fn read_response(body: Incoming) -> Result<ApiResponse> {
    let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
    let body = body
        .map_err(anyhow::Error::from_boxed)
        .context("the response is incomplete")?;
    let server = serde_json::from_slice::<serde_json::Value>(&body.to_bytes())
        .ok()
        .and_then(|response| {
            response
                .get("server")
                .and_then(|server| server.as_str())
                .map(str::to_owned)
        });
    Ok(ApiResponse { server })
}

/// Whether the peer reset or closed the connection. client-go repeats idempotent requests after
/// that.
pub fn is_reset(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        let io = cause.downcast_ref::<io::Error>().map(io::Error::kind);
        let closed = cause
            .downcast_ref::<hyper::Error>()
            .is_some_and(|error| error.is_incomplete_message() || error.is_canceled());
        let has_http2_ended = cause
            .downcast_ref::<h2::Error>()
            .is_some_and(|error| error.is_io() || error.is_go_away());
        closed
            || has_http2_ended
            || matches!(
                io,
                Some(
                    io::ErrorKind::ConnectionReset
                        | io::ErrorKind::UnexpectedEof
                        | io::ErrorKind::BrokenPipe
                )
            )
    })
}

impl RequestError {
    /// Delay until client-go repeats a GET: once immediately after a reset, and whenever the server
    /// asks for it.
    pub fn retry_delay(&self, retried: bool) -> Option<Duration> {
        self.retry_after
            .or((self.reset && !retried).then_some(Duration::ZERO))
    }
}

#[derive(Clone, Debug, Default)]
struct FirstByte(Arc<OnceLock<Instant>>);

/// A stream that records when the first byte arrived.
pub struct FirstByteRecorder<S> {
    inner: S,
    first_byte: FirstByte,
}

impl<S> FirstByteRecorder<S> {
    pub fn get_ref(&self) -> &S {
        &self.inner
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for FirstByteRecorder<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.inner).poll_read(cx, buf))?;
        if buf.filled().len() > before {
            self.first_byte.0.get_or_init(Instant::now);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for FirstByteRecorder<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
