//! The kubeconfig files of this node, and their backups.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use hyper::StatusCode;

use super::document::{Document, Target};
use crate::admin::Status;
use crate::cli::resolve::resolve;
use crate::config::{Host, MAX_FILE_BYTES};
use crate::engine::Source;
use crate::probe::Trust;
use crate::world::address::dialable;
use crate::world::{Store as _, real};

/// kubelet's file in a kubeadm cluster.
pub(in crate::cli) const KUBELET: &str = "/etc/kubernetes/kubelet.conf";
/// The key of the kubeconfig in kube-proxy's ConfigMap.
pub(super) const KUBE_PROXY_KEY: &str = "kubeconfig.conf";

/// The copy of kube-proxy's kubeconfig that kubelet keeps for its pod on this node.
pub(in crate::cli) fn of_kube_proxy() -> Option<PathBuf> {
    let files = pods().map(|pod| {
        pod.join("volumes/kubernetes.io~configmap/kube-proxy")
            .join(KUBE_PROXY_KEY)
    });
    files
        .filter_map(|file| Some((fs::metadata(&file).ok()?.modified().ok()?, file)))
        .max()
        .map(|(_, file)| file)
}

/// The files in the places where kubeadm puts them.
pub(super) fn of_this_node() -> Vec<PathBuf> {
    let files = fs::read_dir("/etc/kubernetes")
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let mut files: Vec<PathBuf> = files
        .filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == "conf")
        })
        .collect();
    files.sort();
    files.extend(of_kube_proxy());
    files
}

/// The path of a file's backup. The backup's mtime is the mtime that the file had after `point`.
pub(in crate::cli) fn backup_of(path: &Path) -> PathBuf {
    path.with_added_extension("before-prismesh")
}

/// Whether another program has written the file since it was pointed; [`None`] if it was not
/// pointed.
pub(in crate::cli) fn was_rewritten(path: &Path) -> Option<bool> {
    let modified = |path: &Path| fs::metadata(path).ok()?.modified().ok();
    Some(modified(path)? > modified(&backup_of(path))?)
}

/// Whether the agent runs in a pod that kubelet gets from the API server. The sign is a projected
/// volume, which a static pod cannot have.
fn is_agent_a_daemon_set() -> bool {
    pods().any(|pod| {
        pod.join("containers/prismesh").exists()
            && pod.join("volumes/kubernetes.io~projected/config").exists()
    })
}

/// kubelet's directory of each pod.
fn pods() -> impl Iterator<Item = PathBuf> {
    fs::read_dir("/var/lib/kubelet/pods")
        .into_iter()
        .flatten()
        .flatten()
        .map(|pod| pod.path())
}

/// A kubeconfig on disk.
pub(in crate::cli) struct KubeconfigFile {
    pub(super) path: PathBuf,
    pub(super) document: Document,
}

impl KubeconfigFile {
    pub(in crate::cli) async fn read(path: &Path) -> Result<KubeconfigFile> {
        let read = async {
            Document::parse(String::from_utf8(
                real::Files.read(path, MAX_FILE_BYTES).await?,
            )?)
        };
        Ok(KubeconfigFile {
            path: path.to_owned(),
            document: read.await.with_context(|| path.display().to_string())?,
        })
    }

    pub(in crate::cli) fn target(&self) -> Target {
        self.document.target()
    }

    /// The resolved addresses of the file's server.
    pub(in crate::cli) async fn servers(&self) -> Vec<SocketAddr> {
        let Some(address) = self.target().address() else {
            return Vec::new();
        };
        resolve(&address).await
    }

    /// Whether the file's server is one of these listeners of the agent.
    pub(in crate::cli) async fn points_at(&self, listeners: &[SocketAddr]) -> bool {
        self.servers().await.iter().any(|server| {
            listeners
                .iter()
                .any(|listener| dialable(*listener) == *server)
        })
    }

    /// Checks that a client with this file's CA and certificate gets an answer from `target`. With
    /// the status of an agent, also checks that the client would accept each apiserver to which the
    /// agent may lead it later.
    pub(in crate::cli) async fn check(
        &self,
        target: &Target,
        agent: Option<&Status>,
    ) -> Result<()> {
        let address = target
            .address()
            .context("its server is not https://HOST:PORT")?;
        let name = match (&target.server_name, &address.host) {
            (Some(name), _) if !name.is_empty() => name.clone(),
            (_, Host::Name(name)) => name.clone(),
            (_, Host::Ip(ip)) => ip.to_string(),
        };
        let ca = self
            .pem("certificate-authority")
            .await?
            .context("it names no certificate-authority")?;
        let identity = self
            .pem("client-certificate")
            .await?
            .zip(self.pem("client-key").await?);
        let trust = Trust::of_client(
            Arc::new(real::SystemClock),
            &self.path,
            &ca,
            identity.as_ref(),
            &name,
        )?;
        let server = resolve(&address)
            .await
            .into_iter()
            .min()
            .with_context(|| format!("{address} cannot be resolved"))?;
        let others = agent.iter().flat_map(|agent| &agent.upstreams);
        let others = others
            .filter(|upstream| upstream.can_serve() && upstream.sources != [Source::LoadBalancer]);
        for addr in [server]
            .into_iter()
            .chain(others.map(|upstream| upstream.endpoint.addr()))
        {
            let inspection = match trust.inspect(&real::RealNet, addr, None).await {
                // The agent routes around an apiserver that does not answer, so only `server`
                // itself has to answer.
                Err(_) if addr != server => continue,
                inspection => inspection.with_context(|| format!("no answer from {addr}"))?,
            };
            if let Some(problem) = inspection.rejection.or(inspection.validity_problem) {
                bail!("the certificate of {addr} would be rejected: {problem}");
            }
            ensure!(
                addr != server || !inspection.status.is_server_error(),
                "{addr} answers {}",
                inspection.status
            );
            ensure!(
                identity.is_none() || inspection.status != StatusCode::UNAUTHORIZED,
                "{addr} rejects its client certificate"
            );
        }
        Ok(())
    }

    /// Fails if this is kubelet's file and kubelet needs the API server to start the agent. After a
    /// reboot, each would wait for the other.
    pub(in crate::cli) fn check_start_order(&self) -> Result<()> {
        let is_circular = self.path.ends_with("kubelet.conf") && is_agent_a_daemon_set();
        ensure!(
            !is_circular,
            "the agent runs as a DaemonSet, which kubelet cannot start after a reboot without the API"
        );
        Ok(())
    }

    /// The content of a field that is either embedded or a path.
    async fn pem(&self, field: &str) -> Result<Option<Vec<u8>>> {
        if let Some(data) = self.document.field(&format!("{field}-data")) {
            let decoded = base64::prelude::BASE64_STANDARD
                .decode(data.split_whitespace().collect::<String>());
            return decoded
                .ok()
                .with_context(|| format!("{field}-data is not base64"))
                .map(Some);
        }
        let Some(path) = self
            .document
            .field(field)
            .map(|path| self.path.with_file_name(path))
        else {
            return Ok(None);
        };
        real::Files
            .read(&path, MAX_FILE_BYTES)
            .await
            .with_context(|| format!("cannot read the file of its {field}"))
            .map(Some)
    }

    /// Copies the file to its backup, with the same owner and mode.
    pub(super) async fn back_up(&self) -> Result<()> {
        let (original, path) = (fs::metadata(&self.path)?, backup_of(&self.path));
        real::Files
            .write(&path, self.document.text.as_bytes())
            .await?;
        let backup = self.open_backup()?;
        fchown(&backup, Some(original.uid()), Some(original.gid()))?;
        Ok(backup.set_permissions(original.permissions())?)
    }

    /// Copies the kubeconfig's mtime to its backup, so that [`was_rewritten`] can detect a later
    /// edit by another program.
    pub(super) fn mark_as_pointed(&self) -> Result<()> {
        Ok(self
            .open_backup()?
            .set_modified(fs::metadata(&self.path)?.modified()?)?)
    }

    fn open_backup(&self) -> Result<fs::File> {
        use rustix::fs::{Mode, OFlags, open};
        Ok(open(
            backup_of(&self.path),
            OFlags::NOFOLLOW | OFlags::NONBLOCK,
            Mode::empty(),
        )?
        .into())
    }

    /// Replaces the file atomically, unless another program has changed the file since it was read.
    pub(super) async fn replace(&self, text: &str) -> Result<()> {
        ensure!(
            fs::read_to_string(&self.path)? == self.document.text,
            "another program has just changed it; try again"
        );
        Ok(real::Files.replace(&self.path, text.as_bytes()).await?)
    }
}
