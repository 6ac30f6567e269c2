//! The ranked upstreams, as the proxy gets them. [`super::selection`] makes the ranking.

use std::time::Duration;

use super::endpoint::{Endpoint, HealthState, Source};
use super::policy;
use super::score::{UpstreamPath, is_load_balancer};

/// The ranked upstreams. The proxy reads this for each new connection.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Routing {
    /// Sorted from best to worst. Equally good upstreams, which have the same `group`, are
    /// adjacent.
    pub upstreams: Vec<Upstream>,
    /// Whether a pause or `evict: false` forbids the proxy to reset surplus dials.
    pub holds_resets: bool,
}

/// An endpoint to which the proxy may send clients, with its rank and the timeouts for connecting
/// to it.
#[derive(Clone, Debug, PartialEq)]
pub struct Upstream {
    pub endpoint: Endpoint,
    pub state: HealthState,
    /// Whether this node can reach a verified apiserver at this endpoint, ready or not. Unlike
    /// `state`, this does not depend on gossip.
    pub is_answering: bool,
    /// Whether the upstream answers, and is preferred or ranks lower only because it is farther
    /// away. So one that is not ready, recovering or slow is unavailable, unless all are.
    pub is_available: bool,
    /// Whether it leaves a ping or a probe unanswered now, or its pings are often late.
    pub has_late_pings: bool,
    /// The number of the upstream's group, 0 if it is preferred. Upstreams of one group are equally good.
    pub group: u32,
    /// The estimated round trip.
    pub rtt: Option<Duration>,
    /// If a dial has not connected after this time, the proxy dials the next upstream as well.
    pub attempt_delay: Duration,
    /// A dial counts as failed after this time.
    pub dial_timeout: Duration,
    /// If the upstream does not answer a ClientHello within this time, the proxy resends the
    /// ClientHello to another upstream.
    pub first_byte_timeout: Duration,
    pub sources: Vec<Source>,
}

impl Routing {
    /// The order in which a connection tries the upstreams: group by group, each rotated by `turn`.
    /// Consecutive connections have consecutive turns.
    pub fn order(&self, turn: usize) -> Vec<&Upstream> {
        let groups = self
            .upstreams
            .chunk_by(|upstream, next| upstream.group == next.group);
        let rotated = groups.flat_map(|group| {
            let (behind, ahead) = group.split_at(turn % group.len());
            ahead.iter().chain(behind)
        });
        rotated.collect()
    }

    /// The top-ranked upstreams, which are all equally good.
    pub(crate) fn preferred(&self) -> impl Iterator<Item = Endpoint> {
        let preferred = self
            .upstreams
            .iter()
            .take_while(|upstream| upstream.group == 0);
        preferred.map(|upstream| upstream.endpoint)
    }

    pub(crate) fn available(&self) -> impl Iterator<Item = Endpoint> {
        let available = self
            .upstreams
            .iter()
            .filter(|upstream| upstream.is_available);
        available.map(|upstream| upstream.endpoint)
    }

    pub(crate) fn has_answering_upstream(&self) -> bool {
        self.upstreams.iter().any(|upstream| upstream.is_answering)
    }

    /// Whether any apiserver answers this node directly, without the load balancer.
    pub(crate) fn has_answering_apiserver(&self) -> bool {
        let mut answering = self
            .upstreams
            .iter()
            .filter(|upstream| upstream.is_answering);
        answering.any(|upstream| !upstream.is_load_balancer())
    }

    /// Whether the endpoint is one of the upstreams, and an apiserver of this cluster answers
    /// there, ready or not.
    pub(crate) fn is_answering(&self, endpoint: Endpoint) -> bool {
        self.upstreams
            .iter()
            .any(|upstream| upstream.endpoint == endpoint && upstream.is_answering)
    }

    /// Whether the endpoint is one of the upstreams, and its pings are late.
    pub(crate) fn has_late_pings(&self, endpoint: Endpoint) -> bool {
        self.upstreams
            .iter()
            .any(|upstream| upstream.endpoint == endpoint && upstream.has_late_pings)
    }

    /// The health state of an endpoint; [`None`] if it is not eligible for new connections.
    pub fn state(&self, endpoint: Endpoint) -> Option<HealthState> {
        self.upstreams
            .iter()
            .find(|upstream| upstream.endpoint == endpoint)
            .map(|upstream| upstream.state)
    }

    /// Whether the rankings differ enough to update the proxy. Small RTT changes are ignored.
    pub(super) fn differs_from(&self, other: &Routing) -> bool {
        self.holds_resets != other.holds_resets
            || self.upstreams.len() != other.upstreams.len()
            || self
                .upstreams
                .iter()
                .zip(&other.upstreams)
                .any(|(new, old)| new.differs_from(old))
    }
}

impl Upstream {
    pub(crate) fn is_load_balancer(&self) -> bool {
        is_load_balancer(&self.sources)
    }

    /// Whether a ClientHello would probably be answered at once: this is a ready apiserver whose
    /// pings are on time. A load balancer's pings show nothing about the apiserver that it will
    /// choose next.
    pub(crate) fn is_responsive(&self) -> bool {
        self.state == HealthState::Ready && !self.has_late_pings && !self.is_load_balancer()
    }

    /// How long the proxy waits for a dial to this upstream before it also dials a load balancer.
    /// Only a ready apiserver gets this wait. A direct connection is worth waiting for: behind a
    /// load balancer, the agent cannot tell which apiserver serves a connection, so failover is
    /// less reliable.
    pub(crate) fn head_start(&self) -> Option<Duration> {
        (self.state == HealthState::Ready && !self.is_load_balancer())
            .then_some(policy::MAX_ATTEMPT_DELAY)
    }

    /// How often the proxy may redial this upstream for one client after a refusal or a close. An
    /// apiserver would fail again, but a load balancer may choose another apiserver.
    pub(crate) fn max_redials(&self) -> u32 {
        match UpstreamPath::of(&self.sources) {
            UpstreamPath::Direct => 0,
            UpstreamPath::LoadBalancer => policy::MAX_LOAD_BALANCER_REDIALS,
        }
    }

    fn differs_from(&self, other: &Upstream) -> bool {
        let is_apart =
            |first: Duration, second: Duration| first.max(second) > first.min(second).mul_f64(1.25);
        (self.endpoint, self.state, self.group) != (other.endpoint, other.state, other.group)
            || self.is_answering != other.is_answering
            || self.is_available != other.is_available
            || self.has_late_pings != other.has_late_pings
            || self.sources != other.sources
            || is_apart(self.attempt_delay, other.attempt_delay)
            || is_apart(self.first_byte_timeout, other.first_byte_timeout)
            || self.rtt.is_some() != other.rtt.is_some()
    }
}
