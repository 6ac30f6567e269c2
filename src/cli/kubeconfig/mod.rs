//! `prismesh kubeconfig`: shows where the kubeconfig files of this node point, points them at the
//! agent, and restores them.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::{Args, Subcommand};
use serde_json::json;

use self::document::{Document, Target};
use self::file::{KUBE_PROXY_KEY, KUBELET, KubeconfigFile, backup_of};
use super::admin::{AdminClient, AgentOptions, runtime};
use super::output::{Failure, print, print_error, printable};
use super::table::{NONE, optional, table};
use crate::admin::Status;
use crate::config::Setting;
use crate::engine::event::Role;
use crate::world::address::dialable;
use crate::world::real;

mod document;
pub(super) mod file;

/// Exists on the control-plane nodes of a kubeadm cluster.
pub(super) const APISERVER_MANIFEST: &str = "/etc/kubernetes/manifests/kube-apiserver.yaml";

const NO_POD: &str = "found no pod of kube-proxy on this node";
/// A kubeconfig with the credentials of a pod's service account.
const IN_CLUSTER: &str = "\
apiVersion: v1
kind: Config
current-context: default
contexts:
- {name: default, context: {cluster: default, user: default}}
users:
- {name: default, user: {tokenFile: /var/run/secrets/kubernetes.io/serviceaccount/token}}
clusters:
- name: default
  cluster:
    certificate-authority: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt
    server: https://kubernetes
";

#[derive(Debug, Subcommand)]
pub(super) enum Kubeconfig {
    /// Show which server each kubeconfig file uses
    Show {
        /// The files [default: /etc/kubernetes/*.conf and that of kube-proxy]
        files: Vec<PathBuf>,
        #[command(flatten)]
        agent: AgentOptions,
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
pub(super) struct Selection {
    /// The files, such as /etc/kubernetes/kubelet.conf
    #[arg(required_unless_present = "kube_proxy")]
    files: Vec<PathBuf>,
    /// Print a merge patch for the ConfigMap of kube-proxy instead. It is made from the copy in
    /// this node's kube-proxy pod, or from the named file
    #[arg(long)]
    kube_proxy: bool,
    /// Show the differences and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    agent: AgentOptions,
}

impl Kubeconfig {
    pub(super) fn execute(self) -> Result<(), Failure> {
        // Printed at the end, so that a closed output cannot interrupt a change of several files.
        let text = runtime()?.block_on(async {
            match self {
                Kubeconfig::Show { files, agent } => show(&agent.client(), files).await,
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

/// A table of these files, or of all files of this node.
pub(super) async fn show(agent: &AdminClient, files: Vec<PathBuf>) -> Result<String, Failure> {
    let (listeners, kube_proxy) = (listeners(agent).await, file::of_kube_proxy());
    let are_named = !files.is_empty();
    let mut rows = Vec::new();
    for path in if are_named {
        files
    } else {
        file::of_this_node()
    } {
        let name = if Some(&path) == kube_proxy.as_ref() {
            "ConfigMap kube-proxy".into()
        } else {
            path.display().to_string()
        };
        let before = optional(
            KubeconfigFile::read(&backup_of(&path))
                .await
                .ok()
                .map(|backup| backup.target().url().to_owned()),
        );
        rows.push(match KubeconfigFile::read(&path).await {
            Ok(file) => {
                let is_pointed = if file.points_at(&listeners).await {
                    "yes"
                } else {
                    "no"
                };
                [
                    name,
                    is_pointed.into(),
                    file.target().url().into(),
                    optional(file.target().server_name),
                    before,
                ]
            }
            Err(error) if are_named => return Err(error.into()),
            Err(error) => [
                name,
                NONE.into(),
                error.root_cause().to_string(),
                NONE.into(),
                before,
            ],
        });
    }
    if rows.is_empty() {
        return Ok("There is no kubeconfig in /etc/kubernetes. Name the files.\n".into());
    }
    Ok(table(
        ["FILE", "PRISMESH", "SERVER", "TLS-SERVER-NAME", "BEFORE"],
        &rows,
    ))
}

/// Where the agent listens, or would listen if it were running. A broken configuration must not
/// hide the agent's clients.
async fn listeners(agent: &AdminClient) -> Vec<SocketAddr> {
    if let Ok(status) = agent.status().await {
        return status.parsed.listen;
    }
    let settings = agent
        .0
        .merge(&real::Files)
        .await
        .map(|(settings, _)| settings)
        .unwrap_or_else(|error| {
            print_error(&printable(&format!(
                "warning: assuming the default listeners: {error}"
            )));
            agent.0.defaults()
        });
    settings
        .values(Setting::Listen)
        .iter()
        .filter_map(|value| value.text.parse().ok())
        .collect()
}

/// The values with which a client uses this agent.
fn target_of(agent: &Status) -> Result<Target> {
    let listeners = agent.listen.iter().copied().map(dialable);
    let listener = listeners
        .min_by_key(|addr| (!addr.ip().is_loopback(), addr.is_ipv6()))
        .context("the agent does not listen")?;
    ensure!(
        agent.can_serve(),
        "the agent reaches no apiserver; see `prismesh status`"
    );
    Ok(Target {
        server: format!("https://{listener}"),
        server_name: Some(agent.server_name.clone()),
    })
}

impl Selection {
    async fn point(&self, is_control_plane_allowed: bool) -> Result<String, Failure> {
        let agent = self.agent.client().status().await?.parsed;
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
            let file = KubeconfigFile::read(path).await?;
            let text = pointed(&file, &agent)
                .await
                .with_context(|| format!("nothing was changed: {}", path.display()))?;
            changes.push((file, text));
        }
        let mut results = Vec::new();
        for (file, text) in changes {
            results.push(self.point_file(&file, text, &agent).await);
        }
        summary(results)
    }

    async fn point_file(
        &self,
        file: &KubeconfigFile,
        text: String,
        agent: &Status,
    ) -> Result<String> {
        let backup = backup_of(&file.path);
        // A second `point` must not overwrite the backup, which has the original server.
        let is_backed_up =
            was_pointed(file).await || backup.exists() && file.points_at(&agent.listen).await;
        if !self.dry_run && text != file.document.text && !is_backed_up {
            file.back_up()
                .await
                .with_context(|| format!("cannot write {}", backup.display()))?;
        }
        let done = self.apply(file, text).await?;
        if !self.dry_run && backup.exists() {
            file.mark_as_pointed()
                .with_context(|| format!("cannot set the time of {}", backup.display()))?;
        }
        Ok(done)
    }

    /// Restores as many files as it can, even if the agent's configuration is broken.
    async fn restore(&self, force: bool) -> Result<String, Failure> {
        let listeners = listeners(&self.agent.client()).await;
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
        let (file, backup) = (KubeconfigFile::read(path).await?, backup_of(path));
        check_context(&file)
            .await
            .with_context(|| path.display().to_string())?;
        if !was_pointed(&file).await && !file.points_at(listeners).await {
            return self.apply(&file, file.document.text.clone()).await;
        }
        let target = original_target(&file).await?;
        check_way_back(&file, &file.target(), &target, force)
            .await
            .with_context(|| path.display().to_string())?;
        let done = self
            .apply(&file, file.document.with_target(&target)?)
            .await?;
        if !self.dry_run {
            std::fs::remove_file(&backup)
                .with_context(|| format!("cannot remove {}", backup.display()))?;
        }
        Ok(done)
    }

    /// Replaces the file's content, unless this is a dry run. Returns what to tell the operator.
    async fn apply(&self, file: &KubeconfigFile, text: String) -> Result<String> {
        let (path, new) = (file.path.display(), Document::parse(text)?);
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
        file.replace(&new.text)
            .await
            .with_context(|| format!("cannot write {path}"))?;
        let next = if file.path == Path::new(KUBELET) {
            "systemctl restart kubelet"
        } else {
            "restart the programs that use it"
        };
        Ok(format!(
            "{path} now uses {}.\nNext: {next}\n",
            new.target().url()
        ))
    }

    /// The patch keeps the old kubeconfig under a second key, which appears in each pod as the
    /// file's backup.
    async fn point_kube_proxy(&self) -> Result<String, Failure> {
        let agent = self.agent.client().status().await?.parsed;
        let target = target_of(&agent)?;
        if let Some(kubelet) = in_place_of_kube_proxy().await {
            kubelet.check(&target, Some(&agent)).await?;
        }
        let data = match self.kube_proxy_file().await? {
            Some(file)
                if has_backup_and_local_server(&file).await
                    || file.points_at(&agent.listen).await =>
            {
                json!({KUBE_PROXY_KEY: file.document.with_target(&target)?})
            }
            Some(file) => {
                json!({KUBE_PROXY_KEY: file.document.with_target(&target)?, backup_key(): file.document.text})
            }
            None => {
                print_error(&format!(
                    "warning: {NO_POD}, so the patch has kubeadm's usual kubeconfig, and no backup"
                ));
                json!({KUBE_PROXY_KEY: Document::parse(IN_CLUSTER.into())?.with_target(&target)?})
            }
        };
        print_error(&format!(
            "note: apply this only if every node has an agent; {} are known",
            agent.cluster_size
        ));
        Ok(format!("{:#}\n", json!({"data": data})))
    }

    async fn restore_kube_proxy(&self, force: bool) -> Result<String, Failure> {
        let file = self.kube_proxy_file().await?.context(NO_POD)?;
        let is_pointed = has_backup_and_local_server(&file).await
            || file.points_at(&listeners(&self.agent.client()).await).await;
        let target = if is_pointed {
            original_target(&file).await?
        } else {
            file.target()
        };
        if let Some(kubelet) = in_place_of_kube_proxy().await {
            check_way_back(&kubelet, &file.target(), &target, force).await?;
        }
        let text = file.document.with_target(&target)?;
        if !is_pointed {
            print_error(&printable(&format!(
                "note: kube-proxy keeps {}, which is no listener of this agent",
                target.url()
            )));
        }
        let data = if is_pointed {
            json!({KUBE_PROXY_KEY: text, backup_key(): null})
        } else {
            json!({KUBE_PROXY_KEY: text})
        };
        Ok(format!("{:#}\n", json!({"data": data})))
    }

    async fn kube_proxy_file(&self) -> Result<Option<KubeconfigFile>> {
        ensure!(self.files.len() <= 1, "--kube-proxy takes one file at most");
        let Some(path) = self.files.first().cloned().or_else(file::of_kube_proxy) else {
            return Ok(None);
        };
        let file = KubeconfigFile::read(&path).await?;
        let has_credentials = ["client-key", "client-key-data", "token"]
            .iter()
            .any(|key| file.document.field(key).is_some());
        ensure!(
            !has_credentials,
            "{} has credentials, so it does not belong in kube-proxy's ConfigMap",
            path.display()
        );
        Ok(Some(file))
    }
}

/// kubelet's kubeconfig, with which a server can be tested for kube-proxy. kube-proxy's own CA and
/// token exist only in its pod, and kubelet has the same CA.
async fn in_place_of_kube_proxy() -> Option<KubeconfigFile> {
    let kubelet = KubeconfigFile::read(KUBELET.as_ref()).await;
    kubelet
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
    print_error(&printable(&format!("warning: {problem}")));
    Ok(())
}

/// A file has one backup, so only one of its clusters can be pointed at a time. Fails if the
/// pointed cluster is not the cluster of the current context.
async fn check_context(file: &KubeconfigFile) -> Result<()> {
    let Ok(backup) = KubeconfigFile::read(&backup_of(&file.path)).await else {
        return Ok(());
    };
    let cluster = backup.document.cluster_name();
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

/// Whether the server in this file is still the server that `point` wrote. The agent may listen
/// elsewhere by now.
async fn was_pointed(file: &KubeconfigFile) -> bool {
    has_backup_and_local_server(file).await || file::was_rewritten(&file.path) == Some(false)
}

async fn has_backup_and_local_server(file: &KubeconfigFile) -> bool {
    backup_of(&file.path).exists()
        && file
            .servers()
            .await
            .iter()
            .any(|server| server.ip().is_loopback())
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

fn backup_key() -> String {
    backup_of(KUBE_PROXY_KEY.as_ref()).display().to_string()
}

/// The text of a file that uses the agent, after a check that it works.
async fn pointed(file: &KubeconfigFile, agent: &Status) -> Result<String> {
    let mut target = target_of(agent)?;
    // kubelet's TLS bootstrap copies only the server and the CA to kubelet.conf. The bootstrap file
    // therefore has to work without a server name too.
    target
        .server_name
        .take_if(|_| file.path.ends_with("bootstrap-kubelet.conf"));
    file.check_start_order()?;
    check_context(file).await?;
    ensure!(
        file.document.field("proxy-url").is_none(),
        "it has a proxy-url, and a proxy cannot reach this node's agent"
    );
    ensure!(
        file.target().address().is_some(),
        "its server is not https://HOST:PORT"
    );
    if file.points_at(&agent.listen).await && file.check(&file.target(), Some(agent)).await.is_ok()
    {
        return Ok(file.document.text.clone());
    }
    file.check(&target, Some(agent)).await?;
    file.document.with_target(&target)
}

async fn original_target(file: &KubeconfigFile) -> Result<Target> {
    let backup = KubeconfigFile::read(&backup_of(&file.path))
        .await
        .context("the earlier server is unknown; set it by hand")?;
    let cluster = backup.document.cluster_name();
    ensure!(
        cluster == file.document.cluster_name(),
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
