//! The balancers that are compared: where they are installed, how they are configured, and what
//! they use.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process_group};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use lab::client::Client;
use lab::cluster::{Cluster, Node};
use lab::fault::Target;
use lab::kubernetes::build_go;
use lab::machine::Machine;
use lab::process::{self, Process};
use lab::procfs::{self, Memory};
use lab::time::{millis, secs};

use super::Suite;

pub(super) const PRISMESH: &str = "prismesh";
pub(super) const KUBEPRISM: &str = "KubePrism";
pub(super) const HAPROXY: &str = "HAProxy";
pub(super) const NGINX: &str = "nginx";
pub(super) const DIRECT: &str = "direct";
/// The name of [`Kind::Direct`] in `failover`.
pub(super) const BEHIND_LOAD_BALANCER: &str = "behind the load balancer";
/// Precedes the name of a peer that is configured for the fastest failover.
pub(super) const TUNED: &str = "tuned ";

/// How often a tuned peer dials, for 250 ms each, while no apiserver answers. That makes the 10 s
/// for which client-go waits for a TLS handshake.
const TUNED_DIALS: usize = 40;

const START_TIMEOUT: Duration = secs(30);

/// A program that is measured.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Balancer {
    pub(super) name: String,
    pub(super) version: String,
    pub(super) program: PathBuf,
    pub(super) kind: Kind,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kind {
    Prismesh,
    /// A further build of prismesh.
    Compared,
    KubePrism,
    Haproxy,
    /// With the file of its stream module, unless that is built in.
    Nginx(Option<PathBuf>),
    /// No program: clients connect to the cluster's load balancer, or to the apiservers if there is
    /// none.
    Direct,
}

/// The balancers that this machine has, prismesh first, and a sentence for each that it lacks.
pub(super) async fn find_all(
    prismesh: &Path,
    compared: &[PathBuf],
) -> Result<(Vec<Balancer>, Vec<String>)> {
    let mut found = vec![Balancer::new(
        PRISMESH,
        Kind::Prismesh,
        prismesh,
        "--version",
    )?];
    for program in compared {
        let mut name = program
            .file_name()
            .unwrap_or_default()
            .display()
            .to_string();
        while found.iter().any(|other| other.name == name) {
            name.push('\'');
        }
        found.push(Balancer::new(&name, Kind::Compared, program, "--version")?);
    }
    let haproxy = installed("haproxy")
        .and_then(|program| Balancer::new(HAPROXY, Kind::Haproxy, &program, "-v"));
    let mut skipped = Vec::new();
    for (name, peer) in [
        (KUBEPRISM, kubeprism().await),
        (HAPROXY, haproxy),
        (NGINX, nginx()),
    ] {
        match peer {
            Ok(peer) => found.push(peer),
            Err(reason) => skipped.push(format!("{name} is skipped: {reason:#}.")),
        }
    }
    found.push(Balancer {
        name: DIRECT.to_owned(),
        version: String::new(),
        program: PathBuf::new(),
        kind: Kind::Direct,
    });
    Ok((found, skipped))
}

/// The contestants of a suite. In `failover`, each peer that has settings runs as kubespray configures
/// it, and also tuned. `cost` adds the tuned HAProxy, whose frequent health checks need CPU.
pub(super) fn contestants(suite: Suite, balancers: &[Balancer]) -> Vec<Balancer> {
    let variants = |balancer: &Balancer| match (suite, &balancer.kind) {
        (Suite::Failover, Kind::Compared) => Vec::new(),
        (Suite::Failover, Kind::Direct) => vec![Balancer {
            name: BEHIND_LOAD_BALANCER.to_owned(),
            ..balancer.clone()
        }],
        (Suite::Failover, Kind::Haproxy | Kind::Nginx(_)) | (Suite::Cost, Kind::Haproxy) => {
            vec![balancer.tuned(), balancer.clone()]
        }
        _ => vec![balancer.clone()],
    };
    balancers.iter().flat_map(variants).collect()
}

async fn kubeprism() -> Result<Balancer> {
    let program = build_go(
        concat!(env!("CARGO_MANIFEST_DIR"), "/kubeprism"),
        &["-ldflags=-s -w"],
    )
    .await?;
    let library = include_str!("../../kubeprism/go.mod")
        .lines()
        .find_map(|line| line.strip_prefix("require github.com/siderolabs/"));
    let version = format!(
        "({}, {})",
        library.unwrap_or_default(),
        output("go".as_ref(), &["env", "GOVERSION"])?
    );
    Ok(Balancer {
        name: KUBEPRISM.to_owned(),
        version,
        program,
        kind: Kind::KubePrism,
    })
}

fn nginx() -> Result<Balancer> {
    let program = installed("nginx")?;
    let build = output(&program, &["-V"])?;
    let modules = build
        .split_whitespace()
        .find_map(|option| option.strip_prefix("--modules-path="));
    let module = modules
        .map(|dir| Path::new(dir).join("ngx_stream_module.so"))
        .filter(|module| module.exists());
    let is_built_in = build
        .split_whitespace()
        .any(|option| option == "--with-stream");
    ensure!(
        module.is_some() || is_built_in,
        "its stream module is not installed"
    );
    Balancer::new(NGINX, Kind::Nginx(module), &program, "-v")
}

fn installed(name: &str) -> Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut candidates = std::env::split_paths(&path)
        .chain(["/usr/sbin".into()])
        .map(|dir| dir.join(name));
    candidates
        .find(|program| program.is_file())
        .context("it is not installed")
}

/// What a program prints to either stream.
pub(super) fn output(program: &Path, args: &[&str]) -> Result<String> {
    let output = Command::new(program)
        .args(args)
        .output()
        .with_context(|| format!("cannot run {}", program.display()))?;
    Ok(
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
            .trim()
            .to_owned(),
    )
}

impl Balancer {
    fn new(name: &str, kind: Kind, program: &Path, version_flag: &str) -> Result<Balancer> {
        let program = std::path::absolute(program)?;
        let text = output(&program, &[version_flag])?;
        let version = text
            .split([' ', '/', '-'])
            .find(|word| word.starts_with(|first: char| first.is_ascii_digit()));
        Ok(Balancer {
            name: name.to_owned(),
            version: version.unwrap_or_default().to_owned(),
            program,
            kind,
        })
    }

    /// The build of prismesh for a cluster that this balancer has to itself.
    pub(super) fn prismesh(&self, default: &Balancer) -> PathBuf {
        let is_build = self.kind == Kind::Compared;
        if is_build { self } else { default }.program.clone()
    }

    fn tuned(&self) -> Balancer {
        Balancer {
            name: format!("{TUNED}{}", self.name),
            version: String::new(),
            ..self.clone()
        }
    }

    pub(super) fn is_tuned(&self) -> bool {
        self.name.starts_with(TUNED)
    }

    /// The idle connections that the balancer can hold with this limit of open files.
    pub(super) fn max_connections(&self, descriptors: usize) -> usize {
        let spare = descriptors.saturating_sub(600);
        match self.kind {
            Kind::Direct => 0,
            // KubePrism keeps a pipe for each direction, and stops accepting when it has no
            // descriptor left.
            Kind::KubePrism => spare / 6,
            _ => spare / 2,
        }
    }

    /// Starts the balancer on a node, and waits until it has served a request. It has to admit this
    /// many `connections`.
    pub(super) async fn start(
        &self,
        cluster: &Cluster,
        node: &Node,
        connections: usize,
    ) -> Result<Instance> {
        let began = Instant::now();
        let instance = self.spawn(cluster, node, connections)?;
        self.wait_until_serving(instance, began).await
    }

    fn spawn(&self, cluster: &Cluster, node: &Node, connections: usize) -> Result<Instance> {
        let (lab, name, apiservers) = (
            &cluster.lab,
            format!("{}-{}", node.name, self.name),
            cluster.apiserver_addrs(),
        );
        let load_balancer = cluster
            .has_load_balancer()
            .then(|| cluster.addr(Target::LoadBalancer));
        let write_config = |text| lab.write(&format!("{name}.conf"), text);
        let (mut command, mut listen) = (process::command(&self.program), node.settings.proxy);
        match &self.kind {
            Kind::Prismesh | Kind::Compared => {}
            Kind::KubePrism => {
                listen.set_port(7451);
                command.args(
                    [listen]
                        .iter()
                        .chain(&load_balancer)
                        .chain(&apiservers)
                        .map(ToString::to_string),
                );
            }
            Kind::Haproxy if self.is_tuned() => {
                listen.set_port(7454);
                let config = write_config(tuned_haproxy_config(listen, &apiservers, connections))?;
                // A reload needs the master process.
                command.args(["-W", "-db", "-f"]).arg(config);
            }
            Kind::Haproxy => {
                listen.set_port(7452);
                command.args(["-db", "-f"]).arg(write_config(haproxy_config(
                    listen,
                    &apiservers,
                    connections,
                ))?);
            }
            Kind::Nginx(module) => {
                listen.set_port(if self.is_tuned() { 7455 } else { 7453 });
                let config = nginx_config(listen, &apiservers, module.as_deref(), self.is_tuned());
                let config = write_config(config)?;
                command
                    .args(["-e", "stderr", "-p"])
                    .arg(lab.dir())
                    .arg("-c")
                    .arg(config);
            }
            Kind::Direct => {
                let addrs = load_balancer.map_or(apiservers, |addr| vec![addr]);
                let clients = addrs
                    .into_iter()
                    .map(|addr| lab.client_of(addr, "/"))
                    .collect::<Result<_>>()?;
                return Ok(Instance {
                    clients,
                    ..Instance::default()
                });
            }
        }
        let process = match self.kind {
            Kind::Prismesh | Kind::Compared => {
                node.settings
                    .clone()
                    .name(name)
                    .program(self.program.clone())
                    .spawn()?
                    .process
            }
            _ => Process::start(&name, lab.dir(), command)?,
        };
        Ok(Instance {
            clients: vec![lab.client_of(listen, "/livez")?],
            process: Some(process),
            ..Instance::default()
        })
    }

    /// As [`Balancer::start`], but prismesh runs as `prismesh enable` installs it, on a [`Machine`].
    /// Its clients dial the load balancer's address.
    pub(super) async fn install(&self, cluster: &Cluster, node: &Node) -> Result<Instance> {
        if !matches!(self.kind, Kind::Prismesh | Kind::Compared) {
            return self.start(cluster, node, 0).await;
        }
        // An agent that finds the state of a killed agent holds its redirect down.
        let _ = std::fs::remove_dir_all(cluster.lab.path(&format!("{}-state", node.name)));
        let mut settings = node.settings.clone();
        for apiserver in cluster.apiserver_addrs() {
            settings = settings.flag("--service-endpoint", apiserver.to_string());
        }
        let load_balancer = cluster.addr(Target::LoadBalancer);
        let machine = Machine::install(&cluster.lab, &settings, load_balancer)?;
        let agent = machine.spawn_agent()?;
        agent.wait_for_redirect().await?;
        Ok(Instance {
            clients: vec![machine.client(cluster.lab.client_of(load_balancer, "/livez")?)],
            process: Some(agent.process),
            start_time: None,
            machine: Some(machine),
        })
    }

    /// Replaces the processes of an instance as an operator would. Does not wait until they serve.
    pub(super) async fn restart(
        &self,
        cluster: &Cluster,
        node: &Node,
        instance: &mut Instance,
    ) -> Result<()> {
        let Some(process) = &mut instance.process else {
            return Ok(());
        };
        match (&instance.machine, &self.kind) {
            (Some(machine), _) => machine.restart(process).await,
            // An expert reloads: the old workers keep their connections.
            (_, Kind::Haproxy) if self.is_tuned() => process.signal(Signal::USR2),
            (_, Kind::Nginx(_)) if self.is_tuned() => process.signal(Signal::HUP),
            // A static pod or a service of Talos is stopped and started.
            _ => {
                process.terminate()?;
                process.wait_for_exit(START_TIMEOUT).await?;
                self.respawn(cluster, node, instance)
            }
        }
    }

    /// Starts the processes of an instance that has ended. Does not wait until they serve.
    pub(super) fn respawn(
        &self,
        cluster: &Cluster,
        node: &Node,
        instance: &mut Instance,
    ) -> Result<()> {
        instance.process = match &instance.machine {
            Some(machine) => Some(machine.spawn_agent()?.process),
            None => self.spawn(cluster, node, 0)?.process,
        };
        Ok(())
    }

    async fn wait_until_serving(&self, mut instance: Instance, began: Instant) -> Result<Instance> {
        let Some(process) = &mut instance.process else {
            return Ok(instance);
        };
        // The lab's own polling would be too coarse for `start_time`.
        while let Err(error) = instance.clients[0].get(START_TIMEOUT).await {
            let may_start = process.keeps_running() && began.elapsed() < START_TIMEOUT;
            ensure!(
                may_start,
                "{} does not serve: {error}\n{}",
                self.name,
                process.output()
            );
            sleep(millis(1)).await;
        }
        instance.start_time = Some(began.elapsed());
        Ok(instance)
    }
}

/// The values that kubespray gives HAProxy on each node. Its limits of connections are raised only
/// where a workload exceeds them.
fn haproxy_config(listen: SocketAddr, apiservers: &[SocketAddr], connections: usize) -> String {
    let (total, each) = if connections > 1000 * apiservers.len() {
        (connections + 1, connections)
    } else {
        (4000, 1000)
    };
    let server = |addr: &SocketAddr| {
        format!(
            "server {addr} {addr} maxconn {each} maxqueue 256 slowstart 60s check check-ssl verify none inter 15s fall 2 rise 2\n"
        )
    };
    let servers: String = apiservers.iter().map(server).collect();
    format!(
        "global
            maxconn {total}
        listen apiservers
            bind {listen}
            mode tcp
            balance leastconn
            retries 5
            option redispatch
            option httpchk GET /healthz
            log 127.0.0.1 local0
            option tcplog
            timeout connect 30s
            timeout check 30s
            timeout client 5m
            timeout queue 5m
            timeout server 15m
            {servers}"
    )
}

/// Finds a fault in less than 2 s, and then ends the apiserver's connections. While all checks fail,
/// clients try the same apiservers as unchecked backups instead of getting an error.
fn tuned_haproxy_config(
    listen: SocketAddr,
    apiservers: &[SocketAddr],
    connections: usize,
) -> String {
    let total = 4000.max(connections + 1);
    let server = |addr: &SocketAddr| {
        format!(
            "server {addr} {addr} check check-ssl verify none inter 1s fastinter 250ms fall 2 rise 2 on-marked-down shutdown-sessions
            server unchecked-{addr} {addr} backup\n"
        )
    };
    let servers: String = apiservers.iter().map(server).collect();
    format!(
        "global
            maxconn {total}
        listen apiservers
            bind {listen}
            mode tcp
            balance leastconn
            retries {TUNED_DIALS}
            option redispatch 1
            option allbackups
            option httpchk GET /readyz
            timeout connect 250ms
            timeout check 1s
            timeout client 1h
            timeout server 1h
            {servers}"
    )
}

/// The values of kubespray's nginx-proxy. Root is the only user of the namespace.
///
/// nginx has no health checks. If it is tuned, it gives up a dial sooner, its workers share what
/// they learn, and backups that never count as failed keep it dialling while no apiserver answers.
fn nginx_config(
    listen: SocketAddr,
    apiservers: &[SocketAddr],
    module: Option<&Path>,
    is_tuned: bool,
) -> String {
    let module = module
        .map(|module| format!("load_module {};", module.display()))
        .unwrap_or_default();
    let mut servers: Vec<String> = apiservers
        .iter()
        .map(|addr| format!("server {addr};"))
        .collect();
    if is_tuned {
        let backups = apiservers.iter().cycle().take(TUNED_DIALS);
        servers.extend(backups.map(|addr| format!("server {addr} backup max_fails=0;")));
        servers.push("zone apiservers 256k;".to_owned());
    }
    let (servers, dial_timeout) = (servers.join(" "), if is_tuned { "250ms" } else { "1s" });
    format!(
        "{module}
        daemon off; user root; pid nginx-{listen}.pid; error_log stderr notice;
        worker_processes 2;
        events {{ worker_connections 16384; multi_accept on; }}
        stream {{
            upstream apiservers {{ least_conn; {servers} }}
            server {{ listen {listen}; proxy_pass apiservers; proxy_connect_timeout {dial_timeout}; proxy_timeout 10m; }}
        }}"
    )
}

/// A balancer that runs until this is dropped. Its figures are [`None`] for [`Kind::Direct`].
#[derive(Default)]
pub(super) struct Instance {
    clients: Vec<Client>,
    process: Option<Process>,
    /// Time from the start of the process to the end of the first request.
    pub(super) start_time: Option<Duration>,
    /// The node of an installed prismesh, with its root service.
    pub(super) machine: Option<Machine>,
}

impl Instance {
    /// The client with this number.
    pub(super) fn client(&self, number: usize) -> &Client {
        &self.clients[number % self.clients.len()]
    }

    /// Sends SIGSTOP to the processes that carry traffic.
    pub(super) fn freeze(&self) -> Result<()> {
        if let Some(process) = &self.process {
            let group = Pid::from_raw(process.pid().try_into()?).context("no process id")?;
            kill_process_group(group, Signal::STOP)?;
        }
        Ok(())
    }

    /// Sends SIGKILL to the processes that carry traffic.
    pub(super) fn kill(&mut self) {
        self.process.iter_mut().for_each(Process::kill);
    }

    /// A balancer that has crashed must not be reported as one that fails over badly.
    pub(super) fn check_running(&mut self) -> Result<()> {
        let root_service = self
            .machine
            .iter_mut()
            .map(|machine| &mut machine.root_service);
        let mut processes = self.process.iter_mut().chain(root_service);
        processes.try_for_each(Process::check_running)
    }

    /// CPU seconds so far.
    pub(super) fn cpu(&self) -> Result<Option<f64>> {
        self.sum(|pid| Ok(procfs::cpu(pid)?.as_secs_f64()))
    }

    /// Bytes of one kind of memory.
    pub(super) fn memory(&self, kind: fn(Memory) -> u64) -> Result<Option<f64>> {
        self.sum(|pid| Ok(kind(procfs::memory(pid)?) as f64))
    }

    /// The sum over all processes, the root service included.
    pub(super) fn sum(&self, read: impl Fn(u32) -> Result<f64>) -> Result<Option<f64>> {
        let Some(process) = &self.process else {
            return Ok(None);
        };
        let mut pids = procfs::group(process.pid())?;
        pids.extend(
            self.machine
                .iter()
                .map(|machine| machine.root_service.pid()),
        );
        pids.into_iter().map(read).sum::<Result<_>>().map(Some)
    }
}
