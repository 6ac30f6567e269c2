//! Modelled clients of the API, with the default times of client-go.
//!
//! A client keeps its watches and its lease on one connection. After a GOAWAY, the watches stay
//! there until that connection ends, and the renewals move to a new one.
//!
//! A client that has lost its only connection dials once for each watch. It uses the first
//! connection that is ready, closes the others after their handshakes, and ignores their errors. If
//! all its dials fail, it tries again about a second later.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use tokio::io::AsyncReadExt as _;
use tokio::sync::{Mutex, Notify, OwnedMutexGuard};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::session::Session;
use crate::sim::model::log::{self, Answer, ClientKind, Connection, End, Latency, Request};
use crate::sim::model::mutator::Mutator;
use crate::sim::model::state::{Cgroups, Mode, Ms, PROXY, Phase, ProcessState, State, api_address};
use crate::sim::model::wire::{self, Sender, Verb};
use crate::sim::model::world::host::Host;
use crate::sim::model::world::tcp::Owner;
use crate::sim::model::world::{Core, PodConnection};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest pause before a client connects again, in ms.
const MAX_RECONNECT_DELAY: Ms = 2_000;
/// After this silence a client with HTTP/2 sends a ping. It gives up after [`PING_TIMEOUT`] more.
const PING_AFTER: Duration = Duration::from_secs(30);
const PING_TIMEOUT: Duration = Duration::from_secs(15);
/// A failed apiserver leaves the Service `kubernetes` after this time in ms. We measured 15 to 23 s.
const UNLISTED_AFTER: Ms = 15_000;

/// Held by the connection that renews a client's lease. The value is the time of the first attempt
/// at a renewal that has not succeeded yet, possibly on an earlier connection.
type Renewing = OwnedMutexGuard<Option<Ms>>;

#[derive(Clone)]
pub(crate) struct Client {
    host: Host,
    kind: ClientKind,
    watches: u16,
    owner: Owner,
    /// Index into the clients of the log.
    id: usize,
    /// Locked by the connection that carries the client's watch.
    watching: Arc<Mutex<()>>,
}

impl Client {
    pub(crate) fn new(host: Host, kind: ClientKind, watches: u16, cgroups: Cgroups) -> Client {
        let mut core = host.sim.core();
        let (id, now) = (core.log.clients.len(), core.now);
        core.log.clients.push(log::Client {
            node: host.machine,
            kind,
            renewals: vec![now],
            renewal_latencies: Vec::new(),
            events: vec![now],
        });
        drop(core);
        Client {
            host,
            kind,
            watches,
            owner: match cgroups {
                Cgroups::Own => Owner::Cgroup(id as u64),
                Cgroups::Shared => Owner::Cgroup(0),
                Cgroups::Unknown => Owner::Task,
            },
            id,
            watching: Arc::default(),
        }
    }

    /// Opens a connection for each request, about every `interval` ms, forever.
    pub(crate) async fn send_requests(self, interval: Ms) {
        let mut rng = self.rng();
        loop {
            let pause = rng.random_range(interval.div_ceil(2)..=interval + interval / 2);
            sleep(Duration::from_millis(pause)).await;
            if self.has_power() {
                tokio::spawn(self.clone().send_request());
            }
        }
    }

    async fn send_request(self) {
        let index = {
            let mut core = self.host.sim.core();
            let began = core.now;
            core.log.requests.push(Request {
                node: self.host.machine,
                began,
                ended: None,
            });
            core.log.requests.len() - 1
        };
        let get = async |session: &mut Session, _| {
            timeout(REQUEST_TIMEOUT, session.ask(Verb::Get)).await?
        };
        let mut end = self.connect(get).await;
        // client-go retries a GET after a reset or a GOAWAY.
        if matches!(end, End::Broken | End::GoAway) {
            end = self.connect(get).await;
        }
        self.host.sim.core().log.requests[index].ended = Some((self.host.sim.now(), end));
    }

    /// Uses one connection after another, forever.
    pub(crate) async fn keep_connecting(self) {
        let mut rng = self.rng();
        let lease = Arc::new(Mutex::new(None));
        // A program that starts opens its watches one after the other.
        let mut is_starting = true;
        loop {
            let mut renewing = lease.clone().lock_owned().await;
            let pause = rng.random_range(1..=MAX_RECONNECT_DELAY);
            sleep(Duration::from_millis(pause)).await;
            if !self.has_power() {
                *renewing = None;
                is_starting = true;
                continue;
            }
            if self.kind.has_watch() {
                let has_lost_watches = !is_starting && self.watching.try_lock().is_ok();
                self.dial_for_watches(if has_lost_watches { self.watches } else { 1 }, renewing);
                is_starting = false;
            } else {
                let (pause, resets) = (rng.random_range(0..10_000), rng.random());
                self.connect(async |session, _| download(session, pause, resets).await)
                    .await;
            }
        }
    }

    /// Opens `count` connections at once, and watches on the first that is ready.
    fn dial_for_watches(&self, count: u16, renewing: Renewing) {
        let unclaimed = Arc::new(Mutex::new(Some(renewing)));
        for _ in 0..count {
            let (client, unclaimed) = (self.clone(), unclaimed.clone());
            tokio::spawn(async move {
                let watch = async |session: &mut Session, index| {
                    let renewing = unclaimed.lock().await.take();
                    match renewing {
                        Some(renewing) => client.watch(session, index, renewing).await,
                        None => Ok(()),
                    }
                };
                let is_served = || unclaimed.try_lock().is_ok_and(|lease| lease.is_none());
                client.connect_unless(is_served, watch).await
            });
        }
    }

    /// This client's random number generator, seeded identically in runs with and without prismesh.
    fn rng(&self) -> StdRng {
        self.host.sim.core().rng(self.id + 1)
    }

    fn has_power(&self) -> bool {
        self.host.sim.core().state.machines[self.host.machine].up
    }

    /// Opens a connection, runs `work` with it and its index in the log, and logs the outcome.
    async fn connect(&self, work: impl AsyncFnOnce(&mut Session, usize) -> Result<(), End>) -> End {
        self.connect_unless(|| false, work).await
    }

    /// The same, but a failed dial is no error if another dial has served the client by then.
    async fn connect_unless(
        &self,
        is_served: impl FnOnce() -> bool,
        work: impl AsyncFnOnce(&mut Session, usize) -> Result<(), End>,
    ) -> End {
        let (to, index) = {
            let mut core = self.host.sim.core();
            let (to, opened) = (self.destination(&mut core), core.now);
            core.log.connections.push(Connection {
                client: self.id,
                is_proxied: to == PROXY,
                opened,
                strangers: Vec::new(),
                answer: None,
                has_watch: false,
                ended: None,
            });
            (to, core.log.connections.len() - 1)
        };
        let offers_http2 = self.kind != ClientKind::Exec;
        let sender = Sender::Client(index);
        let result = match Session::open(&self.host, to, self.owner, sender, offers_http2).await {
            Ok(mut session) => {
                self.host.sim.core().log.connections[index].answer = Some(Answer {
                    at: self.host.sim.now(),
                    apiserver: session.server.machine,
                    is_relayed: session.server.is_relayed,
                });
                let work = async {
                    if offers_http2 {
                        session.finish_handshake().await?;
                    }
                    work(&mut session, index).await
                };
                if self.kind == ClientKind::Pod {
                    self.show_to_root_service(index, to, work).await
                } else {
                    work.await
                }
            }
            Err(_) if is_served() => Ok(()),
            Err(end) => Err(end),
        };
        let end = match result {
            Err(end) if self.has_power() => end,
            _ => End::Done,
        };
        self.host.sim.core().log.connections[index].ended = Some((self.host.sim.now(), end));
        end
    }

    fn destination(&self, core: &mut Core) -> SocketAddr {
        let node = self.host.machine;
        if self.kind == ClientKind::Pod {
            let mut choices = core.pod(node).targets.clone();
            if choices.is_empty() {
                choices = service_endpoints(core);
            }
            return *choices.choose(&mut core.chance).expect("an apiserver");
        }
        // The redirect fails open: while the agent is off, clients reach the load balancer. In a
        // cluster without a load balancer, clients always dial the agent.
        let is_redirected = core.state.machines[node].agent != ProcessState::Off
            || core.mutator == Some(Mutator::FailsClosed);
        match core.state.balancer() {
            Some(balancer) if !is_redirected => api_address(balancer.machine),
            _ => PROXY,
        }
    }

    /// Runs `work`, unless the root service resets the pod's connection first.
    async fn show_to_root_service(
        &self,
        index: usize,
        apiserver: SocketAddr,
        work: impl Future<Output = Result<(), End>>,
    ) -> Result<(), End> {
        let (sim, node) = (&self.host.sim, self.host.machine);
        let reset = Arc::new(Notify::new());
        let connection = PodConnection {
            apiserver,
            last_received: sim.now(),
            reset: reset.clone(),
        };
        sim.core().pod(node).connections.insert(index, connection);
        let result = tokio::select! {
            biased;
            () = reset.notified() => Err(End::Broken),
            result = work => result,
        };
        sim.core().pod(node).connections.remove(&index);
        result
    }

    /// Watches until the connection ends, and renews the client's lease until a GOAWAY.
    async fn watch(
        &self,
        session: &mut Session,
        index: usize,
        renewing: Renewing,
    ) -> Result<(), End> {
        let (pause, limit) = if self.kind.is_leader() {
            (2, 5)
        } else {
            (10, 10)
        };
        let is_http2 = self.kind != ClientKind::Exec;
        let has_lease = self.kind.lease_duration().is_some();
        let busy_watches = match self.kind {
            ClientKind::Quiet => 0,
            _ => self.watches,
        };
        let mut renewing = Some(renewing);
        let mut watching = None;
        let (mut renewal, mut renew_at) = (1, Instant::now());
        let (mut heard, mut has_pinged) = (Instant::now(), false);
        loop {
            let silence = PING_AFTER + PING_TIMEOUT * u32::from(has_pinged);
            tokio::select! {
                biased;
                guard = self.watching.lock(), if watching.is_none() => {
                    watching = Some(guard);
                    self.host.sim.core().log.connections[index].has_watch = true;
                    session.watch(busy_watches).await?;
                }
                frame = session.receive() => {
                    let frame = frame?;
                    heard = Instant::now();
                    has_pinged = false;
                    let mut core = self.host.sim.core();
                    let now = core.now;
                    match (frame.verb, &mut renewing) {
                        (Verb::NoMore, _) if has_lease => renewing = None,
                        (Verb::Event, _) => core.log.clients[self.id].events.push(now),
                        // Match the stream ID, to ignore late answers to earlier renewals.
                        (Verb::Lease, Some(since)) if frame.stream == renewal => {
                            let client = &mut core.log.clients[self.id];
                            client.renewals.push(now);
                            let began = since.take().unwrap_or(now);
                            client.renewal_latencies.push(Latency { began, took: now - began });
                            renew_at = heard + Duration::from_secs(pause);
                        }
                        _ => {}
                    }
                    if let Some(connection) = core.pod(self.host.machine).connections.get_mut(&index) {
                        connection.last_received = now;
                    }
                }
                // After a timeout, the next renewal uses the same connection.
                () = sleep_until(renew_at), if has_lease && renewing.is_some() => {
                    renewal += 1;
                    if let Some(since) = &mut renewing {
                        since.get_or_insert(self.host.sim.now());
                    }
                    renew_at = Instant::now() + Duration::from_secs(limit);
                    session.send(Verb::Lease, renewal).await?;
                }
                () = sleep_until(heard + silence), if is_http2 => {
                    if has_pinged {
                        return Err(End::TimedOut);
                    }
                    has_pinged = true;
                    session.send(Verb::Ping, 0).await?;
                }
            }
        }
    }
}

/// The apiservers among which kube-proxy chooses for a pod.
fn service_endpoints(core: &Core) -> Vec<SocketAddr> {
    let all = core.state.apiservers().map(|server| server.machine);
    let (unlisted, listed): (Vec<_>, Vec<_>) = all.partition(|machine| {
        let has_failed = |state: &State| {
            let server = state.server(*machine);
            matches!(server.mode, Mode::Refusing | Mode::Hung | Mode::Dropping)
                || server.mode.is_stranger()
                || server.lacks_etcd()
        };
        let since = core.now.saturating_sub(UNLISTED_AFTER);
        // An apiserver leaves the Service before it closes its port, and returns when it is ready.
        let phase = core.state.server(*machine).phase;
        !matches!(phase, Phase::Serving | Phase::Stopping)
            || core.history.throughout(since, core.now, has_failed)
    });
    let choices = if listed.is_empty() { unlisted } else { listed };
    choices.into_iter().map(api_address).collect()
}

/// Requests a large response, and waits `pause` ms before reading it. The apiserver closes or
/// resets the connection after sending.
async fn download(session: &mut Session, pause: Ms, resets: bool) -> Result<(), End> {
    let verb = if resets {
        Verb::AnswerAndReset
    } else {
        Verb::AnswerAndClose
    };
    session.send(verb, 1).await?;
    sleep(Duration::from_millis(pause)).await;
    let mut bytes = Vec::new();
    let read = timeout(REQUEST_TIMEOUT, session.stream.read_to_end(&mut bytes)).await?;
    // The client must also learn in which way the apiserver has ended the connection.
    if bytes != *wire::LARGE_ANSWER || read.is_err() != resets {
        return Err(End::Corrupted);
    }
    Ok(())
}
