//! Carries out the engine's orders to reset established connections.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::ProxyState;
use super::forward::ConnectionStats;
use super::liveness::recent_acks;
use crate::engine::Event;
use crate::engine::event::{ResetCondition, ResetOrder, ResetReason, ResetResult, ResetScope};

/// All connections to an endpoint are scanned for received data at most this often. With very many
/// connections, a scan before each reset would take longer than the interval between resets.
const RECEIVED_SCAN_INTERVAL: Duration = Duration::from_millis(50);

/// Selects the connections that exist now, and starts a task that resets them.
pub(super) fn start(shared: &Arc<ProxyState>, order: ResetOrder) {
    if order.reason == ResetReason::TrustWithdrawn {
        shared.clients.distrust(order.endpoint);
    }
    let mut connections = shared.clients.connections_to(order.endpoint, order.reason);
    connections.retain(|connection| {
        connection.reset_reason().is_none()
            && match order.scope {
                ResetScope::All => true,
                ResetScope::Http2 | ResetScope::OneHttp2 => connection.is_http2,
            }
    });
    // A client that has just sent something may be a leader whose lease is running out.
    connections.sort_by_cached_key(|connection| Reverse(connection.last_to_upstream()));
    tokio::spawn(run(shared.clone(), order, connections));
}

async fn run(shared: Arc<ProxyState>, order: ResetOrder, connections: Vec<Arc<ConnectionStats>>) {
    let count = u32::try_from(connections.len()).unwrap_or(u32::MAX);
    let last_received = connections.iter().map(|one| one.last_sign_of_life()).max();
    let begun = Instant::now();
    let (mut next_scan, mut reset) = (begun, 0);
    for (turn, connection) in (0..count).zip(connections) {
        sleep_until(begun + order.spread.mul_f64(f64::from(turn) / f64::from(count))).await;
        let holds = match order.condition {
            ResetCondition::Always => true,
            ResetCondition::UnansweredSince(since)
                if connection
                    .unanswered_since()
                    .is_none_or(|sent| sent > since) =>
            {
                false
            }
            ResetCondition::NothingReceivedSince(since)
            | ResetCondition::UnansweredSince(since) => {
                let scans = Instant::now() >= next_scan;
                if scans {
                    next_scan = Instant::now() + RECEIVED_SCAN_INTERVAL;
                }
                if connection.last_sign_of_life() > since
                    || scans && shared.clients.has_received_since(order.endpoint, since)
                {
                    break;
                }
                // A slow client that still gets bytes keeps only its own connection.
                connection.last_from_upstream() <= since
            }
            ResetCondition::Paused { client, upstream } => {
                let now = shared.clock.now();
                connection.unanswered_since().is_none()
                    && !connection.has_backlog()
                    && now.since(connection.last_to_upstream()) >= client
                    && now.since(connection.last_from_upstream()) >= upstream
            }
            ResetCondition::SilentSince {
                since,
                is_reachable,
            } => recent_acks(shared.clock.now(), &connection)
                .and_then(|acks| acks.silent_since(is_reachable))
                .is_some_and(|silent| silent <= since),
        };
        if holds {
            connection.request_reset(Some(order.reason));
            reset += 1;
            if order.scope == ResetScope::OneHttp2 {
                break;
            }
        }
    }
    let result = ResetResult {
        endpoint: order.endpoint,
        reason: order.reason,
        reset,
        spared: count - reset,
        last_received,
    };
    // The driver may have ended.
    let _ = shared.events.send(Event::ResetFinished(result)).await;
}
