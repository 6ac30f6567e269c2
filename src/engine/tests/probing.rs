//! When probes are sent, over which connections, and how many an apiserver receives.

use super::*;

/// The probes that apiserver 1 receives from all nodes, in the 120 s after `from`: the rate in the
/// worst 10 s, and the mean rate, both a second.
fn probe_rates(nodes: impl IntoIterator<Item = Harness>, from: Duration) -> (f64, f64) {
    let duration = secs(120);
    let mut sent: Vec<Moment> = Vec::new();
    for mut harness in nodes {
        harness.run_for(from + duration - harness.now.since(Moment::START));
        sent.extend(
            harness
                .probes(apiserver(1), at(from))
                .into_iter()
                .map(|(when, _)| when),
        );
    }
    sent.sort_unstable();
    let peak = sent
        .iter()
        .enumerate()
        .map(|(first, start)| sent.partition_point(|when| when.since(*start) < secs(10)) - first);
    (
        peak.max().unwrap() as f64 / 10.0,
        sent.len() as f64 / duration.as_secs_f64(),
    )
}

/// Node number `n` of `nodes` that start within a second. Each learns the cluster's size in four
/// steps.
fn started_node(n: u32, nodes: u32) -> Harness {
    let mut harness = Harness::worker(u64::from(n) + 1);
    harness.set_server(apiserver(1), Server::Status(200));
    harness.run_for(ms(u64::from(n) * 7 % 1000));
    harness.record(1, &[apiserver(1)]);
    for quarter in 1..=4 {
        harness.handle(Event::ClusterSize(nodes * quarter / 4));
        harness.run_for(secs(1));
    }
    harness
}

#[test]
fn all_nodes_together_probe_an_endpoint_at_most_20_times_a_second() {
    for nodes in [5, 20, 50, 200] {
        let (peak, mean) = probe_rates((0..nodes).map(|n| started_node(n, nodes)), secs(30));
        let budget = f64::from(policy::MAX_PROBES_PER_SECOND.min(nodes));
        assert!(
            peak <= budget * 1.1 + 1.0,
            "{nodes} nodes: {peak} probes a second over the worst 10 s"
        );
        assert!(
            mean <= budget * 1.03,
            "{nodes} nodes: {mean} probes a second"
        );
        assert!(
            mean >= budget * 0.9,
            "{nodes} nodes: {mean} probes a second"
        );
    }
}

#[test]
fn an_additional_probe_does_not_shift_the_periodic_ones() {
    for seed in 0..10 {
        let mut harness = Harness::in_cluster_of(200, seed);
        let from = harness.now;
        harness.run_until(secs(13), |harness| {
            !harness.probes(apiserver(1), from).is_empty()
        });
        let periodic = harness.probes(apiserver(1), from)[0].0;
        // A later probe could be so close to the periodic probe that it replaces that probe.
        harness.run_for(ms(900));
        harness.observe(apiserver(1), UpstreamEvent::Refused);
        harness.run_for(secs(20));
        let sent: Vec<Duration> = harness
            .probes(apiserver(1), from)
            .iter()
            .map(|(when, _)| when.since(periodic))
            .collect();
        assert!(
            sent[1] < secs(8),
            "seed {seed}: the additional probe {sent:?}"
        );
        assert!(
            sent[2] <= secs(10).mul_f64(1.0 + policy::PROBE_JITTER),
            "seed {seed}: the next periodic probe {sent:?}"
        );
    }
}

#[test]
fn after_a_common_failure_the_probes_of_all_nodes_spread_again() {
    let nodes = 200;
    let (peak, _) = probe_rates(
        (0..nodes).map(|n| {
            let mut harness = started_node(n, nodes);
            harness.run_for(at(secs(40)).since(harness.now));
            harness.set_server(apiserver(1), Server::Ends(ProbeOutcome::Refused));
            harness.observe(apiserver(1), UpstreamEvent::Refused);
            harness.run_for(secs(12));
            harness.set_server(apiserver(1), Server::Status(200));
            harness
        }),
        secs(80),
    );
    assert!(peak <= 22.0, "{peak} probes a second over the worst 10 s");
}

#[test]
fn the_periodic_interval_has_no_upper_bound() {
    let mut harness = Harness::with_apiservers(1, 1);
    harness.handle(Event::ClusterSize(20_000));
    assert_eq!(harness.engine.probe_interval(), secs(1_000));
}

#[test]
fn an_endpoint_with_connections_is_probed_each_minute_however_large_the_cluster() {
    let mut harness = Harness::with_apiservers(2, 1);
    harness.handle(Event::ClusterSize(16_384));
    harness.set_connections(apiserver(1), 1);
    let since = harness.now;
    harness.run_for(secs(600));
    assert!(harness.probes(apiserver(1), since).len() >= 10);
    assert!(harness.probes(apiserver(2), since).len() <= 2);
    harness.handle(Event::ClientsWaiting(1));
    let since = harness.now;
    harness.run_for(secs(60));
    assert!(!harness.probes(apiserver(2), since).is_empty());
}

#[test]
fn the_jitter_of_an_interval_is_at_most_a_fifth() {
    let mut harness = Harness::with_apiservers(1, 1);
    let since = harness.now;
    harness.run_for(secs(300));
    let probes = harness.probes(apiserver(1), since);
    for pair in probes.windows(2) {
        let interval = pair[1].0.since(pair[0].0);
        assert!(interval >= ms(800) && interval <= ms(1200), "{interval:?}");
    }
}

#[test]
fn a_node_returns_to_probing_all_endpoints_at_the_same_moment() {
    let mut harness = Harness::with_apiservers(3, 1);
    harness.observe(apiserver(1), UpstreamEvent::Refused);
    harness.run_for(secs(10));
    let since = harness.now;
    harness.run_for(secs(10));
    let times = |n| -> Vec<Moment> {
        let probes = harness.probes(apiserver(n), since);
        probes.into_iter().map(|(when, _)| when).collect()
    };
    assert_eq!([times(2), times(3)], [times(1), times(1)]);
}

#[test]
fn two_nodes_do_not_probe_in_step() {
    let times = |seed| {
        let harness = Harness::with_apiservers(1, seed);
        harness
            .probes(apiserver(1), at(secs(20)))
            .into_iter()
            .map(|(when, _)| when)
            .collect::<Vec<_>>()
    };
    assert_ne!(times(1), times(2));
}

#[test]
fn the_own_apiserver_is_probed_every_250_ms_at_any_cluster_size() {
    let (mut harness, local) = lone_control_plane_node();
    harness.handle(Event::ClusterSize(5000));
    harness.run_for(secs(60));
    let probes = harness.probes(local, at(secs(10))).len();
    assert!((190..=210).contains(&probes), "{probes} in 50 s");
}

#[test]
fn an_endpoint_has_at_most_one_pending_probe() {
    let mut harness = Harness::with_apiservers(1, 1);
    harness.set_server(apiserver(1), Server::Silent);
    harness.handle(Event::ClientsWaiting(9));
    harness.run_for(secs(30));
    for pair in harness.probes(apiserver(1), at(secs(41))).windows(2) {
        assert!(pair[1].0.since(pair[0].0) >= policy::MIN_PROBE_PHASE_TIMEOUT);
    }
}

#[test]
fn a_lost_probe_does_not_stop_the_probing() {
    let mut harness = Harness::with_apiservers(1, 1);
    harness.set_round_trip(apiserver(1), ms(100));
    let since = harness.now;
    harness.run_until(secs(2), |harness| {
        !harness.probes(apiserver(1), since).is_empty()
    });
    assert_eq!(harness.pending.len(), 1);
    harness.pending.clear();
    let lost = harness.now;
    harness.run_for(secs(60));
    assert!(harness.probes(apiserver(1), lost).len() > 30);
    harness.assert_unchanged(since);
}

#[test]
fn the_result_of_an_unknown_probe_is_ignored() {
    let mut harness = Harness::with_apiservers(1, 1);
    let since = harness.now;
    for id in [0, 1, 9999] {
        harness.handle(Event::ProbeFinished(ProbeResult {
            id,
            endpoint: apiserver(1),
            sent: since,
            fresh: true,
            rtt: None,
            handshake: None,
            hello_bytes: HELLO_BYTES,
            outcome: ProbeOutcome::Untrusted("another CA".into()),
            has_lost_etcd: false,
        }));
    }
    harness.assert_unchanged(since);
}

#[test]
fn three_of_four_probes_of_a_ready_endpoint_use_a_kept_connection() {
    let mut harness = Harness::with_apiservers(1, 1);
    let since = harness.now;
    harness.run_for(secs(30));
    let probes = harness.probes(apiserver(1), since);
    assert!(probes.iter().all(|(_, request)| request.keep));
    let fresh =
        |four: &[(Moment, ProbeRequest)]| four.iter().filter(|(_, request)| request.fresh).count();
    assert!(probes.windows(4).all(|four| fresh(four) == 1), "{probes:?}");
    for (server, state) in [
        (Server::Status(503), HealthState::NotReady),
        (Server::Ends(ProbeOutcome::Refused), HealthState::Down),
    ] {
        harness.set_server(apiserver(1), server);
        harness.run_until(secs(5), |harness| harness.state(apiserver(1)) == state);
        let then = harness.now;
        harness.run_for(secs(10));
        assert!(
            harness
                .probes(apiserver(1), then)
                .iter()
                .all(|(_, request)| request.fresh),
            "{state:?}"
        );
        harness.set_server(apiserver(1), Server::Status(200));
        harness.run_for(secs(10));
    }
}

#[test]
fn load_balancers_and_names_are_probed_over_fresh_connections() {
    let mut harness = Harness::worker(1);
    let named = Configured {
        by_name: true,
        ..configured(apiserver(2), Source::Static)
    };
    harness.handle(Event::Configured(vec![
        configured(apiserver(1), Source::LoadBalancer),
        named,
    ]));
    for n in [1, 2] {
        harness.set_server(apiserver(n), Server::Status(200));
    }
    harness.run_for(secs(20));
    for n in [1, 2] {
        assert!(
            harness
                .probes(apiserver(n), Moment::START)
                .iter()
                .all(|(_, request)| request.fresh && !request.keep)
        );
    }
}

#[test]
fn a_load_balancer_is_probed_rarely_only_while_no_client_needs_it() {
    let needs: [fn(&mut Harness, Endpoint); 3] = [
        |harness, _| drop(harness.handle(Event::RedirectSettled(false))),
        |harness, load_balancer| harness.set_connections(load_balancer, 1),
        |harness, _| {
            harness.set_server(apiserver(1), Server::Status(500));
            while harness.state(apiserver(1)) == HealthState::Ready {
                harness.run_for(ms(10));
            }
        },
    ];
    for (seed, need) in (0..30).zip(needs.iter().cycle()) {
        let (mut harness, load_balancer) = Harness::with_apiservers(1, seed).with_load_balancer();
        harness.set_connections(load_balancer, 0);
        harness.handle(Event::RedirectSettled(true));
        let since = harness.now;
        harness.run_for(secs(60));
        let spare = harness.probes(load_balancer, since).len();
        assert!((10..=16).contains(&spare), "{spare}");
        assert!(harness.probes(apiserver(1), since).len() >= 50);

        need(&mut harness, load_balancer);
        for _ in 0..10 {
            let since = harness.now;
            harness.run_for(longest_interval(1));
            assert!(!harness.probes(load_balancer, since).is_empty(), "{seed}");
        }
    }
}

#[test]
fn at_intervals_over_30_s_probe_connections_are_not_kept() {
    for (nodes, keeps) in [(599, true), (700, false)] {
        let mut harness = Harness::with_apiservers(1, 1);
        harness.handle(Event::ClusterSize(nodes));
        let since = harness.now;
        harness.run_for(secs(200));
        let probes = harness.probes(apiserver(1), since);
        assert!(
            probes
                .iter()
                .skip(1)
                .all(|(_, request)| request.keep == keeps),
            "{nodes}"
        );
        assert_eq!(
            probes.iter().skip(1).all(|(_, request)| request.fresh),
            !keeps,
            "{nodes}"
        );
    }
}

#[test]
fn a_changed_configuration_is_probed_at_once_over_a_fresh_connection() {
    let mut harness = Harness::worker(1);
    harness.set_server(apiserver(1), Server::Status(200));
    let named = |name: &str| Configured {
        server_name: Some(name.into()),
        ..configured(apiserver(1), Source::Static)
    };
    harness.handle(Event::Configured(vec![named("a")]));
    harness.run_for(secs(10));
    let since = harness.now;
    harness.handle(Event::Configured(vec![named("b")]));
    let probes = harness.probes(apiserver(1), since);
    assert!(probes.len() == 1 && probes[0].1.fresh, "{probes:?}");
    assert_eq!(probes[0].1.server_name.as_deref(), Some("b"));
}

#[test]
fn a_rejected_endpoint_that_was_verified_is_probed_without_backoff() {
    let mut harness = Harness::with_apiservers(2, 1);
    harness.set_server(
        apiserver(1),
        Server::Ends(ProbeOutcome::Untrusted("another CA".into())),
    );
    harness.run_for(secs(120));
    assert!(!harness.is_eligible(apiserver(1)));
    harness.set_server(apiserver(1), Server::Status(200));
    let took = harness.run_until(secs(10), |harness| {
        harness.state(apiserver(1)) == HealthState::Ready
    });
    assert!(
        took <= longest_interval(2) + policy::RECOVERY_GAP + ms(50),
        "{took:?}"
    );
}

#[test]
fn the_backoff_for_unverified_endpoints_reaches_5_min() {
    let mut harness = Harness::worker(1);
    harness.record(1, &[apiserver(1)]);
    harness.run_for(secs(7200));
    let probes = harness.probes(apiserver(1), at(secs(3600)));
    assert!(
        (9..=15).contains(&probes.len()),
        "{} in an hour",
        probes.len()
    );
}

#[test]
fn a_silent_endpoint_that_was_verified_is_probed_without_backoff() {
    let mut harness = Harness::with_apiservers(1, 1);
    harness.set_server(apiserver(1), Server::Silent);
    harness.run_for(secs(3600));
    assert!(harness.probes(apiserver(1), at(secs(3000))).len() > 300);
}

#[test]
fn an_isolated_node_keeps_the_size_until_15_min_after_it_reconnects() {
    let mut harness = Harness::worker(1);
    harness.handle(Event::Cached {
        endpoints: Vec::new(),
        cluster_size: 500,
    });
    harness.run_for(secs(1));
    harness.handle(Event::ClusterSize(1));
    harness.run_for(secs(7200));
    harness.handle(Event::ClusterSize(1));
    assert_eq!(
        harness.engine.cluster_size(),
        500,
        "it must not conclude that it is alone"
    );
    harness.handle(Event::ClusterSize(3));
    assert_eq!(
        harness.engine.cluster_size(),
        500,
        "it may not have found all nodes yet"
    );
    harness.run_for(secs(901));
    harness.handle(Event::Wake);
    assert_eq!(harness.engine.cluster_size(), 3);
}

#[test]
fn a_wrong_cluster_size_has_an_effect_for_15_min_and_one_interval() {
    let mut harness = Harness::with_apiservers(1, 1);
    harness.handle(Event::ClusterSize(5000));
    harness.handle(Event::ClusterSize(5));
    assert_eq!(harness.engine.cluster_size(), 5000);
    harness.run_for(secs(900) + longest_interval(5000));
    assert_eq!(harness.engine.cluster_size(), 5);
}

#[test]
fn a_failing_apiserver_gets_at_most_three_extra_probes_per_node() {
    for seed in 0..10 {
        let (mut harness, fault) = Harness::with_silent_apiserver(200, seed);
        harness.run_for(secs(100));
        let periodic = 100.0 / 10.0 * 1.25 + 1.0;
        let probes = harness.probes(apiserver(1), fault).len() as f64;
        assert!(probes <= periodic + 3.0, "seed {seed}: {probes}");
    }
}

#[test]
fn a_lack_of_local_resources_does_not_speed_up_the_probes() {
    let (refused, no_resources) = (
        Server::Ends(ProbeOutcome::Refused),
        Server::Ends(ProbeOutcome::LocalError("too many open files".into())),
    );
    // An unconfirmed failure, and an unconfirmed recovery.
    for steps in [
        vec![(refused.clone(), ms(1100))],
        vec![(refused, secs(5)), (Server::Status(200), ms(1100))],
    ] {
        for seed in 0..10 {
            let mut harness = Harness::with_apiservers(2, seed);
            for (server, max) in &steps {
                harness.set_server(apiserver(1), server.clone());
                harness.run_until(*max + secs(1), |harness| {
                    harness.state(apiserver(1)) != HealthState::Ready
                });
                harness.run_for(ms(100));
            }
            harness.set_server(apiserver(1), no_resources.clone());
            let since = harness.now;
            harness.run_for(secs(20));
            let probes = harness.probes(apiserver(1), since).len();
            assert!(
                (15..=30).contains(&probes),
                "seed {seed}: {probes} probes in 20 s"
            );
        }
    }
}

#[test]
fn a_prior_does_not_shorten_the_timeout_of_the_first_probe() {
    let mut harness = Harness::worker(1);
    harness.handle(Event::Priors([(apiserver(1).tag(), ms(1))].into()));
    harness.record(1, &[apiserver(1)]);
    harness.set_server(apiserver(1), Server::Status(200));
    harness.run_for(secs(2));
    let limits: Vec<ProbeLimits> = harness
        .probes(apiserver(1), Moment::START)
        .into_iter()
        .map(|(_, request)| request.limits)
        .collect();
    assert_eq!(
        limits[0],
        ProbeLimits::of(policy::MAX_PROBE_PHASE_TIMEOUT),
        "the path from this node may be longer"
    );
    assert!(
        limits[1].dial < policy::MAX_PROBE_PHASE_TIMEOUT,
        "the path is measured"
    );
}
