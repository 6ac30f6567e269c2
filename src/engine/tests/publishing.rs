//! When this node publishes a report and saves the peer cache, and what they contain.

use super::*;

#[test]
fn with_noise_alone_a_report_is_published_at_most_every_10_s() {
    let mut harness = Harness::with_apiservers(3, 1);
    harness.noise = 0.9;
    let since = harness.now;
    for round in 0..600_u32 {
        for n in 1..=3 {
            harness.set_connections(apiserver(n), round * 7 % 50);
        }
        harness.run_for(secs(1));
    }
    let published = harness.published(since);
    for pair in published.windows(2) {
        assert!(pair[1].0.since(pair[0].0) >= policy::PUBLISH_INTERVAL);
    }
}

#[test]
fn with_noise_and_many_endpoints_the_interval_is_still_10_s() {
    let mut harness = Harness::worker(1);
    harness.noise = 0.9;
    for n in 1..=18 {
        harness.set_server(apiserver(n), Server::Status(200));
        harness.record(n, &[apiserver(n)]);
    }
    harness.run_for(secs(40));
    let since = harness.now;
    harness.run_for(secs(60));
    for pair in harness.published(since).windows(2) {
        assert!(pair[1].0.since(pair[0].0) >= policy::PUBLISH_INTERVAL);
    }
}

#[test]
fn without_changes_no_report_is_published() {
    let mut harness = Harness::with_apiservers(3, 1);
    harness.run_for(secs(20));
    let since = harness.now;
    harness.run_for(secs(600));
    assert!(harness.published(since).is_empty());
}

#[test]
fn a_single_connection_is_published() {
    let mut harness = Harness::with_apiservers(3, 1);
    harness.run_for(secs(20));
    let since = harness.now;
    harness.set_connections(apiserver(1), 1);
    harness.run_for(policy::PUBLISH_INTERVAL);
    let (_, health) = harness.published(since).pop().expect("a publication");
    assert!(health.observations.iter().any(|seen| seen.connections == 1));
}

#[test]
fn a_change_of_the_own_apiserver_is_published_at_once() {
    let (mut harness, local) = control_plane_node();
    for (server, state, max) in [
        (Server::Status(500), ApiserverState::NotReady, ms(310)),
        (
            Server::Status(200),
            ApiserverState::Ready,
            policy::MIN_DAMPING + ms(620),
        ),
        (
            Server::Status(403),
            ApiserverState::ReadinessUnknown,
            ms(310),
        ),
        (Server::Status(200), ApiserverState::Ready, ms(310)),
        (
            Server::Ends(ProbeOutcome::Refused),
            ApiserverState::Down,
            ms(1400),
        ),
        (Server::Status(200), ApiserverState::Ready, ms(600)),
    ] {
        harness.run_for(secs(20));
        let since = harness.now;
        harness.set_server(local, server);
        harness.run_for(max);
        let changes = harness.published_apiserver_states(since);
        assert!(
            changes.iter().map(|(_, state)| *state).eq([state]),
            "{changes:?}"
        );
    }
}

#[test]
fn a_flapping_own_apiserver_is_published_at_most_once_a_second() {
    let (mut harness, local) = control_plane_node();
    // Nothing is damped while no other apiserver is ready.
    for n in [2, 3] {
        harness.set_server(apiserver(n), Server::Status(500));
    }
    harness.run_for(secs(2));
    let since = harness.now;
    for flip in 0..200 {
        harness.set_server(local, Server::Status(if flip % 2 == 0 { 500 } else { 200 }));
        harness.run_for(ms(300));
    }
    let published = harness.published(since);
    let changes = harness.published_apiserver_states(since);
    assert!(changes.len() > 20);
    assert!(
        changes
            .windows(2)
            .all(|pair| pair[1].0.since(pair[0].0) >= secs(1))
    );
    assert!(published.len() < 2 * 60, "{} in a minute", published.len());
}

#[test]
fn a_worker_reports_no_own_apiserver() {
    let harness = Harness::with_apiservers(3, 1);
    assert!(
        harness
            .published(Moment::START)
            .iter()
            .all(|(_, health)| health.apiserver.is_none())
    );
}

#[test]
fn a_report_has_the_16_nearest_endpoints() {
    let mut harness = Harness::worker(1);
    for n in 1..=20 {
        harness.set_server(apiserver(n), Server::Status(200));
        harness.set_round_trip(apiserver(n), ms(u64::from(n)));
        harness.record(n, &[apiserver(n)]);
    }
    harness.run_for(secs(30));
    let (_, health) = harness.published(Moment::START).pop().unwrap();
    let reported: Vec<_> = health
        .observations
        .iter()
        .map(|observation| observation.endpoint)
        .collect();
    let nearest: Vec<_> = (1..=16).map(|n| apiserver(n).tag()).collect();
    assert_eq!(reported, nearest);
}

#[test]
fn the_own_apiserver_is_reported_at_its_advertised_address() {
    let (mut harness, local) = control_plane_node();
    harness.set_connections(local, 40);
    harness.run_for(secs(20));
    let (_, health) = harness.published(Moment::START).pop().unwrap();
    let own = health
        .observations
        .iter()
        .find(|observation| observation.endpoint == apiserver(1).tag())
        .expect("the observations have the own apiserver");
    assert_eq!((own.rtt, own.connections), (None, 40));
    assert!(
        health
            .observations
            .iter()
            .all(|observation| observation.endpoint != local.tag())
    );
}

#[test]
fn a_report_never_repeats_the_round_trips_of_other_nodes() {
    let mut harness = Harness::worker(1);
    harness.configure(&[(apiserver(1), Source::Static)]);
    harness.handle(Event::Priors([(apiserver(1).tag(), ms(3))].into()));
    harness.run_for(secs(30));
    assert!(harness.published(Moment::START).iter().all(|(_, health)| {
        health
            .observations
            .iter()
            .all(|observation| observation.rtt.is_none())
    }));
}

#[test]
fn a_change_of_a_health_state_is_published_at_once() {
    let mut harness = Harness::with_apiservers(3, 1);
    harness.run_for(secs(20));
    let since = harness.now;
    harness.observe(apiserver(1), UpstreamEvent::Refused);
    let published = harness.published(since);
    assert_eq!(published.len(), 1);
    assert!(
        published[0]
            .1
            .observations
            .iter()
            .any(|observation| observation.state == HealthState::Suspect)
    );
    harness.run_for(secs(1));
    assert_eq!(
        harness.published(since).len(),
        2,
        "the recovery is published too"
    );
}

/// The endpoints that were saved.
fn saved(harness: &Harness, since: Moment) -> Vec<(Moment, Vec<Endpoint>)> {
    harness.effects_since(since, |effect| match effect {
        Effect::SaveEndpoints { endpoints, .. } => {
            Some(endpoints.iter().map(|one| one.endpoint).collect())
        }
        _ => None,
    })
}

#[test]
fn verified_discovered_endpoints_are_saved() {
    let mut harness = Harness::worker(1);
    for n in 1..=2 {
        harness.set_server(apiserver(n), Server::Status(200));
    }
    harness.configure(&[(apiserver(1), Source::Static)]);
    harness.record(2, &[apiserver(2)]);
    harness.record(3, &[apiserver(3)]);
    harness.run_for(secs(10));
    assert_eq!(
        saved(&harness, Moment::START).pop().unwrap().1,
        [apiserver(2)]
    );
}

#[test]
fn an_empty_start_does_not_overwrite_the_cache() {
    let mut harness = Harness::worker(1);
    harness.configure(&[(apiserver(1), Source::Static)]);
    harness.run_for(secs(5));
    assert!(saved(&harness, Moment::START).is_empty());
    harness.handle(Event::Cached {
        endpoints: vec![cached(apiserver(2), None, secs(50))],
        cluster_size: 9,
    });
    harness.run_for(secs(5));
    assert!(
        saved(&harness, Moment::START)
            .iter()
            .all(|(_, saved)| saved.contains(&apiserver(2)))
    );
}

#[test]
fn the_cache_is_saved_on_changes_and_otherwise_every_10_min() {
    let mut harness = Harness::with_apiservers(3, 1);
    harness.run_for(secs(1200));
    let since = harness.now;
    harness.run_for(secs(3600));
    let quiet = saved(&harness, since).len();
    assert!((5..=6).contains(&quiet), "{quiet} in an hour");
    harness.set_server(apiserver(4), Server::Status(200));
    harness.record(4, &[apiserver(4)]);
    let since = harness.now;
    harness.run_for(secs(1));
    assert_eq!(saved(&harness, since).len(), 1);
}

#[test]
fn no_change_of_a_health_state_is_held_back_at_any_cluster_size() {
    for nodes in [3, 100, 2_000] {
        let mut harness = Harness::with_apiservers(3, 1);
        harness.handle(Event::ClusterSize(nodes));
        harness.run_for(secs(120));
        for _ in 0..20 {
            for (event, state) in [
                (
                    UpstreamEvent::ClosedEarly {
                        hello_bytes: HELLO_BYTES,
                    },
                    HealthState::Suspect,
                ),
                (
                    UpstreamEvent::Answered {
                        hello_bytes: HELLO_BYTES,
                    },
                    HealthState::Ready,
                ),
            ] {
                harness.run_for(ms(10));
                harness.observe(apiserver(1), event);
                let (_, health) = harness.published(Moment::START).pop().unwrap();
                let observed = health
                    .observations
                    .iter()
                    .find(|observation| observation.endpoint == apiserver(1).tag());
                assert_eq!(observed.unwrap().state, state, "{nodes} nodes");
            }
        }
    }
}
