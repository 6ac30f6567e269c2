//! Follows how long an endpoint's health state lasts, so that reports can tell a flap from a change,
//! and a restart from a fault.
//!
//! A state is *settled* once it has lasted for a second. An endpoint is *unready* from the moment
//! at which it ceases to be usable until it has settled in a usable state again.

use std::time::Duration;

use super::endpoint::HealthState;
use super::policy::LASTING_FAULT_TIME;
use super::time::Moment;

const SETTLING_TIME: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct StateTracker {
    state: HealthState,
    since: Moment,
    settled: HealthState,
    unready_since: Option<Moment>,
    has_lasting_fault: bool,
}

/// What has happened to the state since the last update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transition {
    Changed {
        from: HealthState,
    },
    /// The state has settled, and differs from the previous settled state.
    Settled {
        from: HealthState,
    },
    /// The endpoint has been unready for [`LASTING_FAULT_TIME`]. This occurs once for each fault.
    FaultLasts,
}

impl StateTracker {
    pub(super) fn new(now: Moment) -> StateTracker {
        StateTracker {
            state: HealthState::Unverified,
            since: now,
            settled: HealthState::Unverified,
            unready_since: Some(now),
            has_lasting_fault: false,
        }
    }

    /// When the current state began.
    pub(super) fn since(&self) -> Moment {
        self.since
    }

    /// How long the endpoint has been unready; zero if it is not.
    pub(super) fn unready_time(&self, now: Moment) -> Duration {
        now.since(self.unready_since.unwrap_or(now))
    }

    /// `is_usable` means that the endpoint is ready, as far as this node is allowed to know.
    pub(super) fn update(
        &mut self,
        now: Moment,
        state: HealthState,
        is_usable: bool,
    ) -> Option<Transition> {
        if !is_usable {
            self.unready_since.get_or_insert(now);
        }
        if state != self.state {
            let from = std::mem::replace(&mut self.state, state);
            self.since = now;
            return Some(Transition::Changed { from });
        }
        if now >= self.since + SETTLING_TIME {
            if is_usable {
                self.unready_since = None;
                self.has_lasting_fault = false;
            }
            if state != self.settled {
                let from = std::mem::replace(&mut self.settled, state);
                return Some(Transition::Settled { from });
            }
        }
        if !is_usable && !self.has_lasting_fault && self.unready_time(now) >= LASTING_FAULT_TIME {
            self.has_lasting_fault = true;
            return Some(Transition::FaultLasts);
        }
        None
    }
}
