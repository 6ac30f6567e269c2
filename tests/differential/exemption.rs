//! Resets that do not count against prismesh, because they are the intended failover: the apiserver
//! had failed for longer than prismesh promises to tolerate. An exemption depends only on when the
//! faults really began and ended, and on when the client was reset.

use std::ops::Range;
use std::time::Duration;

use serde::Serialize;

use super::trial::{APISERVERS, ClientKind};

/// prismesh promises to reset no connection for a fault that lasts at most this long.
const HARMLESS_FAULT: Duration = Duration::from_secs(3);
/// prismesh promises to reset a connection within this time of a fault. A fault that ended longer
/// ago therefore justifies no reset.
pub(crate) const FAILOVER_TIME: Duration = Duration::from_secs(8);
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
    /// The process has exited, and all its connections are gone.
    Exited,
}

/// Why a failure of the client of prismesh is accepted, although the direct client fared better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Exemption {
    /// The client's apiserver did not answer, and another apiserver did.
    Silent,
    /// The client uses HTTP/2. Its apiserver was without etcd, and another one was healthy.
    Etcd,
    /// The client uses HTTP/2, and its packets were lost while no apiserver answered.
    CutOff,
    /// The process had exited.
    Dead,
    /// The client's connection bypassed the agent. The root service resets such connections.
    Bypass,
    /// A flush of nftables or conntrack, or a firewall rule on the node, has cut the client off
    /// from the agent.
    Lost,
    /// The agent was killed while it had this connection.
    Killed,
    /// The client dialled around the time of a fault of the node, and never connected, because the
    /// apiserver that holds the VIP failed too.
    Delayed,
}

impl Exemption {
    pub(crate) const ALL: [Exemption; 8] = [
        Exemption::Silent,
        Exemption::Etcd,
        Exemption::CutOff,
        Exemption::Dead,
        Exemption::Bypass,
        Exemption::Lost,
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
    use OutageKind::{Exited, PacketLoss, Suspended, WithoutEtcd};
    if exit_after(outages, apiserver, connected)
        .is_some_and(|exit| reset + EXIT_RECORDING_DELAY >= exit)
    {
        return Some(Exemption::Dead);
    }
    let of_kinds = |kinds: &[OutageKind]| {
        let mut outages = outages.to_vec();
        outages.retain(|outage| kinds.contains(&outage.kind));
        outages
    };
    // A reset from a silent apiserver is justified if another apiserver answered. An apiserver
    // without etcd counts as answering.
    if let Some(fault) = long_fault(&of_kinds(&[PacketLoss, Suspended]), apiserver, reset)
        && another_answered(
            &of_kinds(&[PacketLoss, Suspended, Exited]),
            apiserver,
            &fault,
        )
    {
        return Some(Exemption::Silent);
    }
    // The remaining exemptions are for resets that save a leader's lease. Leaders use HTTP/2, so
    // other clients must not be reset for these reasons.
    if client != ClientKind::Http2Pings {
        return None;
    }
    if let Some(fault) = long_fault(
        &of_kinds(&[PacketLoss, Suspended, WithoutEtcd]),
        apiserver,
        reset,
    ) && another_answered(outages, apiserver, &fault)
    {
        return Some(Exemption::Etcd);
    }
    // After an outage of the network, TCP's retransmission back-off can keep the old connection
    // silent until the client has lost its lease. A reset therefore helps, even if no other
    // apiserver answered.
    long_fault(&of_kinds(&[PacketLoss]), apiserver, reset).map(|_| Exemption::CutOff)
}

/// The period from the first to the last of an apiserver's outages shortly before a reset, which
/// count as one fault. [`None`] if there is no outage, or the period is at most [`HARMLESS_FAULT`].
fn long_fault(outages: &[Outage], apiserver: usize, reset: Duration) -> Option<Range<Duration>> {
    let recent = outages.iter().filter(|outage| {
        outage.apiserver == apiserver
            && outage.from < reset
            && outage.to.is_none_or(|to| reset <= to + FAILOVER_TIME)
    });
    let from = recent.clone().map(|outage| outage.from).min()?;
    let to = recent.map(|outage| outage.to.unwrap_or(reset)).max()?;
    let fault = from..to.min(reset);
    (fault.end > fault.start + HARMLESS_FAULT).then_some(fault)
}

/// Whether an apiserver other than `failing` had no outage at some moment of this period.
fn another_answered(outages: &[Outage], failing: usize, period: &Range<Duration>) -> bool {
    let ends = outages.iter().filter_map(|outage| outage.to);
    let mut moments = ends.chain([period.start]).filter(|at| period.contains(at));
    moments.any(|at| {
        let has_outage = |apiserver| {
            outages.iter().any(|outage| {
                outage.apiserver == apiserver
                    && outage.from <= at
                    && outage.to.is_none_or(|to| at < to)
            })
        };
        (0..APISERVERS).any(|other| other != failing && !has_outage(other))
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
        assert_eq!(at(1, 23.9), Some(Exemption::Silent));
        assert_eq!(at(1, 24.1), None, "the loss had ended more than 8 s ago");
        assert_eq!(at(0, 15.0), None);
    }

    #[test]
    fn only_http2_is_exempt_while_no_other_apiserver_answers() {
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

        let gap = [0, 1, 2].map(|apiserver| Outage {
            apiserver,
            ..loss(10.0, 40.0)
        });
        let at = |reset| super::exemption(&gap, ClientKind::Http2Pings, 1, secs(0.0), secs(reset));
        assert_eq!(at(12.9), None);
        assert_eq!(at(13.1), Some(Exemption::CutOff));
    }

    #[test]
    fn a_suspension_exempts_only_after_more_than_3_s() {
        assert_eq!(
            exemption(&[suspension(5.0, 8.0)], 1, secs(0.0), secs(8.5)),
            None
        );
        assert_eq!(
            exemption(&[suspension(5.0, 8.2)], 1, secs(0.0), secs(8.5)),
            Some(Exemption::Silent)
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
    fn short_faults_count_as_one_only_in_close_succession() {
        let at = |next| {
            let outages = [suspension(1.0, 3.0), loss(next, next + 2.0)];
            exemption(&outages, 1, secs(0.0), secs(next + 1.0))
        };
        assert_eq!(at(2.5), None, "both together had lasted 2.5 s");
        assert_eq!(at(4.0), Some(Exemption::Silent));
        assert_eq!(at(10.5), None);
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
