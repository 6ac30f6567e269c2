//! Reads the CPU quotas and weights of a process's cgroup and of its ancestors, in cgroup v1 and v2.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use procfs::ProcessCGroup;
use procfs::process::{MountInfo, Process};

use super::weights::{Group, Groups};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Quota {
    pub(super) cores: f64,
    /// What all processes of the cgroup have used; [`None`] if its hierarchy does not count that.
    pub(super) used: Option<Duration>,
}

/// Where the cgroups of a process were last found.
#[derive(Default)]
pub(super) struct Cgroups {
    name: String,
    is_v2: bool,
    /// The process's own cgroup is first.
    pub(super) directories: Vec<PathBuf>,
}

impl Cgroups {
    /// The quotas that apply to the process, by their directories.
    pub(super) fn quotas(&mut self, process: &Process) -> Result<BTreeMap<PathBuf, Quota>> {
        let all = process.cgroups()?.0;
        let has_cpu = |cgroup: &&ProcessCGroup| cgroup.controllers.iter().any(|name| name == "cpu");
        let of_v2 = all.iter().find(|cgroup| cgroup.hierarchy == 0);
        let Some(cgroup) = all.iter().find(has_cpu).or(of_v2) else {
            return Ok(BTreeMap::new());
        };
        let is_v2 = cgroup.hierarchy == 0;
        if cgroup.pathname != self.name {
            let is_its_hierarchy = |mount: &MountInfo| match is_v2 {
                true => mount.fs_type == "cgroup2",
                false => mount.fs_type == "cgroup" && mount.super_options.contains_key("cpu"),
            };
            let mounts = Process::myself()?.mountinfo()?.into_iter();
            let chains = mounts.filter(is_its_hierarchy).filter_map(|mount| {
                locate(
                    &mount.mount_point,
                    mount.root.as_ref(),
                    cgroup.pathname.as_ref(),
                )
            });
            let longest = chains.max_by_key(Vec::len);
            self.directories = longest.context("no mount shows the apiserver's cgroup")?;
            self.name.clone_from(&cgroup.pathname);
            self.is_v2 = is_v2;
        }

        let mut quotas = BTreeMap::new();
        for directory in &self.directories {
            let quota = if is_v2 {
                read_v2(directory)
            } else {
                read_v1(directory)
            };
            let quota = quota.with_context(|| format!("cannot read {}", directory.display()))?;
            quotas.extend(quota.map(|quota| (directory.clone(), quota)));
        }
        Ok(quotas)
    }

    /// The cgroups that [`Cgroups::quotas`] has found, with their siblings. Cgroups come and go, and one
    /// that is left out keeps its CPU.
    pub(super) fn groups(&self) -> Groups {
        let parents = self.directories.iter().skip(1);
        let entries = parents.flat_map(fs::read_dir).flatten().flatten();
        let children = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        let group = |directory: PathBuf| {
            let (weight, used) = match self.is_v2 {
                true => (read(&directory, "cpu.weight"), used_v2(&directory)),
                false => (read(&directory, "cpu.shares"), used_v1(&directory)),
            };
            // With `cpu.idle`, the weight is 0.
            let weight = weight.ok()??.parse::<u32>().ok()?.max(1);
            Some((
                directory,
                Group {
                    weight,
                    used: used.ok()??,
                },
            ))
        };
        children.filter_map(|entry| group(entry.path())).collect()
    }
}

/// The directories of a cgroup and its ancestors, as far as a mount of the cgroup `root` shows them.
///
/// Both names are relative to the reader's cgroup namespace: see cgroup_namespaces(7). So in a container,
/// the node's root can be `/../../..`, and the cgroup `/../../pod/container`. The name of their common
/// ancestor is then missing, and all directories of that depth are tried.
fn locate(mount_point: &Path, root: &Path, cgroup: &Path) -> Option<Vec<PathBuf>> {
    let split = |name: &Path| {
        let ups = name
            .components()
            .filter(|part| *part == Component::ParentDir);
        let downs = name
            .components()
            .filter(|part| matches!(part, Component::Normal(_)));
        (ups.count(), downs.collect::<PathBuf>())
    };
    let ((root_ups, root), (ups, cgroup)) = (split(root), split(cgroup));
    let below = cgroup.strip_prefix(root).ok()?;
    let mut ancestors = vec![mount_point.to_owned()];
    for _ in 0..root_ups.checked_sub(ups)? {
        let entries = ancestors.iter().flat_map(fs::read_dir).flatten().flatten();
        ancestors = entries.map(|entry| entry.path()).collect();
    }
    let mut found = ancestors
        .iter()
        .map(|ancestor| ancestor.join(below))
        .filter(|path| path.is_dir());
    let directory = found.next().filter(|_| found.next().is_none())?;
    let visible = directory
        .ancestors()
        .take_while(|path| path.starts_with(mount_point));
    Some(visible.map(Path::to_owned).collect())
}

/// See Linux's Documentation/admin-guide/cgroup-v2.rst.
fn read_v2(directory: &Path) -> Result<Option<Quota>> {
    let max = read(directory, "cpu.max")?.unwrap_or_default();
    let Some((quota, period)) = max.split_once(' ').filter(|(quota, _)| *quota != "max") else {
        return Ok(None);
    };
    Ok(Some(Quota {
        cores: cores(quota, period)?,
        used: used_v2(directory)?,
    }))
}

fn used_v2(directory: &Path) -> Result<Option<Duration>> {
    let stat = read(directory, "cpu.stat")?.unwrap_or_default();
    let used = stat
        .lines()
        .find_map(|line| line.strip_prefix("usage_usec "));
    Ok(used.map(str::parse).transpose()?.map(Duration::from_micros))
}

/// See Linux's Documentation/scheduler/sched-bwc.rst.
fn read_v1(directory: &Path) -> Result<Option<Quota>> {
    let Some(quota) = read(directory, "cpu.cfs_quota_us")?.filter(|quota| quota != "-1") else {
        return Ok(None);
    };
    let period = read(directory, "cpu.cfs_period_us")?.unwrap_or_default();
    Ok(Some(Quota {
        cores: cores(&quota, &period)?,
        used: used_v1(directory)?,
    }))
}

fn used_v1(directory: &Path) -> Result<Option<Duration>> {
    let used = read(directory, "cpuacct.usage")?;
    Ok(used
        .map(|text| text.parse())
        .transpose()?
        .map(Duration::from_nanos))
}

fn cores(quota: &str, period: &str) -> Result<f64> {
    Ok(quota.parse::<u64>()? as f64 / period.parse::<std::num::NonZeroU64>()?.get() as f64)
}

/// [`None`] if the file's controller is off for this cgroup.
fn read(directory: &Path, file: &str) -> io::Result<Option<String>> {
    match fs::read_to_string(directory.join(file)) {
        Ok(text) => Ok(Some(text.trim_end().to_owned())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cgroup_is_found_from_any_cgroup_namespace() {
        let mount = tempfile::tempdir().unwrap();
        for path in [
            "kubepods/burstable/api/app",
            "kubepods/own/root",
            "system/app",
        ] {
            fs::create_dir_all(mount.path().join(path)).unwrap();
        }
        for (root, cgroup, expected) in [
            (
                "/",
                "/kubepods/burstable/api/app",
                Some("kubepods/burstable/api/app"),
            ),
            ("/", "/", Some("")),
            ("/node", "/node/system/app", Some("system/app")),
            (
                "/../../..",
                "/../../burstable/api/app",
                Some("kubepods/burstable/api/app"),
            ),
            ("/../../..", "/../../../system/app", Some("system/app")),
            // A container's own mount does not show other containers.
            ("/", "/../../system/app", None),
            ("/kubepods/own/root", "/system/app", None),
        ] {
            let found = locate(mount.path(), root.as_ref(), cgroup.as_ref());
            let chain = |path: &str| {
                let ancestors = Path::new(path).ancestors();
                Vec::from_iter(ancestors.map(|ancestor| mount.path().join(ancestor)))
            };
            assert_eq!(found, expected.map(chain), "{cgroup} in {root}");
        }
    }

    #[test]
    fn both_versions_give_the_quota_and_its_use() {
        let limited = |cores, ms: Option<u64>| {
            let used = ms.map(Duration::from_millis);
            Some(Quota { cores, used })
        };
        let (period, stat) = (
            ("cpu.cfs_period_us", "100000\n"),
            ("cpu.stat", "usage_usec 7000\nuser_usec 1\n"),
        );
        let quota = ("cpu.cfs_quota_us", "25000\n");
        for (is_v2, files, expected) in [
            (true, &[stat][..], None),
            (true, &[("cpu.max", "max 100000\n"), stat], None),
            (
                true,
                &[("cpu.max", "75000 50000\n"), stat],
                limited(1.5, Some(7)),
            ),
            (false, &[("cpu.cfs_quota_us", "-1\n"), period], None),
            (false, &[quota, period], limited(0.25, None)),
            (
                false,
                &[quota, period, ("cpuacct.usage", "9000000\n")],
                limited(0.25, Some(9)),
            ),
        ] {
            let directory = tempfile::tempdir().unwrap();
            for (name, text) in files {
                fs::write(directory.path().join(name), text).unwrap();
            }
            let read = if is_v2 { read_v2 } else { read_v1 };
            assert_eq!(read(directory.path()).unwrap(), expected, "{files:?}");
        }
    }
}
