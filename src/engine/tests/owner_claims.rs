//! Evidence from the node that runs the apiserver: the state that its record reports.

use super::*;

#[test]
fn a_not_ready_report_applies_until_a_later_probe_answers_200() {
    let mut harness = Harness::with_apiservers(3, 1);
    harness.set_server(apiserver(1), Server::Status(503));
    harness.owner_claims(1, ApiserverState::NotReady);
    assert_eq!(
        harness.state(apiserver(1)),
        HealthState::NotReady,
        "at once"
    );
    assert_eq!(harness.ranked().last(), Some(&apiserver(1)));
    harness.run_for(secs(20));
    assert_eq!(harness.state(apiserver(1)), HealthState::NotReady);
    harness.set_server(apiserver(1), Server::Status(200));
    harness.run_for(2 * longest_interval(1) + policy::MIN_DAMPING);
    assert_eq!(harness.state(apiserver(1)), HealthState::Ready);
}

#[test]
fn an_answer_to_an_earlier_probe_does_not_end_a_not_ready_report() {
    let mut harness = Harness::with_apiservers(3, 1);
    harness.set_round_trip(apiserver(1), ms(100));
    let since = harness.now;
    harness.run_until(secs(2), |harness| {
        !harness.probes(apiserver(1), since).is_empty()
    });
    harness.owner_claims(1, ApiserverState::NotReady);
    harness.run_for(ms(101));
    assert_eq!(harness.state(apiserver(1)), HealthState::NotReady);
}

#[test]
fn a_not_ready_report_applies_without_a_recent_answer() {
    let mut harness = Harness::with_apiservers(3, 1);
    harness.set_server(
        apiserver(1),
        Server::Ends(ProbeOutcome::LocalError("no ports".into())),
    );
    harness.run_for(secs(10));
    harness.owner_claims(1, ApiserverState::NotReady);
    assert_eq!(
        harness.state(apiserver(1)),
        HealthState::NotReady,
        "it still answers, so it is not suspect"
    );
}

#[test]
fn without_readable_readiness_not_ready_ends_with_the_next_report() {
    let mut harness = Harness::with_apiservers(3, 1);
    harness.set_server(apiserver(1), Server::Status(401));
    harness.run_for(secs(3));
    harness.owner_claims(1, ApiserverState::NotReady);
    harness.run_for(secs(60));
    assert_eq!(
        harness.state(apiserver(1)),
        HealthState::NotReady,
        "a 401 does not tell the readiness"
    );
    harness.owner_claims(1, ApiserverState::Ready);
    harness.run_for(longest_interval(1) + RTT);
    assert_eq!(harness.state(apiserver(1)), HealthState::Ready);
}

#[test]
fn without_readable_readiness_not_ready_ends_with_the_record() {
    let mut harness = Harness::with_apiservers(3, 1);
    harness.set_server(apiserver(1), Server::Status(401));
    harness.owner_claims(1, ApiserverState::NotReady);
    harness.run_for(secs(10));
    harness.handle(Event::RecordExpired(control_plane(1)));
    harness.run_for(2 * longest_interval(1) + policy::MIN_DAMPING);
    assert_eq!(
        harness.state(apiserver(1)),
        HealthState::Ready,
        "no node can retract the report any more"
    );
}

#[test]
fn a_node_inherits_no_report_from_the_one_that_had_its_address() {
    use ApiserverState::{Down, NotReady, Ready};
    let cases = [
        (NotReady, Ready, HealthState::Ready),
        (Down, Ready, HealthState::Ready),
        (Ready, NotReady, HealthState::NotReady),
    ];
    for (old, new, expected) in cases {
        for records in [
            &[(1, old), (2, new)][..],
            &[(2, new), (1, old)],
            &[(1, new), (2, new), (1, old)],
        ] {
            let mut harness = Harness::worker(1);
            harness.set_server(apiserver(1), Server::Status(401));
            for &(n, state) in records {
                let record = harness.next_record(n, &[apiserver(1)]);
                harness.handle(Event::Record(MemberRecord {
                    generation: n.into(),
                    apiserver: Some(state),
                    ..record
                }));
                harness.run_for(secs(10));
            }
            assert_eq!(harness.state(apiserver(1)), expected, "{records:?}");
        }
    }
}

#[test]
fn without_readable_readiness_any_later_answer_ends_a_down_report() {
    let mut harness = Harness::with_apiservers(3, 1);
    harness.set_server(apiserver(1), Server::Status(401));
    harness.owner_claims(1, ApiserverState::Down);
    assert_eq!(harness.state(apiserver(1)), HealthState::Suspect);
    harness.run_for(longest_interval(1) + RTT);
    assert_eq!(harness.state(apiserver(1)), HealthState::Ready);
}

#[test]
fn a_down_report_makes_suspect_until_a_later_probe_answers_200() {
    let mut harness = Harness::with_apiservers(3, 1);
    let since = harness.now;
    harness.owner_claims(1, ApiserverState::Down);
    assert_eq!(harness.state(apiserver(1)), HealthState::Suspect);
    harness.run_for(longest_interval(1) + RTT);
    assert_eq!(
        harness.state_changes(apiserver(1), since),
        [HealthState::Suspect, HealthState::Ready]
    );
}

#[test]
fn a_leaving_agent_does_not_change_the_state_of_its_apiserver() {
    let mut harness = Harness::with_apiservers(3, 1);
    let since = harness.now;
    let record = MemberRecord {
        agent: AgentState::Leaving,
        ..harness.next_record(1, &[apiserver(1)])
    };
    harness.handle(Event::Record(record));
    harness.handle(Event::ClusterSize(1));
    harness.run_for(secs(10));
    harness.assert_unchanged(since);
}

#[test]
fn the_number_of_live_nodes_changes_no_health_state() {
    let mut harness = Harness::with_apiservers(3, 1);
    harness.handle(Event::ClusterSize(3));
    let since = harness.now;
    harness.handle(Event::ClusterSize(1));
    harness.run_for(secs(30));
    harness.assert_unchanged(since);
}

#[test]
fn a_reported_recovery_is_probed_within_the_periodic_interval() {
    for by_other_nodes in [false, true] {
        let mut harness = Harness::worker(1);
        harness.set_server(apiserver(1), Server::Ends(ProbeOutcome::Refused));
        harness.record(1, &[apiserver(1)]);
        harness.handle(Event::ClusterSize(3));
        harness.failing_elsewhere(&[apiserver(1)]);
        harness.run_for(secs(1200));
        harness.set_server(apiserver(1), Server::Status(200));
        if by_other_nodes {
            harness.failing_elsewhere(&[]);
        } else {
            harness.owner_claims(1, ApiserverState::Ready);
        }
        harness.run_for(harness.engine.probe_interval() + policy::RECOVERY_GAP + ms(10));
        assert_eq!(
            harness.state(apiserver(1)),
            HealthState::Ready,
            "the backoff had reached 5 min"
        );
    }
}

#[test]
fn the_first_report_after_a_restart_is_probed_within_the_interval() {
    let mut harness = Harness::worker(1);
    harness.owner_claims(1, ApiserverState::Ready);
    harness.run_for(secs(1200));
    harness.set_server(apiserver(1), Server::Status(200));
    harness.owner_claims(1, ApiserverState::Ready);
    harness.run_for(harness.engine.probe_interval() + policy::RECOVERY_GAP + ms(10));
    assert_eq!(
        harness.state(apiserver(1)),
        HealthState::Down,
        "a repeated report changes nothing"
    );
    let record = harness.next_record(1, &[apiserver(1)]);
    harness.handle(Event::Record(MemberRecord {
        generation: 2,
        apiserver: Some(ApiserverState::Ready),
        ..record
    }));
    harness.run_for(harness.engine.probe_interval() + policy::RECOVERY_GAP + ms(10));
    assert_eq!(
        harness.state(apiserver(1)),
        HealthState::Ready,
        "the backoff had reached 5 min"
    );
}

#[test]
fn forged_reports_about_all_apiservers_last_for_one_probe() {
    let mut harness = Harness::with_connections(3, 1);
    let since = harness.now;
    for n in 1..=3 {
        harness.owner_claims(n, ApiserverState::Down);
    }
    harness.failing_elsewhere(&[1, 2, 3].map(apiserver));
    assert_eq!(harness.ranked().len(), 3, "all are still eligible");
    harness.run_for(longest_interval(1) + RTT);
    for n in 1..=3 {
        assert_eq!(harness.state(apiserver(n)), HealthState::Ready);
        assert!(harness.resets(apiserver(n), since).is_empty());
    }
}
