//! Removals: which are taken, and how fast they spread.

use super::super::SubmitError;
use super::*;
use crate::gossip::wire::{Item, ItemError, Removal, View};

fn removal(net: &Net, host: usize, generation: u64) -> Vec<u8> {
    Item::Removal(Removal {
        name: name(host),
        generation,
    })
    .sign(&net.full, CLUSTER)
    .unwrap()
    .bytes
    .to_vec()
}

fn forget(
    net: &mut Net,
    at: usize,
    item: &[u8],
) -> Result<super::super::AcceptedRemoval, SubmitError> {
    let now = net.now;
    net.nodes.get_mut(&at).unwrap().exchange.forget(now, item)
}

/// A core whose third member has died, and 20 workers.
fn with_a_dead_core_member() -> Net {
    let mut net = Net::cluster(3, 20);
    net.run(ms(5_000));
    net.nodes.get_mut(&3).unwrap().up = false;
    net.chitchat();
    net.run(ms(5_000));
    net
}

#[test]
fn a_removal_reaches_all_nodes_within_100_ms_from_any_node() {
    for at in [1, 7] {
        let mut net = with_a_dead_core_member();
        let item = removal(&net, 3, 1);
        let taken = forget(&mut net, at, &item).unwrap();
        assert_eq!(
            (taken.name, taken.generation, taken.is_new),
            (name(3), 1, true)
        );
        let live: Vec<usize> = net.hosts().into_iter().filter(|host| *host != 3).collect();
        let gone = |net: &Net| {
            live.iter()
                .all(|host| net.exchange(*host).catalog.record(node(3)).is_none())
        };
        let took = net.run_until(ms(5_000), gone).unwrap();
        assert!(took <= ms(100), "{took:?} from {at}");
        assert!(live.iter().all(|host| {
            super::super::members(net.exchange(*host), net.now)
                .iter()
                .all(|member| member.node != node(3))
        }));
        net.run(ms(60_000));
        assert!(gone(&net));
        assert!(
            !forget(&mut net, at, &item).unwrap().is_new,
            "the second time it is known"
        );
    }
}

#[test]
fn with_30_percent_loss_a_removal_reaches_all_nodes_within_10_s() {
    for at in [1, 7] {
        let mut net = with_a_dead_core_member();
        net.loss = 0.3;
        let item = removal(&net, 3, 1);
        forget(&mut net, at, &item).unwrap();
        // chitchat delivers what was lost between core members.
        net.run(ms(500));
        net.chitchat();
        let live: Vec<usize> = net.hosts().into_iter().filter(|host| *host != 3).collect();
        let gone = |net: &Net| {
            live.iter()
                .all(|host| net.exchange(*host).catalog.record(node(3)).is_none())
        };
        let took = net.run_until(ms(30_000), gone).unwrap();
        assert!(took <= ms(10_000), "{took:?} from {at}");
    }
}

#[test]
fn a_restarted_node_stays_when_its_removal_arrives_late() {
    let mut net = Net::cluster(2, 3);
    net.start_core(2, 5, &[1]);
    net.chitchat();
    net.run(ms(3_000));
    let late = removal(&net, 2, 1);
    assert_eq!(forget(&mut net, 4, &late), Err(SubmitError::Outdated));
    net.nodes
        .get_mut(&4)
        .unwrap()
        .exchange
        .reporter
        .deliver(net.now, &late);
    net.run(ms(30_000));
    for host in [1, 3, 4, 5] {
        assert!(net.knows(host, 2), "{host}");
        let told = net.nodes[&host]
            .events
            .iter()
            .any(|event| matches!(event, Event::NodeRemoved { .. }));
        assert!(!told, "{host} keeps its record");
    }
    assert_eq!(
        net.exchange(2).catalog.record(node(2)).unwrap().generation,
        5
    );
}

#[test]
fn a_removed_core_member_falls_silent() {
    let mut net = Net::cluster(3, 3);
    let item = removal(&net, 3, 1);
    forget(&mut net, 1, &item).unwrap();
    assert!(
        net.run_until(ms(100), |net| net.exchange(3).me.is_removed)
            .is_some()
    );
    assert!(net.exchange(3).catalog.own().is_none());
    let sent = net.nodes[&3].sent;
    net.run(ms(60_000));
    assert_eq!(net.nodes[&3].sent, sent);
}

#[test]
fn only_signed_removals_of_other_nodes_are_taken() {
    let mut net = Net::cluster(2, 2);
    let now = net.now;
    let good = removal(&net, 2, 1);
    let other = Item::Removal(Removal {
        name: name(2),
        generation: 1,
    });
    let sign = |item: &Item, ring: &Keyring, cluster: &str| {
        item.clone().sign(ring, cluster).unwrap().bytes.to_vec()
    };
    let strange = sign(&other, &Keyring::random(), CLUSTER);
    let elsewhere = sign(&other, &net.full, "other");
    let record = net.exchange(1).catalog.own().unwrap().to_vec();
    let view = sign(&Item::View(View::new(node(2), 1, 1)), &net.full, CLUSTER);
    let mut bent = good.clone();
    *bent.last_mut().unwrap() ^= 1;
    let own = removal(&net, 3, u64::MAX);
    let cases = [
        (&b""[..], SubmitError::Item(ItemError::Malformed)),
        (
            &[0xff; 4_096],
            SubmitError::Item(ItemError::UnsupportedVersion),
        ),
        (&good[6..], SubmitError::Item(ItemError::UnsupportedVersion)),
        (&strange, SubmitError::Item(ItemError::UnknownKey)),
        (&elsewhere, SubmitError::Item(ItemError::Forged)),
        (&bent, SubmitError::Item(ItemError::Forged)),
        (&record, SubmitError::WrongKind),
        (&view, SubmitError::WrongKind),
        (&own, SubmitError::OwnNode),
    ];
    for (item, error) in cases {
        assert_eq!(
            net.nodes.get_mut(&3).unwrap().exchange.forget(now, item),
            Err(error)
        );
    }
    assert!(net.knows(3, 2) && net.exchange(3).catalog.items_to_publish().next().is_none());
}

#[test]
fn the_maximum_number_of_removals_reaches_a_new_worker() {
    let mut net = Net::cluster(2, 1);
    for n in 0..256 {
        let item = Item::Removal(Removal {
            name: format!("gone-{n}"),
            generation: 1,
        })
        .sign(&net.full, CLUSTER)
        .unwrap();
        let now = net.now;
        for core in [1, 2] {
            net.nodes
                .get_mut(&core)
                .unwrap()
                .exchange
                .merge(now, &item.bytes)
                .unwrap();
        }
    }
    net.start_worker(9, 1, &[1]);
    let all = |net: &Net| {
        [3, 9]
            .iter()
            .all(|host| net.exchange(*host).catalog.digest() == net.exchange(1).catalog.digest())
    };
    let took = net.run_until(ms(600_000), all);
    assert!(
        took.is_some(),
        "{}",
        net.exchange(9).catalog.items_to_publish().count()
    );
}
