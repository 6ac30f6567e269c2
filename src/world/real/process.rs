//! The resources that this process uses, as the kernel counts them.

use procfs::process::Process;
use procfs::{ProcResult, boot_time_secs, page_size, ticks_per_second};
use rustix::process::{Resource, getrlimit};

use super::on_own_thread;

/// This process's resource usage, from `/proc`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProcessStats {
    /// CPU time in seconds, of user and system together.
    pub cpu_seconds: f64,
    pub resident_bytes: u64,
    pub open_fds: u64,
    /// The soft limit of open file descriptors; [`u64::MAX`] if there is none.
    pub max_fds: u64,
    /// When the process started, in seconds since 1970.
    pub start_time_seconds: f64,
}

impl ProcessStats {
    /// Reads the current values, on a blocking thread, because counting many thousands of
    /// descriptors is slow. [`None`] if no thread can start, or `/proc` cannot be read.
    pub(crate) async fn read() -> Option<ProcessStats> {
        let stats = on_own_thread(ProcessStats::read_blocking).await;
        stats.ok()?.ok()
    }

    fn read_blocking() -> ProcResult<ProcessStats> {
        let process = Process::myself()?;
        let stat = process.stat()?;
        let ticks = ticks_per_second() as f64;
        Ok(ProcessStats {
            cpu_seconds: (stat.utime + stat.stime) as f64 / ticks,
            resident_bytes: stat.rss * page_size(),
            open_fds: process.fd_count()? as u64,
            max_fds: getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX),
            start_time_seconds: boot_time_secs()? as f64 + stat.starttime as f64 / ticks,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn the_kernel_tells_the_resources_of_this_process() {
        let stats = ProcessStats::read_blocking().unwrap();
        assert!(
            stats.cpu_seconds < 3_600.0 && stats.resident_bytes > 1 << 20,
            "{stats:?}"
        );
        assert!(
            stats.open_fds >= 3 && stats.open_fds <= stats.max_fds,
            "{stats:?}"
        );
        let modified = fs::metadata("/proc/self/stat").unwrap().modified().unwrap();
        let now = modified
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap()
            .as_secs_f64();
        assert!(
            stats.start_time_seconds <= now + 2.0 && now - stats.start_time_seconds < 86_400.0,
            "{stats:?} at {now}"
        );
    }
}
