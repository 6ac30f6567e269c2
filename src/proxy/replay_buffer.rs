//! Buffers a client's first bytes until an upstream answers, so that they can be resent to another.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, ReadBuf};

use super::client_hello::{HelloParser, HelloState};
use crate::protection::ownership::Addressee;
use crate::world::Stream;

/// How much client data is buffered until the upstream answers, so that it can be resent to another
/// upstream. Even a post-quantum ClientHello is under 2 KiB.
const MAX_REPLAY_BYTES: usize = 16 * 1024;
/// Read size while an upstream is being chosen. Large enough for a typical ClientHello, or the
/// start of the server's reply.
pub(super) const READ_CHUNK: usize = 4 * 1024;

/// The bytes received from the client. Methods take positions as offsets from the start of the
/// stream, so discarding bytes does not shift them.
#[derive(Debug, Default)]
pub(super) struct ReplayBuffer {
    bytes: Vec<u8>,
    /// The number of bytes removed from the front.
    discarded: usize,
    hello: HelloParser,
    /// The client has closed its side.
    pub(super) is_eof: bool,
}

impl ReplayBuffer {
    /// The buffer of a client that has sent these bytes so far.
    pub(super) fn new(bytes: Vec<u8>) -> ReplayBuffer {
        let mut hello = HelloParser::default();
        hello.feed(&bytes, bytes.len());
        ReplayBuffer {
            bytes,
            hello,
            ..ReplayBuffer::default()
        }
    }

    /// Reads more from the client. Returns false at the end of the stream.
    /// Never completes while the buffer is full, nor after the end. Cancel-safe.
    pub(super) async fn read_more(&mut self, client: &mut Box<dyn Stream>) -> io::Result<bool> {
        poll_fn(|cx| self.poll_read_more(cx, client)).await
    }

    /// [`ReplayBuffer::read_more`] as a poll function.
    pub(super) fn poll_read_more(
        &mut self,
        cx: &mut Context<'_>,
        client: &mut Box<dyn Stream>,
    ) -> Poll<io::Result<bool>> {
        let capacity = READ_CHUNK.min(MAX_REPLAY_BYTES.saturating_sub(self.bytes.len()));
        if capacity == 0 || self.is_eof {
            return Poll::Pending;
        }
        let mut space = [const { MaybeUninit::uninit() }; READ_CHUNK];
        let mut chunk = ReadBuf::uninit(space.split_at_mut(capacity).0);
        ready!(Pin::new(client).poll_read(cx, &mut chunk))?;
        let count = chunk.filled().len();
        self.bytes.extend_from_slice(chunk.filled());
        self.is_eof = count == 0;
        if self.discarded == 0 {
            self.hello.feed(&self.bytes, count);
        }
        Poll::Ready(Ok(count > 0))
    }

    /// Whether the client's bytes so far are consistent with a TLS ClientHello.
    pub(super) fn is_tls(&self) -> bool {
        self.hello.state() != HelloState::Other
    }

    /// Whether the bytes are safe to resend to another upstream: only a ClientHello without 0-RTT
    /// early data is.
    pub(super) fn is_replayable(&self) -> bool {
        match self.hello.state() {
            HelloState::Partial => self.is_partial_hello(),
            HelloState::Complete { early_data } => !early_data,
            HelloState::Followed | HelloState::Other => false,
        }
    }

    /// Whether the ClientHello is still incomplete, and the buffer has room for more of it.
    pub(super) fn is_partial_hello(&self) -> bool {
        self.hello.state() == HelloState::Partial
            && self.discarded == 0
            && self.bytes.len() < MAX_REPLAY_BYTES
    }

    /// Whether the client has sent one complete ClientHello and nothing else. A healthy upstream
    /// always answers such input.
    pub(super) fn is_exactly_one_hello(&self) -> bool {
        matches!(self.hello.state(), HelloState::Complete { .. })
    }

    /// Whether the bytes begin with a complete ClientHello.
    pub(super) fn has_complete_hello(&self) -> bool {
        matches!(
            self.hello.state(),
            HelloState::Complete { .. } | HelloState::Followed
        )
    }

    /// Whether the bytes begin with a ClientHello that lists the protocol `h2`.
    pub(super) fn offers_http2(&self) -> bool {
        self.hello.offers_http2()
    }

    /// How many bytes the client has sent.
    pub(super) fn received(&self) -> usize {
        self.discarded + self.bytes.len()
    }

    pub(super) fn addressee(&self) -> &Addressee {
        self.hello.addressee()
    }

    /// The buffered bytes from stream offset `position` onwards.
    pub(super) fn bytes_from(&self, position: usize) -> &[u8] {
        self.bytes
            .get(position.saturating_sub(self.discarded)..)
            .unwrap_or_default()
    }

    /// Makes room by removing the bytes before this position.
    pub(super) fn discard_before(&mut self, position: usize) {
        let count = position
            .saturating_sub(self.discarded)
            .min(self.bytes.len());
        self.bytes.drain(..count);
        self.discarded += count;
    }
}
