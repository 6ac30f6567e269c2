//! Connections that pass from one agent to its successor.
//!
//! The proxy keeps no state of TLS, so a connection is its sockets and the few bytes that were read
//! but not written yet. The kernel holds the rest, and neither remote end notices more than a pause.

use serde::{Deserialize, Serialize};

use crate::engine::Endpoint;
use crate::engine::event::History;
use crate::world::Stream;

/// The state that an agent passes to the new agent process on a restart.
#[derive(Default)]
pub struct Handover {
    pub(crate) connections: Vec<Connection>,
    /// The recent health history of each endpoint, so that a restart does not delay an eviction.
    pub(crate) histories: Vec<(Endpoint, History)>,
    /// The number of connections that could not be transferred, and were therefore reset.
    pub(crate) lost: u32,
}

/// A client connection that no task is serving, such as one paused for a handover.
pub(crate) struct Connection {
    pub(crate) client: Side,
    /// [`None`] if the client still needs an upstream. The client's `unsent` bytes are then all that
    /// it has sent.
    pub(crate) upstream: Option<(Side, Route)>,
}

/// One socket of a connection, with the state of forwarding from that socket.
pub(crate) struct Side {
    pub(crate) stream: Box<dyn Stream>,
    /// Bytes that were read from this socket, and not written to the other socket.
    pub(crate) unsent: Vec<u8>,
    pub(crate) end: Option<DirectionEnd>,
}

/// How one direction of a connection has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DirectionEnd {
    /// The source's end of stream was forwarded.
    Complete,
    ReadFailed,
    WriteFailed {
        is_broken_pipe: bool,
    },
}

/// The properties of an established connection that decide whether the proxy may reset it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Route {
    pub(crate) endpoint: Endpoint,
    pub(crate) is_http2: bool,
    /// This is a passthrough connection, and `endpoint` is its original destination.
    #[serde(rename = "is_foreign")]
    pub(crate) is_passthrough: bool,
}

impl Connection {
    /// A client without an upstream, which has sent these bytes so far.
    pub(super) fn of_client(stream: Box<dyn Stream>, sent: Vec<u8>) -> Connection {
        Connection {
            client: Side::new(stream, sent),
            upstream: None,
        }
    }

    /// The client's side, and then the upstream's side if there is one.
    pub(crate) fn sides(&self) -> impl Iterator<Item = &Side> {
        std::iter::once(&self.client).chain(self.upstream.as_ref().map(|(side, _)| side))
    }
}

impl Side {
    pub(super) fn new(stream: Box<dyn Stream>, unsent: Vec<u8>) -> Side {
        Side {
            stream,
            unsent,
            end: None,
        }
    }
}
