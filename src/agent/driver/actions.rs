//! Passes on to gossip what the engine's notices say that this node has seen and done.

use crate::config::Config;
use crate::engine::Endpoint;
use crate::engine::event::{HealthState, Hold, Notice, ResetReason};
use crate::gossip::{ActionKind, Gossip, Sight, Subject};

pub(super) fn record(notice: &Notice, config: &Config, gossip: &Gossip) {
    // Other nodes know this node's apiserver by another address.
    let public = |endpoint: Endpoint| match config.apiservers.first() {
        Some(advertised) if config.local_apiserver == Some(endpoint.addr()) => (*advertised).into(),
        _ => endpoint,
    };
    let (kind, endpoint, reason, connections) = match *notice {
        Notice::HealthSettled {
            endpoint,
            to,
            ref reason,
            // The apiserver's fault has its own entry.
            is_excused: false,
            ..
        } => {
            let sight = match to {
                HealthState::Unverified => return,
                HealthState::Ready => Sight::Ready,
                _ => Sight::NotReady(reason.clone()),
            };
            return gossip.see(public(endpoint), sight);
        }
        Notice::EvictionBegan {
            endpoint,
            reason,
            connections,
            held_by,
        } => match held_by {
            // The proxy counts what it really resets.
            None => (ActionKind::Evicted, endpoint, Some(reason), 0),
            Some(Hold::Setting) => (
                ActionKind::HeldBySetting,
                endpoint,
                Some(reason),
                connections,
            ),
            Some(Hold::Pause) => (ActionKind::HeldByPause, endpoint, Some(reason), connections),
        },
        Notice::ConnectionsReset(result) => match result.reason {
            ResetReason::Rebalanced => {
                (ActionKind::Rebalanced, result.endpoint, None, result.reset)
            }
            reason => (
                ActionKind::Evicted,
                result.endpoint,
                Some(reason),
                result.reset,
            ),
        },
        Notice::ClientsStay {
            endpoint,
            connections: connections @ 1..,
            ..
        } => (ActionKind::Stayed, endpoint, None, connections),
        Notice::FellBack { connections } => {
            return gossip.record(ActionKind::FellBack.into(), connections);
        }
        _ => return,
    };
    let endpoint = Some(public(endpoint));
    gossip.record(
        Subject {
            kind,
            endpoint,
            reason,
        },
        connections,
    );
}
