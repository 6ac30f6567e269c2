//! The ranking as a whole: health and round trips. The tests of the
//! arithmetic are in `selection.rs`.

use super::*;

#[test]
fn the_routing_is_sorted_by_health_state() {
    let mut harness = Harness::worker(1);
    harness.configure(&[
        (apiserver(1), Source::Static),
        (apiserver(2), Source::Static),
        (apiserver(3), Source::Static),
        (apiserver(4), Source::Static),
        (apiserver(5), Source::Static),
    ]);
    harness.set_server(apiserver(1), Server::Ends(ProbeOutcome::Refused));
    harness.set_server(apiserver(2), Server::Status(200));
    harness.set_server(
        apiserver(3),
        Server::Ends(ProbeOutcome::LocalError("too many open files".into())),
    );
    harness.set_server(apiserver(4), Server::Status(500));
    harness.set_server(apiserver(5), Server::Status(200));
    harness.run_for(secs(5));
    harness.observe(apiserver(2), UpstreamEvent::Refused);
    let states: Vec<HealthState> = harness
        .engine
        .routing()
        .upstreams
        .iter()
        .map(|upstream| upstream.state)
        .collect();
    assert_eq!(
        states,
        [
            HealthState::Ready,
            HealthState::NotReady,
            HealthState::Unverified,
            HealthState::Suspect,
            HealthState::Down
        ]
    );
    assert_eq!(harness.ranked(), [5, 4, 3, 2, 1].map(apiserver));
}

#[test]
fn the_local_apiserver_is_best_whenever_it_is_ready() {
    let (mut harness, local) = lone_control_plane_node();
    harness.set_server(apiserver(2), Server::Status(200));
    harness.set_round_trip(local, ms(8));
    harness.record(2, &[apiserver(2)]);
    harness.run_for(secs(10));
    assert_eq!(harness.best(), [local], "although another one is nearer");
    harness.set_server(local, Server::Status(500));
    harness.run_for(ms(400));
    assert_eq!(harness.best(), [apiserver(2)]);
    harness.set_server(local, Server::Status(200));
    harness.run_for(policy::MIN_DAMPING + ms(700));
    assert_eq!(harness.best(), [local]);
}

#[test]
fn a_direct_connection_is_better_than_a_nearer_load_balancer() {
    let mut harness = Harness::worker(1);
    for n in [1, 2] {
        harness.set_server(apiserver(n), Server::Status(200));
    }
    harness.set_round_trip(apiserver(2), ms(80));
    harness.configure(&[(apiserver(1), Source::LoadBalancer)]);
    harness.record(2, &[apiserver(2)]);
    harness.run_for(secs(10));
    assert_eq!(harness.ranked(), [apiserver(2), apiserver(1)]);
}

#[test]
fn a_distant_apiserver_is_used_only_if_no_near_one_is_ready() {
    let mut harness = Harness::worker(1);
    for (n, rtt) in [(1, ms(20)), (2, Duration::from_micros(300)), (3, ms(1))] {
        harness.set_server(apiserver(n), Server::Status(200));
        harness.set_round_trip(apiserver(n), rtt);
        harness.record(n, &[apiserver(n)]);
    }
    harness.run_for(secs(60));
    assert_eq!(harness.best(), [apiserver(2), apiserver(3)]);
    for n in [2, 3] {
        harness.set_server(apiserver(n), Server::Ends(ProbeOutcome::Refused));
    }
    harness.run_for(secs(10));
    assert_eq!(harness.best(), [apiserver(1)], "no near one is ready");
}

#[test]
fn a_prior_counts_before_there_are_own_samples() {
    let mut harness = Harness::worker(1);
    harness.configure(&[
        (apiserver(1), Source::Static),
        (apiserver(2), Source::Static),
    ]);
    harness.handle(Event::Priors(
        [(apiserver(1).tag(), ms(31)), (apiserver(2).tag(), ms(1))].into(),
    ));
    assert_eq!(harness.explain(apiserver(1)).unwrap().rtt, Some(ms(31)));
    assert_eq!(
        harness.best(),
        [apiserver(2)],
        "before the first answer to a probe"
    );
    harness.handle(Event::Priors(BTreeMap::new()));
    assert_eq!(
        harness.explain(apiserver(1)).unwrap().rtt,
        None,
        "other nodes report nothing any more"
    );
}

#[test]
fn a_prior_counts_for_an_endpoint_that_becomes_known_later() {
    let mut harness = Harness::worker(1);
    harness.handle(Event::Priors([(apiserver(1).tag(), ms(31))].into()));
    harness.configure(&[(apiserver(1), Source::Static)]);
    assert_eq!(harness.explain(apiserver(1)).unwrap().rtt, Some(ms(31)));
}

#[test]
fn a_suspect_endpoint_does_not_enter_the_band_of_the_ready_ones() {
    let mut harness = Harness::worker(1);
    for (n, rtt) in [(1, ms(10)), (2, ms(18))] {
        harness.set_server(apiserver(n), Server::Status(200));
        harness.set_round_trip(apiserver(n), rtt);
        harness.record(n, &[apiserver(n)]);
    }
    harness.run_for(secs(30));
    assert_eq!(harness.best(), [apiserver(1)]);
    harness.observe(apiserver(2), UpstreamEvent::Refused);
    harness.run_for(secs(5));
    assert_eq!(harness.state(apiserver(2)), HealthState::Ready);
    assert_eq!(
        harness.best(),
        [apiserver(1)],
        "18 ms is more than 1.5 times the lowest"
    );
}

#[test]
fn the_timeouts_of_an_upstream_follow_its_round_trip() {
    for (rtt, attempt_delay, first_byte_timeout) in [
        (1, 10, 500),
        (20, 60, 500),
        (150, 250, 1500),
        (400, 600, 2000),
        (1000, 1500, 3000),
    ]
    .map(|(a, b, c)| (ms(a), ms(b), ms(c)))
    {
        let mut harness = Harness::worker(1);
        harness.set_server(apiserver(1), Server::Status(200));
        harness.set_round_trip(apiserver(1), rtt);
        harness.record(1, &[apiserver(1)]);
        harness.run_for(secs(20));
        let upstream = &harness.engine.routing().upstreams[0];
        assert_eq!(
            (upstream.attempt_delay, upstream.first_byte_timeout),
            (attempt_delay, first_byte_timeout),
            "{rtt:?}"
        );
    }
}

#[test]
fn a_change_of_the_best_upstreams_is_reported_once() {
    let mut harness = Harness::with_apiservers(3, 1);
    let since = harness.now;
    harness.set_server(apiserver(1), Server::Ends(ProbeOutcome::Refused));
    harness.run_for(secs(60));
    let notices = harness.effects_since(since, |effect| match effect {
        Effect::Notice(Notice::BestChanged { endpoints, .. }) => Some(endpoints.clone()),
        _ => None,
    });
    assert_eq!(
        notices
            .into_iter()
            .map(|(_, best)| best)
            .collect::<Vec<_>>(),
        [vec![apiserver(2), apiserver(3)]]
    );
}

#[test]
fn of_all_down_endpoints_a_recovering_one_is_first_a_silent_one_last() {
    // The fourth stays ready. Otherwise one answer would end `down`.
    let mut harness = Harness::with_apiservers(4, 1);
    for (n, server) in [
        (1, Server::Silent),
        (2, Server::Ends(ProbeOutcome::Refused)),
        (3, Server::Ends(ProbeOutcome::Refused)),
    ] {
        harness.set_server(apiserver(n), server);
    }
    harness.set_round_trip(apiserver(3), ms(90));
    harness.run_for(secs(20));
    assert_eq!(
        harness.ranked().last(),
        Some(&apiserver(1)),
        "it costs a client a timeout"
    );
    harness.set_server(apiserver(3), Server::Status(200));
    harness.run_until(secs(3), |harness| harness.ranked()[1] == apiserver(3));
    assert_eq!(
        harness.state(apiserver(3)),
        HealthState::Down,
        "one success does not end `down`"
    );
}

#[test]
fn a_suspect_that_refuses_ranks_before_one_that_is_silent() {
    let mut harness = Harness::with_apiservers(2, 1);
    harness.observe(
        apiserver(1),
        UpstreamEvent::NoFirstByte {
            hello_bytes: HELLO_BYTES,
        },
    );
    harness.observe(apiserver(2), UpstreamEvent::Refused);
    assert_eq!(harness.ranked(), [apiserver(2), apiserver(1)]);
}

#[test]
fn an_answer_of_401_or_403_ranks_between_200_and_not_ready() {
    for code in [401, 403] {
        let (mut harness, local) = control_plane_node();
        harness.set_connections(local, 10);
        let since = harness.now;
        harness.set_server(local, Server::Status(code));
        harness.set_server(apiserver(2), Server::Status(500));
        harness.set_round_trip(apiserver(3), ms(80));
        harness.run_for(secs(60));
        assert_eq!(harness.ranked(), [apiserver(3), local, apiserver(2)]);
        assert!(harness.resets(local, since).is_empty());
    }
}

#[test]
fn if_none_answers_200_an_answer_of_401_changes_no_rank() {
    let (mut harness, local) = control_plane_node();
    let before = harness.engine.routing().clone();
    for endpoint in [local, apiserver(2), apiserver(3)] {
        harness.set_server(endpoint, Server::Status(401));
    }
    harness.run_for(secs(60));
    assert_eq!(*harness.engine.routing(), before);
}

#[test]
fn false_priors_do_not_outweigh_one_own_sample() {
    let mut harness = Harness::worker(1);
    for (n, rtt) in [(1, ms(1)), (2, ms(40))] {
        harness.set_server(apiserver(n), Server::Status(200));
        harness.set_round_trip(apiserver(n), rtt);
        harness.record(n, &[apiserver(n)]);
    }
    harness.handle(Event::Priors(
        [
            (apiserver(1).tag(), secs(5)),
            (apiserver(2).tag(), Duration::ZERO),
        ]
        .into(),
    ));
    harness.run_for(ms(50));
    assert_eq!(harness.ranked(), [apiserver(1), apiserver(2)]);
    assert_eq!(harness.best(), [apiserver(1)]);
}

#[test]
fn a_prior_changes_no_timeout_of_a_client() {
    let timeouts = |prior: Option<Duration>, after| {
        let mut harness = Harness::worker(1);
        harness.set_server(apiserver(1), Server::Status(200));
        harness.handle(Event::Priors(
            prior
                .map(|rtt| (apiserver(1).tag(), rtt))
                .into_iter()
                .collect(),
        ));
        harness.configure(&[(apiserver(1), Source::Static)]);
        harness.run_for(after);
        let one = &harness.engine.routing().upstreams[0];
        (one.attempt_delay, one.dial_timeout, one.first_byte_timeout)
    };
    for after in [Duration::ZERO, ms(10)] {
        assert_eq!(timeouts(Some(secs(5)), after), timeouts(None, after));
    }
}
