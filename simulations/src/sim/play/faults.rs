//! What each fault does to the modelled world.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::Result;

use super::agent::Command;
use super::cluster::LiveCluster;
use super::restart::Apiserver;
use crate::sim::model::state::{Impairment, MachineId, Mode, ProcessState, Rule, Traffic};
use crate::sim::model::world::Sim;
use crate::sim::plan::{Fault, Plan};

/// Begins or ends the step with this index.
pub(super) fn apply(cluster: &LiveCluster, plan: &Plan, id: usize, begins: bool) -> Result<()> {
    let (sim, fault) = (&cluster.sim, &plan.steps[id].fault);
    let machines = plan.targets(fault)?;
    let apiservers = &machines & &plan.cluster.control_planes();
    let or_ready = |mode| if begins { mode } else { Mode::Ready };
    let start_or_kill = if begins {
        Command::Kill
    } else {
        Command::Start
    };
    let impair = |from, only, what| {
        let rules = rules(sim, id, (&machines, from), only, what);
        sim.change(|state| {
            state.rules.retain(|rule| rule.id != id);
            state.rules.extend(rules.into_iter().filter(|_| begins));
        });
    };
    match fault {
        Fault::Apiserver { mode, .. } => set_mode(sim, &apiservers, or_ready(*mode)),
        Fault::Balancer { mode } => set_mode(sim, &machines, or_ready(*mode)),
        Fault::Shutdown { delay, .. } => {
            for machine in apiservers {
                let sim = sim.clone();
                let apiserver = Apiserver { sim, machine };
                if begins {
                    apiserver.terminate(*delay);
                } else {
                    apiserver.start();
                }
            }
        }
        Fault::PowerOff { .. } => {
            sim.change(|state| {
                for machine in &machines {
                    state.machines[*machine].up = !begins;
                    state.set_mode(*machine, or_ready(Mode::Refusing));
                }
            });
            cluster.command(&machines, start_or_kill);
        }
        Fault::AgentStopped { .. } if begins => cluster.command(&machines, Command::Stop),
        Fault::AgentKilled { .. } | Fault::AgentStopped { .. } => {
            cluster.command(&machines, start_or_kill);
        }
        Fault::AgentRestart { .. } if begins => cluster.command(&machines, Command::HandOver),
        Fault::AgentRestart { .. } => {}
        Fault::Pause { length, .. } => {
            cluster.command(&machines, Command::Pause(u32::try_from(length / 1_000)?));
        }
        Fault::AgentFrozen { .. } => sim.change(|state| {
            for machine in &machines {
                let agent = &mut state.machines[*machine].agent;
                if *agent != ProcessState::Off {
                    *agent = if begins {
                        ProcessState::Stalled
                    } else {
                        ProcessState::Running
                    };
                }
            }
        }),
        Fault::Partition { from, only, .. } => {
            let from = from.as_ref().map(|from| plan.cluster.machines(from));
            impair(from.transpose()?, *only, Impairment::Block);
        }
        Fault::DropFlows { .. } => impair(None, None, Impairment::DropFlows(sim.now())),
        Fault::Loss { share, .. } => impair(None, None, Impairment::Loss(*share)),
        Fault::Latency { ms, .. } => impair(None, None, Impairment::Delay((*ms).into())),
        Fault::HeavyClient { percent, .. } => {
            let percent = if begins { *percent } else { 0 };
            sim.core().set_heavy_clients(&machines, percent);
        }
    }
    Ok(())
}

fn set_mode(sim: &Sim, machines: &BTreeSet<MachineId>, mode: Mode) {
    sim.change(|state| {
        machines
            .iter()
            .for_each(|machine| state.set_mode(*machine, mode));
    });
}

/// The rules for both directions between two sets of machines. The second is by default all others.
fn rules(
    sim: &Sim,
    id: usize,
    (one, other): (&BTreeSet<MachineId>, Option<BTreeSet<MachineId>>),
    class: Option<Traffic>,
    what: Impairment,
) -> [Rule; 2] {
    let all = 0..sim.core().state.machines.len();
    let other = other.unwrap_or_else(|| all.filter(|machine| !one.contains(machine)).collect());
    let (one, other) = (Arc::new(one.clone()), Arc::new(other));
    [(&one, &other), (&other, &one)].map(|(from, to)| Rule {
        id,
        from: from.clone(),
        to: to.clone(),
        class,
        what,
    })
}
