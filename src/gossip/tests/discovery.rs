//! How nodes find each other, also after failures, and what they learn.

use std::time::Duration;

use tokio::time::Instant;

use super::super::LocalState;
use super::super::testing::DEAD_MEMBER_GRACE;
use super::super::testing::{Lan, Machine, Node, at, ip};
use crate::engine::Event;
use crate::engine::endpoint::{Endpoint, EndpointTag, NodeId};
use crate::engine::event::{AgentState, ApiserverState, HealthState, Observation, Role};
use crate::gossip::crypto::Keyring;

const SECOND: Duration = Duration::from_secs(1);

fn control_planes(lan: &Lan) -> [Machine; 3] {
    [1, 2, 3].map(|host| Machine::new(lan, host, Role::ControlPlane))
}

async fn all_know(nodes: &mut [Node], machines: &[&Machine]) {
    for node in nodes {
        node.until(4 * SECOND, "every control plane is known", |node| {
            let others: Vec<&Machine> = machines
                .iter()
                .copied()
                .filter(|machine| {
                    node.gossip
                        .advertised()
                        .is_none_or(|own| own.ip() != machine.ip())
                })
                .collect();
            node.knows(&others)
        })
        .await;
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_worker_with_one_seed_knows_every_control_plane_within_3_s() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let machines = control_planes(&lan);
    let mut nodes: Vec<Node> = machines
        .iter()
        .map(|machine| machine.start(&keyring, &[at(1)]))
        .collect();
    all_know(&mut nodes, &machines.each_ref()).await;
    let worker = Machine::new(&lan, 9, Role::Worker);
    let mut node = worker.start(&keyring, &[at(2)]);
    let took = node.until(3 * SECOND, "all known and live", |node| {
        node.knows(&machines.each_ref()) && machines.iter().all(|machine| node.sees(&machine.name))
    });
    took.await;
    let members = node.gossip.members();
    assert_eq!(members.len(), 3);
    assert!(
        members
            .iter()
            .all(|member| member.alive && member.role == Role::ControlPlane)
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_worker_measures_its_round_trip_to_every_core_member() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let machines = control_planes(&lan);
    let mut nodes: Vec<Node> = machines
        .iter()
        .map(|machine| machine.start(&keyring, &[at(1)]))
        .collect();
    all_know(&mut nodes, &machines.each_ref()).await;
    let mut worker = Machine::new(&lan, 9, Role::Worker).start(&keyring, &[at(1)]);
    let measured = |node: &Node| {
        let members = node.gossip.members();
        members.len() == 3
            && members
                .iter()
                .all(|member| member.rtt.is_some() && member.last_heard_s.is_some())
    };
    worker.until(2 * SECOND, "all round trips", measured).await;
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_change_of_an_apiserver_is_known_before_the_next_gossip_round() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let machines = control_planes(&lan);
    let mut nodes: Vec<Node> = machines
        .iter()
        .map(|machine| machine.start(&keyring, &[at(1)]))
        .collect();
    all_know(&mut nodes, &machines.each_ref()).await;
    // Between two rounds of chitchat, which could deliver the change by chance.
    nodes[0].idle(5 * SECOND + Duration::from_millis(130)).await;
    let mut state = machines[0].state();
    state.health.apiserver = Some(ApiserverState::NotReady);
    nodes[0].gossip.publish(state.health);
    for node in &mut nodes[1..] {
        node.catch_up();
        let not_ready = |node: &Node| {
            node.record("node-1").unwrap().apiserver == Some(ApiserverState::NotReady)
        };
        let took = node.until(SECOND, "not-ready", not_ready).await;
        assert!(took < Duration::from_millis(20), "{took:?}");
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn chitchat_delivers_what_a_push_could_not() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let machines = control_planes(&lan);
    let mut nodes: Vec<Node> = machines
        .iter()
        .map(|machine| machine.start(&keyring, &[at(1)]))
        .collect();
    all_know(&mut nodes, &machines.each_ref()).await;
    // Nodes 1 and 3 reach each other only through node 2.
    lan.cut(&[ip(1)], &[ip(3)]);
    let mut state = machines[0].state();
    state.health.apiserver = Some(ApiserverState::NotReady);
    nodes[0].gossip.publish(state.health);
    let not_ready =
        |node: &Node| node.record("node-1").unwrap().apiserver == Some(ApiserverState::NotReady);
    nodes[2].until(4 * SECOND, "not-ready", not_ready).await;
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_unchanged_state_is_not_published_again() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let machines = control_planes(&lan);
    let mut nodes: Vec<Node> = machines
        .iter()
        .map(|machine| machine.start(&keyring, &[at(1)]))
        .collect();
    all_know(&mut nodes, &machines.each_ref()).await;
    let versions = |node: &Node| {
        let its =
            |heard: &&Event| matches!(heard, Event::Record(record) if record.name == "node-1");
        node.all.iter().filter(its).count()
    };
    let before = versions(&nodes[1]);
    for apiserver in [
        ApiserverState::Ready,
        ApiserverState::NotReady,
        ApiserverState::Down,
    ] {
        let mut state = machines[0].state();
        state.health.apiserver = Some(apiserver);
        nodes[0].gossip.publish(state.health.clone());
        let told = |node: &Node| node.record("node-1").unwrap().apiserver == Some(apiserver);
        nodes[1].until(2 * SECOND, "the state", told).await;
        for _ in 0..5 {
            nodes[0].gossip.publish(state.health.clone());
            nodes[1].idle(SECOND).await;
        }
    }
    assert_eq!(versions(&nodes[1]) - before, 3);
}

/// The state of a machine with one observation.
fn seeing(machine: &Machine, seen: Observation) -> LocalState {
    let mut state = machine.state();
    state.health.observations = vec![seen];
    state
}

/// The engine publishes each change of a health state at once, so only gossip limits the rate.
#[tokio::test(crate = "lab::virtual_time")]
async fn an_endpoint_that_flaps_25_times_a_second_causes_little_gossip() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let workers = [8, 9].map(|host| Machine::new(&lan, host, Role::Worker));
    let machines: Vec<Machine> = control_planes(&lan).into_iter().chain(workers).collect();
    let mut nodes: Vec<Node> = machines
        .iter()
        .map(|machine| machine.start(&keyring, &[at(1)]))
        .collect();
    nodes[0].idle(10 * SECOND).await;
    let endpoint = Endpoint::from(machines[0].endpoint()).tag();
    let mut sent = Vec::new();
    for states in [
        [HealthState::Ready; 2],
        [HealthState::Suspect, HealthState::Ready],
    ] {
        let before: Vec<u64> = nodes
            .iter()
            .map(|node| node.gossip.stats().datagrams_out.get())
            .collect();
        for state in states.into_iter().cycle().take(500) {
            for (node, machine) in nodes.iter_mut().zip(&machines) {
                node.gossip.publish(
                    seeing(
                        machine,
                        Observation {
                            endpoint,
                            rtt: None,
                            state,
                            connections: 0,
                        },
                    )
                    .health,
                );
                node.catch_up();
            }
            tokio::time::sleep(SECOND / 25).await;
        }
        let after = nodes
            .iter()
            .map(|node| node.gossip.stats().datagrams_out.get());
        sent.push(
            after
                .zip(before)
                .map(|(after, before)| after - before)
                .collect::<Vec<_>>(),
        );
    }
    // In each of the 20 s, a worker sends one Report to each of three core members. A few pushes
    // and their acks add to that.
    for (calm, flapping) in sent[0].iter().zip(&sent[1]) {
        assert!(
            *flapping <= calm + 5 * 20,
            "datagrams of each node without and with flapping: {sent:?}"
        );
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn the_median_round_trip_of_other_nodes_is_reported() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let machines = control_planes(&lan);
    let mut nodes: Vec<Node> = machines
        .iter()
        .map(|machine| machine.start(&keyring, &[at(1)]))
        .collect();
    all_know(&mut nodes, &machines.each_ref()).await;
    for (place, rtt) in [(0, 30), (1, 40)] {
        let rtt = Some(Duration::from_millis(rtt));
        let seen = Observation {
            endpoint: EndpointTag(7),
            rtt,
            state: HealthState::Ready,
            connections: 0,
        };
        nodes[place]
            .gossip
            .publish(seeing(&machines[place], seen).health);
    }
    // Round trips are encoded with an error of up to 3%.
    let median = |node: &Node| node.priors.get(&EndpointTag(7)).map(Duration::as_millis);
    nodes[2]
        .until(5 * SECOND, "the lower of two", |node| {
            matches!(median(node), Some(29..=31))
        })
        .await;
    nodes[0]
        .until(5 * SECOND, "the median without its own", |node| {
            matches!(median(node), Some(38..=42))
        })
        .await;
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_crash_is_detected_within_10_rounds_and_the_record_stays() {
    const ROUND: Duration = Duration::from_millis(256);
    let mut nodes = Vec::new();
    for quarter in 0..4 {
        let (lan, keyring) = (Lan::default(), Keyring::random());
        nodes = Vec::from(control_planes(&lan).map(|machine| machine.start(&keyring, &[at(1)])));
        nodes[0].idle(40 * ROUND + quarter * ROUND / 4).await;
        assert!(nodes[0].sees("node-3"));
        drop(nodes.remove(2));
        // Node 2 may pass on the last heartbeat a round later. chitchat then waits for 7.8 mean
        // intervals, which are at most 8 rounds, and looks once in a round.
        nodes[0]
            .until(10 * ROUND, "node 3 is dead", |node| !node.sees("node-3"))
            .await;
    }
    nodes[0].idle(2 * DEAD_MEMBER_GRACE).await;
    assert!(nodes[0].record("node-3").is_some() && !nodes[0].sees("node-3"));
    assert!(nodes[0].record("node-2").is_some() && nodes[0].sees("node-2"));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn with_30_percent_loss_no_live_core_member_counts_as_dead() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let machines: Vec<Machine> = (1..=3)
        .map(|host| Machine::new(&lan, host, Role::ControlPlane))
        .collect();
    let mut nodes: Vec<Node> = machines
        .iter()
        .map(|machine| machine.start(&keyring, &[at(1)]))
        .collect();
    for node in &mut nodes {
        node.until(10 * SECOND, "all live", |node| node.cluster_size == 3)
            .await;
    }
    lan.lose(0.3);
    let mut dead = Vec::new();
    let began = Instant::now();
    while began.elapsed() < 600 * SECOND {
        nodes[0].idle(SECOND / 4).await;
        for (place, node) in nodes.iter_mut().enumerate() {
            node.catch_up();
            let missing = ["node-1", "node-2", "node-3"]
                .into_iter()
                .filter(|name| !node.sees(name));
            dead.extend(missing.map(|name| (place + 1, name, began.elapsed())));
        }
    }
    assert!(
        dead.is_empty(),
        "{} looks, the first {:?}",
        dead.len(),
        dead.first()
    );
    // A real crash is still detected.
    drop(nodes.pop());
    let took = nodes[0]
        .until(10 * SECOND, "the crash is detected", |node| {
            !node.sees("node-3")
        })
        .await;
    assert!(took <= 3 * SECOND, "{took:?}");
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_core_member_that_was_stalled_declares_no_other_one_dead() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let mut nodes = control_planes(&lan).map(|machine| machine.start(&keyring, &[at(1)]));
    nodes[0].idle(5 * SECOND).await;
    nodes[0].all.clear();
    tokio::time::advance(5 * SECOND).await;
    nodes[0].idle(5 * SECOND).await;
    assert!(
        !nodes[0]
            .all
            .iter()
            .any(|event| matches!(event, Event::ClusterSize(_))),
        "{:?}",
        nodes[0].all
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_leaving_member_announces_it_and_its_record_stays() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let machines = control_planes(&lan);
    let mut nodes: Vec<Node> = machines
        .iter()
        .map(|machine| machine.start(&keyring, &[at(1)]))
        .collect();
    all_know(&mut nodes, &machines.each_ref()).await;
    let leaver = nodes.remove(0);
    leaver.gossip.leave().await;
    for node in &mut nodes {
        node.catch_up();
        let record = node.record("node-1").unwrap();
        assert_eq!(record.agent, AgentState::Leaving);
        assert_eq!(record.endpoints, [Endpoint::from(machines[0].endpoint())]);
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_worker_leaves_after_half_a_second_and_not_at_its_next_tick() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let _core = Machine::new(&lan, 1, Role::ControlPlane).start(&keyring, &[]);
    let mut worker = Machine::new(&lan, 2, Role::Worker).start(&keyring, &[at(1)]);
    worker.idle(SECOND + Duration::from_millis(600)).await;
    let begun = Instant::now();
    worker.gossip.leave().await;
    assert!(
        begun.elapsed() < Duration::from_millis(510),
        "{:?}",
        begun.elapsed()
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_control_plane_at_a_new_address_is_known_within_5_s() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let machines = control_planes(&lan);
    let mut nodes: Vec<Node> = machines
        .iter()
        .map(|machine| machine.start(&keyring, &[at(1)]))
        .collect();
    all_know(&mut nodes, &machines.each_ref()).await;
    drop(nodes.remove(2));
    nodes[0].idle(2 * SECOND).await;
    *machines[2].ip.lock() = Some(ip(33));
    let _back = machines[2].start(&keyring, &[at(1)]);
    for node in &mut nodes {
        node.until(5 * SECOND, "the new address and no other", |node| {
            node.sees("node-3")
                && node.record("node-3").unwrap().endpoints
                    == [Endpoint::from(machines[2].endpoint())]
        })
        .await;
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn gossip_waits_for_an_address_and_follows_it_when_it_changes() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let machines = control_planes(&lan);
    let mut nodes: Vec<Node> = machines[..2]
        .iter()
        .map(|machine| machine.start(&keyring, &[at(1)]))
        .collect();
    let (settings, state) = (
        machines[2].settings(&keyring, &[at(1)]),
        machines[2].state(),
    );
    *machines[2].ip.lock() = None;
    let late = Node::start(&machines[2].world(), settings, state);
    nodes[0].idle(5 * SECOND).await;
    assert_eq!(late.gossip.advertised(), None);
    *machines[2].ip.lock() = Some(ip(3));
    nodes[0]
        .until(6 * SECOND, "the late node", |node| node.sees("node-3"))
        .await;
    let before = late.gossip.state.exchange().me().generation;
    *machines[2].ip.lock() = Some(ip(4));
    nodes[0].idle(12 * SECOND).await;
    assert_eq!(late.gossip.advertised(), Some(at(4)));
    assert!(late.gossip.state.exchange().me().generation > before);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn the_cache_leads_to_the_cluster_when_every_seed_is_dead() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let machines = control_planes(&lan);
    let mut nodes: Vec<Node> = machines
        .iter()
        .map(|machine| machine.start(&keyring, &[at(1)]))
        .collect();
    all_know(&mut nodes, &machines.each_ref()).await;
    nodes[2].idle(SECOND).await;
    // The seed dies, and node 3 restarts without a live seed.
    drop(nodes.remove(0));
    drop(nodes.remove(1));
    nodes[0].idle(10 * SECOND).await;
    let mut back = machines[2].start(&keyring, &[at(1)]);
    back.until(3 * SECOND, "node 2 is found", |node| node.sees("node-2"))
        .await;
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_long_partition_heals_even_if_the_seed_is_dead() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let machines: Vec<Machine> = (1..=5)
        .map(|host| Machine::new(&lan, host, Role::ControlPlane))
        .collect();
    let mut nodes: Vec<Node> = machines
        .iter()
        .map(|machine| machine.start(&keyring, &[at(1)]))
        .collect();
    all_know(&mut nodes, &machines.iter().collect::<Vec<_>>()).await;
    drop(nodes.remove(0));
    lan.cut(&[ip(2), ip(3)], &[ip(4), ip(5)]);
    nodes[0].idle(2 * DEAD_MEMBER_GRACE).await;
    assert!(!nodes[0].sees("node-4") && nodes[0].sees("node-3"));
    lan.heal();
    nodes[0]
        .until(15 * SECOND, "the partition has healed", |node| {
            node.sees("node-4") && node.sees("node-5")
        })
        .await;
}

#[tokio::test(crate = "lab::virtual_time")]
async fn chitchat_is_restarted_after_a_failure_and_nothing_is_lost() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let machines = control_planes(&lan);
    let mut nodes: Vec<Node> = machines
        .iter()
        .map(|machine| machine.start(&keyring, &[at(1)]))
        .collect();
    all_know(&mut nodes, &machines.each_ref()).await;
    nodes[0].idle(3 * SECOND).await;
    let told = nodes[0].all.len();
    nodes[0]
        .gossip
        .signal(super::super::TaskSignal::StopChitchat);
    nodes[0].idle(10 * SECOND).await;
    assert_eq!(nodes[0].gossip.task().restarts(), 1);
    for heard in &nodes[0].all[told..] {
        match heard {
            Event::RecordExpired(node) => panic!("the record of {node} was dropped"),
            Event::ClusterSize(nodes) => assert_eq!(*nodes, 3, "no member counted as dead"),
            _ => {}
        }
    }
    // It receives and sends changes again.
    let mut state = machines[1].state();
    state.health.apiserver = Some(ApiserverState::Down);
    nodes[1].gossip.publish(state.health);
    let down = |node: &Node| node.record("node-2").unwrap().apiserver == Some(ApiserverState::Down);
    nodes[0].until(3 * SECOND, "node 2's state", down).await;
    nodes[1]
        .until(SECOND, "node 1 lives", |node| node.sees("node-1"))
        .await;
}

#[tokio::test(crate = "lab::virtual_time")]
async fn twenty_nodes_know_one_another_within_ten_seconds_and_idle_cheaply() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let machines: Vec<Machine> = (1..=20)
        .map(|host| Machine::new(&lan, host, Role::ControlPlane))
        .collect();
    let mut nodes: Vec<Node> = machines
        .iter()
        .map(|machine| machine.start(&keyring, &[at(1)]))
        .collect();
    for node in &mut nodes {
        node.until(10 * SECOND, "all live and known", |node| {
            node.cluster_size == 20 && node.records.len() == 19
        })
        .await;
    }
    let before = nodes[7].gossip.stats().bytes_out.get();
    nodes[7].idle(10 * SECOND).await;
    let rate = (nodes[7].gossip.stats().bytes_out.get() - before) / 10;
    assert!(rate < 15_000, "{rate} bytes a second");
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_partition_heals_after_both_sides_have_forgotten_each_other() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let machines = [1, 2, 3, 4, 5].map(|host| Machine::new(&lan, host, Role::ControlPlane));
    let mut nodes: Vec<Node> = machines
        .iter()
        .map(|machine| machine.start(&keyring, &[at(1)]))
        .collect();
    all_know(&mut nodes, &machines.each_ref()).await;
    for (node, machine) in nodes.iter().zip(&machines) {
        let own = Observation {
            endpoint: Endpoint::from(machine.endpoint()).tag(),
            rtt: None,
            state: HealthState::Ready,
            connections: 0,
        };
        node.gossip.publish(seeing(machine, own).health);
    }
    drop(nodes.remove(0));
    lan.cut(&[ip(2), ip(3)], &[ip(4), ip(5)]);
    nodes[0].idle(10 * SECOND).await;
    // chitchat would make up for every round of a day that is skipped.
    let a_day_later = crate::gossip::SavedState {
        silences: machines
            .iter()
            .map(|machine| (NodeId::of(&machine.name), Duration::from_hours(24)))
            .collect(),
        ..Default::default()
    };
    for node in &nodes {
        node.gossip
            .state
            .exchange()
            .restore(Instant::now(), &a_day_later);
    }
    for node in &mut nodes {
        let has_forgotten = |node: &Node| node.gossip.members().len() == 1;
        node.until(10 * SECOND, "the other side is gone", has_forgotten)
            .await;
    }
    lan.heal();
    for node in &mut nodes {
        let has_healed = |node: &Node| node.cluster_size == 4 && node.records.len() == 3;
        node.until(120 * SECOND, "the partition has healed", has_healed)
            .await;
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_worker_without_ipv4_reports_to_dual_stack_control_planes() {
    let (lan, keyring) = (Lan::default(), Keyring::random());
    let ipv6 = |host: u16| std::net::IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, host]);
    let mut machines = control_planes(&lan);
    let mut nodes = Vec::new();
    for (machine, host) in machines.iter_mut().zip(1..) {
        machine.second_ip = Some(ipv6(host));
        let mut settings = machine.settings(&keyring, &[at(1)]);
        settings.apiservers = machine.addrs(6443);
        nodes.push(machine.start_with(settings));
    }
    let worker = Machine::new(&lan, 9, Role::Worker);
    *worker.ip.lock() = Some(ipv6(9));
    let mut worker = worker.start(&keyring, &[(ipv6(1), 7447).into()]);
    worker.idle(20 * SECOND).await;
    assert_eq!(worker.gossip.notes(), [""; 0]);
    assert_eq!(worker.cluster_size, 4);
    let members = worker.gossip.members().into_iter();
    let reached = members.filter(|member| member.alive && member.address.is_ipv6());
    assert_eq!(reached.count(), 3);

    let mut both = Machine::new(&lan, 8, Role::Worker);
    both.second_ip = Some(ipv6(8));
    let mut both = both.start(&keyring, &[at(1)]);
    both.idle(SECOND).await;
    lan.cut(&[ip(8)], &[ip(1), ip(2), ip(3)]);
    both.idle(40 * SECOND).await;
    assert_eq!(both.gossip.notes(), [""; 0], "it has lost IPv4");
}
