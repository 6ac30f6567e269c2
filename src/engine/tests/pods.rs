//! When pods are watched, steered and reset. The proxy has no connections in these tests.

use super::*;
use crate::engine::pods::{PodOrders, PodUsage};

/// A worker with three listed apiservers. A leader in one of its pods uses the first apiserver.
fn with_pods(nodes: u32, seed: u64) -> Harness {
    let mut harness = Harness::with_apiservers(3, seed);
    harness.configure(&[1, 2, 3].map(|n| (apiserver(n), Source::Service)));
    harness.handle(Event::ClusterSize(nodes));
    harness.handle(Event::SteerPods(true));
    harness.run_for(secs(60));
    assert_eq!(harness.engine.pod_orders, PodOrders::default());
    harness
}

/// Plays the root service, which needs 200 ms for an answer. Returns when a reset was first ordered.
fn run_with_root(harness: &mut Harness, duration: Duration) -> Option<Moment> {
    let began = harness.now;
    while harness.now < began + duration {
        let watched = harness.engine.pod_orders.watched.clone();
        harness.run_for(ms(200));
        let usage = PodUsage {
            connections: 1,
            is_active: true,
        };
        let used = watched.into_iter().filter(|one| *one == apiserver(1));
        harness.handle(Event::PodConnections(
            used.map(|one| (one, usage)).collect(),
        ));
    }
    let resets = harness.effects_since(began, |effect| match effect {
        Effect::UpdatePodOrders(orders) if !orders.emptied.is_empty() => Some(()),
        _ => None,
    });
    resets.first().map(|(when, ())| *when)
}

#[test]
fn a_leader_in_a_pod_is_reset_in_time_at_any_size() {
    let faults = [
        (Server::Hung, Some(ApiserverState::Unresponsive)),
        (Server::Slow(ms(900)), Some(ApiserverState::Unresponsive)),
        (
            Server::WithoutEtcd(ms(5)),
            Some(ApiserverState::WithoutEtcd),
        ),
        (Server::Silent, None),
    ];
    for (server, claim) in faults {
        for (nodes, seed) in [5, 200, 5_000]
            .into_iter()
            .flat_map(|nodes| (1..20).map(move |seed| (nodes, seed)))
        {
            let mut harness = with_pods(nodes, seed);
            let fault = harness.now;
            harness.set_server(apiserver(1), server.clone());
            let early = run_with_root(&mut harness, ms(2_400));
            match claim {
                Some(state) => harness.owner_claims(1, state),
                None => drop(harness.handle(Event::AbsentMembers([control_plane(1)].into()))),
            }
            let reset = early.or(run_with_root(&mut harness, secs(6)));
            let took = reset.map(|when| when.since(fault));
            assert!(
                took.is_some_and(|took| took < LEADER_LIMIT),
                "{server:?} at {nodes}, seed {seed}: {took:?}"
            );
            let orders = &harness.engine.pod_orders;
            assert_eq!(orders.avoided, [apiserver(1)].into());
            assert_eq!(orders.targets, [2, 3].map(apiserver).into());
        }
    }
}

#[test]
fn a_probe_on_a_kept_connection_does_not_delay_the_reset() {
    for seed in 1..20 {
        let mut harness = with_pods(5, seed);
        let fault = harness.now;
        harness.set_server(apiserver(1), Server::Silent);
        let reset = run_with_root(&mut harness, LEADER_LIMIT).unwrap();
        let probes = harness.effects_since(fault, |effect| match effect {
            Effect::Probe(probe) if probe.endpoint == apiserver(1) => Some(()),
            _ => None,
        });
        let took = reset.since(probes[0].0);
        assert!(took < ms(4_500), "seed {seed}: {took:?}");
    }
}

/// Prometheus keeps such a connection, because it has dialled the apiserver's own address.
#[test]
fn a_connection_that_stays_on_a_hung_apiserver_delays_no_other_reset() {
    let mut harness = with_pods(5, 1);
    for n in [2, 3] {
        harness.set_connections(apiserver(n), 10);
    }
    harness.overload(2);
    harness.run_for(secs(15));
    harness.set_server(apiserver(1), Server::Hung);
    assert!(run_with_root(&mut harness, secs(24)).is_some());
    harness.set_server(apiserver(1), Server::Status(200));
    harness.run_for(secs(3));

    let fault = harness.now;
    harness.set_server(apiserver(3), Server::WithoutEtcd(Duration::ZERO));
    harness.run_until(LEADER_LIMIT, |it| {
        !it.orders(apiserver(3), fault).is_empty()
    });
}

#[test]
fn a_short_fault_or_a_shutdown_steers_pods_and_resets_none() {
    for (server, lasts) in [
        (Server::Silent, secs(3)),
        (Server::Status(500), secs(30)),
        (Server::Ends(ProbeOutcome::Refused), secs(30)),
    ] {
        for seed in 1..20 {
            let mut harness = with_pods(5, seed);
            harness.set_server(apiserver(1), server.clone());
            assert_eq!(run_with_root(&mut harness, lasts - ms(200)), None);
            harness.run_for(ms(200));
            assert!(
                harness.engine.pod_orders.avoided.contains(&apiserver(1)),
                "{server:?}"
            );
            harness.set_server(apiserver(1), Server::Status(200));
            assert_eq!(run_with_root(&mut harness, secs(30)), None, "{server:?}");
            assert_eq!(harness.engine.pod_orders, PodOrders::default());
        }
    }
}

#[test]
fn without_a_ready_apiserver_pods_are_only_watched() {
    for server in [Server::Silent, Server::Hung, Server::WithoutEtcd(ms(5))] {
        let mut harness = with_pods(5, 1);
        for n in 1..=3 {
            harness.set_server(apiserver(n), server.clone());
        }
        assert_eq!(run_with_root(&mut harness, secs(30)), None, "{server:?}");
        let orders = &harness.engine.pod_orders;
        assert_eq!((orders.watched.len(), orders.avoided.len()), (3, 0));
    }
}

#[test]
fn an_absent_agent_causes_one_look_and_one_probe() {
    let mut harness = with_pods(5_000, 1);
    let began = harness.now;
    harness.handle(Event::AbsentMembers([control_plane(1)].into()));
    assert_eq!(harness.engine.pod_orders.watched, [apiserver(1)].into());
    assert_eq!(run_with_root(&mut harness, secs(15)), None);
    assert_eq!(harness.probes(apiserver(1), began).len(), 1);
    assert_eq!(harness.engine.pod_orders, PodOrders::default());
}

#[test]
fn pods_know_the_own_apiserver_by_its_listed_address() {
    let (mut harness, local) = control_plane_node();
    let mut all = Vec::from([1, 2, 3].map(|n| (apiserver(n), Source::Service)));
    all.push((local, Source::Local));
    harness.configure(&all);
    harness.handle(Event::ClusterSize(5));
    harness.handle(Event::SteerPods(true));
    harness.set_server(local, Server::Hung);
    assert!(run_with_root(&mut harness, LEADER_LIMIT).is_some());
    assert_eq!(harness.engine.pod_orders.avoided, [apiserver(1)].into());
}
