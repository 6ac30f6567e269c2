//! When an apiserver that has failed is used again: not while it flaps, and soon after its node's
//! claim.

use super::*;

/// Lets the server fail and answer 200 in turn for a minute. Returns the share of that time in which
/// the endpoint was in the best group.
fn flap(harness: &mut Harness, endpoint: Endpoint, fault: &Server, (bad, good): (u64, u64)) -> f64 {
    let mut best = 0;
    for elapsed in (0..60_000).step_by(20) {
        let is_good = elapsed % (bad + good) >= bad;
        harness.set_server(
            endpoint,
            if is_good {
                Server::Status(200)
            } else {
                fault.clone()
            },
        );
        harness.run_for(ms(20));
        best += u32::from(harness.best().contains(&endpoint));
    }
    f64::from(best) / 3_000.0
}

#[test]
fn an_own_apiserver_that_flaps_is_neither_used_nor_announced() {
    let (mut harness, local) = control_plane_node();
    let since = harness.now;
    let share = flap(&mut harness, local, &Server::Status(500), (4_500, 1_500));
    assert!(share < 0.01, "{share}");
    let claims = harness.published_apiserver_states(since);
    assert_eq!(claims.len(), 1, "{claims:?}");
}

#[test]
fn any_kind_of_flapping_ends_the_use_of_an_apiserver_within_a_minute() {
    for fault in [
        Server::Status(500),
        Server::Status(429),
        Server::Ends(ProbeOutcome::Refused),
    ] {
        for rhythm in [(4_500, 1_500), (3_000, 3_000), (5_000, 7_000)] {
            let mut harness = Harness::with_apiservers(3, 1);
            flap(&mut harness, apiserver(1), &fault, rhythm);
            let share = flap(&mut harness, apiserver(1), &fault, rhythm);
            assert!(share == 0.0, "{fault:?}, {rhythm:?}: {share}");
        }
    }
}

#[test]
fn a_rare_probe_that_meets_a_good_moment_does_not_end_not_ready() {
    for seed in 0..10 {
        let mut harness = Harness::in_cluster_of(900, seed);
        harness.owner_claims(1, ApiserverState::NotReady);
        for _ in 0..3 {
            let share = flap(
                &mut harness,
                apiserver(1),
                &Server::Status(500),
                (4_500, 1_500),
            );
            assert!(share == 0.0, "seed {seed}: {share}");
        }
    }
}

#[test]
fn while_no_other_apiserver_answers_200_one_answer_is_enough() {
    for others in [Server::Status(500), Server::Status(403), Server::Silent] {
        let (mut harness, local) = control_plane_node();
        for n in [2, 3] {
            harness.set_server(apiserver(n), others.clone());
        }
        harness.set_server(local, Server::Status(500));
        harness.run_for(secs(10));
        harness.set_server(local, Server::Status(200));
        harness.run_for(ms(310));
        assert_eq!(harness.state(local), HealthState::Ready, "{others:?}");
    }
}

#[test]
fn damping_ends_when_the_last_other_apiserver_fails() {
    let (mut harness, _) = Harness::with_apiservers(2, 1).with_load_balancer();
    for (code, duration) in [(500, secs(5)), (200, ms(1_300))] {
        harness.set_server(apiserver(1), Server::Status(code));
        harness.run_for(duration);
        assert_eq!(harness.state(apiserver(1)), HealthState::NotReady);
    }
    harness.observe(apiserver(2), UpstreamEvent::Refused);
    assert_eq!(
        harness.best(),
        [apiserver(1)],
        "a load balancer is no other apiserver"
    );
}

#[test]
fn after_a_failure_of_all_apiservers_none_is_damped() {
    let mut harness = Harness::with_apiservers(3, 1);
    for (code, duration) in [(500, secs(10)), (200, longest_interval(1) + RTT)] {
        for n in 1..=3 {
            harness.set_server(apiserver(n), Server::Status(code));
        }
        harness.run_for(duration);
    }
    assert_eq!(harness.best().len(), 3);
}

#[test]
fn one_probe_within_8_s_follows_a_claim_of_recovery_at_any_size() {
    let faults = [
        (Server::Ends(ProbeOutcome::Refused), ApiserverState::Down),
        (Server::Status(500), ApiserverState::NotReady),
        (Server::Status(403), ApiserverState::ReadinessUnknown),
    ];
    for (server, claim) in faults {
        for nodes in [900, 5_000, 16_000] {
            let recover = |seed| {
                let mut harness = Harness::in_cluster_of(nodes, seed);
                harness.set_server(apiserver(1), server.clone());
                harness.owner_claims(1, claim);
                harness.run_for(secs(70));
                assert_eq!(harness.best().len(), 2);
                let since = harness.now;
                harness.set_server(apiserver(1), Server::Status(200));
                harness.owner_claims(1, ApiserverState::Ready);
                let took = harness.run_until(secs(8), |harness| harness.best().len() == 3);
                assert_eq!(harness.probes(apiserver(1), since).len(), 1);
                took
            };
            let late = (0..20).filter(|seed| recover(*seed) > ms(3_500)).count();
            assert!(
                (4..=16).contains(&late),
                "the probes are spread: {late} of 20"
            );
        }
    }
}

#[test]
fn a_claim_that_this_node_shares_prompts_no_probe() {
    let mut harness = Harness::with_apiservers(3, 1);
    harness.handle(Event::ClusterSize(16_000));
    harness.run_for(secs(5));
    let since = harness.now;
    harness.owner_claims(1, ApiserverState::Ready);
    harness.run_for(secs(8));
    assert!(harness.probes(apiserver(1), since).is_empty());
}

#[test]
fn an_apiserver_that_fails_for_longer_than_the_others_is_damped() {
    let mut harness = Harness::with_apiservers(2, 1);
    for (n, code) in [(1, 500), (2, 500), (2, 200)] {
        harness.set_server(apiserver(n), Server::Status(code));
        harness.run_for(secs(5));
    }
    let share = flap(
        &mut harness,
        apiserver(1),
        &Server::Status(500),
        (4_500, 1_500),
    );
    assert!(share == 0.0, "{share}");
}

#[test]
fn flapping_while_no_other_apiserver_is_ready_lengthens_no_damping() {
    let mut harness = Harness::with_apiservers(2, 1);
    harness.set_server(apiserver(2), Server::Status(500));
    flap(
        &mut harness,
        apiserver(1),
        &Server::Status(500),
        (3_000, 3_000),
    );
    for (n, code) in [(1, 500), (2, 200), (1, 200)] {
        harness.set_server(apiserver(n), Server::Status(code));
        harness.run_for(2 * longest_interval(1) + policy::MIN_DAMPING);
    }
    assert_eq!(harness.best().len(), 2);
}
