//! Moves HTTP/2 connections that work off the load balancer, and off an unlisted endpoint, once an
//! apiserver is ready.
//!
//! A move is a series of orders, each of which resets at most one connection, at once or not at
//! all. The alternative is one order that the proxy carries out over minutes. That order would
//! have to be revoked when the apiservers fail. A series just stops.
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
    MOVE_CLIENT_PAUSE, MOVE_DELAY, MOVE_INTERVAL, MOVE_REPEAT_DELAY, MOVE_SPREAD, MOVE_TIMEOUT,
    MOVE_UPSTREAM_PAUSE_DIVISOR,
};
use crate::engine::{Effect, Endpoint, Engine, Moment};

impl Engine {
    /// Begins and ends moves, and gives the orders that are due. The routing must be up to date.
    pub(super) fn move_connections(&mut self) {
        let mut before = std::mem::take(&mut self.moves.running);
        if !self.can_take_moves() {
            self.moves.possible_since = None;
            return;
        }
        let since = *self.moves.possible_since.get_or_insert(self.now);
        if self.now.since(since) < MOVE_DELAY {
            return;
        }
        let has_to_be_left = |known: &KnownEndpoint| {
            known.is_standby || known.is_load_balancer() && self.moves.has_redirect
        };
        for endpoint in self.select(|known| known.connections > 0 && has_to_be_left(known)) {
            // A move that has found no more connections pauses. Then a new move looks for those
            // that have arrived since.
            let mut running = before
                .remove(&endpoint)
                .filter(|one| one.left > 0 || self.now < one.next_order)
                .unwrap_or_else(|| self.begin_move(endpoint));
            if self.now >= running.next_order {
                running.next_order = self.now + MOVE_INTERVAL;
                self.effects.push(running.order(self.now, endpoint));
            }
            self.moves.running.insert(endpoint, running);
        }
    }

    /// Whether a client that connects again gets a ready apiserver that needs no further move.
    fn can_take_moves(&self) -> bool {
        let upstreams = &self.routing.upstreams;
        let mut best = upstreams.iter().take_while(|upstream| upstream.group == 0);
        !upstreams.is_empty()
            && best.all(|upstream| {
                let known = &self.endpoints[&upstream.endpoint];
                known.health.state() == HealthState::Ready
                    && !known.is_load_balancer()
                    && !self.is_unlisted(known)
            })
    }

    /// The proxy has carried out an order, for a move or for a fault.
    pub(crate) fn record_reset(&mut self, result: ResetResult) {
        let (endpoint, has_moved, left) = (result.endpoint, result.reset > 0, result.spared);
        let is_move = result.reason == ResetReason::Moved;
        if has_moved || !is_move && left > 0 {
            self.log(Notice::ConnectionsReset(result));
        }
        let Some(running) = self.moves.running.get_mut(&endpoint).filter(|_| is_move) else {
            return;
        };
        running.left = left;
        if left == 0 {
            running.next_order = self.now + MOVE_REPEAT_DELAY;
        } else if has_moved {
            running.turn += running.gap;
            running.next_order = running.next_order.max(running.turn);
        }
    }

    /// The turns are evenly spaced, from a random beginning. A single connection thus moves at a
    /// random time.
    fn begin_move(&self, endpoint: Endpoint) -> Move {
        let left = self.endpoints[&endpoint].connections;
        let gap = (MOVE_SPREAD / left).max(MOVE_INTERVAL);
        let drawn = hash(&[
            self.settings.seed,
            endpoint.tag().0.into(),
            self.now.as_nanos(),
        ]);
        let turn = self.now + gap.mul_f64(share(drawn));
        Move {
            left,
            turn,
            gap,
            next_order: turn,
        }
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
            reason: ResetReason::Moved,
            scope: ResetScope::OneHttp2,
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
