//! A quota of CPU or of threads for one process, as for a container with limits. Needs root.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::process::Process;

/// The period of the quota in microseconds, which is kubelet's default too.
const PERIOD: f64 = 100_000.0;
const CGROUPS: &str = "/sys/fs/cgroup";

/// Keeps a process in a new cgroup, until this value is dropped. The process then goes to the root
/// cgroup.
#[must_use = "the process runs freely when this is dropped"]
pub struct Quota {
    cgroup: PathBuf,
    pid: String,
}

impl Quota {
    /// Lets the process use this many cores, on average over each period.
    pub fn start(process: &Process, cores: f64) -> Result<Quota> {
        let limit = (cores * PERIOD).round();
        if is_version_2() {
            Quota::new(process, "cpu", "max", &format!("{limit} {PERIOD}"))
        } else {
            Quota::new(process, "cpu", "cfs_quota_us", &limit.to_string())
        }
    }

    /// Lets the process start no thread, as on a node that has run out of process IDs.
    pub fn of_no_new_threads(process: &Process) -> Result<Quota> {
        Quota::new(process, "pids", "max", "0")
    }

    fn new(process: &Process, controller: &str, setting: &str, value: &str) -> Result<Quota> {
        let mut hierarchy = PathBuf::from(CGROUPS);
        if !is_version_2() {
            hierarchy.push(controller);
        }
        let pid = process.pid().to_string();
        let cgroup = hierarchy.join(format!("prismesh-quota-{pid}"));
        fs::create_dir(&cgroup).with_context(|| format!("cannot create {}", cgroup.display()))?;
        let quota = Quota { cgroup, pid };
        let setting = format!("{controller}.{setting}");
        for (file, content) in [(&setting[..], value), ("cgroup.procs", &quota.pid)] {
            let file = quota.cgroup.join(file);
            fs::write(&file, content)
                .with_context(|| format!("cannot write {}", file.display()))?;
        }
        Ok(quota)
    }
}

impl Drop for Quota {
    fn drop(&mut self) {
        // The process may have exited.
        let _ = fs::write(self.cgroup.with_file_name("cgroup.procs"), &self.pid);
        let _ = fs::remove_dir(&self.cgroup);
    }
}

fn is_version_2() -> bool {
    Path::new(CGROUPS).join("cgroup.controllers").exists()
}
