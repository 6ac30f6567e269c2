//! The columns of the cluster view: one for each apiserver, and one for the load balancer.

use std::time::Duration;

use crate::engine::event::HealthState;
use crate::engine::{Endpoint, Explanation};

/// An apiserver with all its addresses, or the load balancer.
pub(super) struct Column<'a> {
    pub(super) name: String,
    pub(super) kind: ColumnKind,
    /// The server's addresses. There is always at least one.
    pub(super) endpoints: Vec<Endpoint>,
    /// This node's view of the healthiest address in `endpoints`, preferably one that the Service
    /// lists; [`None`] if this node uses none of them.
    pub(super) best: Option<&'a Explanation>,
    /// See `Timeline::returning_fault`.
    pub(super) returning_fault: Option<(usize, Duration)>,
    /// Some node has just evicted connections from it because it was slow.
    pub(super) is_left_as_slow: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ColumnKind {
    /// A control-plane node announces the apiserver, so all nodes should know it.
    Announced,
    /// No node announces the apiserver in gossip, so other nodes may not know it.
    Unannounced,
    LoadBalancer,
}

impl Column<'_> {
    pub(super) fn is_load_balancer(&self) -> bool {
        self.kind == ColumnKind::LoadBalancer
    }

    pub(super) fn state(&self) -> HealthState {
        self.best.map_or(HealthState::Unverified, |best| best.state)
    }
}

pub(super) fn sentence(name: &str, state: HealthState, reason: impl std::fmt::Display) -> String {
    match state {
        HealthState::Ready => format!("{name} is ready"),
        _ => format!("{name} is {state}: {reason}"),
    }
}
