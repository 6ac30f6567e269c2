//! Tests what the engine tells the operator.

use super::*;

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
fn a_load_balancer_is_not_called_down_for_a_silent_apiserver_behind_it() {
    for (load_balancer, first, state) in [
        (Server::Hung, Server::Silent, HealthState::Suspect),
        (Server::Hung, Server::Hung, HealthState::Suspect),
        (Server::Hung, Server::Status(200), HealthState::Down),
        (Server::Silent, Server::Silent, HealthState::Down),
        (Server::Refusing, Server::Silent, HealthState::Down),
    ] {
        let mut node = Harness::new(&[1, 2]);
        node.set(1, first);
        node.set(LOAD_BALANCER, load_balancer);
        node.run_for(secs(15));
        let found = node.explanation(LOAD_BALANCER).state;
        assert_eq!(found, state, "{load_balancer:?} before {first:?}");
    }
}

#[test]
fn the_reason_for_a_recovery_is_not_the_fault_that_has_ended() {
    let mut node = Harness::new(&[1, 2]);
    node.set(1, Server::Hung);
    node.run_for(secs(20));
    node.effects.clear();
    node.set(1, Server::Status(200));
    node.run_for(secs(20));
    let reason = node.effects.iter().find_map(|(_, effect)| match effect {
        Effect::Notice(Notice::HealthSettled { reason, .. }) => Some(reason.as_str()),
        _ => None,
    });
    assert_eq!(reason, Some("passes its health check"));
}

#[test]
fn an_apiserver_that_is_off_or_hangs_excuses_a_load_balancer_only_for_a_while() {
    for fault in [Server::Silent, Server::Hung] {
        let mut node = Harness::new(&[1, 2]);
        node.set(1, Server::Refusing);
        node.run_for(secs(3));
        node.set(1, fault);
        node.set(LOAD_BALANCER, Server::Hung);
        node.run_for(secs(15));
        assert_eq!(node.explanation(LOAD_BALANCER).state, HealthState::Suspect);
        node.run_for(secs(300));
        assert_eq!(node.explanation(LOAD_BALANCER).state, HealthState::Down);
    }
}
