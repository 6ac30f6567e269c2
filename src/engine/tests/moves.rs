//! Drains and rebalancing. The harness plays a proxy whose connections are all HTTP/2.

use super::*;
use crate::engine::event::{ResetCondition, ResetOrder, ResetResult, ResetScope};

/// A worker or control-plane node, and the connections of its clients.
struct Node {
    harness: Harness,
    /// The endpoint of each connection, and when it was established.
    open: Vec<(Endpoint, Moment)>,
    /// All clients wait for an answer.
    is_busy: bool,
    /// When a connection was moved, and from where.
    moved: Vec<(Moment, Endpoint)>,
}

impl Node {
    /// A worker with this many connections to each of the apiservers 1, 2 and so on.
    fn with(connections: &[usize], seed: u64) -> Node {
        let harness = Harness::with_apiservers(connections.len().try_into().unwrap(), seed);
        let mut node = Node::of(harness);
        for (n, count) in (1..).zip(connections) {
            node.connect(apiserver(n), *count);
        }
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

    /// As [`Node::with`], but `rebalance` has been on since before the connections.
    fn rebalancing(connections: &[usize], seed: u64) -> Node {
        let mut node = Node::with(&vec![0; connections.len()], seed);
        node.harness.handle(Event::Rebalance(true));
        node.run_for(secs(70));
        for (n, count) in (1..).zip(connections) {
            node.connect(apiserver(n), *count);
        }
        node.run_for(secs(1));
        node
    }

    fn connect(&mut self, endpoint: Endpoint, count: usize) {
        self.open.extend(vec![(endpoint, self.harness.now); count]);
        self.harness.set_connections(endpoint, self.count(endpoint));
    }

    fn count(&self, endpoint: Endpoint) -> u32 {
        self.open
            .iter()
            .map(|(to, _)| u32::from(*to == endpoint))
            .sum()
    }

    fn drain(&mut self, nodes: &[u8]) {
        self.harness.handle(Event::Drained(
            nodes.iter().copied().map(control_plane).collect(),
        ));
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
        let ResetScope::OneHttp2 { older_than } = order.scope else {
            return;
        };
        let is_selected =
            |(to, since): &(Endpoint, Moment)| *to == order.endpoint && *since <= older_than;
        let selected: u32 = self
            .open
            .iter()
            .map(|one| u32::from(is_selected(one)))
            .sum();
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
fn a_drained_apiserver_ranks_last_and_loses_its_connections() {
    let mut node = Node::with(&[10, 10, 10], 1);
    node.drain(&[1]);
    assert_eq!(node.harness.ranked(), [2, 3, 1].map(apiserver));
    assert_eq!(node.harness.best(), [2, 3].map(apiserver));
    assert!(node.harness.explain(apiserver(1)).unwrap().drained);
    node.run_for(secs(2));
    assert_eq!((node.count(apiserver(1)), node.moved.len()), (0, 10));
    node.connect(apiserver(1), 1);
    node.run_for(secs(4));
    assert_eq!(node.count(apiserver(1)), 0, "a connection that won a race");
    node.drain(&[]);
    assert_eq!(node.harness.best(), [1, 2, 3].map(apiserver));
}

#[test]
fn a_drained_node_leaves_its_own_apiserver() {
    let settings = EngineSettings {
        name: "cp-1".into(),
        advertised: vec![apiserver(1)],
        has_gossip: true,
        seed: 1,
        beat: Beat::default(),
    };
    let (mut node, local) = (Node::of(Harness::node(settings)), address([127, 0, 0, 1]));
    node.harness.configure(&[(local, Source::Local)]);
    node.harness.record(2, &[apiserver(2)]);
    node.harness.set_server(local, Server::Status(200));
    node.harness.set_server(apiserver(2), Server::Status(200));
    node.run_for(secs(5));
    node.connect(local, 3);
    node.drain(&[1]);
    node.run_for(secs(2));
    assert_eq!(node.count(apiserver(2)), 3);
}

#[test]
fn a_drain_is_not_obeyed_without_another_ready_apiserver() {
    for other in [Server::Status(500), Server::Status(403), Server::Silent] {
        let (harness, _) = Harness::with_apiservers(2, 1).with_load_balancer();
        let mut node = Node::of(harness);
        node.connect(apiserver(1), 5);
        node.harness.set_server(apiserver(2), other.clone());
        node.run_for(secs(5));
        node.drain(&[1]);
        node.run_for(secs(60));
        assert!(
            node.harness.best().contains(&apiserver(1)) && node.moved.is_empty(),
            "{other:?}"
        );
    }
    let mut node = Node::with(&[5, 5], 1);
    node.drain(&[1, 2]);
    node.run_for(secs(60));
    assert_eq!(
        (node.harness.best().len(), node.moved.len()),
        (2, 0),
        "all are drained"
    );
}

#[test]
fn a_drain_is_obeyed_if_all_apiservers_deny_access_to_readyz() {
    let mut node = Node::with(&[5, 5], 1);
    for n in [1, 2] {
        node.harness.set_server(apiserver(n), Server::Status(401));
    }
    node.run_for(secs(5));
    node.drain(&[1]);
    node.run_for(secs(2));
    assert_eq!(node.count(apiserver(1)), 0);
}

#[test]
fn clients_that_wait_for_an_answer_are_moved_after_30_s() {
    let mut node = Node::with(&[5, 0], 1);
    node.is_busy = true;
    node.drain(&[1]);
    node.run_for(secs(30));
    assert_eq!(node.moved.len(), 0);
    node.run_for(secs(2));
    assert_eq!(node.moved.len(), 5);
}

#[test]
fn moves_stop_when_the_drain_ends_or_the_other_apiserver_fails() {
    for is_undrained in [true, false] {
        let mut node = Node::with(&[5, 0], 1);
        node.is_busy = true;
        node.drain(&[1]);
        node.run_for(secs(20));
        if is_undrained {
            node.drain(&[]);
        } else {
            node.harness.set_server(apiserver(2), Server::Silent);
        }
        node.run_for(secs(60));
        assert_eq!(node.moved.len(), 0);
    }
}

#[test]
fn a_node_moves_at_most_20_connections_a_second() {
    let mut node = Node::with(&[200, 0], 1);
    node.drain(&[1]);
    node.run_for(secs(12));
    assert_eq!(node.moved.len(), 200);
    assert!(
        node.moved
            .windows(2)
            .all(|pair| pair[1].0.since(pair[0].0) >= ms(49))
    );
}

#[test]
fn a_large_cluster_spreads_a_drain_over_a_second_for_100_nodes() {
    let waited = |seed| {
        let mut node = Node::with(&[1, 0], seed);
        node.harness.handle(Event::ClusterSize(2_000));
        node.drain(&[1]);
        let began = node.harness.now;
        node.run_for(secs(21));
        node.moved[0].0.since(began).as_secs() / 5
    };
    assert_eq!(
        (0..20).map(waited).collect::<BTreeSet<_>>(),
        [0, 1, 2, 3].into()
    );
}

#[test]
fn the_connections_to_a_drained_apiserver_are_published_at_once() {
    let mut node = Node::with(&[2, 2], 1);
    node.is_busy = true;
    node.drain(&[1]);
    for open in [1, 0] {
        node.harness.set_connections(apiserver(1), open);
        let (_, health) = node.harness.published(Moment::START).pop().unwrap();
        assert!(
            health
                .observations
                .iter()
                .any(|seen| (seen.endpoint, seen.connections) == (apiserver(1).tag(), open))
        );
    }
}

#[test]
fn after_a_restart_each_connection_moves_once_and_the_shares_are_even() {
    for seed in 0..4 {
        let mut node = Node::rebalancing(&[205, 95, 0], seed);
        // Reported loads must not matter.
        node.harness.handle(Event::ClusterConnections(
            [(apiserver(3).tag(), 90_000)].into(),
        ));
        node.restart(3, secs(3));
        node.run_for(secs(60));
        assert_eq!(node.moved.len(), 0, "the group is not stable yet");
        node.run_for(secs(540));
        assert_eq!(node.moved.len(), 300);
        let counts = [1, 2, 3].map(|n| node.count(apiserver(n)));
        assert!(
            counts.iter().all(|count| (85..=115).contains(count)),
            "{counts:?}"
        );
    }
}

#[test]
fn inherited_connections_move_only_after_a_real_change() {
    let mut node = Node::of(Harness::worker(1));
    node.harness.handle(Event::Rebalance(true));
    node.harness.inherit(&[apiserver(1), apiserver(2)], &[]);
    for n in 1..=3 {
        node.harness.set_server(apiserver(n), Server::Status(200));
    }
    node.connect(apiserver(1), 20);
    node.connect(apiserver(2), 10);
    for n in 1..=3 {
        node.harness.record(n, &[apiserver(n)]);
        node.run_for(secs(10));
    }
    node.run_for(secs(600));
    assert_eq!(node.moved.len(), 0);
    node.restart(3, secs(20));
    node.run_for(secs(600));
    assert_eq!(node.moved.len(), 30);
}

#[test]
fn without_the_setting_a_restart_moves_nothing() {
    let mut node = Node::with(&[10, 10, 0], 1);
    node.restart(3, secs(20));
    node.run_for(secs(600));
    assert_eq!(node.moved.len(), 0);
}

#[test]
fn connections_return_after_a_drain_of_any_length() {
    for lasts in [secs(30), secs(2)] {
        let mut node = Node::rebalancing(&[20, 20], 1);
        node.drain(&[1]);
        node.run_for(lasts);
        assert_eq!(node.count(apiserver(1)), 0);
        node.drain(&[]);
        node.run_for(secs(400));
        assert!((14..=26).contains(&node.count(apiserver(1))), "{lasts:?}");
    }
}

#[test]
fn connections_leave_the_load_balancer_and_a_far_apiserver() {
    let (mut harness, load_balancer) = Harness::with_apiservers(2, 1).with_load_balancer();
    harness.set_round_trip(apiserver(2), ms(40));
    harness.set_connections(load_balancer, 0);
    harness.handle(Event::Rebalance(true));
    let mut node = Node::of(harness);
    node.connect(apiserver(1), 3);
    node.run_for(secs(400));
    node.connect(apiserver(2), 3);
    node.connect(load_balancer, 3);
    node.run_for(secs(250));
    assert_eq!((node.count(apiserver(1)), node.moved.len()), (9, 6));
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

#[test]
fn a_worse_health_state_a_401_or_a_403_alone_moves_nothing() {
    for code in [401, 403, 429, 500] {
        let mut node = Node::rebalancing(&[10, 10, 10], 1);
        node.harness.set_server(apiserver(1), Server::Status(code));
        node.run_for(secs(600));
        assert_eq!(node.moved.len(), 0, "{code}");
    }
}

#[test]
fn a_stall_of_all_apiservers_causes_no_rebalancing() {
    let mut node = Node::rebalancing(&[10, 10, 10], 1);
    for (code, lasts) in [(500, secs(20)), (200, secs(600))] {
        for n in 1..=3 {
            node.harness.set_server(apiserver(n), Server::Status(code));
        }
        node.run_for(lasts);
    }
    assert_eq!(node.moved.len(), 0);
}

#[test]
fn a_drain_moves_nothing_from_an_unready_apiserver_to_a_starting_one() {
    let mut node = Node::with(&[5, 0], 1);
    node.harness.set_server(apiserver(1), Server::Status(429));
    node.harness.set_server(apiserver(2), Server::Status(403));
    node.run_for(secs(5));
    node.drain(&[1]);
    node.run_for(secs(60));
    assert_eq!(node.moved.len(), 0);
}

#[test]
fn a_pause_of_an_apiserver_causes_no_rebalancing() {
    let mut node = Node::rebalancing(&[10, 10, 10], 1);
    node.harness.set_server(
        apiserver(1),
        Server::PausedUntil(node.harness.now + secs(3)),
    );
    node.run_for(ms(2_900));
    assert_eq!(node.harness.best().len(), 2);
    node.run_for(secs(600));
    assert_eq!(node.moved.len(), 0);
}

#[test]
fn reports_of_other_nodes_cause_no_rebalancing() {
    let mut node = Node::rebalancing(&[10, 10, 10], 1);
    node.harness.handle(Event::ClusterSize(5_000));
    node.run_for(secs(100));
    let began = node.harness.now;
    node.harness.run_until(secs(70), |harness| {
        !harness.probes(apiserver(1), began).is_empty()
    });
    node.run_for(secs(1));
    // Reports count only without a recent answer, which a test cannot arrange by waiting.
    let now = node.harness.now;
    node.harness
        .engine
        .known(apiserver(1))
        .health
        .suspect(now, crate::engine::HealthReason::FailingElsewhere);
    node.harness.handle(Event::Wake);
    node.run_for(secs(6));
    assert_eq!(node.harness.best().len(), 2);
    node.run_for(secs(600));
    assert_eq!((node.harness.best().len(), node.moved.len()), (3, 0));
}
