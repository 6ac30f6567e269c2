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
//! | degraded | was late in 5 of the last 10 s, including the last, suddenly or with packet loss | 29 of the last 30 s | HTTP/2 |
//! | degraded | was late in 5 of the last 10 s, including the last, without packet loss, and it is this node's turn | 4 of the last 5 s | HTTP/2 |
//! | degraded | has given no answer to `/readyz` for 7.5 s | 29 of the last 30 s, and was ready meanwhile | HTTP/2 |
//! | cut off | has not acknowledged a ping for 7 s | (none needed) | HTTP/2 that are silent too |
//! | closed port | has refused its dials for 12 to 70 s | 4 of the last 5 s | HTTP/2 |
//!
//! The 4.5 s are the 2 s that the etcd check takes to fail, plus `ETCD_SKEW`. An eviction repeats
//! every second while the fault lasts. New connections avoid the endpoint even earlier.
//!
//! All nodes leave together only an apiserver that has become slow suddenly. A delay that builds up
//! or returns suggests overload, and all its clients would overload the next apiserver too. So the
//! nodes then take turns, one in twenty each second, until the apiserver is on time again. That also
//! applies if its `/readyz` fails, but not if it is dead.
//!
//! A stopping apiserver closes its port, and keeps its watches for up to a minute. If it loses etcd
//! or hangs meanwhile, no ping or probe can show that. Neither can silence, because each watch
//! still gets a bookmark once a minute, and a client may have a hundred watches. So all its HTTP/2
//! connections are evicted, even though most of them work.
//!
//! HTTP/2 clients reconnect and resume their watches. Others, such as `kubectl exec`, lose their
//! work, so they are evicted only from an endpoint that stays dead for longer than a snapshot of
//! its machine takes. Watches over HTTP/1.1 would otherwise never notice.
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
//! - An eviction can outlast its fault by a second or two, and reset a connection that works again.
//! - The pings through a load balancer end at only one of its apiservers. So a load balancer can
//!   only be dead or cut off, and is never a reference.
//! - If etcd stalls for all apiservers, and one reports that more than `ETCD_SKEW` after the others,
//!   the others' connections are reset in vain.
//! - An apiserver without HTTP/2 cannot be pinged, so a failover from it takes up to about 30 s.
//!
//! docs/design/decisions/0022-one-failure-detector.md has the alternatives and the measurements.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::policy::PING_INTERVAL;
use super::selection::Score;
use super::time::Moment;

/// An endpoint counts as faulty after this many one-second ping intervals without a timely answer.
const FAULT_INTERVALS: u32 = 5;
/// All nodes leave a slow apiserver together only for one whose pings have been almost faultless
/// for this many seconds.
const FAULTLESS_INTERVALS: u32 = 30;
/// An apiserver has become slow suddenly if its pings were delayed or late in fewer than this many
/// of the last `FAULTLESS_INTERVALS`. After 10 s, a starved apiserver's leaders have lost their
/// leases, so haste would gain nothing.
const SUDDEN_INTERVALS: u32 = 10;
/// A node's turn to leave a slow apiserver comes once in this many seconds. It lasts one second,
/// or until the eviction that it has begun ends.
const TURN_PERIOD_SECONDS: u64 = 20;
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
/// An apiserver's HTTP/2 connections are evicted once its port has been closed for this many
/// seconds. Until then, a write may be waiting for a webhook, whose default timeout is 10 s.
const CLOSED_PORT_INTERVALS: u32 = 12;
/// A stopping apiserver ends its last connections a minute after it has closed its port. If a port
/// refuses for longer than this, any connections that remain are behind a firewall, and work.
const MAX_CLOSED_PORT_INTERVALS: u32 = 70;
/// A load balancer is assumed to stop using an unreachable apiserver within this many seconds.
/// Until then, unanswered pings through the load balancer may be blamed on that apiserver instead
/// of on the load balancer.
const LOAD_BALANCER_CHECK_INTERVALS: u32 = 60;
/// When an endpoint stops answering pings, only connections that have received nothing for this
/// long are reset; the others still work. This is just under the 5 s that it takes to detect the
/// failure, so connections that stalled with the pings already qualify.
const QUIET_TIME: Duration = Duration::from_millis(4_500);
/// When etcd recovers, one apiserver may report it up to this much later than another. The detector
/// waits this long, so that it does not mistake the delay for a fault.
pub(super) const ETCD_SKEW: Duration = Duration::from_millis(2_500);

/// The outcome of pinging one endpoint for one second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Interval {
    /// All pings in this second were answered promptly.
    Good,
    /// All pings were answered in time, but one took longer than an idle apiserver needs.
    Delayed,
    /// An answer was late, or the kernel had to retransmit a ping.
    Late,
    /// The answer to a ping is overdue, although a TCP ACK shows that the ping has arrived. So the
    /// network works, and the server process is at fault.
    Unanswered,
    /// A ping is overdue and has no TCP ACK, and a test connection did not succeed either.
    Unreachable,
    /// No ping connection is open. This is not a fault, because established connections may still
    /// work: a stopping apiserver closes its port first, and a full conntrack table blocks only new
    /// flows.
    Unmeasured,
}

impl Interval {
    fn is_on_time(self) -> bool {
        matches!(self, Interval::Good | Interval::Delayed)
    }
}

/// The dials that an endpoint has refused since it last accepted one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Refusals {
    /// The endpoint has answered a ping after a refusal. A stopping apiserver ends the ping
    /// connection when it closes its port, so a firewall refuses, and established connections work.
    ByFirewall,
    /// The number of intervals with a refusal, while there was no ping connection.
    Counted(u32),
}

impl Default for Refusals {
    fn default() -> Refusals {
        Refusals::NONE
    }
}

impl Refusals {
    pub(super) const NONE: Refusals = Refusals::Counted(0);

    pub(super) fn count(&mut self) {
        if let Refusals::Counted(intervals) = self {
            *intervals = intervals.saturating_add(1);
        }
    }
}

/// An endpoint's recent ping outcomes, one per one-second interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// Bit masks of the last 32 intervals, with the newest in bit 0. A bit is set in `good` if all
    /// answers arrived in time, in `late` if an answer was late or missing, and in `delayed` if it
    /// was late, missing or delayed.
    good: u32,
    late: u32,
    delayed: u32,
    /// For how many one-second intervals the current ping has been overdue.
    unanswered: u32,
    /// How many of the most recent intervals in a row were [`Interval::Unreachable`].
    unreachable: u32,
    /// How many test connections in a row were neither accepted nor refused while there was no ping
    /// connection. They make no interval late, because established connections may still work.
    pub(super) unanswered_dials: u32,
    pub(super) refused_dials: Refusals,
    /// The newest outcome; [`None`] if that interval was inconclusive.
    newest: Option<Interval>,
}

impl History {
    /// Records the outcome of one ping interval. If this node is `offline` (it reaches no remote
    /// endpoint), the interval counts as neither good nor late, so that the endpoints are not
    /// blamed for this node's outage.
    pub(super) fn push(&mut self, interval: Option<Interval>, offline: bool) {
        self.newest = interval;
        let Some(interval) = interval else {
            return;
        };
        self.unanswered = match interval {
            Interval::Unanswered | Interval::Unreachable => self.unanswered.saturating_add(1),
            _ => 0,
        };
        self.unreachable = match interval {
            Interval::Unreachable => self.unreachable.saturating_add(1),
            _ => 0,
        };
        if !offline {
            let is_late = !interval.is_on_time() && interval != Interval::Unmeasured;
            self.good = self.good << 1 | u32::from(interval.is_on_time());
            self.late = self.late << 1 | u32::from(is_late);
            self.delayed = self.delayed << 1 | u32::from(is_late || interval == Interval::Delayed);
        }
    }

    /// Resets the counts of how many seconds the endpoint has left a ping unanswered. Called when
    /// the endpoint responds to a ping or a dial, or when the ping connection closes.
    pub(super) fn end_silence(&mut self) {
        self.unanswered = 0;
        self.unreachable = 0;
    }

    pub(super) fn unanswered(&self) -> u32 {
        self.unanswered
    }

    pub(super) fn is_unmeasured(&self) -> bool {
        self.newest == Some(Interval::Unmeasured)
    }

    pub(super) fn is_unreachable(&self) -> bool {
        self.unreachable > 0
    }

    /// Whether this apiserver is silent, and a load balancer may still lead to it.
    pub(super) fn may_silence_load_balancer(&self) -> bool {
        (self.unanswered > 0 || self.unanswered_dials > 0)
            && self.unreachable.max(self.unanswered_dials) < LOAD_BALANCER_CHECK_INTERVALS
    }

    pub(super) fn is_slow(&self) -> bool {
        self.late_of_last(2 * FAULT_INTERVALS) >= FAULT_INTERVALS
    }

    /// Whether a stopping apiserver may be serving old watches behind a closed port. That needs a
    /// refusal of the last dial, because otherwise a new process may already have clients.
    fn is_draining(&self) -> bool {
        match self.refused_dials {
            Refusals::Counted(intervals) => {
                (CLOSED_PORT_INTERVALS..MAX_CLOSED_PORT_INTERVALS).contains(&intervals)
                    && self.unanswered_dials == 0
            }
            Refusals::ByFirewall => false,
        }
    }

    fn is_sudden(&self) -> bool {
        count_last(self.delayed, FAULTLESS_INTERVALS) < SUDDEN_INTERVALS
    }

    fn late_of_last(&self, intervals: u32) -> u32 {
        count_last(self.late, intervals)
    }

    fn good_of_last(&self, intervals: u32) -> u32 {
        count_last(self.good, intervals)
    }

    /// Whether pings were answered in time in the newest second, and in at least `intervals - 1` of
    /// the last `intervals` seconds.
    fn is_good_for(&self, intervals: u32) -> bool {
        self.newest.is_some_and(Interval::is_on_time)
            && self.good_of_last(intervals) + 1 >= intervals
    }
}

fn count_last(mask: u32, intervals: u32) -> u32 {
    (mask & ((1 << intervals) - 1)).count_ones()
}

/// What the detector knows about one endpoint.
#[derive(Clone, Debug)]
pub(super) struct Evidence {
    pub(super) history: History,
    /// For how many intervals the current ping has been without a TCP ACK, whether or not dials work.
    pub(super) unacknowledged: u32,
    pub(super) is_load_balancer: bool,
    /// It is this node's turn to leave the endpoint if it is slow.
    pub(super) has_turn: bool,
    /// A ping to any endpoint was retransmitted recently.
    pub(super) has_loss: bool,
    /// The endpoint is a possible failover target: a ready apiserver that may get new connections.
    pub(super) is_reference: bool,
    /// The endpoint's rank at a moment when it has answered its ping; [`None`] if it gets no new
    /// connections.
    pub(super) rank: Option<Score>,
    /// For how long `/readyz` has not failed.
    pub(super) ready_time: Duration,
    /// The apiserver's own node reports that `/readyz` gives no answer.
    pub(super) has_no_answer: bool,
    /// The period in which the apiserver is known to have passed the etcd check of its `/readyz`.
    pub(super) with_etcd: Option<RangeInclusive<Moment>>,
    /// The period in which the apiserver is known to have failed the etcd check of its `/readyz`.
    pub(super) without_etcd: Option<RangeInclusive<Moment>>,
}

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
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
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

/// How the nodes leave an apiserver that is faulty, but not dead.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pace {
    /// Nothing suggests overload, so all nodes may leave now.
    Together,
    /// The apiserver may be overloaded, and this node is one of the few that may leave now.
    InTurn,
    /// The apiserver may be overloaded, and it is the turn of other nodes.
    AwaitingTurn,
}

impl Pace {
    fn of(endpoint: &Evidence) -> Pace {
        // Packet loss is no overload, and needs a faultless reference: on a lossy link of this
        // node, some apiserver is on time for a few seconds by chance.
        if !endpoint.history.is_slow() || endpoint.has_loss {
            Pace::Together
        } else if endpoint.has_turn {
            Pace::InTurn
        } else if endpoint.history.is_sudden() {
            Pace::Together
        } else {
            Pace::AwaitingTurn
        }
    }
}

/// Whether it is now the turn of the node with this seed to leave a slow apiserver.
pub(super) fn is_turn(now: Moment, seed: u64) -> bool {
    now.since(Moment::START).as_secs() % TURN_PERIOD_SECONDS == seed % TURN_PERIOD_SECONDS
}

/// Decides whether to reset the connections to `endpoint`, by comparing it with all `others`.
pub(super) fn eviction(endpoint: &Evidence, others: &[&Evidence]) -> Option<Eviction> {
    let history = &endpoint.history;
    let references = |intervals| {
        let all = others.iter();
        all.filter(move |other| other.is_reference && other.history.is_good_for(intervals))
    };

    // Pings through a load balancer all reach the same apiserver. So if some apiserver does not
    // answer direct pings either, it may be the only fault, and the load balancer's other
    // connections may work. Then declare the load balancer dead only if it also stops sending TCP
    // ACKs.
    let may_be_backend =
        |other: &&Evidence| !other.is_load_balancer && other.history.may_silence_load_balancer();
    let may_ping_silent_backend =
        endpoint.is_load_balancer && !history.is_unreachable() && others.iter().any(may_be_backend);
    let ignores_pings = history.unanswered >= FAULT_INTERVALS
        && history.late_of_last(FAULT_INTERVALS) == FAULT_INTERVALS
        && !may_ping_silent_backend;
    let is_dead = (ignores_pings || history.unanswered_dials >= FAULT_INTERVALS)
        && references(FAULT_INTERVALS).next().is_some();
    let stays_dead = if ignores_pings {
        history.good_of_last(SESSION_INTERVALS) == 0
    } else {
        history.unanswered_dials >= SESSION_INTERVALS
    };

    // An overloaded apiserver also fails its etcd check, or leaves `/readyz` unanswered. That must
    // not make all nodes leave together, so the pace applies to those faults too.
    let pace = Pace::of(endpoint);
    let may_leave = !endpoint.is_load_balancer && pace != Pace::AwaitingTurn;

    // Reset connections for lost etcd only if another apiserver could reach etcd at the same time.
    // If etcd stalls for all apiservers, failing over would not help.
    let is_without_etcd = may_leave
        && endpoint.without_etcd.as_ref().is_some_and(|lost| {
            let mut periods = references(FAULT_INTERVALS).flat_map(|other| &other.with_etcd);
            periods.any(|had| {
                let first = *had.start().max(lost.start());
                first <= *had.end() && first + ETCD_SKEW <= *lost.end()
            })
        });

    // A degraded endpoint still answers now and then. If it ranked first at those times, its
    // clients would return after each eviction.
    let better = |intervals| {
        references(intervals).filter(|other| endpoint.rank.is_none() || other.rank < endpoint.rank)
    };
    let is_late = history.newest.is_some() && history.late_of_last(1) == 1 && history.is_slow();
    let good_intervals = match pace {
        Pace::InTurn => FAULT_INTERVALS,
        Pace::Together | Pace::AwaitingTurn => FAULTLESS_INTERVALS,
    };
    let is_slower = is_late && better(good_intervals).next().is_some();
    let is_hung = endpoint.has_no_answer
        && better(FAULTLESS_INTERVALS)
            .any(|other| other.ready_time >= FAULTLESS_INTERVALS * PING_INTERVAL);
    let is_degraded = may_leave && (is_slower || is_hung);

    let lost_flows = CUT_OFF_INTERVALS..CUT_OFF_INTERVALS + LOST_FLOW_INTERVALS;
    let is_cut_off =
        history.unreachable >= CUT_OFF_INTERVALS || lost_flows.contains(&endpoint.unacknowledged);

    // A load balancer that closes its port can serve its connections for as long as it likes.
    let is_draining = !endpoint.is_load_balancer
        && history.is_draining()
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
        quiet_time_of_others: (is_dead && stays_dead).then_some(SESSION_INTERVALS * PING_INTERVAL),
    })
}

#[cfg(test)]
mod tests {
    use super::ResetReason::{CutOff, Dead, Degraded, WithoutEtcd};
    use super::*;

    /// A ready apiserver with 40 intervals. `script` has the last ones, and the others are good.
    ///
    /// The letters are `g` good, `d` delayed, `l` late, `u` unanswered, `x` unreachable and `-`
    /// unmeasured.
    fn apiserver(script: &str) -> Evidence {
        let mut history = History::default();
        for letter in format!("{script:g>40}").chars() {
            let interval = match letter {
                'g' => Interval::Good,
                'd' => Interval::Delayed,
                'l' => Interval::Late,
                'u' => Interval::Unanswered,
                'x' => Interval::Unreachable,
                _ => Interval::Unmeasured,
            };
            history.push(Some(interval), false);
        }
        Evidence {
            history,
            unacknowledged: 0,
            is_load_balancer: false,
            has_turn: false,
            has_loss: false,
            is_reference: true,
            rank: None,
            ready_time: Duration::from_secs(40),
            has_no_answer: false,
            with_etcd: None,
            without_etcd: None,
        }
    }

    fn reason(endpoint: &Evidence, other: &Evidence) -> Option<ResetReason> {
        eviction(endpoint, &[other]).map(|eviction| eviction.reason)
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
            ("lllll", "llgggggggggg", None),
            ("xxxxxx", "xxxxxx", None),
            ("xxxxxxx", "xxxxxxx", Some(CutOff)),
            ("uuuuuuuuuu", "uuuuuuuuuu", None),
        ] {
            let found = reason(&apiserver(endpoint), &apiserver(other));
            assert_eq!(found, expected, "{endpoint} beside {other}");
        }
    }

    #[test]
    fn nodes_leave_together_only_after_a_sudden_fault() {
        for (endpoint, other, together, in_turn) in [
            ("lllll", "", true, true),
            ("dldlldll", "dddddddddddd", true, true),
            ("ddddddlllll", "", false, true),
            ("llllllgggggggggglllll", "", false, true),
            ("lllll", "llllllggggg", false, true),
            ("lllll", "llg", false, false),
            ("dddddddddddd", "", false, false),
            ("llllllg", "", false, false),
        ] {
            for (has_turn, leaves) in [(false, together), (true, in_turn)] {
                let slow = Evidence {
                    has_turn,
                    ..apiserver(endpoint)
                };
                let found = reason(&slow, &apiserver(other));
                assert_eq!(found.is_some(), leaves, "{endpoint} beside {other}");
            }
        }
    }

    #[test]
    fn a_failing_readyz_of_an_overloaded_apiserver_waits_for_the_turn() {
        let period = Some(Moment::START..=Moment::START + Duration::from_secs(10));
        let other = Evidence {
            with_etcd: period.clone(),
            ..apiserver("")
        };
        for (script, has_turn, leaves) in [
            ("ddddddddddddd", false, true),
            ("lllllg", false, true),
            ("ddddddlllllg", false, false),
            ("ddddddlllllg", true, true),
        ] {
            for has_no_answer in [false, true] {
                let endpoint = Evidence {
                    has_turn,
                    has_no_answer,
                    without_etcd: period.clone().filter(|_| !has_no_answer),
                    ..apiserver(script)
                };
                assert_eq!(reason(&endpoint, &other).is_some(), leaves, "{script}");
            }
        }
    }

    #[test]
    fn with_packet_loss_nodes_take_no_turns() {
        let lossy = Evidence {
            has_loss: true,
            ..apiserver("llllllgggglllll")
        };
        assert_eq!(reason(&lossy, &apiserver("")), Some(Degraded));
        let in_turn = Evidence {
            has_turn: true,
            ..lossy
        };
        assert_eq!(reason(&in_turn, &apiserver("llllllggggg")), None);
    }

    #[test]
    fn a_load_balancer_is_not_blamed_for_an_apiserver_behind_it() {
        for (script, backend, expected) in [
            ("lllll", "", None),
            ("uuuuu", "", Some(Dead)),
            ("uuuuu", "uuuuu", None),
            ("xxxxx", "uuuuu", Some(Dead)),
        ] {
            let load_balancer = Evidence {
                is_load_balancer: true,
                ..apiserver(script)
            };
            let found = eviction(&load_balancer, &[&apiserver(""), &apiserver(backend)]);
            assert_eq!(found.map(|eviction| eviction.reason), expected, "{script}");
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
            let endpoint = Evidence {
                without_etcd: period(lost),
                ..apiserver("")
            };
            let other = Evidence {
                with_etcd: period(had),
                ..apiserver("")
            };
            assert_eq!(reason(&endpoint, &other), expected, "{lost:?} {had:?}");
        }
    }
}
