//! *Moves* working HTTP/2 connections: resets them, so that their clients draw an upstream again.
//! Only new connections choose, and a kubelet keeps its connection for weeks. Without moves, it
//! would stay wherever the last fault has sent it.
//!
//! A connection is moved if it is [misplaced](is_misplaced). How soon depends on its upstream:
//!
//! | upstream | the move begins | a busy connection |
//! |---|---|---|
//! | the load balancer, a last resort, or an excluded address | after [`DELAY`] | is reset after [`TIMEOUT`] |
//! | any other apiserver | when the best upstreams have been the same for [`CALM_TIME`] | stays |
//!
//! The engine asks the proxy for one reset at a time, so there is nothing to cancel if the
//! apiservers fail midway.
//!
//! The proxy cannot see requests inside TLS. It guesses that a connection is idle if the upstream
//! sent last and both sides have paused. If the guess is wrong, a request fails. Connections
//! without HTTP/2, such as `kubectl exec`, cannot resume, and are never moved.

use std::collections::BTreeMap;
use std::time::Duration;

use super::endpoint::Endpoint;
use super::event::{Effect, ResetOrder, ResetResult};
use super::jitter::Jitter;
use super::time::Moment;

/// How long a better apiserver must be available before connections leave a wrong place. The delay
/// also lets an apiserver that is shutting down close its connections itself.
const DELAY: Duration = Duration::from_secs(60);
/// How long the best upstreams must have been the same, and faultless, before connections return to
/// them. An apiserver that crashes every few minutes must attract nobody.
const CALM_TIME: Duration = Duration::from_mins(5);
/// A shorter change of the best upstreams, which one late ping causes, does not end the calm.
const MAX_BLIP: Duration = Duration::from_secs(4);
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
/// How long the proxy waits for an idle moment of a connection that must leave. After that, it
/// resets the connection even in the middle of a request.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after the proxy has found no misplaced connection, before the engine looks again.
const RESTART_DELAY: Duration = Duration::from_secs(2);
/// How often the engine looks for a quiet moment of a connection that may stay.
const BUSY_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Whether a connection to `upstream` should draw again: its upstream is not among today's `best`,
/// or one of them was missing from its `draw`. The second case evens out the shares after a restart.
///
/// `draw` holds the best upstreams at the time at which the connection was made. It is [`None`] for a
/// connection of a previous agent process, so that an upgrade of prismesh moves nothing.
pub(crate) fn is_misplaced(
    upstream: Endpoint,
    draw: Option<&[Endpoint]>,
    best: &[Endpoint],
) -> bool {
    let was_missing = |candidate: &Endpoint| draw.is_some_and(|draw| !draw.contains(candidate));
    !best.contains(&upstream) || best.iter().any(was_missing)
}

#[derive(Debug)]
pub(super) struct Moves {
    calm: Calm,
    /// For each endpoint that connections must leave, the time since which that is so.
    wanted_since: BTreeMap<Endpoint, Moment>,
    running: BTreeMap<Endpoint, Move>,
    jitter: Jitter,
}

/// An endpoint whose misplaced connections may be moved.
#[derive(Clone, Copy, Debug)]
pub(super) struct Origin {
    pub(super) connections: u32,
    /// The endpoint is a wrong place, and not merely one that is no better than others.
    pub(super) must_leave: bool,
}

/// A period in which the best upstreams have been the same, and faultless, apart from blips.
#[derive(Debug, Default)]
struct Calm {
    best: Vec<Endpoint>,
    began: Moment,
    last_seen: Moment,
}

impl Calm {
    /// Returns whether this moment is calm.
    fn update(&mut self, now: Moment, best: &[Endpoint], is_faultless: bool) -> bool {
        if now >= self.last_seen + MAX_BLIP {
            self.best = best.to_vec();
            self.began = now;
        }
        let is_calm = is_faultless && self.best == best;
        if is_calm {
            self.last_seen = now;
        }
        is_calm
    }
}

/// The progress of moving connections off one endpoint.
#[derive(Debug)]
struct Move {
    /// The proxy has reported that no misplaced connections remain.
    is_complete: bool,
    /// When the next connection is due to be reset, if it is idle.
    turn: Moment,
    /// The time between two resets.
    gap: Duration,
    next_order: Moment,
}

impl Moves {
    pub(super) fn new(seed: u64) -> Moves {
        Moves {
            calm: Calm::default(),
            wanted_since: BTreeMap::new(),
            running: BTreeMap::new(),
            jitter: Jitter::new(seed),
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Moment> {
        self.running
            .values()
            .map(|running| running.next_order)
            .min()
    }

    /// Asks the proxy for the resets that are due. `is_faultless` means that the `best` upstreams are
    /// all ready, listed apiservers that have shown no fault lately.
    pub(super) fn update(
        &mut self,
        now: Moment,
        best: &[Endpoint],
        is_faultless: bool,
        mut origins: BTreeMap<Endpoint, Origin>,
        effects: &mut Vec<Effect>,
    ) {
        let is_calm = self.calm.update(now, best, is_faultless);
        self.wanted_since.retain(|endpoint, _| {
            origins
                .get(endpoint)
                .is_some_and(|origin| origin.must_leave)
        });
        origins.retain(|endpoint, origin| {
            let start = match origin.must_leave {
                true => *self.wanted_since.entry(*endpoint).or_insert(now) + DELAY,
                false => self.calm.began + CALM_TIME,
            };
            now >= start && origin.connections > 0
        });
        // A move ends shortly after the proxy has reported that no misplaced connections remain. The
        // loop below then starts over, because one may be made at any time.
        self.running.retain(|endpoint, running| {
            origins.contains_key(endpoint) && !(running.is_complete && now >= running.next_order)
        });
        for (endpoint, origin) in origins {
            // Resets are evenly spaced, starting at a random offset.
            let running = self.running.entry(endpoint).or_insert_with(|| {
                let gap = (SPREAD / origin.connections).max(ORDER_INTERVAL);
                let turn = now + gap.mul_f64(self.jitter.next());
                Move {
                    is_complete: false,
                    turn,
                    gap,
                    next_order: turn,
                }
            });
            if now < running.next_order {
                continue;
            }
            // A connection that was made during a blip gets its calm time too.
            let (mut pause, mut min_age) = (CLIENT_PAUSE, CALM_TIME);
            if origin.must_leave {
                running.next_order = now + ORDER_INTERVAL;
                min_age = Duration::ZERO;
                // A busy client may never be idle for `CLIENT_PAUSE`, so shrink the pause to zero.
                let patience = (running.turn + TIMEOUT).since(now);
                pause = pause.mul_f64(patience.div_duration_f64(TIMEOUT));
            } else {
                // A busy connection may stay for weeks, so ask rarely.
                running.next_order = now + BUSY_RECHECK_INTERVAL;
            }
            if origin.must_leave || is_calm {
                let best = best.to_vec();
                let order = ResetOrder::Move {
                    pause,
                    min_age,
                    best,
                };
                effects.push(Effect::Reset(endpoint, order));
            }
        }
    }

    pub(super) fn handle_result(&mut self, now: Moment, result: ResetResult) {
        let Some(running) = self.running.get_mut(&result.endpoint) else {
            return;
        };
        running.is_complete = result.spared == 0;
        if running.is_complete {
            running.next_order = now + RESTART_DELAY;
        } else if result.reset > 0 {
            running.turn += running.gap;
            running.next_order = running.turn.max(now + ORDER_INTERVAL);
        }
    }
}
