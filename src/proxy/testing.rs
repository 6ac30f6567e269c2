//! An in-memory network for the proxy's tests: scripted upstreams, and clients.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadBuf};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use super::Proxy;
use crate::engine::event::HealthState;
use crate::engine::{Endpoint, Event, Routing, Source, Upstream, policy};
use crate::world::testing::Unused;
use crate::world::{BoxFuture, Clock, Listener, Net, Origin, Stream, World};

/// How an upstream behaves.
#[derive(Clone, Copy, Debug)]
pub(super) enum Behaviour {
    /// Answers a ClientHello with a handshake record that contains the upstream's port, then
    /// echoes.
    Answers,
    /// Answers a ClientHello, but echoes nothing.
    AnswersOnce,
    /// Answers after a delay, then echoes.
    AnswersAfter(Duration),
    /// Answers a ClientHello, and closes after a delay.
    AnswersAndClosesAfter(Duration),
    /// Accepts the connection after a delay, then answers and echoes.
    ConnectsAfter(Duration),
    /// Echoes everything, including the ClientHello, without sending a handshake record first.
    Echoes,
    /// Accepts and sends nothing.
    Silent,
    Refuses,
    /// Dials time out.
    DropsPackets,
    /// Closes after the first bytes from the client.
    Closes,
    /// Accepts, and closes after a delay.
    ClosesAfter(Duration),
    /// Resets after the first bytes from the client.
    Resets,
    /// Answers with a TLS alert.
    SendsAlert,
    /// Answers in plain text.
    SpeaksPlainText,
    /// Dials fail because this node lacks memory.
    LocalError,
    /// A load balancer: each dial gets the next of these behaviours.
    RoundRobin(&'static [Behaviour]),
}

/// One dial, and what became of the connection.
#[derive(Clone, Debug)]
pub(super) struct DialRecord {
    pub(super) port: u16,
    pub(super) at: Duration,
    pub(super) received: Vec<u8>,
    /// How the proxy closed the connection.
    pub(super) end: Option<StreamEnd>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamEnd {
    Closed,
    Reset,
}

/// The network of scripted upstreams, which are identified by their port.
pub(super) struct FakeNet {
    start: Instant,
    behaviours: Mutex<BTreeMap<u16, Behaviour>>,
    dials: Arc<Mutex<Vec<DialRecord>>>,
    /// How often the proxy has asked for a client's origin.
    pub(super) look_ups: Arc<AtomicUsize>,
}

/// A proxy in front of scripted upstreams.
pub(super) struct Fixture {
    pub(super) net: Arc<FakeNet>,
    pub(super) proxy: Proxy,
    pub(super) clock: Clock,
    pub(super) routing: watch::Sender<Arc<Routing>>,
    pub(super) incoming: mpsc::UnboundedSender<io::Result<MemStream>>,
    events: mpsc::Receiver<Event>,
}

pub(super) const ATTEMPT_DELAY: Duration = Duration::from_millis(50);
pub(super) const FIRST_BYTE_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub(super) fn endpoint(port: u16) -> Endpoint {
    SocketAddr::from(([10, 0, 0, 1], port)).into()
}

/// Builds an upstream list in which all are ready. `ports` is in order of preference.
pub(super) fn ready(ports: &[u16]) -> Arc<Routing> {
    ranked(
        &ports
            .iter()
            .map(|port| (*port, HealthState::Ready))
            .collect::<Vec<_>>(),
    )
}

/// Builds an upstream list from (port, health state) pairs, in order of preference.
pub(super) fn ranked(upstreams: &[(u16, HealthState)]) -> Arc<Routing> {
    let upstream = |(group, (port, state)): (u32, &(u16, HealthState))| Upstream {
        endpoint: endpoint(*port),
        state: *state,
        is_answering: *state <= HealthState::NotReady,
        is_available: group == 0,
        has_late_pings: false,
        group,
        rtt: None,
        attempt_delay: ATTEMPT_DELAY,
        dial_timeout: policy::DIAL_TIMEOUT,
        first_byte_timeout: FIRST_BYTE_TIMEOUT,
        sources: vec![Source::Static],
    };
    Arc::new(Routing {
        upstreams: (0..).zip(upstreams).map(upstream).collect(),
        holds_resets: false,
    })
}

/// Builds a list of ready upstreams, and marks the one on port `load_balancer` as a load balancer.
pub(super) fn with_load_balancer(load_balancer: u16, ports: &[u16]) -> Arc<Routing> {
    let mut routing = Arc::unwrap_or_clone(ready(ports));
    for upstream in routing
        .upstreams
        .iter_mut()
        .filter(|upstream| upstream.endpoint == endpoint(load_balancer))
    {
        upstream.sources = vec![Source::LoadBalancer];
    }
    routing.into()
}

impl Fixture {
    /// Starts a proxy with these upstreams, all marked ready, in order of preference.
    pub(super) fn new(behaviours: &[(u16, Behaviour)]) -> Fixture {
        Fixture::with_limits(behaviours, 100, 1000)
    }

    pub(super) fn with_limits(
        behaviours: &[(u16, Behaviour)],
        max_connections: usize,
        max_events: usize,
    ) -> Fixture {
        let ports: Vec<u16> = behaviours.iter().map(|(port, _)| *port).collect();
        let behaviours = Mutex::new(behaviours.iter().copied().collect());
        let net = Arc::new(FakeNet {
            start: Instant::now(),
            behaviours,
            dials: Arc::default(),
            look_ups: Arc::default(),
        });
        let (routing, routing_receiver) = watch::channel(ready(&ports));
        let (incoming, accepted) = mpsc::unbounded_channel();
        let (event_sender, events) = mpsc::channel(max_events);
        let clock = Clock::start();
        let world = World {
            datagram: Arc::new(Unused),
            net: net.clone(),
            prober: Arc::new(Unused),
            resolver: Arc::new(Unused),
            store: Arc::new(Unused),
            wall: Arc::new(Unused),
            clock,
        };
        let listener = Box::new(MemListener(tokio::sync::Mutex::new(accepted)));
        let proxy = Proxy::start(
            &world,
            vec![listener],
            routing_receiver,
            max_connections,
            event_sender,
        );
        Fixture {
            net,
            proxy,
            clock,
            routing,
            incoming,
            events,
        }
    }

    /// A client in this cgroup that has sent `hello`.
    pub(super) async fn dial_from(&self, cgroup: u64, hello: &[u8]) -> MemStream {
        let (mut near, mut far) = pair();
        far.origin = Some((Origin { cgroup, user: 0 }, self.net.look_ups.clone()));
        self.incoming.send(Ok(far)).expect("the listener is open");
        near.write_all(hello).await.expect("written");
        near
    }

    /// A client that has connected and sent nothing.
    pub(super) fn client(&self) -> MemStream {
        let (near, far) = pair();
        self.incoming.send(Ok(far)).expect("the listener is open");
        near
    }

    /// A client that has sent a ClientHello.
    pub(super) async fn client_with_hello(&self) -> MemStream {
        let mut client = self.client();
        client.write_all(&hello()).await.expect("written");
        client
    }

    /// A client that was answered, and the port of its upstream.
    pub(super) async fn served_client(&self) -> (MemStream, u16) {
        let mut client = self.client_with_hello().await;
        let answer = tokio::time::timeout(ms(600_000), read_answer(&mut client)).await;
        let port = answer.expect("no endless wait").expect("an answer");
        (client, port)
    }

    /// The number of clients in the wait queue.
    pub(super) fn clients_waiting(&self) -> u32 {
        self.proxy.shared.wait_queue.len()
    }

    pub(super) async fn until_a_client_waits(&self) {
        while self.clients_waiting() == 0 {
            sleep(ms(1)).await;
        }
    }

    /// Established connections per upstream, omitting upstreams with none.
    pub(super) fn connections(&self) -> BTreeMap<Endpoint, u32> {
        self.proxy
            .shared
            .clients
            .watch_connections()
            .borrow()
            .clone()
    }

    /// The events that the proxy has emitted since the last call.
    pub(super) fn all_events(&mut self) -> Vec<Event> {
        std::iter::from_fn(|| self.events.try_recv().ok()).collect()
    }

    /// The ports of the upstreams that the proxy has reported as failing since the last call.
    pub(super) fn failures(&mut self) -> Vec<u16> {
        let observation = |event| match event {
            Event::ClientFailed(endpoint) => Some(endpoint.addr().port()),
            _ => None,
        };
        self.all_events()
            .into_iter()
            .filter_map(observation)
            .collect()
    }
}

impl FakeNet {
    pub(super) fn set_behaviour(&self, port: u16, behaviour: Behaviour) {
        self.behaviours
            .lock()
            .expect("not poisoned")
            .insert(port, behaviour);
    }

    /// All dials so far, in order.
    pub(super) fn dials(&self) -> Vec<DialRecord> {
        self.dials.lock().expect("not poisoned").clone()
    }

    /// The ports of all dials so far, in order.
    pub(super) fn dialled_ports(&self) -> Vec<u16> {
        self.dials().iter().map(|dial| dial.port).collect()
    }

    pub(super) fn dials_to(&self, port: u16) -> Vec<DialRecord> {
        self.dials()
            .into_iter()
            .filter(|dial| dial.port == port)
            .collect()
    }
}

/// The handshake record with which the upstream at this port answers.
pub(super) fn server_hello(port: u16) -> [u8; 7] {
    let [high, low] = port.to_be_bytes();
    [22, 3, 3, 0, 2, high, low]
}

pub(super) const ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 40];

/// Reads an upstream's answer, and returns the port of the upstream.
pub(super) async fn read_answer(client: &mut MemStream) -> io::Result<u16> {
    let mut answer = [0; 7];
    client.read_exact(&mut answer).await?;
    assert_eq!(answer[..5], [22, 3, 3, 0, 2]);
    Ok(u16::from_be_bytes([answer[5], answer[6]]))
}

/// Reads until the connection is closed. Returns the bytes, and how it was closed.
pub(super) async fn read_to_close(stream: &mut MemStream) -> (Vec<u8>, StreamEnd) {
    let mut bytes = Vec::new();
    let end = if stream.read_to_end(&mut bytes).await.is_ok() {
        StreamEnd::Closed
    } else {
        StreamEnd::Reset
    };
    (bytes, end)
}

/// A ClientHello with these extensions.
pub(super) fn hello_with(extensions: &[u16]) -> Vec<u8> {
    let encoded = extensions
        .iter()
        .map(|kind| [&kind.to_be_bytes()[..], &[0, 1, 9]].concat());
    hello_ending_in(&encoded.collect::<Vec<_>>().concat())
}

/// A ClientHello that offers `h2`. It is padded, because a fake upstream waits for as many bytes as
/// [`hello`] has.
pub(super) fn hello_offering_http2() -> Vec<u8> {
    hello_ending_in(b"\0\x10\0\x05\0\x03\x02h2\0\x15\0\0")
}

pub(super) fn hello_ending_in(extensions: &[u8]) -> Vec<u8> {
    let mut body = vec![3, 3];
    body.extend([7; 32]);
    body.push(0);
    body.extend([0, 2, 0x13, 0x01, 1, 0]);
    let length = u16::try_from(extensions.len()).expect("few");
    body.extend(length.to_be_bytes());
    body.extend(extensions);
    let length = u16::try_from(body.len()).expect("short");
    let mut record = vec![22, 3, 1];
    record.extend((length + 4).to_be_bytes());
    record.extend([1, 0]);
    record.extend(length.to_be_bytes());
    record.extend(body);
    record
}

pub(super) fn hello() -> Vec<u8> {
    hello_with(&[0, 43])
}

impl Net for FakeNet {
    fn listen(&self, _: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }

    fn connect(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        let scripted = self
            .behaviours
            .lock()
            .expect("not poisoned")
            .get(&to.port())
            .copied();
        let mut behaviour = scripted.unwrap_or(Behaviour::DropsPackets);
        if let Behaviour::RoundRobin(backends) = behaviour {
            behaviour = backends[self.dials_to(to.port()).len() % backends.len()];
        }
        let index = {
            let mut dials = self.dials.lock().expect("not poisoned");
            dials.push(DialRecord {
                port: to.port(),
                at: self.start.elapsed(),
                received: Vec::new(),
                end: None,
            });
            dials.len() - 1
        };
        let dials = self.dials.clone();
        Box::pin(async move {
            match behaviour {
                Behaviour::Refuses => return Err(io::ErrorKind::ConnectionRefused.into()),
                Behaviour::DropsPackets => std::future::pending().await,
                Behaviour::LocalError => return Err(io::ErrorKind::OutOfMemory.into()),
                Behaviour::ConnectsAfter(delay) => sleep(delay).await,
                _ => {}
            }
            let (near, far) = pair();
            tokio::spawn(
                FakeUpstream {
                    port: to.port(),
                    stream: far,
                    dials,
                    index,
                }
                .run(behaviour),
            );
            Ok(Box::new(near) as Box<dyn Stream>)
        })
    }
}

struct FakeUpstream {
    port: u16,
    stream: MemStream,
    dials: Arc<Mutex<Vec<DialRecord>>>,
    index: usize,
}

impl FakeUpstream {
    async fn run(mut self, behaviour: Behaviour) {
        match behaviour {
            Behaviour::Closes => drop(self.read().await),
            Behaviour::ClosesAfter(delay) => sleep(delay).await,
            Behaviour::Resets => {
                self.read().await;
                self.stream.reset_on_drop();
            }
            Behaviour::Silent => while self.read().await.is_some() {},
            Behaviour::Echoes => self.echo().await,
            Behaviour::SendsAlert => {
                self.read().await;
                let _ = self.stream.write_all(&ALERT).await;
                while self.read().await.is_some() {}
            }
            Behaviour::SpeaksPlainText => {
                self.read().await;
                let _ = self
                    .stream
                    .write_all(b"HTTP/1.0 400 Bad Request\r\n\r\n")
                    .await;
                while self.read().await.is_some() {}
            }
            Behaviour::AnswersOnce => {
                self.answer(Duration::ZERO).await;
                while self.read().await.is_some() {}
            }
            Behaviour::AnswersAndClosesAfter(delay) => {
                self.answer(Duration::ZERO).await;
                sleep(delay).await;
            }
            Behaviour::AnswersAfter(delay) => {
                self.answer(delay).await;
                self.echo().await;
            }
            _ => {
                self.answer(Duration::ZERO).await;
                self.echo().await;
            }
        }
    }

    async fn answer(&mut self, delay: Duration) {
        let mut received = 0;
        while received < hello().len() {
            match self.read().await {
                Some(bytes) => received += bytes.len(),
                None => return,
            }
        }
        sleep(delay).await;
        let _ = self.stream.write_all(&server_hello(self.port)).await;
    }

    async fn echo(&mut self) {
        while let Some(bytes) = self.read().await {
            let _ = self.stream.write_all(&bytes).await;
        }
        let _ = self.stream.shutdown().await;
    }

    async fn read(&mut self) -> Option<Vec<u8>> {
        let mut bytes = vec![0; 4096];
        let read = self.stream.read(&mut bytes).await;
        let mut dials = self.dials.lock().expect("not poisoned");
        let dial = dials.get_mut(self.index).expect("recorded");
        match read {
            Ok(0) => dial.end = Some(StreamEnd::Closed),
            Err(_) => dial.end = Some(StreamEnd::Reset),
            Ok(count) => {
                bytes.truncate(count);
                dial.received.extend(&bytes);
                return Some(bytes);
            }
        }
        None
    }
}

/// A connection in memory that can be reset.
#[derive(Debug)]
pub(super) struct MemStream {
    pipe: DuplexStream,
    resets: bool,
    origin: Option<(Origin, Arc<AtomicUsize>)>,
    reset_here: Arc<AtomicBool>,
    reset_there: Arc<AtomicBool>,
}

/// Both ends of a connection.
pub(super) fn pair() -> (MemStream, MemStream) {
    let (near, far) = tokio::io::duplex(64 * 1024);
    let (one, other) = (
        Arc::new(AtomicBool::new(false)),
        Arc::new(AtomicBool::new(false)),
    );
    let near = MemStream {
        pipe: near,
        resets: false,
        origin: None,
        reset_here: one.clone(),
        reset_there: other.clone(),
    };
    (
        near,
        MemStream {
            pipe: far,
            resets: false,
            origin: None,
            reset_here: other,
            reset_there: one,
        },
    )
}

impl Drop for MemStream {
    fn drop(&mut self) {
        self.reset_here.store(self.resets, Ordering::SeqCst);
    }
}

impl AsyncRead for MemStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.pipe).poll_read(cx, buffer);
        if read.is_ready()
            && buffer.filled().len() == before
            && self.reset_there.load(Ordering::SeqCst)
        {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        read
    }
}

impl AsyncWrite for MemStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.pipe).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipe).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipe).poll_shutdown(cx)
    }
}

impl Stream for MemStream {
    fn reset_on_drop(&mut self) {
        self.resets = true;
    }

    fn origin(&self) -> Option<Origin> {
        let (origin, look_ups) = self.origin.as_ref()?;
        look_ups.fetch_add(1, Ordering::SeqCst);
        Some(*origin)
    }
}

struct MemListener(tokio::sync::Mutex<mpsc::UnboundedReceiver<io::Result<MemStream>>>);

impl Listener for MemListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(endpoint(7445).addr())
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn Stream>, SocketAddr)>> {
        Box::pin(async {
            match self.0.lock().await.recv().await {
                Some(visitor) => Ok((Box::new(visitor?) as Box<dyn Stream>, endpoint(1).addr())),
                None => std::future::pending().await,
            }
        })
    }

    fn try_accept(&self) -> io::Result<Option<(Box<dyn Stream>, SocketAddr)>> {
        let Some(Ok(visitor)) = self
            .0
            .try_lock()
            .ok()
            .map(|mut visitors| visitors.try_recv())
        else {
            return Ok(None);
        };
        Ok(Some((Box::new(visitor?), endpoint(1).addr())))
    }
}
