//! Tests the verdict on the engine's endpoints.

use super::*;
use crate::protection::verdict::{Facts, judge};

impl Harness {
    fn verdict(&self) -> String {
        let facts = Facts {
            endpoints: &self.engine.explain(),
            ..Facts::default()
        };
        judge(facts).to_string()
    }

    fn verdict_as_holder_of_the_vip(&self) -> String {
        let facts = Facts {
            endpoints: &self.engine.explain(),
            held_addresses: vec![apiserver(LOAD_BALANCER).addr()],
            ..Facts::default()
        };
        judge(facts).to_string()
    }
}

#[test]
fn a_node_with_one_usable_apiserver_warns_after_five_minutes() {
    for fault in [Server::Silent, Server::Refusing, Server::Status(500)] {
        let mut node = Harness::unstarted(&[1, 2, 3]);
        node.set(2, fault);
        node.set(3, fault);
        node.run_for(secs(290));
        assert!(!node.verdict().contains("warning"), "{}", node.verdict());
        node.run_for(secs(20));
        let verdict = node.verdict();
        assert!(verdict.contains("nowhere to fail over to"), "{verdict}");
        assert!(verdict.contains("10.0.0.2:6443"), "{verdict}");

        node.set(2, Server::Status(200));
        node.run_for(secs(60));
        assert!(!node.verdict().contains("warning"), "{}", node.verdict());
    }
}

#[test]
fn a_single_apiserver_with_a_second_address_causes_no_warning() {
    let mut node = Harness::new(&[1]);
    node.set(2, Server::Silent);
    node.announce(2, ApiserverState::Ready);
    node.run_for(secs(400));
    assert!(!node.verdict().contains("warning"), "{}", node.verdict());
}

#[test]
fn unsigned_addresses_are_named_and_degrade_a_node_that_has_no_others() {
    let mut node = Harness::enabled(&[1, 2], None);
    node.list(&[1, 2, 4, 5]);
    node.run_for(secs(5));
    let named = "last resorts: 10.0.0.4:6443, 10.0.0.5:6443; if those are your apiservers";
    let verdict = node.verdict();
    assert!(
        verdict.starts_with("protected") && verdict.contains(named),
        "{verdict}"
    );

    // While the load balancer works, it gets the clients.
    for (failed, level) in [([1, 2], "unprotected"), ([LOAD_BALANCER; 2], "degraded")] {
        for number in failed {
            node.set(number, Server::Refusing);
        }
        node.run_for(secs(5));
        let verdict = node.verdict();
        let headline = verdict.lines().next().unwrap();
        assert!(
            headline.starts_with(level) && headline.contains(named),
            "{verdict}"
        );
    }

    node.announce(4, ApiserverState::Ready);
    node.announce(5, ApiserverState::Ready);
    node.run_for(secs(5));
    assert!(!node.verdict().contains("signed"), "{}", node.verdict());
}

#[test]
fn a_starting_apiserver_is_not_shown_as_ready_and_degrades_nothing() {
    let mut node = Harness::new(&[1, 2]);
    node.set(2, Server::Refusing);
    node.run_for(secs(10));
    node.set(2, Server::Status(403));
    node.run_for(secs(10));
    assert_eq!(node.explanation(2).state, HealthState::Unverified);
    assert!(!node.settled_states().ends_with(&[HealthState::Ready]));
    assert!(node.verdict().starts_with("protected"));

    node.run_for(secs(300));
    assert!(node.verdict().starts_with("degraded: readiness unknown"));
}

#[test]
fn apiservers_that_deny_probes_have_no_lasting_fault() {
    let mut node = Harness::unstarted(&[1, 2]);
    node.set(1, Server::Status(401));
    node.set(2, Server::Status(401));
    node.run_for(secs(400));
    node.set(1, Server::Hung);
    node.run_for(secs(10));
    let is_lasting = |effect: &Effect| matches!(effect, Effect::Notice(Notice::FaultLasts { .. }));
    assert_eq!(node.count(is_lasting), 0);
    assert!(!node.verdict().contains("nowhere"), "{}", node.verdict());
}

#[test]
fn a_held_address_that_is_down_for_a_minute_degrades_the_node() {
    for fault in [Server::Refusing, Server::Silent, Server::Hung] {
        let mut node = Harness::new(&[1, 2, 3]);
        node.set(LOAD_BALANCER, fault);
        node.run_for(secs(55));
        assert!(node.verdict_as_holder_of_the_vip().starts_with("protected"));
        node.run_for(secs(15));
        for _ in 0..600 {
            let verdict = node.verdict_as_holder_of_the_vip();
            assert!(verdict.starts_with("degraded"), "{fault:?}: {verdict}");
            assert!(verdict.contains("10.0.0.9:6443") && verdict.contains("IPVS"));
            node.run_for(secs(1));
        }
        // Other nodes are redirected, and stay protected.
        assert!(node.verdict().starts_with("protected"));

        node.set(LOAD_BALANCER, Server::Status(200));
        node.run_for(secs(15));
        assert!(node.verdict_as_holder_of_the_vip().starts_with("protected"));
    }
}

/// As with kube-vip, where the holder's own apiserver serves the address.
#[test]
fn a_slow_restart_behind_a_held_address_degrades_nothing() {
    let mut node = Harness::new(&[1, 2, 3]);
    for (phase, seconds) in [
        (Server::Status(500), 70),
        (Server::Refusing, 50),
        (Server::Status(500), 20),
    ] {
        node.set(LOAD_BALANCER, phase);
        for _ in 0..seconds {
            node.run_for(secs(1));
            assert!(node.verdict_as_holder_of_the_vip().starts_with("protected"));
        }
    }
}
