//! Calls by programs on their sockets, and events from outside that end connections.

use std::time::Duration;

use super::*;

/// Socket calls made by simulated programs.
impl Core {
    pub(crate) fn read(
        &mut self,
        id: ConnId,
        end: usize,
        cx: &mut Context<'_>,
        buffer: &mut tokio::io::ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Some(conn) = self.tcp.conns.get_mut(&id) else {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        };
        let socket = &mut conn.ends[end];
        if socket.received.is_empty() {
            if socket.eof || (socket.error_reported && socket.error.is_some()) {
                return Poll::Ready(Ok(()));
            }
            if let Some(error) = socket.take_error() {
                return Poll::Ready(Err(error.into()));
            }
            socket.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let (front, _) = socket.received.as_slices();
        let count = front.len().min(buffer.remaining());
        buffer.put_slice(&front[..count]);
        socket.received.drain(..count);
        let flow = &mut conn.flows[1 - end];
        let was_full = flow.buffered >= WINDOW;
        flow.buffered = flow.buffered.saturating_sub(count);
        if flow.buffered < WINDOW {
            flow.closed = None;
        }
        if was_full
            && flow.buffered < WINDOW
            && let Some(waker) = conn.ends[1 - end].writer.take()
        {
            waker.wake();
        }
        Poll::Ready(Ok(()))
    }

    pub(crate) fn write(
        &mut self,
        id: ConnId,
        end: usize,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let Some(conn) = self.tcp.conns.get_mut(&id) else {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        };
        let socket = &mut conn.ends[end];
        if let Some(error) = socket.take_error() {
            return Poll::Ready(Err(error.into()));
        }
        if socket.finished {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let capacity = WINDOW.saturating_sub(conn.flows[end].buffered);
        if capacity == 0 {
            conn.flows[end].closed.get_or_insert(self.now);
            socket.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let count = bytes.len().min(capacity);
        self.send(id, end, Piece::Data(bytes[..count].to_vec()));
        Poll::Ready(Ok(count))
    }

    pub(crate) fn shut(&mut self, id: ConnId, end: usize) {
        let finished = self
            .tcp
            .conns
            .get(&id)
            .is_none_or(|conn| conn.ends[end].finished || conn.ends[end].error.is_some());
        if !finished {
            self.send(id, end, Piece::Fin);
        }
    }

    /// The agent process that currently owns this end of the connection, if any.
    pub(crate) fn holder(&self, id: ConnId, end: usize) -> Option<RunId> {
        self.tcp.conns.get(&id)?.ends[end].owner.run()
    }

    /// What the kernel knows of the peer (`TCP_INFO`).
    pub(crate) fn peer(&self, id: ConnId, end: usize) -> Option<AckState> {
        let conn = self.tcp.conns.get(&id)?;
        let flow = &conn.flows[end];
        let is_unsent = flow.retry.is_some() || flow.closed.is_some();
        Some(AckState {
            has_unacknowledged: is_unsent || conn.awaits_lost_ack(end),
            acknowledged_bytes: flow.delivered,
            retransmissions: flow.retransmissions,
            round_trip: self.round_trip(conn),
            remote_end: Core::remote_end(conn, end),
        })
    }

    fn remote_end(conn: &Conn, end: usize) -> RemoteEnd {
        let this = &conn.ends[end];
        let is_over = this.eof && this.finished && conn.flows[end].retry.is_none();
        match this.remote_end() {
            RemoteEnd::Closed if is_over => RemoteEnd::Gone,
            remote_end => remote_end,
        }
    }

    fn round_trip(&self, conn: &Conn) -> Duration {
        let [one, other] = [0, 1].map(|end| {
            self.state
                .link(
                    conn.ends[end].machine,
                    conn.ends[1 - end].machine,
                    Traffic::Api,
                )
                .delay
        });
        Duration::from_millis(u64::from(one) + u64::from(other))
    }

    pub(crate) fn reset_on_drop(&mut self, id: ConnId, end: usize) {
        if let Some(conn) = self.tcp.conns.get_mut(&id) {
            conn.ends[end].reset_on_drop = true;
        }
    }

    /// A task drops its end.
    pub(crate) fn drop_end(&mut self, id: ConnId, end: usize) {
        let Some(conn) = self.tcp.conns.get(&id) else {
            return;
        };
        let socket = &conn.ends[end];
        let resets_client =
            socket.reset_on_drop && end == 1 && matches!(socket.owner, Owner::Agent(_));
        if resets_client && self.mutator == Some(Mutator::NeverResets) {
            return;
        }
        if conn.dial_state == DialState::Dialling || socket.error.is_some() {
            self.release(id, end);
        } else if socket.reset_on_drop || !socket.received.is_empty() {
            // Linux also sends RST if a socket is closed with unread data.
            self.abort(id, end);
        } else {
            self.shut(id, end);
            self.release(id, end);
        }
        self.remove_if_closed(id);
    }
}

/// External events that end connections: broken paths, power loss and process exits.
impl Core {
    /// Starts checks of a connection whose path is broken or whose peer has lost its state.
    pub(crate) fn watch(&mut self, id: ConnId) {
        let Some(conn) = self.tcp.conns.get_mut(&id) else {
            return;
        };
        let broken = conn.dial_state == DialState::Open
            && !(link(&self.state, conn, 0).open && link(&self.state, conn, 1).open);
        // A connection is an orphan if one end has lost its state and the other does not know:
        // after a reboot, or if an RST was lost.
        let dead = |end: usize| !conn.ends[end].held && conn.ends[end].error.is_some();
        let waits = |end: usize| conn.ends[end].held && conn.ends[end].error.is_none();
        let orphan = conn.dial_state == DialState::Open
            && !broken
            && ((dead(0) && waits(1)) || (dead(1) && waits(0)));
        conn.broken = broken.then(|| conn.broken.unwrap_or(self.now));
        conn.orphan = orphan.then(|| conn.orphan.unwrap_or(self.now));
        if !broken && !orphan {
            return;
        }
        if !std::mem::replace(&mut conn.watched, true) {
            self.at(self.now + CHECK_INTERVAL, WorldEvent::Check { conn: id });
        }
    }

    pub(crate) fn check_broken(&mut self, id: ConnId) {
        let Some(conn) = self.tcp.conns.get_mut(&id) else {
            return;
        };
        conn.watched = false;
        self.watch(id);
        let Some(conn) = self.tcp.conns.get(&id) else {
            return;
        };
        if conn
            .orphan
            .is_some_and(|since| self.now >= since + KEEPALIVE)
        {
            let dead = usize::from(conn.ends[0].held);
            self.send_reset(id, dead);
            return;
        }
        let Some(since) = conn.broken else { return };
        for end in 0..2 {
            let timeout = match self.tcp.conns.get(&id) {
                // Keepalives time out only on an idle connection. With unacknowledged data, the
                // retransmission timeout applies instead; see `send_again`.
                Some(Conn { ends, flows, .. })
                    if ends[end].upstream_side
                        && ends[end].held
                        && flows[end].unacknowledged_since.is_none()
                        && flows[end].closed.is_none() =>
                {
                    KEEPALIVE_TIMEOUT
                }
                Some(_) => MAX_RETRANSMIT_TIME,
                None => return,
            };
            if self.now >= since + timeout {
                self.give_up(id, end);
            }
        }
        // Neither end waits any more.
        let forgotten = self.tcp.conns.get(&id).is_some_and(|conn| {
            self.now >= since + MAX_RETRANSMIT_TIME
                || conn.ends.iter().all(|end| !end.held || end.error.is_some())
        });
        if forgotten {
            self.remove_if_closed(id);
        }
    }

    pub(crate) fn links_changed(&mut self) {
        for id in self.tcp.conns.keys().copied().collect::<Vec<_>>() {
            self.watch(id);
        }
    }

    /// A machine loses power. Its connections vanish without a packet.
    pub(crate) fn machine_lost(&mut self, machine: MachineId) {
        let runs: Vec<RunId> = self
            .runs
            .iter()
            .filter(|(_, run)| run.machine == machine && run.alive)
            .map(|(id, _)| *id)
            .collect();
        for id in self.tcp.conns.keys().copied().collect::<Vec<_>>() {
            let mut apiserver = false;
            if let Some(conn) = self.tcp.conns.get_mut(&id) {
                for end in conn.ends.iter_mut().filter(|end| end.machine == machine) {
                    apiserver |= end.owner == Owner::Apiserver;
                    end.fail(io::ErrorKind::ConnectionReset);
                    end.received.clear();
                    end.held = false;
                }
                for end in 0..2 {
                    if conn.ends[end].machine == machine {
                        conn.flows[end].queue.clear();
                        conn.flows[end].retry = None;
                    }
                }
            }
            if apiserver {
                self.apiserver_lost(id);
            }
            self.remove_if_closed(id);
        }
        // Remove only the listeners of agents. The load balancer's listener stays, so that it
        // accepts again as soon as its machine has power.
        let stays = |at: MachineId, socket: &ListenSocket| at != machine || socket.run.is_none();
        self.tcp
            .listeners
            .retain(|(at, _), socket| stays(*at, socket));
        for run in runs {
            self.end_run(run);
        }
    }

    /// Models a handover: transfers the persistent listeners and the open connections of one agent
    /// process to another.
    pub(crate) fn pass_sockets(&mut self, from: RunId, to: RunId) {
        for conn in self.tcp.conns.values_mut() {
            let passes = |end: &&mut End| end.held && end.owner == Owner::Agent(from);
            for end in conn.ends.iter_mut().filter(passes) {
                end.owner = Owner::Agent(to);
            }
        }
        for listening in self.tcp.listeners.values_mut() {
            if listening.is_kept && listening.run == Some(from) {
                listening.run = Some(to);
            }
        }
    }

    /// A process has ended, and its kernel resets its connections.
    pub(crate) fn tcp_run_ended(&mut self, run: RunId) {
        for id in self.tcp.conns.keys().copied().collect::<Vec<_>>() {
            for end in 0..2 {
                let owned = self.tcp.conns.get(&id).is_some_and(|conn| {
                    conn.ends[end].owner.run() == Some(run) && conn.ends[end].held
                });
                if owned {
                    if let Some(conn) = self.tcp.conns.get_mut(&id) {
                        conn.ends[end].fail(io::ErrorKind::ConnectionReset);
                        conn.ends[end].received.clear();
                    }
                    self.abort(id, end);
                }
            }
        }
        let closed: Vec<(MachineId, u16)> = self
            .tcp
            .listeners
            .iter()
            .filter(|(_, listening)| listening.run == Some(run))
            .map(|(at, _)| *at)
            .collect();
        for (machine, port) in closed {
            self.unlisten(machine, port);
        }
    }

    /// The process of an apiserver or of the load balancer has ended, and its kernel resets its
    /// connections.
    pub(crate) fn server_ended(&mut self, server: SocketAddr) {
        for id in self.tcp.conns.keys().copied().collect::<Vec<_>>() {
            let owned = self.tcp.conns.get(&id).is_some_and(|conn| {
                conn.to == server
                    && matches!(conn.ends[1].owner, Owner::Apiserver | Owner::Task)
                    && conn.ends[1].held
            });
            if owned {
                self.apiserver_lost(id);
                if let Some(conn) = self.tcp.conns.get_mut(&id) {
                    conn.ends[1].fail(io::ErrorKind::ConnectionReset);
                }
                self.abort(id, 1);
            }
        }
    }
}
