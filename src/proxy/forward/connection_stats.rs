//! The statistics of one established connection, and the proxy's requests to the task that forwards
//! the connection.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use crate::engine::Moment;
use crate::engine::event::ResetReason;
use crate::engine::liveness::AckHistory;
use crate::support::mutex::Mutex;
use crate::world::{Clock, Stream};

/// Shared between [`forward`](super::forward), which updates the counts and handles the requests,
/// and the proxy, which reads the counts and makes the requests.
#[derive(Debug)]
pub struct ConnectionStats {
    clock: Clock,
    /// The client's ClientHello offered `h2`, which every kube-apiserver accepts. `kubectl exec`
    /// and `port-forward` do not offer it.
    pub is_http2: bool,
    to_upstream: AtomicU64,
    to_client: AtomicU64,
    last_from_upstream: AtomicU64,
    last_sign_of_life: AtomicU64,
    /// At the last check, bytes of the upstream waited for the client to read.
    has_backlog: AtomicBool,
    last_to_upstream: AtomicU64,
    /// When the oldest unanswered bytes of the client were forwarded; 0 if the upstream has sent
    /// something since.
    unanswered_since: AtomicU64,
    /// [`ConnectionStats::newly_unanswered`] has returned true since the upstream last sent
    /// something.
    is_unanswered_reported: AtomicBool,
    acks: Mutex<Option<AckHistory>>,
    is_ack_check_requested: AtomicBool,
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
            to_upstream: AtomicU64::new(0),
            to_client: AtomicU64::new(0),
            last_from_upstream: AtomicU64::new(clock.now().as_nanos()),
            last_sign_of_life: AtomicU64::new(clock.now().as_nanos()),
            has_backlog: AtomicBool::new(false),
            last_to_upstream: AtomicU64::new(0),
            unanswered_since: AtomicU64::new(0),
            is_unanswered_reported: AtomicBool::new(false),
            acks: Mutex::new(None),
            is_ack_check_requested: AtomicBool::new(false),
            has_upstream_closed: AtomicBool::new(false),
            reset: OnceLock::new(),
            requests: Notify::new(),
        }
    }

    /// Counts bytes that were written to the upstream's socket just now.
    pub(crate) fn count_to_upstream(&self, bytes: usize) {
        self.to_upstream.fetch_add(bytes as u64, Ordering::Relaxed);
        let now = self.clock.now().as_nanos();
        self.last_to_upstream.store(now, Ordering::Relaxed);
        let _ =
            self.unanswered_since
                .compare_exchange(0, now, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Counts bytes that were read from the upstream's socket just now.
    pub(crate) fn count_to_client(&self, bytes: usize) {
        self.to_client.fetch_add(bytes as u64, Ordering::Relaxed);
        let now = self.clock.now().as_nanos();
        self.last_from_upstream.store(now, Ordering::Relaxed);
        if !self.has_backlog() {
            self.last_sign_of_life.store(now, Ordering::Relaxed);
        }
        self.unanswered_since.store(0, Ordering::Relaxed);
        self.is_unanswered_reported.store(false, Ordering::Relaxed);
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

    /// As [`ConnectionStats::last_from_upstream`], but without bytes that have waited for a slow
    /// client. The kernels hold megabytes of those, which the upstream may have sent minutes ago.
    pub(crate) fn last_sign_of_life(&self) -> Moment {
        Moment::from_nanos(self.last_sign_of_life.load(Ordering::Relaxed))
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

    /// Since when the client has been waiting for an answer; [`None`] if the upstream was the last
    /// to send.
    pub(crate) fn unanswered_since(&self) -> Option<Moment> {
        Some(self.unanswered_since.load(Ordering::Relaxed))
            .filter(|since| *since != 0)
            .map(Moment::from_nanos)
    }

    /// Whether the upstream's kernel has acked all bytes of the client, according to a check that
    /// was made after the last write.
    pub(crate) fn is_acknowledged(&self) -> bool {
        let last_sent = self.last_to_upstream();
        self.acks()
            .is_some_and(|acks| acks.observed_at() > last_sent && acks.has_acknowledged_all())
    }

    /// Whether the client has continued to send for at least `after` without an answer. Returns
    /// true only once for each such silence.
    pub(crate) fn newly_unanswered(&self, after: Duration) -> bool {
        let last = self.last_to_upstream();
        self.unanswered_since()
            .is_some_and(|since| last.since(since) >= after)
            && !self.is_unanswered_reported.swap(true, Ordering::Relaxed)
    }

    /// Whether the upstream has closed or reset the connection; known up to a second late. The
    /// connection then lasts only for the client to read the rest. Its silence says nothing about
    /// the endpoint, and a later fault of the endpoint does not concern the connection.
    pub(crate) fn has_upstream_closed(&self) -> bool {
        self.has_upstream_closed.load(Ordering::Relaxed)
    }

    pub(super) fn record_upstream_closed(&self) {
        self.has_upstream_closed.store(true, Ordering::Relaxed);
    }

    /// Requests a check of the upstream's acks, which costs a system call. The result appears in
    /// [`ConnectionStats::acks`].
    pub(crate) fn request_ack_check(&self) {
        self.is_ack_check_requested.store(true, Ordering::Relaxed);
        self.requests.notify_one();
    }

    /// The upstream's acks as of the last check; [`None`] before the first.
    pub(crate) fn acks(&self) -> Option<AckHistory> {
        *self.acks.lock()
    }

    /// Requests a reset of both ends. [`None`] means that the upstream is not the reason. Only the
    /// first request counts.
    pub fn request_reset(&self, reason: Option<ResetReason>) {
        let _ = self.reset.set(reason);
        self.requests.notify_one();
    }

    /// The reason given to [`ConnectionStats::request_reset`]; the outer [`None`] if no reset was
    /// requested.
    pub(crate) fn reset_reason(&self) -> Option<Option<ResetReason>> {
        self.reset.get().copied()
    }

    /// For [`forward`](super::forward): completes after each request.
    pub(crate) async fn next_request(&self) {
        self.requests.notified().await;
    }

    /// For [`forward`](super::forward): reads the upstream's acks from the kernel, if a check was
    /// requested.
    pub(crate) fn check_acks_if_requested(&self, upstream: &dyn Stream) {
        if self.is_ack_check_requested.swap(false, Ordering::Relaxed)
            && let Some(state) = upstream.ack_state()
        {
            let mut acks = self.acks.lock();
            *acks = Some(AckHistory::observe(*acks, self.clock.now(), state));
        }
    }
}
