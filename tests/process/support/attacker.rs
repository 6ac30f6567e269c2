//! A program that speaks gossip with the reader keyring of a worker.

use std::net::SocketAddr;
use std::path::Path;

use prismesh::internal::engine::NodeId;
use prismesh::internal::engine::event::Observation;
use prismesh::internal::gossip::Keyring;
use prismesh::internal::gossip::crypto::{DatagramCipher, DatagramKind};
use prismesh::internal::gossip::wire::{Cookie, EncodedObservation, Report, UNSET, Update};
use tokio::net::UdpSocket;

use crate::support::*;

pub(crate) use lab::agent::CLUSTER;

/// A gossip client on one address.
pub(crate) struct Attacker {
    pub(crate) socket: UdpSocket,
    pub(crate) cipher: DatagramCipher,
    /// The node that it pretends to be.
    pub(crate) node: NodeId,
    sequence: u32,
    cookie: Cookie,
}

impl Attacker {
    pub(crate) fn new(socket: UdpSocket, name: &str, reader: &Keyring) -> Attacker {
        Attacker {
            socket,
            cipher: DatagramCipher::new(reader, CLUSTER),
            node: NodeId::of(name),
            sequence: 0,
            cookie: UNSET,
        }
    }

    /// On a host of the test's subnet.
    pub(crate) async fn bind(env: &TestEnv, host: u8, reader: &Keyring) -> Result<Attacker> {
        let socket = UdpSocket::bind(env.subnet.addr(host, 0)).await?;
        Ok(Attacker::new(socket, &format!("attacker-{host}"), reader))
    }

    /// The next Report.
    pub(crate) fn report(&mut self, observations: &[Observation], items: Vec<Vec<u8>>) -> Report {
        self.sequence += 1;
        Report {
            next_within_s: 40,
            cookie: self.cookie,
            echo: rand::random(),
            observations: observations.iter().map(EncodedObservation::from).collect(),
            items,
            ..Report::new(self.node, 1, self.sequence)
        }
    }

    pub(crate) fn seal(&self, report: &Report) -> Result<Vec<u8>> {
        self.cipher
            .seal(DatagramKind::Report, &report.encode().context("it fits")?)
            .context("it fits")
    }

    /// Sends a Report without waiting for an answer.
    pub(crate) async fn send(&self, to: SocketAddr, report: &Report) -> Result<()> {
        self.socket.send_to(&self.seal(report)?, to).await?;
        Ok(())
    }

    /// Sends a Report, and waits for the Update that answers it.
    pub(crate) async fn ask(&mut self, to: SocketAddr, report: &Report) -> Result<Update> {
        self.send(to, report).await?;
        let mut buffer = vec![0; 2_000];
        let answer = async {
            loop {
                let (length, _) = self.socket.recv_from(&mut buffer).await?;
                let Ok(opened) = self.cipher.open(&buffer[..length]) else {
                    continue;
                };
                if opened.kind != DatagramKind::Update {
                    continue;
                }
                let update = Update::decode(&opened.plaintext).context("an Update")?;
                if update.echo == report.echo {
                    return anyhow::Ok(update);
                }
            }
        };
        let update = timeout(TIMEOUT, answer).await.context("no answer")??;
        self.cookie = update.cookie;
        Ok(update)
    }

    /// As [`Attacker::ask`], with a Report that contains these items.
    pub(crate) async fn exchange(&mut self, to: SocketAddr, items: Vec<Vec<u8>>) -> Result<Update> {
        let report = self.report(&[], items);
        self.ask(to, &report).await
    }
}

pub(crate) fn read_keyring(file: &Path) -> Result<Keyring> {
    Ok(Keyring::parse(&std::fs::read(file)?)?)
}

/// The keyring of a worker.
pub(crate) fn reader_keyring(env: &TestEnv) -> Result<Keyring> {
    Ok(Keyring::parse(
        read_keyring(&env.keyring())?.reader_text().as_bytes(),
    )?)
}
