//! Resets that clients want: of connections to an apiserver that was unreachable, suspended or
//! without etcd for longer than prismesh promises to tolerate, while another apiserver answered.
//! An exemption depends only on when the faults really began and ended, and on when the client was
//! reset.

use std::time::Duration;

use serde::Serialize;

use super::trial::{APISERVERS, ClientKind};

/// prismesh must not reset a connection that was unreachable for at most this time.
const TOLERATED_SILENCE: Duration = Duration::from_secs(3);
/// The same while no other apiserver answers. prismesh resets 45 s after the last ack, which can be
/// some seconds older than the loss.
const TOLERATED_GAP: Duration = Duration::from_secs(40);
/// The same for HTTP/2: 6.5 s after the last ack.
const TOLERATED_HTTP2_GAP: Duration = Duration::from_millis(4_400);
/// prismesh must not reset connections to a process that was suspended for at most this time.
const TOLERATED_SUSPENSION: Duration = Duration::from_secs(3);
/// The same for an apiserver without etcd. Two losses that are closer together count as one loss,
/// because the apiserver repeats the result of its last check.
const TOLERATED_WITHOUT_ETCD: Duration = Duration::from_secs(3);
/// A client may see a reset this much later than the end of the fault that caused it.
pub(crate) const RESET_DELAY: Duration = Duration::from_secs(2);
/// Linux's `TCP_RTO_MIN`. Data is sent again after 0.2, 0.6, 1.4 and 3 s.
const FIRST_RETRANSMISSION: Duration = Duration::from_millis(200);
/// A process that runs for less than this time between two suspensions may not have answered any
/// client.
const MIN_RUNNING_TIME: Duration = Duration::from_secs(1);
/// For HTTP/2, two faults of any kind count as one unless a probe can pass between them. That probe
/// is sent 1 s after the last symptom, which a lost dial shows a quarter of a second late.
const MIN_HEALTHY_TIME: Duration = Duration::from_millis(1_600);
/// The same time while `/readyz` is late, so that each probe takes a second.
const MIN_HEALTHY_TIME_WHILE_LATE: Duration = Duration::from_millis(3_600);
/// The exit of a process may be recorded this much later than its last bytes arrive.
const EXIT_RECORDING_DELAY: Duration = Duration::from_millis(100);

/// What really happened to an apiserver. Times are relative to the start of the trial.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Outage {
    pub(crate) apiserver: usize,
    pub(crate) kind: OutageKind,
    pub(crate) from: Duration,
    /// [`None`] while the outage lasts.
    pub(crate) to: Option<Duration>,
}

/// Kinds of outages that can justify a reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OutageKind {
    /// Packets are lost in one or both directions.
    PacketLoss,
    Suspended,
    WithoutEtcd,
    /// By itself, this justifies no reset.
    SlowReadyz,
    /// The process has exited, and all its connections are gone.
    Exited,
}

/// Why a reset counts as no difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Exemption {
    /// Packets were lost for longer than tolerated.
    Silent,
    /// The process was suspended for longer than tolerated.
    Hung,
    /// The client uses HTTP/2, and the apiserver was without etcd for longer than tolerated.
    Etcd,
    /// The client uses HTTP/2, and faults followed each other for longer than one is tolerated.
    Sick,
    /// The process had exited.
    Dead,
    /// The root service has logged its reset of this client, which had gone past the agent.
    Bypass,
    /// The root service has logged its reset of this client, which had lost the agent.
    Lost,
    /// The ruleset was flushed, and the root service has logged its repair.
    Flushed,
    /// The agent was killed while it had this connection.
    Killed,
    /// A firewall held the dial up until the root service released it. Meanwhile the server had failed.
    Delayed,
}

impl Exemption {
    pub(crate) const ALL: [Exemption; 10] = [
        Exemption::Silent,
        Exemption::Hung,
        Exemption::Etcd,
        Exemption::Sick,
        Exemption::Dead,
        Exemption::Bypass,
        Exemption::Lost,
        Exemption::Flushed,
        Exemption::Killed,
        Exemption::Delayed,
    ];
}

/// The exemption for a client that connected to this apiserver at `connected` and was reset at
/// `reset`, if there is one.
pub(crate) fn exemption(
    outages: &[Outage],
    client: ClientKind,
    apiserver: usize,
    connected: Duration,
    reset: Duration,
) -> Option<Exemption> {
    let (slow_readyz, outages): (Vec<Outage>, Vec<Outage>) =
        (outages.iter()).partition(|outage| outage.kind == OutageKind::SlowReadyz);
    let outages = &outages[..];
    let of = |kind| {
        outages
            .iter()
            .filter(move |outage| outage.apiserver == apiserver && outage.kind == kind)
    };
    if exit_after(outages, apiserver, connected)
        .is_some_and(|exit| reset + EXIT_RECORDING_DELAY >= exit)
    {
        return Some(Exemption::Dead);
    }
    // A kernel retransmits after delays that double, so the next attempt may come as long after a
    // silence as the silence was, plus the first delay. A shorter gap between two silences may have
    // passed without a packet.
    let silences = merge(of(OutageKind::PacketLoss), |silence, gap| {
        gap < silence + FIRST_RETRANSMISSION
    });
    // An apiserver without etcd still answers, but only a ready one can replace another for etcd.
    let mut unanswered = outages.to_vec();
    unanswered.retain(|outage| outage.kind != OutageKind::WithoutEtcd);
    let has_alternative =
        |span: &Span| another_answered(&unanswered, apiserver, span.from, span.end_by(reset));
    if silences.iter().any(|span| {
        let tolerated = if has_alternative(span) {
            TOLERATED_SILENCE
        } else if client == ClientKind::Http2Pings {
            TOLERATED_HTTP2_GAP
        } else {
            TOLERATED_GAP
        };
        span.justifies_reset(reset, tolerated)
    }) {
        return Some(Exemption::Silent);
    }
    let losses = merge(of(OutageKind::WithoutEtcd), |_, gap| {
        gap < TOLERATED_WITHOUT_ETCD
    });
    if client == ClientKind::Http2Pings
        && losses.iter().any(|span| {
            span.justifies_reset(reset, TOLERATED_WITHOUT_ETCD)
                && another_answered(outages, apiserver, span.from, span.end_by(reset))
        })
    {
        return Some(Exemption::Etcd);
    }
    let suspensions = merge(of(OutageKind::Suspended), |_, gap| gap < MIN_RUNNING_TIME);
    if (suspensions.iter())
        .any(|span| span.justifies_reset(reset, TOLERATED_SUSPENSION) && has_alternative(span))
    {
        return Some(Exemption::Hung);
    }
    let is_late = slow_readyz.iter().any(|late| {
        late.apiserver == apiserver && late.from < reset && late.to.is_none_or(|to| to > connected)
    });
    let min_gap = if is_late {
        MIN_HEALTHY_TIME_WHILE_LATE
    } else {
        MIN_HEALTHY_TIME
    };
    let kinds = [
        OutageKind::PacketLoss,
        OutageKind::Suspended,
        OutageKind::WithoutEtcd,
    ];
    let is_sick = merge(kinds.into_iter().flat_map(of), |_, gap| gap < min_gap)
        .iter()
        .any(|span| {
            span.justifies_reset(reset, TOLERATED_SUSPENSION)
                && another_answered(outages, apiserver, span.from, span.end_by(reset))
        });
    (client == ClientKind::Http2Pings && is_sick).then_some(Exemption::Sick)
}

/// Whether an apiserver other than `failing` had no outage at some moment from `from` to just before
/// `to`.
fn another_answered(outages: &[Outage], failing: usize, from: Duration, to: Duration) -> bool {
    (0..APISERVERS)
        .filter(|other| *other != failing)
        .any(|other| {
            let own = outages.iter().filter(|outage| outage.apiserver == other);
            !merge(own, |_, _| false)
                .iter()
                .any(|span| span.from <= from && span.end_by(to) == to)
        })
}

/// When the process exited that accepted a connection at the time `connected`.
pub(crate) fn exit_after(
    outages: &[Outage],
    apiserver: usize,
    connected: Duration,
) -> Option<Duration> {
    let exits = outages
        .iter()
        .filter(|outage| outage.apiserver == apiserver && outage.kind == OutageKind::Exited);
    exits
        .map(|outage| outage.from)
        .filter(|from| *from + EXIT_RECORDING_DELAY >= connected)
        .min()
}

struct Span {
    from: Duration,
    to: Option<Duration>,
}

impl Span {
    /// The end of the span, or `now` if that is earlier.
    fn end_by(&self, now: Duration) -> Duration {
        self.to.map_or(now, |to| to.min(now))
    }

    /// Whether it had lasted longer than tolerated at the time of the reset, or by its end shortly
    /// before.
    fn justifies_reset(&self, reset: Duration, tolerated: Duration) -> bool {
        let duration = self.end_by(reset).saturating_sub(self.from);
        duration > tolerated && self.to.is_none_or(|to| reset <= to + RESET_DELAY)
    }
}

/// Joins outages that overlap, and those for which `ignore_gap(previous duration, gap)` is true.
fn merge<'o>(
    outages: impl Iterator<Item = &'o Outage>,
    ignore_gap: impl Fn(Duration, Duration) -> bool,
) -> Vec<Span> {
    let mut spans: Vec<Span> = outages
        .map(|outage| Span {
            from: outage.from,
            to: outage.to,
        })
        .collect();
    spans.sort_by_key(|span| span.from);
    let mut merged: Vec<Span> = Vec::new();
    for next in spans {
        if let Some(last) = merged.last_mut()
            && last
                .to
                .is_none_or(|to| next.from <= to || ignore_gap(to - last.from, next.from - to))
        {
            last.to = last.to.zip(next.to).map(|(one, other)| one.max(other));
        } else {
            merged.push(next);
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exemption(
        outages: &[Outage],
        apiserver: usize,
        connected: Duration,
        reset: Duration,
    ) -> Option<Exemption> {
        super::exemption(outages, ClientKind::Exec, apiserver, connected, reset)
    }

    fn secs(seconds: f64) -> Duration {
        Duration::from_secs_f64(seconds)
    }

    fn outage(kind: OutageKind, from: f64, to: f64) -> Outage {
        Outage {
            apiserver: 1,
            kind,
            from: secs(from),
            to: Some(secs(to)),
        }
    }

    fn loss(from: f64, to: f64) -> Outage {
        outage(OutageKind::PacketLoss, from, to)
    }

    fn suspension(from: f64, to: f64) -> Outage {
        outage(OutageKind::Suspended, from, to)
    }

    #[test]
    fn packet_loss_exempts_after_3_s_and_only_its_apiserver() {
        let outages = [loss(10.0, 16.0)];
        let at = |apiserver, seconds| exemption(&outages, apiserver, secs(0.0), secs(seconds));
        assert_eq!(at(1, 12.9), None, "the loss had lasted less than 3 s");
        assert_eq!(at(1, 13.1), Some(Exemption::Silent));
        assert_eq!(
            at(1, 17.9),
            Some(Exemption::Silent),
            "decided before the end of the loss"
        );
        assert_eq!(at(1, 18.1), None);
        assert_eq!(at(0, 15.0), None);
    }

    #[test]
    fn nothing_is_exempt_for_40_s_while_no_other_apiserver_answers() {
        let at = |own: Outage, others_end: f64, reset: f64| {
            let other = |apiserver| Outage {
                apiserver,
                ..loss(10.0, others_end)
            };
            exemption(&[other(0), own, other(2)], 1, secs(0.0), secs(reset))
        };
        assert_eq!(at(loss(10.0, 40.0), 40.0, 20.0), None);
        assert_eq!(at(loss(10.0, 40.0), 40.0, 41.0), None, "all return at once");
        assert_eq!(at(suspension(12.0, 30.0), 40.0, 20.0), None);
        assert_eq!(at(loss(10.0, 40.0), 15.0, 20.0), Some(Exemption::Silent));
        assert_eq!(at(loss(8.0, 40.0), 40.0, 14.0), Some(Exemption::Silent));
        assert_eq!(at(loss(10.0, 60.0), 60.0, 55.0), Some(Exemption::Silent));
    }

    #[test]
    fn a_suspension_exempts_only_after_more_than_3_s() {
        assert_eq!(
            exemption(&[suspension(5.0, 8.0)], 1, secs(0.0), secs(8.5)),
            None
        );
        assert_eq!(
            exemption(&[suspension(5.0, 8.2)], 1, secs(0.0), secs(8.5)),
            Some(Exemption::Hung)
        );
    }

    #[test]
    fn lost_etcd_exempts_only_http2_while_another_apiserver_has_etcd() {
        let outages = [1, 0, 2].map(|apiserver| Outage {
            apiserver,
            ..outage(OutageKind::WithoutEtcd, 5.0, 15.0)
        });
        let of = |outages, client| super::exemption(outages, client, 1, secs(0.0), secs(11.0));
        assert_eq!(
            of(&outages[..1], ClientKind::Http2Pings),
            Some(Exemption::Etcd)
        );
        assert_eq!(of(&outages[..1], ClientKind::Exec), None);
        assert_eq!(of(&outages, ClientKind::Http2Pings), None);
    }

    #[test]
    fn short_faults_of_different_kinds_add_up_only_for_http2() {
        let of = |next, client| {
            let outages = [suspension(1.0, 3.0), loss(next, next + 2.0)];
            super::exemption(&outages, client, 1, secs(0.0), secs(next + 1.0))
        };
        assert_eq!(of(4.0, ClientKind::Http2Pings), Some(Exemption::Sick));
        assert_eq!(of(5.0, ClientKind::Http2Pings), None);
        assert_eq!(of(4.0, ClientKind::Exec), None);
    }

    #[test]
    fn gaps_in_which_no_packet_can_arrive_are_ignored() {
        // After a loss of 2 s the kernel may retransmit only 2.2 s later.
        assert_eq!(
            exemption(&[loss(1.0, 3.0), loss(4.5, 6.0)], 1, secs(0.0), secs(5.0)),
            Some(Exemption::Silent)
        );
        assert_eq!(
            exemption(&[loss(1.0, 3.0), loss(5.3, 7.0)], 1, secs(0.0), secs(7.0)),
            None
        );
        let suspensions = [suspension(1.0, 3.0), suspension(3.5, 5.5)];
        assert_eq!(
            exemption(&suspensions, 1, secs(0.0), secs(5.0)),
            Some(Exemption::Hung)
        );
        let suspensions = [suspension(1.0, 3.0), suspension(4.5, 6.5)];
        assert_eq!(exemption(&suspensions, 1, secs(0.0), secs(6.0)), None);
    }

    #[test]
    fn overlapping_losses_in_both_directions_count_as_one() {
        assert_eq!(
            exemption(&[loss(1.0, 3.0), loss(2.5, 4.5)], 1, secs(0.0), secs(4.2)),
            Some(Exemption::Silent)
        );
    }

    #[test]
    fn connections_to_a_process_that_exited_are_exempt() {
        let outages = [outage(OutageKind::Exited, 5.0, 7.0)];
        assert_eq!(exemption(&outages, 1, secs(0.0), secs(4.0)), None);
        assert_eq!(
            exemption(&outages, 1, secs(0.0), secs(5.0)),
            Some(Exemption::Dead)
        );
        assert_eq!(
            exemption(&outages, 1, secs(0.0), secs(30.0)),
            Some(Exemption::Dead)
        );
        assert_eq!(
            exemption(&outages, 1, secs(7.5), secs(30.0)),
            None,
            "the connection leads to the next process"
        );
    }
}
