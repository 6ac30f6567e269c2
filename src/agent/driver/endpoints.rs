//! Converts the configuration and its DNS results into endpoints for the policy engine.

use crate::config::{Config, ConfiguredEndpoint, Host};
use crate::engine::event::Configured;
use crate::engine::score::is_load_balancer;
use crate::engine::{Endpoint, Event, Source};
use crate::names::Resolved;
use crate::protection::ownership::Redirected;

/// All configured endpoints. A DNS name yields one endpoint for each address it resolves to.
pub(super) fn configured(config: &Config, resolved: &Resolved) -> Vec<Configured> {
    let mut configured = Vec::new();
    if let Some(local) = config.local_apiserver {
        configured.push(Configured {
            endpoint: local.into(),
            source: Source::Local,
            server_name: None,
        });
    }
    for (source, addresses) in [
        (Source::Service, &config.service_endpoints),
        (Source::Departed, &config.former_service_endpoints),
    ] {
        configured.extend(addresses.iter().map(|address| Configured {
            endpoint: (*address).into(),
            source,
            server_name: None,
        }));
    }
    for (source, targets) in [
        (Source::Static, &config.static_endpoints),
        (Source::LoadBalancer, &config.load_balancers),
    ] {
        for target in targets {
            add(&mut configured, source, target, resolved);
        }
    }
    configured
}

/// The endpoints that are configured only as load balancers.
pub(super) fn load_balancers(config: &Config, resolved: &Resolved) -> Vec<Endpoint> {
    let all = configured(config, resolved);
    let sources = |endpoint: Endpoint| -> Vec<Source> {
        let same = all.iter().filter(|known| known.endpoint == endpoint);
        same.map(|known| known.source).collect()
    };
    all.iter()
        .map(|known| known.endpoint)
        .filter(|endpoint| is_load_balancer(&sources(*endpoint)))
        .collect()
}

fn add(
    configured: &mut Vec<Configured>,
    source: Source,
    target: &ConfiguredEndpoint,
    resolved: &Resolved,
) {
    for addr in resolved.get(&target.address).into_iter().flatten() {
        let endpoint = Endpoint::from(*addr);
        if configured
            .iter()
            .any(|known| known.endpoint == endpoint && known.source == source)
        {
            continue;
        }
        configured.push(Configured {
            endpoint,
            source,
            server_name: target.server_name.clone(),
        });
    }
}

/// The name and addresses by which the proxy decides whether a redirected connection is meant for
/// this cluster's API; [`None`] if no redirect is configured.
pub(super) fn redirected(config: &Config, resolved: &Resolved) -> Option<Redirected> {
    let target = config.redirect.as_ref()?;
    let addresses = resolved.get(target).into_iter().flatten();
    Some(Redirected {
        name: match &target.host {
            Host::Name(name) => Some(name.clone()),
            Host::Ip(_) => None,
        },
        addresses: addresses.copied().map(Endpoint::from).collect(),
        apiservers: configured(config, resolved)
            .iter()
            .filter(|configured| configured.source != Source::LoadBalancer)
            .map(|configured| configured.endpoint)
            .collect(),
    })
}

/// The configured `host:port` that resolves to this endpoint.
pub(super) fn name_of(endpoint: Endpoint, config: &Config, resolved: &Resolved) -> Option<String> {
    let stands_for = |target: &&ConfiguredEndpoint| {
        let addrs = resolved.get(&target.address);
        addrs.is_some_and(|addrs| addrs.iter().any(|addr| Endpoint::from(*addr) == endpoint))
    };
    config
        .static_endpoints
        .iter()
        .chain(&config.load_balancers)
        .find(stands_for)
        .map(|target| target.address.to_string())
}

/// The endpoints that an event makes known to the engine.
pub(super) fn named_by(event: &Event) -> Vec<Endpoint> {
    match event {
        Event::Configured(all) => all
            .endpoints
            .iter()
            .map(|configured| configured.endpoint)
            .collect(),
        Event::Cached(endpoints) => endpoints.clone(),
        Event::Baseline(saved) => saved.iter().flatten().copied().collect(),
        Event::Inherited(histories) => histories.iter().map(|(endpoint, _)| *endpoint).collect(),
        Event::Records(records) => records
            .iter()
            .flat_map(|record| record.endpoints.iter().chain(&record.member_endpoints))
            .copied()
            .collect(),
        _ => Vec::new(),
    }
}
