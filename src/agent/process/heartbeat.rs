//! Keeps the redirects active while this agent can serve their clients.
//!
//! The agent may not change the kernel's rules, and a dead agent could not remove them. So the rules
//! (`src/root/redirect/rules.rs`) redirect an address only for [`HEARTBEAT_EXPIRY`] after a *heartbeat*:
//! a TCP connection from the agent's user to that address, which the kernel leads back to the agent's
//! listener. The heartbeat takes the path of a client, so a firewall that would stop clients stops
//! the heartbeat too. A [`HeartbeatSchedule`] decides when to send heartbeats.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tracing::{info, warn};

use crate::admin::status::RedirectStatus;
use crate::agent::shared::SharedState;
use crate::agent::state::files;
use crate::config::redirect::Redirect;
use crate::config::{Config, HostPort};
use crate::gossip::ActionKind;
use crate::names::Resolved;
use crate::protection::redirect::{
    End, HEARTBEAT_EXPIRY, HEARTBEAT_INTERVAL, HeartbeatSchedule, RedirectState, Situation,
};
use crate::support::mutex::Mutex;
use crate::world::address::covers;
use crate::world::real::{self, RealNet};
use crate::world::{BoxFuture, DISK_TIMEOUT, Listener, Net, Store as _, Stream};

/// How long a heartbeat may take to arrive at the agent's own listener. The time is short, because
/// the nftables rules route the heartbeat back without it leaving the node.
const ARRIVAL_TIMEOUT: Duration = Duration::from_millis(400);
/// A crash marker in the state directory: written at startup, and emptied at a clean shutdown.
const RUNNING_FILE: &str = "running";

pub(super) struct Heartbeat {
    /// Whether a redirect has ever been configured. If not, the agent accepts and dials connections
    /// without locking `state`.
    is_used: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The addresses of this agent's listeners.
    listeners: Vec<SocketAddr>,
    /// What the configuration redirects.
    redirects: Vec<Redirect>,
    /// The heartbeats that were sent but have not yet come back to a listener, by the address
    /// dialled. The channel signals the arrival.
    expected: BTreeMap<SocketAddr, oneshot::Sender<()>>,
    last_arrival: Option<Instant>,
    is_stopping: bool,
}

impl Heartbeat {
    pub(super) fn new(config: &Config) -> Heartbeat {
        Heartbeat {
            is_used: config.redirect.is_some().into(),
            state: Mutex::default(),
        }
    }

    /// Wraps a proxy listener to filter out heartbeats: the connections that the agent makes to
    /// itself to keep the redirect active.
    pub(super) fn receive_at(self: &Arc<Self>, listener: Box<dyn Listener>) -> Box<dyn Listener> {
        self.state.lock().listeners.extend(listener.local_addr());
        Box::new(ClientListener(listener, self.clone()))
    }

    /// Sends the heartbeats that keep the nftables redirect active, and publishes the state of each
    /// redirected address. `reloads` signals each reload of the configuration.
    pub(super) async fn run(
        &self,
        shared: Arc<SharedState>,
        resolved: watch::Receiver<Resolved>,
        mut reloads: watch::Receiver<Vec<HostPort>>,
    ) -> ! {
        let marker = shared.config.load().state_dir.join(RUNNING_FILE);
        let read = async || timeout(DISK_TIMEOUT, files::read(&marker)).await;
        let has_crashed =
            self.needs_marker(&shared) && matches!(read().await, Ok(Ok(text)) if !text.is_empty());
        if has_crashed {
            shared.record(ActionKind::Crashed, 0);
        }
        let mut marker = Some(marker);
        let mut all: BTreeMap<Redirect, HeartbeatSchedule> = BTreeMap::new();
        loop {
            let config = shared.config.load_full();
            self.is_used.fetch_or(config.redirect.is_some(), Relaxed);
            if let Some(file) = marker.take_if(|_| self.needs_marker(&shared)) {
                // Write the file that tells the next agent process of a crash; a clean shutdown
                // empties it. Write in the background: after a restart, a slow disk could otherwise
                // delay the first heartbeat until the redirect expires.
                let shared = shared.clone();
                tokio::spawn(async move { shared.store.write(&file, b"yes\n").await });
            }
            let host = config.redirect.as_ref();
            let addresses = host.and_then(|host| resolved.borrow().get(host).cloned());
            let redirects = config.redirects(&real::routable(addresses.unwrap_or_default()));
            if !all.keys().eq(&redirects) {
                all.retain(|redirect, _| redirects.contains(redirect));
                for redirect in &redirects {
                    all.entry(*redirect)
                        .or_insert(HeartbeatSchedule::new(redirect.address.into(), has_crashed));
                }
                self.state.lock().redirects = redirects;
            }
            let ticks = all
                .iter_mut()
                .map(|(redirect, schedule)| self.tick(&shared, redirect, schedule));
            let statuses = join_all(ticks).await;
            if shared.conditions.lock().redirects != statuses {
                shared.conditions.lock().redirects = statuses;
                shared.verdict_wanted.notify_one();
            }
            self.state.lock().expected.clear();
            if config.redirect.is_some() || reloads.changed().await.is_err() {
                sleep_until(shared.world.clock.next_tick(HEARTBEAT_INTERVAL)).await;
            }
        }
    }

    /// A crash delays the redirect, and is reported by gossip.
    fn needs_marker(&self, shared: &SharedState) -> bool {
        self.is_used.load(Relaxed) || shared.config.load().gossip.is_some()
    }

    /// Clears the crash marker file, so that the next agent process knows that this one exited
    /// cleanly.
    pub(super) async fn note_orderly_end(&self, shared: &SharedState) {
        if self.needs_marker(shared) {
            let file = shared.config.load().state_dir.join(RUNNING_FILE);
            // Ignore errors: `store` logs them itself.
            let _ = timeout(DISK_TIMEOUT, shared.store.write(&file, &[])).await;
        }
    }

    /// Stops sending the heartbeats that keep the redirect active, and waits for the redirect to
    /// expire. After that, the kernel redirects no new connections to this agent.
    pub(super) async fn stop(&self) {
        self.state.lock().is_stopping = true;
        let last_arrival = self.state.lock().last_arrival;
        if let Some(last) = last_arrival {
            // The redirect expires `HEARTBEAT_EXPIRY` after the last heartbeat. Wait one interval
            // longer, because a heartbeat that was sent after `last` may still be on its way.
            sleep_until(last + HEARTBEAT_INTERVAL + HEARTBEAT_EXPIRY).await;
        }
    }

    async fn tick(
        &self,
        shared: &SharedState,
        redirect: &Redirect,
        schedule: &mut HeartbeatSchedule,
    ) -> RedirectStatus {
        let (now, before) = (shared.world.clock.now(), schedule.state());
        let routing = shared.routing.borrow().clone();
        let is_stopping = self.state.lock().is_stopping;
        // Without an answer, the last one holds.
        let is_local = shared.config.load().serves_itself(redirect.address);
        let situation = Situation {
            is_stopping,
            has_listener: redirect.listener.is_some_and(|addr| self.listens_at(addr)),
            is_local: is_local.unwrap_or(before == RedirectState::Local),
            routing: &routing,
            usage: shared.proxy.usage(),
        };
        let had_expired = schedule.has_expired();
        let is_due = schedule.handle_tick(now, &situation);
        if schedule.has_expired() && !had_expired && !is_stopping {
            report_end(shared, redirect.address, schedule.cause_of_end(before));
        }
        if is_due {
            let to = redirect.heartbeat_address(schedule.is_stable());
            let sent = timeout(ARRIVAL_TIMEOUT, self.send(to)).await;
            let has_arrived = matches!(sent, Ok(Ok(())));
            schedule.handle_heartbeat(now, has_arrived);
        }
        let status = RedirectStatus {
            address: redirect.address,
            state: schedule.state(),
        };
        match (status.state, status.path()) {
            _ if status.state == before => {}
            (
                RedirectState::NoHeartbeat | RedirectState::NoListener | RedirectState::NoCapacity,
                Some(Err(finding)),
            ) => warn!("{finding}"),
            _ => info!("{status}"),
        }
        status
    }

    fn listens_at(&self, addr: SocketAddr) -> bool {
        let serves = |own: &SocketAddr| own.is_ipv4() == addr.is_ipv4() && covers(*own, addr);
        self.state.lock().listeners.iter().any(serves)
    }

    /// Renews the redirect by connecting to `to`. Succeeds once the firewall rules have routed that
    /// connection back to one of this agent's listeners.
    async fn send(&self, to: SocketAddr) -> io::Result<()> {
        let (arrived, arrival) = oneshot::channel();
        self.state.lock().expected.insert(to, arrived);
        let mut stream = real::dial_from_own_port(to).await?;
        stream.reset_on_drop();
        arrival.await.map_err(io::Error::other)?;
        // The firewall rules renew the redirect when they see data, so send one byte. A TCP
        // handshake would prove nothing, because the kernel completes it even if the agent hangs.
        stream.write_all(&[0]).await
    }

    /// Whether an accepted connection is a heartbeat rather than a client. If `send` is waiting for
    /// this heartbeat, also wakes it.
    ///
    /// A heartbeat is recognised by its destination before NAT. Its source port would not do,
    /// because NAT may change that.
    fn takes(&self, stream: &dyn Stream) -> bool {
        let Some(to) = stream.original_destination() else {
            return false;
        };
        let mut state = self.state.lock();
        if let Some(arrived) = state.expected.remove(&to) {
            state.last_arrival = Some(Instant::now());
            let _ = arrived.send(());
        }
        // Decide by the destination, not by `expected`, so that a heartbeat that arrives after its
        // timeout is not proxied as a client.
        (state.redirects.iter()).any(|redirect| {
            redirect.heartbeat_address(false) == to || redirect.heartbeat_address(true) == to
        })
    }
}

fn report_end(shared: &SharedState, address: SocketAddr, cause: End) {
    let (kind, reason) = match cause {
        End::OnPurpose(RedirectState::NoListener) => {
            (ActionKind::RedirectExpired, "the agent did not listen")
        }
        End::OnPurpose(state) => {
            let status = RedirectStatus { address, state };
            info!("the redirect of {address} has ended: {status}");
            return match state {
                RedirectState::NoApiserver => shared.record(ActionKind::NoApiserver, 0),
                RedirectState::NoCapacity => shared.record(ActionKind::NoCapacity, 0),
                _ => {}
            };
        }
        End::Undelivered => (ActionKind::RedirectExpired, "no heartbeat arrived"),
        End::Stall => (ActionKind::Stalled, "the agent did not run"),
    };
    shared.conditions.lock().redirect_expiries += 1;
    shared.record(kind, 0);
    warn!("the redirect of {address} has expired: {reason} for about {HEARTBEAT_EXPIRY:?} or more");
}

/// Dials a redirected address from a source port that clients are unlikely to use.
///
/// The agent's own connections are not redirected, and leave a conntrack entry without NAT. A
/// client that reused the source port would match that entry, and bypass the agent. So the agent
/// gets its port from `bind`: Linux prefers different ports for `bind` than for a plain `connect`
/// (`inet_csk_find_open_port` in net/ipv4/inet_connection_sock.c).
impl Net for Heartbeat {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        RealNet.listen(addr)
    }

    fn connect(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        let has_target = |redirect: &Redirect| redirect.address == to;
        if !self.is_used.load(Relaxed) || !self.state.lock().redirects.iter().any(has_target) {
            return RealNet.connect(to);
        }
        Box::pin(real::dial_from_own_port(to))
    }
}

/// Wraps a listener, and filters out the connections that the agent makes to itself to renew the
/// redirect (heartbeats).
struct ClientListener(Box<dyn Listener>, Arc<Heartbeat>);

impl Listener for ClientListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    fn is_dual_stack(&self) -> bool {
        self.0.is_dual_stack()
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn Stream>, SocketAddr)>> {
        // Without a redirect, there are no heartbeat connections to filter out. If a reload adds a
        // redirect during this accept, at most one heartbeat is mistaken for a client.
        if !self.1.is_used.load(Relaxed) {
            return self.0.accept();
        }
        Box::pin(async {
            loop {
                let (stream, from) = self.0.accept().await?;
                if !self.1.takes(&*stream) {
                    return Ok((stream, from));
                }
            }
        })
    }

    fn try_accept(&self) -> io::Result<Option<(Box<dyn Stream>, SocketAddr)>> {
        self.0.try_accept()
    }
}
