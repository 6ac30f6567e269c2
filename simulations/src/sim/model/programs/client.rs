//! Modelled clients of a node's local port: one connection per request, or one that stays open.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::io::AsyncWriteExt;
use tokio::time::{sleep, timeout};

use super::next_record;
use crate::sim::model::log::{ClientEnd, ClientKind};
use crate::sim::model::state::Ms;
use crate::sim::model::wire::{self, Frame, Verb};
use crate::sim::model::world::Sim;
use crate::sim::model::world::host::{Host, SimStream};
use crate::sim::model::world::tcp::Owner;

/// Dial timeout of client-go.
const DIAL_TIMEOUT: Duration = Duration::from_secs(30);
/// TLS handshake timeout of client-go.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Request timeout that most callers of client-go set.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct Session {
    pub(crate) stream: SimStream,
    pub(crate) read: Vec<u8>,
    /// Index in the log.
    pub(crate) number: usize,
    sim: Sim,
}

/// Connects and completes the handshake. The log has the result; [`None`] if it failed.
pub(crate) async fn open(host: &Host, to: SocketAddr, kind: ClientKind) -> Option<Session> {
    let number = {
        let mut core = host.sim.core();
        let now = core.now;
        core.log.client(now, host.machine, kind)
    };
    match handshake(host, to, number).await {
        Ok(session) => Some(session),
        Err(end) => {
            ended(host, number, end);
            None
        }
    }
}

async fn handshake(host: &Host, to: SocketAddr, number: usize) -> Result<Session, ClientEnd> {
    let dialled = timeout(DIAL_TIMEOUT, host.dial(to, Owner::Task))
        .await
        .map_err(|_| ClientEnd::GaveUp)?;
    let mut stream = dialled.map_err(|error| of_error(&error))?;
    host.sim.core().log.client_dialled(number, stream.conn);
    let offers_http2 = host.sim.core().log.clients[number].kind.is_http2();
    stream
        .write_all(&wire::client_hello(number as u64, offers_http2))
        .await
        .map_err(|error| of_error(&error))?;
    {
        let mut core = host.sim.core();
        let now = core.now;
        core.log.clients[number].hello = Some(now);
    }
    let mut read = Vec::new();
    let answer = timeout(HANDSHAKE_TIMEOUT, next_record(&mut stream, &mut read))
        .await
        .map_err(|_| ClientEnd::GaveUp)?;
    let (_, content) = answer.map_err(|error| of_error(&error))?;
    let mut core = host.sim.core();
    let now = core.now;
    let shown = wire::shown(&content);
    let upstream = shown.as_ref().map(|shown| core.log.front(shown.conn));
    let client = &mut core.log.clients[number];
    client.first_byte = Some(now);
    client.upstream = upstream;
    drop(core);
    if shown.is_some_and(|shown| shown.ca == wire::UNKNOWN_CA) {
        return Err(ClientEnd::Distrusts);
    }
    Ok(Session {
        stream,
        read,
        number,
        sim: host.sim.clone(),
    })
}

pub(crate) fn of_error(error: &io::Error) -> ClientEnd {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => ClientEnd::Refused,
        io::ErrorKind::UnexpectedEof => ClientEnd::Closed,
        _ => ClientEnd::Reset,
    }
}

/// Records how a client's connection ended.
pub(crate) fn ended(host: &Host, number: usize, end: ClientEnd) {
    let mut core = host.sim.core();
    let now = core.now;
    // Clients on a machine without power do not count as failed.
    let end = if core.state.machines[host.machine].up {
        end
    } else {
        ClientEnd::Over
    };
    let client = &mut core.log.clients[number];
    if client.ended.is_none() {
        client.ended = Some((now, end));
    }
    let core = &mut *core;
    core.trace.client(now, number, &core.log.clients[number]);
}

impl Session {
    pub(crate) async fn ask(&mut self, verb: Verb, stream: u32) -> io::Result<()> {
        self.sim.core().log.clients[self.number].awaits_answer = true;
        self.stream
            .write_all(&Frame::ask(verb, stream).encode())
            .await?;
        loop {
            let (_, content) = next_record(&mut self.stream, &mut self.read).await?;
            match Frame::decode(&content) {
                Some(frame) if (frame.verb, frame.stream) == (verb, stream) => {
                    self.sim.core().log.clients[self.number].awaits_answer = false;
                    return Ok(());
                }
                Some(frame) if frame.verb == Verb::GoAway => {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                _ => {}
            }
        }
    }
}

/// Opens a connection for each request, about every `every` ms, forever.
pub(crate) async fn fresh(host: Host, to: SocketAddr, every: Ms, mut rng: StdRng) {
    loop {
        sleep(Duration::from_millis(
            rng.random_range(every / 2..=every + every / 2),
        ))
        .await;
        if host.sim.core().state.machines[host.machine].up {
            tokio::spawn(one_request(host.clone(), to));
        }
    }
}

async fn one_request(host: Host, to: SocketAddr) {
    let Some(mut session) = open(&host, to, ClientKind::Fresh).await else {
        return;
    };
    let end = match timeout(REQUEST_TIMEOUT, session.ask(Verb::Get, 1)).await {
        Ok(Ok(())) => ClientEnd::Done,
        Ok(Err(error)) => of_error(&error),
        Err(_) => ClientEnd::GaveUp,
    };
    ended(&host, session.number, end);
}

/// Keeps one connection open and opens another when it ends. Of [`ClientKind::Steady`] about a
/// tenth is renewed per minute; the other kinds never close by themselves.
pub(crate) async fn steady(host: Host, to: SocketAddr, kind: ClientKind, mut rng: StdRng) {
    loop {
        sleep(Duration::from_millis(rng.random_range(0..2_000))).await;
        if !host.sim.core().state.machines[host.machine].up {
            continue;
        }
        let Some(mut session) = open(&host, to, kind).await else {
            continue;
        };
        // Lifetimes are distributed exponentially, with a mean of ten minutes.
        let life = Duration::from_secs_f64(-600.0 * f64::ln(1.0 - rng.random::<f64>()));
        let end = tokio::select! {
            biased;
            watched = watch(&mut session) => watched.err().map_or(ClientEnd::Closed, |error| of_error(&error)),
            () = sleep(life), if kind == ClientKind::Steady => ClientEnd::Done,
        };
        ended(&host, session.number, end);
    }
}

async fn watch(session: &mut Session) -> io::Result<()> {
    session.ask(Verb::Watch, 1).await?;
    loop {
        let (_, content) = next_record(&mut session.stream, &mut session.read).await?;
        if Frame::decode(&content).is_some_and(|frame| frame.verb == Verb::GoAway) {
            return Ok(());
        }
    }
}

/// Pauses inside each request for so long that the apiserver seems not to answer, forever.
pub(crate) async fn stalling(host: Host, to: SocketAddr, mut rng: StdRng) {
    loop {
        sleep(Duration::from_millis(rng.random_range(1_000..9_000))).await;
        if let Some(mut session) = open(&host, to, ClientKind::Exchange).await {
            let done = stall(&mut session).await;
            let end = done.map_or_else(|error| of_error(&error), |()| ClientEnd::Done);
            ended(&host, session.number, end);
        }
    }
}

async fn stall(session: &mut Session) -> io::Result<()> {
    for pause in [8_500, 1_500] {
        session
            .stream
            .write_all(&Frame::ask(Verb::Part, 1).encode())
            .await?;
        sleep(Duration::from_millis(pause)).await;
    }
    session.ask(Verb::Get, 1).await
}
