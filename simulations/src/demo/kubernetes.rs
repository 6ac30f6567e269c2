//! The additional clients of `demo --kubernetes`: one that changes an object, so that watches have
//! events, and `kubectl`, where it is installed.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use lab::ca::CertificateFiles;
use lab::cluster::Cluster;
use lab::fault::Target;
use lab::kubernetes::{WIDGETS, keep_changing_widget};
use lab::{Lab, process};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::clients::{Paths, REQUEST_TIMEOUT};
use super::terminal::Terminal;

/// Delay before a `kubectl get --watch` that has ended is started again.
const WATCH_RESTART_DELAY: Duration = Duration::from_millis(200);
/// Interval between two runs of `kubectl get`. Each takes a core for a tenth of a second.
const KUBECTL_INTERVAL: Duration = Duration::from_secs(1);

/// The paths that all clients request.
pub(super) fn paths() -> Paths {
    Paths {
        get: WIDGETS.to_owned(),
        watch: format!("{WIDGETS}?watch=true"),
    }
}

/// Clients that need real API servers. They use the agent of the last node.
pub(super) struct KubernetesClients {
    _writer: AbortOnDropHandle<()>,
    kubectl: Option<Kubectl>,
}

impl KubernetesClients {
    /// Creates a widget on the API servers, and starts the clients.
    pub(super) async fn start(cluster: &Cluster, terminal: &Terminal) -> Result<KubernetesClients> {
        let proxy = cluster.addr(Target::Node(cluster.nodes.len() - 1));
        let _writer = keep_changing_widget(cluster, &[proxy], REQUEST_TIMEOUT).await?;
        let kubectl = Kubectl::start(&cluster.lab, proxy)?;
        if kubectl.is_none() {
            terminal.print("kubectl is not installed, so the demo runs without it.");
        }
        Ok(KubernetesClients { _writer, kubectl })
    }

    /// Prints the results of kubectl. Returns false if a command failed.
    pub(super) fn report(&self, terminal: &Terminal) -> bool {
        let Some(kubectl) = &self.kubectl else {
            return true;
        };
        let count = |counter: &AtomicUsize| counter.load(Ordering::Relaxed);
        let Counters {
            gets,
            failed,
            retried,
            watches,
            events,
        } = &*kubectl.counters;
        let text = format!(
            "kubectl, with prismesh: {} of {} `kubectl get` failed, {} were repeated; `kubectl get --watch` printed {} changes \
             and was started {} times.",
            count(failed),
            count(gets),
            count(retried),
            count(events),
            count(watches)
        );
        let succeeded = count(failed) == 0 && count(gets) > 0 && count(events) > 0;
        if succeeded {
            terminal.print(&text);
        } else {
            terminal.error(&text);
        }
        succeeded
    }
}

#[derive(Default)]
struct Counters {
    gets: AtomicUsize,
    failed: AtomicUsize,
    retried: AtomicUsize,
    watches: AtomicUsize,
    events: AtomicUsize,
}

/// Runs `kubectl get` at intervals, and `kubectl get --watch` again whenever it ends.
struct Kubectl {
    counters: Arc<Counters>,
    _tasks: [AbortOnDropHandle<()>; 2],
}

impl Kubectl {
    /// [`None`] if kubectl is not installed.
    fn start(lab: &Lab, server: SocketAddr) -> Result<Option<Kubectl>> {
        if process::output(process::command("kubectl").args(["version", "--client"])).is_err() {
            return Ok(None);
        }
        let certificate = lab
            .client_certificate
            .as_ref()
            .context("a client certificate")?;
        let config = lab.write(
            "kubeconfig",
            kubeconfig(server, &lab.ca.cert_file(), certificate),
        )?;
        let counters = Arc::new(Counters::default());
        let tasks = [
            tokio::spawn(get(config.clone(), Arc::clone(&counters))),
            tokio::spawn(watch(config, Arc::clone(&counters))),
        ];
        Ok(Some(Kubectl {
            counters,
            _tasks: tasks.map(AbortOnDropHandle::new),
        }))
    }
}

fn kubeconfig(server: SocketAddr, ca: &Path, client: &CertificateFiles) -> String {
    let (ca, cert, key) = (ca.display(), client.cert.display(), client.key.display());
    format!(
        "apiVersion: v1\nkind: Config\ncurrent-context: demo\n\
         clusters: [{{name: demo, cluster: {{server: 'https://{server}', tls-server-name: kubernetes, certificate-authority: '{ca}'}}}}]\n\
         users: [{{name: demo, user: {{client-certificate: '{cert}', client-key: '{key}'}}}}]\n\
         contexts: [{{name: demo, context: {{cluster: demo, user: demo, namespace: default}}}}]\n"
    )
}

fn kubectl(config: &Path, args: &[&str]) -> Command {
    let mut command = Command::new("kubectl");
    command
        .arg("--kubeconfig")
        .arg(config)
        .arg("--cache-dir")
        .arg(config.with_extension("cache"))
        .args(args);
    command
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true);
    command
}

/// Repeats a command that failed once, as a careful script does.
async fn get(config: PathBuf, counters: Arc<Counters>) {
    loop {
        let run = || {
            kubectl(&config, &["get", "widgets", "-o", "name"])
                .stdout(Stdio::null())
                .status()
        };
        let is_success = |status: std::io::Result<std::process::ExitStatus>| {
            status.is_ok_and(|status| status.success())
        };
        let mut succeeded = is_success(run().await);
        if !succeeded {
            counters.retried.fetch_add(1, Ordering::Relaxed);
            succeeded = is_success(run().await);
        }
        counters.gets.fetch_add(1, Ordering::Relaxed);
        counters
            .failed
            .fetch_add(usize::from(!succeeded), Ordering::Relaxed);
        sleep(KUBECTL_INTERVAL).await;
    }
}

async fn watch(config: PathBuf, counters: Arc<Counters>) {
    loop {
        counters.watches.fetch_add(1, Ordering::Relaxed);
        let child = kubectl(&config, &["get", "widgets", "--watch", "-o", "name"])
            .stdout(Stdio::piped())
            .spawn();
        if let Ok(mut child) = child
            && let Some(stdout) = child.stdout.take()
        {
            let mut lines = BufReader::new(stdout).lines();
            while matches!(lines.next_line().await, Ok(Some(_))) {
                counters.events.fetch_add(1, Ordering::Relaxed);
            }
        }
        sleep(WATCH_RESTART_DELAY).await;
    }
}
