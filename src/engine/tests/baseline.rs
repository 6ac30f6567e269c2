//! Tests which listed addresses a node without `allow-cidrs` trusts.

use proptest::prelude::*;

use super::*;
use crate::engine::allowlist::{AllowedNetwork, Allowlist};

/// It passes every check, like a real apiserver.
const RELAY: u8 = 7;

impl Harness {
    fn was_ever_eligible(&self, number: u8) -> bool {
        let has_it = |effect: &Effect| matches!(effect, Effect::UpdateRouting(routing) if routing.state(apiserver(number)).is_some());
        self.count(has_it) > 0
    }

    /// The baseline on disk, if this run has written one.
    fn saved_baseline(&self) -> Option<Vec<u8>> {
        let saved = self
            .effects
            .iter()
            .rev()
            .find_map(|(_, effect)| match effect {
                Effect::SaveBaseline(addresses) => Some(addresses),
                _ => None,
            })?;
        Some(Vec::from_iter(
            (1..=LOAD_BALANCER).filter(|number| saved.contains(&apiserver(*number))),
        ))
    }

    fn refuse(&mut self, numbers: &[u8]) {
        for number in numbers {
            self.set(*number, Server::Refusing);
        }
        self.run_for(secs(5));
    }
}

#[test]
fn the_first_list_is_trusted_without_gossip_and_saved() {
    let mut node = Harness::enabled(&[], None);
    assert_eq!(node.saved_baseline(), None);
    node.configure(Source::Departed, &[3]);
    node.configure(Source::Service, &[1, 2]);
    node.run_for(secs(1));
    assert_eq!(node.eligible(), [1, 2, LOAD_BALANCER]);
    assert_eq!(node.saved_baseline().unwrap(), [1, 2, 3]);
}

#[test]
fn a_relay_gets_clients_only_while_nothing_else_works() {
    let lists: [&[u8]; 3] = [&[RELAY], &[1, RELAY], &[1, 2, 3, RELAY]];
    for forged in lists {
        let mut node = Harness::enabled(&[1, 2, 3], None);
        node.list(forged);
        node.run_for(secs(60));
        node.refuse(&[1, LOAD_BALANCER, 2]);
        assert!(node.routing().preferred().eq([apiserver(3)]), "{forged:?}");
        assert!(!node.was_ever_eligible(RELAY), "{forged:?}");

        node.refuse(&[3]);
        assert!(node.routing().preferred().eq([apiserver(RELAY)]));
    }
}

#[test]
fn a_list_without_a_trusted_address_demotes_none() {
    let mut node = Harness::enabled(&[1, 2, 3], None);
    node.list(&[RELAY]);
    node.run_for(secs(5));
    assert_eq!(node.eligible(), [1, 2, 3, LOAD_BALANCER]);
}

/// A new pod of the chart knows only the forged list, and the agent's own file.
#[test]
fn a_restart_neither_trusts_a_relay_nor_forgets_the_apiservers() {
    let node = Harness::enabled(&[RELAY], Some(&[1, 2, 3]));
    assert_eq!(node.eligible(), [1, 2, 3, LOAD_BALANCER]);
    assert!(!node.was_ever_eligible(RELAY));
    assert_eq!(node.saved_baseline(), None, "the file stays as it is");
}

#[test]
fn a_list_with_one_real_apiserver_does_not_hide_the_others() {
    let mut node = Harness::enabled(&[1, RELAY], Some(&[1, 2, 3]));
    node.refuse(&[1, LOAD_BALANCER]);
    assert!(node.routing().preferred().eq([2, 3].map(apiserver)));
    assert!(!node.was_ever_eligible(RELAY));
}

#[test]
fn a_slow_disk_makes_no_list_the_first() {
    let mut node = Harness::unstarted(&[]);
    node.configuration.follows_service = true;
    node.configure(Source::LoadBalancer, &[]);
    node.configure(Source::Service, &[RELAY]);
    node.run_for(Duration::from_millis(400));
    node.handle(Event::Baseline(Some([apiserver(1)].into())));
    node.run_for(secs(5));
    assert_eq!(node.eligible(), [1]);
    assert!(!node.was_ever_eligible(RELAY));
}

#[test]
fn a_relay_gains_nothing_by_leaving_the_list() {
    let mut node = Harness::enabled(&[1, 2], None);
    node.list(&[1, 2, RELAY]);
    node.list(&[1]);
    node.refuse(&[1, LOAD_BALANCER]);
    assert!(node.routing().preferred().eq([apiserver(2)]));
    assert!(!node.was_ever_eligible(RELAY));
}

#[test]
fn a_signed_address_is_trusted_also_after_gossip_has_ended() {
    let mut node = Harness::enabled(&[1], None);
    node.list(&[4]);
    node.announce(4, ApiserverState::Ready);
    node.run_for(secs(1));
    assert_eq!(node.eligible(), [4, LOAD_BALANCER]);
    node.handle(Event::Records(Vec::new()));
    node.run_for(secs(1_000));
    assert_eq!(node.eligible(), [4, LOAD_BALANCER]);
}

#[test]
fn without_gossip_new_apiservers_serve_when_the_old_ones_are_gone() {
    let mut node = Harness::enabled(&[1, 2], None);
    node.list(&[4, 5]);
    node.refuse(&[1, 2]);
    assert!(node.routing().preferred().eq([apiserver(LOAD_BALANCER)]));
    node.refuse(&[LOAD_BALANCER]);
    assert!(node.routing().preferred().eq([4, 5].map(apiserver)));
}

#[test]
fn an_address_is_forgotten_after_an_hour_off_the_list_while_gossip_works() {
    for (has_gossip, minutes, is_trusted) in
        [(true, 59, true), (true, 61, false), (false, 61, true)]
    {
        let mut node = Harness::enabled(&[1, 2], None);
        if has_gossip {
            node.announce(1, ApiserverState::Ready);
        }
        // The root service keeps a former address for as long as it answers, as a relay does.
        node.list(&[1]);
        node.run_for(secs(60 * minutes));
        node.list(&[1, 2]);
        node.run_for(secs(5));
        assert_eq!(node.eligible().contains(&2), is_trusted, "{minutes}");
        assert_eq!(node.saved_baseline().unwrap().contains(&2), is_trusted);
    }
}

#[test]
fn allow_cidrs_needs_no_signature_and_its_addresses_stay_trusted() {
    let mut node = Harness::enabled(&[1], None);
    let network = "10.0.0.0/24".parse().unwrap();
    node.configuration.allowlist = Allowlist(vec![AllowedNetwork {
        network,
        port: 6443,
    }]);
    node.list(&[4]);
    node.run_for(secs(1));
    assert_eq!(node.eligible(), [4, LOAD_BALANCER]);
    node.configuration.allowlist = Allowlist::default();
    node.list(&[4]);
    node.run_for(secs(1));
    assert_eq!(node.eligible(), [4, LOAD_BALANCER]);
}

#[test]
fn an_address_that_allow_cidrs_has_excluded_stays_unsigned() {
    let only_first = Allowlist(vec![AllowedNetwork {
        network: "10.0.0.1/32".parse().unwrap(),
        port: 6443,
    }]);
    // The first list, the list beside the setting, and the saved baseline.
    let table: [(&[u8], &[u8], &[u8]); 4] = [
        (&[1], &[1, RELAY], &[1]),
        (&[1], &[RELAY], &[1]),
        (&[1, RELAY], &[1, RELAY], &[1]),
        (&[], &[RELAY], &[]),
    ];
    for (first, forged, saved) in table {
        let mut node = Harness::enabled(first, None);
        node.configuration.allowlist = only_first.clone();
        node.configure(Source::Service, forged);
        node.run_for(secs(5));
        node.configuration.allowlist = Allowlist::default();
        node.configure(Source::Service, forged);
        node.run_for(secs(5));
        assert_eq!(
            node.saved_baseline().unwrap(),
            saved,
            "{first:?}, {forged:?}"
        );
        assert!(!node.eligible().contains(&RELAY), "{first:?}, {forged:?}");
    }
}

#[test]
fn the_operators_own_list_needs_no_signature() {
    let mut node = Harness::enabled(&[1], None);
    node.configuration.follows_service = false;
    node.configure(Source::Service, &[1, 4]);
    node.run_for(secs(1));
    assert_eq!(node.eligible(), [1, 4, LOAD_BALANCER]);
}

#[test]
fn no_sequence_of_lists_makes_a_relay_eligible() {
    let list = proptest::sample::subsequence(vec![1, 2, 3, 6, RELAY], 0..=5);
    let steps = proptest::collection::vec((list, any::<bool>()), 1..6);
    proptest!(crate::proptest_config(), |(steps in steps, has_gossip: bool)| {
        let mut node = Harness::enabled(&[1, 2, 3], None);
        node.configure(Source::LoadBalancer, &[]);
        if has_gossip {
            node.announce(1, ApiserverState::Ready);
        }
        node.refuse(&[1, 2]);
        for (list, keeps_former) in steps {
            if !keeps_former {
                node.configure(Source::Departed, &[]);
                node.configure(Source::Service, &list);
            }
            node.list(&list);
            node.run_for(secs(2));
        }
        prop_assert!(!node.was_ever_eligible(6) && !node.was_ever_eligible(RELAY));
    });
}
