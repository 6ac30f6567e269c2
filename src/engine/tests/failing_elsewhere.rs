//! Evidence from other nodes that report an endpoint as failing.

use super::*;

#[test]
fn reports_of_a_failure_do_not_outweigh_recent_answers() {
    let mut harness = Harness::with_apiservers(3, 1);
    let since = harness.now;
    for _ in 0..50 {
        harness.failing_elsewhere(&[apiserver(1)]);
        harness.run_for(ms(100));
        harness.failing_elsewhere(&[]);
        harness.run_for(ms(100));
    }
    harness.assert_unchanged(since);
}

#[test]
fn a_reported_failure_makes_suspect_without_a_recent_answer() {
    let mut harness = Harness::with_apiservers(3, 1);
    harness.handle(Event::ClusterSize(200));
    harness.run_for(secs(60));
    // This node cannot send probes, so there are neither answers nor failures.
    harness.set_server(
        apiserver(1),
        Server::Ends(ProbeOutcome::LocalError("no ports".into())),
    );
    harness.run_for(secs(40));
    assert_eq!(harness.state(apiserver(1)), HealthState::Ready);
    harness.failing_elsewhere(&[apiserver(1)]);
    assert_eq!(harness.state(apiserver(1)), HealthState::Suspect);
}

#[test]
fn a_reported_failure_is_confirmed_by_few_nodes_and_by_affected_ones() {
    let nodes: Vec<String> = (1..=40).map(|n| format!("cp-{n}")).collect();
    let mut confirming = 0;
    for (n, name) in nodes.iter().enumerate() {
        for has_connections in [false, true] {
            let mut harness = Harness::node(EngineSettings {
                name: name.clone(),
                advertised: Vec::new(),
                has_gossip: false,
                seed: n as u64,
                beat: Beat::default(),
            });
            let endpoint = apiserver(99);
            harness.set_server(endpoint, Server::Status(200));
            harness.record(99, &[endpoint]);
            harness.handle(Event::ClusterSize(40));
            harness.run_for(secs(60));
            if has_connections {
                harness.set_connections(endpoint, 3);
            }
            // Begin after a periodic probe, so that the next one is more than a second away.
            let before = harness.now;
            harness.run_until(secs(4), |harness| {
                !harness.probes(endpoint, before).is_empty()
            });
            harness.run_for(ms(10));
            let since = harness.now;
            harness.failing_elsewhere(&[endpoint]);
            harness.run_for(ms(610));
            match harness.probes(endpoint, since).len() {
                0 => assert!(
                    !has_connections,
                    "a node with connections confirms within N / 100 s"
                ),
                probes => confirming += usize::from(!has_connections) * probes,
            }
        }
    }
    assert!(
        (1..=10).contains(&confirming),
        "{confirming} of 40 nodes, and 5 are expected"
    );
}

#[test]
fn flapping_reports_prompt_one_probe_per_interval() {
    for nodes in [3, 200] {
        let mut harness = Harness::with_connections(1, 1);
        harness.handle(Event::ClusterSize(nodes));
        harness.run_for(secs(60));
        let since = harness.now;
        for _ in 0..600 {
            harness.failing_elsewhere(&[apiserver(1)]);
            harness.run_for(ms(100));
            harness.failing_elsewhere(&[]);
            harness.run_for(ms(100));
        }
        let intervals =
            harness.now.since(since).as_secs_f64() / harness.engine.probe_interval().as_secs_f64();
        let per_interval = harness.probes(apiserver(1), since).len() as f64 / intervals;
        assert!(
            (1.5..=2.3).contains(&per_interval),
            "{nodes} nodes: {per_interval} probes per interval, including the periodic one"
        );
        harness.assert_unchanged(since);
    }
}

#[test]
fn flapping_reports_prompt_one_probe_of_an_unverified_endpoint() {
    let mut harness = Harness::worker(1);
    harness.handle(Event::ClusterSize(3));
    harness.record(1, &[apiserver(1)]);
    harness.run_for(secs(1200));
    let since = harness.now;
    for _ in 0..300 {
        harness.failing_elsewhere(&[apiserver(1)]);
        harness.run_for(ms(100));
        harness.failing_elsewhere(&[]);
        harness.run_for(ms(100));
    }
    let probes = harness.probes(apiserver(1), since);
    assert!(
        probes
            .windows(2)
            .all(|pair| pair[1].0.since(pair[0].0) >= harness.engine.probe_interval()),
        "{probes:?}"
    );
}

#[test]
fn a_repeated_report_prompts_no_probe() {
    let mut harness = Harness::with_connections(3, 1);
    harness.failing_elsewhere(&[apiserver(1)]);
    harness.run_for(secs(60));
    let since = harness.now;
    harness.failing_elsewhere(&[apiserver(1), apiserver(9)]);
    harness.run_for(ms(50));
    assert!(
        harness
            .probes(apiserver(1), since)
            .iter()
            .all(|(_, request)| !request.fresh)
    );
}
