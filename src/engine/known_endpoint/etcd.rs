//! Finds out whether an apiserver has lost its etcd.
//!
//! The answer of `/readyz` names the checks that failed, but ordinary probes often miss that
//! answer. An apiserver starts one check of etcd a second. The request that starts a check waits 2
//! to 4 s for it, and all other requests get the last finished result, which may be a 200 from
//! before the fault. An *inquiry* therefore sends additional probes for a few seconds. These probes
//! wait longer, and overlap: waiting for each answer in turn would take up to 10 s.
//!
//! A 200 can thus be 3 s old, and a failure 1 s. When etcd stalls for all apiservers, they disagree
//! for up to 1 s at the start and at the end, which is why the steps of a [`Fault`] are 1 s apart.

use std::ops::Range;

use super::fault::Fault;
use super::probe_assessment::Readiness;
use crate::engine::Moment;
use crate::engine::event::{ProbeOutcome, ProbeResult};
use crate::engine::policy::{
    CONTROL_GAP, ETCD_CHECK_TIMEOUT, FAULT_PROBE_INTERVAL, INQUIRY_TIME, MAX_ETCD_FAILURE_GAP,
    MIN_INQUIRY_GAP,
};

#[derive(Debug, Default)]
pub(crate) struct Etcd {
    pub(crate) fault: Option<Fault>,
    /// Since when the apiserver's node claims that etcd is lost.
    pub(crate) claimed: Option<Moment>,
    /// The connections were reset for this fault, and no client has connected since.
    pub(crate) is_emptied: bool,
    /// From the next probe of the inquiry to its end; empty if there is no inquiry.
    inquiry: Range<Moment>,
    /// The answer 200 to an earlier probe may be older than the last sign of trouble.
    stale_until: Moment,
    /// When a late `/readyz` last began an inquiry, unless the apiserver has been on time since.
    late_since: Option<Moment>,
}

impl Etcd {
    /// When this node first learnt that etcd is lost, from a probe or from a claim.
    pub(crate) fn lost_since(&self) -> Option<Moment> {
        let seen = self.fault.map(|fault| fault.since);
        seen.into_iter().chain(self.claimed).min()
    }

    /// Whether a probe that was sent at this moment may have got the result of an earlier check,
    /// while a check that will fail was still under way.
    pub(crate) fn may_be_stale(&self, sent: Moment) -> bool {
        sent < self.stale_until
    }

    /// The endpoint answers after a failed probe. No client may have reached the apiserver meanwhile, so
    /// its last result can have any age, and a new check may have begun just now.
    pub(crate) fn record_return(&mut self, now: Moment) {
        self.stale_until = self.stale_until.max(now + ETCD_CHECK_TIMEOUT);
    }

    /// Begins an inquiry at `from`, because of a sign of trouble that this node had at `sign`.
    pub(crate) fn inquire(&mut self, sign: Moment, from: Moment) {
        self.stale_until = self.stale_until.max(sign + ETCD_CHECK_TIMEOUT);
        self.probe_from(from);
    }

    /// Schedules the probes of an inquiry. An inquiry that is under way continues until then.
    pub(crate) fn probe_from(&mut self, from: Moment) {
        let start = match self.next_probe() {
            Some(next) => next.min(from),
            None => from,
        };
        self.inquiry = start..from + INQUIRY_TIME;
    }

    pub(crate) fn next_probe(&self) -> Option<Moment> {
        if self.inquiry.is_empty() {
            return None;
        }
        Some(self.inquiry.start)
    }

    /// Whether a probe is due now. If so, the next probe is scheduled.
    pub(crate) fn take_due_probe(&mut self, now: Moment) -> bool {
        let is_due = self.next_probe().is_some_and(|due| due <= now);
        if is_due {
            self.inquiry.start = now + FAULT_PROBE_INTERVAL;
        }
        // After the reset, no connection depends on the result.
        is_due && !self.is_emptied
    }

    /// Applies the result of an ordinary probe, or of a probe of the inquiry.
    pub(crate) fn record_probe(&mut self, now: Moment, probe: &ProbeResult, is_ordinary: bool) {
        match probe.outcome {
            ProbeOutcome::Status { .. } if probe.has_lost_etcd => self.record_failure(now, probe),
            ProbeOutcome::AnswerTimedOut => {
                // The late request has started a check that may fail. Until then the apiserver gives
                // out its last result, which has any age if no other client has asked meanwhile.
                self.stale_until = now + ETCD_CHECK_TIMEOUT;
                let is_news = self
                    .late_since
                    .is_none_or(|since| now.since(since) >= MIN_INQUIRY_GAP);
                // An inquiry must not prolong itself by its own late probes.
                if is_ordinary && is_news {
                    self.late_since = Some(now);
                    self.inquire(now, now);
                }
            }
            ProbeOutcome::Status { code, .. } | ProbeOutcome::Unverified { code, .. } => {
                // A 429, or a 500 without its body, may hide a failed check of etcd.
                if Readiness::of(code) == Some(Readiness::NotReady) && self.lost_since().is_some() {
                    return;
                }

                // 200, 401 and 403 end the fault, and a claim that is older than the probe.
                self.fault = None;
                self.is_emptied = false;
                self.claimed.take_if(|since| *since <= probe.sent);
                // The probes of an inquiry wait longer, so they do not show that answers are on time.
                if is_ordinary {
                    self.late_since = None;
                }

                // An answer ends the inquiry, except a 200 that may be older than the fault.
                if code == 200 && self.may_be_stale(probe.sent) {
                    self.inquiry.start = self.inquiry.start.max(now + CONTROL_GAP);
                } else {
                    self.inquiry = Range::default();
                }
            }
            // A probe without an answer says nothing about etcd.
            _ => {}
        }
    }

    fn record_failure(&mut self, now: Moment, probe: &ProbeResult) {
        // A 200 can be 3 s old, and a check fails after 2 s. The control endpoint is probed
        // 1 s later, when its answer can no longer date from before a stall of all of etcd.
        let control_from = now + CONTROL_GAP;
        let fault = self.fault.get_or_insert(Fault::new(now, control_from));
        // Two failures that are far apart may belong to two stalls.
        if now.since(fault.last_seen) > MAX_ETCD_FAILURE_GAP {
            fault.restart(control_from);
        }
        fault.last_seen = now;

        let is_first = fault.control_from == control_from;
        if now.since(probe.sent) <= FAULT_PROBE_INTERVAL {
            // The next answer will probably be quick too, so no probe is needed until it counts.
            self.inquiry = match fault.confirmable_from() {
                Some(from) => from..from + INQUIRY_TIME,
                None => now..now,
            };
        } else if is_first {
            // Answers are slow, so the probe that confirms the fault must be under way early.
            self.probe_from(now);
        }
    }

    /// A client has connected. If the fault lasts, it has to be confirmed again for this client.
    pub(crate) fn record_client(&mut self, now: Moment) {
        if self.is_emptied
            && let Some(fault) = &mut self.fault
        {
            fault.restart(now);
        }
        self.is_emptied = false;
    }
}
