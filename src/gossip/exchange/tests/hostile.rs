//! Attacks by a program with a reader keyring, or without any.

use super::*;
use crate::engine::event::HealthState;
use crate::gossip::crypto::{DatagramCipher, DatagramKind};
use crate::gossip::stats::DropReason;
use crate::gossip::wire::{Item, Record, RoundTrip, View};
use crate::gossip::wire::{Report, UNSET, Update};

fn forged_update(items: Vec<Vec<u8>>, view: Vec<u8>) -> Update {
    Update {
        view,
        items,
        ..Update::new(node(1), true, addr(4))
    }
}

fn report(host: usize, generation: u64) -> Report {
    Report {
        echo: [7; 8],
        ..Report::new(node(host), generation, 1)
    }
}

/// What must not change in a node.
fn state(net: &Net, host: usize) -> (u64, Vec<bool>, usize, u32) {
    let exchange = net.exchange(host);
    let live = (1..=3).map(|core| net.sees(host, core)).collect();
    (
        exchange.catalog.digest(),
        live,
        exchange.workers.iter().count(),
        exchange.summarizer.summary().cluster_size,
    )
}

#[test]
fn a_reader_keyring_forges_neither_records_nor_views() {
    let mut net = Net::cluster(3, 1);
    net.run(ms(5_000));
    let before = state(&net, 4);
    let other = Keyring::random();
    let mut record = net.nodes[&1].record.clone().unwrap();
    record.version = 99;
    record.endpoints = (0..8).map(|n| endpoint(200 + n)).collect();
    let mut forged_record = Item::Record(record)
        .sign(&other, CLUSTER)
        .unwrap()
        .bytes
        .to_vec();
    let view = View {
        cluster_size: 1_000_000,
        ..View::new(node(1), 1, u64::MAX)
    };
    let mut forged_view = Item::View(view)
        .sign(&other, CLUSTER)
        .unwrap()
        .bytes
        .to_vec();
    // They name the key of the cluster.
    let id = net.full.key_ids()[0];
    forged_record[2..6].copy_from_slice(&id.0);
    forged_view[2..6].copy_from_slice(&id.0);
    let cipher = DatagramCipher::new(&net.reader, CLUSTER);
    // The first forgery in an Update ends its handling.
    for (echo, records) in [(UNSET, 0), (UNSET, 3), ([5; 8], 1)] {
        let update = Update {
            echo,
            ..forged_update(vec![forged_record.clone(); records], forged_view.clone())
        };
        let datagram = cipher
            .seal(DatagramKind::Update, &update.encode().unwrap())
            .unwrap();
        net.inject(addr(1), addr(4), datagram.clone());
    }
    net.run(ms(100));
    assert_eq!(state(&net, 4), before);
    let stats = &net.nodes[&4].stats;
    assert_eq!(stats.dropped(DropReason::Forged), 2);
    assert_eq!(
        stats.dropped(DropReason::Replayed),
        1,
        "an answer to no request"
    );
}

#[test]
fn a_replay_of_every_datagram_changes_nothing() {
    let mut net = Net::new();
    net.captured = Some(Vec::new());
    for host in 1..=3 {
        net.start_core(host, 1, &[]);
    }
    net.chitchat();
    net.start_worker(4, 1, &[1]);
    net.start_worker(5, 1, &[4]);
    net.run(ms(6_000));
    net.change(1, |record| {
        record.apiserver = Some(ApiserverState::NotReady);
    });
    net.run(ms(6_000));
    net.nodes.get_mut(&3).unwrap().up = false;
    net.chitchat();
    net.run(ms(6_000));
    let captured = net.captured.take().unwrap();
    assert!(captured.len() > 50);
    let hosts = [1, 2, 4, 5];
    let before: Vec<_> = hosts.iter().map(|host| state(&net, *host)).collect();
    for datagram in &captured {
        for to in [datagram.to, addr(1), addr(2), addr(4), addr(5)] {
            for from in [datagram.from, addr(77)] {
                net.inject(from, to, datagram.bytes.clone());
            }
        }
    }
    net.run(ms(200));
    let after: Vec<_> = hosts.iter().map(|host| state(&net, *host)).collect();
    assert_eq!(after, before);
}

#[test]
fn a_restarted_node_ignores_answers_to_its_former_process() {
    let mut net = Net::new();
    net.captured = Some(Vec::new());
    net.start_core(1, 1, &[]);
    net.start_worker(4, 1, &[1]);
    net.run(ms(6_000));
    let captured = net.captured.take().unwrap();
    net.nodes.get_mut(&1).unwrap().up = false;
    net.start_worker(4, 2, &[]);
    for datagram in captured.iter().filter(|datagram| datagram.to == addr(4)) {
        net.inject(datagram.from, datagram.to, datagram.bytes.clone());
    }
    net.run(ms(200));
    assert_eq!(
        net.exchange(4).catalog.other_records().count(),
        0,
        "answers to another process"
    );
}

#[test]
fn a_report_without_a_cookie_changes_nothing_and_is_not_amplified() {
    let mut net = Net::cluster(3, 1);
    let before = state(&net, 1);
    let cipher = DatagramCipher::new(&net.reader, CLUSTER);
    net.captured = Some(Vec::new());
    let padded = cipher
        .seal(DatagramKind::Report, &report(66, 1).encode().unwrap())
        .unwrap();
    let mut short_plaintext = report(67, 1).encode().unwrap();
    short_plaintext.truncate(70);
    let short = cipher.seal(DatagramKind::Report, &short_plaintext).unwrap();
    net.inject(addr(66), addr(1), padded.clone());
    net.inject(addr(67), addr(1), short.clone());
    net.run(ms(2));
    assert_eq!(state(&net, 1), before);
    let answers: Vec<_> = net
        .captured
        .take()
        .unwrap()
        .into_iter()
        .filter(|sent| sent.from == addr(1))
        .collect();
    for (to, asked) in [(addr(66), padded.len()), (addr(67), short.len())] {
        assert!(
            answers
                .iter()
                .filter(|sent| sent.to == to)
                .all(|sent| sent.bytes.len() <= asked),
            "{to}"
        );
    }
    assert!(answers.iter().any(|sent| sent.to == addr(66)));
}

#[test]
fn a_stolen_name_takes_nothing_from_its_owner() {
    let mut net = Net::cluster(1, 1);
    // The thief takes the worker's name.
    net.start_as(name(2), 66, false, net.reader.clone(), u64::MAX - 1, &[1]);
    net.run(ms(20_000));
    net.change(1, |record| {
        record.apiserver = Some(ApiserverState::NotReady);
    });
    let took = net.run_until(ms(1_000), |net| net.knows(2, 1)).unwrap();
    assert!(took <= ms(100), "it still gets pushes: {took:?}");
    assert!(net.sees(2, 1));
}

#[test]
fn a_forged_answer_to_a_search_changes_no_generation() {
    let mut net = Net::new();
    net.start_worker(4, 1, &[66]);
    net.start_core(1, 1, &[66]);
    net.captured = Some(Vec::new());
    net.run(ms(2_000));
    let cipher = DatagramCipher::new(&net.reader, CLUSTER);
    let asked: Vec<Datagram> = net.captured.take().unwrap();
    let asked: Vec<&Datagram> = asked
        .iter()
        .filter(|datagram| datagram.to == addr(66))
        .rev()
        .take(4)
        .collect();
    assert!(!asked.is_empty());
    for datagram in asked {
        let request = Report::decode(&cipher.open(&datagram.bytes).unwrap().plaintext).unwrap();
        let forged = Update {
            echo: request.echo,
            node: node(66),
            generation_floor: u64::MAX,
            ..forged_update(Vec::new(), Vec::new())
        };
        net.inject(
            addr(66),
            datagram.from,
            cipher
                .seal(DatagramKind::Update, &forged.encode().unwrap())
                .unwrap(),
        );
    }
    net.run(ms(100));
    for host in [1, 4] {
        assert_eq!(net.exchange(host).me.generation_floor, 0, "{host}");
    }
}

#[test]
fn forged_pushes_cause_no_reports_and_revive_no_core_member() {
    let mut net = Net::cluster(2, 1);
    net.run(ms(5_000));
    let old = net.exchange(3).catalog.signed(node(2)).unwrap().to_vec();
    net.change(2, |record| {
        record.apiserver = Some(ApiserverState::NotReady);
    });
    net.run(ms(1_000));
    net.nodes.get_mut(&2).unwrap().up = false;
    net.chitchat();
    net.run(ms(10_000));
    assert!(!net.sees(3, 2));
    let sent = net.nodes[&3].sent;
    let cipher = DatagramCipher::new(&net.reader, CLUSTER);
    for _ in 0..200 {
        let forged = Update {
            node: node(2),
            more: true,
            wanted: vec![[7; 4]],
            ..forged_update(vec![old.clone()], Vec::new())
        };
        net.inject(
            addr(2),
            addr(3),
            cipher
                .seal(DatagramKind::Update, &forged.encode().unwrap())
                .unwrap(),
        );
    }
    net.run(ms(300));
    assert!(!net.sees(3, 2));
    assert!(
        net.nodes[&3].sent - sent <= 1_000,
        "at most one Report to each core member: {}",
        net.nodes[&3].sent - sent
    );
}

#[test]
fn arbitrary_bytes_change_nothing() {
    let mut net = Net::cluster(1, 1);
    let before = state(&net, 1);
    let cipher = DatagramCipher::new(&net.reader, CLUSTER);
    for n in 0..500_u32 {
        let len = rand::rng().random_range(0..1_100);
        let junk: Vec<u8> = (0..len).map(|_| rand::random()).collect();
        let kind = if n % 2 == 0 {
            DatagramKind::Report
        } else {
            DatagramKind::Update
        };
        net.inject(addr(50), addr(1), cipher.seal(kind, &junk).unwrap());
        net.inject(addr(50), addr(1), junk);
    }
    net.run(ms(50));
    assert_eq!(state(&net, 1), before);
}

#[test]
fn reports_from_other_networks_are_answered_but_do_not_count() {
    let mut net = Net::cluster(1, 0);
    let nodes = "10.0.0.0/24".parse().unwrap();
    net.nodes
        .get_mut(&1)
        .unwrap()
        .exchange
        .me
        .config
        .allow_reports = vec![nodes];
    let pods: Vec<usize> = (300..310).collect();
    for host in [5].iter().chain(&pods) {
        net.start_worker(*host, 1, &[1]);
        net.observe(
            *host,
            vec![Observation {
                endpoint: endpoint(1).tag(),
                rtt: None,
                state: HealthState::Down,
                connections: 9,
            }],
        );
    }
    net.run(ms(10_000));
    let summary = net.exchange(1).summarizer.summary();
    assert_eq!(summary.cluster_size, 2);
    assert!(pods.iter().all(|pod| net.knows(*pod, 1)), "they are served");
}

#[test]
fn a_machine_with_many_ports_is_sampled_and_cached_once() {
    let mut net = Net::cluster(1, 20);
    let cipher = DatagramCipher::new(&net.reader, CLUSTER);
    let thief = |port: u16| SocketAddr::new(addr(66).ip(), port);
    for port in 1..=200 {
        let ask = |net: &mut Net, sequence, cookie| {
            net.captured = Some(Vec::new());
            let report = Report {
                cookie,
                next_within_s: 40,
                ..Report::new(NodeId::of(&format!("name-{port}")), 1, sequence)
            };
            net.inject(
                thief(port),
                addr(1),
                cipher
                    .seal(DatagramKind::Report, &report.encode().unwrap())
                    .unwrap(),
            );
            net.run(ms(25));
            let captured = net.captured.take().unwrap();
            let answer = captured.iter().find(|sent| sent.to == thief(port)).unwrap();
            Update::decode(&cipher.open(&answer.bytes).unwrap().plaintext)
                .unwrap()
                .cookie
        };
        let cookie = ask(&mut net, 1, UNSET);
        ask(&mut net, 2, cookie);
    }
    assert!(net.exchange(1).workers.iter().count() > 200);
    let from_there = |addrs: &[SocketAddr]| {
        addrs
            .iter()
            .filter(|other| other.ip() == addr(66).ip())
            .count()
    };
    let peer_addrs = net.saved_state(1).peer_addrs;
    assert_eq!((peer_addrs.len(), from_there(&peer_addrs)), (21, 1));
    net.start_worker(50, 1, &[1]);
    net.run(ms(3_000));
    let sampled = net
        .exchange(50)
        .known_addresses()
        .into_iter()
        .collect::<Vec<_>>();
    assert!(
        sampled.len() > 10 && from_there(&sampled) <= 1,
        "{sampled:?}"
    );
}

#[test]
fn a_sample_of_few_workers_is_not_reused_after_many_have_joined() {
    let mut net = Net::cluster(1, 0);
    net.start_worker(2, 1, &[1]);
    net.run_until(ms(1_000), |net| !net.exchange(1).workers.is_empty())
        .unwrap();
    for host in 3..299 {
        net.start_worker(host, 1, &[1]);
    }
    net.run(ms(10));
    net.start_worker(299, 1, &[1]);
    net.run(ms(10));
    assert!(net.exchange(299).known_addresses().len() > 10);
}

#[test]
fn behind_a_nat_a_node_reports_within_20_s_and_is_not_sampled() {
    let mut net = Net::cluster(1, 3);
    let behind = |net: &Net| {
        net.exchange(1)
            .workers
            .iter()
            .filter(|worker| worker.behind_nat)
            .count()
    };
    assert_eq!(behind(&net), 0);
    // Core members see node 4 at another address than its own.
    let now = net.now;
    net.nodes
        .get_mut(&4)
        .unwrap()
        .exchange
        .begin(now, 2, addr(77));
    net.run(ms(10_000));
    assert_eq!(behind(&net), 1);
    assert!(!net.saved_state(1).peer_addrs.contains(&addr(4)));
    let exchange = &mut net.nodes.get_mut(&4).unwrap().exchange;
    exchange.reporter.set_cluster_size(100_000);
    assert!(
        exchange.reporter.interval() < ms(17_000),
        "20 s with 20% more"
    );
}

#[test]
fn a_generation_that_cannot_be_genuine_does_not_end_a_core_member() {
    let mut net = Net::cluster(2, 1);
    let record = Record {
        generation: u64::MAX,
        ..net.nodes[&1].record.clone().unwrap()
    };
    let forged = Item::Record(record).sign(&net.full, CLUSTER).unwrap();
    let now = net.now;
    let exchange = &mut net.nodes.get_mut(&1).unwrap().exchange;
    exchange.merge(now, &forged.bytes).unwrap();
    assert!(exchange.me.generation_floor < u64::MAX);
}

#[test]
fn round_trips_in_the_answer_of_a_reader_keyring_are_ignored() {
    let mut net = Net::new();
    net.captured = Some(Vec::new());
    net.start_worker(4, 1, &[9]);
    net.run(ms(1_000));
    let cipher = DatagramCipher::new(&net.reader, CLUSTER);
    let asked = net.captured.take().unwrap().pop().unwrap();
    let asked = Report::decode(&cipher.open(&asked.bytes).unwrap().plaintext).unwrap();
    let answer = Update {
        echo: asked.echo,
        priors: vec![RoundTrip::new(endpoint(1).tag(), ms(5_000))],
        ..Update::new(node(9), true, addr(4))
    };
    let sealed = cipher.seal(DatagramKind::Update, &answer.encode().unwrap());
    net.inject(addr(9), addr(4), sealed.unwrap());
    net.run(ms(10));
    assert_eq!(net.nodes[&4].stats.dropped(DropReason::Replayed), 0);
    assert!(net.exchange(4).summarizer.summary().priors.is_empty());
}
