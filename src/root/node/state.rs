//! The root service's directory. Only root writes there, and the agent reads only [`File::Agent`].
//!
//! Everything that the service learns from the operator or from the API is stored here first, so
//! that the service can configure the node while the API is unreachable, even after a reboot.

use std::ffi::OsStr;
use std::fs::{self, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::choices::Choices;
use super::installers::{KEY_OF_ANY_NODE, SERVICE_ACCOUNT_KEYS, first_existing};
use crate::admin::Status;
use crate::config::{AGENT_FILE, Config, MAX_FILE_BYTES, Settings, Sources};
use crate::support::json_file::{self, Undecodable};
use crate::world::real::{Files, Place, Readers, exists};

/// A channel with the agent's current configuration; [`None`] until a valid one has been read. The
/// reconcile loop sends a value whenever it has reread its files, even if nothing changed.
pub(crate) type Reloads = tokio::sync::watch::Receiver<Option<Config>>;

pub(crate) const DIRECTORY: &str = "/var/lib/prismesh-root";
/// How long to wait for a file lock, which is normally held for milliseconds. Without a timeout, a
/// frozen root service could keep the agent from starting.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two attempts to take a lock: about as long as it is normally held.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum File {
    /// The saved options of `prismesh enable` ([`Enrolment`]). The node is enabled if this file
    /// exists.
    Enrolment,
    /// The last valid content of the Secret that holds the gossip keys.
    Secret,
    /// The last known apiserver addresses and control-plane endpoint: see `root::cluster`.
    Cluster,
    /// Exists once the node has joined the Kubernetes cluster. Holds the path of the node's CA
    /// file.
    Joined,
    /// The token with which the agent probes apiservers that refuse anonymous requests.
    ProbeToken,
    /// Exists while an apiserver refuses anonymous probes.
    NeedsToken,
    /// The last DNS answer for the load balancer's name: see `root::service::hosts`.
    LastAnswer,
    /// The key that decrypts the signing keyring, which is stored encrypted in a Secret. Only the
    /// Helm chart's control-plane pods have this file.
    SealingKey,
    /// The last valid content of the operator's config file.
    Accepted,
    /// The validated configuration from which the agent runs, with CA, keys and token.
    Agent,
    /// A copy of the CA certificates that the node's kubeconfig last named.
    Ca,
}

impl File {
    /// The files to delete when the node leaves its cluster. [`File::Joined`] must be last: if the
    /// deletion is interrupted, that file tells the root service to try again.
    pub(crate) const LEARNED: [File; 7] = [
        File::Cluster,
        File::Secret,
        File::ProbeToken,
        File::NeedsToken,
        File::LastAnswer,
        File::Ca,
        File::Joined,
    ];

    pub(crate) fn path(self) -> String {
        let name = match self {
            File::Enrolment => "enrolment.json",
            File::Secret => "secret.json",
            File::Cluster => "cluster.json",
            File::Joined => "joined",
            File::ProbeToken => "probe-token",
            File::NeedsToken => "needs-token",
            File::LastAnswer => "last-answer.json",
            File::SealingKey => "sealing-key",
            File::Accepted => "accepted.yaml",
            File::Agent => return AGENT_FILE.to_owned(),
            File::Ca => "ca.crt",
        };
        format!("{DIRECTORY}/{name}")
    }

    fn mode(self) -> u32 {
        match self {
            File::Secret | File::SealingKey | File::Accepted | File::ProbeToken => 0o600,
            File::Agent => 0o640,
            _ => 0o644,
        }
    }

    pub(crate) fn exists(self) -> Result<bool> {
        Ok(exists(self.path())?)
    }

    /// [`None`] if the file does not exist.
    pub(crate) fn read(self) -> Result<Option<Vec<u8>>> {
        read(&self.path())
    }

    pub(crate) fn read_json<T: DeserializeOwned>(self) -> Result<Option<T>> {
        let Some(json) = self.read()? else {
            return Ok(None);
        };
        json_file::decode(&json).map_err(|error| self.explain(&error))
    }

    /// Like [`File::read_json`], but damaged content counts as no file, so that the caller can replace
    /// it. A failed read and an unknown format are still errors: the content may be valid.
    pub(crate) fn read_unless_damaged<T: DeserializeOwned>(self) -> Result<Option<T>> {
        match json_file::decode(&self.read()?.unwrap_or_default()) {
            Err(Undecodable::Damaged) => Ok(None),
            decoded => decoded.map_err(|error| self.explain(&error)),
        }
    }

    fn explain(self, error: &Undecodable) -> anyhow::Error {
        let remedy = match error {
            Undecodable::Damaged => "run `prismesh enable`",
            Undecodable::UnknownFormat { .. } => {
                "install the newer prismesh that wrote it, or delete the file and run `prismesh enable` with all your flags"
            }
        };
        anyhow!("{} {error}; {remedy}", self.path())
    }

    /// Whether the file has exactly `content`, the expected permissions and the agent's `group`. If
    /// `content` is [`None`], whether the file is absent.
    pub(crate) fn holds(self, content: Option<&[u8]>, group: u32) -> bool {
        let Ok(found) = fs::metadata(self.path()) else {
            return content.is_none();
        };
        found.mode() & 0o777 == self.mode()
            && found.gid() == group
            && self.read().is_ok_and(|old| old.as_deref() == content)
    }
}

/// Holds the write lock on the root service's state directory until it is dropped.
pub(crate) struct Writer {
    _lock: fs::File,
    group: u32,
}

impl Writer {
    /// Takes the write lock, after creating the state directory if it is missing. `group` is the
    /// agent's GID, which becomes the group of the written files.
    pub(crate) async fn lock(group: u32) -> Result<Writer> {
        if fs::create_dir(DIRECTORY).is_ok() {
            fs::set_permissions(DIRECTORY, Permissions::from_mode(0o755))?;
        }
        let _lock = lock(&format!("{DIRECTORY}/.lock")).await?;
        Ok(Writer { _lock, group })
    }

    /// Replaces a file atomically, or removes it if `content` is [`None`]. Returns whether that
    /// changed anything.
    pub(crate) fn write(&self, file: File, content: Option<&[u8]>) -> Result<bool> {
        if file.holds(content, self.group) {
            return Ok(false);
        }
        let path = file.path();
        let readers = Readers::Given {
            mode: file.mode(),
            group: self.group,
        };
        match content {
            Some(content) if content.len() > MAX_FILE_BYTES => Err(ErrorKind::FileTooLarge.into()),
            Some(content) => Place::of(path.as_ref(), None)
                .and_then(|place| place.write(content, readers).map(drop)),
            None => fs::remove_file(&path),
        }
        .with_context(|| format!("cannot write {path}"))?;
        Ok(true)
    }
}

/// The saved options of `prismesh enable`. They are kept when the node leaves its cluster. In a pod
/// of the Helm chart, the root service saves its own flags instead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct Enrolment {
    pub(crate) access: ApiAccess,
    pub(crate) choices: Choices,
    /// False if the `enable` of 0.1.0-rc.2 has written this, which left a local proxy alone. A new
    /// redirect resets connections, which an upgrade must not do.
    #[serde(default)]
    pub(crate) redirects_loopback: bool,
}

/// How the root service authenticates to the Kubernetes API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", rename_all_fields = "kebab-case")]
pub(crate) enum ApiAccess {
    /// With kubelet's kubeconfig. That file does not exist until the node has joined the cluster.
    Machine { kubeconfig: PathBuf },
    /// With the pod's service account. `secret` names the Secret with the gossip keys, in the pod's
    /// namespace. `manages_keys` is true for control-plane pods, which may write that Secret and
    /// decrypt its signing keyring.
    Pod { secret: String, manages_keys: bool },
}

impl Enrolment {
    /// [`None`] if the node is not enabled.
    pub(crate) fn read() -> Result<Option<Enrolment>> {
        File::Enrolment.read_json()
    }

    pub(crate) fn to_json(&self) -> Result<Vec<u8>> {
        Ok(serde_json::to_vec_pretty(self)?)
    }

    pub(crate) fn is_pod(&self) -> bool {
        matches!(self.access, ApiAccess::Pod { .. })
    }

    /// Whether this node is set up as a control-plane node, whether or not an apiserver runs on it.
    pub(crate) fn is_of_control_plane(&self) -> Result<bool> {
        if let ApiAccess::Pod { manages_keys, .. } = self.access {
            return Ok(manages_keys);
        }
        let given = self.choices.service_account_key.as_deref();
        let key = given.or(first_existing(SERVICE_ACCOUNT_KEYS)?);
        Ok(key.is_some_and(|path| path != Path::new(KEY_OF_ANY_NODE) && !is_deleted(path)))
    }

    pub(crate) fn has_credentials(&self) -> bool {
        match &self.access {
            ApiAccess::Machine { kubeconfig } => !is_deleted(kubeconfig),
            ApiAccess::Pod { .. } => true,
        }
    }

    /// Whether the node has left its cluster: both its kubeconfig and its CA file are deleted, as
    /// by `kubeadm reset`. A missing kubeconfig is not enough, because operators delete it to renew
    /// an expired certificate.
    pub(crate) fn has_left(&self) -> bool {
        let Ok(Some(ca_file)) = File::Joined.read() else {
            return false;
        };
        !self.has_credentials() && is_deleted(OsStr::from_bytes(&ca_file).as_ref())
    }
}

/// Whether `path` is certainly absent. False for a dangling symlink and for other I/O errors.
pub(crate) fn is_deleted(path: &Path) -> bool {
    fs::symlink_metadata(path).is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

/// The configuration from which the agent runs.
pub(crate) async fn agent_config() -> Result<Config> {
    let sources = Sources::from_process(Some(AGENT_FILE.into()), Settings::default());
    Ok(sources.load(&Files).await?)
}

/// Fetches the local agent's status over its Unix socket.
pub(crate) async fn agent_status() -> Result<Status> {
    super::status::ask(&agent_config().await?).await
}

/// The CA and the keys that the root service last gave the agent. They stay in force if their sources
/// fail, so they are read even beside the settings of a newer build.
#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct AgentCredentials {
    pub(crate) ca_data: Option<String>,
    pub(crate) keyring_data: Option<String>,
}

impl AgentCredentials {
    /// Empty if the agent's file is missing or damaged.
    pub(crate) fn read() -> Result<AgentCredentials> {
        let is_too_large = |error: &io::Error| error.kind() == ErrorKind::FileTooLarge;
        let text = match File::Agent.read() {
            Err(error) if error.downcast_ref().is_some_and(is_too_large) => Vec::new(),
            read => read?.unwrap_or_default(),
        };
        Ok(AgentCredentials::parse(&text))
    }

    pub(crate) fn parse(yaml: &[u8]) -> AgentCredentials {
        serde_saphyr::from_slice_with_options(yaml, crate::support::yaml::options())
            .unwrap_or_default()
    }
}

/// The settings in a file; none if the file does not exist.
pub(crate) fn read_settings(path: &str) -> Result<Settings> {
    let text = read(path)?.unwrap_or_default();
    Ok(Settings::from_yaml(path.as_ref(), &text)?)
}

/// Reads a regular file without following another user's links; [`None`] if it does not exist.
pub(crate) fn read(path: &str) -> Result<Option<Vec<u8>>> {
    match Place::of(path.as_ref(), None).and_then(|place| place.read(MAX_FILE_BYTES)) {
        Ok((_, content)) => Ok(Some(content)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {path}")),
    }
}

/// Takes an exclusive lock on a file that only root can open. Locking the directory instead would
/// let any user hold the lock.
pub(crate) async fn lock(path: &str) -> Result<fs::File> {
    let file = Place::of(path.as_ref(), None)
        .and_then(|place| Ok(place.open(rustix::fs::OFlags::CREATE)?))
        .with_context(|| format!("cannot open {path}"))?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    while Instant::now() < deadline {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) => sleep(LOCK_POLL_INTERVAL).await,
            Err(error) => bail!("cannot lock {path}: {error}"),
        }
    }
    bail!("another prismesh process holds the lock {path}")
}
