//! Forwards bytes between two streams.
//!
//! Each direction can switch between two methods at any time:
//!
//! | method | used for | held while the receiver is not reading |
//! |---|---|---|
//! | copy: reads to the stack and writes from there | small messages, and whenever no pipe is free | at most 16 KiB |
//! | `splice`: moves pages through a pipe in the kernel | large transfers between sockets | a pipe of the [`PipePool`] |
//!
//! An idle connection owns neither a buffer nor a pipe. Thousands of idle watches therefore cost
//! little more than their sockets, unlike with `tokio::io::copy_bidirectional`.
//! docs/design/decisions/0010-data-path.md has the alternatives.
//!
//! An end of stream is forwarded as a half-close, and a reset as a reset, both after the last byte
//! that was received. If *writing* fails, the other direction still delivers everything: a server
//! may answer and close without reading the whole request. `ending` decides when the connection is
//! over. Bytes are lost only in the cases [`ForwardResult::Reset`] and [`ForwardResult::Abandoned`].
//!
//! Known limitation: if a reset arrives during a `splice` that has already moved bytes, the error
//! is lost. The same holds for a write during upstream selection. The proxy then forwards the reset
//! as a normal close, after the last byte.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

pub use self::connection_stats::ConnectionStats;
use self::direction::{Direction, Ends};
use self::ending::Ending;
pub use self::ending::ForwardResult;
pub(crate) use self::pipes::{PIPES, PipePool, PipeStats};
use super::handover::{DirectionEnd, Side};
use crate::world::Stream;

mod connection_stats;
mod direction;
mod ending;
mod pipes;
#[cfg(test)]
mod tests;

/// Copies bytes in both directions until both ends have closed, one has failed, or
/// [`ConnectionStats::request_reset`] was called. Counts the bytes in `stats`.
pub fn forward(
    client: Box<dyn Stream>,
    upstream: Box<dyn Stream>,
    stats: Arc<ConnectionStats>,
) -> impl Future<Output = ForwardResult> {
    forward_with(&PIPES, client, upstream, stats)
}

async fn forward_with(
    pipes: &'static PipePool,
    client: Box<dyn Stream>,
    upstream: Box<dyn Stream>,
    stats: Arc<ConnectionStats>,
) -> ForwardResult {
    let [client, upstream] = [client, upstream].map(|stream| Side::new(stream, Vec::new()));
    let mut pair = Pair::new(client, upstream);
    pair.forward(pipes, &stats, |_, _, _| {}).await
}

/// The side that has begun to end a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EndedBy {
    Client,
    Upstream,
}

impl EndedBy {
    fn of(to_upstream: &Direction, to_client: &Direction) -> Option<EndedBy> {
        use DirectionEnd::{Complete, ReadFailed, WriteFailed};
        match (to_upstream.end(), to_client.end()) {
            (None, None) => None,
            (Some(WriteFailed { .. }), _) | (_, Some(Complete | ReadFailed)) => {
                Some(EndedBy::Upstream)
            }
            _ => Some(EndedBy::Client),
        }
    }
}

/// The two streams of an established connection, and the two directions between them.
pub(super) struct Pair {
    client: Box<dyn Stream>,
    upstream: Box<dyn Stream>,
    to_upstream: Direction,
    to_client: Direction,
}

impl Pair {
    pub(super) fn new(client: Side, upstream: Side) -> Pair {
        Pair {
            client: client.stream,
            upstream: upstream.stream,
            to_upstream: Direction::new(client.unsent, client.end),
            to_client: Direction::new(upstream.unsent, upstream.end),
        }
    }

    /// Stops forwarding, and returns the state from which [`Pair::new`] can resume the connection.
    pub(super) fn pause(self) -> [Side; 2] {
        [
            (self.client, self.to_upstream),
            (self.upstream, self.to_client),
        ]
        .map(|(stream, direction)| {
            let (unsent, end) = direction.pause();
            Side {
                stream,
                unsent,
                end,
            }
        })
    }

    /// Copies bytes in both directions, like [`forward`], but keeps the sockets open until the
    /// `Pair` is dropped. Calls `observe` with the client's stream after each step. Cancel-safe.
    pub(super) async fn forward(
        &mut self,
        pipes: &'static PipePool,
        stats: &ConnectionStats,
        mut observe: impl FnMut(&mut Context<'_>, &dyn Stream, Option<EndedBy>),
    ) -> ForwardResult {
        let Pair {
            client,
            upstream,
            to_upstream,
            to_client,
        } = self;
        let mut ending = Ending::default();
        let mut has_sent_last_fin = false;
        let mut request = pin!(stats.reset_requested());
        let forwarding = std::future::poll_fn(|cx| {
            if request.as_mut().poll(cx).is_ready() {
                // Skip the requested reset if both peers have already closed: the kernel can
                // deliver the remaining bytes without this task.
                let ends = [to_upstream.end(), to_client.end()];
                return Poll::Ready(if ends == [Some(DirectionEnd::Complete); 2] {
                    ForwardResult::Closed
                } else {
                    ForwardResult::Reset
                });
            }
            let (client, upstream) = (&mut **client, &mut **upstream);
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
            observe(cx, client, EndedBy::of(to_upstream, to_client));
            // Discard undeliverable bytes only after forwarding. tokio limits a task's I/O per
            // poll, so discarding first could starve the direction that still works.
            to_upstream.discard_if_undeliverable(cx, client);
            to_client.discard_if_undeliverable(cx, upstream);
            let result = ending.poll(cx, [to_upstream, to_client], [upstream, client], stats);
            let is_complete =
                [to_upstream.end(), to_client.end()] == [Some(DirectionEnd::Complete); 2];
            if result.is_pending() && is_complete && !has_sent_last_fin {
                // Bytes are still under way. Their receiver must not wait for its EOF until the close.
                has_sent_last_fin = true;
                let _ = Pin::new(client).poll_shutdown(cx);
                let _ = Pin::new(upstream).poll_shutdown(cx);
            }
            result
        });
        let result = forwarding.await;
        if result != ForwardResult::Closed {
            client.reset_on_drop();
            upstream.reset_on_drop();
        }
        result
    }
}
