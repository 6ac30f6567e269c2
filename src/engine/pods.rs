//! Decides which apiservers this node's pods should avoid and use. Pod traffic never reaches the
//! agent, so the root service applies the decision in each pod's network namespace.
//!
//! The root service cannot tell a pod's HTTP/2 connections from `exec` sessions, which cannot
//! resume. It therefore resets connections only when their apiserver fails, never to rebalance them.

use std::collections::BTreeMap;

use super::endpoint::Endpoint;
use super::event::{HealthState, PodOrders, ResetReason};
use super::monitor::Monitor;
use super::time::Moment;

/// Computes which apiservers this node's pods should use and avoid, and which of their connections
/// to reset. If `evicts` is false, established connections are left alone.
pub(super) fn orders(
    now: Moment,
    monitors: &BTreeMap<Endpoint, Monitor>,
    evicts: bool,
) -> PodOrders {
    let mut apiservers: Vec<_> = monitors.values().collect();
    apiservers.retain(|monitor| !monitor.entry.service_addresses.is_empty());
    // Without a target, pods could return to an apiserver that they have just left for lost etcd.
    // They had better wait for one whose ping is overdue.
    let has_withheld = apiservers.iter().any(|monitor| monitor.is_withheld(now));
    let state = |monitor: &Monitor| match monitor.state() {
        HealthState::Suspect if has_withheld => monitor.state_while_answering(),
        state => state,
    };
    // Prefer apiservers that are known to be ready and are neither slow nor recovering. Unknown readiness may mean
    // that the apiserver is starting, and answers 403 to clients until it has loaded RBAC.
    let doubts = |monitor: &Monitor| {
        (
            monitor.state(),
            monitor.is_readiness_unknown(),
            monitor.pinger.history.is_slow(),
            monitor.readiness.is_recovering(),
        )
    };
    let ready = apiservers
        .iter()
        .filter(|monitor| state(monitor) == HealthState::Ready && !monitor.entry.is_omitted);
    let fewest_doubts = ready.map(|monitor| doubts(monitor)).min();

    let (mut orders, mut is_cut_off) = (PodOrders::default(), false);
    for apiserver in apiservers {
        let addresses = &apiserver.entry.service_addresses;
        match state(apiserver) {
            // Neither use nor avoid an apiserver that has not been probed yet.
            HealthState::Unverified => {}
            HealthState::Ready
                if apiserver.eviction.is_none()
                    && fewest_doubts.is_none_or(|fewest| doubts(apiserver) <= fewest) =>
            {
                if !apiserver.entry.is_omitted {
                    orders.targets.extend(addresses);
                }
            }
            _ => {
                orders.avoided.extend(addresses);
                // If this node's own apiserver fails, leave its `hostNetwork` pods on it. kube-vip
                // is such a pod, and must lose its lease for the VIP to move to a healthy node.
                // This applies even if the node does not hold the VIP now, or kube-vip could win
                // the lease back.
                orders.skips_host_network |= apiserver.entry.is_local();
            }
        }
        if evicts && let Some(eviction) = apiserver.eviction {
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
