//! Modelled apiservers, which behave as their [`Mode`] says.
//!
//! They have no tasks: arriving data and queued events drive them, under the world's lock. A hung
//! apiserver continues its work afterwards, because a paused process loses nothing.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use rand::RngExt;

use super::etcd_checks::{EtcdChecks, Readyz};
use super::load::{INFORMER_HANDSHAKES, Load};
use super::tcp::{Owner, Piece};
use super::{Core, WorldEvent};
use crate::sim::model::state::{ConnId, HELLO_DURATION, Mode, Ms, REQUEST_DURATION, State};
use crate::sim::model::wire::{self, Frame, ServerIdentity, Verb};

/// Share of the answers of [`Mode::LateReadyz`] that are 500.
const LATE_NOT_READY_SHARE: f64 = 0.3;
/// Interval of events on a watch, in ms.
const WATCH_EVENT_INTERVAL: Ms = 2_000;
/// Duration of a long request, in ms.
const LONG_REQUEST_DURATION: Ms = 20_000;
/// Size of a last answer: more than a client that does not read can receive.
const LAST_ANSWER_BYTES: usize = 400_000;

#[derive(Debug, Default)]
pub(crate) struct Apiservers {
    served: BTreeMap<ConnId, ServedConnection>,
    watch_events_scheduled: bool,
    /// Answers postponed until the process, or its etcd, continues.
    postponed: Vec<Answer>,
    pub(super) etcd: EtcdChecks,
    loads: BTreeMap<SocketAddr, Load>,
}

#[derive(Debug)]
struct ServedConnection {
    server: SocketAddr,
    /// Received data that is not a complete record yet.
    read: Vec<u8>,
    greeted: bool,
    /// The server has sent something.
    spoke: bool,
    watches: Vec<u32>,
    /// A watch is open, possibly one without events.
    watched: bool,
    /// When the last request under way ends.
    busy_until: Ms,
    /// An upload is under way.
    uploads: bool,
    /// Bytes that have arrived and that the process has not read.
    unread: usize,
}

/// Whether a server in this mode postpones some work until the mode changes.
fn postpones_work(mode: Mode) -> bool {
    matches!(
        mode,
        Mode::Hung | Mode::EtcdFrozen | Mode::NotReading | Mode::NoDescriptors
    )
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Answer {
    conn: ConnId,
    server: SocketAddr,
    incarnation: u64,
    bytes: Vec<u8>,
}

impl Answer {
    pub(crate) fn conn(&self) -> ConnId {
        self.conn
    }
}

impl Core {
    pub(crate) fn apiserver_accepts(&mut self, server: SocketAddr, conn: ConnId) {
        let served = ServedConnection {
            server,
            read: Vec::new(),
            greeted: false,
            spoke: false,
            watches: Vec::new(),
            watched: false,
            busy_until: 0,
            uploads: false,
            unread: 0,
        };
        self.apiservers.served.insert(conn, served);
        if !std::mem::replace(&mut self.apiservers.watch_events_scheduled, true) {
            self.at(self.now + WATCH_EVENT_INTERVAL, WorldEvent::Watches);
        }
    }

    pub(crate) fn apiserver_lost(&mut self, conn: ConnId) {
        if let Some(served) = self.apiservers.served.remove(&conn)
            && served.watched
        {
            self.load(served.server).watchers -= 1;
        }
    }

    fn load(&mut self, server: SocketAddr) -> &mut Load {
        self.apiservers.loads.entry(server).or_default()
    }

    pub(crate) fn apiserver_connections(&self) -> usize {
        self.apiservers.served.len()
    }

    pub(crate) fn apiserver_receives(&mut self, conn: ConnId, bytes: &[u8]) {
        let Some(served) = self.apiservers.served.get_mut(&conn) else {
            return;
        };
        served.read.extend(bytes);
        served.unread += bytes.len();
        if let Some(server) = self.state.servers.get(&served.server) {
            self.log.arrived(conn, server.incarnation);
        }
        self.read_received(conn);
    }

    /// Reads what has arrived, unless the mode prevents it.
    fn read_received(&mut self, conn: ConnId) {
        let Some(served) = self.apiservers.served.get_mut(&conn) else {
            return;
        };
        let is_blocked = match self
            .state
            .servers
            .get(&served.server)
            .map(|server| server.mode)
        {
            Some(Mode::Hung) => true,
            Some(Mode::NotReading) => served.uploads,
            Some(Mode::NoDescriptors) => !served.spoke,
            _ => false,
        };
        if is_blocked {
            return;
        }
        let taken = std::mem::take(&mut served.unread);
        self.apiserver_took(conn, taken);
        self.serve(conn);
    }

    /// Handles all complete records.
    fn serve(&mut self, conn: ConnId) {
        loop {
            let Some(served) = self.apiservers.served.get_mut(&conn) else {
                return;
            };
            let Some(server) = self.state.servers.get(&served.server).cloned() else {
                return;
            };
            if server.mode == Mode::Hung {
                return;
            }
            let load = self.apiservers.loads.entry(served.server).or_default();
            let delay = load.delay(self.now, server.mode);
            if server.mode == Mode::NotTls && !served.read.is_empty() {
                served.read.clear();
                self.prepare(
                    conn,
                    REQUEST_DURATION,
                    b"HTTP/1.0 400 Bad Request\r\n\r\n".to_vec(),
                );
                return;
            }
            let Some((kind, content)) = wire::take_record(&mut served.read) else {
                return;
            };
            match kind {
                wire::HANDSHAKE if !served.greeted => {
                    served.greeted = true;
                    load.add_handshakes(self.now, 1);
                    let ca = match server.mode {
                        Mode::WrongCertificate => wire::UNKNOWN_CA,
                        Mode::UnsupportedCertificate => wire::UNSUPPORTED,
                        _ => server.ca,
                    };
                    let shown = ServerIdentity {
                        conn,
                        incarnation: server.incarnation,
                        ca,
                        expired: server.expired,
                    };
                    self.prepare(conn, HELLO_DURATION + delay, wire::server_hello(shown));
                }
                wire::DATA => match Frame::decode(&content) {
                    Some(Frame {
                        verb: verb @ (Verb::AnswerAndClose | Verb::AnswerAndReset),
                        ..
                    }) => self.answer_and_end(conn, verb),
                    Some(frame) => self.request(conn, frame, server.mode, delay),
                    None => {}
                },
                _ => {}
            }
        }
    }

    fn answer_and_end(&mut self, conn: ConnId, verb: Verb) {
        self.send(conn, 1, Piece::Data(vec![0; LAST_ANSWER_BYTES]));
        self.apiserver_lost(conn);
        if verb == Verb::AnswerAndReset {
            self.abort(conn, 1);
        } else {
            self.drop_end(conn, 1);
        }
    }

    fn request(&mut self, conn: ConnId, frame: Frame, mode: Mode, delay: Ms) {
        if frame.verb == Verb::Readyz
            && matches!(mode, Mode::Ready | Mode::EtcdFrozen)
            && let Some(served) = self.apiservers.served.get(&conn)
        {
            self.check_etcd(Readyz {
                server: served.server,
                conn,
                answer: Frame {
                    status: 200,
                    ..frame
                },
                check: 0,
            });
            return;
        }
        let (status, later) = if frame.verb == Verb::Readyz {
            self.readyz(mode, delay)
        } else {
            (200, delay)
        };
        if frame.verb == Verb::Watch
            && let Some(served) = self.apiservers.served.get_mut(&conn)
        {
            served.watches.push(frame.stream);
        }
        if frame.verb == Verb::Part {
            if let Some(served) = self.apiservers.served.get_mut(&conn) {
                served.uploads = true;
            }
            return;
        }
        let later = if frame.verb == Verb::Long {
            later + LONG_REQUEST_DURATION
        } else {
            later
        };
        if let Some(served) = self.apiservers.served.get_mut(&conn) {
            served.busy_until = served.busy_until.max(self.now + later);
            if matches!(frame.verb, Verb::Watch | Verb::QuietWatch) && !served.watched {
                served.watched = true;
                let load = self.apiservers.loads.entry(served.server).or_default();
                load.watchers += 1;
                load.add_handshakes(self.now, INFORMER_HANDSHAKES);
            }
            // The request that ends an upload.
            served.uploads &= frame.verb != Verb::Get;
        }
        let needs_etcd = matches!(
            frame.verb,
            Verb::Get | Verb::Lease | Verb::Watch | Verb::QuietWatch
        );
        let bytes = Frame { status, ..frame }.encode();
        if needs_etcd && mode == Mode::EtcdFrozen {
            self.apiservers.postponed.extend(self.answer(conn, bytes));
        } else {
            self.prepare(conn, REQUEST_DURATION + later, bytes);
        }
    }

    /// The status of `/readyz` and its additional delay.
    fn readyz(&mut self, mode: Mode, delay: Ms) -> (u16, Ms) {
        match mode {
            Mode::NotReady => (500, delay),
            Mode::DeniesReadyz(status) => (status, 0),
            Mode::Overloaded => (429, delay),
            Mode::LateReadyz(min, max) => {
                let status = if self.chance.random_bool(LATE_NOT_READY_SHARE) {
                    500
                } else {
                    200
                };
                (status, self.chance.random_range(min.into()..=max.into()))
            }
            _ => (200, delay),
        }
    }

    pub(super) fn prepare(&mut self, conn: ConnId, takes: Ms, bytes: Vec<u8>) {
        if let Some(answer) = self.answer(conn, bytes) {
            self.at(self.now + takes, WorldEvent::Answer(answer));
        }
    }

    fn answer(&self, conn: ConnId, bytes: Vec<u8>) -> Option<Answer> {
        let server = self.apiservers.served.get(&conn)?.server;
        let incarnation = self
            .state
            .servers
            .get(&server)
            .map_or(0, |server| server.incarnation);
        Some(Answer {
            conn,
            server,
            incarnation,
            bytes,
        })
    }

    pub(crate) fn answer_due(&mut self, answer: Answer) {
        let Some(server) = self.state.servers.get(&answer.server) else {
            return;
        };
        if server.incarnation != answer.incarnation {
            return;
        }
        match server.mode {
            Mode::Hung => self.apiservers.postponed.push(answer),
            Mode::Refusing | Mode::Gone => {}
            _ => {
                let held = self.tcp.conns.get(&answer.conn).is_some_and(|conn| {
                    conn.ends[1].owner == Owner::Apiserver && conn.ends[1].held
                });
                if held {
                    let not_tls = server.mode == Mode::NotTls;
                    if let Some(served) = self.apiservers.served.get_mut(&answer.conn) {
                        served.spoke = true;
                    }
                    self.send(answer.conn, 1, Piece::Data(answer.bytes));
                    if not_tls {
                        self.send(answer.conn, 1, Piece::Fin);
                    }
                }
            }
        }
    }

    /// Sends an event on each watch, as in a busy cluster.
    pub(crate) fn send_watch_events(&mut self) {
        let watches: Vec<(ConnId, u32, SocketAddr)> = self
            .apiservers
            .served
            .iter()
            .flat_map(|(conn, served)| {
                served
                    .watches
                    .iter()
                    .map(|stream| (*conn, *stream, served.server))
            })
            .collect();
        for (conn, stream, server) in watches {
            let serves = self
                .state
                .servers
                .get(&server)
                .is_some_and(|server| !matches!(server.mode, Mode::Hung | Mode::EtcdFrozen));
            if serves && self.tcp.conns.contains_key(&conn) {
                self.send(
                    conn,
                    1,
                    Piece::Data(
                        Frame {
                            verb: Verb::Event,
                            stream,
                            status: 200,
                        }
                        .encode(),
                    ),
                );
            }
        }
        self.apiservers.watch_events_scheduled = !self.apiservers.served.is_empty();
        if self.apiservers.watch_events_scheduled {
            self.at(self.now + WATCH_EVENT_INTERVAL, WorldEvent::Watches);
        }
    }

    /// Resets the connections of servers whose process has ended, and continues postponed work of
    /// the others.
    pub(crate) fn servers_changed(&mut self, before: &State) {
        let after = self.state.clone();
        for (addr, server) in &after.servers {
            let Some(was) = before.servers.get(addr) else {
                continue;
            };
            if was.mode != server.mode {
                let now = self.now;
                self.load(*addr).take_as_usual(now);
            }
            let ended = was.incarnation != server.incarnation
                || (matches!(server.mode, Mode::Refusing | Mode::Gone) && was.mode != server.mode);
            if ended {
                self.server_ended(*addr);
            } else if postpones_work(was.mode) && was.mode != server.mode {
                self.resume(*addr);
            }
        }
        for addr in before
            .servers
            .keys()
            .filter(|addr| !after.servers.contains_key(*addr))
        {
            self.server_ended(*addr);
        }
    }

    fn resume(&mut self, server: SocketAddr) {
        self.resume_etcd_checks(server);
        let (late, others): (Vec<Answer>, Vec<Answer>) =
            std::mem::take(&mut self.apiservers.postponed)
                .into_iter()
                .partition(|answer| answer.server == server);
        self.apiservers.postponed = others;
        for answer in late {
            self.answer_due(answer);
        }
        let waiting: Vec<ConnId> = self
            .apiservers
            .served
            .iter()
            .filter(|(_, served)| served.server == server)
            .map(|(conn, _)| *conn)
            .collect();
        for conn in waiting {
            self.read_received(conn);
        }
    }

    /// An apiserver has closed its port: it closes idle connections, and sends GOAWAY on the others
    /// while their requests continue.
    pub(crate) fn close_to_new_requests(&mut self, server: SocketAddr) {
        let open: Vec<(ConnId, bool)> = self
            .apiservers
            .served
            .iter()
            .filter(|(_, served)| served.server == server && served.spoke)
            .map(|(conn, served)| {
                (
                    *conn,
                    served.watched || served.uploads || served.busy_until > self.now,
                )
            })
            .collect();
        for (conn, under_way) in open {
            self.send(
                conn,
                1,
                Piece::Data(
                    Frame {
                        verb: Verb::NoMore,
                        stream: 0,
                        status: 0,
                    }
                    .encode(),
                ),
            );
            if !under_way {
                self.send(conn, 1, Piece::Fin);
            }
        }
    }

    /// Orderly shutdown: GOAWAY and FIN on each connection.
    pub(crate) fn shut_down(&mut self, server: SocketAddr) {
        let open = self
            .apiservers
            .served
            .iter()
            .filter(|(_, served)| served.server == server);
        let open: Vec<(ConnId, bool)> = open.map(|(conn, served)| (*conn, served.spoke)).collect();
        for (conn, spoke) in open {
            // Without a handshake there is no HTTP/2 to send GOAWAY on.
            if spoke {
                self.send(
                    conn,
                    1,
                    Piece::Data(
                        Frame {
                            verb: Verb::GoAway,
                            stream: 0,
                            status: 0,
                        }
                        .encode(),
                    ),
                );
            }
            self.send(conn, 1, Piece::Fin);
        }
    }
}
