//! Modelled clients whose connections end while bytes wait for one of the two ends.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use prismesh::internal::world::Stream;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use super::client::{self, Session};
use crate::sim::model::log::{ClientEnd, ClientKind};
use crate::sim::model::wire::{Frame, Verb};
use crate::sim::model::world::host::Host;

/// A download pauses for up to this many ticks. Some clients send a ping at each tick.
const MAX_PAUSE_TICKS: u32 = 80;
const TICK: Duration = Duration::from_millis(500);
/// Parts of an upload and their size: more than an apiserver that does not read can receive.
const PARTS: usize = 12;
const PART: usize = 32 * 1024;

/// Runs one download or upload after another, forever.
pub(crate) async fn pausing(host: Host, to: SocketAddr, mut rng: StdRng) {
    loop {
        sleep(Duration::from_millis(rng.random_range(1_000..6_000))).await;
        if !host.sim.core().state.machines[host.machine].up {
            continue;
        }
        let Some(mut session) = client::open(&host, to, ClientKind::Pausing).await else {
            continue;
        };
        let done = if rng.random() {
            download(&mut session, &mut rng).await
        } else {
            upload(&mut session, &mut rng).await
        };
        let end = done.map_or_else(|error| client::of_error(&error), |()| ClientEnd::Done);
        client::ended(&host, session.number, end);
    }
}

/// Asks for an answer after which the apiserver ends the connection, and pauses before it reads.
async fn download(session: &mut Session, rng: &mut StdRng) -> io::Result<()> {
    let verb = if rng.random() {
        Verb::AnswerAndClose
    } else {
        Verb::AnswerAndReset
    };
    let stream = &mut session.stream;
    stream.write_all(&Frame::ask(verb, 1).encode()).await?;
    let pings = rng.random();
    for _ in 0..rng.random_range(0..MAX_PAUSE_TICKS) {
        sleep(TICK).await;
        if pings {
            stream
                .write_all(&Frame::ask(Verb::Ping, 0).encode())
                .await?;
        }
    }
    match stream.read_to_end(&mut Vec::new()).await {
        Err(error) if verb == Verb::AnswerAndClose => Err(error),
        _ => Ok(()),
    }
}

/// Sends what the connection accepts within a tick. The caller then closes or resets the connection.
async fn upload(session: &mut Session, rng: &mut StdRng) -> io::Result<()> {
    if rng.random() {
        session.stream.reset_on_drop();
    }
    let parts = Frame::ask(Verb::Part, 1).encode_with(PART).repeat(PARTS);
    let sent = timeout(TICK, session.stream.write_all(&parts)).await;
    sent.unwrap_or(Ok(()))
}
