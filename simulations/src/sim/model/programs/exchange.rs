//! Modelled clients with long exchanges, so that faults happen during them. Each client can have a
//! twin, which does the same without prismesh, directly at the endpoint that prismesh chose.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::AsyncWriteExt;
use tokio::time::{sleep, timeout};

use super::client::{self, Session};
use super::next_record;
use crate::sim::model::log::{ClientEnd, ClientKind, ClientPair};
use crate::sim::model::wire::{Frame, Verb};
use crate::sim::model::world::host::Host;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExchangeKind {
    Watch,
    /// Sends 2 MB.
    Upload,
    /// Sends a request that takes 20 s.
    Long,
    /// Keeps its connection and sends a small request every 3 s.
    Kept,
}

pub(crate) const ALL: &[ExchangeKind] = &[
    ExchangeKind::Watch,
    ExchangeKind::Upload,
    ExchangeKind::Long,
    ExchangeKind::Kept,
];

/// Parts of an upload, their size and their interval.
const PARTS: u32 = 64;
const PART: usize = 32 * 1024;
const PART_INTERVAL: Duration = Duration::from_millis(100);
/// Duration of a watch or kept connection, in ms.
const DURATION: std::ops::Range<u64> = 20_000..60_000;
/// Request interval of a kept connection.
const REQUEST_INTERVAL: Duration = Duration::from_secs(3);
/// Request timeout of a kept connection. Uploads, long requests and watches have no timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

impl ExchangeKind {
    fn name(self) -> &'static str {
        match self {
            ExchangeKind::Watch => "watch",
            ExchangeKind::Upload => "upload",
            ExchangeKind::Long => "long request",
            ExchangeKind::Kept => "kept connection",
        }
    }
}

/// Runs one exchange after another, forever.
pub(crate) async fn exchanges(
    host: Host,
    to: SocketAddr,
    what: ExchangeKind,
    client_pairs: bool,
    mut rng: StdRng,
) {
    loop {
        sleep(Duration::from_millis(rng.random_range(0..2_000))).await;
        if !host.sim.core().state.machines[host.machine].up {
            continue;
        }
        // Both clients of a pair draw the same numbers.
        let drawn: u64 = rng.random();
        let Some(session) = client::open(&host, to, ClientKind::Exchange).await else {
            continue;
        };
        let proxied = session.number;
        tokio::join!(play(&host, session, what, drawn), async {
            if let Some(endpoint) = chosen(&host, proxied).filter(|_| client_pairs) {
                twin(&host, endpoint, what, drawn, proxied).await;
            }
        });
    }
}

/// The endpoint that serves a client's connection.
fn chosen(host: &Host, number: usize) -> Option<SocketAddr> {
    let core = host.sim.core();
    let upstream = core.log.clients[number].upstream?;
    Some(core.log.upstreams.get(&upstream)?.to)
}

async fn twin(host: &Host, endpoint: SocketAddr, what: ExchangeKind, drawn: u64, proxied: usize) {
    let Some(session) = client::open(host, endpoint, ClientKind::Twin).await else {
        return;
    };
    host.sim.core().log.client_pairs.push(ClientPair {
        proxied,
        direct: session.number,
        what: what.name(),
    });
    play(host, session, what, drawn).await;
}

async fn play(host: &Host, mut session: Session, what: ExchangeKind, drawn: u64) {
    let mut rng = StdRng::seed_from_u64(drawn);
    let life = Duration::from_millis(rng.random_range(DURATION));
    let done = match what {
        ExchangeKind::Upload => upload(&mut session).await,
        ExchangeKind::Long => session.ask(Verb::Long, 1).await,
        ExchangeKind::Kept => keep(&mut session, life).await,
        ExchangeKind::Watch => {
            watch(
                &mut session,
                if rng.random() {
                    Verb::Watch
                } else {
                    Verb::QuietWatch
                },
                life,
            )
            .await
        }
    };
    let end = match done {
        Ok(()) => ClientEnd::Done,
        Err(error) if error.kind() == io::ErrorKind::TimedOut => ClientEnd::GaveUp,
        Err(error) => client::of_error(&error),
    };
    client::ended(host, session.number, end);
}

async fn upload(session: &mut Session) -> io::Result<()> {
    for _ in 0..PARTS {
        session
            .stream
            .write_all(&Frame::ask(Verb::Part, 1).encode_with(PART))
            .await?;
        idle(session, PART_INTERVAL).await?;
    }
    session.ask(Verb::Get, 1).await
}

async fn keep(session: &mut Session, life: Duration) -> io::Result<()> {
    let mut request_time = Duration::ZERO;
    while request_time < life {
        timeout(REQUEST_TIMEOUT, session.ask(Verb::Get, 1))
            .await
            .map_err(|_| io::ErrorKind::TimedOut)??;
        idle(session, REQUEST_INTERVAL).await?;
        request_time += REQUEST_INTERVAL;
    }
    Ok(())
}

async fn watch(session: &mut Session, verb: Verb, life: Duration) -> io::Result<()> {
    session.ask(verb, 1).await?;
    idle(session, life).await
}

/// Reads and ignores data for this long.
async fn idle(session: &mut Session, life: Duration) -> io::Result<()> {
    let told = async {
        loop {
            let (_, content) = next_record(&mut session.stream, &mut session.read).await?;
            if Frame::decode(&content).is_some_and(|frame| frame.verb == Verb::GoAway) {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    };
    timeout(life, told).await.unwrap_or(Ok(()))
}
