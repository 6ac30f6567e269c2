//! Moves working HTTP/2 connections off the load balancer, a last resort or a forbidden address, once an
//! apiserver is ready. A client keeps such a connection for hours, so the ranking alone does not move it.
//!
//! A move is a series of orders, each of which resets at most one connection, at once or not at
//! all. The alternative is one order that the proxy carries out over minutes. That order would
//! have to be revoked when the apiservers fail. A series just stops.
//!
//! The proxy cannot read requests. It assumes that a client waits for no answer if the upstream was
//! the last to send, and both have paused. An event of a watch can look like the answer to a slow
//! request, which then fails. Connections without HTTP/2, such as `kubectl exec`, cannot resume,
//! and are never moved.

use std::collections::BTreeMap;
use std::time::Duration;

use super::event::{ResetOrder, ResetResult};
use super::jitter::Jitter;
use super::{Effect, Endpoint, Moment};

/// Moves begin after they have been possible for this long. By then the target has proved stable,
/// and an apiserver that left the Service only to shut down is gone.
const DELAY: Duration = Duration::from_secs(60);
/// The period over which the moves off one endpoint are spread.
const SPREAD: Duration = Duration::from_secs(240);
/// The minimum time between two orders for one endpoint.
const ORDER_INTERVAL: Duration = Duration::from_millis(50);
/// A client counts as idle if it has its response and has sent nothing for this long. That fits
/// between a leader's lease renewals (2 s), and spares watches in their first second, whose end
/// would make client-go relist.
const CLIENT_PAUSE: Duration = Duration::from_secs(1);
/// This long after its turn, a connection is moved even if its client waits for an answer.
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Moves {
    /// For each endpoint, since when its connections have needed to move.
    wanted_since: BTreeMap<Endpoint, Moment>,
    running: BTreeMap<Endpoint, Move>,
    jitter: Jitter,
}

/// The move of the connections to one endpoint.
#[derive(Debug)]
struct Move {
    /// The last order has found no further connection with HTTP/2.
    is_complete: bool,
    /// When the next connection is due.
    turn: Moment,
    /// The time between two turns.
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

    /// Gives the orders that are due. `to_leave` has the number of connections of each endpoint whose
    /// clients would get a ready apiserver if they connected again.
    pub(super) fn update(
        &mut self,
        now: Moment,
        to_leave: &BTreeMap<Endpoint, u32>,
        effects: &mut Vec<Effect>,
    ) {
        self.wanted_since
            .retain(|one, _| to_leave.contains_key(one));
        // After a complete move and a pause, a new move looks for connections that have arrived since.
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
                // The required idle time shrinks as the timeout nears, so that even a busy client
                // is moved between two requests.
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
