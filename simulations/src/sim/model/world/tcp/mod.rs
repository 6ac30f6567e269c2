//! Modelled TCP, as applications see it.
//!
//! Loss appears as delay: a lost SYN is sent again after 1, 3 and 7 s, lost data after 200 ms and
//! then after twice as long each time, and later data waits behind it. A partition is silence until
//! keepalives or the user timeout end the connection. A dead process answers with RST, and a
//! machine without power does not answer. Bandwidth and congestion are not modelled.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::task::{Context, Poll, Waker};

use prismesh::internal::world::{AckState, RemoteEnd};
use rand::RngExt;

use super::udp::{has_address, listens_at, source_address_for};
use super::{Core, WorldEvent};
use crate::sim::model::mutator::Mutator;
use crate::sim::model::state::{ConnId, Link, MachineId, Mode, Ms, RunId, State, Traffic};

mod socket_events;
mod transmission;

/// Maximum number of bytes in flight or unread in one direction.
const WINDOW: usize = 256 * 1024;
/// When a SYN is sent again, in ms since the dial began.
const SYN_RETRANSMITS: [Ms; 5] = [1_000, 3_000, 7_000, 15_000, 31_000];
/// First retransmission timeout of data, doubled each time.
const MIN_RETRANSMIT_TIMEOUT: Ms = 200;
/// Maximum retransmission timeout.
const MAX_RETRANSMIT_TIMEOUT: Ms = 120_000;
/// Silence after which an idle upstream connection is given up: nine keepalives are unanswered.
const KEEPALIVE_TIMEOUT: Ms = 10 * KEEPALIVE;
/// Maximum length of an accept queue; further SYNs are dropped.
const BACKLOG: usize = 4096;
/// Ephemeral ports: where the ranges for listeners and for dials start, and the size of the dial
/// range.
const FIRST_LISTENER_PORT: u16 = 41_000;
const FIRST_DIAL_PORT: u16 = 32_768;
const DIAL_PORTS: u64 = 28_232;
/// How long a kernel retransmits before it gives up (`tcp_retries2`).
const MAX_RETRANSMIT_TIME: Ms = 924_000;
/// Idle time before a keepalive probe: Go's default.
const KEEPALIVE: Ms = 15_000;
/// Interval at which connections with a broken path are checked.
const CHECK_INTERVAL: Ms = 1_000;

#[derive(Debug, Default)]
pub(crate) struct Tcp {
    pub(crate) conns: BTreeMap<ConnId, Conn>,
    listeners: BTreeMap<(MachineId, u16), ListenSocket>,
    next: ConnId,
}

#[derive(Debug)]
struct ListenSocket {
    run: Option<RunId>,
    ip: IpAddr,
    queue: VecDeque<ConnId>,
    acceptor: Option<Waker>,
    /// Whether the socket outlives its process, so that the next process can take it over, as with
    /// a systemd socket unit.
    is_kept: bool,
}

/// One connection. End 0 dialled, end 1 accepted.
#[derive(Debug)]
pub(crate) struct Conn {
    pub(crate) ends: [End; 2],
    flows: [Flow; 2],
    dial_state: DialState,
    pub(crate) to: SocketAddr,
    from: SocketAddr,
    opened: Ms,
    /// Since when its path is broken.
    broken: Option<Ms>,
    /// Since when the connection is half-open: the path works, but one end has lost its state.
    orphan: Option<Ms>,
    /// A [`WorldEvent::Check`] is queued.
    watched: bool,
    /// A keepalive probe is queued, because one end is closed.
    keepalive_queued: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DialState {
    Dialling,
    Open,
    Failed(io::ErrorKind),
}

#[derive(Debug)]
pub(crate) struct End {
    pub(crate) machine: MachineId,
    pub(crate) owner: Owner,
    /// A task or process holds this end.
    pub(crate) held: bool,
    received: VecDeque<u8>,
    eof: bool,
    error: Option<io::ErrorKind>,
    /// The owner knows of the error.
    error_reported: bool,
    /// Whether this is an agent's end of a connection to an upstream. Such an end sends TCP
    /// keepalives.
    upstream_side: bool,
    finished: bool,
    reset_on_drop: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

/// What holds an end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    /// An agent.
    Agent(RunId),
    /// A client in this cgroup.
    Cgroup(u64),
    /// Any other task.
    Task,
    /// The modelled apiserver at the dialled address.
    Apiserver,
    /// The SYN has not been accepted yet.
    Unowned,
}

/// Data from one end to the other.
#[derive(Debug, Default)]
struct Flow {
    /// Data that awaits its retransmission, and all later data.
    queue: VecDeque<Piece>,
    retry: Option<Ms>,
    /// Since when data is unacknowledged.
    unacknowledged_since: Option<Ms>,
    /// The earliest time at which the next segment may arrive, so that it does not overtake an
    /// earlier one.
    last: Ms,
    /// Bytes in flight or unread.
    buffered: usize,
    /// Since when the window is closed while data waits.
    closed: Option<Ms>,
    /// Bytes that were sent over a working path.
    delivered: u64,
    retransmissions: u32,
    /// When new data was last sent. Retransmissions do not count.
    sent: Ms,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Piece {
    Data(Vec<u8>),
    Fin,
    Reset,
}

impl Conn {
    /// Whether the ACK for this end's data was lost together with the peer's reply, which carried
    /// it. This end then retransmits too.
    fn awaits_lost_ack(&self, end: usize) -> bool {
        let lost = self.flows[1 - end].unacknowledged_since;
        lost.is_some_and(|at| at < self.flows[end].sent + MIN_RETRANSMIT_TIMEOUT)
    }
}

impl Owner {
    fn run(self) -> Option<RunId> {
        match self {
            Owner::Agent(run) => Some(run),
            Owner::Cgroup(_) | Owner::Task | Owner::Apiserver | Owner::Unowned => None,
        }
    }
}

impl End {
    fn new(machine: MachineId, owner: Owner, upstream_side: bool) -> End {
        End {
            machine,
            owner,
            held: owner != Owner::Unowned,
            received: VecDeque::new(),
            eof: false,
            error: None,
            error_reported: false,
            upstream_side,
            finished: false,
            reset_on_drop: false,
            reader: None,
            writer: None,
        }
    }

    /// Whether this end has seen the peer close or reset the connection.
    fn remote_end(&self) -> RemoteEnd {
        match (self.error, self.eof) {
            (Some(_), _) => RemoteEnd::Gone,
            (None, true) => RemoteEnd::Closed,
            (None, false) => RemoteEnd::Open,
        }
    }

    fn wake(&mut self) {
        for waker in [self.reader.take(), self.writer.take()]
            .into_iter()
            .flatten()
        {
            waker.wake();
        }
    }

    fn fail(&mut self, error: io::ErrorKind) {
        self.error.get_or_insert(error);
        self.wake();
    }

    /// Returns the pending error once, and `BrokenPipe` afterwards, as Linux does.
    fn take_error(&mut self) -> Option<io::ErrorKind> {
        let error = self.error?;
        Some(
            if std::mem::replace(&mut self.error_reported, true) || self.eof {
                io::ErrorKind::BrokenPipe
            } else {
                error
            },
        )
    }
}

/// Time until the next SYN after this attempt.
fn syn_wait(attempt: u32) -> Option<Ms> {
    let place = usize::try_from(attempt).ok()?;
    let before = place.checked_sub(1).map_or(0, |before| {
        SYN_RETRANSMITS.get(before).copied().unwrap_or(0)
    });
    Some(SYN_RETRANSMITS.get(place)? - before)
}

/// The path of packets from one end. It is closed if the apiserver or a firewall drops them.
fn link(state: &State, conn: &Conn, from: usize) -> Link {
    let [sender, receiver] = [from, 1 - from].map(|end| conn.ends[end].machine);
    let mut link = state.link(sender, receiver, Traffic::Api);
    let server = state.servers.get(&conn.to);
    if server.is_some_and(|server| server.mode == Mode::Dropping)
        || state.drops_flow(sender, receiver, conn.opened)
    {
        link.open = false;
    }
    link
}

/// Listening and dialling.
impl Core {
    pub(crate) fn listen(
        &mut self,
        machine: MachineId,
        run: Option<RunId>,
        addr: SocketAddr,
    ) -> io::Result<SocketAddr> {
        has_address(machine, addr.ip())?;
        let free = || {
            (FIRST_LISTENER_PORT..).find(|port| !self.tcp.listeners.contains_key(&(machine, *port)))
        };
        let port = if addr.port() == 0 {
            free().ok_or(io::ErrorKind::AddrInUse)?
        } else {
            addr.port()
        };
        if let Some(open) = self.tcp.listeners.get_mut(&(machine, port)) {
            let was_kept = std::mem::take(&mut open.is_kept);
            return was_kept
                .then_some(addr)
                .ok_or(io::ErrorKind::AddrInUse.into());
        }
        let listening = ListenSocket {
            run,
            ip: addr.ip(),
            queue: VecDeque::new(),
            acceptor: None,
            is_kept: false,
        };
        self.tcp.listeners.insert((machine, port), listening);
        Ok(SocketAddr::new(addr.ip(), port))
    }

    /// Whether the listener outlives its process, and stays open when the process drops it.
    pub(crate) fn is_kept(&self, machine: MachineId, port: u16) -> bool {
        let listening = self.tcp.listeners.get(&(machine, port));
        listening.is_some_and(|listening| listening.is_kept)
    }

    pub(crate) fn keep_listener(&mut self, machine: MachineId, port: u16) {
        if let Some(listening) = self.tcp.listeners.get_mut(&(machine, port)) {
            listening.is_kept = true;
        }
    }

    /// Closes a listener and resets connections that were not accepted.
    pub(crate) fn unlisten(&mut self, machine: MachineId, port: u16) {
        let Some(closed) = self.tcp.listeners.remove(&(machine, port)) else {
            return;
        };
        for conn in closed.queue {
            self.abort(conn, 1);
        }
    }

    pub(crate) fn accept(
        &mut self,
        machine: MachineId,
        port: u16,
        waker: &Waker,
    ) -> Poll<io::Result<(ConnId, SocketAddr)>> {
        let Some(listening) = self.tcp.listeners.get_mut(&(machine, port)) else {
            return Poll::Pending;
        };
        let Some(conn) = listening.queue.pop_front() else {
            listening.acceptor = Some(waker.clone());
            return Poll::Pending;
        };
        let owner = listening.run.map_or(Owner::Task, Owner::Agent);
        let from = match self.tcp.conns.get_mut(&conn) {
            Some(open) => {
                open.ends[1].owner = owner;
                open.ends[1].held = true;
                open.from
            }
            None => return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into())),
        };
        Poll::Ready(Ok((conn, from)))
    }

    /// Begins to dial. End 0 is the caller's.
    pub(crate) fn dial(
        &mut self,
        machine: MachineId,
        owner: Owner,
        to: SocketAddr,
    ) -> io::Result<ConnId> {
        let source = source_address_for(machine, to.ip())?;
        self.tcp.next += 1;
        let id = self.tcp.next;
        let port = FIRST_DIAL_PORT + u16::try_from(id % DIAL_PORTS).unwrap_or_default();
        let from = SocketAddr::new(source, port);
        // An unused address behaves like a machine without power.
        let there = self
            .state
            .machine_at(to.ip(), machine)
            .unwrap_or(usize::MAX);
        let conn = Conn {
            ends: [
                End::new(machine, owner, owner.run().is_some()),
                End::new(there, Owner::Unowned, false),
            ],
            flows: [Flow::default(), Flow::default()],
            dial_state: DialState::Dialling,
            to,
            from,
            opened: self.now,
            broken: None,
            orphan: None,
            watched: false,
            keepalive_queued: false,
        };
        self.tcp.conns.insert(id, conn);
        self.at(
            self.now,
            WorldEvent::Syn {
                conn: id,
                attempt: 0,
            },
        );
        Ok(id)
    }

    pub(crate) fn dialled(&mut self, conn: ConnId, waker: &Waker) -> Poll<io::Result<()>> {
        match self.tcp.conns.get_mut(&conn) {
            None => Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
            Some(dialling) => match dialling.dial_state {
                DialState::Open => Poll::Ready(Ok(())),
                DialState::Failed(kind) => Poll::Ready(Err(kind.into())),
                DialState::Dialling => {
                    dialling.ends[0].reader = Some(waker.clone());
                    Poll::Pending
                }
            },
        }
    }

    pub(crate) fn send_syn(&mut self, id: ConnId, attempt: u32) {
        let Some(conn) = self.tcp.conns.get(&id) else {
            return;
        };
        if conn.dial_state != DialState::Dialling || !conn.ends[0].held {
            return;
        }
        let there = link(&self.state, conn, 0);
        if there.open && !self.lost(there) {
            let delay = self.delay(there.delay);
            self.at(self.now + delay, WorldEvent::SynArrives { conn: id });
        }
        match syn_wait(attempt) {
            Some(wait) => self.at(
                self.now + wait,
                WorldEvent::Syn {
                    conn: id,
                    attempt: attempt + 1,
                },
            ),
            None => self.syn_answered_with(id, Err(io::ErrorKind::TimedOut)),
        }
    }

    pub(crate) fn syn_arrives(&mut self, id: ConnId) {
        let Some(conn) = self.tcp.conns.get(&id) else {
            return;
        };
        let (machine, to) = (conn.ends[1].machine, conn.to);
        if !self
            .state
            .machines
            .get(machine)
            .is_some_and(|machine| machine.up)
        {
            return;
        }
        // A retransmitted SYN of an accepted connection only gets another SYN-ACK.
        let accepted = if conn.ends[1].owner != Owner::Unowned || conn.ends[1].held {
            true
        } else if let Some(server) = self
            .state
            .servers
            .get(&to)
            .filter(|server| !server.is_balancer)
        {
            if server.mode == Mode::QueueFull {
                return;
            }
            let accepts = server.is_port_open() && server.mode != Mode::Dropping;
            if accepts {
                self.own(id, Owner::Apiserver);
                self.apiserver_accepts(to, id);
            }
            accepts
        } else {
            let mode = self.state.servers.get(&to).map(|server| server.mode);
            if mode == Some(Mode::QueueFull) {
                return;
            }
            let refusing = mode == Some(Mode::Refusing);
            let there =
                |listening: &&mut ListenSocket| !refusing && listens_at(listening.ip, to.ip());
            match self
                .tcp
                .listeners
                .get_mut(&(machine, to.port()))
                .filter(there)
            {
                Some(listening) if listening.queue.len() >= BACKLOG => return,
                Some(listening) => {
                    listening.queue.push_back(id);
                    if let Some(waker) = listening.acceptor.take() {
                        waker.wake();
                    }
                    self.own(id, Owner::Task);
                    true
                }
                None => false,
            }
        };
        let Some(conn) = self.tcp.conns.get(&id) else {
            return;
        };
        let back = link(&self.state, conn, 1);
        if back.open && !self.lost(back) {
            let delay = self.delay(back.delay);
            self.at(
                self.now + delay,
                WorldEvent::SynAnswer { conn: id, accepted },
            );
        }
    }

    fn own(&mut self, id: ConnId, owner: Owner) {
        if let Some(conn) = self.tcp.conns.get_mut(&id) {
            conn.ends[1].owner = owner;
            conn.ends[1].held = true;
        }
    }

    pub(crate) fn syn_answered(&mut self, id: ConnId, accepted: bool) {
        self.syn_answered_with(
            id,
            if accepted {
                Ok(())
            } else {
                Err(io::ErrorKind::ConnectionRefused)
            },
        );
    }

    fn syn_answered_with(&mut self, id: ConnId, answer: Result<(), io::ErrorKind>) {
        let Some(conn) = self.tcp.conns.get_mut(&id) else {
            return;
        };
        if conn.dial_state != DialState::Dialling {
            return;
        }
        conn.dial_state = answer.map_or_else(DialState::Failed, |()| DialState::Open);
        conn.ends[0].wake();
        if !conn.ends[0].held {
            // The caller has given up.
            self.abort(id, 0);
        }
        self.remove_if_closed(id);
    }

    pub(super) fn lost(&mut self, link: Link) -> bool {
        link.loss > 0.0 && self.chance.random_bool(link.loss)
    }
}
