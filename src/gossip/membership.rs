//! Control-plane nodes find each other with the gossip library chitchat, which spreads their
//! addresses and heartbeats.
//!
//! They do not use chitchat's key-value store, so each message fits into one datagram. A failure of
//! chitchat merely delays the discovery of new control-plane nodes.

use std::future::ready;
use std::net::SocketAddr;
use std::time::Duration;

use chitchat::transport::{Socket, Transport};
use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, ChitchatMessage, Deserializable as _,
    FailureDetectorConfig, Serializable as _, spawn_chitchat,
};
use tokio::sync::mpsc;

use crate::engine::Tick;
use crate::support::mutex::Mutex;
use crate::support::panics;
use crate::world::BoxFuture;

const INTERVAL: Duration = Duration::from_millis(500);
/// chitchat forgets a dead node after this time. The time is short, because each restart of an
/// agent leaves a dead entry behind, which makes all of chitchat's messages longer.
const DEAD_MEMBER_TIME: Duration = Duration::from_secs(30);
/// chitchat is restarted if it tracks more members than this, because it has no limit of its own.
const MAX_KNOWN_MEMBERS: usize = 256;
/// The capacity of the queues to and from chitchat. A full queue drops messages.
const QUEUE_CAPACITY: usize = 64;

/// A message, with its sender or its receiver.
type Addressed = (SocketAddr, ChitchatMessage);

/// A running instance of chitchat. Dropping it stops the instance.
pub(super) struct Membership {
    /// The address of this node.
    pub(super) address: SocketAddr,
    handle: ChitchatHandle,
    incoming: mpsc::Sender<Addressed>,
    outgoing: mpsc::Receiver<Addressed>,
}

impl Membership {
    pub(super) async fn start(address: SocketAddr) -> anyhow::Result<Membership> {
        let config = ChitchatConfig {
            // The node and cluster IDs are empty: the address identifies the node, and encryption
            // separates clusters. The generation is random, as it only has to differ on each start.
            chitchat_id: ChitchatId::new("", rand::random(), address),
            cluster_id: String::new(),
            gossip_interval: Tick::period(INTERVAL),
            listen_addr: address,
            seed_nodes: Vec::new(),
            failure_detector_config: FailureDetectorConfig {
                // With this threshold, chitchat counts a control-plane node as dead after about ten
                // gossip intervals without news from it.
                phi_threshold: 12.0,
                sampling_window_size: 100,
                initial_interval: INTERVAL,
                dead_node_grace_period: DEAD_MEMBER_TIME,
                ..FailureDetectorConfig::default()
            },
            marked_for_deletion_grace_period: DEAD_MEMBER_TIME,
            catchup_callback: None,
            extra_liveness_predicate: None,
        };
        let (incoming, received) = mpsc::channel(QUEUE_CAPACITY);
        let (sent, outgoing) = mpsc::channel(QUEUE_CAPACITY);
        let transport = QueueTransport(Mutex::new(Some(Queues { received, sent })));
        Ok(Membership {
            address,
            handle: spawn_chitchat(config, Vec::new(), &transport).await?,
            incoming,
            outgoing,
        })
    }

    /// The gossip addresses of the other live control-plane nodes; [`None`] if chitchat must be
    /// restarted, because it has ended or tracks too many nodes.
    pub(super) async fn live_members(&self) -> Option<Vec<SocketAddr>> {
        let chitchat = self.handle.chitchat().lock_owned().await;
        if self.incoming.is_closed() || chitchat.node_states().len() > MAX_KNOWN_MEMBERS {
            return None;
        }
        let mut members: Vec<_> = chitchat
            .live_nodes()
            .map(|id| id.gossip_advertise_addr)
            .collect();
        members.retain(|address| *address != self.address);
        members.sort_unstable();
        members.dedup();
        Some(members)
    }

    /// Makes chitchat gossip once with the control-plane node at `address`, so that it discovers
    /// that node.
    pub(super) fn contact(&self, address: SocketAddr) {
        // Ignore the error. It only means that chitchat has ended, and the caller learns that from
        // `live_members`.
        let _ = self.handle.gossip(address);
    }

    /// Passes a received message to chitchat. Returns false if it is malformed.
    pub(super) fn receive(&self, from: SocketAddr, message: &[u8]) -> bool {
        let Some(message) = decode(message) else {
            return false;
        };
        // Each message can add members, so stop at the limit until the restart.
        let is_full = self
            .handle
            .chitchat()
            .try_lock()
            .is_ok_and(|chitchat| chitchat.node_states().len() > MAX_KNOWN_MEMBERS);
        if !is_full {
            let _ = self.incoming.try_send((from, message));
        }
        true
    }

    /// The next message to send; [`None`] if chitchat has ended. Cancel-safe.
    pub(super) async fn next_message(&mut self) -> Option<(SocketAddr, Vec<u8>)> {
        loop {
            let (to, message) = self.outgoing.recv().await?;
            // Drop chitchat's ACKs: they only carry key-value updates, which prismesh does not use.
            if !matches!(message, ChitchatMessage::Ack { .. }) {
                return Some((to, message.serialize_to_vec()));
            }
        }
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.handle.abort();
    }
}

/// Decodes a chitchat message. Rejects key-value data, which prismesh never sends, because 20
/// crafted bytes of it can decompress to 64 KiB. The layout, with sizes in bytes in parentheses:
///
/// ```text
/// SYN:      magic (2) | version (1) | 0 | digest | cluster
/// SYN-ACK:  magic (2) | version (1) | 1 | digest | blocks of values | 0
/// digest:   count (2) | for each member: id | heartbeat and versions (24)
/// ```
pub(super) fn decode(mut message: &[u8]) -> Option<ChitchatMessage> {
    let ([.., kind], mut rest) = message.split_first_chunk::<4>()?;
    for _ in 0..u16::deserialize(&mut rest).ok()? {
        ChitchatId::deserialize(&mut rest).ok()?;
        rest = rest.get(24..)?;
    }
    match (kind, rest) {
        (0, _) | (1, [0]) => ChitchatMessage::deserialize(&mut message).ok(),
        _ => None,
    }
}

/// Gives chitchat two queues in place of a socket, so that its messages can be encrypted.
struct QueueTransport(Mutex<Option<Queues>>);

struct Queues {
    received: mpsc::Receiver<Addressed>,
    sent: mpsc::Sender<Addressed>,
}

impl Transport for QueueTransport {
    fn open<'a: 'b, 'b>(&'a self, _: SocketAddr) -> BoxFuture<'b, anyhow::Result<Box<dyn Socket>>> {
        let queues = self.0.lock().take().expect("chitchat opens one socket");
        Box::pin(ready(Ok(Box::new(queues) as Box<dyn Socket>)))
    }
}

impl Socket for Queues {
    fn send<'a: 'b, 'b>(
        &'a mut self,
        to: SocketAddr,
        message: ChitchatMessage,
    ) -> BoxFuture<'b, anyhow::Result<()>> {
        let _ = self.sent.try_send((to, message));
        Box::pin(ready(Ok(())))
    }

    fn recv<'a: 'b, 'b>(&'a mut self) -> BoxFuture<'b, anyhow::Result<Addressed>> {
        panics::survive_in_library_task();
        Box::pin(async {
            let message = self.received.recv().await;
            message.ok_or_else(|| anyhow::anyhow!("gossip has ended"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(crate = "lab::virtual_time")]
    async fn chitchat_gets_no_message_while_it_knows_too_many_members() {
        let address = |port| SocketAddr::from(([10, 0, 0, 1], port));
        let mut membership = Membership::start(address(1)).await.unwrap();
        membership.contact(address(2));
        let (_, own_syn) = membership.next_message().await.unwrap();
        for port in 2..400 {
            let mut syn = own_syn[..4].to_vec();
            1_u16.serialize(&mut syn);
            ChitchatId::new("", 0, address(port)).serialize(&mut syn);
            // The heartbeat, the versions and the empty name of the cluster.
            syn.extend([0; 26]);
            assert!(membership.receive(address(2), &syn));
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let chitchat = membership.handle.chitchat().lock_owned().await;
        assert_eq!(chitchat.node_states().len(), MAX_KNOWN_MEMBERS + 1);
    }
}
