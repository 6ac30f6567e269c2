//! An upstream connection that is open, but has not yet been chosen to serve the client.

use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::dial::DialTarget;
use super::replay_buffer::{READ_CHUNK, ReplayBuffer};
use crate::world::Stream;

/// A connected upstream. The proxy sends it the client's bytes, and waits for the first byte of an
/// answer.
pub(super) struct Attempt {
    pub(super) candidate: DialTarget,
    pub(super) stream: Box<dyn Stream>,
    /// How many of the client's bytes have been written to this upstream.
    pub(super) forwarded: usize,
    /// When the last byte of the ClientHello was written to this upstream.
    hello_sent_at: Option<Instant>,
    /// The upstream has not answered the ClientHello within `first_byte_timeout`.
    pub(super) is_late: bool,
    /// The upstream's first bytes, if they are not a TLS handshake. The client receives these bytes
    /// unless another upstream answers with a handshake.
    pub(super) answer: Option<Vec<u8>>,
    write_failed: bool,
    is_shut_down: bool,
}

pub(super) enum AttemptEvent {
    /// The upstream was sent some of the client's bytes.
    Forwarded,
    FirstBytes(Vec<u8>),
    Closed,
    /// The connection was reset, or failed otherwise.
    Reset,
}

impl Attempt {
    pub(super) fn new(candidate: DialTarget, stream: Box<dyn Stream>) -> Attempt {
        Attempt {
            candidate,
            stream,
            forwarded: 0,
            hello_sent_at: None,
            is_late: false,
            answer: None,
            write_failed: false,
            is_shut_down: false,
        }
    }

    /// Whether the upstream has not answered yet.
    pub(super) fn is_pending(&self) -> bool {
        self.answer.is_none()
    }

    /// When the upstream must have begun to answer. [`None`] if the ClientHello is not fully sent,
    /// the upstream has answered, or the timeout has already fired.
    pub(super) fn first_byte_deadline(&self) -> Option<Instant> {
        self.hello_sent_at
            .filter(|_| self.is_pending() && !self.is_late)
            .map(|sent_at| sent_at + self.candidate.first_byte_timeout)
    }

    /// Sends the client's buffered bytes to the upstream, and reads the first bytes of its answer.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &ReplayBuffer,
    ) -> Poll<AttemptEvent> {
        if !self.is_pending() {
            return Poll::Pending;
        }
        if !self.write_failed && self.forward(cx, buffer) {
            return Poll::Ready(AttemptEvent::Forwarded);
        }
        let mut space = [const { MaybeUninit::uninit() }; READ_CHUNK];
        let mut chunk = ReadBuf::uninit(&mut space);
        Poll::Ready(
            match ready!(Pin::new(&mut self.stream).poll_read(cx, &mut chunk)) {
                Err(_) => AttemptEvent::Reset,
                // Treat EOF after a failed write as a reset. The kernel reports a reset only once
                // (`sock_error` in Linux's include/net/sock.h), and the write has consumed that
                // error.
                Ok(()) if chunk.filled().is_empty() && self.write_failed => AttemptEvent::Reset,
                Ok(()) if chunk.filled().is_empty() => AttemptEvent::Closed,
                Ok(()) => AttemptEvent::FirstBytes(chunk.filled().to_vec()),
            },
        )
    }

    /// Writes the client's buffered bytes to the upstream. Returns true if something was sent, or
    /// if sending failed. After a failure the stream is still read: the upstream may have answered
    /// before it closed.
    fn forward(&mut self, cx: &mut Context<'_>, buffer: &ReplayBuffer) -> bool {
        let before = self.forwarded;
        while !buffer.bytes_from(self.forwarded).is_empty() {
            match Pin::new(&mut self.stream).poll_write(cx, buffer.bytes_from(self.forwarded)) {
                Poll::Ready(Ok(count)) if count > 0 => self.forwarded += count,
                Poll::Ready(_) => {
                    self.write_failed = true;
                    return true;
                }
                Poll::Pending => break,
            }
        }
        if buffer.bytes_from(self.forwarded).is_empty() {
            if buffer.is_exactly_one_hello() && self.hello_sent_at.is_none() {
                self.hello_sent_at = Some(Instant::now());
            }
            // Pass the client's half-close on.
            if buffer.is_eof && !self.is_shut_down {
                self.is_shut_down = Pin::new(&mut self.stream).poll_shutdown(cx).is_ready();
            }
        }
        self.forwarded > before
    }
}
