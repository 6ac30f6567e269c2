//! Modelled apiservers, which behave as their [`Mode`] says.
//!
//! They have no tasks: arriving data and queued events drive them, under the world's lock. When a
//! hang ends, the apiserver handles the requests that arrived meanwhile, as a paused process would.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use rand::RngExt;

use super::etcd_checks::{EtcdChecks, Readyz};
use super::load::{HANDSHAKE_WORK, Load, PING_DELAY_PERCENT, REQUEST_WORK, WATCH_WORK};
use super::tcp::Piece;
use super::{Core, WorldEvent};
use crate::sim::model::log::{Checks, ClientKind};
use crate::sim::model::mutator::Mutator;
use crate::sim::model::state::{ConnId, MachineId, Mode, Ms, Phase, Server, State};
use crate::sim::model::wire::{self, Frame, Sender, ServerIdentity, Verb};

/// The least time for any answer, in ms.
const MIN_ANSWER_TIME: Ms = 1;
/// Interval of events on a watch, in ms.
const WATCH_EVENT_INTERVAL: Ms = 2_000;
/// Interval of bookmarks on a watch, in ms (`defaultBookmarkFrequency` in k8s.io/apiserver's
/// pkg/storage/cacher/cacher.go).
const BOOKMARK_INTERVAL: Ms = 60_000;
/// An apiserver closes a connection that has had no request for this long, in ms. Pings do not count.
const IDLE_TIMEOUT: Ms = 90_000;

#[derive(Debug, Default)]
pub(crate) struct Apiservers {
    served: BTreeMap<ConnId, ServedConnection>,
    has_watch_timer: bool,
    /// Answers postponed until the process, or its etcd, continues.
    postponed: Vec<Answer>,
    pub(super) etcd: EtcdChecks,
    loads: BTreeMap<SocketAddr, Load>,
    /// One apiserver's even share of the work of all clients. It is the same with and without
    /// prismesh, so that both runs have the same hardware.
    even_share: f64,
    /// The additional work in each second that the kubelets of these nodes cause.
    heavy: BTreeMap<MachineId, f64>,
}

#[derive(Debug)]
struct ServedConnection {
    server: SocketAddr,
    /// Received data that is not a complete TLS record yet.
    read: Vec<u8>,
    /// Bytes that have arrived and that the process has not read.
    unread: usize,
    /// The client or agent that opened the connection; [`None`] until its ClientHello arrives.
    sender: Option<Sender>,
    /// The server has sent its handshake.
    has_spoken: bool,
    has_watch: bool,
    /// What its watches and requests add to the apiserver's load in each second.
    work: f64,
    /// The number of its watches that are not quiet.
    busy_watches: u16,
    /// When the connection was accepted, or had its last request.
    used: Ms,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Answer {
    conn: ConnId,
    bytes: Vec<u8>,
}

impl Core {
    /// Sets the load to which [`Mode::Capacity`] refers: the cluster's clients with a watch, and its
    /// requests per second on new connections.
    pub(crate) fn expect_clients(&mut self, watchers: usize, request_rate: f64) {
        let apiservers = self.state.apiservers().count() as f64;
        self.apiservers.even_share = Load::of_clients(watchers, request_rate) / apiservers;
    }

    pub(crate) fn apiserver_accepts(&mut self, server: SocketAddr, conn: ConnId) {
        let served = ServedConnection {
            server,
            read: Vec::new(),
            unread: 0,
            sender: None,
            has_spoken: false,
            has_watch: false,
            work: 0.0,
            busy_watches: 0,
            used: self.now,
        };
        self.apiservers.served.insert(conn, served);
        if !self.apiservers.has_watch_timer {
            self.apiservers.has_watch_timer = true;
            self.at(self.now + WATCH_EVENT_INTERVAL, WorldEvent::Watches);
        }
    }

    pub(crate) fn apiserver_lost(&mut self, conn: ConnId) {
        if let Some(served) = self.apiservers.served.remove(&conn)
            && served.has_watch
        {
            let now = self.now;
            self.load(served.server).remove_client(now, served.work);
        }
    }

    /// Lets the kubelets of these nodes cause this percentage of an even share in addition.
    pub(crate) fn set_heavy_clients(&mut self, nodes: &BTreeSet<MachineId>, percent: u32) {
        let work = self.apiservers.even_share * f64::from(percent) / 100.0;
        let heavy = nodes.iter().map(|node| (*node, work));
        self.apiservers.heavy.extend(heavy);
        for conn in Vec::from_iter(self.apiservers.served.keys().copied()) {
            self.update_work(conn);
        }
    }

    fn update_work(&mut self, conn: ConnId) {
        let Some(served) = self.apiservers.served.get_mut(&conn) else {
            return;
        };
        let (true, Some(Sender::Client(index))) = (served.has_watch, served.sender) else {
            return;
        };
        let client = &self.log.clients[self.log.connections[index].client];
        let heavy = self.apiservers.heavy.get(&client.node);
        let work = 1.0
            + heavy
                .filter(|_| client.kind == ClientKind::Kubelet)
                .unwrap_or(&0.0);
        let before = std::mem::replace(&mut served.work, work);
        let load = self.apiservers.loads.entry(served.server).or_default();
        load.add_client(self.now, work - before);
    }

    /// The seconds of CPU that an apiserver has needed so far, and the cores that it may use. An even
    /// share of the clients' work takes one core.
    pub(crate) fn apiserver_cpu(&mut self, server: SocketAddr) -> (f64, Option<f64>) {
        let (now, core) = (self.now, self.apiservers.even_share);
        let (done, capacity) = self.load(server).done_and_capacity(now);
        (done / core, capacity.map(|capacity| capacity / core))
    }

    fn load(&mut self, server: SocketAddr) -> &mut Load {
        self.apiservers.loads.entry(server).or_default()
    }

    fn connections_of(&self, server: SocketAddr) -> Vec<ConnId> {
        let all = self.apiservers.served.iter();
        let own = all.filter(|(_, served)| served.server == server);
        own.map(|(conn, _)| *conn).collect()
    }

    pub(crate) fn apiserver_receives(&mut self, conn: ConnId, bytes: &[u8]) {
        if let Some(served) = self.apiservers.served.get_mut(&conn) {
            served.read.extend(bytes);
            served.unread += bytes.len();
            self.serve(conn);
        }
    }

    /// Handles all complete records, unless the process hangs.
    fn serve(&mut self, conn: ConnId) {
        while let Some(served) = self.apiservers.served.get_mut(&conn) {
            let (addr, server) = (served.server, self.state.servers[&served.server]);
            if server.mode == Mode::Hung {
                return;
            }
            let taken = std::mem::take(&mut served.unread);
            let record = wire::take_record(&mut served.read);
            self.apiserver_took(conn, taken);
            match record {
                Some((wire::HANDSHAKE, content)) => self.greet(conn, addr, server, &content),
                Some((wire::FORMALITY, _)) => {}
                Some((_, content)) => {
                    let frame = Frame::decode(&content).expect("the bytes that a client has sent");
                    self.request(conn, addr, server, frame);
                }
                None => return,
            }
        }
    }

    /// The additional time for a step that needs little CPU, in ms.
    fn answer_delay(&mut self, addr: SocketAddr, mode: Mode) -> Ms {
        let now = self.now;
        match mode {
            Mode::Slow(ms) => ms.into(),
            Mode::Overloaded => 300,
            Mode::Starved => self.chance.random_range(500..=1_500),
            Mode::Capacity(_) => self.load(addr).delay(now) * PING_DELAY_PERCENT / 100,
            _ => 0,
        }
    }

    fn greet(&mut self, conn: ConnId, addr: SocketAddr, server: Server, hello: &[u8]) {
        let is_relayed = self.relay_of(conn).is_some();
        let (sender, now) = (wire::sender(hello), self.now);
        match sender {
            Some(Sender::Agent(node)) => self.checks(node, conn, server).handshakes.push(now),
            Some(Sender::Client(index)) if server.mode.is_stranger() && !is_relayed => {
                self.log.connections[index].strangers.push(server.machine);
            }
            _ => {}
        }
        if let Some(served) = self.apiservers.served.get_mut(&conn) {
            served.sender = sender;
        }
        let answer = if server.mode == Mode::NotTls {
            b"HTTP/1.0 400 Bad Request\r\n\r\n".to_vec()
        } else {
            wire::server_hello(ServerIdentity {
                machine: server.machine,
                is_trusted: server.mode != Mode::WrongCertificate,
                is_relayed,
            })
        };
        let delay = self.answer_delay(addr, server.mode);
        self.load(addr).add_work(now, HANDSHAKE_WORK);
        self.prepare(conn, 1 + delay, answer);
    }

    /// The load balancer's machine, if the connection comes from there.
    fn relay_of(&self, conn: ConnId) -> Option<MachineId> {
        let peer = self.tcp.conns.get(&conn)?.ends[0].machine;
        Some(self.state.balancer()?.machine).filter(|balancer| *balancer == peer)
    }

    /// The log of this node's health checks of an endpoint. Checks through the load balancer count
    /// for the load balancer, not for the apiserver behind it.
    fn checks(&mut self, node: MachineId, conn: ConnId, server: Server) -> &mut Checks {
        let endpoint = self.relay_of(conn).unwrap_or(server.machine);
        self.log.checks.entry((node, endpoint)).or_default()
    }

    fn request(&mut self, conn: ConnId, addr: SocketAddr, server: Server, frame: Frame) {
        let (now, mode) = (self.now, server.mode);
        let Some(served) = self.apiservers.served.get_mut(&conn) else {
            return;
        };
        let sender = served.sender;
        if frame.verb != Verb::Ping {
            served.used = now;
        }
        if frame.verb == Verb::Watch {
            served.has_watch = true;
            served.busy_watches = frame.status;
            self.update_work(conn);
            let further = f64::from(frame.status.saturating_sub(1));
            self.load(addr).add_work(now, further * WATCH_WORK);
        }
        if matches!(frame.verb, Verb::Watch | Verb::Get) {
            self.load(addr).add_work(now, REQUEST_WORK);
        }
        if let (Some(Sender::Agent(node)), Verb::Ping) = (sender, frame.verb) {
            self.checks(node, conn, server).pings.push(now);
        }
        let delay = match mode {
            Mode::Capacity(_) if frame.verb != Verb::Ping => self.load(addr).delay(now),
            _ => self.answer_delay(addr, mode),
        };
        let failed_check = match (frame.verb, server.phase) {
            (Verb::Readyz, Phase::Stopping) => wire::SHUTDOWN_FAILED,
            (Verb::Readyz, Phase::Starting) => wire::INFORMER_SYNC_FAILED,
            _ => 0,
        };
        let answer = |code: u16| Frame {
            status: code | failed_check,
            ..frame
        };
        match (frame.verb, mode) {
            (Verb::AnswerAndClose | Verb::AnswerAndReset, _) => {
                self.send(conn, 1, Piece::Data(wire::LARGE_ANSWER.clone()));
                self.apiserver_lost(conn);
                if frame.verb == Verb::AnswerAndReset {
                    self.abort(conn, 1);
                } else {
                    self.drop_end(conn, 1);
                }
            }
            (Verb::Readyz | Verb::Get | Verb::Lease, Mode::Stuck) => {
                let bytes = answer(200).encode();
                self.apiservers.postponed.push(Answer { conn, bytes });
            }
            (Verb::Readyz, _) if mode == Mode::Ready || server.lacks_etcd() => {
                self.check_etcd(Readyz {
                    server: addr,
                    conn,
                    answer: answer(200),
                    check: 0,
                });
            }
            (Verb::Readyz, Mode::NotReady) => self.prepare(conn, delay, answer(500).encode()),
            (Verb::Readyz, Mode::Overloaded) => self.prepare(conn, delay, answer(429).encode()),
            (Verb::Readyz | Verb::Ping, _) => self.prepare(conn, delay, answer(200).encode()),
            (_, Mode::Unauthorized) => self.go_away(conn),
            _ if server.lacks_etcd() => {
                let bytes = answer(200).encode();
                self.apiservers.postponed.push(Answer { conn, bytes });
            }
            (_, Mode::Starved) => self.prepare(conn, 8 * delay, answer(200).encode()),
            _ => self.prepare(conn, delay, answer(200).encode()),
        }
    }

    /// Sends an answer after this additional time.
    pub(super) fn prepare(&mut self, conn: ConnId, delay: Ms, bytes: Vec<u8>) {
        let due = self.now + MIN_ANSWER_TIME + delay;
        self.at(due, WorldEvent::Answer(Answer { conn, bytes }));
    }

    pub(crate) fn answer_due(&mut self, answer: Answer) {
        let Some(served) = self.apiservers.served.get_mut(&answer.conn) else {
            return;
        };
        if self.state.servers[&served.server].mode == Mode::Hung {
            self.apiservers.postponed.push(answer);
        } else {
            served.has_spoken = true;
            self.send(answer.conn, 1, Piece::Data(answer.bytes));
        }
    }

    /// Sends an event on each connection whose watches are not quiet, as in a busy cluster. An
    /// apiserver without etcd sends only bookmarks.
    pub(crate) fn send_watch_events(&mut self) {
        let mut due = Vec::new();
        for (conn, served) in &self.apiservers.served {
            let server = self.state.servers[&served.server];
            if served.busy_watches == 0 || server.mode == Mode::Hung {
                continue;
            }
            // The watches have begun at different times, so their bookmarks are evenly spread.
            let bookmark_gap = BOOKMARK_INTERVAL.div_ceil(served.busy_watches.into());
            if !server.lacks_etcd() {
                due.push((*conn, Verb::Event));
            } else if self.now % bookmark_gap < WATCH_EVENT_INTERVAL {
                due.push((*conn, Verb::Bookmark));
            }
        }
        for (conn, verb) in due {
            self.send(conn, 1, Piece::Data(Frame::ask(verb, 1).encode()));
        }
        self.at(self.now + WATCH_EVENT_INTERVAL, WorldEvent::Watches);
    }

    pub(crate) fn close_idle_connections(&mut self) {
        let is_idle = |served: &ServedConnection| {
            !served.has_watch
                && served.used + IDLE_TIMEOUT <= self.now
                && self.state.servers[&served.server].mode != Mode::Hung
        };
        let all = self.apiservers.served.iter();
        let idle = all.filter(|(_, served)| is_idle(served));
        for conn in idle.map(|(conn, _)| *conn).collect::<Vec<_>>() {
            self.go_away(conn);
        }
    }

    /// Resets the connections of servers whose process has ended, and continues postponed work of
    /// the others.
    pub(crate) fn servers_changed(&mut self, before: &State) {
        let (after, now) = (self.state.clone(), self.now);
        let is_stalled = |server: &Server| server.mode == Mode::Stuck || server.lacks_etcd();
        for (addr, server) in &after.servers {
            let was = before.servers[addr];
            if was == *server {
                continue;
            }
            let capacity = match server.mode {
                // A capacity of zero would make the delay undefined.
                Mode::Capacity(percent) => {
                    Some(self.apiservers.even_share * f64::from(percent.max(1)) / 100.0)
                }
                _ => None,
            };
            self.load(*addr).set_capacity(now, capacity);
            let is_mutated =
                self.mutator == Some(Mutator::ResetsEarly) && server.mode == Mode::Hung;
            if was.incarnation != server.incarnation || is_mutated {
                self.server_ended(*addr);
            } else if was.mode == Mode::Hung || is_stalled(&was) && !is_stalled(server) {
                self.resume(*addr);
            }
        }
    }

    fn resume(&mut self, server: SocketAddr) {
        if !self.state.servers[&server].lacks_etcd() {
            self.resume_etcd_checks(server);
        }
        let connections = self.connections_of(server);
        let is_own = |answer: &mut Answer| connections.binary_search(&answer.conn).is_ok();
        let late: Vec<Answer> = self.apiservers.postponed.extract_if(.., is_own).collect();
        for answer in late {
            self.answer_due(answer);
        }
        for conn in connections {
            self.serve(conn);
        }
    }

    /// Sends GOAWAY on each connection. Watches continue after [`Verb::NoMore`], and end with
    /// [`Verb::GoAway`].
    pub(crate) fn announce_shutdown(&mut self, server: SocketAddr, verb: Verb) {
        for conn in self.connections_of(server) {
            let served = &self.apiservers.served[&conn];
            if served.has_watch && verb == Verb::NoMore {
                self.send(conn, 1, Piece::Data(Frame::ask(verb, 0).encode()));
            } else {
                self.go_away(conn);
            }
        }
    }

    /// Closes a connection gracefully.
    fn go_away(&mut self, conn: ConnId) {
        // Without a handshake there is no HTTP/2 to send GOAWAY on.
        if self.apiservers.served[&conn].has_spoken {
            self.send(conn, 1, Piece::Data(Frame::ask(Verb::GoAway, 0).encode()));
        }
        self.apiserver_lost(conn);
        self.drop_end(conn, 1);
    }
}
