//! One connection to one endpoint: dial, TLS handshake, requests.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use rand::RngExt;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, interval_at};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::http::{Http, Response};
use super::outcome;
use super::timeout::within;
use super::trust::Trust;
use super::verify::ObservedCertificate;
use crate::engine::Endpoint;
use crate::engine::event::{ProbeOutcome, ProbeRequest};
use crate::engine::liveness::{AckState, Unacknowledged};
use crate::engine::policy;
use crate::world::{Net, Stream};

/// Dials, and starts further dials beside the first, up to [`policy::MAX_DIALS_PER_PROBE`] within
/// the limit, in case a packet is lost. Returns the first connection and the round trip of its
/// dial, or the last error. The caller enforces the limit.
pub(super) async fn dial(
    net: &dyn Net,
    to: Endpoint,
    limit: Duration,
) -> io::Result<(Box<dyn Stream>, Duration)> {
    let mut dials = FuturesUnordered::from_iter([timed_connect(net, to)]);
    let mut started = 1;
    let mut again = interval_at(
        Instant::now() + limit / policy::MAX_DIALS_PER_PROBE,
        limit / policy::MAX_DIALS_PER_PROBE,
    );
    loop {
        tokio::select! {
            biased;
            Some(connected) = dials.next() => {
                if connected.is_ok() || dials.is_empty() {
                    return connected;
                }
            }
            _ = again.tick(), if started < policy::MAX_DIALS_PER_PROBE => {
                started += 1;
                dials.push(timed_connect(net, to));
            }
        }
    }
}

async fn timed_connect(net: &dyn Net, to: Endpoint) -> io::Result<(Box<dyn Stream>, Duration)> {
    let begun = Instant::now();
    let stream = net.connect(to.addr()).await?;
    let rtt = stream.round_trip().unwrap_or_else(|| begun.elapsed());
    Ok((stream, rtt))
}

/// What one probe measures beside its outcome.
#[derive(Default)]
pub(super) struct Measurements {
    pub(super) rtt: Option<Duration>,
    pub(super) handshake: Option<Duration>,
    pub(super) hello_bytes: u32,
}

/// A connection that can send `GET /readyz` repeatedly.
pub(super) struct Connection {
    http: Http,
    server_name: Option<String>,
    pub(super) certificate: ObservedCertificate,
    /// All requests of this connection carry the token.
    pub(super) has_token: bool,
    pub(super) last_used: Instant,
    /// Later probes open a new connection, so that a replaced or expired certificate is noticed.
    expires_at: Instant,
}

impl Connection {
    /// Completes the TLS handshake within the request's limit. Writes its duration and the size
    /// of the ClientHello to `measured`.
    pub(super) async fn open(
        stream: Box<dyn Stream>,
        request: &ProbeRequest,
        trust: &Trust,
        wants_token: bool,
        measured: &mut Measurements,
    ) -> Result<Connection, ProbeOutcome> {
        let own_name = request.server_name.as_deref();
        let name = trust
            .server_name_for(own_name)
            .ok_or_else(|| ProbeOutcome::LocalError("the server name is invalid".to_owned()))?;
        let (connector, observed) = trust.connector();
        let stream = handshake(connector, name, stream, request.limits.handshake, measured).await?;
        let certificate = observed.lock().clone();
        // The token is read only now, because the token must not be sent before the server is
        // verified.
        let authorization = match trust.token_for(&certificate) {
            Some(token) if wants_token => Some(token.header().await),
            _ => None,
        };
        let has_token = authorization.is_some();
        let alpn = stream.get_ref().1.alpn_protocol().map(<[u8]>::to_vec);
        let http = Http::over(
            stream,
            alpn.as_deref(),
            request.endpoint.to_string(),
            authorization,
        )
        .await?;
        let now = Instant::now();
        let lifetime = jittered(policy::PROBE_CONNECTION_LIFETIME);
        let expires_at = now
            + trust
                .remaining_validity(&certificate.chain)
                .unwrap_or(Duration::MAX)
                .min(lifetime);
        Ok(Connection {
            http,
            server_name: request.server_name.clone(),
            certificate,
            has_token,
            last_used: now,
            expires_at,
        })
    }

    /// The outcome of a probe that was answered with this status.
    pub(super) fn outcome(&self, code: u16) -> ProbeOutcome {
        match self.certificate.unverified_reason.clone() {
            Some(reason) => ProbeOutcome::Unverified { code, reason },
            None => ProbeOutcome::Status {
                code,
                expired: self.certificate.is_expired,
            },
        }
    }

    /// The outcome of a probe whose new connection was not answered in time. If the certificate
    /// could not be verified, the handshake proves nothing, and the outcome is the same as for a
    /// server that is not ready.
    pub(super) fn timeout_outcome(&self) -> ProbeOutcome {
        match self.certificate.unverified_reason.clone() {
            Some(reason) => ProbeOutcome::Unverified { code: 503, reason },
            None => ProbeOutcome::AnswerTimedOut,
        }
    }

    /// Whether a probe may reuse this connection: it has not expired, and was verified for the same
    /// server name.
    pub(super) fn can_serve(&self, server_name: Option<&str>, now: Instant) -> bool {
        now < self.expires_at && self.server_name.as_deref() == server_name
    }

    /// Sends the request, and waits for the head of the response.
    pub(super) async fn get_readyz(&mut self) -> Result<Response, ProbeOutcome> {
        self.last_used = Instant::now();
        self.http.get_readyz().await
    }

    /// Reads the rest of a response. Returns the body if it is complete, and the connection if it
    /// can be used again.
    pub(super) async fn finish(
        mut self,
        response: Response,
    ) -> (Option<Bytes>, Option<Connection>) {
        let (body, is_reusable) = self.http.finish(response).await;
        (body, is_reusable.then_some(self))
    }
}

/// Completes the TLS handshake. After a timeout, `TCP_INFO` tells whether the process hangs, or the
/// path loses packets of the size of a ClientHello or its answer.
async fn handshake(
    connector: TlsConnector,
    name: ServerName<'static>,
    stream: Box<dyn Stream>,
    limit: Duration,
    measured: &mut Measurements,
) -> Result<TlsStream<HelloCounter>, ProbeOutcome> {
    let mut connecting = connector.connect(
        name,
        HelloCounter {
            stream,
            hello_bytes: 0,
            has_received: false,
        },
    );
    match within(limit, &mut connecting).await {
        Some((Ok(stream), took)) => {
            measured.handshake = Some(took);
            measured.hello_bytes = stream.get_ref().0.hello_bytes;
            Ok(stream)
        }
        Some((Err(error), _)) => Err(outcome::of_stream(&error)),
        None => {
            let acks = connecting
                .get_ref()
                .and_then(|counter| counter.stream.ack_state());
            Err(ProbeOutcome::HandshakeTimedOut {
                hung: acks.as_ref().is_none_or(is_hung),
            })
        }
    }
}

/// The server's kernel has acked the ClientHello, and the process has sent nothing.
fn is_hung(acks: &AckState) -> bool {
    acks.unacknowledged == Unacknowledged::Nothing && !acks.has_sent
}

/// A stream that counts the bytes written before the first answer, which are the ClientHello.
struct HelloCounter {
    stream: Box<dyn Stream>,
    hello_bytes: u32,
    has_received: bool,
}

impl AsyncRead for HelloCounter {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        self.has_received |= buffer.filled().len() > before;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for HelloCounter {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes))?;
        if !self.has_received {
            self.hello_bytes = self
                .hello_bytes
                .saturating_add(u32::try_from(count).unwrap_or(u32::MAX));
        }
        Poll::Ready(Ok(count))
    }

    /// Otherwise each TLS record of a flight would be a segment of its own.
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        records: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let bytes: Vec<&[u8]> = records.iter().map(|record| &**record).collect();
        self.poll_write(cx, &bytes.concat())
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Randomised, so that the connections of a cluster are not renewed at the same time.
fn jittered(span: Duration) -> Duration {
    span.mul_f64(1.0 + policy::PROBE_JITTER * rand::rng().random_range(-1.0..=1.0))
}
