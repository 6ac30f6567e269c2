//! Recent changes in endpoint health, for the cluster view. They are lost at a restart.

use std::collections::{BTreeMap, VecDeque};

use crate::engine::event::{HealthState, Notice};
use crate::engine::{Endpoint, Moment};

const MAX_CHANGES: usize = 32;

#[derive(Debug, Default)]
pub(crate) struct Timeline {
    /// When each known endpoint got its health state.
    pub(crate) since: BTreeMap<Endpoint, Moment>,
    /// Health changes as (time, endpoint, new state, reason), newest first.
    pub(crate) states: VecDeque<(Moment, Endpoint, HealthState, String)>,
}

impl Timeline {
    pub(crate) fn note(&mut self, now: Moment, notice: Notice) {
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

    pub(crate) fn forget(&mut self, endpoint: Endpoint) {
        self.since.remove(&endpoint);
    }
}
