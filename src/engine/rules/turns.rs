//! Lets only one sick apiserver at a time be emptied.
//!
//! Its clients may overload the next apiserver, or the rest of etcd may be about to fail too. Moving
//! them again would spread the fault. So the apiserver that fell sick first has the *turn*. An
//! apiserver whose sickness may follow from that waits for a pause, and doubles the next pause.
//!
//! Each node keeps its own turns. Claims make them agree: a node without connections to the first
//! apiserver waits too. Nodes may disagree about the order of faults that begin within about 2 s.
//!
//! An apiserver that starts or is unlisted has few clients to move. Its sickness delays no
//! other reset, unless this node has connections to it.

use super::state::{Apiserver, Turn};
use crate::engine::known_endpoint::KnownEndpoint;
use crate::engine::policy::{MAX_TURN_PAUSE, MIN_TURN_PAUSE};
use crate::engine::{Endpoint, Engine, Moment};

impl Engine {
    /// From when the sick apiserver may be emptied, unless an earlier fault ends sooner.
    pub(super) fn turn_of(&self, sick: &KnownEndpoint) -> Moment {
        let apiserver = self.apiserver_of(sick);
        let mut turn = match self.turn {
            Some(last) if last.apiserver != apiserver && may_follow_from(sick, last) => {
                last.began + last.pause
            }
            _ => Moment::START,
        };
        for other in self.endpoints.values() {
            // Without connections or a claim, this node would not notice soon that the fault is over.
            let is_watched = other.has_clients() || other.sickness.claim.is_some();
            if let Some(since) = other.sickness.since()
                && is_watched
                && other.sickness.is_current(self.now)
                && !other.is_standby
                && !self.is_vacant(other)
                && self.apiserver_of(other) != apiserver
                // The address breaks a tie.
                && (Some(since), other.endpoint) < (sick.sickness.since(), sick.endpoint)
            {
                turn = turn.max(since + MIN_TURN_PAUSE);
            }
        }
        turn
    }

    /// Records that the sick apiserver is emptied now.
    pub(super) fn take_turn(&mut self, endpoint: Endpoint) {
        let sick = &self.endpoints[&endpoint];
        if self.is_vacant(sick) {
            return;
        }
        let apiserver = self.apiserver_of(sick);
        let pause = match self.turn {
            Some(last) if may_follow_from(sick, last) => {
                // An apiserver that is emptied again and again must not hold the others back for ever.
                if last.apiserver == apiserver {
                    return;
                }
                MAX_TURN_PAUSE.min(2 * last.pause)
            }
            _ => MIN_TURN_PAUSE,
        };
        self.turn = Some(Turn {
            apiserver,
            began: self.now,
            pause,
        });
    }

    /// Gives the turn to an apiserver whose claim has lasted so long that other nodes leave it.
    pub(super) fn follow_claimed_turn(&mut self, endpoint: Endpoint) {
        let now = self.now;
        let Some(claim) = &mut self.known(endpoint).sickness.claim else {
            return;
        };
        if claim.takes_effect.take_if(|due| *due <= now).is_none() {
            return;
        }
        let sick = &self.endpoints[&endpoint];
        // If the others fail too, as while etcd elects a leader, no client has anywhere to go.
        let is_alone = self.endpoints.values().all(|other| {
            other.sickness.claim.is_none()
                || self.is_vacant(other)
                || self.apiserver_of(other) == self.apiserver_of(sick)
        });
        if is_alone && self.turn_of(sick) <= now {
            self.take_turn(endpoint);
        }
    }

    /// Whether this node has no connections to the apiserver, and other nodes probably have none either.
    fn is_vacant(&self, known: &KnownEndpoint) -> bool {
        !known.has_clients() && (known.sickness.is_starting || known.is_standby)
    }

    fn apiserver_of(&self, known: &KnownEndpoint) -> Apiserver {
        if known.is_local() || self.settings.advertised.contains(&known.endpoint) {
            return Apiserver::OfNode(self.cluster.this_node);
        }
        known
            .node
            .map_or(Apiserver::At(known.endpoint), Apiserver::OfNode)
    }
}

/// An overload can take long to build up. Other faults count only while the clients arrive, because an
/// upgrade stops the etcd of one node after another.
fn may_follow_from(sick: &KnownEndpoint, last: Turn) -> bool {
    let window = if sick.sickness.may_be_overload() {
        last.pause
    } else {
        MIN_TURN_PAUSE / 2
    };
    sick.sickness.since() <= Some(last.began + window)
}
