//! Decides which endpoints stay if more are named than [`MAX_ENDPOINTS`].
//!
//! An endpoint that fails gives way to an endpoint that was not probed yet. A verified endpoint
//! stays until it is `down`. Records are not sent again, so the engine remembers which of their
//! endpoints it has left out, and admits those later.

use std::cmp::Reverse;

use super::state::LeftOut;
use crate::engine::event::{HealthState, Notice};
use crate::engine::known_endpoint::KnownEndpoint;
use crate::engine::policy::{MAX_ENDPOINTS, MAX_ENDPOINTS_PER_MEMBER, UNNAMED_ENDPOINT_TIMEOUT};
use crate::engine::{Endpoint, Engine, NodeId, RemovalReason, Source};

impl Engine {
    /// The number of endpoints that records name, and that have found no room yet.
    pub(crate) fn endpoints_without_room(&self) -> usize {
        self.left_out.waiting.len()
    }

    /// Adds an endpoint that the record of `node` names: now, or when there is room.
    pub(super) fn admit_named(&mut self, node: NodeId, endpoint: Endpoint) {
        if let Some(known) = self.admit(endpoint, Source::Gossip) {
            known.members.insert(node);
            known.node.get_or_insert(node);
        } else if !self.is_excluded(endpoint, Source::Gossip) {
            if self.left_out.waiting.is_empty() {
                self.log(Notice::NoRoom(endpoint));
            }
            self.left_out.waiting.push((node, endpoint));
        }
    }

    pub(super) fn admit_left_out(&mut self) {
        while let Some((node, endpoint)) = self.next_left_out() {
            self.admit_named(node, endpoint);
        }
    }

    fn next_left_out(&mut self) -> Option<(NodeId, Endpoint)> {
        if self.has_room() {
            let LeftOut { waiting, evicted } = &mut self.left_out;
            return waiting.pop().or_else(|| evicted.pop());
        }
        // Some endpoints that fail remain, so that the next record finds room at once.
        self.evictable(false).nth(MAX_ENDPOINTS_PER_MEMBER)?;
        self.left_out.waiting.pop()
    }

    /// Evicts an endpoint if the table is full. Returns whether another endpoint may be added. A
    /// configured endpoint always may.
    pub(super) fn make_room(&mut self, is_configured: bool) -> bool {
        if self.has_room() {
            return true;
        }
        let worst = self.evictable(is_configured).min_by_key(|known| {
            let failing_for = known.failing_for(self.now);
            // A flood of invented endpoints must not displace an apiserver that restarts.
            let may_return = known.health.is_verified() && failing_for < UNNAMED_ENDPOINT_TIMEOUT;
            (may_return, Reverse(failing_for))
        });
        let Some((endpoint, members)) = worst.map(|known| (known.endpoint, known.members.clone()))
        else {
            return is_configured;
        };
        let named = members.into_iter().map(|node| (node, endpoint));
        self.left_out.evicted.extend(named);
        self.remove(endpoint, RemovalReason::Evicted);
        true
    }

    fn has_room(&self) -> bool {
        let all = self.endpoints.values();
        all.filter(|known| !known.is_terminating()).count() < MAX_ENDPOINTS
    }

    fn evictable(&self, for_configured: bool) -> impl Iterator<Item = &KnownEndpoint> {
        self.endpoints.values().filter(move |known| {
            let is_useless = if known.health.is_verified() {
                known.health.state() == HealthState::Down && !self.is_irreplaceable(known.endpoint)
            } else {
                for_configured || known.health.failures() > 0
            };
            is_useless && known.is_discovered() && !known.is_terminating() && known.connections == 0
        })
    }
}
