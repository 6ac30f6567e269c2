//! Noise of the round trip changes nothing, and a real change takes effect soon.

use super::*;

/// How often the best upstreams or a health state changed in each 10 min of half an hour. One
/// apiserver is at 10 ms, one at `ratio` times that distance, and all round trips vary by 20%.
fn changes(ratio: f64, seed: u64) -> Vec<usize> {
    let mut harness = Harness::worker(seed);
    harness.noise = 0.2;
    harness.draws = seed * 1_000_000;
    for (n, rtt) in [(1, ms(10)), (2, ms(10).mul_f64(ratio)), (3, ms(12))] {
        harness.set_server(apiserver(n), Server::Status(200));
        harness.set_round_trip(apiserver(n), rtt);
        harness.record(n, &[apiserver(n)]);
    }
    harness.run_for(secs(60));
    let from = harness.now;
    harness.run_for(secs(1800));
    let changes = harness.effects_since(from, |effect| {
        matches!(
            effect,
            Effect::Notice(Notice::BestChanged { .. } | Notice::HealthChanged { .. })
        )
        .then_some(())
    });
    (0..3)
        .map(|part| {
            changes
                .iter()
                .filter(|(when, ())| when.since(from).as_secs() / 600 == part)
                .count()
        })
        .collect()
}

#[test]
fn noise_of_20_percent_changes_the_routing_at_most_once_in_10_min() {
    for (seed, ratio) in [1.0, 1.4, 1.6, 1.8, 2.2].into_iter().enumerate() {
        let changes = changes(ratio, seed as u64);
        assert!(
            changes.iter().all(|changes| *changes <= 1),
            "at {ratio} times the round trip: {changes:?}"
        );
    }
}

#[test]
fn a_step_from_10_to_30_ms_changes_the_band_within_5_intervals() {
    for nodes in [3, 200] {
        for seed in 0..5 {
            let mut harness = Harness::worker(seed);
            harness.noise = 0.2;
            for n in [1, 2] {
                harness.set_server(apiserver(n), Server::Status(200));
                harness.set_round_trip(apiserver(n), ms(10));
                harness.record(n, &[apiserver(n)]);
            }
            harness.handle(Event::ClusterSize(nodes));
            harness.run_for(secs(600));
            assert_eq!(harness.best().len(), 2);
            harness.set_round_trip(apiserver(2), ms(30));
            harness.run_for(5 * harness.engine.probe_interval().mul_f64(1.2));
            assert_eq!(harness.best(), [apiserver(1)], "{nodes} nodes, seed {seed}");
        }
    }
}

#[test]
fn one_slow_probe_changes_nothing() {
    let mut harness = Harness::with_apiservers(3, 1);
    let since = harness.now;
    harness.set_round_trip(apiserver(1), ms(900));
    harness.run_until(secs(2), |harness| {
        !harness.probes(apiserver(1), since).is_empty()
    });
    harness.set_round_trip(apiserver(1), RTT);
    harness.run_for(secs(10));
    harness.assert_unchanged(since);
    assert_eq!(harness.best().len(), 3);
}

#[test]
fn without_changes_the_routing_is_not_updated() {
    let mut harness = Harness::with_apiservers(3, 1);
    harness.noise = 0.05;
    harness.run_for(secs(5));
    let since = harness.now;
    harness.run_for(secs(600));
    let updates = harness
        .effects_since(since, |effect| {
            matches!(effect, Effect::UpdateRouting(_)).then_some(())
        })
        .len();
    assert!(updates <= 5, "{updates}");
}
