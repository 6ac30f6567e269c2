//! Thousands of workers in one thread, as load for the core members. Each runs the real gossip on a
//! UDP socket of its own, without the rest of an agent.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use prismesh::internal::engine::Endpoint;
use prismesh::internal::engine::event::{
    AgentState, HealthState, LocalHealth, Observation, ProbeRequest, ProbeResult, Role,
};
use prismesh::internal::gossip::{
    DEAD_MEMBER_GRACE, Gossip, Keyring, LocalState, SavedState, Seeds, Settings,
};
use prismesh::internal::names::SystemResolver;
use prismesh::internal::world::real::{RealDatagram, RealDatagramSocket, RealNet, SystemClock};
use prismesh::internal::world::{BoxFuture, Clock, Prober, Store, World};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{mpsc, watch};

use lab::agent::CLUSTER;
use lab::cluster::{Cluster, FIRST_NODE_HOST};
use lab::subnet::GOSSIP_PORT;

/// Below all subnets of the lab.
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 1, 0);

/// The workers end when this is dropped.
pub(crate) struct LightWorkers {
    /// [`None`] only while this is dropped.
    runtime: Option<Runtime>,
    settings: Vec<Settings>,
    state: LocalState,
    running: Vec<Gossip>,
}

impl LightWorkers {
    /// Binds the sockets of so many workers. The first node of the cluster is their seed.
    pub(crate) fn new(count: u16, cluster: &Cluster, keyring: &Keyring) -> Result<LightWorkers> {
        prismesh::internal::service::raise_descriptor_limit();
        let observations = cluster.apiservers.iter().map(|apiserver| Observation {
            endpoint: Endpoint::from(apiserver.listen).tag(),
            rtt: Some(Duration::from_millis(1)),
            state: HealthState::Ready,
            connections: 1,
        });
        let health = LocalHealth {
            observations: observations.collect(),
            ..LocalHealth::default()
        };
        let state = LocalState {
            role: Role::Worker,
            agent: AgentState::Running,
            endpoints: Vec::new(),
            health,
        };
        let runtime = Some(
            Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build()?,
        );
        let mut workers = LightWorkers {
            runtime,
            settings: Vec::new(),
            state,
            running: Vec::new(),
        };
        let seed = cluster.lab.gossip_addr(FIRST_NODE_HOST);
        for number in 0..count {
            let _runtime = workers.runtime.as_ref().map(Runtime::enter);
            let addr = SocketAddr::from((
                Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + u32::from(number)),
                GOSSIP_PORT,
            ));
            workers.settings.push(Settings {
                cluster: CLUSTER.to_owned(),
                name: format!("light-{number}"),
                core: false,
                socket: Arc::new(RealDatagramSocket::bind(addr)?),
                advertise: None,
                apiservers: Vec::new(),
                keyring: keyring.clone(),
                seeds: watch::channel(Seeds {
                    configured: true,
                    addrs: vec![seed],
                })
                .1,
                allow_reports: Vec::new(),
                names_per_address: 1,
                dead_member_grace: DEAD_MEMBER_GRACE,
                state_dir: "/".into(),
                saved: watch::Sender::new(Some(SavedState {
                    cluster_size: count.into(),
                    ..SavedState::default()
                })),
            });
        }
        Ok(workers)
    }

    /// Starts all workers, or kills them and starts them again with their caches.
    pub(crate) fn start(&mut self) {
        let _runtime = self.runtime.as_ref().map(Runtime::enter);
        let world = World {
            datagram: Arc::new(RealDatagram),
            net: Arc::new(RealNet),
            prober: Arc::new(Unused),
            resolver: Arc::new(SystemResolver::default()),
            store: Arc::new(Unused),
            wall: Arc::new(SystemClock),
            clock: Clock::start(),
        };
        let (events, mut received) = mpsc::channel(1_024);
        tokio::spawn(async move { while received.recv().await.is_some() {} });
        self.running.clear();
        for settings in &self.settings {
            let gossip =
                Gossip::start(&world, settings.clone(), self.state.clone(), events.clone());
            self.running.push(gossip);
        }
    }

    /// Whether so many core members have answered each worker.
    pub(crate) fn are_answered_by(&self, core: usize) -> bool {
        self.running.iter().all(|gossip| {
            gossip
                .members()
                .iter()
                .filter(|member| member.rtt.is_some())
                .count()
                >= core
        })
    }
}

impl Drop for LightWorkers {
    fn drop(&mut self) {
        // An ordinary drop of a runtime blocks, which another runtime's task must not.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// These workers neither probe nor have a disk.
struct Unused;

impl Prober for Unused {
    fn probe(&self, _: ProbeRequest) -> BoxFuture<'_, ProbeResult> {
        Box::pin(std::future::pending())
    }
}

impl Store for Unused {
    fn read<'a>(&'a self, _: &'a Path, _: usize) -> BoxFuture<'a, io::Result<Vec<u8>>> {
        Box::pin(async { Err(io::ErrorKind::NotFound.into()) })
    }

    fn write<'a>(&'a self, _: &'a Path, _: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async { Ok(()) })
    }
}
