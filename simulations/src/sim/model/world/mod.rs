//! The modelled world: its state, and a queue of future events.
//!
//! All of it is behind one lock, which no task holds across an await. One task, the pump, sleeps
//! until the next event is due. Events of the same millisecond run in the order in which they were
//! queued.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::time::Duration;

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::history::History;
use super::log::Log;
use super::mutator::Mutator;
use super::state::{ConnId, MachineId, Ms, ProcessState, RunId, State};
use apiserver::Apiservers;
use tcp::{Piece, Tcp};
use udp::{Packet, Udp};

pub(crate) mod apiserver;
pub(crate) mod disk;
mod etcd_checks;
pub(crate) mod host;
mod load;
pub(crate) mod tcp;
pub(crate) mod udp;

/// Handle on the world, cheap to clone.
#[derive(Clone)]
pub(crate) struct Sim(Arc<SimInner>);

struct SimInner {
    core: Mutex<Core>,
    pump: Notify,
    start: Instant,
}

pub(crate) struct Core {
    /// The virtual time when the world was last locked.
    pub(crate) now: Ms,
    seed: u64,
    /// The random number generator for packet loss and delay.
    pub(crate) chance: StdRng,
    pub(crate) state: Arc<State>,
    pub(crate) history: History,
    pub(crate) tcp: Tcp,
    pub(crate) udp: Udp,
    pub(crate) apiservers: Apiservers,
    pub(crate) runs: BTreeMap<RunId, AgentProcess>,
    pods: BTreeMap<MachineId, Pod>,
    pub(crate) log: Log,
    due: BinaryHeap<Reverse<(Ms, u64, WorldEvent)>>,
    queued: u64,
    next_run: RunId,
    pub(crate) mutator: Option<Mutator>,
}

/// The state that a node's modelled pod shares with the root service of that node.
#[derive(Default)]
pub(crate) struct Pod {
    /// The pod's established connections, by their index in the log.
    pub(crate) connections: BTreeMap<usize, PodConnection>,
    /// The apiservers to which the pod's new connections are redirected; empty without a redirect.
    pub(crate) targets: Vec<SocketAddr>,
}

pub(crate) struct PodConnection {
    pub(crate) apiserver: SocketAddr,
    pub(crate) last_received: Ms,
    pub(crate) reset: Arc<Notify>,
}

#[derive(Debug)]
pub(crate) struct AgentProcess {
    pub(crate) machine: MachineId,
    pub(crate) alive: bool,
    /// Tasks that wait until the process continues.
    pub(crate) parked: Vec<Waker>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WorldEvent {
    Datagram(Packet),
    /// Part of a connection's data arrives at the end opposite to `from`.
    Piece {
        conn: ConnId,
        from: usize,
        piece: Piece,
    },
    /// A SYN is sent; `attempt` counts its retransmissions.
    Syn {
        conn: ConnId,
        attempt: u32,
    },
    SynArrives {
        conn: ConnId,
    },
    /// The answer to a SYN arrives.
    SynAnswer {
        conn: ConnId,
        accepted: bool,
    },
    /// Unacknowledged data is sent again.
    Retry {
        conn: ConnId,
        from: usize,
    },
    /// A connection with a broken path is checked for timeouts.
    Check {
        conn: ConnId,
    },
    /// A kernel sends a keepalive probe.
    Keepalive {
        conn: ConnId,
    },
    Answer(apiserver::Answer),
    /// The check of etcd with this number fails, unless etcd has answered.
    EtcdTimeout(u64),
    /// Apiservers send events on their watches, and close idle connections.
    Watches,
}

/// Whether an agent's operation, such as a read from a socket, may proceed. That depends on whether
/// its modelled process is running, stalled or dead.
pub(crate) enum Gate {
    Open,
    /// The process is stalled, and its call waits.
    Stalled,
    Dead,
}

impl Sim {
    pub(crate) fn new(seed: u64, state: State) -> Sim {
        let state = Arc::new(state);
        let mut history = History::default();
        history.push(0, state.clone());
        let core = Core {
            now: 0,
            seed,
            chance: rng(seed, 0),
            state,
            history,
            tcp: Tcp::default(),
            udp: Udp::default(),
            apiservers: Apiservers::default(),
            runs: BTreeMap::new(),
            pods: BTreeMap::new(),
            log: Log::default(),
            due: BinaryHeap::new(),
            queued: 0,
            next_run: 1,
            mutator: None,
        };
        Sim(Arc::new(SimInner {
            core: Mutex::new(core),
            pump: Notify::new(),
            start: Instant::now(),
        }))
    }

    /// Locks the world and updates its time.
    pub(crate) fn core(&self) -> MutexGuard<'_, Core> {
        let mut core = self.0.core.lock().unwrap_or_else(PoisonError::into_inner);
        core.now = self.now();
        core
    }

    pub(crate) fn now(&self) -> Ms {
        u64::try_from(self.0.start.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    pub(crate) fn instant(&self, at: Ms) -> Instant {
        self.0.start + Duration::from_millis(at)
    }

    pub(crate) async fn until(&self, at: Ms) {
        sleep_until(self.instant(at)).await;
    }

    /// Changes the state, applies the consequences and wakes the pump.
    pub(crate) fn change(&self, change: impl FnOnce(&mut State)) {
        let mut core = self.core();
        core.change(change);
        drop(core);
        self.wake_pump();
    }

    /// Wakes the event loop, because a new event may be due before its current sleep ends.
    pub(crate) fn wake_pump(&self) {
        self.0.pump.notify_one();
    }

    /// Runs events when they are due, forever.
    pub(crate) async fn pump(self) {
        loop {
            let next = {
                let mut core = self.core();
                core.run_due_events();
                core.due.peek().map(|Reverse((at, ..))| *at)
            };
            let woken = self.0.pump.notified();
            match next {
                None => woken.await,
                Some(at) => tokio::select! {
                    biased;
                    () = woken => {}
                    () = sleep_until(self.instant(at)) => {}
                },
            }
        }
    }
}

/// One of the independent streams of random numbers that a seed determines.
fn rng(seed: u64, stream: usize) -> StdRng {
    StdRng::seed_from_u64(seed.rotate_left(32) ^ stream as u64)
}

impl Core {
    /// An independent random number generator for each `stream`. The network uses stream 0.
    pub(crate) fn rng(&self, stream: usize) -> StdRng {
        rng(self.seed, stream)
    }

    pub(crate) fn pod(&mut self, node: MachineId) -> &mut Pod {
        self.pods.entry(node).or_default()
    }

    pub(crate) fn at(&mut self, at: Ms, due: WorldEvent) {
        self.queued += 1;
        self.due.push(Reverse((at.max(self.now), self.queued, due)));
    }

    fn run_due_events(&mut self) {
        while let Some(Reverse((at, ..))) = self.due.peek()
            && *at <= self.now
        {
            let Some(Reverse((_, _, due))) = self.due.pop() else {
                return;
            };
            match due {
                WorldEvent::Datagram(packet) => self.datagram_arrives(packet),
                WorldEvent::Piece { conn, from, piece } => self.piece_arrives(conn, from, piece),
                WorldEvent::Syn { conn, attempt } => self.send_syn(conn, attempt),
                WorldEvent::SynArrives { conn } => self.syn_arrives(conn),
                WorldEvent::SynAnswer { conn, accepted } => self.syn_answered(conn, accepted),
                WorldEvent::Retry { conn, from } => self.send_again(conn, from),
                WorldEvent::Check { conn } => self.check_broken(conn),
                WorldEvent::Keepalive { conn } => self.keepalive(conn),
                WorldEvent::Answer(answer) => self.answer_due(answer),
                WorldEvent::EtcdTimeout(number) => self.finish_etcd_check(number, true),
                WorldEvent::Watches => {
                    self.send_watch_events();
                    self.close_idle_connections();
                }
            }
        }
    }

    /// Publishes a new state and applies its consequences: lost power, ended processes, broken
    /// paths.
    pub(crate) fn change(&mut self, change: impl FnOnce(&mut State)) {
        let before = self.state.clone();
        let mut after = (*before).clone();
        change(&mut after);
        after.update_quorum();
        self.state = Arc::new(after);
        let after = self.state.clone();
        self.history.push(self.now, after.clone());
        let mut is_rewired = after.rules != before.rules || after.servers != before.servers;
        for (id, (was, is)) in before.machines.iter().zip(&after.machines).enumerate() {
            is_rewired |= was.up != is.up;
            if was.up && !is.up {
                self.machine_lost(id);
            }
            if was.agent == ProcessState::Stalled && is.agent != ProcessState::Stalled {
                for run in self.runs.values_mut().filter(|run| run.machine == id) {
                    run.parked.drain(..).for_each(Waker::wake);
                }
            }
        }
        self.servers_changed(&before);
        if is_rewired {
            self.links_changed();
        }
    }

    pub(crate) fn new_run(&mut self, machine: MachineId) -> RunId {
        let run = self.next_run;
        self.next_run += 1;
        self.runs.insert(
            run,
            AgentProcess {
                machine,
                alive: true,
                parked: Vec::new(),
            },
        );
        run
    }

    /// Ends a process as SIGKILL does: connections are reset and sockets closed.
    pub(crate) fn end_run(&mut self, run: RunId) {
        let Some(ended) = self.runs.get_mut(&run) else {
            return;
        };
        ended.alive = false;
        for waker in std::mem::take(&mut ended.parked) {
            waker.wake();
        }
        self.tcp_run_ended(run);
        self.udp.end_run(run);
    }

    pub(crate) fn gate(&self, run: RunId) -> Gate {
        match self.runs.get(&run) {
            Some(process) if process.alive => match self.state.machines.get(process.machine) {
                Some(machine) if machine.agent == ProcessState::Stalled => Gate::Stalled,
                _ => Gate::Open,
            },
            _ => Gate::Dead,
        }
    }

    /// Registers a waker for when the stalled process continues.
    pub(crate) fn park(&mut self, run: RunId, waker: &Waker) {
        if let Some(run) = self.runs.get_mut(&run)
            && !run.parked.iter().any(|parked| parked.will_wake(waker))
        {
            run.parked.push(waker.clone());
        }
    }
}
