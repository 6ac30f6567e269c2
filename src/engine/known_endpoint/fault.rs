//! A fault that keeps an endpoint from serving its established connections.
//!
//! Whatever its symptom is, one sequence confirms a fault:
//!
//! 1. This node sees the fault. Reports of other nodes only prompt it to look.
//! 2. A *control endpoint* answers a probe that is sent after that. So the fault is not this
//!    node's own, and clients have somewhere better to go.
//! 3. This node still sees the fault when it has outlasted a pause, and [`CONFIRM_DELAY`] after that
//!    answer. So the answer was not the first sign that a fault of all endpoints is over.

use std::time::Duration;

use crate::engine::event::ResetReason;
use crate::engine::policy::{CONFIRM_DELAY, CONTROL_SEARCH_TIME, FAULT_PROBE_INTERVAL};
use crate::engine::{Endpoint, Moment};

/// How much of its service an endpoint has lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Severity {
    /// The endpoint serves nothing: it is silent, or it hangs.
    Outage,
    /// The endpoint may still send data, but requests do not finish in time.
    Sickness,
    /// The address answers no dials. Only pods need this severity: their connections lack the proxy's
    /// frequent keepalives, which would show an outage.
    Unreachable,
}

impl Severity {
    pub(crate) const ALL: [Severity; 3] = [Self::Outage, Self::Sickness, Self::Unreachable];
}

/// A period in which this node has seen an endpoint fail.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sighting {
    pub(crate) symptom: ResetReason,
    pub(crate) from: Moment,
    pub(crate) to: Moment,
    /// A fault that begins with this sighting counts when it has lasted this long.
    pub(crate) min_duration: Duration,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Fault {
    /// The symptom of the last sighting.
    pub(crate) symptom: ResetReason,
    pub(crate) since: Moment,
    pub(crate) last_seen: Moment,
    /// From this moment on, the fault is longer than a pause.
    outlasts_pause: Moment,
    /// The control endpoint of step 2, and when it answered.
    pub(crate) control: Option<(Endpoint, Moment)>,
    /// The value of `last_seen` at the last order to reset connections.
    pub(crate) ordered: Option<Moment>,
    control_from: Moment,
    held_until: Moment,
    next_search: Moment,
}

impl Fault {
    /// Adds the sighting to the fault in `slot`, or begins a fault.
    pub(crate) fn record(slot: &mut Option<Fault>, seen: Sighting) -> &mut Fault {
        let fault = slot.get_or_insert(Fault {
            symptom: seen.symptom,
            since: seen.from,
            last_seen: seen.to,
            outlasts_pause: seen.from + seen.min_duration,
            control: None,
            ordered: None,
            control_from: seen.to,
            held_until: Moment::START,
            next_search: seen.to,
        });
        // Probes overlap, so their results can arrive in any order.
        if seen.to >= fault.last_seen {
            (fault.symptom, fault.last_seen) = (seen.symptom, seen.to);
        }
        fault
    }

    /// Requires steps 2 and 3 again.
    pub(crate) fn restart(&mut self, control_from: Moment) {
        (self.control, self.ordered) = (None, None);
        self.control_from = control_from;
    }

    /// Postpones step 2 until this moment. A later call can end the wait earlier.
    pub(crate) fn hold(&mut self, now: Moment, until: Moment) {
        if until > now {
            (self.control, self.held_until) = (None, until);
        } else {
            self.held_until = self.held_until.min(now);
        }
    }

    /// For how long step 2 is still postponed.
    pub(crate) fn remaining_hold(&self, now: Moment) -> Option<Duration> {
        (self.held_until > now).then(|| self.held_until.since(now))
    }

    /// Probes that are sent from this moment on count for step 2.
    pub(crate) fn control_from(&self) -> Moment {
        self.control_from.max(self.held_until)
    }

    /// From when a sighting counts for step 3; [`None`] before step 2.
    pub(crate) fn confirmable_from(&self) -> Option<Moment> {
        let (_, answered) = self.control?;
        Some(self.outlasts_pause.max(answered + CONFIRM_DELAY))
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        self.confirmable_from()
            .is_some_and(|from| self.last_seen >= from)
    }

    /// When to probe a control endpoint. After [`CONTROL_SEARCH_TIME`], periodic probes have to do.
    pub(crate) fn search_due(&self) -> Option<Moment> {
        let due = self.next_search.max(self.control_from());
        (self.control.is_none() && due < self.control_from() + CONTROL_SEARCH_TIME).then_some(due)
    }

    /// Whether a control endpoint has to be probed now. If so, the next search is scheduled.
    pub(crate) fn take_due_search(&mut self, now: Moment) -> bool {
        let is_due = self.search_due().is_some_and(|due| due <= now);
        if is_due {
            self.next_search = now + FAULT_PROBE_INTERVAL;
        }
        is_due
    }
}
