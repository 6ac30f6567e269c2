//! The same events give the same effects, so a log of a production agent can be replayed as a test.

use super::*;
use crate::engine::event::ResetResult;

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
    harness.handle(Event::ClusterConnections(
        [(apiserver(2).tag(), 90), (apiserver(3).tag(), 20)].into(),
    ));
    harness.owner_claims(3, ApiserverState::Draining);
    harness.observe(
        apiserver(5),
        UpstreamEvent::NoFirstByte {
            deadline: harness.now,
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

/// Four more apiservers with connections fall silent, lose etcd, hang, and are drained.
fn provoke_resets(harness: &mut Harness) {
    for n in 6..=9 {
        harness.set_server(apiserver(n), Server::Status(200));
        harness.record(n, &[apiserver(n)]);
    }
    harness.handle(Event::Rebalance(true));
    harness.run_for(secs(10));
    for n in 6..=9 {
        harness.set_connections(apiserver(n), 2);
    }
    harness.set_server(apiserver(6), Server::Silent);
    harness.set_server(apiserver(7), Server::WithoutEtcd(secs(2)));
    harness.owner_claims(7, ApiserverState::WithoutEtcd);
    harness.observe(apiserver(7), UpstreamEvent::ClientWaits);
    harness.set_server(apiserver(8), Server::Hung);
    harness.handle(Event::Drained([control_plane(9)].into()));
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
    harness.handle(Event::ResetFinished(ResetResult {
        endpoint: apiserver(9),
        reason: ResetReason::Drain,
        reset: 1,
        spared: 1,
    }));
    harness.run_for(secs(2));
}

/// The events as a log, one in each line.
fn log_of(events: &[(Moment, Event)]) -> String {
    events
        .iter()
        .map(|line| serde_json::to_string(line).unwrap() + "\n")
        .collect()
}

fn effects_of(log: &str, seed: u64) -> String {
    let mut engine = Engine::new(EngineSettings {
        name: "cp-1".into(),
        advertised: vec![apiserver(1)],
        has_gossip: false,
        seed,
        beat: Beat::default(),
    });
    let mut effects = String::new();
    for line in log.lines() {
        let (when, event): (Moment, Event) = serde_json::from_str(line).unwrap();
        for effect in engine.handle(when, event) {
            effects += &serde_json::to_string(&(when, effect)).unwrap();
            effects.push('\n');
        }
    }
    effects
}

#[test]
fn a_log_of_events_replays_to_the_same_effects_byte_for_byte() {
    let harness = scenario(7);
    let log = log_of(&harness.events);
    let effects: String = harness
        .effects
        .iter()
        .map(|line| serde_json::to_string(line).unwrap() + "\n")
        .collect();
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
        ResetReason::Drain,
    ];
    assert!(reasons.collect::<BTreeSet<_>>().is_superset(&all.into()));
    assert_eq!(effects_of(&log, 7), effects);
}

#[test]
fn another_seed_gives_other_times() {
    let log = |seed| log_of(&scenario(seed).events);
    assert_ne!(log(7), log(8));
}

#[test]
fn every_event_and_effect_survives_serialisation() {
    let harness = scenario(7);
    for line in &harness.events {
        let read: (Moment, Event) =
            serde_json::from_str(&serde_json::to_string(line).unwrap()).unwrap();
        assert_eq!(&read, line);
    }
    for line in &harness.effects {
        let read: (Moment, Effect) =
            serde_json::from_str(&serde_json::to_string(line).unwrap()).unwrap();
        assert_eq!(&read, line);
    }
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

/// Replays the log of a simulated node on which an earlier engine failed. The first line is the
/// node's settings, the others are its events. The log has no effects, because the policy may
/// change and only the rule of the test must hold. `docs/design/SIMULATIONS.md` describes how to write
/// such a log.
fn replay(log: &str) -> Harness {
    let mut lines = log.lines();
    let mut harness =
        Harness::node(serde_json::from_str(lines.next().expect("the settings")).unwrap());
    for line in lines {
        let (when, event): (Moment, Event) = serde_json::from_str(line).unwrap();
        // The deadlines are those of the current engine.
        while let Some(due) = harness.engine.next_deadline().filter(|due| *due <= when) {
            harness.now = due.max(harness.now);
            harness.handle(Event::Wake);
        }
        harness.now = when;
        match event {
            Event::Wake => {}
            Event::ProbeFinished(result) => finish_oldest_probe(&mut harness, result),
            event => drop(harness.handle(event)),
        }
    }
    harness
}

/// Gives a recorded result to the oldest pending probe of this endpoint, if there is one. The
/// current engine may send its probes at other times than the recorded one.
fn finish_oldest_probe(harness: &mut Harness, result: ProbeResult) {
    let mut waiting: Vec<(Moment, u64)> = harness
        .pending
        .iter()
        .filter(|(_, it)| it.request.endpoint == result.endpoint)
        // The log has no results for the probes of an inquiry about etcd.
        .filter(|((_, id), _)| {
            harness.engine.endpoints[&result.endpoint]
                .schedule
                .is_pending(*id)
        })
        .map(|(key, _)| *key)
        .collect();
    waiting.sort_unstable_by_key(|(_, id)| *id);
    let Some(probe) = waiting.first().and_then(|key| harness.pending.remove(key)) else {
        return;
    };
    harness.handle(Event::ProbeFinished(ProbeResult {
        id: probe.request.id,
        sent: probe.sent,
        fresh: probe.request.fresh,
        ..result
    }));
}

/// When the failed probes of an endpoint were sent.
fn failed_probes(harness: &Harness, endpoint: Endpoint) -> Vec<Moment> {
    let probes = harness.events.iter().filter_map(|(_, event)| match event {
        Event::ProbeFinished(ProbeResult {
            outcome: ProbeOutcome::Status { .. },
            ..
        }) => None,
        Event::ProbeFinished(result) if result.endpoint == endpoint => Some(result.sent),
        _ => None,
    });
    probes.collect()
}

/// An apiserver is too slow for probes from 6 s on and therefore `down`, but open connections still
/// receive data. At 11 s it hangs. These connections have received data since the first failed
/// probe, so only a reset for a later failed probe can reach them.
#[test]
fn connections_that_fall_silent_while_down_are_reset() {
    let harness = replay(include_str!("logs/falls-silent-while-down.jsonl"));
    let (endpoint, hung) = (apiserver(1), at(secs(11)));
    let failed = failed_probes(&harness, endpoint);
    let resets = harness.resets(endpoint, Moment::START);
    let later = resets
        .iter()
        .find(|(_, silent_since)| *silent_since >= hung);
    let (when, silent_since) = later.expect("connections that are silent since the hang are reset");
    assert!(
        failed.contains(silent_since),
        "they are silent since a failed probe was sent"
    );
    assert!(
        when.since(*silent_since) >= policy::HUNG_RESET_DELAY,
        "they have been silent for long enough"
    );
    assert!(
        when.since(hung) <= policy::HUNG_RESET_DELAY + secs(2),
        "the reset follows the first probe after the hang"
    );
}
