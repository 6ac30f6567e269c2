//! A fault that keeps an endpoint from serving its established connections: silence, a hang, or
//! lost etcd.
//!
//! All three are confirmed by the same sequence:
//!
//! 1. This node sees the fault. Reports of other nodes only prompt it to look.
//! 2. A *control endpoint* answers a probe that is sent after that. So the fault is not this
//!    node's own, and clients have somewhere better to go.
//! 3. [`CONTROL_GAP`] after that answer, this node still sees the fault. So the answer was not the
//!    first sign that a fault of all endpoints is over.

use crate::engine::policy::{CONTROL_GAP, CONTROL_SEARCH_TIME, FAULT_PROBE_INTERVAL};
use crate::engine::{Endpoint, Moment};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Fault {
    /// When this node first saw the fault.
    pub(crate) since: Moment,
    pub(crate) last_seen: Moment,
    /// Probes that are sent from this moment on count for step 2.
    pub(crate) control_from: Moment,
    /// The control endpoint of step 2, and when it answered.
    pub(crate) control: Option<(Endpoint, Moment)>,
    next_search: Moment,
}

impl Fault {
    pub(crate) fn new(since: Moment, control_from: Moment) -> Fault {
        Fault {
            since,
            last_seen: since,
            control_from,
            control: None,
            next_search: control_from,
        }
    }

    /// Requires steps 2 and 3 again.
    pub(crate) fn restart(&mut self, control_from: Moment) {
        self.control = None;
        self.control_from = control_from;
        self.next_search = control_from;
    }

    /// From when a sighting of the fault counts for step 3; [`None`] before step 2.
    pub(crate) fn confirmable_from(&self) -> Option<Moment> {
        self.control.map(|(_, answered)| answered + CONTROL_GAP)
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        self.confirmable_from()
            .is_some_and(|from| self.last_seen >= from)
    }

    /// When to probe a control endpoint. After [`CONTROL_SEARCH_TIME`], periodic probes have to do.
    pub(crate) fn search_due(&self) -> Option<Moment> {
        if self.control.is_some() || self.next_search >= self.control_from + CONTROL_SEARCH_TIME {
            return None;
        }
        Some(self.next_search)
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
