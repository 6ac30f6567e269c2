//! The orders for this node's pods. Pods' traffic never reaches the agent. During a fault, the root
//! service acts in each pod's network namespace instead.
//!
//! The root service sees no ClientHello, so all connections of pods count as HTTP/2. Only an eviction
//! resets them, because a move must not end an `exec`.

use std::collections::BTreeMap;

use super::Endpoint;
use super::event::{HealthState, PodOrders, ResetReason};
use super::monitor::Monitor;

/// `evicts` is false if evictions are only logged.
pub(super) fn orders(monitors: &BTreeMap<Endpoint, Monitor>, evicts: bool) -> PodOrders {
    let mut apiservers = Vec::from_iter(monitors.values());
    apiservers.retain(|one| !one.entry.service_addresses.is_empty());
    // Prefer apiservers that are known to be ready and are not slow. Unknown readiness may mean
    // that the apiserver is starting, and answers 403 to clients until it has loaded RBAC.
    let doubts = |one: &Monitor| (one.is_readiness_unknown(), one.is_slow());
    let ready = apiservers
        .iter()
        .filter(|one| one.state() == HealthState::Ready && !one.entry.is_last_resort);
    let fewest_doubts = ready.map(|one| doubts(one)).min();

    let (mut orders, mut is_cut_off) = (PodOrders::default(), false);
    for apiserver in apiservers {
        let addresses = &apiserver.entry.service_addresses;
        match apiserver.state() {
            // Before its first probe, nothing speaks for or against an apiserver.
            HealthState::Unverified => {}
            HealthState::Ready
                if apiserver.eviction.is_none()
                    && fewest_doubts.is_none_or(|fewest| doubts(apiserver) <= fewest) =>
            {
                if !apiserver.entry.is_last_resort {
                    orders.targets.extend(addresses);
                }
            }
            _ => {
                orders.avoided.extend(addresses);
                // kube-vip as a DaemonSet moves the VIP off a failed apiserver only by losing its
                // lease. This applies to every control-plane node, because the agent may not know
                // the VIP, and because a former holder must not win the lease back.
                orders.skips_host_network |= apiserver.entry.is_local();
            }
        }
        if evicts && let Some(eviction) = apiserver.eviction {
            is_cut_off |= eviction.reason == ResetReason::CutOff;
            (orders.evicted).extend(
                addresses
                    .iter()
                    .map(|address| (*address, eviction.quiet_time_of_http2)),
            );
        }
    }
    // Without a healthy target, pods are left alone. The exception is a network outage of this
    // node, after which new connections recover sooner than old ones.
    if orders.avoided.is_empty() || orders.targets.is_empty() && !is_cut_off {
        return PodOrders::default();
    }
    orders
}
