//! Records what has become of this agent's own new connections to one endpoint.
//!
//! Two things are recorded, because they answer different questions:
//!
//! - The TCP handshakes of probes, ping connections and test connections show whether the machine is
//!   there and its port is open. Without a ping connection, they stand in for the pings.
//! - A probe or a ping connection can also fail later, as in its TLS handshake. A client's new
//!   connection would fail too, so a [`FailureStreak`] lowers the health state.

use std::time::Duration;

use super::event::ProbeOutcome;
use super::history::{DialCounts, Refusals};
use super::time::Moment;

/// An apiserver's HTTP/2 connections are evicted once its port has been closed for this many
/// seconds. Until then, a write may be waiting for a webhook, whose default timeout is 10 s.
const CLOSED_PORT_INTERVALS: u32 = 12;
/// A stopping apiserver ends its last connections a minute after it has closed its port. If a port
/// refuses for longer than this, any connections that remain are behind a firewall, and work.
const MAX_CLOSED_PORT_INTERVALS: u32 = 70;
/// The shortest backoff after a failed connection.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Caps the retry backoff for a failed endpoint. The backoff is random and grows with the length of
/// the outage. That spreads the nodes' retries, so that they do not all reconnect at once when an
/// apiserver recovers.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(8);
/// The longest backoff while no endpoint answers. Clients are waiting for the first that returns.
const OUTAGE_RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct Dials {
    last: Dial,
    counts: DialCounts,
    failure: Option<FailureStreak>,
}

/// What has become of the last dial, for a ping connection, a test connection or a probe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Dial {
    #[default]
    Accepted,
    Refused,
    /// It has no answer so far, or has found no route.
    Unanswered,
    /// It got no answer while a ping connection was open. Only new flows may be dropped, as by a
    /// full conntrack table, so further dials say nothing about established connections.
    Dropped,
}

/// A run of consecutive failures of this agent's probes of an endpoint, or of its attempts to open
/// a ping connection.
#[derive(Debug)]
struct FailureStreak {
    /// How the last connection failed.
    outcome: ProbeOutcome,
    /// The number of failures, excluding local errors such as a lack of file descriptors.
    count: u32,
    first: Moment,
    last: Moment,
    backoff: Duration,
}

impl DialCounts {
    pub(super) fn unanswered(self) -> u32 {
        self.unanswered_dials
    }

    pub(super) fn has_refusal(self) -> bool {
        self.refused_dials != Refusals::NONE
    }

    /// Whether a stopping apiserver may be serving old watches behind a closed port. That needs a
    /// refusal of the last dial, because otherwise a new process may already have clients.
    pub(super) fn is_draining(self) -> bool {
        match self.refused_dials {
            Refusals::Counted(intervals) => {
                (CLOSED_PORT_INTERVALS..MAX_CLOSED_PORT_INTERVALS).contains(&intervals)
                    && self.unanswered_dials == 0
            }
            Refusals::ByFirewall => false,
        }
    }
}

impl Dials {
    /// Continues the counts of the previous agent process, and its test connections if it made any.
    pub(super) fn inherit(&mut self, counts: DialCounts, was_testing: bool) {
        self.counts = counts;
        if was_testing {
            self.last = Dial::Unanswered;
        }
    }

    pub(super) fn counts(&self) -> DialCounts {
        self.counts
    }

    pub(super) fn was_last_accepted(&self) -> bool {
        self.last == Dial::Accepted
    }

    /// The number of consecutive failures, without those that this node has caused itself.
    pub(super) fn failures(&self) -> u32 {
        self.failure.as_ref().map_or(0, |failure| failure.count)
    }

    /// How the last probe or ping connection has failed; [`None`] if it has not.
    pub(super) fn last_failure(&self) -> Option<&ProbeOutcome> {
        self.failure.as_ref().map(|failure| &failure.outcome)
    }

    /// When the last failure occurred, if it is too early for the next attempt.
    pub(super) fn backs_off_since(&self, now: Moment, is_outage: bool) -> Option<Moment> {
        let failure = self.failure.as_ref()?;
        let mut pause = failure.backoff;
        if is_outage {
            pause = pause.min(OUTAGE_RETRY_DELAY);
        }
        (now < failure.last + pause).then_some(failure.last)
    }

    pub(super) fn end_backoff(&mut self) {
        if let Some(failure) = &mut self.failure {
            failure.backoff = Duration::ZERO;
        }
    }

    /// Counts the last dial, at the start of an interval without a ping connection. Returns whether to
    /// open a test connection.
    pub(super) fn start_test(&mut self) -> bool {
        let counts = &mut self.counts;
        match self.last {
            Dial::Accepted | Dial::Dropped => return false,
            Dial::Refused => counts.refused_dials.count(),
            Dial::Unanswered => counts.unanswered_dials = counts.unanswered_dials.saturating_add(1),
        }
        self.last = Dial::Unanswered;
        true
    }

    pub(super) fn record_accepted(&mut self) {
        self.last = Dial::Accepted;
        self.counts = DialCounts::default();
    }

    pub(super) fn record_refused(&mut self) {
        self.last = Dial::Refused;
        self.counts.unanswered_dials = 0;
    }

    /// `has_pings` means that a connection for pings is open.
    pub(super) fn record_unanswered(&mut self, has_pings: bool) {
        if has_pings {
            self.last = Dial::Dropped;
        } else if self.last == Dial::Accepted {
            self.last = Dial::Unanswered;
        }
    }

    pub(super) fn record_answered_ping(&mut self) {
        if self.last == Dial::Refused {
            self.counts.refused_dials = Refusals::ByFirewall;
        }
    }

    /// Records a probe or a ping connection that has worked.
    pub(super) fn record_success(&mut self) {
        self.failure = None;
    }

    /// Records a probe or a ping connection that has failed. `random` (0 to 1) jitters the backoff.
    pub(super) fn record_failure(&mut self, now: Moment, outcome: ProbeOutcome, random: f64) {
        let first = self.failure.as_ref().map_or(now, |failure| failure.first);
        let longest = (now.since(first) / 2).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        let is_own_fault = matches!(outcome, ProbeOutcome::LocalError(_));
        self.failure = Some(FailureStreak {
            count: self.failures().saturating_add(u32::from(!is_own_fault)),
            outcome,
            first,
            last: now,
            backoff: longest.mul_f64(1.0 - random / 2.0),
        });
    }
}
