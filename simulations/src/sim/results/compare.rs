//! Compares two results: what changed, and whether anything got worse.
//!
//! Two builds that differ in anything draw differently from the same seed, so the figures of a single run always differ. Only a
//! difference beyond the spread over seeds counts: the medians differ by more than the interquartile range of either side, or one
//! p99 is twice the other and beyond it by more than the range of the other's runs. Differences below 5% or below the figure's
//! resolution never count. With one seed there is no spread, and every difference above those counts. When only the agents' draws
//! had changed, one of about 350 figures (39 scenarios, 4 seeds) differed by this rule.

use std::collections::{BTreeMap, BTreeSet};

use super::Results;
use super::format::{count, label, number};
use super::outcome::Outcome;
use super::spread::{self, Spread, grain, more_is_worse};

/// Minimum difference, as a share.
const SHARE: f64 = 0.05;

/// Minimum ratio of two p99. Below it the worst runs are a matter of luck.
const TAIL: f64 = 2.0;

#[derive(Debug, Default)]
pub(crate) struct Comparison {
    /// Number of runs that both have.
    pub(crate) runs: usize,
    /// Runs that only one of them has.
    pub(crate) missing: Vec<String>,
    pub(crate) differences: Vec<Difference>,
}

#[derive(Debug)]
pub(crate) struct Difference {
    pub(crate) scenario: String,
    pub(crate) what: String,
    pub(crate) from_to: (String, String),
    pub(crate) direction: Direction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Direction {
    Worse,
    Better,
    Neither,
}

impl Direction {
    pub(crate) fn word(self) -> &'static str {
        match self {
            Direction::Worse => "WORSE",
            Direction::Better => "better",
            Direction::Neither => "",
        }
    }
}

impl Comparison {
    pub(crate) fn worse(&self) -> bool {
        self.differences.iter().any(|difference| difference.direction == Direction::Worse)
    }
}

type Runs<'r> = BTreeMap<(&'r str, u64), &'r Outcome>;

/// Compares runs of the same scenarios with the same seeds. Two results of one cluster file each are two configurations, whatever
/// the files are called.
pub(crate) fn compare(before: &Results, after: &Results) -> anyhow::Result<Comparison> {
    let renamed = name_of_a_file(before).zip(name_of_a_file(after)).filter(|(was, is)| was != is);
    let name = renamed.map(|(was, is)| format!("{was} / {is}"));
    let (before, after) = (by_run(before, name.as_deref()), by_run(after, name.as_deref()));
    let both: BTreeSet<(&str, u64)> = before.keys().copied().filter(|key| after.contains_key(key)).collect();
    anyhow::ensure!(!both.is_empty(), "they have no scenario with the same seed in common");
    let mut compared = Comparison { runs: both.len(), ..Comparison::default() };
    missing(&mut compared, "the first", &before, &both);
    missing(&mut compared, "the second", &after, &both);
    let scenarios: BTreeSet<&str> = both.iter().map(|(scenario, _)| *scenario).collect();
    for scenario in scenarios {
        let keys = both.iter().filter(|(name, _)| *name == scenario);
        let (then, now): (Vec<&Outcome>, Vec<&Outcome>) = keys.map(|key| (before[key], after[key])).unzip();
        one(&mut compared, scenario, &then, &now);
    }
    Ok(compared)
}

/// The runs, under their scenario's name or under this one.
fn by_run<'r>(results: &'r Results, name: Option<&'r str>) -> Runs<'r> {
    let key = |outcome: &'r Outcome| (name.unwrap_or(&outcome.scenario), outcome.seed);
    results.outcomes.iter().map(|outcome| (key(outcome), outcome)).collect()
}

/// The name of these runs, if all are of one cluster file.
fn name_of_a_file(results: &Results) -> Option<&str> {
    let first = results.outcomes.first()?;
    let same = |outcome: &Outcome| outcome.from_file && outcome.scenario == first.scenario;
    results.outcomes.iter().all(same).then_some(&first.scenario)
}

fn missing(compared: &mut Comparison, side: &str, runs: &Runs<'_>, both: &BTreeSet<(&str, u64)>) {
    let mut seeds: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (scenario, seed) in runs.keys().filter(|key| !both.contains(key)) {
        seeds.entry(scenario).or_default().push(seed.to_string());
    }
    for (scenario, seeds) in seeds {
        compared.missing.push(format!("{scenario}, seed {}: only in {side}", seeds.join(" ")));
    }
}

fn one(compared: &mut Comparison, scenario: &str, before: &[&Outcome], after: &[&Outcome]) {
    let mut note = |what: &str, from: String, to: String, direction: Direction| {
        let difference = Difference { scenario: scenario.to_owned(), what: what.to_owned(), from_to: (from, to), direction };
        compared.differences.push(difference);
    };
    let (then, now) = (kinds(before), kinds(after));
    for kind in then.keys().chain(now.keys()).collect::<BTreeSet<_>>() {
        let (then, now) = (then.get(kind).copied().unwrap_or(0), now.get(kind).copied().unwrap_or(0));
        let runs_text = |runs: usize| if runs == 0 { "in no run".to_owned() } else { format!("in {}", count(runs, "run")) };
        if then != now {
            note(
                &format!("{kind} failed"),
                runs_text(then),
                runs_text(now),
                if now > then { Direction::Worse } else { Direction::Better },
            );
        }
    }
    let (then, now) = (exercised(before), exercised(after));
    for number in then.keys().chain(now.keys()).collect::<BTreeSet<_>>() {
        let runs_text =
            |runs: usize| if runs == 0 { "not exercised".to_owned() } else { format!("exercised in {}", count(runs, "run")) };
        let direction = match (then.get(number).copied().unwrap_or(0), now.get(number).copied().unwrap_or(0)) {
            // An invariant that no run exercises any more is no longer shown to hold. If few runs exercised it, that may be luck.
            (runs, 0) if 2 * runs > before.len() => Direction::Worse,
            (0, runs) if 2 * runs > after.len() => Direction::Better,
            (0, _) | (_, 0) => Direction::Neither,
            _ => continue,
        };
        let of = |all: &BTreeMap<u8, usize>| runs_text(all.get(number).copied().unwrap_or(0));
        note(&format!("invariant {number}"), of(&then), of(&now), direction);
    }
    let (then, now) = (spread::figures(before.iter().copied()), spread::figures(after.iter().copied()));
    for (name, was) in &then {
        match now.get(name) {
            Some(is) => figure(name, was, is, &mut note),
            None => note(&words(name), number(was.p50), "missing".to_owned(), Direction::Neither),
        }
    }
    for (name, is) in now.iter().filter(|(name, _)| !then.contains_key(*name)) {
        note(&words(name), "missing".to_owned(), number(is.p50), Direction::Neither);
    }
}

/// Kinds of failures, and in how many runs.
fn kinds(runs: &[&Outcome]) -> BTreeMap<String, usize> {
    let mut kinds = BTreeMap::new();
    for kind in runs.iter().flat_map(|outcome| outcome.broken_kinds()) {
        *kinds.entry(kind).or_default() += 1;
    }
    kinds
}

/// In how many runs each invariant was exercised.
pub(crate) fn exercised(runs: &[&Outcome]) -> BTreeMap<u8, usize> {
    let mut exercised = BTreeMap::new();
    for outcome in runs {
        // An invariant in two halves counts once.
        let looked: BTreeSet<u8> =
            outcome.invariants.iter().filter(|report| report.evaluated > 0).map(|report| report.number).collect();
        for number in looked {
            *exercised.entry(number).or_default() += 1;
        }
    }
    exercised
}

fn figure(name: &str, was: &Spread, is: &Spread, note: &mut impl FnMut(&str, String, String, Direction)) {
    let direction = |from: f64, to: f64| match (more_is_worse(name), to > from) {
        (false, _) => Direction::Neither,
        (true, true) => Direction::Worse,
        (true, false) => Direction::Better,
    };
    let counts = |from: f64, to: f64, spread: f64| {
        let apart = (to - from).abs();
        apart > spread && apart > grain(name) && apart > SHARE * from.abs().max(to.abs())
    };
    if counts(was.p50, is.p50, was.middle().max(is.middle())) {
        note(&format!("{}, p50", words(name)), number(was.p50), number(is.p50), direction(was.p50, is.p50));
    }
    // Range of the runs on the better side.
    let width = if is.p99 > was.p99 { was.max - was.min } else { is.max - is.min };
    let twice = was.p99.max(is.p99) >= TAIL * was.p99.min(is.p99);
    // The worst of one run is the median.
    if was.runs.min(is.runs) > 1 && twice && counts(was.p99, is.p99, width) {
        note(&format!("{}, p99", words(name)), number(was.p99), number(is.p99), direction(was.p99, is.p99));
    }
}

pub(crate) fn words(name: &str) -> String {
    let (words, unit) = label(name);
    if unit.is_empty() { words } else { format!("{words} ({unit})") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::judge::invariants::{InvariantReport, Violation};

    fn results(figure: &str, values: &[f64]) -> Results {
        let outcomes = values.iter().zip(1..).map(|(value, seed)| {
            let mut outcome = Outcome::without_result("a-scenario", seed, Vec::new());
            outcome.figures.insert(figure.to_owned(), *value);
            outcome
        });
        Results::of(outcomes.collect(), BTreeMap::new())
    }

    fn difference(figure: &str, before: &[f64], after: &[f64]) -> Vec<(String, Direction)> {
        let compared = compare(&results(figure, before), &results(figure, after)).unwrap();
        compared.differences.into_iter().map(|difference| (difference.what, difference.direction)).collect()
    }

    #[test]
    fn equal_results_have_no_differences() {
        let results = results("first_byte_p50_ms", &[5.0, 9.0, 300.0]);
        let compared = compare(&results, &results).unwrap();
        assert!(compared.differences.is_empty() && compared.missing.is_empty() && !compared.worse());
        assert_eq!(compared.runs, 3);
    }

    #[test]
    fn differences_within_the_spread_of_seeds_are_ignored() {
        assert_eq!(difference("first_byte_p50_ms", &[100.0, 200.0, 300.0], &[150.0, 250.0, 350.0]), []);
    }

    #[test]
    fn medians_further_apart_than_the_spread_of_seeds_differ() {
        let worse = difference("first_byte_p50_ms", &[100.0, 110.0, 120.0], &[200.0, 210.0, 220.0]);
        assert_eq!(worse[0], ("first byte p50 (ms), p50".to_owned(), Direction::Worse));
        let better = difference("first_byte_p50_ms", &[200.0, 210.0, 220.0], &[100.0, 110.0, 120.0]);
        assert_eq!(better[0].1, Direction::Better);
        let other = difference("connections", &[100.0, 110.0, 120.0], &[200.0, 210.0, 220.0]);
        assert_eq!(other[0].1, Direction::Neither, "more connections are neither better nor worse");
    }

    #[test]
    fn one_run_far_beyond_all_others_is_a_difference() {
        let worse = difference("first_byte_slowest_ms", &[100.0, 110.0, 120.0], &[100.0, 110.0, 900.0]);
        assert_eq!(worse, [("first byte slowest (ms), p99".to_owned(), Direction::Worse)]);
        let better = difference("first_byte_slowest_ms", &[100.0, 110.0, 900.0], &[100.0, 110.0, 120.0]);
        assert_eq!(better, [("first byte slowest (ms), p99".to_owned(), Direction::Better)]);
    }

    #[test]
    fn a_new_violation_and_an_invariant_no_longer_exercised_are_worse() {
        let report = |number, evaluated, broken| InvariantReport {
            number,
            name: "a rule".to_owned(),
            evaluated,
            broken,
            first: vec![Violation { at: 1, what: "it broke".to_owned() }],
        };
        let (mut good, mut bad) = (results("connections", &[1.0]), results("connections", &[1.0]));
        good.outcomes[0].invariants = vec![report(1, 9, 0), report(2, 9, 0)];
        bad.outcomes[0].invariants = vec![report(1, 9, 1), report(2, 0, 0)];
        let compared = compare(&good, &bad).unwrap();
        assert_eq!(
            compared.differences.iter().filter(|difference| difference.direction == Direction::Worse).count(),
            2,
            "{:?}",
            compared.differences
        );
        assert!(!compare(&bad, &good).unwrap().worse());
    }

    #[test]
    fn a_run_that_only_one_side_has_is_listed_and_not_worse() {
        let (one, two) = (results("connections", &[1.0]), results("connections", &[1.0, 2.0]));
        let compared = compare(&one, &two).unwrap();
        assert_eq!(compared.missing, ["a-scenario, seed 2: only in the second"]);
        assert!(!compared.worse());
    }

    #[test]
    fn two_cluster_files_are_compared_whatever_their_names() {
        let of = |name: &str, value: f64| {
            let mut results = results("first_byte_p50_ms", &[value]);
            results.outcomes[0] = Outcome { scenario: name.to_owned(), from_file: true, ..results.outcomes[0].clone() };
            results
        };
        let compared = compare(&of("as-it-is", 10.0), &of("as-it-could-be", 90.0)).unwrap();
        assert_eq!((compared.runs, compared.worse()), (1, true));
        assert_eq!(compared.differences[0].scenario, "as-it-is / as-it-could-be");
    }

    #[test]
    fn results_without_a_common_run_cannot_be_compared() {
        let mut other = results("connections", &[1.0]);
        other.outcomes[0].scenario = "another".to_owned();
        assert!(compare(&results("connections", &[1.0]), &other).is_err());
    }
}
