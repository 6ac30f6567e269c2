//! Apiservers that are slow or lose packets, and the turns in which sick apiservers are emptied.

use super::*;

impl Harness {
    /// For this time, the proxy reports every `nth` of its four dials a second as lost.
    fn lose_dials(&mut self, n: u8, nth: u32, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.observe(apiserver(n), UpstreamEvent::DialLost);
            self.run_for(nth * ms(250));
        }
    }

    /// Apiserver `n` is slow until it is emptied. Returns how long that took.
    pub(super) fn overload(&mut self, n: u8) -> Duration {
        let fault = self.now;
        self.set_server(apiserver(n), Server::Slow(ms(800)));
        let took = self.run_until(secs(1_000), |it| !it.orders(apiserver(n), fault).is_empty());
        self.set_server(apiserver(n), Server::Status(200));
        took
    }

    fn recover(&mut self, n: u8) {
        self.set_server(apiserver(n), Server::Status(200));
        self.owner_claims(n, ApiserverState::Ready);
        self.run_for(secs(3));
    }

    /// Apiserver `n` loses its etcd. Returns whether leaders would keep their leases.
    fn is_left_in_time_without_etcd(&mut self, n: u8) -> bool {
        let fault = self.now;
        self.set_server(apiserver(n), Server::WithoutEtcd(Duration::ZERO));
        self.observe(apiserver(n), UpstreamEvent::ClientWaits);
        self.owner_claims(n, ApiserverState::WithoutEtcd);
        self.run_for(LEADER_LIMIT);
        !self.orders(apiserver(n), fault).is_empty()
    }

    fn assert_no_orders(&self, since: Moment, case: &str) {
        for n in 1..=3 {
            assert_eq!(self.orders(apiserver(n), since), [], "{case}");
        }
    }
}

#[test]
fn a_slow_apiserver_loses_its_http_2_connections_and_no_others() {
    for delay in [ms(600), ms(1_300), secs(2)] {
        for seed in 0..5 {
            let mut harness = Harness::with_connections(3, seed);
            let fault = harness.now;
            harness.set_server(apiserver(1), Server::Slow(delay));
            harness.run_for(secs(60));
            let [(when, order)] = harness.orders(apiserver(1), fault)[..] else {
                panic!("one order is expected for {delay:?}");
            };
            assert!(when.since(fault) + order.spread <= LEADER_LIMIT);
            assert_eq!(
                (order.reason, order.scope, order.condition),
                (ResetReason::Slow, ResetScope::Http2, ResetCondition::Always)
            );
        }
    }
}

/// A probe that follows an answer at once, or after a fixed time, can always find the process running.
#[test]
fn an_apiserver_that_stalls_again_and_again_is_left_without_a_claim() {
    for period in [1_400, 1_500, 2_500] {
        for phase in (0..6_000).step_by(260) {
            let mut harness = Harness::with_connections(3, phase);
            harness.run_for(ms(phase));
            let fault = harness.now;
            harness.set_server(apiserver(1), Server::Starved(ms(period)));
            harness.run_for(LEADER_LIMIT - policy::RESET_SPREAD);
            let orders = harness.orders(apiserver(1), fault);
            assert_ne!(orders, [], "every {period} ms, from {phase} ms");
        }
    }
}

#[test]
fn one_quick_answer_of_a_slow_apiserver_does_not_end_its_fault() {
    let mut harness = Harness::with_connections(3, 1);
    let fault = harness.now;
    for _ in 0..3 {
        harness.set_server(apiserver(1), Server::Hung);
        harness.run_for(ms(2_500));
        harness.set_server(apiserver(1), Server::Status(200));
        harness.run_for(ms(100));
    }
    let (_, order) = harness.orders(apiserver(1), fault)[0];
    assert_eq!(order.scope, ResetScope::Http2);
}

#[test]
fn separate_pauses_of_3_s_reset_nothing() {
    for nodes in [5, 5_000] {
        for gap in [1_100, 2_000, 5_000, 10_000] {
            for phase in (0..1_000).step_by(100) {
                let mut harness = Harness::in_cluster_of(nodes, 1);
                harness.run_for(ms(phase));
                let fault = harness.now;
                for _ in 0..3 {
                    let end = harness.now + secs(3);
                    harness.set_server(apiserver(1), Server::PausedUntil(end));
                    harness.observe(apiserver(1), UpstreamEvent::ClientWaits);
                    harness.owner_claims(1, ApiserverState::Unresponsive);
                    harness.run_for(secs(3));
                    harness.owner_claims(1, ApiserverState::Ready);
                    harness.run_for(ms(gap));
                }
                harness.assert_no_orders(fault, &format!("{nodes} nodes, {gap} and {phase} ms"));
            }
        }
    }
}

#[test]
fn separate_incidents_of_a_busy_apiserver_reset_nothing() {
    for nodes in [5, 5_000] {
        for (incident, gap) in [(3_000, 2_000), (3_000, 4_000), (700, 3_000)] {
            for phase in (0..1_000).step_by(200) {
                let mut harness = Harness::in_cluster_of(nodes, 1);
                harness.run_for(ms(phase));
                let fault = harness.now;
                for _ in 0..3 {
                    let end = harness.now + ms(incident);
                    harness.set_server(apiserver(1), Server::PausedUntil(end));
                    harness.observe(apiserver(1), UpstreamEvent::ClientWaits);
                    harness.owner_claims(1, ApiserverState::Unresponsive);
                    harness.run_for(ms(incident));
                    harness.set_server(apiserver(1), Server::Slow(ms(200)));
                    harness.owner_claims(1, ApiserverState::Ready);
                    harness.run_for(ms(gap));
                }
                let case = format!("{nodes} nodes, {incident}, {gap} and {phase} ms");
                harness.assert_no_orders(fault, &case);
            }
        }
    }
}

#[test]
fn what_is_no_symptom_resets_nothing() {
    for server in [
        Server::Slow(ms(450)),
        Server::NoAnswer,
        Server::Status(429),
        Server::Status(500),
        Server::Silent,
        Server::Ends(ProbeOutcome::Refused),
    ] {
        let mut harness = Harness::with_connections(3, 1);
        let fault = harness.now;
        harness.set_server(apiserver(1), server.clone());
        harness.run_for(secs(60));
        harness.assert_no_orders(fault, &format!("{server:?}"));
    }
}

#[test]
fn an_overload_of_all_apiservers_resets_nothing() {
    for seed in 0..10 {
        let mut harness = Harness::with_connections(3, seed);
        let fault = harness.now;
        for round in 0..30 {
            // Each apiserver in turn is quick for a moment.
            for n in 1..=3 {
                let is_lucky = round > 0 && round % 3 == n - 1;
                let delay = if is_lucky { ms(300) } else { ms(900) };
                harness.set_server(apiserver(n), Server::Slow(delay));
            }
            harness.run_for(secs(2));
        }
        harness.assert_no_orders(fault, &format!("seed {seed}"));
    }
}

#[test]
fn an_apiserver_that_hardly_answers_is_no_control_endpoint_for_a_hang() {
    let mut harness = Harness::with_connections(3, 1);
    let fault = harness.now;
    harness.set_server(apiserver(1), Server::Hung);
    for n in [2, 3] {
        harness.set_server(apiserver(n), Server::Slow(ms(2_900)));
    }
    harness.run_for(secs(60));
    harness.assert_no_orders(fault, "all are overloaded");
}

#[test]
fn a_slow_apiserver_is_left_for_one_that_does_not_tell_its_readiness() {
    let mut harness = Harness::with_connections(2, 1);
    harness.set_server(apiserver(2), Server::Status(401));
    assert!(harness.overload(1) <= LEADER_LIMIT);
}

#[test]
fn a_path_that_loses_many_dials_is_left_and_then_avoided() {
    for nodes in [5, 5_000] {
        let mut harness = Harness::in_cluster_of(nodes, 1);
        let fault = harness.now;
        harness.lose_dials(1, 3, secs(5));
        let [(_, order)] = harness.orders(apiserver(1), fault)[..] else {
            panic!("one order is expected");
        };
        assert_eq!(
            (order.reason, order.scope),
            (ResetReason::PacketLoss, ResetScope::Http2)
        );
        harness.run_for(secs(5));
        assert!(!harness.best().contains(&apiserver(1)));
        harness.run_until(secs(65), |it| it.best().contains(&apiserver(1)));
    }
}

#[test]
fn isolated_losses_and_gaps_of_3_s_reset_nothing() {
    for nodes in [5, 5_000] {
        let mut harness = Harness::in_cluster_of(nodes, 1);
        let fault = harness.now;
        harness.lose_dials(1, 5, secs(30));
        for _ in 0..3 {
            harness.lose_dials(1, 1, ms(3_250));
            harness.run_for(secs(1));
        }
        harness.assert_no_orders(fault, &format!("{nodes} nodes"));
    }
}

#[test]
fn of_two_sick_apiservers_the_second_waits_for_its_turn() {
    for server in [Server::Slow(ms(800)), Server::WithoutEtcd(Duration::ZERO)] {
        for later in [Duration::ZERO, secs(12)] {
            let mut harness = Harness::with_connections(5, 1);
            let fault = harness.now;
            harness.set_server(apiserver(1), server.clone());
            harness.run_for(later);
            harness.set_server(apiserver(2), server.clone());
            harness.run_for(secs(60));
            let [first, second] = [1, 2].map(|n| harness.orders(apiserver(n), fault)[0].0);
            assert!(first.max(second).since(first.min(second)) >= policy::MIN_TURN_PAUSE);
        }
    }
}

#[test]
fn the_wait_for_a_turn_is_logged_once() {
    let mut harness = Harness::with_connections(3, 1);
    harness.overload(1);
    let fault = harness.now;
    harness.set_server(apiserver(2), Server::WithoutEtcd(Duration::ZERO));
    harness.run_for(secs(20));
    let logged = harness.effects_since(fault, |effect| match effect {
        Effect::Notice(Notice::ResetPostponed { endpoint, .. }) => Some(*endpoint),
        _ => None,
    });
    assert!(matches!(logged[..], [(_, endpoint)] if endpoint == apiserver(2)));
}

/// A real apiserver opens its port seconds before it answers a handshake, and longer if its etcd starts
/// with it.
#[test]
fn an_apiserver_that_starts_holds_no_other_back() {
    for nodes in [5, 5_000] {
        for is_ready_again in [true, false] {
            let mut harness = Harness::in_cluster_of(nodes, 1);
            harness.set_connections(apiserver(1), 0);
            harness.set_server(apiserver(1), Server::Ends(ProbeOutcome::Refused));
            harness.owner_claims(1, ApiserverState::Down);
            harness.run_for(secs(3));
            harness.set_server(apiserver(1), Server::Hung);
            harness.owner_claims(1, ApiserverState::Unresponsive);
            harness.run_for(secs(10));
            if is_ready_again {
                harness.recover(1);
            }
            let case = format!("{nodes} nodes, ready again: {is_ready_again}");
            assert!(harness.is_left_in_time_without_etcd(2), "{case}");
        }
    }
}

#[test]
fn an_apiserver_that_has_started_or_only_looked_down_takes_the_turn() {
    use ApiserverState::{Down, Ready, Unresponsive};

    for claims in [
        [Down, Ready, Unresponsive],
        [Unresponsive, Down, Unresponsive],
    ] {
        let mut harness = Harness::in_cluster_of(5_000, 1);
        harness.set_connections(apiserver(1), 0);
        harness.set_server(apiserver(1), Server::Hung);
        for claim in claims {
            harness.owner_claims(1, claim);
        }
        harness.run_for(secs(6));
        harness.recover(1);
        assert!(!harness.is_left_in_time_without_etcd(2), "{claims:?}");
    }
}

#[test]
fn the_pause_doubles_while_an_overload_follows_the_clients() {
    let mut harness = Harness::with_connections(3, 1);
    assert!(harness.overload(1) <= LEADER_LIMIT);
    for (n, pause) in [(2, 30), (3, 60), (1, 120), (2, 240)] {
        let took = harness.overload(n);
        assert!((secs(pause)..=secs(pause + 8)).contains(&took), "{took:?}");
    }
    harness.run_for(secs(480));
    assert!(harness.overload(3) <= LEADER_LIMIT);
}

/// As in an upgrade, which stops the etcd of one node after another.
#[test]
fn faults_that_are_a_pause_apart_do_not_wait() {
    let mut harness = Harness::with_connections(3, 1);
    for n in [1, 2, 3, 1] {
        assert!(harness.overload(n) <= LEADER_LIMIT);
        harness.run_for(policy::MIN_TURN_PAUSE);
    }
}

#[test]
fn lost_etcd_waits_only_if_it_follows_closely() {
    for (later, waits) in [(secs(5), true), (secs(16), false)] {
        let mut harness = Harness::with_connections(3, 1);
        harness.overload(1);
        harness.run_for(later);
        let fault = harness.now;
        harness.set_server(apiserver(2), Server::WithoutEtcd(Duration::ZERO));
        harness.run_for(LEADER_LIMIT);
        assert_eq!(harness.orders(apiserver(2), fault).is_empty(), waits);
    }
}

#[test]
fn a_hung_apiserver_that_is_empty_already_takes_no_turn() {
    let mut harness = Harness::with_connections(3, 1);
    harness.overload(1);
    harness.run_for(secs(15));
    let hang = harness.now;
    harness.set_server(apiserver(2), Server::Hung);
    harness.run_until(LEADER_LIMIT, |it| !it.orders(apiserver(2), hang).is_empty());
    harness.set_connections(apiserver(2), 0);
    harness.run_for(secs(18));
    harness.set_server(apiserver(2), Server::Status(200));
    harness.run_for(secs(3));

    let fault = harness.now;
    harness.set_server(apiserver(3), Server::WithoutEtcd(Duration::ZERO));
    harness.run_until(LEADER_LIMIT, |it| {
        !it.orders(apiserver(3), fault).is_empty()
    });
}

#[test]
fn a_pause_before_a_late_readyz_is_forgotten() {
    let mut harness = Harness::in_cluster_of(200, 1);
    let fault = harness.now;
    for _ in 0..2 {
        harness.set_server(apiserver(1), Server::Hung);
        harness.owner_claims(1, ApiserverState::Unresponsive);
        harness.run_for(secs(3));
        harness.set_server(apiserver(1), Server::NoAnswer);
        harness.owner_claims(1, ApiserverState::NotReady);
        harness.run_for(secs(4));
    }
    let late = harness.now;
    harness.run_for(secs(20));
    harness.assert_no_orders(fault, "two pauses");
    assert!(harness.probes(apiserver(1), late).len() <= 12);
}

#[test]
fn a_node_without_connections_to_the_first_apiserver_waits_too() {
    let mut harness = Harness::in_cluster_of(5_000, 1);
    harness.set_connections(apiserver(1), 0);
    harness.owner_claims(1, ApiserverState::Unresponsive);
    harness.run_for(secs(6));
    harness.owner_claims(1, ApiserverState::Ready);
    harness.run_for(secs(4));
    let fault = harness.now;
    harness.set_server(apiserver(2), Server::Slow(ms(800)));
    harness.observe(apiserver(2), UpstreamEvent::ClientWaits);
    harness.owner_claims(2, ApiserverState::Unresponsive);
    harness.run_for(secs(23));
    harness.assert_no_orders(fault, "during the pause");
    assert!(harness.probes(apiserver(2), fault).len() <= 6);
    harness.run_until(secs(10), |it| !it.orders(apiserver(2), fault).is_empty());
}

#[test]
fn an_agent_that_starts_during_a_hang_leaves_the_apiserver_within_5_s() {
    let mut harness = Harness::worker(1);
    harness.set_server(apiserver(1), Server::Hung);
    harness.set_server(apiserver(2), Server::Status(200));
    harness.configure(&[1, 2].map(|n| (apiserver(n), Source::Service)));
    harness.handle(Event::Inherited {
        endpoints: [apiserver(1)].into(),
        configured: Vec::new(),
    });
    harness.run_for(secs(1));
    harness.set_connections(apiserver(1), 1);
    harness.run_until(secs(4), |it| {
        !it.orders(apiserver(1), Moment::START).is_empty()
    });
}
