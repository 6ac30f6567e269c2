//! Two machines with one name, and a machine that meets its former self.

use super::*;
use crate::gossip::crypto::{DatagramCipher, DatagramKind};
use crate::gossip::wire::{Report, Update};

fn own_record(net: &Net, host: usize) -> &Record {
    net.exchange(host)
        .catalog
        .record(net.exchange(host).me.node)
        .unwrap()
}

fn conflicts(net: &Net, host: usize) -> u64 {
    net.nodes[&host].stats.name_conflict.get()
}

/// Core member 2 has stopped. The machine at host 9 has its name and this generation, and has
/// received its record.
fn moved(generation: u64) -> Net {
    let mut net = Net::new();
    net.start_core(2, 50, &[]);
    let former = net.exchange(2).catalog.own().unwrap().clone();
    net.nodes.remove(&2);
    net.start_as(name(2), 9, true, net.full.clone(), generation, &[]);
    net.nodes
        .get_mut(&9)
        .unwrap()
        .exchange
        .merge(net.now, &former)
        .unwrap();
    net
}

#[test]
fn two_core_members_with_one_name_report_it_and_name_both_endpoints() {
    for generation in [40, 50, 60] {
        let mut net = Net::new();
        net.start_core(2, 50, &[]);
        net.start_as(name(2), 9, true, net.full.clone(), generation, &[2]);
        net.run(ms(60_000));
        for (host, other) in [(2, 9), (9, 2)] {
            assert_eq!(
                (
                    conflicts(&net, host),
                    net.exchange(host).me.generation_floor
                ),
                (1, 0),
                "{generation}"
            );
            assert_eq!(
                own_record(&net, host).endpoints,
                [endpoint(host), endpoint(other)]
            );
        }
        net.nodes.remove(&9);
        net.run(ms(31_000));
        assert_eq!(
            (conflicts(&net, 2), &own_record(&net, 2).endpoints[..]),
            (0, &[endpoint(2)][..])
        );
        assert_eq!(net.exchange(2).me.generation_floor, generation);
    }
}

#[test]
fn a_record_whose_address_does_not_answer_is_a_former_generation() {
    for generation in [40, 60] {
        let mut net = moved(generation);
        net.run(ms(5_100));
        assert_eq!(
            (conflicts(&net, 9), net.exchange(9).me.generation_floor),
            (0, 50)
        );
        let sent = net.nodes[&9].sent;
        net.run(ms(60_000));
        assert_eq!(
            net.nodes[&9].sent, sent,
            "the old address is not asked for ever"
        );
    }
}

#[test]
fn a_reader_keyring_at_the_former_address_revives_no_endpoint() {
    // Another core member runs elsewhere, or has taken over the former address.
    for prover in [1, 2] {
        relay_proof_from(prover);
    }
}

fn relay_proof_from(prover: usize) {
    let mut net = moved(40);
    net.start_as(name(1), prover, true, net.full.clone(), 1, &[]);
    net.cut.push((9, 2));
    let cipher = DatagramCipher::new(&net.reader, CLUSTER);
    let captured_to_thief = |net: &mut Net, host| {
        net.captured = Some(Vec::new());
        net.run(ms(100));
        net.captured
            .take()
            .unwrap()
            .into_iter()
            .find(|sent| sent.to == addr(host))
            .map(|sent| cipher.open(&sent.bytes).unwrap())
    };
    while net.now < net.began + ms(5_300) {
        let Some(question) = captured_to_thief(&mut net, 2) else {
            continue;
        };
        // The thief gets a proof for the same echo from another core member, and passes it on.
        let echo = Report::decode(&question.plaintext).unwrap().echo;
        let relayed = Report {
            echo,
            ..Report::new(node(1), 7, 1)
        };
        net.inject(
            addr(3),
            addr(prover),
            cipher
                .seal(DatagramKind::Report, &relayed.encode().unwrap())
                .unwrap(),
        );
        let proof = Update::decode(&captured_to_thief(&mut net, 3).unwrap().plaintext)
            .unwrap()
            .proof;
        assert!(proof.is_some());
        let answer = Update {
            echo,
            proof,
            ..Update::new(node(2), true, addr(9))
        };
        net.inject(
            addr(2),
            addr(9),
            cipher
                .seal(DatagramKind::Update, &answer.encode().unwrap())
                .unwrap(),
        );
        assert_eq!(own_record(&net, 9).endpoints, [endpoint(9)]);
    }
    assert_eq!(
        (conflicts(&net, 9), net.exchange(9).me.generation_floor),
        (1, 50),
        "it is reported, and changes nothing else"
    );
}

/// Core members at hosts 2 and 9 have one name, and have proven that to each other.
fn namesakes() -> Net {
    let mut net = Net::new();
    net.start_core(2, 50, &[]);
    net.start_as(name(2), 9, true, net.full.clone(), 60, &[2]);
    net.run(ms(5_000));
    assert_eq!(own_record(&net, 2).endpoints, [endpoint(2), endpoint(9)]);
    net
}

fn merge_at(net: &mut Net, host: usize, item: &[u8]) {
    net.nodes
        .get_mut(&host)
        .unwrap()
        .exchange
        .merge(net.now, item)
        .unwrap();
}

#[test]
fn only_the_removal_of_a_key_withdraws_the_endpoint_of_a_namesake() {
    let mut net = namesakes();
    let [added, ..] = net.full.rotation();
    for (keyring, endpoints) in [(added, 2), (Keyring::random(), 1)] {
        net.nodes
            .get_mut(&2)
            .unwrap()
            .exchange
            .set_keyring(net.now, keyring);
        assert_eq!(own_record(&net, 2).endpoints.len(), endpoints);
    }
}

#[test]
fn an_unreachable_namesake_that_signs_on_is_reported() {
    let mut net = moved(40);
    net.run(ms(5_100));
    net.cut.push((9, 2));
    net.start_core(2, 52, &[]);
    let later = net.exchange(2).catalog.own().unwrap().clone();
    merge_at(&mut net, 9, &later);
    net.run(ms(5_100));
    assert_eq!(conflicts(&net, 9), 1);
}

#[test]
fn a_worker_with_the_name_of_a_gone_control_plane_is_told() {
    let mut net = Net::cluster(2, 0);
    net.nodes.remove(&2);
    net.start_as(name(2), 9, false, net.reader.clone(), 70, &[1]);
    net.run(ms(10_000));
    assert_eq!(conflicts(&net, 9), 1);
}
