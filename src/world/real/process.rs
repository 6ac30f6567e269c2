//! The resources that this process uses, as the kernel counts them.

use std::fs;

use rustix::param::{clock_ticks_per_second, page_size};
use rustix::process::{Resource, getrlimit};

/// What `/proc` says of this process.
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
    /// descriptors is slow. [`None`] if `/proc` cannot be read.
    pub(crate) async fn read() -> Option<ProcessStats> {
        #[expect(
            clippy::disallowed_methods,
            reason = "the real seam: blocking work belongs on a thread of its own"
        )]
        let stats = tokio::task::spawn_blocking(ProcessStats::read_blocking).await;
        stats.ok()?
    }

    fn read_blocking() -> Option<ProcessStats> {
        let stat = fs::read_to_string("/proc/self/stat").ok()?;
        // The fields are numbered as in proc_pid_stat(5). Field 2 is the program's name in
        // parentheses, which may itself contain spaces and parentheses.
        let (_, fields) = stat.rsplit_once(')')?;
        let field = |number: usize| {
            fields
                .split_whitespace()
                .nth(number - 3)?
                .parse::<u64>()
                .ok()
        };
        let ticks = |number| Some(field(number)? as f64 / clock_ticks_per_second() as f64);
        let system = fs::read_to_string("/proc/stat").ok()?;
        let boot = system
            .lines()
            .find_map(|line| line.strip_prefix("btime ")?.parse::<u64>().ok())?;
        Some(ProcessStats {
            cpu_seconds: ticks(14)? + ticks(15)?,
            resident_bytes: field(24)? * page_size() as u64,
            open_fds: fs::read_dir("/proc/self/fd").ok()?.count() as u64,
            max_fds: getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX),
            start_time_seconds: boot as f64 + ticks(22)?,
        })
    }
}

#[cfg(test)]
mod tests {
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
