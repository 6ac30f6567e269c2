//! Open connections that a restarting agent passes to the new agent process.
//!
//! The proxy keeps no TLS state, so it passes only the sockets and the bytes that it has read but
//! not yet written. The client and the apiserver notice only a pause.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::engine::Endpoint;
use crate::engine::event::History;
use crate::world::Stream;

/// The state that an agent passes to the new agent process on a restart.
#[derive(Default)]
pub struct Handover {
    pub(crate) connections: Vec<ClientConnection>,
    /// Each endpoint's recent health history, so that a restart does not delay a failover.
    pub(crate) histories: Vec<(Endpoint, History)>,
    /// The number of connections that could not be transferred, and were therefore reset.
    pub(crate) lost: u32,
}

/// A client connection that no task is serving: just accepted, or paused for an agent restart.
pub(crate) struct ClientConnection {
    pub(crate) client: Side,
    /// [`None`] if no upstream has been chosen yet. In that case, `client.unsent` holds everything
    /// that the client has sent.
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
    /// The sender closed its side, and the proxy has forwarded all its bytes.
    Complete,
    ReadFailed,
    WriteFailed {
        is_broken_pipe: bool,
    },
}

/// The properties of an established connection that decide whether the proxy may reset it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Route {
    pub(crate) endpoint: Endpoint,
    pub(crate) is_http2: bool,
    /// The length of the ClientHello; [`None`] if unknown.
    pub(crate) hello_bytes: Option<usize>,
    /// The connection was redirected to the proxy but is not meant for this cluster. `endpoint` is
    /// then the address that the client dialled.
    pub(crate) is_passthrough: bool,
    /// The upstreams that were available when the connection was opened; [`None`] if unknown.
    pub(crate) available: Option<Vec<Endpoint>>,
    /// How long previous agent processes have forwarded the connection.
    pub(crate) inherited_age: Duration,
}

impl ClientConnection {
    /// A connection that has no upstream yet. `sent` is what the client has sent so far.
    pub(super) fn of_client(stream: Box<dyn Stream>, sent: Vec<u8>) -> ClientConnection {
        ClientConnection {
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
