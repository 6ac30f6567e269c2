//! What nodes learn from each other while nobody attacks them.

use super::*;
use crate::engine::Endpoint;
use crate::engine::event::ApiserverState::{NotReady, Ready, WithoutEtcd};
use crate::engine::event::{HealthState, Observation};
use crate::protection::verdict::Level;

const MOMENT: Duration = Duration::from_millis(100);

#[tokio::test(crate = "lab::virtual_time")]
async fn any_peer_is_enough_as_a_seed() {
    let lan = Lan::new();
    let (control_plane, worker) = lan.cluster().await;
    for seed in [2, 9] {
        let newcomer = lan.worker(10, &[seed]);
        within(MOMENT, || newcomer.apiservers() == [1, 2, 3]).await;
    }
    let fourth = lan.control_plane(4, &[9]);
    within(secs(5), || worker.apiservers() == [1, 2, 3, 4]).await;
    within(secs(5), || control_plane[0].apiservers() == [2, 3, 4]).await;
    assert_eq!(fourth.apiservers(), [1, 2, 3]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_whole_cluster_can_start_with_a_worker_as_its_seed() {
    let lan = Lan::new();
    let workers = [lan.worker(9, &[]), lan.worker(10, &[9])];
    sleep(MOMENT).await;
    let _control_plane = [1, 2, 3].map(|host| lan.control_plane(host, &[9]));
    within(secs(3), || {
        workers
            .iter()
            .all(|worker| worker.apiservers() == [1, 2, 3])
    })
    .await;
}

/// A busy node answers as late as a distant one. chitchat then sends its next request before the
/// answer to the last one has arrived.
#[tokio::test(crate = "lab::virtual_time")]
async fn a_new_control_plane_node_is_found_although_answers_are_late() {
    for delay_ms in [150, 300, 450, 700] {
        let lan = Lan::new();
        let (control_plane, worker) = lan.cluster().await;
        lan.wires.lock().delay = Duration::from_millis(delay_ms);
        let _fourth = lan.control_plane(4, &[1, 2, 3]);
        let knows_fourth = |node: &Node| node.apiservers().contains(&4);
        let all = || control_plane.iter().chain([&worker]);
        within(secs(15), || all().all(knows_fourth)).await;
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_seed_may_be_a_vip_that_moves() {
    let lan = Lan::new();
    let (control_plane, _) = lan.cluster().await;
    lan.wires.lock().vip = Some((at(50), at(1)));
    let worker = lan.worker(10, &[50]);
    sleep(secs(6)).await;

    // The worker sends to the VIP, so the control-plane node must use the VIP as the source address
    // of its own messages. Otherwise a stateful firewall would drop them.
    let pushes = lan.record(async {
        control_plane[0].set_status(NotReady);
        sleep(MOMENT).await;
    });
    assert!(
        pushes
            .await
            .iter()
            .any(|push| (push.from, push.to) == (at(50), at(10)))
    );
    for holder in [1, 2] {
        lan.wires.lock().vip = Some((at(50), at(holder)));
        let mut missing = 0;
        for _ in 0..60 {
            sleep(secs(1)).await;
            missing += 3 - worker.apiservers().len();
        }
        assert!(
            missing < holder.into(),
            "{missing} s with the holder {holder}"
        );
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn learnt_addresses_replace_a_dead_seed() {
    let lan = Lan::new();
    let (mut control_plane, worker) = lan.cluster().await;
    let addresses = worker.news.borrow().addresses.clone();
    drop((worker, control_plane.remove(0)));
    let worker = lan.worker(9, &[1]);
    worker.gossip.add_contacts(&addresses);
    within(MOMENT, || worker.apiservers() == [2, 3]).await;
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_status_arrives_at_once_and_a_lost_push_is_repaired() {
    let lan = Lan::new();
    let (control_plane, worker) = lan.cluster().await;
    let has = |status| worker.statuses().get(&2) == Some(&Some(status));
    control_plane[1].set_status(WithoutEtcd);
    within(MOMENT, || has(WithoutEtcd)).await;

    for (status, gap, limit) in [(Ready, MOMENT, secs(2)), (NotReady, secs(3), secs(6))] {
        lan.cut_off(&[9]);
        control_plane[1].set_status(status);
        sleep(gap).await;
        lan.cut_off(&[]);
        within(limit, || has(status)).await;
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn the_successor_of_a_stopped_agent_can_push_within_2_s() {
    let lan = Lan::new();
    let (mut control_plane, worker) = lan.cluster().await;
    for _ in 0..10 {
        control_plane[1].gossip.leave().await;
        control_plane[1] = lan.control_plane(2, &[1]);
        sleep(secs(2)).await;
        control_plane[1].set_status(NotReady);
        within(MOMENT, || worker.statuses()[&2] == Some(NotReady)).await;
    }
    sleep(secs(30)).await;
    assert_eq!(control_plane[0].peers(), ["node-2", "node-3", "node-9"]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_silent_node_is_away_and_then_disappears() {
    let lan = Lan::new();
    let (mut control_plane, worker) = lan.cluster().await;
    control_plane.pop();
    within(secs(15), || worker.apiservers() == [1, 2]).await;
    assert_eq!(worker.peers(), ["node-1", "node-2", "node-3?"]);
    drop(worker);
    sleep(secs(620)).await;
    assert_eq!(control_plane[0].peers(), ["node-2", "node-9?"]);
    control_plane.pop();
    sleep(secs(3_000)).await;
    assert!(control_plane[0].peers().is_empty());
}

#[tokio::test(crate = "lab::virtual_time")]
#[ignore = "computes for long: .ci/run long-tests"]
async fn hundreds_of_replacements_leave_nothing_behind() {
    let lan = Lan::new();
    let (mut control_plane, worker) = lan.cluster().await;
    let mut newest = 3;
    for host in 100..300 {
        control_plane.push(lan.control_plane(host, &[newest]));
        within(secs(10), || worker.apiservers().contains(&host)).await;
        control_plane.remove(0);
        newest = host;
    }
    sleep(secs(630)).await;
    assert_eq!(worker.peers(), ["node-297", "node-298", "node-299"]);
    assert_eq!(control_plane[0].peers(), ["node-298", "node-299", "node-9"]);
    assert!(bytes_per_second(&lan, 9).await <= 140);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_long_partition_heals_although_the_seed_is_dead() {
    let lan = Lan::new();
    let (mut control_plane, worker) = lan.cluster().await;
    control_plane.remove(0);
    lan.cut_off(&[3]);
    sleep(secs(3_600)).await;
    lan.cut_off(&[]);
    within(secs(15), || worker.apiservers() == [2, 3]).await;
    assert_eq!(control_plane[0].apiservers(), [3]);
}

#[tokio::test(crate = "lab::virtual_time")]
#[ignore = "computes for long: .ci/run long-tests"]
async fn with_30_percent_loss_a_record_is_nearly_always_live() {
    let lan = Lan::new();
    let (_control_plane, worker) = lan.cluster().await;
    lan.wires.lock().loss = 0.3;
    let mut live = 0;
    for _ in 0..500 {
        sleep(secs(1)).await;
        live += worker.apiservers().len();
    }
    assert!(live > 3 * 475, "{live}");
}

/// The average send rate of a host, including the UDP and IPv4 headers.
async fn bytes_per_second(lan: &Lan, host: u16) -> usize {
    let packets = lan.record(sleep(secs(100))).await.into_iter();
    let sent = packets.filter(|packet| packet.from == at(host));
    sent.map(|packet| packet.bytes.len() + 28).sum::<usize>() / 100
}

/// What a node observes of three apiservers and the load balancer.
fn health(rtt_ms: u64) -> LocalHealth {
    let observe = |host| Observation {
        endpoint: Endpoint::from(at(host)).tag(),
        rtt: Some(Duration::from_millis(rtt_ms)),
        state: HealthState::Ready,
        connections: 2,
    };
    LocalHealth {
        reason: String::new(),
        apiserver: None,
        observations: (1..=4).map(observe).collect(),
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_worker_sends_at_most_140_bytes_a_second() {
    let lan = Lan::new();
    let _cluster = lan.cluster().await;
    let mut settings = lan.settings(10, false);
    settings.name = "ip-10-100-200-250.eu-central-1.compute.internal".to_owned();
    let worker = lan.start(10, &[9], settings);
    worker.gossip.publish(health(1));
    // Exclude the extra reports at startup from the measurement.
    sleep(secs(10)).await;
    let sent = bytes_per_second(&lan, 10).await;
    assert!(sent <= 140, "{sent}");
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_node_gets_the_round_trips_of_control_plane_nodes_only() {
    let lan = Lan::new();
    let (control_plane, worker) = lan.cluster().await;
    control_plane[0].gossip.publish(health(20));
    worker.gossip.publish(health(1));
    sleep(secs(2)).await;
    let newcomer = lan.worker(10, &[1]);
    sleep(MOMENT).await;
    let records = newcomer.news.borrow().records.clone();
    let told: Vec<_> = records
        .iter()
        .flat_map(|record| record.round_trips.values())
        .collect();
    let is_right = |rtt: &&Duration| (19..=21).contains(&rtt.as_millis());
    assert!(!told.is_empty() && told.iter().all(is_right), "{told:?}");
    within(secs(10), || newcomer.news.borrow().cluster_size == 5).await;
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_new_verdict_does_not_wait_for_the_next_round() {
    let lan = Lan::new();
    let (control_plane, worker) = lan.cluster().await;
    for level in Level::ALL {
        worker.gossip.set_verdict(level);
        let has_arrived = |survey: crate::gossip::Survey<'_>| {
            survey
                .peers
                .iter()
                .any(|peer| peer.record.verdict == Some(level))
        };
        within(secs(2), || control_plane[0].gossip.survey(has_arrived)).await;
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_rotation_node_by_node_loses_no_record() {
    let lan = Lan::new();
    let (control_plane, worker) = lan.cluster().await;
    for keyring in lan.keyring.rotation() {
        let verify_only = Keyring::parse(keyring.verify_only_text().as_bytes()).unwrap();
        let steps = control_plane.iter().map(|node| (node, &keyring));
        for (node, keyring) in steps.chain([(&worker, &verify_only)]) {
            node.gossip.set_keyring(keyring);
            sleep(secs(20)).await;
            assert_eq!(worker.apiservers(), [1, 2, 3]);
            assert_eq!(control_plane[2].peers(), ["node-1", "node-2", "node-9"]);
        }
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_shared_name_is_told_from_a_new_address() {
    let lan = Lan::new();
    let (control_plane, worker) = lan.cluster().await;
    drop(worker);
    let _moved = lan.start(10, &[1], lan.settings(9, false));
    sleep(secs(1)).await;
    assert_eq!(control_plane[0].peers(), ["node-2", "node-3", "node-9"]);
    let _clone = lan.start(11, &[1], lan.settings(9, false));
    within(secs(15), || {
        control_plane[0].peers().contains(&"node-9!".to_owned())
    })
    .await;
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_isolated_node_says_what_it_has_observed() {
    let lan = Lan::new();
    let stranger = GossipSettings {
        keyring: Keyring::random(),
        ..lan.settings(21, true)
    };
    let cases = [
        (lan.worker(10, &[1]), "no answer from 10.0.0.1:7447"),
        (lan.worker(11, &[10]), "only workers answer: 10.0.0.10:7447"),
        (lan.worker(12, &[]), "no other node is known"),
        (lan.worker(13, &[13]), "no other node is known"),
        (
            lan.worker(20, &[21]),
            "from 10.0.0.21:7447 use the unknown key",
        ),
        (lan.start(21, &[20], stranger), "use the unknown key"),
    ];
    let alone = [lan.control_plane(30, &[]), lan.control_plane(31, &[31])];
    sleep(secs(12)).await;
    for (node, expected) in &cases {
        let observation = node.gossip.isolation().unwrap().reason;
        assert!(observation.contains(expected), "{observation}");
    }
    assert!(alone.iter().all(|node| node.gossip.isolation().is_none()));

    let _control_plane = lan.control_plane(1, &[]);
    within(secs(15), || cases[1].0.gossip.isolation().is_none()).await;
}

#[tokio::test(crate = "lab::virtual_time")]
async fn five_minutes_without_the_control_plane_degrade_a_node() {
    let lan = Lan::new();
    let (_control_plane, worker) = lan.cluster().await;
    // This control-plane node still hears a worker.
    let fourth = lan.control_plane(4, &[1, 2, 3]);
    let _its_worker = lan.worker(10, &[4]);
    let only = lan.control_plane(30, &[]);
    sleep(secs(30)).await;
    let level = |node: &Node| node.gossip.problem().map(|finding| finding.level);

    lan.cut_off(&[4, 10]);
    sleep(secs(290)).await;
    assert_eq!(level(&fourth), None);
    sleep(secs(30)).await;
    assert_eq!(level(&fourth), Some(Level::Degraded));
    assert_eq!(fourth.gossip.isolation(), None);

    lan.cut_off(&[9]);
    sleep(secs(290)).await;
    assert_eq!(level(&worker), Some(Level::Protected));
    sleep(secs(30)).await;
    assert_eq!(level(&worker), Some(Level::Degraded));
    let remedy = worker.gossip.isolation().unwrap().remedy;
    assert!(remedy.contains("UDP port 7447"), "{remedy}");

    lan.cut_off(&[]);
    sleep(secs(10)).await;
    assert_eq!([&worker, &fourth, &only].map(level), [None; 3]);
}

/// Behind one-to-one NAT, a control-plane node does not recognise its apiserver's public address as
/// its own, and so runs as a worker. Each node's error must then advise setting `apiservers`.
///
/// Nodes 1 and 2 are such nodes. Address 3 stands for node 1's public address, which node 1 cannot
/// reach.
#[tokio::test(crate = "lab::virtual_time")]
async fn behind_one_to_one_nat_each_node_names_the_setting_apiservers() {
    let lan = Lan::new();
    let nodes = [
        lan.worker(1, &[2, 3]),
        lan.worker(2, &[1, 2]),
        lan.worker(9, &[1, 2]),
    ];
    for wait in [12, 3_600] {
        sleep(secs(wait)).await;
        for node in &nodes {
            let text = node.gossip.isolation().unwrap().to_string();
            assert!(text.starts_with("only workers answer: 10.0.0."), "{text}");
            assert!(
                text.contains("set `apiservers`") && !text.contains("UDP"),
                "{text}"
            );
        }
    }
}
