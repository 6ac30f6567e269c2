//! Decides when the upstream of an established connection is silent, so that the connection is
//! reset.
//!
//! The evidence comes from the connection itself: what its kernel knows about acks (`TCP_INFO` on
//! Linux). Late answers, errors and timeouts on *other* connections say nothing about this
//! connection. A closed receive window is not silence, because the upstream acknowledges the
//! zero-window probes.
//!
//! Dials to the same address add one fact: whether the path works. After some seconds without an
//! ack, the kernel retransmits only every few seconds, so a path that works again does not show on
//! the connection yet. While dials are answered, the connection therefore gets
//! [`SILENCE_TIMEOUT_WHILE_REACHABLE`]. An unanswered dial alone never resets a connection, since a
//! full accept queue drops SYNs too. Before a reset the address is dialled once more: the path may
//! have recovered since the last retransmission. On a long path, all of this takes correspondingly
//! longer.

use std::time::Duration;

use super::policy::{
    DIAL_TIMEOUT_ROUND_TRIPS, FINAL_DIAL_TIMEOUT, LIVENESS_DIAL_INTERVAL, MAX_ROUND_TRIP,
    MIN_ATTEMPT_DELAY_ROUND_TRIPS, MIN_WINDOW_PROBES, SILENCE_TIMEOUT,
    SILENCE_TIMEOUT_WHILE_REACHABLE, UPSTREAM_KEEPALIVE_IDLE,
};
use super::time::Moment;

/// What the kernel knows about the acks of the remote end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AckState {
    pub unacknowledged: Unacknowledged,
    /// Time since the upstream last acknowledged or sent anything.
    pub since_acknowledged: Duration,
    /// Bytes that the upstream has acknowledged in all. An upstream that receives nothing may
    /// continue to send.
    pub acknowledged_bytes: u64,
    /// Whether the upstream has sent any data, even out of order.
    pub has_sent: bool,
    /// The kernel's estimate of the round trip.
    pub round_trip: Duration,
    pub remote_end: RemoteEnd,
}

impl AckState {
    /// Whether the send queue holds bytes that can still reach the remote end.
    pub(crate) fn is_delivering(&self) -> bool {
        self.remote_end != RemoteEnd::Gone
            && !matches!(
                self.unacknowledged,
                Unacknowledged::Nothing | Unacknowledged::Keepalives
            )
    }
}

/// Whether the remote end has ended the connection. The kernel knows this before the bytes that
/// precede the end are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemoteEnd {
    Open,
    /// The remote end sends no more (FIN), but may still receive.
    Closed,
    /// The connection was reset, has timed out, or is closed in both directions.
    Gone,
}

/// What an upstream has not acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unacknowledged {
    Nothing,
    /// Data that was sent once, or that waits for the upstream to open its window.
    FreshData,
    /// Data that was retransmitted.
    Data,
    /// At least one keepalive.
    Keepalives,
    /// This number of zero-window probes.
    WindowProbes(u32),
}

/// The successive [`AckState`]s of one connection, as far as they matter.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AckHistory {
    observed_at: Moment,
    state: AckState,
    /// When retransmitted data or a zero-window probe was first seen unacknowledged. Cleared by an
    /// ack.
    unacknowledged_since: Option<Moment>,
}

impl AckHistory {
    /// Adds an observation to `previous`.
    pub(crate) fn observe(
        previous: Option<AckHistory>,
        now: Moment,
        state: AckState,
    ) -> AckHistory {
        let last_acknowledged = now
            .since(Moment::START)
            .saturating_sub(state.since_acknowledged);
        let unacknowledged_since = match state.unacknowledged {
            Unacknowledged::Data => {
                // Any newly acked byte is progress, and restarts the time.
                let same_bytes = previous.filter(|previous| {
                    previous.state.acknowledged_bytes == state.acknowledged_bytes
                });
                Some(
                    same_bytes
                        .and_then(|previous| previous.unacknowledged_since)
                        .unwrap_or(now),
                )
            }
            Unacknowledged::WindowProbes(_) => {
                let since = previous.and_then(|previous| previous.unacknowledged_since);
                Some(
                    since
                        .filter(|since| since.since(Moment::START) >= last_acknowledged)
                        .unwrap_or(now),
                )
            }
            Unacknowledged::Nothing | Unacknowledged::FreshData | Unacknowledged::Keepalives => {
                None
            }
        };
        AckHistory {
            observed_at: now,
            state,
            unacknowledged_since,
        }
    }

    /// The round trip to the upstream, at most [`MAX_ROUND_TRIP`].
    pub(crate) fn round_trip(&self) -> Duration {
        self.state.round_trip.min(MAX_ROUND_TRIP)
    }

    pub(crate) fn observed_at(&self) -> Moment {
        self.observed_at
    }

    /// Whether retransmitted data, a keepalive or a zero-window probe is unacknowledged.
    pub(crate) fn is_suspect(&self) -> bool {
        !matches!(
            self.state.unacknowledged,
            Unacknowledged::Nothing | Unacknowledged::FreshData
        )
    }

    /// Whether nothing was in flight or queued at the last observation.
    pub(crate) fn has_acknowledged_all(&self) -> bool {
        self.state.unacknowledged == Unacknowledged::Nothing
    }

    /// Whether the upstream is silent, given the dials to its address.
    pub(crate) fn is_silent(&self, dials: &DialHistory) -> bool {
        if !self.is_suspect() {
            return false;
        }
        let silent_for = self.state.since_acknowledged;
        let timeout = SILENCE_TIMEOUT + self.round_trip();
        let last_acknowledged = Moment::START
            + self
                .observed_at
                .since(Moment::START)
                .saturating_sub(silent_for);
        let unacknowledged_for = self
            .unacknowledged_since
            .map_or(Duration::ZERO, |since| self.observed_at.since(since));
        // A dial counts if it began after the upstream was last heard, or after data was first seen
        // unacknowledged.
        let since = self.unacknowledged_since.unwrap_or(last_acknowledged);
        // An upstream that receives nothing may still send, which keeps `silent_for` short. The age
        // of the unacked data shows the silence.
        if dials.is_unreachable_since(since)
            && unacknowledged_for >= timeout - UPSTREAM_KEEPALIVE_IDLE
        {
            return true;
        }
        match self.state.unacknowledged {
            // The kernel sends zero-window probes with exponential backoff, so a long `silent_for`
            // is normal here.
            Unacknowledged::WindowProbes(count) => {
                count >= MIN_WINDOW_PROBES && unacknowledged_for >= SILENCE_TIMEOUT_WHILE_REACHABLE
            }
            _ => {
                (dials.is_unreachable_since(last_acknowledged) && silent_for >= timeout)
                    || silent_for.max(unacknowledged_for) >= SILENCE_TIMEOUT_WHILE_REACHABLE
            }
        }
    }
}

/// Timeout of a dial to the address of a suspect upstream at this distance.
pub(crate) fn dial_timeout(round_trip: Duration) -> Duration {
    LIVENESS_DIAL_INTERVAL.max(round_trip.saturating_mul(DIAL_TIMEOUT_ROUND_TRIPS))
}

/// The dials to an address while one of its connections was suspect.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DialHistory {
    last_dial: Option<Moment>,
    last_answer: Option<Moment>,
    /// When the last dial began that timed out.
    last_timeout: Option<Moment>,
}

impl DialHistory {
    pub(crate) fn record_dial(&mut self, now: Moment) {
        self.last_dial = Some(now);
    }

    /// A dial was answered, by a connection or a refusal.
    pub(crate) fn record_answer(&mut self, now: Moment) {
        self.last_answer = Some(now);
    }

    /// The dial that began at `begun` timed out.
    pub(crate) fn record_timeout(&mut self, begun: Moment) {
        self.last_timeout = Some(begun);
    }

    /// When the last dial began.
    pub(crate) fn last_dial(&self) -> Option<Moment> {
        self.last_dial
    }

    /// Whether a dial that began after `silent_since` has had [`FINAL_DIAL_TIMEOUT`] to be
    /// answered, or longer on a long path. Earlier dials and retransmissions may all date from an
    /// interruption that is over.
    pub(crate) fn was_redialled(
        &self,
        silent_since: Moment,
        now: Moment,
        round_trip: Duration,
    ) -> bool {
        let timeout = FINAL_DIAL_TIMEOUT.max(round_trip.mul_f64(MIN_ATTEMPT_DELAY_ROUND_TRIPS));
        self.last_dial
            .is_some_and(|dial| dial >= silent_since && now.since(dial) >= timeout)
    }

    /// Whether a dial that began after `then` timed out, and none was answered since it began.
    fn is_unreachable_since(&self, then: Moment) -> bool {
        self.last_timeout.is_some_and(|begun| {
            begun >= then && self.last_answer.is_none_or(|answer| answer < begun)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Moment {
        Moment::START + Duration::from_millis(ms)
    }

    fn state(unacknowledged: Unacknowledged, ago_ms: u64) -> AckState {
        AckState {
            unacknowledged,
            since_acknowledged: Duration::from_millis(ago_ms),
            acknowledged_bytes: 7,
            has_sent: false,
            round_trip: Duration::ZERO,
            remote_end: RemoteEnd::Open,
        }
    }

    fn unreachable() -> DialHistory {
        DialHistory {
            last_answer: Some(at(0)),
            last_timeout: Some(at(100_000)),
            ..DialHistory::default()
        }
    }

    fn silent(unacknowledged: Unacknowledged, ago_ms: u64, dials: DialHistory) -> bool {
        AckHistory::observe(None, at(100_000 + ago_ms), state(unacknowledged, ago_ms))
            .is_silent(&dials)
    }

    #[test]
    fn unacknowledged_data_or_keepalives_are_silence_after_5_s() {
        for unacknowledged in [Unacknowledged::Data, Unacknowledged::Keepalives] {
            assert!(!silent(unacknowledged, 4_900, unreachable()));
            assert!(silent(unacknowledged, 5_000, unreachable()));
        }
    }

    #[test]
    fn an_upstream_that_sends_without_acknowledging_is_silent_after_3_s() {
        let mut history = None;
        let mut silent_at = None;
        for check in 0..40_u64 {
            let next = AckHistory::observe(
                history,
                at(200_000 + 250 * check),
                state(Unacknowledged::Data, 10),
            );
            if next.is_silent(&DialHistory {
                last_timeout: Some(at(201_000)),
                ..DialHistory::default()
            }) {
                silent_at.get_or_insert(250 * check);
            }
            history = Some(next);
        }
        assert_eq!(silent_at, Some(3_000));
    }

    #[test]
    fn a_slow_upload_with_partial_acknowledgements_is_not_silence() {
        let mut history = None;
        for check in 0..400_u64 {
            let state = AckState {
                acknowledged_bytes: check / 4,
                ..state(Unacknowledged::Data, 10)
            };
            let next = AckHistory::observe(history, at(200_000 + 250 * check), state);
            assert!(!next.is_silent(&DialHistory {
                last_timeout: Some(at(201_000)),
                ..DialHistory::default()
            }));
            history = Some(next);
        }
    }

    #[test]
    fn a_connection_without_unacknowledged_data_is_never_silent() {
        for unacknowledged in [Unacknowledged::Nothing, Unacknowledged::FreshData] {
            assert!(!silent(unacknowledged, 3_600_000, unreachable()));
        }
    }

    #[test]
    fn while_the_address_answers_dials_the_timeout_is_15_s() {
        let dials = DialHistory {
            last_answer: Some(at(104_000)),
            last_timeout: Some(at(103_000)),
            ..DialHistory::default()
        };
        assert!(!silent(Unacknowledged::Data, 6_000, dials));
        assert!(!silent(Unacknowledged::Data, 14_900, dials));
        assert!(silent(Unacknowledged::Data, 15_000, dials));
    }

    #[test]
    fn a_reset_requires_one_more_dial_after_the_silence_began() {
        let mut dials = DialHistory::default();
        let was_redialled = |dials: &DialHistory, now_ms: u64| {
            dials.was_redialled(at(5_000), at(now_ms), Duration::from_millis(1))
        };
        assert!(!was_redialled(&dials, 9_000));
        dials.record_dial(at(4_999));
        assert!(
            !was_redialled(&dials, 9_000),
            "that dial may have been lost before the path recovered"
        );
        dials.record_dial(at(5_000));
        assert!(
            !was_redialled(&dials, 5_100),
            "the dial has not had enough time"
        );
        assert!(was_redialled(&dials, 5_250));
    }

    /// The answer to a keepalive, a dial, and the answer to the last dial each take a round trip.
    #[test]
    fn timeouts_grow_with_the_round_trip() {
        for ms in [250, 500, 1_000] {
            let far = Duration::from_millis(ms);
            let silent = |ago_ms| {
                let state = AckState {
                    round_trip: far,
                    ..state(Unacknowledged::Keepalives, ago_ms)
                };
                AckHistory::observe(None, at(100_000 + ago_ms), state).is_silent(&unreachable())
            };
            assert!(!silent(5_000 + ms - 1) && silent(5_000 + ms), "{ms} ms");
            assert!(dial_timeout(far) >= 4 * far);
            let mut dials = DialHistory::default();
            dials.record_dial(at(9_000));
            assert!(
                !dials.was_redialled(at(9_000), at(9_000) + far, far),
                "the answer may still be on its way"
            );
            assert!(dials.was_redialled(at(9_000), at(9_000) + 2 * far, far));
        }
        assert_eq!(
            dial_timeout(Duration::from_millis(1)),
            LIVENESS_DIAL_INTERVAL
        );
    }

    #[test]
    fn a_timed_out_dial_from_before_the_silence_does_not_count() {
        let dials = DialHistory {
            last_timeout: Some(at(99_999)),
            ..DialHistory::default()
        };
        assert!(!silent(Unacknowledged::Data, 6_000, dials));
    }

    #[test]
    fn a_closed_window_with_acknowledged_probes_is_not_silence() {
        let mut history = None;
        for check in 0..2_400_u64 {
            let now = at(200_000 + 250 * check);
            // Each probe is acknowledged after a moment, so only some checks see it unacknowledged.
            let is_pending = check % 240 == 0;
            let unacknowledged = if is_pending {
                Unacknowledged::WindowProbes(1)
            } else {
                Unacknowledged::Nothing
            };
            let next = AckHistory::observe(
                history,
                now,
                state(
                    unacknowledged,
                    250 * (check % 240) + 60_000 * u64::from(is_pending),
                ),
            );
            assert!(!next.is_silent(&unreachable()), "check {check}");
            history = Some(next);
        }
    }

    #[test]
    fn while_reachable_a_closed_window_gets_three_probes_and_15_s() {
        let dials = DialHistory {
            last_answer: Some(at(300_000)),
            ..DialHistory::default()
        };
        for (probes, silent_from) in [(2, None), (3, Some(15_000)), (6, Some(15_000))] {
            let (mut history, mut silent_at) = (None, None);
            for check in 0..80_u64 {
                let state = state(Unacknowledged::WindowProbes(probes), 60_000 + 250 * check);
                let next = AckHistory::observe(history, at(200_000 + 250 * check), state);
                if next.is_silent(&dials) {
                    silent_at.get_or_insert(250 * check);
                }
                history = Some(next);
            }
            assert_eq!(silent_at, silent_from, "{probes} probes");
        }
    }

    #[test]
    fn a_closed_window_without_acknowledgements_is_silence_after_3_s() {
        let mut history = None;
        let mut silent_at = None;
        for check in 0..40_u64 {
            let next = AckHistory::observe(
                history,
                at(200_000 + 250 * check),
                state(Unacknowledged::WindowProbes(2), 60_000 + 250 * check),
            );
            if next.is_silent(&DialHistory {
                last_timeout: Some(at(200_000)),
                ..DialHistory::default()
            }) {
                silent_at.get_or_insert(250 * check);
            }
            history = Some(next);
        }
        assert_eq!(silent_at, Some(3_000));
    }
}
