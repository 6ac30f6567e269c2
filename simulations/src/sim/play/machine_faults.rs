//! Faults of machines, of their files, and of the paths between them.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use prismesh::internal::gossip::Keyring;
use prismesh::internal::gossip::wire::{Drain, Item, Removal};

use super::cluster::LiveCluster;
use super::node::AgentCommand;
use crate::sim::model::addresses::{API_PORT, BALANCER_NAME, CLUSTER, address, new_server};
use crate::sim::model::draw::Draw;
use crate::sim::model::state::{DnsAnswer, Impairment, MachineId, Mode, Ms, Rule, State, Traffic};
use crate::sim::plan::{Fault, NodeNames};

/// Time between the end of one process and the start of the next, in ms.
const RESTART_DELAY: Ms = 1;

impl LiveCluster {
    pub(crate) fn power_off(&mut self, machines: &BTreeSet<MachineId>, delta: isize) {
        self.faults(
            |state| {
                for machine in machines {
                    state.machines[*machine].up = false;
                    // The apiserver returns as a new process.
                    for server in state
                        .servers
                        .values_mut()
                        .filter(|server| server.machine == *machine && server.backends.is_none())
                    {
                        server.mode = Mode::Gone;
                    }
                }
            },
            delta,
        );
        for machine in machines {
            let Some(node) = self.nodes.get(*machine).cloned() else {
                continue;
            };
            self.work
                .spawn(async move { node.lock().await.handle_command(AgentCommand::Kill).await });
        }
    }

    pub(crate) fn power_on(&mut self, machines: &BTreeSet<MachineId>, delta: isize) {
        self.faults(
            |state| {
                for machine in machines {
                    state.machines[*machine].up = true;
                    for server in state
                        .servers
                        .values_mut()
                        .filter(|server| server.machine == *machine && server.backends.is_none())
                    {
                        server.set_mode(Mode::Ready);
                    }
                }
            },
            delta,
        );
        for machine in machines {
            if *machine < self.nodes.len() {
                self.start_after(*machine, RESTART_DELAY);
            }
        }
    }

    /// Starts nodes that were planned for later.
    pub(crate) fn join(&mut self, of: &NodeNames, draw: Draw) -> anyhow::Result<()> {
        let machines = self.machines(of)?;
        self.joined.extend(&machines);
        for machine in &machines {
            self.write_config(*machine)?;
        }
        let nodes = self.plan.cluster.nodes.clone();
        let ca = self.ca;
        self.faults(
            |state| {
                for machine in &machines {
                    let it = &mut state.machines[*machine];
                    it.up = true;
                    if nodes[*machine].control_plane {
                        for ip in it.addrs.clone() {
                            state
                                .servers
                                .insert(SocketAddr::new(ip, API_PORT), new_server(*machine, 1, ca));
                        }
                    }
                }
                update_backends(state);
            },
            0,
        );
        let stagger = self.plan.cluster.stagger;
        for machine in machines {
            let after = draw.number(&format!("start of {}", self.names[machine]), 0, stagger);
            self.start_after(machine, after);
            self.add_clients(machine, draw);
        }
        Ok(())
    }

    /// Shuts nodes down for good: first their agents, then their apiservers.
    pub(crate) fn leave(&mut self, of: &NodeNames) -> anyhow::Result<()> {
        let machines = self.machines(of)?;
        self.left.extend(&machines);
        let (sim, nodes) = (self.sim.clone(), self.nodes.clone());
        self.work.spawn(async move {
            for machine in &machines {
                // The agent's orderly stop was queued before this.
                drop(nodes[*machine].lock().await);
            }
            sim.change(|state| {
                for machine in &machines {
                    state.machines[*machine].up = false;
                }
                for server in state
                    .servers
                    .values_mut()
                    .filter(|server| machines.contains(&server.machine))
                {
                    server.mode = Mode::Gone;
                }
            });
            Ok(())
        });
        Ok(())
    }

    /// Reboots machines, which return with other addresses.
    pub(crate) fn readdress(&mut self, of: &NodeNames) -> anyhow::Result<()> {
        let machines = self.machines(of)?;
        self.power_off(&machines, 0);
        for machine in &machines {
            let moved = self.address_changes.entry(*machine).or_default();
            *moved += 1;
            let addr = address(*machine, *moved);
            let control_plane = self.plan.cluster.nodes[*machine].control_plane;
            let ca = self.ca;
            self.sim.change(|state| {
                let old = std::mem::replace(&mut state.machines[*machine].addrs, vec![addr]);
                if control_plane {
                    let gone = old
                        .iter()
                        .filter_map(|ip| state.servers.remove(&SocketAddr::new(*ip, API_PORT)));
                    let incarnation = gone.map(|server| server.incarnation).max().unwrap_or(0) + 1;
                    let server = crate::sim::model::state::Server {
                        mode: Mode::Gone,
                        ..new_server(*machine, incarnation, ca)
                    };
                    state
                        .servers
                        .insert(SocketAddr::new(addr, API_PORT), server);
                    update_backends(state);
                }
            });
            self.write_config(*machine)?;
        }
        self.power_on(&machines, 0);
        Ok(())
    }

    /// Moves the load balancer to another address. Its name resolves to it.
    pub(crate) fn move_balancer(&mut self) {
        let balancer = self.names.len();
        let Some(old) = self.load_balancer_server().into_iter().next() else {
            return;
        };
        let moved = self.address_changes.entry(balancer).or_default();
        *moved += 1;
        let new = SocketAddr::new(address(balancer, *moved), old.port());
        self.faults(
            |state| {
                state.machines[balancer].addrs = vec![new.ip()];
                if let Some(server) = state.servers.remove(&old) {
                    state.servers.insert(new, server);
                }
                state
                    .names
                    .insert(BALANCER_NAME.to_owned(), DnsAnswer::Is(vec![new.ip()]));
            },
            0,
        );
    }

    /// Gives one machine the state directory of another, and with it its name.
    pub(crate) fn clone_machine(&mut self, of: &str, from: &str) -> anyhow::Result<()> {
        let one = |names: BTreeSet<MachineId>| names.into_iter().next();
        let of_id =
            one(self.machines(&[of.to_owned()])?).context("there is no machine for the copy")?;
        let from_id =
            one(self.machines(&[from.to_owned()])?).context("there is no machine to copy")?;
        self.disks[of_id].restore(&self.disks[from_id]);
        self.extra_config.insert(of_id, format!("node: {from}"));
        self.write_config(of_id)?;
        self.count_fault(0);
        self.command_agents(&[of.to_owned()], &AgentCommand::Kill)?;
        self.start_after(of_id, RESTART_DELAY);
        Ok(())
    }

    pub(crate) fn rotate_keys(&mut self, of: &NodeNames, step: &str) -> anyhow::Result<()> {
        for machine in self.machines(of)? {
            let path = std::path::Path::new("/etc/prismesh/keyring");
            let file = self.disks[machine].read(path, usize::MAX)?;
            let edited = match step {
                // All nodes get the same new key, as if an operator copied the file.
                "add" => {
                    let key = Keyring::parse(self.new_key().as_bytes())?;
                    let key = if Keyring::parse(&file)?.is_full() {
                        key.to_text()
                    } else {
                        key.reader_text()
                    };
                    [file.as_slice(), key.as_bytes()].concat()
                }
                "promote" => Keyring::promote(&file, None)?.text.into_bytes(),
                "remove" => {
                    let last = Keyring::parse(&file)?
                        .key_ids()
                        .pop()
                        .context("a keyring has a key")?;
                    Keyring::remove(&file, last)?.text.into_bytes()
                }
                other => bail!("a key rotation has no step {other:?}: add, promote, remove"),
            };
            let text = String::from_utf8(edited)?;
            self.command_agents(&[self.names[machine].clone()], &AgentCommand::Keys(text))?;
        }
        self.count_fault(0);
        Ok(())
    }

    /// A control plane signs the removal of these nodes, and the agent of node `at` receives it.
    pub(crate) fn remove_member(&mut self, of: &NodeNames, at: &str) -> anyhow::Result<()> {
        let (signer, keyring) = self.signer()?;
        for machine in self.machines(of)? {
            // A generation is the time at which it began.
            let now = self
                .sim
                .core()
                .wall(signer)
                .duration_since(std::time::SystemTime::UNIX_EPOCH)?;
            let removal = Removal {
                name: self.names[machine].clone(),
                generation: u64::try_from(now.as_millis())?,
            };
            let signed = Item::Removal(removal)
                .sign(&keyring, CLUSTER)
                .context("only a full keyring can sign")?;
            self.command_agents(&[at.to_owned()], &AgentCommand::RemoveMember(signed.bytes))?;
        }
        self.count_fault(0);
        Ok(())
    }

    /// A control plane signs a drain of these nodes, and the agent of node `at` receives it.
    pub(crate) fn drain(
        &mut self,
        of: &NodeNames,
        at: &str,
        number: u64,
        seconds: u32,
    ) -> anyhow::Result<()> {
        let (_, keyring) = self.signer()?;
        for machine in self.machines(of)? {
            let name = self.names[machine].clone();
            let signed = Item::Drain(Drain {
                name,
                number,
                seconds,
            })
            .sign(&keyring, CLUSTER)
            .context("only a full keyring can sign")?;
            self.command_agents(&[at.to_owned()], &AgentCommand::Drain(signed.bytes))?;
        }
        Ok(())
    }

    /// The first control plane, and its full keyring.
    fn signer(&self) -> anyhow::Result<(MachineId, Keyring)> {
        let signer = self
            .plan
            .cluster
            .nodes
            .iter()
            .position(|node| node.control_plane)
            .context("only a control plane can sign")?;
        let keyring = Keyring::parse(
            &self.disks[signer].read(std::path::Path::new("/etc/prismesh/keyring"), usize::MAX)?,
        )?;
        Ok((signer, keyring))
    }

    fn new_key(&mut self) -> String {
        self.second_key
            .get_or_insert_with(Keyring::generate)
            .clone()
    }

    /// The network rules of a fault.
    pub(crate) fn rules(&self, what: &Fault, id: u64) -> anyhow::Result<Vec<Rule>> {
        let everyone: BTreeSet<MachineId> = (0..self.sim.core().state.machines.len()).collect();
        let set = |named: &NodeNames| anyhow::Ok(Arc::new(self.machines(named)?));
        let others = |of: &BTreeSet<MachineId>| {
            Arc::new(everyone.difference(of).copied().collect::<BTreeSet<_>>())
        };
        let rule = |from: &Arc<BTreeSet<MachineId>>,
                    to: &Arc<BTreeSet<MachineId>>,
                    class: Option<Traffic>,
                    what| Rule {
            id,
            from: from.clone(),
            to: to.clone(),
            class,
            what,
        };
        let all = Arc::new(everyone.clone());
        Ok(match what {
            Fault::Partition {
                from,
                to,
                both,
                class,
            } => {
                let from = set(from)?;
                let to = if to.is_empty() {
                    others(&from)
                } else {
                    set(to)?
                };
                let mut rules = vec![rule(&from, &to, *class, Impairment::Block)];
                if *both {
                    rules.push(rule(&to, &from, *class, Impairment::Block));
                }
                rules
            }
            Fault::Forbid { of, to } => vec![rule(
                &set(of)?,
                &set(to)?,
                Some(Traffic::Api),
                Impairment::Forbid,
            )],
            Fault::SegmentHole { from, to, bytes } => {
                vec![rule(
                    &set(from)?,
                    &set(to)?,
                    Some(Traffic::Api),
                    Impairment::Segment(*bytes),
                )]
            }
            Fault::Latency { of, to, ms } => {
                let of = set(of)?;
                let to = if to.is_empty() { others(&of) } else { set(to)? };
                vec![
                    rule(&of, &to, None, Impairment::Delay(*ms)),
                    rule(&to, &of, None, Impairment::Delay(*ms)),
                ]
            }
            Fault::Loss { of, share } => between(&set(of)?, &all, &rule, Impairment::Loss(*share)),
            Fault::Jitter { of, share } => {
                between(&set(of)?, &all, &rule, Impairment::Jitter(*share))
            }
            Fault::Mtu { of, bytes } => between(&set(of)?, &all, &rule, Impairment::Mtu(*bytes)),
            Fault::Disorder { of, share } => {
                let of = set(of)?;
                let mut rules = between(&of, &all, &rule, Impairment::Twice(*share));
                rules.extend(between(&of, &all, &rule, Impairment::Late(*share)));
                rules
            }
            _ => Vec::new(),
        })
    }
}

/// Rules for all packets from and to these machines.
fn between(
    of: &Arc<BTreeSet<MachineId>>,
    all: &Arc<BTreeSet<MachineId>>,
    rule: &impl Fn(
        &Arc<BTreeSet<MachineId>>,
        &Arc<BTreeSet<MachineId>>,
        Option<Traffic>,
        Impairment,
    ) -> Rule,
    what: Impairment,
) -> Vec<Rule> {
    let others = Arc::new(all.difference(of).copied().collect::<BTreeSet<_>>());
    vec![rule(of, all, None, what), rule(&others, of, None, what)]
}

/// Configures all apiservers as backends of the load balancer.
fn update_backends(state: &mut State) {
    let all: Arc<[SocketAddr]> = state
        .servers
        .iter()
        .filter(|(addr, server)| server.backends.is_none() && addr.is_ipv4())
        .map(|(addr, _)| *addr)
        .collect();
    for server in state
        .servers
        .values_mut()
        .filter(|server| server.backends.is_some())
    {
        server.backends = Some(all.clone());
    }
}
