//! Recent changes in endpoint health, for the cluster view. They are lost at a restart.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::engine::event::{HealthState, Notice, ResetReason};
use crate::engine::{Endpoint, Moment};

const MAX_CHANGES: usize = 32;
/// A fault keeps returning if it has come this often, with gaps of at most [`MAX_GAP`].
const RETURNS: usize = 3;
const MAX_GAP: Duration = Duration::from_mins(5);
/// Such a fault has stayed away after twice its longest gap, within these limits. The upper one is below the
/// default timeout of `status --wait`, which an upgrade with several restarts must pass.
const MIN_QUIET_TIME: Duration = Duration::from_secs(30);
const MAX_QUIET_TIME: Duration = Duration::from_secs(90);

#[derive(Debug, Default)]
pub(crate) struct Timeline {
    /// When each known endpoint got its health state.
    pub(crate) since: BTreeMap<Endpoint, Moment>,
    /// Health changes as (time, endpoint, new state, reason), newest first.
    pub(crate) states: VecDeque<(Moment, Endpoint, HealthState, String)>,
    /// When each endpoint last failed, or was left as slow, newest first.
    faults: BTreeMap<Endpoint, Vec<Moment>>,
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
            Notice::HealthSettled {
                endpoint,
                from: HealthState::Ready,
                is_excused: false,
                ..
            }
            | Notice::EvictionBegan {
                endpoint,
                reason: ResetReason::Degraded,
                ..
            } => {
                let faults = self.faults.entry(endpoint).or_default();
                faults.retain(|at| now < *at + 2 * MAX_GAP);
                faults.insert(0, now);
                faults.truncate(MAX_CHANGES);
            }
            _ => {}
        }
    }

    /// How often the endpoint has lately failed, and how long ago it last did; [`None`] unless its fault keeps
    /// returning.
    pub(crate) fn returning_fault(
        &self,
        now: Moment,
        endpoint: Endpoint,
    ) -> Option<(usize, Duration)> {
        let faults = self.faults.get(&endpoint)?;
        let gaps = faults.windows(2).map(|pair| pair[0].since(pair[1]));
        let gaps: Vec<_> = gaps.take_while(|gap| *gap <= MAX_GAP).collect();
        let needed = (2 * *gaps.iter().max()?).clamp(MIN_QUIET_TIME, MAX_QUIET_TIME);
        let (count, quiet) = (gaps.len() + 1, now.since(faults[0]));
        (count >= RETURNS && quiet < needed).then_some((count, quiet))
    }

    pub(crate) fn forget(&mut self, endpoint: Endpoint) {
        self.since.remove(&endpoint);
        self.faults.remove(&endpoint);
    }
}
