//! Forwards bytes between two streams.
//!
//! Each direction chooses between two paths, and can switch between the paths at any time:
//!
//! | path | used for | while the receiver does not read, it keeps |
//! |---|---|---|
//! | copy: reads to the stack and writes from there | small messages, and whenever no pipe is free | at most 16 KiB |
//! | `splice`: moves pages through a pipe in the kernel | large transfers between sockets | a pipe of the [`PipePool`] |
//!
//! An idle connection owns neither a buffer nor a pipe. Thousands of idle watches therefore cost
//! little more than their sockets, unlike with `tokio::io::copy_bidirectional`.
//! docs/decisions/0010-data-path.md has the alternatives.
//!
//! An end of stream is forwarded as a half-close, a reset as a reset. If *writing* fails, the other
//! direction continues for as long as that direction makes progress: a server may answer and close
//! without reading the whole request, and its answer is then still on its way.

use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use tokio::task::coop::has_budget_remaining;

pub use self::connection_stats::ConnectionStats;
use self::direction::{Direction, DirectionEnd, Ends};
pub(crate) use self::pipes::{PIPES, PipePool, PipeStats};
use crate::world::Stream;

mod connection_stats;
mod direction;
mod pipes;
#[cfg(test)]
mod tests;

/// How [`forward`] ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForwardResult {
    /// Both ends closed in order.
    Closed,
    /// The client reset its connection or vanished.
    ClientFailed,
    /// The upstream reset its connection or vanished.
    UpstreamFailed,
    /// [`ConnectionStats::request_reset`] was called. Both ends were reset.
    Reset,
}

/// Copies bytes in both directions until both ends have closed, one has failed, or
/// [`ConnectionStats::request_reset`] was called. Counts the bytes in `stats`, and carries out the
/// requests that arrive there.
pub fn forward(
    client: Box<dyn Stream>,
    upstream: Box<dyn Stream>,
    stats: Arc<ConnectionStats>,
) -> impl Future<Output = ForwardResult> {
    forward_with(&PIPES, client, upstream, stats)
}

async fn forward_with(
    pipes: &'static PipePool,
    mut client: Box<dyn Stream>,
    mut upstream: Box<dyn Stream>,
    stats: Arc<ConnectionStats>,
) -> ForwardResult {
    use DirectionEnd::{Complete, ReadFailed, WriteFailed};
    let mut to_upstream = Direction::default();
    let mut to_client = Direction::default();
    let mut request = pin!(stats.next_request());
    let forwarding = std::future::poll_fn(|cx| {
        // Poll the new future too, so that it registers the waker for the next request.
        while request.as_mut().poll(cx).is_ready() {
            stats.check_acks_if_requested(&*upstream);
            request.set(stats.next_request());
        }
        if stats.reset_reason().is_some() {
            return Poll::Ready(ForwardResult::Reset);
        }
        let (client, upstream) = (&mut *client, &mut *upstream);
        let written = &|bytes| stats.count_to_upstream(bytes);
        to_upstream.advance(
            cx,
            &mut Ends {
                source: client,
                sink: upstream,
                pipes,
                read: &|_| {},
                written,
            },
            to_client.end(),
        );
        let read = &|bytes| stats.count_to_client(bytes);
        to_client.advance(
            cx,
            &mut Ends {
                source: upstream,
                sink: client,
                pipes,
                read,
                written: &|_| {},
            },
            to_upstream.end(),
        );
        // A write that is pending because the task's budget is used up is not blocked: the task is
        // woken again at once.
        let has_stopped = |direction: &Direction| {
            direction.end().is_some() || direction.is_blocked() && has_budget_remaining()
        };
        Poll::Ready(match (to_upstream.end(), to_client.end()) {
            (Some(Complete), Some(Complete)) => ForwardResult::Closed,
            (Some(ReadFailed), _) => ForwardResult::ClientFailed,
            (_, Some(ReadFailed)) => ForwardResult::UpstreamFailed,
            // After a failed write, the other direction first delivers what the failed end has
            // sent.
            (_, Some(WriteFailed(_))) if has_stopped(&to_upstream) => ForwardResult::ClientFailed,
            (Some(WriteFailed(_)), _) if has_stopped(&to_client) => ForwardResult::UpstreamFailed,
            _ => return Poll::Pending,
        })
    });
    let result = forwarding.await;
    if result != ForwardResult::Closed {
        client.reset_on_drop();
        upstream.reset_on_drop();
    }
    result
}
