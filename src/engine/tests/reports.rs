//! Tests what the engine tells the operator: its notices, and the verdict on its endpoints.

use super::*;
use crate::engine::Explanation;
use crate::protection::verdict::{Facts, judge};

impl Harness {
    fn verdict(&self) -> String {
        let facts = Facts {
            endpoints: &self.engine.explain(),
            ..Facts::default()
        };
        judge(facts).to_string()
    }

    fn explanation(&self, number: u8) -> Explanation {
        let mut all = self.engine.explain().into_iter();
        all.find(|known| known.endpoint == apiserver(number))
            .unwrap()
    }

    fn settled_states(&self) -> Vec<HealthState> {
        let states = self.effects.iter().filter_map(|(_, effect)| match effect {
            Effect::Notice(Notice::HealthSettled { to, .. }) => Some(*to),
            _ => None,
        });
        states.collect()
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
fn lost_etcd_is_named_before_the_missing_entry_in_the_service() {
    let mut node = Harness::new(&[1, 2]);
    node.announce(2, ApiserverState::WithoutEtcd);
    node.configure(Source::Service, &[1]);
    let reason = node.explanation(2).reason;
    assert!(reason.starts_with("its check of etcd fails"), "{reason}");
    assert!(reason.contains("does not list it"), "{reason}");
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
fn a_flap_below_a_second_does_not_settle() {
    let mut node = Harness::new(&[1, 2]);
    node.effects.clear();
    for _ in 0..30 {
        node.announce(1, ApiserverState::NotReady);
        node.run_for(Duration::from_millis(900));
        node.announce(1, ApiserverState::Ready);
        node.run_for(secs(2));
    }
    assert_eq!(node.settled_states(), []);

    for status in [ApiserverState::NotReady, ApiserverState::Ready] {
        node.announce(1, status);
        node.run_for(secs(3));
    }
    let settled = [HealthState::NotReady, HealthState::Ready];
    assert_eq!(node.settled_states(), settled);
}

#[test]
fn a_restart_is_no_lasting_fault_and_a_crash_loop_is_one() {
    let is_lasting = |effect: &Effect| matches!(effect, Effect::Notice(Notice::FaultLasts { .. }));
    let mut node = Harness::new(&[1, 2]);
    for _ in 0..5 {
        node.set(1, Server::Refusing);
        node.run_for(secs(120));
        node.set(1, Server::Status(200));
        node.run_for(secs(30));
    }
    assert_eq!(node.count(is_lasting), 0);

    for _ in 0..20 {
        for state in [Server::Refusing, Server::Status(500)] {
            node.set(1, state);
            node.run_for(secs(30));
        }
    }
    assert_eq!(node.count(is_lasting), 1);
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
