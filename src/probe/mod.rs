//! The production [`Prober`]: sends `GET /readyz` and opens HTTP/2 ping connections, over TLS.
//!
//! - Each phase (dial, TLS handshake, response) has its own timeout, which is extended while this
//!   agent is starved of CPU. The outcome tells which phase timed out.
//! - An answer counts only if the certificate was verified ([`Trust`]). Without a CA, a completed
//!   TLS handshake suffices.
//! - A hostile chain is costly to verify, so long, unknown chains take turns within a [`Budget`].
//! - The token goes only to a verified server that has refused an anonymous probe ([`refusals`]).
//! - If this node lacks the resources for a probe, the outcome is [`ProbeOutcome::LocalError`],
//!   which says nothing about the endpoint.
//!
//! A probe uses a new connection, unless its limits allow a kept one. The ClientHello is as large as
//! client-go's, so that a network that drops large packets fails probes as well as clients. The
//! `engine` module schedules probes and interprets their outcomes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tokio_rustls::client::TlsStream;

use crate::engine::Endpoint;
use crate::engine::event::{Certificate, ProbeOutcome, ProbeRequest, ProbeResult};
use crate::support::budget::Budget;
use crate::support::mutex::Mutex;
use crate::world::{BoxFuture, Clock, Net, PingHandshake, Prober, Stream};

mod chain_limit;
mod dial;
mod http;
mod inspection;
mod kept;
mod outcome;
mod read_limit;
mod refusals;
#[cfg(test)]
mod tests;
mod timeout;
mod trust;
mod verify;

pub use dial::dial;
pub use http::main_failed_check;
use http::{HTTP1, HTTP2, Http1, Http2Pings};
pub(crate) use inspection::{Inspection, names as certificate_names};
pub use kept::KeptConnections;
pub(crate) use outcome::tls_rejection;
use read_limit::LimitedStream;
use refusals::Refusals;
use timeout::within;
pub use trust::Trust;
pub(crate) use trust::crypto_provider;
pub(crate) use verify::CaBundle;
use verify::Chain;

/// How long to remember that an endpoint rejects anonymous probes. The prober then tries without
/// the bearer token again, in case it is no longer needed.
const REFUSAL_LIFETIME: Duration = Duration::from_hours(1);
/// With so few certificates, a chain has at most two paths to check. With five, it has up to 65.
const MAX_SHORT_CHAIN: usize = 2;

pub struct TlsProber {
    net: Arc<dyn Net>,
    clock: Clock,
    state: Mutex<State>,
    kept: KeptConnections<Connection>,
    /// For the verification of unknown chains. tokio's mutex is fair, so it is also their queue.
    apiserver_budget: tokio::sync::Mutex<Budget>,
    /// A queue of their own, so that the owner of a load balancer's name cannot delay apiservers.
    load_balancer_budget: tokio::sync::Mutex<Budget>,
}

struct State {
    trust: Arc<Trust>,
    /// Each endpoint's most recent chain that passed verification. Memory is bounded, because
    /// rustls limits a chain to 64 KiB.
    certificates: BTreeMap<Endpoint, Chain>,
    refusals: Refusals,
    /// A chain has passed the verification by `trust`.
    has_verified: bool,
}

struct Connection {
    http: Http1<TlsStream<LimitedStream>>,
    /// What has verified the certificate.
    trust: Arc<Trust>,
    certificate: Certificate,
}

/// The result of one `GET /readyz`.
struct Exchange {
    outcome: ProbeOutcome,
    failed_check: Option<String>,
    needs_token: bool,
}

impl TlsProber {
    pub fn new(net: Arc<dyn Net>, clock: Clock, trust: Trust) -> TlsProber {
        let state = State {
            trust: Arc::new(trust),
            certificates: BTreeMap::new(),
            refusals: Refusals::default(),
            has_verified: false,
        };
        TlsProber {
            net,
            clock,
            state: Mutex::new(state),
            kept: KeptConnections::default(),
            apiserver_budget: tokio::sync::Mutex::default(),
            load_balancer_budget: tokio::sync::Mutex::default(),
        }
    }

    /// The current CA, server name and token for new connections.
    fn trust(&self) -> Arc<Trust> {
        self.state.lock().trust.clone()
    }

    pub fn replace(&self, trust: Trust) {
        let mut state = self.state.lock();
        state.trust = Arc::new(trust);
        state.refusals = Refusals::default();
        state.has_verified = false;
    }

    /// Performs the TLS handshake, offering `protocols` by ALPN, and verifies the server.
    async fn handshake(
        &self,
        stream: Box<dyn Stream>,
        request: &ProbeRequest,
        trust: &Trust,
        protocols: &[&[u8]],
    ) -> Result<(TlsStream<LimitedStream>, Certificate), ProbeOutcome> {
        let name = trust
            .server_name_for(request.server_name.as_deref())
            .ok_or_else(|| ProbeOutcome::LocalError("the server name is invalid".to_owned()))?;
        let (connector, chain) = trust.unverified_connector(protocols);
        let handshake = connector.connect(name, LimitedStream::new(stream));
        let stream = match within(request.limits.handshake, handshake).await {
            Some(result) => result.map_err(|error| outcome::of_stream(&error)),
            None => Err(ProbeOutcome::HandshakeTimedOut),
        };
        let chain = chain.lock().clone();
        if chain.is_empty()
            && let Err(outcome) = stream
        {
            return Err(outcome);
        }

        // A foreign chain rejects the endpoint even if the handshake has failed after it.
        let certificate = self.verify(&chain, request, trust).await?;
        let stream = stream?;
        let mut state = self.state.lock();
        state.certificates.insert(request.endpoint, chain);
        state.has_verified |= std::ptr::eq(trust, &*state.trust);
        Ok((stream, certificate))
    }

    /// A short chain has few paths to check, and one that has passed before is not hostile. Neither
    /// waits, so that hostile servers cannot hold up healthy ones.
    async fn verify(
        &self,
        chain: &Chain,
        request: &ProbeRequest,
        trust: &Trust,
    ) -> Result<Certificate, ProbeOutcome> {
        let name = request.server_name.as_deref();
        let is_known = self
            .state
            .lock()
            .certificates
            .values()
            .any(|known| known == chain);
        let is_expired = if chain.len() <= MAX_SHORT_CHAIN || is_known {
            trust.verify(chain, name)?
        } else {
            let budget = if request.is_load_balancer {
                self.load_balancer_budget.lock().await
            } else {
                self.apiserver_budget.lock().await
            };
            budget.pause().await;
            budget.measure(async { trust.verify(chain, name) }).await?
        };
        Ok(if is_expired {
            Certificate::Expired
        } else {
            Certificate::Valid
        })
    }

    async fn get_readyz(&self, request: &ProbeRequest) -> Result<Exchange, ProbeOutcome> {
        if let Some((opened, connection)) = self.kept.take(request)
            && Arc::ptr_eq(&connection.trust, &self.trust())
        {
            let exchange = self.ask(request, opened, connection).await;
            // The server may have closed the connection. Only a new one shows what clients get.
            if matches!(exchange, Ok(_) | Err(ProbeOutcome::AnswerTimedOut)) {
                return exchange;
            }
        }
        let (stream, _) = dial(&*self.net, request).await?;
        let trust = self.trust();
        let (stream, certificate) = self.handshake(stream, request, &trust, &[HTTP1]).await?;
        let connection = Connection {
            http: Http1::over(stream).await?,
            trust,
            certificate,
        };
        self.ask(request, Instant::now(), connection).await
    }

    async fn ask(
        &self,
        request: &ProbeRequest,
        opened: Instant,
        mut connection: Connection,
    ) -> Result<Exchange, ProbeOutcome> {
        let (endpoint, trust) = (request.endpoint, connection.trust.clone());
        let token = trust.token_for(&connection.certificate);
        let expired = connection.certificate == Certificate::Expired;
        let wants_token = self.state.lock().refusals.wants_token(endpoint);
        let authorization = match token {
            Some(token) if wants_token => Some(token.clone()),
            _ => None,
        };
        let answer = connection.http.get_readyz(request, authorization).await?;
        self.kept.keep(request, opened, connection);

        let refusals = &mut self.state.lock().refusals;
        refusals.expire(REFUSAL_LIFETIME);
        let mut needs_token = false;
        match token {
            Some(_) if wants_token => refusals.record_with_token(endpoint, answer.status),
            Some(_) => needs_token = refusals.record_anonymous(endpoint, answer.status),
            None => refusals.forget(endpoint),
        }
        let code = answer.status.as_u16();
        Ok(Exchange {
            outcome: ProbeOutcome::Status { code, expired },
            failed_check: answer.failed_check,
            needs_token,
        })
    }
}

impl Prober for TlsProber {
    fn open_for_pings(
        &self,
        stream: Box<dyn Stream>,
        request: ProbeRequest,
    ) -> BoxFuture<'_, PingHandshake> {
        Box::pin(async move {
            let (trust, protocols) = (self.trust(), [HTTP2, HTTP1]);
            let (stream, certificate) =
                self.handshake(stream, &request, &trust, &protocols).await?;
            if stream.get_ref().1.alpn_protocol() != Some(HTTP2) {
                return Ok((certificate, None));
            }
            Ok((
                certificate,
                Some(Box::new(Http2Pings::over(stream).await?) as _),
            ))
        })
    }

    fn probe(&self, request: ProbeRequest) -> BoxFuture<'_, ProbeResult> {
        Box::pin(async move {
            let sent = self.clock.now();
            let mut exchange = self.get_readyz(&request).await;
            if exchange.as_ref().is_ok_and(|first| first.needs_token) {
                exchange = self.get_readyz(&request).await;
            }
            ProbeResult {
                endpoint: request.endpoint,
                sent,
                failed_check: exchange
                    .as_ref()
                    .ok()
                    .and_then(|last| last.failed_check.clone()),
                outcome: exchange.map_or_else(|outcome| outcome, |last| last.outcome),
            }
        })
    }

    fn forget(&self, endpoint: Endpoint) {
        self.kept.forget(endpoint);
        let mut state = self.state.lock();
        state.certificates.remove(&endpoint);
        state.refusals.forget(endpoint);
    }

    fn validity_problem(&self, endpoint: Endpoint) -> Option<String> {
        let state = self.state.lock();
        state
            .trust
            .validity_problem(state.certificates.get(&endpoint)?)
    }

    fn certificate_names(&self, endpoint: Endpoint) -> BTreeSet<String> {
        let state = self.state.lock();
        let certificate = state.certificates.get(&endpoint);
        certificate.and_then(inspection::names).unwrap_or_default()
    }

    fn ca_fingerprints(&self) -> BTreeSet<String> {
        self.state.lock().trust.ca_fingerprints()
    }

    fn has_verified(&self) -> bool {
        self.state.lock().has_verified
    }
}
