//! Changes of the CA and of the allowed networks, and certificates that cannot be verified.

use super::*;

fn trust_changed(certificates: &[(Endpoint, Reverification)]) -> Event {
    Event::TrustChanged(certificates.iter().cloned().collect())
}

fn rejected() -> Reverification {
    Reverification::Rejected("not signed by the cluster's CA".into())
}

impl Harness {
    /// The endpoints for which all connections were reset at once because trust was withdrawn.
    pub(super) fn resets_for_trust(&self, since: Moment) -> Vec<(Moment, Endpoint)> {
        self.effects_since(since, |effect| match effect {
            Effect::Reset(ResetOrder {
                endpoint,
                reason: ResetReason::TrustWithdrawn,
                scope: ResetScope::All,
                condition: ResetCondition::Always,
                spread: Duration::ZERO,
            }) => Some(*endpoint),
            _ => None,
        })
    }
}

#[test]
fn a_new_ca_resets_only_the_endpoints_that_it_rejects() {
    let mut harness = Harness::with_connections(3, 1);
    let since = harness.now;
    harness.set_server(
        apiserver(1),
        Server::Ends(ProbeOutcome::Untrusted(
            "not signed by the cluster's CA".into(),
        )),
    );
    harness.handle(trust_changed(&[
        (apiserver(1), rejected()),
        (apiserver(2), Reverification::Verified),
        (apiserver(3), Reverification::Verified),
    ]));
    assert_eq!(harness.resets_for_trust(since), [(since, apiserver(1))]);
    assert_eq!(harness.state(apiserver(1)), HealthState::Unverified);
    assert!(!harness.is_eligible(apiserver(1)));
    assert_eq!(harness.best(), [apiserver(2), apiserver(3)]);
    assert_eq!(
        harness.probes(apiserver(1), since).len(),
        1,
        "it is probed at once"
    );
    harness.run_for(secs(2));
    assert_eq!(harness.state(apiserver(1)), HealthState::Down);
    assert_eq!(
        harness.resets_for_trust(since).len(),
        1,
        "there is only one reset"
    );
    assert_eq!(harness.state_changes(apiserver(2), since), []);
}

#[test]
fn a_rotation_of_the_ca_in_two_steps_changes_nothing() {
    let mut harness = Harness::with_connections(3, 1);
    let since = harness.now;
    for _ in ["old and new", "new"] {
        harness.handle(trust_changed(
            &[1, 2, 3].map(|n| (apiserver(n), Reverification::Verified)),
        ));
        harness.run_for(secs(10));
    }
    harness.assert_unchanged(since);
    assert_eq!(harness.resets_for_trust(since), []);
}

#[test]
fn a_probe_that_was_sent_before_the_ca_changed_verifies_nothing() {
    let mut harness = Harness::with_apiservers(2, 1);
    harness.set_round_trip(apiserver(1), ms(200));
    harness.run_until(secs(5), |harness| {
        harness
            .pending
            .values()
            .any(|probe| probe.request.endpoint == apiserver(1))
    });
    harness.handle(trust_changed(&[
        (apiserver(1), rejected()),
        (apiserver(2), Reverification::Verified),
    ]));
    harness.set_server(apiserver(1), Server::Silent);
    let ((when, id), probe) = harness.pending.pop_first().unwrap();
    harness.now = when;
    harness.handle(Event::ProbeFinished(ProbeResult {
        id,
        endpoint: apiserver(1),
        sent: probe.sent,
        fresh: true,
        rtt: Some(ms(200)),
        handshake: None,
        hello_bytes: 0,
        has_lost_etcd: false,
        outcome: ProbeOutcome::Status {
            code: 200,
            expired: false,
        },
    }));
    assert!(!harness.is_eligible(apiserver(1)));
}

#[test]
fn without_a_ca_established_connections_remain() {
    let mut harness = Harness::with_connections(2, 1);
    harness.configure(&[(apiserver(2), Source::Static)]);
    harness.run_for(secs(2));
    let since = harness.now;
    let reason = "the CA file cannot be read".to_owned();
    for n in [1, 2] {
        harness.set_server(
            apiserver(n),
            Server::Ends(ProbeOutcome::Unverified {
                code: 200,
                reason: reason.clone(),
            }),
        );
    }
    harness.handle(trust_changed(&[(apiserver(1), Reverification::Unverified)]));
    harness.run_for(secs(10));
    assert_eq!(harness.resets_for_trust(since), []);
    assert!(!harness.is_eligible(apiserver(1)), "only gossip names it");
    assert!(
        harness.is_eligible(apiserver(2)),
        "the configuration names it"
    );
    harness.set_server(apiserver(1), Server::Status(200));
    harness.set_server(apiserver(2), Server::Status(200));
    harness.handle(trust_changed(&[
        (apiserver(1), Reverification::Verified),
        (apiserver(2), Reverification::Verified),
    ]));
    harness.run_for(ms(10));
    assert!(
        harness.is_eligible(apiserver(1)),
        "as soon as the CA can be read"
    );
    assert_eq!(harness.state(apiserver(2)), HealthState::Ready);
}

#[test]
fn without_a_ca_only_configured_endpoints_are_used() {
    let mut harness = Harness::worker(1);
    let server = Server::Ends(ProbeOutcome::Unverified {
        code: 200,
        reason: "the CA file cannot be read".to_owned(),
    });
    harness.set_server(apiserver(1), server.clone());
    harness.set_server(apiserver(2), server);
    harness.configure(&[(apiserver(1), Source::Static)]);
    harness.record(2, &[apiserver(2)]);
    harness.run_for(secs(20));
    assert_eq!(
        [1, 2].map(|n| harness.is_eligible(apiserver(n))),
        [true, false]
    );
    assert_eq!(
        [1, 2].map(|n| harness.state(apiserver(n))),
        [HealthState::Unverified; 2]
    );
    for n in [1, 2] {
        let reason = harness.explain(apiserver(n)).unwrap().reason;
        assert!(reason.contains("cannot be verified"), "{reason}");
    }
    let probes = harness.probes(apiserver(2), Moment::START).len();
    assert!(probes < 8, "there is a backoff: {probes}");
    harness.set_server(apiserver(1), Server::Silent);
    harness.run_for(secs(10));
    assert_eq!(
        harness.state(apiserver(1)),
        HealthState::Down,
        "its failures count nevertheless"
    );
}

#[test]
fn unverifiable_endpoints_are_replaced_if_too_many_are_known() {
    let mut harness = Harness::worker(1);
    let reason = "the CA file cannot be read".to_owned();
    let all: Vec<Endpoint> = (0..64).map(|host| address([10, 1, 0, host])).collect();
    for (n, eight) in (100..).zip(all.chunks(8)) {
        for endpoint in eight {
            harness.set_server(
                *endpoint,
                Server::Ends(ProbeOutcome::Unverified {
                    code: 200,
                    reason: reason.clone(),
                }),
            );
        }
        harness.record(n, eight);
    }
    harness.run_for(secs(10));
    harness.set_server(apiserver(1), Server::Status(200));
    harness.record(1, &[apiserver(1)]);
    harness.run_for(secs(2));
    assert!(harness.is_eligible(apiserver(1)));
}

fn allowed_networks(networks: &[&str]) -> Event {
    Event::AllowedNetworks(
        networks
            .iter()
            .map(|network| network.parse().unwrap())
            .collect(),
    )
}

#[test]
fn disallowed_endpoints_are_removed_and_reset_even_the_last_one() {
    let mut harness = Harness::with_connections(2, 1);
    let since = harness.now;
    harness.handle(allowed_networks(&["10.0.0.2/32"]));
    assert!(!harness.is_known(apiserver(1)) && harness.is_known(apiserver(2)));
    assert_eq!(harness.resets_for_trust(since), [(since, apiserver(1))]);
    assert!(!harness.is_eligible(apiserver(1)));
    harness.handle(allowed_networks(&["192.0.2.0/24"]));
    assert!(
        !harness.is_known(apiserver(2)),
        "it was the last verified one"
    );
    harness.handle(allowed_networks(&[]));
    harness.record(1, &[apiserver(1)]);
    harness.run_for(secs(1));
    assert!(harness.is_eligible(apiserver(1)), "it is allowed again");
}

#[test]
fn a_configured_endpoint_need_not_be_in_an_allowed_network() {
    let mut harness = Harness::with_connections(2, 1);
    harness.configure(&[(apiserver(1), Source::Static)]);
    harness.handle(allowed_networks(&["10.0.0.2/32"]));
    assert!(harness.is_eligible(apiserver(1)));
    let since = harness.now;
    harness.configure(&[]);
    assert!(
        !harness.is_eligible(apiserver(1)),
        "its record does not keep it in use"
    );
    assert!(harness.resets_for_trust(since).is_empty());
}

#[test]
fn a_former_load_balancer_outside_allowed_networks_is_not_reset() {
    let mut harness = Harness::with_apiservers(1, 1);
    harness.handle(allowed_networks(&["10.0.0.1/32"]));
    harness.set_server(apiserver(9), Server::Status(200));
    harness.configure(&[(apiserver(9), Source::LoadBalancer)]);
    harness.set_connections(apiserver(9), 3);
    let since = harness.now;
    harness.configure(&[]);
    harness.run_for(secs(60));
    assert_eq!(harness.ranked(), [apiserver(1)]);
    assert!(harness.resets_for_trust(since).is_empty());
}

#[test]
fn disallowed_endpoints_are_accepted_from_neither_gossip_nor_cache() {
    let mut harness = Harness::worker(1);
    harness.handle(allowed_networks(&["10.0.0.2/32"]));
    harness.handle(Event::Cached {
        endpoints: vec![
            cached(apiserver(1), None, secs(60)),
            cached(apiserver(2), None, secs(60)),
        ],
        cluster_size: 3,
    });
    harness.record(3, &[apiserver(3)]);
    assert_eq!(
        [1, 2, 3].map(|n| harness.is_known(apiserver(n))),
        [false, true, false]
    );
    harness.record(3, &[apiserver(3), apiserver(4)]);
    let logged = harness.effects_since(Moment::START, |effect| match effect {
        Effect::Notice(Notice::EndpointNotAllowed(endpoint)) => Some(*endpoint),
        _ => None,
    });
    assert!(
        logged
            .iter()
            .map(|(_, endpoint)| *endpoint)
            .eq([3, 4].map(apiserver)),
        "{logged:?}"
    );
}

#[test]
fn more_allowed_networks_apply_to_the_records_received_before() {
    let mut harness = Harness::with_apiservers(2, 1);
    harness.handle(allowed_networks(&["10.0.0.2/32"]));
    assert!(!harness.is_known(apiserver(1)));
    harness.handle(allowed_networks(&["10.0.0.0/8"]));
    harness.run_for(secs(1));
    assert!(harness.is_eligible(apiserver(1)), "without a new record");
    let mut harness = Harness::worker(1);
    harness.set_server(apiserver(1), Server::Status(200));
    harness.handle(allowed_networks(&["192.0.2.0/24"]));
    harness.record(1, &[apiserver(1)]);
    harness.handle(allowed_networks(&[]));
    harness.run_for(secs(1));
    assert!(
        harness.is_eligible(apiserver(1)),
        "the record arrived before the networks changed"
    );
}
