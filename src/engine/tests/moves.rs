//! Tests of when connections return to the best apiservers.

use super::*;

const MINUTE: Duration = Duration::from_mins(1);

/// A node whose first apiserver has connections.
fn node_with_connections() -> Harness {
    let mut node = Harness::new(&[1, 2, 3]);
    node.handle(Event::Connections([(apiserver(1), 20)].into()));
    node
}

/// The orders to move a connection, each with its pause and its number of best upstreams.
fn orders(node: &Harness) -> Vec<(Duration, usize)> {
    let order = |(_, effect): &(Moment, Effect)| match effect {
        Effect::Reset(_, ResetOrder::Move { pause, best, .. }) => Some((*pause, best.len())),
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
fn connections_return_after_some_calm_minutes_and_are_never_forced() {
    let mut node = node_with_connections();
    suffer(&mut node, Server::Refusing, MINUTE, 4 * MINUTE);
    assert_eq!(orders(&node), []);
    node.run_for(11 * MINUTE);
    let orders = orders(&node);
    assert!(!orders.is_empty() && orders.iter().all(|(pause, _)| *pause >= secs(1)));
}

#[test]
fn an_apiserver_that_keeps_crashing_attracts_nobody() {
    let mut node = node_with_connections();
    for _ in 0..10 {
        suffer(&mut node, Server::Refusing, secs(10), 3 * MINUTE);
    }
    assert_eq!(orders(&node), []);
}

#[test]
fn a_late_ping_neither_ends_the_calm_nor_misplaces_a_connection() {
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
    assert!(!orders.is_empty() && orders.iter().all(|(_, best)| *best == 3));
}

#[test]
fn without_evictions_no_connection_returns() {
    let mut node = node_with_connections();
    node.configuration.evicts = false;
    node.configure(Source::Service, &[2, 3, 1]);
    node.run_for(20 * MINUTE);
    assert_eq!(orders(&node), []);
}

#[test]
fn without_a_redirect_connections_stay_on_the_load_balancer() {
    let mut node = Harness::new(&[1, 2]);
    node.handle(Event::Connections([(apiserver(LOAD_BALANCER), 20)].into()));
    node.run_for(20 * MINUTE);
    assert_eq!(orders(&node), []);
}
