//! The agent: connects the policy engine to the proxy, gossip, probes, name resolution and the
//! admin port.
//!
//! [`Agent`] runs over any [`World`], a real or a simulated one. Nothing here makes policy decisions:
//! those belong in `src/engine` and `src/protection`.
//!
//! | module | purpose |
//! |---|---|
//! | [`driver`] | the one task that owns the engine, feeds it events and carries out its effects |
//! | [`process`] | what belongs to a real process: sockets, signals, systemd and files that change |
//! | [`reporting`] | the status, the verdict, metrics and the cluster view |
//! | [`state`] | the files for the next start |

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::{error, info};

use crate::admin::{self, Backend as _};
use crate::config::{Config, HostPort};
use crate::engine::event::{CpuSample, LocalHealth, PodOrders, Role};
use crate::engine::{Endpoint, Engine, EngineSettings, Event, Routing};
use crate::gossip::crypto::Keyring;
use crate::gossip::{ActionKind, Gossip, Pause};
use crate::names::Names;
use crate::proxy::handover::Handover;
use crate::proxy::{DRAIN_TIMEOUT, Proxy};
use crate::support::mutex::Mutex;
use crate::world::{DatagramSocket, Listener, World};

pub(crate) mod driver;
pub(crate) mod process;
pub(crate) mod reporting;
mod shared;
pub(crate) mod state;
#[cfg(test)]
mod tests;

use self::driver::own_listeners::{BoundListener, OwnListeners};
use self::driver::pings::Pings;
use self::driver::policy_engine::PolicyEngine;
use self::reporting::backend::role;
use self::reporting::counters::Counters;
use self::shared::{BoundAddresses, Conditions, SharedState};
use self::state::events::EventFile;
use self::state::files;
use self::state::learnt::{self, Learnt, Proof};
use self::state::retrying_store::RetryingStore;
use driver::{Command, Driver, DriverQueues};

/// Capacity of each channel to the policy engine's task. If the proxy's channel is full, the proxy
/// drops its events instead of waiting.
const QUEUE_CAPACITY: usize = 1024;
/// How long a control-plane node's agent at most goes on after the request to stop. It needs about
/// 6 s to report lost etcd. The rest is for an etcd that is signalled later, or is slow to stop.
const LINGER_TIME: Duration = Duration::from_secs(10);
const LINGER_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A stopping agent waits no longer for its disk, because the redirect expires two seconds after a restart began.
const LAST_SAVE_TIME: Duration = Duration::from_millis(250);

/// A running agent.
///
/// Dropping the agent is like a crash: the drop resets all connections, tells no other node, and
/// ends the agent's tasks within seconds. Use [`Agent::stop`] to stop in an orderly way.
pub struct Agent {
    resolved_hosts: watch::Sender<Vec<HostPort>>,
    shared: Arc<SharedState>,
    /// Empty until the admin port is bound.
    admin_task: OnceLock<AbortOnDropHandle<()>>,
    pod_orders: watch::Receiver<PodOrders>,
    names: Names,
    event_file: Arc<EventFile>,
    _tasks: Vec<AbortOnDropHandle<()>>,
}

/// The sockets that an agent serves. The caller binds them, so bind errors occur before the start.
pub struct Sockets {
    pub proxy: Vec<Box<dyn Listener>>,
    /// [`None`] while the port cannot be bound.
    pub admin: Option<Box<dyn Listener>>,
    /// The socket and the keys of gossip; [`None`] when gossip is off, or cannot start yet.
    pub gossip: Option<(Box<dyn DatagramSocket>, Keyring)>,
}

impl Agent {
    /// Starts an agent. The agent serves at once, with the endpoints that are already known.
    ///
    /// The proxy accepts at most `max_connections` clients. `wrap_engine` may decorate the policy
    /// engine, for example to record its events or to inject faults; use
    /// `|engine| Box::new(engine)` for none.
    ///
    /// # Errors
    /// Reading a socket's local address failed. Nothing was started.
    pub fn start(
        config: Config,
        world: &World,
        sockets: Sockets,
        max_connections: usize,
        wrap_engine: impl FnOnce(Engine) -> Box<dyn PolicyEngine>,
    ) -> std::io::Result<Agent> {
        let listeners = sockets
            .proxy
            .iter()
            .map(|listener| BoundListener::of(&**listener))
            .collect::<Result<Vec<_>, _>>()?;
        let addresses = addresses(&config, &sockets, &listeners)?;
        let store = Arc::new(RetryingStore::new(world.store.clone()));
        let world = &World {
            store: store.clone(),
            ..world.clone()
        };
        let (routing, routing_updates) = watch::channel(Arc::new(Routing::default()));
        let (proxy_events_in, proxy_events) = mpsc::channel(QUEUE_CAPACITY);
        let news = watch::Sender::default();
        let (commands, commands_out) = mpsc::channel(QUEUE_CAPACITY);
        let (checks_in, checks) = mpsc::channel(QUEUE_CAPACITY);
        let (resolved_hosts, targets) = watch::channel(hosts_to_resolve(&config));
        let names = Names::start(world.resolver.clone(), targets);
        let (pause, pause_task) = start_pause(&config, world);
        let inputs = DriverQueues {
            checks,
            pause: pause.subscribe(),
            news: news.subscribe(),
            proxy_events,
            resolved: names.resolved.clone(),
            commands: commands_out,
        };

        let proxy = Proxy::start(
            world,
            sockets.proxy,
            routing_updates.clone(),
            max_connections,
            proxy_events_in,
        );
        let (gossip, counters) = (Arc::new(OnceLock::new()), Arc::new(Counters::default()));
        let timeline = Arc::new(Mutex::default());
        let (learnt, learnt_task) = start_learnt(&config, world, commands.clone());
        let (event_file, event_task) = start_events(&config, world, gossip.clone());
        let mut tasks = Vec::from_iter([learnt_task, pause_task, event_task].into_iter().flatten());
        let config = Arc::new(config);
        let mut driver = Driver {
            engine: wrap_engine(Engine::new(engine_settings(&config, world))),
            world: world.clone(),
            config: config.clone(),
            own_listeners: OwnListeners::new(listeners),
            inputs,
            pings: Pings {
                world: world.clone(),
                events: checks_in.clone(),
                tasks: BTreeMap::new(),
            },
            routing,
            pod_orders: watch::Sender::default(),
            proxy: proxy.clone(),
            gossip: gossip.clone(),
            news,
            pause: pause.clone(),
            was_paused: false,
            learnt,
            counters: counters.clone(),
            timeline: timeline.clone(),
            published: LocalHealth::default(),
        };
        if let Some((socket, keyring)) = sockets.gossip {
            driver.start_gossip(socket.into(), keyring);
        }
        let pod_orders = driver.pod_orders.subscribe();
        tasks.push(AbortOnDropHandle::new(tokio::spawn(driver.run())));
        log_start(&config, &addresses);
        let shared = Arc::new(SharedState {
            addresses,
            world: world.clone(),
            config: ArcSwap::from(config),
            commands,
            events: checks_in,
            proxy,
            gossip,
            pause,
            routing: routing_updates,
            unresolved: names.unresolved.clone(),
            counters,
            timeline,
            conditions: Mutex::new(Conditions::new()),
            is_probe_refused: watch::Sender::new(false),
            verdict_wanted: Notify::new(),
            rejections: Arc::default(),
            store,
        });
        let agent = Agent {
            resolved_hosts,
            shared,
            admin_task: OnceLock::new(),
            pod_orders,
            names,
            event_file,
            _tasks: tasks,
        };
        if let Some(listener) = sockets.admin {
            agent.start_admin(listener);
        }
        Ok(agent)
    }

    /// Serves the admin port, unless it is served already.
    fn start_admin(&self, listener: Box<dyn Listener>) {
        self.admin_task
            .get_or_init(|| serve_admin(listener, &self.shared));
    }

    /// Applies a new configuration that needs no restart. Established
    /// connections are not affected.
    pub async fn reload(&self, config: Config) {
        self.shared.conditions.lock().reload_error = None;
        self.resolved_hosts.send_replace(hosts_to_resolve(&config));
        let config = Arc::new(config);
        self.shared.config.store(config.clone());
        self.command(Command::Configure(config)).await;
    }

    /// Subscribes to the agent's decisions on which apiservers pods should avoid, and which they
    /// should use instead.
    pub fn pod_orders(&self) -> watch::Receiver<PodOrders> {
        self.pod_orders.clone()
    }

    /// Orders all nodes to reset no working connections for so many seconds. Zero ends a pause.
    ///
    /// # Errors
    /// This node cannot sign the order. The text says why.
    pub fn pause(&self, seconds: u32) -> Result<(), &'static str> {
        self.shared.pause_for(seconds).map(drop)
    }

    /// Returns the function that takes the samples of the CPU of this node's apiserver.
    pub fn cpu_sink(&self) -> impl Fn(CpuSample) + use<> {
        self.shared.cpu_sink()
    }

    /// Starts gossip that could not start with the agent, because its keys, its port or this node's
    /// name were missing.
    async fn start_gossip(&self, socket: Box<dyn DatagramSocket>, keyring: Keyring) {
        self.command(Command::StartGossip(socket.into(), keyring))
            .await;
    }

    async fn command(&self, command: Command) {
        // Ignore a failed send: the engine's task ends only when the process is exiting.
        let _ = self.shared.commands.send(command).await;
    }

    /// Counts and logs a failed reload. A repeat of the previous error is skipped, unless the
    /// operator requested this reload with SIGHUP (`is_requested`).
    fn reload_failed(&self, reason: String, is_requested: bool) {
        let mut conditions = self.shared.conditions.lock();
        if is_requested || conditions.reload_error.as_ref() != Some(&reason) {
            conditions.reload_failures += 1;
            error!(
                reason,
                "reload failed: the old configuration stays in force. prismesh tries again"
            );
            conditions.reload_error = Some(reason);
        }
    }

    /// The configuration in force.
    pub fn config(&self) -> Arc<Config> {
        self.shared.config.load_full()
    }

    /// Checks that the policy engine's task and the accept loops respond. The caller must apply a
    /// timeout.
    pub async fn healthy(&self) -> Result<(), admin::Unavailable> {
        self.shared.healthy().await
    }

    /// Waits between the request to stop and [`Agent::stop`]. Returns at once on a worker.
    ///
    /// When a machine shuts down, its apiserver, its etcd and this agent are signalled together.
    /// The apiserver then keeps its clients without serving them, and only this agent can tell the
    /// other nodes in time. Once the apiserver refuses dials, the agent can learn nothing more.
    pub async fn linger(&self) {
        if role(&self.config()) != Role::ControlPlane {
            return;
        }
        info!(
            "stopping when this node's apiserver has closed its port, or in {LINGER_TIME:?}. A second signal stops at once"
        );
        let port_closes = async {
            loop {
                match self.shared.engine_status().await {
                    Ok(engine) if engine.is_own_port_closed => return,
                    _ => sleep(LINGER_CHECK_INTERVAL).await,
                }
            }
        };
        let _ = timeout(LINGER_TIME, port_closes).await;
    }

    /// Stops in an orderly way: tells the other nodes, serves until the drain ends, then closes.
    /// Cancelling `force` ends the drain at once.
    pub async fn stop(self, force: CancellationToken) {
        let open = self
            .shared
            .proxy
            .stats()
            .upstreams
            .values()
            .map(|counts| counts.open)
            .sum();
        if open > 0 {
            self.shared.record(ActionKind::Stopped, open);
        }
        let leave = async {
            tokio::select! {
                () = self.leave_gossip() => {}
                () = force.cancelled() => {}
            }
        };
        tokio::join!(self.shared.proxy.stop(DRAIN_TIMEOUT, force.clone()), leave);
    }

    /// Stops the agent, and returns its open connections for the next agent's [`Agent::take_over`].
    pub async fn hand_over(self) -> Handover {
        // Do the slow steps first, so that the connections are paused only briefly.
        self.leave_gossip().await;
        let histories = self.shared.ask_in_time(Command::ListHistories).await;
        Handover {
            histories: histories.unwrap_or_default(),
            connections: self.shared.proxy.pause().await,
            lost: 0,
        }
    }

    async fn leave_gossip(&self) {
        if let Some(gossip) = self.shared.gossip.get() {
            gossip.leave().await;
            let _ = timeout(LAST_SAVE_TIME, self.event_file.save(gossip)).await;
        }
    }

    /// Resumes the connections inherited from the previous agent process. Call right after `start`.
    pub async fn take_over(&self, handover: Handover) {
        let Handover {
            connections,
            histories,
            lost,
        } = handover;
        info!(
            connections = connections.len(),
            "took over from the previous agent"
        );
        self.shared.proxy.resume(connections, lost);
        if lost > 0 {
            self.shared.record(ActionKind::LostHandover, lost);
        }
        // Ignore a failed send: the engine's task ends only when the process is exiting.
        let _ = self.shared.events.send(Event::Inherited(histories)).await;
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.shared.proxy.close_now();
    }
}

/// Spawns the task that loads and saves the learnt addresses, unless the node has neither gossip nor a list.
fn start_learnt(
    config: &Config,
    world: &World,
    driver: mpsc::Sender<Command>,
) -> (watch::Sender<Learnt>, Option<AbortOnDropHandle<()>>) {
    let learnt = watch::Sender::new(Learnt {
        cluster: config.cluster.clone(),
        ca: world.prober.ca_fingerprints(),
        proof: Proof {
            of_ca: false,
            of_name: config.gossip.is_none(),
        },
        ..Learnt::default()
    });
    if config.gossip.is_none() && !config.follows_service && config.service_endpoints.is_empty() {
        // The queue is still empty, so this cannot fail.
        let _ = driver.try_send(Command::Restore(Learnt::default()));
        return (learnt, None);
    }
    let path = config.state_dir.join(files::LEARNT);
    // Ignore a failed send: it means that the agent is shutting down.
    let restore = async move |found| _ = driver.send(Command::Restore(found)).await;
    let task = learnt::follow(world.store.clone(), path, learnt.clone(), restore);
    (learnt, Some(AbortOnDropHandle::new(tokio::spawn(task))))
}

/// Spawns the task that loads and saves the order to pause, unless the node has no gossip.
fn start_pause(
    config: &Config,
    world: &World,
) -> (watch::Sender<Pause>, Option<AbortOnDropHandle<()>>) {
    let pause = watch::Sender::default();
    let task = config.gossip.is_some().then(|| {
        let (path, cluster) = (config.state_dir.join(files::PAUSE), config.cluster.clone());
        let (world, pause) = (world.clone(), pause.clone());
        let task = async move {
            state::pause::follow(&*world.store, &*world.wall, &path, cluster, pause).await;
        };
        AbortOnDropHandle::new(tokio::spawn(task))
    });
    (pause, task)
}

/// Spawns the task that loads and saves the events, on a control-plane node with gossip.
fn start_events(
    config: &Config,
    world: &World,
    gossip: Arc<OnceLock<Gossip>>,
) -> (Arc<EventFile>, Option<AbortOnDropHandle<()>>) {
    let file = Arc::new(EventFile::new(world, config));
    let task = (config.gossip.is_some() && config.is_control_plane()).then(|| {
        let file = file.clone();
        AbortOnDropHandle::new(tokio::spawn(async move { file.follow(&gossip).await }))
    });
    (file, task)
}

fn addresses(
    config: &Config,
    sockets: &Sockets,
    listeners: &[BoundListener],
) -> std::io::Result<BoundAddresses> {
    let admin = sockets.admin.as_ref();
    Ok(BoundAddresses {
        proxy: listeners.iter().map(|listener| listener.addr).collect(),
        admin: admin.map_or(Ok(config.admin.addr), |admin| admin.local_addr())?,
        gossip: sockets
            .gossip
            .as_ref()
            .map(|(socket, _)| socket.local_addr())
            .transpose()?,
    })
}

fn log_start(config: &Config, addresses: &BoundAddresses) {
    info!(
        node = %config.node, role = role(config).as_str(), cluster = %config.cluster,
        listen = crate::support::text::list(&addresses.proxy), admin = %addresses.admin, gossip = addresses.gossip.map(tracing::field::display),
        "prismesh started"
    );
}

fn serve_admin(listener: Box<dyn Listener>, shared: &Arc<SharedState>) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(admin::serve(
        listener,
        shared.addresses.admin,
        shared.clone(),
        shared.rejections.clone(),
    ))
}

fn engine_settings(config: &Config, world: &World) -> EngineSettings {
    EngineSettings {
        advertised: config
            .apiservers
            .iter()
            .copied()
            .map(Endpoint::from)
            .collect(),
        discovers: config.gossip.is_some() || !config.service_endpoints.is_empty(),
        seed: rand::random(),
        tick: world.clock.tick,
    }
}

/// The hosts of all configured seeds and endpoints, and of the redirect.
fn hosts_to_resolve(config: &Config) -> Vec<HostPort> {
    let seeds = config.gossip.iter().flat_map(|gossip| &gossip.seeds);
    let endpoints = config
        .load_balancers
        .iter()
        .chain(&config.static_endpoints)
        .map(|target| &target.address);
    let hosts = seeds.chain(endpoints).chain(&config.redirect);
    hosts.cloned().collect()
}
