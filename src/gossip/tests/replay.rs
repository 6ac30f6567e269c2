//! Replayed datagrams of core members, from another address.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::super::testing::{CLUSTER, Lan, LanSocket, Machine, at};
use crate::engine::event::Role;
use crate::gossip::crypto::Keyring;
use crate::gossip::crypto::{DatagramCipher, DatagramKind};
use crate::gossip::stats::DropReason;
use crate::world::DatagramSocket;

const SECOND: Duration = Duration::from_secs(1);

/// The next datagram of chitchat that arrives at this socket within a second.
async fn next_core_datagram(here: &LanSocket, keyring: &Keyring) -> Option<Vec<u8>> {
    let envelopes = DatagramCipher::new(keyring, CLUSTER);
    let mut buffer = vec![0; 2_000];
    let arrives = async {
        loop {
            let len = here.receive(&mut buffer).await.unwrap().length;
            if envelopes
                .open(&buffer[..len])
                .is_ok_and(|opened| opened.kind == DatagramKind::Core)
            {
                return buffer[..len].to_vec();
            }
        }
    };
    timeout(SECOND, arrives).await.ok()
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_replayed_core_message_is_answered_at_the_signed_address_only() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let elsewhere = lan.bind(at(66));
    // The test receives at the address of the seed.
    let mut asker = Machine::new(&lan, 2, Role::ControlPlane).start(&keyring, &[at(66)]);
    let recorded = next_core_datagram(&elsewhere, &keyring).await.unwrap();
    let mut asked = Machine::new(&lan, 1, Role::ControlPlane).start(&keyring, &[]);
    let third = Machine::new(&lan, 3, Role::ControlPlane).start(&keyring, &[at(1), at(2)]);
    for node in [&mut asker, &mut asked] {
        node.until(5 * SECOND, "both are live", |node| {
            node.sees("node-1") && node.sees("node-2")
        })
        .await;
    }
    while next_core_datagram(&elsewhere, &keyring).await.is_some() {
        lan.cut(&[at(2).ip()], &[at(66).ip()]);
    }
    for _ in 0..10 {
        lan.inject(at(66), at(1), &recorded);
    }
    assert_eq!(
        next_core_datagram(&elsewhere, &keyring).await,
        None,
        "the answer goes to the original sender"
    );
    let limited = asked.gossip.stats().dropped(DropReason::Limited);
    assert!(
        limited >= 9,
        "of ten at the same time one is answered: {limited}"
    );
    drop((asker, third));
    // A tombstone counts only once the member is no longer live.
    asked.idle(20 * SECOND).await;
    let gone = super::super::testing::tombstone(&keyring, CLUSTER, "node-2", u64::MAX / 2);
    let merged = asked.gossip.state.exchange().merge(Instant::now(), &gone);
    merged.unwrap();
    let before = asked.gossip.stats().dropped(DropReason::UnknownAddress);
    lan.inject(at(66), at(1), &recorded);
    asked.idle(SECOND).await;
    assert!(
        asked.gossip.stats().dropped(DropReason::UnknownAddress) > before,
        "a member that is gone gets no answer"
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_flood_of_one_replayed_syn_does_not_hide_its_senders_heartbeats() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let elsewhere = lan.bind(at(66));
    let _sender = Machine::new(&lan, 2, Role::ControlPlane).start(&keyring, &[at(66)]);
    let recorded = next_core_datagram(&elsewhere, &keyring).await.unwrap();
    let mut receiver = Machine::new(&lan, 1, Role::ControlPlane).start(&keyring, &[at(2)]);
    receiver
        .until(5 * SECOND, "the sender is live", |node| node.sees("node-2"))
        .await;
    for _ in 0..2_000 {
        lan.inject(at(66), at(1), &recorded);
        receiver.idle(Duration::from_millis(3)).await;
        assert!(receiver.sees("node-2"));
    }
}
