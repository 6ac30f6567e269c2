//! `run --baselines`: the same plan and seed without prismesh, for comparison.

use super::jobs::{self, Job};
use super::table;
use crate::sim::model::state::Ms;
use crate::sim::results::outcome::Outcome;

/// Values of `--forwarder`.
const OTHERS: [&str; 2] = ["balancer", "kubeprism-model"];

/// Repeats `job` with each other forwarder, and prints the results beside those of prismesh.
pub(super) fn compare(job: &Job, prismesh: &Outcome) -> anyhow::Result<()> {
    let jobs = OTHERS.map(|name| job.clone().with(["--forwarder", name]));
    let others = jobs::run_all(&jobs, jobs::cores(), jobs::DEFAULT_TIMEOUT)?;
    let row = |(name, outcome): (&str, &Outcome)| {
        let figure = |name| {
            outcome
                .figures
                .get(name)
                .map_or("-".to_owned(), |value| format!("{value:.0}"))
        };
        let [p50, p99] = outcome.wait_quantiles.map(|wait| match wait {
            None => "-".to_owned(),
            Some(Ms::MAX) => "no answer".to_owned(),
            Some(ms) => format!("{ms} ms"),
        });
        let (slowest, lease) = (
            figure("first_byte_slowest_ms"),
            figure("lease_age_oldest_s"),
        );
        [
            name.to_owned(),
            figure("connections"),
            figure("connections_failed"),
            p50,
            p99,
            slowest,
            lease,
        ]
    };
    table::print(
        [
            "forwarded by",
            "connections",
            "failed",
            "p50",
            "p99",
            "slowest answered ms",
            "oldest lease s",
        ],
        [("prismesh", prismesh)]
            .into_iter()
            .chain(OTHERS.into_iter().zip(&others))
            .map(row),
    );
    say!(
        "p50 and p99 are waits of all connections; a connection without an answer counts as the slowest"
    );
    say!("faults of agents (agent-*, agents-*) do not affect the others, which have no agents");
    say!(
        "kubeprism-model is a model of the rules that KubePrism publishes, not KubePrism itself; it lacks the TCP user timeout"
    );
    Ok(())
}
