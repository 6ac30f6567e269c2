//! The clients of the API that run on this node: their files and their environment.
//!
//! Any user can give a process any name, and any tenant can give a pod any name and any volumes.
//! So a process counts only if root runs it, and a pod only if its namespace is `kube-system`.
//!
//! That only keeps reports accurate: a user's process passes for root's once it starts a
//! set-user-ID program. So nothing that a [`Process`] names may be run or edited. Its files are read
//! only as a [`ClientFile`](super::client_file::ClientFile), which loads no credentials.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use ipnet::IpNet;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};

use super::installers::kubelet_kubeconfig;
use crate::config::{Host, HostPort};
use crate::world::real::reaches;
use crate::world::real::socket_table::is_client_of;

/// The key of the kubeconfig in kube-proxy's ConfigMap.
const KUBE_PROXY_KEY: &str = "kubeconfig.conf";

/// A process, identified by its directory in `/proc`. Finding a process needs `CAP_SYS_PTRACE`,
/// which CLI commands have and the root service lacks.
pub(crate) struct Process(PathBuf);

impl Process {
    /// Finds the host's kubelet. Ignores processes with another root directory, PID namespace or
    /// user namespace, which are containers. The mount namespace may differ, as systemd can unshare
    /// it.
    pub(crate) fn kubelet() -> Option<Process> {
        let own = Path::new("/proc/self");
        Process::all("kubelet").find(|process| {
            ["root", "ns/pid", "ns/user"]
                .iter()
                .all(|file| is_same_file(&process.0.join(file), &own.join(file)))
        })
    }

    /// The process in this node's kube-proxy pod.
    pub(crate) fn kube_proxy() -> Option<Process> {
        let (pod, _) = kube_proxy_pod()?;
        Process::all("kube-proxy").find(|process| process.read("mountinfo").contains(&pod))
    }

    /// Finds the processes of the static pod `name` that have the host's `file` mounted.
    ///
    /// A malicious `hostNetwork` pod with the same program name and mounts can appear in the result
    /// too. It cannot hide the real process, and none of its files is opened.
    pub(crate) fn in_static_pod(name: &str, file: &str) -> Vec<Process> {
        let pods = system_pods(name);
        let processes = Process::all(name).filter(|process| {
            let mounts = process.read("mountinfo");
            mounts.contains(&format!(" {file} ")) && pods.iter().any(|uid| mounts.contains(uid))
        });
        processes.collect()
    }

    fn all(name: &str) -> impl Iterator<Item = Process> {
        entries("/proc")
            .map(Process)
            .filter(move |process| process.runs(name))
    }

    /// Whether the process runs the executable `name` as root, in the host's network namespace.
    fn runs(&self, name: &str) -> bool {
        let program = fs::read_link(self.0.join("exe")).unwrap_or_default();
        let program = program.to_string_lossy();
        Path::new(program.trim_end_matches(" (deleted)")).ends_with(name)
            && self.0.metadata().is_ok_and(|found| found.uid() == 0)
            && is_same_file(&self.0.join("ns/net"), "/proc/self/ns/net".as_ref())
    }

    fn read(&self, file: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.0.join(file)).unwrap_or_default()).into_owned()
    }

    /// The path given by the last `FLAG=PATH` or `FLAG PATH` on the process's command line.
    pub(crate) fn path(&self, flag: &str) -> Option<PathBuf> {
        let line = self
            .read("cmdline")
            .replace(&format!("\0{flag}="), &format!("\0{flag}\0"));
        let (_, rest) = line.rsplit_once(&format!("\0{flag}\0"))?;
        Some(
            fs::read_link(self.0.join("cwd"))
                .ok()?
                .join(rest.split('\0').next()?),
        )
    }

    fn pid(&self) -> Result<i32> {
        Ok(self.0.strip_prefix("/proc")?.to_string_lossy().parse()?)
    }

    /// Whether the process has dialled one of the agent's `listeners` directly. A redirected
    /// connection does not count, because its socket keeps the original destination.
    pub(crate) fn is_connected_to(&self, listeners: &[SocketAddr]) -> bool {
        let is_agent = |server| reaches(server, listeners);
        self.pid().is_ok_and(|pid| is_client_of(pid, is_agent))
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
        ensure!(
            self.variable("https_proxy").is_empty()
                || is_exempt(server, &self.variable("no_proxy")),
            "its HTTPS_PROXY bypasses the agent; add {} to its NO_PROXY",
            server.host
        );
        Ok(())
    }

    /// Reads an environment variable of the process; empty if it is not set. The upper-case name
    /// takes priority, as in Go's proxy settings.
    fn variable(&self, name: &str) -> String {
        let variables = self.read("environ");
        for wanted in [name.to_uppercase().as_str(), name] {
            for (name, value) in variables
                .split('\0')
                .filter_map(|variable| variable.split_once('='))
            {
                if name == wanted && !value.is_empty() {
                    return value.to_owned();
                }
            }
        }
        String::new()
    }
}

/// The path that the running kubelet was given in `flag`, or else `default`.
fn kubelet_path(flag: &str, default: &Path) -> PathBuf {
    Process::kubelet()
        .and_then(|kubelet| kubelet.path(flag))
        .unwrap_or(default.into())
}

/// The kubeconfig that the running kubelet seems to use, or else an installer's. Use this file only
/// to check where kubelet connects, never to configure the node.
pub(crate) fn kubelet_file() -> PathBuf {
    kubelet_path("--kubeconfig", kubelet_kubeconfig())
}

/// The host path of kube-proxy's kubeconfig, in the ConfigMap volume of its pod. Use this file only
/// to check where kube-proxy connects, never to configure the node.
pub(crate) fn kube_proxy_file() -> Option<PathBuf> {
    Some(kube_proxy_pod()?.1)
}

/// The UID and the kubeconfig path of this node's newest kube-proxy pod.
fn kube_proxy_pod() -> Option<(String, PathBuf)> {
    let directory = kubelet_path("--root-dir", Path::new("/var/lib/kubelet")).join("pods");
    let pods = system_pods("kube-proxy").into_iter().filter_map(|uid| {
        let file = directory.join(format!(
            "{uid}/volumes/kubernetes.io~configmap/kube-proxy/{KUBE_PROXY_KEY}"
        ));
        Some((file.metadata().ok()?.mtime(), (uid, file)))
    });
    Some(pods.max()?.1)
}

/// The UIDs of a program's pods in `kube-system`. A pod's log directory is `NAMESPACE_NAME_UID`.
fn system_pods(program: &str) -> Vec<String> {
    let prefix = format!("kube-system_{program}-");
    let uids = entries("/var/log/pods").filter_map(|logs| {
        let rest = logs.file_name()?.to_str()?.strip_prefix(&prefix)?;
        Some(rest.split_once('_')?.1.to_owned())
    });
    uids.collect()
}

/// The paths in a directory; none if it cannot be read.
pub(crate) fn entries(directory: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

pub(crate) fn is_same_file(one: &Path, other: &Path) -> bool {
    let id = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    id(one).is_some_and(|first| Some(first) == id(other))
}

/// Whether a Go program with this value of `NO_PROXY` bypasses its HTTP proxy for this server. As
/// in Go, a host name is not resolved, so it never matches an IP address in the list.
fn is_exempt(HostPort { host, port }: &HostPort, no_proxy: &str) -> bool {
    let list = format!("localhost,127.0.0.0/8,::1,{no_proxy}").to_lowercase();
    list.split(',').enumerate().any(|(position, entry)| {
        let entry = entry.trim();
        let entry = entry.strip_suffix(&format!(":{port}")).unwrap_or(entry);
        let domain = entry.trim_start_matches(['*', '.']);
        entry == "*"
            || match host {
                Host::Ip(ip) => {
                    entry.trim_matches(['[', ']']).parse() == Ok(*ip)
                        || entry
                            .parse()
                            .is_ok_and(|network: IpNet| network.contains(ip))
                }
                // `example.com` also matches `api.example.com`. Only the built-in entry
                // `localhost`, at position 0 of `list`, matches no subdomains.
                Host::Name(name) => {
                    name == entry || position > 0 && name.ends_with(&format!(".{domain}"))
                }
            }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_is_read_as_go_reads_it() {
        for (address, no_proxy, expected) in [
            ("localhost:7445", "", true),
            ("a.localhost:7445", "", false),
            ("127.0.0.2:7445", "", true),
            ("[::1]:7445", "", true),
            ("api.internal:7445", "127.0.0.1,", false),
            ("api.internal:7445", "*", true),
            ("api.internal:7445", "x, API.internal:7445", true),
            ("api.internal:7445", "api.internal:443", false),
            ("api.internal:7445", "internal", true),
            ("api.internal:7445", "*.internal", true),
            ("api.internal:7445", ".api.internal,ternal", false),
            ("10.0.0.1:7445", "10.0.0.0/8", true),
            ("10.0.0.1:7445", "10.0.0.2", false),
            ("[fd00::1]:7445", "[fd00::1]:7445", true),
        ] {
            let is_exempt = is_exempt(&address.parse().unwrap(), no_proxy);
            assert_eq!(is_exempt, expected, "{address} with {no_proxy}");
        }
    }
}
