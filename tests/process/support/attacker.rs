//! A program that pretends to be a worker.

use std::net::SocketAddr;
use std::path::Path;

use prismesh::internal::gossip::{Cipher, Keyring, Kind, Record, Report, Update, decode, encode};
use tokio::net::UdpSocket;

use crate::support::*;

pub(crate) use lab::agent::CLUSTER;

/// A fake worker in gossip. It binds a socket only while it sends a report, so that a test can have
/// thousands.
pub(crate) struct Impostor {
    address: SocketAddr,
    record: Record,
    cookie: Vec<u8>,
    sequence: u64,
}

impl Impostor {
    pub(crate) fn new(address: SocketAddr, record: Record) -> Impostor {
        Impostor {
            address,
            record,
            cookie: vec![0; 16],
            sequence: 0,
        }
    }

    /// Sends this worker's report to a control-plane node, and returns the answer.
    pub(crate) async fn report(&mut self, cipher: &Cipher, to: SocketAddr) -> Result<Update> {
        let socket = UdpSocket::bind(self.address).await?;
        let report = encode(&Report {
            nonce: rand::random(),
            interval_s: 20,
            record: self.record.clone(),
        });
        let mut buffer = [0; 2_000];
        loop {
            self.sequence += 1;
            let request = [&self.cookie[..], &self.sequence.to_be_bytes(), &report].concat();
            let request = cipher.seal(None, Kind::Report, &request).ok();
            socket.send_to(&request.context("it fits")?, to).await?;
            let length = timeout(TIMEOUT, socket.recv(&mut buffer)).await??;
            let answer = cipher.open(&buffer[..length]).ok().context("it opens")?;
            if answer.kind == Kind::Update {
                return decode(&answer.plaintext).context("an update");
            }
            self.cookie = answer.plaintext[..16].to_vec();
        }
    }
}

pub(crate) fn read_keyring(file: &Path) -> Result<Keyring> {
    Ok(Keyring::parse(&std::fs::read(file)?)?)
}
