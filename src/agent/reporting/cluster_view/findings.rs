//! Builds the list of problems for `prismesh status --cluster`. Messages state symptoms, not
//! causes, because peers cannot tell whether a silent node lost power, its network or its agent.

use std::collections::BTreeMap;

use super::column::{Column, ColumnKind, sentence};
use crate::admin::cluster::{ClusterFinding, FindingKind, Nodes};
use crate::engine::Source;
use crate::engine::event::HealthState;
use crate::engine::policy::MAX_OBSERVATIONS;
use crate::gossip::{Peer, Survey};
use crate::protection::verdict::Level;
use crate::support::text::duration;

/// A property by which nodes are grouped, so that each group gets one message. The messages appear
/// in the order of the variants.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Trait {
    Unprotected,
    Degraded,
    NoVerdict,
    NoApiserver,
    OneApiserver,
    /// The nodes share an opinion of one apiserver. Holds that apiserver's index in `columns`, and
    /// whether the nodes consider it ready.
    Finds(usize, bool),
    ControlPlaneAway,
    WorkerAway,
    DuplicateName,
    OtherVersion,
    OtherKeys,
    HoldsEvictions,
    LacksPods,
    LacksControlPlane,
    /// The nodes have not confirmed this node's order to pause or resume.
    OtherOrder,
}

pub(super) struct Findings<'a> {
    survey: &'a Survey<'a>,
    columns: &'a [Column<'a>],
    groups: BTreeMap<Trait, Nodes>,
}

impl<'a> Findings<'a> {
    pub(super) fn new(survey: &'a Survey<'a>, columns: &'a [Column<'a>]) -> Findings<'a> {
        Findings {
            survey,
            columns,
            groups: BTreeMap::new(),
        }
    }

    /// Counts `node` under each condition (`Trait`) that applies to it, such as being silent or
    /// unprotected. `states` is the health of each apiserver as that node reports it.
    pub(super) fn add(&mut self, node: &Peer<'_>, states: &[Option<HealthState>]) {
        let (record, is_worker) = (node.record, !node.record.is_control_plane());
        let mut add = |reason| {
            let group = self.groups.entry(reason).or_default();
            group.add(&record.name, is_worker && node.away.is_none());
        };
        if node.away.is_some() {
            return add(if is_worker {
                Trait::WorkerAway
            } else {
                Trait::ControlPlaneAway
            });
        }
        // Compare only whether nodes consider an apiserver ready. Exact states would show false
        // disagreements: a failed apiserver is `down` for some nodes, but still `suspect` for those
        // that have not probed it yet.
        let names_all = record.observations.len() < MAX_OBSERVATIONS;
        let votes = states.iter().enumerate().filter_map(|(place, state)| {
            match (self.columns[place].kind, state) {
                (ColumnKind::LoadBalancer, _) => None,
                (_, Some(state)) => Some((place, *state == HealthState::Ready)),
                // The node does not know this apiserver, for example because `allow-cidrs` excludes
                // it. (Its list is below the size limit, so nothing was cut off.) Count that as
                // "not ready".
                (ColumnKind::Announced, None) if names_all => Some((place, false)),
                (_, None) => None,
            }
        });
        let ready = votes.clone().filter(|(_, is_ready)| *is_ready).count();
        if ready == 1 {
            add(Trait::OneApiserver);
        }
        // The table shows this node's states, so it counts also if it is cut off from all apiservers.
        if ready > 0 || std::ptr::eq(record, self.survey.own) {
            votes.for_each(|(place, is_ready)| add(Trait::Finds(place, is_ready)));
        }
        if ready == 0 && record.verdict == Some(Level::Protected) {
            // The node sees no ready apiserver, but still calls itself `protected`. The check of
            // verdicts below would miss this node, so report it here.
            add(Trait::NoApiserver);
        }
        if node.has_duplicate_name {
            add(Trait::DuplicateName);
        }
        match record.verdict {
            Some(Level::Protected) => {}
            Some(Level::Degraded) => add(Trait::Degraded),
            Some(Level::Unprotected) => add(Trait::Unprotected),
            None => add(Trait::NoVerdict),
        }
        if record.version != self.survey.own.version {
            add(Trait::OtherVersion);
        }
        if record.keys != self.survey.own.keys {
            add(Trait::OtherKeys);
        }
        if record.holds_evictions {
            add(Trait::HoldsEvictions);
        }
        if record.lacks_pods {
            add(Trait::LacksPods);
        }
        if record.lacks_control_plane {
            add(Trait::LacksControlPlane);
        }
        // A node that has never heard of a pause need not hear of its end.
        let generation = record.pause.generation;
        if generation < self.survey.own.pause.generation
            && (self.survey.is_paused || generation > 0)
        {
            let group = self.groups.entry(Trait::OtherOrder).or_default();
            group.add(&record.name, false);
        }
    }

    pub(super) fn finish(self) -> Vec<ClusterFinding> {
        let mut all = Vec::new();
        if let Some(isolation) = self.survey.isolation {
            all.push(ClusterFinding::problem(format!(
                "This node is isolated: {}",
                isolation.reason
            )));
        }
        if self.survey.is_starting {
            let text = "This agent has just started, and may not know all nodes yet";
            all.push(ClusterFinding::absence(text));
        }
        all.extend(self.columns.iter().filter_map(Self::judge_column));
        all.extend(self.groups.iter().filter_map(|(reason, nodes)| {
            let text = self.describe(*reason, nodes.count)?;
            let mut nodes = nodes.clone();
            nodes.names.sort_unstable();
            Some(ClusterFinding {
                kind: match reason {
                    Trait::WorkerAway => FindingKind::Absence,
                    Trait::HoldsEvictions
                    | Trait::LacksPods
                    | Trait::LacksControlPlane
                    | Trait::OtherOrder => FindingKind::Note,
                    _ => FindingKind::Problem,
                },
                text,
                nodes,
            })
        }));
        all
    }

    fn judge_column(column: &Column<'_>) -> Option<ClusterFinding> {
        let (name, state) = (&column.name, column.state());
        let Some(best) = column.best else {
            return Some(ClusterFinding::problem(sentence(
                name,
                state,
                "this node does not use its address",
            )));
        };
        let is_unannounced = column.kind == ColumnKind::Unannounced;
        let text = sentence(name, state, &best.reason);
        match state {
            HealthState::Ready if best.unsigned => Some(ClusterFinding::problem(format!(
                "No control-plane node has signed {name}, so it is a last resort. Run prismesh on its node, or check the Service"
            ))),
            HealthState::Ready if best.last_resort => Some(ClusterFinding::problem(format!(
                "{name} is ready, but the Service does not list it. If this lasts, check its etcd and its advertised address"
            ))),
            HealthState::Ready if is_unannounced && best.sources.contains(&Source::Service) => {
                Some(ClusterFinding::problem(format!(
                    "No gossip from the node of {name}, which the Service lists"
                )))
            }
            HealthState::Ready if best.is_slow && !column.is_load_balancer() => {
                Some(ClusterFinding::problem(format!(
                    "{name} is slow: many recent pings were late or lost"
                )))
            }
            HealthState::Ready if column.is_left_as_slow => Some(ClusterFinding::problem(format!(
                "Nodes have just left {name}, because it was slow for them. See `prismesh events`"
            ))),
            HealthState::Ready => {
                let (count, quiet) = column.returning_fault?;
                let ago = duration(quiet.as_secs_f64());
                Some(ClusterFinding::problem(format!(
                    "{name} has lately failed {count} times, last {ago} ago"
                )))
            }
            // The Service `kubernetes` no longer lists this apiserver, which has either failed or
            // been deleted on purpose. So use an `absence`: a finding that is no problem if the
            // operator's `--nodes N` equals the number of live nodes.
            HealthState::Down if is_unannounced && best.sources == [Source::Departed] => {
                Some(ClusterFinding::absence(format!(
                    "{text}. The Service no longer lists it. If deleted, give --nodes N"
                )))
            }
            HealthState::Down if column.is_load_balancer() => Some(ClusterFinding::problem(
                format!("{text}. Clients without prismesh depend on it"),
            )),
            _ => Some(ClusterFinding::problem(text)),
        }
    }

    /// The message for `size` nodes that share the condition `reason`, such as being unprotected;
    /// [`None`] if there is nothing to report.
    fn describe(&self, reason: Trait, size: usize) -> Option<String> {
        let nodes = count(size);
        let text = match reason {
            Trait::Unprotected => format!("{nodes} unprotected; `prismesh status` there says why"),
            Trait::Degraded => format!("{nodes} degraded; `prismesh status` there says why"),
            Trait::NoVerdict => format!("No verdict yet from {nodes}"),
            Trait::NoApiserver => format!("No apiserver is ready for {nodes}"),
            Trait::OneApiserver => {
                // If no node has a second apiserver, the apiservers' own findings say enough.
                let is_used = |reason: &&Trait| matches!(reason, Trait::Finds(_, true));
                if self.groups.keys().filter(is_used).count() < 2 {
                    return None;
                }
                format!("{nodes} can use only one apiserver, and cannot fail over")
            }
            Trait::Finds(place, is_ready) => {
                let others = self.groups.get(&Trait::Finds(place, !is_ready))?.count;
                let column = &self.columns[place];
                // When nodes disagree about an apiserver's readiness, report only the smaller
                // group. If both are the same size, report the group that disagrees with this node.
                let agrees = is_ready == (column.state() == HealthState::Ready);
                if (size, agrees) > (others, !agrees) {
                    return None;
                }
                let verb = if is_ready { "can" } else { "cannot" };
                format!(
                    "{size} of {} nodes {verb} use {}",
                    size + others,
                    column.name
                )
            }
            Trait::ControlPlaneAway => format!("No gossip from {nodes} of the control plane"),
            Trait::WorkerAway => {
                format!("No gossip from {nodes}. If deleted, give --nodes N")
            }
            Trait::DuplicateName => format!("Two addresses share the name of {nodes}; set `node`"),
            Trait::OtherVersion => {
                let own = &self.survey.own.version;
                format!("Another version than this node's {own} on {nodes}")
            }
            Trait::OtherKeys => format!("Other keys than this node's on {nodes}"),
            Trait::HoldsEvictions => format!("`evict` is false on {nodes}"),
            Trait::LacksPods => format!("Pods are not covered on {nodes}; see --pods"),
            Trait::LacksControlPlane => {
                format!("Control-plane components are not covered on {nodes}; see --control-plane")
            }
            Trait::OtherOrder => {
                format!("The last pause or resume is not confirmed by {nodes}")
            }
        };
        Some(text)
    }
}

fn count(nodes: usize) -> String {
    format!("{nodes} node{}", if nodes == 1 { "" } else { "s" })
}
