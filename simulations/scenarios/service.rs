//! Nodes that know the addresses of the Service `kubernetes`.

use prismesh::internal::engine::event::HealthState;

use crate::sim::judge::expectations::Expectations;
use crate::sim::model::state::{Mode, Ms, Traffic};
use crate::sim::plan::{Cluster, Fault, Hostility, Node, Plan, named};
use crate::sim::scenario::Scenario;

/// A node without gossip leaves a hung apiserver within this time, even if its clients are idle.
const SLOW_RESET: Ms = 70_000;
const HANGS_AT: Ms = 30_000;

pub(super) const NO_UDP: Scenario = Scenario {
    name: "no-udp",
    description: "No gossip ever passes, and the Service lists the apiservers. One of them hangs. No new connection fails, and \
                  the established ones are reset.",
    plan: |setup| hang_without_udp(Plan::new(setup.cluster(&[2, 3, 5]), 0)),
    expect: all_leave_slowly,
    ..Scenario::LONG
};

pub(super) fn hang_without_udp(mut plan: Plan) -> Plan {
    list_apiservers(&mut plan.cluster);
    plan.cluster.lasting = 1;
    plan.lasts = HANGS_AT + SLOW_RESET + 1_000;
    let no_udp = Fault::Partition {
        from: named("cp-*"),
        to: named("*"),
        both: true,
        class: Some(Traffic::Gossip),
    };
    let (of, mode) = (named("cp-2"), Mode::Hung);
    plan.step(0, no_udp)
        .step(HANGS_AT, Fault::Apiserver { of, mode })
}

pub(super) fn all_leave_slowly(run: &Expectations<'_>) {
    run.no_failures()
        .others_leave_within(SLOW_RESET, &run.last());
}

pub(super) const RELAY: Scenario = Scenario {
    name: "relay-with-stolen-keyring",
    description: "A program with the full keyring announces a relay, and all apiservers are drained and then removed. The Service \
                  lists the apiservers, so no client reaches the relay.",
    plan: |setup| {
        let mut cluster = setup.cluster(&[1, 2, 3, 5]);
        list_apiservers(&mut cluster);
        cluster.balancer = setup.draw.chance("there is a balancer", 0.5).then_some(0);
        cluster.nodes.push(Node::joining("thief"));
        let relay = Fault::Hostile {
            node: "thief".to_owned(),
            act: Hostility::Relay,
        };
        let (of, at) = (named("cp-*"), "worker-1".to_owned());
        let drain = Fault::AdminDrain {
            of: of.clone(),
            at: at.clone(),
            seconds: 60,
        };
        Plan::new(cluster, 30_000)
            .step(setup.moment("when", 4_000, 7_000), relay)
            .fault(12_000, 8_000, drain)
            .step(22_000, Fault::RemoveMember { of, at })
    },
    expect: |run| {
        let relay = run.endpoints(&run.named("thief"), run.ended - 1);
        let mut changes = run.log.health_changes.iter();
        if !changes.any(|it| relay.contains(&it.endpoint.addr()) && it.to == HealthState::Ready) {
            run.fail("no node found the relay ready".to_owned());
        }
        run.no_failures().no_client_data_to(&relay, ..);
    },
    ..Scenario::QUICK
};

pub(super) fn list_apiservers(cluster: &mut Cluster) {
    let listed: Vec<String> = (1..=cluster.control_planes())
        .map(|number| format!("10.0.0.{number}:6443"))
        .collect();
    cluster.config = format!("service-endpoints: {listed:?}\n");
}
