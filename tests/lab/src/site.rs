//! The files, the CA and the addresses of one experiment.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use tempfile::TempDir;

use crate::agent::{Agent, AgentBuilder};
use crate::apiserver::Options;
use crate::ca::{Ca, CertificateFiles};
use crate::client::Client;
use crate::process::Process;
use crate::programs::{self, ServerSettings};
use crate::subnet::{APISERVER_PORT, GOSSIP_PORT, Subnet};
use crate::time::{TIMEOUT, wait_until};
use crate::watcher::Watcher;

/// Set to keep the files of a lab after its end.
const KEEP_FILES: &str = "PRISMESH_LAB_KEEP";

/// A directory, a CA and a loopback subnet. A *host* is the last byte of an address in the subnet.
pub struct Lab {
    pub ca: Ca,
    pub subnet: Subnet,
    /// The certificate of clients, where the apiservers ask for one.
    pub client_certificate: Option<CertificateFiles>,
    /// The executable of the agents.
    pub prismesh: PathBuf,
    dir: TempDir,
}

impl Lab {
    /// Creates a lab. Its agents run the executable `prismesh`, or by default the one that
    /// [`programs::prismesh`] finds.
    pub fn new(prismesh: Option<PathBuf>) -> Result<Lab> {
        let prismesh = prismesh.map_or_else(programs::prismesh, Ok)?;
        let mut dir = tempfile::Builder::new().prefix("prismesh-lab-").tempdir()?;
        dir.disable_cleanup(std::env::var_os(KEEP_FILES).is_some());
        Ok(Lab {
            ca: Ca::create(dir.path(), "ca")?,
            subnet: Subnet::claim()?,
            client_certificate: None,
            prismesh,
            dir,
        })
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir().join(name)
    }

    /// Writes a file in the directory, and returns its path.
    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) -> Result<PathBuf> {
        std::fs::write(self.path(name), content)?;
        Ok(self.path(name))
    }

    /// Path of the keyring that agents share. It exists after [`Lab::create_keyring`].
    pub fn keyring(&self) -> PathBuf {
        self.path("keyring")
    }

    pub fn create_keyring(&self) -> Result<()> {
        self.create_keyring_at(&self.keyring())
    }

    /// Creates a signing keyring with a new key.
    pub fn create_keyring_at(&self, file: &Path) -> Result<()> {
        crate::process::output(
            crate::process::command(&self.prismesh)
                .args(["key", "generate"])
                .arg(file),
        )
        .map(drop)
    }

    /// The address of the apiserver on a host.
    pub fn endpoint(&self, host: u8) -> SocketAddr {
        self.subnet.addr(host, APISERVER_PORT)
    }

    /// The gossip address of the agent on a host.
    pub fn gossip_addr(&self, host: u8) -> SocketAddr {
        self.subnet.addr(host, GOSSIP_PORT)
    }

    /// Options of a healthy apiserver with the name `api-HOST`.
    pub fn apiserver_options(&self, host: u8) -> Result<Options> {
        Options::new(&format!("api-{host}"), self.endpoint(host), &self.ca)
    }

    /// Starts a healthy apiserver, and waits until it listens.
    pub async fn start_apiserver(&self, host: u8) -> Result<Process> {
        self.start_apiserver_with(host, |_| ()).await
    }

    /// As [`Lab::start_apiserver`], with changed options.
    pub async fn start_apiserver_with(
        &self,
        host: u8,
        change: impl FnOnce(&mut Options),
    ) -> Result<Process> {
        let mut options = self.apiserver_options(host)?;
        change(&mut options);
        self.spawn_apiserver(&options)?.listening().await
    }

    /// Starts an apiserver without waiting for it.
    pub fn spawn_apiserver(&self, options: &Options) -> Result<Process> {
        Process::start(
            &options.name,
            self.dir(),
            ServerSettings::Apiserver(options.clone()).command()?,
        )
    }

    /// Starts a load balancer, and waits until it listens.
    pub async fn start_load_balancer(
        &self,
        listen: SocketAddr,
        backends: Vec<SocketAddr>,
    ) -> Result<Process> {
        Process::start(
            "load-balancer",
            self.dir(),
            ServerSettings::LoadBalancer { listen, backends }.command()?,
        )?
        .listening()
        .await
    }

    /// An agent without gossip and without endpoints, on host 31.
    pub fn agent(&self) -> AgentBuilder {
        AgentBuilder::new(self)
    }

    /// Starts healthy apiservers, and an agent that is configured with them. Waits until it
    /// considers all of them ready.
    pub async fn start_agent_with_apiservers(&self, hosts: &[u8]) -> Result<(Vec<Process>, Agent)> {
        self.start_with_apiservers(self.agent(), hosts).await
    }

    /// As [`Lab::start_agent_with_apiservers`], for an agent with further settings.
    pub async fn start_with_apiservers(
        &self,
        agent: AgentBuilder,
        hosts: &[u8],
    ) -> Result<(Vec<Process>, Agent)> {
        let mut apiservers = Vec::new();
        for host in hosts {
            apiservers.push(self.start_apiserver(*host).await?);
        }
        Ok((apiservers, agent.endpoints(hosts).start_ready(hosts).await?))
    }

    /// A client of an agent.
    pub fn client(&self, agent: &Agent, path: &str) -> Result<Client> {
        self.client_of(agent.proxy, path)
    }

    /// A client of any address.
    pub fn client_of(&self, addr: SocketAddr, path: &str) -> Result<Client> {
        Client::new(
            addr,
            path,
            &self.ca.cert_file(),
            self.client_certificate.as_ref(),
        )
    }

    /// Checks that a client of the agent gets a successful response, and returns the name of the
    /// apiserver that sent it.
    pub async fn serving_apiserver(&self, agent: &Agent) -> Result<String> {
        let response = self.client(agent, "/")?.get(TIMEOUT).await;
        response
            .with_context(|| format!("the agent does not serve:\n{}", agent.log()))?
            .server
            .context("no server name")
    }

    pub async fn check_serves(&self, agent: &Agent) -> Result<()> {
        self.serving_apiserver(agent).await.map(drop)
    }

    /// Starts a watch through the agent, and waits for its first line.
    pub async fn start_watch(&self, agent: &Agent) -> Result<Watcher> {
        let watcher = Watcher::start(self.client(agent, "/watch")?);
        wait_until("the watch has started", TIMEOUT, async || {
            watcher.current().is_some()
        })
        .await?;
        Ok(watcher)
    }
}
