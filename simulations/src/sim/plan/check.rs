//! Rejects plans that have the right form, but cannot run.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context as _, Error, Result, bail, ensure};
use lab::span::Span;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_saphyr::Spanned;

use super::{Cluster, Fault, Names, NodeGroup, Plan, Step};
use crate::sim::model::state::{EtcdTopology, Mode, Ms, Traffic};

/// Sanity limits. A larger value is probably a typo, and the simulation would never finish.
const MAX_NODES: usize = 16_384;
const MAX_PAUSE: Ms = 24 * 3_600_000;
pub(super) const MAX_WATCHES: u16 = 1_000;
const MAX_DURATION: Ms = 7 * 24 * 3_600_000;
/// In a cluster of up to 5,000 nodes, all agents have started by this time. A fault of an agent may
/// not begin earlier.
const START_TIME: Ms = 5_000;
/// systemd's watchdog ends an agent that is frozen for longer.
const MAX_FREEZE: Ms = 6_000;

/// The part of a plan that an error is about.
#[derive(Debug)]
enum Place {
    /// A key of `cluster`.
    Key(&'static str),
    Group(usize),
    Step(usize),
    Duration,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Place::Key(key) => f.write_str(key),
            Place::Group(index) => write!(f, "group {} of nodes", index + 1),
            Place::Step(index) => write!(f, "step {}", index + 1),
            Place::Duration => f.write_str("lasts"),
        }
    }
}

pub(super) fn check(plan: &Plan) -> Result<()> {
    check_cluster(&plan.cluster)?;
    check_duration(plan.lasts, 1).context(Place::Duration)?;
    for (index, step) in plan.steps.iter().enumerate() {
        check_step(plan, step).context(Place::Step(index))?;
        for earlier in &plan.steps[..index] {
            check_overlap(plan, step, earlier).context(Place::Step(index))?;
        }
    }
    Ok(())
}

/// Adds the line of the file `text` to an error of [`check`].
pub(super) fn add_line(error: Error, text: &str) -> Error {
    match error.downcast_ref().and_then(|place| line(place, text)) {
        Some(line) => error.context(format!("line {line}")),
        None => error,
    }
}

fn line(place: &Place, text: &str) -> Option<u64> {
    type Value = Spanned<IgnoredAny>;

    #[derive(Deserialize)]
    struct File<C> {
        cluster: C,
        #[serde(default)]
        steps: Vec<Value>,
        lasts: Value,
    }

    #[derive(Deserialize)]
    struct Groups {
        nodes: Vec<Value>,
    }

    let file: File<BTreeMap<String, Value>> = serde_saphyr::from_str(text).ok()?;
    let location = match place {
        Place::Key(key) => file.cluster.get(*key)?.referenced,
        Place::Group(index) => {
            let file: File<Groups> = serde_saphyr::from_str(text).ok()?;
            file.cluster.nodes.get(*index)?.referenced
        }
        Place::Step(index) => file.steps.get(*index)?.referenced,
        Place::Duration => file.lasts.referenced,
    };
    Some(location.line())
}

fn check_cluster(cluster: &Cluster) -> Result<()> {
    check_zones(cluster).context(Place::Key("zones"))?;
    let mut nodes = 0_usize;
    for (index, group) in cluster.nodes.iter().enumerate() {
        nodes = nodes.saturating_add(group.count);
        check_count(nodes, MAX_NODES).context(Place::Group(index))?;
        check_group(cluster, group).context(Place::Group(index))?;
    }
    if let Some(zone) = cluster.balancer {
        check_zone(cluster, zone).context(Place::Key("balancer"))?;
    }
    let control_planes = cluster.control_planes().len();
    if control_planes == 0 {
        return Err(Error::msg("no node has `control-plane: true`").context(Place::Key("nodes")));
    }
    for (key, count, most) in [
        ("leaders", cluster.leaders, MAX_NODES),
        ("execs", cluster.execs, MAX_NODES),
        ("quiet", cluster.quiet, MAX_NODES),
        ("downloads", cluster.downloads, MAX_NODES),
        ("pods", cluster.pods, nodes - control_planes),
    ] {
        check_count(count, most).context(Place::Key(key))?;
    }
    for (key, count) in [
        ("kubelet-watches", cluster.kubelet_watches),
        ("leader-watches", cluster.leader_watches),
    ] {
        if !(1..=MAX_WATCHES).contains(&count) {
            let error = format!("a client has 1 to {MAX_WATCHES} watches");
            return Err(Error::msg(error).context(Place::Key(key)));
        }
    }
    check_duration(cluster.request_every, 0).context(Place::Key("request-every"))?;
    cluster.seed_machines().context(Place::Key("seeds"))?;
    Ok(())
}

fn check_zones(cluster: &Cluster) -> Result<()> {
    let zones = &cluster.zones;
    ensure!(!zones.is_empty(), "a cluster needs a zone, as in [[0.3]]");
    for (zone, row) in zones.iter().enumerate() {
        ensure!(
            row.len() == zones.len(),
            "the row of zone {zone} needs {} round trips, one to each zone",
            zones.len()
        );
        for other in 0..zone {
            ensure!(
                row[other] == zones[other][zone],
                "the round trip from zone {zone} to zone {other} differs from that in the other direction"
            );
        }
    }
    Ok(())
}

fn check_group(cluster: &Cluster, group: &NodeGroup) -> Result<()> {
    ensure!(
        group.name.as_deref() != Some("zone"),
        "names such as zone-1 stand for zones; choose another name"
    );
    check_zone(cluster, group.zone)
}

fn check_zone(cluster: &Cluster, zone: u8) -> Result<()> {
    let last = cluster.zones.len() - 1;
    ensure!(
        usize::from(zone) <= last,
        "there is no zone {zone}; `zones` defines the zones 0 to {last}"
    );
    Ok(())
}

fn check_count(count: usize, most: usize) -> Result<()> {
    ensure!(
        count <= most,
        "this cluster can have 0 to {most}, not {count}"
    );
    Ok(())
}

fn check_duration(time: Ms, least: Ms) -> Result<()> {
    ensure!(
        (least..=MAX_DURATION).contains(&time),
        "the time must be from {least} ms to a week"
    );
    Ok(())
}

fn check_step(plan: &Plan, step: &Step) -> Result<()> {
    ensure!(step.at < plan.lasts, "the run ends at {}", Span(plan.lasts));
    ensure!(step.lasts != Some(0), "a fault lasts for at least 1 ms");
    let machines = plan.targets(&step.fault)?;
    let all = plan.cluster.machines(&Names::One("*".into()))?;
    match &step.fault {
        Fault::Partition { from: None, .. }
        | Fault::DropFlows { .. }
        | Fault::Loss { .. }
        | Fault::Latency { .. }
            if machines == all =>
        {
            bail!("this fault acts between the machines in `of` and others, but no other is left");
        }
        Fault::Partition {
            only: Some(Traffic::Etcd),
            ..
        } if plan.cluster.etcd == EtcdTopology::External => {
            bail!(
                "an external etcd has no links; write `apiserver: {{of: NAME, mode: etcd-frozen}}`"
            );
        }
        Fault::Apiserver { .. } | Fault::Shutdown { .. } => {
            let has_apiserver = !machines.is_disjoint(&plan.cluster.control_planes());
            ensure!(has_apiserver, "these machines have no apiserver");
        }
        Fault::Balancer {
            mode: Mode::Refusing | Mode::Hung | Mode::Dropping,
        } => {}
        Fault::Balancer { .. } => bail!("the load balancer can be refusing, hung or dropping"),
        Fault::AgentFrozen { .. } if step.lasts.is_none_or(|lasts| lasts > MAX_FREEZE) => {
            bail!(
                "the watchdog ends a freeze after {}; continue with `agent-killed`",
                Span(MAX_FREEZE)
            );
        }
        Fault::AgentStopped { .. }
        | Fault::AgentKilled { .. }
        | Fault::AgentFrozen { .. }
        | Fault::AgentRestart { .. } => {
            ensure!(
                step.at >= START_TIME,
                "agents are still starting until {}",
                Span(START_TIME)
            );
        }
        Fault::Pause { length, .. } => {
            ensure!(
                machines.is_subset(&plan.cluster.control_planes()),
                "only a control-plane node can order a pause"
            );
            ensure!(
                step.lasts.is_none() && step.at >= START_TIME,
                "a pause has `for` instead of `lasts`, and begins after {}",
                Span(START_TIME)
            );
            ensure!(
                *length <= MAX_PAUSE && length.is_multiple_of(1_000),
                "a pause lasts whole seconds, and at most 24h"
            );
        }
        Fault::Loss { share, .. } => {
            ensure!(
                (0.0..=1.0).contains(share),
                "a share is from 0 to 1, not {share}"
            );
        }
        Fault::Partition {
            from: Some(from), ..
        } => drop(plan.cluster.machines(from)?),
        _ => {}
    }
    Ok(())
}

/// Rejects overlapping faults of the same process, because ending one would also end the other.
fn check_overlap(plan: &Plan, later: &Step, earlier: &Step) -> Result<()> {
    let end = |step: &Step| step.at.saturating_add(step.lasts.unwrap_or(Ms::MAX));
    let conflicts =
        later.fault.conflicts_with(&earlier.fault) || earlier.fault.conflicts_with(&later.fault);
    if conflicts && later.at < end(earlier) && earlier.at < end(later) {
        let is_apart = plan
            .targets(&later.fault)?
            .is_disjoint(&plan.targets(&earlier.fault)?);
        ensure!(
            is_apart,
            "it overlaps the step at {} on the same machine",
            Span(earlier.at)
        );
    }
    Ok(())
}

impl Fault {
    /// Whether both faults change the same state of a process. Lists each pair in one order only.
    fn conflicts_with(&self, other: &Fault) -> bool {
        use Fault::{
            AgentFrozen, AgentKilled, AgentStopped, Apiserver, Balancer, HeavyClient, PowerOff,
            Shutdown,
        };
        match (self, other) {
            // A server outside the cluster does not take part in a shutdown.
            (Shutdown { .. }, Apiserver { mode, .. }) => mode.is_stranger(),
            (Shutdown { .. }, Shutdown { .. })
            | (
                Apiserver { .. } | Balancer { .. } | PowerOff { .. },
                Apiserver { .. } | Balancer { .. } | PowerOff { .. },
            )
            | (
                AgentKilled { .. } | AgentFrozen { .. },
                AgentKilled { .. } | AgentFrozen { .. } | AgentStopped { .. } | PowerOff { .. },
            )
            | (AgentStopped { .. }, AgentStopped { .. })
            | (HeavyClient { .. }, HeavyClient { .. }) => true,
            _ => false,
        }
    }
}
