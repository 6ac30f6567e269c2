//! Control planes that an administrator removes from the cluster.

use std::time::Duration;

use super::super::TaskSignal;
use super::super::testing::{CLUSTER, Lan, Machine, Node, at};
use crate::engine::Event;
use crate::engine::endpoint::NodeId;
use crate::engine::event::Role;
use crate::gossip::SubmitError;
use crate::gossip::crypto::Keyring;
use crate::gossip::wire::{Item, Removal};

const SECOND: Duration = Duration::from_secs(1);

fn generation(node: &Node) -> u64 {
    node.gossip.state.exchange().me().generation
}

fn removal(keyring: &Keyring, name: &str, generation: u64) -> Vec<u8> {
    Item::Removal(Removal {
        name: name.to_owned(),
        generation,
    })
    .sign(keyring, CLUSTER)
    .unwrap()
    .bytes
    .to_vec()
}

fn machines(lan: &Lan) -> Vec<Machine> {
    (1..=5)
        .map(|host| {
            Machine::new(
                lan,
                host,
                if host <= 3 {
                    Role::ControlPlane
                } else {
                    Role::Worker
                },
            )
        })
        .collect()
}

async fn together(machines: &[Machine], keyring: &Keyring) -> Vec<Node> {
    let mut nodes: Vec<Node> = machines
        .iter()
        .map(|machine| machine.start(keyring, &[at(1)]))
        .collect();
    for node in &mut nodes {
        node.until(10 * SECOND, "all live", |node| {
            node.cluster_size as usize == machines.len()
        })
        .await;
    }
    nodes
}

fn is_gone(node: &Node, name: &str) -> bool {
    node.record(name).is_none()
        && node.all.contains(&Event::NodeRemoved {
            node: NodeId::of(name),
        })
        && node
            .gossip
            .members()
            .iter()
            .all(|member| member.name != name)
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_removal_ends_a_node_everywhere_from_any_node() {
    // The removal enters at a core member, or at a worker.
    for entry in [0, 3] {
        let (lan, keyring) = (Lan::default(), Keyring::random());
        let machines = machines(&lan);
        let mut nodes = together(&machines, &keyring).await;
        let dead = nodes.remove(2);
        let up_to = generation(&dead);
        drop(dead);
        nodes[0].idle(10 * SECOND).await;
        let entry = if entry == 3 { 2 } else { entry };
        let taken = nodes[entry]
            .gossip
            .forget(&removal(&keyring, "node-3", up_to))
            .unwrap();
        assert!(taken.is_new && taken.name == "node-3");
        for node in &mut nodes {
            node.until(2 * SECOND, "it is removed", |node| is_gone(node, "node-3"))
                .await;
        }
        for node in &mut nodes {
            node.idle(60 * SECOND).await;
            assert!(is_gone(node, "node-3"));
            assert_eq!(node.cluster_size, 4);
        }
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_core_member_that_was_away_or_lost_its_disk_learns_of_a_removal() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let machines = machines(&lan);
    let mut nodes = together(&machines, &keyring).await;
    let up_to = generation(&nodes[2]);
    nodes[1].idle(40 * SECOND).await;
    // Node 3 has ended, node 2 is down, and no worker runs.
    nodes.truncate(1);
    nodes[0].idle(10 * SECOND).await;
    nodes[0]
        .gossip
        .forget(&removal(&keyring, "node-3", up_to))
        .unwrap();
    nodes[0]
        .until(SECOND, "it is removed", |node| is_gone(node, "node-3"))
        .await;
    let mut away = machines[1].start(&keyring, &[at(1)]);
    away.until(5 * SECOND, "the node that was down", |node| {
        node.sees("node-1") && is_gone(node, "node-3")
    })
    .await;
    drop(away);
    machines[1].lose_disk();
    let mut without_disk = machines[1].start(&keyring, &[at(1)]);
    without_disk
        .until(5 * SECOND, "the node without its disk", |node| {
            node.sees("node-1") && is_gone(node, "node-3")
        })
        .await;
    // Now the other node can learn of the removal only from this one.
    drop(nodes);
    machines[0].lose_disk();
    let mut last = machines[0].start(&keyring, &[at(2)]);
    last.until(10 * SECOND, "the other node", |node| {
        node.sees("node-2") && is_gone(node, "node-3")
    })
    .await;
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_restarted_node_returns_after_its_removal() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let machines = machines(&lan);
    let mut nodes = together(&machines, &keyring).await;
    let up_to = generation(&nodes[2]);
    nodes[0]
        .gossip
        .forget(&removal(&keyring, "node-3", up_to))
        .unwrap();
    let mut removed = nodes.remove(2);
    for node in &mut nodes {
        node.until(2 * SECOND, "it is removed although it runs", |node| {
            is_gone(node, "node-3")
        })
        .await;
        node.idle(20 * SECOND).await;
        assert!(is_gone(node, "node-3"), "it stays silent");
        assert_eq!(node.cluster_size, 4);
    }
    removed.idle(SECOND).await;
    assert_eq!(
        removed
            .gossip
            .forget(&removal(&keyring, "node-1", generation(&nodes[0]))),
        Err(SubmitError::NotRunning)
    );
    drop(removed);
    // Its clock went back, and the file with its generation is lost.
    *machines[2].wall.date.lock().unwrap() = SECOND;
    machines[2].disk.put("generation", Vec::new());
    let again = machines[2].start(&keyring, &[at(1)]);
    for node in &mut nodes {
        let back = |node: &Node| node.record("node-3").is_some() && node.sees("node-3");
        node.until(10 * SECOND, "it is back", back).await;
        assert_eq!(node.record("node-3").unwrap().endpoints.len(), 1);
    }
    assert!(generation(&again) > up_to);
    // A worker that starts now learns that the node has returned.
    let mut worker = Machine::new(&lan, 9, Role::Worker).start(&keyring, &[at(4)]);
    worker
        .until(5 * SECOND, "a new worker", |node| {
            node.record("node-3").is_some()
        })
        .await;
    worker.idle(60 * SECOND).await;
    assert!(worker.record("node-3").is_some());
    assert_eq!(
        nodes[0].gossip.forget(&removal(&keyring, "node-3", up_to)),
        Err(SubmitError::Outdated)
    );
    nodes[0].idle(30 * SECOND).await;
    assert!(
        nodes[0].record("node-3").is_some(),
        "its old removal has no effect"
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn the_removal_of_a_later_machine_with_the_same_name_ends_no_node() {
    // A core member, and a worker.
    for (index, name) in [(2, "node-3"), (3, "node-4")] {
        let (lan, keyring) = (Lan::default(), Keyring::random());
        let machines = machines(&lan);
        let mut nodes = together(&machines, &keyring).await;
        let later = generation(&nodes[index]) + 7_200_000;
        nodes[0]
            .gossip
            .forget(&removal(&keyring, name, later))
            .unwrap();
        nodes[0].idle(60 * SECOND).await;
        assert!(generation(&nodes[index]) > later, "{name}");
        assert_eq!(nodes[0].cluster_size, 5, "{name}");
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_removed_node_whose_task_panics_stays_away() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let machines = machines(&lan);
    let mut nodes = together(&machines, &keyring).await;
    nodes[0]
        .gossip
        .forget(&removal(&keyring, "node-3", generation(&nodes[2])))
        .unwrap();
    nodes[0]
        .until(2 * SECOND, "it is removed although it runs", |node| {
            is_gone(node, "node-3")
        })
        .await;
    nodes[2].idle(SECOND).await;
    nodes[2].gossip.signal(TaskSignal::Panic);
    nodes[2].idle(30 * SECOND).await;
    assert_eq!(nodes[2].gossip.task().panics(), 1, "the task was restarted");
    assert!(
        nodes[2]
            .gossip
            .notes()
            .iter()
            .any(|note| note.contains("was removed"))
    );
    for place in [0, 1, 3] {
        nodes[place].catch_up();
        assert!(
            is_gone(&nodes[place], "node-3"),
            "a panic does not bring it back"
        );
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_restarted_worker_remembers_removals() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let machines = machines(&lan);
    let mut nodes = together(&machines, &keyring).await;
    let up_to = generation(&nodes[2]);
    nodes.remove(2);
    nodes[0].idle(10 * SECOND).await;
    nodes[2]
        .gossip
        .forget(&removal(&keyring, "node-3", up_to))
        .unwrap();
    nodes[2].idle(SECOND).await;
    drop(nodes);
    let mut alone = machines[3].start(&keyring, &[]);
    alone
        .until(5 * SECOND, "the stored removal", |node| {
            is_gone(node, "node-3") && node.record("node-1").is_some()
        })
        .await;
}
