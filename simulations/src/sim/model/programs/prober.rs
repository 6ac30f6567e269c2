//! The modelled prober: `GET /readyz` over a modelled connection, which it keeps between probes
//! like the real prober.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use prismesh::internal::engine::event::{
    ProbeOutcome, ProbeRequest, ProbeResult, Reverification, UnverifiedReason,
};
use prismesh::internal::engine::liveness::{AckState, Unacknowledged};
use prismesh::internal::engine::{Endpoint, policy};
use prismesh::internal::world::connection_error::ConnectionError;
use prismesh::internal::world::{BoxFuture, Clock, Prober, Stream as _};
use rand::RngExt;
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, interval_at, timeout};

use super::next_record;
use crate::sim::model::log::Probe;
use crate::sim::model::wire::{self, Frame, ServerIdentity, Verb};
use crate::sim::model::world::host::{Host, SimStream};
use crate::sim::model::world::tcp::Owner;

pub(crate) struct SimProber {
    host: Host,
    clock: Clock,
    state: Mutex<ProberState>,
}

struct ProberState {
    /// Trusted CAs; [`None`] if their file is missing.
    trusted: Option<BTreeSet<u32>>,
    /// Number of changes of `trusted`.
    changes: u64,
    kept: BTreeMap<Endpoint, KeptConnection>,
    /// The CA of the certificate that each endpoint presented last.
    shown: BTreeMap<Endpoint, u32>,
}

/// What a probe measured besides its outcome.
#[derive(Default)]
struct Measurements {
    rtt: Option<Duration>,
    handshake: Option<Duration>,
    hello_bytes: u32,
}

struct KeptConnection {
    stream: SimStream,
    read: Vec<u8>,
    shown: ServerIdentity,
    server_name: Option<String>,
    used: Instant,
    renew: Instant,
}

/// A connection that no probe used for this long belongs to an endpoint that is no longer probed.
const MAX_KEPT_IDLE: Duration = Duration::from_secs(2 * policy::MAX_KEPT_PROBE_INTERVAL.as_secs());

impl SimProber {
    pub(crate) fn new(host: Host, clock: Clock, trusted: Option<BTreeSet<u32>>) -> Arc<SimProber> {
        Arc::new(SimProber {
            host,
            clock,
            state: Mutex::new(ProberState {
                trusted,
                changes: 0,
                kept: BTreeMap::new(),
                shown: BTreeMap::new(),
            }),
        })
    }

    /// Replaces the trusted CAs. Returns whether they verify the certificate that each endpoint
    /// presented last, like the real prober; [`None`] if nothing has changed.
    pub(crate) async fn replace(
        &self,
        trusted: BTreeSet<u32>,
    ) -> Option<BTreeMap<Endpoint, Reverification>> {
        let (before, dropped, shown) = {
            let mut state = self.state();
            state.changes += 1;
            (
                state.trusted.replace(trusted.clone()),
                std::mem::take(&mut state.kept),
                state.shown.clone(),
            )
        };
        drop(dropped);
        if before.as_ref() == Some(&trusted) {
            return None;
        }
        let reverify = |ca: u32| match ca {
            wire::UNSUPPORTED => Reverification::Unverified,
            _ if trusted.contains(&ca) => Reverification::Verified,
            _ => Reverification::Rejected("another CA".to_owned()),
        };
        let rejected = shown
            .into_iter()
            .filter(|(_, ca)| matches!(reverify(*ca), Reverification::Rejected(_)));
        join_all(rejected.map(|(endpoint, _)| self.look(endpoint))).await;
        Some(
            self.state()
                .shown
                .iter()
                .map(|(endpoint, ca)| (*endpoint, reverify(*ca)))
                .collect(),
        )
    }

    /// Learns which certificate an endpoint presents now.
    async fn look(&self, endpoint: Endpoint) {
        let shakes_hands = async {
            let (stream, _) = self
                .dial(endpoint.addr(), policy::REJECTED_CERTIFICATE_GRACE)
                .await
                .ok()?;
            hello(stream).await.ok()
        };
        if let Ok(Some(shown)) = timeout(policy::REJECTED_CERTIFICATE_GRACE, shakes_hands).await {
            self.state()
                .shown
                .entry(endpoint)
                .and_modify(|ca| *ca = shown.ca);
        }
    }

    /// A CA file was read, even if it is missing now.
    pub(crate) fn has_ca(&self) -> bool {
        self.state().trusted.is_some()
    }

    fn state(&self) -> MutexGuard<'_, ProberState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn run(&self, order: ProbeRequest) -> ProbeResult {
        let begun = Instant::now();
        let sent_at = self.host.sim.now();
        let (kept, changes, dropped) = self.begin(&order, begun);
        drop(dropped);
        let fresh = kept.is_none();
        let mut measured = Measurements::default();
        let mut has_lost_etcd = false;
        let (outcome, shown) = match self.ask(&order, kept, &mut measured).await {
            Err(outcome) => (outcome, None),
            Ok((kept, status)) => {
                let shown = kept.shown;
                has_lost_etcd = status == wire::ETCD_FAILED;
                let status = if has_lost_etcd { 500 } else { status };
                if order.keep {
                    self.keep(order.endpoint, kept, changes);
                }
                // The trusted CAs may have changed during the probe.
                let outcome = match self.verify(shown.ca) {
                    Ok(None) => ProbeOutcome::Status {
                        code: status,
                        expired: shown.expired,
                    },
                    Ok(Some(lack)) => ProbeOutcome::Unverified {
                        code: status,
                        reason: lack,
                    },
                    Err(untrusted) => untrusted,
                };
                (outcome, Some(shown))
            }
        };
        self.note(&order, sent_at, shown.as_ref(), &outcome);
        ProbeResult {
            id: order.id,
            endpoint: order.endpoint,
            sent: self.clock.moment(begun),
            fresh,
            rtt: measured.rtt,
            handshake: measured.handshake,
            hello_bytes: measured.hello_bytes,
            outcome,
            has_lost_etcd,
        }
    }

    /// Whether a certificate of this CA is verified, or why that cannot be determined.
    fn verify(&self, ca: u32) -> Result<Option<UnverifiedReason>, ProbeOutcome> {
        match &self.state().trusted {
            None => Ok(Some(UnverifiedReason::Ca(
                "the CA's file is missing".to_owned(),
            ))),
            Some(_) if ca == wire::UNSUPPORTED => {
                Ok(Some(UnverifiedReason::Algorithm("an algorithm".to_owned())))
            }
            Some(trusted) if trusted.contains(&ca) => Ok(None),
            Some(_) => Err(ProbeOutcome::Untrusted(
                "not signed by the cluster's CA".to_owned(),
            )),
        }
    }

    /// The kept connection if it may be used, the version of the trusted CAs, and connections to
    /// drop.
    fn begin(
        &self,
        order: &ProbeRequest,
        now: Instant,
    ) -> (Option<KeptConnection>, u64, Vec<KeptConnection>) {
        let mut state = self.state();
        let unused =
            |kept: &KeptConnection| now.saturating_duration_since(kept.used) >= MAX_KEPT_IDLE;
        let old: Vec<Endpoint> = state
            .kept
            .iter()
            .filter(|(_, kept)| unused(kept))
            .map(|(endpoint, _)| *endpoint)
            .collect();
        let mut dropped: Vec<KeptConnection> = old
            .iter()
            .filter_map(|endpoint| state.kept.remove(endpoint))
            .collect();
        let kept = state.kept.remove(&order.endpoint);
        let serves = |kept: &KeptConnection| {
            !order.fresh && now < kept.renew && kept.server_name == order.server_name
        };
        let (kept, other) = match kept {
            Some(kept) if serves(&kept) => (Some(kept), None),
            other => (None, other),
        };
        dropped.extend(other);
        (kept, state.changes, dropped)
    }

    /// Keeps a connection, unless the trusted CAs have changed since it was verified.
    fn keep(&self, endpoint: Endpoint, kept: KeptConnection, changes: u64) {
        let mut state = self.state();
        let dropped = if state.changes == changes {
            state.kept.insert(endpoint, kept)
        } else {
            Some(kept)
        };
        drop(state);
        drop(dropped);
    }

    /// Records the probe for the invariants.
    fn note(
        &self,
        order: &ProbeRequest,
        at: u64,
        shown: Option<&ServerIdentity>,
        outcome: &ProbeOutcome,
    ) {
        let Some(run) = self.host.run else { return };
        let mut core = self.host.sim.core();
        let (now, endpoint) = (core.now, order.endpoint.addr());
        let answered = matches!(
            outcome,
            ProbeOutcome::Status {
                code: 200 | 401 | 403 | 429 | 500 | 503,
                ..
            }
        );
        let byte = answered
            || *outcome == ProbeOutcome::AnswerTimedOut && order.fresh
            || matches!(
                outcome,
                ProbeOutcome::NotTls
                    | ProbeOutcome::Untrusted(_)
                    | ProbeOutcome::WrongName(_)
                    | ProbeOutcome::Unverified { .. }
            );
        core.log.probes.push(Probe {
            at,
            machine: self.host.machine,
            run,
            endpoint,
            done: now,
            answered,
            byte,
        });
        if let Some(shown) = shown.filter(|_| answered) {
            core.log
                .verifications
                .entry((run, endpoint, shown.incarnation))
                .or_insert(now);
        }
    }

    /// Sends the request over the kept connection or a new one. Each phase has its own limit.
    async fn ask(
        &self,
        order: &ProbeRequest,
        kept: Option<KeptConnection>,
        measured: &mut Measurements,
    ) -> Result<(KeptConnection, u16), ProbeOutcome> {
        let limits = order.limits;
        if let Some(mut kept) = kept {
            let asked = Instant::now();
            kept.used = asked;
            let status = timeout(limits.answer, readyz(&mut kept))
                .await
                .map_err(|_| ProbeOutcome::AnswerTimedOut)?;
            let status = status.map_err(|_| ProbeOutcome::Stale)?;
            measured.rtt = Some(asked.elapsed());
            return Ok((kept, status));
        }
        let dialled = timeout(limits.dial, self.dial(order.endpoint.addr(), limits.dial)).await;
        let (stream, round_trip) = dialled
            .map_err(|_| ProbeOutcome::DialTimedOut)?
            .map_err(|error| of_error(&error))?;
        measured.rtt = Some(round_trip);
        let begun = Instant::now();
        let mut kept = self.greet(stream, order, measured).await?;
        measured.handshake = Some(begun.elapsed());
        let status = timeout(limits.answer, readyz(&mut kept))
            .await
            .map_err(|_| ProbeOutcome::AnswerTimedOut)?;
        Ok((kept, status.map_err(|error| of_error(&error))?))
    }

    /// Dials, and starts a further dial beside it each time a share of the limit has passed, as the
    /// real prober does.
    async fn dial(&self, to: SocketAddr, limit: Duration) -> io::Result<(SimStream, Duration)> {
        let dial = || async move {
            let begun = Instant::now();
            let owner = self.host.run.map_or(Owner::Task, Owner::Probe);
            let stream = self.host.dial(to, owner).await?;
            Ok((stream, begun.elapsed()))
        };
        let mut dials = FuturesUnordered::from_iter([dial()]);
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
                    dials.push(dial());
                }
            }
        }
    }

    async fn greet(
        &self,
        mut stream: SimStream,
        order: &ProbeRequest,
        measured: &mut Measurements,
    ) -> Result<KeptConnection, ProbeOutcome> {
        let hello = wire::client_hello(u64::MAX, true);
        stream
            .write_all(&hello)
            .await
            .map_err(|error| of_error(&error))?;
        measured.hello_bytes = u32::try_from(hello.len()).unwrap_or(u32::MAX);
        let mut read = Vec::new();
        let answer = timeout(order.limits.handshake, next_record(&mut stream, &mut read)).await;
        let hangs =
            |peer: AckState| peer.unacknowledged == Unacknowledged::Nothing && !peer.has_sent;
        let hung = || ProbeOutcome::HandshakeTimedOut {
            hung: stream.ack_state().is_none_or(hangs),
        };
        let (kind, content) = answer
            .map_err(|_| hung())?
            .map_err(|error| of_error(&error))?;
        let shown = wire::shown(&content)
            .filter(|_| kind == wire::HANDSHAKE)
            .ok_or(ProbeOutcome::NotTls)?;
        self.state().shown.insert(order.endpoint, shown.ca);
        self.verify(shown.ca)?;
        let now = Instant::now();
        // Jitter, so that a cluster's connections are not all renewed at the same moment.
        let spread = 1.0 + policy::PROBE_JITTER * rand::rng().random_range(-1.0..=1.0);
        let renew = now + policy::PROBE_CONNECTION_LIFETIME.mul_f64(spread);
        Ok(KeptConnection {
            stream,
            read,
            shown,
            server_name: order.server_name.clone(),
            used: now,
            renew,
        })
    }
}

/// Sends a ClientHello and reads the server's handshake.
async fn hello(mut stream: SimStream) -> Result<ServerIdentity, ProbeOutcome> {
    stream
        .write_all(&wire::client_hello(u64::MAX, true))
        .await
        .map_err(|error| of_error(&error))?;
    let mut read = Vec::new();
    let (kind, content) = next_record(&mut stream, &mut read)
        .await
        .map_err(|error| of_error(&error))?;
    wire::shown(&content)
        .filter(|_| kind == wire::HANDSHAKE)
        .ok_or(ProbeOutcome::NotTls)
}

async fn readyz(kept: &mut KeptConnection) -> io::Result<u16> {
    kept.stream
        .write_all(&Frame::ask(Verb::Readyz, 1).encode())
        .await?;
    loop {
        let (kind, content) = next_record(&mut kept.stream, &mut kept.read).await?;
        if let (wire::DATA, Some(frame)) = (kind, Frame::decode(&content))
            && frame.verb == Verb::Readyz
        {
            return Ok(frame.status);
        }
    }
}

fn of_error(error: &io::Error) -> ProbeOutcome {
    // This is how the modelled TLS reports data that is not TLS.
    if error.kind() == io::ErrorKind::InvalidData {
        return ProbeOutcome::NotTls;
    }
    match ConnectionError::from(error) {
        ConnectionError::Refused => ProbeOutcome::Refused,
        ConnectionError::TimedOut => ProbeOutcome::DialTimedOut,
        ConnectionError::Unreachable(why) => ProbeOutcome::Unreachable(why),
        ConnectionError::Local(why) => ProbeOutcome::LocalError(why),
    }
}

impl Prober for SimProber {
    fn probe(&self, order: ProbeRequest) -> BoxFuture<'_, ProbeResult> {
        Box::pin(self.run(order))
    }

    fn forget(&self, endpoint: Endpoint) {
        self.state().shown.remove(&endpoint);
        let forgotten = self.state().kept.remove(&endpoint);
        drop(forgotten);
    }
}
