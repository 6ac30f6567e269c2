//! A client's connection after its TLS handshake.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

use super::next_record;
use crate::sim::model::log::End;
use crate::sim::model::wire::{self, Frame, Sender, ServerIdentity, Verb};
use crate::sim::model::world::host::{Host, SimStream};
use crate::sim::model::world::tcp::Owner;

/// The dial and TLS handshake timeouts of client-go.
const DIAL_TIMEOUT: Duration = Duration::from_secs(30);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Session {
    pub(crate) stream: SimStream,
    pub(crate) server: ServerIdentity,
    read: Vec<u8>,
    /// The apiserver's first frame stands for its settings, which an HTTP/2 client acknowledges.
    awaits_settings: bool,
}

impl Session {
    pub(crate) async fn open(
        host: &Host,
        to: SocketAddr,
        owner: Owner,
        sender: Sender,
        offers_http2: bool,
    ) -> Result<Session, End> {
        let mut stream = timeout(DIAL_TIMEOUT, host.dial(to, owner)).await??;
        let hello = wire::client_hello(sender, offers_http2);
        stream.write_all(&hello).await?;
        let mut read = Vec::new();
        let server = match timeout(HANDSHAKE_TIMEOUT, next_record(&mut stream, &mut read)).await? {
            Ok((_, content)) => wire::shown(&content).filter(|server| server.is_trusted),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => None,
            Err(error) => return Err(error.into()),
        };
        Ok(Session {
            stream,
            server: server.ok_or(End::Distrusted)?,
            read,
            awaits_settings: false,
        })
    }

    /// Sends the end of the handshake, as far as an agent can tell it from a request.
    pub(crate) async fn finish_handshake(&mut self) -> Result<(), End> {
        self.awaits_settings = true;
        Ok(self.stream.write_all(&wire::formality()).await?)
    }

    pub(crate) async fn send(&mut self, verb: Verb, stream: u32) -> Result<(), End> {
        let frame = Frame::ask(verb, stream).encode();
        Ok(self.stream.write_all(&frame).await?)
    }

    /// Opens this many watches that get events. With 0, opens one quiet watch.
    pub(crate) async fn watch(&mut self, count: u16) -> Result<(), End> {
        let frame = Frame {
            status: count,
            ..Frame::ask(Verb::Watch, 1)
        };
        Ok(self.stream.write_all(&frame.encode()).await?)
    }

    /// The next frame. Can be cancelled without loss.
    pub(crate) async fn receive(&mut self) -> Result<Frame, End> {
        let (_, content) = next_record(&mut self.stream, &mut self.read).await?;
        match Frame::decode(&content).ok_or(End::Corrupted)? {
            frame if frame.verb == Verb::GoAway => Err(End::GoAway),
            frame => {
                if std::mem::take(&mut self.awaits_settings) {
                    // A wait would lose the frame if the caller cancels. The next read shows an error.
                    let _ = self.stream.write(&wire::formality()).now_or_never();
                }
                Ok(frame)
            }
        }
    }

    /// Sends a request, and waits for its answer.
    pub(crate) async fn ask(&mut self, verb: Verb) -> Result<(), End> {
        self.send(verb, 1).await?;
        while self.receive().await?.verb != verb {}
        Ok(())
    }
}

impl From<io::Error> for End {
    fn from(error: io::Error) -> End {
        match error.kind() {
            io::ErrorKind::TimedOut => End::TimedOut,
            io::ErrorKind::InvalidData => End::Corrupted,
            _ => End::Broken,
        }
    }
}

impl From<tokio::time::error::Elapsed> for End {
    fn from(_: tokio::time::error::Elapsed) -> End {
        End::TimedOut
    }
}
