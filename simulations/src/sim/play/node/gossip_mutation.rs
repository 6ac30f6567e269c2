//! A deliberate defect of a node's gossip, at its datagram socket.
//!
//! The agent is the one that ships. The socket opens each Report and Update, lets the defect change
//! it, and seals it again with the same key. The messages of chitchat, which core members exchange,
//! pass unchanged.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};

use prismesh::internal::engine::NodeId;
use prismesh::internal::gossip::Keyring;
use prismesh::internal::gossip::crypto::{DatagramCipher, DatagramKind};
use prismesh::internal::gossip::wire::{Report, Update};
use prismesh::internal::world::{BoxFuture, Datagram, DatagramSocket, Received};

use crate::sim::model::addresses::CLUSTER;

/// Changes what passes between a node's gossip and the network.
pub(crate) trait GossipMutator: Send {
    /// Changes a message that the agent receives.
    fn receive(&mut self, _from: SocketAddr, _message: &mut Message) {}

    /// Changes a message that the agent sends. Returns the address that it goes to; [`None`] drops
    /// it.
    fn send(&mut self, to: SocketAddr, _message: &mut Message) -> Option<SocketAddr> {
        Some(to)
    }
}

pub(crate) enum Message {
    Report(Report),
    Update(Update),
}

impl Message {
    /// The signed items of the message, except for the view.
    pub(crate) fn items(&mut self) -> &mut Vec<Vec<u8>> {
        match self {
            Message::Report(report) => &mut report.items,
            Message::Update(update) => &mut update.items,
        }
    }
}

/// The node whose gossip has the defect.
pub(crate) struct MutatedNode {
    pub(crate) id: NodeId,
    pub(crate) is_core: bool,
    /// The cluster's full keyring, on a worker too: a defect signs what the agent would otherwise
    /// reject.
    pub(crate) keyring: Keyring,
}

/// The network as an agent with such a defect uses it.
pub(crate) struct MutatedNetwork {
    network: Arc<dyn Datagram>,
    gossip: Arc<MutatedGossip>,
}

struct MutatedGossip {
    cipher: DatagramCipher,
    mutation: Mutex<Box<dyn GossipMutator>>,
}

impl MutatedNetwork {
    pub(crate) fn new(
        network: Arc<dyn Datagram>,
        keyring: &Keyring,
        mutation: Box<dyn GossipMutator>,
    ) -> MutatedNetwork {
        let gossip = MutatedGossip {
            cipher: DatagramCipher::new(keyring, CLUSTER),
            mutation: Mutex::new(mutation),
        };
        MutatedNetwork {
            network,
            gossip: Arc::new(gossip),
        }
    }
}

impl Datagram for MutatedNetwork {
    fn bind(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn DatagramSocket>>> {
        Box::pin(async move {
            let socket = self.network.bind(addr).await?;
            Ok(Box::new(MutatedSocket {
                socket,
                gossip: self.gossip.clone(),
            }) as Box<dyn DatagramSocket>)
        })
    }

    fn source_address_for(&self, to: SocketAddr) -> io::Result<IpAddr> {
        self.network.source_address_for(to)
    }
}

struct MutatedSocket {
    socket: Box<dyn DatagramSocket>,
    gossip: Arc<MutatedGossip>,
}

impl DatagramSocket for MutatedSocket {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn send<'a>(&'a self, to: SocketAddr, bytes: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            match self
                .gossip
                .change(bytes, |mutation, message| mutation.send(to, message))
            {
                Some((Some(to), datagram)) => self.socket.send(to, &datagram).await,
                Some((None, _)) => Ok(()),
                None => self.socket.send(to, bytes).await,
            }
        })
    }

    fn receive<'a>(&'a self, buffer: &'a mut [u8]) -> BoxFuture<'a, io::Result<Received>> {
        Box::pin(async move {
            let received = self.socket.receive(buffer).await?;
            let arrived = &buffer[..received.length];
            let changed = self.gossip.change(arrived, |mutation, message| {
                mutation.receive(received.from, message);
            });
            let Some(((), datagram)) = changed else {
                return Ok(received);
            };
            buffer[..datagram.len()].copy_from_slice(&datagram);
            Ok(Received {
                length: datagram.len(),
                ..received
            })
        })
    }
}

impl MutatedGossip {
    /// Applies `change`, and returns its result with the new datagram. Returns [`None`] if the
    /// original must pass, because it is no Report or Update, or because the new datagram is too
    /// long.
    fn change<T>(
        &self,
        datagram: &[u8],
        change: impl FnOnce(&mut dyn GossipMutator, &mut Message) -> T,
    ) -> Option<(T, Vec<u8>)> {
        let opened = self.cipher.open(datagram).ok()?;
        let mut message = match opened.kind {
            DatagramKind::Report => Message::Report(Report::decode(&opened.plaintext)?),
            DatagramKind::Update => Message::Update(Update::decode(&opened.plaintext)?),
            DatagramKind::Core => return None,
        };
        let mut mutation = self.mutation.lock().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut **mutation, &mut message);
        drop(mutation);
        let plaintext = match &message {
            Message::Report(report) => report.encode()?,
            Message::Update(update) => update.encode()?,
        };
        Some((
            result,
            self.cipher.seal_with(opened.key, opened.kind, &plaintext)?,
        ))
    }
}
