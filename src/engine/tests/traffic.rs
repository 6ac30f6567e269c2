//! Evidence from the proxy and from slow handshakes. It can make an endpoint suspect and prompt a
//! probe, but never make it `down`.

use super::*;

/// One of each event that is evidence against an upstream.
fn failures() -> Vec<UpstreamEvent> {
    let deadline = at(secs(40));
    vec![
        UpstreamEvent::Refused,
        UpstreamEvent::DialTimedOut { deadline },
        UpstreamEvent::NoFirstByte {
            hello_bytes: HELLO_BYTES,
        },
        UpstreamEvent::ClosedEarly {
            hello_bytes: HELLO_BYTES,
        },
        fell_silent(deadline),
    ]
}

#[test]
fn unanswered_clients_only_prompt_probes_at_a_bounded_rate() {
    let mut harness = Harness::in_cluster_of(200, 1);
    let since = harness.now;
    for _ in 0..600 {
        harness.observe(apiserver(1), UpstreamEvent::Unanswered);
        harness.run_for(ms(100));
    }
    harness.assert_unchanged(since);
    let [prompted, periodic] = [1, 2].map(|n| harness.probes(apiserver(n), since).len());
    assert!(prompted <= 2 * periodic, "{prompted} and {periodic}");
}

#[test]
fn an_unanswered_client_reveals_a_hang_among_5000_nodes() {
    let mut harness = Harness::in_cluster_of(5_000, 1);
    harness.set_server(apiserver(1), Server::Hung);
    harness.observe(apiserver(1), UpstreamEvent::ClientWaits);
    harness.observe(apiserver(1), UpstreamEvent::Unanswered);
    harness.run_until(secs(2), |it| it.state(apiserver(1)) == HealthState::Suspect);
}

#[test]
fn neither_traffic_nor_a_claim_makes_an_endpoint_unavailable() {
    let (mut harness, load_balancer) = Harness::with_apiservers(1, 1).with_load_balancer();
    harness.owner_claims(1, ApiserverState::Down);
    for event in failures() {
        harness.observe(apiserver(1), event.clone());
        harness.observe(load_balancer, event);
        let routing = harness.engine.routing();
        assert!(routing.has_available_apiserver() && routing.is_available(load_balancer));
    }
    // The first failed probe changes no health state here, and must reach the routing all the same.
    harness.set_server(apiserver(1), Server::Silent);
    harness.run_until(ms(1_500), |it| {
        !it.engine.routing().has_available_apiserver()
    });
}

#[test]
fn a_failed_connection_makes_suspect_until_a_prompted_probe() {
    for event in failures() {
        let mut harness = Harness::with_apiservers(3, 1);
        let since = harness.now;
        harness.observe(apiserver(1), event.clone());
        assert_eq!(
            harness.state(apiserver(1)),
            HealthState::Suspect,
            "{event:?}"
        );
        assert_eq!(
            harness.ranked().last(),
            Some(&apiserver(1)),
            "below every ready one"
        );
        harness.run_for(ms(260));
        assert_eq!(
            harness.state_changes(apiserver(1), since),
            [HealthState::Suspect, HealthState::Ready],
            "{event:?}"
        );
        assert_eq!(harness.probes(apiserver(1), since).len(), 1);
        assert!(
            harness.probes(apiserver(1), since)[0].1.fresh,
            "only a fresh connection shows whether new ones work"
        );
    }
}

#[test]
fn a_discovered_endpoint_without_tls_must_be_verified_again() {
    for from_the_cache in [false, true] {
        let mut harness = Harness::with_apiservers(if from_the_cache { 0 } else { 2 }, 1);
        if from_the_cache {
            harness.set_server(apiserver(3), Server::Status(200));
            harness.handle(Event::Cached {
                endpoints: vec![cached(apiserver(3), None, secs(50))],
                cluster_size: 3,
            });
            harness.run_for(secs(30));
        }
        let endpoint = apiserver(if from_the_cache { 3 } else { 1 });
        harness.set_connections(endpoint, 10);
        let since = harness.now;
        harness.observe(endpoint, UpstreamEvent::NotTls);
        assert_eq!(harness.state(endpoint), HealthState::Unverified);
        assert!(
            !harness.is_eligible(endpoint),
            "it receives no connections before the next probe"
        );
        harness.run_for(ms(260));
        assert_eq!(
            harness.state_changes(endpoint, since),
            [HealthState::Unverified, HealthState::Ready]
        );
        assert!(harness.is_eligible(endpoint) && harness.resets(endpoint, since).is_empty());
    }
}

#[test]
fn a_probe_from_before_an_answer_without_tls_verifies_nothing() {
    let mut harness = Harness::with_apiservers(2, 1);
    harness.set_round_trip(apiserver(1), ms(100));
    let since = harness.now;
    harness.run_until(secs(2), |harness| {
        !harness.probes(apiserver(1), since).is_empty()
    });
    harness.observe(apiserver(1), UpstreamEvent::NotTls);
    harness.run_for(ms(101));
    assert_eq!(harness.state(apiserver(1)), HealthState::Unverified);
    harness.run_for(secs(1));
    assert_eq!(harness.state(apiserver(1)), HealthState::Ready);
}

#[test]
fn a_confirming_probe_that_verifies_nothing_is_repeated_at_once() {
    let mut harness = Harness::with_apiservers(2, 1);
    harness.handle(Event::ClusterSize(1_000));
    harness.run_for(secs(120));
    harness.set_round_trip(apiserver(1), ms(100));
    harness.set_server(apiserver(1), Server::Ends(ProbeOutcome::Refused));
    harness.run_until(secs(120), |harness| {
        harness.state(apiserver(1)) == HealthState::Suspect
    });
    harness.set_server(apiserver(1), Server::Status(200));
    let since = harness.now + ms(1);
    harness.run_until(secs(2), |harness| {
        !harness.probes(apiserver(1), since).is_empty()
    });
    harness.observe(apiserver(1), UpstreamEvent::NotTls);
    harness.run_for(secs(2));
    assert_eq!(harness.state(apiserver(1)), HealthState::Ready);
}

#[test]
fn a_discovered_endpoint_without_tls_is_down_after_one_probe() {
    let mut harness = Harness::with_connections(2, 1);
    harness.set_server(apiserver(1), Server::Ends(ProbeOutcome::NotTls));
    let since = harness.now;
    harness.observe(apiserver(1), UpstreamEvent::NotTls);
    harness.run_for(ms(260));
    assert_eq!(
        harness.state_changes(apiserver(1), since),
        [HealthState::Unverified, HealthState::Down]
    );
}

#[test]
fn a_configured_endpoint_without_tls_is_suspect_and_eligible() {
    for source in [Source::Static, Source::LoadBalancer] {
        let mut harness = Harness::worker(1);
        for n in [1, 2] {
            harness.set_server(apiserver(n), Server::Status(200));
        }
        harness.configure(&[(apiserver(1), source), (apiserver(2), Source::Static)]);
        harness.run_for(secs(30));
        harness.observe(apiserver(1), UpstreamEvent::NotTls);
        assert_eq!(
            (
                harness.state(apiserver(1)),
                harness.is_eligible(apiserver(1))
            ),
            (HealthState::Suspect, true),
            "{source:?}"
        );
    }
}

#[test]
fn the_only_endpoint_is_probed_at_once_after_an_answer_without_tls() {
    let mut harness = Harness::with_apiservers(1, 1);
    harness.observe(apiserver(1), UpstreamEvent::NotTls);
    assert!(
        !harness.is_eligible(apiserver(1)),
        "another process may have its address"
    );
    let took = harness.run_until(secs(2), |harness| harness.is_eligible(apiserver(1)));
    assert!(took <= policy::MIN_PROMPTED_PROBE_GAP + ms(50), "{took:?}");
}

#[test]
fn a_connection_and_an_answer_change_no_health_state() {
    let mut harness = Harness::with_apiservers(3, 1);
    let since = harness.now;
    harness.observe(apiserver(1), UpstreamEvent::Connected(ms(1)));
    harness.observe(
        apiserver(1),
        UpstreamEvent::Answered {
            hello_bytes: HELLO_BYTES,
        },
    );
    harness.run_for(secs(5));
    harness.assert_unchanged(since);
}

#[test]
fn only_a_probe_that_is_sent_later_refutes_a_suspicion() {
    let mut harness = Harness::with_apiservers(3, 1);
    harness.set_round_trip(apiserver(1), ms(100));
    let since = harness.now;
    harness.run_until(secs(2), |harness| {
        !harness.probes(apiserver(1), since).is_empty()
    });
    harness.observe(apiserver(1), UpstreamEvent::Refused);
    harness.run_for(ms(101));
    assert_eq!(
        harness.state(apiserver(1)),
        HealthState::Suspect,
        "the probe is older than the suspicion"
    );
    harness.run_for(secs(1));
    assert_eq!(harness.state(apiserver(1)), HealthState::Ready);
}

#[test]
fn four_consecutive_overtaken_dials_make_suspect() {
    let mut harness = Harness::with_apiservers(3, 1);
    let since = harness.now;
    let overtaken = UpstreamEvent::Overtaken { deadline: since };
    for _ in 0..5 {
        for _ in 1..policy::MIN_OVERTAKEN_DIALS {
            harness.observe(apiserver(1), overtaken.clone());
        }
        assert_eq!(harness.state(apiserver(1)), HealthState::Ready);
        harness.observe(apiserver(1), UpstreamEvent::Connected(RTT));
    }
    assert!(
        !harness.probes(apiserver(1), since).is_empty()
            || harness.engine.next_deadline() <= Some(since + policy::MIN_PROMPTED_PROBE_GAP)
    );
    for _ in 0..policy::MIN_OVERTAKEN_DIALS {
        assert_eq!(harness.state(apiserver(1)), HealthState::Ready);
        harness.observe(apiserver(1), overtaken.clone());
    }
    assert_eq!(harness.state(apiserver(1)), HealthState::Suspect);
}

#[test]
fn only_a_client_hello_of_the_same_size_refutes_its_failure() {
    let mut harness = Harness::with_apiservers(3, 1);
    let since = harness.now;
    let hello_bytes = 3 * HELLO_BYTES;
    harness.observe(apiserver(1), UpstreamEvent::NoFirstByte { hello_bytes });
    harness.run_for(secs(20));
    assert_eq!(
        harness.state_changes(apiserver(1), since),
        [HealthState::Suspect],
        "the answers to probes change nothing"
    );
    assert_eq!(harness.best(), [apiserver(2), apiserver(3)]);
    harness.observe(
        apiserver(1),
        UpstreamEvent::Answered {
            hello_bytes: HELLO_BYTES,
        },
    );
    assert_eq!(harness.state(apiserver(1)), HealthState::Suspect);
    harness.observe(apiserver(1), UpstreamEvent::Answered { hello_bytes });
    assert_eq!(harness.state(apiserver(1)), HealthState::Ready);
}

#[test]
fn a_suspicion_that_no_probe_can_refute_expires_after_a_minute() {
    let mut harness = Harness::with_apiservers(3, 1);

    harness.observe(
        apiserver(1),
        UpstreamEvent::NoFirstByte {
            hello_bytes: 3 * HELLO_BYTES,
        },
    );
    harness.run_for(policy::TRAFFIC_SUSPICION_TIMEOUT - ms(1));
    assert_eq!(harness.state(apiserver(1)), HealthState::Suspect);
    harness.run_for(ms(2));
    assert_eq!(harness.state(apiserver(1)), HealthState::Ready);
}

#[test]
fn an_endpoint_with_slow_handshakes_is_suspect_until_they_are_fast() {
    let mut harness = Harness::with_apiservers(2, 1);
    let since = harness.now;
    harness.set_server(apiserver(1), Server::Slow(ms(700)));
    harness.run_for(secs(10));
    assert_eq!(
        harness.state_changes(apiserver(1), since),
        [HealthState::Suspect],
        "it is neither down nor ready in between"
    );
    assert_eq!(
        harness.ranked(),
        [apiserver(2), apiserver(1)],
        "below every ready one"
    );
    harness.set_server(apiserver(1), Server::Slow(ms(300)));
    harness.run_for(secs(3));
    assert_eq!(
        harness.state_changes(apiserver(1), since),
        [HealthState::Suspect, HealthState::Ready]
    );
}

#[test]
fn the_second_consecutive_slow_handshake_makes_suspect() {
    let mut harness = Harness::with_apiservers(3, 1);
    let since = harness.now;
    harness.set_server(apiserver(1), Server::Slow(ms(700)));
    harness.run_for(secs(10));
    assert_eq!(
        harness.state_changes(apiserver(1), since),
        [HealthState::Suspect]
    );
    let slow = harness.events.iter().filter(|(when, event)| {
        *when >= since
            && matches!(event, Event::ProbeFinished(probed) if probed.endpoint == apiserver(1) && probed.handshake > Some(ms(500)))
    });
    assert!(slow.count() >= 2);
}

#[test]
fn a_slow_handshake_does_not_refute_a_missing_first_byte() {
    let mut harness = Harness::with_apiservers(3, 1);
    harness.set_server(apiserver(1), Server::Slow(ms(700)));
    let since = harness.now;
    harness.observe(
        apiserver(1),
        UpstreamEvent::NoFirstByte {
            hello_bytes: HELLO_BYTES,
        },
    );
    harness.run_for(secs(10));
    assert_eq!(
        harness.state_changes(apiserver(1), since),
        [HealthState::Suspect]
    );
    harness.set_server(apiserver(1), Server::Status(200));
    harness.run_for(secs(5));
    assert_eq!(
        harness.state_changes(apiserver(1), since),
        [HealthState::Suspect, HealthState::Ready]
    );
}

#[test]
fn a_slow_handshake_is_confirmed_after_1_s() {
    let mut harness = Harness::in_cluster_of(200, 1);
    harness.set_server(apiserver(1), Server::Slow(ms(700)));
    let since = harness.now;
    let first_slow = |harness: &Harness| {
        let is_slow = |event: &Event| {
            matches!(event, Event::ProbeFinished(probe)
                if probe.endpoint == apiserver(1) && probe.fresh && probe.handshake > Some(ms(500)))
        };
        harness
            .events
            .iter()
            .find(|(when, event)| *when >= since && is_slow(event))
            .map(|(when, _)| *when)
    };
    harness.run_until(secs(60), |harness| first_slow(harness).is_some());
    let slow = first_slow(&harness).expect("a slow handshake");
    harness.run_for(secs(2));
    assert_eq!(
        harness.probes(apiserver(1), slow)[0].0,
        slow + policy::CONFIRM_DELAY
    );
}

#[test]
fn any_amount_of_evidence_at_most_doubles_the_probes() {
    for nodes in [3, 200] {
        let mut harness = Harness::with_apiservers(3, 1);
        harness.handle(Event::ClusterSize(nodes));
        harness.run_for(secs(60));
        let since = harness.now;
        for round in 0..3000 {
            for event in failures() {
                harness.observe(apiserver(1), event);
            }
            match round % 10 {
                0 => harness.failing_elsewhere(&[apiserver(1)]),
                5 => harness.failing_elsewhere(&[]),
                _ => {}
            }
            harness.run_for(ms(20));
        }
        let interval = harness.engine.probe_interval().as_secs_f64();
        let per_interval = interval * harness.probes(apiserver(1), since).len() as f64 / 60.0;
        assert!(
            per_interval <= 2.6,
            "{nodes} nodes: {per_interval} probes per interval"
        );
    }
}

#[test]
fn nodes_with_the_same_evidence_spread_their_probes() {
    let mut sent = Vec::new();
    for node in 0..200 {
        let mut harness = Harness::with_apiservers(1, node);
        harness.handle(Event::ClusterSize(200));
        harness.run_for(secs(60));
        let since = harness.now;
        for _ in 0..20 {
            harness.observe(apiserver(1), UpstreamEvent::Refused);
            harness.run_for(ms(1));
        }
        harness.run_for(secs(3));
        sent.push(harness.probes(apiserver(1), since)[0].0.since(since));
    }
    let soonest = sent.iter().filter(|delay| **delay < ms(200)).count();
    assert!(soonest < 40, "{soonest} of 200 in the first tenth of 2 s");
    assert!(sent.iter().all(|delay| *delay <= ms(2010)));
}

#[test]
fn evidence_does_not_delay_the_confirmation_of_a_failure() {
    let mut harness = Harness::with_apiservers(3, 1);
    let since = harness.now;
    harness.set_server(apiserver(1), Server::Ends(ProbeOutcome::Refused));
    harness.run_until(secs(2), |harness| {
        harness.state(apiserver(1)) == HealthState::Suspect
    });
    harness.set_server(apiserver(1), Server::Silent);
    for _ in 0..10 {
        harness.observe(apiserver(1), UpstreamEvent::Refused);
        harness.run_for(ms(100));
    }
    harness.run_for(secs(2));
    let probes = harness.probes(apiserver(1), since);
    assert_eq!(probes[1].0.since(probes[0].0), policy::CONFIRM_DELAY);
}
