//! The connection between the agent and the root service: lines of JSON over a Unix socket. Neither
//! process waits for the other, and neither can make the other use much memory.

use std::io;
use std::path::Path;

use futures_util::StreamExt as _;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;
use tokio_util::codec::{FramedRead, LinesCodec};

/// Four lists of 32 IPv6 addresses need 8 KiB.
const MAX_LINE_BYTES: usize = 16 << 10;

/// After any error, the link must be dropped.
pub(crate) struct Link(FramedRead<UnixStream, LinesCodec>);

impl Link {
    pub(crate) fn new(stream: UnixStream) -> Link {
        let lines = LinesCodec::new_with_max_length(MAX_LINE_BYTES);
        Link(FramedRead::new(stream, lines))
    }

    pub(crate) async fn connect(path: &Path) -> io::Result<Link> {
        Ok(Link::new(UnixStream::connect(path).await?))
    }

    /// Fails if the other process has left so much unread that this call would have to wait.
    pub(crate) fn send(&self, message: &impl Serialize) -> io::Result<()> {
        let mut line = serde_json::to_vec(message)?;
        line.push(b'\n');
        let socket = socket2::SockRef::from(self.0.get_ref());
        if socket.send_with_flags(&line, libc::MSG_NOSIGNAL)? < line.len() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(())
    }

    /// Cancel-safe.
    pub(crate) async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let line = self.0.next().await.ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(serde_json::from_str(&line.map_err(io::Error::other)?)?)
    }
}
