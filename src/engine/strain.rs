//! What a node remembers about the strain on one apiserver, for the [rule for overload](super::overload).

use std::time::Duration;

use super::cpu::Cpu;
use super::ping_history::{FAULT_INTERVALS, PingHistory};
use super::policy::PING_INTERVAL;
use super::time::Moment;

/// Late pings are blamed on packet loss for this long after a retransmission.
const LOSS_MEMORY: Duration = Duration::from_secs(10);
/// After this many intervals without a late ping, the next slowness is another fault.
const CALM_INTERVALS: u32 = 30;
/// Evicted clients have connected again within this time.
const RECONNECT_TIME: Duration = Duration::from_secs(5);

/// The part of an [`Assessment`](super::assessment::Assessment) that concerns overload.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Strain {
    /// The last figures. A slow apiserver keeps them if its node falls silent.
    pub(super) cpu: Option<Cpu>,
    /// The time since those figures arrived.
    pub(super) cpu_age: Duration,
    /// The apiserver was found to be starved since its pings became late.
    pub(super) is_starved: bool,
    /// A ping to it was retransmitted recently.
    pub(super) has_loss: bool,
    /// Two were. An overload alone causes a retransmission only now and then.
    pub(super) has_repeated_loss: bool,
    /// For how long it has had a fault that an overload can also cause: a failing etcd check, a silent
    /// `/readyz`, unanswered pings, or packet loss.
    pub(super) symptom_time: Duration,
    /// It is this node's turn to leave the apiserver.
    pub(super) is_turn: bool,
    pub(super) departure: Option<Departure>,
    /// Clients that have just been evicted from another apiserver must not go to this one.
    pub(super) is_avoided: bool,
}

/// The last time that this node evicted its clients from an apiserver because it was slow.
#[derive(Clone, Copy, Debug)]
pub(super) struct Departure {
    pub(super) ago: Duration,
    /// The fall before the clients left.
    pub(super) fall: Option<Fall>,
}

/// A fall in an apiserver's use of CPU.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fall {
    Measured,
    /// Its node has fallen silent, so the figures cannot show the fall.
    Assumed,
}

impl Strain {
    pub(super) fn is_saturated(&self) -> bool {
        self.cpu.is_some_and(Cpu::is_saturated)
    }
}

#[derive(Debug, Default)]
pub(super) struct StrainRecord {
    cpu: Option<Cpu>,
    received: Moment,
    is_starved: bool,
    /// The last two retransmissions. The newer is first.
    retransmitted: [Option<Moment>; 2],
    symptom_since: Option<Moment>,
    /// The apiserver has worked since it last failed in another way than by being slow.
    may_have_clients: bool,
    /// The share of the nodes that leave before this one; [`None`] while no node leaves in turn.
    ahead: Option<f64>,
    left: Option<Moment>,
    fall: Option<Fall>,
    avoided_until: Moment,
    /// The log has said why the clients stay in this fault.
    is_explained: bool,
}

impl StrainRecord {
    pub(super) fn assess(&self, now: Moment) -> Strain {
        Strain {
            cpu: self.cpu,
            cpu_age: now.since(self.received),
            is_starved: self.is_starved,
            has_loss: self.recent_losses(now) > 0,
            has_repeated_loss: self.recent_losses(now) > 1,
            symptom_time: now.since(self.symptom_since.unwrap_or(now)),
            is_turn: self.ahead.is_some_and(|share| share <= 0.0),
            departure: self.left.map(|at| Departure {
                ago: now.since(at),
                fall: self.fall,
            }),
            is_avoided: now < self.avoided_until,
        }
    }

    fn recent_losses(&self, now: Moment) -> usize {
        let times = self.retransmitted.into_iter().flatten();
        times.filter(|at| now < *at + LOSS_MEMORY).count()
    }

    /// `cpu` is what the apiserver's node says now. `fails_readyz` means a failing etcd check, or no
    /// answer.
    pub(super) fn update(
        &mut self,
        now: Moment,
        cpu: Option<Cpu>,
        pings: PingHistory,
        fails_readyz: bool,
    ) {
        let was_late = pings.late_of_last(2 * FAULT_INTERVALS) > 0;
        if cpu != self.cpu && (cpu.is_some() || !was_late) {
            (self.cpu, self.received) = (cpu, now);
        }
        // The verdict ends with the fault. Otherwise it would also apply to an overload that follows.
        self.is_starved &= pings.late_of_last(FAULT_INTERVALS) > 0;
        let is_silent = pings.unanswered() >= FAULT_INTERVALS;
        let has_symptom = fails_readyz || is_silent || self.recent_losses(now) > 0 && was_late;
        self.ahead = self.ahead.filter(|_| was_late || has_symptom);
        self.symptom_since = has_symptom.then(|| self.symptom_since.unwrap_or(now));
        self.is_explained &= has_symptom || pings.late_of_last(CALM_INTERVALS) > 0;
    }

    pub(super) fn note_retransmission(&mut self, now: Moment) {
        self.retransmitted = [Some(now), self.retransmitted[0]];
    }

    pub(super) fn note_starvation(&mut self) {
        self.is_starved = true;
    }

    /// An apiserver that starts or resumes is slow too, but no client leaves it then.
    pub(super) fn set_may_have_clients(&mut self, may_have_clients: bool) {
        self.may_have_clients = may_have_clients;
    }

    pub(super) fn note_left_as_slow(&mut self, now: Moment, fall: Option<Fall>) {
        if !self.may_have_clients {
            return;
        }
        // The use of any apiserver falls once its clients have left.
        if self
            .left
            .is_none_or(|at| now >= at + CALM_INTERVALS * PING_INTERVAL)
        {
            self.fall = fall;
        }
        self.left = Some(now);
    }

    /// Lets another `share` of the nodes have their turn. `lot` (0 to 1) places this node among them.
    pub(super) fn advance_turns(&mut self, share: f64, lot: f64) {
        self.ahead = Some(self.ahead.unwrap_or(lot) - share);
    }

    pub(super) fn avoid(&mut self, now: Moment) {
        self.avoided_until = now + RECONNECT_TIME;
    }

    /// Returns true once in each fault.
    pub(super) fn needs_explanation(&mut self) -> bool {
        !std::mem::replace(&mut self.is_explained, true)
    }
}
