//! The backlog of an apiserver with a limited capacity, and the delay that follows from it.
//!
//! The unit of work is what a client with a watch causes in one second. Work beyond the capacity
//! waits in one queue. The figures are fitted to `bench overload`, with kube-apiserver 1.34.

use crate::sim::model::state::Ms;

/// The longest backlog, in seconds. Clients cancel requests that wait longer.
const MAX_BACKLOG: f64 = 10.0;
/// The work of a TLS handshake, whether a client or a probe causes it.
pub(super) const HANDSHAKE_WORK: f64 = 0.25;
/// The work of a request on a new connection, or of opening a client's first watch.
pub(super) const REQUEST_WORK: f64 = 1.0;
/// The work of each further watch. In `bench burst`, that is about half of a handshake.
pub(super) const WATCH_WORK: f64 = HANDSHAKE_WORK / 2.0;
/// A ping or a handshake waits for this percentage of the backlog. It needs the CPU only once, and
/// does not pass API Priority and Fairness.
pub(super) const PING_DELAY_PERCENT: Ms = 40;

#[derive(Debug, Default)]
pub(super) struct Load {
    /// The work that the connected clients cause in each second.
    steady_work: f64,
    /// All work that the apiserver has done, as of `updated`.
    done: f64,
    /// The work that the apiserver can do in a second; [`None`] if it is unlimited.
    capacity: Option<f64>,
    /// The time in seconds that the waiting work will take, as of `updated`.
    backlog: f64,
    updated: Ms,
}

impl Load {
    /// The work in each second of this many clients with a watch, and of this many requests a
    /// second on new connections.
    pub(super) fn of_clients(watchers: usize, request_rate: f64) -> f64 {
        watchers as f64 + request_rate * (HANDSHAKE_WORK + REQUEST_WORK)
    }

    pub(super) fn set_capacity(&mut self, now: Ms, capacity: Option<f64>) {
        self.advance(now);
        self.capacity = capacity;
    }

    pub(super) fn add_work(&mut self, now: Ms, work: f64) {
        self.advance(now);
        match self.capacity {
            Some(capacity) => self.backlog += work / capacity,
            None => self.done += work,
        }
    }

    /// `work` is what the client causes in each second.
    pub(super) fn add_client(&mut self, now: Ms, work: f64) {
        self.advance(now);
        self.steady_work += work;
    }

    /// The apiserver cancels the waiting requests of a client that has left.
    pub(super) fn remove_client(&mut self, now: Ms, work: f64) {
        self.advance(now);
        self.backlog -= self.backlog * (work / self.steady_work).min(1.0);
        self.steady_work = (self.steady_work - work).max(0.0);
    }

    /// The work that the apiserver has done so far, and that it can do in a second.
    pub(super) fn done_and_capacity(&mut self, now: Ms) -> (f64, Option<f64>) {
        self.advance(now);
        (self.done, self.capacity)
    }

    /// The time for which a new request waits, in ms.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the backlog is clamped"
    )]
    pub(super) fn delay(&mut self, now: Ms) -> Ms {
        self.advance(now);
        (self.backlog * 1e3) as Ms
    }

    fn advance(&mut self, now: Ms) {
        let seconds = (now - std::mem::replace(&mut self.updated, now)) as f64 / 1e3;
        let arrived = self.steady_work * seconds;
        let Some(capacity) = self.capacity else {
            self.done += arrived;
            self.backlog = 0.0;
            return;
        };
        let waiting = self.backlog + arrived / capacity;
        self.done += capacity * waiting.min(seconds);
        self.backlog = (waiting - seconds).clamp(0.0, MAX_BACKLOG);
    }
}
