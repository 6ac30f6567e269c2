//! Checks of each apiserver and load balancer, over connections that this command opens itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use futures_util::future::join_all;

use super::Facts;
use super::diagnosis::{Category, Finding, Level, none_of, skipped, warning};
use crate::engine::event::HealthState;
use crate::probe::{Inspection, Trust};
use crate::report::status::named;
use crate::root::resolve::resolve;
use crate::support::text::list;
use crate::world::real::RealNet;

const MIN_DAYS_LEFT: u64 = 30;
/// kubeadm's new certificates are valid from five minutes ago. This leaves a margin.
const MAX_CLOCK_OFFSET_S: f64 = 30.0;
/// Names by which clients without `tls-server-name` reach the agent.
const LOCAL_NAMES: [&str; 3] = ["127.0.0.1", "::1", "localhost"];

/// By the endpoint's address and node.
type Inspections = BTreeMap<String, Inspection>;

pub(super) async fn check(facts: &Facts) -> Category {
    let (found, failures) = inspect_all(facts).await;
    let inspected = Inspected {
        facts,
        found: &found,
        is_complete: failures.is_empty(),
    };
    let checks = [
        (
            "reachable",
            "all endpoints answer",
            reachable(facts, &found, failures),
        ),
        (
            "trust",
            "the CA and the server name fit all certificates",
            inspected.qualify(trust(facts, &found)),
        ),
        (
            "names",
            "all certificates cover the same local names",
            inspected.qualify(names(&found)),
        ),
        (
            "expiry",
            "their certificates are valid for 30 more days",
            inspected.qualify(expiry(&found)),
        ),
        (
            "clock",
            "the clock agrees with those of the apiservers",
            inspected.qualify(clock(&found)),
        ),
        ("ready", "the agent finds all endpoints ready", ready(facts)),
    ];
    Category::new("apiservers", checks)
}

struct Inspected<'a> {
    facts: &'a Facts,
    found: &'a Inspections,
    /// All endpoints have answered.
    is_complete: bool,
}

impl Inspected<'_> {
    /// A statement about all endpoints is not known to be true while one does not answer.
    fn qualify(&self, finding: Finding) -> Finding {
        self.facts.config()?;
        if self.found.is_empty() {
            return Err(skipped("no apiserver answers"));
        }
        let detail = finding?;
        if self.is_complete {
            return Ok(detail);
        }
        let reason = format!("some endpoints do not answer; true for the others: {detail}");
        Err(skipped(reason.trim_end_matches([':', ' '])))
    }
}

async fn inspect_all(facts: &Facts) -> (Inspections, Vec<String>) {
    let (mut found, mut failures) = (Inspections::new(), Vec::new());
    let (Some(config), Some(trust)) = (&facts.config, &facts.trust) else {
        return (found, failures);
    };

    let mut server_names: BTreeMap<SocketAddr, Option<&str>> = BTreeMap::new();
    for upstream in facts.status.iter().flat_map(|status| &status.upstreams) {
        server_names.insert(upstream.endpoint.addr(), None);
    }
    for addr in config
        .all_service_endpoints()
        .iter()
        .chain(&config.local_apiserver)
    {
        server_names.insert(*addr, None);
    }
    // Configured endpoints come last, so that their server names win.
    for endpoint in config.load_balancers.iter().chain(&config.static_endpoints) {
        let addrs = resolve(&endpoint.address).await;
        if addrs.is_empty() {
            failures.push(format!("{} has no address", endpoint.address));
        }
        for addr in addrs {
            server_names.insert(addr, endpoint.server_name.as_deref());
        }
    }

    let results = join_all(
        server_names
            .iter()
            .map(|(addr, name)| trust.inspect(&RealNet, *addr, *name)),
    )
    .await;
    for (addr, result) in server_names.keys().zip(results) {
        let name = named(facts.status.as_ref(), *addr);
        match result {
            Ok(inspection) => {
                found.insert(name, inspection);
            }
            Err(_) if facts.may_be_removed(addr.ip()) => {}
            Err(reason) => failures.push(format!("{name} does not answer: {reason:#}")),
        }
    }
    (found, failures)
}

fn reachable(facts: &Facts, found: &Inspections, failures: Vec<String>) -> Finding {
    facts.config()?;
    if facts.trust.is_none() {
        return Err(skipped("needs the CA file"));
    }
    let level = if found.is_empty() {
        Level::Error
    } else {
        Level::Warning
    };
    none_of(level, failures)?;
    if found.is_empty() {
        return none_of(level, ["no endpoint that answers is known".to_owned()]);
    }
    Ok(list(found.keys()))
}

fn problems(
    level: Level,
    found: &Inspections,
    problem: impl Fn(&Inspection) -> Option<String>,
) -> Finding {
    none_of(
        level,
        found
            .iter()
            .filter_map(|(addr, inspection)| Some(format!("{addr}: {}", problem(inspection)?))),
    )
}

fn trust(facts: &Facts, found: &Inspections) -> Finding {
    if !facts.trust.as_ref().is_some_and(Trust::has_ca) {
        return Err(skipped("needs a CA"));
    }
    problems(Level::Error, found, |inspection| {
        inspection.rejection.clone()
    })
}

/// A name that only some certificates cover works until the agent chooses another apiserver.
fn names(found: &Inspections) -> Finding {
    let of_any: BTreeSet<&str> = found
        .values()
        .flat_map(|inspection| &inspection.names)
        .map(String::as_str)
        .collect();
    let mut of_all = of_any.clone();
    let mut warnings = Vec::new();
    for (addr, inspection) in found {
        of_all.retain(|name| inspection.names.contains(*name));
        let mut missing = LOCAL_NAMES.to_vec();
        missing.retain(|name| of_any.contains(name) && !inspection.names.contains(*name));
        if !missing.is_empty() {
            warnings.push(format!(
                "{addr}: its certificate lacks {}, which other certificates cover",
                list(missing)
            ));
        }
    }
    none_of(Level::Warning, warnings)?;
    if of_all.is_empty() {
        return Err(warning("no name is in all certificates"));
    }
    Ok(format!("all cover {}", list(of_all)))
}

fn expiry(found: &Inspections) -> Finding {
    problems(Level::Error, found, |inspection| {
        inspection.validity_problem.clone()
    })?;
    let mut fewest_days = u64::MAX;
    let mut warnings = Vec::new();
    for (addr, inspection) in found {
        let days = inspection.remaining_validity.unwrap_or_default().as_secs() / 86_400;
        fewest_days = fewest_days.min(days);
        if days < MIN_DAYS_LEFT {
            warnings.push(format!("{addr}: its certificate expires in {days} days"));
        }
    }
    none_of(Level::Warning, warnings)?;
    Ok(format!("{fewest_days} days left"))
}

fn clock(found: &Inspections) -> Finding {
    if found.values().all(|one| one.clock_offset.is_none()) {
        return Err(skipped("no answer has a date"));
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
    none_of(Level::Warning, warnings)
}

fn ready(facts: &Facts) -> Finding {
    let status = facts.status()?;
    if status.upstreams.is_empty() {
        return Err(skipped("the agent knows no endpoint"));
    }
    let mut not_ready = Vec::new();
    for upstream in &status.upstreams {
        if upstream.state != HealthState::Ready && !upstream.may_be_removed() {
            let name = named(Some(status), upstream.endpoint.addr());
            let state = upstream.state;
            not_ready.push(format!("{name} is {state}: {}", upstream.reason));
        }
    }
    none_of(Level::Warning, not_ready)
}
