//! Decides when the proxy may close a forwarded connection without losing bytes.
//!
//! A successful write only queues bytes in the kernel, and closing or resetting the socket can
//! discard them. So both sockets stay open until the peers have acknowledged all that can still be
//! delivered. An ACK wakes no task, so this module polls `TCP_INFO`, which also shows whether a
//! peer has closed. It polls only while a direction is blocked or has ended; an idle connection has
//! no timer.
//!
//! The wait for a client has no time limit, because `kubectl logs | less` may stop reading
//! indefinitely. A reset for failover does not wait, because the client must reconnect quickly.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

use super::ConnectionStats;
use super::direction::Direction;
use crate::proxy::handover::DirectionEnd::{self, Complete, ReadFailed, WriteFailed};
use crate::world::{AckState, RemoteEnd, Stream};

/// After the client disconnects, the proxy resets the connection if the upstream acknowledges no
/// more bytes for this long. Otherwise a stuck upstream would keep it open forever.
pub(super) const GONE_CLIENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Time until the proxy checks again whether the last bytes of a connection are acknowledged. The
/// time doubles with each check.
pub(super) const MIN_END_CHECK_INTERVAL: Duration = Duration::from_millis(4);
/// Maximum interval between checks of a closing or blocked connection. It is short, so that the
/// proxy notices an upstream's close before a failover begins. The failover then does not reset
/// that connection, and the client can read the remaining bytes.
pub(super) const MAX_END_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How [`forward`](super::forward) ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForwardResult {
    /// Both ends closed gracefully (FIN).
    Closed,
    /// The client reset its connection or vanished.
    ClientFailed,
    /// The upstream reset its connection or vanished.
    UpstreamFailed,
    /// The client disconnected, and the upstream accepted none of the remaining bytes for
    /// [`GONE_CLIENT_TIMEOUT`].
    Abandoned,
    /// [`ConnectionStats::request_reset`] was called. Both ends were reset.
    Reset,
}

/// How each direction has ended, as (to upstream, to client); [`None`] while it is still open.
type DirectionEnds = (Option<DirectionEnd>, Option<DirectionEnd>);

#[derive(Default)]
pub(super) struct Ending(Option<Box<Checks>>);

struct Checks {
    timer: Pin<Box<Sleep>>,
    interval: Duration,
    ends: DirectionEnds,
    /// The upstream's acknowledged byte count, and when it last changed. Tracked after the client
    /// closes, to detect a stuck upstream.
    progress: Option<(Option<u64>, Instant)>,
}

impl Ending {
    /// Completes when the connection is over, and both streams may be dropped. Call it each time
    /// after polling both directions, because it decides from their current state.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        [to_upstream, to_client]: [&Direction; 2],
        [upstream, client]: [&dyn Stream; 2],
        stats: &ConnectionStats,
    ) -> Poll<ForwardResult> {
        let is_idle = to_upstream.is_reading() && to_client.is_reading();
        if is_idle && self.0.is_none() {
            return Poll::Pending;
        }
        let checks = self.0.get_or_insert_with(Checks::new);
        let ends = (to_upstream.end(), to_client.end());
        while checks.is_due(cx, ends) {
            stats.record_backlog(to_client.is_blocked());
            if is_idle {
                self.0 = None;
                break;
            }
            let upstream = upstream.ack_state();
            if upstream.is_some_and(|acks| acks.remote_end != RemoteEnd::Open) {
                stats.record_upstream_closed();
            }
            if let Some(result) = checks.result(upstream, client.ack_state()) {
                return Poll::Ready(result);
            }
            // Arm the timer only after the check: most connections end at the first check, and a
            // short timer costs two system calls.
            checks
                .timer
                .as_mut()
                .reset(Instant::now() + checks.interval);
            checks.interval = MAX_END_CHECK_INTERVAL.min(2 * checks.interval);
        }
        Poll::Pending
    }
}

impl Checks {
    fn new() -> Box<Checks> {
        Box::new(Checks {
            timer: Box::pin(sleep(MAX_END_CHECK_INTERVAL)),
            interval: MAX_END_CHECK_INTERVAL,
            ends: (None, None),
            progress: None,
        })
    }

    /// Whether it is time to read `TCP_INFO`. If not, the task is woken for the next check.
    fn is_due(&mut self, cx: &mut Context<'_>, ends: DirectionEnds) -> bool {
        let now = Instant::now();
        // If a direction has just ended, read `TCP_INFO` now and again soon, because often only the
        // last ACK is missing. A half-close is the exception: the other direction continues, so the
        // connection is not about to end.
        let is_half_closed = matches!(ends, (Some(Complete), None) | (None, Some(Complete)));
        if std::mem::replace(&mut self.ends, ends) != ends && !is_half_closed {
            self.interval = MIN_END_CHECK_INTERVAL;
        // Check the clock as well as the timer: while a large transfer uses up tokio's cooperative
        // scheduling budget, even an expired timer polls as pending.
        } else if now < self.timer.deadline() && self.timer.as_mut().poll(cx).is_pending() {
            return false;
        }
        true
    }

    fn result(
        &mut self,
        upstream: Option<AckState>,
        client: Option<AckState>,
    ) -> Option<ForwardResult> {
        let (to_upstream, to_client) = self.ends;
        let has_failed =
            |from, to| from == Some(ReadFailed) || matches!(to, Some(WriteFailed { .. }));
        let is_delivered = |end: Option<DirectionEnd>, acks: Option<AckState>| {
            end.is_some() && acks.is_none_or(|acks| !acks.is_delivering())
        };
        let has_upstream_failed = has_failed(to_client, to_upstream);
        let is_client_gone = has_failed(to_upstream, to_client)
            || client.is_some_and(|acks| acks.remote_end == RemoteEnd::Gone);
        // Count `GONE_CLIENT_TIMEOUT` from the client's FIN, although the client may only have
        // half-closed. The proxy learns that the client is really gone only later, when a TCP
        // keepalive fails.
        let has_client_ended =
            is_client_gone || client.is_some_and(|acks| acks.remote_end != RemoteEnd::Open);
        let acknowledged = upstream.map(|acks| acks.acknowledged_bytes);
        self.progress = self
            .progress
            .filter(|(before, _)| *before == acknowledged)
            .or_else(|| has_client_ended.then(|| (acknowledged, Instant::now())));
        if !is_client_gone && !is_delivered(to_client, client) {
            None
        } else if has_upstream_failed {
            Some(ForwardResult::UpstreamFailed)
        } else if !is_delivered(to_upstream, upstream) {
            self.progress
                .filter(|(_, since)| is_client_gone && since.elapsed() >= GONE_CLIENT_TIMEOUT)
                .map(|_| ForwardResult::Abandoned)
        } else if self.ends == (Some(Complete), Some(Complete)) {
            Some(ForwardResult::Closed)
        } else {
            Some(ForwardResult::ClientFailed)
        }
    }
}
