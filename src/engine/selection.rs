//! Ranks the endpoints for new connections.
//!
//! Endpoints with the same rank form a group, and a node's connections take its members in
//! rotation. All endpoints whose round trip is close to the lowest share a rank (the *latency band*).
//! The obvious alternative, a single nearest endpoint, would change with every millisecond of
//! noise, and the new connections of the whole cluster would follow it each time.

use std::time::Duration;

use super::assessment::Standing;
use super::decision::Decision;
use super::endpoint::{Endpoint, Source};
use super::endpoint_set::Tier;
use super::policy;
use super::routing::{Routing, Upstream};
use super::score::{Distance, Score};

/// The least width of the latency band. A request takes several milliseconds anyway. A narrower band
/// would send a whole zone to one apiserver, and follow the noise of a busy node.
const MIN_BAND_MARGIN: Duration = Duration::from_millis(5);

/// An endpoint that is eligible for new connections, as the ranking sees it.
#[derive(Clone, Debug)]
struct Candidate {
    endpoint: Endpoint,
    /// The endpoint's score without regard to its round trip. The ranking compares RTTs only among
    /// endpoints with the same `class`.
    class: Score,
    is_answering: bool,
    has_late_pings: bool,
    /// A late handshake would only add load elsewhere if it were replayed.
    keeps_clients: bool,
    sources: Vec<Source>,
    rtt: Option<Duration>,
    /// The round trip as measured by this node. Timeouts are based on this instead of `rtt`, which
    /// can be too low while it rests on the figures of peers.
    own_rtt: Option<Duration>,
    /// The network's part of the round trip. Unlike the others, it does not rise with the
    /// apiserver's load.
    path_rtt: Duration,
    /// The endpoint's score in the previous ranking; [`None`] if it had none, or while it has too
    /// few samples of its round trip.
    last_score: Option<Score>,
}

impl Candidate {
    fn of(decision: &Decision<'_>) -> Candidate {
        let (endpoint, standing) = (decision.endpoint, decision.standing());
        let round_trips = endpoint.round_trips;
        Candidate {
            endpoint: endpoint.endpoint,
            class: endpoint.class(standing),
            is_answering: endpoint.is_answering,
            has_late_pings: endpoint.has_late_pings(),
            keeps_clients: standing == Standing::KeepsClients,
            sources: endpoint.entry.sources.clone(),
            rtt: round_trips.estimate,
            own_rtt: round_trips.own,
            path_rtt: round_trips.path,
            last_score: endpoint.score.filter(|_| round_trips.is_stable),
        }
    }
}

/// Ranks the endpoints that are eligible for new connections. Returns the routing, and the score of
/// each of its upstreams in the same order.
///
/// `is_starting` means that the agent has just started. `discovers` means that it may then still find
/// apiservers, so that the load balancer must wait for those.
pub(super) fn route(
    all: &[Decision<'_>],
    is_starting: bool,
    discovers: bool,
) -> (Routing, Vec<Score>) {
    // Use a last resort only if all endpoints of the better tiers fail.
    let working = all.iter().filter(|decision| {
        !decision.endpoint.is_retired && !decision.endpoint.has_failed(decision.standing())
    });
    let best_tier = working.map(|decision| decision.endpoint.entry.tier).min();
    let mut endpoints = all.iter().map(|decision| decision.endpoint);
    let awaits_apiserver = is_starting
        && discovers
        && !endpoints.any(|endpoint| endpoint.is_ready() && !endpoint.is_load_balancer());

    let eligible = all.iter().filter(|decision| {
        let endpoint = decision.endpoint;
        let tier = endpoint.entry.tier;
        let is_too_early = awaits_apiserver && endpoint.is_load_balancer()
            || is_starting && tier == Tier::Unsigned;
        !endpoint.is_retired
            && endpoint.is_admissible
            && !decision.is_withheld()
            && !is_too_early
            && best_tier.is_none_or(|best| tier <= best)
    });
    let mut candidates = Vec::from_iter(eligible.map(Candidate::of));
    // In an overload, round trips show backlogs, and all new connections would go to the shortest.
    if candidates.iter().any(|candidate| candidate.keeps_clients) {
        for candidate in &mut candidates {
            candidate.rtt = candidate.rtt.map(|_| candidate.path_rtt);
        }
    }
    rank(&candidates)
}

fn rank(candidates: &[Candidate]) -> (Routing, Vec<Score>) {
    let mut scored: Vec<(Score, &Candidate)> = candidates
        .iter()
        .map(|candidate| (score(candidate, candidates), candidate))
        .collect();
    scored.sort_by_key(|(score, candidate)| (*score, candidate.endpoint));
    let mut routing = Routing::default();
    for (group, members) in (0..).zip(scored.chunk_by(|(score, _), (next, _)| score == next)) {
        for (score, member) in members {
            let is_available =
                member.is_answering && (group == 0 || score.is_only_farther_than(scored[0].0));
            routing
                .upstreams
                .push(upstream(member, group, is_available));
        }
    }
    (
        routing,
        scored.into_iter().map(|(score, _)| score).collect(),
    )
}

fn score(candidate: &Candidate, all: &[Candidate]) -> Score {
    let nearest = all
        .iter()
        .filter(|other| other.class == candidate.class)
        .filter_map(|other| Some((other.rtt?, other.last_score)))
        .min();
    let (Some(rtt), Some((lowest, last_of_nearest))) = (candidate.rtt, nearest) else {
        return candidate.class;
    };
    // Hysteresis: an endpoint that shared the band with the nearest one last time gets twice the
    // margin, so that noise does not flip its rank. Having been near is not enough: an endpoint is
    // also near while it is alone in its class, or while the nearer ones are away.
    let was_near = candidate
        .last_score
        .is_some_and(|last| last.distance == Distance::Near && Some(last) == last_of_nearest);
    // Jitter grows with distance, so the margin is at least a tenth of the round trip.
    let margin = MIN_BAND_MARGIN.max(lowest / 10);
    let limit = lowest + if was_near { 2 * margin } else { margin };
    let distance = if rtt <= limit {
        Distance::Near
    } else {
        Distance::Far(rtt)
    };
    Score {
        distance,
        ..candidate.class
    }
}

/// How long to wait for an upstream with this round trip to answer a ClientHello.
fn first_byte_timeout(rtt: Duration) -> Duration {
    let max = policy::MAX_FIRST_BYTE_TIMEOUT
        .max(rtt.saturating_mul(policy::MIN_FIRST_BYTE_TIMEOUT_ROUND_TRIPS));
    rtt.saturating_mul(policy::FIRST_BYTE_TIMEOUT_ROUND_TRIPS)
        .clamp(policy::MIN_FIRST_BYTE_TIMEOUT, max)
}

fn attempt_delay(rtt: Option<Duration>) -> Duration {
    let Some(rtt) = rtt else {
        return policy::MAX_ATTEMPT_DELAY;
    };
    let max = policy::MAX_ATTEMPT_DELAY.max(rtt.mul_f64(policy::MIN_ATTEMPT_DELAY_ROUND_TRIPS));
    rtt.saturating_mul(policy::ATTEMPT_DELAY_ROUND_TRIPS)
        .clamp(policy::MIN_ATTEMPT_DELAY, max)
}

fn upstream(candidate: &Candidate, group: u32, is_available: bool) -> Upstream {
    Upstream {
        endpoint: candidate.endpoint,
        state: candidate.class.state,
        is_answering: candidate.is_answering,
        is_available,
        has_late_pings: candidate.has_late_pings,
        group,
        rtt: candidate.rtt,
        attempt_delay: attempt_delay(candidate.own_rtt),
        dial_timeout: policy::DIAL_TIMEOUT.max(
            candidate
                .own_rtt
                .unwrap_or_default()
                .saturating_mul(policy::DIAL_TIMEOUT_ROUND_TRIPS),
        ),
        first_byte_timeout: match candidate.own_rtt {
            _ if candidate.keeps_clients => policy::CLIENT_HANDSHAKE_TIMEOUT,
            Some(rtt) => first_byte_timeout(rtt),
            None => policy::MAX_FIRST_BYTE_TIMEOUT,
        },
        sources: candidate.sources.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::endpoint::HealthState;
    use crate::engine::score::{Locality, UpstreamPath};

    fn candidate(last: u8, rtt_ms: Option<f64>) -> Candidate {
        Candidate {
            endpoint: std::net::SocketAddr::from(([10, 0, 0, last], 6443)).into(),
            class: Score {
                state: HealthState::Ready,
                is_readiness_unknown: false,
                is_silent: false,
                path: UpstreamPath::Direct,
                is_slow: false,
                is_recovering: false,
                locality: Locality::Remote,
                distance: Distance::Unmeasured,
            },
            is_answering: true,
            has_late_pings: false,
            keeps_clients: false,
            sources: vec![Source::Gossip],
            rtt: rtt_ms.map(|ms| Duration::from_secs_f64(ms / 1e3)),
            own_rtt: None,
            path_rtt: Duration::ZERO,
            last_score: None,
        }
    }

    /// The last octets of the upstreams' addresses, the best first.
    fn ranked(routing: &Routing) -> Vec<u8> {
        routing
            .upstreams
            .iter()
            .map(|upstream| match upstream.endpoint.addr().ip() {
                std::net::IpAddr::V4(ip) => ip.octets()[3],
                std::net::IpAddr::V6(_) => 0,
            })
            .collect()
    }

    #[test]
    fn only_a_load_balancer_is_dialled_again_for_the_same_client() {
        let redials = |sources: &[Source]| {
            let (routing, _) = rank(&[Candidate {
                sources: sources.into(),
                ..candidate(1, None)
            }]);
            routing.upstreams[0].max_redials()
        };
        assert_eq!(redials(&[Source::Gossip]), 0);
        assert_eq!(
            redials(&[Source::LoadBalancer]),
            policy::MAX_LOAD_BALANCER_REDIALS
        );
        assert_eq!(
            redials(&[Source::Cache, Source::LoadBalancer]),
            policy::MAX_LOAD_BALANCER_REDIALS
        );
        assert_eq!(
            redials(&[Source::Gossip, Source::LoadBalancer]),
            0,
            "an apiserver whose address is configured as that of the load balancer"
        );
    }

    #[test]
    fn a_distant_ready_endpoint_outranks_a_near_suspect_one() {
        let mut near = candidate(1, Some(0.1));
        near.class.state = HealthState::Suspect;
        let (routing, _) = rank(&[near, candidate(2, Some(80.0))]);
        assert_eq!(ranked(&routing), [2, 1]);
    }

    #[test]
    fn among_ready_endpoints_the_local_one_is_first_the_load_balancer_last() {
        let mut local = candidate(1, Some(5.0));
        local.class.locality = Locality::Local;
        let mut load_balancer = candidate(2, Some(0.1));
        load_balancer.class.path = UpstreamPath::LoadBalancer;
        let mut down = candidate(4, Some(0.1));
        down.class.state = HealthState::Down;
        let (routing, _) = rank(&[down, load_balancer, candidate(3, Some(90.0)), local]);
        assert_eq!(ranked(&routing), [1, 3, 2, 4]);
    }

    #[test]
    fn of_failing_endpoints_a_silent_one_is_last() {
        let failing = |last, rtt_ms, is_silent| {
            let mut down = candidate(last, Some(rtt_ms));
            down.class.state = HealthState::Down;
            down.class.is_silent = is_silent;
            down
        };
        let (routing, _) = rank(&[failing(1, 0.1, true), failing(2, 90.0, false)]);
        assert_eq!(ranked(&routing), [2, 1]);
    }

    #[test]
    fn an_unmeasured_endpoint_ranks_after_every_measured_one() {
        let (routing, _) = rank(&[candidate(1, None), candidate(2, Some(500.0))]);
        assert_eq!(ranked(&routing), [2, 1]);
    }

    #[test]
    fn an_endpoint_20_ms_away_is_never_first_while_a_near_one_is_ready() {
        let (routing, _) = rank(&[
            candidate(1, Some(20.0)),
            candidate(2, Some(0.3)),
            candidate(3, Some(0.9)),
        ]);
        for number in 0..6 {
            assert_ne!(
                routing.order(number)[0].endpoint,
                candidate(1, None).endpoint
            );
        }
    }

    #[test]
    fn differences_that_a_request_would_not_notice_do_not_count() {
        for (lowest, other, equals) in [
            (0.2, 4.2, 2),
            (0.2, 6.0, 1),
            (100.0, 109.0, 2),
            (100.0, 112.0, 1),
        ] {
            let (routing, _) = rank(&[candidate(1, Some(lowest)), candidate(2, Some(other))]);
            assert_eq!(
                routing.preferred().count(),
                equals,
                "{lowest} and {other} ms"
            );
        }
    }

    #[test]
    fn the_band_is_wider_only_for_an_endpoint_that_shared_it_with_the_nearest() {
        let (mut nearest, mut edge) = (candidate(1, Some(10.0)), candidate(2, Some(18.0)));
        edge.last_score = Some(Score {
            distance: Distance::Near,
            ..edge.class
        });
        assert_eq!(
            rank(&[nearest.clone(), edge.clone()]).0.preferred().count(),
            1
        );
        nearest.last_score = edge.last_score;
        assert_eq!(rank(&[nearest, edge]).0.preferred().count(), 2);
    }

    #[test]
    fn a_far_upstream_is_available_but_a_recovering_or_slow_one_is_not() {
        let mut all: Vec<_> = (1..=7).map(|last| candidate(last, Some(1.0))).collect();
        all[0].class.locality = Locality::Local;
        all[2].rtt = Some(Duration::from_millis(50));
        all[3].class.is_recovering = true;
        all[4].class.is_slow = true;
        all[5].class.state = HealthState::NotReady;
        all[6].rtt = None;
        let expected = all[..3].iter().map(|member| member.endpoint);
        assert!(rank(&all).0.available().eq(expected));
    }

    #[test]
    fn an_upstream_that_is_down_is_unavailable_even_if_all_are() {
        let mut down = candidate(1, Some(1.0));
        down.class.state = HealthState::Down;
        down.is_answering = false;
        assert_eq!(rank(&[down]).0.available().count(), 0);
    }

    #[test]
    fn each_member_of_a_group_is_first_equally_often() {
        let all: Vec<_> = (1..=3).map(|last| candidate(last, Some(1.0))).collect();
        let (routing, _) = rank(&all);
        for (number, member) in (0..).zip(&all) {
            assert_eq!(routing.order(number)[0].endpoint, member.endpoint);
        }
    }

    #[test]
    fn the_order_of_a_connection_has_each_upstream_once() {
        let all: Vec<_> = (1..=9).map(|last| candidate(last, Some(1.0))).collect();
        let (routing, _) = rank(&all);
        let mut order = routing.order(4);
        order.sort_by_key(|upstream| upstream.endpoint);
        order.dedup_by_key(|upstream| upstream.endpoint);
        assert_eq!(order.len(), 9);
    }
}
