//! Checks of each apiserver and load balancer, over connections that this command opens itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use futures_util::future::join_all;

use super::Facts;
use super::diagnosis::{Category, Finding, Level, error, none_of, skipped, warning};
use crate::engine::Endpoint;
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

/// `announced` are the apiservers that the seeds have named.
pub(super) async fn check(facts: &Facts, announced: Vec<Endpoint>) -> Category {
    let (found, failures) = inspect_all(facts, announced).await;
    let have_all_answered = failures.is_empty();
    // A statement about all endpoints is not known to be true while one does not answer.
    let of_all = |check: &dyn Fn(&Inspections) -> Finding| {
        facts.config()?;
        if found.is_empty() {
            return Err(skipped("no apiserver answers"));
        }
        let detail = check(&found)?;
        if have_all_answered {
            Ok(detail)
        } else {
            Err(skipped(
                format!("some endpoints do not answer; true for the others: {detail}")
                    .trim_end_matches([':', ' ']),
            ))
        }
    };
    let mut checks = vec![
        (
            "reachable",
            "all endpoints answer",
            reachable(facts, &found, failures),
        ),
        (
            "trust",
            "the CA and the server name fit all certificates",
            of_all(&|found| trust(facts, found)),
        ),
        (
            "names",
            "all certificates cover the same local names",
            of_all(&names),
        ),
        (
            "expiry",
            "their certificates are valid for 30 more days",
            of_all(&expiry),
        ),
        (
            "clock",
            "the clock agrees with those of the apiservers",
            of_all(&clock),
        ),
    ];
    if !facts.is_before_start {
        checks.push(("ready", "the agent finds all endpoints ready", ready(facts)));
    }
    Category::new("apiservers", checks)
}

async fn inspect_all(facts: &Facts, announced: Vec<Endpoint>) -> (Inspections, Vec<String>) {
    let (mut found, mut failures) = (Inspections::new(), Vec::new());
    let Some((config, trust)) = facts.config.as_ref().zip(facts.trust.as_ref()) else {
        return (found, failures);
    };
    let known = facts.status.as_ref().map_or(announced, |status| {
        status.upstreams.iter().map(|one| one.endpoint).collect()
    });
    let known = known
        .iter()
        .map(|endpoint| endpoint.addr())
        .chain(config.local_apiserver);
    let mut server_names: BTreeMap<SocketAddr, Option<&str>> =
        known.map(|addr| (addr, None)).collect();
    for endpoint in config.load_balancers.iter().chain(&config.static_endpoints) {
        let addrs = resolve(&endpoint.address).await;
        failures.extend(
            addrs
                .is_empty()
                .then(|| format!("{} has no address", endpoint.address)),
        );
        server_names.extend(
            addrs
                .into_iter()
                .map(|addr| (addr, endpoint.server_name.as_deref())),
        );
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
            Ok(inspection) => found.extend([(name, inspection)]),
            Err(reason) => failures.push(format!("{name} does not answer: {reason:#}")),
        }
    }
    (found, failures)
}

fn reachable(facts: &Facts, found: &Inspections, failures: Vec<String>) -> Finding {
    facts.config()?;
    facts
        .trust
        .as_ref()
        .ok_or_else(|| skipped("needs the CA file"))?;
    // In a new cluster the agents start before the apiservers.
    let level = if found.is_empty() && !facts.is_before_start {
        Level::Error
    } else {
        Level::Warning
    };
    none_of(level, failures)?;
    none_of(
        level,
        found.is_empty().then(|| "no endpoint is known".into()),
    )?;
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
    problems(Level::Warning, found, |inspection| {
        let missing = list(
            LOCAL_NAMES
                .iter()
                .filter(|name| of_any.contains(*name) && !inspection.names.contains(**name)),
        );
        (!missing.is_empty())
            .then(|| format!("its certificate lacks {missing}, which other certificates cover"))
    })?;
    let of_all = list(of_any.iter().filter(|name| {
        found
            .values()
            .all(|inspection| inspection.names.contains(**name))
    }));
    if of_all.is_empty() {
        return Err(warning("no name is in all certificates"));
    }
    Ok(format!("all cover {of_all}"))
}

fn expiry(found: &Inspections) -> Finding {
    let days = |inspection: &Inspection| {
        inspection.remaining_validity.unwrap_or_default().as_secs() / 86_400
    };
    problems(Level::Error, found, |inspection| {
        inspection.validity_problem.clone()
    })?;
    problems(Level::Warning, found, |one| {
        (days(one) < MIN_DAYS_LEFT)
            .then(|| format!("its certificate expires in {} days", days(one)))
    })?;
    Ok(format!(
        "{} days left",
        found.values().map(days).min().unwrap_or_default()
    ))
}

fn clock(found: &Inspections) -> Finding {
    found
        .values()
        .find_map(|inspection| inspection.clock_offset)
        .ok_or_else(|| skipped("no answer has a date"))?;
    problems(Level::Warning, found, |inspection| {
        let offset = inspection
            .clock_offset
            .filter(|offset| offset.abs() > MAX_CLOCK_OFFSET_S)?;
        Some(format!(
            "its clock is {:.0} s {} this node's",
            offset.abs(),
            if offset > 0.0 { "ahead of" } else { "behind" }
        ))
    })
}

fn ready(facts: &Facts) -> Finding {
    let status = facts.status()?;
    let others = status
        .upstreams
        .iter()
        .filter(|upstream| upstream.state != HealthState::Ready);
    let level = if status.can_serve() {
        Level::Warning
    } else {
        Level::Error
    };
    none_of(
        level,
        others.map(|upstream| {
            format!(
                "{} is {}: {}",
                named(Some(status), upstream.endpoint.addr()),
                upstream.state.as_str(),
                upstream.reason
            )
        }),
    )?;
    if status.can_serve() {
        Ok(String::new())
    } else {
        Err(error("no endpoint can take connections"))
    }
}
