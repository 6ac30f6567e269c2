//! An attacker that has the gossip key. It joins with the gossip code of the agent and publishes
//! false records.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use prismesh::internal::engine::Endpoint;
use prismesh::internal::engine::event::{
    AgentState, ApiserverState, HealthState, LocalHealth, Observation, Role,
};
use prismesh::internal::gossip::crypto::{DatagramCipher, DatagramKind, MAX_PLAINTEXT};
use prismesh::internal::gossip::{DEAD_MEMBER_GRACE, Gossip, Keyring, LocalState, Seeds, Settings};
use prismesh::internal::world::Datagram;
use rand::rngs::StdRng;
use rand::{Rng, RngExt};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::cluster::LiveCluster;
use super::hostile_worker::HostileWorker;
use super::stolen_keyring::KeyringThief;
use crate::sim::model::addresses::{API_PORT, CLUSTER, GOSSIP_PORT, new_server};
use crate::sim::model::programs::load_balancer;
use crate::sim::model::state::{MachineId, Mode, ProcessState, State};
use crate::sim::model::wire::UNKNOWN_CA;
use crate::sim::model::world::host::Host;
use crate::sim::plan::Hostility;

/// The attacker joins as this many members, because the report of a single member would not count.
const MEMBERS: u16 = 5;
/// Interval between two datagrams or changes of a flood.
const STORM_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum length of invalid datagrams.
const MAX_LENGTH: usize = 60_000;
/// Lifetime of an invented member.
const MEMBER_LIFETIME: Duration = Duration::from_millis(700);

#[derive(Clone)]
struct HostileMember {
    host: Host,
    name: String,
    keyring: Keyring,
    seeds: Vec<SocketAddr>,
    /// The address of the attacker's false apiserver.
    own_addr: SocketAddr,
    /// The cluster's apiservers.
    apiservers: Vec<SocketAddr>,
}

pub(crate) fn begin(live: &mut LiveCluster, node: &str, act: &Hostility) -> anyhow::Result<()> {
    let machine = live
        .names
        .iter()
        .position(|name| name == node)
        .with_context(|| format!("there is no node {node:?}"))?;
    let (attacker, targets) = attacker(live, node, machine)?;
    let own_addr = attacker.own_addr;
    let mut server = new_server(machine, 1, UNKNOWN_CA);
    if *act == Hostility::Relay {
        server.backends = Some(attacker.apiservers.clone().into());
    } else {
        server.mode = Mode::WrongCertificate;
    }
    live.faults(
        |state| {
            state.machines[machine].up = true;
            state.servers.insert(own_addr, server);
        },
        1,
    );
    let rng = live.draw().stream(&format!("what {node} invents"));
    let mut tasks = JoinSet::new();
    match act {
        Hostility::ForgedEndpoint | Hostility::Relay => {
            if *act == Hostility::Relay {
                let host = live.plain_host(machine);
                let listener = host.bind_listener(own_addr)?;
                tasks.spawn(load_balancer::serve(
                    host,
                    listener,
                    watch::channel(false).1,
                ));
            }
            let published = forged_endpoints(&attacker);
            tasks.spawn(attacker.join_and_stay(0, published));
        }
        Hostility::ForgedReports => {
            for member in 0..MEMBERS {
                tasks.spawn(
                    attacker
                        .clone()
                        .join_and_stay(member, all_down(&attacker.apiservers)),
                );
            }
        }
        Hostility::FalseRoundTrips => {
            let lies = false_round_trips(&live.sim.core().state, machine, &attacker.apiservers);
            tasks.spawn(attacker.join_and_stay(0, lies));
        }
        Hostility::RecordStorm => {
            tasks.spawn(attacker.clone().storm());
            tasks.spawn(attacker.join_repeatedly(rng));
        }
        Hostility::Oversize => {
            let mut max = forged_endpoints(&attacker);
            max.health = all_down(
                &(0..u16::MAX / 64)
                    .map(|port| SocketAddr::new(own_addr.ip(), port))
                    .collect::<Vec<_>>(),
            )
            .health;
            tasks.spawn(attacker.clone().join_and_stay(0, max));
            tasks.spawn(attacker.send_garbage(targets, rng));
        }
        Hostility::Blinding => {
            let reader = Keyring::parse(attacker.keyring.reader_text().as_bytes())?;
            tasks.spawn(HostileWorker::new(attacker.host, &reader, attacker.seeds[0], rng).run());
        }
        Hostility::StolenWorkerKeyring => {
            let reader = Keyring::parse(attacker.keyring.reader_text().as_bytes())?;
            tasks.spawn(
                KeyringThief::new(
                    attacker.host,
                    own_addr.ip(),
                    reader,
                    attacker.seeds,
                    targets,
                )
                .run(),
            );
        }
    }
    live.hostile.insert(node.to_owned(), tasks);
    Ok(())
}

/// Creates the attacker, and returns it with the gossip addresses of all other nodes.
fn attacker(
    live: &LiveCluster,
    node: &str,
    machine: MachineId,
) -> anyhow::Result<(HostileMember, Vec<SocketAddr>)> {
    let mut core = live.sim.core();
    let run = core.new_run(machine);
    let state = &core.state;
    anyhow::ensure!(
        state.machines[machine].agent == ProcessState::Off,
        "{node} runs an agent, but an attacker needs a machine of its own, with `later: true`"
    );
    let gossip_at = |id: MachineId| SocketAddr::new(state.machines[id].addrs[0], GOSSIP_PORT);
    let others: Vec<MachineId> = (0..live.names.len()).filter(|id| *id != machine).collect();
    let planes: Vec<MachineId> = others
        .iter()
        .copied()
        .filter(|id| live.plan.cluster.nodes[*id].control_plane)
        .collect();
    // The attacker uses a control plane's keyring, because a worker's keyring cannot sign.
    let victim = planes
        .first()
        .copied()
        .context("there is no control plane whose keyring it could steal")?;
    let keyring =
        Keyring::parse(&live.disks[victim].read(Path::new("/etc/prismesh/keyring"), usize::MAX)?)?;
    let attacker = HostileMember {
        host: Host {
            sim: live.sim.clone(),
            machine,
            run: Some(run),
            disk: live.disks[machine].clone(),
        },
        name: node.to_owned(),
        keyring,
        seeds: planes.iter().map(|id| gossip_at(*id)).collect(),
        own_addr: SocketAddr::new(state.machines[machine].addrs[0], API_PORT),
        apiservers: state
            .servers
            .iter()
            .filter(|(_, server)| server.backends.is_none())
            .map(|(addr, _)| *addr)
            .collect(),
    };
    Ok((attacker, others.iter().map(|id| gossip_at(*id)).collect()))
}

pub(crate) fn end(live: &mut LiveCluster, node: &str) -> anyhow::Result<()> {
    let machine = live
        .names
        .iter()
        .position(|name| name == node)
        .with_context(|| format!("there is no node {node:?}"))?;
    live.hostile.remove(node);
    live.faults(
        |state| {
            state.machines[machine].up = false;
            state.servers.retain(|_, server| server.machine != machine);
        },
        -1,
    );
    Ok(())
}

/// Advertises its own address as an apiserver, and one where nothing listens.
fn forged_endpoints(attacker: &HostileMember) -> LocalState {
    let unused = SocketAddr::new(attacker.own_addr.ip(), API_PORT + 1);
    LocalState {
        role: Role::ControlPlane,
        agent: AgentState::Running,
        endpoints: vec![attacker.own_addr, unused],
        health: LocalHealth {
            apiserver: Some(ApiserverState::Ready),
            observations: Vec::new(),
        },
    }
}

/// A state that reports these apiservers as down.
fn all_down(apiservers: &[SocketAddr]) -> LocalState {
    let down = |addr: &SocketAddr| Observation {
        endpoint: Endpoint::from(*addr).tag(),
        rtt: Some(Duration::from_millis(1)),
        state: HealthState::Down,
        connections: 0,
    };
    let health = LocalHealth {
        apiserver: None,
        observations: apiservers.iter().map(down).collect(),
    };
    LocalState {
        role: Role::Worker,
        agent: AgentState::Running,
        endpoints: Vec::new(),
        health,
    }
}

/// See [`Hostility::FalseRoundTrips`].
fn false_round_trips(state: &State, liar: MachineId, apiservers: &[SocketAddr]) -> LocalState {
    let lie = |addr: &SocketAddr| {
        let is_near = state.machines[state.servers[addr].machine].zone == state.machines[liar].zone;
        let observation = Observation {
            endpoint: Endpoint::from(*addr).tag(),
            rtt: Some(Duration::from_millis(if is_near { 5_000 } else { 0 })),
            state: HealthState::Ready,
            connections: 0,
        };
        [observation; 5]
    };
    let mut published = all_down(&[]);
    published.health.observations = apiservers.iter().flat_map(lie).collect();
    published
}

impl HostileMember {
    /// Joins as a member with a port of its own, and publishes `published`.
    async fn join(
        &self,
        member: u16,
        name: String,
        published: LocalState,
    ) -> anyhow::Result<Gossip> {
        let at = SocketAddr::new(self.own_addr.ip(), GOSSIP_PORT + member);
        let socket = Datagram::bind(&self.host, at).await?;
        let settings = Settings {
            cluster: CLUSTER.to_owned(),
            allow_reports: Vec::new(),
            names_per_address: 4,
            dead_member_grace: DEAD_MEMBER_GRACE,
            saved: watch::Sender::new(Some(Default::default())),
            state_dir: format!("/var/lib/{name}").into(),
            core: published.role == Role::ControlPlane,
            name,
            socket: socket.into(),
            advertise: Some(at),
            apiservers: published.endpoints.clone(),
            keyring: self.keyring.clone(),
            seeds: watch::channel(Seeds {
                configured: true,
                addrs: self.seeds.clone(),
            })
            .1,
        };
        let (events, mut receiver) = mpsc::channel(64);
        // The task ends when the gossip does.
        tokio::spawn(async move { while receiver.recv().await.is_some() {} });
        Ok(Gossip::start(
            &self.host.world(),
            settings,
            published,
            events,
        ))
    }

    async fn join_and_stay(self, member: u16, published: LocalState) {
        let name = if member == 0 {
            self.name.clone()
        } else {
            format!("{}-{member}", self.name)
        };
        if let Ok(_gossip) = self.join(member, name, published).await {
            std::future::pending::<()>().await;
        }
    }

    /// Publishes one change after another.
    async fn storm(self) {
        let Ok(gossip) = self
            .join(0, self.name.clone(), forged_endpoints(&self))
            .await
        else {
            return;
        };
        loop {
            for state in [
                ApiserverState::Down,
                ApiserverState::NotReady,
                ApiserverState::Ready,
            ] {
                sleep(STORM_INTERVAL).await;
                let mut published = forged_endpoints(&self);
                published.health.apiserver = Some(state);
                gossip.publish(published.health);
            }
        }
    }

    /// Joins again and again, each time with another name.
    async fn join_repeatedly(self, mut rng: StdRng) {
        loop {
            let name = format!("{}-{:08x}", self.name, rng.random::<u32>());
            let Ok(_gossip) = self.join(1, name, all_down(&self.apiservers)).await else {
                return;
            };
            sleep(MEMBER_LIFETIME).await;
        }
    }

    /// Sends datagrams of random length to all nodes, half of them sealed with the key.
    async fn send_garbage(self, targets: Vec<SocketAddr>, mut rng: StdRng) {
        let Ok(socket) = Datagram::bind(
            &self.host,
            SocketAddr::new(self.own_addr.ip(), GOSSIP_PORT + 1),
        )
        .await
        else {
            return;
        };
        let cipher = DatagramCipher::new(&self.keyring, CLUSTER);
        for counter in 1_u64.. {
            sleep(STORM_INTERVAL).await;
            let mut bytes = vec![0; rng.random_range(0..MAX_LENGTH)];
            rng.fill_bytes(&mut bytes);
            if counter % 2 == 0 {
                bytes.truncate(MAX_PLAINTEXT);
                let kind = DatagramKind::ALL[rng.random_range(0..DatagramKind::ALL.len())];
                bytes = cipher.seal(kind, &bytes).unwrap_or_default();
            }
            let _ = socket
                .send(targets[rng.random_range(0..targets.len())], &bytes)
                .await;
        }
    }
}
