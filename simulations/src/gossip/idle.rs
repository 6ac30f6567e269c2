//! Measures idle processes and their network.

use std::slice::SliceIndex;
use std::time::Duration;

use anyhow::Result;
use lab::procfs::{Traffic, cpu, machine_cpu, memory, network};
use lab::stats::mean;
use tokio::time::{Instant, sleep};

use super::figures::Plausibility;

/// What processes and their network did while nothing happened.
pub(crate) struct Idle {
    /// For each process the CPU in percent of a core, and PSS and RSS in MB.
    usage: Vec<[f64; 3]>,
    pub(crate) plausibility: Plausibility,
}

impl Idle {
    /// The mean CPU, PSS and RSS of these processes, by their places in the list of process ids.
    pub(crate) fn usage(
        &self,
        processes: impl SliceIndex<[[f64; 3]], Output = [[f64; 3]]>,
    ) -> [f64; 3] {
        let processes = &self.usage[processes];
        [0, 1, 2].map(|figure| mean(processes.iter().map(|usage| usage[figure])))
    }
}

/// Measures for this duration.
pub(crate) async fn measure(pids: &[u32], duration: Duration) -> Result<Idle> {
    let before = Counters::read(pids)?;
    sleep(duration).await;
    let after = Counters::read(pids)?;
    let seconds = (after.at - before.at).as_secs_f64();
    let pairs = before.cpu.iter().zip(&after.cpu);
    let cores: Vec<f64> = pairs
        .map(|(before, after)| after.saturating_sub(*before).as_secs_f64() / seconds)
        .collect();
    let machine_cores = after
        .machine_cpu
        .saturating_sub(before.machine_cpu)
        .as_secs_f64()
        / seconds;
    let rate = |of: fn(&Traffic) -> u64| {
        of(&after.network).saturating_sub(of(&before.network)) as f64 / seconds
    };
    let plausibility = Plausibility {
        others_cores: (machine_cores - cores.iter().sum::<f64>()).max(0.0),
        kernel_udp_per_second: rate(|network| network.udp_datagrams),
        agents_udp_per_second: None,
        network_bytes_per_second: rate(|network| network.bytes),
    };
    let usage = |(pid, cores): (u32, f64)| {
        memory(pid).map(|memory| {
            [
                100.0 * cores,
                memory.proportional as f64 / 1e6,
                memory.resident as f64 / 1e6,
            ]
        })
    };
    Ok(Idle {
        usage: pids
            .iter()
            .copied()
            .zip(cores)
            .map(usage)
            .collect::<Result<_>>()?,
        plausibility,
    })
}

struct Counters {
    at: Instant,
    cpu: Vec<Duration>,
    machine_cpu: Duration,
    network: Traffic,
}

impl Counters {
    fn read(pids: &[u32]) -> Result<Counters> {
        let cpu = pids.iter().map(|pid| cpu(*pid)).collect::<Result<_>>()?;
        Ok(Counters {
            at: Instant::now(),
            cpu,
            machine_cpu: machine_cpu()?,
            network: network()?,
        })
    }
}
