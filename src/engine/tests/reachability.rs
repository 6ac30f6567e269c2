//! Destinations that the kernel cannot reach count as failed only while this node can reach others.

use super::*;

fn unreachable() -> Server {
    Server::Ends(ProbeOutcome::Unreachable(
        "EPERM: Operation not permitted (os error 1)".into(),
    ))
}

#[test]
fn an_unreachable_endpoint_is_down_while_others_answer() {
    let mut harness = Harness::with_connections(3, 1);
    harness.set_server(apiserver(1), unreachable());
    harness.run_until(secs(6), |harness| {
        harness.state(apiserver(1)) == HealthState::Down
    });
    assert!(
        harness
            .explain(apiserver(1))
            .unwrap()
            .reason
            .contains("EPERM")
    );
    assert_eq!(harness.best(), [apiserver(2), apiserver(3)]);
    harness.set_server(apiserver(1), Server::Status(200));
    harness.run_for(secs(10));
    assert_eq!(
        harness.state(apiserver(1)),
        HealthState::Ready,
        "it recovers like any other endpoint"
    );
    assert!(
        !harness
            .explain(apiserver(1))
            .unwrap()
            .reason
            .contains("EPERM")
    );
}

#[test]
fn an_endpoint_that_was_never_reachable_is_down() {
    let mut harness = Harness::worker(1);
    harness.set_server(apiserver(1), unreachable());
    harness.set_server(apiserver(2), Server::Status(200));
    harness.configure(&[
        (apiserver(1), Source::Static),
        (apiserver(2), Source::Static),
    ]);
    harness.run_for(secs(6));
    assert_eq!(harness.state(apiserver(1)), HealthState::Down);
    assert!(
        harness
            .explain(apiserver(1))
            .unwrap()
            .reason
            .contains("EPERM")
    );
}

#[test]
fn if_all_endpoints_are_unreachable_none_has_failed() {
    let mut harness = Harness::with_connections(3, 1);
    let since = harness.now;
    for n in 1..=3 {
        harness.set_server(apiserver(n), unreachable());
        harness.observe(
            apiserver(n),
            UpstreamEvent::Unreachable("EPERM: Operation not permitted (os error 1)".into()),
        );
    }
    harness.run_for(secs(60));
    harness.assert_unchanged(since);
    for n in 1..=3 {
        assert!(
            harness
                .explain(apiserver(n))
                .unwrap()
                .reason
                .contains("EPERM"),
            "{n}"
        );
    }
}

#[test]
fn an_unreachable_upstream_is_suspect_once_another_one_connects() {
    let mut harness = Harness::with_apiservers(2, 1);
    harness.observe(
        apiserver(1),
        UpstreamEvent::Unreachable("EACCES: Permission denied (os error 13)".into()),
    );
    assert_eq!(
        harness.state(apiserver(1)),
        HealthState::Ready,
        "this node may be at fault"
    );
    harness.run_for(ms(1));
    harness.observe(apiserver(2), UpstreamEvent::Connected(ms(1)));
    assert_eq!(harness.state(apiserver(1)), HealthState::Suspect);
    assert!(
        harness
            .explain(apiserver(1))
            .unwrap()
            .reason
            .contains("EACCES")
    );
}

#[test]
fn the_reason_shows_a_lack_of_local_resources() {
    let mut harness = Harness::with_connections(2, 1);
    let since = harness.now;
    harness.set_server(
        apiserver(1),
        Server::Ends(ProbeOutcome::LocalError(
            "EMFILE: Too many open files (os error 24)".into(),
        )),
    );
    harness.run_for(secs(20));
    harness.assert_unchanged(since);
    assert!(
        harness
            .explain(apiserver(1))
            .unwrap()
            .reason
            .contains("EMFILE")
    );
}

#[test]
fn endpoints_without_a_route_do_not_prompt_each_others_probes() {
    let mut harness = Harness::with_apiservers(3, 1);
    for n in 1..=3 {
        harness.set_server(apiserver(n), unreachable());
    }
    let since = harness.now;
    harness.run_for(secs(5));
    for n in 1..=3 {
        let probes = harness.probes(apiserver(n), since).len();
        assert!(probes <= 15, "{probes} probes in 5 s");
    }
}
