//! An order to pause reaches all nodes, and only control-plane nodes can give it.

use super::*;
use crate::gossip::{MAX_PAUSE, Pause, PauseOrder};

const HOUR: u32 = 3_600;

impl Node {
    /// Returns the order's generation.
    fn order(&self, seconds: u32) -> u32 {
        self.order_above(0, seconds)
    }

    fn order_above(&self, reported: u32, seconds: u32) -> u32 {
        self.pause
            .send_modify(|pause| pause.give(Instant::now(), reported, seconds));
        self.gossip.follow_pause();
        self.pause.borrow().order(Instant::now()).generation
    }

    fn restore(&self, order: PauseOrder, downtime_s: u32) {
        self.pause
            .send_modify(|pause| pause.restore(Instant::now(), order, downtime_s));
        self.gossip.follow_pause();
    }

    fn saved(&self) -> PauseOrder {
        self.pause.borrow().measured(Instant::now())
    }

    fn left(&self) -> Option<Duration> {
        self.pause.borrow().left(Instant::now())
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn all_nodes_pause_confirm_and_resume() {
    let lan = Lan::new();
    let (mut control_plane, worker) = lan.cluster().await;
    let generation = control_plane[0].order(HOUR);
    within(secs(1), || worker.left().is_some()).await;
    let is_confirmed = |survey: crate::gossip::Survey<'_>| {
        survey
            .peers
            .iter()
            .all(|peer| peer.record.pause.generation == generation)
    };
    within(secs(3), || control_plane[0].gossip.survey(is_confirmed)).await;

    drop(control_plane.remove(0));
    sleep(secs(600)).await;
    let late = lan.worker(10, &[2]);
    within(secs(3), || late.left().is_some()).await;
    assert!(late.left().unwrap().abs_diff(worker.left().unwrap()) <= secs(3));

    control_plane[1].order(0);
    within(secs(1), || late.left().is_none() && worker.left().is_none()).await;
    assert_eq!(
        control_plane[0].events(),
        ["resets are paused for 60 min", "resets are resumed"]
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn after_a_partition_the_later_order_wins() {
    // The lengths of the orders on the larger side, and of the later order on the other.
    let table: [(&[u32], u32); 3] = [(&[600], HOUR), (&[HOUR, 0, 0], HOUR), (&[HOUR], 600)];
    for (earlier, later) in table {
        let lan = Lan::new();
        let (control_plane, worker) = lan.cluster().await;
        lan.cut_off(&[3]);
        for seconds in earlier {
            control_plane[0].order(*seconds);
        }
        sleep(secs(10)).await;
        control_plane[2].order(later);
        sleep(secs(60)).await;
        lan.cut_off(&[]);
        sleep(secs(30)).await;
        for node in control_plane.iter().chain([&worker]) {
            let (left, expected) = (node.left().unwrap(), secs(u64::from(later) - 90));
            assert!(left.abs_diff(expected) <= secs(3), "{earlier:?}: {left:?}");
        }
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn of_two_orders_of_one_generation_the_shorter_wins() {
    let lan = Lan::new();
    let (control_plane, worker) = lan.cluster().await;
    control_plane[0].order_above(1_000, HOUR);
    control_plane[2].order_above(1_000, 600);
    sleep(secs(10)).await;
    for node in control_plane.iter().chain([&worker]) {
        assert!(node.left().unwrap().abs_diff(secs(590)) <= secs(3));
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn no_stored_or_reported_generation_blocks_later_orders() {
    let lan = Lan::new();
    let (control_plane, worker) = lan.cluster().await;
    let last = PauseOrder {
        generation: u32::MAX,
        ..PauseOrder::default()
    };
    control_plane[0].restore(last, 0);
    for seconds in [HOUR, 0, 2 * HOUR, 0, HOUR] {
        sleep(secs(5)).await;
        control_plane[1].order_above(u32::MAX, seconds);
        within(secs(1), || worker.left().is_some() == (seconds > 0)).await;
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn neither_a_worker_nor_an_old_datagram_begins_or_ends_a_pause() {
    let lan = Lan::new();
    let (control_plane, worker) = lan.cluster().await;
    let forger = lan.worker(10, &[1]);
    forger.order_above(u32::MAX, HOUR);
    let mut impostor = lan.settings(11, true);
    impostor.keyring = lan.verify_only_keyring();
    let impostor = lan.start(11, &[1, 9], impostor);
    impostor.order_above(u32::MAX, HOUR);
    sleep(secs(30)).await;
    assert_eq!((control_plane[0].left(), worker.left()), (None, None));

    let mut recordings = Vec::new();
    for seconds in [HOUR, 0, HOUR, 0] {
        let recording = lan.record(async {
            control_plane[0].order(seconds);
            sleep(secs(10)).await;
        });
        recordings.push(recording.await);
        recordings
            .concat()
            .into_iter()
            .for_each(|packet| lan.send(packet));
        sleep(secs(2)).await;
        assert_eq!(worker.left().is_some(), seconds > 0);
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_pause_expires_after_a_day_at_the_latest() {
    let lan = Lan::new();
    let (control_plane, worker) = lan.cluster().await;
    let age_s = u32::try_from(MAX_PAUSE.as_secs()).unwrap() - 60;
    let order = PauseOrder {
        generation: 7,
        lasts_s: u32::MAX,
        age_s,
    };
    control_plane[0]
        .pause
        .send_modify(|pause| _ = pause.adopt(Instant::now(), order, false));
    sleep(secs(50)).await;
    assert!(worker.left().is_some());
    sleep(secs(11)).await;
    for node in control_plane.iter().chain([&worker]) {
        assert_eq!(node.left(), None);
    }
    sleep(secs(2)).await;
    assert_eq!(
        control_plane[1].events().last().unwrap(),
        "the pause has expired"
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_wrong_date_at_a_restart_neither_ends_nor_prolongs_a_pause() {
    for downtime_s in [0, 2 * HOUR, u32::MAX] {
        let lan = Lan::new();
        let (mut control_plane, worker) = lan.cluster().await;
        control_plane[0].order(HOUR);
        let saved = control_plane[0].saved();
        sleep(secs(20)).await;
        control_plane[0] = lan.control_plane(1, &[2]);
        control_plane[0].restore(saved, downtime_s);
        let new = lan.worker(10, &[1]);
        sleep(secs(20)).await;
        for node in control_plane.iter().chain([&worker, &new]) {
            let left = node.left().unwrap();
            assert!(left.abs_diff(secs(3_560)) <= secs(3), "{left:?}");
        }
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_node_with_old_state_revives_no_pause() {
    for (is_resumed, has_memory) in [(false, false), (false, true), (true, false), (true, true)] {
        let lan = Lan::new();
        let (mut control_plane, worker) = lan.cluster().await;
        control_plane[0].order(2 * HOUR);
        let snapshot = control_plane[0].saved();
        if is_resumed {
            sleep(secs(10)).await;
            control_plane[1].order(0);
        }
        sleep(secs(10)).await;
        let days_later = PauseOrder {
            age_s: 72 * HOUR,
            ..worker.saved()
        };
        for node in control_plane.iter().chain([&worker]) {
            let age = |pause: &mut Pause| _ = pause.adopt(Instant::now(), days_later, false);
            node.pause.send_modify(age);
        }
        sleep(secs(5)).await;

        control_plane[0] = lan.control_plane(1, &[2]);
        let reverted = &control_plane[0];
        if has_memory {
            let adopt = |pause: &mut Pause| _ = pause.adopt(Instant::now(), snapshot, false);
            reverted.pause.send_modify(adopt);
        } else {
            reverted.restore(snapshot, 0);
        }
        for _ in 0..100 {
            sleep(Duration::from_millis(100)).await;
            assert_eq!((worker.left(), control_plane[1].left()), (None, None));
        }
        assert_eq!(reverted.left(), None);
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn after_a_restart_of_all_nodes_each_goes_by_its_own_date() {
    let lan = Lan::new();
    let saved = PauseOrder {
        generation: 7,
        lasts_s: HOUR,
        age_s: 0,
    };
    for (wrong_s, right_s) in [(0, 3 * HOUR), (3 * HOUR, 60)] {
        let nodes = [1, 2].map(|host| lan.control_plane(host, &[1]));
        let worker = lan.worker(9, &[1]);
        nodes[0].restore(saved, wrong_s);
        nodes[1].restore(saved, right_s);
        worker.restore(saved, right_s);
        sleep(secs(30)).await;
        for node in [&nodes[1], &worker] {
            assert_eq!(node.left().is_some(), right_s < HOUR);
        }
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_pause_that_has_ended_while_all_nodes_were_off_does_not_return() {
    let saved = PauseOrder {
        generation: 7,
        lasts_s: 2 * HOUR,
        age_s: 0,
    };
    for has_memory in [false, true] {
        let lan = Lan::new();
        let nodes = [
            lan.control_plane(1, &[3]),
            lan.control_plane(3, &[1]),
            lan.worker(9, &[1]),
        ];
        for (node, days) in nodes.iter().zip([10, 10, 11]) {
            node.restore(saved, days * 24 * HOUR);
        }
        sleep(secs(10)).await;
        let reverted = lan.control_plane(2, &[1]);
        if has_memory {
            let adopt = |pause: &mut Pause| _ = pause.adopt(Instant::now(), saved, false);
            reverted.pause.send_modify(adopt);
        } else {
            reverted.restore(saved, 0);
        }
        let new = lan.worker(10, &[2]);
        for _ in 0..150 {
            sleep(Duration::from_millis(100)).await;
            assert!(nodes.iter().all(|node| node.left().is_none()));
        }
        assert_eq!((reverted.left(), new.left()), (None, None));
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_earlier_order_on_one_nodes_disk_overrules_no_later_one() {
    // The saved order's length and age, and the length of the later order.
    for (lasts_s, downtime_s, later) in [(2 * HOUR, 30, 0), (0, 240 * HOUR, HOUR), (60, HOUR, HOUR)]
    {
        let lan = Lan::new();
        let nodes = [lan.control_plane(1, &[]), lan.worker(9, &[1])];
        sleep(secs(5)).await;
        nodes[0].order(later);
        let saved = PauseOrder {
            generation: 2_000_000_000,
            lasts_s,
            age_s: 0,
        };
        let returned = lan.control_plane(2, &[1]);
        returned.restore(saved, downtime_s);
        sleep(secs(15)).await;
        for node in &nodes {
            assert_eq!(node.left().is_some(), later > 0, "{saved:?}");
        }
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_new_node_obeys_the_only_control_plane_node_after_its_restart() {
    let lan = Lan::new();
    let saved = PauseOrder {
        generation: 7,
        lasts_s: HOUR,
        age_s: 0,
    };
    for (downtime_s, is_paused) in [(60, true), (2 * HOUR, false)] {
        let only = lan.control_plane(1, &[]);
        only.restore(saved, downtime_s);
        let new = lan.worker(9, &[1]);
        sleep(secs(30)).await;
        assert_eq!(new.left().is_some(), is_paused);
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_order_that_a_node_hears_late_has_the_time_at_which_it_was_given() {
    let lan = Lan::new();
    let (mut control_plane, _worker) = lan.cluster().await;
    control_plane[1].order(HOUR);
    sleep(secs(60)).await;
    control_plane[0] = lan.control_plane(1, &[2]);
    sleep(secs(10)).await;
    lan.cut_off(&[1]);
    control_plane[1].order(0);
    sleep(secs(20)).await;
    lan.cut_off(&[]);
    sleep(secs(30)).await;
    assert_eq!(
        control_plane[0].events(),
        ["resets are paused for 60 min", "resets are resumed"]
    );
    control_plane[0].gossip.journal(|entries| {
        let orders = entries
            .iter()
            .filter(|entry| ["paused", "resumed"].contains(&entry.kind()));
        for (entry, expected) in orders.zip([120, 50]) {
            let age = entry.began.elapsed();
            assert!(age.abs_diff(secs(expected)) <= secs(3), "{age:?}");
        }
    });
}

#[tokio::test(crate = "lab::virtual_time")]
async fn the_events_name_who_has_paused_and_who_has_overruled_that() {
    let lan = Lan::new();
    let (control_plane, _worker) = lan.cluster().await;
    lan.cut_off(&[3]);
    for (host, seconds) in [(2, 2 * HOUR), (3, 5)] {
        let node = &control_plane[usize::from(host) - 1];
        node.pause.send_modify(|pause| {
            pause.give(Instant::now(), 0, seconds);
            pause.giver = crate::engine::Endpoint::from(SocketAddr::new(at(host).ip(), 6443))
                .tag()
                .0;
        });
        node.gossip.follow_pause();
        sleep(secs(10)).await;
    }
    lan.cut_off(&[]);
    sleep(secs(30)).await;
    let expected = [
        "resets are paused for 2 h, requested on node-2",
        "the pause is overruled, requested on node-3",
    ];
    assert_eq!(control_plane[0].events(), expected);
}
