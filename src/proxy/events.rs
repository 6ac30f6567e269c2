//! What the proxy tells the engine, over one bounded channel. No client waits for the engine.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::sleep;

use super::ProxyState;
use crate::engine::{Endpoint, Event};

/// Debounce for the numbers of connections. A connection that opens and closes within this time
/// causes no event.
const CONNECTIONS_DELAY: Duration = Duration::from_secs(1);

impl ProxyState {
    /// Reports that a dial or a ClientHello has failed. While the channel is full, the report is
    /// dropped, because later clients observe the same.
    pub(super) fn report_failure(&self, endpoint: Endpoint) {
        let _ = self.events.try_send(Event::ClientFailed(endpoint));
    }

    /// Spawns the task that reports connection counts to the engine, until the proxy or the engine
    /// stops. If the channel is full, the task waits instead of dropping the report, because the
    /// next report may be hours away.
    pub(super) fn start_reporting(&self) {
        let (mut numbers, events) = (self.clients.watch_connections(), self.events.clone());
        tokio::spawn(async move {
            let mut reported = BTreeMap::new();
            while numbers.wait_for(|newest| *newest != reported).await.is_ok() {
                sleep(CONNECTIONS_DELAY).await;
                // Reserve first, so that the numbers cannot go stale while the channel is full.
                let Ok(permit) = events.reserve().await else {
                    return;
                };
                let newest = numbers.borrow().clone();
                if newest != reported {
                    reported = newest.clone();
                    permit.send(Event::Connections(newest));
                }
            }
        });
    }
}
