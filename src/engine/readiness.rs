//! Whether an apiserver is ready. Pings cannot see a shutdown or lost etcd, but `/readyz` can.
//!
//! A control-plane node probes its own apiserver once or twice a second, and gossips the result as a
//! signed *status*. All other nodes also probe, but rarely. The newest information applies, so gossip
//! only makes a node know sooner, and a probe corrects a status that is stale.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::Moment;
use super::detector::ETCD_SKEW;
use super::event::ApiserverState;

/// An apiserver's check of etcd fails after 2 s, and other requests get the previous result meanwhile.
/// After one apiserver's first failure, another can therefore pass for this long without etcd.
const STALE_ANSWER_TIME: Duration = Duration::from_millis(1_500);

#[derive(Debug, Default)]
pub(super) struct Readiness {
    /// [`None`] before the first probe or status.
    state: Option<ApiserverState>,
    /// When this node learnt of `state`.
    since: Moment,
    /// When a probe or a change of the status last showed `state`.
    confirmed: Moment,
    /// The status of the apiserver's own node, while gossip hears that node.
    status: Option<ApiserverState>,
    /// For this node's own apiserver: when a probe first named etcd in the current fault.
    etcd_failed: Option<Moment>,
}

impl Readiness {
    pub(super) fn state(&self) -> Option<ApiserverState> {
        self.state
    }

    pub(super) fn since(&self) -> Moment {
        self.since
    }

    /// Whether the apiserver's own node vouches for the state, and would report a change.
    pub(super) fn is_reported(&self) -> bool {
        self.status.is_some() && self.status == self.state
    }

    pub(super) fn is_checking_etcd(&self) -> bool {
        self.etcd_failed.is_some()
    }

    pub(super) fn set_status(&mut self, now: Moment, status: Option<ApiserverState>) {
        if status != self.status {
            self.status = status;
            if let Some(state) = status {
                self.set(now, state);
            }
        }
    }

    /// Applies what a connection that began at `sent` has shown of another node's apiserver.
    pub(super) fn record_probe(&mut self, now: Moment, sent: Moment, state: ApiserverState) {
        // The apiserver's own node knows more about a failure, and may have a token that this node lacks.
        let adds_nothing = match self.state {
            Some(ApiserverState::Ready) => !state.is_failing(),
            Some(known) => known.is_failing() && state != ApiserverState::Ready,
            None => false,
        };
        if !self.is_reported() || sent >= self.since && !adds_nothing {
            self.set(now, state);
        }
    }

    /// Applies a probe of this node's own apiserver, whose result becomes the status.
    ///
    /// Other nodes act on `WithoutEtcd` at once. So this node reports it only when the check has
    /// failed for longer than a stall of 3 s can cause, and `NotReady` before that.
    pub(super) fn record_own_probe(&mut self, now: Moment, mut state: ApiserverState) {
        match state {
            ApiserverState::WithoutEtcd => {
                let since = *self.etcd_failed.get_or_insert(now);
                if now.since(since) < ETCD_SKEW {
                    state = ApiserverState::NotReady;
                }
            }
            // A timeout or a 429 does not say that etcd is back.
            ApiserverState::NotReady if self.is_checking_etcd() => return,
            _ => self.etcd_failed = None,
        }
        self.set_status(now, Some(state));
    }

    /// `/readyz` has listed its failed checks, and etcd is not among them.
    pub(super) fn record_other_failed_check(&mut self) {
        self.etcd_failed = None;
    }

    /// The period in which the apiserver is known to have passed its check of etcd.
    pub(super) fn with_etcd(&self, now: Moment) -> Option<RangeInclusive<Moment>> {
        if self.state != Some(ApiserverState::Ready) {
            None
        } else if self.is_reported() {
            Some(self.since..=now)
        } else {
            // Anything may have happened between two probes.
            Some(self.confirmed..=self.confirmed)
        }
    }

    /// The period in which the apiserver is known to have failed its check of etcd. It begins when
    /// the answers of other apiservers can no longer be older than the fault.
    pub(super) fn without_etcd(&self, now: Moment) -> Option<RangeInclusive<Moment>> {
        if self.state != Some(ApiserverState::WithoutEtcd) {
            None
        } else if self.is_reported() {
            Some(self.since - ETCD_SKEW..=now)
        } else {
            Some(self.since + STALE_ANSWER_TIME..=self.confirmed)
        }
    }

    fn set(&mut self, now: Moment, state: ApiserverState) {
        if self.state != Some(state) {
            (self.state, self.since) = (Some(state), now);
        }
        self.confirmed = now;
    }
}
