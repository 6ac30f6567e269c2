//! Counters of the kernel for a process and for the machine.

use std::net::SocketAddr;
use std::thread::available_parallelism;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::time::ClockId;
use nix::unistd::{Pid, getpgid};
use procfs::process::{Process, all_processes};
use procfs::{Current as _, CurrentSI as _, KernelStats, LoadAverage};

/// Memory of a process in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Memory {
    /// Shared pages count proportionally (`Pss`).
    pub proportional: u64,
    /// Shared pages count in full (`Rss`).
    pub resident: u64,
    /// The part of `proportional` that is not a copy of a file, and that the kernel therefore
    /// cannot drop (`Pss_Anon`).
    pub anonymous: u64,
}

/// CPU time of a process: user and system, of all threads that it has had.
///
/// Its clock counts the scheduler's nanoseconds. /proc/PID/stat rounds to 10 ms, which is all that
/// an idle agent uses in 10 s.
pub fn cpu(pid: u32) -> Result<Duration> {
    let time = ClockId::pid_cpu_clock_id(Pid::from_raw(pid.try_into()?)).and_then(ClockId::now);
    Ok(time
        .with_context(|| format!("process {pid} has exited"))?
        .into())
}

/// The number of voluntary context switches of a process, summed over the threads that still exist.
pub fn wake_ups(pid: u32) -> Result<u64> {
    let threads = Process::new(pid.try_into()?)?.tasks()?.flatten();
    // A thread may end meanwhile.
    let counts = threads.filter_map(|thread| thread.status().ok()?.voluntary_ctxt_switches);
    Ok(counts.sum())
}

/// The processes of a process group.
pub fn group(leader: u32) -> Result<Vec<u32>> {
    let leader = Pid::from_raw(leader.try_into()?);
    Ok(all_processes()?
        .flatten()
        .filter(|process| getpgid(Some(Pid::from_raw(process.pid))) == Ok(leader))
        .map(|process| process.pid.unsigned_abs())
        .collect())
}

pub fn memory(pid: u32) -> Result<Memory> {
    let rollup = Process::new(pid.try_into()?)?.smaps_rollup()?;
    let total = rollup.memory_map_rollup.0.first().context("no memory")?;
    let bytes = &total.extension.map;
    Ok(Memory {
        proportional: *bytes.get("Pss").context("no Pss")?,
        resident: *bytes.get("Rss").context("no Rss")?,
        anonymous: *bytes.get("Pss_Anon").context("no Pss_Anon")?,
    })
}

/// CPU time that all processes of the machine have used.
pub fn machine_cpu() -> Result<Duration> {
    let cpu = KernelStats::current()?.total;
    let interrupts = cpu.irq_ms().unwrap_or(0) + cpu.softirq_ms().unwrap_or(0);
    let busy = cpu.user_ms() + cpu.nice_ms() + cpu.system_ms() + interrupts;
    Ok(Duration::from_millis(busy))
}

/// Describes the machine's load in the last minute, for the message of a failure that a busy machine
/// can cause.
pub fn load_in_words() -> String {
    match (LoadAverage::current(), available_parallelism()) {
        (Ok(load), Ok(cores)) => format!("a load average of {:.1} on {cores} cores", load.one),
        _ => "an unknown load average".to_owned(),
    }
}

/// Whether the send queue of the IPv4 socket between these addresses holds anything.
pub(crate) fn has_unacknowledged_bytes(local: SocketAddr, remote: SocketAddr) -> Result<bool> {
    Ok(procfs::net::tcp()?
        .iter()
        .any(|row| row.local_address == local && row.remote_address == remote && row.tx_queue > 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_counters_can_be_read_for_this_process() {
        let pid = std::process::id();
        let memory = memory(pid).expect("memory");
        assert!(
            memory.proportional > 0 && memory.resident >= memory.proportional,
            "{memory:?}"
        );
        let before = cpu(pid).expect("CPU time");
        assert!(before > Duration::ZERO && machine_cpu().expect("the machine's") >= before);
    }
}
