//! Which endpoints stay if more are named than the engine holds.

use super::*;

/// A worker whose table is full of apiservers that were verified and are down now.
fn with_64_dead_apiservers() -> Harness {
    let mut harness = Harness::worker(1);
    harness.handle(Event::ClusterSize(100));
    for member in 0..8 {
        let named: Vec<Endpoint> = (0..8).map(|n| address([10, 1, member, n])).collect();
        for endpoint in &named {
            harness.set_server(*endpoint, Server::Status(200));
        }
        harness.record(100 + member, &named);
    }
    harness.run_for(ms(10));
    assert_eq!(harness.ranked().len(), policy::MAX_ENDPOINTS);
    for server in harness.servers.values_mut() {
        *server = Server::Ends(ProbeOutcome::Refused);
    }
    harness.run_for(secs(8));
    harness
}

fn add_apiserver(harness: &mut Harness, n: u8) {
    harness.set_server(apiserver(n), Server::Status(200));
    harness.record(n, &[apiserver(n)]);
    harness.run_for(ms(10));
}

#[test]
fn dead_endpoints_hide_no_live_one_from_clients_or_other_nodes() {
    let mut harness = with_64_dead_apiservers();
    for n in 1..=3 {
        harness.set_round_trip(apiserver(n), ms(2));
        add_apiserver(&mut harness, n);
    }
    assert_eq!(harness.best(), [1, 2, 3].map(apiserver));
    harness.run_for(policy::PUBLISH_INTERVAL);
    let (_, health) = harness.published(Moment::START).pop().unwrap();
    let ready = |seen: &&super::super::event::Observation| seen.state == HealthState::Ready;
    assert_eq!(health.observations.iter().filter(ready).count(), 3);
}

#[test]
fn a_displaced_endpoint_returns_when_there_is_room() {
    let mut harness = with_64_dead_apiservers();
    add_apiserver(&mut harness, 1);
    let mut named = harness.servers.keys().copied();
    let displaced = named.find(|one| !harness.is_known(*one)).unwrap();
    assert_ne!(displaced, apiserver(1));
    harness.handle(Event::RecordExpired(control_plane(1)));
    harness.handle(Event::NodeRemoved {
        node: control_plane(1),
    });
    harness.run_for(policy::TERMINATION_GRACE + ms(10));
    assert!(harness.is_known(displaced));
}

#[test]
fn an_endpoint_without_room_is_probed_when_the_others_have_failed() {
    let mut harness = Harness::worker(1);
    for n in 100..164 {
        harness.set_server(apiserver(n), Server::Ends(ProbeOutcome::Refused));
        harness.record(n, &[apiserver(n)]);
    }
    add_apiserver(&mut harness, 1);
    assert_eq!(harness.best(), [apiserver(1)]);
    let notice = Effect::Notice(Notice::NoRoom(apiserver(1)));
    assert!(harness.effects.iter().any(|(_, effect)| *effect == notice));
    assert_eq!(harness.engine.endpoints_without_room(), 0);
}
