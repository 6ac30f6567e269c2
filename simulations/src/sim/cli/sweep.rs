//! `sweep`: many plans, checked against the list of known failures.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use futures_util::{StreamExt as _, stream};

use super::Source;
use super::jobs::{RunOptions, Runner};

/// Plans that are under way at once. Their runs share the cores.
const PLANS_AT_ONCE: usize = 16;

#[derive(Debug, clap::Args)]
pub struct Sweep {
    /// Files with a cluster and its faults
    #[arg(required_unless_present = "random")]
    files: Vec<PathBuf>,
    /// Also run the clusters with random faults that have the numbers 1 to N
    #[arg(long, value_name = "N")]
    random: Option<u64>,
    #[command(flatten)]
    options: RunOptions,
}

impl Sweep {
    /// Runs all plans. Returns false if a plan breaks a promise that is not among its known
    /// failures.
    pub(super) async fn execute(self) -> Result<bool> {
        let files = self.files.into_iter().map(|file| (Some(file), None));
        let random = (1..=self.random.unwrap_or(0)).map(|number| (None, Some(number)));
        let sources = files
            .chain(random)
            .map(|(cluster, random)| Source { cluster, random });
        let plans = sources
            .map(|source| source.read())
            .collect::<Result<Vec<_>>>()?;
        let runner = &Runner::new(&self.options);
        plans.iter().for_each(|(_, plan)| runner.expect(plan));
        let print = |line: &str| runner.progress.hidden(|| super::print(line));
        let runs = plans
            .iter()
            .map(|(name, plan)| async move { (name, runner.compare(name, plan).await) });
        let mut runs = stream::iter(runs).buffered(PLANS_AT_ONCE);
        let (mut known, mut new) = (0, 0);
        print(&format!(
            "{:28}  {:>22}  {:>15}  {:>23}  known failures",
            "with / without prismesh",
            "failed connections",
            "lost leases",
            "seconds without a lease"
        ));
        while let Some((name, result)) = runs.next().await {
            let report = result.with_context(|| name.clone())?;
            let (listed, unlisted): (Vec<_>, Vec<_>) = report
                .verdict
                .broken()
                .partition(|(promise, _)| report.known_failures.contains(promise));
            let (with, without) = (&report.with, &report.without);
            let failed = format!("{} / {}", with.failed, without.failed);
            let lost = format!("{} / {}", with.lost_leases, without.lost_leases);
            let seconds = format!(
                "{:.0} / {:.0}",
                with.seconds_without_lease(),
                without.seconds_without_lease()
            );
            let numbers: Vec<String> = listed
                .iter()
                .map(|(promise, _)| promise.to_string())
                .collect();
            print(
                format!(
                    "{name:28}  {failed:>22}  {lost:>15}  {seconds:>23}  {}",
                    numbers.join(", ")
                )
                .trim_end(),
            );
            for (promise, example) in &unlisted {
                print(&format!("  BREAKS promise {promise}: {example}"));
            }
            known += listed.len();
            new += unlisted.len();
        }
        print(&format!(
            "{} plans; broken promises: {new} new, {known} known",
            plans.len()
        ));
        Ok(new == 0)
    }
}
