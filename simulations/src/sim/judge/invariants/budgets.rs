//! 10, budgets: limits on probes and gossip.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::InvariantTally;
use crate::sim::judge::limits;
use crate::sim::model::state::{Impairment, MachineId, Mode, Ms, ProcessState, State};
use crate::sim::plan::{Fault, Step};
use crate::sim::play::run::RunResult;

/// Period over which probes and bytes are counted, in ms and in seconds.
const WINDOW: Ms = 10_000;
const SECONDS: usize = 10;
/// Periodic probes of an endpoint by one other node in [`WINDOW`]: one per second, plus jitter.
const MAX_PERIODIC: usize = 12;
/// Periodic probes of an endpoint by its own node: four per second, and a tenth for jitter.
const MAX_OWN: usize = 44;
/// Additional probes to verify an endpoint.
const TO_VERIFY: usize = 2;
/// Additional probes after another node's report.
const AFTER_REPORT: usize = 1;
/// Additional probes after a change of the node's own view.
const AFTER_CHANGE: usize = 3;
/// A starting agent does not know the size of the cluster, and probes as in a small one for this
/// long.
const STARTUP: Ms = 15_000;
/// Additional probes during [`STARTUP`].
const AT_STARTUP: usize = 6;
/// Additional probes are sent this soon after their cause.
const PROMPT: Ms = 5_000;
/// A silent connection prompts the probe of a control endpoint up to this long before the first
/// probe of the silent endpoint fails, and earlier by the time over which the cluster spreads that probe.
const SILENCE_LEAD: Ms = 1_500;
/// All nodes confirm the claim of a recovery within this time.
const RECOVERY_KNOWN: Ms = 10_000;
/// Additional gossip bytes for each agent that has just joined: a fixed part, and one per member.
const GOSSIP_PER_JOIN: (f64, f64) = (3_000.0, 64.0);
/// Size of an Update with a view and a record, in bytes.
const UPDATE_BYTES: f64 = 500.0;
/// Pushes to each node that one fault can cause: draining, failing, down, gone.
const PUSHES_PER_FAULT: usize = 4;
/// The nodes of the largest cluster report a new health state within this time.
const MAX_REPORT_DELAY: Ms = 20_000;
/// Factor on the gossip budget while a path drops long datagrams, which are then sent again.
const RETRY_FACTOR: f64 = 1.25;
/// Gossip remembers a member that left for this long.
const FORGOTTEN: Ms = 900_000;
/// Maximum payload of a datagram on a path without faults.
const MAX_DATAGRAM: usize = 1_200;

pub(crate) fn judge(result: &RunResult) -> InvariantTally {
    let mut tally = InvariantTally::new(10, "budgets");
    probes(result, &mut tally);
    gossip(result, &mut tally);
    for (machine, longest) in result
        .log
        .longest_datagrams
        .iter()
        .filter(|(machine, _)| !is_hostile(result, **machine))
    {
        tally.check();
        if *longest > MAX_DATAGRAM {
            tally.violation(result.ended, || {
                format!(
                    "a datagram of {} had {longest} bytes",
                    result.names[*machine]
                )
            });
        }
    }
    tally
}

/// The program on an attacker's machine is no agent, and not checked.
fn is_hostile(result: &RunResult, machine: MachineId) -> bool {
    let hostile = |step: &Step| matches!(&step.what, Fault::Hostile { node, .. } if result.names.get(machine) == Some(node));
    result.plan.steps.iter().any(hostile)
}

/// Probes that one node may send to one endpoint in addition to the periodic ones.
struct Credit {
    from: Ms,
    to: Ms,
    probes: usize,
}

fn probes(result: &RunResult, tally: &mut InvariantTally) {
    let mut sent: BTreeMap<SocketAddr, BTreeMap<MachineId, Vec<Ms>>> = BTreeMap::new();
    for probe in &result.log.probes {
        sent.entry(probe.endpoint)
            .or_default()
            .entry(probe.machine)
            .or_default()
            .push(probe.at);
    }
    let reports = reports(result);
    for (e, by) in sent {
        let owner = result
            .history
            .during(0, result.ended)
            .find_map(|state| state.servers.get(&e).map(|server| server.machine));
        let named = result.history.advertised_since(e);
        let periodic = |n: MachineId, at: &Vec<Ms>| {
            periodic(at, &credits(result, n, e, &named, reports.get(&e)))
        };
        let (mut others, mut nodes) = (Vec::new(), 0);
        for (n, at) in &by {
            if Some(*n) == owner {
                at_most(result, e, "its own node", &periodic(*n, at), MAX_OWN, tally);
            } else {
                others.extend(periodic(*n, at));
                nodes += 1;
            }
        }
        others.sort_unstable();
        if let Some(per_second) = limits::probes(nodes) {
            at_most(
                result,
                e,
                "others",
                &others,
                (nodes * MAX_PERIODIC).min(per_second * SECONDS),
                tally,
            );
        }
    }
}

/// Checks that no period has more than `max` probes.
fn at_most(
    result: &RunResult,
    e: SocketAddr,
    by: &str,
    probes: &[Ms],
    max: usize,
    tally: &mut InvariantTally,
) {
    let mut end = 0;
    for (begin, from) in probes.iter().enumerate() {
        end += probes[end..]
            .iter()
            .take_while(|at| **at < from + WINDOW)
            .count();
        tally.check();
        if end - begin > max {
            let count = end - begin;
            tally.violation(*from, || {
                format!(
                    "{} got {count} periodic probes in 10 s by {by}, {max} are allowed",
                    result.name_of(e)
                )
            });
        }
    }
}

/// The probes that no credit explains.
fn periodic(sent: &[Ms], credits: &[Credit]) -> Vec<Ms> {
    let mut left: Vec<Ms> = sent.to_vec();
    for credit in credits {
        let mut probes = credit.probes;
        left.retain(|at| {
            let explained = probes > 0 && (credit.from..=credit.to).contains(at);
            probes -= usize::from(explained);
            !explained
        });
    }
    left
}

/// A node's credits for one endpoint, in the order of time. `named`: when the endpoint began to be
/// advertised.
fn credits(
    result: &RunResult,
    n: MachineId,
    e: SocketAddr,
    named: &[Ms],
    reports: Option<&Vec<(Ms, MachineId)>>,
) -> Vec<Credit> {
    let began = result
        .log
        .runs
        .values()
        .filter(|run| run.machine == n)
        .map(|run| run.from);
    let new = named.iter().map(|at| (*at, TO_VERIFY));
    let reports = reports.into_iter().flatten();
    let own = reports
        .clone()
        .filter(|(_, by)| *by == n)
        .map(|(at, _)| (*at, AFTER_CHANGE));
    // Many equal reports cause one probe.
    let mut last = None;
    let first = |at: &Ms| {
        last.is_none_or(|last| *at > last + PROMPT)
            .then(|| last = Some(*at))
            .is_some()
    };
    let others = reports
        .filter(|(_, by)| *by != n)
        .map(|(at, _)| *at)
        .filter(first)
        .map(|at| (at, AFTER_REPORT));
    // When an endpoint fails, the agent probes another endpoint as a control endpoint.
    let elsewhere = result
        .log
        .health_changes
        .iter()
        .filter(|change| change.machine == n && change.endpoint.addr() != e);
    let mut credits: Vec<Credit> = new
        .chain(own)
        .chain(others)
        .map(|(from, probes)| Credit {
            from,
            to: from + PROMPT,
            probes,
        })
        .collect();
    let nodes = result.names.len() as u64;
    credits.extend(elsewhere.map(|change| Credit {
        from: (change.at).saturating_sub(SILENCE_LEAD + (nodes * 10).min(10_000)),
        to: change.at + PROMPT - SILENCE_LEAD,
        probes: AFTER_REPORT,
    }));
    // So it does after a slow handshake, which changes no health state if the hang is short.
    for step in &result.plan.steps {
        if matches!(step.what, Fault::Apiserver { mode, .. } if mode == Mode::Hung) {
            credits.push(Credit {
                from: step.at,
                to: step.at + PROMPT,
                probes: AFTER_REPORT,
            });
        }
    }
    credits.extend(waiting_periods(result, n).into_iter().map(|(from, to)| {
        let probes = usize::try_from((to - from) / (nodes * 10).clamp(500, 10_000) + 1)
            .unwrap_or(usize::MAX);
        Credit { from, to, probes }
    }));
    // Damping probes a recovery before the health state changes. The step from 403 to 200 changes no
    // health state at all, but is a new claim that each node confirms.
    let mode = |at: Ms| {
        result
            .history
            .at(at)
            .servers
            .get(&e)
            .map(|server| server.mode)
    };
    let is_ready = |at: Ms| mode(at) == Some(Mode::Ready);
    let is_step = |at: &Ms| !is_ready(at.saturating_sub(1)) && is_ready(*at);
    credits.extend(result.history.changes().filter(is_step).map(|from| Credit {
        from,
        to: from + RECOVERY_KNOWN,
        probes: AFTER_REPORT,
    }));
    credits.extend(began.map(|from| Credit {
        from,
        to: from + STARTUP,
        probes: TO_VERIFY + AT_STARTUP,
    }));
    // Unanswered clients prompt at most one probe in each periodic interval, and change no state.
    if result.plan.cluster.stalling > 0 {
        credits.extend((0..result.ended).step_by(1_000).map(|from| Credit {
            from,
            to: from + 999,
            probes: 1,
        }));
    }
    // A slow answer is checked by a second probe, which changes no state if the apiserver is overloaded.
    if matches!(mode(result.plan.lasts - 1), Some(Mode::Capacity(_))) {
        let interval = (nodes * 50).max(1_000);
        let starts = (0..result.ended.div_ceil(interval)).map(|round| round * interval);
        credits.extend(starts.map(|from| Credit {
            from,
            to: from + interval - 1,
            probes: 1,
        }));
    }
    credits.sort_by_key(|credit| credit.from);
    credits
}

/// Health changes by endpoint: when, and at which node. Reports of an attacker do not count.
fn reports(result: &RunResult) -> BTreeMap<SocketAddr, Vec<(Ms, MachineId)>> {
    let mut reports: BTreeMap<SocketAddr, Vec<(Ms, MachineId)>> = BTreeMap::new();
    for change in &result.log.health_changes {
        reports
            .entry(change.endpoint.addr())
            .or_default()
            .push((change.at, change.machine));
    }
    reports
}

/// When a node's clients waited.
fn waiting_periods(result: &RunResult, n: MachineId) -> Vec<(Ms, Ms)> {
    let changes = result
        .log
        .waiting_clients
        .get(&n)
        .map_or(&[][..], Vec::as_slice);
    let died = |at: Ms| {
        result
            .log
            .runs
            .values()
            .filter(|run| run.machine == n)
            .filter_map(|run| run.to)
            .find(|to| *to >= at)
    };
    let ends = changes
        .iter()
        .map(|(at, _)| *at)
        .skip(1)
        .chain([result.ended]);
    let spans = changes
        .iter()
        .zip(ends)
        .filter(|((_, waiting), _)| *waiting > 0);
    spans
        .map(|((from, _), to)| (*from, to.min(died(*from).unwrap_or(Ms::MAX))))
        .collect()
}

fn gossip(result: &RunResult, tally: &mut InvariantTally) {
    let windows = 0..result.ended.saturating_sub(WINDOW) / 1_000 + 1;
    let spans: Vec<Ms> = windows.map(|second| second * 1_000).collect();
    let bounds = |core: bool| {
        spans
            .iter()
            .map(|from| max_gossip(result, *from, core))
            .collect::<Vec<Option<f64>>>()
    };
    let (core, workers) = (bounds(true), bounds(false));
    for (machine, seconds) in result
        .log
        .gossip
        .iter()
        .filter(|(machine, _)| !is_hostile(result, **machine))
    {
        let bounds = if result.plan.cluster.nodes[*machine].control_plane {
            &core
        } else {
            &workers
        };
        for ((from, bytes), max) in (0_u64..).zip(seconds.windows(SECONDS)).zip(bounds) {
            let Some(max) = max else { continue };
            tally.check();
            let sent = bytes.iter().sum::<u64>() as f64 / SECONDS as f64;
            if sent > *max {
                tally.violation(from * 1_000, || {
                    format!(
                        "{} sent {:.1} kB/s of gossip, where {:.1} are allowed",
                        result.names[*machine],
                        sent / 1e3,
                        max / 1e3
                    )
                });
            }
        }
    }
}

/// Maximum gossip of a node in the period that begins at `from`, in bytes per second; [`None`] if
/// it is not checked.
fn max_gossip(result: &RunResult, from: Ms, core: bool) -> Option<f64> {
    let to = from + WINDOW;
    if to > result.ended || agent_stalled(result, from, to) || under_attack(result, from, to) {
        return None;
    }
    let members = result
        .log
        .runs
        .values()
        .filter(|run| run.from < to && run.to.is_none_or(|at| at + FORGOTTEN > from));
    let members = members.count() as f64;
    let joined = result
        .log
        .runs
        .values()
        .filter(|run| (from.saturating_sub(WINDOW)..to).contains(&run.from))
        .count() as f64;
    let joining = joined * (GOSSIP_PER_JOIN.0 + GOSSIP_PER_JOIN.1 * members) / SECONDS as f64;
    let again = if result.history.during(from, to).any(too_narrow) {
        RETRY_FACTOR
    } else {
        1.0
    };
    let planes = result
        .plan
        .cluster
        .nodes
        .iter()
        .filter(|node| node.control_plane)
        .count() as f64;
    let at_rest = if core {
        limits::gossip(planes, members)
    } else {
        limits::WORKER_GOSSIP
    };
    let news = if core {
        additional_updates(result, from, to) as f64 * UPDATE_BYTES / SECONDS as f64
    } else {
        0.0
    };
    Some(1e3 * at_rest * again + joining + news)
}

/// Updates that a core member sends because something has changed: pushes, answers to all nodes after
/// its start, and answers to nodes that report a new health state. In a large cluster the Reports of
/// a state are spread over a whole probe interval.
fn additional_updates(result: &RunResult, from: Ms, to: Ms) -> usize {
    let is_recent = |at: Ms| (from.saturating_sub(WINDOW)..to).contains(&at);
    let is_fault = |step: &&Step| {
        // An apiserver near its capacity changes its state by itself.
        let has_capacity = matches!(
            step.what,
            Fault::Apiserver {
                mode: Mode::Capacity(_),
                ..
            }
        );
        has_capacity && step.at < to
            || is_recent(step.at)
            || step.lasts.is_some_and(|lasts| is_recent(step.at + lasts))
    };
    let pushes = result.plan.steps.iter().filter(is_fault).count() * PUSHES_PER_FAULT;
    let has_started = (result.log.runs.values())
        .any(|run| result.plan.cluster.nodes[run.machine].control_plane && is_recent(run.from));
    let reported = from.saturating_sub(MAX_REPORT_DELAY)..to;
    (pushes + usize::from(has_started)) * result.names.len()
        + result
            .log
            .health_changes
            .iter()
            .filter(|change| reported.contains(&change.at))
            .count()
}

/// A path drops datagrams that gossip may send.
fn too_narrow(state: &State) -> bool {
    state
        .rules
        .iter()
        .any(|rule| matches!(rule.what, Impairment::Mtu(bytes) if bytes < MAX_DATAGRAM))
}

/// A process that was suspended answers everything at once afterwards.
fn agent_stalled(result: &RunResult, from: Ms, to: Ms) -> bool {
    let is_stalled = |state: &State| {
        state
            .machines
            .iter()
            .any(|machine| machine.agent == ProcessState::Stalled)
    };
    result
        .history
        .during(from.saturating_sub(1_000), to)
        .any(is_stalled)
}

/// An attacker causes more gossip. Its scenario limits that.
fn under_attack(result: &RunResult, from: Ms, to: Ms) -> bool {
    let is_attack = |step: &Step| {
        let until = step.lasts.map_or(Ms::MAX, |lasts| step.at + lasts + WINDOW);
        matches!(step.what, Fault::Hostile { .. }) && step.at < to && until > from
    };
    result.plan.steps.iter().any(is_attack)
}
