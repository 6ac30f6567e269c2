//! The middle of a pass: judges the load, decides the resets, and applies a pause.
//!
//! Nothing here changes any state. Ranking and pods read the [`Decision`]s, and the monitors then remember
//! them. So an eviction that is held back leaves no trace.

use super::assessment::{Assessment, Standing};
use super::detector;
use super::event::{Hold, StayReason};
use super::eviction::{Eviction, ResetReason};
use super::overload::{self, Excuse, Judgement};
use super::ping_history::FAULT_INTERVALS;

/// What one pass has decided about one endpoint.
#[derive(Debug)]
pub(super) struct Decision<'a> {
    pub(super) endpoint: &'a Assessment,
    pub(super) load: Judgement,
    /// What the failure detector asks for.
    pub(super) wanted: Option<Eviction>,
    /// What keeps that from being carried out.
    pub(super) held_by: Option<Hold>,
    /// Clients are evicted from another apiserver now, and must not go to this one.
    pub(super) is_avoided: bool,
}

/// `has_loss` means that a ping to any endpoint was retransmitted recently.
pub(super) fn decide(
    all: &[Assessment],
    has_loss: bool,
    held_by: Option<Hold>,
) -> Vec<Decision<'_>> {
    let judge = |endpoint| overload::judge(endpoint, all, has_loss);
    let loads: Vec<Judgement> = all.iter().map(judge).collect();
    let evictions = detector::decide(all, &loads, has_loss);

    let mut decisions = Vec::new();
    let mut avoided = Vec::new();
    for ((endpoint, load), wanted) in all.iter().zip(loads).zip(evictions) {
        let decision = Decision {
            endpoint,
            load,
            wanted,
            held_by,
            is_avoided: false,
        };
        if decision.leaves_as_slow() {
            avoided.extend_from_slice(&decision.load.avoided);
        }
        decisions.push(decision);
    }
    for decision in &mut decisions {
        decision.is_avoided = avoided.contains(&decision.endpoint.endpoint);
    }
    decisions
}

impl Decision<'_> {
    /// The eviction that is carried out.
    pub(super) fn eviction(&self) -> Option<Eviction> {
        self.wanted.filter(|_| self.held_by.is_none())
    }

    /// Whether clients are evicted for a lack of CPU, which is a cause that may follow them.
    pub(super) fn leaves_as_slow(&self) -> bool {
        let is_for_cpu = match self.eviction().map(|eviction| eviction.reason) {
            Some(ResetReason::Degraded | ResetReason::WithoutEtcd) => true,
            Some(ResetReason::Dead) => self.load.excuse == Excuse::Silence,
            _ => false,
        };
        is_for_cpu && self.load.lacks_cpu && self.load.has_room
    }

    pub(super) fn leaves_without_etcd(&self) -> bool {
        self.eviction()
            .is_some_and(|eviction| eviction.reason == ResetReason::WithoutEtcd)
    }

    /// Why the clients of a slow apiserver are not evicted.
    pub(super) fn stay(&self) -> Option<StayReason> {
        let still_answers = self.endpoint.pings.unanswered() < FAULT_INTERVALS;
        self.load
            .stay
            .filter(|_| still_answers && self.wanted.is_none())
    }

    pub(super) fn standing(&self) -> Standing {
        match self.is_avoided {
            true => Standing::Avoided,
            false => self.load.standing,
        }
    }

    /// Whether clients have just been evicted for lost etcd, and had better wait for another apiserver.
    pub(super) fn is_withheld(&self) -> bool {
        self.endpoint.is_withheld || self.leaves_without_etcd()
    }
}
