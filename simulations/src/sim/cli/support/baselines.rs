//! The same scenarios and seeds without prismesh, for comparison.

use std::collections::BTreeMap;
use std::time::Duration;

use super::chance;
use super::jobs::{self, Job};
use super::table::Table;
use crate::sim::play::run::Forwarder;
use crate::sim::results::outcome::Outcome;
use crate::sim::results::waits::Waits;

/// Their names on the command line and in tables.
const OTHERS: [(Forwarder, &str); 2] = [(Forwarder::Balancer, "balancer"), (Forwarder::KubeprismModel, "kubeprism-model")];

/// Repeats these runs with each of the others.
pub(crate) fn play(jobs: &[Job], at_once: usize, timeout: Duration) -> anyhow::Result<Vec<Outcome>> {
    let by = |(_, name): &(Forwarder, &str)| {
        let name = (*name).to_owned();
        jobs.iter().map(move |job| {
            let mut job = job.clone();
            job.arguments.extend(["--forwarder".to_owned(), name.clone()]);
            job
        })
    };
    let jobs: Vec<Job> = OTHERS.iter().flat_map(by).collect();
    let mut played = BTreeMap::new();
    let each = jobs.len() / OTHERS.len();
    jobs::run_all(&jobs, at_once, timeout, |place, it| {
        // A run without results lacks this.
        let by = OTHERS[place / each.max(1)].0;
        played.insert(place, Outcome { by, ..it.outcome });
    })?;
    Ok(played.into_values().collect())
}

pub(crate) fn print(outcomes: &[Outcome], baselines: &[Outcome]) {
    let mut table = Table::new(&[
        "forwarded by",
        "runs",
        "connections",
        "failed",
        "share",
        "p50",
        "p99",
        "slowest answered ms",
        "oldest lease s",
    ]);
    for (by, name) in [(Forwarder::Prismesh, "prismesh")].into_iter().chain(OTHERS) {
        let runs: Vec<&Outcome> = outcomes.iter().chain(baselines).filter(|outcome| outcome.by == by).collect();
        let figure = |name: &'static str| runs.iter().filter_map(move |outcome| outcome.figures.get(name).copied());
        let (connections, failed) = (figure("connections").sum::<f64>(), figure("connections_failed").sum::<f64>());
        let max = |name: &'static str| figure(name).fold(0.0, f64::max);
        let waits = Waits::of(runs.iter().copied());
        table.row(vec![
            name.to_owned(),
            runs.len().to_string(),
            format!("{connections:.0}"),
            format!("{failed:.0}"),
            format!("{:.3}%", 100.0 * failed / connections.max(1.0)),
            waits.quantile(0.5),
            waits.quantile(0.99),
            format!("{:.0}", max("first_byte_slowest_ms")),
            format!("{:.0}", max("lease_age_oldest_s")),
        ]);
    }
    for line in table.lines() {
        say!("{line}");
    }
    let failed = outcomes.iter().filter(|outcome| outcome.figures.get("connections_failed").is_some_and(|count| *count > 0.0));
    say!("runs with prismesh in which a connection failed: {}", chance(failed.count(), outcomes.len()));
    say!("p50 and p99 are of all connections; one without an answer counts as the slowest");
    say!("faults of agents (agent-*, agents-*) do not affect the others, which have no agents");
    say!("kubeprism-model is a model of the rules that KubePrism publishes, not KubePrism itself; it lacks the TCP user timeout");
}
