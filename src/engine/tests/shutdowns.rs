//! Tests of faults that meet an apiserver while it shuts down, or has no ping connection.

use super::evictions::FAILOVER_TIME;
use super::*;

/// A node whose first apiserver closed its port `time` ago, and may still serve its old watches.
fn node_with_closed_port(time: Duration) -> Harness {
    let mut node = Harness::new(&[1, 2]);
    node.set(1, Server::Refusing);
    node.run_for(time);
    node
}

fn first_death(node: &Harness) -> Option<Moment> {
    let mut evictions = node.evictions();
    let (at, _) = evictions.find(|(_, eviction)| eviction.reason == ResetReason::Dead)?;
    Some(at)
}

#[test]
fn a_loss_of_power_is_found_at_any_time_after_the_port_has_closed() {
    for seconds in 0..60 {
        let mut node = node_with_closed_port(secs(seconds));
        node.set(1, Server::Silent);
        node.run_for(FAILOVER_TIME);
        assert!(first_death(&node).is_some(), "after {seconds} s");
        assert!(node.engine.pod_orders.evicted.contains_key(&apiserver(1)));
    }
}

#[test]
fn all_http2_connections_leave_a_closed_port_after_a_webhooks_timeout() {
    let mut node = node_with_closed_port(secs(11));
    assert_eq!(node.first_eviction(), None);
    for seconds in [2, 45] {
        node.effects.clear();
        node.run_for(secs(seconds));
        let (_, eviction) = node.evictions().last().unwrap();
        assert!(eviction.quiet_time_of_http2.is_zero());
        assert_eq!(eviction.quiet_time_of_others, None);
        assert!(node.engine.pod_orders.evicted[&apiserver(1)].is_zero());
    }

    // The apiserver has exited by now.
    node.run_for(secs(15));
    node.effects.clear();
    node.run_for(secs(600));
    assert_eq!(node.first_eviction(), None);

    node.set(1, Server::Status(200));
    node.run_for(secs(30));
    node.set(1, Server::Refusing);
    node.run_for(secs(13));
    assert!(node.first_eviction().is_some(), "at the next shutdown");
}

/// The restarted apiserver's connections work, even if this node's own dials are lost.
#[test]
fn the_eviction_ends_soon_after_the_port_has_opened_again() {
    for (then, limit) in [(Server::Status(500), 1_100), (Server::DroppingDials, 2_100)] {
        for phase in (0..1_000).step_by(100).map(Duration::from_millis) {
            let mut node = node_with_closed_port(secs(20) + phase);
            node.set(1, then);
            node.run_for(Duration::from_millis(limit));
            assert!(node.engine.pod_orders.evicted.is_empty(), "{then:?}");
            node.effects.clear();
            node.run_for(secs(2));
            assert_eq!(node.first_eviction(), None, "{then:?}");
        }
    }
}

#[test]
fn a_new_agent_process_still_tells_a_firewall_from_a_closed_port() {
    for (server, evicts) in [(Server::RefusingDials, false), (Server::Refusing, true)] {
        let mut old = Harness::new(&[1, 2]);
        old.set(1, Server::RefusingDials);
        if server == Server::RefusingDials {
            old.run_for(secs(90));
        }
        old.handle(Event::Ping(apiserver(1), PingEvent::Closed));
        old.run_for(secs(8));
        let saved = serde_json::to_string(&old.engine.histories()).unwrap();

        let mut new = Harness::unstarted(&[]);
        new.set(1, server);
        new.handle(Event::Inherited(serde_json::from_str(&saved).unwrap()));
        new.configure(Source::Local, &[1]);
        new.configure(Source::Service, &[1, 2]);
        assert!(new.engine.is_own_port_closed());
        new.run_for(secs(if evicts { 6 } else { 90 }));
        assert_eq!(new.first_eviction().is_some(), evicts, "{server:?}");
    }
}

#[test]
fn a_closed_port_evicts_only_an_apiserver_and_only_beside_a_reference() {
    for (closed, second) in [
        (1, Server::Status(500)),
        (LOAD_BALANCER, Server::Status(200)),
    ] {
        let mut node = Harness::unstarted(&[]);
        node.set(2, second);
        node.configure(Source::Service, &[1, 2]);
        node.run_for(secs(60));
        node.set(closed, Server::Refusing);
        node.run_for(secs(90));
        assert_eq!(node.first_eviction(), None, "{closed}");
    }
}

#[test]
fn a_short_gap_in_a_shutdown_makes_no_apiserver_dead() {
    for seconds in 0..60 {
        let mut node = node_with_closed_port(secs(seconds));
        node.set(1, Server::Silent);
        node.run_for(secs(3));
        node.set(1, Server::Refusing);
        node.run_for(secs(60));
        assert_eq!(first_death(&node), None, "after {seconds} s");
    }
}

#[test]
fn unanswered_dials_spare_busy_connections_and_at_first_sessions() {
    let mut node = node_with_closed_port(secs(5));
    node.set(1, Server::DroppingDials);
    let began = node.now;
    node.run_for(secs(60));
    for (at, eviction) in node.evictions() {
        assert!(!eviction.quiet_time_of_http2.is_zero());
        assert!(eviction.quiet_time_of_others.is_none() || at >= began + secs(30));
    }
    let (_, last) = node.evictions().last().unwrap();
    assert!(last.quiet_time_of_others.is_some());
}

#[test]
fn a_new_agent_finds_an_apiserver_that_has_already_lost_power() {
    let mut node = Harness::unstarted(&[]);
    node.set(1, Server::Silent);
    node.configure(Source::Service, &[1, 2]);
    node.run_for(FAILOVER_TIME + secs(1));
    assert!(node.first_eviction().is_some());
}

#[test]
fn dials_that_failed_while_pings_were_answered_evict_nothing() {
    for firewall in [Server::DroppingDials, Server::RefusingDials] {
        let mut node = Harness::new(&[1, 2]);
        node.set(1, firewall);
        node.run_for(secs(90));
        // The apiserver closes the idle connection.
        node.handle(Event::Ping(apiserver(1), PingEvent::Closed));
        node.run_for(secs(90));
        assert_eq!(node.first_eviction(), None, "{firewall:?}");
    }
}

/// Refused probes must not delay the renewal of the ping connection until the apiserver has closed it.
#[test]
fn a_firewall_that_refuses_probes_first_evicts_nothing() {
    let mut node = Harness::new(&[1, 2]);
    for round in 0..40 {
        node.effects.clear();
        node.run_for(secs(100));
        let is_connect = |effect: &Effect| matches!(effect, Effect::Ping(to, PingOrder::Connect(_)) if *to == apiserver(1));
        let mut effects = node.effects.iter();
        let (connected, _) = effects.rfind(|(_, effect)| is_connect(effect)).unwrap();
        let idle_timeout = *connected + secs(90);
        node.set(1, Server::RefusingDials);
        node.handle(Event::ClientFailed(apiserver(1)));
        node.run_for(idle_timeout.since(node.now));
        node.handle(Event::Ping(apiserver(1), PingEvent::Closed));
        node.run_for(secs(15));
        assert_eq!(node.first_eviction(), None, "round {round}");
        node.set(1, Server::Status(200));
    }
}

#[test]
fn a_probe_shows_whether_dials_failed_while_pings_were_answered() {
    for (then, is_dead) in [(Server::DroppingDials, false), (Server::Status(200), true)] {
        let mut node = Harness::unstarted(&[1, 2]);
        node.run_for(secs(5));
        node.set(1, Server::DroppingDials);
        node.handle(Event::ClientFailed(apiserver(1)));
        node.run_for(secs(3));
        node.set(1, then);
        node.run_for(secs(5));
        node.set(1, Server::DroppingDials);
        node.handle(Event::Ping(apiserver(1), PingEvent::Closed));
        node.run_for(secs(30));
        assert_eq!(first_death(&node).is_some(), is_dead, "{then:?}");
    }
}

/// An apiserver closes its client of etcd when its requests have drained, and exits within 2 s.
#[test]
fn the_etcd_check_that_fails_at_the_end_of_a_shutdown_evicts_nothing() {
    for source in [Source::Local, Source::Static] {
        let mut node = Harness::new(&[2]);
        node.configure(source, &[1]);
        node.announce(2, ApiserverState::Ready);
        for (phase, seconds) in [
            (Server::Status(200), 30),
            (Server::Status(500), 15),
            (Server::WithoutEtcd, 2),
            (Server::Refusing, 10),
        ] {
            node.set(1, phase);
            node.handle(Event::ClientFailed(apiserver(1)));
            node.run_for(secs(seconds));
        }
        assert_eq!(node.first_eviction(), None, "{source:?}");
    }
}
