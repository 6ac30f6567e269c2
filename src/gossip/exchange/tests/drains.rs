//! Drains: how they spread, end, and survive restarts and replays.

use super::super::SubmitError;
use super::*;
use crate::gossip::wire::{Drain, Item, ItemError, Removal};

/// The core member that is drained.
const DRAINED: usize = 2;

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn signed(keyring: &Keyring, number: u64, seconds: u32) -> Vec<u8> {
    let drain = Drain {
        name: name(DRAINED),
        number,
        seconds,
    };
    Item::Drain(drain).sign(keyring, CLUSTER).unwrap().bytes
}

impl Net {
    fn post(&mut self, at: usize, item: &[u8]) -> Result<(), SubmitError> {
        self.nodes
            .get_mut(&at)
            .unwrap()
            .exchange
            .drain(self.now, item)
    }

    fn drain(&mut self, at: usize, number: u64, seconds: u32) -> Vec<u8> {
        let item = signed(&self.full, number, seconds);
        self.post(at, &item).unwrap();
        item
    }

    /// Whether the engine of a node was last told that [`DRAINED`] is drained.
    fn obeys(&self, host: usize) -> bool {
        let mut told = self.nodes[&host]
            .events
            .iter()
            .filter_map(|event| match event {
                Event::Drained(nodes) => Some(nodes.contains(&node(DRAINED))),
                _ => None,
            });
        told.next_back().unwrap_or(false)
    }

    fn all_obey(&self) -> bool {
        self.hosts().into_iter().all(|host| self.obeys(host))
    }

    fn none_obeys(&self) -> bool {
        !self.hosts().into_iter().any(|host| self.obeys(host))
    }

    /// Restarts a node from its peer cache.
    fn restart(&mut self, host: usize) {
        let saved = self.saved_state(host);
        let generation = self.exchange(host).me.generation + 1;
        if self.exchange(host).me.config.core {
            self.start_core(host, generation, &[]);
        } else {
            self.start_worker(host, generation, &[1]);
        }
        self.nodes
            .get_mut(&host)
            .unwrap()
            .exchange
            .restore(self.now, &saved);
    }
}

#[test]
fn a_drain_and_its_end_reach_all_nodes_within_100_ms_from_any_node() {
    for at in [1, DRAINED, 7] {
        let mut net = Net::cluster(3, 5);
        net.drain(at, 1, 3_600);
        assert!(net.run_until(ms(100), Net::all_obey).is_some(), "from {at}");
        net.run(secs(1));
        net.drain(at, 1, 0);
        assert!(
            net.run_until(ms(100), Net::none_obeys).is_some(),
            "from {at}"
        );
    }
}

#[test]
fn a_drain_ends_on_time_on_a_node_that_hears_no_other() {
    let mut net = Net::cluster(2, 2);
    net.drain(1, 1, 100);
    net.run(secs(1));
    net.cut = vec![(4, 1), (4, 2), (4, 3)];
    net.run(secs(98));
    assert!(net.all_obey());
    assert!(net.run_until(ms(1_100), Net::none_obeys).is_some());
}

#[test]
fn a_node_that_joins_late_learns_the_time_that_is_left() {
    let mut net = Net::cluster(2, 1);
    net.drain(1, 1, 200);
    net.run(secs(150));
    net.start_worker(9, 1, &[1]);
    assert!(net.run_until(secs(3), Net::all_obey).is_some());
    let left = net.exchange(9).drains(net.now)[0].seconds_left;
    assert!((47..=56).contains(&left), "{left}");
}

#[test]
fn a_drain_survives_a_restart_of_all_agents_and_does_not_begin_anew() {
    let mut net = Net::cluster(2, 2);
    net.drain(1, 1, 200);
    net.run(secs(150));
    for host in net.hosts() {
        net.restart(host);
    }
    net.collect();
    assert!(net.all_obey(), "before any datagram");
    net.chitchat();
    let lasted = net.run_until(secs(200), Net::none_obeys).unwrap();
    assert!((secs(50)..secs(62)).contains(&lasted), "{lasted:?}");
}

#[test]
fn a_replayed_drain_does_not_prolong_the_drain() {
    let mut net = Net::cluster(2, 1);
    let item = net.drain(1, 1, 30);
    for _ in 0..29 {
        net.run(secs(1));
        for host in net.hosts() {
            let _ = net.post(host, &item);
        }
    }
    assert!(net.all_obey());
    assert!(net.run_until(ms(1_100), Net::none_obeys).is_some());
}

#[test]
fn a_replay_does_nothing_after_an_undrain_or_the_expiry() {
    for is_undrained in [true, false] {
        let mut net = Net::cluster(2, 2);
        net.captured = Some(Vec::new());
        let item = net.drain(1, 1, 20);
        net.run(secs(1));
        if is_undrained {
            net.drain(2, 1, 0);
        }
        net.run(secs(30));
        let recorded = net.captured.take().unwrap();
        net.hosts().into_iter().for_each(|host| net.restart(host));
        net.start_worker(9, 1, &[1]);
        net.run(secs(3));
        for host in net.hosts() {
            assert_eq!(net.post(host, &item), Err(SubmitError::OutdatedDrain));
        }
        for datagram in recorded {
            net.inject(datagram.from, datagram.to, datagram.bytes);
        }
        assert_eq!(net.run_until(secs(10), |net| !net.none_obeys()), None);
        net.drain(1, 2, 20);
        assert!(
            net.run_until(secs(10), Net::all_obey).is_some(),
            "a new drain"
        );
    }
}

#[test]
fn a_worker_that_missed_the_undrain_learns_of_it_with_its_first_report() {
    let mut net = Net::cluster(2, 1);
    net.drain(1, 1, 3_600);
    net.run(secs(1));
    net.nodes.get_mut(&3).unwrap().up = false;
    net.drain(1, 1, 0);
    net.run(secs(60));
    net.restart(3);
    net.collect();
    assert!(net.obeys(3));
    assert!(net.run_until(secs(3), Net::none_obeys).is_some());
}

#[test]
fn a_drain_ends_with_its_key_although_core_members_sign_it_again() {
    let mut net = Net::cluster(2, 0);
    net.drain(1, 1, 3_600);
    let new = Keyring::random();
    let both =
        Keyring::parse(format!("{}{}", new.to_text(), net.full.to_text()).as_bytes()).unwrap();
    for (keyring, is_drained) in [(both, true), (new, false)] {
        for node in net.nodes.values_mut() {
            node.exchange.set_keyring(net.now, keyring.clone());
        }
        net.run(secs(130));
        assert_eq!([net.obeys(1), net.obeys(2)], [is_drained; 2]);
    }
}

#[test]
fn only_a_drain_that_the_full_keyring_has_signed_is_taken() {
    let mut net = Net::cluster(2, 1);
    let mut bent = signed(&net.full, 1, 60);
    *bent.last_mut().unwrap() ^= 1;
    let removal = Item::Removal(Removal {
        name: name(DRAINED),
        generation: 1,
    });
    let cases = [
        (Vec::new(), ItemError::Malformed.into()),
        (
            signed(&Keyring::random(), 1, 60),
            ItemError::UnknownKey.into(),
        ),
        (bent, ItemError::Forged.into()),
        (
            removal.sign(&net.full, CLUSTER).unwrap().bytes,
            SubmitError::WrongKind,
        ),
    ];
    for (item, error) in cases {
        assert_eq!(net.post(3, &item), Err(error));
    }
    net.run(secs(5));
    assert!(net.none_obeys() && net.knows(3, DRAINED));
}

#[test]
fn the_longest_drain_and_too_many_drains_do_no_harm() {
    let mut net = Net::cluster(1, 0);
    for n in 0..=256 {
        let drain = Drain {
            name: format!("cp-{n}"),
            number: u64::MAX,
            seconds: u32::MAX,
        };
        let item = Item::Drain(drain).sign(&net.full, CLUSTER).unwrap();
        assert_eq!(
            net.post(1, &item.bytes).err(),
            (n == 256).then_some(SubmitError::Full)
        );
    }
    net.run(secs(61));
    let left = net
        .exchange(1)
        .drains(net.now)
        .into_iter()
        .map(|drain| drain.seconds_left);
    assert_eq!(left.max(), Some(u32::MAX - 61));
}
