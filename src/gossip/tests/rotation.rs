//! Key rotation.

use std::time::Duration;

use super::super::testing::{Lan, Machine, Node, at};
use crate::engine::Event;
use crate::engine::event::Role;
use crate::gossip::crypto::Keyring;

const SECOND: Duration = Duration::from_secs(1);

async fn together(machines: &[Machine], keyring: &Keyring) -> Vec<Node> {
    let mut nodes: Vec<Node> = machines.iter().map(|machine| machine.start(keyring, &[at(1)])).collect();
    for node in &mut nodes {
        node.until(5 * SECOND, "all live", |node| node.cluster_size as usize == machines.len()).await;
    }
    nodes
}

#[tokio::test(start_paused = true)]
async fn a_key_rotation_node_by_node_loses_no_member() {
    let lan = Lan::default();
    let machines = [1, 2, 3].map(|host| Machine::new(&lan, host, Role::ControlPlane));
    let first = Keyring::random();
    let added = Keyring::append(first.to_text().as_bytes()).unwrap().text;
    let promoted = Keyring::promote(added.as_bytes(), None).unwrap().text;
    let retired = Keyring::remove(promoted.as_bytes(), first.key_ids()[0]).unwrap().text;
    let mut nodes = together(&machines, &first).await;
    for text in [added, promoted, retired] {
        let keyring = Keyring::parse(text.as_bytes()).unwrap();
        for place in 0..3 {
            nodes[place].gossip.reload(keyring.clone(), Vec::new());
            for node in &mut nodes {
                let told = node.all.len();
                node.idle(4 * SECOND).await;
                let lost = node.all[told..].iter().any(|heard| matches!(heard, Event::ClusterSize(_)));
                assert!(!lost && node.cluster_size == 3);
            }
        }
    }
}
