//! The clients of the API that run on this node: their files and their environment.
//!
//! Any user can give a process any name, and any tenant can give a pod any name and any volumes.
//! So a process counts only if root runs it, and a pod only if its namespace is `kube-system`.
//!
//! That only keeps reports accurate: a user's process passes for root's once it starts a
//! set-user-ID program. So nothing that a [`Process`] names may be run or edited. Its kubeconfig is read
//! only as a [`ClientFile`](super::client_file::ClientFile), which loads no credentials.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;

use super::installers::kubelet_kubeconfig;
use super::kubeconfig_file::{Field, first_document};
use super::proxy_variables::is_exempt;
use crate::config::{HostPort, MAX_FILE_BYTES};
use crate::world::real::socket_table::servers_of;
use crate::world::real::{Place, exists, reaches};

/// The key of the kubeconfig in kube-proxy's ConfigMap.
const KUBE_PROXY_KEY: &str = "kubeconfig.conf";

/// A process, identified by its directory in `/proc`. Finding a process needs `CAP_SYS_PTRACE`,
/// which CLI commands have and the root service lacks.
pub(crate) struct Process(PathBuf);

impl Process {
    /// Finds the host's kubelet. Ignores processes with another root directory, PID namespace or
    /// user namespace, which are containers. The mount namespace may differ, as systemd can unshare
    /// it.
    pub(crate) fn kubelet() -> Result<Option<Process>> {
        for process in Process::all("kubelet")? {
            if process.shares("root")? && process.shares("ns/pid")? && process.shares("ns/user")? {
                return Ok(Some(process));
            }
        }
        Ok(None)
    }

    /// The process in this node's kube-proxy pod.
    pub(crate) fn kube_proxy() -> Result<Option<Process>> {
        let Some((pod, _)) = kube_proxy_pod()? else {
            return Ok(None);
        };
        for process in Process::all("kube-proxy")? {
            if process.read("mountinfo")?.contains(&pod) {
                return Ok(Some(process));
            }
        }
        Ok(None)
    }

    /// Finds the processes of the static pod `name` that have the host's `file` mounted.
    ///
    /// A malicious `hostNetwork` pod with the same program name and mounts can appear in the result
    /// too. It cannot hide the real process, and none of its files is opened.
    pub(crate) fn in_static_pod(name: &str, file: &str) -> Result<Vec<Process>> {
        let (pods, mut found) = (system_pods(name)?, Vec::new());
        for process in Process::all(name)? {
            let mounts = process.read("mountinfo")?;
            if mounts.contains(&format!(" {file} ")) && pods.iter().any(|uid| mounts.contains(uid))
            {
                found.push(process);
            }
        }
        Ok(found)
    }

    fn all(name: &str) -> Result<Vec<Process>> {
        let mut found = Vec::new();
        for process in entries("/proc".as_ref())?.into_iter().map(Process) {
            if process
                .runs(name)
                .with_context(|| format!("cannot look for {name}"))?
            {
                found.push(process);
            }
        }
        Ok(found)
    }

    /// Whether the process runs the executable `name` as root, in the host's network namespace.
    fn runs(&self, name: &str) -> io::Result<bool> {
        let program = if_visible(fs::read_link(self.0.join("exe")))?.unwrap_or_default();
        let program = program.to_string_lossy();
        Ok(
            Path::new(program.trim_end_matches(" (deleted)")).ends_with(name)
                && if_visible(self.0.metadata())?.is_some_and(|found| found.uid() == 0)
                && self.shares("ns/net")?,
        )
    }

    /// Whether a link in `/proc` leads to the same place as that of this process.
    fn shares(&self, link: &str) -> io::Result<bool> {
        is_same_file(&self.0.join(link), &Path::new("/proc/self").join(link))
    }

    fn read(&self, file: &str) -> Result<String> {
        let path = self.0.join(file);
        let content = if_visible(fs::read(&path))
            .with_context(|| format!("cannot read {}", path.display()))?;
        Ok(String::from_utf8_lossy(&content.unwrap_or_default()).into_owned())
    }

    /// The path given by the last `FLAG=PATH` or `FLAG PATH` on the process's command line.
    fn path(&self, flag: &str) -> Result<Option<PathBuf>> {
        let line = self
            .read("cmdline")?
            .replace(&format!("\0{flag}="), &format!("\0{flag}\0"));
        let Some((_, rest)) = line.rsplit_once(&format!("\0{flag}\0")) else {
            return Ok(None);
        };
        let directory = if_visible(fs::read_link(self.0.join("cwd")))?;
        let value = rest.split('\0').next().filter(|value| !value.is_empty());
        Ok(directory
            .zip(value)
            .map(|(directory, value)| directory.join(value)))
    }

    fn pid(&self) -> Result<i32> {
        Ok(self.0.strip_prefix("/proc")?.to_string_lossy().parse()?)
    }

    /// Whether the process has dialled one of the agent's `listeners` directly. A redirected
    /// connection does not count, because its socket keeps the original destination.
    pub(crate) fn is_connected_to(&self, listeners: &[SocketAddr]) -> Result<bool> {
        for server in servers_of(self.pid()?).context("cannot list the sockets")? {
            if reaches(server, listeners)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Sends SIGTERM. Succeeds if the process has already exited.
    pub(crate) fn terminate(&self) -> Result<()> {
        let pid = Pid::from_raw(self.pid()?).context("not a process")?;
        match kill_process(pid, Signal::TERM) {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Fails if the process would connect to an HTTP proxy instead of this server.
    pub(crate) fn check_no_proxy(&self, server: &HostPort) -> Result<()> {
        let environment = self.read("environ")?;
        ensure!(
            variable(&environment, "https_proxy").is_empty()
                || is_exempt(server, variable(&environment, "no_proxy")),
            "its HTTPS_PROXY bypasses the agent; add {} to its NO_PROXY",
            server.host
        );
        Ok(())
    }
}

/// The value of a variable; empty if it is not set. The upper-case name takes priority, as in Go's
/// proxy settings.
fn variable<'a>(environment: &'a str, name: &str) -> &'a str {
    for wanted in [name.to_uppercase().as_str(), name] {
        for (name, value) in environment
            .split('\0')
            .filter_map(|variable| variable.split_once('='))
        {
            if name == wanted && !value.is_empty() {
                return value;
            }
        }
    }
    ""
}

/// systemd may not be running, for example when the package is removed in a chroot.
pub(crate) fn has_systemd() -> io::Result<bool> {
    exists("/run/systemd/system")
}

/// The path that the running kubelet was given in `flag`.
fn kubelet_path(flag: &str) -> Result<Option<PathBuf>> {
    Process::kubelet()?.map_or(Ok(None), |kubelet| kubelet.path(flag))
}

/// The kubeconfig that the running kubelet seems to use, or else an installer's. Use this file only
/// to check where kubelet connects, never to configure the node.
pub(crate) fn kubelet_file() -> Result<PathBuf> {
    match kubelet_path("--kubeconfig")? {
        Some(named) => Ok(named),
        None => Ok(kubelet_kubeconfig()?.into()),
    }
}

/// The host path of kube-proxy's kubeconfig, in the ConfigMap volume of its pod. Use this file only
/// to check where kube-proxy connects, never to configure the node.
pub(crate) fn kube_proxy_file() -> Result<Option<PathBuf>> {
    Ok(kube_proxy_pod()?.map(|(_, file)| file))
}

/// The UID and the kubeconfig path of this node's newest kube-proxy pod.
fn kube_proxy_pod() -> Result<Option<(String, PathBuf)>> {
    let root = kubelet_path("--root-dir")?.unwrap_or("/var/lib/kubelet".into());
    let mut pods = Vec::new();
    for uid in system_pods("kube-proxy")? {
        let file = root.join(format!(
            "pods/{uid}/volumes/kubernetes.io~configmap/kube-proxy/{KUBE_PROXY_KEY}"
        ));
        if let Some(found) = if_visible(file.metadata())? {
            pods.push((found.mtime(), (uid, file)));
        }
    }
    Ok(pods.into_iter().max().map(|(_, pod)| pod))
}

/// The UIDs of a program's pods in `kube-system`. A pod's log directory is `NAMESPACE_NAME_UID`.
fn system_pods(program: &str) -> Result<Vec<String>> {
    let prefix = format!("kube-system_{program}-");
    let uids = entries(&pod_logs_dir()?)?.into_iter().filter_map(|logs| {
        let rest = logs.file_name()?.to_str()?.strip_prefix(&prefix)?;
        Some(rest.split_once('_')?.1.to_owned())
    });
    Ok(uids.collect())
}

/// kubelet's setting `podLogsDir`. Its drop-in files override its main file, in the order of their paths.
fn pod_logs_dir() -> Result<PathBuf> {
    #[derive(Default, Deserialize)]
    #[serde(default, rename_all = "camelCase")]
    struct KubeletConfiguration {
        pod_logs_dir: Field,
    }

    let mut files = Vec::new();
    let mut directories = Vec::from_iter(kubelet_path("--config-dir")?);
    while let Some(directory) = directories.pop() {
        for entry in entries(&directory)? {
            if if_visible(entry.symlink_metadata())?.is_some_and(|found| found.is_dir()) {
                directories.push(entry);
            } else if entry
                .extension()
                .is_some_and(|extension| extension == "conf")
            {
                files.push(entry);
            }
        }
    }
    files.sort();
    files.insert(
        0,
        kubelet_path("--config")?.unwrap_or("/var/lib/kubelet/config.yaml".into()),
    );

    for path in files.iter().rev() {
        let read = || {
            let file =
                if_visible(Place::of(path, None).and_then(|place| place.read(MAX_FILE_BYTES)))?;
            let text = file.map(|(_, text)| text).unwrap_or_default();
            anyhow::Ok(first_document::<KubeletConfiguration>(&text)?.pod_logs_dir)
        };
        let setting = read().with_context(|| format!("cannot read {}", path.display()))?;
        if let Some(directory) = setting.get() {
            return Ok(directory.into());
        }
    }
    Ok("/var/log/pods".into())
}

/// The paths in a directory; none if it is not visible.
fn entries(directory: &Path) -> Result<Vec<PathBuf>> {
    let list = || -> io::Result<Vec<PathBuf>> {
        let entries = if_visible(fs::read_dir(directory))?.into_iter().flatten();
        entries.map(|entry| Ok(entry?.path())).collect()
    };
    list().with_context(|| format!("cannot list {}", directory.display()))
}

pub(crate) fn is_same_file(one: &Path, other: &Path) -> io::Result<bool> {
    let id = |path: &Path| {
        io::Result::Ok(if_visible(path.metadata())?.map(|found| (found.dev(), found.ino())))
    };
    let first = id(one)?;
    Ok(first.is_some() && first == id(other)?)
}

/// [`None`] if a file is absent or forbidden, as when its process has ended or belongs to another user.
fn if_visible<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    use ErrorKind::{NotADirectory, NotFound, PermissionDenied};
    match result {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory | PermissionDenied) => {
            Ok(None)
        }
        Err(error) if Errno::from_io_error(&error) == Some(Errno::SRCH) => Ok(None),
        result => result.map(Some),
    }
}
