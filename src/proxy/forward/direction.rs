//! One of the two directions of a forwarded connection.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::ReadBuf;
use tokio::task::coop::poll_proceed;

use super::pipes::{Pipe, PipePool};
use crate::proxy::handover::DirectionEnd;
use crate::world::Stream;
use crate::world::real::socket_of;

/// Read size when copying without `splice`. It also bounds the data buffered for a slow receiver.
pub(super) const CHUNK: usize = 16 * 1024;
/// Forwarding uses `splice` instead of copying while [`Direction::bulk_bytes`], a score that large
/// reads raise and small reads lower, is at least this.
const SPLICE_THRESHOLD: usize = 256 * 1024;
/// A read below this size lowers `bulk_bytes`, the score that turns on `splice`. For so few bytes,
/// copying is cheaper.
const SMALL_READ: usize = 4 * 1024;

/// The two streams of a direction, and the callbacks that count its bytes.
pub(super) struct Ends<'a> {
    pub(super) source: &'a mut dyn Stream,
    pub(super) sink: &'a mut dyn Stream,
    pub(super) pipes: &'static PipePool,
    /// Counts bytes that came from the source.
    pub(super) read: &'a dyn Fn(usize),
    /// Counts bytes that the sink has accepted.
    pub(super) written: &'a dyn Fn(usize),
}

#[derive(Debug, Default)]
pub(super) struct Direction {
    pub(super) state: State,
    /// A score that detects bulk transfers, for which `splice` is used. A large read adds its size,
    /// and a small read subtracts [`CHUNK`]. The score is capped, so that a connection soon returns
    /// to copying when small watch events follow a large list response.
    bulk_bytes: usize,
}

/// What one direction of a connection is doing. It never reads while it has unwritten bytes. That
/// propagates back-pressure, and keeps the bytes in order when it switches between copying and
/// `splice`.
#[derive(Debug, Default)]
pub(super) enum State {
    #[default]
    Reading,
    Writing(Vec<u8>),
    Splicing(Pipe),
    /// The source has reached its end of stream.
    Closing,
    Ended(DirectionEnd),
}

impl Direction {
    /// Starts or resumes forwarding. `unsent` holds bytes that were read earlier, and is written
    /// first. If `end` is set, this direction has already ended, and forwards nothing.
    pub(super) fn new(unsent: Vec<u8>, end: Option<DirectionEnd>) -> Direction {
        Direction {
            state: end.map_or(State::Writing(unsent), State::Ended),
            bulk_bytes: 0,
        }
    }

    /// Stops forwarding, and returns the state from which [`Direction::new`] can resume.
    pub(super) fn pause(self) -> (Vec<u8>, Option<DirectionEnd>) {
        match self.state {
            // `Closing` need not be saved: after resuming, the next read returns EOF again.
            State::Reading | State::Closing => (Vec::new(), None),
            State::Writing(bytes) => (bytes, None),
            State::Splicing(pipe) => match pipe.into_bytes() {
                Ok(bytes) => (bytes, None),
                Err(_) => (Vec::new(), Some(DirectionEnd::ReadFailed)),
            },
            State::Ended(end) => (Vec::new(), Some(end)),
        }
    }

    /// Forwards until the direction has ended or has to wait. `reverse` says how the other
    /// direction has ended, if it has.
    pub(super) fn advance(
        &mut self,
        cx: &mut Context<'_>,
        ends: &mut Ends<'_>,
        reverse: Option<DirectionEnd>,
    ) {
        while let Poll::Ready(next) = self.poll_next_state(cx, ends, reverse) {
            self.state = next.unwrap_or_else(State::Ended);
        }
    }

    pub(super) fn end(&self) -> Option<DirectionEnd> {
        if let State::Ended(end) = self.state {
            Some(end)
        } else {
            None
        }
    }

    /// Whether everything read so far has been written, and forwarding is waiting for more input.
    pub(super) fn is_reading(&self) -> bool {
        matches!(self.state, State::Reading)
    }

    /// Whether bytes are waiting for the destination socket to become writable.
    pub(super) fn is_blocked(&self) -> bool {
        matches!(self.state, State::Writing(_) | State::Splicing(_))
    }

    /// After a write to the sink has failed, reads and discards what `source` still sends.
    /// Otherwise a client that writes its whole request before it reads would block in that write,
    /// and never read the response.
    pub(super) fn discard_if_undeliverable(&self, cx: &mut Context<'_>, source: &mut dyn Stream) {
        while let Some(DirectionEnd::WriteFailed { .. }) = self.end() {
            let mut space = [const { MaybeUninit::uninit() }; CHUNK];
            let mut chunk = ReadBuf::uninit(&mut space);
            let _ = Pin::new(&mut *source).poll_read(cx, &mut chunk);
            if chunk.filled().is_empty() {
                return;
            }
        }
    }

    fn poll_next_state(
        &mut self,
        cx: &mut Context<'_>,
        ends: &mut Ends<'_>,
        reverse: Option<DirectionEnd>,
    ) -> Poll<Result<State, DirectionEnd>> {
        Poll::Ready(Ok(match &mut self.state {
            State::Reading => match ready!(self.poll_splice(cx, ends))? {
                Some(pipe) => State::Splicing(pipe),
                None => ready!(self.poll_copy(cx, ends))?,
            },
            State::Writing(bytes) => {
                while !bytes.is_empty() {
                    let count = ready!(ends.poll_write(cx, bytes))?;
                    bytes.drain(..count);
                }
                State::Reading
            }
            State::Splicing(pipe) => {
                while let Some(sink) = socket_of(ends.sink).filter(|_| !pipe.is_empty()) {
                    let count = ends.count_written(ready!(pipe.poll_drain(cx, sink)))?;
                    // tokio makes a task yield after a fixed number of I/O operations. Count each
                    // chunk as one, so that a large transfer does not starve other connections.
                    for _ in 0..count / CHUNK {
                        ready!(poll_proceed(cx)).made_progress();
                    }
                }
                State::Reading
            }
            State::Closing => State::Ended(match reverse {
                // If a write to this same socket has failed, the EOF is really a reset: the kernel
                // reported the reset to that write, and later reads only return EOF. The exception
                // is a write that failed with `EPIPE`, which means that the peer did send a FIN
                // first (`tcp_reset` in Linux's net/ipv4/tcp_input.c).
                Some(DirectionEnd::WriteFailed {
                    is_broken_pipe: false,
                }) => DirectionEnd::ReadFailed,
                // Both peers have finished. Usually the sockets are now closed, which sends the FIN.
                // If they must stay open, `Pair::forward` sends it.
                Some(DirectionEnd::Complete) => DirectionEnd::Complete,
                _ => {
                    // Ignore a shutdown error: the receiver is gone, and needs no FIN.
                    let _ = ready!(Pin::new(&mut *ends.sink).poll_shutdown(cx));
                    DirectionEnd::Complete
                }
            }),
            State::Ended(_) => return Poll::Pending,
        }))
    }

    /// Moves bytes from the source into a pipe. [`None`] if the caller has to copy instead.
    fn poll_splice(
        &mut self,
        cx: &mut Context<'_>,
        ends: &Ends<'_>,
    ) -> Poll<Result<Option<Pipe>, DirectionEnd>> {
        if self.bulk_bytes < SPLICE_THRESHOLD {
            return Poll::Ready(Ok(None));
        }
        let Some(source) = socket_of(ends.sink).and(socket_of(ends.source)) else {
            return Poll::Ready(Ok(None));
        };
        let pipe =
            ready!(ends.pipes.poll_fill(cx, source)).map_err(|_| DirectionEnd::ReadFailed)?;
        Poll::Ready(Ok(pipe.inspect(|pipe| self.count_read(ends, pipe.len()))))
    }

    /// Reads one chunk, and writes as much of it as the sink accepts at once.
    fn poll_copy(
        &mut self,
        cx: &mut Context<'_>,
        ends: &mut Ends<'_>,
    ) -> Poll<Result<State, DirectionEnd>> {
        let mut space = [const { MaybeUninit::uninit() }; CHUNK];
        let mut chunk = ReadBuf::uninit(&mut space);
        ready!(Pin::new(&mut *ends.source).poll_read(cx, &mut chunk))
            .map_err(|_| DirectionEnd::ReadFailed)?;
        let bytes = chunk.filled();
        if bytes.is_empty() {
            // Record the FIN as a zero-byte write, so that a half-closed client counts as waiting
            // for a response instead of idle.
            (ends.written)(0);
            return Poll::Ready(Ok(State::Closing));
        }
        self.count_read(ends, bytes.len());
        let left = match ends.poll_write(cx, bytes)? {
            Poll::Ready(count) => bytes.get(count..).unwrap_or_default(),
            Poll::Pending => bytes,
        };
        Poll::Ready(Ok(if left.is_empty() {
            State::Reading
        } else {
            State::Writing(left.to_vec())
        }))
    }

    fn count_read(&mut self, ends: &Ends<'_>, bytes: usize) {
        (ends.read)(bytes);
        self.bulk_bytes = match bytes {
            ..SMALL_READ => self.bulk_bytes.saturating_sub(CHUNK),
            _ => (self.bulk_bytes + bytes).min(2 * SPLICE_THRESHOLD),
        };
    }
}

impl Ends<'_> {
    fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<Result<usize, DirectionEnd>> {
        Pin::new(&mut *self.sink)
            .poll_write(cx, bytes)
            .map(|result| self.count_written(result))
    }

    fn count_written(&self, result: io::Result<usize>) -> Result<usize, DirectionEnd> {
        match result {
            Ok(0) => Err(DirectionEnd::WriteFailed {
                is_broken_pipe: false,
            }),
            Ok(count) => {
                (self.written)(count);
                Ok(count)
            }
            Err(error) => Err(DirectionEnd::WriteFailed {
                is_broken_pipe: error.kind() == io::ErrorKind::BrokenPipe,
            }),
        }
    }
}
