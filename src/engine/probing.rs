//! When each endpoint is probed, within a budget for the whole cluster.
//!
//! Every node probes every endpoint. The interval grows with the number of nodes, so that the load on one apiserver does not. Evidence,
//! confirmations and recoveries add no probes of their own but bring the next one forward, and each endpoint has at most one pending
//! probe.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::endpoint::Endpoint;
use super::policy::{
    CONFIRMING_NODES_PER_SECOND, FRESH_PROBE_EVERY, LOCAL_FRESH_PROBE_EVERY, LOCAL_PROBE_INTERVAL, MAX_KEPT_PROBE_INTERVAL,
    MAX_PROBES_PER_SECOND, MAX_UNVERIFIED_PROBE_INTERVAL, MIN_PROBE_INTERVAL, MIN_PROBE_INTERVAL_WHILE_WAITING,
    MIN_PROMPTED_PROBE_GAP, PROBE_JITTER, PROBE_LOST_AFTER, PROBING_NODES_PER_SECOND_WHILE_WAITING,
};
use super::time::Moment;
use super::{hash, share};

/// A probe to send.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeRequest {
    /// Identifies the probe in its [`ProbeResult`](super::event::ProbeResult).
    pub id: u64,
    /// The endpoint to probe.
    pub endpoint: Endpoint,
    /// The name that the certificate must cover; [`None`] for the cluster's usual one.
    pub server_name: Option<String>,
    /// Use a new connection, and close the kept one if there is one.
    pub fresh: bool,
    /// Keep the connection open for the next probe.
    pub keep: bool,
    /// The timeouts.
    pub limits: ProbeLimits,
}

/// Timeouts for the phases of a probe. A later answer does not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeLimits {
    /// From the first SYN to the established connection.
    pub dial: Duration,
    /// From there to the end of the TLS handshake.
    pub handshake: Duration,
    /// From the request to the head of the answer.
    pub answer: Duration,
}

impl ProbeLimits {
    /// The same timeout for each phase.
    pub fn of(each: Duration) -> ProbeLimits {
        ProbeLimits { dial: each, handshake: each, answer: each }
    }

    /// The longest duration of a whole probe.
    pub fn total(&self) -> Duration {
        self.dial + self.handshake + self.answer
    }
}

/// One node's interval for the periodic probes of one endpoint, without jitter.
pub(super) fn periodic_interval(cluster_size: u32) -> Duration {
    MIN_PROBE_INTERVAL.max(Duration::from_secs(u64::from(cluster_size)) / MAX_PROBES_PER_SECOND)
}

/// The interval while clients wait.
pub(super) fn interval_while_waiting(cluster_size: u32) -> Duration {
    MIN_PROBE_INTERVAL_WHILE_WAITING.max(Duration::from_secs(u64::from(cluster_size)) / PROBING_NODES_PER_SECOND_WHILE_WAITING)
}

/// The time over which all nodes spread the probes that the same evidence prompts.
pub(super) fn prompted_probe_spread(cluster_size: u32) -> Duration {
    Duration::from_secs(u64::from(cluster_size)) / CONFIRMING_NODES_PER_SECOND
}

/// Whether connections are kept between probes at this interval.
pub(super) fn keeps_connection(interval: Duration) -> bool {
    interval <= MAX_KEPT_PROBE_INTERVAL
}

/// What the periodic interval of an endpoint depends on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    /// It is this node's own apiserver.
    pub(super) is_local: bool,
    /// Consecutive failures of a discovered endpoint that was never verified; 0 for all others.
    pub(super) unverified_failures: u32,
    pub(super) cluster_size: u32,
}

impl Pace {
    /// The interval without jitter.
    pub(super) fn interval(self) -> Duration {
        if self.is_local {
            return LOCAL_PROBE_INTERVAL;
        }
        let interval = periodic_interval(self.cluster_size);
        // Two failures make an endpoint `down`. The backoff starts with the third.
        let doublings = self.unverified_failures.saturating_sub(2);
        interval.saturating_mul(2_u32.saturating_pow(doublings)).min(MAX_UNVERIFIED_PROBE_INTERVAL.max(interval))
    }
}

/// If the periodic interval has grown by more than this factor, the next periodic probe gets a new random time.
const RESPREAD_FACTOR: f64 = 1.2;

/// A probe without a result yet.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct PendingProbe {
    pub(super) id: u64,
    pub(super) limits: ProbeLimits,
}

/// When one endpoint is probed next.
///
/// Additional probes do not shift the periodic ones. When the cluster grows, the periodic ones get new random times. Otherwise nodes that
/// started together, or saw an endpoint fail together, would continue to probe it together.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Schedule {
    next: Moment,
    next_periodic: Moment,
    /// The cluster's periodic interval when `next_periodic` last got a random time.
    spread_interval: Duration,
    /// Whether the next probe uses a fresh connection: because it is an additional one, or to measure the round trip.
    is_fresh: bool,
    last_sent: Option<Moment>,
    /// The time of the last prompted probe.
    last_prompted: Option<Moment>,
    round: u64,
    pending: Option<PendingProbe>,
}

impl Schedule {
    /// The first probe is due now.
    pub(super) fn new(now: Moment) -> Schedule {
        Schedule {
            next: now,
            next_periodic: now,
            spread_interval: MIN_PROBE_INTERVAL,
            is_fresh: true,
            last_sent: None,
            last_prompted: None,
            round: 0,
            pending: None,
        }
    }

    /// When the next probe is due. While one is pending, not before that one counts as lost.
    pub(super) fn due(&self) -> Moment {
        match (self.pending, self.last_sent) {
            (Some(_), Some(sent)) => self.next.max(sent + PROBE_LOST_AFTER),
            _ => self.next,
        }
    }

    /// Whether no probe is pending.
    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_none()
    }

    /// Whether the next probe must use a fresh connection.
    pub(super) fn is_fresh(&self) -> bool {
        self.is_fresh
    }

    pub(super) fn last_sent(&self) -> Option<Moment> {
        self.last_sent
    }

    /// A probe is sent now. The next periodic probe follows unless another one is brought forward.
    pub(super) fn record_sent(&mut self, now: Moment, probe: PendingProbe, pace: Pace, seed: u64) {
        self.pending = Some(probe);
        self.last_sent = Some(now);
        self.round += 1;
        let fresh_every = if pace.is_local { LOCAL_FRESH_PROBE_EVERY } else { FRESH_PROBE_EVERY as u64 };
        self.is_fresh = self.round.is_multiple_of(fresh_every);
        self.advance_periodic(now, pace, hash(&[seed, self.round]));
        self.next = self.next_periodic;
    }

    fn advance_periodic(&mut self, now: Moment, pace: Pace, random: u64) {
        let interval = pace.interval();
        let latest = now + jittered(interval, random);
        let cluster_interval = periodic_interval(pace.cluster_size);
        if cluster_interval > self.spread_interval.mul_f64(RESPREAD_FACTOR) {
            self.spread_interval = cluster_interval;
            self.next_periodic = now + interval.mul_f64(share(random));
            return;
        }
        self.spread_interval = self.spread_interval.min(cluster_interval);
        // At the minimum interval the cluster is below its budget, so the probes of several nodes may coincide.
        if interval <= MIN_PROBE_INTERVAL || self.next_periodic <= now || self.next_periodic > latest {
            self.next_periodic = latest;
        } else if self.next_periodic < now + interval / 2 {
            // An additional probe shortly before a periodic one replaces it.
            self.next_periodic += jittered(interval, random);
        }
    }

    /// Returns the pending probe if it has this id, and ends it.
    pub(super) fn finish(&mut self, id: u64) -> Option<PendingProbe> {
        self.pending.take_if(|probe| probe.id == id)
    }

    /// Evidence prompts a probe over a fresh connection, `delay` from now. This has an effect only once in `min_gap`, so evidence at
    /// most doubles the number of probes, and repeated evidence does not shorten the delay.
    pub(super) fn prompt(&mut self, now: Moment, delay: Duration, min_gap: Duration) {
        if self.last_prompted.is_some_and(|last| now < last + min_gap) {
            return;
        }
        let earliest = self.last_sent.map_or(now, |sent| sent + MIN_PROMPTED_PROBE_GAP);
        let at = earliest.max(now + delay);
        self.last_prompted = Some(at);
        self.bring_forward(at);
    }

    /// The next probe is due no later than `at`. If that is earlier than before, it uses a fresh connection.
    pub(super) fn bring_forward(&mut self, at: Moment) {
        if at <= self.next {
            self.set_next(at);
        }
    }

    /// The next probe is due exactly at `at` and uses a fresh connection.
    pub(super) fn set_next(&mut self, at: Moment) {
        self.next = at;
        self.is_fresh = true;
    }

    /// The next probe is due no later than `at`, over whichever connection it would use anyway.
    pub(super) fn no_later_than(&mut self, at: Moment) {
        self.next = self.next.min(at);
    }
}

/// Varies an interval by ± [`PROBE_JITTER`].
fn jittered(interval: Duration, random: u64) -> Duration {
    interval.mul_f64(1.0 - PROBE_JITTER + 2.0 * PROBE_JITTER * share(random))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_nodes_together_send_at_most_20_periodic_probes_a_second() {
        for nodes in [1, 5, 20, 21, 200, 5000] {
            let together = f64::from(nodes) / periodic_interval(nodes).as_secs_f64();
            assert!(together <= 20.0 + 1e-9, "{nodes} nodes send {together} probes a second");
        }
        assert_eq!(periodic_interval(5), Duration::from_secs(1));
    }

    #[test]
    fn the_backoff_for_unverified_endpoints_ends_at_five_minutes() {
        let interval = |unverified_failures| Pace { is_local: false, unverified_failures, cluster_size: 3 }.interval().as_secs();
        assert_eq!([0, 1, 2, 3, 4, 20].map(interval), [1, 1, 1, 2, 4, 300]);
    }

    #[test]
    fn jitter_varies_an_interval_by_at_most_a_fifth() {
        for round in 0..1000 {
            let interval = jittered(Duration::from_secs(10), hash(&[7, round]));
            assert!(interval >= Duration::from_secs(8) && interval <= Duration::from_secs(12));
        }
    }

    #[test]
    fn the_total_is_the_sum_of_all_phases() {
        let [dial, handshake, answer] = [400, 20, 1].map(Duration::from_millis);
        assert_eq!(ProbeLimits { dial, handshake, answer }.total(), Duration::from_millis(421));
    }
}
