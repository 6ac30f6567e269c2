//! One assessment of each endpoint, which is all that ranking, eviction, pods and rebalancing read.
//!
//! A [`Monitor`](super::monitor::Monitor) makes it from its private records of pings, dials,
//! readiness and strain. It does not change during a pass. A new fact about endpoints belongs here.
//!
//! Each reader asks whether an endpoint is a good place for clients. All start from the health state,
//! and differ on purpose:
//!
//! | reader | asks for | why it differs |
//! |---|---|---|
//! | ranking | the best [`class`](Assessment::class) | it must choose even if all endpoints are bad, so it orders them and rejects none |
//! | pods | the fewest [`doubts`](Assessment::doubts) | pods reach all listed apiservers alike, so path and distance do not count |
//! | eviction | a [reference](Assessment::is_reference) | the detector judges the pings itself, over a period, so one overdue ping does not count here |
//! | rebalancing | [faultless](Assessment::is_faultless) upstreams | it cuts working connections, so the best of several bad ones is not enough |
//! | the proxy | [no late pings](Assessment::has_late_pings) | it only needs the next handshake to be quick, so a recent failure of `/readyz` does not count |

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use super::endpoint::{Endpoint, HealthState};
use super::endpoint_set::Entry;
use super::event::ApiserverState;
use super::history::DialCounts;
use super::ping_history::{FAULT_INTERVALS, PingHistory};
use super::score::{Distance, Locality, Score, UpstreamPath};
use super::strain::Strain;
use super::time::Moment;

#[derive(Clone, Debug)]
pub(super) struct Assessment {
    pub(super) endpoint: Endpoint,
    pub(super) entry: Arc<Entry>,
    /// No source names the endpoint any more.
    pub(super) is_retired: bool,
    /// The established connections of this node's proxy.
    pub(super) connections: u32,

    pub(super) state: HealthState,
    /// The state by the certificate and `/readyz` alone, as if pings and dials were answered.
    pub(super) state_while_answering: HealthState,
    /// For how long the endpoint has not been ready for a second on end.
    pub(super) unready_time: Duration,
    /// Its certificate is verified. For an address that the operator has configured, it is enough that
    /// none was rejected.
    pub(super) is_admissible: bool,
    /// This node can connect to the endpoint, and has verified its certificate. It need not be ready.
    pub(super) is_answering: bool,

    pub(super) pings: PingHistory,
    /// For how many intervals the current ping has been without a TCP ACK, whether or not dials work.
    pub(super) unacknowledged: u32,
    /// The endpoint is a load balancer whose silence may be that of an apiserver behind it.
    pub(super) may_ping_silent_backend: bool,
    pub(super) round_trips: RoundTrips,

    pub(super) dials: DialCounts,
    /// The last probe or ping connection has failed, and not for a reason on this node.
    pub(super) has_failed_connection: bool,
    /// That failure was a timeout, which would cost a client time too.
    pub(super) has_timed_out: bool,

    /// What `/readyz` says; [`None`] before the first result.
    pub(super) readiness: Option<ApiserverState>,
    /// The apiserver's own node gossips the same `readiness`.
    pub(super) is_reported: bool,
    /// `/readyz` has failed recently.
    pub(super) is_recovering: bool,
    /// For how long `/readyz` has not failed.
    pub(super) ready_time: Duration,
    /// The period in which the apiserver is known to have passed the etcd check of its `/readyz`.
    pub(super) with_etcd: Option<RangeInclusive<Moment>>,
    /// The period in which the apiserver is known to have failed that check.
    pub(super) without_etcd: Option<RangeInclusive<Moment>>,

    pub(super) strain: Strain,

    /// Its rank in the last pass; [`None`] if it was not eligible for new connections.
    pub(super) score: Option<Score>,
    /// It has just been evicted for lost etcd, so that clients had better wait for another apiserver.
    pub(super) is_withheld: bool,
}

/// How an [overload](super::overload) changes an endpoint's rank for new connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Standing {
    #[default]
    Usual,
    /// The apiserver is saturated and still answers, and no other is better. So it ranks as if its pings
    /// and its `/readyz` were on time, and its handshakes are not replayed.
    KeepsClients,
    /// Clients are leaving another apiserver as slow, and must not go to this one. It ranks as slow.
    Avoided,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RoundTrips {
    /// The best estimate, which may rest on the figures of peers.
    pub(super) estimate: Option<Duration>,
    /// The estimate from this node's own samples.
    pub(super) own: Option<Duration>,
    /// The network's part. Unlike the others, it does not rise with the apiserver's load.
    pub(super) path: Duration,
    /// There are enough samples to keep a rank by hysteresis.
    pub(super) is_stable: bool,
}

impl Assessment {
    pub(super) fn is_load_balancer(&self) -> bool {
        self.entry.is_load_balancer()
    }

    /// The same for all addresses of one apiserver.
    pub(super) fn apiserver(&self) -> Endpoint {
        self.entry.first_address.unwrap_or(self.endpoint)
    }

    pub(super) fn is_ready(&self) -> bool {
        self.state == HealthState::Ready
    }

    /// Whether the endpoint has failed for certain, so that a last resort may replace it.
    pub(super) fn has_failed(&self, standing: Standing) -> bool {
        let state = self.ranked_state(standing);
        matches!(state, HealthState::NotReady | HealthState::Down)
    }

    /// The state that counts for new connections.
    pub(super) fn ranked_state(&self, standing: Standing) -> HealthState {
        match standing {
            Standing::KeepsClients if self.has_only_symptoms() => HealthState::Ready,
            Standing::KeepsClients => self.state_while_answering,
            Standing::Usual | Standing::Avoided => self.state,
        }
    }

    /// Whether `/readyz` fails in a way that a backlog explains.
    fn has_only_symptoms(&self) -> bool {
        use ApiserverState::{NoAnswer, WithoutEtcd};
        self.state_while_answering == HealthState::NotReady
            && matches!(self.readiness, Some(WithoutEtcd | NoAnswer))
            && self.pings.has_backlog()
    }

    fn ranks_as_recovering(&self, standing: Standing) -> bool {
        self.is_recovering && standing != Standing::KeepsClients
    }

    fn ranks_as_slow(&self, standing: Standing) -> bool {
        match standing {
            Standing::Usual => self.pings.is_slow(),
            Standing::KeepsClients => false,
            Standing::Avoided => true,
        }
    }

    /// Whether `/readyz` is answered with 401 or 403. The apiserver may be starting, and then answers
    /// 403 to clients too, until it has loaded RBAC.
    pub(super) fn is_readiness_unknown(&self) -> bool {
        self.readiness == Some(ApiserverState::ReadinessUnknown)
    }

    /// Whether a ping is overdue now, or a new connection has timed out.
    fn is_silent(&self) -> bool {
        self.has_timed_out || self.pings.unanswered() > 0
    }

    pub(super) fn has_late_pings(&self) -> bool {
        self.is_silent() || self.pings.is_slow()
    }

    /// The endpoint's score, apart from its distance.
    pub(super) fn class(&self, standing: Standing) -> Score {
        Score {
            is_silent: self.is_silent() && standing != Standing::KeepsClients,
            ..self.class_in(self.ranked_state(standing), standing)
        }
    }

    /// The endpoint's class at a moment when it has answered; [`None`] if it gets no new connections.
    pub(super) fn class_while_answering(&self, standing: Standing) -> Option<Score> {
        self.score
            .map(|_| self.class_in(self.state_while_answering, standing))
    }

    fn class_in(&self, state: HealthState, standing: Standing) -> Score {
        Score {
            state,
            is_readiness_unknown: state == HealthState::Ready && self.is_readiness_unknown(),
            is_silent: false,
            path: UpstreamPath::of(&self.entry.sources),
            is_slow: self.ranks_as_slow(standing),
            is_recovering: self.ranks_as_recovering(standing),
            locality: if self.entry.is_local() {
                Locality::Local
            } else {
                Locality::Remote
            },
            distance: Distance::Unmeasured,
        }
    }

    /// What speaks against the apiserver as a target for pods. The lowest value is the best.
    pub(super) fn doubts(&self, standing: Standing) -> impl Ord + Copy + use<> {
        (
            self.ranked_state(standing),
            self.is_readiness_unknown(),
            self.ranks_as_slow(standing),
            self.ranks_as_recovering(standing),
        )
    }

    /// Whether evicted clients could go to this apiserver. `has_loss` means that a ping to any endpoint
    /// was retransmitted recently.
    pub(super) fn is_reference(&self, has_loss: bool) -> bool {
        // If this node's network link is faulty, remote apiservers look bad, while pings to the
        // local one still succeed. So the local apiserver counts as proof that failover would help
        // only if its `/readyz` succeeds and no ping was retransmitted recently.
        let is_unproven = self.entry.is_local() && (self.is_readiness_unknown() || has_loss);
        self.state_while_answering == HealthState::Ready
            && self.score.is_some()
            && !self.has_failed_connection
            && !self.is_load_balancer()
            && !is_unproven
    }

    /// Whether this is another apiserver than `failed` that is a reference, and has been on time for so many
    /// intervals.
    pub(super) fn is_reference_for(
        &self,
        failed: &Assessment,
        has_loss: bool,
        intervals: u32,
    ) -> bool {
        self.endpoint != failed.endpoint
            && self.is_reference(has_loss)
            && self.pings.is_good_for(intervals)
    }

    /// Whether this is a load balancer that may get new connections, and leads to a ready apiserver.
    pub(super) fn is_working_load_balancer(&self) -> bool {
        self.is_load_balancer()
            && self.is_ready()
            && self.score.is_some()
            && self.pings.is_good_for(FAULT_INTERVALS)
    }

    /// Whether the endpoint is ready, and has had no recent fault.
    pub(super) fn is_faultless(&self) -> bool {
        self.is_ready() && !self.pings.is_slow() && !self.is_recovering
    }
}
