//! Resets working HTTP/2 connections so that their clients reconnect to a better endpoint. For
//! example, it moves clients off the load balancer, or off an apiserver that the Service
//! `kubernetes` no longer lists. They would otherwise stay there for hours.
//!
//! The engine asks the proxy for one reset at a time, so there is nothing to cancel if the
//! apiservers fail midway.
//!
//! The proxy tries to reset between requests, but cannot see them inside TLS. It treats a
//! connection as idle if the upstream sent last and both sides have paused. If those last bytes
//! were a watch event, a request may still be pending, and the reset makes it fail. Connections
//! without HTTP/2, such as `kubectl exec`, cannot resume, and are never moved.

use std::collections::BTreeMap;
use std::time::Duration;

use super::event::{ResetOrder, ResetResult};
use super::jitter::Jitter;
use super::{Effect, Endpoint, Moment};

/// How long a better apiserver must be available before connections are moved to it. The delay also
/// lets an apiserver that is shutting down close its connections itself.
const DELAY: Duration = Duration::from_secs(60);
/// The resets that move clients off one endpoint are spread over this period.
const SPREAD: Duration = Duration::from_secs(240);
/// The minimum time between two reset requests to the proxy for one endpoint.
const ORDER_INTERVAL: Duration = Duration::from_millis(50);
/// A connection counts as idle, and may be reset, if its client has received a response and has
/// sent nothing for this long. The value must be below 2 s: a leader renews its lease that often,
/// and would otherwise never be idle. It must be at least 1 s, because client-go lists all objects
/// again if a watch ends within its first second.
const CLIENT_PAUSE: Duration = Duration::from_secs(1);
/// How long a reset that is due waits for a connection to become idle. After that, the proxy resets
/// a connection even in the middle of a request.
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Moves {
    /// For each endpoint that clients should leave, the time when that became so. The resets of its
    /// connections start `DELAY` later.
    wanted_since: BTreeMap<Endpoint, Moment>,
    running: BTreeMap<Endpoint, Move>,
    jitter: Jitter,
}

/// The progress of moving connections off one endpoint.
#[derive(Debug)]
struct Move {
    /// The proxy has reported that no HTTP/2 connections remain.
    is_complete: bool,
    /// When the next connection is due to be reset. The reset waits up to `TIMEOUT` longer for a
    /// connection to become idle.
    turn: Moment,
    /// The time between two resets.
    gap: Duration,
    next_order: Moment,
}

impl Moves {
    pub(super) fn new(seed: u64) -> Moves {
        Moves {
            wanted_since: BTreeMap::new(),
            running: BTreeMap::new(),
            jitter: Jitter::new(seed),
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Moment> {
        self.running.values().map(|one| one.next_order).min()
    }

    /// Asks the proxy for the resets that are due. `to_leave` holds the endpoints that clients
    /// should be moved off, each with its number of connections.
    pub(super) fn update(
        &mut self,
        now: Moment,
        to_leave: &BTreeMap<Endpoint, u32>,
        effects: &mut Vec<Effect>,
    ) {
        self.wanted_since
            .retain(|one, _| to_leave.contains_key(one));
        // Forget a move when its endpoint has no connections left to move, or shortly after the
        // proxy has reported that no HTTP/2 connections remain. If new connections have arrived
        // since then, the loop below starts a new move.
        self.running.retain(|endpoint, running| {
            to_leave.get(endpoint) > Some(&0) && !(running.is_complete && now >= running.next_order)
        });
        for (&endpoint, &connections) in to_leave {
            let since = *self.wanted_since.entry(endpoint).or_insert(now);
            if now < since + DELAY || connections == 0 {
                continue;
            }
            // Resets are evenly spaced, starting at a random offset.
            let running = self.running.entry(endpoint).or_insert_with(|| {
                let gap = (SPREAD / connections).max(ORDER_INTERVAL);
                let turn = now + gap.mul_f64(self.jitter.next());
                Move {
                    is_complete: false,
                    turn,
                    gap,
                    next_order: turn,
                }
            });
            if now >= running.next_order {
                running.next_order = now + ORDER_INTERVAL;
                // The proxy resets only a connection that has been idle for `pause`. Shrink `pause`
                // from `CLIENT_PAUSE` to zero over `TIMEOUT`, so that even a busy client is likely
                // to be reset between two requests rather than during one.
                let patience = (running.turn + TIMEOUT).since(now);
                let pause = CLIENT_PAUSE.mul_f64(patience.div_duration_f64(TIMEOUT));
                effects.push(Effect::Reset(endpoint, ResetOrder::Move { pause }));
            }
        }
    }

    pub(super) fn handle_result(&mut self, now: Moment, result: ResetResult) {
        let Some(running) = self.running.get_mut(&result.endpoint) else {
            return;
        };
        running.is_complete = result.spared == 0;
        if running.is_complete {
            running.next_order = now + 2 * CLIENT_PAUSE;
        } else if result.reset > 0 {
            running.turn += running.gap;
            running.next_order = running.next_order.max(running.turn);
        }
    }
}
