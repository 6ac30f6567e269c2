//! What a node remembers about the strain on one apiserver, for the [rule for overload](super::overload).

use std::time::Duration;

use super::cpu::Cpu;
use super::ping_history::{FAULT_INTERVALS, PingHistory};
use super::time::Moment;

/// Late pings are blamed on packet loss for this long after a retransmission.
const LOSS_MEMORY: Duration = Duration::from_secs(10);
/// After this many intervals without a late ping, the next slowness is another fault.
const CALM_INTERVALS: u32 = 30;
/// Evicted clients have connected again within this time.
const RECONNECT_TIME: Duration = Duration::from_secs(5);
/// Evictions from a slow apiserver belong to one departure until they pause for this long.
const DEPARTURE_GAP: Duration = Duration::from_secs(10);
const DEPARTURE_MEMORY: Duration = Duration::from_mins(5);

/// The part of an [`Assessment`](super::assessment::Assessment) that concerns overload.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Strain {
    /// The last figures. A slow apiserver keeps them if its node falls silent.
    pub(super) cpu: Option<Cpu>,
    /// The time since those figures arrived.
    pub(super) cpu_age: Duration,
    /// Its highest load since its pings became late. A starved apiserver's figures fall, but not its work.
    pub(super) peak_load: Option<u32>,
    /// That load was found to fit into the other apiservers.
    pub(super) has_fitted: bool,
    /// A ping to it was retransmitted recently.
    pub(super) has_loss: bool,
    /// Two were. An overload alone causes a retransmission only now and then.
    pub(super) has_repeated_loss: bool,
    /// It is this node's turn to leave the apiserver.
    pub(super) is_turn: bool,
    /// How often this node has left it as slow in the last five minutes, up to twice.
    pub(super) departures: usize,
    /// The last of those goes on.
    pub(super) is_being_left: bool,
    /// Clients that have just been evicted from another apiserver must not go to this one.
    pub(super) is_avoided: bool,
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
    peak_load: Option<u32>,
    has_fitted: bool,
    /// The last two retransmissions. The newer is first.
    retransmitted: [Option<Moment>; 2],
    /// The share of the nodes that leave before this one; [`None`] while no node leaves in turn.
    ahead: Option<f64>,
    /// The last eviction of each of the last two departures. The newer is first.
    left: [Option<Moment>; 2],
    avoided_until: Moment,
    /// The log has said why the clients stay in this fault.
    is_explained: bool,
}

impl StrainRecord {
    pub(super) fn assess(&self, now: Moment) -> Strain {
        Strain {
            cpu: self.cpu,
            cpu_age: now.since(self.received),
            peak_load: self.peak_load,
            has_fitted: self.has_fitted,
            has_loss: count_recent(self.retransmitted, now, LOSS_MEMORY) > 0,
            has_repeated_loss: count_recent(self.retransmitted, now, LOSS_MEMORY) > 1,
            is_turn: self.ahead.is_some_and(|share| share <= 0.0),
            departures: count_recent(self.left, now, DEPARTURE_MEMORY),
            is_being_left: count_recent(self.left, now, DEPARTURE_GAP) > 0,
            is_avoided: now < self.avoided_until,
        }
    }

    /// `cpu` is what the apiserver's node says now.
    pub(super) fn update(&mut self, now: Moment, cpu: Option<Cpu>, pings: PingHistory) {
        let was_late = pings.late_of_last(2 * FAULT_INTERVALS) > 0;
        if cpu != self.cpu && (cpu.is_some() || !was_late) {
            self.cpu = cpu;
            self.received = now;
        }
        let earlier = self.peak_load.filter(|_| was_late);
        self.peak_load = self.cpu.map(|cpu| cpu.load).max(earlier);
        // The result ends with the fault. Otherwise it would also apply to an overload that follows.
        self.has_fitted &= pings.late_of_last(FAULT_INTERVALS) > 0;
        self.ahead = self.ahead.filter(|_| was_late || pings.has_backlog());
        self.is_explained &= pings.has_backlog() || pings.late_of_last(CALM_INTERVALS) > 0;
    }

    pub(super) fn note_retransmission(&mut self, now: Moment) {
        self.retransmitted = [Some(now), self.retransmitted[0]];
    }

    pub(super) fn note_fit(&mut self) {
        self.has_fitted = true;
    }

    pub(super) fn note_left_as_slow(&mut self, now: Moment) {
        if count_recent(self.left, now, DEPARTURE_GAP) == 0 {
            self.left[1] = self.left[0];
        }
        self.left[0] = Some(now);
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

fn count_recent(times: [Option<Moment>; 2], now: Moment, memory: Duration) -> usize {
    let times = times.into_iter().flatten();
    times.filter(|at| now < *at + memory).count()
}
