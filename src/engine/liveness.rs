//! What the proxy observes of a silent upstream, and how long a silence may last.
//!
//! The evidence comes from the connection itself: what its kernel knows about acks (`TCP_INFO` on
//! Linux). Late answers, errors and timeouts on *other* connections say nothing about this
//! connection. A closed receive window is not silence, because the upstream acknowledges the
//! zero-window probes.
//!
//! Dials to the same address add one fact: whether the path works. After some seconds without an
//! ack, the kernel retransmits only every few seconds, so a path that works again does not show on
//! the connection yet. While dials are answered, the connection therefore gets more time. An
//! unanswered dial alone never resets a connection, since a full accept queue drops SYNs too. On a
//! long path, all of this takes correspondingly longer.

use std::time::Duration;

use super::policy::{
    DIAL_TIMEOUT_ROUND_TRIPS, HTTP2_SILENCE_TIMEOUT, LIVENESS_CHECK_INTERVAL,
    LIVENESS_DIAL_INTERVAL, MAX_ROUND_TRIP, MAX_TIMER_LATENESS, MIN_ATTEMPT_DELAY_ROUND_TRIPS,
    MIN_WINDOW_PROBES, SILENCE_TIMEOUT, SILENCE_TIMEOUT_WHILE_REACHABLE,
    SILENCE_TIMEOUT_WITHOUT_CONTROL, UPSTREAM_KEEPALIVE_IDLE,
};
use super::reset::ResetScope;
use super::time::Moment;

/// The silence of one endpoint's connections, as the proxy reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Silence {
    /// The beginning of the longest silence.
    pub since: Moment,
    /// When the silence is last known to have lasted: now if the address answers, and otherwise
    /// when the last unanswered dial began. The path may have recovered since that dial.
    pub seen: Moment,
    /// When the first of the consecutive unanswered dials began; [`None`] if the address answers.
    pub unreachable_since: Option<Moment>,
    /// For how much of the silence the address has not answered.
    pub unreachable_for: Duration,
    pub round_trip: Duration,
}

impl Silence {
    pub(super) fn duration(&self) -> Duration {
        self.seen.since(self.since)
    }

    /// The silence after which the connections in this scope are reset. `is_confirmed`: a control
    /// endpoint shows that the fault is not this node's.
    pub(super) fn timeout(&self, scope: ResetScope, is_confirmed: bool) -> Duration {
        match self.unreachable_since {
            Some(_) if is_confirmed => SILENCE_TIMEOUT.saturating_add(self.round_trip),
            Some(_) if scope == ResetScope::Http2 => {
                HTTP2_SILENCE_TIMEOUT.saturating_add(self.round_trip)
            }
            Some(_) => SILENCE_TIMEOUT_WITHOUT_CONTROL,
            // The kernel doubles the time between retransmissions. After an outage, the next
            // retransmission can take as long again as the outage has lasted.
            None => {
                SILENCE_TIMEOUT_WHILE_REACHABLE
                    + 2 * self.unreachable_for.min(SILENCE_TIMEOUT_WITHOUT_CONTROL)
            }
        }
    }
}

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

    /// Since when the upstream has been silent; [`None`] if it owes no ack. `is_reachable`: its
    /// address answers dials.
    pub(crate) fn silent_since(&self, is_reachable: bool) -> Option<Moment> {
        // A keepalive is sent this long after the last ack, so the same timeouts leave the
        // upstream the same time to answer.
        let unacknowledged = self.unacknowledged_since.map(|since| {
            if is_reachable {
                since
            } else {
                since - UPSTREAM_KEEPALIVE_IDLE
            }
        });
        let last_heard = self.observed_at - self.state.since_acknowledged;
        match self.state.unacknowledged {
            Unacknowledged::Nothing | Unacknowledged::FreshData => None,
            // The kernel sends zero-window probes with exponential backoff, so a long time since
            // the last ack is normal here, and one lost probe is not repeated for long.
            Unacknowledged::WindowProbes(count) => {
                unacknowledged.filter(|_| !is_reachable || count >= MIN_WINDOW_PROBES)
            }
            // An upstream that receives nothing may still send. The age of the unacked data then
            // shows the silence.
            _ => unacknowledged.into_iter().chain([last_heard]).min(),
        }
    }
}

/// Timeout of a dial to the address of a suspect upstream at this distance.
pub(crate) fn dial_timeout(round_trip: Duration) -> Duration {
    LIVENESS_DIAL_INTERVAL.max(round_trip.saturating_mul(DIAL_TIMEOUT_ROUND_TRIPS))
}

/// The dials to an address while one of its connections is suspect.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DialHistory {
    /// When the last dial began.
    last_dial: Option<Moment>,
    /// A dial was answered since then.
    is_answered: bool,
    /// Consecutive dials that were answered.
    answers: u32,
    /// When the first and the last of the consecutive unanswered dials began.
    unanswered: Option<(Moment, Moment)>,
    unreachable_for: Duration,
    /// When a dial last turned out to be unanswered.
    last_loss: Option<Moment>,
}

impl DialHistory {
    /// A dial was answered, by a connection or a refusal.
    pub(crate) fn record_answer(&mut self) {
        if !std::mem::replace(&mut self.is_answered, true) {
            self.answers = self.answers.saturating_add(1);
        }
        self.unanswered = None;
    }

    /// Whether the next dial has to begin now. If so, the dial is recorded.
    pub(crate) fn take_due_dial(&mut self, now: Moment, round_trip: Duration) -> bool {
        if let Some(last) = self.last_dial {
            let delay = if self.is_answered && !self.has_recent_loss(last) {
                dial_timeout(round_trip)
            } else {
                LIVENESS_CHECK_INTERVAL.max(round_trip.mul_f64(MIN_ATTEMPT_DELAY_ROUND_TRIPS))
            };
            if now.since(last) < delay {
                return false;
            }
            if !self.is_answered {
                self.unanswered = Some((self.unanswered.map_or(last, |(first, _)| first), last));
                // A longer time means that this agent was stalled, or that the path is very long.
                self.unreachable_for += now.since(last).min(dial_timeout(round_trip));
                self.answers = 0;
                // A stalled agent may have missed the answer.
                if now.since(last) < delay + MAX_TIMER_LATENESS {
                    self.last_loss = Some(now);
                }
            }
        }
        (self.last_dial, self.is_answered) = (Some(now), false);
        true
    }

    /// Whether the last dial has no answer yet, or an earlier dial had none a moment ago. Only many
    /// dials can tell a path that loses packets from one lost packet.
    pub(crate) fn is_measuring_loss(&self) -> bool {
        self.last_dial
            .is_some_and(|last| !self.is_answered || self.has_recent_loss(last))
    }

    pub(crate) fn last_loss(&self) -> Option<Moment> {
        self.last_loss
    }

    fn has_recent_loss(&self, at: Moment) -> bool {
        self.last_loss
            .is_some_and(|loss| at.since(loss) < LIVENESS_DIAL_INTERVAL)
    }

    /// Whether the address answers; [`None`] while the dials do not tell. One answer is not enough:
    /// the path may have recovered just now, and the next keepalive is up to a second away.
    pub(crate) fn is_reachable(&self) -> Option<bool> {
        match self.unanswered {
            Some(_) => Some(false),
            None => {
                let is_recovering = self
                    .last_dial
                    .is_some_and(|last| self.has_recent_loss(last));
                (self.answers >= 2 && !is_recovering).then_some(true)
            }
        }
    }

    /// The report about connections that have been silent since `since`.
    pub(crate) fn silence(&self, now: Moment, since: Moment, round_trip: Duration) -> Silence {
        Silence {
            since,
            seen: self.unanswered.map_or(now, |(_, last)| last),
            unreachable_since: self.unanswered.map(|(first, _)| first),
            unreachable_for: self.unreachable_for,
            round_trip,
        }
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

    /// An upstream whose connection is checked every 250 ms from 100 s on. Returns after how many
    /// ms the connection is first due for a reset, within a minute and a half. `acks` and
    /// `answers_dial` get the ms since the first check.
    fn reset_after(
        is_confirmed: bool,
        acks: impl Fn(u64) -> AckState,
        answers_dial: impl Fn(u64) -> bool,
    ) -> Option<u64> {
        let (mut history, mut dials) = (None, DialHistory::default());
        (0..90_000).step_by(250).find(|ms| {
            let now = at(100_000 + ms);
            let acks = *history.insert(AckHistory::observe(history, now, acks(*ms)));
            if !acks.is_suspect() {
                dials = DialHistory::default();
                return false;
            }
            let has_dialled = dials.take_due_dial(now, acks.round_trip());
            let since = dials.is_reachable().and_then(|is| acks.silent_since(is));
            let silence = since.map(|since| dials.silence(now, since, acks.round_trip()));
            if has_dialled && answers_dial(*ms) {
                dials.record_answer();
            }
            silence.is_some_and(|silence| {
                silence.duration() >= silence.timeout(ResetScope::All, is_confirmed)
            })
        })
    }

    /// The last ack arrives at the first check, and the first keepalive is sent 2 s later.
    fn idle(ms: u64) -> AckState {
        if ms < 2_000 {
            state(Unacknowledged::Nothing, ms)
        } else {
            state(Unacknowledged::Keepalives, ms)
        }
    }

    /// The last check is for a dial that begins after the timeout and has time to be answered.
    #[test]
    fn unacknowledged_data_or_keepalives_are_silence_after_5_s() {
        assert_eq!(reset_after(true, idle, |_| false), Some(5_250));
        let data = |ms| state(Unacknowledged::Data, ms + 2_000);
        assert_eq!(reset_after(true, data, |_| false), Some(3_250));
    }

    #[test]
    fn without_a_control_endpoint_the_timeout_is_45_s() {
        assert_eq!(reset_after(false, idle, |_| false), Some(45_250));
    }

    #[test]
    fn an_upstream_that_sends_without_acknowledging_is_silent_after_3_s() {
        let sends = |_| state(Unacknowledged::Data, 10);
        assert_eq!(reset_after(true, sends, |_| false), Some(3_250));
    }

    #[test]
    fn a_slow_upload_with_partial_acknowledgements_is_not_silence() {
        let uploads = |ms| AckState {
            acknowledged_bytes: ms / 1_000,
            ..state(Unacknowledged::Data, 10)
        };
        assert_eq!(reset_after(true, uploads, |_| false), None);
    }

    #[test]
    fn a_connection_without_unacknowledged_data_is_never_silent() {
        for unacknowledged in [Unacknowledged::Nothing, Unacknowledged::FreshData] {
            let acks = AckHistory::observe(None, at(4_000_000), state(unacknowledged, 3_600_000));
            assert_eq!(acks.silent_since(false), None);
        }
    }

    #[test]
    fn while_the_address_answers_dials_the_timeout_is_15_s() {
        for is_confirmed in [false, true] {
            assert_eq!(reset_after(is_confirmed, idle, |_| true), Some(15_000));
        }
    }

    #[test]
    fn a_path_that_recovers_just_before_the_timeout_causes_no_reset() {
        let recovers = |ms| idle(if ms < 6_000 { ms } else { 0 });
        assert_eq!(reset_after(true, recovers, |ms| ms >= 5_000), None);
    }

    /// The kernel retransmits after 0.2 s, and then doubles the time.
    #[test]
    fn after_an_outage_the_next_retransmission_is_awaited() {
        for outage in (1_000..=30_000).step_by(250) {
            let mut retransmissions = (1..).map(|count| 200 * ((1 << count) - 1));
            let acked: u64 = retransmissions.find(|ms| *ms >= outage).unwrap();
            let acks = |ms| {
                if ms < acked {
                    state(Unacknowledged::Data, ms + 2_000)
                } else {
                    state(Unacknowledged::Nothing, 0)
                }
            };
            assert_eq!(
                reset_after(false, acks, |ms| ms >= outage),
                None,
                "{outage}"
            );
        }
    }

    /// The answer to a keepalive and the answer to the last dial each take a round trip.
    #[test]
    fn timeouts_grow_with_the_round_trip() {
        for ms in [250, 500, 1_000] {
            let round_trip = Duration::from_millis(ms);
            let far = |ms| AckState {
                round_trip,
                ..idle(ms)
            };
            let after = reset_after(true, far, |_| false).unwrap();
            assert!(
                (5_000 + 2 * ms..=5_500 + 4 * ms).contains(&after),
                "{ms} ms: {after}"
            );
            assert!(dial_timeout(round_trip) >= 4 * round_trip);
        }
        assert_eq!(
            dial_timeout(Duration::from_millis(1)),
            LIVENESS_DIAL_INTERVAL
        );
    }

    #[test]
    fn a_closed_window_with_acknowledged_probes_is_not_silence() {
        // Each probe is acknowledged after a moment, so only some checks see it unacknowledged.
        let acks = |ms| match ms % 60_000 {
            0 => state(Unacknowledged::WindowProbes(1), 60_000),
            since => state(Unacknowledged::Nothing, since),
        };
        assert_eq!(reset_after(true, acks, |_| false), None);
    }

    #[test]
    fn while_reachable_a_closed_window_gets_three_probes_and_15_s() {
        for (probes, after) in [(2, None), (3, Some(15_000)), (6, Some(15_000))] {
            let acks = |ms| state(Unacknowledged::WindowProbes(probes), 60_000 + ms);
            assert_eq!(reset_after(true, acks, |_| true), after, "{probes} probes");
        }
    }

    #[test]
    fn a_closed_window_without_acknowledgements_is_silence_after_3_s() {
        let acks = |ms| state(Unacknowledged::WindowProbes(2), 60_000 + ms);
        assert_eq!(reset_after(true, acks, |_| false), Some(3_250));
    }
}
