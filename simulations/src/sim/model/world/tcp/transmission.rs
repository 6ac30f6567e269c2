//! Transmission, loss and retransmission of data.

use super::*;

impl Core {
    /// Sends data, a FIN or a reset from the end `from`. The caller has checked that the window is
    /// open.
    pub(crate) fn send(&mut self, id: ConnId, from: usize, piece: Piece) {
        let Some(conn) = self.tcp.conns.get_mut(&id) else {
            return;
        };
        if let Piece::Data(bytes) = &piece {
            conn.flows[from].buffered += bytes.len();
            conn.flows[from].sent = self.now;
        }
        if piece == Piece::Fin {
            conn.ends[from].finished = true;
        }
        if conn.flows[from].retry.is_some() {
            conn.flows[from].queue.push_back(piece);
            return;
        }
        let (there, back) = (
            link(&self.state, conn, from),
            link(&self.state, conn, 1 - from),
        );
        let lost = there.open && self.lost(there);
        if there.open && !lost {
            self.deliver(id, from, [piece], there);
        } else if let Some(conn) = self.tcp.conns.get_mut(&id) {
            conn.flows[from].queue.push_back(piece);
        }
        // If only the way back is blocked, the data arrives but its ack does not, so the sender
        // retransmits too.
        if lost || !there.open || !back.open {
            self.retry_after(id, from, MIN_RETRANSMIT_TIMEOUT);
        }
        self.watch(id);
    }

    pub(crate) fn deliver(
        &mut self,
        id: ConnId,
        from: usize,
        pieces: impl IntoIterator<Item = Piece>,
        link: Link,
    ) {
        let delay = self.delay(link.delay);
        let Some(conn) = self.tcp.conns.get_mut(&id) else {
            return;
        };
        let flow = &mut conn.flows[from];
        flow.last = flow.last.max(self.now + delay);
        let at = flow.last;
        for piece in pieces {
            if let (Piece::Data(bytes), Some(conn)) = (&piece, self.tcp.conns.get_mut(&id)) {
                conn.flows[from].delivered += bytes.len() as u64;
            }
            self.at(
                at,
                WorldEvent::Piece {
                    conn: id,
                    from,
                    piece,
                },
            );
        }
    }

    /// Schedules a retransmission in `wait` ms.
    pub(crate) fn retry_after(&mut self, id: ConnId, from: usize, wait: Ms) {
        let Some(conn) = self.tcp.conns.get_mut(&id) else {
            return;
        };
        conn.flows[from].retry = Some(wait);
        conn.flows[from]
            .unacknowledged_since
            .get_or_insert(self.now);
        self.at(self.now + wait, WorldEvent::Retry { conn: id, from });
    }

    pub(crate) fn send_again(&mut self, id: ConnId, from: usize) {
        let Some(conn) = self.tcp.conns.get_mut(&id) else {
            return;
        };
        let Some(wait) = conn.flows[from].retry.take() else {
            return;
        };
        conn.flows[from].retransmissions += 1;
        if conn.awaits_lost_ack(1 - from) {
            conn.flows[1 - from].retransmissions += 1;
        }
        let (there, back) = (
            link(&self.state, conn, from),
            link(&self.state, conn, 1 - from),
        );
        if there.open && back.open && !self.lost(there) {
            let Some(conn) = self.tcp.conns.get_mut(&id) else {
                return;
            };
            conn.flows[from].unacknowledged_since = None;
            let pieces = std::mem::take(&mut conn.flows[from].queue);
            self.deliver(id, from, pieces, there);
            return;
        }
        let Some(conn) = self.tcp.conns.get_mut(&id) else {
            return;
        };
        let since = conn.flows[from].unacknowledged_since.unwrap_or(self.now);
        if self.now >= since + MAX_RETRANSMIT_TIME {
            conn.flows[from].queue.clear();
            self.give_up(id, from);
        } else {
            self.retry_after(id, from, (wait * 2).min(MAX_RETRANSMIT_TIMEOUT));
        }
    }

    /// A kernel gives up on a connection.
    pub(crate) fn give_up(&mut self, id: ConnId, end: usize) {
        let Some(conn) = self.tcp.conns.get_mut(&id) else {
            return;
        };
        conn.ends[end].fail(io::ErrorKind::TimedOut);
        if conn.ends[end].owner == Owner::Apiserver {
            self.apiserver_lost(id);
            self.release(id, end);
        }
        self.remove_if_closed(id);
    }

    pub(crate) fn piece_arrives(&mut self, id: ConnId, from: usize, piece: Piece) {
        let Some(conn) = self.tcp.conns.get_mut(&id) else {
            return;
        };
        let to = 1 - from;
        let end = &mut conn.ends[to];
        if !self
            .state
            .machines
            .get(end.machine)
            .is_some_and(|machine| machine.up)
        {
            self.not_acknowledged(id, from, piece);
            return;
        }
        if piece == Piece::Reset {
            let apiserver = end.owner == Owner::Apiserver;
            end.fail(io::ErrorKind::ConnectionReset);
            if self.mutator == Some(Mutator::LosesBytes) && matches!(end.owner, Owner::Agent(_)) {
                end.received.clear();
            }
            if apiserver {
                self.apiserver_lost(id);
                self.release(id, to);
            }
            self.remove_if_closed(id);
            return;
        }
        if !end.held {
            // The process has closed its end, and its kernel answers with RST.
            if let Piece::Data(_) = piece {
                self.send_reset(id, to);
            }
            end_of_flow(&mut self.tcp, id, from, &piece);
            self.remove_if_closed(id);
            return;
        }
        let owner = end.owner;
        match piece {
            Piece::Data(bytes) if owner == Owner::Apiserver => self.apiserver_receives(id, &bytes),
            Piece::Data(bytes) => {
                end.received.extend(bytes);
                if let Some(waker) = end.reader.take() {
                    waker.wake();
                }
            }
            Piece::Fin if owner == Owner::Apiserver => {
                self.apiserver_lost(id);
                self.send(id, to, Piece::Fin);
                self.release(id, to);
            }
            Piece::Fin => {
                end.eof = true;
                if let Some(waker) = end.reader.take() {
                    waker.wake();
                }
            }
            Piece::Reset => {}
        }
        self.remove_if_closed(id);
    }

    /// An apiserver has read this many bytes.
    pub(crate) fn apiserver_took(&mut self, id: ConnId, bytes: usize) {
        let Some(conn) = self.tcp.conns.get_mut(&id) else {
            return;
        };
        let flow = &mut conn.flows[0];
        flow.buffered = flow.buffered.saturating_sub(bytes);
        if flow.buffered < WINDOW {
            flow.closed = None;
            if let Some(waker) = conn.ends[0].writer.take() {
                waker.wake();
            }
        }
    }

    /// Data that arrives at a machine without power is sent again.
    pub(crate) fn not_acknowledged(&mut self, id: ConnId, from: usize, piece: Piece) {
        let Some(conn) = self
            .tcp
            .conns
            .get_mut(&id)
            .filter(|_| piece != Piece::Reset)
        else {
            return;
        };
        if conn.ends[from].held && conn.ends[from].error.is_none() {
            conn.flows[from].queue.push_back(piece);
            if conn.flows[from].retry.is_none() {
                self.retry_after(id, from, MIN_RETRANSMIT_TIMEOUT);
            }
        }
    }

    /// Sends RST, which is not retransmitted. If the RST is lost, the peer gets another when it
    /// next sends.
    pub(crate) fn send_reset(&mut self, id: ConnId, from: usize) {
        let Some(conn) = self.tcp.conns.get_mut(&id) else {
            return;
        };
        conn.flows[from].queue.clear();
        conn.flows[from].retry = None;
        let link = link(&self.state, conn, from);
        if link.open && !self.lost(link) {
            self.deliver(id, from, [Piece::Reset], link);
        }
    }

    /// Resets a connection from one end.
    pub(crate) fn abort(&mut self, id: ConnId, end: usize) {
        self.send_reset(id, end);
        if let Some(conn) = self.tcp.conns.get_mut(&id) {
            conn.ends[end].error = Some(io::ErrorKind::ConnectionReset);
        }
        self.release(id, end);
        self.remove_if_closed(id);
    }

    pub(crate) fn release(&mut self, id: ConnId, end: usize) {
        if let Some(conn) = self.tcp.conns.get_mut(&id) {
            conn.ends[end].held = false;
            conn.ends[end].received = VecDeque::new();
        }
    }

    /// Removes a connection that neither end holds.
    pub(crate) fn remove_if_closed(&mut self, id: ConnId) {
        let over = self.tcp.conns.get(&id).is_some_and(|conn| {
            conn.ends.iter().all(|end| !end.held)
                || (!conn.ends[0].held && conn.ends[1].owner == Owner::Unowned)
        });
        if over {
            self.tcp.conns.remove(&id);
        } else {
            self.schedule_keepalive(id);
        }
    }

    /// The end that is still held although the peer has closed; the peer's FIN or RST may have been
    /// lost.
    pub(crate) fn half_open(&self, id: ConnId) -> Option<usize> {
        let conn = self.tcp.conns.get(&id)?;
        (0..2).find(|end| {
            let (here, there) = (&conn.ends[*end], &conn.ends[1 - end]);
            here.held && here.error.is_none() && !there.held && there.owner != Owner::Unowned
        })
    }

    pub(crate) fn schedule_keepalive(&mut self, id: ConnId) {
        if self.half_open(id).is_none() {
            return;
        }
        let Some(conn) = self.tcp.conns.get_mut(&id) else {
            return;
        };
        if !std::mem::replace(&mut conn.keepalive_queued, true) {
            self.at(self.now + KEEPALIVE, WorldEvent::Keepalive { conn: id });
        }
    }

    /// Sends a keepalive probe, which a closed peer answers with RST.
    pub(crate) fn keepalive(&mut self, id: ConnId) {
        if let Some(conn) = self.tcp.conns.get_mut(&id) {
            conn.keepalive_queued = false;
        }
        if let Some(end) = self.half_open(id) {
            let Some(conn) = self.tcp.conns.get(&id) else {
                return;
            };
            let there = link(&self.state, conn, end);
            if there.open && !self.lost(there) {
                self.send_reset(id, 1 - end);
            }
            self.schedule_keepalive(id);
        }
    }
}

/// Data sent to a closed end no longer takes up window space.
pub(crate) fn end_of_flow(tcp: &mut Tcp, id: ConnId, from: usize, piece: &Piece) {
    if let (Some(conn), Piece::Data(bytes)) = (tcp.conns.get_mut(&id), piece) {
        conn.flows[from].buffered = conn.flows[from].buffered.saturating_sub(bytes.len());
    }
}
