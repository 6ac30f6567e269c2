//! The committed baseline: a few figures of each scenario, small enough to be read in a diff.
//!
//! It has to tell a change that makes something worse from one that does not, on any machine. So it has neither hashes nor single
//! runs: of each figure that is worse the higher it is, it has the median and the maximum over a few seeds. Every change of an
//! agent changes what it draws, and with that every figure a little. The tolerance is what figures differed by when only the
//! draws had changed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

use super::compare::{exercised, words};
use super::format::number;
use super::outcome::Outcome;
use super::read_json;
use super::spread::{self, grain, more_is_worse};

/// How much a figure may increase.
struct Tolerance {
    /// The median, as a share of it.
    p50: f64,
    /// The maximum, as a share of it.
    max: f64,
    /// And by this many steps of the figure's resolution.
    grains: f64,
}

/// For times and failures. With other draws, medians over three seeds differed by up to 49% and maxima by up to 67%, apart from
/// differences below the resolution.
const NOISY: Tolerance = Tolerance { p50: 0.5, max: 1.0, grains: 10.0 };
/// For continuous costs such as gossip, which differed by less than 2%.
const STEADY: Tolerance = Tolerance { p50: 0.1, max: 0.2, grains: 1.0 };

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Baseline {
    pub(crate) seeds: BTreeSet<u64>,
    pub(crate) smallest: bool,
    pub(crate) scenarios: BTreeMap<String, ScenarioBaseline>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ScenarioBaseline {
    pub(crate) exercised: BTreeSet<u8>,
    /// Invariants that at least one run exercised.
    #[serde(skip)]
    in_some: BTreeSet<u8>,
    pub(crate) figures: BTreeMap<String, FigureBaseline>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct FigureBaseline {
    pub(crate) p50: f64,
    pub(crate) max: f64,
}

/// Result of a comparison with a baseline.
#[derive(Debug, Default)]
pub(crate) struct BaselineCheck {
    pub(crate) scenarios: usize,
    /// Figures that are worse beyond the tolerance.
    pub(crate) worse: Vec<String>,
    pub(crate) missing: Vec<String>,
}

impl Baseline {
    /// To be made of runs that all passed.
    pub(crate) fn of(outcomes: &[Outcome], smallest: bool) -> Baseline {
        let mut by_scenario: BTreeMap<&str, Vec<&Outcome>> = BTreeMap::new();
        for outcome in outcomes {
            by_scenario.entry(&outcome.scenario).or_default().push(outcome);
        }
        let scenarios = by_scenario.into_iter().map(|(name, runs)| (name.to_owned(), ScenarioBaseline::of(&runs)));
        Baseline { seeds: outcomes.iter().map(|outcome| outcome.seed).collect(), smallest, scenarios: scenarios.collect() }
    }

    pub(crate) fn read(path: &Path) -> anyhow::Result<Baseline> {
        read_json(path)
    }

    /// Writes one line per scenario, so that a diff shows which ones changed.
    pub(crate) fn write(&self, path: &Path) -> anyhow::Result<()> {
        let mut text = String::new();
        writeln!(
            text,
            "{{\"seeds\": {}, \"smallest\": {}, \"scenarios\": {{",
            serde_json::to_string(&self.seeds)?,
            self.smallest
        )?;
        for (place, (name, kept)) in self.scenarios.iter().enumerate() {
            let comma = if place + 1 < self.scenarios.len() { "," } else { "" };
            writeln!(text, "{}: {}{comma}", serde_json::to_string(name)?, serde_json::to_string(kept)?)?;
        }
        text.push_str("}}\n");
        std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
    }

    /// Adds entries of another baseline for existing scenarios that this one lacks.
    pub(crate) fn fill_from(&mut self, other: Baseline, exists: impl Fn(&str) -> bool) -> anyhow::Result<()> {
        let missing: Vec<_> =
            other.scenarios.into_iter().filter(|(name, _)| exists(name) && !self.scenarios.contains_key(name)).collect();
        let same = (&self.seeds, self.smallest) == (&other.seeds, other.smallest);
        anyhow::ensure!(
            same || missing.is_empty(),
            "{} scenarios in it have other seeds or sizes: run all scenarios, or use the same seeds",
            missing.len()
        );
        self.scenarios.extend(missing);
        Ok(())
    }

    /// Fails if it was made with other seeds or cluster sizes.
    pub(crate) fn suits(&self, seeds: &BTreeSet<u64>, smallest: bool) -> anyhow::Result<()> {
        let sizes = |smallest| if smallest { " in the smallest clusters" } else { "" };
        anyhow::ensure!(
            (&self.seeds, self.smallest) == (seeds, smallest),
            "the baseline has seeds {:?}{}, these runs have {seeds:?}{}",
            self.seeds,
            sizes(self.smallest),
            sizes(smallest)
        );
        Ok(())
    }

    pub(crate) fn check(&self, outcomes: &[Outcome], smallest: bool) -> anyhow::Result<BaselineCheck> {
        let now = Baseline::of(outcomes, smallest);
        self.suits(&now.seeds, smallest)?;
        let mut checked = BaselineCheck::default();
        for (name, is) in &now.scenarios {
            match self.scenarios.get(name) {
                Some(was) => {
                    checked.scenarios += 1;
                    checked.worse.extend(was.worse(is).into_iter().map(|what| format!("{name}: {what}")));
                }
                None => checked.missing.push(format!("{name} is not in the baseline")),
            }
        }
        Ok(checked)
    }
}

impl ScenarioBaseline {
    fn of(runs: &[&Outcome]) -> ScenarioBaseline {
        let looked = exercised(runs);
        let always = looked.iter().filter(|(_, in_runs)| **in_runs == runs.len());
        let figures = spread::figures(runs.iter().copied()).into_iter().filter(|(name, _)| more_is_worse(name));
        let key = |(name, spread): (&str, spread::Spread)| {
            (name.to_owned(), FigureBaseline { p50: rounded(spread.p50), max: rounded(spread.max) })
        };
        ScenarioBaseline {
            exercised: always.map(|(number, _)| *number).collect(),
            in_some: looked.keys().copied().collect(),
            figures: figures.map(key).collect(),
        }
    }

    fn worse(&self, is: &ScenarioBaseline) -> Vec<String> {
        let idle = self.exercised.difference(&is.in_some);
        let mut worse: Vec<String> =
            idle.map(|number| format!("invariant {number} was exercised, and it no longer is")).collect();
        for (name, was) in &self.figures {
            // A missing figure is not worse: a scenario in which no apiserver joins has no time until all nodes know one.
            let Some(is) = is.figures.get(name) else { continue };
            let tolerance = if name.contains("_per_") { STEADY } else { NOISY };
            for (which, was, is, share) in [("p50", was.p50, is.p50, tolerance.p50), ("max", was.max, is.max, tolerance.max)] {
                let bound = was * (1.0 + share) + tolerance.grains * grain(name);
                if is > bound {
                    worse.push(format!(
                        "{}, {which} over seeds: was {}, is {}, and more than {} is too much",
                        words(name),
                        number(was),
                        number(is),
                        number(bound)
                    ));
                }
            }
        }
        worse
    }
}

/// Four digits, so that a diff shows only what matters.
fn rounded(value: f64) -> f64 {
    if value == 0.0 || !value.is_finite() {
        return 0.0;
    }
    let grain = 10_f64.powf(value.abs().log10().floor() - 3.0);
    // Through text, so that it is written with no more digits than it has.
    format!("{:.4}", (value / grain).round() * grain).parse().unwrap_or(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(scenario: &str, seed: u64, ms: f64) -> Outcome {
        let mut outcome = Outcome::without_result(scenario, seed, Vec::new());
        outcome.figures.insert("first_byte_slowest_ms".to_owned(), ms);
        outcome.figures.insert("connections".to_owned(), 7.0);
        outcome
    }

    fn runs(ms: f64) -> Vec<Outcome> {
        (1..=3).map(|seed| run("a-scenario", seed, ms)).collect()
    }

    #[test]
    fn equal_or_slightly_worse_figures_pass() {
        let baseline = Baseline::of(&runs(1_000.0), false);
        for ms in [10.0, 1_000.0, 1_100.0] {
            let checked = baseline.check(&runs(ms), false).unwrap();
            assert!(checked.worse.is_empty(), "{:?}", checked.worse);
            assert_eq!(checked.scenarios, 1);
        }
    }

    #[test]
    fn a_figure_beyond_the_tolerance_is_reported_with_its_bound() {
        let checked = Baseline::of(&runs(1_000.0), false).check(&runs(5_000.0), false).unwrap();
        assert_eq!(checked.worse.len(), 2);
        let message = "a-scenario: first byte slowest (ms), p50 over seeds: was 1,000, is 5,000, and more than 1,550 is too much";
        assert_eq!(checked.worse[0], message);
    }

    #[test]
    fn a_scenario_that_the_baseline_lacks_is_listed_and_not_worse() {
        let mut all = runs(1_000.0);
        all.extend((1..=3).map(|seed| run("a-new-scenario", seed, 9_000.0)));
        let checked = Baseline::of(&runs(1_000.0), false).check(&all, false).unwrap();
        assert_eq!(checked.missing, ["a-new-scenario is not in the baseline"]);
        assert!(checked.worse.is_empty());
    }

    #[test]
    fn an_invariant_that_is_no_longer_exercised_is_worse() {
        let mut baseline = Baseline::of(&runs(1.0), false);
        baseline.scenarios.get_mut("a-scenario").unwrap().exercised.insert(4);
        let checked = baseline.check(&runs(1.0), false).unwrap();
        assert_eq!(checked.worse, ["a-scenario: invariant 4 was exercised, and it no longer is"]);
    }

    #[test]
    fn other_seeds_or_sizes_cannot_be_checked() {
        let baseline = Baseline::of(&runs(1.0), false);
        assert!(baseline.check(&runs(1.0)[..2], false).is_err());
        assert!(baseline.check(&runs(1.0), true).is_err());
    }

    #[test]
    fn a_new_baseline_keeps_scenarios_that_were_not_run() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("baseline.json");
        let mut all = runs(0.123_456);
        all.push(run("gone", 1, 2.0));
        let old = Baseline::of(&all, false);
        old.write(&path).unwrap();
        assert_eq!(Baseline::read(&path).unwrap(), old);
        let played: Vec<Outcome> = (1..=3).map(|seed| run("another", seed, 3.0)).collect();
        let mut new = Baseline::of(&played, false);
        new.fill_from(old.clone(), |name| name != "gone").unwrap();
        assert_eq!(new.scenarios.keys().collect::<Vec<_>>(), ["a-scenario", "another"]);
        assert!(Baseline::of(&played[..1], false).fill_from(old, |_| true).is_err(), "other seeds do not mix");
    }
}
