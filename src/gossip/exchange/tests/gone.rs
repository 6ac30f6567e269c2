//! Control-plane nodes that are gone are forgotten, and dead entries displace no live ones.

use super::agents::{Agents, DAY, HOUR, WORKERS};
use super::*;
use crate::gossip::DropReason;
use crate::gossip::wire::Item;

/// The record of a node that has never run in this test.
fn record_of(net: &Net, host: usize, generation: u64) -> Vec<u8> {
    let record = Record {
        name: name(host),
        generation,
        version: 1,
        role: Role::ControlPlane,
        agent: AgentState::Running,
        apiserver: None,
        endpoints: vec![endpoint(host)],
        gossip: vec![addr(host)],
    };
    Item::Record(record).sign(&net.full, CLUSTER).unwrap().bytes
}

fn merge_everywhere(net: &mut Net, item: &[u8]) {
    for node in net.nodes.values_mut() {
        node.exchange.merge(net.now, item).unwrap();
    }
}

fn all_list(cluster: &Agents, host: usize) -> bool {
    let mut others = cluster.running().into_iter().filter(|other| *other != host);
    others.all(|other| cluster.listed(other).contains(&node(host)))
}

#[test]
fn a_node_is_forgotten_after_a_day_although_all_agents_restart() {
    let mut cluster = Agents::new();
    cluster.delete(3);
    for _ in 0..2 {
        cluster.skip(11 * HOUR + HOUR / 2);
        for host in cluster.running() {
            cluster.restart(host);
        }
    }
    cluster.run(ms(3_000));
    assert!(all_list(&cluster, 3), "after 23 hours");
    cluster.skip(HOUR + HOUR / 10);
    assert!(cluster.lists_only_what_runs());
}

#[test]
fn a_node_stays_while_its_agent_or_its_apiserver_answers() {
    let mut cluster = Agents::new();
    cluster.node(2).up = false;
    cluster.apiservers.retain(|host| *host != 3);
    cluster.skip(2 * DAY);
    assert!(all_list(&cluster, 2) && all_list(&cluster, 3));
}

#[test]
fn a_node_stays_while_its_apiserver_answers_another_core_member() {
    let mut cluster = Agents::new();
    cluster.node(3).up = false;
    cluster.net.cut = vec![(1, 3)];
    cluster.skip(HOUR);
    cluster.skip(2 * DAY);
    assert!(cluster.net.exchange(1).catalog.tombstones().is_empty());
    assert!(all_list(&cluster, 3));
}

#[test]
fn eight_dead_members_do_not_displace_one_that_only_workers_hear() {
    let mut cluster = Agents::new();
    (4..12).for_each(|host| cluster.start(host, &[1]));
    cluster.run(ms(1_000));
    (4..12).for_each(|host| cluster.delete(host));
    cluster.run(ms(10_000));
    cluster.net.cut = cluster.apiservers.iter().map(|host| (*host, 20)).collect();
    cluster.start(20, &[]);
    let Exchange { catalog, me, .. } = cluster.net.exchange(20);
    let (record, generation) = (catalog.own().unwrap().clone(), me.generation);
    merge_everywhere(&mut cluster.net, &record);
    cluster.run(ms(30_000));
    assert_eq!(cluster.net.exchange(20).me.generation, generation);
    assert!(all_list(&cluster, 20));
}

#[test]
fn no_node_is_forgotten_while_no_apiserver_answers() {
    let mut cluster = Agents::new();
    cluster.delete(3);
    cluster.apiservers.clear();
    cluster.skip(2 * DAY);
    assert!(all_list(&cluster, 3));
}

#[test]
fn a_node_is_forgotten_if_another_one_has_its_address() {
    let mut cluster = Agents::new();
    let record = Record {
        name: name(9),
        ..cluster.node(3).record.clone().unwrap()
    };
    let former = Item::Record(record).sign(&cluster.net.full, CLUSTER);
    merge_everywhere(&mut cluster.net, &former.unwrap().bytes);
    cluster.skip(DAY);
    assert!(cluster.lists_only_what_runs());
}

#[test]
fn neither_a_returning_worker_nor_a_replay_brings_a_gone_node_back() {
    let mut cluster = Agents::new();
    let recorded = cluster.node(3).exchange.catalog.own().unwrap().clone();
    cluster.node(WORKERS[0]).up = false;
    cluster.delete(3);
    cluster.skip(30 * DAY);
    cluster.restart(WORKERS[0]);
    cluster.run(ms(2_000));
    merge_everywhere(&mut cluster.net, &recorded);
    cluster.run(ms(500));
    assert!(cluster.lists_only_what_runs());
}

#[test]
fn a_node_that_was_off_for_a_month_returns_by_itself() {
    let mut cluster = Agents::new();
    cluster.node(3).up = false;
    cluster.apiservers.pop();
    cluster.skip(2 * DAY);
    assert!(cluster.lists_only_what_runs());
    cluster.skip(28 * DAY);
    cluster.apiservers.push(3);
    cluster.restart(3);
    cluster.expect_all_in_use_within(ms(5_000));
}

#[test]
fn a_worker_that_missed_all_replacements_returns_by_another_worker() {
    let mut cluster = Agents::new();
    cluster.run(ms(10_000));
    cluster.node(WORKERS[0]).up = false;
    for _ in 0..21 {
        cluster.replace();
        cluster.net.now += DAY;
    }
    cluster.restart(WORKERS[0]);
    cluster.expect_all_in_use_within(ms(60_000));
    cluster.run(ms(10_000));
    cluster.skip(DAY);
    cluster.run(ms(10_000));
    assert!(cluster.lists_only_what_runs());
}

#[test]
fn a_worker_keeps_a_node_that_only_the_core_cannot_reach() {
    let mut cluster = Agents::new();
    cluster.net.cut = vec![(1, 3), (2, 3)];
    cluster.skip(DAY);
    for _ in 0..40 {
        cluster.run(ms(250));
        assert!(WORKERS.iter().all(|host| cluster.listed(*host).len() == 3));
    }
    cluster.net.cut.clear();
    // The core has learned the endpoints anew during the partition, and probes them with a backoff.
    cluster.expect_all_in_use_within(ms(30_000));
}

#[test]
fn a_worker_with_256_dead_members_learns_of_a_new_one_at_once() {
    let mut net = Net::cluster(1, 1);
    for host in 100..355 {
        let dead = record_of(&net, host, 1);
        merge_everywhere(&mut net, &dead);
    }
    net.run(ms(4_000));
    net.start_core(3, 2, &[1]);
    let record = net.exchange(3).catalog.own().unwrap().clone();
    let exchange = &mut net.nodes.get_mut(&1).unwrap().exchange;
    exchange.merge(net.now, &record).unwrap();
    net.chitchat();
    assert!(net.run_until(ms(100), |net| net.knows(2, 3)).is_some());
    net.run(ms(5_000));
    assert!(net.sees(2, 1) && net.sees(2, 3));
    assert_eq!(net.nodes[&1].stats.dropped(DropReason::Malformed), 0);
}

#[test]
fn a_member_is_gone_soon_if_it_reports_as_a_worker_from_its_address() {
    for (host, is_gone) in [(3, true), (WORKERS[1], false)] {
        let mut cluster = Agents::new();
        cluster.node(3).up = false;
        cluster.apiservers.retain(|host| *host != 3);
        let reader = cluster.net.reader.clone();
        cluster
            .net
            .start_as(name(3), host, false, reader, 1_000, &[1]);
        cluster.run(ms(15_000));
        for other in [1, 2, WORKERS[0]] {
            assert_eq!(cluster.listed(other).contains(&node(3)), !is_gone);
        }
    }
}
