//! When endpoints are added, become eligible and are removed, by source; and how many there can be.

use super::*;

#[test]
fn an_endpoint_from_gossip_is_eligible_once_verified() {
    let mut harness = Harness::worker(1);
    harness.record(1, &[apiserver(1)]);
    harness.handle(Event::ClientsWaiting(3));
    harness.run_for(secs(30));
    assert!(!harness.is_eligible(apiserver(1)));
    harness.set_server(apiserver(1), Server::Status(200));
    harness.run_for(secs(5));
    assert!(harness.is_eligible(apiserver(1)));
}

#[test]
fn an_endpoint_from_the_cache_is_eligible_once_verified() {
    let mut harness = Harness::worker(1);
    harness.handle(Event::Cached {
        endpoints: vec![cached(apiserver(1), Some(control_plane(1)), secs(60))],
        cluster_size: 5,
    });
    assert!(!harness.is_eligible(apiserver(1)));
    harness.set_server(apiserver(1), Server::Status(200));
    harness.run_for(RTT);
    assert!(
        harness.is_eligible(apiserver(1)),
        "within one round trip of the start"
    );
}

#[test]
fn other_nodes_cannot_verify_an_endpoint_for_this_node() {
    let mut harness = Harness::worker(1);
    harness.record(1, &[apiserver(1)]);
    harness.owner_claims(1, ApiserverState::Ready);
    harness.handle(Event::Priors([(apiserver(1).tag(), ms(1))].into()));
    harness.failing_elsewhere(&[apiserver(1)]);
    harness.failing_elsewhere(&[]);
    harness.run_for(secs(5));
    assert!(!harness.is_eligible(apiserver(1)));
}

#[test]
fn a_configured_endpoint_is_eligible_unverified_and_ranks_last() {
    for source in [Source::Local, Source::Static, Source::LoadBalancer] {
        let mut harness = Harness::worker(1);
        harness.configure(&[(apiserver(1), source)]);
        assert!(harness.is_eligible(apiserver(1)), "{source:?}");
        harness.set_server(apiserver(2), Server::Status(200));
        harness.record(2, &[apiserver(2)]);
        harness.run_for(ms(10));
        assert_eq!(harness.ranked(), [apiserver(2), apiserver(1)], "{source:?}");
    }
}

#[test]
fn an_endpoint_leaves_the_routing_with_the_configuration() {
    let mut harness = Harness::worker(1);
    for n in 1..=3 {
        harness.set_server(apiserver(n), Server::Status(200));
    }
    harness.configure(&[
        (apiserver(1), Source::Static),
        (apiserver(2), Source::LoadBalancer),
        (apiserver(3), Source::Static),
    ]);
    harness.run_for(secs(2));
    harness.configure(&[(apiserver(1), Source::Static)]);
    assert_eq!(harness.ranked(), [apiserver(1)], "at once");
}

/// A worker with two static endpoints and connections to the first.
fn with_two_static_endpoints() -> Harness {
    let mut harness = Harness::worker(1);
    for n in 1..=2 {
        harness.set_server(apiserver(n), Server::Status(200));
    }
    harness.configure(&[
        (apiserver(1), Source::Static),
        (apiserver(2), Source::Static),
    ]);
    harness.run_for(secs(3));
    harness.set_connections(apiserver(1), 3);
    harness
}

#[test]
fn a_terminating_endpoint_is_probed_while_it_has_connections() {
    let mut harness = with_two_static_endpoints();
    harness.configure(&[(apiserver(2), Source::Static)]);
    assert_eq!(
        harness.ranked(),
        [apiserver(2)],
        "the other endpoint gets no new connections"
    );
    let since = harness.now;
    harness.run_for(secs(60));
    assert!(
        harness.probes(apiserver(1), since).len() > 20,
        "it is still probed"
    );
    harness.set_server(apiserver(1), Server::Silent);
    harness.run_until(secs(6), |harness| {
        harness.state(apiserver(1)) == HealthState::Down
    });
    harness.set_connections(apiserver(1), 0);
    assert!(
        !harness.is_known(apiserver(1)),
        "it is removed when the last connection ends"
    );
}

#[test]
fn a_terminating_endpoint_waits_for_pending_dials() {
    let mut harness = with_two_static_endpoints();
    harness.set_connections(apiserver(1), 0);
    harness.configure(&[(apiserver(2), Source::Static)]);
    harness.run_for(secs(2));
    harness.set_connections(apiserver(1), 1);
    harness.run_for(secs(60));
    assert!(harness.is_known(apiserver(1)));
    harness.set_connections(apiserver(1), 0);
    assert!(!harness.is_known(apiserver(1)));
    let mut harness = with_two_static_endpoints();
    harness.set_connections(apiserver(1), 0);
    harness.configure(&[(apiserver(2), Source::Static)]);
    let took = harness.run_until(secs(20), |harness| !harness.is_known(apiserver(1)));
    assert!(
        took >= policy::TERMINATION_GRACE && took <= policy::TERMINATION_GRACE + ms(10),
        "{took:?}"
    );
}

#[test]
fn a_terminating_endpoint_is_eligible_again_when_it_is_named_again() {
    let mut harness = with_two_static_endpoints();
    harness.configure(&[(apiserver(2), Source::Static)]);
    harness.run_for(secs(10));
    harness.configure(&[
        (apiserver(1), Source::Static),
        (apiserver(2), Source::Static),
    ]);
    assert!(harness.is_eligible(apiserver(1)));
    harness.configure(&[(apiserver(2), Source::Static)]);
    assert!(!harness.is_eligible(apiserver(1)));
    harness.record(1, &[apiserver(1)]);
    assert!(
        harness.is_eligible(apiserver(1)),
        "a record can name it too"
    );
}

#[test]
fn a_terminating_endpoint_is_eligible_again_as_the_only_one() {
    let mut harness = with_two_static_endpoints();
    harness.configure(&[(apiserver(2), Source::Static)]);
    harness.run_for(secs(2));
    harness.configure(&[]);
    assert!(
        !harness.ranked().is_empty(),
        "the routing never becomes empty"
    );
    harness.run_for(secs(60));
    assert!(!harness.ranked().is_empty());
}

#[test]
fn a_terminating_endpoint_is_probed_as_it_was_configured() {
    let named = |n: u8| Configured {
        server_name: Some("api.example".into()),
        by_name: true,
        ..configured(apiserver(n), Source::Static)
    };
    let mut harness = Harness::worker(1);
    for n in 1..=2 {
        harness.set_server(apiserver(n), Server::Status(200));
    }
    harness.handle(Event::Configured(vec![named(1), named(2)]));
    harness.run_for(secs(3));
    harness.set_connections(apiserver(1), 3);
    harness.handle(Event::Configured(vec![named(2)]));
    let since = harness.now;
    harness.run_for(secs(10));
    for (_, request) in harness.probes(apiserver(1), since) {
        assert_eq!(request.server_name.as_deref(), Some("api.example"));
        assert!(!request.keep, "a load balancer may be behind the name");
    }
}

#[test]
fn an_unnamed_endpoint_stays_while_it_has_connections() {
    let mut harness = Harness::with_apiservers(3, 1);
    harness.set_connections(apiserver(1), 1);
    harness.set_server(apiserver(1), Server::Silent);
    harness.handle(Event::RecordExpired(control_plane(1)));
    harness.run_for(secs(600));
    assert!(harness.is_known(apiserver(1)));
    harness.set_connections(apiserver(1), 0);
    assert!(!harness.is_known(apiserver(1)));
}

#[test]
fn an_endpoint_that_a_record_names_outlives_its_configuration() {
    let mut harness = Harness::worker(1);
    harness.set_server(apiserver(1), Server::Status(200));
    harness.configure(&[
        (apiserver(1), Source::Static),
        (apiserver(2), Source::Static),
    ]);
    harness.record(1, &[apiserver(1)]);
    assert_eq!(
        harness.explain(apiserver(1)).unwrap().sources,
        [Source::Static, Source::Gossip]
    );
    harness.configure(&[]);
    assert_eq!(
        harness.explain(apiserver(1)).unwrap().sources,
        [Source::Gossip]
    );
}

#[test]
fn the_last_verified_endpoint_stays_until_another_is_verified() {
    let mut harness = Harness::worker(1);
    harness.set_server(apiserver(1), Server::Status(200));
    harness.configure(&[
        (apiserver(1), Source::Static),
        (apiserver(2), Source::Static),
    ]);
    harness.run_for(secs(2));
    harness.set_server(apiserver(1), Server::Silent);
    harness.run_for(secs(5));
    harness.configure(&[(apiserver(2), Source::Static)]);
    harness.run_for(secs(600));
    assert!(
        harness.is_eligible(apiserver(1)),
        "it is the only verified one"
    );
    harness.set_server(apiserver(2), Server::Status(200));
    // A probe with the maximum timeout may be pending.
    harness.run_for(policy::MAX_PROBE_PHASE_TIMEOUT + policy::TERMINATION_GRACE + secs(3));
    assert!(!harness.is_known(apiserver(1)));
}

#[test]
fn the_old_address_of_a_moved_node_is_removed_if_it_fails() {
    let mut harness = Harness::with_apiservers(3, 1);
    harness.set_server(apiserver(1), Server::Ends(ProbeOutcome::Refused));
    harness.run_until(secs(2), |harness| {
        harness.state(apiserver(1)) == HealthState::Suspect
    });
    harness.set_server(apiserver(9), Server::Status(200));
    harness.record(1, &[apiserver(9)]);
    assert!(
        !harness.is_known(apiserver(1)),
        "as soon as the record arrives"
    );
    harness.run_for(ms(10));
    assert_eq!(harness.best(), [apiserver(2), apiserver(3), apiserver(9)]);
}

#[test]
fn an_old_address_with_connections_stays_until_they_end() {
    let mut harness = Harness::with_connections(3, 1);
    harness.set_server(apiserver(1), Server::Silent);
    harness.record(1, &[apiserver(9)]);
    harness.run_for(secs(60));
    assert!(harness.is_known(apiserver(1)));
    harness.set_connections(apiserver(1), 0);
    assert!(!harness.is_known(apiserver(1)));
}

#[test]
fn the_old_address_of_a_moved_node_is_removed_from_the_cache_too() {
    let mut harness = Harness::worker(1);
    harness.set_server(apiserver(9), Server::Status(200));
    harness.handle(Event::Cached {
        endpoints: vec![cached(apiserver(1), Some(control_plane(1)), secs(60))],
        cluster_size: 5,
    });
    harness.run_for(secs(3));
    harness.record(1, &[apiserver(9)]);
    assert!(!harness.is_known(apiserver(1)));
}

#[test]
fn an_old_address_is_probed_at_once_and_removed_on_the_first_failure() {
    let mut harness = Harness::with_apiservers(2, 1);
    // While an endpoint of any record is ready, the old address goes without a failure.
    harness.handle(Event::RecordExpired(control_plane(2)));
    harness.set_server(apiserver(1), Server::Silent);
    harness.record(1, &[apiserver(9)]);
    let took = harness.run_until(secs(3), |harness| !harness.is_known(apiserver(1)));
    assert!(
        took <= policy::MIN_PROBE_PHASE_TIMEOUT + policy::MIN_PROMPTED_PROBE_GAP + ms(50),
        "{took:?}"
    );
}

#[test]
fn a_forged_move_removes_no_apiserver_that_answers() {
    let mut harness = Harness::with_apiservers(3, 1);
    let since = harness.now;
    for n in 1..=3 {
        harness.record(n, &[apiserver(100 + n)]);
    }
    harness.run_for(secs(30));
    for n in 1..=3 {
        assert!(harness.is_eligible(apiserver(n)));
        assert_eq!(harness.state_changes(apiserver(n), since), []);
        assert_eq!(
            harness.explain(apiserver(n)).unwrap().sources,
            [Source::Cache],
            "no record names it"
        );
    }
    harness.record(1, &[apiserver(1)]);
    assert_eq!(
        harness.explain(apiserver(1)).unwrap().sources,
        [Source::Gossip],
        "the true record restores it"
    );
}

#[test]
fn a_node_that_claims_the_address_of_another_removes_nothing() {
    let mut harness = Harness::with_apiservers(3, 1);
    for n in 1..=3 {
        harness.handle(Event::RecordExpired(control_plane(n)));
    }
    harness.record(66, &[apiserver(1)]);
    harness.record(66, &[apiserver(99)]);
    harness.set_server(apiserver(1), Server::PausedUntil(harness.now + secs(3)));
    harness.run_for(secs(3));
    harness.set_server(apiserver(1), Server::Status(200));
    harness.run_for(secs(5));
    assert_eq!(harness.state(apiserver(1)), HealthState::Ready);
}

#[test]
fn an_address_stays_while_one_of_two_nodes_names_it() {
    let mut harness = Harness::with_apiservers(2, 1);
    harness.record(2, &[apiserver(2), apiserver(1)]);
    harness.set_server(apiserver(1), Server::Ends(ProbeOutcome::Refused));
    harness.run_for(secs(5));
    harness.record(1, &[apiserver(9)]);
    assert!(harness.is_known(apiserver(1)));
    harness.record(2, &[apiserver(2)]);
    assert!(
        !harness.is_known(apiserver(1)),
        "the second node has moved too"
    );
}

#[test]
fn without_a_record_an_endpoint_is_removed_after_failing_for_60_s() {
    let mut harness = Harness::with_apiservers(3, 1);
    harness.handle(Event::RecordExpired(control_plane(1)));
    harness.handle(Event::RecordExpired(control_plane(2)));
    harness.handle(Event::RecordExpired(control_plane(3)));
    harness.run_for(secs(1800));
    assert_eq!(
        harness.ranked().len(),
        3,
        "a wrong keyring drops all records, and must take no apiserver away"
    );
    harness.set_server(apiserver(1), Server::Ends(ProbeOutcome::Refused));
    harness.run_for(secs(58));
    assert!(harness.is_known(apiserver(1)));
    harness.run_for(secs(5));
    assert!(!harness.is_known(apiserver(1)));
}

#[test]
fn an_endpoint_that_no_record_names_gives_way_to_a_named_one() {
    let mut harness = Harness::with_connections(3, 1);
    let since = harness.now;
    harness.handle(Event::RecordExpired(control_plane(1)));
    harness.record(2, &[apiserver(9)]);
    harness.set_server(apiserver(4), Server::Status(200));
    harness.handle(Event::Cached {
        endpoints: vec![cached(apiserver(4), None, secs(60))],
        cluster_size: 3,
    });
    harness.run_for(secs(30));
    assert_eq!(
        harness.ranked(),
        [apiserver(3)],
        "a removed key, a former address and the cache may all name relays"
    );
    assert!(
        harness
            .effects_since(since, |effect| matches!(effect, Effect::Reset(_))
                .then_some(()))
            .is_empty()
    );
}

#[test]
fn with_a_record_an_endpoint_stays_however_long_it_fails() {
    let mut harness = Harness::with_apiservers(3, 1);
    harness.set_server(apiserver(1), Server::Silent);
    harness.run_for(secs(3600));
    assert!(harness.is_known(apiserver(1)));
}

#[test]
fn a_cached_endpoint_is_removed_a_day_after_its_verification() {
    let mut harness = Harness::worker(1);
    harness.set_server(apiserver(2), Server::Status(200));
    harness.record(2, &[apiserver(2)]);
    let age = secs(24 * 3600) - secs(3600);
    harness.handle(Event::Cached {
        endpoints: vec![cached(apiserver(1), None, age)],
        cluster_size: 3,
    });
    harness.run_for(secs(3500));
    assert!(harness.is_known(apiserver(1)));
    harness.run_for(secs(500));
    assert!(!harness.is_known(apiserver(1)));
}

#[test]
fn old_cached_endpoints_stay_while_no_apiserver_answers() {
    let mut harness = Harness::worker(1);
    let month = secs(30 * 24 * 3600);
    harness.handle(Event::Cached {
        endpoints: [1, 2, 3].map(|n| cached(apiserver(n), None, month)).into(),
        cluster_size: 3,
    });
    harness.run_for(secs(600));
    assert_eq!(harness.explain_all().len(), 3);
}

#[test]
fn a_record_has_at_most_8_endpoints_and_all_together_64() {
    let mut harness = Harness::worker(1);
    let named: Vec<Endpoint> = (0..200).map(|n| address([10, 1, 0, n])).collect();
    harness.record(1, &named);
    assert_eq!(
        harness.explain_all().len(),
        policy::MAX_ENDPOINTS_PER_MEMBER
    );
    for member in 2..40 {
        let named: Vec<Endpoint> = (0..8).map(|n| address([10, 1, member, n])).collect();
        harness.record(member, &named);
    }
    assert_eq!(harness.explain_all().len(), policy::MAX_ENDPOINTS);
}

#[test]
fn a_flood_of_endpoints_displaces_no_verified_one() {
    let mut harness = Harness::with_apiservers(3, 1);
    for flood in 0..5 {
        for member in 50..90 {
            let named: Vec<Endpoint> = (0..8).map(|n| address([10, flood, member, n])).collect();
            harness.record(member, &named);
        }
        harness.run_for(secs(5));
    }
    assert_eq!(harness.explain_all().len(), policy::MAX_ENDPOINTS);
    for n in 1..=3 {
        assert_eq!(harness.state(apiserver(n)), HealthState::Ready);
    }
    harness.set_server(apiserver(4), Server::Status(200));
    harness.record(4, &[apiserver(4)]);
    harness.run_for(ms(10));
    assert_eq!(
        harness.state(apiserver(4)),
        HealthState::Ready,
        "it replaces one that never answered"
    );
}

#[test]
fn a_configured_endpoint_is_added_even_if_too_many_are_known() {
    let mut harness = Harness::worker(1);
    for member in 50..90 {
        let named: Vec<Endpoint> = (0..8).map(|n| address([10, 1, member, n])).collect();
        harness.record(member, &named);
    }
    harness.configure(&[(apiserver(1), Source::Static)]);
    assert!(harness.is_eligible(apiserver(1)));
    assert_eq!(harness.explain_all().len(), policy::MAX_ENDPOINTS);
}

#[test]
fn endpoints_in_the_record_of_a_worker_are_ignored() {
    let mut harness = Harness::worker(1);
    let record = MemberRecord {
        role: Role::Worker,
        ..harness.next_record(1, &[apiserver(1)])
    };
    harness.handle(Event::Record(record));
    assert!(!harness.is_known(apiserver(1)));
}

#[test]
fn a_node_does_not_discover_its_own_apiserver() {
    let mut harness = Harness::node(EngineSettings {
        name: "cp-1".into(),
        advertised: vec![apiserver(1)],
        has_gossip: false,
        seed: 1,
        beat: Beat::default(),
    });
    harness.configure(&[(address([127, 0, 0, 1]), Source::Local)]);
    harness.record(2, &[apiserver(1), apiserver(2)]);
    harness.handle(Event::Cached {
        endpoints: vec![cached(apiserver(1), Some(control_plane(1)), secs(1))],
        cluster_size: 3,
    });
    assert!(!harness.is_known(apiserver(1)));
    assert!(harness.is_known(apiserver(2)));
}

#[test]
fn a_node_ignores_its_own_record() {
    let mut harness = Harness::node(EngineSettings {
        name: "cp-1".into(),
        advertised: Vec::new(),
        has_gossip: false,
        seed: 1,
        beat: Beat::default(),
    });
    harness.record(1, &[apiserver(1)]);
    assert!(!harness.is_known(apiserver(1)));
}

#[test]
fn a_record_of_the_same_version_with_other_endpoints_is_applied() {
    let mut harness = Harness::worker(1);
    let record = harness.next_record(1, &[apiserver(1)]);
    harness.handle(Event::Record(record.clone()));
    harness.handle(Event::Record(MemberRecord {
        endpoints: vec![apiserver(1), apiserver(2)],
        ..record
    }));
    assert!(
        harness.is_known(apiserver(2)),
        "gossip may have admitted a loopback address since"
    );
}

#[test]
fn the_routing_never_becomes_empty() {
    let mut harness = Harness::with_apiservers(2, 1);
    for n in [1, 2] {
        harness.set_server(apiserver(n), Server::Silent);
        harness.handle(Event::RecordExpired(control_plane(n)));
    }
    harness.configure(&[]);
    harness.run_for(secs(3 * 3600));
    assert_eq!(harness.engine.routing().upstreams.len(), 1);
}

#[test]
fn endpoints_from_gossip_are_eligible_after_one_round_trip() {
    let mut harness = Harness::worker(1);
    for n in 1..=3 {
        harness.set_server(apiserver(n), Server::Status(200));
        harness.record(n, &[apiserver(n)]);
    }
    harness.run_for(RTT);
    assert_eq!(harness.ranked().len(), 3);
}

#[test]
fn a_node_that_is_named_later_ignores_the_record_of_that_name() {
    let mut harness = Harness::worker(1);
    harness.handle(Event::NodeNamed("cp-1".to_owned()));
    harness.record(1, &[apiserver(1)]);
    assert!(harness.explain_all().is_empty(), "it is the own record");
    harness.record(2, &[apiserver(2)]);
    assert_eq!(harness.explain_all().len(), 1);
}
