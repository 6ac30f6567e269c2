//! The failure detector: decides when to *evict* (reset) an endpoint's established connections.
//!
//! Each node pings each endpoint once a second ([`pinger`](super::pinger)). A hang, a power loss,
//! starvation and packet loss all show as late pings. Most evictions also need a *reference*:
//! another apiserver that is ready and answers in time. It shows that this node is not at fault,
//! and that clients have somewhere better to go.
//!
//! | fault | the endpoint | the reference was on time in | connections that are reset |
//! |---|---|---|---|
//! | dead | has left a ping unanswered for 5 s | 4 of the last 5 s | HTTP/2 that are silent too; after 30 s the others |
//! | dead | has no ping connection, and has left its dials unanswered for 5 s | 4 of the last 5 s | the same |
//! | without etcd | has failed its etcd check for 4.5 s | 4 of the last 5 s, and had etcd meanwhile | HTTP/2 |
//! | degraded | was late in 5 of the last 10 s, including the last, and [the CPU](super::overload) allows it | 4 of the last 5 s | HTTP/2 |
//! | degraded | was late as often, with packet loss | 29 of the last 30 s | HTTP/2 |
//! | degraded | has given no answer to `/readyz` for 7.5 s | 29 of the last 30 s, and was ready meanwhile | HTTP/2 |
//! | cut off | has not acknowledged a ping for 7 s | (none needed) | HTTP/2 that are silent too |
//! | closed port | has refused its dials for 12 to 70 s | 4 of the last 5 s | HTTP/2 |
//!
//! The 4.5 s are the 2 s that the etcd check takes to fail, plus `ETCD_SKEW`. An eviction repeats
//! every second while the fault lasts. New connections avoid the endpoint even earlier.
//!
//! An overload can also cause silence, packet loss, a failing etcd check and a silent `/readyz`. So
//! those evict from an overloaded apiserver only if its clients have [room](super::overload).
//!
//! A stopping apiserver closes its port, and keeps its watches for up to a minute. If it loses etcd
//! or hangs meanwhile, no ping or probe can show that. Neither can silence, because each watch
//! still gets a bookmark once a minute, and a client may have a hundred watches. So all its HTTP/2
//! connections are evicted, even though most of them work.
//!
//! HTTP/2 clients reconnect and resume their watches. Others, such as `kubectl exec`, lose their
//! work, so they are evicted only from an endpoint that stays dead for longer than a snapshot of
//! its machine takes. Watches over HTTP/1.1 would otherwise never notice. For that, a working load
//! balancer is as good as a reference.
//!
//! The 5 s are short enough to save a leader's lease, which client-go gives up after about 10 s
//! (`RenewDeadline` in client-go's tools/leaderelection/leaderelection.go). They are long enough to
//! ignore a pause of 3 s, as in a live migration.
//!
//! The detector has these blind spots:
//!
//! - Dials that already failed while pings were answered do not count, because a firewall may block
//!   only new flows. A later failure behind that firewall can go unnoticed, and an agent that starts
//!   meanwhile evicts in vain.
//! - A ping connection whose TLS handshake is under way when the port closes gets no GOAWAY
//!   (`startGracefulShutdown` in golang.org/x/net/http2), so that port looks like such a firewall.
//! - An eviction can outlast its fault by a second or two, and reset a connection that works again.
//! - The pings through a load balancer end at only one of its apiservers. So a load balancer can
//!   only be dead or cut off, and is no reference before those 30 s.
//! - If etcd stalls for all apiservers, and one reports that more than `ETCD_SKEW` after the others,
//!   the others' connections are reset in vain.
//! - An apiserver without HTTP/2 cannot be pinged, so a failover from it takes up to about 30 s.
//!
//! docs/design/decisions/0022-one-failure-detector.md has the alternatives and the measurements.

use std::time::Duration;

use super::assessment::Assessment;
use super::event::ApiserverState;
use super::eviction::{Eviction, ResetReason};
use super::overload::{Excuse, Judgement};
use super::ping_history::{FAULT_INTERVALS, FAULTLESS_INTERVALS};
use super::policy::PING_INTERVAL;

/// Connections are reset once their endpoint has been unreachable for this many seconds, even if no
/// other apiserver works. By then, TCP retransmits so rarely that a leader would lose its lease
/// even if the network recovered, whereas a new connection would work at once.
const CUT_OFF_INTERVALS: u32 = 7;
/// If dials work and a ping is still not acknowledged, a firewall has probably lost the old flows.
/// Their eviction is repeated for only this many intervals, because the clients' new connections
/// work, and must not be reset when they are idle.
const LOST_FLOW_INTERVALS: u32 = 2;
/// Connections without HTTP/2 are evicted after this many intervals without a timely answer.
const SESSION_INTERVALS: u32 = 30;
/// When an endpoint stops answering pings, only connections that have received nothing for this
/// long are reset; the others still work. This is just under the 5 s that it takes to detect the
/// failure, so connections that stalled with the pings already qualify.
const QUIET_TIME: Duration = Duration::from_millis(4_500);
/// When etcd recovers, one apiserver may report it up to this much later than another. The detector
/// waits this long, so that it does not mistake the delay for a fault.
pub(super) const ETCD_SKEW: Duration = Duration::from_millis(2_500);

/// Decides for each endpoint whether to reset its connections. `loads` is in the order of `all`.
/// `has_loss` means that a ping to any endpoint was retransmitted recently.
pub(super) fn decide(
    all: &[Assessment],
    loads: &[Judgement],
    has_loss: bool,
) -> Vec<Option<Eviction>> {
    let all: Vec<_> = all.iter().zip(loads).collect();
    let decide = |&(endpoint, load): &(_, _)| eviction(endpoint, load, &all, has_loss);
    all.iter().map(decide).collect()
}

fn eviction(
    endpoint: &Assessment,
    load: &Judgement,
    all: &[(&Assessment, &Judgement)],
    has_loss: bool,
) -> Option<Eviction> {
    let (pings, has_room) = (&endpoint.pings, load.has_room);
    let references = |intervals| {
        all.iter()
            .filter(move |(other, _)| other.is_reference_for(endpoint, has_loss, intervals))
    };

    let ignores_pings = pings.unanswered() >= FAULT_INTERVALS
        && pings.late_of_last(FAULT_INTERVALS) == FAULT_INTERVALS
        && !endpoint.may_ping_silent_backend;
    let looks_dead = (ignores_pings || endpoint.dials.unanswered() >= FAULT_INTERVALS)
        && (has_room || load.excuse != Excuse::Silence);
    let is_dead = looks_dead && references(FAULT_INTERVALS).next().is_some();
    let stays_dead = if ignores_pings {
        pings.good_of_last(SESSION_INTERVALS) == 0
    } else {
        endpoint.dials.unanswered() >= SESSION_INTERVALS
    };
    // After so long, any other way to an apiserver is better, even a load balancer that may lead back.
    let ends_sessions = looks_dead
        && stays_dead
        && (is_dead
            || all
                .iter()
                .any(|(other, _)| other.is_working_load_balancer()));

    let may_leave = !endpoint.is_load_balancer() && (has_room || load.excuse == Excuse::None);

    // Reset connections for lost etcd only if another apiserver could reach etcd at the same time.
    // If etcd stalls for all apiservers, failing over would not help.
    let is_without_etcd = may_leave
        && endpoint.without_etcd.as_ref().is_some_and(|lost| {
            let mut periods = references(FAULT_INTERVALS).flat_map(|(other, _)| &other.with_etcd);
            periods.any(|had| {
                let first = *had.start().max(lost.start());
                first <= *had.end() && first + ETCD_SKEW <= *lost.end()
            })
        });

    // A degraded endpoint still answers now and then. If it ranked first at those times, its
    // clients would return after each eviction.
    let class = endpoint.class_while_answering(load.standing);
    let better = |intervals| {
        references(intervals).filter(move |(other, load)| {
            class.is_none() || other.class_while_answering(load.standing) < class
        })
    };
    let is_late = pings.is_late_now() && pings.is_slow();
    let is_slower = is_late
        && (has_room && better(FAULT_INTERVALS).next().is_some()
            || endpoint.strain.has_loss && better(FAULTLESS_INTERVALS).next().is_some());
    let is_hung = endpoint.readiness == Some(ApiserverState::NoAnswer)
        && endpoint.is_reported
        && better(FAULTLESS_INTERVALS)
            .any(|(other, _)| other.ready_time >= FAULTLESS_INTERVALS * PING_INTERVAL);
    let is_degraded = may_leave && (is_slower || is_hung);

    let lost_flows = CUT_OFF_INTERVALS..CUT_OFF_INTERVALS + LOST_FLOW_INTERVALS;
    let is_cut_off =
        pings.unreachable() >= CUT_OFF_INTERVALS || lost_flows.contains(&endpoint.unacknowledged);

    // A load balancer that closes its port can serve its connections for as long as it likes.
    let is_draining = !endpoint.is_load_balancer()
        && endpoint.dials.is_draining()
        && references(FAULT_INTERVALS).next().is_some();

    let reason = if is_dead {
        ResetReason::Dead
    } else if is_without_etcd {
        ResetReason::WithoutEtcd
    } else if is_degraded {
        ResetReason::Degraded
    } else if is_cut_off {
        ResetReason::CutOff
    } else if is_draining {
        ResetReason::ClosedPort
    } else if ends_sessions {
        ResetReason::Dead
    } else {
        return None;
    };
    Some(Eviction {
        reason,
        quiet_time_of_http2: if is_without_etcd || is_degraded || is_draining {
            Duration::ZERO
        } else {
            QUIET_TIME
        },
        quiet_time_of_others: ends_sessions.then_some(SESSION_INTERVALS * PING_INTERVAL),
    })
}

#[cfg(test)]
mod tests {
    use super::ResetReason::{CutOff, Dead, Degraded, WithoutEtcd};
    use super::*;
    use crate::engine::assessment::Standing;
    use crate::engine::endpoint::{HealthState, Source};
    use crate::engine::endpoint_set::Entry;
    use crate::engine::monitor::Monitor;
    use crate::engine::ping_history::{Interval, PingHistory};
    use crate::engine::testing;
    use crate::engine::time::Moment;

    /// A ready apiserver with 40 intervals. `script` has the last ones, and the others are good.
    ///
    /// The letters are `g` good, `d` delayed, `l` late, `u` unanswered, `x` unreachable and `-`
    /// unmeasured.
    fn apiserver(script: &str) -> Assessment {
        let mut pings = PingHistory::default();
        for letter in format!("{script:g>40}").chars() {
            let interval = match letter {
                'g' => Interval::Good,
                'd' => Interval::Delayed,
                'l' => Interval::Late,
                'u' => Interval::Unanswered,
                'x' => Interval::Unreachable,
                _ => Interval::Unmeasured,
            };
            pings.push(Some(interval), false);
        }
        let address = testing::apiserver(1);
        let new = Monitor::new(Moment::START, address, address.tag(), Entry::default(), 0);
        Assessment {
            pings,
            state_while_answering: HealthState::Ready,
            ready_time: Duration::from_secs(40),
            ..new.assess(Moment::START)
        }
    }

    /// `other` is eligible for new connections, and `endpoint` is not.
    fn reason_with(
        has_loss: bool,
        has_room: bool,
        endpoint: &Assessment,
        other: &Assessment,
    ) -> Option<ResetReason> {
        let other = Assessment {
            endpoint: testing::apiserver(2),
            score: Some(other.class(Standing::Usual)),
            ..other.clone()
        };
        let load = Judgement {
            has_room,
            ..Judgement::default()
        };
        eviction(endpoint, &load, &[(&other, &load)], has_loss).map(|eviction| eviction.reason)
    }

    fn reason(endpoint: &Assessment, other: &Assessment) -> Option<ResetReason> {
        reason_with(false, true, endpoint, other)
    }

    #[test]
    fn late_pings_evict_only_beside_a_better_apiserver() {
        for (endpoint, other, expected) in [
            ("uuuu", "", None),
            ("uuuuu", "", Some(Dead)),
            ("xxxxx", "lllllggggg", Some(Dead)),
            ("uuuuu", "llg", None),
            ("uuuuu", "l", None),
            ("----------", "", None),
            ("lglglglgl", "", Some(Degraded)),
            ("lglglglgl", "lg", Some(Degraded)),
            ("lglglglglg", "", None),
            ("lglglgl", "", None),
            ("lllll", "llgggggggggg", Some(Degraded)),
            ("lllll", "llg", None),
            ("xxxxxx", "xxxxxx", None),
            ("xxxxxxx", "xxxxxxx", Some(CutOff)),
            ("uuuuuuuuuu", "uuuuuuuuuu", None),
        ] {
            let found = reason(&apiserver(endpoint), &apiserver(other));
            assert_eq!(found, expected, "{endpoint} beside {other}");
        }
    }

    #[test]
    fn packet_loss_needs_no_room_but_a_faultless_reference() {
        let mut lossy = apiserver("llllllgggglllll");
        lossy.strain.has_loss = true;
        for (other, expected) in [("", Some(Degraded)), ("llllllggggg", None)] {
            let found = reason_with(true, false, &lossy, &apiserver(other));
            assert_eq!(found, expected, "beside {other}");
        }
    }

    #[test]
    fn a_load_balancer_is_not_blamed_for_an_apiserver_behind_it() {
        for (script, may_ping_silent_backend, expected) in [
            ("lllll", false, None),
            ("uuuuu", false, Some(Dead)),
            ("uuuuu", true, None),
        ] {
            let entry = Entry {
                sources: vec![Source::LoadBalancer],
                ..Entry::default()
            };
            let load_balancer = Assessment {
                entry: entry.into(),
                may_ping_silent_backend,
                ..apiserver(script)
            };
            assert_eq!(reason(&load_balancer, &apiserver("")), expected, "{script}");
        }
    }

    #[test]
    fn lost_etcd_evicts_only_if_another_apiserver_had_etcd_meanwhile() {
        let period = |[from, to]: [u64; 2]| {
            let at = |second| Moment::START + Duration::from_secs(second);
            Some(at(from)..=at(to))
        };
        for (lost, had, expected) in [
            ([10, 13], [0, 13], Some(WithoutEtcd)),
            ([10, 12], [0, 12], None),
            ([10, 20], [0, 9], None),
            // etcd is back for all, and one apiserver has noticed that first.
            ([10, 20], [19, 20], None),
            ([10, 20], [15, 15], Some(WithoutEtcd)),
        ] {
            let endpoint = Assessment {
                without_etcd: period(lost),
                ..apiserver("")
            };
            let other = Assessment {
                with_etcd: period(had),
                ..apiserver("")
            };
            assert_eq!(reason(&endpoint, &other), expected, "{lost:?} {had:?}");
        }
    }
}
