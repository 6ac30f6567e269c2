//! This build reads the keyrings and datagrams of all releases in `tests/samples`.

use std::collections::BTreeSet;
use std::fs;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use chitchat::{ChitchatMessage, Deserializable as _};
use tokio::time::Instant;

use crate::engine::NodeId;
use crate::gossip::Stats;
use crate::gossip::core::Reassembler;
use crate::gossip::crypto::{DatagramCipher, DatagramKind, Keyring};
use crate::gossip::wire::{CoreMessage, Item, Report, SignedItem, Update};
use crate::world::testing::released_samples;

#[test]
fn released_keyrings_have_the_same_keys() {
    for release in released_samples() {
        let [full, reader] = ["full-keyring", "reader-keyring"]
            .map(|name| Keyring::parse(&fs::read(release.join(name)).unwrap()).unwrap());
        assert!(full.is_full() && !reader.is_full() && full.reader_text() == reader.reader_text());
        let ids: String = full.key_ids().iter().map(|id| format!("{id}\n")).collect();
        assert_eq!(ids, fs::read_to_string(release.join("key-ids")).unwrap());
    }
}

#[test]
fn released_datagrams_have_the_same_meaning() {
    for release in released_samples() {
        let keyring = Keyring::parse(&fs::read(release.join("full-keyring")).unwrap()).unwrap();
        let datagrams = fs::read_to_string(release.join("datagrams")).unwrap();
        let found: BTreeSet<_> = datagrams
            .lines()
            .flat_map(|line| describe(&BASE64_STANDARD.decode(line).unwrap(), &keyring))
            .collect();
        for expected in [
            "report of worker-1, core: false",
            "update for 10.0.0.21:7447",
            "record of cp-1: control-plane at 10.0.0.11:6443 and 10.0.0.11:7447",
            "view of 3 nodes",
            "core message of 10.0.0.12:7447",
        ] {
            assert!(
                found.contains(expected),
                "{}: {expected} is not in {found:#?}",
                release.display()
            );
        }
    }
}

fn describe(datagram: &[u8], keyring: &Keyring) -> Vec<String> {
    let opened = DatagramCipher::new(keyring, "sample")
        .open(datagram)
        .unwrap();
    let (message, items) = match opened.kind {
        DatagramKind::Report => {
            let report = Report::decode(&opened.plaintext).unwrap();
            let name = ["cp-1", "cp-2", "worker-1"]
                .into_iter()
                .find(|name| NodeId::of(name) == report.node)
                .unwrap();
            (
                format!("report of {name}, core: {}", report.core),
                report.items,
            )
        }
        DatagramKind::Update => {
            let update = Update::decode(&opened.plaintext).unwrap();
            (
                format!("update for {}", update.seen),
                [update.items, vec![update.view]].concat(),
            )
        }
        DatagramKind::Core => {
            let whole = Reassembler::default()
                .take(Instant::now(), &opened.plaintext, &Stats::default())
                .unwrap()
                .unwrap();
            let core = CoreMessage::decode(&whole).unwrap();
            ChitchatMessage::deserialize(&mut &core.message[..]).unwrap();
            (
                format!("core message of {}", core.sender),
                vec![core.record],
            )
        }
    };
    let item = |bytes: &Vec<u8>| match SignedItem::verify(bytes, keyring, "sample").unwrap().item {
        Item::Record(one) => {
            format!(
                "record of {}: {} at {} and {}",
                one.name,
                one.role.as_str(),
                one.endpoints[0],
                one.gossip[0]
            )
        }
        Item::View(view) => format!("view of {} nodes", view.cluster_size),
    };
    items
        .iter()
        .filter(|bytes| !bytes.is_empty())
        .map(item)
        .chain([message])
        .collect()
}
