//! A clock that processes share, and that nobody can set.

use std::fs::read_to_string;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A moment, as the time since one boot of this machine.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Uptime {
    boot: String,
    seconds: f64,
}

impl Uptime {
    /// [`None`] without `/proc`.
    pub(crate) fn now() -> Option<Uptime> {
        let boot = read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        let times = read_to_string("/proc/uptime").ok()?;
        Some(Uptime {
            boot: boot.trim().to_owned(),
            seconds: times.split(' ').next()?.parse().ok()?,
        })
    }

    /// [`None`] for a moment of another boot.
    pub(crate) fn elapsed(&self) -> Option<Duration> {
        let now = Uptime::now().filter(|now| now.boot == self.boot)?;
        Duration::try_from_secs_f64(now.seconds - self.seconds).ok()
    }
}
