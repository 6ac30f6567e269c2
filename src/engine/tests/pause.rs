//! Tests what an operator's pause holds back.

use super::*;

#[test]
fn a_pause_holds_evictions_back_until_it_ends_and_new_connections_still_move() {
    let mut node = Harness::new(&[1, 2]);
    node.configuration.steers_pods = true;
    node.configure(Source::Service, &[1, 2]);
    node.run_for(secs(10));
    let end = node.now + secs(30);
    node.handle(Event::PausedUntil(end));
    node.set(1, Server::Hung);
    node.run_for(secs(29));
    let is_held = |effect: &Effect| {
        matches!(
            effect,
            Effect::Notice(Notice::EvictionBegan {
                held_by: Some(Hold::Pause),
                ..
            })
        )
    };
    assert_eq!((node.first_eviction(), node.count(is_held)), (None, 1));
    assert!(node.engine.routing.preferred().eq([apiserver(2)]));
    let orders = &node.engine.pod_orders;
    assert!(orders.evicted.is_empty() && orders.avoided.contains(&apiserver(1)));

    node.run_for(secs(3));
    assert!(node.first_eviction().is_some() && !node.engine.pod_orders.evicted.is_empty());
}

#[test]
fn a_pause_leaves_clients_on_the_load_balancer() {
    let mut node = Harness::new(&[1, 2]);
    node.configuration.has_redirect = true;
    node.configure(Source::LoadBalancer, &[9]);
    node.handle(Event::PausedUntil(node.now + secs(600)));
    node.handle(Event::Connections([(apiserver(9), 2)].into()));
    let fell_back = Effect::Notice(Notice::FellBack { connections: 2 });
    assert_eq!(node.count(|effect| *effect == fell_back), 1);
    let is_reset = |effect: &Effect| matches!(effect, Effect::Reset(..));
    node.run_for(secs(599));
    assert_eq!(node.count(is_reset), 0);
    node.run_for(secs(600));
    assert!(node.count(is_reset) > 0);
}

#[test]
fn a_pause_and_the_setting_also_hold_back_the_resets_of_dials() {
    let mut node = Harness::new(&[1, 2]);
    assert!(!node.routing().holds_resets);
    node.handle(Event::PausedUntil(node.now + secs(10)));
    assert!(node.routing().holds_resets);
    node.run_for(secs(11));
    assert!(!node.routing().holds_resets);
    node.configuration.evicts = false;
    node.configure(Source::Service, &[1, 2]);
    assert!(node.routing().holds_resets);
}
