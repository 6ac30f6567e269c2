//! The health state that follows from this node's own probes.

use super::*;

/// The state of an apiserver that was ready, after its server has behaved like this for 6 s.
fn state_after(server: Server) -> HealthState {
    let mut harness = Harness::with_apiservers(2, 1);
    harness.set_server(apiserver(1), server);
    harness.run_for(secs(6));
    harness.state(apiserver(1))
}

#[test]
fn each_answer_to_a_probe_has_its_health_state() {
    assert_eq!(state_after(Server::Status(200)), HealthState::Ready);
    assert_eq!(state_after(Server::Status(401)), HealthState::Ready);
    assert_eq!(state_after(Server::Status(403)), HealthState::Ready);
    for not_ready in [429, 500, 503] {
        assert_eq!(
            state_after(Server::Status(not_ready)),
            HealthState::NotReady,
            "{not_ready}"
        );
    }
    for failing in [100, 204, 301, 404, 502, 504, 999] {
        assert_eq!(
            state_after(Server::Status(failing)),
            HealthState::Down,
            "{failing}"
        );
    }
    for failing in [
        ProbeOutcome::NotHttp,
        ProbeOutcome::Refused,
        ProbeOutcome::DialTimedOut,
        ProbeOutcome::NotTls,
    ] {
        assert_eq!(
            state_after(Server::Ends(failing.clone())),
            HealthState::Down,
            "{failing:?}"
        );
    }
    assert_eq!(state_after(Server::Expired), HealthState::NotReady);
}

#[test]
fn an_endpoint_that_answers_401_is_ready_with_unknown_readiness() {
    let mut harness = Harness::with_apiservers(1, 1);
    harness.set_server(apiserver(1), Server::Status(401));
    harness.run_for(secs(3));
    let explanation = harness.explain(apiserver(1)).unwrap();
    assert!(
        explanation.reason.contains("readiness unknown"),
        "{explanation:?}"
    );
}

#[test]
fn one_success_makes_an_unverified_endpoint_ready() {
    let mut harness = Harness::worker(1);
    harness.set_server(apiserver(1), Server::Status(200));
    harness.record(1, &[apiserver(1)]);
    assert_eq!(harness.state(apiserver(1)), HealthState::Unverified);
    harness.run_for(RTT);
    assert_eq!(harness.state(apiserver(1)), HealthState::Ready);
}

#[test]
fn two_failures_make_an_unverified_endpoint_down() {
    let mut harness = Harness::worker(1);
    harness.set_server(apiserver(1), Server::Ends(ProbeOutcome::Refused));
    harness.record(1, &[apiserver(1)]);
    harness.run_for(ms(900));
    assert_eq!(
        harness.state(apiserver(1)),
        HealthState::Unverified,
        "after one failure"
    );
    harness.run_for(ms(200));
    assert_eq!(harness.state(apiserver(1)), HealthState::Down);
}

#[test]
fn one_failure_makes_suspect_and_one_success_ends_it() {
    let mut harness = Harness::with_apiservers(2, 1);
    let since = harness.now;
    harness.set_server(apiserver(1), Server::Ends(ProbeOutcome::Refused));
    harness.run_until(secs(2), |harness| {
        harness.state(apiserver(1)) == HealthState::Suspect
    });
    assert_eq!(
        harness.ranked(),
        [apiserver(2), apiserver(1)],
        "below every ready one"
    );
    harness.set_server(apiserver(1), Server::Status(200));
    harness.run_for(ms(1100));
    assert_eq!(
        harness.state_changes(apiserver(1), since),
        [HealthState::Suspect, HealthState::Ready]
    );
}

#[test]
fn a_failure_is_confirmed_after_1_s_over_a_fresh_connection() {
    for seed in 0..20 {
        let mut harness = Harness::with_apiservers(2, seed);
        harness.set_server(apiserver(1), Server::Ends(ProbeOutcome::Refused));
        let failing_from = harness.now;
        harness.run_until(secs(4), |harness| {
            harness.state(apiserver(1)) == HealthState::Down
        });
        let probes = harness.probes(apiserver(1), failing_from);
        assert_eq!(probes.len(), 2);
        assert_eq!(probes[1].0.since(probes[0].0), policy::CONFIRM_DELAY);
        assert!(probes[1].1.fresh);
    }
}

#[test]
fn a_pause_of_600_ms_is_not_a_failure() {
    for phase in (0..1300).step_by(100) {
        let mut harness = Harness::with_connections(3, phase);
        harness.run_for(ms(phase));
        let since = harness.now;
        harness.set_server(apiserver(1), Server::PausedUntil(harness.now + ms(600)));
        harness.run_for(ms(600));
        harness.set_server(apiserver(1), Server::Status(200));
        harness.run_for(secs(10));
        harness.assert_unchanged(since);
    }
}

#[test]
fn a_pause_of_600_ms_under_traffic_makes_suspect_and_resets_nothing() {
    for phase in (0..1300).step_by(100) {
        let mut harness = Harness::with_connections(3, phase);
        harness.run_for(ms(phase));
        let since = harness.now;
        harness.set_server(apiserver(1), Server::PausedUntil(harness.now + ms(600)));
        harness.run_for(ms(550));
        harness.observe(
            apiserver(1),
            UpstreamEvent::NoFirstByte {
                hello_bytes: HELLO_BYTES,
            },
        );
        harness.run_for(ms(50));
        harness.set_server(apiserver(1), Server::Status(200));
        harness.run_for(secs(10));
        assert_eq!(
            harness.state_changes(apiserver(1), since),
            [HealthState::Suspect, HealthState::Ready]
        );
        assert!(harness.resets(apiserver(1), since).is_empty());
    }
}

#[test]
fn a_discovered_endpoint_without_tls_is_rejected() {
    let mut harness = Harness::with_apiservers(2, 1);
    harness.set_server(apiserver(1), Server::Ends(ProbeOutcome::NotTls));
    harness.run_until(secs(2), |harness| {
        harness.state(apiserver(1)) == HealthState::Down
    });
    assert!(!harness.is_eligible(apiserver(1)));
}

#[test]
fn a_configured_endpoint_without_tls_fails_and_remains_eligible() {
    let mut harness = Harness::worker(1);
    for n in [1, 2] {
        harness.set_server(apiserver(n), Server::Status(200));
    }
    harness.configure(&[
        (apiserver(1), Source::LoadBalancer),
        (apiserver(2), Source::Static),
    ]);
    harness.run_for(secs(5));
    harness.set_server(apiserver(1), Server::Ends(ProbeOutcome::NotTls));
    harness.run_for(secs(5));
    assert_eq!(harness.state(apiserver(1)), HealthState::Down);
    assert!(
        harness.is_eligible(apiserver(1)),
        "a load balancer may have a temporary fault"
    );
}

#[test]
fn a_wrong_certificate_makes_down_at_once_and_ends_eligibility() {
    for outcome in [
        ProbeOutcome::Untrusted("another CA".into()),
        ProbeOutcome::WrongName("other.example".into()),
    ] {
        let mut harness = Harness::with_apiservers(2, 1);
        let since = harness.now;
        harness.set_server(apiserver(1), Server::Ends(outcome));
        harness.run_until(secs(2), |harness| {
            !harness.state_changes(apiserver(1), since).is_empty()
        });
        assert_eq!(
            harness.state_changes(apiserver(1), since),
            [HealthState::Down],
            "it is never suspect"
        );
        assert!(!harness.is_eligible(apiserver(1)));
    }
}

#[test]
fn a_rejected_endpoint_is_never_eligible_whatever_names_it() {
    let mut harness = Harness::worker(1);
    harness.set_server(
        apiserver(1),
        Server::Ends(ProbeOutcome::Untrusted("another CA".into())),
    );
    harness.configure(&[(apiserver(1), Source::Static)]);
    assert!(
        harness.is_eligible(apiserver(1)),
        "it is configured and was not probed yet"
    );
    harness.run_for(RTT);
    assert!(!harness.is_eligible(apiserver(1)));
    harness.handle(Event::ClientsWaiting(5));
    harness.run_for(secs(5));
    harness.configure(&[
        (apiserver(1), Source::Static),
        (apiserver(1), Source::LoadBalancer),
    ]);
    harness.record(1, &[apiserver(1)]);
    assert!(!harness.is_eligible(apiserver(1)));
}

#[test]
fn a_rejected_endpoint_with_a_valid_certificate_is_eligible_again() {
    let mut harness = Harness::with_apiservers(2, 1);
    harness.set_server(
        apiserver(1),
        Server::Ends(ProbeOutcome::Untrusted("another CA".into())),
    );
    harness.run_for(secs(5));
    harness.set_server(apiserver(1), Server::Status(200));
    harness.run_for(secs(10));
    assert_eq!(harness.state(apiserver(1)), HealthState::Ready);
    assert!(harness.is_eligible(apiserver(1)));
}

#[test]
fn an_expired_certificate_makes_not_ready_and_resets_nothing() {
    let mut harness = Harness::with_connections(2, 1);
    let since = harness.now;
    harness.set_server(apiserver(1), Server::Expired);
    harness.run_for(secs(60));
    assert_eq!(harness.ranked(), [apiserver(2), apiserver(1)]);
    assert!(harness.resets(apiserver(1), since).is_empty());
    let notices = harness.effects_since(since, |effect| {
        matches!(effect, Effect::Notice(Notice::CertificateExpired(one)) if *one == apiserver(1)).then_some(())
    });
    assert_eq!(notices.len(), 1, "it is reported once");
}

#[test]
fn an_expired_certificate_is_reported_even_if_the_endpoint_drains() {
    let mut harness = Harness::with_apiservers(2, 1);
    harness.set_server(apiserver(1), Server::Status(503));
    harness.run_for(secs(3));
    let since = harness.now;
    harness.set_server(apiserver(1), Server::Expired);
    harness.run_for(secs(3));
    let notices = harness.effects_since(since, |effect| {
        matches!(effect, Effect::Notice(Notice::CertificateExpired(one)) if *one == apiserver(1)).then_some(())
    });
    assert_eq!(notices.len(), 1);
}

#[test]
fn if_all_certificates_are_expired_all_endpoints_are_used() {
    let mut harness = Harness::with_apiservers(3, 1);
    for n in 1..=3 {
        harness.set_server(apiserver(n), Server::Expired);
    }
    harness.run_for(secs(10));
    assert_eq!(
        harness.best().len(),
        3,
        "a wrong clock on this node must not stop the cluster"
    );
}

#[test]
fn if_all_endpoints_drain_all_are_used() {
    let mut harness = Harness::with_apiservers(3, 1);
    for n in 1..=3 {
        harness.set_server(apiserver(n), Server::Status(500));
    }
    harness.run_for(secs(10));
    assert_eq!(harness.best().len(), 3);
    assert!(harness.engine.routing().has_available_upstream());
}

#[test]
fn not_ready_resets_nothing() {
    let mut harness = Harness::with_connections(2, 1);
    let since = harness.now;
    harness.set_server(apiserver(1), Server::Status(503));
    harness.run_for(secs(60));
    assert!(harness.resets(apiserver(1), since).is_empty());
}

#[test]
fn a_lack_of_local_resources_is_no_evidence() {
    let mut harness = Harness::with_connections(3, 1);
    let since = harness.now;
    for n in 1..=3 {
        harness.set_server(
            apiserver(n),
            Server::Ends(ProbeOutcome::LocalError("too many open files".into())),
        );
        harness.observe(
            apiserver(n),
            UpstreamEvent::LocalError("too many open files".into()),
        );
    }
    harness.run_for(secs(30));
    harness.assert_unchanged(since);
}

#[test]
fn a_late_timeout_of_the_proxy_only_prompts_a_probe() {
    let mut harness = Harness::in_cluster_of(1_000, 1);
    let since = harness.now;
    let deadline = since - secs(1);
    for (n, event) in (1..).zip([
        UpstreamEvent::Overtaken { deadline },
        UpstreamEvent::DialTimedOut { deadline },
    ]) {
        harness.observe(apiserver(n), UpstreamEvent::ClientWaits);
        harness.observe(apiserver(n), event);
    }
    harness.run_for(policy::MAX_URGENT_PROBE_DELAY + ms(10));
    harness.assert_unchanged(since);
    for n in 1..=2 {
        assert_eq!(harness.probes(apiserver(n), since).len(), 1);
    }
}

/// The prober has left this agent's own lag out of its limits.
#[test]
fn a_starved_agent_still_finds_an_endpoint_down() {
    let mut harness = Harness::with_connections(1, 1);
    harness.set_server(apiserver(1), Server::Silent);
    for _ in 0..3 {
        harness.run_until(secs(5), |harness| !harness.pending.is_empty());
        harness.stall(secs(8));
    }
    assert_eq!(harness.state(apiserver(1)), HealthState::Down);
}

#[test]
fn a_closed_kept_connection_is_no_evidence_and_the_probe_is_repeated() {
    let mut harness = Harness::with_apiservers(2, 1);
    let since = harness.now;
    harness.set_server(apiserver(1), Server::ClosedKept);
    harness.run_until(secs(3), |harness| {
        harness
            .probes(apiserver(1), since)
            .iter()
            .any(|(_, request)| !request.fresh)
    });
    harness.run_for(RTT);
    let probes = harness.probes(apiserver(1), since);
    let [.., kept, repeated] = &probes[..] else {
        panic!("{probes:?}")
    };
    assert!(!kept.1.fresh && repeated.1.fresh);
    assert_eq!(repeated.0.since(kept.0), RTT);
    harness.set_server(apiserver(1), Server::Status(200));
    harness.run_for(secs(5));
    harness.assert_unchanged(since);
}

#[test]
fn a_fresh_connection_closed_before_the_answer_is_a_failure() {
    assert_eq!(
        state_after(Server::Ends(ProbeOutcome::Stale)),
        HealthState::Down
    );
}

#[test]
fn recovery_from_down_takes_two_successes_200_ms_apart() {
    let mut harness = Harness::with_apiservers(2, 1);
    harness.set_server(apiserver(1), Server::Ends(ProbeOutcome::Refused));
    harness.run_for(secs(10));
    let since = harness.now;
    harness.set_server(apiserver(1), Server::Status(200));
    harness.run_until(secs(2), |harness| {
        harness.state(apiserver(1)) == HealthState::Ready
    });
    let probes = harness.probes(apiserver(1), since);
    assert_eq!(probes.len(), 2);
    let apart = probes[1].0.since(probes[0].0);
    assert!(
        apart >= policy::RECOVERY_GAP && apart <= policy::RECOVERY_GAP + ms(10),
        "{apart:?}"
    );
}

#[test]
fn a_failure_between_the_two_successes_restarts_the_recovery() {
    let mut harness = Harness::with_apiservers(2, 1);
    harness.set_server(apiserver(1), Server::Ends(ProbeOutcome::Refused));
    harness.run_for(secs(10));
    let since = harness.now;
    harness.set_server(apiserver(1), Server::Status(200));
    harness.run_until(secs(2), |harness| {
        !harness.probes(apiserver(1), since).is_empty()
    });
    harness.run_for(ms(50));
    harness.set_server(apiserver(1), Server::Ends(ProbeOutcome::Refused));
    harness.run_for(ms(300));
    harness.set_server(apiserver(1), Server::Status(200));
    let over = harness.now;
    harness.run_until(secs(3), |harness| {
        harness.state(apiserver(1)) == HealthState::Ready
    });
    assert_eq!(harness.probes(apiserver(1), over).len(), 2);
}

/// Makes the apiserver `down` and ready again. Returns the time from the first success to the last.
fn fail_and_recover(harness: &mut Harness) -> Duration {
    harness.set_server(apiserver(1), Server::Ends(ProbeOutcome::Refused));
    harness.run_until(secs(5), |harness| {
        harness.state(apiserver(1)) == HealthState::Down
    });
    let since = harness.now;
    harness.set_server(apiserver(1), Server::Status(200));
    harness.run_until(secs(12), |harness| {
        harness.state(apiserver(1)) == HealthState::Ready
    });
    let probes = harness.probes(apiserver(1), since);
    probes[probes.len() - 1].0.since(probes[0].0)
}

#[test]
fn each_return_to_down_within_30_s_doubles_the_damping() {
    let mut harness = Harness::with_apiservers(2, 1);
    for seconds in [0, 2, 4, 8, 8] {
        let (took, least) = (
            fail_and_recover(&mut harness),
            policy::RECOVERY_GAP + secs(seconds),
        );
        assert!(
            least <= took && took <= least + ms(1_010),
            "{took:?} for {seconds} s"
        );
    }
    harness.run_for(policy::FLAP_WINDOW);
    assert_eq!(
        fail_and_recover(&mut harness).as_millis() / 100,
        2,
        "after 30 s without a failure"
    );
}

#[test]
fn a_recovered_apiserver_is_ready_after_an_interval_and_the_gap() {
    for seed in 0..15 {
        for server in [Server::Ends(ProbeOutcome::Refused), Server::Silent] {
            let mut harness = Harness::with_apiservers(3, seed);
            let is_silent = server == Server::Silent;
            harness.set_server(apiserver(1), server);
            harness.run_for(secs(10));
            harness.set_server(apiserver(1), Server::Status(200));
            let took = harness.run_until(secs(5), |harness| {
                harness.state(apiserver(1)) == HealthState::Ready
            });
            let bound = longest_interval(1)
                + policy::RECOVERY_GAP
                + ms(10)
                + if is_silent { ms(20) } else { ms(0) };
            assert!(took <= bound, "seed {seed}: {took:?}");
        }
    }
}
