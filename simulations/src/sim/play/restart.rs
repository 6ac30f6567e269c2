//! A graceful shutdown of an apiserver, and its next start.
//!
//! After SIGTERM, the apiserver keeps its port and its connections until its shutdown delay has
//! passed and its last hook has ended. It then closes its port, sends GOAWAY, and serves its old
//! watches until it exits (`RunWithContext` in k8s.io/apiserver's pkg/server/genericapiserver.go).
//! Other faults apply meanwhile: a hung process stays in its phase, and a crash ends the shutdown.

use std::time::Duration;

use tokio::time::sleep;

use crate::sim::model::state::{MachineId, Mode, Ms, Phase, Server, api_address};
use crate::sim::model::wire::Verb;
use crate::sim::model::world::Sim;

/// The last hook removes the apiserver from the Service `kubernetes`. Without etcd, it gives up after
/// this many ms.
const HOOK_TIMEOUT: Ms = 20_000;
/// How long an apiserver serves its watches after it has closed its port, in ms.
const DRAIN_TIME: Ms = 60_000;
/// How long a new process needs etcd until it is ready, in ms. This is an assumption.
const START_TIME: Ms = 3_000;
/// How often a process checks whether its phase is over. The hook takes at least this long.
const STEP: Duration = Duration::from_millis(100);

pub(super) struct Apiserver {
    pub(super) sim: Sim,
    pub(super) machine: MachineId,
}

impl Apiserver {
    /// Sends SIGTERM to the process, whose shutdown delay is `delay` ms.
    pub(super) fn terminate(self, delay: Ms) {
        if self.server().mode == Mode::Refusing {
            self.enter(Phase::Exited);
        } else {
            self.enter(Phase::Stopping);
            tokio::spawn(self.shut_down(delay));
        }
    }

    /// Starts a new process. An old one that still runs ends first, as at the end of its pod's grace
    /// period.
    pub(super) fn start(self) {
        self.exit();
        self.enter(Phase::Starting);
        tokio::spawn(self.become_ready());
    }

    async fn shut_down(self, delay: Ms) -> Option<()> {
        let signalled = self.sim.now();
        let mut is_hook_done = false;
        self.wait(Phase::Stopping, |server, now| {
            is_hook_done |= !server.lacks_etcd() || now - signalled >= HOOK_TIMEOUT;
            is_hook_done && now - signalled >= delay
        })
        .await?;

        let address = api_address(self.machine);
        self.sim.core().announce_shutdown(address, Verb::NoMore);
        self.enter(Phase::Draining);
        let closed = self.sim.now();
        self.wait(Phase::Draining, |_, now| now - closed >= DRAIN_TIME)
            .await?;
        self.exit();
        Some(())
    }

    async fn become_ready(self) -> Option<()> {
        let mut since = self.sim.now();
        self.wait(Phase::Starting, |server, now| {
            if server.lacks_etcd() || server.mode == Mode::Refusing {
                since = now;
            }
            now - since >= START_TIME
        })
        .await?;
        self.enter(Phase::Serving);
        Some(())
    }

    /// Waits until the process runs and `is_done`. [`None`] if something else ends the phase first.
    async fn wait(&self, phase: Phase, mut is_done: impl FnMut(&Server, Ms) -> bool) -> Option<()> {
        loop {
            sleep(STEP).await;
            let server = self.server();
            if server.phase != phase {
                return None;
            }
            if server.mode != Mode::Hung && is_done(&server, self.sim.now()) {
                return Some(());
            }
        }
    }

    fn exit(&self) {
        if self.server().mode != Mode::Hung {
            let address = api_address(self.machine);
            self.sim.core().announce_shutdown(address, Verb::GoAway);
        }
        self.enter(Phase::Exited);
    }

    fn enter(&self, phase: Phase) {
        self.sim
            .change(|state| state.set_phase(self.machine, phase));
    }

    fn server(&self) -> Server {
        *self.sim.core().state.server(self.machine)
    }
}
