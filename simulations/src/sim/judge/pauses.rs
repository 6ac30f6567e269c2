//! When an operator's order to pause is in force on a node.

use super::record::{Record, gossips, has_agent};
use crate::sim::model::state::{MachineId, Ms, State};
use crate::sim::plan::Fault;

/// An order reaches a node with working gossip within this time, and its end differs by less.
const ORDER_TIME: Ms = 3_000;
/// A node has had an answer from each control-plane node that it could reach for this long.
const CONTACT_TIME: Ms = 10_000;

struct Order {
    giver: MachineId,
    at: Ms,
    end: Ms,
}

impl Record<'_> {
    /// The orders that a running agent has got, earliest first.
    fn orders(&self) -> Vec<Order> {
        let mut orders = Vec::new();
        for step in &self.plan.steps {
            if let Fault::Pause { of, length } = &step.fault {
                let givers = self
                    .plan
                    .cluster
                    .machines(of)
                    .unwrap_or_default()
                    .into_iter();
                let (at, end) = (step.at, step.at + length);
                let running = givers.filter(|giver| has_agent(self.history.at(at), *giver));
                orders.extend(running.map(|giver| Order { giver, at, end }));
            }
        }
        orders.sort_by_key(|order| order.at);
        orders
    }

    /// Whether `node` must have heard of the order by then: from its giver, or later from a
    /// control-plane node that has heard it at once.
    fn has_heard(&self, node: MachineId, order: &Order, by: Ms) -> bool {
        let talks = |one, other, from, to| {
            let passes = |state: &State| gossips(state, one, other);
            self.history.throughout(from, to, passes)
        };
        let heard = order.at + ORDER_TIME;
        let hears_at_once = |node| {
            talks(
                node,
                order.giver,
                order.at.saturating_sub(CONTACT_TIME),
                heard,
            )
        };
        let hears_later = |teller: &MachineId| {
            let mut ends = (heard + CONTACT_TIME..=by).step_by(1_000);
            hears_at_once(*teller) && ends.any(|end| talks(node, *teller, end - CONTACT_TIME, end))
        };
        heard <= by && (hears_at_once(node) || self.apiservers.iter().any(hears_later))
    }

    /// Whether `node` must not reset a connection at this time.
    pub(super) fn is_paused(&self, node: MachineId, at: Ms) -> bool {
        let last = self.orders().into_iter().rfind(|order| order.at <= at);
        last.is_some_and(|order| at + ORDER_TIME < order.end && self.has_heard(node, &order, at))
    }

    /// Whether a pause can be in force on `node` at some time in `from..=to`.
    pub(super) fn may_be_paused(&self, node: MachineId, from: Ms, to: Ms) -> bool {
        let orders = self.orders();
        let newest_heard = orders
            .iter()
            .rposition(|order| self.has_heard(node, order, from));
        let mut possible = orders.iter().skip(newest_heard.unwrap_or(0));
        possible.any(|order| order.at <= to && from < order.end + ORDER_TIME)
    }
}
