//! A deliberate defect of simulated agents.

use prismesh::internal::engine::Moment;
use prismesh::internal::engine::event::{Effect, Event};

use super::gossip_mutation::{GossipMutator, MutatedNode};
use crate::sim::model::world::tcp::SocketDefect;

/// Changes what passes between an agent and its engine.
pub(crate) trait Mutator: Send {
    /// The events that the engine gets instead.
    fn event(&mut self, _now: Moment, event: Event) -> Vec<Event> {
        vec![event]
    }

    /// The effects that the agent gets instead.
    fn effects(&mut self, _now: Moment, effects: Vec<Effect>) -> Vec<Effect> {
        effects
    }

    /// When the mutator must be called even if there is no event.
    fn due(&self) -> Option<Moment> {
        None
    }
}

/// A deliberate defect of agents.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mutation {
    pub(crate) name: &'static str,
    /// The invariant that must detect it; 0: any other check, such as an expectation of the
    /// scenario.
    pub(crate) invariant: u8,
    /// A scenario and a seed that reveal the defect.
    pub(crate) revealed_by: (&'static str, u64),
    pub(crate) what: &'static str,
    pub(crate) how: MutationKind,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum MutationKind {
    Engine(fn() -> Box<dyn Mutator>),
    /// Changes the Reports and Updates of a node.
    Gossip(fn(MutatedNode) -> Box<dyn GossipMutator>),
    MaxConnections(usize),
    Socket(SocketDefect),
}

impl Mutation {
    pub(crate) fn mutator(&self) -> Option<Box<dyn Mutator>> {
        match self.how {
            MutationKind::Engine(make) => Some(make()),
            MutationKind::Gossip(_) | MutationKind::MaxConnections(_) | MutationKind::Socket(_) => {
                None
            }
        }
    }

    /// Makes the defect of one node's gossip.
    pub(crate) fn gossip_mutation(&self) -> Option<fn(MutatedNode) -> Box<dyn GossipMutator>> {
        if let MutationKind::Gossip(make) = self.how {
            Some(make)
        } else {
            None
        }
    }

    pub(crate) fn socket_defect(&self) -> Option<SocketDefect> {
        if let MutationKind::Socket(defect) = self.how {
            Some(defect)
        } else {
            None
        }
    }

    pub(crate) fn max_connections(&self) -> Option<usize> {
        match self.how {
            MutationKind::Engine(_) | MutationKind::Gossip(_) | MutationKind::Socket(_) => None,
            MutationKind::MaxConnections(max) => Some(max),
        }
    }
}
