//! Moves HTTP/2 connections that work: off a drained apiserver, and back to the best group.
//!
//! A move is a series of orders, each of which resets at most one connection, at once or not at
//! all. The alternative is one order that the proxy carries out over minutes. That order would
//! have to be revoked when the drain ends or the other apiservers fail. A series just stops.
//!
//! No move depends on a number that another node reports, because workers can forge those.
//!
//! The proxy cannot read requests. It assumes that a client waits for no answer if the upstream was
//! the last to send, and both have paused. An event of a watch can look like the answer to a slow
//! request, which then fails. Connections without HTTP/2, such as `kubectl exec`, cannot resume,
//! and are never moved.

use std::time::Duration;

use super::state::Move;
use crate::engine::event::{
    HealthState, Notice, ResetCondition, ResetOrder, ResetReason, ResetResult, ResetScope,
};
use crate::engine::jitter::{hash, share};
use crate::engine::known_endpoint::KnownEndpoint;
use crate::engine::policy::{
    DRAINING_NODES_PER_SECOND, MIN_GROUP_CHANGE, MOVE_CLIENT_PAUSE, MOVE_INTERVAL,
    MOVE_REPEAT_DELAY, MOVE_TIMEOUT, MOVE_UPSTREAM_PAUSE_DIVISOR, REBALANCE_DELAY,
    REBALANCE_SPREAD, RESET_SPREAD,
};
use crate::engine::probing::interval_for_rate;
use crate::engine::selection::FailureMode;
use crate::engine::{Effect, Endpoint, Engine, HealthReason, Moment};

impl Engine {
    /// Whether an administrator has drained the endpoint's node.
    pub(in crate::engine) fn is_drained(&self, known: &KnownEndpoint) -> bool {
        let is_own = || known.is_local() || self.settings.advertised.contains(&known.endpoint);
        self.moves
            .drained
            .iter()
            .any(|node| known.members.contains(node) || *node == self.cluster.this_node && is_own())
    }

    /// Whether the endpoint is drained, and this node has another apiserver to use.
    pub(in crate::engine) fn obeys_drain(&self, known: &KnownEndpoint) -> bool {
        // An apiserver that answers 403 may still be starting, and then forbids clients too.
        let can_replace = |other: &KnownEndpoint| {
            self.can_take_moves(other)
                && (!other.health.is_readiness_unknown() || known.health.is_readiness_unknown())
        };
        self.is_drained(known) && self.endpoints.values().any(can_replace)
    }

    /// A load balancer cannot, because it may lead to the apiserver that the connection has left.
    fn can_take_moves(&self, known: &KnownEndpoint) -> bool {
        known.is_eligible()
            && known.health.state() == HealthState::Ready
            && !known.is_load_balancer()
            && !self.is_drained(known)
            && !self.is_unlisted(known)
    }

    /// Begins and ends moves, and gives the orders that are due. The routing must be up to date.
    pub(super) fn move_connections(&mut self) {
        if self.moves.drained.is_empty()
            && !self.moves.is_rebalancing
            && !self.moves.has_redirect
            && !self.cluster.has_list()
        {
            return self.moves.running.clear();
        }
        self.follow_best_group();
        let mut before = std::mem::take(&mut self.moves.running);
        for endpoint in self.select(|known| known.connections > 0) {
            let Some((reason, older_than)) = self.reason_to_move(&self.endpoints[&endpoint]) else {
                continue;
            };
            // A move that has found no more connections pauses. Then a new move looks for those
            // that have arrived since.
            let goes_on =
                |one: &Move| one.reason == reason && (one.left > 0 || self.now < one.next_order);
            let mut running = before
                .remove(&endpoint)
                .filter(goes_on)
                .unwrap_or_else(|| self.begin_move(endpoint, reason, older_than));
            if self.now >= running.next_order {
                running.next_order = self.now + MOVE_INTERVAL;
                self.effects.push(running.order(self.now, endpoint));
            }
            self.moves.running.insert(endpoint, running);
        }
    }

    /// The proxy has carried out an order, for a move or for a fault.
    pub(crate) fn record_reset(&mut self, result: ResetResult) {
        let (endpoint, has_moved, left) = (result.endpoint, result.reset > 0, result.spared);
        let is_move = result.reason.is_move();
        if has_moved || !is_move && left > 0 {
            self.log(Notice::ConnectionsReset(result));
        }
        // The clients have gone to other apiservers, however soon this endpoint is back.
        let group = &mut self.moves.group;
        if has_moved && !group.current.contains(&endpoint) {
            group.members.retain(|member| *member != endpoint);
        }
        let Some(running) = self.moves.running.get_mut(&endpoint).filter(|_| is_move) else {
            return;
        };
        running.left = left;
        if left == 0 {
            running.next_order = self.now + MOVE_REPEAT_DELAY;
            self.moves.group.rebalanced.insert(endpoint);
        } else if has_moved {
            running.turn += running.gap;
            running.next_order = running.next_order.max(running.turn);
        }
    }

    /// Why the connections to an endpoint have to move, and up to which moment of their beginning.
    fn reason_to_move(&self, known: &KnownEndpoint) -> Option<(ResetReason, Moment)> {
        let group = &self.moves.group;
        let best = &self.endpoints[group.current.first()?];
        if self.is_drained(known) {
            return self
                .obeys_drain(known)
                .then_some((ResetReason::Drain, self.now));
        }
        // Any ready apiserver is better than these two, so the group need not be stable.
        if known.is_load_balancer() || known.is_standby {
            let is_wanted =
                known.is_standby || self.moves.is_rebalancing || self.moves.has_redirect;
            return (is_wanted && self.now.since(group.filled) >= REBALANCE_DELAY)
                .then_some((ResetReason::Rebalance, self.now));
        }
        let is_stable =
            self.now.since(group.changed) >= REBALANCE_DELAY && group.current == group.members;
        let health = |one: &KnownEndpoint| (one.health.state(), one.health.is_readiness_unknown());
        // Connections on an apiserver that is only less healthy work, as far as this node knows.
        let is_comparable = health(known) == health(best);
        if !(self.moves.is_rebalancing && is_stable && is_comparable) {
            None
        } else if group.members.contains(&known.endpoint) {
            let is_other = |other: &Endpoint| {
                *other != known.endpoint
                    && (known.node.is_none() || self.endpoints[other].node != known.node)
            };
            (group.members.iter().any(is_other) && !group.rebalanced.contains(&known.endpoint))
                .then_some((ResetReason::Rebalance, group.gained))
        } else {
            Some((ResetReason::Rebalance, self.now))
        }
    }

    /// The turns are evenly spaced, from a random beginning. A single connection thus moves at a
    /// random time.
    fn begin_move(&self, endpoint: Endpoint, reason: ResetReason, older_than: Moment) -> Move {
        let spread = match reason {
            ResetReason::Drain => {
                interval_for_rate(self.cluster.size(), DRAINING_NODES_PER_SECOND).max(RESET_SPREAD)
            }
            _ => REBALANCE_SPREAD,
        };
        let left = self.endpoints[&endpoint].connections;
        let gap = (spread / left).max(MOVE_INTERVAL);
        let drawn = hash(&[
            self.settings.seed,
            endpoint.tag().0.into(),
            self.now.as_nanos(),
        ]);
        let turn = self.now + gap.mul_f64(share(drawn));
        Move {
            reason,
            older_than,
            left,
            turn,
            gap,
            next_order: turn,
        }
    }

    fn follow_best_group(&mut self) {
        let best = self
            .routing
            .upstreams
            .iter()
            .take_while(|upstream| upstream.group == 0);
        let mut best: Vec<Endpoint> = best.map(|upstream| upstream.endpoint).collect();
        if !best
            .iter()
            .all(|one| self.can_take_moves(&self.endpoints[one]))
        {
            best.clear();
        }
        let (now, group) = (self.now, &mut self.moves.group);
        let health = |endpoint: &Endpoint| self.endpoints.get(endpoint).map(|known| &known.health);
        // Workers can forge their reports, and could make a member leave and return.
        let is_hearsay = |member: &Endpoint| {
            health(member).is_some_and(|health| health.reason() == HealthReason::FailingElsewhere)
        };
        if group.members.iter().any(is_hearsay) {
            group.current_since = now;
        }
        // While no apiserver is ready, no connection goes elsewhere, so the members stay.
        let has_changed = !group.current.is_empty() && group.current != group.members;
        if has_changed && now.since(group.current_since) >= MIN_GROUP_CHANGE {
            if group.current.iter().any(|one| !group.members.contains(one)) {
                group.gained = group.current_since;
                if group.gained.since(Moment::START) > REBALANCE_DELAY {
                    group.spared.clear();
                }
                group.rebalanced.clone_from(&group.spared);
            }
            (group.members, group.changed) = (group.current.clone(), group.current_since);
        }
        // A process that was gone has lost its connections, however soon it is back.
        group.members.retain(|member| {
            health(member).is_some_and(|health| {
                (health.state(), health.failure_mode()) != (HealthState::Down, FailureMode::Refuses)
            })
        });
        if group.current.is_empty() {
            group.filled = now;
        }
        if best != group.current {
            (group.current, group.current_since) = (best, now);
        }
        let is_empty = |member: &&Endpoint| self.endpoints[*member].connections == 0;
        group
            .rebalanced
            .extend(group.members.iter().filter(is_empty));
    }
}

impl Move {
    /// The pause that shows that a client waits for no answer shrinks towards the timeout, so that
    /// a busy client is moved between two requests too.
    fn order(&self, now: Moment, endpoint: Endpoint) -> Effect {
        let patience = (self.turn + MOVE_TIMEOUT).since(now);
        let pause = MOVE_CLIENT_PAUSE.mul_f64(patience.div_duration_f64(MOVE_TIMEOUT));
        Effect::Reset(ResetOrder {
            endpoint,
            reason: self.reason,
            scope: ResetScope::OneHttp2 {
                older_than: self.older_than,
            },
            condition: if patience.is_zero() {
                ResetCondition::Always
            } else {
                ResetCondition::Paused {
                    client: pause,
                    upstream: pause / MOVE_UPSTREAM_PAUSE_DIVISOR,
                }
            },
            spread: Duration::ZERO,
        })
    }
}
