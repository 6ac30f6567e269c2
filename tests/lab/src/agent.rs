//! Agents: `prismesh run` as a child process, observed through its admin port and its log.

use std::ffi::{OsStr, OsString};
use std::fs::{self, Permissions};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::Value;
use tokio::time::Instant;

use crate::Lab;
use crate::process::{self, Process};
use crate::status::{admin_page, metric};
use crate::subnet::{ADMIN_PORT, APISERVER_PORT, GOSSIP_PORT, PROXY_PORT, Subnet};
use crate::time::{POLL_INTERVAL, START_TIMEOUT, TIMEOUT, allowed, is_strict, wait_until};

/// The name that agents give their cluster.
pub const CLUSTER: &str = "lab";
const DEFAULT_HOST: u8 = 31;
/// The settings whose value is a list. Their flags are in the singular: `--seed` for `seeds`.
const LISTS: [&str; 8] = [
    "listen",
    "seeds",
    "allow-cidrs",
    "apiservers",
    "load-balancers",
    "static-endpoints",
    "service-endpoints",
    "former-service-endpoints",
];

/// The flags that `prismesh run` has. The builder writes all other settings to a file.
const FLAGS: &str = "--config --cluster --node --listen --admin --state-dir --gossip-listen --seed --keyring \
                     --apiserver --load-balancer --static-endpoint --ca --log-format --log-level";

/// An agent that is not started yet. [`Lab::agent`] creates it.
#[derive(Clone)]
pub struct AgentBuilder {
    /// The value of `--listen`, unless that flag is set.
    pub proxy: SocketAddr,
    /// The value of `--admin`, unless that flag is set.
    pub admin: SocketAddr,
    name: String,
    program: PathBuf,
    flags: Vec<(&'static str, OsString)>,
    shell_setup: Option<String>,
    launcher: Vec<String>,
    dir: PathBuf,
    subnet: Subnet,
}

impl AgentBuilder {
    pub(crate) fn new(lab: &Lab) -> AgentBuilder {
        let builder = AgentBuilder {
            proxy: lab.subnet.addr(DEFAULT_HOST, PROXY_PORT),
            admin: lab.subnet.addr(DEFAULT_HOST, ADMIN_PORT),
            name: String::new(),
            program: lab.prismesh.clone(),
            flags: Vec::new(),
            shell_setup: None,
            launcher: Vec::new(),
            dir: lab.dir().to_owned(),
            subnet: lab.subnet.clone(),
        };
        let mut builder = builder
            .flag("--cluster", CLUSTER)
            .flag("--gossip-listen", "off")
            .flag("--log-format", "human");
        if is_strict() {
            builder = builder.logging_flaps();
        }
        builder
            .flag("--ca", lab.ca.cert_file())
            .node("agent", DEFAULT_HOST)
    }

    /// Makes it the agent of another node, with this name, the addresses of this host, and the
    /// state directory `NAME-state`.
    pub fn node(mut self, name: &str, host: u8) -> Self {
        self.proxy = self.subnet.addr(host, PROXY_PORT);
        self.admin = self.subnet.addr(host, ADMIN_PORT);
        let state = self.dir.join(format!("{name}-state"));
        self.name(name)
            .set_flag("--node", name)
            .set_flag("--state-dir", state)
    }

    /// Changes only the name of its log file. Agents with the same name append to the same file.
    pub fn name(self, name: impl Into<String>) -> Self {
        AgentBuilder {
            name: name.into(),
            ..self
        }
    }

    /// Lets the agent log each change of a health state and of the preferred upstreams, however short.
    /// That also lifts the log's rate limit.
    pub fn logging_flaps(self) -> Self {
        self.set_flag("--log-level", "info,prismesh::agent::driver=debug")
    }

    /// Runs another executable.
    pub fn program(self, program: PathBuf) -> Self {
        AgentBuilder { program, ..self }
    }

    /// Shell commands that run before the agent, in the same process. `"$0" "$@"` is the agent's
    /// command line.
    pub fn after_shell(self, script: &str) -> Self {
        AgentBuilder {
            shell_setup: Some(script.to_owned()),
            ..self
        }
    }

    /// Puts a program such as `nsenter` before the agent's command, and after earlier launchers.
    pub(crate) fn launched_by(mut self, words: &str) -> Self {
        self.launcher.push(words.to_owned());
        self
    }

    /// Adds a flag, also if it is there already.
    pub fn flag(mut self, name: &'static str, value: impl Into<OsString>) -> Self {
        self.flags.push((name, value.into()));
        self
    }

    /// Replaces a flag.
    pub fn set_flag(self, name: &'static str, value: impl Into<OsString>) -> Self {
        self.without_flag(name).flag(name, value)
    }

    pub fn without_flag(mut self, name: &'static str) -> Self {
        self.flags.retain(|(flag, _)| *flag != name);
        self
    }

    pub(crate) fn without_flags(mut self) -> Self {
        self.flags.clear();
        self
    }

    pub(crate) fn value(&self, name: &str) -> Option<&OsStr> {
        let (_, value) = self.flags.iter().find(|(flag, _)| *flag == name)?;
        Some(value)
    }

    /// Adds the apiserver on a host as a static endpoint.
    pub fn endpoint(self, host: u8) -> Self {
        self.addr_flag("--static-endpoint", host, APISERVER_PORT)
    }

    pub fn endpoints(self, hosts: &[u8]) -> Self {
        hosts
            .iter()
            .fold(self, |builder, host| builder.endpoint(*host))
    }

    /// Makes it a control-plane node, with the apiserver on a host.
    pub fn apiserver(self, host: u8) -> Self {
        self.addr_flag("--apiserver", host, APISERVER_PORT)
    }

    pub fn load_balancer(self, host: u8) -> Self {
        self.addr_flag("--load-balancer", host, APISERVER_PORT)
    }

    pub fn seed(self, host: u8) -> Self {
        self.addr_flag("--seed", host, GOSSIP_PORT)
    }

    fn addr_flag(self, name: &'static str, host: u8, port: u16) -> Self {
        let addr = self.subnet.addr(host, port);
        self.flag(name, addr.to_string())
    }

    /// Turns gossip on with this keyring. Gossip listens on the IP address that the admin port has
    /// now, so call `node` first.
    pub fn gossip(self, keyring: impl Into<OsString>) -> Self {
        let listen = SocketAddr::new(self.admin.ip(), GOSSIP_PORT);
        self.set_flag("--gossip-listen", listen.to_string())
            .set_flag("--keyring", keyring)
    }

    /// The arguments for all settings. Other subcommands than `run` take them too. If the test gives
    /// `--config`, that file must have the settings for which there is no flag.
    pub fn settings(&self) -> Vec<OsString> {
        let is_flag = |name| FLAGS.split(' ').any(|flag| flag == name);
        let (mut flags, others): (Vec<_>, Vec<_>) =
            self.all().into_iter().partition(|(name, _)| is_flag(*name));
        if !others.is_empty() && self.value("--config").is_none() {
            // Name the file after its content. A running agent reloads its file, so new settings
            // must not overwrite that file.
            let text = to_yaml(&others);
            let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(&text);
            let file = self.dir.join(format!("settings-{hash:x}.yaml"));
            if !file.exists() {
                fs::write(&file, text)
                    .and_then(|()| fs::set_permissions(&file, Permissions::from_mode(0o644)))
                    .expect("the lab's directory is writable");
            }
            flags.push(("--config", file.into()));
        }
        flags
            .into_iter()
            .flat_map(|(name, value)| [name.into(), value])
            .collect()
    }

    fn all(&self) -> Vec<(&'static str, OsString)> {
        let addrs = [("--listen", self.proxy), ("--admin", self.admin)]
            .map(|(name, addr)| (name, addr.to_string().into()));
        let unset = addrs
            .into_iter()
            .filter(|(name, _)| self.flags.iter().all(|(flag, _)| flag != name));
        unset.chain(self.flags.clone()).collect()
    }

    /// The same settings as the text of a configuration file.
    pub fn config(&self) -> String {
        to_yaml(&self.all())
    }

    /// Starts the agent without waiting for it.
    pub fn spawn(&self) -> Result<Agent> {
        self.spawn_with_sockets(&[])
    }

    /// As [`AgentBuilder::spawn`]. The agent inherits up to two sockets with their names,
    /// as from systemd.
    pub fn spawn_with_sockets(&self, sockets: &[(&str, &dyn AsFd)]) -> Result<Agent> {
        let names = sockets
            .iter()
            .map(|(name, _)| *name)
            .collect::<Vec<_>>()
            .join(":");
        let variables = format!(
            "export LISTEN_PID=$$ LISTEN_FDS={} LISTEN_FDNAMES={names}",
            sockets.len()
        );
        // Safe Rust can pass only the three standard descriptors, so the shell moves the sockets to
        // 3 and 4.
        let inheritance = match sockets {
            [] => None,
            [_] => Some(format!("exec 3<&0 </dev/null; {variables}")),
            _ => Some(format!("exec 3<&0 4>&1 </dev/null >/dev/null; {variables}")),
        };
        let mut scripts: Vec<_> = inheritance
            .into_iter()
            .chain(self.shell_setup.clone())
            .collect();
        if !self.launcher.is_empty() || !scripts.is_empty() {
            scripts.push(format!(r#"exec {} "$0" "$@""#, self.launcher.join(" ")));
        }
        let script = scripts
            .into_iter()
            .reduce(|first, second| format!("{first}; {second}"));
        let mut command = process::command(if script.is_some() {
            "sh".as_ref()
        } else {
            self.program.as_os_str()
        });
        if let Some(script) = script {
            command.arg("-c").arg(script).arg(&self.program);
        }
        command.arg("run").args(self.settings());
        let mut sockets = sockets
            .iter()
            .map(|(_, socket)| socket.as_fd().try_clone_to_owned());
        let process = Process::start_with(
            &self.name,
            &self.dir,
            command,
            sockets.next().transpose()?,
            sockets.next().transpose()?,
        )?;
        Ok(Agent {
            process,
            proxy: self.proxy,
            admin: self.admin,
            program: self.program.clone(),
        })
    }

    /// Starts the agent, and waits until it answers `/status`.
    pub async fn start(&self) -> Result<Agent> {
        let mut agent = self.spawn()?;
        agent.wait_for_status().await?;
        Ok(agent)
    }

    /// Starts the agent, and waits until it considers the apiservers on these hosts ready.
    pub async fn start_ready(&self, hosts: &[u8]) -> Result<Agent> {
        let agent = self.start().await?;
        for host in hosts {
            agent
                .wait_for_state(
                    self.subnet.addr(*host, APISERVER_PORT),
                    "ready",
                    START_TIMEOUT,
                )
                .await?;
        }
        Ok(agent)
    }

    /// Checks that the agent ends by itself with this exit code, and returns its log.
    pub async fn check_exits_with(&self, code: i32) -> Result<String> {
        let mut agent = self.spawn()?;
        let status = agent.process.wait_for_exit(START_TIMEOUT).await?;
        ensure!(
            status.code() == Some(code),
            "{status} with {:?}:\n{}",
            self.flags,
            agent.log()
        );
        Ok(agent.log())
    }
}

fn to_yaml(settings: &[(&str, OsString)]) -> String {
    let mut config = serde_json::Map::new();
    for (name, value) in settings {
        let (name, value) = (name.trim_start_matches('-'), value.to_string_lossy());
        let Some(list) = LISTS.iter().find(|key| key.trim_end_matches('s') == name) else {
            config.insert(name.to_owned(), value.into());
            continue;
        };
        if let Value::Array(values) = config.entry(*list).or_insert(Value::Array(Vec::new())) {
            values.push(value.into());
        }
    }
    Value::Object(config).to_string()
}

/// A running agent. It is killed when dropped.
pub struct Agent {
    pub process: Process,
    pub proxy: SocketAddr,
    pub admin: SocketAddr,
    program: PathBuf,
}

impl Agent {
    /// As [`wait_until`], with the end of the agent's log in the error.
    pub async fn wait_until(
        &self,
        what: &str,
        timeout: Duration,
        condition: impl AsyncFnMut() -> bool,
    ) -> Result<Duration> {
        wait_until(what, timeout, condition)
            .await
            .with_context(|| self.process.output())
    }

    /// Waits until the agent answers `/status`; an error if it exits.
    pub async fn wait_for_status(&mut self) -> Result<()> {
        self.process
            .wait_until(START_TIMEOUT, async || {
                admin_page(self.admin, "/status").await.map(drop)
            })
            .await
    }

    /// The whole `/status`.
    pub async fn status(&self) -> Result<Value> {
        Ok(serde_json::from_str(
            &admin_page(self.admin, "/status").await?,
        )?)
    }

    /// The verdict's findings, as JSON text; empty if the agent does not answer.
    pub async fn notes(&self) -> String {
        self.status()
            .await
            .map(|status| status["verdict"]["findings"].to_string())
            .unwrap_or_default()
    }

    /// Waits for a verdict of this level, whose reason contains this text.
    pub async fn wait_for_verdict(&self, level: &str, reason: &str) -> Result<()> {
        let mut verdict = Value::Null;
        let is_reached = async || {
            verdict = self.status().await.unwrap_or_default()["verdict"].take();
            verdict["level"] == level && verdict["reason"].to_string().contains(reason)
        };
        let waited = self
            .wait_until(&format!("{level}: {reason}"), START_TIMEOUT, is_reached)
            .await;
        waited.map(drop).context(verdict)
    }

    /// Waits until the agent's only redirect is active.
    pub async fn wait_for_redirect(&self) -> Result<()> {
        let is_active =
            async || self.status().await.unwrap_or_default()["redirects"][0]["state"] == "active";
        self.wait_until("the redirect is active", START_TIMEOUT, is_active)
            .await
            .map(drop)
    }

    /// Checks, without waiting, that a finding of the agent's verdict contains this text.
    pub async fn check_note(&self, text: &str) -> Result<()> {
        let notes = self.notes().await;
        ensure!(notes.contains(text), "{text:?} is not in {notes}");
        Ok(())
    }

    pub async fn wait_for_note(&self, text: &str) -> Result<Duration> {
        self.wait_until(&format!("a note with {text:?}"), TIMEOUT, async || {
            self.notes().await.contains(text)
        })
        .await
    }

    /// Whether the agent answers, and no note contains this text.
    pub async fn has_no_note(&self, text: &str) -> bool {
        let notes = self.notes().await;
        notes.starts_with('[') && !notes.contains(text)
    }

    /// Whether the agent answers, and does not know this endpoint.
    pub async fn does_not_know(&self, endpoint: SocketAddr) -> bool {
        matches!(self.upstream(endpoint).await, Ok(None))
    }

    /// An endpoint in `/status`.
    pub async fn upstream(&self, endpoint: SocketAddr) -> Result<Option<Value>> {
        let (status, endpoint) = (self.status().await?, endpoint.to_string());
        let upstreams = status["upstreams"]
            .as_array()
            .context("a list of upstreams")?;
        Ok(upstreams
            .iter()
            .find(|upstream| upstream["endpoint"] == endpoint.as_str())
            .cloned())
    }

    /// The health state of an endpoint; empty if the agent does not know the endpoint, or does not
    /// answer.
    pub async fn state(&self, endpoint: SocketAddr) -> String {
        let upstream = self.upstream(endpoint).await.ok().flatten();
        upstream
            .and_then(|upstream| upstream["state"].as_str().map(str::to_owned))
            .unwrap_or_default()
    }

    pub async fn wait_for_state(
        &self,
        endpoint: SocketAddr,
        state: &str,
        timeout: Duration,
    ) -> Result<Duration> {
        self.wait_until(
            &format!("{endpoint} becomes {state}"),
            timeout,
            async || self.state(endpoint).await == state,
        )
        .await
    }

    /// Checks that an endpoint is ready. With `PRISMESH_BOUNDS=strict` it must be ready now.
    /// Otherwise this waits, because on a busy machine a late probe can change the state for a
    /// moment.
    pub async fn check_ready(&self, endpoint: SocketAddr) -> Result<()> {
        self.wait_for_state(endpoint, "ready", Duration::ZERO)
            .await
            .map(drop)
    }

    /// Waits until the agent knows an endpoint, in any state.
    pub async fn wait_for_endpoint(
        &self,
        endpoint: SocketAddr,
        timeout: Duration,
    ) -> Result<Duration> {
        self.wait_until(&format!("{endpoint} is known"), timeout, async || {
            !self.state(endpoint).await.is_empty()
        })
        .await
    }

    /// The sum of all metrics whose line starts with `prefix`; an error if there is none.
    pub async fn metric(&self, prefix: &str) -> Result<f64> {
        metric(self.admin, prefix, "")
            .await?
            .with_context(|| format!("no metric {prefix}"))
    }

    /// The sum of all metrics whose line starts with `prefix` and contains `label`; 0 if there is
    /// none.
    pub async fn metric_with(&self, prefix: &str, label: &str) -> Result<f64> {
        Ok(metric(self.admin, prefix, label).await?.unwrap_or_default())
    }

    /// Waits until [`Agent::metric`] fulfils a condition.
    pub async fn wait_for_metric(
        &self,
        prefix: &str,
        timeout: Duration,
        condition: impl Fn(f64) -> bool,
    ) -> Result<Duration> {
        let what = format!("{prefix} has the expected value");
        self.wait_until(&what, timeout, async || {
            self.metric(prefix).await.is_ok_and(&condition)
        })
        .await
    }

    /// Waits until the agent has no clients.
    pub async fn wait_until_idle(&self, timeout: Duration) -> Result<Duration> {
        self.wait_for_metric("prismesh_client_connections ", timeout, |clients| {
            clients == 0.0
        })
        .await
    }

    /// Everything that the agent has logged.
    pub fn log(&self) -> String {
        self.process.stderr()
    }

    /// The lines of the log that contain all these words.
    pub fn log_lines(&self, words: &[&str]) -> Vec<String> {
        self.log()
            .lines()
            .filter(|line| words.iter().all(|word| line.contains(word)))
            .map(str::to_owned)
            .collect()
    }

    /// Checks that exactly `count` lines of the log contain all these words. Waits for missing
    /// lines, because the agent's log thread may be behind its status.
    pub fn check_logged(&self, count: usize, words: &[&str]) -> Result<()> {
        let deadline = Instant::now() + allowed(TIMEOUT);
        while self.log_lines(words).len() < count && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
        ensure!(
            self.log_lines(words).len() == count,
            "not {count} lines with {words:?}:\n{}",
            self.log()
        );
        Ok(())
    }

    /// Waits until a line of the log contains all these words, and returns the last such line.
    pub async fn wait_for_log(&self, words: &[&str], timeout: Duration) -> Result<String> {
        self.wait_until(&format!("a line with {words:?}"), timeout, async || {
            !self.log_lines(words).is_empty()
        })
        .await?;
        self.log_lines(words)
            .pop()
            .context("the line was found before")
    }

    /// Sends SIGHUP, and waits until the agent logs another line with `expected`.
    pub async fn reload(&mut self, expected: &str) -> Result<()> {
        let before = self.log_lines(&[expected]).len();
        self.process.signal(Signal::HUP)?;
        self.wait_until(expected, TIMEOUT, async || {
            self.log_lines(&[expected]).len() > before
        })
        .await
        .map(drop)
    }

    /// Sends SIGTERM, and waits for the exit.
    pub async fn stop(&mut self) -> Result<ExitStatus> {
        self.process.terminate()?;
        self.process.wait_for_exit(TIMEOUT).await
    }

    /// Checks that no apiserver was ever in a state other than ready, and that nothing panicked.
    pub async fn check_all_stayed_ready(&self) -> Result<()> {
        // On a busy machine one probe can be late, which rightly makes an apiserver suspect or
        // not ready.
        let states: &[&str] = if is_strict() {
            &["suspect", "down", "not-ready"]
        } else {
            &["down"]
        };
        // If the wording of the log changed, the checks below would find nothing and pass.
        self.wait_for_log(&["state changed", "to=\"ready\""], TIMEOUT)
            .await?;
        for state in states {
            self.check_logged(0, &["health", &format!("to=\"{state}\"")])?;
        }
        self.check_no_panic().await
    }

    pub async fn check_no_panic(&self) -> Result<()> {
        ensure!(
            self.metric("prismesh_panics_total").await? == 0.0,
            "the agent panicked:\n{}",
            self.process.output()
        );
        self.check_logged(0, &["panicked"])
    }

    /// The output of a subcommand that asks this agent; an error if the subcommand fails.
    pub fn run_subcommand(&self, subcommand: &str) -> Result<String> {
        process::output(process::command(&self.program).args([
            subcommand,
            "--admin",
            &self.admin.to_string(),
        ]))
    }
}
