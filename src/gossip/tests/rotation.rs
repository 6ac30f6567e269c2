//! Key rotation.

use std::time::Duration;

use super::super::testing::{Lan, Machine, Node, at};
use crate::engine::Event;
use crate::engine::event::Role;
use crate::gossip::crypto::Keyring;

const SECOND: Duration = Duration::from_secs(1);

async fn together(machines: &[Machine], keyring: &Keyring) -> Vec<Node> {
    let mut nodes: Vec<Node> = machines
        .iter()
        .map(|machine| machine.start(keyring, &[at(1)]))
        .collect();
    for node in &mut nodes {
        node.until(5 * SECOND, "all live", |node| {
            node.cluster_size as usize == machines.len()
        })
        .await;
    }
    nodes
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_key_rotation_node_by_node_loses_no_member() {
    let lan = Lan::default();
    let machines = [1, 2, 3].map(|host| Machine::new(&lan, host, Role::ControlPlane));
    let first = Keyring::random();
    let mut nodes = together(&machines, &first).await;
    for keyring in first.rotation() {
        for place in 0..3 {
            nodes[place].gossip.set_keyring(keyring.clone());
            for node in &mut nodes {
                let told = node.all.len();
                node.idle(4 * SECOND).await;
                let lost = node.all[told..]
                    .iter()
                    .any(|heard| matches!(heard, Event::ClusterSize(_)));
                assert!(!lost && node.cluster_size == 3);
            }
        }
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_reload_with_the_same_keys_signs_no_new_record() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let machines = [
        Machine::new(&lan, 1, Role::ControlPlane),
        Machine::new(&lan, 2, Role::Worker),
    ];
    let mut nodes = together(&machines, &keyring).await;
    let before = nodes[1].record("node-1").unwrap().version;
    nodes[0]
        .gossip
        .set_keyring(Keyring::parse(keyring.to_text().as_bytes()).unwrap());
    nodes[1].idle(10 * SECOND).await;
    assert_eq!(nodes[1].record("node-1").unwrap().version, before);
}
