//! Agents restart, and hand their connections over to their successors.

use super::zones::one_zone;
use crate::sim::judge::expectations::Expectations;
use crate::sim::model::log::{ClientConn, ClientEnd};
use crate::sim::model::state::{Mode, Ms};
use crate::sim::plan::setup::Setup;
use crate::sim::plan::{Cluster, Fault, Plan, named};
use crate::sim::scenario::Scenario;

/// With `rebalance`, the connections from the start of an agent have moved after this time.
const REBALANCED: Ms = 400_000;

pub(super) const IN_TURN: Scenario = Scenario {
    name: "handover-in-turn",
    description: "All agents restart with a handover in turn, and then all at once. No connection ends or fails.",
    plan: |setup| {
        let cluster = Cluster {
            direct_clients: true,
            ..with_clients(setup.cluster_with_exchanges(&[3, 1, 5]))
        };
        let gap = setup.moment("gap", 300, 1_500);
        restart_in_turn(Plan::new(cluster, 50_000), setup, 10_000, gap)
            .step(setup.moment("all at once", 30_000, 33_000), restart("*"))
    },
    expect: |run| {
        nothing_ends(run);
        run.exchanges_complete(..);
    },
    ..Scenario::QUICK
};

pub(super) const WITH_REBALANCE: Scenario = Scenario {
    name: "handover-with-rebalance",
    description: "With `rebalance`, all agents restart with a handover in turn. All apiservers are new to the next agents, \
                  but no connection moves.",
    plan: |setup| {
        let cluster = Cluster {
            leaders: 4,
            fresh_every: 10_000,
            config: "rebalance: true".to_owned(),
            ..with_clients(one_zone(setup.cluster_of_size(3, 3)))
        };
        let gap = setup.moment("gap", 300, 5_000);
        restart_in_turn(
            Plan::new(cluster, 2 * REBALANCED + 30_000),
            setup,
            REBALANCED,
            gap,
        )
    },
    expect: nothing_ends,
    ..Scenario::LONG
};

pub(super) const DURING_A_HANG: Scenario = Scenario {
    name: "handover-while-apiserver-hangs",
    description: "An apiserver hangs. Each agent restarts with a handover shortly before that, or before it has reset the \
                  connections. The next agent resets them.",
    plan: |setup| {
        let hang = Fault::Apiserver {
            of: named("cp-1"),
            mode: Mode::Hung,
        };
        restart_around(setup, hang, 22_000, 1_000)
    },
    // The next agent knows nothing of the earlier probes, and has to confirm the hang by itself.
    expect: |run| inherited_leave_within(run, 9_000, |_| true),
    ..Scenario::QUICK
};

pub(super) const DURING_A_DRAIN: Scenario = Scenario {
    name: "handover-while-apiserver-is-drained",
    description: "An administrator drains an apiserver. Each agent restarts with a handover shortly before that, or while it \
                  moves the connections. The next agent moves the rest.",
    plan: |setup| {
        let drain = Fault::AdminDrain {
            of: named("cp-1"),
            at: format!("cp-{}", setup.count("where", 1, 3)),
            seconds: 3_600,
        };
        restart_around(setup, drain, 45_000, 400)
    },
    expect: |run| inherited_leave_within(run, 5_000, |client| client.kind.is_http2()),
    ..Scenario::QUICK
};

fn with_clients(cluster: Cluster) -> Cluster {
    Cluster {
        leaders: cluster.nodes.len(),
        lasting: 6,
        execs: 2,
        ..cluster
    }
}

fn restart(of: &str) -> Fault {
    Fault::AgentHandover { of: named(of) }
}

/// Restarts each agent once, `gap` ms after the previous agent. The first two are workers; the core
/// members follow sooner or later.
fn restart_in_turn(plan: Plan, setup: &Setup, from: Ms, gap: Ms) -> Plan {
    let mut names = plan.names();
    let workers = names.len() - plan.cluster.control_planes();
    names.rotate_right(setup.count("workers before the core", 2, workers));
    (0..).zip(names).fold(plan, |plan, (place, name)| {
        plan.step(from + place * gap, restart(&name))
    })
}

/// The fault is the first step. The first of eight restarts is over just before the fault begins.
fn restart_around(setup: &Setup, fault: Fault, lasts: Ms, gap: Ms) -> Plan {
    let cluster = with_clients(one_zone(setup.cluster_of_size(3, 5)));
    let at = setup.moment("when", 12_000, 15_000);
    let plan = Plan::new(cluster, at + lasts + 2_000).fault(at, lasts, fault);
    let first = at - 1_000 - setup.moment("restarts begin earlier", 0, 200);
    restart_in_turn(plan, setup, first, gap)
}

fn is_inherited(run: &Expectations<'_>, client: &ClientConn) -> bool {
    let upstream = run.upstream(client);
    upstream.is_some_and(|upstream| upstream.holder != upstream.by.1)
}

/// From the first restart on, no connection is refused, fails or is reset.
fn nothing_ends(run: &Expectations<'_>) {
    let from = run.step(0).from;
    run.no_failures()
        .no_resets(from..)
        .first_byte_within(1_000, from..);
    let is_refused = |client: &&ClientConn| matches!(client.ended, Some((at, ClientEnd::Refused)) if (from..run.ended).contains(&at));
    let refused = run.proxied().filter(is_refused).count();
    run.figure("refused_connections", refused as f64, 0.0);
    if !run.proxied().any(|client| is_inherited(run, client)) {
        run.fail("no connection was handed over".to_owned());
    }
}

/// The inherited connections to the endpoints of the first step end within this time after the
/// step, or after the start of the agent that inherited them if that is later.
fn inherited_leave_within(run: &Expectations<'_>, within: Ms, must_leave: fn(&ClientConn) -> bool) {
    let fault = run.step(0);
    let inherited = run
        .proxied()
        .filter(|client| is_inherited(run, client) && must_leave(client));
    let stays = inherited.filter_map(|client| {
        let upstream = run
            .upstream(client)
            .filter(|it| fault.endpoints.contains(&it.to))?;
        let ended = client.ended.map_or(run.ended, |(at, _)| at);
        let since = run.log.runs[&upstream.holder].from.max(fault.from);
        Some((ended.checked_sub(since)?, ended - fault.from))
    });
    let Some((after_restart, after_fault)) = stays.reduce(|a, b| (a.0.max(b.0), a.1.max(b.1)))
    else {
        return run.fail("no connection to the apiserver was handed over".to_owned());
    };
    run.figure("left_after_restart_ms", after_restart as f64, within as f64);
    run.figure("left_after_fault_ms", after_fault as f64, None);
    run.no_failures();
}
