//! A CPU quota for one process, as for a container with a CPU limit. Needs root.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::process::Process;

/// The period of the quota in microseconds, which is kubelet's default too.
const PERIOD: f64 = 100_000.0;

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
        let version_1 = Path::new("/sys/fs/cgroup/cpu");
        let (hierarchy, file, content) = if version_1.join("cpu.cfs_quota_us").exists() {
            (version_1, "cpu.cfs_quota_us", limit.to_string())
        } else {
            let version_2 = Path::new("/sys/fs/cgroup");
            (version_2, "cpu.max", format!("{limit} {PERIOD}"))
        };
        let pid = process.pid().to_string();
        let cgroup = hierarchy.join(format!("prismesh-quota-{pid}"));
        fs::create_dir(&cgroup).with_context(|| format!("cannot create {}", cgroup.display()))?;
        let quota = Quota { cgroup, pid };
        for (file, content) in [(file, &content), ("cgroup.procs", &quota.pid)] {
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
