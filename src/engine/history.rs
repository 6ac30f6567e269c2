//! What the checks of an endpoint have found, in the format that the handover stores.

use serde::{Deserialize, Serialize};

use super::ping_history::PingHistory;

/// What the next agent process inherits of an endpoint's checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    #[serde(flatten)]
    pub(super) pings: PingHistory,
    #[serde(flatten)]
    pub(super) dials: DialCounts,
}

/// What the test connections have shown while there was no ping connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DialCounts {
    /// How many in a row were neither accepted nor refused. They make no interval late, because
    /// established connections may still work.
    pub(super) unanswered_dials: u32,
    pub(super) refused_dials: Refusals,
}

/// The dials that an endpoint has refused since it last accepted one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Refusals {
    /// The endpoint has answered a ping after a refusal. A stopping apiserver ends the ping
    /// connection when it closes its port, so a firewall refuses, and established connections work.
    ByFirewall,
    /// The number of intervals with a refusal, while there was no ping connection.
    Counted(u32),
}

impl Default for Refusals {
    fn default() -> Refusals {
        Refusals::NONE
    }
}

impl Refusals {
    pub(super) const NONE: Refusals = Refusals::Counted(0);

    pub(super) fn count(&mut self) {
        if let Refusals::Counted(intervals) = self {
            *intervals = intervals.saturating_add(1);
        }
    }
}
