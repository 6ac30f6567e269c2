//! The result of one run, as `sweep`, `compare` and `report` write and read it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::convergence::Convergence;
use super::timelines::Timelines;
use crate::sim::judge::invariants::{self, InvariantReport};
use crate::sim::model::state::Ms;
use crate::sim::plan::describe::{self, DescribedStep};
use crate::sim::play::run::{Forwarder, RunResult};
use crate::sim::scenario::Scenario;

/// How this program is started.
pub(crate) const PROGRAM: &str = "cargo run --release -p simulations --";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) scenario: String,
    pub(crate) seed: u64,
    /// The arguments after [`PROGRAM`] that repeat this run, quoted for a shell.
    #[serde(default)]
    pub(crate) again: String,
    /// The cluster came from a file, which gives the scenario its name.
    #[serde(default)]
    pub(crate) from_file: bool,
    #[serde(default)]
    pub(crate) by: Forwarder,
    pub(crate) nodes: usize,
    pub(crate) control_planes: usize,
    pub(crate) virtual_ms: Ms,
    pub(crate) hash: String,
    pub(crate) peaks: Peaks,
    #[serde(default)]
    pub(crate) steps: Vec<DescribedStep>,
    pub(crate) invariants: Vec<InvariantReport>,
    /// Expectations of the scenario that failed.
    pub(crate) failed_expectations: Vec<String>,
    /// Errors and panics that the scenario does not expect.
    pub(crate) errors: Vec<String>,
    /// What was still open after everything had stopped.
    pub(crate) leftovers: Vec<String>,
    /// The end of a name is the unit.
    pub(crate) figures: BTreeMap<String, f64>,
    /// Connections without an answer, by zone and node.
    #[serde(default)]
    pub(crate) failed_by_zone: BTreeMap<usize, BTreeMap<String, u32>>,
    pub(crate) timelines: Timelines,
    /// Number of connections by time to the first byte in ms, from 100 ms on rounded up to two digits.
    #[serde(default)]
    pub(crate) waits: BTreeMap<Ms, u64>,
    #[serde(default)]
    pub(crate) convergence: Vec<Convergence>,
}

/// Maximum queue lengths. What grows without bound shows here first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Peaks {
    pub(crate) queued_events: usize,
    pub(crate) connections: usize,
    /// Datagrams in one socket.
    pub(crate) datagrams: usize,
}

impl Outcome {
    pub(crate) fn of(scenario: &Scenario, result: &RunResult) -> Outcome {
        let unexpected = |logged: &&String| !scenario.errors.iter().any(|error| logged.contains(error));
        Outcome {
            scenario: scenario.name.to_owned(),
            seed: result.seed,
            again: String::new(),
            from_file: false,
            by: result.by,
            nodes: result.names.len(),
            control_planes: result.plan.cluster.control_planes(),
            virtual_ms: result.ended,
            hash: result.hash.clone(),
            peaks: Peaks { queued_events: result.peaks[0], connections: result.peaks[1], datagrams: result.peaks[2] },
            steps: result.plan.steps.iter().map(describe::describe).collect(),
            invariants: invariants::judge(result),
            failed_expectations: scenario.failures(result),
            errors: result.errors.iter().filter(unexpected).cloned().collect(),
            leftovers: result.leftovers.clone(),
            figures: super::figures::of(result),
            failed_by_zone: super::figures::failed_by_zone(result),
            timelines: super::timelines::of(result),
            waits: super::figures::waits(result),
            convergence: super::convergence::of(result),
        }
    }

    /// A run that did not reach its end.
    pub(crate) fn without_result(scenario: &str, seed: u64, errors: Vec<String>) -> Outcome {
        Outcome {
            scenario: scenario.to_owned(),
            seed,
            again: String::new(),
            from_file: false,
            by: Forwarder::Prismesh,
            nodes: 0,
            control_planes: 0,
            virtual_ms: 0,
            hash: String::new(),
            peaks: Peaks::default(),
            steps: Vec::new(),
            invariants: Vec::new(),
            failed_expectations: Vec::new(),
            errors,
            leftovers: Vec::new(),
            figures: BTreeMap::new(),
            failed_by_zone: BTreeMap::new(),
            timelines: Timelines::default(),
            waits: BTreeMap::new(),
            convergence: Vec::new(),
        }
    }

    pub(crate) fn command(&self) -> String {
        if self.again.is_empty() {
            return format!("{PROGRAM} run {} --seed {}", self.scenario, self.seed);
        }
        format!("{PROGRAM} {}", self.again)
    }

    /// One line per kind of failure, with the first instance of each.
    pub(crate) fn failures(&self) -> Vec<String> {
        let invariants = self.invariants.iter().filter(|report| report.broken > 0).map(|report| {
            let first = report.first.first();
            let (at, what) = first.map_or((0, ""), |first| (first.at, first.what.as_str()));
            format!("at {at} ms: invariant {}, {}: {what} ({} in all)", report.number, report.name, report.broken)
        });
        let others =
            [("expectation", &self.failed_expectations), ("error", &self.errors), ("left over at the end", &self.leftovers)];
        let others = others.into_iter().filter_map(|(what, list)| {
            let more = if list.len() > 1 { format!(" ({} in all)", list.len()) } else { String::new() };
            Some(format!("{what}: {}{more}", list.first()?))
        });
        invariants.chain(others).collect()
    }

    /// One line for each zone with connections that got no answer: `zone 1: west-1 (4), west-2 (3)`.
    pub(crate) fn failed_connections(&self) -> impl Iterator<Item = String> {
        self.failed_by_zone.iter().map(|(zone, nodes)| {
            let nodes: Vec<String> = nodes.iter().map(|(node, count)| format!("{node} ({count})")).collect();
            format!("zone {zone}: {}", nodes.join(", "))
        })
    }

    /// The kinds of failures, such as `invariant 4`.
    pub(crate) fn broken_kinds(&self) -> Vec<String> {
        let broken = self.invariants.iter().filter(|report| report.broken > 0);
        let invariants = broken.map(|report| format!("invariant {}", report.number));
        let others = [("expectation", &self.failed_expectations), ("error", &self.errors), ("left over", &self.leftovers)];
        let others = others.into_iter().filter(|(_, list)| !list.is_empty()).map(|(kind, _)| kind.to_owned());
        invariants.chain(others).collect()
    }

    pub(crate) fn passed(&self) -> bool {
        self.invariants.iter().all(|report| report.broken == 0)
            && self.failed_expectations.is_empty()
            && self.errors.is_empty()
            && self.leftovers.is_empty()
    }
}
