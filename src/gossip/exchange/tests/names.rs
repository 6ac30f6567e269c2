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
    let mut net = moved(40);
    net.start_core(1, 1, &[]);
    let cipher = DatagramCipher::new(&net.reader, CLUSTER);
    let captured_to_thief = |net: &mut Net| {
        net.captured = Some(Vec::new());
        net.run(ms(100));
        net.captured
            .take()
            .unwrap()
            .into_iter()
            .find(|sent| sent.to == addr(2))
            .map(|sent| cipher.open(&sent.bytes).unwrap())
    };
    while net.now < net.began + ms(5_300) {
        let Some(question) = captured_to_thief(&mut net) else {
            continue;
        };
        // The thief gets a proof for the same echo from another core member, and passes it on.
        let echo = Report::decode(&question.plaintext).unwrap().echo;
        let relayed = Report {
            echo,
            ..Report::new(node(1), 7, 1)
        };
        net.inject(
            addr(2),
            addr(1),
            cipher
                .seal(DatagramKind::Report, &relayed.encode().unwrap())
                .unwrap(),
        );
        let proof = Update::decode(&captured_to_thief(&mut net).unwrap().plaintext)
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
