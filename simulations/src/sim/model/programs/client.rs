//! Modelled clients of the API, with the default times of client-go.

use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use tokio::io::AsyncReadExt as _;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::session::Session;
use crate::sim::model::log::{self, Answer, ClientKind, Connection, End, Latency, Request};
use crate::sim::model::mutator::Mutator;
use crate::sim::model::state::{Mode, Ms, PROXY, ProcessState, State, api_address};
use crate::sim::model::wire::{self, Sender, Verb};
use crate::sim::model::world::Core;
use crate::sim::model::world::host::Host;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest pause before a client connects again, in ms.
const MAX_RECONNECT_DELAY: Ms = 2_000;
/// After this silence a client with HTTP/2 sends a ping. It gives up after [`PING_TIMEOUT`] more.
const PING_AFTER: Duration = Duration::from_secs(30);
const PING_TIMEOUT: Duration = Duration::from_secs(15);
/// A failed apiserver leaves the Service `kubernetes` after this time in ms. We measured 15 to 23 s.
const UNLISTED_AFTER: Ms = 15_000;

#[derive(Clone)]
pub(crate) struct Client {
    host: Host,
    kind: ClientKind,
    /// Index into the clients of the log.
    id: usize,
}

impl Client {
    pub(crate) fn new(host: Host, kind: ClientKind) -> Client {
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
        Client { host, kind, id }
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
        let get =
            async |session: &mut Session| timeout(REQUEST_TIMEOUT, session.ask(Verb::Get)).await?;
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
        let mut renewing_since = None;
        loop {
            let pause = rng.random_range(1..=MAX_RECONNECT_DELAY);
            sleep(Duration::from_millis(pause)).await;
            if !self.has_power() {
                renewing_since = None;
                continue;
            }
            if self.kind.has_watch() {
                self.connect(async |session| self.watch(session, &mut renewing_since).await)
                    .await;
            } else {
                let (pause, resets) = (rng.random_range(0..10_000), rng.random());
                self.connect(async |session| download(session, pause, resets).await)
                    .await;
            }
        }
    }

    /// This client's random number generator, seeded identically in runs with and without prismesh.
    fn rng(&self) -> StdRng {
        self.host.sim.core().rng(self.id + 1)
    }

    fn has_power(&self) -> bool {
        self.host.sim.core().state.machines[self.host.machine].up
    }

    /// Opens a connection, runs `work` on it, and logs the outcome.
    async fn connect(&self, work: impl AsyncFnOnce(&mut Session) -> Result<(), End>) -> End {
        let (to, index) = {
            let mut core = self.host.sim.core();
            let (to, opened) = (self.destination(&mut core), core.now);
            core.log.connections.push(Connection {
                client: self.id,
                is_proxied: to == PROXY,
                opened,
                strangers: Vec::new(),
                answer: None,
                ended: None,
            });
            (to, core.log.connections.len() - 1)
        };
        let offers_http2 = self.kind != ClientKind::Exec;
        let result = match Session::open(&self.host, to, Sender::Client(index), offers_http2).await
        {
            Ok(mut session) => {
                self.host.sim.core().log.connections[index].answer = Some(Answer {
                    at: self.host.sim.now(),
                    apiserver: session.server.machine,
                    is_relayed: session.server.is_relayed,
                });
                self.show_to_root_service(Some(to));
                let result = work(&mut session).await;
                self.show_to_root_service(None);
                result
            }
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
            let mut choices = core.pods.entry(node).or_default().targets.clone();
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

    fn show_to_root_service(&self, apiserver: Option<SocketAddr>) {
        if self.kind == ClientKind::Pod {
            let mut core = self.host.sim.core();
            core.pods.entry(self.host.machine).or_default().apiserver = apiserver;
        }
    }

    /// Watches, and renews the client's lease, until the connection ends.
    ///
    /// `renewing_since` is the time of the first attempt at a renewal that has not succeeded yet,
    /// possibly on an earlier connection.
    async fn watch(
        &self,
        session: &mut Session,
        renewing_since: &mut Option<Ms>,
    ) -> Result<(), End> {
        let (pause, limit) = if self.kind.is_leader() {
            (2, 5)
        } else {
            (10, 10)
        };
        let is_http2 = self.kind != ClientKind::Exec;
        let reset = self
            .host
            .sim
            .core()
            .pods
            .entry(self.host.machine)
            .or_default()
            .reset
            .clone();
        session.send(Verb::Watch, 1).await?;
        let (mut renewal, mut renew_at) = (1, Instant::now());
        let (mut heard, mut has_pinged) = (Instant::now(), false);
        loop {
            let silence = PING_AFTER + PING_TIMEOUT * u32::from(has_pinged);
            tokio::select! {
                biased;
                () = reset.notified(), if self.kind == ClientKind::Pod => return Err(End::Broken),
                frame = session.receive() => {
                    let frame = frame?;
                    heard = Instant::now();
                    has_pinged = false;
                    let mut core = self.host.sim.core();
                    let now = core.now;
                    match frame.verb {
                        Verb::NoMore if is_http2 => return Err(End::GoAway),
                        Verb::Event => core.log.clients[self.id].events.push(now),
                        // Match the stream ID, to ignore late answers to earlier renewals.
                        Verb::Lease if frame.stream == renewal => {
                            let client = &mut core.log.clients[self.id];
                            client.renewals.push(now);
                            let began = renewing_since.take().unwrap_or(now);
                            client.renewal_latencies.push(Latency { began, took: now - began });
                            renew_at = heard + Duration::from_secs(pause);
                        }
                        _ => {}
                    }
                    if self.kind == ClientKind::Pod {
                        core.pods.entry(self.host.machine).or_default().last_received = now;
                    }
                }
                // After a timeout, the next renewal uses the same connection.
                () = sleep_until(renew_at), if is_http2 => {
                    renewal += 1;
                    renewing_since.get_or_insert(self.host.sim.now());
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
        core.history.throughout(since, core.now, has_failed)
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
