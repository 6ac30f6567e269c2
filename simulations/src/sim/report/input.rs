//! Input of the report: results of several files.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde_json::Value;

use crate::scenarios;
use crate::sim::play::run::Forwarder;
use crate::sim::results::outcome::Outcome;
use crate::sim::results::{Build, CalibrationRow, MutationResult, Point, Results, read_json};
use crate::sim::scenario::Scenario;

#[derive(Debug, Default)]
pub(crate) struct ReportInput {
    /// Builds with their files.
    pub(crate) builds: Vec<(Build, Vec<String>)>,
    pub(crate) outcomes: Vec<Outcome>,
    pub(crate) baselines: Vec<Outcome>,
    pub(crate) growth: Vec<Point>,
    pub(crate) matrix: Vec<MutationResult>,
    pub(crate) calibration: Vec<CalibrationRow>,
    /// Real duration of all runs, in seconds.
    pub(crate) wall_s: f64,
    /// Number of runs that were in more than one file. They are counted once.
    pub(crate) repeated: usize,
}

impl ReportInput {
    /// Reads files of `sweep --out`, `run --json` and `mutators --json`, and adds new measurements.
    ///
    /// # Errors
    /// A file cannot be read or has another format, or there are no results at all.
    pub(crate) fn read(paths: &[PathBuf]) -> anyhow::Result<ReportInput> {
        let mut all = ReportInput::default();
        for path in paths {
            let value: Value = read_json(path)?;
            let what = || format!("{}:1: not a results file of `sweep`, `run` or `mutators`", path.display());
            if value.is_array() {
                all.matrix.extend(serde_json::from_value::<Vec<MutationResult>>(value).with_context(what)?);
            } else {
                all.add(path, serde_json::from_value(value).with_context(what)?);
            }
        }
        anyhow::ensure!(!all.is_empty(), "the files contain no results");
        Ok(all)
    }

    fn is_empty(&self) -> bool {
        let runs = self.outcomes.is_empty() && self.baselines.is_empty();
        runs && self.matrix.is_empty() && self.growth.is_empty() && self.calibration.is_empty()
    }

    fn add(&mut self, path: &Path, results: Results) {
        // Most files are called results.json, so the directory is shown too.
        let file = path.iter().rev().take(2).map(|part| part.to_string_lossy()).collect::<Vec<_>>();
        let file = file.into_iter().rev().collect::<Vec<_>>().join("/");
        match self.builds.iter_mut().find(|(build, _)| *build == results.build) {
            Some((_, files)) => files.push(file),
            None => self.builds.push((results.build, vec![file])),
        }
        self.wall_s += results.wall_s.values().sum::<f64>();
        self.repeated += take_new(&mut self.outcomes, results.outcomes) + take_new(&mut self.baselines, results.baselines);
        self.growth.extend(results.growth);
        self.growth.sort_by_key(|point| point.nodes);
        self.matrix.extend(results.matrix);
        self.calibration.extend(results.calibration);
    }

    /// The runs by scenario.
    pub(crate) fn chapters(&self) -> Vec<Chapter<'_>> {
        let mut chapters: Vec<Chapter> = Vec::new();
        for outcome in &self.outcomes {
            match chapters.iter_mut().find(|chapter| chapter.name == outcome.scenario) {
                Some(chapter) => chapter.runs.push(outcome),
                None => chapters.push(Chapter::begin(outcome, &self.baselines)),
            }
        }
        chapters
    }
}

/// Adds runs that are new, and returns the number of the others.
fn take_new(all: &mut Vec<Outcome>, more: Vec<Outcome>) -> usize {
    let key = |outcome: &Outcome| (outcome.scenario.clone(), outcome.seed, outcome.by, outcome.hash.clone());
    let mut seen: BTreeSet<_> = all.iter().map(key).collect();
    let before = all.len() + more.len();
    all.extend(more.into_iter().filter(|outcome| seen.insert(key(outcome))));
    before - all.len()
}

/// All runs of one scenario.
pub(crate) struct Chapter<'r> {
    pub(crate) name: &'r str,
    /// [`None`] if the cluster is from a file or the scenario is unknown to this build.
    pub(crate) scenario: Option<&'static Scenario>,
    pub(crate) runs: Vec<&'r Outcome>,
    /// The same scenario without prismesh.
    pub(crate) others: Vec<&'r Outcome>,
}

/// One invariant over all runs of a scenario.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct InvariantSummary {
    pub(crate) number: u8,
    pub(crate) name: String,
    pub(crate) evaluated: u64,
    pub(crate) broken: u64,
}

impl<'r> Chapter<'r> {
    fn begin(first: &'r Outcome, baselines: &'r [Outcome]) -> Chapter<'r> {
        Chapter {
            name: &first.scenario,
            scenario: scenarios::ALL.iter().find(|scenario| scenario.name == first.scenario),
            runs: vec![first],
            others: baselines.iter().filter(|outcome| outcome.scenario == first.scenario).collect(),
        }
    }

    pub(crate) fn failed(&self) -> usize {
        self.runs.iter().filter(|outcome| !outcome.passed()).count()
    }

    /// The run for the plots: a failed one if possible, and of those the one with the most failed and the slowest connections.
    pub(crate) fn worst(&self) -> &'r Outcome {
        let figure = |outcome: &Outcome, name: &str| outcome.figures.get(name).copied().unwrap_or(0.0);
        let bad = |outcome: &Outcome| {
            (!outcome.passed(), figure(outcome, "connections_failed"), figure(outcome, "first_byte_slowest_after_10_s_ms"))
        };
        let mut worst = self.runs[0];
        for outcome in &self.runs {
            if bad(outcome) > bad(worst) {
                worst = outcome;
            }
        }
        worst
    }

    pub(crate) fn invariants(&self) -> Vec<InvariantSummary> {
        let mut all: Vec<InvariantSummary> = Vec::new();
        for report in self.runs.iter().flat_map(|outcome| &outcome.invariants) {
            match all.iter_mut().find(|held| held.name == report.name) {
                Some(held) => {
                    held.evaluated += report.evaluated;
                    held.broken += report.broken;
                }
                None => all.push(InvariantSummary {
                    number: report.number,
                    name: report.name.clone(),
                    evaluated: report.evaluated,
                    broken: report.broken,
                }),
            }
        }
        all.sort_by_key(|held| held.number);
        all
    }
}

pub(crate) fn forwarder(by: Forwarder) -> &'static str {
    match by {
        Forwarder::Prismesh => "prismesh",
        Forwarder::Balancer => "the load balancer alone",
        Forwarder::KubeprismModel => "a model of KubePrism's published rules",
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::sim::judge::invariants::InvariantReport;

    fn run(scenario: &str, seed: u64, failed: f64, errors: &[&str]) -> Outcome {
        let errors = errors.iter().map(|it| (*it).to_owned()).collect();
        let mut outcome = Outcome { hash: format!("{seed}"), ..Outcome::without_result(scenario, seed, errors) };
        outcome.figures.insert("connections_failed".to_owned(), failed);
        outcome
    }

    fn gathered(files: Vec<Vec<Outcome>>) -> ReportInput {
        let mut all = ReportInput::default();
        for outcomes in files {
            all.add(Path::new("results.json"), Results::of(outcomes, BTreeMap::new()));
        }
        all
    }

    #[test]
    fn a_run_in_two_files_counts_once() {
        let again = run("no-faults", 1, 0.0, &[]);
        let all = gathered(vec![vec![again.clone(), run("busy", 1, 0.0, &[])], vec![again, run("no-faults", 2, 0.0, &[])]]);
        assert_eq!((all.outcomes.len(), all.repeated, all.builds.len()), (3, 1, 1));
        let chapters = all.chapters();
        let found: Vec<(&str, usize)> = chapters.iter().map(|chapter| (chapter.name, chapter.runs.len())).collect();
        assert_eq!(found, [("no-faults", 2), ("busy", 1)]);
    }

    #[test]
    fn a_failed_run_is_shown_or_else_the_worst() {
        let good =
            gathered(vec![vec![run("no-faults", 1, 0.0, &[]), run("no-faults", 2, 7.0, &[]), run("no-faults", 3, 2.0, &[])]]);
        assert_eq!(good.chapters()[0].worst().seed, 2);
        let bad = gathered(vec![vec![run("no-faults", 1, 0.0, &["it panicked"]), run("no-faults", 2, 7.0, &[])]]);
        assert_eq!((bad.chapters()[0].worst().seed, bad.chapters()[0].failed()), (1, 1));
    }

    #[test]
    fn invariants_are_summed_over_all_seeds() {
        let report = |evaluated, broken| InvariantReport {
            number: 4,
            name: "no needless reset".to_owned(),
            evaluated,
            broken,
            first: Vec::new(),
        };
        let of =
            |seed, evaluated, broken| Outcome { invariants: vec![report(evaluated, broken)], ..run("no-faults", seed, 0.0, &[]) };
        let all = gathered(vec![vec![of(1, 3, 0), of(2, 0, 0), of(3, 5, 1)]]);
        let held = all.chapters()[0].invariants();
        assert_eq!(held, [InvariantSummary { number: 4, name: "no needless reset".to_owned(), evaluated: 8, broken: 1 }]);
    }
}
