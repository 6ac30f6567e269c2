//! `prismesh kubeconfig`: shows where the kubeconfig files of this node point, points them at the
//! agent, and restores them.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::{Args, Subcommand};
use serde::Serialize;

use self::config_map::ConfigMap;
use self::document::Document;
use self::file::{KubeconfigFile, not_tested};
use self::target::Target;
use crate::admin::Status;
use crate::agent::runtime::runtime;
use crate::config::Settings;
use crate::engine::event::Role;
use crate::report::admin::{AdminClient, AgentOptions, StatusOptions};
use crate::report::output::{Failure, Text, print, print_error, to_json};
use crate::report::table::{optional, table};
use crate::root::clients;
use crate::root::resolve::is_own_address;
use crate::world::address::dialable;
use crate::world::real;

mod config_map;
pub(crate) mod document;
pub(crate) mod file;
mod target;

/// Exists on the control-plane nodes of a kubeadm cluster.
pub(crate) const APISERVER_MANIFEST: &str = "/etc/kubernetes/manifests/kube-apiserver.yaml";

#[derive(Debug, Subcommand)]
pub(crate) enum Kubeconfig {
    /// Show which server each kubeconfig file uses
    ///
    /// PRISMESH is `yes` if the file names the agent, and `redirect` if the redirect leads its server's
    /// address to the agent now.
    Show {
        /// The files [default: /etc/kubernetes/*.conf, and those of kubelet and kube-proxy]
        files: Vec<PathBuf>,
        #[command(flatten)]
        options: StatusOptions,
    },
    /// Point files at the agent of this node
    ///
    /// Sets `server` and `tls-server-name` of the current context's cluster, after a request with
    /// these values has succeeded. Keeps the old file as FILE.before-prismesh. Does not restart any
    /// client.
    Point {
        #[command(flatten)]
        selection: Selection,
        /// Change files although this is a control-plane node
        #[arg(long)]
        control_plane: bool,
    },
    /// Give files the server that they had before `point`
    ///
    /// Keeps other changes since then, such as renewed certificates. Works without a running agent.
    /// Refuses if the earlier server does not work while the agent does.
    Restore {
        #[command(flatten)]
        selection: Selection,
        /// Restore the earlier server although it does not work
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// The files, such as /etc/kubernetes/kubelet.conf
    #[arg(required_unless_present = "kube_proxy")]
    files: Vec<PathBuf>,
    /// Read kube-proxy's ConfigMap as JSON from standard input instead, and print the changed
    /// ConfigMap for `kubectl replace`
    #[arg(long, conflicts_with = "files")]
    kube_proxy: bool,
    /// Show the differences and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    agent: AgentOptions,
}

impl Kubeconfig {
    pub(crate) fn execute(self) -> Result<(), Failure> {
        // Printed at the end, so that a closed output cannot interrupt a change of several files.
        let text = runtime()?.block_on(async {
            match self {
                Kubeconfig::Show { files, options } => {
                    let files = show(&options.agent.client(), files).await?;
                    Ok(match options.json {
                        true => to_json(&files)? + "\n",
                        false => table_of(&files).to_string(),
                    })
                }
                Kubeconfig::Point { selection, .. } if selection.kube_proxy => {
                    selection.point_kube_proxy().await
                }
                Kubeconfig::Point {
                    selection,
                    control_plane,
                } => selection.point(control_plane).await,
                Kubeconfig::Restore { selection, force } if selection.kube_proxy => {
                    selection.restore_kube_proxy(force).await
                }
                Kubeconfig::Restore { selection, force } => selection.restore(force).await,
            }
        })?;
        print(&text)
    }
}

/// One file of `kubeconfig show`. The packages' preremove script reads its JSON, in this order.
#[derive(Default, Serialize)]
pub(crate) struct Shown {
    file: String,
    client: Option<&'static str>,
    /// `yes`, `redirect` or `no`; [`None`] if the file cannot be read.
    prismesh: Option<&'static str>,
    server: Option<String>,
    tls_server_name: Option<String>,
    before: Option<String>,
    error: Option<String>,
}

/// These files, or all files of this node.
pub(crate) async fn show(
    agent: &AdminClient,
    mut files: Vec<PathBuf>,
) -> Result<Vec<Shown>, Failure> {
    let (listeners, redirected) = addresses(agent).await;
    let (kubelet, kube_proxy) = (clients::kubelet_file(), clients::kube_proxy_file());
    let are_named = !files.is_empty();
    if !are_named {
        let all = clients::entries("/etc/kubernetes");
        files.extend(all.filter(|path| path.extension() == Some("conf".as_ref())));
        files.extend(kubelet.exists().then(|| kubelet.clone()));
        files.sort();
        files.dedup();
        files.extend(kube_proxy.clone());
    }
    let mut rows = Vec::new();
    for path in files {
        let mut shown = Shown {
            file: path.display().to_string(),
            client: (path == kubelet)
                .then_some("kubelet")
                .or((Some(&path) == kube_proxy.as_ref()).then_some("kube-proxy")),
            ..Shown::default()
        };
        match KubeconfigFile::read(&path) {
            Ok(file) => {
                let target = file.target();
                shown.prismesh = Some(if target.is_one_of(&listeners).await {
                    "yes"
                } else if target.is_one_of(&redirected).await {
                    "redirect"
                } else {
                    "no"
                });
                shown.server = Some(target.url().into());
                shown.tls_server_name = target.server_name;
                shown.before = file.earlier_target().map(|target| target.url().into());
            }
            Err(error) if are_named => return Err(error.into()),
            Err(error) => shown.error = Some(error.root_cause().to_string()),
        }
        rows.push(shown);
    }
    Ok(rows)
}

fn table_of(files: &[Shown]) -> Text {
    if files.is_empty() {
        return "There is no kubeconfig in /etc/kubernetes. Name the files.".into();
    }
    let row = |one: &Shown| {
        [
            match one.client {
                Some("kube-proxy") => "ConfigMap kube-proxy".into(),
                Some(client) => format!("{client}: {}", one.file),
                None => one.file.clone(),
            },
            optional(one.prismesh),
            optional(one.server.as_ref().or(one.error.as_ref())),
            optional(one.tls_server_name.as_ref()),
            optional(one.before.as_ref()),
        ]
    };
    let rows: Vec<_> = files.iter().map(row).collect();
    table(
        ["FILE", "PRISMESH", "SERVER", "TLS-SERVER-NAME", "BEFORE"],
        &rows,
    )
}

/// Where the agent listens, or would listen if it were running; and the addresses that are redirected
/// to it now. A broken configuration must not hide the agent's clients.
async fn addresses(agent: &AdminClient) -> (Vec<SocketAddr>, Vec<SocketAddr>) {
    if let Ok(status) = agent.status().await {
        let redirected = status.parsed.active_redirects().map(|one| one.address);
        return (status.parsed.listen.clone(), redirected.collect());
    }
    let settings = agent.sources.merge(&real::Files).await;
    let listeners = configured_listeners(&settings.map_or_else(
        |error| {
            print_error(&format!("warning: assuming the default listeners: {error}"));
            agent.sources.defaults()
        },
        |(settings, _)| settings,
    ));
    (listeners, Vec::new())
}

fn configured_listeners(settings: &Settings) -> Vec<SocketAddr> {
    let values = settings.listen.iter().flatten();
    values.filter_map(|value| value.parse().ok()).collect()
}

impl Selection {
    /// The agent's status, and the values with which a client uses the agent. The agent only chooses
    /// among listeners that cannot lead to another machine.
    async fn agent(&self) -> Result<(Status, Target), Failure> {
        let client = self.agent.client();
        let (settings, _) = client.sources.merge(&real::Files).await?;
        let mut agent = client.status().await?.parsed;
        let configured = configured_listeners(&settings);
        agent.listen.retain(|addr| {
            dialable(*addr).ip().is_loopback() || configured.contains(addr) && is_own_address(*addr)
        });
        let listener = (agent.listen.iter().copied().map(dialable))
            .min_by_key(|addr| (!addr.ip().is_loopback(), addr.is_ipv6()))
            .context("the agent listens neither on loopback nor on a configured address of this machine; give its --config")?;
        let name = settings.server_name.as_deref().unwrap_or_default();
        if !agent.server_name.eq_ignore_ascii_case(name) {
            return Err(anyhow!(
                "the agent uses the server name {}, but {name} is configured; give its --config, or PRISMESH_SERVER_NAME",
                agent.server_name
            ).into());
        }
        if !agent.can_serve() {
            return Err(anyhow!("the agent reaches no apiserver; see `prismesh status`").into());
        }
        let target = Target {
            server: format!("https://{listener}"),
            server_name: Some(name.into()),
        };
        Ok((agent, target))
    }

    async fn point(&self, is_control_plane_allowed: bool) -> Result<String, Failure> {
        let (agent, target) = self.agent().await?;
        if !is_control_plane_allowed
            && (agent.role == Role::ControlPlane || Path::new(APISERVER_MANIFEST).exists())
        {
            return Err(Failure::Runtime(anyhow!(
                "this is a control-plane node, whose kubelet, controller-manager and scheduler should use its own apiserver: during \
                 an upgrade they must not reach an older one. Give --control-plane to change the files nevertheless"
            )));
        }
        // All files are checked before the first one is changed.
        let mut changes = Vec::new();
        for path in &self.files {
            let file = KubeconfigFile::read(path)?;
            let text = pointed(&file, &agent, target.clone())
                .await
                .with_context(|| format!("nothing was changed: {}", path.display()))?;
            changes.push((file, text));
        }
        let mut results = Vec::new();
        for (mut file, text) in changes {
            results.push(self.point_file(&mut file, text, &agent).await);
        }
        summary(results)
    }

    async fn point_file(
        &self,
        file: &mut KubeconfigFile,
        text: String,
        agent: &Status,
    ) -> Result<String> {
        let failed = format!("cannot write the backup of {}", file.path.display());
        // A second `point` must not overwrite the backup, which has the original server.
        let is_backed_up = file.was_rewritten().is_some() && is_pointed(file, &agent.listen).await;
        if !self.dry_run && text != file.document.text && !is_backed_up {
            file.back_up().context(failed.clone())?;
        }
        let done = self.apply(file, text)?;
        if !self.dry_run {
            file.mark_as_pointed().context(failed)?;
        }
        Ok(done)
    }

    /// Restores as many files as it can, even if the agent's configuration is broken.
    async fn restore(&self, force: bool) -> Result<String, Failure> {
        let listeners = addresses(&self.agent.client()).await.0;
        let mut results = Vec::new();
        for path in &self.files {
            results.push(self.restore_file(path, &listeners, force).await);
        }
        summary(results)
    }

    async fn restore_file(
        &self,
        path: &Path,
        listeners: &[SocketAddr],
        force: bool,
    ) -> Result<String> {
        let mut file = KubeconfigFile::read(path)?;
        let name = || path.display().to_string();
        check_context(&file).with_context(name)?;
        if !is_pointed(&file, listeners).await {
            let text = file.document.text.clone();
            return self.apply(&mut file, text);
        }
        let target = original_target(&file.document, file.earlier()).with_context(name)?;
        check_way_back(&file, &file.target(), &target, force)
            .await
            .with_context(name)?;
        let text = file.document.with_target(&target)?;
        let done = self.apply(&mut file, text)?;
        if !self.dry_run {
            file.remove_backup()
                .with_context(|| format!("cannot remove the backup of {}", name()))?;
        }
        Ok(done)
    }

    /// Replaces the file's content, unless this is a dry run. Returns what to tell the operator.
    fn apply(&self, file: &mut KubeconfigFile, text: String) -> Result<String> {
        let (path, new) = (file.path.display().to_string(), Document::parse(text)?);
        if new.text == file.document.text {
            return Ok(format!("{path} uses {} already.\n", new.target().url()));
        }
        if self.dry_run {
            return Ok(format!(
                "--- {path}\n+++ {path}\n{}{}",
                diff_lines('-', &file.target()),
                diff_lines('+', &new.target())
            ));
        }
        file.replace(new)
            .with_context(|| format!("cannot write {path}"))?;
        let next = if clients::is_kubelet_file(&file.path) {
            "systemctl restart kubelet"
        } else {
            "restart the programs that use it"
        };
        Ok(format!(
            "{path} now uses {}.\nNext: {next}\n",
            file.target().url()
        ))
    }

    async fn point_kube_proxy(&self) -> Result<String, Failure> {
        let mut map = ConfigMap::read()?;
        let (agent, target) = self.agent().await?;
        if !target.is_loopback().await {
            return Err(anyhow!(
                "all nodes share the ConfigMap, so the agent must listen on loopback"
            )
            .into());
        }
        if let Some(kubelet) = in_place_of_kube_proxy() {
            let mut untested = kubelet.check(&target, Some(&agent)).await?;
            untested.push("kube-proxy's token".into());
            print_error(&format!(
                "note: kubelet's CA and certificate work{}",
                not_tested(&untested)
            ));
        }
        if !map.is_pointed(&agent.listen).await {
            map.set_backup(Some(map.current.text.clone()));
        }
        print_error(&format!(
            "note: apply this only if every node has an agent; {} are known",
            agent.cluster_size
        ));
        Ok(map.with_target(&target)?)
    }

    async fn restore_kube_proxy(&self, force: bool) -> Result<String, Failure> {
        let mut map = ConfigMap::read()?;
        let current = map.current.target();
        if !map
            .is_pointed(&addresses(&self.agent.client()).await.0)
            .await
        {
            print_error(&format!(
                "note: kube-proxy keeps {}, which is no listener of this agent",
                current.url()
            ));
            return Ok(map.with_target(&current)?);
        }
        let target = original_target(&map.current, map.earlier())?;
        if let Some(kubelet) = in_place_of_kube_proxy() {
            check_way_back(&kubelet, &current, &target, force).await?;
        }
        map.set_backup(None);
        Ok(map.with_target(&target)?)
    }
}

/// kubelet's kubeconfig, with which a server can be tested for kube-proxy. kube-proxy's own CA and
/// token exist only in its pod, and kubelet has the same CA.
fn in_place_of_kube_proxy() -> Option<KubeconfigFile> {
    KubeconfigFile::read(&clients::kubelet_file())
        .inspect_err(|error| {
            print_error(&format!(
                "warning: the new values were not tried: {error:#}"
            ));
        })
        .ok()
}

/// Fails if a client would lose the API by going back to its earlier server. Only warns if the
/// client has lost the API already.
async fn check_way_back(
    client: &KubeconfigFile,
    current: &Target,
    earlier: &Target,
    force: bool,
) -> Result<()> {
    let Err(error) = client.check(earlier, None).await else {
        return Ok(());
    };
    let problem = format!("the server {} does not work: {error:#}", earlier.url());
    let is_worse = !force && client.check(current, None).await.is_ok();
    ensure!(
        !is_worse,
        "{problem}. Start that server, set another one by hand, or give --force"
    );
    print_error(&format!("warning: {problem}"));
    Ok(())
}

/// A file has one backup, so only one of its clusters can be pointed at a time. Fails if the
/// pointed cluster is not the cluster of the current context.
fn check_context(file: &KubeconfigFile) -> Result<()> {
    let Some(backup) = file.earlier() else {
        return Ok(());
    };
    let cluster = backup.cluster_name();
    let is_pointed = file
        .document
        .server_of(cluster)
        .is_some_and(|server| server != backup.target().server);
    ensure!(
        !is_pointed || cluster == file.document.cluster_name(),
        "its cluster {cluster} was pointed, and is not the current one; make its context the current one and restore it first"
    );
    Ok(())
}

/// Whether the file names one of these listeners, or still the server that `point` wrote. The agent
/// may listen elsewhere by now.
async fn is_pointed(file: &KubeconfigFile, listeners: &[SocketAddr]) -> bool {
    let target = file.target();
    match file.was_rewritten() {
        Some(false) => true,
        Some(true) if target.is_loopback().await => true,
        _ => target.is_one_of(listeners).await,
    }
}

/// Joins the messages of all files. If any file has failed, prints the messages and the errors, and
/// fails.
fn summary(results: Vec<Result<String>>) -> Result<String, Failure> {
    let done: String = results.iter().flatten().map(String::as_str).collect();
    if results.iter().all(Result::is_ok) {
        return Ok(done);
    }
    let _ = print(&done);
    results
        .into_iter()
        .filter_map(Result::err)
        .for_each(|error| print_error(&format!("{error:#}")));
    Err(Failure::Reported(1))
}

/// The text of a file that uses the agent, after a check that it works.
async fn pointed(file: &KubeconfigFile, agent: &Status, mut target: Target) -> Result<String> {
    // kubelet's TLS bootstrap copies only the server and the CA to kubelet.conf. The bootstrap file
    // therefore has to work without a server name too.
    target
        .server_name
        .take_if(|_| clients::is_bootstrap_file(&file.path));
    check_context(file)?;
    let current = file.target();
    ensure!(
        current.address().is_some(),
        "its server is not https://HOST:PORT"
    );
    let (target, untested) = if current.is_one_of(&agent.listen).await
        && let Ok(untested) = file.check_client(&current, agent).await
    {
        (current, untested)
    } else {
        let untested = file.check_client(&target, agent).await?;
        (target, untested)
    };
    if !untested.is_empty() {
        print_error(&format!(
            "note: {}{}",
            file.path.display(),
            not_tested(&untested)
        ));
    }
    file.document.with_target(&target)
}

fn original_target(current: &Document, backup: Option<Document>) -> Result<Target> {
    let backup = backup.context("the earlier server is unknown; set it by hand. A backup counts only if it has the owner of its file")?;
    let cluster = backup.cluster_name();
    ensure!(
        cluster == current.cluster_name(),
        "the backup is of the cluster {cluster}; make its context the current one"
    );
    Ok(backup.target())
}

/// One side of the diff of a dry run. The lines are made from the values, because the real lines of
/// the file may contain keys.
fn diff_lines(sign: char, target: &Target) -> String {
    let name = target
        .server_name
        .as_ref()
        .map(|name| format!("{sign}    tls-server-name: {name}\n"));
    format!(
        "{sign}    server: {}\n{}",
        target.url(),
        name.unwrap_or_default()
    )
}
