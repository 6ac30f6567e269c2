//! Watches the upstreams of established connections, and resets connections whose upstream
//! acknowledges nothing any more.
//!
//! [`liveness`](crate::engine::liveness) has the rules. This module decides which connections to
//! check, because each check costs a system call:
//!
//! - each connection whose client waits for an answer, at every tick until its bytes are
//!   acknowledged;
//! - of the other connections, one *sample* for each endpoint every second: the connection that has
//!   received nothing for longest;
//! - all connections of an endpoint while any of them is suspect. Meanwhile the watcher dials the
//!   endpoint, to learn whether its address answers at all. No data is sent.
//!
//! While only samples are due, the ticks between the samples are skipped, so that idle connections
//! wake the agent once a second.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::ProxyState;
use super::forward::ConnectionStats;
use crate::engine::event::{ResetReason, UpstreamEvent};
use crate::engine::liveness::{AckHistory, DialHistory, dial_timeout};
use crate::engine::policy::{
    LIVENESS_CHECK_AFTER, LIVENESS_CHECK_INTERVAL, LIVENESS_SAMPLE_INTERVAL, UNANSWERED_TIMEOUT,
};
use crate::engine::{Endpoint, Moment};
use crate::world::connection_error::ConnectionError;

/// What is known of all connections to one endpoint.
#[derive(Default)]
struct EndpointLiveness {
    /// When one of the connections was last suspect.
    last_suspect: Option<Moment>,
    /// When one of the quiet connections was last checked.
    last_sample: Option<Moment>,
    /// Since when at least one connection has counted as silent.
    silent_since: Option<Moment>,
    /// The longest round trip of the connections.
    round_trip: Duration,
    dials: DialHistory,
    /// The connection that the last tick sampled.
    sampled: Option<Arc<ConnectionStats>>,
    /// The last tick checked all connections, or found a connection with unacknowledged data. The
    /// periodic check of one quiet connection is then not enough.
    is_busy: bool,
}

struct DialResult {
    endpoint: Endpoint,
    started: Moment,
    /// Whether the address answered; [`None`] if this node could not dial.
    answered: Option<bool>,
}

/// Runs until `closing` is cancelled.
pub(super) async fn run(shared: Arc<ProxyState>, closing: CancellationToken) {
    let mut watcher = Watcher {
        shared,
        endpoints: BTreeMap::new(),
        dial_results: mpsc::channel(64),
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
            sleep_until(clock.instant(
                now + if is_quiet {
                    LIVENESS_SAMPLE_INTERVAL
                } else {
                    LIVENESS_CHECK_INTERVAL
                },
            ))
            .await;
        }
    };
    closing.run_until_cancelled(watching).await;
}

struct Watcher {
    shared: Arc<ProxyState>,
    endpoints: BTreeMap<Endpoint, EndpointLiveness>,
    dial_results: (mpsc::Sender<DialResult>, mpsc::Receiver<DialResult>),
}

impl Watcher {
    fn tick(&mut self, now: Moment) {
        self.record_dial_results(now);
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
        self.dial_suspects(now);
    }

    fn record_dial_results(&mut self, now: Moment) {
        while let Ok(DialResult {
            endpoint,
            started,
            answered,
        }) = self.dial_results.1.try_recv()
        {
            let Some(liveness) = self.endpoints.get_mut(&endpoint) else {
                continue;
            };
            match answered {
                Some(true) => liveness.dials.record_answer(now),
                Some(false) => liveness.dials.record_timeout(started),
                None => {}
            }
        }
    }

    /// Dials the endpoints with suspect connections: again after each dial timeout, and once more
    /// when a connection falls silent.
    fn dial_suspects(&mut self, now: Moment) {
        for (endpoint, liveness) in &mut self.endpoints {
            let limit = dial_timeout(liveness.round_trip);
            let is_due = liveness.dials.last_dial().is_none_or(|last| {
                now.since(last) >= limit || liveness.silent_since.is_some_and(|since| last < since)
            });
            if !is_due
                || liveness
                    .last_suspect
                    .is_none_or(|last| now.since(last) > LIVENESS_CHECK_INTERVAL)
            {
                continue;
            }
            liveness.dials.record_dial(now);
            let (shared, endpoint, results) =
                (self.shared.clone(), *endpoint, self.dial_results.0.clone());
            tokio::spawn(async move {
                let answered = match timeout(limit, shared.net.connect(endpoint.addr())).await {
                    Ok(Ok(_)) => Some(true),
                    Ok(Err(error)) => shows_answer(&error),
                    Err(_) => Some(false),
                };
                // If the channel is full, the result is dropped, and the next dial replaces it.
                let _ = results.try_send(DialResult {
                    endpoint,
                    started: now,
                    answered,
                });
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
        let checks_all = self
            .last_suspect
            .is_some_and(|last| now.since(last) <= LIVENESS_SAMPLE_INTERVAL);
        let mut quietest: Option<&Arc<ConnectionStats>> = None;
        let mut any_silent = false;
        self.round_trip = Duration::ZERO;
        self.is_busy = checks_all;
        for connection in connections {
            any_silent |= self.reset_if_silent(now, connection, &mut report);
            // The client has sent something, and an answer is overdue.
            let is_waiting = connection
                .unanswered_since()
                .is_some_and(|since| now.since(since) >= LIVENESS_CHECK_AFTER);
            if is_waiting && connection.newly_unanswered(UNANSWERED_TIMEOUT) {
                report(UpstreamEvent::Unanswered);
            }
            let is_unacknowledged =
                connection.unanswered_since().is_some() && !connection.is_acknowledged();
            self.is_busy |= is_unacknowledged;
            if checks_all || is_waiting && is_unacknowledged {
                connection.request_ack_check();
            } else if takes_sample
                && quietest.is_none_or(|quiet| {
                    connection.last_from_upstream() < quiet.last_from_upstream()
                })
            {
                quietest = Some(connection);
            }
        }
        self.silent_since = any_silent.then(|| self.silent_since.unwrap_or(now));
        if takes_sample {
            self.last_sample = Some(now);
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
        is_healthy && !self.is_busy && self.last_suspect != Some(now)
    }

    /// Returns whether the connection's upstream counts as silent, judged by its last check if that
    /// is recent.
    fn reset_if_silent(
        &mut self,
        now: Moment,
        connection: &ConnectionStats,
        report: &mut impl FnMut(UpstreamEvent),
    ) -> bool {
        let is_recent =
            |acks: &AckHistory| now.since(acks.observed_at()) <= 2 * LIVENESS_CHECK_INTERVAL;
        let Some(acks) = connection.acks().filter(is_recent) else {
            return false;
        };
        self.round_trip = self.round_trip.max(acks.round_trip());
        if acks.is_suspect() {
            self.last_suspect = Some(now);
        }
        let is_silent = acks.is_silent(&self.dials) && connection.reset_reason().is_none();
        // Before the reset, the address gets one more dial and time to answer. The path may just
        // have recovered.
        if is_silent
            && self
                .silent_since
                .is_some_and(|since| self.dials.was_redialled(since, now, acks.round_trip()))
        {
            connection.request_reset(Some(ResetReason::Silent));
            report(UpstreamEvent::FellSilent);
        }
        is_silent
    }
}

/// Whether a failed dial shows that the address answers; [`None`] if this node could not dial.
fn shows_answer(error: &std::io::Error) -> Option<bool> {
    match ConnectionError::from(error) {
        ConnectionError::Refused => Some(true),
        ConnectionError::TimedOut | ConnectionError::Unreachable(_) => Some(false),
        ConnectionError::Local(_) => None,
    }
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

    #[tokio::test(start_paused = true)]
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

    #[tokio::test(start_paused = true)]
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
