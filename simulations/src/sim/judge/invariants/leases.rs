//! 11, leases kept: a node that can reach an apiserver stays Ready.

use super::InvariantTally;
use super::conditions::MAX_LOSS;
use crate::sim::model::log::ClientKind;
use crate::sim::model::state::{MachineId, Ms};
use crate::sim::play::run::RunResult;

/// The node controller marks a node NotReady after this time without a renewal, in ms.
const GRACE: Ms = 40_000;
/// A missed lease is a violation only if an apiserver was usable for this long without
/// interruption.
const USABLE_FOR: Ms = 20_000;
/// Gaps between renewals up to this are normal, and do not count as a check.
const NORMAL_GAP: Ms = 12_000;

/// prismesh does not know which apiserver a connection through a load balancer reaches, so it
/// cannot reset the connection when that apiserver falls silent. The kubelet notices by itself
/// after this time, as it would without prismesh.
const KUBELET_TIMEOUT: Ms = 57_000;

pub(crate) fn judge(result: &RunResult) -> InvariantTally {
    let mut tally = InvariantTally::new(11, "leases kept");
    if !result.plan.cluster.kubelets {
        return tally;
    }
    for n in 0..result.names.len() {
        let Some(began) = result.history.came_up(n) else {
            continue;
        };
        let renewals = result.log.leases.get(&n).cloned().unwrap_or_default();
        let marks: Vec<Ms> = [began]
            .into_iter()
            .chain(renewals)
            .chain([result.ended])
            .collect();
        for gap in marks.windows(2) {
            if gap[1] - gap[0] > NORMAL_GAP {
                tally.check();
            }
            if let Some(at) = missed(result, n, gap[0], gap[1]) {
                tally.violation(at, || {
                    format!(
                        "{} had not renewed its lease since {} ms although an apiserver was usable",
                        result.names[n], gap[0]
                    )
                });
            }
        }
    }
    tally
}

/// When, between two renewals, a node was NotReady without need.
fn missed(result: &RunResult, n: MachineId, from: Ms, to: Ms) -> Option<Ms> {
    let first = from
        + if through_a_balancer(result, n, from) {
            KUBELET_TIMEOUT
        } else {
            GRACE
        };
    // Endpoints become usable when the world changes, or when nodes have learned of them.
    let since = result.history.usability_changes().map(|at| at + USABLE_FOR);
    let mut moments = [first]
        .into_iter()
        .chain(since)
        .chain(to.checked_sub(1))
        .filter(|at| (first..to).contains(at));
    moments.find(|at| {
        !result
            .history
            .all_usable(n, (at.saturating_sub(USABLE_FOR), *at), MAX_LOSS)
            .is_empty()
    })
}

/// Whether the node's kubelet was connected through a load balancer after its last renewal.
fn through_a_balancer(result: &RunResult, n: MachineId, from: Ms) -> bool {
    let kubelets = result
        .log
        .clients
        .iter()
        .filter(|client| client.node == n && client.kind == ClientKind::Kubelet);
    let open = kubelets
        .filter(|client| client.opened <= from && client.ended.is_none_or(|(at, _)| at > from));
    open.filter_map(|client| result.upstream(client))
        .any(|upstream| {
            result
                .history
                .at(from)
                .servers
                .get(&upstream.to)
                .is_some_and(|server| server.backends.is_some())
        })
}
