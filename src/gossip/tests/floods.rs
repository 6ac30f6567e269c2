//! Floods and crafted messages take a bounded share of the thread, and bounded memory.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chitchat::{ChitchatId, Serializable as _};
use tokio::time::{Instant, sleep};

use crate::engine::event::Role;
use crate::gossip::DropReason;
use crate::gossip::core::split;
use crate::gossip::crypto::{DatagramCipher, DatagramKind, Keyring};
use crate::gossip::testing::{CLUSTER, Lan, Machine, Node, at};
use crate::gossip::wire::CoreMessage;
use crate::support::mutex::Mutex;
use crate::world::testing::compute_for;
use crate::world::{BoxFuture, DatagramSocket, Received};

const SECOND: Duration = Duration::from_secs(1);
const DATAGRAM_COST: Duration = Duration::from_millis(1);

/// A socket of which each datagram costs [`DATAGRAM_COST`], and the senders with a buffer of their
/// own.
struct Expensive(Arc<dyn DatagramSocket>, Mutex<BTreeSet<SocketAddr>>);

impl DatagramSocket for Expensive {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    fn send<'a>(&'a self, to: SocketAddr, bytes: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        self.0.send(to, bytes)
    }

    fn reserve_buffers(&self, senders: &BTreeSet<SocketAddr>) -> io::Result<()> {
        self.1.lock().clone_from(senders);
        Ok(())
    }

    fn receive<'a>(&'a self, buffer: &'a mut [u8]) -> BoxFuture<'a, io::Result<Received>> {
        Box::pin(async {
            let received = self.0.receive(buffer).await;
            compute_for(DATAGRAM_COST);
            received
        })
    }
}

fn start_worker(lan: &Lan, keyring: &Keyring, seeds: &[SocketAddr]) -> (Node, Arc<Expensive>) {
    let machine = Machine::new(lan, 1, Role::Worker);
    let mut settings = machine.settings(keyring, seeds);
    let socket = Arc::new(Expensive(settings.socket, Mutex::default()));
    settings.socket = socket.clone();
    (machine.start_with(settings), socket)
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_worker_reserves_a_buffer_for_each_core_member_that_answers() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let _core = Machine::new(&lan, 2, Role::ControlPlane).start(&keyring, &[]);
    let (mut worker, socket) = start_worker(&lan, &keyring, &[at(2), at(3)]);
    worker.idle(5 * SECOND).await;
    assert_eq!(*socket.1.lock(), [at(2)].into());
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_flood_gets_short_turns_and_a_fifth_of_the_thread() {
    let lan = Lan::default();
    let (node, _) = start_worker(&lan, &Keyring::random(), &[]);
    for _ in 0..10_000 {
        lan.inject(at(66), at(1), b"junk");
    }
    let (end, read) = (Instant::now() + 10 * SECOND, || {
        node.gossip.stats().datagrams_in.get()
    });
    while Instant::now() < end {
        let before = read();
        sleep(DATAGRAM_COST).await;
        assert!(read() - before <= 3, "{} in a row", read() - before);
    }
    assert!((2_000..=2_300).contains(&read()), "{}", read());
}

/// Two core members, and a holder of their keyring who sends to the first in the name of the second.
struct Attack {
    lan: Lan,
    cipher: DatagramCipher,
    victim: Node,
    other: Node,
    sequence: u64,
}

impl Attack {
    async fn start() -> Attack {
        let (lan, keyring) = (Lan::default(), Keyring::random());
        let mut victim = Machine::new(&lan, 1, Role::ControlPlane).start(&keyring, &[]);
        let other = Machine::new(&lan, 2, Role::ControlPlane).start(&keyring, &[at(1)]);
        victim
            .until(5 * SECOND, "both are live", |node| node.sees("node-2"))
            .await;
        victim.idle(SECOND).await;
        Attack {
            lan,
            cipher: DatagramCipher::new(&keyring, CLUSTER),
            victim,
            other,
            sequence: u64::MAX / 2,
        }
    }

    /// Sends a SYN-ACK of chitchat about an invented member, which has these operations.
    async fn send(&mut self, member: u64, operations: &[u8], block_size: usize) {
        let id = ChitchatId::new("invented", member, at(66)).serialize_to_vec();
        let mut message = [&[0x53, 0xb0, 0, 1, 1, 0][..], &id, &[0; 24]].concat();
        let delta = [&[0][..], &id, &[0; 16], operations].concat();
        for block in delta.chunks(block_size) {
            let block = zstd::bulk::compress(block, 1).unwrap();
            message.push(1);
            message.extend(u16::try_from(block.len()).unwrap().to_le_bytes());
            message.extend(block);
        }
        message.push(0);
        self.sequence += 1;
        let message = CoreMessage {
            sender: at(2),
            sequence: self.sequence,
            record: Vec::new(),
            message,
        };
        for fragment in split(&message.encode().unwrap()).unwrap() {
            let datagram = self.cipher.seal(DatagramKind::Core, &fragment).unwrap();
            self.lan.inject(at(66), at(1), &datagram);
        }
        self.victim.idle(Duration::from_millis(100)).await;
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_message_that_expands_too_far_does_not_reach_chitchat() {
    let mut attack = Attack::start().await;
    let set_version = [2, 0, 0, 0, 0, 0, 0, 0, 0];
    for (operations, block_size, dropped) in [
        (100_000, 16_384, 0),
        (200_000, 16_384, 1),
        (200_000, 65_535, 2),
        (100, 9, 3),
    ] {
        attack
            .send(1, &set_version.repeat(operations), block_size)
            .await;
        assert_eq!(
            attack.victim.gossip.stats().dropped(DropReason::Message),
            dropped,
            "{operations} operations in blocks of {block_size}"
        );
    }
    assert!(attack.victim.sees("node-2"));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn chitchat_is_restarted_if_its_state_grows_too_large() {
    let mut attack = Attack::start().await;
    // The other member would be filled too, and pass the state back.
    attack.lan.cut(&[at(1).ip()], &[at(2).ip()]);
    let values = (1..=15_u64).flat_map(|version| {
        let (key, value) = (version.to_string(), "x".repeat(60_000));
        let (key, value) = (key.serialize_to_vec(), value.serialize_to_vec());
        [&[1][..], &key, &value, &version.to_le_bytes(), &[0]].concat()
    });
    let values: Vec<u8> = values.collect();
    for member in 0..24 {
        attack.send(member, &values, 16_384).await;
    }
    let note = attack.victim.gossip.task().note().unwrap_or_default();
    assert!(note.contains("more than 16 MiB"), "{note:?}");
    attack.lan.heal();
    attack.victim.idle(10 * SECOND).await;
    attack.other.catch_up();
    assert!(attack.victim.sees("node-2") && attack.other.sees("node-1"));
}
