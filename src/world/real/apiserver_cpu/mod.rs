//! Measures the CPU of this node's apiserver. The root service does that for an agent whose unit or
//! container hides other processes, and any other agent does it itself.
//!
//! It needs no capability, because the files that it reads are open to all users.

mod cgroup;
mod cpus;
mod process;
mod weights;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use procfs::{CurrentSI as _, KernelStats, ticks_per_second};
use tokio::time::{Instant, sleep_until};
use tracing::info;

use self::cgroup::{Cgroups, Quota};
use self::cpus::Cpus;
use self::process::Apiserver;
use self::weights::Groups;
use super::thread::on_own_thread;
use super::wall::TICKS;
use crate::engine::event::{CPU_SAMPLE_INTERVAL, CpuSample};

/// A search reads all processes, so the pause after a failed one doubles up to this time.
const MAX_SEARCH_PAUSE: Duration = Duration::from_secs(16);
const CPUS: &str = "/sys/devices/system/cpu";

/// Passes a sample of the apiserver that listens at `address` to `report` each second. `proc` is a
/// mount of procfs that shows the node's processes.
pub(crate) async fn sample_apiserver(
    proc: &Path,
    address: SocketAddr,
    mut report: impl FnMut(CpuSample),
) -> ! {
    let (mut pause, mut logged) = (CPU_SAMPLE_INTERVAL, String::new());
    loop {
        let proc = proc.to_owned();
        let found = on_own_thread(move || Sampler::find(&proc, address)).await;
        match found.unwrap_or_else(|error| Err(error.into())) {
            Ok(mut sampler) => {
                info!(
                    pid = sampler.apiserver.process.pid,
                    "measuring the apiserver's CPU"
                );
                logged.clear();
                loop {
                    sleep_until(TICKS.next_tick(CPU_SAMPLE_INTERVAL)).await;
                    // The apiserver has probably stopped. Otherwise the next search names the cause.
                    let Ok(sample) = sampler.sample() else { break };
                    pause = CPU_SAMPLE_INTERVAL;
                    report(sample);
                }
            }
            Err(error) => {
                let reason = format!("{error:#}");
                if reason != logged {
                    info!(reason, "cannot measure the apiserver's CPU");
                    logged = reason;
                }
            }
        }
        sleep_until(TICKS.next_tick(pause)).await;
        pause = MAX_SEARCH_PAUSE.min(2 * pause);
    }
}

struct Sampler {
    apiserver: Apiserver,
    cgroups: Cgroups,
    cpus: Cpus,
    last: Counters,
}

/// What the kernel has counted until one moment.
struct Counters {
    at: Instant,
    used: Duration,
    /// The idle time of each CPU.
    idle: BTreeMap<u32, Duration>,
    /// The CPUs on which the apiserver runs.
    usable: Vec<u32>,
    quotas: BTreeMap<PathBuf, Quota>,
    /// Empty while the machine is mostly idle.
    groups: Groups,
}

impl Sampler {
    fn find(proc: &Path, address: SocketAddr) -> Result<Sampler> {
        let (apiserver, mut cgroups) = (Apiserver::find(proc, address)?, Cgroups::default());
        let cpus = Cpus::read(CPUS.as_ref())?;
        Ok(Sampler {
            last: Counters::read(&apiserver, &mut cgroups, &cpus)?,
            apiserver,
            cgroups,
            cpus,
        })
    }

    fn sample(&mut self) -> Result<CpuSample> {
        ensure!(self.apiserver.still_listens(), "the listener has changed");
        let mut now = Counters::read(&self.apiserver, &mut self.cgroups, &self.cpus)?;
        // The weights cost two files for each neighbour, and add little to much idle time.
        let (idle, total) = now.idle_and_total(&self.last);
        if idle < total * 3 / 4 {
            now.groups = self.cgroups.groups();
        }
        let sample = now.since(&self.last, &self.cpus, &self.cgroups.directories);
        self.last = now;
        Ok(sample)
    }
}

impl Counters {
    fn read(apiserver: &Apiserver, cgroups: &mut Cgroups, cpus: &Cpus) -> Result<Counters> {
        let process = &apiserver.process;
        let (stat, times) = (process.stat()?, KernelStats::current()?.cpu_time);
        ensure!(
            times.len() == cpus.online.len(),
            "/proc/stat and {CPUS} disagree"
        );
        let allowed = process.status()?.cpus_allowed_list.unwrap_or_default();
        let idle = times
            .iter()
            .map(|time| of_ticks(time.idle + time.iowait.unwrap_or(0)));
        Ok(Counters {
            at: Instant::now(),
            used: of_ticks(stat.utime + stat.stime),
            idle: cpus.online.iter().copied().zip(idle).collect(),
            usable: cpus.usable(|cpu| {
                allowed
                    .iter()
                    .any(|(from, to)| (*from..=*to).contains(&cpu))
            }),
            quotas: cgroups.quotas(process)?,
            groups: Groups::new(),
        })
    }

    fn idle_since(&self, before: &Counters, cpu: u32) -> Duration {
        self.idle[&cpu].saturating_sub(before.idle[&cpu])
    }

    /// The idle time of the apiserver's CPUs, and all their time.
    fn idle_and_total(&self, before: &Counters) -> (Duration, Duration) {
        let idle = self.usable.iter().map(|cpu| self.idle_since(before, *cpu));
        (
            idle.sum(),
            (self.at - before.at).mul_f64(self.usable.len() as f64),
        )
    }

    /// `chain` has the directories of the apiserver's cgroup and its ancestors.
    fn since(&self, before: &Counters, cpus: &Cpus, chain: &[PathBuf]) -> CpuSample {
        let (period, used) = (self.at - before.at, self.used.saturating_sub(before.used));
        let (idle, total) = self.idle_and_total(before);
        let worth = |time: &dyn Fn(u32) -> Duration| {
            let times = cpus.online.iter().map(|cpu| (*cpu, time(*cpu)));
            cpus.worth(&self.usable, &times.collect(), period)
        };
        // What the apiserver takes from others, it gets on busy cores.
        let speed = worth(&|_| period).div_duration_f64(total.max(Duration::from_nanos(1)));
        let groups = weights::between(&before.groups, &self.groups);
        let displaceable = weights::displaceable(chain, &groups, idle, total).mul_f64(speed);
        let available = worth(&|cpu| self.idle_since(before, cpu)) + displaceable;

        let left_by_quotas = self.quotas.iter().map(|(cgroup, quota)| {
            // The cgroup's other processes draw on the same quota.
            let earlier = before.quotas.get(cgroup).and_then(|quota| quota.used);
            let by_all = quota.used.zip(earlier);
            let by_all = by_all.map_or(used, |(now, earlier)| now.saturating_sub(earlier));
            period.mul_f64(quota.cores).saturating_sub(used.max(by_all))
        });
        let quotas = self
            .quotas
            .values()
            .map(|quota| period.mul_f64(quota.cores));
        CpuSample {
            limit: quotas.fold(total, Duration::min),
            period,
            used,
            spare: left_by_quotas.fold(available, Duration::min),
        }
    }
}

fn of_ticks(ticks: u64) -> Duration {
    Duration::from_millis(ticks.saturating_mul(1_000) / ticks_per_second())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All times are in ms. A quota has its cores, and what its cgroup has used.
    fn counters(
        at: Instant,
        used: u64,
        idle: &[(u32, u64)],
        quotas: &[(f64, Option<u64>)],
    ) -> Counters {
        let ms = Duration::from_millis;
        let quota = |(level, &(cores, used)): (usize, &(f64, Option<u64>))| {
            let used = used.map(ms);
            (level.to_string().into(), Quota { cores, used })
        };
        Counters {
            at,
            used: ms(used),
            idle: [(0, 100), (1, 100)]
                .iter()
                .chain(idle)
                .map(|(cpu, time)| (*cpu, ms(*time)))
                .collect(),
            usable: idle.iter().map(|(cpu, _)| *cpu).collect(),
            groups: Groups::new(),
            quotas: quotas.iter().enumerate().map(quota).collect(),
        }
    }

    #[tokio::test]
    async fn spare_cpu_is_the_least_that_the_cpus_and_each_quota_leave() {
        let start = Instant::now();
        let before = counters(start, 100, &[(0, 100), (1, 100)], &[(9.0, Some(100)); 2]);
        for (idle, quotas, spare, limit) in [
            (&[(0, 600), (1, 1_000)][..], &[][..], 1_400, 2_000),
            (&[(1, 1_000)], &[], 900, 1_000),
            (&[(0, 600), (1, 1_000)], &[(0.5, None)], 200, 500),
            (&[(0, 600), (1, 1_000)], &[(4.0, None)], 1_400, 2_000),
            (&[(0, 600)], &[(0.25, Some(400))], 0, 250),
            (
                &[(0, 600)],
                &[(0.75, Some(400)), (1.0, Some(1_000))],
                100,
                750,
            ),
        ] {
            let now = counters(start + Duration::from_secs(1), 400, idle, quotas);
            let sample = now.since(&before, &cpus::tests::machine("0-1", "", &["0", "1"]), &[]);
            let found = [sample.used, sample.spare, sample.limit].map(|time| time.as_millis());
            assert_eq!(found, [300, spare, limit], "{idle:?} {quotas:?}");
        }
    }
}
