//! Checks of each apiserver and load balancer, over connections that this command opens itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use futures_util::future::join_all;

use super::outcome::Outcome;
use crate::admin::Status;
use crate::config::Config;
use crate::engine::Endpoint;
use crate::probe::{Inspection, Trust};
use crate::report::status::named;
use crate::root::node::resolve::resolve;
use crate::support::text::list;
use crate::world::real::RealNet;

const MIN_DAYS_LEFT: u64 = 30;
/// Tolerated clock skew. Well below the five minutes by which kubeadm backdates new certificates.
const MAX_CLOCK_OFFSET_S: f64 = 30.0;
/// The names that a client without `tls-server-name` expects in the apiserver's certificate when it
/// connects to the agent on loopback.
const LOCAL_NAMES: [&str; 3] = ["127.0.0.1", "::1", "localhost"];

/// The TLS inspection of each endpoint, keyed by a label with its address and node name.
type Inspections = BTreeMap<String, Inspection>;

pub(super) async fn certificates_and_clock(
    config: &Config,
    trust: &Trust,
    status: Option<&Status>,
) -> [Outcome; 2] {
    let (mut found, mut failures) = (Inspections::new(), Vec::new());
    let mut server_names: BTreeMap<SocketAddr, Option<&str>> = BTreeMap::new();
    for upstream in status.iter().flat_map(|status| &status.upstreams) {
        server_names.insert(upstream.endpoint.addr(), None);
    }
    for addr in config
        .all_service_endpoints()
        .iter()
        .chain(&config.local_apiserver)
    {
        server_names.insert(*addr, None);
    }
    // Insert the load balancers and static endpoints last, so that their configured TLS server
    // names replace any `None` inserted above.
    for endpoint in config.load_balancers.iter().chain(&config.static_endpoints) {
        let name = endpoint.server_name.as_deref();
        match resolve(&endpoint.address).await {
            Ok(addrs) if addrs.is_empty() => {
                failures.push(format!("{} has no address", endpoint.address));
            }
            Ok(addrs) => server_names.extend(addrs.into_iter().map(|addr| (addr, name))),
            Err(error) => failures.push(error.to_string()),
        }
    }

    let results = join_all(
        server_names
            .iter()
            .map(|(addr, name)| trust.inspect(&RealNet, *addr, *name)),
    )
    .await;
    // `localhost` has two addresses, and a local proxy may listen at only one.
    let is_localhost = |addr: &SocketAddr| Endpoint::from(*addr).is_localhost();
    let local_ports: BTreeSet<u16> = (server_names.keys().zip(&results))
        .filter(|(addr, result)| is_localhost(addr) && result.is_ok())
        .map(|(addr, _)| addr.port())
        .collect();
    for (addr, result) in server_names.keys().zip(results) {
        let name = named(status, *addr);
        match result {
            Ok(inspection) => {
                found.insert(name, inspection);
            }
            Err(_) if status.is_some_and(|status| status.may_have_left(addr.ip())) => {}
            Err(_) if is_localhost(addr) && local_ports.contains(&addr.port()) => {}
            Err(reason) => failures.push(format!("{name} cannot be checked: {reason:#}")),
        }
    }
    [certificates(trust, &found, failures), clock(&found)]
}

/// Checks the certificates that the endpoints have presented. `warnings` already holds a message
/// for each endpoint that did not answer.
fn certificates(trust: &Trust, found: &Inspections, mut warnings: Vec<String>) -> Outcome {
    if found.is_empty() && warnings.is_empty() {
        return Outcome::Skipped("no endpoint has answered".into());
    }
    if !trust.has_ca() {
        warnings.push("there is no CA to verify them with".into());
    }
    let all_names: BTreeSet<&str> = found
        .values()
        .flat_map(|inspection| &inspection.names)
        .map(String::as_str)
        .collect();
    let (mut errors, mut common_names, mut fewest_days) = (Vec::new(), all_names.clone(), u64::MAX);
    for (addr, inspection) in found {
        let days = inspection.remaining_validity.unwrap_or_default().as_secs() / 86_400;
        fewest_days = fewest_days.min(days);
        if trust.has_ca()
            && let Some(problem) = inspection
                .rejection
                .as_ref()
                .or(inspection.validity_problem.as_ref())
        {
            errors.push(format!("{addr}: {problem}"));
        } else if days < MIN_DAYS_LEFT {
            warnings.push(format!("{addr}: its certificate expires in {days} days"));
        }

        // Warn if only some certificates cover a loopback name: a client that uses the name fails
        // as soon as the agent chooses another apiserver.
        common_names.retain(|name| inspection.names.contains(*name));
        for name in LOCAL_NAMES {
            if all_names.contains(name) && !inspection.names.contains(name) {
                warnings.push(format!(
                    "{addr}: its certificate lacks {name}, which other certificates cover"
                ));
            }
        }
    }
    let success = format!(
        "valid for {fewest_days} more days; all cover {}",
        list(common_names)
    );
    Outcome::of(&errors, &warnings, success)
}

fn clock(found: &Inspections) -> Outcome {
    if found
        .values()
        .all(|inspection| inspection.clock_offset.is_none())
    {
        return Outcome::Skipped("no apiserver has sent a date".into());
    }
    let mut warnings = Vec::new();
    for (addr, inspection) in found {
        if let Some(offset) = inspection.clock_offset
            && offset.abs() > MAX_CLOCK_OFFSET_S
        {
            let side = if offset > 0.0 { "ahead of" } else { "behind" };
            warnings.push(format!(
                "{addr}: its clock is {:.0} s {side} this node's",
                offset.abs()
            ));
        }
    }
    let success = format!("within {MAX_CLOCK_OFFSET_S} s of the apiservers that answer");
    Outcome::of(&[], &warnings, success)
}
