//! Sends HTTP/2 pings as the engine instructs with [`PingOrder`]s. Each endpoint has one task,
//! which owns that endpoint's ping connection.

use std::collections::BTreeMap;
use std::future::{pending, poll_fn};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::engine::event::{PingEvent, PingOrder, ProbeOutcome, ProbeRequest};
use crate::engine::policy::DIAL_TIMEOUT;
use crate::engine::{Endpoint, Event};
use crate::probe;
use crate::support::mutex::Mutex;
use crate::world::connection_error::ConnectionError;
use crate::world::{AckState, BoxFuture, PingConnection, PingHandshake, Stream, World};

/// A ping that is answered within this time was not retransmitted, because Linux retransmits after
/// 200 ms at the earliest (`TCP_RTO_MIN` in Linux's include/net/tcp.h). For such a ping, the TCP
/// retransmission counter need not be read.
const MIN_RETRANSMISSION_TIME: Duration = Duration::from_millis(100);

pub(crate) struct Pings {
    pub(crate) world: World,
    pub(crate) events: mpsc::Sender<Event>,
    /// Each endpoint's command channel and ping task. An unbounded channel is safe, because the
    /// engine sends only a few commands per second.
    pub(crate) tasks: BTreeMap<Endpoint, (mpsc::UnboundedSender<PingOrder>, AbortOnDropHandle<()>)>,
}

impl Pings {
    pub(crate) fn order(&mut self, endpoint: Endpoint, order: PingOrder) {
        let (orders, _) = self.tasks.entry(endpoint).or_insert_with(|| {
            let (orders, queue) = mpsc::unbounded_channel();
            let task = run(self.world.clone(), endpoint, queue, self.events.clone());
            (orders, AbortOnDropHandle::new(tokio::spawn(task)))
        });
        // Ignore a failed send: it means that the agent is shutting down.
        let _ = orders.send(order);
    }

    /// Closes the endpoint's connection.
    pub(crate) fn forget(&mut self, endpoint: Endpoint) {
        self.tasks.remove(&endpoint);
    }
}

async fn run(
    world: World,
    endpoint: Endpoint,
    mut orders: mpsc::UnboundedReceiver<PingOrder>,
    events: mpsc::Sender<Event>,
) {
    let mut task = PingTask {
        world: &world,
        endpoint,
        current: None,
        successor: None,
        dials: FuturesUnordered::new(),
    };
    while let Some(event) = task.next_event(&mut orders).await {
        let _ = events.send(Event::Ping(endpoint, event)).await;
    }
}

struct PingTask<'w> {
    world: &'w World,
    endpoint: Endpoint,
    current: Option<Connection>,
    /// The connection being opened to replace `current`: its socket, once TCP has connected, and
    /// the pending dial or handshake.
    successor: Option<(Option<SharedStream>, BoxFuture<'w, Progress>)>,
    /// Pending TCP dials that only test whether the endpoint is reachable.
    dials: FuturesUnordered<BoxFuture<'w, Option<PingEvent>>>,
}

struct Connection {
    pings: Box<dyn PingConnection>,
    socket: SharedStream,
    /// When the outstanding ping was sent.
    sent: Option<Instant>,
    /// The socket's TCP retransmission counter when it was last read.
    retransmissions: u32,
}

/// The result of one step in opening a ping connection: the TCP dial or the TLS handshake.
enum Progress {
    Dial(
        ProbeRequest,
        Result<(Box<dyn Stream>, Duration), ProbeOutcome>,
    ),
    Handshake(SharedStream, PingHandshake),
}

impl PingTask<'_> {
    /// Executes the engine's commands until there is an event to report. Returns [`None`] when the
    /// channel closes.
    async fn next_event(
        &mut self,
        orders: &mut mpsc::UnboundedReceiver<PingOrder>,
    ) -> Option<PingEvent> {
        loop {
            let answer = poll_fn(|cx| match &mut self.current {
                Some(current) => current.pings.poll_answer(cx),
                None => Poll::Pending,
            });
            let progress = async {
                match &mut self.successor {
                    Some((_, phase)) => phase.await,
                    None => pending().await,
                }
            };
            // Poll the connections before taking the next command, so that a queued ping is written
            // before `CheckAck` asks whether TCP has acknowledged it.
            let event = tokio::select! {
                biased;
                is_answered = answer => self.handle_answer(is_answered),
                progress = progress => Some(self.handle_progress(progress)),
                Some(event) = self.dials.next() => event,
                order = orders.recv() => self.carry_out(order?),
            };
            if event.is_some() {
                return event;
            }
        }
    }

    fn carry_out(&mut self, order: PingOrder) -> Option<PingEvent> {
        let net = &*self.world.net;
        match order {
            PingOrder::Connect(request) => {
                let dial = async move {
                    let dialled = probe::dial(net, &request).await;
                    Progress::Dial(request, dialled)
                };
                self.successor = Some((None, Box::pin(dial)));
            }
            PingOrder::Ping => {
                let current = self
                    .current
                    .as_mut()
                    .filter(|connection| connection.sent.is_none())?;
                current.sent = Some(Instant::now());
                current.pings.send_ping();
            }
            PingOrder::CheckAck => {
                let socket = match &self.current {
                    Some(current) => &current.socket,
                    None => self.successor.as_ref()?.0.as_ref()?,
                };
                let is_acknowledged = !socket.ack_state()?.has_unacknowledged;
                return is_acknowledged.then_some(PingEvent::Acknowledged);
            }
            PingOrder::Dial => {
                let dial = timeout(DIAL_TIMEOUT, net.connect(self.endpoint.addr()));
                self.dials.push(Box::pin(async {
                    match dial.await.ok()?.map_err(|error| (&error).into()) {
                        // Treat a local error, such as running out of ports, as success, so that
                        // the endpoint is not blamed for it.
                        Ok(_) | Err(ConnectionError::Local(_)) => Some(PingEvent::PathWorks),
                        Err(ConnectionError::Refused) => Some(PingEvent::DialRefused),
                        Err(_) => None,
                    }
                }));
            }
        }
        None
    }

    fn handle_answer(&mut self, is_answered: bool) -> Option<PingEvent> {
        if !is_answered {
            self.current = None;
            return Some(PingEvent::Closed);
        }
        let current = self.current.as_mut()?;
        let (took, before) = (current.sent.take()?.elapsed(), current.retransmissions);
        if took >= MIN_RETRANSMISSION_TIME {
            current.retransmissions = current.socket.retransmissions();
        }
        Some(PingEvent::Answered {
            took,
            was_retransmitted: current.retransmissions > before,
        })
    }

    fn handle_progress(&mut self, progress: Progress) -> PingEvent {
        self.successor = None;
        match progress {
            Progress::Dial(request, Ok((stream, rtt))) => {
                let socket = SharedStream(Arc::new(Mutex::new(stream)));
                let handshake = self
                    .world
                    .prober
                    .open_for_pings(Box::new(socket.clone()), request);
                let kept = socket.clone();
                let phase = async { Progress::Handshake(kept, handshake.await) };
                self.successor = Some((Some(socket), Box::pin(phase)));
                PingEvent::Dialled { rtt }
            }
            Progress::Handshake(socket, Ok((certificate, pings))) => {
                self.current = pings.map(|pings| Connection {
                    pings,
                    sent: None,
                    retransmissions: socket.retransmissions(),
                    socket,
                });
                PingEvent::Connected {
                    certificate,
                    has_http2: self.current.is_some(),
                }
            }
            Progress::Dial(_, Err(outcome)) | Progress::Handshake(_, Err(outcome)) => {
                PingEvent::ConnectFailed(outcome)
            }
        }
    }
}

/// A shared handle to a stream, so that the ping task can read TCP statistics while the TLS and
/// HTTP/2 libraries own the stream.
#[derive(Clone)]
struct SharedStream(Arc<Mutex<Box<dyn Stream>>>);

impl SharedStream {
    fn retransmissions(&self) -> u32 {
        self.ack_state().map_or(0, |acks| acks.retransmissions)
    }
}

impl Stream for SharedStream {
    fn reset_on_drop(&mut self) {
        self.0.lock().reset_on_drop();
    }

    fn ack_state(&self) -> Option<AckState> {
        self.0.lock().ack_state()
    }
}

impl AsyncRead for SharedStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_read(cx, buffer)
    }
}

impl AsyncWrite for SharedStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_shutdown(cx)
    }
}
