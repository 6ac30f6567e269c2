//! Resets established connections, so that their clients reconnect to a healthy or better endpoint.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::ProxyState;
use super::forward::ConnectionStats;
use crate::engine::event::{
    Eviction, RebalanceCause, RebalanceOrder, ResetOrder, ResetReason, ResetResult,
};
use crate::engine::{Endpoint, Event, Moment};

/// A failover spreads its connection resets over this time, so that the clients do not all
/// reconnect at once.
const SPREAD: Duration = Duration::from_millis(200);

/// Spawns a task that resets the connections to `endpoint` that `order` selects. Connections opened
/// after this call are not affected.
pub(super) fn start(shared: &Arc<ProxyState>, endpoint: Endpoint, order: ResetOrder) {
    let mut connections = shared.clients.connections_to(endpoint);
    // Skip connections that are already being reset, and those that the upstream has closed: their
    // clients may still be reading the last bytes.
    connections.retain(|connection| {
        connection.reset_reason().is_none() && !connection.has_upstream_closed()
    });
    let (shared, now) = (shared.clone(), shared.clock.now());
    tokio::spawn(async move {
        let (reason, cause, reset) = match order {
            ResetOrder::Evict(eviction) => {
                let reset = evict(&connections, eviction, now).await;
                (eviction.reason, None, reset)
            }
            ResetOrder::Rebalance(order) => {
                let cause = rebalance(&mut connections, endpoint, &order, now);
                (ResetReason::Rebalanced, cause, u32::from(cause.is_some()))
            }
        };
        connections.retain(|connection| connection.reset_reason().is_none());
        let result = ResetResult {
            endpoint,
            reason,
            cause,
            reset,
            spared: u32::try_from(connections.len()).unwrap_or(u32::MAX),
        };
        // Sending fails only if the engine has stopped.
        let _ = shared.events.send(Event::ResetFinished(result)).await;
    });
}

/// Resets each connection that has received nothing from its upstream for the quiet time that
/// `eviction` specifies. Returns the number of resets.
async fn evict(connections: &[Arc<ConnectionStats>], eviction: Eviction, now: Moment) -> u32 {
    let mut evicted: Vec<_> = connections
        .iter()
        .filter(|connection| {
            // An agent restart clears the time at which a connection last received data. If it has
            // received nothing since, assume that it has been silent for long enough, so that the
            // restart does not delay failover.
            let is_quiet = |time| {
                connection.to_client() == 0 || now.since(connection.last_from_upstream()) >= time
            };
            if connection.is_http2 {
                is_quiet(eviction.quiet_time_of_http2)
            } else {
                eviction.quiet_time_of_others.is_some_and(is_quiet)
            }
        })
        .collect();
    // Reset the most recent senders first: they may be leaders that are trying to renew a lease.
    evicted.sort_by_cached_key(|connection| Reverse(connection.last_to_upstream()));
    let (count, begun) = (
        u32::try_from(evicted.len()).unwrap_or(u32::MAX),
        Instant::now(),
    );
    let mut resets = 0;
    for (turn, connection) in (0..count).zip(evicted) {
        sleep_until(begun + SPREAD * turn / count).await;
        // The engine repeats an eviction, so another task may have been faster.
        if connection.reset_reason().is_none() {
            connection.request_reset(Some(eviction.reason));
            resets += 1;
        }
    }
    resets
}

/// Reduces `connections` to those that `order` selects, and resets one of them that is idle.
/// Returns why, or [`None`] if it resets none.
fn rebalance(
    connections: &mut Vec<Arc<ConnectionStats>>,
    endpoint: Endpoint,
    order: &RebalanceOrder,
    now: Moment,
) -> Option<RebalanceCause> {
    let cause =
        |connection: &ConnectionStats| order.cause(endpoint, connection.available.as_deref());
    connections.retain(|connection| {
        connection.is_http2 && connection.age() >= order.min_age && cause(connection).is_some()
    });
    let idle = connections
        .iter()
        .find(|connection| has_paused(connection, order.pause, now))?;
    idle.request_reset(Some(ResetReason::Rebalanced));
    cause(idle)
}

/// Whether the connection appears to have no request in flight. Always true if `pause` is zero.
fn has_paused(connection: &ConnectionStats, pause: Duration, now: Moment) -> bool {
    pause.is_zero()
        || connection.last_from_upstream() >= connection.last_to_upstream()
            && !connection.has_backlog()
            && now.since(connection.last_to_upstream()) >= pause
            // The upstream need only be silent for a tenth of `pause`: a busy watch is never silent
            // for long, and even a short gap suggests that a response is complete.
            && now.since(connection.last_from_upstream()) >= pause / 10
}
