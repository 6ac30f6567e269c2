//! The modelled prober: `GET /readyz` over a modelled connection, which it keeps between probes
//! like the real prober.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use prismesh::internal::engine::event::{ProbeOutcome, ProbeRequest, ProbeResult};
use prismesh::internal::engine::liveness::{AckState, Unacknowledged};
use prismesh::internal::engine::{Endpoint, policy};
use prismesh::internal::world::connection_error::ConnectionError;
use prismesh::internal::world::{BoxFuture, Clock, Prober, Stream as _};
use rand::RngExt;
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, interval_at, timeout};

use super::next_record;
use crate::sim::model::mutator::Mutator;
use crate::sim::model::wire::{self, Frame, Sender, Verb};
use crate::sim::model::world::host::{Host, SimStream};
use crate::sim::model::world::tcp::Owner;

pub(crate) struct SimProber {
    host: Host,
    clock: Clock,
    kept: Mutex<BTreeMap<Endpoint, KeptConnection>>,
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
    server_name: Option<String>,
    used: Instant,
    renew: Instant,
}

/// A connection that no probe used for this long belongs to an endpoint that is no longer probed.
const MAX_KEPT_IDLE: Duration = Duration::from_secs(2 * policy::MAX_KEPT_PROBE_INTERVAL.as_secs());

impl SimProber {
    pub(crate) fn new(host: Host, clock: Clock) -> SimProber {
        let kept = Mutex::default();
        SimProber { host, clock, kept }
    }

    fn kept(&self) -> MutexGuard<'_, BTreeMap<Endpoint, KeptConnection>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn run(&self, order: ProbeRequest) -> ProbeResult {
        let begun = Instant::now();
        self.kept()
            .retain(|_, kept| begun - kept.used < MAX_KEPT_IDLE);
        let kept = self.kept().remove(&order.endpoint).filter(|kept| {
            !order.fresh && begun < kept.renew && kept.server_name == order.server_name
        });
        let fresh = kept.is_none();
        let mut measured = Measurements::default();
        let mut has_lost_etcd = false;
        let outcome = match self.ask(&order, kept, &mut measured).await {
            Err(outcome) => outcome,
            Ok((kept, status)) => {
                has_lost_etcd = status == wire::ETCD_FAILED;
                if order.keep {
                    self.kept().insert(order.endpoint, kept);
                }
                ProbeOutcome::Status {
                    code: if has_lost_etcd { 500 } else { status },
                    expired: false,
                }
            }
        };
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
        let hello = wire::client_hello(Sender::Agent(self.host.machine), true);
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
        if !shown.is_trusted {
            let reason = "not signed by the cluster's CA".to_owned();
            return Err(ProbeOutcome::Untrusted(reason));
        }
        let now = Instant::now();
        // Jitter, so that a cluster's connections are not all renewed at the same moment.
        let spread = 1.0 + policy::PROBE_JITTER * rand::rng().random_range(-1.0..=1.0);
        let renew = now + policy::PROBE_CONNECTION_LIFETIME.mul_f64(spread);
        Ok(KeptConnection {
            stream,
            read,
            server_name: order.server_name.clone(),
            used: now,
            renew,
        })
    }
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
        if self.host.sim.core().mutator == Some(Mutator::ProbesOften) {
            let copies = join_all((0..50).map(|_| self.run(order.clone())));
            return Box::pin(async { copies.await.swap_remove(0) });
        }
        Box::pin(self.run(order))
    }

    fn forget(&self, endpoint: Endpoint) {
        self.kept().remove(&endpoint);
    }
}
