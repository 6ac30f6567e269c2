//! The modelled cluster while a run lasts: machines, agents, clients and the load balancer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use prismesh::internal::gossip::Keyring;
use tokio::runtime::Handle;
use tokio::sync::{Mutex as Turns, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::node::mutation::Mutation;
use super::node::{BaseConfig, SimNode};
use super::options::{Forwarder, RunOptions};
use super::single_thread::SingleThread;
use crate::sim::model::addresses::{
    API_PORT, BALANCER_NAME, CLUSTER, GOSSIP_PORT, LOAD_BALANCER_PORT, NAT, PROXY, address,
    new_server, second_address,
};
use crate::sim::model::draw::Draw;
use crate::sim::model::log::ClientKind;
use crate::sim::model::programs::{
    client, exchange, kubelet, kubeprism, leader, load_balancer, pausing, pod,
};
use crate::sim::model::state::{
    DnsAnswer, Machine, MachineId, Mode, Ms, ProcessState, Server, State, Zones,
};
use crate::sim::model::world::Sim;
use crate::sim::model::world::disk::Disk;
use crate::sim::model::world::host::Host;
use crate::sim::plan::Plan;

/// Everything must be closed within this time after the agents began to stop.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);

/// The running cluster: machines, agents, clients and the load balancer.
pub(crate) struct LiveCluster {
    pub(crate) single_thread: SingleThread,
    pub(crate) sim: Sim,
    pub(crate) plan: Plan,
    pub(crate) names: Vec<String>,
    /// tokio's mutex is fair, so the commands to one node run in order.
    pub(crate) nodes: Vec<Arc<Turns<SimNode>>>,
    pub(crate) disks: Vec<Disk>,
    pub(crate) clients: JoinSet<()>,
    pub(crate) work: JoinSet<anyhow::Result<()>>,
    pub(crate) checks_always_pass: watch::Sender<bool>,
    pub(crate) snapshots: BTreeMap<(MachineId, Ms), Disk>,
    /// The newest CA.
    pub(crate) ca: u32,
    /// Nodes that joined later, and nodes that left for good.
    pub(crate) joined: BTreeSet<MachineId>,
    pub(crate) left: BTreeSet<MachineId>,
    /// How often each machine has moved to another address.
    pub(crate) address_changes: BTreeMap<MachineId, u8>,
    pub(crate) extra_config: BTreeMap<MachineId, String>,
    /// The key that a rotation adds.
    pub(crate) second_key: Option<String>,
    pub(crate) by: Forwarder,
    /// Tasks of attackers, by node.
    pub(crate) hostile: BTreeMap<String, JoinSet<()>>,
}

impl LiveCluster {
    /// Writes each node's keyring, CA and configuration. Nothing runs until [`LiveCluster::begin`].
    pub(crate) fn new(
        plan: Plan,
        draw: Draw,
        options: &RunOptions,
        single_thread: SingleThread,
    ) -> anyhow::Result<LiveCluster> {
        let names = plan.names();
        let state = first_state(&plan, &names);
        let sim = Sim::new(draw, state);
        sim.core().socket_defect = options.mutation.and_then(Mutation::socket_defect);
        let disks: Vec<Disk> = names.iter().map(|_| Disk::default()).collect();
        let keyring = Keyring::random();
        let nodes = disks.iter().enumerate().map(|(machine, disk)| {
            let node = SimNode {
                sim: sim.clone(),
                machine,
                disk: disk.clone(),
                mutation: options.mutation,
                running: None,
                later_build: false,
                cluster_keyring: keyring.clone(),
            };
            let signs = plan.cluster.nodes[node.machine].control_plane;
            node.keys(&if signs {
                keyring.to_text()
            } else {
                keyring.reader_text()
            })?;
            node.trust(&[0])?;
            Ok(Arc::new(Turns::new(node)))
        });
        let nodes = nodes.collect::<anyhow::Result<Vec<_>>>()?;
        let live = LiveCluster {
            single_thread,
            sim,
            plan,
            names,
            nodes,
            disks,
            clients: JoinSet::new(),
            work: JoinSet::new(),
            checks_always_pass: watch::Sender::new(false),
            snapshots: BTreeMap::new(),
            ca: 0,
            joined: BTreeSet::new(),
            left: BTreeSet::new(),
            address_changes: BTreeMap::new(),
            extra_config: BTreeMap::new(),
            second_key: None,
            by: options.by,
            hostile: BTreeMap::new(),
        };
        for machine in 0..live.names.len() {
            live.write_config(machine)?;
        }
        Ok(live)
    }

    /// Writes a node's configuration as it should be now.
    pub(crate) fn write_config(&self, machine: MachineId) -> anyhow::Result<()> {
        let cluster = &self.plan.cluster;
        let mut core = self.sim.core();
        let at = |state: &State, machine: MachineId, port| {
            SocketAddr::new(state.machines[machine].addrs[0], port)
        };
        let state = core.state.clone();
        // The configuration names the control planes that exist when it is written.
        let here = |other: &MachineId| !cluster.nodes[*other].later || self.joined.contains(other);
        let control_planes = (0..self.names.len())
            .filter(|other| cluster.nodes[*other].control_plane && here(other));
        let control_planes = control_planes.filter(|other| !self.left.contains(other));
        let seeds: Vec<SocketAddr> = control_planes
            .take(cluster.seeds)
            .map(|seed| at(&state, seed, GOSSIP_PORT))
            .collect();
        let node = &cluster.nodes[machine];
        let addrs = state.machines[machine]
            .addrs
            .iter()
            .map(|ip| SocketAddr::new(*ip, API_PORT));
        let apiservers: Vec<SocketAddr> = if node.control_plane {
            addrs.collect()
        } else {
            Vec::new()
        };
        let balancer = cluster
            .balancer
            .map(|_| at(&state, self.names.len(), LOAD_BALANCER_PORT));
        let load_balancer = balancer.map(|addr| {
            if cluster.by_name {
                format!("{BALANCER_NAME}:{}", addr.port())
            } else {
                addr.to_string()
            }
        });
        let base = BaseConfig {
            cluster: CLUSTER.to_owned(),
            node: self.names[machine].clone(),
            seeds: seeds.clone(),
            apiservers: apiservers.clone(),
            load_balancer,
        };
        let more = self
            .extra_config
            .get(&machine)
            .map_or(node.config.as_str(), String::as_str);
        let yaml = base.yaml(&[cluster.config.as_str(), more]);
        let named = yaml_addresses(&[cluster.config.as_str(), more]);
        let own: Vec<&str> = [cluster.config.as_str(), more]
            .into_iter()
            .filter(|it| it.contains("load-balancers:"))
            .collect();
        let by_name = if own.is_empty() {
            cluster.by_name
        } else {
            own.iter().any(|own| own.contains(BALANCER_NAME))
        };
        // The model's resolver adds the address behind a name at the first lookup.
        let looked_up = |addr: &SocketAddr| state.machines[machine].configured.contains(addr);
        let balancer = balancer.filter(|addr| {
            if by_name {
                looked_up(addr)
            } else {
                own.is_empty()
            }
        });
        core.change(|state| {
            let named_seeds = named.iter().filter(|addr| addr.port() == GOSSIP_PORT);
            state.machines[machine].seeds = seeds.into_iter().chain(named_seeds.copied()).collect();
            state.machines[machine].configured = apiservers
                .into_iter()
                .chain(balancer)
                .chain(named)
                .collect();
        });
        drop(core);
        self.disks[machine].write(
            std::path::Path::new("/etc/prismesh/config.yaml"),
            yaml.as_bytes(),
        )?;
        Ok(())
    }

    /// Starts all nodes that are there from the beginning, spread over the plan's stagger time.
    pub(crate) fn begin(&mut self, draw: Draw) {
        let stagger = self.plan.cluster.stagger;
        for machine in 0..self.names.len() {
            if !self.plan.cluster.nodes[machine].later {
                let after = draw.number(&format!("start of {}", self.names[machine]), 0, stagger);
                self.start_after(machine, after);
                self.add_clients(machine, draw);
            }
        }
        if self.plan.cluster.balancer.is_some() {
            let host = self.plain_host(self.names.len());
            if let Ok(listener) = host.bind_listener(SocketAddr::new(
                Ipv4Addr::UNSPECIFIED.into(),
                LOAD_BALANCER_PORT,
            )) {
                self.clients.spawn(load_balancer::serve(
                    host,
                    listener,
                    self.checks_always_pass.subscribe(),
                ));
            }
        }
    }

    pub(crate) fn plain_host(&self, machine: MachineId) -> Host {
        Host {
            sim: self.sim.clone(),
            machine,
            run: None,
            disk: Disk::default(),
        }
    }

    pub(crate) fn start_after(&mut self, machine: MachineId, after: Ms) {
        let node = self.nodes[machine].clone();
        // Each moment at which a node starts adds a state to the history, so large clusters start
        // in groups.
        let after = after - after % (self.names.len() as Ms / 100).max(1);
        self.work.spawn(async move {
            sleep(Duration::from_millis(after)).await;
            node.lock().await.start().await
        });
    }

    pub(crate) fn add_clients(&mut self, machine: MachineId, draw: Draw) {
        let cluster = &self.plan.cluster;
        let host = self.plain_host(machine);
        let name = &self.names[machine];
        let to = match self.by {
            Forwarder::Prismesh => PROXY,
            Forwarder::Balancer => {
                SocketAddr::new(address(self.names.len(), 0), LOAD_BALANCER_PORT)
            }
            Forwarder::KubeprismModel => {
                if let Ok(listener) = host.bind_listener(kubeprism::PORT) {
                    self.clients.spawn(kubeprism::serve(host.clone(), listener));
                }
                kubeprism::PORT
            }
        };
        if cluster.fresh_every > 0 {
            let rng = draw.stream(&format!("fresh clients of {name}"));
            self.clients
                .spawn(client::fresh(host.clone(), to, cluster.fresh_every, rng));
        }
        if cluster.kubelets {
            let rng = draw.stream(&format!("kubelet of {name}"));
            self.clients.spawn(kubelet::kubelet(host.clone(), to, rng));
        }
        let is_worker = |id: &MachineId| !cluster.nodes[*id].control_plane;
        let mut with_pod = (0..cluster.nodes.len())
            .filter(is_worker)
            .take(cluster.pods);
        if with_pod.any(|id| id == machine) {
            let listed = (0..cluster.nodes.len())
                .filter(|id| !is_worker(id))
                .map(|id| SocketAddr::new(address(id, 0), API_PORT));
            let rng = draw.stream(&format!("pod of {name}"));
            self.clients
                .spawn(pod::leader(host.clone(), listed.collect(), rng));
        } else if machine < cluster.leaders {
            let rng = draw.stream(&format!("leader of {name}"));
            self.clients.spawn(leader::leader(host.clone(), to, rng));
        }
        if !cluster.nodes[machine].control_plane {
            for (label, kind, count) in [
                ("steady", ClientKind::Steady, cluster.steady),
                ("lasting", ClientKind::Lasting, cluster.lasting),
                ("exec", ClientKind::Exec, cluster.execs),
            ] {
                for each in 0..count {
                    let rng = draw.stream(&format!("{label} client {each} of {name}"));
                    self.clients
                        .spawn(client::steady(host.clone(), to, kind, rng));
                }
            }
            for each in 0..cluster.stalling {
                let rng = draw.stream(&format!("stalling client {each} of {name}"));
                self.clients.spawn(client::stalling(host.clone(), to, rng));
            }
            for each in 0..cluster.pausing {
                let rng = draw.stream(&format!("pausing client {each} of {name}"));
                self.clients.spawn(pausing::pausing(host.clone(), to, rng));
            }
            for what in exchange::ALL.iter().copied().filter(|_| cluster.exchanges) {
                let rng = draw.stream(&format!("{what:?} of {name}"));
                self.clients.spawn(exchange::exchanges(
                    host.clone(),
                    to,
                    what,
                    cluster.direct_clients,
                    rng,
                ));
            }
        }
    }

    /// Stops everything and returns what is still open.
    pub(crate) async fn shut_down(
        &mut self,
        pump: tokio::task::JoinHandle<()>,
    ) -> anyhow::Result<Vec<String>> {
        self.clients.shutdown().await;
        self.hostile.clear();
        while let Some(done) = self.work.join_next().await {
            done.context("a step panicked")??;
        }
        // End all faults, so that no fault prevents an orderly stop.
        self.sim.change(|state| {
            state.rules.clear();
            for id in 0..state.machines.len() {
                let machine = &mut state.machines[id];
                machine.up = true;
                if machine.agent == ProcessState::Stalled {
                    machine.agent = ProcessState::Running;
                }
            }
            for server in state.servers.values_mut() {
                server.mode = Mode::Ready;
            }
        });
        let mut stopping = JoinSet::new();
        for node in self.nodes.clone() {
            stopping.spawn(async move { node.lock().await.stop().await });
        }
        while let Some(done) = stopping.join_next().await {
            done.context("a stop panicked")?;
        }
        sleep(SHUTDOWN_TIMEOUT).await;
        let mut left = Vec::new();
        {
            let core = self.sim.core();
            let mut count = |what: &str, count: usize| {
                if count > 0 {
                    left.push(format!("{count} {what}"));
                }
            };
            count("connections", core.tcp.conns.len());
            count("connections of apiservers", core.apiserver_connections());
            count("events queued in the world", core.waiting());
        }
        pump.abort();
        let _ = pump.await;
        let tasks = Handle::current().metrics().num_alive_tasks();
        if tasks > 0 {
            left.push(format!("{tasks} tasks"));
        }
        Ok(left)
    }
}

fn first_state(plan: &Plan, names: &[String]) -> State {
    let cluster = &plan.cluster;
    let one_way = cluster
        .zones
        .iter()
        .map(|row| row.iter().map(|rtt| (rtt / 2).max(1)).collect())
        .collect();
    let machine = |id: MachineId, name: &str, zone: usize, dual: bool, up: bool| Machine {
        name: name.into(),
        zone,
        addrs: match (dual, cluster.ipv6_only) {
            (true, _) => vec![address(id, 0), second_address(id)],
            (false, true) => vec![second_address(id)],
            (false, false) => vec![address(id, 0)],
        },
        nat: None,
        up,
        agent: ProcessState::Off,
        clock_off: 0,
        trusts: [0].into(),
        allows: Vec::new(),
        configured: Default::default(),
        seeds: Default::default(),
        advertises: Default::default(),
        gossips: false,
    };
    let mut machines: Vec<Machine> = Vec::new();
    let mut servers = BTreeMap::new();
    for (id, (node, name)) in cluster.nodes.iter().zip(names).enumerate() {
        machines.push(machine(id, name, node.zone, node.dual_stack, !node.later));
        if node.nat {
            machines[id].nat = Some(address(id, NAT));
        }
        if node.control_plane && !node.later {
            for ip in machines[id].addrs.clone() {
                servers.insert(SocketAddr::new(ip, API_PORT), new_server(id, 1, 0));
            }
        }
    }
    let mut dns = BTreeMap::new();
    if let Some(zone) = cluster.balancer {
        let id = machines.len();
        machines.push(machine(id, "balancer", zone, false, true));
        let backends: Vec<SocketAddr> = servers
            .keys()
            .filter(|addr| addr.is_ipv4())
            .copied()
            .collect();
        servers.insert(
            SocketAddr::new(address(id, 0), LOAD_BALANCER_PORT),
            Server {
                backends: Some(backends.into()),
                ..new_server(id, 1, 0)
            },
        );
        dns.insert(
            BALANCER_NAME.to_owned(),
            DnsAnswer::Is(vec![address(id, 0)]),
        );
    }
    State {
        zones: Arc::new(Zones {
            one_way,
            jitter: cluster.jitter,
        }),
        machines: machines.into_iter().collect(),
        servers,
        rules: Vec::new(),
        names: dns,
        faults: 0,
        by_ip: Arc::default(),
    }
}

/// Addresses of static and load balancer endpoints in additional configuration.
fn yaml_addresses(texts: &[&str]) -> Vec<SocketAddr> {
    let words = texts
        .iter()
        .flat_map(|text| text.lines())
        .filter(|line| line.starts_with("static-endpoints") || line.starts_with("load-balancers"));
    words
        .flat_map(|line| line.split(['"', '\'', ' ', ',', '[', ']']))
        .filter_map(|word| word.parse().ok())
        .collect()
}
