//! Tests gossip against an attacker who can record and send any datagram. The attacker has either
//! no key or a worker's key.

use super::*;
use crate::config::keyring::MAX_KEYS;
use crate::engine::event::ApiserverState::{Ready, WithoutEtcd};
use crate::engine::event::Role;
use crate::gossip::cookies::Header;
use crate::gossip::crypto::{Cipher, Kind};
use crate::gossip::message::{self, Record, Referral, Report, Update};
use crate::gossip::protocol::GossipProtocol;
use crate::gossip::reporters::MAX_NODES;
use crate::gossip::stats::DropReason;

fn dropped(node: &Node, reason: DropReason) -> u64 {
    node.gossip.task.protocol.lock().stats.dropped[reason as usize]
}

/// Sends all packets again, and lets the nodes handle them.
async fn replay(lan: &Lan, packets: &[Packet]) {
    packets.iter().for_each(|packet| lan.send(packet.clone()));
    sleep(secs(1)).await;
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_recording_neither_replaces_news_nor_keeps_a_node_alive() {
    let lan = Lan::new();
    let (mut control_plane, mut worker) = lan.cluster().await;
    control_plane[2].set_status(WithoutEtcd);
    let recording = lan.record(sleep(secs(20))).await;
    control_plane[2].set_status(Ready);
    replay(&lan, &recording).await;
    assert_eq!(worker.statuses()[&3], Some(Ready));

    control_plane.pop();
    for _ in 0..15 {
        replay(&lan, &recording).await;
    }
    assert_eq!(worker.apiservers(), [1, 2]);

    // A restarted node does not remember which packets it has seen, but must still reject replays.
    worker = lan.worker(9, &[1, 3]);
    replay(&lan, &recording).await;
    assert_eq!(worker.apiservers(), [1, 2]);

    drop(worker);
    for _ in 0..15 {
        replay(&lan, &recording).await;
    }
    assert_eq!(control_plane[0].peers(), ["node-2", "node-3?", "node-9?"]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn no_replay_is_answered_with_more_bytes() {
    let lan = Lan::new();
    let mut cluster = None;
    let start = async { cluster = Some(lan.cluster().await) };
    let recording = lan.record(start).await;
    for packet in recording {
        for from in [packet.from, at(66)] {
            let replayed = Packet {
                from,
                ..packet.clone()
            };
            // The paused clock stands still, so all traffic is caused by the replay.
            let caused = lan.record(async {
                lan.send(replayed);
                for _ in 0..10 {
                    tokio::task::yield_now().await;
                }
            });
            let bytes: usize = caused.await[1..].iter().map(|sent| sent.bytes.len()).sum();
            assert!(bytes <= packet.bytes.len(), "{bytes}");
        }
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn without_the_key_nothing_can_be_read_or_changed() {
    let lan = Lan::new();
    let (_control_plane, worker) = lan.cluster().await;
    let recording = lan.record(sleep(secs(6))).await;
    let strangers = [(&Keyring::random(), CLUSTER), (&lan.keyring, "other")];
    let (ours, strangers) = (
        Cipher::new(&lan.keyring, CLUSTER),
        strangers.map(|(keyring, cluster)| Cipher::new(keyring, cluster)),
    );
    let packet = recording.iter().find(|sent| sent.to == at(9)).unwrap();
    assert!(!packet.bytes.windows(5).any(|part| part == b"node-"));
    assert!(
        strangers
            .iter()
            .all(|stranger| stranger.open(&packet.bytes).is_err())
    );
    for place in 0..packet.bytes.len() {
        let mut changed = packet.bytes.clone();
        changed[place] ^= 1;
        assert!(ours.open(&changed).is_err() && ours.open(&packet.bytes[..place]).is_err());
    }
    let all_dropped = || {
        DropReason::ALL
            .map(|reason| dropped(&worker, reason))
            .iter()
            .sum::<u64>()
    };
    let before = all_dropped();
    for length in [0, 1, 45, 1_200, 65_000] {
        lan.send(Packet {
            bytes: vec![1; length],
            ..packet.clone()
        });
    }
    sleep(secs(1)).await;
    assert_eq!(all_dropped() - before, 5);
}

/// Changes a node's gossip record as an attacker would: claims the control-plane role, reports lost
/// etcd, and adds a false apiserver address.
fn forge(record: &mut Record) {
    record.role = Some(Role::ControlPlane);
    record.status = Some(WithoutEtcd);
    record.endpoints.push(at(66).into());
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_workers_key_adds_no_endpoint_and_changes_no_status() {
    let lan = Lan::new();
    let (control_plane, worker) = lan.cluster().await;
    let thief = Cipher::new(&lan.verify_only_keyring(), CLUSTER);
    assert!(thief.seal(None, Kind::Update, b"").is_err());
    assert!(thief.seal(None, Kind::Chitchat, b"").is_err());
    let recording = lan.record(sleep(secs(6))).await;
    let answer = recording.iter().find(|sent| sent.to == at(9)).unwrap();
    let genuine = thief.open(&answer.bytes).unwrap();

    // Cut the worker off, so that its report stays unanswered. The attacker reads the nonce from
    // that report, and forges an answer with a signature copied from a genuine answer.
    lan.cut_off(&[9]);
    let reports = lan.record(sleep(secs(6))).await;
    let report = reports.iter().rfind(|sent| sent.from == at(9)).unwrap();
    let report = thief.open(&report.bytes).unwrap().plaintext;
    let report: Report = message::decode(Header::split(&report).unwrap().1).unwrap();
    lan.cut_off(&[]);
    for nonce in [Some(report.nonce), None] {
        let mut update: Update = message::decode(&genuine.plaintext).unwrap();
        update.nonce = nonce;
        update.serial = u64::MAX;
        forge(&mut update.record);
        let plaintext = [message::encode(&update), genuine.signature.clone()].concat();
        lan.send(Packet {
            bytes: thief.encrypt(None, Kind::Update, &plaintext).unwrap(),
            ..answer.clone()
        });
    }
    // The attacker also claims to be a control-plane node in its own reports.
    let impostor = lan.worker(66, &[1, 9]);
    impostor
        .gossip
        .change(|protocol, now| protocol.change_record(now, forge));
    sleep(secs(30)).await;

    assert_eq!(dropped(&worker, DropReason::Forged), 2);
    for node in [&worker, &control_plane[0]] {
        assert!(!node.apiservers().contains(&66));
        assert!(
            node.statuses()
                .values()
                .all(|status| *status == Some(Ready))
        );
    }
    assert_eq!(control_plane[0].peers(), ["node-2", "node-3", "node-9"]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_record_may_name_as_many_keys_as_a_keyring_holds_and_no_more() {
    let lan = Lan::new();
    let control_plane = lan.control_plane(1, &[]);
    let workers = [(8, MAX_KEYS), (9, MAX_KEYS + 1)].map(|(host, count)| {
        let (worker, keys) = (lan.worker(host, &[1]), lan.keyring.key_ids().repeat(count));
        let set_keys = |own: &mut Record| own.keys = keys;
        worker
            .gossip
            .change(|protocol, now| protocol.change_record(now, set_keys));
        worker
    });
    sleep(secs(10)).await;
    assert_eq!(control_plane.peers(), ["node-8"]);
    assert!(dropped(&control_plane, DropReason::Malformed) > 0);
    drop(workers);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_update_with_too_many_addresses_is_dropped() {
    let lan = Lan::new();
    let (seed, worker) = (lan.bind(at(1)), lan.worker(9, &[1]));
    let (cipher, mut buffer) = (Cipher::new(&lan.keyring, CLUSTER), [0; 1_200]);
    let length = seed.receive(&mut buffer).await.unwrap().length;
    let request = cipher.open(&buffer[..length]).unwrap().plaintext;
    let report: Report = message::decode(Header::split(&request).unwrap().1).unwrap();
    let mut update = Update {
        nonce: Some(report.nonce),
        ..Update::default()
    };
    update.record.name = "node-1".to_owned();
    update.record.endpoints = vec![at(1).into(); 20];
    let datagram = cipher.seal(None, Kind::Update, &message::encode(&update));
    seed.send(at(9), &datagram.unwrap()).await.unwrap();
    sleep(secs(1)).await;
    assert_eq!(dropped(&worker, DropReason::Malformed), 1);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_hostile_seed_displaces_no_control_plane_node() {
    let lan = Lan::new();
    let (_control_plane, worker) = lan.cluster().await;
    let thief = Cipher::new(&lan.verify_only_keyring(), CLUSTER);
    let seed = lan.bind(at(66));
    worker.gossip.set_seeds(Some([at(66)].into()));
    let mut buffer = [0; 1_200];
    for round in 0..10 {
        let length = seed.receive(&mut buffer).await.unwrap().length;
        let request = thief.open(&buffer[..length]).unwrap().plaintext;
        let report: Report = message::decode(Header::split(&request).unwrap().1).unwrap();
        let referral = message::encode(&Referral {
            nonce: report.nonce,
            members: (0..100)
                .map(|host| at(1_000 + 100 * round + host))
                .collect(),
        });
        let datagram = thief.seal(None, Kind::Referral, &referral).unwrap();
        seed.send(at(9), &datagram).await.unwrap();
        assert_eq!(worker.apiservers(), [1, 2, 3]);
    }
    let protocol = worker.gossip.task.protocol.lock();
    assert!(protocol.contacts.identities().count() < 100);
}

#[tokio::test(crate = "lab::virtual_time")]
#[ignore = "computes for long: .ci/run long-tests"]
async fn reports_from_any_number_of_addresses_need_bounded_memory() {
    let lan = Lan::new();
    let now = Instant::now();
    let mut node = GossipProtocol::new(now, &lan.settings(1, true), false);
    let thief = Cipher::new(&lan.verify_only_keyring(), CLUSTER);
    let hello = thief
        .seal(None, Kind::Report, &Header::default().join(&[]))
        .unwrap();
    let mut answered = 0;
    for host in 0..u16::try_from(MAX_NODES + 10).unwrap() {
        let retry = node.receive(now, at(host), None, &hello).unwrap();
        let mut report = Report::default();
        report.record.name = host.to_string();
        let request = [
            thief.open(&retry).unwrap().plaintext,
            message::encode(&report),
        ]
        .concat();
        let request = thief.seal(None, Kind::Report, &request).unwrap();
        answered += usize::from(node.receive(now, at(host), None, &request).is_some());
    }
    assert_eq!(
        (answered, node.survey(now).peers.len()),
        (MAX_NODES, MAX_NODES)
    );
    node.tick(now + secs(3_600));
    assert!(node.survey(now).peers.is_empty());
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_record_cannot_name_this_node_or_a_metadata_service() {
    let lan = Lan::new();
    let mut settings = lan.settings(1, true);
    for address in ["127.0.0.1:22", "169.254.169.254:80", "0.0.0.0:1", "[::1]:1"] {
        settings.apiservers.push(address.parse().unwrap());
    }
    let _control_plane = lan.start(1, &[], settings);
    let worker = lan.worker(9, &[1]);
    sleep(secs(1)).await;
    assert_eq!(worker.news.borrow().records[0].endpoints.len(), 1);
}

proptest::proptest! {
    #![proptest_config(proptest::test_runner::Config::with_cases(32))]

    #[test]
    fn no_content_of_a_datagram_causes_a_panic(body in proptest::collection::vec(0..4_u8, 0..200)) {
        crate::gossip::fuzz::receive(&Keyring::random(), &body);
    }
}
