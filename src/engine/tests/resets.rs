//! When established connections are reset because an apiserver hangs, and when they are not.

use super::*;

/// The time until all connections to apiserver 1 are first reset, after its server begins to behave like this at
/// this phase of the periodic probes.
fn time_to_reset(server: Server, seed: u64, phase: Duration) -> Option<Duration> {
    let mut harness = Harness::with_connections(3, seed);
    harness.run_for(phase);
    let fault = harness.now;
    harness.set_server(apiserver(1), server);
    harness.run_for(secs(20));
    harness
        .resets_of_all(apiserver(1), fault)
        .first()
        .map(|(when, _)| when.since(fault))
}

#[test]
fn connections_to_a_hung_process_are_reset_after_4_to_9_s() {
    for seed in 0..6 {
        for phase in (0..1200).step_by(100) {
            let reset = time_to_reset(Server::Hung, seed, ms(phase)).expect("a reset");
            assert!(
                reset + policy::RESET_SPREAD <= secs(9),
                "seed {seed}, phase {phase} ms: {reset:?}"
            );
            assert!(
                reset >= policy::MIN_FAULT_DURATION,
                "seed {seed}, phase {phase} ms: {reset:?}"
            );
        }
    }
}

#[test]
fn no_other_failure_than_a_hang_resets_all_connections() {
    let others = [
        Server::Silent,
        Server::NoAnswer,
        Server::Status(500),
        Server::Status(404),
        Server::Slow(ms(1300)),
        Server::Ends(ProbeOutcome::Refused),
        Server::Ends(ProbeOutcome::NotHttp),
        Server::Ends(ProbeOutcome::NotTls),
        Server::Ends(ProbeOutcome::Untrusted("another CA".into())),
        Server::Ends(ProbeOutcome::HandshakeTimedOut { hung: false }),
    ];
    for server in others {
        for phase in (0..1200).step_by(300) {
            assert_eq!(
                time_to_reset(server.clone(), 1, ms(phase)),
                None,
                "{server:?}"
            );
        }
    }
}

#[test]
fn an_apiserver_whose_readyz_times_out_is_not_ready_and_never_down() {
    let mut harness = Harness::with_connections(3, 1);
    let fault = harness.now;
    harness.set_server(apiserver(1), Server::NoAnswer);
    harness.run_for(secs(60));
    assert_eq!(harness.state(apiserver(1)), HealthState::NotReady);
    assert!(
        !harness
            .state_changes(apiserver(1), fault)
            .contains(&HealthState::Down)
    );
    harness.set_server(apiserver(1), Server::Status(200));
    harness.run_for(secs(3) + policy::MIN_DAMPING);
    assert_eq!(harness.state(apiserver(1)), HealthState::Ready);
}

#[test]
fn if_readyz_times_out_everywhere_all_endpoints_are_used() {
    let mut harness = Harness::with_connections(3, 1);
    for n in 1..=3 {
        harness.set_server(apiserver(n), Server::NoAnswer);
    }
    harness.run_for(secs(60));
    assert_eq!(harness.best().len(), 3);
    assert!((1..=3).all(|n| harness.state(apiserver(n)) == HealthState::NotReady));
}

#[test]
fn one_quick_answer_among_timeouts_resets_nothing() {
    let mut harness = Harness::with_connections(3, 1);
    let fault = harness.now;
    for n in 1..=3 {
        harness.set_server(apiserver(n), Server::NoAnswer);
    }
    harness.run_for(secs(4));
    harness.set_server(apiserver(2), Server::Status(500));
    harness.run_for(secs(20));
    assert!((1..=3).all(|n| harness.resets(apiserver(n), fault).is_empty()));
}

#[test]
fn a_killed_apiserver_is_down_after_one_interval_and_a_second() {
    for seed in 0..6 {
        for phase in (0..1200).step_by(100) {
            let mut harness = Harness::with_connections(3, seed);
            harness.run_for(ms(phase));
            harness.set_server(apiserver(1), Server::Ends(ProbeOutcome::Refused));
            let took = harness.run_until(secs(5), |harness| {
                harness.state(apiserver(1)) == HealthState::Down
            });
            assert!(
                took <= longest_interval(1) + policy::CONFIRM_DELAY + ms(10),
                "{took:?}"
            );
        }
    }
}

#[test]
fn a_reset_follows_each_failed_probe_and_spares_active_connections() {
    let mut harness = Harness::with_connections(3, 1);
    let fault = harness.now;
    harness.set_server(apiserver(1), Server::Hung);
    harness.run_for(secs(20));
    let resets = harness.resets_of_all(apiserver(1), fault);
    assert!(resets.len() > 3);
    for (when, silent_since) in &resets {
        assert_eq!(when.since(*silent_since), policy::MIN_FAULT_DURATION);
    }
    assert!(
        resets.windows(2).all(|pair| pair[0].1 < pair[1].1),
        "each reset is for a later probe"
    );
}

/// An apiserver is too slow for probes and therefore `down`, but open connections still receive
/// data. Then it hangs. These connections have received data since the first failed probe, so only
/// a reset for a later failed probe can reach them.
#[test]
fn connections_that_fall_silent_while_down_are_reset() {
    let mut harness = Harness::with_connections(2, 1);
    // Probes, one a second, cannot tell the slowness from the hang.
    let outcome = ProbeOutcome::HandshakeTimedOut { hung: true };
    harness.set_server(apiserver(1), Server::Ends(outcome));
    harness.run_for(secs(5));
    assert_eq!(harness.state(apiserver(1)), HealthState::Down);

    let hung = harness.now;
    harness.run_for(policy::MIN_FAULT_DURATION + secs(2));
    let resets = harness.resets_of_all(apiserver(1), hung);
    assert!(resets.iter().any(|(_, silent_since)| *silent_since >= hung));
}

#[test]
fn a_pause_of_less_than_4_s_resets_no_exec() {
    for pause in [ms(600), secs(3), ms(3900)] {
        for phase in (0..1200).step_by(100) {
            let mut harness = Harness::with_connections(3, 1);
            harness.run_for(ms(phase));
            let fault = harness.now;
            harness.set_server(apiserver(1), Server::PausedUntil(fault + pause));
            harness.run_for(secs(20));
            assert!(
                harness.resets_of_all(apiserver(1), fault).is_empty(),
                "{pause:?}, phase {phase} ms"
            );
            assert_eq!(harness.state(apiserver(1)), HealthState::Ready);
        }
    }
}

#[test]
fn a_tls_handshake_of_2_s_is_not_a_hang() {
    assert_eq!(time_to_reset(Server::Slow(secs(2)), 1, ms(0)), None);
}

#[test]
fn in_a_large_cluster_the_reset_follows_the_failed_probe_as_soon() {
    for seed in 0..10 {
        let (mut harness, fault) = Harness::with_silent_apiserver(200, seed);
        harness.set_server(apiserver(1), Server::Hung);
        harness.run_for(secs(40));
        let (when, silent_since) = harness.resets_of_all(apiserver(1), fault)[0];
        assert!(
            silent_since.since(fault) <= longest_interval(200) + policy::MIN_PROBE_PHASE_TIMEOUT,
            "seed {seed}"
        );
        let max = policy::MIN_PROBE_PHASE_TIMEOUT + policy::HUNG_HANDSHAKE_TIMEOUT + ms(50);
        assert!(
            when.since(silent_since) <= max,
            "seed {seed}: {:?}",
            when.since(silent_since)
        );
    }
}

#[test]
fn if_no_endpoint_answers_nothing_is_reset() {
    for seed in 0..4 {
        for phase in (0..1200).step_by(100) {
            let mut harness = Harness::with_connections(3, seed);
            harness.set_round_trip(apiserver(1), ms(400));
            harness.set_round_trip(apiserver(2), ms(150));
            harness.run_for(secs(5) + ms(phase));
            let fault = harness.now;
            for n in 1..=3 {
                harness.set_server(apiserver(n), Server::Hung);
            }
            harness.run_for(secs(15));
            for n in 1..=3 {
                assert_eq!(harness.state(apiserver(n)), HealthState::Down);
                assert!(
                    harness.resets(apiserver(n), fault).is_empty(),
                    "seed {seed}, phase {phase} ms"
                );
            }
        }
    }
}

#[test]
fn a_hang_is_reset_once_another_endpoint_answers_again() {
    let mut harness = Harness::with_connections(3, 1);
    for n in 1..=3 {
        harness.set_server(apiserver(n), Server::Hung);
    }
    harness.run_for(secs(20));
    let back = harness.now;
    harness.set_server(apiserver(2), Server::Status(200));
    harness.run_for(secs(10));
    assert!(!harness.resets(apiserver(1), back).is_empty());
    assert!(harness.resets(apiserver(2), back).is_empty());
}

#[test]
fn a_network_failure_of_this_node_resets_nothing() {
    for seed in 0..10 {
        for outage in [ms(500), ms(1500), secs(4), secs(20)] {
            let mut harness = Harness::with_connections(3, seed);
            let fault = harness.now;
            harness.is_cut_off = true;
            harness.run_for(outage);
            harness.is_cut_off = false;
            harness.run_for(secs(20));
            for n in 1..=3 {
                assert!(
                    harness.resets(apiserver(n), fault).is_empty(),
                    "seed {seed}, {outage:?}"
                );
                assert_eq!(harness.state(apiserver(n)), HealthState::Ready);
            }
        }
    }
}

#[test]
fn two_apiservers_that_hang_together_are_both_reset() {
    for seed in 0..20 {
        let mut harness = Harness::with_connections(3, seed);
        let fault = harness.now;
        harness.set_server(apiserver(1), Server::Hung);
        harness.set_server(apiserver(2), Server::Hung);
        harness.run_for(secs(15));
        for n in [1, 2] {
            let reset = harness.resets(apiserver(n), fault)[0].0.since(fault);
            assert!(
                reset + policy::RESET_SPREAD <= secs(9),
                "seed {seed}: {reset:?}"
            );
        }
    }
}

#[test]
fn two_apiservers_that_recover_together_prompt_no_extra_probes() {
    let mut harness = Harness::with_connections(2, 1);
    harness.is_cut_off = true;
    harness.run_for(secs(10));
    let back = harness.now;
    harness.is_cut_off = false;
    harness.run_for(secs(3));
    for n in [1, 2] {
        assert_eq!(harness.state(apiserver(n)), HealthState::Ready);
        let probes = harness.probes(apiserver(n), back).len();
        assert!(probes <= 6, "{probes} in 3 s");
    }
}

#[test]
fn connections_to_the_only_apiserver_are_never_reset() {
    let mut harness = Harness::with_connections(1, 1);
    let fault = harness.now;
    harness.set_server(apiserver(1), Server::Hung);
    harness.run_for(secs(60));
    assert!(harness.resets(apiserver(1), fault).is_empty());
}

#[test]
fn evidence_without_failed_probes_resets_nothing() {
    let mut harness = Harness::with_connections(3, 1);
    let since = harness.now;
    let failing = [apiserver(1)];
    for round in 0..200 {
        harness.observe(apiserver(1), UpstreamEvent::Refused);
        harness.observe(
            apiserver(1),
            UpstreamEvent::ClosedEarly {
                hello_bytes: HELLO_BYTES,
            },
        );
        harness.observe(
            apiserver(1),
            UpstreamEvent::NoFirstByte {
                hello_bytes: HELLO_BYTES,
            },
        );
        harness.observe(apiserver(1), fell_silent(harness.now));
        harness.failing_elsewhere(if round % 2 == 0 { &failing } else { &[] });
        harness.owner_claims(1, ApiserverState::Down);
        harness.run_for(ms(50));
    }
    assert!(harness.resets(apiserver(1), since).is_empty());
    assert!(
        !harness
            .state_changes(apiserver(1), since)
            .contains(&HealthState::Down)
    );
}

#[test]
fn a_hung_apiserver_explains_a_hung_load_balancer() {
    let (mut harness, load_balancer) = Harness::with_connections(3, 1).with_load_balancer();
    let fault = harness.now;
    harness.set_server(apiserver(1), Server::Hung);
    harness.set_server(load_balancer, Server::Hung);
    harness.run_for(secs(40));
    assert!(!harness.resets(apiserver(1), fault).is_empty());
    assert!(harness.resets(load_balancer, fault).is_empty());
    let since = harness.now;
    harness.set_server(apiserver(1), Server::Status(200));
    harness.run_for(secs(60));
    assert!(
        !harness.resets(load_balancer, since).is_empty(),
        "nothing else explains the hang now"
    );
}

#[test]
fn a_long_silent_apiserver_does_not_explain_a_hung_load_balancer() {
    let (mut harness, load_balancer) = Harness::with_connections(3, 1).with_load_balancer();
    harness.set_server(apiserver(1), Server::Silent);
    harness.run_for(policy::LOAD_BALANCER_DETECTION_TIME + secs(5));
    let fault = harness.now;
    harness.set_server(load_balancer, Server::Hung);
    harness.run_for(secs(20));
    assert!(!harness.resets(load_balancer, fault).is_empty());
}

#[test]
fn in_a_large_cluster_a_hung_load_balancer_is_confirmed_as_soon() {
    for seed in 0..10 {
        let (mut harness, load_balancer) = Harness::in_cluster_of(200, seed).with_load_balancer();
        let fault = harness.now;
        harness.set_server(load_balancer, Server::Hung);
        harness.run_for(secs(60));
        let (when, silent_since) = harness.resets(load_balancer, fault)[0];
        let max = policy::MIN_PROBE_PHASE_TIMEOUT + 2 * policy::HUNG_HANDSHAKE_TIMEOUT + ms(50);
        assert!(
            when.since(silent_since) <= max,
            "seed {seed}: {:?}",
            when.since(silent_since)
        );
    }
}

#[test]
fn two_consecutive_hung_probes_do_not_confirm_a_hung_load_balancer() {
    // When the server changes, one more probe is pending.
    for (hung, resets) in [(1, false), (9, true)] {
        let (mut harness, load_balancer) = Harness::with_connections(3, 1).with_load_balancer();
        let fault = harness.now;
        harness.set_server(load_balancer, Server::Hung);
        let is_hung = |event: &Event| {
            matches!(event, Event::ProbeFinished(probed) if probed.endpoint == load_balancer
                && matches!(probed.outcome, ProbeOutcome::HandshakeTimedOut { .. }))
        };
        harness.run_until(secs(60), |harness| {
            harness
                .events
                .iter()
                .filter(|(when, event)| *when >= fault && is_hung(event))
                .count()
                >= hung
        });
        harness.set_server(load_balancer, Server::Status(200));
        harness.run_for(secs(10));
        assert_eq!(
            !harness.resets(load_balancer, fault).is_empty(),
            resets,
            "{hung} and one more consecutive probes"
        );
    }
}

#[test]
fn an_answer_restarts_the_count_of_hung_probes() {
    let (mut harness, load_balancer) = Harness::with_connections(3, 1).with_load_balancer();
    let fault = harness.now;
    for _ in 0..20 {
        harness.set_server(load_balancer, Server::Hung);
        let from = harness.now;
        let failed = |harness: &Harness| {
            let hangs = harness.events.iter().filter(|(when, event)| {
                *when >= from
                    && matches!(event, Event::ProbeFinished(probed) if probed.endpoint == load_balancer
                        && matches!(probed.outcome, ProbeOutcome::HandshakeTimedOut { .. }))
            });
            hangs.count() >= 1
        };
        harness.run_until(secs(60), failed);
        harness.set_server(load_balancer, Server::Status(200));
        let from = harness.now;
        harness.run_until(secs(60), |harness| {
            !harness.probes(load_balancer, from).is_empty()
        });
        harness.run_for(RTT);
    }
    harness.run_for(secs(20));
    assert!(
        harness.resets(load_balancer, fault).is_empty(),
        "there were never three consecutive ones"
    );
}

#[test]
fn a_long_hung_apiserver_still_explains_a_hung_load_balancer() {
    let (mut harness, load_balancer) = Harness::with_connections(3, 1).with_load_balancer();
    harness.set_server(apiserver(1), Server::Hung);
    harness.run_for(policy::LOAD_BALANCER_DETECTION_TIME + secs(60));
    let fault = harness.now;
    harness.set_server(load_balancer, Server::Hung);
    harness.run_for(secs(60));
    assert!(harness.resets(load_balancer, fault).is_empty());
}

#[test]
fn another_address_of_the_same_name_does_not_corroborate_a_hang() {
    let mut harness = Harness::worker(1);
    let by_name = |n: u8| Configured {
        by_name: true,
        ..configured(apiserver(n), Source::Static)
    };
    harness.handle(Event::Configured(vec![by_name(1), by_name(2)]));
    for n in 1..=2 {
        harness.set_server(apiserver(n), Server::Status(200));
        harness.set_connections(apiserver(n), 10);
    }
    harness.run_for(secs(20));
    let fault = harness.now;
    harness.set_server(apiserver(1), Server::Hung);
    harness.run_for(secs(60));
    assert!(
        harness.resets(apiserver(1), fault).is_empty(),
        "the same apiservers may be behind both"
    );
    harness.set_server(apiserver(3), Server::Status(200));
    harness.record(3, &[apiserver(3)]);
    harness.run_for(secs(60));
    assert!(
        !harness.resets(apiserver(1), fault).is_empty(),
        "an apiserver with an address of its own corroborates it"
    );
}
