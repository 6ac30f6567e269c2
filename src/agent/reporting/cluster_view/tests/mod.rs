use std::time::Duration;

use super::*;
use crate::engine::event::HealthState::{Down, NotReady, Ready, Suspect};
use crate::engine::event::{Notice, Observation, Role};
use crate::gossip::Record;
use crate::gossip::crypto::KeyId;
use crate::protection::verdict::Finding;
use crate::protection::verdict::Level::{Degraded, Protected, Unprotected};

const MINUTE: Duration = Duration::from_secs(60);

pub(crate) struct Node {
    /// What the node gossips about itself. `observations[i]` is its view of apiserver `i`.
    pub(crate) record: Record,
    pub(crate) away: Option<Duration>,
    has_duplicate_name: bool,
}

/// A test cluster as seen by the agent on node `cp-1`, ten minutes after that agent started.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    known: Vec<Explanation>,
    timeline: Timeline,
    is_starting: bool,
    left_as_slow: Vec<&'static str>,
    isolation: Option<Finding>,
}

fn endpoint(place: usize) -> Endpoint {
    SocketAddr::from(([10, 0, 0, u8::try_from(place).unwrap()], 6443)).into()
}

fn seen(endpoint: Endpoint, state: HealthState) -> Observation {
    Observation {
        endpoint: endpoint.tag(),
        rtt: None,
        state,
        connections: 2,
    }
}

impl Cluster {
    /// A healthy cluster without findings.
    pub(crate) fn new(apiservers: usize, workers: usize) -> Cluster {
        let observations: Vec<_> = (0..apiservers)
            .map(|at| seen(endpoint(at), Ready))
            .collect();
        let node = |name, endpoints: Vec<Endpoint>| Node {
            record: Record {
                name,
                role: Some(if endpoints.is_empty() {
                    Role::Worker
                } else {
                    Role::ControlPlane
                }),
                version: "0.1.0".to_owned(),
                observations: observations.clone(),
                endpoints,
                verdict: Some(Protected),
                ..Record::default()
            },
            away: None,
            has_duplicate_name: false,
        };
        let control_plane =
            (0..apiservers).map(|at| node(format!("cp-{}", at + 1), vec![endpoint(at)]));
        let workers = (1..=workers).map(|number| node(format!("worker-{number}"), Vec::new()));
        let gossiped = |at| Explanation::example(endpoint(at), Source::Gossip, Ready);
        Cluster {
            nodes: control_plane.chain(workers).collect(),
            known: (0..apiservers).map(gossiped).collect(),
            timeline: Timeline::default(),
            is_starting: false,
            left_as_slow: Vec::new(),
            isolation: None,
        }
    }

    /// Sets the state in which all nodes see this apiserver.
    pub(crate) fn set_state(&mut self, apiserver: usize, state: HealthState) {
        self.known[apiserver].state = state;
        for node in &mut self.nodes {
            node.record.observations[apiserver].state = state;
        }
    }

    pub(crate) fn view(&self) -> ClusterView {
        let peers = self.nodes[1..].iter().map(|node| Peer {
            record: &node.record,
            address: endpoint(0).addr(),
            away: node.away,
            has_duplicate_name: node.has_duplicate_name,
        });
        let survey = Survey {
            own: &self.nodes[0].record,
            peers: peers.collect(),
            is_starting: self.is_starting,
            is_paused: false,
            left_as_slow: self.left_as_slow.iter().copied().collect(),
            isolation: self.isolation.as_ref(),
        };
        build(
            "test",
            &survey,
            &self.known,
            &self.timeline,
            Moment::START + 10 * MINUTE,
        )
    }

    /// Asserts the view's `all_right`, and its findings in the form `text [node names]`.
    #[track_caller]
    fn check(&self, all_right: bool, expected: &[&str]) {
        let view = self.view();
        let findings = view.findings.iter().map(|finding| {
            let mark = if finding.nodes.reported {
                " reported"
            } else {
                ""
            };
            format!("{} [{}]{mark}", finding.text, finding.nodes.names.join(" "))
        });
        assert_eq!(findings.collect::<Vec<_>>(), expected);
        assert_eq!(view.all_right, all_right);
    }
}

/// A cluster with most kinds of problems, whose nodes disagree widely about apiserver health.
pub(crate) fn troubled(apiservers: usize, workers: usize) -> Cluster {
    let mut cluster = Cluster::new(apiservers, workers);
    cluster.set_state(1, Down);
    cluster.nodes[1].away = Some(MINUTE);
    for (number, node) in cluster.nodes.iter_mut().enumerate().skip(apiservers) {
        match number % 20 {
            0 => node.away = Some(MINUTE),
            1 => node.away = Some(10 * MINUTE),
            2 => node.record.verdict = [None, Some(Degraded), Some(Unprotected)][number % 3],
            3 => node.record.version = number.to_string(),
            4 => node.record.keys.push(KeyId([1; 4])),
            5 => {
                for (place, seen) in node.record.observations.iter_mut().enumerate() {
                    seen.state = [Ready, NotReady, Suspect, Down][(number / 20) >> (2 * place) & 3];
                }
            }
            _ => {}
        }
    }
    cluster
}

#[test]
fn a_cluster_of_live_and_protected_nodes_is_all_right() {
    let cluster = Cluster::new(3, 3);
    cluster.check(true, &[]);
    let view = cluster.view();
    assert_eq!(view.summary, "3 of 3 apiservers ready, 6 of 6 nodes live");
    assert_eq!(view.opinions.len(), 6);
    Cluster::new(1, 0).check(true, &[]);
}

#[test]
fn suspect_and_down_are_no_disagreement() {
    let mut cluster = Cluster::new(3, 3);
    cluster.set_state(1, Down);
    cluster.nodes[4].record.observations[1].state = Suspect;
    cluster.check(false, &["cp-2 is down: the reason []"]);
}

#[test]
fn the_minority_disagrees_also_if_it_is_this_node() {
    let mut cluster = Cluster::new(2, 2);
    cluster.nodes[3].record.observations[1].state = Down;
    let worker = "1 of 4 nodes cannot use cp-2 [worker-2] reported";
    let alone = "can use only one apiserver, and cannot fail over";
    cluster.check(
        false,
        &[&format!("1 node {alone} [worker-2] reported"), worker],
    );
    cluster.nodes[2].record.observations[1].state = Down;
    let tie = "2 of 4 nodes cannot use cp-2 [worker-1 worker-2] reported";
    cluster.check(
        false,
        &[
            &format!("2 nodes {alone} [worker-1 worker-2] reported"),
            tie,
        ],
    );

    cluster.set_state(1, Ready);
    cluster.known[1].state = Down;
    cluster.nodes[0].record.observations[1].state = Down;
    let own = "1 of 4 nodes cannot use cp-2 [cp-1]";
    cluster.check(
        false,
        &[
            "cp-2 is down: the reason []",
            &format!("1 node {alone} [cp-1]"),
            own,
        ],
    );
}

#[test]
fn a_node_with_only_one_of_several_apiservers_is_named() {
    let mut cluster = Cluster::new(3, 4);
    for worker in &mut cluster.nodes[3..] {
        worker.record.observations[0].state = Down;
        worker.record.observations[1].state = Down;
    }
    let findings = [
        "4 nodes can use only one apiserver, and cannot fail over [worker-1 worker-2 worker-3 worker-4] reported",
        "3 of 7 nodes can use cp-1 [cp-1 cp-2 cp-3]",
        "3 of 7 nodes can use cp-2 [cp-1 cp-2 cp-3]",
    ];
    cluster.check(false, &findings);
}

#[test]
fn a_ready_apiserver_that_the_service_does_not_list_is_a_problem() {
    let mut cluster = Cluster::new(2, 1);
    // An unlisted second address of a listed apiserver is no problem.
    cluster.nodes[1].record.endpoints.push(endpoint(9));
    cluster
        .known
        .push(Explanation::example(endpoint(9), Source::Gossip, Ready));
    cluster.known[1].last_resort = true;
    cluster.check(true, &[]);

    cluster.known[2].last_resort = true;
    let unlisted = "cp-2 is ready, but the Service does not list it. If this lasts, check its etcd and its advertised address []";
    cluster.check(false, &[unlisted]);
}

#[test]
fn workers_cannot_change_the_state_of_an_apiserver_or_invent_one() {
    let mut cluster = Cluster::new(1, 50);
    for node in &mut cluster.nodes[1..] {
        node.record.observations = vec![seen(endpoint(0), Down), seen(endpoint(99), Ready)];
    }
    let view = cluster.view();
    assert!(view.apiservers.len() == 1 && view.apiservers[0].state == Ready);
    assert_eq!(view.findings[0].text, "No apiserver is ready for 50 nodes");
    assert!(view.findings.len() == 1 && view.findings[0].nodes.reported);
}

#[test]
fn a_silent_worker_is_a_problem_unless_it_is_not_expected() {
    let mut cluster = Cluster::new(2, 1);
    cluster.nodes[2].away = Some(4 * MINUTE);
    let away = "No gossip from 1 node. If deleted, give --nodes N [worker-1]";
    cluster.check(false, &[away]);
    assert_eq!(cluster.view().apiservers[0].connections, 4);
    cluster.nodes[2].away = Some(59 * MINUTE);
    cluster.check(false, &[away]);
    assert!(cluster.view().summary.ends_with("2 of 3 nodes live"));
    assert!(cluster.view().expecting(Some(2)).all_right);
    assert!(!cluster.view().expecting(Some(3)).all_right);
}

#[test]
fn absent_workers_are_no_problem_if_the_expected_nodes_are_live() {
    let mut cluster = Cluster::new(2, 2);
    cluster.nodes[2].away = Some(MINUTE);
    cluster.is_starting = true;
    let is_all_right = |cluster: &Cluster, nodes| cluster.view().expecting(Some(nodes)).all_right;
    assert_eq!(
        [2, 3, 4].map(|nodes| is_all_right(&cluster, nodes)),
        [false, true, false]
    );
    cluster.nodes[1].away = Some(MINUTE);
    assert!(!is_all_right(&cluster, 2));
}

#[test]
fn a_node_that_lacks_an_announced_apiserver_disagrees() {
    let mut cluster = Cluster::new(2, 2);
    cluster
        .known
        .push(Explanation::example(endpoint(9), Source::Static, Ready));
    cluster.nodes[0]
        .record
        .observations
        .push(seen(endpoint(9), Ready));
    cluster.check(true, &[]);
    cluster.nodes[3].record.observations.remove(1);
    let lacking = "1 of 4 nodes cannot use cp-2 [worker-2] reported";
    let alone = "1 node can use only one apiserver, and cannot fail over [worker-2] reported";
    cluster.check(false, &[alone, lacking]);

    // A node gossips about at most `MAX_OBSERVATIONS` apiservers. In a cluster with more, an
    // apiserver that a node does not mention causes no finding.
    let mut cluster = Cluster::new(crate::engine::policy::MAX_OBSERVATIONS + 1, 1);
    cluster.nodes[1].record.observations.pop();
    cluster.check(true, &[]);
}

#[test]
fn all_right_never_comes_with_a_missing_apiserver() {
    let mut cluster = Cluster::new(2, 1);
    cluster
        .known
        .push(Explanation::example(endpoint(9), Source::Departed, Suspect));
    cluster.check(false, &["10.0.0.9:6443 is suspect: the reason []"]);
    cluster.known[2].state = Down;
    let text = "10.0.0.9:6443 is down: the reason. The Service no longer lists it. If deleted, give --nodes N []";
    cluster.check(false, &[text]);
    assert!(cluster.view().summary.starts_with("2 of 3 apiservers"));

    cluster.nodes[2].away = Some(MINUTE);
    let view = cluster.view().expecting(Some(2));
    assert!(view.all_right);
    assert_eq!(view.summary, "2 of 2 apiservers ready, 2 of 2 nodes live");
}

#[test]
fn two_workers_with_one_name_are_a_problem() {
    let mut cluster = Cluster::new(1, 1);
    cluster.nodes[1].has_duplicate_name = true;
    let clones = "Two addresses share the name of 1 node; set `node` [worker-1] reported";
    cluster.check(false, &[clones]);
}

#[test]
fn a_replaced_control_plane_node_leaves_its_address_to_its_successor() {
    let mut cluster = Cluster::new(3, 0);
    cluster.nodes[1].away = Some(60 * MINUTE);
    cluster.nodes[1].record.endpoints = vec![endpoint(2)];
    let away = "No gossip from 1 node of the control plane [cp-2]";
    cluster.check(false, &[away]);
    let names: Vec<_> = cluster
        .view()
        .apiservers
        .into_iter()
        .map(|node| node.name)
        .collect();
    assert_eq!(names, ["cp-1", "cp-3"]);

    cluster.known[2].sources.push(Source::Service);
    cluster.set_state(1, Down);
    cluster.check(true, &[]);
}

#[test]
fn a_control_plane_node_that_is_silent_and_unlisted_leaves_the_view() {
    let mut cluster = Cluster::new(3, 1);
    cluster.nodes[1].away = Some(MINUTE);
    cluster.set_state(1, Down);
    let away = "No gossip from 1 node of the control plane [cp-2]";
    let problems = ["cp-2 is down: the reason []", away];
    // cp-2 stays in the view while the endpoints of the Service `kubernetes` are unknown, or still
    // include its apiserver.
    cluster.check(false, &problems);
    for known in &mut cluster.known {
        known.sources.push(Source::Service);
    }
    cluster.check(false, &problems);

    cluster.known[1].sources = vec![Source::Gossip];
    cluster.check(true, &[]);
    let summary = cluster.view().summary;
    assert_eq!(summary, "2 of 2 apiservers ready, 3 of 3 nodes live");

    cluster.set_state(1, Ready);
    cluster.check(false, &[away]);
}

#[test]
fn a_listed_apiserver_whose_node_is_unknown_is_a_problem() {
    let mut cluster = Cluster::new(2, 1);
    cluster.nodes.remove(1);
    cluster.known[1].sources = vec![Source::Service];
    let text = "No gossip from the node of 10.0.0.1:6443, which the Service lists []";
    cluster.check(false, &[text]);
}

#[test]
fn each_node_that_is_not_protected_is_a_problem() {
    for (verdict, text) in [
        (
            Some(Unprotected),
            "1 node unprotected; `prismesh status` there says why",
        ),
        (
            Some(Degraded),
            "1 node degraded; `prismesh status` there says why",
        ),
        (None, "No verdict yet from 1 node"),
    ] {
        let mut cluster = Cluster::new(1, 2);
        cluster.nodes[2].record.verdict = verdict;
        cluster.check(false, &[&format!("{text} [worker-2] reported")]);
        assert!(!cluster.view().expecting(Some(3)).all_right);
    }
}

#[test]
fn other_versions_and_keys_are_problems() {
    let mut cluster = Cluster::new(2, 1);
    cluster.nodes[1].record.version = "0.2.0".to_owned();
    cluster.nodes[2].record.keys.push(KeyId([1; 4]));
    let version = "Another version than this node's 0.1.0 on 1 node [cp-2]";
    let keys = "Other keys than this node's on 1 node [worker-1] reported";
    cluster.check(false, &[version, keys]);
}

#[test]
fn an_incomplete_view_is_not_all_right() {
    let mut cluster = Cluster::new(1, 0);
    cluster.is_starting = true;
    cluster.check(
        false,
        &["This agent has just started, and may not know all nodes yet []"],
    );
    cluster.is_starting = false;
    cluster.isolation = Some(Finding::warning("no answer", "check"));
    cluster.check(false, &["This node is isolated: no answer []"]);
}

#[test]
fn a_dead_load_balancer_is_a_problem() {
    let mut cluster = Cluster::new(2, 1);
    cluster.known.push(Explanation::example(
        endpoint(9),
        Source::LoadBalancer,
        Down,
    ));
    cluster.nodes[1]
        .record
        .observations
        .push(seen(endpoint(9), Ready));
    cluster.nodes[2]
        .record
        .observations
        .push(seen(endpoint(9), Down));
    cluster.check(
        false,
        &["load balancer is down: the reason. Clients without prismesh depend on it []"],
    );
    assert!(!cluster.view().expecting(Some(3)).all_right);
}

#[test]
fn an_apiserver_with_two_addresses_has_the_state_of_the_better_one() {
    let mut cluster = Cluster::new(2, 1);
    cluster.nodes[1].record.endpoints.push(endpoint(9));
    cluster
        .known
        .push(Explanation::example(endpoint(9), Source::Gossip, Down));
    cluster.nodes[2].record.observations[1].state = Down;
    cluster.nodes[2]
        .record
        .observations
        .push(seen(endpoint(9), Ready));
    cluster.check(true, &[]);
    let shares: Vec<_> = cluster
        .view()
        .apiservers
        .iter()
        .map(|apiserver| apiserver.share)
        .collect();
    assert_eq!(shares, [43, 57]);
}

#[test]
fn only_the_names_in_findings_grow_with_the_nodes() {
    let mut view = troubled(5, 16_000).view();
    assert!(
        view.findings
            .iter()
            .any(|finding| finding.nodes.count > 100)
    );
    for finding in &mut view.findings {
        assert_eq!(finding.nodes.names.len(), finding.nodes.count);
        finding.nodes.summarise();
    }
    assert!(serde_json::to_vec(&view).unwrap().len() < 10_000);
    assert!(view.opinions[0].nodes.count > 13_600);
}

#[test]
fn the_timeline_is_bounded_and_has_the_latest_change_first() {
    let mut cluster = Cluster::new(2, 0);
    let change = |to| Notice::HealthChanged {
        endpoint: endpoint(1),
        from: Ready,
        to,
        reason: "its own node reports that it is down".to_owned(),
    };
    for _ in 0..100 {
        cluster
            .timeline
            .note(Moment::START + MINUTE, change(Suspect));
    }
    cluster
        .timeline
        .note(Moment::START + 9 * MINUTE, change(Ready));
    let ClusterView {
        changes,
        apiservers,
        ..
    } = cluster.view();
    assert_eq!(
        (apiservers[1].since_s, changes[0].ago_s, changes.len()),
        (60, 60.0, 32)
    );
    assert_eq!(changes[0].text, "cp-2 is ready");
    assert_eq!(
        changes[31].text,
        "cp-2 is suspect: its own node reports that it is down"
    );
}

#[test]
fn a_node_that_is_cut_off_shows_what_the_others_use() {
    let mut cluster = Cluster::new(2, 2);
    cluster.nodes[1].away = Some(MINUTE);
    cluster.set_state(0, NotReady);
    cluster.known[1].state = Down;
    cluster.nodes[0].record.observations[1].state = Down;
    let view = cluster.view();
    assert_eq!(
        view.summary,
        "0 of 2 apiservers ready here (1 elsewhere), 3 of 4 nodes live"
    );
    assert!(
        view.findings
            .iter()
            .any(|finding| finding.text == "1 of 3 nodes cannot use cp-2")
    );
}

#[test]
fn an_apiserver_that_only_other_nodes_keep_leaving_is_a_problem() {
    let mut cluster = Cluster::new(2, 1);
    cluster.left_as_slow.push("cp-2");
    let view = cluster.view().expecting(Some(3));
    assert!(!view.all_right && view.findings[0].text.contains("just left cp-2"));
}

#[test]
fn a_fault_that_keeps_returning_is_a_problem_until_it_has_stayed_away() {
    for (seconds_ago, all_right) in [
        (&[40, 1][..], true),
        (&[12, 8, 4], false),
        (&[39, 35, 31], true),
        (&[200, 140, 80], false),
        (&[220, 160, 100], true),
        (&[110, 108, 106, 50, 48, 46], false),
        (&[590, 20, 10], true),
    ] {
        let mut cluster = Cluster::new(2, 1);
        for ago in seconds_ago {
            let fault = Notice::HealthSettled {
                endpoint: endpoint(1),
                from: Ready,
                to: Suspect,
                reason: String::new(),
                is_excused: false,
            };
            cluster
                .timeline
                .note(Moment::START + Duration::from_secs(600 - ago), fault);
        }
        assert_eq!(
            cluster.view().expecting(Some(3)).all_right,
            all_right,
            "{seconds_ago:?}"
        );
    }
    let mut cluster = Cluster::new(2, 1);
    cluster.known[1].is_slow = true;
    cluster.check(
        false,
        &["cp-2 is slow: many recent pings were late or lost []"],
    );
}

#[test]
fn notes_name_what_is_not_covered_but_no_order_that_this_node_lacks() {
    let mut cluster = Cluster::new(2, 1);
    cluster.nodes[1].record.lacks_control_plane = true;
    cluster.nodes[2].record.lacks_pods = true;
    cluster.nodes[2].record.pause.generation = 7;
    let notes = [
        "Pods are not covered on 1 node; see --pods [worker-1] reported",
        "Control-plane components are not covered on 1 node; see --control-plane [cp-2]",
    ];
    cluster.check(true, &notes);
}
