//! While no endpoint answers and clients wait: shorter probe intervals, and the release of the
//! clients.

use super::*;

/// Three apiservers in a cluster of this size, all `down`.
fn outage(nodes: u32, seed: u64) -> Harness {
    let mut harness = Harness::with_apiservers(3, seed);
    harness.handle(Event::ClusterSize(nodes));
    harness.run_for(secs(60));
    for n in 1..=3 {
        harness.set_server(apiserver(n), Server::Ends(ProbeOutcome::Refused));
    }
    harness.run_for(secs(40));
    harness
}

fn releases(harness: &Harness, since: Moment) -> Vec<Moment> {
    harness
        .effects_since(since, |effect| {
            matches!(effect, Effect::ReleaseClients).then_some(())
        })
        .into_iter()
        .map(|(when, ())| when)
        .collect()
}

#[test]
fn while_clients_wait_the_probe_interval_is_shorter() {
    for (nodes, interval) in [(5, ms(500)), (200, ms(2000))] {
        let mut harness = outage(nodes, 1);
        harness.record(9, &[apiserver(9)]);
        harness.handle(Event::ClientsWaiting(1));
        let since = harness.now + interval;
        harness.run_for(secs(40));
        for n in [1, 2, 3] {
            for pair in harness.probes(apiserver(n), since).windows(2) {
                assert_eq!(pair[1].0.since(pair[0].0), interval, "{nodes} nodes");
            }
        }
    }
}

#[test]
fn without_waiting_clients_the_periodic_interval_returns() {
    let mut harness = outage(5, 1);
    harness.handle(Event::ClientsWaiting(1));
    harness.run_for(secs(5));
    harness.handle(Event::ClientsWaiting(0));
    let since = harness.now;
    harness.run_for(secs(20));
    assert!(harness.probes(apiserver(1), since).len() <= 26);
}

#[test]
fn while_clients_wait_one_success_ends_down_and_releases_them() {
    for seed in 0..10 {
        let mut harness = outage(5, seed);
        harness.handle(Event::ClientsWaiting(7));
        harness.run_for(secs(3));
        let back = harness.now;
        harness.set_server(apiserver(2), Server::Status(200));
        let took = harness.run_until(secs(2), |harness| {
            harness.state(apiserver(2)) == HealthState::Ready
        });
        assert!(took <= ms(510), "{took:?}");
        assert_eq!(harness.probes(apiserver(2), back).len(), 1);
        assert_eq!(releases(&harness, back).len(), 1);
        let order = harness.effects_since(back, |effect| {
            matches!(effect, Effect::UpdateRouting(_) | Effect::ReleaseClients)
                .then(|| effect.clone())
        });
        assert!(
            matches!(order[0].1, Effect::UpdateRouting(_)),
            "the routing is updated first: {order:?}"
        );
    }
}

#[test]
fn each_answer_releases_the_waiting_clients_again() {
    let mut harness = outage(5, 1);
    harness.handle(Event::ClientsWaiting(500));
    harness.set_server(apiserver(2), Server::Status(200));
    let back = harness.now;
    harness.run_for(secs(5));
    let (answers, released) = (
        harness.probes(apiserver(2), back).len(),
        releases(&harness, back).len(),
    );
    assert!(
        released >= 8 && released <= answers,
        "{released} of {answers}"
    );
}

#[test]
fn an_answer_to_a_client_releases_the_waiting_clients() {
    let mut harness = outage(5, 1);
    harness.handle(Event::ClientsWaiting(5));
    let since = harness.now;
    harness.observe(apiserver(1), UpstreamEvent::Connected(ms(1)));
    assert!(
        releases(&harness, since).is_empty(),
        "a connection is not an answer"
    );
    harness.observe(
        apiserver(1),
        UpstreamEvent::Answered {
            hello_bytes: HELLO_BYTES,
        },
    );
    assert_eq!(releases(&harness, since), [since]);
}

#[test]
fn a_not_ready_apiserver_releases_the_waiting_clients() {
    let mut harness = outage(5, 1);
    harness.handle(Event::ClientsWaiting(5));
    harness.set_server(apiserver(2), Server::Status(500));
    let since = harness.now;
    harness.run_for(secs(1));
    assert!(!releases(&harness, since).is_empty());
    assert_eq!(harness.best(), [apiserver(2)]);
}

#[test]
fn while_a_client_gets_no_answer_the_backoff_is_suspended() {
    let mut harness = Harness::worker(1);
    harness.configure(&[(apiserver(9), Source::LoadBalancer)]);
    for n in 1..=3 {
        harness.set_server(apiserver(n), Server::Ends(ProbeOutcome::Refused));
        harness.record(n, &[apiserver(n)]);
    }
    harness.run_for(secs(1200));
    let since = harness.now;
    harness.observe(
        apiserver(9),
        UpstreamEvent::NoFirstByte {
            hello_bytes: HELLO_BYTES,
        },
    );
    harness.run_for(secs(2));
    harness.set_server(apiserver(2), Server::Status(200));
    harness.run_for(harness.engine.probe_interval() + policy::RECOVERY_GAP + ms(10));
    assert_eq!(harness.best(), [apiserver(2)]);
    harness.run_for(secs(600));
    let probes = harness.probes(apiserver(1), since).len();
    assert!(
        probes <= 13,
        "{probes} probes: the backoff continues after the client must have given up"
    );
}

#[test]
fn while_another_endpoint_answers_the_backoff_continues() {
    let mut harness = Harness::with_apiservers(1, 1);
    harness.set_server(apiserver(2), Server::Ends(ProbeOutcome::Refused));
    harness.record(2, &[apiserver(2)]);
    harness.run_for(secs(1200));
    let since = harness.now;
    harness.observe(
        apiserver(1),
        UpstreamEvent::NoFirstByte {
            hello_bytes: HELLO_BYTES,
        },
    );
    harness.run_for(secs(9));
    assert!(
        harness.probes(apiserver(2), since).len() <= 2,
        "the answering endpoint was suspect until the prompted probe"
    );
}

/// The proxy reports the number of waiting clients with a delay.
#[test]
fn the_first_answer_releases_clients_that_are_not_reported_yet() {
    let mut harness = Harness::worker(1);
    let since = harness.now;
    harness.set_server(apiserver(1), Server::Status(200));
    harness.record(1, &[apiserver(1)]);
    harness.run_for(ms(100));
    assert_eq!(harness.state(apiserver(1)), HealthState::Ready);
    assert!(!releases(&harness, since).is_empty());
}

#[test]
fn a_total_outage_and_its_end_are_reported_once_each() {
    for failure in [
        ProbeOutcome::Refused,
        ProbeOutcome::DialTimedOut,
        ProbeOutcome::Unreachable("EPERM".into()),
    ] {
        let mut harness = Harness::with_apiservers(2, 1);
        let mut notices_after = |n: u8, server: Server| {
            let since = harness.now;
            harness.set_server(apiserver(n), server);
            harness.record(n, &[apiserver(n)]);
            harness.run_for(secs(60));
            let notices = harness.effects_since(since, |effect| match effect {
                Effect::Notice(Notice::OutageBegan(_)) => Some("began"),
                Effect::Notice(Notice::OutageEnded(_)) => Some("ended"),
                _ => None,
            });
            notices
                .into_iter()
                .map(|(_, notice)| notice)
                .collect::<String>()
        };
        assert_eq!(
            [1, 2, 3].map(|n| notices_after(n, Server::Ends(failure.clone()))),
            ["", "began", ""],
            "{failure:?}"
        );
        assert_eq!(
            [1, 2].map(|n| notices_after(n, Server::Status(200))),
            ["ended", ""],
            "{failure:?}"
        );
    }
}

/// A worker with gossip that has just started. Its load balancer is nearer than the cached
/// apiserver, and a client waits.
fn restarted_behind_load_balancer(cached_server: Server) -> (Harness, Endpoint) {
    let mut harness = Harness::node(EngineSettings {
        name: "worker".into(),
        advertised: Vec::new(),
        has_gossip: true,
        seed: 1,
        beat: Beat::default(),
    });
    let load_balancer = apiserver(9);
    harness.set_server(load_balancer, Server::Status(200));
    harness.set_server(apiserver(1), cached_server);
    harness.set_round_trip(apiserver(1), ms(100));
    harness.configure(&[(load_balancer, Source::LoadBalancer)]);
    harness.handle(Event::ClientsWaiting(1));
    harness.run_for(ms(10));
    harness.handle(Event::Cached {
        endpoints: vec![cached(apiserver(1), None, secs(1))],
        cluster_size: 3,
    });
    (harness, load_balancer)
}

#[test]
fn after_a_restart_a_cached_apiserver_comes_before_the_load_balancer() {
    let (mut harness, load_balancer) = restarted_behind_load_balancer(Server::Status(200));
    let waited = harness.run_until(secs(1), |harness| !harness.ranked().is_empty());
    assert!(waited < ms(110), "{waited:?}");
    assert_eq!(harness.ranked(), [apiserver(1), load_balancer]);
}

#[test]
fn clients_wait_for_a_silent_cached_apiserver_for_half_a_second() {
    let (mut harness, load_balancer) = restarted_behind_load_balancer(Server::Silent);
    harness.run_for(ms(490));
    assert_eq!(harness.ranked(), [load_balancer]);
    assert!(
        harness
            .effects
            .contains(&(at(ms(500)), Effect::ReleaseClients))
    );
}

#[test]
fn no_cluster_size_prolongs_the_outage_of_a_restarted_node_by_over_10_s() {
    for (nodes, seed) in [4_096, 16_640, u32::MAX].into_iter().zip(1..) {
        let mut harness = Harness::worker(seed);
        harness.set_server(apiserver(1), Server::Ends(ProbeOutcome::Refused));
        harness.handle(Event::Cached {
            endpoints: vec![cached(apiserver(1), None, secs(1))],
            cluster_size: nodes,
        });
        harness.handle(Event::ClientsWaiting(1));
        harness.run_for(secs(5));
        harness.set_server(apiserver(1), Server::Status(200));
        harness.run_for(secs(10));
        assert_eq!(harness.best(), [apiserver(1)], "{nodes} nodes");
    }
}

#[test]
fn no_cluster_size_delays_the_probe_after_failed_traffic_by_over_10_s() {
    for seed in 0..10 {
        let mut harness = Harness::with_apiservers(2, seed);
        harness.handle(Event::ClusterSize(16_640));
        harness.run_for(secs(5));
        let since = harness.now;
        harness.observe(apiserver(1), UpstreamEvent::Refused);
        harness.run_for(secs(10));
        assert!(!harness.probes(apiserver(1), since).is_empty());
    }
}
