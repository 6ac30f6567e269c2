//! Random faults of every kind, several at the same time.

use std::collections::BTreeSet;

use super::nodes::SAME_NAME;
use super::trust::INTRUDER;
use crate::sim::judge::expectations::Expectations;
use crate::sim::model::state::Ms;
use crate::sim::plan::setup::Setup;
use crate::sim::plan::{Cluster, Fault, Plan};
use crate::sim::scenario::Scenario;
use faults::{DrawnFault, KINDS};

pub(super) mod differential;
mod faults;

/// When faults begin and how long they last, in ms.
struct Times {
    first: Ms,
    /// All faults begin within this time.
    over: Ms,
    shortest: Ms,
    longest: Ms,
    /// Duration of the run.
    all: Ms,
}

/// New connections per apiserver in 5 s, and established ones: enough to measure the share of each.
const NEW_CONNECTIONS: u64 = 70;
const ESTABLISHED_CONNECTIONS: usize = 30;

/// Three to eight random faults. Clients keep connections open if `steady`, and open many new ones
/// otherwise.
fn chaos(setup: &Setup, times: &Times, steady: bool) -> Plan {
    let mut plan = Plan::new(cluster(setup, steady), times.all);
    let mut taken = BTreeSet::new();
    for round in 0..setup.count("faults", 3, 8) {
        // A fault that is not possible in this cluster is drawn again under another name. Network
        // faults always are.
        let drawn = (0..).find_map(|attempt| {
            let name = format!("{round}.{attempt}");
            let at = times.first + setup.moment(&format!("when {name}"), 0, times.over);
            let lasts = setup.moment(
                &format!("for how long {name}"),
                times.shortest,
                times.longest,
            );
            let kind = setup.draw.choose(&format!("kind {name}"), KINDS);
            kind(&mut DrawnFault {
                setup,
                cluster: &mut plan.cluster,
                taken: &mut taken,
                name,
                at,
                lasts,
            })
        });
        plan.steps.extend(drawn.into_iter().flatten());
    }
    plan
}

fn cluster(setup: &Setup, steady: bool) -> Cluster {
    let mut cluster = setup.cluster(&[1, 2, 3, 5]);
    cluster.balancer = setup.draw.chance("there is a balancer", 0.5).then_some(0);
    cluster.by_name = setup.draw.chance("it is known by name", 0.5);
    let dual_stack = setup.draw.chance("both families", 0.25);
    cluster
        .nodes
        .iter_mut()
        .for_each(|node| node.dual_stack = dual_stack);
    let planes = cluster.control_planes();
    let workers = cluster.nodes.len() - planes;
    if steady {
        cluster.steady = (ESTABLISHED_CONNECTIONS * planes).div_ceil(workers);
    } else {
        cluster.fresh_every = 5_000 * workers as Ms / (NEW_CONNECTIONS * planes as Ms);
    }
    cluster
}

/// Some time after the last fault all remaining nodes are served.
fn recovers(run: &Expectations<'_>) {
    let left = run.plan.steps.iter().filter_map(|step| {
        if let Fault::Leave { of } = &step.what {
            Some(of)
        } else {
            None
        }
    });
    let left: BTreeSet<usize> = left.flat_map(|of| run.machines(of)).collect();
    run.served(
        &(&(&run.all_nodes() - &left) - &run.named(INTRUDER)),
        run.last_step() + 15_000..,
    );
}

pub(super) const CHAOS: Scenario = Scenario {
    name: "chaos",
    description: "Three to eight faults of any kind overlap: of apiservers, machines, agents, the load balancer, DNS, files, \
                  hostile members, the network and clocks. Then all end, and all clients are served again.",
    plan: |setup| {
        let times = Times {
            first: 12_000,
            over: 12_000,
            shortest: 1_000,
            longest: 20_000,
            all: 88_000,
        };
        chaos(setup, &times, false)
    },
    expect: recovers,
    errors: SAME_NAME,
    ..Scenario::QUICK
};

pub(super) const CHAOS_FOR_MINUTES: Scenario = Scenario {
    name: "chaos-for-minutes",
    description: "Three to eight faults begin within two minutes, each for up to three, and the run continues for ten minutes \
                  afterwards.",
    plan: |setup| {
        let times = Times {
            first: 30_000,
            over: 120_000,
            shortest: 5_000,
            longest: 180_000,
            all: 1_060_000,
        };
        chaos(setup, &times, true)
    },
    expect: recovers,
    errors: SAME_NAME,
    ..Scenario::LONG
};
