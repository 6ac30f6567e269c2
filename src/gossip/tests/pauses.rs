//! An order to pause reaches all nodes, and only control-plane nodes can give it.

use super::*;
use crate::gossip::{MAX_PAUSE, PauseOrder};

const HOUR: u32 = 3_600;

impl Node {
    /// `clock` is what the node's wall clock says.
    fn order(&self, clock: u32, seconds: u32) {
        self.pause
            .send_modify(|pause| pause.give(Instant::now(), clock, seconds));
        self.gossip.follow_pause();
    }

    fn left(&self) -> Option<Duration> {
        self.pause.borrow().left(Instant::now())
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn all_nodes_pause_confirm_and_resume_although_no_clocks_agree() {
    let lan = Lan::new();
    let (mut control_plane, worker) = lan.cluster().await;
    control_plane[0].order(1_000_000, HOUR);
    within(secs(1), || worker.left().is_some()).await;
    let is_confirmed = |survey: crate::gossip::Survey<'_>| {
        survey
            .peers
            .iter()
            .all(|peer| peer.record.pause.generation == 1_000_000)
    };
    within(secs(3), || control_plane[0].gossip.survey(is_confirmed)).await;

    drop(control_plane.remove(0));
    sleep(secs(600)).await;
    let late = lan.worker(10, &[2]);
    within(secs(3), || late.left().is_some()).await;
    assert!(late.left().unwrap().abs_diff(worker.left().unwrap()) <= secs(3));

    control_plane[1].order(5, 0);
    within(secs(1), || late.left().is_none() && worker.left().is_none()).await;
    assert_eq!(
        control_plane[0].events(),
        ["resets are paused for 60 min", "resets are resumed"]
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn after_a_partition_the_later_order_wins_and_of_equal_ones_the_shorter() {
    for (clock, expected) in [(101, HOUR), (100, 600), (99, 600)] {
        let lan = Lan::new();
        let (control_plane, worker) = lan.cluster().await;
        lan.cut_off(&[3]);
        control_plane[0].order(100, 600);
        control_plane[2].order(clock, HOUR);
        sleep(secs(60)).await;
        lan.cut_off(&[]);
        sleep(secs(30)).await;
        for node in control_plane.iter().chain([&worker]) {
            let left = node.left().unwrap();
            assert!(
                left.abs_diff(secs(u64::from(expected) - 90)) <= secs(3),
                "{clock}: {left:?}"
            );
        }
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn neither_a_worker_nor_an_old_datagram_begins_or_ends_a_pause() {
    let lan = Lan::new();
    let (control_plane, worker) = lan.cluster().await;
    let forger = lan.worker(10, &[1]);
    forger.order(u32::MAX, HOUR);
    let mut impostor = lan.settings(11, true);
    impostor.keyring = lan.verify_only_keyring();
    let impostor = lan.start(11, &[1, 9], impostor);
    impostor.order(u32::MAX, HOUR);
    sleep(secs(30)).await;
    assert_eq!((control_plane[0].left(), worker.left()), (None, None));

    let mut recordings = Vec::new();
    for seconds in [HOUR, 0, HOUR, 0] {
        let recording = lan.record(async {
            control_plane[0].order(1, seconds);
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
async fn a_pause_expires_and_then_leaves_gossip() {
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
        .send_modify(|pause| _ = pause.adopt(Instant::now(), order));
    sleep(secs(50)).await;
    assert!(worker.left().is_some());
    sleep(secs(11)).await;
    for node in control_plane.iter().chain([&worker]) {
        assert_eq!(
            (node.left(), node.pause.borrow().order(Instant::now())),
            (None, PauseOrder::default())
        );
    }
    assert_eq!(
        control_plane[1].events().last().unwrap(),
        "the pause has expired"
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn other_nodes_correct_an_age_that_a_wrong_clock_has_given() {
    let lan = Lan::new();
    let (control_plane, worker) = lan.cluster().await;
    control_plane[0].order(7, HOUR);
    let rebooted = lan.control_plane(4, &[1]);
    let saved = PauseOrder {
        generation: 7,
        lasts_s: HOUR,
        age_s: 2 * HOUR,
    };
    rebooted
        .pause
        .send_modify(|pause| _ = pause.restore(Instant::now(), saved));
    sleep(secs(30)).await;
    assert!(rebooted.left().is_some() && worker.left().is_some());
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_order_that_a_node_hears_late_has_the_time_at_which_it_was_given() {
    let lan = Lan::new();
    let (mut control_plane, _worker) = lan.cluster().await;
    control_plane[1].order(100, HOUR);
    sleep(secs(60)).await;
    control_plane[0] = lan.control_plane(1, &[2]);
    sleep(secs(10)).await;
    lan.cut_off(&[1]);
    control_plane[1].order(200, 0);
    sleep(secs(20)).await;
    lan.cut_off(&[]);
    sleep(secs(30)).await;
    assert_eq!(
        control_plane[0].events(),
        ["resets are paused for 60 min", "resets are resumed"]
    );
    control_plane[0].gossip.journal(|entries| {
        for (entry, expected) in entries.iter().zip([120, 50]) {
            let age = entry.began.elapsed();
            assert!(age.abs_diff(secs(expected)) <= secs(3), "{age:?}");
        }
    });
}
