//! A node's agent, started and stopped as an init system would.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use prismesh::internal::agent::{Agent, CaStatus, Handover, Sockets};
use prismesh::internal::config::{Config, ConfigError, Sources};
use prismesh::internal::engine::NodeId;
use prismesh::internal::gossip::Keyring;
use prismesh::internal::world::{Clock, Datagram, Net, World};
use tokio_util::sync::CancellationToken;

use crate::sim::model::log::AgentRun;
use crate::sim::model::programs::pod;
use crate::sim::model::programs::prober::SimProber;
use crate::sim::model::state::{MachineId, Ms, ProcessState, RunId};
use crate::sim::model::world::disk::Disk;
use crate::sim::model::world::host::Host;
use crate::sim::model::world::{Gate, Sim};
use crate::sim::plan::file::ConfigRejected;
use gossip_mutation::{MutatedNetwork, MutatedNode};
use later_build::LaterBuild;
use mutation::Mutation;
use observer::ObservedEngine;

pub(crate) mod gossip_mutation;
mod later_build;
pub(crate) mod mutation;
mod observer;

const CONFIG: &str = "/etc/prismesh/config.yaml";
const KEYRING: &str = "/etc/prismesh/keyring";
pub(crate) const CA: &str = "/etc/kubernetes/pki/ca.crt";
pub(crate) const STATE: &str = "/var/lib/prismesh";
/// Connection limit of an agent without a setting.
const DEFAULT_MAX_CONNECTIONS: usize = 20_000;

pub(crate) struct SimNode {
    pub(crate) sim: Sim,
    pub(crate) machine: MachineId,
    pub(crate) disk: Disk,
    pub(crate) mutation: Option<&'static Mutation>,
    pub(crate) running: Option<RunningAgent>,
    /// The installed build is a later one.
    pub(crate) later_build: bool,
    /// The full keyring with which the cluster began.
    pub(crate) cluster_keyring: Keyring,
}

pub(crate) struct RunningAgent {
    pub(crate) run: RunId,
    pub(crate) agent: Agent,
    world: World,
    prober: Arc<SimProber>,
}

/// A command to a node's agent.
#[derive(Clone, Debug)]
pub(crate) enum AgentCommand {
    Start,
    Stop,
    Kill,
    /// As on SIGUSR1, with the start of the next agent.
    HandOver,
    /// Another build is used from the next start on.
    Install {
        later_build: bool,
    },
    /// As on SIGHUP.
    Reload,
    /// Replaces the CAs in its file.
    Trust(Vec<u32>),
    /// Replaces its keyring.
    Keys(String),
    /// Delivers a removal that an administrator has signed.
    RemoveMember(Vec<u8>),
    /// Delivers a drain that an administrator has signed.
    Drain(Vec<u8>),
}

/// How long an agent goes on serving after the command to stop.
const DRAIN: Duration = Duration::from_secs(5);
/// How long no process serves the connections that an agent hands over.
const HANDOVER_PAUSE: Duration = Duration::from_millis(100);

/// The generated part of a node's configuration.
pub(crate) struct BaseConfig {
    pub(crate) cluster: String,
    pub(crate) node: String,
    pub(crate) seeds: Vec<SocketAddr>,
    pub(crate) apiservers: Vec<SocketAddr>,
    pub(crate) load_balancer: Option<String>,
}

impl BaseConfig {
    /// As YAML. Keys in `more` replace generated ones.
    pub(crate) fn yaml(&self, more: &[&str]) -> String {
        let list = |addrs: &[SocketAddr]| {
            addrs
                .iter()
                .map(|addr| format!("\"{addr}\""))
                .collect::<Vec<_>>()
                .join(", ")
        };
        let mut lines = vec![
            ("cluster", self.cluster.clone()),
            ("node", self.node.clone()),
            ("keyring", KEYRING.to_owned()),
            ("ca", CA.to_owned()),
            ("state-dir", STATE.to_owned()),
            ("listen", "[\"127.0.0.1:7445\"]".to_owned()),
        ];
        if !self.seeds.is_empty() {
            lines.push(("seeds", format!("[{}]", list(&self.seeds))));
        }
        if !self.apiservers.is_empty() {
            lines.push(("apiservers", format!("[{}]", list(&self.apiservers))));
        }
        if let Some(load_balancer) = &self.load_balancer {
            lines.push(("load-balancers", format!("[\"{load_balancer}\"]")));
        }
        let is_replaced = |key: &str| {
            more.iter().any(|more| {
                more.lines()
                    .any(|line| line.starts_with(&format!("{key}:")))
            })
        };
        let mut text: String = lines
            .iter()
            .filter(|(key, _)| !is_replaced(key))
            .map(|(key, value)| format!("{key}: {value}\n"))
            .collect();
        for more in more.iter().filter(|more| !more.trim().is_empty()) {
            text.push_str(more.trim_end());
            text.push('\n');
        }
        text
    }
}

/// A CA file in the model: numbers in PEM framing.
pub(crate) fn ca_file(cas: &[u32]) -> String {
    let block =
        |ca: &u32| format!("-----BEGIN CERTIFICATE-----\n{ca:08x}\n-----END CERTIFICATE-----\n");
    cas.iter().map(block).collect()
}

fn cas_of(file: &[u8]) -> BTreeSet<u32> {
    let text = String::from_utf8_lossy(file);
    text.lines()
        .filter(|line| !line.starts_with('-'))
        .filter_map(|line| u32::from_str_radix(line, 16).ok())
        .collect()
}

impl SimNode {
    pub(crate) fn write(&self, path: &str, text: &str) -> anyhow::Result<()> {
        Ok(self.disk.write(Path::new(path), text.as_bytes())?)
    }

    pub(crate) fn trust(&self, cas: &[u32]) -> anyhow::Result<()> {
        self.write(CA, &ca_file(cas))
    }

    pub(crate) fn keys(&self, keyring: &str) -> anyhow::Result<()> {
        self.write(KEYRING, keyring)
    }

    pub(crate) fn admin(&self) -> Option<SocketAddr> {
        self.running
            .as_ref()
            .map(|running| running.agent.config().admin.addr)
    }

    pub(crate) async fn handle_command(&mut self, command: AgentCommand) -> anyhow::Result<()> {
        match command {
            AgentCommand::Start => self.start().await,
            AgentCommand::Stop => {
                self.stop().await;
                Ok(())
            }
            AgentCommand::Kill => {
                self.kill();
                Ok(())
            }
            AgentCommand::HandOver => self.hand_over().await,
            AgentCommand::Install { later_build } => {
                self.later_build = later_build;
                Ok(())
            }
            AgentCommand::Reload => self.reload().await,
            AgentCommand::Trust(cas) => {
                self.trust(&cas)?;
                self.reload().await
            }
            AgentCommand::Keys(keyring) => {
                self.keys(&keyring)?;
                self.reload().await
            }
            AgentCommand::Drain(drain) => {
                let running = self
                    .running
                    .as_ref()
                    .context("only a running agent can receive a drain")?;
                let result = running.agent.drain(&drain);
                result
                    .map(drop)
                    .map_err(|error| anyhow::anyhow!("the agent rejected the drain: {error:?}"))
            }
            AgentCommand::RemoveMember(removal) => {
                let running = self
                    .running
                    .as_ref()
                    .context("only a running agent can receive a removal")?;
                let result = running.agent.forget(removal).await;
                result
                    .map(drop)
                    .map_err(|error| anyhow::anyhow!("the agent rejected the removal: {error:?}"))
            }
        }
    }

    fn host(&self, run: RunId) -> Host {
        Host {
            sim: self.sim.clone(),
            machine: self.machine,
            run: Some(run),
            disk: self.disk.clone(),
        }
    }

    /// Describes a rejected configuration in terms of the plan that it was made from.
    fn config_rejected(&self, error: &ConfigError) -> ConfigRejected {
        let text = self
            .disk
            .read(Path::new(CONFIG), usize::MAX)
            .unwrap_or_default();
        let number = error
            .place
            .strip_prefix(CONFIG)
            .and_then(|line| line.strip_prefix(':')?.parse::<usize>().ok());
        let rejected_line = number.and_then(|number| {
            String::from_utf8_lossy(&text)
                .lines()
                .nth(number - 1)
                .map(|line| line.trim().to_owned())
        });
        let node = self.sim.core().state.machines[self.machine]
            .name
            .to_string();
        ConfigRejected {
            node,
            rejected_line,
            what: format!("{}; {}", error.problem, error.fix),
        }
    }

    /// Reads the configuration, the CAs in its file if that exists, and the keyring.
    async fn load(
        &self,
        host: &Host,
    ) -> anyhow::Result<(Config, Option<BTreeSet<u32>>, Option<Keyring>)> {
        let sources = Sources {
            file: Some(PathBuf::from(CONFIG)),
            ..Sources::default()
        };
        let config = Config::load(&sources, host)
            .await
            .map_err(|error| self.config_rejected(&error))?
            .config;
        let trusted = match &config.ca {
            Some(ca) => self
                .disk
                .read(ca, usize::MAX)
                .ok()
                .map(|file| cas_of(&file)),
            None => Some((0..=u32::MAX).take(64).collect()),
        };
        let keyring = match &config.gossip {
            Some(gossip) => Some(Keyring::parse_for(
                &self.disk.read(&gossip.keyring, usize::MAX)?,
                config.is_core(),
            )?),
            None => None,
        };
        Ok((config, trusted, keyring))
    }

    /// The network, with the mutator's defect if it has one in gossip.
    fn mutated(&self, network: Arc<dyn Datagram>, config: &Config) -> Arc<dyn Datagram> {
        let Some(mutation) = self.mutation.and_then(Mutation::gossip_mutation) else {
            return network;
        };
        let keyring = self.cluster_keyring.clone();
        let node = MutatedNode {
            id: NodeId::of(&config.node),
            is_core: config.is_core(),
            keyring: keyring.clone(),
        };
        Arc::new(MutatedNetwork::new(network, &keyring, mutation(node)))
    }

    /// Starts the agent, unless it runs or the machine has no power.
    pub(crate) async fn start(&mut self) -> anyhow::Result<()> {
        if self.running.is_some() || !self.sim.core().state.machines[self.machine].up {
            return Ok(());
        }
        let run = self.sim.core().new_run(self.machine);
        self.start_run(run, None).await
    }

    async fn start_run(&mut self, run: RunId, handover: Option<Handover>) -> anyhow::Result<()> {
        let host = self.host(run);
        let (config, trusted, keyring) = self.load(&host).await?;
        let phase = Duration::from_millis(rand::random_range(0..1024));
        let clock = Clock::start().with_beat(tokio::time::Instant::now() + phase);
        let ca = ca_status(&config, trusted.is_none(), trusted.is_some());
        let prober = SimProber::new(host.clone(), clock, trusted);
        let datagram: Arc<dyn Datagram> = match keyring.as_ref().filter(|_| self.later_build) {
            Some(keyring) => Arc::new(LaterBuild::new(host.clone(), &config.node, keyring)),
            None => Arc::new(host.clone()),
        };
        let datagram = self.mutated(datagram, &config);
        let world = World {
            datagram: datagram.clone(),
            prober: prober.clone(),
            clock,
            ..host.world()
        };
        let sockets = sockets(&host, &*datagram, &config, keyring).await?;
        let mutated = self.mutation.and_then(Mutation::max_connections);
        let max_connections = mutated
            .or(config.max_connections)
            .unwrap_or(DEFAULT_MAX_CONNECTIONS);
        let mutator = self.mutation.and_then(Mutation::mutator);
        let (sim, machine) = (self.sim.clone(), self.machine);
        let advertised: BTreeSet<SocketAddr> = config.apiservers.iter().copied().collect();
        let allows = config.allow_cidrs.clone();
        // No agent here can read the records of a later build.
        let gossips = config.gossip.is_some() && !self.later_build;
        let agent = Agent::start(config, &world, sockets, max_connections, move |engine| {
            Box::new(ObservedEngine {
                engine,
                sim,
                machine,
                run,
                mutator,
                interval: Duration::ZERO,
            })
        })?;
        if let Some(handover) = handover {
            agent.take_over(handover).await;
        }
        agent.trust_changed(ca, None).await;
        if agent.config().steer_pods.is_some() {
            let (orders, answer) = agent.pods();
            tokio::spawn(pod::root_service(host, orders, answer));
        }
        {
            let mut core = self.sim.core();
            let now = core.now;
            core.log.runs.insert(
                run,
                AgentRun {
                    machine: self.machine,
                    from: now,
                    to: None,
                    gone: None,
                },
            );
        }
        self.sim.change(|state| {
            let machine = &mut state.machines[machine];
            machine.agent = ProcessState::Running;
            machine.advertises = if gossips { advertised } else { BTreeSet::new() };
            machine.gossips = gossips;
            machine.allows = allows;
        });
        self.running = Some(RunningAgent {
            run,
            agent,
            world,
            prober,
        });
        Ok(())
    }

    pub(crate) async fn stop(&mut self) {
        let Some(running) = self.running.take() else {
            return;
        };
        self.set_process_state(ProcessState::Stopping);
        self.record_end(running.run, DRAIN);
        let RunningAgent {
            run,
            agent,
            world,
            prober,
        } = running;
        agent.stop(CancellationToken::new()).await;
        drop((world, prober));
        self.sim.core().end_run(run);
        self.sim.wake_pump();
        self.set_process_state(ProcessState::Off);
    }

    /// The old process counts as alive until the pause is over, so that the invariants blame it for
    /// each connection that it ends instead of handing it over.
    async fn hand_over(&mut self) -> anyhow::Result<()> {
        let Some(RunningAgent {
            run,
            agent,
            world,
            prober,
        }) = self.running.take()
        else {
            return Ok(());
        };
        self.set_process_state(ProcessState::HandingOver);
        for listen in &agent.config().listen {
            self.sim
                .core()
                .keep_listener(self.machine, listen.addr.port());
        }
        let handover = agent.hand_over().await;
        drop((world, prober));
        tokio::time::sleep(HANDOVER_PAUSE).await;
        self.record_end(run, Duration::ZERO);
        if matches!(self.sim.core().gate(run), Gate::Dead) {
            // The machine has lost power meanwhile.
            self.set_process_state(ProcessState::Off);
            return Ok(());
        }
        let next = self.sim.core().new_run(self.machine);
        self.sim.core().pass_sockets(run, next);
        self.sim.core().end_run(run);
        self.sim.wake_pump();
        self.start_run(next, Some(handover)).await
    }

    pub(crate) fn kill(&mut self) {
        let Some(running) = self.running.take() else {
            return;
        };
        self.record_end(running.run, Duration::ZERO);
        self.sim.core().end_run(running.run);
        self.sim.wake_pump();
        drop(running);
        self.set_process_state(ProcessState::Off);
    }

    /// Records that a process begins to stop, and goes on serving for this long.
    fn record_end(&self, run: RunId, drain: Duration) {
        let mut core = self.sim.core();
        let now = core.now;
        if let Some(seen) = core.log.runs.get_mut(&run) {
            seen.to = Some(now);
            seen.gone = Some(now + u64::try_from(drain.as_millis()).unwrap_or(Ms::MAX));
        }
    }

    fn set_process_state(&self, process_state: ProcessState) {
        let machine = self.machine;
        self.sim.change(|state| {
            state.machines[machine].agent = process_state;
            if process_state == ProcessState::Off {
                state.machines[machine].advertises.clear();
            }
        });
    }

    pub(crate) async fn reload(&mut self) -> anyhow::Result<()> {
        let Some(running) = &self.running else {
            return Ok(());
        };
        let (config, trusted, keyring) = self.load(&self.host(running.run)).await?;
        let missing = trusted.is_none();
        // If the file is missing, the CAs that were read before stay in force.
        let reverified = match trusted {
            Some(trusted) => running.prober.replace(trusted).await,
            None => None,
        };
        let reload = running.agent.config().reload(config);
        let ca = ca_status(&reload.config, missing, running.prober.has_ca());
        let (allows, machine) = (reload.config.allow_cidrs.clone(), self.machine);
        running.agent.reload(reload.config, keyring).await;
        running.agent.trust_changed(ca, reverified).await;
        self.sim
            .change(|state| state.machines[machine].allows = allows);
        Ok(())
    }
}

fn ca_status(config: &Config, missing: bool, read: bool) -> CaStatus {
    CaStatus {
        in_force: config.ca.is_some() && read,
        problem: missing.then(|| "the CA's file is missing".to_owned()),
    }
}

async fn sockets(
    host: &Host,
    datagram: &dyn Datagram,
    config: &Config,
    keyring: Option<Keyring>,
) -> anyhow::Result<Sockets> {
    let mut proxy = Vec::new();
    for listen in &config.listen {
        proxy.push(
            Net::listen(host, listen.addr)
                .await
                .context("the proxy's port")?,
        );
    }
    let admin = Net::listen(host, config.admin.addr)
        .await
        .context("the admin port")?;
    let gossip = match (&config.gossip, keyring) {
        (Some(gossip), Some(keyring)) => Some((
            datagram
                .bind(gossip.listen.addr)
                .await
                .context("the gossip port")?,
            keyring,
        )),
        _ => None,
    };
    Ok(Sockets {
        proxy,
        admin: Some(admin),
        gossip,
    })
}
