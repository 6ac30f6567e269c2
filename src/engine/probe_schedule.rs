//! Decides when one endpoint gets its next probe, and limits the rate of TLS handshakes with it.
//!
//! A probe of a remote apiserver costs it a handshake, as a new ping connection does, so one token
//! bucket limits both. The node's own apiserver is exempt, because this node probes it on behalf of the
//! whole cluster.

use std::time::Duration;

use super::jitter::Jitter;
use super::time::Moment;

const MAX_HANDSHAKE_BURST: u32 = 5;
const TIME_PER_HANDSHAKE: Duration = Duration::from_secs(12);
/// The time between two probes of the node's own apiserver. It bounds how soon the cluster hears
/// of a shutdown or of lost etcd.
const OWN_PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of concurrent probes of the node's own apiserver. Probes overlap because a
/// failing etcd check can block `/readyz` for 4 s: it runs two of 2 s each
/// (kube-apiserver's `--etcd-healthcheck-timeout` and `--etcd-readycheck-timeout`).
const MAX_OWN_PROBES: u32 = 10;
/// The shortest time between a probe and one that confirms it or that an event triggers. Without
/// it, a series of triggers would spend all tokens at once, on the same answer.
pub(super) const MIN_RECHECK_DELAY: Duration = Duration::from_secs(2);
/// After an overdue ping, probes wait for at least this long.
const MIN_STALL_PAUSE: Duration = Duration::from_secs(2);
/// They wait for a random part of this time more, so that the nodes do not all resume at once.
const STALL_PAUSE_SPREAD: Duration = Duration::from_secs(8);

#[derive(Debug)]
pub(super) struct ProbeSchedule {
    last: Option<Moment>,
    next: Moment,
    /// The number of probes that await their result.
    pending: u32,
    stalled_until: Moment,
    /// When the token bucket is full again. Each handshake moves this `TIME_PER_HANDSHAKE` later.
    refilled: Moment,
    jitter: Jitter,
}

impl ProbeSchedule {
    pub(super) fn new(seed: u64) -> ProbeSchedule {
        ProbeSchedule {
            last: None,
            next: Moment::START,
            pending: 0,
            stalled_until: Moment::START,
            refilled: Moment::START,
            jitter: Jitter::new(seed),
        }
    }

    pub(super) fn is_pending(&self) -> bool {
        self.pending > 0
    }

    pub(super) fn has_stalled(&self, now: Moment) -> bool {
        now < self.stalled_until
    }

    /// Postpones probes until the apiserver has answered pings promptly for a while. Otherwise all
    /// nodes would probe at its first answer, and their handshakes would overload it again.
    pub(super) fn note_stall(&mut self, now: Moment) {
        self.stalled_until = now + MIN_STALL_PAUSE + STALL_PAUSE_SPREAD.mul_f64(self.jitter.next());
    }

    /// Makes the next probe due at `at`, unless it is due earlier.
    pub(super) fn advance_to(&mut self, at: Moment) {
        self.next = self.next.min(at);
    }

    /// Asks for a probe soon, unless one is under way. The token bucket can still delay it.
    pub(super) fn trigger(&mut self) {
        if !self.is_pending() {
            self.advance_to(
                self.last
                    .map_or(Moment::START, |last| last + MIN_RECHECK_DELAY),
            );
        }
    }

    /// Makes a probe due at once, and fills the token bucket.
    pub(super) fn restart(&mut self) {
        self.next = Moment::START;
        self.refilled = Moment::START;
    }

    /// Returns whether to probe the node's own apiserver now.
    pub(super) fn start_own_probe(&mut self, now: Moment) -> bool {
        let is_early = self
            .last
            .is_some_and(|last| now < last + OWN_PROBE_INTERVAL);
        if is_early || self.pending >= MAX_OWN_PROBES {
            return false;
        }
        self.pending += 1;
        self.last = Some(now);
        true
    }

    /// Returns whether to probe a remote endpoint now. `interval` is the longest time between two
    /// probes.
    pub(super) fn start_probe(&mut self, now: Moment, interval: Duration) -> bool {
        if self.is_pending() || self.has_stalled(now) {
            return false;
        }
        // If the interval has shrunk, reschedule at random, so that nodes do not probe in step.
        if self.next > now + interval {
            self.next = now + interval.mul_f64(self.jitter.next());
        }
        if now < self.next {
            return false;
        }
        if !self.has_probe_token(now) {
            // Tokens arrive at a fixed period. Probes that followed it could always meet the same
            // phase of a periodic fault.
            self.next = now + (TIME_PER_HANDSHAKE / 2).mul_f64(self.jitter.next());
            return false;
        }
        self.spend_token(now);
        self.pending += 1;
        self.last = Some(now);
        self.next = now + interval.mul_f64(1.0 - self.jitter.next() / 5.0);
        true
    }

    pub(super) fn finish_probe(&mut self) {
        self.pending = self.pending.saturating_sub(1);
    }

    /// A probe leaves one token, so that the ping connection, which failover depends on, can be
    /// reopened.
    pub(super) fn has_probe_token(&self, now: Moment) -> bool {
        self.has_tokens(now, 2)
    }

    /// Takes the token for a new ping connection. Returns false if there is none.
    pub(super) fn take_ping_token(&mut self, now: Moment) -> bool {
        let has_token = self.has_tokens(now, 1);
        if has_token {
            self.spend_token(now);
        }
        has_token
    }

    /// Returns the token of an attempt that has cost the apiserver no handshake.
    pub(super) fn refund_token(&mut self) {
        self.refilled = self.refilled - TIME_PER_HANDSHAKE;
    }

    fn has_tokens(&self, now: Moment, count: u32) -> bool {
        self.refilled.since(now) <= (MAX_HANDSHAKE_BURST - count) * TIME_PER_HANDSHAKE
    }

    fn spend_token(&mut self, now: Moment) {
        self.refilled = self.refilled.max(now) + TIME_PER_HANDSHAKE;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(30);

    /// Calls `disturb` ten times a second for ten minutes, and returns the times of the probes.
    fn probes(disturb: fn(&mut ProbeSchedule, Moment)) -> Vec<Moment> {
        let mut schedule = ProbeSchedule::new(1);
        let mut times = Vec::new();
        for tenth in 0..6_000 {
            let now = Moment::START + Duration::from_millis(100 * tenth);
            disturb(&mut schedule, now);
            if schedule.start_probe(now, INTERVAL) {
                schedule.finish_probe();
                times.push(now);
                assert!(schedule.has_tokens(now, 1), "none is left for pings");
            }
        }
        times
    }

    #[test]
    fn probes_keep_their_interval_and_no_trigger_breaks_the_ceiling() {
        assert!((20..=26).contains(&probes(|_, _| {}).len()));
        assert_eq!(probes(ProbeSchedule::note_stall), []);
        let triggered = probes(|schedule, _| schedule.trigger());
        assert!(triggered.len() > 30);
        for eleven in triggered.windows(11) {
            assert!(eleven[10].since(eleven[0]) > Duration::from_mins(1));
        }
    }
}
