//! When a redirect gets heartbeats. The routing comes from the engine.

use super::*;
use crate::engine::redirect::{RedirectState, Schedule, Situation};

/// A worker with one apiserver and a load balancer, and one redirect.
struct Node {
    harness: Harness,
    schedule: Schedule,
    usage: usize,
    is_local: bool,
    has_rules: bool,
}

impl Node {
    fn new(schedule: Schedule) -> Node {
        Node {
            harness: Harness::with_apiservers(1, 1).with_load_balancer().0,
            schedule,
            usage: 0,
            is_local: false,
            has_rules: true,
        }
    }

    fn host() -> Node {
        Node::new(Schedule::new(Some(apiserver(9))))
    }

    fn pods() -> Node {
        Node::new(Schedule::new(None))
    }

    /// Returns the times of the heartbeats, counted from the call.
    fn run_for(&mut self, duration: Duration) -> Vec<Duration> {
        let (start, mut sent) = (self.harness.now, Vec::new());
        while self.harness.now < start + duration {
            self.harness.run_for(policy::HEARTBEAT_INTERVAL);
            let situation = Situation {
                is_stopping: false,
                has_listener: true,
                is_local: self.is_local,
                routing: &self.harness.engine.routing,
                usage: self.usage,
            };
            let now = self.harness.now;
            if self.schedule.handle_beat(now, &situation) {
                self.schedule.handle_heartbeat(now, self.has_rules);
                sent.push(now.since(start));
            }
        }
        sent
    }

    fn state_after(&mut self, duration: Duration) -> RedirectState {
        self.run_for(duration);
        self.schedule.state()
    }
}

#[test]
fn a_redirect_rests_while_only_the_load_balancer_answers() {
    let mut node = Node::host();
    assert_eq!(node.run_for(secs(5)).len(), 10);
    node.harness.set_server(apiserver(1), Server::Status(500));
    assert_eq!(node.state_after(secs(10)), RedirectState::Active);
    node.harness.set_server(apiserver(1), Server::Silent);
    assert_eq!(node.state_after(secs(10)), RedirectState::NoApiserver);
    assert!(node.harness.engine.routing.has_available_upstream());
    assert_eq!(node.run_for(secs(60)).len(), 0);
}

#[test]
fn a_load_balancer_on_this_node_is_not_redirected() {
    // kube-proxy in IPVS mode gives each node the ClusterIP.
    for (mut node, state) in [
        (Node::host(), RedirectState::Local),
        (Node::pods(), RedirectState::Active),
    ] {
        node.is_local = true;
        assert_eq!(node.state_after(secs(1)), state);
    }
}

#[test]
fn a_redirect_without_room_is_held_down_and_pods_yield_first() {
    for (mut node, limit) in [(Node::host(), 100), (Node::pods(), 50)] {
        node.usage = limit - 1;
        assert_eq!(node.state_after(secs(1)), RedirectState::Active);
        node.usage = limit;
        assert_eq!(node.run_for(secs(1)).len(), 0);
        node.usage = 0;
        assert_eq!(node.state_after(secs(1)), RedirectState::NoRoom);
        let first = node.run_for(secs(90))[0];
        assert_eq!(secs(1) + first, policy::REDIRECT_HOLD_DOWN);
    }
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
