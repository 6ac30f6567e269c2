//! Generations and name conflicts.

use std::time::Duration;

use super::super::testing::{Lan, Machine, Node, at};
use crate::engine::endpoint::Endpoint;
use crate::engine::event::Role;
use crate::gossip::crypto::Keyring;

const SECOND: Duration = Duration::from_secs(1);

fn generation(node: &Node) -> u64 {
    node.gossip.state.exchange().me().generation
}

async fn started(machine: &Machine, keyring: &Keyring) -> Node {
    let mut node = machine.start(keyring, &[at(1)]);
    node.until(SECOND, "an address", |node| {
        node.gossip.advertised().is_some()
    })
    .await;
    node
}

#[tokio::test(crate = "lab::virtual_time")]
async fn generations_grow_even_if_the_clock_or_the_disk_fails() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let machine = Machine::new(&lan, 1, Role::Worker);
    let first = generation(&started(&machine, &keyring).await);
    assert_eq!(
        machine.disk.file("generation").unwrap(),
        format!("{first}\n").as_bytes()
    );
    // The clock goes back by years.
    *machine.wall.date.lock().unwrap() = Duration::from_secs(1_000);
    let second = generation(&started(&machine, &keyring).await);
    assert_eq!(second, first + 1);
    // The file is damaged, and the clock is right.
    machine.disk.put("generation", b"\xff\xfe".to_vec());
    *machine.wall.date.lock().unwrap() = Duration::from_secs(1_900_000_000);
    let third = generation(&started(&machine, &keyring).await);
    assert!(third > second);
    *machine.disk.full.lock().unwrap() = true;
    let fourth = generation(&started(&machine, &keyring).await);
    assert!(fourth > third, "a node starts with a full disk");
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_node_without_disk_and_clock_starts_above_its_former_generation() {
    for host in [2, 22] {
        returns_without_disk_and_clock(host).await;
    }
}

async fn returns_without_disk_and_clock(host: u8) {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let (one, two) = (
        Machine::new(&lan, 1, Role::ControlPlane),
        Machine::new(&lan, 2, Role::ControlPlane),
    );
    let mut first = one.start(&keyring, &[]);
    let second = two.start(&keyring, &[at(1)]);
    first
        .until(5 * SECOND, "node 2", |node| node.sees("node-2"))
        .await;
    let before = generation(&second);
    drop(second);
    first.idle(3 * SECOND).await;
    let mut anew = Machine::new(&lan, host, Role::ControlPlane);
    anew.name = two.name;
    *anew.wall.date.lock().unwrap() = Duration::from_secs(5);
    let mut state = anew.state();
    state.endpoints = vec!["10.0.0.22:6443".parse().unwrap()];
    let again = Node::start(&anew.world(), anew.settings(&keyring, &[at(1)]), state);
    let new = |node: &Node| {
        node.sees("node-2")
            && node.record("node-2").unwrap().endpoints
                == [Endpoint::from(
                    "10.0.0.22:6443".parse::<std::net::SocketAddr>().unwrap(),
                )]
    };
    first.until(15 * SECOND, "its new endpoint", new).await;
    assert!(generation(&again) > before);
    assert_eq!(again.gossip.stats().name_conflict.get(), 0);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_name_conflict_is_reported_on_both_machines_until_it_is_over() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let one = Machine::new(&lan, 1, Role::ControlPlane);
    let (two, mut three) = (
        Machine::new(&lan, 2, Role::ControlPlane),
        Machine::new(&lan, 3, Role::ControlPlane),
    );
    three.name = "node-2".to_owned();
    let mut first = one.start(&keyring, &[]);
    let mut second = two.start(&keyring, &[at(1)]);
    second.idle(5 * SECOND).await;
    let mut third = three.start(&keyring, &[at(1)]);
    let conflict = |ours, theirs| {
        let text = format!("this one at {}, the other at {}", at(ours), at(theirs));
        move |node: &Node| node.gossip.notes().iter().any(|note| note.contains(&text))
    };
    let took = second
        .until(10 * SECOND, "node 2 reports the conflict", conflict(2, 3))
        .await;
    third
        .until(
            10 * SECOND - took,
            "node 3 reports the conflict",
            conflict(3, 2),
        )
        .await;
    let generations = (generation(&second), generation(&third));
    first.idle(60 * SECOND).await;
    second.catch_up();
    third.catch_up();
    assert_eq!(
        (generation(&second), generation(&third)),
        generations,
        "no war"
    );
    assert_eq!(
        (
            second.gossip.stats().name_conflict.get(),
            third.gossip.stats().name_conflict.get()
        ),
        (1, 1)
    );
    assert!(second.sees("node-1") && third.sees("node-1") && first.sees("node-2"));
    let mut worker = Machine::new(&lan, 9, Role::Worker).start(&keyring, &[at(1)]);
    worker
        .until(SECOND, "the endpoints of both machines", |node| {
            node.knows(&[&two, &three])
        })
        .await;
    drop(third);
    second
        .until(60 * SECOND, "it is over", |node| {
            node.gossip.notes().is_empty()
        })
        .await;
    assert_eq!(second.gossip.stats().name_conflict.get(), 0);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_seed_may_have_itself_in_its_list_of_seeds() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let machines = [1, 2, 3].map(|host| {
        Machine::new(
            &lan,
            host,
            if host == 1 {
                Role::ControlPlane
            } else {
                Role::Worker
            },
        )
    });
    let mut nodes: Vec<Node> = machines
        .iter()
        .map(|machine| machine.start(&keyring, &[at(1), at(2), at(3)]))
        .collect();
    for node in &mut nodes {
        node.until(5 * SECOND, "all three", |node| node.cluster_size == 3)
            .await;
        assert_eq!(node.gossip.stats().name_conflict.get(), 0);
    }
}
