//! What an eviction resets, and why. The [detector](super::detector) decides when one begins.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Which of a failed endpoint's connections to reset, both in the proxy and in pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Eviction {
    pub reason: ResetReason,
    /// Reset each HTTP/2 connection that has received nothing for this long. Zero resets them all.
    pub quiet_time_of_http2: Duration,
    /// The same limit for connections without HTTP/2, such as `kubectl exec`; [`None`] to leave
    /// them all open.
    pub quiet_time_of_others: Option<Duration>,
}

/// Why the proxy resets an established connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ResetReason {
    Dead,
    WithoutEtcd,
    Degraded,
    CutOff,
    /// The connection may still work, and this is routine in a restart of an apiserver.
    ClosedPort,
    /// The connection works, but is reset so that its client reconnects to a preferred upstream.
    Rebalanced,
}

impl ResetReason {
    pub const ALL: [ResetReason; 6] = [
        ResetReason::Dead,
        ResetReason::WithoutEtcd,
        ResetReason::Degraded,
        ResetReason::CutOff,
        ResetReason::ClosedPort,
        ResetReason::Rebalanced,
    ];

    /// The name in logs and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            ResetReason::Dead => "dead",
            ResetReason::WithoutEtcd => "without_etcd",
            ResetReason::Degraded => "degraded",
            ResetReason::CutOff => "cut_off",
            ResetReason::ClosedPort => "closed_port",
            ResetReason::Rebalanced => "rebalanced",
        }
    }
}
