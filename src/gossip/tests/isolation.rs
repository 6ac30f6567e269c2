//! Reports of an isolation and its cause.

use std::time::Duration;

use super::super::testing::{Lan, Machine, Node, at};
use crate::engine::event::Role;
use crate::gossip::crypto::Keyring;

const SECOND: Duration = Duration::from_secs(1);

fn told(node: &Node, what: &str) -> bool {
    let notes = node.gossip.notes();
    node.gossip.stats().isolated.get() == 1 && notes.len() == 1 && notes[0].contains(what)
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_worker_with_another_key_reports_its_isolation_within_12_s() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let cp = Machine::new(&lan, 1, Role::ControlPlane);
    let _cp = cp.start(&keyring, &[]);
    let mut worker = Machine::new(&lan, 9, Role::Worker).start(&Keyring::random(), &[at(1)]);
    worker.idle(9 * SECOND).await;
    assert_eq!(worker.gossip.notes(), Vec::<String>::new());
    worker
        .until(3 * SECOND, "the report", |node| {
            told(node, "nothing arrives")
        })
        .await;
    worker.gossip.set_keyring(keyring);
    worker
        .until(7 * SECOND, "it is over", |node| {
            node.gossip.notes().is_empty()
        })
        .await;
    assert_eq!(worker.gossip.stats().isolated.get(), 0);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn core_members_with_different_keys_name_each_others_key() {
    let lan = Lan::default();
    let keyrings = [Keyring::random(), Keyring::random()];
    let start = |host: u8, keyring| {
        Machine::new(&lan, host, Role::ControlPlane).start(keyring, &[at(1), at(2)])
    };
    let mut nodes = [start(1, &keyrings[0]), start(2, &keyrings[1])];
    for (node, other) in nodes.iter_mut().zip([&keyrings[1], &keyrings[0]]) {
        let key = format!("use the unknown key {}", other.key_ids()[0]);
        node.until(13 * SECOND, "the report names the other key", |node| {
            told(node, &key)
        })
        .await;
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn core_members_of_different_clusters_report_it() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let mut one = Machine::new(&lan, 1, Role::ControlPlane).start(&keyring, &[at(2)]);
    let other = Machine::new(&lan, 2, Role::ControlPlane);
    let mut settings = other.settings(&keyring, &[at(1)]);
    settings.cluster = "another".to_owned();
    let mut other = other.start_with(settings);
    for node in [&mut one, &mut other] {
        node.until(13 * SECOND, "the report names the cluster", |node| {
            told(node, "although the key")
        })
        .await;
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_node_whose_only_seed_is_itself_reports_it() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    for role in [Role::ControlPlane, Role::Worker] {
        let mut node = Machine::new(&lan, 1, role).start(&keyring, &[at(1)]);
        node.until(13 * SECOND, "the report", |node| {
            told(node, "this node itself")
        })
        .await;
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_single_control_plane_without_seeds_reports_no_isolation() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let mut node = Machine::new(&lan, 1, Role::ControlPlane).start(&keyring, &[]);
    node.idle(60 * SECOND).await;
    assert_eq!(
        (node.gossip.notes(), node.gossip.stats().isolated.get()),
        (Vec::new(), 0)
    );
}
