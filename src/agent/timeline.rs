//! The last changes that this agent has seen. They are kept in memory, so a restart forgets them.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::engine::event::{HealthState, Notice};
use crate::engine::{Endpoint, Moment};

/// Of each kind, so that nodes that come and go do not displace the changes of apiservers.
const MAX_CHANGES: usize = 32;
/// A change of the cluster's size continues the last one in the same direction within this time.
const TREND_GAP: Duration = Duration::from_secs(60);

/// The lists have the latest change first.
#[derive(Debug, Default)]
pub(crate) struct Timeline {
    /// When each known endpoint got its health state.
    pub(super) since: BTreeMap<Endpoint, Moment>,
    pub(super) states: VecDeque<(Moment, Endpoint, HealthState, String)>,
    /// The number of live nodes before and after.
    pub(super) sizes: VecDeque<(Moment, u32, u32)>,
}

impl Timeline {
    pub(super) fn note(&mut self, now: Moment, notice: Notice) {
        match notice {
            Notice::EndpointAdded { endpoint, .. } => _ = self.since.insert(endpoint, now),
            Notice::HealthChanged {
                endpoint,
                to,
                reason,
                ..
            } => {
                self.since.insert(endpoint, now);
                self.states.push_front((now, endpoint, to, reason));
                self.states.truncate(MAX_CHANGES);
            }
            _ => {}
        }
    }

    pub(super) fn forget(&mut self, endpoint: Endpoint) {
        self.since.remove(&endpoint);
    }

    /// The number of live nodes, including this one.
    pub(super) fn size(&self) -> u32 {
        self.sizes.front().map_or(1, |(.., to)| *to)
    }

    pub(super) fn set_size(&mut self, now: Moment, size: u32) {
        let last = self.size();
        if size == last {
            return;
        }
        let trend = self.sizes.pop_front_if(|(at, from, to)| {
            now.since(*at) < TREND_GAP && (*from < *to) == (*to < size)
        });
        let from = trend.map_or(last, |(_, from, _)| from);
        self.sizes.push_front((now, from, size));
        self.sizes.truncate(MAX_CHANGES);
    }
}
