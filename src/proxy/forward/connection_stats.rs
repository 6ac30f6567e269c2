//! The traffic statistics of one established connection, and the signal to reset it.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use crate::engine::event::ResetReason;
use crate::engine::{Endpoint, Moment};
use crate::world::Clock;

/// Shared between a connection's [`forward`](super::forward) task, which updates the statistics,
/// and the rest of the proxy, which reads them and can request a reset.
#[derive(Debug)]
pub struct ConnectionStats {
    clock: Clock,
    /// The client offered `h2` by ALPN. That is taken for HTTP/2, which kube-apiserver accepts
    /// unless it has `--disable-http2-serving`. False for `kubectl exec` and `port-forward`.
    pub is_http2: bool,
    /// The upstreams that were available when the connection was opened; [`None`] if unknown.
    pub available: Option<Vec<Endpoint>>,
    /// How long previous agent processes have forwarded the connection.
    pub inherited_age: Duration,
    /// When this agent process began to forward the connection.
    began: Moment,
    to_upstream: AtomicU64,
    to_client: AtomicU64,
    last_from_upstream: AtomicU64,
    /// Whether, at the last check, forwarding was blocked because the client was not reading.
    has_backlog: AtomicBool,
    last_to_upstream: AtomicU64,
    has_upstream_closed: AtomicBool,
    reset: OnceLock<Option<ResetReason>>,
    requests: Notify,
}

impl ConnectionStats {
    /// Statistics of a connection whose upstream has just sent its first byte.
    pub fn new(clock: Clock) -> ConnectionStats {
        ConnectionStats {
            clock,
            is_http2: false,
            available: None,
            inherited_age: Duration::ZERO,
            began: clock.now(),
            to_upstream: AtomicU64::new(0),
            to_client: AtomicU64::new(0),
            last_from_upstream: AtomicU64::new(clock.now().as_nanos()),
            has_backlog: AtomicBool::new(false),
            last_to_upstream: AtomicU64::new(0),
            has_upstream_closed: AtomicBool::new(false),
            reset: OnceLock::new(),
            requests: Notify::new(),
        }
    }

    pub(crate) fn age(&self) -> Duration {
        let own = self.clock.now().since(self.began);
        self.inherited_age.saturating_add(own)
    }

    /// Counts bytes that were written to the upstream's socket just now.
    pub(crate) fn count_to_upstream(&self, bytes: usize) {
        self.to_upstream.fetch_add(bytes as u64, Ordering::Relaxed);
        let now = self.clock.now().as_nanos();
        self.last_to_upstream.store(now, Ordering::Relaxed);
    }

    /// Counts bytes that were read from the upstream's socket just now.
    pub(crate) fn count_to_client(&self, bytes: usize) {
        self.to_client.fetch_add(bytes as u64, Ordering::Relaxed);
        let now = self.clock.now().as_nanos();
        self.last_from_upstream.store(now, Ordering::Relaxed);
    }

    pub fn to_upstream(&self) -> u64 {
        self.to_upstream.load(Ordering::Relaxed)
    }

    pub fn to_client(&self) -> u64 {
        self.to_client.load(Ordering::Relaxed)
    }

    /// When the upstream last sent something.
    pub fn last_from_upstream(&self) -> Moment {
        Moment::from_nanos(self.last_from_upstream.load(Ordering::Relaxed))
    }

    pub(crate) fn has_backlog(&self) -> bool {
        self.has_backlog.load(Ordering::Relaxed)
    }

    pub(super) fn record_backlog(&self, has_backlog: bool) {
        self.has_backlog.store(has_backlog, Ordering::Relaxed);
    }

    /// When the client last sent something.
    pub(crate) fn last_to_upstream(&self) -> Moment {
        Moment::from_nanos(self.last_to_upstream.load(Ordering::Relaxed))
    }

    /// Whether the upstream has closed or reset the connection, detected up to a second late.
    /// Failover skips such a connection, so that the client can read the remaining bytes.
    pub(crate) fn has_upstream_closed(&self) -> bool {
        self.has_upstream_closed.load(Ordering::Relaxed)
    }

    pub(super) fn record_upstream_closed(&self) {
        self.has_upstream_closed.store(true, Ordering::Relaxed);
    }

    /// Asks the forwarding task to reset both sockets. `reason` is [`None`] if the cause is local,
    /// such as the agent's shutdown. Only the first call has an effect.
    pub fn request_reset(&self, reason: Option<ResetReason>) {
        let _ = self.reset.set(reason);
        self.requests.notify_one();
    }

    /// The reason given to [`ConnectionStats::request_reset`]; the outer [`None`] if no reset was
    /// requested.
    pub(crate) fn reset_reason(&self) -> Option<Option<ResetReason>> {
        self.reset.get().copied()
    }

    /// Completes once `request_reset` has been called.
    pub(crate) async fn reset_requested(&self) {
        if self.reset.get().is_none() {
            self.requests.notified().await;
        }
    }
}
