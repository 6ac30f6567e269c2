//! The sequence that confirms a fault, and its time in large clusters.

use super::*;

impl Harness {
    /// For this time, the proxy reports that the first apiserver has been silent since `since`,
    /// and has answered no dial from 2 s later on.
    fn report_silence(&mut self, since: Moment, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.run_for(ms(250));
            if self.now > since + secs(2) {
                let silence = Silence {
                    since,
                    seen: self.now - ms(250),
                    unreachable_since: Some(since + secs(2)),
                    unreachable_for: self.now.since(since + secs(2)),
                    round_trip: RTT,
                };
                self.observe(apiserver(1), UpstreamEvent::FellSilent(silence));
            }
        }
    }

    /// Apiserver `n` loses etcd, and its node says so at once.
    fn lose_etcd(&mut self, n: u8) {
        self.set_server(apiserver(n), Server::WithoutEtcd(Duration::ZERO));
        self.observe(apiserver(n), UpstreamEvent::ClientWaits);
        self.owner_claims(n, ApiserverState::WithoutEtcd);
    }

    /// The node of the first apiserver claims each state for 1 s, while a client waits.
    fn flap(&mut self, states: [ApiserverState; 2]) {
        for state in states {
            self.observe(apiserver(1), UpstreamEvent::ClientWaits);
            self.owner_claims(1, state);
            self.run_for(secs(1));
        }
    }

    /// The first apiserver fails while a leader uses it, and its node claims `state` after 2.3 s.
    /// Returns the time until the last connection is reset.
    fn time_to_move_leader(&mut self, server: Server, state: ApiserverState) -> Duration {
        let fault = self.now;
        self.observe(apiserver(1), UpstreamEvent::ClientWaits);
        self.set_server(apiserver(1), server);
        self.run_for(ms(2_300));
        self.owner_claims(1, state);
        self.run_for(secs(20));
        let (when, order) = self.orders(apiserver(1), fault)[0];
        when.since(fault) + order.spread
    }
}

#[test]
fn silence_is_reset_after_5_s_at_any_size_if_another_apiserver_answers() {
    for nodes in [5, 200, 5_000] {
        let (mut harness, fault) = Harness::with_silent_apiserver(nodes, 1);
        harness.report_silence(fault, secs(6));
        let (when, order) = harness.orders(apiserver(1), fault)[0];
        assert_eq!(when.since(fault), ms(5_500), "{nodes} nodes");
        let ResetCondition::SilentSince { since, .. } = order.condition else {
            panic!("{order:?}");
        };
        assert!(since >= fault && when.since(since) >= policy::SILENCE_TIMEOUT);
        assert_ne!(harness.state(apiserver(1)), HealthState::Ready);
    }
}

#[test]
fn without_a_control_endpoint_silence_lasts_7_s_for_http_2_and_else_45_s() {
    let mut harness = Harness::with_connections(3, 1);
    let fault = harness.now;
    harness.is_cut_off = true;
    harness.report_silence(fault, secs(50));
    let (when, order) = harness.orders(apiserver(1), fault)[0];
    assert_eq!(
        (when.since(fault), order.scope),
        (secs(7), ResetScope::Http2)
    );
    let (when, _) = harness.resets_of_all(apiserver(1), fault)[0];
    assert_eq!(when.since(fault), ms(45_250));
}

#[test]
fn an_address_that_returns_just_after_another_one_keeps_its_exec() {
    for gap in (6_000..30_000).step_by(700) {
        let (mut harness, fault) = Harness::with_silent_apiserver(5, 1);
        harness.is_cut_off = true;
        harness.report_silence(fault, ms(gap));
        harness.is_cut_off = false;
        harness.report_silence(fault, secs(1));
        assert_eq!(harness.resets_of_all(apiserver(1), fault), [], "{gap} ms");
    }
}

#[test]
fn the_control_endpoint_of_an_earlier_silence_does_not_count() {
    let (mut harness, first) = Harness::with_silent_apiserver(5, 1);
    harness.report_silence(first, secs(4));
    let second = harness.now;
    harness.is_cut_off = true;
    harness.report_silence(second, secs(20));
    assert_eq!(harness.resets_of_all(apiserver(1), first), []);
}

/// A control-plane node reaches its own apiserver without a network: at the local address, at the
/// advertised address, and at a virtual address that the node holds.
#[test]
fn the_own_apiserver_is_no_control_endpoint_unless_it_is_ready() {
    let (local, advertised) = (address([127, 0, 0, 1]), apiserver(7));
    for (second, source, is_own) in [
        (local, Source::Local, true),
        (advertised, Source::Static, true),
        (apiserver(9), Source::LoadBalancer, true),
        (apiserver(2), Source::Static, false),
    ] {
        for code in [200, 401, 500] {
            let mut harness = Harness::node(EngineSettings {
                name: "cp-7".into(),
                advertised: vec![advertised],
                has_gossip: false,
                seed: 1,
                beat: Beat::default(),
            });
            for endpoint in [local, second, apiserver(1)] {
                harness.set_server(endpoint, Server::Status(code));
            }
            let remote = (apiserver(1), Source::Static);
            harness.configure(&[(local, Source::Local), (second, source), remote]);
            harness.set_connections(apiserver(1), 10);
            harness.run_for(secs(5));
            let fault = harness.now;
            harness.set_server(apiserver(1), Server::Silent);
            harness.report_silence(fault, secs(10));
            let is_reset = !harness.resets_of_all(apiserver(1), fault).is_empty();
            assert_eq!(is_reset, code == 200 || !is_own, "{code} from {second}");
        }
    }
}

#[test]
fn apiservers_that_hang_and_continue_together_keep_their_connections() {
    for phase in (0..3_000).step_by(100) {
        let mut harness = Harness::with_connections(2, 1);
        let fault = harness.now;
        let end = fault + secs(15) + ms(phase);
        harness.set_server(apiserver(1), Server::PausedUntil(end + ms(500)));
        harness.set_server(apiserver(2), Server::PausedUntil(end));
        harness.run_for(secs(30));
        assert_eq!(harness.orders(apiserver(1), fault), [], "{phase} ms");
    }
}

/// A stolen keyring can make a cluster look as large as the last of these.
#[test]
fn a_waiting_client_leaves_within_8_s_at_any_size() {
    let faults = [
        Server::Hung,
        Server::Slow(ms(700)),
        Server::Slow(secs(2)),
        Server::WithoutEtcd(Duration::ZERO),
        Server::WithoutEtcd(ms(1_900)),
        Server::WithoutEtcd(secs(2)),
    ];
    for server in faults {
        for nodes in [5, 200, 1_000, 5_000, 16_384] {
            for seed in 0..5 {
                let mut harness = Harness::in_cluster_of(nodes, seed);
                let took = harness.time_to_move_leader(server.clone(), ApiserverState::NotReady);
                assert!(
                    took <= LEADER_LIMIT,
                    "{server:?}, {nodes} nodes, seed {seed}: {took:?}"
                );
            }
        }
    }
}

#[test]
fn a_claim_is_checked_at_once_only_when_a_client_waits() {
    let mut checked_early = 0;
    for seed in 0..20 {
        let mut harness = Harness::in_cluster_of(5_000, seed);
        let since = harness.now;
        harness.set_server(apiserver(1), Server::Hung);
        harness.owner_claims(1, ApiserverState::NotReady);
        harness.run_for(secs(2));
        checked_early += usize::from(!harness.probes(apiserver(1), since).is_empty());
        harness.observe(apiserver(1), UpstreamEvent::ClientWaits);
        assert!(!harness.probes(apiserver(1), since).is_empty());
    }
    assert!(checked_early <= 4, "{checked_early} of 20 nodes");
}

#[test]
fn a_node_says_that_its_apiserver_hangs_before_it_has_confirmed_that() {
    for before in [200, 429] {
        let mut harness = Harness::worker(1);
        let local = address([127, 0, 0, 1]);
        harness.set_server(local, Server::Status(before));
        harness.configure(&[(local, Source::Local)]);
        harness.run_for(secs(10));
        let fault = harness.now;
        harness.set_server(local, Server::Hung);
        harness.run_for(secs(10));
        let (when, state) = harness.published_apiserver_states(fault)[0];
        assert_eq!(state, ApiserverState::Unresponsive);
        assert!(when.since(fault) <= ms(2_300), "after {before}");
    }
}

#[test]
fn lost_etcd_resets_http_2_once_and_again_after_a_new_client() {
    let mut harness = Harness::with_connections(3, 1);
    let fault = harness.now;
    harness.set_server(apiserver(1), Server::WithoutEtcd(Duration::ZERO));
    harness.run_for(secs(30));
    let [(when, order)] = harness.orders(apiserver(1), fault)[..] else {
        panic!("one order is expected");
    };
    assert_eq!(
        (order.reason, order.scope),
        (ResetReason::EtcdLost, ResetScope::Http2)
    );
    assert!(when.since(fault) >= 2 * policy::CONFIRM_DELAY);
    let answered = UpstreamEvent::Answered {
        hello_bytes: HELLO_BYTES,
    };
    harness.observe(apiserver(1), answered);
    harness.run_for(secs(30));
    assert_eq!(harness.orders(apiserver(1), fault).len(), 2);
}

#[test]
fn lost_etcd_is_the_reason_for_the_state_until_etcd_returns() {
    let mut harness = Harness::with_connections(3, 1);
    let reason = |harness: &Harness| harness.explain(apiserver(1)).unwrap().reason;
    harness.lose_etcd(1);
    assert_eq!(reason(&harness), "its check of etcd fails");
    harness.run_for(secs(30));
    assert_eq!(reason(&harness), "its check of etcd fails");
    harness.set_server(apiserver(1), Server::Status(200));
    harness.owner_claims(1, ApiserverState::Ready);
    harness.run_for(secs(30));
    assert_eq!(reason(&harness), "passes its health check");
}

#[test]
fn a_200_from_before_the_loss_of_etcd_does_not_end_the_inquiry() {
    let mut harness = Harness::in_cluster_of(5_000, 1);
    let since = harness.now;
    harness.observe(apiserver(1), UpstreamEvent::ClientWaits);
    harness.owner_claims(1, ApiserverState::NotReady);
    harness.run_for(ms(1_900));
    harness.set_server(apiserver(1), Server::WithoutEtcd(Duration::ZERO));
    harness.run_for(secs(4));
    assert_eq!(harness.orders(apiserver(1), since).len(), 1);
    assert_eq!(harness.state(apiserver(1)), HealthState::NotReady);
}

/// Each apiserver shows the failure 2 to 3 s after the stall begins, and up to 1 s after its end.
#[test]
fn a_stall_of_all_of_etcd_resets_nothing_although_apiservers_disagree() {
    for seed in 0..5 {
        for stall in (0..12_000).step_by(350) {
            let mut harness = Harness::with_connections(3, seed);
            let fault = harness.now;
            harness.set_server(apiserver(1), Server::WithoutEtcd(Duration::ZERO));
            harness.run_for(ms(990));
            for n in [2, 3] {
                harness.set_server(apiserver(n), Server::WithoutEtcd(Duration::ZERO));
            }
            harness.run_for(ms(stall));
            harness.set_server(apiserver(2), Server::Status(200));
            harness.run_for(ms(990));
            for n in [1, 3] {
                harness.set_server(apiserver(n), Server::Status(200));
            }
            harness.run_for(secs(10));
            for n in 1..=3 {
                assert_eq!(harness.orders(apiserver(n), fault), [], "{stall} ms");
            }
        }
    }
}

/// No client has asked the second apiserver since before the stall. The first request starts a
/// check, and later requests get the old 200 until that check has failed.
#[test]
fn a_200_during_a_pending_check_of_etcd_is_no_control_answer() {
    for seed in 0..10 {
        let mut harness = Harness::with_connections(2, seed);
        let fault = harness.now;
        harness.set_server(apiserver(2), Server::Ends(ProbeOutcome::Refused));
        harness.run_for(secs(3));
        harness.lose_etcd(1);
        harness.run_for(secs(3));
        harness.set_server(apiserver(2), Server::NoAnswer);
        harness.run_until(secs(15), |harness| {
            harness.state(apiserver(2)) == HealthState::NotReady
        });
        harness.set_server(apiserver(2), Server::Status(200));
        harness.run_for(secs(1));
        harness.set_server(apiserver(2), Server::WithoutEtcd(secs(2)));
        harness.run_for(secs(10));
        assert_eq!(harness.orders(apiserver(1), fault), [], "seed {seed}");
    }
}

/// The same for an apiserver that was cut off, where another client's request starts the check.
#[test]
fn the_first_200_after_an_outage_is_no_control_answer() {
    for seed in 0..10 {
        let mut harness = Harness::with_connections(2, seed);
        let fault = harness.now;
        harness.set_server(apiserver(2), Server::Silent);
        harness.set_connections(apiserver(2), 0);
        harness.run_for(secs(5));
        harness.lose_etcd(1);
        harness.run_for(secs(3));
        harness.set_server(apiserver(2), Server::Status(200));
        harness.run_until(secs(15), |harness| {
            harness.state(apiserver(2)) == HealthState::Ready
        });
        harness.run_for(ms(1_500));
        harness.set_server(apiserver(2), Server::WithoutEtcd(secs(2)));
        harness.run_for(secs(10));
        assert_eq!(harness.orders(apiserver(1), fault), [], "seed {seed}");
    }
}

#[test]
fn an_apiserver_that_stays_without_etcd_after_a_stall_is_emptied() {
    for delay in [Duration::ZERO, secs(2)] {
        let mut harness = Harness::with_connections(3, 1);
        for n in 1..=3 {
            harness.set_server(apiserver(n), Server::WithoutEtcd(delay));
        }
        harness.run_for(secs(25));
        let back = harness.now;
        for n in [1, 2] {
            harness.set_server(apiserver(n), Server::Status(200));
        }
        harness.run_for(LEADER_LIMIT);
        assert_eq!(harness.orders(apiserver(3), back).len(), 1, "{delay:?}");
    }
}

#[test]
fn both_addresses_of_an_apiserver_without_etcd_are_emptied() {
    let mut harness = Harness::with_connections(3, 1);
    harness.set_server(apiserver(11), Server::Status(200));
    harness.record(1, &[apiserver(1), apiserver(11)]);
    harness.set_connections(apiserver(11), 10);
    harness.run_for(secs(5));
    let fault = harness.now;
    for n in [1, 11] {
        harness.set_server(apiserver(n), Server::WithoutEtcd(Duration::ZERO));
    }
    harness.run_for(LEADER_LIMIT);
    for n in [1, 11] {
        assert_eq!(harness.orders(apiserver(n), fault).len(), 1);
    }
}

#[test]
fn lost_etcd_resets_nothing_unless_another_apiserver_answers_200() {
    for other in [403, 429, 500] {
        let mut harness = Harness::with_connections(2, 1);
        let fault = harness.now;
        harness.set_server(apiserver(1), Server::WithoutEtcd(Duration::ZERO));
        harness.set_server(apiserver(2), Server::Status(other));
        harness.run_for(secs(60));
        assert_eq!(harness.orders(apiserver(1), fault), [], "{other}");
    }
}

#[test]
fn the_200_of_a_load_balancer_is_no_control_answer_for_lost_etcd() {
    let (mut harness, _) = Harness::with_connections(1, 1).with_load_balancer();
    let fault = harness.now;
    harness.lose_etcd(1);
    harness.run_for(secs(60));
    assert_eq!(harness.orders(apiserver(1), fault), []);
}

#[test]
fn a_failed_check_of_etcd_through_a_load_balancer_resets_nothing() {
    let (mut harness, load_balancer) = Harness::with_connections(3, 1).with_load_balancer();
    let fault = harness.now;
    harness.set_server(load_balancer, Server::WithoutEtcd(Duration::ZERO));
    harness.run_for(secs(60));
    assert_eq!(harness.orders(load_balancer, fault), []);
}

#[test]
fn a_claim_resets_nothing_if_the_apiserver_is_only_slow_or_not_ready() {
    for (server, max_probes) in [
        (Server::Status(500), 1),
        (Server::Status(429), 1),
        // Three of these end the damping.
        (Server::Status(200), 5),
        (Server::NoAnswer, 10),
    ] {
        let mut harness = Harness::in_cluster_of(5_000, 1);
        let since = harness.now;
        harness.run_until(secs(60), |harness| {
            !harness.probes(apiserver(1), since).is_empty()
        });
        harness.run_for(secs(1));
        let fault = harness.now;
        harness.set_server(apiserver(1), server.clone());
        harness.observe(apiserver(1), UpstreamEvent::ClientWaits);
        harness.owner_claims(1, ApiserverState::NotReady);
        harness.run_for(secs(30));
        assert_eq!(harness.orders(apiserver(1), fault), [], "{server:?}");
        let probes = harness.probes(apiserver(1), fault).len();
        assert!(probes <= max_probes, "{server:?}: {probes} probes");
    }
}

#[test]
fn a_stall_of_all_of_etcd_causes_few_probes_in_a_large_cluster() {
    let (mut harness, load_balancer) = Harness::in_cluster_of(5_000, 1).with_load_balancer();
    let stall = harness.now;
    harness.set_server(load_balancer, Server::WithoutEtcd(Duration::ZERO));
    for n in 1..=3 {
        harness.set_server(apiserver(n), Server::WithoutEtcd(Duration::ZERO));
        harness.observe(apiserver(n), UpstreamEvent::ClientWaits);
        harness.owner_claims(n, ApiserverState::NotReady);
    }
    harness.run_for(secs(20));
    for endpoint in [apiserver(1), apiserver(2), apiserver(3), load_balancer] {
        let probes = harness.probes(endpoint, stall).len();
        assert!(probes <= 2, "{endpoint}: {probes} probes");
    }
}

#[test]
fn lost_etcd_resets_nothing_if_clients_would_return() {
    let mut harness = Harness::with_connections(2, 1);
    let fault = harness.now;
    harness.set_server(apiserver(2), Server::Slow(ms(700)));
    harness.run_for(secs(10));
    harness.lose_etcd(1);
    harness.run_for(secs(20));
    assert_eq!(harness.best(), [apiserver(1)]);
    assert_eq!(harness.orders(apiserver(1), fault), []);
}

fn inconclusive_servers() -> [Server; 4] {
    [
        Server::Status(429),
        Server::Status(500),
        Server::Ends(ProbeOutcome::DialTimedOut),
        Server::Ends(ProbeOutcome::HandshakeTimedOut { hung: false }),
    ]
}

#[test]
fn an_inconclusive_probe_does_not_end_the_inquiry() {
    for server in inconclusive_servers() {
        for good_probes in 0..2 {
            let mut harness = Harness::in_cluster_of(5_000, 1);
            let fault = harness.now;
            let await_probes = |harness: &mut Harness, count| {
                harness.run_until(secs(5), |it| it.probes(apiserver(1), fault).len() >= count);
                harness.run_for(ms(5));
            };
            harness.lose_etcd(1);
            if good_probes > 0 {
                await_probes(&mut harness, good_probes);
            }
            harness.set_server(apiserver(1), server.clone());
            await_probes(&mut harness, good_probes + 1);
            harness.set_server(apiserver(1), Server::WithoutEtcd(Duration::ZERO));
            harness.run_for(secs(3));
            let orders = harness.orders(apiserver(1), fault);
            assert_eq!(orders.len(), 1, "{server:?} after {good_probes} probes");
        }
    }
}

#[test]
fn an_emptied_apiserver_stays_the_first_after_an_inconclusive_probe() {
    for server in inconclusive_servers() {
        let mut harness = Harness::with_connections(3, 1);
        for n in [1, 2] {
            harness.set_server(apiserver(n), Server::WithoutEtcd(Duration::ZERO));
            harness.run_for(secs(10));
        }
        let since = harness.now;
        harness.set_server(apiserver(1), server.clone());
        harness.run_until(secs(2), |it| !it.probes(apiserver(1), since).is_empty());
        harness.run_for(ms(5));
        harness.set_server(apiserver(1), Server::WithoutEtcd(Duration::ZERO));
        harness.run_for(secs(10));
        assert_eq!(harness.orders(apiserver(2), since), [], "{server:?}");
    }
}

#[test]
fn a_node_without_connections_to_the_first_apiserver_empties_no_second_one() {
    for seed in 0..5 {
        let mut harness = Harness::in_cluster_of(1_000, seed);
        let fault = harness.now;
        harness.set_connections(apiserver(1), 0);
        for n in [1, 2] {
            harness.lose_etcd(n);
            harness.run_for(secs(10));
        }
        assert_eq!(harness.orders(apiserver(2), fault), [], "seed {seed}");
    }
}

#[test]
fn an_apiserver_that_was_emptied_long_ago_holds_back_no_other_one() {
    for later in [Server::Silent, Server::WithoutEtcd(Duration::ZERO)] {
        let mut harness = Harness::in_cluster_of(5_000, 1);
        harness.lose_etcd(1);
        harness.run_for(secs(5));
        harness.set_connections(apiserver(1), 0);
        harness.set_server(apiserver(1), later);
        harness.run_for(secs(65));
        let fault = harness.now;
        harness.lose_etcd(2);
        harness.run_until(secs(6), |it| !it.orders(apiserver(2), fault).is_empty());
    }
}

#[test]
fn lost_etcd_behind_a_name_is_forgotten_when_the_record_expires() {
    let mut harness = Harness::with_connections(3, 1);
    harness.handle(Event::Configured(vec![Configured {
        by_name: true,
        ..configured(apiserver(1), Source::Static)
    }]));
    let fault = harness.now;
    harness.lose_etcd(1);
    harness.run_for(secs(1));
    harness.handle(Event::RecordExpired(control_plane(1)));
    harness.lose_etcd(2);
    harness.run_for(LEADER_LIMIT);
    assert_eq!(harness.orders(apiserver(1), fault), []);
    assert_eq!(harness.orders(apiserver(2), fault).len(), 1);
}

#[test]
fn a_node_says_that_etcd_is_lost_even_if_its_apiserver_was_not_ready() {
    for delay in [Duration::ZERO, secs(2)] {
        let mut harness = Harness::worker(1);
        let local = address([127, 0, 0, 1]);
        harness.set_server(local, Server::Status(429));
        harness.configure(&[(local, Source::Local)]);
        harness.run_for(secs(10));
        let fault = harness.now;
        harness.set_server(local, Server::WithoutEtcd(delay));
        harness.run_for(secs(60));
        let [(when, state)] = harness.published_apiserver_states(fault)[..] else {
            panic!("one claim is expected");
        };
        assert_eq!(state, ApiserverState::WithoutEtcd);
        assert!(when.since(fault) <= delay + ms(1_300), "{delay:?}");
    }
}

#[test]
fn claims_that_flap_cause_few_probes_in_a_large_cluster() {
    let mut harness = Harness::in_cluster_of(5_000, 1);
    harness.set_server(apiserver(1), Server::Status(429));
    let since = harness.now;
    for _ in 0..60 {
        harness.flap([ApiserverState::NotReady, ApiserverState::Down]);
    }
    let probes = harness.probes(apiserver(1), since).len();
    assert!(probes <= 10, "{probes} probes");
}

#[test]
fn a_waiting_client_leaves_within_8_s_after_false_alarms() {
    let without_etcd = Server::WithoutEtcd(secs(2));
    for (alarms, server, state) in [
        (1, without_etcd.clone(), ApiserverState::NotReady),
        (60, without_etcd, ApiserverState::WithoutEtcd),
        (60, Server::Hung, ApiserverState::Unresponsive),
    ] {
        let mut harness = Harness::in_cluster_of(5_000, 1);
        for _ in 0..alarms {
            harness.flap([ApiserverState::NotReady, ApiserverState::Ready]);
        }
        let took = harness.time_to_move_leader(server, state);
        assert!(took <= LEADER_LIMIT, "{state:?}: {took:?}");
    }
}
