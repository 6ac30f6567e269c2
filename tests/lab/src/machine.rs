//! A node with prismesh as its package installs it: the root service loads the rules and writes the
//! agent's configuration, the agent runs under its own user, and clients dial the load balancer's
//! address.
//!
//! Each machine has its own network, `/etc`, `/run` and `/var/lib`. The namespace of the test has the
//! servers, and routes between the machines. This needs a namespace with more users than root, and
//! a [routed](crate::subnet::Subnet::routed) subnet.

use std::fs::{self, Permissions};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::Lab;
use crate::agent::{Agent, AgentBuilder};
use crate::client::Client;
use crate::netns::Namespace;
use crate::network::NodeNetwork;
use crate::process::{Process, command, output};
use crate::service_manager::ServiceManager;
use crate::subnet::PROXY_PORT;

/// The user and group of an installed agent. No account has this number.
pub const USER: u32 = 64_992;
/// The configuration that the root service writes for the agent.
pub const AGENT_FILE: &str = "/var/lib/prismesh-root/agent.yaml";
const LISTENER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), PROXY_PORT);
/// The lab's copy of the executable, which [`USER`] can run.
const PROGRAM: &str = "prismesh";
/// `WatchdogSec` of the unit. The agent sends its notifications, but nothing here acts on them.
const WATCHDOG: Duration = Duration::from_secs(5);

/// A node with prismesh installed: a network namespace and a root service, which runs until this
/// value is dropped. The caller starts and owns the agent.
pub struct Machine {
    pub root_service: Process,
    pub namespace: Arc<Namespace>,
    manager: ServiceManager,
    /// The socket of `prismesh.socket`, which outlives each agent.
    listener: TcpListener,
    _network: NodeNetwork,
}

impl Machine {
    /// Starts the root service with an agent's settings. The machine gets the address of the agent's
    /// admin port. Without `redirect`, clients must dial the agent's own port.
    pub fn install(
        lab: &Lab,
        agent: &AgentBuilder,
        redirect: Option<SocketAddr>,
    ) -> Result<Machine> {
        let network = NodeNetwork::create(&lab.subnet, agent.admin.ip())?;
        let namespace = network.namespace.clone();

        let mut agent = agent.clone();
        if let Some(load_balancer) = redirect {
            agent = agent.flag("--redirect", load_balancer.to_string());
        }
        agent.proxy = LISTENER;
        let agent = with_own_user(lab, agent.launched_by(&namespace.launcher()))?;
        let setup = r#"mount -t tmpfs -o mode=755 none /var/lib
            mount -t tmpfs -o mode=755 none /etc
            mount -t tmpfs -o mode=755 none /run
            umask 022
            mkdir /etc/prismesh
            echo 127.0.0.1 localhost >/etc/hosts
            printf %s "$0" >/etc/prismesh/config.yaml"#;
        output(
            namespace
                .command("sh")
                .args(["-ec", setup, &agent.config()]),
        )?;

        // Run the root service from the same file as the agent, so that both share its memory
        // pages.
        let program = lab.path(PROGRAM);
        output(root_service(namespace.command(&program), USER).arg("--once"))?;
        let service = root_service(namespace.command(&program), USER);
        let listener = namespace.enter(|| TcpListener::bind(LISTENER))??;
        // Raise the backlog from Rust's default of 128 to the value of `prismesh.socket`.
        rustix::net::listen(&listener, 4096)?;
        let node = agent.value("--node").unwrap_or_default().display();
        Ok(Machine {
            root_service: Process::start(&format!("{node}-root"), lab.dir(), service)?,
            manager: ServiceManager::with_watchdog(
                agent.without_flags().flag("--config", AGENT_FILE),
                WATCHDOG,
            )?,
            namespace,
            listener,
            _network: network,
        })
    }

    /// Puts the network of the machine's only pod where containerd would, so that the root service
    /// finds it.
    pub fn mount_pod(&self, pod: &Namespace) -> Result<()> {
        let script = r#"mkdir /run/netns
            touch /run/netns/cni-pod
            mount --no-canonicalize --bind "$0" /run/netns/cni-pod"#;
        let mut shell = self.namespace.command("sh");
        output(shell.args(["-ec", script, &pod.network_path()])).map(drop)
    }

    /// Starts an agent without waiting for it.
    pub fn spawn_agent(&self) -> Result<Agent> {
        self.manager.discard_notifications();
        self.manager
            .agent
            .spawn_with_sockets(&[("proxy", &self.listener)])
    }

    /// Replaces the agent as `systemctl restart` does, with a handover of its connections.
    pub async fn restart(&self, agent: &mut Process) -> Result<()> {
        self.manager.discard_notifications();
        *agent = self.manager.restart(agent, &self.listener).await?.process;
        Ok(())
    }

    /// Discards the agent's notifications to systemd. If they are not read, the socket's queue is
    /// full after 5 s.
    pub fn discard_notifications(&self) {
        self.manager.discard_notifications();
    }

    /// Moves a client to this machine.
    pub fn client(&self, client: Client) -> Client {
        client.inside(self.namespace.clone())
    }
}

/// Lets an agent run as [`USER`], and gives that user the files that the agent needs.
pub fn with_own_user(lab: &Lab, agent: AgentBuilder) -> Result<AgentBuilder> {
    fs::set_permissions(lab.dir(), Permissions::from_mode(0o755))?;
    let state = agent.value("--state-dir").context("no state directory")?;
    fs::create_dir_all(state)?;
    chown(state, Some(USER), Some(USER))?;
    if let Some(keyring) = agent.value("--keyring") {
        chown(keyring, None, Some(USER))?;
        fs::set_permissions(keyring, Permissions::from_mode(0o640))?;
    }
    // Run a copy, because cargo's target directory may be in root's home, which the agent's user
    // cannot enter.
    let program = lab.path(PROGRAM);
    if !program.exists() {
        output(command("install").arg(&lab.prismesh).arg(&program))?;
    }
    Ok(agent.program(program).launched_by(&format!(
        "setpriv --reuid {USER} --regid {USER} --clear-groups --pdeathsig KILL"
    )))
}

/// Makes a command that runs `prismesh` run the root service, for an agent with this user.
pub fn root_service(mut prismesh: Command, user: u32) -> Command {
    prismesh.args(["root-service", "--user", &user.to_string()]);
    prismesh
}
