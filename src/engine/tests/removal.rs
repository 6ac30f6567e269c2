//! What happens to the endpoints of a node that an administrator removes from the cluster.

use super::*;

fn remove(harness: &mut Harness, n: u8) {
    harness.handle(Event::NodeRemoved {
        node: control_plane(n),
    });
}

#[test]
fn the_endpoint_of_a_removed_node_gets_no_new_connections() {
    let mut harness = Harness::with_connections(3, 1);
    let since = harness.now;
    remove(&mut harness, 1);
    assert_eq!(harness.ranked().len(), 2, "at once, although it answers");
    assert!(!harness.is_eligible(apiserver(1)));
    harness.run_for(secs(600));
    harness.assert_unchanged(since);
    assert!(
        !harness.probes(apiserver(1), since).is_empty(),
        "it is probed while it has connections"
    );
    harness.set_connections(apiserver(1), 0);
    assert!(
        !harness.is_known(apiserver(1)),
        "it is removed when the last connection ends"
    );
}

#[test]
fn a_node_can_be_removed_after_its_record_has_expired() {
    let mut harness = Harness::with_apiservers(2, 1);
    for n in 1..=3 {
        harness.handle(Event::RecordExpired(control_plane(n)));
    }
    assert!(harness.is_eligible(apiserver(1)), "it still answers");
    remove(&mut harness, 1);
    assert!(!harness.is_eligible(apiserver(1)));
}

#[test]
fn the_cached_endpoint_of_a_removed_node_is_removed_and_not_saved() {
    let mut harness = Harness::worker(1);
    let cached = |n: u8| cached(apiserver(n), Some(control_plane(n)), secs(60));
    for n in 1..=2 {
        harness.set_server(apiserver(n), Server::Status(200));
    }
    harness.handle(Event::Cached {
        endpoints: vec![cached(1), cached(2)],
        cluster_size: 2,
    });
    harness.run_for(secs(5));
    let since = harness.now;
    remove(&mut harness, 1);
    assert_eq!(harness.ranked(), [apiserver(2)]);
    let saved = harness.effects_since(since, |effect| match effect {
        Effect::SaveEndpoints { endpoints, .. } => {
            Some(endpoints.iter().map(|one| one.endpoint).collect::<Vec<_>>())
        }
        _ => None,
    });
    assert_eq!(
        saved.last().map(|(_, saved)| &saved[..]),
        Some(&[apiserver(2)][..])
    );
}

#[test]
fn the_last_verified_endpoint_stays_until_another_is_verified() {
    let mut harness = Harness::with_apiservers(2, 1);
    for n in 1..=2 {
        remove(&mut harness, n);
    }
    harness.run_for(secs(600));
    assert_eq!(harness.ranked(), [apiserver(2)]);
    harness.set_server(apiserver(3), Server::Status(200));
    harness.record(3, &[apiserver(3)]);
    harness.run_for(secs(1));
    assert_eq!(harness.ranked(), [apiserver(3)]);
}

#[test]
fn a_removed_node_that_joins_again_is_used_again() {
    let mut harness = Harness::with_apiservers(2, 1);
    remove(&mut harness, 1);
    assert!(!harness.is_eligible(apiserver(1)));
    harness.record(1, &[apiserver(1)]);
    assert!(
        harness.is_eligible(apiserver(1)),
        "the record is newer than the removal"
    );
}

#[test]
fn an_endpoint_with_another_source_stays() {
    let mut harness = Harness::with_apiservers(3, 1);
    harness.configure(&[(apiserver(1), Source::Static)]);
    harness.record(3, &[apiserver(2), apiserver(3)]);
    for n in 1..=2 {
        remove(&mut harness, n);
    }
    assert_eq!(harness.ranked().len(), 3);
    harness.configure(&[]);
    harness.run_for(secs(1));
    assert!(
        !harness.is_eligible(apiserver(1)),
        "the configuration no longer names it, nor does a record"
    );
}

#[test]
fn a_removed_node_does_not_remove_the_endpoints_of_others() {
    let mut harness = Harness::with_apiservers(3, 1);
    harness.record(66, &[apiserver(1)]);
    for n in 1..=3 {
        harness.handle(Event::RecordExpired(control_plane(n)));
    }
    remove(&mut harness, 66);
    harness.run_for(secs(60));
    assert!(harness.is_eligible(apiserver(1)));
}
