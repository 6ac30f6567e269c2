//! The agent as a process of a real machine: sockets, signals, systemd, and files that change while
//! it runs.
//!
//! Signal handling, file reloads and watchdog notifications run concurrently, so that a hung file
//! system does not make systemd restart the agent.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::Notify;
use tokio::time::{sleep_until, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use self::heartbeat::Heartbeat;
use self::service_manager::Inherited;
use self::sockets::SocketError;
use super::shared::WaitingFor;
use super::state::files;
use super::{Agent, Sockets};
use crate::config::{Config, ConfigError, Host, Settings, Sources};
use crate::names::SystemResolver;
use crate::probe::{TlsProber, Trust};
use crate::proxy::forward::PIPES;
use crate::support::text::{list, printable};
use crate::world::{Clock, DatagramSocket, Net, Store, WallClock, World, real};

mod apiserver_cpu;
mod handover;
mod heartbeat;
pub(crate) mod root_link;
pub(crate) mod service_manager;
mod sockets;
pub(crate) mod start;

/// How often the process re-reads its configuration, retries failed writes, and checks that the
/// policy engine and the accept loops respond.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// If the policy engine or an accept loop does not respond for this long, the agent stops notifying
/// systemd's watchdog. The limit is generous, because established connections still work.
const STUCK_TIMEOUT: Duration = Duration::from_secs(10);
/// File descriptors set aside when computing the connection limit: 64 for probes, gossip, state
/// files and the admin port, and the rest for upstream dials in progress.
const RESERVED_DESCRIPTORS: u64 = 256;
/// Maximum number of pipes for forwarding with `splice`. Each pipe needs two file descriptors.
const MAX_PIPES: u64 = 128;
/// Default for the maximum number of connections. Each connection needs two file descriptors.
const DEFAULT_MAX_CONNECTIONS: usize = 20_000;

/// Why the agent has not started.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Socket(#[from] SocketError),
    /// Any other I/O error.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The process could not be set up.
    #[error("{0:#}")]
    Setup(#[from] anyhow::Error),
}

/// Runs an agent until SIGTERM or SIGINT stops it, or SIGUSR1 has it hand over its connections. It
/// also ends when the root service has changed a setting that needs a restart.
///
/// `config` was parsed from `settings`, which were read from `sources`. `inherited` are sockets from
/// the service manager. A signal during the start takes effect when the start is complete.
pub(super) async fn run(
    config: Config,
    settings: Settings,
    sources: Sources,
    mut inherited: Inherited,
    mut signals: Signals,
) -> Result<(), StartError> {
    let descriptors = service_manager::raise_descriptor_limit();
    let store: Arc<dyn Store> = Arc::new(real::Files);
    let wall: Arc<dyn WallClock> = Arc::new(real::SystemClock);
    let heartbeat = Arc::new(Heartbeat::new(&config));
    let net: Arc<dyn Net> = heartbeat.clone();
    let clock = Clock::start().with_tick(real::TICKS.next_tick(CHECK_INTERVAL));
    for warning in config.warnings() {
        warn!("{warning}");
    }
    let trust = Trust::new(wall.clone(), &config)?;
    let prober = Arc::new(TlsProber::new(net.clone(), clock, trust));
    let world = World {
        datagram: Arc::new(real::RealDatagram),
        net,
        prober: prober.clone(),
        resolver: Arc::new(SystemResolver),
        store,
        wall,
        clock,
    };
    let (sockets, late) = bind(&config, &mut inherited, &heartbeat)?;
    for socket in inherited.take_rest() {
        warn!(%socket, "closed an inherited socket: no setting names it. Set its FileDescriptorName=, or configure its address");
    }
    PIPES.set_limit(max_pipes(descriptors));
    let max_connections = max_connections(config.max_connections, descriptors);
    let agent = Agent::start(config, &world, sockets, max_connections, |engine| {
        Box::new(engine)
    })?;
    if let Some(carrier) = inherited.stored.take() {
        let handover = handover::receive(&carrier, allowed_connections(descriptors));
        agent.take_over(handover).await;
    }
    service_manager::ready();
    let process = Process {
        agent: &agent,
        world: &world,
        prober: &prober,
        reload_requested: Notify::new(),
    };
    let mut files = FileState {
        sources,
        settings,
        late,
        status: String::new(),
    };
    process.report(&mut files);
    let (resolved, reloads) = (
        agent.names.resolved.clone(),
        agent.resolved_hosts.subscribe(),
    );
    let mut heartbeats = pin!(heartbeat.run(agent.shared.clone(), resolved, reloads));
    let reloads = agent.resolved_hosts.subscribe();
    let serve = async {
        let stop = process.serve(&mut signals, files).await;
        service_manager::stopping();
        tokio::select! {
            stop = linger(&agent, stop, &mut signals, &heartbeat) => stop,
            () = service_manager::feed_watchdog() => stop,
        }
    };
    let stop = tokio::select! {
        never = root_link::run(agent.shared.clone(), agent.pod_orders(), reloads) => never,
        never = apiserver_cpu::run(&agent.shared) => never,
        stop = serve => stop,
        never = &mut heartbeats => never,
    };
    // Keep notifying systemd's watchdog, because the shutdown can outlast its timeout.
    tokio::select! {
        () = end(agent, stop, signals, &heartbeat) => {}
        () = service_manager::feed_watchdog() => {}
        _ = heartbeats => {}
    }
    Ok(())
}

/// [Lingers](Agent::linger) unless a successor follows, and returns how to stop then.
async fn linger(agent: &Agent, stop: Stop, signals: &mut Signals, heartbeat: &Heartbeat) -> Stop {
    // The machine may be off before the wait is over.
    heartbeat.note_orderly_end(&agent.shared).await;
    if stop != Stop::Drain {
        return stop;
    }
    tokio::select! {
        () = agent.linger() => Stop::Drain,
        _ = signals.stop_requested() => Stop::Reset,
    }
}

/// Shuts the agent down as `stop` specifies. If connections cannot be passed to the next agent
/// process, they are drained instead. A second signal ends the drain at once.
async fn end(agent: Agent, stop: Stop, mut signals: Signals, heartbeat: &Heartbeat) {
    if stop == Stop::Reset {
        return;
    }
    if stop == Stop::HandOver {
        match handover::Sender::open().await {
            Ok(sender) => {
                let handover = agent.hand_over().await;
                let connections = handover.connections.len();
                return match sender.send(&handover) {
                    Ok(()) => info!(connections, "handed over to the next agent"),
                    Err(error) => error!(%error, "the handover failed: connections are reset"),
                };
            }
            Err(error) => warn!(%error, "cannot hand connections over to the next agent"),
        }
    }
    info!("stopping: serving until the drain ends");
    let force = CancellationToken::new();
    let second_signal = force.clone();
    let _waiting = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(async move {
        signals.stop_requested().await;
        second_signal.cancel();
    }));
    force.run_until_cancelled(heartbeat.stop()).await;
    agent.stop(force).await;
    info!("stopped");
}

/// A running agent and what it was started with.
struct Process<'a> {
    agent: &'a Agent,
    world: &'a World,
    prober: &'a TlsProber,
    /// Notified by SIGHUP.
    reload_requested: Notify,
}

/// The state that is kept between reloads of the configuration: where the configuration comes from,
/// and the result of applying it last time.
struct FileState {
    sources: Sources,
    /// The settings that are in force.
    settings: Settings,
    late: LateSockets,
    /// The text that `systemctl status` shows.
    status: String,
}

/// Sockets that could not be bound or put to use at startup.
#[derive(Default)]
struct LateSockets {
    /// The gossip socket, held here until the keyring and the node name are available.
    gossip: Option<Box<dyn DatagramSocket>>,
    /// The ports that could not be bound, each with a sentence for the operator.
    unbound: BTreeMap<WaitingFor, String>,
}

impl Process<'_> {
    /// Serves until a signal asks to stop, or the agent has to restart.
    async fn serve(&self, signals: &mut Signals, files: FileState) -> Stop {
        tokio::select! {
            () = self.follow_names() => Stop::Drain,
            stop = self.follow_signals(signals) => stop,
            stop = self.follow_files(files) => stop,
            () = self.feed_watchdog() => Stop::Drain,
            never = self.agent.shared.follow_verdict() => never,
            never = crate::log::release_postponed() => never,
            () = service_manager::retry_notifications() => Stop::Drain,
        }
    }

    /// Completes when a signal asks to stop.
    async fn follow_signals(&self, signals: &mut Signals) -> Stop {
        loop {
            match signals.next().await {
                Request::Stop(stop) => return stop,
                Request::Reload => self.reload_requested.notify_one(),
            }
        }
    }

    /// Loads and saves resolved addresses, so that the agent can start without DNS. Never
    /// completes.
    async fn follow_names(&self) {
        follow_names(self.agent).await;
        std::future::pending::<()>().await;
    }

    /// Notifies systemd's watchdog unless the agent is stuck. Never completes.
    ///
    /// Notifications continue while the agent's internal health check is merely slow, because
    /// restarting a CPU-starved agent would only break its connections. They stop if the check
    /// fails or exceeds `STUCK_TIMEOUT`.
    async fn feed_watchdog(&self) {
        while service_manager::watchdog_interval().is_some() {
            let stuck = async {
                while let Ok(Ok(())) = timeout(STUCK_TIMEOUT, self.agent.healthy()).await {
                    sleep_until(self.world.clock.next_tick(CHECK_INTERVAL)).await;
                }
            };
            tokio::select! {
                () = service_manager::feed_watchdog() => {}
                () = stuck => {}
            }
            error!(
                "the engine's driver or an accept loop does not answer: the watchdog is not notified"
            );
            if self.agent.healthy().await.is_err() {
                break;
            }
        }
        std::future::pending::<()>().await;
    }

    /// Reloads the configuration periodically and at SIGHUP. Completes when a change needs a
    /// restart of the agent.
    async fn follow_files(&self, mut state: FileState) -> Stop {
        loop {
            let due = self.world.clock.next_tick(CHECK_INTERVAL);
            let is_requested = timeout_at(due, self.reload_requested.notified())
                .await
                .is_ok();
            match self.reload(&mut state, is_requested).await {
                Ok(Some(stop)) => return stop,
                Ok(None) => {}
                Err(error) => self.agent.reload_failed(error.to_string(), is_requested),
            }
            self.start_late(&mut state.late).await;
            self.report(&mut state);
            self.agent.shared.store.repeat_writes().await;
        }
    }

    /// Retries starting the admin port and gossip, if a port, the keyring or the node name was
    /// unavailable at startup.
    async fn start_late(&self, late: &mut LateSockets) {
        let config = self.agent.config();
        let none = &mut Inherited::default();
        if late.unbound.contains_key(&WaitingFor::AdminPort)
            && let Ok(listener) = sockets::admin(config.admin.addr, none)
        {
            late.unbound.remove(&WaitingFor::AdminPort);
            self.agent.start_admin(listener);
        }
        if late.unbound.contains_key(&WaitingFor::GossipPort)
            && let Some(gossip) = &config.gossip
            && let Ok(socket) = sockets::gossip(gossip.listen, none)
        {
            late.unbound.remove(&WaitingFor::GossipPort);
            late.gossip = Some(socket);
        }
        if !config.is_unnamed()
            && let Some(keyring) = config.keyring()
            && let Some(socket) = late.gossip.take()
        {
            self.agent.start_gossip(socket, keyring.clone()).await;
        }
    }

    /// Reloads the configuration atomically. Returns a shutdown mode if the change needs a restart.
    async fn reload(
        &self,
        state: &mut FileState,
        is_requested: bool,
    ) -> anyhow::Result<Option<Stop>> {
        let old = self.agent.config();
        if old.is_unnamed() {
            state.sources.refresh_hostname();
        }
        let settings = state.sources.read(&*self.world.store).await?;
        let has_failed = self.agent.shared.conditions.lock().reload_error.is_some();
        if settings == state.settings && !is_requested && !has_failed {
            return Ok(None);
        }

        let new = state.sources.parse(&settings)?;
        if let Some(setting) = old.needs_restart(&new) {
            if old.listen != new.listen {
                sockets::check_new_ports(&new, &self.agent.shared.addresses.proxy)?;
            }
            // Exit for a restart only if the root service manages this agent. Otherwise there may
            // be no supervisor to start it again.
            anyhow::ensure!(
                old.is_managed(),
                "the change of `{setting}` needs a restart"
            );
            info!(
                setting,
                "the setting has changed: prismesh ends, to be started again"
            );
            return Ok(Some(if old.cluster == new.cluster {
                Stop::HandOver
            } else {
                Stop::Reset
            }));
        }
        if !new.has_trust_of(&old) {
            self.prober
                .replace(Trust::new(self.world.wall.clone(), &new)?);
        }
        for warning in new.warnings() {
            if !old.warnings().contains(&warning) {
                warn!("{warning}");
            }
        }
        self.agent.reload(new).await;
        let changed = state.settings.changed_keys(&settings);
        for setting in changed.iter().filter(|key| !key.ends_with("-data")) {
            let [from, to] =
                [&state.settings, &settings].map(|version| version.values(setting).join(" "));
            info!(setting, from, to, "setting changed");
        }
        info!(changed = list(changed), "configuration reloaded");
        state.settings = settings;
        Ok(None)
    }

    /// Reports missing resources, such as a port or the keyring. Each is logged once, and shown in
    /// `prismesh status`, the metrics and `systemctl status` until it is available.
    fn report(&self, state: &mut FileState) {
        let mut waiting = state.late.unbound.clone();
        if state.late.gossip.is_some() && self.agent.config().keyring().is_none() {
            let note = "gossip waits for its keyring: the root service has none";
            waiting.insert(WaitingFor::Keyring, note.to_owned());
        }
        if state.late.gossip.is_some() && self.agent.config().is_unnamed() {
            let name = &self.agent.config().node;
            let note = format!(
                "gossip waits for this node's name: the hostname is still {name:?}. Set the hostname, or give --node"
            );
            waiting.insert(WaitingFor::NodeName, note);
        }
        let mut conditions = self.agent.shared.conditions.lock();
        let before = std::mem::replace(&mut conditions.waiting, waiting.clone());
        for what in before.keys().filter(|what| !waiting.contains_key(what)) {
            info!(what = what.as_str(), "no longer waiting");
        }
        waiting.retain(|what, _| !before.contains_key(what));
        for (what, note) in waiting {
            match what {
                WaitingFor::Keyring => info!("{note}"),
                WaitingFor::AdminPort | WaitingFor::GossipPort | WaitingFor::ProxyPort => {
                    error!("{note}");
                }
                _ => warn!("{note}"),
            }
        }
        let reasons = conditions
            .findings()
            .into_iter()
            .map(|finding| finding.reason);
        let keyring = conditions.waiting.get(&WaitingFor::Keyring).cloned();
        let status = printable(&reasons.chain(keyring).collect::<Vec<_>>().join("; "));
        if status != state.status {
            service_manager::status(&status);
            state.status = status;
        }
    }
}

/// Loads cached DNS results from disk, for use until DNS responds, and saves new results for the
/// next start. Completes only when the agent has ended.
async fn follow_names(agent: &Agent) {
    let (store, path) = (
        &*agent.shared.store,
        agent.config().state_dir.join(files::NAMES),
    );
    let json = files::read(&path).await.unwrap_or_default();
    let earlier = &agent.names.earlier;
    let earlier = earlier.get_or_init(|| serde_json::from_slice(&json).unwrap_or_default());
    // Wake the resolver task, so that it publishes the addresses just loaded.
    agent.resolved_hosts.send_modify(|_| ());
    let mut resolved = agent.names.resolved.clone();
    loop {
        let mut names = BTreeMap::new();
        for host in agent.resolved_hosts.borrow().iter() {
            let name = host.to_string();
            if let Host::Name(_) = host.host
                && let Some(addrs) = resolved.borrow().get(host).or(earlier.get(&name))
            {
                names.insert(name, addrs.clone());
            }
        }
        if !names.is_empty() {
            files::write(
                store,
                &path,
                &serde_json::to_vec(&names).unwrap_or_default(),
            )
            .await;
        }
        if resolved.changed().await.is_err() {
            return;
        }
    }
}

/// Binds all sockets. Failing to bind the admin or gossip port is not fatal: clients do not need
/// them, and any local user could otherwise block the start by occupying one.
fn bind(
    config: &Config,
    inherited: &mut Inherited,
    heartbeat: &Arc<Heartbeat>,
) -> Result<(Sockets, LateSockets), SocketError> {
    let (mut late, mut unbound) = (LateSockets::default(), Vec::new());
    let proxy = sockets::proxy(config, inherited, &mut unbound)?;
    if !unbound.is_empty() {
        let note = format!(
            "an address is not served until a restart: {}",
            list(unbound)
        );
        late.unbound.insert(WaitingFor::ProxyPort, note);
    }
    let admin = sockets::admin(config.admin.addr, inherited).map_err(|error| {
        let note = format!("the admin port is missing, and prismesh tries again: {error}");
        late.unbound.insert(WaitingFor::AdminPort, note);
    });
    if let Some(gossip) = &config.gossip {
        match sockets::gossip(gossip.listen, inherited) {
            Ok(socket) => late.gossip = Some(socket),
            Err(error) => {
                let note = format!("gossip waits for its port: {error}");
                late.unbound.insert(WaitingFor::GossipPort, note);
            }
        }
    }
    let keyring = config.keyring().cloned().filter(|_| !config.is_unnamed());
    let sockets = Sockets {
        proxy: proxy
            .into_iter()
            .map(|listener| heartbeat.receive_at(listener))
            .collect(),
        admin: admin.ok(),
        gossip: late.gossip.take_if(|_| keyring.is_some()).zip(keyring),
    };
    Ok((sockets, late))
}

/// How many `splice` pipes to allow if the process may open `descriptors` files. A pipe takes two
/// descriptors. Connections matter more, so pipes get only 1/32 of the descriptors beyond the first
/// 1,024.
fn max_pipes(descriptors: u64) -> u64 {
    (descriptors.saturating_sub(1024) / 64).min(MAX_PIPES)
}

/// The number of connections that the limit of file descriptors allows. Probes and the admin port
/// must still get descriptors when all connections are in use.
fn allowed_connections(descriptors: u64) -> usize {
    let reserved = RESERVED_DESCRIPTORS + 2 * max_pipes(descriptors);
    usize::try_from(descriptors.saturating_sub(reserved) / 2)
        .unwrap_or(usize::MAX)
        .max(1)
}

/// The maximum number of connections: as configured, but no more than [`allowed_connections`].
fn max_connections(configured: Option<usize>, descriptors: u64) -> usize {
    let allowed = allowed_connections(descriptors);
    if let Some(configured) = configured.filter(|configured| *configured > allowed) {
        warn!(
            configured,
            allowed,
            descriptors,
            "max-connections lowered: the limit of file descriptors (`ulimit -n`) allows no more"
        );
    }
    configured.unwrap_or(DEFAULT_MAX_CONNECTIONS).min(allowed)
}

#[derive(Debug)]
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
    restart: Signal,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Request {
    Stop(Stop),
    Reload,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stop {
    Drain,
    HandOver,
    /// Resets all connections: they lead to a cluster that the node has left, or a second signal
    /// has come.
    Reset,
}

impl Signals {
    /// Installs the signal handlers.
    pub(super) fn new() -> std::io::Result<Signals> {
        Ok(Signals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
            restart: signal(SignalKind::user_defined1())?,
        })
    }

    /// Completes at SIGTERM, SIGINT or SIGUSR1.
    async fn stop_requested(&mut self) -> Stop {
        loop {
            if let Request::Stop(stop) = self.next().await {
                return stop;
            }
        }
    }

    async fn next(&mut self) -> Request {
        tokio::select! {
            _ = self.terminate.recv() => Request::Stop(Stop::Drain),
            _ = self.interrupt.recv() => Request::Stop(Stop::Drain),
            _ = self.restart.recv() => Request::Stop(Stop::HandOver),
            _ = self.hangup.recv() => Request::Reload,
        }
    }
}
