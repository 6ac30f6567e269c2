//! Pushes and their acknowledgements, and which core members count as live.

use super::*;
use crate::engine::endpoint::EndpointTag;
use crate::engine::event::HealthState;
use crate::gossip::crypto::{DatagramCipher, DatagramKind};
use crate::gossip::wire::{Report, UNSET, Update};

#[test]
fn a_change_of_a_control_plane_reaches_all_workers_within_100_ms() {
    let mut net = Net::cluster(3, 20);
    net.change(1, |record| {
        record.apiserver = Some(ApiserverState::NotReady);
    });
    let took = net
        .run_until(ms(2_000), |net| (4..=23).all(|host| net.knows(host, 1)))
        .unwrap();
    assert!(took <= ms(100), "{took:?}");
}

#[test]
fn with_30_percent_loss_a_change_reaches_all_workers_within_2_s() {
    let mut net = Net::cluster(3, 50);
    net.loss = 0.3;
    net.change(1, |record| {
        record.apiserver = Some(ApiserverState::NotReady);
    });
    let took = net
        .run_until(ms(10_000), |net| (4..=53).all(|host| net.knows(host, 1)))
        .unwrap();
    assert!(took <= ms(2_000), "{took:?}");
}

#[test]
fn an_acknowledged_push_is_not_repeated() {
    let mut net = Net::cluster(1, 10);
    net.run(ms(10_000));
    net.captured = Some(Vec::new());
    net.change(1, |record| record.apiserver = Some(ApiserverState::Down));
    net.run(ms(1_500));
    let pushes = net
        .captured
        .take()
        .unwrap()
        .iter()
        .filter(|sent| sent.from == addr(1))
        .count();
    // One push to each worker, and answers to regular Reports.
    assert!(pushes <= 40, "{pushes}");
}

/// The Reports that acknowledge a push, and the answers to these, among the captured datagrams.
fn acknowledgements(net: &mut Net) -> (Vec<Report>, Vec<Update>) {
    let cipher = DatagramCipher::new(&net.reader, CLUSTER);
    let captured = net.captured.take().unwrap();
    let opened: Vec<_> = captured
        .iter()
        .map(|sent| cipher.open(&sent.bytes).unwrap())
        .collect();
    let of_kind = |kind| {
        opened
            .iter()
            .filter(move |datagram| datagram.kind == kind)
            .map(|datagram| &datagram.plaintext)
    };
    let reports = of_kind(DatagramKind::Report).map(|plaintext| Report::decode(plaintext).unwrap());
    let reports: Vec<Report> = reports.filter(|report| report.acknowledges).collect();
    let updates = of_kind(DatagramKind::Update).map(|plaintext| Update::decode(plaintext).unwrap());
    let answers = updates
        .filter(|update| reports.iter().any(|report| report.echo == update.echo))
        .collect();
    (reports, answers)
}

#[test]
fn an_acknowledgement_is_answered_only_if_the_digests_differ() {
    let mut net = Net::cluster(1, 10);
    net.run(ms(10_000));
    net.captured = Some(Vec::new());
    net.change(1, |record| {
        record.apiserver = Some(ApiserverState::NotReady);
    });
    net.run(ms(150));
    let pushes = net
        .captured
        .as_ref()
        .unwrap()
        .iter()
        .filter(|sent| sent.from == addr(1))
        .count();
    let (reports, answers) = acknowledgements(&mut net);
    // A worker whose regular Report is on its way sends another regular one.
    assert!(
        (9..=10).contains(&reports.len()) && answers.is_empty(),
        "{} and {}",
        reports.len(),
        answers.len()
    );
    assert!(
        (10..=15).contains(&pushes),
        "{pushes} datagrams: one push to each worker, and answers to regular Reports"
    );
    // The core member learns of a tombstone that it does not push.
    net.run(ms(10_000));
    let gone = crate::gossip::testing::tombstone(&net.full, CLUSTER, "gone", 1);
    let now = net.now;
    net.nodes
        .get_mut(&1)
        .unwrap()
        .exchange
        .merge(now, &gone)
        .unwrap();
    net.captured = Some(Vec::new());
    net.change(1, |record| record.apiserver = Some(ApiserverState::Ready));
    net.run(ms(150));
    let (reports, answers) = acknowledgements(&mut net);
    assert!(
        (9..=10).contains(&reports.len()) && answers.len() == reports.len(),
        "{} and {}",
        reports.len(),
        answers.len()
    );
    assert!(
        (2..=11)
            .all(|host| net.exchange(host).catalog.digest() == net.exchange(1).catalog.digest())
    );
}

#[test]
fn a_push_of_what_workers_know_already_is_not_repeated() {
    let mut net = Net::cluster(1, 10);
    net.run(ms(10_000));
    net.captured = Some(Vec::new());
    let now = net.now;
    net.nodes
        .get_mut(&1)
        .unwrap()
        .exchange
        .push_view(now, [node(1)].into());
    net.run(ms(2_000));
    let sent = net
        .captured
        .take()
        .unwrap()
        .iter()
        .filter(|sent| sent.from == addr(1))
        .count();
    assert!(
        (10..=30).contains(&sent),
        "{sent} datagrams: one push to each worker, and answers to regular Reports"
    );
}

#[test]
fn a_lost_acknowledgement_is_repeated() {
    let mut net = Net::cluster(1, 1);
    net.run(ms(10_000));
    net.change(1, |record| {
        record.apiserver = Some(ApiserverState::NotReady);
    });
    net.run(DELAY + DELAY / 2);
    assert!(net.knows(2, 1));
    // The acknowledgement is on its way.
    net.lose_all();
    net.captured = Some(Vec::new());
    net.run(ms(1_500));
    let sent = net.captured.take().unwrap();
    let cipher = DatagramCipher::new(&net.reader, CLUSTER);
    let is_push = |sent: &&Datagram| {
        let opened = cipher.open(&sent.bytes).unwrap();
        opened.kind == DatagramKind::Update
            && Update::decode(&opened.plaintext).unwrap().echo == UNSET
    };
    assert_eq!(
        sent.iter().filter(is_push).count(),
        1,
        "the push is repeated once, and acknowledged again"
    );
}

#[test]
fn further_changes_do_not_restart_the_repetitions_to_a_silent_worker() {
    let mut net = Net::cluster(1, 2);
    net.run(ms(5_000));
    net.cut.push((1, 2));
    net.captured = Some(Vec::new());
    for state in [ApiserverState::NotReady, ApiserverState::Ready].repeat(5) {
        net.change(1, |record| record.apiserver = Some(state));
        net.run(ms(1_000));
    }
    let pushes = net
        .captured
        .take()
        .unwrap()
        .iter()
        .filter(|sent| (sent.from, sent.to) == (addr(1), addr(2)))
        .count();
    assert!((13..=13 + 9).contains(&pushes), "{pushes}");
}

#[test]
fn workers_learn_from_the_core_that_a_core_member_is_gone() {
    let mut net = Net::cluster(3, 10);
    net.run(ms(5_000));
    net.nodes.get_mut(&2).unwrap().up = false;
    net.chitchat();
    let took = net
        .run_until(ms(5_000), |net| (4..=13).all(|host| !net.sees(host, 2)))
        .unwrap();
    assert!(took <= ms(300), "{took:?}");
    net.nodes.get_mut(&2).unwrap().up = true;
    net.chitchat();
    let back = net.run_until(ms(40_000), |net| (4..=13).all(|host| net.sees(host, 2)));
    assert!(back.is_some());
}

#[test]
fn a_core_member_that_answers_stays_live_though_others_miss_it() {
    let mut net = Net::cluster(3, 1);
    net.run(ms(5_000));
    // The other core members do not reach it, the worker does.
    let now = net.now;
    for host in [1, 3] {
        let others = [1, 2, 3]
            .into_iter()
            .filter(|other| *other != host)
            .map(|other| {
                let live = other != 2;
                (
                    node(other),
                    CoreMember {
                        generation: 1,
                        addr: addr(other),
                        live,
                        heartbeat: 1,
                        heard: None,
                        observations: Vec::new(),
                        info: None,
                        verdict: None,
                        has_namesake: false,
                    },
                )
            });
        let core = others.collect();
        net.nodes
            .get_mut(&host)
            .unwrap()
            .exchange
            .set_core(now, core, false);
    }
    net.run(ms(500));
    assert!(net.sees(4, 2));
    net.run(ms(60_000));
    assert!(net.sees(4, 2));
}

#[test]
fn a_core_member_that_only_one_worker_cannot_reach_stays_live() {
    let mut net = Net::cluster(3, 2);
    net.run(ms(5_000));
    net.cut.push((4, 2));
    net.run(ms(60_000));
    assert_eq!(net.exchange(4).reporter.unreachable(), [node(2)]);
    assert!(net.sees(4, 2));
    // The worker gets its new record from the other core members.
    net.change(2, |record| {
        record.apiserver = Some(ApiserverState::NotReady);
    });
    net.chitchat();
    let took = net.run_until(ms(5_000), |net| net.knows(4, 2)).unwrap();
    assert!(took <= ms(300), "{took:?}");
}

#[test]
fn a_crash_of_the_only_core_member_is_detected_within_8_s() {
    let mut net = Net::cluster(1, 3);
    net.run(ms(5_000));
    net.nodes.get_mut(&1).unwrap().up = false;
    let took = net.run_until(ms(20_000), |net| {
        (2..=4).all(|host| !net.exchange(host).reporter.answers(node(1)))
    });
    assert!(took.unwrap() <= ms(4_800 + 3_100), "{took:?}");
}

#[test]
fn a_restarted_core_member_pushes_to_its_former_workers_at_once() {
    let mut net = Net::cluster(3, 200);
    net.run(ms(5_000));
    let stored = net.saved_state(1);
    net.nodes.get_mut(&1).unwrap().up = false;
    net.start_core(1, 2, &[]);
    let now = net.now;
    net.nodes
        .get_mut(&1)
        .unwrap()
        .exchange
        .restore(now, &stored);
    // As in an agent, the stored workers are there before the record is published.
    net.change(1, |record| {
        record.apiserver = Some(ApiserverState::NotReady);
    });
    let all_know = |net: &Net| (4..=203).all(|host| net.knows(host, 1));
    let took = net.run_until(ms(5_000), all_know).unwrap();
    assert!(took <= ms(100), "{took:?}");
    net.run(ms(3_000));
    assert_eq!(
        net.exchange(1).workers.former().count(),
        0,
        "all have reported since"
    );
    net.change(1, |record| record.apiserver = Some(ApiserverState::Ready));
    assert!(net.run_until(ms(5_000), all_know).unwrap() <= ms(100));
}

fn observation(endpoint: EndpointTag, state: HealthState) -> Observation {
    Observation {
        endpoint,
        rtt: Some(ms(1)),
        state,
        connections: 0,
    }
}

#[test]
fn a_new_endpoint_is_reported_when_it_has_been_probed_and_not_before() {
    let mut net = Net::cluster(1, 1);
    net.run(ms(20_000));
    for (state, is_reported) in [(HealthState::Unverified, false), (HealthState::Ready, true)] {
        // The next regular Report is then seconds away.
        let sent = net.nodes[&2].sent;
        net.run_until(ms(10_000), |net| net.nodes[&2].sent > sent);
        let sent = net.nodes[&2].sent;
        let health = LocalHealth {
            observations: vec![observation(endpoint(9).tag(), state)],
            ..LocalHealth::default()
        };
        let worker = net.nodes.get_mut(&2).unwrap();
        worker.exchange.publish(net.now, health);
        net.run(ms(1_500));
        assert_eq!(net.nodes[&2].sent > sent, is_reported, "{state:?}");
    }
}

#[test]
fn invented_and_flapping_endpoints_are_not_pushed_each_time() {
    let mut net = Net::cluster(1, 20);
    net.run(ms(20_000));
    let sent = net.nodes[&1].sent;
    net.run(ms(20_000));
    let usual = net.nodes[&1].sent - sent;
    let sent = net.nodes[&1].sent;
    for round in 0..20_u32 {
        let state = if round % 2 == 0 {
            HealthState::Down
        } else {
            HealthState::Ready
        };
        for thief in [4, 5] {
            let invented = (0..15)
                .map(|n| observation(EndpointTag(1_000 + 100 * round + n), HealthState::Down));
            net.observe(
                thief,
                invented
                    .chain([observation(endpoint(1).tag(), state)])
                    .collect(),
            );
        }
        net.run(ms(1_000));
    }
    let more = net.nodes[&1].sent - sent;
    // There are answers to two more Reports a second, and two or three pushes.
    assert!(more < 4 * usual, "{more} bytes, and {usual} usually");
}

#[test]
fn workers_that_expire_during_a_push_leave_nothing_behind() {
    let mut net = Net::cluster(1, 150);
    net.change(1, |record| {
        record.apiserver = Some(ApiserverState::NotReady);
    });
    net.nodes.retain(|host, _| *host == 1);
    let now = net.now;
    let exchange = &mut net.nodes.get_mut(&1).unwrap().exchange;
    exchange.tick(now);
    let unconfirmed = |exchange: &Exchange| {
        (2..=151)
            .filter(|host| exchange.workers.unconfirmed_pushes(addr(*host)) > 0)
            .count()
    };
    assert!(unconfirmed(exchange) >= 140);
    assert!(exchange.workers.expire(now + ms(100_000)));
    net.run(ms(5_000));
    assert_eq!(unconfirmed(net.exchange(1)), 0);
}
