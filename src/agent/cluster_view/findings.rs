//! Decides what is wrong with the cluster, and words it. `docs/OPERATIONS.md` lists the findings.
//!
//! A *problem* is something that an operator waits for or repairs. A state that may be meant to last
//! is a *note*, so that it does not keep `--wait` from ending.

use std::collections::BTreeMap;

use super::{Column, HealthState, Survey, SurveyedNode, is_deleted, sentence};
use crate::admin::cluster::{Finding, Nodes};
use crate::admin::status::{RedirectState, why_inactive};

/// Why nodes are in a group. The findings have this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Trait {
    NoApiserver,
    /// Whether the nodes find the apiserver in this column ready.
    Finds(usize, bool),
    CoreAway,
    WorkerAway,
    Redirect(RedirectState),
    OtherVersion,
    OtherKeys,
    NoRedirect,
    Deleted,
}

pub(super) struct Findings<'a> {
    survey: &'a Survey<'a>,
    columns: &'a [Column<'a>],
    groups: BTreeMap<Trait, Nodes>,
}

impl<'a> Findings<'a> {
    pub(super) fn new(survey: &'a Survey<'a>, columns: &'a [Column<'a>]) -> Findings<'a> {
        let mut groups: BTreeMap<Trait, Nodes> = BTreeMap::new();
        for node in &survey.nodes {
            let reason = match node.away {
                None => continue,
                _ if node.is_core => Trait::CoreAway,
                _ if is_deleted(node) => Trait::Deleted,
                _ => Trait::WorkerAway,
            };
            groups.entry(reason).or_default().add(node.name, false);
        }
        Findings {
            survey,
            columns,
            groups,
        }
    }

    /// Takes a node, and the state in which the node finds each column.
    pub(super) fn add(&mut self, node: &SurveyedNode<'_>, states: &[Option<HealthState>]) {
        if node.away.is_some() {
            return;
        }
        let mut add = |reason| {
            let group = self.groups.entry(reason).or_default();
            group.add(node.name, !node.is_core);
        };
        // Only readiness is compared: in a large cluster, a failed apiserver is `down` for some
        // nodes and `suspect` for the nodes that have not probed it yet.
        let votes = (states.iter().enumerate())
            .filter(|(place, _)| !self.columns[*place].is_load_balancer)
            .filter_map(|(place, state)| Some((place, (*state)? == HealthState::Ready)));
        if votes.clone().any(|(_, is_ready)| is_ready) {
            votes.for_each(|(place, is_ready)| add(Trait::Finds(place, is_ready)));
        } else {
            add(Trait::NoApiserver);
        }
        match node.redirect {
            None => add(Trait::NoRedirect),
            Some(state) if !state.is_as_intended() => add(Trait::Redirect(state)),
            Some(_) => {}
        }
        if let Some((theirs, own)) = node.info.zip(self.survey.nodes[0].info) {
            if theirs.version != own.version {
                add(Trait::OtherVersion);
            }
            if theirs.keys != own.keys {
                add(Trait::OtherKeys);
            }
        }
    }

    pub(super) fn finish(self) -> Vec<Finding> {
        let Survey { awaited, .. } = *self.survey;
        let notes = self.survey.notes.iter();
        let mut texts: Vec<_> = notes.map(|note| (true, note.clone())).collect();
        if self.survey.is_isolated {
            texts.push((true, "This node is isolated; see `prismesh status`".into()));
        }
        if awaited > 0 {
            let text = format!("This agent has just started, and awaits {}", count(awaited));
            texts.push((true, text));
        }
        for column in self.columns {
            let (name, state) = (&column.name, column.state());
            let reason = column
                .best
                .map_or("this node ignores its address", |one| &one.reason);
            if state != HealthState::Ready {
                texts.push((!column.is_load_balancer, sentence(name, state, reason)));
            } else if column.best.is_some_and(|one| one.drained) {
                texts.push((false, format!("{name} is drained by an administrator")));
            }
        }
        let mut all: Vec<_> = texts
            .into_iter()
            .map(|text| (text, Nodes::default()))
            .collect();
        for (reason, nodes) in &self.groups {
            all.extend(
                self.judge(*reason, nodes.count)
                    .map(|text| (text, nodes.clone())),
            );
        }
        all.sort_by_key(|((problem, _), _)| !problem);
        let finding = |((problem, text), nodes)| Finding {
            problem,
            text,
            nodes,
        };
        all.into_iter().map(finding).collect()
    }

    /// Whether a group of this size is a problem, and the sentence; [`None`] if it is no finding.
    fn judge(&self, reason: Trait, size: usize) -> Option<(bool, String)> {
        let nodes = count(size);
        let text = match reason {
            Trait::NoApiserver => format!("No apiserver is ready for {nodes}"),
            Trait::Finds(place, is_ready) => {
                let others = self.groups.get(&Trait::Finds(place, !is_ready))?.count;
                let column = &self.columns[place];
                // The smaller group disagrees. In a tie, this node's probes decide.
                let agrees = is_ready == (column.state() == HealthState::Ready);
                if (size, agrees) > (others, !agrees) {
                    return None;
                }
                let (name, not) = (&column.name, if is_ready { "" } else { "not " });
                format!(
                    "{name} is {not}ready for {nodes}, unlike for {}",
                    count(others)
                )
            }
            Trait::CoreAway => {
                format!(
                    "No gossip from {nodes} of the control plane; if deleted, use `prismesh forget`"
                )
            }
            Trait::WorkerAway => {
                format!("No gossip from {nodes}: isolated, stopped or just deleted")
            }
            Trait::Redirect(state) => {
                // The advice after the first sentence is for the node itself.
                let why = why_inactive(state)?.split('.').next()?;
                format!("Redirect inactive on {nodes}: {why}")
            }
            Trait::OtherVersion => {
                let own = &self.survey.nodes[0].info?.version;
                format!("Another version than this node's {own} on {nodes}")
            }
            Trait::OtherKeys => format!("Other keys than this node's on {nodes}"),
            Trait::NoRedirect => {
                self.survey.nodes.iter().find_map(|node| node.redirect)?;
                format!("No redirect is configured on {nodes}, unlike on others")
            }
            Trait::Deleted => {
                format!("No gossip for over 5 minutes from {nodes}, probably deleted")
            }
        };
        Some((reason < Trait::NoRedirect, text))
    }
}

fn count(nodes: usize) -> String {
    format!("{nodes} node{}", if nodes == 1 { "" } else { "s" })
}
