//! kubelet and kube-proxy as they run on this node: their files and their environment.
//!
//! Any user can give a process any name, and any tenant can give a pod any name and any volumes.
//! So a process counts only if root runs it, and a pod only if its namespace is `kube-system`.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// The key of the kubeconfig in kube-proxy's ConfigMap.
pub(crate) const KUBE_PROXY_KEY: &str = "kubeconfig.conf";
/// Where kubeadm and most other installers put kubelet's kubeconfig.
const KUBELET_FILES: [&str; 2] = [
    "/etc/kubernetes/kubelet.conf",
    "/var/lib/kubelet/kubeconfig",
];

/// A process, by its directory in `/proc`. Only root finds these processes.
pub(crate) struct Process(PathBuf);

impl Process {
    /// The running kubelet. A container has another root directory, and does not count.
    pub(crate) fn kubelet() -> Option<Process> {
        Process::all("kubelet").find(|process| is_same_file(&process.0.join("root"), "/".as_ref()))
    }

    /// The process in this node's kube-proxy pod.
    pub(crate) fn kube_proxy() -> Option<Process> {
        let (pod, _) = kube_proxy_pod()?;
        Process::all("kube-proxy").find(|process| process.read("mountinfo").contains(&pod))
    }

    /// The processes of root in this machine's network whose executable has this name.
    fn all(name: &str) -> impl Iterator<Item = Process> {
        let is_wanted = move |process: &PathBuf| {
            let program = fs::read_link(process.join("exe")).unwrap_or_default();
            let program = program.to_string_lossy();
            Path::new(program.trim_end_matches(" (deleted)")).ends_with(name)
                && process.metadata().is_ok_and(|found| found.uid() == 0)
                && is_same_file(&process.join("ns/net"), "/proc/self/ns/net".as_ref())
        };
        entries("/proc").filter(is_wanted).map(Process)
    }

    fn read(&self, file: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.0.join(file)).unwrap_or_default()).into_owned()
    }

    /// The path in the last `FLAG=PATH` or `FLAG PATH`.
    fn path(&self, flag: &str) -> Option<PathBuf> {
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

    /// The variable with this name.
    pub(crate) fn variable(&self, name: &str) -> Option<String> {
        let variables = self.read("environ");
        let mut variables = variables.split('\0');
        variables.find_map(|variable| Some(variable.strip_prefix(name)?.strip_prefix('=')?.into()))
    }
}

/// The path in a flag of the running kubelet.
fn kubelet_path(flag: &str, default: &str) -> PathBuf {
    Process::kubelet()
        .and_then(|kubelet| kubelet.path(flag))
        .unwrap_or(default.into())
}

/// kubelet's kubeconfig; a usual path if kubelet does not run.
pub(crate) fn kubelet_file() -> PathBuf {
    let usual = KUBELET_FILES
        .into_iter()
        .find(|path| Path::new(path).exists());
    kubelet_path("--kubeconfig", usual.unwrap_or(KUBELET_FILES[0]))
}

/// Whether this is kubelet's kubeconfig. kubeadm's name always counts.
pub(crate) fn is_kubelet_file(path: &Path) -> bool {
    path.ends_with("kubelet.conf") || is_same_file(path, &kubelet_file())
}

pub(crate) fn is_bootstrap_file(path: &Path) -> bool {
    path.ends_with("bootstrap-kubelet.conf")
        || is_same_file(path, &kubelet_path("--bootstrap-kubeconfig", ""))
}

/// The copy of kube-proxy's kubeconfig that kubelet keeps for its pod. Good for showing and
/// checking, and never input to a change.
pub(crate) fn kube_proxy_file() -> Option<PathBuf> {
    Some(kube_proxy_pod()?.1)
}

/// The UID and the kubeconfig of the newest pod. The namespace is in the name of the pod's log
/// directory, which is `NAMESPACE_NAME_UID`.
fn kube_proxy_pod() -> Option<(String, PathBuf)> {
    let pods = kubelet_path("--root-dir", "/var/lib/kubelet").join("pods");
    let pod = |logs: PathBuf| {
        let name = logs
            .file_name()?
            .to_str()?
            .strip_prefix("kube-system_kube-proxy-")?;
        let (_, uid) = name.split_once('_')?;
        let file = pods.join(format!(
            "{uid}/volumes/kubernetes.io~configmap/kube-proxy/{KUBE_PROXY_KEY}"
        ));
        Some((file.metadata().ok()?.mtime(), (uid.to_owned(), file)))
    };
    Some(entries("/var/log/pods").filter_map(pod).max()?.1)
}

/// The paths in a directory; none if it cannot be read.
pub(crate) fn entries(directory: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    let id = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    id(one).is_some_and(|one| Some(one) == id(other))
}
