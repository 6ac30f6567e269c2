//! A hash of everything that happens in a run, in order.
//!
//! It covers events and effects of all engines, all datagrams, the course of each client's
//! connection, and each change of the world, with their virtual times. It does not cover real
//! times, task ids or pointers, so two runs of one binary with one seed have the same hash.

use std::fmt::Write as _;
use std::io::{self, Write};
use std::net::SocketAddr;

use prismesh::internal::engine::{Effect, Event};
use sha2::{Digest, Sha256};

use super::log::ClientConn;
use super::state::{Ms, RunId};

#[derive(Debug, Default)]
pub(crate) struct Trace {
    hash: Sha256,
    scratch: String,
    pub(crate) steps: u64,
    /// The time of the last engine event, and the number of events at that time.
    pub(crate) at_once: (Ms, u64),
}

impl Trace {
    pub(crate) fn step(&mut self, now: Ms, run: RunId, event: &Event, effects: &[Effect]) {
        self.steps += 1;
        self.at_once = if self.at_once.0 == now {
            (now, self.at_once.1 + 1)
        } else {
            (now, 1)
        };
        self.number(now);
        self.number(run);
        self.scratch.clear();
        let _ = write!(self.scratch, "{event:?}{effects:?}");
        self.hash.update(&self.scratch);
    }

    pub(crate) fn datagram(&mut self, now: Ms, from: SocketAddr, to: SocketAddr, bytes: &[u8]) {
        self.number(now);
        let _ = write!(HashWriter(&mut self.hash), "{from}>{to}");
        self.hash.update(bytes);
    }

    pub(crate) fn client(&mut self, now: Ms, number: usize, client: &ClientConn) {
        self.number(now);
        let _ = write!(
            HashWriter(&mut self.hash),
            "client {number} of {}: {:?}",
            client.node,
            client.kind
        );
        for at in [
            Some(client.opened),
            client.hello,
            client.first_byte,
            client.upstream,
            client.ended.map(|(at, _)| at),
        ] {
            self.number(at.unwrap_or(Ms::MAX));
        }
        self.number(client.ended.map_or(u64::MAX, |(_, end)| end as u64));
    }

    pub(crate) fn changed(&mut self, now: Ms) {
        self.number(now);
        self.hash.update(b"changed");
    }

    fn number(&mut self, number: u64) {
        self.hash.update(number.to_be_bytes());
    }

    pub(crate) fn digest(&self) -> String {
        let mut text = String::new();
        for byte in &self.hash.clone().finalize()[..16] {
            let _ = write!(text, "{byte:02x}");
        }
        text
    }
}

/// Formats into a hash without allocating a string.
struct HashWriter<'a>(&'a mut Sha256);

impl Write for HashWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::model::log::{ClientEnd, ClientKind};

    #[test]
    fn the_hash_covers_the_course_of_client_connections() {
        let client = ClientConn {
            awaits_answer: false,
            node: 1,
            kind: ClientKind::Fresh,
            opened: 5,
            hello: Some(6),
            first_byte: Some(8),
            upstream: Some(3),
            ended: Some((9, ClientEnd::Done)),
            agent_ended: None,
            transfer: None,
        };
        let hash = |now, client: &ClientConn| {
            let mut trace = Trace::default();
            trace.client(now, 0, client);
            trace.digest()
        };
        let changes: [fn(&mut ClientConn); 4] = [
            |client| client.first_byte = Some(7),
            |client| client.upstream = Some(4),
            |client| client.ended = Some((10, ClientEnd::Done)),
            |client| client.ended = Some((9, ClientEnd::Reset)),
        ];
        assert_ne!(hash(9, &client), hash(10, &client), "a later time");
        for change in changes {
            let mut other = client.clone();
            change(&mut other);
            assert_ne!(hash(9, &client), hash(9, &other), "{other:?}");
        }
    }
}
