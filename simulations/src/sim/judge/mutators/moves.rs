//! Agents that move too few connections, or the wrong ones.

use prismesh::internal::engine::event::{ResetCondition, ResetOrder, ResetScope};
use prismesh::internal::engine::{Effect, Event, Moment};

use super::{Drops, engine_mutation};
use crate::sim::play::node::mutation::{Mutation, Mutator};

pub(super) const IGNORES_DRAINS: Mutation = engine_mutation(
    "ignores-drains",
    19,
    ("drained-and-restarted", 1),
    "the engine does not learn of drains",
    || Box::new(Drops(|event| matches!(event, Event::Drained(_)))),
);

pub(super) const MOVES_WAITING_CLIENTS: Mutation = engine_mutation(
    "moves-waiting-clients",
    4,
    ("drained-and-restarted", 1),
    "a connection is moved at once, although its client waits for an answer",
    || Box::new(Moves(|order| order.condition = ResetCondition::Always)),
);

pub(super) const MOVES_ALL_PROTOCOLS: Mutation = engine_mutation(
    "moves-all-protocols",
    4,
    ("drained-and-restarted", 1),
    "connections without HTTP/2 are moved too",
    || Box::new(Moves(|order| order.scope = ResetScope::All)),
);

pub(super) const NEVER_REBALANCES: Mutation = engine_mutation(
    "never-rebalances",
    20,
    ("rebalance-after-rolling-restart", 1),
    "the engine does not learn of the setting `rebalance`",
    || Box::new(Drops(|event| matches!(event, Event::Rebalance(_)))),
);

/// Changes the orders of moves.
struct Moves(fn(&mut ResetOrder));

impl Mutator for Moves {
    fn effects(&mut self, _: Moment, mut effects: Vec<Effect>) -> Vec<Effect> {
        for effect in &mut effects {
            if let Effect::Reset(order) = effect
                && order.reason.is_move()
            {
                (self.0)(order);
            }
        }
        effects
    }
}
