//! `sweep`: runs many scenarios with many seeds.

use std::collections::BTreeMap;
use std::io::{IsTerminal as _, Write as _};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use tokio::time::Instant;

use super::support::jobs::{self, FinishedRun, Job};
use super::support::selection::{matching, name_of};
use super::support::table::Table;
use super::support::{baselines, chance};
use crate::scenarios;
use crate::sim::plan::file;
use crate::sim::results::baseline::{Baseline, BaselineCheck};
use crate::sim::results::outcome::{Outcome, PROGRAM};
use crate::sim::results::{self, Results};
use crate::sim::scenario::{Class, Scenario};

/// Number of failed runs that are described.
const MAX_FAILURES: usize = 30;
/// Arguments that write the committed baseline.
const WRITE_BASELINE: &str = "sweep --seeds 2 --write-baseline simulations/baseline.json";
const BAR_WIDTH: usize = 30;

#[derive(Debug, Args)]
pub struct Sweep {
    /// Number of seeds per scenario.
    #[arg(long, default_value_t = 10, value_name = "N")]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1, value_name = "S")]
    from: u64,
    /// Run the long scenarios instead of the quick ones.
    #[arg(long)]
    long: bool,
    /// Run only these scenarios, quick or long. A * at the end of a name matches any rest.
    #[arg(long, num_args = 1.., value_name = "NAME")]
    only: Vec<String>,
    /// Run the plan of this YAML file instead of the scenarios.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["long", "only", "smallest", "baseline", "write_baseline"])]
    cluster: Option<PathBuf>,
    /// Use the smallest cluster that each scenario permits.
    #[arg(long)]
    smallest: bool,
    /// Write results.json to this directory.
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Repeat all runs with the load balancer alone, and with a model of KubePrism's published rules, in place of prismesh.
    #[arg(long)]
    baselines: bool,
    /// Fail if figures are worse than in this baseline, beyond a tolerance.
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// Write a baseline to this file. Scenarios that are not run keep their entries.
    #[arg(long, value_name = "FILE", conflicts_with = "baseline")]
    write_baseline: Option<PathBuf>,
    /// End a run after this time, as failed.
    #[arg(long, default_value_t = 300, value_name = "SECONDS")]
    timeout: u64,
    /// Number of parallel runs [default: the number of cores]
    #[arg(long, value_name = "N")]
    jobs: Option<usize>,
}

impl Sweep {
    pub(crate) fn execute(&self) -> anyhow::Result<bool> {
        let selected = self.selected()?;
        let baseline = self.baseline.as_deref().map(Baseline::read).transpose()?;
        if let Some(baseline) = &baseline {
            baseline.suits(&self.seeds().collect(), self.smallest)?;
        }
        if let Some(dir) = &self.out {
            std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        }
        let begun = Instant::now();
        let results = self.play(&selected)?;
        if let Some(dir) = &self.out {
            results::write_json(&dir.join("results.json"), &results)?;
        }
        summary(&results, begun.elapsed());
        list_failures(&results);
        if self.baselines {
            baselines::print(&results.outcomes, &results.baselines);
        }
        if let Some(dir) = &self.out {
            say!("written to {}", dir.join("results.json").display());
        }
        let passed = results.outcomes.iter().all(Outcome::passed);
        if let Some(path) = &self.write_baseline {
            anyhow::ensure!(passed, "some runs failed, so {} was not changed", path.display());
            self.write(&results, path)?;
        }
        let kept = baseline.map(|baseline| baseline.check(&results.outcomes, self.smallest)).transpose()?;
        Ok(passed & kept.is_none_or(|checked| print_baseline_check(&checked)))
    }

    fn write(&self, results: &Results, path: &Path) -> anyhow::Result<()> {
        let mut baseline = Baseline::of(&results.outcomes, self.smallest);
        if path.exists() {
            let exists = |name: &str| scenarios::ALL.iter().any(|scenario| scenario.name == name);
            baseline.fill_from(Baseline::read(path)?, exists).with_context(|| path.display().to_string())?;
        }
        baseline.write(path)?;
        say!("written to {}", path.display());
        Ok(())
    }

    /// Names of scenarios, with the arguments of `run` that select them.
    fn selected(&self) -> anyhow::Result<Vec<(String, Vec<String>)>> {
        if let Some(path) = &self.cluster {
            file::plan(path)?;
            return Ok(vec![(name_of(path), vec!["--cluster".to_owned(), path.to_string_lossy().into_owned()])]);
        }
        let scenarios = self.scenarios()?;
        Ok(scenarios.into_iter().map(|scenario| (scenario.name.to_owned(), vec![scenario.name.to_owned()])).collect())
    }

    fn scenarios(&self) -> anyhow::Result<Vec<&'static Scenario>> {
        let class = if self.long { Class::Long } else { Class::Quick };
        if self.only.is_empty() {
            return Ok(scenarios::ALL.iter().filter(|scenario| scenario.class == class).collect());
        }
        let wanted: Vec<_> = self.only.iter().map(|name| matching(name)).collect::<anyhow::Result<_>>()?;
        let wanted: Vec<_> = wanted.iter().flatten().map(|scenario| scenario.name).collect();
        Ok(scenarios::ALL.iter().filter(|scenario| wanted.contains(&scenario.name)).collect())
    }

    fn seeds(&self) -> Range<u64> {
        self.from..self.from.saturating_add(self.seeds)
    }

    fn job(&self, (name, words): &(String, Vec<String>), seed: u64) -> Job {
        let mut arguments = words.clone();
        arguments.extend(["--seed".to_owned(), seed.to_string()]);
        if self.smallest {
            arguments.push("--smallest".to_owned());
        }
        Job { name: name.clone(), seed, arguments }
    }

    fn play(&self, selected: &[(String, Vec<String>)]) -> anyhow::Result<Results> {
        let jobs: Vec<Job> = selected.iter().flat_map(|one| self.seeds().map(|seed| self.job(one, seed))).collect();
        anyhow::ensure!(!jobs.is_empty(), "no run is selected");
        let mut played: BTreeMap<usize, FinishedRun> = BTreeMap::new();
        let mut bar = Bar::new(jobs.len());
        let at_once = self.jobs.unwrap_or_else(jobs::cores);
        jobs::run_all(&jobs, at_once, Duration::from_secs(self.timeout), |place, it| {
            bar.advance(&it.outcome);
            played.insert(place, it);
        })?;
        bar.end();
        let wall_s = played.values().map(|it| (Results::key(&it.outcome), it.seconds)).collect();
        let outcomes = played.into_values().map(|it| it.outcome).collect();
        let mut results = Results::of(outcomes, wall_s);
        if self.baselines {
            results.baselines = baselines::play(&jobs, at_once, Duration::from_secs(self.timeout))?;
        }
        Ok(results)
    }
}

fn list_failures(results: &Results) {
    let failed: Vec<&Outcome> = results.outcomes.iter().filter(|outcome| !outcome.passed()).collect();
    for outcome in failed.iter().take(MAX_FAILURES) {
        say!("FAILED: {}, seed {}", outcome.scenario, outcome.seed);
        for failure in outcome.failures() {
            say!("  {failure}");
        }
        say!("  repeat: {}", outcome.command());
    }
    if failed.len() > MAX_FAILURES {
        say!("and {} more", failed.len() - MAX_FAILURES);
    }
}

/// Prints one row per scenario.
fn summary(results: &Results, took: Duration) {
    let mut table = Table::new(&["scenario", "runs", "failed", "failures", "not exercised"]);
    let mut by_scenario: Vec<(&str, Vec<&Outcome>)> = Vec::new();
    for outcome in &results.outcomes {
        match by_scenario.last_mut() {
            Some((name, runs)) if *name == outcome.scenario => runs.push(outcome),
            _ => by_scenario.push((&outcome.scenario, vec![outcome])),
        }
    }
    for (name, runs) in &by_scenario {
        let failed = runs.iter().filter(|outcome| !outcome.passed()).count();
        let cells = [(*name).to_owned(), runs.len().to_string(), failed.to_string(), broken(runs), idle(runs)];
        table.row(cells.into());
    }
    for line in table.lines() {
        say!("{line}");
    }
    let runs = results.outcomes.len();
    let failed = results.outcomes.iter().filter(|outcome| !outcome.passed()).count();
    let virtual_s: u64 = results.outcomes.iter().map(|outcome| outcome.virtual_ms / 1_000).sum();
    say!("{runs} runs, {virtual_s} virtual s, in {:.0} s: {}", took.as_secs_f64(), chance(failed, runs));
}

/// Prints what is worse than the baseline. Returns whether nothing is.
fn print_baseline_check(checked: &BaselineCheck) -> bool {
    for missing in &checked.missing {
        say!("{missing}");
    }
    for worse in &checked.worse {
        say!("WORSE than the baseline: {worse}");
    }
    if !checked.worse.is_empty() {
        say!("if this is intended, write a new baseline: {PROGRAM} {WRITE_BASELINE}");
    } else if checked.scenarios > 0 {
        say!("not worse than the baseline in {} scenarios", checked.scenarios);
    }
    checked.worse.is_empty()
}

/// Kinds of failures, with the number of runs.
fn broken(runs: &[&Outcome]) -> String {
    let mut found: BTreeMap<String, usize> = BTreeMap::new();
    for kind in runs.iter().flat_map(|outcome| outcome.broken_kinds()) {
        *found.entry(kind).or_default() += 1;
    }
    let kinds = found.iter().map(|(kind, runs)| format!("{kind} in {runs}"));
    kinds.collect::<Vec<_>>().join(", ")
}

/// Invariants that no run exercised. If only some checks of an invariant were not exercised, they are named.
fn idle(runs: &[&Outcome]) -> String {
    let mut evaluated_by_number: BTreeMap<u8, BTreeMap<&str, u64>> = BTreeMap::new();
    for report in runs.iter().flat_map(|outcome| &outcome.invariants) {
        *evaluated_by_number.entry(report.number).or_default().entry(&report.name).or_default() += report.evaluated;
    }
    let describe = |(number, checks): (&u8, &BTreeMap<&str, u64>)| {
        let idle: Vec<&str> = checks.iter().filter(|(_, evaluated)| **evaluated == 0).map(|(name, _)| *name).collect();
        match idle.as_slice() {
            [] => None,
            all if all.len() == checks.len() => Some(number.to_string()),
            some => Some(format!("{number} ({})", some.join(", "))),
        }
    };
    evaluated_by_number.iter().filter_map(describe).collect::<Vec<_>>().join(" ")
}

/// A progress bar, if standard error is a terminal.
struct Bar {
    all: usize,
    done: usize,
    failed: usize,
    shown: bool,
}

impl Bar {
    fn new(all: usize) -> Bar {
        Bar { all, done: 0, failed: 0, shown: std::io::stderr().is_terminal() }
    }

    fn advance(&mut self, outcome: &Outcome) {
        self.done += 1;
        self.failed += usize::from(!outcome.passed());
        if self.shown {
            let full = BAR_WIDTH * self.done / self.all.max(1);
            let (bar, rest) = ("#".repeat(full), " ".repeat(BAR_WIDTH - full));
            let (done, all, failed, scenario) = (self.done, self.all, self.failed, &outcome.scenario);
            // Clears the line, because the last one may be longer.
            eprint!("\r\x1b[K[{bar}{rest}] {done} of {all}, {failed} failed, last {scenario} {}", outcome.seed);
            let _ = std::io::stderr().flush();
        }
    }

    fn end(&self) {
        if self.shown {
            eprint!("\r\x1b[K");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::judge::invariants::InvariantReport;

    #[test]
    fn an_invariant_that_is_partly_exercised_is_listed_with_its_name() {
        let report = |number, name: &str, evaluated| InvariantReport {
            number,
            name: name.to_owned(),
            evaluated,
            broken: 0,
            first: Vec::new(),
        };
        let invariants = vec![
            report(4, "no needless reset", 0),
            report(8, "stable under jitter", 0),
            report(8, "follows a latency step", 0),
            report(9, "balance of new", 3),
        ];
        let run = Outcome { invariants, ..Outcome::without_result("no-faults", 1, Vec::new()) };
        let mut other = run.clone();
        other.invariants.push(report(9, "balance of established", 0));
        assert_eq!(idle(&[&run, &other]), "4 8 9 (balance of established)");
    }

    #[test]
    fn a_sweep_without_failures_prints_the_rule_of_three() {
        assert!(chance(0, 300).contains("at most 1.0%"));
        assert_eq!(chance(0, 3), "none failed");
        assert_eq!(chance(2, 300), "2 failed");
    }
}
