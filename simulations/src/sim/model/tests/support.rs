//! Small modelled worlds for tests: machines 1 ms apart, without faults or jitter.

use crate::sim::model::state::{
    EtcdTopology, Machine, MachineId, ProcessState, RunId, Server, State, api_address,
};
pub(crate) use crate::sim::model::state::{address as ip, api_address as api};
use crate::sim::model::world::Sim;
use crate::sim::model::world::host::Host;

pub(crate) fn state(machines: usize) -> State {
    let machine = Machine {
        zone: 0,
        up: true,
        agent: ProcessState::Running,
    };
    State {
        zones: vec![vec![2]],
        etcd: EtcdTopology::External,
        jitter: 0.0,
        machines: vec![machine; machines],
        servers: [].into(),
        rules: Vec::new(),
    }
}

pub(crate) fn with_apiserver(mut state: State, machine: MachineId) -> State {
    let server = Server::new(machine, false);
    state.servers.insert(api_address(machine), server);
    state
}

/// A program other than the agent on a machine.
pub(crate) fn host(sim: &Sim, machine: MachineId) -> Host {
    Host::new(sim, machine)
}

/// An agent's process on a machine.
pub(crate) fn agent(sim: &Sim, machine: MachineId) -> (Host, RunId) {
    let run = sim.core().new_run(machine);
    let mut host = Host::new(sim, machine);
    host.run = Some(run);
    (host, run)
}

/// Runs `play` in a new world with a virtual clock.
pub(crate) fn in_virtual_time(state: State, play: impl AsyncFnOnce(Sim)) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime");
    runtime.block_on(async {
        let sim = Sim::new(1, state);
        let pump = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(sim.clone().pump()));
        play(sim).await;
        drop(pump);
    });
}
