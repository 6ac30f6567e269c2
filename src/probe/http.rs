//! The HTTP side of health checks: `GET /readyz` over HTTP/1.1, and HTTP/2 PING frames.

use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::Fuse;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::client::conn::http1;
use hyper::header::{ACCEPT, AUTHORIZATION, HOST, HeaderValue, USER_AGENT};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use super::outcome;
use super::timeout::within;
use crate::engine::event::{ProbeOutcome, ProbeRequest};
use crate::engine::policy::MAX_REASON_BYTES;
use crate::world::PingConnection;

/// The names of the protocols in ALPN.
pub(super) const HTTP1: &[u8] = b"http/1.1";
pub(super) const HTTP2: &[u8] = b"h2";

/// Identifies probes in the audit log of an apiserver.
const AGENT: &str = concat!("prismesh/", env!("CARGO_PKG_VERSION"));
/// Since Kubernetes 1.34, each etcd in `--etcd-servers-overrides` adds two checks. All checks run in
/// sequence, and each can take 2 s, so those would delay the news that the main etcd is lost. A probe
/// therefore asks without them first, and only then with them. An apiserver ignores unknown names.
const WITHOUT_OVERRIDES: &str = "/readyz?verbose\
    &exclude=etcd-override-0&exclude=etcd-override-readiness-0\
    &exclude=etcd-override-1&exclude=etcd-override-readiness-1\
    &exclude=etcd-override-2&exclude=etcd-override-readiness-2";
/// Size limit for a response's status line and headers, far above an apiserver's 300 or so bytes.
const MAX_HEAD_BYTES: usize = 16 << 10;
/// Bodies above this size are ignored. That is ample: a failing `/readyz` returns 2 to 4 KiB.
const MAX_BODY_BYTES: usize = 64 << 10;
/// Timeout for the response body, long enough for one retransmission. If it expires, the probe
/// still reports the status code.
const BODY_TIMEOUT: Duration = Duration::from_millis(500);

/// An answer to `GET /readyz`.
pub(super) struct Answer {
    pub(super) status: StatusCode,
    pub(super) failed_check: Option<String>,
}

/// An HTTP/1.1 connection for probes. It makes progress only during one.
pub(super) struct Http1<S: AsyncRead + AsyncWrite> {
    sender: http1::SendRequest<Empty<Bytes>>,
    connection: Fuse<http1::Connection<TokioIo<S>, Empty<Bytes>>>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Http1<S> {
    pub(super) async fn over(stream: S) -> Result<Http1<S>, ProbeOutcome> {
        let (sender, connection) = http1::Builder::new()
            .max_buf_size(MAX_HEAD_BYTES)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(|error| outcome::of_http1(&error))?;
        let connection = connection.fuse();
        Ok(Http1 { sender, connection })
    }

    pub(super) async fn get_readyz(
        &mut self,
        probe: &ProbeRequest,
        authorization: Option<HeaderValue>,
    ) -> Result<Answer, ProbeOutcome> {
        let Http1 { sender, connection } = self;
        let mut answer = pin!(async {
            let mut get = async |path| get(sender, path, probe, authorization.clone()).await;
            let (mut status, mut body) = get(WITHOUT_OVERRIDES).await?;
            if status == StatusCode::OK && body.contains("[+]etcd-override-0 excluded") {
                (status, body) = get("/readyz").await?;
            }
            Ok(Answer {
                status,
                // Only a 500 lists failed checks.
                failed_check: main_failed_check(body.as_bytes())
                    .filter(|_| status == StatusCode::INTERNAL_SERVER_ERROR),
            })
        });
        let ended = tokio::select! {
            biased;
            ended = connection => ended,
            answer = &mut answer => return answer,
        };
        // If the request fails, prefer the connection's error, which is more specific.
        let precise = ended.err().map(|error| outcome::of_http1(&error));
        answer.await.map_err(|error| precise.unwrap_or(error))
    }
}

/// Returns the status, and the list of checks if that arrives in time.
async fn get(
    sender: &mut http1::SendRequest<Empty<Bytes>>,
    path: &str,
    probe: &ProbeRequest,
    authorization: Option<HeaderValue>,
) -> Result<(StatusCode, String), ProbeOutcome> {
    let mut request = Request::get(path)
        .header(HOST, probe.endpoint.to_string())
        .header(USER_AGENT, AGENT)
        .header(ACCEPT, "*/*")
        .body(Empty::new())
        .map_err(|error| ProbeOutcome::LocalError(error.to_string()))?;
    request
        .headers_mut()
        .extend(authorization.map(|value| (AUTHORIZATION, value)));
    let exchange = async {
        sender.ready().await?;
        sender.send_request(request).await
    };
    let response = within(probe.limits.answer, exchange)
        .await
        .ok_or(ProbeOutcome::AnswerTimedOut)?
        .map_err(|error| outcome::of_http1(&error))?;
    let (status, mut checks) = (response.status(), String::new());
    if matches!(status, StatusCode::OK | StatusCode::INTERNAL_SERVER_ERROR) {
        let body = Limited::new(response.into_body(), MAX_BODY_BYTES).collect();
        if let Ok(Ok(body)) = timeout(BODY_TIMEOUT, body).await {
            checks = String::from_utf8_lossy(&body.to_bytes()).into_owned();
        }
    }
    Ok((status, checks))
}

/// The most relevant failed check in the body of `/readyz`. etcd takes priority over a shutdown,
/// because a stopping apiserver that has lost etcd keeps its clients waiting for about 20 s.
///
/// In a healthy shutdown, the etcd checks fail only once the requests have drained (`DrainedNotify`
/// in k8s.io/apiserver). The port is then closed, or closes too soon for an eviction.
pub fn main_failed_check(body: &[u8]) -> Option<String> {
    let body = String::from_utf8_lossy(body);
    let failed = body
        .lines()
        .filter_map(|line| line.strip_prefix("[-]")?.split_once(" failed"));
    let (name, _) = failed.min_by_key(|(name, _)| match *name {
        "etcd" | "etcd-readiness" => 0,
        "shutdown" => 1,
        _ => 2,
    })?;
    Some(
        name.chars()
            .filter(char::is_ascii_graphic)
            .take(MAX_REASON_BYTES)
            .collect(),
    )
}

/// An HTTP/2 connection for PING frames only. It sends no request, because an apiserver closes the
/// connection after an anonymous request (its feature gate `UnauthenticatedHTTP2DOSMitigation`).
pub(super) struct Http2Pings<S> {
    connection: h2::client::Connection<S>,
    pings: h2::PingPong,
    /// Held only to keep the connection open: `h2` closes it when the last sender is dropped.
    _sender: h2::client::SendRequest<Bytes>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Http2Pings<S> {
    /// Sends the preface of HTTP/2. Does not wait for the server.
    pub(super) async fn over(stream: S) -> Result<Http2Pings<S>, ProbeOutcome> {
        let handshake = h2::client::Builder::new()
            .enable_push(false)
            .handshake(stream);
        let (sender, mut connection) = handshake.await.map_err(|_| ProbeOutcome::Closed)?;
        Ok(Http2Pings {
            pings: connection.ping_pong().ok_or(ProbeOutcome::Closed)?,
            connection,
            _sender: sender,
        })
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> PingConnection for Http2Pings<S> {
    fn send_ping(&mut self) {
        // Fails only if the connection has ended, which the next poll reports.
        let _ = self.pings.send_ping(h2::Ping::opaque());
    }

    fn poll_answer(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        if self.connection.poll_unpin(cx).is_ready() {
            return Poll::Ready(false);
        }
        self.pings.poll_pong(cx).map(|pong| pong.is_ok())
    }
}
