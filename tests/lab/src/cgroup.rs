//! A cgroup v2 for one program, as systemd and container runtimes give it. Needs root.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result};

use crate::process;

/// Drop this after its process, which removes the cgroup.
pub struct Cgroup(PathBuf);

impl Cgroup {
    pub fn new() -> Result<Cgroup> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let places = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].map(Path::new);
        let is_mounted = |place: &&Path| place.join("cgroup.controllers").exists();
        let root = places.into_iter().find(is_mounted);
        let (pid, number) = (std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        let path = root
            .context("mount cgroup v2 at /sys/fs/cgroup/unified")?
            .join(format!("prismesh-lab-{pid}-{number}"));
        fs::create_dir(&path).with_context(|| format!("cannot create {}", path.display()))?;
        Ok(Cgroup(path))
    }

    /// A command that begins in this cgroup, because a socket stays in the one in which it was created.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = process::command("sh");
        command.args(["-c", r#"echo $$ >"$0/cgroup.procs" && exec "$@""#]);
        command.arg(&self.0).arg(program);
        command
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}
