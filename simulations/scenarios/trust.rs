//! CAs and certificates change, and programs with the gossip key or a stolen keyring attack the
//! cluster.

use prismesh::internal::gossip::DropReason;

use super::apiserver::PROBED;
use crate::sim::judge::expectations::{Endpoints, Expectations, PlayedStep};
use crate::sim::judge::limits::gossip;
use crate::sim::model::addresses::address;
use crate::sim::model::state::{Mode, Ms, Traffic};
use crate::sim::plan::setup::Setup;
use crate::sim::plan::{Cluster, Fault, Hostility, Node, Plan, named};
use crate::sim::scenario::Scenario;

pub(super) const CA_ROTATED: Scenario = Scenario {
    name: "ca-rotated",
    description: "The apiservers present certificates of a new CA while the agents have the file of the old one, so agents \
                  verify no apiserver and forward to none. The new file reaches one node after the other, and each serves from \
                  then on, even if one of the apiservers is silent.",
    plan: |setup| {
        let cluster = setup.cluster(&[1, 2, 3, 5]);
        let names = cluster.names();
        let silent = Fault::Apiserver {
            of: named(setup.control_plane(&cluster, "which is silent")),
            mode: Mode::Dropping,
        };
        let is_silent = cluster.control_planes() > 1 && setup.draw.chance("one is silent", 0.5);
        let rotated = setup.moment("when", 12_000, 15_000);
        let plan = names.into_iter().fold(
            Plan::new(cluster, 75_000).step(rotated, Fault::NewCa),
            |plan, name| {
                let given =
                    rotated + setup.moment(&format!("the file reaches {name}"), 3_000, 20_000);
                plan.step(
                    given,
                    Fault::GiveCa {
                        of: named(name),
                        old_too: false,
                    },
                )
            },
        );
        if is_silent {
            plan.fault(rotated, 22_000, silent)
        } else {
            plan
        }
    },
    expect: |run| {
        let (all, over, rotated) = (run.all_nodes(), run.last_step(), run.step(0).from);
        for step in &run.plan.steps {
            let Fault::GiveCa { of, .. } = &step.what else {
                continue;
            };
            let node = run.machines(of);
            // A dial and a handshake may be under way, and each node probes every 500 ms.
            run.no_answers(&node, rotated + 1_500..step.at);
            run.no_failures_of(&node, step.at..)
                .first_byte_of_within(&node, 1_000, step.at..);
        }
        run.served(&all, over + 3_000..).all_know(
            &all,
            &run.endpoints(&all, run.ended),
            over + 10_000,
        );
    },
    ..Scenario::QUICK
};

pub(super) const CA_ROTATED_IN_THREE_STEPS: Scenario = Scenario {
    name: "ca-replaced-in-three-steps",
    description: "A new CA is added to the file of each node; then each apiserver presents certificates of the new CA, without a \
                  restart; then the old CA is removed from each file. No client notices.",
    plan: |setup| {
        let cluster = setup.cluster_with_exchanges(&[1, 2, 3, 5]);
        let (names, planes) = (cluster.names(), cluster.control_planes());
        let begins = setup.moment("when", 10_000, 13_000);
        let mut plan = Plan::new(cluster, 85_000).step(begins, Fault::NextCa);
        for (turn, old_too) in [(0, true), (2, false)] {
            for name in &names {
                let at = begins
                    + turn * 20_000
                    + setup.moment(&format!("file {turn} reaches {name}"), 0, 12_000);
                plan = plan.step(
                    at,
                    Fault::GiveCa {
                        of: named(name),
                        old_too,
                    },
                );
            }
        }
        for name in &names[..planes] {
            let at = begins + 20_000 + setup.moment(&format!("{name} shows it"), 0, 12_000);
            plan = plan.step(at, Fault::Reissue { of: named(name) });
        }
        plan
    },
    expect: |run| {
        let begins = run.step(0).from;
        run.no_failures()
            .no_resets(..)
            .exchanges_complete(..)
            .leases_renewed_within(15_000)
            .no_delay(begins, begins..);
    },
    ..Scenario::QUICK
};

pub(super) const CA_FILE_LOST: Scenario = Scenario {
    name: "ca-file-lost",
    description: "The CA file disappears from the workers. Nothing changes until their agents restart. Then they use only the \
                  load balancer, which is configured, and no endpoint known from gossip or the cache alone. When the file is \
                  back, they use all endpoints again.",
    plan: |setup| {
        let mut cluster = setup.cluster(&[1, 2, 3, 5]);
        cluster.balancer = Some(0);
        cluster.by_name = setup.draw.chance("it is known by name", 0.5);
        let lost = setup.moment("when", 8_000, 10_000);
        let restart = lost + setup.moment("until the restart", 4_000, 8_000);
        let back = restart + setup.moment("for how long", 15_000, 25_000);
        Plan::new(cluster, 65_000)
            .step(
                lost,
                Fault::LoseCa {
                    of: named("worker-*"),
                },
            )
            .fault(
                restart,
                1_000,
                Fault::AgentKilled {
                    of: named("worker-*"),
                },
            )
            .step(
                back,
                Fault::GiveCa {
                    of: named("worker-*"),
                    old_too: false,
                },
            )
    },
    expect: |run| {
        let (lost, restart, back) = (run.step(0), run.step(1), run.step(2));
        let apiservers = run.endpoints(&run.named("cp-*"), lost.from);
        run.no_failures_in(0..restart.from - 1_000)
            .no_failures_in(restart.to + 1_000..);
        run.no_resets(lost.from..restart.from)
            .leases_renewed_within(20_000);
        run.no_client_data_from(&lost.machines, &apiservers, restart.to..back.from);
        run.ready_everywhere(&apiservers, back.from + 5_000);
    },
    errors: &["the CA's file is missing"],
    ..Scenario::QUICK
};

pub(super) const CERTIFICATE_EXPIRED: Scenario = Scenario {
    name: "certificate-expired",
    description: "The certificate of one apiserver expires. Nothing changes, because connections stay verified, until the \
                  apiserver restarts. Then all nodes use it only after all others, and reset no connection to it. If it is the \
                  only one, it still serves clients that accept it. With a new certificate it is used as before.",
    plan: |setup| {
        let cluster = setup.cluster(&[1, 2, 3, 5]);
        let of = named(setup.control_plane(&cluster, "whose"));
        let restarts = || Fault::Apiserver {
            of: of.clone(),
            mode: Mode::Refusing,
        };
        let at = setup.moment("when", 12_000, 15_000);
        let restarted = at + setup.moment("restarted after", 3_000, 8_000);
        let renewed = restarted + setup.moment("renewed after", 12_000, 20_000);
        Plan::new(cluster, 75_000)
            .fault(at, renewed - at, Fault::Expired { of: of.clone() })
            .fault(restarted, 1_500, restarts())
            .fault(renewed, 1_500, restarts())
    },
    expect: |run| {
        let (expired, restart, renewal) = (run.step(0), run.step(1), run.step(2));
        // All nodes have probed the apiserver that is back.
        let noticed = restart.to + 4_000;
        run.no_failures()
            .no_resets(expired.from..restart.from)
            .no_resets(restart.to..renewal.from);
        run.eligible_everywhere(&expired.endpoints, restart.from - 1);
        run.not_ready_everywhere(&expired.endpoints, noticed)
            .leases_renewed_within(20_000);
        if run.plan.cluster.control_planes() > 1 {
            run.no_delay(expired.from, expired.from..)
                .unused(&expired.endpoints, noticed..renewal.from);
        }
        run.ready_everywhere(&expired.endpoints, renewal.to + 5_000);
    },
    ..Scenario::QUICK
};

pub(super) const CERTIFICATE_UNSUPPORTED: Scenario = Scenario {
    name: "certificate-unsupported",
    description: "One apiserver, or each, restarts with a certificate whose algorithm clients support and agents do not. Nodes \
                  that have it configured, like its own node or those with the load balancer, use it if there is nothing better. \
                  Nodes that know it only from gossip send it no client data.",
    plan: |setup| {
        let mut cluster = setup.cluster_with_exchanges(&[2, 3, 5]);
        let of = setup.one_or_all_control_planes(&cluster);
        if of[0].ends_with('*') {
            cluster.balancer = Some(0);
        }
        let at = setup.moment("when", 12_000, 15_000);
        let lasts = setup.moment("for how long", 20_000, 30_000);
        let fault = Fault::Apiserver {
            of,
            mode: Mode::UnsupportedCertificate,
        };
        Plan::new(cluster, 65_000).fault(at, lasts, fault)
    },
    expect: |run| {
        let fault = run.step(0);
        run.no_failures_in(fault.from + PROBED..)
            .leases_renewed_within(20_000);
        run.unused_by_others(&fault, fault.from + PROBED..fault.to);
        run.ready_everywhere(&fault.endpoints, fault.to + 5_000);
    },
    ..Scenario::QUICK
};

/// A changed configuration is in force after this time, in ms.
const RELOADED: Ms = 500;

pub(super) const ALLOWED_NETWORKS_NARROWED: Scenario = Scenario {
    name: "allow-narrowed",
    description: "The configuration of the workers allows gossip and the cache to name only one apiserver. They leave the others \
                  at once, with open connections, and do not return to them after a restart, although the cache contains them. \
                  When all networks are allowed again, they use all apiservers.",
    plan: |setup| {
        let cluster = setup.cluster(&[2, 3, 5]);
        let stays = setup.count("which stays", 1, cluster.control_planes()) - 1;
        let narrowed = setup.moment("when", 12_000, 15_000);
        let restart = narrowed + setup.moment("until the restart", 6_000, 10_000);
        let widened = restart + setup.moment("for how long", 12_000, 18_000);
        let config = format!("allow-cidrs: [\"{}/32\"]\n", address(stays, 0));
        Plan::new(cluster, 65_000)
            .step(
                narrowed,
                Fault::Configure {
                    of: named("worker-*"),
                    config,
                },
            )
            .fault(
                restart,
                1_000,
                Fault::AgentKilled {
                    of: named("worker-*"),
                },
            )
            .step(
                widened,
                Fault::Configure {
                    of: named("worker-*"),
                    config: String::new(),
                },
            )
    },
    expect: |run| {
        let (narrowed, restart, widened) = (run.step(0), run.step(1), run.step(2));
        let state = run.history.at(narrowed.from + RELOADED);
        let allows = |endpoint: &std::net::SocketAddr| {
            narrowed.machines.iter().all(|worker| {
                state.machines[*worker]
                    .allows
                    .iter()
                    .any(|net| net.contains(&endpoint.ip()))
            })
        };
        let all: Endpoints = state.servers.keys().copied().collect();
        let outside: Endpoints = all
            .iter()
            .copied()
            .filter(|endpoint| !allows(endpoint))
            .collect();
        run.no_failures_in(0..restart.from - 1_000)
            .no_failures_in(restart.to + 1_000..)
            .leases_renewed_within(20_000);
        run.no_client_data_from(
            &narrowed.machines,
            &outside,
            narrowed.from + RELOADED..widened.from,
        );
        let narrowed = PlayedStep {
            endpoints: outside,
            ..narrowed
        };
        run.leave_within(&narrowed.machines, RELOADED, &narrowed)
            .ready_everywhere(&all, widened.from + 5_000);
    },
    ..Scenario::QUICK
};

/// A removal has reached all running nodes, and those that return later, after this time, in ms.
pub(super) const REMOVAL_SPREAD: Ms = 4_000;

/// The machine of a program that attacks the cluster.
pub(super) const INTRUDER: &str = "intruder";

/// A plan in which a program with the gossip key joins the cluster and attacks it with `act`.
pub(super) fn intruder(setup: &Setup, act: Hostility) -> Plan {
    let mut cluster = setup.cluster(&[2, 3, 5]);
    cluster.nodes.push(Node::joining(INTRUDER));
    let at = setup.moment("when", 12_000, 15_000);
    let lasts = setup.moment("for how long", 20_000, 30_000);
    Plan::new(cluster, 60_000).fault(
        at,
        lasts,
        Fault::Hostile {
            node: INTRUDER.to_owned(),
            act,
        },
    )
}

/// No client fails, waits or loses its connection, all apiservers stay in use, and no client data
/// goes to the intruder.
fn no_harm(run: &Expectations<'_>) {
    let attack = run.step(0);
    let forged = run.endpoints(&attack.machines, attack.from + 1_000);
    run.no_failures()
        .no_resets(..)
        .no_delay(attack.from, attack.from..)
        .leases_renewed_within(15_000);
    run.no_client_data_to(&forged, ..);
    let apiservers = run.endpoints(&run.named("cp-*"), attack.from);
    for after in [5_000, 10_000, 15_000] {
        run.eligible_everywhere(&apiservers, attack.from + after);
    }
}

pub(super) const RECORD_STORM: Scenario = Scenario {
    name: "hostile-record-storm",
    description: "A program with the gossip key sends a new record 50 times a second, and joins as more and more \
                  members. No client notices, and the gossip traffic of the other nodes at most doubles.",
    plan: |setup| intruder(setup, Hostility::RecordStorm),
    expect: |run| {
        no_harm(run);
        let max = 2e3
            * gossip(
                run.plan.cluster.control_planes() as f64,
                run.names.len() as f64,
            );
        let intruder = run.named(INTRUDER);
        for (machine, seconds) in run
            .log
            .gossip
            .iter()
            .filter(|(machine, _)| !intruder.contains(*machine))
        {
            let mean = seconds.iter().sum::<u64>() as f64 / seconds.len().max(1) as f64;
            if mean > max {
                run.fail(format!(
                    "{} sent {mean:.0} B/s of gossip, more than {max:.0}",
                    run.names[*machine]
                ));
            }
        }
    },
    ..Scenario::QUICK
};

/// A program with the keyring of a worker attacks the cluster for this long, in ms.
const ATTACK: Ms = 35_000;

fn stolen_keyring(cluster: &mut Cluster) -> Fault {
    cluster.nodes.push(Node::joining(INTRUDER));
    Fault::Hostile {
        node: INTRUDER.to_owned(),
        act: Hostility::StolenWorkerKeyring,
    }
}

pub(super) const STOLEN_KEYRING: Scenario = Scenario {
    name: "stolen-worker-keyring",
    description: "A program with the keyring of a worker sends old and changed records in the name of control planes, and \
                  Reports for nodes that do not exist. Meanwhile an apiserver is not ready while some workers exchange no \
                  gossip with any control plane, and another control plane gets a new address. No node believes the program.",
    plan: |setup| {
        let mut cluster = setup.cluster(&[2, 3, 5]);
        let cut = setup.workers(&cluster, "which workers are cut off", 0.5);
        let two = setup
            .draw
            .sample("which control planes", 2, cluster.control_planes());
        let [moves, not_ready] = [0, 1].map(|place| named(format!("cp-{}", two[place] + 1)));
        let attack = stolen_keyring(&mut cluster);
        let at = setup.moment("when", 8_000, 10_000);
        let cut_at = at + setup.moment("the workers are cut off after", 5_000, 8_000);
        let partition = Fault::Partition {
            from: cut,
            to: named("cp-*"),
            both: true,
            class: Some(Traffic::Gossip),
        };
        Plan::new(cluster, 65_000)
            .fault(at, ATTACK, attack)
            .fault(cut_at, 9_000, partition)
            .fault(
                cut_at + 3_000,
                4_000,
                Fault::Apiserver {
                    of: not_ready,
                    mode: Mode::NotReady,
                },
            )
            .step(cut_at + 12_000, Fault::Readdress { of: moves })
    },
    expect: |run| {
        let (workers, planes) = (run.named("worker-*"), run.named("cp-*"));
        run.no_failures_while_running(&workers, 5_000..);
        run.all_know(
            &workers,
            &run.endpoints(&planes, run.ended),
            run.last_step() + 10_000,
        );
        // The records of the program reached them.
        run.dropped_gossip(&workers, DropReason::Forged);
    },
    ..Scenario::QUICK
};

pub(super) const REMOVED_AND_REPLAYED: Scenario = Scenario {
    name: "removed-and-replayed",
    description: "The machine of a control plane is gone for good, and an administrator removes it. A program with the keyring \
                  of a worker sends its old record to all nodes again and again. No node accepts it.",
    plan: |setup| {
        let mut cluster = setup.cluster(&[2, 3, 5]);
        let at = setup.worker(&cluster, "where it is removed");
        let attack = stolen_keyring(&mut cluster);
        let begins = setup.moment("when", 6_000, 8_000);
        let gone = begins + setup.moment("it is gone after", 3_000, 5_000);
        let removed = gone + setup.moment("removed after", 5_000, 8_000);
        Plan::new(cluster, 60_000)
            .fault(begins, ATTACK, attack)
            .step(gone, Fault::Machine { of: named("cp-2") })
            .step(
                removed,
                Fault::RemoveMember {
                    of: named("cp-2"),
                    at,
                },
            )
    },
    expect: |run| {
        let (removed, endpoints) = (run.step(2).from, run.endpoints(&run.named("cp-2"), 0));
        for at in [removed + REMOVAL_SPREAD, removed + 12_000, run.ended - 1] {
            run.forgotten_by(&run.all_nodes(), &endpoints, at);
        }
        run.no_failures_while_running(&run.named("worker-*"), 5_000..);
    },
    ..Scenario::QUICK
};

pub(super) const HOSTILE_WORKER: Scenario = Scenario {
    name: "hostile-worker",
    description: "A program with the keyring of a worker overhears all gossip, and draws at random what it forges, repeats and \
                  uses up. Meanwhile a worker is restarted while it reaches no apiserver, a control plane joins, and its \
                  apiserver is not ready for a while. No news and no end of an outage is more than 10 s late.",
    plan: |setup| {
        let mut cluster = setup.cluster(&[1, 2, 3]);
        let restarted = named(setup.worker(&cluster, "who is restarted"));
        cluster.nodes.push(Node {
            control_plane: true,
            ..Node::joining("newcomer")
        });
        cluster.nodes.push(Node::joining(INTRUDER));
        let attack = Fault::Hostile {
            node: INTRUDER.to_owned(),
            act: Hostility::Blinding,
        };
        let partition = Fault::Partition {
            from: restarted.clone(),
            to: named("cp-*"),
            both: true,
            class: Some(Traffic::Api),
        };
        let not_ready = Fault::Apiserver {
            of: named("newcomer"),
            mode: Mode::NotReady,
        };
        let cut = setup.moment("the worker is cut off", 16_000, 19_000);
        let joins = setup.moment("the control plane joins", 42_000, 46_000);
        Plan::new(cluster, 90_000)
            .fault(setup.moment("when", 4_000, 6_000), 83_000, attack)
            .fault(cut, setup.moment("for how long", 5_000, 10_000), partition)
            .fault(cut + 1_000, 1_000, Fault::AgentKilled { of: restarted })
            .step(
                joins,
                Fault::Join {
                    of: named("newcomer"),
                },
            )
            .fault(joins + 14_000, 14_000, not_ready)
    },
    expect: |run| {
        let (cut, joins) = (run.step(1), run.step(3).from);
        let workers = run.named("worker-*");
        run.no_failures_while_running(&workers, cut.to + 10_000..);
        let known = joins + 13_000;
        run.all_know(
            &workers,
            &run.endpoints(&run.named("newcomer"), known),
            known,
        );
    },
    errors: &["two machines have the name"],
    ..Scenario::QUICK
};
