//! The last attempts to connect to an endpoint. `src/engine/rules/reachability.rs` decides what they mean.

use crate::engine::time::Moment;

/// How the last attempts to connect to one endpoint went.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Reachability {
    pub(crate) last_connected: Option<Moment>,
    pub(crate) problem: Option<Problem>,
}

/// Why the last attempt sent nothing.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Problem {
    /// The kernel cannot reach the address, since this moment.
    Unreachable { since: Moment, error: String },
    /// This node lacked the resources to try.
    Local(String),
}

impl Reachability {
    /// A sentence for `explain` if there is a problem.
    pub(crate) fn explain(&self) -> Option<String> {
        Some(match self.problem.as_ref()? {
            Problem::Unreachable { error, .. } => unreachable_reason(error),
            Problem::Local(error) => format!("this node could not try to connect: {error} (no evidence against the endpoint)"),
        })
    }

    pub(crate) fn unreachable_since(&self) -> Option<Moment> {
        match self.problem {
            Some(Problem::Unreachable { since, .. }) => Some(since),
            _ => None,
        }
    }
}

/// The reason for the health state of an unreachable endpoint.
pub(crate) fn unreachable_reason(error: &str) -> String {
    format!("this node cannot reach it: {error}")
}
