//! What the rules remember between two events. The engine owns these values.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::engine::event::{Configured, LocalHealth};
use crate::engine::{Endpoint, Moment, NodeId, Source};

/// Endpoints that are not known although a record names them, each with the node of that record.
#[derive(Debug, Default)]
pub(crate) struct LeftOut {
    /// These found no room. They may displace endpoints that fail.
    pub(super) waiting: Vec<(NodeId, Endpoint)>,
    /// These have failed, and return only to a free place.
    pub(super) evicted: Vec<(NodeId, Endpoint)>,
}

impl LeftOut {
    pub(super) fn forget(&mut self, node: NodeId) {
        self.waiting.retain(|(other, _)| *other != node);
        self.evicted.retain(|(other, _)| *other != node);
    }
}

/// The apiserver that was emptied last.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Turn {
    pub(super) apiserver: Apiserver,
    pub(super) began: Moment,
    pub(super) pause: Duration,
}

/// All addresses of one node lead to the same apiserver.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Apiserver {
    OfNode(NodeId),
    At(Endpoint),
}

#[derive(Debug, Default)]
pub(crate) struct Moves {
    /// The operator has chosen to take clients off the load balancer, at the price of one reset.
    pub(crate) has_redirect: bool,
    /// Since when the best upstreams are ready apiservers.
    pub(super) possible_since: Option<Moment>,
    pub(super) running: BTreeMap<Endpoint, Move>,
}

impl Moves {
    pub(crate) fn next_deadline(&self) -> Option<Moment> {
        self.running.values().map(|one| one.next_order).min()
    }
}

/// The move of the connections to one endpoint.
#[derive(Debug)]
pub(super) struct Move {
    /// The connections that still have to move, as far as the engine knows.
    pub(super) left: u32,
    /// When the next connection is due. Its `MOVE_TIMEOUT` begins then.
    pub(super) turn: Moment,
    /// The time between two turns.
    pub(super) gap: Duration,
    pub(super) next_order: Moment,
}

#[derive(Debug, Default)]
pub(crate) struct OwnListeners {
    pub(super) addresses: BTreeSet<Endpoint>,
    /// Own listeners that were named as endpoints, with the source that named each of them last.
    pub(super) ignored: BTreeMap<Endpoint, Source>,
}

impl OwnListeners {
    /// Forgets the ignored listeners that the configuration named, and no longer names.
    pub(super) fn retain_configured(&mut self, all: &[Configured]) {
        self.ignored.retain(|endpoint, source| {
            source.is_discovered() || all.iter().any(|one| one.endpoint == *endpoint)
        });
    }
}

/// What was published and saved last.
#[derive(Debug, Default)]
pub(crate) struct Published {
    pub(super) health: LocalHealth,
    /// From when a changed state of this node's own apiserver may be published.
    pub(super) apiserver_due: Moment,
    /// From when changed round trips and numbers of connections may be published.
    pub(super) numbers_due: Moment,
    /// When the change is due that is being held back, if there is one.
    pub(crate) next_due: Option<Moment>,
    pub(super) cache: Option<(Moment, CacheContent)>,
}

/// The part of the peer cache that is written at once when it changes: endpoints with their nodes,
/// and the cluster's size.
pub(super) type CacheContent = (BTreeSet<(Endpoint, Option<NodeId>)>, u32);
