//! System uptime: a monotonic clock that is comparable across processes.

use std::time::Duration;

/// The time since this machine has booted; [`None`] without `/proc`.
pub(crate) fn uptime() -> Option<Duration> {
    let times = std::fs::read_to_string("/proc/uptime").ok()?;
    Duration::try_from_secs_f64(times.split(' ').next()?.parse().ok()?).ok()
}
