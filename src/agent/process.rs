//! The agent as a process of a real machine: sockets, signals, systemd, and files that change while
//! it runs.
//!
//! Signals, files and the watchdog are followed side by side, so that a file system that hangs does
//! not look like a hung agent.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::Notify;
use tokio::time::{sleep_until, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use super::ca::{self, CaStatus};
use super::heartbeat::Heartbeat;
use super::policy_engine::PolicyEngine;
use super::secrets::{LoadError, Secrets};
use super::sockets::SocketError;
use super::{Agent, Sockets, WaitingFor, handover, sockets, state_files};
use crate::agent::service_manager::{self, Inherited};
use crate::config::{
    Config, Host, Loaded, MissingFile, Reload, Setting, Settings, Snapshot, Sources, Start,
};
use crate::engine::Engine;
use crate::gossip::crypto::Keyring;
use crate::names::SystemResolver;
use crate::probe::{PreviousCa, TlsProber};
use crate::proxy::forward::PIPES;
use crate::support::text::{list, printable};
use crate::world::{Clock, DatagramSocket, Net, Store, WallClock, World, real};

/// How often files are checked for changes. SIGHUP checks at once.
const FILE_CHECK_INTERVAL: Duration = ca::RETRY_INTERVAL;
/// The shorter interval that applies while a file is missing.
pub(super) const MISSING_FILE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the driver and the accept loops are checked for the watchdog.
const STUCK_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// They count as stuck after this time without an answer. Established connections need neither.
const STUCK_TIMEOUT: Duration = Duration::from_secs(10);
/// File descriptors that connections may not use: 64 for probes, gossip, cache and admin port, the
/// others for connection attempts.
const RESERVED_DESCRIPTORS: u64 = 256;
/// Maximum number of pipes for large transfers. Each pipe needs two file descriptors.
const MAX_PIPES: u64 = 128;
/// Default for the maximum number of connections. Each connection needs two file descriptors.
const DEFAULT_MAX_CONNECTIONS: usize = 20_000;

/// Why [`run`] ended other than by a signal.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Nothing was started.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// Nothing was started.
    #[error(transparent)]
    Socket(#[from] SocketError),
    /// The operating system refused something else. Nothing was started.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The process could not be set up. Nothing was started.
    #[error("{0:#}")]
    Setup(#[from] anyhow::Error),
    /// The agent ran, and a task without which it is of no use has ended.
    #[error("{0}")]
    Ended(String),
}

/// Runs an agent until SIGTERM or SIGINT stops it, or SIGUSR1 has it hand over its connections. It
/// also hands over when the root service has changed the node's cluster or role.
///
/// `loaded` is the configuration, and `files` the snapshot through which it was loaded. `sources`
/// are loaded again on SIGHUP and when a file has changed. `inherited` are sockets from the service
/// manager. `wrap_engine` is passed to [`Agent::start`]. A signal during the start takes effect
/// when the start is complete.
///
/// # Errors
/// See [`StartError`].
pub async fn run(
    loaded: Loaded,
    files: Arc<Snapshot>,
    sources: Sources,
    mut inherited: Inherited,
    mut signals: Signals,
    wrap_engine: impl FnOnce(Engine) -> Box<dyn PolicyEngine>,
) -> Result<(), StartError> {
    let descriptors = service_manager::raise_descriptor_limit();
    let store: Arc<dyn Store> = Arc::new(real::Files);
    let wall: Arc<dyn WallClock> = Arc::new(real::SystemClock);
    let heartbeat = Arc::new(Heartbeat::new(&loaded.config));
    let net: Arc<dyn Net> = heartbeat.clone();
    let clock = Clock::start().with_beat(real::BEATS.next_beat(FILE_CHECK_INTERVAL));
    let ca_copy = ca::previous(&loaded.config).await;
    let previous_ca = ca_copy
        .as_deref()
        .map_or(PreviousCa::Never, PreviousCa::EarlierRun);
    let secrets = Secrets::load(&loaded, files.clone(), wall.clone(), previous_ca).await?;
    for warning in loaded
        .warnings
        .iter()
        .chain(&secrets.warning(&loaded.config))
    {
        warn!("{warning}");
    }
    let (
        Secrets { trust, keyring },
        Loaded {
            config,
            missing,
            effective: settings,
            start,
            ..
        },
    ) = (secrets, loaded);
    // The fingerprint covers the files as they are, so that their repair causes a reload.
    files.reveal_all().await;
    let fingerprint = config.fingerprint(&*files).await;
    files.release().await;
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
    let (sockets, late) = bind(&config, keyring.clone(), &mut inherited, &heartbeat)?;
    for socket in inherited.take_rest() {
        warn!(%socket, "closed an inherited socket: no setting names it. Set its FileDescriptorName=, or configure its address");
    }
    PIPES.set_limit(max_pipes(descriptors));
    let max_connections = max_connections(config.max_connections, descriptors);
    let agent = Agent::start(config, &world, sockets, max_connections, wrap_engine)?;
    if let Some(carrier) = inherited.stored.take() {
        let handover = handover::receive(&carrier, allowed_connections(descriptors));
        agent.take_over(handover).await;
    }
    let ca = CaStatus::of(&prober.trust());
    report_start(&agent, &start, ca).await;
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
        keyring,
        fingerprint,
        missing,
        late,
        status: String::new(),
    };
    process.report(&mut files, start == Start::Again);
    let (resolved, reloads) = (
        agent.names.resolved.clone(),
        agent.resolved_hosts.subscribe(),
    );
    let mut heartbeats = pin!(heartbeat.run(agent.backend.clone(), resolved, reloads));
    let reloads = agent.resolved_hosts.subscribe();
    let served = tokio::select! {
        never = super::root_link::run(agent.backend.clone(), agent.pod_orders(), reloads) => match never {},
        served = process.serve(&mut signals, files) => served,
        never = &mut heartbeats => match never {},
    };
    let stop =
        served.inspect_err(|reason| error!(%reason, "prismesh ends and should be restarted"))?;
    service_manager::stopping();
    // Stopping can take longer than the watchdog allows.
    tokio::select! {
        () = end(agent, stop, signals, &heartbeat) => {}
        () = service_manager::feed_watchdog() => {}
        _ = heartbeats => {}
    }
    Ok(())
}

async fn report_start(agent: &Agent, start: &Start, ca: CaStatus) {
    let Start::WithoutWrongFiles(reason) = start else {
        return agent.set_trust(ca, false).await;
    };
    // The wrong file may be the CA, whose problem must not become a second ERROR.
    error!(
        reason,
        ca = ca.problem,
        "a file that the configuration names is rejected: prismesh starts without it, and tries again"
    );
    let mut conditions = agent.backend.conditions.lock();
    (conditions.ca, conditions.reload_error) = (ca, Some(reason.clone()));
}

/// Hands over if that is asked for and possible, and drains otherwise. A second signal ends the
/// drain at once.
async fn end(agent: Agent, stop: Stop, mut signals: Signals, heartbeat: &Heartbeat) {
    heartbeat.note_orderly_end(&agent.backend).await;
    if stop == Stop::HandOver {
        match handover::Sender::open().await {
            Ok(sender) => {
                let handover = agent.hand_over().await;
                let connections = handover.connections.len();
                return match sender.send(handover) {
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

/// The configuration's sources, and what was found when they were last loaded.
struct FileState {
    sources: Sources,
    settings: Settings,
    keyring: Option<Keyring>,
    fingerprint: [u8; 32],
    /// Files that have been missing since the start.
    missing: Vec<MissingFile>,
    late: LateSockets,
    /// The text that `systemctl status` shows.
    status: String,
}

/// The sockets that are not served yet.
#[derive(Default)]
struct LateSockets {
    /// The socket of gossip, while gossip waits for its keys or for this node's name.
    gossip: Option<Box<dyn DatagramSocket>>,
    /// The ports that could not be bound, each with a sentence for the operator.
    unbound: BTreeMap<WaitingFor, String>,
}

impl FileState {
    /// Stores the settings and keys that a reload has read. Logs each change, and returns the
    /// names of the changed settings.
    fn log_changes(&mut self, settings: Settings, keyring: Option<&Keyring>) -> Vec<&'static str> {
        let mut changed = Vec::new();
        for Setting { key, .. } in Setting::all() {
            let from = self.settings.values(key).join(" ");
            let to = settings.values(key).join(" ");
            if from != to {
                info!(setting = key, from, to, "setting changed");
                changed.push(key.as_str());
            }
        }
        let (from, to) = (describe(self.keyring.as_ref()), describe(keyring));
        if from != to {
            info!(from, to, "gossip keys changed");
            changed.push("gossip keys");
        }
        (self.settings, self.keyring) = (settings, keyring.cloned());
        changed
    }
}

/// The IDs of the keys and their kind.
fn describe(keyring: Option<&Keyring>) -> String {
    let Some(keyring) = keyring else {
        return "none".to_owned();
    };
    format!(
        "{} ({})",
        list(keyring.key_ids()),
        if keyring.is_full() { "full" } else { "reader" }
    )
}

impl Process<'_> {
    /// Serves until a signal asks to stop, or a task without which the agent is of no use has
    /// ended.
    async fn serve(&self, signals: &mut Signals, files: FileState) -> Result<Stop, StartError> {
        tokio::select! {
            () = self.follow_names() => Ok(Stop::Drain),
            stop = self.follow_signals(signals) => Ok(stop),
            () = self.follow_files(files) => Ok(Stop::HandOver),
            () = self.feed_watchdog() => Ok(Stop::Drain),
            never = self.agent.backend.follow_verdict() => match never {},
            () = service_manager::retry_notifications() => Ok(Stop::Drain),
            reason = self.agent.ended() => Err(StartError::Ended(reason)),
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

    /// Lets the agent know its endpoints even if DNS does not work from the start. Never completes.
    async fn follow_names(&self) {
        follow_names(self.agent).await;
        std::future::pending::<()>().await;
    }

    /// Notifies the watchdog unless the agent is stuck. Never completes.
    ///
    /// A notification shows that the thread runs which forwards all connections. It does not wait
    /// for a check of the other tasks: an agent that gets little CPU answers that check late, and a
    /// restart would only break its connections.
    async fn feed_watchdog(&self) {
        while service_manager::watchdog_interval().is_some() {
            let stuck = async {
                while let Ok(Ok(())) = timeout(STUCK_TIMEOUT, self.agent.healthy()).await {
                    sleep_until(self.world.clock.next_beat(STUCK_CHECK_INTERVAL)).await;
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

    /// Reloads when a file has changed or SIGHUP asks for it. Completes when the agent has to restart.
    async fn follow_files(&self, mut state: FileState) {
        let config = self.agent.config();
        let started = config.state_dir.join(state_files::STARTED);
        let cluster = serde_json::to_vec(&config.cluster).unwrap_or_default();
        state_files::write(&*self.agent.backend.store, &started, &cluster).await;
        self.remember_ca().await;
        loop {
            // A file of the root service may be missing for ever.
            let expected = state.missing.iter().filter(|one| one.is_expected).count();
            let pause = if self.agent.backend.conditions.lock().waiting.len() > expected {
                MISSING_FILE_CHECK_INTERVAL
            } else {
                FILE_CHECK_INTERVAL
            };
            let due = self.world.clock.next_beat(pause);
            let requested = timeout_at(due, self.reload_requested.notified())
                .await
                .is_ok();
            state.sources.refresh_hostname();
            let config = self.agent.config();
            let files = Arc::new(Snapshot::new(self.world.store.clone()));
            let has_failed = self.agent.backend.conditions.lock().reload_error.is_some();
            // The machine has just got a hostname, for which gossip has been waiting.
            let named = config.is_unnamed() && state.sources.has_hostname() && !has_failed;
            let changed =
                requested || named || config.fingerprint(&*files).await != state.fingerprint;
            if changed && self.has_to_restart(&state.sources, &files).await {
                return;
            }
            if requested {
                service_manager::reloading();
            }
            // The cause of a failed reload may be gone although no watched file has changed: a
            // mode, an owner, or a file that only the new configuration names.
            if changed || has_failed {
                state.fingerprint = self.reload(&mut state, &files, changed).await;
            }
            self.start_late(&mut state).await;
            self.report(&mut state, false);
            if requested {
                service_manager::ready();
            }
        }
    }

    /// Whether the settings are valid and need a new agent. The files that they name do not count:
    /// the keyring may be gone, or fit only the new role, and a start survives a wrong file.
    async fn has_to_restart(&self, sources: &Sources, files: &Snapshot) -> bool {
        if let Ok((settings, _)) = sources.merge(files).await
            && let Ok(new) = Config::parse(&settings, sources)
            && let Some(setting) = self.agent.config().restarts_for(&new)
        {
            info!(
                setting,
                "the setting has changed: prismesh ends, to be started again"
            );
            return true;
        }
        false
    }

    /// Starts the admin port and gossip as soon as they have what they lacked at the start.
    async fn start_late(&self, state: &mut FileState) {
        let (config, late) = (self.agent.config(), &mut state.late);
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
        if let Some(keyring) = state.keyring.as_ref().filter(|_| !config.is_unnamed())
            && let Some(socket) = late.gossip.take()
        {
            self.agent.start_gossip(socket, keyring.clone()).await;
        }
    }

    /// Loads the configuration and its files, and applies them if all are valid. Otherwise the
    /// agent keeps its configuration and tries again at the next check. Returns the fingerprint of
    /// the files that were read.
    async fn reload(
        &self,
        state: &mut FileState,
        files: &Arc<Snapshot>,
        changed: bool,
    ) -> [u8; 32] {
        let before = self.agent.config();
        match self.load(state, &before, files).await {
            Ok((
                reload,
                Loaded {
                    missing, effective, ..
                },
                Secrets { trust, keyring },
            )) => {
                // Gossip goes on with its last keys if the root service has removed the keyring.
                let keyring = keyring.or_else(|| state.keyring.clone());
                let mut changed = state.log_changes(effective, keyring.as_ref());
                for setting in reload.needs_restart {
                    warn!(
                        setting,
                        "the setting has changed, and takes effect after a restart"
                    );
                }
                // The fingerprint comes from the snapshot, so that a file that changed during the
                // load causes another reload.
                let fingerprint = reload.config.fingerprint(&**files).await;
                files.release().await;
                let (ca, has_changed) = (CaStatus::of(&trust), self.prober.replace(trust));
                changed.extend(has_changed.then_some("trusted certificates"));
                self.agent.reload(reload.config, keyring).await;
                self.agent.set_trust(ca, has_changed).await;
                self.remember_ca().await;
                info!(
                    changed = if changed.is_empty() {
                        "no setting".into()
                    } else {
                        list(changed)
                    },
                    "configuration reloaded"
                );
                state.missing = missing;
                fingerprint
            }
            Err(error) => {
                self.agent.reload_failed(error.to_string(), changed);
                if changed {
                    self.reload_ca(&before, files).await;
                }
                before.fingerprint(&**files).await
            }
        }
    }

    /// Reloads the CA alone. A new CA must take effect even if another file is wrong, because the
    /// old CA will soon verify no apiserver.
    async fn reload_ca(&self, config: &Config, files: &Arc<Snapshot>) {
        let before = self.prober.trust();
        let trust = match before
            .with_ca(&**files, &config.with_default_ca(&**files).await)
            .await
        {
            Ok(trust) => trust,
            Err(error) => return error!(%error, "the CA stays as it was too"),
        };
        let ca = CaStatus::of(&trust);
        if trust.is_equivalent_to(&before) && ca == CaStatus::of(&before) {
            return;
        }
        if !trust.is_equivalent_to(&before) {
            info!("the CA was loaded again although the reload failed");
        }
        let has_changed = self.prober.replace(trust);
        self.agent.set_trust(ca, has_changed).await;
        self.remember_ca().await;
    }

    /// Keeps the CA that is in force for the next start.
    async fn remember_ca(&self) {
        ca::remember(
            &*self.agent.backend.store,
            &self.agent.config(),
            &self.prober.trust(),
        )
        .await;
    }

    /// Loads configuration, trust and keyring. A file that was there at the last load must still be
    /// there, unless the root service has removed it.
    async fn load(
        &self,
        state: &FileState,
        before: &Config,
        files: &Arc<Snapshot>,
    ) -> Result<(Reload, Loaded, Secrets), LoadError> {
        let mut loaded = Config::load(&state.sources, &**files).await?;
        let was_missing = |one: &&MissingFile| {
            state
                .missing
                .iter()
                .any(|before| before.setting == one.setting)
        };
        if let Some(gone) = loaded
            .missing
            .iter()
            .find(|one| !one.is_expected && !was_missing(one))
        {
            return Err(gone.error.clone().into());
        }
        let reload = before.reload(loaded.config);
        loaded.config = reload.config.clone();
        let trust = self.prober.trust();
        let secrets = Secrets::load(
            &loaded,
            files.clone(),
            self.world.wall.clone(),
            PreviousCa::Loaded(&trust),
        )
        .await?;
        if let Some(warning) = secrets.warning(&loaded.config) {
            warn!("{warning}");
        }
        Ok((reload, loaded, secrets))
    }

    /// Reports what the agent waits for: once in the log, and in `status`, the metrics and
    /// `systemctl status` for as long as the wait lasts. A missing file is normal before the first
    /// start, and an error if the agent `has_run_before` and the file is the operator's.
    fn report(&self, state: &mut FileState, has_run_before: bool) {
        let mut waiting = state.late.unbound.clone();
        let mut expected = Vec::new();
        for file in &state.missing {
            let (what, effect) = match file.setting {
                "keyring" if state.keyring.is_some() => continue,
                "keyring" => (WaitingFor::Keyring, "gossip waits for its keyring"),
                _ => (
                    WaitingFor::ProbeCredentials,
                    "probes are sent without credentials",
                ),
            };
            if file.is_expected {
                expected.push(what);
                waiting.insert(what, format!("{effect}: the root service has none"));
            } else {
                waiting.insert(what, format!("{effect}: {}", file.error));
            }
        }
        if state.late.gossip.is_some() && self.agent.config().is_unnamed() {
            let name = &self.agent.config().node;
            let note = format!(
                "gossip waits for this node's name: the hostname is still {name:?}. Set the hostname, or give --node"
            );
            waiting.insert(WaitingFor::NodeName, note);
        }
        let mut conditions = self.agent.backend.conditions.lock();
        let before = std::mem::replace(&mut conditions.waiting, waiting.clone());
        for what in before.keys().filter(|what| !waiting.contains_key(what)) {
            info!(what = what.as_str(), "no longer waiting");
        }
        waiting.retain(|what, _| !before.contains_key(what));
        for (what, note) in waiting {
            match what {
                _ if expected.contains(&what) => info!("{note}"),
                WaitingFor::AdminPort | WaitingFor::GossipPort | WaitingFor::ProxyPort => {
                    error!("{note}");
                }
                WaitingFor::Keyring | WaitingFor::ProbeCredentials if has_run_before => {
                    error!("{note}");
                }
                _ => warn!("{note}"),
            }
        }
        let reasons = conditions.findings().into_iter().map(|one| one.reason);
        let keyring = conditions.waiting.get(&WaitingFor::Keyring).cloned();
        let status = printable(&Vec::from_iter(reasons.chain(keyring)).join("; "));
        if status != state.status {
            service_manager::status(&status);
            state.status = status;
        }
    }
}

/// Lets the agent use the last known addresses of its names until DNS answers, and keeps them for
/// the next start. Completes only when the agent has ended.
async fn follow_names(agent: &Agent) {
    let (store, path) = (
        &*agent.backend.store,
        agent.config().state_dir.join(state_files::NAMES),
    );
    let json = state_files::read(&path).await.unwrap_or_default();
    let earlier = &agent.names.earlier;
    let earlier = earlier.get_or_init(|| serde_json::from_slice(&json).unwrap_or_default());
    // Makes the task of the names publish again.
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
            state_files::write(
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

/// Binds all sockets. Only those of the proxy are required: any local user can take the other
/// ports, and clients do not need them.
fn bind(
    config: &Config,
    keyring: Option<Keyring>,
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
    let keyring = keyring.filter(|_| !config.is_unnamed());
    let sockets = Sockets {
        proxy: (proxy.into_iter().map(|one| heartbeat.receive_at(one))).collect(),
        admin: admin.ok(),
        gossip: late.gossip.take_if(|_| keyring.is_some()).zip(keyring),
    };
    Ok((sockets, late))
}

/// Connections matter more than pipes, so pipes get only a 32nd of the file descriptors beyond the
/// first 1,024.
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
pub struct Signals {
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
pub(crate) enum Stop {
    Drain,
    HandOver,
}

impl Signals {
    /// Installs the signal handlers.
    pub fn new() -> std::io::Result<Signals> {
        Ok(Signals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
            restart: signal(SignalKind::user_defined1())?,
        })
    }

    /// Completes at SIGTERM, SIGINT or SIGUSR1.
    pub(crate) async fn stop_requested(&mut self) -> Stop {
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
