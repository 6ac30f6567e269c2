//! The modelled cluster while a run lasts: machines, agents, clients and the load balancer.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use anyhow::Result;
use prismesh::internal::gossip::Keyring;
use rand::RngExt as _;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::Job;
use super::agent::{Command, Service};
use crate::sim::model::log::ClientKind;
use crate::sim::model::mutator::Mutator;
use crate::sim::model::programs::client::Client;
use crate::sim::model::programs::load_balancer;
use crate::sim::model::state::{
    Machine, MachineId, Ms, PROXY, ProcessState, Server, State, address, api_address,
};
use crate::sim::model::world::Sim;
use crate::sim::model::world::host::Host;
use crate::sim::plan::{Cluster, Node, RoundTrip};

const CLUSTER: &str = "simulated";
const GOSSIP_PORT: u16 = 7447;
const JITTER: f64 = 0.1;
/// Nodes start at one of this many moments. The number is small, because the run's history stores
/// another state of the world for each moment.
const START_MOMENTS: Ms = 50;

pub(super) struct LiveCluster {
    pub(super) sim: Sim,
    /// The command channel of each node's agent. Empty in a run without prismesh.
    agents: Vec<mpsc::UnboundedSender<Command>>,
    /// The tasks that supervise the agents. A task finishes only on an error.
    pub(super) services: JoinSet<Result<()>>,
}

impl LiveCluster {
    pub(super) fn start(job: &Job) -> Result<LiveCluster> {
        let (cluster, nodes) = (&job.plan.cluster, job.plan.cluster.expand());
        let balancer = if job.has_prismesh {
            cluster.balancer
        } else {
            cluster.balancer.or(Some(0))
        };
        let sim = Sim::new(job.seed, first_state(cluster, &nodes, balancer));
        sim.core().mutator = job.mutator;
        tokio::spawn(sim.clone().pump());
        if balancer.is_some() {
            let host = Host::new(&sim, nodes.len());
            let listener = host.bind_listener(api_address(host.machine))?;
            tokio::spawn(load_balancer::serve(host, listener));
        }
        let mut live = LiveCluster {
            sim,
            agents: Vec::new(),
            services: JoinSet::new(),
        };
        if job.has_prismesh {
            live.install_agents(job, &nodes)?;
        }
        // A small cluster starts within half a second, and 5,000 nodes within 5 s.
        let spacing = (nodes.len() as Ms).max(500) / START_MOMENTS;
        let mut rng = live.sim.core().rng(usize::MAX);
        let clients = clients(cluster, &nodes);
        let watchers = clients.iter().flatten().filter(|kind| kind.has_watch());
        let request_rate = match cluster.request_every {
            0 => 0.0,
            interval => nodes.len() as f64 * 1e3 / interval as f64,
        };
        live.sim
            .core()
            .expect_clients(watchers.count(), request_rate);
        for (machine, kinds) in clients.into_iter().enumerate() {
            let host = Host::new(&live.sim, machine);
            let clients = kinds.into_iter().map(|kind| {
                (
                    kind,
                    Client::new(host.clone(), kind, watches(cluster, kind), cluster.cgroups),
                )
            });
            let clients: Vec<_> = clients.collect();
            let at = rng.random_range(1..=START_MOMENTS) * spacing;
            let (agent, interval) = (live.agents.get(machine).cloned(), cluster.request_every);
            tokio::spawn(async move {
                host.sim.until(at).await;
                if let Some(agent) = agent {
                    let _ = agent.send(Command::Start);
                }
                for (kind, client) in clients {
                    match kind {
                        ClientKind::Fresh => tokio::spawn(client.send_requests(interval)),
                        _ => tokio::spawn(client.keep_connecting()),
                    };
                }
            });
        }
        Ok(live)
    }

    fn install_agents(&mut self, job: &Job, nodes: &[Node]) -> Result<()> {
        let cluster = &job.plan.cluster;
        let signing = Keyring::random();
        let verify_only = Keyring::parse(signing.verify_only_text().as_bytes())?;
        let gossip_address = |seed| SocketAddr::new(address(seed), GOSSIP_PORT);
        let mut shared = json!({
            "cluster": CLUSTER,
            // Both stay empty: the simulator passes the keys in directly, and models certificate
            // checks.
            "keyring-data": "",
            "ca-data": "",
            "listen": [PROXY],
            "seeds": cluster.seed_machines()?.into_iter().map(gossip_address).collect::<Vec<_>>(),
        });
        let knows_apiservers = job.mutator != Some(Mutator::BalancerOnly);
        if cluster.balancer.is_some() {
            shared["load-balancers"] = json!([api_address(nodes.len())]);
        }
        if cluster.is_listed() && knows_apiservers {
            shared["service-endpoints"] = json!(
                cluster
                    .control_planes()
                    .into_iter()
                    .map(api_address)
                    .collect::<Vec<_>>()
            );
        }
        if cluster.pods > 0 {
            shared["steer-pods"] = json!("10.96.0.1:443");
        }
        for (machine, node) in nodes.iter().enumerate() {
            let mut settings = shared.clone();
            settings["node"] = json!(node.name);
            let is_member = node.is_control_plane && knows_apiservers;
            if is_member {
                settings["apiservers"] = json!([api_address(machine)]);
            }
            let lines = settings.as_object().into_iter().flatten();
            let lines: String = lines
                .map(|(key, value)| format!("{key}: {value}\n"))
                .collect();
            let service = Service {
                host: Host::new(&self.sim, machine),
                // The file's lines come first, so that an error has their numbers.
                config: format!("{}\n{lines}", cluster.config),
                keyring: if is_member { &signing } else { &verify_only }.clone(),
            };
            let (sender, commands) = mpsc::unbounded_channel();
            self.agents.push(sender);
            self.services.spawn(service.run(commands));
        }
        Ok(())
    }

    pub(super) fn command(&self, machines: &BTreeSet<MachineId>, command: Command) {
        for agent in machines
            .iter()
            .filter_map(|machine| self.agents.get(*machine))
        {
            // Sending fails only if the agent's supervisor has ended, which is reported elsewhere.
            let _ = agent.send(command);
        }
    }
}

fn first_state(cluster: &Cluster, nodes: &[Node], balancer: Option<u8>) -> State {
    let machine = |zone| Machine {
        zone,
        up: true,
        agent: ProcessState::Off,
    };
    let in_whole_ms = |row: &Vec<RoundTrip>| row.iter().map(|time| time.whole_ms()).collect();
    let apiservers = cluster
        .control_planes()
        .into_iter()
        .map(|id| Server::new(id, false));
    let servers = apiservers.chain(balancer.map(|_| Server::new(nodes.len(), true)));
    State {
        zones: cluster.zones.iter().map(in_whole_ms).collect(),
        etcd: cluster.etcd,
        jitter: JITTER,
        machines: nodes
            .iter()
            .map(|node| node.zone)
            .chain(balancer)
            .map(machine)
            .collect(),
        servers: servers
            .map(|server| (api_address(server.machine), server))
            .collect(),
        rules: Vec::new(),
    }
}

/// The clients of each node.
fn clients(cluster: &Cluster, nodes: &[Node]) -> Vec<Vec<ClientKind>> {
    let mut clients = vec![vec![ClientKind::Kubelet]; nodes.len()];
    let fresh = if cluster.request_every > 0 {
        nodes.len()
    } else {
        0
    };
    for (kind, count) in [
        (ClientKind::Fresh, fresh),
        (ClientKind::Leader, cluster.leaders),
        (ClientKind::Exec, cluster.execs),
        (ClientKind::Quiet, cluster.quiet),
        (ClientKind::Download, cluster.downloads),
    ] {
        // Assign clients from the last node backwards, so that workers get them first.
        for machine in (0..nodes.len()).rev().cycle().take(count) {
            clients[machine].push(kind);
        }
    }
    let workers = (0..nodes.len()).filter(|machine| !nodes[*machine].is_control_plane);
    for machine in workers.take(cluster.pods) {
        clients[machine].push(ClientKind::Pod);
    }
    clients
}

fn watches(cluster: &Cluster, kind: ClientKind) -> u16 {
    match kind {
        ClientKind::Kubelet => cluster.kubelet_watches,
        ClientKind::Leader | ClientKind::Pod => cluster.leader_watches,
        _ => 1,
    }
}
