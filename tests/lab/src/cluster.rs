//! A whole control plane: apiservers, the load balancer in front of them, and nodes with an agent
//! each.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tokio::time::Instant;

use crate::agent::{Agent, AgentBuilder};
use crate::apiserver::Options;
use crate::client::Client;
use crate::fault::{Fault, Target};
use crate::machine::Machine;
use crate::network::{Blackhole, CLUSTER_IP};
use crate::process::Process;
use crate::programs::ServerSettings;
use crate::status::Status;
use crate::time::{START_TIMEOUT, secs, whole_ms};
use crate::{Lab, kubernetes};

const ETCD_HOST: u8 = 9;
const ETCD_PORT: u16 = 2379;
const LOAD_BALANCER_HOST: u8 = 10;
/// The host number (the last byte of the address) of the first apiserver, and below that of the
/// first node. Further apiservers and nodes count up from there.
pub const FIRST_APISERVER_HOST: u8 = 11;
pub const FIRST_NODE_HOST: u8 = 31;
/// Each real API server connects to etcd from an address of its own, so that it can lose etcd alone.
const FIRST_ETCD_CLIENT_HOST: u8 = FIRST_NODE_HOST + MAX_NODES;
/// Number of nodes that fit into the subnet.
pub const MAX_NODES: u8 = 200;
/// A real API server starts in five seconds alone. Three of them may share two cores with other
/// work.
const APISERVER_START_TIMEOUT: Duration = secs(90);

/// What a cluster consists of.
#[derive(Clone)]
pub struct ClusterConfig {
    /// Number of nodes with an apiserver.
    pub control_planes: u8,
    /// Number of nodes without an apiserver.
    pub workers: u8,
    /// Whether a load balancer runs, and the agents are configured with it.
    pub load_balancer: bool,
    /// Whether each node is a [`Machine`], whose clients dial the load balancer's address.
    pub redirect: bool,
    /// How long an apiserver reports after SIGTERM that it is not ready, before it closes its port.
    pub shutdown_delay: Duration,
    /// The program that runs real API servers, to use them instead of the lab's own.
    pub kubernetes: Option<PathBuf>,
    /// A complete kube-apiserver, which replaces the API servers of that program, but not its etcd.
    pub kube_apiserver: Option<PathBuf>,
    /// Whether each real API server has its own member of etcd, which syncs its files. Otherwise all
    /// share one member, which does not.
    pub stacked_etcd: bool,
    /// Whether real API servers write an audit line for each request to their standard output.
    pub audit: bool,
    /// See [`Lab::new`].
    pub prismesh: Option<PathBuf>,
}

impl Default for ClusterConfig {
    fn default() -> ClusterConfig {
        ClusterConfig {
            control_planes: 3,
            workers: 2,
            load_balancer: true,
            redirect: false,
            shutdown_delay: secs(5),
            kubernetes: None,
            kube_apiserver: None,
            stacked_etcd: false,
            audit: false,
            prismesh: None,
        }
    }
}

pub struct Node {
    pub name: String,
    /// How the node's agent is started.
    pub settings: AgentBuilder,
    pub agent: Option<Agent>,
    /// The node's network namespace and root service, if the cluster uses the redirect. They are
    /// set up when the agent first starts, so later changes to `settings` have no effect.
    pub machine: Option<Machine>,
}

impl Node {
    /// Changes the settings for the next start of the agent.
    pub fn configure(&mut self, change: impl FnOnce(AgentBuilder) -> AgentBuilder) {
        self.settings = change(self.settings.clone());
    }

    pub async fn status(&self) -> Result<Status> {
        Status::fetch(self.settings.admin).await
    }
}

/// A cluster. All its processes are killed when it is dropped.
pub struct Cluster {
    /// The options with which each apiserver is started. Real API servers use only the address and
    /// the certificate.
    pub apiservers: Vec<Options>,
    /// The nodes, control-plane nodes first.
    pub nodes: Vec<Node>,
    /// The processes of all targets but the nodes.
    servers: HashMap<Target, Process>,
    /// The faults that drop packets now.
    blackholes: HashMap<(Target, Fault), Blackhole>,
    config: ClusterConfig,
    // Dropped last, after the processes that write to its directory.
    pub lab: Lab,
}

impl Cluster {
    /// Prepares certificates, keys and addresses. No process is started.
    pub fn prepare(config: ClusterConfig) -> Result<Cluster> {
        let ClusterConfig {
            control_planes,
            workers,
            ..
        } = config;
        ensure!(control_planes >= 1, "a cluster needs an apiserver");
        ensure!(
            control_planes.saturating_add(workers) <= MAX_NODES,
            "at most {MAX_NODES} nodes"
        );
        let mut lab = Lab::new(config.prismesh.clone())?;
        if config.redirect {
            lab.subnet = lab.subnet.routed()?;
        }
        lab.create_keyring()?;
        if config.kubernetes.is_some() {
            lab.client_certificate = Some(lab.ca.client_certificate("lab", "system:masters")?);
        }
        let mut cluster = Cluster {
            apiservers: Vec::new(),
            nodes: Vec::new(),
            servers: HashMap::new(),
            blackholes: HashMap::new(),
            config,
            lab,
        };
        for index in 0..control_planes {
            let host = FIRST_APISERVER_HOST + index;
            let options = Options::new(
                &Target::Apiserver(index.into()).to_string(),
                cluster.lab.endpoint(host),
                &cluster.lab.ca,
            )?;
            let subnet = &cluster.lab.subnet;
            let addrs = [
                subnet.ip(host),
                subnet.ip(LOAD_BALANCER_HOST),
                CLUSTER_IP.ip(),
            ];
            cluster.apiservers.push(Options {
                certificate: cluster.lab.ca.server_certificate(&options.name, &addrs)?,
                shutdown_delay_ms: whole_ms(cluster.config.shutdown_delay),
                ..options
            });
            cluster
                .add_node(&format!("cp-{}", index + 1), FIRST_NODE_HOST + index)
                .configure(|agent| agent.apiserver(host));
        }
        for index in 0..workers {
            cluster.add_node(
                &format!("worker-{}", index + 1),
                FIRST_NODE_HOST + control_planes + index,
            );
        }
        Ok(cluster)
    }

    /// Adds a worker whose seeds are the control-plane nodes. Its agent is not started.
    pub fn add_node(&mut self, name: &str, host: u8) -> &mut Node {
        let agent = self.lab.agent().node(name, host).gossip(self.lab.keyring());
        let agent = (FIRST_NODE_HOST..)
            .take(self.config.control_planes.into())
            .fold(agent, AgentBuilder::seed);
        let settings = if self.config.load_balancer {
            agent.load_balancer(LOAD_BALANCER_HOST)
        } else {
            agent
        };
        self.nodes.push_mut(Node {
            name: name.to_owned(),
            settings,
            agent: None,
            machine: None,
        })
    }

    /// Starts all processes, and waits until every agent considers every apiserver ready.
    pub async fn start(config: ClusterConfig) -> Result<Cluster> {
        let mut cluster = Cluster::prepare(config)?;
        cluster.start_servers().await?;
        cluster.start_agents(0..cluster.nodes.len()).await?;
        Ok(cluster)
    }

    /// Starts each server that does not run or is shutting down, and waits until all are ready.
    pub async fn start_servers(&mut self) -> Result<()> {
        let apiservers: Vec<Target> = (0..self.apiservers.len()).map(Target::Apiserver).collect();
        if self.config.stacked_etcd {
            // The first member joins after the election, so it is a follower.
            let members: Vec<Target> = (0..self.apiservers.len()).map(Target::Etcd).collect();
            self.start_listening(&members[1..]).await?;
            self.start_listening(&members[..1]).await?;
        } else if self.config.kubernetes.is_some() {
            self.start_listening(&[Target::Etcd(0)]).await?;
        }
        self.spawn_missing(&apiservers)?;
        if self.config.load_balancer {
            self.start_listening(&[Target::LoadBalancer]).await?;
        }
        for target in apiservers {
            let client = self.lab.client_of(self.addr(target), "/readyz")?;
            self.process(target)?
                .wait_until(APISERVER_START_TIMEOUT, async || {
                    Ok(client.get(secs(2)).await.map(drop)?)
                })
                .await?;
        }
        Ok(())
    }

    async fn start_listening(&mut self, targets: &[Target]) -> Result<()> {
        for target in self.spawn_missing(targets)? {
            self.process(target)?.wait_until_listening().await?;
        }
        Ok(())
    }

    /// Starts the targets that do not run or are shutting down, and returns them.
    fn spawn_missing(&mut self, targets: &[Target]) -> Result<Vec<Target>> {
        let mut missing = targets.to_vec();
        missing.retain(|target| {
            !self
                .process(*target)
                .is_ok_and(|process| process.keeps_running())
        });
        for target in &missing {
            self.spawn(*target)?;
        }
        Ok(missing)
    }

    /// Starts the agents of these nodes. Waits until every running agent knows all others and
    /// considers every apiserver ready.
    pub async fn start_agents(&mut self, nodes: impl IntoIterator<Item = usize>) -> Result<()> {
        nodes
            .into_iter()
            .try_for_each(|node| self.spawn(Target::Node(node)))?;
        let (deadline, apiservers) = (Instant::now() + START_TIMEOUT, self.apiserver_addrs());
        let agents: Vec<&mut Agent> = self
            .nodes
            .iter_mut()
            .filter_map(|node| node.agent.as_mut())
            .collect();
        let size = agents.len() as u64;
        for Agent { process, admin, .. } in agents {
            let has_converged = async || {
                let status = Status::fetch(*admin).await?;
                ensure!(
                    status.cluster_size >= size && status.are_ready(&apiservers),
                    "{status:?}"
                );
                Ok(())
            };
            process
                .wait_until(deadline - Instant::now(), has_converged)
                .await?;
        }
        if self.config.redirect {
            for agent in self.nodes.iter().flat_map(|node| &node.agent) {
                agent.wait_for_redirect().await?;
            }
        }
        Ok(())
    }

    /// Starts a process without waiting for it. A process that still runs in its place is killed
    /// first.
    pub fn spawn(&mut self, target: Target) -> Result<()> {
        self.servers.remove(&target);
        let listen = self.addr(target);
        let command = match (target, &self.config.kubernetes) {
            (Target::Node(index), _) => {
                let node = &mut self.nodes[index];
                node.agent = None;
                if self.config.redirect && node.machine.is_none() {
                    node.machine = Some(Machine::install(&self.lab, &node.settings, Some(listen))?);
                }
                node.agent = Some(match &node.machine {
                    Some(machine) => machine.spawn_agent()?,
                    None => node.settings.spawn()?,
                });
                return Ok(());
            }
            (Target::LoadBalancer, _) => ServerSettings::LoadBalancer {
                listen,
                backends: self.apiserver_addrs(),
            }
            .command()?,
            (Target::Apiserver(index), None) => {
                ServerSettings::Apiserver(self.apiservers[index].clone()).command()?
            }
            (Target::Apiserver(index), Some(program)) => {
                let (options, source) = (&self.apiservers[index], self.etcd_client_ip(index)?);
                let member = if self.config.stacked_etcd { index } else { 0 };
                let etcd = self.addr(Target::Etcd(member));
                if let Some(program) = &self.config.kube_apiserver {
                    kubernetes::kube_apiserver(program, options, etcd, &self.lab.ca)
                } else {
                    let mut command =
                        kubernetes::apiserver(program, options, etcd, source, &self.lab.ca);
                    command.args(self.config.audit.then_some("--audit"));
                    command
                }
            }
            (Target::Etcd(member), Some(program)) => {
                let dir = self.lab.path(&format!("etcd-{member}"));
                let mut command = kubernetes::etcd(program, listen, &dir);
                if self.config.stacked_etcd {
                    let addrs = self.apiserver_addrs();
                    let members: Vec<String> =
                        addrs.iter().map(|addr| addr.ip().to_string()).collect();
                    command.args(["--members", &members.join(",")]);
                }
                command
            }
            (Target::Etcd(_), None) => bail!("only real API servers have an etcd"),
        };
        self.servers.insert(
            target,
            Process::start(
                &target.to_string().replace(' ', "-"),
                self.lab.dir(),
                command,
            )?,
        );
        Ok(())
    }

    /// Begins a fault. An error if the fault is a signal, and the process has exited.
    pub fn begin(&mut self, target: Target, fault: Fault) -> Result<()> {
        let ip = match target {
            // Take the node's address from its admin port. The proxy may listen on another address,
            // which stands for the node's loopback.
            Target::Node(index) => self.nodes[index].settings.admin.ip(),
            Target::Apiserver(index) if fault == Fault::EtcdLost => self.etcd_client_ip(index)?,
            _ => self.addr(target).ip(),
        };
        let blackhole = match fault {
            Fault::Suspended => return self.process(target)?.suspend(),
            Fault::Killed => return self.process(target).map(Process::kill),
            Fault::Terminated => return self.process(target)?.terminate(),
            Fault::PacketLoss(direction) => Blackhole::one_way(ip, direction)?,
            Fault::Unreachable => Blackhole::start(ip)?,
            Fault::EtcdLost if self.config.kubernetes.is_some() => Blackhole::start(ip)?,
            _ => return self.tell_apiserver(target, fault, true),
        };
        self.blackholes.insert((target, fault), blackhole);
        Ok(())
    }

    /// Ends a fault, without waiting for a process that is started again.
    pub fn end(&mut self, target: Target, fault: Fault) -> Result<()> {
        if self.blackholes.remove(&(target, fault)).is_some() {
            return Ok(());
        }
        match fault {
            Fault::Suspended => self.process(target)?.resume(),
            Fault::Killed | Fault::Terminated => self.spawn(target),
            Fault::PacketLoss(_) | Fault::Unreachable => Ok(()),
            _ => self.tell_apiserver(target, fault, false),
        }
    }

    fn etcd_client_ip(&self, apiserver: usize) -> Result<IpAddr> {
        let host = usize::from(FIRST_ETCD_CLIENT_HOST) + apiserver;
        Ok(self.lab.subnet.ip(host.try_into()?))
    }

    fn tell_apiserver(&mut self, target: Target, fault: Fault, begins: bool) -> Result<()> {
        // The apiserver may be dead because of another fault. Its next process starts healthy.
        let _ = self
            .process(target)?
            .write_line(&serde_json::to_string(&(fault, begins))?);
        Ok(())
    }

    /// The last process that was started for a target.
    pub fn process(&mut self, target: Target) -> Result<&mut Process> {
        let process = match target {
            Target::Node(index) => self.nodes[index]
                .agent
                .as_mut()
                .map(|agent| &mut agent.process),
            _ => self.servers.get_mut(&target),
        };
        process.with_context(|| format!("{target} was not started"))
    }

    /// Where clients connect to a target.
    pub fn addr(&self, target: Target) -> SocketAddr {
        match target {
            Target::Apiserver(index) => self.apiservers[index].listen,
            Target::LoadBalancer => self.lab.endpoint(LOAD_BALANCER_HOST),
            Target::Etcd(member) if self.config.stacked_etcd => {
                SocketAddr::new(self.apiservers[member].listen.ip(), ETCD_PORT)
            }
            Target::Etcd(_) => self.lab.subnet.addr(ETCD_HOST, ETCD_PORT),
            Target::Node(_) if self.config.redirect => self.addr(Target::LoadBalancer),
            Target::Node(index) => self.nodes[index].settings.proxy,
        }
    }

    pub fn has_load_balancer(&self) -> bool {
        self.config.load_balancer
    }

    pub fn apiserver_addrs(&self) -> Vec<SocketAddr> {
        self.apiservers
            .iter()
            .map(|apiserver| apiserver.listen)
            .collect()
    }

    pub fn client(&self, target: Target, path: &str) -> Result<Client> {
        let client = self.lab.client_of(self.addr(target), path)?;
        if let Target::Node(index) = target
            && let Some(machine) = &self.nodes[index].machine
        {
            return Ok(machine.client(client));
        }
        Ok(client)
    }

    /// Whether a node considers all apiservers ready.
    pub async fn considers_all_ready(&self, node: usize) -> bool {
        self.nodes[node]
            .status()
            .await
            .is_ok_and(|status| status.are_ready(&self.apiserver_addrs()))
    }

    /// Fails if a process has exited although the lab did not end it.
    pub fn check_running(&mut self) -> Result<()> {
        let agents = self
            .nodes
            .iter_mut()
            .filter_map(|node| Some(&mut node.agent.as_mut()?.process));
        self.servers
            .values_mut()
            .chain(agents)
            .try_for_each(Process::check_running)
    }
}
