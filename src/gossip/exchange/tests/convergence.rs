//! How fast nodes find the core, and how the core recovers what it lost.

use super::*;
use crate::engine::event::HealthState;
use crate::gossip::wire::Item;

#[test]
fn a_worker_with_one_seed_knows_the_core_within_100_ms() {
    let mut net = Net::cluster(3, 0);
    net.start_worker(9, 1, &[2]);
    let all = |net: &Net| (1..=3).all(|core| net.knows(9, core) && net.sees(9, core));
    let took = net.run_until(ms(2_000), all).unwrap();
    assert!(took <= ms(100), "{took:?}");
}

#[test]
fn with_a_worker_as_seed_a_node_knows_the_core_within_200_ms() {
    let mut net = Net::cluster(3, 2);
    net.start_worker(9, 1, &[5]);
    let took = net
        .run_until(ms(2_000), |net| {
            (1..=3).all(|core| net.knows(9, core) && net.sees(9, core))
        })
        .unwrap();
    assert!(took <= ms(200), "{took:?}");
}

#[test]
fn workers_that_start_before_the_core_know_it_within_6_s() {
    let mut net = Net::new();
    for host in 4..=8 {
        net.start_worker(host, 1, &[1, 2]);
    }
    net.run(ms(60_000));
    for host in 1..=3 {
        net.start_core(host, 1, &[]);
    }
    net.chitchat();
    let took = net
        .run_until(ms(10_000), |net| {
            (4..=8).all(|host| (1..=3).all(|core| net.knows(host, core)))
        })
        .unwrap();
    assert!(took <= ms(6_000), "{took:?}");
}

#[test]
fn a_core_member_without_its_disk_learns_of_the_core_from_workers() {
    let mut net = Net::cluster(3, 4);
    // The other two are down, so only workers know their records.
    net.start_core(1, 2, &[]);
    for gone in [2, 3] {
        net.nodes.get_mut(&gone).unwrap().up = false;
    }
    let took = net
        .run_until(ms(10_000), |net| net.knows(1, 2) && net.knows(1, 3))
        .unwrap();
    assert!(took <= ms(6_000), "{took:?}");
}

#[test]
fn a_dead_core_member_does_not_hide_that_another_one_has_moved() {
    let mut net = Net::cluster(3, 3);
    net.nodes.get_mut(&2).unwrap().up = false;
    net.chitchat();
    // Workers ask it four times before it counts as unreachable.
    net.run(ms(3_500));
    net.nodes.get_mut(&1).unwrap().up = false;
    let record = net.nodes[&1].record.clone().unwrap();
    let moved = Item::Record(Record {
        generation: 2,
        gossip: vec![addr(9)],
        ..record
    })
    .sign(&net.full, CLUSTER)
    .unwrap();
    let now = net.now;
    net.nodes
        .get_mut(&3)
        .unwrap()
        .exchange
        .merge(now, &moved.bytes)
        .unwrap();
    net.chitchat();
    let generation = |net: &Net, host| {
        net.exchange(host)
            .catalog
            .record(node(1))
            .map(|record| record.generation)
    };
    let took = net
        .run_until(ms(20_000), |net| {
            (4..=6).all(|host| generation(net, host) == Some(2))
        })
        .unwrap();
    assert!(took <= ms(1_000), "{took:?}");
}

#[test]
fn an_unreachable_core_member_is_live_again_when_it_answers_a_search() {
    let mut net = Net::cluster(1, 1);
    net.cut.push((2, 1));
    net.run(ms(15_000));
    assert!(!net.sees(2, 1));
    net.cut.clear();
    let took = net.run_until(ms(60_000), |net| net.sees(2, 1)).unwrap();
    assert!(took <= ms(2_000), "{took:?}");
}

#[test]
fn a_core_member_learns_that_it_has_signed_a_newer_record() {
    let mut net = Net::cluster(2, 2);
    net.change(1, |record| record.version = 500);
    net.run(ms(1_000));
    // Its state directory was restored from a backup.
    net.start_core(1, 1, &[]);
    assert!(
        net.run_until(ms(10_000), |net| net.exchange(1).me.generation_floor == 1)
            .is_some(),
        "its next generation is above 1"
    );
}

#[test]
fn what_workers_report_is_in_every_view() {
    let mut net = Net::cluster(2, 4);
    let observation = |state, connections| Observation {
        endpoint: endpoint(1).tag(),
        rtt: Some(ms(3)),
        state,
        connections,
    };
    for host in 3..=6 {
        net.observe(
            host,
            vec![observation(
                if host < 5 {
                    HealthState::Down
                } else {
                    HealthState::Ready
                },
                10,
            )],
        );
    }
    let told = |net: &Net| {
        net.hosts().iter().all(|host| {
            let summary = net.exchange(*host).summarizer.summary();
            summary.cluster_size == 6
        })
    };
    let took = net.run_until(ms(20_000), told).unwrap();
    assert!(took <= ms(8_000), "{took:?}");
    net.start_worker(7, 1, &[1]);
    net.run(ms(1_000));
    assert!(
        net.exchange(7)
            .summarizer
            .summary()
            .priors
            .contains_key(&endpoint(1).tag()),
        "a new worker gets the round trips of the others"
    );
}

#[test]
fn an_idle_worker_sends_at_most_140_bytes_a_second() {
    let mut net = Net::cluster(3, 2);
    let observation = |n: usize| Observation {
        endpoint: endpoint(n).tag(),
        rtt: Some(ms(1)),
        state: HealthState::Ready,
        connections: 3,
    };
    net.observe(4, (1..=4).map(observation).collect());
    net.run(ms(10_000));
    let before = net.nodes[&4].sent;
    net.run(ms(600_000));
    let rate = (net.nodes[&4].sent - before) as f64 / 600.0;
    assert!(rate <= 140.0, "{rate}");
}

#[test]
fn a_worker_learns_within_1_s_that_it_runs_from_a_snapshot() {
    let mut net = Net::cluster(3, 1);
    net.run(ms(60_000));
    net.start_worker(4, 1, &[1]);
    assert!(
        net.run_until(ms(1_000), |net| net.exchange(4).me.generation_floor == 1)
            .is_some(),
        "its next generation is above 1"
    );
}

#[test]
fn two_nodes_that_cannot_agree_do_not_report_without_end() {
    let mut net = Net::cluster(3, 1);
    net.run(ms(10_000));
    // It runs with an old disk, and this test starts no higher generation for it.
    net.start_core(3, 0, &[]);
    net.chitchat();
    let before = net.nodes[&4].sent;
    net.run(ms(10_000));
    let rate = (net.nodes[&4].sent - before) / 10;
    assert!(rate < 3_000, "{rate} bytes a second");
}

#[test]
fn outdated_addresses_hide_no_seed_and_give_way_to_new_ones() {
    let mut net = Net::cluster(1, 2);
    net.start_worker(9, 1, &[1]);
    net.nodes
        .get_mut(&9)
        .unwrap()
        .exchange
        .reporter
        .learn_addresses(&(100..200).map(addr).collect::<Vec<_>>());
    assert!(net.run_until(ms(100), |net| net.knows(9, 1)).is_some());
    net.run(ms(1_000));
    assert!(net.exchange(9).known_addresses().contains(&addr(2)));
}
