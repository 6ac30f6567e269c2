//! Tests when the agent keeps a redirect active, using a real engine for the endpoints' health.

use super::*;
use crate::engine::Routing;
use crate::protection::redirect::{End, HeartbeatSchedule, RedirectState, Situation};
use crate::protection::redirect::{HEARTBEAT_INTERVAL, REDIRECT_HOLD_DOWN};

/// A worker with one apiserver and a load balancer, and one redirect.
struct Node {
    harness: Harness,
    schedule: HeartbeatSchedule,
    /// The value of `harness.now` when `schedule` was created. `schedule` counts time from there,
    /// as its [`Moment::START`].
    started: Moment,
    usage: usize,
    is_local: bool,
    has_rules: bool,
}

impl Node {
    fn new(schedule: HeartbeatSchedule) -> Node {
        let harness = Harness::new(&[1]);
        Node {
            started: harness.now,
            harness,
            schedule,
            usage: 0,
            is_local: false,
            has_rules: true,
        }
    }

    fn host() -> Node {
        Node::new(HeartbeatSchedule::new(apiserver(LOAD_BALANCER), false))
    }

    /// Sets the apiserver's behaviour, and runs until the redirect has this state.
    fn run_until(&mut self, server: Server, state: RedirectState) {
        self.harness.set(1, server);
        assert!((0..120).any(|_| self.state_after(HEARTBEAT_INTERVAL) == state));
    }

    /// Returns the times of the heartbeats, counted from the call.
    fn run_for(&mut self, duration: Duration) -> Vec<Duration> {
        let (start, mut sent) = (self.harness.now, Vec::new());
        while self.harness.now < start + duration {
            self.harness.run_for(HEARTBEAT_INTERVAL);
            if self.tick(&self.harness.routing().clone()) {
                sent.push(self.harness.now.since(start));
            }
        }
        sent
    }

    /// Returns whether a heartbeat was sent.
    fn tick(&mut self, routing: &Routing) -> bool {
        let situation = Situation {
            is_stopping: false,
            has_listener: true,
            is_local: self.is_local,
            routing,
            usage: self.usage,
        };
        let now = Moment::START + self.harness.now.since(self.started);
        let is_due = self.schedule.handle_tick(now, &situation);
        if is_due {
            self.schedule.handle_heartbeat(now, self.has_rules);
        }
        is_due
    }

    fn state_after(&mut self, duration: Duration) -> RedirectState {
        self.run_for(duration);
        self.schedule.state()
    }
}

#[test]
fn a_redirect_pauses_while_only_the_load_balancer_answers() {
    let mut node = Node::host();
    assert_eq!(node.run_for(secs(5)).len(), 10);
    node.harness.set(1, Server::Status(500));
    node.harness.handle(Event::ClientFailed(apiserver(1)));
    assert_eq!(node.state_after(secs(10)), RedirectState::Active);
    node.harness.set(1, Server::Silent);
    assert_eq!(node.state_after(secs(10)), RedirectState::NoApiserver);
    assert!(node.harness.routing().has_answering_upstream());
    assert_eq!(node.run_for(secs(60)).len(), 0);
}

#[test]
fn a_redirect_outlasts_8_s_without_a_network_but_not_20_s() {
    let mut node = Node::host();
    node.run_for(secs(5));
    for (gap, has_expired) in [(8, false), (20, true)] {
        node.harness.is_cut_off = true;
        node.run_for(secs(gap));
        node.harness.is_cut_off = false;
        node.run_for(secs(10));
        assert_eq!(!node.schedule.is_stable(), has_expired, "{gap} s");
    }
}

#[test]
fn a_load_balancer_on_this_node_is_not_redirected() {
    let mut node = Node::host();
    node.is_local = true;
    assert_eq!(node.state_after(secs(1)), RedirectState::Local);
}

#[test]
fn a_redirect_without_capacity_is_held_down() {
    let mut node = Node::host();
    node.usage = 99;
    assert_eq!(node.state_after(secs(1)), RedirectState::Active);
    node.usage = 100;
    assert_eq!(node.run_for(secs(1)).len(), 0);
    node.usage = 0;
    assert_eq!(node.state_after(secs(1)), RedirectState::NoCapacity);
    let first = node.run_for(secs(90))[0];
    assert_eq!(secs(1) + first, REDIRECT_HOLD_DOWN);
}

#[test]
fn failing_heartbeats_are_reported_and_slow_down() {
    let mut node = Node::host();
    node.run_for(secs(1));
    node.has_rules = false;
    assert_eq!(node.state_after(secs(1)), RedirectState::Active);
    assert_eq!(node.state_after(secs(1)), RedirectState::NoHeartbeat);
    node.run_for(secs(30));
    assert_eq!(node.run_for(secs(80)).len(), 10);
    node.has_rules = true;
    assert_eq!(node.state_after(secs(8)), RedirectState::Active);
    assert_eq!(node.run_for(secs(5)).len(), 10);
}

#[test]
fn after_any_expiry_the_redirect_returns_at_once_and_is_stable_later() {
    let causes: [fn(&mut Node); 3] = [
        |stalled| {
            stalled.harness.run_for(secs(3));
        },
        |flushed| {
            flushed.has_rules = false;
            flushed.run_for(secs(1));
            flushed.has_rules = true;
        },
        |cut_off| {
            cut_off.run_until(Server::Silent, RedirectState::NoApiserver);
            cut_off.run_for(secs(40));
            cut_off.run_until(Server::Status(200), RedirectState::Active);
        },
    ];
    for expire in causes {
        let mut node = Node::host();
        node.run_for(secs(1));
        assert!(node.schedule.is_stable());
        for _ in 0..3 {
            expire(&mut node);
            assert_eq!(node.run_for(secs(28)).len(), 56);
            assert!(!node.schedule.is_stable());
        }
        node.run_for(secs(3));
        assert!(node.schedule.is_stable());

        expire(&mut node);
        node.harness.set(LOAD_BALANCER, Server::Silent);
        node.run_for(secs(8));
        assert!(node.schedule.is_stable());
    }
}

#[test]
fn the_first_apiserver_after_a_start_is_used_at_once() {
    let mut node = Node::host();
    node.harness.set(1, Server::Silent);
    node.harness.run_for(secs(10));
    assert_eq!(node.state_after(secs(10)), RedirectState::NoApiserver);
    node.harness.set(1, Server::Status(200));
    node.harness.run_for(secs(10));
    assert_eq!(node.run_for(secs(1)).len(), 2);
}

#[test]
fn a_gap_that_the_kernel_bridges_starts_no_hold_down() {
    let mut node = Node::host();
    node.run_for(secs(1));
    let mut only_load_balancer = node.harness.routing().clone();
    only_load_balancer
        .upstreams
        .retain(|upstream| upstream.endpoint == apiserver(LOAD_BALANCER));
    for _ in 0..2 {
        node.harness.run_for(HEARTBEAT_INTERVAL);
        assert!(!node.tick(&only_load_balancer));
    }
    assert_eq!(node.run_for(secs(1)).len(), 2);
}

#[test]
fn a_crash_holds_the_redirect_down() {
    let mut node = Node::new(HeartbeatSchedule::new(apiserver(LOAD_BALANCER), true));
    assert_eq!(node.run_for(secs(40))[0], REDIRECT_HOLD_DOWN);
}

#[test]
fn a_dead_load_balancer_ends_the_hold_down_for_good() {
    let mut node = Node::new(HeartbeatSchedule::new(apiserver(LOAD_BALANCER), true));
    assert_eq!(node.state_after(secs(5)), RedirectState::HeldDown);
    node.harness.set(LOAD_BALANCER, Server::Silent);
    assert_eq!(node.state_after(secs(8)), RedirectState::Active);
    node.harness.set(LOAD_BALANCER, Server::Status(200));
    assert_eq!(node.run_for(secs(30)).len(), 60);
}

#[test]
fn a_full_agent_takes_its_clients_back_when_the_load_balancer_fails() {
    let mut node = Node::host();
    node.usage = 100;
    assert_eq!(node.state_after(secs(5)), RedirectState::NoCapacity);
    node.harness.set(LOAD_BALANCER, Server::Silent);
    assert_eq!(node.state_after(secs(6)), RedirectState::Active);
    assert_eq!(node.run_for(secs(30)).len(), 60);
}

#[test]
fn the_end_of_a_redirect_has_its_cause() {
    let cause_after = |fault: fn(&mut Node)| {
        let mut node = Node::host();
        node.run_until(Server::Status(200), RedirectState::Active);
        fault(&mut node);
        for _ in 0..60 {
            let before = node.schedule.state();
            node.harness.run_for(HEARTBEAT_INTERVAL);
            node.tick(&node.harness.routing().clone());
            if node.schedule.has_expired() {
                return Some(node.schedule.cause_of_end(before));
            }
        }
        None
    };
    let without_apiserver = End::OnPurpose(RedirectState::NoApiserver);
    assert_eq!(
        cause_after(|node| node.harness.set(1, Server::Silent)),
        Some(without_apiserver)
    );
    assert_eq!(
        cause_after(|node| node.has_rules = false),
        Some(End::Undelivered)
    );
    assert_eq!(cause_after(|_| {}), None);
}
