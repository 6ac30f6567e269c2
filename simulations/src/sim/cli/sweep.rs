//! `sweep`: runs many scenarios with many seeds.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;

use clap::Args;
use tokio::time::Instant;

use super::jobs::{self, Job, PROGRAM};
use super::run::print_failure;
use super::selection::{ScenarioArgs, matching};
use super::table;
use crate::scenarios;
use crate::sim::results::baseline::Baseline;
use crate::sim::results::outcome::Outcome;
use crate::sim::results::read_json;
use crate::sim::scenario::{Class, Scenario};

/// Number of failed runs that are described.
const MAX_FAILURES: usize = 30;
/// Arguments that write the committed baseline.
const WRITE_BASELINE: &str = "sweep --seeds 2 --write-baseline simulations/baseline.json";

#[derive(Debug, Args)]
pub struct SweepArgs {
    /// Number of seeds per scenario.
    #[arg(long, default_value_t = 10, value_name = "N")]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1, value_name = "S")]
    from: u64,
    /// Run the long scenarios instead of the quick ones.
    #[arg(long)]
    long: bool,
    /// Run only these scenarios, of any class. A * at the end of a name matches any rest.
    #[arg(long, num_args = 1.., value_name = "NAME")]
    only: Vec<String>,
    /// Run the plan of this YAML file instead of the scenarios.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["long", "only", "smallest", "baseline", "write_baseline"])]
    cluster: Option<PathBuf>,
    /// Use the smallest cluster that each scenario permits.
    #[arg(long)]
    smallest: bool,
    /// Fail if figures are worse than in this baseline, beyond a tolerance.
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// Write a baseline to this file. Scenarios that are not run keep their entries.
    #[arg(long, value_name = "FILE", conflicts_with = "baseline")]
    write_baseline: Option<PathBuf>,
    /// End a run after this time, as failed.
    #[arg(long, default_value_t = jobs::DEFAULT_TIMEOUT, value_name = "SECONDS")]
    timeout: u64,
    /// Number of parallel runs [default: the number of cores]
    #[arg(long, value_name = "N")]
    jobs: Option<usize>,
}

impl SweepArgs {
    pub(super) fn execute(&self) -> anyhow::Result<bool> {
        let jobs = self.jobs()?;
        anyhow::ensure!(!jobs.is_empty(), "no run is selected");
        let baseline: Option<Baseline> = self.baseline.as_deref().map(read_json).transpose()?;
        if let Some(baseline) = &baseline {
            baseline.suits(&self.seeds().collect(), self.smallest)?;
        }
        let begun = Instant::now();
        let outcomes = jobs::run_all(&jobs, self.jobs.unwrap_or_else(jobs::cores), self.timeout)?;
        print_table(&outcomes);
        let failed: Vec<&Outcome> = outcomes
            .iter()
            .filter(|outcome| !outcome.passed())
            .collect();
        failed
            .iter()
            .copied()
            .take(MAX_FAILURES)
            .for_each(print_failure);
        say!(
            "{} runs in {:.0?}: {}",
            jobs.len(),
            begun.elapsed(),
            failure_rate(failed.len(), jobs.len())
        );

        let mut current = Baseline::of(&outcomes, self.smallest);
        if let Some(path) = &self.write_baseline {
            anyhow::ensure!(
                failed.is_empty(),
                "some runs failed, so {} was not changed",
                path.display()
            );
            if path.exists() {
                current.fill_from(read_json(path)?, |name| {
                    scenarios::all().any(|scenario| scenario.name == name)
                })?;
            }
            current.write(path)?;
            say!("written to {}", path.display());
        }
        let is_no_worse = baseline.is_none_or(|baseline| compare(&baseline, &current));
        Ok(failed.is_empty() && is_no_worse)
    }

    fn jobs(&self) -> anyhow::Result<Vec<Job>> {
        let mut selections = Vec::new();
        if self.cluster.is_some() {
            let selection = ScenarioArgs {
                cluster: self.cluster.clone(),
                ..ScenarioArgs::default()
            };
            // Reports a mistake in the file once, and not in each run.
            selection.select()?;
            selections.push(selection);
        } else {
            for scenario in self.scenarios()? {
                let scenario = Some(scenario.name.to_owned());
                selections.push(ScenarioArgs {
                    scenario,
                    smallest: self.smallest,
                    ..ScenarioArgs::default()
                });
            }
        }
        let with_seeds = |selection: ScenarioArgs| {
            self.seeds().map(move |seed| {
                ScenarioArgs {
                    seed,
                    ..selection.clone()
                }
                .job()
            })
        };
        Ok(selections.into_iter().flat_map(with_seeds).collect())
    }

    fn scenarios(&self) -> anyhow::Result<Vec<&'static Scenario>> {
        let class = if self.long { Class::Long } else { Class::Quick };
        if self.only.is_empty() {
            return Ok(scenarios::all()
                .filter(|scenario| scenario.class == class)
                .collect());
        }
        let wanted: Vec<_> = self
            .only
            .iter()
            .map(|name| matching(name))
            .collect::<anyhow::Result<_>>()?;
        let wanted: Vec<_> = wanted
            .iter()
            .flatten()
            .map(|scenario| scenario.name)
            .collect();
        Ok(scenarios::all()
            .filter(|scenario| wanted.contains(&scenario.name))
            .collect())
    }

    fn seeds(&self) -> Range<u64> {
        self.from..self.from.saturating_add(self.seeds)
    }
}

/// Prints one row per scenario.
fn print_table(outcomes: &[Outcome]) {
    let row = |runs: &[Outcome]| {
        let failed = runs.iter().filter(|outcome| !outcome.passed()).count();
        [
            runs[0].scenario.clone(),
            runs.len().to_string(),
            failed.to_string(),
            broken(runs),
            idle(runs),
        ]
    };
    let by_scenario = outcomes.chunk_by(|one, other| one.scenario == other.scenario);
    table::print(
        ["scenario", "runs", "failed", "failures", "not exercised"],
        by_scenario.map(row),
    );
}

/// Without a failure, this gives an upper bound by the rule of three.
fn failure_rate(failed: usize, runs: usize) -> String {
    match (failed, runs) {
        (1.., _) => format!("{failed} failed"),
        (0, ..=3) => "none failed".to_owned(),
        (0, _) => format!(
            "none failed, so at most {:.1}% of such runs fail, with 95% confidence (3/n)",
            300.0 / runs as f64
        ),
    }
}

/// Prints what is worse than the baseline. Returns whether nothing is.
fn compare(baseline: &Baseline, current: &Baseline) -> bool {
    let (compared, missing): (Vec<_>, Vec<_>) = current
        .scenarios
        .keys()
        .partition(|name| baseline.scenarios.contains_key(*name));
    for name in missing {
        say!("{name} is not in the baseline");
    }
    let regressions = baseline.regressions(current);
    for regression in &regressions {
        say!("WORSE than the baseline: {regression}");
    }
    if regressions.is_empty() {
        say!(
            "not worse than the baseline in {} scenarios",
            compared.len()
        );
    } else {
        say!("if this is intended, write a new baseline: {PROGRAM} {WRITE_BASELINE}");
    }
    regressions.is_empty()
}

/// Kinds of failures, with the number of runs.
fn broken(runs: &[Outcome]) -> String {
    let mut found: BTreeMap<String, usize> = BTreeMap::new();
    for kind in runs.iter().flat_map(Outcome::broken_kinds) {
        *found.entry(kind).or_default() += 1;
    }
    let kinds = found.iter().map(|(kind, runs)| format!("{kind} in {runs}"));
    kinds.collect::<Vec<_>>().join(", ")
}

/// Invariants that no run exercised. If only some checks of an invariant were not exercised, they
/// are named.
fn idle(runs: &[Outcome]) -> String {
    let mut evaluated_by_number: BTreeMap<u8, BTreeMap<&str, u64>> = BTreeMap::new();
    for tally in runs.iter().flat_map(|outcome| &outcome.invariants) {
        *evaluated_by_number
            .entry(tally.number)
            .or_default()
            .entry(&tally.name)
            .or_default() += tally.evaluated;
    }
    let describe = |(number, checks): (&u8, &BTreeMap<&str, u64>)| {
        let idle: Vec<&str> = checks
            .iter()
            .filter(|(_, evaluated)| **evaluated == 0)
            .map(|(name, _)| *name)
            .collect();
        match idle.as_slice() {
            [] => None,
            all if all.len() == checks.len() => Some(number.to_string()),
            some => Some(format!("{number} ({})", some.join(", "))),
        }
    };
    evaluated_by_number
        .iter()
        .filter_map(describe)
        .collect::<Vec<_>>()
        .join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::judge::invariants::InvariantTally;

    #[test]
    fn an_invariant_that_is_partly_exercised_is_listed_with_its_name() {
        let tally = |number, name: &str, evaluated| InvariantTally {
            number,
            name: name.to_owned(),
            evaluated,
            broken: 0,
            first: Vec::new(),
        };
        let invariants = vec![
            tally(4, "no needless reset", 0),
            tally(8, "stable under jitter", 0),
            tally(8, "follows a latency step", 0),
            tally(9, "balance of new", 3),
        ];
        let run = Outcome {
            invariants,
            ..Outcome::default()
        };
        let mut other = run.clone();
        other.invariants.push(tally(9, "balance of established", 0));
        assert_eq!(idle(&[run, other]), "4 8 9 (balance of established)");
    }

    #[test]
    fn a_sweep_without_failures_prints_the_rule_of_three() {
        assert!(failure_rate(0, 300).contains("at most 1.0%"));
        assert_eq!(failure_rate(0, 3), "none failed");
        assert_eq!(failure_rate(2, 300), "2 failed");
    }
}
