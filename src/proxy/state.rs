//! The state that all connection tasks of the proxy share.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use tokio::sync::{mpsc, watch};

use super::clients::Clients;
use super::handover::ClientConnection;
use super::redials::Redials;
use super::replay_budget::ReplayBudget;
use super::stats::{DialOutcome, Stats, UpstreamCounts};
use super::wait_queue::WaitQueue;
use crate::engine::{Endpoint, Event, Routing};
use crate::protection::ownership::Redirected;
use crate::support::mutex::Mutex;
use crate::world::{Clock, Net, Prober};

/// State shared by all connection tasks.
pub(super) struct ProxyState {
    pub(super) net: Arc<dyn Net>,
    pub(super) prober: Arc<dyn Prober>,
    pub(super) clock: Clock,
    pub(super) routing: watch::Receiver<Arc<Routing>>,
    /// The name and addresses that the firewall redirects to this proxy; [`None`] if `redirect` is
    /// not configured.
    pub(super) redirected: watch::Sender<Option<Redirected>>,
    pub(super) events: mpsc::Sender<Event>,
    pub(super) stats: Stats,
    pub(super) wait_queue: Arc<WaitQueue>,
    pub(super) redials: Arc<Redials>,
    pub(super) replay_budget: ReplayBudget,
    /// The next connection's place in the [rotation](Routing::order). It starts at random, so that the
    /// nodes do not all begin with the same apiserver.
    pub(super) next_turn: AtomicUsize,
    pub(super) clients: Arc<Clients>,
    /// On a restart, each task leaves its connection here for [`Proxy::pause`](super::Proxy::pause)
    /// to collect.
    pub(super) paused: Mutex<Vec<ClientConnection>>,
}

impl ProxyState {
    /// Counts a finished dial. Unless the dial connected or was no longer needed, also tells the
    /// engine that the endpoint has failed a client.
    pub(super) fn dial_finished(&self, endpoint: Endpoint, outcome: DialOutcome) {
        self.count_upstream(endpoint, |counts| {
            *counts.dials.entry(outcome).or_default() += 1;
        });
        if !matches!(outcome, DialOutcome::Connected | DialOutcome::Dropped) {
            self.report_failure(endpoint);
        }
    }

    /// Updates the counters of one upstream. If too many upstreams are tracked, drops the counters
    /// of those without connections.
    pub(super) fn count_upstream(
        &self,
        endpoint: Endpoint,
        change: impl FnOnce(&mut UpstreamCounts),
    ) {
        if self.stats.count_upstream(endpoint, change) {
            self.clients.drop_idle_totals(|_| true);
            self.stats.count(|counts| {
                counts
                    .upstreams
                    .retain(|known, _| *known == endpoint || self.clients.has_connections(*known));
            });
        }
    }
}
