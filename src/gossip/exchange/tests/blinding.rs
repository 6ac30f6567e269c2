//! Attempts to keep news from a worker, by a program with a reader keyring that overhears all
//! datagrams, sends from any address and is faster than any node. It drops nothing.

use super::*;
use crate::gossip::crypto::{DatagramCipher, DatagramKind};
use crate::gossip::stats::DropReason;
use crate::gossip::wire::{AgentInfo, Item, Report, UNSET, Update, View};

const VICTIM: usize = 4;
const NEWCOMER: usize = 9;
const MAX_DELAY: Duration = Duration::from_secs(10);

impl Net {
    /// Delivers a datagram at once, before all that are under way.
    fn forge(&mut self, from: SocketAddr, to: SocketAddr, kind: DatagramKind, plaintext: &[u8]) {
        let bytes = DatagramCipher::new(&self.reader, CLUSTER).seal(kind, plaintext);
        self.deliver(&Datagram {
            at: Duration::ZERO,
            from,
            to,
            rank: 0,
            bytes: bytes.unwrap(),
        });
    }

    fn forge_report(&mut self, from: SocketAddr, to: SocketAddr, report: &Report) {
        self.forge(from, to, DatagramKind::Report, &report.encode().unwrap());
    }

    fn forge_update(&mut self, from: SocketAddr, to: SocketAddr, update: &Update) {
        self.forge(from, to, DatagramKind::Update, &update.encode().unwrap());
    }

    /// Lets time pass. `attack` gets each Report of the victim while it is under way.
    fn overhear(&mut self, span: Duration, attack: &Attack) {
        let (end, cipher) = (self.now + span, DatagramCipher::new(&self.reader, CLUSTER));
        let is_of_victim = |sent: &Datagram| sent.from == addr(VICTIM);
        while self.now < end {
            self.captured = Some(Vec::new());
            self.run_until(end - self.now, |net| {
                net.captured.iter().flatten().any(is_of_victim)
            });
            for sent in self.captured.take().unwrap() {
                let opened = cipher.open(&sent.bytes).unwrap();
                if is_of_victim(&sent) && opened.kind == DatagramKind::Report {
                    attack(self, sent.to, Report::decode(&opened.plaintext).unwrap());
                }
            }
        }
    }

    /// Gives the victim a view of 16,384 nodes, as forged Reports would cause it. For a minute, the
    /// victim then reports only every 30 s.
    fn inflate(&mut self) {
        let view = Item::View(View {
            live: vec![(node(8), 1)],
            cluster_size: 16_384,
            ..View::new(node(8), 1, (self.now - self.began).as_secs())
        });
        let view = view.sign(&self.full, CLUSTER).unwrap().bytes;
        let exchange = &mut self.nodes.get_mut(&VICTIM).unwrap().exchange;
        exchange.merge(self.now, &view).unwrap();
        exchange.summarize(self.now);
        assert_eq!(exchange.reporter.interval(), ms(30_000));
    }
}

/// Reacts to a Report of the victim to this address.
type Attack = dyn Fn(&mut Net, SocketAddr, Report);

/// A cluster that seems so large that its worker reports only every 30 s.
fn crowded() -> Net {
    let mut net = Net::cluster(3, 1);
    net.inflate();
    net.run(ms(10_000));
    net
}

/// The victim learns of a new control plane in time, and then of each change of its record.
fn assert_learns(attack: &Attack) -> Net {
    let mut net = crowded();
    net.overhear(ms(45_000), attack);
    net.inflate();
    net.start_core(NEWCOMER, 1, &[]);
    net.chitchat();
    net.overhear(MAX_DELAY, attack);
    assert!(net.knows(VICTIM, NEWCOMER), "the new control plane");
    for state in [ApiserverState::NotReady, ApiserverState::Ready].repeat(2) {
        net.change(NEWCOMER, |record| record.apiserver = Some(state));
        net.overhear(MAX_DELAY, attack);
        assert!(net.knows(VICTIM, NEWCOMER), "{state:?}");
    }
    net
}

fn far_generation(net: &mut Net, to: SocketAddr, report: Report) {
    let forged = Report {
        generation: u64::MAX,
        echo: [1; 8],
        ..report
    };
    net.forge_report(addr(VICTIM), to, &forged);
}

/// Says that there is no news.
fn answer(to: SocketAddr, report: &Report) -> Update {
    Update {
        echo: report.echo,
        cookie: report.cookie,
        digest: report.digest,
        ..Update::new(node(Net::host(to)), true, addr(VICTIM))
    }
}

fn use_up_limits(net: &mut Net, to: SocketAddr, report: &Report) {
    for sequence in 0..60 {
        let forged = Report {
            cookie: [1; 8],
            echo: [1; 8],
            sequence,
            ..report.clone()
        };
        net.forge_report(addr(VICTIM), to, &forged);
    }
}

#[test]
fn forged_reports_with_the_last_generation_hide_no_news_and_are_noticed() {
    let mut net = assert_learns(&far_generation);
    assert!(!net.exchange(VICTIM).answered(net.now, MAX_DELAY).0);
    net.run(ms(110_000));
    assert!(net.exchange(VICTIM).answered(net.now, MAX_DELAY).0);
}

#[test]
fn forged_reports_with_the_next_numbers_hide_no_news() {
    assert_learns(&|net, to, report| {
        let forged = Report {
            sequence: report.sequence + 8,
            view: u32::MAX,
            echo: [1; 8],
            ..report
        };
        net.forge_report(addr(VICTIM), to, &forged);
    });
}

#[test]
fn a_forged_farewell_takes_no_worker_out_of_the_table() {
    assert_learns(&|net, to, report| {
        net.run(DELAY);
        let forged = Report {
            sequence: report.sequence + 1,
            next_within_s: 0,
            echo: [1; 8],
            ..report
        };
        net.forge_report(addr(VICTIM), to, &forged);
    });
}

#[test]
fn reports_forged_with_a_key_that_the_worker_lacks_hide_no_push() {
    // The worker has not got the second key yet, or has removed it already.
    let mut net = crowded();
    let (first, second) = (net.full.to_text(), keyring(&mut net.rng));
    let both = Keyring::parse(format!("{first}{}", second.to_text()).as_bytes()).unwrap();
    let core = &mut net.nodes.get_mut(&1).unwrap().exchange;
    core.set_keyring(net.now, both);
    net.nodes.get_mut(&1).unwrap().record = net.exchange(1).catalog.record(node(1)).cloned();
    net.run(ms(1_000));
    net.reader = Keyring::parse(second.reader_text().as_bytes()).unwrap();
    let forged = Report {
        cookie: net.exchange(1).responder.cookie_for(net.now, addr(VICTIM)),
        ..Report::new(node(VICTIM), 2, 1)
    };
    net.forge_report(addr(VICTIM), addr(1), &forged);
    net.change(1, |record| record.apiserver = None);
    net.run(ms(100));
    assert!(net.knows(VICTIM, 1));
}

#[test]
fn forged_answers_hide_no_news() {
    for cookie in [None, Some(UNSET), Some([1; 8])] {
        assert_learns(&move |net, to, report| {
            let forged = Update {
                cookie: cookie.unwrap_or(report.cookie),
                ..answer(to, &report)
            };
            net.forge_update(to, addr(VICTIM), &forged);
        });
    }
}

#[test]
fn limits_that_are_used_up_in_a_workers_name_hide_no_news() {
    assert_learns(&|net, to, report| use_up_limits(net, to, &report));
}

#[test]
fn a_new_worker_finds_the_core_in_spite_of_false_cookies_and_used_up_limits() {
    let mut net = Net::cluster(3, 0);
    net.start_worker(VICTIM, 1, &[1]);
    net.cut.push((VICTIM, 1));
    let attack = |net: &mut Net, to, report: Report| {
        use_up_limits(net, to, &report);
        let forged = Update {
            cookie: [1; 8],
            ..answer(to, &report)
        };
        net.forge_update(to, addr(VICTIM), &forged);
    };
    net.overhear(ms(1_000), &attack);
    net.cut.clear();
    net.overhear(ms(4_000), &attack);
    assert!((1..=3).all(|core| net.knows(VICTIM, core)));
}

#[test]
fn answers_in_the_name_of_dead_core_members_do_not_stop_the_search() {
    let mut net = Net::cluster(3, 1);
    let views = [1, 2, 3].map(|core| net.nodes.remove(&core).unwrap().exchange.view(net.now));
    net.start_core(NEWCOMER, 1, &[]);
    let victim = &mut net.nodes.get_mut(&VICTIM).unwrap().exchange;
    victim.set_seeds(&[addr(NEWCOMER)]);
    net.overhear(ms(4_800) + MAX_DELAY, &move |net, to, report| {
        if let Some(view) = views.get(Net::host(to) - 1).cloned() {
            let forged = Update {
                view,
                ..answer(to, &report)
            };
            net.forge_update(to, addr(VICTIM), &forged);
        }
    });
    assert!(net.knows(VICTIM, NEWCOMER));
}

/// All core members are gone, and `replace` starts their successor. The attacker answers in their
/// names, with views that the victim has not seen.
fn assert_finds_successor(replace: impl Fn(&mut Net)) {
    let mut net = Net::cluster(3, 1);
    let began = net.now;
    let views = [1, 2, 3].map(|core| {
        let mut exchange = net.nodes.remove(&core).unwrap().exchange;
        let times = (1..60).map(|second| began + ms(second * 1_100));
        times.map(|at| exchange.view(at)).collect::<Vec<_>>()
    });
    let attack = move |net: &mut Net, to, report: Report| {
        if let Some(views) = views.get(Net::host(to) - 1) {
            let forged = Update {
                view: views[usize::try_from((net.now - began).as_secs()).unwrap()].clone(),
                ..answer(to, &report)
            };
            net.forge_update(to, addr(VICTIM), &forged);
        }
    };
    net.overhear(MAX_DELAY, &attack);
    replace(&mut net);
    net.overhear(MAX_DELAY, &attack);
    let catalog = &net.exchange(VICTIM).catalog;
    assert!(catalog.record(node(NEWCOMER)).is_some());
}

#[test]
fn recorded_views_hide_no_successor_from_a_restarted_worker() {
    assert_finds_successor(|net| {
        net.start_core(NEWCOMER, 1, &[]);
        let saved = net.saved_state(VICTIM);
        net.start_worker(VICTIM, 2, &(NEWCOMER..40).collect::<Vec<_>>());
        let victim = &mut net.nodes.get_mut(&VICTIM).unwrap().exchange;
        victim.restore(net.now, &saved);
    });
}

#[test]
fn recorded_views_hide_no_successor_at_a_new_address_of_a_seed() {
    assert_finds_successor(|net| {
        net.start_core(NEWCOMER, 1, &[]);
        let victim = &mut net.nodes.get_mut(&VICTIM).unwrap().exchange;
        victim.set_seeds(&[addr(NEWCOMER)]);
    });
}

#[test]
fn recorded_views_hide_no_successor_at_the_address_of_a_dead_member() {
    assert_finds_successor(|net| net.start_as(name(NEWCOMER), 1, true, net.full.clone(), 1, &[]));
}

#[test]
fn forged_reports_hide_no_news_of_a_member_that_the_worker_does_not_reach() {
    let attack = |net: &mut Net, to, report: Report| {
        net.run(DELAY);
        let forged = Report {
            sequence: report.sequence + 1,
            unreachable: Vec::new(),
            acknowledges: true,
            ..report
        };
        net.forge_report(addr(VICTIM), to, &forged);
    };
    let mut net = crowded();
    net.cut.push((VICTIM, 1));
    for _ in 0..2 {
        net.overhear(ms(40_000), &attack);
        net.inflate();
    }
    for state in [ApiserverState::NotReady, ApiserverState::Ready].repeat(2) {
        net.change(1, |record| record.apiserver = Some(state));
        net.chitchat();
        net.overhear(ms(1_000), &attack);
        assert!(net.knows(VICTIM, 1), "{state:?}");
    }
}

#[test]
fn a_view_that_an_attacker_delivers_first_hides_no_new_core_member() {
    let mut net = crowded();
    net.start_core(NEWCOMER, 1, &[]);
    net.chitchat();
    for core in 1..=3 {
        let exchange = &mut net.nodes.get_mut(&core).unwrap().exchange;
        let (view, digest) = (exchange.view(net.now), exchange.catalog.digest());
        let push = Update {
            view,
            ..Update::new(node(66), true, addr(VICTIM))
        };
        // The acknowledgement is forged before the push has left.
        let ack = Report {
            cookie: exchange.responder.cookie_for(net.now, addr(VICTIM)),
            digest,
            view: u32::MAX,
            acknowledges: true,
            ..Report::new(node(VICTIM), 1, u32::MAX)
        };
        net.forge_update(addr(66), addr(VICTIM), &push);
        net.forge_report(addr(VICTIM), addr(core), &ack);
    }
    net.run(ms(100));
    assert!(net.knows(VICTIM, NEWCOMER));
}

#[test]
fn recorded_pushes_above_the_limit_isolate_no_worker() {
    let mut net = Net::cluster(1, 3);
    for _ in 0..10 {
        for _ in 0..60 {
            let push = Update::new(node(1), true, addr(VICTIM));
            net.forge_update(addr(66), addr(VICTIM), &push);
        }
        net.run(ms(3_000));
        assert_eq!(net.exchange(VICTIM).doubted(), None);
    }
}

#[test]
fn a_restart_of_the_core_soon_after_the_first_contact_is_no_fault() {
    let mut net = Net::cluster(1, 0);
    net.start_worker(VICTIM, 1, &[1]);
    net.run(ms(2_000));
    net.start_core(1, 2, &[]);
    let is_doubted = |net: &Net| net.exchange(VICTIM).doubted().is_some();
    assert_eq!(net.run_until(MAX_DELAY, is_doubted), None);
}

#[test]
fn forged_pushes_from_a_core_address_cost_few_checks_and_hide_no_news() {
    let mut net = crowded();
    let mut record = net.nodes[&1].record.clone().unwrap();
    record.version += 9;
    let mut forged = Item::Record(record).sign(&net.full, CLUSTER).unwrap().bytes;
    forged[10] ^= 1;
    let push = Update {
        items: vec![forged],
        ..Update::new(node(2), true, addr(VICTIM))
    };
    for round in 0..50 {
        for _ in 0..60 {
            net.forge_update(addr(1), addr(VICTIM), &push);
        }
        if round == 0 {
            net.change(1, |record| record.apiserver = None);
        }
        net.run(ms(100));
    }
    assert!(net.knows(VICTIM, 1));
    let checks = net.nodes[&VICTIM].stats.dropped(DropReason::Forged);
    assert!((1..=301).contains(&checks), "{checks}");
}

#[test]
fn old_views_and_records_neither_hide_a_replaced_node_nor_cause_a_conflict() {
    let mut net = Net::cluster(3, 1);
    let mut old = Vec::new();
    for generation in [2, 3] {
        net.start_core(3, generation, &[]);
        net.chitchat();
        let view = net.nodes.get_mut(&3).unwrap().exchange.view(net.now);
        old.push(vec![view, net.exchange(3).catalog.own().unwrap().clone()]);
    }
    net.nodes.remove(&3);
    net.start_as(name(3), NEWCOMER, true, net.full.clone(), 4, &[1]);
    for (sequence, items) in (1..5).zip(old.into_iter().cycle()) {
        for core in [1, 2, NEWCOMER] {
            let report = Report {
                cookie: net.exchange(core).responder.cookie_for(net.now, addr(66)),
                items: items.clone(),
                ..Report::new(node(66), 1, sequence)
            };
            net.forge_report(addr(66), addr(core), &report);
        }
        net.run(MAX_DELAY);
        let held = net.exchange(VICTIM).catalog.record(node(3));
        assert_eq!(held, net.nodes[&NEWCOMER].record.as_ref());
        assert_eq!(net.nodes[&NEWCOMER].stats.name_conflict.get(), 0);
        assert_eq!(net.exchange(1).catalog.valid_views(net.now).count(), 0);
    }
}

#[test]
fn an_item_that_is_not_newer_is_dropped_before_its_signature_is_checked() {
    let mut net = Net::cluster(3, 1);
    let record = net.nodes[&1].record.clone().unwrap();
    net.change(1, |_| {});
    net.run(ms(1_000));
    let before = (net.nodes[&VICTIM].sent, net.nodes[&VICTIM].events.len());
    let view = Item::View(View::new(node(1), 1, 0));
    for item in [Item::Record(record), view] {
        let mut broken = item.sign(&net.full, CLUSTER).unwrap().bytes;
        broken[10] ^= 1;
        for host in [1, 2, VICTIM] {
            let push = Update {
                items: vec![broken.clone()],
                ..Update::new(node(3), true, addr(host))
            };
            net.forge_update(addr(3), addr(host), &push);
            assert_eq!(net.nodes[&host].stats.dropped(DropReason::Forged), 0);
        }
    }
    net.run(Duration::ZERO);
    let victim = &net.nodes[&VICTIM];
    assert_eq!((victim.sent, victim.events.len()), before);
}

#[test]
fn a_flood_of_reports_is_not_amplified_and_a_repeated_report_is_limited() {
    for (is_repeated, max_answers) in [(false, 2_000), (true, 50)] {
        let mut net = Net::cluster(3, 0);
        let mut sent = 0;
        for sequence in 0..2_000 {
            let report = Report {
                cookie: [1; 8],
                ..Report::new(node(66), 1, if is_repeated { 0 } else { sequence })
            };
            sent += report.encode().unwrap().len() + crate::gossip::crypto::OVERHEAD;
            net.forge_report(addr(66), addr(1), &report);
        }
        let answers = &net.nodes[&1].sends;
        assert!(answers.len() <= max_answers);
        assert!(answers.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() <= sent);
    }
}

#[test]
fn ids_names_and_addresses_are_checked() {
    let mut net = Net::cluster(1, 0);
    let report = Report {
        cookie: net.exchange(1).responder.cookie_for(net.now, addr(66)),
        info: Some(AgentInfo {
            name: name(5),
            ..AgentInfo::default()
        }),
        ..Report::new(node(66), 1, 1)
    };
    for id in [*b"\x1b[2Jabcd", *b"\xe2\x80\xaeabcde", [0xff; 8]] {
        let mut plaintext = report.encode().unwrap();
        plaintext[..8].copy_from_slice(&id);
        net.forge(addr(66), addr(1), DatagramKind::Report, &plaintext);
    }
    assert_eq!(net.nodes[&1].stats.dropped(DropReason::Malformed), 3);
    net.forge_report(addr(66), addr(1), &report);
    let members = super::super::members(net.exchange(1), net.now);
    assert_eq!(members[0].name, node(66).as_str(), "the name is another's");
    net.start_worker(VICTIM, 1, &[1]);
    net.overhear(ms(1_000), &|net, to, report| {
        let sample = ["127.0.0.1:53", "224.0.0.1:7447", "0.0.0.0:1", "10.0.0.7:0"];
        let forged = Update {
            sample: sample.map(|addr| addr.parse().unwrap()).into(),
            ..answer(to, &report)
        };
        net.forge_update(to, addr(VICTIM), &forged);
    });
    assert_eq!(net.exchange(VICTIM).known_addresses(), [addr(1)].into());
}
