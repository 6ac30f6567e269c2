//! What the idle time of a machine's CPUs is worth to one process.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};

/// What a further hyperthread adds to the work of a core. That is usually 10 to 30%.
const WORTH_OF_SIBLING: f64 = 0.25;

/// See Linux's Documentation/admin-guide/cputopology.rst.
#[derive(Debug)]
pub(super) struct Cpus {
    /// The numbers of the CPUs in `/proc/stat`, which leaves out those that are offline.
    pub(super) online: Vec<u32>,
    isolated: Vec<u32>,
    /// The hyperthreads of each core.
    cores: BTreeSet<Vec<u32>>,
}

impl Cpus {
    /// `directory` is `/sys/devices/system/cpu`.
    pub(super) fn read(directory: &Path) -> Result<Cpus> {
        let list = |file: &str| {
            let path = directory.join(file);
            let text = std::fs::read_to_string(&path).map_err(anyhow::Error::from);
            text.and_then(|text| parse(&text))
                .with_context(|| format!("cannot read {}", path.display()))
        };
        let online = list("online")?;
        let siblings = |cpu| list(&format!("cpu{cpu}/topology/thread_siblings_list"));
        Ok(Cpus {
            cores: online.iter().map(siblings).collect::<Result<_>>()?,
            isolated: list("isolated")?,
            online,
        })
    }

    /// The CPUs over which the scheduler spreads a process. It moves no thread to an isolated CPU, or away
    /// from one.
    pub(super) fn usable(&self, is_allowed: impl Fn(u32) -> bool) -> Vec<u32> {
        let allowed = self.online.iter().copied().filter(|cpu| is_allowed(*cpu));
        let (isolated, shared): (Vec<_>, Vec<_>) =
            allowed.partition(|cpu| self.isolated.contains(cpu));
        if shared.is_empty() {
            return isolated.into_iter().take(1).collect();
        }
        shared
    }

    /// The work that the `usable` CPUs could have done in their `idle` time, as time on a core of its own.
    pub(super) fn worth(
        &self,
        usable: &[u32],
        idle: &BTreeMap<u32, Duration>,
        period: Duration,
    ) -> Duration {
        let idle_of = |cpu: &u32| idle.get(cpu).copied().unwrap_or_default();
        let of_core = |threads: &Vec<u32>| {
            let all: Duration = threads.iter().map(idle_of).sum();
            // The scheduler uses a sibling only while the core is busy.
            let of_siblings = all.min(period.mul_f64(threads.len() as f64 - 1.0));
            let worth = all - of_siblings + of_siblings.mul_f64(WORTH_OF_SIBLING);
            let own = threads.iter().filter(|cpu| usable.contains(cpu));
            worth.min(own.map(idle_of).sum())
        };
        self.cores.iter().map(of_core).sum()
    }
}

/// Parses the list format of cpuset(7), as in `0-3,8`.
fn parse(list: &str) -> Result<Vec<u32>> {
    let mut cpus = Vec::new();
    for range in list.trim().split_terminator(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        cpus.extend(first.parse::<u32>()?..=last.parse()?);
    }
    Ok(cpus)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in super::super) fn machine(online: &str, isolated: &str, cores: &[&str]) -> Cpus {
        let directory = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| {
            let path = directory.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, format!("{text}\n")).unwrap();
        };
        write("online", online);
        write("isolated", isolated);
        for core in cores {
            for cpu in parse(core).unwrap() {
                write(&format!("cpu{cpu}/topology/thread_siblings_list"), core);
            }
        }
        Cpus::read(directory.path()).unwrap()
    }

    #[test]
    fn offline_and_isolated_cpus_do_not_count() {
        let cpus = machine("0-2,8,16-17", "2,16-17", &["0-1", "2,8", "16", "17"]);
        assert_eq!(cpus.usable(|_| true), [0, 1, 8]);
        assert_eq!(cpus.usable(|cpu| cpu > 8), [16]);
    }

    #[test]
    fn the_idle_sibling_of_a_busy_hyperthread_is_worth_a_quarter() {
        let cpus = machine("0-2", "", &["0,2", "1"]);
        for (usable, idle, worth) in [
            (&[0, 1, 2][..], [1_000, 1_000, 1_000], 2_250),
            (&[0, 1, 2], [0, 400, 1_000], 650),
            (&[0, 1, 2], [700, 0, 700], 650),
            (&[0, 1, 2], [0, 0, 0], 0),
            (&[0], [1_000, 1_000, 1_000], 1_000),
            (&[0], [1_000, 1_000, 0], 250),
        ] {
            let times = (0..).zip(idle.map(Duration::from_millis)).collect();
            let found = cpus.worth(usable, &times, Duration::from_secs(1));
            assert_eq!(found.as_millis(), worth, "{usable:?} {idle:?}");
        }
    }
}
