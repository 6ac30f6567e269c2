//! Tests when failover resets connections, and how many TLS handshakes the health checks cost.

use super::*;

/// The maximum failover time that prismesh promises.
pub(super) const FAILOVER_TIME: Duration = Duration::from_secs(8);

#[test]
fn the_proxy_and_the_pods_leave_a_dead_apiserver_together() {
    for fault in [Server::Hung, Server::Silent, Server::Rejecting] {
        let mut node = Harness::new(&[1, 2]);
        node.set(1, fault);
        node.run_for(FAILOVER_TIME);
        let (at, reason) = node.first_eviction().unwrap();
        assert_eq!(reason, ResetReason::Dead);
        let of_pods = node.effects.iter().find_map(|(at, effect)| match effect {
            Effect::UpdatePodOrders(orders) if !orders.evicted.is_empty() => Some((*at, orders)),
            _ => None,
        });
        let (pods_at, orders) = of_pods.unwrap();
        assert_eq!((pods_at, &orders.targets), (at, &[apiserver(2)].into()));
    }
}

#[test]
fn a_hang_evicts_nothing_without_a_ready_reference() {
    for other in [Server::Hung, Server::Status(500), Server::Refusing] {
        let mut node = Harness::unstarted(&[1, 2]);
        node.set(2, other);
        node.run_for(secs(60));
        node.set(1, Server::Hung);
        // It has led to the only ready apiserver.
        node.set(LOAD_BALANCER, Server::Hung);
        node.run_for(secs(60));
        let leaves =
            |effect: &Effect| matches!(effect, Effect::Reset(from, _) if *from == apiserver(1));
        assert_eq!(node.count(leaves), 0, "{other:?}");
    }
}

#[test]
fn with_evictions_off_they_are_logged_and_new_connections_fail_over() {
    let mut node = Harness::new(&[1, 2]);
    node.configuration.evicts = false;
    node.configure(Source::Service, &[1, 2]);
    node.set(1, Server::Hung);
    node.run_for(secs(30));
    let is_logged = |effect: &Effect| {
        matches!(
            effect,
            Effect::Notice(Notice::EvictionBegan {
                held_by: Some(Hold::Setting),
                ..
            })
        )
    };
    assert_eq!((node.first_eviction(), node.count(is_logged)), (None, 1));
    assert!(node.engine.routing.preferred().eq([apiserver(2)]));
    let orders = &node.engine.pod_orders;
    assert!(orders.evicted.is_empty() && orders.avoided.contains(&apiserver(1)));
}

#[test]
fn a_pause_of_this_node_makes_no_ping_late() {
    let mut node = Harness::new(&[1, 2]);
    for _ in 0..10 {
        // Freeze the node just after it sends its pings. On resuming, its timer fires before it
        // reads the answers.
        node.run_for(node.engine.next_deadline().since(node.now));
        node.now += secs(7);
        node.handle(Event::Wake);
        node.run_for(secs(1));
    }
    let is_news = |(at, effect): &(Moment, Effect)| {
        *at > Moment::START + secs(60)
            && matches!(effect, Effect::Notice(Notice::HealthChanged { .. }))
    };
    assert!(!node.effects.iter().any(is_news));
}

#[test]
fn a_gap_in_the_network_does_not_delay_the_next_failover() {
    let mut node = Harness::new(&[1, 2]);
    node.is_cut_off = true;
    node.run_for(secs(3));
    node.is_cut_off = false;
    node.run_for(secs(1));
    assert_eq!(node.first_eviction(), None);
    node.set(1, Server::Hung);
    node.run_for(FAILOVER_TIME);
    assert!(node.first_eviction().is_some());
}

#[test]
fn the_apiserver_that_returns_last_after_a_gap_is_not_dead() {
    // After this node's network outage, apiserver 2 answers at once, and apiserver 1 does not.
    // `Rejecting` models an apiserver that closed its port during the outage: it refuses new
    // connections, while its open ones still wait for a TCP retransmission.
    for (late, lasts) in [(Server::Silent, secs(3)), (Server::Rejecting, secs(20))] {
        let mut node = Harness::new(&[1, 2]);
        node.is_cut_off = true;
        node.run_for(secs(30));
        node.is_cut_off = false;
        node.set(1, late);
        node.run_for(lasts);
        let is_dead = |effect: &Effect| matches!(effect, Effect::Reset(_, ResetOrder::Evict(eviction)) if eviction.reason == ResetReason::Dead);
        assert_eq!(node.count(is_dead), 0, "{late:?}");
    }
}

#[test]
fn a_restart_during_a_gap_makes_no_apiserver_look_dead_afterwards() {
    for rest_of_gap in 10..30 {
        let mut old = Harness::new(&[1, 2, 3]);
        old.is_cut_off = true;
        old.run_for(secs(10));
        let mut new = Harness::unstarted(&[]);
        new.is_cut_off = true;
        new.handle(Event::Inherited(old.engine.histories()));
        new.configure(Source::Service, &[1, 2, 3]);
        new.run_for(secs(rest_of_gap));
        new.is_cut_off = false;
        new.run_for(secs(15));
        let is_dead = |effect: &Effect| matches!(effect, Effect::Reset(_, ResetOrder::Evict(eviction)) if eviction.reason == ResetReason::Dead);
        assert_eq!(new.count(is_dead), 0, "{rest_of_gap} s");
    }
}

#[test]
fn pods_are_evicted_without_a_target_only_when_the_node_is_cut_off() {
    let mut node = Harness::new(&[1, 2]);
    node.is_cut_off = true;
    node.run_for(secs(5));
    assert_eq!(node.engine.pod_orders, PodOrders::default());
    node.run_for(secs(3));
    let orders = &node.engine.pod_orders;
    assert_eq!((orders.evicted.len(), orders.targets.len()), (2, 0));
}

#[test]
fn the_next_agent_continues_a_hang_where_the_previous_one_stopped() {
    for fault in [Server::Hung, Server::Silent] {
        let mut old = Harness::new(&[1, 2]);
        old.set(1, fault);
        old.run_for(secs(4));
        let mut new = Harness::unstarted(&[]);
        new.set(1, fault);
        new.handle(Event::Inherited(old.engine.histories()));
        new.configure(Source::Service, &[1, 2]);
        new.run_for(secs(4));
        assert!(new.first_eviction().is_some(), "{fault:?}");
    }
}

#[test]
fn without_http2_a_hang_is_still_found() {
    let mut node = Harness::unstarted(&[]);
    node.set(1, Server::WithoutHttp2);
    node.set(2, Server::WithoutHttp2);
    node.configure(Source::Service, &[1, 2]);
    node.run_for(secs(60));
    assert!(node.engine.explain()[0].lacks_http2);
    node.set(1, Server::Hung);
    node.run_for(secs(30));
    assert!(node.first_eviction().is_some());
}

/// Any local user can make client connections fail. Such failures must cause neither a flood of
/// health probes nor a failover.
#[test]
fn failures_of_clients_cause_few_handshakes_and_no_eviction() {
    let mut node = Harness::new(&[1, 2]);
    node.effects.clear();
    for _ in 0..6_000 {
        node.handle(Event::ClientFailed(apiserver(1)));
        node.run_for(Duration::from_millis(10));
    }
    let handshakes = node.handshakes(1);
    assert!((3..=10).contains(&handshakes), "{handshakes}");
    assert_eq!(node.first_eviction(), None);
}

#[test]
fn the_same_events_give_the_same_effects() {
    let [first, second] = [(); 2].map(|()| {
        let mut node = Harness::new(&[1, 2, 3]);
        node.set(1, Server::Silent);
        node.run_for(secs(200));
        node.effects
    });
    assert_eq!(first, second);
}

#[test]
fn slow_apiservers_still_rank_above_the_load_balancer_and_an_unready_apiserver() {
    let mut node = Harness::unstarted(&[1, 2, 3]);
    node.set(1, Server::Lossy);
    node.set(2, Server::Lossy);
    node.set(3, Server::Status(500));
    node.run_for(secs(20));
    assert!(node.engine.routing.preferred().eq([1, 2].map(apiserver)));
    assert_eq!(node.engine.pod_orders.targets, [1, 2].map(apiserver).into());

    node.set(2, Server::Status(200));
    node.run_for(secs(20));
    assert!(node.engine.routing.preferred().eq([apiserver(2)]));
    assert_eq!(node.engine.pod_orders.targets, [apiserver(2)].into());
}

#[test]
fn loss_on_the_link_of_a_control_plane_node_evicts_nothing() {
    let mut node = Harness::unstarted(&[1, 2, 3]);
    node.configure(Source::Local, &[1]);
    node.run_for(secs(60));
    for remote in [2, 3, LOAD_BALANCER] {
        node.set(remote, Server::Lossy);
    }
    node.run_for(secs(60));
    assert_eq!(node.first_eviction(), None);
}

#[test]
fn a_cut_off_node_spares_the_connections_that_already_work_again() {
    let mut node = Harness::new(&[1, 2]);
    node.is_cut_off = true;
    node.run_for(FAILOVER_TIME);
    let evicted = &node.engine.pod_orders.evicted;
    assert!(!evicted.is_empty() && evicted.values().all(|quiet| !quiet.is_zero()));
}

#[test]
fn without_gossip_a_hang_finds_an_apiserver_that_has_just_become_ready() {
    for wait in 120..150 {
        let mut node = Harness::unstarted(&[1, 2]);
        node.set(2, Server::Status(500));
        node.run_for(secs(wait));
        node.set(2, Server::Status(200));
        node.set(1, Server::Hung);
        node.run_for(FAILOVER_TIME);
        assert!(node.first_eviction().is_some(), "after {wait} s");
    }
}

#[test]
fn an_apiserver_that_leaves_the_service_to_shut_down_keeps_its_connections() {
    let mut node = Harness::new(&[1, 2]);
    // Its shutdown does not change which apiserver is preferred.
    node.configure(Source::Local, &[2]);
    node.run_for(secs(600));
    node.announce(1, ApiserverState::NotReady);
    node.set(1, Server::Status(500));
    node.handle(Event::Connections([(apiserver(1), 3)].into()));
    node.configuration.rebalance_after = None;
    node.configure(Source::Departed, &[1]);
    node.configure(Source::Service, &[2]);
    node.run_for(secs(180));
    assert_eq!(node.count(|effect| matches!(effect, Effect::Reset(..))), 0);
}

#[test]
fn an_overdue_ping_postpones_the_next_handshake_only_in_a_long_hang() {
    let is_handshake = |effect: &Effect| matches!(effect, Effect::Ping(to, PingOrder::Connect(_)) if *to == apiserver(1));
    let mut healthy = Harness::new(&[1]);
    healthy.run_for(secs(30));
    let mut handshakes = healthy
        .effects
        .iter()
        .filter(|(_, effect)| is_handshake(effect));
    let (due, _) = handshakes.nth(1).unwrap();
    for (silence, handshakes) in [(4, 2), (15, 1)] {
        let mut node = Harness::unstarted(&[1]);
        node.run_for(due.since(Moment::START + secs(silence)));
        node.set(1, Server::Hung);
        node.run_for(secs(silence + 1));
        assert_eq!(node.count(is_handshake), handshakes, "after {silence} s");
    }
}

#[test]
fn a_session_without_http2_is_reset_only_after_30_seconds() {
    let ends_sessions = |node: &Harness| {
        let mut evictions = node.evictions();
        evictions.any(|(_, eviction)| eviction.quiet_time_of_others.is_some())
    };
    for fault in [Server::Hung, Server::Silent] {
        let mut node = Harness::new(&[1, 2]);
        node.set(1, fault);
        node.run_for(secs(29));
        assert!(node.first_eviction().is_some() && !ends_sessions(&node));
        node.run_for(secs(4));
        assert!(ends_sessions(&node), "{fault:?}");
    }
}

#[test]
fn sessions_also_leave_dead_apiservers_for_a_working_load_balancer() {
    let ends_sessions = |node: &Harness| {
        let mut evictions = node.evictions();
        evictions.any(|(_, eviction)| eviction.quiet_time_of_others.is_some())
    };
    for fault in [Server::Hung, Server::Silent] {
        for (load_balancer, works) in [
            (Server::Status(200), true),
            (Server::Refusing, false),
            (fault, false),
        ] {
            let mut node = Harness::new(&[1, 2]);
            node.set(1, fault);
            node.set(2, fault);
            node.set(LOAD_BALANCER, load_balancer);
            node.run_for(secs(29));
            assert!(!ends_sessions(&node));
            node.run_for(secs(4));
            assert_eq!(ends_sessions(&node), works, "{fault:?}, {load_balancer:?}");
        }
    }
}

#[test]
fn clients_leave_an_apiserver_that_answers_only_pings() {
    let mut node = Harness::unstarted(&[1, 2]);
    node.configure(Source::Local, &[1]);
    node.announce(2, ApiserverState::Ready);
    node.run_for(secs(60));
    node.set(1, Server::Stuck);
    node.run_for(secs(9));
    let (_, eviction) = node.evictions().next().unwrap();
    assert_eq!(eviction.reason, ResetReason::Degraded);
    assert_eq!(eviction.quiet_time_of_http2, Duration::ZERO);
    assert_eq!(eviction.quiet_time_of_others, None);
    let mut all = node.engine.explain().into_iter();
    let reason = all
        .find(|known| known.endpoint == apiserver(1))
        .unwrap()
        .reason;
    assert!(reason.contains("no answer"), "{reason}");
}

#[test]
fn a_silent_readyz_evicts_only_beside_one_that_was_ready_for_long() {
    let mut node = Harness::unstarted(&[1, 2]);
    node.configure(Source::Local, &[1]);
    node.announce(2, ApiserverState::Ready);
    node.run_for(secs(60));
    // Both stall, and the other node notices that a second later.
    node.set(1, Server::Stuck);
    node.set(2, Server::Stuck);
    node.run_for(Duration::from_millis(6_100));
    node.announce(2, ApiserverState::NotReady);
    node.run_for(secs(10));
    node.set(2, Server::Status(200));
    node.announce(2, ApiserverState::Ready);
    node.run_for(secs(29));
    assert_eq!(node.first_eviction(), None);
    node.run_for(secs(3));
    assert!(node.first_eviction().is_some());
}

#[test]
fn dropped_flows_are_reset_although_new_connections_work() {
    let mut node = Harness::new(&[1, 2]);
    node.dropped_flows = [1, 2, LOAD_BALANCER].map(apiserver).into();
    node.run_for(FAILOVER_TIME);
    let evictions: Vec<_> = node.evictions().collect();
    assert_eq!(evictions.len(), 3);
    for (_, eviction) in evictions {
        assert_eq!(eviction.reason, ResetReason::CutOff);
        assert!(!eviction.quiet_time_of_http2.is_zero());
        assert_eq!(eviction.quiet_time_of_others, None);
    }
    let evicts_pods = |effect: &Effect| matches!(effect, Effect::UpdatePodOrders(orders) if orders.evicted.len() == 2);
    assert_eq!(node.count(evicts_pods), 1);

    // The clients' new connections must not be reset when they are idle for some seconds.
    node.run_for(secs(2));
    node.effects.clear();
    node.run_for(secs(60));
    assert_eq!(node.first_eviction(), None);
}

#[test]
fn clients_are_not_evicted_if_they_would_come_back() {
    for (fault, other) in [
        (Server::Lossy, Server::Status(403)),
        (Server::Lossy, Server::Expired),
        (Server::Hung, Server::Expired),
    ] {
        let mut node = Harness::unstarted(&[]);
        node.set(2, other);
        node.configure(Source::Service, &[1, 2]);
        node.run_for(secs(60));
        node.set(1, fault);
        node.set(LOAD_BALANCER, fault);
        node.run_for(secs(60));
        assert_eq!(node.first_eviction(), None, "{fault:?} beside {other:?}");
    }
}

#[test]
fn without_gossip_an_apiserver_that_recovers_during_a_hang_is_found() {
    for wait in 120..150 {
        let mut node = Harness::unstarted(&[1, 2]);
        node.set(2, Server::Status(500));
        node.run_for(secs(wait));
        node.set(1, Server::Hung);
        node.run_for(secs(3));
        node.set(2, Server::Status(200));
        node.run_for(FAILOVER_TIME - secs(3));
        assert!(node.first_eviction().is_some(), "after {wait} s");
    }
}

#[test]
fn a_close_after_the_handshake_counts_against_the_ceiling() {
    let mut node = Harness::unstarted(&[1, 2]);
    node.set(1, Server::Closing);
    node.run_for(secs(60));
    assert!(node.handshakes(1) <= 10, "{}", node.handshakes(1));
}

#[test]
fn a_short_failure_of_the_others_readyz_does_not_keep_clients_on_a_slow_one() {
    let mut node = Harness::new(&[1, 2]);
    node.announce(2, ApiserverState::NotReady);
    node.announce(2, ApiserverState::Ready);
    node.set(1, Server::Lossy);
    node.run_for(FAILOVER_TIME);
    assert!(node.first_eviction().is_some());
}

/// A node that has just evicted its first apiserver for lost etcd, when the second begins to hang.
fn node_with_hang_after_eviction() -> Harness {
    let mut node = Harness::new(&[1, 2]);
    node.announce(2, ApiserverState::Ready);
    node.set(1, Server::WithoutEtcd);
    node.announce(1, ApiserverState::WithoutEtcd);
    node.run_for(secs(3));
    assert!(node.first_eviction().is_some());
    node.set(2, Server::Hung);
    node
}

#[test]
fn evicted_clients_wait_out_a_pause_of_the_apiserver_that_has_etcd() {
    let mut node = node_with_hang_after_eviction();
    for tenth in 0..30 {
        node.run_for(Duration::from_millis(100));
        assert!(!node.eligible().contains(&1), "after {tenth} tenths");
        if tenth < 20 {
            assert_eq!(node.engine.pod_orders.targets, [apiserver(2)].into());
        }
    }
    node.run_for(secs(5));
    assert!(node.eligible().contains(&1), "the hang is no pause");
}

#[test]
fn an_evicted_apiserver_gets_clients_as_soon_as_it_has_etcd_again() {
    let mut node = node_with_hang_after_eviction();
    node.set(1, Server::Status(200));
    node.announce(1, ApiserverState::Ready);
    assert!(node.eligible().contains(&1));
}

#[test]
fn a_silent_apiserver_excuses_the_load_balancer_only_while_that_sends_acks() {
    for (fault, is_evicted) in [(Server::Hung, false), (Server::Silent, true)] {
        let mut node = Harness::new(&[1, 2]);
        node.set(1, Server::Hung);
        node.set(LOAD_BALANCER, fault);
        node.run_for(secs(6));
        let is_of_load_balancer = |effect: &Effect| matches!(effect, Effect::Reset(endpoint, ResetOrder::Evict(_)) if *endpoint == apiserver(LOAD_BALANCER));
        assert_eq!(node.count(is_of_load_balancer) > 0, is_evicted, "{fault:?}");
    }
}
