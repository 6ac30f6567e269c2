//! What a run does, as data: a cluster, its faults, and the duration. The fields are the keys of the
//! files in `simulations/scenarios`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use lab::span::{self, Span};
use serde::{Deserialize, Serialize};

use crate::sim::model::state::{MachineId, Mode, Ms, Traffic};

pub(crate) mod random;
pub(crate) mod shrink;

/// Sanity limits. A larger value is probably a typo, and the simulation would never finish.
const MAX_NODES: usize = 16_384;
const MAX_DURATION: Ms = 7 * 24 * 3_600_000;
/// In a cluster of up to 5,000 nodes, all agents have started by this time. A fault of an agent may
/// not begin earlier.
const START_TIME: Ms = 5_000;
/// systemd's watchdog ends an agent that is frozen for longer.
const MAX_FREEZE: Ms = 6_000;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Plan {
    pub(crate) cluster: Cluster,
    #[serde(default)]
    pub(crate) steps: Vec<Step>,
    #[serde(with = "span")]
    pub(crate) lasts: Ms,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub(crate) struct Cluster {
    /// Round trips between zones in ms, as a square matrix. The first zone has the number 0.
    pub(crate) zones: Vec<Vec<u32>>,
    /// Each node has a kubelet.
    pub(crate) nodes: Vec<NodeGroup>,
    /// The zone of the load balancer, if the cluster has one. Clients then dial the load balancer,
    /// and are redirected to the agent. Without a load balancer, they dial the agent directly.
    pub(crate) balancer: Option<u8>,
    /// The seed peers of all nodes. By default, these are the control-plane nodes.
    pub(crate) seeds: Option<Names>,
    /// Whether agents also know the endpoints of the Service `kubernetes`, as after `prismesh
    /// enable`.
    pub(crate) listed: bool,
    /// Controllers that hold a lease, spread over the nodes.
    pub(crate) leaders: usize,
    /// Lease-holding controllers in pods, one on each of the first workers. This implies `listed`.
    pub(crate) pods: usize,
    /// Streams without HTTP/2, as of `kubectl exec`, spread over the nodes.
    pub(crate) execs: usize,
    /// Clients that pause before they read a large answer, spread over the nodes.
    pub(crate) downloads: usize,
    /// How often a client of each node sends a request on a new connection; 0: never.
    #[serde(with = "span")]
    pub(crate) request_every: Ms,
    /// More settings for all agents, as lines of prismesh's configuration file.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) config: String,
}

impl Default for Cluster {
    fn default() -> Cluster {
        Cluster {
            zones: vec![vec![2]],
            nodes: Vec::new(),
            balancer: None,
            seeds: None,
            listed: false,
            leaders: 0,
            pods: 0,
            execs: 0,
            downloads: 0,
            request_every: 1_000,
            config: String::new(),
        }
    }
}

/// A group of identical nodes. They are named `cp-1`, `worker-1` or `NAME-1`, and so on.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub(crate) struct NodeGroup {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) name: Option<String>,
    pub(crate) count: usize,
    /// Whether the nodes run an apiserver.
    pub(crate) control_plane: bool,
    pub(crate) zone: u8,
}

impl Default for NodeGroup {
    fn default() -> NodeGroup {
        NodeGroup {
            name: None,
            count: 1,
            control_plane: false,
            zone: 0,
        }
    }
}

/// One node. Its index in [`Cluster::expand`] is its `MachineId`.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) is_control_plane: bool,
    pub(crate) zone: u8,
}

/// A fault, and when it happens. In a file, the fault is a key beside `at` and `lasts`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "StepInFile")]
pub(crate) struct Step {
    #[serde(with = "span")]
    pub(crate) at: Ms,
    /// How long the fault lasts; [`None`] means until the end of the run.
    #[serde(
        skip_serializing_if = "Option::is_none",
        serialize_with = "span::maybe::serialize"
    )]
    pub(crate) lasts: Option<Ms>,
    #[serde(flatten)]
    pub(crate) fault: Fault,
}

/// The file format of a step. With a flattened [`Fault`], serde would accept a misspelt `lasts`.
#[derive(Deserialize)]
struct StepInFile {
    at: Span,
    lasts: Option<Span>,
    #[serde(flatten)]
    rest: serde_json::Map<String, serde_json::Value>,
}

impl TryFrom<StepInFile> for Step {
    type Error = String;

    fn try_from(step: StepInFile) -> Result<Step, String> {
        if step.rest.len() != 1 {
            let keys: Vec<&String> = step.rest.keys().collect();
            return Err(format!(
                "a step has `at`, `lasts` and one fault, but this one has {keys:?}"
            ));
        }
        Ok(Step {
            at: step.at.0,
            lasts: step.lasts.map(|span| span.0),
            fault: serde_json::from_value(step.rest.into()).map_err(|error| error.to_string())?,
        })
    }
}

/// What can happen to a cluster. A fault concerns the machines in `of`, and ends with its step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(crate) enum Fault {
    /// Apiservers behave as `mode` says.
    Apiserver {
        of: Names,
        mode: Mode,
    },
    /// Apiservers shut down gracefully. They report for `delay` that they are not ready, close their
    /// port, and serve their watches for 10 s more.
    Shutdown {
        of: Names,
        #[serde(default, with = "span")]
        delay: Ms,
    },
    /// The load balancer is `refusing`, `hung` or `dropping`.
    Balancer {
        mode: Mode,
    },
    /// Machines are without power. If the fault begins at time 0, it models nodes that join later.
    PowerOff {
        of: Names,
    },
    AgentKilled {
        of: Names,
    },
    /// Agents are suspended, as by SIGSTOP, for at most 6 s.
    AgentFrozen {
        of: Names,
    },
    /// Agents hand their connections over, as in an upgrade. The step needs no duration.
    AgentRestart {
        of: Names,
    },
    /// Packets between these machines and others are dropped.
    Partition {
        of: Names,
        /// By default, all other machines.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        from: Option<Names>,
        /// `gossip` or `api`. By default, both.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        only: Option<Traffic>,
    },
    /// A firewall in front of these machines loses its table. It silently drops the packets of the
    /// TCP connections that are open, and lets new ones pass.
    DropFlows {
        of: Names,
    },
    /// Packets from and to these machines are lost with this probability.
    Loss {
        of: Names,
        share: f64,
    },
    /// Packets from and to these machines take `ms` longer.
    Latency {
        of: Names,
        ms: u16,
    },
}

impl Fault {
    fn sets_server(&self) -> bool {
        use Fault::{Apiserver, Balancer, PowerOff, Shutdown};
        matches!(
            self,
            Apiserver { .. } | Shutdown { .. } | Balancer { .. } | PowerOff { .. }
        )
    }

    fn sets_agent(&self) -> bool {
        use Fault::{AgentFrozen, AgentKilled, PowerOff};
        matches!(
            self,
            AgentKilled { .. } | AgentFrozen { .. } | PowerOff { .. }
        )
    }
}

/// Formats the fault in the syntax of a scenario file.
impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let json = serde_json::to_string(self).map_err(|_| fmt::Error)?;
        let yaml = json.replace('"', "").replace(':', ": ").replace(',', ", ");
        f.write_str(&yaml[1..yaml.len() - 1])
    }
}

/// Names of machines. A `*` at the end matches any rest, and `balancer` is the load balancer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a node's name, or a list of names")]
pub(crate) enum Names {
    One(String),
    Many(Vec<String>),
}

impl Cluster {
    pub(crate) fn expand(&self) -> Vec<Node> {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        let mut nodes = Vec::new();
        for group in &self.nodes {
            let role = if group.control_plane { "cp" } else { "worker" };
            let prefix = group.name.as_deref().unwrap_or(role);
            let count = counts.entry(prefix).or_default();
            for _ in 0..group.count {
                *count += 1;
                nodes.push(Node {
                    name: format!("{prefix}-{count}"),
                    is_control_plane: group.control_plane,
                    zone: group.zone,
                });
            }
        }
        nodes
    }

    /// An error if a name matches no machine.
    pub(crate) fn machines(&self, names: &Names) -> Result<BTreeSet<MachineId>> {
        let mut all: Vec<String> = self.expand().into_iter().map(|node| node.name).collect();
        all.extend(self.balancer.map(|_| "balancer".to_owned()));
        let patterns = match names {
            Names::One(name) => std::slice::from_ref(name),
            Names::Many(names) => names,
        };
        ensure!(!patterns.is_empty(), "a list of names is empty");
        let mut machines = BTreeSet::new();
        for pattern in patterns {
            let matches = |machine: &MachineId| match pattern.strip_suffix('*') {
                Some(prefix) => all[*machine].starts_with(prefix),
                None => all[*machine] == *pattern,
            };
            let found: Vec<MachineId> = (0..all.len()).filter(matches).collect();
            ensure!(!found.is_empty(), "there is no machine {pattern:?}");
            machines.extend(found);
        }
        Ok(machines)
    }

    pub(crate) fn control_planes(&self) -> BTreeSet<MachineId> {
        let nodes = self.expand().into_iter().enumerate();
        nodes
            .filter(|(_, node)| node.is_control_plane)
            .map(|(id, _)| id)
            .collect()
    }

    pub(crate) fn seed_machines(&self) -> Result<BTreeSet<MachineId>> {
        match &self.seeds {
            Some(names) => self.machines(names).context("seeds"),
            None => Ok(self.control_planes()),
        }
    }

    pub(crate) fn is_listed(&self) -> bool {
        self.listed || self.pods > 0
    }

    fn check(&self) -> Result<()> {
        let zones = self.zones.len();
        let is_square = self.zones.iter().all(|row| row.len() == zones);
        ensure!(
            is_square,
            "`zones` needs a row for each zone, with its round trip to each zone in ms"
        );
        for zone in self
            .nodes
            .iter()
            .map(|group| group.zone)
            .chain(self.balancer)
        {
            ensure!(
                usize::from(zone) < zones,
                "there is no zone {zone}; zones are counted from 0"
            );
        }
        let nodes = self
            .nodes
            .iter()
            .map(|group| group.count)
            .fold(0, usize::saturating_add);
        let most = nodes.max(self.leaders).max(self.execs).max(self.downloads);
        ensure!(
            most <= MAX_NODES,
            "at most {MAX_NODES} nodes or clients are possible, not {most}"
        );
        let control_planes = self.control_planes().len();
        ensure!(control_planes > 0, "no node has `control-plane: true`");
        ensure!(
            self.pods <= nodes - control_planes,
            "there are more pods than workers"
        );
        self.seed_machines().map(drop)
    }
}

impl Plan {
    pub(crate) fn read(path: &Path) -> Result<Plan> {
        let read = || Plan::parse(&std::fs::read_to_string(path)?);
        read().with_context(|| path.display().to_string())
    }

    fn parse(text: &str) -> Result<Plan> {
        let options = serde_saphyr::options! { with_snippet: false };
        let plan: Plan = serde_saphyr::from_str_with_options(text, options)?;
        plan.check()?;
        Ok(plan)
    }

    pub(crate) fn check(&self) -> Result<()> {
        self.cluster.check()?;
        let longest = self.lasts.max(self.cluster.request_every);
        ensure!(
            self.lasts > 0 && longest <= MAX_DURATION,
            "a run lasts between 1 ms and a week"
        );
        for (index, step) in self.steps.iter().enumerate() {
            let check = || {
                self.check_step(step)?;
                self.steps[..index]
                    .iter()
                    .try_for_each(|other| self.check_overlap(step, other))
            };
            check().with_context(|| format!("the step at {}", Span(step.at)))?;
        }
        Ok(())
    }

    fn check_step(&self, step: &Step) -> Result<()> {
        ensure!(step.at < self.lasts, "the run ends at {}", Span(self.lasts));
        let machines = self.targets(&step.fault)?;
        let all = self.cluster.machines(&Names::One("*".into()))?;
        match &step.fault {
            Fault::Partition { from: None, .. }
            | Fault::DropFlows { .. }
            | Fault::Loss { .. }
            | Fault::Latency { .. }
                if machines == all =>
            {
                bail!(
                    "this fault acts between the machines in `of` and others, but no other is left"
                );
            }
            Fault::Apiserver { .. } | Fault::Shutdown { .. } => {
                let has_apiserver = !machines.is_disjoint(&self.cluster.control_planes());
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
            Fault::AgentKilled { .. } | Fault::AgentFrozen { .. } | Fault::AgentRestart { .. } => {
                ensure!(
                    step.at >= START_TIME,
                    "agents are still starting until {}",
                    Span(START_TIME)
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
            } => drop(self.cluster.machines(from)?),
            _ => {}
        }
        Ok(())
    }

    /// Rejects overlapping faults of the same process, because ending one would also end the other.
    fn check_overlap(&self, one: &Step, other: &Step) -> Result<()> {
        let end = |step: &Step| step.at.saturating_add(step.lasts.unwrap_or(Ms::MAX));
        let (server, agent) = (Fault::sets_server, Fault::sets_agent);
        let conflicts =
            server(&one.fault) && server(&other.fault) || agent(&one.fault) && agent(&other.fault);
        if conflicts && one.at < end(other) && other.at < end(one) {
            let is_apart = self
                .targets(&one.fault)?
                .is_disjoint(&self.targets(&other.fault)?);
            ensure!(
                is_apart,
                "it overlaps the step at {} on the same machine",
                Span(other.at)
            );
        }
        Ok(())
    }

    /// The machines that a fault hits.
    pub(crate) fn targets(&self, fault: &Fault) -> Result<BTreeSet<MachineId>> {
        match fault {
            Fault::Balancer { .. } => {
                let balancer = self.cluster.machines(&Names::One("balancer".into()));
                balancer.context("add `balancer: 0` to the cluster")
            }
            Fault::Apiserver { of, .. }
            | Fault::Shutdown { of, .. }
            | Fault::PowerOff { of }
            | Fault::AgentKilled { of }
            | Fault::AgentFrozen { of }
            | Fault::AgentRestart { of }
            | Fault::Partition { of, .. }
            | Fault::DropFlows { of }
            | Fault::Loss { of, .. }
            | Fault::Latency { of, .. } => self.cluster.machines(of),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "\
cluster:
  zones: [[2, 10], [10, 2]]
  nodes: [{control-plane: true}, {count: 3, zone: 1}]
steps:
  - {at: 10s, lasts: 5s, apiserver: {of: cp-1, mode: {slow: 20}}}
  - {at: 21s, partition: {of: [cp-1, worker-*], only: gossip}}
lasts: 60s
";

    #[test]
    fn a_plan_survives_a_round_trip_through_yaml() {
        for plan in (0..50).map(random::plan).chain(Plan::parse(GOOD)) {
            let text = serde_saphyr::to_string(&plan).unwrap();
            assert_eq!(Plan::parse(&text).unwrap(), plan);
        }
    }

    #[test]
    fn an_error_says_what_is_wrong_and_where() {
        for (right, wrong, expected) in [
            ("at: 21s", "at: soon", ["line 6", "no span of time"]),
            ("apiserver:", "apisever:", ["line", "apisever"]),
            ("lasts: 5s", "last: 5s", ["line", "\"last\""]),
            ("{slow: 20}", "lazy", ["line", "etcd-frozen"]),
            ("control-plane", "control-plan", ["line 3", "control-plan"]),
            ("of: cp-1", "of: cp-9", ["step at 10s", "cp-9"]),
            ("of: cp-1", "of: worker-1", ["step at 10s", "no apiserver"]),
            ("lasts: 60s", "lasts: 20s", ["step at 21s", "ends at 20s"]),
            ("lasts: 5s", "lasts: 5", ["line 5", "unit"]),
            (
                "steps:",
                "steps:\n  - {at: 12s, power-off: {of: cp-1}}",
                ["overlaps", "12s"],
            ),
            ("zone: 1", "zone: 7", ["zone 7", "from 0"]),
            ("count: 3", "count: 99999999999", ["at most", "16384"]),
        ] {
            let error = format!(
                "{:#}",
                Plan::parse(&GOOD.replace(right, wrong)).unwrap_err()
            );
            assert!(
                expected.iter().all(|part| error.contains(part)),
                "{wrong}: {error}"
            );
        }
    }
}
