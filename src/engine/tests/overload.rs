//! Tests how the figures of the apiservers' CPU decide whether clients leave a slow apiserver.

use super::evictions::FAILOVER_TIME;
use super::*;

/// The used, needed and spare CPU of an apiserver.
type Figures = Option<[u32; 3]>;

const IDLE: Figures = Some([100, 100, 3_900]);
const HALF_FULL: Figures = Some([500, 500, 500]);
const BUSY: Figures = Some([800, 800, 200]);
const FULL: Figures = Some([1_000, 1_000, 0]);
const FALLEN: Figures = Some([100, 900, 0]);
/// Other processes have long taken the CPU.
const CROWDED: Figures = Some([50, 50, 0]);
/// A node announces lost etcd or a silent `/readyz` only after more than this time.
const SYMPTOM_SECONDS: u64 = 4;
const LATE: Server = Server::Slow(Duration::from_millis(900));

/// A worker beside three healthy apiservers, which push these figures.
fn node_with(seed: u64, figures: [Figures; 3]) -> Harness {
    let mut node = Harness::with_seed(&[1, 2, 3], seed);
    play(&mut node, figures, 32);
    node
}

fn play(node: &mut Harness, figures: [Figures; 3], seconds: u64) {
    for _ in 0..seconds {
        for (number, figures) in (1..).zip(figures) {
            figures.inspect(|figures| node.push_cpu(number, *figures));
        }
        node.run_for(secs(1));
    }
}

/// For each of so many nodes, the time until it leaves the first apiserver, which is late for a minute.
fn times_until_eviction(
    nodes: u64,
    before: Server,
    figures: [Figures; 3],
) -> Vec<Option<Duration>> {
    let time_of_node = |seed| {
        let mut node = node_with(seed, figures);
        node.set(1, before);
        play(&mut node, figures, 15);
        let began = node.now;
        node.set(1, LATE);
        while node.first_eviction().is_none() && node.now < began + secs(60) {
            play(&mut node, figures, 1);
        }
        node.first_eviction().map(|(at, _)| at.since(began))
    };
    (0..nodes).map(time_of_node).collect()
}

fn is_in_time(time: &Option<Duration>) -> bool {
    time.is_some_and(|time| time <= FAILOVER_TIME)
}

fn stays(node: &Harness) -> Vec<StayReason> {
    let reasons = node.effects.iter().filter_map(|(_, effect)| match effect {
        Effect::Notice(Notice::ClientsStay { reason, .. }) => Some(*reason),
        _ => None,
    });
    reasons.collect()
}

fn has_left(node: &Harness, number: u8) -> bool {
    node.count(|effect| matches!(effect, Effect::Reset(from, _) if *from == apiserver(number))) > 0
}

#[test]
fn all_nodes_leave_at_once_if_the_load_fits_into_the_others_together() {
    for before in [
        Server::Status(200),
        Server::Slow(Duration::from_millis(300)),
    ] {
        for figures in [
            [FULL, IDLE, IDLE],
            [FULL, IDLE, None],
            [FALLEN, HALF_FULL, HALF_FULL],
            [FULL, Some([50, 50, 950]), Some([50, 50, 950])],
        ] {
            let times = times_until_eviction(3, before, figures);
            assert!(times.iter().all(is_in_time), "{figures:?}: {times:?}");
        }
    }
}

#[test]
fn nodes_leave_an_overloaded_apiserver_in_turn() {
    let times = times_until_eviction(20, Server::Status(200), [FULL, BUSY, BUSY]);
    let early = times.iter().filter(|time| is_in_time(time)).count();
    assert!(early <= times.len() / 2, "{times:?}");
    assert!(times.iter().all(Option::is_some), "{times:?}");
}

#[test]
fn without_room_or_figures_clients_stay_and_the_log_says_why_once() {
    for (figures, reason) in [
        ([FULL; 3], StayReason::NoRoom),
        ([Some([480, 1_000, 0]), FULL, FULL], StayReason::NoRoom),
        ([None, FULL, FULL], StayReason::NoRoom),
        ([FALLEN, FULL, FULL], StayReason::NoRoom),
        ([FULL, None, None], StayReason::NoFigures),
        ([None; 3], StayReason::NoFigures),
    ] {
        let mut node = node_with(1, figures);
        node.set(1, LATE);
        play(&mut node, figures, 120);
        assert_eq!((node.first_eviction(), stays(&node)), (None, vec![reason]));
        assert!(node.engine.pod_orders.evicted.is_empty());
        assert!(node.explanation(1).clients_stay && !node.explanation(2).clients_stay);
    }
}

#[test]
fn a_lack_of_spare_cpu_alone_resets_nothing() {
    let mut node = node_with(1, [FULL, IDLE, IDLE]);
    play(&mut node, [FULL, IDLE, IDLE], 120);
    assert_eq!((node.first_eviction(), stays(&node)), (None, vec![]));
}

#[test]
fn the_handshakes_of_the_first_nodes_do_not_strand_the_others() {
    let mut node = node_with(1, [FULL, IDLE, IDLE]);
    node.set(1, LATE);
    play(&mut node, [FULL, IDLE, IDLE], 5);
    assert_eq!(node.first_eviction(), None);
    play(&mut node, [FULL; 3], 3);
    assert!(has_left(&node, 1));
}

#[test]
fn a_slow_apiserver_whose_node_falls_silent_is_judged_by_its_last_load() {
    for (last, leaves) in [(CROWDED, true), (FULL, false)] {
        let nearly_full = Some([960, 960, 40]);
        let mut node = node_with(1, [last, nearly_full, nearly_full]);
        node.set(1, LATE);
        play(
            &mut node,
            [None, nearly_full, nearly_full],
            FAILOVER_TIME.as_secs(),
        );
        assert_eq!(has_left(&node, 1), leaves, "{last:?}");
    }
}

#[test]
fn the_load_of_a_starved_apiserver_does_not_fit_because_its_figures_fall() {
    let nearly_full = Some([950, 950, 50]);
    let mut node = node_with(1, [BUSY, nearly_full, nearly_full]);
    node.set(1, LATE);
    play(&mut node, [FALLEN, nearly_full, nearly_full], 10);
    node.announce(1, ApiserverState::WithoutEtcd);
    play(&mut node, [CROWDED, nearly_full, nearly_full], 60);
    assert_eq!(node.first_eviction(), None);
}

#[test]
fn the_headroom_of_an_apiserver_with_two_addresses_counts_once() {
    let mut node = node_with(1, [CROWDED, None, None]);
    node.set(1, LATE);
    node.push_cpu(2, [960, 960, 40]);
    let mut records = node.engine.inputs.records.clone();
    records[1].endpoints.push(apiserver(3));
    node.handle(Event::Records(records));
    node.run_for(secs(20));
    assert_eq!(stays(&node), [StayReason::NoRoom]);
}

#[test]
fn an_apiserver_that_boots_or_wakes_is_not_slow() {
    for faults in [
        &[Server::Hung][..],
        &[Server::Silent, Server::Refusing, Server::Hung],
    ] {
        let mut node = node_with(1, [FULL; 3]);
        for fault in faults {
            node.set(1, *fault);
            play(&mut node, [None, FULL, FULL], 12);
        }
        node.set(1, LATE);
        play(&mut node, [None, FULL, FULL], 2);
        node.set(1, Server::Status(200));
        play(&mut node, [FULL; 3], 10);
        assert_eq!(stays(&node), [], "{faults:?}");
    }
}

#[test]
fn apiservers_that_wake_from_a_freeze_use_up_no_departure() {
    let mut node = node_with(1, [IDLE; 3]);
    for number in [1, 3] {
        node.set(number, Server::Hung);
        play(&mut node, [IDLE; 3], 8);
        node.announce(number, ApiserverState::NoAnswer);
        play(&mut node, [IDLE; 3], 4);
        node.set(number, Server::Status(200));
        play(&mut node, [IDLE; 3], 3);
        node.announce(number, ApiserverState::Ready);
        play(&mut node, [IDLE; 3], 40);
    }
    node.set(2, LATE);
    play(&mut node, [IDLE, FULL, IDLE], FAILOVER_TIME.as_secs());
    assert!(has_left(&node, 2));
}

#[test]
fn a_slow_apiserver_keeps_its_figures_when_its_record_expires() {
    let mut node = node_with(1, [FULL; 3]);
    node.set(1, LATE);
    play(&mut node, [FULL; 3], 10);
    node.handle(Event::Records(Vec::new()));
    play(&mut node, [None, FULL, FULL], 60);
    assert_eq!(node.explanation(1).cpu.map(|cpu| cpu.load), Some(1.0));
    node.set(1, Server::Status(200));
    play(&mut node, [None, FULL, FULL], 15);
    assert_eq!(node.explanation(1).cpu, None);
}

#[test]
fn evicted_clients_and_pods_go_only_where_they_have_room() {
    for (figures, is_second_flaky) in [
        ([FULL, FULL, IDLE], false),
        ([FULL, FULL, IDLE], true),
        ([FULL, BUSY, IDLE], false),
        ([FULL, BUSY, Some([100, 100, 900])], false),
        ([HALF_FULL, FULL, Some([300, 300, 700])], false),
    ] {
        let mut node = node_with(1, figures);
        node.set(1, LATE);
        for second in 0..FAILOVER_TIME.as_secs() {
            let is_late = is_second_flaky && [3, 4].contains(&second);
            node.set(2, if is_late { LATE } else { Server::Status(200) });
            play(&mut node, figures, 1);
            if has_left(&node, 1) {
                let preferred = Vec::from_iter(node.routing().preferred());
                assert_eq!(preferred, [apiserver(3)], "{figures:?} {is_second_flaky}");
            }
        }
        let orders = &node.engine.pod_orders;
        assert!(orders.evicted.contains_key(&apiserver(1)));
        assert_eq!(orders.targets, [apiserver(3)].into());
    }
}

#[test]
fn a_cause_that_follows_its_clients_is_moved_twice_in_five_minutes() {
    for [second, third] in [[2, 3], [2, 1]] {
        let mut node = node_with(1, [IDLE; 3]);
        let mut carry_to = |number: u8, seconds| {
            let mut figures = [IDLE; 3];
            figures[usize::from(number) - 1] = FULL;
            node.servers = [(apiserver(number), LATE)].into();
            node.effects.clear();
            play(&mut node, figures, seconds);
            (has_left(&node, number), stays(&node))
        };
        assert_eq!(carry_to(1, 15), (true, vec![]));
        assert_eq!(carry_to(second, 25), (true, vec![]));
        assert_eq!(carry_to(third, 260), (false, vec![StayReason::MovedTwice]));
        assert!(carry_to(third, 30).0);
    }
}

#[test]
fn only_a_saturation_limits_the_departures_and_one_may_be_undone() {
    for (third, leaves) in [(FALLEN, true), (None, true), (FULL, false)] {
        let mut node = node_with(1, [IDLE; 3]);
        for (number, own, is_expected) in [(1, FULL, true), (2, FULL, true), (1, third, leaves)] {
            let mut figures = [IDLE, IDLE, None];
            figures[usize::from(number) - 1] = own;
            node.servers = [(apiserver(number), LATE), (apiserver(3), Server::Silent)].into();
            node.effects.clear();
            play(&mut node, figures, 30);
            assert_eq!(has_left(&node, number), is_expected, "{third:?} {number}");
        }
    }
}

#[test]
fn an_eviction_that_a_pause_has_held_back_refuses_no_later_failover() {
    let mut node = node_with(1, [IDLE; 3]);
    node.handle(Event::PausedUntil(node.now + secs(35)));
    for (number, figures) in [(1, [FULL, IDLE, IDLE]), (3, [IDLE, IDLE, FULL])] {
        node.servers = [(apiserver(number), LATE)].into();
        play(&mut node, figures, 15);
    }
    node.servers.clear();
    play(&mut node, [IDLE; 3], 15);
    node.set(2, LATE);
    play(&mut node, [IDLE, FULL, IDLE], FAILOVER_TIME.as_secs());
    assert_eq!((has_left(&node, 1), has_left(&node, 2)), (false, true));
}

#[test]
fn room_that_was_lost_during_a_pause_does_not_count_after_it() {
    let mut node = node_with(1, [FULL, IDLE, IDLE]);
    node.handle(Event::PausedUntil(node.now + secs(30)));
    node.set(1, LATE);
    play(&mut node, [FULL, IDLE, IDLE], 15);
    play(&mut node, [FULL; 3], 30);
    assert!(!has_left(&node, 1));
}

#[test]
fn nodes_still_take_turns_after_a_pause() {
    let figures = [FULL, BUSY, BUSY];
    let leaves_at_once = |seed: &u64| {
        let mut node = node_with(*seed, figures);
        node.handle(Event::PausedUntil(node.now + secs(60)));
        node.set(1, LATE);
        play(&mut node, figures, 62);
        has_left(&node, 1)
    };
    assert!((0..10).filter(leaves_at_once).count() <= 5);
}

#[test]
fn lost_etcd_and_packet_loss_need_no_room_without_a_backlog() {
    for symptom in [Server::WithoutEtcd, Server::Lossy] {
        for figures in [[FULL; 3], [HALF_FULL, FULL, FULL], [CROWDED; 3]] {
            let mut node = node_with(1, figures);
            node.set(1, symptom);
            if symptom == Server::WithoutEtcd {
                node.announce(1, ApiserverState::WithoutEtcd);
            }
            play(&mut node, figures, FAILOVER_TIME.as_secs());
            assert!(has_left(&node, 1), "{symptom:?} {figures:?}");
        }
    }
}

#[test]
fn death_needs_no_room_unless_the_apiserver_is_seen_to_work() {
    for (fault, own, waits) in [
        (Server::Hung, Some([0, 1_000, 1_000]), false),
        (Server::Hung, None, false),
        (Server::Silent, None, false),
        (Server::Silent, FULL, false),
        (Server::Hung, FULL, true),
    ] {
        let mut node = node_with(1, [FULL; 3]);
        node.set(1, fault);
        play(&mut node, [own, FULL, FULL], FAILOVER_TIME.as_secs());
        assert_eq!(has_left(&node, 1), !waits, "{fault:?} {own:?}");
        play(&mut node, [own, FULL, FULL], 20);
        assert!(has_left(&node, 1), "{fault:?} {own:?}");
    }
}

#[test]
fn new_connections_avoid_a_late_apiserver_only_if_another_has_room() {
    for (others, keeps_its_share) in [(FULL, true), (HALF_FULL, false), (None, false)] {
        let figures = [FULL, others, others];
        let mut node = node_with(1, figures);
        node.set(1, LATE);
        for second in 0..20 {
            play(&mut node, figures, 1);
            let is_preferred = node.routing().preferred().any(|to| to == apiserver(1));
            let mut upstreams = node.routing().upstreams.iter();
            let is_never_replayed = upstreams
                .any(|upstream| upstream.first_byte_timeout == policy::CLIENT_HANDSHAKE_TIMEOUT);
            if keeps_its_share || second >= 10 {
                let found = [is_preferred, is_never_replayed];
                assert_eq!(found, [keeps_its_share; 2], "{others:?} after {second} s");
            }
        }
    }
}

#[test]
fn a_node_pushes_its_figures_only_while_an_apiserver_is_slow() {
    let mut node = Harness::new(&[1, 2]);
    node.configure(Source::Local, &[1]);
    let mut pushes_in_a_minute = |other, figures: Figures| {
        node.set(2, other);
        if other == Server::WithoutEtcd {
            node.announce(2, ApiserverState::WithoutEtcd);
        }
        node.effects.clear();
        for second in 0..60 {
            figures.inspect(|figures| node.push_cpu(2, *figures));
            let used = Duration::from_millis(100 + 10 * second);
            let (period, spare) = (secs(1), secs(1));
            node.handle(Event::CpuSampled(CpuSample {
                period,
                used,
                spare,
                limit: used + spare,
            }));
            node.run_for(secs(1));
        }
        node.count(|effect| *effect == Effect::PushRecord)
    };
    assert_eq!(pushes_in_a_minute(Server::Status(200), FULL), 0);
    let delayed = Server::Slow(Duration::from_millis(150));
    assert_eq!(pushes_in_a_minute(delayed, IDLE), 0);
    assert!((28..=30).contains(&pushes_in_a_minute(LATE, FULL)));
    // A hang that lasts must not keep the whole cluster at that pace, even after an overload.
    pushes_in_a_minute(Server::WithoutEtcd, FULL);
    pushes_in_a_minute(Server::Hung, None);
    assert_eq!(pushes_in_a_minute(Server::Hung, None), 0);
}

#[test]
fn a_short_lull_of_a_busy_apiserver_is_no_room() {
    let lull = Some([800, 950, 200]);
    let times = times_until_eviction(20, Server::Status(200), [FULL, lull, lull]);
    assert!(times.iter().all(Option::is_none), "{times:?}");
}

#[test]
fn a_backlog_explains_its_symptoms_for_as_long_as_it_lasts() {
    for state in [ApiserverState::WithoutEtcd, ApiserverState::NoAnswer] {
        let mut node = node_with(1, [FULL; 3]);
        node.set(1, LATE);
        play(&mut node, [FULL; 3], SYMPTOM_SECONDS);
        node.announce(1, state);
        let delayed = Server::Slow(Duration::from_millis(300));
        for server in [LATE, Server::Hung, delayed, LATE] {
            node.set(1, server);
            play(&mut node, [FULL; 3], 8);
            node.set(1, LATE);
            play(&mut node, [FULL; 3], 20);
        }
        assert_eq!(node.first_eviction(), None, "{state:?}");
    }
}

#[test]
fn a_single_retransmission_does_not_end_the_excuse_of_a_backlog() {
    for (retransmissions, leaves) in [(1, false), (2, true)] {
        let mut node = node_with(1, [FULL; 3]);
        node.set(1, LATE);
        play(&mut node, [FULL; 3], SYMPTOM_SECONDS);
        node.announce(1, ApiserverState::WithoutEtcd);
        play(&mut node, [FULL; 3], 40);
        for _ in 0..retransmissions {
            let answer = PingEvent::Answered {
                took: secs(1),
                was_retransmitted: true,
            };
            node.handle(Event::Ping(apiserver(1), answer));
            play(&mut node, [FULL; 3], 2);
        }
        play(&mut node, [FULL; 3], 15);
        assert_eq!(has_left(&node, 1), leaves, "{retransmissions}");
    }
}

#[test]
fn new_connections_do_not_all_follow_the_shortest_backlog() {
    use ApiserverState::{NoAnswer, NotReady, Ready, WithoutEtcd};
    let slow = |ms| Server::Slow(Duration::from_millis(ms));
    let (on_time, late) = ([slow(80), Server::Status(200)], [slow(600), slow(800)]);
    for (server, status, others, expected) in [
        (LATE, Ready, on_time, &[1, 2, 3][..]),
        (LATE, WithoutEtcd, late, &[1, 2, 3]),
        (LATE, NoAnswer, late, &[1, 2, 3]),
        // A leader that has lost its lease to this backlog does not return to it.
        (LATE, WithoutEtcd, on_time, &[2, 3]),
        (LATE, NoAnswer, on_time, &[2, 3]),
        (LATE, NotReady, on_time, &[2, 3]),
        (LATE, NotReady, late, &[2, 3]),
        (Server::WithoutEtcd, WithoutEtcd, on_time, &[2, 3]),
    ] {
        let mut node = node_with(1, [FULL; 3]);
        node.set(1, server);
        node.set(2, others[0]);
        node.set(3, others[1]);
        node.announce(1, status);
        play(&mut node, [FULL; 3], 15);
        let preferred = Vec::from_iter(node.routing().preferred());
        let expected = Vec::from_iter(expected.iter().copied().map(apiserver));
        assert_eq!(preferred, expected, "{server:?} {status:?} {others:?}");
    }
}

#[test]
fn two_full_apiservers_that_recover_do_not_leave_all_new_connections_to_a_late_one() {
    let mut node = node_with(1, [FULL; 3]);
    node.set(1, LATE);
    play(&mut node, [FULL; 3], 10);
    for status in [ApiserverState::NoAnswer, ApiserverState::Ready] {
        node.announce(2, status);
        node.announce(3, status);
        play(&mut node, [FULL; 3], 2);
    }
    let preferred = Vec::from_iter(node.routing().preferred());
    assert_eq!(preferred, [1, 2, 3].map(apiserver));
}

#[test]
fn a_short_lull_of_an_overloaded_apiserver_evicts_nobody_into_full_ones() {
    for (state, server) in [
        (ApiserverState::WithoutEtcd, LATE),
        (ApiserverState::NoAnswer, LATE),
        (ApiserverState::Ready, Server::Hung),
    ] {
        let mut node = node_with(1, [FULL; 3]);
        node.set(1, server);
        play(&mut node, [FULL; 3], SYMPTOM_SECONDS);
        node.announce(1, state);
        play(&mut node, [FULL; 3], 12 - SYMPTOM_SECONDS);
        play(&mut node, [Some([800, 980, 200]), FULL, FULL], 3);
        assert_eq!(node.first_eviction(), None, "{state:?}");
    }
}
