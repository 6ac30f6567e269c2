//! Estimates the round trip to an endpoint from this node's own samples.
//!
//! Noise only ever lengthens a round trip, and so does the apiserver's own queue. The estimate
//! therefore follows the minimum of the last [`WINDOW`] samples. One slow answer changes nothing.
//!
//! Small changes of that minimum are smoothed, so that noise does not reorder the endpoints. A
//! large change means that the network path has changed, and replaces the estimate at once.
//!
//! The first samples of a booting node are often too long, and kubelet connects just then. But if
//! this node reaches apiserver A in 0.4 ms, and the node of A reports 0.3 ms to B, then B is at most
//! 0.7 ms away. This *round trip via a peer* caps the estimate. It is too low where routing takes a
//! detour, so it counts only until there are enough samples.

use std::time::Duration;

const WINDOW: usize = 8;
/// Longer samples are capped, because timeouts are multiples of the estimate.
const MAX_ROUND_TRIP: Duration = Duration::from_secs(10);
/// If the lowest recent sample differs from the estimate by more than this factor, it replaces the
/// estimate without smoothing.
const STEP_FACTOR: f64 = 1.4;
/// Once this node has taken this many samples, it relies on them alone.
const STABLE_SAMPLES: u32 = 8;

#[derive(Debug, Default)]
pub(super) struct Latency {
    /// The smoothed round trip from this node's samples, in seconds.
    smoothed: Option<f64>,
    /// The last samples in seconds, as a ring buffer.
    recent: [f64; WINDOW],
    next: usize,
    /// Number of samples, up to [`STABLE_SAMPLES`].
    samples: u32,
    /// The shortest round trip via a control-plane node.
    pub(super) via_peer: Option<Duration>,
}

impl Latency {
    pub(super) fn add_sample(&mut self, rtt: Duration) {
        let sample = rtt.min(MAX_ROUND_TRIP).as_secs_f64();
        if self.smoothed.is_none() {
            self.recent = [sample; WINDOW];
        }
        self.recent[self.next] = sample;
        self.next = (self.next + 1) % WINDOW;
        let lowest = self.recent.iter().copied().fold(f64::INFINITY, f64::min);
        let smoothed = self.smoothed.unwrap_or(lowest);
        let is_step = lowest.max(smoothed) > lowest.min(smoothed) * STEP_FACTOR;
        // Adopt a large change at once. Otherwise smooth: a plain mean over the first samples, and
        // an exponential moving average after that.
        let gain = if is_step {
            1.0
        } else {
            1.0 / f64::from(self.samples + 1)
        };
        self.smoothed = Some(smoothed + gain * (lowest - smoothed));
        self.samples = (self.samples + 1).min(STABLE_SAMPLES);
    }

    /// Whether this node has enough samples to rely on them alone.
    pub(super) fn is_stable(&self) -> bool {
        self.samples >= STABLE_SAMPLES
    }

    /// The estimate from own samples alone.
    pub(super) fn own_estimate(&self) -> Option<Duration> {
        self.smoothed.map(Duration::from_secs_f64)
    }

    /// The best available estimate; [`None`] if neither this node nor another node has measured the
    /// round trip.
    pub(super) fn estimate(&self) -> Option<Duration> {
        let via_peer = self.via_peer.filter(|_| !self.is_stable());
        self.own_estimate().into_iter().chain(via_peer).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn millis(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn a_peer_caps_the_estimate_until_there_are_enough_samples() {
        let mut latency = Latency::default();
        latency.add_sample(millis(40));
        latency.via_peer = Some(millis(50));
        assert_eq!(latency.estimate(), Some(millis(40)));
        latency.via_peer = Some(millis(30));
        assert_eq!(latency.estimate(), Some(millis(30)));
        for _ in 0..STABLE_SAMPLES {
            latency.add_sample(millis(40));
        }
        assert_eq!(latency.estimate(), Some(millis(40)));
    }

    #[test]
    fn one_slow_sample_does_not_change_the_estimate() {
        let mut latency = Latency::default();
        latency.add_sample(millis(10));
        latency.add_sample(millis(900));
        latency.add_sample(millis(10));
        assert_eq!(latency.estimate(), Some(millis(10)));
    }

    #[test]
    fn a_step_from_10_to_30_ms_passes_20_ms_within_10_samples() {
        let mut latency = Latency::default();
        for _ in 0..20 {
            latency.add_sample(millis(10));
        }
        for _ in 0..10 {
            latency.add_sample(millis(30));
        }
        assert!(latency.estimate().unwrap() > millis(20));
    }

    #[test]
    fn the_time_that_a_request_takes_is_not_part_of_the_estimate() {
        let mut latency = Latency::default();
        for round in 0..100 {
            latency.add_sample(millis(if round % WINDOW == 0 { 1 } else { 6 }));
        }
        assert_eq!(latency.estimate(), Some(millis(1)));
    }

    #[test]
    fn a_much_shorter_sample_replaces_the_estimate_at_once() {
        let mut latency = Latency::default();
        for _ in 0..20 {
            latency.add_sample(millis(80));
        }
        latency.add_sample(millis(2));
        assert_eq!(latency.estimate(), Some(millis(2)));
    }
}
