//! Finds the network namespaces of pods, and runs code in them.
//!
//! A pod can block a system call in its namespace, for example by holding the nftables lock, so
//! callers use a separate thread for each pod. The namespace is reopened for each use, because an
//! open descriptor would keep a deleted pod's namespace alive.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::sched::{CloneFlags, setns, unshare};

/// Where containerd and CRI-O mount the namespaces.
pub(crate) const DIRECTORY: &str = "/run/netns";
const OWN: &str = "/proc/thread-self/ns/net";

/// The names of the pods' network namespaces. Skips others, such as those from `ip netns add`.
pub(crate) fn names() -> io::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    let entries = match fs::read_dir(DIRECTORY) {
        // The directory appears with the first pod.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(names),
        entries => entries?,
    };
    for entry in entries {
        names.extend(
            entry?
                .file_name()
                .into_string()
                .ok()
                .filter(|name| is_of_pod(name)),
        );
    }
    let own = fs::metadata(OWN)?;
    let mut pods = BTreeSet::new();
    for name in names {
        let found = match fs::metadata(Path::new(DIRECTORY).join(&name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            found => found?,
        };
        // All namespaces are on one device. Skip the empty files that former pods have left, and the
        // node's own namespace, which CRI-O mounts here for `hostNetwork` pods.
        if found.dev() == own.dev() && found.ino() != own.ino() {
            pods.insert(name);
        }
    }
    Ok(pods)
}

/// Whether a network namespace is named like a pod's: `cni-*` (containerd) or a UUID (CRI-O).
fn is_of_pod(name: &str) -> bool {
    let is_hex = |part: &str| part.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_uuid = name.split('-').map(str::len).eq([8, 4, 4, 4, 12]) && name.split('-').all(is_hex);
    name.starts_with("cni-") || is_uuid
}

/// Calls `work` in the network namespace `name`, or in the node's if `name` is `None`. Use a
/// disposable thread, because an error may leave the thread in the pod's namespace.
pub(super) fn inside<T>(name: Option<&str>, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let Some(name) = name else {
        return work();
    };
    let node = File::open(OWN)?;
    let pod = File::open(Path::new(DIRECTORY).join(name))?;
    setns(pod, CloneFlags::CLONE_NEWNET)?;
    let result = work();
    setns(node, CloneFlags::CLONE_NEWNET)?;
    result
}

/// Moves this thread to a new, empty namespace, which ends with the thread.
pub(super) fn enter_new() -> io::Result<()> {
    Ok(unshare(CloneFlags::CLONE_NEWNET)?)
}
