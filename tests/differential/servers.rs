//! The apiservers of a trial, and the agent in front of them.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::trial::APISERVERS;
use lab::apiserver::Options;
use lab::behaviour::Behaviour;
use lab::ca::{Ca, CertificateFiles};
use lab::client::Client;
use lab::cluster::{ADMIN_PORT, APISERVER_PORT, PROXY_PORT};
use lab::process::{Process, ProcessSpec};
use lab::status::Status;
use lab::subnet::Subnet;

const FIRST_APISERVER_HOST: u8 = 11;
const AGENT_HOST: u8 = 31;
/// Limit for a process of the lab to start, on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// A real API server starts in five seconds alone.
const APISERVER_START_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An apiserver.
pub(crate) struct Server {
    pub(crate) name: String,
    pub(crate) addr: SocketAddr,
    pub(crate) options: Options,
    pub(crate) certificate: CertificateDer<'static>,
    pub(crate) program: PathBuf,
    pub(crate) args: Vec<OsString>,
    dir: PathBuf,
    pub(crate) process: Option<Process>,
    terminated: bool,
    behaviour: Behaviour,
}

impl Server {
    /// Starts the process without waiting for it.
    pub(crate) fn start(&mut self) -> Result<()> {
        let (name, program, args) = (self.name.clone(), self.program.clone(), self.args.clone());
        self.process = Some(Process::start(ProcessSpec { name, program, args, dir: self.dir.clone(), socket: None })?);
        self.behaviour = Behaviour::default();
        self.terminated = false;
        Ok(())
    }

    /// Sends SIGTERM. The process exits when its pending requests are done.
    pub(crate) fn terminate(&mut self) {
        self.terminated = true;
        let _ = self.process.as_mut().map(Process::terminate);
    }

    /// Changes the behaviour of the process, if it runs.
    pub(crate) fn change(&mut self, change: impl FnOnce(&mut Behaviour)) -> Result<()> {
        change(&mut self.behaviour);
        let line = serde_json::to_string(&self.behaviour)?;
        if let Some(process) = &mut self.process {
            let _ = process.write_line(&line);
        }
        Ok(())
    }
}

/// The apiservers with their files and addresses.
pub(crate) struct Servers {
    pub(crate) all: Vec<Server>,
    pub(crate) ca: Ca,
    /// The certificate of clients, where the apiservers ask for one.
    pub(crate) client_certificate: Option<CertificateFiles>,
    pub(crate) etcd: Option<Process>,
    pub(crate) subnet: Subnet,
    // Dropped last, after the processes that write there.
    dir: TempDir,
}

impl Servers {
    /// Starts apiservers of the lab, and waits until they are ready.
    pub(crate) async fn start_lab(program: &Path) -> Result<Servers> {
        let mut servers = Servers::prepare(program)?;
        for server in &mut servers.all {
            server.start()?;
        }
        for server in &mut servers.all {
            server.process.as_mut().context("it was started")?.wait_until_ready(START_TIMEOUT).await?;
        }
        Ok(servers)
    }

    /// Apiservers of the lab that are not started.
    pub(crate) fn prepare(program: &Path) -> Result<Servers> {
        let dir = tempfile::Builder::new().prefix("prismesh-differential-").tempdir()?;
        let (ca, subnet) = (Ca::create(dir.path(), "ca")?, Subnet::claim()?);
        let mut servers = Servers { all: Vec::new(), ca, client_certificate: None, etcd: None, subnet, dir };
        for host in (FIRST_APISERVER_HOST..).take(APISERVERS) {
            let name = format!("api-{}", servers.all.len() + 1);
            let addr = servers.subnet.addr(host, APISERVER_PORT);
            let files = servers.ca.server_certificate(&name, &[addr.ip()])?;
            let certificate = CertificateDer::from_pem_file(&files.cert)?;
            let options = Options::new(&name, addr, files);
            servers.all.push(Server {
                name,
                addr,
                args: options.args(),
                options,
                certificate,
                program: program.to_owned(),
                dir: servers.dir.path().to_owned(),
                process: None,
                terminated: false,
                behaviour: Behaviour::default(),
            });
        }
        Ok(servers)
    }

    /// Directory of their files.
    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Starts every apiserver that has exited or was terminated, and waits until all are ready.
    pub(crate) async fn restore(&mut self) -> Result<()> {
        for server in &mut self.all {
            let running = server.process.as_mut().is_some_and(|process| process.exit_status().is_none());
            if !running || server.terminated {
                // Kills a process that has not finished its shutdown.
                server.process = None;
                server.start()?;
            }
        }
        for server in &self.all {
            let (client, deadline) = (self.client(server.addr)?.with_path("/readyz"), Instant::now() + APISERVER_START_TIMEOUT);
            while let Err(error) = client.get(POLL_INTERVAL * 100).await {
                ensure!(Instant::now() < deadline, "{} is not ready: {error}", server.name);
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// A client of an apiserver or of an agent.
    pub(crate) fn client(&self, addr: SocketAddr) -> Result<Client> {
        Client::new(addr, "/", &self.ca.cert_file(), self.client_certificate.as_ref())
    }

    /// Starts an agent that is configured with all apiservers, and waits until it considers them ready.
    pub(crate) async fn start_agent(&self, program: &AgentProgram, number: u64) -> Result<Agent> {
        let (proxy, admin) = (self.subnet.addr(AGENT_HOST, PROXY_PORT), self.subnet.addr(AGENT_HOST, ADMIN_PORT));
        let name = format!("agent-{number}");
        let mut args = program.args.clone();
        let mut flag = |name: &str, value: OsString| args.extend([OsString::from(name), value]);
        flag("--cluster", "differential".into());
        flag("--node", "differential".into());
        flag("--gossip-listen", "off".into());
        flag("--listen", proxy.to_string().into());
        flag("--admin", admin.to_string().into());
        flag("--state-dir", self.dir.path().join(format!("{name}-state")).into());
        flag("--ca", self.ca.cert_file().into());
        flag("--log-level", "debug".into());
        self.all.iter().for_each(|server| flag("--static-endpoint", server.addr.to_string().into()));
        let log = self.dir.path().join(format!("{name}.err"));
        let spec = ProcessSpec { name, program: program.program.clone(), args, dir: self.dir.path().to_owned(), socket: None };
        let mut agent = Agent { process: Process::start(spec)?, proxy, admin, log };
        agent.wait_until_ready(&self.all).await?;
        Ok(agent)
    }
}

/// How to start an agent.
#[derive(Clone, Debug)]
pub(crate) struct AgentProgram {
    pub(crate) program: PathBuf,
    /// The arguments before the flags.
    pub(crate) args: Vec<OsString>,
}

/// A running agent.
pub(crate) struct Agent {
    process: Process,
    pub(crate) proxy: SocketAddr,
    pub(crate) admin: SocketAddr,
    log: PathBuf,
}

impl Agent {
    async fn wait_until_ready(&mut self, servers: &[Server]) -> Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let status = Status::fetch(self.admin).await.unwrap_or_default();
            if servers.iter().all(|server| status.state(server.addr) == Some("ready")) {
                return Ok(());
            }
            if let Some(status) = self.process.exit_status() {
                bail!("the agent exited ({status}):\n{}", self.process.output());
            }
            ensure!(Instant::now() < deadline, "the agent is not ready: {:?}\n{}", status.upstreams, self.process.output());
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Everything that it has logged.
    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// An exit or a panic of the agent, which is an error whatever its clients saw.
    pub(crate) fn error(&mut self) -> Option<String> {
        if let Some(status) = self.process.unexpected_exit() {
            return Some(format!("the agent exited ({status}):\n{}", self.process.output()));
        }
        let log = self.log();
        let panicked = log.lines().find(|line| line.contains("panicked"));
        panicked.map(|line| format!("the agent panicked: {line}"))
    }
}
