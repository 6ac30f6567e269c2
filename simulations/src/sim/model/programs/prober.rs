//! The modelled prober: `GET /readyz` and pings, over modelled connections.

use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use futures_util::future::join_all;
use prismesh::internal::engine::event::{Certificate, ProbeOutcome, ProbeRequest, ProbeResult};
use prismesh::internal::probe::{KeptConnections, dial, main_failed_check};
use prismesh::internal::world::{BoxFuture, Clock, PingConnection, PingHandshake, Prober, Stream};
use tokio::io::{AsyncWrite as _, AsyncWriteExt as _};
use tokio::time::{Instant, timeout};

use super::next_record;
use crate::sim::model::mutator::Mutator;
use crate::sim::model::wire::{self, Frame, Sender, Verb};
use crate::sim::model::world::host::Host;

pub(crate) struct SimProber {
    host: Host,
    clock: Clock,
    kept: KeptConnections<Connection>,
}

/// A connection after its handshake.
struct Connection {
    stream: Box<dyn Stream>,
    read: Vec<u8>,
    unsent: Vec<u8>,
}

impl SimProber {
    pub(crate) fn new(host: Host, clock: Clock) -> SimProber {
        let kept = KeptConnections::default();
        SimProber { host, clock, kept }
    }

    async fn run(&self, request: ProbeRequest) -> ProbeResult {
        let sent = self.clock.now();
        let status = self.get_readyz(&request).await;
        let body = wire::readyz_body(*status.as_ref().unwrap_or(&0));
        let outcome = status.map(|status| ProbeOutcome::Status {
            code: if body.is_empty() { status } else { 500 },
            expired: false,
        });
        ProbeResult {
            endpoint: request.endpoint,
            sent,
            outcome: outcome.unwrap_or_else(|failure| failure),
            failed_check: main_failed_check(body.as_bytes()),
        }
    }

    async fn get_readyz(&self, request: &ProbeRequest) -> Result<u16, ProbeOutcome> {
        if let Some((opened, connection)) = self.kept.take(request) {
            let status = self.ask(request, opened, connection).await;
            if status != Err(ProbeOutcome::Closed) {
                return status;
            }
        }
        let (stream, _) = dial(&self.host, request).await?;
        let connection = self.handshake(stream, request).await?;
        self.ask(request, Instant::now(), connection).await
    }

    async fn ask(
        &self,
        request: &ProbeRequest,
        opened: Instant,
        mut connection: Connection,
    ) -> Result<u16, ProbeOutcome> {
        let frame = Frame::ask(Verb::Readyz, 1).encode();
        let exchange = async {
            connection.stream.write_all(&frame).await?;
            connection.receive(Verb::Readyz).await
        };
        let answer = timeout(request.limits.answer, exchange).await;
        let answer = answer.map_err(|_| ProbeOutcome::AnswerTimedOut)?;
        let status = answer.map_err(|_| ProbeOutcome::Closed)?;
        self.kept.keep(request, opened, connection);
        Ok(status)
    }

    async fn handshake(
        &self,
        mut stream: Box<dyn Stream>,
        request: &ProbeRequest,
    ) -> Result<Connection, ProbeOutcome> {
        let hello = wire::client_hello(Sender::Agent(self.host.machine), true);
        let mut read = Vec::new();
        let exchange = async {
            stream.write_all(&hello).await?;
            next_record(&mut stream, &mut read).await
        };
        let (kind, content) = timeout(request.limits.handshake, exchange)
            .await
            .map_err(|_| ProbeOutcome::HandshakeTimedOut)?
            .map_err(|error| of_error(&error))?;
        let shown = wire::shown(&content)
            .filter(|_| kind == wire::HANDSHAKE)
            .ok_or(ProbeOutcome::NotTls)?;
        if !shown.is_trusted {
            let reason = "not signed by the cluster's CA".to_owned();
            return Err(ProbeOutcome::Untrusted(reason));
        }
        Ok(Connection {
            stream,
            read,
            unsent: Vec::new(),
        })
    }
}

impl Connection {
    /// The status of the next answer with this verb. Cancel-safe.
    async fn receive(&mut self, verb: Verb) -> io::Result<u16> {
        loop {
            let (_, content) = next_record(&mut self.stream, &mut self.read).await?;
            if let Some(frame) = Frame::decode(&content).filter(|frame| frame.verb == verb) {
                return Ok(frame.status);
            }
        }
    }
}

impl PingConnection for Connection {
    fn send_ping(&mut self) {
        self.unsent = Frame::ask(Verb::Ping, 0).encode();
    }

    fn poll_answer(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.unsent)) {
                Ok(count) => drop(self.unsent.drain(..count)),
                Err(_) => return Poll::Ready(false),
            }
        }
        let answer = pin!(self.receive(Verb::Ping)).poll(cx);
        answer.map(|status| status.is_ok())
    }
}

fn of_error(error: &io::Error) -> ProbeOutcome {
    // This is how the modelled TLS reports data that is not TLS.
    match error.kind() {
        io::ErrorKind::InvalidData => ProbeOutcome::NotTls,
        _ => ProbeOutcome::Refused,
    }
}

impl Prober for SimProber {
    fn open_for_pings(
        &self,
        stream: Box<dyn Stream>,
        request: ProbeRequest,
    ) -> BoxFuture<'_, PingHandshake> {
        Box::pin(async move {
            let connection = self.handshake(stream, &request).await?;
            Ok((Certificate::Valid, Some(Box::new(connection) as _)))
        })
    }

    fn probe(&self, request: ProbeRequest) -> BoxFuture<'_, ProbeResult> {
        if self.host.sim.core().mutator == Some(Mutator::ProbesOften) {
            let copies = join_all((0..50).map(|_| self.run(request.clone())));
            return Box::pin(async { copies.await.swap_remove(0) });
        }
        Box::pin(self.run(request))
    }
}
