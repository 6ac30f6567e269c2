//! The gossip of version 0.1.0-rc.1: today's agent behind a socket that removes all later fields, in
//! both directions. So the node has no figures of CPU from others, hears of no pause, and reports no
//! actions. Its engine is still today's.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use prismesh::internal::gossip::{
    Cipher, Kind, PauseOrder, Record, Report, Update, decode, encode,
};
use prismesh::internal::world::{BoxFuture, DatagramSocket, Received};

/// The cookie and the sequence number before a report.
const REQUEST_HEADER_BYTES: usize = 24;

pub(crate) struct FirstRelease {
    pub(crate) socket: Box<dyn DatagramSocket>,
    /// It needs the signing keyring, because it changes signed records.
    pub(crate) cipher: Arc<Cipher>,
}

impl FirstRelease {
    /// [`None`] if the datagram has no record.
    fn without_later_fields(&self, datagram: &[u8]) -> Option<Vec<u8>> {
        let opened = self.cipher.open(datagram).ok()?;
        let message = match opened.kind {
            Kind::Report => {
                let (header, body) = opened.plaintext.split_at_checked(REQUEST_HEADER_BYTES)?;
                let mut report: Report = decode(body)?;
                report.record = first_fields(report.record);
                [header, &encode(&report)].concat()
            }
            Kind::Update => {
                let mut update: Update = decode(&opened.plaintext)?;
                update.record = first_fields(update.record);
                encode(&update)
            }
            Kind::Chitchat | Kind::Referral | Kind::Retry => return None,
        };
        self.cipher.seal(None, opened.kind, &message).ok()
    }
}

fn first_fields(record: Record) -> Record {
    Record {
        cpu: None,
        holds_evictions: false,
        pause: PauseOrder::default(),
        actions: Vec::new(),
        ..record
    }
}

impl DatagramSocket for FirstRelease {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn send<'a>(&'a self, to: SocketAddr, bytes: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let older = self.without_later_fields(bytes);
            self.socket
                .send(to, older.as_deref().unwrap_or(bytes))
                .await
        })
    }

    fn receive<'a>(&'a self, buffer: &'a mut [u8]) -> BoxFuture<'a, io::Result<Received>> {
        Box::pin(async move {
            let mut received = self.socket.receive(buffer).await?;
            if let Some(older) = self.without_later_fields(&buffer[..received.length]) {
                received.length = older.len().min(buffer.len());
                buffer[..received.length].copy_from_slice(&older[..received.length]);
            }
            Ok(received)
        })
    }
}
