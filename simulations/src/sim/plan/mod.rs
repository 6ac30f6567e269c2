//! What a run does, as data: a cluster, its faults, and the duration. The fields are the keys of the
//! files in `simulations/scenarios`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, ensure};
use lab::span::{self, Span};
use prismesh::internal::config::MAX_FILE_BYTES;
use prismesh::internal::text::decode;
use prismesh::internal::world::real::read_file;
use prismesh::internal::yaml;
use serde::{Deserialize, Serialize};

use crate::sim::model::state::{Cgroups, EtcdTopology, MachineId, Mode, Ms, Traffic};

mod check;
pub(crate) mod random;
pub(crate) mod shrink;
mod words;

/// The longest round trip between two zones, in ms.
const MAX_ROUND_TRIP: f64 = 10_000.0;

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
    pub(crate) zones: Vec<Vec<RoundTrip>>,
    /// Each node has a kubelet.
    pub(crate) nodes: Vec<NodeGroup>,
    pub(crate) etcd: EtcdTopology,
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
    /// The watches on each kubelet's connection.
    pub(crate) kubelet_watches: u16,
    /// The watches on each leader's connection, on nodes and in pods.
    pub(crate) leader_watches: u16,
    pub(crate) cgroups: Cgroups,
    /// Streams without HTTP/2, as of `kubectl exec`, spread over the nodes.
    pub(crate) execs: usize,
    /// Watches without events, each on a connection of its own, spread over the nodes.
    pub(crate) quiet: usize,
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
            zones: vec![vec![RoundTrip(2.0)]],
            nodes: Vec::new(),
            etcd: EtcdTopology::Stacked,
            balancer: None,
            seeds: None,
            listed: false,
            leaders: 0,
            pods: 0,
            kubelet_watches: 1,
            leader_watches: 1,
            cgroups: Cgroups::Own,
            execs: 0,
            quiet: 0,
            downloads: 0,
            request_every: 1_000,
            config: String::new(),
        }
    }
}

/// A round trip in ms.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "serde_json::Value")]
pub(crate) struct RoundTrip(f64);

impl RoundTrip {
    /// Rounds up to the resolution of the virtual clock.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the range is checked"
    )]
    pub(crate) fn whole_ms(self) -> u32 {
        self.0.ceil().max(1.0) as u32
    }
}

impl TryFrom<serde_json::Value> for RoundTrip {
    type Error = String;

    fn try_from(value: serde_json::Value) -> Result<RoundTrip, String> {
        match value.as_f64() {
            Some(ms) if (0.0..=MAX_ROUND_TRIP).contains(&ms) => Ok(RoundTrip(ms)),
            _ => Err(format!(
                "{value} is no round trip; write a number of ms from 0 to {MAX_ROUND_TRIP} without a unit, such as 0.3"
            )),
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
    /// Has no effect, but stored scenarios may have it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) first_release: bool,
}

impl Default for NodeGroup {
    fn default() -> NodeGroup {
        NodeGroup {
            name: None,
            count: 1,
            control_plane: false,
            zone: 0,
            first_release: false,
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
            fault: serde_json::from_value(step.rest.into())
                .map_err(|error| explain_fault(&error))?,
        })
    }
}

/// Replaces the names of Rust's types in a message about a fault.
fn explain_fault(error: &serde_json::Error) -> String {
    let mut message = error.to_string();
    for (in_rust, in_words) in [
        (
            "invalid type: unit variant, expected newtype variant",
            "this mode needs a number, as in {slow: 200}",
        ),
        ("struct variant", "keys, as in {of: cp-1}"),
        ("expected u16", "expected a whole number from 0 to 65535"),
        ("expected u32", "expected a whole number, 0 or more"),
        ("expected f64", "expected a number from 0 to 1"),
    ] {
        message = message.replace(in_rust, in_words);
    }
    message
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
    /// Apiservers get SIGTERM, and start again when the step ends. `delay` is their
    /// `--shutdown-delay-duration`. Other faults of these apiservers can overlap the step.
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
    /// Agents get SIGTERM, as in a reboot, and start again when the step ends.
    AgentStopped {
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
        /// `api`, `etcd` or `gossip`. By default, all.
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
    /// A client on each of these nodes causes this percentage of an even share of the work in addition,
    /// on whichever apiserver it uses.
    HeavyClient {
        of: Names,
        percent: u32,
    },
    /// An operator runs `prismesh pause` on a control-plane node, or with the length 0 `prismesh resume`.
    Pause {
        of: Names,
        #[serde(rename = "for", with = "span")]
        length: Ms,
    },
}

/// Names of machines. A `*` at the end matches any rest, `balancer` is the load balancer, and
/// `zone-0` stands for all machines in that zone.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a node's name, or a list of names")]
pub(crate) enum Names {
    One(String),
    Many(Vec<String>),
}

impl Names {
    fn patterns(&self) -> &[String] {
        match self {
            Names::One(name) => std::slice::from_ref(name),
            Names::Many(names) => names,
        }
    }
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
        let nodes = self.expand().into_iter();
        let mut all: Vec<(String, u8)> = nodes.map(|node| (node.name, node.zone)).collect();
        all.extend(self.balancer.map(|zone| ("balancer".to_owned(), zone)));
        ensure!(!names.patterns().is_empty(), "a list of names is empty");
        let mut machines = BTreeSet::new();
        for pattern in names.patterns() {
            let matches = |machine: &MachineId| {
                let (name, zone) = &all[*machine];
                match pattern.strip_suffix('*') {
                    Some(prefix) => name.starts_with(prefix),
                    None => name == pattern || words::zone_of(pattern) == Some(*zone),
                }
            };
            let found: Vec<MachineId> = (0..all.len()).filter(matches).collect();
            ensure!(
                !found.is_empty(),
                "there is no machine {pattern:?}; the names are {}",
                words::known_names(&all)
            );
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
            Some(names) => self.machines(names),
            None => Ok(self.control_planes()),
        }
    }

    pub(crate) fn is_listed(&self) -> bool {
        self.listed || self.pods > 0
    }

    /// The age from which `config` lets the agents rebalance a connection, in ms; [`None`] for
    /// never. An agent reports the errors in that text.
    pub(crate) fn rebalance_after(&self) -> Option<Ms> {
        let config: serde_json::Value =
            serde_saphyr::from_str_with_options(&self.config, yaml::options()).unwrap_or_default();
        if config["evict"] == false || config["evict"] == "false" {
            return None;
        }
        span::parse(config["rebalance-after"].as_str().unwrap_or("1h")).ok()
    }
}

impl Plan {
    pub(crate) fn read(path: &Path) -> Result<Plan> {
        let read = || Plan::parse(&decode(&read_file(path, MAX_FILE_BYTES)?)?);
        read().with_context(|| path.display().to_string())
    }

    fn parse(text: &str) -> Result<Plan> {
        // Stored scenarios may quote numbers and booleans.
        let mut options = yaml::options();
        options.coerce_quoted_scalars = true;
        let plan: Plan = serde_saphyr::from_str_with_options(text, options).map_err(explain)?;
        check::check(&plan).map_err(|error| check::add_line(error, text))?;
        Ok(plan)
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
            | Fault::AgentStopped { of }
            | Fault::AgentKilled { of }
            | Fault::AgentFrozen { of }
            | Fault::AgentRestart { of }
            | Fault::Partition { of, .. }
            | Fault::DropFlows { of }
            | Fault::Loss { of, .. }
            | Fault::Latency { of, .. }
            | Fault::Pause { of, .. }
            | Fault::HeavyClient { of, .. } => self.cluster.machines(of),
        }
    }
}

/// Replaces the names of Rust's types in a message.
fn explain(error: serde_saphyr::Error) -> anyhow::Error {
    if yaml::is_over_budget(&error) {
        return anyhow::anyhow!(yaml::OVER_BUDGET);
    }
    let serde_saphyr::Error::InvalidScalar { ty, location } = error else {
        return error.into();
    };
    let allowed = match ty {
        "boolean" => "true or false",
        "u8" => "a whole number from 0 to 255",
        // Outside the faults, which `explain_fault` covers, only numbers of watches have this type.
        "u16" => &format!("a whole number from 1 to {}", check::MAX_WATCHES),
        _ => "a whole number, 0 or more",
    };
    let (line, column) = (location.line(), location.column());
    anyhow!("line {line}, column {column}: expected {allowed}")
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "\
cluster:
  zones: [[0.3, 10], [10, 2]]
  nodes: [{control-plane: true}, {count: 3, zone: 1}]
steps:
  - {at: 10s, lasts: 5s, apiserver: {of: cp-1, mode: {slow: 20}}}
  - {at: 21s, partition: {of: [worker-1, worker-*], only: gossip}}
lasts: 60s
";

    #[test]
    fn a_plan_survives_a_round_trip_through_yaml() {
        for plan in (0..50)
            .map(random::plan)
            .chain([Plan::parse(GOOD).unwrap()])
        {
            let text = serde_saphyr::to_string(&plan).unwrap();
            assert_eq!(Plan::parse(&text).unwrap(), plan);
        }
    }

    #[test]
    fn the_scenarios_of_a_release_keep_all_their_values() {
        for name in ["full", "defaults", "pauses"] {
            let texts = |ending| lab::samples::texts(&format!("scenarios/{name}.{ending}"));
            for (text, values) in texts("yaml").iter().zip(texts("json")) {
                lab::samples::assert_keeps(&values, &Plan::parse(text).unwrap());
            }
        }
    }

    #[test]
    fn quoted_numbers_and_booleans_mean_the_same() {
        let quoted = GOOD
            .replace("true", "'true'")
            .replace("count: 3", "count: \"3\"");
        assert_eq!(Plan::parse(&quoted).unwrap(), Plan::parse(GOOD).unwrap());
    }

    #[test]
    fn an_error_says_what_is_wrong_and_where() {
        for (right, wrong, expected) in [
            ("at: 21s", "at: soon", ["line 6", "no span of time"]),
            ("apiserver:", "apisever:", ["line 5", "power-off"]),
            ("lasts: 5s", "last: 5s", ["line 5", "\"last\""]),
            ("{slow: 20}", "lazy", ["line 5", "etcd-frozen"]),
            ("{slow: 20}", "slow", ["line 5", "{slow: 200}"]),
            ("{slow: 20}", "{slow: -1}", ["line 5", "a whole number"]),
            ("only: gossip", "only: udp", ["line 6", "`api`"]),
            ("control-plane", "control-plan", ["line 3", "control-plan"]),
            ("of: cp-1", "of: cp-9", ["line 5", "worker-1 to worker-3"]),
            ("of: cp-1", "of: zone-2", ["line 5", "zone-0, zone-1"]),
            ("of: cp-1", "of: worker-1", ["line 5", "no apiserver"]),
            ("lasts: 60s", "lasts: 20s", ["line 6", "ends at 20s"]),
            ("lasts: 60s", "lasts: 0", ["line 7", "a week"]),
            ("lasts: 5s", "lasts: 5", ["line 5", "unit"]),
            (
                "steps:",
                "steps:\n  - {at: 12s, power-off: {of: cp-1}}",
                ["line 6", "overlaps the step at 12s"],
            ),
            ("zone: 1", "zone: 7", ["line 3", "0 to 1"]),
            ("count: 3", "count: 99999999999", ["line 3", "16384"]),
            ("plane: true", "plane: 3", ["line 3", "true or false"]),
            ("count: 3", "count: 1.5", ["line 3", "a whole number"]),
            (
                "steps:",
                "  kubelet-watches: 70000\nsteps:",
                ["line 4", "1 to 1000"],
            ),
            (
                "steps:",
                "  leader-watches: 0\nsteps:",
                ["line 4", "1 to 1000"],
            ),
            ("[0.3, 10]", "[0.3]", ["line 2", "2 round trips"]),
            ("[0.3, 10]", "[0.3, 20]", ["line 2", "differs"]),
            ("0.3", "0.3ms", ["line 2", "without a unit"]),
            ("0.3", "-1", ["line 2", "from 0 to"]),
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
