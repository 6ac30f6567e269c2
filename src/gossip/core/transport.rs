//! chitchat's connection to the task that owns the socket: a queue in each direction.

use std::future::ready;
use std::net::SocketAddr;
use std::sync::Arc;

use chitchat::ChitchatMessage;
use chitchat::transport::{Socket, Transport};
use tokio::sync::mpsc;

use crate::gossip::stats::{DropReason, Stats};
use crate::mutex::Mutex;
use crate::world::BoxFuture;

/// Maximum number of messages in a queue. Further ones are dropped, as on a network.
const QUEUE: usize = 256;

/// A message, and its receiver or its sender.
pub(crate) type Addressed = (SocketAddr, ChitchatMessage);

/// The transport for one run of chitchat, the queue of what it receives, and the queue of what it
/// sends.
pub(super) fn transport(
    stats: Arc<Stats>,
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
        stats,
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
        if self.outgoing.try_send((to, message)).is_err() {
            self.stats.count_drop(DropReason::Congested);
        }
        Box::pin(ready(Ok(())))
    }

    fn recv<'a, 'b>(&'a mut self) -> BoxFuture<'b, anyhow::Result<Addressed>>
    where
        'a: 'b,
    {
        Box::pin(async move {
            self.incoming
                .recv()
                .await
                .ok_or_else(|| anyhow::anyhow!("gossip has ended"))
        })
    }
}
