//! Finds out whether an apiserver is *sick*: it may still send data, but requests do not finish in
//! time. The proxy cannot read requests, so the evidence is one of these symptoms:
//!
//! | symptom | usual cause |
//! |---|---|
//! | a TLS handshake is slow or times out | the process lacks CPU time or memory, or hangs |
//! | `/readyz` names a failed check of etcd | the apiserver has lost its etcd |
//! | the proxy's dials are lost while a connection retransmits | the path loses packets |
//!
//! A late `/readyz` is no symptom, because one of its checks may be slow while requests are quick.
//! A sick apiserver passes a probe now and then. So only probes that are sent [`CONFIRM_DELAY`] after the
//! last symptom end the fault: a very quick probe, or two in a row that pass.
//!
//! # Inquiries
//!
//! Ordinary probes follow each other, and would take up to 10 s to confirm a fault. An *inquiry*
//! therefore sends additional probes for a few seconds. These probes overlap, give up a slow
//! handshake at once, and wait long for `/readyz`.
//!
//! They wait long because an apiserver starts one check of etcd a second. The request that starts a
//! check waits 2 to 4 s for it, and all other requests get the last finished result. A 200 can thus
//! be 3 s old, and a failure 1 s. When etcd stalls for all apiservers, they disagree for up to 1 s at
//! the start and at the end, which is why the steps of a [`Fault`] are 1 s apart.

use std::ops::Range;
use std::time::Duration;

use super::fault::{Fault, Sighting};
use super::probe_assessment::Readiness;
use crate::engine::Moment;
use crate::engine::event::{ApiserverState, ProbeOutcome, ProbeResult, ResetReason};
use crate::engine::policy::{
    CONFIRM_DELAY, ETCD_CHECK_TIMEOUT, FAULT_PROBE_INTERVAL, MAX_FAULT_GAP, MIN_FAULT_DURATION,
    MIN_INQUIRY_GAP,
};

#[derive(Debug, Default)]
pub(crate) struct Sickness {
    pub(crate) fault: Option<Fault>,
    pub(crate) claim: Option<Claim>,
    /// Connections have received data during this fault, so the process does not hang.
    pub(crate) is_serving: bool,
    /// The apiserver was down, and has not been ready since.
    pub(crate) is_starting: bool,
    /// The last ordinary probe was the first of the two that end the fault.
    pub(crate) has_passed_once: bool,
    /// When this node first saw a symptom. Unlike the fault, this survives a long gap between probes.
    first_seen: Option<Moment>,
    /// When a check of etcd first failed during this fault.
    etcd_failed: Option<Moment>,
    /// From the next probe of the inquiry to its end; empty if there is no inquiry.
    inquiry: Range<Moment>,
    /// The answer 200 to an earlier probe may be older than the last sign of trouble.
    stale_until: Moment,
    /// When a late `/readyz` last began an inquiry, unless the apiserver has been on time since.
    late_since: Option<Moment>,
}

/// The apiserver's node claims that the apiserver is sick.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim {
    state: ApiserverState,
    pub(crate) since: Moment,
    /// When other nodes have probably begun to leave the apiserver; [`None`] after that.
    pub(crate) takes_effect: Option<Moment>,
}

impl Sickness {
    /// When this node first learnt of the sickness, from a symptom or from a claim.
    pub(crate) fn since(&self) -> Option<Moment> {
        let claimed = self.claim.map(|claim| claim.since);
        self.first_seen.into_iter().chain(claimed).min()
    }

    /// Whether the last symptom or the claim says that etcd is lost.
    pub(crate) fn has_lost_etcd(&self) -> bool {
        let claimed = self.claim.map(|claim| claim.state);
        self.symptom() == Some(ResetReason::EtcdLost)
            || claimed == Some(ApiserverState::WithoutEtcd)
    }

    /// Whether the fault is of the kind that too many clients cause.
    pub(crate) fn may_be_overload(&self) -> bool {
        match self.symptom() {
            Some(symptom) => symptom == ResetReason::Slow,
            None => !self.has_lost_etcd(),
        }
    }

    /// Whether the fault is known to last: by a claim, a reset or a recent symptom.
    pub(crate) fn is_current(&self, now: Moment) -> bool {
        self.claim.is_some()
            || self.is_emptied()
            || (self.fault).is_some_and(|fault| now.since(fault.last_seen) <= MAX_FAULT_GAP)
    }

    pub(crate) fn symptom(&self) -> Option<ResetReason> {
        self.fault.map(|fault| fault.symptom)
    }

    /// Whether the connections were reset for this fault, and no client has connected since.
    pub(crate) fn is_emptied(&self) -> bool {
        self.fault.is_some_and(|fault| fault.ordered.is_some())
    }

    /// Whether a probe that was sent at this moment came too soon after a sign of trouble to show that
    /// the apiserver is well. It may have got the result of an earlier check of etcd.
    pub(crate) fn may_be_stale(&self, sent: Moment) -> bool {
        sent < self.stale_until
    }

    /// The endpoint answers after a failed probe. No client may have reached the apiserver meanwhile, so
    /// its last result can have any age, and a new check may have begun just now.
    pub(crate) fn record_return(&mut self, now: Moment) {
        self.stale_until = self.stale_until.max(now + ETCD_CHECK_TIMEOUT);
    }

    /// An apiserver at the edge of an overload must not serve as a control endpoint.
    pub(crate) fn record_slowness(&mut self, at: Moment) {
        self.stale_until = self.stale_until.max(at + MIN_FAULT_DURATION);
    }

    pub(crate) fn record_claim(&mut self, now: Moment, state: ApiserverState) {
        // An overloaded apiserver alternates between `unresponsive` and `down`, and keeps its clients.
        let previous = self.claim.map(|claim| claim.state);
        if state == ApiserverState::Down && previous != Some(ApiserverState::Unresponsive) {
            self.is_starting = true;
        } else if !state.is_failing() {
            self.is_starting = false;
        }
        if !state.is_sick() {
            self.claim = None;
            return;
        }
        let claim = self.claim.get_or_insert(Claim {
            state,
            since: now,
            takes_effect: Some(now + MIN_FAULT_DURATION),
        });
        claim.state = state;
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
        self.inquiry = start..inquiry_end(from);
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
        is_due && !self.is_emptied()
    }

    /// Applies a symptom. `sent` is when the probe or the dial began that has shown the symptom.
    pub(crate) fn record_symptom(&mut self, now: Moment, sent: Moment, seen: Sighting) {
        self.first_seen.get_or_insert(now);
        self.has_passed_once = false;
        // Two symptoms that are far apart may belong to two pauses.
        self.fault
            .take_if(|fault| seen.from.since(fault.last_seen) > MAX_FAULT_GAP);
        let fault = Fault::record(&mut self.fault, seen);
        if seen.symptom != ResetReason::EtcdLost {
            // Further probes would add to the load, and cannot count before the fault outlasts a pause.
            if fault.control.is_none() {
                self.inquiry = Range::default();
            }
            self.record_slowness(seen.to);
            return;
        }

        // A 200 can be 3 s old, and a check fails after 2 s. The control endpoint is probed
        // 1 s later, when its answer can no longer date from before a stall of all of etcd.
        let is_first = self.etcd_failed.is_none_or(|first| first < fault.since);
        if is_first && fault.ordered.is_none() {
            self.etcd_failed = Some(now);
            fault.restart(now + CONFIRM_DELAY);
        }
        if now.since(sent) <= FAULT_PROBE_INTERVAL {
            // The next answer will probably be quick too, so no probe is needed until it counts.
            self.inquiry = match fault.confirmable_from() {
                Some(from) => from..inquiry_end(from),
                None => Range::default(),
            };
        } else if is_first {
            // Answers are slow, so the probe that confirms the fault must be under way early.
            self.probe_from(now);
        }
    }

    /// Applies the result of a probe that shows no symptom: an ordinary probe, or one of the inquiry.
    pub(crate) fn record_probe(&mut self, now: Moment, probe: &ProbeResult, is_ordinary: bool) {
        let had_passed = is_ordinary && std::mem::take(&mut self.has_passed_once);
        match probe.outcome {
            ProbeOutcome::AnswerTimedOut => {
                // The late request has started a check that may fail. Until then the apiserver gives
                // out its last result, which has any age if no other client has asked meanwhile.
                self.record_return(now);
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
                let is_not_ready = Readiness::of(code) == Some(Readiness::NotReady);
                self.is_starting &= is_not_ready;
                // A 429, or a 500 without its body, may hide a failed check of etcd.
                if is_not_ready && self.has_lost_etcd() {
                    return;
                }
                // The probes of an inquiry wait longer, so they do not show that answers are on time.
                if is_ordinary {
                    self.late_since = None;
                }
                if !had_passed && !matches!(self.symptom(), None | Some(ResetReason::EtcdLost)) {
                    self.has_passed_once |= is_ordinary && self.is_long_after_symptom(probe.sent);
                    return;
                }
                self.end(probe.sent);

                // An answer ends the inquiry, except a 200 that may be older than the fault.
                if code == 200 && self.may_be_stale(probe.sent) {
                    self.inquiry.start = self.inquiry.start.max(probe.sent + CONFIRM_DELAY);
                } else {
                    self.inquiry = Range::default();
                }
            }
            // The process is gone, or shuts down and still serves its connections.
            ProbeOutcome::Refused => {
                self.is_starting = true;
                self.end(probe.sent);
                self.inquiry = Range::default();
            }
            _ => {}
        }
    }

    /// The process has reacted very quickly to an ordinary probe, whatever became of the request.
    pub(crate) fn record_quick_probe(&mut self, sent: Moment) {
        if self.is_long_after_symptom(sent) && !self.has_lost_etcd() {
            self.end(sent);
        }
    }

    fn is_long_after_symptom(&self, sent: Moment) -> bool {
        self.fault
            .is_some_and(|fault| sent >= fault.last_seen + CONFIRM_DELAY)
    }

    /// Ends the fault, and a claim that is older than the probe.
    fn end(&mut self, sent: Moment) {
        (self.fault, self.first_seen, self.etcd_failed) = (None, None, None);
        self.is_serving = false;
        self.claim.take_if(|claim| claim.since <= sent);
    }

    /// A client has connected. If the fault lasts, it has to be confirmed again for this client.
    pub(crate) fn record_client(&mut self, now: Moment) {
        if let Some(fault) = &mut self.fault
            && fault.ordered.is_some()
        {
            fault.restart(now);
        }
    }
}

/// An inquiry lasts as long as a fault must, including the interval after its last probe.
fn inquiry_end(from: Moment) -> Moment {
    from + MIN_FAULT_DURATION - FAULT_PROBE_INTERVAL
}

/// The symptom that a probe shows, and the period for which it proves a failure. `is_slow`: the
/// probe's TLS handshake succeeded, but took longer than the first-byte timeout.
pub(crate) fn symptom_of(
    now: Moment,
    probe: &ProbeResult,
    is_slow: bool,
) -> Option<(ResetReason, Range<Moment>)> {
    if probe.outcome == (ProbeOutcome::HandshakeTimedOut { hung: true }) {
        return Some((ResetReason::Slow, probe.sent..now));
    }
    if is_slow {
        let took: Duration = probe.rtt.into_iter().chain(probe.handshake).sum();
        return Some((ResetReason::Slow, probe.sent..now.min(probe.sent + took)));
    }
    probe
        .has_lost_etcd
        .then(|| (ResetReason::EtcdLost, now - ETCD_CHECK_TIMEOUT..now))
}
