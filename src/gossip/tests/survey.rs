//! What a core member learns of all nodes.

use std::time::Duration;

use super::super::testing::{Lan, Machine, Node, at};
use crate::engine::event::Role;
use crate::engine::verdict::Level;
use crate::gossip::crypto::Keyring;

const SECOND: Duration = Duration::from_secs(1);

/// Two core members and a worker that know each other.
async fn cluster() -> ([Machine; 3], Keyring, Vec<Node>) {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let roles = [
        (1, Role::ControlPlane),
        (2, Role::ControlPlane),
        (3, Role::Worker),
    ];
    let machines = roles.map(|(host, role)| Machine::new(&lan, host, role));
    let start = |machine: &Machine| machine.start(&keyring, &[at(1)]);
    let mut nodes: Vec<Node> = machines.iter().map(start).collect();
    nodes[0].idle(10 * SECOND).await;
    (machines, keyring, nodes)
}

fn verdicts(node: &Node) -> Vec<Option<Level>> {
    (node.gossip).survey(|survey| survey.nodes.iter().map(|node| node.verdict).collect())
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_changed_verdict_reaches_the_core_before_the_next_regular_report() {
    let (_machines, _, mut nodes) = cluster().await;
    for level in Level::ALL {
        for node in &nodes {
            node.gossip.set_verdict(level);
        }
        nodes[0].idle(SECOND + SECOND / 2).await;
        assert_eq!(verdicts(&nodes[0]), [Some(level); 3]);
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_node_that_stops_is_away_at_once_and_listed_once() {
    let (machines, keyring, mut nodes) = cluster().await;
    let away = |node: &Node| -> Vec<bool> {
        (node.gossip).survey(|survey| survey.nodes.iter().map(|one| one.away.is_some()).collect())
    };
    assert_eq!(away(&nodes[0]), [false; 3]);
    for node in nodes.split_off(1) {
        node.gossip.leave().await;
    }
    assert_eq!(away(&nodes[0]), [false, true, true]);
    *machines[2].ip.lock() = Some(at(9).ip());
    let _moved = machines[2].start(&keyring, &[at(1)]);
    nodes[0].idle(3 * SECOND).await;
    assert_eq!(away(&nodes[0]), [false, true, false]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_restarted_core_member_awaits_its_workers() {
    let (machines, keyring, mut nodes) = cluster().await;
    let counts = |node: &Node| (node.gossip).survey(|survey| (survey.nodes.len(), survey.awaited));
    nodes.remove(0).gossip.leave().await;
    nodes.pop();
    let mut again = machines[0].start(&keyring, &[at(2)]);
    again.idle(3 * SECOND).await;
    assert_eq!(counts(&again), (2, 1));
    let _worker = machines[2].start(&keyring, &[at(1)]);
    again.idle(3 * SECOND).await;
    assert_eq!(counts(&again), (3, 0));
}
