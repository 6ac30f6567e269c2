//! The same events give the same effects, so a seed repeats a simulation.

use super::*;

/// Some of every kind of event.
fn scenario(seed: u64) -> Harness {
    let mut harness = Harness::node(EngineSettings {
        name: "cp-1".into(),
        advertised: vec![apiserver(1)],
        has_gossip: false,
        seed,
        beat: Beat::default(),
    });
    let local = address([127, 0, 0, 1]);
    harness.noise = 0.3;
    harness.handle(Event::Cached {
        endpoints: vec![cached(apiserver(5), Some(control_plane(5)), secs(5))],
        cluster_size: 30,
    });
    harness.set_server(local, Server::Status(200));
    for n in 2..=5 {
        harness.set_server(apiserver(n), Server::Status(200));
    }
    harness.configure(&[(local, Source::Local), (apiserver(4), Source::LoadBalancer)]);
    harness.handle(Event::ClusterSize(12));
    for n in [2, 3] {
        harness.record(n, &[apiserver(n)]);
    }
    harness.handle(Event::Priors([(apiserver(2).tag(), ms(4))].into()));
    harness.run_for(secs(10));
    harness.set_connections(apiserver(2), 30);
    harness.owner_claims(3, ApiserverState::NotReady);
    harness.observe(
        apiserver(5),
        UpstreamEvent::NoFirstByte {
            hello_bytes: HELLO_BYTES,
        },
    );
    harness.set_server(apiserver(2), Server::Silent);
    harness.failing_elsewhere(&[apiserver(2)]);
    harness.run_for(secs(8));
    harness.failing_elsewhere(&[]);
    harness.handle(Event::ClientsWaiting(3));
    harness.set_server(
        apiserver(3),
        Server::Ends(ProbeOutcome::Untrusted("another CA".into())),
    );
    harness.run_for(secs(8));
    harness.handle(Event::ClientsWaiting(0));
    harness.handle(Event::RecordExpired(control_plane(2)));
    harness.handle(Event::NodeRemoved {
        node: control_plane(5),
    });
    harness.record(3, &[apiserver(33)]);
    harness.set_server(apiserver(33), Server::Expired);
    harness.run_for(secs(70));
    provoke_resets(&mut harness);
    harness
}

/// Of four more apiservers with connections, one falls silent, one loses etcd, and one hangs.
fn provoke_resets(harness: &mut Harness) {
    for n in 6..=9 {
        harness.set_server(apiserver(n), Server::Status(200));
        harness.record(n, &[apiserver(n)]);
    }
    harness.run_for(secs(10));
    for n in 6..=9 {
        harness.set_connections(apiserver(n), 2);
    }
    harness.set_server(apiserver(6), Server::Silent);
    harness.set_server(apiserver(7), Server::WithoutEtcd(secs(2)));
    harness.owner_claims(7, ApiserverState::WithoutEtcd);
    harness.observe(apiserver(7), UpstreamEvent::ClientWaits);
    harness.set_server(apiserver(8), Server::Hung);
    let began = harness.now;
    for _ in 0..24 {
        harness.run_for(ms(500));
        let silence = Silence {
            since: began,
            seen: harness.now,
            unreachable_since: Some(began),
            unreachable_for: harness.now.since(began),
            round_trip: RTT,
        };
        harness.observe(apiserver(6), UpstreamEvent::FellSilent(silence));
    }
    harness.run_for(secs(2));
}

#[test]
fn the_same_events_give_the_same_effects() {
    let harness = scenario(7);
    assert!(harness.effects.len() > 500, "the scenario is long enough");
    let reasons = harness
        .effects
        .iter()
        .filter_map(|(_, effect)| match effect {
            Effect::Reset(order) => Some(order.reason),
            _ => None,
        });
    let all = [
        ResetReason::Silent,
        ResetReason::Hung,
        ResetReason::EtcdLost,
    ];
    assert!(reasons.collect::<BTreeSet<_>>().is_superset(&all.into()));
    assert_eq!(scenario(7).effects, harness.effects);
}

#[test]
fn another_seed_gives_other_times() {
    assert_ne!(scenario(7).events, scenario(8).events);
}

#[test]
fn an_earlier_time_than_before_changes_nothing() {
    let mut harness = Harness::with_apiservers(3, 1);
    let before = harness.engine.next_deadline();
    let effects = harness.engine.handle(Moment::START, Event::Wake);
    assert_eq!(
        (effects, harness.engine.next_deadline()),
        (Vec::new(), before)
    );
}

#[test]
fn an_early_wake_up_does_nothing() {
    let mut harness = Harness::with_apiservers(3, 1);
    for _ in 0..100 {
        assert!(harness.handle(Event::Wake).is_empty());
    }
}
