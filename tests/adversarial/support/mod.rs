//! What the tests start from: an agent with its apiservers and clients, in an environment of their own.

pub(crate) mod attacker;
pub(crate) mod emulated_network;
pub(crate) mod gossip_cluster;
pub(crate) mod in_process;
pub(crate) mod name_server;
pub(crate) mod raw_client;

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use lab::apiserver::Options;
use lab::ca::Ca;
use lab::client::Client;
use lab::cluster::{ADMIN_PORT, APISERVER_PORT, GOSSIP_PORT, PROXY_PORT};
use lab::process::{Process, ProcessSpec, run_to_exit};
pub(crate) use lab::programs::this_program;
use lab::status::admin_page;
use lab::subnet::Subnet;
pub(crate) use lab::testing::{millis, secs};
use lab::watcher::Watcher;
use lab::{netns, testing};
use rustix::process::Signal;
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use serde_json::Value;
use tempfile::TempDir;
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::time::{Instant, sleep};

/// Limit for a process to start, on a busy machine.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Limit for all events that have no promised time.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Host number of the agent.
const AGENT_HOST: u8 = 31;

/// Every test holds this while it runs. Tests that need the machine for themselves hold it for writing.
static MACHINE: RwLock<()> = RwLock::const_new(());

#[expect(dead_code, reason = "the guards are only held")]
enum MachineLock {
    Shared(RwLockReadGuard<'static, ()>),
    Exclusive(RwLockWriteGuard<'static, ()>),
}

/// As [`netns::run_test_inside`], for tests that can run beside others.
pub(crate) fn run_test_inside<T: Copy>(test: T) -> Result<bool> {
    let _machine = MACHINE.blocking_read();
    netns::run_test_inside(test)
}

/// The same for tests that need the machine for themselves.
pub(crate) fn run_test_inside_alone<T: Copy>(test: T) -> Result<bool> {
    let _machine = MACHINE.blocking_write();
    netns::run_test_inside(test)
}

/// The time that this build allows for something that is promised within `promised`: five times as much in a debug build.
pub(crate) fn allowed(promised: Duration) -> Duration {
    if cfg!(debug_assertions) { promised * 5 } else { promised }
}

/// The executable `prismesh`.
pub(crate) fn program() -> PathBuf {
    lab::programs::prismesh().unwrap_or_else(|error| panic!("{error}"))
}

/// Waits until a condition is true, and returns how long that took. `what` describes it in the error.
pub(crate) async fn wait_until(what: &str, timeout: Duration, condition: impl AsyncFn() -> bool) -> Result<Duration> {
    testing::wait_until(timeout, condition).await.with_context(|| format!("not within {timeout:?}: {what}"))
}

/// Prints a measurement. The test harness shows it with `--nocapture`, or if the test fails.
#[expect(clippy::print_stderr, reason = "the harness captures what the print macros print")]
pub(crate) fn print_measurement(text: &str) {
    eprintln!("{text}");
}

/// A ClientHello as clients of the cluster send it.
pub(crate) fn client_hello() -> Result<Vec<u8>> {
    client_hello_for("kubernetes")
}

/// A ClientHello with another server name.
pub(crate) fn client_hello_for(name: &'static str) -> Result<Vec<u8>> {
    let config = ClientConfig::builder().with_root_certificates(RootCertStore::empty()).with_no_client_auth();
    let mut hello = Vec::new();
    ClientConnection::new(Arc::new(config), name.try_into()?)?.write_tls(&mut hello)?;
    Ok(hello)
}

/// Creates a keyring with a new key.
pub(crate) fn create_keyring(file: &Path) -> Result<()> {
    lab::cluster::create_keyring(&program(), file)
}

/// Runs a subcommand of prismesh. Returns whether it succeeded, and its output.
pub(crate) fn run_prismesh(args: &[&str]) -> Result<(bool, String)> {
    let output = run_to_exit(Command::new(program()).args(args))?;
    let text = [output.stdout, output.stderr].concat();
    Ok((output.status.success(), String::from_utf8_lossy(&text).into_owned()))
}

/// Files, a CA and a loopback subnet for one test.
pub(crate) struct TestEnv {
    pub(crate) ca: Ca,
    pub(crate) subnet: Subnet,
    dir: TempDir,
    _machine: MachineLock,
}

impl TestEnv {
    /// For tests that can run beside others.
    pub(crate) async fn new() -> Result<TestEnv> {
        TestEnv::with_lock(MachineLock::Shared(MACHINE.read().await))
    }

    /// For tests that need the machine for themselves. Waits until all others have ended.
    pub(crate) async fn exclusive() -> Result<TestEnv> {
        TestEnv::with_lock(MachineLock::Exclusive(MACHINE.write().await))
    }

    fn with_lock(machine: MachineLock) -> Result<TestEnv> {
        let dir = tempfile::Builder::new().prefix("prismesh-adversarial-").tempdir()?;
        Ok(TestEnv { ca: Ca::create(dir.path(), "ca")?, subnet: Subnet::claim()?, dir, _machine: machine })
    }

    /// Directory of the test's files.
    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The address of the apiserver on a host.
    pub(crate) fn endpoint(&self, host: u8) -> SocketAddr {
        self.subnet.addr(host, APISERVER_PORT)
    }

    /// The gossip address of the agent on a host.
    pub(crate) fn gossip_addr(&self, host: u8) -> SocketAddr {
        self.subnet.addr(host, GOSSIP_PORT)
    }

    /// Options of a healthy apiserver with the name `api-HOST`.
    pub(crate) fn apiserver_options(&self, host: u8) -> Result<Options> {
        let listen = self.endpoint(host);
        let name = format!("api-{host}");
        Ok(Options::new(&name, listen, self.ca.server_certificate(&name, &[listen.ip()])?))
    }

    /// Starts an apiserver with these options, and waits until it listens.
    pub(crate) async fn start_apiserver_with(&self, options: &Options) -> Result<Process> {
        let mut process = self.spawn(&options.name, this_program(), options.args())?;
        process.wait_until_ready(START_TIMEOUT).await?;
        Ok(process)
    }

    /// Starts a healthy apiserver, and waits until it listens.
    pub(crate) async fn start_apiserver(&self, host: u8) -> Result<Process> {
        self.start_apiserver_with(&self.apiserver_options(host)?).await
    }

    /// Starts healthy apiservers, and an agent that is configured with them. Waits until it considers all of them ready.
    pub(crate) async fn start_agent_with_apiservers(&self, hosts: &[u8]) -> Result<(Vec<Process>, Agent)> {
        let mut apiservers = Vec::new();
        for host in hosts {
            apiservers.push(self.start_apiserver(*host).await?);
        }
        Ok((apiservers, self.agent().endpoints(hosts).start_ready(hosts).await?))
    }

    /// Starts a process that ends with this one.
    pub(crate) fn spawn(&self, name: &str, program: PathBuf, args: Vec<OsString>) -> Result<Process> {
        Process::start(ProcessSpec { name: name.to_owned(), program, args, dir: self.dir().to_owned(), socket: None })
    }

    /// An agent without gossip and without endpoints.
    pub(crate) fn agent(&self) -> AgentBuilder<'_> {
        let builder = AgentBuilder {
            env: self,
            name: "agent".to_owned(),
            proxy: self.subnet.addr(AGENT_HOST, PROXY_PORT),
            admin: self.subnet.addr(AGENT_HOST, ADMIN_PORT),
            flags: Vec::new(),
            shell_setup: String::new(),
            user: None,
        };
        builder
            .flag("--cluster", "adversarial")
            .flag("--node", "agent")
            .flag("--gossip-listen", "off")
            .flag("--log-format", "human")
            .flag("--state-dir", self.dir().join("state"))
            .flag("--ca", self.ca.cert_file())
    }

    /// A client of an agent.
    pub(crate) fn client(&self, agent: &Agent, path: &str) -> Result<Client> {
        Client::new(agent.proxy, path, &self.ca.cert_file(), None)
    }

    /// Checks that a client of the agent gets a successful response.
    pub(crate) async fn check_serves(&self, agent: &Agent) -> Result<()> {
        self.client(agent, "/")?.get(TIMEOUT).await.with_context(|| format!("the agent does not serve:\n{}", agent.log()))?;
        Ok(())
    }

    /// Starts a watch through the agent, and waits for its first line.
    pub(crate) async fn start_watch(&self, agent: &Agent) -> Result<Watcher> {
        let watcher = Watcher::start(self.client(agent, "/watch")?);
        wait_until("the watch has started", TIMEOUT, async || watcher.current().is_some()).await?;
        Ok(watcher)
    }
}

/// An agent that is not started yet.
#[derive(Clone)]
pub(crate) struct AgentBuilder<'e> {
    env: &'e TestEnv,
    name: String,
    pub(crate) proxy: SocketAddr,
    pub(crate) admin: SocketAddr,
    flags: Vec<(&'static str, OsString)>,
    shell_setup: String,
    user: Option<(u32, PathBuf)>,
}

impl AgentBuilder<'_> {
    /// Name of its log files. Two agents of one test need different ones.
    pub(crate) fn name(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// Lets it listen on the addresses of another host.
    pub(crate) fn host(mut self, host: u8) -> Self {
        (self.proxy, self.admin) = (self.env.subnet.addr(host, PROXY_PORT), self.env.subnet.addr(host, ADMIN_PORT));
        self
    }

    /// Adds a flag, also if it is there already.
    pub(crate) fn flag(mut self, name: &'static str, value: impl Into<OsString>) -> Self {
        self.flags.push((name, value.into()));
        self
    }

    /// Replaces a flag.
    pub(crate) fn set_flag(self, name: &'static str, value: impl Into<OsString>) -> Self {
        self.without_flag(name).flag(name, value)
    }

    /// Removes a flag.
    pub(crate) fn without_flag(mut self, name: &'static str) -> Self {
        self.flags.retain(|(flag, _)| *flag != name);
        self
    }

    /// Adds the apiserver on a host as a static endpoint.
    pub(crate) fn endpoint(self, host: u8) -> Self {
        let endpoint = self.env.endpoint(host).to_string();
        self.flag("--static-endpoint", endpoint)
    }

    /// Adds the apiservers on these hosts as static endpoints.
    pub(crate) fn endpoints(self, hosts: &[u8]) -> Self {
        hosts.iter().fold(self, |builder, host| builder.endpoint(*host))
    }

    /// Turns gossip on, with this keyring, at the agent's own host.
    pub(crate) fn gossip(self, keyring: impl Into<OsString>) -> Self {
        let listen = SocketAddr::new(self.admin.ip(), GOSSIP_PORT);
        self.set_flag("--gossip-listen", listen.to_string()).flag("--keyring", keyring)
    }

    /// Shell commands that run before the agent, in the same process.
    pub(crate) fn after_shell(mut self, script: &str) -> Self {
        self.shell_setup = script.to_owned();
        self
    }

    /// Runs this copy of the program as a user who can read it.
    pub(crate) fn with_user(mut self, user: u32, program: PathBuf) -> Self {
        self.user = Some((user, program));
        self
    }

    /// The arguments of the program.
    pub(crate) fn args(&self) -> Vec<OsString> {
        let mut args: Vec<OsString> = vec!["run".into()];
        let is_set = |name| self.flags.iter().any(|(flag, _)| *flag == name);
        if !is_set("--listen") {
            args.extend(["--listen".into(), self.proxy.to_string().into()]);
        }
        if !is_set("--admin") {
            args.extend(["--admin".into(), self.admin.to_string().into()]);
        }
        for (flag, value) in &self.flags {
            args.extend([flag.into(), value.clone()]);
        }
        args
    }

    /// Starts the agent without waiting for it.
    pub(crate) fn spawn(self) -> Result<Agent> {
        let args = self.args();
        let (program, args) = if let Some((user, program)) = &self.user {
            let id = OsString::from(user.to_string());
            let setpriv: [OsString; 5] = ["--reuid".into(), id.clone(), "--regid".into(), id, "--clear-groups".into()];
            (PathBuf::from("setpriv"), setpriv.into_iter().chain([program.into()]).chain(args).collect())
        } else if self.shell_setup.is_empty() {
            (program(), args)
        } else {
            let script = format!("{}; exec \"$0\" \"$@\"", self.shell_setup);
            let shell: [OsString; 3] = ["-c".into(), script.into(), program().into()];
            (PathBuf::from("sh"), shell.into_iter().chain(args).collect())
        };
        let process = self.env.spawn(&self.name, program, args)?;
        let log = self.env.dir().join(format!("{}.err", self.name));
        Ok(Agent { process, log, proxy: self.proxy, admin: self.admin })
    }

    /// Starts the agent, and waits until it answers `/status`.
    pub(crate) async fn start(self) -> Result<Agent> {
        let mut agent = self.spawn()?;
        agent.wait_for_status().await?;
        Ok(agent)
    }

    /// Starts the agent, and waits until it considers the apiservers on these hosts ready.
    pub(crate) async fn start_ready(self, hosts: &[u8]) -> Result<Agent> {
        let endpoints: Vec<SocketAddr> = hosts.iter().map(|host| self.env.endpoint(*host)).collect();
        let agent = self.start().await?;
        for endpoint in endpoints {
            agent.wait_for_state(endpoint, "ready", START_TIMEOUT).await?;
        }
        Ok(agent)
    }
}

/// A running agent.
pub(crate) struct Agent {
    pub(crate) process: Process,
    log: PathBuf,
    pub(crate) proxy: SocketAddr,
    pub(crate) admin: SocketAddr,
}

impl Agent {
    /// Waits until it answers `/status`; an error if it exits.
    pub(crate) async fn wait_for_status(&mut self) -> Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        while self.status().await.is_err() {
            if let Some(status) = self.process.exit_status() {
                bail!("the agent exited ({status}):\n{}", self.process.output());
            }
            ensure!(Instant::now() < deadline, "the agent does not answer /status:\n{}", self.process.output());
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// The whole `/status`.
    pub(crate) async fn status(&self) -> Result<Value> {
        Ok(serde_json::from_str(&admin_page(self.admin, "/status").await?)?)
    }

    /// The notes in `/status`, as JSON text; empty if the agent does not answer.
    pub(crate) async fn notes(&self) -> String {
        self.status().await.map(|status| status["notes"].to_string()).unwrap_or_default()
    }

    /// An endpoint in `/status`.
    pub(crate) async fn upstream(&self, endpoint: SocketAddr) -> Result<Option<Value>> {
        let (status, endpoint) = (self.status().await?, endpoint.to_string());
        let upstreams = status["upstreams"].as_array().context("a list of upstreams")?;
        Ok(upstreams.iter().find(|upstream| upstream["endpoint"] == endpoint.as_str()).cloned())
    }

    /// The health state of an endpoint; empty if the agent does not know it.
    pub(crate) async fn state(&self, endpoint: SocketAddr) -> String {
        let upstream = self.upstream(endpoint).await.ok().flatten();
        upstream.and_then(|upstream| upstream["state"].as_str().map(str::to_owned)).unwrap_or_default()
    }

    /// Waits until an endpoint has this health state.
    pub(crate) async fn wait_for_state(&self, endpoint: SocketAddr, state: &str, timeout: Duration) -> Result<Duration> {
        let what = format!("{endpoint} becomes {state}");
        let waited = wait_until(&what, timeout, async || self.state(endpoint).await == state).await;
        waited.with_context(|| self.process.output())
    }

    /// The sum of all metrics whose line starts with `prefix`; an error if there is none.
    pub(crate) async fn metric(&self, prefix: &str) -> Result<f64> {
        metric(self.admin, prefix, "").await?.with_context(|| format!("no metric {prefix}"))
    }

    /// The sum of all metrics whose line starts with `prefix` and contains `label`; 0 if there is none.
    pub(crate) async fn metric_with(&self, prefix: &str, label: &str) -> Result<f64> {
        Ok(metric(self.admin, prefix, label).await?.unwrap_or_default())
    }

    /// Everything that it has logged.
    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// The lines of its log that contain all these words.
    pub(crate) fn log_lines(&self, words: &[&str]) -> Vec<String> {
        let log = self.log();
        log.lines().filter(|line| words.iter().all(|word| line.contains(word))).map(str::to_owned).collect()
    }

    /// Waits until a line of its log contains all these words, and returns the last such line.
    pub(crate) async fn wait_for_log(&self, words: &[&str], timeout: Duration) -> Result<String> {
        wait_until(&format!("a line with {words:?}"), timeout, async || !self.log_lines(words).is_empty())
            .await
            .with_context(|| self.process.output())?;
        self.log_lines(words).pop().context("the line was found before")
    }

    /// Sends SIGHUP, and waits until the agent logs another line with `expected`.
    pub(crate) async fn reload(&mut self, expected: &str) -> Result<()> {
        let before = self.log_lines(&[expected]).len();
        self.process.signal(Signal::HUP)?;
        wait_until(expected, TIMEOUT, async || self.log_lines(&[expected]).len() > before).await.with_context(|| self.log())?;
        Ok(())
    }

    /// Sends SIGTERM, and waits for the exit.
    pub(crate) async fn stop(&mut self) -> Result<ExitStatus> {
        self.process.terminate()?;
        self.process.wait_for_exit(TIMEOUT).await
    }

    /// Checks that no apiserver was ever in a state other than ready, and that nothing panicked.
    pub(crate) async fn check_all_stayed_ready(&self) -> Result<()> {
        for state in ["suspect", "down", "draining"] {
            let changes = self.log_lines(&["state changed", &format!("to=\"{state}\"")]);
            ensure!(changes.is_empty(), "an apiserver did not stay ready: {changes:?}");
        }
        self.check_no_panic().await
    }

    /// Checks that nothing panicked.
    pub(crate) async fn check_no_panic(&self) -> Result<()> {
        let panics = self.metric("prismesh_panics_total").await?;
        ensure!(panics == 0.0 && self.log_lines(&["panicked"]).is_empty(), "the agent panicked:\n{}", self.process.output());
        Ok(())
    }

    /// Waits until it has no clients.
    pub(crate) async fn wait_until_idle(&self, timeout: Duration) -> Result<Duration> {
        let is_idle = async || self.metric("prismesh_client_connections ").await.is_ok_and(|clients| clients == 0.0);
        wait_until("all clients are gone", timeout, is_idle).await
    }

    /// The output of a subcommand that asks this agent; an error if the subcommand fails.
    pub(crate) fn run_subcommand(&self, subcommand: &str) -> Result<String> {
        let args = [subcommand, "--admin", &self.admin.to_string()];
        let output = run_to_exit(Command::new(program()).args(args))?;
        ensure!(output.status.success(), "{subcommand} failed: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }
}

/// The sum of all metrics whose line starts with `prefix` and contains `label`; [`None`] if there is none.
pub(crate) async fn metric(admin: SocketAddr, prefix: &str, label: &str) -> Result<Option<f64>> {
    let text = admin_page(admin, "/metrics").await?;
    let lines = text.lines().filter(|line| line.starts_with(prefix) && line.contains(label));
    Ok(lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).reduce(|sum, value| sum + value))
}
