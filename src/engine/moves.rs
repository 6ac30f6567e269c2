//! *Moves* clients to a better endpoint, by resetting their working HTTP/2 connections so that they
//! reconnect. Otherwise they would stay for hours on the load balancer, or on an apiserver that the
//! Service `kubernetes` no longer lists.
//!
//! The engine asks the proxy for one reset at a time, so there is nothing to cancel if the
//! apiservers fail midway.
//!
//! The proxy cannot see requests inside TLS. It guesses that a connection is idle if the upstream
//! sent last and both sides have paused. If the guess is wrong, a request fails. Connections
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
/// sent nothing for this long.
///
/// Keep this below 2 s, or a leader that renews its lease every 2 s would never be idle. Keep it at
/// 1 s or more, because client-go lists all objects again if a watch ends within its first second.
const CLIENT_PAUSE: Duration = Duration::from_secs(1);
/// How long the proxy may postpone a due reset while it waits for an idle connection. After that,
/// it resets a connection even in the middle of a request.
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Moves {
    /// For each endpoint, the time since which the engine has wanted to move clients off it. The
    /// resets start `DELAY` later.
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
        // Stop moving clients off an endpoint once it has no connections, or shortly after the
        // proxy has reported that none with HTTP/2 remain. If the endpoint still has connections,
        // the loop below starts over.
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
                // The proxy resets only a connection that has been idle for `pause`, to avoid
                // breaking a request. A busy client may never be idle for `CLIENT_PAUSE`, so shrink
                // `pause` to zero over `TIMEOUT`.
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
