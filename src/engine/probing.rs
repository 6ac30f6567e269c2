//! When each endpoint is probed, within a budget for the whole cluster.
//!
//! Every node probes every endpoint. The interval grows with the number of nodes, so that the load
//! on one apiserver does not. Evidence, confirmations and recoveries add no probes of their own but
//! bring the next probe forward, and each endpoint has at most one pending probe.

use std::time::Duration;

use super::jitter::{hash, share};
use super::policy::{
    FRESH_PROBE_EVERY, LOCAL_FRESH_PROBE_EVERY, LOCAL_PROBE_INTERVAL, MAX_PROBES_PER_SECOND,
    MAX_UNVERIFIED_PROBE_INTERVAL, MIN_PROBE_INTERVAL, MIN_PROMPTED_PROBE_GAP, PROBE_JITTER,
    PROBE_LOST_AFTER, SPARE_PROBE_INTERVAL,
};
use super::{Beat, Endpoint, Moment};

/// A probe to send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeRequest {
    /// Identifies the probe in its [`ProbeResult`](super::event::ProbeResult).
    pub id: u64,
    pub endpoint: Endpoint,
    /// The name that the certificate must cover; [`None`] for the cluster's usual name.
    pub server_name: Option<String>,
    /// Use a new connection, and close the kept connection if there is one.
    pub fresh: bool,
    /// Keep the connection open for the next probe.
    pub keep: bool,
    pub limits: ProbeLimits,
}

/// Timeouts for the phases of a probe. A later answer does not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
        ProbeLimits {
            dial: each,
            handshake: each,
            answer: each,
        }
    }

    /// The longest duration of a whole probe.
    pub fn total(&self) -> Duration {
        self.dial + self.handshake + self.answer
    }
}

/// The interval at which each node may act, so that all nodes together act `per_second` times a
/// second.
pub(super) fn interval_for_rate(cluster_size: u32, per_second: u32) -> Duration {
    Duration::from_secs(cluster_size.into()) / per_second
}

/// One node's interval for the periodic probes of one endpoint, without jitter.
pub(super) fn periodic_interval(cluster_size: u32) -> Duration {
    MIN_PROBE_INTERVAL.max(interval_for_rate(cluster_size, MAX_PROBES_PER_SECOND))
}

/// What the periodic interval of an endpoint depends on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    /// The endpoint is this node's own apiserver.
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
        interval
            .saturating_mul(2_u32.saturating_pow(doublings))
            .min(MAX_UNVERIFIED_PROBE_INTERVAL.max(interval))
    }
}

/// If the periodic interval has grown by more than this factor, the next periodic probe gets a new
/// random time.
const RESPREAD_FACTOR: f64 = 1.2;

/// When one endpoint is probed next. [`Schedule::next_probe`] has the rule.
///
/// Additional probes do not shift the periodic probes. When the cluster grows, the periodic probes
/// get new random times. Otherwise nodes that started together, or saw an endpoint fail together,
/// would continue to probe it together.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    next_periodic: Moment,
    /// The earliest deadline that was requested since the last probe was sent.
    requested: Option<Moment>,
    /// The next probe is not due earlier, whatever is requested.
    paused_until: Moment,
    /// Whether the next probe uses a fresh connection: on request, or to measure the round trip.
    is_fresh: bool,
    /// The periodic probes are at least [`SPARE_PROBE_INTERVAL`] apart.
    is_spare: bool,
    /// The cluster's periodic interval when `next_periodic` last got a random time.
    spread_interval: Duration,
    last_sent: Option<Moment>,
    /// The deadline of the last prompted probe.
    last_prompted: Option<Moment>,
    round: u64,
    /// The id of the probe without a result yet.
    pending: Option<u64>,
}

impl Schedule {
    /// The first probe is due now.
    pub(super) fn new(now: Moment) -> Schedule {
        Schedule {
            next_periodic: now,
            is_fresh: true,
            spread_interval: MIN_PROBE_INTERVAL,
            ..Schedule::default()
        }
    }

    /// When the next probe is due: at the earliest of the requested deadlines and the regular time.
    /// The order of the requests does not matter.
    ///
    /// `confirmation` is the time of the probe that confirms a failure or a recovery. It
    /// replaces the periodic time, because an earlier probe could confirm nothing.
    pub(super) fn next_probe(&self, confirmation: Option<Moment>) -> Moment {
        // If the confirming probe was sent and showed nothing, its time has passed and would cause
        // a busy loop.
        let regular = confirmation
            .filter(|due| Some(*due) > self.last_sent)
            .unwrap_or(self.next_periodic);
        let due = self
            .requested
            .map_or(regular, |deadline| deadline.min(regular));
        match (self.pending, self.last_sent) {
            (Some(_), Some(sent)) => due.max(sent + PROBE_LOST_AFTER),
            _ => due.max(self.paused_until),
        }
    }

    /// Holds the next probe back after an answer that took a while. A process that runs only now and
    /// then is running now, and would pass that probe at once.
    pub(super) fn pause(&mut self, now: Moment) {
        self.paused_until = now + MIN_PROMPTED_PROBE_GAP;
    }

    /// Requests a probe no later than `deadline`.
    pub(super) fn request(&mut self, deadline: Moment) {
        self.requested = Some(deadline.min(self.requested.unwrap_or(deadline)));
    }

    /// Requests a probe on a fresh connection no later than `deadline`.
    pub(super) fn request_fresh(&mut self, deadline: Moment) {
        self.is_fresh = true;
        self.request(deadline);
    }

    /// Requests a fresh probe within `delay` because of evidence. Further calls within `min_gap`
    /// are ignored, so evidence at most doubles the number of probes, and repeated evidence does
    /// not shorten the delay.
    pub(super) fn prompt(&mut self, now: Moment, delay: Duration, min_gap: Duration) {
        if self.last_prompted.is_none_or(|last| now >= last + min_gap) {
            let deadline = self
                .last_sent
                .map_or(now, |sent| sent + MIN_PROMPTED_PROBE_GAP)
                .max(now + delay);
            self.last_prompted = Some(deadline);
            self.request_fresh(deadline);
        }
    }

    /// Slows the periodic probes down, or brings the next periodic probe back to a random time within
    /// the usual interval.
    pub(super) fn set_spare(&mut self, is_spare: bool, now: Moment, pace: Pace, seed: u64) {
        if self.is_spare && !is_spare {
            let usual = now + pace.interval().mul_f64(share(seed));
            self.next_periodic = self.next_periodic.min(usual);
        }
        self.is_spare = is_spare && pace.interval() < SPARE_PROBE_INTERVAL;
    }

    /// Whether no probe is pending.
    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_none()
    }

    #[cfg(test)]
    pub(super) fn is_pending(&self, id: u64) -> bool {
        self.pending == Some(id)
    }

    /// Whether the next probe must use a fresh connection.
    pub(super) fn is_fresh(&self) -> bool {
        self.is_fresh
    }

    pub(super) fn last_sent(&self) -> Option<Moment> {
        self.last_sent
    }

    /// Records a probe that is sent now. It satisfies all requests so far.
    pub(super) fn record_sent(&mut self, now: Moment, id: u64, pace: Pace, seed: u64, beat: Beat) {
        self.pending = Some(id);
        self.last_sent = Some(now);
        self.requested = None;
        self.round += 1;
        let fresh_every = if pace.is_local {
            LOCAL_FRESH_PROBE_EVERY
        } else {
            FRESH_PROBE_EVERY as u64
        };
        self.is_fresh = self.round.is_multiple_of(fresh_every);
        self.advance_periodic(now, pace, hash(&[seed, self.round]), beat);
    }

    fn advance_periodic(&mut self, now: Moment, pace: Pace, random: u64, beat: Beat) {
        let interval = if self.is_spare {
            SPARE_PROBE_INTERVAL
        } else {
            pace.interval()
        };
        let cluster_interval = periodic_interval(pace.cluster_size);
        if cluster_interval > self.spread_interval.mul_f64(RESPREAD_FACTOR) {
            // The cluster has grown: draw a new phase.
            self.spread_interval = cluster_interval;
            self.next_periodic = now + interval.mul_f64(share(random));
            return;
        }
        self.spread_interval = self.spread_interval.min(cluster_interval);
        // At the minimum interval the cluster is below its budget, so the probes of several nodes
        // may coincide, and all endpoints are probed at the same beat.
        let (pause, step) = if interval <= MIN_PROBE_INTERVAL {
            (interval, interval)
        } else {
            (jittered(interval, random), LOCAL_PROBE_INTERVAL)
        };
        // The nearest beat. After an additional probe, the jitter leads back to it in steps.
        let jitter = interval.mul_f64(PROBE_JITTER);
        let after = |from: Moment| {
            let nearest = beat.next(from + pause - step / 2, step);
            nearest.clamp(from + (interval - jitter), from + interval + jitter)
        };
        if interval <= MIN_PROBE_INTERVAL
            || self.next_periodic <= now
            || self.next_periodic > after(now)
        {
            self.next_periodic = after(now);
        } else if self.next_periodic < now + interval / 2 {
            // An additional probe shortly before a periodic probe replaces that probe.
            self.next_periodic = after(self.next_periodic);
        }
    }

    /// Ends the pending probe if it has this id, and returns whether it has.
    pub(super) fn finish(&mut self, id: u64) -> bool {
        self.pending.take_if(|pending| *pending == id).is_some()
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
            assert!(
                together <= 20.0 + 1e-9,
                "{nodes} nodes send {together} probes a second"
            );
        }
        assert_eq!(periodic_interval(5), Duration::from_secs(1));
    }

    #[test]
    fn the_backoff_for_unverified_endpoints_ends_at_five_minutes() {
        let interval = |unverified_failures| {
            Pace {
                is_local: false,
                unverified_failures,
                cluster_size: 3,
            }
            .interval()
            .as_secs()
        };
        assert_eq!([0, 1, 2, 3, 4, 20].map(interval), [1, 1, 1, 2, 4, 300]);
    }

    #[test]
    fn the_earliest_request_wins_in_any_order() {
        let at = |millis| Moment::START + Duration::from_millis(millis);
        for deadlines in [[300, 700], [700, 300]] {
            let mut schedule = Schedule::new(at(500));
            assert_eq!(
                schedule.next_probe(Some(at(1_000))),
                at(1_000),
                "a confirmation replaces the periodic probe"
            );
            schedule.request(at(deadlines[0]));
            schedule.request_fresh(at(deadlines[1]));
            assert_eq!(
                [None, Some(at(1_000))].map(|confirmation| schedule.next_probe(confirmation)),
                [at(300); 2]
            );
        }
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
        assert_eq!(
            ProbeLimits {
                dial,
                handshake,
                answer
            }
            .total(),
            Duration::from_millis(421)
        );
    }
}
