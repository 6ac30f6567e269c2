//! The JSON of `/cluster.json`, shown by `prismesh status --cluster` and by the web page.
//!
//! The JSON contains finished verdicts and messages, so that the command and the page agree. A
//! later version may add fields.

use serde::{Deserialize, Serialize};

use super::events::ClusterEvent;
pub(crate) use super::nodes::{MAX_NAMES, Nodes};
use crate::engine::Endpoint;
use crate::engine::event::HealthState;
use crate::engine::explain::Cores;

/// The whole cluster, as one control-plane node sees it.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ClusterView {
    pub cluster: String,
    /// The name of the node that produced this view.
    pub node: String,
    /// True if `findings` is empty or contains only informational notes.
    pub all_right: bool,
    pub verdict: String,
    /// A sentence with the numbers of apiservers and nodes.
    pub summary: String,
    /// The number of nodes that are live in gossip, including this node.
    pub live_nodes: usize,
    /// Sorted by name, with the load balancer last.
    pub apiservers: Vec<Apiserver>,
    /// Sorted by severity, with problems before notes.
    pub findings: Vec<ClusterFinding>,
    /// The apiservers' health as each node reports it. In a large cluster, nodes with the same view
    /// share an entry, and only the largest groups are listed.
    pub opinions: Vec<Opinion>,
    /// Recent changes in the apiservers' health, newest first.
    pub changes: Vec<StateChange>,
    /// The last events, newest first, with only some names of their nodes.
    pub events: Vec<ClusterEvent>,
}

impl ClusterView {
    /// Sets the summary line. `apiservers` and `nodes` are totals, including those that are down.
    pub(crate) fn summarise(&mut self, apiservers: usize, nodes: usize) {
        let (ready, live) = (self.ready_apiservers(), self.live_nodes);
        let is_used = |(place, apiserver): &(usize, &Apiserver)| {
            let mut opinions = self.opinions.iter();
            !apiserver.load_balancer
                && opinions.any(|opinion| opinion.states[*place] == Some(HealthState::Ready))
        };
        let others = match self.apiservers.iter().enumerate().filter(is_used).count() {
            used @ 1.. if ready == 0 => format!(" here ({used} elsewhere)"),
            _ => String::new(),
        };
        self.summary = format!(
            "{ready} of {apiservers} apiservers ready{others}, {live} of {nodes} nodes live"
        );
    }

    fn ready_apiservers(&self) -> usize {
        let is_ready = |apiserver: &&Apiserver| {
            !apiserver.load_balancer && apiserver.state == HealthState::Ready
        };
        self.apiservers.iter().filter(is_ready).count()
    }

    /// Puts the problems first, and sets the verdict.
    pub(crate) fn judged(mut self) -> ClusterView {
        self.findings.sort_by_key(|finding| finding.kind);
        self.all_right = !self.findings.iter().any(ClusterFinding::is_problem);
        self.verdict = match self.all_right {
            true => "All right".to_owned(),
            false => "Needs attention".to_owned(),
        };
        self
    }

    /// Compares the view with the number of nodes that the operator expects (`--nodes`). Too few
    /// live nodes are a problem. If the number matches, silent nodes are assumed to be deleted and
    /// are no longer a problem; gossip alone cannot tell a deleted node from a failed one.
    pub(crate) fn expecting(mut self, nodes: Option<usize>) -> ClusterView {
        let live = self.live_nodes;
        match nodes {
            Some(nodes) if live < nodes => {
                let text = format!("Live nodes: {live} instead of {nodes}");
                self.findings.insert(0, ClusterFinding::problem(text));
            }
            Some(nodes) if live == nodes => {
                for finding in &mut self.findings {
                    if finding.kind == FindingKind::Absence {
                        finding.kind = FindingKind::Note;
                    }
                }
                if !self.findings.iter().any(ClusterFinding::is_problem) {
                    self.summarise(self.ready_apiservers(), live);
                }
            }
            // `--nodes` is absent or too low, so it cannot show that a silent node was deleted.
            // Each silent node remains a problem.
            _ => {}
        }
        self.judged()
    }
}

/// An apiserver or the load balancer, with its health as probed by the node serving this view.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Apiserver {
    /// The name of its node, or its address if no node announces it.
    pub name: String,
    pub load_balancer: bool,
    /// The apiserver's address, or the healthiest one if it has several.
    pub endpoint: Endpoint,
    pub state: HealthState,
    /// Seconds in the current state, at most the agent's uptime.
    pub since_s: u64,
    /// The total number of connections to this apiserver that live nodes report.
    pub connections: u64,
    /// This apiserver's percentage of all reported connections.
    pub share: u64,
    /// [`None`] if the node that serves this view gets no figures of the apiserver's CPU.
    pub cpu: Option<Cores>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ClusterFinding {
    pub kind: FindingKind,
    pub text: String,
    pub nodes: Nodes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum FindingKind {
    Problem,
    /// A node may be missing, for example a worker that has gone silent. This counts as a problem,
    /// unless `--nodes` confirms that exactly the expected number of nodes is live.
    Absence,
    /// Information only: it does not affect `all_right`.
    Note,
}

impl ClusterFinding {
    pub(crate) fn problem(text: impl Into<String>) -> ClusterFinding {
        ClusterFinding {
            kind: FindingKind::Problem,
            text: text.into(),
            nodes: Nodes::default(),
        }
    }

    pub(crate) fn absence(text: impl Into<String>) -> ClusterFinding {
        ClusterFinding {
            kind: FindingKind::Absence,
            ..ClusterFinding::problem(text)
        }
    }

    pub(crate) fn note(text: impl Into<String>) -> ClusterFinding {
        ClusterFinding {
            kind: FindingKind::Note,
            ..ClusterFinding::problem(text)
        }
    }

    pub(crate) fn is_problem(&self) -> bool {
        self.kind != FindingKind::Note
    }
}

/// A group of nodes that agree on the health of every apiserver.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Opinion {
    pub nodes: Nodes,
    /// The health of each apiserver, in the order of [`ClusterView::apiservers`]; [`None`] if these
    /// nodes report nothing about it.
    pub states: Vec<Option<HealthState>>,
    /// The number of these nodes' connections to each apiserver, in the order of `states`.
    pub connections: Vec<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StateChange {
    pub ago_s: f64,
    pub text: String,
    /// An index into [`ClusterView::apiservers`].
    pub apiserver: usize,
    pub state: HealthState,
}
