//! The committed baseline: a few figures of each scenario, small enough to be read in a diff.
//!
//! The baseline must detect a regression on any machine, so it contains neither hashes nor single
//! runs. For each cost it has the median and the maximum over a few seeds. Any change of the agent
//! changes the random numbers that it draws, and with them every figure a little. The tolerances
//! are what figures differed by when only the random numbers had changed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;

use anyhow::Context as _;
use lab::stats::quantile;
use serde::{Deserialize, Serialize};

use super::outcome::Outcome;

/// How much a figure may increase.
struct Tolerance {
    /// Permitted increase of the median, as a share of the old median.
    p50: f64,
    /// The same for the maximum.
    max: f64,
    /// Permitted increase on top of that share, in multiples of the figure's [`grain`].
    grains: f64,
}

/// For times and failures. With other draws, medians over three seeds differed by up to 49% and
/// maxima by up to 67%, apart from differences below the resolution.
const NOISY: Tolerance = Tolerance {
    p50: 0.5,
    max: 1.0,
    grains: 10.0,
};
/// For continuous costs such as gossip, which differed by less than 2%.
const STEADY: Tolerance = Tolerance {
    p50: 0.1,
    max: 0.2,
    grains: 1.0,
};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Baseline {
    pub(crate) seeds: BTreeSet<u64>,
    pub(crate) smallest: bool,
    pub(crate) scenarios: BTreeMap<String, ScenarioBaseline>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ScenarioBaseline {
    /// Invariants that every run exercised.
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

impl Baseline {
    /// The runs of one scenario must be adjacent.
    pub(crate) fn of(outcomes: &[Outcome], smallest: bool) -> Baseline {
        let by_scenario = outcomes.chunk_by(|one, other| one.scenario == other.scenario);
        let scenarios =
            by_scenario.map(|runs| (runs[0].scenario.clone(), ScenarioBaseline::of(runs)));
        Baseline {
            seeds: outcomes.iter().map(|outcome| outcome.seed).collect(),
            smallest,
            scenarios: scenarios.collect(),
        }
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
            let comma = if place + 1 < self.scenarios.len() {
                ","
            } else {
                ""
            };
            writeln!(
                text,
                "{}: {}{comma}",
                serde_json::to_string(name)?,
                serde_json::to_string(kept)?
            )?;
        }
        text.push_str("}}\n");
        std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
    }

    /// Copies the entries of scenarios that were not run from the previous baseline, if those
    /// scenarios still exist.
    pub(crate) fn fill_from(
        &mut self,
        other: Baseline,
        exists: impl Fn(&str) -> bool,
    ) -> anyhow::Result<()> {
        let missing: Vec<_> = other
            .scenarios
            .into_iter()
            .filter(|(name, _)| exists(name) && !self.scenarios.contains_key(name))
            .collect();
        let same = (&self.seeds, self.smallest) == (&other.seeds, other.smallest);
        anyhow::ensure!(
            same || missing.is_empty(),
            "{} scenarios in it have other seeds or sizes: run all scenarios, or use the same seeds",
            missing.len()
        );
        self.scenarios.extend(missing);
        Ok(())
    }

    /// Fails if the baseline was made with other seeds or cluster sizes.
    pub(crate) fn suits(&self, seeds: &BTreeSet<u64>, smallest: bool) -> anyhow::Result<()> {
        let sizes = |smallest| {
            if smallest {
                " in the smallest clusters"
            } else {
                ""
            }
        };
        anyhow::ensure!(
            (&self.seeds, self.smallest) == (seeds, smallest),
            "the baseline has seeds {:?}{}, these runs have {seeds:?}{}",
            self.seeds,
            sizes(self.smallest),
            sizes(smallest)
        );
        Ok(())
    }

    /// What is worse in `current` beyond the tolerance, in the scenarios that both have.
    pub(crate) fn regressions(&self, current: &Baseline) -> Vec<String> {
        let both = self
            .scenarios
            .iter()
            .filter_map(|(name, was)| Some((name, was.worse(current.scenarios.get(name)?))));
        both.flat_map(|(name, worse)| worse.into_iter().map(move |what| format!("{name}: {what}")))
            .collect()
    }
}

impl ScenarioBaseline {
    fn of(runs: &[Outcome]) -> ScenarioBaseline {
        let exercised = |run: &Outcome| -> BTreeSet<u8> {
            run.invariants
                .iter()
                .filter(|tally| tally.evaluated > 0)
                .map(|tally| tally.number)
                .collect()
        };
        let mut values: BTreeMap<String, Vec<f64>> = BTreeMap::new();
        for (name, value) in runs
            .iter()
            .flat_map(|run| &run.figures)
            .filter(|(name, _)| more_is_worse(name))
        {
            values.entry(name.clone()).or_default().push(*value);
        }
        let figure = |(name, mut values): (String, Vec<f64>)| {
            values.sort_by(f64::total_cmp);
            Some((
                name,
                FigureBaseline {
                    p50: rounded(quantile(&values, 0.5)?),
                    max: rounded(*values.last()?),
                },
            ))
        };
        ScenarioBaseline {
            exercised: runs
                .iter()
                .map(exercised)
                .reduce(|all, one| &all & &one)
                .unwrap_or_default(),
            in_some: runs.iter().flat_map(exercised).collect(),
            figures: values.into_iter().filter_map(figure).collect(),
        }
    }

    fn worse(&self, is: &ScenarioBaseline) -> Vec<String> {
        let idle = self.exercised.difference(&is.in_some);
        let mut worse: Vec<String> = idle
            .map(|number| format!("invariant {number} was exercised, and it no longer is"))
            .collect();
        for (name, was) in &self.figures {
            // A missing figure is not worse: a scenario in which no apiserver joins has no time
            // until all nodes know one.
            let Some(is) = is.figures.get(name) else {
                continue;
            };
            let tolerance = if name.contains("_per_") {
                STEADY
            } else {
                NOISY
            };
            for (which, was, is, share) in [
                ("p50", was.p50, is.p50, tolerance.p50),
                ("max", was.max, is.max, tolerance.max),
            ] {
                let bound = was * (1.0 + share) + tolerance.grains * grain(name);
                if is > bound {
                    worse.push(format!(
                        "{name}, {which} over seeds: was {was}, is {is}, and at most {} is allowed",
                        rounded(bound)
                    ));
                }
            }
        }
        worse
    }
}

/// Whether a figure is a time, a cost or a count of failures. Others, such as `connections`, only
/// count activity.
fn more_is_worse(figure: &str) -> bool {
    ["_failed", "_ms", "_s"]
        .iter()
        .any(|unit| figure.ends_with(unit))
}

/// The resolution of a figure: for times a few ms of scheduling, for rates the rounding.
fn grain(figure: &str) -> f64 {
    match figure {
        _ if figure.ends_with("_ms") => 5.0,
        _ if figure.contains("_kB_") => 0.1,
        _ => 1.0,
    }
}

/// Rounds to four significant digits, so that a diff shows only what matters.
fn rounded(value: f64) -> f64 {
    if value == 0.0 || !value.is_finite() {
        return 0.0;
    }
    let grain = 10_f64.powf(value.abs().log10().floor() - 3.0);
    // Formatting and parsing removes floating-point noise such as 0.30000000000000004.
    format!("{:.4}", (value / grain).round() * grain)
        .parse()
        .unwrap_or(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(scenario: &str, seed: u64, ms: f64) -> Outcome {
        let figures = [
            ("first_byte_slowest_ms".to_owned(), ms),
            ("connections".to_owned(), ms),
        ]
        .into();
        Outcome {
            scenario: scenario.to_owned(),
            seed,
            figures,
            ..Outcome::default()
        }
    }

    fn runs(ms: f64) -> Vec<Outcome> {
        (1..=3).map(|seed| run("a-scenario", seed, ms)).collect()
    }

    fn baseline(ms: f64) -> Baseline {
        Baseline::of(&runs(ms), false)
    }

    #[test]
    fn equal_or_slightly_worse_figures_pass() {
        for ms in [10.0, 1_000.0, 1_100.0] {
            assert!(
                baseline(1_000.0).regressions(&baseline(ms)).is_empty(),
                "{ms}"
            );
        }
    }

    #[test]
    fn a_figure_beyond_the_tolerance_is_reported_with_its_bound() {
        let regressions = baseline(1_000.0).regressions(&baseline(5_000.0));
        assert_eq!(
            regressions.len(),
            2,
            "the median and the maximum; more connections are not worse"
        );
        let message = "a-scenario: first_byte_slowest_ms, p50 over seeds: was 1000, is 5000, and at most 1550 is allowed";
        assert_eq!(regressions[0], message);
    }

    #[test]
    fn a_scenario_that_the_baseline_lacks_is_not_worse() {
        assert!(
            baseline(1.0)
                .regressions(&Baseline::of(&[run("a-new-scenario", 1, 9_000.0)], false))
                .is_empty()
        );
    }

    #[test]
    fn an_invariant_that_is_no_longer_exercised_is_worse() {
        let mut before = baseline(1.0);
        before
            .scenarios
            .get_mut("a-scenario")
            .unwrap()
            .exercised
            .insert(4);
        assert_eq!(
            before.regressions(&baseline(1.0)),
            ["a-scenario: invariant 4 was exercised, and it no longer is"]
        );
    }

    #[test]
    fn other_seeds_or_sizes_cannot_be_checked() {
        assert!(baseline(1.0).suits(&[1, 2].into(), false).is_err());
        assert!(baseline(1.0).suits(&[1, 2, 3].into(), true).is_err());
    }

    #[test]
    fn a_new_baseline_keeps_scenarios_that_were_not_run() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("baseline.json");
        let mut all = runs(0.123_456);
        all.push(run("gone", 1, 2.0));
        let old = Baseline::of(&all, false);
        old.write(&path).unwrap();
        assert_eq!(
            crate::sim::results::read_json::<Baseline>(&path).unwrap(),
            old
        );
        let played: Vec<Outcome> = (1..=3).map(|seed| run("another", seed, 3.0)).collect();
        let mut new = Baseline::of(&played, false);
        new.fill_from(old.clone(), |name| name != "gone").unwrap();
        assert_eq!(
            new.scenarios.keys().collect::<Vec<_>>(),
            ["a-scenario", "another"]
        );
        assert!(
            Baseline::of(&played[..1], false)
                .fill_from(old, |_| true)
                .is_err(),
            "other seeds do not mix"
        );
    }
}
