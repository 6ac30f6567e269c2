//! Finds the apiserver's process, so that no other user's process can pass for it.
//!
//! It starts from the socket that accepts the apiserver's connections. The process must have that socket's
//! user and network. Among those, it is the one that holds the socket. Only a reader that may trace the
//! process sees that, which the root service may not. So the name decides otherwise.

use std::collections::btree_map::{BTreeMap, Entry};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use procfs::process::{FDTarget, Process, Status, all_processes_with_root};

use crate::world::real::datagram::is_own_address;
use crate::world::real::socket_table::{Listening, listener_at, listener_bound_to};

/// The processes that contain an apiserver: the usual one, that of k3s, and that of MicroK8s.
const NAMES: [&str; 3] = ["kube-apiserver", K3S, "kubelite"];
const K3S: &str = "k3s-server";
/// Each of those has more threads. A setuid program, which any user can start under any name, has fewer.
const MIN_THREADS: u64 = 5;

pub(super) struct Apiserver {
    /// A handle that does not follow a reuse of the process ID.
    pub(super) process: Process,
    /// The address and its socket, if they are in this process's network.
    listener: Option<(SocketAddr, Listening)>,
}

/// How a process has one of the [`NAMES`]. The later variant is the better evidence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Name {
    Own,
    /// With `--log`, k3s starts `/proc/self/exe`, and only waits for it (pkg/cli/cmds/log_linux.go).
    OfParent,
}

impl Name {
    fn of(status: &Status, proc: &Path) -> Option<Name> {
        if status.threads < MIN_THREADS {
            return None;
        }
        if status.name != "exe" {
            return NAMES.contains(&&*status.name).then_some(Name::Own);
        }
        let parent = Process::new_with_root(proc.join(status.ppid.to_string()));
        let parent = parent.and_then(|parent| parent.status()).ok()?;
        (parent.name == K3S && parent.ruid == status.ruid).then_some(Name::OfParent)
    }
}

/// Identifies a network namespace.
type Network = u64;

impl Apiserver {
    pub(super) fn find(proc: &Path, address: SocketAddr) -> Result<Apiserver> {
        let is_here = is_own_address(address)?;
        let found = match is_here {
            true => network(&Process::myself()?).zip(listener_at(address)?),
            false => listener_in_container(proc, address)?,
        };
        let (its_network, listener) =
            found.with_context(|| format!("no process on this machine listens at {address}"))?;

        let mut candidates = Vec::new();
        for process in processes(proc)? {
            if let Ok(status) = process.status()
                && [status.ruid, status.euid] == [listener.user; 2]
                && network(&process) == Some(its_network)
            {
                let evidence = (holds(&process, listener), Name::of(&status, proc));
                candidates.extend((evidence != (false, None)).then_some((evidence, process)));
            }
        }
        let best = candidates.iter().map(|(evidence, _)| *evidence).max();
        candidates.retain(|(evidence, _)| Some(*evidence) == best);
        match candidates.pop() {
            None => bail!("the process that listens at {address} is not visible"),
            Some(_) if !candidates.is_empty() => bail!("several processes may listen at {address}"),
            Some((_, process)) => Ok(Apiserver {
                process,
                listener: is_here.then_some((address, listener)),
            }),
        }
    }

    /// While the apiserver is down, any user can listen at its port. That process must cease to count
    /// when the apiserver is back.
    pub(super) fn still_listens(&self) -> bool {
        self.listener.is_none_or(|(address, listener)| {
            listener_at(address).is_ok_and(|now| now == Some(listener))
        })
    }
}

fn processes(proc: &Path) -> Result<impl Iterator<Item = Process>> {
    // A process that has just ended is an error.
    Ok(all_processes_with_root(proc)?.flatten())
}

/// The listener of an apiserver that has a network of its own. Any user can create a network, and bind
/// any address in it, so only root's listener counts.
fn listener_in_container(proc: &Path, address: SocketAddr) -> Result<Option<(Network, Listening)>> {
    let mut listeners = BTreeMap::new();
    for process in processes(proc)? {
        if let Some(network) = network(&process)
            && let Entry::Vacant(entry) = listeners.entry(network)
        {
            entry.insert(listener_bound_to(&process, address)?);
        }
    }
    let mut of_root = listeners.into_iter().filter_map(|(network, listener)| {
        Some((network, listener.filter(|listener| listener.user == 0)?))
    });
    Ok(of_root.next().filter(|_| of_root.next().is_none()))
}

/// Each network has its own files in `net`, with their own inodes (`proc_register` in Linux's
/// fs/proc/generic.c). Unlike `ns/net`, they are open to all.
fn network(process: &Process) -> Option<Network> {
    let file = process.open_relative("net/sockstat").ok()?;
    Some(file.metadata().ok()?.ino())
}

fn holds(process: &Process, listener: Listening) -> bool {
    let mut descriptors = process.fd().into_iter().flatten().flatten();
    descriptors
        .any(|open| matches!(open.target, FDTarget::Socket(inode) if inode == listener.inode))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_process_counts_only_while_it_listens() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (proc, address) = (Path::new("/proc"), listener.local_addr().unwrap());
        // A child of another test holds the socket too, until it has started its program.
        let found = (0..100)
            .find_map(|_| Apiserver::find(proc, address).ok())
            .unwrap();
        assert_eq!(found.process.pid.unsigned_abs(), std::process::id());
        assert!(found.still_listens());

        rustix::net::shutdown(&listener, rustix::net::Shutdown::Both).unwrap();
        assert!(!found.still_listens());
        let error = Apiserver::find(proc, address).err().unwrap().to_string();
        assert!(error.contains("no process on this machine"), "{error}");
    }

    #[test]
    fn the_child_of_k3s_counts_instead_of_its_parent() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proc = tempfile::tempdir().unwrap();
        let own = std::fs::read_to_string("/proc/self/status").unwrap();
        let found_after = |pid: i32, name: &str, parent: i32| {
            let directory = proc.path().join(pid.to_string());
            std::fs::create_dir(&directory).unwrap();
            std::os::unix::fs::symlink("/proc/self/net", directory.join("net")).unwrap();
            // The last line of a key counts.
            let status = format!("{own}Name:\t{name}\nPPid:\t{parent}\nThreads:\t9\n");
            std::fs::write(directory.join("status"), status).unwrap();
            let found = Apiserver::find(proc.path(), listener.local_addr().unwrap());
            found.ok().map(|found| found.process.pid)
        };
        assert_eq!(found_after(10, "runc", 1), None);
        assert_eq!(found_after(11, "exe", 10), None);
        assert_eq!(found_after(20, "k3s-server", 1), Some(20));
        assert_eq!(found_after(21, "exe", 20), Some(21));
    }
}
