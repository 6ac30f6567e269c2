//! What happens to a cluster in years, without the quiet time in between.

use super::agents::{Agents, DAY, WORKERS};
use super::*;
use crate::gossip::codec;
use crate::gossip::crypto::{DatagramKind, OpenedDatagram};
use crate::gossip::wire::Report;

/// 20,000 in three years.
const WORKERS_PER_MONTH: usize = 556;

fn replace_in_a_row(replacements: usize) {
    let mut cluster = Agents::new();
    for _ in 0..replacements {
        cluster.replace();
        cluster.run(ms(2_000));
    }
    cluster.start(WORKERS[1] + 1, &WORKERS);
    cluster.expect_all_in_use_within(ms(5_000));
    cluster.skip(DAY);
    cluster.run(ms(30_000));
    assert!(cluster.lists_only_what_runs());
}

#[test]
fn all_nodes_use_all_apiservers_within_5_s_of_40_replacements() {
    replace_in_a_row(40);
}

#[test]
#[ignore = "is slow without optimisation: `.ci/run years`"]
fn all_nodes_use_all_apiservers_within_5_s_of_1000_replacements() {
    replace_in_a_row(1_000);
}

#[test]
#[ignore = "is slow without optimisation: `.ci/run years`"]
fn state_traffic_and_memory_stay_flat_for_three_years() {
    let mut cluster = Agents::new();
    let costs = [0, 1, 2].map(|year| {
        for month in 0..12 {
            play_month(&mut cluster, 12 * year + month);
        }
        costs(&mut cluster)
    });
    for (what, first) in &costs[0] {
        let last = costs[2][what];
        assert!(last <= first + first / 5, "{what}: {costs:?}");
    }
}

fn play_month(cluster: &mut Agents, month: usize) {
    for _ in 0..3 {
        cluster.replace();
    }
    if month % 12 == 2 {
        rotate_keys(cluster);
    }
    // The second worker runs for all three years.
    for host in [cluster.apiservers[month % 3], WORKERS[0]] {
        cluster.restart(host);
        cluster.expect_all_in_use_within(ms(5_000));
    }
    for worker in 0..WORKERS_PER_MONTH {
        let core = cluster.apiservers[worker % 3];
        report_once(cluster, 3_000 + month * WORKERS_PER_MONTH + worker, core);
    }
    cluster.skip(2 * DAY);
    cluster.skip(28 * DAY);
    assert!(cluster.lists_only_what_runs(), "in month {month}");
}

fn rotate_keys(cluster: &mut Agents) {
    let old = cluster.net.full.to_text();
    let new = keyring(&mut cluster.net.rng).to_text();
    for text in [format!("{old}{new}"), format!("{new}{old}"), new] {
        let net = &mut cluster.net;
        net.full = Keyring::parse(text.as_bytes()).unwrap();
        net.reader = Keyring::parse(net.full.reader_text().as_bytes()).unwrap();
        for node in net.nodes.values_mut() {
            let is_core = node.exchange.me.config.core;
            let keyring = if is_core { &net.full } else { &net.reader };
            node.exchange.set_keyring(net.now, keyring.clone());
        }
        cluster.expect_all_in_use_within(ms(5_000));
    }
}

/// A worker that is only a Report. It enters the table of a core member, and expires there.
fn report_once(cluster: &mut Agents, host: usize, core: usize) {
    let now = cluster.net.now;
    let exchange = &mut cluster.node(core).exchange;
    let report = Report {
        cookie: exchange.responder.cookie_for(now, addr(host)),
        digest: exchange.catalog.digest(),
        acknowledges: true,
        ..Report::new(node(host), 1, 1)
    };
    let datagram = OpenedDatagram {
        kind: DatagramKind::Report,
        key: exchange.catalog.keyring().primary().id(),
        plaintext: report.encode().unwrap(),
    };
    exchange.receive(now, addr(host), &datagram).unwrap();
}

/// What the oldest worker and a core member store, hold, and send in five minutes. A minute
/// would have either one retry of the core member or two, which changes its traffic by half.
fn costs(cluster: &mut Agents) -> BTreeMap<String, usize> {
    let hosts = [("worker", WORKERS[1]), ("core", cluster.apiservers[0])];
    for (_, host) in hosts {
        cluster.node(host).sent = 0;
    }
    cluster.run(ms(300_000));
    let mut costs = BTreeMap::new();
    for (role, host) in hosts {
        let cache = codec::encode(&cluster.net.saved_state(host)).unwrap();
        let members = super::super::members(cluster.net.exchange(host), cluster.net.now);
        let figures = [
            ("cache", cache.len()),
            (
                "engine",
                format!("{:?}", cluster.agents[&host].engine).len(),
            ),
            ("members", members.len()),
            ("sent", cluster.net.nodes[&host].sent.try_into().unwrap()),
        ];
        costs.extend(figures.map(|(what, figure)| (format!("{what} of a {role}"), figure)));
    }
    costs
}
