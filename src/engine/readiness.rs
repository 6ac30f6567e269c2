//! Whether an apiserver is ready. Pings cannot see a shutdown or lost etcd, but `/readyz` can.
//!
//! A control-plane node probes its own apiserver once or twice a second, and gossips the result as
//! a signed *status*. Other nodes probe it too, but rarely. The newer result wins: gossip speeds up
//! detection, and probes correct stale gossip.
//!
//! After a failed `/readyz`, an apiserver is *recovering* until it has passed for a while. It is
//! ready at its first good answer, but ranks below the other ready apiservers, so that one whose
//! `/readyz` flaps gets clients only if they have no better choice.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::detector::ETCD_SKEW;
use super::event::ApiserverState;
use super::time::Moment;

/// How long an apiserver can still look ready after it has lost etcd: `/readyz` returns a cached
/// success while its etcd check waits for a timeout (`newETCD3Check` in k8s.io/apiserver's
/// pkg/storage/storagebackend/factory/etcd3.go). So if all apiservers lose etcd at once, some
/// report it later than others.
const STALE_ANSWER_TIME: Duration = Duration::from_millis(1_500);

/// How long the node's own `/readyz` must give no answer before the node reports that. A probe times
/// out after 5 s. If all apiservers stall at once, the rest lets all of them turn `NotReady` first,
/// so that none is taken for a better one.
const NO_ANSWER_TIME: Duration = Duration::from_millis(7_500);
/// An apiserver has recovered when its status has been ready for this long.
const RECOVERY_TIME: Duration = Duration::from_secs(10);
/// Without a status, it has recovered after this many good probes in a row.
const RECOVERY_PROBES: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct Readiness {
    /// [`None`] until a probe or gossip has given a result.
    state: Option<ApiserverState>,
    /// When `state` took its current value.
    since: Moment,
    /// When `state` was last set or confirmed, by a probe or by a change in the gossiped status.
    confirmed: Moment,
    /// The apiserver's state as its own node gossips it; `None` while that node is silent.
    status: Option<ApiserverState>,
    /// When the local apiserver's etcd check began to fail. Always `None` for a remote apiserver.
    etcd_failed: Option<Moment>,
    /// When a probe of the local apiserver last ended other than by a timeout of its answer.
    answered: Moment,
    /// The number of good probes since `/readyz` failed; [`None`] once the apiserver has recovered.
    recovery: Option<u32>,
}

impl Readiness {
    pub(super) fn state(&self) -> Option<ApiserverState> {
        self.state
    }

    pub(super) fn since(&self) -> Moment {
        self.since
    }

    /// Whether the node that runs this apiserver gossips the same state as `self.state`. If so,
    /// this node can rely on gossip to hear of the next change.
    pub(super) fn is_reported(&self) -> bool {
        self.status.is_some() && self.status == self.state
    }

    pub(super) fn is_checking_etcd(&self) -> bool {
        self.etcd_failed.is_some()
    }

    pub(super) fn is_recovering(&self) -> bool {
        self.recovery.is_some()
    }

    /// Ends the recovery if the apiserver has passed for long enough.
    pub(super) fn check_recovery(&mut self, now: Moment) {
        let has_recovered = if self.is_reported() {
            self.ready_time(now) >= RECOVERY_TIME
        } else {
            self.recovery >= Some(RECOVERY_PROBES)
        };
        if has_recovered {
            self.recovery = None;
        }
    }

    /// For how long `/readyz` has not failed; zero if it does.
    pub(super) fn ready_time(&self, now: Moment) -> Duration {
        match self.state {
            Some(state) if !state.is_failing() => now.since(self.since),
            _ => Duration::ZERO,
        }
    }

    pub(super) fn set_status(&mut self, now: Moment, status: Option<ApiserverState>) {
        if status != self.status {
            self.status = status;
            if let Some(state) = status {
                self.set(now, state);
            }
        }
    }

    /// Records the result of a probe of a remote apiserver. `sent` is when the probe began.
    pub(super) fn record_probe(&mut self, now: Moment, sent: Moment, state: ApiserverState) {
        let state = match (state, self.status) {
            // One timeout says less than the status of that name.
            (ApiserverState::NoAnswer, _) => ApiserverState::NotReady,
            // A denied probe shows only that the apiserver answers. Its own node knows more.
            (ApiserverState::ReadinessUnknown, Some(status)) => status,
            _ => state,
        };
        // A probe overrides the gossiped state only if it was sent after that state began, and
        // contradicts it. Otherwise gossip is the better source: the apiserver's own node may have
        // a token to read details of `/readyz` that this node cannot see.
        let adds_nothing = match self.state {
            Some(ApiserverState::Ready) => !state.is_failing(),
            Some(known) => known.is_failing() && state != ApiserverState::Ready,
            None => false,
        };
        if !self.is_reported() || sent >= self.since && !adds_nothing {
            self.set(now, state);
            if let Some(good_probes) = &mut self.recovery
                && !state.is_failing()
            {
                *good_probes += 1;
            }
        }
    }

    /// Records a probe of this node's own apiserver. The result is gossiped to all nodes.
    ///
    /// Other nodes reset connections as soon as they see `WithoutEtcd`. A failed etcd check is
    /// therefore reported as `NotReady` at first, so that an etcd stall of 3 s resets nothing.
    pub(super) fn record_own_probe(&mut self, now: Moment, mut state: ApiserverState) {
        if state != ApiserverState::NoAnswer {
            self.answered = now;
        }
        match state {
            ApiserverState::NoAnswer if self.state == Some(ApiserverState::WithoutEtcd) => return,
            ApiserverState::NoAnswer => {
                if now.since(self.answered) < NO_ANSWER_TIME {
                    state = ApiserverState::NotReady;
                }
            }
            ApiserverState::WithoutEtcd => {
                let since = *self.etcd_failed.get_or_insert(now);
                if now.since(since) < ETCD_SKEW {
                    state = ApiserverState::NotReady;
                }
            }
            // An earlier probe found that etcd had failed, and this probe failed in another way,
            // such as a 429. That does not show that etcd has recovered, so change nothing.
            ApiserverState::NotReady if self.is_checking_etcd() => return,
            _ => self.etcd_failed = None,
        }
        self.set_status(now, Some(state));
    }

    /// Clears the etcd fault. Called when `/readyz` fails, but does not list etcd as a cause. A probe
    /// that was `sent` before the fault says nothing: it may have waited for a second etcd since.
    pub(super) fn record_other_failed_check(&mut self, sent: Moment) {
        self.etcd_failed = self.etcd_failed.filter(|since| sent < *since);
    }

    /// The period in which the apiserver is known to have reached etcd, because its `/readyz`
    /// succeeded; [`None`] if it is not ready now.
    pub(super) fn with_etcd(&self, now: Moment) -> Option<RangeInclusive<Moment>> {
        if self.state != Some(ApiserverState::Ready) {
            None
        } else if self.is_reported() {
            Some(self.since..=now)
        } else {
            // The apiserver's node does not gossip its state, so this node knows only that etcd
            // worked at the moment of the last probe.
            Some(self.confirmed..=self.confirmed)
        }
    }

    /// The period in which the apiserver is known to have failed its etcd check, without the
    /// fault's first seconds.
    ///
    /// If etcd fails for all apiservers, some still look ready during those seconds. Counting them
    /// would make clients fail over to an apiserver that is no better.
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
            self.state = Some(state);
            self.since = now;
        }
        self.confirmed = now;
        // A refused connection is no failed `/readyz`: the next process starts afresh.
        if state.is_failing() && state != ApiserverState::Down {
            self.recovery = Some(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ApiserverState::{Down, NoAnswer, NotReady, ReadinessUnknown, Ready, WithoutEtcd};
    use super::*;

    #[derive(Clone, Copy, Debug)]
    enum News {
        Status(ApiserverState),
        /// The status has expired.
        Silence,
        Probe(ApiserverState),
        /// The result of a probe that was sent before all other news.
        OldProbe(ApiserverState),
        OwnProbe(ApiserverState),
    }
    use News::{OldProbe, OwnProbe, Probe, Silence, Status};

    /// Applies one item of `news` a second.
    fn play(news: &[News]) -> Readiness {
        let mut readiness = Readiness::default();
        let mut now = Moment::START;
        for item in news {
            now += Duration::from_secs(1);
            match *item {
                Status(state) => readiness.set_status(now, Some(state)),
                Silence => readiness.set_status(now, None),
                Probe(state) => readiness.record_probe(now, now, state),
                OldProbe(state) => readiness.record_probe(now, Moment::START, state),
                OwnProbe(state) => readiness.record_own_probe(now, state),
            }
        }
        readiness
    }

    #[test]
    fn the_newest_news_applies_unless_gossip_knows_more() {
        for (news, state) in [
            (&[Probe(Ready), Status(NotReady)][..], NotReady),
            (&[Status(NotReady), Probe(Ready)], Ready),
            (&[Status(NotReady), OldProbe(Ready)], NotReady),
            (&[Status(Ready), Probe(NotReady)], NotReady),
            (&[Status(Ready), Probe(NotReady), Status(Ready)], NotReady),
            (&[Status(Ready), Probe(ReadinessUnknown)], Ready),
            (&[Status(WithoutEtcd), Probe(NotReady)], WithoutEtcd),
            (&[Status(WithoutEtcd), Probe(ReadinessUnknown)], WithoutEtcd),
            (&[Status(Down), Silence], Down),
            (
                &[Status(Ready), Probe(Down), Probe(ReadinessUnknown)],
                Ready,
            ),
            (&[Probe(NoAnswer); 9], NotReady),
            (
                &[Status(Ready), Silence, Probe(ReadinessUnknown)],
                ReadinessUnknown,
            ),
        ] {
            assert_eq!(play(news).state(), Some(state), "{news:?}");
        }
    }

    #[test]
    fn only_a_newer_probe_shows_that_etcd_is_back() {
        let mut readiness = play(&[OwnProbe(WithoutEtcd)]);
        readiness.record_other_failed_check(Moment::START);
        assert!(readiness.is_checking_etcd());
        readiness.record_other_failed_check(Moment::START + Duration::from_secs(2));
        assert!(!readiness.is_checking_etcd());
    }

    #[test]
    fn a_node_reports_a_reason_to_evict_only_if_the_fault_lasts() {
        let (lost, other) = (OwnProbe(WithoutEtcd), OwnProbe(NotReady));
        for (news, state) in [
            (&[lost, lost, lost][..], NotReady),
            (&[lost, lost, lost, lost], WithoutEtcd),
            (&[lost, other, other, lost], WithoutEtcd),
            (&[lost, lost, lost, lost, other], WithoutEtcd),
            (&[lost, lost, OwnProbe(Ready), lost], NotReady),
            (&[lost, lost, lost, lost, OwnProbe(NoAnswer)], WithoutEtcd),
            (&[OwnProbe(NoAnswer); 7], NotReady),
            (&[OwnProbe(NoAnswer); 8], NoAnswer),
        ] {
            assert_eq!(play(news).state(), Some(state), "{news:?}");
        }
    }
}
