//! Begins and ends the steps of a plan on time.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};
use tokio::time::sleep;

use super::cluster::LiveCluster;
use super::node::{AgentCommand, CA, STATE};
use crate::sim::model::addresses::BALANCER_NAME;
use crate::sim::model::draw::Draw;
use crate::sim::model::state::{DnsAnswer, MachineId, Mode, Ms, ProcessState, Server, State};
use crate::sim::plan::{Fault, Step, matches_name};
use crate::span::Span;

/// How long a stopping apiserver reports that it is not ready, in ms.
const DRAIN: Ms = 5_000;

/// A new CA file takes effect within this time: while clients wait, a node probes every 500 ms.
const TRUSTED_AFTER: Duration = Duration::from_millis(600);

/// The derived order makes steps end before other steps of the same millisecond begin.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TimelineEntry {
    End,
    Begin,
}

pub(crate) async fn play(live: &mut LiveCluster) -> anyhow::Result<()> {
    let steps = live.plan.steps.clone();
    let lasts = live.plan.lasts;
    let mut turns: Vec<(Ms, TimelineEntry, usize)> = Vec::new();
    for (place, step) in steps.iter().enumerate() {
        turns.push((step.at, TimelineEntry::Begin, place));
        turns.extend(
            step.lasts
                .map(|lasts| (step.at + lasts, TimelineEntry::End, place)),
        );
        if let Fault::StateRestored { of, from } = &step.what {
            for machine in live.machines(of)? {
                live.snapshots
                    .insert((machine, *from), live.disks[machine].clone());
                // No step has this index. The entry only takes the snapshot.
                turns.push((*from, TimelineEntry::End, usize::MAX));
            }
        }
    }
    turns.sort_unstable();
    for (at, turn, place) in turns.into_iter().filter(|(at, ..)| *at <= lasts) {
        live.sim.until(at).await;
        live.single_thread.check("during the run");
        live.check_work()?;
        let Some(step) = steps.get(place) else {
            live.take_snapshots(at);
            continue;
        };
        let context = || format!("the step at {}, {}", Span(step.at), step.what);
        match turn {
            TimelineEntry::Begin => live.begin_step(step, place as u64).with_context(context)?,
            TimelineEntry::End => live.end_step(step, place as u64).with_context(context)?,
        }
    }
    live.sim.until(lasts).await;
    live.check_work()
}

impl LiveCluster {
    /// Fails the run if a background task of a step failed.
    fn check_work(&mut self) -> anyhow::Result<()> {
        while let Some(done) = self.work.try_join_next() {
            done.context("a step panicked")??;
        }
        Ok(())
    }

    fn take_snapshots(&mut self, at: Ms) {
        for ((_, from), disk) in &mut self.snapshots {
            if *from == at {
                *disk = disk.snapshot();
            }
        }
    }

    /// The machines with these names, possibly including the load balancer.
    pub(crate) fn machines(&self, named: &[String]) -> anyhow::Result<BTreeSet<MachineId>> {
        let mut found = BTreeSet::new();
        for name in named {
            let before = found.len();
            found.extend(
                (0..self.names.len()).filter(|machine| matches_name(name, &self.names[*machine])),
            );
            if name == "balancer" && self.plan.cluster.balancer.is_some() {
                found.insert(self.names.len());
            }
            if found.len() == before && !name.ends_with('*') {
                bail!("there is no node {name:?}");
            }
        }
        Ok(found)
    }

    fn servers(&self, named: &[String]) -> anyhow::Result<BTreeSet<SocketAddr>> {
        let machines = self.machines(named)?;
        let core = self.sim.core();
        let servers =
            core.state.servers.iter().filter(|(_, server)| {
                machines.contains(&server.machine) && server.backends.is_none()
            });
        Ok(servers.map(|(addr, _)| *addr).collect())
    }

    fn family(&self, named: &[String], ipv6: bool) -> anyhow::Result<BTreeSet<SocketAddr>> {
        Ok(self
            .servers(named)?
            .into_iter()
            .filter(|server| server.is_ipv6() == ipv6)
            .collect())
    }

    /// Changes the world, and adds `delta` to the number of faults in force.
    pub(crate) fn faults(&self, change: impl FnOnce(&mut State), delta: isize) {
        self.sim.change(|state| {
            change(state);
            state.faults = state.faults.saturating_add_signed(delta);
        });
    }

    /// Records a step that changes nothing else in the world. Even with a `delta` of 0 it ends a
    /// quiet period of the invariants.
    pub(crate) fn count_fault(&self, delta: isize) {
        self.faults(|_| {}, delta);
    }

    fn mode(&self, servers: &BTreeSet<SocketAddr>, mode: Mode, delta: isize) {
        self.faults(|state| set_mode(state, servers, mode), delta);
    }

    #[expect(clippy::too_many_lines, reason = "a table with one arm per fault")]
    fn begin_step(&mut self, step: &Step, id: u64) -> anyhow::Result<()> {
        // A permanent step does not count as a fault in force, so the invariants for quiet periods
        // apply after it.
        let delta = isize::from(step.lasts.is_some());
        let draw = self.draw();
        match &step.what {
            Fault::Apiserver { of, mode } | Fault::Impostor { of, mode } => {
                self.mode(&self.servers(of)?, *mode, delta);
            }
            Fault::Drain { of } => {
                let servers = self.servers(of)?;
                self.mode(&servers, Mode::NotReady, delta);
                self.exit_after(servers, Mode::NotReady, DRAIN);
            }
            Fault::GracefulStop { of, serves_on } => {
                let servers = self.servers(of)?;
                self.mode(&servers, Mode::Closed, delta);
                servers
                    .iter()
                    .for_each(|server| self.sim.core().close_to_new_requests(*server));
                self.sim.wake_pump();
                self.exit_after(servers, Mode::Closed, *serves_on);
            }
            Fault::Flap { of, period } => {
                self.count_fault(delta);
                self.flap(self.servers(of)?, *period, step.lasts.unwrap_or(0));
            }
            Fault::Family { of, ipv6 } => {
                self.mode(&self.family(of, *ipv6)?, Mode::Unrouted, delta);
            }
            Fault::Balancer { mode } => self.mode(&self.load_balancer_server(), *mode, delta),
            Fault::BalancerChecksPass => {
                self.checks_always_pass.send_replace(true);
                self.count_fault(delta);
            }
            Fault::Dns { silent } => {
                let name = if *silent {
                    DnsAnswer::Silent
                } else {
                    DnsAnswer::Fails
                };
                self.faults(
                    |state| state.names.values_mut().for_each(|is| *is = name.clone()),
                    delta,
                );
            }
            Fault::Machine { of } => self.power_off(&self.machines(of)?, delta),
            Fault::Stall { of } => {
                let machines = self.machines(of)?;
                self.faults(|state| stall(state, &machines, true), delta);
            }
            Fault::AgentKilled { of } => {
                self.count_fault(delta);
                self.command_agents(of, &AgentCommand::Kill)?;
            }
            Fault::AgentRestart { of } | Fault::Leave { of } => {
                self.count_fault(delta);
                self.command_agents(of, &AgentCommand::Stop)?;
                if matches!(step.what, Fault::Leave { .. }) {
                    self.leave(of)?;
                }
            }
            Fault::AgentHandover { of } => {
                self.count_fault(delta);
                self.command_agents(of, &AgentCommand::HandOver)?;
            }
            Fault::Join { of } => self.join(of, draw)?,
            Fault::Readdress { of } => self.readdress(of)?,
            Fault::StateLost { of } => {
                for machine in self.machines(of)? {
                    self.disks[machine].wipe(Path::new(STATE));
                }
                self.count_fault(0);
            }
            Fault::StateRestored { of, from } => {
                for machine in self.machines(of)? {
                    if let Some(disk) = self.snapshots.get(&(machine, *from)) {
                        self.disks[machine].restore(disk);
                    }
                }
                self.count_fault(0);
            }
            Fault::Cloned { of, from } => self.clone_machine(of, from)?,
            Fault::ClockJump { of, by } => {
                let machines = self.machines(of)?;
                self.faults(
                    |state| {
                        machines
                            .iter()
                            .for_each(|machine| state.machines[*machine].clock_off += by);
                    },
                    delta,
                );
            }
            Fault::Configure { of, config } => {
                for machine in self.machines(of)? {
                    self.extra_config.insert(machine, config.clone());
                    self.write_config(machine)?;
                }
                self.count_fault(delta);
                self.command_agents(of, &AgentCommand::Reload)?;
            }
            Fault::NewCa => {
                self.ca += 1;
                let ca = self.ca;
                self.faults(
                    |state| {
                        state
                            .servers
                            .values_mut()
                            .for_each(|server| renew(server, ca));
                    },
                    0,
                );
            }
            Fault::NextCa => {
                self.ca += 1;
                self.count_fault(0);
            }
            Fault::Reissue { of } => {
                let (servers, ca) = (self.servers(of)?, self.ca);
                let reissued = |(addr, _): &(&SocketAddr, &mut Server)| servers.contains(addr);
                self.faults(
                    |state| {
                        state
                            .servers
                            .iter_mut()
                            .filter(reissued)
                            .for_each(|(_, server)| server.ca = ca);
                    },
                    0,
                );
            }
            Fault::GiveCa { of, old_too } => self.give_ca(of, *old_too)?,
            Fault::LoseCa { of } => {
                for machine in self.machines(of)? {
                    self.disks[machine].wipe(Path::new(CA));
                    self.faults(|state| state.machines[machine].trusts.clear(), 0);
                }
            }
            Fault::Keyring { of, step } => self.rotate_keys(of, step)?,
            Fault::RemoveMember { of, at } => self.remove_member(of, at)?,
            Fault::AdminDrain { of, at, seconds } => {
                self.count_fault(delta);
                self.drain(of, at, step.at, *seconds)?;
            }
            Fault::Hostile { node, act } => super::hostile::begin(self, node, act)?,
            Fault::Expired { of } => self.expire(&self.servers(of)?, true, delta),
            Fault::BalancerMoves => self.move_balancer(),
            Fault::RotatingName { of } => {
                let machines = self.machines(of)?;
                self.faults(
                    |state| {
                        let turns = machines
                            .iter()
                            .map(|machine| state.machines[*machine].addrs.clone())
                            .collect();
                        state
                            .names
                            .insert(BALANCER_NAME.to_owned(), DnsAnswer::Rotating(turns));
                    },
                    delta,
                );
            }
            Fault::LaterBuild { of } => {
                self.count_fault(delta);
                self.install(of, true)?;
            }
            Fault::Partition { .. }
            | Fault::Forbid { .. }
            | Fault::Loss { .. }
            | Fault::Latency { .. }
            | Fault::Jitter { .. }
            | Fault::Mtu { .. }
            | Fault::SegmentHole { .. }
            | Fault::Disorder { .. } => {
                let rules = self.rules(&step.what, id)?;
                self.faults(|state| state.rules.extend(rules), delta);
            }
        }
        Ok(())
    }

    /// Lets servers crash and return in turn, each for half of `period`.
    fn flap(&mut self, servers: BTreeSet<SocketAddr>, period: Ms, lasts: Ms) {
        let (sim, half) = (self.sim.clone(), (period / 2).max(1));
        self.work.spawn(async move {
            for turn in 0..lasts.div_ceil(half) {
                let mode = if turn % 2 == 0 {
                    Mode::Refusing
                } else {
                    Mode::Ready
                };
                sim.change(|state| set_mode(state, &servers, mode));
                sleep(Duration::from_millis(half)).await;
            }
            Ok(())
        });
    }

    /// Gives these nodes a file with the newest CA, and with the previous CA if `old_too`.
    fn give_ca(&mut self, of: &[String], old_too: bool) -> anyhow::Result<()> {
        let oldest = if old_too {
            self.ca.saturating_sub(1)
        } else {
            self.ca
        };
        let cas: Vec<u32> = (oldest..=self.ca).collect();
        let machines = self.machines(of)?;
        self.command_agents(of, &AgentCommand::Trust(cas.clone()))?;
        let sim = self.sim.clone();
        sim.change(|state| state.faults += 1);
        self.work.spawn(async move {
            // An agent with a new file trusts no endpoint before it has probed it.
            sleep(TRUSTED_AFTER).await;
            sim.change(|state| {
                state.faults -= 1;
                machines.iter().for_each(|machine| {
                    state.machines[*machine].trusts = cas.iter().copied().collect();
                });
            });
            Ok(())
        });
        Ok(())
    }

    /// Servers that are still in this mode after this time close their connections and exit.
    fn exit_after(&mut self, servers: BTreeSet<SocketAddr>, mode: Mode, after: Ms) {
        let sim = self.sim.clone();
        self.work.spawn(async move {
            sleep(Duration::from_millis(after)).await;
            // The mode may have changed meanwhile.
            let state = sim.core().state.clone();
            let exits = |addr: &SocketAddr| {
                state
                    .servers
                    .get(addr)
                    .is_some_and(|server| server.mode == mode)
            };
            let servers: BTreeSet<SocketAddr> = servers.into_iter().filter(exits).collect();
            for server in &servers {
                sim.core().shut_down(*server);
            }
            sim.wake_pump();
            // GOAWAY has to be sent before the process is gone.
            sleep(Duration::from_millis(5)).await;
            sim.change(|state| set_mode(state, &servers, Mode::Refusing));
            Ok(())
        });
    }

    fn end_step(&mut self, step: &Step, id: u64) -> anyhow::Result<()> {
        match &step.what {
            Fault::Apiserver { of, .. }
            | Fault::Impostor { of, .. }
            | Fault::Drain { of }
            | Fault::GracefulStop { of, .. }
            | Fault::Flap { of, .. } => {
                self.mode(&self.servers(of)?, Mode::Ready, -1);
            }
            Fault::Family { of, ipv6 } => self.mode(&self.family(of, *ipv6)?, Mode::Ready, -1),
            Fault::Balancer { .. } => self.mode(&self.load_balancer_server(), Mode::Ready, -1),
            Fault::BalancerChecksPass => {
                self.checks_always_pass.send_replace(false);
                self.count_fault(-1);
            }
            Fault::Dns { .. } | Fault::RotatingName { .. } => {
                let balancer = self.names.len();
                self.faults(
                    |state| {
                        let addrs = state
                            .machines
                            .get(balancer)
                            .map(|machine| machine.addrs.clone())
                            .unwrap_or_default();
                        state
                            .names
                            .insert(BALANCER_NAME.to_owned(), DnsAnswer::Is(addrs));
                    },
                    -1,
                );
            }
            Fault::Machine { of } => self.power_on(&self.machines(of)?, -1),
            Fault::Stall { of } => {
                let machines = self.machines(of)?;
                self.faults(|state| stall(state, &machines, false), -1);
            }
            Fault::AgentKilled { of } | Fault::AgentRestart { of } => {
                self.count_fault(-1);
                self.command_agents(of, &AgentCommand::Start)?;
            }
            Fault::ClockJump { of, by } => {
                let machines = self.machines(of)?;
                self.faults(
                    |state| {
                        machines
                            .iter()
                            .for_each(|machine| state.machines[*machine].clock_off -= by);
                    },
                    -1,
                );
            }
            Fault::Configure { of, .. } => {
                for machine in self.machines(of)? {
                    self.extra_config.remove(&machine);
                    self.write_config(machine)?;
                }
                self.count_fault(-1);
                self.command_agents(of, &AgentCommand::Reload)?;
            }
            Fault::AdminDrain { of, at, seconds } => {
                self.count_fault(-1);
                if step.lasts < Some(Ms::from(*seconds) * 1_000) {
                    self.drain(of, at, step.at, 0)?;
                }
            }
            Fault::Hostile { node, .. } => super::hostile::end(self, node)?,
            Fault::Expired { of } => self.expire(&self.servers(of)?, false, -1),
            Fault::LaterBuild { of } => {
                self.count_fault(-1);
                self.install(of, false)?;
            }
            _ => self.faults(|state| state.rules.retain(|rule| rule.id != id), -1),
        }
        Ok(())
    }

    pub(crate) fn draw(&self) -> Draw {
        self.sim.core().draw
    }

    pub(crate) fn load_balancer_server(&self) -> BTreeSet<SocketAddr> {
        let core = self.sim.core();
        core.state
            .servers
            .iter()
            .filter(|(_, server)| server.backends.is_some())
            .map(|(addr, _)| *addr)
            .collect()
    }

    fn expire(&self, servers: &BTreeSet<SocketAddr>, expired: bool, delta: isize) {
        self.faults(
            |state| {
                for (_, server) in state
                    .servers
                    .iter_mut()
                    .filter(|(addr, _)| servers.contains(addr))
                {
                    server.expired = expired;
                }
            },
            delta,
        );
    }

    fn install(&mut self, of: &[String], later_build: bool) -> anyhow::Result<()> {
        [
            AgentCommand::Stop,
            AgentCommand::Install { later_build },
            AgentCommand::Start,
        ]
        .iter()
        .try_for_each(|command| self.command_agents(of, command))
    }

    /// Queues a command for the agents of these nodes.
    pub(crate) fn command_agents(
        &mut self,
        named: &[String],
        command: &AgentCommand,
    ) -> anyhow::Result<()> {
        for machine in self.machines(named)? {
            let (Some(node), command) = (self.nodes.get(machine).cloned(), command.clone()) else {
                continue;
            };
            self.work
                .spawn(async move { node.lock().await.handle_command(command).await });
        }
        Ok(())
    }
}

fn set_mode(state: &mut State, servers: &BTreeSet<SocketAddr>, mode: Mode) {
    for (_, server) in state
        .servers
        .iter_mut()
        .filter(|(addr, _)| servers.contains(addr))
    {
        server.set_mode(mode);
    }
}

fn stall(state: &mut State, machines: &BTreeSet<MachineId>, stalled: bool) {
    for machine in machines {
        let agent = &mut state.machines[*machine].agent;
        *agent = match (*agent, stalled) {
            (ProcessState::Running, true) => ProcessState::Stalled,
            (ProcessState::Stalled, false) => ProcessState::Running,
            (other, _) => other,
        };
    }
}

/// Restarts a server with a certificate of another CA.
fn renew(server: &mut Server, ca: u32) {
    if server.backends.is_none() {
        server.ca = ca;
        server.incarnation += 1;
    }
}
