//! Selects what to run: a scenario with a seed, or a plan from a file.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::bail;
use clap::Args;

use crate::scenarios;
use crate::sim::judge::mutators;
use crate::sim::plan::{Plan, file};
use crate::sim::play::node::mutation::Mutation;
use crate::sim::play::run::RunResult;
use crate::sim::results::outcome::{Outcome, PROGRAM};
use crate::sim::scenario::Scenario;

pub(crate) const UNKNOWN_FIGURE: &str = "the run has no such figure";

#[derive(Clone, Debug, Args)]
pub(crate) struct ScenarioArgs {
    /// Name of the scenario; `list` shows them all.
    #[arg(required_unless_present = "cluster")]
    pub(crate) scenario: Option<String>,
    /// Seed of all random draws.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Use the smallest cluster that the scenario permits.
    #[arg(long)]
    pub(crate) smallest: bool,
    /// Use the plan of this YAML file. With a scenario, its expectations are still checked.
    #[arg(long, value_name = "FILE")]
    pub(crate) cluster: Option<PathBuf>,
    /// Use the steps of this YAML or JSON list instead of the plan's.
    #[arg(long, value_name = "FILE")]
    pub(crate) faults: Option<PathBuf>,
    /// Apply this mutator to all agents; `mutators` shows them all.
    #[arg(long, value_name = "NAME", value_parser = find_mutator)]
    pub(crate) mutator: Option<&'static Mutation>,
    /// Fail unless a figure is in this range, such as connections_failed<=0. May be repeated.
    #[arg(long, value_name = "FIGURE<=NUMBER")]
    pub(crate) expect: Vec<Expect>,
}

pub(crate) struct SelectedScenario {
    pub(crate) scenario: Scenario,
    pub(crate) plan: Plan,
    expect: Vec<Expect>,
    from_file: bool,
}

impl ScenarioArgs {
    /// Finds the scenario and reads the files.
    pub(crate) fn select(&self) -> anyhow::Result<SelectedScenario> {
        let scenario = self.scenario.as_deref().map(find).transpose()?;
        let mut plan = match (&self.cluster, scenario) {
            (Some(path), _) => file::plan(path)?,
            (None, Some(scenario)) => scenario.draw(self.seed, self.smallest),
            (None, None) => bail!("name a scenario, or give a --cluster file"),
        };
        if let Some(path) = &self.faults {
            file::faults(path, &mut plan)?;
            if plan.steps.is_empty() {
                eprintln!("{}: no steps, so there are no faults", path.display());
            }
        }
        if let Some((_, what)) = plan.problem() {
            bail!("{}: {what}", scenario.map_or("the plan", |scenario| scenario.name));
        }
        let scenario = scenario.copied().unwrap_or_else(|| self.of_file());
        Ok(SelectedScenario { scenario, plan, expect: self.expect.clone(), from_file: self.cluster.is_some() })
    }

    /// Adds the position in the files to an error of a run.
    pub(crate) fn located(&self, error: anyhow::Error, name: &str) -> anyhow::Error {
        let paths: Vec<&Path> = self.cluster.iter().chain(&self.faults).map(PathBuf::as_path).collect();
        file::placed(error, &paths).context(format!("{name} cannot run"))
    }

    fn of_file(&self) -> Scenario {
        let name = self.cluster.as_deref().map_or_else(|| "cluster".to_owned(), name_of);
        // Names of scenarios are static, and a process has one.
        Scenario { name: Box::leak(name.into_boxed_str()), description: "A cluster from a file.", ..Scenario::QUICK }
    }

    pub(crate) fn arguments(&self) -> Vec<String> {
        let mut words: Vec<String> = self.scenario.iter().cloned().collect();
        words.extend(["--seed".to_owned(), self.seed.to_string()]);
        if self.smallest {
            words.push("--smallest".to_owned());
        }
        for (option, path) in [("--cluster", &self.cluster), ("--faults", &self.faults)] {
            if let Some(path) = path {
                words.extend([option.to_owned(), path.to_string_lossy().into_owned()]);
            }
        }
        if let Some(mutator) = self.mutator {
            words.extend(["--mutator".to_owned(), mutator.name.to_owned()]);
        }
        for expect in &self.expect {
            words.extend(["--expect".to_owned(), expect.to_string()]);
        }
        words
    }

    pub(crate) fn command(&self, what: &str) -> String {
        format!("{PROGRAM} {what} {}", quoted(&self.arguments()))
    }
}

/// Quotes words for a shell.
pub(crate) fn quoted(words: &[String]) -> String {
    let quoted =
        words.iter().map(|word| if is_plain(word) { word.clone() } else { format!("'{}'", word.replace('\'', r"'\''")) });
    quoted.collect::<Vec<_>>().join(" ")
}

/// The word needs no quotes.
fn is_plain(word: &str) -> bool {
    !word.is_empty() && word.chars().all(|sign| sign.is_ascii_alphanumeric() || "-_./:=".contains(sign))
}

impl SelectedScenario {
    pub(crate) fn judge(&self, result: &RunResult) -> Outcome {
        let mut outcome = Outcome::of(&self.scenario, result);
        let broken: Vec<String> = self.expect.iter().filter_map(|expect| expect.broken(&outcome)).collect();
        outcome.failed_expectations.extend(broken);
        outcome.from_file = self.from_file;
        outcome
    }
}

/// The name of a cluster from a file.
pub(crate) fn name_of(path: &Path) -> String {
    path.file_stem().map_or_else(|| "cluster".to_owned(), |stem| stem.to_string_lossy().into_owned())
}

fn find_mutator(name: &str) -> Result<&'static Mutation, String> {
    mutators::find(name).ok_or_else(|| "unknown mutator; `mutators` shows them all".to_owned())
}

pub(crate) fn find(name: &str) -> anyhow::Result<&'static Scenario> {
    let found = scenarios::ALL.iter().find(|scenario| scenario.name == name);
    found.ok_or_else(|| anyhow::anyhow!("unknown scenario {name:?}; `list` shows them all"))
}

/// The scenarios with this name. A `*` at its end matches any rest.
pub(crate) fn matching(pattern: &str) -> anyhow::Result<Vec<&'static Scenario>> {
    let Some(start) = pattern.strip_suffix('*') else { return Ok(vec![find(pattern)?]) };
    let found: Vec<_> = scenarios::ALL.iter().filter(|scenario| scenario.name.starts_with(start)).collect();
    anyhow::ensure!(!found.is_empty(), "no scenario begins with {start:?}; `list` shows them all");
    Ok(found)
}

pub(crate) fn first_sentence(text: &str) -> &str {
    text.split_inclusive(". ").next().unwrap_or(text).trim()
}

/// A bound of a figure.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Expect {
    figure: String,
    at_most: bool,
    bound: f64,
}

impl FromStr for Expect {
    type Err = String;

    fn from_str(text: &str) -> Result<Expect, String> {
        let wrong = || format!("{text:?} does not have the form connections_failed<=0 or connections>=100");
        let split = text.split_once("<=").map(|halves| (halves, true));
        let ((figure, bound), at_most) = split.or_else(|| Some((text.split_once(">=")?, false))).ok_or_else(wrong)?;
        let bound = bound.trim().parse().map_err(|_| wrong())?;
        Ok(Expect { figure: figure.trim().to_owned(), at_most, bound })
    }
}

impl std::fmt::Display for Expect {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}{}{}", self.figure, if self.at_most { "<=" } else { ">=" }, self.bound)
    }
}

impl Expect {
    fn broken(&self, outcome: &Outcome) -> Option<String> {
        let Some(figure) = outcome.figures.get(&self.figure) else {
            return Some(format!("expected {self}, but {UNKNOWN_FIGURE}"));
        };
        let is_met = if self.at_most { *figure <= self.bound } else { *figure >= self.bound };
        (!is_met).then(|| format!("expected {self}, but it is {figure}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_is_printed_as_it_was_given() {
        for text in ["connections_failed<=0", "connections>=100.5"] {
            assert_eq!(text.parse::<Expect>().unwrap().to_string(), text);
        }
        assert!("connections".parse::<Expect>().is_err());
        assert!("connections<=few".parse::<Expect>().is_err());
    }

    #[test]
    fn words_are_quoted_for_a_shell() {
        let words = ["run", "--expect", "connections_failed<=0", "my cluster's.yaml"].map(str::to_owned);
        assert_eq!(quoted(&words), r"run --expect 'connections_failed<=0' 'my cluster'\''s.yaml'");
    }

    #[test]
    fn the_first_sentence_ends_with_its_full_stop() {
        assert_eq!(first_sentence("One. Two."), "One.");
        assert_eq!(first_sentence("Only one."), "Only one.");
    }
}
