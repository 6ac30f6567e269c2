//! Endpoints that the Service lists, unlisted endpoints, and nodes without gossip.

use super::*;

fn relay() -> Endpoint {
    apiserver(66)
}

/// A worker that has just started with two listed apiservers and the load balancer `apiserver(9)`.
fn listed(seed: u64) -> Harness {
    let mut harness = Harness::worker(seed);
    set_all(&mut harness, &Server::Status(200));
    harness.set_round_trip(apiserver(1), ms(20));
    harness.set_round_trip(apiserver(2), ms(20));
    harness.set_round_trip(apiserver(9), ms(20));
    harness.configure(&[
        (apiserver(1), Source::Service),
        (apiserver(2), Source::Service),
        (apiserver(9), Source::LoadBalancer),
    ]);
    harness
}

fn set_all(harness: &mut Harness, server: &Server) {
    for n in [1, 2, 9] {
        harness.set_server(apiserver(n), server.clone());
    }
}

/// As [`listed`], with gossip that has named a much nearer relay from the start.
fn with_relay() -> Harness {
    let mut harness = listed(1);
    harness.handle(Event::ClusterSize(5));
    harness.set_server(relay(), Server::Status(200));
    for n in [1, 2, 66] {
        harness.record(n, &[apiserver(n)]);
    }
    harness.run_for(secs(5));
    assert_eq!(harness.state(relay()), HealthState::Ready);
    harness
}

fn assert_relay_was_never_routed(harness: &Harness) {
    let routed = harness.effects_since(Moment::START, |effect| match effect {
        Effect::UpdateRouting(routing) => routing.state(relay()),
        _ => None,
    });
    assert_eq!(routed, []);
}

#[test]
fn a_listed_endpoint_gets_connections_only_once_it_is_verified() {
    let mut harness = listed(1);
    harness.set_server(apiserver(2), Server::Silent);
    assert_eq!(harness.ranked(), []);
    harness.run_for(secs(1));
    assert_eq!(harness.ranked(), [apiserver(1), apiserver(9)]);
}

#[test]
fn a_listed_address_is_direct_even_if_it_is_the_clusters_endpoint() {
    let mut harness = Harness::worker(1);
    harness.set_server(apiserver(1), Server::Status(200));
    harness.configure(&[
        (apiserver(1), Source::Service),
        (apiserver(1), Source::LoadBalancer),
    ]);
    harness.run_for(secs(1));
    assert!(harness.engine.routing().has_available_apiserver());
}

#[test]
fn listed_endpoints_obey_the_allowed_networks_and_are_no_own_listener() {
    let mut harness = listed(1);
    harness.run_for(secs(1));
    harness.handle(Event::OwnListeners([apiserver(3)].into()));
    let list = [1, 2, 3].map(|n| (apiserver(n), Source::Service));
    for (network, expected) in [("10.0.0.2/31", 1), ("10.0.0.0/24", 2)] {
        harness.handle(Event::AllowedNetworks(vec![network.parse().unwrap()]));
        harness.configure(&list);
        harness.run_for(secs(1));
        assert_eq!(harness.ranked().len(), expected);
        assert!(!harness.is_known(apiserver(3)));
    }
    assert_eq!(harness.resets(apiserver(1), Moment::START).len(), 1);
    harness.configure(&list[..2]);
    assert_eq!(harness.engine.ignored_listeners(), []);
}

#[test]
fn the_claim_of_an_unlisted_endpoint_delays_no_reset() {
    let mut harness = with_relay();
    harness.set_connections(apiserver(1), 3);
    harness.set_server(relay(), Server::Hung);
    harness.owner_claims(66, ApiserverState::Unresponsive);
    harness.run_for(secs(6));
    assert!(harness.overload(1) <= LEADER_LIMIT);
}

#[test]
fn no_forgery_routes_to_a_relay_or_evicts_a_listed_endpoint() {
    let mut harness = with_relay();
    harness.set_connections(apiserver(1), 3);
    harness.run_for(secs(5));
    harness.handle(Event::ClusterSize(16_000));
    harness.failing_elsewhere(&[1, 2, 9].map(apiserver));
    for state in [ApiserverState::WithoutEtcd, ApiserverState::Down] {
        for n in [1, 2, 9] {
            harness.owner_claims(n, state);
        }
        harness.run_for(secs(5));
    }
    for n in [1, 2, 9] {
        harness.handle(Event::NodeRemoved {
            node: control_plane(n),
        });
    }
    for n in 100..110 {
        let invented: Vec<_> = (1..=8).map(|host| address([10, 1, n, host])).collect();
        harness.record(n, &invented);
    }
    harness.run_for(secs(3));
    assert_eq!(harness.ranked().len(), 3);
    assert_eq!(harness.resets(apiserver(1), Moment::START), []);
    assert_relay_was_never_routed(&harness);
    assert!(
        harness
            .explain(relay())
            .unwrap()
            .reason
            .contains("does not list")
    );
}

#[test]
fn a_newly_listed_endpoint_finds_room_among_verified_relays() {
    let mut harness = listed(1);
    for n in 100..108 {
        let relays: Vec<_> = (1..=8).map(|host| address([10, 1, n, host])).collect();
        for relay in &relays {
            harness.set_server(*relay, Server::Status(200));
        }
        harness.record(n, &relays);
    }
    harness.run_for(ms(100));
    harness.configure(&[1, 2, 3, 9].map(|n| (apiserver(n), Source::Service)));
    assert!(harness.is_known(apiserver(3)));
}

#[test]
fn a_ready_load_balancer_keeps_the_standby_despite_one_lost_probe() {
    let mut harness = with_relay();
    set_all(&mut harness, &Server::Silent);
    harness.set_server(apiserver(9), Server::Status(401));
    harness.run_for(secs(10));
    harness.set_server(apiserver(9), Server::Ends(ProbeOutcome::Refused));
    harness.run_until(secs(2), |it| it.state(apiserver(9)) == HealthState::Suspect);
    harness.set_server(apiserver(9), Server::Status(401));
    harness.run_for(secs(5));
    assert_relay_was_never_routed(&harness);
}

#[test]
fn an_unlisted_endpoint_serves_only_while_no_other_one_is_ready() {
    for fault in [Server::Silent, Server::Hung, Server::Status(500)] {
        let mut harness = with_relay();
        set_all(&mut harness, &fault);
        harness.run_until(secs(8), |it| it.best() == [relay()]);
        harness.set_connections(relay(), 1);
        // A forged size must not hide the recovery.
        harness.handle(Event::ClusterSize(16_000));
        harness.run_for(secs(30));
        harness.set_server(apiserver(2), Server::Status(200));
        harness.run_until(secs(11), |it| !it.is_eligible(relay()));
        let recovered = harness.now;
        harness.run_for(policy::MOVE_DELAY + policy::MOVE_SPREAD);
        assert_ne!(harness.resets(relay(), recovered), [], "{fault:?}");
    }
}

#[test]
fn a_node_probes_as_one_of_5000_until_gossip_tells_the_size() {
    let mut harness = listed(1);
    harness.run_for(secs(1_000));
    for n in [1, 2, 9] {
        assert!(harness.probes(apiserver(n), at(secs(1))).len() <= 5);
    }
    assert_eq!(harness.engine.cluster_size(), 1);
    let told = harness.now;
    harness.handle(Event::ClusterSize(3));
    harness.run_for(secs(10));
    assert!(harness.probes(apiserver(1), told).len() >= 9);
}

#[test]
fn an_agent_with_only_static_endpoints_probes_every_second() {
    let mut harness = Harness::worker(1);
    harness.configure(&[(apiserver(1), Source::Static)]);
    assert_eq!(harness.engine.probe_interval(), secs(1));
}

#[test]
fn without_gossip_a_fault_and_its_end_are_found_in_about_a_minute() {
    for seed in 0..5 {
        for fault in [Server::Hung, Server::WithoutEtcd(secs(2))] {
            let mut harness = listed(seed);
            harness.set_connections(apiserver(1), 1);
            harness.run_for(secs(100));
            harness.set_server(apiserver(1), fault.clone());
            harness.run_for(secs(70));
            assert_ne!(harness.resets(apiserver(1), Moment::START), [], "{fault:?}");
            harness.set_connections(apiserver(1), 0);
            harness.set_server(apiserver(1), Server::Status(200));
            harness.run_for(secs(70));
            assert_eq!(harness.state(apiserver(1)), HealthState::Ready);
        }
    }
}

#[test]
fn without_gossip_or_clients_the_end_of_an_outage_is_found_in_10_s() {
    let mut harness = listed(1);
    set_all(&mut harness, &Server::Ends(ProbeOutcome::Refused));
    harness.run_for(secs(15));
    set_all(&mut harness, &Server::Status(200));
    harness.run_until(secs(11), |it| it.engine.routing().has_available_apiserver());
}

#[test]
fn without_gossip_a_new_probe_token_takes_effect_in_10_s() {
    let mut harness = listed(1);
    set_all(&mut harness, &Server::Status(401));
    harness.run_for(secs(1));
    set_all(&mut harness, &Server::Status(200));
    harness.handle(Event::Configured(harness.engine.last_configuration()));
    harness.run_for(secs(11));
    assert!(
        harness
            .explain_all()
            .iter()
            .all(|one| !one.readiness_unknown)
    );
}
