//! What the proxy tells the engine. All of it is an [`Event`] on one bounded channel. The engine
//! asks for nothing, and no client waits for the engine.
//!
//! | event | sent | while the channel is full |
//! |---|---|---|
//! | an observation of an upstream | at once | dropped: later connections observe the same |
//! | how many clients wait, or are connected to each upstream | after a change | a task waits, and then sends the newest numbers |
//!
//! The last numbers must not be lost. Otherwise the engine would believe that clients wait, or that
//! an endpoint has connections, until the next change, which may be hours later.

use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use super::ProxyState;
use crate::engine::event::UpstreamEvent;
use crate::engine::{Endpoint, Event};

/// Debounce for the number of waiting clients. The delay is short, because the engine probes
/// more often while clients wait.
const WAITING_DELAY: Duration = Duration::from_millis(1);
/// Debounce for the numbers of connections. A connection that opens and closes within this time
/// causes no event.
const CONNECTIONS_DELAY: Duration = Duration::from_secs(1);

impl ProxyState {
    /// Reports an observation of an upstream. Never waits.
    pub(super) fn report(&self, endpoint: Endpoint, event: UpstreamEvent) {
        let _ = self.events.try_send(Event::Traffic { endpoint, event });
    }

    /// Starts the tasks that report the numbers of clients. They end with the proxy, or with the
    /// engine's driver.
    pub(super) fn start_reporting(&self) {
        let (waiting, connections) = (
            self.wait_queue.watch_len(),
            self.clients.watch_connections(),
        );
        tokio::spawn(report_changes(
            waiting,
            WAITING_DELAY,
            Event::ClientsWaiting,
            self.events.clone(),
        ));
        tokio::spawn(report_changes(
            connections,
            CONNECTIONS_DELAY,
            Event::Connections,
            self.events.clone(),
        ));
    }
}

/// Debounces changes: sends the newest numbers `delay` after a change, unless they equal the
/// numbers that were sent last.
async fn report_changes<T: Clone + Default + PartialEq>(
    mut numbers: watch::Receiver<T>,
    delay: Duration,
    event: impl Fn(T) -> Event,
    events: mpsc::Sender<Event>,
) {
    let mut reported = T::default();
    while numbers.wait_for(|newest| *newest != reported).await.is_ok() {
        sleep(delay).await;
        // Reserve first, so that the numbers cannot go stale while the channel is full.
        let Ok(room) = events.reserve().await else {
            return;
        };
        let newest = numbers.borrow().clone();
        if newest != reported {
            reported = newest.clone();
            room.send(event(newest));
        }
    }
}
