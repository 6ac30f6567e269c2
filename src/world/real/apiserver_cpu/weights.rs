//! How much CPU the weights of its cgroups let a process take from busy neighbours.
//!
//! At each level, the kernel divides the CPU by weight among the cgroups that want it, and what one leaves
//! goes to the others. See Linux's Documentation/admin-guide/cgroup-v2.rst. What runs outside these
//! cgroups, such as the kernel's threads, keeps its CPU.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Group {
    pub(super) weight: u32,
    pub(super) used: Duration,
}

/// The cgroups of a process, and their siblings, by their directories.
pub(super) type Groups = BTreeMap<PathBuf, Group>;

/// What each cgroup has used between two readings.
pub(super) fn between(before: &Groups, now: &Groups) -> Groups {
    let growth = |(directory, group): (&PathBuf, &Group)| {
        let used = group.used.checked_sub(before.get(directory)?.used)?;
        Some((directory.clone(), Group { used, ..*group }))
    };
    now.iter().filter_map(growth).collect()
}

/// The time that the first cgroup of `chain` could have taken from others, if it had wanted all it could
/// get. The rest of `chain` are its ancestors. Its CPUs have had `total` time, of which `idle` was unused.
pub(super) fn displaceable(
    chain: &[PathBuf],
    groups: &Groups,
    idle: Duration,
    total: Duration,
) -> Duration {
    let mut gain = idle;
    for directory in chain.iter().rev() {
        let Some(own) = groups.get(directory) else {
            continue;
        };
        let level = groups
            .iter()
            .filter(|(other, _)| *other != directory && other.parent() == directory.parent());
        let siblings: Vec<Group> = level.map(|(_, group)| *group).collect();
        let used: Duration = siblings.iter().map(|sibling| sibling.used).sum();
        let supply = total.min(gain + own.used + used);
        gain = share(supply, own.weight, siblings).saturating_sub(own.used);
    }
    gain.saturating_sub(idle)
}

/// The part of `supply` for a cgroup with this weight. No sibling takes more than it has used.
fn share(mut supply: Duration, weight: u32, mut siblings: Vec<Group>) -> Duration {
    siblings.sort_by_key(|sibling| sibling.used / sibling.weight);
    let mut weights = weight + siblings.iter().map(|sibling| sibling.weight).sum::<u32>();
    for sibling in siblings {
        supply -= sibling.used.min(supply * sibling.weight / weights);
        weights -= sibling.weight;
    }
    supply
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn kubeadms_weights_displace_pods_without_requests_and_part_of_a_service() {
        // The weights of a node with two cores. The apiserver uses 200 ms.
        let tree = [
            ("/system", 100),
            ("/user", 100),
            ("/pods", 79),
            ("/pods/besteffort", 1),
            ("/pods/burstable", 26),
            ("/pods/burstable/api", 10),
            ("/pods/burstable/other", 10),
        ];
        let chain: Vec<PathBuf> = Path::new("/pods/burstable/api")
            .ancestors()
            .map(Path::to_owned)
            .collect();
        let ms = Duration::from_millis;
        for (hog, used, expected) in [
            ("/pods/besteffort", 1_800, 1_725),
            ("/pods/burstable/other", 1_800, 800),
            ("/system", 1_800, 682),
            ("/system", 1_000, 0),
            ("/outside", 1_800, 0),
        ] {
            let group = |(name, weight): (&str, u32)| {
                let part = |user: &str, time| {
                    if user.starts_with(name) {
                        ms(time)
                    } else {
                        ms(0)
                    }
                };
                let used = part(hog, used) + part("/pods/burstable/api", 200);
                (name.into(), Group { weight, used })
            };
            let found = displaceable(&chain, &tree.map(group).into(), ms(1_800 - used), ms(2_000));
            assert_eq!(found.as_millis(), expected, "{hog} uses {used} ms");
        }
    }
}
