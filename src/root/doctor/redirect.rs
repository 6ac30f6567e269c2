//! Checks that redirected connections arrive at the agent.

use std::path::Path;

use nix::unistd::geteuid;

use super::Facts;
use super::diagnosis::{Category, Finding, error, skipped, warning};
use crate::admin::status::RedirectState;
use crate::config::redirect::{Clients, Redirect};
use crate::root::redirect::{bypassing_pods, connect_through, redirects};
use crate::support::text::list;

/// Network interfaces of CNI plugins that translate ClusterIPs with eBPF, before any nftables rule.
const EBPF_INTERFACES: [(&str, &str); 2] = [("cilium_host", "Cilium"), ("bpfin.cali", "Calico")];
const MAX_NAMED_PODS: usize = 5;

/// `user` is the user of the agent.
pub(super) async fn check(facts: &Facts, user: u32) -> Category {
    let checks = [
        (
            "redirect",
            "connections to the load balancer arrive at the agent",
            arrives(facts, Clients::Host, user).await,
        ),
        (
            "redirect-pods",
            "connections of pods to the ClusterIP arrive at the agent",
            pods(facts, user).await,
        ),
    ];
    Category::new("redirect", checks)
}

async fn arrives(facts: &Facts, clients: Clients, user: u32) -> Finding {
    let agent = facts.status()?;
    let mut statuses = agent.redirects.clone();
    statuses.retain(|status| status.clients == clients);
    let configured = match (&facts.config, clients) {
        (Some(config), Clients::Host) => redirects(config).await.map_err(error)?,
        (Some(config), Clients::Pods) => config.redirects(&[]),
        // As on the node of a DaemonSet.
        (None, _) => (statuses.iter())
            .map(|one| Redirect::new(clients, one.address, agent.listen.iter().copied()))
            .collect(),
    };
    if statuses.is_empty() {
        return Err(skipped("nothing is redirected"));
    }
    for status in &statuses {
        match status.state {
            RedirectState::Active => {}
            RedirectState::Local => continue,
            _ => return Err(warning(status)),
        }
        if geteuid().as_raw() == user {
            return Err(skipped("the agent's own user is not redirected"));
        }
        for redirect in configured
            .iter()
            .filter(|one| one.address == status.address)
        {
            let connected = connect_through(redirect, user).await;
            connected.map_err(|reason| warning(format!("{reason:#}")))?;
        }
    }
    Ok(list(statuses))
}

async fn pods(facts: &Facts, user: u32) -> Finding {
    let found = arrives(facts, Clients::Pods, user).await;
    let exists = |(interface, _): &(&str, _)| Path::new("/sys/class/net").join(interface).exists();
    let mut known = facts.status.iter().flat_map(|status| &status.redirects);
    let is_wanted = known.any(|one| one.clients == Clients::Pods)
        || facts
            .config()
            .is_ok_and(|config| config.redirect_pods.is_some());
    match EBPF_INTERFACES.into_iter().find(exists) {
        Some((_, plugin)) if is_wanted => Err(warning(format!(
            "pods are not covered: {plugin} translates the ClusterIP with eBPF, before the redirect"
        ))),
        _ => Ok(found? + "; tested from the host network, not from a pod" + &uncovered_pods()),
    }
}

/// This is no warning, because a NetworkPolicy may keep these pods from the API on purpose.
fn uncovered_pods() -> String {
    let pods = bypassing_pods();
    let named = list(pods.iter().take(MAX_NAMED_PODS));
    match pods.len() {
        0 => String::new(),
        count => format!("; pods on kube-proxy's path: {count}, such as {named}"),
    }
}
