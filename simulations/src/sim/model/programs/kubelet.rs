//! A kubelet's connection to the API: one HTTP/2 connection for its watches and its node lease,
//! with client-go's pings.
//!
//! The first request without a connection dials, and the others share the new one. The lease is
//! retried within 7 s, so it restores the connection long before the watches would, which wait up
//! to 30 s.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep_until};

use super::client::{self, Session};
use super::next_record;
use crate::sim::model::log::{ClientEnd, ClientKind};
use crate::sim::model::wire::{Frame, Verb};
use crate::sim::model::world::host::Host;

/// Interval of lease renewals.
const LEASE_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout of a renewal.
const LEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// A ping is sent after this time without data.
const PING_IDLE: Duration = Duration::from_secs(30);
/// Without an answer to a ping, the connection is closed after this time.
const PING_TIMEOUT: Duration = Duration::from_secs(15);
/// Backoff of watches (client-go's reflector): first and maximum.
const WATCH_BACKOFF: (Duration, Duration) = (Duration::from_millis(800), Duration::from_secs(30));
/// Backoff of the lease (client-go's lease controller): first and maximum.
const LEASE_BACKOFF: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(7));
const WATCHES: u32 = 3;
/// Stream numbers of the lease and of pings.
const LEASE: u32 = 100;
const PING: u32 = 101;

/// A retry with exponential backoff.
struct Backoff {
    first: Duration,
    max: Duration,
    pause: Duration,
    next: Instant,
}

impl Backoff {
    fn new((first, max): (Duration, Duration)) -> Backoff {
        Backoff {
            first,
            max,
            pause: Duration::ZERO,
            next: Instant::now(),
        }
    }

    fn due(&self) -> bool {
        self.next <= Instant::now()
    }

    fn failed(&mut self, rng: &mut StdRng) {
        self.pause = if self.pause.is_zero() {
            self.first
        } else {
            (2 * self.pause).min(self.max)
        };
        self.next = Instant::now() + self.pause.mul_f64(rng.random_range(0.5..=1.0));
    }

    fn done(&mut self, next: Duration) {
        self.pause = Duration::ZERO;
        self.next = Instant::now() + next;
    }
}

pub(crate) async fn kubelet(host: Host, to: SocketAddr, mut rng: StdRng) {
    let (mut watches, mut lease) = (Backoff::new(WATCH_BACKOFF), Backoff::new(LEASE_BACKOFF));
    loop {
        sleep_until(watches.next.min(lease.next)).await;
        if !host.sim.core().state.machines[host.machine].up {
            // After a boot the kubelet is a new process without backoff.
            let soon = WATCH_BACKOFF.0.mul_f64(rng.random_range(0.5..=1.0));
            watches.done(soon);
            lease.done(soon);
            continue;
        }
        let begun = Instant::now();
        if let Some(mut session) = client::open(&host, to, ClientKind::Kubelet).await {
            let end = live(&host, &mut session, watches.next, &mut lease).await;
            client::ended(&host, session.number, end);
        }
        if begun.elapsed() > watches.max {
            watches.done(Duration::ZERO);
        }
        for tries in [&mut watches, &mut lease]
            .into_iter()
            .filter(|tries| tries.due())
        {
            tries.failed(&mut rng);
        }
    }
}

/// Uses the connection until it ends.
async fn live(
    host: &Host,
    session: &mut Session,
    watching: Instant,
    lease: &mut Backoff,
) -> ClientEnd {
    match talk(host, session, watching, lease).await {
        Err(error) if error.kind() == io::ErrorKind::TimedOut => ClientEnd::GaveUp,
        Err(error) => client::of_error(&error),
        Ok(()) => ClientEnd::Done,
    }
}

async fn talk(
    host: &Host,
    session: &mut Session,
    watching: Instant,
    lease: &mut Backoff,
) -> io::Result<()> {
    let mut heard = Instant::now();
    let mut pinged: Option<Instant> = None;
    let mut renewal_sent: Option<Instant> = None;
    let mut watches = 0;
    loop {
        let silence = pinged.map_or(heard + PING_IDLE, |pinged| pinged + PING_TIMEOUT);
        let lease_due =
            renewal_sent.map_or(lease.next, |renewal_sent| renewal_sent + LEASE_TIMEOUT);
        tokio::select! {
            biased;
            record = next_record(&mut session.stream, &mut session.read) => {
                let (_, content) = record?;
                heard = Instant::now();
                pinged = None;
                match Frame::decode(&content) {
                    Some(frame) if matches!(frame.verb, Verb::GoAway | Verb::NoMore) => return Ok(()),
                    Some(frame) if frame.stream == LEASE => {
                        if frame.status == 200 {
                            renewed(host);
                            lease.done(LEASE_INTERVAL);
                        }
                        renewal_sent = None;
                    }
                    _ => {}
                }
            }
            () = sleep_until(watching), if watches < WATCHES => {
                watches += 1;
                session.stream.write_all(&Frame::ask(Verb::Watch, watches).encode()).await?;
            }
            () = sleep_until(lease_due) => {
                // A renewal without an answer is sent again at once.
                renewal_sent = Some(Instant::now());
                session.stream.write_all(&Frame::ask(Verb::Lease, LEASE).encode()).await?;
            }
            () = sleep_until(silence) => {
                if pinged.is_some() {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                pinged = Some(Instant::now());
                session.stream.write_all(&Frame::ask(Verb::Ping, PING).encode()).await?;
            }
        }
    }
}

fn renewed(host: &Host) {
    let mut core = host.sim.core();
    let now = core.now;
    core.log.leases.entry(host.machine).or_default().push(now);
}
