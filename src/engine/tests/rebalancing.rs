//! Tests of when connections return to the preferred apiservers.

use super::*;

const MINUTE: Duration = Duration::from_mins(1);

/// A node whose first apiserver has connections.
fn node_with_connections() -> Harness {
    let mut node = Harness::new(&[1, 2, 3]);
    node.handle(Event::Connections([(apiserver(1), 20)].into()));
    node
}

/// The orders to rebalance a connection.
fn orders(node: &Harness) -> Vec<RebalanceOrder> {
    let order = |(_, effect): &(Moment, Effect)| match effect {
        Effect::Reset(_, ResetOrder::Rebalance(order)) => Some(order.clone()),
        _ => None,
    };
    node.effects.iter().filter_map(order).collect()
}

fn suffer(node: &mut Harness, server: Server, time: Duration, then: Duration) {
    node.set(3, server);
    node.run_for(time);
    node.set(3, Server::Status(200));
    node.run_for(then);
}

#[test]
fn connections_return_after_some_stable_minutes_and_are_never_forced() {
    let mut node = node_with_connections();
    suffer(&mut node, Server::Refusing, MINUTE, 4 * MINUTE);
    assert_eq!(orders(&node), []);
    node.run_for(11 * MINUTE);
    let orders = orders(&node);
    assert!(!orders.is_empty() && orders.iter().all(|order| order.pause >= secs(1)));
}

#[test]
fn no_connection_returns_to_an_apiserver_that_keeps_crashing() {
    let mut node = node_with_connections();
    for _ in 0..10 {
        suffer(&mut node, Server::Refusing, secs(10), 3 * MINUTE);
    }
    assert_eq!(orders(&node), []);
}

#[test]
fn a_late_ping_does_not_restart_the_stabilization_window() {
    let mut node = node_with_connections();
    for _ in 0..15 {
        suffer(
            &mut node,
            Server::Hung,
            Duration::from_millis(1_900),
            MINUTE,
        );
    }
    let orders = orders(&node);
    assert!(!orders.is_empty() && orders.iter().all(|order| order.preferred.len() == 3));
}

#[test]
fn the_settings_apply_between_apiservers_but_not_to_the_load_balancer() {
    let age = Some(90 * MINUTE);
    for (evicts, rebalance_after, expected) in
        [(true, age, age), (true, None, None), (false, age, None)]
    {
        let mut node = Harness::new(&[1, 2]);
        node.configuration.evicts = evicts;
        node.configuration.rebalance_after = rebalance_after;
        node.configuration.has_redirect = true;
        node.configure(Source::Service, &[1, 2]);
        let connections = [(apiserver(1), 20), (apiserver(LOAD_BALANCER), 20)];
        node.handle(Event::Connections(connections.into()));
        node.run_for(2 * MINUTE);
        assert_eq!(orders(&node)[0].min_age, Duration::ZERO);

        node.run_for(10 * MINUTE);
        let ordinary = orders(&node)
            .into_iter()
            .find(|order| order.detour.is_none());
        assert_eq!(ordinary.map(|order| order.min_age), expected);
    }
}

#[test]
fn connections_of_any_age_leave_a_last_resort_that_stays_unready() {
    let mut node = node_with_connections();
    node.configuration.rebalance_after = None;
    node.set(1, Server::Status(500));
    node.configure(Source::Departed, &[1]);
    node.configure(Source::Service, &[2, 3]);
    node.run_for(4 * MINUTE);
    assert_eq!(orders(&node), []);
    node.run_for(4 * MINUTE);
    assert_eq!(orders(&node)[0].min_age, Duration::ZERO);
}

#[test]
fn resets_stay_apart_after_a_long_wait_for_a_busy_connection() {
    let mut node = node_with_connections();
    node.run_for(60 * MINUTE);
    node.effects.clear();
    node.handle(Event::ResetFinished(ResetResult {
        endpoint: apiserver(1),
        reason: ResetReason::Rebalanced,
        cause: Some(RebalanceCause::NotPreferred),
        reset: 1,
        spared: 19,
    }));
    node.run_for(secs(3));
    assert_eq!(orders(&node), []);
}

#[test]
fn without_a_redirect_connections_stay_on_the_load_balancer() {
    let mut node = Harness::new(&[1, 2]);
    node.handle(Event::Connections([(apiserver(LOAD_BALANCER), 20)].into()));
    node.run_for(20 * MINUTE);
    assert_eq!(orders(&node), []);
}
