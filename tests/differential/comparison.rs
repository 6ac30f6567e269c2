//! Compares the clients of a pair: whatever the direct client survived, the client of prismesh must
//! have survived too.

use std::fmt;
use std::time::Duration;

use super::exemption::{Exemption, Outage, OutageKind, exemption, exit_after};
use super::last_answer::READING_TIME;
use super::node_history::{Failure, NodeHistory};
use super::pair::{ClientResult, PairResult};
use super::vip::HOLDER;

/// If both clients fail, the client of prismesh may fail this much earlier: their kernels notice at
/// different times.
const SIMULTANEOUS: Duration = Duration::from_secs(2);
/// The client of prismesh may be slightly slower than the direct client. So it may fail when its
/// apiserver exits, if the direct client finished at most this long before that exit.
const MIN_MARGIN_BEFORE_EXIT: Duration = Duration::from_secs(1);
/// For a long exchange, [`MIN_MARGIN_BEFORE_EXIT`] grows to the direct client's duration divided by
/// this number.
const MARGIN_SHARE: u32 = 4;

/// The result of comparing the clients of a pair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    /// Both exchanges ended as they would have without a fault.
    BothSurvived,
    BothFailed,
    /// Only the client of prismesh survived.
    DirectFailedAlone,
    /// Only the direct client survived, and the error of the other one has an accepted reason.
    Exempt(Exemption),
    /// The client of prismesh fared worse than the direct client, without an accepted reason.
    Difference(String),
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Comparison::BothSurvived => f.write_str("both survived"),
            Comparison::BothFailed => f.write_str("both failed"),
            Comparison::DirectFailedAlone => f.write_str("direct client failed alone"),
            Comparison::Exempt(exemption) => write!(f, "exempt ({exemption:?})"),
            Comparison::Difference(description) => write!(f, "DIFFERENCE: {description}"),
        }
    }
}

pub(crate) fn compare(pair: &PairResult, outages: &[Outage], node: &NodeHistory) -> Comparison {
    // If the redirect had expired, the client dialled the VIP without the agent, and could reach
    // only the apiserver that holds the VIP. Compare it only with that apiserver's direct client.
    let had_no_choice = pair.proxied.local.is_none() && node.may_have_expired(pair.connected);
    let comparisons: Vec<Comparison> = pair
        .direct
        .iter()
        .filter(|(apiserver, _)| !had_no_choice || *apiserver == HOLDER)
        .map(|(apiserver, direct)| compare_with(pair, *apiserver, direct, outages, node))
        .collect();
    // If prismesh connected to no apiserver, the pair has a direct client for each apiserver. The
    // comparison that is worst for prismesh counts.
    let difference = |comparison: &&Comparison| matches!(comparison, Comparison::Difference(_));
    let exempt = |comparison: &&Comparison| matches!(comparison, Comparison::Exempt(_));
    let worst = comparisons
        .iter()
        .find(difference)
        .or_else(|| comparisons.iter().find(exempt))
        .or_else(|| comparisons.first());
    worst.cloned().unwrap_or_else(|| {
        Comparison::Difference("there is no direct client to compare with".to_owned())
    })
}

fn compare_with(
    pair: &PairResult,
    apiserver: usize,
    direct: &ClientResult,
    outages: &[Outage],
    node: &NodeHistory,
) -> Comparison {
    let proxied = &pair.proxied;
    let Err(error) = &proxied.result else {
        return if direct.result.is_ok() {
            Comparison::BothSurvived
        } else {
            Comparison::DirectFailedAlone
        };
    };
    // A hang is accepted only if the client bypassed the agent and the direct client hangs too.
    // That happens if the TCP reset from a killed apiserver is lost.
    if proxied.hangs() && !(direct.hangs() && pair.was_redirected == Some(false)) {
        return Comparison::Difference("with prismesh the client hangs".to_owned());
    }
    let direct_survived = direct.result.is_ok() || direct.at > proxied.at + SIMULTANEOUS;
    if !direct_survived {
        return Comparison::BothFailed;
    }
    if let Some(exemption) = node.exemption(failure(pair, outages)) {
        return Comparison::Exempt(exemption);
    }
    let difference = || {
        let direct = match &direct.result {
            Ok(result) => format!(
                "the direct client ended successfully ({result}) at {:.2} s",
                direct.at.as_secs_f64()
            ),
            Err(error) => format!(
                "the direct client failed only at {:.2} s ({error})",
                direct.at.as_secs_f64()
            ),
        };
        Comparison::Difference(format!(
            "with prismesh the client failed at {:.2} s ({error}); {direct}",
            proxied.at.as_secs_f64()
        ))
    };
    // An established connection must survive an outage of the whole network, so its exemption
    // depends on the outages of all apiservers. A handshake need not survive, because the outage
    // may begin just before its failover. For a handshake, ignore the other apiservers' outages.
    let mut relevant = outages.to_vec();
    relevant.retain(|outage| proxied.local.is_some() || outage.apiserver == apiserver);
    match exemption(
        &relevant,
        pair.pair.kind,
        apiserver,
        pair.connected,
        proxied.at,
    ) {
        None => difference(),
        Some(Exemption::Dead) if direct.result.is_err() => Comparison::BothFailed,
        Some(Exemption::Dead) => {
            let exit = exit_after(outages, apiserver, pair.connected).unwrap_or_default();
            let duration = direct.at.saturating_sub(pair.connected);
            let margin = MIN_MARGIN_BEFORE_EXIT.max(duration / MARGIN_SHARE);
            if direct.at + margin + node.delay(pair.connected, exit) >= exit {
                Comparison::Exempt(Exemption::Dead)
            } else {
                difference()
            }
        }
        Some(other) => Comparison::Exempt(other),
    }
}

fn failure(pair: &PairResult, outages: &[Outage]) -> Failure {
    let has_server_failed = outages.iter().any(|outage| {
        outage.apiserver == HOLDER
            && outage.kind != OutageKind::WithoutEtcd
            && outage.from <= pair.proxied.at
            && outage.to.is_none_or(|to| to >= pair.connected)
    });
    let mut waits_from = pair.connected;
    if pair.pair.kind.is_last_answer() && pair.proxied.local.is_some() {
        waits_from += pair.pair.duration.saturating_sub(READING_TIME);
    }
    Failure {
        was_redirected: pair.was_redirected,
        has_missed_server: pair.proxied.local.is_none()
            && (pair.found_port_closed || has_server_failed),
        connected: pair.connected,
        waits_from,
        at: pair.proxied.at,
    }
}
