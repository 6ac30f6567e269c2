//! Health checks: one probe is a `GET /readyz` over TLS.
//!
//! A TCP check would count a hung apiserver as healthy, because its kernel still accepts
//! connections. A TLS handshake for each probe would cost the apiserver a signature and fill its
//! log. The prober therefore sends real requests, and keeps the connection for the next probe.
//!
//! What it guarantees:
//!
//! - Each phase of a probe (dial, TLS handshake, answer) ends within its limit, plus the time for
//!   which this agent was late. The outcome tells which phase timed out.
//! - An answer counts only if the certificate was verified ([`Trust`]). Without a CA, a completed
//!   TLS handshake suffices.
//! - The token goes only to a verified server that has refused an anonymous probe ([`refusals`]).
//! - If this node lacks the resources for a probe, the outcome is [`ProbeOutcome::LocalError`],
//!   which says nothing about the endpoint.
//! - If a kept connection closes before its answer, the outcome is [`ProbeOutcome::Stale`]. This is
//!   no evidence either; the caller repeats the probe.
//!
//! The prober spawns no tasks: a kept connection is polled only while a probe uses it. When to
//! probe and what an outcome means is the engine's decision.
//!
//! A probe's ClientHello is as large as that of client-go, and offers the same protocols, so a path
//! that fails clients also fails probes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::engine::Endpoint;
use crate::engine::event::{ProbeOutcome, ProbeRequest, ProbeResult, Reverification};
use crate::engine::policy;
use crate::support::mutex::Mutex;
use crate::world::{BoxFuture, Clock, Net, Prober};

mod connection;
mod http;
mod inspection;
mod outcome;
mod presented;
mod refusals;
#[cfg(test)]
mod tests;
mod timeout;
mod trust;
mod verify;

use connection::{Connection, Measurements};
pub(crate) use inspection::Inspection;
use presented::{PresentedCertificate, fetch_certificate};
use refusals::Refusals;
use timeout::within;
pub use trust::{PreviousCa, Trust};
pub(crate) use trust::{TrustError, with_identity};
use verify::{ChainStatus, ObservedCertificate};

/// A connection that was idle for this long is closed: its endpoint is no longer probed. The engine
/// asks to keep a connection only if the probe interval is at most half of this time.
const MAX_IDLE_TIME: Duration = Duration::from_secs(2 * policy::MAX_KEPT_PROBE_INTERVAL.as_secs());

/// Older certificates and refusals are forgotten. A probed endpoint presents its certificate more
/// often, and one more anonymous probe in this time costs little.
const HISTORY_LIFETIME: Duration =
    Duration::from_secs(12 * policy::PROBE_CONNECTION_LIFETIME.as_secs());

pub struct TlsProber {
    net: Arc<dyn Net>,
    clock: Clock,
    state: Mutex<State>,
}

struct State {
    trust: Arc<Trust>,
    /// The kept connections that no probe uses now.
    idle: BTreeMap<Endpoint, Connection>,
    certificates: BTreeMap<Endpoint, PresentedCertificate>,
    refusals: Refusals,
}

type Answer = Result<(Connection, http::Response), ProbeOutcome>;

impl TlsProber {
    pub fn new(net: Arc<dyn Net>, clock: Clock, trust: Trust) -> TlsProber {
        let state = State {
            trust: Arc::new(trust),
            idle: BTreeMap::new(),
            certificates: BTreeMap::new(),
            refusals: Refusals::default(),
        };
        TlsProber {
            net,
            clock,
            state: Mutex::new(state),
        }
    }

    /// The trust that new probes use.
    pub fn trust(&self) -> Arc<Trust> {
        self.state.lock().trust.clone()
    }

    /// Replaces the trust. New probes use it at once. Closes the kept connections, because they
    /// were verified with the old trust. Then verifies the certificate that each endpoint presented
    /// last. Returns [`None`] if the new trust accepts the same certificates.
    ///
    /// Certificates are verified without I/O. Only endpoints whose certificate is now rejected are
    /// dialled, for at most
    /// [`policy::REJECTED_CERTIFICATE_GRACE`]: a server may have loaded a new certificate, which existing connections do not
    /// show.
    pub async fn replace(&self, trust: Trust) -> Option<BTreeMap<Endpoint, Reverification>> {
        let trust = Arc::new(trust);
        let (before, idle) = {
            let mut state = self.state.lock();
            state.refusals = Refusals::default();
            (
                std::mem::replace(&mut state.trust, trust.clone()),
                std::mem::take(&mut state.idle),
            )
        };
        drop(idle);
        if trust.is_equivalent_to(&before) {
            return None;
        }
        let certificates = self.state.lock().certificates.clone();
        let mut fetches = JoinSet::new();
        for (endpoint, certificate) in certificates {
            if matches!(certificate.reverify(&trust), Reverification::Rejected(_)) {
                fetches.spawn(fetch_certificate(
                    self.net.clone(),
                    endpoint,
                    certificate.server_name,
                    trust.clone(),
                ));
            }
        }
        while let Some(fetched) = fetches.join_next().await {
            if let Ok((endpoint, Some(certificate))) = fetched {
                self.state
                    .lock()
                    .certificates
                    .entry(endpoint)
                    .and_modify(|known| *known = certificate);
            }
        }
        let certificates = self.state.lock().certificates.clone();
        Some(
            certificates
                .into_iter()
                .map(|(endpoint, certificate)| (endpoint, certificate.reverify(&trust)))
                .collect(),
        )
    }

    async fn run(&self, request: ProbeRequest) -> ProbeResult {
        let begun = Instant::now();
        let (trust, kept) = self.take_connection(&request, begun);
        let mut fresh = kept.is_none();
        let mut measured = Measurements::default();
        let mut has_lost_etcd = false;
        let mut answer = self.get_readyz(&request, &trust, kept, &mut measured).await;
        if self.record_answer(request.endpoint, &trust, &answer) {
            // An apiserver closes an HTTP/2 connection after an unauthenticated request.
            drop(answer);
            fresh = true;
            answer = self.get_readyz(&request, &trust, None, &mut measured).await;
            self.record_answer(request.endpoint, &trust, &answer);
        }
        let outcome = match answer {
            Err(outcome) => outcome,
            Ok((connection, response)) => {
                let outcome = connection.outcome(response.status.as_u16());
                let outcome = self.reverify(outcome, &request, &trust, &connection.certificate);
                let is_failure = response.is_failure();
                if request.keep || is_failure {
                    let (body, connection) = connection.finish(response).await;
                    has_lost_etcd =
                        is_failure && body.is_some_and(|body| http::shows_lost_etcd(&body));
                    if let Some(connection) = connection.filter(|_| request.keep) {
                        self.keep_connection(request.endpoint, &trust, connection);
                    }
                }
                outcome
            }
        };
        ProbeResult {
            id: request.id,
            endpoint: request.endpoint,
            sent: self.clock.moment(begun),
            fresh,
            rtt: measured.rtt,
            handshake: measured.handshake,
            hello_bytes: measured.hello_bytes,
            outcome,
            has_lost_etcd,
        }
    }

    /// Sends the request over the kept connection, or over a new one. Each phase has its own limit.
    async fn get_readyz(
        &self,
        request: &ProbeRequest,
        trust: &Arc<Trust>,
        kept: Option<Connection>,
        measured: &mut Measurements,
    ) -> Answer {
        let limits = &request.limits;
        if let Some(mut connection) = kept {
            let (response, took) = within(limits.answer, connection.get_readyz())
                .await
                .ok_or(ProbeOutcome::AnswerTimedOut)?;
            // A server may close an idle connection, even with a last message. That says nothing
            // about new connections.
            let response = response.map_err(|_| ProbeOutcome::Stale)?;
            measured.rtt = Some(took);
            return Ok((connection, response));
        }
        let dial = connection::dial(&*self.net, request.endpoint, limits.dial);
        let (dialled, _) = within(limits.dial, dial)
            .await
            .ok_or(ProbeOutcome::DialTimedOut)?;
        let (stream, round_trip) = dialled.map_err(|error| outcome::of_dial(&error))?;
        measured.rtt = Some(round_trip);
        let wants_token = self.state.lock().refusals.wants_token(request.endpoint);
        let mut connection =
            Connection::open(stream, request, trust, wants_token, measured).await?;
        self.record_certificate(request, &connection.certificate);
        let (response, _) = within(limits.answer, connection.get_readyz())
            .await
            .ok_or_else(|| connection.timeout_outcome())?;
        Ok((connection, response?))
    }

    /// Updates the refusals. Returns whether to repeat the probe with the token.
    fn record_answer(&self, endpoint: Endpoint, trust: &Trust, answer: &Answer) -> bool {
        let Ok((connection, response)) = answer else {
            return false;
        };
        let mut state = self.state.lock();
        if connection.has_token {
            state.refusals.record_with_token(endpoint, response.status);
        } else if trust.token_for(&connection.certificate).is_some() {
            return state.refusals.record_anonymous(endpoint, response.status);
        } else {
            state.refusals.forget(endpoint);
        }
        false
    }

    /// The current trust, and the kept connection to the endpoint if the probe may use it.
    fn take_connection(
        &self,
        request: &ProbeRequest,
        now: Instant,
    ) -> (Arc<Trust>, Option<Connection>) {
        let mut state = self.state.lock();
        state.idle.retain(|_, connection| {
            now.saturating_duration_since(connection.last_used) < MAX_IDLE_TIME
        });
        state.refusals.expire(HISTORY_LIFETIME);
        let kept = state.idle.remove(&request.endpoint);
        let usable = kept.filter(|connection| {
            !request.fresh
                && connection.has_token == state.refusals.wants_token(request.endpoint)
                && connection.can_serve(request.server_name.as_deref(), now)
        });
        (state.trust.clone(), usable)
    }

    /// Keeps a connection for the next probe, unless the trust has changed since the connection was
    /// verified.
    fn keep_connection(&self, endpoint: Endpoint, trust: &Arc<Trust>, connection: Connection) {
        let mut state = self.state.lock();
        if Arc::ptr_eq(&state.trust, trust) {
            state.idle.insert(endpoint, connection);
        }
    }

    /// Adjusts the outcome of a probe if the trust has changed while the probe was running.
    fn reverify(
        &self,
        outcome: ProbeOutcome,
        request: &ProbeRequest,
        trust_of_probe: &Arc<Trust>,
        observed: &ObservedCertificate,
    ) -> ProbeOutcome {
        let trust = self.state.lock().trust.clone();
        let ProbeOutcome::Status { code, .. } = outcome else {
            return outcome;
        };
        if Arc::ptr_eq(&trust, trust_of_probe) {
            return outcome;
        }
        match trust.verify(&observed.chain, request.server_name.as_deref()) {
            Ok(ChainStatus::Trusted { expired }) => ProbeOutcome::Status { code, expired },
            Ok(ChainStatus::Unverified(reason)) => ProbeOutcome::Unverified { code, reason },
            Err(rejected) => rejected,
        }
    }

    fn record_certificate(&self, request: &ProbeRequest, observed: &ObservedCertificate) {
        let certificate = PresentedCertificate::new(observed, request.server_name.clone());
        let now = certificate.presented_at;
        let mut state = self.state.lock();
        state.certificates.retain(|_, known| {
            now.saturating_duration_since(known.presented_at) < HISTORY_LIFETIME
        });
        state.certificates.insert(request.endpoint, certificate);
    }
}

impl Prober for TlsProber {
    fn probe(&self, request: ProbeRequest) -> BoxFuture<'_, ProbeResult> {
        Box::pin(self.run(request))
    }

    fn forget(&self, endpoint: Endpoint) {
        let mut state = self.state.lock();
        state.idle.remove(&endpoint);
        state.certificates.remove(&endpoint);
        state.refusals.forget(endpoint);
    }

    fn validity_problem(&self, endpoint: Endpoint) -> Option<String> {
        let state = self.state.lock();
        state
            .trust
            .validity_problem(&state.certificates.get(&endpoint)?.chain)
    }

    fn certificate_names(&self, endpoint: Endpoint) -> BTreeSet<String> {
        let state = self.state.lock();
        let certificate = state.certificates.get(&endpoint);
        certificate
            .and_then(|certificate| inspection::names(&certificate.chain))
            .unwrap_or_default()
    }

    fn certificate_expiry(&self) -> BTreeMap<Endpoint, i64> {
        let state = self.state.lock();
        state
            .certificates
            .iter()
            .filter_map(|(endpoint, certificate)| {
                Some((*endpoint, verify::not_after(&certificate.chain)?))
            })
            .collect()
    }
}
