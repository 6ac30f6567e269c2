//! chitchat's connection to the task that owns the socket: a queue in each direction.
//!
//! The queues hold encoded messages, whose size is limited.

use std::future::ready;
use std::net::SocketAddr;
use std::sync::Arc;

use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatMessage, Serializable as _};
use tokio::sync::mpsc;

use super::decode_message;
use crate::gossip::GossipState;
use crate::gossip::stats::{DropReason, Stats};
use crate::support::budget::Budget;
use crate::support::mutex::Mutex;
use crate::world::BoxFuture;

/// Maximum number of messages in a queue. Further ones are dropped, as on a network.
const QUEUE: usize = 256;

/// A message, and its receiver or its sender.
pub(crate) type Addressed = (SocketAddr, Vec<u8>);

/// The transport for one run of chitchat, the queue of what it receives, and the queue of what it
/// sends.
pub(super) fn transport(
    state: &GossipState,
) -> (
    impl Transport,
    mpsc::Sender<Addressed>,
    mpsc::Receiver<Addressed>,
) {
    let (to_chitchat, incoming) = mpsc::channel(QUEUE);
    let (outgoing, from_chitchat) = mpsc::channel(QUEUE);
    let socket = QueueSocket {
        outgoing,
        incoming,
        stats: state.stats.clone(),
        budget: state.budget.clone(),
    };
    (
        QueueTransport(Mutex::new(Some(socket))),
        to_chitchat,
        from_chitchat,
    )
}

/// chitchat opens its socket once.
struct QueueTransport(Mutex<Option<QueueSocket>>);

impl Transport for QueueTransport {
    fn open<'a, 'b>(&'a self, _: SocketAddr) -> BoxFuture<'b, anyhow::Result<Box<dyn Socket>>>
    where
        'a: 'b,
    {
        let socket = self
            .0
            .lock()
            .take()
            .map(|socket| Box::new(socket) as Box<dyn Socket>);
        Box::pin(ready(socket.ok_or_else(|| {
            anyhow::anyhow!("the socket of this run is open already")
        })))
    }
}

struct QueueSocket {
    outgoing: mpsc::Sender<Addressed>,
    incoming: mpsc::Receiver<Addressed>,
    stats: Arc<Stats>,
    budget: Arc<Budget>,
}

impl Socket for QueueSocket {
    fn send<'a, 'b>(
        &'a mut self,
        to: SocketAddr,
        message: ChitchatMessage,
    ) -> BoxFuture<'b, anyhow::Result<()>>
    where
        'a: 'b,
    {
        if self
            .outgoing
            .try_send((to, message.serialize_to_vec()))
            .is_err()
        {
            self.stats.count_drop(DropReason::Congested);
        }
        Box::pin(ready(Ok(())))
    }

    fn recv<'a, 'b>(&'a mut self) -> BoxFuture<'b, anyhow::Result<(SocketAddr, ChitchatMessage)>>
    where
        'a: 'b,
    {
        Box::pin(async move {
            loop {
                // chitchat spawns its own task, so its polls cannot be measured. But it asks for the
                // next message as soon as it has handled the last message.
                self.budget.pause().await;
                let next = self.budget.measure(self.incoming.recv()).await;
                let (from, message) = next.ok_or_else(|| anyhow::anyhow!("gossip has ended"))?;
                self.budget.begin();
                match decode_message(&message) {
                    Some(message) => return Ok((from, message)),
                    None => self.stats.count_drop(DropReason::Message),
                }
            }
        })
    }
}
