//! Watches established connections, and tells the engine when an upstream acknowledges nothing any
//! more, or a client waits.
//!
//! [`liveness`](crate::engine::liveness) has the rules. This module decides which connections to
//! check, because each check costs a system call:
//!
//! - each connection whose client waits for an answer, at every tick until its bytes are
//!   acknowledged;
//! - of the other connections, one *sample* for each endpoint every second: the connection that has
//!   received nothing for longest;
//! - each connection that has received nothing for [`MAX_LIVENESS_CHECK_GAP`], once in that time;
//! - all connections of an endpoint while any of them is suspect. Meanwhile the watcher dials the
//!   endpoint, to learn whether its address answers at all. No data is sent.
//!
//! While only samples are due, the ticks between the samples are skipped, and the samples are
//! taken at the beats of the agent. Idle connections therefore cause no wake-up of their own.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::ProxyState;
use super::forward::ConnectionStats;
use crate::engine::event::UpstreamEvent;
use crate::engine::liveness::{AckHistory, DialHistory, dial_timeout};
use crate::engine::policy::{
    LIVENESS_CHECK_AFTER, LIVENESS_CHECK_INTERVAL, LIVENESS_SAMPLE_INTERVAL,
    LIVENESS_SUSPECT_CHECKS, MAX_LEADER_INTERVAL, MAX_LIVENESS_CHECK_GAP, UNANSWERED_TIMEOUT,
};
use crate::engine::{Endpoint, Moment};
use crate::world::connection_error::ConnectionError;

/// What is known of all connections to one endpoint.
#[derive(Default)]
struct EndpointLiveness {
    /// For how many more ticks all connections are checked, because one was suspect. This is not a
    /// time, because a stall of this agent must not look like the end of a silence.
    suspect_ticks: u32,
    /// When one of the quiet connections was last checked.
    last_sample: Option<Moment>,
    /// When a client last sent something, as of that sample.
    last_sent: Option<Moment>,
    /// The last tick found that the address has to be dialled.
    is_dial_due: bool,
    /// The longest round trip of the connections.
    round_trip: Duration,
    dials: DialHistory,
    /// The connection that the last tick sampled.
    sampled: Option<Arc<ConnectionStats>>,
    /// The last tick checked all connections, or found a connection with unacknowledged data. The
    /// periodic check of one quiet connection is then not enough.
    is_busy: bool,
}

/// Runs until `closing` is cancelled.
pub(super) async fn run(shared: Arc<ProxyState>, closing: CancellationToken) {
    let mut watcher = Watcher {
        shared,
        endpoints: BTreeMap::new(),
        answered_dials: mpsc::channel(64),
    };
    let clock = watcher.shared.clock;
    let watching = async {
        loop {
            watcher.shared.clients.any_open().await;
            let now = clock.now();
            watcher.tick(now);
            // Let the tasks of the sampled connections run their checks, so that `is_quiet` sees
            // the results.
            tokio::task::yield_now().await;
            let is_quiet = watcher
                .endpoints
                .values()
                .all(|liveness| liveness.is_quiet(now));
            let mut next = now + LIVENESS_CHECK_INTERVAL;
            if is_quiet {
                // The next beat takes a sample, even if it is less than an interval away.
                next = clock.beat.next(now, LIVENESS_SAMPLE_INTERVAL);
                for liveness in watcher.endpoints.values_mut() {
                    liveness.last_sample = None;
                }
            }
            sleep_until(clock.instant(next)).await;
        }
    };
    closing.run_until_cancelled(watching).await;
}

struct Watcher {
    shared: Arc<ProxyState>,
    endpoints: BTreeMap<Endpoint, EndpointLiveness>,
    answered_dials: (mpsc::Sender<Endpoint>, mpsc::Receiver<Endpoint>),
}

impl Watcher {
    fn tick(&mut self, now: Moment) {
        while let Ok(endpoint) = self.answered_dials.1.try_recv() {
            if let Some(liveness) = self.endpoints.get_mut(&endpoint) {
                liveness.dials.record_answer();
            }
        }
        let mut endpoints = BTreeMap::new();
        let mut events = Vec::new();
        let before = &mut self.endpoints;
        // All endpoints are sampled at the same ticks.
        let last_sample = before.values().find_map(|liveness| liveness.last_sample);
        self.shared
            .clients
            .for_each_upstream(|endpoint, connections| {
                let mut liveness = before
                    .remove(&endpoint)
                    .unwrap_or_else(|| EndpointLiveness {
                        last_sample,
                        ..EndpointLiveness::default()
                    });
                liveness.check(now, connections, |event| events.push((endpoint, event)));
                endpoints.insert(endpoint, liveness);
            });
        self.endpoints = endpoints;
        for (endpoint, event) in events {
            self.shared.report(endpoint, event);
        }
        self.dial_suspects();
    }

    fn dial_suspects(&self) {
        for (endpoint, liveness) in self.endpoints.iter().filter(|(_, it)| it.is_dial_due) {
            let (shared, endpoint) = (self.shared.clone(), *endpoint);
            let (limit, answered) = (
                dial_timeout(liveness.round_trip),
                self.answered_dials.0.clone(),
            );
            tokio::spawn(async move {
                let dialled = timeout(limit, shared.net.connect(endpoint.addr())).await;
                if dialled.is_ok_and(|result| result.err().is_none_or(|it| !shows_silence(&it))) {
                    let _ = answered.send(endpoint).await;
                }
            });
        }
    }
}

impl EndpointLiveness {
    /// Evaluates the last checks, and requests new ones.
    fn check(
        &mut self,
        now: Moment,
        connections: &mut dyn Iterator<Item = &Arc<ConnectionStats>>,
        mut report: impl FnMut(UpstreamEvent),
    ) {
        let takes_sample = self
            .last_sample
            .is_none_or(|last| now.since(last) >= LIVENESS_SAMPLE_INTERVAL);
        let checks_all = self.suspect_ticks > 0;
        let mut quietest: Option<&Arc<ConnectionStats>> = None;
        let (mut suspects, mut last_sent, mut has_waiting_client) = (Vec::new(), None, false);
        self.is_busy = checks_all;
        for connection in connections {
            let suspect = recent_acks(now, connection).filter(AckHistory::is_suspect);
            suspects.extend(suspect);
            last_sent = last_sent.max(Some(connection.last_to_upstream()));
            // The client has sent something, and an answer is overdue.
            let waited = now.since(connection.unanswered_since().unwrap_or(now));
            let is_waiting = waited >= LIVENESS_CHECK_AFTER;
            // Not all that a client sends needs an answer, so a long wait means little.
            has_waiting_client |= is_waiting && waited < UNANSWERED_TIMEOUT;
            // Data that waits for a retransmission has not reached the upstream.
            if is_waiting && connection.newly_unanswered(UNANSWERED_TIMEOUT) && suspect.is_none() {
                report(UpstreamEvent::Unanswered);
            }
            let is_unacknowledged =
                connection.unanswered_since().is_some() && !connection.is_acknowledged();
            let checked = connection.acks().map(|acks| acks.observed_at());
            let is_overdue = now.since(
                connection
                    .last_from_upstream()
                    .max(checked.unwrap_or_default()),
            ) >= MAX_LIVENESS_CHECK_GAP;
            self.is_busy |= is_unacknowledged || is_overdue;
            if checks_all || is_overdue || is_waiting && is_unacknowledged {
                connection.request_ack_check();
            } else if takes_sample
                && quietest.is_none_or(|quiet| {
                    connection.last_from_upstream() < quiet.last_from_upstream()
                })
            {
                quietest = Some(connection);
            }
        }
        self.report_silence(now, &suspects, &mut report);
        if takes_sample {
            self.last_sample = Some(now);
            // An apiserver without etcd still sends frames of HTTP/2, which look like answers.
            let before = std::mem::replace(&mut self.last_sent, last_sent);
            let sends_often = before.zip(last_sent).is_some_and(|(before, last)| {
                before < last && last.since(before) <= MAX_LEADER_INTERVAL
            });
            if has_waiting_client || sends_often {
                report(UpstreamEvent::ClientWaits);
            }
        }
        self.sampled = quietest
            .inspect(|connection| connection.request_ack_check())
            .cloned();
    }

    /// Whether the tick at `now` and the result of its sample leave nothing to do before the next
    /// sample.
    fn is_quiet(&self, now: Moment) -> bool {
        let sample = self
            .sampled
            .as_ref()
            .and_then(|connection| connection.acks());
        let is_healthy = sample.is_some_and(|acks| acks.observed_at() >= now && !acks.is_suspect());
        is_healthy && !self.is_busy && self.suspect_ticks == 0
    }

    /// Reports lost dials, and the longest silence of these connections as soon as dials show whether
    /// the address answers.
    fn report_silence(
        &mut self,
        now: Moment,
        suspects: &[AckHistory],
        report: &mut impl FnMut(UpstreamEvent),
    ) {
        if let Some(round_trip) = suspects.iter().map(AckHistory::round_trip).max() {
            (self.suspect_ticks, self.round_trip) = (LIVENESS_SUSPECT_CHECKS, round_trip);
        } else {
            // After a late tick no check is recent, although the silence may last.
            self.suspect_ticks = self.suspect_ticks.saturating_sub(1);
            if self.suspect_ticks == 0 {
                self.dials = DialHistory::default();
            }
        }
        let round_trip = self.round_trip;
        self.is_dial_due = (!suspects.is_empty() || self.dials.is_measuring_loss())
            && self.dials.take_due_dial(now, round_trip);
        if self.dials.last_loss() == Some(now) {
            report(UpstreamEvent::DialLost);
        }
        let since = self.dials.is_reachable().and_then(|is_reachable| {
            let each = suspects
                .iter()
                .filter_map(|acks| acks.silent_since(is_reachable));
            each.min()
        });
        if let Some(since) = since {
            let silence = self.dials.silence(now, since, round_trip);
            report(UpstreamEvent::FellSilent(silence));
        }
    }
}

/// The last check of a connection, unless that check is too old to say anything about now.
pub(super) fn recent_acks(now: Moment, connection: &ConnectionStats) -> Option<AckHistory> {
    connection
        .acks()
        .filter(|acks| now.since(acks.observed_at()) <= 2 * LIVENESS_CHECK_INTERVAL)
}

/// Whether a failed dial shows that the address does not answer. A lack of resources on this node
/// shows nothing, and the connection gets the longer time of an address that answers.
fn shows_silence(error: &std::io::Error) -> bool {
    matches!(
        ConnectionError::from(error),
        ConnectionError::TimedOut | ConnectionError::Unreachable(_)
    )
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::pin::Pin;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::task::{Context, Poll};

    use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

    use super::*;
    use crate::engine::liveness::{AckState, RemoteEnd, Unacknowledged};
    use crate::world::{Clock, Stream};

    /// A stream that returns this ack state, and counts the checks.
    struct FakeStream(Unacknowledged, AtomicU32);

    impl Stream for FakeStream {
        fn reset_on_drop(&mut self) {}

        fn ack_state(&self) -> Option<AckState> {
            self.1.fetch_add(1, Ordering::Relaxed);
            Some(AckState {
                unacknowledged: self.0,
                since_acknowledged: Duration::from_secs(3),
                acknowledged_bytes: 0,
                has_sent: true,
                round_trip: Duration::ZERO,
                remote_end: RemoteEnd::Open,
            })
        }
    }

    impl AsyncRead for FakeStream {
        fn poll_read(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            _: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            Poll::Pending
        }
    }

    impl AsyncWrite for FakeStream {
        fn poll_write(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            _: &[u8],
        ) -> Poll<io::Result<usize>> {
            Poll::Pending
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Pending
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Pending
        }
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn one_quiet_connection_is_checked_at_a_time_and_all_while_one_is_suspect() {
        for (state, expected) in [
            (Unacknowledged::Nothing, 1 + 1),
            (Unacknowledged::Keepalives, 1 + 3 * 5),
        ] {
            let clock = Clock::start();
            let connections: Vec<_> = (0..5)
                .map(|_| {
                    (
                        Arc::new(ConnectionStats::new(clock)),
                        FakeStream(state, AtomicU32::new(0)),
                    )
                })
                .collect();
            let mut liveness = EndpointLiveness::default();
            // The first tick requests one check, the second sees its result. From then on all are
            // checked if that one is suspect.
            for _ in 0..5 {
                liveness.check(
                    clock.now(),
                    &mut connections.iter().map(|(stats, _)| stats),
                    |_| {},
                );
                connections
                    .iter()
                    .for_each(|(stats, stream)| stats.check_acks_if_requested(stream));
                tokio::time::sleep(LIVENESS_CHECK_INTERVAL).await;
            }
            let checks: u32 = connections
                .iter()
                .map(|(_, stream)| stream.1.load(Ordering::Relaxed))
                .sum();
            assert_eq!(checks, expected, "{state:?}");
        }
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn a_lost_connection_that_is_never_the_sample_is_found_after_20_s() {
        let clock = Clock::start();
        let connection = |state| {
            let stats = Arc::new(ConnectionStats::new(clock));
            (stats, FakeStream(state, AtomicU32::new(0)))
        };
        // Of equally quiet connections, the first one is the sample.
        let connections = [Unacknowledged::Nothing, Unacknowledged::Keepalives].map(connection);
        let mut liveness = EndpointLiveness::default();
        while liveness.suspect_ticks == 0 {
            assert!(clock.now().since(Moment::START) <= Duration::from_millis(20_250));
            let mut all = connections.iter().map(|(stats, _)| stats);
            liveness.check(clock.now(), &mut all, |_| {});
            for (stats, stream) in &connections {
                stats.check_acks_if_requested(stream);
            }
            tokio::time::sleep(LIVENESS_CHECK_INTERVAL).await;
        }
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn a_stall_of_the_agent_does_not_erase_the_time_without_answers() {
        let clock = Clock::start();
        let connections = [Arc::new(ConnectionStats::new(clock))];
        let stream = FakeStream(Unacknowledged::Data, AtomicU32::new(0));
        let (mut liveness, mut reported) = (EndpointLiveness::default(), Vec::new());
        for tick in 0..30 {
            liveness.check(clock.now(), &mut connections.iter(), |event| {
                if let UpstreamEvent::FellSilent(silence) = event {
                    reported.push(silence.unreachable_for);
                }
            });
            connections[0].check_acks_if_requested(&stream);
            let ticks = if tick == 20 { 8 } else { 1 };
            tokio::time::sleep(ticks * LIVENESS_CHECK_INTERVAL).await;
        }
        assert!(reported.len() > 20 && reported.is_sorted(), "{reported:?}");
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn a_client_that_spoke_last_is_checked_until_it_is_acknowledged() {
        for (state, expected, is_quiet) in [
            (Unacknowledged::Nothing, 5 + 1, true),
            (Unacknowledged::FreshData, 5 * 5, false),
        ] {
            let clock = Clock::start();
            tokio::time::sleep(LIVENESS_CHECK_AFTER).await;
            let (connections, stream) = (
                [(); 5].map(|()| Arc::new(ConnectionStats::new(clock))),
                FakeStream(state, AtomicU32::new(0)),
            );
            connections
                .iter()
                .for_each(|stats| stats.count_to_upstream(1));
            tokio::time::sleep(LIVENESS_CHECK_AFTER).await;
            let mut liveness = EndpointLiveness::default();
            for _ in 0..5 {
                tokio::time::sleep(LIVENESS_CHECK_INTERVAL).await;
                liveness.check(clock.now(), &mut connections.iter(), |_| {});
                connections
                    .iter()
                    .for_each(|stats| stats.check_acks_if_requested(&stream));
            }
            assert_eq!(
                (
                    stream.1.load(Ordering::Relaxed),
                    liveness.is_quiet(clock.now())
                ),
                (expected, is_quiet),
                "{state:?}"
            );
        }
    }
}
