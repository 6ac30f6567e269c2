//! The other nodes, as `prismesh peers` shows them.

use super::*;
use crate::engine::event::HealthState;
use crate::gossip::MemberStatus;

fn shown(net: &Net, at: usize) -> Vec<MemberStatus> {
    super::super::members(net.exchange(at), net.now)
}

fn of(net: &Net, at: usize, host: usize) -> MemberStatus {
    shown(net, at)
        .into_iter()
        .find(|member| member.name == name(host))
        .unwrap()
}

#[test]
fn a_core_member_shows_all_nodes_and_a_worker_the_core_members() {
    let mut net = Net::cluster(2, 3);
    net.observe(
        4,
        vec![Observation {
            endpoint: endpoint(1).tag(),
            rtt: Some(ms(20)),
            state: HealthState::Ready,
            connections: 7,
        }],
    );
    net.run(ms(10_000));
    let names = |at| {
        shown(&net, at)
            .into_iter()
            .map(|member| member.name)
            .collect::<Vec<_>>()
    };
    assert_eq!(names(1), [name(2), name(3), name(4), name(5)]);
    assert_eq!(names(3), [name(1), name(2)]);
    let worker = of(&net, 1, 4);
    assert_eq!(worker.connections, Some(7));
    assert!(
        worker
            .rtt
            .is_some_and(|rtt| (ms(19)..ms(21)).contains(&rtt))
            && of(&net, 2, 4).rtt.is_none(),
        "{worker:?}"
    );
    let info = worker.info.unwrap();
    assert_eq!(
        (info.version.as_str(), info.keys, info.full_keyring),
        (env!("CARGO_PKG_VERSION"), net.full.key_ids(), false)
    );
    let core = of(&net, 3, 2);
    assert_eq!(
        (core.apiserver, core.generation, core.alive),
        (Some(ApiserverState::Ready), 1, true)
    );
    assert!(core.rtt.is_some() && core.last_heard_s.is_some());
}

#[test]
fn a_dead_control_plane_is_shown_as_away_and_not_ready() {
    let mut net = Net::cluster(3, 1);
    net.run(ms(5_000));
    net.nodes.get_mut(&2).unwrap().up = false;
    net.chitchat();
    net.run(ms(100_000));
    let away = of(&net, 4, 2);
    assert_eq!((away.alive, away.apiserver), (false, None));
    assert!(
        away.last_heard_s
            .is_some_and(|away| (100.0..=105.0).contains(&away)),
        "{away:?}"
    );
}

#[test]
fn the_last_contact_is_shown_after_chitchat_has_forgotten_a_node() {
    let mut net = Net::cluster(2, 0);
    let heard = net.now;
    let member = CoreMember {
        generation: 1,
        addr: addr(2),
        live: true,
        heartbeat: 2,
        heard: None,
        observations: Vec::new(),
        info: None,
        verdict: None,
        has_namesake: false,
    };
    let exchange = &mut net.nodes.get_mut(&1).unwrap().exchange;
    exchange.set_core(heard, [(node(2), member)].into(), false);
    exchange.set_core(heard, BTreeMap::new(), false);
    net.now += ms(3_600_000);
    assert_eq!(of(&net, 1, 2).last_heard_s, Some(3_600.0));
}

#[test]
fn a_departed_worker_is_shown_for_an_hour() {
    let mut net = Net::cluster(1, 3);
    net.run(ms(5_000));
    let now = net.now;
    net.nodes.get_mut(&2).unwrap().exchange.leave(now);
    net.run(ms(100));
    let leaving = of(&net, 1, 2);
    assert_eq!((leaving.alive, leaving.agent), (true, AgentState::Leaving));
    net.nodes.get_mut(&2).unwrap().up = false;
    net.nodes.get_mut(&3).unwrap().up = false;
    net.run(ms(60_000));
    for (host, agent) in [(2, AgentState::Leaving), (3, AgentState::Running)] {
        let gone = of(&net, 1, host);
        assert_eq!(
            (gone.alive, gone.agent, gone.connections),
            (false, agent, None)
        );
        assert!(gone.last_heard_s.is_some_and(|away| away > 50.0) && gone.info.is_some());
    }
    net.nodes.get_mut(&3).unwrap().up = true;
    net.run(ms(40_000));
    assert!(
        of(&net, 1, 3).alive && shown(&net, 1).len() == 3,
        "it has returned, and is shown once"
    );
    net.run(ms(3_600_000));
    assert_eq!(
        shown(&net, 1)
            .into_iter()
            .map(|member| member.name)
            .collect::<Vec<_>>(),
        [name(3), name(4)]
    );
}

#[test]
fn workers_with_the_full_keyring_are_counted_and_marked() {
    let mut net = Net::cluster(2, 1);
    let full = net.full.clone();
    net.start(9, false, full, 1, &[1]);
    net.run(ms(5_000));
    assert_eq!(
        super::super::workers_with_full_keyring(net.exchange(1)),
        Some(1)
    );
    let holds_full = |host| of(&net, 1, host).info.unwrap().full_keyring;
    assert_eq!((holds_full(9), holds_full(3)), (true, false));
    assert_eq!(
        super::super::workers_with_full_keyring(net.exchange(9)),
        None
    );
}

#[test]
fn a_restarted_core_member_learns_the_names_of_its_workers() {
    let mut net = Net::cluster(1, 3);
    net.run(ms(5_000));
    net.start_core(1, 2, &[]);
    net.run(ms(20_000));
    assert_eq!(
        shown(&net, 1)
            .into_iter()
            .map(|member| member.name)
            .collect::<Vec<_>>(),
        [name(2), name(3), name(4)]
    );
}
