//! Tests of which endpoints the engine knows, and which of them get client connections.

use super::*;
use crate::engine::allowlist::{AllowedNetwork, Allowlist};

#[test]
fn without_a_list_the_apiservers_of_gossip_come_first() {
    let mut node = Harness::new(&[]);
    node.announce(1, ApiserverState::Ready);
    node.run_for(secs(1));
    assert!(node.engine.routing.preferred().eq([apiserver(1)]));
}

#[test]
fn an_unlisted_apiserver_gets_clients_only_while_all_others_fail() {
    let mut node = Harness::new(&[1]);
    node.announce(2, ApiserverState::Ready);
    node.configure(Source::Departed, &[3]);
    node.run_for(secs(5));
    assert_eq!(node.eligible(), [1, LOAD_BALANCER]);

    node.set(1, Server::Refusing);
    node.run_for(secs(5));
    assert_eq!(node.eligible(), [1, LOAD_BALANCER]);

    node.set(LOAD_BALANCER, Server::Refusing);
    node.run_for(secs(5));
    assert_eq!(node.eligible(), [1, 2, 3, LOAD_BALANCER]);

    node.set(LOAD_BALANCER, Server::Status(200));
    node.run_for(secs(15));
    assert_eq!(node.eligible(), [1, LOAD_BALANCER]);
}

#[test]
fn connections_leave_an_apiserver_that_stays_unlisted() {
    let mut node = Harness::new(&[1, 2]);
    node.handle(Event::Connections([(apiserver(2), 50)].into()));
    node.configure(Source::Departed, &[2]);
    node.configure(Source::Service, &[1]);
    let is_rebalance =
        |effect: &Effect| matches!(effect, Effect::Reset(_, ResetOrder::Rebalance(_)));
    node.run_for(secs(30));
    assert_eq!(node.count(is_rebalance), 0, "it may only be shutting down");
    node.run_for(secs(60));
    assert!(node.count(is_rebalance) > 0);
}

#[test]
fn a_status_applies_at_once_and_a_probe_corrects_it() {
    let mut node = Harness::new(&[1, 2]);
    node.announce(1, ApiserverState::NotReady);
    assert!(node.engine.routing.preferred().eq([apiserver(2)]));
    node.run_for(secs(60));
    assert_eq!(node.engine.routing.preferred().count(), 2);
}

#[test]
fn a_learnt_address_stays_until_it_is_down_and_has_a_successor() {
    let mut node = Harness::new(&[]);
    node.announce(1, ApiserverState::Ready);
    node.run_for(secs(1));
    node.handle(Event::Records(Vec::new()));
    node.set(1, Server::Refusing);
    node.run_for(secs(1_000));
    node.set(1, Server::Status(200));
    node.run_for(secs(20));
    node.announce(2, ApiserverState::Ready);
    node.run_for(secs(1_000));
    assert_eq!(node.eligible(), [1, 2, LOAD_BALANCER]);
    node.set(1, Server::Refusing);
    node.run_for(secs(1_000));
    assert_eq!(node.eligible(), [2, LOAD_BALANCER]);
    assert_eq!(
        node.count(|effect| *effect == Effect::ForgetEndpoint(apiserver(1))),
        1
    );
}

fn allowlist(network: &str, port: u16) -> Allowlist {
    let network = network.parse().unwrap();
    Allowlist(vec![AllowedNetwork { network, port }])
}

#[test]
fn another_port_of_an_allowed_network_is_left_out() {
    let mut node = Harness::unstarted(&[]);
    node.configuration.allowlist = allowlist("10.0.0.0/24", 8443);
    node.configure(Source::Service, &[1]);
    node.run_for(secs(1));
    assert_eq!(node.eligible(), [LOAD_BALANCER]);
}

#[test]
fn own_listeners_and_other_networks_are_left_out() {
    let mut node = Harness::unstarted(&[]);
    node.configuration.allowlist = allowlist("10.0.0.0/30", 6443);
    node.handle(Event::OwnListeners([apiserver(2)].into()));
    node.configure(Source::Service, &[1, 2, 4]);
    node.run_for(secs(1));
    assert_eq!(node.eligible(), [1, LOAD_BALANCER]);
    let reasons = node.engine.left_out().values().map(|(_, reason)| *reason);
    assert!(reasons.eq([LeftOut::OwnListener, LeftOut::NotAllowed]));
}

#[test]
fn gossip_cannot_add_endpoints_without_limit() {
    let mut node = Harness::new(&[1]);
    for number in 10..=255 {
        node.announce(number, ApiserverState::Ready);
    }
    node.run_for(secs(10));
    assert_eq!(node.engine.explain().len(), policy::MAX_ENDPOINTS);
    assert!(node.engine.routing.preferred().eq([apiserver(1)]));
}

#[test]
fn a_seed_names_the_apiservers_of_its_members_and_each_must_answer() {
    let mut node = Harness::new(&[]);
    node.set(3, Server::Silent);
    node.handle(Event::Records(vec![MemberRecord {
        endpoints: vec![apiserver(1)],
        member_endpoints: vec![apiserver(2), apiserver(3)],
        ..MemberRecord::default()
    }]));
    node.run_for(secs(5));
    assert_eq!(node.eligible(), [1, 2, LOAD_BALANCER]);
}

#[test]
fn after_a_fault_the_ranking_is_that_of_a_new_agent() {
    let faults: [fn(&mut Harness, u8); 5] = [
        |node, number| node.set(number, Server::Refusing),
        |node, number| node.set(number, Server::Hung),
        |node, number| node.set(number, Server::Lossy),
        |node, number| node.announce(number, ApiserverState::NotReady),
        |node, number| _ = node.round_trips.insert(apiserver(number), 50 * ROUND_TRIP),
    ];
    // The second is outside the band, but would stay in it once it is there.
    let round_trips = [(apiserver(1), ROUND_TRIP), (apiserver(2), 9 * ROUND_TRIP)];
    let mut wrong = Vec::new();
    for (index, fault) in faults.iter().enumerate() {
        for number in [1, 2] {
            let mut node = Harness::unstarted(&[]);
            node.round_trips = round_trips.into();
            node.configure(Source::Service, &[1, 2]);
            node.run_for(secs(60));
            fault(&mut node, number);
            node.run_for(secs(20));
            node.round_trips = round_trips.into();
            node.set(number, Server::Status(200));
            node.announce(number, ApiserverState::Ready);
            node.run_for(secs(60));
            if !node.routing().preferred().eq([apiserver(1)]) {
                wrong.push(format!("fault {index} of apiserver {number}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:?}");
}

#[test]
fn a_peer_corrects_a_first_sample_that_is_too_long() {
    for (reported_ms, equals) in [(1, 2), (30, 1)] {
        let mut node = Harness::unstarted(&[1, 2]);
        node.queue
            .retain(|(_, event)| !matches!(event, Event::Ping(_, PingEvent::Dialled { .. })));
        for (number, rtt) in [(1, ROUND_TRIP), (2, 21 * ROUND_TRIP)] {
            node.handle(Event::Ping(apiserver(number), PingEvent::Dialled { rtt }));
        }
        node.handle(Event::Records(vec![MemberRecord {
            endpoints: vec![apiserver(1)],
            round_trips: [(apiserver(2).tag(), Duration::from_millis(reported_ms))].into(),
            ..MemberRecord::default()
        }]));
        node.run_for(10 * ROUND_TRIP);
        assert_eq!(node.engine.routing.preferred().count(), equals);
    }
}
