//! The modelled world: its state, and a queue of future events.
//!
//! All of it is behind one lock, which no task holds across an await. One task, the pump, sleeps
//! until the next event is due. Events of the same millisecond run in the order in which they were
//! queued.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::time::{Duration, SystemTime};

use rand::rngs::StdRng;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::draw::Draw;
use super::history::History;
use super::log::Log;
use super::state::{ConnId, MachineId, Ms, ProcessState, RunId, State};
use super::trace::Trace;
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

/// The simulated time when the world was last locked, for code that has no handle on it.
static LAST_NOW: AtomicU64 = AtomicU64::new(0);

/// The simulated time, as of the last access to the world.
pub(crate) fn last_now() -> Ms {
    LAST_NOW.load(Ordering::Relaxed)
}

/// Wall clock at the start of a simulation, since 1970.
const EPOCH: Duration = Duration::from_secs(1_800_000_000);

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
    pub(crate) draw: Draw,
    /// Draws loss and delays of packets.
    pub(crate) chance: StdRng,
    pub(crate) state: Arc<State>,
    pub(crate) history: History,
    pub(crate) tcp: Tcp,
    pub(crate) udp: Udp,
    pub(crate) apiservers: Apiservers,
    pub(crate) runs: BTreeMap<RunId, AgentProcess>,
    pub(crate) pods: BTreeMap<MachineId, Pod>,
    pub(crate) trace: Trace,
    pub(crate) log: Log,
    due: BinaryHeap<Reverse<(Ms, u64, WorldEvent)>>,
    queued: u64,
    next_run: RunId,
    pub(crate) socket_defect: Option<tcp::SocketDefect>,
}

/// What a node's pod and its root service share.
#[derive(Default)]
pub(crate) struct Pod {
    /// The apiserver of the pod's established connection.
    pub(crate) apiserver: Option<SocketAddr>,
    /// Where new connections are steered; empty if they are not.
    pub(crate) targets: Vec<SocketAddr>,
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
        attempt: u32,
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
    /// Apiservers send events on their watches.
    Watches,
}

/// Whether an agent's call into the world may proceed.
pub(crate) enum Gate {
    Open,
    /// The process is stalled, and its call waits.
    Stalled,
    Dead,
}

impl Sim {
    pub(crate) fn new(draw: Draw, state: State) -> Sim {
        let mut state = state;
        state.index();
        let state = Arc::new(state);
        let mut history = History::default();
        history.push(0, state.clone());
        let core = Core {
            now: 0,
            draw,
            chance: draw.stream("network"),
            state,
            history,
            tcp: Tcp::default(),
            udp: Udp::default(),
            apiservers: Apiservers::default(),
            runs: BTreeMap::new(),
            pods: BTreeMap::new(),
            trace: Trace::default(),
            log: Log::default(),
            due: BinaryHeap::new(),
            queued: 0,
            next_run: 1,
            socket_defect: None,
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
        LAST_NOW.store(core.now, Ordering::Relaxed);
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

    /// Wakes the pump, because an event may be due earlier than it knows.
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

impl Core {
    pub(crate) fn at(&mut self, at: Ms, due: WorldEvent) {
        self.queued += 1;
        self.due.push(Reverse((at.max(self.now), self.queued, due)));
    }

    /// Number of queued events, without periodic ones and those of connections that no longer
    /// exist.
    pub(crate) fn waiting(&self) -> usize {
        let counts = |due: &WorldEvent| match due {
            WorldEvent::Watches | WorldEvent::Keepalive { .. } | WorldEvent::EtcdTimeout(_) => {
                false
            }
            WorldEvent::Answer(answer) => self.tcp.conns.contains_key(&answer.conn()),
            WorldEvent::Syn { conn, .. }
            | WorldEvent::Retry { conn, .. }
            | WorldEvent::Check { conn } => self.tcp.conns.contains_key(conn),
            _ => true,
        };
        self.due
            .iter()
            .filter(|Reverse((.., due))| counts(due))
            .count()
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
                WorldEvent::SynArrives { conn, attempt } => self.syn_arrives(conn, attempt),
                WorldEvent::SynAnswer { conn, accepted } => self.syn_answered(conn, accepted),
                WorldEvent::Retry { conn, from } => self.send_again(conn, from),
                WorldEvent::Check { conn } => self.check_broken(conn),
                WorldEvent::Keepalive { conn } => self.keepalive(conn),
                WorldEvent::Answer(answer) => self.answer_due(answer),
                WorldEvent::EtcdTimeout(number) => self.finish_etcd_check(number, true),
                WorldEvent::Watches => self.send_watch_events(),
            }
        }
    }

    /// Publishes a new state and applies its consequences: lost power, ended processes, broken
    /// paths.
    pub(crate) fn change(&mut self, change: impl FnOnce(&mut State)) {
        let before = self.state.clone();
        let mut after = (*before).clone();
        change(&mut after);
        let is_rewired = after
            .machines
            .changed(&before.machines)
            .any(|(_, was, is)| (&was.addrs, was.nat, was.up) != (&is.addrs, is.nat, is.up));
        if is_rewired {
            after.index();
        }
        self.state = Arc::new(after);
        self.history.push(self.now, self.state.clone());
        self.trace.changed(self.now);
        self.machines_changed(&before);
        self.servers_changed(&before);
        if is_rewired || self.state.rules != before.rules || self.state.servers != before.servers {
            self.links_changed();
        }
    }

    fn machines_changed(&mut self, before: &State) {
        let after = self.state.clone();
        for (id, was, machine) in after.machines.changed(&before.machines) {
            if was.up && !machine.up {
                self.machine_lost(id);
            }
            if was.agent == ProcessState::Stalled && machine.agent != ProcessState::Stalled {
                let parked = self
                    .runs
                    .values_mut()
                    .filter(|run| run.machine == id)
                    .flat_map(|run| std::mem::take(&mut run.parked));
                for waker in parked.collect::<Vec<_>>() {
                    waker.wake();
                }
            }
        }
    }

    pub(crate) fn wall(&self, machine: MachineId) -> SystemTime {
        let off = self.state.machines[machine].clock_off;
        let right = SystemTime::UNIX_EPOCH + EPOCH + Duration::from_millis(self.now);
        let by = Duration::from_millis(off.unsigned_abs());
        if off < 0 { right - by } else { right + by }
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
            Some(it) if it.alive => match self.state.machines.get(it.machine) {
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
