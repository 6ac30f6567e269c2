//! Tests how probes and statuses decide which apiservers get new connections.

use std::collections::BTreeSet;

use super::*;

impl Harness {
    fn is_preferred(&self, number: u8) -> bool {
        self.engine
            .routing
            .preferred()
            .any(|preferred| preferred == apiserver(number))
    }
}

/// How a node hears of an apiserver's readiness.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Channel {
    OwnProbes,
    Gossip,
    RareProbes,
}

/// Lets apiserver 1 pass `/readyz` for `passing` in each `period`, both in tenths of a second.
/// Returns the node, and the share of new connections that the apiserver gets.
fn flap(channel: Channel, passing: u32, period: u32) -> (Harness, f64) {
    const TENTHS: u32 = 18_000;
    let mut node = Harness::unstarted(&[1, 2, 3]);
    if channel == Channel::OwnProbes {
        node.configure(Source::Local, &[1]);
    }
    let mut share = 0.0;
    for tenth in 0..TENTHS {
        let (code, status) = if tenth % period < period - passing {
            (500, ApiserverState::NotReady)
        } else {
            (200, ApiserverState::Ready)
        };
        node.set(1, Server::Status(code));
        if channel == Channel::Gossip && [0, period - passing].contains(&(tenth % period)) {
            node.announce(1, status);
        }
        node.run_for(Duration::from_millis(100));
        if node.is_preferred(1) {
            share += 1.0 / node.engine.routing.preferred().count() as f64;
        }
    }
    (node, share / f64::from(TENTHS))
}

#[test]
fn an_apiserver_whose_readyz_flaps_gets_next_to_no_connections() {
    for channel in [Channel::OwnProbes, Channel::Gossip, Channel::RareProbes] {
        for (passing, period) in [(15, 60), (10, 40), (30, 120)] {
            let (mut node, share) = flap(channel, passing, period);
            assert!(share <= 0.02, "{channel:?}, {passing} of {period}: {share}");

            node.set(1, Server::Status(200));
            node.run_for(secs(if channel == Channel::RareProbes {
                70
            } else {
                12
            }));
            assert!(node.is_preferred(1), "{channel:?}");
        }
    }
}

#[test]
fn the_only_ready_apiserver_is_used_at_its_first_good_answer() {
    let mut node = Harness::new(&[1]);
    node.announce(1, ApiserverState::NotReady);
    assert!(node.is_preferred(LOAD_BALANCER));
    node.announce(1, ApiserverState::Ready);
    assert!(node.is_preferred(1));
}

#[test]
fn a_refused_anonymous_probe_does_not_hide_a_ready_status() {
    let mut node = Harness::unstarted(&[1, 2]);
    node.set(1, Server::Status(401));
    node.announce(1, ApiserverState::Ready);
    node.run_for(secs(60));
    node.set(1, Server::Refusing);
    node.run_for(secs(1));
    node.set(1, Server::Status(401));
    node.run_for(secs(60));
    assert!(node.is_preferred(1));
}

#[test]
fn one_refused_renewal_of_the_ping_connection_is_soon_forgotten() {
    let mut node = Harness::new(&[1, 2]);
    node.announce(1, ApiserverState::Ready);
    node.servers.insert(apiserver(1), Server::Refusing);
    while node.is_preferred(1) {
        node.run_for(Duration::from_millis(100));
    }
    node.set(1, Server::Status(200));
    node.run_for(secs(3));
    assert!(node.is_preferred(1));
}

#[test]
fn only_the_probes_of_the_own_apiserver_share_a_connection_while_it_accepts() {
    let mut node = Harness::new(&[1, 2]);
    node.configure(Source::Local, &[1]);
    for (server, reuses) in [(Server::Status(200), true), (Server::Closing, false)] {
        node.set(1, server);
        node.run_for(secs(5));
        node.effects.clear();
        node.run_for(secs(30));
        let probes = node.effects.iter().filter_map(|(_, effect)| match effect {
            Effect::Probe(probe) => Some((probe.endpoint, !probe.limits.reuse.is_zero())),
            _ => None,
        });
        let expected = [(apiserver(1), reuses), (apiserver(2), false)];
        assert_eq!(BTreeSet::from_iter(probes), expected.into(), "{server:?}");
    }
}
