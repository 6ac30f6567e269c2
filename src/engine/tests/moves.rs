//! Moves off the load balancer. The harness plays a proxy whose connections are all HTTP/2.

use super::*;
use crate::engine::event::{ResetCondition, ResetOrder, ResetResult, ResetScope};

/// A worker, and the connections of its clients.
struct Node {
    harness: Harness,
    /// The endpoint of each connection.
    open: Vec<Endpoint>,
    /// All clients wait for an answer.
    is_busy: bool,
    /// When a connection was moved, and from where.
    moved: Vec<(Moment, Endpoint)>,
}

impl Node {
    /// A worker with a redirect, two ready apiservers, and this many connections to the load balancer.
    fn on_load_balancer(connections: usize) -> Node {
        let (mut harness, load_balancer) = Harness::with_apiservers(2, 1).with_load_balancer();
        harness.set_connections(load_balancer, 0);
        harness.handle(Event::Redirect(true));
        let mut node = Node::of(harness);
        node.run_for(policy::MOVE_DELAY);
        node.connect(load_balancer, connections);
        node
    }

    fn of(harness: Harness) -> Node {
        Node {
            harness,
            open: Vec::new(),
            is_busy: false,
            moved: Vec::new(),
        }
    }

    fn connect(&mut self, endpoint: Endpoint, count: usize) {
        self.open.extend(vec![endpoint; count]);
        self.harness.set_connections(endpoint, self.count(endpoint));
    }

    fn count(&self, endpoint: Endpoint) -> u32 {
        self.open.iter().map(|to| u32::from(*to == endpoint)).sum()
    }

    fn restart(&mut self, n: u8, away: Duration) {
        self.harness
            .set_server(apiserver(n), Server::Ends(ProbeOutcome::Refused));
        self.run_for(away);
        self.harness.set_server(apiserver(n), Server::Status(200));
    }

    fn run_for(&mut self, duration: Duration) {
        let end = self.harness.now + duration;
        while self.harness.now < end {
            self.harness.effects.clear();
            self.harness.events.clear();
            let next = self.harness.engine.next_deadline().unwrap_or(end).min(end);
            self.harness
                .run_for(next.since(self.harness.now).clamp(ms(1), ms(500)));
            let orders = self
                .harness
                .effects_since(Moment::START, |effect| match effect {
                    Effect::Reset(order) => Some(*order),
                    _ => None,
                });
            for (_, order) in orders {
                self.carry_out(order);
            }
        }
    }

    /// Resets a connection if the order allows it. Its client connects again at once.
    fn carry_out(&mut self, order: ResetOrder) {
        if order.scope != ResetScope::OneHttp2 {
            return;
        }
        let is_selected = |to: &Endpoint| *to == order.endpoint;
        let selected = self.count(order.endpoint);
        let may_move = !self.is_busy || order.condition == ResetCondition::Always;
        let first = self.open.iter().position(is_selected).filter(|_| may_move);
        let reset = u32::from(first.is_some());
        self.harness.handle(Event::ResetFinished(ResetResult {
            last_received: None,
            endpoint: order.endpoint,
            reason: order.reason,
            reset,
            spared: selected - reset,
        }));
        if let Some(first) = first {
            self.open.remove(first);
            self.moved.push((self.harness.now, order.endpoint));
            self.connect(order.endpoint, 0);
            let drawn = crate::engine::jitter::hash(&[
                self.harness.engine.settings.seed,
                self.harness.now.as_nanos(),
            ]);
            let next = self.harness.engine.routing().order(|below| drawn % below)[0].endpoint;
            self.connect(next, 1);
        }
    }
}

#[test]
fn a_client_that_waits_for_an_answer_is_moved_30_s_after_its_turn() {
    let moved_at = |is_busy| {
        let mut node = Node::on_load_balancer(1);
        node.is_busy = is_busy;
        node.run_for(secs(300));
        node.moved[0].0
    };
    let delay = moved_at(true).since(moved_at(false));
    assert!((secs(30)..secs(31)).contains(&delay), "{delay:?}");
}

#[test]
fn moves_stop_when_no_apiserver_is_ready() {
    let mut node = Node::on_load_balancer(20);
    node.is_busy = true;
    node.run_for(secs(20));
    for n in [1, 2] {
        node.harness.set_server(apiserver(n), Server::Status(500));
    }
    node.run_for(secs(600));
    assert_eq!(node.moved.len(), 0);
}

#[test]
fn moves_are_spread_over_four_minutes() {
    let mut node = Node::on_load_balancer(20);
    node.run_for(secs(120));
    assert!((9..=11).contains(&node.moved.len()), "{:?}", node.moved);
    node.run_for(secs(121));
    assert_eq!(node.moved.len(), 20);
}

#[test]
fn with_a_redirect_connections_leave_only_the_load_balancer() {
    for (has_redirect, moved) in [(false, 0), (true, 3)] {
        let (mut harness, load_balancer) = Harness::with_apiservers(3, 1).with_load_balancer();
        harness.set_round_trip(apiserver(2), ms(40));
        harness.handle(Event::Redirect(has_redirect));
        let mut node = Node::of(harness);
        for endpoint in [apiserver(1), apiserver(2), load_balancer] {
            node.connect(endpoint, 3);
        }
        node.run_for(secs(600));
        assert_eq!(node.moved.len(), moved as usize);
        assert_eq!(node.count(load_balancer), 3 - moved);
    }
}

#[test]
fn a_flapping_apiserver_keeps_no_connection_on_the_load_balancer() {
    let (mut harness, load_balancer) = Harness::with_apiservers(3, 1).with_load_balancer();
    harness.handle(Event::Redirect(true));
    let mut node = Node::of(harness);
    node.connect(load_balancer, 6);
    for _ in 0..7 {
        node.restart(3, secs(12));
        node.run_for(secs(38));
    }
    assert_eq!(node.count(load_balancer), 0);
}
