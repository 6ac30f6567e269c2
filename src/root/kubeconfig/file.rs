//! The kubeconfig files of this node, and their backups.
//!
//! A file may be in the directory of another user, who can rename files and create links while root
//! works there. So the file, its directory and its backup are opened once.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use base64::Engine as _;
use hyper::StatusCode;

use super::document::Document;
use super::target::Target;
use crate::admin::Status;
use crate::config::{Host, MAX_FILE_BYTES};
use crate::engine::Source;
use crate::engine::event::HealthState;
use crate::probe::Trust;
use crate::root::clients::{Process, is_kubelet_file};
use crate::root::resolve::resolve;
use crate::root::user::AssumedUser;
use crate::support::text::list;
use crate::world::Store as _;
use crate::world::real::socket_table::listeners_at;
use crate::world::real::{self, Place};

/// Added to the name of a file, for its backup.
pub(super) const BACKUP: &str = "before-prismesh";

/// A kubeconfig on disk.
pub(crate) struct KubeconfigFile {
    pub(super) path: PathBuf,
    pub(crate) document: Document,
    place: Place,
    file: File,
    /// Is beside the file itself, and not beside a link to the file. Its mtime is the mtime that
    /// the file had after `point`.
    backup: Option<(File, Vec<u8>)>,
}

impl KubeconfigFile {
    pub(crate) fn read(path: &Path) -> Result<KubeconfigFile> {
        let read = || {
            let place = Place::of(path, None)?;
            let (file, bytes) = place.read(MAX_FILE_BYTES)?;
            let owner = file.metadata()?.uid();
            // A backup has the owner of its file. Any other user could have planted a server in it.
            let backup = place.with_extension(BACKUP)?.read(MAX_FILE_BYTES).ok();
            let backup = backup
                .filter(|(backup, _)| backup.metadata().is_ok_and(|found| found.uid() == owner));
            anyhow::Ok(KubeconfigFile {
                path: path.to_owned(),
                document: Document::parse(String::from_utf8(bytes)?)?,
                place,
                file,
                backup,
            })
        };
        read().with_context(|| path.display().to_string())
    }

    pub(crate) fn target(&self) -> Target {
        self.document.target()
    }

    /// The content of the backup.
    pub(super) fn earlier(&self) -> Option<Document> {
        Document::parse(String::from_utf8(self.backup.as_ref()?.1.clone()).ok()?).ok()
    }

    pub(crate) fn earlier_target(&self) -> Option<Target> {
        Some(self.earlier()?.target())
    }

    /// Whether another program has written the file since it was pointed; [`None`] if it was not
    /// pointed.
    pub(crate) fn was_rewritten(&self) -> Option<bool> {
        let modified = |file: &File| file.metadata().ok()?.modified().ok();
        Some(modified(&self.file)? > modified(&self.backup.as_ref()?.0)?)
    }

    /// Checks that the client of this file would work with `target`, which leads to the agent.
    /// Returns what was not tested. The client is kubelet, or else a program with the environment
    /// of this command.
    pub(crate) async fn check_client(
        &self,
        target: &Target,
        agent: &Status,
    ) -> Result<Vec<String>> {
        self.check_start_order(agent)?;
        ensure!(
            self.document.field("proxy-url").is_none(),
            "it has a proxy-url, and a proxy cannot reach this node's agent"
        );
        let is_kubelet = is_kubelet_file(&self.path);
        let kubelet = Process::kubelet().filter(|_| is_kubelet);
        target.check_no_proxy(kubelet.as_ref())?;
        let mut untested = self.check(target, Some(agent)).await?;
        untested.extend((is_kubelet && kubelet.is_none()).then(|| "kubelet's environment".into()));
        Ok(untested)
    }

    /// Checks that a client with this file's CA and certificate gets an answer from `target`. With
    /// the status of an agent, also checks that the client would accept each endpoint to which the
    /// agent may lead it later. Returns what was not tested.
    pub(crate) async fn check(
        &self,
        target: &Target,
        agent: Option<&Status>,
    ) -> Result<Vec<String>> {
        let address = target
            .address()
            .context("its server is not https://HOST:PORT")?;
        let name = match (&target.server_name, &address.host) {
            (Some(name), _) if !name.is_empty() => name.clone(),
            (_, Host::Name(name)) => name.clone(),
            (_, Host::Ip(ip)) => ip.to_string(),
        };
        // The owner has chosen the server, and the files that are read.
        let _owner = AssumedUser::assume(self.file.metadata()?.uid())?;
        let ca = self
            .pem("certificate-authority")?
            .context("it names no certificate-authority")?;
        let identity = self.pem("client-certificate")?.zip(self.pem("client-key")?);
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
        let mut untested = Vec::from_iter(identity.is_none().then(|| "its credentials".into()));
        let upstreams = agent.iter().flat_map(|agent| &agent.upstreams);
        for upstream in [None].into_iter().chain(upstreams.map(Some)) {
            let addr = upstream.map_or(server, |upstream| upstream.endpoint.addr());
            if upstream.is_some_and(|upstream| !upstream.can_serve()) {
                untested.push(addr.to_string());
                continue;
            }
            // The agent may probe a load balancer with another server name. If that load balancer
            // routes by name, it answers the agent and fails clients.
            let is_load_balancer = upstream.is_some_and(|upstream| {
                upstream.sources == [Source::LoadBalancer] && upstream.state == HealthState::Ready
            });
            let failed = |problem: String| match is_load_balancer {
                true => anyhow!(
                    "{problem}. This load balancer must route the server name {name} to the apiservers: \
                     change its routes, set `server-name` to its name, or remove it from `load-balancers`"
                ),
                false => anyhow!(problem),
            };
            let inspection = match trust.inspect(&real::RealNet, addr, None).await {
                Ok(inspection) => inspection,
                // The agent routes around an apiserver that does not answer.
                Err(_) if addr != server && !is_load_balancer => {
                    untested.push(addr.to_string());
                    continue;
                }
                Err(error) => bail!(failed(format!("no answer from {addr}: {error:#}"))),
            };
            if let Some(problem) = inspection.rejection.or(inspection.validity_problem) {
                bail!(failed(format!(
                    "the certificate of {addr} would be rejected: {problem}"
                )));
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
        Ok(untested)
    }

    /// Fails if this is kubelet's file and kubelet needs the API server to start the agent. After a
    /// reboot, each would wait for the other.
    pub(crate) fn check_start_order(&self, agent: &Status) -> Result<()> {
        // The sign is the volume with the chart's settings: kubelet makes the link `..data` in volumes that
        // it fills from the API, which a static pod cannot have.
        let is_daemon_set = || {
            let mut holders = listeners_at(agent.admin).into_iter();
            holders.any(|holder| {
                let sign = format!("/proc/{}/root/etc/prismesh/..data", holder.pid);
                Path::new(&sign).exists()
            })
        };
        ensure!(
            !(is_kubelet_file(&self.path) && is_daemon_set()),
            "the agent runs as a DaemonSet, which kubelet cannot start after a reboot without the API"
        );
        Ok(())
    }

    /// The content of a field that is either embedded or a path.
    pub(crate) fn pem(&self, field: &str) -> Result<Option<Vec<u8>>> {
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
        let read = Place::of(&path, None).and_then(|place| place.read(MAX_FILE_BYTES));
        let user = real::Files.user();
        let (_, pem) =
            read.with_context(|| format!("its owner, user {user}, cannot read the file of its {field}; if only root uses the kubeconfig, give it to root"))?;
        Ok(Some(pem))
    }

    /// Copies the file to its backup, which the same users can read.
    pub(super) fn back_up(&mut self) -> Result<()> {
        let (place, bytes) = (
            self.place.with_extension(BACKUP)?,
            self.document.text.as_bytes(),
        );
        self.backup = Some((place.write(bytes, Some(&self.file))?, bytes.into()));
        Ok(())
    }

    pub(super) fn remove_backup(&self) -> Result<()> {
        Ok(self.place.with_extension(BACKUP)?.remove()?)
    }

    /// Copies the kubeconfig's mtime to its backup, so that [`KubeconfigFile::was_rewritten`] can
    /// detect a later edit by another program.
    pub(super) fn mark_as_pointed(&self) -> Result<()> {
        if let Some((backup, _)) = &self.backup {
            backup.set_modified(self.file.metadata()?.modified()?)?;
        }
        Ok(())
    }

    /// Replaces the file atomically, unless another program has changed the file since it was read.
    pub(super) fn replace(&mut self, new: Document) -> Result<()> {
        let old = (&self.file, self.document.text.as_bytes());
        self.file = self.place.replace(old, new.text.as_bytes())?;
        self.document = new;
        Ok(())
    }
}

/// Says what a check has left out; empty if the check was complete.
pub(crate) fn not_tested(untested: &[String]) -> String {
    if untested.is_empty() {
        return String::new();
    }
    format!("; not tested: {}", list(untested))
}
