//! The criteria by which endpoints are ranked, in their order.

use std::time::Duration;

use super::endpoint::{HealthState, Source};

/// The rank of an upstream; the lowest is the best.
///
/// **The order of the fields is the policy**: the derived `Ord` compares them from top to bottom.
///
/// | field | prefers | reason |
/// |---|---|---|
/// | `state` | healthier endpoints | They are more likely to serve the client. |
/// | `is_readiness_unknown` | a `/readyz` that returns 200, not 401 or 403 | A starting apiserver answers 403, to clients too, until it has loaded RBAC. |
/// | `is_silent` | endpoints that do not time out | Even a refusal is better: the client loses no time. |
/// | `path` | direct connections | The load balancer adds a hop, and hides which apiserver answers. |
/// | `is_slow` | endpoints whose pings are rarely late | Connections to a slow endpoint may soon be reset. |
/// | `is_recovering` | endpoints whose `/readyz` has not failed recently | One good answer may be part of a flap. |
/// | `locality` | the apiserver on this machine | No network failure can separate this node from it. |
/// | `distance` | near endpoints | Requests take less time. Unmeasured endpoints come last. |
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Score {
    pub(super) state: HealthState,
    pub(super) is_readiness_unknown: bool,
    pub(super) is_silent: bool,
    pub(super) path: UpstreamPath,
    pub(super) is_slow: bool,
    pub(super) is_recovering: bool,
    pub(super) locality: Locality,
    pub(super) distance: Distance,
}

impl Score {
    pub(super) fn is_only_farther_than(self, preferred: Score) -> bool {
        let if_as_near = Score {
            locality: preferred.locality,
            distance: preferred.distance,
            ..self
        };
        self.distance != Distance::Unmeasured && if_as_near == preferred
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Locality {
    Local,
    Remote,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum UpstreamPath {
    Direct,
    LoadBalancer,
}

pub(crate) fn is_load_balancer(sources: &[Source]) -> bool {
    UpstreamPath::of(sources) == UpstreamPath::LoadBalancer
}

impl UpstreamPath {
    /// An address that is known both as the load balancer and as an apiserver counts as direct.
    pub(super) fn of(sources: &[Source]) -> UpstreamPath {
        let is_direct = |source: &Source| {
            matches!(
                source,
                Source::Local
                    | Source::Static
                    | Source::Service
                    | Source::Departed
                    | Source::Gossip
            )
        };
        let is_load_balancer =
            sources.contains(&Source::LoadBalancer) && !sources.iter().any(is_direct);
        if is_load_balancer {
            UpstreamPath::LoadBalancer
        } else {
            UpstreamPath::Direct
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Distance {
    /// The round trip is close enough to the lowest one to rank equally with it.
    Near,
    Far(Duration),
    Unmeasured,
}
