//! HTTP over a verified stream, one request at a time: HTTP/2 where ALPN chose it, HTTP/1.1
//! otherwise.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{ACCEPT, AUTHORIZATION, HOST, HeaderValue, USER_AGENT};
use hyper::{Request, StatusCode, Version};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, BufWriter};
use tokio::time::timeout;

use super::outcome;
use crate::engine::event::ProbeOutcome;

/// The protocols offered by ALPN, as client-go does.
pub(super) const ALPN: [&[u8]; 2] = [HTTP2, b"http/1.1"];
const HTTP2: &[u8] = b"h2";

const PATH: &str = "/readyz";
/// Identifies probes in the audit log of an apiserver.
const AGENT: &str = concat!("prismesh/", env!("CARGO_PKG_VERSION"));

/// Maximum size of a response's head. The head of an apiserver's response has about 300 bytes.
const MAX_HEAD_BYTES: u16 = 16 << 10;
/// Longer bodies are not read to their end. A failing `/readyz` lists its checks in 2 to 4 KiB.
const MAX_BODY_BYTES: usize = 64 << 10;
/// Time for the body after the head. After this time the connection is closed, but the probe still
/// counts. The body usually arrives in the same segment.
const BODY_TIMEOUT: Duration = Duration::from_millis(100);

/// [`BODY_TIMEOUT`] for an answer of 500, whose body names the failed checks. This leaves time for
/// a retransmission.
const FAILURE_BODY_TIMEOUT: Duration = Duration::from_millis(500);

/// A response of which only the head was read.
pub(super) struct Response {
    pub(super) status: StatusCode,
    body: Body,
}

enum Body {
    Http1(Incoming),
    Http2(h2::RecvStream),
}

/// The HTTP client of one connection. Uses HTTP/2 if ALPN selected it, otherwise HTTP/1.1.
pub(super) struct Http {
    sender: Sender,
    /// Reads and writes the connection while this future is polled. [`None`] once the connection
    /// has ended.
    io: Option<ConnectionFuture>,
    authority: String,
    authorization: Option<HeaderValue>,
}

enum Sender {
    Http1(http1::SendRequest<Empty<Bytes>>),
    Http2(h2::client::SendRequest<Bytes>),
}

type ConnectionFuture = Pin<Box<dyn Future<Output = Result<(), ProbeOutcome>> + Send>>;

impl Http {
    /// Prepares the client. Does not wait for the server.
    pub(super) async fn over<S>(
        stream: S,
        alpn: Option<&[u8]>,
        authority: String,
        authorization: Option<HeaderValue>,
    ) -> Result<Http, ProbeOutcome>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let (sender, io): (_, ConnectionFuture) = if alpn == Some(HTTP2) {
            // HTTP/2 begins a connection with several writes, each of which would be a TCP segment
            // without the buffer.
            let stream = BufWriter::new(stream);
            let (sender, connection) = h2::client::Builder::new()
                .enable_push(false)
                .max_header_list_size(MAX_HEAD_BYTES.into())
                .handshake(stream)
                .await
                .map_err(|error| outcome::of_http2(&error))?;
            (
                Sender::Http2(sender),
                Box::pin(connection.map_err(|error| outcome::of_http2(&error))),
            )
        } else {
            let (sender, connection) = http1::Builder::new()
                .max_buf_size(MAX_HEAD_BYTES.into())
                .handshake(TokioIo::new(stream))
                .await
                .map_err(|error| outcome::of_http1(&error))?;
            (
                Sender::Http1(sender),
                Box::pin(connection.map_err(|error| outcome::of_http1(&error))),
            )
        };
        Ok(Http {
            sender,
            io: Some(io),
            authority,
            authorization,
        })
    }

    /// Sends the request, and waits for the head of the response. If the connection ends meanwhile,
    /// the connection's error is returned, because that error is more precise than the request's.
    pub(super) async fn get_readyz(&mut self) -> Result<Response, ProbeOutcome> {
        let (response, ended) = match &mut self.sender {
            Sender::Http1(sender) => {
                let request = request(
                    Version::HTTP_11,
                    &self.authority,
                    self.authorization.as_ref(),
                    Empty::new(),
                )?;
                let exchange = async {
                    sender.ready().await?;
                    sender.send_request(request).await
                };
                let (response, ended) = drive(&mut self.io, exchange).await;
                let response = response.map_err(|error| outcome::of_http1(&error));
                (
                    response.map(|response| Response {
                        status: response.status(),
                        body: Body::Http1(response.into_body()),
                    }),
                    ended,
                )
            }
            Sender::Http2(sender) => {
                let request = request(
                    Version::HTTP_2,
                    &self.authority,
                    self.authorization.as_ref(),
                    (),
                )?;
                let exchange = async {
                    poll_fn(|context| sender.poll_ready(context)).await?;
                    sender.send_request(request, true)?.0.await
                };
                let (response, ended) = drive(&mut self.io, exchange).await;
                let response = response.map_err(|error| outcome::of_http2(&error));
                (
                    response.map(|response| Response {
                        status: response.status(),
                        body: Body::Http2(response.into_body()),
                    }),
                    ended,
                )
            }
        };
        response.map_err(|error| ended.unwrap_or(error))
    }

    /// Reads the rest of a response. Returns the body if it is complete, and whether the
    /// connection can be used again.
    pub(super) async fn finish(&mut self, response: Response) -> (Option<Bytes>, bool) {
        let limit = if response.is_failure() {
            FAILURE_BODY_TIMEOUT
        } else {
            BODY_TIMEOUT
        };
        let (sender, mut content) = (&mut self.sender, None);
        let rest = async {
            content = Some(match response.body {
                Body::Http1(body) => Limited::new(body, MAX_BODY_BYTES)
                    .collect()
                    .await
                    .ok()?
                    .to_bytes(),
                Body::Http2(body) => read_body(body).await?,
            });
            match sender {
                Sender::Http1(sender) => sender.ready().await.ok(),
                Sender::Http2(sender) => poll_fn(|context| sender.poll_ready(context)).await.ok(),
            }
        };
        let finished = timeout(limit, drive(&mut self.io, rest)).await;
        (
            content,
            matches!(finished, Ok((Some(()), _))) && self.io.is_some(),
        )
    }
}

impl Response {
    /// Whether the body lists the checks of `/readyz`, as it does if a check has failed.
    pub(super) fn is_failure(&self) -> bool {
        self.status == StatusCode::INTERNAL_SERVER_ERROR
    }
}

/// Whether the body of a failing `/readyz` says that etcd is lost. An apiserver that shuts down
/// closes its client of etcd, and then fails these checks too.
pub(super) fn shows_lost_etcd(body: &[u8]) -> bool {
    let has_failed = |check: &str| {
        let line = format!("[-]{check} failed");
        body.split(|byte| *byte == b'\n')
            .any(|other| other.starts_with(line.as_bytes()))
    };
    (has_failed("etcd") || has_failed("etcd-readiness")) && !has_failed("shutdown")
}

/// Reads a body to its end. Returns [`None`] if the body is too long.
async fn read_body(mut body: h2::RecvStream) -> Option<Bytes> {
    let mut content = Vec::new();
    while let Some(part) = body.data().await {
        let part = part.ok()?;
        if content.len() + part.len() > MAX_BODY_BYTES {
            return None;
        }
        content.extend_from_slice(&part);
        body.flow_control().release_capacity(part.len()).ok()?;
    }
    Some(content.into())
}

fn request<B>(
    version: Version,
    authority: &str,
    authorization: Option<&HeaderValue>,
    body: B,
) -> Result<Request<B>, ProbeOutcome> {
    let request = if version == Version::HTTP_2 {
        Request::get(format!("https://{authority}{PATH}"))
    } else {
        Request::get(PATH).header(HOST, authority)
    };
    let mut request = request
        .version(version)
        .header(USER_AGENT, AGENT)
        .header(ACCEPT, "*/*")
        .body(body)
        .map_err(|error| ProbeOutcome::LocalError(error.to_string()))?;
    if let Some(authorization) = authorization {
        request
            .headers_mut()
            .insert(AUTHORIZATION, authorization.clone());
    }
    Ok(request)
}

/// Completes `work` while polling the connection. Also returns the error with which the connection
/// ended meanwhile, if it did.
async fn drive<T>(
    io: &mut Option<ConnectionFuture>,
    work: impl Future<Output = T>,
) -> (T, Option<ProbeOutcome>) {
    let mut work = pin!(work);
    let mut ended = None;
    // `work` is polled before the connection, to queue the request, and again after it, to pick up
    // the response.
    let done = poll_fn(|context| {
        if let Poll::Ready(done) = work.as_mut().poll(context) {
            return Poll::Ready(done);
        }
        if let Some(running) = io
            && let Poll::Ready(end) = running.as_mut().poll(context)
        {
            ended = end.err();
            *io = None;
        }
        work.as_mut().poll(context)
    })
    .await;
    (done, ended)
}
