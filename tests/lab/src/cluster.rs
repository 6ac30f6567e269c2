//! The lab's cluster: apiservers, the load balancer in front of them, and nodes with an agent each.
//!
//! Every node and every server has an address of its own, so all of them use the usual ports.

use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::apiserver;
use super::ca::{Ca, CertificateFiles};
use super::client::Client;
use super::kubernetes;
use super::load_balancer;
use super::process::{Process, ProcessSpec, run_to_exit};
use super::programs::{prismesh, this_program};
use super::status::{Status, admin_page};
use super::subnet::Subnet;

/// Port of the apiservers and of the load balancer.
pub const APISERVER_PORT: u16 = 6443;
/// Port on which an agent accepts clients.
pub const PROXY_PORT: u16 = 7445;
/// Port for health, metrics and status of an agent.
pub const ADMIN_PORT: u16 = 7446;
/// Port for gossip of an agent.
pub const GOSSIP_PORT: u16 = 7447;

/// Set to keep the files of a cluster after its end.
const KEEP_FILES: &str = "PRISMESH_LAB_KEEP";
const ETCD_HOST: u8 = 9;
const ETCD_PORT: u16 = 2379;
const LOAD_BALANCER_HOST: u8 = 10;
const FIRST_APISERVER_HOST: u8 = 11;
/// Host number of the first node. The other nodes follow.
pub const FIRST_NODE_HOST: u8 = 31;
/// Number of nodes that fit into the subnet.
pub const MAX_NODES: u8 = 200;
/// Limit for a process of the lab to start, on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// A real API server starts in five seconds alone; in the demo three of them share two cores.
const APISERVER_START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What a cluster consists of.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// The executable of the agents, if it is not [`prismesh`].
    pub prismesh: Option<PathBuf>,
    /// Number of nodes with an apiserver.
    pub control_planes: u8,
    /// Number of nodes without.
    pub workers: u8,
    /// Whether the agents are configured with the load balancer.
    pub load_balancer: bool,
    /// The program that runs real API servers, to use them instead of the lab's own.
    pub kubernetes: Option<PathBuf>,
}

impl Default for ClusterConfig {
    /// Three control-plane nodes, two workers, and a load balancer that the agents know.
    fn default() -> ClusterConfig {
        ClusterConfig { prismesh: None, control_planes: 3, workers: 2, load_balancer: true, kubernetes: None }
    }
}

/// An apiserver of the cluster.
#[derive(Debug)]
pub struct Apiserver {
    /// Its name.
    pub name: String,
    /// Address that it listens on.
    pub addr: SocketAddr,
    /// The executable.
    pub program: PathBuf,
    /// Its arguments.
    pub args: Vec<OsString>,
    /// Its process, if it was started.
    pub process: Option<Process>,
}

impl Apiserver {
    /// One of the lab's own apiservers, not started.
    pub fn new(options: &apiserver::Options) -> Apiserver {
        let apiserver::Options { name, listen, .. } = options;
        Apiserver { name: name.clone(), addr: *listen, program: this_program(), args: options.args(), process: None }
    }

    /// Its process; an error if it was not started.
    pub fn process(&mut self) -> Result<&mut Process> {
        self.process.as_mut().with_context(|| format!("{} is not running", self.name))
    }
}

/// A node of the cluster.
#[derive(Debug)]
pub struct Node {
    /// Its name.
    pub name: String,
    /// Its address.
    pub ip: IpAddr,
    /// Address of its apiserver, on control-plane nodes.
    pub apiserver: Option<SocketAddr>,
    /// Gossip addresses that its agent is configured with.
    pub seeds: Vec<SocketAddr>,
    /// The load balancer, if its agent is configured with it.
    pub load_balancer: Option<SocketAddr>,
    /// More flags for its agent.
    pub flags: Vec<OsString>,
    /// Name of the cluster that its agent is configured with.
    pub cluster: String,
    /// Its keyring file.
    pub keyring: PathBuf,
    /// Its agent, if it was started.
    pub agent: Option<Process>,
}

impl Node {
    /// Where its agent accepts clients.
    pub fn proxy(&self) -> SocketAddr {
        SocketAddr::new(self.ip, PROXY_PORT)
    }

    /// Admin address of its agent.
    pub fn admin(&self) -> SocketAddr {
        SocketAddr::new(self.ip, ADMIN_PORT)
    }

    /// Gossip address of its agent.
    pub fn gossip(&self) -> SocketAddr {
        SocketAddr::new(self.ip, GOSSIP_PORT)
    }

    /// Fetches the status of its agent.
    pub async fn status(&self) -> Result<Status> {
        Status::fetch(self.admin()).await
    }

    /// The process of its agent; an error if it was not started.
    pub fn agent(&mut self) -> Result<&mut Process> {
        self.agent.as_mut().with_context(|| format!("{} has no agent", self.name))
    }

    /// The arguments of `prismesh` that run its agent.
    pub fn agent_args(&self, dir: &Path, ca: &Path) -> Vec<OsString> {
        let mut args: Vec<OsString> = vec!["run".into()];
        let mut flag = |name: &str, value: OsString| args.extend([OsString::from(name), value]);
        flag("--cluster", self.cluster.clone().into());
        flag("--node", self.name.clone().into());
        flag("--listen", self.proxy().to_string().into());
        flag("--admin", self.admin().to_string().into());
        flag("--gossip-listen", self.gossip().to_string().into());
        flag("--state-dir", dir.join(format!("{}-state", self.name)).into());
        flag("--keyring", self.keyring.clone().into());
        flag("--ca", ca.into());
        self.seeds.iter().for_each(|seed| flag("--seed", seed.to_string().into()));
        self.apiserver.iter().for_each(|apiserver| flag("--apiserver", apiserver.to_string().into()));
        self.load_balancer.iter().for_each(|addr| flag("--load-balancer", addr.to_string().into()));
        args.extend(self.flags.iter().cloned());
        args
    }
}

/// A cluster. All its processes are killed when it is dropped.
#[derive(Debug)]
pub struct Cluster {
    /// The apiservers, one for each control-plane node.
    pub apiservers: Vec<Apiserver>,
    /// The load balancer in front of the apiservers, if it was started.
    pub load_balancer: Option<Process>,
    /// The nodes, control-plane nodes first.
    pub nodes: Vec<Node>,
    /// The CA that signed the certificates of the apiservers.
    pub ca: Ca,
    /// The certificate of clients, where the apiservers ask for one.
    pub client_certificate: Option<CertificateFiles>,
    /// The etcd of real API servers, if it was started.
    pub etcd: Option<Process>,
    config: ClusterConfig,
    subnet: Subnet,
    // Dropped last, after the processes that write there.
    dir: TempDir,
}

impl Cluster {
    /// Prepares certificates, keys and addresses. No process is started.
    pub fn prepare(config: ClusterConfig) -> Result<Cluster> {
        ensure!(config.control_planes >= 1, "a cluster needs an apiserver");
        let total = config.control_planes.checked_add(config.workers).filter(|total| *total <= MAX_NODES);
        ensure!(total.is_some(), "at most {MAX_NODES} nodes");
        let mut dir = tempfile::Builder::new().prefix("prismesh-lab-").tempdir()?;
        dir.disable_cleanup(std::env::var_os(KEEP_FILES).is_some());
        let ca = Ca::create(dir.path(), "ca")?;
        let client_certificate =
            config.kubernetes.as_ref().map(|_| ca.client_certificate("demo", "system:masters")).transpose()?;
        let mut cluster = Cluster {
            apiservers: Vec::new(),
            load_balancer: None,
            nodes: Vec::new(),
            ca,
            client_certificate,
            etcd: None,
            config,
            subnet: Subnet::claim()?,
            dir,
        };
        for index in 0..cluster.config.control_planes {
            let apiserver = cluster.prepare_apiserver(index)?;
            cluster.apiservers.push(apiserver);
        }
        cluster.create_keyring("keyring")?;
        for index in 0..cluster.config.control_planes + cluster.config.workers {
            let node = cluster.prepare_node(index);
            cluster.nodes.push(node);
        }
        Ok(cluster)
    }

    /// Starts all processes, and waits until every agent considers every apiserver ready.
    pub async fn start(config: ClusterConfig) -> Result<Cluster> {
        let mut cluster = Cluster::prepare(config)?;
        cluster.start_servers().await?;
        for index in 0..cluster.nodes.len() {
            cluster.start_agent(index)?;
        }
        cluster.wait_until_converged(START_TIMEOUT).await?;
        Ok(cluster)
    }

    /// Starts the apiservers and the load balancer, and waits until they are ready.
    pub async fn start_servers(&mut self) -> Result<()> {
        if let Some(program) = self.config.kubernetes.clone() {
            let etcd = self.etcd_addr();
            let args = kubernetes::etcd_args(etcd, &self.dir.path().join("etcd"));
            self.etcd.insert(self.spawn("etcd", program, args, None)?).wait_until_ready(START_TIMEOUT).await?;
        }
        for index in 0..self.apiservers.len() {
            self.start_apiserver(index)?;
        }
        self.start_load_balancer()?;
        for index in 0..self.apiservers.len() {
            self.wait_for_apiserver(index).await?;
        }
        self.load_balancer.as_mut().context("it was started")?.wait_until_ready(START_TIMEOUT).await?;
        Ok(())
    }

    /// Options of another apiserver of this cluster, at this host of the subnet.
    pub fn apiserver_options(&self, name: &str, host: u8) -> Result<apiserver::Options> {
        let listen = self.subnet.addr(host, APISERVER_PORT);
        let addrs = [listen.ip(), self.load_balancer_addr().ip()];
        Ok(apiserver::Options::new(name, listen, self.ca.server_certificate(name, &addrs)?))
    }

    /// Starts an apiserver without waiting for it.
    pub fn start_apiserver(&mut self, index: usize) -> Result<()> {
        let apiserver = self.apiservers.get(index).context("no such apiserver")?;
        let process = self.spawn(&apiserver.name, apiserver.program.clone(), apiserver.args.clone(), None)?;
        self.apiservers[index].process = Some(process);
        Ok(())
    }

    /// Waits until an apiserver that was started answers `/readyz` with 200.
    pub async fn wait_for_apiserver(&mut self, index: usize) -> Result<()> {
        let ca = self.ca.cert_file();
        let apiserver = self.apiservers.get_mut(index).context("no such apiserver")?;
        let client = Client::new(apiserver.addr, "/readyz", &ca, None)?;
        let deadline = Instant::now() + APISERVER_START_TIMEOUT;
        while let Err(error) = client.get(POLL_INTERVAL * 100).await {
            let process = apiserver.process()?;
            if let Some(status) = process.exit_status() {
                anyhow::bail!("{} exited ({status}):\n{}", process.name(), process.output());
            }
            ensure!(Instant::now() < deadline, "{} is not ready: {error}\n{}", process.name(), process.output());
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Starts the load balancer without waiting for it.
    pub fn start_load_balancer(&mut self) -> Result<()> {
        let backends = self.apiservers.iter().map(|apiserver| apiserver.addr).collect();
        let options = load_balancer::Options { listen: self.load_balancer_addr(), backends };
        self.load_balancer = Some(self.spawn("load-balancer", this_program(), options.args(), None)?);
        Ok(())
    }

    /// Starts the agent of a node without waiting for it.
    pub fn start_agent(&mut self, index: usize) -> Result<()> {
        self.start_agent_with_socket(index, None)
    }

    /// As [`Cluster::start_agent`], with a listening socket that the agent inherits.
    pub fn start_agent_with_socket(&mut self, index: usize, socket: Option<OwnedFd>) -> Result<()> {
        let node = self.nodes.get(index).context("no such node")?;
        let args = node.agent_args(self.dir.path(), &self.ca.cert_file());
        let process = self.spawn(&node.name, self.prismesh()?, args, socket)?;
        self.nodes[index].agent = Some(process);
        Ok(())
    }

    /// Waits until every agent that was started knows all others and considers every apiserver ready.
    pub async fn wait_until_converged(&mut self, timeout: Duration) -> Result<()> {
        let deadline = Instant::now() + timeout;
        for index in 0..self.nodes.len() {
            while self.nodes[index].agent.is_some() && !self.has_converged(index).await {
                let node = &mut self.nodes[index];
                let agent = node.agent()?;
                if let Some(status) = agent.exit_status() {
                    anyhow::bail!("{} exited ({status}):\n{}", agent.name(), agent.output());
                }
                let output = agent.output();
                let status = admin_page(node.admin(), "/status").await.unwrap_or_else(|error| format!("{error:#}"));
                let name = &node.name;
                ensure!(Instant::now() < deadline, "{name} has not converged after {timeout:?}: {status}\n{output}");
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    async fn has_converged(&self, index: usize) -> bool {
        let agents = self.nodes.iter().filter(|node| node.agent.is_some()).count() as u64;
        let Ok(status) = self.nodes[index].status().await else { return false };
        let mut apiservers = self.apiservers.iter().map(|apiserver| apiserver.addr);
        status.cluster_size >= agents && apiservers.all(|addr| status.state(addr) == Some("ready"))
    }

    /// Whether a node considers all these endpoints ready.
    pub async fn considers_ready(&self, index: usize, endpoints: &[SocketAddr]) -> bool {
        let Some(node) = self.nodes.get(index) else { return false };
        let Ok(status) = node.status().await else { return false };
        endpoints.iter().all(|endpoint| status.state(*endpoint) == Some("ready"))
    }

    /// A client that connects to the agent of a node.
    pub fn agent_client(&self, index: usize, path: &str) -> Result<Client> {
        self.client(self.nodes.get(index).context("no such node")?.proxy(), path)
    }

    /// A client that connects to the load balancer.
    pub fn load_balancer_client(&self, path: &str) -> Result<Client> {
        self.client(self.load_balancer_addr(), path)
    }

    /// A client that connects to this address.
    pub fn client(&self, addr: SocketAddr, path: &str) -> Result<Client> {
        Client::new(addr, path, &self.ca.cert_file(), self.client_certificate.as_ref())
    }

    /// Address of the load balancer.
    pub fn load_balancer_addr(&self) -> SocketAddr {
        self.subnet.addr(LOAD_BALANCER_HOST, APISERVER_PORT)
    }

    /// The loopback subnet of the cluster.
    pub fn subnet(&self) -> &Subnet {
        &self.subnet
    }

    /// Directory of the cluster's files.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Creates a keyring with a new key by `prismesh keygen`.
    pub fn create_keyring(&self, name: &str) -> Result<PathBuf> {
        let keyring = self.dir.path().join(name);
        create_keyring(&self.prismesh()?, &keyring)?;
        Ok(keyring)
    }

    /// Starts a subcommand of prismesh.
    pub fn start_subcommand(&self, name: &str, args: Vec<OsString>) -> Result<Process> {
        self.spawn(name, self.prismesh()?, args, None)
    }

    fn prismesh(&self) -> Result<PathBuf> {
        self.config.prismesh.clone().map_or_else(prismesh, Ok)
    }

    /// Describes a process that has exited although the lab did not end it.
    pub fn unexpected_exit(&mut self) -> Option<String> {
        let servers = self.apiservers.iter_mut().filter_map(|apiserver| apiserver.process.as_mut());
        let agents = self.nodes.iter_mut().filter_map(|node| node.agent.as_mut());
        servers.chain(agents).chain(self.load_balancer.as_mut()).chain(self.etcd.as_mut()).find_map(|process| {
            let status = process.unexpected_exit()?;
            Some(format!("{} exited unexpectedly ({status}):\n{}", process.name(), process.output()))
        })
    }

    fn spawn(&self, name: &str, program: PathBuf, args: Vec<OsString>, socket: Option<OwnedFd>) -> Result<Process> {
        Process::start(ProcessSpec { name: name.to_owned(), program, args, dir: self.dir.path().to_owned(), socket })
    }

    fn etcd_addr(&self) -> SocketAddr {
        self.subnet.addr(ETCD_HOST, ETCD_PORT)
    }

    fn prepare_apiserver(&self, index: u8) -> Result<Apiserver> {
        let options = self.apiserver_options(&format!("api-{}", index + 1), FIRST_APISERVER_HOST + index)?;
        let mut apiserver = Apiserver::new(&options);
        if let Some(program) = &self.config.kubernetes {
            apiserver.program = program.clone();
            apiserver.args = kubernetes::apiserver_args(&options, self.etcd_addr(), &self.ca.cert_file(), "5s");
        }
        Ok(apiserver)
    }

    fn prepare_node(&self, index: u8) -> Node {
        let control_planes = self.config.control_planes;
        let apiserver = self.apiservers.get(usize::from(index)).map(|apiserver| apiserver.addr);
        let name =
            if apiserver.is_some() { format!("cp-{}", index + 1) } else { format!("worker-{}", index - control_planes + 1) };
        Node {
            name,
            ip: self.subnet.ip(FIRST_NODE_HOST + index),
            apiserver,
            seeds: (0..control_planes).map(|seed| self.subnet.addr(FIRST_NODE_HOST + seed, GOSSIP_PORT)).collect(),
            load_balancer: self.config.load_balancer.then(|| self.load_balancer_addr()),
            flags: Vec::new(),
            cluster: "lab".to_owned(),
            keyring: self.dir.path().join("keyring"),
            agent: None,
        }
    }
}

/// Creates a keyring with a new key.
pub fn create_keyring(program: &Path, file: &Path) -> Result<()> {
    let output = run_to_exit(std::process::Command::new(program).arg("keygen").arg(file))?;
    ensure!(output.status.success(), "keygen failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
