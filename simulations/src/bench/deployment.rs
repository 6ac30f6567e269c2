//! Deploys one of the compared balancers on a set of nodes that only it uses. Each node is a
//! network namespace with a link to the servers, so all balancers have the same network path.
//! prismesh runs as `prismesh enable` installs it, and its clients dial the load balancer's
//! address.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use lab::agent::AgentBuilder;
use lab::client::Client;
use lab::cluster::{Cluster, ClusterConfig, FIRST_APISERVER_HOST, FIRST_NODE_HOST};
use lab::fault::Target;
use lab::machine::Machine;
use lab::netns::Namespace;
use lab::network::{CLUSTER_IP, NodeNetwork, create_pod};
use lab::process::{self, Process};
use lab::status::Status;
use lab::subnet::{ADMIN_PORT, PROXY_PORT};
use lab::time::{START_TIMEOUT, TIMEOUT, secs};
use lab::{Lab, procfs};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::time::sleep;

use super::balancer::{Balancer, Kind, installed};

/// The first nodes of a cluster are its control-plane nodes.
pub(super) const CONTROL_PLANES: u8 = 3;
/// The central HAProxy shares the address of the load balancer, and its faults.
const CENTRAL_PORT: u16 = 8443;
/// The port of nginx below prismesh.
const LOCAL_PROXY_PORT: u16 = 7443;

/// A cluster of real API servers, whose nodes a [`Deployment`] adds.
pub(super) fn real_cluster(prismesh: &Balancer, kubernetes: &Path) -> ClusterConfig {
    ClusterConfig {
        prismesh: Some(prismesh.program.clone()),
        kubernetes: Some(kubernetes.to_owned()),
        redirect: true,
        ..ClusterConfig::default()
    }
}

/// All processes run until this is dropped.
pub(super) struct Deployment<'b> {
    pub(super) balancer: &'b Balancer,
    pub(super) nodes: Vec<Node>,
    /// The process of [`Kind::CentralHaproxy`].
    pub(super) central: Option<Process>,
    /// The nodes' nginx, with [`Kind::PrismeshOnNginx`].
    local_proxies: Vec<Process>,
    /// The command-line arguments of a balancer other than prismesh.
    arguments: Vec<String>,
    /// Its directory holds the logs, and for prismesh also the keyring and a copy of the program.
    lab: Lab,
}

pub(super) struct Node {
    name: String,
    pub(super) ip: IpAddr,
    pub(super) client: Client,
    /// A client of the Service `kubernetes` in a pod, if the node has one.
    pub(super) pod_client: Option<Client>,
    /// The balancer, if one runs on the node.
    pub(super) process: Option<Process>,
    host: Host,
}

enum Host {
    Plain(NodeNetwork),
    WithRootService(Box<Machine>),
}

impl<'b> Deployment<'b> {
    /// Starts the balancer on these nodes, and waits until each serves. Deployments in the same
    /// cluster need different values of `position`, which selects their addresses. The nodes in `with_pod`
    /// get a pod, which prismesh protects.
    pub(super) async fn start(
        balancer: &'b Balancer,
        cluster: &Cluster,
        position: usize,
        nodes: Range<u8>,
        with_pod: &[usize],
    ) -> Result<Deployment<'b>> {
        let mut lab = Lab::new(Some(balancer.program.clone()))?;
        lab.subnet = cluster.lab.subnet.clone();
        std::fs::copy(cluster.lab.ca.cert_file(), lab.ca.cert_file())?;
        let load_balancer = cluster.addr(Target::LoadBalancer);
        let apiservers = cluster.apiserver_addrs();
        let dialled = match balancer.kind {
            Kind::Nothing if !cluster.has_load_balancer() => apiservers[0],
            Kind::Nothing | Kind::Prismesh | Kind::PrismeshBypassed => load_balancer,
            Kind::CentralHaproxy => SocketAddr::new(load_balancer.ip(), CENTRAL_PORT),
            Kind::PrismeshOnNginx => (Ipv4Addr::LOCALHOST, LOCAL_PROXY_PORT).into(),
            _ => (Ipv4Addr::LOCALHOST, PROXY_PORT).into(),
        };
        let mut deployment = Deployment {
            balancer,
            nodes: Vec::new(),
            central: None,
            local_proxies: Vec::new(),
            arguments: balancer.configure(&lab, dialled, cluster)?,
            lab,
        };
        match balancer.kind {
            kind if kind.is_prismesh() => deployment.lab.create_keyring()?,
            Kind::CentralHaproxy => deployment.central = Some(deployment.spawn_peer("central")?),
            _ => {}
        }

        let first_host = FIRST_NODE_HOST + u8::try_from(position)? * nodes.end;
        for index in nodes {
            let (name, lab) = (format!("node-{index}"), &deployment.lab);
            let ip = lab.subnet.ip(first_host + index);
            let has_pod = with_pod.contains(&index.into());
            let host = if balancer.kind.is_prismesh() {
                let mut agent = agent(lab, cluster, &name, first_host, index);
                if has_pod {
                    agent = agent.flag("--steer-pods", CLUSTER_IP.to_string());
                }
                if balancer.kind == Kind::PrismeshOnNginx {
                    let name = format!("localhost:{LOCAL_PROXY_PORT}");
                    agent = agent
                        .without_flag("--load-balancer")
                        .flag("--redirect", name);
                }
                let redirect = (balancer.kind == Kind::Prismesh).then_some(load_balancer);
                Host::WithRootService(Box::new(Machine::install(lab, &agent, redirect)?))
            } else {
                Host::Plain(NodeNetwork::create(&lab.subnet, ip)?)
            };
            if balancer.kind == Kind::PrismeshOnNginx {
                let mut nginx = process::command(installed("nginx")?);
                nginx.args(&deployment.arguments);
                let start = || Process::start(&format!("{name}-nginx"), lab.dir(), nginx);
                deployment
                    .local_proxies
                    .push(host.namespace().enter(start)??);
            }
            let pod_client = has_pod.then(|| host.add_pod(cluster)).transpose()?;
            let client = cluster.lab.client_of(dialled, "/livez")?;
            deployment.nodes.push(Node {
                name,
                ip,
                client: client.inside(host.namespace()),
                pod_client,
                process: None,
                host,
            });
            deployment.spawn(deployment.nodes.len() - 1)?;
        }
        let served = deployment.wait_until_serving(&apiservers).await;
        served.context(balancer.name.clone())?;
        Ok(deployment)
    }

    async fn wait_until_serving(&mut self, apiservers: &[SocketAddr]) -> Result<()> {
        for node in &mut self.nodes {
            let Some(process) = node.process.as_mut().or(self.central.as_mut()) else {
                continue;
            };
            let serves = async || {
                if self.balancer.kind.is_prismesh() {
                    let status = Status::fetch(SocketAddr::new(node.ip, ADMIN_PORT)).await?;
                    let needs_redirect =
                        matches!(self.balancer.kind, Kind::Prismesh | Kind::PrismeshOnNginx);
                    ensure!(status.is_redirecting() == needs_redirect, "{status:?}");
                    ensure!(status.are_ready(apiservers), "{status:?}");
                }
                Ok(node.client.get(TIMEOUT).await.map(drop)?)
            };
            process.wait_until(START_TIMEOUT, serves).await?;
        }
        Ok(())
    }

    /// Waits, and meanwhile reads the agents' notifications, as systemd does.
    pub(super) async fn wait(&self, seconds: u64) {
        for _ in 0..seconds {
            sleep(secs(1)).await;
            for machine in self.nodes.iter().filter_map(Node::machine) {
                machine.discard_notifications();
            }
        }
    }

    /// Starts the balancer of a node without waiting for it.
    pub(super) fn spawn(&mut self, index: usize) -> Result<()> {
        let node = &self.nodes[index];
        let process = match (&node.host, self.balancer.kind) {
            (_, Kind::CentralHaproxy | Kind::Nothing) => return Ok(()),
            (Host::WithRootService(machine), _) => machine.spawn_agent()?.process,
            (Host::Plain(network), _) => {
                network.namespace.enter(|| self.spawn_peer(&node.name))??
            }
        };
        self.nodes[index].process = Some(process);
        Ok(())
    }

    fn spawn_peer(&self, name: &str) -> Result<Process> {
        let mut command = process::command(&self.balancer.program);
        command.args(&self.arguments);
        Process::start(name, self.lab.dir(), command)
    }

    /// Replaces the balancers of one node after another, as an operator would.
    pub(super) async fn restart(&mut self) -> Result<()> {
        for index in 0..self.nodes.len() {
            let node = &mut self.nodes[index];
            let Some(process) = &mut node.process else {
                continue;
            };
            match (&node.host, self.balancer.kind) {
                (Host::WithRootService(machine), _) => machine.restart(process).await?,
                // A tuned HAProxy is reloaded, not restarted, so its old workers keep their
                // connections.
                (_, Kind::TunedHaproxy | Kind::PatientHaproxy) => process.signal(Signal::USR2)?,
                // A static pod or a service of Talos is stopped and started.
                _ => {
                    process.terminate()?;
                    process.wait_for_exit(TIMEOUT).await?;
                    self.spawn(index)?;
                }
            }
        }
        Ok(())
    }

    /// Signals the processes that carry traffic on the nodes, unless they were killed.
    pub(super) fn signal(&mut self, signal: Signal) -> Result<()> {
        for process in self.nodes.iter_mut().flat_map(|node| &mut node.process) {
            if process.keeps_running() {
                let group = Pid::from_raw(process.pid().try_into()?).context("no process id")?;
                kill_process_group(group, signal)?;
            }
        }
        Ok(())
    }

    /// Fails if one of the processes has crashed. Otherwise the results would show a crashed
    /// balancer as cheap, or as bad at failover.
    pub(super) fn check_running(&mut self) -> Result<()> {
        for node in &mut self.nodes {
            node.process
                .iter_mut()
                .try_for_each(Process::check_running)?;
            if let Host::WithRootService(machine) = &mut node.host {
                machine.root_service.check_running()?;
            }
        }
        (self.central.iter_mut().chain(&mut self.local_proxies))
            .try_for_each(Process::check_running)
    }
}

/// The settings that `prismesh enable` would find in the API.
fn agent(lab: &Lab, cluster: &Cluster, name: &str, first_host: u8, index: u8) -> AgentBuilder {
    let mut agent = lab
        .agent()
        .node(name, first_host + index)
        .gossip(lab.keyring())
        // Only the suite `shares` runs for so long.
        .flag("--rebalance-after", "5m");
    if cluster.has_load_balancer() {
        agent = agent.flag(
            "--load-balancer",
            cluster.addr(Target::LoadBalancer).to_string(),
        );
    }
    for (host, apiserver) in (first_host..).zip(cluster.apiserver_addrs()) {
        agent = agent
            .seed(host)
            .flag("--service-endpoint", apiserver.to_string());
    }
    if index < CONTROL_PLANES {
        agent = agent.apiserver(FIRST_APISERVER_HOST + index);
    }
    agent
}

impl Host {
    /// Creates the node's pod, and returns a client in it.
    fn add_pod(&self, cluster: &Cluster) -> Result<Client> {
        let pod = create_pod(&self.namespace(), &cluster.apiserver_addrs())?;
        if let Host::WithRootService(machine) = self {
            machine.mount_pod(&pod)?;
        }
        let client = cluster.lab.client_of(CLUSTER_IP, "/livez")?;
        Ok(client.inside(Arc::new(pod)))
    }

    fn namespace(&self) -> Arc<Namespace> {
        match self {
            Host::Plain(network) => network.namespace.clone(),
            Host::WithRootService(machine) => machine.namespace.clone(),
        }
    }
}

impl Node {
    pub(super) fn namespace(&self) -> Arc<Namespace> {
        self.host.namespace()
    }

    pub(super) fn machine(&self) -> Option<&Machine> {
        match &self.host {
            Host::Plain(_) => None,
            Host::WithRootService(machine) => Some(machine),
        }
    }

    /// CPU seconds so far.
    pub(super) fn cpu(&self) -> Result<f64> {
        self.sum(|pid| Ok(procfs::cpu(pid)?.as_secs_f64()))
    }

    /// The sum over all processes of the balancer, the root service included.
    pub(super) fn sum(&self, read: impl Fn(u32) -> Result<f64>) -> Result<f64> {
        let Some(process) = &self.process else {
            return Ok(0.0);
        };
        let mut pids = procfs::group(process.pid())?;
        pids.extend(self.machine().map(|machine| machine.root_service.pid()));
        pids.into_iter().map(read).sum()
    }
}
