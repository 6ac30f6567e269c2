//! What agents learn from gossip, and what it makes them send.
//!
//! | | |
//! |---|---|
//! | 13, true records | an agent gets only endpoints that the control plane advertised, never older ones after newer ones, and none from before its removal |
//! | 14, true reports | an agent never counts more nodes than there are, and an endpoint is reported as failing only if it fails for two nodes |
//! | 15, timely propagation | within two seconds all workers know what a control plane says of its apiserver |
//! | 16, no reflection | no agent sends Reports to an address that no node ever had |
//! | 21, not blinded | an attacker without the full keyring delays news, and prolongs an outage, by at most 10 s |
//!
//! An attacker that overhears gossip and has many addresses can break 14 to 16. Then 21 applies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use prismesh::internal::engine::event::{ApiserverState, HealthState};
use prismesh::internal::engine::{EndpointTag, NodeId};

use super::InvariantTally;
use crate::sim::model::history::usable_now;
use crate::sim::model::log::{AgentRun, GossipInput};
use crate::sim::model::state::{MachineId, Ms, ProcessState, RunId, State, Traffic};
use crate::sim::plan::{Fault, Hostility};
use crate::sim::play::run::RunResult;

/// A Report of a failing endpoint is valid for up to 84 s, and a view that repeats it for some
/// seconds more.
const REPORT_LIFETIME: Ms = 100_000;
/// A control plane's news reach all workers within this time, even if 30 % of all packets are lost.
const PROPAGATION_TIMEOUT: Ms = 2_000;
const PROPAGATION_MAX_LOSS: f64 = 0.3;
/// [`PROPAGATION_TIMEOUT`] also holds across a total outage of up to this length.
const PROPAGATION_MAX_OUTAGE: Ms = 500;
/// What an attacker without the full keyring may add to the time of news, and to an outage.
const MAX_ATTACK_DELAY: Ms = 10_000;
/// The longest datagram of gossip, in bytes.
const MAX_DATAGRAM: usize = 1_200;
/// Nodes that start together know one another after this time.
const STARTUP: Ms = 8_000;
/// A worker tries a control plane that did not answer again within this time.
const RETRY: Ms = 40_000;

pub(crate) fn judge(result: &RunResult) -> [InvariantTally; 5] {
    [
        true_records(result),
        true_reports(result),
        timely_propagation(result),
        no_reflection(result),
        not_blinded(result),
    ]
}

fn is_attacked_by(result: &RunResult, hostility: &Hostility) -> bool {
    let mut steps = result.plan.steps.iter();
    steps.any(|step| matches!(&step.what, Fault::Hostile { act, .. } if act == hostility))
}

fn not_blinded(result: &RunResult) -> InvariantTally {
    let mut tally = InvariantTally::new(21, "not blinded");
    if !is_attacked_by(result, &Hostility::Blinding) {
        return tally;
    }
    let timeout = PROPAGATION_TIMEOUT + MAX_ATTACK_DELAY;
    check_propagation(result, timeout, 0, &mut tally);
    for client in result.log.clients.iter().filter(|it| it.kind.is_proxied()) {
        let (Some(hello), node) = (client.hello, client.node) else {
            continue;
        };
        let (since, by) = (
            hello.saturating_sub(MAX_ATTACK_DELAY),
            hello + PROPAGATION_TIMEOUT,
        );
        let can_be_served = |state: &State| {
            let mut advertised = state.machines.iter().flat_map(|it| &it.advertises);
            state.machines[node].agent == ProcessState::Running
                && advertised.any(|endpoint| usable_now(state, node, *endpoint, 0.0))
        };
        if by < result.ended && result.history.throughout(since, by, can_be_served) {
            tally.check();
            if client.first_byte.is_none_or(|at| at > by) {
                tally.violation(by, || {
                    let name = &result.names[node];
                    format!("a client of {name} got no answer, although an apiserver has served since {since} ms")
                });
            }
        }
    }
    tally
}

/// The attackers that have the signing key, by name. Other nodes accept their records.
fn hostile_signers(result: &RunResult) -> Vec<&str> {
    let hostile = result
        .plan
        .steps
        .iter()
        .filter_map(|step| match &step.what {
            Fault::Hostile { node, act }
                if !matches!(act, Hostility::StolenWorkerKeyring | Hostility::Blinding) =>
            {
                Some(node.as_str())
            }
            _ => None,
        });
    hostile.collect()
}

fn true_records(result: &RunResult) -> InvariantTally {
    let mut tally = InvariantTally::new(13, "true records");
    let signers = hostile_signers(result);
    // Caches the results of `advertised`, because most agents get the same records.
    let mut known: BTreeMap<(Ms, Vec<SocketAddr>), Option<Ms>> = BTreeMap::new();
    for (run, inputs) in &result.log.gossip_inputs {
        // For each control plane: when the endpoints in the last record that the agent got were
        // advertised.
        let mut last: BTreeMap<NodeId, Ms> = BTreeMap::new();
        for (at, input) in inputs {
            let record = match input {
                GossipInput::Record(record) => record,
                GossipInput::Removal(node) => {
                    last.insert(*node, *at);
                    continue;
                }
                _ => continue,
            };
            if record.endpoints.is_empty()
                || signers.iter().any(|name| record.name.starts_with(name))
            {
                continue;
            }
            tally.check();
            let endpoints: Vec<SocketAddr> = record
                .endpoints
                .iter()
                .map(|endpoint| endpoint.addr())
                .collect();
            let last = last.entry(record.node).or_default();
            match known.entry((*last, endpoints)).or_insert_with_key(|(after, all)| advertised(result, all, *after)) {
                Some(when) => *last = *when,
                None => tally.violation(*at, || {
                    let (name, of, endpoints) = (name_of(result, *run), &record.name, &record.endpoints);
                    format!("{name} learned that {of} advertises {endpoints:?}, which no node did at {last} ms or later")
                }),
            }
        }
    }
    tally
}

/// When a node first advertised all these endpoints, at `after` or later.
fn advertised(result: &RunResult, endpoints: &[SocketAddr], after: Ms) -> Option<Ms> {
    let changes = result.history.changes().filter(|at| *at > after);
    let advertises = |state: &State| {
        state.machines.iter().any(|machine| {
            endpoints
                .iter()
                .all(|endpoint| machine.advertises.contains(endpoint))
        })
    };
    std::iter::once(after)
        .chain(changes)
        .find(|at| advertises(result.history.at(*at)))
}

fn true_reports(result: &RunResult) -> InvariantTally {
    let mut tally = InvariantTally::new(14, "true reports");
    if !hostile_signers(result).is_empty() || is_attacked_by(result, &Hostility::Blinding) {
        return tally;
    }
    // An attacker with a worker's keyring may take part as one worker.
    let attackers = result
        .plan
        .steps
        .iter()
        .filter(|step| matches!(step.what, Fault::Hostile { .. }))
        .count();
    let mut starts: Vec<Ms> = result.log.runs.values().map(|run| run.from).collect();
    starts.sort_unstable();
    let states = states(result);
    for (run, inputs) in &result.log.gossip_inputs {
        let mut before = &BTreeSet::new();
        for (at, input) in inputs {
            match input {
                GossipInput::ClusterSize(nodes) => {
                    tally.check();
                    let max = starts.partition_point(|start| start <= at) + attackers;
                    if usize::try_from(*nodes).is_ok_and(|nodes| nodes > max) {
                        tally.violation(*at, || {
                            format!(
                                "{} counts {nodes} nodes, and there are {max}",
                                name_of(result, *run)
                            )
                        });
                    }
                }
                GossipInput::Failing(failing) => {
                    for endpoint in failing.difference(before) {
                        tally.check();
                        let nodes =
                            failed_for(states.get(endpoint).map_or(&[][..], Vec::as_slice), *at);
                        if nodes < 2 {
                            tally.violation(*at, || {
                                let name = name_of(result, *run);
                                format!(
                                    "{name} learned that endpoint {endpoint:?} fails, but it does so for only {nodes} node(s)"
                                )
                            });
                        }
                    }
                    before = failing;
                }
                GossipInput::Record(_) | GossipInput::Removal(_) => {}
            }
        }
    }
    tally
}

/// When an endpoint began or ceased to fail for a machine.
type States = Vec<(Ms, MachineId, bool)>;

fn states(result: &RunResult) -> BTreeMap<EndpointTag, States> {
    let mut states: BTreeMap<EndpointTag, States> = BTreeMap::new();
    for change in &result.log.health_changes {
        let fails = matches!(change.to, HealthState::Suspect | HealthState::Down);
        states
            .entry(change.endpoint.tag())
            .or_default()
            .push((change.at, change.machine, fails));
    }
    states
}

/// For how many machines an endpoint failed at a moment, or so recently that their Reports may
/// still be valid.
fn failed_for(states: &[(Ms, MachineId, bool)], at: Ms) -> usize {
    let mut failed = BTreeSet::new();
    for (changed, machine, fails) in states.iter().take_while(|(changed, ..)| *changed <= at) {
        if *fails {
            failed.insert(*machine);
        } else if changed + REPORT_LIFETIME < at {
            failed.remove(machine);
        }
    }
    failed.len()
}

fn timely_propagation(result: &RunResult) -> InvariantTally {
    let mut tally = InvariantTally::new(15, "timely propagation");
    if !is_attacked_by(result, &Hostility::Blinding) {
        check_propagation(result, PROPAGATION_TIMEOUT, STARTUP, &mut tally);
    }
    tally
}

/// Checks what control planes say after they have run for `startup`. With 0, that includes the
/// first record of a new control plane.
fn check_propagation(result: &RunResult, timeout: Ms, startup: Ms, tally: &mut InvariantTally) {
    for (run, states) in &result.log.own_apiserver {
        let Some(author) = result.log.runs.get(run) else {
            continue;
        };
        let ends = states
            .iter()
            .skip(1)
            .map(|(at, _)| *at)
            .chain([result.ended]);
        for ((at, state), end) in states.iter().zip(ends) {
            let by = at + timeout;
            let has_started = |seen: &AgentRun| seen.from + STARTUP <= *at;
            if author.from + startup > *at || by >= end {
                continue;
            }
            let is_worker =
                |seen: &AgentRun| !result.plan.cluster.nodes[seen.machine].control_plane;
            let runs = |seen: &AgentRun| has_started(seen) && seen.to.is_none_or(|to| to > by);
            for (worker, seen) in result
                .log
                .runs
                .iter()
                .filter(|(_, seen)| is_worker(seen) && runs(seen))
            {
                let from = at.saturating_sub(RETRY).max(STARTUP);
                let from = if startup == 0 {
                    from.max(author.from + 1)
                } else {
                    from
                };
                if !exchange_gossip(result, author.machine, seen.machine, (from, by)) {
                    continue;
                }
                tally.check();
                let known = known_state(result, *worker, author.machine, by);
                if known != Some(*state) {
                    tally.violation(by, || {
                        let (name, author) = (&result.names[seen.machine], &result.names[author.machine]);
                        format!("{author} reported at {at} ms that its apiserver is {state:?}, but {name} has {known:?}")
                    });
                }
            }
        }
    }
}

/// The state of a control plane's apiserver in the last record that an agent got.
fn known_state(
    result: &RunResult,
    run: RunId,
    control_plane: MachineId,
    by: Ms,
) -> Option<ApiserverState> {
    // The configuration can give the node another name than its machine has.
    let mut config = result.plan.cluster.nodes[control_plane].config.lines();
    let name = config.find_map(|line| line.strip_prefix("node: "));
    let node = NodeId::of(name.unwrap_or(&result.names[control_plane]));
    let inputs = result.log.gossip_inputs.get(&run).into_iter().flatten();
    let states = inputs
        .take_while(|(at, _)| *at <= by)
        .filter_map(|(_, input)| match input {
            GossipInput::Record(record) if record.node == node => Some(record.apiserver),
            _ => None,
        });
    states.last().flatten()
}

/// Whether two agents could exchange gossip throughout a period. Short outages are ignored.
fn exchange_gossip(
    result: &RunResult,
    one: MachineId,
    other: MachineId,
    (from, by): (Ms, Ms),
) -> bool {
    let exchange = |state: &State| {
        let runs = |id: MachineId| {
            state.machines[id].agent == ProcessState::Running && state.machines[id].gossips
        };
        let is_wide = |from, to| state.link(from, to, Traffic::Gossip).mtu >= MAX_DATAGRAM;
        let passes = state.both_directions(one, other, Traffic::Gossip, PROPAGATION_MAX_LOSS);
        runs(one) && runs(other) && passes && is_wide(one, other) && is_wide(other, one)
    };
    let changes = result
        .history
        .changes()
        .filter(|change| (from + 1..by).contains(change));
    let mut outage = None;
    for change in std::iter::once(from).chain(changes).chain([by]) {
        if outage.is_some_and(|since| change > since + PROPAGATION_MAX_OUTAGE) {
            return false;
        }
        if exchange(result.history.at(change)) {
            outage = None;
        } else {
            outage.get_or_insert(change);
        }
    }
    true
}

fn no_reflection(result: &RunResult) -> InvariantTally {
    let mut tally = InvariantTally::new(16, "no reflection");
    if is_attacked_by(result, &Hostility::Blinding) {
        return tally;
    }
    for ((machine, to), at) in &result.log.reports {
        tally.check();
        if !result
            .history
            .during(0, result.ended)
            .any(|state| state.by_ip.contains_key(&to.ip()))
        {
            tally.violation(*at, || {
                format!(
                    "{} sent a Report to {to}, which no node ever had",
                    result.names[*machine]
                )
            });
        }
    }
    tally
}

fn name_of(result: &RunResult, run: RunId) -> &str {
    result
        .log
        .runs
        .get(&run)
        .map_or("an agent", |seen| &result.names[seen.machine])
}
