//! Counters of the kernel for a process, for a network namespace and for the machine.

use std::fs::read_to_string;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::time::ClockId;
use nix::unistd::{Pid, getpgid};

/// Unit of the CPU times in /proc/stat (`USER_HZ`, the same on all common platforms).
const TICK: Duration = Duration::from_millis(10);
/// /proc/net/dev counts this header with each packet of the loopback device.
const ETHERNET_HEADER_BYTES: u64 = 14;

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

/// What a network namespace has sent over loopback.
#[derive(Clone, Copy, Debug)]
pub struct Traffic {
    /// UDP datagrams before fragmentation.
    pub udp_datagrams: u64,
    /// IP packets of all protocols.
    pub packets: u64,
    /// Bytes of these packets, IP headers included.
    pub bytes: u64,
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

/// How often the present threads of a process have slept, and how often they were preempted.
pub fn context_switches(pid: u32) -> Result<[u64; 2]> {
    let mut sums = [0; 2];
    for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        // A thread may end meanwhile.
        let status = read_to_string(thread?.path().join("status")).unwrap_or_default();
        let counts = status
            .lines()
            .filter_map(|line| line.split_once("ctxt_switches:"));
        for (sum, (_, count)) in sums.iter_mut().zip(counts) {
            *sum += count.trim().parse::<u64>()?;
        }
    }
    Ok(sums)
}

/// The processes of a process group.
pub fn group(leader: u32) -> Result<Vec<u32>> {
    let leader = Pid::from_raw(leader.try_into()?);
    let all = std::fs::read_dir("/proc")?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<i32>().ok());
    Ok(all
        .filter(|pid| getpgid(Some(Pid::from_raw(*pid))) == Ok(leader))
        .map(i32::unsigned_abs)
        .collect())
}

pub fn memory(pid: u32) -> Result<Memory> {
    let text = read_to_string(format!("/proc/{pid}/smaps_rollup"))
        .with_context(|| format!("memory of process {pid}"))?;
    Ok(Memory {
        proportional: kilobytes(&text, "Pss:")?,
        resident: kilobytes(&text, "Rss:")?,
        anonymous: kilobytes(&text, "Pss_Anon:")?,
    })
}

/// Memory that new processes can use, in bytes.
pub fn available_memory() -> Result<u64> {
    kilobytes(&read_to_string("/proc/meminfo")?, "MemAvailable:")
}

/// The load average of the last minute.
pub fn load_average() -> Result<f64> {
    let text = read_to_string("/proc/loadavg")?;
    Ok(text
        .split_ascii_whitespace()
        .next()
        .context("/proc/loadavg is empty")?
        .parse()?)
}

/// CPU time that all processes of the machine have used.
pub fn machine_cpu() -> Result<Duration> {
    let text = read_to_string("/proc/stat")?;
    let line = text.lines().next().context("/proc/stat is empty")?;
    let ticks: Vec<u64> = line
        .split_ascii_whitespace()
        .skip(1)
        .map_while(|number| number.parse().ok())
        .collect();
    // Columns: user, nice, system, idle, iowait, irq, softirq.
    let busy: u64 = ticks
        .iter()
        .take(3)
        .chain(ticks.iter().skip(5).take(2))
        .sum();
    Ok(Duration::from_secs_f64(TICK.as_secs_f64() * busy as f64))
}

/// The counters of this process's network namespace.
pub fn network() -> Result<Traffic> {
    let snmp = read_to_string("/proc/self/net/snmp")?;
    let mut udp = snmp
        .lines()
        .filter_map(|line| line.strip_prefix("Udp:"))
        .map(str::split_ascii_whitespace);
    let (names, numbers) = udp
        .next()
        .zip(udp.next())
        .context("/proc/net/snmp has no counters for UDP")?;
    let sent = names
        .zip(numbers)
        .find(|(name, _)| *name == "OutDatagrams")
        .context("no OutDatagrams in /proc/net/snmp")?;
    let devices = read_to_string("/proc/self/net/dev")?;
    let lo = devices
        .lines()
        .find_map(|line| line.trim_start().strip_prefix("lo:"))
        .context("no device lo")?;
    let lo: Vec<u64> = lo
        .split_ascii_whitespace()
        .map_while(|number| number.parse().ok())
        .collect();
    // Eight columns for received packets, then the bytes and packets that were sent.
    let (bytes, packets) = lo
        .get(8)
        .zip(lo.get(9))
        .context("/proc/net/dev has an unexpected format")?;
    let bytes = bytes.saturating_sub(packets * ETHERNET_HEADER_BYTES);
    Ok(Traffic {
        udp_datagrams: sent.1.parse()?,
        packets: *packets,
        bytes,
    })
}

/// The value of a line such as `Pss:  248 kB`, in bytes.
fn kilobytes(text: &str, name: &str) -> Result<u64> {
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(name))
        .with_context(|| format!("no {name}"))?;
    let number = value
        .split_ascii_whitespace()
        .next()
        .with_context(|| format!("{name} has no value"))?;
    Ok(number
        .parse::<u64>()
        .with_context(|| format!("{name} {value}"))?
        * 1024)
}

/// Whether the send queue of the IPv4 socket between these addresses holds anything.
pub(crate) fn has_unacknowledged_bytes(local: SocketAddr, remote: SocketAddr) -> Result<bool> {
    let hex = |addr: SocketAddr| match addr.ip() {
        IpAddr::V4(ip) => format!(
            "{:08X}:{:04X}",
            u32::from_ne_bytes(ip.octets()),
            addr.port()
        ),
        IpAddr::V6(_) => String::new(),
    };
    let addresses = format!(" {} {} ", hex(local), hex(remote));
    // The addresses are followed by the state, and by `tx_queue:rx_queue`.
    let table = read_to_string("/proc/self/net/tcp")?;
    let queues = table
        .split_once(&addresses)
        .and_then(|(_, rest)| rest.split(' ').nth(1));
    Ok(queues.is_some_and(|queues| !queues.starts_with("00000000:")))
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
        assert!(available_memory().expect("memory of the machine") > 0);
        assert!(load_average().expect("load") >= 0.0);
        assert!(network().is_ok(), "{:?}", network());
    }
}
