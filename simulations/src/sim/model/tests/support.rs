//! Small modelled worlds for tests: machines 1 ms apart, without faults or jitter.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crate::sim::model::addresses::{API_PORT, GOSSIP_PORT, address, new_server};
use crate::sim::model::draw::Draw;
use crate::sim::model::state::{Machine, MachineId, ProcessState, RunId, State, Zones};
use crate::sim::model::world::Sim;
use crate::sim::model::world::disk::Disk;
use crate::sim::model::world::host::Host;

pub(crate) fn ip(machine: MachineId) -> IpAddr {
    address(machine, 0)
}

pub(crate) fn api(machine: MachineId) -> SocketAddr {
    SocketAddr::new(ip(machine), API_PORT)
}

pub(crate) fn state(machines: usize) -> State {
    let machine = |id: MachineId| Machine {
        name: format!("machine-{id}").into(),
        nat: None,
        zone: 0,
        addrs: vec![ip(id)],
        up: true,
        agent: ProcessState::Running,
        clock_off: 0,
        trusts: [0].into(),
        allows: Vec::new(),
        configured: Default::default(),
        seeds: (0..machines)
            .map(|seed| SocketAddr::new(ip(seed), GOSSIP_PORT))
            .collect(),
        advertises: Default::default(),
        gossips: true,
    };
    State {
        zones: Arc::new(Zones {
            one_way: vec![vec![1]],
            jitter: 0.0,
        }),
        machines: (0..machines).map(machine).collect(),
        servers: BTreeMap::new(),
        rules: Vec::new(),
        names: BTreeMap::new(),
        faults: 0,
        by_ip: Arc::default(),
    }
}

pub(crate) fn with_apiserver(mut state: State, machine: MachineId) -> State {
    state
        .servers
        .insert(api(machine), new_server(machine, 1, 0));
    state
}

/// A program other than the agent on a machine.
pub(crate) fn host(sim: &Sim, machine: MachineId) -> Host {
    Host {
        sim: sim.clone(),
        machine,
        run: None,
        disk: Disk::default(),
    }
}

/// An agent's process on a machine.
pub(crate) fn agent(sim: &Sim, machine: MachineId) -> (Host, RunId) {
    let run = sim.core().new_run(machine);
    (
        Host {
            sim: sim.clone(),
            machine,
            run: Some(run),
            disk: Disk::default(),
        },
        run,
    )
}

/// Runs `play` in a new world with a virtual clock.
pub(crate) fn in_virtual_time(state: State, play: impl AsyncFnOnce(Sim)) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime");
    runtime.block_on(async {
        let sim = Sim::new(Draw::of(1), state);
        let pump = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(sim.clone().pump()));
        play(sim).await;
        drop(pump);
    });
}
