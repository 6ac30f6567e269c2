//! Decides which apiservers this node's pods should avoid and use. Pod traffic never reaches the
//! agent, so the root service applies the decision in each pod's network namespace.
//!
//! The root service cannot tell a pod's HTTP/2 connections from `exec` sessions, which cannot
//! resume. It therefore resets connections only when their apiserver fails, never to rebalance them.

use super::decision::Decision;
use super::event::{HealthState, PodOrders, ResetReason};

/// Computes which apiservers this node's pods should use and avoid, and which of their connections
/// to reset.
pub(super) fn orders(all: &[Decision<'_>]) -> PodOrders {
    let mut apiservers = Vec::from_iter(all);
    apiservers.retain(|apiserver| !apiserver.endpoint.entry.service_addresses.is_empty());
    // Without a target, pods could return to an apiserver that they have just left for lost etcd.
    // They had better wait for one whose ping is overdue.
    let has_withheld = apiservers.iter().any(|apiserver| apiserver.is_withheld());
    let state =
        |apiserver: &Decision<'_>| match apiserver.endpoint.ranked_state(apiserver.standing()) {
            HealthState::Suspect if has_withheld => apiserver.endpoint.state_while_answering,
            state => state,
        };
    let doubts = |apiserver: &Decision<'_>| apiserver.endpoint.doubts(apiserver.standing());
    let ready = apiservers.iter().filter(|apiserver| {
        state(apiserver) == HealthState::Ready && !apiserver.endpoint.entry.is_omitted
    });
    let fewest_doubts = ready.map(|apiserver| doubts(apiserver)).min();

    let (mut orders, mut is_cut_off) = (PodOrders::default(), false);
    for apiserver in apiservers {
        let entry = &apiserver.endpoint.entry;
        let addresses = &entry.service_addresses;
        match state(apiserver) {
            // Neither use nor avoid an apiserver that has not been probed yet.
            HealthState::Unverified => {}
            HealthState::Ready
                if apiserver.wanted.is_none()
                    && fewest_doubts.is_none_or(|fewest| doubts(apiserver) <= fewest) =>
            {
                if !entry.is_omitted {
                    orders.targets.extend(addresses);
                }
            }
            _ => {
                orders.avoided.extend(addresses);
                // If this node's own apiserver fails, leave its `hostNetwork` pods on it. kube-vip
                // is such a pod, and must lose its lease for the VIP to move to a healthy node.
                // This applies even if the node does not hold the VIP now, or kube-vip could win
                // the lease back.
                orders.skips_host_network |= entry.is_local();
            }
        }
        if let Some(eviction) = apiserver.eviction() {
            is_cut_off |= eviction.reason == ResetReason::CutOff;
            orders.evicted.extend(
                addresses
                    .iter()
                    .map(|address| (*address, eviction.quiet_time_of_http2)),
            );
        }
    }
    // Leave pods alone if there is no healthy apiserver to steer them to. But if this node has lost
    // its network, still reset their connections: when the network returns, new connections work
    // sooner than stalled ones.
    if orders.avoided.is_empty() || orders.targets.is_empty() && !is_cut_off {
        return PodOrders::default();
    }
    orders
}
