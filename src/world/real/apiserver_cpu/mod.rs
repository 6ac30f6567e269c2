//! Measures the CPU of this node's apiserver. The root service does that for an agent whose unit or
//! container hides other processes, and any other agent does it itself.
//!
//! It needs no capability, because the files that it reads are open to all users.

mod cgroup;
mod process;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use procfs::{CurrentSI as _, KernelStats, ticks_per_second};
use tokio::time::{Instant, sleep_until};
use tracing::info;

use self::cgroup::{Cgroups, Quota};
use self::process::Apiserver;
use super::thread::on_own_thread;
use super::wall::TICKS;
use crate::engine::event::{CPU_SAMPLE_INTERVAL, CpuSample};

/// A search reads all processes, so the pause after a failed one doubles up to this time.
const MAX_SEARCH_PAUSE: Duration = Duration::from_secs(16);
const ONLINE_CPUS: &str = "/sys/devices/system/cpu/online";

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
    /// The numbers of the CPUs in `/proc/stat`, which leaves out those that are offline.
    online: Vec<u32>,
    last: Counters,
}

/// What the kernel has counted until one moment.
struct Counters {
    at: Instant,
    used: Duration,
    /// The idle time of each CPU that the apiserver may use.
    idle: BTreeMap<u32, Duration>,
    quotas: BTreeMap<PathBuf, Quota>,
}

impl Sampler {
    fn find(proc: &Path, address: SocketAddr) -> Result<Sampler> {
        let (apiserver, mut cgroups) = (Apiserver::find(proc, address)?, Cgroups::default());
        let online = std::fs::read_to_string(ONLINE_CPUS).context(ONLINE_CPUS)?;
        let online = parse_cpus(&online).context(ONLINE_CPUS)?;
        Ok(Sampler {
            last: Counters::read(&apiserver, &mut cgroups, &online)?,
            apiserver,
            cgroups,
            online,
        })
    }

    fn sample(&mut self) -> Result<CpuSample> {
        ensure!(self.apiserver.still_listens(), "the listener has changed");
        let now = Counters::read(&self.apiserver, &mut self.cgroups, &self.online)?;
        let sample = now.since(&self.last);
        self.last = now;
        Ok(sample)
    }
}

impl Counters {
    fn read(apiserver: &Apiserver, cgroups: &mut Cgroups, online: &[u32]) -> Result<Counters> {
        let process = &apiserver.process;
        let (stat, cpus) = (process.stat()?, KernelStats::current()?.cpu_time);
        ensure!(
            cpus.len() == online.len(),
            "/proc/stat and {ONLINE_CPUS} disagree"
        );
        let allowed = process.status()?.cpus_allowed_list.unwrap_or_default();
        let is_allowed = |cpu: &u32| allowed.iter().any(|(from, to)| (from..=to).contains(&cpu));
        let idle = online.iter().zip(cpus).filter(|(cpu, _)| is_allowed(cpu));
        Ok(Counters {
            at: Instant::now(),
            used: of_ticks(stat.utime + stat.stime),
            idle: idle
                .map(|(cpu, time)| (*cpu, of_ticks(time.idle + time.iowait.unwrap_or(0))))
                .collect(),
            quotas: cgroups.quotas(process)?,
        })
    }

    fn since(&self, before: &Counters) -> CpuSample {
        let (period, used) = (self.at - before.at, self.used.saturating_sub(before.used));
        let idle = self.idle.iter();
        let idle = idle.filter_map(|(cpu, time)| time.checked_sub(*before.idle.get(cpu)?));
        let left_by_quotas = self.quotas.iter().map(|(cgroup, quota)| {
            // The cgroup's other processes draw on the same quota.
            let earlier = before.quotas.get(cgroup).and_then(|quota| quota.used);
            let by_all = quota.used.zip(earlier);
            let by_all = by_all.map_or(used, |(now, earlier)| now.saturating_sub(earlier));
            period.mul_f64(quota.cores).saturating_sub(used.max(by_all))
        });
        let quotas = self.quotas.values().map(|quota| quota.cores);
        CpuSample {
            limit: period.mul_f64(quotas.fold(self.idle.len() as f64, f64::min)),
            period,
            used,
            spare: left_by_quotas.fold(idle.sum(), Duration::min),
        }
    }
}

fn of_ticks(ticks: u64) -> Duration {
    Duration::from_millis(ticks.saturating_mul(1_000) / ticks_per_second())
}

/// Parses the list format of cpuset(7), as in `0-3,8`.
fn parse_cpus(list: &str) -> Result<Vec<u32>> {
    let mut cpus = Vec::new();
    for range in list.trim().split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        cpus.extend(first.parse::<u32>()?..=last.parse()?);
    }
    Ok(cpus)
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
            idle: idle.iter().map(|(cpu, time)| (*cpu, ms(*time))).collect(),
            quotas: quotas.iter().enumerate().map(quota).collect(),
        }
    }

    #[tokio::test]
    async fn spare_cpu_is_the_least_that_the_cpus_and_each_quota_leave() {
        let start = Instant::now();
        let before = counters(start, 100, &[(0, 100), (1, 100)], &[(9.0, Some(100)); 2]);
        for (idle, quotas, spare, limit) in [
            (&[(0, 600), (1, 1_000)][..], &[][..], 1_400, 2_000),
            // The cpuset has changed, and the idle time of its new CPU counts from the boot.
            (&[(1, 1_000), (2, 90_000)], &[], 900, 2_000),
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
            let sample = now.since(&before);
            let found = [sample.used, sample.spare, sample.limit].map(|time| time.as_millis());
            assert_eq!(found, [300, spare, limit], "{idle:?} {quotas:?}");
        }
    }

    #[test]
    fn offline_cpus_leave_gaps() {
        assert_eq!(parse_cpus("0-2,8,16-17\n").unwrap(), [0, 1, 2, 8, 16, 17]);
    }
}
