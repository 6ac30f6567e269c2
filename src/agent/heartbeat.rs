//! Keeps the redirects active while this agent can serve their clients.
//!
//! The agent may not change the kernel's rules, and a dead agent could not remove them. So the rules
//! (`src/cli/redirect/rules.rs`) redirect an address only for [`HEARTBEAT_EXPIRY`] after a *heartbeat*:
//! a TCP connection from the agent's user to that address, which the kernel leads back to the agent's
//! listener. The heartbeat takes the path of a client, so a firewall that would stop clients stops
//! the heartbeat too.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tracing::{info, warn};

use super::backend::AdminBackend;
use crate::admin::Backend as _;
use crate::admin::status::{RedirectState, RedirectStatus};
use crate::config::redirect::{Clients, Redirect};
use crate::engine::policy::{
    HEARTBEAT_EXPIRY, HEARTBEAT_INTERVAL, MAX_HEARTBEAT_PAUSE, REDIRECT_HOLD_DOWN,
};
use crate::mutex::Mutex;
use crate::names::Resolved;
use crate::world::address::{covers, wildcard_for};
use crate::world::real::{self, RealNet};
use crate::world::{BoxFuture, Datagram as _, Listener, Net, Store as _, Stream};

/// A heartbeat that arrives at all does so at once.
const ARRIVAL_TIMEOUT: Duration = Duration::from_millis(400);
/// A change of this file in the unit's runtime directory makes systemd run the loader.
const LOADER_TRIGGER: &str = "load-redirect";

#[derive(Default)]
pub(super) struct Heartbeat(Mutex<State>);

#[derive(Default)]
struct State {
    /// The addresses of this agent's listeners.
    listeners: Vec<SocketAddr>,
    /// The addresses that the configuration redirects.
    redirected: BTreeSet<SocketAddr>,
    /// The heartbeats that are under way, by their source address.
    expected: BTreeMap<SocketAddr, oneshot::Sender<()>>,
    last_arrival: Option<Instant>,
    is_stopping: bool,
}

/// What the heartbeats of one redirect have shown.
struct Progress {
    state: RedirectState,
    /// When the first and the last of the heartbeats that have failed in a row were sent.
    failures: Option<(Instant, Instant)>,
    /// When the proxy last lacked room for these clients.
    last_full: Option<Instant>,
}

impl Heartbeat {
    /// Wraps a listener of the proxy, so that heartbeats do not count as clients.
    pub(super) fn receive_at(self: &Arc<Self>, listener: Box<dyn Listener>) -> Box<dyn Listener> {
        self.0.lock().listeners.extend(listener.local_addr());
        Box::new(ClientListener(listener, self.clone()))
    }

    /// Sends the heartbeats, and publishes the state of each redirect.
    pub(super) async fn run(
        &self,
        backend: Arc<AdminBackend>,
        resolved: watch::Receiver<Resolved>,
    ) -> Infallible {
        let mut all: BTreeMap<Redirect, Progress> = BTreeMap::new();
        loop {
            let config = backend.config.load_full();
            let host = config.redirect.as_ref();
            let addresses = host.and_then(|host| resolved.borrow().get(host).cloned());
            let redirects = config.redirects(&addresses.unwrap_or_default());
            if !all.keys().eq(&redirects) {
                all.retain(|redirect, _| redirects.contains(redirect));
                for redirect in &redirects {
                    all.entry(*redirect).or_insert(Progress {
                        state: RedirectState::Starting,
                        failures: None,
                        last_full: None,
                    });
                }
                self.0.lock().redirected = redirects.iter().map(|one| one.address).collect();
                trigger_loader();
            }
            let beats = all
                .iter_mut()
                .map(|(redirect, progress)| self.beat(&backend, redirect, progress));
            let statuses = join_all(beats).await;
            backend.conditions.lock().redirects = statuses;
            self.0.lock().expected.clear();
            // An agent without a redirect wakes up no more often than it would anyway.
            let interval = HEARTBEAT_INTERVAL * if all.is_empty() { 2 } else { 1 };
            sleep_until(backend.world.clock.next_beat(interval)).await;
        }
    }

    /// Ends the heartbeats, and waits until the kernel sends no new client to this agent.
    pub(super) async fn stop(&self) {
        self.0.lock().is_stopping = true;
        let last_arrival = self.0.lock().last_arrival;
        if let Some(last) = last_arrival {
            // One more heartbeat may be under way.
            sleep_until(last + HEARTBEAT_INTERVAL + HEARTBEAT_EXPIRY).await;
        }
    }

    async fn beat(
        &self,
        backend: &AdminBackend,
        redirect: &Redirect,
        progress: &mut Progress,
    ) -> RedirectStatus {
        let (now, before) = (Instant::now(), progress.state);
        // Without the rules, heartbeats reach the real load balancer, so they slow down.
        let is_paused = |(first, last): (Instant, Instant)| {
            now - last < ((last - first) / 2).min(MAX_HEARTBEAT_PAUSE)
        };
        let reason = self.reason_to_rest(backend, redirect);
        if reason == Some(RedirectState::NoRoom) {
            progress.last_full = Some(now);
        }
        let was_full = (progress.last_full).is_some_and(|at| now - at < REDIRECT_HOLD_DOWN);
        if let Some(state) = reason.or(was_full.then_some(RedirectState::NoRoom)) {
            (progress.state, progress.failures) = (state, None);
        } else if !progress.failures.is_some_and(is_paused) {
            let sent = timeout(ARRIVAL_TIMEOUT, self.send(redirect.heartbeat_address())).await;
            if matches!(sent, Ok(Ok(()))) {
                (progress.state, progress.failures) = (RedirectState::Active, None);
            } else {
                trigger_loader();
                let first = progress.failures.map_or(now, |(first, _)| first);
                progress.failures = Some((first, now));
                if now - first + HEARTBEAT_INTERVAL >= HEARTBEAT_EXPIRY {
                    progress.state = RedirectState::NoHeartbeat;
                } else if before != RedirectState::Active {
                    progress.state = RedirectState::Starting;
                }
            }
        }
        let status = RedirectStatus {
            address: redirect.address,
            clients: redirect.clients,
            state: progress.state,
        };
        match status.note() {
            _ if status.state == before => {}
            Some(note) => warn!("{note}"),
            None => info!("{status}"),
        }
        status
    }

    fn reason_to_rest(&self, backend: &AdminBackend, redirect: &Redirect) -> Option<RedirectState> {
        let state = self.0.lock();
        // Any user can listen at an address that the agent lacks, and would get the clients.
        let is_own = |addr: SocketAddr| {
            let mut own = state.listeners.iter();
            own.any(|own| own.is_ipv4() == addr.is_ipv4() && covers(*own, addr))
        };
        let is_for_pods = redirect.clients == Clients::Pods;
        if state.is_stopping {
            Some(RedirectState::Stopping)
        } else if !redirect.listener.is_some_and(is_own) {
            Some(RedirectState::NoListener)
        } else if !is_for_pods && backend.has_address(redirect.address.ip()) {
            Some(RedirectState::Local)
        } else if !backend.routing.borrow().has_available_apiserver() {
            Some(RedirectState::NoApiserver)
        } else if !backend.proxy.has_room(is_for_pods) {
            Some(RedirectState::NoRoom)
        } else {
            None
        }
    }

    /// Succeeds when one of this agent's listeners has accepted the heartbeat.
    async fn send(&self, to: SocketAddr) -> io::Result<()> {
        let source = real::RealDatagram.source_address_for(to)?;
        let (source, dial) = real::dial_from(SocketAddr::new(source, 0), to)?;
        let (arrived, arrival) = oneshot::channel();
        self.0.lock().expected.insert(source, arrived);
        let mut stream = dial.await?;
        stream.reset_on_drop();
        arrival.await.map_err(io::Error::other)?;
        // The kernel completes a handshake without the agent, so only data activates the redirect.
        stream.write_all(&[0]).await
    }

    /// Whether an accepted connection is a heartbeat.
    fn takes(&self, from: SocketAddr) -> bool {
        let mut state = self.0.lock();
        let from = SocketAddr::new(from.ip().to_canonical(), from.port());
        let Some(arrived) = state.expected.remove(&from) else {
            return false;
        };
        state.last_arrival = Some(Instant::now());
        let _ = arrived.send(());
        true
    }
}

/// The agent's own connections to a redirected address bind a port first. Linux takes such ports
/// from another half of the range than the ports of clients. A client with the same port would
/// inherit the agent's conntrack entry, miss the redirect, and be reset.
impl Net for Heartbeat {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        RealNet.listen(addr)
    }

    fn connect(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        if !self.0.lock().redirected.contains(&to) {
            return RealNet.connect(to);
        }
        Box::pin(async move { real::dial_from(wildcard_for(to), to)?.1.await })
    }
}

/// A listener that returns all connections except heartbeats.
struct ClientListener(Box<dyn Listener>, Arc<Heartbeat>);

impl Listener for ClientListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    fn is_dual_stack(&self) -> bool {
        self.0.is_dual_stack()
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn Stream>, SocketAddr)>> {
        Box::pin(async {
            loop {
                let (stream, from) = self.0.accept().await?;
                if !self.1.takes(from) {
                    return Ok((stream, from));
                }
            }
        })
    }

    fn try_accept(&self) -> io::Result<Option<(Box<dyn Stream>, SocketAddr)>> {
        self.0.try_accept()
    }
}

/// Asks systemd for a run of the loader, which reads nothing that the agent can write.
fn trigger_loader() {
    if let Some(directory) = std::env::var_os("RUNTIME_DIRECTORY") {
        let file = Path::new(&directory).join(LOADER_TRIGGER);
        // A failure shows as missing heartbeats.
        tokio::spawn(async move { real::Files.write(&file, &[]).await });
    }
}
