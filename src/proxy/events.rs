//! Reports upstream failures and connection counts to the engine, which tracks endpoint health. The
//! channel is bounded, but a full channel never blocks a client.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::sleep;

use super::ProxyState;
use crate::engine::{Endpoint, Event};

/// Debounce delay for reporting connection counts. A connection that opens and closes within this
/// time causes no event.
const CONNECTIONS_DELAY: Duration = Duration::from_secs(1);

impl ProxyState {
    /// Reports that an endpoint failed a dial or did not answer a ClientHello. If the channel is
    /// full, the report is dropped: the next client will report a persistent failure again.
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
                // Wait for channel capacity before reading the counts, so that they are current
                // when sent.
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
