//! A stand-in for kube-apiserver with everything that prismesh and its clients can observe: TLS,
//! `/readyz`, watches and small responses. On SIGTERM it behaves like kube-apiserver with a
//! shutdown delay: `/readyz` answers 500 while everything else is still served, then the process
//! exits.
//!
//! It is cheap on purpose (one thread, P-256 keys, no storage), because three of them and a hundred
//! TLS handshakes per second share two cores with the tests. It can also misbehave: see
//! [`ConnectionMode`] and [`Fault`](crate::fault::Fault).

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

use anyhow::Result;
use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::HeaderValue;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::server::Acceptor;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_rustls::LazyConfigAcceptor;

use super::behaviour::{self, Behaviour, EtcdCheck};
use super::ca::{Ca, CertificateFiles};
use super::time::whole_ms;

/// Interval between two lines of a watch.
pub const WATCH_INTERVAL: Duration = Duration::from_millis(200);
/// The backlog of kube-apiserver. With the default of 128, a burst of clients loses packets.
pub const BACKLOG: u32 = 4096;
const ALPN_HTTP2: &[u8] = b"h2";
/// Size of a data frame of a `/bulk` response. It must be a multiple of 256, because frames are
/// assembled from the precomputed `BULK_ROWS`.
const BULK_FRAME_BYTES: usize = 32 * 1024;

/// What happens to a new TCP connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConnectionMode {
    /// TLS and HTTP, as a kube-apiserver speaks them.
    #[default]
    Tls,
    /// HTTP without TLS.
    PlainHttp,
    /// Bytes that are neither TLS nor HTTP.
    Garbage,
    /// The connection is closed right after accept.
    Close,
    /// Every ClientHello is answered with a fatal TLS alert.
    Alert,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Options {
    /// Name that the server reports in its responses.
    pub name: String,
    pub listen: SocketAddr,
    /// The files are read again for new connections when the certificate changes.
    pub certificate: CertificateFiles,
    pub readyz_status: u16,
    pub readyz_delay_ms: u64,
    /// Time from SIGTERM to the exit.
    pub shutdown_delay_ms: u64,
    /// Close the port on SIGTERM and serve open connections until the exit, like kube-apiserver
    /// without a shutdown delay.
    pub closes_port_first: bool,
    pub connection_mode: ConnectionMode,
    /// Print a line with the server name of every ClientHello.
    pub log_client_hellos: bool,
    /// Print a line with the path and the `Authorization` header of every request.
    pub log_requests: bool,
}

impl Options {
    /// A healthy apiserver with a new certificate of this CA.
    pub fn new(name: &str, listen: SocketAddr, ca: &Ca) -> Result<Options> {
        let certificate = ca.server_certificate(name, &[listen.ip()])?;
        Ok(Options::with_certificate(name, listen, certificate))
    }

    pub fn with_certificate(
        name: &str,
        listen: SocketAddr,
        certificate: CertificateFiles,
    ) -> Options {
        Options {
            name: name.to_owned(),
            listen,
            certificate,
            readyz_status: 200,
            readyz_delay_ms: 0,
            shutdown_delay_ms: 5000,
            closes_port_first: false,
            connection_mode: ConnectionMode::Tls,
            log_client_hellos: false,
            log_requests: false,
        }
    }
}

/// The TLS configuration of new connections. It is read again when the certificate file changes, as
/// in kube-apiserver.
struct ReloadingTls {
    modified: SystemTime,
    config: Arc<rustls::ServerConfig>,
}

impl ReloadingTls {
    fn load(files: &CertificateFiles) -> Result<ReloadingTls> {
        let modified = std::fs::metadata(&files.cert)?.modified()?;
        let mut config = files.server_config()?;
        config.alpn_protocols = vec![ALPN_HTTP2.to_vec(), b"http/1.1".to_vec()];
        // Like kube-apiserver, whose clients do not resume sessions across the servers behind a
        // load balancer.
        config.send_tls13_tickets = 0;
        Ok(ReloadingTls {
            modified,
            config: Arc::new(config),
        })
    }

    /// A certificate and key that do not match, because only one of them was written so far, are
    /// ignored until the next call.
    fn current(&mut self, files: &CertificateFiles) -> Arc<rustls::ServerConfig> {
        let modified = std::fs::metadata(&files.cert).and_then(|file| file.modified());
        if modified.is_ok_and(|modified| modified != self.modified)
            && let Ok(newer) = ReloadingTls::load(files)
        {
            *self = newer;
        }
        Arc::clone(&self.config)
    }
}

struct Apiserver {
    options: Options,
    draining: AtomicBool,
    etcd_check: EtcdCheck,
    behaviour: watch::Receiver<Behaviour>,
}

/// Serves until SIGTERM and the shutdown delay, or until standard input closes. Each line of
/// standard input changes the server's [`Behaviour`].
pub(crate) async fn serve(options: Options) -> Result<()> {
    let behaviour = behaviour::from_stdin(Behaviour {
        readyz_delay_ms: options.readyz_delay_ms,
        ..Behaviour::default()
    });
    serve_with(options, behaviour).await
}

/// Serves without faults, and leaves standard input alone, as a shell's background job must.
pub async fn serve_healthily(options: Options) -> Result<()> {
    let (_sender, behaviour) = watch::channel(Behaviour::default());
    serve_with(options, behaviour).await
}

async fn serve_with(options: Options, mut behaviour: watch::Receiver<Behaviour>) -> Result<()> {
    let mut tls = ReloadingTls::load(&options.certificate)?;
    let mut terminated = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    let mut listener = Some(listen(options.listen, BACKLOG)?);
    print_line(&serde_json::json!({ "ready": options.name, "listen": options.listen }));
    let server = Arc::new(Apiserver {
        options,
        draining: AtomicBool::new(false),
        etcd_check: EtcdCheck::default(),
        behaviour: behaviour.clone(),
    });
    loop {
        tokio::select! {
            accepted = accept(listener.as_ref()) => match accepted {
                Ok((stream, _)) => {
                    let tls = tls.current(&server.options.certificate);
                    drop(tokio::spawn(Arc::clone(&server).serve_connection(stream, tls)));
                }
                // Most likely out of file descriptors.
                Err(_) => sleep(Duration::from_millis(10)).await,
            },
            _ = terminated.recv() => {
                listener.take_if(|_| server.options.closes_port_first);
                drop(tokio::spawn(Arc::clone(&server).shut_down()));
            }
            Ok(()) = behaviour.changed() => {
                let port_closed = behaviour.borrow_and_update().port_closed;
                match &listener {
                    Some(_) if port_closed => listener = None,
                    None if !port_closed => listener = Some(listen(server.options.listen, BACKLOG)?),
                    _ => {}
                }
            }
        }
    }
}

/// Listens with a queue of this length for connections that are not accepted yet.
pub fn listen(addr: SocketAddr, backlog: u32) -> std::io::Result<TcpListener> {
    let socket = if addr.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    socket.set_reuseaddr(true)?;
    socket.bind(addr)?;
    socket.listen(backlog)
}

async fn accept(listener: Option<&TcpListener>) -> std::io::Result<(TcpStream, SocketAddr)> {
    match listener {
        Some(listener) => listener.accept().await,
        None => std::future::pending().await,
    }
}

impl Apiserver {
    async fn shut_down(self: Arc<Self>) {
        self.draining.store(true, Ordering::Relaxed);
        sleep(Duration::from_millis(self.options.shutdown_delay_ms)).await;
        std::process::exit(0);
    }

    async fn serve_connection(
        self: Arc<Self>,
        mut stream: TcpStream,
        tls: Arc<rustls::ServerConfig>,
    ) {
        let _ = stream.set_nodelay(true);
        match self.options.connection_mode {
            ConnectionMode::Tls => self.serve_tls(stream, tls).await,
            ConnectionMode::PlainHttp => self.serve_http(stream, false).await,
            ConnectionMode::Garbage => {
                let _ = stream.write_all(b"SSH-2.0-NotAnApiserver_1.0\r\n").await;
                let _ = stream.read(&mut [0; 1024]).await;
            }
            ConnectionMode::Close => {}
            ConnectionMode::Alert => {
                let _ = stream.read(&mut [0; 4096]).await;
                // Alert record, TLS 1.2: fatal, handshake_failure (RFC 8446, section 6).
                let _ = stream.write_all(&[21, 3, 3, 0, 2, 2, 40]).await;
            }
        }
    }

    async fn serve_tls(self: Arc<Self>, stream: TcpStream, tls: Arc<rustls::ServerConfig>) {
        let Ok(handshake) = LazyConfigAcceptor::new(Acceptor::default(), stream).await else {
            return;
        };
        if self.options.log_client_hellos {
            print_line(&serde_json::json!({ "hello": handshake.client_hello().server_name() }));
        }
        if let Ok(stream) = handshake.into_stream(tls).await {
            let http2 = stream.get_ref().1.alpn_protocol() == Some(ALPN_HTTP2);
            self.serve_http(stream, http2).await;
        }
    }

    async fn serve_http(
        self: Arc<Self>,
        stream: impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
        http2: bool,
    ) {
        let service = service_fn(|request| {
            let server = Arc::clone(&self);
            async move { Ok::<_, !>(server.respond(request).await) }
        });
        let stream = TokioIo::new(stream);
        let _ = if http2 {
            http2::Builder::new(TokioExecutor::new())
                .serve_connection(stream, service)
                .await
        } else {
            http1::Builder::new()
                .serve_connection(stream, service)
                .with_upgrades()
                .await
        };
    }

    async fn readyz(&self) -> Response<ResponseBody> {
        let has_lost_etcd = self.etcd_check.fails(self.behaviour.clone()).await;
        let (code, text) = match self.options.readyz_status {
            _ if self.draining.load(Ordering::Relaxed) => {
                (500, "[-]shutdown failed: reason withheld")
            }
            _ if has_lost_etcd => (500, "[-]etcd failed: reason withheld\n[+]shutdown ok"),
            200 => (200, "ok"),
            code => (code, "[-]shutdown failed: reason withheld"),
        };
        full(
            StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
            Bytes::from(text),
        )
    }

    async fn respond(&self, request: Request<Incoming>) -> Response<ResponseBody> {
        if self.options.log_requests {
            let authorization = request
                .headers()
                .get("authorization")
                .and_then(|value| value.to_str().ok());
            print_line(
                &serde_json::json!({ "request": request.uri().path(), "authorization": authorization }),
            );
        }
        let behaviour = self.behaviour.borrow().clone();
        // Skip a delay of zero: tokio would still sleep until the next millisecond.
        if request.uri().path() != "/readyz" && behaviour.response_delay_ms > 0 {
            sleep(Duration::from_millis(behaviour.response_delay_ms)).await;
        }
        match request.uri().path() {
            "/readyz" => {
                sleep(Duration::from_millis(behaviour.readyz_delay_ms)).await;
                self.readyz().await
            }
            "/slow" => {
                sleep(Duration::from_millis(query_number(&request, "ms="))).await;
                full(StatusCode::OK, Bytes::from("late, and answered"))
            }
            "/upload" => {
                // Without a reader the client fills the receive window.
                sleep(Duration::from_millis(query_number(&request, "pause_ms="))).await;
                let bytes = behaviour::read_body(request.into_body(), self.behaviour.clone()).await;
                full(StatusCode::OK, Bytes::from(bytes.to_string()))
            }
            "/exec" => {
                drop(tokio::spawn(behaviour::echo(
                    hyper::upgrade::on(request),
                    self.behaviour.clone(),
                )));
                switching_protocols()
            }
            path @ ("/answer-and-close" | "/answer-and-reset") => {
                let resets = path.ends_with("reset");
                let bytes = usize::try_from(query_number(&request, "bytes=")).unwrap_or_default();
                let upgraded = hyper::upgrade::on(request);
                drop(tokio::spawn(behaviour::answer_and_end(
                    upgraded,
                    bulk_bytes(0, bytes),
                    resets,
                )));
                switching_protocols()
            }
            "/watch" => watch(self.options.name.clone(), false),
            "/large-watch" => watch(self.options.name.clone(), true),
            "/events" => events(WATCH_INTERVAL, query_number(&request, "ms=")),
            "/quiet" => {
                let ms = query_number(&request, "ms=");
                events(Duration::from_millis(ms.max(1)), ms)
            }
            "/bulk" => bulk(query_number(&request, "bytes=")),
            path => {
                let text =
                    serde_json::json!({ "server": self.options.name, "path": path }).to_string();
                full(StatusCode::OK, Bytes::from(text))
            }
        }
    }
}

/// The number that follows `prefix` at the start of the query, or 0.
fn query_number(request: &Request<Incoming>, prefix: &str) -> u64 {
    request
        .uri()
        .query()
        .and_then(|query| query.strip_prefix(prefix)?.parse().ok())
        .unwrap_or(0)
}

type ResponseBody = UnsyncBoxBody<Bytes, !>;

fn full(status: StatusCode, text: Bytes) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::new(Full::new(text)));
    *response.status_mut() = status;
    response
}

fn switching_protocols() -> Response<ResponseBody> {
    let mut response = full(StatusCode::SWITCHING_PROTOCOLS, Bytes::new());
    let headers =
        behaviour::UPGRADE_HEADERS.map(|(name, value)| (name, HeaderValue::from_static(value)));
    response.headers_mut().extend(headers);
    response
}

/// The byte at this offset of a `/bulk` response. A client can tell lost, repeated and changed
/// bytes by it.
pub fn bulk_byte(offset: u64) -> u8 {
    u8::try_from((offset ^ (offset >> 8) ^ (offset >> 16)) & 0xff).unwrap_or_default()
}

/// The rows of 256 bytes that `/bulk` responses consist of: computing each byte is too slow in a
/// debug build.
static BULK_ROWS: LazyLock<Vec<[u8; 256]>> = LazyLock::new(|| {
    (0..=u8::MAX)
        .map(|row| std::array::from_fn(|offset| bulk_byte(offset as u64) ^ row))
        .collect()
});

pub(crate) fn bulk_bytes(first_row: u64, bytes: usize) -> Bytes {
    let rows = (first_row..)
        .map(|row| &BULK_ROWS[usize::from(bulk_byte(row << 8))])
        .take(bytes.div_ceil(256));
    let mut data = rows.fold(Vec::with_capacity(BULK_FRAME_BYTES), |mut data, row| {
        data.extend_from_slice(row);
        data
    });
    data.truncate(bytes);
    data.into()
}

/// A response of `bytes` bytes, which are generated while they are sent.
fn bulk(bytes: u64) -> Response<ResponseBody> {
    let frame = move |sent: u64| {
        bulk_bytes(
            sent >> 8,
            BULK_FRAME_BYTES.min(usize::try_from(bytes - sent).unwrap_or(usize::MAX)),
        )
    };
    streamed(stream::iter(
        (0..bytes).step_by(BULK_FRAME_BYTES).map(frame),
    ))
}

/// An endless watch. With `is_large`, its lines are padded, so that after about a second the proxy
/// switches from copying to `splice`.
fn watch(name: String, is_large: bool) -> Response<ResponseBody> {
    streamed(line_numbers(WATCH_INTERVAL).map(move |line| {
        let padding = " ".repeat(usize::from(is_large) * if line <= 8 { 60_000 } else { 6_000 });
        format!(
            "{}{padding}\n",
            serde_json::json!({ "server": name, "line": line })
        )
        .into()
    }))
}

/// A watch with one line immediately, then one in each period for `ms` milliseconds.
fn events(period: Duration, ms: u64) -> Response<ResponseBody> {
    let lines = usize::try_from(1 + ms / whole_ms(period)).unwrap_or(usize::MAX);
    streamed(
        line_numbers(period)
            .take(lines)
            .map(|line| format!("{line}\n").into()),
    )
}

/// Yields 1 immediately, and then the next number after each `period`.
fn line_numbers(period: Duration) -> impl Stream<Item = u64> {
    let (mut ticks, mut line) = (interval(period), 0);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    stream::poll_fn(move |cx| ticks.poll_tick(cx).map(Some)).map(move |_| {
        line += 1;
        line
    })
}

fn streamed(frames: impl Stream<Item = Bytes> + Send + 'static) -> Response<ResponseBody> {
    Response::new(ResponseBody::new(StreamBody::new(
        frames.map(|bytes| Ok(Frame::data(bytes))),
    )))
}

pub(super) fn print_line(line: &serde_json::Value) {
    println!("{line}");
}
