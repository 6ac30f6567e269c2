//! What nodes have done reaches the journal of each control-plane node, once.

use super::*;
use crate::engine::event::ResetReason;
use crate::gossip::actions::{Action, MAX_ACTIONS};
use crate::gossip::journal::Journal;
use crate::gossip::{ActionKind, Record, Sight, Subject};

fn eviction(host: u16) -> Subject {
    Subject {
        kind: ActionKind::Evicted,
        endpoint: Some(SocketAddr::new(at(host).ip(), 6443).into()),
        reason: Some(ResetReason::Dead),
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn one_fault_is_one_entry_with_each_connection_once_although_datagrams_are_lost() {
    let lan = Lan::new();
    let (control_plane, _idle) = lan.cluster().await;
    let workers: Vec<_> = (10..30).map(|host| lan.worker(host, &[1])).collect();
    sleep(secs(10)).await;
    lan.wires.lock().loss = 0.2;
    control_plane[0].gossip.record(eviction(3), 1);
    for _ in 0..5 {
        for worker in &workers {
            worker.gossip.record(eviction(3), 2);
            worker.gossip.record_in_pods(1);
        }
        sleep(secs(1)).await;
    }
    lan.wires.lock().loss = 0.0;
    sleep(secs(60)).await;
    workers[0].gossip.record(eviction(3), 1);
    sleep(secs(3)).await;
    for node in &control_plane {
        let expected = [
            "21 nodes left node-3 (dead): 201 connections, and 100 in pods",
            "node-10 left node-3 (dead): 1 connection",
        ];
        assert_eq!(node.events(), expected);
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_node_that_was_cut_off_reports_when_it_is_back_and_again_to_a_new_process() {
    let lan = Lan::new();
    let (mut control_plane, worker) = lan.cluster().await;
    lan.cut_off(&[9]);
    for node in [&worker, &control_plane[1]] {
        node.gossip.record(eviction(3), 2);
    }
    sleep(secs(1_200)).await;
    lan.cut_off(&[]);
    sleep(secs(30)).await;
    let expected = ["2 nodes left node-3 (dead): 4 connections"];
    assert_eq!(control_plane[0].events(), expected);

    control_plane[0] = lan.control_plane(1, &[2]);
    sleep(secs(30)).await;
    let expected = ["at least 2 nodes left node-3 (dead): 4 connections"];
    assert_eq!(control_plane[0].events(), expected);
    let age = control_plane[0]
        .gossip
        .journal(|entries| entries[0].began.elapsed());
    assert!(age.abs_diff(secs(1_260)) <= secs(2), "{age:?}");
}

#[tokio::test(crate = "lab::virtual_time")]
async fn answered_actions_leave_gossip() {
    let lan = Lan::new();
    let (_control_plane, worker) = lan.cluster().await;
    let largest_report = async || {
        let packets = lan.record(sleep(secs(20))).await;
        let own = packets.iter().filter(|packet| packet.from == at(9));
        own.map(|packet| packet.bytes.len()).max().unwrap()
    };
    let before = largest_report().await;
    for host in 0..2 * u16::try_from(MAX_ACTIONS).unwrap() {
        worker.gossip.record(eviction(host), u32::MAX);
    }
    assert!(largest_report().await > before);
    assert_eq!(largest_report().await, before);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn reports_do_not_displace_what_the_node_has_seen_and_done() {
    let named = |name: String| Record {
        name,
        ..Record::default()
    };
    let action = |subject| Action {
        number: 1,
        age_s: 0,
        subject,
        connections: 1,
        in_pods: 0,
    };
    let (mut journal, own, now) = (Journal::default(), named("cp".into()), Instant::now());
    journal.see(now, &own, None, "a".into(), Sight::NotReady("hangs".into()));
    journal.add(now, &own, true, "a".into(), &action(eviction(1)));
    for number in 0..3_000 {
        journal.add(
            now,
            &named("cp".into()),
            false,
            number.to_string(),
            &action(eviction(1)),
        );
    }
    let entries = journal.entries();
    assert_eq!(entries.len(), 1_002);
    assert!(
        !entries[0].totals().reported
            && !entries[1].totals().reported
            && entries[2].totals().reported
    );

    journal.tick(now + Duration::from_hours(24));
    assert!(journal.entries().is_empty());
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_node_reports_its_last_actions_as_it_stops() {
    let lan = Lan::new();
    let (control_plane, worker) = lan.cluster().await;
    worker.gossip.record(ActionKind::Stopped.into(), 4);
    worker.gossip.leave().await;
    sleep(secs(1)).await;
    assert_eq!(
        control_plane[1].events(),
        ["the agent on node-9 stopped, and cut its clients: 4 connections"]
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn resets_that_go_on_keep_a_recent_entry() {
    let lan = Lan::new();
    let (control_plane, worker) = lan.cluster().await;
    for _ in 0..180 {
        worker.gossip.record(eviction(3), 1);
        sleep(secs(10)).await;
    }
    control_plane[0].gossip.journal(|entries| {
        assert!(entries.last().unwrap().began.elapsed() < secs(600));
        assert_eq!(
            entries
                .iter()
                .map(|entry| entry.totals().connections)
                .sum::<u64>(),
            180
        );
    });
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_agent_that_keeps_crashing_keeps_a_recent_entry_that_counts_its_crashes() {
    let lan = Lan::new();
    let (control_plane, mut worker) = lan.cluster().await;
    for _ in 0..20 {
        drop(worker);
        worker = lan.worker(9, &[1]);
        worker.gossip.record(ActionKind::Crashed.into(), 0);
        sleep(secs(21)).await;
    }
    let expected = [15, 5].map(|times| {
        format!("the agent on node-9 started after a crash or a loss of power, {times} times")
    });
    assert_eq!(control_plane[0].events(), expected);
}

/// Reports the first action of the node with this number.
fn report(
    journal: &mut Journal,
    now: Instant,
    node: u32,
    kind: ActionKind,
    connections: u32,
    age_s: u32,
) {
    let actor = Record {
        name: format!("node-{node}"),
        ..Record::default()
    };
    let action = Action {
        number: 1,
        age_s,
        subject: Subject {
            kind,
            ..eviction(3)
        },
        connections,
        in_pods: 0,
    };
    journal.add(now, &actor, false, "cp".into(), &action);
}

#[test]
fn resets_that_pass_from_node_to_node_keep_a_recent_entry_and_count_once() {
    for kind in [ActionKind::Evicted, ActionKind::Rebalanced] {
        let (mut journal, start) = (Journal::default(), Instant::now());
        for node in 0..60 {
            // The reports of one action disagree on when it began, because its age is rounded.
            for (after_ms, age_s) in [(0, 0), (1_500, 2), (2_500, 2)] {
                let now = start + Duration::from_millis(u64::from(node) * 19_990 + after_ms);
                report(&mut journal, now, node, kind, 1, age_s);
            }
        }
        let entries = journal.entries();
        assert!(entries.last().unwrap().began > start + secs(880));
        let connections = entries.iter().map(|entry| entry.totals().connections);
        assert_eq!(connections.sum::<u64>(), 60);
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn the_log_has_an_entry_soon_and_its_final_count_later() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap());
    tracing::subscriber::with_default(subscriber.finish(), || {
        let (mut journal, start) = (Journal::default(), Instant::now());
        for second in 0..100 {
            let (now, connections) = (start + secs(second.into()), 1 + second.min(59));
            report(
                &mut journal,
                now,
                1,
                ActionKind::Evicted,
                connections,
                second,
            );
            journal.tick(now);
        }
    });
    let text = std::fs::read_to_string(log.path()).unwrap();
    let counts = text.lines().filter_map(|line| line.split_once("(dead): "));
    assert_eq!(
        Vec::from_iter(counts.map(|(_, rest)| &rest[..2])),
        ["11", "60"]
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_fault_after_a_recovery_has_its_own_entry_but_a_late_node_does_not() {
    for is_cut_off in [false, true] {
        let lan = Lan::new();
        let (control_plane, worker) = lan.cluster().await;
        let (late, endpoint) = (&control_plane[1], eviction(3).endpoint.unwrap());
        let all_see = async |sight: Sight| {
            for node in [&control_plane[0], late, &worker] {
                node.gossip.see(endpoint, sight.clone());
            }
            sleep(secs(4)).await;
        };
        lan.cut_off(if is_cut_off { &[9] } else { &[] });
        for connections in [2, 3] {
            all_see(Sight::NotReady("hangs".into())).await;
            control_plane[0].gossip.record(eviction(3), 100);
            worker.gossip.record(eviction(3), connections);
            sleep(secs(4)).await;
            all_see(Sight::Ready).await;
            late.gossip.record(eviction(3), 10);
            sleep(secs(2)).await;
        }
        lan.cut_off(&[]);
        sleep(secs(30)).await;
        let events = control_plane[0].events();
        let resets = events.iter().filter_map(|text| text.split_once("left "));
        assert_eq!(
            Vec::from_iter(resets.map(|(_, rest)| rest)),
            [112, 113].map(|count| format!("node-3 (dead): {count} connections")),
            "{events:#?}"
        );
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn resets_at_both_addresses_of_an_apiserver_count() {
    let lan = Lan::new();
    let (control_plane, worker) = lan.cluster().await;
    let mut settings = lan.settings(4, true);
    settings.apiservers.push((at(44).ip(), 6443).into());
    let _both = lan.start(4, &[1], settings);
    sleep(secs(30)).await;
    for (host, connections) in [(4, 0), (44, 0), (4, 2), (44, 3)] {
        for node in [&control_plane[0], &worker] {
            node.gossip.record(eviction(host), connections);
        }
        sleep(secs(3)).await;
    }
    let expected = ["2 nodes left node-4 (dead): 10 connections"];
    assert_eq!(control_plane[0].events(), expected);
}

#[test]
fn a_repeated_report_finds_its_entry_although_a_later_fault_was_reported_first() {
    let (mut journal, start) = (Journal::default(), Instant::now());
    let (actor, now) = (Record::default(), start + secs(60));
    let hangs = || Sight::NotReady("hangs".into());
    for (at, sight) in [(6, hangs()), (15, Sight::Ready), (25, hangs())] {
        journal.see(start + secs(at), &actor, None, "cp".into(), sight);
    }
    report(&mut journal, now, 1, ActionKind::Evicted, 1, 30);
    for (number, age_s, connections) in [(1, 50, 2), (2, 30, 4), (1, 50, 3)] {
        let action = Action {
            number,
            age_s,
            subject: eviction(3),
            connections,
            in_pods: 0,
        };
        journal.add(now, &actor, false, "cp".into(), &action);
    }
    let resets = journal.entries().into_iter();
    let resets = resets.filter(|entry| entry.totals().reported);
    assert_eq!(
        Vec::from_iter(
            resets.map(|entry| ((entry.began - start).as_secs(), entry.totals().connections))
        ),
        [(10, 3), (30, 5)]
    );
}

fn texts(journal: &Journal) -> Vec<String> {
    journal.entries().iter().map(ToString::to_string).collect()
}

#[test]
fn an_entry_keeps_its_sums_and_its_mark_when_later_ones_displace_its_names() {
    let (mut journal, start) = (Journal::default(), Instant::now());
    journal.tick(start);
    for fault in 0..22 {
        for node in 0..5_000 {
            report(
                &mut journal,
                start + secs(60 * fault),
                node,
                ActionKind::Evicted,
                1,
                0,
            );
        }
    }
    assert_eq!(
        texts(&journal)[0],
        "at least 5000 nodes left cp (dead): 5000 connections"
    );
    let first = journal.entries()[0];
    assert!(first.totals().reported && first.nodes().count() == 0);
}

#[test]
fn a_fault_is_noted_although_its_node_was_forgotten_in_the_last_one() {
    let (mut journal, now) = (Journal::default(), Instant::now());
    let hangs = || Sight::NotReady("hangs".into());
    for (name, sight) in [
        ("cp", hangs()),
        ("10.0.0.3:6443", Sight::Ready),
        ("cp", hangs()),
    ] {
        journal.see(
            now,
            &Record::default(),
            eviction(3).endpoint,
            name.into(),
            sight,
        );
    }
    let unready = "cp is not ready for this node: hangs";
    assert_eq!(texts(&journal), [unready, "cp is ready again", unready]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn nodes_that_fall_silent_together_share_an_entry_and_so_does_their_return() {
    let lan = Lan::new();
    let (control_plane, _worker) = lan.cluster().await;
    let _others = [10, 11].map(|host| lan.worker(host, &[1]));
    sleep(secs(10)).await;
    lan.cut_off(&[9, 10, 11]);
    sleep(secs(40)).await;
    for node in &control_plane {
        node.gossip.record(eviction(3), 1);
    }
    sleep(secs(5)).await;
    let silent = "this node no longer heard 3 nodes";
    let left = "3 nodes left node-3 (dead): 3 connections";
    assert_eq!(
        control_plane[0].all_events(),
        [silent, &format!("at least {left}")]
    );
    lan.cut_off(&[]);
    sleep(secs(30)).await;
    assert_eq!(
        control_plane[0].all_events(),
        [silent, left, "this node heard 3 nodes again"]
    );
}

#[test]
fn a_saved_entry_counts_a_repeated_report_once_whichever_comes_first() {
    const DATE: u64 = 1_800_000_000_000;
    let (mut old, start) = (Journal::default(), Instant::now());
    assert_eq!(old.take_unsaved(start, DATE), None);
    for is_read_first in [true, false] {
        for node in 1..=3 {
            report(
                &mut old,
                start,
                node,
                ActionKind::Evicted,
                2 + u32::from(!is_read_first),
                0,
            );
        }
        let mut saved = old.take_unsaved(start, DATE);
        assert_eq!(old.take_unsaved(start, DATE), None);

        let (mut new, now) = (Journal::default(), start + secs(600));
        if is_read_first {
            new.restore(now, DATE + 600_000, saved.take().unwrap());
        }
        report(&mut new, now, 2, ActionKind::Evicted, 2, 600);
        new.restore(now, DATE + 600_000, saved.unwrap_or_default());
        let connections = if is_read_first { 6 } else { 9 };
        assert_eq!(
            texts(&new),
            [format!(
                "at least 3 nodes left cp (dead): {connections} connections"
            )]
        );
        assert_eq!(new.entries()[0].began, start);
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_restart_during_a_fault_keeps_its_entry_its_name_and_the_return_of_its_node() {
    const DATE: u64 = 1_800_000_000_000;
    let lan = Lan::new();
    let (mut control_plane, worker) = lan.cluster().await;
    lan.cut_off(&[3]);
    sleep(secs(6)).await;
    worker.gossip.record(eviction(3), 2);
    sleep(secs(60)).await;
    let saved = control_plane[0].gossip.unsaved_events(DATE).unwrap();
    control_plane[0] = lan.control_plane(1, &[2]);
    control_plane[0].gossip.restore_events(DATE, saved);
    sleep(secs(60)).await;
    lan.cut_off(&[]);
    sleep(secs(60)).await;
    let expected = [
        "this node no longer heard node-3",
        "node-9 left node-3 (dead): 2 connections",
        "this node heard node-3 again",
    ];
    assert_eq!(control_plane[0].all_events(), expected);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn the_last_word_on_a_node_is_true_and_no_report_can_give_it() {
    let lan = Lan::new();
    let (control_plane, worker) = lan.cluster().await;
    worker.gossip.record(ActionKind::Returned.into(), 0);
    sleep(secs(5)).await;
    for (hosts, seconds) in [(&[9][..], 19), (&[], 6), (&[9], 40)] {
        lan.cut_off(hosts);
        sleep(secs(seconds)).await;
    }
    let silent = "this node no longer heard node-9";
    let heard = "this node heard node-9 again";
    assert_eq!(control_plane[0].all_events(), [silent, heard, silent]);
    lan.cut_off(&[]);
    sleep(secs(60)).await;
    assert_eq!(control_plane[0].all_events()[3..], [heard]);
}

#[test]
fn a_restored_fault_hides_no_later_one_and_a_late_clock_keeps_the_order() {
    let (mut old, start) = (Journal::default(), Instant::now());
    let see = |journal: &mut Journal, second, sight| {
        let at = start + secs(second);
        journal.see(at, &Record::default(), None, "cp".into(), sight);
    };
    see(&mut old, 0, Sight::NotReady("first".into()));
    see(&mut old, 10, Sight::Ready);
    see(&mut old, 20, Sight::NotReady("second".into()));
    let saved = old.take_unsaved(start + secs(20), 1_800_000_000_000);
    let mut new = Journal::default();
    new.tick(start + secs(20));
    new.restore(start + secs(20), 0, saved.unwrap());
    see(&mut new, 30, Sight::NotReady("still the second".into()));
    see(&mut new, 600, Sight::NotReady("third".into()));
    let times = new.entries().into_iter().map(|entry| entry.began - start);
    assert_eq!(Vec::from_iter(times), [0, 10, 20, 600].map(secs));
}

#[test]
fn evictions_from_a_slow_apiserver_go_on_while_their_count_grows() {
    let (mut journal, start) = (Journal::default(), Instant::now());
    for (second, connections, goes_on) in
        [(0, 0, false), (9, 1, true), (99, 2, true), (130, 2, false)]
    {
        let action = Action {
            number: 1,
            age_s: second,
            subject: Subject {
                reason: Some(ResetReason::Degraded),
                ..eviction(3)
            },
            connections,
            in_pods: 0,
        };
        let now = start + secs(second.into());
        journal.add(now, &Record::default(), false, "cp".into(), &action);
        assert_eq!(
            journal.left_as_slow(now).contains("cp"),
            goes_on,
            "{second}"
        );
    }
}
