//! A node's agent, started and stopped as an init system would.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use prismesh::internal::agent::{Agent, Handover, Sockets};
use prismesh::internal::config::Sources;
use prismesh::internal::gossip::Keyring;
use prismesh::internal::world::{Clock, Datagram, Net, World};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::sim::model::mutator::Mutator;
use crate::sim::model::programs::prober::SimProber;
use crate::sim::model::programs::{cpu_sampler, root_service};
use crate::sim::model::state::{PROXY, ProcessState, RunId};
use crate::sim::model::world::Gate;
use crate::sim::model::world::host::Host;

const CONFIG: &str = "/etc/prismesh/config.yaml";
const MAX_CONNECTIONS: usize = 20_000;
/// How long connections stall during a handover from the old agent process to the new one.
const HANDOVER_PAUSE: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug)]
pub(super) enum Command {
    /// Does nothing if the agent runs, or the machine has no power.
    Start,
    /// SIGTERM.
    Stop,
    Kill,
    HandOver,
    /// For so many seconds.
    Pause(u32),
}

pub(super) struct Service {
    /// The machine, with the disk that all its agents share.
    pub(super) host: Host,
    pub(super) config: String,
    pub(super) keyring: Keyring,
}

impl Service {
    /// Carries out commands in order. Fails if prismesh rejects the configuration.
    pub(super) async fn run(self, mut commands: mpsc::UnboundedReceiver<Command>) -> Result<()> {
        let (sim, machine) = (&self.host.sim, self.host.machine);
        let mut running: Option<(RunId, Agent)> = None;
        while let Some(command) = commands.recv().await {
            let has_power = sim.core().state.machines[machine].up;
            running = match (command, running) {
                (Command::Start, None) if has_power => {
                    let run = sim.core().new_run(machine);
                    Some((run, self.start(run, None).await?))
                }
                (Command::Kill, Some((run, agent))) => {
                    self.end(run);
                    drop(agent);
                    self.set_state(ProcessState::Off);
                    None
                }
                (Command::Stop, Some((run, agent))) => self.stop(run, agent, &mut commands).await?,
                (Command::HandOver, Some((run, agent))) => self.hand_over(run, agent).await?,
                (Command::Pause(seconds), Some((run, agent))) => {
                    agent.pause(seconds).map_err(anyhow::Error::msg)?;
                    Some((run, agent))
                }
                (_, running) => running,
            };
        }
        Ok(())
    }

    async fn start(&self, run: RunId, handover: Option<Handover>) -> Result<Agent> {
        let (machine, now) = (self.host.machine, self.host.sim.now());
        self.host
            .sim
            .core()
            .log
            .agent_starts
            .entry(machine)
            .or_default()
            .push(now);
        let mut host = self.host.clone();
        host.run = Some(run);
        self.set_state(ProcessState::Running);
        let mutator = host.sim.core().mutator;
        if mutator == Some(Mutator::Forgets) {
            host.disk.wipe();
        }
        host.disk.write(Path::new(CONFIG), self.config.as_bytes());
        let sources = Sources {
            file: Some(PathBuf::from(CONFIG)),
            ..Sources::default()
        };
        let loaded = sources.load(&host).await;
        let config =
            loaded.context("prismesh rejects the cluster's `config`, whose lines are counted from 1, or the name of a node")?;
        let mut sockets = Sockets {
            proxy: vec![Net::listen(&host, PROXY).await?],
            admin: None,
            gossip: None,
        };
        if let Some(gossip) = &config.gossip {
            let socket = host.bind(gossip.listen.addr).await?;
            sockets.gossip = Some((socket, self.keyring.clone()));
        }
        let phase = Duration::from_millis(rand::random_range(0..1024));
        let clock = Clock::start().with_tick(Instant::now() + phase);
        let shared = Arc::new(host.clone());
        let world = World {
            datagram: shared.clone(),
            net: shared.clone(),
            prober: Arc::new(SimProber::new(host.clone(), clock)),
            resolver: shared.clone(),
            store: shared.clone(),
            wall: shared,
            clock,
        };
        let max_connections = match mutator {
            Some(Mutator::OneConnection) => 1,
            _ => config.max_connections.unwrap_or(MAX_CONNECTIONS),
        };
        let agent = Agent::start(config, &world, sockets, max_connections, |engine| {
            Box::new(engine)
        })?;
        if let Some(handover) = handover {
            agent.take_over(handover).await;
        }
        if agent.config().local_apiserver.is_some() {
            tokio::spawn(cpu_sampler::sample(host.clone(), agent.cpu_sink()));
        }
        if agent.config().steer_pods.is_some() {
            tokio::spawn(root_service::serve(host, agent.pod_orders()));
        }
        Ok(agent)
    }

    /// Stops the agent as its process does at SIGTERM. `Kill` interrupts that, and `Start` waits for
    /// its end.
    async fn stop(
        &self,
        run: RunId,
        agent: Agent,
        commands: &mut mpsc::UnboundedReceiver<Command>,
    ) -> Result<Option<(RunId, Agent)>> {
        let mut stopping = Box::pin(async {
            agent.linger().await;
            // From here on, the redirect has ended, and the agent only drains.
            self.set_state(ProcessState::Off);
            agent.stop(CancellationToken::new()).await;
        });
        let mut last = Command::Stop;
        while !matches!(last, Command::Kill) {
            tokio::select! {
                biased;
                Some(command) = commands.recv() => {
                    if !matches!(command, Command::HandOver | Command::Pause(_)) {
                        last = command;
                    }
                }
                () = &mut stopping => break,
            }
        }
        self.end(run);
        drop(stopping);
        self.set_state(ProcessState::Off);
        if !matches!(last, Command::Start) {
            return Ok(None);
        }
        let next = self.host.sim.core().new_run(self.host.machine);
        Ok(Some((next, self.start(next, None).await?)))
    }

    async fn hand_over(&self, run: RunId, agent: Agent) -> Result<Option<(RunId, Agent)>> {
        let (sim, machine) = (&self.host.sim, self.host.machine);
        sim.core().keep_listener(machine, PROXY.port());
        let handover = agent.hand_over().await;
        sleep(HANDOVER_PAUSE).await;
        if matches!(sim.core().gate(run), Gate::Dead) {
            // The machine has lost power meanwhile.
            self.set_state(ProcessState::Off);
            return Ok(None);
        }
        let next = sim.core().new_run(machine);
        sim.core().pass_sockets(run, next);
        self.end(run);
        Ok(Some((next, self.start(next, Some(handover)).await?)))
    }

    fn end(&self, run: RunId) {
        self.host.sim.core().end_run(run);
        self.host.sim.wake_pump();
    }

    fn set_state(&self, agent: ProcessState) {
        let machine = self.host.machine;
        self.host
            .sim
            .change(|state| state.machines[machine].agent = agent);
    }
}
